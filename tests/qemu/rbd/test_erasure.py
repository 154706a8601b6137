# SPDX-License-Identifier: GPL-2.0-or-later
"""Requests whose operations must not take just any shape in a pool with erasure coding. With Ceph 20 the pool
is optimized."""

from lib.harness import cases, check_equal, test
from lib.model import compare
from lib.nbd import WRITE, ZEROES
from lib.rbd import ERASURE_POOL, LAZY_CACHE, MIB, Served, c_cell, exported, info, make, some_bytes, spec

from .test_journal import JOURNALED

SECTOR, PAGE, SIZE = 512, 4096, 8 * MIB
CODED = ("--data-pool", ERASURE_POOL)
SECTORS = [(WRITE, MIB + number * 2 * SECTOR, SECTOR) for number in range(32)]


def send(client, disk, requests):
    """Sends all requests at once, flushes, and makes the same changes in `disk`."""
    for kind, offset, length in requests:
        data = some_bytes(length, offset + length) if kind == WRITE else b""
        disk[offset : offset + length] = data or bytes(length)
        client.submit(kind, offset, length, data)
    check_equal({client.receive()[1] for _ in requests}, {0})
    client.flush()


def change(t, disk, requests, **options):
    with Served(t, ceph=t.clusters.killable(), **options) as client:
        # The first flush turns the cache on.
        send(client, disk, [(WRITE, SIZE - PAGE, PAGE)])
        send(client, disk, requests)


def check_disk(t, disk, name="a"):
    compare(bytes(disk), exported(t, name, ceph=t.clusters.killable()), name)


def sectors_of_a_new_object_are_kept(t, is_direct):
    ceph, disk = t.clusters.killable(), bytearray(SIZE)
    make(t, "a", SIZE, *CODED, ceph=ceph)
    conf = ceph.with_settings(t.path("ceph.conf"), **LAZY_CACHE)
    change(t, disk, SECTORS, conf=conf, cache={"direct": is_direct})
    check_disk(t, disk)


def first_change_of_a_clone_is_kept(t, requests):
    """The parent has a page of data, and then zeroes up to 2 MiB."""
    ceph, disk = t.clusters.killable(), bytearray(some_bytes(PAGE).ljust(SIZE, b"\0"))
    make(t, "parent", SIZE, *CODED, ceph=ceph)
    with Served(t, "parent", ceph=ceph, cell=c_cell(t)) as client:
        client.write(0, bytes(disk[: 2 * MIB]))
    ceph.rbd("snap", "create", "--no-progress", spec(t, "parent@s"))
    ceph.rbd("clone", "--rbd-default-clone-format", "2", *CODED, spec(t, "parent@s"), spec(t))
    change(t, disk, requests)
    check_disk(t, disk)


def versions_are_migrated(t, first, second):
    """The requests `first` come before a snapshot, and `second` after it."""
    ceph, disk = t.clusters.killable(), bytearray(SIZE)
    make(t, "a", SIZE, ceph=ceph)
    change(t, disk, first)
    ceph.rbd("snap", "create", "--no-progress", spec(t, "a@s"))
    snapshot = bytes(disk)
    change(t, disk, second)
    ceph.rbd("migration", "prepare", *CODED, spec(t))
    change(t, disk, [(WRITE, MIB, PAGE)])
    ceph.rbd("migration", "execute", "--no-progress", spec(t))
    ceph.rbd("migration", "commit", "--no-progress", spec(t))
    check_disk(t, disk)
    check_disk(t, snapshot, "a@s")


cases(
    "rbd/erasure",
    [
        ("cached sectors of a new object are kept", sectors_of_a_new_object_are_kept, False),
        ("direct sectors of a new object are kept", sectors_of_a_new_object_are_kept, True),
        (
            "sector in the last page of the parent is kept",
            first_change_of_a_clone_is_kept,
            [(WRITE, 2 * MIB - PAGE, SECTOR)],
        ),
        ("sectors of a clone are kept", first_change_of_a_clone_is_kept, SECTORS),
        ("zeroes in a page of the parent are kept", first_change_of_a_clone_is_kept, [(ZEROES, 512, 512)]),
        (
            "zeroes up to the end of an object are kept",
            first_change_of_a_clone_is_kept,
            [(ZEROES, SECTOR, 4 * MIB - SECTOR)],
        ),
        (
            "version that zeroes all older data is migrated",
            versions_are_migrated,
            [(WRITE, 0, PAGE)],
            [(ZEROES, 0, PAGE), (WRITE, 16 * PAGE, PAGE)],
        ),
        (
            "shorter version with new data is migrated",
            versions_are_migrated,
            [(WRITE, 0, 16 * PAGE)],
            [(WRITE, 0, PAGE), (ZEROES, 3 * PAGE, 13 * PAGE)],
        ),
    ],
)


@test()
def librbd_replays_concurrent_appends_to_a_journal(t):
    """The data object is removed, so only the replay can bring the bytes back."""
    ceph, disk = t.clusters.killable(), bytearray(SIZE)
    make(t, "a", SIZE, *CODED, "--journal-pool", ERASURE_POOL, ceph=ceph, wanted=JOURNALED)
    conf = ceph.with_settings(t.path("ceph.conf"), rbd_journal_commit_age=1000)
    served = Served(t, ceph=ceph, conf=conf, cache={"direct": True})
    with served.daemon, served.client as client:
        send(client, disk, [(WRITE, number * 5 * PAGE, 3 * SECTOR) for number in range(64)])
        served.daemon.kill()
    ceph.rados("-p", ERASURE_POOL, "rm", info(t, ceph=ceph)["block_name_prefix"] + ".0000000000000000")
    with Served(t, ceph=ceph, cell=c_cell(t)) as client:
        compare(bytes(disk), client.read_all(), "the disk")
