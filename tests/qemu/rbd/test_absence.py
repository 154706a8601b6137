# SPDX-License-Identifier: GPL-2.0-or-later
"""A live VM with QEMU's driver can't renew its watch in a full pool. Our driver must not take it for dead."""

import contextlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor

from lib.harness import LONG_PAUSE, cases, check, check_equal, test, wait_for
from lib.nbd import WRITE
from lib.qmp import QmpError
from lib.rbd import MIB, Served, c_cell, exported, make, snapshots, spec, url
from lib.rbd_lock import BLOCK, DEFAULT
from .test_quota import is_full, make_full, more_space, wait_for_osds

WARNING = "its pool is full, so a client without a watch may be alive"
DIRECT = {"cache": {"direct": True}}


class Scene:
    """An image in a pool of its own. `vm` has QEMU's driver, and owns the lock. Our clients have only
    `profile rbd`."""

    def __init__(self, t, stack, *options):
        self.t, self.stack, self.ceph, self.pool = t, stack, t.clusters.fragile(()), t.image("pool")
        self.ceph.pool(self.pool)
        self.where = {"pool": self.pool, "ceph": self.ceph}
        self.spec, self.url = spec(t, pool=self.pool), url(t, id="vm", **self.where)
        make(t, "a", 8 * MIB, *options, wanted=DEFAULT, **self.where)
        self.ceph.rbd("snap", "create", "--no-progress", f"{self.spec}@old")
        # A watch keeps the timeout with which it was registered.
        self.ceph.command("config set", 0, var="osd_client_watch_timeout", val=["3"])
        try:
            conf = self.ceph.with_settings(t.path("vm.conf"), objecter_tick_interval=0.5)
            self.vm = self.serve(cell=c_cell(t), conf=conf)
        finally:
            self.ceph.command("config set", 0, var="osd_client_watch_timeout", val=["30"])
        self.vm.write(0, b"v" * BLOCK)
        (self.lock,) = self.locks()

    def serve(self, **options):
        served = Served(self.t, **self.where, **DIRECT, user="vm", **options)
        served.client.daemon = self.stack.enter_context(served.daemon)
        return self.stack.enter_context(served.client)

    def img(self, *words):
        return self.t.cell.run("qemu-img", *words, self.url, cwd=self.t.work)

    def locks(self):
        return self.ceph.rbd_json("lock", "ls", self.spec)

    def lose_watch(self):
        """A new size makes the placement groups peer, and their clients have to renew their watches."""
        self.ceph.set_pool(self.pool, "size", 2)
        wait_for(
            lambda: not self.ceph.rbd_json("status", self.spec)["watchers"], 60, "no watch", LONG_PAUSE
        )

    def is_blocklisted(self):
        return self.lock["address"] in self.ceph.command("osd dump")["blocklist"]

    def check_vm_continues(self):
        check(not self.is_blocklisted(), "the VM is blocklisted")
        self.vm.write(0, b"w" * BLOCK)
        check_equal(exported(self.t, **self.where)[:BLOCK], b"w" * BLOCK)


@contextlib.contextmanager
def quota(ceph, pool):
    make_full(ceph, pool)
    try:
        yield
    finally:
        more_space(ceph, pool)


@contextlib.contextmanager
def full_osd(ceph, pool):
    def inject(state):
        ceph.command("injectfull", 0, type=state, count=-1)
        wait_for(lambda: is_full(ceph, pool) == (state == "full"), 60, f"the state {state}", LONG_PAUSE)
        wait_for_osds(ceph)

    try:
        inject("full")
        yield
    finally:
        inject("none")


def wait_for_warning(client):
    wait_for(lambda: WARNING in client.daemon.output() or client.has_reply(0), 60, "the warning")
    check(not client.has_reply(0), f"the request has not waited: {client.daemon.output()}")


def live_owner_keeps_its_lock(t, full):
    with contextlib.ExitStack() as stack:
        scene = Scene(t, stack)
        with full(scene.ceph, scene.pool):
            scene.lose_watch()
            done = scene.img("map", "-U", "-f", "raw", "--output=json")
            check(not scene.is_blocklisted(), "block status has blocklisted the VM")
            check(done.status == 0 and '"data": true' in done.out, done)
            done = scene.img("snapshot", "-a", "old")
            check(done.status == 1 and WARNING in done.err, done)
            writer = scene.serve()
            writer.submit(WRITE, BLOCK, data=b"o" * BLOCK)
            wait_for_warning(writer)
            check_equal(scene.locks(), [scene.lock])
        check_equal(writer.receive()[1], 0)
        scene.check_vm_continues()


cases(
    "rbd/absence",
    [
        ("a live owner without a watch keeps its lock at a quota", live_owner_keeps_its_lock, quota),
        ("a live owner without a watch keeps its lock on a full OSD", live_owner_keeps_its_lock, full_osd),
    ],
    alone=True,
)


@test(alone=True)
def client_that_starts_after_a_full_pool_lets_the_owner_renew_its_watch(t):
    """The VM learns of the space a second later than our client."""
    with contextlib.ExitStack() as stack:
        scene = Scene(t, stack)
        with quota(scene.ceph, scene.pool):
            scene.lose_watch()
            os.kill(scene.vm.daemon.pid, signal.SIGSTOP)
        writer = scene.serve()
        writer.submit(WRITE, BLOCK, data=b"o" * BLOCK)
        check(not writer.has_reply(1), "the lock was broken at once")
        os.kill(scene.vm.daemon.pid, signal.SIGCONT)
        check_equal(writer.receive()[1], 0)
        scene.check_vm_continues()


