# SPDX-License-Identifier: GPL-2.0-or-later
"""`qemu-block-rs top` and `disk`, from the checkout."""

import contextlib
import itertools
import json
import math
import os
import re
import subprocess
import sys
import time

from .cell import TOP
from .harness import Failure, check, check_latency

# Within so many seconds a cause has to be named.
DEADLINE = 10
# For so many seconds a trouble is watched. That is longer than the figures of `top` reach back.
WATCHED = int(os.environ.get("QBR_CAUSE_SECONDS", 12))


def command(*words):
    """The output of the command. A QEMU that was built from source can belong to the developer."""
    done = subprocess.run(
        [sys.executable, "-B", os.path.join(TOP, "packaging", "tools", "main"), *words, "--any-binary"],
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


def check_cause(t, sample, right):
    """Watches a trouble that has just begun. `sample` returns the disk, and `right` is a regular expression,
    or None if no cause is right.

    Every sample has the right cause or none. The right one comes before the deadline, and the last sample has
    it too.
    """
    begin, seen = time.monotonic(), []
    while time.monotonic() < begin + WATCHED:
        seconds, disk = round(time.monotonic() - begin, 1), sample()
        cause = disk["cause"] or {"kind": "unclear", "text": "-"}
        is_right = bool(right and re.fullmatch(right, cause["text"]))
        seen.append((seconds, cause["text"], is_right))
        if not is_right and cause["kind"] != "unclear":
            raise Failure(f"{seen}\n{details(disk)}")
        time.sleep(max(0, begin + seconds + 1 - time.monotonic()))
    first = next((seconds for seconds, _, is_right in seen if is_right), math.inf)
    if right and (first > DEADLINE or not seen[-1][2]):
        check_latency(False, f"{seen}\n{details(disk)}")
    t.note(
        ", ".join(
            f"{next(samples)[0]:.0f} s: {text}"
            for text, samples in itertools.groupby(seen, lambda one: one[1])
        )
    )


def details(disk):
    return command("disk", f"{disk['pid']}/{disk['node']}")
