# SPDX-License-Identifier: GPL-2.0-or-later
"""Guests need a fraction of the round trips of QEMU's driver, and the shortcuts keep their promises."""

import contextlib
import os
import re
import subprocess
from pathlib import Path

from lib import jobs
from lib.guests import DEVICE, DISKS, GUESTS
from lib.harness import NO_CELL, Skip, cases, check, check_equal, test, wait_for

from .machines import Vm, usual_volume
from .test_jobs import ROUND_TRIP, new_run
from .test_reboots import Volume
from .test_returns import VIRT, configure, with_translator

VOLUMES = {"a default volume": {}, "virt": VIRT | {"features.shard-block-size": "16MB"}}
# The round trips of QEMU's driver, divided by ours.
GAINS = {"cat": 4, "fstrim": 2, "fua": 1.8}
# On a loaded host, the bricks take several times ROUND_TRIP for a burst of requests.
FAR = 4 * ROUND_TRIP


def is_quick(t, name, kind, gain):
    job, (disk, *_) = GUESTS[name]
    jobs.draw(t.path("disk"), disk, name, DISKS)
    with Volume(t, "replica3") as volume:
        if VOLUMES[kind]:
            configure(t, volume, VOLUMES[kind])
        cells = with_translator(t), t.stock
        ours, theirs = (new_run(t, cell, t.gluster, volume.name, FAR).cost(job) for cell in cells)
    t.note(f"{ours.rounds} round trips, and {theirs.rounds} with the C driver")
    check(theirs.rounds >= gain * ours.rounds, f"{ours}, and {theirs} with the C driver")


def rows(kind, gains):
    return [
        (f"{name} on {kind} takes a fraction of the round trips", is_quick, name, kind, gain)
        for name, gain in gains.items()
    ]


cases("gluster/guests", rows("virt", GAINS | {"first-writes": 1.3}), alone=True)
cases("gluster/guests", rows("a default volume", GAINS), alone=True, only_in=NO_CELL)


@contextlib.contextmanager
def traced(pid, log, *expressions, only=()):
    options = [word for expression in (*expressions, "signal=none") for word in ("-e", expression)]
    words = ["strace", "-f", "-o", log, *options, *only, "-p", str(pid)]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as tracer:
        try:
            if "attached" not in tracer.stderr.readline():
                raise Skip("no process can be traced here")
            yield
        finally:
            tracer.terminate()


def opened_as(pid, path):
    """A brick opens a file by another of its links."""
    return next(os.readlink(fd) for fd in Path(f"/proc/{pid}/fd").iterdir() if fd.samefile(path))


def io(vm, *commands):
    for command in commands:
        vm.guest.command("human-monitor-command", command_line=f'qemu-io -d {DEVICE} "{command}"')


@test(alone=True)
def write_with_fua_waits_for_another_that_may_get_its_error(t):
    with usual_volume(t, "virt") as volume, Vm(t, volume, "a.img", cell=with_translator(t)) as vm:
        volume.create()
        io(vm.start(), "write 5M 4k", "flush")
        log, pid = Path(t.path("calls")), t.gluster.brick_pids(volume.name)[0]
        first_shard = "-P", opened_as(pid, t.brick("a.img", volume.name, 0))
        with traced(pid, log, "trace=fsync", "inject=fsync:delay_enter=2s", only=first_shard):
            io(vm, "aio_write -f 0 4k")
            wait_for(lambda: "fsync(" in log.read_text(), 30, "the fsync", 0.01)
            io(vm, "write -f 5M 4k")
            check("= 0" in log.read_text(), "the write has ended before the fsync")


@test(alone=True)
def write_with_fua_makes_no_flush_sync_twice(t):
    with Volume(t, "replica3") as volume, Vm(t, volume, "a.img", cell=with_translator(t)) as vm:
        volume.create()
        t.gluster.cli("volume", "profile", volume.name, "start")
        io(vm.start(), "write 0 4k", "flush")
        log, pid = Path(t.path("calls")), t.gluster.brick_pids(volume.name)[0]
        before = t.gluster.operations(volume.name)["fsync"]
        with traced(pid, log, "trace=pwrite64", "inject=pwrite64:delay_enter=500ms"):
            io(vm, "aio_write -f 1M 4k")
            wait_for(lambda: "pwrite" in log.read_text(), 30, "the write", 0.01)
            io(vm, "write 0 4k", "flush")
        check_equal(t.gluster.operations(volume.name)["fsync"] - before, len(volume.bricks))


