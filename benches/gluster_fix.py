#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""The price of the fix in packaging/gluster, and of the post-op delay 0, beside Debian's client.

    gluster_fix.py --cell NAME [--rounds N] [--only PATTERN]

Run it as root, after scripts/gluster-deb.sh and `scripts/test/cell.sh --prepare-only NAME`. The volume has
three replicas, the group virt, and a round trip of 1 ms. Operations and fsyncs are the sums over the bricks,
and include the open and the close. A row's name says by how much each fsync of a brick is made longer.
"""

import argparse
import collections
import contextlib
import ctypes
import itertools
import mmap
import os
import random
import re
import signal
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from run import say, turned
from stats import table
from workload import LARGE_SIZE

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "tests", "qemu"))

from lib.cell import BUILD, Cell, Tree, in_own_network, kill_all  # noqa: E402
from lib.gluster import Gluster  # noqa: E402
from lib.harness import check, check_equal  # noqa: E402
from lib.nbd import FLUSH, READ, WRITE, Client  # noqa: E402
from lib.qmp import Daemon  # noqa: E402

DELAY_0, UNBATCHED = {"cluster.post-op-delay-secs": "0"}, {"storage.batch-fsync-mode": "none"}
# Name: whether the client has the fix, and the settings of the volume with that name.
CLIENTS = {
    "debian": (False, {}),
    "fixed": (True, {}),
    "delay0": (False, DELAY_0),
    "fixed-unbatched": (True, UNBATCHED),
    "delay0-unbatched": (False, DELAY_0 | UNBATCHED),
}
# The kinds of requests, in turn.
WORKLOADS = {"write": (WRITE,), "read": (READ,), "mixed": (READ, WRITE, READ, WRITE, FLUSH)}
# The disks are thin. The group virt has shards of 64 MiB, and the client delays a post-op for each shard.
DISKS = {"small": 256 << 20, "large": LARGE_SIZE}
# Requests go to so many blocks of a disk, which are written beforehand.
BLOCK, BLOCKS = 4096, 400
GUESTS = 16
# A run is longer than the post-op delay.
SECONDS = 2


class Load(NamedTuple):
    """Each guest has an image of its own, and `depth` requests in flight."""

    disk: str
    workload: str
    depth: int
    guests: int = 1
    fsync_ms: int = 0

    def __str__(self):
        return f"{self.disk}-{self.workload}-qd{self.depth}-{self.guests}-guests-{self.fsync_ms}ms"

    def clients(self):
        """The batch mode matters with a slow fsync."""
        return [name for name in CLIENTS if self.fsync_ms or "unbatched" not in name]


def loads():
    for disk in DISKS:
        yield from (Load(disk, workload, depth) for workload in WORKLOADS for depth in (1, 32))
        yield from (Load(disk, "write", 1, GUESTS, fsync_ms) for fsync_ms in (2, 8))


class Fsyncs(ctypes.Structure):
    """The file of tests/backends/fsync."""

    _fields_ = (("delay_us", ctypes.c_long), ("calls", ctypes.c_long))


def work(client, load, seconds):
    """The number of requests in that time. Without a time, there is one request for each block."""
    places = random.Random(1).sample(range(0, DISKS[load.disk], BLOCK), BLOCKS)
    count, end = 0, time.monotonic() + seconds
    for kind, place in zip(itertools.cycle(WORKLOADS[load.workload]), itertools.cycle(places)):
        if time.monotonic() > end if seconds else count == BLOCKS:
            break
        if client.in_flight == load.depth:
            check_equal(client.receive()[1], 0)
        if kind == FLUSH:
            client.submit(FLUSH)
        else:
            client.submit(kind, place, BLOCK, b"w" * BLOCK if kind == WRITE else b"")
        count += 1
    while client.in_flight:
        check_equal(client.receive()[1], 0)
    return count


def run(gluster, cell, volume, load, seconds):
    """The number of requests of all guests, and the seconds that they took. One process has all images."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(dir=BUILD))
        daemon, clients = stack.enter_context(Daemon(cell, directory)), []
        for name in (f"{load.disk}{number}" for number in range(load.guests)):
            daemon.add(gluster.node(volume, name, name, cache={"direct": True}))
            clients.append(stack.enter_context(Client(directory, daemon.export(name), name)))
        begun = time.monotonic()
        with ThreadPoolExecutor(load.guests) as threads:
            count = sum(threads.map(lambda client: work(client, load, seconds), clients))
        took = time.monotonic() - begun
        check_equal(daemon.quit(), 0)
    return count, took


