# SPDX-License-Identifier: GPL-2.0-or-later
"""`qemu-block-rs top` and `disk`, from the checkout."""

import contextlib
import json
import os
import subprocess
import sys
import time

from .cell import TOP
from .harness import check

# Within so many seconds a cause has to be named.
DEADLINE = 10


def command(*words):
    """The output of the command. A QEMU that was built from source can belong to the developer."""
    done = subprocess.run([sys.executable, "-B", os.path.join(TOP, "packaging", "tools", "main"), *words, "--any-binary"],
                          capture_output=True, text=True, check=False)
    check(done.returncode == 0, done.stderr)
    return done.stdout


def disks(pid):
    """Node name -> what `top --json` has of it."""
    return {disk["node"]: disk for disk in json.loads(command("top", "--json"))["disks"] if disk["pid"] == pid}


def last_events(pid, count=20):
    """Lines for a failed test: the last events of the nodes of a process."""
    lines = []
    # The process may end meanwhile, and the test's own failure is what counts.
    with contextlib.suppress(Exception):
        for node in list(disks(pid))[:4]:
            events = json.loads(command("disk", "--json", f"{pid}/{node}"))["events"]
            lines += [f"node '{node}' of process {pid}: {event['seconds_ago']:.3f} s ago: {event['text']}" for event in events[-count:]]
    return lines


def check_cause(t, pid, node, wanted):
    """Checks that `top` names this cause of a trouble that has just begun before the deadline, still names it then, and names no other."""
    begin, seen = time.monotonic(), []
    while time.monotonic() < begin + DEADLINE:
        cause = disks(pid)[node]["cause"]
        seen.append((round(time.monotonic() - begin, 1), cause and cause["text"]))
        time.sleep(0.5)
    # The look-up of an OSD follows the slow operation, and slow writes only tell their placement group.
    vague = ("cluster, OSD unknown", "osd.0 or osd.1 or osd.2") if wanted.startswith("osd.") else ()
    causes = {text for _, text in seen} - {None, *vague}
    check(causes == {wanted} and seen[-1][1] == wanted, f"{seen}\n{command('disk', f'{pid}/{node}')}")
    t.note(f"'{wanted}' is named after {next(seconds for seconds, text in seen if text == wanted)} s")
