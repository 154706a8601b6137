# SPDX-License-Identifier: GPL-2.0-or-later
"""The findings that trades.toml admits, by the name of the trade.

Each function gets the Evidence of a cost. Crashes, hangs, wrong data and stale copies never get here.
"""

import itertools
import re

from content import MIB, SECTOR
from steps import OBJECT
from storage import FAILURES
from verdict import FACTOR, SECONDS, SPACE, excess_operations, excess_traffic
from vm import SLOTS

# The VM continues after these errors.
ERRORS = ("retried", "failed")
YANKED = "its NBD connection was ended"
LEFT_LOCK = "is not closed after 60 s"
NO_VOTERS = "too few members can store their superblock"
FULL_POOL = "its pool is full, so a client without a watch may be alive"
# The steps in which only the guest acts.
GUEST_STEPS = ("requests", "wipe", "read_back")


class Evidence:
    """`past` has our Outcomes up to the finding. `now` is the last of them, and `theirs` its twin in `c`."""

    def __init__(self, scenario, c, ours, finding):
        self.layout, self.c, self.ours, self.rule = scenario.disk["layout"], c, ours, finding.rule
        self.format, self.cache, self.size = (scenario.disk[key] for key in ("format", "cache", "size"))
        self.disk, self.discard = scenario.disk, scenario.disk.get("discard")
        self.past = [
            one for one in ours.outcomes.values() if one.step.number <= (finding.step or one.step).number
        ]
        self.now = self.past[-1]
        self.theirs = c.outcomes.get(self.now.step.number)
        # The test gives a VM up that is left without its disk. For the driver an open has failed, no more.
        if self.rule == "fatal" and self.now.step.kind == "replug":
            self.rule = "failed"
        self.fault_seconds = sum(one.step.fault.seconds for one in self.past if one.step.fault)

    def has_logged(self, text):
        return any(text in line for line in self.ours.commands)

    def has_logged_so_far(self, text):
        """Ignores the log of the steps after the finding."""
        later = tuple(f"# {number}. " for number in self.ours.outcomes if number > self.now.step.number)
        lines = itertools.takewhile(lambda line: not line.startswith(later), self.ours.commands)
        return any(text in line for line in lines)

    def has_members(self):
        return self.has_logged("quorum create")

    def has_more_by_at_most(self, count, *names):
        return self.rule in names and self.now.left[self.rule] - self.theirs.left[self.rule] <= count

    def is_larger_by_at_most(self, size):
        return self.rule == "space" and self.ours.cost.space <= FACTOR * self.c.cost.space + SPACE + size

    def is_later_by_at_most(self, seconds):
        return self.rule == "slow" and self.now.seconds - self.theirs.seconds < seconds + SECONDS


def has_fault(outcome, *kinds, seconds=0):
    fault = outcome.step.fault
    return bool(fault) and fault.kind in kinds and fault.seconds >= seconds


def is_refused_by_lock(e, holders):
    """`holders` are the Outcomes of the steps at whose start only our VM may have had the lock."""
    is_refused = e.rule == "failed" and e.now.step.arguments.get("action") == "apply"
    return e.layout != "layering" and e.now in holders and (is_refused or e.has_more_by_at_most(1, "locks"))


def is_lock_of_lost_vm(e, holders):
    lost = sum(has_fault(one, "frozen") + (one.step.arguments.get("how") == "SIGKILL") for one in holders)
    if e.layout == "layering" or not lost:
        return False
    return (
        e.is_later_by_at_most(30)
        or e.has_more_by_at_most(lost, "dead locks", "blocklist entries")
        or e.has_more_by_at_most(lost + (e.now in holders), "locks")
    )


def is_blocklisted_for_lock(e, holders):
    return (
        e.layout != "layering"
        and e.rule in (*ERRORS, "fatal")
        and e.has_logged("blocklisted")
        and any(has_fault(one, "frozen", seconds=30) and one.vm == e.now.vm for one in holders)
    )


def readers(e):
    """The Outcomes of the steps at whose start only our VM may have had a lock. An image keeps its lock when
    it gets an overlay."""
    holders, with_base = [], set()
    for one in e.past:
        holders += [one] * (one.has_reader or one.vm in with_base)
        if one.has_reader and one.step.kind in ("external_snapshot", "shorten_chain", "img_backing"):
            with_base.add(one.vm)
    return holders


def read_lock(e: Evidence) -> bool:
    """A user's lock that only QEMU's driver has let in may refuse a command there. A rollback stays wrong."""
    is_unhindered = (
        e.rule == "changes data where C refuses"
        and e.layout != "layering"
        and has_fault(e.now, "locked")
        and e.now.step.arguments.get("action") != "apply"
    )
    return is_refused_by_lock(e, readers(e)) or is_unhindered and e.now in readers(e)


