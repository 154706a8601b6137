#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The differential test: random scenarios on real servers, with QEMU's drivers as the judge.

Each scenario runs with QEMU's drivers, with ours, and with a random driver for each process. A finding is
shrunk, and printed as shell commands. Needs root, and `scripts/test/cell.sh --prepare-only debian13`.

A seed determines a disk, about a dozen steps, and their faults. verdict.py compares the runs, and trades.toml
has the only costs that are admitted. A change of the generator gives each seed another scenario, so each fix
needs a test of its own.

The test can't find:
- faults with mirrored images, clones with their own key, a tool beside a VM on members, other settings of
  Ceph and Gluster, unusual spellings of options, or a second name for a Gluster server;
- the effects of bad sectors, lost caches of servers, or a network that cuts off only one client;
- a stale brick below an overlay, unless a heal is pending;
- wrong data after a second writer has corrupted a qcow2 image, or in a copy of one that a guest is writing;
- faults of a VM after a failed savevm, as QEMU can then abort with any driver;
- the cost of commands at Ceph's monitors, and of steps with a restart, a heal or a user's lock;
- the loss of a gain: a driver that is only as good as QEMU's passes.
"""

import argparse
import collections
import contextlib
import itertools
import math
import os
import queue
import random
import signal
import sys
import tempfile
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "qemu"))
sys.dont_write_bytecode = True

from exceptions import trades_of  # noqa: E402
from lib.cell import BUILD, Cell, Tree, in_own_network, kill_all  # noqa: E402
from lib.ceph import POOL_KINDS  # noqa: E402
from lib.harness import Environment  # noqa: E402
from play import ServerExited, play  # noqa: E402
from scenario import generate  # noqa: E402
from storage import STORAGES  # noqa: E402
from verdict import costs, errors, faults  # noqa: E402
from world import World  # noqa: E402

# QEMU's drivers have races too. They get these rounds of further runs to show the same fault as ours.
HEARINGS = (1, 4)
# Rounds of further runs: how many with QEMU's drivers, how many with the suspect drivers, and how many of the
# latter so far must be worse than all of the former.
CONFIRMATION, SHRINKING = ((1, 2, 1), (5, 2, 2)), ((1, 1, 1), (1, 1, 2))
# The files of an OSD only grow, so servers are replaced after this many runs.
RUNS_PER_SERVER = 60
# Seconds between two lines of progress.
PROGRESS = 30
STOPPED = threading.Event()

# A finding, and the Run that shows it.
Case = collections.namedtuple("Case", "scenario sides run finding")


def say(*lines):
    print("\n".join(lines) + "\n", end="", flush=True)


def in_parallel(function, items):
    with ThreadPoolExecutor(max(1, len(items))) as threads:
        return list(threads.map(function, items))


class Lab:
    """Runs scenarios of one driver, each on servers that no other run uses meanwhile."""

    def __init__(self, driver, args):
        self._args, self._idle, self._runs = args, queue.LifoQueue(), collections.Counter()
        self._storages = [
            STORAGES[driver](f"differential-{os.getpid()}-{number}", Cell(args.cell).suite)
            for number in range(args.jobs)
        ]
        for storage in self._storages:
            self._idle.put(storage)
        self._directory = os.path.join(BUILD, "tests", "differential")
        os.makedirs(self._directory, exist_ok=True)

    def run(self, scenario, sides, judge=None):
        storage = self._idle.get()
        try:
            try:
                return self._run_on(storage, scenario, sides, judge)
            except Environment as error:
                if STOPPED.is_set():
                    raise
                # A second try could hide what the first one has seen.
                if judge and (run := getattr(error, "run", None)) and any(faults([judge], run)):
                    return run
                say(f"# {scenario.driver} {scenario.seed} gets new servers: {' '.join(str(error).split())}")
                return self._run_on(storage, scenario, sides, judge)
        finally:
            self._idle.put(storage)

    def judge(self, scenario):
        """The Run with QEMU's drivers. They get a second try after a crash."""
        run = self.run(scenario, "c")
        return self.run(scenario, "c") if run.is_void() else run

    def _run_on(self, storage, scenario, sides, judge):
        ours = Cell(self._args.cell, driver=scenario.driver)
        ours.folder = self._args.modules
        self._runs[storage] += 1
        is_reusable = False
        with tempfile.TemporaryDirectory(dir=self._directory) as directory:
            world = World(
                scenario,
                "c" if self._args.control else sides,
                {"c": ours.stock(), "ours": ours},
                storage,
                directory,
            )
            try:
                run = play(world, scenario, judge)
                storage.release()
                is_reusable = self._runs[storage] % RUNS_PER_SERVER
            finally:
                for vm in world.vms:
                    vm.kill()
                if not is_reusable:
                    storage.destroy()
        if self._args.logs:
            with open(
                f"{self._args.logs}/{scenario.driver}-{scenario.seed}-{sides}", "a", encoding="utf-8"
            ) as log:
                log.write("\n".join(script(scenario, run)) + "\n\n")
        return run

    def destroy(self):
        in_parallel(lambda storage: storage.destroy(), self._storages)


