# SPDX-License-Identifier: GPL-2.0-or-later
"""Why a disk is slow or fails, from its figures of the last ten seconds. No I/O. docs/monitoring.md says what
to do about each cause.

A rule names its cause only if the figures exclude the other causes. The first rule of RULES that does so
wins. The last one says what there is to see, as a cause of the kind "unclear".
"""

import errno
import statistics
from collections.abc import Callable
from dataclasses import dataclass, replace

from . import figures, osds
from .figures import Cause, Disk, Operation

# A wait counts if it has this share of the requests' time. Less time than MIN_SECONDS needs no explanation.
SHARE, MIN_SECONDS = 1 / 3, 0.5
# A request or an operation of so many seconds is stalled, and one of so many is worth a word even if its
# cause is unclear.
STALL_SECONDS, SLOW_SECONDS = 1, 0.2
# The driver reports an operation that waits every second.
WAITING_SECONDS = 3
# The host or the event loop is the cause from so many lost seconds on. That is longer than the timer of a
# healthy process sleeps.
LOST_SECONDS = 1.5
# From so many bytes in flight and bytes per second on, a VM can fill a link. Its queue then builds up in the
# connection to any one OSD.
LINK_BYTES = 512 << 10
# A child is the cause if its latency is so many times that of each other child.
CHILD_FACTOR = 2
WAIT_TEXTS = {
    "qos": "QoS limit",
    "lock": "exclusive lock",
    "object-map": "object map",
    "copyup": "copyup",
    "journal": "journal",
    "full-cache": "full cache",
}


def recent_seconds(disk: Disk) -> dict[str, float]:
    """The time of the recent requests and of those in flight, by what they have waited for. The rest is
    "cluster"."""
    waits = {
        wait: seconds + disk.in_flight.wait_seconds.get(wait, 0)
        for wait, seconds in disk.recent.wait_seconds.items()
    }
    return {
        **waits,
        "cluster": max(0, disk.recent.all_requests().seconds + disk.in_flight.seconds - sum(waits.values())),
    }


def dominant_wait(disk: Disk) -> str | None:
    seconds, recent = recent_seconds(disk), disk.recent
    least, longest = max(MIN_SECONDS, SHARE * sum(seconds.values())), max(WAIT_TEXTS, key=seconds.__getitem__)
    wait = longest if seconds[longest] >= least else None
    # The copyups of cached writes run in the background. The guest waits for them in its flushes, or when the
    # cache is full.
    background = seconds["full-cache"] + recent.requests["flush"].seconds
    is_copying = (
        recent.counts["copyups"] * 10 >= max(1, recent.requests["write"].count) and background >= least
    )
    return "copyup" if is_copying and wait in (None, "full-cache") else wait


def recently_slow(disk: Disk) -> list[Operation]:
    """The slow operations of the last ten seconds, if slow requests have cost the guest any time to speak
    of."""
    buckets = [
        bucket
        for kind in disk.recent.requests.values()
        for bucket in zip(figures.BUCKETS, kind.histogram[1:])
    ]
    if sum(least * count for least, count in buckets if least > 0.01) + disk.in_flight.seconds < MIN_SECONDS:
        return []
    return [operation for operation in disk.slow_operations if operation.seconds_ago <= disk.recent.seconds]


def waiting(disk: Disk, kind: str) -> Operation | None:
    """An operation of this kind that a request is waiting for."""
    found = (
        operation
        for operation in disk.slow_operations
        if operation.kind == kind and operation.seconds_ago <= WAITING_SECONDS
    )
    return next(found, None) if disk.in_flight.count else None


def moved_bytes(counters: figures.Counters) -> float:
    """Those of the guest, of the read-ahead, and of copyups. An object has 4 MiB by default."""
    return (
        counters.bandwidth() * counters.seconds
        + counters.counts["read_ahead_fetched_bytes"]
        + (counters.counts["copyups"] << 22)
    )


@dataclass
class Vm:
    """What the disks of a process have in common. They can share connections to the OSDs."""

    # For how long the process has not run. Only rbd measures that.
    paused_seconds: float = 0
    # Of rbd: the requests and the bytes in flight, the cached writes, and the latest bytes per second.
    depth: float = 0
    queued_bytes: float = 0
    dirty_bytes: float = 0
    bandwidth: float = 0

    @classmethod
    def of(cls, disks: list[Disk]) -> "Vm":
        vm = cls()
        for disk in (disk for disk in disks if disk.driver == "rbd"):
            recent = disk.recent
            depth = max(disk.in_flight.count, recent.all_requests().seconds / recent.seconds)
            sizes = [
                kind.bytes / max(1, kind.count)
                for kind in (recent.requests["read"], recent.requests["write"])
            ]
            vm.paused_seconds = max(vm.paused_seconds, disk.delays.process_seconds)
            vm.depth += depth
            vm.queued_bytes += depth * max(*sizes, moved_bytes(recent) / max(1, recent.all_requests().count))
            vm.dirty_bytes += disk.dirty_bytes
            vm.bandwidth += moved_bytes(disk.latest) / disk.latest.seconds
        return vm

    def can_fill_link(self) -> bool:
        """Whether so much data is in flight, and moves. Whether cached writes move is unknown."""
        return self.dirty_bytes + min(self.queued_bytes, self.bandwidth) >= LINK_BYTES


# --- The rules ----------------------------------------------------------------------------------------------


