# SPDX-License-Identifier: GPL-2.0-or-later
"""A quorum over qemu-nbd servers of which several fail at once, or lose their caches: no good data is
overwritten."""

import contextlib
import errno

from lib.harness import Skip, check, check_equal, test, wait_for
from lib.nbd import Client
from lib.nbd_server import Server
from lib.qmp import Daemon, QmpError
from lib.quorum import answer, is_self, quorum_node, raw_children
from .test_children import finish

MIB = 1 << 20
NEW = b"n" * 4096
FIFO = {"read-pattern": "fifo"}
REPAIRS = {"rewrite-corrupted": True}


@contextlib.contextmanager
def cluster(t, names, size=4 * MIB, variables=None, program=Daemon, **more):
    """A daemon, and a server for each name."""
    if is_self():
        raise Skip("the C driver heals no child")
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(Server(t, name, size, **more)) for name in names]
        yield stack.enter_context(program(t.cell, t.work, variables=variables)), *servers


def guest_of(t, daemon):
    return Client(t.work, daemon.export("q"), "q")


def children(daemon):
    """The report of each child, by the name of its node."""
    return {
        child["node-name"]: child
        for child in daemon.command("qom-get", path="/quorum/q", property="children")
    }


def states(daemon):
    return {name: child["state"] for name, child in children(daemon).items()}


def add_blank(daemon, server):
    node = server.node()
    daemon.add(node)
    resync(daemon, f"new:{node['node-name']}")
    daemon.raw("x-blockdev-change", {"parent": "q", "node": node["node-name"]})


def set_speed(daemon, speed):
    daemon.command("qom-set", path="/quorum/q", property="resync-speed", value=speed)


def resync(daemon, value):
    daemon.command("qom-set", path="/quorum/q", property="resync", value=value)


def wait_for_message(daemon, text):
    wait_for(lambda: text in daemon.output(), 120, f"the message '{text}'")


def wait_until_in_sync(daemon):
    wait_for(lambda: set(states(daemon).values()) == {"assumed-equal"}, 120, "the resync")


def fill(guest, data):
    for at in range(0, len(data), MIB):
        guest.write(at, data[at : at + MIB])
    guest.flush()


@test()
def target_that_crashes_after_its_source_has_failed_does_not_overwrite_the_source(t):
    data = b"d" * 48 * MIB
    with cluster(t, "ab", 64 * MIB, image_format="qcow2") as (daemon, a, b):
        daemon.add(quorum_node([a.node(), b.node()], 1, **FIFO))
        set_speed(daemon, 16 * MIB)
        with guest_of(t, daemon) as guest:
            a.kill()
            fill(guest, data)
            a.start()
            wait_for(lambda: children(daemon)["a"]["copied-bytes"] >= 8 * MIB, 120, "a part of the resync")
            b.kill()
            guest.write(60 * MIB, NEW)
            wait_for_message(daemon, "is degraded: children.1 (node 'b')")
            a.kill()
            check(answer(guest.flush)[0] != 0, "a flush without any server has succeeded")
            a.start()
            b.start()
            wait_for(lambda: set(states(daemon).values()) <= {"assumed-equal", "stale"}, 120, "the resync")
            check(
                all(guest.read(at, MIB) == data[:MIB] for at in range(0, len(data), MIB)),
                "the guest reads other data",
            )
        check(a.content().startswith(data) and b.content().startswith(data), "an image lacks flushed data")


@test(core=True)
def blank_disk_and_a_stale_child_do_not_outvote_the_good_one(t):
    data = b"d" * 2 * MIB
    with cluster(t, "abcn") as (daemon, a, b, c, blank):
        node = quorum_node([a.node(), b.node(), c.node()], 2, **REPAIRS)
        daemon.add(node)
        with guest_of(t, daemon) as guest:
            c.kill()
            fill(guest, data)
        daemon.unexport("q")
        # The next open doesn't know that c is stale.
        daemon.remove("q")
        c.start()
        daemon.add(node)
        b.kill()
        daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.1"})
        add_blank(daemon, blank)
        with guest_of(t, daemon) as guest:
            check_equal(answer(guest.read, 0, MIB)[0], errno.EIO)
            wait_for_message(daemon, "can't get")
            check_equal(answer(guest.read, 0, MIB)[0], errno.EIO)
            check(a.content().startswith(data), "the good child was overwritten")
            resync(daemon, "c")
            wait_until_in_sync(daemon)
            check(guest.read(0, len(data)) == data, "the guest reads other data")
        check(a.content() == c.content() == blank.content(), "the images differ")


