# SPDX-License-Identifier: GPL-2.0-or-later
"""What is different with images that have the exclusive lock and the object map: the maps, clients that are
killed, and the rbd tool."""

import json
import os
import subprocess
import time

import protocol
from checks import ROOM, Difference

# How often, of all steps, a client is killed, and the tool changes the image.
KILL, TOOL = 0.004, 0.005
# How often our driver opens the image again, and owns the lock without a write.
BOOT = 0.015
ABSENT, EXISTS, PENDING, CLEAN = range(4)
# Flags of an image, or of a snapshot.
MAP_INVALID, DIFF_INVALID = 1, 2


class Locked:
    """Another half of a Trial. `locked` says whether the image has a lock and a map at all."""

    def _prepare(self):
        self.locked = self.combo.form == 2 and "object-map" in self.setup.features
        # A client was killed: the map may call objects there that are not, also when librbd has made it anew.
        self.vague = False
        # Objects that were zeroed or discarded beside a rebuild. An invalid map can't show that an object is
        # missing, so they were marked.
        self.marked_in_rebuild = set()
        # And librbd has not made it anew since. Until then it may be marked as invalid: whoever takes the
        # lock from one that was killed in a resize may not know the new size yet, and takes the map for too
        # short.
        self.broken = False
        # Maps of twins (None: of the image as it is) in which ours may say "exists" where librbd's says
        # "exists unchanged".
        self.overstated = set()
        # Maps of twins in which librbd's may say "exists" where ours says "exists unchanged".
        self.overstated_by_librbd = set()
        # Maps that librbd has copied for a rollback, or that come from such a one: those may call unchanged
        # what has changed.
        self.copied = set()
        self.kills = self.tools = self.boots = 0
        # Operations of the tool beside writes, and how many of them a kill has ended in the middle.
        self.maintained = self.interrupted = 0
        # How many lines about errors of the maps were looked at.
        self.known_errors = {}

    def _extra(self):
        """Instead of a usual step, now and then; whether it was done."""
        if not self.locked or self.kind != "turns" or self._will_abort():
            return False
        chance = self.random.random()
        # Only a kill leaves entries to replay.
        kill = KILL * (3 if self.setup.journal else 1)
        if chance < kill and not self._must_stay_ours():
            self._kill()
        elif chance < kill + TOOL:
            self._tool()
        elif chance < kill + TOOL + self.setup.maintenance and self.turn == 0 and self.model.size:
            self._maintain()
        elif (
            chance > 1 - BOOT and self.model.size and not self._must_stay_ours() and not self._needs_source()
        ):
            self._boot()
        else:
            return False
        self.steps += 1
        return True

    # --- maps ---

    def _compare_maps(self, everything):
        """The maps must say of every object what is true, and the twins' ones be the same."""
        if not self.locked:
            return
        self._settle()
        self._correct_copied_maps()
        headers = [image.header() for image in self.images]
        before = None
        # The oldest first.
        for name, model in [*self.snapshots.items(), (None, self.model)]:
            older, before = before, model
            if not everything and name is not None and self.random.random() < 0.5:
                continue
            count = self.layout.object_count(model.size)
            found = []
            for image, (header, numbers), side in zip(self.images, headers, self.sides):
                what = f"{image.name}: map of {name or 'the image'}"
                invalid = header["snapshots"][name][3] if name is not None else header["flags"]
                if invalid and not self.broken:
                    raise Difference(f"{what}: marked as invalid, and nobody was killed")
                states = image.object_map(numbers[name] if name is not None else None)
                objects = (
                    image.sizes_at(numbers[name], count) if name is not None else image.sizes(range(count))
                )
                if not invalid & MAP_INVALID:
                    self._check_map(what, states, objects, count)
                if not invalid & DIFF_INVALID and (
                    name not in self.copied or self.kind == "twins" and side is self.sides[0]
                ):
                    self._check_unchanged(what, states, older, model, count)
                found.append(states)
            if len(found) > 1 and found[0] != found[1]:
                self._compare_twins(name, *found)

    def _check_map(self, what, states, objects, count):
        if states is None:
            raise Difference(f"{what}: it is not there")
        if len(states) != count and not (self.vague and len(states) > count):
            raise Difference(f"{what}: it has {len(states)} objects, not {count}")
        for number in range(count):
            state, there = states[number], number in objects
            may_overstate = self.vague or number in self.marked_in_rebuild
            if (
                there
                and state not in ((EXISTS, CLEAN, PENDING) if self.vague else (EXISTS, CLEAN))
                or not there
                and state != ABSENT
                and not may_overstate
            ):
                raise Difference(
                    f"{what}: state {state} for object {number}, which is "
                    f"{'there' if there else 'not there'} (object {number})"
                )

    def _check_unchanged(self, what, states, older, model, count):
        """What has not changed since the snapshot before must be what that one has."""
        for number in range(count):
            if states[number] == CLEAN and (
                older is None
                or any(
                    older.read(at, length) != model.read(at, length)
                    for at, length in self.layout.pieces(number, model.size)
                )
            ):
                raise Difference(
                    f"{what}: object {number} has changed since the snapshot before, but is marked as "
                    f"unchanged (object {number})"
                )

    def _compare_twins(self, name, ours, c):
        different = [(number, a, b) for number, (a, b) in enumerate(zip(ours, c)) if a != b]
        model = self.model if name is None else self.snapshots[name]
        different = [
            one
            for one in different
            if not self._is_cut(one[0], model) or one[0] in model.cut and one[1] != ABSENT
        ]
        if name in self.overstated:
            different = [one for one in different if one[1:] != (EXISTS, CLEAN)]
        if name in self.overstated_by_librbd:
            different = [one for one in different if one[1:] != (CLEAN, EXISTS)]
        if different:
            raise Difference(
                f"map of {name or 'the image'}: states differ (object, ours, C driver): {different[:12]}"
            )

    def _maps_after(self, kind, name, by=None):
        """What becomes of the known differences: `kind` of step on the snapshot `name`; `by` which side, None
        for the tool."""
        self.is_thinned |= kind in ("goto", "delete")
        if kind == "goto":
            self.overstated.add(None)
            if self.kind == "twins" or by is not self.sides[0] or self.sides[0].worker.has_librbd:
                self.copied.add(None)
        for known in (self.overstated, self.overstated_by_librbd, self.copied):
            if kind == "create" and None in known:
                # The snapshot gets the map, and nothing has changed since.
                known.add(name)
                known.discard(None)
            elif kind == "delete" and name in known:
                # What the next newer one says depends on it.
                names = list(self.snapshots)
                after = names[names.index(name) + 1 :]
                known.discard(name)
                known.add(after[0] if after else None)

    def _check_by_tool(self, image, after_kill=False):
        """librbd's own look at the maps marks those that are wrong. `after_kill`: a map may be flagged as
        invalid already. Returns whether a map is flagged now, for a harmless reason."""
        if not self.locked or self.broken and not after_kill:
            return False
        spec, is_flagged = self.setup.spec(self.combo, image.name), False
        for name in [None, *self.snapshots]:
            self.setup.tool(
                "object-map", "check", spec if name is None else f"{spec}@{name}", "--no-progress"
            )
            info = json.loads(
                self.setup.tool("info", spec if name is None else f"{spec}@{name}", "--format", "json")
            )
            wrong = self._map_errors(image) if info["flags"] else []
            harmless = ("marked as 1, but should be 3",)
            if after_kill:
                harmless += tuple(
                    f"marked as {PENDING}, but should be {state}" for state in (ABSENT, EXISTS, CLEAN)
                )
            if self.copied and (self.kind == "turns" or image is not self.images[0]):
                harmless += ("marked as 3, but should be 1",)
            if info["flags"] and (
                not wrong and not after_kill or any(not line.endswith(harmless) for line in wrong)
            ):
                raise Difference(f"rbd object-map check of {spec} at {name}: {info['flags']} {wrong[:5]}")
            is_flagged |= bool(info["flags"])
        return is_flagged

    def _map_errors(self, image):
        """What librbd has written down of an image's maps since the last call."""
        with open(
            os.path.join(os.path.dirname(self.setup.conf), "log", "clients.log"),
            encoding="utf-8",
            errors="replace",
        ) as file:
            lines = [
                line.strip() for line in file if f"{image.prefix}." in line and "object map error" in line
            ]
        known, self.known_errors[image.prefix] = self.known_errors.get(image.prefix, 0), len(lines)
        return lines[known:]

    def _rebuild(self):
        """The tool makes all maps anew."""
        spec = self._spec()
        for name in [None, *self.snapshots]:
            self.setup.tool(
                "object-map", "rebuild", spec if name is None else f"{spec}@{name}", "--no-progress"
            )
        self.broken = False

    def _spec(self):
        return self.setup.spec(self.combo, self.images[0].name)

    # --- the lock ---

    def _boot(self):
        """Our driver takes the free lock at its open. The next steps meet that owner: of the other client,
        of the tool, or a kill."""
        self.log.append((self.steps, self.sides[0].worker.name, self.generator.step("boot")))
        for side in self.sides:
            self._close(side)
        ours, size = self.sides[0], self.model.size
        if not self.together:
            self.turn = 0
        for side in self.sides if self.together else [ours]:
            self._open(side)
        self.boots += bool(self._settled_owners())
        for offset in range(0, 32 * 512, 512):
            ret, _, data = ours.worker.call(protocol.READ, offset % size, min(512, size - offset % size))
            self._expect(ours, "a read of a boot", ret, 0)
            self._same(ours, offset % size, data, self.model, "read of a boot")

    def _settled_owners(self) -> set[str]:
        """As `_owners`, when our driver has taken a free lock in the background."""
        ours, deadline = self.sides[0], time.monotonic() + 30
        while not (owners := self._owners()) and ours.is_open and not ours.worker.has_librbd:
            if time.monotonic() > deadline:
                raise Difference(f"{ours.worker.name}: it may write, and leaves the lock free")
        return owners

    def _take_lock(self, side):
        """librbd goes back to a snapshot only if it has the lock already, or nobody has."""
        if self.locked and self.model.size:
            data = self.model.read(0, min(max(512, self.sector), self.model.size))
            ret, _, text = side.worker.call(protocol.WRITE, 0, len(data), data)
            self._expect(side, "a write that changes nothing", ret, 0, text)
            self.model.write(0, data)
            if len(data) < self.sector:
                self.model.forget(0)
            self.dirty.add(0)

    def probe_lock(self):
        """Lines that say who has the lock and who watches the image, and whether librbd gets the lock. That
        tells an owner who keeps the lock from a client that has stopped asking. Writes to the image."""
        lines = []
        for words in (
            ("lock", "ls"),
            ("status",),
            ("bench", "--io-type", "write", "--io-size", "512", "--io-total", "512"),
        ):
            try:
                done = subprocess.run(
                    [*self.setup.rbd, *words, self._spec()],
                    capture_output=True,
                    text=True,
                    timeout=60,
                    check=False,
                )
                lines.append(
                    f"rbd {words[0]}: exit status {done.returncode}: "
                    f"{' '.join((done.stdout + done.stderr).split())[:400]}"
                )
            except subprocess.TimeoutExpired:
                lines.append(f"rbd {words[0]}: no answer either")
        return lines

    def _take_lock_of_nothing(self, side):
        """The same of an image without a byte that could be written: by making it longer for a moment."""
        if self.locked and not self.model.size:
            for size in (max(512, self.sector), 0):
                ret, _, text = self._set_size(side, size)
                self._expect(side, f"truncate to {size} for the lock", ret, 0, text)
                # librbd asks the owner of the lock to resize, and acquires the lock only for a write.
                if size and side.worker.has_librbd:
                    ret, _, text = side.worker.call(protocol.WRITE, 0, size, bytes(size))
                    self._expect(side, "a write for the lock", ret, 0, text)

    # --- a client is killed ---

    def _kill(self):
        """kill -9 while it does something; another one goes on."""
        self.kills += 1
        side, other = self.sides[self.turn], self.sides[1 - self.turn]
        # Its watch would stay for half a minute, and all notifications wait for that.
        self._close_reader(side)
        self._take_lock(side)
        # That writes nothing to an image of no size, and then the lock may be the other one's.
        others = set() if self.model.size else self._settled_owners()
        # With its cache librbd has answered changes that nobody has flushed yet; those may be lost.
        self._settle()
        step = self._last_step()
        self.log.append((self.steps, f"{side.worker.name}, killed meanwhile", step))
        if step.parts:
            side.worker.start_batch([part.order() for part in step.parts])
        else:
            op = {"truncate": protocol.TRUNCATE, "create": protocol.SNAP_CREATE, "goto": protocol.SNAP_GOTO}[
                step.kind
            ]
            extra = self._prepare_resize(side) if step.kind == "truncate" else 0
            side.worker.start(
                op, a=step.length + extra, data=step.name.encode(), flags=protocol.DIRECT if extra else 0
            )
        # Anywhere between nothing and all of it.
        time.sleep(self.random.choice((0, self.random.random() * 0.004, self.random.random() * 0.03)))
        side.worker.kill()
        side.is_open = False
        if step.kind == "goto":
            self._maps_after("goto", step.name, side)
        for address in self._owners() - others:
            # What the cluster does by itself after half a minute: the watch of the killed one ends.
            self.setup.cluster.blocklist(address)
        side.worker = self.setup.start(self.sides.index(side))
        self.turn = 1 - self.turn
        if not other.is_open:
            self._open_unknown(other)
        if self.setup.journal:
            # The replay completes an operation that has begun.
            other.worker.call(protocol.READ, 0, 1)
        if self._needs_source():
            # librbd reads an object whose deep copy was interrupted as it is.
            self._share_migration()
            self._migration_tool("execute")
            self._executed()
        if step.kind == "goto" and side.worker.has_librbd:
            # librbd puts the snapshot's map in its place before it brings the objects back: in between the
            # map calls objects absent that are there, and what a reader sees of them depends on whether it
            # has looked at the map.
            self._rebuild()
        self._learn(other, step, self._discards_lost_in_replay(side))
        self.vague = self.broken = True
        if step.kind == "create" or self.random.random() < 0.7:
            self._rebuild()
        if self.together:
            self._open(side)

    def _last_step(self):
        """Something to be killed in; within the image, so that its size stays known."""
        size = self.model.size
        kind = self.random.choice(
            ("batch", "batch", "batch", "create")
            if self._needs_source()
            else ("batch", "batch", "batch", "truncate", "create", "goto")
        )
        if kind == "create" and len(self.snapshots) < 6:
            return self.generator.step("create", name=self.generator.snapshot_name())
        if kind == "goto" and self.snapshots:
            return self.generator.step("goto", name=self.random.choice(list(self.snapshots)))
        if kind == "truncate" or not size:
            return self.generator.step("truncate", length=self.generator.new_size(size))
        return self._some(("write", "zeroes", "discard"), (8, 3, 3))

    def _some(self, kinds, weights):
        parts, taken = [], []
        for _ in range(12):
            part = self._whole_sectors(
                self.generator.request(self.random.choices(kinds, weights)[0], self.model.size, False)
            )
            end = part.offset + part.length
            if part.length and all(end <= low or high <= part.offset for low, high in taken):
                parts.append(part)
                taken.append((part.offset, end))
        return self.generator.step("batch", parts=parts)

    def _owners(self):
        """The addresses of whoever has the lock."""
        return {
            one["address"]
            for one in json.loads(self.setup.tool("lock", "ls", self._spec(), "--format", "json"))
        }

    def _open_unknown(self, side):
        ret, text = side.worker.open(self.address(side.name), protocol.WRITABLE | self.flags)
        self._expect(side, "open without a look at the length", min(ret, 0), 0, text.encode())
        side.is_open, side.has_written = True, False

    def _discards_lost_in_replay(self, killed):
        """The ranges that librbd has discarded in a striped image since the kill before this one. A replay
        may repeat older writes there, but not the discard."""
        ranges = []
        if self.setup.journal and self.combo.striped and killed.worker.has_librbd:
            for _, who, step in list(self.log)[:-1]:
                if "killed" in who:
                    ranges = []
                elif who == killed.worker.name:
                    ranges += [
                        range(part.offset, part.offset + part.length)
                        for part in step.parts or [step]
                        if part.kind == "discard"
                    ]
        return ranges

    def _learn(self, side, step, discarded):
        """Each byte must be what it was, or what it was to become; which of both it is becomes the model's. A
        zero in one of the ranges `discarded` may become anything."""
        old, new = self.model, self.model.copy()
        for part in step.parts:
            self._apply(new, part)
        if step.kind == "truncate":
            new.truncate(step.length)
        if step.kind == "goto":
            new = self.snapshots[step.name].copy()
        header, ids = self.images[0].header()
        size = header["size"] - self.layout.start
        if size not in (old.size, new.size):
            raise Difference(f"after the kill the image has {size} bytes, neither {old.size} nor {new.size}")
        if step.kind == "create" and step.name in ids:
            self._maps_after("create", step.name)
            self.snapshots[step.name] = old.copy()
        if sorted(ids) != sorted(self.snapshots):
            raise Difference(
                f"after the kill there are the snapshots {sorted(ids)}, not {sorted(self.snapshots)}"
            )
        model = old.copy()
        model.truncate(size)
        new = new.copy()
        new.truncate(size)
        self.model = model
        written = self._written_in_both(model, new)
        if side.worker.call(protocol.LENGTH)[0] != size:
            # The other one has not got round to telling of it: who takes the lock finds out, and QEMU when it
            # is asked again.
            ret, _, text = self._set_size(side, size)
            self._expect(side, "a truncate that changes nothing", ret, 0, text)
            self._length(side)
        for at in range(0, size, ROOM):
            length = min(ROOM, size - at)
            ret, _, data = side.worker.call(protocol.READ, at, length)
            self._expect(side, f"read of {at}+{length} after the kill", ret, 0)
            data = self._seen(side, at, data, model, new)
            was, will = model.read(at, length), new.read(at, length)
            if data == was:
                continue
            if data != will:
                wrong = next(
                    (
                        i
                        for i, (found, a, b) in enumerate(zip(data, was, will))
                        if found not in (a, b) and (a or not any(at + i in one for one in discarded))
                    ),
                    None,
                )
                if wrong is not None and not (step.kind in ("goto", "truncate") and data[wrong] == 0):
                    raise Difference(
                        f"{side.worker.name}: after the kill byte {at + wrong} (object "
                        f"{self.layout.place(at + wrong)[0]}) is {data[wrong]:#x}, neither {was[wrong]:#x} "
                        f"nor {will[wrong]:#x}"
                    )
            for begin in range(0, length, 4096):
                if data[begin : begin + 4096] != was[begin : begin + 4096]:
                    model.write(at + begin, data[begin : begin + 4096])
        if self.encryption:
            model.written = written
            self._mend(set(), old.size)
        self._take_lock(side)
        self.dirty |= set(range(self.layout.object_count(max(old.size, new.size, size))))

    def _apply(self, model, part, layout=None):
        if part.kind == "write":
            model.write(part.offset, part.data)
        elif part.kind == "zeroes":
            model.write_zeroes(part.offset, part.length)
        elif part.kind == "discard":
            for offset, length in (layout or self.layout).discarded(part.offset, part.length):
                model.zero(offset, length)

    # --- the rbd tool ---

    def _tool(self):
        """Snapshots and resizes by the tool, while writes are in flight; and rollbacks, which it only does
        when nobody writes."""
        self.tools += 1
        side, spec = self.sides[self.turn], self._spec()
        kinds = ["resize", "create"] if len(self.snapshots) < 6 else ["resize"]
        kinds += ["delete", "rollback"] if self.snapshots else []
        kind = self.random.choice(kinds)
        name = self.random.choice(list(self.snapshots)) if self.snapshots else ""
        step = self.generator.step(f"tool {kind}", name=name)
        if kind == "create":
            # The tool takes no blanks or colons apart, but an @.
            step.name = name = self.generator.snapshot_name()
        if kind == "resize":
            step.length = self.generator.new_size(self.model.size)
            step.length += step.length == self.model.size
        if self._is_left_out(step):
            return
        self._keep_migration()
        self.log.append((self.steps, "rbd", step))
        if kind == "rollback":
            open_sides = [one for one in self.sides if one.is_open]
            for one in open_sides:
                self._close(one)
            old = self.model.size
            self.setup.tool("snap", "rollback", f"{spec}@{name}", "--no-progress")
            self._maps_after("goto", name)
            self.model = self.snapshots[name].copy()
            self.dirty |= set(range(self.layout.object_count(max(old, self.model.size))))
            for one in open_sides:
                self._open(one)
            return
        if kind == "delete":
            for one in self.sides:
                if one.reader == name:
                    self._close_reader(one)
        batch = self._some(("read", "write", "zeroes", "discard"), (4, 8, 2, 2))
        closed, start = [], self.layout.start
        if kind == "resize" and self.encryption:
            # librbd 16 aborts when the tool has it resize an encrypted image.
            closed = [one for one in self.sides if one.is_open and one.worker.has_librbd]
            for one in closed:
                self._close(one)
            batch.parts = [] if side in closed else batch.parts
            if self.sides[0].is_open:
                # As the owner of the lock our driver adds the length of the header; the tool has no key, and
                # would not.
                self._take_lock(self.sides[0])
                self._take_lock_of_nothing(self.sides[0])
                start = 0
                # The tool refuses what it takes for the present size.
                step.length += self.sector * (step.length == self.model.size + self.layout.start)
        if kind == "resize":
            # What is to be cut off is nothing to write to.
            batch.parts = [part for part in batch.parts if part.offset + part.length <= step.length]
        before, after = self.model, self.model.copy()
        side.worker.start_batch([part.order() for part in batch.parts])
        try:
            if kind == "create":
                self.setup.tool("snap", "create", f"{spec}@{name}", "--no-progress")
            elif kind == "delete":
                self.setup.tool("snap", "rm", f"{spec}@{name}", "--no-progress")
            else:
                self.setup.tool(
                    "resize", spec, "-s", f"{step.length + start}B", "--allow-shrink", "--no-progress"
                )
        finally:
            answers = side.worker.take_batch(len(batch.parts))
        for part, (ret, _, data) in zip(batch.parts, answers):
            self._expect(side, f"{part} while the tool does: {kind}", ret, 0, data if ret < 0 else b"")
            if part.kind == "read":
                self._same(side, part.offset, data, before, "read")
            self._apply(after, part)
            self.dirty |= self.layout.objects(part.offset, part.length)
        self.model = after
        self.outside = True
        if kind == "resize":
            self.dirty |= set(range(self.layout.object_count(max(step.length, before.size))))
            self._resized(step.length, closed)
            self._lengths()
        elif kind == "delete":
            self._maps_after("delete", name)
            del self.snapshots[name]
        else:
            self._maps_after("create", name)
            self._learn_snapshot(side, name, before, after)
        self._compare_headers()
        self.outside = False

    def _learn_snapshot(self, side, name, before, after):
        """Each byte of the snapshot is what it was before the writes in flight, or after them."""
        side = self.sides[0] if self._misreads(side, name) else side
        ret, text = side.worker.open(self.address(side.name, name), slot=2)
        self._expect(side, f"open at {name!r}", min(ret, 0), 0, text.encode())
        model = before.copy()
        for at in range(0, model.size, ROOM):
            length = min(ROOM, model.size - at)
            ret, _, data = side.worker.call(protocol.READ, at, length, slot=2)
            self._expect(side, f"read at {name!r}", ret, 0)
            data = self._seen(side, at, data, before, after)
            was, will = before.read(at, length), after.read(at, length)
            if data != was and any(found not in (a, b) for found, a, b in zip(data, was, will)):
                raise Difference(
                    f"{side.worker.name}: the snapshot {name!r} of the tool is neither what was there "
                    f"before {at}+{length} was written nor what was there afterwards"
                )
            for begin in range(0, length, 4096):
                if data[begin : begin + 4096] != was[begin : begin + 4096]:
                    model.write(at + begin, data[begin : begin + 4096])
        side.worker.close(slot=2)
        if self.encryption:
            model.written = self._written_in_both(before, after)
        self.snapshots[name] = model
