#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The default run of the benchmarks has the rows on which the documents' figures rest. It needs no server."""

import os
import sys
import tempfile
from unittest import mock

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(TOP, "benches"))
# Ceph's modules are only in the private tree.
sys.modules["rados"] = mock.Mock()
import boot  # noqa: E402
import gluster  # noqa: E402
import own  # noqa: E402
import quorum  # noqa: E402
import rbd  # noqa: E402
import zeroes  # noqa: E402

REAL_SIZE = 20 << 30
SETTINGS = "BARE CONF C_MODULES FEATURES FILES FIRST MODULES POOL QEMU".split()


def has_large_writes(spec):
    """Whether the default run has random writes of 4 KiB that are more than 1 GiB apart."""
    with tempfile.TemporaryDirectory() as folder:
        names = [f"QBR_BENCH_{name}" for name in SETTINGS]
        names += [f"GLUSTER_{name}" for name in ("HOST", "PORT", "VOLUME", "URL")]
        with mock.patch.dict(os.environ, dict.fromkeys(names, f"{folder}/files")):
            works = list(spec.Driver().workloads())
    return any(
        (work.op, work.size) == ("write", 4096) and work.step > 1 << 30
        for work in works
        if not work.name.startswith(getattr(spec, "SLOW", ()))
    )


def checks():
    """Yields a name, and whether it holds."""
    for spec in (gluster, quorum, rbd):
        yield f"{spec.__name__} has random writes to a large disk", has_large_writes(spec)
    offsets = [offset for _, (*_, requests) in own.cells() for _, offset, _ in requests]
    yield "the read-ahead meets a large disk", max(offsets) > REAL_SIZE / 2
    yield "a clone boots without a boot loader", any(boot.NO_LOADER in cell for cell in boot.CELLS.values())
    yield "a clone boots with UEFI", any(boot.UEFI in cell for cell in boot.CELLS.values())
    sizes = [size for name, (size, *_) in zeroes.cells() if name.startswith("zeroes-job")]
    yield "a job copies a large disk", max(sizes) >= REAL_SIZE


def main():
    results = dict(checks())
    for name, holds in results.items():
        print(f"{'ok' if holds else 'not ok'} - bench: {name}")
    return not all(results.values())


if __name__ == "__main__":
    sys.exit(main())
