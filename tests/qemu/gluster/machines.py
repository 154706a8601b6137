# SPDX-License-Identifier: GPL-2.0-or-later
"""VMs that pause at an error of their disk, the usual kinds of volumes, and a network that can break."""

import contextlib
import itertools
import os
import re
import subprocess
import time
from pathlib import Path

from lib.cell import Tree
from lib.harness import LONG_PAUSE, check, check_equal, wait_for
from lib.model import compare
from lib.virtio import FLUSH, READ, WRITE, Disk, QueueGuest, Request, pausing_options

from .test_reboots import SIZE, Volume
from .test_returns import VIRT, configure

BLOCK = 16384
BLOCKS = SIZE // BLOCK
# Both sides give a silent connection up after five seconds, and not after 20 or 42.
SHORT_TIMEOUTS = {
    "network.ping-timeout": "5",
    "server.tcp-user-timeout": "5",
    "server.keepalive-time": "2",
    "server.keepalive-interval": "1",
    "server.keepalive-count": "3",
}
VOLUMES = {
    "virt": ("replica3", VIRT),
    "an arbiter": ("arbiter", {}),
    "a default volume": ("replica3", {}),
    "a dispersed volume": ("disperse", {}),
}
TRIALS = int(os.environ.get("QBR_TRIALS", "1"))
_groups, _versions = itertools.count(40000), itertools.count(1)


@contextlib.contextmanager
def usual_volume(t, name, **settings):
    kind, more = VOLUMES[name]
    with Volume(t, kind) as volume:
        configure(t, volume, more | SHORT_TIMEOUTS | settings)
        yield volume


class Link:
    """The network of the processes that `cell` starts. Their group marks their connections."""

    def __init__(self, t, cell):
        self._t, self._group = t, next(_groups)
        self.cell = cell.behind(*cell.prefix, "setpriv", f"--regid={self._group}", "--clear-groups")

    def _nft(self, text):
        subprocess.run(Tree.get(self._t.stock.suite).argv("/", {}, ["nft", text]), check=True)

    @contextlib.contextmanager
    def broken(self):
        """Drops their packets in both directions. A connection is marked by its next packet to the server."""
        mark = self._group
        rules = f"meta skgid {mark} ct mark set {mark}; ct mark {mark} drop; meta skgid {mark} drop;"
        with self._filter("link", rules):
            yield

    def muted(self, ports):
        """Drops the packets to ports that have no connection any more. A reset would answer them."""
        return self._filter("mute", "".join(f"tcp dport {port} drop; " for port in ports))

    @contextlib.contextmanager
    def _filter(self, name, rules):
        table = f"ip {name}{self._group}"
        self._nft(f"table {table} {{ chain output {{ type filter hook output priority filter; {rules} }}; }}")
        try:
            yield
        finally:
            self._nft(f"delete table {table}")


def reset_connections(vms, *others):
    """Both sides of the connections of the VMs, and of the processes `others`, get a reset."""
    sockets = subprocess.run(["ss", "-Htnp"], capture_output=True, text=True, check=True).stdout
    pids = "|".join(map(str, [vm.guest.pid for vm in vms] + list(others)))
    ports = re.findall(rf":(\d+) +\S+ +users:.*pid=(?:{pids}),", sockets)
    check(ports, sockets)
    selection = " or ".join(f"sport = {port}" for port in ports)
    subprocess.run(["ss", "-tK", selection], capture_output=True, check=True)


def stamp(block, version):
    return f"{block:7} {version:7}\n".encode() * (BLOCK // 16)


class Vm:
    """An emulator with one disk; use as a context. `versions` has the acknowledged version of each block."""

    def __init__(self, t, volume, name, image_format="raw", cell=None, arguments=(), **device):
        self.t, self.volume, self.name, self.format = t, volume, name, image_format
        self.versions, self.ended = {}, 0
        self.guest = QueueGuest(cell or t.cell, t.work, 0, *arguments)
        self.log = Path(t.path(f"client{self.guest.tag}.log"))
        self._device = {"write-cache": "on", "werror": "stop", "rerror": "stop", **device}
        file = volume.node(name, "file") | {"debug": 7, "logfile": str(self.log)}
        self.node = {"driver": image_format, "node-name": "g", "file": file, "cache": {"direct": True}}

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.guest.unmap()
        self.guest.__exit__(*error)

    def start(self):
        self.guest.add(self.node)
        self.disk = Disk(self.guest, 0, "g", 1, 8, (), self._device | pausing_options(self.t.cell))
        return self

    def is_paused(self):
        return self.guest.command("query-status")["status"] == "io-error"

    def logged(self, text):
        return self.log.read_text(errors="replace").count(text)

    def submit_write(self, block):
        version = next(_versions)
        request = Request(WRITE, block * BLOCK, data=stamp(block, version))
        request.version = version
        self.disk.submit(0, [request])

    def submit_read(self, *blocks):
        self.disk.submit(0, [Request(READ, block * BLOCK, BLOCK) for block in blocks])

    def submit_flush(self):
        self.disk.submit(0, [Request(FLUSH, 0, 512)])

    def is_idle(self):
        """Takes note of the requests that have ended, and checks the reads."""
        for request, status, data in self.disk.done(0):
            check_equal(status, 0)
            self.ended += 1
            block = request.offset // BLOCK
            if request.kind == WRITE:
                self.versions[block] = request.version
            elif request.kind == READ:
                compare(stamp(block, self.versions[block]), data, f"block {block} of {self.name}")
        return not self.disk.in_flight()

    def finish(self):
        """Waits for the requests in flight. Returns false if the VM has paused instead."""
        wait_for(lambda: self.is_idle() or self.is_paused(), 90, f"a request of {self.name}", 0.002)
        return self.is_idle()

    def write(self, *blocks, flush=False):
        for block in blocks:
            self.submit_write(block)
            check(self.finish(), self.guest.output())
        if flush:
            self.submit_flush()
            check(self.finish(), self.guest.output())

    def resume(self):
        """Whether three commands `cont`, three seconds apart, get a write and a flush through."""
        left = [lambda: self.submit_write(0), self.submit_flush]
        for attempt in range(3):
            began = time.monotonic()
            self.guest.command("cont")
            while self.finish():
                if not left:
                    return True
                left.pop(0)()
            if attempt < 2:
                wait_for(lambda began=began: time.monotonic() > began + 3, 10, "the operator")
        return False

    def check_reads(self):
        blocks = sorted(self.versions)
        for first in range(0, len(blocks), 8):
            self.submit_read(*blocks[first : first + 8])
            check(self.finish(), self.guest.output())

    def check_image(self):
        """Compares the image as a new client reads it."""
        copy, url = Path(self.t.path("copy")), self.t.url(self.name, self.volume.name)
        self.t.img("convert", "-f", self.format, url, str(copy))
        blocks = (
            stamp(at, self.versions[at]) if at in self.versions else bytes(BLOCK) for at in range(BLOCKS)
        )
        compare(b"".join(blocks), copy.read_bytes(), self.name)

    def quit(self):
        check(self.guest.quit(90) == 0, self.guest.output())


def locks(t, volume, name="a.img"):
    """The bytes of QEMU's file driver that have a lock."""
    return [int(byte) for byte in t.gfapi("locks", t.image(name), volume=volume.name).split()]


def wait_for_locks(t, volume, name="a.img", expected=(101, 201)):
    wait_for(lambda: locks(t, volume, name) == list(expected), 60, f"the locks of {name}", LONG_PAUSE)
