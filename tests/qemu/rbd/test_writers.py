# SPDX-License-Identifier: GPL-2.0-or-later
"""Another process beside a running VM, with default settings."""

import contextlib
import os
import signal
import time

from lib.harness import LONG_PAUSE, check, check_equal, test, wait_for
from lib.migration import Move
from lib.model import compare
from lib.qmp import Machine
from lib.rbd import MIB, Served, exported, info, make, node, plain, snapshots, some_bytes, spec, url
from lib.rbd_lock import BLOCK, DEFAULT, WATCH

from .test_accidents import SIZE, Vm, make_disk, owner, refusal

SHARED = {"share-rw": True}


@test(core=True)
def second_vm_does_not_start_and_names_the_first(t):
    make_disk(t)
    with Vm(t, node(t)) as first, Vm(t, node(t)) as second:
        first.attach().works()
        lock, message = owner(t), refusal(second.start) or ""
        check(f"{lock['locker']} at {lock['address']}" in message and "share-rw=on" in message, message)
        compare(bytes(first.works().content), exported(t), "the image")


@test()
def second_vm_with_a_drive_does_not_get_its_device(t):
    make_disk(t)
    drive = f"file={url(t)},format=raw,if=none,id=d"
    with Vm(t, node(t)) as first:
        first.attach().works()
        with Vm(t, {"driver": "null-co", "node-name": "n"}, "-drive", drive) as second:
            second.command("stop")
            message = refusal(lambda: second.raw("device_add", {"driver": "virtio-blk-pci", "drive": "d"}))
            check("is in use by client." in (message or ""), message)
        first.works()


@test()
def two_vms_with_share_rw_both_write(t):
    make_disk(t)
    with Vm(t, node(t, cache={"direct": True})) as first, Vm(t, node(t, cache={"direct": True})) as second:
        first.attach(**SHARED).works()
        second.command("stop")
        second.attach(**SHARED).command("cont")
        for vm, other in ((second, first), (first, second)):
            vm.content = other.content
            compare(bytes(vm.works().content), exported(t), "the image")


@test(core=True)
def tools_resize_and_snapshot_the_disk_of_a_vm_but_do_not_overwrite_it(t):
    make_disk(t)
    with open(t.path("source"), "wb") as file:
        file.write(some_bytes(MIB))
    with Vm(t, node(t)) as vm:
        vm.attach().works()
        lock = owner(t)
        words = ("convert", "-n", "-f", "raw", "-O", "raw", t.path("source"), url(t))
        done = t.cell.run("qemu-img", *words, cwd=t.work)
        check(done.status == 1 and "is in use by client." in done.err, done)
        t.img("snapshot", "-c", "s", url(t), quiet=False)
        t.img("resize", "-q", "-f", "raw", url(t), str(2 * SIZE))
        check_equal((owner(t), snapshots(t), info(t)["size"]), (lock, ["s"], 2 * SIZE))
        compare(bytes(vm.works().content), exported(t)[:SIZE], "the image")


@test()
def tool_takes_no_snapshot_of_a_qcow2_image_in_use(t):
    t.img("create", "-q", "-f", "qcow2", url(t), str(SIZE))
    with Machine(t.cell, t.work) as vm:
        vm.add({"driver": "qcow2", "node-name": "disk", "file": node(t)})
        vm.io("disk", "write -P 1 0 64k")
        for name in ("one", "two"):
            done = t.cell.run("qemu-img", "snapshot", "-c", name, url(t), cwd=t.work)
            check(done.status == 1 and "is in use by client." in done.err, done)
        check_equal(vm.quit(), 0)
    t.img("check", "-q", url(t))
    t.io(url(t), "read -P 1 0 64k", options=("-f", "qcow2"))


@test()
def tool_does_not_roll_back_the_disk_of_a_vm_with_a_journal(t):
    make_disk(t, wanted=(*DEFAULT, "journaling"))
    plain(t).rbd("snap", "create", "--no-progress", f"{spec(t)}@old")
    with Vm(t, node(t)) as vm:
        vm.attach().works()
        done = t.cell.run("qemu-img", "snapshot", "-a", "old", url(t), cwd=t.work)
        check(done.status == 1 and "is in use by client." in done.err, done)
        compare(bytes(vm.works().content), exported(t), "the image")


