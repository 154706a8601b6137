# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides whether one run of a scenario is worse than the run with QEMU's drivers."""

import collections
import dataclasses
import enum

from content import MIB

FACTOR = 1.3
# What may be added to FACTOR times the figure of QEMU's drivers. SECONDS is for a step, the others for a run.
SECONDS, OPERATIONS, SPACE = 15, 100, 4 * MIB


class Status(enum.IntEnum):
    """How a step has ended, from best to worst."""

    OK = 0
    # A guest request has failed, and has succeeded when the guest repeated it.
    RETRIED = 1
    FAILED = 2
    # The step has failed, and the VM can't continue.
    FATAL = 3
    BLOCKED = 4
    CRASHED = 5
    # A process with QEMU's driver has crashed, as its gluster driver often does. The run ends there.
    VOID = 6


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
    # The name of the VM at the start of the step.
    vm: str = None
    # At the start of the step, the guest has just read, and has not written yet.
    has_fresh_reader: bool = False
    # How often a guest request has failed, retries included.
    failed_requests: int = 0
    # For each image with wrong data, a description.
    wrong: dict = dataclasses.field(default_factory=dict)


# `operations` is a Counter, by the type of the request. `space` is in bytes.
Cost = collections.namedtuple("Cost", "operations space")


class Run(collections.namedtuple("Run", "outcomes cost commands")):
    """`outcomes` are by the number of the step. `cost` is None if the run has left out steps."""

    def is_void(self):
        return any(one.status == Status.VOID for one in self.outcomes.values())


class Finding(collections.namedtuple("Finding", "rule step detail")):
    """`step` is None for a cost."""

    def key(self):
        """What stays the same while the scenario shrinks."""
        return self.rule, self.step and self.step.number


def verdict(c, ours):
    """Yields each way in which the Run `ours` is worse than the Run `c`."""
    for number, our in ours.outcomes.items():
        if not (their := c.outcomes.get(number)) or our.status == Status.VOID:
            continue
        if their.is_corrupt and our.status < Status.BLOCKED:
            continue
        if their.status < Status.FAILED:
            for image in sorted(our.wrong.keys() - their.wrong.keys()):
                yield Finding("wrong data", our.step, f"{image}: {our.wrong[image]}")
        if our.status > their.status:
            yield Finding(
                our.status.name.lower(), our.step, f"{our.message} (C: {their.status.name.lower()})"
            )
        elif our.status == their.status and our.seconds > FACTOR * their.seconds + SECONDS:
            yield Finding("slow", our.step, f"{our.seconds:.0f} s, C: {their.seconds:.0f} s")
        if their.is_refusal and our.changes_data and not their.changes_data:
            yield Finding("changes data where C refuses", our.step, f"C: {their.message}")
    if c.cost and ours.cost:
        if excess_operations(c, ours) > 0:
            yield Finding("operations", None, f"{dict(ours.cost.operations)}, C: {dict(c.cost.operations)}")
        if ours.cost.space > FACTOR * c.cost.space + SPACE:
            yield Finding("space", None, f"{ours.cost.space} bytes, C: {c.cost.space}")


def excess_operations(c, ours):
    return ours.cost.operations.total() - FACTOR * c.cost.operations.total() - OPERATIONS
