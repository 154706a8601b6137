# SPDX-License-Identifier: GPL-2.0-or-later
"""Set-ups and outages in which a set could lose data without anybody noticing."""

import json
import signal
import time

from lib.guest import Guest
from lib.harness import Skip, cases, check, check_equal, test, wait_for
from lib.hosts import data_centre
from lib.lossy_link import LossyLink
from lib.nbd import FLUSH, READ, WRITE
from lib.qmp import Daemon, QmpError
from lib.quorum import file_node, is_self, need_c_driver, quorum_node, raw_children, raw_files

from .test_faults import cluster, guest_of, states
from .test_members import (
    HEADER,
    MIB,
    NEW,
    OLD,
    SIZE,
    act,
    check_healed,
    check_reads,
    members,
    nodes_of,
    refusal,
    wait_until_in_sync,
    write,
)

PAGE = 4096

# --- a network that is cut ----------------------------------------------------------------------------------


@test(core=True)
def write_of_a_host_that_is_cut_off_does_not_arrive_after_a_takeover(t):
    with (
        members(t, "abc", 2) as (old, a, b, c),
        LossyLink(a) as to_a,
        LossyLink(b) as to_b,
        LossyLink(c) as to_c,
        Daemon(t.cell, t.work) as new,
    ):
        links = to_a, to_b, to_c
        old.add(quorum_node(nodes_of(links), 2))
        with guest_of(t, old) as guest:
            # The chunk gets its mark.
            guest.write(0, OLD[:PAGE])
            for link in links:
                link.cut()
            guest.submit(WRITE, 0, data=b"l" * PAGE)
            wait_for(lambda: all(link.unsent_bytes() > PAGE for link in links), 2, "the write")
            # Its kernel goes on sending.
            old.process.send_signal(signal.SIGSTOP)
            new.add(quorum_node(nodes_of((a, b, c)), 2))
            write(t, new, NEW)
            for link in links:
                link.mend()
            wait_for(lambda: not any(link.unsent_bytes() for link in links), 60, "the last packet")
            check_reads(t, new, NEW)
            check_healed(new, (a, b, c), NEW)


def set_links(network, hosts, state):
    network.ip(*(f"link set {host.link} {state}" for host in hosts))


def cut_without_a_successor(t, is_idle):
    with data_centre(t, 3, "qemu-nbd", HEADER + SIZE) as (network, hosts), Daemon(t.cell, t.work) as daemon:
        act(t, nodes_of(hosts), 2, "create", superblock_size=SIZE, superblock_chunk_size=MIB)
        daemon.add(quorum_node(nodes_of(hosts), 2))
        with guest_of(t, daemon) as guest:
            guest.write(0, OLD[:PAGE])
            set_links(network, hosts, "down")
            end = time.monotonic() + 10
            if is_idle:
                wait_for(lambda: set(states(daemon).values()) == {"failed"}, 10, "the timeouts")
            requests = [
                guest.submit(WRITE, PAGE, data=NEW[:PAGE]),
                guest.submit(WRITE, 2 * MIB, data=NEW[:PAGE]),
                guest.submit(READ, 0, PAGE),
                guest.submit(FLUSH),
            ]
            check(not guest.has_reply(end - time.monotonic()), "a request has ended during the cut")
            set_links(network, hosts, "up")
            check_equal({guest.receive()[:2] for _ in requests}, {(request, 0) for request in requests})
            t.note(f"the requests have ended {time.monotonic() - end:.1f} s after the cut")
            check(guest.read(0, 2 * PAGE) == OLD[:PAGE] + NEW[:PAGE], "the guest reads other data")
            wait_until_in_sync(daemon)


cases(
    "quorum/losses",
    [
        ("cut of ten seconds costs a busy guest no error", cut_without_a_successor, False),
        ("cut of ten seconds costs a guest that was idle no error", cut_without_a_successor, True),
    ],
)


