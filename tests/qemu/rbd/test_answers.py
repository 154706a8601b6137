# SPDX-License-Identifier: GPL-2.0-or-later
"""The owner of the lock answers the rbd command as librbd does: in namespaces, and with deleted or copied
pools. The C driver confirms the expected results."""

import contextlib
import errno

from lib.harness import cases, check, check_equal, test
from lib.model import compare
from lib.nbd import NO_HOLE, READ
from lib.rbd import MIB, POOL, SPACE, Served, c_cell, make, plain, spec
from lib.rbd_lock import DEFAULT, check_map
from lib.rbd_operator import Tool

JOURNALED = (*DEFAULT, "journaling")
BLOCK = b"\x5a" * 4096


def delete_pool(t, name):
    plain(t).command("osd pool rm", pool=name, pool2=name, yes_i_really_really_mean_it=True)


@contextlib.contextmanager
def new_pool(t):
    name = t.image("pool")
    plain(t).command("osd pool create", pool=name, pg_num=1)
    try:
        yield name
    finally:
        delete_pool(t, name)


@contextlib.contextmanager
def owner(t, cell, pool=POOL):
    """A client of the image "a", which keeps the lock throughout."""
    with Served(t, pool=pool, cell=cell) as client:
        client.write(0, BLOCK)
        client.flush()
        before = plain(t).rbd_json("lock", "ls", spec(t, pool=pool))
        yield client
        check_equal(plain(t).rbd_json("lock", "ls", spec(t, pool=pool)), before)


def answers(t, status, *words):
    done = Tool(t, *words).wait()
    check(done.status == status, done)


def kinds(t, image):
    """The namespaces of an image's snapshots."""
    return [one["namespace"]["type"] for one in plain(t).rbd_json("snap", "ls", "--all", image)]


def clone(t, snapshot, version, pool=POOL, name="clone"):
    plain(t).rbd("clone", "--rbd-default-clone-format", str(version), snapshot, spec(t, name, pool))


def old_clone_in_a_namespace(t, cell):
    pool = f"{POOL}/{SPACE}"
    snapshot = f"{spec(t, pool=pool)}@s"
    make(t, pool=pool, wanted=JOURNALED)
    with owner(t, cell, pool):
        answers(t, 0, "snap", "create", snapshot)
        answers(t, 0, "snap", "protect", snapshot)
        clone(t, snapshot, 1, pool)
        answers(t, errno.EBUSY, "snap", "unprotect", snapshot)
        answers(t, errno.EBUSY, "snap", "rm", snapshot)
        answers(t, 0, "flatten", spec(t, "clone", pool))
        answers(t, 0, "snap", "unprotect", snapshot)


def clones_in_a_deleted_pool(t, cell):
    make(t, wanted=DEFAULT)
    with owner(t, cell):
        with new_pool(t) as pool:
            for name in ("lost", "mixed"):
                answers(t, 0, "snap", "create", f"{spec(t)}@{name}")
                clone(t, f"{spec(t)}@{name}", 2, pool, name)
            clone(t, f"{spec(t)}@mixed", 2)
            answers(t, 0, "snap", "create", f"{spec(t)}@early")
            clone(t, f"{spec(t)}@early", 2, pool, "early")
            answers(t, 0, "snap", "rm", f"{spec(t)}@early")
            check_equal(kinds(t, spec(t)), ["user", "user", "trash"])
        # A new snapshot gives the owner the newest OSD map.
        answers(t, 0, "snap", "create", f"{spec(t)}@new")
        early = plain(t).rbd_json("snap", "ls", "--all", spec(t))[2]["id"]
        answers(t, 0, "snap", "rm", "--snap-id", str(early), spec(t))
        for name in ("lost", "mixed"):
            answers(t, 0, "snap", "rm", f"{spec(t)}@{name}")
        check_equal(kinds(t, spec(t)), ["trash", "user"])
        answers(t, 0, "rm", spec(t, "clone"))
        check_equal(kinds(t, spec(t)), ["user"])