def start_job(daemon, kind, source="r", size=SIZE):
    daemon.add({"driver": "null-co", "node-name": "copy", "size": size})
    daemon.raw(f"blockdev-{kind}", {"job-id": "j", "device": source, "target": "copy", "sync": "none"})


@test(core=True)
def exports_start_and_write_during_a_backup(t):
    make_disk(t)
    with Served(t) as first, Served(t) as idle:
        first.write(0, b"a" * BLOCK)
        start_job(idle.daemon, "backup")
        with Served(t) as later:
            for client in (later, first, idle):
                client.write(0, b"b" * BLOCK)


@test()
def exports_start_and_write_during_the_backup_of_a_raw_image_with_an_offset(t):
    make_disk(t)
    with Vm(t, {"driver": "raw", "node-name": "part", "offset": MIB, "file": node(t)}) as vm:
        vm.raw("device_add", {"driver": "virtio-blk-pci", "drive": "part", **SHARED})
        start_job(vm, "backup", "part", SIZE - MIB)
        with Served(t) as later:
            later.write(0, b"b" * BLOCK)


@test()
def tool_does_not_overwrite_the_disk_of_a_vm_during_a_mirror_job(t):
    make_disk(t)
    with Vm(t, node(t)) as vm:
        vm.attach().works()
        start_job(vm, "mirror")
        done = t.cell.run("qemu-io", "-f", "raw", "-c", "write 0 4k", url(t), cwd=t.work)
        check(done.status == 1 and "is in use by client." in done.err, done)
        compare(bytes(vm.works().content), exported(t), "the image")


@test()
def active_commit_ends_in_a_base_that_an_export_has(t):
    make_disk(t)
    t.img("create", "-q", "-f", "qcow2", t.path("top"), str(SIZE))
    base = {"driver": "raw", "node-name": "base", "read-only": True}
    file = node(t, **{"auto-read-only": True, "read-only": False})
    with Served(t), Vm(t, {**base, "file": file}) as vm:
        vm.command("stop")
        top = {"driver": "file", "filename": t.path("top")}
        vm.add({"driver": "qcow2", "node-name": "top", "backing": "base", "file": top})
        vm.raw("device_add", {"driver": "virtio-blk-pci", "drive": "top"})
        vm.raw("block-commit", {"job-id": "j", "device": "top"})
        vm.wait_event("BLOCK_JOB_READY")
        vm.raw("job-complete", {"id": "j"})
        check_equal(vm.wait_event("BLOCK_JOB_COMPLETED").get("error"), None)


@contextlib.contextmanager
def migrated(t):
    """The source of a migration, and its target, which runs and has the lock."""
    make_disk(t)
    with Vm(t, node(t)) as source, Vm(t, node(t), "-incoming", "defer") as target:
        source.attach().drive.plug_into(target)
        source.works()
        before = owner(t)
        Move(source, target).finish()
        wait_for(lambda: plain(t).rbd_json("lock", "ls", spec(t)) not in ([], [before]), 60, "the new owner")
        wait_for(lambda: target.status() == "running", 60, "the target")
        yield source, target
        compare(bytes(source.content), exported(t), "the image")


@test()
def source_of_a_migration_does_not_wait_for_its_killed_target(t):
    with migrated(t) as (source, target):
        target.kill()
        begin = time.monotonic()
        source.command("cont")
        source.works()
        seconds = time.monotonic() - begin
        t.note(f"the guest's work has taken {seconds:.1f} s")
        check(seconds < WATCH / 2, "the source has waited for the watch of its target")


@test()
def source_does_not_continue_by_mistake_beside_its_target(t):
    with migrated(t) as (source, _):
        message = refusal(lambda: source.command("cont"))
        check("two writers would corrupt it" in (message or ""), message)


@test()
def copy_does_not_blocklist_a_frozen_vm(t):
    image = make(t, wanted=DEFAULT)
    with Served(t, cache={"direct": True}) as vm:
        vm.write(0, b"v" * BLOCK)
        os.kill(vm.daemon.pid, signal.SIGSTOP)
        try:
            wait_for(lambda: not plain(t).rbd_json("status", spec(t))["watchers"], 60, "no watch", LONG_PAUSE)
            t.img("convert", "-U", "-f", "raw", "-O", "raw", image, t.path("copy"))
        finally:
            os.kill(vm.daemon.pid, signal.SIGCONT)
        vm.write(0, b"w" * BLOCK)