@test()
def cut_does_not_block_the_monitor_for_long(t):
    with data_centre(t, 3, "qemu-nbd", HEADER + SIZE) as (network, hosts), Daemon(t.cell, t.work) as daemon:
        act(t, nodes_of(hosts), 2, "create", superblock_size=SIZE)
        daemon.add(quorum_node(nodes_of(hosts), 2))
        with guest_of(t, daemon) as guest:
            set_links(network, hosts, "down")
            guest.submit(WRITE, 0, data=NEW[:PAGE])
            wait_for(lambda: set(states(daemon).values()) == {"failed"}, 30, "the timeouts")
            # A new parent drains the node.
            daemon.raw("blockdev-add", {"driver": "raw", "node-name": "other", "file": "q"}, timeout=60)
            check(guest.receive()[1] != 0, "the write has succeeded")


@test()
def stalled_server_with_a_full_socket_is_not_resynced_before_it_has_answered_its_writes(t):
    """A new connection could overtake them."""
    with members(t, "abc", 2) as (daemon, a, b, c):
        daemon.add(quorum_node(nodes_of((a, b, c)), 2))
        with guest_of(t, daemon) as guest:
            for at in range(0, SIZE, MIB):
                guest.write(at, OLD[:PAGE])
            b.stop()
            # The server's socket takes the first of these writes, and then is full.
            requests = [guest.submit(WRITE, at, data=b"l" * (32 << 10)) for at in range(0, SIZE, 32 << 10)]
            check(not any(guest.receive()[1] for _ in requests), "a write has failed")
            check_equal(states(daemon)["b"], "silent")
            guest.write(0, NEW)
            guest.flush()
            b.go_on()
            check_healed(daemon, (a, b, c), NEW)


def stall(guest, server, link):
    """The server stops, and a write closes its window."""
    link.narrow()
    for at in range(0, SIZE, MIB):
        guest.write(at, OLD[:PAGE])
    server.stop()
    guest.submit(WRITE, 0, data=NEW)


def cut_after_a_stall(t, has_stall_ended):
    with members(t, "abc", 2) as (daemon, a, b, c), LossyLink(b) as link:
        daemon.add(quorum_node(nodes_of((a, link, c)), 2))
        with guest_of(t, daemon) as guest:
            stall(guest, b, link)
            check(not guest.has_reply(4), "the connection has timed out")
            if has_stall_ended:
                b.go_on()
                check_equal(guest.receive()[1], 0)
                guest.flush()
                # No request waits that could turn the timeout on again.
                daemon.process.send_signal(signal.SIGSTOP)
                link.cut()
                try:
                    wait_for(lambda: not link.send_queues(), 7, "the timeout")
                finally:
                    daemon.process.send_signal(signal.SIGCONT)
            else:
                link.cut()
                check(link.unsent_bytes(), "the window was open")
                wait_for(lambda: not link.send_queues(), 60, "the timeout")


cases(
    "quorum/losses",
    [
        ("connection times out in a cut during a stall", cut_after_a_stall, False),
        ("connection times out in a cut after a stall", cut_after_a_stall, True),
    ],
)


@test()
def host_that_is_cut_off_after_a_long_stall_gives_its_writes_up_before_a_takeover(t):
    """By then TCP probes the stalled server only every 13 s, and wouldn't notice the cut."""
    with (
        members(t, "abc", 2) as (daemon, a, b, c),
        LossyLink(a) as to_a,
        LossyLink(b) as to_b,
        LossyLink(c) as to_c,
    ):
        daemon.add(quorum_node(nodes_of(links := (to_a, to_b, to_c)), 2))
        with guest_of(t, daemon) as guest:
            stall(guest, b, to_b)
            check(not guest.has_reply(14), "the connection has timed out")
            for link in links:
                link.refuse()
                link.cut()
            check(to_b.unsent_bytes(), "the window was open")
            wait_for(lambda: not to_b.send_queues(), 6, "the end of the connection")


