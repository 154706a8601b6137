# SPDX-License-Identifier: GPL-2.0-or-later
"""Maintenance that the rbd tool leaves to our driver as the owner of the lock, while that writes, and is
killed in the middle."""

import errno
import json
import os
import struct
import subprocess
import time

from checks import ROOM, Difference
from model import Disk

# How many of these operations are ended by a kill.
KILLED = 0.7
# What the tool says when it starts again, and the killed client has done the work.
IS_DONE = {"flatten": errno.EINVAL, "create": errno.EEXIST, "delete": errno.ENOENT}


class Maintained:
    """Another part of a Trial, for images with a lock, by turns."""

    def _maintain(self):
        """One operation of the tool from its beginning to its end, and a look at everything."""
        side = self.sides[0]
        if self.broken:
            self._rebuild()
        for one in self.sides:
            self._close_reader(one)
        self._take_lock(side)
        self._settle()
        step, words = self._choose_maintenance()
        self.log.append((self.steps, "rbd, beside writes", step))
        self.maintained += 1
        size, (address,) = self.model.size, self._owners()
        # After a kill the tool waits for this timeout, and then asks the next owner or does the work itself.
        argv = [*self.setup.rbd, *words, "--no-progress", "--rbd-request-timed-out-seconds", "1"]
        with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as tool:
            try:
                moment, is_killed = self._write_beside(tool, side, step, address)
                said = tool.communicate(timeout=300)[1]
            finally:
                tool.kill()
        if is_killed and tool.returncode == errno.EROFS and step.kind == "sparsify":
            # The tool has done the work itself, and gives up when it loses the lock to the successor.
            self.setup.tool(*words, "--no-progress")
        elif tool.returncode and not (is_killed and tool.returncode == IS_DONE.get(step.kind)):
            raise Difference(
                f"rbd {' '.join(words)}: exit status {tool.returncode}: {said[:600]} ... {said[-400:]}"
            )
        self.outside = True
        self._note_maintenance(side, step, moment, size)
        self._compare_maps(True)
        self._check_diffs()
        if self._check_by_tool(self.images[0], after_kill=is_killed) or is_killed:
            self._rebuild()
        self._lengths()
        self.check(True)
        self.outside = False

    def _choose_maintenance(self):
        """The step, and the tool's words for it."""
        spec, size = self._spec(), self.model.size
        kinds = (
            ["rebuild", "sparsify"]
            + (["create"] if len(self.snapshots) < 6 else [])
            + (["delete"] if self.snapshots else [])
        )
        # The size in a request counts the LUKS header or not, as a kill leaves the work to the tool or not.
        kinds += [] if self.encryption else ["truncate", "truncate"]
        kinds += (
            ["flatten"] * 4
            if self.cloned and not self.flattened and not self._librbd_fails_to_flatten()
            else []
        )
        kinds = ["execute"] if self._needs_source() else kinds
        step = self.generator.step(self.random.choice(kinds), length=size)
        if step.kind == "truncate":
            step.length = self.generator.new_size(size)
            step.length += step.length == size
        elif step.kind in ("create", "delete"):
            step.name = (
                self.generator.snapshot_name()
                if step.kind == "create"
                else self.random.choice(list(self.snapshots))
            )
        return step, {
            "rebuild": ("object-map", "rebuild", spec),
            "sparsify": ("sparsify", spec),
            "flatten": ("flatten", spec),
            "execute": ("migration", "execute", spec),
            "create": ("snap", "create", f"{spec}@{step.name}"),
            "delete": ("snap", "rm", f"{spec}@{step.name}"),
            "truncate": ("resize", spec, "-s", f"{step.length}B", "--allow-shrink"),
        }[step.kind]

    def _write_beside(self, tool, side, step, address):
        """Batches of requests until the tool has ended. Returns the models between which a new snapshot lies,
        and whether there was a kill."""
        logged, wants_kill, is_killed, moment = (
            os.path.getsize(side.worker.log),
            self.random.random() < KILLED,
            False,
            None,
        )
        wants_kill &= not self._must_stay_ours()
        while tool.poll() is None:
            parts = self._some(("read", "write", "zeroes", "discard"), (4, 8, 2, 2)).parts
            parts = [part for part in parts if part.offset + part.length <= step.length]
            self.log.append((self.steps, side.worker.name, self.generator.step("batch", parts=parts)))
            before = self.model.copy()
            side.worker.start_batch([part.order() for part in parts])
            # Until the operation begins, a batch every 20 ms is enough.
            if side.worker.wait_for_log(logged, b" begins", 0.02) and wants_kill and not is_killed:
                time.sleep(self.random.choice((0, self.random.random() * 0.003, self.random.random() * 0.02)))
                self._replace_killed(tool, side, logged, address)
                is_killed = True
                # As a guest does with requests that were never answered.
                side.worker.start_batch([part.order() for part in parts])
            for part, (ret, _, data) in zip(parts, side.worker.take_batch(len(parts))):
                self._expect(side, f"{part} beside the tool's {step}", ret, 0, data if ret < 0 else b"")
                if part.kind == "read":
                    self._same(side, part.offset, data, before, f"read beside the tool's {step}")
                self._apply(self.model, part)
                if step.kind == "rebuild" and part.kind in ("zeroes", "discard"):
                    self.marked_in_rebuild.update(self.layout.objects(part.offset, part.length))
            self._settle()
            if step.kind == "create" and not moment and step.name in self.images[0].header()[1]:
                moment = before, self.model.copy()
        return moment or (self.model, self.model), is_killed

    def _replace_killed(self, tool, side, logged, address):
        """Kill the owner. Its successor either gets the tool's repeated request, or begins when the tool has
        done the work itself."""
        side.worker.kill()
        self.kills += 1
        self._share_migration()
        self.interrupted += not side.worker.wait_for_log(logged, b" is done", 0)
        self.vague = self.broken = True
        is_late = self.random.random() < 0.5
        self.log.append(
            (
                self.steps,
                side.worker.name,
                self.generator.step(f"killed; goes on {'after' if is_late else 'beside'} the tool"),
            )
        )
        # What the cluster does by itself after half a minute: the watch of the killed one ends.
        self.setup.cluster.blocklist(address)
        if is_late:
            tool.wait(300)
        side.worker = self.setup.start(0)
        self._open_unknown(side)

    def _note_maintenance(self, side, step, moment, size):
        """Bring the model up to date."""
        self.dirty |= set(range(self.layout.object_count(max(size, step.length))))
        if step.kind == "truncate":
            self._resized(step.length)
        elif step.kind == "create":
            self._maps_after("create", step.name)
            self._learn_snapshot(side, step.name, *moment)
        elif step.kind == "delete":
            self._maps_after("delete", step.name)
            del self.snapshots[step.name]
            # As with librbd, a client that is killed may leave the snapshot in the trash.
            for one in (
                json.loads(self.setup.tool("snap", "ls", "--all", self._spec(), "--format", "json"))
                if self.broken
                else ()
            ):
                if one["namespace"]["type"] == "trash":
                    self.setup.tool("snap", "rm", self._spec(), "--snap-id", str(one["id"]), "--no-progress")
        elif step.kind == "execute":
            self._executed()
        elif step.kind == "flatten":
            self.flattened = True
            if "parent" in json.loads(self.setup.tool("info", self._spec(), "--format", "json")):
                raise Difference("the image has a parent after rbd flatten")

    def _check_diffs(self):
        """An incremental backup of all snapshots and of the image restores each of them."""
        if self.encryption:
            return
        for options in ((), ("--whole-object",)):
            restored, older = Disk(0), ()
            for name, model in [*self.snapshots.items(), (None, self.model)]:
                # librbd 16 aborts in a fast diff of an image of size 0 (Ceph's bug 66418).
                words = (
                    "export-diff",
                    *(options if model.size else ()),
                    *older,
                    self._spec() + (f"@{name}" if name else ""),
                    "-",
                    "--no-progress",
                )
                apply_diff(restored, b"".join(self.setup.tool_output(*words)))
                wrong = restored.size != model.size or next(
                    (
                        f"at {at}+{ROOM}"
                        for at in range(0, model.size, ROOM)
                        if restored.read(at, ROOM) != model.read(at, ROOM)
                    ),
                    None,
                )
                if wrong and not (options and name in self.copied):
                    raise Difference(f"rbd {' '.join(words)} restores wrong data ({wrong})")
                restored, older = model.copy(), ("--from-snap", name)


def apply_diff(disk, diff):
    """Change a disk as `rbd import-diff` would."""
    at = len(b"rbd diff v1\n")
    while (tag := diff[at : at + 1]) != b"e":
        at += 1
        if tag in (b"f", b"t"):
            at += 4 + struct.unpack_from("<I", diff, at)[0]
        elif tag == b"s":
            disk.truncate(struct.unpack_from("<Q", diff, at)[0])
            at += 8
        else:
            offset, length = struct.unpack_from("<QQ", diff, at)
            at += 16
            if tag == b"w":
                disk.write(offset, diff[at : at + length])
                at += length
            else:
                disk.zero(offset, length)
