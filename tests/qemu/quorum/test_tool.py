# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs quorum, on files and on qemu-nbd servers."""

import json
import os
import random
import subprocess

from lib import rbd
from lib.harness import Skip, check, check_equal, test, wait_for
from lib.nbd import Client
from lib.nbd_server import Server
from lib.qmp import Daemon
from lib.quorum import quorum_node
from lib.quorum_tool import HEADER, content, examine, is_open_to_others, refused, start_tool, tool

MIB, NOBODY = 1 << 20, 65534
SIZE = 2 * MIB
DATA = random.Random(40).randbytes(MIB) + bytes(MIB)
NEW = b"n" * 4096


def write(t, name, data):
    with open(t.path(name), "wb") as file:
        file.write(data)


def create(t, *members):
    write(t, "disk", DATA)
    tool(t, "create", "--from", "raw:disk", *members)


def disk_of(t, name):
    return content(t, name)[HEADER : HEADER + SIZE]


def node_of(names, threshold):
    return quorum_node([{"driver": "file", "node-name": name, "filename": name} for name in names], threshold)


def guest(t, names, threshold, command):
    t.io("json:" + json.dumps(node_of(names, threshold)), command, "flush", options=(), quiet=False)


@test(core=True)
def set_is_created_from_an_image_and_exported_again(t):
    write(t, "disk", DATA)
    t.img("convert", "-f", "raw", "-O", "qcow2", "disk", "disk.qcow2")
    with Server(t, "server", 2 * SIZE) as server:
        members = ("a,1", "qcow2:b", server.uri())
        done = tool(t, "create", "--from", "qcow2:disk.qcow2", *members)
        check(
            "copying: 100%" in done.err
            and "The set is healthy: 3 members, vote-threshold 2, a disk of 2 MiB" in done.out,
            done,
        )
        check(disk_of(t, "a,1") == DATA == server.content()[HEADER : HEADER + SIZE], "the members")
        tool(t, "export", "--to", "qcow2:out", *members[1:])
    t.img("compare", "-q", "-s", "-f", "qcow2", "-F", "qcow2", "disk.qcow2", "out")
    check_equal({os.stat(t.path(name)).st_mode & 0o777 for name in ("a,1", "b", "out")}, {0o600})


@test(core=True)
def data_is_overwritten_only_with_force(t):
    late = bytes(3 * MIB) + b"x" * 512
    write(t, "b", late)
    refused(t, "b has data; --force", "create", "--size", "4M", "a", "b")
    check(content(t, "b") == late and not os.path.exists(t.path("a")), "a refusal has changed something")
    tool(t, "create", "--force", "--size", "4M", "a", "b")
    check(content(t, "a")[HEADER:] == content(t, "b")[HEADER:] == bytes(4 * MIB), "the disk is not empty")
    refused(t, "a is a member of the set", "create", "--size", "4M", "a", "c")
    write(t, "out", b"x" * 5 * MIB)
    refused(t, "out has data; --force", "export", "--to", "out", "a", "b")
    tool(t, "export", "--force", "--to", "out", "a", "b")
    check(content(t, "out") == bytes(4 * MIB), "the export")


@test()
def source_and_members_are_never_overwritten(t):
    create(t, "a", "b", "c")
    os.symlink("disk", t.path("link"))
    t.img("create", "-q", "-f", "qcow2", "-b", "disk", "-F", "raw", "overlay")
    write(t, "clone", content(t, "a"))
    before = [content(t, name) for name in ("disk", "a", "b", "c")]
    refused(t, "are the same image", "create", "--force", "--from", "raw:disk", "link", "d")
    refused(t, "are the same image", "create", "--force", "--from", "qcow2:overlay", "disk", "d")
    refused(t, "are the same image", "create", "--size", "1M", "d", "./d")
    refused(t, "is a member already", "create", "--from", "raw:a", "d", "e")
    refused(t, "are the same image", "add", "--force", "--new", "./a", "a", "b")
    refused(t, "or a copy of one", "add", "--force", "--new", "clone", "a", "b")
    refused(t, "is a member of this set", "export", "--force", "--to", "c", "a", "b")
    check(before == [content(t, name) for name in ("disk", "a", "b", "c")], "a refusal has changed something")


