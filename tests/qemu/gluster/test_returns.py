# SPDX-License-Identifier: GPL-2.0-or-later
"""A brick of a replicated volume returns, and Gluster's packages are Debian's.

A test of a fault has several VMs on one volume. The VM with QEMU's driver has to lose data, which shows that
the test meets the fault. The VMs with our driver must not; QBR_TRIALS is their number.
"""

import contextlib
import copy
import errno
import glob
import itertools
import json
import os
import re
import shutil
import signal
import struct
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from lib.cell import Tree
from lib.harness import LONG_PAUSE, NO_CELL, Failure, cases, check, check_equal, test, wait_for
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
# While this file exists in the test's directory, the VMs of can_be_cut_off() don't reconnect.
CUT_OFF = "cut-off"
# The heal reads at most 1 MiB at a time. So it then takes more than a second for a shard.
SLOW_HEAL = {
    "debug.delay-gen": "posix",
    "delay-gen.enable": "read,rchecksum",
    "delay-gen.delay-percentage": "100",
    "delay-gen.delay-duration": "300000",
    "cluster.self-heal-window-size": "4",
    "cluster.shd-max-threads": "32",
}


def create(t, volume, name, size=SIZE):
    """libgfapi logs errors while a brick is down."""
    done = t.cell.run("qemu-img", "create", "-q", "-f", "raw", t.url(name, volume.name), str(size))
    check(done.status == 0, done)


class Vm:
    """A VM with an image of its own, and the data that its guest expects. `loss` describes the first data
    that was wrong."""

    def __init__(self, t, stack, volume, name, cell):
        self._t, self._stack, self._volume, self.name, self._cell = t, stack, volume, name, cell
        self.model = Model(SIZE, f"{os.environ.get('QBR_SEED', '1')} {name}")
        self.loss, self.steps = None, 0
        create(t, volume, name)
        create(t, volume, f"{name}-idle")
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
        offset = SHARD + self.steps % 8 * BLOCK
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

    def second_half(self, brick):
        """The path of the brick's file with the second half of the image: a shard, or the image."""
        image = self._t.brick(self.name, self._volume.name, brick)
        gfid = os.getxattr(image, "trusted.gfid").hex()
        return next(glob.iglob(f"{os.path.dirname(image)}/.shard/{gfid[:8]}-*.1"), image)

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
    needs_stop = "storage.linux-aio" in settings
    if needs_stop:
        t.gluster.cli("volume", "stop", volume.name)
    t.gluster.cli("volume", "set", volume.name, *others)
    if needs_stop:
        t.gluster.restart_bricks(volume.name)


def counter(path, name):
    """A counter for data in a brick's record of a file."""
    name = f"trusted.afr.{name}"
    return struct.unpack_from(">I", os.getxattr(path, name))[0] if name in os.listxattr(path) else 0


def preloading(t, cell, names, *settings):
    libraries = " ".join(map(Tree.get(t.stock.suite).library, names.split()))
    return cell.behind("env", f"LD_PRELOAD={libraries} {cell.loader() or ''}", *settings)


def far_away(round_trip_us, t, cell):
    return preloading(t, cell, "latency", f"LATENCY_US={round_trip_us}")


def can_be_cut_off(t, cell):
    return preloading(t, cell, "unreachable", f"UNREACHABLE={t.path(CUT_OFF)}")


def with_late_volfiles(t):
    return preloading(t, t.cell, "late-volfile")


def nearby(_, cell):
    return cell


def without(t, *parts):
    """Our modules, whose "hooks" or "replicate" translator are for another build of Gluster."""
    cell = copy.copy(t.cell)
    cell.folder = t.path("-".join(("without", *parts)))
    os.makedirs(cell.folder, exist_ok=True)
    for path in Path(t.cell.folder).glob("*.so"):
        if not re.match("block-(rbd|quorum|replication)", path.name):
            name = re.sub(f"({'|'.join(parts)})-[0-9a-f]{{40}}", r"\1-" + "0" * 40, path.name)
            shutil.copy(path, os.path.join(cell.folder, name))
    return cell


def without_translator(t):
    """As after an update of Gluster, so the hooks are missing too."""
    return without(t, "hooks", "replicate")


def with_translator(t):
    return t.cell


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


