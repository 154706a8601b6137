# SPDX-License-Identifier: GPL-2.0-or-later
"""The table of outages: when an outage has ended, a VM with our driver is in no worse a state than one with
the C driver.

A row is an outage, a column is what happens to a VM meanwhile. One outage serves all columns and both
drivers, each with a VM and an image of its own. The images are clones with header, data, parent and journal
in four pools. Only end states are judged, never times. The tests after the table are about what must not
wait.
"""

import contextlib
import itertools
import os
import random
import resource
import subprocess
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

from lib.guest import SLOT
from lib.harness import cases, check, check_latency, wait_for
from lib.limits import leave_descriptors, leave_threads, limited_cell, set_limit
from lib.model import compare
from lib.qmp import Machine, QmpError
from lib.rbd import BITS, MIB, Served, c_cell, some_bytes
from lib.rbd_lock import DEFAULT
from lib.rbd_operator import BLOCK, OBJECT, librbd
from lib.virtio import FLUSH, READ, WRITE, ZEROES, Disk, QueueGuest, Request
from .test_journal import JOURNALED
from .test_quota import make_full, more_space, wait_for_osds

HEADERS, DATA, PARENTS, JOURNALS = POOLS = "headers", "objects", "parents", "journals"
CHAIN = "template", "volume", "disk"
SIZE, LARGER = MIB, 4 * MIB
# Seconds. An outage outlasts the waits of a migration's source and target together; it ends earlier if no VM
# waits for it.
OUTAGE = 10
# Seconds after which a VM counts as hung.
PATIENCE = 180
# The ports with which a PC's guest chooses a PCI bus, and ejects a device.
SELECT_BUS, EJECT = 0xAE10, 0xAE08


class Fault(Exception):
    """Something that a user would complain about. The C driver may have it, too."""

    def __init__(self, kind, detail=""):
        super().__init__(kind, detail)
        self.kind, self.detail = kind, detail


def checksums(data):
    return [zlib.crc32(data[at : at + BLOCK]) for at in range(0, len(data), BLOCK)]


