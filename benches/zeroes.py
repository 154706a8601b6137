#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""Writes of zeroes to Gluster: backups and mirrors of a thin disk, and concurrent requests of a guest.

    zeroes.py --out FOLDER --modules FOLDER --suite NAME [--rounds N] [--only PATTERN]

Called by scripts/bench/gluster.sh. Writes zeroes.json and zeroes.txt. Operations are the sum of the bricks'
counters. The bricks are on a disk, as tmpfs can't zero a range. Zeroes take space there: the large disk
needs 40 GiB.
"""

import contextlib
import functools
import itertools
import os
import re
import sys
import tempfile
import time

from pairs import arguments, gluster_with
from run import say, turned
from stats import middle, publish, ratio_text, ratios, summary
from workload import LARGE_SIZE

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "tests", "qemu"))

from lib.cell import BUILD, Tree  # noqa: E402
from lib.harness import check, check_equal  # noqa: E402
from lib.nbd import NO_HOLE, ZEROES, Client  # noqa: E402
from lib.qmp import Daemon  # noqa: E402

SUBJECTS = ("c", "rust")
IMAGE = "zeroes.img"
MIB = 1 << 20
DISK = 1 << 30
# How many extents of data a job's source has, evenly spread, and their size.
THIN, FRAGMENTED = (8, MIB), (256, 65536)
SIZES = {"4k": 4096, "64k": 65536, "1m": MIB, "4m": 4 * MIB}
REQUESTS, DEPTH = 64, 16


@contextlib.contextmanager
def job(command, extents, size, disk, daemon):
    """Yields a function that copies a sparse file to the node."""
    with open(os.path.join(daemon.work, "thin"), "wb") as thin:
        thin.truncate(disk)
        for offset in range(0, disk, disk // extents):
            os.pwrite(thin.fileno(), os.urandom(size), offset)
    daemon.add({"driver": "file", "node-name": "thin", "filename": thin.name})

    def work():
        daemon.command(command, job_id="j", device="thin", target="g", sync="full")
        if command == "blockdev-mirror":
            daemon.wait_event("BLOCK_JOB_READY")
            daemon.command("block-job-cancel", device="j")
        check_equal(daemon.wait_event("BLOCK_JOB_COMPLETED").get("error"), None)

    yield work


@contextlib.contextmanager
def guest(size, step, daemon):
    """Yields a function that zeroes `size` bytes of each `step`, and flushes."""

    def work():
        for number in range(REQUESTS + DEPTH):
            if number >= DEPTH:
                check_equal(client.receive()[1], 0)
            if number < REQUESTS:
                client.submit(ZEROES, number * step, size, flags=NO_HOLE)
        client.flush()

    with Client(daemon.work, daemon.export()) as client:
        yield work


def cells():
    """Name; size of the disk, volume, round trip in microseconds, workload."""
    for name in ("backup", "mirror"):
        copy = functools.partial(job, f"blockdev-{name}")
        for volume in ("replica3", "arbiter", "shards"):
            yield (
                f"zeroes-job-{name}-thin-{volume}",
                (DISK, volume, 1000, functools.partial(copy, *THIN, DISK)),
            )
        fragmented = functools.partial(copy, *FRAGMENTED, DISK)
        yield f"zeroes-job-{name}-fragmented-replica3", (DISK, "replica3", 1000, fragmented)
        for kind, data in (("thin", THIN), ("fragmented", FRAGMENTED)):
            large = functools.partial(copy, *data, LARGE_SIZE)
            yield f"zeroes-job-large-{name}-{kind}-arbiter", (LARGE_SIZE, "arbiter", 1000, large)
    for volume, label, (order, step), (distance, delay) in itertools.product(
        ("plain", "replica3"), SIZES, (("adjacent", 1), ("scattered", 2)), (("loopback", 0), ("rtt", 1000))
    ):
        workload = functools.partial(guest, SIZES[label], step * SIZES[label])
        yield f"zeroes-guest-{volume}-{label}-{order}-{distance}", (LARGE_SIZE, volume, delay, workload)
    workload = functools.partial(guest, SIZES["4k"], 2 * SIZES["4k"])
    yield "zeroes-guest-replica3-4k-scattered-30ms", (LARGE_SIZE, "replica3", 30_000, workload)


def measure(gluster, cell, volume, delay, workload):
    """One sample."""
    if delay:
        library = Tree.get(cell.suite).library("latency")
        cell = cell.behind("env", f"LD_PRELOAD={library}", f"LATENCY_US={delay}")
    with tempfile.TemporaryDirectory(dir=BUILD) as work, Daemon(cell, work) as daemon:
        file = gluster.node(volume, IMAGE, "file", cache={"direct": True})
        daemon.add({"driver": "raw", "node-name": "g", "file": file})
        with workload(daemon) as run:
            before, begun = gluster.operations(volume), time.monotonic()
            run()
            seconds = time.monotonic() - begun
            counts = gluster.operations(volume) - before
    return {"seconds": seconds, "operations": counts.total(), "kinds": counts}


def rows(results):
    for name, samples in results.items():
        row = [name]
        for field, form in (("seconds", "{:.3f}"), ("operations", "{:.0f}")):
            row += [form.format(middle(samples, subject, field)) for subject in SUBJECTS]
            row.append(ratio_text(ratios(samples, "rust", "c", field)))
        yield row


def main():
    args = arguments()
    wanted = {name: cell for name, cell in cells() if re.search(args.only, f"{name}-")}
    if not wanted:
        return
    results = {name: {subject: [] for subject in SUBJECTS} for name in wanted}
    volumes = {volume for _, volume, _, _ in wanted.values()}
    with gluster_with(args, "bench-zeroes", volumes) as (gluster, drivers):
        ours = drivers["rust"]
        for volume in volumes:
            gluster.cli("volume", "profile", volume, "start")
        for number in range(args.rounds):
            say(f"zeroes: round {number + 1} of {args.rounds}")
            for (name, (size, *cell)), subject in itertools.product(wanted.items(), turned(SUBJECTS, number)):
                # A create truncates the last image.
                done = ours.run("qemu-img", "create", "-f", "raw", gluster.url(cell[0], IMAGE), str(size))
                check(done.status == 0, done)
                # No run pays for that truncate.
                os.sync()
                results[name][subject].append(measure(gluster, drivers[subject], *cell))
    head = ["zeroes", "seconds: c", "rust", "rust/c", "operations: c", "rust", "rust/c"]
    text = summary(head, rows(results), results)
    publish(args.out, "zeroes", results, text)


if __name__ == "__main__":
    main()
