# SPDX-License-Identifier: GPL-2.0-or-later
"""The server of forkserver.c for Python scripts that use Ceph's bindings. A command is `python3 FILE ARG...`
or `python3 -c SOURCE ARG...`."""

import gc
import importlib
import os
import socket
import struct
import sys
import traceback
from pathlib import Path

MAX_BYTES, STANDARD_FDS = 1 << 16, 3


def run(request, fds):
    """In the new process: run the command of a request. Returns the exit status."""
    for number, fd in enumerate(fds):
        os.dup2(fd, number)
        os.close(fd)
    try:
        cwd, _, script, *arguments = os.fsdecode(request).split("\0")[:-1]
        os.chdir(cwd)
        source = arguments.pop(0) if script == "-c" else Path(script).read_bytes()
        sys.argv = [script, *arguments]
        sys.stdin, sys.stdout = open(0, encoding="utf-8"), open(1, "w", encoding="utf-8")
        exec(compile(source, script, "exec"), {"__name__": "__main__"})
        sys.stdout.flush()
    except Exception:
        traceback.print_exc()
        return 1
    return 0


def serve(requests):
    pid = None
    while True:
        request, fds, _, _ = socket.recv_fds(requests, MAX_BYTES, STANDARD_FDS)
        if pid:
            os.waitpid(pid, 0)
        if not request:
            return
        pid = os.fork()
        if pid == 0:
            os._exit(run(request, fds))
        for fd in fds:
            os.close(fd)
        requests.send(struct.pack("i", pid))
        end = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        requests.send(struct.pack("i", end.si_status if end.si_code == os.CLD_EXITED else -end.si_status))


for module in ("contextlib", "hashlib", "json", "random", "zlib", "rados", "rbd"):
    importlib.import_module(module)
# A collection would copy the pages of these modules into each process.
gc.freeze()
serve(socket.socket(fileno=0))
