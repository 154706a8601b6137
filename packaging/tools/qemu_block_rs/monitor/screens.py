# SPDX-License-Identifier: GPL-2.0-or-later
"""The text of `qemu-block-rs top` and `qemu-block-rs disk`. No I/O."""

import itertools

from .. import processes
from . import causes, figures

# Characters of a name in a row of `top`.
MAX_NAME = 48
# The problems that `top` shows on a terminal. More would let any user push the disks off the screen.
MAX_PROBLEMS = 3


def duration(seconds):
    if not seconds:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.{2 if seconds < 0.01 else 0}f} ms"
    return f"{seconds:.1f} s" if seconds < 600 else f"{seconds / 60:.0f} min" if seconds < 36000 else f"{seconds / 3600:.0f} h"


def size(count):
    unit = min(4, max(0, (int(count).bit_length() - 1) // 10))
    return f"{count / (1 << 10 * unit):.1f} {' KMGT'[unit]}iB" if unit else f"{count:.0f} B"


def table(alignments, rows):
    """The lines of a table. `alignments` has "<" or ">" for each column."""
    rows = [[processes.escaped(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows)]
    return ["  ".join(f"{cell:{alignment}{width}}" for cell, alignment, width in zip(row, alignments, widths)).rstrip() for row in rows]


def top_row(disk):
    requests, seconds = disk["recent"]["requests"], disk["recent"]["seconds"]
    name = disk["name"] if len(disk["name"]) <= MAX_NAME else f"{disk['name'][:MAX_NAME - 33]}...{disk['name'][-30:]}"
    rates = [f"{requests[operation]['count'] / seconds:.0f}" for operation in ("read", "write")]
    latencies = [duration(causes.mean(requests[operation])) for operation in ("read", "write", "flush")]
    errors = sum(kind["errors"] for kind in requests.values())
    remarks = [disk["cause"] and disk["cause"]["text"], disk["degraded"] and "(degraded)", disk["closed"] and "(closing)",
               errors and f"({errors} errors)"]
    return [name, disk["driver"], *rates, f"{(requests['read']['bytes'] + requests['write']['bytes']) / seconds / (1 << 20):.1f}", *latencies,
            disk["in_flight"]["count"], duration(disk["in_flight"]["oldest_seconds"]), " ".join(filter(None, remarks)) or "-"]


def top(found, is_live=False):
    """The lines for all disks."""
    problems = found["problems"]
    if is_live and len(problems) > MAX_PROBLEMS:
        problems = [*problems[:MAX_PROBLEMS - 1], f"{len(problems) - MAX_PROBLEMS + 1} more problems with --once"]
    heading = ["DISK", "DRIVER", "READ/S", "WRITE/S", "MIB/S", "READ", "WRITE", "FLUSH", "QUEUE", "OLDEST", "CAUSE"]
    rows = table("<<>>>>>>>><", [heading, *map(top_row, found["disks"])])
    none = ["No running QEMU has a disk with our drivers. `qemu-block-rs status` tells which drivers are loaded."]
    return [*(processes.escaped(f"! {problem}") for problem in problems), *(rows if found["disks"] else none)]


def percentile(histogram, part):
    """The limit of the bucket up to which this part of the requests are."""
    limits = (limit for limit, count in zip(figures.BUCKETS, itertools.accumulate(histogram)) if count >= part * sum(histogram))
    return f"< {duration(limit)}" if (limit := next(limits, None)) else f"> {duration(figures.BUCKETS[-1])}"


def request_lines(counters):
    rows = [[operation, kind["count"], kind["errors"], size(kind["bytes"]) if operation != "flush" else "-", duration(causes.mean(kind)),
             *(percentile(kind["histogram"], part) for part in (0.5, 0.99, 1))] for operation, kind in counters["requests"].items() if kind["count"]]
    return table("<>>>>>>>", [["", "REQUESTS", "ERRORS", "BYTES", "MEAN", "MEDIAN", "99 %", "ALL"], *rows]) if rows else ["no requests"]


def rbd_sections(disk):
    seconds = causes.recent_seconds(disk)
    shares = [[causes.WAIT_TEXTS.get(wait, wait), f"{100 * time / sum(seconds.values()):.0f} %"]
              for wait, time in sorted(seconds.items(), key=lambda item: -item[1]) if time]
    yield "Where the time of the last ten seconds has gone", table("<>", shares)
    names = ("written through the cache", "read from the cache", "read from the read-ahead", "fetched by the read-ahead", "read from the parent cache",
             "copyups", "acquisitions of the lock", "restarts of requests")
    rows = [[name, *((size if count.endswith("bytes") else str)(disk[period][count]) for period in ("recent", "total"))]
            for name, count in zip(names, figures.COUNTS)]
    yield "Cache and lock", table("<>>", [["", "TEN SECONDS", "SINCE THE OPEN"], *rows, ["dirty now", size(disk["dirty_bytes"]), ""]])
    rows = [[duration(one["seconds"]), duration(one["seconds_ago"]), one["kind"], one["object"], one["placement_group"] or "?",
             " ".join(f"osd.{osd}" for osd in one["osds"]) or "?"] for one in disk["slow_operations"]]
    yield "Slow operations", rows and table(">><<<<", [["LATENCY", "AGO", "KIND", "OBJECT", "PG", "OSDS, THE PRIMARY FIRST"], *rows])


def sections(disk):
    yield "The last ten seconds", request_lines(disk["recent"])
    yield f"Since the open, {duration(disk['open_seconds'])} ago", request_lines(disk["total"])
    if disk["driver"] == "rbd":
        yield from rbd_sections(disk)
    rows = [[child["node"], child["state"], size(child["missing_bytes"]), duration(causes.mean(child["recent"])), child["in_flight"]]
            for child in disk["children"]]
    yield "Children", rows and table("<<>>>", [["NODE", "STATE", "MISSING", "LATENCY", "QUEUE"], *rows])
    rows = [[f"{duration(event['seconds_ago'])} ago", event["text"] + (f" ({event['count']} times)" if event["count"] > 1 else "")]
            for event in disk["events"]]
    yield "Events", table("><", rows)


def details(disk):
    """The lines for one disk with its events."""
    flight = disk["in_flight"]
    facts = [("Disk:", f"{disk['name']} ({disk['driver']}, process {disk['pid']})"), ("Image:", disk["image"]),
             ("State:", "closing" if disk["closed"] else disk["state"]),
             ("Checkpoint:", disk["checkpoint_seconds_ago"] and f"{duration(disk['checkpoint_seconds_ago'])} ago"),
             ("In flight:", f"{flight['count']}, the oldest for {duration(flight['oldest_seconds'])}" if flight["count"] else "none"),
             ("Cause:", disk["cause"]["text"] if disk["cause"] else "nothing stands out")]
    lines = table("<<", [fact for fact in facts if fact[1]])
    for title, rows in sections(disk):
        lines += ["", f"{title}:", *(f"  {row}" for row in rows)] if rows else []
    return lines
