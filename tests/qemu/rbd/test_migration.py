# SPDX-License-Identifier: GPL-2.0-or-later
"""Live migration: the lock goes along, nobody writes beside its owner, and whoever survives a failure goes
on.

Two emulators, or storage daemons, have the same image, each with an export that somebody writes to all the
time, allowed or not: harder than a guest, which stops before its disk becomes inactive.
"""

import contextlib
import errno
import os
import time

from lib.guest import Guest
from lib.harness import LONG_PAUSE, Skip, check, check_equal, test, wait_for
from lib.migration import Move, wait_status
from lib.model import compare
from lib.nbd import Client
from lib.qmp import Machine
from lib.rbd import LAZY_CACHE, MIB, Served, c_cell, exported, make, node, plain, snapshots, spec
from lib.rbd_lock import DEFAULT, EPERM, WATCH, Party, Scene, free_place
from lib.virtio import Mix, QueueGuest, storm

from .test_accidents import Vm, make_disk

# How soon somebody goes on who has nobody to wait for. It is tens of milliseconds; the rest is for a machine
# that is busy.
SOON = 5
# How long an owner without a watch gets to renew the watch.
RENEWAL = 3
INACTIVE = {"allow-inactive": True}


class Host(Party):
    """An emulator that can move to another one, with an export of its image."""

    def _serve(self, t, cell, options):
        incoming = options.pop("incoming", False)
        daemon = Machine(cell, t.work, *(("-incoming", "defer") if incoming else ()))
        try:
            daemon.add(node(t, discard="unmap", **options))
            daemon.raw("nbd-server-start", {"addr": {"type": "unix", "data": {"path": f"nbd{daemon.tag}"}}})
            daemon.raw(
                "block-export-add",
                {"type": "nbd", "id": "e", "node-name": "r", "name": "r", "writable": True, **INACTIVE},
            )
            return daemon, Client(t.work, f"nbd{daemon.tag}", "r")
        except BaseException:
            daemon.kill()
            raise

    def is_active(self):
        (found,) = self.daemon.command("query-named-block-nodes", flat=True)
        return found["active"]

    def is_running(self):
        return self.daemon.command("query-status")["status"] == "running"

    def wait_status(self, wanted):
        wait_status(self.daemon, wanted)

    def wait_failure(self, seconds=60):
        """After a migration, the main loop of QEMU 11.1 may sleep until a monitor command wakes it, with any
        driver. The export answers no request meanwhile."""
        self.daemon.command("query-status")
        return super().wait_failure(seconds)


@contextlib.contextmanager
def moving(t):
    if t.cell.version < (10, 0):
        raise Skip("no export of this QEMU can have an inactive image")
    with Scene(t) as scene:
        yield scene


def host(scene, c=False, incoming=False):
    return scene.party(Host, c, incoming=incoming)


def moved(scene):
    """The hosts of a machine that has moved from the one to the other while somebody wrote to its disk, who
    is refused at the source now."""
    source, target = host(scene), host(scene, incoming=True)
    source.write().wait_writes()
    Move(source.daemon, target.daemon).finish()
    source.wait_failure()
    return source, target


def gap(t, first, second):
    """From the last write that the one has acknowledged to the first one of the other."""
    seconds = second.times()[0] - first.times()[-1]
    check(
        seconds > 0,
        f"{second.name} writes {-seconds:.4f} s before {first.name} has done so for the last time",
    )
    t.note(f"gap between {first.name} and {second.name}: {seconds * 1000:.1f} ms")
    return seconds


# --- without an emulator ---


def hand_on(t, first, second):
    if t.cell.version < (10, 0):
        raise Skip("no node of this QEMU can be made inactive")
    with Scene(t) as scene:
        first = getattr(scene, first)(export=INACTIVE)
        second = getattr(scene, second)(export=INACTIVE, active=False)
        second.patient = True
        first.write().wait_writes()
        second.write()
        first.daemon.raw("blockdev-set-active", {"node-name": "r", "active": False})
        check(first.wait_failure() == EPERM, first.failed())
        second.daemon.raw("blockdev-set-active", {"node-name": "r", "active": True})
        second.wait_writes()
        gap(t, first, second)


