# SPDX-License-Identifier: GPL-2.0-or-later
"""Who gets a disk, with default settings: fenced VMs, activations, idle exports, bases and shared disks."""

import contextlib
import os
import signal

from lib.harness import LONG_PAUSE, cases, check, check_equal, test, wait_for
from lib.migration import Move
from lib.model import compare
from lib.nbd import NbdError
from lib.qmp import Machine
from lib.rbd import LAZY_CACHE, Served, c_cell, exported, make, node, plain, spec, url
from lib.rbd_lock import BLOCK, DEFAULT
from lib.virtio import WRITE, Request

from .test_accidents import SIZE, Vm, make_disk, owner, refusal
from .test_cut_off import configure
from .test_quota import wait_for_osds

INCOMING = ("-incoming", "defer")
IN_USE = "two writers would corrupt it"


def check_refused(action, words=IN_USE):
    message = refusal(action)
    check(words in (message or ""), message)


def save(vm):
    """Migrates a VM into the file "saved". Returns the status of the migration."""
    vm.raw("migrate", {"uri": "exec:cat > saved"})
    ends = ("completed", "failed")
    wait_for(lambda: vm.command("query-migrate").get("status") in ends, 60, "the end of the save")
    wait_for(lambda: vm.status() != "finish-migrate", 60, "what follows the save")
    return vm.command("query-migrate")["status"]


def write_fails(vm):
    """The guest writes, and QEMU pauses the VM."""
    vm.drive.submit(0, [Request(WRITE, 0, data=b"x" * BLOCK)])
    wait_for(lambda: vm.status() == "io-error", 60, "the pause")


def overlay(t, vm, **more):
    t.img("create", "-q", "-f", "qcow2", t.path("top"), str(SIZE))
    file = {"driver": "file", "filename": t.path("top")}
    vm.add({"driver": "qcow2", "node-name": "top", "backing": None, "file": file, **more})


@contextlib.contextmanager
def fenced(t):
    """A VM whose successor has written, and has gone. The successor's data has to stay."""
    make_disk(t)
    with Vm(t, node(t, cache={"direct": True})) as old:
        old.attach(werror="stop").works()
        lock = owner(t)
        plain(t).rbd("lock", "rm", spec(t), lock["id"], lock["locker"])
        wait_for_osds(plain(t))
        t.io(url(t), f"write -P 7 0 {SIZE}", options=("-f", "raw"))
        write_fails(old)
        yield old, lock["address"]
    compare(b"\7" * SIZE, exported(t), "the successor's data")


@test(core=True)
def fenced_vm_is_not_saved(t):
    with fenced(t) as (vm, address):
        check_equal(save(vm), "failed")
        plain(t).blocklist("rm", address)
        wait_for_osds(plain(t))
        # QEMU 7.2 doesn't migrate a paused VM twice.
        vm.command("cont")
        wait_for(lambda: vm.status() == "io-error", 60, "the next pause")
        check_equal(save(vm), "failed")


@test()
def fenced_vm_commits_no_overlay_into_its_disk(t):
    with fenced(t) as (vm, _):
        overlay(t, vm)
        if not refusal(lambda: vm.command("blockdev-snapshot", node="r", overlay="top")):
            vm.command("cont")
            wait_for(lambda: vm.drive.done(0), 60, "the write to the overlay")
            if not refusal(lambda: vm.raw("block-commit", {"job-id": "j", "device": "top"})):
                wait_for(lambda: all(job["ready"] for job in vm.command("query-block-jobs")), 60, "the job")


@test(core=True)
def saved_vm_neither_continues_nor_is_restored_beside_a_second_vm(t):
    make_disk(t)
    with Vm(t, node(t)) as saved, Vm(t, node(t), *INCOMING) as restored:
        saved.attach().drive.plug_into(restored)
        saved.works()
        check_equal(save(saved), "completed")
        with Vm(t, node(t), "-name", "second", content=saved.content) as second:
            second.start()
            check_refused(lambda: saved.command("cont"), "(VM second, process ")
            restored.raw("migrate-incoming", {"uri": "exec:cat saved"})
            wait_for(lambda: restored.status() != "running" and is_loaded(restored), 60, "the restore")
            if restored.status() != "inmigrate":
                check_refused(lambda: restored.command("cont"))
            saved.content = second.works().content
            check_equal(second.quit(), 0)
        saved.command("cont")
        compare(bytes(saved.works().content), exported(t), "the image")


