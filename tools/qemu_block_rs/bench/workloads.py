# SPDX-License-Identifier: GPL-2.0-or-later
"""The requests that both `qemu-block-rs bench` and benches/ measure."""

import itertools
import math
import os
from collections.abc import Iterable

# The requests of three boots of a disk of BOOT_SIZE bytes. GRUB's small reads gain most from a read-ahead.
GRUB, UEFI, NO_LOADER = BOOTS = "boot-requests.txt", "boot-requests-uefi.txt", "boot-requests-no-loader.txt"
BOOT_SIZE, OBJECT_SIZE = 4 << 30, 4 << 20
# The limit of `qemu-img bench`.
LONGEST_STEP = 2 << 30

# Kind (r or w), offset and length.
Request = tuple[str, int, int]


def requests(boot: str) -> list[Request]:
    """The requests of one of BOOTS."""
    with open(os.path.join(os.path.dirname(__file__), boot), encoding="ascii") as lines:
        return [
            (kind, int(offset), int(length))
            for kind, offset, length in (line.split() for line in lines if line[0] != "#")
        ]


def objects_read(*boots: str) -> set[int]:
    """The numbers of the objects that these boots read."""
    return {
        number
        for boot in boots
        for kind, offset, length in requests(boot)
        if kind == "r"
        for number in range(offset // OBJECT_SIZE, (offset + length - 1) // OBJECT_SIZE + 1)
    }


def commands_of(some: Iterable[Request]) -> list[str]:
    """What qemu-io is told to do for some requests. The next request does not wait for a read of the kind
    `a`."""
    words = {"r": "read", "a": "aio_read", "w": "write"}
    return [f"{words[kind]} -q {offset} {length}" for kind, offset, length in some]


def scattered(length: int, unit: int) -> int:
    """A step that visits each `unit` of `length` bytes once, and neighbours far apart. It is near the golden
    section of the length, or of the longest step."""
    steps = itertools.count(int(min(length, LONGEST_STEP) // unit * 0.618))
    return next(step for step in steps if math.gcd(step, length // unit) == 1) * unit
