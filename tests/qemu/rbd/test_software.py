# SPDX-License-Identifier: GPL-2.0-or-later
"""PostgreSQL and fio on a clone, in a cluster of three OSDs; lib/software.py has the guest."""

import itertools

from lib import rbd
from lib.harness import Failure, cases
from lib.software import GROWTH, SIZE, Damage, Vm, prepare, survive

# All acknowledged writes are only in QEMU's memory until a flush, or until the cache is full.
VOLATILE = {"rbd_cache_writethrough_until_flush": "false", **rbd.LAZY_CACHE}


class Image:
    """A clone of an image that has the database, and the operations on it."""

    def __init__(self, t, vm, ceph):
        self.t, self.ceph, self._numbers = t, ceph, itertools.count()
        self._conf = ceph.with_settings(t.path("volatile.conf"), **VOLATILE)
        rbd.make(t, "image", SIZE, ceph=ceph)
        self.name = "image"
        vm.install(self.node())
        self.clone()

    def clone(self):
        parent = f"{self.spec()}@parent"
        self.name = f"clone{next(self._numbers)}"
        self.ceph.rbd("snap", "create", "--no-progress", parent)
        self.ceph.rbd("clone", "--rbd-default-clone-format=2", parent, self.spec())

    def spec(self):
        return rbd.spec(self.t, self.name)

    def node(self, **more):
        return rbd.node(self.t, self.name, ceph=self.ceph, conf=self._conf, discard="unmap", **more)

    def is_healthy(self, _):
        self.ceph.wait_clean()
        return True

    def snapshot_is_created_and_osd_restarts(self, vm):
        self.ceph.rbd("snap", "create", "--no-progress", f"{self.spec()}@backup")
        number = next(self._numbers) % self.ceph.osds
        self.ceph.kill_osd(number)
        vm.work()
        self.ceph.start_osd(number)
        vm.work()
        vm.crash()

    def image_is_flattened_and_resized_and_all_lose_power(self, vm):
        self.ceph.rbd("flatten", "--no-progress", self.spec())
        self.ceph.rbd("snap", "rm", "--no-progress", f"{self.spec()}@backup")
        vm.resize()
        vm.work()
        osds = range(self.ceph.osds)
        vm.crash([self.ceph.osd_pid(number) for number in osds])
        for number in osds:
            self.ceph.start_osd(number)

    def operator_resizes_and_crashed_image_is_cloned(self, vm):
        vm.size += GROWTH
        self.ceph.rbd("resize", "--no-progress", "-s", f"{vm.size}B", self.spec())
        vm.work()
        vm.crash()
        self.clone()

    OPERATIONS = (
        snapshot_is_created_and_osd_restarts,
        image_is_flattened_and_resized_and_all_lose_power,
        operator_resizes_and_crashed_image_is_cloned,
    )


def nothing_is_lost(t):
    prepare(t)
    with Vm(t) as vm:
        survive(vm, Image(t, vm, t.clusters.killable()), Image.OPERATIONS)
        vm.shut_down()


def loss_is_found(t):
    """The control: the same checks have to fail."""
    prepare(t)
    with Vm(t) as vm:
        image = Image(t, vm, t.clusters.killable())
        vm.start(image.node(cache={"no-flush": True}))
        vm.start_load()
        vm.crash()
        vm.start(image.node())
        try:
            vm.verify()
        except Damage as damage:
            t.note(f"as expected: {damage}")
        else:
            raise Failure("no loss was found")


cases(
    "rbd/software",
    [
        (
            "PostgreSQL and fio lose nothing while QEMU and OSDs are killed and an operator works",
            nothing_is_lost,
        ),
        ("PostgreSQL and fio lose data without flushes", loss_is_found),
    ],
    alone=True,
    only_in="debian13",
)
