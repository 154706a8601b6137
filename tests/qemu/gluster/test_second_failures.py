# SPDX-License-Identifier: GPL-2.0-or-later
"""A brick of a replicated volume is down or being healed, and something else fails.

QBR_TRIALS is the number of VMs of each kind in a failure during the heal.
"""

import contextlib
import glob
import os
import random
import re
import signal
import subprocess
import time
from functools import partial
from pathlib import Path

from lib.harness import LONG_PAUSE, NO_CELL, Environment, cases, check, check_equal, wait_for
from lib.nbd import FLUSH, READ, WRITE, Client
from lib.qmp import Daemon

from .test_reboots import SIZE, Volume, busy
from .test_returns import (
    BLOCK,
    CUT_OFF,
    DIRECT,
    KINDS,
    LATE_HEAL,
    PINNED,
    Vm,
    can_be_cut_off,
    configure,
    counter,
    heal,
    only_the_c_driver_loses_data,
    restart,
    with_translator,
    without_translator,
)

BLOCKS = SIZE // BLOCK
# The guests prefer the sink for their reads, and the heal takes the first good brick as its source.
SINK, SOURCE = 0, 1


def delays(operations, seconds):
    """A brick reads these settings only when it starts."""
    return {
        "debug.delay-gen": "posix",
        "delay-gen.enable": operations,
        "delay-gen.delay-percentage": "100",
        "delay-gen.delay-duration": str(int(seconds * 1e6)),
    }


# The heal compares 128 KiB at a time. So it takes about five seconds for a shard.
SLOW_HEAL = delays("rchecksum", 0.15) | {
    "cluster.data-self-heal-algorithm": "diff",
    "cluster.self-heal-window-size": "1",
    "cluster.shd-max-threads": "32",
}