def disk_with_data_file(t):
    make_disk(t)
    t.img("create", "-q", "-f", "qcow2", "-o", f"data_file={t.path('data')}", t.path("tables"), str(SIZE))
    file = {"driver": "file", "filename": t.path("tables")}
    return {"driver": "qcow2", "node-name": "r", "file": file, "data-file": node(t, node="data")}


@test()
def vm_that_shares_a_data_file_writes_during_its_backup(t):
    with Vm(t, disk_with_data_file(t)) as vm, Vm(t, node(t)) as second:
        for sharer in (vm, second):
            sharer.attach(**{"share-rw": True})
        vm.works().add({"driver": "null-co", "node-name": "copy", "size": SIZE})
        vm.raw("blockdev-backup", {"job-id": "j", "device": "r", "target": "copy", "sync": "none"})
        vm.works()


@test()
def backup_onto_a_data_file_that_is_the_disk_of_a_vm_does_not_start(t):
    with Vm(t, disk_with_data_file(t)) as vm, Vm(t, node(t)) as other:
        other.start()
        vm.add({"driver": "null-co", "node-name": "n", "size": SIZE})
        job = {"job-id": "j", "device": "n", "target": "r", "sync": "none"}
        check_refused(lambda: vm.raw("blockdev-backup", job))
        other.works()


@test()
def saved_vm_with_a_data_file_does_not_continue_beside_a_second_vm(t):
    with Vm(t, disk_with_data_file(t)) as saved, Vm(t, node(t)) as second:
        saved.attach().works()
        check_equal(save(saved), "completed")
        second.start()
        check_refused(lambda: saved.command("cont"))
        check_equal(second.quit(), 0)
        saved.command("cont")
        saved.works()


def is_loaded(vm):
    return vm.command("query-migrate").get("status") == "completed"


@test()
def paused_target_does_not_write_beside_a_second_vm(t):
    """Before version 10, QEMU activates a paused target at once."""
    make_disk(t)
    with Vm(t, node(t)) as source, Vm(t, node(t), *INCOMING, "-S") as target, Vm(t, node(t)) as second:
        source.attach().drive.plug_into(target)
        source.works()
        Move(source, target).finish()
        errors = [refusal(second.start), refusal(lambda: target.command("cont"))]
        check(errors.count(None) == 1 and any(IN_USE in (error or "") for error in errors), errors)


@test(core=True)
def disk_is_not_copied_onto_itself_by_a_migration(t):
    make_disk(t)
    with Vm(t, node(t)) as source, Vm(t, node(t), *INCOMING) as target:
        source.attach().drive.plug_into(target)
        source.works()
        # Before version 10, QEMU ignores why the activation has failed.
        check_refused(lambda: target.export("r"), IN_USE if t.cell.version >= (10, 0) else "")
        source.works()
        Move(source, target).finish()
        target.take_over(source)
        wait_for(lambda: target.status() == "running", 60, "the target")
        compare(bytes(target.works().content), exported(t), "the image")


@test()
def second_vm_of_an_unshared_disk_stays_with_librbd(t):
    make_disk(t)
    direct = node(t, cache={"direct": True})
    with contextlib.ExitStack() as stack:
        sources = [stack.enter_context(Vm(t, direct, cell=c_cell(t))).attach() for _ in range(2)]
        targets = [stack.enter_context(Vm(t, direct, *INCOMING, "-S")) for _ in range(2)]
        errors = []
        for source, target in zip(sources, targets, strict=True):
            source.drive.plug_into(target)
            Move(source, target).finish()
            errors.append(refusal(lambda target=target: target.command("cont")))
        check(errors[0] is None and IN_USE in (errors[1] or ""), errors)
        targets[0].take_over(sources[0])
        sources[1].command("cont")
        for vm, other in ((targets[0], sources[1]), (sources[1], targets[0])) * 2:
            vm.content = other.content
            vm.works()


def source_continues(t, kind):
    t.img("create", "-q", "-f", kind, url(t), str(SIZE))
    disk = {"driver": kind, "node-name": "r", "file": node(t, node="file")}
    with Vm(t, disk) as source, Vm(t, disk, *INCOMING, "-S") as target:
        source.attach().drive.plug_into(target)
        source.works()
        Move(source, target).finish()
        if t.cell.version >= (10, 0):
            target.command("blockdev-set-active", active=True)
        source.command("cont")
        source.works()
        target.kill()
        source.works()


cases(
    "rbd/admission",
    [
        (f"source with {kind} continues beside an active target that never runs", source_continues, kind)
        for kind in ("raw", "qcow2")
    ],
)