def script(scenario, run):
    return [f"# {scenario.disk}", "source tests/differential/commands.sh; begin", *run.commands]


def describe(sides, finding):
    return " ".join(f"{sides}: {finding.rule}: {finding.step or 'in total'}: {finding.detail}".split())


class Found(Exception):
    """Ends the examination of a scenario with a Case."""


def until(scenario, run, finding):
    """The steps that the Run has played, up to the finding."""
    last = finding.step.number if finding.step else math.inf
    return scenario._replace(
        steps=[step for step in scenario.steps if step.number in run.outcomes and step.number <= last]
    )


def check_faults(lab, scenario, sides, run, judges):
    """Raises Found for a crash, and for any other fault that QEMU's drivers don't show. An error before the
    scenario's first fault counts, too, unless a trade admits it."""

    def find():
        unexplained = (one for one in errors(judges, run) if not trades_of(scenario, judges[0], run, one))
        return sorted([*faults(judges, run), *unexplained], key=lambda one: one.step.number)

    if not (found := find()):
        return
    short, first = until(scenario, run, found[-1]), found[0]
    for count in HEARINGS:
        if found and all(one.rule != "crashed" for one in found):
            judges = judges + in_parallel(lambda _: lab.judge(short), range(count))
            found = find()
    if found:
        raise Found(Case(until(scenario, run, found[0]), sides, run, found[0]))
    say(f"# {scenario.driver} {scenario.seed}: QEMU's driver has it too: {describe(sides, first)}")


def findings(scenario, judges, run):
    """The faults of a Run, and the costs that it has against each of the judges and that no trade admits."""
    each = [[one for one in costs(c, run) if not trades_of(scenario, c, run, one)] for c in judges]
    keys = set.intersection(*({one.key() for one in some} for some in each))
    return [*faults(judges, run), *(one for one in each[0] if one.key() in keys)]


def repeat(lab, case, scenario, rounds, check=lambda *_: None):
    """The Case in new runs of a scenario; None if its finding is rare, or if QEMU's drivers have it too.
    Each new run is passed to `check`."""
    judges, runs = [], []
    for judge_count, run_count, needed in rounds:
        judges += in_parallel(lambda _: lab.judge(scenario), range(judge_count))
        runs += in_parallel(lambda _: lab.run(scenario, case.sides, judges[0]), range(run_count))
        for run in runs[-run_count:]:
            check(lab, scenario, case.sides, run, judges)
        worse = [
            Case(scenario, case.sides, run, one)
            for run in runs
            for one in [one for one in findings(scenario, judges, run) if one.key() == case.finding.key()][:1]
        ]
        if len(worse) < needed:
            return None
    return worse[0]


