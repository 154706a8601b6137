# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs a scenario once, and records what each step has done."""

import collections
import contextlib
import re
import time

import steps
from lib.cell import CRASH_SIGNALS
from lib.qmp import QmpError
from scenario import Step, features
from storage import FAULTS, space_of
from verdict import Cost, Run, Status
from vm import Failed
from world import Crashed, beside

# The operations of a step with one of these don't count. A server that restarts forgets its counters, and
# librbd asks for a user's lock as fast as the host allows.
UNCOUNTED = {"crashed", "down", "restart", "locked"}


@contextlib.contextmanager
def fault_of(w, step):
    def end():
        try:
            w.arrange(meanwhile, is_logged=False)
        finally:
            w.is_healthy.set()

    before, meanwhile = (
        line.format(**step.fault._asdict(), vm=w.vm.name if w.vm else "none")
        for line in FAULTS[step.fault.kind]
    )
    meanwhile += f"; {w.storage.recovery(step.fault)}"
    w.arrange(before)
    w.is_healthy.clear()
    w.log(f"{{ {meanwhile}; }} & fault=$!")
    try:
        with beside(end):
            yield
    finally:
        w.log("wait $fault")


def perform(w, step):
    kind = steps.KINDS[step.kind]
    if kind.needs_vm:
        steps.start(w)
    w.outcome.vm = w.vm and w.vm.name
    w.outcome.has_fresh_reader = bool(w.vm and w.vm.is_fresh_reader())
    with contextlib.ExitStack() as fault, contextlib.ExitStack() as stack:
        if step.fault:
            w.late_fault = lambda: fault.enter_context(fault_of(w, step))
            if not step.fault.is_late:
                w.midway()
        w.start_clock()
        began = time.monotonic()
        stack.callback(lambda: setattr(w.outcome, "seconds", time.monotonic() - began))
        if step.is_busy and w.vm:
            requests = steps.make_requests(w, "write", steps.places(w, "scattered"))
            w.expect(requests)
            # The number of requests is fixed, so that costs can be compared. A tool needs time to start.
            stack.enter_context(beside(w.vm.requests, requests, 2, 0.12 if kind.is_tool else 0.03))
        kind.function(w, **step.arguments)
    for image, content in w.copies:
        w.start_clock()
        w.check_image(image, content)


def play_step(w, step):
    """Returns the Outcome. Afterwards only w.vm runs, if it still can."""
    w.log(f"# {step}")
    w.begin(step)
    outcome, content = w.outcome, w.content
    had_vm, first_vm = bool(w.vm), w.vms.index(w.vm) if w.vm else len(w.vms)
    try:
        perform(w, step)
    except (Failed, QmpError, ConnectionError) as error:
        outcome.status, outcome.message = Status.FAILED, str(error)
    except TimeoutError:
        outcome.status = Status.BLOCKED
    except Crashed as error:
        outcome.status, outcome.message = error.status, str(error)
    if steps.KINDS[step.kind].feature == "guest":
        outcome.changes_data |= not w.content.keeps(content)
    if w.vm and (outcome.status == Status.BLOCKED or w.vm.has_exited(outcome.status)):
        w.forget_vm()
    if outcome.status == Status.FAILED and had_vm and not w.vm:
        outcome.status = Status.FATAL
    for vm in w.vms[first_vm:]:
        if vm is not w.vm:
            vm.kill()
        if -(vm.machine.process.poll() or 0) in CRASH_SIGNALS:
            crash = Crashed(vm.side, vm.machine.output()[-600:])
            outcome.status, outcome.message = crash.status, str(crash)
        for line in vm.new_messages():
            w.log(f"#   {vm.name}: {line[:400]}")
    w.log(
        (
            f"#   {outcome.status.name} after {outcome.seconds:.1f} s {' '.join(outcome.message.split())}"
        ).rstrip()
    )
    for image, violation in outcome.wrong.items():
        w.log(f"#   wrong data in {image}: {violation}")
    return outcome


def prepare(w, has_snapshots):
    w.begin(Step(0, "prepare"))
    w.content = steps.write_file(w, "initial", w.top.format, w.disk["size"], w.disk["data"])
    if w.disk["snapshot"] and has_snapshots:
        w.snapshots["disk", "old"] = w.content
        if w.top.format == "qcow2":
            w.arrange("c qemu-img snapshot -c old initial")
    w.storage.prepare(w)


def play(w, scenario, judge=None):
    """Returns the Run. If a step fails only here or only in the Run `judge`, later steps would start from
    different states. The run then continues with the scenario's ending."""
    prepare(w, "snapshots" in features(scenario.driver, scenario.disk))
    outcomes, cost, had_fault, is_corrupt = {}, None, False, False
    operations, counter = collections.Counter(), w.storage.operations()
    for step in scenario.steps:
        trouble = {step.fault and step.fault.kind, step.arguments.get("command")}
        if trouble & UNCOUNTED:
            operations += w.storage.operations() - counter
        outcome = outcomes[step.number] = play_step(w, step)
        if trouble & UNCOUNTED:
            counter = w.storage.operations()
        had_fault |= bool(step.fault or "restart" in trouble)
        has_outage = step.fault and step.fault.kind not in ("locked", "frozen")
        is_explained = has_outage if steps.KINDS[step.kind].is_tool else had_fault
        outcome.is_refusal = (
            outcome.status == Status.FAILED
            and not is_explained
            and not re.search("not support|Unsupported", outcome.message)
        )
        outcome.is_corrupt = is_corrupt
        is_corrupt |= bool(
            outcome.vm and outcome.changes_data and step.kind.startswith("img_") and w.top.format == "qcow2"
        )
        theirs = judge.outcomes[step.number] if judge else outcome
        worst, best = max(outcome.status, theirs.status), min(outcome.status, theirs.status)
        if worst > Status.FAILED or worst == Status.FAILED > best:
            break
    else:
        outcomes[scenario.ENDING[0].number] = play_step(w, scenario.ENDING[0])
        cost = Cost(
            operations + (w.storage.operations() - counter),
            w.storage.space() + space_of(w.path("").glob("image*")),
        )
        w.log(f"# {cost}")
    for step in scenario.ENDING:
        if step.number not in outcomes and all(one.status != Status.VOID for one in outcomes.values()):
            outcomes[step.number] = play_step(w, step)
            outcomes[step.number].is_corrupt = is_corrupt
    return Run(outcomes, cost, list(map(w.storage.portable, w.commands)))
