# SPDX-License-Identifier: GPL-2.0-or-later
"""Requests that crowd into one object: none fails, copies the object up again, or starves."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor

from lib.ceph import quick_keys
from lib.costs import KIB, OBJECT, Trial
from lib.harness import cases, check, check_equal, check_latency, test
from lib.model import compare
from lib.nbd import TRIM, WRITE, ZEROES, Client
from lib.rbd import ERASURE_POOL, MIB, Served, c_cell, exported, make, plain, some_bytes, spec
from lib.rbd_lock import DEFAULT
from .test_encryption import FORMATS, PASSPHRASE, passphrase_file
from .test_full import full
from .test_journal import JOURNALED
from .test_quota import wait_for_osds

SIZE, SHARED = 2 * OBJECT, ("layering",)
DATA = some_bytes(SIZE)
KEY = {"encrypt": {"format": "luks2", "key-secret": "key"}}
SECRET = ("--object", f"secret,id=key,data={PASSPHRASE}")


def clone(ceph, parent, child, wanted):
    ceph.rbd("snap", "create", "--no-progress", f"{parent}@s")
    ceph.rbd(
        "clone", "--rbd-default-clone-format", "2", "--image-feature", ",".join(wanted), f"{parent}@s", child
    )


def shared_luks2_image(t, name, *options, ceph=None):
    """An image without exclusive-lock, whose disk has DATA."""
    ceph = ceph or plain(t)
    make(t, name, SIZE + FORMATS["luks2"][1], *options, ceph=ceph, wanted=SHARED)
    ceph.rbd("encryption", "format", spec(t, name), "luks2", passphrase_file(t), variables=quick_keys())
    with Served(t, name, ceph=ceph, cell=c_cell(t), daemon_args=SECRET, **KEY) as client:
        client.write(0, DATA)


def crowd(trial, image, requests, is_cached=False, **options):
    """Sends all requests at once, counts their cost, and checks the disk. It has DATA before."""
    expected = bytearray(DATA)
    with trial.daemon() as daemon:
        daemon.raw("object-add", {"qom-type": "secret", "id": "key", "data": PASSPHRASE})
        daemon.add(trial.node(image, is_cached=is_cached, **options))
        with Client(trial.t.work, daemon.export("r"), "r") as client:
            # The lock is acquired, and the cache is on.
            client.write(SIZE - 4 * KIB, DATA[-4 * KIB :])
            client.flush()
            with trial.counted():
                for kind, offset, length in requests:
                    data = some_bytes(length, offset + 2) if kind == WRITE else bytes(length)
                    expected[offset : offset + length] = data
                    client.submit(kind, offset, length, data if kind == WRITE else b"")
                check_equal({client.receive()[1] for _ in requests}, {0})
                client.flush()
            compare(bytes(expected), client.read_all(), "the disk")


def compared(t, round_trip, work):
    """The trials of QEMU's driver and of ours. work(trial, name) creates an image of that name."""
    c, ours = (Trial(t, cell, None, round_trip) for cell in (c_cell(t), t.cell))
    work(c, "c")
    work(ours, "ours")
    t.note(
        f"C, ours: {c.cost.operations}, {ours.cost.operations} operations; "
        f"{c.traffic / MIB:.1f}, {ours.traffic / MIB:.1f} MiB on the wire"
    )
    return c, ours


def partial_sectors(t, requests, is_cached, round_trip):
    def work(trial, name):
        shared_luks2_image(t, name)
        crowd(trial, t.image(name), requests, is_cached, **KEY)

    c, ours = compared(t, round_trip, work)
    check(ours.cost.operations <= 5 * c.cost.operations, "too many operations")


