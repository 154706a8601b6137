# SPDX-License-Identifier: GPL-2.0-or-later
"""An image has one writer unless all share it, and the operator's tasks hand that claim over."""

import contextlib
import os
import signal
import socket
import subprocess
import time
from pathlib import Path

from lib.harness import LONG_PAUSE, Environment, Skip, cases, check, check_equal, test, wait_for
from lib.migration import Move, wait_status
from lib.nbd import TRIM, WRITE, Client
from lib.qmp import Daemon, QmpError, migrate
from lib.virtio import Disk

from .machines import (
    BLOCK,
    SHORT_TIMEOUTS,
    VOLUMES,
    Link,
    Vm,
    locks,
    reset_connections,
    usual_volume,
    wait_for_locks,
)
from .test_reboots import SIZE, Volume
from .test_returns import configure, far_away
from .test_survival import bricks_restart, disconnecting, wait_for_bricks

IN_USE = "another process is using the image"
INCOMING = "-incoming", "defer"


def refusal(action):
    try:
        action()
    except QmpError as error:
        return str(error)
    return "no refusal"


def second_writers_are_refused(t, kind):
    with usual_volume(t, kind) as volume, contextlib.ExitStack() as stack:
        volume.create("a.img", "qcow2")
        first, second = (stack.enter_context(Vm(t, volume, "a.img", "qcow2")) for _ in range(2))
        first.start().write(0, 300, flush=True)
        check(IN_USE in refusal(second.start), second.guest.output())
        url = t.url(volume=volume.name)
        t.fails(
            "qemu-img", "snapshot", "-c", "one", url, names=[IN_USE, t.image(), "share-rw=on", "dead host"]
        )
        t.fails("qemu-img", "create", "-f", "raw", url, "1M", names=[IN_USE])
        t.img("info", "-U", url)
        first.write(1, flush=True)
        first.guest.kill()
        second.versions = first.versions
        second.start().check_reads()


cases(
    "gluster/claim",
    [("second vm and tools are refused on virt", second_writers_are_refused, "virt")],
    True,
    True,
)
cases(
    "gluster/claim",
    [
        (f"second vm and tools are refused on {kind}", second_writers_are_refused, kind)
        for kind in list(VOLUMES)[1:]
    ],
    alone=True,
)


@contextlib.contextmanager
def replicas(t, image_format="raw"):
    """A volume with one image, and a function that makes a VM for that image."""
    with Volume(t, "replica3") as volume, contextlib.ExitStack() as stack:
        volume.create("a.img", image_format)
        yield volume, lambda **more: stack.enter_context(Vm(t, volume, "a.img", image_format, **more))


def target_of(source, vm, **more):
    target = vm(arguments=INCOMING, **more)
    target.guest.add(target.node)
    source.disk.plug_into(target.guest)
    target.disk, target.versions = source.disk, source.versions
    return target


def arrive(target):
    wait_for(lambda: target.guest.command("query-status")["running"], 60, "the start of the target")
    target.disk.move_to(target.guest)
    target.write(1, flush=True)
    target.check_reads()


@test(alone=True)
def disk_is_not_copied_onto_itself(t):
    """That is the export of `virsh migrate --copy-storage-all`."""
    with replicas(t) as (_, vm):
        source = vm().start()
        check(IN_USE in refusal(target_of(source, vm).guest.export), "the export is writable")
        source.write(0, flush=True)


def migration_hands_the_claim_over(t, image_format):
    with replicas(t, image_format) as (volume, vm):
        source = vm().start()
        for cell in t.cell, t.stock, t.cell:
            source.write(0, 300)
            target = target_of(source, vm, cell=cell)
            migrate(source.guest, target.guest)
            arrive(target)
            check_equal(locks(t, volume), [101, 201] if cell is t.cell else [])
            source.quit()
            source = target


