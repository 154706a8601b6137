# SPDX-License-Identifier: GPL-2.0-or-later
"""The fix of Gluster's client in packaging/gluster. Run scripts/gluster-deb.sh first.

A test of a fault has four VMs on one volume: each driver with Debian's client, and with the fixed client.
Debian's client has to lose data, and the fixed client must not.
"""

import contextlib
import errno
import glob
import os
import signal
import struct
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from lib.cell import TOP, Tree, fixed_gluster
from lib.harness import LONG_PAUSE, NO_CELL, Failure, cases, check, check_equal, wait_for
from lib.model import Model, compare
from lib.nbd import READ, WRITE, Client
from lib.qmp import Daemon
from .test_reboots import MIB, SIZE, Volume, busy
from .test_threads import on_tmpfs

BLOCK = 4096
ATTEMPTS = 6
# All reads go to brick 0 while the client finds it up to date, as for one image or shard in three.
PINNED = {"cluster.choose-local": "off", "cluster.read-subvolume-index": "0"}
# The heal of a real image takes minutes, and the heal of these images no time.
LATE_HEAL = {"cluster.self-heal-daemon": "off"}
DIRECT = {"performance.strict-o-direct": "on"}
VIRT = {"group": "virt", "features.shard-block-size": "4MB"}
SHARD = 4 * MIB


