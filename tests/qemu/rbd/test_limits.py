# SPDX-License-Identifier: GPL-2.0-or-later
"""A process at its limit of threads or file descriptors, and what a node must not wait for."""

import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from lib.harness import LONG_PAUSE, Skip, cases, check, check_equal, test, wait_for
from lib.limits import leave_descriptors, leave_threads, limited_cell
from lib.model import compare
from lib.nbd import FLUSH, FUA, WRITE
from lib.qmp import QmpError
from lib.rbd import (
    LAZY_CACHE,
    MIB,
    POOL,
    Served,
    c_cell,
    exported,
    features,
    make,
    node,
    plain,
    snapshots,
    some_bytes,
    spec,
)
from lib.rbd_operator import BLOCK, PASSPHRASE, WITH_KEY, Guest, Tool, librbd
from .test_quota import wait_for_osds

SIZE = 8 * MIB
SHALLOW = ("layering", "exclusive-lock", "object-map", "fast-diff")


def all_snapshots(t, name):
    return plain(t).rbd_json("snap", "ls", "--all", spec(t, name))


def clone_of_a_snapshot_in_the_trash(t, *options):
    """The clone "a" of "parent"; its content."""
    ceph, content, snapshot = plain(t), some_bytes(SIZE), spec(t, "parent") + "@s"
    ceph.load(spec(t, "parent"), content, "--object-size", "1M")
    ceph.rbd("snap", "create", "--no-progress", snapshot)
    ceph.rbd("clone", "--rbd-default-clone-format", "2", *options, snapshot, spec(t))
    ceph.rbd("snap", "rm", "--no-progress", snapshot)
    return content


def flatten_of_the_last_clone(t, leave, count):
    content = clone_of_a_snapshot_in_the_trash(t)
    with Served(t, cell=limited_cell(t.cell)) as client, Guest(client, 0, content[:MIB]) as guest:
        leave(client.daemon, count)
        Tool(t, "flatten", spec(t)).succeed()
        guest.go_on()
    check(not guest.errors, guest.errors)
    compare(guest.content() + content[MIB:], exported(t), "librbd")
    check_equal(all_snapshots(t, "parent"), [])


cases(
    "rbd/limits",
    [
        (
            f"flatten of the last clone works with {count} {what} to spare",
            flatten_of_the_last_clone,
            leave,
            count,
        )
        for what, leave, counts in (
            ("threads", leave_threads, (0, 8)),
            ("file descriptors", leave_descriptors, (0, 4, 10)),
        )
        for count in counts
    ],
)


def disk_that_is_added_at_a_limit_is_refused(t, leave, limit):
    """With each number to spare, until the disk opens."""
    for name in "ab":
        make(t, name, SIZE)
    with Served(t, cell=limited_cell(t.cell)) as client:
        for count in range(40):
            leave(client.daemon, count)
            try:
                client.daemon.add(node(t, "b", "new"))
                break
            except QmpError as error:
                check(limit in str(error) or "Too many open files" in str(error), error)
            client.write(0, bytes([count]) * BLOCK)
            client.flush()
        else:
            check(False, "the disk never opens")
        t.note(f"the disk opens with {count} to spare")
        check_equal(client.read(0, BLOCK), bytes([count - 1]) * BLOCK)


cases(
    "rbd/limits",
    [
        (
            f"disk that is added at the limit of {what} is refused",
            disk_that_is_added_at_a_limit_is_refused,
            *row,
        )
        for what, *row in (("threads", leave_threads, "ulimit -u"), ("files", leave_descriptors, "ulimit -n"))
    ],
    core=True,
)


@test(core=True)
def flatten_without_the_passphrase_and_without_a_thread_is_refused(t):
    if t.cell.servers == "bookworm":
        raise Skip("librbd 16 gives a clone no key of its own")
    content = clone_of_a_snapshot_in_the_trash(t)
    with librbd(t) as other:
        other("encrypt", t.image("a"), PASSPHRASE)
    with Served(t, cell=limited_cell(t.cell), **WITH_KEY) as client:
        client.write(0, content[:BLOCK])
        before = client.read_all()
        leave_threads(client.daemon, 0)
        done = Tool(t, "flatten", spec(t)).wait()
        check(done.status > 0 and "temporarily unavailable" in done.err, done)
        compare(before, client.read_all(), "the guest")
        check("no thread can be started" in client.daemon.output(), client.daemon.output())


@test()
def journaled_image_works_after_a_snapshot_without_a_thread(t):
    make(t, "a", SIZE, wanted=(*SHALLOW, "journaling"))
    with Served(t, cell=limited_cell(t.cell)) as client:
        client.write(0, bytes(BLOCK))
        wait_for(lambda: "qbr-blocking" not in client.daemon.threads(), 60, "the end of the idle threads")
        leave_threads(client.daemon, 0)
        with Guest(client, 0, bytes(MIB)) as guest:
            Tool(t, "snap", "create", spec(t) + "@s").succeed()
            guest.go_on()
    check(not guest.errors, guest.errors)
    check_equal(snapshots(t), ["s"])
    compare(guest.content(), exported(t)[:MIB], "librbd")


