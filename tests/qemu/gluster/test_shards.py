# SPDX-License-Identifier: GPL-2.0-or-later
"""Requests that meet the creation of their shard, and a file's size that its shards contradict."""

import contextlib
import glob
import os
import struct
import subprocess
from pathlib import Path

from lib.gluster import slow_calls
from lib.harness import LONG_PAUSE, cases, check, check_equal, test, wait_for
from lib.model import compare
from lib.nbd import READ, WRITE, Client
from lib.qmp import Daemon

from .machines import wait_for_locks
from .test_conversions import marks
from .test_reboots import SIZE, Volume
from .test_returns import DIRECT, VIRT, configure, without_translator
from .test_second_failures import delays
from .test_survival import succeeds
from .test_threads import on_tmpfs

SHARD = 4 << 20
# The client holds smaller writes back, to merge them.
BLOCK = 256 << 10


@test(alone=True)
def write_during_the_creation_of_its_shard_reaches_all_bricks(t):
    """One brick pauses between the shard's creation and its GFID, and the second write falls into the pause.
    The client acknowledges both writes at once."""
    volume, first, second = "new-shards", b"1" * BLOCK, b"2" * BLOCK
    t.gluster.volume(volume, "disperse")
    t.gluster.volume_set(volume, "features.shard", "on")
    t.gluster.volume_set(volume, "features.shard-block-size", "4MB")
    # A heal would hide the fault.
    t.gluster.cli("volume", "heal", volume, "disable")
    t.img("create", "-q", "-f", "raw", t.url(volume=volume), str(2 * SHARD))
    shards = t.gluster.on_brick(volume, ".shard/*")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node(volume=volume))
        with Client(t.work, daemon.export()) as client:
            with slow_calls(t.gluster.brick_pids(volume)[0], "mknodat", 2000):
                client.write(SHARD, first)
                wait_for(lambda: glob.glob(shards), 30, "the shard")
                client.write(SHARD + (1 << 20), second)
                client.flush()
            check_equal(client.read(SHARD, BLOCK) + client.read(SHARD + (1 << 20), BLOCK), first + second)
        check_equal(daemon.quit(), 0)
    check_equal(marks(t, volume, t.image()), [])


def content(t, volume):
    """The image as a new client reads it."""
    t.img("convert", "-f", "raw", t.url(volume=volume), t.path("copy"))
    return Path(t.path("copy")).read_bytes()


@test(alone=True)
def write_whose_update_of_the_size_has_failed_is_whole_after_its_repetition(t):
    """The brick dies while the update waits. The first cluster of qcow2 lies at the end of the file."""
    with Volume(t, "shard") as volume, Daemon(t.cell, t.work) as daemon:
        configure(t, volume, DIRECT | delays("fxattrop", 1))
        t.gluster.cli("volume", "stop", volume.name)
        t.gluster.restart_bricks(volume.name)
        volume.create("a.img", "qcow2")
        daemon.add({"driver": "qcow2", "node-name": "g", "file": volume.node(node="file")})
        with Client(t.work, daemon.export()) as client:
            client.write(0, b"1" * 65536)
            client.flush()
            client.submit(WRITE, 65536, data=b"2" * 65536)
            wait_for(lambda: b"2" * 65536 in t.gluster_bytes(volume=volume.name), 30, "the data")
            os.kill(t.gluster.brick_pids(volume.name)[0], 9)
            check(client.receive()[1], "the write has succeeded")
            wait_for(lambda: not t.gluster.brick_pids(volume.name), 30, "the end of the brick")
            t.gluster.restart_bricks(volume.name)
            wait_for(lambda: succeeds(client.write, 65536, b"2" * 65536), 60, "the write", LONG_PAUSE)
            client.flush()
        check_equal(daemon.quit(), 0)
        t.io(t.url(volume=volume.name), "read -P 0x32 64k 64k", options=("-r", "-f", "qcow2"))


@contextlib.contextmanager
def old_size_in_the_client(t):
    """The query makes the next request fetch the size, which is still the old one."""
    with Volume(t, "shard") as volume, Daemon(t.cell, t.work) as daemon:
        configure(t, volume, DIRECT | delays("fxattrop", 1))
        t.gluster.cli("volume", "stop", volume.name)
        t.gluster.restart_bricks(volume.name)
        volume.create("a.img", "qcow2")
        daemon.add(volume.node(node="file"))
        daemon.add({"driver": "qcow2", "node-name": "g", "file": "file"})
        with Client(t.work, daemon.export()) as client:
            client.write(0, b"1" * 65536)
            client.flush()
            client.submit(WRITE, 65536, data=b"2" * 65536)
            wait_for(lambda: b"2" * 65536 in t.gluster_bytes(volume=volume.name), 30, "the data")
            daemon.command("query-named-block-nodes")
            client.submit(READ, 0, 4096)
            check_equal([client.receive()[1] for _ in range(2)], [0, 0])
            yield volume, daemon, client