def failure(disk: Disk, _vm: Vm) -> Cause | None:
    if disk.blocklisted:
        return Cause("blocklisted", "blocklisted")
    for operation, code in disk.failed.items():
        return Cause("failing", f"{operation} fails: {errno.errorcode.get(code, code)}")
    return None


def host(_disk: Disk, vm: Vm) -> Cause | None:
    return Cause("host", "host: QEMU gets no CPU") if vm.paused_seconds >= LOST_SECONDS else None


def event_loop(disk: Disk, vm: Vm) -> Cause | None:
    delays, paused = disk.delays, vm.paused_seconds
    hangs = disk.in_flight.ready_seconds >= max(LOST_SECONDS, 4 * paused)
    # A single pause of the process looks the same, and the timer can miss it.
    lags = (
        delays.event_loop_ticks >= 3
        and paused < SLOW_SECONDS
        and delays.event_loop_seconds >= max(LOST_SECONDS, sum(recent_seconds(disk).values()) / 2)
    )
    return Cause("event-loop", "QEMU's event loop") if hangs or lags else None


def inactive_group(disk: Disk, _vm: Vm) -> Cause | None:
    operation = waiting(disk, "inactive")
    if not operation:
        return None
    count = len(operation.osds)
    return Cause(
        "placement-group", f"pg {operation.placement_group}: only {count} OSD{'s' * (count != 1)} up"
    )


def full_pool(disk: Disk, _vm: Vm) -> Cause | None:
    return Cause("full-pool", "full pool") if waiting(disk, "held-back") else None


def qos(disk: Disk, _vm: Vm) -> Cause | None:
    return Cause("qos", WAIT_TEXTS["qos"]) if dominant_wait(disk) == "qos" else None


def osd(disk: Disk, vm: Vm) -> Cause | None:
    slow = recently_slow(disk)
    number = osds.slow_osd(disk.slow_operations, disk.fast_operations) if slow else None
    if number is None:
        return None
    latency = statistics.median(operation.seconds for operation in slow)
    # The driver's clock for operations doesn't resolve less than a millisecond.
    fast_latency = max(0.001, statistics.median(operation.seconds for operation in disk.fast_operations))
    # A deep queue builds up at the OSD that has most of the objects, even if that OSD is as fast as the
    # others.
    if vm.paused_seconds >= latency or vm.can_fill_link() or latency < 2 * vm.depth * fast_latency:
        return None
    return Cause("osd", f"osd.{number}", number)


def other_wait(disk: Disk, vm: Vm) -> Cause | None:
    """The lock, the object map and the journal are objects on OSDs, and a cache fills when they are slow.
    Only a copyup is slow by itself."""
    wait = dominant_wait(disk)
    if not wait or vm.paused_seconds >= MIN_SECONDS:
        return None
    # An OSD that has just begun to hang looks the same, until the driver reports its operations. Until then
    # only the waits that have ended count.
    ended = replace(disk, in_flight=replace(disk.in_flight, seconds=0, wait_seconds={}))
    if disk.in_flight.oldest_seconds < WAITING_SECONDS and dominant_wait(ended) != wait:
        return None
    slow = recently_slow(disk)
    if wait == "copyup":
        slow = [operation for operation in slow if operation.seconds >= STALL_SECONDS]
    elif wait == "lock":
        slow = [
            operation
            for operation in slow
            if operation.seconds >= STALL_SECONDS or not operation.object.startswith(("rbd_data.", "rb."))
        ]
    return None if slow else Cause(wait, WAIT_TEXTS[wait])


def child(disk: Disk, _vm: Vm) -> Cause | None:
    flight, suspects = disk.in_flight, [child for child in disk.children if child.in_flight]
    if flight.oldest_seconds >= STALL_SECONDS and len(suspects) == 1:
        # Children answer in QEMU's event loop. Only a later request shows that the loop runs.
        if flight.oldest_seconds - flight.youngest_seconds >= MIN_SECONDS:
            return Cause("child", f"child {suspects[0].node}")
        return Cause("unclear", f"unclear: waits for {suspects[0].node}")
    used = sorted(
        (child for child in disk.children if child.recent.count), key=lambda child: -child.recent.latency()
    )
    if (
        len(used) > 1
        and used[0].recent.seconds >= MIN_SECONDS
        and used[0].recent.latency() >= CHILD_FACTOR * used[1].recent.latency()
    ):
        return Cause("child", f"child {used[0].node}")
    return None


def unclear(disk: Disk, vm: Vm) -> Cause | None:
    slow = [operation for operation in recently_slow(disk) if operation.seconds >= SLOW_SECONDS]
    is_stalled = disk.in_flight.oldest_seconds >= STALL_SECONDS
    if not slow and not is_stalled:
        return None
    groups = {operation.placement_group for operation in slow}
    if not slow:
        seen = "no answer"
    elif vm.can_fill_link():
        seen = "much data queued"
    elif not any(operation.seconds_ago <= disk.recent.seconds for operation in disk.fast_operations):
        seen = "no answer" if is_stalled else "all is slow"
    elif len(groups) == 1 and None not in groups:
        seen = f"pg {groups.pop()} is slow"
    else:
        seen = "partly slow"
    return Cause("unclear", f"unclear: {seen}")


RULES: tuple[Callable[[Disk, Vm], Cause | None], ...] = (
    failure,
    host,
    event_loop,
    inactive_group,
    full_pool,
    qos,
    osd,
    other_wait,
    child,
    unclear,
)


def cause(disk: Disk, vm: Vm) -> Cause | None:
    """None if nothing stands out."""
    return next(filter(None, (rule(disk, vm) for rule in RULES)), None)
