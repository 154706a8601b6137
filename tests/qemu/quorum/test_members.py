# SPDX-License-Identifier: GPL-2.0-or-later
"""Children with a superblock, on qemu-nbd servers and in files: other disks, crashes, missing members, and a
format on top."""

import contextlib
import errno
import json
import os
import random
import shutil
import struct

from lib.harness import Skip, cases, check, check_equal, test, wait_for
from lib.lossy_link import LossyLink
from lib.nbd import WRITE, Client
from lib.nbd_server import Server
from lib.qmp import Daemon, Machine, QmpError
from lib.quorum import answer, file_node, is_self, quorum_node, raw_files
from .test_faults import add_blank, children, cluster, fill, guest_of, resync, set_speed, states

MIB = 1 << 20
HEADER, SIZE = MIB, 4 * MIB
OLD, NEW = b"o" * SIZE, b"n" * SIZE
FIFO = {"read-pattern": "fifo"}
REPAIRS = {"rewrite-corrupted": True}


def act(t, nodes, threshold, action, **more):
    """Opens the nodes for an action of `qemu-block-rs quorum`."""
    if is_self():
        raise Skip("the C driver has no superblocks")
    node = quorum_node(
        nodes, threshold, superblock=action, **{key.replace("_", "-"): value for key, value in more.items()}
    )
    t.io("json:" + json.dumps(node), "flush", options=(), quiet=False)


def nodes_of(servers):
    return [server.node() for server in servers]


@contextlib.contextmanager
def members(t, names, threshold, program=Daemon, **more):
    """A daemon, and servers that are a set with OLD data."""
    with cluster(t, names, HEADER + SIZE, program=program, content=bytes(HEADER) + OLD, **more) as (
        daemon,
        *servers,
    ):
        act(t, nodes_of(servers), threshold, "create", superblock_size=SIZE, superblock_chunk_size=MIB)
        yield daemon, *servers


def write(t, daemon, data):
    with guest_of(t, daemon) as guest:
        fill(guest, data)
    daemon.unexport("q")


def check_reads(t, daemon, data, node="q"):
    with Client(t.work, daemon.export(node), node) as guest:
        check(
            all(guest.read(at, MIB) == data[at : at + MIB] for at in range(0, len(data), MIB)),
            "the guest reads other data",
        )
    daemon.unexport(node)


def wait_until_in_sync(daemon):
    wait_for(lambda: set(states(daemon).values()) == {"in-sync"}, 120, "the resync")


def check_healed(daemon, servers, data):
    wait_until_in_sync(daemon)
    check(
        all(server.content()[HEADER : HEADER + len(data)] == data for server in servers),
        "an image has other data",
    )


def refusal(daemon, node):
    try:
        daemon.add(node)
    except QmpError as error:
        return str(error)
    return ""


def exchange(server, content=b""):
    """The server returns with another disk."""
    server.kill()
    with open(server.path, "wb") as file:
        file.write(content)
        file.truncate(HEADER + SIZE)
    server.start()


# --- other disks --------------------------------------------------------------------------------------------


@test(core=True)
def server_that_returns_with_an_empty_disk_is_not_used_until_the_operator_names_it(t):
    with members(t, "ab", 1) as (daemon, a, b):
        daemon.add(quorum_node(nodes_of((a, b)), 1, **FIFO))
        exchange(a)
        write(t, daemon, NEW[:MIB])
        wait_for(lambda: states(daemon)["a"] == "foreign", 120, "the identification")
        check_reads(t, daemon, NEW[:MIB] + OLD[MIB:])
        check(
            not any(a.content())
            and "resync new:a" in daemon.output()
            and "whole again" not in daemon.output(),
            daemon.output(),
        )
        resync(daemon, "new:a")
        check_healed(daemon, (a, b), NEW[:MIB] + OLD[MIB:])


@test()
def blank_disk_beside_an_unreadable_member_is_not_served(t):
    with members(t, "ab", 1) as (daemon, a, b):
        exchange(b)
        daemon.add(a.node())
        a.kill()
        daemon.add(quorum_node(["a", b.node()], 1, **FIFO))
        check("(node 'a') may have a superblock" in daemon.output(), daemon.output())
        with guest_of(t, daemon) as guest:
            check(
                answer(guest.read, 0, 4096)[0] != 0 and answer(guest.write, 0, NEW[:4096])[0] != 0,
                "the blank disk is served",
            )
        check(not any(b.content()), "the blank disk was written")


