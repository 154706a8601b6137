# SPDX-License-Identifier: GPL-2.0-or-later
"""Measures each cell of the tables in lock_table.md, with our driver and with QEMU's.

A row is what the first client has done, and a column is the command of a second client. That file has the
expected results, and defines the rows and the columns.
"""

import contextlib
import errno
import os
import re

from lib.ceph import quick_keys
from lib.harness import Skip, cases, check, check_equal, wait_for
from lib.nbd import StatusClient
from lib.rbd import MIB, Served, c_cell, features, info, plain, some_bytes, spec, url
from lib.rbd_lock import DEFAULT
from lib.rbd_operator import BLOCK, PASSPHRASE

SIZE = 32 * MIB
# The headings of the tables.
PLAIN, JOURNAL, NO_KEY, KEY = "Default features", "Journal", "Encrypted, no key", "Encrypted, with the key"
CORE = {
    (PLAIN, "written", "resize, rollback"),
    (PLAIN, "written", "qcow2"),
    (PLAIN, "backing", "snapshot, rollback"),
    (NO_KEY, "opened", "shrink"),
    (KEY, "backing", "shrink without passphrase"),
}


class Scene:
    """An image with the snapshot "old", and two clients with the same driver."""

    def __init__(self, t, is_ours, kind, stack):
        self.t, self.is_ours, self.kind, self.stack = t, is_ours, kind, stack
        self.cell = t.cell if is_ours else c_cell(t)
        self.ceph, self.spec, self.url = plain(t), spec(t), url(t)
        # Whether the first client has a writer, and our driver.
        self.takes_lock_back = False

    def create(self, is_qcow2):
        content = (some_bytes(BLOCK) + bytes(15 * BLOCK)) * 4
        # Where a write of zeroes damages neither a qcow2 header nor a LUKS header.
        self.unused = 8 * BLOCK if is_qcow2 else 8 * MIB
        if is_qcow2:
            self.t.img("create", "-q", "-f", "qcow2", "template", str(SIZE))
            with open(self.t.path("template"), "rb") as file:
                content = file.read().ljust(len(content), b"\0")
        wanted = DEFAULT + (("journaling",) if self.kind == JOURNAL else ())
        self.ceph.load(self.spec, content if is_qcow2 else content.ljust(SIZE, b"\0"), *features(wanted))
        if self.kind in (NO_KEY, KEY):
            if self.cell.servers == "bookworm":
                raise Skip("a resize of Ceph 16 knows nothing of encryption")
            with open(self.t.path("passphrase"), "w", encoding="ascii") as file:
                file.write(PASSPHRASE)
            words = ("encryption", "format", self.spec, "luks1", self.t.path("passphrase"))
            self.ceph.rbd(*words, variables=quick_keys())
        self.ceph.rbd("snap", "create", "--no-progress", f"{self.spec}@old")

    def serve(self, writable=True):
        """Starts the first client, and returns an NBD client of its export."""
        options = {"cache": {"direct": True}, "auto-read-only": False}
        if self.kind == KEY:
            options["daemon_args"] = ("--object", f"secret,id=k,data={PASSPHRASE}")
            options["encrypt"] = {"format": "luks", "key-secret": "k"}
        served = Served(self.t, cell=self.cell, writable=writable, **options)
        self.stack.enter_context(served.daemon)
        served.client.daemon, self.takes_lock_back = served.daemon, self.is_ours and writable
        return self.stack.enter_context(served.client)

    def locks(self):
        return self.ceph.rbd_json("lock", "ls", self.spec)

    def wait_for_lock(self):
        """Our driver acquires some locks in the background."""
        wait_for(lambda: not self.is_ours or self.locks(), 60, "the lock")

    def rbd(self, *words):
        try:
            self.ceph.rbd(*words, "--no-progress")
        except RuntimeError as error:
            check(os.strerror(errno.EROFS) in str(error), error)
            return "refused"
        return "ok"

    def tool(self, program, *words):
        done = self.cell.run(program, *words, cwd=self.t.work)
        if done.status == 0:
            return "ok"
        reasons = (os.strerror(errno.EROFS), os.strerror(errno.EINVAL), "two writers would corrupt it")
        check(done.status == 1 and any(reason in done.err for reason in reasons), done)
        return "refused"


def opened(scene):
    guest = scene.serve()
    scene.wait_for_lock()
    return guest


def read(scene):
    opened(scene).read(0, BLOCK)


def status(scene):
    guest = scene.serve(writable=False)
    with StatusClient(scene.t.work, f"nbd{guest.daemon.tag}", "r") as client:
        client.status(0, 16 * BLOCK)
    return guest


def copying(scene):
    """The rate limit stops the copy after its first write."""
    path = scene.t.path("copy")
    words = ("convert", "-r", "1", "-f", "raw", "-O", "raw", scene.url, path)
    process = scene.stack.enter_context(scene.cell.start("qemu-img", *words, cwd=scene.t.work))
    scene.stack.callback(process.kill)

    def has_begun():
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            return any(file.read(BLOCK))

    wait_for(has_begun, 60, "the first write of the copy")


def written(scene):
    guest = scene.serve()
    guest.write(scene.unused, bytes(BLOCK))
    guest.flush()
    return guest


