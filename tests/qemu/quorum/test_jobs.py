# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole jobs on members: their round trips and bytes, and their results after errors and outages."""

import os
import shutil

from lib import jobs, quorum_jobs
from lib.harness import Skip, cases, check, test, wait_for
from lib.jobs import MIB
from lib.nbd import Client
from lib.qmp import Daemon
from lib.quorum import is_self, need_c_driver
from lib.quorum_jobs import JOBS, Run, begin_resync, get, put, raw_on, wait_until_in_sync

SEED = 1


def cost(t, job, is_ours=True):
    """Run.cost() compares the children."""
    t.needs_native_qemu("no library can be preloaded")
    need_c_driver(t)
    if is_self() or not t.cell.suite:
        raise Skip("the jobs need Debian's programs, and our driver")
    with Run(t, is_ours, 0.001, SEED) as run:
        return run.cost(job)


@test(core=True)
def burst_of_scattered_writes_takes_few_round_trips_for_its_marks(t):
    found = cost(t, quorum_jobs.scattered_writes(500))
    check(found.rounds < 650, found)


def upkeep_moves_only_data(t, name, copies):
    found = cost(t, JOBS[name])
    check(found.bytes < (copies * 16 + 8) * MIB and found.allocated < 18 * MIB, found)


cases(
    "quorum/jobs",
    [
        ("new member of a thin disk gets only its data", upkeep_moves_only_data, "new-member-thin-small", 4),
        ("scrub of a thin disk reads only its data", upkeep_moves_only_data, "scrub-thin-small", 3),
    ],
    core=True,
)


@test(core=True)
def set_gets_thin_again_after_fstrim(t):
    found = cost(t, JOBS["fstrim-ext4-small"])
    check(found.allocated < 36 * MIB, found)


@test(core=True)
def reads_do_not_wait_for_a_slow_child_whose_corrupt_sector_is_repaired(t):
    found = cost(t, quorum_jobs.reads_beside_a_slow_child(500))
    check(found.rounds < 250, found)


@test()
def deletion_of_a_snapshot_waits_only_briefly_for_the_discards_of_all_its_fragments(t):
    """Each fragment takes two round trips. Before QEMU 10.1 only the qcow2 node is drained."""

    def fragmented(path, size, _):
        image = t.path("fragmented")
        t.img("create", "-f", "qcow2", "-o", "cluster_size=4096", image, "4M")
        t.ok("qemu-io", "-c", "write -q -P 1 0 4M", image)
        t.img("snapshot", "-c", "s", image)
        t.ok("qemu-io", "-t", "unsafe", *(f"-cwrite -q -P 2 {at}k 4k" for at in range(0, 4096, 8)), image)
        shutil.copyfile(image, path)
        os.truncate(path, size)

    def job(run):
        run.create(16 * MIB, fragmented)
        run.round_trip = 0.02
        with Daemon(run.cell, t.work, variables=run.variables()) as daemon:
            children = [child.node | {"discard": "unmap"} for child in run.children]
            daemon.add(run.node() | {"discard": "unmap", "children": children})
            daemon.add({"driver": "qcow2", "node-name": "top", "file": "q", "discard": "unmap"})
            before = quorum_jobs.allocated(run.children[0])
            with run.counted():
                daemon.raw("blockdev-snapshot-delete-internal-sync", {"device": "top", "name": "s"})
            check(daemon.quit() == 0, daemon.output())
        check(quorum_jobs.allocated(run.children[0]) < before, "nothing was freed")
        with open(run.children[0].path, "rb") as member, open(run.expected, "wb") as expected:
            expected.write(member.read()[run.offset :])

    found = cost(t, job)
    check(found.rounds < 300, found)