@test()
def inactive_node_leaves_the_lock_to_another_of_ours(t):
    hand_on(t, "ours", "ours")


@test()
def inactive_node_leaves_the_lock_to_librbd(t):
    hand_on(t, "ours", "librbd")


@test()
def inactive_node_of_librbd_leaves_the_lock_to_ours(t):
    hand_on(t, "librbd", "ours")


@test()
def node_is_made_inactive_and_active_again_under_load(t):
    if t.cell.version < (10, 0):
        raise Skip("no node of this QEMU can be made inactive")
    with Scene(t) as scene:
        ours = scene.ours(export=INACTIVE)
        ours.patient = True
        ours.write().wait_writes()
        for _ in range(20):
            for state in (False, True):
                ours.daemon.raw("blockdev-set-active", {"node-name": "r", "active": state}, 20)
            ours.wait_writes(2)


@test()
def node_that_becomes_inactive_writes_its_cache_back(t):
    """QEMU does not flush for this command."""
    if t.cell.version < (10, 0):
        raise Skip("no node of this QEMU can be made inactive")
    make(t, "a", MIB)
    conf = plain(t).with_settings(t.path("lazy.conf"), **LAZY_CACHE)
    with Served(t, conf=conf, export=INACTIVE) as client:
        client.write(0, bytes(4096))
        client.flush()
        client.write(0, b"w" * 4096)
        client.daemon.raw("blockdev-set-active", {"node-name": "r", "active": False})
        compare(b"w" * 4096, exported(t)[:4096], "the image")
        check_equal(plain(t).rbd_json("lock", "ls", spec(t)), [])


# --- with emulators ---


def move_along(t, *are_c):
    """From each of these hosts to the next one."""
    with moving(t) as scene:
        here = host(scene, are_c[0])
        here.write().wait_writes()
        for is_c in are_c[1:]:
            there = host(scene, is_c, incoming=True)
            there.patient = True
            there.write()
            move = Move(here.daemon, there.daemon)
            owner = scene.owner()
            check(there.acked() == 0, "the target writes before it has the machine")
            move.finish()
            here.patient = False
            check(here.wait_failure() == EPERM, f"NBD error {here.failed()}: {here.daemon.output()}")
            there.wait_writes()
            gap(t, here, there)
            check(scene.owner()[0] != owner[0], f"{owner} has the lock afterwards")
            check(
                here.daemon.output() + there.daemon.output() == "",
                here.daemon.output() + there.daemon.output(),
            )
            here = there


@test()
def machine_moves_between_ours_and_back(t):
    move_along(t, False, False, False)


@test(core=True)
def machine_moves_from_ours_to_librbd_and_back(t):
    move_along(t, False, True, False)


@test()
def nobody_has_the_lock_between_source_and_target(t):
    """The target hangs when the source has done its part."""
    with moving(t) as scene:
        source, target = host(scene), host(scene, incoming=True)
        target.patient = True
        source.write().wait_writes()
        target.write()
        move = Move(source.daemon, target.daemon, "return-path")
        target.stop()
        try:
            move.go_on()
            wait_for(lambda: not source.is_active(), 20, "the source becoming inactive")
            check_equal(scene.lockers(), [])
        finally:
            target.cont()
        for party in (source, target):
            party.wait_status("completed")
        target.wait_writes()
        gap(t, source, target)


