# SPDX-License-Identifier: GPL-2.0-or-later
"""A quorum over qemu-nbd servers that die and come back: the guest goes on, and the quorum heals itself."""

import contextlib
import random
import time

from lib.harness import Skip, check, check_equal, test, wait_for
from lib.nbd import WRITE, Client
from lib.nbd_server import Server
from lib.qmp import Daemon
from lib.quorum import is_self, quorum_node, raw_children

MIB = 1 << 20
OLD, NEW = b"o" * 4096, b"n" * 4096
FIFO = {"read-pattern": "fifo"}


def ours(t):
    if is_self():
        raise Skip("the C driver heals no child")
    return t.cell


@contextlib.contextmanager
def servers(t, names, size=4 * MIB):
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(Server(t, name, size, OLD)) for name in names]


def children(daemon):
    """The report of each child, by the name of its node."""
    return {
        child["node-name"]: child
        for child in daemon.command("qom-get", path="/quorum/q", property="children")
    }


def states(daemon):
    return {name: child["state"] for name, child in children(daemon).items()}


def wait_until_whole(daemon, times=1):
    wait_for(
        lambda: (
            daemon.output().count("is whole again") >= times
            and set(states(daemon).values()) == {"assumed-equal"}
        ),
        60,
        "the resync",
    )


def check_equal_images(all_servers):
    check(len({server.content() for server in all_servers}) == 1, "the images differ")


def client_of(t, daemon):
    return Client(t.work, daemon.export("q"), "q")


# --- the resync ---------------------------------------------------------------------------------------------


@test(core=True)
def server_that_has_missed_4_kib_gets_little_more_within_seconds(t):
    with servers(t, "abc", 256 * MIB) as (a, b, c), Daemon(ours(t), t.work) as daemon:
        daemon.add(quorum_node([a.node(), b.node(), c.node()], 2))
        with client_of(t, daemon) as client:
            client.write(100 * MIB, b"f" * 4 * MIB)
            client.flush()
            b.kill()
            client.write(0, NEW)
            client.flush()
            wait_for(
                lambda: "is degraded: children.1 (node 'b') has failed" in daemon.output(), 30, "the warning"
            )
            report = children(daemon)["b"]
            check(
                (report["child"], report["state"], report["missing-bytes"]) == ("children.1", "failed", 4096),
                report,
            )
            b.start()
            begin = time.monotonic()
            wait_until_whole(daemon)
            took, copied = time.monotonic() - begin, children(daemon)["b"]["copied-bytes"]
            t.note(f"{copied} bytes copied, whole {took:.2f} s after the server's return")
            check(copied <= MIB and took < 5, f"{copied} bytes in {took:.1f} s")
            a.kill()
            check(client.read(0, 4096) == NEW, "the data")
        check(daemon.quit() == 0, daemon.output())


@test()
def resync_in_an_iothread_goes_on_beside_writes_and_drains(t):
    rng = random.Random(31)
    with (
        servers(t, "abc", 16 * MIB) as (a, b, c),
        Daemon(ours(t), t.work, "--object", "iothread,id=io") as daemon,
    ):
        expected = bytearray(rng.randbytes(16 * MIB))
        for server in (a, b):
            with open(server.path, "r+b") as file:
                file.write(expected)
        daemon.add(quorum_node([a.node(), b.node(), c.node()], 2))
        daemon.command("qom-set", path="/quorum/q", property="resync", value="c")
        daemon.raw("nbd-server-start", {"addr": {"type": "unix", "data": {"path": "export"}}})
        daemon.raw(
            "block-export-add",
            {"type": "nbd", "id": "e", "node-name": "q", "writable": True, "iothread": "io"},
        )
        with Client(t.work, "export", "q") as client:
            end = time.monotonic() + 120
            while states(daemon)["c"] != "assumed-equal":
                check(time.monotonic() < end, children(daemon))
                for place in rng.sample(range(256), 8):
                    at, data = place * 65536 + rng.randrange(30000), rng.randbytes(rng.randrange(1, 30000))
                    expected[at : at + len(data)] = data
                    client.submit(WRITE, at, data=data)
                # A change of the block graph drains all nodes.
                daemon.add({"driver": "raw", "node-name": "other", "file": {"driver": "null-co"}})
                daemon.remove("other")
                while client.in_flight:
                    check(client.receive()[1] == 0, "a write fails")
            if t.cell.version < (10, 0):
                # QEMU 7.2 aborts when the client of an export in an iothread disconnects.
                daemon.kill()
        check(all(server.content() == expected for server in (a, b, c)), "the images")
        check(t.cell.version < (10, 0) or daemon.quit() == 0, daemon.output())


