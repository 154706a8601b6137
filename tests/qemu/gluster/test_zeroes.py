# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes of zeroes: the bricks' changelog, small requests, and a driver without hooks or translator."""

import copy
import os
import signal
import subprocess
import uuid
from pathlib import Path

from lib.harness import cases, check, check_equal, test, wait_for
from lib.model import compare
from lib.nbd import NO_HOLE, TRIM, ZEROES, Client
from lib.qmp import Daemon

from . import test_threads
from .test_reboots import MIB, SIZE, Volume
from .test_returns import without


def changelog_records_zeroes(t, kind, files, flags=NO_HOLE, later_shards=None):
    """Geo-replication copies the files and shards that have a record of data."""
    with Volume(t, kind) as volume, Daemon(t.cell, t.work) as daemon:
        volume.create()
        t.io(t.url("a.img", volume.name), f"write -P 1 0 {SIZE}")
        t.gluster.volume_set(volume.name, "changelog.changelog", "on")
        if later_shards:
            t.gluster.volume_set(volume.name, "features.shard-block-size", later_shards)
        daemon.add(volume.node() | {"discard": "unmap"})
        with Client(t.work, daemon.export()) as client:
            # The second request crosses into the next shard.
            for offset in (MIB, 3 * MIB):
                client.submit(ZEROES, offset, 2 * MIB, flags=flags)
            check_equal([client.receive()[1] for _ in range(2)], [0, 0])
            client.flush()
        brick = Path(t.gluster.bricks(volume.name)[0])
        changed = [Path(t.brick("a.img", volume.name, 0)), *brick.glob(".shard/*.1")]
        check_equal(len(changed), files)
        logs = (path for path in brick.glob(".glusterfs/changelogs/**/CHANGELOG*") if path.is_file())
        records = b"".join(path.read_bytes() for path in logs)
        for path in changed:
            gfid = uuid.UUID(bytes=os.getxattr(path, "trusted.gfid"))
            check(f"D{gfid}".encode() in records, f"no record of {path.name}")


def few_zeroes_are_data_unless_they_are_concurrent(t):
    size, count = 65536, 32
    with Volume(t, "plain") as volume, Daemon(t.cell, t.work) as daemon:
        volume.create()
        t.gluster.cli("volume", "profile", volume.name, "start")
        daemon.add(volume.node())
        with Client(t.work, daemon.export()) as client:
            for number in range(count):
                client.submit(ZEROES, 2 * number * size, size, flags=NO_HOLE)
                check_equal(client.receive()[1], 0)
            client.flush()
            check_equal(t.gluster.operations(volume.name)["zerofill"], 0)
            # All requests are there when the daemon continues.
            os.kill(daemon.pid, signal.SIGSTOP)
            for number in range(count):
                client.submit(ZEROES, 2 * number * size, size, flags=NO_HOLE)
            os.kill(daemon.pid, signal.SIGCONT)
            check_equal([client.receive()[1] for _ in range(count)], [0] * count)
            zerofills = t.gluster.operations(volume.name)["zerofill"]
            check(zerofills >= count // 2, f"{zerofills} zerofills")


def hooks_work_without_the_translator(t):
    """Without the hooks the concurrent zeroes would be written as data too."""
    own = copy.copy(t)
    own.cell = without(t, "replicate")
    few_zeroes_are_data_unless_they_are_concurrent(own)


def tmpfs_without(t, *parts):
    test_threads.concurrent_zeroes_leave_the_right_bytes_on_tmpfs(t, without(t, *parts))


cases(
    "gluster/zeroes",
    [
        ("changelog records zeroes", changelog_records_zeroes, "replica3", 1),
        ("changelog records zeroes in each shard", changelog_records_zeroes, "shard", 2),
        ("changelog records zeroes that unmap", changelog_records_zeroes, "shard", 2, 0),
        (
            "changelog records zeroes in shards of an earlier size",
            changelog_records_zeroes,
            "shard",
            2,
            0,
            "64MB",
        ),
        ("few zeroes are data unless they are concurrent", few_zeroes_are_data_unless_they_are_concurrent),
        ("hooks work without the translator", hooks_work_without_the_translator),
    ],
    alone=True,
)
cases(
    "gluster/zeroes",
    [
        (f"without {title}, concurrent zeroes leave the right bytes on tmpfs", tmpfs_without, *parts)
        for title, *parts in (
            ("the hooks", "hooks"),
            ("the translator", "replicate"),
            ("hooks and translator", "hooks", "replicate"),
        )
    ],
    alone=True,
    only_in="debian13",
)


@test(alone=True)
def zeroes_that_may_unmap_replace_data_on_a_full_brick(t):
    """A brick that has only its reserve left refuses each discard, but lets data be overwritten."""
    with Volume(t, "plain") as volume, Daemon(t.cell, t.work) as daemon:
        volume.create()
        t.io(t.url("a.img", volume.name), f"write -P 1 0 {SIZE}")
        daemon.add(volume.node())
        with Client(t.work, daemon.export()) as client:
            t.gluster.volume_set(volume.name, "storage.reserve", "1PB")

            def error_of(command, offset):
                client.submit(command, offset, MIB)
                return client.receive()[1]

            wait_for(lambda: error_of(TRIM, 0), 30, "a full brick")
            check_equal(error_of(ZEROES, MIB), 0)
            client.flush()
            compare(bytes(MIB), client.read(MIB, MIB), "the zeroes")


@test(alone=True)
def hole_of_one_fragment_is_data(t):
    """The first fragment of these bytes is all zero, and a brick's file system may store that as a hole."""
    with Volume(t, "disperse") as volume:
        names = [f"{number}.img" for number in range(8)]
        for name in names:
            volume.create(name)
            t.io(t.url(name, volume.name), "write -P 0xff 1M 2M")
            for brick in volume.bricks:
                subprocess.run(["fallocate", "--dig-holes", t.brick(name, volume.name, brick)], check=True)
        check(os.stat(t.brick(names[0], volume.name)).st_blocks < 64, "no fragment has a hole")
        expected = (bytes(1 << 20) + b"\xff" * (2 << 20)).ljust(8 << 20, b"\0")
        for name in names:
            t.img("convert", "-f", "raw", t.url(name, volume.name), t.path("copy"))
            compare(expected, Path(t.path("copy")).read_bytes(), name)
        check('"zero": true' in t.img("map", "--output=json", t.url(name, volume.name)).out, "no hole shows")
