# SPDX-License-Identifier: GPL-2.0-or-later
"""Plain children on qemu-nbd servers, with both drivers: a fault costs no more than with QEMU's driver."""

import contextlib
import json
import os
import subprocess

from lib.harness import check, check_equal, test, wait_for
from lib.nbd import Client
from lib.nbd_server import Server
from lib.qmp import Daemon, QmpError
from lib.quorum import answer, error_rule, is_self, need_c_driver, our_cell, quorum_node, same_with_both

MIB = 1 << 20
FIFO = {"read-pattern": "fifo"}


@test()
def copy_waits_for_a_server_that_stalls_for_longer_than_the_timeout_of_members(t):
    data = b"d" * 8 * MIB
    with open(t.path("source"), "wb") as file:
        file.write(data)

    def work(cell, name):
        with Server(t, f"a{name}", len(data)) as a, Server(t, f"b{name}", len(data)) as b:
            node = quorum_node([a.node(), b.node()], 1, **FIFO)
            target = "json:" + json.dumps({"driver": "raw", "file": node})
            with cell.start(
                "qemu-img",
                "convert",
                "-n",
                "-r",
                "4M",
                "-f",
                "raw",
                "source",
                target,
                cwd=t.work,
                variables={"QBR_QUORUM_TIMEOUT": "0.5"},
            ) as copy:
                wait_for(lambda: a.content().startswith(b"d"), 60, "the first write")
                a.stop()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    copy.wait(5)
                has_waited = copy.poll() is None
                a.go_on()
            return has_waited, copy.returncode, a.content() == b.content() == data

    check_equal(same_with_both(t, work), (True, 0, True))


def is_opened(daemon, node):
    try:
        daemon.add(node)
    except QmpError:
        return False
    return True


@test(core=True)
def larger_disk_of_another_vm_or_a_larger_blank_disk_is_refused_at_the_open(t):
    def work(cell, _):
        with Daemon(cell, t.work) as daemon:
            return [
                is_opened(daemon, node)
                for node in (
                    quorum_node([a.node(), b.node(), other.node()], 2, **{"rewrite-corrupted": True}),
                    quorum_node([other.node(), a.node()], 1, **FIFO),
                )
            ]

    with Server(t, "a", MIB, b"d") as a, Server(t, "b", MIB, b"d") as b, Server(t, "c", 2 * MIB) as other:
        check_equal(same_with_both(t, work), [False, False])


def when_connected(call, *arguments):
    """An NBD child reconnects in the background, and fails its requests until then."""
    return wait_for(lambda: (result := answer(call, *arguments))[0] == 0 and result, 30, "a request")[1]


@test(core=True)
def magic_of_a_record_in_the_guests_data_does_not_stop_an_open_with_a_failed_read(t):
    data = b"d" * 65536 + b"\x89QBR-RECORD\r\n\x1a\n\xfb"

    def work(cell, _):
        rules = [error_rule("read", "eio", once=True)]
        flaky = {"driver": "blkdebug", "image": a.node(), "inject-error": rules}
        with Daemon(cell, t.work) as daemon:
            daemon.add(quorum_node([flaky, b.node()], 1, **FIFO))
            with Client(t.work, daemon.export("q"), "q") as guest:
                return guest.read(0, len(data)) == data

    with Server(t, "a", 2 * MIB, data) as a, Server(t, "b", 2 * MIB, data) as b:
        check_equal(same_with_both(t, work), True)


@test()
def only_child_with_a_bad_first_sector_is_read_elsewhere(t):
    def work(cell, _):
        with Daemon(cell, t.work) as daemon:
            daemon.add(quorum_node([a.node()], 1))
            with Client(t.work, daemon.export("q"), "q") as guest:
                return when_connected(guest.read, MIB, 1)

    with Server(t, "a", 2 * MIB, b"d" * 2 * MIB) as a:
        a.kill()
        a.start(bad_sector=0)
        check_equal(same_with_both(t, work), b"d")