def source_continues(t, image_format):
    with replicas(t, image_format) as (volume, vm):
        source = vm().start()
        target = target_of(source, vm)
        Move(source.guest, target.guest)
        source.guest.command("migrate_cancel")
        wait_status(source.guest, "cancelled")
        check(source.resume(), source.guest.output())
        pause = {"capability": "pause-before-switchover", "state": False}
        source.guest.command("migrate-set-capabilities", capabilities=[pause])
        # This target has claimed the image, and dies before its guest has run.
        target = target_of(source, vm)
        migrate(source.guest, target.guest)
        wait_for(lambda: target.guest.command("query-status")["running"], 60, "the start of the target")
        check(IN_USE in refusal(source.resume), "both VMs have the image")
        target.guest.kill()
        check(source.resume(), source.guest.output())
        wait_for_locks(t, volume)
        source.check_reads()


def saved_vm_is_restored(t, image_format):
    with replicas(t, image_format) as (volume, vm):
        source = vm().start()
        source.write(0)
        source.guest.raw("migrate", {"uri": "exec:cat > saved"})
        wait_for(lambda: source.guest.command("query-status")["status"] == "postmigrate", 60, "the save")
        check_equal(locks(t, volume), [])
        target = target_of(source, vm)
        source.quit()
        target.guest.raw("migrate-incoming", {"uri": "exec:cat saved"})
        arrive(target)
        check_equal(locks(t, volume), [101, 201])


cases(
    "gluster/claim",
    [
        (f"{title} with {image_format}", function, image_format)
        for title, function in (
            ("migrations to and from both drivers hand the claim over", migration_hands_the_claim_over),
            ("source continues after a cancelled and a failed migration", source_continues),
            ("saved vm is restored", saved_vm_is_restored),
        )
        for image_format in ("raw", "qcow2")
    ],
    alone=True,
)


def back_up(t, daemon, node="g"):
    t.img("create", "-q", "-f", "raw", t.path("backup"), str(SIZE))
    daemon.add({"driver": "file", "node-name": "backup", "filename": t.path("backup")})
    job = {"device": node, "target": "backup", "sync": "full", "auto-dismiss": False}
    check_equal(daemon.job("blockdev-backup", job), None)


def sharers_continue(t, kind):
    with usual_volume(t, kind) as volume, contextlib.ExitStack() as stack:
        volume.create()
        vms = [stack.enter_context(Vm(t, volume, "a.img", **{"share-rw": True})).start() for _ in range(2)]
        daemons = [stack.enter_context(Daemon(t.cell, t.work)) for _ in range(2)]
        for number, daemon in enumerate(daemons):
            daemon.add(volume.node())
            stack.enter_context(Client(t.work, daemon.export())).write((7 << 20) + 4096 * number, b"d" * 4096)
        check(IN_USE in refusal(stack.enter_context(Vm(t, volume, "a.img")).start), "a third VM has started")
        back_up(t, vms[0].guest)
        for number, vm in enumerate(vms):
            vm.write(10 + number)
            vm.check_reads()
        bricks_restart(t, volume, vms, None)
        wait_for_bricks(vms)
        volume.heal()
        for vm in vms:
            vm.write(20 + vms.index(vm), flush=True)
            vm.check_reads()
        check_equal(locks(t, volume), [101])


cases(
    "gluster/claim",
    [
        (f"vms and daemons share a disk on {kind} through a backup and an outage", sharers_continue, kind)
        for kind in ("virt", "a dispersed volume")
    ],
    alone=True,
)


@test(alone=True)
def sharer_writes_while_another_trims_the_disk(t):
    """Discards keep the bricks' lock, and their answers don't say that another client waits for it."""
    with Volume(t, "replica3") as volume, contextlib.ExitStack() as stack:
        volume.create()
        daemons = [stack.enter_context(Daemon(t.cell, t.work)) for _ in range(2)]
        for daemon in daemons:
            daemon.add(volume.node())
        trimmer, writer = (stack.enter_context(Client(t.work, daemon.export())) for daemon in daemons)

        def trim():
            trimmer.submit(TRIM, BLOCK, BLOCK)
            check_equal(trimmer.receive()[1], 0)

        trim()
        writer.submit(WRITE, 0, data=b"w" * BLOCK)
        path = Path(t.brick("a.img", volume.name))
        wait_for(lambda: trim() or path.read_bytes().startswith(b"w"), 20, "the write")
        check_equal(writer.receive()[1], 0)


