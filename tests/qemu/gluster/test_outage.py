# SPDX-License-Identifier: GPL-2.0-or-later
"""A machine that was paused for an outage of its volume goes on afterwards."""

import os
import signal
import time
from pathlib import Path

from lib.harness import LONG_PAUSE, cases, check, check_equal, test, wait_for
from lib.model import compare
from lib.nbd import Client, NbdError
from lib.qmp import Daemon
from lib.virtio import FLUSH, READ, WRITE, Disk, Mix, QueueGuest, Request, pausing_options, run

SHARD, UNIT, UNITS = 64 << 20, 16384, 24


class PausingGuest(QueueGuest):
    """A guest that QEMU pauses at an error of its disk."""

    def resume_until(self, condition, what):
        self.command("cont")
        wait_for(condition, 60, what)

    def is_paused(self):
        return self.command("query-status")["status"] == "io-error"


def plug(t, guest, number, name, write_cache, on_error="stop"):
    """A new raw image with cache.direct=on as a disk of the guest."""
    location = {
        key: value for key, value in t.node(name, "virt").items() if key not in ("driver", "node-name")
    }
    check_equal(guest.create(location, 3 * SHARD), None)
    common = {"cache": {"direct": True}, "discard": "unmap"}
    file = t.node(name, "virt", f"{name}-file", debug=7, logfile=t.path("client.log"), **common)
    guest.add({"driver": "raw", "node-name": name, "file": file, **common})
    device = {"write-cache": write_cache, "werror": on_error, "rerror": on_error, **pausing_options(t.cell)}
    return Disk(guest, number, name, 1, 8, (), device)


def finish(disk):
    """Wait for the one request in flight; virtio's status, and what was read."""
    ((_, _, status, data),) = run([disk], lambda *_: [])
    return status, data


def call(disk, request):
    disk.submit(0, [request])
    return finish(disk)


def reconnections(t):
    """How often the guest's client has got a brick back, and has opened its files there again."""
    with open(t.path("client.log"), encoding="utf-8", errors="replace") as log:
        return log.read().count("notifying CHILD_UP")


def place(unit):
    """The units are spread over three shards."""
    return unit % 3 * SHARD + unit * UNIT


@test(core=True, alone=True)
def paused_machine_goes_on_after_two_of_three_bricks_were_killed(t):
    t.gluster.volume("virt", "replica3")
    t.gluster.volume_set("virt", "group", "virt")
    with PausingGuest(t.cell, t.work, 0) as guest:
        busy = plug(t, guest, 0, "busy", "off")
        flushed = plug(t, guest, 1, "flushed", "on")
        unflushed = plug(t, guest, 2, "unflushed", "on", "report")
        check_equal(call(flushed, Request(WRITE, SHARD, data=b"a" * 4096))[0], 0)
        check_equal(call(flushed, Request(FLUSH, 0, 512))[0], 0)
        mix = Mix(1, UNITS, UNIT, place, kinds="wwwwrzD")
        mix.left = 1 << 30

        def work():
            """Keep the queue of the busy disk full; how many requests have ended so far."""
            for done in busy.done(0):
                mix.finish(*done)
            busy.submit(0, mix.take(1, 0, busy.room(0)))
            return mix.done

        wait_for(lambda: work() >= 50, 60, "50 requests")
        # The second brick dies under requests in flight.
        t.gluster.kill_brick("virt", 0)
        # A node syncs its changes when it first misses a brick.
        killed = time.monotonic()
        wait_for(lambda: work() and time.monotonic() > killed + 1, 60, "a look at the bricks")
        write = Request(WRITE, SHARD, data=b"a" * 4096)
        for request in write, Request(FLUSH, 0, 512), write:
            check_equal(call(unflushed, request)[0], 0)
        (second, _) = t.gluster.brick_pids("virt")
        work()
        os.kill(second, signal.SIGKILL)
        wait_for(lambda: work() and guest.is_paused(), 60, "the pause")
        flushed.submit(0, [Request(WRITE, SHARD + 4096, data=b"b" * 4096)])
        # Without a quorum the machine just pauses again.
        guest.resume_until(lambda: work() and guest.is_paused(), "the second pause")
        t.gluster.restart_bricks("virt")
        # As docs/gluster.md says: any earlier, Gluster may read from a brick that lacks writes.
        wait_for(lambda: reconnections(t) >= 2, 30, "the reconnection")
        wait_for(lambda: t.gluster.is_healed("virt"), 60, "healing")
        before = work()
        guest.resume_until(lambda: work() >= before + 50, "50 requests after the outage")
        mix.left = 0
        guest.resume_until(lambda: work() and not busy.in_flight(), "the end of the requests")
        check_equal(finish(flushed)[0], 0)
        compare(b"a" * 4096 + b"b" * 4096, call(flushed, Request(READ, SHARD, 8192))[1], "the flushed disk")
        check_equal(call(unflushed, Request(READ, SHARD, 4096)), (0, b"a" * 4096))
        check("may be lost" not in guest.output(), guest.output())
        guest.unmap()
    with Daemon(t.stock, t.work) as daemon:
        daemon.add(t.node("busy", "virt", **{"read-only": True}))
        with Client(t.work, daemon.export(writable=False)) as client:
            for unit, data in mix.data.items():
                compare(data, client.read(place(unit), UNIT), f"unit {unit}, as the C driver reads it")


def fails(request, *arguments):
    try:
        request(*arguments)
    except NbdError as error:
        return error
    return None


def query_during_outage(t, kind):
    """An idle guest has written, and a management tool asks for the sizes of its disks."""
    name = f"asked-{kind}"
    t.gluster.volume(name, kind)
    t.img("create", "-q", "-f", "raw", t.url(volume=name), "1M")
    log = Path(t.path("client.log"))

    def logged(text):
        return log.read_text(errors="replace").count(text)

    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node(volume=name, cache={"direct": True}, debug=8, logfile=str(log)))
        with Client(t.work, daemon.export()) as client:
            client.write(0, b"a" * 4096)
            client.flush()
            bricks = range(len(t.gluster.bricks(name)))
            for index in bricks:
                t.gluster.kill_brick(name, index)

            def has_query_failed():
                daemon.command("query-named-block-nodes")
                # At this level the client logs each call that fails.
                return logged("io_stats_fstat_cbk")

            wait_for(has_query_failed, 30, "a query that finds the bricks gone", LONG_PAUSE)
            t.gluster.restart_bricks(name)
            wait_for(lambda: logged("notifying CHILD_UP") >= len(bricks), 60, "the reconnection")
            client.flush()
            compare(b"a" * 4096, client.read(0, 4096), "the disk")
            check("may be lost" not in daemon.output(), daemon.output())


cases(
    "gluster/outage",
    [
        (f"query during an outage of a {kind} volume leaves the disk usable", query_during_outage, kind)
        for kind in ("plain", "replica3")
    ],
    alone=True,
)