@test()
def member_that_is_added_to_plain_children_keeps_its_data(t):
    with members(t, "ab", 1) as (daemon, a, b):
        exchange(b)
        before = a.content()
        daemon.add(quorum_node([b.node()], 1, **FIFO))
        daemon.add(a.node())
        daemon.raw("x-blockdev-change", {"parent": "q", "node": "a"})
        write(t, daemon, NEW)
        check("(node 'a') has a superblock, and is not used" in daemon.output(), daemon.output())
        check(a.content() == before and b.content().startswith(NEW), "an image has other data")


@test()
def server_that_returns_with_a_file_of_no_bytes_does_not_abort_qemu(t):
    with members(t, "ab", 1) as (daemon, a, b):
        daemon.add(quorum_node(nodes_of((a, b)), 1, **FIFO))
        a.kill()
        write(t, daemon, NEW)
        os.truncate(a.path, 0)
        a.start()
        wait_for(
            lambda: children(daemon)["a"].get("error") == os.strerror(errno.ERANGE), 120, "the identification"
        )
        check_reads(t, daemon, NEW)


def bad_sector_in_the_header(t, sector):
    with members(t, "ab", 1) as (daemon, a, b):
        a.kill()
        a.start(bad_sector=sector)
        daemon.add(quorum_node(nodes_of((a, b)), 1, **FIFO))
        check_healed(daemon, (a, b), OLD)
        check_equal(children(daemon)["a"]["copied-bytes"], 0)


cases(
    "quorum/members",
    [
        (f"member is used with a bad sector in {part}", bad_sector_in_the_header, sector)
        for part, sector in (("its label", 0), ("one record", 128), ("the other record", 271))
    ],
)


@test()
def sector_that_one_server_cannot_read_is_rewritten(t):
    with members(t, "ab", 1) as (daemon, a, b):
        daemon.add(quorum_node(nodes_of((a, b)), 1, **FIFO))
        a.kill()
        a.start(bad_sector=4100, is_lasting=True)
        with guest_of(t, daemon) as guest:
            wait_for(
                lambda: guest.read_all() == OLD and children(daemon)["a"]["copied-bytes"], 120, "the rewrite"
            )
        check_equal(children(daemon)["a"]["copied-bytes"] % 4096, 0)


@test()
def two_empty_disks_do_not_outvote_the_third(t):
    with members(t, "abc", 2) as (daemon, a, b, c):
        daemon.add(quorum_node(nodes_of((a, b, c)), 2, **REPAIRS))
        exchange(a)
        exchange(b)
        with guest_of(t, daemon) as guest:
            wait_for(
                lambda: (
                    answer(guest.read, 0, 4096)[0] and list(states(daemon).values()).count("foreign") == 2
                ),
                120,
                "both disks",
            )
        daemon.unexport("q")
        resync(daemon, "new:a")
        resync(daemon, "new:b")
        check_healed(daemon, (a, b, c), OLD)


@test()
def dead_image_that_is_made_anew_while_the_vm_is_off_is_not_used(t):
    with members(t, "ab", 1) as (daemon, a, b):
        daemon.add(node := quorum_node(nodes_of((a, b)), 1, **FIFO))
        a.kill()
        write(t, daemon, NEW)
        daemon.remove("q")
        exchange(a)
        daemon.add(node)
        check_reads(t, daemon, NEW)
        check(states(daemon)["a"] == "foreign" and not any(a.content()), children(daemon))


@test()
def image_from_a_backup_is_resynced(t):
    with members(t, "ab", 1) as (daemon, a, b):
        backup = a.content()
        daemon.add(node := quorum_node(nodes_of((a, b)), 1, **FIFO))
        write(t, daemon, NEW)
        daemon.remove("q")
        exchange(a, backup)
        daemon.add(node)
        check_reads(t, daemon, NEW)
        check_healed(daemon, (a, b), NEW)


@test(core=True)
def server_that_is_down_at_the_start_gets_what_it_has_missed_when_it_is_added(t):
    with members(t, "abc", 2) as (daemon, a, b, c):
        a.kill()
        daemon.add(quorum_node(nodes_of((a, b, c)), 2, **FIFO))
        check("children.0 can't be opened, and is left out" in daemon.output(), daemon.output())
        write(t, daemon, NEW[:MIB])
        a.start()
        daemon.add(a.node())
        daemon.raw("x-blockdev-change", {"parent": "q", "node": "a"})
        check_healed(daemon, (a, b, c), NEW[:MIB] + OLD[MIB:])
        check_equal(children(daemon)["a"]["copied-bytes"], MIB)