@test(core=True)
def guest_moves_with_requests_in_its_queues(t):
    """What it has asked for is done, by the source or by the target; what it asked for without a word, when
    it goes on."""
    with (
        Scene(t) as scene,
        QueueGuest(t.cell, t.work, 2) as here,
        QueueGuest(t.cell, t.work, 2, "-incoming", "defer") as there,
    ):
        for machine in (here, there):
            machine.add(node(t, ceph=scene.ceph, discard="unmap"))
        disk, mix = here.disk("r", queues=4), Mix(6, 128, place=free_place)
        disk.plug_into(there)
        storm({disk: mix}, 100)
        owner, mix.left = scene.owner(), 100
        for queue in range(disk.queues()):
            disk.submit(queue, mix.take(disk.queues(), queue, 8), tell=queue % 2)
        waiting, begin = disk.in_flight(), time.monotonic()
        Move(here, there).finish()
        disk.move_to(there)
        storm({disk: mix}, 100)
        t.note(
            f"{waiting} requests were waiting; the move with 100 more took {time.monotonic() - begin:.2f} s"
        )
        check(scene.owner()[0] != owner[0], f"{owner} has the lock afterwards")
        mix.check_in(exported(t, ceph=scene.ceph))
        for machine in (here, there):
            machine.unmap()
            check(machine.quit() == 0 and "rbd" not in machine.output(), machine.output())


@test()
def target_with_a_journal_leaves_the_lock_to_the_source(t):
    """QEMU reads the first sector of a disk that is attached. A target with the lock would stall the source
    if it were killed."""
    make(t, "a", 8 * MIB, wanted=("layering", "exclusive-lock", "journaling"))
    with Served(t) as source, Guest(t.cell, t.work, "-incoming", "defer") as target:
        source.write(0, b"w" * 4096)
        owner = plain(t).rbd_json("lock", "ls", spec(t))
        target.add(node(t))
        target.raw("device_add", {"driver": "virtio-blk-pci", "drive": "r"})
        check_equal(plain(t).rbd_json("lock", "ls", spec(t)), owner)


@test()
def vm_that_continues_after_a_save_and_a_snapshot_takes_its_lock_back(t):
    """QEMU passes no flush on before the next write, so only the activation can take the lock."""
    ceph, image = plain(t), make(t, "a", MIB, wanted=DEFAULT)
    with Machine(t.cell, t.work) as vm:
        vm.add(node(t))
        vm.io("r", "write 0 4k")
        vm.raw("migrate", {"uri": "exec:cat > state"})
        wait_for(lambda: vm.command("query-status")["status"] == "postmigrate", 60, "the migration")
        ceph.rbd("snap", "create", "--no-progress", f"{spec(t)}@saved")
        vm.command("cont")
        wait_for(lambda: ceph.rbd_json("lock", "ls", spec(t)), 20, "the lock", LONG_PAUSE)
        t.fails("qemu-img", "snapshot", "-a", "saved", image, names=(os.strerror(errno.EROFS),))


# --- the source is killed ---


@test()
def source_killed_before_the_switch_over_keeps_the_lock_until_it_is_shut_out(t):
    with moving(t) as scene:
        source, target, heir = host(scene), host(scene, incoming=True), scene.ours()
        target.patient = True
        source.write().wait_writes()
        target.write()
        Move(source.daemon, target.daemon)
        owner = scene.owner()
        source.kill()
        target.wait_status("failed")
        check(
            not target.is_active() and target.acked() == 0 and scene.lockers() == [owner],
            "the target has taken the lock",
        )
        # Instead of waiting for the end of the dead one's watch.
        begin = time.monotonic()
        scene.ceph.blocklist("add", owner[2])
        wait_for(lambda: owner[2] not in scene.watchers(), WATCH, "the end of the watch", LONG_PAUSE)
        t.note(f"the watch ends {time.monotonic() - begin:.2f} s after the source was shut out")
        heir.write().wait_writes(1, RENEWAL + SOON)
        t.note(f"another one goes on {time.monotonic() - begin:.2f} s after the source was shut out")
        heir.wait_writes()


def has_passed_on(scene):
    """Whether the later of the image's two clients has the lock."""
    target = max(one["client"] for one in scene.ceph.rbd_json("status", scene.spec)["watchers"])
    return [locker for locker, _, _ in scene.lockers()] == [f"client.{target}"]


