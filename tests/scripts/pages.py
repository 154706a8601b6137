# SPDX-License-Identifier: GPL-2.0-or-later
"""Processes that are named like QEMU and publish any bytes as their statistics."""

import contextlib
import os
import shutil
import subprocess
import sys
import time
import zlib

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
TOOLS = os.path.join(TOP, "tools")
sys.dont_write_bytecode = True
sys.path.insert(0, TOOLS)
from qemu_block_rs.monitor import layout  # noqa: E402

SIZE, NOBODY = layout.SIZE, 65534
# The limits of disks and series are those of a user. Other tests of this host exceed them on purpose, so each
# run has a user of its own.
USER = 50000 + os.getpid() % 10000
PROCESS = """
import ctypes, mmap, os, sys, threading
if os.geteuid() == 0:
    os.setuid(int(sys.argv[3]))
    ctypes.CDLL(None).prctl(4, 1)  # PR_SET_DUMPABLE
def publish(data):
    descriptor = os.memfd_create("qemu-block-rs")
    os.write(descriptor, data)
    return descriptor
exec(sys.stdin.readline())
print("ready", flush=True)
sys.stdin.read()
"""


def fill(structure, fields):
    """Sets fields of a structure of the layout. A dictionary stands for a structure or for some elements of
    an array, and a list for the first ones."""
    for key, value in fields.items() if isinstance(fields, dict) else enumerate(fields):
        if isinstance(value, (dict, list)):
            fill(structure[key] if isinstance(key, int) else getattr(structure, key), value)
        elif isinstance(key, int):
            structure[key] = value
        else:
            assert hasattr(structure, key), key
            setattr(structure, key, value.encode() if isinstance(value, str) else value)


def page(driver="rbd", node="disk", **fields):
    """The bytes of a node."""
    structure = layout.Layout()
    fill(
        structure,
        {
            "magic": int.from_bytes(b"QBRSTATS", sys.byteorder),
            "version": layout.VERSION,
            "opened": 1,
            "driver": driver,
            "node": node,
            **fields,
        },
    )
    return bytes(structure)


def garbage(driver, filling):
    """A node whose bytes are those of `filling` from its name on."""
    start = layout.Layout.node.offset
    return page(driver)[:start] + filling[start:SIZE]


def ago(seconds):
    return time.monotonic_ns() - int(seconds * 10**9)


def waiting(seconds, count=1):
    """The fields of requests that have been in flight for so long."""
    return {"in_flight": [ago(seconds) << 3] * count}


def operations(seconds, *groups, kind="read", age=0):
    """Rows of operations with this latency. Each of `groups` has the OSDs of one operation, such as
    "1,2,3"."""
    return [
        {
            "seen": ago(age),
            "latency": int(seconds * 1e9),
            "kind": kind,
            "object": f"rbd_data.1.{number}",
            "group": osds.replace(",", ""),
            "osds": osds,
            "suspects": osds.partition(",")[0] if kind == "read" else osds,
        }
        for number, osds in enumerate(groups)
    ]


def slow_osd(**more):
    """The fields of a disk whose reads single out osd.1."""
    return {
        **waiting(2),
        "slow": operations(2, *["1,2,3", "1,0,2", "1,3,0"] * 2),
        "fast": operations(0.001, *["0,1,2", "2,3,1", "3,0,1"] * 3),
        **more,
    }


@contextlib.contextmanager
def process(folder, statements, name="vm", user=USER):
    """Within it a VM with this name has run these statements, as this user if possible. Gives its process
    id."""
    binary = os.path.join(folder, "qemu-system-x86_64")
    if not os.path.exists(binary):
        shutil.copy("/usr/bin/python3", binary)
    with subprocess.Popen(
        ["/usr/bin/python3", "-c", PROCESS, "-name", name, str(user)],
        executable=binary,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as child:
        child.stdin.write(f"exec({statements!r})\n".encode())
        child.stdin.flush()
        assert child.stdout.readline() == b"ready\n", "the process has failed"
        try:
            yield child.pid
        finally:
            child.kill()


def publishing(folder, *pages, name="vm", user=USER):
    packed = [zlib.compress(data) for data in pages]
    return process(folder, f"import zlib\nfor data in {packed!r}: publish(zlib.decompress(data))", name, user)


def run(*words, status=0):
    """The output of `qemu-block-rs WORDS`, or its message if `status` is not 0."""
    try:
        done = subprocess.run(
            [sys.executable, "-B", os.path.join(TOOLS, "main"), *words],
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise AssertionError(f"{words} hangs") from error
    # `top` exits with status 3 if any process of the host can't be read.
    assert (
        done.returncode == status or (words[0], status, done.returncode) == ("top", 0, 3)
    ) and "Traceback" not in done.stderr, f"{words}: {done.returncode}: {done.stderr}"
    return done.stderr if status else done.stdout
