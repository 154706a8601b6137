# SPDX-License-Identifier: GPL-2.0-or-later
"""Three accidents, each with a VM whose guest checks its data: a second VM on the disk, a full pool, and a
blocklisting by mistake."""

import contextlib
import os
import random
import signal
import time
import zlib
from concurrent.futures import ThreadPoolExecutor, wait

from lib.harness import Skip, cases, check, check_equal, test, wait_for
from lib.migration import Move
from lib.model import compare
from lib.nbd import READ as NBD_READ
from lib.nbd import Client, NbdError
from lib.qmp import Daemon, QmpError
from lib.rbd import (
    BITS,
    MIB,
    POOL,
    Served,
    c_cell,
    exported,
    features,
    info,
    make,
    node,
    plain,
    some_bytes,
    spec,
    url,
)
from lib.rbd_lock import DEFAULT, check_map
from lib.rbd_operator import BLOCK, PASSPHRASE, WITH_KEY, librbd
from lib.virtio import BUFFER, FLUSH, READ, WRITE, Disk, QueueGuest, Request, pausing_options
from .test_quota import make_full, more_space, wait_for_osds

SETTING = "rbd_default_map_options"
# A write of a whole object is a write-around.
SIZE, OBJECT = 16 * MIB, BUFFER
CACHES = {"none": {"cache": {"direct": True}}, "writeback": {}}


