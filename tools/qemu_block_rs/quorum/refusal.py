# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells a second client of a served set that the set is in use.

A daemon that has its one client accepts no other, which would wait without a message. No request of a VM
passes through this code.
"""

import contextlib
import os
import pathlib
import select
import socket
import struct

# Seconds. The daemon gets this long to notice that its client has left, and to accept the next one.
GRACE = 2
# Seconds for each step of a refused client.
PATIENCE = 2
# From the NBD protocol: the fixed newstyle handshake.
GREETING = b"NBDMAGICIHAVEOPT\0\1"
REPLY_MAGIC, ERR_POLICY = 0x3E889045565A9, 1 << 31 | 2
OPT_EXPORT_NAME, OPT_ABORT = 1, 2
MAX_OPTIONS, MAX_OPTION_BYTES = 16, 1 << 16


def _has_client(path: str) -> bool:
    """Whether a connection to the socket was accepted. One that waits has no inode yet."""
    rows = (line.split(maxsplit=7) for line in pathlib.Path("/proc/net/unix").read_bytes().split(b"\n"))
    return any(row[7:] == [os.fsencode(path)] and row[5] == b"03" and row[6] != b"0" for row in rows)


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


def refuse_others(listener: socket.socket, daemon: int, reason: str) -> None:
    """Returns when the process with the pidfd `daemon` has ended. `listener` is shared with that process, and
    doesn't block."""
    while daemon not in select.select([listener, daemon], [], [])[0]:
        select.select([daemon], [], [], GRACE)
        with contextlib.suppress(OSError, struct.error):
            while _has_client(listener.getsockname()):
                with listener.accept()[0] as client:
                    _refuse(client, reason.encode())
