# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes that Gluster's client has acknowledged and can't write: what waits behind them is answered, and
their loss is told."""

import contextlib
import os
import random
import signal
import threading
import time

from lib.gluster import Gluster
from lib.harness import Skip, check, check_equal, test, wait_for
from lib.model import compare
from lib.nbd import READ, Client, NbdError
from lib.qmp import Daemon, QmpError
from lib.virtio import FLUSH, WRITE, Disk, Request, pausing_options
from .test_outage import PausingGuest, call

# Longer than a busy host takes for a request.
PATIENCE = 60
# How long a request waits for space, in seconds.
STALL = 15
PIECE = 65536


class Guest:
    """One request at a time, to a few places again and again, until it is told to stop."""

    def __init__(self, client, seed):
        self.client, self.random = client, random.Random(seed)
        self.ended = self.errors = 0
        self.since, self.slowest, self.trouble = time.monotonic(), 0, None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self):
        try:
            while not self._stop.is_set():
                offset, length = (
                    self.random.randrange(16) * 65536 + self.random.randrange(8) * 512,
                    self.random.randrange(1, 16) * 512,
                )
                try:
                    if self.random.random() < 0.3:
                        self.client.read(offset, length)
                    else:
                        self.client.write(offset, b"w" * length)
                except NbdError:
                    self.errors += 1
                now = time.monotonic()
                self.slowest, self.since = max(self.slowest, now - self.since), now
                self.ended += 1
        except Exception as error:
            self.trouble = error

    def stop(self):
        """Its last request must be answered in time."""
        self._stop.set()
        self._thread.join()
        check(
            not self.trouble,
            f"after {self.ended} requests, {self.errors} of them with errors: {self.trouble!r}",
        )
        return f"{self.ended} requests, {self.errors} errors, the slowest took {self.slowest:.1f} s"


def answers(daemon):
    """The monitor takes commands that wait for requests in flight."""
    daemon.command("blockdev-add", timeout=30, driver="null-co", node_name="other")
    daemon.export("other")


@test(alone=True)
def requests_are_answered_when_a_brick_was_away_for_a_moment(t):
    """qcow2 shares its file with nobody, so the node sends its unflushed writes again."""
    t.gluster.volume("moment", "plain")
    t.img("create", "-q", "-f", "qcow2", t.url(volume="moment"), "8M")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add({"driver": "qcow2", "node-name": "g", "file": t.node(volume="moment", node="file")})
        with Client(t.work, daemon.export(), timeout=PATIENCE) as client:
            guest = Guest(client, 1)
            for _ in range(5):
                t.gluster.kill_brick("moment", 0)
                t.gluster.restart_bricks("moment")
                goal = guest.ended - guest.errors + 20
                wait_for(lambda: guest.trouble or guest.ended - guest.errors > goal, PATIENCE + 5, "answers")
            t.note(guest.stop())
            answers(daemon)


@contextlib.contextmanager
def small_volume(t):
    """A volume of its own on a small file system, and a file there that fills it."""
    os.environ.update(QBR_BRICK_STORE="file", QBR_BRICK_SIZE="64M")
    try:
        small = Gluster(t.gluster.name + "-full", t.gluster.suite)
    finally:
        del os.environ["QBR_BRICK_STORE"], os.environ["QBR_BRICK_SIZE"]
    try:
        small.start()
        small.volume("tiny", "plain")
        small.volume_set("tiny", "storage.reserve", "0")
        bricks = os.path.dirname(os.path.dirname(small.bricks("tiny")[0]))
        if os.statvfs(bricks).f_blocks * os.statvfs(bricks).f_frsize > 256 << 20:
            raise Skip("no small file system can be mounted here")
        yield small, os.path.join(bricks, "filler")
    finally:
        small.destroy()


@test(alone=True)
def disk_continues_when_a_full_volume_has_space_again(t):
    """The client keeps the writes that it has acknowledged, as long as nobody flushes. Requests fail or wait
    meanwhile."""
    with small_volume(t) as (small, filler):
        t.img("create", "-q", "-f", "raw", small.url("tiny", t.image()), "100M")
        with open(filler, "wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(b"f" * 4096)
        with Daemon(t.cell, t.work) as daemon:
            daemon.add(small.node("tiny", t.image()))
            with Client(t.work, daemon.export(), timeout=PATIENCE) as client:
                client.read(0, 4096)
                (brick,) = small.brick_pids("tiny")
                # The first write fails only after the second one was acknowledged. The second one waits for
                # it, and a read for the second.
                os.kill(brick, signal.SIGSTOP)
                try:
                    client.write(0, b"a" * 2 * PIECE)
                    client.write(PIECE, b"b" * 2 * PIECE)
                    client.submit(READ, 2 * PIECE, 4096)
                finally:
                    os.kill(brick, signal.SIGCONT)
                check(not client.has_reply(STALL), f"the read has ended: {daemon.output()}")
                os.unlink(filler)
                check(client.receive()[1:] == (0, b"b" * 4096), "the read has failed")
                client.flush()
                compare(b"a" * PIECE + b"b" * 2 * PIECE, client.read(0, 3 * PIECE), "the disk")
                answers(daemon)


@test(alone=True)
def guest_that_fills_a_volume_with_zeroes_continues_when_it_has_space_again(t):
    """The zeroes reach the client's write-behind, so the flush of the pause fails."""
    size = 72 << 20
    with small_volume(t) as (small, filler), PausingGuest(t.cell, t.work, 0) as guest:
        t.img("create", "-q", "-f", "raw", small.url("tiny", t.image()), str(size))
        with open(filler, "wb") as file:
            os.posix_fallocate(file.fileno(), 0, 32 << 20)
        file = small.node("tiny", t.image(), "file")
        guest.add({"driver": "raw", "node-name": "g", "file": file, "detect-zeroes": "on"})
        device = {"write-cache": "on", "werror": "stop", **pausing_options(t.cell)}
        disk = Disk(guest, 0, "g", 1, 8, (), device)
        # With gaps, so that the device doesn't merge the writes.
        left = [Request(WRITE, offset, data=bytes(PIECE)) for offset in range(0, size, 2 * PIECE)]

        def is_done():
            for _, status, _ in disk.done(0):
                check_equal(status, 0)
            del left[: disk.submit(0, left)]
            return not disk.in_flight()

        wait_for(lambda: is_done() or guest.is_paused(), PATIENCE, "the pause", 0.001)
        check(guest.is_paused(), "the volume is not full")
        os.unlink(filler)
        guest.command("cont")
        wait_for(lambda: is_done() or guest.is_paused(), PATIENCE, "the end of the writes", 0.001)
        check(not guest.is_paused(), f"the VM has paused again: {guest.output()}")
        check_equal(call(disk, Request(FLUSH, 0, 512))[0], 0)
        guest.unmap()
        check_equal(guest.quit(), 0)