def snapshot_in_the_trash_with_a_clone(t, cell):
    make(t, wanted=JOURNALED)
    with owner(t, cell) as client:
        answers(t, 0, "snap", "create", f"{spec(t)}@s")
        (snapshot,) = plain(t).rbd_json("snap", "ls", spec(t))
        clone(t, f"{spec(t)}@s", 2)
        answers(t, 0, "snap", "rm", f"{spec(t)}@s")
        answers(t, errno.EBUSY, "snap", "rm", "--snap-id", str(snapshot["id"]), spec(t))
        check_equal(kinds(t, spec(t)), ["trash"])
        client.write(0, BLOCK)


def snapshot_in_a_copied_pool(t, cell):
    ceph, original = plain(t), t.image("original")
    ceph.command("osd pool create", pool=original, pg_num=1)
    with new_pool(t) as pool:
        make(t, pool=original, wanted=DEFAULT)
        # The id of the last one is higher than any that the new pool has given out.
        for name in "123s":
            ceph.rbd("snap", "create", "--no-progress", f"{spec(t, pool=original)}@{name}")
        ceph.rados("cppool", original, pool, "--yes-i-really-mean-it")
        delete_pool(t, original)
        ceph.in_pool(pool, "pool.create_self_managed_snap()")
        with owner(t, cell, pool):
            answers(t, 0, "snap", "rm", f"{spec(t, pool=pool)}@s")
            check_equal(kinds(t, spec(t, pool=pool)), ["user"] * 3)


def snapshots_of_a_deleted_data_pool(t, cell):
    with new_pool(t) as pool:
        make(t, "a", 16 * MIB, "--data-pool", pool, wanted=DEFAULT)
        with Served(t, cell=cell) as client:
            client.write(0, BLOCK)
            for name in "12":
                answers(t, 0, "snap", "create", f"{spec(t)}@{name}")
            delete_pool(t, pool)
            # The owner learns of the deletion.
            client.submit(READ, 0, len(BLOCK))
            client.receive()
            for name in "12":
                answers(t, 0, "snap", "rm", f"{spec(t)}@{name}")
            check_equal(kinds(t, spec(t)), [])


@test(core=True)
def object_map_stays_valid_after_zeroes_past_the_end_of_an_object(t):
    """Not with librbd, whose map is rejected."""
    make(t, wanted=DEFAULT)
    with Served(t) as client:
        for offset in (0, 4 * MIB):
            client.write(offset, BLOCK)
        answers(t, 0, "snap", "create", f"{spec(t)}@s")
        client.zero(MIB, 65536, NO_HOLE)
        client.trim(5 * MIB, 65536)
        compare(BLOCK.ljust(2 * MIB, b"\0"), client.read(0, 2 * MIB), "the image")
    check_map(t, plain(t), spec(t))


@test()
def object_map_stays_valid_after_zeroes_past_the_end_of_a_copyup(t):
    make(t, "parent", wanted=DEFAULT)
    with Served(t, "parent") as client:
        client.write(0, BLOCK)
    answers(t, 0, "snap", "create", spec(t, "parent@s"))
    plain(t).rbd("clone", "--rbd-default-clone-format", "2", spec(t, "parent@s"), spec(t))
    with Served(t) as client:
        answers(t, 0, "snap", "create", f"{spec(t)}@s")
        client.zero(MIB, 65536, NO_HOLE)
        compare(BLOCK.ljust(2 * MIB, b"\0"), client.read(0, 2 * MIB), "the image")
    check_map(t, plain(t), spec(t))


def with_ours(t, case):
    case(t, t.cell)


def with_librbd(t, case):
    case(t, c_cell(t))


def rows(driver, *all_cases):
    return [(f"{case.__name__} {driver.__name__}".replace("_", " "), driver, case) for case in all_cases]


CORE = (old_clone_in_a_namespace,)
OTHERS = (
    clones_in_a_deleted_pool,
    snapshot_in_the_trash_with_a_clone,
    snapshot_in_a_copied_pool,
    snapshots_of_a_deleted_data_pool,
)
cases("rbd/answers", rows(with_ours, *CORE), core=True)
cases("rbd/answers", rows(with_ours, *OTHERS) + rows(with_librbd, *CORE, *OTHERS))
