# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs top, disk and metrics: the statistics of the disks of all running QEMUs. docs/monitoring.md
has the details.

The caller's process copies the bytes and writes the output. A child without privileges makes the text.
"""

import argparse
import contextlib
import errno
import functools
import itertools
import json
import math
import os
import re
import shutil
import signal
import stat
import sys
import time
from collections.abc import Callable

from .. import privileges, processes, status
from ..privileges import Failure
from . import figures, metrics, screens, terminal
from .figures import Disk, Survey
from .survey import Collected, collect, evaluate

REFRESH_SECONDS = 2
# The exit status of `top` if disks may be missing, as that of `status` and `check`.
INCOMPLETE = 3


def lines_of(function: Callable[[Survey], list[str]], collected: Collected) -> list[str]:
    """The same for a function that returns lines."""
    return list(map(processes.escaped, evaluate(function, collected)))


def as_json(value: object) -> list[str]:
    return [json.dumps(value, default=figures.for_json)]


def selected(survey: Survey, pattern: str, order: str) -> Survey:
    # "db" must not match each "vdb".
    wanted = re.compile("(?<![A-Za-z])" * pattern[:1].isalpha() + re.escape(pattern))
    disks = [
        disk
        for disk in survey.disks
        if any(wanted.search(text) for text in (disk.name, disk.image, screens.remarks(disk)))
    ]
    return Survey(sorted(disks, key=screens.ORDERS[order], reverse=True), survey.problems)


def live_top(options: argparse.Namespace) -> int:
    orders, keys = list(screens.ORDERS), ""
    order = options.sort
    with terminal.full_screen() as screen:
        while "q" not in keys:
            order = orders[(orders.index(order) + keys.count("s")) % len(orders)]
            size = shutil.get_terminal_size()
            screen.show(
                lines_of(
                    lambda survey: screens.screen(
                        selected(survey, options.filter, order), options.filter, order, *size
                    ),
                    collect(options.any_binary),
                )
            )
            keys = screen.wait(options.interval or REFRESH_SECONDS)
    return 0


def top(options: argparse.Namespace) -> int:
    def lines(survey: Survey) -> list[str]:
        survey = selected(survey, options.filter, options.sort)
        return as_json(survey) if options.json else screens.top(survey, options.filter)

    if sys.stdout.isatty() and not (options.json or options.count):
        return live_top(options)
    for number in itertools.count(1):
        collected = collect(options.any_binary)
        print("\n".join(lines_of(lines, collected)), flush=True)
        if number == options.count or not (options.count or options.interval):
            break
        print(end="" if options.json else "\n")
        time.sleep(options.interval or REFRESH_SECONDS)
    return INCOMPLETE if collected.problems else 0


def names(disk: Disk) -> list[str | None]:
    parts = [disk.node, disk.target] if disk.target else [disk.node]
    return [
        *(f"{vm}/{part}" for vm in (disk.vm, disk.pid) for part in parts),
        disk.vm,
        str(disk.pid),
        *parts,
        disk.image,
    ]


def only_match(name: str, survey: Survey) -> tuple[int, str]:
    """The process id and the node of the one disk that has this name. Raises Failure."""
    matches = [disk for disk in survey.disks if name in names(disk)]
    if not matches:
        raise Failure(f"no disk is named '{name}'; `qemu-block-rs top` lists the disks", *survey.problems)
    if len(matches) > 1:
        rows = [[f"{disk.pid}/{disk.node}", disk.name, disk.driver, disk.image] for disk in matches]
        raise Failure(f"'{name}' fits {len(matches)} disks; name one of them:", *screens.table("<<<<", rows))
    return matches[0].pid, matches[0].node


def one_disk(options: argparse.Namespace) -> int:
    pid, node = evaluate(functools.partial(only_match, options.name), collect(options.any_binary))

    def details(survey: Survey) -> list[str]:
        for disk in survey.disks:
            if disk.node == node:
                return as_json(disk) if options.json else screens.details(disk)
        raise Failure(f"no disk is named '{options.name}' any more", *survey.problems)

    # Only this disk's process is read again, as the events of all disks would take long.
    print("\n".join(lines_of(details, collect(options.any_binary, [int(pid)], with_events=True))))
    return 0


def replace_file(directory: int, name: str, text: str) -> None:
    """A reader gets the old text or the new one. The node exporter ignores the temporary file. `directory`: a
    descriptor."""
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


def all_metrics(options: argparse.Namespace) -> int:
    collected = collect(options.any_binary)
    report, read = (
        status.report_or_failure(),
        {process.pid for process in collected.running if not process.is_foreign},
    )
    report["running"] = [entry for entry in report.get("running", ()) if entry["pid"] in read]
    text = "\n".join(
        lines_of(lambda survey: metrics.text(survey, report, options.detailed).split("\n"), collected)
    )
    if options.output is None:
        print(text)
        return 0
    directory, name = os.path.split(options.output)
    try:
        replace_file(privileges.open_directory(directory), name or ".", f"{text}\n")
    except OSError as error:
        raise Failure(f"can't write {options.output}: {error.strerror}") from error
    return 0


def positive(kind: Callable[[str], float]) -> Callable[[str], float]:
    """For argparse, whose message has the function's name."""

    def positive_number(text: str) -> float:
        if not 0 < kind(text) < math.inf:
            raise ValueError
        return kind(text)

    return positive_number