def measure(gluster, fsyncs, cell, volume, load):
    """IOPS. For each request: operations, the fsyncs among them, and the bricks' calls of fsync."""
    before, calls = gluster.operations(volume), fsyncs.calls
    fsyncs.delay_us = load.fsync_ms * 1000
    count, seconds = run(gluster, cell, volume, load, SECONDS)
    operations = gluster.operations(volume) - before
    totals = operations.total(), operations["fsync"], fsyncs.calls - calls
    return count / seconds, *(total / count for total in totals)


def prepare(gluster, cell, volume, wanted):
    gluster.volume(volume, "replica3")
    gluster.volume_set(volume, "group", "virt")
    for disk in {load.disk for load in wanted}:
        guests = max(load.guests for load in wanted if load.disk == disk)
        for number in range(guests):
            url = gluster.url(volume, f"{disk}{number}")
            done = cell.run("qemu-img", "create", "-f", "raw", url, str(DISKS[disk]))
            check(done.status == 0, done)
        run(gluster, cell, volume, Load(disk, "write", 4, guests), 0)
    for setting in CLIENTS[volume][1].items():
        gluster.volume_set(volume, *setting)
    gluster.cli("volume", "profile", volume, "start")


def rows(results):
    for (state, load, name), samples in results.items():
        iops, *others = zip(*samples)
        speed = f"{statistics.median(iops):.0f} [{min(iops):.0f}-{max(iops):.0f}]"
        yield [f"{state}-{load}", speed, *(f"{statistics.median(values):.2f}" for values in others), name]


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--cell", required=True)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="")
    args = parser.parse_args()

    wanted = [load for load in loads() if re.search(args.only, f"{load}-")]
    volumes = {name for load in wanted for name in load.clients()}
    in_own_network()
    near = Cell(args.cell)
    check(not near.missing(), near.missing())
    results = collections.defaultdict(list)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    with contextlib.ExitStack() as stack:
        file = stack.enter_context(tempfile.NamedTemporaryFile(dir=BUILD))
        file.truncate(ctypes.sizeof(Fsyncs))
        fsyncs, tree = Fsyncs.from_buffer(mmap.mmap(file.fileno(), 0)), Tree.get(near.suite)
        slow_disk = {"QBR_BRICK_PRELOAD": tree.library("fsync"), "QBR_FSYNC_FILE": file.name}
        gluster = Gluster("bench-fix", near.suite, slow_disk)
        for clean_up in (gluster.destroy, Tree.close_all, kill_all):
            stack.callback(clean_up)
        far = near.behind("env", f"LD_PRELOAD={tree.library('latency')}", "LATENCY_US=1000")
        gluster.start()
        for name in volumes:
            prepare(gluster, near, name, wanted)
        for state in ("healthy", "brick-down"):
            for name in volumes if state == "brick-down" else ():
                gluster.kill_brick(name, 2)
            for number in range(args.rounds):
                say(f"{state}: round {number + 1} of {args.rounds}")
                for load in wanted:
                    for name in turned(load.clients(), number):
                        cell = far.with_gluster_fix(CLIENTS[name][0])
                        results[state, load, name].append(measure(gluster, fsyncs, cell, name, load))
    head = ["", "IOPS", "for each request: operations", "fsyncs", "calls of fsync", "client"]
    print("\n".join(table(head, rows(results))))


if __name__ == "__main__":
    main()
