# SPDX-License-Identifier: GPL-2.0-or-later
"""`qemu-block-rs top` names the slow child of a quorum."""

from lib import top
from lib.harness import test
from lib.load import Load
from lib.nbd import Client
from lib.qmp import Daemon
from lib.quorum import quorum_node, raw_children

SIZE = 1 << 20


@test(core=True)
def slow_child_is_named(t):
    t.needs_native_qemu("top doesn't recognise the process")
    children = raw_children(t, 3, SIZE)
    children[1] = {"driver": "throttle", "node-name": "sick", "throttle-group": "slow", "file": children[1]}
    with Daemon(t.cell, t.work) as daemon:
        daemon.raw("object-add", {"qom-type": "throttle-group", "id": "slow", "limits": {"iops-total": 20}})
        daemon.add(quorum_node(children, 2))
        with Client(t.work, daemon.export("q"), "q") as client, Load(client, SIZE):
            top.check_cause(t, lambda: top.disks(daemon.pid)["q"], top.Promise("child sick"))
