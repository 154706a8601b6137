# SPDX-License-Identifier: GPL-2.0-or-later
"""What a disk may contain, given the answers to the requests so far.

This is the contract of any disk, and knows no driver. Where it is too strict, QEMU's driver breaks it too,
and the verdict ignores the difference.

A *value* names the data of a write. Below 256 it is a byte that repeats. Any other value is a pattern whose
bytes depend on their offset, so that a byte in the wrong place is wrong.
"""

import collections
import functools
import random

SECTOR, KIB, MIB = 512, 1 << 10, 1 << 20
PATTERNS = range(257, 512)
ZERO, ANY = frozenset({0}), frozenset((*range(256), *PATTERNS))
# The period of the patterns is odd, so no shift by clusters or objects fits. With 64 symbols they compress.
PERIOD = bytes(64 + byte % 64 for byte in random.Random(0).randbytes(MIB + 4099))
# `cached`: the values that the writer may read. `stored`: those that another process may read.
Extent = collections.namedtuple("Extent", "start end cached stored")


@functools.lru_cache(32)
def _filled(value, length):
    return bytes([value]) * length


def data_of(value, offset, length):
    if value not in PATTERNS:
        return _filled(value, length)
    start = (offset + 4001 * value) % len(PERIOD)
    data = PERIOD[start : start + length]
    return data + PERIOD[: length - len(data)] if len(data) < length else data


def sectors(start, end):
    return set(range(start // SECTOR, -(-end // SECTOR)))


class Content(tuple):
    """Extents in order, without gaps. Immutable: a snapshot is a reference."""

    @property
    def size(self):
        return self[-1].end if self else 0

    def between(self, start, end):
        return [
            one._replace(start=max(one.start, start), end=min(one.end, end))
            for one in self
            if max(one.start, start) < min(one.end, end)
        ]

    def resized(self, size):
        return Content(self.between(0, size) + [Extent(self.size, size, ZERO, ZERO)] * (size > self.size))

    def written(self, start, end, values, is_certain=True):
        """After a write of one of `values`. A write that is in flight or has failed is not certain."""
        new = [
            one._replace(cached=values if is_certain else one.cached | values, stored=one.stored | values)
            for one in self.between(start, end)
        ]
        return Content(self.between(0, start) + new + self.between(end, self.size))

    def flushed(self):
        merged = []
        for one in self:
            start = merged.pop().start if merged and merged[-1].cached == one.cached else one.start
            merged.append(Extent(start, one.end, one.cached, one.cached))
        return Content(merged)

    def uncached(self):
        """As another process sees the disk, or after the writer's cache is lost."""
        return Content(one._replace(cached=one.stored) for one in self)

    def mixed(self, other):
        """After a change to `other` that may have stopped anywhere."""
        content = self
        for one in other:
            content = content.written(one.start, one.end, one.stored, is_certain=False)
        return content

    def keeps(self, old):
        """Whether all data of `old` may still be here."""
        return self.size >= old.size and all(
            part.cached & one.cached for one in old for part in self.between(one.start, one.end)
        )

    def not_zero(self, start, end):
        """The sectors of a range that can't be zeroes."""
        extents = self.between(start, end)
        return set().union(*(sectors(one.start, one.end) for one in extents if 0 not in one.cached))

    def violations(self, offset, data):
        """The sectors in which a read of up to 1 MiB has a byte that is not allowed."""
        wrong = set()
        for one in self.between(offset, offset + len(data)):
            if one.cached == ANY:
                continue
            part = data[one.start - offset : one.end - offset]
            versions = [data_of(value, one.start, len(part)) for value in one.cached]
            for at in () if part in versions else range(0, len(part), SECTOR):
                found, *allowed = (whole[at : at + SECTOR] for whole in (part, *versions))
                # A write in flight may have changed only a part of a sector.
                if found not in allowed and any(byte not in others for byte, *others in zip(found, *allowed)):
                    wrong.add((one.start + at) // SECTOR)
        return wrong

    def explain(self, offset, data, sector):
        """Describes a wrong sector of a read."""
        at = sector * SECTOR
        found = data[at - offset : at - offset + SECTOR]
        value = next((value for value in ANY if data_of(value, at, SECTOR) == found), "garbage")
        return f"byte {at} has {value}, not one of {sorted(self.between(at, at + 1)[0].cached)}"
