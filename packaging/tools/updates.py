#!/usr/bin/python3 -B
# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeping out of the way of apt and dpkg. As a program: wait until they have ended, and select the modules."""

import contextlib
import fcntl
import os
import struct
import subprocess
import sys
import time

import installation as machine

DPKG_LOCKS = ("/var/lib/dpkg/lock-frontend", "/var/lib/dpkg/lock")


@contextlib.contextmanager
def lock(name):
    os.makedirs(machine.RUN, 0o755, exist_ok=True)
    descriptor = os.open(f"{machine.RUN}/{name}.lock", os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def dpkg_is_busy():
    """Whether apt or dpkg holds its lock. Taking the lock instead could make an update fail."""
    layout = "hhqqi"
    for path in DPKG_LOCKS:
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            answer = fcntl.fcntl(file, fcntl.F_GETLK, struct.pack(layout, fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0) + bytes(4))
            if struct.unpack_from(layout, answer)[0] != fcntl.F_UNLCK:
                return True
    return False


def wait_for_dpkg():
    while dpkg_is_busy():
        time.sleep(1)


@contextlib.contextmanager
def between_updates():
    """Hold the lock of `select` while no update runs. An update that begins meanwhile deselects our modules afterwards."""
    while True:
        wait_for_dpkg()
        with lock("select"):
            if not dpkg_is_busy():
                yield
                return


def select_after_update():
    """Whether `select` has succeeded."""
    with between_updates():
        return subprocess.run([f"{machine.TOOLS}/select", "--locked"], check=False).returncode == 0


if __name__ == "__main__":
    sys.exit(0 if select_after_update() else 1)
