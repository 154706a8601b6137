#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Run the steps of some tiers of steps.py, several at a time. tier.sh starts it.

usage: runner.py 'TIER...' SUITE     (TIER: one of steps.py; SUITE: the private tree of this host's release)

Variables: DRIVER (only the steps that test this driver), STEPS (only these: names or shell patterns; "failed"
stands for those that failed or did not finish last time; "list" prints the names and runs nothing;
"list-unproven" prints those that have not passed with the current files; "list-doubts" prints what the
totals don't show), QEMU (a source directory: only the steps that test this QEMU, with their logs in
build/log/check-local/).

build/log/TIER/ gets STEP.log, steps.txt (each step's result, wall time and processor time) and slowest.txt
(the 20 slowest tests). Several tiers have one directory, such as check+lint. A run with DRIVER or STEPS
replaces only the results of its own steps. It first moves the logs with a failure to build/log/TIER-failed/,
as STEP.NUMBER.INPUTS.log. The last line of the output is "N passed, N failed" (and ", N skipped"); the exit
status is 0 if something passed and nothing failed.
"""

import collections
import contextlib
import ctypes
import fnmatch
import glob
import os
import re
import shutil
import signal
import subprocess
import sys
import time

sys.dont_write_bytecode = True
import inputs  # noqa: E402
import steps as table  # noqa: E402

TOP = table.TOP
BUILD = os.path.abspath(os.environ.get("QBR_BUILD") or os.path.join(TOP, "build"))
# The exit status with which a script says that this machine can't run it (`cannot` in lib.sh).
CANNOT = 77
PR_SET_CHILD_SUBREAPER = 36
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# Seconds that interrupted steps get to stop their servers.
GRACE = 60
SLOWEST = 20
# The optional end of a test's line.
SECONDS = r"(?: \([0-9.]+ s\b[^()]*\))?"
# What a thread prints that no harness watches. The tests of panics plant theirs with these messages.
PANIC = re.compile(r"^thread .* panicked at .*\n(?!on purpose$|injected by a test$).*", re.MULTILINE)
# Seconds without a message until the running steps are shown.
PROGRESS = 30
# Seconds over which the idle time is measured.
IDLE_INTERVAL = 15

# `state` is ok, failed, skipped (this machine can't run the step) or unfinished (it needs a step that failed,
# or the run was interrupted). Then numbers of tests, seconds, and the digest of the step's inputs.
Result = collections.namedtuple(
    "Result", "state passed failed skipped wall processor inputs", defaults=(0, 0, 0, 0, 0, inputs.UNKNOWN)
)


class Records:
    """The folder of one tier, with logs and results."""

    ROW = "{:<36} {:<10} {:>6} {:>6} {:>7} {:>6} {:>11} {}\n"

    def __init__(self, folder):
        self.folder, self.failed_folder, self.results = folder, f"{folder}-failed", {}
        for row in self._read("steps.txt").splitlines()[1:]:
            name, state, *numbers = row.split()
            self.results[name] = Result(state, *map(int, numbers[:5]), *numbers[5:])

    def _read(self, name):
        try:
            with open(os.path.join(self.folder, name), encoding="utf-8", errors="replace") as file:
                return file.read()
        except FileNotFoundError:
            return ""

    def _write(self, name, lines):
        path = os.path.join(self.folder, name)
        with open(path + ".new", "w", encoding="utf-8") as file:
            file.writelines(lines)
        os.replace(path + ".new", path)

    def log_path(self, name):
        return os.path.join(self.folder, f"{name}.log")

    def log(self, name):
        return self._read(f"{name}.log")

    def set_log(self, name, text):
        self._write(f"{name}.log", [text])

    def _failures(self):
        """The step, the digest of its inputs and the file's name, for each log that was kept."""
        names = sorted(glob.glob("*.*.*.log", root_dir=self.failed_folder))
        return [(*name.rsplit(".", 3)[::2], name) for name in names]

    def _forget(self, name):
        """Remove the log of a step, or keep it if it has a failure. An interrupted step may have one too."""
        result = self.results.pop(name, Result("unfinished"))
        with contextlib.suppress(FileNotFoundError):
            if result.state == "failed" or count(self.log(name))[1]:
                os.makedirs(self.failed_folder, exist_ok=True)
                kept = f"{name}.{len(self._failures()) + 1}.{result.inputs}.log"
                os.rename(self.log_path(name), os.path.join(self.failed_folder, kept))
            else:
                os.remove(self.log_path(name))

    def clear(self):
        for name in list(self.results):
            self._forget(name)
        shutil.rmtree(self.folder, ignore_errors=True)

    def begin(self, steps, files):
        """Forget what these steps did last time."""
        os.makedirs(self.folder, exist_ok=True)
        for step in steps:
            self._forget(step.name)
            self.set(step.name, Result("unfinished", inputs=inputs.digest(step, files)))

    def set(self, name, result):
        self.results[name] = result
        head = self.ROW.format(
            "step", "result", "passed", "failed", "skipped", "wall/s", "processor/s", "inputs"
        )
        self._write("steps.txt", [head, *(self.ROW.format(step, *row) for step, row in self.results.items())])

    def has_passed(self, step, files):
        """Whether the step has passed with these files."""
        result = self.results.get(step.name, Result("unfinished"))
        return result.state == "ok" and result.inputs == inputs.digest(step, files) != inputs.UNKNOWN

    def never_run(self):
        """The tests that each step so far has skipped, without the name of a cell or a variant."""
        logs = "".join(self.log(step) for step in self.results)
        place = r"(?:\S+ (?=[\w/]+: ))?"
        ran = re.findall(rf"^(?:not )?ok - {place}(.*?){SECONDS}$", logs, re.MULTILINE)
        skipped = re.findall(rf"^skip - {place}(.*?) # ", logs, re.MULTILINE)
        ignored = re.findall(r"^test (.*) \.\.\. ignored", logs, re.MULTILINE)
        return sorted({*skipped, *ignored} - {*ran})

    def second_tries(self, name):
        return [
            f"{test})"
            for test in re.findall(r"^ok - (.*), at the second try\)$", self.log(name), re.MULTILINE)
        ]

    def doubts(self):
        """Lines about what the totals don't show."""
        logs = collections.defaultdict(list)
        for step, digest, name in self._failures():
            logs[step, digest].append(self._read(os.path.join(self.failed_folder, name)))
        for (step, digest), runs in logs.items():
            is_same = step in self.results and self.results[step].inputs == digest
            what = "repeated unchanged" if is_same else "repeated after a change"
            yield f"{what}: {step} ({len(runs)} failed {'run' if len(runs) == 1 else 'runs'})"
            tests = re.findall(rf"^not ok - (.*?){SECONDS}$", "".join(runs), re.MULTILINE)
            tests += re.findall(r"^test (.*) \.\.\. FAILED$", "".join(runs), re.MULTILINE)
            for test in dict.fromkeys(tests or ["the step, outside of a test"]):
                yield f"  failed: {test}"
        yield from (f"unstable: {test}" for step in self.results for test in self.second_tries(step))
        yield from (f"skipped everywhere: {title}" for title in self.never_run())

    def write_slowest(self):
        """From the lines `ok - NAME (1.5 s)` of all logs."""
        timed = [
            (float(seconds), step, test)
            for step in self.results
            for test, seconds in re.findall(
                r"^(?:not )?ok - (.*) \(([0-9.]+) s\b[^()]*\)$", self.log(step), re.MULTILINE
            )
        ]
        self._write(
            "slowest.txt",
            [
                f"{seconds:6.1f} s  {step}: {test}\n"
                for seconds, step, test in sorted(timed, reverse=True)[:SLOWEST]
            ],
        )


def choose(steps, tiers, driver, patterns, earlier):
    """The tests that the user asks for and the steps that they need, in the order of the table. `earlier`:
    the last results."""
    tests = [step for step in steps if set(tiers) & set(step.tiers)]
    if patterns:
        extra = [step for step in steps if step.tiers and step not in tests and "check-all" in tiers]
        named = []
        for pattern in patterns:
            if pattern == "failed":
                found = [
                    step
                    for step in tests + extra
                    if step.name in earlier and earlier[step.name].state in ("failed", "unfinished")
                ]
            else:
                found = [step for step in tests if fnmatch.fnmatchcase(step.name, pattern)] or [
                    step for step in extra if fnmatch.fnmatchcase(step.name, pattern)
                ]
            if not found:
                command = f"make {' '.join(tiers)}"
                sys.exit(f"error: no step of {command} matches '{pattern}'; STEPS=list prints their names")
            named += found
        tests = named
    names = {step.name for step in tests if driver is None or driver in step.drivers}
    # A step stands behind those that it needs.
    for step in reversed(steps):
        if step.name in names:
            names.update(step.needs, step.wants)
    return [step for step in steps if step.name in names]


def count(log):
    """Passed, failed and skipped tests in a log: the lines of our own tests, and cargo's sums."""
    sums = re.findall(r"^test result: \w+\. (\d+) passed; (\d+) failed; (\d+) ignored", log, re.MULTILINE)
    return [
        len(re.findall(f"^{word} - ", log, re.MULTILINE)) + sum(int(numbers[index]) for numbers in sums)
        for index, word in enumerate(("ok", "not ok", "skip"))
    ]


def supervise(command, log_path):
    """In a child of the runner: run the command in a new session, and exit with its status.

    Servers detach from the script that starts them. As their subreaper this process collects their processor
    time too.
    """
    status = 1
    try:
        os.setsid()
        # The runner signals the whole process group, and this process has to outlive the command's cleanup.
        for number in STOP_SIGNALS:
            signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        with open(log_path, "wb") as log:
            child = subprocess.Popen(
                ["bash", "-c", command], cwd=TOP, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        while (ended := os.wait())[0] != child.pid:
            pass
        status = os.waitstatus_to_exitcode(ended[1])
    finally:
        os._exit(status if status >= 0 else 128 - status)


def clock(seconds):
    return f"{int(seconds) // 60}:{int(seconds) % 60:02d}"


def idle_seconds() -> float:
    """The idle time of this process's processors since the boot."""
    names = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    with open("/proc/stat", encoding="ascii") as file:
        return sum(int(row[4]) for row in map(str.split, file) if row[0] in names) / os.sysconf("SC_CLK_TCK")


class Run:
    """Starts steps in the order of the table, each when what it needs has ended and the table says that the
    running steps leave a processor idle. Up to `limit` processors, a step also starts if half a processor has
    been idle in fact."""

    def __init__(self, steps, records, processors, limit=0):
        self.waiting, self.records, self.processors, self.limit = list(steps), records, processors, limit
        self.last_look = time.monotonic(), idle_seconds()
        # The tests with real servers.
        self.served = {
            step.name for step in steps if step.tiers and any(name.startswith("tree-") for name in step.needs)
        }
        # By process id: the step, and when it began.
        self.running = {}
        # By name of the step: its result, and why this machine can't run it.
        self.results, self.reasons = {}, {}
        self.begin = self.last_message = time.monotonic()
        self.files = inputs.files(TOP)

    def say(self, text):
        self.last_message = time.monotonic()
        print(f"==> [{clock(time.monotonic() - self.begin):>5}] {text}", file=sys.stderr, flush=True)

    def run(self):
        """Returns the signal that interrupted the run, or None."""
        # Blocked signals stay pending, so the wait misses none. One that the caller ignores, as nohup does,
        # stays ignored.
        events = {
            signal.SIGCHLD,
            *(number for number in STOP_SIGNALS if signal.getsignal(number) != signal.SIG_IGN),
        }
        signal.pthread_sigmask(signal.SIG_BLOCK, events)
        self.records.begin(self.waiting, self.files)
        try:
            self._start_ready()
            while self.running:
                due = self.last_message + PROGRESS
                timeout = min(due, self.last_look[0] + IDLE_INTERVAL) - time.monotonic()
                event = signal.sigtimedwait(events, max(0, timeout))
                if event and event.si_signo != signal.SIGCHLD:
                    return event.si_signo
                if not event and time.monotonic() >= due:
                    self.say(f"running: {', '.join(self._progress(*one) for one in self.running.values())}")
                for ended in self._reap():
                    self._finish(*ended)
                self._start_ready()
            return None
        finally:
            self._stop()
            # The others stay blocked: a second Ctrl-C must not interrupt the cleanup.
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})

    def _progress(self, step, begin):
        tests = sum(count(self.records.log(step.name)))
        return f"{step.name} ({clock(time.monotonic() - begin)}{f', {tests} tests' if tests else ''})"

    def _has_been_idle(self) -> bool:
        """Whether half a processor was idle in an interval that has just ended."""
        began, idle = self.last_look
        if time.monotonic() < began + IDLE_INTERVAL:
            return False
        self.last_look = time.monotonic(), idle_seconds()
        return self.last_look[1] - idle >= (self.last_look[0] - began) / 2

    def _start_ready(self):
        room = max(self.processors, self.limit if self._has_been_idle() else 0)
        for step in list(self.waiting):
            if any(name not in self.results for name in step.needs + step.wants):
                continue
            lacking = next((name for name in step.needs if self.results[name].state != "ok"), None)
            if lacking in self.reasons:
                self._skip(step, self.reasons[lacking], f"it needs {lacking}")
            elif lacking:
                self.say(f"{step.name}: not run: it needs {lacking}")
                self._set(step, Result("unfinished", skipped=1))
            elif sum(other.processors for other, _ in self.running.values()) < room:
                self.say(f"{step.name} ...")
                pid = os.fork() or supervise(step.command, self.records.log_path(step.name))
                self.running[pid] = step, time.monotonic()
                room, self.last_look = self.processors, (time.monotonic(), idle_seconds())
            else:
                continue
            self.waiting.remove(step)

    def _reap(self):
        """For each step that has ended: the step, its exit status, its wall and processor seconds."""
        while self.running:
            pid, status, usage = os.wait4(-1, os.WNOHANG)
            if not pid:
                return
            if pid in self.running:
                step, begin = self.running.pop(pid)
                yield (
                    step,
                    os.waitstatus_to_exitcode(status),
                    round(time.monotonic() - begin),
                    round(usage.ru_utime + usage.ru_stime),
                )

    def _stop(self):
        if self.running:
            with contextlib.suppress(OSError):
                self.say("stopping the steps and their servers")
        for number in (signal.SIGTERM, signal.SIGKILL):
            for pid in self.running:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(pid, number)
            deadline = time.monotonic() + GRACE
            while self.running and signal.sigtimedwait({signal.SIGCHLD}, max(0, deadline - time.monotonic())):
                list(self._reap())

    def _set(self, step, result):
        self.results[step.name] = result
        self.records.set(step.name, result)

    def _skip(self, step, reason, shown):
        self.say(f"{step.name}: skipped: {shown}")
        self.reasons[step.name] = reason
        self._set(step, Result("skipped", skipped=1))

    def _finish(self, step, status, wall, processor):
        log = self.records.log(step.name)
        if not (status or count(log)[1]) and (panic := PANIC.search(log)):
            log += f"\nnot ok - {step.name}: {' '.join(panic[0].split())}\n"
            self.records.set_log(step.name, log)
        passed, failed, skipped = count(log)
        if status == CANNOT and not failed:
            reason = ["no reason is given", *re.findall(r"^error: (.*)", log, re.MULTILINE)][-1]
            self._skip(step, reason, reason)
            return
        if skipped and not (status or passed or failed):
            self._skip(step, "all tests were skipped", "all tests were skipped")
            return
        took = f"({clock(wall)}, processor {clock(processor)})"
        ran_nothing = step.tiers and not passed + failed + skipped
        if status or failed or ran_nothing:
            failed = max(failed, 1)
            what = "it ran no test" if ran_nothing and not status else f"{passed} passed, {failed} failed"
            self.say(f"{step.name}: FAILED: {what} {took}, {self.records.log_path(step.name)}")
            failures = "".join(re.findall(r"^not ok - .*\n(?:# .*\n)*", log, re.MULTILINE))
            for line in failures.splitlines()[:60] or log.splitlines()[-40:]:
                print(f"    | {line}", file=sys.stderr)
        elif step.tiers:
            self.say(f"{step.name}: {passed} passed{f', {skipped} skipped' if skipped else ''} {took}")
        else:
            self.say(f"{step.name}: done {took}")
        digest = inputs.digest(step, self.files)
        if digest != inputs.digest(step, inputs.files(TOP)):
            digest = inputs.UNKNOWN
        self._set(
            step, Result("failed" if failed else "ok", passed, failed, skipped, wall, processor, digest)
        )

    def summarize(self):
        """Print failures, second tries, reasons for skipped steps and the sums; whether the run has
        succeeded."""
        passed, failed, skipped, processor = (
            sum(getattr(result, field) for result in self.results.values())
            for field in ("passed", "failed", "skipped", "processor")
        )
        self.records.write_slowest()
        self.say(
            f"done, processor {clock(processor)}; logs, steps.txt and slowest.txt are in "
            f"{self.records.folder}"
        )
        for name, result in self.results.items():
            log = self.records.log(name)
            if result.state == "failed":
                print("\n".join(re.findall(r"^not ok - .*", log, re.MULTILINE)) or f"not ok - {name}")
            for test in self.records.second_tries(name):
                print(f"unstable: {test}")
        for reason in dict.fromkeys(self.reasons.values()):
            print(
                f"skipped: {' '.join(name for name in self.reasons if self.reasons[name] == reason)}: "
                f"{reason}"
            )
        if self.served and self.served <= self.reasons.keys():
            print("warning: all tests with real servers were skipped")
        print(f"{passed} passed, {failed} failed{f', {skipped} skipped' if skipped else ''}")
        return passed > 0 and failed == 0


def destroy_servers():
    """Destroy the servers that steps have left, as they were killed."""
    for folder in glob.glob(os.path.join(glob.escape(BUILD), "servers", "*", "check-*")):
        server, name = folder.split(os.sep)[-2:]
        subprocess.run(
            [os.path.join(TOP, "scripts", "servers", f"{server}.sh"), "destroy"],
            check=False,
            env={**os.environ, f"QBR_{server.upper()}": name},
            stdin=subprocess.DEVNULL,
        )


def main():
    if len(sys.argv) != 3 or not (tiers := sys.argv[1].split()) or not set(tiers) <= set(table.TIERS):
        sys.exit(__doc__)
    command, is_all = f"make {' '.join(tiers)}", "check-all" in tiers
    driver, patterns = os.environ.get("DRIVER") or None, os.environ.get("STEPS", "").split()
    if driver not in (None, *table.DRIVERS):
        sys.exit(f"error: DRIVER={driver}: it is one of: {' '.join(table.DRIVERS)}")
    source = os.environ.get("QEMU")
    steps = table.local_steps(source, sys.argv[2]) if source else table.steps(driver, sys.argv[2])
    # A release and the step abi-repeat look for the logs of check-all under that name.
    name = "check-all" if is_all else "+".join(tiers)
    records = Records(os.path.join(BUILD, "log", f"{name}-local" if source else name))
    if patterns == ["list-doubts"]:
        print("".join(f"{line}\n" for line in records.doubts()), end="")
        return 0
    if patterns in (["list"], ["list-unproven"]):
        files = inputs.files(TOP)
        print(
            "\n".join(
                step.name
                for step in choose(steps, tiers, driver, [], {})
                if step.tiers and (patterns == ["list"] or not records.has_passed(step, files))
            )
        )
        return 0
    processors = len(os.sched_getaffinity(0))
    # In a long run, steps wait for minutes at a time, for servers or for cargo's lock. Their averages don't
    # show that.
    limit = 2 * processors if is_all or len(tiers) > 1 else 0
    run = Run(choose(steps, tiers, driver, patterns, records.results), records, processors, limit)
    if driver or patterns:
        run.say(f"only a part of {command}: {' '.join(step.name for step in run.waiting if step.tiers)}")
    else:
        records.clear()
    interrupted = run.run()
    if set(tiers) - {"quick", "lint"}:
        destroy_servers()
    if interrupted:
        run.say(f"interrupted; {command} STEPS=failed runs the rest")
        return 128 + interrupted
    if is_all and not driver:
        print("".join(f"skipped everywhere: {title}\n" for title in records.never_run()), end="")
    return 0 if run.summarize() else 1


if __name__ == "__main__":
    sys.exit(main())