class Vm:
    """A VM with an image of its own, and the data that its guest expects. `loss` describes the first data
    that was wrong."""

    def __init__(self, t, stack, volume, name, cell):
        self._t, self._stack, self._volume, self.name, self._cell = t, stack, volume, name, cell
        self.model = Model(SIZE, f"{os.environ.get('QBR_SEED', 1)} {name}")
        self.has_fix, self.loss, self.steps = cell.has_gluster_fix, None, 0
        volume.create(name)
        volume.create(f"{name}-idle")
        self.start()

    def start(self):
        self.daemon = self._stack.enter_context(Daemon(self._cell, self._t.work))
        self.daemon.add(self._volume.node(f"{self.name}-idle", "idle"))
        self.daemon.add(self._volume.node(self.name))
        self.client = self._stack.enter_context(Client(self._t.work, self.daemon.export()))

    def write(self, offset, data):
        self.client.write(offset, data)
        self.client.flush()
        self.model.data[offset : offset + len(data)] = data

    @contextlib.contextmanager
    def noting_loss(self):
        try:
            yield
        except Failure as failure:
            if "bytes differ" not in str(failure):
                raise
            self.loss = self.loss or str(failure)

    def count(self):
        """Adds one to the next of eight counters, as a database would."""
        offset = self.steps % 8 * BLOCK
        (found,) = struct.unpack_from("<Q", self.client.read(offset, BLOCK))
        self.client.write(offset, struct.pack("<Q", found + 1).ljust(BLOCK, b"\0"))
        self.client.flush()
        struct.pack_into("<Q", self.model.data, offset, self.steps // 8 + 1)
        self.steps += 1

    def has_reconnected(self, brick):
        """Whether the brick has the VM's idle image open. Another replica set may have the image."""
        gluster, idle = self._t.gluster, self._t.image(f"{self.name}-idle")
        is_there = os.path.exists(gluster.on_brick(self._volume.name, idle, brick))
        return not is_there or gluster.descriptors(self._volume.name, idle, brick)

    def check_bricks(self):
        """Compares each copy of the image, or of its shards, with the guest's data."""
        firsts = [self._t.brick(self.name, self._volume.name, brick) for brick in self._volume.data_bricks]
        gfid = os.getxattr(next(filter(os.path.exists, firsts)), "trusted.gfid").hex()
        has_shards = os.path.isdir(f"{os.path.dirname(firsts[0])}/.shard")
        size = SHARD if has_shards else len(self.model.data)
        for number, offset in enumerate(range(0, len(self.model.data), size)):
            expected, shard = self.model.data[offset : offset + size], f".shard/{gfid[:8]}-*.{number}"
            patterns = [f"{os.path.dirname(first)}/{shard}" for first in firsts] if number else firsts
            copies = [path for pattern in patterns for path in glob.glob(pattern)]
            check(len(copies) >= min(len(firsts), 3) or not any(expected), f"too few copies: {copies}")
            with self.noting_loss():
                for path in copies:
                    compare(expected, Path(path).read_bytes().ljust(size, b"\0"), path)


def configure(t, volume, settings):
    if "group" in settings:
        t.gluster.volume_set(volume.name, "group", settings["group"])
    others = [word for setting in settings.items() if setting[0] != "group" for word in setting]
    t.gluster.cli("volume", "set", volume.name, *others)


def drivers(t, has_fix, round_trip_us=0):
    """The cell of each driver, by name."""
    for name, cell in (("ours", t.cell), ("c", t.stock)):
        if round_trip_us:
            library = Tree.get(cell.suite).library("latency")
            cell = cell.behind("env", f"LD_PRELOAD={library}", f"LATENCY_US={round_trip_us}")
        yield f"{name}-{'fixed' if has_fix else 'debian'}", cell.with_gluster_fix(has_fix)


def restart(t, volume, vms, brick):
    t.gluster.restart_bricks(volume.name)
    wait_for(lambda: all(vm.has_reconnected(brick) for vm in vms), 90, "the reconnection", LONG_PAUSE)


def heal(t, volume, vms):
    t.gluster.volume_set(volume.name, "cluster.self-heal-daemon", "on")
    volume.heal()
    for vm in vms:
        vm.check_bricks()


def wait_for_steps(vms, count):
    """Waits until each guest has made `count` more steps, or has lost data."""
    goals = {vm: vm.steps + count for vm in vms}
    wait_for(lambda: all(vm.steps >= goals[vm] or vm.loss for vm in vms), 120, "the guests' progress")


@contextlib.contextmanager
def working(vms, depth, weights, pause=0):
    """Each guest keeps `depth` random requests in flight, and checks what it reads. `pause`: the seconds
    between two requests."""
    has_ended = threading.Event()

    def work(vm):
        def step():
            vm.steps += 1
            return has_ended.wait(pause)

        vm.model.weights = weights
        if not vm.loss:
            with vm.noting_loss():
                vm.model.run(vm.client, 0, depth, 32 << 10, step)

    with busy([SimpleNamespace(burst=lambda vm=vm: work(vm)) for vm in vms], 0.01):
        try:
            yield
        finally:
            has_ended.set()


def only_debians_client_loses_data(t, scenario, settings, round_trip_us=0):
    """Most faults are races, so the scenario is repeated until each driver has met the fault."""
    losses = {}
    for attempt in range(1, ATTEMPTS + 1):
        with Volume(t, "replica3") as volume, contextlib.ExitStack() as stack:
            configure(t, volume, settings)
            cells = [*drivers(t, False, round_trip_us), *drivers(t, True, round_trip_us)]
            vms = [Vm(t, stack, volume, name, cell) for name, cell in cells]
            scenario(t, volume, vms)
        check_equal({vm.name: vm.loss for vm in vms if vm.has_fix and vm.loss}, {})
        losses |= {vm.name: f"attempt {attempt}: {vm.loss}" for vm in vms if vm.loss}
        if len(losses) == 2:
            break
    for name, loss in losses.items():
        t.note(f"{name}, {loss}")
    check_equal(sorted(losses), ["c-debian", "ours-debian"])


def counters_during_a_restart(t, volume, vms):
    with busy([SimpleNamespace(burst=vm.count) for vm in vms], 0.04):
        wait_for_steps(vms, 8)
        volume.kill(0)
        wait_for_steps(vms, 16)
        restart(t, volume, vms, 0)
        wait_for_steps(vms, 16)
    heal(t, volume, vms)


def second_failure(t, volume, vms, do_bricks_die):
    """Brick 2 dies just after a write, so all bricks end with a dirty mark. The heal prefers the last."""
    *others, last = t.gluster.brick_pids(volume.name)
    for vm in vms:
        vm.write(MIB, os.urandom(BLOCK))
    os.kill(last, signal.SIGKILL)
    wait_for(lambda: t.gluster.brick_pids(volume.name) == others, 60, "the end of the brick")
    for block in range(32):
        for vm in vms:
            vm.write(block * BLOCK, os.urandom(BLOCK))
    if do_bricks_die:
        for pid in others:
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda: not t.gluster.brick_pids(volume.name), 60, "the end of the bricks")
    for vm in vms:
        vm.daemon.kill()
    t.gluster.restart_bricks(volume.name)
    for vm in vms:
        vm.start()
        vm.write(MIB, os.urandom(BLOCK))
    heal(t, volume, vms)