def missing_object(t, requests, is_encrypted):
    def work(trial, name):
        if is_encrypted:
            shared_luks2_image(t, f"{name}-parent")
        else:
            trial.ceph.load(spec(t, f"{name}-parent"), DATA)
        clone(trial.ceph, spec(t, f"{name}-parent"), spec(t, name), SHARED if is_encrypted else DEFAULT)
        crowd(trial, t.image(name), requests, **(KEY if is_encrypted else {}))

    c, ours = compared(t, 0.001, work)
    check(ours.traffic <= 2 * c.traffic, "too many bytes")


def spread(kinds, length):
    return [(kind, at * 128 * KIB, length) for at, kind in zip(range(16), itertools.cycle(kinds))]


UNALIGNED = {
    "two writes": [(WRITE, 512, 64 * KIB), (WRITE, 131584, 64 * KIB)],
    "four sequential writes": [(WRITE, 63 * 512 + at * 64 * KIB, 64 * KIB) for at in range(4)],
    "two writes of zeroes": [(ZEROES, 512, 64 * KIB), (ZEROES, 131584, 64 * KIB)],
}
cases(
    "rbd/crowds",
    [
        *(
            (f"{name} to parts of LUKS2 sectors succeed [{mode}]", partial_sectors, requests, *how)
            for name, requests in UNALIGNED.items()
            for mode, how in {
                "near": (False, 0),
                "1 ms": (False, 0.001),
                "1 ms, cached": (True, 0.001),
            }.items()
        ),
        ("parts of LUKS2 sectors copy their object once", missing_object, spread([WRITE], 512), True),
        ("discards copy their object once", missing_object, spread([TRIM], 64 * KIB), False),
        (
            "writes, zeroes and discards copy their object once",
            missing_object,
            spread([WRITE, TRIM, ZEROES], 64 * KIB),
            False,
        ),
    ],
    alone=True,
)


def two_clients_keep_their_parts_of_a_sector(t, is_erasure_coded):
    """Each client writes a counter, and has to read it back while the other one writes the same sector."""
    ceph = t.clusters.killable() if is_erasure_coded else plain(t)
    shared_luks2_image(t, "a", *["--data-pool", ERASURE_POOL] * is_erasure_coded, ceph=ceph)
    options = {"ceph": ceph, "daemon_args": SECRET, "cache": {"direct": True}, **KEY}

    def count(client, offset):
        for number in range(200):
            client.write(offset, bytes([number]) * 512)
            check_equal(set(client.read(offset, 512)), {number})

    with Served(t, **options) as one, Served(t, **options) as other, ThreadPoolExecutor(2) as threads:
        list(threads.map(count, (one, other), (512, 1024)))
        compare(DATA[:512] + bytes([199]) * 1024 + DATA[1536:4096], one.read(0, 4096), "the sector")


cases(
    "rbd/crowds",
    [
        (
            f"two clients keep their parts of a sector [{name}]",
            two_clients_keep_their_parts_of_a_sector,
            is_coded,
        )
        for name, is_coded in (("replicas", False), ("erasure coding", True))
    ],
)

# The streams stop after so many requests.
STREAMED = 3000


def overtakers(t, streams, waiters, counted_kind):
    """Sends the requests `waiters` while each request of `streams` is repeated. Returns how many later
    requests of one kind have ended before the last waiter."""
    trial, kinds = Trial(t, t.cell, None, 0.001), {}

    def submit(request):
        kind, offset, length = request
        handle = client.submit(kind, offset, length, bytes(length) if kind == WRITE else b"")
        kinds[handle] = kind
        return handle

    def receive():
        handle, code, _ = client.receive()
        check_equal(code, 0)
        if handle in running and handle < STREAMED:
            request = running.pop(handle)
            running[submit(request)] = request
        return handle

    with trial.guest(t.image("a")) as client:
        running = {submit(request): request for request in streams}
        # The streams drift apart.
        for _ in range(10 * len(streams)):
            receive()
        waiting, count = {submit(request) for request in waiters}, 0
        last = max(waiting)
        while waiting:
            waiting.discard(handle := receive())
            count += handle > last and kinds[handle] == counted_kind
        while client.in_flight:
            client.receive()
    t.note(f"{count} later requests have overtaken")
    return count


