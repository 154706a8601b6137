# SPDX-License-Identifier: GPL-2.0-or-later
"""The statistics that the nodes of a running QEMU publish, each in a memfd. src/host/stats/layout.rs defines the bytes.

The process is hostile, and changes the bytes at any time. So they are copied once, every value is possible, and no value is an index or a length.
Root only copies them, in with_disks(). decode() needs no privileges.
"""

import array
import collections
import itertools
import os
import stat
import struct
import time

from .. import processes

LINK, MAGIC, VERSION, SIZE = "/memfd:qemu-block-rs (deleted)", b"QBRSTATS", 1, 96560
OPERATIONS = ("read", "write", "flush", "zero", "discard")
WAITS = ("qos", "lock", "object-map", "copyup", "journal", "full-cache")
COUNTS = ("cached_write_bytes", "cache_hit_bytes", "read_ahead_hit_bytes", "read_ahead_fetched_bytes", "parent_cache_hit_bytes", "copyups",
          "lock_acquisitions", "restarts")
# The upper limits of a histogram's buckets in seconds. One more bucket has all other latencies.
BUCKETS = tuple((32 << bucket) / 1e6 for bucket in range(21))
SLOTS, SNAPSHOTS, CHILDREN, SLOW_OPERATIONS, EVENTS = 256, 12, 16, 32, 256
COUNTERS = len(OPERATIONS) * (4 + len(BUCKETS)) + len(WAITS) + len(COUNTS) + 3 * CHILDREN
# A node keeps its totals once in a tick. The recent figures cover the current tick and so many before it, which is 9.7 to 10.7 seconds.
TICK_BITS, RECENT_TICKS = 30, 9
# Of one process.
MAX_DESCRIPTORS = 1 << 16
# The events come last, with the number of the next one before them.
EVENT_BYTES = 8 + 256 * EVENTS

# The bytes of a node, with or without its events; and CLOCK_MONOTONIC in nanoseconds when they were read.
Copy = collections.namedtuple("Copy", "data now")


class Words:
    """Reads 64-bit words one after the other."""

    def __init__(self, data):
        self.data, self.words, self.at = data, array.array("Q", data), 0

    def numbers(self, count):
        self.at += count
        return self.words[self.at - count:self.at]

    def number(self):
        return self.numbers(1)[0]

    def text(self, count):
        self.at += count
        return self.data[8 * (self.at - count):8 * self.at].partition(b"\0")[0].decode(errors="replace")


def counters(numbers):
    """The dictionary of a `Counters`, and for each child its operations that have begun, those that have ended, and their seconds."""
    numbers = iter(numbers)
    requests = {}
    for operation in OPERATIONS:
        errors, size, nanoseconds, *buckets = itertools.islice(numbers, 4 + len(BUCKETS))
        requests[operation] = {"count": sum(buckets), "errors": errors, "bytes": size, "seconds": nanoseconds / 1e9, "histogram": buckets}
    found = {"requests": requests, "wait_seconds": {wait: next(numbers) / 1e9 for wait in WAITS}, **{count: next(numbers) for count in COUNTS}}
    return found, [(begun, ended, nanoseconds / 1e9) for begun, ended, nanoseconds in zip(numbers, numbers, numbers)]


def growth(totals, snapshots, now):
    """By how much the counters have grown in the recent ticks."""
    tick = now >> TICK_BITS
    before = min(((taken, numbers) for taken, numbers in snapshots if tick - RECENT_TICKS <= taken <= tick), default=(0, totals))[1]
    return [max(0, new - old) for new, old in zip(totals, before)]


def in_flight(slots, count, age):
    """`count` requests are in flight, of which the slots have the oldest."""
    ages, waits = [], collections.Counter()
    for slot in filter(None, slots):
        ages.append(age(slot >> 3))
        if wait := dict(enumerate(WAITS, 1)).get(slot & 7):
            waits[wait] += ages[-1]
    return {"count": max(count, len(ages)), "oldest_seconds": max(ages, default=0), "seconds": sum(ages), "wait_seconds": dict(waits)}