def sharer_mends_a_replica(t, kind):
    settings = {"cluster.read-subvolume-index": "0", "cluster.self-heal-daemon": "off"}
    with usual_volume(t, kind, **settings) as volume, contextlib.ExitStack() as stack:
        volume.create()
        vms = [stack.enter_context(Vm(t, volume, "a.img", **{"share-rw": True})).start() for _ in range(2)]
        vms[1].write(0, 1)
        vms[1].check_reads()
        # The restart resets the counts.
        t.gluster.cli("volume", "profile", volume.name, "start")
        first, second = (Path(t.brick("a.img", volume.name, brick)) for brick in (0, 1))
        expected = first.read_bytes()
        second.write_bytes(bytes(BLOCK) + expected[BLOCK:])
        bricks_restart(t, volume, vms, None)
        wait_for_bricks(vms)
        vms[1].write(flush=True)
        check(first.read_bytes() == second.read_bytes() == expected, "the replicas differ")
        check_equal(t.gluster.operations(volume.name)["write"], len(volume.bricks))


cases(
    "gluster/claim",
    [
        (f"sharer writes again only what a replica of {kind} has lost", sharer_mends_a_replica, kind)
        for kind in ("virt", "an arbiter")
    ],
    alone=True,
)


@contextlib.contextmanager
def mounted(t, volume):
    """The directory of a FUSE mount, for the programs of the distribution."""
    path = t.path("mount")
    os.mkdir(path)
    server = f"--volfile-server={t.gluster.host}", f"--volfile-server-port={t.gluster.port}"
    options = "-N", "--log-file=/dev/null", f"--volfile-id={volume.name}"
    with t.stock.start("glusterfs", *server, *options, path, stderr=subprocess.DEVNULL) as client:
        try:
            wait_for(
                lambda: client.poll() is not None or not t.stock.run("mountpoint", path).status, 60, "FUSE"
            )
            if client.poll() is not None:
                raise Skip("FUSE can't be mounted here")
            yield path
        finally:
            t.stock.run("umount", "-l", path)
            client.terminate()


@test(alone=True)
def claim_holds_against_qemu_on_a_mount_and_the_reverse(t):
    with replicas(t, "qcow2") as (volume, vm), mounted(t, volume) as mount, Daemon(t.stock, t.work) as other:
        path, ours = os.path.join(mount, t.image()), vm()
        node = {"driver": "qcow2", "node-name": "g", "file": {"driver": "file", "filename": path}}
        other.add(node)
        check(IN_USE in refusal(ours.start), "the VM has started")
        other.remove()
        ours.start().write(0, flush=True)
        check('Failed to get "write" lock' in refusal(lambda: other.add(node)), "the mount has the image")


