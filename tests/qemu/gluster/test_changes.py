# SPDX-License-Identifier: GPL-2.0-or-later
"""A volume changes under a busy guest, so the client switches to a new graph."""

import os
from pathlib import Path

from lib.harness import LONG_PAUSE, check, test, wait_for
from lib.model import Load, Model
from lib.nbd import Client
from lib.qmp import Daemon

from .test_reboots import SIZE, Volume

# A tenth of the reads take 300 ms on the brick.
SLOW_READS = {"debug.delay-gen": "posix", "delay-gen.enable": "read", "delay-gen.delay-duration": "300000"}


def changes(t, volume):
    """Yields commands that each give the clients a new graph."""
    first = Path(t.gluster.bricks(volume.name)[0])
    old, new, *added = (f"private-brick:{first.with_name(str(number))}" for number in (0, 9, 3, 4, 5))
    yield "replace-brick", volume.name, old, new, "commit", "force"
    yield "add-brick", volume.name, *added, "force"
    for number in range(int(os.environ.get("QBR_CHANGES", "6")) - 2):
        yield "set", volume.name, "performance.open-behind", ("off", "on")[number % 2]


@test(alone=True)
def busy_guest_survives_changes_of_its_volume(t):
    log = Path(t.path("client.log"))

    def switches():
        return log.read_text(errors="replace").count("switched to graph")

    def switch(change):
        before = switches()
        t.gluster.cli("volume", *change)
        wait_for(lambda: switches() > before or daemon.process.poll(), 90, "the switch", LONG_PAUSE)

    with Volume(t, "replica3") as volume, Daemon(t.cell, t.work) as daemon:
        t.gluster.cli("volume", "set", volume.name, *(word for pair in SLOW_READS.items() for word in pair))
        t.gluster.cli("volume", "stop", volume.name, "force")
        t.gluster.volume(volume.name, "replica3")
        volume.create()
        daemon.add(volume.node() | {"debug": 7, "logfile": str(log)})
        model = Model(SIZE, os.environ.get("QBR_SEED", "1"))
        with Client(t.work, daemon.export()) as client:
            with Load(model, client, depth=16):
                for change in changes(t, volume):
                    switch(change)
            client.flush()
            model.check_all(client)
        t.note(f"{switches() - 1} switches; requests: {model.counts}")
        check(daemon.quit(90) == 0, daemon.output())
