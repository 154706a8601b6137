# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole jobs: their results, their round trips beside QEMU's driver, and a failure of their last write."""

import contextlib

from lib import jobs
from lib.costs import traffic
from lib.harness import cases, check, check_equal, test, wait_for
from lib.qmp import Daemon
from lib.rbd import MIB, POOL, Served, c_cell, fill, make, node, plain, some_bytes, url
from lib.rbd_lock import DEFAULT

from .test_cut_off import configure

TIB = 1 << 40
# A loaded host makes concurrent requests look like a chain, which a greater distance prevents.
ROUND_TRIP = 0.05
# The round trips of QEMU's driver, divided by ours.
GAINS = {"convert-in": 2.5, "convert-in-existing": 2.5, "dd-in": 3}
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
