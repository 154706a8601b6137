# SPDX-License-Identifier: GPL-2.0-or-later
"""Processes that are named like QEMU and publish any bytes as their statistics."""

import contextlib
import os
import shutil
import struct
import subprocess
import sys
import time

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
TOOLS = os.path.join(TOP, "packaging", "tools")
SIZE, NOBODY = 96560, 65534
# Byte offsets in src/host/stats/layout.rs.
DRIVER, NODE, IMAGE, DEGRADED, IN_FLIGHT, CHILDREN, SLOW, EVENTS = 24, 40, 72, 408, 464, 22056, 23080, 31024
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


def page(driver="rbd", node="disk", *fields):
    """The bytes of a node. `fields`: pairs of an offset and a number or bytes."""
    data = bytearray(SIZE)
    for offset, value in ((0, b"QBRSTATS"), (8, 1), (16, 1), (DRIVER, driver.encode()), (NODE, node.encode()), *fields):
        value = value if isinstance(value, bytes) else struct.pack("=Q", value)
        data[offset:offset + len(value)] = value
    return bytes(data)


def waiting(seconds):
    """The field of a request that has been in flight for so long."""
    return IN_FLIGHT, (time.monotonic_ns() - seconds * 10**9) << 3


@contextlib.contextmanager
def process(folder, statements, name="vm", user=NOBODY):
    """Within it a VM with this name has run these statements, as this user if possible. Gives its process id."""
    binary = os.path.join(folder, "qemu-system-x86_64")
    if not os.path.exists(binary):
        shutil.copy("/usr/bin/python3", binary)
    with subprocess.Popen(["/usr/bin/python3", "-c", PROCESS, "-name", name, str(user)], executable=binary,
                          stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdin.write(f"exec({statements!r})\n".encode())
        child.stdin.flush()
        assert child.stdout.readline() == b"ready\n", "the process has failed"
        try:
            yield child.pid
        finally:
            child.kill()


def publishing(folder, *pages, name="vm", user=NOBODY):
    return process(folder, f"for data in {pages!r}: publish(data)", name, user)


def run(*words, status=0):
    """The output of `qemu-block-rs WORDS`, or its message if `status` is not 0."""
    try:
        done = subprocess.run([sys.executable, "-B", os.path.join(TOOLS, "main"), *words], capture_output=True, text=True, timeout=120, check=False)
    except subprocess.TimeoutExpired as error:
        raise AssertionError(f"{words} hangs") from error
    assert done.returncode == status and "Traceback" not in done.stderr, f"{words}: {done.returncode}: {done.stderr}"
    return done.stderr if status else done.stdout