def shrink(lab, case):
    """Removes parts until the finding needs each part that is left."""

    def without(*parts):
        return repeat(lab, case, case.scenario.only(set(case.scenario.parts()) - set(parts)), SHRINKING)

    while True:
        parts = [part for part in case.scenario.parts() if part != str(case.finding.key()[1])]
        spare = {part: smaller for part, smaller in zip(parts, in_parallel(without, parts)) if smaller}
        if not spare:
            return case
        # Of two parts that can replace each other, one has to stay.
        parts = list(spare)
        while len(parts) > 1 and not (smaller := without(*parts)):
            parts = parts[len(parts) // 2 :]
        case = smaller if len(parts) > 1 else spare[parts[0]]


def search(lab, scenario, args):
    """Raises Found for the first finding that counts. Returns the Run with QEMU's drivers."""
    name, c = f"{scenario.driver} {scenario.seed}", lab.judge(scenario)
    # A mistake of the test would look the same, and would hide our faults in these sectors.
    if step := next((one.step for one in c.outcomes.values() if one.wrong and not one.is_corrupt), None):
        say(f"# {name}: QEMU's driver has wrong data: {step}")
    for sides in args.sides:
        if sides == "mixed" and STORAGES[scenario.driver].is_misread(scenario.disk):
            continue
        run = lab.run(scenario, sides, c)
        check_faults(lab, scenario, sides, run, [c])
        for finding in costs(c, run):
            if trades := trades_of(scenario, c, run, finding):
                say(f"# {name}: admitted by {', '.join(trades)}: {describe(sides, finding)}")
                continue
            case = Case(until(scenario, run, finding), sides, run, finding)
            if args.effort == "once" or (
                case := repeat(lab, case, case.scenario, CONFIRMATION, check_faults)
            ):
                raise Found(case)
            say(f"# {name}: not repeatable: {describe(sides, finding)}")
    return c


def examine(lab, scenario, args):
    """Prints the result of one scenario. Returns whether it has passed."""
    name = f"{scenario.driver} {scenario.seed}"
    try:
        c = search(lab, scenario, args)
    except Found as found:
        (case,) = found.args
    except ServerExited as exited:
        reason, commands = exited.args
        say(f"not ok - differential {name}: {reason}", *(f"#     {line}" for line in commands))
        return False
    else:
        say(f"ok - differential {name}" + " (until QEMU's driver crashed)" * c.is_void())
        return True
    if args.effort == "shrink":
        say(f"# {name}: shrinking: {describe(case.sides, case.finding)}")
        # Servers that fail meanwhile must not hide the finding.
        with contextlib.suppress(Environment):
            case = shrink(lab, case)
    say(
        f"not ok - differential {name}: {describe(case.sides, case.finding)}",
        f"# tests/differential/run.py {scenario.driver} --seed {scenario.seed} --sides {case.sides} "
        f"--cell {args.cell} --pool {args.pool} --only {' '.join(case.scenario.parts())}",
        *(f"#     {line}" for line in script(scenario, case.run)),
    )
    return False


def arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("drivers", nargs="+", choices=STORAGES)
    seeds = parser.add_mutually_exclusive_group(required=True)
    seeds.add_argument("--seed", type=int, nargs="+", help="run the scenarios of these seeds")
    seeds.add_argument("--minutes", type=float, help="start scenarios with fresh seeds for this long")
    parser.add_argument("--cell", choices=("debian13", "debian13-dev", "debian13-forky"), default="debian13")
    parser.add_argument(
        "--pool",
        choices=POOL_KINDS,
        default="replicated",
        help="the kind of pool for the data of rbd images; optimized needs the cell debian13-forky",
    )
    parser.add_argument("--jobs", type=int, default=8, help="runs at the same time, for each driver")
    parser.add_argument(
        "--only", nargs="*", metavar="PART", help="the parts of the scenario, as a finding names them"
    )
    parser.add_argument(
        "--sides",
        nargs="+",
        choices=("ours", "mixed"),
        default=("ours", "mixed"),
        help="the runs that are compared with QEMU's drivers",
    )
    parser.add_argument(
        "--effort",
        choices=("once", "repeat", "shrink"),
        default="shrink",
        help="what to do with a finding before it is reported",
    )
    parser.add_argument(
        "--modules", metavar="DIRECTORY", help="other modules of ours, below the build directory"
    )
    parser.add_argument("--control", action="store_true", help="compare QEMU's drivers with themselves")
    parser.add_argument(
        "--logs", metavar="DIRECTORY", help="write the commands and results of every run there"
    )
    args = parser.parse_args()
    if os.geteuid():
        parser.error("this needs root")
    if args.pool == "optimized" and args.cell != "debian13-forky":
        parser.error("--pool optimized needs Ceph 20: --cell debian13-forky")
    in_own_network()
    args.modules = os.path.realpath(args.modules or Cell(args.cell).folder)
    # Without our module, QEMU would load its own driver, and every scenario would pass.
    for driver in args.drivers:
        module = f"{args.modules}/block-{driver}.so"
        if not os.path.exists(module) or Cell(args.cell).run("test", "-f", module).status:
            parser.error(
                f"{module} is missing, or is outside the build directory; `make differential` builds it"
            )
    return args


def main():
    args, results = arguments(), []
    labs = {driver: Lab(driver, args) for driver in args.drivers}
    seeds = {driver: iter(args.seed or itertools.count(random.randrange(10**9))) for driver in labs}
    end = time.monotonic() + 60 * (math.inf if args.seed else args.minutes)
    if args.logs:
        os.makedirs(args.logs, exist_ok=True)

    def work(driver):
        for seed in seeds[driver]:
            if STOPPED.is_set() or time.monotonic() > end:
                return
            scenario = generate(driver, seed, args.pool)
            try:
                results.append(
                    examine(labs[driver], scenario if args.only is None else scenario.only(args.only), args)
                )
            except Exception:  # The other scenarios still run.
                if not STOPPED.is_set():
                    say(
                        f"not ok - differential {driver} {seed}: the test itself has failed",
                        *(f"# {line}" for line in traceback.format_exc().splitlines()),
                    )
                    results.append(False)

    def show_progress():
        begin = time.monotonic()
        while not STOPPED.wait(PROGRESS):
            say(f"# {(time.monotonic() - begin) / 60:.1f} minutes: {len(results)} scenarios have ended")

    def stop(*_):
        STOPPED.set()
        kill_all()

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, stop)
    threading.Thread(target=show_progress, daemon=True).start()
    try:
        in_parallel(work, list(labs) * args.jobs)
    finally:
        kill_all()
        in_parallel(Lab.destroy, labs.values())
        Tree.close_all()
    say(f"{results.count(True)} passed, {results.count(False)} failed")
    return 0 if all(results) and not STOPPED.is_set() else 1


if __name__ == "__main__":
    sys.exit(main())