def trials(t, protected, cells, kind, settings, scenario, place):
    """Runs a scenario with the cell `protected(t)`, which must lose nothing, and with `cells`. Returns their
    losses."""
    names = [f"protected{number}" for number in range(int(os.environ.get("QBR_TRIALS", "1")))]
    with Volume(t, kind) as volume, contextlib.ExitStack() as stack:
        configure(t, volume, settings)
        everybody = cells | dict.fromkeys(names, protected(t))
        vms = [Vm(t, stack, volume, name, place(t, cell)) for name, cell in everybody.items()]
        scenario(t, volume, vms)
    check_equal({vm.name: vm.loss for vm in vms if vm.loss and vm.name in names}, {})
    t.note(f"{len(names)} trials without a loss")
    return [vm.loss for vm in vms if vm.loss]


def only_the_c_driver_loses_data(t, protected, kind, more, scenario, settings, place=nearby):
    """Most faults are races, so the scenario is repeated until the C driver has met the fault."""
    for attempt in range(1, ATTEMPTS + 1):
        cells = {"c": t.stock}
        if losses := trials(t, protected, cells, kind, more | settings, scenario, place):
            t.note(f"the C driver, attempt {attempt}: {losses[0]}")
            return
    raise Failure("the C driver has not met the fault")


def counters_during_a_restart(t, volume, vms):
    with busy([SimpleNamespace(burst=vm.count) for vm in vms], 0.04):
        wait_for_steps(vms, 8)
        volume.kill(0)
        wait_for_steps(vms, 16)
        restart(t, volume, vms, 0)
        wait_for_steps(vms, 16)
    heal(t, volume, vms)


def kill_after_a_write(t, volume, vms):
    """The last brick with data dies while it has a dirty mark. Returns its index, and the other processes."""
    brick, others = volume.data_bricks[-1], t.gluster.brick_pids(volume.name)
    with ThreadPoolExecutor(len(vms)) as guests:
        # The first write creates the shard.
        for _ in range(2):
            list(guests.map(lambda vm: vm.write(SHARD + MIB, os.urandom(BLOCK)), vms))
    os.kill(others.pop(brick), signal.SIGKILL)
    return brick, others


def second_failure(t, volume, vms, do_bricks_die):
    """All bricks end with a dirty mark, and the heal prefers the last."""
    _, others = kill_after_a_write(t, volume, vms)
    wait_for(lambda: t.gluster.brick_pids(volume.name) == others, 60, "the end of the brick")

    def write_and_die(vm):
        for block in range(32):
            vm.write(SHARD + block * BLOCK, os.urandom(BLOCK))
        if not do_bricks_die:
            vm.daemon.kill()

    # A pause of a second would end the delay of the post-op.
    with ThreadPoolExecutor(len(vms)) as guests:
        list(guests.map(write_and_die, vms))
    if do_bricks_die:
        for pid in others:
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda: not t.gluster.brick_pids(volume.name), 60, "the end of the bricks")
    for vm in vms:
        vm.daemon.kill()
    t.gluster.restart_bricks(volume.name)
    for vm in vms:
        vm.start()
        vm.write(SHARD + MIB, os.urandom(BLOCK))
    heal(t, volume, vms)


def writes_during_the_heal(t, volume, vms):
    """The brick misses only a post-op. The guests write before they have reconnected, ahead of the heal."""
    for vm in vms:
        vm.write(0, os.urandom(SIZE))
    brick, _ = kill_after_a_write(t, volume, vms)
    Path(t.path(CUT_OFF)).touch()
    wait_for(lambda: not any(counter(vm.second_half(0), "dirty") for vm in vms), 60, "the post-ops")
    t.gluster.restart_bricks(volume.name)
    waiting = {os.stat(vm.second_half(brick)).st_ino: vm for vm in vms}
    descriptors = f"/proc/{t.gluster.brick_pids(volume.name)[brick]}/fd"

    def write_to_open_files():
        for link in os.scandir(descriptors):
            with contextlib.suppress(FileNotFoundError):
                if vm := waiting.pop(link.stat().st_ino, None):
                    guests.append(pool.submit(write_behind_the_choice, vm))
        return not waiting

    def write_behind_the_choice(vm):
        # The read is as slow as one of the heal, which has then chosen its source.
        vm.client.read(0, BLOCK)
        vm.write(SIZE - BLOCK, os.urandom(BLOCK))

    with ThreadPoolExecutor(len(vms) + 1) as pool:
        # The daemon looks at its work when it starts.
        guests = [pool.submit(t.gluster.volume_set, volume.name, "cluster.self-heal-daemon", "on")]
        wait_for(write_to_open_files, 120, "the start of the heal")
        for guest in guests:
            guest.result()
    os.remove(t.path(CUT_OFF))
    restart(t, volume, vms, brick)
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


