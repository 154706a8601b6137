#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""Whole jobs: imports, exports, backups, mirrors, and a guest's work. jobs.py and guests.py of tests/qemu/lib
have the jobs and their disks.

    jobs.py rbd|gluster --out FOLDER --modules FOLDER --suite NAME [--seed N] [--only PATTERN]

Called by scripts/bench/DRIVER.sh. Writes jobs.json and jobs.txt. Each job runs twice with each driver, and
each result is compared with its source. The run at a round trip of 1 ms gives the seconds. The other run
counts the consecutive round trips. It is further away, as a slow host makes concurrent requests look like a
chain.
"""

# The tests' library has no annotations.
# mypy: allow-untyped-calls

import argparse
import contextlib
import itertools
import os
import random
import re
import signal
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "tests", "qemu"))

from lib import guests, jobs
from lib.cell import BUILD, Cell, Tree, in_own_network, kill_all
from lib.ceph import Ceph
from lib.gluster import Gluster
from stats import publish, summary

NEAR, FAR = 0.001, 0.02
# The jobs whose peer is also a command of `rbd`.
RBD_PEERS = {
    jobs.JOBS["convert-in"]: ("rbd import", jobs.rbd_import),
    jobs.JOBS["convert-in-direct"]: ("rbd import", jobs.rbd_import),
    jobs.JOBS["convert-out"]: ("rbd export", jobs.rbd_export),
    jobs.convert_within: ("rbd cp", jobs.rbd_cp),
}
# The jobs that only rbd has, and their disks.
RBD_JOBS = {
    "job-convert-within": (jobs.convert_within, jobs.DISKS),
    "job-backup-after-kill": (jobs.copy_out("blockdev-backup", jobs.load_and_kill), ["fresh-small"]),
}
# The ends of the names of the rows, for each store.
STORES = {"rbd": ("",), "gluster": ("", "-virt")}
Sample = dict[str, float]


@contextlib.contextmanager
def servers(driver: str, suite: str, cell: Any) -> Iterator[dict[str, Any]]:
    """Yields the STORES for the images. Gluster has three replicas."""
    server: Any = Ceph("bench-jobs", suite) if driver == "rbd" else Gluster("bench-jobs", suite)
    try:
        server.start()
        if driver == "rbd":
            server.pool("jobs")
            yield {"": jobs.Pool(server, "jobs")}
        else:
            for end in STORES[driver]:
                server.volume(f"jobs{end}", "replica3")
            server.volume_set("jobs-virt", "group", "virt")
            yield {end: jobs.Volume(server, f"jobs{end}", cell) for end in STORES[driver]}
    finally:
        kill_all()
        Tree.close_all()
        server.destroy()


def sample(store: Any, cell: Any, judge: Any, disk: str, job: Any) -> Sample:
    near = jobs.Run(store, cell, judge, disk, NEAR).cost(job)
    # So long a chain of single requests needs no second count.
    far = near if near.rounds > 20_000 else jobs.Run(store, cell, judge, disk, FAR).cost(job)
    return dict(near._replace(rounds=far.rounds)._asdict())


def row(name: str, samples: dict[str, list[Sample]]) -> list[str]:
    cells = [name]
    for field, form in (("rounds", "{:.0f}"), ("seconds", "{:.2f}")):
        values = [runs[0][field] for runs in samples.values()]
        cells += ["/".join(map(form.format, values)), f"{values[0] / values[1]:.2f}" if values[1] else "-"]
    for field in ("bytes", "allocated"):
        cells.append("/".join(f"{runs[0][field] / jobs.MIB:.1f}" for runs in samples.values()))
    return cells


def publish_rows(folder: str, title: str, results: dict[str, dict[str, list[Sample]]]) -> None:
    head = [title, "round trips", "ratio", "seconds", "ratio", "MiB moved", "MiB allocated"]
    publish(folder, "jobs", results, summary(head, itertools.starmap(row, results.items()), results))


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("driver", choices=("rbd", "gluster"))
    for option in ("--out", "--modules", "--suite"):
        parser.add_argument(option, required=True)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--only", default="")
    args = parser.parse_args()

    work_by_name: dict[str, Any] = {f"job-{name}": (job, jobs.DISKS) for name, job in jobs.JOBS.items()}
    work_by_name |= {f"job-guest-{name}": row for name, row in guests.GUESTS.items()}
    work_by_name |= RBD_JOBS if args.driver == "rbd" else {}
    names = {
        f"{name}-{disk}{end}": (disk, job, end)
        for name, (job, disks) in work_by_name.items()
        for disk, end in itertools.product(disks, STORES[args.driver])
    }
    wanted = {name: cell for name, cell in names.items() if re.search(args.only, f"{name}-")}
    if not wanted:
        return
    in_own_network()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    ours = Cell({"bookworm": "debian12", "trixie": "debian13"}[args.suite])
    ours.folder, theirs = os.path.abspath(args.modules), ours.stock()
    results: dict[str, dict[str, list[Sample]]] = {}
    with tempfile.TemporaryDirectory(dir=BUILD) as work, servers(args.driver, args.suite, ours) as stores:
        for name, (disk, job, end) in wanted.items():
            path = os.path.join(work, disk)
            if not os.path.exists(path):
                jobs.draw(path, disk, args.seed, guests.DISKS)
            subjects = {"c": (theirs, job), "rust": (ours, job)}
            if args.driver == "rbd" and job in RBD_PEERS:
                command, peer = RBD_PEERS[job]
                subjects[command] = (theirs, peer)
            # QEMU's gluster driver waits for seconds at each exit.
            judge = theirs if args.driver == "rbd" else ours
            results[name] = {
                key: [sample(stores[end], cell, judge, path, run)] for key, (cell, run) in subjects.items()
            }
            print("    " + "  ".join(row(name, results[name])), file=sys.stderr, flush=True)
    publish_rows(args.out, f"seed {args.seed}; c/rust[/rbd]", results)


if __name__ == "__main__":
    main()
