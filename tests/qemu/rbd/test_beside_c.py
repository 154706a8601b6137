# SPDX-License-Identifier: GPL-2.0-or-later
"""Operators' mistakes and clusters in trouble. Each scene runs with QEMU's driver and with ours.

A scene gets the test, the cell of one driver, and a name for its image.
"""

import contextlib
import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from lib.costs import operations
from lib.harness import (
    Environment,
    cases,
    check,
    check_equal,
    check_latency,
    test,
    wait_for,
)
from lib.model import compare
from lib.nbd import READ, WRITE, StatusClient
from lib.qmp import Machine
from lib.rbd import MIB, Served, c_cell, info, make, node, plain, snapshots, some_bytes, spec, url
from lib.rbd_lock import DEFAULT
from lib.rbd_operator import BLOCK
from .test_quota import wait_for_osds

SIZE = 32 * MIB
DIRECT = {"cache": {"direct": True}}
# Longer than the threshold of the line about a stall.
STALL_SECONDS = int(os.environ.get("QBR_STALL_SECONDS", "33"))


def with_both(t, scene, *arguments):
    for name, cell in (("c", c_cell(t)), ("ours", t.cell)):
        scene(t, cell, name, *arguments)


def lockers(t, name):
    return [lock["locker"] for lock in plain(t).rbd_json("lock", "ls", spec(t, name))]


def boot(t, cell, name, guest):
    """Small reads without a pause, until our driver has acquired the lock."""

    def read():
        for number in range(16):
            guest.read(number * BLOCK, BLOCK)
        return cell is not t.cell or lockers(t, name)

    wait_for(read, 60, "the lock")