@test()
def root_becomes_the_user_who_controls_a_file(t):
    if not is_open_to_others(t):
        raise Skip("other users can't enter the checkout")
    os.mkdir(t.path("theirs"))
    os.chown(t.path("theirs"), NOBODY, NOBODY)
    write(t, "secret", DATA)
    os.chmod(t.path("secret"), 0o600)
    os.symlink("../secret", t.path("theirs/link"))
    t.img("create", "-q", "-f", "qcow2", "-b", "../secret", "-F", "raw", "theirs/overlay")
    for words in (("--force", "--size", "1M", "theirs/link"), ("--from", "qcow2:theirs/overlay", "theirs/a")):
        refused(t, "Permission denied", "create", *words, "theirs/b")
    check(
        content(t, "secret") == DATA and not os.path.exists(t.path("theirs/a")),
        "the file of root was written or copied",
    )
    tool(t, "create", "--size", "1M", "theirs/a", "theirs/b")
    tool(t, "add", "--new", "theirs/c", "theirs/a", "theirs/b")
    check_equal({os.stat(t.path(f"theirs/{name}")).st_uid for name in "abc"}, {NOBODY})
    refused(t, "use a directory of that user", "export", "--to", "out", "theirs/a", "theirs/b", "theirs/c")
    os.chmod(t.path("theirs"), 0o777)
    refused(t, "several users can change theirs/a", "examine", "theirs/a")


@test()
def image_on_an_nbd_server_gets_no_file_of_root_as_its_backing_file(t):
    if not is_open_to_others(t):
        raise Skip("other users can't enter the checkout")
    write(t, "secret", DATA)
    os.chmod(t.path("secret"), 0o600)
    with Server(t, "hostile", SIZE) as hostile, Server(t, "member", 2 * SIZE) as member:
        t.img("create", "-q", "-f", "qcow2", "-b", f"file:{t.path('secret')}", "-F", "raw", "overlay")
        t.img("convert", "-n", "-f", "raw", "-O", "raw", "overlay", hostile.uri())
        refused(t, "Permission denied", "create", "--from", f"qcow2:{hostile.uri()}", member.uri())
        check(not any(member.content()), "the file of root was copied")


@test()
def configuration_of_ceph_in_the_working_directory_is_not_read(t):
    rbd.plain(t).with_settings(t.path("ceph.conf"))
    refused(t, "rbd:rbd/", "create", "--size", "1M", "a", f"rbd:rbd/{t.image()}:client_mount_timeout=2")


@test()
def formats_are_never_guessed(t):
    t.img("create", "-q", "-f", "qcow2", "disk", "1M")
    refused(t, "--from needs the image's format", "create", "--from", "disk", "a", "b")
    refused(t, "formats are not guessed", "create", "--size", "1M", "a.qcow2", "b")
    refused(t, 'with a "driver"', "examine", 'json:{"file": {"filename": "disk"}}')
    tool(t, "create", "--from", "raw:disk", "a", 'json:{"driver": "null-co", "read-zeroes": true}', status=1)
    check_equal(content(t, "a")[HEADER : HEADER + 3], b"QFI")


@test()
def export_of_a_server_that_is_too_small_is_refused(t):
    with Server(t, "server", SIZE) as server:
        refused(t, f"has {SIZE} bytes, needs {SIZE + HEADER}", "create", "--size", "2M", "a", server.uri())
    check(not os.path.exists(t.path("a")), "a file was left behind")


@test()
def copy_whose_flush_fails_gets_no_superblock(t):
    write(t, "disk", DATA)
    write(t, "b", bytes(2 * SIZE))
    rule = {"event": "none", "iotype": "flush", "errno": 5}
    failing = "json:" + json.dumps(
        {"driver": "blkdebug", "image": {"driver": "file", "filename": "b"}, "inject-error": [rule]}
    )
    refused(t, "the copy has failed", "create", "--from", "raw:disk", "a", failing)
    check_equal(examine(t, "a", "b", status=4)["verdict"], "plain")


