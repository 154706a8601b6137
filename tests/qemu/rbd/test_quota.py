# SPDX-License-Identifier: GPL-2.0-or-later
"""A pool that is full: requests wait for space, or fail as the options say; nothing that was acknowledged is
lost."""

from concurrent.futures import ThreadPoolExecutor, wait

from lib.harness import LONG_PAUSE, Skip, check, check_equal, test, wait_for
from lib.load import Load
from lib.model import compare
from lib.nbd import FLUSH, TRIM, WRITE, Client, NbdError
from lib.qmp import Daemon
from lib.rbd import (
    FEATURES,
    MIB,
    POOL,
    Served,
    exported,
    info,
    make,
    node,
    objects,
    snapshots,
    some_bytes,
    spec,
)
from .test_journal import JOURNALED


def pool_with_data(t, name):
    """A pool of the test's own, with more data than its quota will allow; the cluster."""
    ceph = t.clusters.killable()
    ceph.pool(name)
    make(t, "a", 16 * MIB, pool=name, ceph=ceph)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node(t, pool=name, ceph=ceph))
        with Client(t.work, daemon.export("r"), "r") as client:
            client.write(0, some_bytes(2 * MIB))
    return ceph


def make_full(ceph, name):
    ceph.command("osd pool set-quota", pool=name, field="max_bytes", val="1")
    wait_for(lambda: is_full(ceph, name), 60, "the pool being full", LONG_PAUSE)
    wait_for_osds(ceph)


def wait_for_osds(ceph):
    """The OSDs hear of a change a moment after the monitor."""
    epoch = ceph.command("osd dump")["epoch"]
    osds = ceph.command("osd ls")
    for osd in osds:
        wait_for(lambda osd=osd: newest_map(ceph, osd) >= epoch, 60, f"osd.{osd} knowing that")


def newest_map(ceph, osd):
    """The epoch of an OSD's newest map, which Ceph 20 reports as a string."""
    return int(ceph.command("status", osd)["newest_map"])


def is_full(ceph, name):
    (pool,) = [pool for pool in ceph.command("osd dump")["pools"] if pool["pool_name"] == name]
    return "full" in pool["flags_names"].split(",")


def more_space(ceph, name):
    ceph.command("osd pool set-quota", pool=name, field="max_bytes", val="0")
    wait_for(lambda: not is_full(ceph, name), 60, "the pool having space again", LONG_PAUSE)


@test(alone=True)
def write_into_a_full_pool_waits_and_completes_when_there_is_space(t):
    ceph = pool_with_data(t, "quota-waits")
    with Daemon(t.cell, t.work) as daemon:
        # Opening it needs a watch, which is a change and would wait, too.
        daemon.add(node(t, pool="quota-waits", ceph=ceph))
        with Client(t.work, daemon.export("r"), "r") as client:
            client.write(0, some_bytes(MIB))
            make_full(ceph, "quota-waits")
            handle = client.submit(WRITE, 8 * MIB, data=b"w" * 65536)
            # What needs no space goes on; so does the monitor.
            with Client(t.work, f"nbd{daemon.tag}", "r") as other:
                compare(some_bytes(2 * MIB)[:65536], other.read(0, 65536), "a read meanwhile")
            check(len(daemon.command("query-named-block-nodes")) == 1, "nodes")
            more_space(ceph, "quota-waits")
            done, code, _ = client.receive()
            check((done, code) == (handle, 0), f"error {code}")
            compare(b"w" * 65536, client.read(8 * MIB, 65536), "the write that waited")
        check(daemon.quit() == 0, daemon.output())
    compare(
        some_bytes(2 * MIB), exported(t, pool="quota-waits", ceph=ceph)[: 2 * MIB], "what was there before"
    )


@test(alone=True)
def write_into_a_full_pool_fails_in_time_with_rados_osd_op_timeout(t):
    ceph = pool_with_data(t, "quota-fails")
    conf = ceph.with_settings(t.path("short.conf"), rados_osd_op_timeout=3)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add({**node(t, pool="quota-fails", ceph=ceph), "conf": conf})
        with Client(t.work, daemon.export("r"), "r") as client:
            client.write(0, some_bytes(MIB))
            make_full(ceph, "quota-fails")

            def fails():
                try:
                    client.write(8 * MIB, b"w" * 65536)
                except NbdError as error:
                    return error.code
                return None

            code = wait_for(fails, 30, "a write failing")
            # ETIMEDOUT has no number of its own there: its server says EINVAL.
            check(code == 22, f"error {code}")
            compare(some_bytes(2 * MIB)[:65536], client.read(0, 65536), "a read meanwhile")
            more_space(ceph, "quota-fails")
            wait_for(lambda: fails() is None, 30, "writes working again")
        check(daemon.quit() == 0, daemon.output())
    t.note(f"NBD error {code}")


