# SPDX-License-Identifier: GPL-2.0-or-later
"""The bricks of a replicated volume are restarted in turn. An outage leaves nothing behind in the client."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lib.harness import LONG_PAUSE, Environment, cases, check, check_equal, test, wait_for
from lib.model import Load, Model, compare
from lib.nbd import NO_HOLE, ZERO, ZEROES, Client, StatusClient
from lib.qmp import Daemon
from lib.virtio import FLUSH, UNIT, Mix, QueueGuest, Request, storm
from lib.virtio import Disk as VirtioDisk
from .test_outage import call

MIB = 1 << 20
SIZE = 8 * MIB


class Volume:
    """A new volume; use as a context, which deletes it."""

    def __init__(self, t, kind):
        self._t = t
        self.name = t.id.replace(".", "_")
        t.gluster.volume(self.name, kind)
        self.bricks = range(len(t.gluster.bricks(self.name)))
        self.data_bricks = self.bricks[:2] if kind == "arbiter" else self.bricks

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._t.gluster.delete_volume(self.name)

    def create(self, image="a.img", image_format="raw"):
        self._t.img("create", "-q", "-f", image_format, self._t.url(image, self.name), str(SIZE))

    def node(self, image="a.img", node="g"):
        return self._t.node(image, self.name, node, cache={"direct": True}, discard="unmap")

    def watch(self, daemon):
        """Lets the VM open an image that needs no heal. A brick has it open while the VM is connected."""
        self.create("idle")
        daemon.add(self.node("idle", "idle"))

    def kill(self, brick):
        self._t.gluster.kill_brick(self.name, brick)

    def recover(self, brick):
        """Starts the dead brick, and waits for the watched VM and for the heal."""
        gluster = self._t.gluster
        gluster.restart_bricks(self.name)
        idle = self._t.image("idle")
        wait_for(lambda: gluster.descriptors(self.name, idle, brick), 60, "the reconnection", LONG_PAUSE)
        self.heal()

    def heal(self):
        gluster = self._t.gluster

        def is_healed():
            # The heal daemon's next round may be ten minutes away. It refuses until it has reconnected.
            with contextlib.suppress(Environment):
                gluster.cli("volume", "heal", self.name)
            return gluster.is_healed(self.name)

        wait_for(is_healed, 180, "the heal", 2 * LONG_PAUSE)

    def check_bricks(self, expected, image="a.img", image_format="raw"):
        for brick in self.data_bricks:
            copy = self._t.path("brick")
            self._t.img("convert", "-U", "-f", image_format, self._t.brick(image, self.name, brick), copy)
            compare(expected, Path(copy).read_bytes(), f"{image} on brick {brick}")


def zero_at_once(client, piece):
    """Zeroes the first eight pieces concurrently, and flushes."""
    for number in range(8):
        client.submit(ZEROES, number * piece, piece, flags=NO_HOLE)
    check_equal([client.receive()[1] for _ in range(8)], [0] * 8)
    client.flush()


def zeroes_after_an_outage(t, piece):
    with Volume(t, "replica2") as volume, Daemon(t.cell, t.work) as daemon:
        volume.watch(daemon)
        volume.create()
        daemon.add(volume.node())
        with Client(t.work, daemon.export()) as client:
            client.write(0, b"a" * 4096)
            client.flush()
            volume.kill(0)
            zero_at_once(client, piece)
            volume.recover(0)
            client.write(0, b"b" * SIZE)
            client.flush()
            zero_at_once(client, piece)
            expected = bytes(8 * piece).ljust(SIZE, b"b")
            volume.check_bricks(expected)
            volume.kill(1)
            compare(expected, client.read_all(), "the disk")


cases(
    "gluster/reboots",
    [("small zeroes reach a brick that was down during the first zeroes", zeroes_after_an_outage, 131072)],
    core=True,
    alone=True,
)
cases(
    "gluster/reboots",
    [("large zeroes reach a brick that was down during the first zeroes", zeroes_after_an_outage, MIB)],
    alone=True,
)


def plug_after_an_outage(t, kind):
    """The idle connection would reconnect up to three seconds after the brick's return."""
    with Volume(t, kind) as volume, Daemon(t.cell, t.work) as daemon:
        volume.create()
        volume.kill(0)
        daemon.add(volume.node())
        t.gluster.restart_bricks(volume.name)
        daemon.remove()
        daemon.add(volume.node())
        with Client(t.work, daemon.export()) as client:
            client.write(0, os.urandom(4096))
            client.flush()
            check(any(t.gluster_bytes(volume=volume.name)[:4096]), "the brick lacks the write")


cases(
    "gluster/reboots",
    [
        (f"disk that is plugged again reaches a {kind} brick that has returned", plug_after_an_outage, kind)
        for kind in ("replica2", "disperse")
    ],
    alone=True,
)


@test(alone=True)
def busy_guest_reads_no_old_data_from_a_returning_brick_without_the_post_op_delay(t):
    """A remedy for Debian's client without our fix. It doesn't cover writes that overlap in time."""
    with Volume(t, "replica3") as volume, Daemon(t.cell, t.work) as daemon:
        volume.watch(daemon)
        volume.create()
        daemon.add(volume.node())
        t.gluster.volume_set(volume.name, "cluster.post-op-delay-secs", "0")
        model = Model(SIZE, os.environ.get("QBR_SEED", 1))
        model.weights = (1, 1, 0, 0, 0)
        with Client(t.work, daemon.export()) as client:
            for brick in volume.bricks:
                volume.kill(brick)
                with Load(model, client, depth=1):
                    volume.recover(brick)


