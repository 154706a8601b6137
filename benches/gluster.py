# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""What is measured on gluster: our block-gluster.so, QEMU's own, and the bare libgfapi loop."""

import os
from dataclasses import replace

from workload import LARGE_SIZE, bench, matrix

SUBJECTS = {"bare": "bare libgfapi", "c": "C driver", "rust": "qemu-block-rs"}
# The ones that whole commands are measured with.
DRIVERS = ("c", "rust")
# How the report looks at it: I/O per second.
VIEW = "rate"
MODULE = "block-gluster.so"
IMAGE_SIZE = 512 << 20
# Extents of the image for block status, as long as the holes between them.
FRAGMENTS = 2000
FRAGMENT_SIZE = 64 << 10


class Gluster:
    """Argument lists of the clients. QBR_BENCH_* and GLUSTER_* in the environment say where things are."""

    def __init__(self):
        self._host = os.environ["GLUSTER_HOST"]
        self._port = os.environ["GLUSTER_PORT"]
        self._volume = os.environ["GLUSTER_VOLUME"]
        self._url = os.environ["GLUSTER_URL"]
        self._bare = os.environ["QBR_BENCH_BARE"]
        self._modules = os.environ["QBR_BENCH_MODULES"]
        self.qemu_img = "qemu-img"

    def about(self):
        """What the results depend on, besides machine and QEMU."""
        return (
            f"{os.environ.get('QBR_BENCH_LIBRARY', '')}; bricks on {os.environ.get('QBR_BENCH_BRICK', '')}; "
            f"{IMAGE_SIZE >> 20} MiB, all written; large: {LARGE_SIZE >> 30} GiB, thin"
        )

    def workloads(self):
        few = {"sizes": ("4k",), "orders": ("random",), "depths": (1, 32)}
        for work in (
            *matrix(IMAGE_SIZE, DRIVERS, limits=("bare",), image="bench.img"),
            *matrix(LARGE_SIZE, DRIVERS, "large-", image="large.img", **few),
        ):
            yield replace(work, optional=work.cache == "none")

    def module(self, subject):
        """(file, folder) that the subject has to load; no folder: the distribution's."""
        return {"bare": None, "c": (MODULE, None), "rust": (MODULE, self._modules)}[subject]

    def env(self, subject):
        return {"QEMU_MODULE_DIR": self._modules} if subject == "rust" else {}

    def io(self, subject, work, count):
        """The client that does `count` requests of a workload."""
        if subject == "bare":
            return self._loop(work.image, work.op, work.cache, work.size, work.step, work.depth, count)
        return bench(self.qemu_img, work, count, "-f", "raw", f"{self._url}/{work.image}")

    def _loop(self, image, op, cache, size, step, depth, count):
        mode = "direct" if cache == "none" else "buffered"
        numbers = map(str, (size, step, depth, count))
        return [self._bare, self._host, self._port, self._volume, image, op, mode, *numbers]

    def prepare(self, _names):
        """Commands that make the images."""
        yield self._create("bench.img", IMAGE_SIZE)
        yield self._loop("bench.img", "write", "writeback", 1 << 20, 1 << 20, 8, IMAGE_SIZE >> 20)
        yield self._create("large.img", LARGE_SIZE)
        yield self._create("holes.img", 2 * FRAGMENTS * FRAGMENT_SIZE)
        yield self._loop("holes.img", "write", "writeback", FRAGMENT_SIZE, 2 * FRAGMENT_SIZE, 8, FRAGMENTS)

    def _create(self, image, size):
        return [self.qemu_img, "create", "-q", "-f", "raw", f"{self._url}/{image}", str(size)]

    def commands(self):
        """Whole commands: name, arguments, and the text that ends their output where the output counts."""
        yield "info", [self.qemu_img, "info", f"{self._url}/large.img"], None
        yield "create", self._create("new.img", LARGE_SIZE), None
        yield "map", [self.qemu_img, "map", "-f", "raw", "--output=json", f"{self._url}/holes.img"], "]"


Driver = Gluster