def is_readable(client):
    """Whether the brick answers. Each time another place is read, which the client has not kept."""
    client.place = getattr(client, "place", 1 << 20) + (1 << 18)
    try:
        client.read(client.place, 512)
        return True
    except NbdError:
        return False


def is_connected(t, daemon, volume):
    """Whether the client that the daemon's nodes share reaches its brick again."""
    try:
        daemon.add(t.node(volume=volume, node="probe", **{"read-only": True}))
        return True
    except QmpError:
        return False


@test(alone=True)
def writes_that_another_node_of_the_image_has_lost_fail_the_next_flush(t):
    t.gluster.volume("twice", "plain")
    t.img("create", "-q", "-f", "raw", t.url(volume="twice"), "4G")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node(volume="twice"))
        daemon.add(t.node(volume="twice", node="other", **{"read-only": True}))
        with Client(t.work, daemon.export()) as client:
            client.write(0, b"a" * 4096)
            client.flush()
            t.gluster.kill_brick("twice", 0)
            wait_for(lambda: not is_readable(client), 20, "the end of the connection")
            # The client acknowledges it, and can't write it.
            client.write(65536, b"b" * 4096)
            daemon.remove("other")
            t.gluster.restart_bricks("twice")
            wait_for(lambda: is_connected(t, daemon, "twice"), 60, "a new connection")
            try:
                client.flush()
            except NbdError:
                check("may be lost" in daemon.output(), daemon.output())
                return
            with open(t.brick(volume="twice"), "rb") as brick:
                brick.seek(65536)
                check(brick.read(4096) == b"b" * 4096, "the flush succeeds, and the write is lost")


@test(alone=True)
def flush_after_a_reopen_that_has_lost_writes_fails(t):
    name = "noclose"
    t.gluster.volume(name, "plain")
    t.img("create", "-q", "-f", "raw", t.url(volume=name), "8M")
    # Closing a file fails from here on, and the client waits for the answer.
    for key, value in (
        ("performance.flush-behind", "off"),
        ("debug.error-gen", "posix"),
        ("debug.error-fops", "flush"),
        ("debug.error-failure", "100"),
        ("debug.error-number", "ENOSPC"),
    ):
        t.gluster.volume_set(name, key, value)
    t.gluster.cli("volume", "stop", name, "force")
    t.gluster.volume(name, "plain")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node(volume=name, cache={"no-flush": True}))
        with Client(t.work, daemon.export()) as client:
            client.write(0, b"a" * 4096)
            client.flush()
            daemon.raw("blockdev-reopen", {"options": [t.node(volume=name, cache={"no-flush": False})]})
            check("may be lost" in daemon.output(), daemon.output())
            try:
                client.flush()
            except NbdError:
                check_equal(daemon.quit(), 1)
                return
            check(False, "the flush succeeds")
