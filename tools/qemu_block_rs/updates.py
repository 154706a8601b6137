# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeping out of the way of apt and dpkg. The command `select-after-update` waits until they have ended, and
selects the modules."""

import contextlib
import fcntl
import os
import struct
import subprocess
import time
from collections.abc import Callable, Iterator

from . import installation as machine

SELECT_LOCK = f"{machine.RUN}/select.lock"
DPKG_LOCKS = ("/var/lib/dpkg/lock-frontend", "/var/lib/dpkg/lock")


@contextlib.contextmanager
def lock(path: str, acquire: Callable[[int, int], object]) -> Iterator[None]:
    """`acquire`: fcntl.flock for a lock that shell scripts take too, fcntl.lockf for one whose holder can be
    found."""
    os.makedirs(os.path.dirname(path), 0o755, exist_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        acquire(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def lock_holder(path: str) -> int | None:
    """The id of the process that has locked a file with fcntl.lockf, 0 if that is in another PID namespace;
    or None."""
    layout = "hhqqi"
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
        answer = fcntl.fcntl(
            file, fcntl.F_GETLK, struct.pack(layout, fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0) + bytes(4)
        )
        kind, *_, pid = struct.unpack_from(layout, answer)
        if kind != fcntl.F_UNLCK:
            return max(int(pid), 0)
    return None


def dpkg_is_busy() -> bool:
    """Whether apt or dpkg holds its lock. Taking the lock instead could make an update fail."""
    return any(lock_holder(path) is not None for path in DPKG_LOCKS)


def wait_for_dpkg() -> None:
    while dpkg_is_busy():
        time.sleep(1)


@contextlib.contextmanager
def between_updates() -> Iterator[None]:
    """Hold the lock of `select` while no update runs. An update that begins meanwhile deselects our modules
    afterwards."""
    while True:
        wait_for_dpkg()
        with lock(SELECT_LOCK, fcntl.flock):
            if not dpkg_is_busy():
                yield
                return


def select_locked() -> bool:
    """Run `select` for a caller that holds its lock; whether it has succeeded."""
    return subprocess.run([f"{machine.TOOLS}/select", "--locked"], check=False).returncode == 0


def select_after_update() -> bool:
    with between_updates():
        return select_locked()


def main(_words: list[str]) -> int:
    return 0 if select_after_update() else 1
