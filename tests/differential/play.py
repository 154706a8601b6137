# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs a scenario once, and records what each step has done."""

import collections
import contextlib
import os
import re
import time

import steps
from lib.cell import CRASH_SIGNALS
from lib.harness import Environment
from lib.qmp import QmpError
from scenario import Step, features
from storage import FAULTS, POOL_LOSSES, space_of
from verdict import Cost, Run, Status
from vm import Failed, Refused
from world import beside

# The operations of a step with one of these don't count. A server that restarts forgets its counters, and
# librbd asks for a user's lock as fast as the host allows. The work of a heal depends on timing.
UNCOUNTED = {"crashed", "down", "restart", "locked", "inspect", "heal"}


class ServerExited(Exception):
    """A server has ended by itself. That fails the test, whichever driver has run."""


def check_servers(w):
    if lines := w.storage.exited():
        raise ServerExited("; ".join(lines), w.commands)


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
    w.is_recovering = True
    w.has_lost_pool |= step.fault.kind in POOL_LOSSES
    w.log(f"{{ {meanwhile}; }} & fault=$!")
    try:
        with beside(end):
            yield
    finally:
        w.log("wait $fault")


def perform(w, step):
    kind, began = steps.KINDS[step.kind], time.monotonic()
    if kind.needs_vm:
        steps.start(w)
    # With copy-on-read, librbd waits for the lock in the VM's first read.
    startup = time.monotonic() - began
    w.outcome.vm = w.vm and w.vm.name
    w.outcome.has_reader = bool(w.vm and not w.vm.has_written)
    with contextlib.ExitStack() as fault, contextlib.ExitStack() as stack:
        if step.fault:
            w.late_fault = lambda: fault.enter_context(fault_of(w, step))
            if step.fault.start != "midway":
                w.midway()
            if step.fault.start == "early":
                w.sleep(min(1.5, step.fault.seconds / 2))
        w.start_clock()
        began = time.monotonic() - startup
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


def note_crash(w, vm):
    w.note_crash(vm.side, -(vm.machine.process.poll() or 0) in CRASH_SIGNALS, vm.machine.output())


def changes_image(step: Step, image_format: str) -> bool:
    """Whether the step's tool writes to the image itself. The VM resizes a raw image for it, and makes the
    snapshots."""
    if image_format == "qcow2":
        return step.kind.startswith("img_") and step.kind not in ("img_inspect", "img_copy", "img_backing")
    return step.kind in ("img_overwrite", "img_write", "img_chain") or step.arguments.get("action") == "apply"


def play_step(w, step):
    """Returns the Outcome. Afterwards only w.vm runs, if it still can."""
    w.log(f"# {step}")
    w.begin(step)
    outcome, content = w.outcome, w.content
    had_vm, first_vm = bool(w.vm), w.vms.index(w.vm) if w.vm else len(w.vms)
    try:
        perform(w, step)
    except (Failed, QmpError, ConnectionError) as error:
        outcome.worsen(Status.FAILED, str(error))
        # On Gluster, as on a file, no VM works for a tool.
        is_writer = w.driver == "gluster" or changes_image(step, w.top.format)
        outcome.is_second_writer = isinstance(error, Refused) and is_writer
    except TimeoutError:
        outcome.worsen(Status.BLOCKED)
    finally:
        check_servers(w)
    outcome.is_overloaded = min(os.getloadavg()[:2]) > os.cpu_count()
    # A second writer that has failed may have written a part. That shows only in a later read.
    w.is_corrupt |= w.has_failed_writer and bool(outcome.wrong)
    outcome.is_corrupt, outcome.has_lost_pool = w.is_corrupt, w.has_lost_pool
    if w.vm and steps.KINDS[step.kind].is_tool:
        # The tool may have had the lock, which only our driver takes back.
        w.vm.has_written = False
    outcome.leaves_watch = w.driver == "rbd" and step.is_kill()
    if steps.KINDS[step.kind].feature == "guest":
        outcome.changes_data |= not w.content.keeps(content)
    if w.vm and (outcome.status == Status.BLOCKED or w.vm.has_exited(outcome.status)):
        w.forget_vm()
    if outcome.status == Status.FAILED and had_vm and not w.vm:
        outcome.status = Status.FATAL
    for vm in w.vms[first_vm:]:
        if vm is not w.vm:
            vm.kill()
        note_crash(w, vm)
        for line in vm.new_messages():
            w.log(f"#   {vm.name}: {line[:400]}")
    w.log(
        (
            f"#   {outcome.status.name} after {outcome.seconds:.1f} s {' '.join(outcome.message.split())}"
        ).rstrip()
    )
    if +outcome.left:
        w.log(f"#   on the servers: {dict(+outcome.left)}")
    return outcome


