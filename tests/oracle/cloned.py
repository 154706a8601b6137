# SPDX-License-Identifier: GPL-2.0-or-later
"""What is different with clones: the images that they come from, and `rbd flatten`."""

import json
from dataclasses import dataclass

import protocol
from checks import Difference
from generator import UNITS, Combo, Generator, combos
from model import Disk, Layout

# How many images a clone's data may come from. A long chain takes its time, and so is rare.
DEPTHS, WEIGHTS, SHORT = (1, 2, 4, 17), (8, 6, 3, 1), (1, 2)
FLATTEN = 0.002
SNAPSHOT = "base"


@dataclass
class Parent:
    """An image with a snapshot that has clones."""

    name: str
    combo: Combo
    clone_format: int
    in_trash: bool = False


class Cloned:
    """Another part of a Trial. `setup.clones` says whether its images are clones."""

    def _prepare_clones(self):
        self.cloned = self.setup.clones and self.combo.form == 2
        self.parents = []
        self.flattened = False
        if self.cloned:
            # The rbd tool alone makes clones.
            self.by_drivers = False

    def _make_images(self, names):
        """The trial's own images: clones of the same snapshot, at the end of a chain."""
        depth = self.random.choice(SHORT) if self.setup.quick else self.random.choices(DEPTHS, WEIGHTS)[0]
        model = None
        for level in range(depth):
            model = self._make_parent(level, model)
        for name in names:
            self._clone(self.combo, name, self.layout)
        self._hide_parent()
        self.model = model.copy()

    def _make_parent(self, level, below):
        """One more image of the chain, with changes of its own, and the snapshot for the next one. Returns
        what that has."""
        combo = self.random.choice(
            [one for one in combos() if one.form == 2 and one.order <= self.combo.order]
        )
        layout = Layout(combo.order, *(self.random.choice(UNITS[combo.order]) if combo.striped else ()))
        generator = Generator(self.random, combo, layout)
        name = f"{self.setup.run}-{self.combo.name}-{self.kind}-parent{level}"
        if below is None:
            model = Disk(generator.first_size(self.combo))
            self.setup.create(combo, name, model.size, layout)
        else:
            model = below.copy()
            self._clone(combo, name, layout)
            self._hide_parent()
        # Format 1 of clones finds its parents in the same namespace only.
        clone_format = 2 if combo.namespace != self.combo.namespace else self.random.choice((1, 2))
        self.parents.append(Parent(name, combo, clone_format))
        worker = self.random.choice(self.sides[:1] if self.setup.optimized else self.sides).worker
        ret, text = worker.open(self.address(name, combo=combo), protocol.WRITABLE)
        if ret < 0:
            raise Difference(f"{worker.name} can't open {name}: {text}")
        if self.random.random() < 0.4:
            size = max(1 << 20, generator.new_size(model.size))
            self._done(worker, name, f"truncate to {size}", worker.call(protocol.TRUNCATE, size))
            model.truncate(size)
        for _ in range(self.random.randrange(4, 20)):
            part = generator.request(
                self.random.choices(("write", "zeroes", "discard"), (8, 2, 2))[0], model.size, False
            )
            self._done(worker, name, part, worker.call(*part.order()))
            self._apply(model, part, layout)
        worker.close()
        snapshot = f"{self.setup.spec(combo, name)}@{SNAPSHOT}"
        self.setup.tool("snap", "create", snapshot, "--no-progress")
        if clone_format == 1:
            self.setup.tool("snap", "protect", snapshot)
        # Nobody may see what the parent becomes later.
        if self.random.random() < 0.5 and model.size != 1 << 20:
            self.setup.tool(
                "resize", self.setup.spec(combo, name), "-s", "1M", "--allow-shrink", "--no-progress"
            )
        return model

    @staticmethod
    def _done(worker, name, what, answer):
        ret, _, text = answer
        if ret < 0:
            raise Difference(
                f"{worker.name}: {what} of {name} gives {protocol.name_of(ret)}: "
                f"{text.decode(errors='replace')}"
            )

    def _clone(self, combo, name, layout):
        parent = self.parents[-1]
        if combo.namespace != parent.combo.namespace and parent.clone_format == 1:
            self.setup.tool("snap", "unprotect", f"{self.setup.spec(parent.combo, parent.name)}@{SNAPSHOT}")
            parent.clone_format = 2
        self.setup.create(
            combo,
            name,
            None,
            layout,
            f"{self.setup.spec(parent.combo, parent.name)}@{SNAPSHOT}",
            parent.clone_format,
            self.setup.journal_options(self.random),
        )

    def _hide_parent(self):
        """Removes the parent's snapshot now and then: it stays in the trash for its clones."""
        parent = self.parents[-1]
        if parent.clone_format == 2 and self.random.random() < 0.4:
            self.setup.tool(
                "snap", "rm", f"{self.setup.spec(parent.combo, parent.name)}@{SNAPSHOT}", "--no-progress"
            )
            parent.in_trash = True

    def _librbd_fails_to_flatten(self):
        """With an overlap of 0 librbd leaves the parent in the header: twins differ then, and the snapshots
        can't be opened if the parent goes from the trash."""
        if self.kind != "twins" and not (self.snapshots and self.parents[-1].in_trash):
            return False
        info = json.loads(
            self.setup.tool("info", self.setup.spec(self.combo, self.images[0].name), "--format", "json")
        )
        return not info.get("parent", {}).get("overlap")

    def _flatten(self):
        """`rbd flatten` copies all that the images still take from their parents, while they are in use."""
        if self._librbd_fails_to_flatten():
            return
        self.log.append((self.steps, "rbd", self.generator.step("flatten")))
        for side in self._active():
            # The owner of the lock does the work.
            self._take_lock(side)
        self._settle()
        for image in self.images:
            self.setup.tool("flatten", self.setup.spec(self.combo, image.name), "--no-progress")
        self.flattened = True
        # Since Ceph 18.2.5 librbd marks objects as changed that exist already.
        self.overstated_by_librbd.add(None)
        self.dirty |= set(range(self.layout.object_count(self.model.size)))

    def _differ_in_size(self, ours, c, model):
        """Whether objects of twins differ by more than zeroes that librbd has copied up from a parent's
        parent."""
        if self.encryption:
            ours, c = self._without_cut(ours, c, model)
        if ours.keys() != c.keys():
            return True
        for number in [number for number in ours if ours[number] != c[number]]:
            low, high = sorted((ours[number], c[number]))
            at = 0
            for offset, length in self.layout.pieces(number, model.size):
                begin, end = max(low - at, 0), min(high - at, length)
                if len(self.parents) < 2 or begin < end and any(model.read(offset + begin, end - begin)):
                    return True
                at += length
        return False

    def _check_children(self):
        """The parent knows its clones."""
        if not self.cloned or self.flattened:
            return
        parent = self.parents[-1]
        found = json.loads(
            self.setup.tool(
                "children", "--all", self.setup.spec(parent.combo, parent.name), "--format", "json"
            )
        )
        if sorted(one["image"] for one in found) != sorted(image.name for image in self.images):
            raise Difference(f"{parent.name}: its clones are {found}")

    def _remove_parents(self):
        for parent in reversed(self.parents):
            if parent.clone_format == 1:
                self.setup.tool(
                    "snap", "unprotect", f"{self.setup.spec(parent.combo, parent.name)}@{SNAPSHOT}"
                )
            self.setup.remove(parent.combo, parent.name)
