# SPDX-License-Identifier: GPL-2.0-or-later
"""The exclusive lock of a guest that has only read, beside a writer, a live migration and a full pool."""

import time

from lib.harness import cases, check, check_equal, check_latency, test, wait_for
from lib.model import compare
from lib.nbd import Client
from lib.qmp import Daemon
from lib.rbd import MIB, POOL, Served, c_cell, exported, fill, node, plain, some_bytes, spec
from lib.virtio import READ, Request
from .test_accidents import BLOCK, SIZE, Vm, make_disk
from .test_migration import Move
from .test_quota import make_full, more_space

CONTENT = some_bytes(SIZE)
DIRECT = {"cache": {"direct": True}}


def make_boot_disk(t, **where):
    make_disk(t, **where)
    fill(t, CONTENT, **where)


def lockers(t):
    return [lock["locker"] for lock in plain(t).rbd_json("lock", "ls", spec(t))]


def scan(client, content=CONTENT):
    """Reads as a boot loader does."""
    for offset in range(0, MIB, 4 * BLOCK):
        compare(
            bytes(content[offset : offset + 4 * BLOCK]),
            client.read(offset, 4 * BLOCK),
            f"the read at {offset}",
        )


def boot(t, client):
    """Reads until the node owns the lock."""
    return wait_for(lambda: scan(client) or lockers(t), 60, "the lock")


def reader_hands_the_lock_to_a_writer_once(t, is_c):
    make_boot_disk(t)
    content = bytearray(CONTENT)
    with Served(t, **DIRECT) as reader, Served(t, cell=c_cell(t) if is_c else None, **DIRECT) as writer:
        owners = boot(t, reader)
        for number in range(20):
            content[number * BLOCK : (number + 1) * BLOCK] = block = some_bytes(BLOCK, number + 2)
            begin = time.monotonic()
            writer.write(number * BLOCK, block)
            check_latency(
                time.monotonic() - begin < 1, f"write {number} takes {time.monotonic() - begin:.1f} s"
            )
            scan(reader, content)
            if number % 5 == 0:
                owners += lockers(t)
        check(len(owners) == 5 and len(set(owners[1:])) == 1 and owners[0] != owners[1], owners)
        check_equal(reader.daemon.output() + writer.daemon.output(), "")


cases(
    "rbd/read_lock",
    [
        (
            f"a guest that only reads hands the lock to {writer} once",
            reader_hands_the_lock_to_a_writer_once,
            is_c,
        )
        for writer, is_c in (("our driver", False), ("the C driver", True))
    ],
)


@test()
def nodes_that_no_guest_may_write_to_acquire_no_lock(t):
    make_boot_disk(t)
    with Served(t, writable=False) as read_only, Served(t, export={"writable": False}) as without_writer:
        for _ in range(5):
            scan(read_only)
            scan(without_writer)
            check_equal(lockers(t), [])


def scan_as_guest(vm):
    """Several reads at a time: this guest pauses too long between two requests. QEMU would merge adjacent
    ones."""
    vm.drive.submit(0, [Request(READ, 2 * number * BLOCK, BLOCK) for number in range(vm.drive.room(0))])

    def is_done():
        for request, status, data in vm.drive.done(0):
            check_equal(status, 0)
            compare(CONTENT[request.offset :][:BLOCK], data, f"the read at {request.offset}")
        return not vm.drive.in_flight()

    wait_for(is_done, 60, "the reads")


@test()
def guest_migrates_during_its_boot_and_the_lock_follows(t):
    make_boot_disk(t)
    with Vm(t, node(t), content=CONTENT) as source, Vm(t, node(t), "-incoming", "defer") as target:
        source.attach().drive.plug_into(target)
        before = wait_for(lambda: scan_as_guest(source) or lockers(t), 60, "the source's lock")
        Move(source, target).finish()
        target.take_over(source)
        wait_for(lambda: target.status() == "running", 60, "the target")
        check(wait_for(lambda: lockers(t), 60, "the target's lock") != before, before)
        scan_as_guest(target)
        compare(bytes(target.works().content), exported(t), "the image")


@test(alone=True)
def guest_boots_and_quits_in_a_full_pool(t):
    """The lock is a write, which waits for space."""
    ceph, pool = t.clusters.fragile(()), f"{POOL}-boot"
    ceph.pool(pool)
    make_boot_disk(t, ceph=ceph, pool=pool)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node(t, ceph=ceph, pool=pool, **DIRECT))
        make_full(ceph, pool)
        try:
            with Client(t.work, daemon.export("r"), "r") as reader:
                for _ in range(5):
                    scan(reader)
            begin = time.monotonic()
            check(daemon.quit() == 0, daemon.output())
            t.note(f"the quit takes {time.monotonic() - begin:.1f} s")
        finally:
            more_space(ceph, pool)
