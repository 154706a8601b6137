# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole COLO with the files of examples/colo: a Linux guest without KVM, a client on a private bridge, and
the death of either side. The guest stores a file for each number that the client sends."""

import contextlib
import functools
import os
import socket
import subprocess

from lib.harness import LONG_PAUSE, NO_CELL, Skip, cases, check, wait_for
from lib.linux import guest_files
from lib.qmp import Daemon

from .test_documents import Page, fail_over, wait_for_colo, wait_until_alone

FILES = 5
# Seconds. A hung connection is only given up; an answer takes up to a checkpoint.
PATIENCE = 20


class Pc(Daemon):
    program = "qemu-system-x86_64"

    def _words(self, name):
        return "-nodefaults", "-display", "none", "-chardev", f"socket,id=m,path={name}", "-qmp", "chardev:m"


class Site(Page):
    """The page's machines, with virtio and a tap device each. `number` keeps two tests apart."""

    def __init__(self, t, number):
        super().__init__(t)
        self.bridge, self.address, self._files = f"colo{number}", f"10.99.{number}.2", guest_files(t)
        self._taps = []

    def ip(self, *commands):
        subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)

    def __enter__(self):
        self.ip(
            f"link add {self.bridge} up type bridge",
            f"address add {self.address.removesuffix('2')}1/24 dev {self.bridge}",
        )
        return self

    def __exit__(self, *_):
        self.ip(*(f"link delete {name}" for name in (*self._taps, self.bridge)))

    def disks(self, has_guest):
        folder = self.folder()
        for name in ("primary", "secondary-active", "secondary-hidden"):
            self._t.img("create", "-q", "-f", "qcow2", f"{folder}/{name}.qcow2", "64M")
        if has_guest:
            disk = f"{self._files}/disk.raw"
            self._t.img("convert", "-f", "raw", "-O", "qcow2", disk, f"{folder}/primary.qcow2")
        return folder

    def _whole(self, word, value):
        if word == "-qmp":
            return []
        if word == "-netdev":
            self._taps.append(tap := f"{self.bridge}-{len(self._taps)}")
            self.ip(f"tuntap add {tap} mode tap", f"link set {tap} master {self.bridge} up")
            value = f"tap,id=hn0,vhost=off,ifname={tap},script=no,downscript=no"
        if word == "-m":
            return [
                *("-m", "128", "-serial", f"file:console{len(self._taps)}"),
                *("-kernel", f"{self._files}/vmlinuz", "-initrd", f"{self._files}/initrd"),
                *("-append", f"console=ttyS0 quiet no_timer_check address={self.address}/24"),
            ]
        # The guest's kernel has only these drivers.
        return [word, value.replace("rtl8139", "virtio-net-pci,romfile=").replace("if=ide", "if=virtio")]

    def machine(self, side, folder):
        return self._machine(Pc, self._primary if side == "primary" else self._secondary, folder, self._whole)


class Client:
    """Connects again when the guest doesn't answer."""

    def __init__(self, address):
        self._address, self._connection, self.connections = address, None, 0

    def close(self):
        if self._connection:
            self._connection.close()
        self._connection = None

    def _try(self, line):
        try:
            if not self._connection:
                self._connection = socket.create_connection((self._address, 7000), PATIENCE)
                self.connections += 1
            self._connection.sendall(f"{line}\n".encode())
            with self._connection.makefile() as stream:
                if answer := stream.readline():
                    return answer
        except OSError:
            pass
        self.close()
        return None

    def ask(self, line):
        return wait_for(functools.partial(self._try, line), 600, f"the answer to {line}", LONG_PAUSE).strip()

    def store(self, numbers):
        for number in numbers:
            check(self.ask(number) == str(number), f"another answer to {number}")


def survives(t, number, dead):
    if t.cell.version < (11, 1) or os.geteuid() or not os.path.exists("/dev/net/tun"):
        raise Skip("whole COLO needs QEMU 11.1, root and tap devices")
    with (
        Site(t, number) as site,
        # The secondary's disk starts empty.
        site.machine("secondary", site.disks(has_guest=False)) as secondary,
        site.machine("primary", site.disks(has_guest=True)) as primary,
        contextlib.closing(Client(site.address)) as client,
    ):
        site.say(secondary, "server")
        site.say(primary, "connect")
        site.say(primary, "start")
        wait_for_colo(primary, secondary)
        client.store(range(FILES))
        check(primary.command("query-colo-status")["mode"] == "primary", primary.output())
        connections = client.connections
        if dead == "primary":
            primary.kill()
            fail_over(site, secondary)
        else:
            secondary.kill()
            site.say(primary, "primary alone")
            wait_until_alone(primary)
        client.store(range(FILES, 2 * FILES))
        found = client.ask("list")
        check(found.split() == [str(number) for number in range(2 * FILES)], f"the disk has: {found}")
        t.note(f"the client's connection has {'survived' if client.connections == connections else 'hung'}")


cases(
    "replication/colo",
    [
        (f"guest keeps its acknowledged files when the {dead} dies", survives, number, dead)
        for number, dead in enumerate(("primary", "secondary"))
    ],
    alone=True,
    only_in=NO_CELL,
)