def create_second_shards(vms):
    """A request to the first shard begins with a lookup, which would hide the fault."""
    for vm in vms:
        vm.write(SHARD, os.urandom(2 * BLOCK))
    wait_for(lambda: not any(counter(vm.second_half(0), "dirty") for vm in vms), 60, "the post-ops")


def read_beside_the_write(vm, data):
    """Reads the next block until the write of `data` at SHARD has ended. Then reads the written block."""
    is_written = False
    while not is_written or vm.client.in_flight:
        while not is_written and vm.client.in_flight < 8:
            vm.client.submit(READ, SHARD + BLOCK, BLOCK)
        _, code, found = vm.client.receive()
        check_equal(code, 0)
        is_written |= not found
    with vm.noting_loss():
        compare(data, vm.client.read(SHARD, BLOCK), "the written block")


def first_write_in_flight_during_the_return(t, volume, vms):
    """The write has skipped brick 0, and waits for brick 1 while brick 0 returns."""
    data, slow = os.urandom(BLOCK), t.gluster.brick_pids(volume.name)[1]
    create_second_shards(vms)
    volume.kill(0)
    for vm in vms:
        vm.client.read(SHARD, BLOCK)
    os.kill(slow, signal.SIGSTOP)
    try:
        for vm in vms:
            vm.client.submit(WRITE, SHARD, data=data)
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
    create_second_shards(vms)
    for vm in vms:
        vm.client.read(SHARD, BLOCK)
        subprocess.run(["chattr", "+i", vm.second_half(0)], check=True)
        try:
            vm.client.submit(WRITE, SHARD, data=data)
            read_beside_the_write(vm, data)
        finally:
            subprocess.run(["chattr", "-i", vm.second_half(0)], check=True)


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
        only_the_c_driver_loses_data(own, *arguments)


KINDS = {"three replicas": ("replica3", {}), "an arbiter": ("arbiter", {}), "shards": ("replica3", VIRT)}
CRASH = (partial(second_failure, do_bricks_die=False), LATE_HEAL)
# The driver prevents these without its translator too.
SIMPLE_FAULTS = {
    "a busy guest meets a restart": (counters_during_a_restart, PINNED | LATE_HEAL),
    "QEMU dies during an outage": CRASH,
}
FAULTS = SIMPLE_FAULTS | {
    "the other bricks die during an outage": (partial(second_failure, do_bricks_die=True), LATE_HEAL),
    "a deep queue meets a restart": (
        deep_queue_during_a_restart,
        PINNED | LATE_HEAL,
        partial(far_away, 64000),
    ),
    "a write is in flight during the return": (
        first_write_in_flight_during_the_return,
        DIRECT | PINNED | LATE_HEAL,
        partial(far_away, 4000),
    ),
    "one brick refuses a write": (
        write_that_one_brick_refuses,
        DIRECT | PINNED | LATE_HEAL,
        partial(far_away, 4000),
    ),
    "the guest writes during the heal": (writes_during_the_heal, SLOW_HEAL | LATE_HEAL, can_be_cut_off),
}
FULL = (full_volume_without_a_brick, {"storage.reserve": "0", "performance.write-behind": "off"})


def fault_cases(who, protected, faults, kinds):
    return [
        (
            f"{who} loses nothing with {kind} if {title}",
            only_the_c_driver_loses_data,
            protected,
            *KINDS[kind],
            *row,
        )
        for title, row in faults.items()
        for kind in kinds
        # With shards the C driver doesn't meet that fault.
        if (kind, row[0]) != ("shards", write_that_one_brick_refuses)
    ]


def full_case(who, protected):
    title = f"{who} loses nothing if the volume is full during an outage"
    return title, on_a_small_volume, protected, "replica3", {}, *FULL


@test(core=True, alone=True)
def a_returning_brick_destroys_nothing(t):
    trials(t, with_translator, {}, "replica3", CRASH[1], CRASH[0], nearby)


def fallback_survives_a_crash(t):
    trials(t, without_translator, {}, "replica3", VIRT | CRASH[1], CRASH[0], nearby)


cases(
    "gluster/returns",
    [("without the translator a crash destroys nothing", fallback_survives_a_crash)],
    alone=True,
    only_in="debian13",
)
cases(
    "gluster/returns",
    [
        *fault_cases("our translator", with_translator, FAULTS, KINDS),
        *fault_cases("the fallback", without_translator, SIMPLE_FAULTS, KINDS),
        full_case("our translator", with_translator),
    ],
    alone=True,
    only_in=NO_CELL,
)


