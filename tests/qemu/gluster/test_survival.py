# SPDX-License-Identifier: GPL-2.0-or-later
"""No disk ends in an outage that loses nothing. A test has eight VMs, times QBR_TRIALS."""

import contextlib
import os
import random
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from lib.harness import LONG_PAUSE, NO_CELL, cases, check, check_equal, wait_for
from lib.nbd import Client, NbdError
from lib.qmp import Daemon

from .machines import BLOCKS, TRIALS, VOLUMES, Link, Vm, reset_connections, usual_volume, wait_for_locks
from .test_returns import with_translator, without_translator

# After how many writes and seconds a guest flushes, and how many writes it makes.
NEVER = float("inf")
GUESTS = {
    "eager": (2, NEVER, NEVER),
    "periodic": (NEVER, 5, NEVER),
    "lazy": (NEVER,) * 3,
    "quiet": (NEVER, NEVER, 1),
}


class Guest:
    def __init__(self, vm, habit):
        self.vm, (self._count, self._seconds, self._left) = vm, GUESTS[habit]
        self._random, self._unflushed, self._flushed = random.Random(vm.name), 0, time.monotonic()

    def step(self):
        if not self.vm.is_idle():
            return
        if self._unflushed >= self._count or time.monotonic() > self._flushed + self._seconds:
            self._unflushed, self._flushed = 0, time.monotonic()
            self.vm.submit_flush()
        elif self._left:
            self._left, self._unflushed = self._left - 1, self._unflushed + 1
            self.vm.submit_write(self._random.randrange(BLOCKS))


@contextlib.contextmanager
def working(guests):
    """Each guest makes up to five requests a second."""
    has_ended = threading.Event()

    def work():
        while not has_ended.wait(0.2):
            for guest in guests:
                guest.step()

    with ThreadPoolExecutor(1) as thread:
        worked = thread.submit(work)
        try:
            yield
        finally:
            has_ended.set()
    worked.result()


def disconnecting(vms, bricks):
    """Returns a function that waits until each VM has lost that many more bricks."""
    goals = [vm.logged("disconnected from client") + bricks for vm in vms]

    def have_noticed():
        return all(vm.logged("disconnected from client") >= goal for vm, goal in zip(vms, goals))

    return lambda: wait_for(have_noticed, 90, "the end of the connections", LONG_PAUSE)


def network_breaks(t, volume, vms, link):
    wait = disconnecting([vm for vm in vms if "quiet" not in vm.name], 3)
    with link.broken():
        wait()


def bricks_restart(t, volume, vms, link, bricks=range(3)):
    wait, pids = disconnecting(vms, len(bricks)), t.gluster.brick_pids(volume.name)
    for brick in bricks:
        os.kill(pids[brick], signal.SIGKILL)
    wait()
    t.gluster.restart_bricks(volume.name)


def connections_are_reset(t, volume, vms, link):
    wait = disconnecting(vms, 3)
    reset_connections(vms)
    wait()


def bricks_restart_in_turn(t, volume, vms, link):
    for brick in volume.bricks:
        bricks_restart(t, volume, vms, link, [brick])


def two_bricks_are_silent(t, volume, vms, link):
    # A client notices only the silence of a brick that it waits for.
    wait = disconnecting([vm for vm in vms if "quiet" not in vm.name], 2)
    pids = t.gluster.brick_pids(volume.name)[:2]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        wait()
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def bricks_restart_after_a_heal(t, volume, vms, link):
    bricks_restart(t, volume, vms, link, [0])
    wait_for_bricks(vms)
    volume.heal()
    bricks_restart(t, volume, vms, link)


def wait_for_bricks(vms):
    def is_connected(vm):
        events = re.findall(r"(\S+): (Connected, attached|disconnected from)", vm.log.read_text("latin1"))
        return list(dict(events).values()).count("Connected, attached") >= 3

    wait_for(lambda: all(map(is_connected, vms)), 90, "the reconnection", LONG_PAUSE)