def early_blocklist(e: Evidence) -> bool:
    """Our VM breaks a dead owner's lock at its start, and QEMU's driver at the first write."""
    starts = [one.step.number for one in e.past if one.vm or one.step.kind == "start"]
    kills = sum(one.step.is_kill() and one.step.number < max(starts, default=0) for one in e.past)
    return e.layout != "layering" and e.has_more_by_at_most(kills, "blocklist entries")


def statuses_after_kill(e: Evidence) -> int:
    """How many tools may have asked for block status beside a dead owner."""
    later = itertools.dropwhile(lambda one: not one.step.is_kill(), e.past)
    return (e.layout != "layering") * sum(one.step.kind in ("img_inspect", "img_copy") for one in later)


def dead_owner_status(e: Evidence) -> bool:
    return bool(statuses_after_kill(e)) and e.has_more_by_at_most(1, "locks", "dead locks")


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


def snapshot_timeout(e):
    return (
        e.rule == "failed"
        and e.now.step.kind in ("img_snapshot", "internal_snapshot")
        and has_fault(e.now, "locked", "frozen", seconds=30)
        and e.now.seconds >= 30
    )


def has_left_lock(e):
    return e.has_logged(LEFT_LOCK)


def exit_leaves_lock(e):
    """The lock of each such exit stays, until the next writer blocklists its owner."""
    left = sum(LEFT_LOCK in line for line in e.ours.commands)
    return bool(left) and (
        e.is_later_by_at_most(30)
        or is_refused_by_lock(e, [e.now])
        or e.has_more_by_at_most(left, "dead locks", "blocklist entries")
    )


def tool_growth(e):
    is_growth = e.format == "qcow2" and "can't be grown by a write" in e.now.message
    return e.rule == "failed" and bool(e.now.vm) and is_growth


def striped_status(e):
    """For one object with data, a job copies the three objects of its set."""
    has_job = any(one.step.kind in ("shorten_chain", "mirror", "backup") for one in e.past)
    is_within_sets = e.rule == "space" and e.ours.cost.space <= 3 * e.c.cost.space
    return e.disk["is_striped"] and has_job and is_within_sets


def read_ahead(e):
    """Without the lock only a parent is read ahead."""
    if e.rule != "bytes sent" or e.layout == "layering" and not e.disk["has_parent"]:
        return False
    return excess_traffic(e.c, e.ours, "sent") <= 32 * MIB + e.c.cost.traffic["sent"] / 4


def whole_versions(e: Evidence) -> bool:
    """Each snapshot of a migration's source has at most one version of each object."""
    kinds = [one.step.kind for one in e.ours.outcomes.values()]
    if e.rule not in ("bytes sent", "bytes received") or "rbd_migration" not in kinds:
        return False
    snapshots = e.disk["snapshot"] + kinds[: kinds.index("rbd_migration")].count("rbd_snapshot")
    return bool(excess_traffic(e.c, e.ours, e.rule.removeprefix("bytes ")) <= snapshots * e.size)


def copy_on_read_lock(e):
    """With copy-on-read, each reader of librbd takes the lock: from a VM, and from a dead client."""
    if not e.disk["copy_on_read"] or e.layout == "layering":
        return False
    if e.now.step.arguments.get("action") == "apply" and e.now.vm:
        is_refused = e.rule == "failed" and any(text in e.now.message for text in ("is in use by", FULL_POOL))
        return is_refused or e.rule == "changes data where C refuses"
    return any(one.step.is_kill() for one in e.past) and e.has_more_by_at_most(1, "locks", "dead locks")


def blocklist_checks(e):
    return e.has_logged("blocklisted") * sum(one.failed_requests for one in e.past)


def slow_exit(e):
    """On an overloaded host, an exit waits for a close in the background."""
    return e.now.step.kind == "quit" and e.is_later_by_at_most(60) and e.now.is_overloaded


def tool_status(e):
    has_failed_fsync = bool(re.match("status 1: .*(fsync of|closing) .* failed", e.now.message))
    return e.rule == "failed" and has_fault(e.now, *FAILURES) and has_failed_fsync


def extra(e, *kinds):
    """How many more operations of these kinds our run has."""
    more = e.ours.cost.operations - e.c.cost.operations
    return sum(more[kind] for kind in kinds)


def claims(e):
    """A claim has up to six calls for locks, and three for the token. So has each return of a brick."""
    faults = sum(bool(one.step.fault) or one.step.kind == "gluster_maintenance" for one in e.past)
    calls = extra(e, "lk", "fgetxattr", "fsetxattr")
    return min(calls, 9 * e.c.cost.operations["open"] * (1 + 2 * faults))


