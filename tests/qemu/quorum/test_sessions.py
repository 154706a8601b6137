# SPDX-License-Identifier: GPL-2.0-or-later
"""Two QEMUs on one set: the older session knows that it has been superseded, and harms nobody."""

import itertools
import json
import signal
from concurrent.futures import ThreadPoolExecutor

from lib.harness import cases, check, check_equal, test
from lib.nbd import WRITE, Client
from lib.qmp import Daemon, Machine, QmpError
from lib.quorum import answer, quorum_node
from .test_faults import cluster, guest_of, wait_for_message
from .test_kept import cut_power, when_connected
from .test_members import (
    HEADER,
    MIB,
    NEW,
    OLD,
    REPAIRS,
    act,
    check_healed,
    check_reads,
    members,
    nodes_of,
    qcow2_on,
    wait_until_in_sync,
    write,
)

SUPERSEDED = "another process has opened the set"


def refusal(daemon, name, value):
    try:
        daemon.command("qom-set", path="/quorum/q", property=name, value=value)
    except QmpError as error:
        return str(error)
    return ""


def old_vm_returns(t, has_lost_connections, has_new_vm_ended):
    with members(t, "abc", 2) as (old, *servers), Daemon(t.cell, t.work) as new:
        old.add(node := quorum_node(nodes_of(servers), 2, **REPAIRS))
        with guest_of(t, old) as guest:
            guest.write(0, OLD[:4096])
            old.process.send_signal(signal.SIGSTOP)
            guest.submit(WRITE, 0, data=OLD[:4096])
            cut_power(servers * has_lost_connections)
            new.add(node)
            write(t, new, NEW)
            if has_new_vm_ended:
                new.remove("q")
            old.process.send_signal(signal.SIGCONT)
            check(guest.receive()[1] != 0, "the old VM has written")
        wait_for_message(old, SUPERSEDED)
        for command in (("resync", "new:a"), ("resync", "lost:a"), ("resync", "a"), ("scrub", "repair")):
            check("another VM has opened the set" in refusal(old, *command), command)
        old.quit()
        check("new:" not in old.output(), old.output())
        if not has_new_vm_ended:
            check_reads(t, new, NEW)
            new.remove("q")
        new.add(node)
        check_healed(new, servers, NEW)


cases(
    "quorum/sessions",
    [
        (f"old VM that {what} changes nothing", old_vm_returns, *flags)
        for what, *flags in (
            ("was frozen during a failover", False, False),
            ("reconnects after a failover", True, False),
            ("reconnects after the new VM has ended", True, True),
        )
    ],
)


@test(core=True)
def qemu_whose_guest_never_runs_takes_nothing(t):
    with members(t, "abc", 2) as (daemon, *servers):
        daemon.add(node := quorum_node(nodes_of(servers), 2, **REPAIRS))
        write(t, daemon, OLD)
        t.fails(
            "qemu-system-x86_64",
            "-M",
            "none",
            "-nodefaults",
            "-display",
            "none",
            "-blockdev",
            json.dumps(node),
            "-device",
            "no-such-device",
            names=("no-such-device",),
        )
        with Machine(t.cell, t.work, "-S", "-blockdev", json.dumps(node)) as paused:
            check_reads(t, paused, OLD)
            check_equal(paused.quit(), 0)
        # The identification would show any trace of another session.
        cut_power(servers)
        with guest_of(t, daemon) as guest:
            when_connected(guest.write, 0, NEW)
            when_connected(guest.flush)
        check_healed(daemon, servers, NEW)


@test()
def paused_vm_takes_the_set_when_it_runs(t):
    with members(t, "abc", 2) as (old, *servers):
        old.add(node := quorum_node(nodes_of(servers), 2))
        with Machine(t.cell, t.work, "-S", "-blockdev", json.dumps(node)) as new:
            write(t, old, NEW)
            new.command("cont")
            wait_for_message(old, SUPERSEDED)
            check_reads(t, new, NEW)
            check_healed(new, servers, NEW)


@test()
def paused_vm_does_not_write_with_the_qcow2_tables_of_before_the_old_vms_last_write(t):
    with members(t, "abc", 2) as (old, *servers):
        old.add(node := quorum_node(nodes_of(servers), 2))
        check_equal(
            old.job("blockdev-create", {"options": {"driver": "qcow2", "file": "q", "size": MIB}}), None
        )
        old.add(qcow2_on("q"))
        with Machine(t.cell, t.work, "-S", "-blockdev", json.dumps(qcow2_on(node))) as new:
            with Client(t.work, old.export("top"), "top") as guest:
                guest.write(0, OLD[:512])
            old.quit()
            new.command("cont")
            wait_for_message(new, "start this VM again")
            with Client(t.work, new.export("top"), "top") as guest:
                check(answer(guest.write, 65536, NEW[:512])[0], "the VM has written")


@test()
def paused_vm_does_not_take_the_set_from_a_vm_that_was_started_later(t):
    with members(t, "abc", 2) as (crashed, *servers), Daemon(t.cell, t.work) as later:
        crashed.add(node := quorum_node(nodes_of(servers), 2))
        crashed.kill()
        with Machine(t.cell, t.work, "-S", "-blockdev", json.dumps(node)) as paused:
            later.add(node)
            paused.command("cont")
            wait_for_message(paused, SUPERSEDED)
        write(t, later, NEW)
        check_healed(later, servers, NEW)


@test()
def new_vm_survives_a_restart_of_all_servers_although_the_old_one_was_marking_chunks(t):
    size, chunk = 64 * MIB, 4096
    with cluster(t, "abc", HEADER + size) as (old, *servers), Daemon(t.cell, t.work) as new:
        act(t, nodes_of(servers), 2, "create", superblock_size=size, superblock_chunk_size=chunk)
        old.add(node := quorum_node(nodes_of(servers), 2))
        with guest_of(t, old) as guest, ThreadPoolExecutor() as threads:
            writer = threads.submit(
                any,
                (answer(guest.write, offset % size, OLD[:512])[0] for offset in itertools.count(0, chunk)),
            )
            try:
                new.add(node)
                writer.result(60)
            finally:
                old.kill()
        cut_power(servers)
        with guest_of(t, new) as guest:
            when_connected(guest.write, 0, NEW)
        wait_until_in_sync(new)
        check("older copy" not in new.output(), new.output())
