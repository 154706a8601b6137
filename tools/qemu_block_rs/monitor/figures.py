# SPDX-License-Identifier: GPL-2.0-or-later
"""The figures of a disk, from the bytes of its node. No I/O. The man page describes them as JSON; times
are in seconds.

The process is hostile. So every value is possible, and no value is an index or a length.
"""

import array
import collections
import contextlib
import dataclasses
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from . import layout
from .pages import Page

OPERATIONS = layout.REQUEST_KIND_NAMES
WAITS = tuple(name.replace("_", "-") for name in layout.WAIT_NAMES)
COUNTS = tuple(name.replace("fetched", "read_ahead_fetched") for name in layout.COUNT_NAMES)
# The upper limits of a histogram's buckets. One more bucket has all other latencies.
BUCKETS = tuple((32 << bucket) / 1e6 for bucket in range(layout.BUCKETS - 1))
# The recent figures cover the current tick and so many before it, which is 9.7 to 10.7 seconds.
RECENT_TICKS = 9
# The same for the latest figures.
LATEST_TICKS = 3


@dataclass
class Timed:
    """Requests or operations that have ended, and their time."""

    count: int
    seconds: float

    def latency(self) -> float:
        return self.seconds / self.count if self.count else 0


@dataclass
class Requests(Timed):
    """The requests of one kind."""

    errors: int
    bytes: int
    histogram: list[int]


@dataclass
class Counters:
    """What has happened in a period of so many `seconds`. `counts` has the keys COUNTS."""

    seconds: float
    requests: dict[str, Requests]
    wait_seconds: dict[str, float]
    counts: dict[str, int]

    def all_requests(self) -> Timed:
        return Timed(
            sum(kind.count for kind in self.requests.values()),
            sum(kind.seconds for kind in self.requests.values()),
        )

    def errors(self) -> int:
        return sum(kind.errors for kind in self.requests.values())

    def iops(self) -> float:
        """Without flushes, as in iostat."""
        return (self.all_requests().count - self.requests["flush"].count) / self.seconds

    def bandwidth(self) -> float:
        """Bytes per second."""
        return (self.requests["read"].bytes + self.requests["write"].bytes) / self.seconds


@dataclass
class InFlight:
    """The requests in flight. `ready_seconds`: the longest time for which one of them has been waiting for
    its event loop."""

    count: int
    oldest_seconds: float
    youngest_seconds: float
    ready_seconds: float
    seconds: float
    wait_seconds: dict[str, float]


@dataclass
class Delays:
    """The recent time that was lost on this host: in which the process did not run, and in which requests
    waited for their event loop."""

    process_seconds: float
    event_loop_seconds: float
    # In how many ticks they did.
    event_loop_ticks: int


@dataclass
class Child:
    """A child of a quorum."""

    node: str
    state: str
    missing_bytes: int
    in_flight: int
    total: Timed
    recent: Timed


@dataclass
class Operation:
    """An operation of rbd. `osds`: those of its placement group, the primary first. `suspects`: those that
    the operation has needed."""

    seconds_ago: float
    seconds: float
    kind: str
    object: str
    placement_group: str | None
    osds: list[int]
    suspects: list[int]


@dataclass
class Event:
    seconds_ago: float
    count: int
    text: str


@dataclass
class Cause:
    """Why a disk is slow, or fails. `osd`: the number of the OSD, if the cause is one."""

    kind: str
    text: str
    osd: int | None = None


@dataclass
class Disk:
    """A node of one of the four drivers."""

    driver: str
    node: str
    image: str
    state: str
    open_seconds: float
    closed: bool
    blocklisted: bool
    # Operation -> the errno of the last such request, if that request has failed.
    failed: dict[str, int]
    total: Counters
    recent: Counters
    latest: Counters
    in_flight: InFlight
    delays: Delays
    dirty_bytes: int
    slow_operations: list[Operation]
    fast_operations: list[Operation]
    degraded: bool
    children: list[Child]
    checkpoint_seconds_ago: float | None
    # The oldest first; None unless they were copied.
    events: list[Event] | None
    # The rest is not in the node's bytes.
    name: str = ""
    vm: str = ""
    pid: int = 0
    user: int = 0
    # libvirt's names.
    domain: str | None = None
    target: str | None = None
    cause: Cause | None = None

    def slowness(self) -> float:
        """The mean latency of the recent requests, or the age of the oldest request in flight."""
        return max(self.recent.all_requests().latency(), self.in_flight.oldest_seconds)

    def is_failing(self) -> bool:
        return bool(self.blocklisted or self.failed or self.recent.errors())


@dataclass
class Survey:
    """The disks of the host, and why others are missing."""

    disks: list[Disk]
    problems: list[str]

    @contextlib.contextmanager
    def isolated(self, pid: int) -> Iterator[None]:
        """For the work on one disk of a process. An exception is reported, and hides no other disk."""
        try:
            yield
        except Exception as error:
            problem = f"process {pid} has a disk whose statistics can't be evaluated: {type(error).__name__}"
            self.problems += [problem] * (problem not in self.problems)


def for_json(value: Any) -> dict[str, Any]:
    """For the parameter `default` of json.dumps()."""
    fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    fields.update(fields.pop("counts", {}))
    return {name: value for name, value in fields.items() if (name, value) != ("events", None)}


def _text(data: bytes) -> str:
    return data.decode(errors="replace")


