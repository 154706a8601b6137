# SPDX-License-Identifier: GPL-2.0-or-later
"""What an operator sets with `rbd config`, beside the C driver; and the lines in the log about requests that
wait."""

import contextlib
import fnmatch
import re
import time

from lib import manual
from lib.harness import LONG_PAUSE, cases, check, check_equal, check_latency, test, wait_for
from lib.model import compare
from lib.nbd import READ, WRITE, Client
from lib.qmp import Daemon
from lib.rbd import (
    LAZY_CACHE,
    MIB,
    POOL,
    Served,
    c_cell,
    exported,
    info,
    make,
    node,
    objects,
    plain,
    some_bytes,
    spec,
    url,
)
from .test_quota import make_full, more_space, pool_with_data

BLOCK = 4096
DEPTH = 8


def drivers(t):
    return (("ours", t.cell), ("C", c_cell(t)))


def own_pool(t, ceph=None):
    name = f"settings-{t.id}"
    (ceph or plain(t)).pool(name)
    return name


@contextlib.contextmanager
def configured(t, level, key, value, pool=POOL):
    """Within it the image "a", its pool, or all clients have a setting."""
    who = {"image": spec(t, pool=pool), "pool": pool, "global": "client"}[level]
    plain(t).rbd("config", level, "set", who, key, value)
    try:
        yield
    finally:
        plain(t).rbd("config", level, "remove", who, key)


def rate(client, kind=WRITE, seconds=2.0, warm_up=0.3):
    """Requests per second, with DEPTH of them in flight. The first ones don't count: they use what an idle
    image has saved."""
    begin, times = time.monotonic(), []
    while time.monotonic() < begin + warm_up + seconds or client.in_flight:
        while time.monotonic() < begin + warm_up + seconds and client.in_flight < DEPTH:
            client.submit(kind, 0, BLOCK, data=b"w" * BLOCK if kind == WRITE else b"")
        check_equal(client.receive()[1], 0)
        times.append(time.monotonic() - begin)
    return sum(warm_up <= moment < warm_up + seconds for moment in times) / seconds


def check_rate(t, name, found, wanted):
    t.note(f"{name}: {found:.0f} a second")
    text = f"{name}: {found:.1f} requests a second, and not {wanted}"
    check(found <= 1.1 * wanted, text)
    check_latency(found >= 0.9 * wanted, text)


def limit_before_and_after_the_open(t, level):
    pool = own_pool(t) if level == "pool" else POOL
    make(t, pool=pool)
    for name, cell in drivers(t):
        with (
            configured(t, level, "rbd_qos_iops_limit", "50", pool),
            Served(t, cell=cell, pool=pool) as client,
        ):
            check_rate(t, name, rate(client), 50)
        # librbd misses the second of two changes of a pool that have the same second as their timestamp.
        second = int(time.time())
        with Served(t, cell=cell, pool=pool) as client:
            wait_for(
                lambda second=second, client=client: (
                    rate(client, seconds=0.3) > 100 and time.time() > second + 1
                ),
                10,
                "no limit",
            )
            with configured(t, level, "rbd_qos_iops_limit", "50", pool):
                wait_for(
                    lambda client=client: rate(client, seconds=0.5, warm_up=0) < 75, 10, f"{name}: the limit"
                )
                check_rate(t, f"{name}, while it runs", rate(client), 50)
            wait_for(
                lambda client=client: rate(client, seconds=0.3) > 100, 10, f"{name}: the end of the limit"
            )


cases(
    "rbd/settings",
    [
        (
            f"limit of the level {level} counts at the open and while the guest runs",
            limit_before_and_after_the_open,
            level,
        )
        for level in ("image", "pool", "global")
    ],
    alone=True,
)


@test(alone=True)
def each_limit_is_kept(t):
    make(t)
    for limit, kind in (
        ("iops", READ),
        ("read_iops", READ),
        ("write_iops", WRITE),
        ("bps", WRITE),
        ("read_bps", READ),
        ("write_bps", WRITE),
    ):
        value = 400 * (BLOCK if limit.endswith("bps") else 1)
        with configured(t, "image", f"rbd_qos_{limit}_limit", str(value)), Served(t) as client:
            check_rate(t, limit, rate(client, kind), 400)


@test(alone=True)
def burst_has_its_rate_and_its_end(t):
    make(t)
    # The reserve of 400 falls by 150 each second.
    for key, value in (("limit", 50), ("burst", 200), ("burst_seconds", 2)):
        plain(t).rbd("config", "image", "set", spec(t), f"rbd_qos_iops_{key}", value)
    for name, cell in drivers(t):
        with Served(t, cell=cell) as client:
            check_rate(t, f"{name}, in the burst", rate(client, READ, seconds=1.5), 200)
            check_rate(t, f"{name}, after it", rate(client, READ, warm_up=1.5), 50)


