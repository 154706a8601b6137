# SPDX-License-Identifier: GPL-2.0-or-later
"""While a VM uses a volume, its other images can be opened and created whichever servers are down."""

from lib.harness import check_equal, test
from lib.nbd import Client
from lib.qmp import Daemon

MIB = 1 << 20


def location(t, name, volume="plain", **more):
    return {"volume": volume, "path": t.image(name), "server": [t.gluster.server()], **more}


@test(alone=True)
def image_is_created_while_the_only_server_is_down(t):
    t.img("create", "-q", "-f", "raw", t.url(), "1M")
    with Daemon(t.cell, t.work) as ours, Daemon(t.stock, t.work) as theirs:
        for daemon in (ours, theirs):
            daemon.add(t.node())
        t.gluster.stop_glusterd()
        try:
            for daemon, name in ((ours, "ours"), (theirs, "theirs")):
                check_equal(daemon.create(location(t, name), MIB), None)
                daemon.add(t.node(name, node="new"))
                with Client(t.work, daemon.export("new"), "new") as client:
                    check_equal(client.read_all(), bytes(MIB))
        finally:
            t.gluster.start_glusterd()
