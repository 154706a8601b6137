# SPDX-License-Identifier: GPL-2.0-or-later
"""What a disk may contain, given the answers to the requests so far. Each write repeats one byte.

This is the contract of any disk, and knows no driver. Where it is too strict, QEMU's driver breaks it too,
and the verdict ignores the difference.
"""

import collections
import functools

KIB, MIB = 1 << 10, 1 << 20
ZERO, ANY = frozenset({0}), frozenset(range(256))
# `cached`: the bytes that the writer may read. `stored`: those that another process may read.
Extent = collections.namedtuple("Extent", "start end cached stored")


@functools.lru_cache(32)
def _filled(value, length):
    return bytes([value]) * length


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

    def violation(self, offset, data):
        """Describes the first byte of a read that is not allowed; None if there is none."""
        for one in self.between(offset, offset + len(data)):
            part = data[one.start - offset : one.end - offset]
            if part != _filled(min(one.cached), len(part)) and (
                bad := part.translate(None, bytes(one.cached))
            ):
                return f"byte {one.start + part.index(bad[0])} is {bad[0]}, not one of {sorted(one.cached)}"
        return None
