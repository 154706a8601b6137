#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""Reads of a disk's own data from its open on, with a round trip of 1 ms: a boot, files as Linux reads them,
and random requests.

    own.py --out FOLDER [--rounds N] [--only PATTERN]

Called by scripts/bench/rbd.sh. Writes own.json and own.txt. Operations and bytes are the OSDs' counters of
reads.
"""

import argparse
import itertools
import os
import random
import re
import sys

import boot
from boot import qemu_io, rados, rbd, read_counters
from client import ClientError, Reading
from run import say, turned
from stats import middle, publish, ratio_text, ratios, summary
from workload import LARGE_SIZE, shared

# Name: description, whether it is our driver, settings.
SUBJECTS = {
    "c": ("C driver", False, ()),
    "tuned": (
        "C driver, tuned",
        False,
        ("rbd_cache_policy=writeback", "rbd_readahead_disable_after_bytes=0", "rbd_readahead_max_bytes=4M"),
    ),
    "off": ("qemu-block-rs without read-ahead", True, ("rbd_readahead_max_bytes=0",)),
    "rust": ("qemu-block-rs", True, ()),
}
FULL, LARGE, BOOT = "own-full", "own-large", "own-boot"
FULL_SIZE = 512 << 20
# Name: the size of an image for random requests, and the bytes at the start of each object that they go to.
# A memstore has no sparse objects.
RANDOM = {FULL: (FULL_SIZE, shared.OBJECT_SIZE), LARGE: (LARGE_SIZE, 512 << 10)}
# How long the client pauses while the counters are read, in milliseconds.
PAUSE = 200


def scattered(image, writes):
    """Random requests of 4 KiB, of which a part are writes."""
    chance, (size, used) = random.Random(1), RANDOM[image]
    offsets = [
        chance.randrange(0, size, shared.OBJECT_SIZE) + chance.randrange(0, used, 4096) for _ in range(1300)
    ]
    return [("w" if chance.random() < writes else "r", offset, 4096) for offset in offsets]


def cells():
    """Name; image, cache mode, subjects, the requests that are not measured, and those that are."""
    sequential = [("r", offset, 128 << 10) for offset in range(0, 256 << 20, 128 << 10)]
    # `cat` with read_ahead_kb=128 has two requests of 256 KiB in flight.
    cat = [("ar"[number % 2], number << 18, 256 << 10) for number in range(1024)]
    for cache in ("writeback", "none"):
        # With `none` librbd has no cache, and so no read-ahead to tune.
        subjects = ("c", "tuned", "rust") if cache == "writeback" else ("c", "rust")
        yield f"own-seq-128k-{cache}", (FULL, cache, subjects, [], sequential)
        yield f"own-cat-{cache}", (FULL, cache, subjects, [], cat)
        yield f"own-boot-{cache}", (BOOT, cache, subjects, [], shared.requests(boot.GRUB))
        yield f"own-boot-uefi-{cache}", (BOOT, cache, subjects, [], shared.requests(boot.UEFI))
        yield f"own-boot-no-loader-{cache}", (BOOT, cache, subjects, [], shared.requests(boot.NO_LOADER))
        for image, (name, writes) in itertools.product(RANDOM, {"random": 0, "mixed": 0.3}.items()):
            some = scattered(image, writes)
            yield f"{image}-{name}-4k-{cache}", (image, cache, (*subjects, "off"), some[:300], some[300:])


def make_images(pool):
    for name, (size, used) in RANDOM.items():
        rbd.RBD().create(pool, name, size)
        with rbd.Image(pool, name) as image:
            data = os.urandom(used)
            for offset in range(0, size, shared.OBJECT_SIZE):
                image.write(data, offset)
    boot.make_boot_disk(pool, BOOT)
    # The disk has booted before, so the first run finds the same objects as all others.
    with rbd.Image(pool, BOOT) as image:
        for kind, offset, length in itertools.chain(*map(shared.requests, shared.BOOTS)):
            if kind == "w":
                image.write(os.urandom(length), offset)


def measure(cluster, subject, image, cache, first, requests):
    """One sample."""
    _, is_ours, settings = SUBJECTS[subject]
    pause = ["length", f"sleep {PAUSE}"]
    commands = [
        *shared.commands_of(first),
        "flush",
        *pause,
        "length",
        *shared.commands_of(requests),
        "aio_flush",
        "flush",
        *pause,
    ]
    with qemu_io(image, cache, settings, commands, is_ours) as client:
        client.wait_for("iB")
        counters = read_counters(cluster)
        client.wait_for("iB")
        before = Reading.of(client.pid)
        client.wait_for("iB")
        after = Reading.of(client.pid)
        reads, size = (now - then for then, now in zip(counters, read_counters(cluster)))
        client.wait()
    return {
        "seconds": after.wall - before.wall,
        "cpu": after.cpu - before.cpu,
        "reads": reads,
        "mib": size / 2**20,
    }


def rows(results):
    for name, samples in results.items():
        for subject in samples:
            forms = {"seconds": "{:.2f}", "cpu": "{:.2f}", "reads": "{:.0f}", "mib": "{:.1f}"}
            figures = [form.format(middle(samples, subject, field)) for field, form in forms.items()]
            yield [name, *figures, ratio_text(ratios(samples, "c", subject, "seconds")), SUBJECTS[subject][0]]


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", required=True)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", default="")
    args = parser.parse_args()

    wanted = {name: cell for name, cell in cells() if re.search(args.only, f"{name}-")}
    if not wanted:
        return
    results = {name: {subject: [] for subject in subjects} for name, (_, _, subjects, _, _) in wanted.items()}
    with (
        rados.Rados(conffile=os.environ["QBR_BENCH_CONF"]) as cluster,
        cluster.open_ioctx(os.environ["QBR_BENCH_POOL"]) as pool,
    ):
        make_images(pool)
        for number in range(args.rounds):
            say(f"own data: round {number + 1} of {args.rounds}")
            for name, (image, cache, subjects, first, requests) in wanted.items():
                for subject in turned(subjects, number):
                    results[name][subject].append(measure(cluster, subject, image, cache, first, requests))
        for image in (*RANDOM, BOOT):
            rbd.RBD().remove(pool, image)
    text = summary(
        ["own data", "seconds", "CPU seconds", "reads", "MiB", "speed/c", ""], rows(results), results
    )
    publish(args.out, "own", results, text)


if __name__ == "__main__":
    try:
        main()
    except ClientError as failure:
        sys.exit(f"error: {failure}")