def kept_writes(e):
    """A change may bring an fstat or an fsync. After a fault it may be read, and sent once more."""
    changes = e.c.cost.operations["write"] + e.c.cost.operations["zerofill"]
    has_outage = any(has_fault(one, *FAILURES) for one in e.past)
    repeated = has_outage * min(extra(e, "read", "write", "zerofill"), 2 * changes)
    return repeated + min(extra(e, "fsync", "fstat"), changes + e.c.cost.operations["ftruncate"])


def has_failed_child(e, *stalls):
    return any(has_fault(one, *FAILURES, *stalls) or one.step.kind == "replace_child" for one in e.past)


def has_resync(e):
    """Only a member can time out."""
    return has_failed_child(e, *["silent"] * e.has_members())


def operations_of_resync(e):
    """Each copy asks for the block status, reads, and writes. So does each probe."""
    changes = e.c.cost.operations["write"] + e.c.cost.operations["write zeroes"]
    return has_resync(e) * (3 * changes + 3 * e.layout[2] * e.fault_seconds)


def space_of_resync(e):
    """A child that has failed gets the writes that QEMU's driver leaves out."""
    stale = max(sum(map(len, one.wrong.values())) for one in e.c.outcomes.values())
    return has_failed_child(e) and e.is_larger_by_at_most(stale * SECTOR)


def failed_servers(e):
    return {
        server for one in e.past if has_fault(one, *FAILURES) for server in one.step.fault.servers.split()
    }


def no_old_data(e):
    return e.rule in ERRORS and bool(failed_servers(e) and e.theirs.wrong)


def primary_errors(e):
    """QEMU's driver acknowledges a write that only a broken secondary has got."""
    return e.rule in ERRORS and e.layout[0] == "primary" and failed_servers(e) == {"nbd0", "nbd1"}


def is_failed_read_or_write(e):
    """A request of the guest has failed that involves neither a flush nor a block status query. A qcow2
    image or a job may send both for a write."""
    overlays = ("external_snapshot", "shorten_chain", "img_chain", "mirror")
    return (
        e.format == "raw"
        and not any(one.step.kind in overlays for one in e.past)
        and e.now.step.kind in GUEST_STEPS
        and bool(re.match("the guest's (read|write|discard) ", e.now.message))
    )


def all_at_once(e):
    """QEMU's driver asks one child after the other, and has succeeded after the servers' return."""
    fault = e.now.step.fault
    is_outage = has_fault(e.now, *FAILURES) and len(fault.servers.split()) > 1
    if e.rule not in ERRORS or not is_outage or is_failed_read_or_write(e):
        return False
    # An early fault begins before the step's clock.
    return e.theirs.seconds > fault.seconds / 2


def absences(e):
    return sum(one.step.kind == "replace_child" or bool(one.step.fault) for one in e.past)


