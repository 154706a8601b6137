# SPDX-License-Identifier: GPL-2.0-or-later
"""PostgreSQL and fio on a volume with three replicas and the settings for VMs; lib/software.py has the guest.

A brick that is killed keeps its data, as the page cache is the host's. QEMU loses what Gluster's client has
not sent.
"""

import contextlib
import itertools

from lib.harness import Environment, cases
from lib.software import SIZE, Vm, prepare, survive

VOLUME = "software"


class Image:
    """An image on the volume, and the operations on it."""

    def __init__(self, t):
        self.t, self.gluster, self._bricks = t, t.gluster, itertools.cycle(range(3))
        self.gluster.volume(VOLUME, "replica3")
        self.gluster.volume_set(VOLUME, "group", "virt")
        t.img("create", "-q", "-f", "raw", t.url(volume=VOLUME), str(SIZE))

    def node(self):
        return self.t.node(volume=VOLUME, discard="unmap")

    def is_healthy(self, _):
        if self.gluster.is_healed(VOLUME):
            return True
        # A client that is killed leaves its files marked as dirty. By itself, Gluster would look at them
        # after ten minutes.
        # The command fails until the self-heal daemon has connected to a restarted brick.
        with contextlib.suppress(Environment):
            self.gluster.cli("volume", "heal", VOLUME)
        return False

    def brick_restarts_and_is_healed(self, vm):
        self.gluster.kill_brick(VOLUME, next(self._bricks))
        vm.work()
        self.gluster.restart_bricks(VOLUME)
        vm.wait_for(lambda: self.is_healthy(vm), "the heal")
        vm.work()
        vm.crash()

    def image_is_resized_and_qemu_crashes_without_a_brick(self, vm):
        self.gluster.kill_brick(VOLUME, next(self._bricks))
        vm.resize()
        vm.work()
        vm.crash()
        self.gluster.restart_bricks(VOLUME)

    def all_bricks_are_killed_with_qemu(self, vm):
        vm.crash(self.gluster.brick_pids(VOLUME))
        self.gluster.restart_bricks(VOLUME)

    OPERATIONS = (
        brick_restarts_and_is_healed,
        image_is_resized_and_qemu_crashes_without_a_brick,
        all_bricks_are_killed_with_qemu,
    )


def nothing_is_lost(t):
    prepare(t)
    image = Image(t)
    with Vm(t) as vm:
        vm.install(image.node())
        survive(vm, image, Image.OPERATIONS)
        vm.shut_down()


cases(
    "gluster/software",
    [
        (
            "PostgreSQL and fio lose nothing while QEMU and bricks are killed and an operator works",
            nothing_is_lost,
        ),
    ],
    alone=True,
    only_in="debian13",
)