@test()
def server_that_hangs_at_the_start_is_left_out_after_its_open_timeout(t):
    with members(t, "abc", 2) as (daemon, a, b, c):
        a.stop()
        daemon.add(quorum_node([{**a.node(), "open-timeout": 1}, b.node(), c.node()], 2))
        check("children.0 can't be opened, and is left out" in daemon.output(), daemon.output())
        check_reads(t, daemon, OLD)


@test()
def old_command_line_after_a_replacement_gives_no_old_data(t):
    with members(t, "abc", 2) as (daemon, a, b, c), Server(t, "n", HEADER + SIZE) as blank:
        daemon.add(node := quorum_node(nodes_of((a, b, c)), 2, **FIFO))
        add_blank(daemon, blank)
        wait_until_in_sync(daemon)
        daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.0"})
        resync(daemon, "lost:a")
        write(t, daemon, NEW)
        check(daemon.quit() == 0, daemon.output())
        with Daemon(t.cell, t.work) as later:
            later.add(node)
            check_reads(t, later, NEW)
            check(
                states(later)["a"] == "foreign" and "is no longer a member" in later.output(), later.output()
            )


@test(core=True)
def split_brain_stops_the_open_and_changes_nothing(t):
    with members(t, "ab", 1) as (daemon, a, b):
        daemon.add(both := quorum_node(nodes_of((a, b)), 1, **FIFO))
        a.kill()
        write(t, daemon, NEW)
        daemon.remove("q")
        a.start()
        check(
            "may have had newer data" in refusal(daemon, alone := quorum_node([a.node()], 1)),
            "the stale child starts by itself",
        )
        act(t, [a.node()], 1, "choose")
        daemon.add(alone)
        write(t, daemon, b"s" * MIB)
        daemon.remove("q")
        before = a.content(), b.content()
        check(
            "split brain" in refusal(daemon, both) and (a.content(), b.content()) == before, daemon.output()
        )
        act(t, nodes_of((b, a)), 1, "choose")
        daemon.add(both)
        check_healed(daemon, (a, b), NEW)


@test(core=True)
def vm_stops_writing_when_a_second_one_opens_its_set(t):
    with members(t, "ab", 1) as (first, a, b), Daemon(t.cell, t.work) as second:
        first.add(node := quorum_node(nodes_of((a, b)), 1, **FIFO))
        with guest_of(t, first) as guest:
            guest.write(0, OLD[:4096])
            second.add(node)
            wait_for(lambda: answer(guest.write, 0, OLD[:4096])[0], 30, "a failed write")
        check("another process has opened the set" in first.output(), first.output())
        write(t, second, NEW)
        check_healed(second, (a, b), NEW)
        before = a.content()[HEADER:]
        first.quit()
        write(t, second, NEW)
        check(a.content()[HEADER:] == before and "another process" not in second.output(), second.output())


@test()
def vm_continues_when_one_member_is_overwritten_with_another_set(t):
    with members(t, "abc", 2) as (daemon, a, b, c):
        daemon.add(quorum_node(nodes_of((a, b, c)), 2))
        wait_until_in_sync(daemon)
        act(t, [a.node()], 1, "create", superblock_size=SIZE)
        write(t, daemon, NEW)
        wait_for(lambda: states(daemon)["a"] == "foreign", 120, "the identification")
        check_reads(t, daemon, NEW)
        check(a.content()[HEADER:] == OLD, "the other set was written")


def abandoned_write(t, end):
    with members(t, "ab", 1, variables={"QBR_QUORUM_TIMEOUT": "2"}) as (daemon, a, b), LossyLink(a) as link:
        daemon.add(node := quorum_node([link.node(), b.node()], 1, **FIFO))
        with guest_of(t, daemon) as guest:
            guest.write(0, OLD[:4096])
            link.cut()
            guest.write(0, b"1" * 4096)
            guest.write(0, b"2" * 4096)
            guest.flush()
        check(link.unsent_bytes() > 0, "the link has dropped nothing")
        end(daemon)
        # io_uring releases the files of a dead process in the background. Without a reset the kernel would
        # try for minutes.
        wait_for(lambda: not link.unsent_bytes(), 5, "the reset")
        daemon.kill()
        link.mend()
        with Daemon(t.cell, t.work) as later:
            later.add(node)
            check_healed(later, (a, b), b"2" * 4096)


cases(
    "quorum/members",
    [
        (f"write that a link has dropped is not sent after {name}", abandoned_write, end)
        for name, end in (("a quit", Daemon.quit), ("a kill", Daemon.kill))
    ],
)


# --- crashes ------------------------------------------------------------------------------------------------


