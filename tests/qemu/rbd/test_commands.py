# SPDX-License-Identifier: GPL-2.0-or-later
"""Every subcommand of the rbd tool that can touch an image in use, or its parent: beside a busy guest, with
the C driver and with ours.

A script is a list of rows that run one after the other on one image, `a`. Each driver gets a pool of its own,
so that names and snapshot ids are the same. After each row ours must not be worse: exit status, errors of the
guest, lock, data and metadata.

The scripts also run with the map option `exclusive`. A command that it refuses is repeated as the manual
says: with the option removed meanwhile.
"""

import glob
import os
import re
import struct
from dataclasses import dataclass, replace

from lib.harness import Skip, cases, check, test
from lib.rbd import BITS, ERASURE_POOL, MIB, Served, c_cell, plain, some_bytes
from lib.rbd_lock import DEFAULT, ESHUTDOWN
from lib.rbd_operator import BLOCK, OBJECT, PASSPHRASE, WITH_KEY, Guest, Tool, librbd

SIZE = 8 * MIB
# Where the guest works. The offsets of a LUKS header and of the operator's writes are elsewhere, whether they
# count the header or not.
START, LENGTH = 3 * MIB, MIB
# Of an image or its parent: data; zeroes that take space; an object with a hole; one that ends in zeroes;
# half of the guest's objects.
PIECES = [
    (0, MIB, 1),
    (MIB, 4 * OBJECT, None),
    (2 * MIB + 8 * BLOCK, BLOCK, 2),
    (2 * MIB + OBJECT, BLOCK, 3),
    (2 * MIB + OBJECT + BLOCK, OBJECT - BLOCK, None),
    (START, LENGTH // 2, 4),
    (4 * MIB, 3 * MIB // 2, 5),
]
KINDS = ("plain image", "clone", "encrypted clone")
# The map calls an object changed that is not. Either driver marks an object before a request, which may then
# change nothing.
UNCHANGED = "marked as 1, but should be 3"


@dataclass
class Row:
    """One command. In braces: the pool; the `id` of the image and of its `parent`; the lock's `cookie` and
    `locker`."""

    command: str
    # With the C driver the command fails.
    fails: bool = False
    # The guest's writes change nothing meanwhile, as the command overwrites them.
    is_steady: bool = False
    # The guest only reads meanwhile: the tool does the work itself, and starts again whenever a write of
    # either driver takes the lock.
    needs_the_lock: bool = False
    # The data is random afterwards.
    has_new_key: bool = False
    # The sizes of the objects are compared, too.
    frees_space: bool = False
    # The image is demoted before or afterwards. Nobody can write to it then: librbd acquires the lock all the
    # same, and ours does not.
    is_demoted: bool = False
    # The command acquires the lock itself, and so fails beside one writer.
    is_second_writer: bool = False


def refused(command, **more):
    return Row(command, fails=True, **more)


def second_writer(command, **more):
    return Row(command, is_second_writer=True, **more)


SCRIPTS = {
    "readers and writers": [
        "info a",
        "status a",
        "disk-usage a",
        "lock list a",
        "watch a",
        "snap create a@s",
        "snap list a",
        "children a@s",
        "diff a",
        "export a exported",
        "export-diff a@s exported.diff",
        "copy a copied",
        "deep copy a deep",
        "bench --io-type read --io-total 64K a",
        second_writer("import-diff operator.diff a"),
        refused("import exported a"),
        refused("create -s 1M a"),
        refused("lock add a mine"),
        "persistent-cache invalidate a",
        "persistent-cache flush a",
        second_writer("object-map check a", needs_the_lock=True),
        second_writer("encryption format a luks1 passphrase", has_new_key=True),
        second_writer("bench --io-type write --io-total 4K --io-threads 1 a", has_new_key=True),
    ],
    "snapshots": [
        "snap create a@s",
        refused("snap create a@s"),
        "snap create --skip-quiesce a@t",
        "snap rename a@t a@u",
        "snap protect a@s",
        refused("snap remove a@s"),
        "snap unprotect a@s",
        second_writer("snap limit set --limit 2 a"),
        refused("snap create a@v"),
        second_writer("snap limit clear a"),
        refused("snap rollback a@s"),
        "clone a@s child",
        "snap remove a@s",
        "snap create a@v",
        "remove child",
        "snap remove a@u",
        "snap create a@w",
        "snap purge a",
    ],
    "size and space": [
        "resize -s 12M a",
        refused("resize -s 5M a"),
        Row("sparsify a", frees_space=True),
        "snap create a@s",
        "resize --allow-shrink -s 4708K a",
        "resize -s 9M a",
        "sparsify --sparse-size 16K a",
        refused("sparsify --sparse-size 128K a"),
    ],
    "features": [
        "snap create a@s",
        "object-map rebuild a",
        "object-map rebuild a@s",
        "feature disable a fast-diff",
        refused("object-map rebuild a"),
        "feature enable a object-map fast-diff",
        "object-map rebuild a",
        "object-map rebuild a@s",
        refused("feature enable a object-map"),
        refused("feature disable a exclusive-lock"),
        refused("feature disable a layering"),
        "feature disable a deep-flatten",
        "feature disable a exclusive-lock object-map fast-diff",
        "feature enable a exclusive-lock",
        "feature enable a object-map",
        "object-map rebuild a",
        "object-map rebuild a@s",
    ],
    "names and settings": [
        "image-meta set a color green",
        "image-meta remove a color",
        refused("image-meta remove a color"),
        "config image set a rbd_concurrent_management_ops 5",
        refused("config image set a rbd_concurrent_management_ops many"),
        "config image remove a rbd_concurrent_management_ops",
        "config pool set {pool} rbd_concurrent_management_ops 5",
        "config pool remove {pool} rbd_concurrent_management_ops",
        "config global set client rbd_concurrent_management_ops 10",
        "config global remove client rbd_concurrent_management_ops",
        "create -s 1M b",
        refused("rename a b"),
        "rename a c",
        "rename c a",
        refused("remove a"),
        second_writer("trash move a"),
        refused("trash remove {id}"),
        refused("trash purge"),
        "trash restore {id}",
        "lock remove a {cookie} {locker}",
    ],
    "groups": [
        "group create g",
        "group image add g a",
        second_writer("group snap create g@s"),
        "group snap rename g@s t",
        "group rename g h",
        "group snap remove h@t",
        second_writer("group snap create h@u", is_steady=True),
        second_writer("group snap rollback h@u", is_steady=True),
        "group snap remove h@u",
        "group image remove h a",
        "group image add h a",
        second_writer("group snap create h@v"),
        "group remove h",
    ],
    "mirroring": [
        "mirror pool enable {pool} image",
        "mirror pool peer add {pool} client.peer@elsewhere",
        "image-meta set a color green",
        "snap create a@s",
        "snap protect a@s",
        second_writer("snap limit set --limit 20 a"),
        "mirror image enable a snapshot",
        "mirror image snapshot a",
        # The image's state needs several objects now.
        f"image-meta set a long {'x' * 9000}",
        "mirror image snapshot a",
        refused("mirror image resync a"),
        refused("mirror image promote a"),
        refused("mirror pool disable {pool}"),
        "mirror image disable a",
        "mirror image enable a snapshot",
        *(
            Row(f"mirror {words}", is_demoted=True, is_second_writer="demote" in words)
            for words in ("image demote a", "image promote a", "pool demote {pool}", "pool promote {pool}")
        ),
    ],
    "journals": [
        second_writer("feature enable a journaling"),
        refused("feature disable a exclusive-lock"),
        "journal info --image a",
        "journal status --image a",
        refused("journal client disconnect --image a --client-id nobody"),
        "snap create a@s",
        "snap protect a@s",
        "snap unprotect a@s",
        "snap rename a@s a@t",
        second_writer("snap limit set --limit 5 a"),
        "image-meta set a color green",
        "resize -s 12M a",
        "sparsify a",
        "object-map rebuild a",
        "rename a b",
        "rename b a",
        "snap remove a@t",
        *(
            Row(f"journal {words}", needs_the_lock=True, is_steady=True, is_second_writer="reset" in words)
            for words in ("inspect --image a", "export --image a --path exported.journal", "reset --image a")
        ),
        "feature disable a journaling",
        "mirror pool enable {pool} image",
        second_writer("mirror image enable a journal"),
        refused("feature disable a journaling"),
        "mirror image disable a",
        "mirror pool enable {pool} pool",
        "mirror pool disable {pool}",
    ],
    "the parent": [
        # After `migration commit --force` the C driver reads wrong data: test_live_migration.py has that
        # for ours.
        refused("migration prepare a"),
        "migration prepare parent",
        "migration execute parent",
        refused("migration commit parent"),
        "migration abort parent",
        "snap create a@s",
        "snap create parent@t",
        "resize --allow-shrink -s 1M parent",
        "sparsify parent",
        "snap rollback parent@t",
        "feature disable parent object-map",
        "snap rename parent@s parent@golden",
        "rename parent old",
        "rename old parent",
        "snap remove parent@golden",
        "snap purge parent",
        refused("remove parent"),
        "trash move parent",
        "trash restore {parent}",
        Row("flatten a", frees_space=True),
        refused("flatten a"),
        "remove parent",
    ],
}
# The parent of a mirrored clone has to be mirrored, too.
MIRRORED_PARENT = "mirror image enable parent snapshot"
# Beside one writer this removes the journal, and can't create the new one.
FAILS_HALFWAY = "journal reset"
# librbd opens no encrypted image with a journal.
IMPOSSIBLE = (("the parent", "plain image"), ("journals", "encrypted clone"))

IRRELEVANT = {
    "only reads records, and tells no client": (
        "config global get",
        "config global list",
        "config image get",
        "config image list",
        "config pool get",
        "config pool list",
        "group image list",
        "group info",
        "group list",
        "group snap info",
        "group snap list",
        "image-meta get",
        "image-meta list",
        "list",
        "mirror image status",
        "mirror pool info",
        "mirror pool status",
        "namespace list",
        "pool stats",
        "trash list",
    ),
    "concerns no image": (
        "merge-diff",
        "mirror pool peer bootstrap create",
        "mirror pool peer bootstrap import",
        "mirror pool peer remove",
        "mirror pool peer set",
        "namespace create",
        "namespace remove",
        "pool init",
    ),
    "is for the manager, which then does what another row does": (
        "mirror snapshot schedule add",
        "mirror snapshot schedule list",
        "mirror snapshot schedule remove",
        "mirror snapshot schedule status",
        "perf image iostat",
        "perf image iotop",
        "trash purge schedule add",
        "trash purge schedule list",
        "trash purge schedule remove",
        "trash purge schedule status",
    ),
    "appends to a journal without the lock, so it is only for an image that nobody has open": (
        "journal import",
    ),
    "starts or stops another client, as in test_lock.py": (
        "device attach",
        "device detach",
        "device list",
        "device map",
        "device unmap",
    ),
}


def rows_of(script):
    return [row if isinstance(row, Row) else Row(row) for row in script]


@test(core=True)
def every_subcommand_is_a_row_or_is_listed(t):
    text = plain(t).rbd("help")
    # A name ends at its alias, or at its description, which begins with a capital letter.
    known = {
        name.strip()
        for name in re.findall(
            r"^    ((?:[a-z-]+(?: |$))+)", text[: text.index("Optional arguments")], re.MULTILINE
        )
    }
    check(len(known) > 100, known)
    commands = [row.command for script in SCRIPTS.values() for row in rows_of(script)]
    tried = {
        max((name for name in known if f"{command} ".startswith(f"{name} ")), key=len, default=None)
        for command in commands
    }
    listed = {name for names in IRRELEVANT.values() for name in names}
    check(not known - tried - listed, f"neither a row nor listed: {sorted(known - tried - listed)}")
    check(not tried & listed, f"both a row and listed: {sorted(tried & listed)}")


class Run:
    """One script with one driver."""

    def __init__(self, t, other, kind, ceph, data_pool, has_one_writer):
        # Whether the image is to have the map option `exclusive`, and whether it has.
        self.has_one_writer, self.is_exclusive, self.is_ours = has_one_writer, False, False
        self.t, self.other, self.ceph, self.data_pool, self.kind = t, other, ceph, data_pool, kind
        self.passphrase = PASSPHRASE if kind == "encrypted clone" else None
        # What stands for the names in braces; the requests of the guest between which each snapshot was made.
        self.names, self.windows = {}, {}
        # The length of the LUKS header; the guest's name as a client of the cluster.
        self.header, self.guest_name = 0, None

    def _make_image(self):
        other, features = self.other, sum(BITS[name] for name in DEFAULT)
        other(
            "create", "a" if self.kind == "plain image" else "parent", SIZE, features, PIECES, self.data_pool
        )
        if self.kind != "plain image":
            other("snapshot", "parent", "s")
            other("clone", "parent", "a", 0, features)
            self.names["parent"] = self.ceph.rbd_json("info", self.names["pool"] + "/parent")["id"]
        if self.passphrase:
            self.header = other("encrypt", "a", self.passphrase)
            # In an object that it has made, librbd reads garbage where nobody has written.
            other("write", "a", [(START + LENGTH // 2, LENGTH // 2, None)], self.passphrase)
        if self.kind != "plain image":
            # Zeroes that hide the parent's data.
            other("write", "a", [(OBJECT, OBJECT, None)], self.passphrase)

    def play(self, cell, pool, rows):
        """What there is to see after each row, and at the end."""
        other, self.names["pool"], self.is_ours = self.other, pool, cell is self.t.cell
        other("enter_new_pool", pool)
        self._make_image()
        self._set_exclusive(self.has_one_writer)
        self.names["id"] = other("spy", "a")
        served = Served(
            self.t, cell=cell, ceph=self.ceph, pool=pool, image="a", **(WITH_KEY if self.passphrase else {})
        )
        with served.daemon, served.client as client:
            with Guest(client, START, some_bytes(LENGTH // 2, 4) + bytes(LENGTH // 2)) as guest:
                (self.guest_name,) = other("lockers", self.names["id"])
                seen = [self._row(row, guest) for row in rows]
            status, output = served.daemon.quit(60), served.daemon.output()
            # `lock remove` blocklists the guest, whose cached writes are then lost. Only our driver shows
            # that in its exit status.
            end = {
                "exit status of the daemon": status
                - ("was blocklisted" in output and "acknowledged writes are lost" in output)
            }
        other("spy", None)
        if not any(row.has_new_key for row in rows):
            end |= self._end(guest)
        other("remove_pool")
        return [*seen, end]

    def _tool(self, command):
        words = [word.format(**self.names) for word in command.split()]
        return Tool(
            self.t,
            *words,
            "--rbd-default-pool",
            self.names["pool"],
            "--rbd-default-clone-format",
            "2",
            ceph=self.ceph,
        ).wait(60)

    def _set_exclusive(self, is_exclusive):
        """This fails while the image is demoted."""
        if is_exclusive != self.is_exclusive:
            done = self._tool(
                f"config image set a rbd_default_map_options {'exclusive' if is_exclusive else 'rw'}"
            )
            self.is_exclusive ^= done.status == 0

    def _run(self, row):
        """Its Result, and whether one writer has refused it first."""
        is_refused = False
        if self.is_exclusive and row.is_second_writer:
            is_refused = self.is_ours and (
                row.command.startswith(FAILS_HALFWAY) or self._tool(row.command).status != 0
            )
            self._set_exclusive(False)
        done = self._tool(row.command)
        self._set_exclusive(self.has_one_writer)
        return done, is_refused

    def _row(self, row, guest):
        other, image = self.other, self.names["id"]
        if "{locker}" in row.command:
            (lock,) = self.ceph.rbd_json("lock", "ls", self.names["pool"] + "/a")
            self.names |= {"cookie": lock["id"], "locker": lock["locker"]}
        guest.changes_nothing, first = row.is_steady, guest.requests
        guest.only_reads = row.needs_the_lock
        done, is_refused = self._run(row)
        guest.only_reads, last = False, guest.requests
        guest.go_on()
        seen = other("describe", image)
        for snapshot in seen["snapshots"]:
            self.windows.setdefault(snapshot.pop("id"), (first, last))
        seen |= {
            "exit status": done.status,
            "said": done.err[-300:],
            "is refused": is_refused,
            "errors of the guest": sorted(guest.errors),
            "owner": ["guest" if name == self.guest_name else "other" for name in other("lockers", image)],
            "has lost the lock": any(name != self.guest_name for name in other("new_owners")),
        }
        if row.is_demoted:
            seen |= {"owner": "other" in seen["owner"], "has lost the lock": None}
        if not row.has_new_key:
            seen["data"] = self._split(other("checksums", None, self.passphrase, None, image))[1]
        if row.frees_space:
            seen["space"] = [
                one
                for one in other("object_sizes", "a", self.data_pool)
                if not 0 <= one[0] * OBJECT - self.header - START < LENGTH
            ]
        return seen

    @staticmethod
    def _split(checksums):
        """The checksums of the guest's blocks, and those of all others."""
        check(checksums, "librbd can't read the image")
        first, end = START // BLOCK, (START + LENGTH) // BLOCK
        return checksums[first:end], checksums[:first] + checksums[end:]

    def _end(self, guest):
        """With the guest gone: its data and that of the snapshots as librbd reads them, and what librbd
        thinks of the object maps."""
        other, image, seen = self.other, self.names["id"], {"said": ""}
        snapshots = other("describe", image)["snapshots"]
        for number, snapshot in enumerate(snapshots):
            own, seen[f"data of snapshot {number}"] = self._split(
                other("checksums", None, self.passphrase, snapshot["id"], image)
            )
            guest.check_snapshot(own, *self.windows[snapshot["id"]])
        # A client on the blocklist loses what it has cached.
        if ESHUTDOWN not in guest.errors:
            guest.check_snapshot(
                self._split(other("checksums", None, self.passphrase, None, image))[0],
                guest.requests,
                guest.requests,
            )
        harmless = set()
        for name in ["a", *(f"a@{snapshot['name']}" for snapshot in snapshots if snapshot["name"])]:
            done = self._tool(f"object-map check {name} --log-to-stderr=true")
            seen[f"object-map check {name}"] = done.status
            errors = re.findall(r"object map error: (.*)", done.err)
            seen["said"] += "".join(f"{name}: {error}. " for error in errors)
            if errors and all(error.endswith(UNCHANGED) for error in errors):
                harmless.add(name.removeprefix("a@"))
        found = other("describe", image)
        # The check flags each map that is wrong.
        flagged = [one.get("name", "a") for one in (found, *found["snapshots"]) if one.pop("flags")]
        seen["invalid maps"] = [name for name in flagged if name not in harmless]
        return seen | found | {"snapshots": [one | {"id": None} for one in found["snapshots"]]}


def differences(ours, c):
    """In which ways ours is worse, after one row."""

    def shown(key, value, other):
        is_long = key.startswith("data") or key == "space"
        return (
            [(at, one) for at, one in enumerate(value) if one not in other[at : at + 1]][:6] + [len(value)]
            if is_long
            else value
        )

    is_better = {key: not ours.get(key) for key in ("has lost the lock", "flags", "invalid maps")} | {
        "said": True,
        "is refused": True,
        "errors of the guest": set(ours.get("errors of the guest", ()))
        <= set(c.get("errors of the guest", ())),
        "space": all(size <= dict(c["space"]).get(number, -1) for number, size in ours.get("space", ())),
    }
    return [
        f"{key}: ours {shown(key, ours.get(key), c.get(key))}, C driver "
        f"{shown(key, c.get(key), ours.get(key))}"
        for key in sorted(ours.keys() | c.keys())
        if ours.get(key) != c.get(key) and not is_better.get(key)
    ]


def compare_drivers(t, script, kind, data_pool=None, has_one_writer=False):
    if kind == "encrypted clone" and t.cell.servers == "bookworm":
        raise Skip("librbd 16 gives a clone no key of its own")
    ceph, rows = t.clusters.killable() if data_pool else plain(t), rows_of(script)
    if kind != "plain image" and script is SCRIPTS["mirroring"]:
        rows.insert(2, Row(MIRRORED_PARENT))
    if kind != "plain image" and script is SCRIPTS["journals"]:
        rows.insert(rows.index(Row("mirror pool enable {pool} image")), Row("flatten a"))
    if kind == "clone" and t.cell.servers == "bookworm":
        # librbd 16 gives a clone no key of its own.
        rows = [
            replace(row, fails=True) if row.command.startswith("encryption format") else row for row in rows
        ]
    with open(t.path("passphrase"), "w", encoding="utf-8") as file:
        file.write("another one")
    with open(t.path("operator.diff"), "wb") as file:
        file.write(b"rbd diff v1\nw" + struct.pack("<QQ", 7 * MIB, OBJECT) + some_bytes(OBJECT) + b"e")
    with librbd(t, ceph) as other:
        seen = []
        for name, cell in (("c", c_cell(t)), ("ours", t.cell)):
            for path in glob.glob(t.path("exported*")):
                os.unlink(path)
            seen.append(Run(t, other, kind, ceph, data_pool, has_one_writer).play(cell, t.image(name), rows))
    wrong = []
    for row, c, ours in zip([*rows, Row("at the end")], *seen):
        if bool(c.get("exit status")) != row.fails:
            wrong.append(
                f"{row.command[:60]}: the C driver does not do what the row says: {c['exit status']} "
                f"{c['said']}"
            )
        if has_one_writer and ours.get("is refused", False) != row.is_second_writer:
            wrong.append(f"{row.command[:60]}: one writer allows it")
        wrong += [
            f"{row.command[:60]}: {text} {ours.get('said', '') if 'status' in text or 'maps' in text else ''}"
            for text in differences(ours, c)
        ]
    check(not wrong and not seen[1][-1].get("invalid maps"), "\n".join(wrong) or seen[1][-1])


cases(
    "rbd/commands",
    [
        (f"{name} on a busy {kind} are no worse than with the C driver", compare_drivers, script, kind)
        for name, script in SCRIPTS.items()
        for kind in KINDS
        if (name, kind) not in IMPOSSIBLE
    ],
)
cases(
    "rbd/commands",
    [
        (
            "size and space with erasure coding are no worse than with the C driver",
            compare_drivers,
            SCRIPTS["size and space"],
            "plain image",
            ERASURE_POOL,
        )
    ],
    alone=True,
)
cases(
    "rbd/commands",
    [
        (
            f"{name} beside one writer work or are refused as the table says",
            compare_drivers,
            script,
            "clone" if name == "the parent" else "plain image",
            None,
            True,
        )
        for name, script in SCRIPTS.items()
    ],
)
