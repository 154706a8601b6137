# SPDX-License-Identifier: GPL-2.0-or-later
"""After an activation, an open or a reopen, a node sees what other clients have written, whatever its own
client has seen before."""

import contextlib
import os
import struct

from lib.harness import cases, check, check_equal, test, wait_for
from lib.qmp import Machine, QmpError, migrate
from lib.virtio import migrate_busy_guest

MIGRATIONS = int(os.environ.get("QBR_MIGRATIONS", "4"))
MIB = 1 << 20
# Every cache of the client is on, and keeps its content for longer than a test takes.
CACHING = {
    "performance.io-cache": "on",
    "performance.read-ahead": "on",
    "performance.nl-cache": "on",
    "performance.md-cache-timeout": "600",
    "performance.quick-read-cache-timeout": "60",
    "performance.cache-refresh-timeout": "60",
}


def io(machine, node, command):
    said = machine.io(node, command)
    check("failed" not in said and "ops;" in said, f"{command}: {said}")


def length(machine, node="g"):
    (found,) = [entry for entry in machine.command("query-named-block-nodes") if entry["node-name"] == node]
    return found["image"]["virtual-size"]


def take_over(source, target):
    migrate(source, target)
    wait_for(lambda: target.command("query-status")["running"], 60, "the start of the target")


def activate(t, target):
    with Machine(t.cell, t.work) as source:
        take_over(source, target)


@test(core=True)
def busy_guest_with_iothreads_is_migrated(t):
    t.img("create", "-q", "-f", "raw", t.url(), "1M")
    migrate_busy_guest(t, {"driver": "raw", "node-name": "disk", "file": t.node()})


@test(core=True)
def growing_qcow2_image_is_migrated_to_a_polled_target(t):
    t.img("create", "-q", "-f", "qcow2", t.url(volume="replica3"), f"{MIGRATIONS}M")
    direct = {"cache": {"direct": True}}
    node = {"driver": "qcow2", "node-name": "disk", "file": t.node(volume="replica3", **direct), **direct}
    places = [f"-P {number % 255 + 1} {number}M 1M" for number in range(MIGRATIONS)]
    with contextlib.ExitStack() as machines:
        source = machines.enter_context(Machine(t.cell, t.work))
        source.add(node)
        for place in places:
            target = machines.enter_context(Machine(t.cell, t.work, "-incoming", "defer"))
            target.add(node)
            target.command("query-named-block-nodes")
            io(source, "disk", f"write {place}")
            target.command("query-named-block-nodes")
            take_over(source, target)
            io(target, "disk", f"read {place}")
            check_equal(source.quit(), 0)
            source = target
        check_equal(source.quit(), 0)
    t.io(t.url(volume="replica3"), *(f"read {place}" for place in places), options=("-f", "qcow2"))
    t.img("check", "-q", t.url(volume="replica3"))


def caching_volume(t, kind):
    name = f"caching-{kind}"
    t.gluster.volume(name, kind)
    t.gluster.cli("volume", "set", name, *(word for pair in CACHING.items() for word in pair))
    return name


def sees_new_data(t, machine, volume, size, renew):
    """The node reads, another process overwrites the image and makes it longer, and `renew` follows."""
    io(machine, "g", "read -P 1 0 4k")
    t.img("resize", "-q", "-f", "raw", t.url(volume=volume), str(2 * size))
    t.io(t.url(volume=volume), f"write -P 2 0 {2 * size}")
    renew()
    # It continues the first read, as a read-ahead expects.
    io(machine, "g", "read -P 2 4k 4k")
    io(machine, "g", f"read -P 2 0 {size}")


def make_image(t, volume, size):
    t.img("create", "-q", "-f", "raw", t.url(volume=volume), str(size))
    t.io(t.url(volume=volume), f"write -P 1 0 {size}")


def nothing_cached_counts(t, kind, size):
    volume = caching_volume(t, kind)
    node = t.node(volume=volume)

    def open_again():
        # The idle connection is used again.
        machine.remove()
        machine.add(node)

    def reopen():
        machine.raw("blockdev-reopen", {"options": [{**node, "read-only": True}]})

    for renew in (lambda: activate(t, machine), open_again, reopen):
        make_image(t, volume, size)
        with Machine(
            t.cell, t.work, *(() if renew in (open_again, reopen) else ("-incoming", "defer"))
        ) as machine:
            machine.add(node)
            sees_new_data(t, machine, volume, size, renew)
            # QEMU doesn't ask for the length at a reopen.
            if renew is not reopen:
                check_equal(length(machine), 2 * size)
                io(machine, "g", f"read -P 2 {size} {size}")


# The client keeps the whole of a file of up to 64 KiB.
cases(
    "gluster/caches",
    [
        (
            f"nothing cached of {size >> 10} KiB on a {kind} volume counts after an activation an open or a "
            "reopen",
            nothing_cached_counts,
            kind,
            size,
        )
        for kind, size in (("plain", 16384), ("plain", MIB), ("shard", 3 * MIB), ("disperse", MIB))
    ],
    alone=True,
)


@test(alone=True)
def image_that_was_missing_is_found_once_it_exists(t):
    volume = caching_volume(t, "plain")
    with Machine(t.cell, t.work) as machine:
        make_image(t, volume, MIB)
        machine.add(t.node(volume=volume))
        with contextlib.suppress(QmpError):
            machine.add(t.node("new.img", volume, "new"))
        t.img("create", "-q", "-f", "raw", t.url("new.img", volume), "1M")
        machine.add(t.node("new.img", volume, "new"))
        check_equal(length(machine, "new"), MIB)


@test()
def image_whose_shards_were_replaced_can_be_opened_again(t):
    with Machine(t.cell, t.work) as machine:
        make_image(t, "shard", MIB)
        for pattern in (1, 2):
            for size in ("1M", "12M"):
                t.img("resize", "-q", "-f", "raw", "--shrink", t.url(volume="shard"), size)
            t.io(t.url(volume="shard"), f"write -P {pattern} 9M 4k")
            machine.add(t.node(volume="shard"))
            io(machine, "g", f"read -P {pattern} 9M 4k")
            io(machine, "g", "write -P 3 9M 4k")
            machine.remove()


@test()
def activated_node_does_not_read_from_a_brick_that_the_source_could_not_reach(t):
    """The target's client has never lost that brick. The test writes to the other bricks what the source's
    client would."""
    make_image(t, "replica3", MIB)
    copies = [t.brick(volume="replica3", index=index) for index in range(3)]

    def overwrite(path, byte):
        with open(path, "r+b") as file:
            file.write(bytes([byte]) * 4096)

    with Machine(t.cell, t.work, "-incoming", "defer") as target:
        target.add(t.node(volume="replica3", cache={"direct": True}))
        # The client reads from one brick, which may be any.
        for index, path in enumerate(copies):
            overwrite(path, index)
        (missed,) = [index for index in range(3) if "failed" not in target.io("g", f"read -P {index} 0 4k")]
        del copies[missed]
        for path in copies:
            overwrite(path, 7)
            # The counts of missed changes of data, attributes and directory entries.
            os.setxattr(path, f"trusted.afr.replica3-client-{missed}", struct.pack(">III", 1, 0, 0))
        activate(t, target)
        io(target, "g", "read -P 7 0 4k")