@test(core=True)
def server_that_had_dropped_out_does_not_overwrite_the_other_after_a_kill(t):
    with members(t, "ab", 1) as (daemon, a, b):
        daemon.add(node := quorum_node(nodes_of((b, a)), 1, **REPAIRS))
        a.kill()
        write(t, daemon, NEW)
        daemon.kill()
        a.start()
        with Daemon(t.cell, t.work) as later:
            later.add(node)
            check_reads(t, later, NEW)
            check_healed(later, (a, b), NEW)


@test()
def blank_disk_that_was_being_filled_at_a_kill_is_filled_up(t):
    with members(t, "b", 1) as (daemon, b), Server(t, "a", HEADER + SIZE) as a:
        daemon.add(quorum_node([b.node()], 1))
        set_speed(daemon, 65536)
        add_blank(daemon, a)
        wait_for(lambda: children(daemon)["a"]["copied-bytes"] > 65536, 120, "a part of the resync")
        daemon.kill()
        with Daemon(t.cell, t.work) as later:
            later.add(quorum_node(nodes_of((a, b)), 1, **FIFO))
            check_reads(t, later, OLD)
            check_healed(later, (a, b), OLD)


def kill_with_marks(t, daemon, node):
    """The first two chunks are marked at the kill. They have OLD data, and all of it is flushed."""
    daemon.add(node)
    with guest_of(t, daemon) as guest:
        guest.write(MIB - 4096, OLD[:8192])
        guest.flush()
        daemon.kill()


def overwrite(server, offset, data):
    with open(server.path, "r+b") as file:
        os.pwrite(file.fileno(), data, offset)


@test(core=True)
def corrupt_sector_of_the_first_member_is_outvoted_after_a_kill(t):
    with members(t, "abc", 2) as (daemon, *servers), Daemon(t.cell, t.work) as later:
        kill_with_marks(t, daemon, node := quorum_node(nodes_of(servers), 2, **REPAIRS))
        overwrite(servers[0], HEADER + 8192, b"x" * 512)
        later.add(node)
        check_healed(later, servers, OLD)
        check_equal(later.wait_event("QUORUM_REPORT_BAD")["node-name"], "a")


@test()
def corrupt_sector_does_not_win_a_tie_while_the_third_member_is_late(t):
    with members(t, "abc", 2) as (daemon, a, b, c), Daemon(t.cell, t.work) as later:
        kill_with_marks(t, daemon, node := quorum_node(nodes_of((a, b, c)), 2, **REPAIRS))
        right = b.content()[HEADER:]
        overwrite(a, HEADER + 8192, b"x" * 512)
        c.kill()
        later.add(node)
        wait_for(lambda: "512 bytes at offset 8192, and the vote is a tie" in later.output(), 60, "the vote")
        c.start()
        later.add(c.node())
        later.raw("x-blockdev-change", {"parent": "q", "node": "c"})
        check_healed(later, (a, b, c), right)
        check_equal(later.wait_event("QUORUM_REPORT_BAD")["node-name"], "a")


def first_member_dies(t, names, threshold, options):
    with members(t, names, threshold) as (daemon, *servers):
        kill_with_marks(t, daemon, node := quorum_node(nodes_of(servers), threshold, **options))
        with Daemon(t.cell, t.work) as later:
            # The resync begins with the open, so only a slow member keeps it from ending at once.
            later.command("object-add", qom_type="throttle-group", id="slow", limits={"bps-read": MIB // 4})
            *others, last = node["children"]
            later.add(
                node | {"children": [*others, {"driver": "throttle", "throttle-group": "slow", "file": last}]}
            )
            set_speed(later, 65536)
            servers[0].kill()
            check(
                any(child["missing-bytes"] for child in list(children(later).values())[1:]),
                "the resync has ended",
            )
            later.command("qom-set", path="slow", property="limits", value={"bps-read": 0})
            check_reads(t, later, OLD)
            write(t, later, NEW[:4096])
            later.kill()
        with Daemon(t.cell, t.work) as last:
            last.add(node)
            check_reads(t, last, NEW[:4096] + OLD[4096:])


cases(
    "quorum/members",
    [
        ("first of two members may die in the resync after a kill", first_member_dies, "ab", 1, FIFO),
        ("first of three members may die in the resync after a kill", first_member_dies, "abc", 2, REPAIRS),
    ],
)


def write_in_flight(t, count):
    size, at = 100 << 30, 77 << 30
    paths = raw_files(t, count, HEADER + size)
    nodes = [file_node(path, **{"node-name": f"c{number}"}) for number, path in enumerate(paths)]
    act(t, nodes, 1, "create", superblock_size=size)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node := quorum_node(nodes, 1, **FIFO))
        with guest_of(t, daemon) as guest:
            guest.write(at, NEW[:4096])
            daemon.kill()
    with open(paths[-1], "r+b") as file:
        file.seek(HEADER + at)
        file.write(bytes(4096))
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node)
        wait_until_in_sync(daemon)
        copied = sum(child["copied-bytes"] for child in children(daemon).values())
        t.note(f"{copied // MIB} MiB copied")
        check(0 < copied <= 128 * MIB, copied)
    for path in paths:
        with open(path, "rb") as file:
            check(os.pread(file.fileno(), 4096, HEADER + at) == NEW[:4096], f"{path} differs")


