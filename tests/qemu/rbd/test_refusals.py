# SPDX-License-Identifier: GPL-2.0-or-later
"""Images that we can not use yet, or must not: refused by name and with what to do; read-only where that is
safe."""

from lib.harness import cases, check, check_equal, test
from lib.qmp import Daemon, QmpError
from lib.rbd import MIB, POOL, info, make, node, plain, spec, url


def opens(t, name="a", writable=True):
    """Open it as a node; the error, or None."""
    with Daemon(t.cell, t.work) as daemon:
        try:
            daemon.add(node(t, name, **{"read-only": not writable}))
        except QmpError as error:
            return str(error)
    return None


@test()
def only_the_target_of_a_migration_opens(t):
    make(t, "a", 2 * MIB)
    plain(t).rbd("migration", "prepare", spec(t), spec(t, "b"))
    for writable in (True, False):
        check(opens(t, "a", writable), "the source was opened")
        check_equal(opens(t, "b", writable), None)
    plain(t).rbd("migration", "execute", "--no-progress", spec(t, "b"))
    plain(t).rbd("migration", "commit", "--no-progress", spec(t, "b"))
    check(opens(t, "b") is None, opens(t, "b"))


@test()
def mirrored_copy_is_refused_for_writing(t):
    # A pool of its own: mirroring is switched on for a whole pool.
    pool = "mirrored"
    plain(t).pool(pool)
    plain(t).rbd("mirror", "pool", "enable", pool, "image")
    make(t, "a", 2 * MIB, pool=pool)
    plain(t).rbd("mirror", "image", "enable", spec(t, pool=pool), "snapshot")
    plain(t).rbd("mirror", "image", "demote", spec(t, pool=pool))
    check("non_primary" in "".join(info(t, pool=pool)["features"]).replace("-", "_"), info(t, pool=pool))
    with Daemon(t.cell, t.work) as daemon:
        try:
            daemon.add(node(t, pool=pool))
        except QmpError as error:
            check("promote" in str(error), error)
        else:
            check(False, "it was opened for writing")
        daemon.add(node(t, pool=pool, **{"read-only": True}))
        daemon.add(node(t, pool=pool, node="auto", **{"auto-read-only": True}))
        check(all(entry["ro"] for entry in daemon.command("query-named-block-nodes")), "a node is writable")
    plain(t).rbd("mirror", "image", "promote", "--force", spec(t, pool=pool))


@test()
def feature_bit_that_nobody_knows_is_refused(t):
    make(t, "a", 2 * MIB)
    header = f"rbd_header.{info(t)['id']}"
    features = int.from_bytes(bytes.fromhex(plain(t).omap(POOL, header, "features")), "little")
    plain(t).set_omap(POOL, header, "features", (features | 1 << 50).to_bytes(8, "little"))
    error = opens(t)
    check(error and "know" in error and "0x4000000000000" in error, error)


def damaged(t, what):
    """A header that can not be understood is an error, and nothing is written."""
    make(t, "a", 2 * MIB, *(["--image-format", "1"] if what == "format 1" else []))
    ceph = plain(t)
    if what == "format 1":
        ceph.rados("-p", POOL, "put", f"{t.image('a')}.rbd", "-", stdin=b"wool" * 100)
    elif what == "id":
        ceph.rados("-p", POOL, "put", f"rbd_id.{t.image('a')}", "-", stdin=b"\xff\xff\xff\xffwool")
    elif what == "empty id":
        ceph.rados("-p", POOL, "put", f"rbd_id.{t.image('a')}", "-", stdin=b"")
    elif what == "order":
        ceph.set_omap(POOL, f"rbd_header.{info(t)['id']}", "order", b"\xff")
    elif what == "size":
        ceph.set_omap(POOL, f"rbd_header.{info(t)['id']}", "size", b"\xff" * 8)
    elif what == "no header":
        ceph.rados("-p", POOL, "rm", f"rbd_header.{info(t)['id']}")
    for writable in (True, False):
        error = opens(t, writable=writable)
        check(error, "it was opened")
    check(t.cell.run("qemu-img", "info", url(t), cwd=t.work).status == 1, "qemu-img")


cases(
    "rbd/refusals",
    [
        (f"damage is an error: {what}", damaged, what)
        for what in ("format 1", "id", "empty id", "order", "size", "no header")
    ],
)
