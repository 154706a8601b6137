# SPDX-License-Identifier: GPL-2.0-or-later
"""PostgreSQL and fio on ext4, on a loop device on the FUSE export of a qemu-storage-daemon: a VM at native
speed.

QBR_SOFTWARE_ROUNDS is how often a test repeats its operations, each of which ends in a crash.

Nothing has to be unmounted or detached. Each mount is in a namespace that ends with its processes, and the
loop device ends with its mount. Requests of the loop device fail as soon as QEMU is dead, and QEMU dies with
the test. QEMU must never be in the namespace that has ext4: as its last process, it would wait for its own
answers.
"""

import collections
import contextlib
import os
import signal
import subprocess

from .cell import TOP, spawn
from .forkserver import is_readable
from .harness import LONG_PAUSE, Environment, Failure, Skip, check, check_server, wait_for
from .qmp import Daemon

ROUNDS = int(os.environ.get("QBR_SOFTWARE_ROUNDS", "1"))
SIZE, GROWTH = 512 << 20, 16 << 20
# Seconds for one step, on a busy host.
DEADLINE = 600
# A guest has continued when it has committed so many transactions.
COMMITS = 100
# Each pass of fio overwrites one of its files, with the block size of that file.
BLOCK_SIZES = (512, 4096, 12288, 32768)
# With so little memory and WAL, pages are written and read all the time, and checkpoints are frequent.
SETTINGS = {
    "listen_addresses": "",
    "unix_socket_directories": "/run",
    "shared_buffers": "1MB",
    "debug_io_direct": "data",
    "min_wal_size": "2MB",
    "max_wal_size": "4MB",
    "restart_after_crash": "off",
    "jit": "off",
}
TRANSACTION = r"""
\set number :number + 1
\set account random(1, 100000)
\set teller random(1, 10)
\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :account;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :teller;
INSERT INTO commits VALUES (:run, :client_id, :number, :delta);
END;
"""
COMMITS_TABLE = (
    "CREATE TABLE commits (run int, client int, number int, delta int, PRIMARY KEY (run, client, number))"
)
SUMS = (
    "SELECT (SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(tbalance) FROM pgbench_tellers), "
    "(SELECT coalesce(sum(delta), 0) FROM commits)"
)
# The arguments are the first pass, and then the block sizes. It prints each pass that is durable.
PASSES = """
number=$1; shift; sizes=("$@")
while size=${sizes[number % ${#sizes[@]}]}; fio %s --rate_iops=200 --end_fsync=1 > /dev/null; do
    echo $((number++))
done
"""
FIO = (
    "--name=pass --filename=/mnt/fio-$size --bs=$size --size=$((256 * size)) --rw=randwrite "
    "--randseed=$number --ioengine=libaio --iodepth=8 "
    '--direct=1 --thread --verify=pattern --verify_pattern=\\"$((1000000 + number))\\"%o --verify_fatal=1 '
    "--verify_state_save=0 "
    "--disk_util=0"
)


class Damage(Failure):
    """The disk lacks acknowledged data, or its content is inconsistent."""


def install(t, packages):
    """Installs packages in the cell's tree, or skips the test."""
    t.needs_native_qemu("the tree has no further software")
    if not t.cell.suite:
        raise Skip("the software runs in the cells of Debian")
    apt = spawn(
        [
            os.path.join(TOP, "scripts", "servers", "in-root"),
            t.cell.suite,
            "bash",
            "-c",
            f"source '{TOP}/scripts/lib.sh' && take_lock software && need_packages {packages}",
        ],
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    )
    _, error = apt.communicate()
    check_server(
        subprocess.CompletedProcess(apt.args, apt.returncode, None, error),
        "the installation",
        fault=Environment,
    )


def prepare(t):
    """Skip the test if it can't run here, and install the software in the cell's tree."""
    for device in ("/dev/fuse", "/dev/loop-control"):
        try:
            os.close(os.open(device, os.O_RDWR))
        except OSError as error:
            raise Skip(f"{device} can't be opened: {error.strerror}") from error
    free = t.stock.run("sh", "-c", 'test -b "$(losetup --find)"')
    if free.status:
        raise Skip("there is no free loop device")
    install(t, "postgresql fio")


def lines(path):
    with open(path, encoding="utf-8", errors="replace") as file:
        return file.read().splitlines()