class Vm:
    """A VM with one disk, and what its image should be. A subclass is a column: `meet` runs during the
    outage."""

    def __init__(self, scene, driver):
        self.scene, self.driver = scene, driver
        self.name = scene.t.image(f"{type(self).__name__}-{driver}")
        self.data, self.snapshots, self.overlap = bytearray(some_bytes(SIZE)), {}, SIZE
        # The blocks that were changed since the last flush.
        self.unflushed = set()
        self.faults, self.processes = {}, []
        self._random, self._objects = random.Random(self.name), itertools.count(1)
        scene.librbd("clone_across_pools", PARENTS, self.parent(), self.name, scene.features, DATA, JOURNALS)
        self.qemu = self.start()
        self.disk = Disk(self.qemu, 0, "r", 1, 8, (), {"write-cache": "on", "ioeventfd": False})

    def parent(self):
        return self.scene.parent

    def start(self, *args):
        qemu = self.scene.enter_context(
            QueueGuest(self.scene.cells[self.driver], self.scene.t.work, 0, *args)
        )
        self.processes.append(qemu)
        qemu.set_timeout(PATIENCE)
        qemu.add(self.scene.ceph.node(self.name, HEADERS, discard="unmap"))
        return qemu

    def prepare(self):
        """The VM has the lock, its first object, and a cache that is in use."""
        self.io(self.write(0))
        self.io(Request(FLUSH, 0, 512))

    def meet(self):
        raise NotImplementedError

    def finish(self):
        """After the outage."""
        status = self.command("query-status")["status"]
        if status != "running":
            raise Fault("the VM does not run", status)
        self.work()
        self.quit(self.qemu)

    def command(self, name, arguments=None, qemu=None):
        qemu = qemu or self.qemu
        try:
            return qemu.raw(name, arguments or {}, PATIENCE)
        except QmpError as error:
            raise Fault(f"{name} fails", error) from error

    def quit(self, qemu):
        status = qemu.quit(PATIENCE)
        if status != 0:
            raise Fault("QEMU does not exit" if status is None else "QEMU fails", status)

    def write(self, offset):
        return Request(WRITE, offset, data=self._random.randbytes(BLOCK))

    def requests(self):
        """Requests that need each pool: of the clone's own object, and of objects that only the parent
        has."""
        written, zeroed, read = (next(self._objects) * OBJECT for _ in range(3))
        return (
            self.write(BLOCK),
            Request(READ, 0, BLOCK),
            self.write(written + BLOCK),
            Request(ZEROES, zeroed, OBJECT, unmap=True),
            Request(READ, read, OBJECT),
        )

    def work(self):
        self.io(*self.requests())
        self.io(Request(FLUSH, 0, 512))

    def io(self, *requests):
        self.submit(requests)
        self.complete()

    def submit(self, requests):
        for request in requests:
            if request.kind in (WRITE, ZEROES):
                self.unflushed.update(
                    range(request.offset // BLOCK, (request.offset + request.length) // BLOCK)
                )
        check(self.disk.submit(0, requests) == len(requests), "the queue is full")

    def complete(self):
        def is_idle():
            for done in self.disk.done(0):
                self._completed(*done)
            if self.qemu.process.poll() is not None:
                raise Fault("QEMU fails", self.qemu.process.returncode)
            return not self.disk.in_flight()

        wait_until(is_idle, "a request does not complete")

    def _completed(self, request, status, data):
        place = slice(request.offset, request.offset + request.length)
        if status:
            raise Fault("a request fails", f"kind {request.kind} at {request.offset}")
        if request.kind == READ:
            compare(bytes(self.data[place]), data, f"{self.name}: the read at {request.offset}")
        elif request.kind == FLUSH:
            self.unflushed.clear()
        else:
            self.data[place] = request.data or bytes(request.length)

    def attempt(self, step):
        """Run a step, unless an earlier one has had a fault."""
        try:
            if not self.faults:
                step()
        except Fault as fault:
            self.faults[fault.kind] = fault.detail
        except (OSError, QmpError) as error:
            self.faults["QEMU does not answer"] = error

    def inspect(self):
        """Add the faults of the image as librbd finds it. Wrong data is not left to the judge."""
        found = self.scene.librbd("state", self.name)
        wanted = {
            "size": len(self.data),
            "snapshots": list(self.snapshots),
            "overlap": self.overlap,
            "invalid maps": [],
        }
        # After a fault QEMU may still run.
        if not self.faults:
            wanted |= {"lockers": 0, "watchers": 0}
        self.faults |= {f"wrong {key}": found[key] for key, value in wanted.items() if found[key] != value}
        if self.driver == "ours":
            for snapshot, sums in self.scene.librbd("checksums_of_versions", self.name, None):
                check(sums, f"librbd can't read {self.name}@{snapshot}")
                pairs = enumerate(zip(sums, checksums(self.snapshots.get(snapshot, self.data))))
                wrong = [
                    block for block, (one, other) in pairs if one != other and block not in self.unflushed
                ]
                check(not wrong, f"{self.name}@{snapshot} has wrong data in the blocks {wrong}")

    def report(self):
        faults = "; ".join(f"{kind} ({detail})" for kind, detail in self.faults.items())
        return f"{self.column}, {self.driver}: {faults or 'no fault'}"


def wait_until(condition, fault):
    end = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() > end:
            raise Fault(fault)
        time.sleep(0.05)


# --- the columns ---


class Io(Vm):
    column = "guest I/O"

    def meet(self):
        self.work()


class Pause(Vm):
    column = "stop and cont"

    def meet(self):
        self.submit(self.requests())
        self.command("stop")
        self.command("cont")
        self.complete()
        self.work()


class Migration(Vm):
    """The outage begins just before the switch-over. Management sends `cont` once, and ends the source."""

    column = "live migration"

    def __init__(self, scene, driver):
        super().__init__(scene, driver)
        self.target = self.start("-S", "-incoming", "defer")
        self.disk.plug_into(self.target)

    def prepare(self):
        super().prepare()
        for qemu, names in ((self.qemu, ("events", "pause-before-switchover")), (self.target, ("events",))):
            self.command(
                "migrate-set-capabilities",
                {"capabilities": [{"capability": name, "state": True} for name in names]},
                qemu,
            )
        address = {"uri": f"unix:move{self.target.tag}"}
        self.command("migrate-incoming", address, self.target)
        self.command("migrate", address)
        self._wait_status(self.qemu, "pre-switchover")

    def meet(self):
        source = self.qemu
        self.command("migrate-continue", {"state": "pre-switchover"})
        for qemu in (source, self.target):
            self._wait_status(qemu, "completed")
        self.qemu = self.target
        self.disk.move_to(self.target)
        self.command("cont")
        self.submit(self.requests())
        self.quit(source)
        self.complete()

    @staticmethod
    def _wait_status(qemu, wanted):
        while (status := qemu.wait_event("MIGRATION")["status"]) != wanted:
            if status == "failed":
                raise Fault("the migration fails")


class Snapshot(Vm):
    column = "snapshot"

    def meet(self):
        self.command("blockdev-snapshot-internal-sync", {"device": "r", "name": "during"})
        self.snapshots["during"] = bytes(self.data)
        self.work()


class Resize(Vm):
    column = "resize"

    def meet(self):
        self.command("block_resize", {"node-name": "r", "size": LARGER})
        self.data += bytes(LARGER - SIZE)
        self.io(self.write(LARGER - BLOCK))
        self.work()


class Unplug(Vm):
    """The disk goes with a write in its cache."""

    column = "hot-unplug"

    def meet(self):
        self.io(self.write(0))
        self.command("device_del", {"id": "disk0"})
        self.qemu.ask(f"outl {SELECT_BUS:#x} 0")
        self.qemu.ask(f"outl {EJECT:#x} {1 << SLOT:#x}")
        while self.qemu.wait_event("DEVICE_DELETED").get("device") != "disk0":
            pass
        self.command("blockdev-del", {"node-name": "r"})
        self.unflushed.clear()

    def finish(self):
        wait_until(lambda: not self.scene.librbd("state", self.name)["watchers"], "the image stays open")
        self.quit(self.qemu)


class Quit(Vm):
    """QEMU exits with a write in its cache."""

    column = "quit"

    def meet(self):
        self.io(self.write(0))
        self.quit(self.qemu)
        self.unflushed.clear()

    def finish(self):
        pass


class Flatten(Vm):
    """The operator has opened the image before the outage. The image is the last clone of a snapshot in the
    trash."""

    column = "an operator's flatten"

    def __init__(self, scene, driver):
        super().__init__(scene, driver)
        scene.in_pool(PARENTS, "change", self._parent, None, [["remove_snap", "s"]])
        self._operator = scene.new_client()
        self._operator("keep_open", self.name)

    def parent(self):
        self._parent = self.scene.new_parent(f"{self.name}-parent")
        return self._parent

    def meet(self):
        self.submit(self.requests())
        if errno := self._operator("flatten", self.name):
            raise Fault("the flatten fails", os.strerror(errno))
        self.overlap = 0
        self.complete()

    def inspect(self):
        super().inspect()
        if left := self.scene.in_pool(PARENTS, "state", self._parent)["snapshots"]:
            self.faults["the parent's snapshot stays in the trash"] = left


COLUMNS = (Io, Pause, Migration, Snapshot, Resize, Unplug, Quit, Flatten)


# --- the rows ---


class Scene(contextlib.ExitStack):
    """The VMs of one row, and a client on librbd."""

    def __init__(self, t, features):
        super().__init__()
        self.t, self.ceph, self.features = t, t.clusters.fragile(POOLS), sum(BITS[name] for name in features)
        self.cells = {"ours": limited_cell(t.cell), "C": limited_cell(c_cell(t))}
        self._lock = threading.Lock()

    def populate(self):
        self._client = self.new_client()
        self.parent = self.new_parent(self.t.image("parent"))
        self.vms = [column(self, driver) for column in COLUMNS for driver in self.cells]

    def new_client(self):
        client = self.enter_context(librbd(self.t, self.ceph, HEADERS))
        # After a failure it may wait for the cluster, or have an image open.
        self.callback(client.kill)
        return client

    def in_pool(self, pool, *words):
        with self._lock:
            self._client("enter_pool", pool)
            return self._client(*words)

    def librbd(self, *words):
        return self.in_pool(HEADERS, *words)

    def new_parent(self, name):
        self.in_pool(PARENTS, "create", name, SIZE, BITS["layering"], [[0, SIZE, 1]])
        self.in_pool(PARENTS, "snapshot", name, "s")
        return name


def pool_away(pool):
    """The pool has one of two replicas; now it needs both."""

    def outage(scene, undo):
        undo(scene.ceph.set_pool, pool, "min_size", 1)
        scene.ceph.set_pool(pool, "min_size", 2)
        wait_for_osds(scene.ceph)

    return outage


def monitors_away(scene, undo):
    undo(scene.ceph.cont_mon)
    scene.ceph.stop_mon()


def quota_reached(scene, undo):
    for pool in (HEADERS, DATA):
        undo(more_space, scene.ceph, pool)
        make_full(scene.ceph, pool)


def none_to_spare(leave, kind):
    """`kind` is prlimit's name of the limit that `leave` lowers."""

    def restore(qemu):
        # The process may have exited.
        with contextlib.suppress(OSError, subprocess.CalledProcessError):
            set_limit(qemu, kind, resource.getrlimit(getattr(resource, f"RLIMIT_{kind.upper()}"))[0])

    def outage(scene, undo):
        for qemu in (qemu for vm in scene.vms for qemu in vm.processes):
            undo(restore, qemu)
            leave(qemu, 0)

    return outage


def row(t, features, outage):
    """Without an outage neither driver may have a fault, which shows that the columns work."""
    with ThreadPoolExecutor(2 * len(COLUMNS)) as threads, Scene(t, features) as scene:
        scene.populate()
        list(threads.map(lambda vm: vm.prepare(), scene.vms))
        with contextlib.ExitStack() as end:
            if outage:
                outage(scene, end.callback)
            meetings = [threads.submit(vm.attempt, vm.meet) for vm in scene.vms]
            wait(meetings, OUTAGE)
            waiting = [vm for vm, meeting in zip(scene.vms, meetings) if not meeting.done()]
        for meeting in meetings:
            meeting.result()
        list(threads.map(lambda vm: vm.attempt(vm.finish), scene.vms))
        for vm in scene.vms:
            vm.inspect()
    for driver in scene.cells:
        t.note(
            f"waited, {driver}: {', '.join(vm.column for vm in waiting if vm.driver == driver) or 'nothing'}"
        )
    for vm in scene.vms:
        if vm.faults:
            t.note(vm.report())
    worse = [
        ours
        for ours, c in zip(scene.vms[::2], scene.vms[1::2])
        if ours.faults.keys() - c.faults.keys() or not outage and c.faults
    ]
    check(
        not worse,
        "\n".join(f"{vm.report()}\n{''.join(qemu.output() for qemu in vm.processes)}" for vm in worse),
    )


cases(
    "rbd/outages",
    [
        ("no outage", row, JOURNALED, None),
        ("the header's pool is away", row, DEFAULT, pool_away(HEADERS)),
        ("the header's pool is away, without exclusive-lock", row, ("layering",), pool_away(HEADERS)),
        ("the data pool is away", row, DEFAULT, pool_away(DATA)),
        ("the parent's pool is away", row, DEFAULT, pool_away(PARENTS)),
        ("the journal's pool is away", row, JOURNALED, pool_away(JOURNALS)),
        ("the monitors are away", row, DEFAULT, monitors_away),
        ("a quota is reached", row, DEFAULT, quota_reached),
        ("a quota is reached, with a journal in another pool", row, JOURNALED, quota_reached),
        ("no thread to spare", row, JOURNALED, none_to_spare(leave_threads, "nproc")),
        ("no file descriptor to spare", row, JOURNALED, none_to_spare(leave_descriptors, "nofile")),
    ],
    alone=True,
    only_in="debian13",
)


# --- what must not wait ---


def source_in_an_outage(t, stack, features, disks):
    """A VM whose disks have been written to, and whose headers' pool is away until `stack` ends; and the
    names of its nodes."""
    ceph, nodes = t.clusters.fragile(POOLS), [f"r{number}" for number in range(disks)]
    qemu = stack.enter_context(Machine(t.cell, t.work))
    for node in nodes:
        name = t.image(node)
        ceph.rbd(
            "create",
            "-s",
            "4M",
            "--data-pool",
            DATA,
            "--image-feature",
            ",".join(features),
            f"{HEADERS}/{name}",
        )
        qemu.add(ceph.node(name, HEADERS, node))
        qemu.io(node, "write -P 1 0 4k")
    qemu.command("migrate-set-capabilities", capabilities=[{"capability": "events", "state": True}])
    pool_away(HEADERS)(SimpleNamespace(ceph=ceph), stack.callback)
    return qemu, nodes


def migrate_and_continue(qemu):
    qemu.command("migrate", uri="exec:cat >/dev/null")
    while (status := qemu.wait_event("MIGRATION")["status"]) != "completed":
        check(status != "failed", qemu.output())
    # QEMU sends the event before it accepts `cont`.
    wait_for(lambda: qemu.command("query-status")["status"] == "postmigrate", 60, "the end of the migration")
    qemu.command("cont")
    check(qemu.command("query-status")["running"], "the VM does not run")


def downtime_of_many_disks(t):
    with contextlib.ExitStack() as stack:
        qemu, nodes = source_in_an_outage(t, stack, DEFAULT, 6)
        begun = time.monotonic()
        migrate_and_continue(qemu)
        took = time.monotonic() - begun
    t.note(f"migrate and cont with {len(nodes)} disks: {took:.1f} s")
    check_latency(took < 2 * len(nodes), f"{took:.1f} s for {len(nodes)} disks")


def source_writes_again(t):
    with contextlib.ExitStack() as stack:
        qemu, (node,) = source_in_an_outage(t, stack, ("layering",), 1)
        migrate_and_continue(qemu)
        for command in ("write -P 2 0 4k", "flush", "read -P 2 0 4k"):
            said = qemu.io(node, command)
            check("failed" not in said, said)


def exit_with_stuck_fetches(t):
    """The guest reads what was read ahead, and so starts further fetches, which the parent's pool never
    answers."""
    ceph, piece = t.clusters.fragile(POOLS), 128 << 10
    parent = f"{PARENTS}/{t.image('parent')}"
    ceph.load(parent, some_bytes(16 * MIB))
    ceph.rbd("snap", "create", "--no-progress", f"{parent}@s")
    ceph.rbd("clone", "--rbd-default-clone-format", "2", f"{parent}@s", f"{HEADERS}/{t.image('a')}")
    with contextlib.ExitStack() as stack, Served(t, pool=HEADERS, ceph=ceph) as guest:
        guest.write(16 * MIB - BLOCK, bytes(BLOCK))
        guest.flush()
        for offset in range(0, 6 * MIB, piece):
            guest.read(offset, piece)
        guest.read(7 * MIB, BLOCK)
        pool_away(PARENTS)(SimpleNamespace(ceph=ceph), stack.callback)
        for offset in range(6 * MIB, 7 * MIB, piece):
            guest.read(offset, piece)
        begun = time.monotonic()
    took = time.monotonic() - begun
    check("is not closed" not in guest.daemon.output(), guest.daemon.output())
    check_latency(
        "in the background" not in guest.daemon.output(),
        f"the exit takes {took:.1f} s: {guest.daemon.output()}",
    )


cases(
    "rbd/outages",
    [("the exit does not wait for the read-ahead while the parent's pool is away", exit_with_stuck_fetches)],
    alone=True,
    only_in="debian13",
)
cases(
    "rbd/outages",
    [
        ("the disks of a migration wait together for the header's pool", downtime_of_many_disks),
        (
            "a source without exclusive-lock writes after cont while the header's pool is away",
            source_writes_again,
        ),
    ],
    alone=True,
    only_in="qemu-10.0",
)


# --- a chain of three images, each header in a pool of its own ---


def chain_without_a_header(t, away, features):
    """Whatever the C driver does during the outage, ours does, too."""
    ceph, content = t.clusters.fragile((*CHAIN, DATA)), some_bytes(4 * MIB) + bytes(4 * MIB)
    template, volume = (f"{pool}/{t.image(pool)}" for pool in CHAIN[:2])
    options = (
        "--data-pool",
        DATA,
        "--rbd-default-features",
        str(sum(BITS[name] for name in features)),
        "--rbd-default-clone-format",
        "2",
    )
    ceph.load(template, content, "--object-size", "1M", *options)
    ceph.rbd("snap", "create", "--no-progress", f"{template}@s")
    ceph.rbd("clone", *options, f"{template}@s", volume)
    ceph.rbd("snap", "create", "--no-progress", f"{volume}@s")

    def write(guest):
        guest.write(2 * MIB, content[2 * MIB :][:BLOCK])
        guest.flush()

    steps = {
        "a read of the template's data": lambda guest: compare(
            content[MIB:][:BLOCK], guest.read(MIB, BLOCK), "the data"
        ),
        "a read of a hole": lambda guest: compare(bytes(BLOCK), guest.read(6 * MIB, BLOCK), "the hole"),
        "a copyup": write,
    }
    with (
        ThreadPoolExecutor(2 * len(steps)) as threads,
        contextlib.ExitStack() as guests,
        contextlib.ExitStack() as outage,
    ):
        disks = {}
        for number, key in enumerate(itertools.product(("ours", "C"), steps)):
            ceph.rbd("clone", *options, f"{volume}@s", f"{CHAIN[2]}/{t.image(str(number))}")
            disks[key] = guests.enter_context(
                Served(t, str(number), pool=CHAIN[2], ceph=ceph, cell=c_cell(t) if key[0] == "C" else t.cell)
            )
            disks[key].write(0, content[:BLOCK])
            disks[key].flush()
        pool_away(away)(SimpleNamespace(ceph=ceph), outage.callback)
        work = {key: threads.submit(steps[key[1]], guest) for key, guest in disks.items()}
        wait(work.values(), OUTAGE)
        waiting = {
            driver: [step for step in steps if not work[driver, step].done()] for driver in ("ours", "C")
        }
        outage.close()
        for job in work.values():
            job.result()
    t.note(f"waited: {waiting}")
    check(set(waiting["ours"]) <= set(waiting["C"]), waiting)


cases(
    "rbd/outages",
    [
        (f"the header of the {pool} of a chain is away, {kind}", chain_without_a_header, pool, features)
        for pool in CHAIN
        for kind, features in (("with the default features", DEFAULT), ("with layering alone", ("layering",)))
    ],
    alone=True,
    only_in="debian13",
)