class PostcopyVm(Vm):
    """Postcopy needs the guest's memory in a tmpfs."""

    def _words(self, name):
        words, self._memory_fd = super()._words(name), os.memfd_create("ram")
        os.symlink(f"/proc/{os.getpid()}/fd/{self._memory_fd}", self.ram)
        return words

    def __exit__(self, *exception):
        os.close(self._memory_fd)
        super().__exit__(*exception)


def moves_by_postcopy(t, other):
    make_disk(t)
    with contextlib.ExitStack() as stack:
        source = stack.enter_context(PostcopyVm(t, node(t))).attach().works()
        for cell in (other, t.cell):
            target = stack.enter_context(PostcopyVm(t, node(t), "-incoming", "defer", cell=cell))
            source.drive.plug_into(target)
            for vm in (source, target):
                capabilities = [{"capability": name, "state": True} for name in ("events", "postcopy-ram")]
                vm.raw("migrate-set-capabilities", {"capabilities": capabilities})
            # The precopy never ends at this speed.
            source.raw("migrate-set-parameters", {"max-bandwidth": 4096, "downtime-limit": 1})
            target.raw("migrate-incoming", {"uri": f"unix:move{target.tag}"})
            # QEMU would not notice later changes of the test to the guest's memory.
            source.send(50)
            source.raw("migrate", {"uri": f"unix:move{target.tag}"})
            wait_status(source, "active")
            source.command("migrate-start-postcopy")
            source.raw("migrate-set-parameters", {"max-bandwidth": 1 << 30})
            wait_status(source, "postcopy-active")
            for vm in (source, target):
                wait_status(vm, "completed")
            target.take_over(source)
            source = target.works()
        compare(bytes(source.content), exported(t), "the image")


@test()
def busy_guest_moves_there_and_back_by_postcopy(t):
    moves_by_postcopy(t, t.cell)


@test()
def busy_guest_moves_to_librbd_and_back_by_postcopy(t):
    moves_by_postcopy(t, c_cell(t))


@test()
def source_killed_after_the_switch_over_is_not_missed(t):
    with moving(t) as scene:
        source, target = moved(scene)
        # The source had writes in flight, and gives the lock back when they have ended.
        wait_for(lambda: has_passed_on(scene), SOON, "the target taking the lock")
        source.kill()
        begin = time.monotonic()
        target.write().wait_writes(1, SOON)
        t.note(
            f"the target's first write was acknowledged {time.monotonic() - begin:.3f} s after it was sent"
        )
        target.wait_writes()


@test()
def guest_whose_source_is_killed_at_once_leaves_no_lock(t):
    """As a management tool does with a source that isn't needed any more: nothing is in flight then, and the
    lock is free."""
    with (
        moving(t) as scene,
        QueueGuest(t.cell, t.work, 1) as here,
        QueueGuest(t.cell, t.work, 1, "-incoming", "defer") as there,
    ):
        for machine in (here, there):
            machine.add(node(t, ceph=scene.ceph, discard="unmap"))
        disk, mix = here.disk("r", queues=1), Mix(7, 128, place=free_place)
        disk.plug_into(there)
        storm({disk: mix}, 20)
        owner = scene.owner()
        Move(here, there).finish()
        here.kill()
        check(owner not in scene.lockers(), "the source has left its lock")
        disk.move_to(there)
        begin = time.monotonic()
        storm({disk: mix}, 20)
        t.note(f"20 requests at the target took {time.monotonic() - begin:.2f} s")
        mix.check_in(exported(t, ceph=scene.ceph))
        for machine in (here, there):
            machine.unmap()


# --- the target is killed ---


@test()
def target_killed_before_the_switch_over_is_not_missed(t):
    with moving(t) as scene:
        source, target = host(scene), host(scene, incoming=True)
        source.patient = True
        source.write().wait_writes()
        move = Move(source.daemon, target.daemon, "return-path")
        owner = scene.owner()
        target.kill()
        with contextlib.suppress(Exception):
            # It may have noticed already.
            move.go_on()
        source.wait_status("failed")
        wait_for(source.is_running, 20, "the machine going on")
        source.wait_writes()
        check_equal(scene.owner()[0], owner[0])