@test(core=True)
def idle_export_refuses_no_vm_and_writes_when_that_has_gone(t):
    make_disk(t)
    with Served(t) as export:
        with Vm(t, node(t)) as vm:
            vm.start()
            vm.works()
            with contextlib.suppress(NbdError):
                export.write(0, b"x" * BLOCK)
                check(False, "the export has written beside the VM")
            compare(bytes(vm.works().content), exported(t), "the image")
            check_equal(vm.quit(), 0)
        export.write(0, b"x" * BLOCK)


@test()
def export_that_has_written_refuses_a_vm_after_a_cancelled_mirror(t):
    make_disk(t)
    with Served(t) as export, Vm(t, node(t)) as vm:
        export.write(0, b"x" * BLOCK)
        daemon = export.daemon
        daemon.add({"driver": "null-co", "node-name": "copy", "size": SIZE})
        daemon.raw("blockdev-mirror", {"job-id": "j", "device": "r", "target": "copy", "sync": "full"})
        daemon.wait_event("BLOCK_JOB_READY")
        daemon.command("job-cancel", id="j")
        wait_for(lambda: not daemon.command("query-jobs"), 60, "the end of the job")
        check_refused(vm.start)
        export.write(0, b"y" * BLOCK)


@test()
def second_vm_does_not_start_on_the_base_of_an_external_snapshot(t):
    make_disk(t)
    with Vm(t, node(t)) as first, Vm(t, node(t)) as second:
        first.attach().works()
        overlay(t, first)
        first.command("blockdev-snapshot", node="r", overlay="top")
        check_refused(second.start)
        first.works()


@test()
def mirror_onto_a_drive_that_its_device_has_left_does_not_change_the_base_of_another_vm(t):
    """Unlike virtio-blk, nvme leaves its backend above the node."""
    make_disk(t)
    t.img("create", "-q", "-f", "qcow2", t.path("other"), str(SIZE))
    base, file = node(t, node="base", **{"read-only": True}), {"driver": "file", "filename": t.path("other")}
    drive = f"file={url(t)},format=raw,if=none,id=d,node-name=old"
    t.img("create", "-q", "-f", "raw", t.path("source"), str(SIZE))
    t.io(t.path("source"), f"write -P 7 0 {SIZE}", options=("-f", "raw"))
    with Vm(t, {"driver": "file", "node-name": "n", "filename": t.path("source")}, "-drive", drive) as vm:
        vm.command("stop")
        vm.raw("device_add", {"driver": "nvme", "id": "disk", "drive": "d", "serial": "1"})
        vm.command("device_del", id="disk")
        vm.command("system_reset")
        wait_for(lambda: "qdev" not in vm.command("query-block")[0], 60, "the unplug")
        with Vm(t, {"driver": "qcow2", "node-name": "r", "file": file, "backing": base}) as other:
            other.attach()
            job = {"job-id": "j", "device": "n", "target": "old", "sync": "full", "auto-dismiss": False}
            if not refusal(lambda: vm.raw("blockdev-mirror", job)):
                ends = ("ready", "concluded")
                wait_for(lambda: vm.command("query-jobs")[0]["status"] in ends, 60, "the job")
                check_equal(vm.command("query-jobs")[0].get("error"), "Read-only file system")


@test()
def commit_of_an_empty_overlay_is_refused_at_its_start_beside_another_vm_on_the_base(t):
    make_disk(t)
    t.img("create", "-q", "-f", "qcow2", t.path("other"), str(SIZE))
    base, file = node(t, node="base", **{"read-only": True}), {"driver": "file", "filename": t.path("other")}
    commit = {"job-id": "j", "device": "top"}
    with Vm(t, node(t)) as vm:
        vm.attach().works()
        overlay(t, vm)
        vm.command("blockdev-snapshot", node="r", overlay="top")
        with Vm(t, {"driver": "qcow2", "node-name": "r", "file": file, "backing": base}) as other:
            other.attach()
            check_refused(lambda: vm.raw("block-commit", commit))
            check_equal(other.quit(), 0)
        vm.raw("block-commit", commit)
        wait_for(lambda: vm.command("query-block-jobs")[0]["ready"], 60, "the job")
        with Vm(t, node(t)) as second:
            check_refused(second.start)
        vm.command("block-job-complete", device="j")
        wait_for(lambda: not vm.command("query-block-jobs"), 60, "the end of the job")
        compare(bytes(vm.works().content), exported(t), "the image")


