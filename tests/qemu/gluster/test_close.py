# SPDX-License-Identifier: GPL-2.0-or-later
"""Closing: no program waits for the library to wind down, exit meanwhile is clean, and nothing piles up."""

import signal
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from lib.harness import LONG_PAUSE, check, check_latency, test, wait_for
from lib.qmp import Daemon, QmpError

LIMIT = 0.5
END_THREAD = "qbr-gluster-end"


def median_time(t, *args):
    times = []
    for _ in range(5):
        times.append(t.img(*args).seconds)
    return statistics.median(times)


@test(core=True, alone=True)
def info_create_and_convert_take_less_than_half_a_second(t):
    t.img("create", "-q", "-f", "raw", t.url(), "8M")
    local = t.path("local")
    t.img("create", "-q", "-f", "raw", local, "8M")
    t.io(local, "write -P 1 0 4M")
    times = {
        "create": median_time(t, "create", "-q", "-f", "raw", t.url("b.img"), "8M"),
        "info": median_time(t, "info", t.url()),
        "convert to": median_time(t, "convert", "-f", "raw", "-O", "raw", local, t.url("b.img")),
        "convert from": median_time(t, "convert", "-f", "raw", "-O", "raw", t.url("b.img"), t.path("back")),
        "resize": median_time(t, "resize", "-q", "-f", "raw", "--shrink", t.url(), "4M"),
    }
    t.note("median seconds, ours: " + ", ".join(f"{name} {seconds:.3f}" for name, seconds in times.items()))
    check_latency(max(times.values()) < LIMIT, times)


@test(alone=True)
def c_driver_takes_longer(t):
    t.img("create", "-q", "-f", "raw", t.url(), "8M")
    with ThreadPoolExecutor(2) as pool:
        create = pool.submit(
            t.stock.run, "qemu-img", "create", "-q", "-f", "raw", t.url("c.img"), "8M", cwd=t.work
        )
        info = pool.submit(t.stock.run, "qemu-img", "info", t.url(), cwd=t.work)
    ours = t.img("info", t.url()).seconds
    # The C driver's program was once seen to crash while the library of Gluster 11.1 ended: worth a note, and
    # no failure of ours.
    for done in (create.result(), info.result()):
        check(done.status in (0, -signal.SIGSEGV), done)
        if done.status:
            t.note(f"the C driver's program crashed: {' '.join(done.argv)}")
    t.note(
        f"seconds, C driver: create {create.result().seconds:.2f}, info {info.result().seconds:.2f}; ours: "
        f"info {ours:.3f}"
    )
    check(ours < info.result().seconds, "the C driver is faster")


@test(core=True, alone=True)
def two_hundred_runs_of_info_end_cleanly(t):
    t.img("create", "-q", "-f", "raw", t.url(), "8M")

    def once(_):
        return t.cell.run("qemu-img", "info", t.url(), cwd=t.work)

    with ThreadPoolExecutor(2) as pool:
        runs = list(pool.map(once, range(200)))
    bad = [run for run in runs if run.status or run.err]
    check(not bad, f"{len(bad)} of {len(runs)}, the first one: {bad[:1] and bad[0]}")
    times = [run.seconds for run in runs]
    t.note(
        f"{len(runs)} runs, two at a time: median {statistics.median(times):.3f} s, slowest "
        f"{max(times):.3f} s"
    )
    check_latency(max(times) < 2, f"slowest run: {max(times):.2f} s")


@test(alone=True)
def fifty_runs_that_write_end_cleanly_and_durably(t):
    t.img("create", "-q", "-f", "raw", t.url(), "8M")
    for number in range(50):
        t.io(t.url(), f"write -q -P {number + 1} {number * 65536} 64k")
    data = t.gluster_bytes()
    for number in range(50):
        check(data[number * 65536 : (number + 1) * 65536] == bytes([number + 1]) * 65536, f"run {number}")


@test(alone=True)
def runs_that_fail_to_connect_end_cleanly(t):
    def once(number):
        return t.cell.run("qemu-img", "info", f"gluster://127.0.0.1:1/vol/{number}", cwd=t.work)

    with ThreadPoolExecutor(2) as pool:
        runs = list(pool.map(once, range(30)))
    check(all(run.status == 1 for run in runs), [run for run in runs if run.status != 1][:1])