def parser() -> argparse.ArgumentParser:
    whole = argparse.ArgumentParser(prog="qemu-block-rs")
    commands = whole.add_subparsers(required=True)
    command = commands.add_parser(
        "top",
        description="All disks of all VMs in the last ten seconds, the slowest first, and why each is slow.",
        epilog=(
            f"Keys: s changes the order, q quits. The exit status is {INCOMPLETE} if a printed table may "
            "lack disks."
        ),
    )
    command.add_argument(
        "filter",
        nargs="?",
        default="",
        metavar="FILTER",
        help="show only disks whose name, image or cause has a word that begins with this text",
    )
    command.add_argument(
        "-d",
        "--interval",
        type=positive(float),
        metavar="SECONDS",
        help=(
            f"the time between two tables (default: {REFRESH_SECONDS}); repeats also if the output is no "
            "terminal"
        ),
    )
    command.add_argument(
        "-n",
        "--count",
        type=positive(int),
        metavar="N",
        help="print so many tables, each with all disks and columns",
    )
    command.add_argument(
        "--once",
        dest="count",
        action="store_const",
        const=1,
        help="the same as --count 1; the default if the output is no terminal",
    )
    command.add_argument(
        "-s",
        "--sort",
        choices=screens.ORDERS,
        default="latency",
        help="the order of the disks (default: %(default)s)",
    )
    command.add_argument(
        "--json", action="store_true", help="print all figures as JSON, in one line for each table"
    )
    command.set_defaults(run=top)
    command = commands.add_parser(
        "disk", description="One disk in full, with its slow operations and its events."
    )
    command.add_argument(
        "name",
        metavar="NAME",
        help=(
            "VM/DISK as `top` shows it, or PID/NODE; or a VM, PID, disk, node or image that only one disk has"
        ),
    )
    command.add_argument("--json", action="store_true", help="print JSON")
    command.set_defaults(run=one_disk)
    command = commands.add_parser(
        "metrics", description="The figures of `top` and the result of `status`, for Prometheus."
    )
    command.add_argument(
        "--output",
        metavar="FILE",
        help="replace this file atomically, for the node exporter's textfile collector",
    )
    command.add_argument(
        "--detailed",
        type=int,
        default=metrics.DETAILED_DISKS,
        metavar="N",
        help=(
            "so many disks of each user get all series, the others only those for the alerts (default: "
            "%(default)s)"
        ),
    )
    command.set_defaults(run=all_metrics)
    for command in commands.choices.values():
        command.add_argument(
            "--any-binary",
            action="store_true",
            help="also read QEMUs whose binary a user other than root or the caller can write",
        )
    return whole


def main(words: list[str]) -> int:
    for number in (signal.SIGINT, signal.SIGPIPE):
        signal.signal(number, signal.SIG_DFL)
    options = parser().parse_args(words)
    try:
        return int(options.run(options))
    except Failure as failure:
        sys.exit("qemu-block-rs: " + "\n".join(map(processes.escaped, failure.args)))
