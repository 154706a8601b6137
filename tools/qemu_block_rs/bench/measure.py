# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs the workloads on the scratch image, with QEMU's own tools."""

import contextlib
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from typing import NamedTuple

from ..check import drivers
from ..images import PATIENCE, Qemu, explain, image_options, running
from ..privileges import Failure
from . import workloads
from .scratch import TIMEOUT, Scratch

RANDOM_COUNT, RANDOM_SIZE, RANDOM_DEPTH = 8192, 4096, 32


class Sample(NamedTuple):
    """`unit`: "s" or "IOPS"."""

    workload: str
    unit: str
    value: float


@contextlib.contextmanager
def boot_disk() -> Iterator[str]:
    """Yields the path of a sparse file with data in each object that the boot reads."""
    with tempfile.NamedTemporaryFile(prefix="qemu-block-rs-") as file:
        try:
            file.truncate(workloads.BOOT_SIZE)
            for number in workloads.objects_read(workloads.GRUB):
                file.seek(number * workloads.OBJECT_SIZE)
                file.write(os.urandom(workloads.OBJECT_SIZE))
            file.flush()
        except OSError as error:
            raise Failure(f"can't write {file.name}: {error.strerror}") from None
        yield file.name


@contextlib.contextmanager
def tools_with(module: drivers.Module) -> Iterator["Tools"]:
    # QEMU silently takes another module if it doesn't find this one. A Driver refuses that.
    drivers.Driver(module, TIMEOUT).close()
    with tempfile.TemporaryDirectory(prefix="qemu-block-rs-") as directory:
        os.symlink(f"/proc/self/fd/{module.descriptor}", os.path.join(directory, drivers.MODULE))
        yield Tools(module, Qemu(QEMU_MODULE_DIR=directory))


class Tools(NamedTuple):
    """QEMU's tools with one rbd driver."""

    module: drivers.Module
    qemu: Qemu

    def _run(self, command: str, *arguments: str) -> tuple[float, str]:
        """The seconds that a tool takes, and its output. Raises Failure."""
        begin = time.monotonic()
        process = self.qemu.start(
            command, *arguments, stderr=subprocess.STDOUT, pass_fds=[self.module.descriptor]
        )
        with running(process):
            try:
                output, _ = process.communicate()
            finally:
                # A tool that is killed leaves its watch, which delays the image's removal by 30 s.
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(PATIENCE)
        if process.returncode:
            raise Failure(f"{command} with {self.module.path}: {explain(output, []) or process.returncode}")
        return time.monotonic() - begin, output

    def samples(self, scratch: Scratch, disk: str) -> Iterator[Sample]:
        """One run of each workload, on an empty image. `disk`: the file of boot_disk()."""
        node = {"driver": "rbd", "pool": scratch.pool, "namespace": scratch.namespace, "image": scratch.name}
        image = image_options({"driver": "raw", "file": {**node, "user": scratch.user, "conf": scratch.conf}})

        seconds, _ = self._run(
            "qemu-img convert", "-n", "--target-is-zero", "-f", "raw", "--target-image-opts", disk, image
        )
        size = len(workloads.objects_read(workloads.GRUB)) * workloads.OBJECT_SIZE
        yield Sample(f"import of {size >> 20} MiB", "s", seconds)

        boot = workloads.commands_of(workloads.requests(workloads.GRUB))
        words = (word for command in (*boot, "flush") for word in ("-c", command))
        seconds, _ = self._run("qemu-io", "-t", "none", *words, "--image-opts", image)
        yield Sample("I/O of a boot with GRUB", "s", seconds)

        step = workloads.scattered(workloads.BOOT_SIZE, RANDOM_SIZE)
        shape = f"-t none -c {RANDOM_COUNT} -d {RANDOM_DEPTH} -s {RANDOM_SIZE} -S {step}".split()
        # The reads have the offsets of the writes, so each finds data.
        for name, options in (("writes", ("-w", "--pattern=90")), ("reads", ())):
            _, output = self._run("qemu-img bench", *shape, *options, "--image-opts", image)
            if not (found := re.search(r"Run completed in ([\d.]+) seconds", output)):
                raise Failure(f"qemu-img bench has printed no time: {output}")
            workload = f"random {RANDOM_SIZE >> 10} KiB {name}, depth {RANDOM_DEPTH}"
            yield Sample(workload, "IOPS", RANDOM_COUNT / float(found[1]))
