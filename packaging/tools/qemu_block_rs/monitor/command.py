# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs top, disk and metrics: the statistics of the disks of all running QEMUs. docs/monitoring.md has the details.

The caller's process copies the bytes and writes the output. A child without privileges makes the text.
"""

import argparse
import contextlib
import errno
import functools
import json
import os
import shutil
import signal
import stat
import sys
import time

from .. import privileges, processes, status
from ..privileges import Failure
from . import causes, figures, metrics, screens

REFRESH_SECONDS = 2
CLEAR_SCREEN = "\x1b[H\x1b[2J"


def problem(process):
    """Why disks of a process are missing; None if none is."""
    name = f"process {process.pid} ({process.name or process.program or 'unknown'})"
    if process.is_foreign:
        return f"{name} runs a binary that root has not installed; --any-binary reads its disks"
    if process.disks is None:
        return f"{name} can't be inspected" + (" without root" if os.geteuid() else "")
    if None in process.disks:
        return f"{name} has statistics that this version can't read, or too many disks"
    return None


def collect(options, pids=None, with_events=False):
    """The arguments of survey()."""
    running, unfinished = processes.running(functools.partial(figures.with_disks, with_events=with_events, any_binary=options.any_binary), pids)
    return running, [*unfinished, *filter(None, map(problem, running))]


def survey(running, problems):
    """What `top --json` prints. Not for root."""
    disks = {}
    for process in running:
        # A node that has closed may have the name of a newer one.
        for disk in sorted((figures.decode(*copy) for copy in process.disks or () if copy), key=lambda disk: -disk["open_seconds"]):
            cause = causes.cause(disk)
            known = {"name": f"{process.name or process.pid}/{disk['node']}", "vm": process.name or process.program, "pid": process.pid,
                     "user": process.user}
            disks[process.pid, processes.escaped(disk["node"])] = {**known, "cause": cause and cause._asdict(), **disk}
    return {"disks": sorted(disks.values(), key=lambda disk: (-causes.slowness(disk), disk["name"])), "problems": problems}


def evaluate(function, collected):
    """What `function` makes of the survey, without privileges."""
    return privileges.call(lambda: function(survey(*collected)))


def lines_of(function, collected):
    """The same for a function that returns lines."""
    return list(map(processes.escaped, evaluate(function, collected)))


def top(options):
    if options.json:
        print(*lines_of(lambda found: [json.dumps(found)], collect(options)))
    elif options.once or not sys.stdout.isatty():
        print("\n".join(lines_of(screens.top, collect(options))))
    else:
        while True:
            lines = lines_of(functools.partial(screens.top, is_live=True), collect(options))
            height = max(2, shutil.get_terminal_size().lines - 2)
            more = f"{len(lines) - height} more with --once. " if len(lines) > height else ""
            print(CLEAR_SCREEN + "\n".join([*lines[:height], f"{more}Means of the last ten seconds. Ctrl-C ends."]), flush=True)
            time.sleep(REFRESH_SECONDS)


def names(disk):
    return disk["name"], f"{disk['pid']}/{disk['node']}", disk["vm"], str(disk["pid"]), disk["node"], disk["image"]


def only_match(name, found):
    """The process id and the node of the one disk that has this name. Raises Failure."""
    matches = [disk for disk in found["disks"] if name in names(disk)]
    if not matches:
        raise Failure(f"no disk is named '{name}'; `qemu-block-rs top` lists the disks", *found["problems"])
    if len(matches) > 1:
        rows = [[f"{disk['pid']}/{disk['node']}", disk["name"], disk["driver"], disk["image"]] for disk in matches]
        raise Failure(f"'{name}' fits {len(matches)} disks; name one of them:", *screens.table("<<<<", rows))
    return matches[0]["pid"], matches[0]["node"]


def one_disk(options):
    pid, node = evaluate(functools.partial(only_match, options.name), collect(options))

    def details(found):
        for disk in found["disks"]:
            if disk["node"] == node:
                return [json.dumps(disk)] if options.json else screens.details(disk)
        raise Failure(f"no disk is named '{options.name}' any more", *found["problems"])

    # Only this disk's process is read again, as the events of all disks would take long.
    print("\n".join(lines_of(details, collect(options, [int(pid)], with_events=True))))


def replace_file(directory, name, text):
    """A reader gets the old text or the new one. The node exporter ignores the temporary file. `directory`: a descriptor."""
    with contextlib.suppress(FileNotFoundError):
        if not stat.S_ISREG(os.lstat(name, dir_fd=directory).st_mode):
            raise OSError(errno.EINVAL, "it is not a regular file")
    temporary = f".{name}.{os.urandom(8).hex()}.new"
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory)
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            os.fchmod(descriptor, 0o644)
            file.write(text)
        os.replace(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
    except OSError:
        os.remove(temporary, dir_fd=directory)
        raise


def all_metrics(options):
    running, problems = collect(options)
    report, read = status.report_or_failure(), {process.pid for process in running if not process.is_foreign}
    report["running"] = [entry for entry in report.get("running", ()) if entry["pid"] in read]
    text = "\n".join(lines_of(lambda found: metrics.text(found, report, options.detailed).split("\n"), (running, problems)))
    if options.output is None:
        print(text)
        return
    directory, name = os.path.split(options.output)
    try:
        replace_file(privileges.open_directory(directory), name or ".", f"{text}\n")
    except OSError as error:
        raise Failure(f"can't write {options.output}: {error.strerror}") from error


def parser():
    whole = argparse.ArgumentParser(prog="qemu-block-rs")
    commands = whole.add_subparsers(required=True)
    command = commands.add_parser("top", description="All disks of all VMs in the last ten seconds, the slowest first, and why each is slow.")
    command.add_argument("--once", action="store_true", help="don't refresh; the default if the output is no terminal")
    command.add_argument("--json", action="store_true", help="print all figures once, as JSON")
    command.set_defaults(run=top)
    command = commands.add_parser("disk", description="One disk in full, with its slow operations and its events.")
    command.add_argument("name", metavar="NAME", help="VM/NODE as `top` shows it, or PID/NODE; or a VM, PID, node or image that has one disk")
    command.add_argument("--json", action="store_true", help="print JSON")
    command.set_defaults(run=one_disk)
    command = commands.add_parser("metrics", description="The figures of `top` and the result of `status`, for Prometheus.")
    command.add_argument("--output", metavar="FILE", help="replace this file atomically, for the node exporter's textfile collector")
    command.add_argument("--detailed", type=int, default=metrics.DETAILED_DISKS, metavar="N",
                         help="so many disks of each user get all series, the others only those for the alerts (default: %(default)s)")
    command.set_defaults(run=all_metrics)
    for command in commands.choices.values():
        command.add_argument("--any-binary", action="store_true", help="also read QEMUs whose binary a user other than root or the caller can write")
    return whole


def main(words):
    for number in (signal.SIGINT, signal.SIGPIPE):
        signal.signal(number, signal.SIG_DFL)
    options = parser().parse_args(words)
    try:
        options.run(options)
    except Failure as failure:
        sys.exit("qemu-block-rs: " + "\n".join(map(processes.escaped, failure.args)))
    return 0