@test(alone=True)
def snapshot_and_merge_work_beside_a_mount_and_a_second_user_of_the_base(t):
    """As in oVirt, a tool on the mount makes the overlay, and looks at the chain."""

    def on_mount(*arguments):
        done = t.stock.run("qemu-img", *arguments, cwd=mount)
        check(done.status == 0, done)

    with replicas(t, "qcow2") as (volume, vm), mounted(t, volume) as mount:
        ours, base, top = vm().start(), t.image(), t.image("top")
        ours.write(0)
        on_mount("create", "-f", "qcow2", "-u", "-b", base, "-F", "qcow2", top, str(SIZE))
        ours.guest.add(
            {"driver": "qcow2", "node-name": "top", "file": volume.node("top", "f"), "backing": None}
        )
        ours.guest.command("blockdev-snapshot", node="g", overlay="top")
        ours.write(1)
        wait_for_locks(t, volume, expected=())
        on_mount("info", "-U", "--backing-chain", top)
        on_mount("check", base)
        t.io(t.url(volume=volume.name), "read 0 4k", options=("-r", "-f", "qcow2"))
        ours.guest.command("block-commit", job_id="j", device="top")
        ours.guest.wait_event("BLOCK_JOB_READY")
        on_mount("measure", "-U", "-O", "qcow2", top)
        ours.guest.command("job-complete", id="j")
        check("error" not in ours.guest.wait_event("BLOCK_JOB_COMPLETED"), ours.guest.output())
        ours.guest.remove("top")
        ours.write(2, flush=True)
        check_equal([locks(t, volume, name) for name in ("a.img", "top")], [[101, 201], []])
        ours.quit()
        ours.check_image()


def locks_return(t, kind):
    """The guest is idle. After the rolling reboot, no brick has a lock from before."""
    with usual_volume(t, kind, **{"client.strict-locks": "on"}) as volume:
        volume.create()
        with Vm(t, volume, "a.img").start() as vm:
            vm.write(0, 300, flush=True)
            for brick in volume.bricks:
                bricks_restart(t, volume, [vm], None, [brick])
                wait_for_bricks([vm])
                volume.heal()
            wait_for_locks(t, volume)
            switches = vm.logged("switched to graph")
            t.gluster.volume_set(volume.name, "performance.open-behind", "off")
            wait_for(lambda: vm.logged("switched to graph") > switches, 60, "the switch")
            wait_for(lambda: vm.logged("disconnected from client") >= 6, 60, "the end of the old graph")
            wait_for_locks(t, volume)
            vm.write(1, flush=True)
            vm.check_reads()
            vm.quit()


cases(
    "gluster/claim",
    [
        (f"locks are in place after a rolling reboot and a change of {kind}", locks_return, kind)
        for kind in ("virt", "a dispersed volume")
    ],
    alone=True,
)


@test(alone=True)
def claim_takes_at_most_four_round_trips(t):
    round_trip, seconds = 0.2, []
    with replicas(t) as (_, vm):
        for cell in t.stock, t.cell:
            far = vm(cell=far_away(int(round_trip * 1e6), t, cell))
            far.guest.add(far.node)
            began = time.monotonic()
            Disk(far.guest, 0, "g", 1, 8, ())
            seconds.append(time.monotonic() - began)
    more = (seconds[1] - seconds[0]) / round_trip
    t.note(f"{more:.1f} round trips more than with the C driver")
    check(more <= 4, seconds)


@test(alone=True)
def mirror_job_of_a_disk_that_has_ended_can_be_cancelled(t):
    """At its end the job takes the permissions away for a moment. QEMU aborts unless it gets them back."""
    with Volume(t, "plain") as volume:
        volume.create()
        with Vm(t, volume, "a.img").start() as vm:
            vm.write(0, flush=True)
            t.img("create", "-q", "-f", "raw", t.path("target"), str(SIZE))
            vm.guest.add({"driver": "file", "node-name": "target", "filename": t.path("target")})
            vm.guest.command("blockdev-mirror", job_id="j", device="g", target="target", sync="full")
            vm.guest.wait_event("BLOCK_JOB_READY")
            os.setxattr(t.brick("a.img", volume.name), "user.qbr.owner", b"alone:successor")
            bricks_restart(t, volume, [vm], None, [0])
            wait_for(lambda: "another writer has taken" in vm.guest.output(), 60, "the end", LONG_PAUSE)
            vm.guest.command("block-job-cancel", device="j", force=True)
            wait_for(lambda: not vm.guest.command("query-jobs"), 60, "the end of the job")