@test(core=True)
def deleting_the_last_snapshot_of_a_clone_does_not_stall_the_writer_of_its_parent(t):
    content = clone_of_a_snapshot_in_the_trash(t, *features(SHALLOW))
    plain(t).rbd("snap", "create", "--no-progress", spec(t) + "@last")
    plain(t).rbd("flatten", "--no-progress", spec(t))
    with Served(t, "parent", cache={"direct": True}) as client:
        daemon = client.daemon
        daemon.add(node(t, "a", "clone"))
        client.write(0, content[:BLOCK])
        # Writes are in flight when the command arrives, and only the main loop completes them.
        for offset in range(0, SIZE, 16 * BLOCK):
            client.submit(WRITE, offset, data=content[offset : offset + 16 * BLOCK])
        daemon.raw("blockdev-snapshot-delete-internal-sync", {"device": "clone", "name": "last"}, timeout=25)
        while client.in_flight:
            check(client.receive()[1] == 0, "a write fails")
        wait_for(lambda: not all_snapshots(t, "parent"), 25, "the removal from the trash", LONG_PAUSE)
        compare(content, client.read_all(), "the parent")


@test()
def deleting_a_snapshot_does_not_wait_for_an_image_of_that_name_in_another_pool(t):
    ceph, pool = plain(t), t.image("pool")
    ceph.pool(pool, size=2)
    for where in (POOL, pool):
        make(t, pool=where)
    ceph.rbd("snap", "create", "--no-progress", spec(t) + "@s")
    with Served(t, pool=pool, cache={"direct": True}) as client:
        daemon = client.daemon
        daemon.add(node(t, "a", "healthy"))
        client.write(0, bytes(BLOCK))
        ceph.set_pool(pool, "min_size", 2)
        try:
            wait_for_osds(ceph)
            client.submit(WRITE, 0, data=bytes(BLOCK))
            check(not client.has_reply(0.5), "the write has not waited")
            arguments = {"device": "healthy", "name": "s"}
            daemon.raw("blockdev-snapshot-delete-internal-sync", arguments, timeout=20)
        finally:
            ceph.set_pool(pool, "min_size", 1)
        check_equal(client.receive()[1], 0)


def clone_with_a_parent_in(t, pool, content):
    """A clone of 64 MiB. Its parent has `content` in a new data pool, which `min_size` 2 stops."""
    ceph = plain(t)
    ceph.pool(pool)
    ceph.load(spec(t, "parent"), content, "--data-pool", pool)
    ceph.rbd("snap", "create", "--no-progress", spec(t, "parent") + "@s")
    ceph.rbd("clone", "--rbd-default-clone-format", "2", spec(t, "parent") + "@s", spec(t))
    ceph.rbd("resize", "--no-progress", "-s", "64M", spec(t))
    ceph.set_pool(pool, "size", 2)
    ceph.set_pool(pool, "min_size", 1)