class Vm(QueueGuest):
    """A VM with the node "r". Its guest writes, reads and flushes, and must never see an error or a wrong
    byte."""

    def __init__(self, t, options, *args, content=bytes(SIZE), cell=None):
        super().__init__(cell or t.cell, t.work, 0, *args)
        self.content, self.drive, self._random, self._busy = bytearray(content), None, random.Random(1), {}
        try:
            self.add(options)
        except BaseException:
            self.kill()
            raise

    def __exit__(self, *exception):
        self.unmap()
        super().__exit__(*exception)

    def attach(self, **policies):
        self.drive = Disk(
            self, 0, "r", 1, 8, None, {"write-cache": "on", **pausing_options(self.cell), **policies}
        )
        return self

    def start(self):
        """Attach the disk before the VM runs. A hot-plug does not wait long for a refusal."""
        self.command("stop")
        self.attach().command("cont")

    def take_over(self, source):
        """The guest has migrated to this VM."""
        self.drive, self.content, self._busy = source.drive, source.content, source._busy
        self.drive.move_to(self)

    def status(self):
        return self.command("query-status")["status"]

    def _next(self):
        kind = self._random.choice("wwwWWrrrf")
        number = self._random.choice(
            [number for number in range(SIZE // OBJECT) if number not in self._busy.values()]
        )
        length = OBJECT if kind in "Wr" else BLOCK
        offset = number * OBJECT + self._random.randrange((OBJECT - length) // BLOCK + 1) * BLOCK
        request = (
            Request(READ, offset, length)
            if kind == "r"
            else Request(FLUSH if kind == "f" else WRITE, offset, data=self._random.randbytes(length))
        )
        self._busy[request] = number
        return request

    def _collect(self):
        for request, status, data in self.drive.done(0):
            check(status == 0, f"the guest's request of the kind {request.kind} has failed: {self.output()}")
            del self._busy[request]
            place = slice(request.offset, request.offset + request.length)
            if request.kind == READ:
                compare(bytes(self.content[place]), data, f"the read at {request.offset}")
            elif request.kind == WRITE:
                self.content[place] = request.data

    def send(self, requests):
        """Submit so many requests, or fewer if the VM pauses. Some are still in flight. Returns the VM's
        status."""
        end = time.monotonic() + 120
        while requests > 0 and self.status() == "running":
            check(time.monotonic() < end, f"the guest's requests hang: {self.output()}")
            self._collect()
            requests -= self.drive.submit(0, [self._next() for _ in range(self.drive.room(0))])
        return self.status()

    def flush(self):
        def is_idle():
            self._collect()
            return not self.drive.in_flight()

        wait_for(is_idle, 60, "the guest's requests")
        request = Request(FLUSH, 0, data=bytes(512))
        self._busy[request] = None
        self.drive.submit(0, [request])
        wait_for(is_idle, 60, "the guest's flush")
        return self

    def works(self):
        check(self.send(100) == "running", self.output())
        return self.flush()

    def pauses(self):
        """Work until QEMU pauses the VM; the event that says why."""
        check_equal(self.send(100000), "io-error")
        return self.wait_event("BLOCK_IO_ERROR")


def make_disk(t, options=None, ceph=None, pool=POOL, wanted=DEFAULT):
    make(t, "a", SIZE, "--object-size", f"{OBJECT}B", ceph=ceph, pool=pool, wanted=wanted)
    if options:
        (ceph or plain(t)).rbd("config", "image", "set", spec(t, pool=pool), SETTING, options)


def owner(t, ceph=None):
    (lock,) = (ceph or plain(t)).rbd_json("lock", "ls", spec(t))
    return lock


def refusal(action):
    """The message with which QEMU refuses something; None if it does not."""
    try:
        action()
    except QmpError as error:
        return str(error)
    return None


# --- one writer ---


@test(core=True)
def second_qemu_does_not_start_and_names_the_owner_that_has_not_written_yet(t):
    make_disk(t, "exclusive")
    with Served(t):
        lock = owner(t)
        done = t.cell.run("qemu-io", "-f", "raw", "-c", "write 0 4k", url(t), cwd=t.work)
        check(done.status == 1 and f"{lock['locker']} at {lock['address']}" in done.err, done)
    compare(bytes(SIZE), exported(t), "the image")


@test()
def second_qemu_with_librbd_gets_errors_for_its_writes(t):
    make_disk(t, "exclusive")
    with Vm(t, node(t)) as vm:
        vm.attach()
        for _ in ("before the first write", "after it"):
            second = Served(t, cell=c_cell(t), **CACHES["none"])
            with second.daemon, second.client as client:
                with contextlib.suppress(NbdError):
                    client.write(0, b"x" * BLOCK)
                    check(False, "the second QEMU has written")
                compare(bytes(vm.content), exported(t), "the image")
            vm.works()


@test()
def of_two_vms_that_start_at_the_same_moment_one_runs(t):
    for round_ in range(5):
        name = f"round{round_}"
        make(t, name, SIZE, wanted=DEFAULT)
        options = node(
            t, name, conf=plain(t).with_settings(t.path("host.conf"), rbd_default_map_options="exclusive")
        )
        with Vm(t, options) as one, Vm(t, options) as other, ThreadPoolExecutor(2) as pool:
            errors = list(pool.map(refusal, (one.start, other.start)))
            check(
                errors.count(None) == 1 and any("keeps the lock" in (error or "") for error in errors), errors
            )
            compare(bytes((one, other)[errors.index(None)].works().content), exported(t, name), "the image")


@test()
def readers_work_beside_one_writer_also_if_libvirt_opens_their_node_for_writing(t):
    make_disk(t, "exclusive")
    with Vm(t, node(t)) as vm:
        vm.attach().works()
        with Served(t, export={"writable": False}) as reader:
            compare(bytes(vm.content[:MIB]), reader.read(0, MIB), "what the reader gets")
        done = t.cell.run("qemu-img", "info", url(t), cwd=t.work)
        check(done.status == 0, done)
        vm.works()


@contextlib.contextmanager
def migrating_pair(t):
    if t.cell.version < (9, 1):
        raise Skip("the target of a migration ends when that fails")
    make_disk(t, "exclusive")
    with Vm(t, node(t)) as source, Vm(t, node(t), "-incoming", "defer") as target:
        source.attach().drive.plug_into(target)
        source.send(100)
        yield source, target


@test()
def one_writer_migrates_and_its_source_cannot_write(t):
    with migrating_pair(t) as (source, target):
        before = owner(t)
        Move(source, target).finish()
        target.take_over(source)
        wait_for(lambda: target.status() == "running", 60, "the target")
        target.works()
        check(owner(t) != before, before)
        message = refusal(lambda: source.command("cont"))
        check("keeps the lock" in (message or ""), message)
        compare(bytes(target.works().content), exported(t), "the image")


@test()
def one_writer_continues_after_a_cancelled_migration_and_is_still_protected(t):
    with migrating_pair(t) as (source, target):
        move = Move(source, target, "return-path")
        # The source has released the lock, and waits for the target.
        os.kill(target.pid, signal.SIGSTOP)
        move.go_on()
        wait_for(lambda: not plain(t).rbd_json("lock", "ls", spec(t)), 60, "the release of the lock")
        source.command("migrate_cancel")
        # With a return path QEMU may call the result a failure.
        wait_for(
            lambda: source.command("query-migrate")["status"] in ("cancelled", "failed"),
            60,
            "the end of the migration",
        )
        target.kill()
        wait_for(lambda: source.status() == "running", 60, "the source")
        compare(bytes(source.works().content), exported(t), "the image")
        check(
            "keeps the lock"
            in t.cell.run("qemu-io", "-f", "raw", "-c", "write 0 4k", url(t), cwd=t.work).err,
            "no refusal",
        )


@test()
def source_survives_a_failed_migration_during_which_a_second_writer_has_started(t):
    with migrating_pair(t) as (source, target):
        source.flush()
        move = Move(source, target, "return-path")
        os.kill(target.pid, signal.SIGSTOP)
        move.go_on()
        wait_for(lambda: not plain(t).rbd_json("lock", "ls", spec(t)), 60, "the release of the lock")
        with Served(t):
            target.kill()
            wait_for(lambda: source.status() == "running", 60, "the source")
            source.drive.submit(0, [Request(WRITE, 0, data=b"x" * BLOCK)])
            ((_, status, _),) = wait_for(lambda: list(source.drive.done(0)), 60, "the end of the write")
            check(status != 0, "the source has written")
        compare(bytes(source.content), exported(t), "the image")


@test(alone=True)
def one_writer_starts_again_after_it_was_killed(t):
    ceph = t.clusters.killable()
    make_disk(t, "exclusive", ceph)
    with Vm(t, node(t, ceph=ceph)) as first:
        first.attach().works().kill()
    with Vm(t, node(t, ceph=ceph), content=first.content) as second:
        compare(bytes(second.attach().works().content), exported(t, ceph=ceph), "the image")


# --- a full pool ---


def vm_pauses_at_a_quota(t, kind, cache):
    ceph, pool, features = t.clusters.killable(), "quota-pauses", sum(BITS[name] for name in DEFAULT)
    ceph.pool(pool)
    ceph.rbd("config", "pool", "set", pool, SETTING, "abort_on_full")
    image, content, key = spec(t, pool=pool), bytes(SIZE), PASSPHRASE if kind == "encrypted" else None
    if kind == "cloned":
        content = some_bytes(SIZE)
        ceph.load(spec(t, "parent"), content, "--object-size", f"{OBJECT}B")
        ceph.rbd("snap", "create", "--no-progress", spec(t, "parent") + "@s")
        ceph.rbd(
            "clone",
            "--rbd-default-clone-format",
            "2",
            "--rbd-default-features",
            str(features),
            spec(t, "parent") + "@s",
            image,
        )
    elif kind == "fully written":
        # An OSD takes overwrites in a full pool, although they need space after a snapshot.
        content = some_bytes(SIZE)
        ceph.load(image, content, "--object-size", f"{OBJECT}B")
    else:
        make_disk(t, None, ceph, pool, (*DEFAULT, "journaling") if kind == "journaled" else DEFAULT)
    with librbd(t, ceph, pool) as other:
        if key:
            ceph.rbd("resize", "--no-progress", "-s", f"{SIZE + other('encrypt', t.image('a'), key)}B", image)
        options = node(t, ceph=ceph, pool=pool, **cache, **({"encrypt": WITH_KEY["encrypt"]} if key else {}))
        with (
            Vm(t, options, *(WITH_KEY["daemon_args"] if key else ()), content=content) as vm,
            ThreadPoolExecutor(1) as operator,
        ):
            vm.attach().works()
            ceph.rbd("snap", "create", "--no-progress", f"{image}@s")
            filling = operator.submit(make_full, ceph, pool)
            try:
                while not filling.done() and vm.send(8) == "running":
                    wait([filling], timeout=0.2)
                filling.result()
                check_equal(vm.pauses()["nospace"], True)
                # Without space the VM pauses again.
                vm.command("cont")
                check_equal(vm.pauses()["nospace"], True)
            finally:
                more_space(ceph, pool)
            wait_for_osds(ceph)
            vm.command("cont")
            vm.works()
            check(vm.quit() == 0 and "its pool is full" in vm.output(), vm.output())
        found = other("checksums", t.image("a"), key)
    for number, checksum in enumerate(found):
        block = vm.content[number * BLOCK : (number + 1) * BLOCK]
        # librbd reads garbage where nobody has written to an encrypted image.
        check(
            checksum == zlib.crc32(block) or key and not any(block),
            f"librbd reads another block at {number * BLOCK}",
        )
    check_equal((len(found), info(t, pool=pool, ceph=ceph)["flags"]), (SIZE // BLOCK, []))


cases(
    "rbd/accidents",
    [
        (f"vm pauses at a quota and continues, {kind}, cache={name}", vm_pauses_at_a_quota, kind, cache)
        for kind in ("plain", "fully written", "cloned", "encrypted", "journaled")
        for name, cache in CACHES.items()
    ],
    alone=True,
)


@test(alone=True)
def vm_that_is_paused_at_a_quota_quits_at_once(t):
    """librados holds the probe for space back until it is cancelled."""
    ceph, pool, content = t.clusters.killable(), "quota-quits", some_bytes(SIZE)
    ceph.pool(pool)
    ceph.load(spec(t, pool=pool), content, "--object-size", f"{OBJECT}B")
    ceph.rbd("config", "image", "set", spec(t, pool=pool), SETTING, "abort_on_full")
    with Vm(t, node(t, ceph=ceph, pool=pool, **CACHES["none"]), content=content) as vm:
        vm.attach().works()
        make_full(ceph, pool)
        try:
            check_equal(vm.pauses()["nospace"], True)
            check(vm.quit() == 1 and "in the background" not in vm.output(), vm.output())
        finally:
            more_space(ceph, pool)


# --- a blocklisting ---


@contextlib.contextmanager
def blocklisted(t, wanted=DEFAULT, **cache):
    """A VM that QEMU has paused, with unflushed writes; a function that removes the entry."""
    ceph = plain(t)
    make_disk(t, wanted=wanted)

    def remove_entry():
        ceph.blocklist("rm", address)
        wait_for_osds(ceph)

    with Vm(t, node(t, **cache)) as vm, ThreadPoolExecutor(1) as operator:
        vm.attach(werror="stop", rerror="stop").works()
        address = owner(t)["address"]
        adding = operator.submit(ceph.blocklist, "add", address)
        vm.pauses()
        adding.result()
        yield vm, remove_entry


def vm_continues_after_a_blocklisting(t, wanted, cache):
    with blocklisted(t, wanted, **cache) as (vm, remove_entry):
        locker = owner(t)["locker"]
        vm.command("cont")
        vm.pauses()
        remove_entry()
        vm.command("cont")
        compare(bytes(vm.works().content), exported(t), "the image")
        check(
            owner(t)["locker"] == locker and "no other client has had its exclusive lock" in vm.output(),
            vm.output(),
        )
        # Notifications arrive again.
        plain(t).rbd("snap", "create", "--no-progress", spec(t) + "@s")
        check(owner(t)["locker"] == locker and vm.works().quit() == 0, vm.output())
    check_map(t, plain(t), spec(t))


cases(
    "rbd/accidents",
    [
        (
            f"blocklisted vm continues with all its writes, {kind}, cache={name}",
            vm_continues_after_a_blocklisting,
            wanted,
            cache,
        )
        for kind, wanted in (("plain", DEFAULT), ("journaled", (*DEFAULT, "journaling")))
        for name, cache in CACHES.items()
    ],
)


def reads_work_after_a_blocklisting(t, wanted, is_read_only):
    """libvirt opens the rbd node of a read-only disk with auto-read-only, and so for writing."""
    ceph, content = plain(t), some_bytes(SIZE)
    ceph.load(spec(t), content, *features(wanted))
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node(t, **{"auto-read-only": True, "cache": {"direct": True}}))
        daemon.add({"driver": "raw", "node-name": "f", "file": "r", "read-only": is_read_only})
        with Client(t.work, daemon.export("f", writable=not is_read_only), "f") as client:
            (watcher,) = ceph.rbd_json("status", spec(t))["watchers"]
            ceph.blocklist("add", watcher["address"])
            wait_for_osds(ceph)
            client.submit(NBD_READ, 0, BLOCK)
            check(client.receive()[1] != 0, "a blocklisted client has read")
            ceph.blocklist("rm", watcher["address"])
            wait_for_osds(ceph)
            compare(content, client.read_all(), "the disk")


cases(
    "rbd/accidents",
    [
        ("a read-only disk reads again after a blocklisting", reads_work_after_a_blocklisting, DEFAULT, True),
        (
            "a writable disk without exclusive-lock reads again after a blocklisting",
            reads_work_after_a_blocklisting,
            ("layering",),
            False,
        ),
    ],
)


def vm_stays_down(t, take_over):
    with blocklisted(t) as (vm, remove_entry):
        take_over(t)
        before = exported(t)
        remove_entry()
        vm.command("cont")
        vm.pauses()
        check("stays down" in vm.output(), vm.output())
        vm.quit()
    compare(before, exported(t), "the image")


def remove_the_lock(t):
    lock = owner(t)
    plain(t).rbd("lock", "remove", spec(t), lock["id"], lock["locker"])


def write_with_librbd(t):
    with Served(t, cell=c_cell(t)) as client:
        client.write(0, b"x" * BLOCK)


cases(
    "rbd/accidents",
    [
        ("blocklisted vm writes nothing after its lock was removed", vm_stays_down, remove_the_lock),
        ("blocklisted vm writes nothing after another client has written", vm_stays_down, write_with_librbd),
    ],
)