def stamp(block, version):
    return f"{block:7} {version:7}\n".encode() * (BLOCK // 16)


class Guest:
    """A VM that continues after errors. A block may have its last flushed version, or a later one."""

    def __init__(self, t, stack, volume, name, cell, image_format):
        self._t, self._stack, self._volume, self._cell = t, stack, volume, cell
        self.name, self._format = name, image_format
        self._random = random.Random(f"{os.environ.get('QBR_SEED', '1')} {name}")
        self._versions, self._version, self._recent = [[] for _ in range(BLOCKS)], 0, [1]
        self.losses, self.flushes, self.errors, self.slowest, self.has_ended = [], 0, 0, 0, False
        for image, options in ((name, ("-f", image_format)), (f"{name}-idle", ())):
            more = ("-o", "preallocation=metadata") if "qcow2" in options else ()
            t.img("create", "-q", *options, *more, t.url(image, volume.name), str(SIZE), quiet=False)
        self.start()

    def start(self):
        """The driver may send changes again only below qcow2, as an export shares a raw image."""
        self.daemon = self._stack.enter_context(Daemon(self._cell, self._t.work))
        self.daemon.add(self._volume.node(f"{self.name}-idle", "idle"))
        self.daemon.add({"driver": self._format, "node-name": "g", "file": self._volume.node(self.name, "f")})
        self.client = self._stack.enter_context(Client(self._t.work, self.daemon.export()))

    has_reconnected = Vm.has_reconnected

    def fill(self):
        self._version += 1
        self.client.write(0, b"".join(stamp(block, self._version) for block in range(BLOCKS)))
        self.client.flush()
        self._versions = [[self._version] for _ in range(BLOCKS)]

    def _check(self, block, data, where):
        if not any(data == stamp(block, version) for version in self._versions[block]):
            self.losses.append(f"{where}: block {block} is {data[:15]}, not of {self._versions[block]}")

    def burst(self):
        """Concurrent reads and writes, and a flush. The first and the last block show the heal's progress."""
        with contextlib.suppress(ConnectionError):
            began, self._version = time.monotonic(), self._version + 1
            *written, other = self._random.sample(range(1, BLOCKS - 1), 5)
            reads = {other, self._random.choice(self._recent)} - set(written)
            for block in written:
                self._versions[block].append(self._version)
                self.client.submit(WRITE, block * BLOCK, data=stamp(block, self._version))
            if self._succeeds({self.client.submit(READ, block * BLOCK, BLOCK): block for block in reads}):
                self.client.submit(FLUSH)
                if self._succeeds({}):
                    self.flushes += 1
                    self._recent = self._recent[-60:] + written
                    for block in written:
                        self._versions[block] = [self._version]
            self.slowest = max(self.slowest, time.monotonic() - began)

    def _succeeds(self, reads):
        errors = self.errors
        while self.client.in_flight:
            handle, code, data = self.client.receive()
            self.errors += bool(code)
            if data:
                self._check(reads[handle], data, "a read")
        return self.errors == errors

    def _copy(self, brick):
        image = self._t.brick(self.name, self._volume.name, brick)
        gfid = os.getxattr(image, "trusted.gfid").hex()
        shards = sorted(glob.glob(f"{os.path.dirname(image)}/.shard/{gfid[:8]}-*"))
        return b"".join(Path(path).read_bytes() for path in (image, *shards))

    def is_healed_at(self, block):
        return stamp(block, self._versions[block][0]) in self._copy(SINK)

    def check_everything(self):
        copies = {"the disk": self.client.read_all()}
        for brick in self._volume.data_bricks:
            copy, raw = Path(self._t.path("copy")), Path(self._t.path("raw"))
            copy.write_bytes(self._copy(brick))
            self._t.img("convert", "-f", self._format, str(copy), str(raw))
            copies[f"brick {brick}"] = raw.read_bytes()
        for where, data in copies.items():
            for block in range(BLOCKS):
                self._check(block, data[block * BLOCK : (block + 1) * BLOCK], where)


def wait_for_bursts(guests, count):
    goals = {guest: guest.flushes + guest.errors + count for guest in guests}
    wait_for(lambda: all(g.flushes + g.errors >= goals[g] for g in guests), 120, "the guests' progress")


def kill_bricks(t, volume, guests, bricks):
    pids = t.gluster.brick_pids(volume.name)
    for brick in bricks:
        os.kill(pids[brick], signal.SIGKILL)
    wait_for_bursts(guests, 10)


kill_source, kill_sink, kill_all_bricks = (
    partial(kill_bricks, bricks=bricks) for bricks in ([SOURCE], [SINK], range(3))
)


def kill_heal_daemon(t, volume, _):
    def has_restarted():
        # glusterd refuses until it has noticed the daemon's end.
        with contextlib.suppress(Environment):
            t.gluster.restart_bricks(volume.name)
            return True

    (path,) = Path(t.gluster.socket).parent.glob(f"shd/{volume.name}/*.pid")
    os.kill(int(path.read_text()), signal.SIGKILL)
    for stale in path.parent.parent.glob("*/*.pid"):
        stale.unlink(missing_ok=True)
    wait_for(has_restarted, 30, "a new heal daemon", LONG_PAUSE)


def kill_qemu(_, __, guests):
    for guest in guests:
        guest.daemon.kill()


def failure_during_the_heal(t, kind, settings, fail):
    """QEMU's driver may lose data. Our VMs may get errors only while no quorum has a good copy."""
    cells = {"c": t.stock, "translator": t.cell, "fallback": without_translator(t)}
    formats = ("raw", "qcow2") * int(os.environ.get("QBR_TRIALS", "1"))
    with Volume(t, kind) as volume, contextlib.ExitStack() as stack:
        configure(t, volume, settings | PINNED | LATE_HEAL | SLOW_HEAL)
        guests = [
            Guest(t, stack, volume, f"{name}-{image_format}-{number}", cell, image_format)
            for name, cell in cells.items()
            for number, image_format in enumerate(formats)
        ]
        # The qcow2 images get their data, and their second shards, during the outage.
        for guest in guests[::2]:
            guest.fill()
        volume.kill(SINK)
        for guest in guests:
            guest.fill()
        with busy(guests, 0.2):
            restart(t, volume, guests, SINK)
            t.gluster.volume_set(volume.name, "cluster.self-heal-daemon", "on")
            wait_for(lambda: all(guest.is_healed_at(0) for guest in guests), 120, "the heal", LONG_PAUSE)
            healing = [guest for guest in guests if not guest.is_healed_at(BLOCKS - 1)]
            fail(t, volume, guests)
            if fail is kill_qemu:
                for guest in guests:
                    guest.start()
            t.gluster.restart_bricks(volume.name)
            pairs = [(guest, brick) for guest in guests for brick in volume.data_bricks]
            wait_for(lambda: all(g.has_reconnected(brick) for g, brick in pairs), 90, "the VMs", LONG_PAUSE)
            wait_for_bursts(guests, 10)
        volume.heal()
        for guest in guests:
            flushes = guest.flushes
            for _ in range(3):
                guest.burst()
            if guest.flushes == flushes:
                guest.has_ended = True
                t.note(f"{guest.name}: {re.findall('gluster: .*', guest.daemon.output())[:3]}")
                guest.daemon.kill()
                guest.start()
        for guest in guests:
            guest.check_everything()
            t.note(
                f"{guest.name}: {len(guest.losses)} losses, {guest.flushes} flushes, {guest.errors} errors, "
                f"at most {guest.slowest:.1f} s{', ended' * guest.has_ended}"
                f"{', was healed already' * (guest not in healing)} {guest.losses[:1] or ''}"
            )
        # While the VMs run, a failure shows their last events.
        ours = [guest for guest in guests if not guest.name.startswith("c-")]
        check(healing, "the heal has ended before the second failure")
        check_equal({guest.name: guest.losses[:3] for guest in ours if guest.losses}, {})
        if fail is not kill_all_bricks and (kind, fail) != ("arbiter", kill_source):
            check_equal({guest.name: guest.errors for guest in ours if guest.errors}, {})


FAILURES = {
    "the heal's source dies": kill_source,
    "the healed brick dies again": kill_sink,
    "all bricks die": kill_all_bricks,
    "the heal daemon dies": kill_heal_daemon,
    "QEMU dies": kill_qemu,
}
cases(
    "gluster/second_failures",
    [
        (f"nothing is lost with {name} if {title} during the heal", failure_during_the_heal, *kind, fail)
        for title, fail in FAILURES.items()
        for name, kind in KINDS.items()
    ],
    alone=True,
    only_in=NO_CELL,
)


def vm_lacks_the_source(t, volume, vms, does_read):
    """The source has restarted too, and the heal daemon has reconnected before the VMs. After a read our
    translator accuses the source before the write, and otherwise after it."""
    for vm in vms:
        vm.write(0, os.urandom(SIZE))
    volume.kill(SINK)
    for vm in vms:
        vm.write(0, os.urandom(SIZE))
    restart(t, volume, vms, SINK)
    wait_for(lambda: not any(counter(vm.second_half(SOURCE), "dirty") for vm in vms), 60, "the post-ops")
    Path(t.path(CUT_OFF)).touch()
    volume.kill(SOURCE)
    t.gluster.restart_bricks(volume.name)
    t.gluster.volume_set(volume.name, "cluster.self-heal-daemon", "on")

    def has_begun(vm):
        return len({Path(vm.second_half(brick)).read_bytes()[:BLOCK] for brick in (SINK, SOURCE)}) == 1

    wait_for(lambda: all(map(has_begun, vms)), 120, "the start of the heal", LONG_PAUSE)
    for vm in vms:
        if does_read:
            vm.client.read(SIZE - BLOCK, BLOCK)
        vm.write(SIZE - BLOCK, os.urandom(BLOCK))
    heal(t, volume, vms)


cases(
    "gluster/second_failures",
    [
        (
            f"our translator loses nothing with {kind} if a {title} guest lacks the heal's source",
            only_the_c_driver_loses_data,
            with_translator,
            *KINDS[kind],
            partial(vm_lacks_the_source, does_read=does_read),
            LATE_HEAL | SLOW_HEAL,
            can_be_cut_off,
        )
        for kind, title, does_read in (("three replicas", "writing", False), ("shards", "reading", True))
    ],
    alone=True,
    only_in=NO_CELL,
)


@contextlib.contextmanager
def one_vm(t, kind, settings):
    """Yields the volume, a VM whose first blocks have data, and the image's path on each brick."""
    with Volume(t, kind) as volume, contextlib.ExitStack() as stack:
        configure(t, volume, DIRECT | LATE_HEAL | settings)
        if "debug.delay-gen" in settings:
            t.gluster.cli("volume", "stop", volume.name)
            t.gluster.restart_bricks(volume.name)
        vm = Vm(t, stack, volume, "disk", t.cell)
        paths = [t.brick(vm.name, volume.name, brick) for brick in volume.bricks]
        vm.write(0, os.urandom(12 * BLOCK))
        wait_for_post_ops(paths)
        yield volume, vm, paths


def wait_for_post_ops(paths):
    wait_for(lambda: not any(counter(path, "dirty") for path in paths), 30, "the end of the dirty marks")


def failed_write_accuses_nobody(t):
    """If brick 0 accused brick 1, and the others then continued without brick 0, no source would remain."""
    with one_vm(t, "arbiter", {}) as (volume, vm, paths):
        volume.kill(2)
        subprocess.run(["chattr", "+i", paths[1]], check=True)
        try:
            # The second write waits for the end of the first transaction.
            for _ in range(2):
                vm.client.submit(WRITE, 0, data=os.urandom(BLOCK))
                check(vm.client.receive()[1], "a write has succeeded without a quorum")
                wait_for_post_ops(paths[:1])
        finally:
            subprocess.run(["chattr", "-i", paths[1]], check=True)
        check_equal(counter(paths[0], f"{volume.name}-client-1"), 0)


def accusal_without_a_quorum_is_retracted(t):
    """Brick 1 misses only a post-op, and the arbiter dies before it has recorded that."""
    with one_vm(t, "arbiter", delays("fxattrop", 2)) as (volume, vm, paths):
        pids, accusal = t.gluster.brick_pids(volume.name), f"{volume.name}-client-1"
        vm.write(0, os.urandom(BLOCK))
        os.kill(pids[1], signal.SIGKILL)
        wait_for_post_ops(paths[2:])
        os.kill(pids[2], signal.SIGKILL)
        wait_for(lambda: counter(paths[0], accusal), 30, "the accusal")
        check_equal(counter(paths[2], accusal), 0)
        wait_for(lambda: not counter(paths[0], accusal), 30, "the retraction")


def good_bricks_keep_no_dirty_mark(t):
    """The first write of an outage ends after a second write has accused the brick, and a third has inherited
    that pre-op. With a dirty mark the heal would overwrite one of the good copies too."""
    with one_vm(t, "replica3", delays("write", 3)) as (volume, vm, paths):
        # The bricks start more threads, so that the slow writes hold up no other request.
        for block in range(12):
            vm.client.submit(WRITE, block * BLOCK, data=os.urandom(BLOCK))
        check_equal([vm.client.receive()[1] for _ in range(12)], [0] * 12)
        vm.client.flush()
        wait_for_post_ops(paths)
        volume.kill(0)
        vm.client.submit(WRITE, 0, data=os.urandom(BLOCK))
        wait_for(lambda: counter(paths[1], "dirty"), 30, "the first pre-op")
        vm.client.read(7 * BLOCK, BLOCK)
        vm.client.submit(WRITE, 2 * BLOCK, data=os.urandom(BLOCK))
        wait_for(lambda: counter(paths[1], "dirty") == 2, 30, "the second pre-op")
        # The replies to the pre-op come before that of the read.
        check(counter(paths[1], f"{volume.name}-client-0"), "the second pre-op has accused nobody")
        check(vm.client.read(7 * BLOCK, BLOCK), "a write has ended too early")
        vm.client.submit(WRITE, 4 * BLOCK, data=os.urandom(BLOCK))
        check_equal([vm.client.receive()[1] for _ in range(3)], [0] * 3)
        wait_for_post_ops(paths[1:])


cases(
    "gluster/second_failures",
    [
        ("write that fails without a quorum accuses nobody", failed_write_accuses_nobody),
        ("accusal of a missed post-op is retracted without a quorum", accusal_without_a_quorum_is_retracted),
        ("good bricks keep no dirty mark in an outage", good_bricks_keep_no_dirty_mark),
    ],
    alone=True,
    only_in=NO_CELL,
)
