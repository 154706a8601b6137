# SPDX-License-Identifier: GPL-2.0-or-later
"""A pool is deleted, or gets the flag `eio`, while its images are open."""

import contextlib
import itertools
import json
import os
import pathlib
import re
import signal
import subprocess
import time

from lib import manual
from lib.harness import Failure, Skip, cases, check, check_equal, test, wait_for
from lib.model import compare
from lib.nbd import READ, ZERO, Client, NbdError, StatusClient
from lib.qmp import Daemon, QmpError
from lib.rbd import (
    BITS,
    DATA_POOL,
    MIB,
    POOL,
    Served,
    c_cell,
    exported,
    info,
    make,
    node,
    plain,
    snapshots,
    spec,
    url,
)
from lib.rbd_lock import DEFAULT

# Objects have 1 MiB. Requests go to the first one while the pool works, and to the one at LATER afterwards.
SIZE, LATER, BLOCK = 4 * MIB, 2 * MIB, 4096
CONTENT = b"\x5a" * SIZE
PLAIN, JOURNALED = ("layering", "deep-flatten"), (*DEFAULT, "journaling")
DOOMED = "doomed"
# For how many seconds an idle process is watched.
IDLE = 2
# Creates a chain of images, of which the first one has CONTENT. The last level has an image for each name.
CREATE = """
import rbd
chain, names, size = json.loads(sys.argv[2])
cluster.conf_set("rbd_default_clone_format", "2")
parent = None
for depth, (pool, data_pool, features) in enumerate(chain, 1):
    place, how = cluster.open_ioctx(pool), {"features": features, "order": 20, "data_pool": data_pool}
    for name in names if depth == len(chain) else [f"{names[0]}-{depth}"]:
        if parent:
            rbd.RBD().clone(*parent, "gold", place, name, **how)
        else:
            rbd.RBD().create(place, name, size, **how)
        with rbd.Image(place, name) as image:
            if not parent:
                image.write(b"\\x5a" * size, 0)
            if depth < len(chain):
                image.create_snap("gold")
    parent = place, name
"""
OMAP = """
with rados.ReadOpCtx() as op:
    values, _ = pool.get_omap_vals(op, "", "", 1000)
    pool.operate_read_op(op, sys.argv[2])
    print(json.dumps({key: value.hex() for key, value in values}))
"""


def level(pool=POOL, data=None, features=DEFAULT):
    return pool, data, features


WRITES = ("write", "first_write", "write_to_a_hole", "zeroes", "discard")
REQUESTS = ("read", "read_ahead", "block_status", "mirror", *WRITES)
# Block status may know of data without the pool. A discard of a whole object needs no parent.
OWN = set(REQUESTS) - {"block_status"}
INHERITED = OWN - {"discard", "write_to_a_hole"}
# For each use of the doomed pool: the chain of images, the oldest first, and the requests that need the
# pool. Parents without an object map make block status ask for their objects.
PLACES = {
    "the image's pool": ([level(DOOMED)], OWN),
    "the pool of an image without a lock": ([level(DOOMED, features=PLAIN)], OWN),
    "the data pool": ([level(data=DOOMED)], OWN),
    "the parent's pool": ([level(DOOMED, features=PLAIN), level()], INHERITED),
    "the parent's data pool": ([level(data=DOOMED, features=PLAIN), level()], INHERITED),
    "the grandparent's pool": ([level(DOOMED, features=PLAIN), level(), level()], INHERITED),
    "the grandparent's data pool": ([level(data=DOOMED, features=PLAIN), level(), level()], INHERITED),
    # The data outlives these pools.
    "the header's pool": ([level(DOOMED, DATA_POOL)], {"write_to_a_hole", "discard"}),
    "the pool of a parent with a data pool": ([level(DOOMED, DATA_POOL), level()], set()),
    "the journal's pool": ([level(features=JOURNALED)], set(WRITES)),
}