def member_crash(e):
    """The comparison reads 1 MiB at a time, and precedes reads."""
    kills = sum(one.step.is_kill() for one in e.past)
    return e.has_members() * e.layout[2] * kills * (e.size // MIB + e.c.cost.operations["read"])


def has_space_of_members(e, more=0):
    return e.has_members() and not e.has_logged(YANKED) and e.is_larger_by_at_most(e.layout[2] * MIB + more)


def space_of_chunks(e):
    """A member that returns after a close or a removal gets whole chunks."""
    return e.discard == "ignore" and has_space_of_members(e, min(absences(e), e.layout[2] - 1) * e.size)


def space_of_growth(e):
    """The shrink of a qcow2 image truncates its file, which then grows by a chunk of zeroes."""
    has_shrunk = any(one.step.kind.endswith("resize") and one.step.arguments["mib"] < 0 for one in e.past)
    is_zeroed = has_shrunk and (e.format, e.discard) == ("qcow2", "ignore")
    return is_zeroed and has_space_of_members(e, e.layout[2] * 32 * MIB)


def member_yank(e):
    is_cost = e.rule in ERRORS or e.has_more_by_at_most(e.layout[2] - 1, "pending heals")
    return e.has_members() and e.has_logged_so_far(YANKED) and is_cost


def member_disconnect(e):
    """An operator's command has waited for the timeout, and too few members were not silent."""
    _, threshold, count = e.layout
    return (
        e.has_members()
        and e.rule in ERRORS
        and e.now.step.kind not in GUEST_STEPS
        and has_fault(e.now, "silent", seconds=15)
        and count - len(e.now.step.fault.servers.split()) < threshold
        # An early fault begins before the step's clock.
        and e.now.seconds > 10
    )


def member_voters(e):
    """With a threshold of 1, an earlier step has left a member stale, and all other members have failed."""
    _, threshold, count = e.layout
    replaced = {f"nbd{count - 1}" for one in e.past if one.step.kind == "replace_child"}
    return (
        e.rule in ERRORS
        and threshold == 1
        and has_fault(e.now, *FAILURES)
        and len(e.now.step.fault.servers.split()) < len(replaced | failed_servers(e)) == count
        and e.has_logged_so_far(NO_VOTERS)
    )


def full_pool_discards(e):
    """For each discard of a crowd: a refused copyup, a probe, and a look at the missing object."""
    crowds = [one.step for one in e.past if one.step.kind == "crowd" and has_fault(one, "full")]
    has_discards = sum(step.arguments["kind"] in ("discard", "mixed") for step in crowds)
    return e.disk.get("has_parent", False) * has_discards * 3 * SLOTS


def member_full(e):
    """A full server still takes zeroes and discards, but not the superblock that has to precede them."""
    _, threshold, count = e.layout
    return (
        e.rule in ERRORS
        and has_fault(e.now, "full")
        and count - len(e.now.step.fault.servers.split()) < threshold
        and not e.now.message.startswith("the guest's read ")
        and e.has_logged_so_far(NO_VOTERS)
    )


RBD, GLUSTER, QUORUM, COLO = ("rbd",), ("gluster",), ("quorum",), ("quorum", "replication")
# For each trade: its drivers, and whether it admits a cost other than operations.
COSTS = {
    "read-ahead": (RBD, read_ahead),
    "whole-versions": (RBD, whole_versions),
    "read-lock": (RBD, read_lock),
    "lost-reader": (RBD, lambda e: is_lock_of_lost_vm(e, readers(e))),
    "frozen-reader": (RBD, lambda e: is_blocklisted_for_lock(e, readers(e))),
    "uncached-zeroes": (RBD, uncached_zeroes),
    "snapshot-timeout": (RBD, snapshot_timeout),
    "exit-leaves-lock": (RBD, exit_leaves_lock),
    "second-writer": (RBD + GLUSTER, lambda e: e.rule == "failed" and e.now.is_second_writer),
    "early-blocklist": (RBD, early_blocklist),
    "dead-owner-status": (RBD, dead_owner_status),
    "tool-growth": (RBD, tool_growth),
    "striped-status": (RBD, striped_status),
    "copy-on-read-lock": (RBD, copy_on_read_lock),
    "slow-exit": (GLUSTER, slow_exit),
    "tool-status": (GLUSTER, tool_status),
    "resync": (QUORUM, space_of_resync),
    "no-old-data": (COLO, no_old_data),
    "primary-errors": (COLO, primary_errors),
    "all-at-once": (QUORUM, all_at_once),
    "member-superblocks": (QUORUM, has_space_of_members),
    "member-chunks": (QUORUM, space_of_chunks),
    "member-growth": (QUORUM, space_of_growth),
    "member-yank": (QUORUM, member_yank),
    "member-disconnect": (QUORUM, member_disconnect),
    "member-voters": (QUORUM, member_voters),
    "member-full": (QUORUM, member_full),
}
# For each trade: its drivers, and how many more operations it admits in a run. These numbers add up.
OPERATIONS = {
    "blocklist-checks": (RBD, blocklist_checks),
    "dead-owner-status": (RBD, lambda e: statuses_after_kill(e) * (e.size // OBJECT)),
    # Each second: the lock's owner, the watchers, and the pool's space.
    "full-pool-checks": (RBD, lambda e: e.has_logged(FULL_POOL) * 3 * e.fault_seconds),
    "full-pool-discards": (RBD, full_pool_discards),
    "hole-searches": (GLUSTER, lambda e: min(extra(e, "seek"), 5 * e.c.cost.operations["seek"])),
    "claims": (GLUSTER, claims),
    "kept-writes": (GLUSTER, kept_writes),
    "backing-reads": (GLUSTER, lambda e: e.has_logged("takes no more requests") * extra(e, "read")),
    "stall-fstat": (GLUSTER, lambda e: min(extra(e, "fstat"), 3 * e.fault_seconds)),
    "resync": (QUORUM, operations_of_resync),
    "member-probes": (QUORUM, lambda e: e.has_members() * e.layout[2] * e.ours.cost.seconds),
    # Each connection has an open and a close.
    "member-superblocks": (QUORUM, lambda e: e.has_members() * 10 * e.ours.cost.operations["disconnect"]),
    "member-crash": (QUORUM, member_crash),
    "member-chunks": (QUORUM, lambda e: e.has_members() * has_resync(e) * (3 * absences(e) * e.size // MIB)),
}


def trades_of(scenario, c, ours, finding):
    """The names of the trades that admit a cost of the Run `ours`. Only operations can need several."""
    e = Evidence(scenario, c, ours, finding)
    table = OPERATIONS if finding.rule == "operations" else COSTS
    results = {name: admits(e) for name, (drivers, admits) in table.items() if scenario.driver in drivers}
    names = [name for name, result in results.items() if result]
    if table is COSTS:
        return names[:1]
    return names if excess_operations(c, ours) <= sum(results.values()) else []
