# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs Ceph's tools and Python scripts of a tree through tests/backends/forkserver.

Each command is a new process with its own connection to the cluster. Only the loading of the libraries is
shared, which is half of the CPU time of a short command. The programs under test never start this way.
"""

import collections
import contextlib
import os
import select
import signal
import socket
import struct
import subprocess

from .cell import BUILD, TOP, Tree, spawn

PROGRAMS = ("python3", "rados", "rbd")
REPLY = struct.Struct("i")
# The sockets of the servers that run no command, by tree, program and environment.
_idle = collections.defaultdict(list)


def _start_server(suite, program, variables):
    tree = Tree.get(suite)
    if program == "python3":
        script = os.path.join(TOP, "tests", "backends", "forkserver", "forkserver.py")
        argv = tree.argv(BUILD, variables, [program, "-I", "-W", "ignore::DeprecationWarning", script])
    else:
        argv = tree.argv(BUILD, variables | {"LD_PRELOAD": tree.library("forkserver")}, [program])
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        spawn(argv, stdin=theirs, stdout=subprocess.DEVNULL)
    return ours


class Process:
    """A command of one of PROGRAMS, which starts at once. `files` are its standard input, output and
    error."""

    def __init__(self, suite, cwd, variables, argv, files):
        self._argv, self.returncode = argv, None
        self._idle = _idle[suite, argv[0], frozenset(variables.items())]
        try:
            self._server = self._idle.pop()
        except IndexError:
            self._server = _start_server(suite, argv[0], variables)
        socket.send_fds(
            self._server,
            [b"".join(os.fsencode(word) + b"\0" for word in (cwd, *argv))],
            [file.fileno() for file in files],
        )
        self._pid = self._reply()

    def _reply(self):
        reply = self._server.recv(REPLY.size)
        if not reply:
            raise RuntimeError(f"the fork server of {self._argv[0]} has ended")
        return REPLY.unpack(reply)[0]

    def wait(self, timeout=None):
        """As Popen.wait."""
        if self.returncode is None:
            if not is_readable(self._server, timeout):
                raise subprocess.TimeoutExpired(self._argv, timeout)
            self.returncode = self._reply()
            self._idle.append(self._server)
        return self.returncode

    def kill(self):
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)


def is_readable(file, seconds):
    """Whether the file becomes readable within that time; None waits without a limit."""
    poll = select.poll()
    poll.register(file, select.POLLIN)
    return bool(poll.poll(None if seconds is None else max(0, seconds) * 1000))


def pipe():
    """The ends for reading and for writing, as files."""
    reader, writer = os.pipe()
    return open(reader, "rb"), open(writer, "wb")


def run(suite, variables, argv, stdin, timeout):
    """As subprocess.run with captured output; `stdin` are bytes."""
    with contextlib.ExitStack() as stack:
        files = [
            stack.enter_context(open(os.memfd_create(name), "r+b")) for name in ("stdin", "stdout", "stderr")
        ]
        files[0].write(stdin)
        files[0].seek(0)
        process = Process(suite, BUILD, variables, argv, files)
        try:
            process.wait(timeout)
        finally:
            process.kill()
        for file in files:
            file.seek(0)
        return subprocess.CompletedProcess(argv, process.returncode, files[1].read(), files[2].read())