def children(words, totals, recent):
    for (begun, ended, seconds), (_, recent_count, recent_seconds) in zip(totals, recent):
        node, state, missing_bytes = words.text(5), words.text(2), words.number()
        if state:
            yield {"node": node, "state": state, "missing_bytes": missing_bytes, "in_flight": max(0, begun - ended),
                   "total": {"count": ended, "seconds": seconds}, "recent": {"count": recent_count, "seconds": recent_seconds}}


def slow_operations(words, age):
    def osds(text):
        return list(dict.fromkeys(int(osd) for osd in text.split(",") if osd.isascii() and osd.isdigit()))

    for _ in range(SLOW_OPERATIONS):
        seen, latency = words.numbers(2)
        kind, name, group, acting, suspects = (words.text(count) for count in (2, 8, 3, 8, 8))
        if seen:
            yield {"seconds_ago": age(seen), "seconds": latency / 1e9, "kind": kind, "object": name, "placement_group": group or None,
                   "osds": osds(acting), "suspects": osds(suspects)}


def events(words, age):
    """The oldest first."""
    following, rows = words.number() % EVENTS, [(words.number(), words.number(), words.text(30)) for _ in range(EVENTS)]
    return [{"seconds_ago": age(when), "count": count, "text": text} for when, count, text in rows[following:] + rows[:following] if count]


def decode(data, now):
    """The dictionary of a Copy. docs/monitoring.md describes it."""
    def age(when):
        return max(0, now - when) / 1e9

    words = Words(data)
    _, _, opened = words.numbers(3)
    disk = {"driver": words.text(2), "node": words.text(4), "image": words.text(32), "state": words.text(8), "open_seconds": age(opened)}
    dirty_bytes, checkpoint, degraded, closed = words.numbers(4)
    disk.update(dirty_bytes=dirty_bytes, degraded=bool(degraded), closed=bool(closed),
                checkpoint_seconds_ago=age(checkpoint) if checkpoint else None)
    begun, slots, totals = words.numbers(len(OPERATIONS)), words.numbers(SLOTS), words.numbers(COUNTERS)
    snapshots = [(words.number(), words.numbers(COUNTERS)) for _ in range(SNAPSHOTS)]
    disk["total"], child_totals = counters(totals)
    disk["recent"], child_growth = counters(growth(totals, snapshots, now))
    disk["recent"]["seconds"] = max(0.001, age(max(opened, ((now >> TICK_BITS) - RECENT_TICKS) << TICK_BITS)))
    disk["in_flight"] = in_flight(slots, sum(begun) - sum(kind["count"] for kind in disk["total"]["requests"].values()), age)
    disk["children"] = list(children(words, child_totals, child_growth))
    disk["slow_operations"] = sorted(slow_operations(words, age), key=lambda operation: -operation["seconds"])
    return {**disk, "events": events(words, age)} if len(data) == SIZE else disk


def memfd_device():
    descriptor = os.memfd_create("probe")
    try:
        return os.fstat(descriptor).st_dev
    finally:
        os.close(descriptor)


def read_memfd(link, device):
    """The first bytes of the memfd behind a link of /proc; none if the link is of another file. Raises OSError."""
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
            return os.pread(descriptor, SIZE + 1, 0)
        finally:
            os.close(descriptor)
    finally:
        os.close(handle)


def with_disks(process, room, with_events=False, any_binary=False):
    """For processes.running(). Each disk is a Copy, or None if its layout is unknown or it is beyond a limit. Raises OSError."""
    if not any_binary and not processes.is_trusted(os.stat(f"{processes.PROC}/{process.pid}/exe")):
        return process._replace(is_foreign=True)
    disks, device = [], memfd_device()
    with os.scandir(f"{processes.PROC}/{process.pid}/fd") as links:
        for link in itertools.islice(links, MAX_DESCRIPTORS):
            try:
                data = read_memfd(link.path, device)
            except FileNotFoundError:
                continue
            if not data.startswith(MAGIC):
                continue
            if len(disks) >= room:
                return process._replace(disks=[*disks, None])
            is_known = len(data) == SIZE and data.startswith(struct.pack("=Q", VERSION), len(MAGIC))
            disks.append(Copy(data if with_events else data[:-EVENT_BYTES], time.monotonic_ns()) if is_known else None)
    return process._replace(disks=disks)
