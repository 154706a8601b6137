# SPDX-License-Identifier: GPL-2.0-or-later
"""`qemu-block-rs top` has the figures of QEMU, and costs little. test_causes.py has the causes."""

import json
import os
import signal
import timeit

from lib import top
from lib.harness import check, check_equal, check_latency, test, wait_for
from lib.load import Load
from lib.nbd import READ, Client
from lib.qmp import Daemon, Machine, has_qtest
from lib.rbd import MIB, Served, make, node, plain, some_bytes, spec

SIZE = 64 * MIB


def filled(t, ceph, name="a"):
    """An image of 64 objects."""
    ceph.load(spec(t, name), some_bytes(MIB) * (SIZE // MIB), "--object-size", "1M")


@test(alone=True)
def busy_disk_on_a_healthy_cluster_has_no_cause_and_no_look_up(t):
    filled(t, plain(t))
    with Served(t, cache={"direct": True}) as client:
        with Load(client, SIZE):
            wait_for(
                lambda: top.disks(client.daemon.pid)["r"]["total"]["requests"]["read"]["count"] > 3000,
                60,
                "the load",
                pause=1,
            )
        disk = top.disks(client.daemon.pid)["r"]
    check_latency((disk["cause"], disk["slow_operations"]) == (None, []), disk)


@test(core=True)
def figures_agree_with_query_blockstats_in_a_vm_with_seccomp(t):
    t.needs_native_qemu("there is no seccomp")
    make(t)
    sandbox = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"
    has_sandbox = t.cell.suite is not None
    with Machine(
        t.cell,
        t.work,
        "-name",
        f"guest={t.id},debug-threads=on",
        *(("-sandbox", sandbox) if has_sandbox else ()),
        "-drive",
        f"if=none,id=d,node-name=r,driver=rbd,pool=rbd,image={t.image('a')},conf={plain(t).conf},cache=none",
    ) as vm:
        # Only the asynchronous commands are counted by QEMU.
        for request in ("aio_write -q 0 1M", "aio_read -q 0 512k") * 50:
            vm.io("d", request)
        vm.io("d", "aio_flush")
        theirs, ours = (
            vm.command("query-blockstats")[0]["stats"],
            json.loads(top.command("disk", "--json", f"{t.id}/r"))["total"]["requests"],
        )
    for operation, short in (("read", "rd"), ("write", "wr")):
        check_equal(
            (ours[operation]["count"], ours[operation]["bytes"]),
            (theirs[f"{short}_operations"], theirs[f"{short}_bytes"]),
        )
        # With the accelerator qtest, QEMU counts 1 ms for every request.
        if has_qtest(t.cell):
            continue
        ratio = ours[operation]["seconds"] * 1e9 / theirs[f"{short}_total_time_ns"]
        t.note(f"{operation}: {ratio:.3f} times QEMU's latency")
        check_latency(0.9 <= ratio <= 1, f"{operation}: {ratio} times QEMU's latency")


@test(alone=True)
def stall_is_shown_while_the_process_is_stopped_and_its_line_names_the_osd(t):
    ceph = plain(t)
    make(t)
    conf = ceph.with_settings(t.path("ceph.conf"), osd_op_complaint_time=4)
    with Served(t, conf=conf) as client:
        ceph.stop_osds()
        try:
            client.submit(READ, 0, 4096)
            wait_for(lambda: ", on osd.0" in client.daemon.output(), 30, "the line about the stall")
            os.kill(client.daemon.pid, signal.SIGSTOP)
            disk = top.disks(client.daemon.pid)["r"]
        finally:
            os.kill(client.daemon.pid, signal.SIGCONT)
            ceph.cont_osds()
        client.receive()
    check(
        disk["in_flight"]["count"] == 1
        and disk["in_flight"]["oldest_seconds"] >= 4
        and disk["slow_operations"][0]["osds"] == [0],
        disk,
    )


@test(alone=True)
def look_up_while_the_monitors_are_away_delays_no_request_and_no_quit(t):
    ceph = plain(t)
    make(t)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node(t))
        with Client(t.work, daemon.export("r"), "r") as client:
            ceph.stop_mon()
            try:
                ceph.stop_osds()
                try:
                    client.submit(READ, 0, 4096)
                    wait_for(lambda: "qbr-rbd-lookup" in daemon.threads(), 30, "the look-up")
                finally:
                    ceph.cont_osds()
                client.receive()
                client.write(0, b"x" * 4096)
                check_equal(daemon.quit(10), 0)
            finally:
                ceph.cont_mon()


@test(alone=True)
def top_with_100_disks_takes_less_than_a_second_of_cpu_time(t):
    """Other steps of the check share the CPUs, so the elapsed time says little."""

    def cpu_time():
        return os.times().children_user + os.times().children_system

    make(t)
    with Daemon(t.cell, t.work) as daemon:
        for number in range(100):
            daemon.add(node(t, node=f"r{number}", **{"read-only": True}))
        lines = top.command("top").splitlines()
        seconds = min(timeit.repeat(lambda: top.command("top"), timer=cpu_time, number=1, repeat=5))
    check_equal(sum(line.startswith(f"{daemon.pid}/r") for line in lines), 100)
    t.note(f"{seconds:.2f} s")
    check(0 < seconds < 1, f"{seconds} s")