@test(core=True)
def members_of_a_running_vm_are_only_examined(t):
    create(t, "a", "b")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node_of("ab", 1))
        for command in (
            ("create", "--force", "--size", "1M"),
            ("add", "--new", "c"),
            ("choose", "--force"),
            ("export", "--to", "out"),
        ):
            refused(t, "lock", *command, "a", "b")
        check_equal(examine(t, "a", "b")["children"], ["current", "current"])
    check(disk_of(t, "a") == DATA, "the member")


@test()
def remote_set_that_was_not_closed_needs_the_operators_word(t):
    with Server(t, "a", 2 * SIZE) as a, Server(t, "b", 2 * SIZE) as b:
        create(t, a.uri(), b.uri())
        with Daemon(t.cell, t.work) as daemon:
            daemon.add(quorum_node([a.node(), b.node()], 1))
            with Client(t.work, daemon.export("q"), "q") as client:
                client.write(0, NEW)
                client.flush()
                daemon.kill()
        for command in (
            ("create", "--force", "--size", "1M"),
            ("add", "--new", "c"),
            ("choose", "--force"),
            ("export", "--to", "out"),
        ):
            refused(t, "--not-in-use", *command, a.uri(), b.uri())
        tool(t, "add", "--not-in-use", "--new", "c", a.uri(), b.uri())
    check(disk_of(t, "c") == NEW + DATA[4096:], "the new member")


@test()
def export_does_not_overwrite_a_member_of_a_running_vm(t):
    with Server(t, "a", 2 * SIZE) as a, Daemon(t.cell, t.work) as daemon:
        create(t, a.uri())
        daemon.add(quorum_node([a.node()], 1))
        create(t, "b")
        before = a.content()
        refused(t, "--not-in-use", "export", "--force", "--to", a.uri(), "b")
        check(a.content() == before, "the member was written")


@test()
def format_above_a_remote_member_is_refused(t):
    create(t, "qcow2:old")
    with Server(t, "a", 4 * SIZE, content(t, "old")) as a:
        member = {"driver": "qcow2", "file": a.node()}
        for name in (f"qcow2:{a.uri()}", "json:" + json.dumps(member)):
            refused(t, "format above a remote server", "create", "--force", "--size", "1M", name)
            refused(t, "format above a remote server", "add", "--force", "--new", name, "qcow2:old")
        # The way out for such a set.
        tool(t, "export", "--to", "plain", f"qcow2:{a.uri()}")


@test()
def lost_member_is_replaced_although_the_others_have_a_tie(t):
    create(t, "a", "b", "c")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(quorum_node([{"driver": "file", "filename": name} for name in "abc"], 2))
        with Client(t.work, daemon.export("q"), "q") as client:
            client.write(0, NEW)
            daemon.kill()
    write(t, "b", content(t, "b")[:HEADER] + DATA)
    refused(t, "could break the tie", "add", "--new", "d", "a", "b")
    tool(t, "remove", "a", "b", "d")
    check(disk_of(t, "a") == disk_of(t, "b") == disk_of(t, "d"), "the members differ")


@test(core=True)
def lost_member_is_replaced(t):
    create(t, "a", "b", "c")
    os.unlink(t.path("b"))
    found = examine(t, "a", "b", "c", status=3)
    check((found["children"], len(found["missing"])) == (["current", "unreadable", "current"], 1), found)
    done = tool(t, "replace", "--new", "b", "a", "c")
    check(
        "resyncing: 100%" in done.err and "The set is healthy: 3 members, vote-threshold 2" in done.out, done
    )
    check(disk_of(t, "b") == DATA, "the new member")


