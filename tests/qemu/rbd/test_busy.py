# SPDX-License-Identifier: GPL-2.0-or-later
"""Long maintenance beside a busy guest: it ends, the guest does not wait for it, and it takes no longer than
with the C driver.

QBR_MAINTENANCE_ROUNDS is how often each driver is timed.
"""

import errno
import os
import zlib

from lib.harness import Skip, cases, check, check_equal, check_latency, test, wait_for
from lib.rbd import BITS, MIB, Served, c_cell, exported, info, plain, snapshots, some_bytes, spec
from lib.rbd_lock import DEFAULT, check_map
from lib.rbd_operator import BLOCK, PASSPHRASE, WITH_KEY, Guest, Tool, far_away, librbd, percentages

GIB = 1 << 30
ROUNDS = int(os.environ.get("QBR_MAINTENANCE_ROUNDS", "2"))
FEATURES = sum(BITS[name] for name in DEFAULT)
# The guest works in the first bytes of its disk.
LENGTH = MIB
# No request of the guest may take as long, in seconds.
PATIENCE = 1
# By how much the start of the tool varies, in seconds.
START_JITTER = 0.2


def checksums(data):
    return [zlib.crc32(data[at : at + BLOCK]) for at in range(0, len(data), BLOCK)]


def make_parent(t, other, size, pieces):
    other("create", t.image("parent"), size, FEATURES, pieces)
    other("snapshot", t.image("parent"), "s")


def make_clone(t, other, size):
    """The image `a`, a clone of random bytes; those bytes."""
    make_parent(t, other, size, [(0, size, 1)])
    other("clone", t.image("parent"), t.image("a"), 0, FEATURES)
    return some_bytes(size)


def check_undisturbed(guest):
    check(not guest.errors, f"errors of the guest: {guest.errors}")
    check_latency(guest.longest < PATIENCE, f"longest request {guest.longest:.2f} s")


def check_flattened(t, other, content):
    check("parent" not in info(t), "the image still has its parent")
    check(other("checksums", t.image("a"), None) == checksums(content), "librbd reads wrong data")
    check_map(t, plain(t), spec(t))


# --- backup agents ---


@test(core=True)
def client_that_has_made_a_snapshot_can_not_roll_the_disk_back(t):
    with librbd(t) as other:
        other("create", t.image("a"), LENGTH, FEATURES, [])
        other("snapshot", t.image("a"), "old")
        with Served(t) as client:
            client.write(0, b"g" * BLOCK)
            client.flush()
            other("snapshot_and_stay", t.image("a"), "new")
            check_equal(other("roll_back", t.image("a"), "old"), errno.EROFS)
            check(client.read(0, BLOCK) == b"g" * BLOCK, "the disk was rolled back")


@test()
def guest_does_not_wait_for_a_client_that_was_killed_after_its_snapshot(t):
    with librbd(t) as other:
        other("create", t.image("a"), LENGTH, FEATURES, [])
        with Served(t) as client, Guest(client, 0, bytes(LENGTH)) as guest:
            other("snapshot_and_stay", t.image("a"), "s")
            other.kill()
            guest.go_on()
            # Each notification waits for the dead client now.
            Tool(t, "snap", "create", "--skip-quiesce", spec(t) + "@t").succeed()
            guest.go_on()
    check_equal(snapshots(t), ["s", "t"])
    check_undisturbed(guest)


# --- a flatten, and what happens meanwhile ---


@test(core=True)
def flatten_shows_its_progress_and_does_not_stall_the_guest(t):
    with librbd(t) as other:
        content = make_clone(t, other, 32 * MIB)
        with Served(t, cell=far_away(t, 0.005)) as client, Guest(client, 0, content[:LENGTH]) as guest:
            shown = percentages(Tool(t, "flatten", spec(t)).succeed().err)
        check(len(set(shown)) > 1 and shown == sorted(shown), shown)
        check_flattened(t, other, guest.content() + content[LENGTH:])
        check_undisturbed(guest)


