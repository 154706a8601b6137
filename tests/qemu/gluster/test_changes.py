# SPDX-License-Identifier: GPL-2.0-or-later
"""A volume changes under a busy guest, so the client switches to a new graph."""

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lib.harness import LONG_PAUSE, check, check_equal, test, wait_for
from lib.model import Load, Model, compare
from lib.nbd import Client
from lib.qmp import Daemon
from lib.virtio import FLUSH, READ, WRITE, Disk, QueueGuest, Request

from .test_outage import call
from .test_reboots import SIZE, Volume
from .test_returns import CUT_OFF, preloading, with_late_volfiles

# A tenth of the reads take 300 ms on the brick.
SLOW_READS = {"debug.delay-gen": "posix", "delay-gen.enable": "read", "delay-gen.delay-duration": "300000"}
ALL_READS_SLOW = SLOW_READS | {"delay-gen.delay-percentage": "100"}
# Of reads, writes, zeroes, trims and flushes. A crash needs asynchronous calls in flight at the switch.
MOSTLY_READS = 20, 1, 0, 0, 0


def changes(t, volume):
    """Yields commands that each give the clients one or more new graphs."""
    first = Path(t.gluster.bricks(volume.name)[0])
    old, new, *added = (f"private-brick:{first.with_name(str(number))}" for number in (0, 9, 3, 4, 5))
    yield "replace-brick", volume.name, old, new, "commit", "force"
    yield "add-brick", volume.name, *added, "force"
    yield from toggles(volume)


def toggles(volume):
    """Yields commands that each give the clients one new graph."""
    for number in range(int(os.environ.get("QBR_CHANGES", "6")) - 2):
        yield "set", volume.name, "performance.open-behind", ("off", "on")[number % 2]


def create(t, volume, kind, options):
    """The image, on a volume whose bricks have started with these options."""
    t.gluster.cli("volume", "set", volume.name, *(word for pair in options.items() for word in pair))
    t.gluster.cli("volume", "stop", volume.name, "force")
    t.gluster.volume(volume.name, kind)
    volume.create()


@contextlib.contextmanager
def busy_guest(t, daemon, weights=None):
    """Requests during the block. Then the image is checked, and the daemon quits."""
    model = Model(SIZE, os.environ.get("QBR_SEED", "1"))
    model.weights = weights or model.weights
    with Client(t.work, daemon.export()) as client:
        with Load(model, client, depth=16):
            yield
        client.flush()
        model.check_all(client)
    t.note(f"requests: {model.counts}")
    check(daemon.quit(90) == 0, daemon.output())


def survive_changes(t, options, is_late=False):
    cell = with_late_volfiles(t) if is_late else t.cell
    log = Path(t.path("client.log"))

    def switches():
        return log.read_text(errors="replace").count("switched to graph")

    def switch(change):
        before = switches()
        t.gluster.cli("volume", *change)
        wait_for(lambda: switches() > before or daemon.process.poll(), 90, "the switch", LONG_PAUSE)
        if is_late:
            # A volfile that showed during the next change would warn the driver in time.
            wait_for(lambda: daemon.output().count("late volfile") >= switches(), 30, "the volfile")

    with Volume(t, "replica3") as volume, Daemon(cell, t.work) as daemon:
        create(t, volume, "replica3", options)
        daemon.add(volume.node() | {"debug": 7, "logfile": str(log)})
        with busy_guest(t, daemon):
            for change in toggles(volume) if is_late else changes(t, volume):
                switch(change)
        t.note(f"{switches() - 1} switches")


@test(alone=True)
def busy_guest_survives_changes_of_its_volume(t):
    survive_changes(t, SLOW_READS)


@test(alone=True)
def busy_guest_survives_graphs_that_connect_before_their_volfiles_show(t):
    survive_changes(t, ALL_READS_SLOW, is_late=True)


def survive_graph_of_the_open(t, starts_after_the_open, weights=MOSTLY_READS):
    log, held, held_graph, cut_off = (Path(t.path(name)) for name in ("client.log", "init", "graph", CUT_OFF))
    settings = f"HELD_INIT={held}", f"HELD_GRAPH={held_graph}", f"UNREACHABLE={cut_off}"
    cell = preloading(t, t.cell, "held-init held-graph unreachable", *settings)

    def wait_for_second(text):
        wait_for(lambda: log.read_text(errors="replace").count(text) >= 2, 60, text, LONG_PAUSE)

    def start_graph():
        held_graph.unlink()
        wait_for_second("parent translators are ready")

    def end_open():
        held.unlink()
        added.result()

    with ThreadPoolExecutor() as pool, Volume(t, "plain") as volume, Daemon(cell, t.work) as daemon:
        create(t, volume, "plain", ALL_READS_SLOW)
        added = pool.submit(daemon.add, volume.node() | {"debug": 7, "logfile": str(log)})
        wait_for(held.exists, 60, "the connection")
        cut_off.touch()
        t.gluster.cli("volume", *next(toggles(volume)))
        wait_for(held_graph.exists, 60, "the second graph")
        for step in (end_open, start_graph) if starts_after_the_open else (start_graph, end_open):
            step()
        with busy_guest(t, daemon, weights):
            cut_off.unlink()
            wait_for_second("switched to graph")


@test(alone=True)
def busy_guest_survives_a_graph_that_has_started_during_the_open(t):
    survive_graph_of_the_open(t, starts_after_the_open=False)


@test(alone=True)
def requests_of_all_kinds_survive_a_graph_that_has_started_during_the_open(t):
    survive_graph_of_the_open(t, starts_after_the_open=False, weights=None)


@test(alone=True)
def busy_guest_survives_a_graph_that_has_become_the_newest_during_the_open(t):
    survive_graph_of_the_open(t, starts_after_the_open=True)


@test(alone=True)
def busy_guest_with_shards_survives_changes_of_its_volume(t):
    survive_changes(t, SLOW_READS | {"features.shard": "on", "features.shard-block-size": "4MB"})


@test(alone=True)
def change_of_the_volume_does_not_undo_another_hosts_write_to_a_shared_disk(t):
    log = Path(t.path("client.log"))

    def switches():
        call(disk, Request(READ, 8192, 4096))
        return log.read_text(errors="replace").count("switched to graph")

    with Volume(t, "plain") as volume, QueueGuest(t.cell, t.work, 0) as guest:
        volume.create()
        guest.add(volume.node() | {"debug": 7, "logfile": str(log)})
        disk = Disk(guest, 0, "g", 1, 8, (), {"share-rw": True, "write-cache": "on"})
        t.gluster.cli("volume", "profile", volume.name, "start")
        before = t.gluster.operations(volume.name)["fstat"]
        check_equal(call(disk, Request(WRITE, 0, data=b"a" * 4096))[0], 0)
        wait_for(lambda: t.gluster.operations(volume.name)["fstat"] > before, 30, "an fstat", LONG_PAUSE)
        with Daemon(t.stock, t.work) as other:
            other.add(volume.node())
            with Client(t.work, other.export()) as client:
                client.write(0, b"o" * 4096)
                client.flush()
        # The mtime is this guest's again.
        check_equal(call(disk, Request(WRITE, 8192, data=b"b" * 4096))[0], 0)
        before = switches()
        t.gluster.volume_set(volume.name, "performance.open-behind", "off")
        wait_for(lambda: switches() > before, 90, "the switch", LONG_PAUSE)
        check_equal(call(disk, Request(FLUSH, 0, 512))[0], 0)
        compare(b"o" * 4096, t.gluster_bytes("a.img", volume.name, 0)[:4096], "the other host's block")
        guest.unmap()