@test()
def guest_writes_while_copy_on_read_waits_for_the_data_pool_of_the_parent(t):
    ceph, content, pool = plain(t), some_bytes(16 * MIB), t.image("pool")
    clone_with_a_parent_in(t, pool, content)
    # The copies begin when a write has acquired the lock.
    ceph.rbd("lock", "add", spec(t), "script")
    (lock,) = ceph.rbd_json("lock", "ls", spec(t))
    with Served(t, conf=ceph.with_settings(t.path("conf"), rbd_clone_copy_on_read="true")) as client:
        for offset in range(0, 12 * MIB, 4 * MIB):
            client.read(offset, BLOCK)
        ceph.set_pool(pool, "min_size", 2)
        try:
            wait_for_osds(ceph)
            ceph.rbd("lock", "rm", "--rbd-blocklist-on-break-lock=false", spec(t), "script", lock["locker"])
            client.write(16 * MIB, bytes(BLOCK))
            client.flush()
            wait_for(lambda: "qbr-rbd-job" in client.daemon.threads(), 30, "the copy")
            written = some_bytes(48 * MIB, 2)
            for offset in range(0, 48 * MIB, MIB // 4):
                client.write(16 * MIB + offset, written[offset : offset + MIB // 4])
            Tool(t, "image-meta", "set", spec(t), "key", "value").succeed()
            client.flush()
        finally:
            ceph.set_pool(pool, "min_size", 1)
    compare(content + written, exported(t), "librbd")


@test()
def guest_writes_and_metadata_changes_while_a_write_back_waits_for_the_data_pool_of_the_parent(t):
    ceph, content, pool = plain(t), bytearray(some_bytes(16 * MIB)), t.image("pool")
    clone_with_a_parent_in(t, pool, bytes(content))
    with Served(t, conf=ceph.with_settings(t.path("conf"), rbd_cache_max_dirty_age="0.01")) as client:
        client.write(16 * MIB, bytes(BLOCK))
        client.flush()
        ceph.set_pool(pool, "min_size", 2)
        try:
            wait_for_osds(ceph)
            content[:BLOCK] = bytes(BLOCK)
            client.write(0, bytes(BLOCK))
            Tool(t, "image-meta", "set", spec(t), "key", "value").succeed()
            written = some_bytes(48 * MIB, 2)
            for offset in range(0, 48 * MIB, MIB // 2):
                client.write(16 * MIB + offset, written[offset : offset + MIB // 2])
        finally:
            ceph.set_pool(pool, "min_size", 1)
    compare(bytes(content) + written, exported(t), "librbd")


@test()
def copyup_that_waits_for_the_data_pool_of_the_parent_holds_no_other_copyup(t):
    # The parent's object map says that the second object is a hole, so its copyup reads nothing.
    ceph, content, pool = plain(t), bytearray(some_bytes(4 * MIB) + bytes(4 * MIB)), t.image("pool")
    clone_with_a_parent_in(t, pool, bytes(content))
    with Served(t, conf=ceph.with_settings(t.path("conf"), **LAZY_CACHE)) as client:
        client.write(16 * MIB, bytes(BLOCK))
        client.flush()
        ceph.set_pool(pool, "min_size", 2)
        try:
            wait_for_osds(ceph)
            for offset in 0, 4 * MIB:
                content[offset : offset + BLOCK] = some_bytes(BLOCK, 2)
                client.write(offset, some_bytes(BLOCK, 2))
            client.submit(FLUSH)
            content[5 * MIB : 5 * MIB + BLOCK] = some_bytes(BLOCK, 3)
            write = client.submit(WRITE, 5 * MIB, BLOCK, some_bytes(BLOCK, 3), FUA)
            check(client.has_reply(60), "the write with FUA waits for the flush")
            check_equal(client.receive()[:2], (write, 0))
        finally:
            ceph.set_pool(pool, "min_size", 1)
        check_equal(client.receive()[1], 0)
    compare(bytes(content).ljust(64 * MIB, b"\0"), exported(t), "librbd")


def overwrite(client, content, rng, start):
    """Overlapping writes of data and zeroes to `content` behind `start`, more than the cache holds. Each is
    followed by a read."""
    for _ in range(200):
        length = rng.choice((BLOCK, MIB // 2, 3 * MIB // 4))
        offset = rng.randrange(start, len(content) - length, BLOCK)
        data = rng.randbytes(length)
        if rng.randrange(20) == 0:
            data = bytes(length)
            client.zero(offset, length)
        else:
            client.write(offset, data)
        content[offset : offset + length] = data
        offset = rng.randrange(start, len(content) - BLOCK, BLOCK)
        compare(content[offset : offset + BLOCK], client.read(offset, BLOCK), f"the block at {offset}")


def watch_is_lost_while_a_write_waits(t, has_c_driver):
    ceph, content, pool, rng = plain(t), bytearray(some_bytes(16 * MIB)), t.image("pool"), random.Random(1)
    clone_with_a_parent_in(t, pool, bytes(content))
    content += bytes(48 * MIB)

    def watchers():
        # Each call starts a program.
        time.sleep(2)
        return ceph.rbd_json("status", spec(t))["watchers"]

    with Served(t, cell=c_cell(t) if has_c_driver else None) as client:
        client.write(16 * MIB, bytes(BLOCK))
        client.flush()
        ceph.set_pool(pool, "min_size", 2)
        try:
            wait_for_osds(ceph)
            content[:BLOCK] = bytes(BLOCK)
            client.write(0, bytes(BLOCK))
            overwrite(client, content, rng, 16 * MIB)
            os.kill(client.daemon.pid, signal.SIGSTOP)
            try:
                wait_for(lambda: not watchers(), 120, "the end of the watch")
            finally:
                os.kill(client.daemon.pid, signal.SIGCONT)
            # A write has to begin while the driver knows that it has no watch.
            with ThreadPoolExecutor() as threads:
                is_back = threads.submit(wait_for, watchers, 60, "the new watch")
                while not is_back.done():
                    client.write(16 * MIB, content[16 * MIB : 16 * MIB + BLOCK])
                is_back.result()
            Tool(t, "image-meta", "set", spec(t), "key", "value").succeed()
            overwrite(client, content, rng, 16 * MIB)
            snapshot = Tool(t, "snap", "create", "--no-progress", spec(t) + "@s")
        finally:
            ceph.set_pool(pool, "min_size", 1)
        snapshot.succeed()
        before = bytes(content)
        overwrite(client, content, rng, 0)
    compare(before, exported(t, "a@s"), "the snapshot")
    compare(bytes(content), exported(t), "librbd")


cases(
    "rbd/limits",
    [
        (
            "the guest writes without a watch while a write waits for the parent's pool",
            watch_is_lost_while_a_write_waits,
            False,
        ),
        (
            "the guest of the C driver writes without a watch while a write waits for the parent's pool",
            watch_is_lost_while_a_write_waits,
            True,
        ),
    ],
)
