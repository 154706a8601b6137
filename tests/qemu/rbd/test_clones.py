# SPDX-License-Identifier: GPL-2.0-or-later
"""Clones: what librbd and ours read and write of them, with parents of all kinds, snapshots, and a
flatten."""

import itertools
import random

from lib.harness import cases, check, check_equal, test
from lib.model import compare
from lib.nbd import WRITE
from lib.quorum import answer
from lib.rbd import (
    DATA_POOL,
    MIB,
    POOL,
    SPACE,
    Served,
    c_cell,
    exported,
    features,
    fill,
    make,
    plain,
    read,
    some_bytes,
    spec,
    url,
)
from lib.rbd_lock import DEFAULT
from lib.virtio import UNIT, Mix, storm
from .test_failures import Chaos
from .test_threads import attach, guest

# Options of the parent and of the clone, and their pools.
KINDS = {
    "the first kind": ([], ["--rbd-default-clone-format", "1"], POOL, POOL),
    "the second kind": ([], ["--rbd-default-clone-format", "2"], POOL, POOL),
    "a parent in another pool": ([], ["--rbd-default-clone-format", "2"], DATA_POOL, POOL),
    "a parent in a namespace": ([], ["--rbd-default-clone-format", "2"], f"{POOL}/{SPACE}", POOL),
    "larger objects than the parent's": (
        ["--object-size", "64K"],
        ["--rbd-default-clone-format", "2", "--object-size", "1M"],
        POOL,
        POOL,
    ),
    "striping": (
        ["--object-size", "64K", "--stripe-unit", "4K", "--stripe-count", "3"],
        [
            "--rbd-default-clone-format",
            "2",
            "--object-size",
            "256K",
            "--stripe-unit",
            "16K",
            "--stripe-count",
            "2",
        ],
        POOL,
        POOL,
    ),
}
SIZE = 9 * MIB


def golden(t, options, pool):
    """A parent with data, a hole, and data again, and a snapshot of it; its content."""
    make(t, "parent", SIZE, *options, pool=pool)
    content = some_bytes(3 * MIB) + bytes(4 * MIB) + some_bytes(2 * MIB, 2)
    fill(t, content, where="parent", pool=pool)
    plain(t).rbd("snap", "create", "--no-progress", f"{spec(t, 'parent', pool)}@golden")
    return content


def clone(t, options, parent_pool, pool, name="a", parent="parent"):
    if "1" in options[1:2]:
        plain(t).rbd("snap", "protect", f"{spec(t, parent, parent_pool)}@golden")
    plain(t).rbd("clone", *options, f"{spec(t, parent, parent_pool)}@golden", spec(t, name, pool))
    return url(t, name, pool)


def snapshot(t, *args):
    done = t.cell.run("qemu-img", "snapshot", *args, cwd=t.work)
    check(done.status == 0, done)


def write(t, name, content, offset, bytes_):
    """Writes through our driver, and returns the content that the image then has."""
    data = some_bytes(bytes_, offset)
    with open(t.path("piece"), "wb") as file:
        file.write(data)
    t.io(name, f"write -q -s {t.path('piece')} {offset} {bytes_}")
    return content[:offset] + data + content[offset + bytes_ :]


def both_ways(t, kind):
    """Read by ours, written in parts, read by librbd; a snapshot in between, and a flatten at the end."""
    parent_options, options, parent_pool, pool = KINDS[kind]
    content = first = golden(t, parent_options, parent_pool)
    name = clone(t, options, parent_pool, pool)
    compare(content, read(t, name), "ours reads the clone")
    content = write(t, name, content, MIB + 512, 1024)
    content = write(t, name, content, 3 * MIB - 512, 2 * MIB)
    compare(content, exported(t, pool=pool), "librbd after our writes")
    snapshot(t, "-c", "one", name)
    at_one = content
    content = write(t, name, content, 512, 4096)
    content = write(t, name, content, 8 * MIB, 512)
    compare(content, read(t, name), "ours after the snapshot")
    compare(at_one, exported(t, "a@one", pool), "librbd at our snapshot")
    compare(at_one, read(t, url(t, "a@one", pool)), "ours at the snapshot")
    plain(t).rbd("flatten", "--no-progress", spec(t, pool=pool))
    compare(content, read(t, name), "ours after the flatten")
    compare(at_one, exported(t, "a@one", pool), "the snapshot after the flatten")
    compare(first, exported(t, "parent@golden", parent_pool), "the parent")