# --- staleness survives -------------------------------------------------------------------------------------


def miss_a_write(t, daemon, server):
    """The server is dead when this returns, and the quorum has no user."""
    with client_of(t, daemon) as client:
        server.kill()
        client.write(0, NEW)
        client.flush()
    daemon.unexport("q")


@test(core=True)
def stale_server_that_is_removed_and_added_again_is_resynced(t):
    with servers(t, "ab") as (a, b), Daemon(ours(t), t.work) as daemon:
        daemon.add(quorum_node([a.node(), b.node()], 1, **FIFO))
        miss_a_write(t, daemon, a)
        daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.0"})
        a.start()
        daemon.add(a.node())
        daemon.raw("x-blockdev-change", {"parent": "q", "node": "a"})
        # The quorum has no user that writes.
        wait_for(lambda: states(daemon)["a"] == "assumed-equal", 60, "the resync")
        b.kill()
        with client_of(t, daemon) as client:
            check(client.read(0, 4096) == NEW, "the old data is back")


@test()
def close_with_a_stale_server_warns(t):
    with servers(t, "ab") as (a, b), Daemon(ours(t), t.work) as daemon:
        daemon.add(quorum_node([a.node(), b.node()], 1, **FIFO))
        miss_a_write(t, daemon, a)
        daemon.remove("q")
        check("children.0 (node 'a') lacks 4096 bytes at the close" in daemon.output(), daemon.output())
        check(daemon.quit() == 1, daemon.output())


# --- the manual's checks ------------------------------------------------------------------------------------


def damage(t, number):
    with open(t.path(f"child{number}"), "r+b") as file:
        file.seek(MIB // 2)
        file.write(b"x")


def image(t, name):
    with open(t.path(name), "rb") as file:
        return file.read()


def documented_scrub(daemon, client):
    """The counts of a scrub beside writes: differing, repaired, undecided and unchecked bytes."""
    scrub = {"path": "/quorum/q", "property": "scrub"}
    daemon.command("qom-set", **scrub, value="repair")

    def has_finished():
        client.write(0, NEW)
        return daemon.command("qom-get", **scrub)["state"] == "finished"

    wait_for(has_finished, 60, "the scrub")
    report = daemon.command("qom-get", **scrub)
    check_equal((report["offset"], report["length"]), (MIB, MIB))
    return [report[f"{count}-bytes"] for count in ("differing", "repaired", "undecided", "unchecked")]


@test(core=True)
def documented_scrub_repairs_a_child_beside_a_guest(t):
    with Daemon(ours(t), t.work) as daemon:
        daemon.add(quorum_node(raw_children(t, 3), 2))
        damage(t, 1)
        with client_of(t, daemon) as client:
            check_equal(documented_scrub(daemon, client), [512, 512, 0, 0])
        check_equal(daemon.wait_event("QUORUM_REPORT_BAD")["node-name"], "c1")
        check("512 bytes differ, 512 were repaired" in daemon.output(), daemon.output())
        check(image(t, "child0") == image(t, "child1") == image(t, "child2"), "the children differ")


@test()
def documented_scrub_and_resync_of_two_children_work_beside_a_guest(t):
    with Daemon(ours(t), t.work) as daemon:
        daemon.add(
            quorum_node(
                [{**child, "node-name": name} for child, name in zip(raw_children(t, 2), "ab")], 1, **FIFO
            )
        )
        damage(t, 1)
        with client_of(t, daemon) as client:
            check_equal(documented_scrub(daemon, client), [512, 0, 512, 0])
            daemon.command("qom-set", path="/quorum/q", property="resync", value="b")
            wait_until_whole(daemon)
        check(image(t, "child0") == image(t, "child1") == NEW + bytes(MIB - 4096), "the children")