def in_the_middle_of_a_flatten(t, meanwhile):
    """`meanwhile` gets the tool and the daemon, and returns the bytes by which it has made the image
    longer."""
    with librbd(t) as other:
        content = make_clone(t, other, 32 * MIB)
        with Served(t, cell=far_away(t, 0.02)) as client, Guest(client, 0, content[:LENGTH]) as guest:
            content += meanwhile(t, Tool(t, "flatten", spec(t)).wait_progress(), client.daemon) or b""
        check(not guest.errors, guest.errors)
        check_flattened(t, other, guest.content() + content[LENGTH:])


def tool_is_killed(t, tool, daemon):
    tool.process.kill()
    tool.wait()
    wait_for(lambda: "is done" in daemon.output(), 120, "the end of the flatten")


def second_flatten_begins(t, tool, _):
    second = Tool(t, "flatten", spec(t)).wait()
    tool.succeed()
    # The owner says that there is no parent any more, which the tool of Ceph 16 takes for a success.
    check_equal(second.status, 0 if t.cell.servers == "bookworm" else errno.EINVAL)


def snapshots_come_and_go(t, tool, daemon):
    Tool(t, "snap", "create", spec(t) + "@one").succeed()
    daemon.raw("blockdev-snapshot-internal-sync", {"device": "r", "name": "two"})
    Tool(t, "snap", "remove", spec(t) + "@one").succeed()
    tool.succeed()
    # The snapshot needs the parent no more.
    plain(t).rbd("snap", "purge", "--no-progress", spec(t, "parent"))
    plain(t).rbd("rm", "--no-progress", spec(t, "parent"))
    check(
        exported(t, "a@two")[LENGTH : 32 * MIB] == some_bytes(32 * MIB)[LENGTH:],
        "the snapshot has wrong data",
    )


def other_long_operations_run(t, tool, _):
    others = [
        Tool(t, *words, spec(t))
        for words in (["object-map", "rebuild"], ["sparsify"], ["resize", "-s", "33M"])
    ]
    for one in (tool, *others):
        one.succeed()
    return bytes(MIB)


cases(
    "rbd/busy",
    [
        (
            f"flatten ends right if meanwhile {function.__name__.replace('_', ' ')}",
            in_the_middle_of_a_flatten,
            function,
        )
        for function in (
            tool_is_killed,
            second_flatten_begins,
            snapshots_come_and_go,
            other_long_operations_run,
        )
    ],
)


@test()
def tool_finishes_a_flatten_whose_machine_has_stopped(t):
    with librbd(t) as other:
        content = make_clone(t, other, 32 * MIB)
        with Served(t, cell=far_away(t, 0.02)) as client:
            client.write(0, content[:BLOCK])
            tool = Tool(t, "flatten", spec(t)).wait_progress()
        check("left to the next owner" in client.daemon.output(), client.daemon.output())
        done = tool.succeed()
        check(done.seconds < 25, f"the tool has waited for its timeout: {done}")
        check_flattened(t, other, content)


def interrupted_without_a_key(t, is_closed):
    """If the tool started again by itself, it would copy the parent's data without encrypting it."""
    if t.cell.servers == "bookworm":
        raise Skip("librbd 16 gives a clone no key of its own")
    with librbd(t) as other:
        content = make_clone(t, other, 32 * MIB)
        content = content[: -other("encrypt", t.image("a"), PASSPHRASE)]
        with Served(t, cell=far_away(t, 0.02), **WITH_KEY) as client:
            client.write(0, content[:BLOCK])
            tool = Tool(t, "flatten", spec(t)).wait_progress()
            if not is_closed:
                Tool(t, "object-map", "check", spec(t)).succeed()
                tool.process.wait()
        done = tool.wait()
        check(
            other("checksums", t.image("a"), PASSPHRASE) == checksums(content),
            f"the image is destroyed: {done}",
        )
        check_equal(done.status, errno.ECANCELED)


cases(
    "rbd/busy",
    [
        (
            f"flatten of an encrypted clone is not left to the tool when {what}",
            interrupted_without_a_key,
            is_closed,
        )
        for what, is_closed in (("the machine stops", True), ("the lock is requested", False))
    ],
)


