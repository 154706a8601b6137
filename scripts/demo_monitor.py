#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The QMP client of make demo.

usage: demo_monitor.py SOCKET COMMAND [ARGUMENTS]     prints the result; the arguments and the result are JSON
"""

import json
import socket
import sys


def run(path, command, arguments):
    """The result of one command. An error of QEMU ends the program."""
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rw") as stream:
        connection.settimeout(120)
        connection.connect(path)
        for request in ({"execute": "qmp_capabilities"}, {"execute": command, "arguments": arguments}):
            print(json.dumps(request), file=stream, flush=True)
            answer = next(
                message for message in map(json.loads, stream) if "return" in message or "error" in message
            )
            if "error" in answer:
                sys.exit(answer["error"]["desc"])
    return answer["return"]


if __name__ == "__main__":
    print(json.dumps(run(sys.argv[1], sys.argv[2], json.loads("".join(sys.argv[3:]) or "{}"))))