@test(alone=True)
def growth_and_snapshot_in_a_full_pool_wait_for_space(t):
    if FEATURES is not None and "object-map" not in FEATURES:
        raise Skip("images have no object map here")
    ceph = pool_with_data(t, "quota-map")
    changes = [
        ("block_resize", {"node-name": "r", "size": 64 << 30}),
        ("blockdev-snapshot-internal-sync", {"device": "r", "name": "s"}),
    ]
    with Daemon(t.cell, t.work) as daemon, ThreadPoolExecutor(1) as monitor:
        daemon.add(node(t, pool="quota-map", ceph=ceph))
        with Client(t.work, daemon.export("r"), "r") as client:
            # The lock, and with it the map.
            client.write(0, some_bytes(MIB))
        # An export does not let anybody resize its node.
        daemon.unexport("r")
        for command, arguments in changes:
            make_full(ceph, "quota-map")
            answer = monitor.submit(daemon.raw, command, arguments)
            check(not wait([answer], timeout=2).done, f"{command} has not waited")
            more_space(ceph, "quota-map")
            answer.result()
        with Client(t.work, daemon.export("r"), "r") as client:
            client.write(8 * MIB, b"w" * 65536)
        check(daemon.quit() == 0, daemon.output())
    found = info(t, pool="quota-map", ceph=ceph)
    check(
        found["flags"] == []
        and found["size"] == 64 << 30
        and snapshots(t, pool="quota-map", ceph=ceph) == ["s"],
        found,
    )


@test(alone=True)
def discard_frees_space_in_a_full_pool_after_a_notification_that_changes_nothing(t):
    """An earlier notification, beside writes, has changed the header."""
    ceph, pool = t.clusters.fragile(()), "quota-notified"
    ceph.pool(pool)
    make(t, "a", 4 * MIB, "--object-size", "1M", "--data-pool", pool, ceph=ceph, wanted=("layering",))
    with Served(t, ceph=ceph, cache={"direct": True}) as client:
        client.write(0, some_bytes(3 * MIB))
        with Load(client, 3 * MIB, depth=16, pause=0, reads=0):
            ceph.rbd("resize", "--no-progress", "--size", "5M", spec(t))
        make_full(ceph, pool)
        write = client.submit(WRITE, 3 * MIB, data=b"w" * 4096)
        for number in range(3):
            ceph.rbd("image-meta", "set", spec(t), "key", number)
            discard = client.submit(TRIM, number * MIB, MIB)
            check_equal(client.receive()[:2], (discard, 0))
        check_equal(objects(t, ceph=ceph, data=pool), 0)
        more_space(ceph, pool)
        check_equal(client.receive()[:2], (write, 0))


@test(alone=True)
def discard_frees_space_in_a_full_pool_if_the_journal_is_in_another_one(t):
    """Also between cached writes, which wait for space."""
    ceph, pool = t.clusters.killable(), "quota-journal"
    ceph.pool(pool)
    make(
        t, "a", 3 * MIB, "--object-size", "1M", "--journal-pool", POOL, pool=pool, ceph=ceph, wanted=JOURNALED
    )
    with Served(t, pool=pool, ceph=ceph) as client:
        client.write(0, some_bytes(3 * MIB))
        client.flush()
        make_full(ceph, pool)
        for offset in (0, 2 * MIB):
            client.write(offset, b"w" * 4096)
        flush, discard = client.submit(FLUSH), client.submit(TRIM, MIB, MIB)
        answers = {client.receive()[:2]}
        # An overwrite succeeds if the client has not heard yet that the pool is full.
        if (flush, 0) in answers:
            answers.add(client.receive()[:2])
        check((discard, 0) in answers, answers)
        check_equal(objects(t, pool=pool, ceph=ceph), 2)
        more_space(ceph, pool)
        if client.in_flight:
            check_equal(client.receive()[:2], (flush, 0))
