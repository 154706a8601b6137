# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole jobs: their results, their round trips beside QEMU's driver, a failed last write, and outages."""

import concurrent.futures
import contextlib
import os
import signal

from lib import guests, jobs
from lib.costs import operations, traffic
from lib.harness import cases, check, check_equal, test, wait_for
from lib.nbd import Client
from lib.qmp import Daemon
from lib.rbd import MIB, POOL, Served, c_cell, fill, make, node, plain, some_bytes, spec, url
from lib.rbd_lock import DEFAULT

from .test_cut_off import configure

TIB = 1 << 40
# A loaded host makes concurrent requests look like a chain, which a greater distance prevents.
ROUND_TRIP = 0.05
# The round trips of QEMU's driver, divided by ours.
GAINS = {"convert-in": 2.5, "convert-in-existing": 2.5, "dd-in": 3}
GAINS |= {"convert-in-direct": 2.5, "stream-out": 2}
GAINS |= {"compare": 2, "convert-out-compressed": 1, "dd-out": 1}


def new_run(t, cell, round_trip=0):
    return jobs.Run(jobs.Pool(plain(t), POOL), cell, c_cell(t), t.path("disk"), round_trip)


def is_right(t, job):
    jobs.draw(t.path("disk"), "aged-small", job)
    new_run(t, t.cell).cost(jobs.JOBS[job])


def is_quick(t, job):
    jobs.draw(t.path("disk"), "aged-small", job)
    theirs, ours = (new_run(t, cell, ROUND_TRIP).cost(jobs.JOBS[job]).rounds for cell in (c_cell(t), t.cell))
    check(theirs >= GAINS[job] * ours, f"{ours} round trips, and {theirs} with the C driver")


def guest_is_quick(t, name, disk):
    jobs.draw(t.path("disk"), disk, name, guests.DISKS)
    job, _ = guests.GUESTS[name]
    # An unoptimised build takes long to fill its cache.
    theirs, ours = (new_run(t, cell, 8 * ROUND_TRIP).cost(job).rounds for cell in (c_cell(t), t.cell))
    check(ours <= 1.5 * theirs, f"{ours} round trips, and {theirs} with the C driver")


def survives(t, job):
    """All OSDs stall after 2 MiB, and one of them dies with the requests that it has."""
    jobs.draw(t.path("disk"), "ext4-small", job)
    ceph = t.clusters.killable()
    run = jobs.Run(jobs.Pool(ceph, POOL), t.cell, c_cell(t), t.path("disk"), 0.005)
    pids = [ceph.osd_pid(osd) for osd in range(ceph.osds)]

    def outage():
        wait_for(lambda: run.moved() > 2 * MIB, 120, "the middle of the job", 0.001)
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            ceph.kill_osd(0)
            moved = run.moved()
            ceph.start_osd(0)
        finally:
            ceph.cont_osds()
        return moved

    with concurrent.futures.ThreadPoolExecutor() as pool:
        before = pool.submit(outage)
        moved = run.cost(jobs.JOBS[job]).bytes
    check(0 < before.result() < moved, f"the outage came after {before.result()} of {moved} bytes")
    ceph.wait_clean()


def fails(t, job):
    """The OSDs refuse to make an object longer than 3 MiB, which only the last MiB of data needs."""
    jobs.draw_short(t.path("disk"), job)
    with contextlib.ExitStack() as stack:
        ceph = plain(t)
        configure(stack, ceph, "osd", "osd_max_object_size", 3 * MIB)
        limit = {"osd_max_object_size": str(3 * MIB)}
        wait_for(lambda: ceph.command("config get", 0, var=next(iter(limit))) == limit, 60, "the OSD's limit")
        new_run(t, t.cell).check_fails(jobs.JOBS[job])


def export_fails(t, job):
    jobs.draw_short(t.path("disk"), job)
    new_run(t, t.cell).check_export_fails(jobs.JOBS[job])


cases("rbd/jobs", [(f"{job} copies each byte", is_right, job) for job in jobs.JOBS])
cases("rbd/jobs", [(f"{job} takes a fraction of the round trips of librbd", is_quick, job) for job in GAINS])
cases("rbd/jobs", [(f"{job} fails if its last write does", fails, job) for job in jobs.IMPORTS], alone=True)
cases("rbd/jobs", [(f"{job} fails if its last write does", export_fails, job) for job in jobs.EXPORTS])
cases(
    "rbd/jobs",
    [(f"{job} survives an outage in its middle", survives, job) for job in jobs.IMPORTS | jobs.EXPORTS],
    alone=True,
)
cases(
    "rbd/jobs",
    [
        (f"{name} takes about the round trips of librbd", guest_is_quick, name, disk)
        for name, disk in (("fstrim-writeback", "ext4-small"), ("first-writes-writeback", "empty"))
    ],
    alone=True,
)


