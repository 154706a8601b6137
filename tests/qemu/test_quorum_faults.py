# SPDX-License-Identifier: GPL-2.0-or-later
"""A quorum over qemu-nbd servers of which several fail at once, or lose their caches: no good data is overwritten."""

import contextlib
import errno

from lib.harness import Skip, check, check_equal, test, wait_for
from lib.nbd import Client
from lib.nbd_server import Server
from lib.qmp import Daemon
from lib.quorum import answer, is_self, quorum_node

MIB = 1 << 20
NEW = b"n" * 4096
FIFO = {"read-pattern": "fifo"}
REPAIRS = {"rewrite-corrupted": True}


@contextlib.contextmanager
def cluster(t, names, size=4 * MIB, variables=None, **more):
    """A daemon, and a server for each name."""
    if is_self():
        raise Skip("the C driver heals no child")
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(Server(t, name, size, **more)) for name in names]
        yield stack.enter_context(Daemon(t.cell, t.work, variables=variables)), *servers


def guest_of(t, daemon):
    return Client(t.work, daemon.export("q"), "q")


def children(daemon):
    """The report of each child, by the name of its node."""
    return {child["node-name"]: child for child in daemon.command("qom-get", path="/quorum/q", property="children")}


def resync(daemon, value):
    daemon.command("qom-set", path="/quorum/q", property="resync", value=value)


def wait_for_message(daemon, text):
    wait_for(lambda: text in daemon.output(), 120, f"the message '{text}'")


def wait_until_in_sync(daemon):
    wait_for(lambda: all(child["state"] == "in-sync" for child in children(daemon).values()), 120, "the resync")


def fill(guest, data):
    for at in range(0, len(data), MIB):
        guest.write(at, data[at:at + MIB])
    guest.flush()


@test()
def target_that_crashes_after_its_source_has_failed_does_not_overwrite_the_source(t):
    data = b"d" * 48 * MIB
    with cluster(t, "ab", 64 * MIB, image_format="qcow2") as (daemon, a, b):
        daemon.raw("object-add", {"qom-type": "throttle-group", "id": "slow", "limits": {"bps-write": 16 * MIB}})
        slow = {"driver": "throttle", "node-name": "slow-a", "throttle-group": "slow", "file": a.node()}
        daemon.add(quorum_node([slow, b.node()], 1, **FIFO))
        with guest_of(t, daemon) as guest:
            a.kill()
            fill(guest, data)
            a.start()
            wait_for(lambda: children(daemon)["slow-a"]["copied-bytes"] >= 8 * MIB, 120, "a part of the resync")
            b.kill()
            guest.write(60 * MIB, NEW)
            wait_for_message(daemon, "is degraded: children.1 (node 'b')")
            a.kill()
            check(answer(guest.flush)[0] != 0, "a flush without any server has succeeded")
            a.start()
            b.start()
            wait_for(lambda: all(child["state"] in ("in-sync", "stale") for child in children(daemon).values()), 120, "the resync")
            check(all(guest.read(at, MIB) == data[:MIB] for at in range(0, len(data), MIB)), "the guest reads other data")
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
        daemon.add(blank.node())
        resync(daemon, "new:n")
        daemon.raw("x-blockdev-change", {"parent": "q", "node": "n"})
        with guest_of(t, daemon) as guest:
            check_equal(answer(guest.read, 0, MIB)[0], errno.EIO)
            wait_for_message(daemon, "can't get")
            check_equal(answer(guest.read, 0, MIB)[0], errno.EIO)
            check(a.content().startswith(data), "the good child was overwritten")
            resync(daemon, "c")
            wait_until_in_sync(daemon)
            check(guest.read(0, len(data)) == data, "the guest reads other data")
        check(a.content() == c.content() == blank.content(), "the images differ")