@contextlib.contextmanager
def commit_into_a_raw_image(t, settings, cell=None, kind="plain"):
    """QEMU aborts unless the guest gets its permissions at the end of the job."""
    with Volume(t, kind) as volume:
        configure(t, volume, settings)
        volume.create()
        with Vm(t, volume, "a.img", cell=cell).start() as vm:
            t.img("create", "-q", "-f", "qcow2", t.path("top"), str(SIZE))
            top = {"driver": "file", "filename": t.path("top")}
            vm.guest.add({"driver": "qcow2", "node-name": "top", "file": top, "backing": None})
            vm.guest.command("blockdev-snapshot", node="g", overlay="top")
            vm.write(1, flush=True)
            wait_for_locks(t, volume, expected=())
            vm.guest.command("block-commit", job_id="j", device="top")
            vm.guest.wait_event("BLOCK_JOB_READY")
            yield volume, vm
            wait_for_locks(t, volume)
            vm.write(2, flush=True)
            vm.check_image()


def complete(vm):
    vm.guest.command("job-complete", id="j")
    check("error" not in vm.guest.wait_event("BLOCK_JOB_COMPLETED"), vm.guest.output())


@test(alone=True)
def commit_into_a_raw_image_is_completed_during_an_outage(t):
    with commit_into_a_raw_image(t, SHORT_TIMEOUTS) as (volume, vm):
        wait = disconnecting([vm], 1)
        volume.kill(0)
        wait()
        complete(vm)
        t.gluster.restart_bricks(volume.name)


def half_open_peers(*pids):
    """The ports of the clients whose end those processes haven't noticed."""
    sockets = subprocess.run(["ss", "-Htnp"], capture_output=True, text=True, check=True).stdout
    pairs = {tuple(line.split()[3:5]): line for line in sockets.splitlines()}
    return {
        int(peer.rsplit(":", 1)[1])
        for (own, peer), line in pairs.items()
        if (peer, own) not in pairs and any(f"pid={pid}," in line for pid in pids)
    }


def commit_is_completed_beside_old_locks(t, kind):
    """Of three bricks, the last one forgets them."""
    link = Link(t, t.cell)
    # A brick would ask the old connection for an eager lock, and so notice its end.
    eager = {
        "replica3": ["cluster.eager-lock"],
        "disperse": ["disperse.eager-lock", "disperse.other-eager-lock"],
    }
    settings = {"server.keepalive-time": "600"} | dict.fromkeys(eager.get(kind, []), "off")
    with commit_into_a_raw_image(t, settings, link.cell, kind) as (volume, vm):
        pids = t.gluster.brick_pids(volume.name)
        bricks = len(pids)
        wait, goal = disconnecting([vm], bricks), vm.logged("Connected, attached") + bricks
        with contextlib.ExitStack() as stack:
            with link.broken():
                reset_connections([vm], *pids[2:])
                wait()
                # A new connection from the same port would end the old one.
                stale = half_open_peers(*pids)
                for port in stale:
                    stack.enter_context(socket.socket()).bind(("127.0.0.1", port))
                # So would a reply that a brick repeats.
                stack.enter_context(link.muted(stale))
            wait_for(lambda: vm.logged("Connected, attached") >= goal, 90, "the reconnection", LONG_PAUSE)
            check(stale & half_open_peers(pids[0]), "the first brick has noticed the reset")
            # Otherwise the claim might be one of an outage.
            vm.write(3, flush=True)
            complete(vm)
        vm.write(3, flush=True)
        if bricks > 1:
            # The judge's search fails while the bricks of a dispersed set differ.
            reset_connections([], *pids)
            check(vm.resume(), vm.guest.output())


cases(
    "gluster/claim",
    [
        (
            f"commit into a raw image on {kind} is completed beside the locks of an old connection",
            commit_is_completed_beside_old_locks,
            kind,
        )
        for kind in ("plain", "replica3", "disperse")
    ],
    alone=True,
)