@test(alone=True)
def convert_caches_unless_it_is_synchronous(t):
    """The source has 64 extents, and the target's object merges those that are cached."""
    with open(t.path("disk"), "wb") as disk:
        disk.write((b"d" * 16384 + bytes(16384)) * 64)

    def writes(mode):
        make(t, mode, 2 * MIB)
        before = plain(t).counters(0)["op_w"]
        t.img("convert", "-n", "--target-is-zero", "-t", mode, "-f", "raw", t.path("disk"), url(t, mode))
        return plain(t).counters(0)["op_w"] - before

    cached, synchronous = writes("none"), writes("directsync")
    check(cached < 64 <= synchronous, f"{cached} and {synchronous} writes")


@test(alone=True)
def convert_creates_and_opens_its_target_with_one_connection(t):
    """A connection takes 18 round trips, and the creation itself about 9."""
    jobs.draw_short(t.path("disk"), 0)
    new, existing = (
        new_run(t, t.cell, ROUND_TRIP).cost(jobs.JOBS[job]).rounds
        for job in ("convert-in", "convert-in-existing")
    )
    t.note(f"{new} round trips, and {existing} to an existing image")
    check(new < existing + 18, f"{new} round trips, and {existing} to an existing image")


def backup(t, cell, name, target):
    with Daemon(cell, t.work) as daemon:
        daemon.add(node(t, name))
        daemon.add(jobs.Run.file(target, "target"))
        jobs.block_job(daemon, "blockdev-backup", device="r", target="target", sync="full")
        check_equal(daemon.quit(), 0)


def convert(t, cell, name, target):
    done = cell.run("qemu-img", "convert", "-f", "raw", url(t, name), target, cwd=t.work)
    check(done.status == 0, done)


def copies_after_a_kill(t, copy, size):
    ceph = plain(t)

    def cost(name, cell):
        make(t, name, size, wanted=DEFAULT)
        with Daemon(t.cell, t.work) as vm:
            vm.add(node(t, name, cache={"direct": True}))
            with Client(t.work, vm.export("r"), "r") as client:
                client.write(size // 2, b"d")
                vm.kill()
        (lock,) = ceph.rbd_json("lock", "ls", spec(t, name))
        wait_for(lambda: not ceph.rbd_json("status", spec(t, name))["watchers"], 60, "its watch's end", 2)
        with open(t.path(name), "w+b") as target:
            target.truncate(size)
            before = operations(ceph)
            copy(t, cell, name, target.name)
            count = operations(ceph) - before
            check_equal(os.pread(target.fileno(), 2, size // 2), b"d\0")
        check(
            cell is not t.cell or ceph.rbd_json("lock", "ls", spec(t, name)) == [lock], "the lock is broken"
        )
        return count

    theirs, ours = cost("c", c_cell(t)), cost("a", t.cell)
    t.note(f"{ours} operations, and {theirs} with the C driver")
    check(ours <= 2 * theirs, f"{ours} operations, and {theirs} with the C driver")


cases(
    "rbd/jobs",
    [
        (
            f"{copy.__name__} of a killed vm skips its holes, and leaves its lock",
            copies_after_a_kill,
            copy,
            size,
        )
        for copy, size in ((backup, jobs.GIB), (convert, TIB))
    ],
    alone=True,
)


@test(alone=True)
def status_beside_a_vm_moves_the_map_once(t):
    def moved(size):
        name = f"size{size}"
        make(t, name, size, wanted=DEFAULT)
        with Served(t, name) as vm:
            for extent in range(1, 65):
                vm.write(extent * size // 128, b"d")
            vm.flush()
            before = traffic(plain(t))
            done = t.cell.run("qemu-img", "map", "-U", "-f", "raw", url(t, name), cwd=t.work)
            check_equal((done.status, len(done.out.splitlines())), (0, 65))
            # The map has two bits for each 4 MiB.
            return (traffic(plain(t)) - before).total() - size // (16 * MIB)

    small, large = moved(TIB), moved(10 * TIB)
    check(large < 1.1 * small, f"{small} and {large} bytes beside one map")


@test(alone=True)
def memory_of_a_backup_is_given_back(t):
    """We may keep 10 MiB more than the C driver. That one keeps 3 to 48 MiB, by chance, so it counts as 0."""
    make(t, "a", 256 * MIB, wanted=DEFAULT)
    fill(t, some_bytes(MIB) * 256)
    with open(t.path("backup"), "wb") as target, Daemon(t.cell, t.work) as daemon:
        target.truncate(256 * MIB)
        daemon.add(node(t))
        daemon.add(jobs.Run.file(target.name, "target"))
        before = daemon.resident()
        jobs.block_job(daemon, "blockdev-backup", device="r", target="target", sync="full")
        wait_for(lambda: daemon.resident() - before <= 10 * 1024, 30, "the end of the growth")
        t.note(f"{(daemon.resident() - before) / 1024:.1f} MiB stay")
        check_equal(daemon.quit(), 0)
