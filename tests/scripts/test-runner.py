#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""scripts/test/runner.py with small tables of its own, and the table of scripts/test/steps.py."""

import contextlib
import io
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest.mock

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(TOP, "scripts", "test"))
# The make that has started this test passes its options on.
os.environ.pop("MAKEFLAGS", None)
import runner  # noqa: E402
from steps import QUICK, SETUP, Step, steps  # noqa: E402


def run(folder, *table, processors=2, limit=0):
    """Run these steps; whether the run succeeds, its output, and the results as the next run reads them."""
    said = io.StringIO()
    with contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
        one = runner.Run(table, runner.Records(folder), processors, limit)
        succeeded = one.run() is None and one.summarize()
    return succeeded, said.getvalue(), runner.Records(folder).results


def chosen(tiers, patterns=(), driver=None, earlier=None, host="bookworm"):
    found = runner.choose(steps(driver, host), tiers.split(), driver, patterns, earlier or {})
    return [step.name for step in found]


def last_line_sums_our_tests_and_cargos(folder):
    succeeded, said, _ = run(
        folder,
        Step("a", QUICK, 1, "echo 'ok - one'; echo 'skip - two # why'"),
        Step("b", QUICK, 1, "echo 'test result: ok. 5 passed; 0 failed; 2 ignored; 0 measured'"),
    )
    assert succeeded and said.endswith("\n6 passed, 0 failed, 3 skipped\n"), said


def every_kind_of_failure_fails_the_run(folder):
    for command in (
        "echo 'not ok - one'",
        "echo 'ok - one'; exit 3",
        "echo 'ok - one'; kill -KILL $$",
        "true",
        "echo 'ok - one'; printf 'thread a panicked at src/lib.rs:1:1:\\nwrong\\n' >&2",
        "echo 'not ok - one'; exit 77",
    ):
        succeeded, said, _ = run(
            folder, Step("bad", QUICK, 1, command), Step("good", QUICK, 1, "echo 'ok - two'")
        )
        assert not succeeded and said.endswith(" passed, 1 failed\n"), f"{command}: {said}"


def failed_setup_stops_only_the_steps_that_need_it(folder):
    succeeded, said, results = run(
        folder,
        Step("build", SETUP, 1, "false"),
        Step("needs", QUICK, 1, "echo 'ok - a'", ("build",)),
        Step("wants", QUICK, 1, "echo 'ok - b'", wants=("build",)),
    )
    assert not succeeded and [result.state for result in results.values()] == [
        "failed",
        "unfinished",
        "ok",
    ], said


def reason_for_a_skipped_setup_is_given_for_all_that_need_it(folder):
    succeeded, said, _ = run(
        folder,
        Step("tree", SETUP, 1, "echo 'error: no root'; exit 77"),
        Step("build", SETUP, 1, "true", ("tree",)),
        Step("a", QUICK, 1, "false", ("build",)),
        Step("b", QUICK, 1, "echo 'ok - b'"),
    )
    assert succeeded and "\nskipped: tree build a: no root\n" in said, said


def steps_run_side_by_side_while_a_processor_is_idle(folder):
    os.mkfifo(f"{folder}/pipe")
    succeeded, said, _ = run(
        folder,
        Step("a", QUICK, 1.5, f"timeout 60 cat {folder}/pipe"),
        Step("b", QUICK, 1.5, f"echo 'ok - a' | timeout 60 tee {folder}/pipe"),
    )
    assert succeeded, said


def step_waits_while_all_processors_are_busy(folder):
    _, said, _ = run(folder, Step("a", QUICK, 2, "echo 'ok - a'"), Step("b", QUICK, 1, "echo 'ok - b'"))
    assert said.index("a: 1 passed") < said.index("b ..."), said


def step_starts_beside_one_that_leaves_the_processors_idle(folder):
    os.mkfifo(fifo := f"{folder}/fifo")
    reader, writer = f"timeout 30 cat {fifo}", f"echo 'ok - met' | timeout 30 tee {fifo}"
    table = Step("a", QUICK, 2, reader), Step("b", QUICK, 1, writer)
    with unittest.mock.patch.multiple(runner, IDLE_INTERVAL=0.05, idle_seconds=time.monotonic):
        succeeded, said, _ = run(folder, *table, limit=3)
    assert succeeded, said


def step_waits_at_the_limit_or_if_no_processor_is_idle(folder):
    table = Step("a", QUICK, 2, "sleep 0.5; echo 'ok - a'"), Step("b", QUICK, 1, "echo 'ok - b'")
    for idle_seconds, limit in ((time.monotonic, 2), (lambda: 0, 3)):
        with unittest.mock.patch.multiple(runner, IDLE_INTERVAL=0.05, idle_seconds=idle_seconds):
            _, said, _ = run(folder, *table, limit=limit)
        assert said.index("a: 1 passed") < said.index("b ..."), said


