# SPDX-License-Identifier: GPL-2.0-or-later
"""QEMU ends without closing its disks, and does not crash. An exit for an error leaves no lock; a signal
may."""

import json
import signal
import subprocess

from lib.exits import check_exits
from lib.harness import cases, check, check_equal, test, wait_for
from lib.rbd import BITS, MIB, c_cell, make, node, plain, some_bytes, spec, url
from lib.rbd_lock import DEFAULT
from .test_accidents import SETTING, SIZE, make_disk


def locks(t):
    return plain(t).rbd_json("lock", "ls", spec(t))


def exits_leave_no_lock(t, kind, options):
    ceph = plain(t)
    if kind == "cloned":
        ceph.load(spec(t, "parent"), some_bytes(MIB))
        ceph.rbd("snap", "create", "--no-progress", spec(t, "parent") + "@s")
        features = str(sum(BITS[name] for name in DEFAULT))
        ceph.rbd(
            "clone",
            "--rbd-default-clone-format",
            "2",
            "--rbd-default-features",
            features,
            spec(t, "parent") + "@s",
            spec(t),
        )
    else:
        make(t, "a", SIZE, wanted=(*DEFAULT, "journaling") if kind == "journaled" else DEFAULT)
    ceph.rbd("config", "image", "set", spec(t), SETTING, options)

    def check_lock(status):
        for lock in locks(t):
            check(status == -signal.SIGTERM, f"an exit with status {status} has left {lock}")
            ceph.rbd("lock", "rm", spec(t), lock["id"], lock["locker"])

    check_exits(t, node(t), after_each=check_lock)


cases(
    "rbd/exits",
    [
        (f"exits during the start leave no lock, {kind}, {options}", exits_leave_no_lock, kind, options)
        for kind in ("plain", "cloned", "journaled")
        for options in ("rw", "exclusive")
    ],
)


@test(core=True)
def driver_handles_no_signal(t):
    make_disk(t)

    def handled(cell):
        words = ("-f", "raw", "-c", "write 0 4k", "-c", "sleep 120000", url(t))
        with cell.start("qemu-io", *words, cwd=t.work, stdout=subprocess.DEVNULL) as process:
            try:
                (lock,) = wait_for(lambda: locks(t), 60, "the lock")
                with open(f"/proc/{process.pid}/status", encoding="ascii") as status:
                    mask = next(int(line.split()[1], 16) for line in status if line.startswith("SigCgt:"))
            finally:
                process.kill()
        plain(t).rbd("lock", "rm", spec(t), lock["id"], lock["locker"])
        return [number for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM) if mask >> number - 1 & 1]

    t.needs_native_qemu("the emulator handles all signals")
    check_equal(handled(t.cell), handled(c_cell(t)))


@test(core=True)
def qemu_nbd_that_exits_for_an_error_stores_the_bitmaps_of_its_qcow2_image(t):
    """qemu-nbd closes its nodes in an exit handler. It runs under another name here."""
    t.needs_native_qemu("a program can't be given another name")
    make_disk(t, "exclusive")
    for words in (
        ("create", "-f", "qcow2", t.path("disk"), "4M"),
        ("convert", "-n", "-f", "raw", "-O", "raw", t.path("disk"), url(t)),
        ("bitmap", "--add", url(t), "backup"),
    ):
        done = t.cell.run("qemu-img", *words, cwd=t.work)
        check(done.status == 0, done)
    renamed = t.cell.behind("bash", "-c", 'exec -a exporter "$@"', "bash")
    done = renamed.run("qemu-nbd", "-f", "qcow2", "-B", "missing", "-k", t.path("socket"), url(t), cwd=t.work)
    check(done.status == 1 and "missing" in done.err, done)
    check_equal(locks(t), [])
    (bitmap,) = json.loads(t.cell.run("qemu-img", "info", "--output=json", url(t), cwd=t.work).out)[
        "format-specific"
    ]["data"]["bitmaps"]
    check_equal(bitmap["flags"], ["auto"])
