# SPDX-License-Identifier: GPL-2.0-or-later
"""What reads cost, mostly those of parents: read-ahead, Ceph's parent cache and its failures, sparse reads,
deep chains."""

import contextlib
import os
import pathlib
import random
import subprocess
import sys
import time

from lib.cell import spawn
from lib.ceph import Ceph
from lib.harness import cases, check, test, wait_for
from lib.model import compare
from lib.rbd import (
    ERASURE_POOL,
    MIB,
    POOL,
    SPACE,
    Served,
    c_cell,
    info,
    io,
    make,
    plain,
    some_bytes,
    spec,
    url,
)
from lib.rbd_operator import BLOCK, OBJECT, PASSPHRASE, WITH_KEY, Guest, Tool, far_away, librbd

SIZE = 8 * MIB


def clone(t, name="a", parent="parent", ceph=None, pool=POOL):
    """Makes a snapshot of `parent`, and a clone of that."""
    ceph, snapshot = ceph or plain(t), spec(t, parent, pool) + "@gold"
    ceph.rbd("snap", "create", "--no-progress", snapshot)
    ceph.rbd("clone", "--rbd-default-clone-format", "2", snapshot, spec(t, name, pool))


def template(t, pool=POOL):
    """A clone "a" of an image with objects of 1 MiB; its content."""
    content = some_bytes(SIZE)
    plain(t).load(spec(t, "parent", pool), content, "--object-size", "1M")
    clone(t, pool=pool)
    return content


def with_cache(t, ceph=None, daemon=None):
    """A configuration file with the parent cache of the cluster `daemon`."""
    ceph = ceph or plain(t)
    (daemon or ceph).cache("start")
    return ceph.with_settings(
        t.path("cache.conf"),
        rbd_parent_cache_enabled="true",
        immutable_object_cache_sock=(daemon or ceph).cache_socket(),
    )


def read_all(guest, size=SIZE):
    return b"".join(guest.read(offset, OBJECT) for offset in range(0, size, OBJECT))


