# SPDX-License-Identifier: GPL-2.0-or-later
"""A read of children that differ is repeated, with no write of its range in flight."""

import os

from lib.harness import Skip, cases, check
from lib.model import overlap
from lib.nbd import Client
from lib.qmp import Daemon
from lib.quorum import is_self, quorum_node, raw_children
from lib.virtio import overlap_in_threads

SEED = int(os.environ.get("QBR_SEED", "20250805"))


def differing(t):
    """One child reads as zeroes, so every read is repeated. Another takes 4 KiB at a time, so a request has
    several such reads."""
    if is_self():
        raise Skip("the C driver does not wait for writes")
    plain, small = raw_children(t, 2)
    children = [
        plain,
        {"driver": "blkdebug", "image": small, "align": 512, "max-transfer": 4096},
        {"driver": "null-co", "size": 1 << 20, "read-zeroes": True},
    ]
    return quorum_node(children, 2)


def in_threads(t):
    overlap_in_threads(t, differing(t), SEED, 60)


def overlapping(t, above):
    quorum = differing(t)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add({**above, "node-name": "top", "file": quorum})
        with Client(t.work, daemon.export("top"), "top") as client:
            overlap(client, SEED, 60)
        check(daemon.quit() == 0, daemon.output())


cases(
    "quorum/overlap",
    [
        ("repeated reads beside unaligned writes give what was written", overlapping, {"driver": "raw"}),
        ("repeated reads with copy-on-read give what was written", overlapping, {"driver": "copy-on-read"}),
        ("repeated reads beside writes in other iothreads give what was written", in_threads),
    ],
    core=True,
)
