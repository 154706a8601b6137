# SPDX-License-Identifier: GPL-2.0-or-later
"""Space that a user pays with our driver, beside QEMU's own driver."""

import os

from lib.harness import check, check_equal, test
from lib.nbd import NO_HOLE, ZEROES, Client
from lib.qmp import Daemon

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