cases("rbd/clones", [(f"clone of {kind} is read and written", both_ways, kind) for kind in KINDS], core=True)


@test()
def chain_of_twenty_clones_is_read_and_written(t):
    content = golden(t, [], POOL)
    parent = "parent"
    for i in range(20):
        name = clone(t, ["--rbd-default-clone-format", "2"], POOL, POOL, f"c{i}", parent)
        if i % 5 == 2:
            content = write(t, name, content, i * 300_000, 5000)
        plain(t).rbd("snap", "create", "--no-progress", f"{spec(t, f'c{i}')}@golden")
        parent = f"c{i}"
    compare(content, read(t, name), "ours at the end of the chain")
    compare(content, exported(t, "c19"), "librbd at the end of the chain")


@test()
def conversion_of_a_clone_copies_only_what_exists(t):
    golden(t, [], POOL)
    name = clone(t, ["--rbd-default-clone-format", "2"], POOL, POOL)
    ours, c = (cell.run("qemu-img", "map", "--output=json", name, cwd=t.work) for cell in (t.cell, c_cell(t)))
    check(ours.status == 0 and ours.out == c.out, f"ours:\n{ours}\nC driver:\n{c}")


@test()
def discarded_and_cut_parts_of_a_clone_stay_zero(t):
    content = golden(t, [], POOL)
    name = clone(t, ["--rbd-default-clone-format", "2"], POOL, POOL)
    t.io(name, f"discard -q 0 {4 * MIB}")
    t.img("resize", "-q", "--shrink", "-f", "raw", name, "8M")
    t.img("resize", "-q", "-f", "raw", name, "9M")
    content = bytes(4 * MIB) + content[4 * MIB : 8 * MIB] + bytes(MIB)
    compare(content, read(t, name), "ours")
    compare(content, exported(t), "librbd")


@test(core=True)
def snapshot_of_a_flattened_clone_is_gone_to_and_deleted(t):
    """Without deep-flatten the snapshots of the clone stay clones."""
    old, new = some_bytes(2 * MIB), some_bytes(2 * MIB, 2)
    ceph = plain(t)
    make(t, "parent", 2 * MIB)
    fill(t, old, where="parent")
    ceph.rbd("snap", "create", "--no-progress", f"{spec(t, 'parent')}@golden")
    name = clone(t, ["--rbd-default-clone-format", "1", "--image-feature", "layering"], POOL, POOL)
    ceph.rbd("snap", "create", "--no-progress", f"{spec(t)}@old")
    ceph.rbd("flatten", "--no-progress", spec(t))
    fill(t, new)
    compare(old, read(t, url(t, "a@old")), "ours at the old snapshot")
    snapshot(t, "-a", "old", name)
    compare(old, read(t, name), "ours after going back")
    compare(old, exported(t), "librbd after going back")
    snapshot(t, "-d", "old", name)
    # Nothing is registered with the parent any more.
    ceph.rbd("snap", "unprotect", f"{spec(t, 'parent')}@golden")


def read_without_grandparent(t, cell, name, content):
    """What an open clone reads after its parent was flattened, and its grandparent removed."""
    ceph, chain = plain(t), [f"{name}-grandparent", f"{name}-parent", name]
    ceph.load(spec(t, chain[0]), content)
    options = ["--rbd-default-clone-format", "2", *features(DEFAULT)]
    for parent, child in itertools.pairwise(chain):
        ceph.rbd("snap", "create", "--no-progress", f"{spec(t, parent)}@golden")
        clone(t, options, POOL, POOL, child, parent)
    with Served(t, name, cell=cell) as client:
        ceph.rbd("flatten", "--no-progress", spec(t, chain[1]))
        ceph.rbd("snap", "purge", "--no-progress", spec(t, chain[0]))
        ceph.rbd("rm", "--no-progress", spec(t, chain[0]))
        return answer(client.read, 0, len(content))


@test()
def open_clone_keeps_its_data_when_its_parent_is_flattened_and_its_grandparent_removed(t):
    """librbd 18 doesn't notice the flatten, and reads zeroes. That is only printed, as Ceph may fix it."""
    content = some_bytes(8 * MIB)
    error, ours = read_without_grandparent(t, t.cell, "ours", content)
    check_equal(error, 0)
    compare(content, ours, "ours")
    error, theirs = read_without_grandparent(t, c_cell(t), "c", content)
    outcomes = {content: "the right data", bytes(len(content)): "only zeroes"}
    t.note(f"C driver: {f'error {error}' if error else outcomes.get(theirs, 'wrong data')}")


