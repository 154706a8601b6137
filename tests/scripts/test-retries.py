#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Which tests tests/qemu/run.py tries a second time: its main function, with one probe in place of the real
tests."""

import contextlib
import io
import os
import signal
import subprocess
import sys
import tempfile
from unittest import mock

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(TOP, "tests", "qemu"))
BUILD = tempfile.TemporaryDirectory()
os.environ["QBR_BUILD"] = BUILD.name
import run  # noqa: E402
from lib import harness, top  # noqa: E402
from lib.harness import Environment, check, check_latency, wait_for  # noqa: E402


def outcome(first_try, second_try=None, load=0, alone=False):
    """The exit status and the output of a run whose only test does `first_try`, and the next time
    `second_try` or nothing."""
    tries = [first_try, second_try or (lambda _: None)]
    harness.TESTS.clear()
    harness.cases("rbd/probe", [("probe", lambda t: tries.pop(0)(t))], alone=alone)
    said = io.StringIO()
    with (
        contextlib.redirect_stdout(said),
        mock.patch("sys.argv", ["run.py", "--cell", "qemu-10.0"]),
        mock.patch.object(run, "importlib"),
        mock.patch.object(run.Cell, "missing", return_value=None),
        mock.patch.object(run, "kill_all"),
        mock.patch.object(os, "getloadavg", return_value=(load, 0, 0)),
    ):
        return run.main(), said.getvalue()


def wrong_data(_):
    check(False, "sector 0 has ff00")


def hang(_):
    wait_for(lambda: False, 0, "the answer")


def tool_without_an_answer(_):
    raise subprocess.TimeoutExpired("rbd flatten", 180)


def crash_that_the_test_ignores(t):
    t.cell.run("sh", "-c", "ulimit -c 0; kill -SEGV $$")


def panic(**streams):
    """A test whose process panics on a thread, and exits with status 0."""

    def test(t):
        script = "printf \"thread '<unnamed>' panicked at src/lib.rs:1:1:\\nplanted\\n\" >&2"
        with open(t.path("log"), "wb") as log:
            popen = {name: log if value == "file" else value for name, value in streams.items()}
            t.cell.start("sh", "-c", script, **popen).communicate()

    return test


def server_fault(_):
    raise Environment("the OSD did not start")


def server_fault_after_a_crash(t):
    crash_that_the_test_ignores(t)
    server_fault(t)


def server_fault_in_the_cleanup_after_wrong_data(t):
    try:
        wrong_data(t)
    finally:
        server_fault(t)


def high_latency(_):
    check_latency(False, "longest request 1.5 s")


def top_says(*causes):
    """A try that watches for osd.1. `causes` are pairs of a second and what `top` says from then on."""

    def watch(t):
        clock = mock.Mock(now=0)
        clock.monotonic = lambda: clock.now
        clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)

        def sample():
            text = [text for second, text in causes if second <= clock.now][-1]
            return {"cause": {"kind": "unclear" if text == "unclear" else "osd", "text": text}}

        with mock.patch.object(top, "time", clock), mock.patch.object(top, "details", return_value=""):
            top.check_cause(t, sample, top.Promise(r"osd\.1", top.LOOKUP_DEADLINE, stays=False))

    return watch


def is_red(*tries, **more):
    status, said = outcome(*tries, **more)
    return status == 1 and "not ok - " in said, said


def is_retried(*tries, **more):
    status, said = outcome(*tries, **more)
    return status == 0 and ", at the second try)" in said, said


def ends_after_sigterm():
    def terminated(t):
        try:
            os.kill(os.getpid(), signal.SIGTERM)
            wait_for(lambda: False, 60, "the signal")
        finally:
            server_fault(t)

    try:
        return False, outcome(terminated, alone=True)[1]
    except SystemExit as end:
        return end.code == 128 + signal.SIGTERM, f"status {end.code}"
    finally:
        run.SIGNALS.clear()


def main():
    results = [
        (f"{fault.__name__.replace('_', ' ')} is red at once", is_red(fault))
        for fault in (
            wrong_data,
            hang,
            tool_without_an_answer,
            crash_that_the_test_ignores,
            server_fault_after_a_crash,
            server_fault_in_the_cleanup_after_wrong_data,
            high_latency,
        )
    ]
    results += [
        (f"panic that goes to {where} is red at once", is_red(panic(**streams)))
        for where, streams in (
            ("a pipe", {"stderr": subprocess.PIPE}),
            ("a file", {"stderr": "file"}),
            ("/dev/null", {"stderr": subprocess.DEVNULL}),
            ("standard output", {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}),
        )
    ]
    results += [
        ("server fault gets a second try", is_retried(server_fault)),
        ("SIGTERM ends the run, also if a cleanup fails", ends_after_sigterm()),
        ("server fault gets no third try", is_red(server_fault, server_fault)),
        ("high latency on an overloaded host gets a second try", is_retried(high_latency, load=10000)),
        ("missing cause is red at once", is_red(top_says((0, "unclear")))),
        (
            "missing cause on an overloaded host gets a second try",
            is_retried(top_says((0, "unclear")), load=10000),
        ),
    ]
    results += [
        (f"wrong cause {when} is red on an overloaded host, too", is_red(top_says(*causes), load=10000))
        for when, causes in (
            ("before the right one", ((0, "osd.2"), (1, "osd.1"))),
            ("after the right one", ((0, "osd.1"), (5, "osd.2"), (6, "osd.1"))),
            ("after a long wait", ((0, "unclear"), (40, "osd.2"), (41, "osd.1"))),
        )
    ]
    for name, (holds, said) in results:
        print(
            f"ok - retries: {name}"
            if holds
            else f"not ok - retries: {name}\n# " + said.strip().replace("\n", "\n# ")
        )
    return 0 if all(holds for _, (holds, _) in results) else 1


if __name__ == "__main__":
    with BUILD:
        sys.exit(main())