@contextlib.contextmanager
def frozen(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def tool_changes_a_disk_in_use(t, cell, name):
    """The VM does the work and keeps its lock, so the rollback is still refused afterwards."""
    image = make(t, name, SIZE, wanted=DEFAULT)
    plain(t).rbd("snap", "create", "--no-progress", f"{spec(t, name)}@old")
    with Served(t, name, cell=c_cell(t), **DIRECT) as guest:
        guest.write(0, b"n" * BLOCK)
        guest.flush()
        owner = lockers(t, name)
        for words in (("-c", "new"), ("-c", "gone"), ("-d", "gone")):
            done = cell.run("qemu-img", "snapshot", *words, image, cwd=t.work)
            check(done.status == 0, done)
        done = cell.run("qemu-img", "snapshot", "-a", "old", image, cwd=t.work)
        check(done.status == 1 and "Read-only file system" in done.err, done)
        check_equal(lockers(t, name), owner)
        check_equal(guest.read(0, BLOCK), b"n" * BLOCK)
        done = cell.run("qemu-img", "resize", "-f", "raw", image, str(2 * SIZE), cwd=t.work)
        check(done.status == 0, done)
        # With QEMU's driver the flush after the resize takes the lock.
        check(cell is not t.cell or lockers(t, name) == owner, "the VM has lost its lock")
    check_equal((snapshots(t, name), info(t, name)["size"]), (["old", "new"], 2 * SIZE))


def tool_grows_a_qcow2_image_in_use(t, cell, name):
    """The tool and the VM would allocate the same clusters."""
    image = url(t, name)
    t.img("create", "-q", "-f", "qcow2", image, str(SIZE))
    with Machine(c_cell(t), t.work) as vm:
        vm.add({"driver": "qcow2", "node-name": "disk", "file": node(t, name, **DIRECT), **DIRECT})
        vm.io("disk", "write -P 1 0 64k")
        vm.io("disk", "flush")
        done = cell.run("qemu-img", "snapshot", "-c", "new", image, cwd=t.work)
        check(done.status == 1 and (cell is not t.cell or "is in use by client." in done.err), done)
        vm.io("disk", "write -P 2 1M 64k")
        check_equal(vm.quit(), 0)
    t.img("check", "-q", image)
    t.io(image, "read -P 1 0 64k", "read -P 2 1M 64k", options=("-f", "qcow2"))


def add_overlay(t, name, guest):
    """An external snapshot, but for its last command."""
    t.img("create", "-q", "-f", "qcow2", t.path(name), str(guest.size))
    guest.daemon.unexport("r")
    guest.daemon.add(
        {
            "driver": "qcow2",
            "node-name": "top",
            "backing": None,
            "file": {"driver": "file", "filename": t.path(name)},
        }
    )


def status_client(t, guest):
    return StatusClient(t.work, f"nbd{guest.daemon.tag}", "r")


def idle_source_of_a_copy_is_not_rolled_back(t, cell, name):
    """Also after a backup script's snapshot."""
    image = make(t, name, SIZE, wanted=DEFAULT)
    plain(t).rbd("snap", "create", "--no-progress", f"{spec(t, name)}@old")
    with Served(t, name, cell=cell, export={"writable": False}, **DIRECT) as guest:
        with status_client(t, guest) as client:
            client.status(0, MIB)
        plain(t).rbd("snap", "create", "--no-progress", f"{spec(t, name)}@nightly")
        done = cell.run("qemu-img", "snapshot", "-a", "old", image, cwd=t.work)
        check(done.status == 1 and "Read-only file system" in done.err, done)


def queries_come_at_once(t, cell, name):
    make(t, name, 8192 * MIB, wanted=DEFAULT)
    with Served(t, name, cell=cell, writable=False, **DIRECT) as guest, contextlib.ExitStack() as stack:
        clients = [stack.enter_context(status_client(t, guest)) for _ in range(4)]
        before = operations(plain(t))
        with ThreadPoolExecutor(4) as threads:
            list(
                threads.map(lambda number: clients[number].status(number * 2048 * MIB, 2048 * MIB), range(4))
            )
        cost = operations(plain(t)) - before
        check(cost <= 20, f"{cost} operations")


def status_comes_beside_a_frozen_owner(t, cell, name):
    """A notification would wait for 1 s."""
    make(t, name, SIZE, wanted=DEFAULT)
    with Served(t, name, cell=cell, **DIRECT) as writer:
        writer.write(0, b"w" * BLOCK)
        owner = lockers(t, name)
        with (
            Served(t, name, cell=cell, writable=False, **DIRECT) as reader,
            status_client(t, reader) as client,
        ):
            with frozen(writer.daemon.pid):
                begin = time.monotonic()
                client.status(0, SIZE)
                took = time.monotonic() - begin
        check_equal(lockers(t, name), owner)
        check_latency(took < 0.9, f"block status took {took:.1f} s")


def user_holds_a_lock(t, cell, name):
    make(t, name, SIZE, wanted=DEFAULT)
    plain(t).rbd("lock", "add", spec(t, name), "script")
    with Served(t, name, cell=cell, **DIRECT) as guest:
        (holder,) = lockers(t, name)
        guest.submit(WRITE, 0, data=b"w" * BLOCK)
        check(not guest.has_reply(1.5), "the write does not wait")
        plain(t).rbd("lock", "rm", "--rbd-blocklist-on-break-lock=false", spec(t, name), "script", holder)
        check_equal(guest.receive()[1], 0)
        check(cell is not t.cell or holder in guest.daemon.output(), guest.daemon.output())


def idle_reader_is_frozen(t, cell, name):
    """The snapshot waits until the reader's watch has expired."""
    make(t, name, SIZE, wanted=DEFAULT)
    with Served(t, name, cell=cell, export={"writable": False}, **DIRECT) as guest:
        guest.read(0, BLOCK)
        with frozen(guest.daemon.pid):
            plain(t).rbd("snap", "create", "--no-progress", f"{spec(t, name)}@s")
        guest.read(0, BLOCK)


def reader_is_cut_off(t, cell, name, tries_a_write):
    """It can't know whether another client has written to a hole meanwhile."""
    make(t, name, SIZE, wanted=DEFAULT)
    osd = plain(t).osd_pid(0)
    with Served(t, name, cell=cell, **DIRECT) as guest:
        boot(t, cell, name, guest)
        with frozen(osd):
            if tries_a_write:
                guest.submit(WRITE, 0, data=b"w" * BLOCK)
            end = time.monotonic() + 1.5
            while guest.submit(READ, SIZE // 2, BLOCK) and guest.has_reply(2):
                guest.receive()
                check(time.monotonic() < end, "a hole is still read without the cluster")
        while guest.in_flight:
            check_equal(guest.receive()[1], 0)


def overlay_is_added_while_the_osd_hangs(t, cell, name):
    make(t, name, SIZE, wanted=DEFAULT)
    osd = plain(t).osd_pid(0)
    with Served(t, name, cell=cell, **DIRECT, **{"auto-read-only": False}) as guest:
        guest.write(0, b"w" * BLOCK)
        guest.flush()
        add_overlay(t, name, guest)
        owner = lockers(t, name)
        with frozen(osd):
            guest.daemon.command("blockdev-snapshot", timeout=10, node="r", overlay="top")
        check_equal(lockers(t, name), owner)


def signal_comes_while_the_close_hangs(t, cell, name):
    image, osd = make(t, name, SIZE, wanted=DEFAULT), plain(t).osd_pid(0)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with cell.start("qemu-io", "-f", "raw", "-t", "none", image, cwd=t.work, **pipes) as process:
        process.stdin.write(b"write 0 4k\n")
        process.stdin.flush()
        wait_for(lambda: lockers(t, name), 60, "the lock")
        with frozen(osd):
            process.stdin.close()
            # Longer than a close waits before it continues in the background.
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(4)
            begin = time.monotonic()
            process.terminate()
            check_equal(process.wait(90), -signal.SIGTERM)
            check_latency(time.monotonic() - begin < 2, "the process outlives the signal")


cases(
    "rbd/beside_c",
    [
        ("qemu-img changes the disk of a VM with the C driver", with_both, tool_changes_a_disk_in_use),
        ("qemu-img spares the qcow2 of a C VM", with_both, tool_grows_a_qcow2_image_in_use),
        ("a write waits for a user's lock", with_both, user_holds_a_lock),
    ],
    core=True,
)
cases(
    "rbd/beside_c",
    [
        ("an idle reader survives a freeze", with_both, idle_reader_is_frozen),
        ("the source of a copy is not rolled back", with_both, idle_source_of_a_copy_is_not_rolled_back),
    ],
)
cases(
    "rbd/beside_c",
    [
        ("a reader that is cut off waits for a hole", with_both, reader_is_cut_off, False),
        (
            "a reader that is cut off waits for a hole beside its first write",
            with_both,
            reader_is_cut_off,
            True,
        ),
        (
            "concurrent queries of block status share one attempt for the lock",
            with_both,
            queries_come_at_once,
        ),
        ("block status does not wait for a frozen owner", with_both, status_comes_beside_a_frozen_owner),
        ("an external snapshot needs no OSD", with_both, overlay_is_added_while_the_osd_hangs),
        ("SIGTERM ends a process whose close hangs", with_both, signal_comes_while_the_close_hangs),
    ],
    alone=True,
)


@test(alone=True)
def open_waits_for_a_busy_monitor(t):
    ceph, image = plain(t), make(t)
    settings = {"ms_inject_delay_type": "client", "ms_inject_delay_max": 5, "ms_inject_delay_probability": 1}
    try:
        for key, value in settings.items():
            ceph.command("config set", who="mon", name=key, value=str(value))
        with ThreadPoolExecutor(20) as threads:
            opens = list(threads.map(lambda _: t.cell.run("qemu-img", "info", image, timeout=400), range(20)))
    finally:
        for key in reversed(settings):
            ceph.command("config rm", who="mon", name=key)
    t.note(f"the slowest open takes {max(done.seconds for done in opens):.0f} s")
    check_equal([str(done) for done in opens if done.status], [])


def last_looks(pid):
    """When each node's statistics were last read."""
    paths = [entry.path for entry in os.scandir(f"/proc/{pid}/fd")]
    return [
        os.stat(path).st_atime_ns
        for path in paths
        if os.path.exists(path) and "memfd:qemu-block-rs" in os.readlink(path)
    ]


@test(alone=True)
def read_that_waits_for_an_inactive_pool_costs_the_cluster_next_to_nothing(t):
    """The pool is the parent's, so the clone's own pool would answer samples. Nobody runs top."""
    ceph, content, costs = t.clusters.fragile(("parents",)), some_bytes(MIB), []
    parent = spec(t, "parent", "parents")
    ceph.load(parent, content)
    ceph.rbd("snap", "create", "--no-progress", f"{parent}@s")
    for name, cell in (("c", c_cell(t)), ("ours", t.cell)):
        ceph.rbd("clone", "--rbd-default-clone-format", "2", f"{parent}@s", spec(t, name))
        with Served(t, name, cell=cell, ceph=ceph, **DIRECT) as guest:
            looks = last_looks(guest.daemon.pid)
            ceph.set_pool("parents", "min_size", 2)
            try:
                wait_for_osds(ceph)
                before = operations(ceph), ceph.monitor_commands()
                guest.submit(READ, MIB // 2, MIB // 2)
                check(not guest.has_reply(STALL_SECONDS), "the read does not wait")
                costs.append((operations(ceph) - before[0], ceph.monitor_commands() - before[1]))
            finally:
                ceph.set_pool("parents", "min_size", 1)
            compare(content[MIB // 2 :], guest.receive()[2], "the read")
            if last_looks(guest.daemon.pid) != looks:
                raise Environment("another test has run top, which reads all processes")
            check(cell is not t.cell or "too few OSDs" in guest.daemon.output(), guest.daemon.output())
    t.note(f"operations and commands in {STALL_SECONDS} s: C {costs[0]}, ours {costs[1]}")
    check(costs[1][0] <= costs[0][0] + 30 and costs[1][1] <= costs[0][1] + 3, costs)
