# SPDX-License-Identifier: GPL-2.0-or-later
"""Requests that meet the creation of their shard."""

import glob

from lib.gluster import slow_calls
from lib.harness import check_equal, test, wait_for
from lib.nbd import Client
from lib.qmp import Daemon

from .test_conversions import marks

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
