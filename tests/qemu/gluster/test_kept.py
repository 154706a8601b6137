# SPDX-License-Identifier: GPL-2.0-or-later
"""An outage of all bricks meets changes that were acknowledged and not flushed."""

import functools
import os
import signal
from pathlib import Path

from lib.harness import LONG_PAUSE, cases, check, check_equal, test, wait_for
from lib.model import compare
from lib.nbd import Client
from lib.qmp import Daemon
from lib.virtio import BUFFER, DISCARD, FLUSH, READ, WRITE, ZEROES, Disk, QueueGuest, Request

from .test_outage import call
from .test_reboots import MIB, SIZE, Volume


class Vm:
    """A guest with disks on a volume; use as a context."""

    def __init__(self, t, volume):
        self.t, self.volume, self.log, self.disks = t, volume, Path(t.path("client.log")), []
        self.guest = QueueGuest(t.cell, t.work, 0)

    def __enter__(self):
        self.guest.__enter__()
        return self

    def __exit__(self, *error):
        self.guest.unmap()
        return self.guest.__exit__(*error)

    def logged(self, text):
        return self.log.read_text(errors="replace").count(text)

    def kill_bricks(self):
        for pid in self.t.gluster.brick_pids(self.volume.name):
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda: not self.t.gluster.brick_pids(self.volume.name), 60, "the end of the bricks")

    def wait_for_bricks(self, unopened=0):
        bricks = len(self.volume.bricks) - unopened
        wait_for(lambda: self.logged("notifying CHILD_UP") >= bricks, 90, "the reconnection", LONG_PAUSE)


class Image:
    """A flushed disk of a VM, and its expected content."""

    def __init__(self, vm, name, image_format="raw", **device):
        self._vm, self.name, self.format, self.data = vm, name, image_format, bytearray(SIZE)
        if not Path(vm.t.brick(name, vm.volume.name, 0)).exists():
            vm.volume.create(name, image_format)
        file = vm.volume.node(name, f"{name}-file") | {"debug": 7, "logfile": str(vm.log)}
        vm.guest.add({"driver": image_format, "node-name": name, "file": file, "discard": "unmap"})
        device = {"write-cache": "on", "werror": "report", **device}
        self._disk = Disk(vm.guest, len(vm.disks), name, 1, 8, (), device)
        vm.disks.append(self)
        self.write(0, 3 * MIB)
        self.write(5 * MIB, MIB)
        check(self.flush(), "the first flush fails")
        self._flushed = {path: path.read_bytes() for path in self.files()}

    def files(self):
        volume = self._vm.volume
        firsts = [Path(self._vm.t.brick(self.name, volume.name, brick)) for brick in volume.data_bricks]
        gfid = os.getxattr(firsts[0], "trusted.gfid").hex()[:8]
        return firsts + [shard for first in firsts for shard in first.parent.glob(f".shard/{gfid}-*")]

    def succeeds(self, *request, **more):
        return call(self._disk, Request(*request, **more))[0] == 0

    def flush(self):
        return self.succeeds(FLUSH, 0, 512)

    def write(self, offset, length):
        for at in range(offset, offset + length, BUFFER):
            data = os.urandom(min(BUFFER, offset + length - at))
            check(self.succeeds(WRITE, at, data=data), f"a write to {self.name} fails")
            self.data[at : at + len(data)] = data

    def change(self):
        """Leaves all kinds of changes on the bricks, without an fsync."""
        self.write(4096, 2 * MIB)
        # qcow2 would flush between a discard and the next allocation.
        discards = [(DISCARD, 2 * MIB, MIB)] if self.format == "raw" else []
        for kind, offset, length in (ZEROES, 65536, 4096), (ZEROES, MIB, MIB), *discards:
            check(self.succeeds(kind, offset, length), f"a request to {self.name} fails")
            self.data[offset : offset + length] = bytes(length)
        self.write(MIB + 4096, 4096)
        self.write(3 * MIB, 65536)
        self.write(5 * MIB, 65536)
        # The reads wait for the client's write-behind.
        self.check()

    def check(self):
        for at in range(0, 6 * MIB, BUFFER):
            status, data = call(self._disk, Request(READ, at, BUFFER))
            check_equal(status, 0)
            compare(bytes(self.data[at : at + BUFFER]), data, f"{self.name} at {at}")

    def lose_changes(self):
        for path, data in self._flushed.items():
            check(path.read_bytes() != data, "the changes have not reached the brick")
            path.write_bytes(data)


def guest_reads_all_that_was_acknowledged_before_a_power_cut(t, kind):
    with Volume(t, kind) as volume, Vm(t, volume) as vm:
        quiet, flushing = (
            [Image(vm, f"{name}-{form}", form) for form in ("raw", "qcow2")] for name in ("quiet", "flushing")
        )
        for image in vm.disks:
            image.change()
        vm.kill_bricks()
        for image in vm.disks:
            image.lose_changes()
        for image in flushing:
            check(not image.flush(), "a flush succeeds without bricks")
        t.gluster.restart_bricks(volume.name)
        vm.wait_for_bricks()
        for image in quiet + flushing:
            wait_for(functools.partial(image.succeeds, READ, 0, 512), 30, f"a read of {image.name}")
            image.check()
            check(image.flush(), vm.guest.output())
            if kind not in ("disperse", "shard"):
                volume.check_bricks(image.data, image.name, image.format)
        check("may be lost" not in vm.guest.output(), vm.guest.output())


cases(
    "gluster/kept",
    [
        (
            f"guest reads all that was acknowledged before a power cut of a {kind} volume",
            guest_reads_all_that_was_acknowledged_before_a_power_cut,
            kind,
        )
        for kind in ("plain", "replica3", "arbiter", "disperse", "shard")
    ],
    alone=True,
)


