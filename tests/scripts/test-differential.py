#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The parts of tests/differential that need no server: the verdict, the repeats, the shrinking, the
content."""

import collections
import itertools
import os
import re
import sys

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(TOP, "tests", "differential"))
import run  # noqa: E402
from content import MIB, Content  # noqa: E402
from exceptions import ROWS  # noqa: E402
from scenario import Fault, Step, generate  # noqa: E402
from steps import KINDS  # noqa: E402
from storage import FAULTS, STORAGES  # noqa: E402
from verdict import Cost, Outcome, Run, Status, verdict  # noqa: E402

LAST = Step(9, "flush")
SCENARIO = generate("rbd", 1)._replace(
    steps=[
        *(Step(number, "flush", {}, Fault("silent", "osd", 1, False), True) for number in range(1, 9)),
        LAST,
    ]
)
FAILED = {"status": Status.FAILED}


def result(operations=1000, space=100 * MIB, **outcome):
    return Run({LAST.number: Outcome(LAST, **outcome)}, Cost(collections.Counter(op=operations), space), [])


def rules(c, ours):
    return [finding.rule for finding in verdict(result(**c), result(**ours))]


class Lab:
    """The last step fails if fails(parts, sides) says so."""

    def __init__(self, fails):
        self._fails = fails

    def run(self, scenario, sides="c", _=None):
        return result(**FAILED) if self._fails(set(scenario.parts()), sides) else result()

    judge = run


CASE = run.Case(SCENARIO, "ours", None, next(verdict(result(), result(**FAILED))))


def is_confirmed(c, ours):
    """Each side has a cycle of whether its runs fail."""
    cycles = {"c": itertools.cycle(c), "ours": itertools.cycle(ours)}
    return bool(run.repeat(Lab(lambda _, sides: next(cycles[sides])), CASE, SCENARIO, run.CONFIRMATION))


def shrunk(fails):
    return run.shrink(Lab(lambda parts, sides: sides == "ours" and fails(parts)), CASE).scenario.parts()


def documented_rows():
    with open(os.path.join(TOP, "docs", "divergences.md"), encoding="utf-8") as file:
        return {
            re.sub(r"\[(.*)\]\(.*\)", r"\1", name) for name in re.findall(r"\n\| (\d+\. .*?) \|", file.read())
        }


def checks():
    """Yields a name, what was found, and what is right."""
    wrong, refusal = {"wrong": {"disk": "byte 0"}}, {**FAILED, "is_refusal": True}
    yield "wrong data is worse", rules({}, wrong), ["wrong data"]
    yield "wrong data that C has too is not worse", rules(wrong, wrong), []
    yield "an error is worse than a wait", rules({"seconds": 70}, {"status": Status.RETRIED}), ["retried"]
    yield "a wait is worse than none", rules({"seconds": 1}, {"seconds": 20}), ["slow"]
    yield "a success where C fails is not worse", rules(FAILED, {"changes_data": True}), []
    yield (
        "a change that C refuses is worse",
        rules(refusal, {"changes_data": True}),
        ["changes data where C refuses"],
    )
    yield "a crash of a process with C says nothing", rules({}, {"status": Status.VOID}), []
    yield "an error on an image that C has corrupted says nothing", rules({"is_corrupt": True}, FAILED), []
    yield (
        "a hang on that image is worse",
        rules({"is_corrupt": True}, {"status": Status.BLOCKED}),
        ["blocked"],
    )
    yield "costs at the limit are not worse", rules({}, {"operations": 1400, "space": 134 * MIB}), []
    yield (
        "costs above it are worse",
        rules({}, {"operations": 1401, "space": 135 * MIB}),
        ["operations", "space"],
    )
    yield "a finding of every second run is confirmed", is_confirmed([False], [True, False]), True
    yield "a race that C has too is not confirmed", is_confirmed([False] * 5 + [True], [True]), False
    yield "shrinking keeps what is needed", shrunk(lambda parts: {"2", "5f"} <= parts), ["2", "5", "5f", "9"]
    yield "shrinking keeps one of two alternatives", len(shrunk(lambda parts: {"2", "7"} & parts)), 2

    written = Content().resized(4).written(1, 3, frozenset({7}))
    yield "a writer has to read its write", written.violation(0, b"\0\7\0\0"), "byte 2 is 0, not one of [7]"
    yield "a kill may lose an unflushed write", written.uncached().violation(0, b"\0\7\0\0"), None
    yield (
        "a kill may not lose a flushed write",
        bool(written.flushed().uncached().violation(0, bytes(4))),
        True,
    )

    steps = [step for driver in STORAGES for seed in range(100) for step in generate(driver, seed).steps]
    yield "a seed always gives the same scenario", generate("rbd", 7), generate("rbd", 7)
    yield "every kind of step occurs", {step.kind for step in (*steps, *SCENARIO.ENDING)}, set(KINDS)
    yield "every kind of fault occurs", {step.fault.kind for step in steps if step.fault}, set(FAULTS)
    yield "every exception is a documented row", set(ROWS) - documented_rows(), set()


def main():
    status = 0
    for name, found, right in checks():
        print(f"ok - differential: {name}" if found == right else f"not ok - differential: {name}\n# {found}")
        status |= found != right
    return status


if __name__ == "__main__":
    sys.exit(main())
