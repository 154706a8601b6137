# SPDX-License-Identifier: GPL-2.0-or-later
"""A quorum with one child that is short, has lost its image, or can't be resized."""

from lib.harness import Skip, check, test, wait_for
from lib.nbd import Client
from lib.qcow2 import corrupt
from lib.qmp import Daemon, Machine, QmpError
from lib.quorum import (
    EVENTS,
    answer,
    error_rule,
    failing_node,
    file_node,
    is_self,
    quorum_node,
    raw_files,
    rules_file,
)

MIB = 1 << 20


def ours(t):
    if is_self():
        raise Skip("the C driver aborts, or fails with one child")
    return t.cell


def reported(daemon):
    """The children that were reported since the last question; not each time, as QEMU sends one such event a
    second."""
    return {data["node-name"] for name, data in daemon.take_events(*EVENTS) if name == "QUORUM_REPORT_BAD"}


def refusal(daemon, command, arguments):
    """The message with which a command is refused, or None."""
    try:
        daemon.raw(command, arguments)
    except QmpError as error:
        return str(error)
    return None


def wait_for_job(daemon, status):
    while daemon.wait_event("JOB_STATUS_CHANGE")["status"] != status:
        pass


# --- a child that has missed a write with which the others have grown ---------------------------------------


def with_a_short_child(t, daemon, **options):
    """A quorum "q" of 3 MiB or more, whose child c0 has only 1 MiB, as it failed when the others grew."""
    raw_files(t, 3, 0)
    rules_file(
        t.path("rules"), [("write", "enospc", sector) for sector in range(MIB // 512, 8 * MIB // 512, 8)]
    )
    daemon.add(
        quorum_node(
            [
                failing_node(t.path("child0"), "c0", config=t.path("rules")),
                failing_node(t.path("child1"), "c1"),
                failing_node(t.path("child2"), "c2"),
            ],
            2,
            **options,
        )
    )
    check(
        daemon.job("blockdev-create", {"options": {"driver": "qcow2", "file": "q", "size": 64 * MIB}})
        is None,
        "no image was made",
    )
    daemon.add({"driver": "qcow2", "node-name": "top", "file": "q"})
    with Client(t.work, daemon.export("top"), "top") as client:
        client.write(0, b"d" * 3 * MIB)
        client.flush()
    daemon.unexport("top")
    # Nobody has the permission to make the children longer any more.
    daemon.remove("top")
    lengths = {
        node["node-name"]: node["image"]["virtual-size"] for node in daemon.command("query-named-block-nodes")
    }
    check(lengths["c0"] < 2 * MIB and lengths["q"] == lengths["c1"] == lengths["c2"] > 3 * MIB, lengths)
    check("c0" in reported(daemon), "the child that failed was not reported")


@test(core=True)
def changes_beyond_the_end_of_a_short_child_succeed_on_the_others(t):
    with Daemon(ours(t), t.work) as daemon:
        with_a_short_child(t, daemon)
        with Client(t.work, daemon.export("q"), "q") as client:
            for change in (
                lambda: client.write(2 * MIB, b"w" * 4096),
                lambda: client.zero(2 * MIB + 4096, 4096),
            ):
                check(answer(change) == (0, None), "a change fails")
                check(reported(daemon) <= {"c0"}, "not the short child alone was reported")
            check(client.read(2 * MIB, 8192) == b"w" * 4096 + bytes(4096), "the data")
            client.flush()
        check(daemon.quit() == 0, daemon.output())


@test(core=True)
def read_beyond_the_end_of_a_short_child_repairs_nothing_that_can_not_be_repaired(t):
    with Daemon(ours(t), t.work) as daemon:
        with_a_short_child(t, daemon, **{"rewrite-corrupted": True})
        with Client(t.work, daemon.export("q"), "q") as client:
            check(client.read(2 * MIB, 65536) == b"d" * 65536, "the data")
        check(reported(daemon) <= {"c0"}, "not the short child alone was reported")
        check(daemon.quit() == 0, daemon.output())


@test(core=True)
def child_that_has_missed_a_write_brings_nothing_back_below_a_snapshot_until_a_copy_replaces_it(t):
    with Daemon(ours(t), t.work) as daemon:
        paths = raw_files(t, 3)
        daemon.add(
            failing_node(paths[0], "c0", **{"inject-error": [error_rule("write", "enospc", sector=0)]})
        )
        daemon.add(file_node(paths[1], **{"node-name": "c1"}))
        daemon.add(quorum_node(["c0", "c1"], 1, **{"read-pattern": "fifo"}))
        with Client(t.work, daemon.export("q"), "q") as client:
            client.write(0, b"n" * 4096)
            check(client.read(0, 4096) == b"n" * 4096, "the old data is back at once")
            t.img("create", "-q", "-f", "qcow2", t.path("overlay"), "1M")
            daemon.add(
                {
                    "driver": "qcow2",
                    "node-name": "overlay",
                    "backing": None,
                    "file": file_node(t.path("overlay")),
                }
            )
            daemon.raw("blockdev-snapshot", {"node": "c0", "overlay": "overlay"})
            check(client.read(0, 4096) == b"n" * 4096, "the old data is back below the snapshot")
            daemon.add(file_node(paths[2], **{"node-name": "new"}))
            daemon.raw(
                "blockdev-mirror",
                {"job-id": "m", "device": "q", "target": "new", "sync": "full", "replaces": "overlay"},
            )
            wait_for_job(daemon, "ready")
            daemon.raw("job-complete", {"id": "m"})
            wait_for_job(daemon, "null")
            daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.1"})
            check("old data" not in daemon.output(), daemon.output())
            check(client.read(0, 4096) == b"n" * 4096, "the copy has not got the data")
        check(daemon.quit() == 0, daemon.output())


# --- a child that has lost its image ------------------------------------------------------------------------


def with_a_corrupt_child(t, daemon, threshold=2, inline=False, damaged=1, **options):
    """A quorum "q" of three qcow2 images that hold the same, of which the first ones have turned out to be
    corrupt."""
    children = []
    for number in range(3):
        path = t.path(f"image{number}")
        t.img("create", "-q", "-f", "qcow2", path, "8M")
        t.ok("qemu-io", "-f", "qcow2", "-c", "write -P 7 0 1M", path, quiet=False)
        if number < damaged:
            # The open reads the first cluster, and fails if too few children are left then.
            corrupt(path, cluster=damaged - 1)
        children.append({"driver": "qcow2", "node-name": f"c{number}", "file": file_node(path)})
        if not inline:
            daemon.add(children[-1])
    daemon.add(
        quorum_node(children if inline else [child["node-name"] for child in children], threshold, **options)
    )


def requests_work(client, seed=1):
    """Every kind of request, on the first cluster and elsewhere."""
    data = bytes([seed]) * 4096
    check(answer(client.read, 65536, 65536) == (0, b"\7" * 65536), "a read fails")
    check(answer(client.write, 0, data) == (0, None), "a write fails")
    check(answer(client.zero, 4096, 4096) == (0, None), "zeroes fail")
    check(answer(client.trim, 2 * MIB, 65536) == (0, None), "a discard fails")
    check(answer(client.flush) == (0, None), "a flush fails")
    check(answer(client.read, 0, 12288) == (0, data + bytes(4096) + b"\7" * 4096), "the data")


@test(core=True)
def quorum_goes_on_when_a_child_has_lost_its_image(t):
    with Daemon(ours(t), t.work) as daemon:
        with_a_corrupt_child(t, daemon)
        with Client(t.work, daemon.export("q"), "q") as client:
            check(client.read(0, 65536) == b"\7" * 65536, "the data")
            check(reported(daemon) == {"c0"}, "not the corrupt child alone was reported")
            requests_work(client)
            check(reported(daemon) <= {"c0"}, "not the corrupt child alone was reported")
            # And it can be taken out.
            daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.0"})
            requests_work(client, 2)
        check(daemon.quit() == 0, daemon.output())


@test(core=True)
def quorum_below_its_threshold_fails_its_flushes(t):
    with Daemon(ours(t), t.work) as daemon:
        with_a_corrupt_child(t, daemon, damaged=2)
        with Client(t.work, daemon.export("q"), "q") as client:
            check(answer(client.write, 4 * MIB, b"x" * 4096) == (0, None), "a write fails")
            check(answer(client.read, 65536, 65536)[0] != 0, "a read succeeds")
            check(answer(client.flush)[0] != 0, "a flush says that one of three children is enough")
            check(answer(client.write, 4 * MIB, b"x" * 4096)[0] != 0, "a write succeeds")
        check(daemon.quit() == 1, daemon.output())


@test()
def node_on_a_quorum_below_its_threshold_fails_its_flushes(t):
    """The block layer asks the quorum, and not the clients' node, whether it is there."""
    with Daemon(ours(t), t.work) as daemon:
        with_a_corrupt_child(t, daemon, damaged=2)
        daemon.add({"driver": "raw", "node-name": "top", "file": "q"})
        with Client(t.work, daemon.export("top"), "top") as client:
            check(answer(client.write, 4 * MIB, b"x" * 4096) == (0, None), "a write fails")
            check(answer(client.read, 65536, 65536)[0] != 0, "a read succeeds")
            check(answer(client.flush)[0] != 0, "a flush says that one of three children is enough")
        check(daemon.quit() == 1, daemon.output())


@test(core=True)
def external_snapshot_of_a_quorum_with_a_child_without_image(t):
    """For inline children QEMU goes through them when it makes the node below the snapshot read-only."""
    for inline in (False, True):
        with Daemon(ours(t), t.work) as daemon:
            with_a_corrupt_child(t, daemon, inline=inline)
            with Client(t.work, daemon.export("q", writable=False), "q") as client:
                client.read(0, 65536)
            t.img("create", "-q", "-f", "qcow2", t.path("overlay"), "8M")
            daemon.add(
                {
                    "driver": "qcow2",
                    "node-name": "overlay",
                    "backing": None,
                    "file": file_node(t.path("overlay")),
                }
            )
            daemon.unexport("q")
            daemon.raw("blockdev-snapshot", {"node": "q", "overlay": "overlay"})
            with Client(t.work, daemon.export("overlay"), "overlay") as client:
                requests_work(client)
            check(daemon.quit() == 0, daemon.output())


@test(core=True)
def child_that_has_lost_its_image_is_replaced_by_a_copy(t):
    with Daemon(ours(t), t.work) as daemon:
        with_a_corrupt_child(t, daemon)
        with Client(t.work, daemon.export("q"), "q") as client:
            client.read(0, 65536)
            daemon.add(file_node(raw_files(t, 1, 8 * MIB, "new")[0], **{"node-name": "new"}))
            daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.0"})
            daemon.raw("blockdev-mirror", {"job-id": "copy", "device": "q", "target": "new", "sync": "full"})
            wait_for_job(daemon, "ready")
            # Here the guest is stopped, if there is one.
            daemon.raw("block-job-cancel", {"device": "copy"})
            wait_for_job(daemon, "null")
            daemon.raw("x-blockdev-change", {"parent": "q", "node": "new"})
            requests_work(client)
            client.flush()
        check(daemon.quit() == 0, daemon.output())
    with open(t.path("new0"), "rb") as file:
        check(
            file.read(12288) == b"\1" * 4096 + bytes(4096) + b"\7" * 4096,
            "the new child has not got the data",
        )


@test(core=True)
def commands_on_a_quorum_with_a_child_without_image_are_answered(t):
    """Whatever the answer is: QEMU goes through all nodes for many of them, and crashes easily at one that
    has lost its image."""
    for inline in (False, True):
        with Daemon(ours(t), t.work, "--object", "iothread,id=io") as daemon:
            with_a_corrupt_child(t, daemon, inline=inline, discard="unmap")
            daemon.add({"driver": "raw", "node-name": "top", "file": "q"})
            with Client(t.work, daemon.export("top"), "top") as client:
                client.read(0, 65536)
            daemon.unexport("top")
            t.img("create", "-q", "-f", "qcow2", t.path("overlay"), "8M")
            daemon.add(
                {
                    "driver": "qcow2",
                    "node-name": "overlay",
                    "backing": "top",
                    "file": file_node(t.path("overlay")),
                }
            )
            refused = []
            for name, arguments in (
                ("query-named-block-nodes", {}),
                ("query-named-block-nodes", {"flat": True}),
                ("x-debug-query-block-graph", {}),
                ("block-dirty-bitmap-add", {"node": "q", "name": "b"}),
                ("block-dirty-bitmap-remove", {"node": "q", "name": "b"}),
                ("x-blockdev-set-iothread", {"node-name": "overlay", "iothread": "io"}),
                ("x-blockdev-set-iothread", {"node-name": "overlay", "iothread": None}),
                (
                    "blockdev-reopen",
                    {"options": [{"driver": "raw", "node-name": "top", "file": "q", "read-only": True}]},
                ),
                (
                    "blockdev-reopen",
                    {"options": [{"driver": "raw", "node-name": "top", "file": "q", "read-only": False}]},
                ),
                ("blockdev-snapshot-internal-sync", {"device": "q", "name": "s"}),
                ("block_resize", {"node-name": "q", "size": 8 * MIB}),
            ):
                said = refusal(daemon, name, arguments)
                refused += [name] if said else []
            t.note(f"refused: {sorted(set(refused))}")
            daemon.raw("block-commit", {"job-id": "commit", "device": "overlay"})
            wait_for_job(daemon, "ready")
            daemon.raw("job-complete", {"id": "commit"})
            wait_for_job(daemon, "null")
            with Client(t.work, daemon.export("top"), "top") as client:
                requests_work(client)
            check(daemon.quit() == 1, daemon.output())


def migrate(t, source):
    """Migrate to a machine that has no disks; how that ends."""
    with Machine(t.cell, t.work, "-incoming", "defer") as target:
        address = f"unix:move{target.tag}"
        target.raw("migrate-incoming", {"uri": address})
        source.raw("migrate", {"uri": address})

        def ended():
            return source.command("query-migrate").get("status") in ("completed", "failed")

        wait_for(ended, 60, "the end of the migration")
        return source.command("query-migrate")["status"]


@test(core=True)
def migration_with_a_child_without_image_fails_and_the_guest_goes_on(t):
    """QEMU wants to make that child inactive too. Without it the migration succeeds."""
    with Machine(ours(t), t.work) as source:
        with_a_corrupt_child(t, source, threshold=1)
        # After a migration that has failed QEMU first activates what somebody uses.
        source.export("q", writable=False)
        source.io("q", "read 0 64k")
        check(migrate(t, source) == "failed", "QEMU has learnt it; the documents say that it fails")
        source.command("cont")
        said = source.io("q", "read -P 7 64k 64k") + source.io("q", "write -P 8 1M 64k")
        check("failed" not in said, said)
        source.raw("x-blockdev-change", {"parent": "q", "child": "children.0"})
        source.remove("c0")
        check(migrate(t, source) == "completed", source.output())


# --- a child that can't be resized --------------------------------------------------------------------------


def sizes(t, count):
    found = []
    for number in range(count):
        with open(t.path(f"child{number}"), "rb") as file:
            found.append(file.seek(0, 2))
    return found


def stubborn(t, daemon, server):
    """Two files and an image of an NBD server, of 4 MiB each."""
    for path in raw_files(t, 3, 4 * MIB):
        with open(path, "r+b") as file:
            file.write(b"k" * 4 * MIB)
    server.add(file_node(t.path("child2"), **{"node-name": "r"}))
    daemon.add(
        {
            "driver": "nbd",
            "node-name": "c2",
            "export": "r",
            "server": {"type": "unix", "path": t.path(server.export("r"))},
        }
    )
    daemon.add(
        quorum_node(
            [file_node(t.path(f"child{number}"), **{"node-name": f"c{number}"}) for number in range(2)]
            + ["c2"],
            2,
        )
    )


@test(core=True)
def block_resize_with_a_child_that_can_not_be_resized_changes_nothing(t):
    with Daemon(ours(t), t.work) as server, Daemon(ours(t), t.work) as daemon:
        stubborn(t, daemon, server)
        for size in (2 * MIB, 8 * MIB):
            said = refusal(daemon, "block_resize", {"node-name": "q", "size": size})
            check(said and "'c2'" in said and "Cannot resize NBD nodes" in said, said)
            check(sizes(t, 3) == [4 * MIB] * 3, sizes(t, 3))
            with Client(t.work, daemon.export("q"), "q") as client:
                check(client.size == 4 * MIB and client.read_all() == b"k" * 4 * MIB, "the data")
                client.write(4 * MIB - 512, b"k" * 512)
            check(reported(daemon) == set(), "a child was reported")
            daemon.unexport("q")
        # Without that child it works.
        daemon.raw("x-blockdev-change", {"parent": "q", "child": "children.2"})
        daemon.raw("block_resize", {"node-name": "q", "size": 2 * MIB})
        check(sizes(t, 3) == [2 * MIB, 2 * MIB, 4 * MIB], sizes(t, 3))
        check((daemon.quit(), server.quit()) == (0, 0), daemon.output())


@test(core=True)
def shrink_that_a_child_refuses_loses_nothing(t):
    """qemu-img asks for the exact length, which block_resize does not."""
    with Daemon(ours(t), t.work) as server:
        with Daemon(ours(t), t.work) as daemon:
            stubborn(t, daemon, server)
            check(daemon.quit() == 0, daemon.output())
        node = (
            "driver=quorum,vote-threshold=2,children.2.driver=nbd,children.2.export=r,"
            f"children.2.server.type=unix,children.2.server.path={t.path(server.export('r', 'again'))},"
            + ",".join(
                f"children.{number}.driver=file,children.{number}.filename={t.path(f'child{number}')}"
                for number in range(2)
            )
        )
        t.fails(
            "qemu-img",
            "resize",
            "-q",
            "--shrink",
            "--image-opts",
            node.replace("export=r", "export=again"),
            "2M",
        )
        check(server.quit() == 0, server.output())
    for number in range(3):
        with open(t.path(f"child{number}"), "rb") as file:
            check(file.read() == b"k" * 4 * MIB, f"child {number} has lost data")
