# SPDX-License-Identifier: GPL-2.0-or-later
"""While a VM uses a volume, its other images can be opened and created whichever servers are down."""

import json
import os
import socket
import time

from lib.gluster import Gluster
from lib.harness import cases, check, check_equal, test, wait_for
from lib.nbd import NO_HOLE, ZEROES, Client
from lib.qmp import Daemon, QmpError
from .test_reboots import Volume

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


def backing_file_on_dead_server(t, is_silent):
    t.img("create", "-q", "-f", "raw", t.url("base"), "1M")
    t.io(t.url("base"), "write -P 7 0 1M")
    with socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))
        if is_silent:
            dead.listen()
        backing = f"gluster://127.0.0.1:{dead.getsockname()[1]}/plain/{t.image('base')}"
        t.img("create", "-q", "-f", "qcow2", "-u", "-F", "raw", "-b", backing, t.url(), "1M")
        for cell, name in ((t.cell, "ours"), (t.stock, "the C driver")):
            with Daemon(cell, t.work) as daemon:
                begun = time.monotonic()
                daemon.add({"driver": "qcow2", "node-name": "disk", "file": t.node()})
                t.note(f"{name}: {time.monotonic() - begun:.2f} s")
                with Client(t.work, daemon.export("disk"), "disk") as client:
                    check(client.read_all() == b"\7" * MIB, "the bytes differ")
                if cell is t.cell:
                    check("using the open connection" in daemon.output(), daemon.output())
                    check_equal(daemon.quit(), 0)


cases(
    "gluster/servers",
    [("overlay opens whose header names a dead server", backing_file_on_dead_server, False)],
    core=True,
)
cases(
    "gluster/servers",
    [("overlay opens whose header names a silent server", backing_file_on_dead_server, True)],
)


@test()
def second_writer_of_an_image_that_names_only_a_silent_server_does_not_hang_the_monitor(t):
    t.img("create", "-q", "-f", "raw", t.url(), "1M")
    with socket.create_server(("127.0.0.1", 0)) as silent, Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node())
        server = {"type": "inet", "host": "127.0.0.1", "port": str(silent.getsockname()[1])}
        try:
            daemon.raw("blockdev-add", {**t.node(node="second"), "server": [server]}, 30)
        except QmpError as error:
            check("timed out" in str(error), error)
        else:
            check(False, "it was opened through another server")


@test(alone=True)
def volumes_of_two_clusters_with_the_same_name_are_kept_apart(t):
    """The C driver would empty the disk of the running VM."""
    t.img("create", "-q", "-f", "raw", t.url(), "1M")
    other = Gluster(t.gluster.name + "-other", t.gluster.suite)
    try:
        other.start()
        other.volume("plain", "plain")
        target = location(t, "a.img", server=[other.server()])
        with Daemon(t.cell, t.work) as daemon:
            daemon.add(t.node())
            other.stop_glusterd()
            check(daemon.create(target, 2 * MIB), "an image was created without its cluster")
            other.start_glusterd()
            check_equal(daemon.create(target, 2 * MIB), None)
        for gluster, size in ((t.gluster, MIB), (other, 2 * MIB)):
            found = json.loads(t.img("info", "--output=json", gluster.url("plain", t.image())).out)
            check_equal(found["virtual-size"], size)
    finally:
        other.destroy()


@test(alone=True)
def concurrent_writes_of_zeroes_survive_a_restart_of_one_replica_after_the_other(t):
    piece, count = 65536, 32

    def zero_without(client, brick):
        client.write(0, b"d" * piece * count)
        client.flush()
        volume.kill(brick)
        try:
            client.write(0, b"d" * piece)
            client.flush()
            for number in range(count):
                client.submit(ZEROES, number * piece, piece, flags=NO_HOLE)
            check_equal([client.receive()[1] for _ in range(count)], [0] * count)
            client.flush()
            check(client.read_all() == bytes(piece * count), "the disk is not zeroed")
        finally:
            volume.recover(brick)
        wait_for(lambda: has_reached(client, brick), 60, "a write to the brick")

    def has_reached(client, brick):
        data = os.urandom(512)
        client.write(0, data)
        client.flush()
        with open(t.gluster.on_brick(volume.name, t.image(), brick), "rb") as file:
            return file.read(512) == data

    with Volume(t, "replica3") as volume, Daemon(t.cell, t.work) as daemon:
        volume.watch(daemon)
        t.img("create", "-q", "-f", "raw", t.url(volume=volume.name), str(piece * count))
        daemon.add(t.node(volume=volume.name))
        with Client(t.work, daemon.export()) as client:
            for brick in (0, 1):
                zero_without(client, brick)


@test()
def run_starts_without_the_volumes_of_a_killed_run(t):
    killed, later = (Gluster(f"{t.gluster.name}-killed", t.gluster.suite) for _ in range(2))
    try:
        killed.start()
        killed.volume("old", "plain")
        later.start()
        check("old" not in later.cli("volume", "list").split(), "the volume is still there")
    finally:
        later.destroy()
