# SPDX-License-Identifier: GPL-2.0-or-later
"""Members on thin storage that is full for a while. Linux drops the pages that it can't write, and reports
that once."""

import contextlib
import socket
import subprocess

from lib.harness import Skip, check, check_equal, test, wait_for
from lib.qmp import Daemon
from lib.quorum import quorum_node
from lib.replication import free_port
from lib.software import install
from .test_faults import guest_of, wait_for_message
from .test_kept import when_connected
from .test_members import HEADER, MIB, REPAIRS, SIZE, act, nodes_of, wait_until_in_sync

NEW = b"n" * 65536
# Only the member's data is a hole in the tmpfs, so ext4's own writes succeed.
SETUP = f"""
mkdir pool mnt; mount -t tmpfs -o size=20m pool pool
truncate -s 16m pool/disk; mkfs.ext4 -q -b 4096 -E lazy_itable_init=0 pool/disk; fallocate -l 16m pool/disk
mount -o loop pool/disk mnt
head -c {HEADER + SIZE} /dev/zero > mnt/member; umount mnt
for block in $(seq {(HEADER + MIB) // 4096} {(HEADER + MIB + len(NEW)) // 4096 - 1}); do
    fallocate -p -o $(($(debugfs -R "bmap member $block" pool/disk) * 4096)) -l 4096 pool/disk
done
"""


class ThinServer:
    """nbdkit on ext4 on a loop device on a tmpfs. The mounts and the device end with their namespace."""

    def __init__(self, t, name):
        self._name, self._port, self._server = name, free_port(), None
        self._holder = t.stock.start(
            "unshare",
            "--mount",
            "sh",
            "-ec",
            f"mkdir {name}; cd {name}; echo; exec cat",
            cwd=t.work,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._holder.stdout.readline()
        self._cell = t.stock.behind("nsenter", f"--target={self._holder.pid}", "--mount", "--root", "--wd")

    def run(self, script):
        done = self._cell.run("sh", "-ec", script)
        check(done.status == 0, done)
        return done.out

    def boot(self):
        self.run("mount -o loop pool/disk mnt")
        self._server = self._cell.start(
            "nbdkit",
            "-f",
            "-i",
            "127.0.0.1",
            "-p",
            str(self._port),
            "file",
            "mnt/member",
            stderr=subprocess.DEVNULL,
        )
        wait_for(self._is_listening, 60, "nbdkit")

    def _is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0

    def _kill(self):
        if self._server:
            self._server.kill()
            self._server.wait()

    def reboot(self):
        """Empties the page cache."""
        self._kill()
        self.run("umount mnt")
        self.boot()

    def read(self, offset, length):
        return self.run(f"tail -c +{HEADER + offset + 1} mnt/member | head -c {length}").encode()

    def node(self):
        return {
            "driver": "nbd",
            "node-name": self._name,
            "server": {"type": "inet", "host": "127.0.0.1", "port": str(self._port)},
        }

    def close(self):
        self._kill()
        self._holder.communicate()


def write_survives(t, full_count):
    if t.stock.run("sh", "-c", 'test -b "$(losetup --find)"').status:
        raise Skip("there is no free loop device")
    install(t, "nbdkit e2fsprogs")
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(contextlib.closing(ThinServer(t, name))) for name in "abc"]
        for server in servers:
            server.run(SETUP)
            server.boot()
        act(t, nodes_of(servers), 2, "create", superblock_size=SIZE)
        daemon = stack.enter_context(Daemon(t.cell, t.work))
        daemon.add(node := quorum_node(nodes_of(servers), 2, **REPAIRS))
        with guest_of(t, daemon) as guest:
            for server in servers[:full_count]:
                server.run("! cat /dev/zero > pool/filler")
            guest.write(MIB, NEW)
            # The node's own flush gets the error.
            wait_for_message(daemon, "No space left on device")
            # These reads meet the flushes that the node repeats.
            for _ in range(2000):
                guest.read(0, 512)
            for server in servers[:full_count]:
                server.run("rm pool/filler")
            when_connected(guest.flush)
        wait_until_in_sync(daemon)
        daemon.unexport("q")
        daemon.remove("q")
        for server in servers:
            server.reboot()
        check_equal([server.read(MIB, len(NEW)) == NEW for server in servers], [True] * 3)
        daemon.add(node)
        with guest_of(t, daemon) as guest:
            check(guest.read(MIB, len(NEW)) == NEW, "the write is gone")


@test()
def write_that_two_full_servers_have_dropped_is_there_after_a_restart(t):
    write_survives(t, 2)


@test()
def write_that_all_full_servers_have_dropped_is_there_after_a_restart(t):
    write_survives(t, 3)
