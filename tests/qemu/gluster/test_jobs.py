# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole jobs: their results, their round trips beside QEMU's driver, and a failure of their last write."""

import contextlib
import os

from lib import jobs
from lib.harness import cases, check, check_equal, test
from lib.jobs import KIB
from lib.qmp import Daemon

from .test_writes import small_volume

# A loaded host makes concurrent requests look like a chain, which a greater distance prevents.
ROUND_TRIP = 0.02
# The round trips of QEMU's driver, divided by ours.
GAINS = {
    "convert-in": 4,
    "backup-out": 3,
    "convert-out": 2.5,
    "measure": 2.5,
    "mirror-in": 0.9,
    "backup-in": 0.9,
}


def new_run(t, cell, gluster, volume, round_trip=0):
    return jobs.Run(jobs.Volume(gluster, volume, t.cell), cell, t.cell, t.path("disk"), round_trip)


def is_right(t, job):
    jobs.draw(t.path("disk"), "aged-small", job)
    new_run(t, t.cell, t.gluster, "plain").cost(jobs.JOBS[job])


def is_quick(t, job):
    jobs.draw(t.path("disk"), "aged-small", job)
    # Beside a peer that is as quick, a few false round trips decide.
    round_trip = ROUND_TRIP if GAINS[job] > 1 else 7 * ROUND_TRIP
    costs = (
        new_run(t, cell, t.gluster, "replica3", round_trip).cost(jobs.JOBS[job])
        for cell in (t.cell, t.stock, t.stock, t.stock)
    )
    ours = next(costs)
    # A read that ends during a seek can make the C driver read the holes too, which is another job.
    theirs = next((cost for cost in costs if cost.bytes < ours.bytes + 100 * jobs.MIB), None)
    check(theirs, "the C driver has read the holes three times")
    t.note(f"{ours.rounds} round trips, and {theirs.rounds} with the C driver")
    check(theirs.rounds >= GAINS[job] * ours.rounds, f"{ours}, and {theirs} with the C driver")
    if job in jobs.IMPORTS:
        check(ours.allocated <= 1.2 * os.stat(t.path("disk")).st_blocks * 512, ours)


def fails(t, job):
    """The brick lacks 32 KiB of the space that the job needs."""
    jobs.draw_short(t.path("disk"), job)
    with small_volume(t) as (small, filler):
        needed = new_run(t, t.cell, small, "tiny").cost(jobs.JOBS[job]).allocated
        with open(filler, "wb", buffering=0) as file:
            with contextlib.suppress(OSError):
                while True:
                    file.write(b"f" * 4096)
            file.truncate(file.tell() - needed + 32 * KIB)
        new_run(t, t.cell, small, "tiny").check_fails(jobs.JOBS[job])


def export_fails(t, job):
    jobs.draw_short(t.path("disk"), job)
    new_run(t, t.cell, t.gluster, "plain").check_export_fails(jobs.JOBS[job])


cases("gluster/jobs", [(f"{job} copies each byte", is_right, job) for job in jobs.JOBS])
cases("gluster/jobs", [(f"{job} takes a fraction of the round trips", is_quick, job) for job in GAINS])
cases(
    "gluster/jobs", [(f"{job} fails if its last write does", fails, job) for job in jobs.IMPORTS], alone=True
)
cases("gluster/jobs", [(f"{job} fails if its last write does", export_fails, job) for job in jobs.EXPORTS])


@test()
def backup_has_what_another_client_wrote_into_a_hole_that_the_last_backup_found(t):
    t.img("create", "-q", "-f", "raw", t.url(), "8M")
    t.img("create", "-q", "-f", "raw", t.path("backup"), "8M")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node())
        daemon.add(jobs.Run.file(t.path("backup"), "target"))
        for number in range(1, 4):
            jobs.block_job(daemon, "blockdev-backup", device="g", target="target", sync="full")
            t.img("compare", "-U", "-f", "raw", "-F", "raw", t.url(), t.path("backup"))
            t.io(t.url(), f"write -P {number} {2 * number}M 4k")
        check_equal(daemon.quit(), 0)