def warm(t, conf, count=SIZE // MIB, ceph=None, pool=POOL, **options):
    """Has the parent cache fetch `count` objects of the parent; their files."""
    ceph = ceph or plain(t)
    prefix = info(t, "parent", pool, ceph)["block_name_prefix"]
    with Served(t, conf=conf, ceph=ceph, pool=pool, writable=False, **options) as guest:
        wait_for(
            lambda: read_all(guest, guest.size) and len(ceph.cache_files(prefix)) >= count,
            30,
            "the files of the parent cache",
        )
    return ceph.cache_files(prefix)


@contextlib.contextmanager
def counting(ceph):
    """A function that tells how many bytes the OSDs have sent for reads since."""
    before = ceph.bytes_read()
    yield lambda: ceph.bytes_read() - before


class Distant:
    """The cell at a distance from the cluster. A logical clock counts its consecutive round trips."""

    def __init__(self, t, round_trip):
        self._clock = pathlib.Path(t.path("rounds"))
        self._clock.write_bytes(bytes(8))
        cell = far_away(t, round_trip)
        self.cell = cell.behind(*cell.prefix, f"LATENCY_ROUNDS={self._clock}")

    def round_trips(self):
        return int.from_bytes(self._clock.read_bytes(), sys.byteorder)

    def check_read_ahead(self, guest, content):
        """Small sequential reads of the first 4 MiB take few round trips."""
        before = self.round_trips()
        found = [guest.read(offset, 4 * BLOCK) for offset in range(0, 4 * MIB, 4 * BLOCK)]
        trips = self.round_trips() - before
        compare(content[: 4 * MIB], b"".join(found), "the image")
        check(0 < trips < len(found) / 4, f"{len(found)} reads take {trips} round trips")


@test(core=True)
def small_reads_of_a_parent_in_a_row_take_few_round_trips(t):
    distant, content = Distant(t, 0.02), template(t)
    with Served(t, cell=distant.cell) as guest:
        guest.write(SIZE - BLOCK, content[-BLOCK:])
        distant.check_read_ahead(guest, content)


@test(alone=True)
def random_reads_of_a_large_parent_fetch_only_their_own_bytes(t):
    size, count, chance = 1024 * MIB, 4000, random.Random(1)
    io(t, make(t, "parent", size), f"write -q -P 1 0 {size // 2}", f"write -q -P 1 {size // 2} {size // 2}")
    clone(t)
    with Served(t) as guest:

        def read():
            for _ in range(count):
                check(
                    guest.read(chance.randrange(size // BLOCK) * BLOCK, BLOCK) == b"\1" * BLOCK, "wrong data"
                )

        read()
        with counting(plain(t)) as received:
            read()
            check(received() <= 1.1 * count * BLOCK, f"{received()} bytes for reads of {count * BLOCK}")
    plain(t).rbd("rm", "--no-progress", spec(t))
    plain(t).rbd("snap", "purge", "--no-progress", spec(t, "parent"))
    plain(t).rbd("rm", "--no-progress", spec(t, "parent"))


@test()
def first_read_from_the_fourth_parent_takes_two_round_trips(t):
    distant, names = Distant(t, 0.25), ["parent", "p2", "p3", "p4", "a"]
    plain(t).load(spec(t, "parent"), some_bytes(SIZE), "--object-size", "1M")
    for parent, name in zip(names, names[1:]):
        clone(t, name, parent)
    with Served(t, cell=distant.cell, writable=False) as guest:
        trips = []
        for offset in range(0, 3 * MIB, MIB):
            # A check of the parents' headers is valid for 5 s at most.
            time.sleep(5.05)
            before = distant.round_trips()
            guest.read(offset, BLOCK)
            trips.append(distant.round_trips() - before)
    # The client's own traffic, such as the ping of a watch, may add a round trip to one read.
    check(min(trips) <= 2, trips)


@test(alone=True)
def holes_of_a_parent_stay_on_the_osds(t):
    ceph, size, data = t.clusters.killable(), 64 * MIB, 64 << 10
    starts = range(0, size, 4 * MIB)
    io(
        t,
        make(t, "parent", size, ceph=ceph),
        *(f"write -q -P 1 {start + 4 * MIB - data} {data}" for start in starts),
    )
    clone(t, ceph=ceph)
    ceph.rbd("clone", "--rbd-default-clone-format", "2", spec(t, "parent") + "@gold", spec(t, "c"))
    work = {
        "read": [f"read -q -P 1 -s {4 * MIB - data} -l {data} {start} {4 * MIB}" for start in starts],
        "write": [f"write -q -P 2 {start} 4k" for start in starts],
    }
    for kind, commands in work.items():
        amounts = []
        for name, cell in (("a", t.cell), ("c", c_cell(t))):
            with counting(ceph) as received:
                io(t, url(t, name, ceph=ceph), *commands, cell=cell)
                amounts.append(received() / MIB)
        t.note(f"{kind}: {amounts[0]:.2f} MiB, the C driver {amounts[1]:.2f}")
        check(amounts[0] < 1.1, f"{kind}: {amounts[0]:.1f} MiB were received")
    compare(ceph.export(spec(t, "c")), ceph.export(spec(t, "a")), "the clones of both drivers")


@test(alone=True)
def sparse_reads_behind_the_end_of_an_erasure_coded_object_give_zeroes(t):
    ceph = t.clusters.killable()
    io(
        t,
        make(t, "parent", 4 * MIB, "--data-pool", ERASURE_POOL, ceph=ceph),
        "write -q -P 1 0 4k",
        "read -q -P 0 1M 1M",
    )
    clone(t, ceph=ceph)
    io(
        t,
        url(t, ceph=ceph),
        "read -q -P 0 1M 4k",
        "write -q -P 2 2M 4k",
        "read -q -P 1 0 4k",
        "read -q -P 0 4k 1M",
    )


@test(core=True)
def wrong_file_of_the_parent_cache_is_noticed_and_not_used(t):
    pool = f"{POOL}/{SPACE}"
    content, conf = template(t, pool), with_cache(t)
    with open(warm(t, conf, pool=pool)[0], "r+b") as file:
        file.write(b"not the object")
    with Served(t, conf=conf, pool=pool) as guest:
        compare(content, read_all(guest), "the clone")
        check("has a wrong copy" in guest.daemon.output(), guest.daemon.output())


def warm_cache_spares_the_cluster(t, is_erasure_coded):
    ceph, content = t.clusters.killable() if is_erasure_coded else plain(t), some_bytes(SIZE)
    ceph.load(
        spec(t, "parent"),
        content,
        "--object-size",
        "1M",
        *(["--data-pool", ERASURE_POOL] if is_erasure_coded else []),
    )
    clone(t, ceph=ceph)
    conf = with_cache(t, ceph)
    warm(t, conf, ceph=ceph)
    with counting(ceph) as received, Served(t, conf=conf, ceph=ceph) as guest:
        compare(content[: 4 * MIB], read_all(guest, 4 * MIB), "the clone")
        for offset in range(4 * MIB, SIZE, MIB):
            guest.write(offset, content[offset : offset + BLOCK])
        guest.flush()
        check(received() < SIZE / 100, f"{received()} bytes were received")
    compare(content, ceph.export(spec(t)), "librbd")


cases(
    "rbd/parents",
    [
        (
            f"reads and copyups with a warm parent cache spare {kind} pool",
            warm_cache_spares_the_cluster,
            kind != "a replicated",
        )
        for kind in ("a replicated", "an erasure-coded")
    ],
    alone=True,
)


def restart(ceph, _):
    ceph.cache("kill")
    ceph.cache("start")


FAILURES = {
    "is killed": lambda ceph, _: ceph.cache("kill"),
    "hangs": lambda ceph, _: ceph.cache("stop"),
    "is restarted": restart,
    "has lost its files": lambda _, files: list(map(os.unlink, files)),
    "has files that are cut short": lambda _, files: [os.truncate(file, MIB // 2) for file in files],
}


def failure_costs_no_data(t, name):
    content, conf = template(t), with_cache(t)
    files = warm(t, conf)
    try:
        with Served(t, conf=conf) as guest:
            compare(content[: 4 * MIB], read_all(guest, 4 * MIB), "before the failure")
            FAILURES[name](plain(t), files)
            compare(content, read_all(guest), "after the failure")
            for offset in range(0, SIZE, MIB):
                guest.write(offset, content[offset : offset + BLOCK])
    finally:
        plain(t).cache("start")
        plain(t).cache("kill")
    compare(content, plain(t).export(spec(t)), "librbd after the copyups")


cases(
    "rbd/parents",
    [(f"parent cache that {name} costs no data", failure_costs_no_data, name) for name in FAILURES],
    alone=True,
)


@test(alone=True)
def cluster_serves_reads_while_the_disk_of_the_parent_cache_hangs(t):
    content, conf = template(t), with_cache(t)
    files = [word for file in warm(t, conf) for word in ("-P", file)]
    with Served(t, conf=conf) as guest:
        compare(content[: 4 * MIB], read_all(guest, 4 * MIB), "before the hang")
        argv = [
            "strace",
            "-f",
            "-o",
            "/dev/null",
            "-p",
            str(guest.daemon.pid),
            *files,
            "-e",
            "inject=openat:delay_enter=3600s",
        ]
        with spawn(argv, stderr=subprocess.PIPE) as hang:
            try:
                check(b"attached" in hang.stderr.readline(), "strace can't attach")
                compare(content, read_all(guest), "during the hang")
                guest.write(0, content[:BLOCK])
            finally:
                hang.kill()
        check("has not read a file" in guest.daemon.output(), guest.daemon.output())
    compare(content, plain(t).export(spec(t)), "librbd")


@test(alone=True)
def parent_cache_of_another_cluster_with_the_same_names_costs_no_data(t):
    content, other = template(t), Ceph(f"{plain(t).name}-other", plain(t).suite)
    other.destroy()
    try:
        other.start()
        # The first pool of each cluster has the same id, and the daemon reads what was never snapshotted at
        # any snapshot.
        other.pool(POOL)
        prefix = info(t, "parent")["block_name_prefix"]
        for number in range(SIZE // MIB):
            other.rados(
                "-p", POOL, "put", f"{prefix}.{number:016x}", "-", stdin=some_bytes(MIB, 100 + number)
            )
        with Served(t, conf=with_cache(t, daemon=other)) as guest:
            wait_for(
                lambda: (
                    compare(content, read_all(guest), "the clone")
                    or "another cluster" in guest.daemon.output()
                ),
                30,
                "the warning",
            )
            compare(content, read_all(guest), "the clone")
    finally:
        other.destroy()


@test()
def parent_cache_has_an_encrypted_parent_only_encrypted(t):
    marker = b"this is the plain text "
    content = (marker * (MIB // len(marker) + 1))[:MIB]
    with librbd(t) as other:
        make(t, "parent", SIZE, "--object-size", "64K")
        other("encrypt", t.image("parent"), PASSPHRASE)
    with Served(t, "parent", **WITH_KEY) as guest:
        guest.write(0, content)
    clone(t)
    conf = with_cache(t)
    for path in warm(t, conf, count=MIB // OBJECT, **WITH_KEY):
        with open(path, "rb") as file:
            check(marker not in file.read(), f"{path} has plain text")
    with Served(t, conf=conf, **WITH_KEY) as guest:
        guest.write(BLOCK, content[BLOCK : 2 * BLOCK])
        compare(content, read_all(guest, MIB), "the clone")


@test()
def busy_guest_keeps_its_data_while_its_cached_parents_are_flattened_and_removed(t):
    content = template(t)
    plain(t).rbd("rename", spec(t), spec(t, "middle"))
    clone(t, "a", "middle")
    conf = with_cache(t)
    warm(t, conf)
    with Served(t, conf=conf) as client, Guest(client, 0, content) as guest:
        for words in (
            ("flatten", spec(t, "middle")),
            ("snap", "purge", spec(t, "parent")),
            ("rm", spec(t, "parent")),
            ("flatten", spec(t)),
            ("snap", "purge", spec(t, "middle")),
            ("rm", spec(t, "middle")),
        ):
            done = Tool(t, *words).wait()
            check(done.status == 0, done)
            guest.go_on()
    check(not guest.errors, guest.errors)
    compare(guest.content(), plain(t).export(spec(t)), "librbd")


@test(core=True)
def owner_of_the_lock_reads_its_own_data_ahead_and_sees_what_librbd_writes(t):
    distant, content = Distant(t, 0.05), some_bytes(SIZE)
    plain(t).load(
        spec(t, "a"), content, "--object-size", "1M", "--image-feature", "layering,exclusive-lock,object-map"
    )
    with Served(t, cell=distant.cell) as guest:
        guest.write(SIZE - BLOCK, content[-BLOCK:])
        distant.check_read_ahead(guest, content)
        io(t, url(t), f"write -q -P 1 {MIB} {BLOCK}", cell=c_cell(t))
        check(guest.read(MIB, BLOCK) == b"\1" * BLOCK, "the write of librbd is not read")
        guest.write(MIB + BLOCK, b"\2" * BLOCK)
        check(
            guest.read(MIB, 2 * BLOCK) == b"\1" * BLOCK + b"\2" * BLOCK,
            "a block from before the write of librbd is read",
        )