def repair_fragments(t, volume, name):
    """The manual's remedy for a file that Gluster refuses to each client. Returns whether it was needed."""
    paths = [t.brick(name, volume.name, brick) for brick in volume.bricks]
    lengths = set(map(os.path.getsize, paths))
    if len(lengths) < len(paths):
        return False
    for path in paths:
        os.truncate(path, max(lengths))
    return True


def no_disk_ends(t, kind, outage, cell):
    link = Link(t, cell(t))
    with usual_volume(t, kind) as volume, contextlib.ExitStack() as stack:
        guests = []
        for name in (
            f"{habit}-{form}-{n}" for habit in GUESTS for form in ("raw", "qcow2") for n in range(TRIALS)
        ):
            habit, form, _ = name.split("-")
            volume.create(name, form)
            guests.append(Guest(stack.enter_context(Vm(t, volume, name, form, link.cell)).start(), habit))
        vms = [guest.vm for guest in guests]
        with working(guests):
            wait_for(lambda: sum(vm.ended for vm in vms) >= 8 * len(vms), 90, "the first requests")
            outage(t, volume, vms, link)
            wait_for_bricks(vms)
        is_dispersed = kind == "a dispersed volume"
        repaired = sum(repair_fragments(t, volume, vm.name) for vm in vms if is_dispersed)
        # A dispersed set can't heal an interrupted growth until the guest has repeated it.
        if not (is_dispersed and outage is two_bricks_are_silent):
            volume.heal()
        paused = sum(vm.is_paused() for vm in vms)
        check_equal({vm.name: vm.guest.output() for vm in vms if not vm.resume()}, {})
        wait_for_locks(t, volume, vms[-1].name)
        for vm in vms:
            vm.check_reads()
            vm.guest.command("quit")
        for vm in vms:
            check(vm.guest.wait(90) == 0, vm.guest.output())
            vm.check_image()
        t.note(
            f"none of {len(vms)} disks has ended; {paused} VMs had paused; {repaired} images were repaired"
        )


FIRST_ROW = network_breaks, bricks_restart, connections_are_reset
OTHER_ROWS = bricks_restart_in_turn, two_bricks_are_silent, bricks_restart_after_a_heal


def rows(kinds, outages, cell=with_translator, remark=""):
    return [
        (
            f"no disk on {kind} ends if {outage.__name__.replace('_', ' ')}{remark}",
            no_disk_ends,
            kind,
            outage,
            cell,
        )
        for kind in kinds
        for outage in outages
    ]


cases("gluster/survival", rows(["virt"], FIRST_ROW), alone=True)
cases(
    "gluster/survival",
    rows(["virt"], OTHER_ROWS)
    + rows(list(VOLUMES)[1:], FIRST_ROW + OTHER_ROWS)
    + rows(["virt"], FIRST_ROW, without_translator, ", without the translator"),
    alone=True,
    only_in=NO_CELL,
)


def succeeds(request, *arguments):
    with contextlib.suppress(NbdError):
        request(*arguments)
        return True


def export_continues(t, kind):
    """A raw image below an export is shared. The client holds the second write back."""
    link = Link(t, t.cell)
    with usual_volume(t, kind) as volume, Daemon(link.cell, t.work) as daemon:
        volume.create()
        daemon.add(volume.node() | {"cache": {"direct": False}})
        with Client(t.work, daemon.export()) as client:
            client.write(0, b"a" * 4096)
            client.read(0, 4096)
            with link.broken():
                client.write(5 << 20, b"b" * 4096)
                check(not succeeds(client.flush), "a flush succeeds without the bricks")
            wait_for(lambda: succeeds(client.flush), 60, "a flush", LONG_PAUSE)
            check_equal(client.read(0, 4096) + client.read(5 << 20, 4096), b"a" * 4096 + b"b" * 4096)
        check(daemon.quit() == 0, daemon.output())


cases(
    "gluster/survival",
    [
        (f"export on {kind} continues after a break", export_continues, kind)
        for kind in ("virt", "an arbiter")
    ],
    alone=True,
)