@test(core=True)
def limit_holds_up_neither_the_monitor_nor_a_drain_of_the_node_above(t):
    make(t)
    plain(t).rbd("config", "image", "set", spec(t), "rbd_qos_write_bps_limit", "1")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node(t, conf=plain(t).with_settings(t.path("impatient.conf"), osd_op_complaint_time=0.5)))
        top = {"driver": "raw", "node-name": "top", "file": "r"}
        daemon.add(top)
        with Client(t.work, daemon.export("top"), "top") as client:
            for number in range(DEPTH):
                client.submit(WRITE, number * BLOCK, data=b"w" * BLOCK)
            wait_for(
                lambda: "for the limit rbd_qos_write_bps_limit" in daemon.output(),
                20,
                "the line about the limit",
            )
            # This drains the node, which would take nine hours at the limit.
            daemon.raw("blockdev-reopen", {"options": [top]}, timeout=20)
            check_equal([client.receive()[1] for _ in range(DEPTH)], [0] * DEPTH)
        check(daemon.quit() == 0, daemon.output())
    compare(b"w" * BLOCK * DEPTH, exported(t)[: BLOCK * DEPTH], "the writes")


def cache_is_off(t, level, key, value):
    pool = own_pool(t) if level == "pool" else POOL
    make(t, size=MIB, pool=pool, wanted=["layering"])
    conf = plain(t).with_settings(t.path("patient.conf"), **LAZY_CACHE)
    with configured(t, level, key, value, pool):
        for seed, (name, cell) in enumerate(drivers(t)):
            data = some_bytes(20 * BLOCK, seed)
            with Served(t, cell=cell, pool=pool, conf=conf) as client:
                client.write(0, bytes(BLOCK))
                client.flush()
                for offset in range(0, len(data), BLOCK):
                    client.write(offset, data[offset : offset + BLOCK])
                compare(data, exported(t, pool=pool)[: len(data)], f"{name}: what another client reads")


CACHE = [
    ("image", "rbd_cache", "false"),
    ("image", "rbd_cache_policy", "writethrough"),
    ("pool", "rbd_cache", "false"),
    ("pool", "rbd_cache_max_dirty", "0"),
]
cases(
    "rbd/settings",
    [
        ("writes are visible at once with {1}={2} of the {0}".format(*row), cache_is_off, *row)
        for row in CACHE
    ],
)