def rolling_restarts(t, kind, settings, does_hang=False):
    """The heal daemon runs beside the guests. Each brick is the preferred one for reads when it returns."""
    rounds = int(os.environ.get("QBR_REBOOTS", "1"))
    with Volume(t, kind) as volume, contextlib.ExitStack() as stack:
        configure(t, volume, {"cluster.choose-local": "off", **settings})
        vms = [Vm(t, stack, volume, name, far_away(1000, t, t.cell)) for name in ("one", "two")]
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
    "gluster/returns",
    [
        (f"our translator loses nothing in rolling restarts with {title}", rolling_restarts, *arguments)
        for title, arguments in VOLUMES.items()
    ],
    alone=True,
    only_in=NO_CELL,
)


def is_mapped(daemon, name):
    return name in Path(f"/proc/{daemon.process.pid}/maps").read_text()


@test(core=True)
def client_has_our_hooks_and_our_translator_and_not_debians(t):
    t.img("create", "-q", "-f", "raw", t.url(volume="replica3"), "1M")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node(volume="replica3"))
        names = "/qbr-hooks-", "/qbr-replicate-", "/afr.so"
        check_equal([is_mapped(daemon, name) for name in names], [True, True, False])
    check_equal(t.cell.run("qemu-io", "-f", "raw", "-c", "write 0 4k", t.url(volume="replica3")).err, "")


def log_names_what_is_missing(t, *parts):
    """The translator matters only with replicas. A second client of the process adds no warning."""
    cell = without(t, *parts)
    for volume in ("replica3", "plain"):
        t.img("create", "-q", "-f", "raw", t.url(volume=volume), "1M")
    of_hooks = ["hooks"] if "hooks" in parts else []
    for volumes, expected in ((["plain"], of_hooks), (["plain", "replica3"], list(parts))):
        opens = [f"-copen -o driver=raw {t.url(volume=volume)}" for volume in volumes]
        done = cell.run("qemu-io", *(word for first in opens for word in (first, "-cwrite 0 4k", "-cclose")))
        check(done.status == 0 and len(done.err.splitlines()) == len(expected), done)
        check_equal(re.findall(r"warning: gluster: .* there is no qbr-(\w+)-", done.err), expected)


def log_names_damaged_hooks(t):
    cell = without(t, "hooks")
    (path,) = Path(t.cell.folder).glob("qbr-hooks-*.so")
    Path(cell.folder, path.name).write_bytes(b"")
    done = cell.run("qemu-img", "create", "-q", "-f", "raw", t.url(volume="plain"), "1M")
    check(done.status == 0 and re.search(f"without our hooks .*{path.name}: file too short", done.err), done)


def truncated_image_stays_short(t):
    """A shard is allocated again only if the file still has it."""
    with Volume(t, "replica3") as volume:
        configure(t, volume, VIRT)
        volume.create()
        volume.kill(0)
        url = t.url(volume=volume.name)
        commands = ("-cwrite 5M 4k", "-ctruncate 1M", "-cwrite 0 4k", "-cflush")
        done = without_translator(t).run("qemu-io", "-f", "raw", "-t", "writeback", *commands, url)
        check_equal(done.status, 0)
        check_equal(json.loads(t.cell.run("qemu-img", "info", "--output=json", url).out)["virtual-size"], MIB)


def cut_off_client_leaves_the_other_its_copy(t):
    """One VM reaches brick 0 and the arbiter, and another brick 1 and the arbiter. The second writes first.
    The first doesn't know that, and an accusal of brick 1 would leave the image without a source."""
    with Volume(t, "arbiter") as volume, contextlib.ExitStack() as stack:
        configure(t, volume, DIRECT | LATE_HEAL)
        first = Vm(t, stack, volume, "shared", can_be_cut_off(t, t.cell))
        volume.kill(1)
        first.client.read(0, BLOCK)
        Path(t.path(CUT_OFF)).touch()
        t.gluster.restart_bricks(volume.name)
        # As the second VM's post-op would.
        for brick in (1, 2):
            accusal = struct.pack(">III", 1, 0, 0)
            os.setxattr(t.brick("shared", volume.name, brick), f"trusted.afr.{volume.name}-client-0", accusal)
        first.client.submit(WRITE, 0, data=os.urandom(BLOCK))
        check(first.client.receive()[1], "the write has succeeded on a stale copy")
        for brick in (0, 2):
            check_equal(counter(t.brick("shared", volume.name, brick), f"{volume.name}-client-1"), 0)