@test(alone=True)
def claim_sends_two_locks_for_each_byte_and_no_unlock(t):
    """The client of Gluster 10 would keep the answer to an unlock until the close."""
    with Volume(t, "plain") as volume:
        volume.create()
        t.gluster.cli("volume", "profile", volume.name, "start")
        with Vm(t, volume, "a.img").start() as vm:
            vm.write(0, flush=True)
            vm.quit()
        check_equal(t.gluster.operations(volume.name)["lk"], 4)


def empty_the_brick_of_the_image(t, volume):
    """Moves the files to the other brick. Returns the words of the command before its last one."""
    images = {path: Path(path, t.image()) for path in t.gluster.bricks(volume.name)}
    # The other brick may have an empty file that points to the image.
    (brick,) = (path for path, image in images.items() if image.exists() and image.stat().st_size)
    words = "volume", "remove-brick", volume.name, f"private-brick:{brick}"
    t.gluster.cli(*words, "start")
    wait_for(lambda: "completed" in t.gluster.cli(*words, "status"), 90, "the rebalance", LONG_PAUSE)
    return words


@test(alone=True)
def node_whose_image_has_moved_since_its_open_meets_the_claim_of_another(t):
    with Volume(t, "distribute") as volume, contextlib.ExitStack() as stack:
        volume.create()
        first, second = (stack.enter_context(Vm(t, volume, "a.img")) for _ in range(2))
        first.guest.add(first.node)
        empty_the_brick_of_the_image(t, volume)
        second.start().write(0, flush=True)
        check(IN_USE in (found := refusal(lambda: Disk(first.guest, 0, "g", 1, 8, ()))), found)


@test(alone=True)
def overlay_is_committed_into_a_backing_file_that_has_moved(t):
    with Volume(t, "distribute") as volume, Daemon(t.cell, t.work) as daemon:
        volume.create("a.img", "qcow2")
        t.img("create", "-q", "-f", "qcow2", t.path("top"), str(SIZE))
        base = {"driver": "qcow2", "file": volume.node(node="file")}
        top = {"driver": "file", "filename": t.path("top")}
        daemon.add({"driver": "qcow2", "node-name": "g", "file": top, "backing": base})
        empty_the_brick_of_the_image(t, volume)
        daemon.command("block-commit", job_id="j", device="g")
        daemon.wait_event("BLOCK_JOB_READY")
        wait_for_locks(t, volume)


@test(alone=True)
def disk_of_a_running_vm_leaves_a_brick_that_is_removed_by_a_block_copy(t):
    """Gluster moves no file that has a lock, and then refuses the commit."""
    with Volume(t, "distribute") as volume:
        volume.create()
        with Vm(t, volume, "a.img").start() as vm:
            vm.write(0, 300, flush=True)
            words = empty_the_brick_of_the_image(t, volume)
            with contextlib.suppress(Environment):
                check(False, t.gluster.cli(*words, "commit"))
            vm.write(1)
            volume.create("b.img")
            vm.guest.add(volume.node("b.img", "target"))
            vm.guest.command("blockdev-mirror", job_id="j", device="g", target="target", sync="full")
            vm.guest.wait_event("BLOCK_JOB_READY")
            vm.guest.command("job-complete", id="j")
            vm.guest.wait_event("BLOCK_JOB_COMPLETED")
            vm.guest.remove()
            vm.name = "b.img"
            t.gluster.cli(*words, "stop")
            t.gluster.cli(*empty_the_brick_of_the_image(t, volume), "commit")
            vm.write(2, flush=True)
            vm.check_image()
            wait_for_locks(t, volume, vm.name)


@test(alone=True)
def disk_that_was_opened_without_a_dispersed_brick_survives_an_outage(t):
    """The client reads a file's attributes from one brick, which depends on the file."""
    with usual_volume(t, "a dispersed volume") as volume, contextlib.ExitStack() as stack:
        vms = [stack.enter_context(Vm(t, volume, f"{number}.img")) for number in range(12)]
        for vm in vms:
            volume.create(vm.name)
        volume.kill(2)
        for vm in vms:
            vm.start().write(0, flush=True)
        t.gluster.restart_bricks(volume.name)
        wait_for_bricks(vms)
        volume.heal()
        bricks_restart(t, volume, vms, None)
        wait_for_bricks(vms)
        check_equal([vm.name for vm in vms if not vm.resume()], [])


