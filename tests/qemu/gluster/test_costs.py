# SPDX-License-Identifier: GPL-2.0-or-later
"""Space and operations that a user pays with our driver, beside QEMU's own driver."""

import os

from lib.cell import Tree
from lib.harness import check, check_equal, test
from lib.nbd import NO_HOLE, ZEROES, Client
from lib.qmp import Daemon
from .test_reboots import Volume
from .test_returns import without_translator

MIB = 1 << 20


def mirror_unflushed(t, cell, places):
    """Writes 4 KiB to each place of an empty disk, and mirrors the disk to a local file; the file's path."""
    copy = t.path("copy-c" if cell is t.stock else "copy")
    t.img("create", "-q", "-f", "raw", t.url(), "512M")
    t.img("create", "-q", "-f", "raw", copy, "512M")
    with Daemon(cell, t.work) as daemon:
        daemon.add(t.node())
        daemon.add({"driver": "file", "node-name": "copy", "filename": copy, "discard": "unmap"})
        with Client(t.work, daemon.export()) as client:
            for place in places:
                client.write(place, b"w" * 4096)
            daemon.command("blockdev-mirror", job_id="j", device="g", target="copy", sync="full")
            daemon.wait_event("BLOCK_JOB_READY")
    return copy


@test(core=True)
def mirror_of_unflushed_writes_is_complete_and_thin(t):
    places = [MIB, 150 * MIB, 300 * MIB, 450 * MIB]
    copies = [mirror_unflushed(t, cell, places) for cell in (t.cell, t.stock)]
    ours, theirs = (os.stat(copy).st_blocks * 512 for copy in copies)
    t.note(f"the copy takes {ours >> 10} KiB; with the C driver {theirs >> 10} KiB")
    check(ours < MIB, f"the copy takes {ours} bytes")
    with open(copies[0], "rb") as copy:
        for place in places:
            check_equal(os.pread(copy.fileno(), 4096, place), b"w" * 4096)


def operations_of_backup(t, cell, volume, round_trip_us=10000):
    """Copies an empty disk over an image with some data."""
    name, size = "c" if cell is t.stock else "ours", 1024 * MIB
    url = t.url(name, volume)
    for image in (t.path("empty"), url):
        t.img("create", "-q", "-f", "raw", image, str(size))
    t.io(url, *(f"write -P 1 {offset} 8k" for offset in range(MIB - 4096, size - MIB, 16 * MIB)))
    library = Tree.get(t.stock.suite).library("latency")
    far = cell.behind("env", f"LD_PRELOAD={library}", f"LATENCY_US={round_trip_us}")
    with Daemon(far, t.work) as daemon:
        daemon.add({"driver": "file", "node-name": "empty", "filename": t.path("empty")})
        daemon.add(t.node(name, volume))
        before = t.gluster.operations(volume)
        job = {"device": "empty", "target": "g", "sync": "full", "auto-dismiss": False}
        check_equal(daemon.job("blockdev-backup", job), None)
        counts = t.gluster.operations(volume) - before
    t.img("compare", "-q", "-f", "raw", "-F", "raw", t.path("empty"), url)
    return counts


@test(alone=True)
def backup_of_an_empty_disk_takes_about_the_operations_of_the_c_driver(t):
    with Volume(t, "replica3") as volume:
        t.gluster.cli("volume", "profile", volume.name, "start")
        theirs = operations_of_backup(t, t.stock, volume.name)
        # Without the translator the zerofills take turns, and each locks, marks, unmarks and unlocks.
        fallback = [] if t.cell.suite is None else [(without_translator(t), 5.2, 1000)]
        for cell, limit, round_trip_us in [(t.cell, 1.03, 10000), *fallback]:
            ours = operations_of_backup(t, cell, volume.name, round_trip_us)
            t.note(f"{ours.total()} operations; with the C driver {theirs.total()}")
            check(ours.total() <= limit * theirs.total(), f"{ours}; with the C driver {theirs}")


@test()
def concurrent_writes_of_zeroes_leave_a_new_file_of_the_same_name_alone(t):
    for name in ("a.img", "new"):
        t.img("create", "-q", "-f", "raw", t.url(name), "1M")
        t.io(t.url(name), "write -P 1 0 1M")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node())
        with Client(t.work, daemon.export()) as client:
            client.read(0, 512)
            t.gfapi("rename", t.image(), t.image("old"))
            t.gfapi("rename", t.image("new"), t.image())
            for number in range(16):
                client.submit(ZEROES, number << 16, 1 << 16, flags=NO_HOLE)
            check_equal([client.receive()[1] for _ in range(16)], [0] * 16)
            client.flush()
    check(t.gluster_bytes("old") == bytes(MIB), "the disk is not zeroed")
    check(t.gluster_bytes() == b"\1" * MIB, "the other file has changed")