class Disk:
    """An image that is named after its format, and what the guest has written to it."""

    def __init__(self, t, stack, daemon, volume, image_format):
        self._t, self._daemon, self._volume, self._name = t, daemon, volume, image_format
        volume.create(image_format, image_format)
        file = volume.node(image_format, f"{image_format}-file")
        daemon.add({"driver": image_format, "node-name": image_format, "file": file, "discard": "unmap"})
        socket = daemon.export(image_format)
        self._client = stack.enter_context(Client(t.work, socket, image_format))
        self._status = stack.enter_context(StatusClient(t.work, socket, image_format))
        self.model = Model(SIZE, f"{os.environ.get('QBR_SEED', 1)} {image_format}")
        # Reads, writes, zeroes, discards and flushes.
        self.model.weights = (15, 35, 40, 8, 2)

    def burst(self):
        """Concurrent requests, beside a query of the block status."""
        with ThreadPoolExecutor(1) as pool:
            query = pool.submit(self._status.status, self.model.random.randrange(7) * MIB, MIB)
            self.model.run(self._client, 32, limit=512 << 10)
            query.result()

    def check(self):
        """Flushes, and compares the bricks and a backup with the guest's data."""
        self._client.flush()
        self._volume.check_bricks(self.model.data, self._name, self._name)
        backup = Path(self._t.path("backup"))
        backup.write_bytes(b"x" * SIZE)
        self._daemon.add({"driver": "file", "node-name": "backup", "filename": str(backup)})
        job = {"device": self._name, "target": "backup", "sync": "full", "auto-dismiss": False}
        check_equal(self._daemon.job("blockdev-backup", job), None)
        self._daemon.remove("backup")
        compare(self.model.data, backup.read_bytes(), f"the backup of {self._name}")


class ThreadedDisk:
    """A raw image with four queues in the iothreads of the guest. Adjacent units belong to different queues.
    Each group of units ends with a unit that no request touches. `device` has options of the device.

    End the guest before `stack`: with any driver, QEMU 7.2 aborts when an NBD client leaves an export that
    is in an iothread.
    """

    GROUP, GROUPS = 16, 3

    def __init__(self, t, stack, guest, volume, device, is_direct=False):
        self._t, self._volume = t, volume
        volume.create("threaded")
        self._untouched = [((self.GROUP + 1) * (group + 1) - 1) * UNIT for group in range(self.GROUPS)]
        t.io(t.url("threaded", volume.name), *(f"write -P 1 {at} {UNIT}" for at in self._untouched))
        guest.add(volume.node("threaded", "threaded") | {"cache": {"direct": is_direct}})
        self._disk = VirtioDisk(guest, 0, "threaded", 4, 8, guest.iothreads, device)
        socket = guest.export("threaded", writable=False)
        self._status = stack.enter_context(StatusClient(t.work, socket, "threaded"))
        seed, units = os.environ.get("QBR_SEED", 1), self.GROUP * self.GROUPS
        self.mix = Mix(seed, units, UNIT, lambda unit: (unit + unit // self.GROUP) * UNIT, "wwwrzFFFFFZD")

    def _query(self):
        offset = 0
        for length, bits in self._status.status(0, SIZE):
            has_data = any(offset < at + UNIT and at < offset + length for at in self._untouched)
            check(not (has_data and bits & ZERO), f"block status reports data as zeroes, from {offset} on")
            offset += length

    def burst(self, requests=200):
        """Concurrent requests, beside queries of the block status."""
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(storm, {self._disk: self.mix}, requests)
            while not done.done():
                self._query()
            done.result()

    def check(self):
        """Flushes, and compares the bricks with the guest's data."""
        check_equal(call(self._disk, Request(FLUSH, 0, 512))[0], 0)
        expected = bytearray(self.mix.image(SIZE))
        for at in self._untouched:
            expected[at : at + UNIT] = b"\1" * UNIT
        for brick in self._volume.data_bricks:
            found = self._t.gluster_bytes("threaded", self._volume.name, brick)
            compare(expected, found, f"the image on brick {brick}")


@contextlib.contextmanager
def busy(disks, pause):
    """Bursts of requests during the block and once more at its end, `pause` seconds apart."""
    has_ended = threading.Event()

    def work(disk):
        while not has_ended.wait(pause):
            disk.burst()
        disk.burst()

    with ThreadPoolExecutor(len(disks)) as pool:
        workers = [pool.submit(work, disk) for disk in disks]
        try:
            yield
        finally:
            has_ended.set()
        for worker in workers:
            worker.result()


def rolling_reboots(t, kind):
    rounds = int(os.environ.get("QBR_REBOOTS", 1))
    with Volume(t, kind) as volume, contextlib.ExitStack() as stack, QueueGuest(t.cell, t.work, 4) as guest:
        volume.watch(guest)
        exported = [Disk(t, stack, guest, volume, image_format) for image_format in ("raw", "qcow2")]
        threaded = ThreadedDisk(t, stack, guest, volume, {"write-cache": "on"}, is_direct=True)
        disks = [*exported, threaded]
        for brick in list(volume.bricks) * rounds:
            with busy(disks, 0):
                volume.kill(brick)
            with busy(disks, LONG_PAUSE):
                volume.recover(brick)
            for disk in disks:
                disk.check()
        counts = [disk.model.counts for disk in exported]
        t.note(f"{rounds} rolling reboots; requests: {counts}, and {threaded.mix.done} from four iothreads")


cases(
    "gluster/reboots",
    [
        (f"all bricks and a backup have the data in a rolling reboot of {kind}", rolling_reboots, kind)
        for kind in ("replica2", "arbiter", "replica3")
    ],
    alone=True,
)
