# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs bench, while QEMU's own driver is the selected one."""

import json
import os
import re
import shutil
import signal
import subprocess

from lib.cell import TOP
from lib.harness import LONG_PAUSE, Skip, check, check_equal, memory_folder, test, wait_for
from lib.rbd import MIB


class Bench:
    """A pool of the test's own, with one image of somebody else. Memstore would fill up."""

    def __init__(self, t, name):
        if t.cell.suite is None:
            raise Skip("bench is for the modules of Debian's QEMU")
        t.needs_native_qemu("the tool can't start QEMU's binaries")
        self.t, self.ceph, self.pool = t, t.clusters.killable(), f"bench-{name}"
        # Only root can change this directory, so the command reads the keyring as root.
        self.conf = shutil.copy(self.ceph.conf, memory_folder(t, MIB))
        self.ceph.pool(self.pool)
        self.ceph.rbd("create", "-s", "1M", f"{self.pool}/other")

    def start(self, *words):
        return self.t.stock.start(
            *("python3", "-B", os.path.join(TOP, "tools", "main"), "bench", "--modules", self.t.cell.folder),
            *("--id", "vm", "--conf", self.conf, "--rounds", "1", *words),
            cwd=self.t.work,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    def finish(self, process, status):
        """Its output and its messages. The pool is as it was."""
        out, err = (data.decode() for data in process.communicate(timeout=900))
        check(process.returncode == status and "Traceback" not in err, f"{process.returncode}: {out}{err}")
        check_equal(self.ceph.rbd_json("ls", self.pool), ["other"])
        return out, err

    def wait_for_writer(self):
        def is_watched():
            images = [name for name in self.ceph.rbd_json("ls", self.pool) if name != "other"]
            return images and self.ceph.rbd_json("status", f"{self.pool}/{images[0]}")["watchers"]

        wait_for(is_watched, 300, "a client of the scratch image", pause=LONG_PAUSE)


@test(alone=True)
def both_drivers_are_measured_and_the_image_is_removed(t):
    bench = Bench(t, "table")
    out, _ = bench.finish(bench.start(bench.pool), 0)
    t.note(out)
    rows = re.findall(r"(?m)^(.*?) +([\d.]+) (s|IOPS) +([\d.]+) \3 +([\d.]+)$", out)
    check_equal([row[0].split()[0] for row in rows], ["import", "I/O", "random", "random"])
    for _, qemus, unit, ours, speed in rows:
        ratio = float(qemus) / float(ours) if unit == "s" else float(ours) / float(qemus)
        check(abs(ratio - float(speed)) < 0.01 + 0.05 * ratio, out)


@test(alone=True)
def json_has_the_samples_of_a_namespace(t):
    bench = Bench(t, "json")
    bench.ceph.rbd("namespace", "create", f"{bench.pool}/a")
    out, _ = bench.finish(bench.start("--json", f"{bench.pool}/a"), 0)
    for row in json.loads(out):
        check_equal(row["samples"], {name: [row[name]] for name in ("qemu", "qemu-block-rs")})
    check_equal((len(json.loads(out)), bench.ceph.rbd_json("ls", f"{bench.pool}/a")), (4, []))


@test(alone=True)
def image_is_removed_after_ctrl_c(t):
    bench = Bench(t, "interrupted")
    process = bench.start(bench.pool)
    bench.wait_for_writer()
    os.killpg(process.pid, signal.SIGINT)
    check_equal(bench.finish(process, 130)[0], "")


@test(alone=True)
def wrong_pool_namespace_or_user_is_named(t):
    bench = Bench(t, "wrong")
    for words, text in (
        (["missing"], "pool missing: No such file"),
        ([f"{bench.pool}/missing"], f"pool {bench.pool}/missing: No such file"),
        (["--id", "nobody", bench.pool], "can't connect to the cluster as client.nobody"),
    ):
        out, err = bench.finish(bench.start(*words), 1)
        check(text in err and "may be left" not in err and not out, err)