@test()
def stalled_server_keeps_its_connection_without_a_timeout(t):
    with (
        members(t, "abc", 2, variables={"QBR_QUORUM_TIMEOUT": "0"}) as (daemon, a, b, c),
        LossyLink(b) as link,
    ):
        daemon.add(quorum_node(nodes_of((a, link, c)), 2))
        with guest_of(t, daemon) as guest:
            stall(guest, b, link)
            check(not guest.has_reply(6), "the connection has timed out")
            b.go_on()
            check_equal((guest.receive()[1], states(daemon)["b"]), (0, "in-sync"))


# --- QEMU's driver ------------------------------------------------------------------------------------------


@test(core=True)
def qemus_driver_refuses_the_command_line_of_a_set(t):
    need_c_driver(t)
    with members(t, "ab", 1) as (daemon, a, b), Daemon(t.c_drivers, t.work) as stock:
        node, before = quorum_node(nodes_of((a, b)), -1), a.content()
        check("vote-threshold" in refusal(stock, node), "QEMU's driver has opened the members")
        check(a.content() == before, "a member was changed")
        daemon.add(node)
        check_reads(t, daemon, OLD)


@test()
def command_line_of_a_set_does_not_open_blank_disks(t):
    with cluster(t, "ab") as (daemon, a, b):
        check(
            "not the members of a set" in refusal(daemon, quorum_node(nodes_of((a, b)), -1)), daemon.output()
        )


# --- the last flush -----------------------------------------------------------------------------------------


def exit_after_a_crash_of_all_servers(t, is_set):
    with members(t, "ab", 1) if is_set else cluster(t, "ab") as (daemon, a, b):
        daemon.add(quorum_node(nodes_of((a, b)), 1))
        with guest_of(t, daemon) as guest:
            guest.write(0, NEW[:PAGE])
            a.kill()
            b.kill()
        check(daemon.quit() == 1 and "may be lost" in daemon.output(), daemon.output())


cases(
    "quorum/losses",
    [
        (
            f"process whose last flush fails on {kind} exits with status 1",
            exit_after_a_crash_of_all_servers,
            is_set,
        )
        for kind, is_set in (("members", True), ("plain children", False))
    ],
    core=True,
)

# --- a page that changes ------------------------------------------------------------------------------------


@test()
def children_that_vote_get_the_same_bytes_of_a_page_that_changes(t):
    if is_self():
        raise Skip("the C driver gives each child the guest's memory")
    block, count = 64 << 10, 320
    children = raw_children(t, 3, block * count)
    with Guest(t.cell, t.work) as guest:
        guest.add(quorum_node(children, 2))
        guest.plug("q")
        scribbler = guest.scribbler(block)
        try:
            check(
                not any(guest.write(number * block, block) for number in range(count)), "a write has failed"
            )
        finally:
            scribbler.kill()
            scribbler.communicate()
        guest.unplug()
    for child in children[1:]:
        t.img("compare", "-q", "-f", "raw", "-F", "raw", children[0]["filename"], child["filename"])


# --- options that hide a crash ------------------------------------------------------------------------------


def member_is_refused(t, words, change):
    """`change` gives a member's node the option."""
    with members(t, "abc", 2) as (daemon, a, b, c):
        bad = change(t, c)
        said = refusal(daemon, quorum_node([a.node(), b.node(), bad], 2))
        check(f"node 'c' as a member: it {words}" in said, said)
        daemon.add(quorum_node(nodes_of((a, b)), 2))
        daemon.add(bad)
        try:
            daemon.raw("x-blockdev-change", {"parent": "q", "node": "c"})
        except QmpError as error:
            said = str(error)
        else:
            said = "it was added"
        check(f"node 'c' as a member: it {words}" in said, said)
        daemon.remove("c")
        write(t, daemon, NEW)
        daemon.remove("q")
        # Nothing can be lost by reading.
        daemon.add(quorum_node([a.node(), b.node(), bad], 2, **{"read-only": True}))


def with_qcow2(t, server):
    server.kill()
    t.img("convert", "-f", "raw", "-O", "qcow2", server.path, "c.qcow2")
    server.path = t.path("c.qcow2")
    server.start()
    return {"driver": "qcow2", "node-name": "c", "file": server.node() | {"node-name": "below"}}