def long_step_is_shown_while_it_runs(folder):
    with unittest.mock.patch.object(runner, "PROGRESS", 0.1):
        _, said, _ = run(folder, Step("a", QUICK, 1, "echo 'ok - one'; sleep 2"))
    assert re.search(r"running: a \(0:\d+, 1 tests\)", said), said


def processor_time_of_a_detached_server_counts(folder):
    server = "import time\nwhile time.process_time() < 0.6: pass"
    # The subshell ends at once, so the server is an orphan. /proc has it until it is reaped.
    _, said, results = run(
        folder,
        Step(
            "a",
            SETUP,
            1,
            f"pid=$({sys.executable} -c '{server}' > /dev/null & echo $!); "
            "while [ -e /proc/$pid ]; do sleep 0.1; done",
        ),
    )
    assert results["a"].processor >= 1, said


def twenty_slowest_tests_are_kept(folder):
    run(folder, Step("a", QUICK, 1, 'for i in $(seq 30); do echo "ok - test ($i) ($i.5 s)"; done'))
    with open(f"{folder}/slowest.txt", encoding="utf-8") as file:
        lines = file.read().splitlines()
    assert len(lines) == 20 and lines[0] == "  30.5 s  a: test (30)" and lines[-1].endswith("(11)"), lines


def interrupted_run_lets_its_steps_clean_up(folder):
    command = (
        f"trap 'touch {folder}/cleaned; exit 143' TERM; kill -TERM {os.getpid()}; while :; do sleep 0.1; done"
    )
    succeeded, said, results = run(folder, Step("a", QUICK, 2, command), Step("b", QUICK, 1, "echo 'ok - b'"))
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    assert not succeeded and os.path.exists(f"{folder}/cleaned"), said
    assert [result.state for result in results.values()] == ["unfinished", "unfinished"], results


def every_step_stands_behind_those_that_it_needs(_):
    for host in ("bookworm", "trixie"):
        seen = set()
        for step in steps(None, host):
            assert step.name not in seen and seen >= {*step.needs, *step.wants}, step
            seen.add(step.name)


def quick_sets_up_nothing_but_the_unoptimised_archive(_):
    setup = [step.name for step in steps(None, "bookworm") if step.name in chosen("quick") and not step.tiers]
    assert setup == ["archive-dev"], setup


def check_builds_one_archive_and_one_tree(_):
    for host, cell in (("bookworm", "debian12-dev"), ("trixie", "debian13-dev")):
        names = chosen("check", host=host)
        setup = [step.name for step in steps(None, host) if step.name in names and not step.tiers]
        assert setup == [f"tree-{host}", "archive-dev", f"build@{cell}", "bricks"], setup


def ci_runs_each_step_of_quick_once(_):
    for step in steps(None, "bookworm"):
        commands = {"check", "lint", "check-extra"} & set(step.tiers)
        assert len(commands) == 1 if "quick" in step.tiers else len(commands) <= 1, step


def ci_builds_no_release_archive_and_no_qemu(_):
    for host, cells in (("bookworm", ["debian12-dev", "debian13-dev"]), ("trixie", ["debian13-dev"])):
        names = chosen("check lint check-extra", host=host)
        builds = [name for name in names if name.startswith(("archive", "build@"))]
        assert builds == ["archive-dev", *(f"build@{cell}" for cell in cells)], builds


def checkout_with(folder, tier_sh):
    """The commands, with this script in place of tier.sh."""
    for name in (".ci", "scripts"):
        shutil.copytree(f"{TOP}/{name}", f"{folder}/{name}", dirs_exist_ok=True)
    shutil.copy(f"{TOP}/Makefile", folder)
    with open(f"{folder}/scripts/test/tier.sh", "w", encoding="utf-8") as file:
        file.write(f"#!/bin/sh\n{tier_sh}\n")