@test()
def vote_after_a_crash_in_a_burst_skips_the_holes_of_its_wide_marks(t):
    def job(run):
        run.create(100 << 30)
        daemon = run.daemon()
        with Client(t.work, daemon.export("q"), "q") as guest, open(run.expected, "r+b") as expected:
            for offset in range(0, 100 << 30, 2 << 30):
                guest.write(offset, b"d" * 4096)
                os.pwrite(expected.fileno(), b"d" * 4096, offset)
            daemon.kill()
        # The last write has not reached this member.
        with open(run.children[1].path, "r+b") as file:
            os.pwrite(file.fileno(), bytes(4096), run.offset + offset)
        with run.counted():
            wait_until_in_sync(run.daemon())

    found = cost(t, job)
    check(found.bytes < 64 * MIB, found)


def outage_in_a_resync(t, victim):
    def job(run):
        run.create(256 * MIB, jobs.aged)
        daemon, new = run.daemon(), run.add_child()
        daemon.add(new.node)
        put(daemon, "resync-speed", 16 * MIB)
        begin_resync(daemon, new)
        wait_for(lambda: get(daemon, "children")[3]["copied-bytes"], 60, "the resync")
        run.servers[victim].kill()
        put(daemon, "resync-speed", 0)
        wait_for(lambda: get(daemon, "children")[victim]["state"] == "failed", 60, "the failure")
        run.servers[victim].start()
        wait_until_in_sync(daemon)

    found = cost(t, job)
    check(found.allocated < 16 * MIB, found)


def outage_in_a_burst(t, is_discard):
    """One server is down for the middle of the requests, and another one for the last."""

    def job(run):
        run.create(64 * MIB if is_discard else 100 << 30, jobs.dense if is_discard else None)
        daemon, step = run.daemon(), os.path.getsize(run.expected) // 64
        data = bytes(step) if is_discard else b"d" * 4096
        with Client(t.work, daemon.export("q"), "q") as guest, open(run.expected, "r+b") as expected:
            for number in range(64):
                if number == 20:
                    run.servers[0].kill()
                elif number == 40:
                    run.servers[0].start()
                elif number == 63:
                    wait_until_in_sync(daemon)
                    run.servers[1].kill()
                if is_discard:
                    guest.trim(number * step, step)
                else:
                    guest.write(number * step, data)
                os.pwrite(expected.fileno(), data, number * step)
            guest.flush()
            run.servers[1].start()
            wait_until_in_sync(daemon)

    found = cost(t, job)
    check(found.allocated < 2 * MIB, found)


cases(
    "quorum/jobs",
    [
        ("resync of a thin disk outlasts an outage of a source", outage_in_a_resync, 0),
        ("resync of a thin disk outlasts an outage of its target", outage_in_a_resync, 3),
        ("members are equal after outages in a burst", outage_in_a_burst, False),
        ("members are equal after outages in an fstrim", outage_in_a_burst, True),
    ],
)


def import_with_an_error_in_its_last_write(t, failing):
    """On one member the job succeeds, and on two it fails. The next open makes the members equal."""

    def job(run):
        run.create(3 * MIB + (64 << 10))
        jobs.draw_short(run.expected, SEED)
        node = run.node()
        rule = {"event": "none", "iotype": "write", "sector": (run.offset + 3 * MIB) // 512}
        for index in range(failing):
            node["children"][index] = {
                "driver": "blkdebug",
                "image": node["children"][index],
                "inject-error": [rule],
            }
        words = "convert", "-n", "-f", "raw", run.expected
        done = run.cell.run("qemu-img", *words, raw_on(node), cwd=t.work)
        check((done.status, "error while writing" in done.err) == (failing > 1,) * 2, done)
        if done.status:
            run.program("qemu-img", *words, raw_on(run.node()))
        wait_until_in_sync(run.daemon())

    cost(t, job)


cases(
    "quorum/jobs",
    [
        ("import succeeds if its last write fails on one member", import_with_an_error_in_its_last_write, 1),
        ("import fails if its last write fails on two members", import_with_an_error_in_its_last_write, 2),
    ],
)
