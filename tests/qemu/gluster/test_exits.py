# SPDX-License-Identifier: GPL-2.0-or-later
"""QEMU exits while Gluster's client is at work, and doesn't crash."""

import random
import time

from lib.exits import EXITS, check_exits
from lib.harness import cases, check, test
from lib.qmp import Daemon, QmpError


def exits_during_start(t, volume, format_name):
    t.img("create", "-q", "-f", format_name, t.url(volume=volume), "16M")
    check_exits(t, {"driver": format_name, "node-name": "disk", "file": t.node(volume=volume)})
    if format_name == "qcow2":
        t.img("check", "-q", t.url(volume=volume))


cases(
    "gluster/exits",
    [
        (
            f"exit during the start with {format_name} on a {volume} volume is clean",
            exits_during_start,
            volume,
            format_name,
        )
        for volume, format_name in (("replica3", "qcow2"), ("shard", "raw"))
    ],
)


@test()
def exit_while_a_failed_connection_ends_is_clean(t):
    """The driver calls glfs_fini a second after the failure, and that call takes milliseconds."""
    moments = random.Random(1)
    for _ in range(EXITS // 4):
        with Daemon(t.cell, t.work) as daemon:
            try:
                daemon.add(t.node(volume="missing"))
                check(False, "a volume that doesn't exist was opened")
            except QmpError:
                time.sleep(1 + moments.uniform(-0.003, 0.007))
            check(daemon.quit(120) == 0, daemon.output())