class _Decoder:
    """The fields of the generated structures have no types for mypy."""

    def __init__(self, page: Page) -> None:
        self.raw, self.now = layout.Layout.from_buffer_copy(page.whole()), page.now
        self.tick = page.now >> layout.TICK_BITS

    def age(self, when: int) -> float:
        return max(0, self.now - when) / 1e9

    def recent(self, rows: Iterable[Any], ticks: int = RECENT_TICKS) -> list[Any]:
        return [row for row in rows if 0 <= self.tick - row.tick <= ticks]

    def seconds(self, ticks: int) -> float:
        return self.age(max(self.raw.opened, (self.tick - ticks) << layout.TICK_BITS))

    def growth(self, ticks: int) -> layout.Counters:
        """By how much the counters have grown in the current tick and so many before it."""
        snapshots = sorted(self.recent(self.raw.snapshots, ticks), key=lambda snapshot: int(snapshot.tick))
        now, before = (
            array.array("Q", bytes(row.totals)) for row in (self.raw, snapshots[0] if snapshots else self.raw)
        )
        return layout.Counters.from_buffer_copy(
            array.array("Q", [max(0, new - old) for new, old in zip(now, before)])
        )

    @staticmethod
    def counters(raw: layout.Counters, seconds: float) -> Counters:
        requests = {
            name: Requests(
                count=sum(kind.buckets),
                seconds=kind.time / 1e9,
                errors=kind.errors,
                bytes=kind.bytes,
                histogram=kind.buckets[:],
            )
            for name, kind in zip(OPERATIONS, raw.requests)
        }
        return Counters(
            max(0.001, seconds),
            requests,
            {name: time / 1e9 for name, time in zip(WAITS, raw.waits)},
            dict(zip(COUNTS, raw.counts)),
        )

    def in_flight(self, ended: int) -> InFlight:
        """The slots have the oldest requests."""
        ages = []
        waits: dict[str, float] = collections.defaultdict(float)
        slots: list[int] = self.raw.in_flight[:]
        for slot in filter(None, slots):
            ages.append(self.age(slot >> 3))
            if wait := dict(enumerate(WAITS, 1)).get(slot & 7):
                waits[wait] += ages[-1]
        return InFlight(
            count=max(sum(self.raw.begun) - ended, len(ages)),
            oldest_seconds=max(ages, default=0),
            youngest_seconds=min(ages, default=0),
            ready_seconds=self.age(min(filter(None, self.raw.woken[:]), default=self.now)),
            seconds=sum(ages),
            wait_seconds=dict(waits),
        )

    def delays(self) -> Delays:
        rows, overdue = self.recent(self.raw.delays), self.age(self.raw.timer_due or self.now)
        return Delays(
            process_seconds=sum(row.process for row in rows) / 1e9 + overdue,
            event_loop_seconds=sum(row.event_loop for row in rows) / 1e9,
            event_loop_ticks=sum(bool(row.event_loop) for row in rows),
        )

    def children(self, growth: layout.Counters) -> list[Child]:
        return [
            Child(
                node=_text(row.node),
                state=_text(row.state),
                missing_bytes=row.missing_bytes,
                in_flight=max(0, total.begun - total.ended),
                total=Timed(total.ended, total.time / 1e9),
                recent=Timed(recent.ended, recent.time / 1e9),
            )
            for row, total, recent in zip(self.raw.children, self.raw.totals.children, growth.children)
            if row.state
        ]

    def operations(self, rows: Iterable[layout.SlowRow]) -> list[Operation]:
        """The slowest first."""

        def osds(text: bytes) -> list[int]:
            return list(dict.fromkeys(int(osd) for osd in text.split(b",") if osd.isdigit()))

        found = (
            Operation(
                seconds_ago=self.age(row.seen),
                seconds=row.latency / 1e9,
                kind=_text(row.kind),
                object=_text(row.object),
                placement_group=_text(row.group) or None,
                osds=osds(row.osds),
                suspects=osds(row.suspects),
            )
            for row in rows
            if row.seen
        )
        return sorted(found, key=lambda operation: -operation.seconds)

    def events(self) -> list[Event]:
        rows, following = self.raw.events[:], self.raw.recorded % layout.EVENTS
        return [
            Event(self.age(row.time), row.count, _text(row.text))
            for row in rows[following:] + rows[:following]
            if row.count
        ]


def decode(page: Page) -> Disk:
    decoder = _Decoder(page)
    raw, growth = decoder.raw, decoder.growth(RECENT_TICKS)
    total = decoder.counters(raw.totals, decoder.age(raw.opened))
    return Disk(
        driver=_text(raw.driver),
        node=_text(raw.node),
        image=_text(raw.image),
        state=_text(raw.state),
        open_seconds=decoder.age(raw.opened),
        closed=bool(raw.closed),
        blocklisted=bool(raw.blocklisted),
        failed={name: errno for name, errno in zip(OPERATIONS, raw.failed) if errno and name != "discard"},
        total=total,
        recent=decoder.counters(growth, decoder.seconds(RECENT_TICKS)),
        latest=decoder.counters(decoder.growth(LATEST_TICKS), decoder.seconds(LATEST_TICKS)),
        in_flight=decoder.in_flight(total.all_requests().count),
        delays=decoder.delays(),
        dirty_bytes=raw.dirty_bytes,
        slow_operations=decoder.operations(raw.slow),
        fast_operations=decoder.operations(raw.fast),
        degraded=bool(raw.degraded),
        children=decoder.children(growth),
        checkpoint_seconds_ago=decoder.age(raw.checkpoint) if raw.checkpoint else None,
        events=decoder.events() if page.events else None,
    )
