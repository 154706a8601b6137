#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""What the copies of unflushed writes cost on Gluster, for a writer that never flushes.

    kept.py --out FOLDER --modules FOLDER --suite NAME [--rounds N] [--only PATTERN]

Called by scripts/bench/gluster.sh. Writes kept.json and kept.txt. Only a node that doesn't share its file
syncs in the background, so the image is qcow2.

Two controls tell the driver's cost from that of the bricks' disk. In the rows `memory` the bricks are on
tmpfs, where a sync takes no time. The subject `synced` is QEMU's driver with as many flushes as ours has
syncs.
"""

# The tests' library has no annotations.
# mypy: allow-untyped-calls

import argparse
import contextlib
import itertools
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from typing import Any

from pairs import Results, arguments, gluster_with
from stats import middle, publish, ratio_text, ratios, summary

IMAGE, DISK = "kept.qcow2", 512 << 20
# Bytes of a request, depth, and number of requests. Each run writes more than a node can keep.
WRITES = {"4k": (4096, 16, 24576), "64k": (65536, 1, 3072), "1m": (1 << 20, 8, 384)}
VOLUMES = [("plain", "none"), ("replica3", "none"), ("replica3", "writeback"), ("virt", "none")]
SUBJECTS = {"disk": ("c", "synced", "rust"), "memory": ("c", "rust")}
# FLUSH_BYTES of src/host/kept.rs.
SYNC_BYTES = 16 << 20


def seconds(cell: Any, url: str, flushes: bool, cache: str, size: int, depth: int, count: int) -> float:
    """Ends the client after its result, as QEMU's driver waits for seconds at its exit."""
    flush = ("--flush-interval", SYNC_BYTES // size, "--no-drain") if flushes else ()
    numbers = map(str, ("-s", size, "-d", depth, "-c", count, *flush))
    words = ("-oL", "qemu-img", "bench", "-w", "--pattern=1", "-f", "qcow2", "-t", cache, *numbers, url)
    with cell.start("stdbuf", *words, stdout=subprocess.PIPE, text=True) as client:
        results = (re.match(r"Run completed in ([\d.]+)", line) for line in client.stdout)
        found = next(filter(None, results))
        with contextlib.suppress(ProcessLookupError):
            os.killpg(client.pid, signal.SIGKILL)
    return float(found[1])


def measure(gluster: Any, drivers: Any, subject: str, volume: str, cache: str, label: str) -> float:
    url = gluster.url(volume, IMAGE)
    options = ("-f", "qcow2", "-o", "preallocation=metadata", url, str(DISK))
    if (done := drivers["rust"].run("qemu-img", "create", *options)).status:
        raise RuntimeError(str(done))
    # No run pays for the dirty pages of the last one.
    os.sync()
    cell = drivers["rust" if subject == "rust" else "c"]
    return seconds(cell, url, subject == "synced", cache, *WRITES[label])


def measure_all(args: argparse.Namespace, stack: contextlib.ExitStack, bricks: str) -> Results:
    cells = {
        f"kept-{bricks}-{volume}-{cache}-{label}": (volume, cache, label)
        for (volume, cache), label in itertools.product(VOLUMES, WRITES)
    }
    wanted = {name: cell for name, cell in cells.items() if re.search(args.only, f"{name}-")}
    results: Results = {name: {subject: [] for subject in SUBJECTS[bricks]} for name in wanted}
    if wanted:
        volumes = {volume for volume, _, _ in wanted.values()}
        servers = stack.enter_context(gluster_with(args, f"bench-kept-{bricks}", volumes, bricks == "memory"))
        gluster, drivers = servers
        for number, (name, cell) in itertools.product(range(args.rounds), wanted.items()):
            for subject in sorted(SUBJECTS[bricks], reverse=number % 2 == 1):
                results[name][subject].append({"seconds": measure(gluster, drivers, subject, *cell)})
    return results


def rows(results: Results) -> Iterator[list[str]]:
    for name, samples in results.items():
        times = (f"{middle(samples, subject, 'seconds'):.3f}" for subject in ("c", "rust"))
        speeds = (
            ratio_text(ratios(samples, other, "rust", "seconds")) if other in samples else ""
            for other in ("c", "synced")
        )
        yield [name, *times, *speeds]


def main() -> None:
    args = arguments()
    # No program can start after the end of the first Gluster.
    with contextlib.ExitStack() as stack:
        results = measure_all(args, stack, "disk") | measure_all(args, stack, "memory")
    if results:
        head = ["kept writes", "seconds: c", "rust", "speed", "against synced"]
        publish(args.out, "kept", results, summary(head, rows(results), results))


if __name__ == "__main__":
    main()
