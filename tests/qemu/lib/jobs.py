# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole jobs, such as imports and backups, on disks from a seed. benches/ uses them, too."""

import collections
import contextlib
import glob
import itertools
import os
import random
import re
import struct
import subprocess
import tempfile
import time
import uuid

from .cell import Tree
from .harness import Skip, check, check_equal, wait_for
from .qmp import Daemon

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
# qemu-img dd copies so many blocks of 64 KiB. It skips no hole, so a whole disk would only take longer.
DD_BLOCKS = 288
DD_BYTES = DD_BLOCKS * 64 * KIB
TIMEOUT = 1800
# The round trips that follow one another, the bytes on the network, and the space that the target takes.
Cost = collections.namedtuple("Cost", "rounds seconds bytes allocated")
_numbers = itertools.count()

# --- disks ---


def fresh(path, size, chance):
    """A new file system."""
    subprocess.run(
        ["mkfs.ext4", "-qF", "-U", str(uuid.UUID(int=chance.getrandbits(128))), path, f"{size // KIB}k"],
        check=True,
        stdout=subprocess.DEVNULL,
    )
    make_thin(path)


def make_thin(path):
    """The space that mkfs has reserved would count as data once a job has read it into the page cache."""
    subprocess.run(["cp", "--sparse=always", "--reflink=never", path, f"{path}.thin"], check=True)
    os.replace(f"{path}.thin", path)


