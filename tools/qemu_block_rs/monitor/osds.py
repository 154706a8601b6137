# SPDX-License-Identifier: GPL-2.0-or-later
"""Which OSD is slow in comparison with the other OSDs of a disk. No I/O.

The driver reports some slow operations and some fast ones, and picks them without knowing their OSDs. So if
no OSD is to blame, each OSD has the same share of both sets, apart from chance. Fisher's exact test gives
that chance.
"""

import dataclasses
import math

from .figures import Operation

# An OSD is named if this share of the slow operations has needed it, and if chance would do that so rarely.
AGREEMENT, CHANCE = 0.85, 0.002
# Older operations count only while those of so many seconds agree. The driver looks up one slow and one fast
# operation in eight seconds.
FRESH_SECONDS = 15
# If the slow operations have more OSDs in common, none is examined. A hostile process could make that take
# long.
MAX_CANDIDATES = 6
# Times that differ by fewer seconds are the same tick of the driver's clock, apart from rounding.
SAME_TICK = 0.0005


def chance(slow: list[bool], fast: list[bool]) -> float:
    """How likely so many of the slow operations have an OSD, if that OSD is like the others. Each value says
    whether an operation has the OSD."""
    count, with_it = len(slow) + len(fast), sum(slow) + sum(fast)
    ways = sum(
        math.comb(with_it, hits) * math.comb(count - with_it, len(slow) - hits)
        for hits in range(sum(slow), len(slow) + 1)
    )
    return ways / math.comb(count, len(slow))


def needs_one_osd(operation: Operation) -> bool:
    """True for most reads. Writes need all OSDs of their placement group, and have other latencies, so the
    two kinds are compared apart."""
    return len(operation.suspects) == 1


def is_agreed(osd: int, slow: list[Operation]) -> bool:
    return bool(slow) and sum(osd in operation.suspects for operation in slow) >= AGREEMENT * len(slow)


def singles_out(osd: int, slow: list[Operation], fast: list[Operation]) -> bool:
    """Whether these operations show that the OSD is slow, and that no other OSD and no single placement group
    explains them."""
    blamed = [operation for operation in slow if osd in operation.suspects]
    if not is_agreed(osd, slow) or len({operation.placement_group for operation in blamed}) < 2:
        return False
    probability, rivals = 1.0, set.intersection(*(set(operation.osds) for operation in blamed)) - {osd}
    for kind in set(map(needs_one_osd, slow)):
        alike = [operation for operation in fast if needs_one_osd(operation) == kind]
        first = 1 if kind else None
        # Fast operations of the other kind show how common the OSD is. They clear no OSD: a read doesn't show
        # a disk that writes slowly.
        probability *= chance(
            [osd in operation.suspects for operation in slow if needs_one_osd(operation) == kind],
            [osd in operation.osds[:first] for operation in alike or fast],
        )
        # A replica that hangs delays the reads of its placement groups, too.
        rivals -= {cleared for operation in alike for cleared in operation.suspects}
    return probability <= CHANCE and not rivals


def singled_out(slow: list[Operation], fast: list[Operation]) -> int | None:
    """By the fresh operations, or else by all."""

    def placed(operations: list[Operation], seconds: float) -> list[Operation]:
        return [
            operation for operation in operations if operation.suspects and operation.seconds_ago <= seconds
        ]

    fresh = placed(slow, FRESH_SECONDS)
    if not any(operation.seconds_ago <= FRESH_SECONDS for operation in fast):
        return None
    candidates = [
        osd for osd in {osd for operation in fresh for osd in operation.suspects} if is_agreed(osd, fresh)
    ]
    if len(candidates) > MAX_CANDIDATES:
        return None
    for seconds in (FRESH_SECONDS, math.inf):
        found = [osd for osd in candidates if singles_out(osd, placed(slow, seconds), placed(fast, seconds))]
        if len(found) == 1:
            return found[0]
    return None


def slow_osd(slow: list[Operation], fast: list[Operation]) -> int | None:
    """The OSD that the operations single out, or None."""

    def with_replicas(operations: list[Operation]) -> list[Operation]:
        return [
            dataclasses.replace(operation, suspects=operation.osds)
            for operation in operations
            if operation.suspects
        ]

    reads = [
        operation for operation in slow if needs_one_osd(operation) and operation.seconds_ago <= FRESH_SECONDS
    ]
    if not reads or any(is_agreed(osd, reads) for osd in {operation.suspects[0] for operation in reads}):
        return singled_out(slow, fast)
    # Several slow primaries explain the reads too, unless one of them has been fast since its read began.
    if not any(
        read.suspects[0] in other.suspects and other.seconds_ago < read.seconds_ago + read.seconds + SAME_TICK
        for read in reads
        for other in fast
    ):
        return None
    # When a replica has hung for some seconds, the read leases of its placement groups expire. Then reads
    # need all OSDs, too.
    return singled_out(with_replicas(slow), with_replicas(fast))
