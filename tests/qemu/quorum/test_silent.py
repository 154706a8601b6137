# SPDX-License-Identifier: GPL-2.0-or-later
"""Members on qemu-nbd servers that hang: the guest continues without them."""

import threading
import time

from lib.harness import check, check_equal, test, wait_for
from lib.nbd import WRITE
from lib.qmp import Machine
from lib.quorum import quorum_node
from lib.virtio import Mix, QueueGuest, storm
from .test_faults import FIFO, MIB, NEW, cluster, fill, guest_of, states
from .test_members import HEADER, OLD, act, members, wait_until_in_sync

QUICK = {"QBR_QUORUM_TIMEOUT": "1"}


def check_equal_images(servers):
    check(len({server.content()[HEADER:] for server in servers}) == 1, "the images differ")


def go_on_without_a_stopped_server(t, variables, timeout):
    with members(t, "abc", 2, variables=variables) as (daemon, a, b, c):
        daemon.add(quorum_node([a.node(), b.node(), c.node()], 2))
        with guest_of(t, daemon) as client:
            # The chunk gets its mark.
            client.write(0, NEW)
            b.stop()
            begin = time.monotonic()
            client.write(0, b"1" * 4096)
            waited = time.monotonic() - begin
            check(waited >= timeout, f"the write has waited only {waited:.1f} s")
            event = daemon.wait_event("QUORUM_REPORT_BAD")
            check((event["node-name"], event["error"]) == ("b", "Connection timed out"), event)
            begin = time.monotonic()
            client.write(0, NEW)
            client.flush()
            check(client.read(0, 4096) == NEW, "the data")
            later = time.monotonic() - begin
            check_equal(states(daemon), {"a": "in-sync", "b": "silent", "c": "in-sync"})
            wait_for(
                lambda: "is degraded: children.1 (node 'b') does not answer" in daemon.output(),
                30,
                "the warning",
            )
            b.go_on()
            begin = time.monotonic()
            wait_until_in_sync(daemon)
            t.note(
                f"first write {waited:.1f} s, three later requests {later:.3f} s, whole after "
                f"{time.monotonic() - begin:.2f} s"
            )
            check_equal_images((a, b, c))
            check(b.content()[HEADER:].startswith(NEW), "the late write is on top of the newer one")
        check(daemon.quit() == 0, daemon.output())


@test(core=True)
def guest_goes_on_without_a_stopped_server_which_is_resynced_when_it_answers(t):
    go_on_without_a_stopped_server(t, QUICK, 1)


@test()
def guest_waits_15_seconds_for_a_stopped_server_by_default(t):
    go_on_without_a_stopped_server(t, None, 15)


@test()
def fifo_reads_from_the_second_server_when_the_first_is_stopped(t):
    with members(t, "ab", 1, variables=QUICK) as (daemon, a, b):
        daemon.add(quorum_node([a.node(), b.node()], 1, **FIFO))
        with guest_of(t, daemon) as client:
            a.stop()
            check(client.read(0, 4096) == OLD[:4096], "the data")
        check(daemon.quit() == 0, daemon.output())


@test()
def stopped_server_is_removed_without_a_yank_of_the_operator_and_resynced_when_it_is_added_again(t):
    with members(t, "abc", 2, variables=QUICK) as (daemon, a, b, c):
        daemon.add(quorum_node([a.node(), b.node(), c.node()], 2))
        with guest_of(t, daemon) as client:
            # The chunk gets its mark.
            client.write(0, NEW)
            b.stop()
            # The command comes before the timeout.
            client.submit(WRITE, 0, data=b"1" * 4096)
            wait_for(lambda: a.content()[HEADER:].startswith(b"1"), 30, "the write")
            daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.1"}, timeout=30)
            check(client.receive()[1] == 0, "the write has failed")
            check("its NBD connection was ended" in daemon.output(), daemon.output())
            client.write(MIB, NEW)
            b.kill()
            b.start()
            daemon.add(b.node())
            daemon.raw("x-blockdev-change", {"parent": "q", "node": "b"})
            wait_until_in_sync(daemon)
            check_equal_images((a, b, c))
        check(daemon.quit() == 0, daemon.output())


