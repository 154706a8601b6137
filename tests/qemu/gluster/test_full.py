# SPDX-License-Identifier: GPL-2.0-or-later
"""Unflushed changes are sent again to a volume that is still full."""

import contextlib
import os
from pathlib import Path

from lib.harness import check, check_equal, test
from lib.model import compare
from lib.nbd import Client
from lib.qmp import Daemon
from lib.virtio import FLUSH, WRITE, Disk, QueueGuest, Request

from .test_outage import call
from .test_returns import with_late_volfiles
from .test_writes import PIECE, small_volume


@contextlib.contextmanager
def failed_flush(t, cell):
    """A flush has failed on a full volume, which has space again."""
    with small_volume(t) as (small, filler), QueueGuest(cell, t.work, 0) as guest:
        t.img("create", "-q", "-f", "raw", small.url("tiny", t.image()), "8M")
        guest.add({"driver": "raw", "node-name": "g", "file": small.node("tiny", t.image(), "file")})
        disk = Disk(guest, 0, "g", 1, 8, (), {"write-cache": "on", "werror": "report"})
        with open(filler, "wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(b"f" * 4096)
        # Write-behind takes writes until it has more than 1 MiB. In the order of their offsets, the small
        # write comes too late.
        for number, length in [(40, 4096), *((number, PIECE) for number in range(16))]:
            offset, length = 2 * number * PIECE, length - 8192 * (number == 0)
            check_equal(call(disk, Request(WRITE, offset, data=b"a" * length))[0], 0)
        check_equal(call(disk, Request(WRITE, 32 * PIECE, data=b"a" * PIECE))[0], 0)
        check(call(disk, Request(FLUSH, 0, 512))[0] != 0, "the volume is not full")
        os.unlink(filler)
        try:
            yield small, guest, disk
        finally:
            guest.unmap()


@test(alone=True)
def guest_continues_after_its_copies_have_met_a_full_volume(t):
    with failed_flush(t, t.cell) as (_, guest, disk):
        check(call(disk, Request(FLUSH, 0, 512))[0] == 0, guest.output())


@test(alone=True)
def guest_continues_if_its_client_has_connected_before_the_volfile_showed(t):
    with failed_flush(t, with_late_volfiles(t)) as (_, guest, disk):
        check(call(disk, Request(FLUSH, 0, 512))[0] == 0, guest.output())


@test(alone=True)
def copies_that_have_met_a_full_volume_do_not_overwrite_a_successor(t):
    with failed_flush(t, t.cell) as (small, guest, _), Daemon(t.stock, t.work) as other:
        other.add(small.node("tiny", t.image()))
        with Client(t.work, other.export()) as client:
            client.write(0, b"o" * PIECE)
            client.flush()
        path = Path(small.bricks("tiny")[0], t.image())
        compare(b"o" * PIECE, path.read_bytes()[:PIECE], "the image before the old VM quits")
        guest.unmap()
        guest.quit()
        compare(b"o" * PIECE, path.read_bytes()[:PIECE], "the image after the old VM has quit")
