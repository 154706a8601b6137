# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps a served set for its one client, and tells a second client that the set is in use.

A daemon that has its one client accepts no other, which would wait without a message. An idle or paused VM
doesn't notice a restart of the daemon, so a placeholder takes that VM's place until the VM reconnects or
ends. No request of a VM passes through this code.
"""

import contextlib
import os
import pathlib
import select
import socket
import struct
from typing import NamedTuple

# Seconds between two looks at the daemon's client.
INTERVAL = 1
# Seconds. The daemon gets this long to notice that its client has left, and to accept the next one.
GRACE = 2
# Seconds for each step of a refused client.
PATIENCE = 2
# From the NBD protocol: the fixed newstyle handshake.
GREETING = b"NBDMAGICIHAVEOPT\0\1"
REPLY_MAGIC, ERR_POLICY = 0x3E889045565A9, 1 << 31 | 2
OPT_EXPORT_NAME, OPT_ABORT = 1, 2
MAX_OPTIONS, MAX_OPTION_BYTES = 16, 1 << 16
DISCONNECT = struct.pack(">IHH20x", 0x25609513, 0, 2)
# From sock_diag(7).
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, UDIAG_SHOW_PEER, UNIX_DIAG_PEER = 4, 20, 4, 2


class Placeholder(NamedTuple):
    """A connection to the daemon, and the inode of the socket with which the VM was connected before."""

    connection: socket.socket
    previous: int


def _sockets() -> list[list[bytes]]:
    """The fields of each Unix socket. The last three are the state, the inode and the path, if it has one."""
    return [line.split(maxsplit=7) for line in pathlib.Path("/proc/net/unix").read_bytes().splitlines()[1:]]


def _exists(inode: int) -> bool:
    """The list can leave a socket out while others come and go."""
    return any(row[6:7] == [b"%d" % inode] for row in _sockets()) or _peer(inode) is not None


def _peer(inode: int) -> int | None:
    """The inode of a socket's other end: 0 if that is closed, and None if the kernel doesn't tell."""
    request = struct.pack("=B3xiIIq", socket.AF_UNIX, -1, inode, UDIAG_SHOW_PEER, -1)
    with contextlib.suppress(OSError, struct.error):
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as kernel:
            kernel.send(struct.pack("=IHH8x", 16 + len(request), SOCK_DIAG_BY_FAMILY, 1) + request)
            kind, attribute, peer = struct.unpack_from("=4xH28xHI", kernel.recv(4096))
        if (kind, attribute) == (SOCK_DIAG_BY_FAMILY, UNIX_DIAG_PEER):
            return int(peer)
    return None


def _client(path: str) -> int | None:
    """As _peer(), for the connection that the daemon has accepted. One that waits has no inode yet."""
    for row in _sockets():
        if row[7:] == [os.fsencode(path)] and row[5] == b"03" and row[6] != b"0":
            peer = _peer(int(row[6]))
            # The daemon may have closed the connection since the list was read.
            return 0 if peer is None and not _exists(int(row[6])) else peer
    return 0


def keep_place(path: str, export: str, memory: int) -> Placeholder | None:
    """Connects to a socket that no daemon serves yet, if the client of the last daemon still has its end of
    their connection. `memory`: the descriptor of the file in which refuse_others() has named that client."""
    previous = int.from_bytes(os.pread(memory, 8, 0), "big")
    if not previous or not _exists(previous):
        return None
    connection, name = socket.socket(socket.AF_UNIX), export.encode()
    connection.connect(path)
    # The daemon ends a connection that stays in the handshake.
    connection.sendall(struct.pack(">I8sII", 1, b"IHAVEOPT", OPT_EXPORT_NAME, len(name)) + name)
    return Placeholder(connection, previous)


def _refuse(client: socket.socket, reason: bytes) -> None:
    """Answers each option with an error. Raises OSError, struct.error."""
    client.settimeout(PATIENCE)
    client.sendall(GREETING)
    with client.makefile("rb") as stream:
        stream.read(4)
        for _ in range(MAX_OPTIONS):
            option, length = struct.unpack(">8xII", stream.read(16))
            if option in (OPT_EXPORT_NAME, OPT_ABORT) or length > MAX_OPTION_BYTES:
                return
            stream.read(length)
            client.sendall(struct.pack(">QIII", REPLY_MAGIC, option, ERR_POLICY, len(reason)) + reason)


def refuse_others(
    listener: socket.socket, daemon: int, reason: str, memory: int, placeholder: Placeholder | None
) -> None:
    """Returns when the process with the pidfd `daemon` has ended. `listener` is shared with that process, and
    doesn't block."""

    def is_in_use() -> bool:
        nonlocal placeholder
        if placeholder and _exists(placeholder.previous):
            return True
        if placeholder:
            # A client closes its old socket before it reconnects.
            with contextlib.suppress(OSError), placeholder.connection as connection:
                connection.sendall(DISCONNECT)
            placeholder = None
        client = _client(listener.getsockname())
        if client:
            os.pwrite(memory, client.to_bytes(8, "big"), 0)
        return client != 0

    while daemon not in (ready := select.select([listener, daemon], [], [], INTERVAL)[0]):
        with contextlib.suppress(OSError, struct.error):
            is_in_use()
            if ready:
                select.select([daemon], [], [], GRACE)
            while ready and is_in_use():
                with listener.accept()[0] as client:
                    _refuse(client, reason.encode())