# --- servers that lose their caches -------------------------------------------------------------------------


@test(core=True)
def crash_of_a_server_is_noticed_by_a_read(t):
    with cluster(t, "ab", image_format="qcow2") as (daemon, a, b):
        daemon.add(quorum_node([a.node(), b.node()], 1, **FIFO))
        with guest_of(t, daemon) as guest:
            guest.write(0, NEW)
            a.kill()
            a.start()
            for _ in range(3):
                guest.read(MIB, 4096)
            guest.flush()
            check(guest.read(0, 4096) == NEW, "a flushed write is lost")
            wait_for_message(daemon, "is whole again")
        check(a.content().startswith(NEW), "the first server lacks the write")


@test()
def crash_is_noticed_of_a_server_that_a_mirror_has_put_in_the_place_of_a_file(t):
    with cluster(t, "n", image_format="qcow2") as (daemon, server):
        for child in (*raw_children(t, 2, 4 * MIB), server.node()):
            daemon.add(child)
        daemon.add(quorum_node(["c0", "c1"], 1, **FIFO))
        daemon.raw(
            "blockdev-mirror", {"job-id": "m", "device": "q", "target": "n", "sync": "full", "replaces": "c0"}
        )
        finish(daemon)
        with guest_of(t, daemon) as guest:
            guest.write(MIB, NEW)
            server.kill()
            server.start()
            for _ in range(3):
                guest.read(0, 4096)
            guest.flush()
            wait_for_message(daemon, "is whole again")
            check(guest.read(MIB, 4096) == NEW, "a flushed write is lost")


@test()
def qcow2_children_that_fill_their_exports_lose_no_earlier_write(t):
    t.img("create", "-f", "qcow2", t.path("empty"), "64M")
    with open(t.path("empty"), "rb") as file:
        empty = file.read()
    with cluster(t, "abc", MIB, content=empty) as (daemon, *servers):
        daemon.add(quorum_node([{"driver": "qcow2", "file": server.node()} for server in servers], 2))
        with guest_of(t, daemon) as guest:
            errors = [answer(guest.write, index << 16, NEW)[0] for index in range(16)]
            check(not errors[0] and errors[-1], errors)
            guest.flush()
            check(guest.read(0, 4096) == NEW, "a flushed write is lost")


@test()
def reconnect_delay_is_warned_of(t):
    with cluster(t, "abc") as (daemon, a, b, c):
        raw = {"driver": "raw", "node-name": "raw-c", "file": {**c.node(), "reconnect-delay": 1}}
        daemon.add(
            quorum_node([{**a.node(), "reconnect-delay": 5}, {**b.node(), "reconnect-delay": 0}, raw], 2)
        )
        warned = [
            name
            for name in ("a", "b", "raw-c")
            if f"(node '{name}') has a reconnect-delay" in daemon.output()
        ]
        check_equal(warned, ["a", "raw-c"])
        daemon.remove("q")
        child = (
            "children.0.driver=nbd,children.0.server.type=inet,children.0.server.host=127.0.0.1,"
            "children.0.reconnect-delay=5"
        )
        options = (
            f"driver=quorum,vote-threshold=1,{child},children.0.server.port={a.node()['server']['port']}"
        )
        check(
            "has a reconnect-delay"
            in t.io(options, "read 0 512", options=("--image-opts",), quiet=False).err,
            "no warning",
        )


