#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""Whole jobs on a quorum: bursts of writes, a new member, a scrub, fstrim, and reads beside a slow child.
tests/qemu/lib/quorum_jobs.py has the jobs.

    quorum_jobs.py --out FOLDER --modules FOLDER --suite NAME [--seed N] [--only PATTERN] [--rounds N]

Called by scripts/bench/quorum.sh. Writes jobs.json and jobs.txt. The children are on NBD servers at a round
trip of 1 ms, or files. As in jobs.py, a second run at a greater distance counts the round trips.
The drivers take turns, and the table has the round with the median of their ratio in time.
"""

# The tests' library has no annotations.
# mypy: allow-untyped-calls

import argparse
import itertools
import os
import random
import re
import signal
import sys
import tempfile
from typing import Any

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "tests", "qemu"))

from jobs import FAR, NEAR, Sample, publish_rows, row
from lib.cell import BUILD, Cell, Tree, in_own_network, kill_all
from lib.harness import Context
from lib.quorum_jobs import JOBS, WRITES, Run


def measure(t: Any, round_trip: float | None, seed: int, job: Any, rounds: int) -> dict[str, list[Sample]]:
    def sample(subject: str, distance: float | None) -> Sample:
        with Run(t, subject == "rust", distance, seed) as run:
            return dict(run.cost(job)._asdict())

    pairs = [{subject: sample(subject, round_trip) for subject in ("c", "rust")} for _ in range(rounds)]
    pairs.sort(key=lambda pair: pair["c"]["seconds"] / pair["rust"]["seconds"])
    pairs.insert(0, pairs.pop((rounds - 1) // 2))
    for subject, median in pairs[0].items():
        # So long a chain of single requests needs no second count.
        if round_trip and median["rounds"] < 1000:
            median["rounds"] = sample(subject, FAR)["rounds"]
    return {subject: [pair[subject] for pair in pairs] for subject in pairs[0]}


def main() -> None:
    parser = argparse.ArgumentParser()
    for option in ("--out", "--modules", "--suite"):
        parser.add_argument(option, required=True)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--only", default="")
    parser.add_argument("--rounds", type=int, default=1)
    args = parser.parse_args()

    rows = itertools.chain(
        ((f"job-{name}-nbd", job, NEAR) for name, job in JOBS.items()),
        ((f"job-{name}-files", job, None) for name, job in WRITES.items()),
    )
    wanted = [own for own in rows if re.search(args.only, f"{own[0]}-")]
    if not wanted:
        return
    in_own_network()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    cell = Cell({"bookworm": "debian12", "trixie": "debian13"}[args.suite], driver="quorum")
    cell.folder = os.path.abspath(args.modules)
    results: dict[str, dict[str, list[Sample]]] = {}
    try:
        with tempfile.TemporaryDirectory(dir=BUILD) as work:
            for name, job, round_trip in wanted:
                t = Context(cell, None, work, name)
                results[name] = measure(t, round_trip, args.seed, job, args.rounds)
                print("    " + "  ".join(row(name, results[name])), file=sys.stderr, flush=True)
    finally:
        kill_all()
        Tree.close_all()
    publish_rows(args.out, f"seed {args.seed}; c/rust", results)


if __name__ == "__main__":
    main()