@test(core=True)
def discard_takes_no_space_and_zeroes_free_it_where_the_server_unmaps(t):
    def work(cell, name):
        with (
            Server(t, f"a{name}", 512 * MIB, discard="ignore") as a,
            Server(t, f"b{name}", 512 * MIB) as b,
            Daemon(cell, t.work) as daemon,
        ):
            daemon.add(quorum_node([a.node(), b.node()], 2))
            with Client(t.work, daemon.export("q"), "q") as guest:
                guest.trim(0, 512 * MIB)
                guest.write(0, b"d" * 4 * MIB)
                guest.zero(0, 4 * MIB)
                guest.flush()
            return [os.stat(server.path).st_blocks * 512 // MIB for server in (a, b)]

    # Before 9.1, qemu-nbd unmaps zeroes despite discard=ignore.
    check_equal(same_with_both(t, work), [4 if t.cell.version >= (9, 1) else 0, 0])


@test()
def child_that_has_failed_a_write_does_not_give_the_guest_old_data(t):
    """The C driver forgets the failure, and reads from that child. That is only printed."""

    def work(cell, name):
        with (
            Server(t, f"a{name}", MIB, b"old") as a,
            Server(t, f"b{name}", MIB, b"old") as b,
            Daemon(cell, t.work) as daemon,
        ):
            rules = [error_rule("write", "eio", once=True)]
            flaky = {"driver": "blkdebug", "image": a.node(), "inject-error": rules}
            daemon.add(quorum_node([flaky, b.node()], 1, **FIFO))
            with Client(t.work, daemon.export("q"), "q") as guest:
                guest.write(0, b"new")
                guest.flush()
                return guest.read(0, 3)

    need_c_driver(t)
    if not is_self():
        check_equal(work(t.cell, "ours"), b"new")
    t.note(f"C driver: the guest reads {work(t.c_drivers, 'c')}")


def guest_continues(t, cell, children, fault):
    """Whether a fault after an unflushed write fails a request, and what the guest reads afterwards."""
    with Daemon(cell, t.work) as daemon:
        daemon.add(quorum_node([child.node() for child in children], len(children) // 2 + 1))
        with Client(t.work, daemon.export("q"), "q") as guest:
            guest.write(MIB, b"n")
            has_failed = fault(guest) != 0
            when_connected(guest.flush)
            data = when_connected(guest.read, MIB, 1)
        check(cell is t.c_drivers or "on may be lost" in daemon.output(), daemon.output())
    return has_failed, data


@test(core=True)
def guest_continues_after_a_reset_of_all_connections(t):
    def reset(guest):
        for server in servers:
            # A raw image keeps its unflushed writes in the page cache.
            server.kill()
            server.start()
        return answer(guest.flush)[0]

    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(Server(t, name, 2 * MIB)) for name in "abc"]
        check_equal(same_with_both(t, lambda cell, _: guest_continues(t, cell, servers, reset)), (True, b"n"))


@test()
def guest_continues_after_it_has_read_a_bad_sector_of_the_only_child(t):
    def read(guest):
        return answer(guest.read, 1000 * 512, 512)[0]

    with Server(t, "a", 2 * MIB, b"d" * MIB) as a:
        a.kill()
        a.start(bad_sector=1000, is_lasting=True)
        check_equal(same_with_both(t, lambda cell, _: guest_continues(t, cell, [a], read)), (True, b"n"))


@test()
def server_whose_crash_is_hidden_does_not_overwrite_the_only_copy_of_a_write(t):
    """Both servers are killed. The first keeps the write, and is away for longer than the delay."""

    def work(cell, name):
        with (
            Server(t, f"a{name}", 4 * MIB, b"d") as a,
            Server(t, f"b{name}", 4 * MIB, b"d", image_format="qcow2") as b,
            Daemon(cell, t.work) as daemon,
        ):
            daemon.add(quorum_node([{**server.node(), "reconnect-delay": 4} for server in (a, b)], 1, **FIFO))
            with Client(t.work, daemon.export("q"), "q") as guest:
                guest.write(2 * MIB, b"n" * 4096)
                a.kill()
                b.kill()
                b.start()
                guest.flush()
                a.start()
                wait_for(lambda: name == "c" or "whole again" in daemon.output(), 60, "the first child")
                wait_for(lambda: answer(guest.read, 2 * MIB, 1) == (0, b"n"), 30, "the write")
            return a.content()[2 * MIB : 2 * MIB + 1]

    check_equal(same_with_both(t, work), b"n")


@test()
def children_that_disagree_after_all_have_failed_are_evened_out_by_a_resync(t):
    """The first misses the write, the second loses it in a crash, and the third keeps it."""
    with (
        Server(t, "a", 4 * MIB, b"d") as a,
        Server(t, "b", 4 * MIB, b"d", image_format="qcow2") as b,
        Server(t, "c", 4 * MIB, b"d") as c,
        Daemon(our_cell(t), t.work) as daemon,
    ):
        daemon.add(quorum_node([a.node(), b.node(), c.node()], 2))
        with Client(t.work, daemon.export("q"), "q") as guest:
            a.kill()
            guest.write(2 * MIB, b"n" * 4096)
            b.kill()
            c.kill()
            for server in (a, b, c):
                server.start()
            when_connected(guest.flush)
            wait_for(lambda: "resync" in daemon.output(), 60, "the advice")
            check(answer(guest.read, 2 * MIB, 1)[0], "one of two versions is guessed")
            daemon.command("qom-set", path="/quorum/q", property="resync", value="b")
            check_equal(when_connected(guest.read, 2 * MIB, 1), b"n")
