# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs quorum with the programs of a cell."""

import json
import os

from .cell import TOP
from .harness import Skip, check
from .quorum import is_self

HEADER = 1 << 20
TOOL = os.path.join(TOP, "tools", "main")


def _environment(cell):
    if is_self():
        raise Skip("the C driver knows no superblocks")
    # A tool that is killed leaves its temporary directory. This name of the test's directory is short enough
    # for sockets.
    return {"TMPDIR": "/proc/self/cwd"} | (
        {} if cell.suite else {"PATH": f"{cell.folder}:{os.environ['PATH']}"}
    )


def is_open_to_others(t):
    """Whether other users can run QEMU with the checkout's drivers."""
    return not t.cell.run(
        "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "test", "-r", t.cell.folder
    ).status


def start_tool(t, *arguments, **popen):
    return t.cell.start(
        "python3", "-B", TOOL, "quorum", *arguments, cwd=t.work, variables=_environment(t.cell), **popen
    )


def tool(t, *arguments, status=0, cell=None):
    """Run the tool, which must exit with that status."""
    t.needs_native_qemu("the tool can't start QEMU's binaries")
    cell = cell or t.cell
    if any("nbd://" in word for word in arguments) and not is_open_to_others(t):
        # With an object the tool stays root.
        arguments += ("--object", "throttle-group,id=unused")
    done = cell.run("python3", "-B", TOOL, "quorum", *arguments, cwd=t.work, variables=_environment(cell))
    check(done.status == status and "Traceback" not in done.err, done)
    return done


def refused(t, words, *arguments, **more):
    done = tool(t, *arguments, status=1, **more)
    check(words in done.err, f"{words!r} is not in the message: {done}")


def examine(t, *members, status=0):
    return json.loads(tool(t, "examine", "--json", *members, status=status).out)


def content(t, name):
    with open(t.path(name), "rb") as file:
        return file.read()