# --- times ---


def timed(t, cell, name, content, commands):
    """Run the commands on an image beside a busy guest. Of each: its time, the guest's longest request, and
    the percentages shown."""
    found = []
    with Served(t, name, cell=cell) as client, Guest(client, 0, content) as guest:
        for words in commands:
            guest.longest = 0
            done = Tool(t, *(spec(t, name) if word == "IMAGE" else word for word in words)).succeed()
            guest.go_on()
            found.append((done.seconds, guest.longest, percentages(done.err)))
    check(not guest.errors, guest.errors)
    check_map(t, plain(t), spec(t, name))
    with Served(t, name, cell=c_cell(t), writable=False) as client:
        check(client.read(0, LENGTH) == guest.content(), "librbd reads wrong data")
    plain(t).rbd("rm", "--no-progress", spec(t, name))
    return found


def race(t, make, content, *commands):
    """The drivers take turns, so that both meet the same load. Of each the best time counts, and the longest
    request."""
    runs = {"C driver": [], "ours": []}
    for number in range(ROUNDS):
        for driver, cell in (("C driver", c_cell(t)), ("ours", t.cell)):
            name = f"{driver[0]}{number}"
            make(t.image(name))
            runs[driver].append(timed(t, cell, name, content, [command.split() for command in commands]))
    wrong = []
    for command, c, ours in zip(commands, zip(*runs["C driver"]), zip(*runs["ours"])):
        (c_time, c_wait), (time, wait) = (
            (min(run[0] for run in side), max(run[1] for run in side)) for side in (c, ours)
        )
        t.note(
            f"{command}: {time:.2f} s, longest request {wait:.2f} s; C driver: {c_time:.2f} s, {c_wait:.2f} s"
        )
        if time > 1.5 * c_time + START_JITTER or wait >= PATIENCE:
            wrong.append(f"{command} is too slow, or stalls the guest")
        wrong += [
            f"{command} shows no progress in {seconds:.1f} s"
            for seconds, _, shown in ours
            if seconds > 2 and len(set(shown)) < 2
        ]
    check_latency(not wrong, wrong)


def flatten_race(t, size, pieces):
    with librbd(t) as other:
        make_parent(t, other, size, pieces)
        race(
            t,
            lambda name: other("clone", t.image("parent"), name, 0, FEATURES),
            some_bytes(pieces[0][1])[:LENGTH],
            "flatten IMAGE",
        )
    plain(t).rbd("snap", "purge", "--no-progress", spec(t, "parent"))
    plain(t).rbd("rm", "--no-progress", spec(t, "parent"))


def space_race(t, size, pieces, order):
    with librbd(t) as other:
        race(
            t,
            lambda name: other(
                "create", name, size, BITS["layering"] | BITS["exclusive-lock"], pieces, None, order
            ),
            some_bytes(pieces[0][1])[:LENGTH],
            "feature enable IMAGE object-map fast-diff",
            "object-map rebuild IMAGE",
            "sparsify IMAGE",
            f"resize --allow-shrink -s {size // 20}B IMAGE",
        )


cases(
    "rbd/busy",
    [
        (
            "flatten of a full clone takes no longer than with the C driver",
            flatten_race,
            128 * MIB,
            [(0, 128 * MIB, 1)],
        ),
        (
            "flatten of a thin clone takes no longer than with the C driver",
            flatten_race,
            512 * MIB,
            [(0, 4 * MIB, 1)],
        ),
        (
            "rebuild, sparsify and shrink of a thin image take no longer than with the C driver",
            space_race,
            20 * GIB,
            [(0, LENGTH, 1)],
            22,
        ),
        (
            "rebuild, sparsify and shrink of a full image take no longer than with the C driver",
            space_race,
            80 * MIB,
            [(0, 40 * MIB, 1), (40 * MIB, 40 * MIB, None)],
            16,
        ),
    ],
    alone=True,
)
