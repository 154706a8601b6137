# SPDX-License-Identifier: GPL-2.0-or-later
"""A fifo over children on other hosts: qemu-nbd servers that are killed and come back."""

from lib.harness import Skip, check, test, wait_for
from lib.nbd import WRITE, Client
from lib.nbd_server import Server
from lib.qmp import Daemon
from lib.quorum import answer, is_self, our_cell, quorum_node

MIB = 1 << 20


def fifo(*servers):
    return quorum_node([server.node() for server in servers], 1, **{"read-pattern": "fifo"})


def read_when_connected(client, offset, length):
    """An NBD child connects again in the background, and fails its requests until then."""
    return wait_for(lambda: answer(client.read, offset, length)[1], 30, f"a read at {offset} that succeeds")


def write_scattered(client, places):
    """Write the second sector of each of the first `places` KiB."""
    for place in range(places):
        client.submit(WRITE, place * 1024 + 512, data=b"w" * 512)
        while client.in_flight > (15 if place < places - 1 else 0):
            check(client.receive()[1] == 0, "a write fails")


@test()
def child_is_read_where_it_has_missed_nothing_after_a_long_outage(t):
    if is_self():
        raise Skip("the C driver reads old data from a child that has missed a write")
    old = b"o" * 4096
    with (
        Server(t, "a", 69 * MIB, old) as a,
        Server(t, "b", 69 * MIB, old) as b,
        Daemon(t.cell, t.work) as daemon,
    ):
        daemon.add(fifo(a, b))
        with Client(t.work, daemon.export("q"), "q") as client:
            a.kill()
            client.write(1024, b"n" * 512)
            client.flush()
            a.start()
            b.kill()
            read_when_connected(client, 0, 512)
            write_scattered(client, 70000)
            b.start()
            check(
                read_when_connected(client, 1024, 512) == b"n" * 512,
                "a write that only the first child has missed is gone",
            )
            a.kill()
            check(client.read(2048, 512) == b"o" * 512, "a place that nobody has written has other data")
            check(
                answer(client.read, 1536, 512)[0] != 0,
                "a write that the second child has missed is read there",
            )


@test()
def longer_child_is_added_and_takes_over(t):
    with Server(t, "a", 64 * MIB) as a, Server(t, "b", 68 * MIB) as b, Daemon(our_cell(t), t.work) as daemon:
        daemon.add(fifo(a))
        daemon.add(b.node())
        daemon.raw("x-blockdev-change", {"parent": "q", "node": "b"})
        if not is_self() and t.cell.version >= (10, 0):
            # The block layer asks for the length again, as after a migration that has failed.
            for active in (False, True):
                daemon.raw("blockdev-set-active", {"node-name": "q", "active": active})
        with Client(t.work, daemon.export("q"), "q") as client:
            check(client.size == 64 * MIB, f"the quorum has {client.size} bytes")
            client.write(64 * MIB - 4096, b"e" * 4096)
            a.kill()
            check(client.read(64 * MIB - 4096, 4096) == b"e" * 4096, "the new child lacks the write")
        check(daemon.output() == "", daemon.output())
