# SPDX-License-Identifier: GPL-2.0-or-later
"""The text of `qemu-block-rs top` and `qemu-block-rs disk`. No I/O."""

import collections
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from .. import processes
from . import causes, figures
from .figures import Counters, Disk, Operation, Survey

# The orders of `top`, each with what is greatest in its first row. Equal rows are sorted by name.
ORDERS: dict[str, Callable[[Disk], float]] = {
    "latency": lambda disk: math.inf if disk.is_failing() else disk.slowness(),
    "iops": lambda disk: disk.recent.iops(),
    "bandwidth": lambda disk: disk.recent.bandwidth(),
    "name": lambda disk: 0,
}
# The problems that `top` shows on a terminal. More would let any user push the disks off the screen.
MAX_PROBLEMS = 3
# From so many characters on, a line has all columns.
WIDE = 132

Rows = Sequence[Sequence[object]]


def duration(seconds: float) -> str:
    if not seconds:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.{2 if seconds < 0.01 else 0}f} ms"
    return (
        f"{seconds:.1f} s"
        if seconds < 600
        else f"{seconds / 60:.0f} min"
        if seconds < 36000
        else f"{seconds / 3600:.0f} h"
    )


def size(count: float) -> str:
    unit = min(4, max(0, (int(count).bit_length() - 1) // 10))
    return f"{count / (1 << 10 * unit):.1f} {' KMGT'[unit]}iB" if unit else f"{count:.0f} B"


def shortened(text: str, width: int) -> str:
    """Names differ at their ends more often than in their middles."""
    return (
        text
        if len(text) <= width
        else f"{text[: (width - 1) // 3]}~{text[len(text) - (width - 1 - (width - 1) // 3) :]}"
    )


def table(alignments: str, rows: Rows, gap: str = "  ") -> list[str]:
    """The lines of a table. `alignments` has "<" or ">" for each column."""
    cells = [[processes.escaped(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells)]
    return [
        gap.join(
            f"{cell:{alignment}{width}}" for cell, alignment, width in zip(row, alignments, widths)
        ).rstrip()
        for row in cells
    ]


# --- top ----------------------------------------------------------------------------------------------------


class Column(NamedTuple):
    """`layouts`: "narrow", "wide" or both. `limits`: the least and the most characters on a terminal, if the
    cells can be shortened."""

    heading: str
    alignment: str
    layouts: str
    cell: Callable[[Disk], str]
    limits: tuple[int, int] = (9, 9)


def remarks(disk: Disk) -> str:
    errors = disk.recent.errors()
    words = [
        disk.cause.text if disk.cause else "",
        "(degraded)" * disk.degraded,
        "(closing)" * disk.closed,
        f"({errors} errors)" if errors else "",
    ]
    return " ".join(filter(None, words)) or "-"


def rate(disk: Disk, operation: str) -> str:
    return f"{disk.recent.requests[operation].count / disk.recent.seconds:.0f}"


def latency(disk: Disk, operation: str) -> str:
    return duration(disk.recent.requests[operation].latency())


COLUMNS = (
    Column("DISK", "<", "narrow wide", lambda disk: disk.name, (14, 48)),
    Column("DRIVER", "<", "wide", lambda disk: disk.driver, (11, 11)),
    Column("IMAGE", "<", "narrow wide", lambda disk: disk.image or "-", (10, 64)),
    Column("IOPS", ">", "narrow", lambda disk: f"{disk.recent.iops():.0f}"),
    Column("READ/S", ">", "wide", lambda disk: rate(disk, "read")),
    Column("WRITE/S", ">", "wide", lambda disk: rate(disk, "write")),
    Column("MIB/S", ">", "narrow wide", lambda disk: f"{disk.recent.bandwidth() / (1 << 20):.1f}"),
    Column("LATENCY", ">", "narrow", lambda disk: duration(disk.slowness())),
    Column("READ", ">", "wide", lambda disk: latency(disk, "read")),
    Column("WRITE", ">", "wide", lambda disk: latency(disk, "write")),
    Column("FLUSH", ">", "wide", lambda disk: latency(disk, "flush")),
    Column("QUEUE", ">", "narrow wide", lambda disk: str(disk.in_flight.count)),
    Column("OLDEST", ">", "wide", lambda disk: duration(disk.in_flight.oldest_seconds)),
    Column("CAUSE", "<", "narrow wide", remarks, (26, 64)),
)


def disk_table(disks: list[Disk], width: int | None) -> list[str]:
    """The heading and the rows, in at most `width` characters as far as the names allow. Without a width
    nothing is shortened."""
    layout, gap = ("narrow", " ") if width and width < WIDE else ("wide", "  ")
    columns = [column for column in COLUMNS if layout in column.layouts]
    rows = [
        [column.heading for column in columns],
        *([processes.escaped(column.cell(disk)) for column in columns] for disk in disks),
    ]
    if width:
        widths = [min(column.limits[1], max(map(len, cells))) for column, cells in zip(columns, zip(*rows))]
        for _ in range(sum(widths) + len(gap) * (len(columns) - 1) - width):
            excess, index = max(
                (used - column.limits[0], index) for index, (used, column) in enumerate(zip(widths, columns))
            )
            widths[index] -= excess > 0
        rows = [list(map(shortened, row, widths)) for row in rows]
    return table("".join(column.alignment for column in columns), rows, gap)


def summary(disks: list[Disk]) -> str:
    """One line for all these disks. The requests of a quorum or a replication node are those of its children
    again."""

    def counted(number: int, noun: str) -> str:
        return f"{number} {noun}{'s' * (number != 1)}"

    leaves = [disk for disk in disks if disk.driver in ("rbd", "gluster")] or disks
    slow = collections.Counter(disk.cause.text for disk in disks if disk.cause and not disk.is_failing())
    counts = {
        "failing": sum(disk.is_failing() for disk in disks),
        "degraded": sum(disk.degraded for disk in disks),
        "slow": slow.total(),
    }
    states = ", ".join(f"{count} {state}" for state, count in counts.items() if count) or "nothing stands out"
    commonest = f" ({max(slow.values())}: {max(slow, key=slow.__getitem__)})" if slow else ""
    return (
        f"{counted(len({disk.pid for disk in disks}), 'VM')}, {counted(len(disks), 'disk')}, "
        f"{sum(disk.recent.iops() for disk in leaves):.0f} IOPS, "
        f"{size(sum(disk.recent.bandwidth() for disk in leaves))}/s; {states}{commonest}"
    )


def nothing(survey: Survey, pattern: str) -> str:
    if survey.problems:
        return "No disk is shown, but the processes above may have some."
    if pattern:
        return f"No disk matches '{pattern}'."
    return "No QEMU that you can see uses our drivers. See `qemu-block-rs status`."


def top(survey: Survey, pattern: str) -> list[str]:
    """The lines for all disks. `pattern` has selected them."""
    problems = [f"! {problem}" for problem in survey.problems]
    return (
        [*problems, summary(survey.disks), *disk_table(survey.disks, None)]
        if survey.disks
        else [*problems, nothing(survey, pattern)]
    )


def screen(survey: Survey, pattern: str, order: str, width: int, height: int) -> list[str]:
    """As top(), for a terminal."""
    problems = survey.problems
    if len(problems) > MAX_PROBLEMS:
        problems = [
            *problems[: MAX_PROBLEMS - 1],
            f"{len(problems) - MAX_PROBLEMS + 1} more problems with --once",
        ]
    lines = [f"! {problem}" for problem in problems]
    shown = survey.disks[: max(0, height - len(lines) - 3)]
    lines += (
        [summary(survey.disks), *disk_table(shown, width)] if survey.disks else [nothing(survey, pattern)]
    )
    more = f"{len(survey.disks) - len(shown)} more disks. " if len(shown) < len(survey.disks) else ""
    lines.append(f"{more}Last 10 s, by {order}. s: sort, q: quit")
    return [processes.escaped(line)[:width] for line in lines[:height]]


# --- disk ---------------------------------------------------------------------------------------------------


def percentile(histogram: list[int], part: float) -> str:
    """The limit of the bucket up to which this part of the requests are."""
    limits = (
        limit
        for limit, count in zip(figures.BUCKETS, itertools.accumulate(histogram))
        if count >= part * sum(histogram)
    )
    return f"< {duration(limit)}" if (limit := next(limits, None)) else f"> {duration(figures.BUCKETS[-1])}"


def request_lines(counters: Counters) -> list[str]:
    rows = [
        [
            operation,
            kind.count,
            kind.errors,
            size(kind.bytes) if operation != "flush" else "-",
            duration(kind.latency()),
            *(percentile(kind.histogram, part) for part in (0.5, 0.99, 1)),
        ]
        for operation, kind in counters.requests.items()
        if kind.count
    ]
    return headed("<>>>>>>>", ["", "REQUESTS", "ERRORS", "BYTES", "MEAN", "MEDIAN", "99 %", "ALL"], rows) or [
        "no requests"
    ]


def headed(alignments: str, heading: list[str], rows: Rows) -> list[str]:
    """A table, or nothing without rows."""
    return table(alignments, [heading, *rows]) if rows else []


def operation_lines(operations: Iterable[Operation]) -> list[str]:
    rows = [
        [
            duration(one.seconds),
            duration(one.seconds_ago),
            one.kind,
            one.object,
            one.placement_group or "?",
            " ".join(f"osd.{osd}" for osd in one.osds) or "?",
        ]
        for one in operations
    ]
    return headed(">><<<<", ["LATENCY", "AGO", "KIND", "OBJECT", "PG", "OSDS, THE PRIMARY FIRST"], rows)


def rbd_sections(disk: Disk) -> Iterator[tuple[str, list[str]]]:
    seconds = causes.recent_seconds(disk)
    shares = [
        [causes.WAIT_TEXTS.get(wait, wait), f"{100 * time / sum(seconds.values()):.0f} %"]
        for wait, time in sorted(seconds.items(), key=lambda item: -item[1])
        if time
    ]
    yield "Where the time of the last ten seconds has gone", table("<>", shares)
    names = {
        "cached_write_bytes": "written through the cache",
        "cache_hit_bytes": "read from the cache",
        "read_ahead_hit_bytes": "read from the read-ahead",
        "read_ahead_fetched_bytes": "fetched by the read-ahead",
        "parent_cache_hit_bytes": "read from the parent cache",
        "lock_acquisitions": "acquisitions of the lock",
        "restarts": "restarts of requests",
    }
    rows = [
        [
            names.get(count, count),
            *(
                size(period.counts[count]) if count.endswith("bytes") else period.counts[count]
                for period in (disk.recent, disk.total)
            ),
        ]
        for count in figures.COUNTS
    ]
    yield (
        "Cache and lock",
        headed(
            "<>>", ["", "TEN SECONDS", "SINCE THE OPEN"], [*rows, ["dirty now", size(disk.dirty_bytes), ""]]
        ),
    )
    yield "Slow operations", operation_lines(disk.slow_operations)
    yield (
        "Fast operations, for comparison",
        operation_lines(operation for operation in disk.fast_operations if operation.osds),
    )


def sections(disk: Disk) -> Iterator[tuple[str, list[str]]]:
    yield "The last ten seconds", request_lines(disk.recent)
    yield f"Since the open, {duration(disk.open_seconds)} ago", request_lines(disk.total)
    lost = {
        "the process did not run": disk.delays.process_seconds,
        "requests waited for the event loop": disk.delays.event_loop_seconds,
        "a request is waiting for the event loop": disk.in_flight.ready_seconds,
    }
    yield (
        "Delays on this host in the last ten seconds",
        table("<>", [[text, duration(seconds)] for text, seconds in lost.items() if seconds >= 0.02]),
    )
    if disk.driver == "rbd":
        yield from rbd_sections(disk)
    rows = [
        [
            child.node,
            child.state,
            size(child.missing_bytes),
            duration(child.recent.latency()),
            child.in_flight,
        ]
        for child in disk.children
    ]
    yield "Children", headed("<<>>>", ["NODE", "STATE", "MISSING", "LATENCY", "QUEUE"], rows)
    yield (
        "Events",
        table(
            "><",
            [
                [
                    f"{duration(event.seconds_ago)} ago",
                    event.text + (f" ({event.count} times)" if event.count > 1 else ""),
                ]
                for event in disk.events or ()
            ],
        ),
    )


def details(disk: Disk) -> list[str]:
    """The lines for one disk with its events. The summary comes last, so it stays on a small screen."""
    flight = disk.in_flight
    facts = [
        ("Disk:", f"{disk.name} ({disk.driver} node '{disk.node}' of process {disk.pid})"),
        ("Image:", disk.image),
        ("State:", "closing" if disk.closed else disk.state),
        (
            "Checkpoint:",
            f"{duration(disk.checkpoint_seconds_ago)} ago" if disk.checkpoint_seconds_ago else "",
        ),
        (
            "In flight:",
            f"{flight.count}, the oldest for {duration(flight.oldest_seconds)}" if flight.count else "none",
        ),
        ("Cause:", disk.cause.text if disk.cause else "nothing stands out"),
    ]
    lines: list[str] = []
    for title, rows in sections(disk):
        lines += [f"{title}:", *(f"  {row}" for row in rows), ""] if rows else []
    return lines + table("<<", [fact for fact in facts if fact[1]])
