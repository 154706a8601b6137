# SPDX-License-Identifier: GPL-2.0-or-later
"""Why a disk is slow, from its figures of the last ten seconds. No I/O. docs/monitoring.md says what to do about each cause."""

import collections

# A wait is the cause if it has this share of the requests' time, and at least so many seconds.
SHARE, MIN_SECONDS = 1 / 3, 0.5
# An operation that takes so many seconds explains the waits too: the lock and the object map are objects on OSDs.
STALL_SECONDS = 1
# An OSD is the cause if it can have delayed this share of the slow operations' time. So many of them, or else all, must have been looked up.
AGREEMENT, MIN_SAMPLES = 0.85, 3
# A child is the cause if its latency is so many times that of each other child.
CHILD_FACTOR = 2
WAIT_TEXTS = {"qos": "QoS limit", "lock": "exclusive lock", "object-map": "object map", "copyup": "copyup", "journal": "journal",
              "full-cache": "full cache"}

# `kind`: one of the waits, "osd", "cluster", "full-pool", "child" or "storage".
Cause = collections.namedtuple("Cause", "kind text")


def mean(figures):
    """The latency in seconds of something with `count` and `seconds`; 0 if there was none."""
    return figures["seconds"] / figures["count"] if figures["count"] else 0


def recent_seconds(disk):
    """The time of the recent requests and of those in flight, by what they have waited for. The rest is "cluster"."""
    waits = collections.Counter(disk["recent"]["wait_seconds"])
    waits.update(disk["in_flight"]["wait_seconds"])
    whole = sum(kind["seconds"] for kind in disk["recent"]["requests"].values()) + disk["in_flight"]["seconds"]
    return {**waits, "cluster": max(0, whole - sum(waits.values()))}


def dominant_wait(disk):
    seconds, recent = recent_seconds(disk), disk["recent"]
    whole, wait = sum(seconds.values()), max(WAIT_TEXTS, key=seconds.get)
    if seconds[wait] < max(MIN_SECONDS, SHARE * whole):
        wait = None
    # The copyups of cached writes run in the background. The guest waits for them in its flushes, or when the cache is full.
    background = seconds["full-cache"] + recent["requests"]["flush"]["seconds"]
    is_copying = recent["copyups"] * 10 >= max(1, recent["requests"]["write"]["count"]) and background >= max(MIN_SECONDS, SHARE * whole)
    return "copyup" if is_copying and wait in (None, "full-cache") else wait


def slow_osd(operations):
    """The OSD that nearly all slow operations have in common. Look-ups are rare, so those of the whole last minute count."""
    placed = [operation for operation in operations if operation["suspects"]]
    if not placed or len(placed) < min(MIN_SAMPLES, len(operations)):
        return Cause("cluster", "cluster, OSD unknown")
    votes = collections.Counter()
    for operation in placed:
        votes.update(dict.fromkeys(operation["suspects"], operation["seconds"]))
    most = max(votes.values())
    osds = sorted(osd for osd, seconds in votes.items() if seconds == most)
    if most < AGREEMENT * sum(operation["seconds"] for operation in placed) or len(osds) > 3:
        return Cause("cluster", "cluster, several OSDs")
    return Cause("osd", " or ".join(f"osd.{osd}" for osd in osds))


def rbd_cause(disk):
    slow = [operation for operation in disk["slow_operations"] if operation["seconds_ago"] <= disk["recent"]["seconds"]]
    stalled = [operation for operation in slow if operation["seconds"] >= STALL_SECONDS]
    if disk["in_flight"]["oldest_seconds"] >= STALL_SECONDS and any(operation["kind"] == "held-back" for operation in slow):
        return Cause("full-pool", "full pool")
    wait = dominant_wait(disk)
    if wait == "qos" or (wait and not stalled):
        return Cause(wait, WAIT_TEXTS[wait])
    return slow_osd(disk["slow_operations"]) if sum(operation["seconds"] for operation in slow) >= MIN_SECONDS else None


def slow_child(disk):
    if disk["in_flight"]["oldest_seconds"] >= STALL_SECONDS:
        suspects = [child for child in disk["children"] if child["in_flight"]]
        if len(suspects) == 1:
            return Cause("child", f"child {suspects[0]['node']}")
    used = sorted((child for child in disk["children"] if child["recent"]["count"]), key=lambda child: -mean(child["recent"]))
    if len(used) > 1 and used[0]["recent"]["seconds"] >= MIN_SECONDS and mean(used[0]["recent"]) >= CHILD_FACTOR * mean(used[1]["recent"]):
        return Cause("child", f"child {used[0]['node']}")
    return None


def cause(disk):
    """The Cause, or None if nothing stands out."""
    found = rbd_cause(disk) if disk["driver"] == "rbd" else slow_child(disk)
    is_stalled = disk["in_flight"]["oldest_seconds"] >= STALL_SECONDS
    return found or (Cause("storage", "storage doesn't answer") if is_stalled else None)


def slowness(disk):
    """Seconds: the mean latency of the recent requests, or the age of the oldest one in flight."""
    requests = disk["recent"]["requests"].values()
    whole = {name: sum(kind[name] for kind in requests) for name in ("count", "seconds")}
    return max(mean(whole), disk["in_flight"]["oldest_seconds"])
