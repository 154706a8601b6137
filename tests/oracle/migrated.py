# SPDX-License-Identifier: GPL-2.0-or-later
"""Live migration: the image goes to another layout again and again, and is used meanwhile."""

import json
from dataclasses import dataclass

from checks import Difference
from generator import ORDERS
from locked import CLEAN
from model import Layout
from state import Image

# How often, of all steps, a migration is prepared; and how often one goes to its next stage.
PREPARE, ADVANCE = 0.05, 0.015
# How many migrations end with an abort; and in how many our driver copies the objects although librbd could.
ABORTED, OURS = 0.2, 0.2


@dataclass
class Migration:
    """The image's migration. `layout`, `size`, the names of the `snapshots` and the `copied` maps are the
    source's."""

    layout: Layout
    size: int
    snapshots: set
    copied: set
    will_abort: bool
    is_ours: bool
    # See Migrated.is_thinned.
    is_thinned: bool
    is_executed: bool = False


class Migrated:
    """Another part of a Trial, by turns. The steps that are left out are those of checks.KNOWN."""

    def _prepare_migrations(self):
        self.migration, self.migrations = None, 0
        # The image has lost a snapshot or was rolled back. librbd's deep copies of such a source may lose
        # data.
        self.is_thinned = False

    def _needs_source(self):
        return self.migration is not None and not self.migration.is_executed

    def _will_abort(self):
        return self.migration is not None and self.migration.will_abort

    def _is_our_migration(self):
        return self._needs_source() and self.migration.is_ours

    def _must_stay_ours(self):
        """Whether librbd must copy nothing. It aborts if a snapshot of the source was removed from the
        target, and loses data in an optimized pool."""
        return self.setup.optimized or (
            self._needs_source()
            and (self.migration.is_thinned or not self.migration.snapshots <= set(self.snapshots))
        )

    def _misreads(self, side, name):
        """Whether librbd fails to read this snapshot: one made since prepare that is larger than the
        source."""
        return (
            side.worker.has_librbd
            and self._needs_source()
            and name not in self.migration.snapshots
            and (self.snapshots[name] if name in self.snapshots else self.model).size > self.migration.size
        )

    def _keep_migration(self):
        """Before the tool does something: as the owner of the lock our driver does the work."""
        if self._is_our_migration() and self.model.size:
            self._take_lock(self.sides[0])
        else:
            self._share_migration()

    def _share_migration(self):
        """librbd may copy objects from now on, and then calls some unchanged that have changed since
        prepare."""
        if self._needs_source():
            self.migration.is_ours = False
            self.copied |= {None, *self.snapshots} - self.migration.snapshots

    def _correct_copied_maps(self):
        """Undo a mistake of librbd's deep copy, before other maps inherit it. If an object exists in a
        snapshot of the source but not in its head, librbd marks it as unchanged in the snapshots since
        prepare."""
        if not self._needs_source() or self.migration.is_ours:
            return
        image, old = self.images[0], self.migration.snapshots
        _, ids = image.header()
        maps = {name: image.object_map(ids[name]) or () for name in ids}
        found = {name: image.sizes_at(ids[name], len(maps[name])) for name in ids}
        for name in ids.keys() - old:
            for number, state in enumerate(maps[name]):
                is_in_source = any(number in found.get(one, ()) for one in old)
                if state == CLEAN and is_in_source and number not in found[name]:
                    image.mark_absent(ids[name], number)

    def _migrate(self):
        """Instead of a usual step, now and then; whether it was done."""
        if not self._is_our_migration():
            self._share_migration()
        if (
            not self.setup.migration
            or not self.model.size
            or self.random.random() >= (ADVANCE if self.migration else PREPARE)
        ):
            return False
        if not self.migration:
            self._prepare_migration()
        elif self._will_abort() and (self.migration.is_executed or self.random.random() < 0.6):
            self._abort_migration()
        elif self._needs_source():
            self._execute_migration()
        else:
            self._commit_migration()
        self.steps += 1
        return True

    def _migration_tool(self, stage, *options):
        self.log.append((self.steps, "rbd", self.generator.step(" ".join(("migration", stage, *options)))))
        self.setup.tool(
            "migration", stage, self._spec(), *options, *(() if stage == "prepare" else ("--no-progress",))
        )

    def _replace_image(self, layout, stage, *options):
        """A stage that gives the name to another image, and that nobody may watch."""
        for side in self.sides:
            self._close(side)
        self._migration_tool(stage, *options)
        self.layout = self.generator.layout = layout
        self.images = [
            Image(
                self.setup.cluster,
                self.setup.pool,
                self.setup.namespace if self.combo.namespace else "",
                self.images[0].name,
                2,
            )
        ]
        self.dirty.clear()
        self.turn = 0 if self._is_our_migration() else self.turn
        for side in self.sides if self.together else [self.sides[self.turn]]:
            self._open(side)

    def _prepare_migration(self):
        if self.broken:
            self._rebuild()
        order = min(self.combo.order + self.random.choice((-1, 0, 0, 1, 2)), max(ORDERS))
        unit, count = self.random.choice(
            ((1 << order, 1), (1 << order, 1), (1 << order - 2, 3), (1 << order - 1, 2))
        )
        options = [
            "--object-size",
            f"{1 << order}B",
            "--stripe-unit",
            f"{unit}B",
            "--stripe-count",
            str(count),
        ]
        share = 0.8 if self.setup.erasure else 0.3
        options += ["--data-pool", self.setup.data_pool] if self.random.random() < share else []
        self.migration = Migration(
            self.layout,
            self.model.size,
            set(self.snapshots),
            self.copied,
            self.random.random() < ABORTED and not self.setup.optimized,
            self.is_thinned or self.random.random() < OURS or self.setup.optimized,
            self.is_thinned,
        )
        self.copied, self.is_thinned = set(), False
        self.migrations += 1
        self._replace_image(
            Layout(order, unit, count),
            "prepare",
            self._spec(),
            *options,
            *self.setup.journal_options(self.random),
        )

    def _execute_migration(self):
        """By the owner of the lock, or else by the tool."""
        self._keep_migration()
        self._migration_tool("execute")
        self._executed()
        self.check(True)
        if self.migration.is_ours:
            self._check_diffs()

    def _executed(self):
        state = json.loads(self.setup.tool("status", self._spec(), "--format", "json"))["migration"]["state"]
        if state != "executed":
            raise Difference(f"the migration is {state} after rbd migration execute")
        self._correct_copied_maps()
        self.migration.is_executed = True

    def _commit_migration(self):
        self._migration_tool("commit")
        self.migration = None
        self.check(False)

    def _abort_migration(self):
        # No driver takes part in an abort. So a difference that appears only afterwards is the tool's.
        self.check(True)
        layout, self.copied, self.is_thinned = (
            self.migration.layout,
            self.migration.copied,
            self.migration.is_thinned,
        )
        self.migration = None
        self._replace_image(layout, "abort")
        # librbd marks objects in the source's map that it does not create.
        self._rebuild()
        self.check(True)

    def _end_migration(self):
        if self._needs_source():
            self._execute_migration()
        if self.migration:
            self._commit_migration()

    def _is_left_out(self, step, by_ours=False):
        """Whether a step is not done at this stage of a migration. `by_ours`: no other client than our driver
        does its work."""
        if step.parts:
            return any(self._is_left_out(part, by_ours) for part in step.parts)
        kind = step.kind.removeprefix("tool ")
        if kind == "status":
            return self._needs_source() and not by_ours
        if kind == "snapshot":
            return self._misreads(self.sides[self.turn], step.name)
        end = (
            step.length
            if kind in ("truncate", "resize")
            else step.offset + step.length
            if kind in ("write", "zeroes")
            else 0
        )
        if self._will_abort() and (
            end > self.model.size
            or kind in ("zeroes", "discard", "truncate", "resize", "create", "delete", "goto", "rollback")
        ):
            return True
        if self._needs_source() and kind == "delete" and step.name in self.migration.snapshots:
            return not (by_ours and self.migration.is_ours and self.model.size)
        if self._must_stay_ours() and kind in ("truncate", "resize") and not step.length:
            # Without a byte to write our driver would not get the lock for the execute.
            return True
        return self._needs_source() and (
            kind in ("goto", "rollback") or self.model.size < min(end, self.migration.size) and not by_ours
        )