@contextlib.contextmanager
def frozen(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


class Doomed:
    """A new pool, and the images of a chain that uses it. `names` are the images of the last level. A
    journal is in the new pool, too."""

    def __init__(self, t, chain, *names, size=SIZE, pool="pool"):
        self._t, self._ceph, self.name = t, plain(t), t.image(pool)
        self._ceph.command("osd pool create", pool=self.name, pg_num=1)
        levels = [
            [self.name if one == DOOMED else one for one in (pool, data)]
            + [sum(BITS[name] for name in features if name != "journaling")]
            for pool, data, features in chain
        ]
        self._ceph.in_pool(POOL, CREATE, json.dumps([levels, [t.image(name) for name in names], size]))
        self.top = levels[-1][0]
        for name in names if "journaling" in chain[-1][2] else ():
            self._ceph.rbd("feature", "enable", "--journal-pool", self.name, spec(t, name), "journaling")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._remove()

    def _remove(self):
        self._ceph.command("osd pool rm", pool=self.name, pool2=self.name, yes_i_really_really_mean_it=True)

    def _wait_for_osd(self):
        """The OSD serves the pool until its placement groups have the monitor's newest map."""
        epoch = self._ceph.command("osd stat")["epoch"]
        wait_for(lambda: int(self._ceph.command("status", 0)["newest_map"]) >= epoch, 30, "the OSD's new map")
        # The OSD answers this client only when it has passed that map on to its placement groups.
        self._ceph.in_pool(
            POOL, "cluster.wait_for_latest_osdmap(); pool.write_full(sys.argv[2], b'')", self.name
        )

    def delete(self):
        self._remove()
        self._wait_for_osd()

    def set_eio(self):
        if self._t.cell.servers == "bookworm":
            raise Skip("Ceph 16 has no flag eio")
        self._ceph.set_pool(self.name, "eio", "true")
        self._wait_for_osd()


class Disk:
    """One image as a node of a daemon, with a method for each kind of request. A method raises NbdError or
    QmpError if the request fails, and Failure if its result is wrong."""

    def __init__(self, t, stack, daemon, name, pool, cache):
        self._t, self._daemon, self._name = t, daemon, name
        options = {"discard": "unmap", "cache": {"direct": cache == "none"}}
        daemon.add(node(t, name, name, pool, **options))
        self._client = stack.enter_context(Client(t.work, daemon.export(name), name))
        if name.endswith("block_status"):
            self._client.trim(SIZE - MIB, MIB)
            self._client.flush()
            daemon.add(node(t, name, f"{name}2", pool, **options, **{"read-only": True}))
            socket = daemon.export(f"{name}2", writable=False)
            self._status = stack.enter_context(StatusClient(t.work, socket, f"{name}2"))

    def read(self, offset):
        compare(CONTENT[:MIB], self._client.read(offset, MIB), "a read")

    def read_ahead(self, offset):
        if not offset:
            # For the lock.
            self.write(MIB)
        for at in range(offset, offset + 16 * BLOCK, BLOCK):
            compare(CONTENT[:BLOCK], self._client.read(at, BLOCK), "a small read")

    def block_status(self, offset):
        """A reader asks for the last object, as its copy of the owner's map lacks that object."""
        for at in (SIZE - MIB + BLOCK, offset) if offset else (0,):
            check(not any(bits & ZERO for _, bits in self._status.status(at, BLOCK)), "the status is zero")
        if not offset:
            self.write(SIZE - MIB)

    def write(self, offset):
        self._client.write(offset + BLOCK, CONTENT[:BLOCK])
        self._client.flush()

    def first_write(self, offset):
        """librbd has to acquire the lock."""
        if offset:
            self.write(offset)

    def write_to_a_hole(self, offset):
        """Has to update the object map."""
        if offset:
            self.write(offset)
        else:
            self.discard(LATER)

    def zeroes(self, offset):
        self._client.zero(offset + BLOCK, 64 * BLOCK)
        self._client.flush()

    def discard(self, offset):
        self._client.trim(offset, MIB)
        self._client.flush()

    def mirror(self, offset):
        daemon, target = self._daemon, f"{self._name}{offset}"
        with open(self._t.path(target), "wb") as file:
            file.truncate(SIZE)
        daemon.add({"driver": "file", "filename": target, "node-name": target})
        job = {"job-id": target, "device": self._name, "target": target, "sync": "full"}
        daemon.raw("blockdev-mirror", job)
        while (event := daemon.wait_event("JOB_STATUS_CHANGE")) not in (
            {"id": target, "status": status} for status in ("ready", "null")
        ):
            pass
        if event["status"] == "ready":
            daemon.raw("block-job-cancel", {"device": target})
        if error := daemon.wait_event("BLOCK_JOB_COMPLETED").get("error"):
            raise QmpError(error)
        with open(self._t.path(target), "rb") as file:
            compare(CONTENT, file.read(), "the mirror's target")


def outcome(request, offset):
    try:
        request(offset)
    except (NbdError, QmpError):
        return "fails"
    except Failure as failure:
        return f"is wrong ({failure})"
    return "succeeds"


def activity(pid):
    """The CPU seconds of a process, and how often the driver's threads have gone to sleep."""
    tasks = [path.read_text() for path in pathlib.Path(f"/proc/{pid}/task").glob("*/status")]
    sleeps = re.findall(
        r"^Name:\tqbr-rbd-(?:image|watch)$.*?^voluntary\S+\t(\d+)", "".join(tasks), re.M | re.S
    )
    return time.clock_gettime(~pid << 3 | 2), sum(map(int, sleeps))


def check_idle(daemon):
    """A job that repeats without a pause takes CPU time, or on a loaded host at least many turns."""
    before = activity(daemon.pid)
    time.sleep(IDLE)
    seconds, sleeps = (now - then for then, now in zip(before, activity(daemon.pid)))
    check(seconds < IDLE / 5 and sleeps < 300 * IDLE, f"{seconds:.2f} s of CPU time, {sleeps} turns")


def requests_fail(t, event, place, cache):
    """Each kind of request has an image of its own, and runs with both drivers. The guests are idle
    afterwards."""
    chain, failing = PLACES[place]
    cells = {"ours-": t.cell, "c-": c_cell(t)}
    with contextlib.ExitStack() as stack:
        pool = stack.enter_context(Doomed(t, chain, *map("".join, itertools.product(cells, REQUESTS))))
        daemons = {side: stack.enter_context(Daemon(cell, t.work)) for side, cell in cells.items()}
        requests = {
            (side, name): getattr(Disk(t, stack, daemons[side], side + name, pool.top, cache), name)
            for side, name in itertools.product(cells, REQUESTS)
        }
        for request in requests.values():
            request(0)
        event(pool)
        ours, c = ({name: outcome(requests[side, name], LATER) for name in REQUESTS} for side in cells)
        daemons["c-"].kill()
        t.note(f"with the C driver these fail: {' '.join(name for name in c if c[name] == 'fails')}")
        for name, result in ours.items():
            check(result in ("fails", "succeeds"), f"{name} {result}")
            check(result == "fails" or name not in failing, f"{name} succeeds")
        if event is Doomed.delete and failing:
            wait_for(lambda: f"pool '{pool.name}'" in daemons["ours-"].output(), 10, "the pool in the log")
        check_idle(daemons["ours-"])


cases(
    "rbd/pools",
    [
        (f"requests fail and no job spins after {name} {place} [{cache}]", requests_fail, event, place, cache)
        for name, event in (("the deletion of", Doomed.delete), ("the flag eio on", Doomed.set_eio))
        for place, cache in itertools.product(PLACES, ("none", "writeback"))
    ],
)


def convert_fails(t, place):
    with Doomed(t, PLACES[place][0], "a", size=16 * MIB) as pool, open(t.path("copy"), "wb") as copy:
        words = ("convert", "-m1", "-r2M", "-fraw", "-Oraw", url(t, pool=pool.top), copy.name)
        with t.cell.start("qemu-img", *words, stderr=subprocess.PIPE, text=True) as convert:
            wait_for(lambda: os.stat(copy.name).st_blocks * 512 >= MIB, 30, "the first data of the copy")
            with frozen(convert.pid):
                pool.delete()
            errors = convert.communicate(timeout=60)[1]
    check(convert.returncode == 1 and "No such device" in errors, f"status {convert.returncode}: {errors}")
    check_equal(errors.count(f"pool '{pool.name}'"), 1)


cases(
    "rbd/pools",
    [
        (f"convert fails, and names the pool once, after the deletion of {place}", convert_fails, place)
        for place in ("the image's pool", "the data pool", "the parent's data pool")
    ],
    core=True,
)


@test()
def fifo_quorum_reads_its_second_child_after_the_deletion_of_the_first_ones_pool(t):
    pathlib.Path(t.path("second")).write_bytes(CONTENT)
    with Doomed(t, [level(DOOMED)], "a") as pool, Daemon(t.cell, t.work) as daemon:
        children = [node(t, pool=pool.top), {"driver": "file", "filename": "second"}]
        quorum = {"driver": "quorum", "read-pattern": "fifo", "vote-threshold": 1, "children": children}
        daemon.add(quorum | {"node-name": "g"})
        with Client(t.work, daemon.export()) as guest:
            pool.delete()
            compare(CONTENT, guest.read_all(), "the quorum")


@test()
def clone_keeps_its_own_objects_after_the_deletion_of_its_parents_pool(t):
    with Doomed(t, [level(DOOMED), level()], "a") as pool, Served(t, cache={"direct": True}) as guest:
        guest.write(0, b"a" * BLOCK)
        pool.delete()
        check_equal(outcome(lambda offset: guest.read(offset, MIB), LATER), "fails")
        guest.write(BLOCK, b"b" * BLOCK)
        compare(b"a" * BLOCK + b"b" * BLOCK + CONTENT[2 * BLOCK : MIB], guest.read(0, MIB), "its own object")


@test()
def lock_is_released_after_the_deletion_of_the_data_pool(t):
    with Doomed(t, [level(data=DOOMED)], "a") as pool:
        with Served(t, cache={"direct": True}) as guest:
            guest.write(0, CONTENT[:BLOCK])
            pool.delete()
            check_equal(outcome(lambda offset: guest.write(offset, CONTENT[:BLOCK]), LATER), "fails")
        check_equal(plain(t).rbd("lock", "ls", spec(t)), "")


@test()
def advised_copy_is_writable_after_the_deletion_of_the_journals_pool(t):
    advice = manual.block("rbd-copy-without-journal").strip()
    with Doomed(t, PLACES["the journal's pool"][0], "a") as pool:
        pool.delete()
        with Served(t, cache={"direct": True}) as guest:
            check_equal(outcome(lambda offset: guest.write(offset, bytes(BLOCK)), 0), "fails")
            log = guest.daemon.output()
        plain(t).rbd(*advice.replace("IMAGE COPY", f"{spec(t)} {spec(t, 'copy')}").split()[1:])
    with Served(t, "copy") as guest:
        guest.write(0, b"a" * BLOCK)
    compare(b"a" * BLOCK + CONTENT[BLOCK:], exported(t, "copy"), "the copy")
    check(f"'{advice}'" in log and "journal reset" not in log, log)


@test()
def shared_connection_opens_an_image_in_a_pool_that_was_created_again(t):
    make(t)
    with Daemon(t.cell, t.work, variables={"QBR_RBD_SHARE_CONNECTIONS": "1"}) as daemon:
        with Doomed(t, [level(DOOMED)], "b"):
            daemon.add(node(t))
        with Doomed(t, [level(DOOMED)], "b") as pool:
            daemon.add(node(t, "b", "g", pool.top))
            with Client(t.work, daemon.export()) as guest:
                compare(CONTENT, guest.read_all(), "the new pool")


@test(alone=True)
def read_of_a_hole_needs_no_monitor(t):
    make(t, wanted=PLAIN)
    with Served(t, cache={"direct": True}) as guest:
        plain(t).stop_mon()
        try:
            compare(bytes(MIB), guest.read(0, MIB), "a hole")
        finally:
            plain(t).cont_mon()


# --- A pool that no image needs any more ---


def without_watch(t):
    """Options of Served for a user who may not watch."""
    plain(t).add_user("no-watch", "profile rbd-read-only")
    secret = f"secret,id=s,format=base64,data={plain(t).key('no-watch')}"
    return {"user": "no-watch", "key-secret": "s", "daemon_args": ("--object", secret)}


def omap(t, name):
    values = json.loads(plain(t).in_pool(POOL, OMAP, name))
    return {key: bytes.fromhex(value) for key, value in values.items()}


def retirement(t, features, place):
    """An image is flattened, and its parent's pool is deleted. Nobody notifies a client of the flatten of a
    parent."""
    ceph, chain = plain(t), [(*one[:2], features) for one in PLACES[place][0]]
    with contextlib.ExitStack() as stack:
        pool = stack.enter_context(Doomed(t, chain, "a"))
        ceph.rbd("snap", "create", "--no-progress", f"{spec(t)}@s")
        guests = {
            name: stack.enter_context(Served(t, writable=name == "the writer", **options))
            for name, options in {
                "the writer": {},
                "a reader": {},
                "a snapshot": {"snapshot": "s"},
                "a reader without a watch": without_watch(t),
                "a snapshot without a watch": without_watch(t) | {"snapshot": "s"},
            }.items()
        }
        for name, guest in guests.items():
            compare(CONTENT[:MIB], guest.read(0, MIB), name)
        writer = guests["the writer"]
        writer.write(0, CONTENT[:BLOCK])
        ceph.rbd("flatten", "--no-progress", spec(t, "a" if len(chain) == 2 else "a-2"))
        pool.delete()
        writer.write(LATER, CONTENT[:BLOCK])
        writer.flush()
        for name, guest in guests.items():
            compare(CONTENT, guest.read_all(), name)
        compare(CONTENT, exported(t), "librbd")


cases(
    "rbd/pools",
    [
        (
            f"flatten retires {place} under a writer, readers and snapshots [{name}]",
            retirement,
            features,
            place,
        )
        for place in PLACES
        if "parent's" in place
        for name, features in (("exclusive-lock", DEFAULT), ("no lock", PLAIN))
    ],
)


@test()
def clone_is_flattened_after_the_retirement_of_its_grandparents_pool(t):
    """The owner of the lock does the work, and has not read the grandparent since."""
    with Doomed(t, PLACES["the grandparent's pool"][0], "a") as pool, Served(t) as guest:
        guest.write(LATER, CONTENT[:BLOCK])
        guest.flush()
        plain(t).rbd("flatten", "--no-progress", spec(t, "a-2"))
        pool.delete()
        plain(t).rbd("flatten", "--no-progress", spec(t))
        compare(CONTENT, exported(t), "librbd")


@test()
def read_waits_for_a_flatten_after_the_retirement_of_an_older_parents_pool(t):
    """A flatten can remove the parent before it changes its image's header. The test restores that moment."""
    ceph = plain(t)
    with Doomed(t, [level(DOOMED), level(), level(), level()], "a") as pool, Served(t) as guest:
        compare(CONTENT[:MIB], guest.read(0, MIB), "the oldest parent")
        ceph.rbd("flatten", "--no-progress", spec(t, "a-2"))
        pool.delete()
        header = f"rbd_header.{info(t, 'a-3')['id']}"
        before = omap(t, header)
        for *words, image in (("flatten", "a-3"), ("snap", "purge", "a-2"), ("rm", "a-2")):
            ceph.rbd(*words, "--no-progress", spec(t, image))
        after = omap(t, header)
        ceph.update_omap(POOL, header, before)
        guest.submit(READ, LATER, MIB)
        check(not guest.has_reply(1), "the read doesn't wait")
        ceph.update_omap(POOL, header, after)
        ceph.rados("-p", POOL, "rmomapkey", header, "parent")
        _, error, data = guest.receive()
        check_equal(error, 0)
        compare(CONTENT[:MIB], data, "the flattened parent")


@test()
def last_snapshot_with_a_parent_is_removed_after_the_deletion_of_the_parents_pool(t):
    """Without deep-flatten only the snapshot keeps the parent."""
    with Doomed(t, [level(DOOMED), level(features=("layering",))], "a") as pool:
        plain(t).rbd("snap", "create", "--no-progress", f"{spec(t)}@s")
        plain(t).rbd("flatten", "--no-progress", spec(t))
        pool.delete()
        t.img("snapshot", "-d", "s", url(t), quiet=False)
    check_equal(snapshots(t), [])


@test()
def migration_retires_the_pool_of_its_source_under_a_reader_without_a_watch(t):
    ceph = plain(t)
    with Doomed(t, [level(DOOMED)], "source") as pool:
        ceph.rbd("migration", "prepare", spec(t, "source", pool.top), spec(t))
        with Served(t, writable=False, **without_watch(t)) as guest:
            compare(CONTENT[:MIB], guest.read(0, MIB), "the source")
            for step in ("execute", "commit"):
                ceph.rbd("migration", step, "--no-progress", spec(t))
            pool.delete()
            compare(CONTENT, guest.read_all(), "the target")
