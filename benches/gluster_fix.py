#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""The price of the fix in packaging/gluster, and of the post-op delay 0, beside Debian's client.

    gluster_fix.py --cell NAME [--rounds N]

Run it as root, after scripts/gluster-deb.sh and `scripts/test/cell.sh --prepare-only NAME`. The volume has
three replicas, the group virt, and a round trip of 1 ms. Operations are the sum of the bricks' counters.
"""

import argparse
import collections
import itertools
import os
import random
import signal
import statistics
import sys
import tempfile
import time

from run import say, turned
from stats import table

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "tests", "qemu"))

from lib.cell import BUILD, Cell, Tree, in_own_network, kill_all  # noqa: E402
from lib.gluster import Gluster  # noqa: E402
from lib.harness import check, check_equal  # noqa: E402
from lib.nbd import FLUSH, READ, WRITE, Client  # noqa: E402
from lib.qmp import Daemon  # noqa: E402

# Name: whether the client has the fix, and the post-op delay in seconds. Each has a volume of that name.
CLIENTS = {"debian": (False, 1), "fixed": (True, 1), "delay0": (False, 0)}
# The kinds of requests, in turn.
WORKLOADS = {"write": (WRITE,), "read": (READ,), "mixed": (READ, WRITE, READ, WRITE, FLUSH)}
# The number of requests for each depth.
DEPTHS = {1: 300, 32: 2000}
BLOCK, DISK = 4096, 256 << 20


def work(client, kinds, depth):
    places = random.Random(1).sample(range(0, DISK, BLOCK), DEPTHS[depth])
    for kind, place in zip(itertools.cycle(kinds), places):
        if client.in_flight == depth:
            check_equal(client.receive()[1], 0)
        if kind == FLUSH:
            client.submit(FLUSH)
        else:
            client.submit(kind, place, BLOCK, b"w" * BLOCK if kind == WRITE else b"")
    while client.in_flight:
        check_equal(client.receive()[1], 0)


def measure(gluster, cell, volume, kinds, depth):
    """IOPS, and operations for each request. The operations include the open and the close."""
    with tempfile.TemporaryDirectory(dir=BUILD) as directory, Daemon(cell, directory) as daemon:
        before = gluster.operations(volume)
        daemon.add(gluster.node(volume, "disk", cache={"direct": True}))
        with Client(directory, daemon.export()) as client:
            begun = time.monotonic()
            work(client, kinds, depth)
            seconds = time.monotonic() - begun
        check_equal(daemon.quit(), 0)
    return DEPTHS[depth] / seconds, (gluster.operations(volume) - before).total() / DEPTHS[depth]


def prepare(gluster, cell, volume, delay):
    gluster.volume(volume, "replica3")
    gluster.volume_set(volume, "group", "virt")
    gluster.volume_set(volume, "cluster.post-op-delay-secs", str(delay))
    gluster.cli("volume", "profile", volume, "start")
    url = gluster.url(volume, "disk")
    done = cell.run("qemu-img", "create", "-f", "raw", "-o", "preallocation=full", url, str(DISK))
    check(done.status == 0, done)


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--cell", required=True)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()

    in_own_network()
    near = Cell(args.cell)
    check(not near.missing(), near.missing())
    gluster = Gluster("bench-fix", near.suite)
    results = collections.defaultdict(lambda: {name: [] for name in CLIENTS})
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    try:
        far = near.behind("env", f"LD_PRELOAD={Tree.get(near.suite).library('latency')}", "LATENCY_US=1000")
        gluster.start()
        for name, (_, delay) in CLIENTS.items():
            prepare(gluster, near, name, delay)
        for state in ("healthy", "brick down"):
            for name in CLIENTS if state == "brick down" else ():
                gluster.kill_brick(name, 2)
            for number in range(args.rounds):
                say(f"{state}: round {number + 1} of {args.rounds}")
                names = turned(list(CLIENTS), number)
                for workload, depth, name in itertools.product(WORKLOADS, DEPTHS, names):
                    cell = far.with_gluster_fix(CLIENTS[name][0])
                    sample = measure(gluster, cell, name, WORKLOADS[workload], depth)
                    results[f"{state}, {workload}, depth {depth}"][name].append(sample)
    finally:
        kill_all()
        Tree.close_all()
        gluster.destroy()
    rows = [
        [title]
        + [
            form.format(statistics.median(sample[field] for sample in samples[name]))
            for field, form in enumerate(("{:.0f}", "{:.2f}"))
            for name in CLIENTS
        ]
        for title, samples in results.items()
    ]
    head = ["", "IOPS: debian", "fixed", "delay0", "operations per request: debian", "fixed", "delay0"]
    print("\n".join(table(head, rows)))


if __name__ == "__main__":
    main()