@test(alone=True)
def compression_hint_has_a_passive_pool_compress(t):
    ceph = t.clusters.killable()
    pool = own_pool(t, ceph)
    ceph.set_pool(pool, "compression_mode", "passive")
    ceph.rbd("config", "pool", "set", pool, "rbd_compression_hint", "compressible")

    def compressed():
        """`ceph df` lists a new pool only after the manager has reported it."""
        pools = ceph.command("df", detail="detail")["pools"]
        return sum(one["stats"]["compress_under_bytes"] for one in pools if one["name"] == pool)

    copies = ceph.command("osd pool get", pool=pool, var="size")["size"]
    for count, (name, cell) in enumerate(drivers(t), 1):
        make(t, name, 32 * MIB, pool=pool, ceph=ceph)
        with Served(t, name, cell=cell, pool=pool, ceph=ceph) as client:
            for offset in range(0, 32 * MIB, MIB):
                client.write(offset, b"repeated" * (MIB // 8))
        wait_for(
            lambda count=count: compressed() >= count * copies * 32 * MIB,
            60,
            f"{name}: all data being compressed",
            LONG_PAUSE,
        )


@test()
def times_of_access_and_modification_move(t):
    make(t)
    for key in ("rbd_atime_update_interval", "rbd_mtime_update_interval"):
        plain(t).rbd("config", "image", "set", spec(t), key, "1")
    for name, cell in drivers(t):
        with Served(t, cell=cell, cache={"direct": True}) as client:
            for key, request in (
                ("access_timestamp", lambda: client.read(0, BLOCK)),
                ("modify_timestamp", lambda: client.write(0, b"w" * BLOCK)),
            ):
                for _ in range(2):
                    before = info(t)[key]
                    wait_for(
                        lambda key=key, request=request, before=before: (request(), info(t)[key] != before)[
                            1
                        ],
                        20,
                        f"{name}: a new {key}",
                        LONG_PAUSE,
                    )


@test()
def copy_on_read_copies_what_is_read(t):
    ceph, data = plain(t), some_bytes(12 * MIB)
    ceph.load(spec(t, "parent"), data)
    ceph.rbd("snap", "create", "--no-progress", spec(t, "parent") + "@s")
    for name, cell in drivers(t):
        ceph.rbd("clone", "--rbd-default-clone-format", "2", spec(t, "parent") + "@s", spec(t, name))
        ceph.rbd("config", "image", "set", spec(t, name), "rbd_clone_copy_on_read", "true")
        with Served(t, name, cell=cell) as client:
            client.write(0, data[:BLOCK])
            client.read(5 * MIB, BLOCK)
            wait_for(lambda name=name: objects(t, name) == 2, 20, f"{name}: the copy", LONG_PAUSE)
        compare(data, exported(t, name), name)


@test(alone=True)
def reads_go_to_replicas_and_see_each_write(t):
    ceph = t.clusters.killable()
    make(t, "a", 16 * MIB, "--object-size", "64K", ceph=ceph, wanted=["layering"])
    ceph.rbd("config", "image", "set", spec(t), "rbd_read_from_replica_policy", "balance")

    def reads():
        return [ceph.command("perf dump", osd)["osd"]["op_r"] for osd in range(3)]

    with Served(t, ceph=ceph, cache={"direct": True}) as client:
        for seed in range(30):
            client.write(0, some_bytes(BLOCK, seed))
            compare(some_bytes(BLOCK, seed) + bytes(BLOCK), client.read(0, 2 * BLOCK), "a read after a write")
        compare(bytes(BLOCK), client.read(8 * MIB, BLOCK), "a hole")
        # A replica passes reads on to the primary until later writes to the placement group have told it that
        # the object is stable.
        for number in range(1, 128):
            client.write(number << 16, b"w" * BLOCK)
        before = reads()
        for _ in range(300):
            client.read(0, BLOCK)
        counts = [after - earlier for after, earlier in zip(reads(), before)]
    t.note(f"reads of each OSD: {counts}")
    check(sum(count > 30 for count in counts) > 1, counts)


@test(core=True)
def only_settings_that_are_not_followed_give_a_warning(t):
    make(t)
    # This also shows that the driver knows the library's defaults.
    t.io(url(t), "write 0 512", "read 0 512")
    plain(t).rbd("config", "image", "set", spec(t), "rbd_cache_target_dirty", "4M")
    plain(t).rbd("config", "image", "set", spec(t), "rbd_qos_bps_limit", "1G")
    lines = t.io(url(t, rbd_op_threads=4), "write 0 512", "read 0 512", quiet=False).err.splitlines()
    check(
        len(lines) == 2
        and "the image's setting rbd_cache_target_dirty=4M is not followed" in lines[0]
        and "the client's setting rbd_op_threads=4 is not followed" in lines[1],
        lines,
    )


def live_settings_of_the_manual():
    """The names and patterns of the settings that the manual's table lets the monitors change in a running
    VM."""
    for row in re.findall(r"^\| `.*", manual.block("rbd-settings"), re.MULTILINE):
        names, *_, levels, live = map(str.strip, row.split("|")[1:-1])
        if re.search("all|client", levels) and not re.fullmatch("|no|.*not from the monitors", live):
            yield from re.findall("`(.*?)`", names)


@test()
def ceph_can_update_each_live_setting_of_the_manual_at_run_time(t):
    ceph = plain(t)
    known = ceph.command("config ls")
    live = [name for pattern in live_settings_of_the_manual() for name in fnmatch.filter(known, pattern)]
    check(len(live) > 35, f"the table was not found: {live}")
    fixed = [name for name in live if not ceph.command("config help", key=name)["can_update_at_runtime"]]
    check_equal(fixed, [])


def check_stall(t, ceph, pool, begin, end, cause):
    """A write between `begin` and `end` gets two lines, of which the first one names the cause."""
    conf = ceph.with_settings(t.path("impatient.conf"), osd_op_complaint_time=3)
    make(t, "stalled", pool=pool, ceph=ceph)
    with Served(t, "stalled", pool=pool, ceph=ceph, conf=conf, cache={"direct": True}) as client:
        client.write(0, b"w" * BLOCK)
        begin()
        try:
            client.submit(WRITE, BLOCK, data=b"w" * BLOCK)
            wait_for(lambda: "has waited" in client.daemon.output(), 30, "the first line")
        finally:
            end()
        check_equal(client.receive()[1], 0)
        wait_for(lambda: "requests go on after" in client.daemon.output(), 30, "the second line")
        lines = client.daemon.output().splitlines()
    t.note(lines[0])
    name = info(t, "stalled", pool, ceph)["block_name_prefix"] + "." + "0" * 16
    check(
        len(lines) == 2
        and f"a write of {BLOCK} bytes at {BLOCK} has waited" in lines[0]
        and cause.format(name) in lines[0],
        lines,
    )


@test(alone=True)
def write_to_a_stopped_osd_names_its_object(t):
    check_stall(
        t,
        plain(t),
        POOL,
        plain(t).stop_osds,
        plain(t).cont_osds,
        "for the object {}, whose OSD does not answer",
    )


@test(alone=True)
def write_to_a_full_pool_says_that_it_waits_for_space(t):
    pool = "quota-log"
    ceph = pool_with_data(t, pool)
    check_stall(
        t,
        ceph,
        pool,
        lambda: make_full(ceph, pool),
        lambda: more_space(ceph, pool),
        "for space to write the object {}",
    )