def journaled_writes_are_not_starved(t, kind, waiters, rounds):
    make(t, size=SIZE, wanted=JOURNALED)
    streams = [(kind, MIB + at * 128 * KIB, 128 * KIB) for at in range(8)]
    check(overtakers(t, streams, waiters, kind) <= rounds * len(streams), "too many requests have overtaken")


ENDS = [(WRITE, at * 4 * KIB + at % 2 * 3 * MIB, 4 * KIB) for at in range(6)]
cases(
    "rbd/crowds",
    [
        (f"journaled {name} {stream} don't starve", journaled_writes_are_not_starved, kind, waiters, rounds)
        for stream, kind in (("other writes", WRITE), ("discards", TRIM))
        # The scheduler sends the small writes one batch after the other, and the streams continue meanwhile.
        for name, waiters, rounds in (("writes around", ENDS, 4), ("writes across", [(WRITE, MIB, MIB)], 1))
    ],
    alone=True,
)


@test(alone=True)
def write_across_objects_that_are_being_discarded_does_not_starve(t):
    size = 64 * KIB
    make(t, "a", SIZE, "--object-size", f"{size}B", wanted=DEFAULT)
    streams = [
        (kind, at * size, length)
        for at in range(0, 16, 3)
        for kind, length in ((TRIM, size), (WRITE, 4 * KIB))
    ]
    # The discard of a missing object needs no round trip, so any number of discards may end meanwhile.
    count = overtakers(t, streams, [(WRITE, 0, 16 * size)], WRITE)
    check(count <= 4 * len(streams), "too many requests have overtaken")


@test(alone=True)
def requests_that_wait_for_a_copyup_time_out_together(t):
    """The parent's pool is down. Only the first requests wait for the parent."""
    ceph, pool = t.clusters.fragile(("crowd-parent",)), "crowd-parent"
    ceph.load(spec(t, "parent", pool), DATA)
    clone(ceph, spec(t, "parent", pool), spec(t), DEFAULT)
    conf, requests = ceph.with_settings(t.path("ceph.conf"), rados_osd_op_timeout=2), spread([TRIM], 64 * KIB)
    with Served(t, ceph=ceph, conf=conf, cache={"direct": True}) as client:
        client.write(OBJECT, DATA[OBJECT:])
        ceph.set_pool(pool, "min_size", 2)
        try:
            wait_for_osds(ceph)
            began = time.monotonic()
            for request in requests:
                client.submit(*request)
            check(all([client.receive()[1] for _ in requests]), "a discard has succeeded")
            check_latency(time.monotonic() - began < 16, "the discards have timed out one after the other")
        finally:
            ceph.set_pool(pool, "min_size", 1)


@test(alone=True)
def discard_frees_space_in_a_full_pool_beside_a_copyup_that_waits(t):
    ceph, pool = t.clusters.fragile(()), "full-crowd"
    ceph.pool(pool)
    ceph.load(spec(t, "parent"), DATA)
    clone(ceph, spec(t, "parent"), spec(t, pool=pool), DEFAULT)
    with Served(t, pool=pool, ceph=ceph, cache={"direct": True}) as client:
        client.write(0, DATA[:OBJECT])
        with full(ceph, pool):
            write = client.submit(WRITE, OBJECT + 2 * MIB, data=b"w" * 4096)
            # The discard ends in the object of the write.
            discard = client.submit(TRIM, 0, OBJECT + MIB)
            check_equal(client.receive()[:2], (discard, 0))
            check(not any(client.read(0, OBJECT)), "the object was not freed")
        check_equal(client.receive()[:2], (write, 0))
    compare(b"w" * 4096, exported(t, pool=pool, ceph=ceph)[OBJECT + 2 * MIB :][:4096], "the write")