def aged(path, size, chance):
    """144 scattered extents of 64 to 256 KiB in each GiB."""
    with open(path, "r+b") as file:
        for slot in chance.sample(range(size // (512 * KIB)), 144 * size // GIB):
            file.seek(slot * 512 * KIB + chance.randrange(4) * 64 * KIB)
            file.write(chance.randbytes(chance.choice((64, 64, 128, 256)) * KIB))


def free_extents(path):
    """The offset and length of each free extent of a file system with blocks of 4 KiB."""
    groups = subprocess.run(["dumpe2fs", path], capture_output=True, text=True, check=True).stdout
    lists = " ".join(re.findall("^  Free blocks: (.*)", groups, re.MULTILINE))
    extents = ((int(first), int(last or first)) for first, last in re.findall(r"(\d+)(?:-(\d+))?", lists))
    return [(first * 4 * KIB, (last - first + 1) * 4 * KIB) for first, last in extents]


def ext4(path, size, chance):
    """A file system that is a quarter full, after a third of its files of 1 KiB to 1 MiB were removed."""
    with tempfile.TemporaryDirectory(dir=os.path.dirname(path)) as tree:
        left, names = size * 3 // 8, []
        while left > 0:
            names.append(f"d{chance.randrange(8)}/f{len(names)}")
            os.makedirs(os.path.join(tree, os.path.dirname(names[-1])), exist_ok=True)
            with open(os.path.join(tree, names[-1]), "wb") as file:
                left -= file.write(chance.randbytes(int(2 ** chance.uniform(10, 20))))
        subprocess.run(
            ["mkfs.ext4", "-qF", "-b4096", "-d", tree, path], check=True, stdout=subprocess.DEVNULL
        )
    removals = "".join(f"rm {name}\n" for name in chance.sample(names, len(names) // 3))
    subprocess.run(["debugfs", "-wf-", path], input=removals, text=True, capture_output=True, check=True)
    with open(path, "r+b") as file:
        for offset, length in free_extents(path):
            if os.pread(file.fileno(), 4 * KIB, offset).strip(b"\0"):
                os.pwrite(file.fileno(), bytes(length), offset)
    make_thin(path)


def dense(path, size, chance):
    with open(path, "r+b") as file:
        file.writelines(chance.randbytes(MIB) for _ in range(size // MIB))


DISKS = {
    "fresh-small": (fresh, GIB),
    "fresh-large": (fresh, 8 * GIB),
    "aged-small": (aged, GIB),
    "aged-large": (aged, 8 * GIB),
    "ext4-small": (ext4, 96 * MIB),
    "ext4-large": (ext4, 960 * MIB),
    "dense-small": (dense, 64 * MIB),
    "dense-large": (dense, 512 * MIB),
}


def draw_short(path, seed):
    """Writes a disk whose last write begins at 3 MiB."""
    with open(path, "wb") as file:
        file.write(random.Random(seed).randbytes(3 * MIB + 64 * KIB))


def draw(path, name, seed, disks=DISKS):
    """Writes a disk as a sparse file."""
    fill, size = disks[name]
    with open(path, "wb") as file:
        file.truncate(size)
    fill(path, size, random.Random(seed))


# --- where the images are ---


class Pool:
    """Images with Ceph's default features."""

    def __init__(self, ceph, pool):
        self.ceph, self.pool = ceph, pool

    def url(self, name):
        return self.ceph.url(f"{self.pool}/{name}")

    def node(self, name):
        return self.ceph.node(name, self.pool, "file")

    def _objects(self, name):
        prefix = self.ceph.rbd_json("info", f"{self.pool}/{name}")["block_name_prefix"]
        return self.ceph.object_sizes(self.pool, prefix)

    def allocated(self, name):
        """The length of the objects, which includes their holes."""
        return sum(self._objects(name).values())

    def remove(self, name):
        self.ceph.rbd("rm", "--no-progress", f"{self.pool}/{name}")


class Volume:
    """Files on a Gluster volume with one set of bricks."""

    def __init__(self, gluster, volume, cell):
        self.gluster, self.volume, self._cell = gluster, volume, cell

    def url(self, name):
        return self.gluster.url(self.volume, name)

    def node(self, name):
        return self.gluster.node(self.volume, name, "file")

    def allocated(self, name):
        first = self.gluster.on_brick(self.volume, name)
        gfid = uuid.UUID(bytes=os.getxattr(first, "trusted.gfid"))
        shards = glob.glob(self.gluster.on_brick(self.volume, f".shard/{gfid}.*"))
        return sum(os.stat(path).st_blocks * 512 for path in (first, *shards))

    def remove(self, name):
        """Frees the space: a create truncates."""
        self._cell.run("qemu-img", "create", "-f", "raw", self.url(name), "0")


# --- one run ---


class JobFailed(Exception):
    """The job has reported an error, or its program has exited with status 1."""


def check_status(status, output):
    if status == 1:
        raise JobFailed(output)
    check(status == 0, f"exit status {status}: {output}")


class Run:
    """One job with the programs of `cell`, at a distance of `round_trip` seconds from `store`. `disk` is the
    path of the raw data. The programs of `judge` prepare the images, and compare the result."""

    def __init__(self, store, cell, judge, disk, round_trip):
        self.store, self.disk, self.size, self.judge = store, disk, os.path.getsize(disk), judge
        self.work, self.name = os.path.dirname(disk), f"job-{os.getpid()}-{next(_numbers)}"
        self.url, self.local = store.url(self.name), os.path.join(self.work, self.name)
        self._counts, self._seconds, self._part = f"{self.local}.counts", 0, None
        self.distance = {
            "LD_PRELOAD": Tree.get(judge.suite).library("latency"),
            "LATENCY_US": str(int(round_trip * 1e6)),
            "LATENCY_ROUNDS": self._counts,
        }
        self.cell = cell.behind("env", *(f"{name}={value}" for name, value in self.distance.items()))

    def cost(self, job):
        """Runs the job, and checks its result."""
        with open(self._counts, "wb") as file:
            file.write(bytes(16))
        try:
            target = job(self)
            rounds, moved = self._part or self._read_counts()
            allocated = self.store.allocated(self.name) if target == self.url else 0
            if target == self.local:
                allocated = os.stat(target).st_blocks * 512
            return Cost(rounds, self._seconds, moved, allocated)
        finally:
            with contextlib.suppress(Exception):
                self.store.remove(self.name)
            for name in os.listdir(self.work):
                if name.partition(".")[0] == self.name:
                    os.remove(os.path.join(self.work, name))

    def _read_counts(self):
        with open(self._counts, "rb") as file:
            return struct.unpack("ll", file.read())

    @contextlib.contextmanager
    def only_counted(self):
        """The job's cost is that of its last such context."""
        before, self._seconds = self._read_counts(), 0
        with self.timed():
            yield
        self._part = [now - then for now, then in zip(self._read_counts(), before)]

    def moved(self):
        """The bytes on the network so far."""
        with contextlib.suppress(FileNotFoundError, struct.error):
            return self._read_counts()[1]
        return 0

    def check_fails(self, job, reason=""):
        try:
            self.cost(job)
        except JobFailed as error:
            return check(reason in str(error), error)
        check(False, "the job has succeeded")

    def check_export_fails(self, job):
        """Runs the job twice. The second time, the target's file system lacks 32 KiB of the space that the
        job needs."""
        size, folder = self.cost(job).allocated - 32 * KIB, os.path.join(self.work, "full")
        os.mkdir(folder)
        mount = ["mount", "-t", "tmpfs", "-o", f"size={size}", "full", folder]
        if subprocess.run(mount, check=False).returncode:
            raise Skip("no small file system can be mounted here")
        try:
            # A tree has mounts of its own, and reaches ours only by this path.
            self.local = f"/proc/{os.getpid()}/root{folder}/{self.name}"
            self.check_fails(job, "No space left on device")
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)

    def prepare(self, *args):
        """Runs the judge's qemu-img."""
        done = self.judge.run("qemu-img", *args, cwd=self.work, timeout=TIMEOUT)
        check(done.status == 0, done)

    def prepare_io(self, path, commands):
        """Runs the judge's qemu-io on a raw image."""
        words = (word for command in commands for word in ("-c", command))
        done = self.judge.run("qemu-io", "-f", "raw", "-t", "unsafe", *words, path, cwd=self.work)
        check(done.status == 0, done)

    def create(self, target, form="raw", *options):
        self.prepare("create", "-f", form, *options, target, str(self.size))

    def load(self):
        """Makes the stored image a thin copy of the disk."""
        self.create(self.url)
        self.prepare("convert", "-n", "--target-is-zero", "-f", "raw", "-O", "raw", self.disk, self.url)

    def compare(self, target, form="raw", source=None):
        """Checks each byte of the job's target, and returns its name."""
        self.prepare("compare", "-f", "raw", "-F", form, source or self.disk, target)
        return target

    def head(self):
        """A file with what qemu-img dd copies."""
        with open(self.disk, "rb") as disk, open(f"{self.local}.head", "wb") as head:
            head.write(disk.read(DD_BYTES))
        return head.name

    @contextlib.contextmanager
    def timed(self):
        begun = time.monotonic()
        yield
        self._seconds += time.monotonic() - begun

    def img(self, *args):
        with self.timed():
            done = self.cell.run("qemu-img", *args, cwd=self.work, timeout=TIMEOUT)
        check_status(done.status, done)
        return done.out

    @contextlib.contextmanager
    def daemon(self, *nodes):
        """A storage daemon with these nodes. Their open and close count, but not the daemon's start."""
        with Daemon(self.cell, self.work) as daemon, self.timed():
            for node in nodes:
                daemon.add(node)
            yield daemon
            for node in reversed(nodes):
                daemon.remove(node["node-name"])
            check_status(daemon.quit(), daemon.output())

    def stored(self, name, form="raw", **more):
        file = self.store.node(self.name) | {"discard": "unmap"}
        return {"driver": form, "node-name": name, "discard": "unmap", "file": file, **more}

    @staticmethod
    def file(path, name, form="raw", **more):
        file = {"driver": "file", "filename": path, "discard": "unmap"}
        return {"driver": form, "node-name": name, "discard": "unmap", "file": file, **more}


# --- the jobs: each returns its target ---


def convert_in(*options, form="raw"):
    def job(run):
        if "-n" in options:
            run.create(run.url)
        run.img("convert", *options, "-f", "raw", "-O", form, run.disk, run.url)
        return run.compare(run.url, form)

    return job


def convert_in_from_compressed(run):
    """qemu-img writes each cluster of such an image by itself."""
    run.prepare("convert", "-c", "-f", "raw", "-O", "qcow2", run.disk, run.local)
    run.create(run.url)
    run.img("convert", "-n", "-t", "none", "-f", "qcow2", "-O", "raw", run.local, run.url)
    return run.compare(run.url)


def convert_out(*options, form="raw"):
    def job(run):
        run.load()
        run.img("convert", *options, "-f", "raw", "-O", form, run.url, run.local)
        return run.compare(run.local, form)

    return job


def dd(run, source, target):
    run.img("dd", "-f", "raw", "-O", "raw", "bs=64k", f"count={DD_BLOCKS}", f"if={source}", f"of={target}")
    return run.compare(target, source=run.head())


def dd_in(run):
    return dd(run, run.disk, run.url)


def dd_out(run):
    run.load()
    return dd(run, run.url, run.local)


def compare(run):
    run.load()
    check_equal(run.img("compare", "-f", "raw", "-F", "raw", run.url, run.disk), "Images are identical.\n")


def measure(run):
    run.load()
    required = int(run.img("measure", "-f", "raw", "-O", "qcow2", run.url).split()[2])
    check(required >= os.stat(run.disk).st_blocks * 512 // 2, f"{required} bytes are required")


def commit(run):
    run.create(run.url)
    run.prepare("convert", "-f", "raw", "-O", "qcow2", run.disk, run.local)
    run.prepare("rebase", "-u", "-b", run.url, "-F", "raw", run.local)
    run.img("commit", run.local)
    return run.compare(run.url)


def block_job(daemon, command, **arguments):
    daemon.command(command, job_id="j", **arguments, timeout=TIMEOUT)
    while True:
        status = daemon.wait_event("JOB_STATUS_CHANGE")["status"]
        if status == "ready":
            daemon.command("block-job-cancel", device="j")
        elif status == "null":
            break
    if error := daemon.wait_event("BLOCK_JOB_COMPLETED").get("error"):
        raise JobFailed(error)


def copy_in(command):
    def job(run):
        run.create(run.url)
        with run.daemon(run.file(run.disk, "source"), run.stored("target")) as daemon:
            block_job(daemon, command, device="source", target="target", sync="full")
        return run.compare(run.url)

    return job


def copy_out(command, load=Run.load):
    def job(run):
        load(run)
        run.create(run.local)
        with run.daemon(run.stored("source"), run.file(run.local, "target")) as daemon:
            block_job(daemon, command, device="source", target="target", sync="full")
        return run.compare(run.local)

    return job


def stream_in(run):
    base = f"{run.local}.base"
    run.prepare("convert", "-f", "raw", "-O", "qcow2", run.disk, base)
    run.create(run.url, "qcow2")
    with run.daemon(run.file(base, "base", "qcow2"), run.stored("top", "qcow2", backing="base")) as daemon:
        block_job(daemon, "block-stream", device="top")
    return run.compare(run.url, "qcow2")


def stream_out(run):
    run.prepare("convert", "-f", "raw", "-O", "qcow2", run.disk, run.url)
    run.create(run.local, "qcow2")
    nodes = run.stored("base", "qcow2"), run.file(run.local, "top", "qcow2", backing="base")
    with run.daemon(*nodes) as daemon:
        block_job(daemon, "block-stream", device="top")
    return run.compare(run.local, "qcow2")


def nbdcopy(run, is_import):
    with run.daemon(run.stored("r")) as daemon:
        export = f"nbd+unix:///r?socket={daemon.export('r', writable=is_import)}"
        words = ["--flush", run.disk, export] if is_import else [export, run.local]
        done = subprocess.run(["nbdcopy", *words], cwd=run.work, capture_output=True, check=False)
        check_status(done.returncode, done.stderr)
        daemon.unexport("r")


def nbdcopy_in(run):
    run.create(run.url)
    nbdcopy(run, True)
    return run.compare(run.url)


def nbdcopy_out(run):
    run.load()
    nbdcopy(run, False)
    return run.compare(run.local)


def load_and_kill(run):
    """The lock of the image stays with a client that is gone. librbd takes it for block status."""
    run.load()
    ceph, image = run.store.ceph, f"{run.store.pool}/{run.name}"
    run.judge.run("qemu-io", "-f", "raw", "-c", "alloc 0 512", "-c", "sigraise 9", run.url, cwd=run.work)
    wait_for(lambda: not ceph.rbd_json("status", image)["watchers"], 120, "the end of its watch", 2)
    check(ceph.rbd_json("lock", "ls", image), "the killed client has left no lock")


def within(copy):
    """`copy` gets the name of a second stored image, which has the disk."""

    def job(run):
        source = f"{run.name}-source"
        try:
            run.prepare("convert", "-f", "raw", "-O", "raw", run.disk, run.store.url(source))
            copy(run, source)
        finally:
            run.store.remove(source)
        return run.compare(run.url)

    return job


# --- Ceph's own tool, which is a peer of `convert` ---


def rbd_tool(run, command, *names):
    ceph = run.store.ceph
    words = ["rbd", "-c", ceph.conf, command, "--no-progress", *names]
    with run.timed():
        subprocess.run(Tree.get(ceph.suite).argv(run.work, run.distance, words), check=True)


def rbd_import(run):
    rbd_tool(run, "import", run.disk, f"{run.store.pool}/{run.name}")
    return run.compare(run.url)


def rbd_export(run):
    run.load()
    rbd_tool(run, "export", f"{run.store.pool}/{run.name}", run.local)
    return run.compare(run.local)


convert_within = within(lambda run, name: run.img("convert", "-f", "raw", run.store.url(name), run.url))
rbd_cp = within(lambda run, name: rbd_tool(run, "cp", *(f"{run.store.pool}/{it}" for it in (name, run.name))))

IMPORTS = {
    "convert-in": convert_in(),
    "convert-in-existing": convert_in("-n"),
    "convert-in-compressed": convert_in("-c", form="qcow2"),
    "convert-in-direct": convert_in("-t", "none"),
    "convert-in-from-compressed": convert_in_from_compressed,
    "dd-in": dd_in,
    "commit": commit,
    "mirror-in": copy_in("blockdev-mirror"),
    "backup-in": copy_in("blockdev-backup"),
    "stream-in": stream_in,
    "nbdcopy-in": nbdcopy_in,
}
EXPORTS = {
    "convert-out": convert_out(),
    "convert-out-compressed": convert_out("-c", form="qcow2"),
    "convert-out-direct": convert_out("-T", "none"),
    "dd-out": dd_out,
    "mirror-out": copy_out("blockdev-mirror"),
    "backup-out": copy_out("blockdev-backup"),
    "stream-out": stream_out,
    "nbdcopy-out": nbdcopy_out,
}
JOBS = IMPORTS | EXPORTS | {"compare": compare, "measure": measure}
