# SPDX-License-Identifier: GPL-2.0-or-later
"""The map option `exclusive` beside VMs that run already: with librbd, with this driver, and with the option.
No running guest may notice it."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

from lib.harness import cases, check, check_equal, test, wait_for
from lib.model import compare
from lib.rbd import MIB, POOL, Served, c_cell, exported, make, node, plain, spec, url
from lib.rbd_lock import DEFAULT
from lib.rbd_operator import BLOCK
from lib.virtio import WRITE, Request
from .test_accidents import CACHES, OBJECT, SETTING, SIZE, Vm, make_disk, migrating_pair, owner, refusal
from .test_migration import Move

LIBRBD, PLAIN, EXCLUSIVE = KINDS = "librbd", "this driver", "exclusive"
BUSY, IDLE, UNUSED = STATES = "busy", "idle", "idle since its start"
REFUSED, FAILS, WRITES = "does not start", "its writes fail", "writes"


def expected(running, state, second):
    """What happens to the second QEMU."""
    if second == PLAIN and running != LIBRBD:
        return REFUSED
    if second != EXCLUSIVE:
        return FAILS if running == EXCLUSIVE else WRITES
    return WRITES if (running, state) == (LIBRBD, UNUSED) else REFUSED


def host(t, kind, name="a", *args, pool=POOL):
    """A VM without a device, on a host of this kind."""
    conf = (
        {"conf": plain(t).with_settings(t.path("host.conf"), **{SETTING: "exclusive"})}
        if kind == EXCLUSIVE
        else {}
    )
    return Vm(
        t,
        node(t, name, pool=pool, **CACHES["none"], **conf),
        *args,
        cell=c_cell(t) if kind == LIBRBD else None,
    )


def make_larger(t, name="a", pool=POOL, wanted=DEFAULT):
    """The guests use SIZE bytes. A second VM writes behind them."""
    make(t, name, SIZE + MIB, "--object-size", f"{OBJECT}B", pool=pool, wanted=wanted)


def start_and_write(vm):
    if error := refusal(vm.start):
        check("is in use by client." in error or "keeps the lock" in error, error)
        return REFUSED
    vm.drive.submit(0, [Request(WRITE, SIZE, data=b"x" * BLOCK)])
    ((_, status, _),) = wait_for(lambda: list(vm.drive.done(0)), 60, "the second VM's write")
    return FAILS if status else WRITES


def beside(running, state, action):
    """The result of `action`, during which a busy guest works."""
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(action)
        while state == BUSY and not done.done():
            check_equal(running.send(8), "running")
        return done.result()


def second_qemu_starts(t, kind, state, second_kind, wanted=DEFAULT):
    make_larger(t, wanted=wanted)
    with host(t, kind) as running:
        running.attach()
        if state != UNUSED:
            running.works()
        with host(t, second_kind) as second:
            check_equal(
                beside(running, state, lambda: start_and_write(second)), expected(kind, state, second_kind)
            )
            compare(bytes(running.works().content), exported(t)[:SIZE], "the image")


cases(
    "rbd/rollout",
    [
        (
            f"vm with {kind}, {state}, beside a second one with {second}",
            second_qemu_starts,
            kind,
            state,
            second,
        )
        for kind in KINDS
        for state in STATES
        for second in KINDS
    ],
)
cases(
    "rbd/rollout",
    [
        (
            f"vm with {kind} and a journal beside a second one with exclusive",
            second_qemu_starts,
            kind,
            IDLE,
            EXCLUSIVE,
            (*DEFAULT, "journaling"),
        )
        for kind in KINDS
    ],
)


@test()
def vms_continue_when_their_pool_gets_the_setting(t):
    ceph, pool = plain(t), "rollout"
    ceph.pool(pool)
    with contextlib.ExitStack() as stack:
        vms = {}
        for number, (kind, state) in enumerate((kind, state) for kind in KINDS for state in STATES):
            make_larger(t, f"vm{number}", pool)
            vm = vms[kind, state, f"vm{number}"] = stack.enter_context(
                host(t, kind, f"vm{number}", pool=pool)
            ).attach()
            if state != UNUSED:
                vm.works()
        ceph.rbd("config", "pool", "set", pool, SETTING, "exclusive")
        stack.callback(ceph.rbd, "config", "pool", "remove", pool, SETTING)
        wait_for(
            lambda: all(
                ceph.rbd_json("lock", "ls", spec(t, name, pool)) for kind, _, name in vms if kind != LIBRBD
            ),
            60,
            "the locks",
        )
        for (kind, state, name), running in vms.items():
            for second_kind in KINDS:
                if state != UNUSED:
                    # librbd takes its lock back from the previous second VM only for a write.
                    running.works()
                with host(t, second_kind, name, pool=pool) as second:
                    found = beside(running, state, lambda: start_and_write(second))
                    # Only librbd is without the setting now.
                    kinds = [LIBRBD if one == LIBRBD else EXCLUSIVE for one in (kind, second_kind)]
                    check_equal(
                        (name, second_kind, found), (name, second_kind, expected(kinds[0], state, kinds[1]))
                    )
                    second.quit()
            compare(bytes(running.works().content), exported(t, name, pool)[:SIZE], "the image")


@test(alone=True)
def vm_keeps_the_setting_that_the_monitors_remove(t):
    """librados drops the value at run time, and takes no new one. The image's value stays live."""
    ceph, other = plain(t), "rbd_cache_target_dirty"
    make_larger(t)
    with contextlib.ExitStack() as stack:
        for name in (SETTING, other):
            stack.callback(ceph.command, "config rm", who="client", name=name)
        ceph.command("config set", who="client", name=SETTING, value="exclusive")
        running = stack.enter_context(host(t, PLAIN))
        running.attach().works()
        ceph.command("config rm", who="client", name=SETTING)
        # The warning about a later change shows that the VM has seen the removal.
        ceph.command("config set", who="client", name=other, value="4M")
        wait_for(lambda: other in running.output(), 30, "the warning")
        with host(t, LIBRBD) as second:
            check_equal(start_and_write(second), FAILS)
            second.quit()
        ceph.rbd("config", "image", "set", spec(t), SETTING, "rw")
        with host(t, LIBRBD) as second:
            check_equal(start_and_write(second), WRITES)
            second.quit()
        running.works()


