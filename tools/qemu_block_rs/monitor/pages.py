# SPDX-License-Identifier: GPL-2.0-or-later
"""Copies the statistics that the nodes of a running QEMU publish, each in a memfd. Root runs this, so nothing
is decoded here."""

import itertools
import os
import stat
import struct
import time
from typing import NamedTuple

from .. import processes
from . import layout

LINK, MAGIC = "/memfd:qemu-block-rs (deleted)", b"QBRSTATS"
EVENTS = slice(layout.Layout.events.offset, layout.Layout.events.offset + layout.Layout.events.size)
FIRST_BYTES = MAGIC + struct.pack("=Q", layout.VERSION)
# Of one process.
MAX_DESCRIPTORS = 1 << 16


class Page(NamedTuple):
    """The bytes of a node before its events, those of the events if they are wanted, and the rest. `now`: the
    process's CLOCK_MONOTONIC."""

    head: bytes
    events: bytes
    tail: bytes
    now: int

    def whole(self) -> bytes:
        """All bytes, with zeroes for events that were not wanted."""
        return (self.head + self.events).ljust(EVENTS.stop, b"\0") + self.tail


def memfd_device() -> int:
    descriptor = os.memfd_create("probe")
    try:
        return os.fstat(descriptor).st_dev
    finally:
        os.close(descriptor)


def read_memfd(link: str, device: int) -> bytes:
    """The first bytes of the memfd behind a link of /proc; none if the link is of another file. Raises
    OSError."""
    if os.readlink(link) != LINK:
        return b""
    # O_PATH opens no device and no FIFO, and the process can't exchange the file after the check.
    handle = os.open(link, os.O_PATH)
    try:
        found = os.fstat(handle)
        if not stat.S_ISREG(found.st_mode) or found.st_dev != device:
            return b""
        descriptor = os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK)
        try:
            return os.pread(descriptor, layout.SIZE + 1, 0)
        finally:
            os.close(descriptor)
    finally:
        os.close(handle)


def clock_offset(pid: int) -> int | None:
    """By how many nanoseconds the CLOCK_MONOTONIC of a process is ahead of the host's; None if that is
    unknown. Raises OSError."""
    directory = f"{processes.PROC}/{pid}"
    if not os.path.lexists(f"{directory}/ns/time"):
        return 0
    # The kernel shows only the offsets that the process's children get.
    if os.readlink(f"{directory}/ns/time") != os.readlink(f"{directory}/ns/time_for_children"):
        return None
    _, seconds, nanoseconds, *_ = processes.read_text(pid, "timens_offsets", 256).split()
    return int(seconds) * 10**9 + int(nanoseconds)


def with_disks(
    process: processes.Process, room: int, with_events: bool = False, any_binary: bool = False
) -> processes.Process:
    """For processes.running(). Each disk is a Page, or None if its layout or its clock is unknown, or it is
    beyond a limit. Raises OSError."""
    if not any_binary and not processes.is_trusted(os.stat(f"{processes.PROC}/{process.pid}/exe")):
        return process._replace(is_foreign=True)
    disks: list[Page | None] = []
    device, theirs, ours = memfd_device(), clock_offset(process.pid), clock_offset(os.getpid())
    with os.scandir(f"{processes.PROC}/{process.pid}/fd") as links:
        for link in itertools.islice(links, MAX_DESCRIPTORS):
            try:
                data = read_memfd(link.path, device)
            except FileNotFoundError:
                continue
            if not data.startswith(MAGIC):
                continue
            if len(disks) >= room or theirs is None or ours is None:
                return process._replace(disks=[*disks, None])
            page = Page(
                data[: EVENTS.start],
                data[EVENTS] if with_events else b"",
                data[EVENTS.stop :],
                time.monotonic_ns() + theirs - ours,
            )
            disks.append(page if data.startswith(FIRST_BYTES) and len(data) == layout.SIZE else None)
    return process._replace(disks=disks)