cases(
    "quorum/members",
    [
        (
            f"write in flight at a kill on a disk of 100 gib is reconciled on {count} members",
            write_in_flight,
            count,
        )
        for count in (2, 3)
    ],
)


@test()
def record_is_flushed_on_a_child_without_fua(t):
    path, log = raw_files(t, 2, HEADER + SIZE)
    act(t, [file_node(path)], 1, "create", superblock_size=SIZE)
    node = quorum_node([{"driver": "blklogwrites", "file": file_node(path), "log": file_node(log)}], 1)
    t.io("json:" + json.dumps(node), "write 4k 4k", options=("-t", "writeback"))
    entries = []
    with open(log, "rb") as file:
        for _ in range(struct.unpack("<QQQ", file.read(512)[:24])[2]):
            sector, sectors, flags = struct.unpack("<QQQ", file.read(512)[:24])
            entries.append("flush" if flags & 1 else "record" if sector < HEADER // 512 else "data")
            file.seek(sectors * 512, os.SEEK_CUR)
    check(
        "data" in entries
        and all(after == "flush" for entry, after in zip(entries, entries[1:]) if entry == "record"),
        entries,
    )


def qcow2_on(node):
    return {"driver": "qcow2", "node-name": "top", "discard": "unmap", "file": node}


@test(core=True)
def qcow2_on_top_reads_its_tables_from_the_newest_member_after_a_kill(t):
    with cluster(t, "ab", HEADER + 16 * MIB) as (daemon, a, b):
        act(t, nodes_of((a, b)), 1, "create", superblock_size=16 * MIB)
        daemon.add(node := quorum_node(nodes_of((a, b)), 1, **FIFO))
        daemon.job("blockdev-create", {"options": {"driver": "qcow2", "file": "q", "size": 8 * MIB}})
        daemon.add(qcow2_on("q"))
        a.kill()
        with Client(t.work, daemon.export("top"), "top") as guest:
            fill(guest, NEW)
            daemon.kill()
        a.start()
        with Daemon(t.cell, t.work) as later:
            later.add(qcow2_on(node))
            with Client(t.work, later.export("top"), "top") as guest:
                guest.write(6 * MIB, OLD[:4096])
            later.unexport("top")
            check_reads(t, later, NEW, "top")
            wait_until_in_sync(later)
        t.img(
            "check",
            "-q",
            "json:" + json.dumps(qcow2_on({"driver": "raw", "offset": HEADER, "file": a.node()})),
        )


@test(core=True)
def discard_takes_no_space_on_servers_that_do_not_unmap(t):
    with cluster(t, "ab", HEADER + SIZE, discard="ignore") as (daemon, *servers):
        act(t, nodes_of(servers), 1, "create", superblock_size=SIZE)
        daemon.add(quorum_node(nodes_of(servers), 1))
        with guest_of(t, daemon) as guest:
            guest.trim(0, SIZE)
            guest.flush()
        check(all(os.stat(server.path).st_blocks * 512 <= HEADER for server in servers), "a member has grown")


@test()
def qcow2_on_top_grows_members_that_are_files(t):
    paths = raw_files(t, 2, HEADER)
    act(
        t,
        nodes := [file_node(path) for path in paths],
        1,
        "create",
        superblock_size=0,
        superblock_chunk_size=MIB,
    )
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node := quorum_node(nodes, 1))
        daemon.job("blockdev-create", {"options": {"driver": "qcow2", "file": "q", "size": 64 * MIB}})
        daemon.add(qcow2_on("q"))
        with Client(t.work, daemon.export("top"), "top") as guest:
            fill(guest, NEW * 2)
            guest.trim(SIZE, SIZE)
            guest.flush()
            daemon.kill()
    url = "json:" + json.dumps(qcow2_on(node))
    t.io(url, f"read -P 0x6e 0 {SIZE}", f"read -P 0 {SIZE} {SIZE}", options=(), quiet=False)
    t.img("check", "-q", url, quiet=False)


