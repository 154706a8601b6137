#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""The first boot of a guest on fresh clones: the recorded requests of a boot, one at a time, with a round
trip of 1 ms.

    boot.py --out FOLDER [--rounds N] [--only PATTERN]

Called by scripts/bench/rbd.sh. Writes boot.json, boot.txt and boot.svg. Operations and bytes are the OSDs'
counters of reads, so they include the open, and what the parent cache fetches.
"""

import argparse
import contextlib
import importlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import plot
from client import Client, ClientError
from report import COLOURS
from run import say, turned
from stats import middle, publish, ratio_text, ratios, span, summary
from workload import shared

# Ceph's modules, of which one has the name of a file in this folder.
sys.path.append(sys.path.pop(0))
rados, rbd = map(importlib.import_module, ("rados", "rbd"))

SUBJECTS = {
    "c": "C driver",
    "rust": "qemu-block-rs",
    "cold": "with the parent cache, first clone",
    "warm": "with the parent cache, later clones",
}
GRUB, UEFI, NO_LOADER = shared.BOOTS
# Name: how many parents a clone has, how many clones boot at once, QEMU's cache mode, the requests.
CELLS = {
    "boot-none": (1, 1, "none", GRUB),
    "boot-writeback": (1, 1, "writeback", GRUB),
    "boot-uefi-none": (1, 1, "none", UEFI),
    "boot-uefi-writeback": (1, 1, "writeback", UEFI),
    "boot-no-loader-none": (1, 1, "none", NO_LOADER),
    "boot-no-loader-writeback": (1, 1, "writeback", NO_LOADER),
    "boot-4-parents": (4, 1, "none", GRUB),
    "boot-8-clones": (1, 8, "none", GRUB),
}
ROUND_TRIP_US = 1000
SOCKET = "/run/bench-cache.sock"


def idle_seconds():
    """For how long the average CPU of this host has been idle."""
    with open("/proc/stat", encoding="ascii") as stat:
        return int(stat.readline().split()[4]) / os.sysconf("SC_CLK_TCK") / os.cpu_count()


def read_counters(cluster):
    """Reads, and their bytes, of all OSDs so far."""
    osds = json.loads(cluster.mon_command(json.dumps({"prefix": "osd ls", "format": "json"}), b"")[1])
    dump = json.dumps({"prefix": "perf dump", "logger": "osd", "format": "json"})
    found = [json.loads(cluster.osd_command(osd, dump, b"")[1])["osd"] for osd in osds]
    return [sum(counters[name] for counters in found) for name in ("op_r", "op_r_out_bytes")]


def qemu_io(image, cache, settings, commands, is_ours):
    """A client that runs commands on an image, with the round trip. The command `length` marks a place in its
    output."""
    settings = [f"conf={os.environ['QBR_BENCH_CONF']}", "rbd_cache_writethrough_until_flush=false", *settings]
    env = {"LD_PRELOAD": os.environ["QBR_BENCH_LATENCY"], "LATENCY_US": str(ROUND_TRIP_US)}
    env |= {"QEMU_MODULE_DIR": os.environ["QBR_BENCH_MODULES"]} if is_ours else {}
    words = [word for command in commands for word in ("-c", command)]
    return Client(
        [
            *os.environ["QBR_BENCH_FIRST"].split(),
            "qemu-io",
            "-f",
            "raw",
            "-t",
            cache,
            *words,
            ":".join([f"rbd:{os.environ['QBR_BENCH_POOL']}/{image}", *settings]),
        ],
        env,
    )


def make_boot_disk(pool, name):
    """An image with data in each object that one of the boots reads."""
    rbd.RBD().create(pool, name, shared.BOOT_SIZE)
    with rbd.Image(pool, name) as image:
        for number in shared.objects_read(*shared.BOOTS):
            image.write(os.urandom(shared.OBJECT_SIZE), number * shared.OBJECT_SIZE)


class Boot:
    """The template, its clones and the parent cache. QBR_BENCH_* in the environment say where things are."""

    def __init__(self, cluster):
        self._cluster, self._conf = cluster, os.environ["QBR_BENCH_CONF"]
        self._pool = cluster.open_ioctx(os.environ["QBR_BENCH_POOL"])

    def make_templates(self, count):
        """The template has data in each object that the guest reads. Each further one is an unchanged clone
        of the one before."""
        make_boot_disk(self._pool, "template1")
        for depth in range(1, count + 1):
            if depth > 1:
                self._clone(depth - 1, f"template{depth}")
            with rbd.Image(self._pool, f"template{depth}") as image:
                image.create_snap("gold")

    def _clone(self, depth, name):
        rbd.RBD().clone(self._pool, f"template{depth}", "gold", self._pool, name)

    @contextlib.contextmanager
    def parent_cache(self):
        """Within it an empty parent cache runs."""
        files = os.path.join(os.environ["QBR_BENCH_FILES"], "cache")
        with contextlib.suppress(FileNotFoundError):
            os.unlink(SOCKET)
        with subprocess.Popen(
            [
                "ceph-immutable-object-cache",
                "-f",
                "-c",
                self._conf,
                f"--immutable_object_cache_sock={SOCKET}",
                f"--immutable_object_cache_path={files}",
            ]
        ) as daemon:
            try:
                while not os.path.exists(SOCKET):
                    if daemon.poll() is not None:
                        raise ClientError("the parent cache has ended")
                    time.sleep(0.05)
                yield
            finally:
                daemon.kill()
        shutil.rmtree(files)

    def _replay(self, subject, name, cache, commands):
        """The seconds that one clone takes, without its open, and the part of them in which the host's CPUs
        were busy."""
        settings = (
            ["rbd_parent_cache_enabled=true", f"immutable_object_cache_sock={SOCKET}"]
            if subject in ("cold", "warm")
            else []
        )
        with qemu_io(name, cache, settings, commands, subject != "c") as client:
            client.wait_for("GiB")
            begin, idle = time.monotonic(), idle_seconds()
            client.wait_for("GiB")
            seconds, idle = time.monotonic() - begin, idle_seconds() - idle
            client.wait()
        return seconds, 1 - idle / seconds

    def measure(self, subject, parents, clones, cache, boot):
        """One sample, for each of the clones."""
        commands = ["length", *shared.commands_of(shared.requests(boot)), "flush", "length"]
        names = [f"machine{number}" for number in range(clones)]
        for name in names:
            self._clone(parents, name)
        before = read_counters(self._cluster)
        with ThreadPoolExecutor(clones) as threads:
            seconds, busy = zip(
                *threads.map(lambda name: self._replay(subject, name, cache, commands), names)
            )
        reads, size = (after - first for first, after in zip(before, read_counters(self._cluster)))
        for name in names:
            rbd.RBD().remove(self._pool, name)
        return {
            "seconds": sum(seconds) / clones,
            "reads": reads / clones,
            "mib": size / clones / 2**20,
            "busy": sum(busy) / clones,
        }


def rows(results):
    for name, samples in results.items():
        for subject in SUBJECTS:
            forms = {"seconds": "{:.2f}", "reads": "{:.0f}", "mib": "{:.0f}", "busy": "{:.0%}"}
            figures = [form.format(middle(samples, subject, field)) for field, form in forms.items()]
            against = [
                ratios(samples, "c", subject, "seconds"),
                *(ratios(samples, subject, "c", field) for field in ("reads", "mib")),
            ]
            yield [name, *figures, *map(ratio_text, against), SUBJECTS[subject]]


def write(results, folder):
    head = ["each clone", "seconds", "reads", "MiB", "CPUs", "speed/c", "reads/c", "MiB/c", ""]
    text = summary(head, rows(results), results)
    points = [
        (name, {subject: span([run["seconds"] for run in runs]) for subject, runs in samples.items()})
        for name, samples in results.items()
    ]
    series = [(subject, label, COLOURS[subject]) for subject, label in SUBJECTS.items()]
    picture = plot.bars(
        "Seconds for the I/O of a clone's first boot, round trip 1 ms (less is better)", points, series
    )
    publish(folder, "boot", results, text, svg=picture)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", required=True)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", default="")
    args = parser.parse_args()

    cells = {name: cell for name, cell in CELLS.items() if re.search(args.only, f"{name}-")}
    if not cells:
        return
    results = {name: {subject: [] for subject in SUBJECTS} for name in cells}
    with rados.Rados(
        conffile=os.environ["QBR_BENCH_CONF"], conf={"rbd_default_clone_format": "2"}
    ) as cluster:
        boot = Boot(cluster)
        boot.make_templates(max(parents for parents, *_ in cells.values()))
        for number in range(args.rounds):
            say(f"boot: round {number + 1} of {args.rounds}")
            for name, cell in cells.items():
                for group in turned((("c",), ("rust",), ("cold", "warm")), number):
                    with boot.parent_cache() if "cold" in group else contextlib.nullcontext():
                        for subject in group:
                            results[name][subject].append(boot.measure(subject, *cell))
    write(results, args.out)


if __name__ == "__main__":
    try:
        main()
    except ClientError as failure:
        sys.exit(f"error: {failure}")
