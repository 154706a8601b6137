# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""What a measurement consists of; each driver's file lists its own."""

import itertools
import os
import sys
from dataclasses import dataclass

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "tools"))

from qemu_block_rs.bench import workloads as shared  # noqa: E402

SIZES = {"4k": 4 << 10, "64k": 64 << 10, "1m": 1 << 20}
DEPTHS = (1, 8, 32)
CACHES = ("none", "writeback")
# Cached writes are flushed after each such part of a run.
FLUSHES = 10
# The size of a real disk. On a small one, random requests meet in caches and merge, which flatters a driver.
LARGE_SIZE = 20 << 30


@dataclass(frozen=True)
class Workload:
    """Requests of one kind; `step` is the distance from one to the next, and it wraps round at the end of the
    image.

    `subjects` are measured with it; `image` and `client` are for the driver's file alone.
    """

    name: str
    op: str
    size: int
    step: int
    depth: int
    cache: str
    subjects: tuple
    image: str = ""
    client: str = ""
    # What is looked at first: `us`, the time that passes, or `cpu_us`, processor time, where nothing is
    # waited for.
    clock: str = "us"
    # Whether it is left out where it can't be opened, as with O_DIRECT on some file systems.
    optional: bool = False
    # How many requests a run has; 0: as many as fit into the time.
    count: int = 0
    # A flush follows so many cached writes; 0: there are ten in a run.
    flush_after: int = 0
    # What is added to each round trip to the server, in microseconds.
    round_trip_us: int = 0

    @property
    def flushes(self):
        """Whether a run has flushes."""
        return self.op == "write" and self.cache != "none"


def matrix(
    length,
    drivers,
    prefix="",
    *,
    limits=(),
    ops=("read", "write"),
    sizes=tuple(SIZES),
    orders=("seq", "random"),
    depths=DEPTHS,
    caches=CACHES,
    alignment=0,
    **more,
):
    """All combinations: requests to an image of `length` bytes that follow one another (seq), or jump through
    it (random). Random requests begin at multiples of `alignment`, or else of their size.

    `limits` are subjects that show what no driver can do without; they are measured with small direct
    requests at random. The first of them is measured with all direct writes, too.
    """
    for op, label, order, depth, cache in itertools.product(ops, sizes, orders, depths, caches):
        size = SIZES[label]
        step = shared.scattered(length, alignment or size) if order == "random" else size
        subjects = drivers
        if (label, order, cache) == ("4k", "random", "none"):
            subjects = (*limits, *drivers)
        elif (op, cache) == ("write", "none"):
            subjects = (*limits[:1], *drivers)
        yield Workload(
            f"{prefix}{op}-{label}-{order}-qd{depth}-{cache}", op, size, step, depth, cache, subjects, **more
        )


def bench(program, work, count, *image):
    """The `qemu-img bench` that does `count` requests of a workload."""
    write = ["-w", "--pattern=0"] if work.op == "write" else []
    if work.flushes:
        # It refuses a shorter interval than the depth.
        write.append(f"--flush-interval={work.flush_after or max(work.depth, count // FLUSHES)}")
    return [
        program,
        "bench",
        "-t",
        work.cache,
        "-c",
        str(count),
        "-d",
        str(work.depth),
        "-s",
        str(work.size),
        "-S",
        str(work.step),
        *write,
        *image,
    ]
