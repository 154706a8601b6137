# SPDX-License-Identifier: GPL-2.0-or-later
"""An outage of all bricks meets changes that were acknowledged and not flushed."""

import contextlib
import os
import signal
import time
from pathlib import Path

from lib import nbd
from lib.harness import LONG_PAUSE, cases, check, check_equal, test, wait_for
from lib.model import Model, compare
from lib.nbd import Client
from lib.qmp import Daemon

from .test_outage import fails
from .test_reboots import MIB, SIZE, Volume


class Vm:
    """A guest with a flushed disk, in a process of its own."""

    def __init__(self, t, stack, volume, name, image_format="raw"):
        self._t, self._volume, self.name, self._log = t, volume, name, Path(t.path(f"{name}.log"))
        volume.create(name, image_format)
        self.daemon = stack.enter_context(Daemon(t.cell, t.work))
        file = volume.node(name, "file") | {"debug": 7, "logfile": str(self._log)}
        self.daemon.add({"driver": image_format, "node-name": "g", "file": file, "discard": "unmap"})
        self.client = stack.enter_context(Client(t.work, self.daemon.export()))
        self.model = Model(SIZE, f"{os.environ.get('QBR_SEED', '1')} {name}")
        self.write(0, 3 * MIB)
        self.client.flush()
        self._flushed = {path: path.read_bytes() for path in self._files()}

    def _files(self):
        return [Path(self._t.brick(self.name, self._volume.name, brick)) for brick in self._volume.bricks]

    def write(self, offset, length):
        self.model.data[offset : offset + length] = data = os.urandom(length)
        self.client.write(offset, data)

    def change(self):
        """Leaves all kinds of changes on the bricks, without an fsync."""
        self.write(4096, 2 * MIB)
        # qcow2 would flush between a discard and the next allocation.
        discards = [] if self.name.endswith("qcow2") else [(nbd.TRIM, 2 * MIB, MIB)]
        for kind, offset, length in (nbd.ZEROES, 65536, 4096), (nbd.ZEROES, MIB, MIB), *discards:
            self.client.submit(kind, offset, length, flags=nbd.NO_HOLE * (kind == nbd.ZEROES))
            check_equal(self.client.receive()[1], 0)
            self.model.data[offset : offset + length] = bytes(length)
        self.write(MIB + 4096, 4096)
        self.write(3 * MIB, 65536)
        # The read waits for the client's write-behind.
        self.model.check_all(self.client)

    def lose_changes(self):
        for path, data in self._flushed.items():
            check(path.read_bytes() != data, "the changes have not reached the brick")
            path.write_bytes(data)

    def wait_for_bricks(self):
        def count():
            return self._log.read_text(errors="replace").count("notifying CHILD_UP")

        wait_for(lambda: count() >= len(self._volume.bricks), 90, "the reconnection", LONG_PAUSE)
        wait_for(lambda: not fails(self.client.read, 0, 512) or self.has_ended(), 60, "an answer", LONG_PAUSE)

    def has_ended(self):
        return "not sent again" in self.daemon.output()


def kill_bricks(t, volume):
    for pid in t.gluster.brick_pids(volume.name):
        os.kill(pid, signal.SIGKILL)
    wait_for(lambda: not t.gluster.brick_pids(volume.name), 60, "the end of the bricks")


def guest_reads_all_that_was_acknowledged_before_a_power_cut(t, kind):
    with Volume(t, kind) as volume, contextlib.ExitStack() as stack:
        quiet, flushing = (
            [Vm(t, stack, volume, f"{name}.{form}", form) for form in ("raw", "qcow2")]
            for name in ("quiet", "flushing")
        )
        vms = quiet + flushing
        for vm in vms:
            vm.change()
        kill_bricks(t, volume)
        for vm in vms:
            vm.lose_changes()
        for vm in flushing:
            check(fails(vm.client.flush), "a flush succeeds without bricks")
        t.gluster.restart_bricks(volume.name)
        for vm in vms:
            vm.wait_for_bricks()
            check(not vm.has_ended(), f"{vm.name}: {vm.daemon.output()}")
            vm.model.check_all(vm.client, vm.name)
            vm.client.flush()
            if kind != "disperse":
                volume.check_bricks(vm.model.data, vm.name, vm.name.split(".")[1])
            check(vm.daemon.quit(90) == 0, vm.daemon.output())


cases(
    "gluster/kept",
    [
        (
            f"guest reads all that was acknowledged before a power cut of a {kind} volume",
            guest_reads_all_that_was_acknowledged_before_a_power_cut,
            kind,
        )
        for kind in ("plain", "replica3", "disperse")
    ],
    alone=True,
)


@test(alone=True)
def disk_with_shards_ends_if_a_power_cut_has_lost_changes_and_continues_otherwise(t):
    with Volume(t, "shard") as volume, contextlib.ExitStack() as stack:
        lost, intact = (Vm(t, stack, volume, name) for name in ("lost", "intact"))
        for vm in lost, intact:
            vm.change()
        kill_bricks(t, volume)
        lost.lose_changes()
        t.gluster.restart_bricks(volume.name)
        for vm in lost, intact:
            vm.wait_for_bricks()
        check(fails(lost.client.flush), "the flush succeeds, and the changes are lost")
        check_equal(lost.daemon.quit(90), 1)
        intact.client.flush()
        intact.model.check_all(intact.client)


def cut_off(t, kind):
    """The VMs are frozen while their connections end, and while another host writes with QEMU's driver."""
    with Volume(t, kind) as volume, contextlib.ExitStack() as stack:
        vms = quiet, flushing = [Vm(t, stack, volume, name) for name in ("quiet", "flushing")]
        for vm in vms:
            vm.change()
        changed = time.monotonic()
        kill_bricks(t, volume)
        check(fails(flushing.client.flush), "a flush succeeds without bricks")
        for vm in vms:
            os.kill(vm.daemon.pid, signal.SIGSTOP)
        t.gluster.restart_bricks(volume.name)
        wait_for(lambda: time.monotonic() > changed + 1, 10, "the least time for a takeover")
        for vm in vms:
            with Daemon(t.stock, t.work) as other:
                other.add(volume.node(vm.name))
                with Client(t.work, other.export()) as client:
                    client.write(0, b"o" * 65536)
                    client.flush()
            os.kill(vm.daemon.pid, signal.SIGCONT)
        quiet.wait_for_bricks()
        if kind != "shard":
            flushing.wait_for_bricks()
        for vm in vms:
            check(fails(vm.client.flush), f"the flush of {vm.name} succeeds")
            for brick in volume.bricks:
                compare(b"o" * 65536, t.gluster_bytes(vm.name, volume.name, brick)[:65536], vm.name)


cases(
    "gluster/kept",
    [
        (f"host that was cut off from a {kind} volume sends nothing again", cut_off, kind)
        for kind in ("replica3", "shard")
    ],
    alone=True,
)