@test()
def resize_survives_a_kill_and_reaches_a_member_that_was_left_out(t):
    paths = raw_files(t, 3, HEADER + SIZE)
    act(t, nodes := [file_node(path) for path in paths], 2, "create", superblock_size=SIZE)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(quorum_node(nodes[1:], 2))
        daemon.command("block_resize", node_name="q", size=2 * SIZE)
        write(t, daemon, OLD + NEW)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node := quorum_node(nodes, 2))
        wait_until_in_sync(daemon)
    check_equal(
        json.loads(t.img("info", "--output=json", "json:" + json.dumps(node)).out)["virtual-size"], 2 * SIZE
    )
    with open(paths[0], "rb") as file:
        check(file.read()[HEADER:] == OLD + NEW, "the member that was left out has other data")


@test()
def shrink_that_fails_keeps_the_end_of_the_disk(t):
    with members(t, "ab", 1) as (daemon, a, b):
        daemon.add(quorum_node(nodes_of((a, b)), 1, **FIFO))
        a.kill()
        b.kill()
        with contextlib.suppress(QmpError):
            daemon.command("block_resize", node_name="q", size=MIB)
            check(False, "the shrink has succeeded")
        a.start()
        b.start()
        wait_until_in_sync(daemon)
        with guest_of(t, daemon) as guest:
            guest.write(2 * MIB, NEW[:4096])
        daemon.unexport("q")
        check_reads(t, daemon, OLD[: 2 * MIB] + NEW[:4096] + OLD[2 * MIB + 4096 :])


@test()
def guest_can_not_make_plain_children_look_like_members(t):
    (path,) = raw_files(t, 1, HEADER + SIZE, "member")
    act(t, [file_node(path)], 1, "create", superblock_size=SIZE)
    with open(path, "rb") as file, Daemon(t.cell, t.work) as daemon:
        daemon.add(quorum_node([file_node(path) for path in raw_files(t, 2, SIZE)], 1))
        with guest_of(t, daemon) as guest:
            check_equal(answer(guest.write, 0, file.read(HEADER))[0], 1)


@test()
def children_that_are_declared_plain_show_the_superblock_of_their_guest(t):
    first, second = raw_files(t, 2, HEADER + SIZE)
    act(t, [file_node(first)], 1, "create", superblock_size=SIZE)
    shutil.copyfile(first, second)
    node = quorum_node([file_node(first), file_node(second)], 2)
    done = t.cell.run(
        "qemu-img",
        "compare",
        "-F",
        "raw",
        "-U",
        "json:" + json.dumps(node),
        first,
        cwd=t.work,
        variables={"QBR_QUORUM_PLAIN": "q"},
    )
    check(done.status == 0 and "mismatch" not in done.out, done)


@test()
def set_of_more_than_16_members_is_not_created(t):
    node = quorum_node(
        [file_node(path) for path in raw_files(t, 17, HEADER)],
        1,
        superblock="create",
        **{"superblock-size": 0},
    )
    t.fails("qemu-io", "-c", "flush", "json:" + json.dumps(node), names=("at most 16 members",))


@test()
def member_that_another_vm_has_locked_is_not_left_out(t):
    paths = raw_files(t, 3, HEADER + SIZE)
    t.img("create", "-q", "-f", "qcow2", paths[0], str(HEADER + SIZE))
    nodes = [
        {"driver": "qcow2", "file": file_node(paths[0], locking="on")},
        file_node(paths[1]),
        file_node(paths[2]),
    ]
    act(t, nodes, 2, "create", superblock_size=SIZE)
    with Daemon(t.cell, t.work) as first, Daemon(t.cell, t.work) as second:
        first.add(node := quorum_node(nodes, 2))
        check("lock" in refusal(second, node), second.output())


@test()
def formats_of_plain_children_are_probed_as_with_the_c_driver(t):
    for name in "ab":
        t.img("create", "-q", "-f", "qcow2", name, "64M")
    options = "driver=quorum,vote-threshold=2,children.0.file.filename=a,children.1.file.filename=b"
    check("virtual size: 64 MiB" in t.img("info", "--image-opts", options).out, "another size")
    t.io(options, "read -P 0 0 64k", options=("--image-opts",))


@test()
def image_is_created_on_a_set_that_the_job_opens(t):
    """QEMU 7.2 opens and closes the node in the job's coroutine."""
    paths = raw_files(t, 2, HEADER)
    act(
        t,
        nodes := [file_node(path) for path in paths],
        1,
        "create",
        superblock_size=0,
        superblock_chunk_size=MIB,
    )
    with Daemon(t.cell, t.work) as daemon:
        daemon.job(
            "blockdev-create",
            {"options": {"driver": "qcow2", "file": quorum_node(nodes, 1), "size": 64 * MIB}},
        )
    t.img("check", "-q", "json:" + json.dumps(qcow2_on(quorum_node(nodes, 1))))


