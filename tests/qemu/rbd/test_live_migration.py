# SPDX-License-Identifier: GPL-2.0-or-later
"""`rbd migration`: the target from `prepare` on, and the clones of an image that is migrated. QEMU's
migration is in test_migration.py."""

import contextlib
import json
import os
import struct
import zlib

from lib.harness import Skip, cases, check, check_equal, test
from lib.model import compare
from lib.nbd import WRITE, ZERO, Client, StatusClient
from lib.qmp import Daemon, QmpError
from lib.rbd import DATA_POOL, MIB, POOL, SPACE, Served, make, node, plain, some_bytes, spec, url
from lib.rbd_lock import DEFAULT
from lib.rbd_operator import BLOCK, OBJECT, PASSPHRASE, WITH_KEY, Guest, Tool, far_away, librbd, percentages

KIB = 1 << 10


def layout(object_size, unit=None, count=1):
    return (
        "--object-size",
        f"{object_size}B",
        "--stripe-unit",
        f"{unit or object_size}B",
        "--stripe-count",
        str(count),
    )


LARGER, SMALLER, STRIPED = layout(4 * OBJECT), layout(OBJECT // 4), layout(OBJECT, 16 * KIB, 3)

# Steps for Disk.change. Objects that never change, change in each snapshot, go, come back, have holes, and
# are cut off by a shrink.
FIRST = [("write", 0, MIB, 1), ("write", MIB + 2 * BLOCK, BLOCK, 2), ("write", 2 * MIB, MIB, 3)]
HISTORY = [
    *FIRST,
    ("create_snap", "s1"),
    ("write", BLOCK, BLOCK, 4),
    ("discard", 2 * OBJECT, 2 * OBJECT),
    ("write", MIB + 4 * OBJECT, OBJECT, 5),
    ("resize", 2 * MIB + 3 * BLOCK),
    ("create_snap", "s2"),
    ("create_snap", "same"),
    ("resize", 4 * MIB),
    ("write", 3 * BLOCK, BLOCK, 6),
    ("write", 3 * OBJECT + BLOCK, BLOCK, 7),
    ("write", 3 * MIB, MIB, 8),
    ("create_snap", "s3"),
    ("resize", 3 * MIB + 2 * OBJECT),
    ("write", 5 * BLOCK, BLOCK, 9),
    ("discard", 6 * OBJECT, OBJECT),
    ("write", 2 * MIB + OBJECT, BLOCK, 10),
]
# librbd reads garbage in an object of an encrypted image where nobody has written, so these leave no hole.
FULL = [("write", 0, 3 * MIB, 1)]
FULL_HISTORY = [
    ("write", OBJECT, OBJECT, 2),
    ("create_snap", "s1"),
    ("write", BLOCK, BLOCK, 4),
    ("write", MIB + BLOCK, OBJECT, 5),
    ("create_snap", "s2"),
    ("write", 3 * BLOCK, BLOCK, 6),
    ("write", 2 * MIB, BLOCK, 7),
]


class Disk:
    """An image, and the bytes that it and its snapshots must have."""

    def __init__(self, t, other, name, head, passphrase=None):
        self.t, self.other, self.name, self.pool, self.passphrase = t, other, name, POOL, passphrase
        self.head, self.snapshots, self.has_maps = bytearray(head), {}, True
        self._source, self._seed = None, 100

    @classmethod
    def new(cls, t, other, name="a", wanted=DEFAULT, is_format1=False):
        make(
            t,
            name,
            3 * MIB,
            "--object-size",
            f"{OBJECT}B",
            *(("--image-format", "1") if is_format1 else ()),
            wanted=wanted,
        )
        disk = cls(t, other, name, bytes(3 * MIB))
        disk.has_maps = "object-map" in wanted and not is_format1
        return disk

    def clone(self, snapshot, name, clone_format=2):
        if clone_format == 1:
            self.rbd("snap", "protect", f"{self.spec}@{snapshot}")
        Tool(
            self.t,
            "clone",
            f"{self.spec}@{snapshot}",
            spec(self.t, name),
            "--rbd-default-clone-format",
            str(clone_format),
        ).succeed()
        return Disk(self.t, self.other, name, self.snapshots[snapshot], self.passphrase)

    def encrypt(self):
        """Give the image a key of its own, and keep the size that it shows."""
        if self.t.cell.servers == "bookworm":
            raise Skip("librbd 16 neither migrates encrypted images nor gives a clone a key of its own")
        self._ask("change", None, [("encryption_format", 0, PASSPHRASE)])
        self.passphrase = PASSPHRASE
        # The header has taken the end of the image, and of a plain parent's overlap.
        size, shown = len(self.head), len(self._ask("checksums", PASSPHRASE)) * BLOCK
        return self.change([("resize", size), ("write", shown, size - shown, 99)] if shown < size else [])

    @property
    def spec(self):
        return spec(self.t, self.name, self.pool)

    def rbd(self, *words):
        return Tool(self.t, *words, "--rbd-default-clone-format", "2").succeed()

    def _ask(self, function, *arguments):
        self.other("enter_pool", self.pool)
        return self.other(function, self.t.image(self.name), *arguments)

    def _note(self, method, *arguments):
        if method == "create_snap":
            self.snapshots[arguments[0]] = bytes(self.head)
        elif method == "remove_snap":
            del self.snapshots[arguments[0]]
        elif method == "resize":
            self.head = self.head[: arguments[0]].ljust(arguments[0], b"\0")
        else:
            offset, length, *seed = arguments
            self.head[offset : offset + length] = some_bytes(length, *seed) if seed else bytes(length)

    def change(self, steps):
        """With librbd."""
        self._ask("change", self.passphrase, steps)
        for step in steps:
            self._note(*step)
        return self

    def change_through(self, client, steps):
        """With the node of an NBD client, which also does the work for the tool as the owner of the lock."""
        for method, *arguments in steps:
            if method == "write":
                client.write(arguments[0], some_bytes(*arguments[1:]))
            elif method == "discard":
                client.trim(*arguments)
            elif method == "zero":
                client.zero(*arguments)
            elif method == "resize":
                self.rbd("resize", "--allow-shrink", "-s", f"{arguments[0]}B", self.spec)
            else:
                self.rbd(
                    "snap",
                    {"create_snap": "create", "remove_snap": "rm"}[method],
                    f"{self.spec}@{arguments[0]}",
                )
            self._note(method, *arguments)
        client.flush()

    def prepare(self, *options, pool=POOL):
        self._source, source = (self.name, self.pool), self.spec
        self.name, self.pool = self.name + "-new", pool
        self.rbd("migration", "prepare", *options, source, self.spec)
        return self

    def execute(self):
        return self.rbd("migration", "execute", self.spec)

    def commit(self):
        self.rbd("migration", "commit", "--force", self.spec)

    def abort(self):
        self.rbd("migration", "abort", self.spec)
        self.name, self.pool = self._source

    def served(self, **options):
        return Served(self.t, self.name, pool=self.pool, **(WITH_KEY if self.passphrase else {}), **options)

    @contextlib.contextmanager
    def busy(self, client, length=None):
        """A guest works in the first `length` bytes, or everywhere."""
        length, self._seed = length or len(self.head), self._seed + 1
        with Guest(client, 0, bytes(self.head[:length]), self._seed) as guest:
            yield guest
            guest.go_on()
        client.flush()
        check(not guest.errors, f"errors of the guest: {guest.errors}")
        self.head[:length] = guest.content()

    def check_through(self, client):
        compare(bytes(self.head), client.read_all(), "what the guest reads")

    def check_ours(self):
        """New read-only nodes of the image and of each snapshot."""
        key = WITH_KEY if self.passphrase else {"daemon_args": ()}
        options = {"read-only": True} | {name: value for name, value in key.items() if name != "daemon_args"}
        with Daemon(self.t.cell, self.t.work, *key["daemon_args"]) as daemon:
            for number, (name, data) in enumerate([*self.snapshots.items(), (None, self.head)]):
                daemon.add(
                    node(
                        self.t,
                        self.name,
                        f"n{number}",
                        self.pool,
                        **options,
                        **({"snapshot": name} if name else {}),
                    )
                )
                with Client(self.t.work, daemon.export(f"n{number}", writable=False), f"n{number}") as client:
                    compare(bytes(data), client.read_all(), f"{self.name} at {name}, as we read it")
            daemon.quit()

    def check_librbd(self):
        found, expected = (
            self._ask("checksums_of_versions", self.passphrase),
            [*self.snapshots.items(), (None, self.head)],
        )
        check_equal([name for name, _ in found], [name for name, _ in expected])
        for (name, checksums), (_, data) in zip(found, expected):
            right = [zlib.crc32(data[at : at + BLOCK]) for at in range(0, len(data), BLOCK)]
            wrong = [
                number for number, (one, other) in enumerate(zip(checksums or (), right)) if one != other
            ]
            check(
                checksums == right,
                f"{self.name} at {name}: librbd reads {len(checksums or ())} of {len(right)} blocks, wrong: "
                f"{wrong[:40]}",
            )

    def check_backups(self):
        """A chain of incremental backups restores each version."""
        for options in ((), ("--whole-object",)):
            restored, older = bytearray(), ()
            for name, data in [*self.snapshots.items(), (None, self.head)]:
                path = self.t.path("diff")
                self.rbd("export-diff", *options, *older, self.spec + (f"@{name}" if name else ""), path)
                with open(path, "rb") as file:
                    apply_diff(restored, file.read())
                os.unlink(path)
                compare(
                    bytes(data),
                    bytes(restored),
                    f"{self.name} at {name}, restored from export-diff {' '.join(options + older)}",
                )
                older = "--from-snap", name

    def check_all(self):
        """For an image that is not in use, and does not need a source."""
        self.check_librbd()
        self.check_ours()
        if not self.passphrase:
            self.check_backups()
        if self.has_maps:
            self.check_maps()

    def check_maps(self):
        check_equal(self._ask("invalid_maps"), [])
        for name in [*self.snapshots, None]:
            said = self.rbd(
                "object-map", "check", "--err-to-stderr=true", self.spec + (f"@{name}" if name else "")
            ).err
            # As with librbd, a guest's zeroes behind the end of an object count as a change.
            wrong = [
                line
                for line in said.splitlines()
                if "object map error" in line and (name or not line.endswith("as 1, but should be 3"))
            ]
            check(not wrong, f"rbd object-map check of {self.name} at {name}: {wrong}")
        check(not any(self._ask("invalid_maps")), "rbd object-map check has flagged a snapshot")

    def finish(self):
        """Execute through our node beside a guest, commit, and check."""
        with self.served() as client:
            with self.busy(client, MIB // 2):
                self.execute()
                self.commit()
            self.check_through(client)
            check(
                "migration execute for" in client.daemon.output(),
                f"our node has not executed: {client.daemon.output()}",
            )
        self.check_all()


def apply_diff(disk, diff):
    """Change a bytearray as `rbd import-diff` would."""
    at = len(b"rbd diff v1\n")
    while (tag := diff[at : at + 1]) != b"e":
        if tag in (b"f", b"t"):
            at += 5 + struct.unpack_from("<I", diff, at + 1)[0]
        elif tag == b"s":
            (size,), at = struct.unpack_from("<Q", diff, at + 1), at + 9
            disk[:] = disk[:size].ljust(size, b"\0")
        else:
            (offset, length), at = struct.unpack_from("<QQ", diff, at + 1), at + 17
            disk[offset : offset + length] = diff[at : at + length] if tag == b"w" else bytes(length)
            at += length * (tag == b"w")


# --- clones of an image that is migrated ---


def clone_goes_on(t, kind, ends, options=()):
    with librbd(t) as other:
        template = Disk.new(t, other, "template")
        if kind == "clone of an encrypted parent":
            template.encrypt()
        template.change(FULL + FULL_HISTORY if "encrypted" in kind else HISTORY)
        disk = template.clone("s2", "a", 1 if kind == "clone of format 1" else 2)
        if kind == "encrypted clone":
            disk.encrypt()
        if kind == "grandchild":
            disk = disk.change([("write", 7 * BLOCK, BLOCK, 20), ("create_snap", "s")]).clone("s", "b")
        disk.change([("create_snap", "own")])
        with disk.served() as client:
            for step in (
                lambda: template.prepare(*options, pool=DATA_POOL),
                *(getattr(template, name) for name in ends),
            ):
                with disk.busy(client, MIB):
                    step()
                disk.check_through(client)
                disk.check_ours()
        disk.check_all()


COMMIT, ABORT = ("execute", "commit"), ("abort",)
cases(
    "rbd/live_migration",
    [("busy clone goes on while its parent is migrated", clone_goes_on, "clone", COMMIT)],
    core=True,
)
cases(
    "rbd/live_migration",
    [
        *(
            (f"busy {kind} goes on while its parent is migrated", clone_goes_on, kind, COMMIT, options)
            for kind, options in (
                ("clone of format 1", STRIPED),
                ("grandchild", LARGER),
                ("encrypted clone", ()),
                ("clone of an encrypted parent", ()),
            )
        ),
        *(
            (f"busy {kind} goes on while the migration of its parent is aborted", clone_goes_on, kind, ends)
            for kind, ends in (
                ("clone", ABORT),
                ("grandchild", ("execute", "abort")),
                ("encrypted clone", ABORT),
            )
        ),
    ],
)


@test()
def idle_clone_reads_right_after_its_parent_has_lost_its_source(t):
    """Nobody tells a clone of `execute` and `commit`."""
    with librbd(t) as other:
        template = Disk.new(t, other, "template").change(HISTORY)
        disk = template.clone("s3", "a")
        template.prepare(*SMALLER)
        with disk.served() as writer, disk.served(writable=False) as reader:
            for client in (writer, reader):
                client.read(0, BLOCK)
            template.execute()
            template.commit()
            disk.check_through(reader)
            disk.change_through(writer, [("write", 3 * MIB + BLOCK, BLOCK, 20)])
            disk.check_through(writer)
        disk.check_all()


# --- the target ---

# The first changes of objects with all kinds of histories.
CHANGES = [
    ("write", 2 * BLOCK, BLOCK, 30),
    ("write", 2 * OBJECT + BLOCK, BLOCK, 31),
    ("write", 8 * OBJECT, OBJECT, 32),
    ("zero", 12 * OBJECT, 4 * OBJECT),
    ("zero", 9 * OBJECT + BLOCK, BLOCK),
    ("write", MIB + 8 * OBJECT, BLOCK, 33),
    ("write", 2 * MIB + 4 * OBJECT, BLOCK, 34),
]
WRITES = [step for step in CHANGES if step[0] == "write"]


def target_is_used(t, options=(), pool=POOL, **how):
    with librbd(t) as other:
        disk = Disk.new(t, other, **how).change(HISTORY).prepare(*options, pool=pool)
        disk.check_ours()
        with disk.served() as client:
            disk.change_through(client, CHANGES)
            disk.check_through(client)
        disk.check_ours()
        disk.check_librbd()
        disk.finish() if disk.has_maps else (disk.execute(), disk.commit(), disk.check_all())


cases("rbd/live_migration", [("target is used from prepare on", target_is_used)], core=True)
cases(
    "rbd/live_migration",
    [
        ("target in another pool is used", target_is_used, (), DATA_POOL),
        (
            "target in a namespace with a data pool is used",
            target_is_used,
            ("--data-pool", DATA_POOL),
            f"{POOL}/{SPACE}",
        ),
        ("target with larger objects is used", target_is_used, LARGER),
        ("target with smaller objects is used", target_is_used, SMALLER),
        ("target with striping is used", target_is_used, STRIPED),
        ("target without a lock is used", lambda t: target_is_used(t, wanted=("layering",))),
        (
            "target of a source of format 1 is used",
            lambda t: target_is_used(t, ("--image-feature", "layering"), is_format1=True),
        ),
        ("target with a journal is used", lambda t: target_is_used(t, wanted=(*DEFAULT, "journaling"))),
    ],
)


def target_changes(t, steps, history=HISTORY, options=()):
    """Each list of steps has a node of its own, which knows nothing of the deep copies before."""
    with librbd(t) as other:
        disk = Disk.new(t, other).change(history).prepare(*options)
        for some in steps:
            with disk.served() as client:
                disk.change_through(client, [("write", 0, BLOCK, 40), *some])
            disk.check_ours()
        disk.finish()


SHRINK_AND_GROW = [
    [("resize", MIB // 2 + BLOCK)],
    [("resize", 4 * MIB)],
    [("write", 2 * MIB + BLOCK, BLOCK, 41)],
]
# Objects that no snapshot has.
LATE = [("write", 0, MIB, 1), ("create_snap", "s1"), ("write", 2 * MIB, MIB, 2)]
cases(
    "rbd/live_migration",
    [
        (
            "discards of a target keep its snapshots",
            target_changes,
            [[("discard", OBJECT, 3 * MIB)], CHANGES],
        ),
        (
            "discards of a target without snapshots hide the source",
            target_changes,
            [[("discard", OBJECT, 2 * MIB)], CHANGES],
            FIRST,
        ),
        (
            "snapshots made during the migration keep their data",
            target_changes,
            [
                [("create_snap", "n1"), *CHANGES[:3], ("create_snap", "n2")],
                [*CHANGES[2:], ("create_snap", "n3")],
            ],
        ),
        (
            "first snapshots made during the migration keep their data",
            target_changes,
            [[("create_snap", "n1"), *CHANGES[:3], ("create_snap", "n2")], CHANGES],
            FIRST,
        ),
        (
            "snapshots removed during the migration leave the others intact",
            target_changes,
            [
                [("remove_snap", "s2"), *CHANGES[:3]],
                [("remove_snap", "s3"), *CHANGES[2:5]],
                [("remove_snap", "s1"), *CHANGES[4:]],
            ],
        ),
        ("target that shrinks and grows has zeroes there", target_changes, SHRINK_AND_GROW),
        (
            "striped target that shrinks and grows has zeroes there",
            target_changes,
            SHRINK_AND_GROW,
            HISTORY,
            STRIPED,
        ),
        (
            "target without snapshots that shrinks and grows has zeroes there",
            target_changes,
            SHRINK_AND_GROW,
            FIRST,
        ),
        (
            "target that shrinks and grows at once keeps its snapshots",
            target_changes,
            [[("resize", MIB), ("resize", 3 * MIB)]],
            LATE,
        ),
        (
            "target that shrinks, gets a snapshot and grows keeps its snapshots",
            target_changes,
            [[("resize", MIB), ("create_snap", "n1")], [("resize", 3 * MIB)]],
            LATE,
        ),
        (
            "target that shrinks twice keeps a valid object map",
            target_changes,
            [[("resize", 2 * MIB), ("resize", MIB)]],
            FIRST,
        ),
        (
            "snapshot made before a shrink of the target keeps its data",
            target_changes,
            [[("create_snap", "n1"), ("resize", MIB)]],
        ),
        (
            "snapshots made between a shrink and a growth of the target keep their data",
            target_changes,
            [[("resize", MIB), ("create_snap", "n1")], [("resize", 3 * MIB), ("create_snap", "n2")]],
        ),
        (
            "target that grows over what only a snapshot has reads zeroes there",
            target_changes,
            [
                [("resize", 5 * MIB)],
                [
                    ("write", 4 * MIB - BLOCK, 2 * BLOCK, 42),
                    ("write", 3 * MIB + 5 * OBJECT, BLOCK, 43),
                    ("discard", 4 * MIB - OBJECT, OBJECT),
                ],
            ],
        ),
    ],
)


@test()
def source_that_was_rolled_back_to_a_removed_snapshot_is_copied(t):
    """librbd's own deep copy loses the data of such a source."""
    with librbd(t) as other:
        disk = Disk.new(t, other).change([*FIRST, ("create_snap", "s1"), ("create_snap", "s2")])
        disk.rbd("snap", "rollback", f"{disk.spec}@s2")
        disk.change([("remove_snap", "s2")]).prepare().finish()


@test()
def execute_leaves_no_object_behind_the_end(t):
    """librbd's shrink copies no empty object of the source for the snapshots."""
    with librbd(t) as other:
        disk = Disk.new(t, other).change([("write", 0, MIB, 1)])

        def name():
            return f"{plain(t).rbd_json('info', disk.spec)['block_name_prefix']}.{40:016x}"

        plain(t).rados("-p", POOL, "create", name())
        disk.rbd("object-map", "rebuild", disk.spec)
        disk.prepare().change([("create_snap", "n1"), ("resize", MIB)]).finish()
        check_equal(other("exists", name()), False)


def maintenance_of_a_target(t, commands, is_clone=False, rebuilt_snapshots=()):
    with librbd(t) as other:
        disk = Disk.new(t, other, "first").change([*HISTORY, ("write", 20 * OBJECT, OBJECT, 11)])
        if is_clone:
            disk = disk.clone("s1", "a").change(CLONE_HISTORY)
        disk.prepare()
        with disk.served() as client:
            disk.change_through(
                client,
                [*CHANGES, ("zero", 20 * OBJECT, OBJECT - BLOCK), ("zero", 21 * OBJECT - BLOCK, BLOCK)],
            )
            with disk.busy(client, MIB // 2):
                for command in commands:
                    disk.rbd(*command.format(disk.spec).split())
            # The guest is idle: the tool writes a snapshot's map itself, over the updates of a deep copy
            # (docs/data-safety.md).
            for name in rebuilt_snapshots:
                disk.rbd("object-map", "rebuild", f"{disk.spec}@{name}")
            disk.check_through(client)
        disk.check_ours()
        disk.finish()


REBUILD, SNAPSHOTS = "object-map rebuild {}", ("s1", "s2", "same", "s3")
cases(
    "rbd/live_migration",
    [
        ("sparsify of a target does not bring the source back", maintenance_of_a_target, ["sparsify {}"]),
        ("object maps of a target are rebuilt", maintenance_of_a_target, [REBUILD], False, SNAPSHOTS),
        (
            "target gets object maps",
            maintenance_of_a_target,
            ["feature disable {} object-map", "feature enable {} object-map fast-diff", REBUILD],
            False,
            SNAPSHOTS,
        ),
        (
            "target gets a journal and loses it",
            maintenance_of_a_target,
            ["feature enable {} journaling", "feature disable {} journaling"],
        ),
        ("target that is a clone is flattened before execute", maintenance_of_a_target, ["flatten {}"], True),
    ],
)


# For a clone. In one of the larger objects is parent data that never changes, and a hole that is filled after
# a snapshot.
CLONE_HISTORY = [
    ("write", 5 * OBJECT, BLOCK, 3),
    ("create_snap", "s1"),
    ("write", MIB + OBJECT, BLOCK, 4),
    ("discard", 10 * OBJECT, OBJECT),
    ("create_snap", "s2"),
    ("write", 3 * BLOCK, BLOCK, 5),
]


def source_is_a_clone(t, options, key=None, history=None):
    with librbd(t) as other:
        parent = Disk.new(t, other, "parent")
        if key in ("parent's", "both"):
            parent.encrypt()
        parent.change(
            [
                *(FULL if key else [("write", 0, MIB + OBJECT, 1), ("write", 2 * MIB, MIB, 2)]),
                ("create_snap", "s"),
            ]
        )
        disk = parent.clone("s", "a")
        if key in ("own", "both"):
            disk.encrypt()
        disk.change(history or (FULL_HISTORY if key else CLONE_HISTORY)).prepare(*options)
        with disk.served() as client:
            disk.change_through(client, WRITES)
            disk.check_through(client)
        disk.check_ours()
        disk.finish()
        check_equal("parent" in plain(t).rbd_json("info", disk.spec), "--flatten" not in options)
        if "--flatten" not in options:
            with disk.served() as client, disk.busy(client, MIB // 2):
                disk.rbd("flatten", disk.spec)
            disk.check_librbd()


cases(
    "rbd/live_migration",
    [
        ("migrated clone keeps its parent", source_is_a_clone, ()),
        ("migrated clone with larger objects keeps its parent", source_is_a_clone, LARGER),
        (
            "snapshots that prepare has detached get their parent data",
            source_is_a_clone,
            (),
            None,
            [*CLONE_HISTORY, ("resize", 2 * MIB + 5 * OBJECT), ("resize", 3 * MIB)],
        ),
        ("migrated clone is flattened", source_is_a_clone, ("--flatten",)),
        ("migrated clone is flattened and striped", source_is_a_clone, ("--flatten", *STRIPED)),
        ("migrated clone with its parent's key keeps its parent", source_is_a_clone, (), "parent's"),
        ("migrated clone with its parent's key is flattened", source_is_a_clone, ("--flatten",), "parent's"),
        ("migrated clone with its own key keeps its plain parent", source_is_a_clone, (), "own"),
        # As after `rbd flatten`, snapshots would keep a LUKS header that only a clone may have.
        (
            "migrated clone with its own key is flattened",
            source_is_a_clone,
            ("--flatten",),
            "own",
            FULL_HISTORY[:1],
        ),
        (
            "migrated clone with its own key and smaller objects keeps its encrypted parent",
            source_is_a_clone,
            SMALLER,
            "both",
        ),
    ],
)


def encrypted_target_is_used(t, options):
    with librbd(t) as other:
        disk = Disk.new(t, other).encrypt().change(FULL + FULL_HISTORY).prepare(*options)
        with disk.served() as client:
            disk.change_through(client, CHANGES)
            disk.check_through(client)
        disk.check_ours()
        disk.finish()


cases(
    "rbd/live_migration",
    [
        ("encrypted target is used", encrypted_target_is_used, ()),
        ("encrypted target with smaller objects is used", encrypted_target_is_used, SMALLER),
    ],
)


@test()
def clone_with_its_own_key_is_not_flattened_by_a_node_without_the_key(t):
    with librbd(t) as other:
        disk = (
            Disk.new(t, other, "parent")
            .change([*FULL, ("create_snap", "s")])
            .clone("s", "a")
            .encrypt()
            .prepare("--flatten")
        )
        with Served(t, disk.name) as client:
            client.write(0, client.read(0, BLOCK))
            client.flush()
            done = Tool(t, "migration", "execute", disk.spec).wait()
            check(done.status != 0, done)
        disk.finish()


def librbd_executes_the_rest(t, options):
    with librbd(t) as other:
        disk = Disk.new(t, other).change(HISTORY).prepare(*options)
        with disk.served() as client:
            disk.change_through(client, CHANGES)
        disk.change([("write", 6 * BLOCK, BLOCK, 50), ("write", 4 * OBJECT, BLOCK, 51)])
        with disk.served(writable=False) as reader:
            disk.check_through(reader)
            disk.execute()
            disk.commit()
            disk.check_through(reader)
        disk.check_all()


cases(
    "rbd/live_migration",
    [
        ("librbd executes what our node has left", librbd_executes_the_rest, ()),
        ("librbd executes what our node has left of larger objects", librbd_executes_the_rest, LARGER),
    ],
)


@test()
def abort_keeps_our_writes(t):
    with librbd(t) as other:
        disk = Disk.new(t, other).change(HISTORY).prepare(pool=DATA_POOL)
        with disk.served() as client:
            # Zeroes at the end of an object get lost in librbd's abort, whichever driver has written them.
            disk.change_through(client, WRITES)
            done = Tool(t, "migration", "abort", disk.spec).wait()
            check(done.status != 0, f"aborted under a guest: {done}")
        disk.abort()
        disk.check_librbd()
        disk.check_ours()


def killed_during_execute(t, is_finished_by_librbd):
    """Each object has five versions, and the node is far away, so the kill leaves deep copies half done."""
    with librbd(t) as other:
        steps = [
            step
            for number in range(4)
            for step in (("write", 0, 3 * MIB, number), ("create_snap", f"s{number}"))
        ]
        disk = Disk.new(t, other).change([*steps, ("write", 0, 3 * MIB, 4)]).prepare()
        served = disk.served(cell=far_away(t, 0.1))
        with served.daemon, served.client as client:
            disk.change_through(client, [("write", 3 * MIB - BLOCK, BLOCK, 5)])
            tool = Tool(t, "migration", "execute", disk.spec)
            other("wait_for_object", t.image(disk.name), 0)
            tool.process.kill()
            served.daemon.kill()
            tool.wait()
        for watcher in plain(t).rbd_json("status", disk.spec)["watchers"]:
            plain(t).blocklist("add", watcher["address"])
        found = dict(other("checksums_of_versions", t.image(disk.name), None))[None]
        check(
            found[0] != zlib.crc32(disk.head[:BLOCK]),
            "the deep copy of the first object is complete, or librbd has learned to see that it is not",
        )
        disk.check_ours()
        if is_finished_by_librbd:
            disk.execute()
            disk.commit()
            disk.check_librbd()
        else:
            disk.finish()


cases(
    "rbd/live_migration",
    [
        ("our node completes deep copies that a kill has interrupted", killed_during_execute, False),
        ("librbd completes our deep copies that a kill has interrupted", killed_during_execute, True),
    ],
)


# --- readers that stay open ---


def read_sequentially(client, start, end):
    """In pieces that the driver reads ahead."""
    return b"".join(client.read(at, OBJECT // 4) for at in range(start, end, OBJECT // 4))


def read_ahead_beside_an_incomplete_deep_copy(t, is_clone):
    """The copy of object 8 has had its first step, as after a kill. librbd completes it when the reader has
    come to the end of object 7."""
    with librbd(t) as other:
        steps = [
            ("write", 0, 3 * MIB, 1),
            ("create_snap", "v1"),
            ("write", 0, 3 * MIB, 2),
            ("create_snap", "v2"),
            ("write", 0, 3 * MIB, 3),
        ]
        disk = Disk.new(t, other, wanted=("layering", "exclusive-lock")).change(steps).prepare()
        disk.change([("write", number * OBJECT, BLOCK, 4) for number in range(8)])
        with open(t.path("step"), "wb") as file:
            file.write(disk.snapshots["v1"][8 * OBJECT : 9 * OBJECT])
        plain(t).rados(
            "-p",
            POOL,
            "put",
            f"{plain(t).rbd_json('info', disk.spec)['block_name_prefix']}.{8:016x}",
            t.path("step"),
        )
        with (
            disk.clone("v2", "b").served()
            if is_clone
            else disk.served(writable=False, snapshot="v2") as reader
        ):
            found = read_sequentially(reader, 0, 8 * OBJECT)
            disk.change([("write", 8 * OBJECT, BLOCK, 5)])
            compare(disk.snapshots["v2"], found + read_sequentially(reader, 8 * OBJECT, 3 * MIB), "v2")


cases(
    "rbd/live_migration",
    [
        (
            "snapshot is read right beside an incomplete deep copy",
            read_ahead_beside_an_incomplete_deep_copy,
            False,
        ),
        (
            "clone is read right beside an incomplete deep copy",
            read_ahead_beside_an_incomplete_deep_copy,
            True,
        ),
    ],
)


@test()
def snapshot_is_read_right_behind_the_deep_copies_of_a_guest(t):
    """The guest is far away, and its deep copies take many steps. So the reader always finds the next one in
    progress."""
    with librbd(t) as other:
        steps = [
            step
            for number in range(1, 13)
            for step in (("write", 0, 24 * OBJECT, number), ("create_snap", f"v{number}"))
        ]
        disk = Disk.new(t, other).change([*steps, ("write", 0, 24 * OBJECT, 13)]).prepare()
        with (
            disk.served(cell=far_away(t, 0.005), cache={"direct": True}) as guest,
            disk.served(writable=False, snapshot="v12") as reader,
        ):
            found = b""
            guest.write(0, bytes(BLOCK))
            for number in range(1, 24):
                guest.submit(WRITE, number * OBJECT, BLOCK, bytes(BLOCK))
                other("wait_for_object", t.image(disk.name), number)
                found += read_sequentially(reader, len(found), number * OBJECT)
                guest.receive()
            compare(disk.snapshots["v12"], found + read_sequentially(reader, len(found), 3 * MIB), "v12")


def snapshot_is_copied_during_execute(t, is_executed_by_us):
    """The snapshot has data where its parent has holes, and the same overlap with the parent as with the
    source."""

    def zeroes():
        with StatusClient(t.work, socket, "r") as client:
            return sum(length for length, bits in client.status(0, 3 * MIB) if bits & ZERO)

    with librbd(t) as other:
        parent = Disk.new(t, other, "parent").change([("write", 0, MIB // 2, 1), ("create_snap", "s")])
        disk = parent.clone("s", "a").change([("write", MIB, MIB, 2), ("create_snap", "backup")]).prepare()
        with Daemon(t.cell, t.work) as daemon, disk.served() as guest:
            if is_executed_by_us:
                disk.change_through(guest, [("write", 3 * MIB - BLOCK, BLOCK, 3)])
            daemon.add(node(t, disk.name, snapshot="backup", **{"read-only": True}))
            socket = daemon.export("r", writable=False)
            for step in (lambda: None, disk.execute, disk.commit):
                step()
                # qemu-img reads no range that block status reports as zeroes.
                t.img("convert", "-f", "raw", f"nbd+unix:///r?socket={socket}", t.path("copy"))
                with open(t.path("copy"), "rb") as file:
                    compare(disk.snapshots["backup"], file.read(), "the copy")
                check(zeroes() == 3 * MIB // 2, f"block status reports {zeroes()} bytes of zeroes")
            daemon.quit()


cases(
    "rbd/live_migration",
    [
        ("open snapshot is copied right after librbd has executed", snapshot_is_copied_during_execute, False),
        (
            "open snapshot is copied right after our node has executed",
            snapshot_is_copied_during_execute,
            True,
        ),
    ],
)


# --- commands ---


@test()
def execute_shows_progress(t):
    with librbd(t) as other:
        disk = Disk.new(t, other).change(HISTORY).prepare()
        with disk.served(cell=far_away(t, 0.03)) as client, disk.busy(client):
            shown = percentages(disk.execute().err)
        check(shown and shown == sorted(shown), shown)
        check_equal(plain(t).rbd_json("status", disk.spec)["migration"]["state"], "executed")
        disk.check_librbd()


@test()
def rollback_is_refused_until_the_migration_is_executed(t):
    with librbd(t) as other:
        disk = Disk.new(t, other).change(HISTORY).prepare()
        command = "snapshot", "-a", "s1", url(t, disk.name)
        t.fails("qemu-img", *command, names=("busy",))
        disk.check_ours()
        disk.execute()
        t.img(*command, quiet=False)
        disk.head = bytearray(disk.snapshots["s1"])
        disk.commit()
        disk.check_librbd()


@test()
def import_is_refused_until_it_is_executed(t):
    with librbd(t) as other:
        disk = Disk(t, other, "a", some_bytes(MIB))
        with open(t.path("stream"), "wb") as file:
            file.write(disk.head)
        source = json.dumps({"type": "raw", "stream": {"type": "file", "file_path": t.path("stream")}})
        disk.rbd("migration", "prepare", "--import-only", "--source-spec", source, disk.spec)
        with Daemon(t.cell, t.work) as daemon:
            for is_read_only in (False, True):
                try:
                    daemon.add(node(t, **{"read-only": is_read_only}))
                except QmpError as error:
                    check("rbd migration execute" in str(error), error)
                else:
                    check(False, "it was opened")
        disk.execute()
        with disk.served() as client, disk.busy(client):
            disk.commit()
        disk.check_librbd()
