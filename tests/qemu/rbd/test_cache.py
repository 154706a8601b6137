# SPDX-License-Identifier: GPL-2.0-or-later
"""The write-back cache: what Ceph's settings mean for it, and its memory."""

from lib.harness import LONG_PAUSE, cases, check, test, wait_for
from lib.rbd import LAZY_CACHE, MIB, Served, c_cell, exported, make, plain, some_bytes, url

BLOCK = 4096
# Settings beside LAZY_CACHE, whether a flush comes first, and whether a write then stays in memory.
SETTINGS = [
    ({}, False, False),
    ({"rbd_cache_writethrough_until_flush": "false"}, False, True),
    ({"rbd_cache_policy": "writeback"}, True, True),
    ({"rbd_cache_policy": "writethrough"}, True, False),
    ({"rbd_cache_size": "0"}, True, False),
    ({"rbd_cache_max_dirty": "0K"}, True, False),
]


def write_and_die(t, case):
    settings, flushes, is_cached = case
    make(t, "a", MIB, wanted=["layering"])
    commands = [
        f"write -P 1 0 {BLOCK}",
        *(["flush"] if flushes else []),
        f"write -P 2 0 {BLOCK}",
        "sigraise 9",
    ]
    done = t.cell.run(
        "qemu-io",
        "-f",
        "raw",
        "-t",
        "writeback",
        *(word for command in commands for word in ("-c", command)),
        url(t, **LAZY_CACHE | settings),
        cwd=t.work,
    )
    check(done.out.count("wrote") == 2, done)
    check(
        (exported(t)[:BLOCK] != bytes([2]) * BLOCK) == is_cached,
        "the write is durable" if is_cached else "the write is lost",
    )


def title(settings, flushes, is_cached):
    words = " ".join(f"{key}={value}" for key, value in settings.items()) or "no settings"
    return (
        f"write {'after' if flushes else 'before'} the first flush is "
        f"{'cached' if is_cached else 'durable'} with {words}"
    )


cases("rbd/cache", [(title(*case), write_and_die, case) for case in SETTINGS])


@test()
def dirty_age_of_a_tuning_guide_delays_no_write(t):
    """librbd ignores the setting with its default policy."""
    make(t, "a", MIB)
    data = some_bytes(200 * BLOCK)
    with Served(t, conf=plain(t).with_settings(t.path("conf"), rbd_cache_max_dirty_age=1000)) as client:
        client.write(0, bytes(BLOCK))
        client.flush()
        for offset in range(0, len(data), BLOCK):
            client.write(offset, data[offset : offset + BLOCK])
        wait_for(lambda: exported(t)[: len(data)] == data, 20, "the writes", LONG_PAUSE)
        check("needs rbd_cache_policy=writeback" in client.daemon.output(), client.daemon.output())


@test()
def memory_of_cached_writes_is_bounded_and_given_back(t):
    size, piece = 256 * MIB, bytes([1]) * (256 << 10)
    make(t, "a", size)
    # glibc keeps up to 16 MiB at the top of a thread's arena, whatever the driver does, unless this limit is
    # fixed.
    with Served(
        t, cell=t.cell.behind("env", f"MALLOC_TRIM_THRESHOLD_={MIB}", f"MALLOC_MMAP_THRESHOLD_={32 * MIB}")
    ) as client:

        def memory(kind):
            return client.daemon.memory(kind) << 10

        client.write(0, piece)
        client.flush()
        before = memory("VmRSS")
        for offset in range(0, size, len(piece)):
            client.write(offset, piece)
        peak = memory("VmHWM")
        # The cache has 24 MiB, and librados has a copy of what is in flight.
        check(peak < before + 80 * MIB, f"{(peak - before) / MIB:.0f} MiB more than before")
        wait_for(lambda: memory("VmRSS") < before + 8 * MIB, 30, "the memory coming back")
        t.note(
            f"MiB before {before / MIB:.0f}, at most {peak / MIB:.0f}, afterwards {memory('VmRSS') / MIB:.0f}"
        )


@test(alone=True)
def sequential_writes_take_at_most_half_the_operations_of_librbd(t):
    def operations(name, cell):
        make(t, name, 32 * MIB)
        before = plain(t).counters(0)["op_w"]
        # Both drivers cache only after a flush.
        image = url(t, name, rbd_cache_writethrough_until_flush="false")
        done = cell.run("qemu-img", "bench", "-w", "-t", "writeback", "-c", "8192", image, cwd=t.work)
        check(done.status == 0, done)
        return plain(t).counters(0)["op_w"] - before

    ours, theirs = operations("a", t.cell), operations("c", c_cell(t))
    check(2 * ours <= theirs, f"{ours} operations, and {theirs} with the C driver")