@test()
def members_are_added_replaced_and_removed(t):
    create(t, "a", "b")
    write(t, "c", b"x" * 512)
    refused(t, "c has data; --force", "add", "--new", "c", "a", "b")
    tool(t, "add", "--force", "--new", "c", "a", "b")
    refused(t, "name the member with --old", "replace", "--new", "d", "a", "b", "c")
    with Server(t, "server", 2 * SIZE) as server:
        tool(t, "replace", "--old", "a", "--new", server.uri(), "b", "c")
        check_equal(
            examine(t, "a", "b", "c", server.uri(), status=3)["children"],
            ["foreign", "current", "current", "current"],
        )
        tool(t, "remove", "--old", "b", "b", "c", server.uri())
        check(disk_of(t, "c") == DATA == server.content()[HEADER : HEADER + SIZE], "the new members")
        uuid = examine(t, "c", server.uri())["superblocks"][1]["member"]
        tool(t, "remove", "--old", uuid, "c", server.uri())
    check_equal(len(examine(t, "c")["superblocks"][0]["members"]), 1)


@test()
def stale_member_that_is_added_again_gets_what_it_lacks(t):
    create(t, "a", "b", "c")
    guest(t, "ab", 2, "write -P 0x6e 0 4k")
    check_equal(examine(t, "a", "b", "c", status=3)["children"], ["current", "current", "stale"])
    check(
        "3 members" in tool(t, "add", "--new", "c", "a", "b").out and disk_of(t, "c") == NEW + DATA[4096:],
        "the member",
    )


@test()
def interrupted_replacement_is_continued_and_leaves_no_process(t):
    create(t, "a", "b", "c")
    write(t, "d", bytes(2 * SIZE))
    slow = "json:" + json.dumps(
        {"driver": "throttle", "throttle-group": "slow", "file": {"driver": "file", "filename": "d"}}
    )
    limit = ("--object", "throttle-group,id=slow,x-bps-write=200000")
    process = start_tool(
        t, "replace", *limit, "--new", slow, "a", "c", stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    wait_for(lambda: any(content(t, "d")[:512]), 60, "the label")
    process.kill()
    process.wait()

    def is_unused(name):
        """Unlike a raw node, a quorum tolerates no other writer."""
        return (
            "Failed to get"
            not in t.cell.run(
                "qemu-io", "-r", "-c", "length", "json:" + json.dumps(node_of([name], 1)), cwd=t.work
            ).err
        )

    wait_for(lambda: all(map(is_unused, "acd")), 60, "the end of the locks")
    check(
        "The set is healthy: 3 members" in tool(t, "replace", "--force", "--new", "d", "a", "c").out,
        "the set",
    )
    check(disk_of(t, "d") == DATA, "the new member")


@test()
def source_is_not_overwritten_under_another_name(t):
    write(t, "disk", DATA)
    with Server(t, "served", HEADER + SIZE, DATA) as server:
        port = server.node()["server"]["port"]
        for source, name in (
            ("raw:disk", "file:disk"),
            ("raw:disk", 'json:{"driver": "file", "filename": "./disk"}'),
            (f"raw:{server.uri()}", f"nbd:localhost:{port}"),
            (f"raw:{server.uri()}", "json:" + json.dumps(server.node())),
        ):
            refused(t, "are the same image", "create", "--force", "--from", source, "a", name)
        check(content(t, "disk") == DATA and server.content().startswith(DATA), "a source was changed")


@test()
def disk_that_its_guest_has_made_a_member_is_exported(t):
    create(t, "inner")
    tool(t, "create", "--size", str(HEADER + SIZE), "a", "b")
    guest(t, "ab", 1, f"write -s inner 0 {HEADER + SIZE}")
    tool(t, "export", "--to", "out", "a", "b")
    check(content(t, "out") == content(t, "inner"), "the exported disk")


@test(core=True)
def split_brain_ends_with_the_chosen_member(t):
    create(t, "a", "b")
    refused(t, "nothing to choose", "choose", "a", "b")
    refused(t, "qemu-block-rs quorum choose", "export", "--to", "out", "a")
    for name, pattern in (("a", 0x61), ("b", 0x6E)):
        tool(t, "choose", name)
        guest(t, name, 1, f"write -P {pattern} 0 4k")
    check("split brain" in examine(t, "a", "b", status=4)["reason"], "the verdict")
    tool(t, "choose", "b", "a")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node_of("ab", 1))
        wait_for(lambda: "is whole again" in daemon.output(), 60, "the resync")
    check(disk_of(t, "a") == disk_of(t, "b") == NEW + DATA[4096:], "the members")