@test()
def vm_starts_on_an_image_whose_snapshot_is_the_base_of_another_vm(t):
    make_disk(t)
    plain(t).rbd("snap", "create", "--no-progress", f"{spec(t)}@s")
    base = node(t, node="base", snapshot="s", **{"read-only": True})
    t.img("create", "-q", "-f", "qcow2", t.path("top"), str(SIZE))
    file = {"driver": "file", "filename": t.path("top")}
    with Vm(t, {"driver": "qcow2", "node-name": "r", "file": file, "backing": base}) as copy:
        copy.attach().works()
        with Vm(t, node(t)) as vm:
            vm.start()
            vm.works()
        copy.works()


@contextlib.contextmanager
def two_nodes(t, kind):
    """A VM with requests in flight on the node "one". The node "two" has the same image."""
    t.img("create", "-q", "-f", kind, url(t), str(SIZE))
    with Vm(t, node(t, node="one")) as vm:
        vm.add({"driver": kind, "node-name": "r", "file": "one"})
        vm.attach().works().add(node(t, node="two"))
        vm.send(20)
        yield vm
        vm.works()
        check_equal(vm.quit(), 0)
    t.img("convert", "-f", kind, url(t), t.path("raw"))
    with open(t.path("raw"), "rb") as file:
        compare(bytes(vm.content), file.read(), "the image")


def moves_to_a_second_node(t, kind):
    with two_nodes(t, kind) as vm:
        for file in ("two", "one", "two"):
            vm.raw("blockdev-reopen", {"options": [{"driver": kind, "node-name": "r", "file": file}]})
            check_equal(vm.send(50), "running")


@test()
def qcow2_image_that_has_grown_is_read_whole_through_a_second_node(t):
    t.img("create", "-q", "-f", "qcow2", url(t), str(SIZE))
    with Vm(t, node(t, node="one")) as vm:
        vm.add(node(t, node="two"))
        # QEMU aborts at a write behind the end of a bitmap.
        vm.raw("block-dirty-bitmap-add", {"node": "two", "name": "b"})
        vm.add({"driver": "qcow2", "node-name": "r", "file": "one"})
        vm.attach().works()
        vm.raw("blockdev-reopen", {"options": [{"driver": "qcow2", "node-name": "r", "file": "two"}]})
        sizes = {it["node-name"]: it["image"]["virtual-size"] for it in vm.command("query-named-block-nodes")}
        check_equal(sizes["two"], sizes["one"])
        vm.works()


def is_not_mirrored_onto_itself(t, sync):
    """The job starts if the roll call takes long. Then its first write fails."""
    with two_nodes(t, "raw") as vm:
        job = {"job-id": "j", "device": "r", "target": "two", "sync": sync, "auto-dismiss": False}
        message = refusal(lambda: vm.raw("blockdev-mirror", job))
        if message is None:
            check_equal(vm.send(500), "running")
            (status,) = vm.command("query-jobs")
            check("error" in status, status)
        else:
            check(IN_USE in message, message)


cases(
    "rbd/admission",
    [
        (f"busy vm with {kind} moves to a second node of its image", moves_to_a_second_node, kind)
        for kind in ("raw", "qcow2")
    ]
    + [
        (f"busy disk is not mirrored onto itself with sync={sync}", is_not_mirrored_onto_itself, sync)
        for sync in ("none", "full")
    ],
)


@test()
def backup_onto_its_own_disk_does_not_start(t):
    """Otherwise a write of the guest would fail with the copy that precedes it."""
    with two_nodes(t, "raw") as vm:
        job = {"job-id": "j", "device": "r", "target": "two", "sync": "full"}
        check_refused(lambda: vm.raw("blockdev-backup", job))


def backs_up_after_a_slow_roll_call(t, kind):
    """A stopped reader makes each roll call last a second."""
    make_disk(t)
    t.img("create", "-q", "-f", kind, url(t, "other"), str(SIZE))
    target = {"driver": kind, "node-name": "target", "file": node(t, "other", node="file")}
    job = {"job-id": "j", "device": "r", "target": "target", "sync": "full"}
    with Vm(t, node(t)) as vm, Vm(t, target | {"node-name": "r"}) as rival:
        vm.attach().works()
        rival.attach().works()
        with Machine(t.cell, t.work) as reader:
            reader.add(node(t, "other", **{"read-only": True}))
            os.kill(reader.pid, signal.SIGSTOP)
            try:
                vm.add(target)
                check_refused(lambda: vm.raw("blockdev-backup", job))
            finally:
                os.kill(reader.pid, signal.SIGCONT)
        vm.works().remove("target")
        check_equal(rival.quit(), 0)
        vm.add(target)
        vm.raw("blockdev-backup", job)
        check_equal(vm.wait_event("BLOCK_JOB_COMPLETED").get("error"), None)
        vm.works()