@test()
def failed_write_leaves_the_old_or_the_new_data(t):
    with cluster(t, "abc") as (daemon, a, b, c):
        daemon.add(quorum_node([a.node(), b.node(), c.node()], 2, **REPAIRS))
        with guest_of(t, daemon) as guest:
            c.kill()
            guest.write(0, NEW)
            b.kill()
            check_equal(
                (answer(guest.flush)[0], answer(guest.write, 0, b"f" * 512)[0]), (errno.EIO, errno.EIO)
            )
            b.start()
            wait_for(lambda: states(daemon)["b"] == "assumed-equal", 120, "the second server")
            c.start()
            wait_until_in_sync(daemon)
            check(guest.read(0, 4096) in (NEW, b"f" * 512 + NEW[512:]), "the guest reads other data")
        check(a.content() == b.content() == c.content(), "the images differ")


# --- replacing a disk ---------------------------------------------------------------------------------------


@test(core=True)
def only_source_of_a_blank_disk_is_not_removed_before_the_resync_has_ended(t):
    data = b"d" * 4 * MIB
    with cluster(t, "a", content=data) as (daemon, a), Server(t, "n", len(data)) as blank:
        daemon.add(quorum_node([a.node()], 1, **FIFO))
        set_speed(daemon, 65536)
        check_equal(daemon.command("qom-get", path="/quorum/q", property="resync-speed"), 65536)
        add_blank(daemon, blank)
        try:
            daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.0"})
            check(False, "the only source was removed")
        except QmpError as error:
            check("wait for the resync" in str(error), error)
        set_speed(daemon, 0)
        wait_for_message(daemon, "is whole again")
        daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.0"})
        check_equal(states(daemon), {"n": "assumed-equal"})
        check(blank.content() == data, "the new disk lacks data")


@test()
def unreadable_sector_of_the_source_keeps_only_itself_from_being_copied(t):
    data = b"d" * 4 * MIB
    with cluster(t, "a", content=data) as (daemon, a), Server(t, "n", len(data)) as blank:
        a.kill()
        a.start(bad_sector=2100)
        daemon.add(quorum_node([a.node()], 1, **FIFO))
        add_blank(daemon, blank)
        wait_for(lambda: children(daemon)["n"]["missing-bytes"] == 512, 120, "the rest of the resync")
        wait_for_message(daemon, f"can't get 512 bytes at offset {2100 * 512}")
        check(
            blank.content() == data[: 2100 * 512] + bytes(512) + data[2101 * 512 :],
            "the new disk has other data",
        )


@test()
def two_of_three_is_read_with_one_source_while_a_blank_disk_is_filled(t):
    data = b"d" * 4 * MIB
    with cluster(t, "ab", content=data) as (daemon, a, b), Server(t, "n", len(data)) as blank:
        daemon.add(quorum_node([a.node(), b.node()], 2, **REPAIRS))
        b.kill()
        add_blank(daemon, blank)
        with guest_of(t, daemon) as guest:
            check(guest.read_all() == data, "the guest reads other data")
            wait_for_message(daemon, "remove a child that is lost for good")
            check(blank.content() == bytes(len(data)), "one of two sources was enough for a copy")
            daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.1"})
            wait_for_message(daemon, "is whole again")
        check_equal(states(daemon), {"a": "assumed-equal", "n": "assumed-equal"})
        check(blank.content() == data, "the new disk lacks data")


# --- the status ---------------------------------------------------------------------------------------------


@test()
def status_shows_a_dead_server_while_the_guest_only_reads_and_after_its_removal(t):
    with cluster(t, "ab") as (daemon, a, b):
        daemon.add(quorum_node([a.node(), b.node()], 1, **FIFO))
        with guest_of(t, daemon) as guest:
            a.kill()
            guest.read(0, 4096)
            wait_for_message(daemon, "is degraded: children.0 (node 'a') has failed")
            check_equal(states(daemon), {"a": "failed", "b": "assumed-equal"})
            daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.0"})
            check_equal(states(daemon), {"a": "removed", "b": "assumed-equal"})
        check("in sync again" not in daemon.output(), daemon.output())