def deep_queue_during_a_restart(t, volume, vms):
    """The requests must not all end at once, even on a loaded host. So the round trip is long, and the
    image has no holes, whose writes would wait for each other."""
    for vm in vms:
        vm.write(0, os.urandom(SIZE))
    # A write in flight would fail on the brick, and that failure is recorded.
    volume.kill(0)
    with working(vms, 16, (1, 2, 0, 0, 0), pause=0.004):
        wait_for_steps(vms, 64)
        restart(t, volume, vms, 0)
        wait_for_steps(vms, 200)


def read_beside_the_write(vm, data):
    """Reads block 1 until the write of `data` to block 0 has ended. Then reads block 0."""
    is_written = False
    while not is_written or vm.client.in_flight:
        while not is_written and vm.client.in_flight < 8:
            vm.client.submit(READ, BLOCK, BLOCK)
        _, code, found = vm.client.receive()
        check_equal(code, 0)
        is_written |= not found
    with vm.noting_loss():
        compare(data, vm.client.read(0, BLOCK), "the written block")


def first_write_in_flight_during_the_return(t, volume, vms):
    """The write has skipped brick 0, and waits for brick 1 while brick 0 returns."""
    data, slow = os.urandom(BLOCK), t.gluster.brick_pids(volume.name)[1]
    volume.kill(0)
    for vm in vms:
        vm.client.read(0, BLOCK)
    os.kill(slow, signal.SIGSTOP)
    try:
        for vm in vms:
            vm.client.submit(WRITE, 0, data=data)
        restart(t, volume, vms, 0)
        guests = ThreadPoolExecutor(len(vms))
        reads = guests.map(read_beside_the_write, vms, [data] * len(vms))
    finally:
        os.kill(slow, signal.SIGCONT)
    with guests:
        list(reads)


def write_that_one_brick_refuses(t, volume, vms):
    """The brick stays connected, as with a full or a failing disk."""
    data = os.urandom(BLOCK)
    for vm in vms:
        vm.client.read(0, BLOCK)
        subprocess.run(["chattr", "+i", t.brick(vm.name, volume.name)], check=True)
        try:
            vm.client.submit(WRITE, 0, data=data)
            read_beside_the_write(vm, data)
        finally:
            subprocess.run(["chattr", "-i", t.brick(vm.name, volume.name)], check=True)


def full_volume_without_a_brick(t, volume, vms):
    """Overwrites succeed. Later writes of the same burst need space, and fail on all bricks."""
    for vm in vms:
        vm.write(0, os.urandom(8 * BLOCK))
    heal(t, volume, vms)
    configure(t, volume, LATE_HEAL)
    volume.kill(0)
    path = Path(t.gluster.bricks(volume.name)[0]).parent / "filler"
    with open(path, "wb") as filler:
        room = os.statvfs(path)
        os.posix_fallocate(filler.fileno(), 0, room.f_bavail * room.f_frsize)
    for vm in vms:
        vm.model.data[: 8 * BLOCK] = os.urandom(8 * BLOCK)
        for at in range(0, 8 * BLOCK, BLOCK):
            vm.client.submit(WRITE, at, data=vm.model.data[at : at + BLOCK])
        for at in range(MIB, MIB + 8 * BLOCK, BLOCK):
            vm.client.submit(WRITE, at, data=bytes(BLOCK))
        codes = [vm.client.receive()[1] for _ in range(16)]
        check_equal(sorted(codes), [0] * 8 + [errno.ENOSPC] * 8)
    path.unlink()
    restart(t, volume, vms, 0)
    heal(t, volume, vms)


def on_a_small_volume(t, *arguments):
    with on_tmpfs(t) as (own, _):
        only_debians_client_loses_data(own, *arguments)


