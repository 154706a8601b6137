# SPDX-License-Identifier: GPL-2.0-or-later
"""The findings that "Where we are worse, and why" in docs/divergences.md admits, by the name of the row.

Each function gets the Evidence of a finding. No row admits a crash, or wrong data.
"""

from verdict import SECONDS, excess_operations

ERRORS = ("retried", "failed", "fatal")
# The faults that make requests fail.
FAILURES = ("reset", "crashed", "down", "full")


class Evidence:
    """`past` has our Outcomes up to the finding. `now` is the last of them, and `theirs` its twin in `c`."""

    def __init__(self, scenario, c, ours, finding):
        self.layout, self.c, self.ours, self.rule = scenario.disk["layout"], c, ours, finding.rule
        self.format, self.cache = scenario.disk["format"], scenario.disk["cache"]
        self.past = [
            one for one in ours.outcomes.values() if one.step.number <= (finding.step or one.step).number
        ]
        self.now = self.past[-1]
        self.theirs = c.outcomes.get(self.now.step.number)
        self.fault_seconds = sum(one.step.fault.seconds for one in self.past if one.step.fault)

    def has_logged(self, text):
        return any(text in line for line in self.ours.commands)

    def is_later_by_at_most(self, seconds):
        return self.rule == "slow" and self.now.seconds - self.theirs.seconds < seconds + SECONDS


def has_fault(outcome, *kinds, seconds=0):
    fault = outcome.step.fault
    return bool(fault) and fault.kind in kinds and fault.seconds >= seconds


def is_price_of_lock(e, holders):
    """A lock refuses a rollback, outlives a kill, and gets a frozen VM blocklisted.

    `holders` are the Outcomes of the steps at whose start only our VM may have had the lock.
    """
    if e.layout == "layering":
        return False
    if e.rule in ERRORS:
        return (e.now in holders and e.now.step.arguments.get("action") == "apply") or any(
            has_fault(one, "frozen", seconds=30) and one.vm == e.now.vm for one in holders
        )
    return e.is_later_by_at_most(30) and any(
        one.step.arguments.get("how") == "SIGKILL" or has_fault(one, "frozen") for one in holders
    )


def lock_for_reads(e):
    return is_price_of_lock(e, [one for one in e.past if one.has_fresh_reader])


def uncached_zeroes(e):
    """librbd acknowledges a discard or a write of zeroes before the OSD has answered."""
    step = e.now.step
    return (
        e.cache == "writeback"
        and step.arguments.get("kind") in ("discard", "unmap", "zero", "mixed")
        and not step.arguments.get("then")
        and bool(step.fault)
        and e.is_later_by_at_most(step.fault.seconds)
    )


def handover(e):
    """A VM keeps its lock after `qemu-img resize`. A snapshot command waits only 30 s for the lock. An exit
    gives up after 60 s, and leaves the lock."""
    holders, resized_vm = [], None
    for one in e.past:
        holders += [one] * bool(one.vm and one.vm == resized_vm)
        if one.step.kind == "img_resize" or one.step.arguments.get("kind") == "write":
            resized_vm = one.vm if one.step.kind == "img_resize" else None
    if e.rule == "failed" and e.now.step.kind in ("img_snapshot", "internal_snapshot"):
        if has_fault(e.now, "locked", "frozen", seconds=30) and e.now.seconds >= 30:
            return True
    if e.has_logged("is not closed after 60 s"):
        return e.is_later_by_at_most(30) or is_price_of_lock(e, [e.now])
    return is_price_of_lock(e, holders)


def other_clients(e):
    """A blocklisted VM asks once for each request. A tool doesn't grow the qcow2 image of a VM."""
    if e.rule == "operations":
        return e.has_logged("blocklisted") and excess_operations(e.c, e.ours) <= sum(
            one.failed_requests for one in e.past
        )
    if e.format != "qcow2":
        return False
    if e.rule == "space":
        tools = [one for one in e.past if one.vm and one.step.kind.startswith("img_")]
        is_damaged = any(one.wrong or one.status for one in e.c.outcomes.values())
        return is_damaged and any(one.changes_data for one in tools)
    return e.rule == "failed" and bool(e.now.vm) and "can't be grown by a write" in e.now.message


def extra_work_of_gluster(e):
    """Five operations for each spare descriptor, two more searches for a hole, an fstat a second in a stall,
    and reads of the backing image of a node that has lost writes."""
    if e.rule != "operations":
        return False
    ours, theirs = e.ours.cost.operations, e.c.cost.operations
    extra = ours - theirs
    return excess_operations(e.c, e.ours) <= (
        5 * min(extra["open"], ours["zerofill"])
        + min(extra["seek"], 2 * theirs["seek"])
        + extra["read"] * e.has_logged("takes no more requests")
        + min(extra["fstat"], 3 * e.fault_seconds)
    )


def resync(e):
    """A child that has failed is probed, and gets the writes that QEMU's driver leaves out."""
    if not any(has_fault(one, *FAILURES) or one.step.kind == "replace_child" for one in e.past):
        return False
    if e.rule == "operations":
        # Each copy asks for the block status, reads, and writes.
        changes = e.c.cost.operations["write"] + e.c.cost.operations["write zeroes"]
        return excess_operations(e.c, e.ours) <= 3 * changes + 3 * e.layout[2] * e.fault_seconds
    return e.rule == "space" and any(one.wrong for one in e.c.outcomes.values())


def error_instead_of_old_data(e):
    """QEMU's driver returns wrong data. Or it acknowledges a write that only a broken secondary has got."""
    failed = {
        server for one in e.past if has_fault(one, *FAILURES) for server in one.step.fault.servers.split()
    }
    return e.rule in ERRORS and bool(
        e.theirs.wrong or (e.layout[0] == "primary" and failed == {"nbd0", "nbd1"})
    )


ROWS = {
    "1. rbd: read-ahead": lock_for_reads,
    "2. rbd: the write cache of `cache=writeback`": uncached_zeroes,
    "4. rbd: handing the lock over": handover,
    "5. rbd: blocklisting and other writers": other_clients,
    "9. gluster: extra work": extra_work_of_gluster,
    "11. quorum: the resync": resync,
    "12. quorum and replication: errors instead of old data": error_instead_of_old_data,
}


def row_of(scenario, c, ours, finding):
    """The name of the row that admits a finding of the Run `ours`, or None."""
    evidence = Evidence(scenario, c, ours, finding)
    return next((name for name, admits in ROWS.items() if scenario.driver in name and admits(evidence)), None)