def fresh_clone(t, ceph, size, name="a"):
    """A clone of a parent that is full of data, in objects of 64 KiB; the data."""
    content, parent = some_bytes(size, 7), f"{name}-parent"
    make(t, parent, size, "--object-size", "64K", ceph=ceph)
    fill(t, content, where=parent, ceph=ceph)
    ceph.rbd("snap", "create", "--no-progress", f"{spec(t, parent)}@golden")
    ceph.rbd(
        "clone",
        "--rbd-default-clone-format",
        "2",
        "--object-size",
        "64K",
        f"{spec(t, parent)}@golden",
        spec(t, name),
    )
    return content


@test(alone=True)
def first_writes_of_four_threads_agree_with_a_model_while_osds_are_killed(t):
    ceph, size = t.clusters.killable(), 4 * MIB
    content = fresh_clone(t, ceph, size)
    mix = Mix(5, size // UNIT, kinds="wwwwwwrrz")
    mix.data = {unit: content[unit * UNIT :][:UNIT] for unit in mix.data}

    def kill_osds():
        for number in (0, 1, 2):
            ceph.kill_osd(number)
            ceph.start_osd(number)
            ceph.wait_clean()

    with guest(t, 4) as machine:
        disk = attach(t, machine, ceph=ceph)
        storm({disk: mix}, 50)
        with Chaos(kill_osds) as done:
            while not done.is_set():
                storm({disk: mix}, 50)
        storm({disk: mix}, 300)
    t.note(f"{mix.done} requests")
    compare(mix.image(size), exported(t, ceph=ceph), "what librbd reads")
    compare(content, exported(t, "a-parent@golden", ceph=ceph), "the parent")


@test(core=True)
def first_writes_in_flight_when_the_client_is_killed_are_whole_or_not_there(t):
    """Each block is the parent's, or what was written; what was acknowledged is there."""
    ceph, size, block = plain(t), 4 * MIB, 4096
    for round_ in range(4):
        name = f"a{round_}"
        content = fresh_clone(t, ceph, size, name)
        order = random.Random(round_).sample(range(size // block), size // block)
        new = {at: some_bytes(block, at + 1) for at in order}
        written, sent = set(), {}
        served = Served(t, name)
        with served.client as client:
            # No flush: what was acknowledged is durable all the same with cache=none.
            for at in order:
                sent[client.submit(WRITE, at * block, data=new[at])] = at
                while client.in_flight > 16:
                    handle, code, _ = client.receive()
                    check(code == 0, f"a write failed with {code}")
                    written.add(sent[handle])
                if len(written) > 40 * (round_ + 1):
                    break
            served.daemon.kill()
        found = exported(t, name)
        for at in range(size // block):
            data, old = found[at * block :][:block], content[at * block :][:block]
            wanted = [new[at]] if at in written else [old, new[at]] if at in sent.values() else [old]
            check(data in wanted, f"round {round_}: block {at} is neither the parent's nor what was written")


@test(core=True)
def snapshots_in_the_trash_go_with_the_last_snapshot_that_needs_them(t):
    """Without deep-flatten the snapshots of a flattened clone keep its parent."""
    ceph, shallow = plain(t), features(("layering", "exclusive-lock", "object-map", "fast-diff"))
    ceph.load(spec(t, "a"), some_bytes(MIB))
    for parent, child in ("ab", "bc"):
        ceph.rbd("snap", "create", "--no-progress", spec(t, parent) + "@s")
        ceph.rbd("clone", "--rbd-default-clone-format", "2", *shallow, spec(t, parent) + "@s", spec(t, child))
    ceph.rbd("snap", "create", "--no-progress", spec(t, "c") + "@s")
    for parent, child in ("bc", "ab"):
        ceph.rbd("flatten", "--no-progress", spec(t, child))
        ceph.rbd("snap", "rm", "--no-progress", spec(t, parent) + "@s")

    def left():
        return [len(ceph.rbd_json("snap", "ls", "--all", spec(t, name))) for name in "abc"]

    check(left() == [1, 1, 1], left())
    snapshot(t, "-d", "s", url(t, "c"))
    check(left() == [0, 0, 0], left())