@test(alone=True)
def lock_of_a_dead_owner_is_broken_when_the_pool_has_space(t):
    with contextlib.ExitStack() as stack:
        scene = Scene(t, stack)
        with quota(scene.ceph, scene.pool):
            scene.vm.daemon.kill()
            scene.lose_watch()
            writer = scene.serve()
            writer.submit(WRITE, BLOCK, data=b"o" * BLOCK)
            wait_for_warning(writer)
            check(not scene.is_blocklisted(), "the owner is blocklisted")
        check_equal(writer.receive()[1], 0)
        check(scene.is_blocklisted(), "the owner is not blocklisted")


@test(alone=True)
def lock_of_a_dead_owner_is_broken_while_only_the_data_pool_is_full(t):
    """The watch is in the pool of the header."""
    ceph, data = t.clusters.fragile(()), t.image("data")
    ceph.pool(data)
    with contextlib.ExitStack() as stack:
        scene = Scene(t, stack, "--data-pool", data)
        with quota(ceph, data):
            scene.vm.daemon.kill()
            scene.lose_watch()
            scene.serve().trim(0, 4 * MIB)
            check(scene.is_blocklisted(), "the owner is not blocklisted")


@test(alone=True)
def one_writer_that_starts_in_a_full_pool_is_refused_when_the_owner_is_back(t):
    with contextlib.ExitStack() as stack:
        scene = Scene(t, stack)
        conf = scene.ceph.with_settings(t.path("second.conf"), rbd_default_map_options="exclusive")
        with quota(scene.ceph, scene.pool):
            scene.lose_watch()
            second = scene.serve(conf=conf)
            second.submit(WRITE, 0, data=b"o" * BLOCK)
            wait_for_warning(second)
        check(second.receive()[1] and "is in use by" in second.daemon.output(), second.daemon.output())
        scene.check_vm_continues()


@test(alone=True)
def one_writer_that_starts_in_a_full_pool_is_not_refused_by_a_later_owner(t):
    """librbd takes the lock after the VM's start, as it does when an administrator removes snapshots."""
    ceph, pool = t.clusters.fragile(()), t.image("pool")
    ceph.pool(pool)
    where = {"pool": pool, "ceph": ceph}
    make(t, "a", 8 * MIB, wanted=DEFAULT, **where)
    conf = ceph.with_settings(t.path("vm.conf"), rbd_default_map_options="exclusive")
    with contextlib.ExitStack() as stack:
        later = stack.enter_context(Served(t, cell=c_cell(t), **where, **DIRECT))
        with quota(ceph, pool):
            vm = stack.enter_context(Served(t, conf=conf, **where, **DIRECT))
            wait_for(lambda: WARNING in vm.daemon.output(), 60, "the warning")
            later.submit(WRITE, 0, data=b"l" * BLOCK)
        check_equal(later.receive()[1], 0)
        vm.write(0, b"v" * BLOCK)


@test(alone=True)
def snapshot_in_a_full_pool_is_left_to_the_owner(t):
    """The VM keeps its lock, which protects it from a rollback."""
    with ThreadPoolExecutor(1) as monitor, contextlib.ExitStack() as stack:
        scene = Scene(t, stack)
        with quota(scene.ceph, scene.pool):
            scene.lose_watch()
            daemon = scene.serve().daemon
            arguments = {"device": "r", "name": "new"}
            done = monitor.submit(daemon.raw, "blockdev-snapshot-internal-sync", arguments)
            wait_for(lambda: WARNING in daemon.output() or scene.is_blocklisted(), 60, "the warning")
        done.result()
        check_equal([lock["locker"] for lock in scene.locks()], [scene.lock["locker"]])
        check_equal(snapshots(t, **scene.where), ["old", "new"])
        scene.check_vm_continues()


@test(alone=True)
def snapshot_of_an_image_without_a_lock_is_not_changed_by_a_write_that_waits_for_space(t):
    ceph, pool = t.clusters.fragile(()), t.image("pool")
    ceph.pool(pool)
    where = {"pool": pool, "ceph": ceph}
    make(t, "a", MIB, wanted=("layering",), **where)
    with ThreadPoolExecutor(1) as monitor, Served(t, cell=c_cell(t), **where, **DIRECT) as vm:
        vm.write(0, b"v" * BLOCK)
        with Served(t, **where) as ours:
            with quota(ceph, pool):
                vm.submit(WRITE, 0, data=b"w" * BLOCK)
                arguments = {"device": "r", "name": "s"}
                done = monitor.submit(ours.daemon.raw, "blockdev-snapshot-internal-sync", arguments)
                wait_for(lambda: WARNING in ours.daemon.output() or done.done(), 60, "the warning")
                check(not done.done(), "the snapshot has not waited")
            done.result()
        check_equal(vm.receive()[1], 0)
    check_equal(exported(t, "a@s", **where)[:BLOCK], b"w" * BLOCK)


@test(alone=True)
def snapshot_that_waits_for_space_fails_after_the_timeout_for_operations(t):
    ceph, pool = t.clusters.fragile(()), t.image("pool")
    ceph.pool(pool)
    where = {"pool": pool, "ceph": ceph}
    make(t, "a", MIB, wanted=("layering",), **where)
    conf = ceph.with_settings(t.path("vm.conf"), rados_osd_op_timeout=5)
    with Served(t, conf=conf, **where) as ours, quota(ceph, pool):
        try:
            ours.daemon.raw("blockdev-snapshot-internal-sync", {"device": "r", "name": "s"}, timeout=60)
        except QmpError as error:
            check("timed out" in str(error), error)
        else:
            check(False, "the snapshot was created")