cases(
    "rbd/admission",
    [
        (f"backup onto {kind} starts only when the other vm has gone", backs_up_after_a_slow_roll_call, kind)
        for kind in ("raw", "qcow2")
    ],
)


@test()
def vm_moves_back_to_a_node_onto_which_a_mirror_was_refused(t):
    with two_nodes(t, "raw") as vm:
        vm.raw("blockdev-reopen", {"options": [{"driver": "raw", "node-name": "r", "file": "two"}]})
        vm.works().raw("blockdev-mirror", {"job-id": "j", "device": "r", "target": "one", "sync": "full"})
        check_equal(vm.wait_event("BLOCK_JOB_COMPLETED").get("error"), "Read-only file system")
        wait_for(lambda: not vm.command("query-jobs"), 60, "the end of the job")
        vm.raw("blockdev-reopen", {"options": [{"driver": "raw", "node-name": "r", "file": "one"}]})
        check_equal(vm.send(50), "running")


@test()
def qcow2_image_is_not_opened_twice_by_one_vm(t):
    with two_nodes(t, "qcow2") as vm:
        # A running VM doesn't wait long for a refusal.
        vm.command("stop")
        check_refused(lambda: vm.add({"driver": "qcow2", "node-name": "again", "file": "two"}))
        vm.command("cont")


def shared_disk_reads_nothing_old(t, wanted):
    make(t, wanted=wanted)
    with Served(t) as first, Served(t) as second:
        for client in (first, second):
            client.write(BLOCK, bytes(BLOCK))
            client.flush()
        for number in range(1, 41):
            mine, theirs = bytes([number]) * BLOCK, bytes([number + 100]) * BLOCK
            first.write(0, mine)
            check(second.read(0, BLOCK) == mine, f"read {number} is old")
            second.write(0, theirs)
            second.flush()
            first.flush()
            check(first.read(0, BLOCK) == theirs, f"flushed write {number} is lost")


cases(
    "rbd/admission",
    [
        (f"two daemons with a cache read nothing old {name}", shared_disk_reads_nothing_old, wanted)
        for name, wanted in (("with a lock", DEFAULT), ("without a lock", ("layering",)))
    ],
)


@test()
def lone_export_keeps_its_cache(t):
    make(t, wanted=("layering",))
    with Served(t, conf=plain(t).with_settings(t.path("ceph.conf"), **LAZY_CACHE)) as export:
        export.write(BLOCK, bytes(BLOCK))
        export.flush()
        export.write(0, b"x" * BLOCK)
        check_equal(exported(t)[:BLOCK], bytes(BLOCK))


@test()
def second_snapshot_of_a_qcow2_image_is_refused_beside_librbd_as_the_first(t):
    t.img("create", "-q", "-f", "qcow2", url(t), str(SIZE))
    with Machine(c_cell(t), t.work) as vm:
        vm.add({"driver": "qcow2", "node-name": "disk", "file": node(t)})
        vm.io("disk", "write -P 1 0 64k")
        vm.io("disk", "flush")
        lock = owner(t)
        for name in ("one", "two"):
            done = t.cell.run("qemu-img", "snapshot", "-c", name, url(t), cwd=t.work)
            check(done.status == 1 and "is in use by client." in done.err, done)
            check_equal(owner(t), lock)
        check_equal(vm.quit(), 0)
    t.img("check", "-q", url(t))


@test(alone=True)
def readers_that_may_write_do_not_blocklist_a_frozen_vm(t):
    make_disk(t)
    options, shared = node(t, cache={"direct": True}), {"share-rw": True}
    with contextlib.ExitStack() as stack:
        configure(stack, plain(t), "osd", "osd_client_watch_timeout", 8)
        frozen = stack.enter_context(Vm(t, options)).attach(**shared).works()
        lock = owner(t)
        os.kill(frozen.pid, signal.SIGSTOP)
        try:
            wait_for(lambda: not plain(t).rbd_json("status", spec(t))["watchers"], 60, "no watch", LONG_PAUSE)
            stack.enter_context(Served(t)).read(0, BLOCK)
            stack.enter_context(Vm(t, options)).attach(**shared)
            # Meanwhile a writer of another image waits for a dead owner, and breaks its lock.
            outlast_a_takeover(t)
            check_equal(owner(t), lock)
        finally:
            os.kill(frozen.pid, signal.SIGCONT)
        frozen.works()


def outlast_a_takeover(t):
    make(t, "other", wanted=DEFAULT)
    dead = Served(t, "other")
    with dead.daemon, dead.client as client:
        client.write(0, bytes(BLOCK))
        dead.daemon.kill()
    t.io(url(t, "other"), "write 0 4k", options=("-f", "raw"))
