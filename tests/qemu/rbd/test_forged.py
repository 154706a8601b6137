# SPDX-License-Identifier: GPL-2.0-or-later
"""Another client of the pool forges an image's metadata: errors name the value, and QEMU stays small and can
be ended."""

import os
import signal
import struct

from lib.harness import check, check_equal, test
from lib.nbd import NbdError
from lib.qmp import Daemon, QmpError
from lib.rbd import MIB, POOL, Served, info, make, node, plain, spec

JOURNALED = ("layering", "exclusive-lock", "journaling")
MIGRATING = 0x200


def u64(number):
    return struct.pack("<Q", number)


def text(data):
    return struct.pack("<I", len(data)) + data


def versioned(version, members):
    return bytes([version, 1]) + text(members)


def check_write_fails(client, *parts):
    try:
        client.write(0, b"y" * 512)
    except NbdError:
        check(all(part in client.daemon.output() for part in parts), client.daemon.output())
    else:
        check(False, "the write succeeds")


def refusal(t, name="a"):
    """Why the image is not opened for writing; None if it is."""
    with Daemon(t.cell, t.work) as daemon:
        try:
            daemon.add(node(t, name))
        except QmpError as error:
            return str(error)
    return None


@test(core=True)
def migration_from_the_image_itself_is_an_error_of_a_running_node(t):
    make(t, "a", 4 * MIB, wanted=("layering",))
    image = info(t)["id"].encode()
    pool = next(
        int(line.split()[0])
        for line in plain(t).cli("osd", "lspools").splitlines()
        if line.split()[1] == POOL
    )
    header, size = f"rbd_header.{image.decode()}", 512 << 40
    record = versioned(
        3,
        b"\2"
        + u64(pool)
        + text(b"")
        + text(b"a")
        + text(image)
        + text(b"")
        + u64(size)
        + b"\0\0\2"
        + text(b"")
        + b"\0"
        + text(b""),
    )
    with Served(t, cache={"direct": True}) as client:
        client.write(0, b"x" * 512)
        before = client.daemon.memory("VmHWM")
        plain(t).update_omap(
            POOL, header, {"size": u64(size), "features": u64(1 | MIGRATING), "migration": record}
        )
        plain(t).rados("-p", POOL, "notify", header, "changed")
        check_write_fails(client, f"the parent image '{t.image('a')}'", "leads back to it")
        check_equal(client.read(0, 512), b"x" * 512)
        growth = client.daemon.memory("VmHWM") - before
        t.note(f"QEMU has grown by {growth >> 10} MiB")
        check(growth < 200 << 10, f"{growth} KiB")


@test()
def journal_whose_active_set_is_far_ahead_stops_only_writes(t):
    make(t, "a", 4 * MIB, wanted=JOURNALED)
    plain(t).set_omap(POOL, f"journal.{info(t)['id']}", "active_set", u64(1 << 40))
    served = Served(t, cache={"direct": True})
    with served.daemon, served.client as client:
        client.daemon = served.daemon
        check_equal(client.read(0, 512), bytes(512))
        check_write_fails(client, f"its active set is {1 << 40}")
        os.kill(served.daemon.pid, signal.SIGTERM)
        check_equal(served.daemon.wait(), 0)


@test()
def newest_of_many_tags_says_whether_the_image_is_primary(t):
    make(t, "a", 4 * MIB, wanted=JOURNALED)
    journal = f"journal.{info(t)['id']}"

    def store(tags):
        """Each tag is an id, and the cluster that owns the image; b"" is this one."""
        values = {
            f"tag_{number:016x}": versioned(
                1, u64(tag) + u64(0) + text(text(owner) + text(b"") + b"\0" + u64(number) + u64(0))
            )
            for number, (tag, owner) in enumerate(tags)
        }
        plain(t).update_omap(POOL, journal, {**values, "next_tag_tid": u64(len(tags))})

    store([(tag, b"" if tag < 199 else b"other") for tag in range(200)])
    check("not primary" in (refusal(t) or ""), refusal(t))
    store([(tag, b"other" if tag < 199 else b"") for tag in range(200)])
    with Served(t, cache={"direct": True}) as client:
        client.write(0, b"x" * 512)
    # The page behind the last tag of the first page is the first page again.
    store([(0, b"")] * 201)
    with Served(t, cache={"direct": True}) as client:
        check_write_fails(client, "it has no tag before the next one, 201")


@test()
def name_of_a_parent_cannot_forge_a_line_of_the_log(t):
    make(t, "parent", 4 * MIB)
    plain(t).rbd("snap", "create", "--no-progress", f"{spec(t, 'parent')}@s")
    plain(t).rbd("clone", "--rbd-default-clone-format", "2", f"{spec(t, 'parent')}@s", spec(t))
    parent = info(t, "parent")["id"]
    plain(t).set_omap(POOL, "rbd_directory", f"id_{parent}", text(b"x\nqemu: \x1b[2J"))
    plain(t).set_omap(POOL, f"rbd_header.{parent}", "order", b"\xff")
    error = refusal(t)
    check(error and r"'x\nqemu: \u{1b}[2J'" in error, error)