@test(alone=True)
def write_with_fua_hides_no_failure_of_an_earlier_write(t):
    """A brick syncs the whole file for it, and Linux reports a failed writeback only once."""
    with Volume(t, "replica3") as volume, Vm(t, volume, "a.img", cell=with_translator(t)) as vm:
        volume.create()
        io(vm.start(), "write -P 1 0 4k", "flush")
        files = [Path(t.brick("a.img", volume.name, brick)) for brick in volume.bricks]
        log, failing = Path(t.path("calls")), "inject=fsync:error=EIO:delay_enter=2s"
        with contextlib.ExitStack() as stack:
            for pid in t.gluster.brick_pids(volume.name):
                stack.enter_context(traced(pid, log, "trace=fsync", failing))
            io(vm, "aio_write -f 1M 4k")
            wait_for(lambda: "fsync(" in log.read_text(), 30, "the fsync", 0.01)
            io(vm, "write -P 2 0 4k", "read 0 4k")
            for file in files:
                with file.open("r+b") as stale:
                    stale.write(b"\1" * 4096)
            io(vm, "aio_flush")
        io(vm, "flush")
        check_equal([file.read_bytes()[:4096] for file in files], [b"\2" * 4096] * 3)


@test(alone=True)
def write_with_fua_that_is_refused_leaves_the_disk_readable(t):
    """A quota refuses overwrites too, so the unflushed writes could not be sent again."""
    with usual_volume(t, "virt") as volume, Vm(t, volume, "a.img", cell=with_translator(t)) as vm:
        volume.create()
        vm.start().write(0)
        vm.check_reads()
        with contextlib.ExitStack() as stack:
            for pid in t.gluster.brick_pids(volume.name):
                stack.enter_context(traced(pid, os.devnull, "trace=pwrite64", "inject=pwrite64:error=EDQUOT"))
            io(vm, "write -f 1M 4k")
            vm.check_reads()


def bricks_sync_a_write_with_fua_before_they_answer(t, settings, is_brick_down):
    """The first brick is traced. Its last call for each write has to be a sync."""
    with Volume(t, "replica3") as volume, Vm(t, volume, "a.img", cell=with_translator(t)) as vm:
        configure(t, volume, {"performance.open-behind": "off"} | settings)
        volume.create()
        # With linux-aio a brick fails unaligned buffers for O_DIRECT.
        vm.node["file"]["cache"] = {"direct": "storage.linux-aio" not in settings}
        io(vm.start(), "write 0 4k", "flush")
        log, pid = t.path("calls"), t.gluster.brick_pids(volume.name)[0]
        with traced(pid, log, "trace=fsync,fdatasync,pwrite64,pwritev,io_submit,fsetxattr,lsetxattr"):
            if is_brick_down:
                volume.kill(2)
            for offset in 8192, 5 << 20, 5 << 20:
                before = os.path.getsize(log)
                io(vm, f"write -f {offset} 4k")
                check("write failed" not in vm.guest.output(), vm.guest.output())
                wait_for(
                    lambda at=before: is_synced(log, at, is_brick_down), 0.5, f"a sync for {offset}", 0.01
                )


def is_synced(log, start, is_brick_down):
    """Whether a sync follows the data, and each record of the missing brick."""
    with open(log, encoding="ascii") as file:
        calls = re.findall(
            r"pwrite|CMD_PWRITEV|CMD_FSYNC|sync\(" + "|client-2" * is_brick_down, file.read()[start:]
        )
    return len(calls) > 1 and calls[-1] in ("sync(", "CMD_FSYNC")


cases(
    "gluster/guests",
    [
        (
            f"bricks sync a write with fua before they answer {title}",
            bricks_sync_a_write_with_fua_before_they_answer,
            *row,
        )
        for title, row in {
            "by default": ({}, False),
            "on virt": (VIRT, False),
            "with linux-aio": (VIRT | {"storage.linux-aio": "on"}, False),
            "while one is down": ({}, True),
        }.items()
    ],
    alone=True,
)
