# SPDX-License-Identifier: GPL-2.0-or-later
"""A served set: qemu-storage-daemon has the quorum, and a VM has an ordinary NBD disk on the daemon's socket.

Root creates the sockets, and the daemon runs as the set's user. That user can open the disk's socket, and
only root the monitor's.
"""

import contextlib
import hashlib
import json
import os
import pathlib
import pwd
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from typing import NoReturn

from .. import installation as machine
from .. import privileges
from ..images import Image, Options
from ..privileges import Failure
from . import definition
from .admission import Admission
from .definition import Definition
from .nodes import node_of, open_variables
from .running import Entry, Quorum

DISK_SOCKET, MONITOR_SOCKET = "nbd.sock", "monitor.sock"
MACHINE_ID = "/etc/machine-id"
# Seconds. A change of the children waits until a silent member has timed out.
MONITOR_TIMEOUT = 120
MAX_ANSWER = 1 << 20
# A name has no character that XML or a unit would interpret.
DISK = """<disk type='network' device='disk'>
  <driver name='qemu' type='raw' cache='none' discard='unmap' error_policy='stop' rerror_policy='stop'/>
  <source protocol='nbd' name='{name}'>
    <host transport='unix' socket='{socket}'/>
    <reconnect delay='60'/>
  </source>
  <target dev='vda' bus='virtio'/>
</disk>"""


def directory_of(name: str) -> pathlib.Path:
    return pathlib.Path(machine.SET_SOCKETS, name)


def disk_element(name: str) -> str:
    """The set as a disk of a libvirt domain."""
    return DISK.format(name=name, socket=directory_of(name) / DISK_SOCKET)


def user_id(name: str) -> int:
    """Raises Failure."""
    try:
        uid = pwd.getpwnam(name).pw_uid
    except KeyError:
        raise Failure(f"there is no user {name!r}; name the user of the VM's QEMU") from None
    if uid == 0:
        raise Failure("the daemon doesn't run as root; name another user, as root can open any socket")
    return uid


def owner_of(name: str) -> int:
    """The number with which the driver marks the sessions of this host's daemon."""
    digest = hashlib.sha256(pathlib.Path(MACHINE_ID).read_bytes().strip() + b"/" + name.encode()).digest()
    return int.from_bytes(digest[:4], "big")


def daemon_words(found: Definition, unreachable: int, monitor: int) -> list[str]:
    """The command line. `unreachable`, `monitor`: the descriptors of listening sockets."""
    quorum = {
        "driver": "quorum",
        "node-name": found.name,
        # QEMU's own driver refuses the minus sign.
        "vote-threshold": -found.threshold,
        "read-pattern": "fifo" if found.threshold == 1 else "quorum",
        "rewrite-corrupted": found.threshold > 1,
        "discard": "unmap",
        "children": list(map(node_of, found.members)),
    }
    return [
        "qemu-storage-daemon",
        *(word for text in found.objects for word in ("--object", text)),
        *("--blockdev", json.dumps(quorum)),
        # An export needs a server with an address, but the clients come from the Admission. With this limit
        # the export doesn't offer them several connections.
        *("--nbd-server", f"addr.type=fd,addr.str={unreachable},max-connections=1"),
        # The VM reconnects to the next daemon, and doesn't learn of the restart. So a write has to be durable
        # before its reply: the next daemon lacks the kept writes, and would flush over their loss.
        *("--export", f"type=nbd,id=disk,node-name={found.name},writable=on,writethrough=on"),
        *("--chardev", f"socket,id=monitor,fd={monitor},server=on,wait=off"),
        *("--monitor", "chardev=monitor"),
    ]


def _listen(path: pathlib.Path, uid: int) -> int:
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    os.chmod(path, 0o600)
    os.chown(path, uid, -1)
    listener.listen()
    return listener.detach()


