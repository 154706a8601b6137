# SPDX-License-Identifier: GPL-2.0-or-later
"""Bricks on a disk with sectors of 4 KiB."""

import contextlib
import subprocess
from pathlib import Path

from lib.harness import Skip, check_equal, test
from lib.model import Model, compare
from lib.nbd import Client
from lib.qmp import Daemon

from .test_reboots import SIZE, Volume
from .test_threads import on_mount


@contextlib.contextmanager
def large_sectors(t):
    """Yields a loop device with ext4."""
    with open(t.path("disk"), "wb") as disk:
        disk.truncate(16 * SIZE)
    command = ["losetup", "--find", "--show", "--sector-size=4096", disk.name]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Skip(f"no loop device: {done.stderr.strip()}")
    device = done.stdout.strip()
    try:
        subprocess.run(["mkfs.ext4", "-q", device], check=True)
        yield device
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)


@test(alone=True)
def new_image_takes_small_direct_requests(t):
    with (
        large_sectors(t) as device,
        on_mount(t, "4k", device) as (own, _),
        Volume(own, "plain") as volume,
        Daemon(t.cell, t.work) as daemon,
    ):
        volume.create()
        daemon.add(volume.node())
        model = Model(SIZE, 1)
        with Client(t.work, daemon.export()) as client:
            model.run(client, 200)
            client.flush()
        compare(model.data, own.gluster_bytes("a.img", volume.name, 0), "the brick")
        check_equal(list(Path(own.gluster.bricks(volume.name)[0]).glob("*.qbr*")), [])