def prepare(w, has_snapshots):
    w.begin(Step(0, "prepare"))
    w.content = steps.write_file(w, "initial", w.top.format, w.disk["size"], w.disk["data"])
    if w.disk["snapshot"] and has_snapshots:
        w.snapshots["disk", "old"] = w.content
        if w.top.format == "qcow2":
            w.arrange("c qemu-img snapshot -c old initial")
    w.storage.prepare(w)


def play_steps(w, scenario, judge, outcomes):
    """Fills `outcomes`, and returns the Cost. If a step fails only here or only in the Run `judge`, later
    steps would start from different states. The run then continues with the scenario's ending."""
    cost, had_fault, space, is_complete = None, False, 0, True
    operations, traffic, began = collections.Counter(), collections.Counter(), time.monotonic()

    def counters():
        return w.storage.operations(), w.storage.traffic()

    def count_since(start):
        for total, now, then in zip((operations, traffic), counters(), start):
            total.update(now - then)

    def space_now():
        return w.storage.space() + space_of(w.path("").glob("image*"))

    counter = counters()
    for step in scenario.steps:
        trouble = {step.fault and step.fault.kind, step.arguments.get("command"), step.kind}
        if step.fault and w.storage.needs_heal(w.disk):
            trouble.add("heal")
        if trouble & UNCOUNTED:
            count_since(counter)
        may_corrupt = step.kind.startswith("img_") and w.top.format == "qcow2"
        if may_corrupt and w.vm:
            # After a second writer, QEMU's driver may truncate the image.
            space = max(space, space_now())
        outcome = outcomes[step.number] = play_step(w, step)
        if trouble & UNCOUNTED:
            counter = counters()
        had_fault |= step.has_fault()
        has_outage = step.fault and step.fault.kind not in ("locked", "frozen")
        is_explained = has_outage if steps.KINDS[step.kind].is_tool else had_fault
        outcome.is_refusal = (
            outcome.status == Status.FAILED
            and not is_explained
            and not re.search("not support|Unsupported", outcome.message)
        )
        w.is_corrupt |= bool(may_corrupt and outcome.vm and outcome.changes_data)
        has_failed = outcome.status == Status.FAILED and not outcome.is_second_writer
        w.has_failed_writer |= bool(may_corrupt and outcome.vm and has_failed)
        theirs = judge.outcomes[step.number] if judge else outcome
        worst, best = max(outcome.status, theirs.status), min(outcome.status, theirs.status)
        if worst > Status.FAILED or worst == Status.FAILED > best:
            is_complete = False
            break
    for step in scenario.ENDING:
        if all(one.status != Status.VOID for one in outcomes.values()):
            outcomes[step.number] = play_step(w, step)
        if is_complete and step.kind == "quit":
            count_since(counter)
            cost = Cost(operations, max(space, space_now()), round(time.monotonic() - began), traffic)
            w.log(f"# {cost}")
    return cost


def play(w, scenario, judge=None):
    """Returns the Run. If the servers fail, the exception has the Run so far."""
    prepare(w, "snapshots" in features(scenario.driver, scenario.disk))
    outcomes = {}
    try:
        cost = play_steps(w, scenario, judge, outcomes)
    except Environment as error:
        for vm in w.vms:
            note_crash(w, vm)
        error.run = Run(outcomes | {w.step.number: w.outcome}, None, w.commands)
        raise
    return Run(outcomes, cost, list(map(w.storage.portable, w.commands)))