def _ask(name: str, request: str, timeout: float | None) -> Options:
    """The monitor serves one client at a time, so each command has its own connection. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(directory_of(name) / MONITOR_SOCKET))
        connection.settimeout(timeout)
        stream = connection.makefile("rb")

        def messages() -> Iterator[Options]:
            while line := stream.readline(MAX_ANSWER):
                yield json.loads(line)
            raise ConnectionResetError(0, "it has ended")

        next(message for message in messages() if "QMP" in message)
        # An earlier client may have left before its answer.
        tag = os.urandom(8).hex()
        connection.sendall(b'{"execute": "qmp_capabilities"}\n')
        connection.sendall(json.dumps({**json.loads(request), "id": tag}).encode() + b"\n")
        return next(message for message in messages() if message.get("id") == tag)


def _announce(name: str) -> None:
    """Tells systemd and `status` when the daemon serves the disk: the monitor answers only then."""
    _ask(name, '{"execute": "query-version"}', None)
    (directory_of(name) / machine.SET_READY).touch()
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier:
            notifier.connect("\0" + address[1:] if address.startswith("@") else address)
            notifier.send(b"READY=1")
            # systemd ignores the message of a process that has ended. It closes this pipe after reading.
            reader, writer = os.pipe()
            socket.send_fds(notifier, [b"BARRIER=1"], [writer])
            os.close(writer)
            os.read(reader, 1)


def run_daemon(name: str) -> NoReturn:
    """The command of the unit. Raises Failure, OSError."""
    found, directory = definition.read(name), directory_of(name)
    uid, owner = user_id(found.user), owner_of(name)
    if machine.is_served(name):
        raise Failure(f"{name} is served already")
    disk, monitor = _listen(directory / DISK_SOCKET, uid), _listen(directory / MONITOR_SOCKET, 0)
    unreachable = _listen(directory / "none", 0)
    (directory / "none").unlink()
    words = daemon_words(found, unreachable, monitor)
    # The set's directory ends with each daemon. No name of a set has an @.
    record = os.open(directory.with_name(f"{name}@holder"), os.O_RDWR | os.O_CREAT, 0o600)
    daemon, clients = socket.socketpair()
    if (child := os.fork()) == 0:
        try:
            # The daemon would never reap a child of its own.
            if os.fork() == 0:
                # This process ends with the daemon, whose last report may free the set.
                signal.signal(signal.SIGTERM, signal.SIG_IGN)
                privileges.close_all_but(disk, daemon.fileno(), record)
                _announce(name)
                privileges.become(privileges.STRANGER)
                Admission(name, daemon, record).run(socket.socket(fileno=disk))
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    privileges.become(uid)
    for descriptor in (unreachable, monitor, clients.fileno()):
        os.set_inheritable(descriptor, True)
    os.environ.update(open_variables(), QBR_QUORUM_OWNER=str(owner), QBR_QUORUM_CLIENTS=str(clients.fileno()))
    os.execvp(words[0], words)


def systemctl(verb: str, name: str, *options: str) -> None:
    """Raises Failure, with the unit's last messages."""
    unit = machine.SET_UNIT.format(name)
    try:
        done = subprocess.run(["systemctl", "--quiet", *options, verb, unit], check=False)
    except FileNotFoundError:
        raise Failure("a served set needs systemd") from None
    if done.returncode:
        with contextlib.suppress(FileNotFoundError):
            log = ["journalctl", "--quiet", "--no-pager", "--output=cat", "--lines=8", f"--unit={unit}"]
            subprocess.run(log, stdout=sys.stderr, check=False)
        raise Failure(f"systemctl can't {verb} {unit}")


def is_stopped(name: str) -> bool:
    """Whether the unit neither serves the set nor tries to."""
    words = ["systemctl", "is-active", machine.SET_UNIT.format(name)]
    return subprocess.run(words, capture_output=True, check=False).stdout.strip() in (b"inactive", b"failed")


class Served(Quorum):
    """A served set, whether or not its daemon runs."""

    def __init__(self, name: str) -> None:
        found = definition.read(name)
        self.name = self.node = name
        self.threshold, self.objects, self._user = found.threshold, found.objects, found.user
        self.log = f"journalctl -u {machine.SET_UNIT.format(name)}"

    def send(self, request: str) -> Options:
        if not machine.is_served(self.name):
            raise Failure(f"{self.name} is not served; see `{self.log}`")
        try:
            return _ask(self.name, request, MONITOR_TIMEOUT)
        except PermissionError:
            raise Failure(f"only root may ask the daemon of {self.name}") from None
        except (OSError, ValueError) as error:
            raise Failure(f"the daemon of {self.name} doesn't answer: {error}; see `{self.log}`") from None

    def user(self) -> int:
        return user_id(self._user)

    def entries(self) -> list[Entry]:
        return [Entry(image, node_of(image)["node-name"]) for image in definition.read(self.name).members]

    def check_entry(self, image: Image) -> None:
        definition.check_member(image)

    def add_entry(self, image: Image) -> None:
        definition.edit(self.name, added=[image])

    def remove_entry(self, entry: Entry) -> None:
        definition.edit(self.name, removed=[entry.image])