def flushed(scene):
    guest = scene.serve()
    guest.write(scene.unused, bytes(BLOCK))
    scene.rbd("object-map", "check", scene.spec)
    guest.flush()
    scene.wait_for_lock()


def backing(scene):
    guest = written(scene)
    scene.t.img("create", "-q", "-f", "qcow2", "top", str(guest.size))
    guest.daemon.unexport("r")
    scene.takes_lock_back = False
    file = {"driver": "file", "filename": scene.t.path("top")}
    guest.daemon.add({"driver": "qcow2", "node-name": "top", "backing": None, "file": file})
    guest.daemon.command("blockdev-snapshot", node="r", overlay="top")


def set_active(scene, guest, *values):
    if guest.daemon.cell.version < (10, 0):
        raise Skip("this QEMU has no blockdev-set-active")
    guest.daemon.unexport("r")
    scene.takes_lock_back = False
    for active in values:
        guest.daemon.command("blockdev-set-active", node_name="r", active=active)


def inactive(scene):
    set_active(scene, written(scene), False)
    wait_for(lambda: not scene.is_ours or not scene.locks(), 60, "the release of the lock")


def reactivated(scene, before):
    set_active(scene, before(scene), False, True)
    scene.wait_for_lock()


def dead(scene):
    """The OSD drops the watch of a blocklisted client at once, and otherwise after 30 s."""
    written(scene).daemon.kill()
    scene.takes_lock_back = False
    scene.ceph.blocklist("add", scene.locks()[0]["address"])
    wait_for(lambda: not scene.ceph.rbd_json("status", scene.spec)["watchers"], 60, "the end of the watch")


ROWS = {
    "opened": opened,
    "read": read,
    "status": status,
    "copying": copying,
    "written": written,
    "flushed": flushed,
    "backing": backing,
    "inactive": inactive,
    "written, reactivated": lambda scene: reactivated(scene, written),
    "status, reactivated": lambda scene: reactivated(scene, status),
    "dead": dead,
}


def shrink(scene, has_passphrase):
    """A client without the key counts the LUKS header, 4 MiB, as data."""
    options = ("--encryption-passphrase-file", scene.t.path("passphrase")) if has_passphrase else ()
    check_equal(scene.rbd("resize", "--allow-shrink", "-s", "16M", scene.spec, *options), "ok")
    header = 4 * MIB if scene.kind in (NO_KEY, KEY) else 0
    return "ok" if info(scene.t)["size"] == 16 * MIB + header else "cut"


# A column is a list of these commands, and has the result of the last one.
COMMANDS = {
    "write": lambda scene: scene.tool("qemu-io", "-f", "raw", "-c", "write 0 4k", scene.url),
    "status": lambda scene: scene.tool("qemu-img", "map", "-f", "raw", "--output=json", scene.url),
    "snapshot": lambda scene: scene.tool("qemu-img", "snapshot", "-c", "new", scene.url),
    "resize": lambda scene: scene.tool("qemu-img", "resize", "-f", "raw", scene.url, str(2 * SIZE)),
    "rollback": lambda scene: scene.tool("qemu-img", "snapshot", "-a", "old", scene.url),
    "qcow2": lambda scene: scene.tool("qemu-img", "snapshot", "-c", "new", scene.url),
    "rbd snap": lambda scene: scene.rbd("snap", "create", f"{scene.spec}@new"),
    "rbd rollback": lambda scene: scene.rbd("snap", "rollback", f"{scene.spec}@old"),
    "shrink": lambda scene: shrink(scene, scene.kind in (NO_KEY, KEY)),
    "shrink without passphrase": lambda scene: shrink(scene, False),
}


def measure(t, is_ours, kind, row, column, expected):
    with contextlib.ExitStack() as stack:
        scene = Scene(t, is_ours, kind, stack)
        scene.create("qcow2" in column)
        ROWS[row](scene)
        results = [COMMANDS[command](scene) for command in column.split(", ")]
        check_equal(set(results[:-1]) - {"ok"}, set())
        if scene.takes_lock_back:
            scene.wait_for_lock()
        # The second client has exited, so a lock is the first client's.
        check_equal(results[-1] + ("+" if scene.locks() else ""), expected)


def cells():
    """The heading, the row and the column of each cell, with our result and QEMU's."""
    with open(os.path.join(os.path.dirname(__file__), "lock_table.md"), encoding="utf-8") as file:
        sections = dict(re.findall(r"^### (.*)\n\n((?:\|.*\n)+)", file.read(), re.MULTILINE))
    for kind in (PLAIN, JOURNAL, NO_KEY, KEY):
        columns, _, *rows = (re.split(r" *\| *", line)[1:-1] for line in sections[kind].splitlines())
        for row, *texts in rows:
            for column, text in zip(columns[1:], texts, strict=True):
                results = text.strip("*").split(" / ")
                if text:
                    yield kind, row, column, results[0], results[-1]


def register():
    for *cell, ours, c in cells():
        title, is_core = " | ".join(cell), tuple(cell) in CORE
        # The results depend on the versions of QEMU and librbd.
        only_in = None if is_core else "debian13"
        cases(TOPIC, [(f"{title} [ours]", measure, True, *cell, ours)], core=is_core, only_in=only_in)
        cases(TOPIC, [(f"{title} [C]", measure, False, *cell, c)], only_in="debian13")


TOPIC = "rbd/lock_table"
register()
