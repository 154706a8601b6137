# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides whether one run of a scenario is worse than the runs with QEMU's drivers."""

import collections
import dataclasses
import enum
import itertools

from content import MIB, SECTOR

FACTOR = 1.3
# What may be added to FACTOR times the figure of QEMU's drivers. SECONDS is for a step, the others for a run.
SECONDS, OPERATIONS, SPACE, TRAFFIC = 15, 100, 4 * MIB, 4 * MIB
WATCH = 30
# The last steps of each run, which read and check the final image.
FINAL_READS = ("read_with_c", "check_with_c")


class Status(enum.IntEnum):
    """How a step has ended, from best to worst."""

    OK = 0
    # A guest request has failed, and has succeeded when the guest repeated it.
    RETRIED = 1
    FAILED = 2
    # The step has failed, and the VM can't continue.
    FATAL = 3
    BLOCKED = 4
    # A process with QEMU's driver has crashed, as its gluster driver often does. The run ends there.
    VOID = 5
    # A process with our drivers has crashed, or has panicked.
    CRASHED = 6


@dataclasses.dataclass
class Outcome:
    """What one step has done."""

    step: object
    status: Status = Status.OK
    message: str = ""
    seconds: float = 0
    # The step has failed, although no fault and no missing feature explains that.
    is_refusal: bool = False
    changes_data: bool = False
    # A second writer has changed the qcow2 image of a running VM in an earlier step. With any driver, data
    # and errors then depend on what the VM has cached, and so on timing.
    is_corrupt: bool = False
    # A pool was deleted, or has had the flag eio. QEMU's driver then reports success for writes that it has
    # lost, so costs can't be compared.
    has_lost_pool: bool = False
    # A mixed run has started no process with our drivers yet. So they are not to blame for this step.
    is_only_c: bool = False
    # QEMU's driver misreads this disk, so its wrong data excuses none.
    is_misread: bool = False
    # The name of the VM at the start of the step.
    vm: str = None
    # At the start of the step, the guest has not written since it got its disk, or since the last tool. With
    # QEMU's rbd driver its VM may then lack the lock.
    has_reader: bool = False
    # A tool that would have changed the image of the VM was refused as a second writer.
    is_second_writer: bool = False
    # The step has killed a client of Ceph. The first step that needs its lock waits up to WATCH seconds.
    leaves_watch: bool = False
    # At the end of the step, the host's load averages of one and five minutes exceed its number of CPUs.
    is_overloaded: bool = False
    # How often a guest request has failed, retries included.
    failed_requests: int = 0
    # For each image or replica with wrong data, the set of the wrong sectors.
    wrong: dict = dataclasses.field(default_factory=dict)
    # What an inspection has found on the servers, such as "locks". More is worse.
    left: collections.Counter = dataclasses.field(default_factory=collections.Counter)

    def worsen(self, status, message=""):
        if status > self.status:
            self.status, self.message = status, message


# `operations` is a Counter, by the type of the request. `space` is in bytes. `seconds` is the run's time.
# `traffic` is as in Storage.traffic.
Cost = collections.namedtuple("Cost", "operations space seconds traffic")


class Run(collections.namedtuple("Run", "outcomes cost commands")):
    """`outcomes` are by the number of the step. `cost` is None if the run has left out steps."""

    def is_void(self):
        return any(one.status == Status.VOID for one in self.outcomes.values())


class Finding(collections.namedtuple("Finding", "rule step detail")):
    """`step` is None for a cost."""

    def key(self):
        """What stays the same while the scenario shrinks."""
        return self.rule, self.step and self.step.number


def is_damaged(outcome):
    """Whether the final image is corrupt, doesn't open, or makes QEMU's driver crash."""
    return outcome.step.kind in FINAL_READS and outcome.status in (Status.FAILED, Status.VOID)


