#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Types the commands in the first comment of examples/rbd-read.c, and tries the program on their cluster.

usage: example.py CELL     (as root; the cell has the qemu-io that writes an image)
"""

import os
import pathlib
import re
import subprocess
import sys

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.path.insert(0, os.path.join(TOP, "tests", "qemu"))
sys.dont_write_bytecode = True

from lib.cell import BUILD, Cell, Tree, in_own_network  # noqa: E402

MIB = 1 << 20


def commands():
    comment = pathlib.Path(TOP, "examples", "rbd-read.c").read_text(encoding="utf-8").replace("\\\n *", "")
    return [re.sub(r"\bbuild/(?=lib|rbd)", f"{BUILD}/", one) for one in re.findall(r" \*   \$ (.*)", comment)]


def shell(*lines):
    script = "\n".join(('cc() { command cc -Wall -Werror "$@"; }', *lines))
    done = subprocess.run(["bash", "-ec", script], cwd=TOP, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(done.returncode)
    return done.stdout


def checks(typed):
    """Yields a name, what was found, and what is right."""
    yield "its commands print what its comment says", shell(*typed).splitlines()[-1], "world"
    conf = shell(*(line for line in typed if line.startswith("eval")), 'echo "$CEPH_CONF"').strip()
    shell("scripts/servers/ceph.sh rbd create --no-progress --size 8M rbd/disk")

    def read(image, offset, length):
        words = [f"{BUILD}/rbd-read", f"rbd:rbd/{image}:conf={conf}", str(offset), str(length)]
        done = subprocess.run(words, capture_output=True, check=False)
        return done.returncode, done.stdout, done.stderr.decode()

    writes = ("-c", "write -P 1 3M 1M", "-c", "write -P 2 4M 1M")
    done = Cell(sys.argv[1]).stock().run("qemu-io", "-f", "raw", *writes, f"rbd:rbd/disk:conf={conf}")
    expected = bytes(100) + b"\1" * MIB + b"\2" * MIB + bytes(3 * MIB)
    is_equal = read("disk", 3 * MIB - 100, len(expected)) == (0, expected, "")
    yield "it reads what qemu-io has written", (done.status, is_equal), (0, True)
    for name, words, arguments in (
        ("a missing image", "'missing'", ("missing", 0, 1)),
        ("a range past the end", "past the end", ("disk", 8 * MIB - 1, 2)),
    ):
        status, data, message = read(*arguments)
        yield f"{name} gives a message and status 1", (status, data, words in message), (1, b"", True)


def main():
    in_own_network()
    os.environ["QBR_CEPH"] = "example"
    (*typed, destroy), status = commands(), 0
    # An interrupted run may have left its cluster.
    shell(destroy)
    try:
        for name, found, right in checks(typed):
            print(f"ok - rbd-read.c: {name}" if found == right else f"not ok - rbd-read.c: {name}\n# {found}")
            status |= found != right
    finally:
        Tree.close_all()
        shell(destroy)
    return status


if __name__ == "__main__":
    sys.exit(main())