@test()
def migration_cancelled_before_the_switch_over_leaves_the_lock_where_it_is(t):
    with moving(t) as scene:
        source, target = host(scene), host(scene, incoming=True)
        source.write().wait_writes()
        Move(source.daemon, target.daemon)
        owner = scene.owner()
        source.daemon.command("migrate_cancel")
        source.wait_status("cancelled")
        wait_for(source.is_running, 20, "the machine going on")
        source.wait_writes()
        check_equal(scene.owner(), owner)


@test()
def target_killed_when_the_source_is_inactive_gives_the_image_back(t):
    with moving(t) as scene:
        source, target = host(scene), host(scene, incoming=True)
        source.patient = True
        source.write().wait_writes()
        move = Move(source.daemon, target.daemon, "return-path")
        target.stop()
        move.go_on()
        wait_for(lambda: not source.is_active(), 20, "the source becoming inactive")
        check_equal(scene.lockers(), [])
        target.kill()
        begin = time.monotonic()
        source.wait_status("failed")
        source.wait_writes(1, SOON)
        t.note(f"the source writes again {time.monotonic() - begin:.2f} s after the target was killed")
        check(source.is_running(), source.daemon.command("query-status"))
        source.wait_writes()


def go_back(scene, source, target):
    """The machine goes on at the source, as its target is dead."""
    source.writes = [write for write in source.writes if not write.error]
    target.kill()
    source.daemon.command("cont")
    source.write()


@test()
def source_continues_after_its_target_is_killed_before_its_first_write(t):
    with moving(t) as scene:
        source, target = moved(scene)
        wait_for(lambda: has_passed_on(scene), SOON, "the target taking the lock")
        begin = time.monotonic()
        go_back(scene, source, target)
        source.wait_writes(1, WATCH / 2)
        t.note(f"the source writes again after {time.monotonic() - begin:.1f} s")
        source.wait_writes()


@test()
def source_continues_after_its_target_has_written_and_is_killed(t):
    with moving(t) as scene:
        source, target = moved(scene)
        target.write().wait_writes()
        begin = time.monotonic()
        go_back(scene, source, target)
        source.wait_writes(1, WATCH / 2)
        t.note(f"the source writes again after {time.monotonic() - begin:.1f} s")
        source.wait_writes()


@test()
def source_that_goes_on_beside_its_target_takes_turns_with_it(t):
    """Somebody's mistake; the image stays whole."""
    with moving(t) as scene:
        source, target = moved(scene)
        target.write().wait_writes()
        source.writes = [write for write in source.writes if not write.error]
        source.daemon.command("cont")
        source.write().wait_writes()
        target.wait_writes(5)


@test()
def savevm_beside_a_qcow2_disk_works(t):
    """QEMU hands the id that the first disk has chosen for its snapshot to the next one."""
    make(t, "a", 8 * MIB)
    t.img("create", "-q", "-f", "qcow2", t.path("q.qcow2"), "8M")
    with Machine(t.cell, t.work) as machine:
        machine.add(
            {"driver": "qcow2", "node-name": "q", "file": {"driver": "file", "filename": t.path("q.qcow2")}}
        )
        machine.add(node(t))
        machine.io("r", "write -P 1 0 1M")
        check(
            machine.job("snapshot-save", {"tag": "one", "vmstate": "q", "devices": ["q", "r"]}) is None,
            "save",
        )
        machine.io("r", "write -P 2 0 2M")
        check(
            machine.job("snapshot-load", {"tag": "one", "vmstate": "q", "devices": ["q", "r"]}) is None,
            "load",
        )
        compare(b"\x01" * MIB + bytes(7 * MIB), exported(t), "after going back")
        check(machine.job("snapshot-delete", {"tag": "one", "devices": ["q", "r"]}) is None, "delete")
    check_equal(snapshots(t), [])
