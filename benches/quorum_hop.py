#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""Prints the time of a request of 4 KiB on a set inside QEMU, and on a served set. Needs root.

    quorum_hop.py --modules FOLDER [--suite NAME] [--rounds N] [--requests N]

Each set has three NBD members in memory. The served one has the daemon and the admission of `qemu-block-rs
quorum`. The sets take turns under `qemu-img bench`, and the table has the best round.
"""

# The tests' library has no annotations.
# mypy: allow-untyped-calls

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import sys
import tempfile
from typing import Any

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "tests", "qemu"))

from lib.cell import BUILD, Cell, Tree, in_own_network, kill_all
from lib.harness import Context, Skip
from lib.nbd_server import Server
from lib.quorum_served import served
from lib.quorum_tool import HEADER, tool

SIZE = 64 << 20
# The loader insists on both drivers.
MODULES = ("block-quorum.so", "block-replication.so", "qbr-loader.so")
REQUESTS = {"read": ("-d", "1"), "write": ("-w", "-d", "1"), "write, at depth 16": ("-w", "-d", "16")}


def milliseconds(cell: Any, node: dict[str, Any], count: int, *options: str) -> float:
    """For each request, without the open and the close."""
    image = f"json:{json.dumps(node)}"
    done = cell.run("qemu-img", "bench", "-t", "writeback", "-s", "4k", "-c", str(count), *options, image)
    found = re.search(r"Run completed in ([0-9.]+) seconds", done.out)
    if done.status or not found:
        sys.exit(str(done))
    return float(found[1]) * 1000 / count


def measure(t: Any, rounds: int, count: int) -> None:
    with served(t, size=SIZE) as (host, *members), contextlib.ExitStack() as stack:
        servers = [stack.enter_context(Server(t, name, HEADER + SIZE)) for name in "xyz"]
        tool(t, "create", "--size", str(SIZE), *(server.uri() for server in servers))
        children = [server.node() for server in servers]
        inside = {"driver": "quorum", "vote-threshold": -2, "rewrite-corrupted": True, "children": children}
        # A read-only node can't rewrite.
        reader: dict[str, Any] = {**inside, "rewrite-corrupted": False}
        # The reads must find data, as a server answers faster for a hole.
        for cell, node in ((t.cell, inside), (t.stock, host.disk())):
            milliseconds(cell, node, SIZE >> 20, "-w", "-d", "1", "-s", "1M", "--pattern", "1")
        print("| request | inside QEMU | served |\n| --- | --- | --- |")
        for name, options in REQUESTS.items():
            sets = (t.cell, inside if "-w" in options else reader), (t.stock, host.disk())
            times = [[milliseconds(*own, count, *options) for own in sets] for _ in range(rounds)]
            print(f"| {name} |", *(f"{min(column):.3f} ms |" for column in zip(*times)), flush=True)
        # A degraded set would have had less to do.
        host.wait_until_healthy(*members)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--modules", required=True)
    parser.add_argument("--suite", choices=("bookworm", "trixie"), default="trixie")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--requests", type=int, default=2000)
    args = parser.parse_args()
    if min(args.rounds, args.requests) < 1:
        parser.error("--rounds and --requests must be at least 1")
    for name in MODULES:
        if not os.path.isfile(os.path.join(args.modules, name)):
            parser.error(f"{args.modules} has no {name}")

    in_own_network()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    cell = Cell({"bookworm": "debian12", "trixie": "debian13"}[args.suite], driver="quorum")
    try:
        with (
            tempfile.TemporaryDirectory(dir=BUILD) as cell.folder,
            tempfile.TemporaryDirectory(dir="/dev/shm") as work,
        ):
            # The daemon's user has to find the modules inside the tree.
            os.chmod(cell.folder, 0o755)
            for name in MODULES:
                os.chmod(shutil.copy(os.path.join(args.modules, name), cell.folder), 0o644)
            measure(Context(cell, None, work, "hop"), args.rounds, args.requests)
    except Skip as reason:
        sys.exit(str(reason))
    finally:
        kill_all()
        Tree.close_all()


if __name__ == "__main__":
    main()
