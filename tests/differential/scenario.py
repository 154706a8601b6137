# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes up a scenario from a seed: a disk, and steps with their faults."""

import collections
import random

from content import MIB
from steps import KINDS
from storage import STORAGES

# Below and above the timeouts of the drivers and the libraries: 3, 5, 15, 30, 42 and 60 s.
SECONDS = (1, 1, 2, 8, 8, 20, 20, 20, 38, 70)
# What each scenario chooses from, beside the CHOICES of its storage. A repeated value is more likely.
CHOICES = {
    "format": ("raw", "raw", "qcow2"),
    "cache": ("none", "writeback"),
    "iothread": (False, True),
    "data": ("full", "thin", "thin", "empty"),
    "size": (12 * MIB, 12 * MIB, 96 * MIB),
    "snapshot": (True, True, True, False),
}

# Before a tool, the VM quits, or uses its disk, or stays as it is. A second writer ruins a qcow2 image with
# any driver, and later steps then show little.
QUIT, USE = (
    ("quit", {"how": ("quit",)}),
    ("requests", {"kind": ("write", "write", "read"), "then": ("", "flush")}),
)
PRELUDES = {"raw": (QUIT, USE, USE, None, None), "qcow2": (QUIT, QUIT, QUIT, USE, None)}

# A late fault starts in the middle of its step, and any other fault before the step.
Fault = collections.namedtuple("Fault", "kind servers seconds is_late")


class Step(collections.namedtuple("Step", "number kind arguments fault is_busy", defaults=({}, None, False))):
    """`kind` is a key of steps.KINDS. With `is_busy`, the guest writes during the step."""

    def __str__(self):
        words = [f"{self.number}. {self.kind}", *(f"{key}={value}" for key, value in self.arguments.items())]
        fault = (
            self.fault
            and ", while {1} is {0} for {2} s".format(*self.fault) + " (midway)" * self.fault.is_late
        )
        return " ".join(words) + ", with a busy guest" * self.is_busy + (fault or "")


class Scenario(collections.namedtuple("Scenario", "driver seed disk steps")):
    """`disk` has a value for each key of CHOICES."""

    # Every run ends with these steps, also if it has left out others.
    ENDING = (Step(97, "quit", {"how": "quit"}), Step(98, "read_with_c"), Step(99, "check_with_c"))

    def parts(self):
        """What shrinking can remove: step 4 is "4", its fault "4f", and its busy guest "4b"."""
        return [
            f"{step.number}{suffix}"
            for step in self.steps
            for suffix, is_there in (("", True), ("f", step.fault), ("b", step.is_busy))
            if is_there
        ]

    def only(self, parts):
        return self._replace(
            steps=[
                step._replace(
                    fault=step.fault if f"{step.number}f" in parts else None,
                    is_busy=step.is_busy and f"{step.number}b" in parts,
                )
                for step in self.steps
                if str(step.number) in parts
            ]
        )


def features(driver, disk):
    """Which kinds of steps make sense."""
    if driver == "replication":
        return {driver, "guest"}
    has_snapshots = driver == "rbd" or disk["format"] == "qcow2"
    return {
        driver,
        "guest",
        "management",
        disk["format"],
        *["snapshots"] * has_snapshots,
        *["reopen and resize"] * (driver != "quorum" or disk["format"] == "qcow2"),
    }


def generate(driver, seed):
    """Each scenario uses only some kinds of steps and faults, so these meet each other more often."""
    chance, storage = random.Random(f"{driver} {seed}"), STORAGES[driver]

    def choose(choices):
        return {key: chance.choice(values) for key, values in choices.items()}

    disk = choose(CHOICES | storage.CHOICES)
    if disk["data"] == "full":
        disk["size"] = min(CHOICES["size"])
    kinds = [
        kind
        for kind in KINDS.values()
        if kind.feature in features(driver, disk) and (kind.name == "requests" or chance.random() < 0.6)
    ]
    steps = []
    for kind in chance.choices(kinds, [kind.weight for kind in kinds], k=chance.randint(6, 12)):
        if kind.is_tool and (prelude := chance.choice(PRELUDES[disk["format"]])):
            steps.append(Step(len(steps) + 1, prelude[0], choose(KINDS[prelude[0]].choices | prelude[1])))
        is_busy = kind.allows_busy and chance.random() < 0.3
        steps.append(Step(len(steps) + 1, kind.name, choose(kind.choices), is_busy=is_busy))
        # Later steps would only write to a local overlay.
        if kind.name in ("external_snapshot", "shorten_chain", "img_chain") and chance.random() < 0.7:
            arguments = steps[-1].arguments
            if (arguments["is_local"] or not storage.CREATES) and "commit" not in arguments.values():
                break
    # A longer step meets more faults.
    lengths = [1 + KINDS[step.kind].has_middle for step in steps]
    for index in chance.choices(range(len(steps)), lengths, k=chance.choice((0, 1, 2, 2, 3))):
        kind = KINDS[steps[index].kind]
        faults = storage.faults(disk) + [("frozen", "vm")] * 3 * kind.is_tool
        fault = Fault(
            *chance.choice(faults), chance.choice(SECONDS), kind.has_middle and chance.random() < 0.6
        )
        if (
            driver == "gluster"
            and kind.feature != "guest"
            and fault.kind in ("reset", "crashed", "down", "full")
        ):
            # QEMU's driver sleeps for 10 s at each close, and would sleep through a shorter fault.
            fault = fault._replace(seconds=max(fault.seconds, 38))
        steps[index] = steps[index]._replace(fault=fault)
    return Scenario(driver, seed, disk, [*steps, Step(96, "read_back")])