@test()
def set_in_an_iothread_opens_and_closes(t):
    if t.cell.version < (8, 0):
        raise Skip("QEMU 7.2 aborts when a quorum is opened on nodes of an iothread, with the C driver too")
    paths = raw_files(t, 2, HEADER + SIZE)
    act(t, [file_node(path) for path in paths], 1, "create", superblock_size=SIZE)
    with Daemon(t.cell, t.work, "--object", "iothread,id=io") as daemon:
        for name, path in zip("ab", paths):
            daemon.add(file_node(path, **{"node-name": name}))
            daemon.raw("x-blockdev-set-iothread", {"node-name": name, "iothread": "io"})
        daemon.add(quorum_node(["a", "b"], 1))
        daemon.raw("x-blockdev-set-iothread", {"node-name": "q", "iothread": "io", "force": True})
        daemon.remove("q")
        check(daemon.quit() == 0, daemon.output())


@test()
def vm_migrates_with_a_member_missing_which_rejoins_on_the_target(t):
    paths = raw_files(t, 1, HEADER + SIZE, "shared")
    with (
        cluster(t, "a", HEADER + SIZE, program=Machine) as (source, a),
        Machine(t.cell, t.work, "-incoming", "defer") as target,
    ):
        act(
            t,
            nodes := [a.node(), file_node(paths[0], **{"node-name": "b", "locking": "on"})],
            1,
            "create",
            superblock_size=SIZE,
        )
        source.add(node := quorum_node(nodes, 1, **FIFO))
        a.kill()
        write(t, source, OLD)
        target.add(node)
        write(t, source, NEW)
        target.raw("migrate-incoming", {"uri": "unix:move"})
        source.raw("migrate", {"uri": "unix:move"})
        wait_for(
            lambda: target.command("query-status")["status"] != "inmigrate", 60, "the end of the migration"
        )
        check(source.quit() == 0, source.output())
        check_reads(t, target, NEW)
        a.start()
        target.add(a.node())
        target.raw("x-blockdev-change", {"parent": "q", "node": "a"})
        check_healed(target, (a,), NEW)


def migrate_to_the_c_driver(t, source, node):
    """The status of the migration, and the target's log."""
    with Machine(t.cell.with_c_drivers(), t.work, "-incoming", "defer") as target:
        target.add(node)
        for machine in (source, target):
            machine.raw(
                "migrate-set-capabilities", {"capabilities": [{"capability": "return-path", "state": True}]}
            )
        target.raw("migrate-incoming", {"uri": "unix:move"})
        source.raw("migrate", {"uri": "unix:move"})
        wait_for(
            lambda: source.command("query-migrate").get("status") in ("completed", "failed"),
            60,
            "the end of the migration",
        )
        return source.command("query-migrate")["status"], target.output()


@test()
def vm_with_a_set_does_not_migrate_to_the_c_driver(t):
    with members(t, "ab", 1, program=Machine) as (source, a, b):
        source.add(node := quorum_node(nodes_of((a, b)), 1, **FIFO))
        status, log = migrate_to_the_c_driver(t, source, node)
        check(status == "failed" and "needs-qemu-block-rs" in log, (status, log))
        wait_for(lambda: source.command("query-status")["running"], 60, "the source")
        write(t, source, NEW)
        check_healed(source, (a, b), NEW)


@test()
def vm_with_plain_children_migrates_to_the_c_driver(t):
    with cluster(t, "ab", program=Machine) as (source, a, b):
        source.add(node := quorum_node(nodes_of((a, b)), 1, **FIFO))
        check_equal(migrate_to_the_c_driver(t, source, node)[0], "completed")


@test()
def internal_snapshot_on_a_set_is_loaded_from_a_plain_image_with_the_c_driver(t):
    snapshot = {"tag": "s", "vmstate": "top", "devices": ["top"]}
    with (
        members(t, "ab", 1, program=Machine) as (vm, a, b),
        Machine(t.cell.with_c_drivers(), t.work) as later,
    ):
        vm.add(quorum_node(nodes_of((a, b)), 1, **FIFO))
        check_equal(
            vm.job("blockdev-create", {"options": {"driver": "qcow2", "file": "q", "size": MIB}}), None
        )
        vm.add(qcow2_on("q"))
        check_equal(vm.job("snapshot-save", snapshot), None)
        check(vm.quit() == 0, vm.output())
        later.add(qcow2_on({"driver": "raw", "offset": HEADER, "file": a.node()}))
        check(later.job("snapshot-load", snapshot) is None, later.output())


