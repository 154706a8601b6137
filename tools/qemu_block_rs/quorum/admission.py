# SPDX-License-Identifier: GPL-2.0-or-later
"""Accepts the clients of a served set, and passes one at a time to the daemon (adapter/qbr-quorum.c).

A VM reconnects without its guest's knowledge, and then writes with the caches that it had. So the set belongs
to a process, the *holder*, and not to a connection: from its admission until it sends NBD_CMD_DISC, or ends.
A file names the holder to the next daemon. No request of a VM passes through this code.
"""

import contextlib
import errno
import os
import pathlib
import select
import socket
import struct
from typing import NamedTuple

# Milliseconds. A client that is being stopped gets this long to close its connection, and to end.
GRACE = 2000
# Seconds for each step of a refused client.
PATIENCE = 2
# The daemon reports one byte when a connection and all its requests have ended. Any other byte means that
# the connection has broken.
DISCONNECTED, NOT_NEGOTIATED = b"d", b"n"
# From the NBD protocol: the fixed newstyle handshake.
GREETING = b"NBDMAGICIHAVEOPT\0\1"
REPLY_MAGIC, ERR_POLICY = 0x3E889045565A9, 1 << 31 | 2
OPT_EXPORT_NAME, OPT_ABORT = 1, 2
MAX_OPTIONS, MAX_OPTION_BYTES = 16, 1 << 16
RECORD = struct.Struct(">IQ")


class Process(NamedTuple):
    """The time of the start tells processes with the same id apart. It is 0 if /proc hides it."""

    pid: int
    start: int


NOBODY = Process(0, 0)


def _has_event(descriptor: int, event: int, milliseconds: int = 0) -> bool:
    poll = select.poll()
    poll.register(descriptor, event)
    return bool(poll.poll(milliseconds))


def _process(pid: int, milliseconds: int = 0) -> Process:
    """NOBODY if none runs, or it ends within that time. Raises OSError."""
    start = 0
    with contextlib.suppress(FileNotFoundError, PermissionError, ProcessLookupError):
        start = int(pathlib.Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19])
    try:
        descriptor = os.pidfd_open(pid)
    except OSError as error:
        # The other two are for 0, and for the id of a thread.
        if error.errno in (errno.ESRCH, errno.EINVAL, errno.ENOENT):
            return NOBODY
        raise
    try:
        return NOBODY if _has_event(descriptor, select.POLLIN, milliseconds) else Process(pid, start)
    finally:
        os.close(descriptor)


def _refuse(client: socket.socket, reason: bytes) -> None:
    """Answers each option with an error."""
    with client, contextlib.suppress(OSError, struct.error), client.makefile("rb") as stream:
        client.settimeout(PATIENCE)
        client.sendall(GREETING)
        stream.read(4)
        for _ in range(MAX_OPTIONS):
            option, length = struct.unpack(">8xII", stream.read(16))
            if option in (OPT_EXPORT_NAME, OPT_ABORT) or length > MAX_OPTION_BYTES:
                return
            stream.read(length)
            client.sendall(struct.pack(">QIII", REPLY_MAGIC, option, ERR_POLICY, len(reason)) + reason)


class Admission:
    """`daemon`: the socket to the daemon. `record`: the descriptor of the file that names the holder."""

    def __init__(self, name: str, daemon: socket.socket, record: int) -> None:
        self._name, self._daemon, self._record = name, daemon, record
        # The connection that the daemon has, and the holder before it.
        self._connection: socket.socket | None = None
        self._previous = NOBODY

    def run(self, listener: socket.socket) -> None:
        """Raises OSError, at the latest when the daemon has ended."""
        while True:
            if self._daemon in select.select([self._daemon, listener], [], [])[0]:
                self._await_end()
            else:
                self._judge(listener.accept()[0])

    def _holder(self, applicant: int) -> Process:
        named = Process(*RECORD.unpack(os.pread(self._record, RECORD.size, 0).ljust(RECORD.size, b"\0")))
        found = _process(named.pid, 0 if self._connection or named.pid == applicant else GRACE)
        is_other = named.start and found.start and named.start != found.start
        return NOBODY if is_other else found

    def _set_holder(self, holder: Process) -> None:
        os.pwrite(self._record, RECORD.pack(*holder), 0)

    def _await_end(self) -> None:
        try:
            ending = self._daemon.recv(1)
        except ConnectionResetError:
            # The daemon has ended without taking the connection.
            self._set_holder(self._previous)
            raise
        if not ending:
            raise BrokenPipeError
        if ending in (DISCONNECTED, NOT_NEGOTIATED):
            self._set_holder(NOBODY if ending == DISCONNECTED else self._previous)
        if self._connection:
            self._connection.close()
        self._connection = None

    def _judge(self, client: socket.socket) -> None:
        (pid,) = struct.unpack("i", client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 4))
        # The last requests of a closed connection must not overtake those of the next one.
        if self._connection and _has_event(self._connection.fileno(), select.POLLRDHUP, GRACE):
            self._await_end()
        holder = self._holder(pid)
        if not pid:
            reason = "is served only to processes in the PID namespace of its daemon, or below"
        elif self._connection:
            reason = f"is in use by process {holder.pid}" if holder.pid else "is in use"
        elif holder.pid not in (0, pid):
            # Only the holder knows whether it has closed the disk while it had no connection.
            reason = (
                f"is in use by process {holder.pid}, which may reconnect; if that process no longer has the "
                "disk, end it, or attach the disk to it and detach it again"
            )
        else:
            return self._admit(client, _process(pid), holder)
        return _refuse(client, f"the set {self._name} {reason}".encode())

    def _admit(self, client: socket.socket, process: Process, previous: Process) -> None:
        self._connection, self._previous = client, previous
        self._set_holder(process)
        try:
            socket.send_fds(self._daemon, [b"c"], [client.fileno()])
        except OSError:
            self._set_holder(previous)
            raise