@test(alone=True)
def write_is_read_back_after_a_query_has_met_its_update_of_the_size(t):
    with old_size_in_the_client(t) as (_, _, client):
        compare(b"2" * 65536, client.read(65536, 65536), "the second cluster")


@test(alone=True)
def old_size_in_the_client_hides_nothing_of_a_backing_file(t):
    """As with libvirt, the snapshot doesn't reopen the file's node. That node only gives up its claim."""
    with old_size_in_the_client(t) as (volume, daemon, client):
        t.img("create", "-q", "-f", "qcow2", t.path("top"), str(SIZE))
        top = {"driver": "file", "filename": t.path("top")}
        daemon.add({"driver": "qcow2", "node-name": "top", "file": top, "backing": None})
        daemon.command("blockdev-snapshot", node="g", overlay="top")
        wait_for_locks(t, volume, expected=())
        compare(b"2" * 65536, client.read(65536, 65536), "the second cluster")


@test()
def data_behind_the_recorded_size_never_shows(t):
    """A writer was killed between its data and the update of the size."""
    url = t.url(volume="shard")
    for commands in (["create 16M"], ["create 1M", "resize 16M"], ["resize 16M"]):
        t.img("create", "-q", "-f", "raw", url, "16M")
        t.io(url, "write -P 1 3M 7M")
        size = "trusted.glusterfs.shard.file-size"
        os.setxattr(t.brick(volume="shard"), size, struct.pack(">4q", 1 << 20, 0, 0, 0))
        for command, length in map(str.split, commands):
            t.img(command, "-q", "-f", "raw", url, length)
        compare(bytes(16 << 20), content(t, "shard"), commands)


@test(alone=True)
def image_grows_on_a_full_brick_without_the_data_behind_its_end(t):
    with Volume(t, "shard") as volume:
        url = t.url("a.img", volume.name)
        t.img("create", "-q", "-f", "raw", url, "16M")
        t.io(url, "write -P 1 0 10M")
        size = "trusted.glusterfs.shard.file-size"
        os.setxattr(t.brick("a.img", volume.name), size, struct.pack(">4q", 1 << 20, 0, 0, 0))
        t.gluster.volume_set(volume.name, "storage.reserve", "1PB")

        def can_discard():
            return t.cell.run("qemu-io", "-f", "raw", "-c", "discard 0 64k", url).status == 0

        wait_for(lambda: not can_discard(), 30, "a full brick", LONG_PAUSE)
        # The client logs the discard that has failed.
        check((done := t.cell.run("qemu-img", "resize", "-f", "raw", url, "16M")).status == 0, done)
        # With a reserve of 0 the brick would never look again.
        t.gluster.volume_set(volume.name, "storage.reserve", "1")
        wait_for(can_discard, 30, "space", LONG_PAUSE)
        t.io(url, "read -P 1 512k 512k", "read -P 0 1M 15M")


@test()
def new_image_has_nothing_of_an_old_one_with_a_single_shard(t):
    url = t.url(volume="shard")
    t.img("create", "-q", "-f", "qcow2", url, "16M")
    t.img("create", "-q", "-f", "raw", url, "16M")
    compare(bytes(16 << 20), content(t, "shard"), "the new image")


@test()
def shrink_cuts_the_last_shard_also_if_no_later_one_exists(t):
    url = t.url(volume="shard")
    t.img("create", "-q", "-f", "raw", url, "16M")
    t.io(url, "write -P 1 0 3M")
    t.img("resize", "-q", "-f", "raw", "--shrink", url, "2M")
    check_equal(os.path.getsize(t.brick(volume="shard")), 2 << 20)


def shrink_to_the_end_of_a_shard_keeps_that_shard(t, kind):
    """With one set, Gluster skips most calls of its distribute translator."""
    with Volume(t, kind) as volume:
        configure(t, volume, {"features.shard": "on", "features.shard-block-size": "4MB"})
        url = t.url("a.img", volume.name)
        t.img("create", "-q", "-f", "raw", url, "16M")
        t.io(url, "write -P 1 0 16M")
        done = without_translator(t).run("qemu-img", "resize", "-f", "raw", "--shrink", url, "8M")
        check(done.status and "would empty its last shard" in done.err, done)
        t.io(url, "read -P 1 0 16M")
        for length in (8, 4):
            t.img("resize", "-q", "-f", "raw", "--shrink", url, f"{length}M")
            t.io(url, f"read -P 1 0 {length}M")
        t.img("resize", "-q", "-f", "raw", url, "16M")
        t.io(url, "read -P 1 0 4M", "read -P 0 4M 12M")


