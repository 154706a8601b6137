#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""What the copies of unflushed writes cost on Gluster, for a writer that flushes only at its end.

    kept.py --out FOLDER --modules FOLDER --suite NAME [--rounds N] [--only PATTERN]

Called by scripts/bench/gluster.sh. Writes kept.json and kept.txt. Only a node that doesn't share its file
syncs in the background, so the image is qcow2. The bricks are on a disk, where that sync takes time.
"""

# The tests' library has no annotations.
# mypy: allow-untyped-calls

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

IMAGE, DISK = "kept.qcow2", 256 << 20
# Bytes of a request, depth, and number of requests.
WRITES = {"4k": (4096, 16, 6000), "64k": (65536, 1, 1536), "1m": (1 << 20, 8, 192)}


def seconds(cell: Any, url: str, cache: str, size: int, depth: int, count: int) -> float:
    """Ends the client after its result, as QEMU's driver waits for seconds at its exit."""
    numbers = map(str, ("-s", size, "-d", depth, "-c", count, "--flush-interval", count))
    words = ("-oL", "qemu-img", "bench", "-w", "--pattern=1", "-f", "qcow2", "-t", cache, *numbers, url)
    with cell.start("stdbuf", *words, stdout=subprocess.PIPE, text=True) as client:
        results = (re.match(r"Run completed in ([\d.]+)", line) for line in client.stdout)
        found = next(filter(None, results))
        with contextlib.suppress(ProcessLookupError):
            os.killpg(client.pid, signal.SIGKILL)
    return float(found[1])


def rows(results: Results) -> Iterator[list[str]]:
    for name, samples in results.items():
        times = (f"{middle(samples, subject, 'seconds'):.3f}" for subject in samples)
        yield [name, *times, ratio_text(ratios(samples, "c", "rust", "seconds"))]


def main() -> None:
    args = arguments()
    volumes = [("plain", "none"), ("replica3", "none"), ("replica3", "writeback"), ("virt", "none")]
    cells = {
        f"kept-{volume}-{cache}-{label}": (volume, cache, WRITES[label])
        for (volume, cache), label in itertools.product(volumes, WRITES)
    }
    wanted = {name: cell for name, cell in cells.items() if re.search(args.only, f"{name}-")}
    if not wanted:
        return
    results: Results = {name: {"c": [], "rust": []} for name in wanted}
    with gluster_with(args, "bench-kept", {volume for volume, _, _ in wanted.values()}) as (gluster, drivers):
        for number, (name, (volume, cache, writes)) in itertools.product(range(args.rounds), wanted.items()):
            for subject in sorted(drivers, reverse=number % 2 == 1):
                url = gluster.url(volume, f"{subject}-{IMAGE}")
                options = ("-f", "qcow2", "-o", "preallocation=metadata", url, str(DISK))
                if (done := drivers["rust"].run("qemu-img", "create", *options)).status:
                    raise RuntimeError(str(done))
                # No run pays for the dirty pages of the last one.
                os.sync()
                results[name][subject].append({"seconds": seconds(drivers[subject], url, cache, *writes)})
    text = summary(["kept writes", "seconds: c", "rust", "speed"], rows(results), results)
    publish(args.out, "kept", results, text)


if __name__ == "__main__":
    main()