NO_DELAY = {"group": "virt", "cluster.post-op-delay-secs": "0"}
FAULTS = {
    "a busy guest meets a restart": (counters_during_a_restart, PINNED | LATE_HEAL),
    "QEMU dies during an outage": (partial(second_failure, do_bricks_die=False), LATE_HEAL),
    "the other bricks die during an outage": (partial(second_failure, do_bricks_die=True), LATE_HEAL),
    "a deep queue meets a restart with delay 0": (
        deep_queue_during_a_restart,
        NO_DELAY | PINNED | LATE_HEAL,
        64000,
    ),
    "a write is in flight during the return": (
        first_write_in_flight_during_the_return,
        DIRECT | PINNED | LATE_HEAL,
        4000,
    ),
    "one brick refuses a write": (write_that_one_brick_refuses, DIRECT | PINNED | LATE_HEAL, 4000),
}
cases(
    "gluster/fix",
    [
        *(
            (f"only the unfixed client loses data if {title}", only_debians_client_loses_data, *arguments)
            for title, arguments in FAULTS.items()
        ),
        (
            "only the unfixed client loses data if the volume is full during an outage",
            on_a_small_volume,
            full_volume_without_a_brick,
            {"storage.reserve": "0", "performance.write-behind": "off"},
        ),
    ],
    alone=True,
    only_in=NO_CELL,
)


def rolling_restarts(t, kind, settings, does_hang=False):
    """The heal daemon runs beside the guests. Each brick is the preferred one for reads when it returns."""
    rounds = int(os.environ.get("QBR_REBOOTS", 1))
    with Volume(t, kind) as volume, contextlib.ExitStack() as stack:
        configure(t, volume, {"cluster.choose-local": "off", **settings})
        vms = [Vm(t, stack, volume, name, cell) for name, cell in drivers(t, True, 1000)]
        bricks = list(volume.bricks) * rounds
        for number, brick in enumerate(bricks):
            configure(t, volume, {"cluster.read-subvolume-index": str(brick % min(len(volume.bricks), 3))})
            # Reads, writes, zeroes, discards and flushes.
            with working(vms, (1, 32, 4)[(number + number // 3) % 3], (45, 45, 3, 0, 7)):
                wait_for_steps(vms, 50)
                if does_hang:
                    os.kill(t.gluster.brick_pids(volume.name)[brick], signal.SIGSTOP)
                    # The guests continue after the ping timeout.
                    wait_for_steps(vms, 100)
                volume.kill(brick)
                wait_for_steps(vms, 100)
                restart(t, volume, vms, brick)
                wait_for_steps(vms, 100)
            for vm in vms:
                vm.client.flush()
            heal(t, volume, vms)
            check_equal({vm.name: vm.loss for vm in vms if vm.loss}, {})
        t.note(f"{len(bricks)} restarts; requests: { {vm.name: vm.steps for vm in vms} }")


VOLUMES = {
    "three replicas": ("replica3", {}),
    "an arbiter": ("arbiter", DIRECT),
    "shards": ("replica3", VIRT),
    "two replicas": ("replica2", DIRECT),
    "two replica sets": ("replica3x2", VIRT),
    "a brick that hangs first": ("replica3", DIRECT | {"network.ping-timeout": "5"}, True),
}
cases(
    "gluster/fix",
    [
        (f"fixed client loses nothing in rolling restarts with {title}", rolling_restarts, *arguments)
        for title, arguments in VOLUMES.items()
    ],
    alone=True,
    only_in=NO_CELL,
)


def version_is_between_debians(t):
    ours = subprocess.check_output(["dpkg-deb", "-f", fixed_gluster(t.cell.suite), "Version"], text=True)
    debians = t.stock.run("dpkg-query", "-W", "-f", "${Version}", "glusterfs-common").out
    pairs = [(debians, ours), *((ours, debians + later) for later in ("+b1", "+deb13u1", ".1"))]
    for lower, higher in pairs:
        status = subprocess.call(["dpkg", "--compare-versions", lower.strip(), "lt", higher.strip()])
        check(status == 0, f"{lower} is not below {higher}")


def changed_source_is_refused(t):
    (archive,) = Path(fixed_gluster(t.cell.suite)).parent.glob("*.orig.tar.gz")
    subprocess.run(["tar", "-xf", archive, "--strip-components=1"], cwd=t.work, check=True)
    command = [os.path.join(TOP, "packaging", "gluster", "make-patch"), t.work]
    check(subprocess.check_output(command).count(b"\n@@ ") == 2, "the patch lacks a hunk")
    with open(t.path("xlators/cluster/afr/src/afr-common.c"), "a", encoding="ascii") as source:
        source.write("\n")
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    check(done.returncode == 1 and not done.stdout and "differs" in done.stderr, done)


cases(
    "gluster/fix",
    [
        ("version sorts above Debian's and below its next", version_is_between_debians),
        ("source that the fix does not fit is refused", changed_source_is_refused),
    ],
    only_in=NO_CELL,
)
