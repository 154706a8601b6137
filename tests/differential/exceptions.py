# SPDX-License-Identifier: GPL-2.0-or-later
"""The findings that "Where we are worse, and why" in docs/divergences.md admits, by the name of the row.

Each function gets the Evidence of a cost. Crashes, hangs, wrong data and stale copies never get here.
"""

import os
import re

from content import MIB, SECTOR
from storage import FAILURES
from verdict import FACTOR, SECONDS, SPACE, excess_operations

# The VM continues after these errors.
ERRORS = ("retried", "failed")


class Evidence:
    """`past` has our Outcomes up to the finding. `now` is the last of them, and `theirs` its twin in `c`."""

    def __init__(self, scenario, c, ours, finding):
        self.layout, self.c, self.ours, self.rule = scenario.disk["layout"], c, ours, finding.rule
        self.format, self.cache, self.size = (scenario.disk[key] for key in ("format", "cache", "size"))
        self.discard = scenario.disk.get("discard")
        self.past = [
            one for one in ours.outcomes.values() if one.step.number <= (finding.step or one.step).number
        ]
        self.now = self.past[-1]
        self.theirs = c.outcomes.get(self.now.step.number)
        self.fault_seconds = sum(one.step.fault.seconds for one in self.past if one.step.fault)

    def has_logged(self, text):
        return any(text in line for line in self.ours.commands)

    def has_more_by_at_most(self, count, *names):
        return self.rule in names and self.now.left[self.rule] - self.theirs.left[self.rule] <= count

    def is_larger_by_at_most(self, size):
        return self.rule == "space" and self.ours.cost.space <= FACTOR * self.c.cost.space + SPACE + size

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
    frozen = [one for one in holders if has_fault(one, "frozen")]
    if e.rule in (*ERRORS, "fatal"):
        return (
            e.rule == "failed" and e.now in holders and e.now.step.arguments.get("action") == "apply"
        ) or (
            e.has_logged("blocklisted")
            and any(has_fault(one, "frozen", seconds=30) and one.vm == e.now.vm for one in frozen)
        )
    lost = frozen + [one for one in holders if one.step.arguments.get("how") == "SIGKILL"]
    return (
        (bool(lost) and e.is_later_by_at_most(30))
        or e.has_more_by_at_most(len(lost), "dead locks", "blocklist entries")
        or e.has_more_by_at_most(len(lost) + (e.now in holders), "locks")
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
    is_growth = e.format == "qcow2" and "can't be grown by a write" in e.now.message
    return e.rule == "failed" and bool(e.now.vm) and is_growth


def extra_work_of_gluster(e):
    """Two more searches for a hole, a lock and a changelog update around each serialised zerofill, an fstat a
    second in a stall, and reads of the backing image of a node that has lost writes. A tool reports that its
    last fsync has failed. On an overloaded host, an exit waits for a close in the background."""
    if e.now.step.kind == "quit" and e.is_later_by_at_most(60):
        return os.getloadavg()[1] > os.cpu_count()
    if e.rule == "failed":
        return has_fault(e.now, *FAILURES) and bool(re.match("status 1: .*fsync of .* failed", e.now.message))
    if e.rule != "operations":
        return False
    ours, theirs = e.ours.cost.operations, e.c.cost.operations
    extra = ours - theirs
    return excess_operations(e.c, e.ours) <= (
        min(extra["seek"], 2 * theirs["seek"])
        + min(extra["finodelk"] + extra["fxattrop"], 4 * ours["zerofill"])
        + extra["read"] * e.has_logged("takes no more requests")
        + min(extra["fstat"], 3 * e.fault_seconds)
    )


def has_failed_child(e, *stalls):
    return any(has_fault(one, *FAILURES, *stalls) or one.step.kind == "replace_child" for one in e.past)


def operations_of_resync(e):
    """Each copy asks for the block status, reads, and writes. So does each probe."""
    changes = e.c.cost.operations["write"] + e.c.cost.operations["write zeroes"]
    return 3 * changes + 3 * e.layout[2] * e.fault_seconds


def resync(e):
    """A child that has failed is probed, and gets the writes that QEMU's driver leaves out."""
    if not has_failed_child(e):
        return False
    if e.rule == "operations":
        return excess_operations(e.c, e.ours) <= operations_of_resync(e)
    stale = max(sum(map(len, one.wrong.values())) for one in e.c.outcomes.values())
    return e.is_larger_by_at_most(stale * SECTOR)


def error_instead_of_old_data(e):
    """QEMU's driver returns wrong data. Or it acknowledges a write that only a broken secondary has got."""
    failed = {
        server for one in e.past if has_fault(one, *FAILURES) for server in one.step.fault.servers.split()
    }
    return e.rule in ERRORS and bool(
        (failed and e.theirs.wrong) or (e.layout[0] == "primary" and failed == {"nbd0", "nbd1"})
    )


def all_children_at_once(e):
    """QEMU's driver asks one child after the other, and has succeeded after the servers' return."""
    fault = e.now.step.fault
    is_outage = has_fault(e.now, *FAILURES) and len(fault.servers.split()) > 1
    # An early fault begins before the step's clock.
    return e.rule in ERRORS and is_outage and e.theirs.seconds > fault.seconds / 2


def members(e):
    """Superblocks, a read of each member every second, the comparison after a crash, the resync, and the loss
    of a member that times out in a drain."""
    if not e.has_logged("quorum create"):
        return False
    count = e.layout[2]
    # A member that returns after a close or a removal gets whole chunks.
    absences = sum(one.step.kind == "replace_child" or bool(one.step.fault) for one in e.past)
    if e.rule == "operations":
        kills = sum(one.step.is_kill() for one in e.past)
        # Each connection has an open and a close. The comparison reads 1 MiB at a time, and precedes reads.
        return excess_operations(e.c, e.ours) <= (
            count * e.ours.cost.seconds
            + 10 * e.ours.cost.operations["disconnect"]
            + count * kills * (e.size // MIB + e.c.cost.operations["read"])
            + (operations_of_resync(e) + 3 * absences * e.size // MIB) * has_failed_child(e, "silent")
        )
    if e.has_logged("its NBD connection was ended"):
        return e.rule in ERRORS or e.has_more_by_at_most(count - 1, "pending heals")
    return e.is_larger_by_at_most(count * MIB + min(absences, count - 1) * e.size * (e.discard == "ignore"))


RBD, QUORUM = ("rbd",), ("quorum", "replication")
# The drivers that a row concerns, and its function.
ROWS = {
    "1. rbd: read-ahead": (RBD, lock_for_reads),
    "2. rbd: the write cache of `cache=writeback`": (RBD, uncached_zeroes),
    "4. rbd: handing the lock over": (RBD, handover),
    "5. rbd: blocklisting and other writers": (RBD, other_clients),
    "9. gluster: extra work": (("gluster",), extra_work_of_gluster),
    "11. quorum: the resync": (("quorum",), resync),
    "12. quorum and replication: errors instead of old data": (QUORUM, error_instead_of_old_data),
    "13. quorum: all children at once": (("quorum",), all_children_at_once),
    "members of a quorum": (("quorum",), members),
}


def row_of(scenario, c, ours, finding):
    """The name of the row that admits a cost of the Run `ours`, or None."""
    evidence = Evidence(scenario, c, ours, finding)
    return next(
        (name for name, (drivers, admits) in ROWS.items() if scenario.driver in drivers and admits(evidence)),
        None,
    )
