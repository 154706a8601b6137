# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes up a scenario from a seed: a disk, and steps with their faults."""

import collections
import random

from content import MIB
from steps import KINDS
from storage import DOUBLE_FAULTS, FAILURES, LARGE, POOL_LOSSES, STORAGES
from vm import DEPTH

# Below and above the timeouts of the drivers and the libraries: 3, 5, 15, 30, 42 and 60 s.
SECONDS = (1, 1, 2, 8, 8, 20, 20, 20, 38, 70)
# What each scenario chooses from, beside the CHOICES of its storage. A repeated value is more likely.
CHOICES = {
    "format": ("raw", "raw", "qcow2"),
    "cache": ("none", "writeback"),
    "iothread": (False, True),
    "data": ("full", "thin", "thin", "empty"),
    "size": (12 * MIB, 12 * MIB, 96 * MIB, LARGE),
    "snapshot": (True, True, True, False),
}

# Before a tool, the VM quits, or uses its disk, or stays as it is. A second writer ruins a qcow2 image with
# any driver, and later steps then show little.
QUIT, USE = (
    ("quit", {"how": ("quit",)}),
    ("requests", {"kind": ("write", "write", "read"), "then": ("", "flush")}),
)
PRELUDES = {"raw": (QUIT, USE, USE, None, None), "qcow2": (QUIT, QUIT, QUIT, USE, None)}

# Concurrent requests that change the disk.
BURST = {
    "kind": ("mixed", "mixed", "zero", "unmap", "write", "discard"),
    "depth": (DEPTH,),
    "then": ("", "flush"),
}

# The work that meets full storage and a second fault. A second writer would ruin a qcow2 image.
READERS, WRITERS = ("img_inspect", "img_copy", "img_copy"), ("img_write", "img_snapshot", "img_resize")
BESIDE = {"qcow2": (*READERS, "migrate", "requests"), "raw": (*READERS, *WRITERS, "migrate", "requests")}

# The work that meets the loss of a pool. A copy has to outlive that pool.
READING = (
    ("read_back", {}),
    ("requests", {"kind": ("read", "mixed"), "then": ("", "flush")}),
    ("mirror", {"is_local": (True,)}),
    ("backup", {"is_local": (True,)}),
)

# `start` is "early" (a second or two before its step), "before" or "midway".
Fault = collections.namedtuple("Fault", "kind servers seconds start")


class Step(collections.namedtuple("Step", "number kind arguments fault is_busy", defaults=({}, None, False))):
    """`kind` is a key of steps.KINDS. With `is_busy`, the guest writes during the step."""

    def has_fault(self):
        """A restart of the servers counts, too."""
        return bool(self.fault) or "restart" in self.arguments.values()

    def is_kill(self):
        return self.kind == "kill" or "SIGKILL" in self.arguments.values()

    def __str__(self):
        words = [f"{self.number}. {self.kind}", *(f"{key}={value}" for key, value in self.arguments.items())]
        fault = self.fault and ", while {1} is {0} for {2} s ({3})".format(*self.fault)
        return " ".join(words) + ", with a busy guest" * self.is_busy + (fault or "")


INSPECT = Step(0, "inspect")


class Scenario(collections.namedtuple("Scenario", "driver seed disk steps")):
    """`disk` has a value for each key of CHOICES. For `beside_c` see Generator.full_storage, and for
    `has_data_pool` Generator.lost_pool. `pool` is the kind of pool for the data of rbd images."""

    # Every run ends with these steps, also if it has left out others.
    ENDING = (
        Step(96, "quit", {"how": "quit"}),
        Step(97, "inspect"),
        Step(98, "read_with_c"),
        Step(99, "check_with_c"),
    )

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