cases(
    "quorum/losses",
    [
        (f"member that {words} is refused", member_is_refused, words, change)
        for words, change in (
            ("has a reconnect-delay", lambda _, server: server.node() | {"reconnect-delay": 5}),
            ("has cache.no-flush", lambda _, server: server.node() | {"cache": {"no-flush": True}}),
            ("has an image format", with_qcow2),
        )
    ],
)


@test()
def qemu_img_convert_flushes_a_set_in_its_default_cache_mode(t):
    (source,) = raw_files(t, 1, 0, "source")
    with open(source, "wb") as file:
        file.write(NEW)
    with members(t, "ab", 1, image_format="qcow2", cluster_size=4096) as (_, a, b):
        target = "json:" + json.dumps(quorum_node(nodes_of((a, b)), -1))
        t.img("convert", "-n", "-f", "raw", "-O", "quorum", source, target)
        a.kill()
        check(a.content()[HEADER:] == NEW, "the server has lost the data")
        paths = raw_files(t, 2, HEADER + SIZE, "local")
        act(t, list(map(file_node, paths)), 1, "create", superblock_size=SIZE)
        local = "json:" + json.dumps(quorum_node(list(map(file_node, paths)), -1))
        calls = ("-f", "-e", "trace=fdatasync", "-o", "calls", t.cell.argv_program("qemu-img"))
        t.ok("strace", *calls, "convert", "-n", "-f", "raw", "-O", "quorum", source, local)
        with open(t.path("calls"), encoding="utf-8") as file:
            check("fdatasync" in file.read(), "no member was flushed")


# --- a server that boots late -------------------------------------------------------------------------------


def late_server(t, wrap, **more):
    with members(t, "abc", 2, **more) as (daemon, a, b, c):
        c.kill()
        daemon.add(quorum_node([a.node(), b.node(), wrap(c.node())], -2))
        write(t, daemon, NEW)
        c.start()
        check_healed(daemon, (a, b, c), NEW)
        check_equal(states(daemon), dict.fromkeys("abc", "in-sync"))
        # The child belongs to the quorum, like the others.
        daemon.remove("q")
        check_equal(daemon.command("query-named-block-nodes"), [])
        check_equal(daemon.quit(), 0)


@test(core=True)
def member_whose_server_boots_late_joins(t):
    late_server(t, dict)


@test()
def member_with_a_raw_format_on_a_unix_socket_joins_late(t):
    late_server(
        t, lambda node: {"driver": "raw", "node-name": "c", "file": node | {"node-name": "n"}}, is_unix=True
    )


@test()
def late_server_that_hangs_delays_neither_the_guest_nor_the_monitor(t):
    with members(t, "abc", 2) as (daemon, a, b, c):
        c.kill()
        daemon.add(quorum_node(nodes_of((a, b, c)), -2))
        daemon.process.send_signal(signal.SIGSTOP)
        c.start()
        c.stop()
        daemon.process.send_signal(signal.SIGCONT)
        wait_for(lambda: "nbd-connect" in daemon.threads() or c.has_unread_request(), 30, "an attempt")
        write(t, daemon, NEW)
        check("can't be added" not in daemon.output(), daemon.output())
        c.go_on()
        check_healed(daemon, (a, b, c), NEW)


@test()
def member_that_was_given_up_is_not_added_when_its_server_boots(t):
    with members(t, "abcd", 2) as (daemon, a, b, c, d):
        c.kill()
        daemon.add(quorum_node(nodes_of((a, b, c, d)), -2))
        (uuid,) = [name for name, state in states(daemon).items() if state == "missing"]
        daemon.command("qom-set", path="/quorum/q", property="resync", value=f"lost:{uuid}")
        daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.3"})
        c.start()
        with guest_of(t, daemon) as guest:
            # The driver would have tried several times.
            check(not guest.has_reply(4), "a reply without a request")
        check_equal(states(daemon), {"a": "in-sync", "b": "in-sync", "d": "missing"})