def quits_while_the_library_ends(t):
    """Exit status, output, and whether the library was still at it when the daemon was told to quit."""
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node())
        daemon.remove()
        wait_for(lambda: END_THREAD in daemon.threads(), 10, "the thread that ends the library")
        # It sleeps for a while in case the connection is wanted again, and then wakes up to end it, which
        # takes seconds.
        same, before = 0, None
        while same < 5:
            now = daemon.switches(END_THREAD)
            same, before = (same + 1 if now == before else 0), now
            time.sleep(0.1)
        wait_for(
            lambda: daemon.switches(END_THREAD) != before or before is None, 60, "the end of the connection"
        )
        is_ending = END_THREAD in daemon.threads()
        # That thread goes behind all others of the machine, and the process is there until it has gone, too.
        return daemon.quit(300), daemon.output(), is_ending


@test(alone=True)
def daemons_that_quit_while_the_library_ends_exit_cleanly(t):
    t.img("create", "-q", "-f", "raw", t.url(), "1M")
    with ThreadPoolExecutor(10) as pool:
        ends = list(pool.map(lambda _: quits_while_the_library_ends(t), range(30)))
    bad = [end for end in ends if end[:2] != (0, "")]
    check(not bad, f"{len(bad)} of {len(ends)}: {bad[:2]}")
    met = sum(end[2] for end in ends)
    t.note(f"{len(ends)} daemons, {met} of them while the library was ending")
    check(met >= len(ends) // 2, "on a machine this slow most of them came too late")


@test(alone=True)
def daemons_that_quit_after_a_failed_connection_exit_cleanly(t):
    def once(_):
        with Daemon(t.cell, t.work) as daemon:
            try:
                daemon.add({**t.node(), "server": [{"type": "inet", "host": "127.0.0.1", "port": "1"}]})
            except QmpError:
                pass
            return daemon.quit(), daemon.output()

    with ThreadPoolExecutor(4) as pool:
        ends = list(pool.map(once, range(40)))
    bad = [end for end in ends if end[0] != 0]
    check(not bad, f"{len(bad)} of {len(ends)}: {bad[:2]}")


def usage(daemon):
    return len(daemon.threads()), daemon.descriptors(), daemon.resident()


@test(alone=True)
def thousand_opens_and_closes_leave_threads_descriptors_and_memory_flat(t):
    t.img("create", "-q", "-f", "raw", t.url(), "1M")
    with Daemon(t.cell, t.work) as daemon:
        samples = []
        for number in range(1, 1001):
            daemon.add(t.node())
            daemon.remove()
            if number in (100, 400, 700, 1000):
                samples.append(usage(daemon))
        t.note(f"threads, descriptors, KiB resident after 100, 400, 700, 1000: {samples}")
        first, last = samples[0], samples[-1]
        check(last[0] <= first[0] + 1 and last[1] <= first[1] + 1, samples)
        check(last[2] - first[2] < 4096, samples)
        check(daemon.quit() == 0, daemon.output())


@test(alone=True)
def many_different_connections_leave_threads_descriptors_and_memory_flat(t):
    t.img("create", "-q", "-f", "raw", t.url(), "1M")
    with Daemon(t.cell, t.work) as daemon:
        samples = []
        for turn in range(3):
            for level in range(6):
                daemon.add(t.node(debug=level))
                daemon.remove()
            wait_for(lambda: END_THREAD not in daemon.threads(), 90, "the end of all connections", LONG_PAUSE)
            samples.append(usage(daemon))
        t.note(f"threads, descriptors, KiB resident after each turn of six connections: {samples}")
        check(samples[2][0] <= samples[0][0] and samples[2][1] <= samples[0][1], samples)
        # The library keeps 1 MiB or more of every connection that it ended: a bare loop of init and fini
        # grows by 5 to 9 MiB in such a turn.
        check(samples[2][2] - samples[1][2] < 6 * 2048, samples)
        check(daemon.quit() == 0, daemon.output())


@test()
def node_can_be_added_again_after_its_connection_ended(t):
    t.img("create", "-q", "-f", "raw", t.url(), "1M")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node())
        daemon.remove()
        wait_for(lambda: END_THREAD not in daemon.threads(), 60, "the end of the connection")
        daemon.add(t.node())
        check(daemon.quit() == 0, daemon.output())