class Generator:
    """Each scenario uses only some kinds of steps and some of their arguments (swarm testing), so that rare
    combinations repeat."""

    def __init__(self, driver, seed):
        self._driver, self._storage, self.steps = driver, STORAGES[driver], []
        self._chance = chance = random.Random(f"{driver} {seed}")
        self.disk = disk = self._choose(CHOICES | self._storage.CHOICES)
        disk |= self._storage.restrict(disk)
        if disk["data"] == "full":
            disk["size"] = min(CHOICES["size"])
        share = chance.choice((0.15, 0.3, 0.6))
        self._kinds = [
            kind._replace(choices={key: self._some(values) for key, values in kind.choices.items()})
            for kind in KINDS.values()
            if kind.weight
            and kind.feature in features(driver, disk)
            and (kind.name == "requests" or chance.random() < share)
        ]

    def _some(self, values):
        return self._chance.sample(values, self._chance.randint(1, len(values)))

    def _choose(self, choices):
        return {key: self._chance.choice(values) for key, values in choices.items()}

    def _step(self, name, **choices):
        return Step(0, name, self._choose(KINDS[name].choices | choices))

    def _work(self, kinds, count):
        """Steps without faults. There may be fewer, and tools have a prelude."""
        chance, steps = self._chance, []
        for kind in chance.choices(kinds, [kind.weight for kind in kinds], k=count):
            # A second writer takes the members away from the VM.
            preludes = (QUIT,) if self.disk.get("members") else PRELUDES[self.disk["format"]]
            if kind.is_tool and (prelude := chance.choice(preludes)):
                steps.append(self._step(prelude[0], **prelude[1]))
            step = self._step(kind.name, **kind.choices)
            steps.append(step._replace(is_busy=kind.allows_busy and chance.random() < 0.3))
            # Later steps would only write to a local overlay.
            if kind.name in ("external_snapshot", "shorten_chain", "img_chain") and chance.random() < 0.7:
                is_local = step.arguments["is_local"] or not self._storage.creates(self.disk)
                if is_local and "commit" not in step.arguments.values():
                    break
        return steps

    def _fault(self, step, name=None, spared=None):
        """A fault for a step. If possible, it has this `name`, and other servers than the `spared` ones."""
        chance, kind = self._chance, KINDS[step.kind]
        faults = self._storage.faults(self.disk) + [("frozen", "vm")] * 3 * kind.is_tool
        others = [one for one in faults if one[0] == name and one[1] != spared]
        # In a history, most work begins when the clients have noticed the fault.
        starts = {"early": 4 if name else 1, "before": 1, "midway": 2 * kind.has_middle}
        (start,) = chance.choices(list(starts), starts.values())
        fault = Fault(*chance.choice(others or faults), chance.choice(SECONDS), start)
        if self._driver == "gluster" and kind.feature != "guest" and fault.kind in FAILURES:
            # QEMU's driver sleeps for 10 s at each close, and would sleep through a shorter fault.
            fault = fault._replace(seconds=max(fault.seconds, 38))
        return fault

    def _add(self, *steps):
        for step in steps:
            self.steps.append(step._replace(number=len(self.steps) + 1))
            if self._storage.needs_heal(self.disk) and step.has_fault():
                self._add(INSPECT)

    def walk(self):
        """Any steps, with up to three faults anywhere."""
        steps = self._work(self._kinds, self._chance.randint(6, 12))
        # A longer step meets more faults.
        lengths = [1 + KINDS[step.kind].has_middle for step in steps]
        for index in self._chance.choices(range(len(steps)), lengths, k=self._chance.choice((0, 1, 2, 2, 3))):
            steps[index] = steps[index]._replace(fault=self._fault(steps[index]))
        self._add(*steps)

    def history(self):
        """Some work meets a fault, or follows a kill. After the recovery, the same work is done again. Then
        the next server may fail in the same way."""
        chance, servers = self._chance, None
        kinds = [kind for kind in self._kinds if kind.feature != "guest"] or self._kinds
        operation, burst = self._work(kinds, chance.randint(1, 2)), [self._step("requests", **BURST)]
        work = chance.choice((operation, burst, operation + burst))
        event = chance.choice(self._storage.EVENTS)
        for _ in range(chance.choice((1, 1, 2))):
            if event == "kill":
                self._add(self._step("kill"), *work)
            else:
                fault = self._fault(work[-1], event, servers)
                self._add(*work[:-1], work[-1]._replace(fault=fault))
                servers = fault.servers
            self._add(*[INSPECT] * (self.steps[-1].kind != "inspect"))
            # Zeroes and discards need data to change.
            self._add(self._step("requests", kind=("write",), then=("", "flush")), *work, INSPECT)

    def full_storage(self):
        """Some work meets full storage and a second fault, beside a VM that has written. In the mixed run
        that VM has QEMU's driver, and the other processes have ours."""
        chance, self.disk["beside_c"] = self._chance, True
        servers = dict(self._storage.faults(self.disk))["full"]
        possible = features(self._driver, self.disk)
        names = [name for name in BESIDE[self.disk["format"]] if KINDS[name].feature in possible]
        write = self._step("requests", kind=("write",), then=("", "flush"))
        for name in chance.choices(names, k=2):
            # A guest notices a reset only with requests in flight.
            kind = DOUBLE_FAULTS[name == "requests" or chance.random() < 0.25]
            seconds = 38 if self._driver == "gluster" else chance.choice((2, 8, 20))
            step = self._step(name, **BURST) if name == "requests" else self._step(name)
            self._add(write, step._replace(fault=Fault(kind, servers, seconds, "before")), write, INSPECT)

    def lost_pool(self):
        """Under a running VM a pool is deleted, or gets the flag eio: the image's pool, or the data pool of
        the image or of its parent."""
        chance = self._chance
        self.disk["has_data_pool"] = chance.random() < 0.5
        pool = chance.choice(("rbd", "data", "data")) if self.disk["has_data_pool"] else "rbd"
        first, *later = (self._step(name, **choices) for name, choices in chance.sample(READING, 3))
        start = chance.choice(("before", "midway")) if KINDS[first.kind].has_middle else "before"
        self._add(
            self._step("requests", kind=("write",), then=("", "flush")),
            first._replace(fault=Fault(*chance.choices(POOL_LOSSES, (3, 1)), pool, 2, start)),
            *later,
            self._step("requests", **BURST),
        )

    def crowds(self):
        """Little else than crowds, so that their costs stand out. One of four scenarios has a short fault."""
        chance = self._chance
        # The first flush turns the cache on.
        self._add(*[self._step("flush")] * chance.choice((0, 1, 1)))
        steps = [self._step("crowd") for _ in range(chance.randint(2, 4))]
        if chance.random() < 0.25:
            index = chance.randrange(len(steps))
            fault = self._fault(steps[index], chance.choice(("full", "any")))
            steps[index] = steps[index]._replace(fault=fault._replace(seconds=min(fault.seconds, 8)))
        if chance.random() < 0.25:
            steps.insert(1, self._step("rbd_snapshot", action=("create",), is_valid=(True,)))
        self._add(*steps)

    def small_writes(self):
        """A guest writes single sectors, and reuses what it has trimmed. The image gets snapshots, and is
        migrated."""
        chance, self.disk["format"] = self._chance, "raw"
        snapshot = self._step("rbd_snapshot", action=("create",), is_valid=(True,))

        def work():
            names = chance.choices(("sectors", "reuse", "crowd"), (3, 3, 1), k=chance.randint(1, 3))
            return [self._step(name) for name in names]

        self._add(*[self._step("flush")] * chance.choice((0, 1, 1)))
        for _ in range(chance.randint(1, 4)):
            self._add(*work(), self._step("flush"), snapshot)
        self._add(*work())
        if chance.random() < 0.7:
            self._add(self._step("rbd_migration", stage=("prepare",)), *work())
            self._add(self._step("rbd_migration", stage=("execute",)), *work())


def generate(driver, seed, pool="replicated"):
    generator = Generator(driver, seed)
    if driver == "rbd":
        generator.disk["pool"] = pool
    if seed % 8 == 5 and driver in ("rbd", "gluster"):
        generator.full_storage()
    elif seed % 16 == 9 and driver == "rbd":
        generator.lost_pool()
    elif seed % 8 in (0, 6, 7) and driver == "rbd":
        generator.small_writes()
    elif seed % 2 == 0 and driver == "rbd":
        generator.crowds()
    elif seed % 3:
        generator.history()
    else:
        generator.walk()
    return Scenario(driver, seed, generator.disk, [*generator.steps, Step(95, "read_back")])