@test(alone=True)
def locks_are_taken_again_with_a_dispersed_brick_that_was_down_at_the_open(t):
    with usual_volume(t, "a dispersed volume") as volume, contextlib.ExitStack() as stack:
        vms = [stack.enter_context(Vm(t, volume, f"{number}.img")) for number in range(6)]
        for vm in vms:
            volume.create(vm.name)
        volume.kill(2)
        for vm in vms:
            vm.start().write(0, flush=True)
        t.gluster.restart_bricks(volume.name)
        wait_for_bricks(vms)
        volume.heal()
        volume.kill(1)
        wait = disconnecting(vms, 2)
        goals = [vm.logged("Connected, attached") + 2 for vm in vms]
        reset_connections(vms)
        wait()
        for vm, goal in zip(vms, goals):
            wait_for(lambda vm=vm, goal=goal: vm.logged("Connected, attached") >= goal, 90, "two bricks")
        check_equal([vm.name for vm in vms if not vm.resume()], [])


@test(alone=True)
def brick_that_returns_with_the_locks_of_a_predecessor_ends_no_disk(t):
    """The old VM ran on the host of the last brick, so their connection has outlasted the cut."""
    with replicas(t) as (volume, vm):
        # A frozen VM would keep an eager lock.
        configure(t, volume, SHORT_TIMEOUTS | {"cluster.eager-lock": "off"})
        old, new, pids = vm().start(), vm(), t.gluster.brick_pids(volume.name)
        old.write(0, flush=True)
        new.versions = old.versions
        try:
            for pid in old.guest.pid, pids[2]:
                os.kill(pid, signal.SIGSTOP)
            reset_connections([], *pids[:2])
            new.start().write(1, flush=True)
        finally:
            os.kill(pids[2], signal.SIGCONT)
        wait_for_bricks([new])
        new.write(2, flush=True)
        bricks_restart(t, volume, [new], None, [0, 1])
        wait_for_bricks([new])
        check(new.resume(), new.guest.output())
        new.check_reads()
        os.kill(old.guest.pid, signal.SIGKILL)


@test(alone=True)
def successor_on_a_mount_is_seen_also_if_it_lacks_the_last_brick(t):
    with replicas(t) as (volume, vm), mounted(t, volume) as mount, Daemon(t.stock, t.work) as other:
        configure(t, volume, SHORT_TIMEOUTS)
        old = vm().start()
        old.write(0, flush=True)
        os.kill(old.guest.pid, signal.SIGSTOP)
        volume.kill(2)
        reset_connections([old])
        file = {"driver": "file", "filename": os.path.join(mount, t.image())}
        wait_for(lambda: not locks(t, volume), 60, "the end of the locks", LONG_PAUSE)
        other.add({"driver": "raw", "node-name": "g", "file": file})
        other.export()
        t.gluster.restart_bricks(volume.name)
        os.kill(old.guest.pid, signal.SIGCONT)
        wait_for(lambda: "another writer has taken" in old.guest.output(), 30, "the end", LONG_PAUSE)


@test(alone=True)
def file_is_opened_and_locked_on_a_replica_that_was_down_at_the_open(t):
    with replicas(t) as (volume, vm):
        volume.kill(2)
        ours = vm().start()
        ours.write(0, flush=True)
        t.gluster.restart_bricks(volume.name)
        wait_for_bricks([ours])
        ours.write(1, flush=True)
        volume.heal()
        volume.kill(0)
        wait_for(lambda: ours.logged("disconnected from client"), 60, "the end of the connection", LONG_PAUSE)
        ours.guest.command("block_resize", node_name="g", size=2 * SIZE)
        wait_for_locks(t, volume)
