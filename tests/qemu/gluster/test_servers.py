# SPDX-License-Identifier: GPL-2.0-or-later
"""While a VM uses a volume, its other images can be opened and created whichever servers are down."""

import json
import os
import socket
import subprocess
import time

from lib.gluster import Gluster
from lib.harness import Skip, cases, check, check_equal, test, wait_for
from lib.lossy_link import Proxy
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


@test(core=True)
def relative_backing_file_is_found_beside_an_overlay(t):
    """The first server is down, and the directory has characters that a URI must escape."""
    directory = f"{t.id} #1"
    t.gfapi("mkdir", f"/{directory}")
    base, top = (t.gluster.url("plain", f"{t.id}%20%231/{name}") for name in ("base", "top"))
    t.img("create", "-q", "-f", "raw", base, "1M")
    t.io(base, "write -P 7 0 1M")
    t.img("create", "-q", "-f", "qcow2", "-F", "raw", "-b", "base", top)
    with socket.socket() as dead, Daemon(t.cell, t.work) as daemon:
        dead.bind(("127.0.0.1", 0))
        servers = [{**t.gluster.server(), "port": str(dead.getsockname()[1])}, t.gluster.server()]
        file = t.gluster.node("plain", f"{directory}/top", server=servers)
        daemon.add({"driver": "qcow2", "node-name": "disk", "file": file})
        with Client(t.work, daemon.export("disk"), "disk") as client:
            check(client.read_all() == b"\7" * MIB, "the bytes differ")
        check("using the open connection" not in daemon.output(), daemon.output())


@test(core=True)
def server_is_reached_with_ipv6(t):
    """By its address, whose last group could pass for a port; by a name; and after a dead server of IPv4."""
    if os.environ.get("QBR_HOST_NETWORK", "container") == "container":
        raise Skip("the tests have no network namespace of their own")
    address = "fd00::5:7"
    if subprocess.run(["ip", "address", "replace", address, "dev", "lo", "nodad"], check=False).returncode:
        raise Skip("this kernel has no IPv6")
    with open(t.path("hosts"), "w", encoding="ascii") as hosts:
        hosts.write(f"{address} six\n")
    named = t.cell.behind("unshare", "--mount", "sh", "-ec", 'mount --bind hosts /etc/hosts; exec "$@"', "-")
    t.img("create", "-q", "-f", "raw", t.url(), "1M")
    with Proxy(t.gluster.port, address) as proxy, socket.socket() as dead:
        t.io(f"gluster://[{address}]:{proxy.port}/plain/{t.image()}", "write -P 7 0 1M")
        done = named.run("qemu-img", "info", f"gluster://six:{proxy.port}/plain/{t.image()}", cwd=t.work)
        check(done.status == 0 and not done.err, done)
        dead.bind(("127.0.0.1", 0))
        servers = [
            {"type": "inet", "host": host, "port": str(port)}
            for host, port in (dead.getsockname(), (address, proxy.port))
        ]
        with Daemon(t.cell, t.work) as daemon:
            daemon.add(t.node(server=servers))
            with Client(t.work, daemon.export()) as client:
                check(client.read_all() == b"\7" * MIB, "the bytes differ")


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