def operations_of_writes(t, volume, cell, name, stride):
    """Writes 256 blocks of an empty image that are `stride` apart, twice. Each eighth write is flushed."""
    create(t, volume, name, 256 * stride)
    with Daemon(cell, t.work) as daemon:
        daemon.add(volume.node(name))
        with Client(t.work, daemon.export()) as client:
            client.read(0, BLOCK)
            before = t.gluster.operations(volume.name)
            last = [None]

            def has_settled():
                last.append(t.gluster.operations(volume.name))
                return last[-1] == last[-2]

            # A group's repetition finds its shards still locked.
            for repetitions in (1, 2):
                for group, _ in itertools.product(range(0, 256, 8), range(repetitions)):
                    for number in range(group, group + 8):
                        client.write(number * stride, os.urandom(BLOCK))
                    client.flush()
                # The client releases a lock a second after its last write. Without the wait, the host's speed
                # would decide how many shards are still locked in the second round.
                wait_for(has_settled, 60, "the end of the operations", 1.5)
    return last[-1] - before


def writes_cost_the_same(t, kind, settings, stride):
    with Volume(t, kind) as volume:
        configure(t, volume, settings | LATE_HEAL)
        t.gluster.cli("volume", "profile", volume.name, "start")

        def check_costs(state, limits):
            theirs = operations_of_writes(t, volume, t.stock, f"c-{state}", stride)
            for name, cell, limit in limits:
                ours = operations_of_writes(t, volume, cell, f"{name}-{state}", stride)
                t.note(f"{state}, {name}: {ours.total()} operations; with the C driver {theirs.total()}")
                check(ours.total() <= limit * theirs.total(), f"{ours}; with the C driver {theirs}")

        # On a busy host a lock can expire between two writes.
        check_costs("healthy", [("ours", t.cell, 1.03), ("without", without_translator(t), 1.3)])
        volume.kill(0)
        check_costs("degraded", [("ours", t.cell, 1.1)])


def brick_without_the_file_slows_nothing(t):
    """As between a brick's return and the heal of a new image or shard."""
    with Volume(t, "replica3") as volume:
        configure(t, volume, DIRECT | LATE_HEAL)
        t.gluster.cli("volume", "profile", volume.name, "start")
        counts = []
        with contextlib.ExitStack() as stack:
            vms = [Vm(t, stack, volume, name, cell) for name, cell in (("ours", t.cell), ("c", t.stock))]
            volume.kill(0)
            for vm in vms:
                vm.write(0, os.urandom(BLOCK))
                path = Path(t.brick(vm.name, volume.name))
                gfid = os.getxattr(path, "trusted.gfid").hex()
                for link in (path, *path.parent.glob(f".glusterfs/*/*/{gfid[:8]}-*")):
                    link.unlink()
            restart(t, volume, vms, 0)
            for vm in vms:
                before = t.gluster.operations(volume.name)
                for _ in range(256):
                    vm.count()
                counts.append((t.gluster.operations(volume.name) - before).total())
    t.note(f"{counts[0]} operations; with the C driver {counts[1]}")
    check(counts[0] <= 1.1 * counts[1], counts)


cases(
    "gluster/returns",
    [
        ("a client that was cut off leaves the other its copy", cut_off_client_leaves_the_other_its_copy),
        ("a brick without the file slows nothing", brick_without_the_file_slows_nothing),
    ],
    alone=True,
)
COSTS = {
    "three replicas": ("replica3", DIRECT, BLOCK),
    "an arbiter": ("arbiter", DIRECT, BLOCK),
    "one shard": ("replica3", VIRT, BLOCK),
    "many shards": ("replica3", VIRT, SHARD),
}
cases(
    "gluster/returns",
    [
        ("log names the missing translator", log_names_what_is_missing, "replicate"),
        ("log names the missing hooks", log_names_what_is_missing, "hooks"),
        ("log names the missing hooks and translator", log_names_what_is_missing, "hooks", "replicate"),
        ("log names damaged hooks", log_names_damaged_hooks),
        ("without the translator a truncated image stays short", truncated_image_stays_short),
        *(
            (f"writes cost as much as with the C driver: {title}", writes_cost_the_same, *row)
            for title, row in COSTS.items()
        ),
    ],
    alone=True,
    only_in="debian13",
)