cases(
    "gluster/shards",
    [
        (
            f"shrink to the end of a shard keeps that shard on {name}",
            shrink_to_the_end_of_a_shard_keeps_that_shard,
            kind,
        )
        for name, kind in (("one set", "replica3"), ("two sets", "distribute"))
    ],
    alone=True,
)


def write_new_shards(client, shards, depth):
    """Writes `depth` blocks at once to each shard. Returns what the image has there."""
    expected = {}
    for shard in shards:
        for offset in range(shard * SHARD, shard * SHARD + depth * BLOCK, BLOCK):
            expected[offset] = os.urandom(4096)
            client.submit(WRITE, offset, data=expected[offset])
        check_equal([client.receive()[1] for _ in range(depth)], [0] * depth)
    client.flush()
    return expected


def check_blocks(t, volume, expected):
    """Reads with QEMU's driver, and so with the volume's own settings."""
    with Daemon(t.stock, t.work) as daemon:
        daemon.add(t.node(volume=volume, **{"read-only": True}))
        with Client(t.work, daemon.export(writable=False)) as client:
            wrong = {at // SHARD for at, data in expected.items() if client.read(at, len(data)) != data}
    check_equal(wrong, set())


@test(alone=True)
def new_shards_work_beside_a_set_that_is_nearly_full(context):
    with on_tmpfs(context) as (t, bricks):
        # Each set gets a file system, which the servers have to see from their start.
        t.gluster.stop()
        small = Path(bricks, "small")
        small.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755,size=64m", "small", small], check=True)
        try:
            t.gluster.start(is_prepared=True)
            paths = [f"private-brick:{top}/full{number}" for top in (bricks, small) for number in range(3)]
            t.gluster.cli("volume", "create", "full", "replica", "3", *paths, "force")
            t.gluster.volume_set("full", "group", VIRT["group"])
            t.gluster.volume_set("full", "features.shard-block-size", "4MB")
            # Otherwise hardly any name would belong to the small set.
            t.gluster.volume_set("full", "cluster.weighted-rebalance", "off")
            t.gluster.cli("volume", "start", "full")
            wait_for(
                lambda: not t.cell.run("qemu-img", "create", t.url(volume="full"), "1G").status, 60, "a file"
            )
            # A set that is full at the creation of the shards' directory would get none of its names.
            t.io(t.url(volume="full"), "write 1000M 4k")
            Path(small, "filler").write_bytes(b"f" * (59 << 20))
            with Daemon(t.cell, t.work) as daemon:
                daemon.add(t.node(volume="full", cache={"direct": True}))
                with Client(t.work, daemon.export()) as client:
                    expected = write_new_shards(client, range(1, 61), 16)
            check(any(os.stat(path).st_mode & 0o1000 for path in small.glob("full0/.shard/*.*")), "no link")
            check_blocks(t, "full", expected)
        finally:
            t.gluster.stop()
            subprocess.run(["umount", small], check=True)


@test(alone=True)
def new_shards_are_found_after_a_rebalance(t):
    with Volume(t, "shard") as volume, Daemon(t.cell, t.work) as daemon:
        t.img("create", "-q", "-f", "raw", t.url(volume=volume.name), "256M")
        log = Path(t.path("client.log"))
        daemon.add(volume.node() | {"debug": 7, "logfile": str(log)})
        with Client(t.work, daemon.export()) as client:
            expected = write_new_shards(client, range(4), 1)
            new = Path(t.gluster.bricks(volume.name)[0]).with_name("1")
            t.gluster.cli("volume", "add-brick", volume.name, f"private-brick:{new}", "force")
            wait_for(
                lambda: client.read(0, 512) and log.read_text().count("switched to graph") > 1, 60, "a graph"
            )
            expected |= write_new_shards(client, [4], 1)
            t.gluster.cli("volume", "rebalance", volume.name, "start")
            status = "volume", "rebalance", volume.name, "status"
            wait_for(lambda: "completed" in t.gluster.cli(*status), 90, "the rebalance", LONG_PAUSE)
            expected |= write_new_shards(client, range(5, 29), 1)
        check_equal(daemon.quit(), 0)
        found = content(t, volume.name)
        check_equal(
            {at // SHARD for at, data in expected.items() if found[at : at + len(data)] != data}, set()
        )