@test(core=True)
def newcomer_is_refused_beside_a_vm_with_librbd_which_keeps_its_lock(t):
    make_disk(t)
    with host(t, LIBRBD) as running:
        running.attach().works()
        lock = owner(t)
        plain(t).rbd("config", "image", "set", spec(t), SETTING, "exclusive")
        done = t.cell.run("qemu-nbd", "-f", "raw", "-k", t.path("socket"), url(t), cwd=t.work)
        check(done.status == 1 and f"is in use by {lock['locker']} at {lock['address']}" in done.err, done)
        check_equal(owner(t), lock)
        running.works()


@test()
def vm_starts_beside_a_reader_with_librbd_and_is_protected(t):
    make_larger(t)
    with Served(t, cell=c_cell(t), writable=False), host(t, EXCLUSIVE) as running:
        running.attach().works()
        with host(t, LIBRBD) as second:
            check_equal(start_and_write(second), FAILS)


def vm_migrates(t, source_kind, target_kind):
    make_larger(t)
    with host(t, source_kind) as source, host(t, target_kind, "a", "-incoming", "defer") as target:
        source.attach().drive.plug_into(target)
        source.send(100)
        Move(source, target).finish()
        target.take_over(source)
        wait_for(lambda: target.status() == "running", 60, "the target")
        target.works()
        with host(t, EXCLUSIVE) as second:
            check_equal(start_and_write(second), REFUSED)
        compare(bytes(target.works().content), exported(t)[:SIZE], "the image")


cases(
    "rbd/rollout",
    [
        (f"vm migrates from {source} to {target}", vm_migrates, source, target)
        for other in (LIBRBD, PLAIN)
        for source, target in ((other, EXCLUSIVE), (EXCLUSIVE, other))
    ],
)


@test()
def paused_vm_without_the_setting_continues_after_its_migration_when_a_newcomer_has_gone(t):
    make_larger(t)
    with (
        host(t, PLAIN) as source,
        host(t, PLAIN, "a", "-incoming", "defer") as target,
        host(t, EXCLUSIVE) as second,
    ):
        source.attach().works().drive.plug_into(target)
        source.command("stop")
        Move(source, target).finish()
        target.take_over(source)
        # Some versions of QEMU leave the disks of a paused target inactive.
        if not refusal(second.start):
            check("is in use by" in (refusal(lambda: target.command("cont")) or ""), "both VMs run")
            check_equal(second.quit(), 0)
        target.command("cont")
        target.works()


@test()
def vm_that_has_migrated_while_paused_does_not_continue_beside_a_second_vm(t):
    with migrating_pair(t) as (source, target):
        source.flush().command("stop")
        Move(source, target).finish()
        target.take_over(source)
        if not plain(t).rbd_json("lock", "ls", spec(t)):
            with Served(t):
                check("keeps the lock" in (refusal(lambda: target.command("cont")) or ""), "the VM continues")
        target.command("cont")
        compare(bytes(target.works().content), exported(t), "the image")


@test(alone=True)
def hot_plug_of_the_disk_of_a_killed_vm_does_not_hold_up_the_guest(t):
    make_disk(t, "exclusive")
    with Vm(t, node(t)) as killed:
        killed.attach().works()
        before = owner(t)
        killed.kill()
    with Vm(t, node(t), content=killed.content) as vm:
        begun = time.monotonic()
        vm.attach()
        seconds = time.monotonic() - begun
        t.note(f"device_add took {seconds:.2f} s")
        check(owner(t) == before and seconds < 3, f"device_add has waited for {seconds:.1f} s")
        compare(bytes(vm.works().content), exported(t), "the image")