def run_ci(folder, tier_sh):
    """The exit status of .ci/run, and the lines of its two outputs."""
    checkout_with(folder, tier_sh)
    done = subprocess.run(
        [f"{folder}/.ci/run"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    return done.returncode, done.stdout.splitlines()


def ci_is_one_run_of_three_commands(folder):
    status, lines = run_ci(folder, """echo "$*"; echo '3 passed, 0 failed'""")
    assert status == 0, lines
    assert lines == ["check check-extra lint", "3 passed, 0 failed", "3 passed, 0 failed, 0 skipped"], lines


def ci_ends_with_the_total_after_a_failure(folder):
    for tier_sh, total in (
        ("echo '3 passed, 1 failed, 2 skipped'; false", "3 passed, 1 failed, 2 skipped"),
        ("false", "0 passed, 1 failed, 0 skipped"),
        ("true", "0 passed, 1 failed, 0 skipped"),
    ):
        status, lines = run_ci(folder, tier_sh)
        assert (status, lines[-1]) == (1, total), lines


def make_runs_the_commands_that_are_named_once(folder):
    checkout_with(folder, 'echo "$*"')
    for goals, expected in (("lint", "lint"), ("quick lint quick", "lint quick")):
        said = subprocess.check_output(["make", "-s", *goals.split()], cwd=folder, text=True)
        assert said == f"{expected}\n", said


def check_all_runs_every_test_in_some_cell(_):
    def listed(words):
        return subprocess.run(
            [*words, "--list"], cwd=TOP, capture_output=True, text=True, check=True
        ).stdout.splitlines()

    program = ["python3", "tests/qemu/run.py", "--cell"]
    cells = ("debian13", "qemu-10.0")
    commands = [shlex.split(step.command) for step in steps(None, "bookworm") if "check-all" in step.tiers]
    titles = {
        title for words in commands if words[:3] == program and words[3] in cells for title in listed(words)
    }
    assert titles and titles >= {title for cell in cells for title in listed([*program, cell])}


def test_that_every_cell_skips_is_named(folder):
    run(
        folder,
        Step("a", QUICK, 1, "echo 'skip - one rbd/io: reads # why'; echo 'skip - one rbd/io: writes # why'"),
        Step("b", QUICK, 1, "echo 'ok - two rbd/io: reads (0.1 s)'; echo 'skip - two rbd/io: writes # why'"),
    )
    assert runner.Records(folder).never_run() == ["rbd/io: writes"]


def test_that_only_a_sanitizer_skips_is_not_named(folder):
    run(
        folder,
        Step("a", QUICK, 1, "echo 'skip - asan: rbd/watch: flood # why'"),
        Step("b", QUICK, 1, "echo 'ok - plain: rbd/watch: flood (0.1 s)'"),
    )
    assert runner.Records(folder).never_run() == []


def named_steps_bring_only_what_they_need(_):
    names = chosen("check-all", ["*@debian13"], "gluster")
    assert names == [
        "tree-trixie",
        "source-10.0",
        "build@debian13",
        "gluster-alone@debian13",
        "gluster@debian13",
        "gluster-software@debian13",
        "gluster-returns@debian13",
        "gluster-deb-trixie",
        "gluster-fix@debian13",
        "differential-gluster@debian13",
    ], names


def cells_on_request_run_only_when_named(_):
    assert "quorum@qemu-7.2-builtin" not in chosen("check-all") + chosen("check-all", ["quorum@*"])
    assert "quorum@qemu-7.2-builtin" in chosen("check-all", ["*@qemu-7.2-builtin"])


def failed_names_the_steps_that_failed_or_did_not_finish(_):
    earlier = {
        "format": runner.Result("failed"),
        "loom": runner.Result("unfinished"),
        "rustdoc": runner.Result("ok"),
    }
    assert chosen("check-all", ["failed"], earlier=earlier) == ["format", "loom"]


TESTS = [
    last_line_sums_our_tests_and_cargos,
    every_kind_of_failure_fails_the_run,
    failed_setup_stops_only_the_steps_that_need_it,
    reason_for_a_skipped_setup_is_given_for_all_that_need_it,
    steps_run_side_by_side_while_a_processor_is_idle,
    step_waits_while_all_processors_are_busy,
    step_starts_beside_one_that_leaves_the_processors_idle,
    step_waits_at_the_limit_or_if_no_processor_is_idle,
    long_step_is_shown_while_it_runs,
    processor_time_of_a_detached_server_counts,
    twenty_slowest_tests_are_kept,
    interrupted_run_lets_its_steps_clean_up,
    every_step_stands_behind_those_that_it_needs,
    quick_sets_up_nothing_but_the_unoptimised_archive,
    check_builds_one_archive_and_one_tree,
    ci_runs_each_step_of_quick_once,
    ci_builds_no_release_archive_and_no_qemu,
    ci_is_one_run_of_three_commands,
    ci_ends_with_the_total_after_a_failure,
    make_runs_the_commands_that_are_named_once,
    check_all_runs_every_test_in_some_cell,
    test_that_every_cell_skips_is_named,
    test_that_only_a_sanitizer_skips_is_not_named,
    named_steps_bring_only_what_they_need,
    cells_on_request_run_only_when_named,
    failed_names_the_steps_that_failed_or_did_not_finish,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"runner: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                # The runner keeps the logs of failed steps beside this folder.
                os.mkdir(f"{folder}/log")
                test(f"{folder}/log")
                print(f"ok - {name}", flush=True)
            except AssertionError as error:
                failed += 1
                print(
                    f"not ok - {name}\n# " + (str(error).strip() or "assertion").replace("\n", "\n# "),
                    flush=True,
                )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
