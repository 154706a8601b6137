# SPDX-License-Identifier: GPL-2.0-or-later
"""A guest and the cluster's operator at the same time: backups, snapshots, queries and central settings.

QBR_CRASHES is how many programs are killed in the middle of a copyup.
"""

import concurrent.futures
import json
import os
import random
import time

from lib import nbd
from lib.harness import check, check_equal, test
from lib.rbd import BITS, MIB, POOL, Served, info, make, plain, some_bytes, spec
from lib.rbd_lock import DEFAULT
from lib.rbd_operator import BLOCK, OBJECT, far_away, librbd

CRASHES = int(os.environ.get("QBR_CRASHES", "6"))


def make_parent(t, objects):
    plain(t).load(spec(t, "parent"), some_bytes(objects * OBJECT), "--object-size", "64K")
    plain(t).rbd("snap", "create", "--no-progress", spec(t, "parent") + "@s")


def make_clone(t, other, name, snapshots):
    other("clone", t.image("parent"), t.image(name), snapshots, sum(BITS[feature] for feature in DEFAULT))


@test(core=True)
def incremental_backup_is_right_while_the_guest_writes_objects_for_the_first_time(t):
    make_parent(t, 8)
    with librbd(t) as other, concurrent.futures.ThreadPoolExecutor() as threads:
        make_clone(t, other, "a", 3)
        with Served(t, cell=far_away(t, 0.05), cache={"direct": True}) as guest:
            writes = threads.submit(
                lambda: [guest.write(number * OBJECT, some_bytes(BLOCK, 2)) for number in range(8)]
            )
            backups = []
            while not writes.done():
                backups.append(other("wrong_diffs", t.image("a"), True))
            writes.result()
        check(
            not any(backups), f"{sum(map(bool, backups))} of {len(backups)} backups are wrong: {max(backups)}"
        )
        check(not other("wrong_diffs", t.image("a"), False), "a backup afterwards is wrong")
    t.note(f"{len(backups)} backups")


@test(core=True)
def incremental_backup_is_right_after_a_crash_in_a_copyup(t):
    """The parent's read, four maps, the copy and the write take a round trip each."""
    round_trip, chance = 0.01, random.Random(int(os.environ.get("QBR_SEED", "1")))
    make_parent(t, 2)
    cell = far_away(t, round_trip)
    with librbd(t) as other:
        original = other("digest", t.image("parent"), "s")
        for number in range(CRASHES):
            name = f"a{number}"
            make_clone(t, other, name, 3)
            served = Served(t, name, cell=cell, cache={"direct": True})
            with served.daemon, served.client as guest:
                guest.write(0, some_bytes(BLOCK, 2))
                guest.submit(nbd.WRITE, OBJECT, data=some_bytes(BLOCK, 3))
                time.sleep(chance.uniform(0, 8 * round_trip))
                served.daemon.kill()
            wrong = other("wrong_diffs", t.image(name), False)
            check(not wrong, f"after crash {number} these diffs are wrong: {wrong}")
            check(
                all(other("digest", t.image(name), f"s{snapshot}") == original for snapshot in range(3)),
                "a snapshot has changed",
            )


def round_trips_of_a_first_write(t, has_fast_diff):
    round_trip = 0.05
    make_parent(t, 4)
    with librbd(t) as other:
        make_clone(t, other, "a", 16)
    if not has_fast_diff:
        # Only older releases of librbd make such images.
        header = "rbd_header." + info(t)["id"]
        features = int.from_bytes(bytes.fromhex(plain(t).omap(POOL, header, "features")), "little")
        plain(t).set_omap(POOL, header, "features", (features & ~BITS["fast-diff"]).to_bytes(8, "little"))
    with Served(t, cell=far_away(t, round_trip), cache={"direct": True}) as guest:
        times = []
        for number in range(4):
            begin = time.monotonic()
            guest.write(number * OBJECT, some_bytes(BLOCK, 2))
            times.append(time.monotonic() - begin)
    t.note(f"{min(times) / round_trip:.1f} round trips")
    return min(times) / round_trip


@test()
def first_write_updates_the_maps_of_snapshots_side_by_side_without_fast_diff(t):
    check(round_trips_of_a_first_write(t, has_fast_diff=False) < 10, "they are updated one after the other")


@test(core=True)
def snapshot_of_an_image_without_a_lock_does_not_change_after_it_was_made(t):
    make(t, "a", 200 * OBJECT, "--object-size", "64K", wanted=("layering",))
    with librbd(t) as other, Served(t, cell=far_away(t, 0.05)) as guest:
        for number in range(3):
            guest.flush()
            for at in range(200):
                guest.write(at * OBJECT, bytes([number + 1]) * (16 << 10))
            made = other("snapshot_and_digest", t.image("a"), f"s{number}")
            guest.flush()
            check(other("digest", t.image("a"), f"s{number}") == made, f"snapshot {number} has changed")


@test(core=True)
def queries_of_the_monitor_take_no_round_trip(t):
    round_trip, count = 0.02, 100
    plain(t).load(spec(t), some_bytes(8 * MIB))
    with Served(t, cell=far_away(t, round_trip)) as guest:
        begin = time.monotonic()
        sizes = {
            guest.daemon.command("query-named-block-nodes")[0]["image"]["virtual-size"] for _ in range(count)
        }
        check(time.monotonic() - begin < count * round_trip, "queries wait for the cluster")
        check_equal(sizes, {8 * MIB})


@test(core=True)
def settings_of_the_monitors_win_over_the_tuning_of_the_driver(t):
    t.needs_native_qemu("the tree lacks the ceph tool")
    ceph, user = plain(t), t.image("user")
    wanted = {
        "objecter_inflight_ops": 2,
        "objecter_inflight_op_bytes": MIB,
        "ms_tcp_prefetch_max_size": 8192,
        "client_mount_timeout": 77,
    }
    ceph.cli(
        "auth",
        "get-or-create",
        f"client.{user}",
        "mon",
        "profile rbd",
        "osd",
        "profile rbd",
        "-o",
        t.path("keyring"),
    )
    for name, value in wanted.items():
        ceph.command("config set", who=f"client.{user}", name=name, value=str(value))
    # The path of a socket has to be short.
    conf = ceph.with_settings(
        t.path("conf"),
        keyring=t.path("keyring"),
        admin_socket="/proc/self/cwd/asok",
        rbd_readahead_max_bytes=0,
    )
    make(t)
    with Served(t, cell=far_away(t, 0.05), user=user, conf=conf, cache={"direct": True}) as guest:
        shown = json.loads(t.stock.run("ceph", "--admin-daemon", "asok", "config", "show", cwd=t.work).out)
        check_equal({name: float(shown[name]) for name in wanted}, wanted)
        guest.write(0, bytes(BLOCK))
        for _ in range(64):
            guest.submit(nbd.READ, 0, BLOCK)
        begin = time.monotonic()
        guest.daemon.command("query-named-block-nodes")
        answered = time.monotonic() - begin
        check(not any(guest.receive()[1] for _ in range(64)), "a read has failed")
        ended = time.monotonic() - begin
        check(ended > 1, f"64 reads took {ended:.2f} s: the limit is not kept")
        check(answered < ended / 2, f"the monitor has waited for {answered:.2f} s")
