# SPDX-License-Identifier: GPL-2.0-or-later
"""Collects the statistics of running QEMUs with the caller's rights, and evaluates them without any."""

import functools
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from .. import privileges, processes
from . import causes, domains, figures, pages
from .figures import Survey


class Collected(NamedTuple):
    """What needs the caller's rights."""

    running: list[processes.Process]
    problems: list[str]
    domains: dict[int, domains.Domain]


def problem(process: processes.Process) -> str | None:
    """Why disks of a process are missing; None if none is."""
    name = f"process {process.pid} ({process.name or process.program or 'unknown'})"
    if process.is_foreign:
        return f"{name} runs a binary that root has not installed; --any-binary reads its disks"
    if process.disks is None:
        return f"{name} can't be inspected" + (" without root" if os.geteuid() else "")
    if None in process.disks:
        return f"{name} has statistics that this version can't read, too many disks, or an unknown clock"
    return None


def collect(any_binary: bool, pids: list[int] | None = None, with_events: bool = False) -> Collected:
    running, unfinished = processes.running(
        functools.partial(pages.with_disks, with_events=with_events, any_binary=any_binary), pids
    )
    return Collected(running, [*unfinished, *filter(None, map(problem, running))], domains.running())


def add_disks(survey: Survey, process: processes.Process, domain: domains.Domain | None) -> None:
    decoded = []
    for page in (page for page in process.disks or () if page):
        with survey.isolated(process.pid):
            decoded.append(figures.decode(page))
    # A node that has closed may have the name of a newer one.
    decoded.sort(key=lambda disk: -disk.open_seconds)
    disks = list({processes.escaped(disk.node): disk for disk in decoded}.values())
    name, vm = domain.name if domain else process.name, causes.Vm.of(disks)
    for disk in disks:
        disk.vm, disk.pid, disk.user = name or process.program or "", process.pid, process.user
        if domain:
            disk.domain, disk.target = domain.name, domain.targets.get(disk.node)
        disk.name = f"{name or process.pid}/{disk.target or disk.node}"
        with survey.isolated(process.pid):
            disk.cause = causes.cause(disk, vm)
    survey.disks += disks


def evaluate(function: Callable[[Survey], object], collected: Collected) -> Any:
    """What `function` makes of the disks, without privileges."""

    def run() -> object:
        survey = Survey([], collected.problems)
        for process in collected.running:
            add_disks(survey, process, collected.domains.get(process.pid))
        survey.disks.sort(key=lambda disk: disk.name)
        return function(survey)

    return privileges.call(run)