def faults(judges, ours):
    """Yields the crashes of the Run `ours`, and the hangs, wrong data and damaged final images that none of
    the Runs `judges` has.

    One such finding fails the test, and no exception applies.
    """
    has_refused = False
    for number, our in ours.outcomes.items():
        has_refused |= our.is_second_writer
        if our.is_only_c:
            continue
        theirs = [c.outcomes[number] for c in judges if number in c.outcomes]
        if our.status == Status.CRASHED:
            yield Finding("crashed", our.step, our.message)
        if our.status == Status.BLOCKED and all(their.status != Status.BLOCKED for their in theirs):
            yield Finding("blocked", our.step, our.message)
        if our.is_corrupt and any(their.is_corrupt for their in theirs):
            continue
        if has_refused:
            # The damage of a second writer excuses none in a run that has refused it.
            theirs = [their for their in theirs if not their.is_corrupt]
        if is_damaged(our) and not any(map(is_damaged, theirs)):
            yield Finding("damaged image", our.step, our.message)
        for image, wrong in sorted(our.wrong.items()):
            excused = () if our.is_misread else [their.wrong.get(image, ()) for their in theirs]
            if wrong := wrong.difference(*excused):
                detail = f"{image}: {len(wrong)} sectors, from byte {min(wrong) * SECTOR}"
                yield Finding("wrong data", our.step, detail)


def errors(judges, ours):
    """Yields the errors of the Run `ours` before the scenario's first fault that none of the Runs `judges`
    has. No outage explains them, so they need no repetition: a race may be rare."""
    steps = (one.step for one in ours.outcomes.values())
    calm = {step.number for step in itertools.takewhile(lambda step: not step.has_fault(), steps)}
    for finding in costs(judges[0], ours):
        if finding.rule in ("retried", "failed", "fatal") and (number := finding.step.number) in calm:
            theirs = [c.outcomes[number] for c in judges if number in c.outcomes]
            if all(their.status < ours.outcomes[number].status for their in theirs):
                yield finding


def costs(c, ours):
    """Yields each other way in which the Run `ours` is worse than the Run `c`. These depend on timing."""
    # The seconds that `ours` has gained since a kill. QEMU's driver may have needed the lock earlier.
    lead = None
    for number, our in ours.outcomes.items():
        their = c.outcomes.get(number)
        if not their or their.is_corrupt or max(our.status, their.status) >= Status.BLOCKED:
            continue
        if their.has_lost_pool:
            return
        allowed = FACTOR * their.seconds + SECONDS + min(max(lead or 0, 0), WATCH)
        lead = 0 if our.leaves_watch else None if lead is None else lead + their.seconds - our.seconds
        if our.is_only_c:
            continue
        if our.status > their.status:
            yield Finding(
                our.status.name.lower(), our.step, f"{our.message} (C: {their.status.name.lower()})"
            )
        elif our.status == their.status and our.seconds > allowed:
            yield Finding("slow", our.step, f"{our.seconds:.0f} s, C: {their.seconds:.0f} s")
        if their.is_refusal and our.changes_data and not their.changes_data:
            yield Finding("changes data where C refuses", our.step, f"C: {their.message}")
        for name in our.left - their.left:
            yield Finding(name, our.step, f"{our.left[name]}, C: {their.left[name]}")
    if c.cost and ours.cost and not all(one.is_only_c for one in ours.outcomes.values()):
        if excess_operations(c, ours) > 0:
            yield Finding("operations", None, f"{dict(ours.cost.operations)}, C: {dict(c.cost.operations)}")
        if ours.cost.space > FACTOR * c.cost.space + SPACE:
            yield Finding("space", None, f"{ours.cost.space} bytes, C: {c.cost.space}")
        for way, count in ours.cost.traffic.items():
            if excess_traffic(c, ours, way) > 0:
                yield Finding(f"bytes {way}", None, f"{count}, C: {c.cost.traffic[way]}")


def excess_traffic(c, ours, way):
    return ours.cost.traffic[way] - FACTOR * c.cost.traffic[way] - TRAFFIC


def excess_operations(c, ours):
    return ours.cost.operations.total() - FACTOR * c.cost.operations.total() - OPERATIONS
