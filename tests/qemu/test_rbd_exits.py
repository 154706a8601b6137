# SPDX-License-Identifier: GPL-2.0-or-later
"""QEMU ends without closing its disks: for an error, or for a signal that it does not handle yet. It does not crash, and leaves no lock."""

import json
import signal
import subprocess

from lib.exits import check_exits
from lib.harness import cases, check, check_equal, test, wait_for
from lib.rbd import BITS, MIB, make, node, plain, some_bytes, spec, url
from lib.rbd_lock import DEFAULT
from test_rbd_accidents import SETTING, SIZE, make_disk


def locks(t):
    return plain(t).rbd_json("lock", "ls", spec(t))


def exits_leave_no_lock(t, kind, options):
    ceph = plain(t)
    if kind == "cloned":
        ceph.load(spec(t, "parent"), some_bytes(MIB))
        ceph.rbd("snap", "create", "--no-progress", spec(t, "parent") + "@s")
        features = str(sum(BITS[name] for name in DEFAULT))
        ceph.rbd("clone", "--rbd-default-clone-format", "2", "--rbd-default-features", features, spec(t, "parent") + "@s", spec(t))
    else:
        make(t, "a", SIZE, wanted=(*DEFAULT, "journaling") if kind == "journaled" else DEFAULT)
    ceph.rbd("config", "image", "set", spec(t), SETTING, options)
    check_exits(t, node(t), after_each=lambda: check_equal(locks(t), []))


cases("rbd_exits", [(f"exits during the start leave no lock, {kind}, {options}", exits_leave_no_lock, kind, options)
                    for kind in ("plain", "cloned", "journaled") for options in ("rw", "exclusive")])


def signal_leaves_no_lock_and_no_watch(t, options, *commands):
    make_disk(t, options)
    with t.cell.start("qemu-io", "-f", "raw", *(f"--cmd={command}" for command in commands), url(t), cwd=t.work, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        wait_for(lambda: locks(t), 60, "the lock")
        process.terminate()
        check_equal(process.wait(60), -signal.SIGTERM)
    check_equal((locks(t), plain(t).rbd_json("status", spec(t))["watchers"]), ([], []))


@test(core=True)
def signal_that_the_program_does_not_handle_leaves_no_lock_and_no_watch(t):
    signal_leaves_no_lock_and_no_watch(t, "exclusive")


@test()
def signal_leaves_no_lock_that_reads_have_acquired(t):
    """The open of a qcow2 image makes such reads, before QEMU handles signals."""
    signal_leaves_no_lock_and_no_watch(t, None, *["read 0 4k"] * 32, "sleep 120000")


@test(core=True)
def qemu_nbd_that_exits_for_an_error_stores_the_bitmaps_of_its_qcow2_image(t):
    """qemu-nbd closes its nodes in an exit handler."""
    make_disk(t, "exclusive")
    for words in (("create", "-f", "qcow2", t.path("disk"), "4M"), ("convert", "-n", "-f", "raw", "-O", "raw", t.path("disk"), url(t)),
                  ("bitmap", "--add", url(t), "backup")):
        done = t.cell.run("qemu-img", *words, cwd=t.work)
        check(done.status == 0, done)
    done = t.cell.run("qemu-nbd", "-f", "qcow2", "-B", "missing", "-k", t.path("socket"), url(t), cwd=t.work)
    check(done.status == 1 and "missing" in done.err, done)
    check_equal(locks(t), [])
    (bitmap,) = json.loads(t.cell.run("qemu-img", "info", "--output=json", url(t), cwd=t.work).out)["format-specific"]["data"]["bitmaps"]
    check_equal(bitmap["flags"], ["auto"])
