#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""Runs a server for one client: served.py SOCKET SERVER... -- CLIENT...

This process becomes the server, which finds the socket, already listening, as its descriptor 3. It ends with
its client.
"""

import os
import signal
import socket
import subprocess
import sys


def main():
    path, *argv = sys.argv[1:]
    server, client = argv[: argv.index("--")], argv[argv.index("--") + 1 :]
    if os.path.exists(path):
        os.unlink(path)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen()
    own = os.getpid()
    if os.fork():
        os.dup2(listener.fileno(), 3)
        os.set_inheritable(3, True)
        os.execvp(server[0], server)
    # A server that fails takes the socket with it, and so the client fails, too.
    listener.close()
    subprocess.run(client, check=False)
    os.kill(own, signal.SIGTERM)


if __name__ == "__main__":
    main()
