# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk whose queues are served by threads of their own, with both drivers."""

import contextlib
import copy
import os
import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from lib.cell import BUILD
from lib.gluster import Gluster, slow_calls
from lib.harness import Failure, Skip, check, check_equal, test, wait_for
from lib.model import compare
from lib.nbd import NO_HOLE, ZEROES, Client
from lib.qmp import Daemon
from lib.virtio import FLUSH, SECTOR, Disk, Mix, QueueGuest, Request, pausing_options
from .test_outage import PausingGuest
from .test_reboots import ThreadedDisk, Volume

SIZE, BLOCK, REQUESTS = 16 << 20, 4096, 5000
# The first QEMU with iothread-vq-mapping.
MAPPING = (9, 0)


def flood(machine, node, mix):
    """Random reads and writes and some flushes, at depth 32 in each of four queues. Unlike `storm`, it
    notices at once that QEMU has ended."""
    machine.add(node)
    disk = Disk(machine, 0, node["node-name"], 4, 32, machine.iothreads, {"write-cache": "on"})
    chance, answered = random.Random(1), time.monotonic()
    mix.left = REQUESTS
    while mix.left or disk.in_flight():
        check(machine.process.poll() is None, "QEMU has ended")
        check(time.monotonic() < answered + 60, f"{disk.in_flight()} requests get no answer")
        for queue in range(disk.queues()):
            for request, status, data in disk.done(queue):
                answered = time.monotonic()
                if request.kind == FLUSH:
                    check_equal(status, 0)
                else:
                    mix.finish(request, status, data)
            if mix.left and (room := disk.room(queue)):
                flushes = [Request(FLUSH, 0, SECTOR)] if chance.random() < 0.05 else []
                disk.submit(queue, flushes + mix.take(disk.queues(), queue, room - len(flushes)))
    machine.unmap()
    check_equal(machine.quit(), 0)


def fault_under_load(t, cell, name):
    """What went wrong, or None."""
    t.img("create", "-q", "-f", "raw", t.url(name), str(SIZE))
    mix = Mix(1, SIZE // BLOCK, BLOCK, kinds="wr")
    with QueueGuest(cell, t.work, 4) as machine:
        try:
            flood(machine, t.node(name), mix)
            compare(mix.image(SIZE), t.gluster_bytes(name), "the file on the brick")
        except (Failure, OSError) as error:
            machine.kill()
            last_line = machine.output().strip().rpartition("\n")[2]
            return f"{error} after {mix.done} requests; status {machine.process.returncode}: {last_line}"
    return None


@test()
def four_iothreads_on_one_image_agree_with_a_model(t):
    """The C driver of QEMU 10.0 wakes a request in another thread than its own, and QEMU aborts. That is a
    race, so it is only printed."""
    if t.cell.version < MAPPING:
        raise Skip("queues of this QEMU have one thread in common")
    check_equal(fault_under_load(t, t.cell, "ours"), None)
    if t.stock.version >= MAPPING:
        t.note(f"C driver: {fault_under_load(t, t.stock, 'c') or 'no fault'}")


@test(alone=True)
def zeroes_of_four_iothreads_leave_the_right_bytes_on_every_brick(t):
    with (
        Volume(t, "replica3") as volume,
        contextlib.ExitStack() as stack,
        QueueGuest(t.cell, t.work, 4) as guest,
    ):
        t.gluster.cli("volume", "profile", volume.name, "start")
        disk = ThreadedDisk(t, stack, guest, volume, {"write-cache": "on"})
        for _ in range(3):
            disk.burst()
            disk.check()
        t.note(f"{disk.mix.done} requests; at the bricks: {dict(t.gluster.operations(volume.name))}")


@contextlib.contextmanager
def on_tmpfs(t):
    """Yields a `t` whose Gluster has its bricks on a tmpfs of 64 MiB, and the mount point."""
    with on_mount(t, "tmpfs", "-t", "tmpfs", "-o", "mode=755,size=64m", "bricks") as found:
        yield found


@contextlib.contextmanager
def on_mount(t, name, *source):
    """The same for any file system. `source`: the arguments of mount."""
    own = copy.copy(t)
    own.gluster = Gluster(f"{t.gluster.name}-{name}", t.gluster.suite)
    bricks = os.path.join(BUILD, "servers", "gluster", own.gluster.name, "bricks")
    own.gluster.destroy()
    os.makedirs(bricks)
    try:
        try:
            subprocess.run(["mount", *source, bricks], check=True)
            os.setxattr(bricks, "trusted.test", b"1")
        except (OSError, subprocess.CalledProcessError) as error:
            raise Skip(f"no {name} with trusted attributes: {error}") from error
        own.gluster.start(is_prepared=True)
        yield own, bricks
    finally:
        own.gluster.stop()
        if os.path.ismount(bricks):
            subprocess.run(["umount", bricks], check=True)
        own.gluster.destroy()


@test(alone=True)
def concurrent_zeroes_leave_the_right_bytes_on_tmpfs(t, cell=None):
    """A brick on tmpfs seeks, and then writes the zeroes. The delay lets a concurrent call get in between."""
    piece, count, cell = 128 << 10, 32, cell or t.cell
    with on_tmpfs(t) as (own, _), Volume(own, "replica3") as volume, Daemon(cell, t.work) as daemon:
        volume.create()
        daemon.add(volume.node())
        brick = own.gluster.brick_pids(volume.name)[0]
        with Client(t.work, daemon.export()) as client, slow_calls(brick, "lseek", 2):
            for _ in range(3):
                client.write(0, b"x" * 2 * piece * count)
                for number in range(count):
                    client.submit(ZEROES, 2 * number * piece, piece, flags=NO_HOLE)
                check_equal([client.receive()[1] for _ in range(count)], [0] * count)
                client.flush()
                for brick in volume.bricks:
                    found = own.gluster_bytes("a.img", volume.name, brick)
                    compare((bytes(piece) + b"x" * piece) * count, found, f"brick {brick}")


@test(alone=True)
def zeroes_of_four_iothreads_leave_the_right_bytes_on_a_volume_that_fills_up(t):
    """The disk has no write cache, so it survives a failed flush."""
    device = {"werror": "stop", **pausing_options(t.cell)}
    with (
        on_tmpfs(t) as (own, bricks),
        Volume(own, "replica3") as volume,
        contextlib.ExitStack() as stack,
        # An iothread needs ioeventfd.
        PausingGuest(t.cell, t.work, 4 if device["ioeventfd"] else 0) as guest,
        ThreadPoolExecutor(1) as pool,
    ):
        own.gluster.volume_set(volume.name, "storage.reserve", "0")
        disk = ThreadedDisk(own, stack, guest, volume, device)
        room = os.statvfs(bricks)
        with open(os.path.join(bricks, "filler"), "wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, room.f_bavail * room.f_frsize - (1 << 20))
        burst = pool.submit(disk.burst, 400)
        wait_for(lambda: burst.done() or guest.is_paused(), 60, "the pause")
        check(guest.is_paused(), "the volume is not full")
        os.unlink(filler.name)
        # As docs/gluster.md says.
        volume.heal()
        guest.command("cont")
        burst.result()
        volume.heal()
        disk.check()
