# SPDX-License-Identifier: GPL-2.0-or-later
"""The guest runs whenever enough members work, whatever the other members do."""

import os
import random
import time

from lib.harness import cases, check, check_equal, test, wait_for
from lib.hosts import cut_power, data_centre
from lib.nbd import WRITE
from lib.qmp import Machine
from lib.quorum import quorum_node
from lib.virtio import QueueGuest
from .test_faults import NEW, guest_of, states, wait_for_message
from .test_kept import BLOCK, Writer
from .test_members import FIFO, HEADER, MIB, REPAIRS, act, members, nodes_of, wait_until_in_sync
from .test_silent import QUICK

SIZE = 128 * MIB


@test()
def dead_hosts_are_reported_and_the_guest_continues_when_two_return(t):
    with data_centre(t, 3, "qemu-nbd", HEADER + SIZE) as (network, hosts), Machine(t.cell, t.work) as qemu:
        act(t, nodes_of(hosts), 2, "create", superblock_size=SIZE)
        qemu.add(quorum_node(nodes_of(hosts), 2, **REPAIRS))
        with guest_of(t, qemu) as guest:
            guest.write(0, NEW)
            cut_power(network, hosts)
            guest.submit(WRITE, BLOCK, data=NEW)
            for name in "abc":
                wait_for_message(qemu, f"(node '{name}') has failed")
            check(not guest.has_reply(0), "the guest doesn't wait")
            for host in hosts[:2]:
                host.boot()
            began = time.monotonic()
            check(guest.has_reply(60) and guest.receive()[1] == 0, qemu.output())
            t.note(f"the guest continues after {time.monotonic() - began:.0f} s")
            check(guest.read(0, 2 * BLOCK) == 2 * NEW, "a write is gone")
            hosts[2].boot()
            wait_until_in_sync(qemu)


@test(core=True)
def guest_continues_after_a_restart_of_one_server_while_another_one_is_silent(t):
    with members(t, "abc", 2, variables=QUICK) as (daemon, a, b, c):
        daemon.add(quorum_node(nodes_of((a, b, c)), 2))
        with guest_of(t, daemon) as guest:
            c.stop()
            guest.write(0, NEW)
            a.kill()
            guest.submit(WRITE, BLOCK, data=NEW)
            wait_for(lambda: states(daemon)["a"] == "failed", 30, "the failure")
            a.start()
            check(guest.has_reply(30) and guest.receive()[1] == 0, daemon.output())
            guest.flush()


@test()
def servers_of_an_idle_guest_are_restarted_in_turn_without_an_error(t):
    with members(t, "abc", 2) as (daemon, *servers):
        daemon.add(quorum_node(nodes_of(servers), 2))
        for name, server in zip("abc", servers):
            server.kill()
            wait_for(lambda: states(daemon)[name] == "failed", 10, "the failure")
            server.start()
            wait_until_in_sync(daemon)
        with guest_of(t, daemon) as guest:
            guest.write(0, NEW)
            guest.flush()


def drain_of_an_idle_guest(t, silent_count):
    with members(t, "abc", 2, program=Machine, variables=QUICK) as (qemu, *servers):
        qemu.add(quorum_node(nodes_of(servers), 2))
        for server in servers[:silent_count]:
            server.stop()
        wait_for(lambda: list(states(qemu).values()).count("silent") == silent_count, 30, "the timeouts")
        qemu.command("stop")
        for server in servers:
            server.go_on()
        wait_until_in_sync(qemu)


cases(
    "quorum/progress",
    [
        (
            f"drain of an idle guest ends, and loses no member, with {count} silent",
            drain_of_an_idle_guest,
            count,
        )
        for count in (1, 3)
    ],
)


@test()
def vm_migrates_after_the_node_of_a_dead_member_was_deleted(t):
    def migrate():
        source.raw("migrate", {"uri": "exec:cat > /dev/null"})
        return wait_for(
            lambda: {source.command("query-migrate").get("status")} & {"failed", "completed"},
            60,
            "the end of the migration",
        )

    with members(t, "abc", 2, program=Machine) as (source, a, b, c):
        source.add(c.node())
        source.add(quorum_node([a.node(), b.node(), "c"], 2))
        with guest_of(t, source) as guest:
            guest.write(0, NEW)
            c.kill()
        source.unexport("q")
        check_equal(migrate(), {"failed"})
        source.raw("x-blockdev-change", {"parent": "q", "child": "children.2"})
        source.remove("c")
        check_equal(migrate(), {"completed"})


def power_cuts(t, program, count):
    seed, cuts = int(os.environ.get("QBR_SEED", 1)), int(os.environ.get("QBR_DEAD_HOSTS", 1))
    rng, threshold = random.Random(f"{seed} {program} {count}"), count - 1
    content, waits, pauses = {}, [], 0
    with data_centre(t, count, program, HEADER + SIZE) as (network, hosts):
        act(t, nodes_of(hosts), threshold, "create", superblock_size=SIZE)
        # The last VM only checks the data.
        for is_cut in [True] * cuts + [False]:
            with QueueGuest(t.cell, t.work, 2 if t.cell.version >= (9, 0) else 0) as qemu:
                qemu.add(quorum_node(nodes_of(hosts), threshold, **(FIFO if count == 2 else REPAIRS)))
                wait_until_in_sync(qemu)
                writer = Writer(qemu, "q", SIZE // BLOCK, rng, content)
                writer.check()
                if is_cut:
                    writer.work()
                    writer.check()
                    for host in rng.sample(hosts, rng.randint(0, count)):
                        host.freeze()
                    writer.work(rng.randint(0, 6), flushes=0.3)
                    cut_power(network, hosts)
                    writer.work(rng.randint(0, 4), flushes=0.3)
                    # The length of the outage.
                    time.sleep(rng.choice((0, 3, 10, 20, 40)))
                    for host in rng.sample(hosts, rng.choice((threshold, threshold, count))):
                        host.boot()
                    began = time.monotonic()
                    writer.work()
                    writer.work(1, flushes=1)
                    writer.check(is_all=True)
                    waits.append(round(time.monotonic() - began))
                    pauses += writer.pauses
                    check(waits[-1] <= 60, f"the guest has waited {waits} s: {qemu.output()}")
                qemu.unmap()
                check(qemu.quit() == 0, qemu.output())
            for host in hosts:
                host.boot()
    t.note(f"seed {seed}: the guest continues after {waits} s; {pauses} times cont")


cases(
    "quorum/progress",
    [
        (
            f"guest continues when enough of {count} hosts with {program} return from a power cut",
            power_cuts,
            program,
            count,
        )
        for program in ("qemu-nbd", "nbdkit")
        for count in (2, 3)
    ],
)