class Guest:
    """The namespaces of one boot, in which the file `disk` is QEMU's export. Its processes end with it."""

    def __init__(self, t, qemu):
        self._t, self._processes = t, []
        self.variables = {
            "PATH": f"{t.stock.run('pg_config', '--bindir').out.strip()}:/usr/sbin:/usr/bin",
            "PGHOST": "/proc/self/cwd/run",
            "PGUSER": "postgres",
        }
        self._init = t.stock.start(
            "nsenter",
            f"--target={qemu.pid}",
            "--mount",
            "--root",
            "--wd",
            "unshare",
            "--mount",
            "--pid",
            "--ipc",
            "--kill-child",
            "sh",
            "-ec",
            "mount -t tmpfs shm /dev/shm; install -d -m 700 -o postgres run; mount --bind run /run; echo "
            "up; read _",
            cwd=t.work,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        said = self._init.stdout.readline()
        check(said == b"up\n", f"the guest has no namespaces: {said}")
        pid = self._init.pid
        self._cell = t.stock.behind(
            "nsenter",
            f"--target={pid}",
            "--mount",
            "--ipc",
            "--root",
            "--wd",
            f"--pid=/proc/{pid}/ns/pid_for_children",
        )

    def run(self, *words, fault=Failure):
        """Run a command that must succeed; its output."""
        done = self._cell.run(*words, variables=self.variables, timeout=DEADLINE)
        if done.status:
            raise fault(str(done))
        return done.out

    def start(self, *words, **popen):
        self._processes.append(
            self._cell.start(*words, variables=self.variables, stdin=subprocess.DEVNULL, **popen)
        )
        return self._processes[-1]

    @staticmethod
    def as_postgres(*words):
        return "setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "env", "-C", "/mnt", *words

    def mount(self):
        self.run("mount", "-t", "ext4", "-o", "loop,discard,errors=remount-ro", "disk", "/mnt", fault=Damage)
        # Otherwise the page cache of the export would answer the reads.
        self.run("losetup", "--direct-io=on", self.run("findmnt", "-n", "-o", "SOURCE", "/mnt").strip())

    def power_off(self):
        self._init.stdin.close()
        for process in (*self._processes, self._init):
            process.wait(DEADLINE)


class Vm:
    """A QEMU with a guest, and what the guest's software has acknowledged so far; use as a context."""

    def __init__(self, t):
        self._t, self.qemu, self._guest, self._postgres, self._load = t, None, None, None, {}
        # The number of commits of each run and client of pgbench, and the finished passes of fio.
        self._commits, self._passes, self._runs = collections.Counter(), 0, 0
        self.size = SIZE
        open(t.path("disk"), "wb").close()
        with open(t.path("transaction.sql"), "w", encoding="ascii") as file:
            file.write(TRANSACTION)

    def __enter__(self):
        return self

    def __exit__(self, _, error, __):
        if self.qemu:
            self.qemu.note_events(error)
        self.kill()
        self._t.note(
            f"crashes: {self._runs}; {self._commits.total()} acknowledged commits, {self._passes} passes of "
            "fio"
        )

    def start(self, node):
        """Start QEMU with this node as its disk."""
        self._node = node["node-name"]
        cell = self._t.cell.behind("unshare", "--mount", "setpriv", "--pdeathsig", "KILL")
        # The export waits for its requests in a nested event loop, in which a command of the main loop could
        # wait for the export.
        self.qemu = Daemon(cell, self._t.work, "--object", "iothread,id=io")
        self.qemu.raw("blockdev-add", node, DEADLINE)
        self.qemu.command(
            "block-export-add",
            type="fuse",
            id="disk",
            node_name=self._node,
            mountpoint="disk",
            writable=True,
            iothread="io",
            fixed_iothread=True,
            allow_other="off",
        )
        self._guest = Guest(self._t, self.qemu)

    def kill(self):
        """Kill QEMU, and then the guest."""
        if self.qemu:
            self.qemu.kill()
        if self._guest:
            self._guest.power_off()
        if "pgbench" in self._load:
            self._count_acknowledged()
        self.qemu, self._guest, self._load = None, None, {}

    def shut_down(self):
        """The file system is not mounted."""
        self._guest.power_off()
        check(self.qemu.quit(DEADLINE) == 0, self.qemu.output())
        self.kill()

    def install(self, node):
        """Create the file system and the database on an empty disk, and shut down."""
        self.start(node)
        guest = self._guest
        guest.run("mkfs.ext4", "-q", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0", "disk")
        guest.mount()
        guest.run("install", "-d", "-o", "postgres", "/mnt/data")
        guest.run(*guest.as_postgres("initdb", "--data-checksums", "--wal-segsize=1", "--no-sync", "data"))
        guest.run("sync", "--file-system", "/mnt")
        self._start_postgres(shared_buffers="64MB", debug_io_direct="")
        guest.run("pgbench", "--initialize", "--init-steps=dtGp")
        self._query(f"CREATE EXTENSION amcheck; {COMMITS_TABLE}")
        self._stop_postgres()
        guest.run("umount", "/mnt")
        self.shut_down()

    def _query(self, text):
        """The rows, as tuples of numbers."""
        rows = self._guest.run("psql", "-XAtq", "-c", text, fault=Damage).splitlines()
        return [tuple(map(int, row.split("|"))) for row in rows]

    def _log(self, name):
        return "\n".join([f"{name}.log:", *lines(self._t.path(f"{name}.log"))[-12:]])

    def _start_postgres(self, **settings):
        # Each boot has the same process ids.
        self._guest.run("rm", "-f", "/mnt/data/postmaster.pid", "run/.s.PGSQL.5432.lock", fault=Damage)
        words = [
            f"--{name}={value}"
            for name, value in (SETTINGS | {"recovery_init_sync_method": "syncfs"} | settings).items()
        ]
        with open(self._t.path("postgres.log"), "wb") as log:
            self._postgres = self._guest.start(
                *Guest.as_postgres("postgres", "-D", "data", *words), stdout=log, stderr=log
            )

        def is_ready():
            if self._postgres.poll() is not None:
                raise Damage(f"PostgreSQL does not start\n{self._log('postgres')}")
            return any("ready to accept connections" in line for line in lines(self._t.path("postgres.log")))

        wait_for(is_ready, DEADLINE, "the start of PostgreSQL", pause=0.1)

    def _stop_postgres(self):
        self._guest.run(*Guest.as_postgres("pg_ctl", "stop", "-D", "data", "--no-wait"))
        check(self._postgres.wait(DEADLINE) == 0, self._log("postgres"))

    def start_load(self):
        """Start PostgreSQL, pgbench and fio, and wait until they work."""
        self._guest.mount()
        self._start_postgres()
        self._runs += 1
        # pgbench is on another host: it outlives the guest, and then has logged each commit that was
        # acknowledged.
        with open(self._t.path("pgbench.log"), "wb") as log:
            self._load["pgbench"] = self._t.stock.start(
                "pgbench",
                "--no-vacuum",
                "--protocol=prepared",
                "--file=transaction.sql",
                "--client=4",
                "--rate=60",
                "--time=86400",
                "--log",
                f"--log-prefix=run{self._runs}",
                "-D",
                "number=0",
                "-D",
                f"run={self._runs}",
                cwd=self._t.work,
                variables=self._guest.variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        with open(self._t.path("fio.log"), "wb") as log, open(self._t.path("passes"), "wb") as passes:
            self._load["fio"] = self._guest.start(
                "bash",
                "-c",
                PASSES.replace("%s", FIO),
                "-",
                str(self._passes),
                *map(str, BLOCK_SIZES),
                stdout=passes,
                stderr=log,
            )
        self.work()

    def _count_acknowledged(self):
        pgbench = self._load["pgbench"]
        try:
            pgbench.wait(DEADLINE)
        finally:
            pgbench.kill()
        with contextlib.suppress(FileNotFoundError):
            self._commits.update(
                (self._runs, int(line.split()[0]))
                for line in lines(self._t.path(f"run{self._runs}.{pgbench.pid}"))
            )
        self._passes += len(lines(self._t.path("passes")))

    def wait_for(self, condition, what):
        """Wait for something, while no request of the guest fails and no data is wrong."""

        def check_load_and_condition():
            logs = "\n".join(map(self._log, ("postgres", "pgbench", "fio")))
            has_aborted = any("aborted" in line for line in lines(self._t.path("pgbench.log")))
            check(
                not has_aborted and all(process.poll() is None for process in self._load.values()),
                f"the load has failed before {what}\n{logs}\n{self.qemu.output()[-2000:]}",
            )
            return condition()

        wait_for(check_load_and_condition, DEADLINE, what, pause=LONG_PAUSE)

    def work(self):
        """Wait until PostgreSQL and fio have made progress."""

        def passes():
            return len(lines(self._t.path("passes")))

        def commits():
            return self._query(f"SELECT count(*) FROM commits WHERE run = {self._runs}")[0][0]

        wanted = passes() + 1, commits() + COMMITS
        self.wait_for(
            lambda: passes() >= wanted[0] and commits() >= wanted[1], "more commits and a pass of fio"
        )

    def resize(self):
        """Grow the disk with QEMU's command."""
        self.size += GROWTH
        self.qemu.command("block_resize", node_name=self._node, size=self.size, timeout=DEADLINE)

    def verify(self):
        """Let ext4 and PostgreSQL recover from a crash, and check all data. Raises Damage."""
        guest = self._guest
        if (size := int(guest.run("stat", "--format=%s", "disk"))) != self.size:
            raise Damage(f"the disk has {size} bytes, expected: {self.size}")
        guest.mount()
        self._start_postgres(shared_buffers="64MB", debug_io_direct="")
        self._verify_commits()
        guest.run("pg_amcheck", "--heapallindexed", "--parent-check", "postgres", fault=Damage)
        self._stop_postgres()
        guest.run("pg_checksums", "--check", "-D", "/mnt/data", fault=Damage)
        # The pass that was interrupted has overwritten a part of the oldest file.
        for number in range(self._passes)[1 - len(BLOCK_SIZES) :]:
            guest.run(
                "bash",
                "-c",
                f"number={number} size={BLOCK_SIZES[number % len(BLOCK_SIZES)]}; fio {FIO} --verify_only",
                fault=Damage,
            )
        guest.run("umount", "/mnt")
        guest.run("e2fsck", "-f", "-n", "disk", fault=Damage)
        # The file system follows a resize. While it is mounted, that needs a capability which containers
        # lack.
        guest.run("resize2fs", "-f", "disk")

    def _verify_commits(self):
        rows = self._query("SELECT run, client, count(*), max(number) FROM commits GROUP BY 1, 2")
        found = collections.Counter({(run, client): count for run, client, count, _ in rows})
        if lost := self._commits - found:
            raise Damage(f"{lost.total()} of {self._commits.total()} acknowledged commits are lost")
        if any(count != last for _, _, count, last in rows):
            raise Damage(f"the commits of a client have a gap: {rows}")
        # Each client had one commit in flight. More would mean that this test doesn't know what was
        # acknowledged.
        check(
            all(count == 1 for count in (found - self._commits).values()),
            f"acknowledged: {self._commits}, found: {found}",
        )
        (sums,) = self._query(SUMS)
        if len(set(sums)) != 1:
            raise Damage(f"accounts, tellers and commits have the sums {sums}")

    def crash(self, servers=()):
        """Kill QEMU under load, and these processes with it."""
        self.wait_for(lambda: True, "the crash")
        handles = [os.pidfd_open(pid) for pid in (self.qemu.pid, *servers)]
        for handle in handles:
            signal.pidfd_send_signal(handle, signal.SIGKILL)
        for handle in handles:
            check(is_readable(handle, DEADLINE), "a process that was killed does not end")
            os.close(handle)
        self.kill()


def survive(vm, disk, operations):
    """Run each operation under load. It ends with a crash, after which nothing may be lost.

    `disk.node()` gives the arguments of blockdev-add. `disk.is_healthy(vm)` says whether all copies are up to
    date.
    """
    vm.start(disk.node())
    for operation in operations * ROUNDS:
        try:
            vm.start_load()
            vm.wait_for(lambda: disk.is_healthy(vm), "the end of the recovery")
            operation(disk, vm)
            vm.start(disk.node())
            vm.verify()
        except Failure as error:
            error.args = (f"{operation.__name__.replace('_', ' ')}: {error}",)
            raise
    wait_for(lambda: disk.is_healthy(vm), DEADLINE, "the end of the recovery", pause=LONG_PAUSE)
