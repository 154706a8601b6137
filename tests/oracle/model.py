# SPDX-License-Identifier: GPL-2.0-or-later
"""What an image must hold, in memory: only what was written takes space, and a copy costs next to nothing."""

PAGE = 1 << 16
ZEROES = bytes(PAGE)


class Disk:
    """`size` bytes, of which the pages that are not here are zeroes."""

    def __init__(self, size, pages=None):
        self.size = size
        self.pages = {} if pages is None else pages

    def copy(self):
        return Disk(self.size, dict(self.pages))

    def read(self, offset, length):
        """Zeroes beyond the end, like the drivers' reads of an unfinished last sector."""
        out = []
        while length:
            inside = offset % PAGE
            count = min(length, PAGE - inside)
            page = self.pages.get(offset // PAGE, ZEROES)
            out.append(page[inside : inside + count] if count < PAGE else page)
            offset, length = offset + count, length - count
        return b"".join(out)

    def write(self, offset, data):
        self.size = max(self.size, offset + len(data))
        at, left = 0, len(data)
        while at < left:
            number, inside = divmod(offset + at, PAGE)
            count = min(left - at, PAGE - inside)
            page = self.pages.get(number, ZEROES)
            self.pages[number] = page[:inside] + data[at : at + count] + page[inside + count :]
            at += count

    def zero(self, offset, length):
        end = offset + length
        while offset < end:
            number, inside = divmod(offset, PAGE)
            count = min(end - offset, PAGE - inside)
            if count == PAGE:
                self.pages.pop(number, None)
            elif number in self.pages:
                page = self.pages[number]
                self.pages[number] = page[:inside] + bytes(count) + page[inside + count :]
            offset += count

    def write_zeroes(self, offset, length):
        self.zero(offset, length)
        self.size = max(self.size, offset + length)

    def truncate(self, size):
        if size < self.size:
            self.zero(size, self.size - size)
        self.size = size


class EncryptedDisk(Disk):
    """Also knows which sectors were written. librbd reads garbage in the others, if their object exists."""

    def __init__(self, size, sector, pages=None):
        super().__init__(size, pages)
        self.sector = sector
        # Of each page a bit for each sector.
        self.written = {}
        # The objects that a discard or a truncate may have made shorter.
        self.cut = set()

    def copy(self):
        disk = EncryptedDisk(self.size, self.sector, dict(self.pages))
        disk.written, disk.cut = dict(self.written), set(self.cut)
        return disk

    def _mark(self, first, end, is_written):
        while first < end:
            page, inside = divmod(first, PAGE // self.sector)
            count = min(end - first, PAGE // self.sector - inside)
            bits = ((1 << count) - 1) << inside
            known = self.written.get(page, 0)
            self.written[page] = known | bits if is_written else known & ~bits
            first += count

    def is_written(self, sector):
        page, inside = divmod(sector, PAGE // self.sector)
        return bool(self.written.get(page, 0) >> inside & 1)

    def forget(self, sector):
        self._mark(sector, sector + 1, False)

    def write(self, offset, data):
        super().write(offset, data)
        self._mark(offset // self.sector, -(-(offset + len(data)) // self.sector), True)

    def zero(self, offset, length):
        end = offset + length
        self._mark(
            -(-offset // self.sector),
            -(-end // self.sector) if end >= self.size else end // self.sector,
            False,
        )
        super().zero(offset, length)

    def write_zeroes(self, offset, length):
        super().write_zeroes(offset, length)
        self._mark(offset // self.sector, -(-(offset + length) // self.sector), True)

    def without_garbage(self, offset, data, expected):
        """What librbd has read, with what is expected where nobody has written."""
        at, end, pieces = offset, offset + len(data), []
        while at < end:
            next_one = min(end, (at // self.sector + 1) * self.sector)
            source = data if self.is_written(at // self.sector) else expected
            pieces.append(source[at - offset : next_one - offset])
            at = next_one
        return b"".join(pieces)


class Layout:
    """Where the bytes of an image are: objects of `1 << order` bytes; `unit` and `count` of the striping.
    `start` is the length of a header of encryption in front of them."""

    start = 0

    def __init__(self, order, unit=0, count=1):
        self.object_size = 1 << order
        self.unit, self.count = unit or self.object_size, count
        self.per_object = self.object_size // self.unit

    def place(self, offset):
        """Object, offset in it, and how many bytes lie there in one piece."""
        block, inside = divmod(offset + self.start, self.unit)
        stripe, column = divmod(block, self.count)
        group, row = divmod(stripe, self.per_object)
        return group * self.count + column, row * self.unit + inside, self.unit - inside

    def extents(self, offset, length):
        """(object, offset in it, length, [(offset in the image, length)]) of each object that the range
        touches."""
        found = {}
        while length:
            number, inside, count = self.place(offset)
            count = min(count, length)
            if number in found:
                found[number][1] += count
                found[number][2].append((offset, count))
            else:
                found[number] = [inside, count, [(offset, count)]]
            offset, length = offset + count, length - count
        return [(number, *rest) for number, rest in found.items()]

    def pieces(self, number, size):
        """Which ranges of an image of `size` bytes are in an object."""
        group, column = divmod(number, self.count)
        first = group * self.per_object * self.count + column
        for row in range(self.per_object):
            at = (first + row * self.count) * self.unit - self.start
            if at >= size:
                return
            if at >= 0:
                yield at, min(self.unit, size - at)

    def objects(self, offset, length):
        return {extent[0] for extent in self.extents(offset, length)}

    def object_count(self, size):
        size += self.start
        if not size:
            return 0
        period = self.object_size * self.count
        # Within the last set the objects that are touched at all.
        begin = (size - 1) // period * period
        return begin // period * self.count + min(self.count, -(-(size - begin) // self.unit))

    def discarded(self, offset, length, granularity=1 << 16):
        """The ranges that a discard of this one makes zeroes: librbd leaves out what is no multiple of 64 KiB
        in its object."""
        granularity = min(granularity, self.object_size)
        ranges = []
        for _, inside, count, parts in self.extents(offset, length):
            begin, end = inside, inside + count
            if granularity < self.object_size or end < self.object_size:
                begin, end = -(-begin // granularity) * granularity, end // granularity * granularity
            at = inside
            for start, size in parts:
                low, high = max(at, begin), min(at + size, end)
                if low < high:
                    ranges.append((start + low - at, high - low))
                at += size
        return ranges
