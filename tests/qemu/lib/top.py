# SPDX-License-Identifier: GPL-2.0-or-later
"""`qemu-block-rs top` and `disk`, from the checkout."""

import contextlib
import itertools
import json
import os
import re
import subprocess
import sys
import time
from dataclasses import dataclass

from .cell import TOP
from .harness import Failure, check, check_latency

# Within so many seconds a cause has to be named, and one that needs lookups.
DEADLINE, LOOKUP_DEADLINE = 10, 180
# For so many seconds a trouble is watched. That is longer than the figures of `top` reach back.
WATCHED = int(os.environ.get("QBR_CAUSE_SECONDS", 12))


def command(*words):
    """The output of the command. A QEMU that was built from source can belong to the developer."""
    done = subprocess.run(
        [sys.executable, "-B", os.path.join(TOP, "tools", "main"), *words, "--any-binary"],
        capture_output=True,
        text=True,
        check=False,
    )
    # 3: another process of this host can't be read.
    check(done.returncode in (0, 3), done.stderr)
    return done.stdout


def disks(pid):
    """Node name -> what `top --json` has of it."""
    return {
        disk["node"]: disk for disk in json.loads(command("top", "--json"))["disks"] if disk["pid"] == pid
    }


def last_events(pid, count=20):
    """Lines for a failed test: the last events of the nodes of a process."""
    lines = []
    # The process may end meanwhile, and the test's own failure is what counts.
    with contextlib.suppress(Exception):
        for node in list(disks(pid))[:4]:
            events = json.loads(command("disk", "--json", f"{pid}/{node}"))["events"]
            lines += [
                f"node '{node}' of process {pid}: {event['seconds_ago']:.3f} s ago: {event['text']}"
                for event in events[-count:]
            ]
    return lines


def of_image(ending):
    """What `top --json` has of the disk whose image has this ending, or None."""
    return next(
        (
            disk
            for disk in json.loads(command("top", "--json", ending))["disks"]
            if disk["image"].endswith(ending)
        ),
        None,
    )


@dataclass(frozen=True)
class Promise:
    """What docs/monitoring.md promises for a trouble, besides that no sample has a wrong cause."""

    # The right cause as a regular expression, or None if no cause is right.
    cause: str | None
    # Within so many seconds it is named. None: it may stay unclear.
    deadline: int | None = DEADLINE
    # Whether it is still named at the end.
    stays: bool = True


def check_cause(t, sample, promise):
    """Watches a trouble that has just begun. `sample` returns the disk.

    A wrong cause fails the test at once. Only a late or missing cause can be blamed on an overloaded host.
    """
    begin, seen, first = time.monotonic(), [], None
    deadline = promise.deadline if promise.cause else None
    while time.monotonic() < begin + max(WATCHED, deadline if deadline and first is None else 0):
        seconds, disk = round(time.monotonic() - begin, 1), sample()
        cause = disk["cause"] or {"kind": "unclear", "text": "-"}
        is_right = bool(promise.cause and re.fullmatch(promise.cause, cause["text"]))
        seen.append((seconds, cause["text"]))
        if not is_right and cause["kind"] != "unclear":
            raise Failure(f"a wrong cause: {seen}\n{details(disk)}")
        if is_right and first is None:
            first = seconds
        time.sleep(max(0, begin + seconds + 1 - time.monotonic()))
    if deadline and (first is None or first > deadline or (promise.stays and not is_right)):
        check_latency(False, f"{seen}\n{details(disk)}")
    t.note(
        ", ".join(
            f"{next(samples)[0]:.0f} s: {text}"
            for text, samples in itertools.groupby(seen, lambda one: one[1])
        )
    )


def details(disk):
    return command("disk", f"{disk['pid']}/{disk['node']}")