@test(core=True)
def stale_member_is_shown_and_needs_force_to_win(t):
    create(t, "a", "b", "c")
    tool(t, "add", "--new", "d", "a", "b", "c")
    guest(t, "abc", 2, "write -P 0x6e 0 4k")
    shown = tool(t, "examine", "a", "d", status=4).out
    check("a: current" in shown and "d: stale" in shown, shown)
    before = content(t, "a")
    refused(t, "d is stale, and lacks data that a has", "choose", "d", "a")
    check(content(t, "a") == before, "the current member was changed")
    tool(t, "choose", "--force", "d", "a")


@test()
def last_survivor_of_three_is_chosen_and_gets_two_new_members(t):
    create(t, "a", "b", "c")
    tool(t, "choose", "a")
    first, second = examine(t, "a", status=3)["missing"]
    tool(t, "replace", "--old", first, "--new", "d", "a")
    tool(t, "replace", "--old", second, "--new", "e", "a", "d")
    guest(t, "ade", 2, "write -P 0x6e 0 4k")
    check_equal(examine(t, "d", "e", status=3)["verdict"], "ok")
    check(disk_of(t, "d") == disk_of(t, "e") == NEW + DATA[4096:], "the new members")


@test()
def choice_among_two_of_four_members_can_be_opened(t):
    """The two missing members could reach the vote-threshold by themselves, as when the new disk fails during
    a replacement."""
    create(t, "a", "b", "c")
    tool(t, "add", "--new", "d", "a", "b", "c")
    examine(t, "a", "b", status=4)
    done = tool(t, "choose", "a", "b")
    first, _ = examine(t, "a", "b", status=3)["missing"]
    check("Replace or remove the missing members" in done.out, done)
    tool(t, "remove", "--old", first, "a", "b")
    tool(t, "replace", "--new", "e", "a", "b")
    guest(t, "abe", 2, "write -P 0x6e 0 4k")
    examine(t, "a", "b", "e")
    check(disk_of(t, "b") == disk_of(t, "e") == NEW + DATA[4096:], "the members")


@test()
def keys_appear_in_no_message(t):
    key = "AQBzZWNyZXRzZWNyZXRzZWNyZXQxMg=="
    names = (f"rbd:pool/image:conf=/nowhere:key={key}", f"https://user:{key}@127.0.0.1:1/disk")
    for arguments, status in (
        (("examine", *names), 4),
        (("examine", "--json", *names), 4),
        (("create", "--size", "1M", *names), 1),
        (("examine", "--wrong", "a", f"--to={names[0]}"), 2),
        (("examine", "--object", f"secret,id=,data={key}", "a"), 1),
    ):
        done = tool(t, *arguments, status=status)
        check(key not in done.out + done.err, done)


@test()
def qemu_without_our_driver_is_named(t):
    refused(t, "this QEMU has its own quorum driver", "create", "--size", "1M", "a", "b", cell=t.stock)
    check(not os.path.exists(t.path("a")), "a file was left behind")


@test(needs_gluster=True)
def member_is_a_file_on_gluster_which_the_tool_creates(t):
    create(t, "a", t.url())
    tool(t, "replace", "--old", "a", "--new", "b", t.url())
    check(disk_of(t, "b") == DATA == t.gluster_bytes()[HEADER:], "the members")


@test()
def member_is_an_image_on_ceph_which_the_tool_creates(t):
    # The tool would become the owner of the checkout for a configuration with an absolute path.
    rbd.plain(t).with_settings(t.path("conf"))
    url = rbd.url(t).replace(rbd.plain(t).conf, "conf")
    create(t, "a", url)
    refused(t, "is a member of the set", "create", "--size", "1M", "b", url)
    tool(t, "replace", "--old", "a", "--new", "b", url)
    check(disk_of(t, "b") == DATA == rbd.exported(t)[HEADER:], "the members")
