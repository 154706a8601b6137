# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""What zeroes.py and kept.py share: both drivers on a Gluster of their own."""

# The tests' library has no annotations.
# mypy: allow-untyped-calls

import argparse
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "tests", "qemu"))

from lib.cell import BUILD, Cell, Tree, in_own_network, kill_all
from lib.gluster import Gluster
from lib.harness import check

# Name: the type of gluster.sh, and settings. The shards have the default size, 64 MiB.
VOLUMES: dict[str, tuple[str, dict[str, str]]] = {
    "plain": ("plain", {}),
    "replica3": ("replica3", {}),
    "arbiter": ("arbiter", {}),
    "shards": ("replica3", {"features.shard": "on"}),
    "virt": ("replica3", {"group": "virt"}),
}
# The samples, by the name of a row and by driver.
Results = dict[str, dict[str, list[dict[str, Any]]]]


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    for name in ("--out", "--modules", "--suite"):
        parser.add_argument(name, required=True)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", default="")
    return parser.parse_args()


@contextlib.contextmanager
def gluster_with(
    args: argparse.Namespace, name: str, volumes: set[str], in_memory: bool = False
) -> Iterator[tuple[Any, Any]]:
    """Yields a Gluster with these volumes, and the cell of each driver. `in_memory`: bricks on tmpfs."""
    in_own_network()
    ours = Cell({"bookworm": "debian12", "trixie": "debian13"}[args.suite])
    ours.folder = os.path.abspath(args.modules)
    check(not ours.missing(), ours.missing())
    gluster = Gluster(name, args.suite)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    try:
        gluster.destroy()
        if in_memory:
            bricks = os.path.join(BUILD, "servers", "gluster", name, "bricks")
            subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "-omode=755", "bricks", bricks], check=True)
        gluster.start(is_prepared=True)
        for volume in sorted(volumes):
            kind, settings = VOLUMES[volume]
            gluster.volume(volume, kind)
            for setting in settings.items():
                gluster.volume_set(volume, *setting)
        yield gluster, {"c": ours.stock(), "rust": ours}
    finally:
        kill_all()
        Tree.close_all()
        gluster.destroy()