@test()
def drain_in_an_iothread_does_not_wait_for_the_reconnect_delay_of_a_dead_member(t):
    with (
        cluster(t, "abc", HEADER + 4 * MIB) as (_, a, b, c),
        QueueGuest(t.cell, t.work, 1, variables=QUICK) as vm,
    ):
        act(t, [a.node(), b.node(), c.node()], 2, "create", superblock_size=4 * MIB)
        # Only a set that is never written may have that option.
        vm.add(
            quorum_node([a.node(), b.node() | {"reconnect-delay": 600}, c.node()], 2, **{"read-only": True})
        )
        disk, mix = vm.disk("q", queues=1), Mix(1, 32, kinds="r")
        storm({disk: mix}, 20)
        b.kill()
        storm({disk: mix}, 20)
        vm.raw("stop", {}, timeout=60)
        vm.command("cont")
        storm({disk: mix}, 20)
        check("its NBD connection was ended" in vm.output(), vm.output())
        vm.unmap()
        check(vm.quit() == 0, vm.output())


@test()
def server_times_out_while_another_one_is_stale(t):
    with members(t, "abc", 2, variables=QUICK) as (daemon, a, b, c):
        daemon.add(quorum_node([a.node(), b.node(), c.node()], 2))
        with guest_of(t, daemon) as guest:
            c.kill()
            fill(guest, NEW)
            b.stop()
            c.start()
            wait_for(lambda: states(daemon)["c"] == "resync", 120, "the third server")
            guest.write(MIB, NEW)
            check_equal(states(daemon)["b"], "silent")
            check(guest.read(0, 4096) == NEW, "the guest reads other data")
            daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.1"})
            wait_for(
                lambda: states(daemon) == {"a": "in-sync", "c": "in-sync", "b": "missing"}, 120, "the resync"
            )
        check_equal_images((a, c))


@test()
def server_that_stalls_again_and_again_is_suspended(t):
    with members(t, "ab", 1, variables=QUICK) as (daemon, a, b):
        daemon.add(quorum_node([a.node(), b.node()], 1, **FIFO))
        has_ended = threading.Event()

        def stall():
            while not has_ended.is_set():
                b.stop()
                has_ended.wait(1.6)
                b.go_on()
                has_ended.wait(0.2)

        sick, seen, stalls = threading.Thread(target=stall), set(), []
        with guest_of(t, daemon) as guest:
            sick.start()
            try:
                end = time.monotonic() + 12
                while (begin := time.monotonic()) < end or "suspended" not in seen:
                    check(begin < end + 120, f"the server was only {seen}")
                    guest.write(0, NEW)
                    stalls.append(time.monotonic() - begin)
                    seen.add(states(daemon)["b"])
            finally:
                has_ended.set()
                sick.join()
            t.note(
                f"the guest has waited {sum(stall for stall in stalls if stall > 0.1):.1f} s of "
                f"{begin - end + 12:.1f} s"
            )
            wait_until_in_sync(daemon)
        check_equal_images((a, b))


def is_freed_by_a_yank(t, daemon, node, server):
    """Whether a write of 1 MiB to the node ends while a server on a Unix socket stays stopped, and its
    connection is yanked."""
    daemon.add(node)
    with guest_of(t, daemon) as guest:
        # The chunk gets its mark.
        guest.write(0, NEW)
        server.stop()
        guest.submit(WRITE, 0, data=bytes(MIB))
        try:
            if node["driver"] == "quorum":
                guest.receive()
            else:
                # Nothing tells when the socket is full. A write that has not ended after the quorum's timeout
                # has filled it.
                check(not guest.has_reply(1), "the stopped server has answered")
                daemon.raw("yank", {"instances": [{"type": "block-node", "node-name": "q"}]})
            # A change of the block graph drains all nodes.
            daemon.raw("blockdev-add", {"driver": "raw", "node-name": "other", "file": "q"}, timeout=15)
            return True
        except TimeoutError:
            return False


@test()
def yank_frees_a_large_write_on_a_unix_socket_if_it_does_so_without_a_quorum(t):
    """QEMU's event loop doesn't wake a writer for a hangup, which is all that a full Unix socket reports
    after a shutdown."""
    with cluster(t, "a", program=Machine, is_unix=True) as (daemon, a):
        plain = is_freed_by_a_yank(t, daemon, {**a.node(), "node-name": "q"}, a)
    with members(t, "bc", 1, variables=QUICK, program=Machine, is_unix=True) as (daemon, b, c):
        ours = is_freed_by_a_yank(t, daemon, quorum_node([b.node(), c.node()], 1, **FIFO), c)
    t.note(f"freed without a quorum: {plain}; with a quorum: {ours}")
    check_equal(ours, plain)