# --- random kills -------------------------------------------------------------------------------------------

# Each block has a cluster of its own, so a server that is killed loses the first write to it since a flush.
BLOCKS, STRIDE, BLOCK = 2048, 65536, 4096


class Writer:
    """A guest that knows which versions each block may have."""

    def __init__(self, rng):
        self.rng, self.version, self.lost = rng, 0, 0
        # By block: the versions that a crash may leave, and those that the next flush makes durable.
        self.durable, self.acknowledged = {}, {}

    def start_writes(self, guest):
        """The blocks and versions of the new writes, by their handles."""
        writes = {}
        for block in self.rng.sample(range(BLOCKS), self.rng.randint(1, 6)):
            self.version += 1
            self.durable.setdefault(block, {0}).add(self.version)
            self.acknowledged.setdefault(block, set(self.durable[block])).add(self.version)
            writes[
                guest.submit(WRITE, block * STRIDE, data=self.version.to_bytes(8, "big") * (BLOCK // 8))
            ] = block, self.version
        return writes

    def work(self, guest):
        writes = self.start_writes(guest)
        while guest.in_flight:
            handle, error, _ = guest.receive()
            if not error:
                block, version = writes[handle]
                self.acknowledged[block] = {version}
        if self.rng.random() < 0.5 and not answer(guest.flush)[0]:
            self.durable.update(self.acknowledged)
            self.acknowledged = {}

    def check(self, guest, blocks):
        """After a start. What the guest reads has to stay."""
        for block in blocks:
            data = guest.read(block * STRIDE, BLOCK)
            version = int.from_bytes(data[:8], "big")
            check(
                data == data[:8] * (BLOCK // 8) and version in self.durable[block],
                f"block {block} has {version}: {self.durable[block]}",
            )
            self.lost += version not in self.acknowledged.get(block, {version})
            self.durable[block] = {version}
        self.acknowledged = {}


def start_vm(t, node, down):
    """Starts with a server down if the others allow that."""
    daemon = Daemon(t.cell, t.work)
    if not down or refusal(daemon, node):
        for server in down:
            server.start()
        down.clear()
        daemon.add(node)
    return daemon


def random_kills(t, names, threshold, options):
    seed, kills, size = (
        int(os.environ.get("QBR_SEED", 1)),
        int(os.environ.get("QBR_CRASHES", 10)),
        BLOCKS * STRIDE,
    )
    rng = random.Random(seed)
    writer, down, recent, server_kills = Writer(rng), [], set(), 0
    with cluster(t, names, HEADER + size, image_format="qcow2") as (first, *servers):
        first.kill()
        act(t, nodes_of(servers), threshold, "create", superblock_size=size, superblock_chunk_size=4 * STRIDE)
        node = quorum_node(nodes_of(servers), threshold, **options)
        for _ in range(kills):
            with start_vm(t, node, down) as daemon, guest_of(t, daemon) as guest:
                writer.check(guest, recent)
                before = writer.version
                if not down and rng.random() < 0.3:
                    wait_until_in_sync(daemon)
                for _ in range(rng.randint(1, 8)):
                    writer.work(guest)
                    if rng.random() < 0.15 and (server := rng.choice(servers)) not in down:
                        server.kill()
                        server_kills += 1
                        (server.start if rng.random() < 0.5 else lambda: down.append(server))()
                writer.start_writes(guest)
                daemon.kill()
            recent = {block for block, versions in writer.durable.items() if max(versions) > before - 50}
            for server in (server for server in servers if server not in down and rng.random() < 0.5):
                server.kill()
                server_kills += 1
                down.append(server)
            while len(down) > (rng.random() < 0.3):
                down.pop().start()
        for server in down:
            server.start()
        with start_vm(t, node, []) as daemon, guest_of(t, daemon) as guest:
            writer.check(guest, writer.durable)
            wait_until_in_sync(daemon)
        data = [
            "json:" + json.dumps({"driver": "raw", "offset": HEADER, "file": server.node()})
            for server in servers
        ]
        for other in data[1:]:
            t.img("compare", "-q", data[0], other)
    t.note(
        f"seed {seed}: {kills} kills of QEMU, {server_kills} of servers, {writer.version} writes, "
        f"{writer.lost} unflushed ones lost"
    )


cases(
    "quorum/members",
    [
        ("random kills of qemu and servers lose no flushed write with 1 of 2", random_kills, "ab", 1, FIFO),
        (
            "random kills of qemu and servers lose no flushed write with 2 of 3",
            random_kills,
            "abc",
            2,
            REPAIRS,
        ),
    ],
)