@test(alone=True)
def no_flush_of_a_shared_disk_succeeds_after_a_power_cut(t):
    with Volume(t, "plain") as volume, Vm(t, volume) as vm:
        t.gluster.cli("volume", "profile", volume.name, "start")
        lost, flushed = (Image(vm, name, **{"share-rw": True}) for name in ("lost", "flushed"))
        lost.change()
        before = t.gluster.operations(volume.name)["fstat"]
        lost.write(0, 4096)
        wait_for(lambda: t.gluster.operations(volume.name)["fstat"] > before, 30, "an fstat", LONG_PAUSE)
        vm.kill_bricks()
        lost.lose_changes()
        old = [path.read_bytes() for path in lost.files()]
        t.gluster.restart_bricks(volume.name)
        vm.wait_for_bricks()
        check(not lost.flush(), "the flush succeeds, and the changes are lost")
        check(old == [path.read_bytes() for path in lost.files()], "changes were sent again")
        flushed.change()
        check(flushed.flush(), vm.guest.output())


def is_brick_accused(path):
    """Whether the second brick has missed data of that file."""
    return any(any(os.getxattr(path, key)[:4]) for key in os.listxattr(path) if key.endswith("client-1"))


def cut_off(t, kind, lacks_brick=None):
    """The VM is frozen while another host starts to write with QEMU's driver, which takes no lock."""
    with Volume(t, kind) as volume, Vm(t, volume) as vm:
        names = "quiet", "flushing", "holding"
        if lacks_brick == "writer":
            t.gluster.volume_set(volume.name, "cluster.read-subvolume-index", "1")
            t.gluster.volume_set(volume.name, "cluster.choose-local", "off")
        if lacks_brick == "host":
            # The file decides which brick is asked for its other clients.
            names += tuple(f"more{number}" for number in range(5))
            for name in names:
                volume.create(name)
            volume.kill(2)
        _, flushing, holding, *_ = (Image(vm, name) for name in names)
        for image in vm.disks:
            image.change()
        for pid in t.gluster.brick_pids(volume.name):
            os.kill(pid, signal.SIGSTOP)
        # The client acknowledges this write, and holds it back.
        holding.write(0, 4096)
        vm.kill_bricks()
        check(not flushing.flush(), "a flush succeeds without bricks")
        check(not holding.flush(), "a flush succeeds without bricks")
        os.kill(vm.guest.pid, signal.SIGSTOP)
        t.gluster.restart_bricks(volume.name)
        if lacks_brick:
            volume.heal()
        if lacks_brick == "writer":
            volume.kill(1)
        with Daemon(t.stock, t.work) as other:
            for image in vm.disks:
                other.add(volume.node(image.name, image.name))
                with Client(t.work, other.export(image.name), image.name) as client:
                    client.write(0, b"o" * 65536)
                    client.flush()
            if lacks_brick == "writer":
                # QEMU's driver records late what a brick has missed.
                files = [t.brick(name, volume.name, 0) for name in names]
                wait_for(lambda: all(map(is_brick_accused, files)), 30, "the records")
                t.gluster.restart_bricks(volume.name)
                volume.heal()
            os.kill(vm.guest.pid, signal.SIGCONT)
            vm.wait_for_bricks(lacks_brick == "host")
            for image in vm.disks:
                warning = f"{t.image(image.name)}' lacks unflushed changes"
                wait_for(
                    lambda i=image, text=warning: i.flush() or text in vm.guest.output(), 30, "the refusal"
                )
                check(not image.flush(), f"the flush of {image.name} succeeds")
                url = t.url(image.name, volume.name)
                t.io(url, f"read -P {ord('o')} 0 64k", options=("-r", "-f", "raw"))


cases(
    "gluster/kept",
    [
        (f"host that was cut off from a {kind} volume spares a writer without a lock", cut_off, kind)
        for kind in ("replica3", "shard", "disperse")
    ]
    + [
        (
            f"host spares a writer without a lock if the {who} has opened the disks without a brick",
            cut_off,
            kind,
            who,
        )
        for kind, who in (("disperse", "host"), ("replica3", "writer"))
    ],
    alone=True,
)


@test(alone=True)
def outage_of_another_brick_of_a_distributed_volume_leaves_a_shared_disk_usable(t):
    with Volume(t, "distribute") as volume, Vm(t, volume) as vm:
        volume.create("disk")
        # The other brick may have an empty file that points to the image.
        files = [Path(t.brick("disk", volume.name, at)) for at in volume.bricks]
        (other,) = (at for at, file in enumerate(files) if not (file.exists() and file.stat().st_size))
        vm.guest.add(volume.node("disk") | {"debug": 7, "logfile": str(vm.log)})
        disk = Disk(vm.guest, 0, "g", 1, 8, (), {"share-rw": True, "write-cache": "on"})
        t.gluster.cli("volume", "profile", volume.name, "start")
        check_equal(call(disk, Request(WRITE, 0, data=b"a" * 4096))[0], 0)
        volume.kill(other)
        wait_for(lambda: t.gluster.operations(volume.name)["fsync"], 30, "an fsync", LONG_PAUSE)
        check_equal(call(disk, Request(WRITE, 4096, data=b"b" * 4096))[0], 0)
        before = vm.logged("Connected, attached")
        t.gluster.restart_bricks(volume.name)
        wait_for(lambda: vm.logged("Connected, attached") > before, 90, "the reconnection", LONG_PAUSE)
        check_equal(call(disk, Request(FLUSH, 0, 512))[0], 0)
