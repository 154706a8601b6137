# SPDX-License-Identifier: GPL-2.0-or-later
"""The table of costs: what guests, libvirt and qemu-img cost the cluster, with QEMU's C driver as the judge.

A row is a piece of work, and a column is a kind of image. Both drivers do the work of each cell, and ours may
cost FACTOR times as much, plus SLACK. EXCEPTIONS has the cells that may cost more.
"""

import contextlib
import itertools
import os
import random
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from lib.costs import COLUMNS, DENSE, EMPTY, FULL, GIB, KIB, OBJECT, SCATTERED, THIN, Content, Cost, Trial
from lib.harness import NO_CELL, Skip, cases, check, check_equal, wait_for
from lib.migration import Move
from lib.nbd import FLUSH, NO_HOLE, READ, TRIM, WRITE, ZEROES, Client, StatusClient, StructuredClient
from lib.qmp import Machine
from lib.rbd import MIB, c_cell

FACTOR, SLACK = 1.3, Cost(operations=10, bytes=512 * KIB, rounds=5)
# Seconds. A loaded host makes concurrent requests look like a chain, so a cell with too many round trips is
# repeated at a greater distance.
ROUND_TRIPS = (0.002, 0.01, 0.05, 0.25)
PAGE = 8 * KIB
CONTENTS = {"a full": FULL, "an empty": EMPTY, "a scattered": SCATTERED}


def run(client, requests, depth=1, pause=0):
    """Sends requests, each (kind, offset, length) and perhaps flags, with `depth` of them in flight."""

    def receive():
        _, code, _ = client.receive()
        check(not code, f"a request fails with {code}")
        time.sleep(pause)

    for kind, offset, length, *flags in requests:
        if client.in_flight == depth:
            receive()
        client.submit(kind, offset, length, b"d" * length if kind == WRITE else b"", *flags)
    while client.in_flight:
        receive()


# --- the life of a disk ---


def opening(trial):
    image = trial.shared_image(SCATTERED)
    with trial.daemon() as daemon, trial.counted():
        daemon.add(trial.node(image))


def first_write(trial):
    with trial.guest(trial.image(FULL), has_written=False) as client, trial.counted():
        client.write(0, bytes(PAGE))


def closing(trial):
    with trial.guest(trial.image(SCATTERED)) as client:
        client.daemon.unexport("r")
        with trial.counted():
            client.daemon.remove("r")


def idle_minute(trial):
    """One disk of each column, to wait only once."""
    with contextlib.ExitStack() as stack:
        for column in COLUMNS:
            stack.enter_context(trial.guest(trial.image(SCATTERED, column)))
        with trial.counted():
            time.sleep(60)


def domstats(trial, has_written):
    with trial.guest(trial.shared_image(SCATTERED), has_written=has_written) as client, trial.counted():
        for _ in range(12):
            client.daemon.command("query-blockstats", query_nodes=True)
            client.daemon.command("query-named-block-nodes", flat=True)
            time.sleep(0.25)


def snapshot(trial):
    image = trial.image(SCATTERED)
    with trial.counted():
        trial.img("snapshot", "-c", "new", trial.url(image))


def snapshot_of_the_operator(trial):
    image = trial.image(SCATTERED)
    with trial.guest(image) as client, trial.counted():
        trial.ceph.rbd("snap", "create", "--no-progress", f"{image}@new")
        client.write(0, bytes(PAGE))


def resize(trial, content, size):
    with trial.guest(trial.image(content)) as client:
        client.daemon.unexport("r")
        with trial.counted():
            client.daemon.command("block_resize", node_name="r", size=size)


def migration(trial, disks, until_written):
    """From the moment at which the VM has stopped until it runs again, or until it has written to each
    disk."""
    if trial.cell.version < (10, 0):
        raise Skip("no export of this QEMU can have an inactive image")
    images = [trial.image(EMPTY) for _ in range(disks)]
    with contextlib.ExitStack() as stack:
        source, target = (
            stack.enter_context(Machine(trial.cell, trial.t.work, *args))
            for args in ((), ("-incoming", "defer"))
        )
        clients = {source: [], target: []}
        for host, its_clients in clients.items():
            host.raw("nbd-server-start", {"addr": {"type": "unix", "data": {"path": f"nbd{host.tag}"}}})
            for image in images:
                name = f"r{len(its_clients)}"
                host.add(trial.node(image, name))
                host.raw(
                    "block-export-add",
                    {"type": "nbd", "id": name, "node-name": name, "writable": True, "allow-inactive": True},
                )
                its_clients.append(stack.enter_context(Client(trial.t.work, f"nbd{host.tag}", name)))

        def write(host):
            for client in clients[host]:
                client.submit(WRITE, data=bytes(PAGE))
            for client in clients[host]:
                run(client, ())

        write(source)
        move = Move(source, target)
        with trial.counted():
            move.finish()
            if until_written:
                write(target)


# --- reads ---


def places(count, length, seed=1):
    chance = random.Random(seed)
    return [chance.randrange(DENSE.size // length) * length for _ in range(count)]


def stream(start, length, step):
    return [(READ, at, step) for at in range(start, start + length, step)]


def scattered_reads(count, length, seed=1):
    return [(READ, at, length) for at in places(count, length, seed)]


def streams(count, length, step):
    return [
        request
        for turn in zip(*(stream(number * (DENSE.size // count), length, step) for number in range(count)))
        for request in turn
    ]


def files(size):
    return [request for start in places(24 * MIB // size, size) for request in stream(start, size, 128 * KIB)]


def database():
    turns = enumerate(places(8, 32 * PAGE))
    return [
        request
        for turn, start in turns
        for request in stream(start, 32 * PAGE, PAGE) + scattered_reads(32, PAGE, 10 + turn)
    ]


def some_pages():
    chance = random.Random(1)
    return [request for request in stream(0, 24 * MIB, PAGE) if chance.random() < 0.15]


def reads(trial, requests, depth=1, pause=0, has_written=True, **settings):
    conf = trial.ceph.with_settings(trial.t.path("ceph.conf"), **settings)
    with trial.guest(trial.shared_image(DENSE), has_written=has_written, conf=conf) as client:
        # This spends the read-ahead's allowance.
        run(client, scattered_reads(300, 4 * KIB, seed=2), depth=4)
        with trial.counted():
            run(client, requests, depth, pause)


def reads_with_a_large_read_ahead(trial, requests):
    reads(trial, requests, rbd_readahead_max_bytes="4M")


def reads_of_holes(trial, has_written):
    with trial.guest(trial.shared_image(EMPTY), has_written=has_written) as client, trial.counted():
        run(client, [(READ, number * OBJECT + MIB, PAGE) for number in range(200)])


def reads_of_a_snapshot(trial):
    image = trial.image(SCATTERED)
    trial.ceph.rbd("snap", "create", "--no-progress", f"{image}@read")
    with trial.daemon() as daemon:
        daemon.add(trial.node(image, snapshot="read", **{"read-only": True}))
        with Client(trial.t.work, daemon.export("r", writable=False), "r") as client, trial.counted():
            run(client, [(READ, number * OBJECT, 4 * KIB) for number in range(200)])


# --- changes ---


def small_writes(count, objects):
    """Near the beginnings of the objects, as memstore allocates what lies before a write."""
    chance = random.Random(1)
    return [
        (WRITE, chance.randrange(objects) * OBJECT + chance.randrange(16) * 4 * KIB, 4 * KIB)
        for _ in range(count)
    ]


def changes(trial, content, requests, depth=1, is_cached=False, is_repeated=False):
    with trial.guest(trial.image(content), is_cached=is_cached) as client:
        if is_repeated:
            run(client, requests, 16)
            client.flush()
        with trial.counted():
            run(client, requests, depth)
            client.flush()


def overwrites(trial, requests, depth=1, is_cached=False):
    changes(trial, FULL, requests, depth, is_cached, is_repeated=True)


def with_flushes(requests, each):
    return [one for at in range(0, len(requests), each) for one in (*requests[at : at + each], (FLUSH, 0, 0))]


# --- block status, and what is built on it ---


def block_status(trial, content):
    with (
        trial.guest(trial.shared_image(content)) as guest,
        StatusClient(trial.t.work, f"nbd{guest.daemon.tag}", "r") as client,
        trial.counted(),
    ):
        at = 0
        while at < content.size:
            at += sum(length for length, _ in client.status(at, content.size - at))


@contextlib.contextmanager
def perhaps_running(trial, image, is_running):
    """Another process with the same driver owns the lock, if `is_running`."""
    with trial.guest(image, trial.near) if is_running else contextlib.nullcontext():
        yield


def export(trial, content, requests, depth, is_running=False):
    # In a shared clone, librbd's copyup for an earlier row has made an object 4 MiB long. The read-ahead
    # would spend its allowance there, and the rows of reads cover that.
    image = trial.image(content)
    with perhaps_running(trial, image, is_running), trial.daemon() as daemon:
        daemon.add(trial.node(image, **{"read-only": True}))
        with (
            StructuredClient(trial.t.work, daemon.export("r", writable=False), "r") as client,
            trial.counted(),
        ):
            run(client, requests, depth)


def job(daemon, command, device, target):
    daemon.raw(command, {"job-id": "j", "device": device, "target": target, "sync": "full"})
    if command == "blockdev-mirror":
        daemon.wait_event("BLOCK_JOB_READY")
        daemon.raw("block-job-cancel", {"device": "j"})
    check_equal(daemon.wait_event("BLOCK_JOB_COMPLETED").get("error"), None)


def job_from(trial, command, content):
    with trial.guest(trial.shared_image(content)) as client:
        client.daemon.add({"driver": "null-co", "node-name": "null", "size": content.size})
        with trial.counted():
            job(client.daemon, command, "r", "null")


def job_without_the_lock(trial, command):
    """The node has never been written to, and all but one of its objects are holes."""
    image, overlay = trial.shared_image(EMPTY._replace(objects=(100,))), trial.t.path("overlay")
    trial.img("create", "-q", "-f", "qcow2", overlay, str(EMPTY.size))
    with trial.daemon() as daemon:
        daemon.add(trial.node(image, **{"read-only": command == "block-stream"}))
        daemon.add(
            {
                "driver": "qcow2",
                "node-name": "top",
                "backing": "r" if command == "block-stream" else None,
                "file": {"driver": "file", "filename": overlay},
            }
        )
        with trial.counted():
            if command == "block-stream":
                daemon.raw(command, {"job-id": "j", "device": "top"})
                check_equal(daemon.wait_event("BLOCK_JOB_COMPLETED").get("error"), None)
            else:
                job(daemon, command, "r", "top")


def sparse_file(trial):
    path = trial.t.path("sparse")
    with open(path, "wb") as file:
        file.truncate(EMPTY.size)
        for number in range(0, 256, 16):
            os.pwrite(file.fileno(), b"d" * 64 * KIB, number * OBJECT)
    return path


def job_to(trial, command):
    with trial.daemon() as daemon:
        daemon.add(trial.node(trial.image(EMPTY)))
        daemon.add({"driver": "file", "node-name": "file", "filename": sparse_file(trial)})
        with trial.counted():
            job(daemon, command, "file", "r")


def tool(trial, words, content, is_running):
    image = trial.shared_image(content)
    target = ["--target-image-opts", f"driver=null-co,size={content.size}"] if words[0] == "convert" else []
    with perhaps_running(trial, image, is_running), trial.counted():
        trial.img(*words, "-U", "-f", "raw", trial.url(image), *target)


def convert_to(trial):
    source, image = sparse_file(trial), trial.image(EMPTY)
    with trial.counted():
        trial.img("convert", "-n", "-f", "raw", "-O", "raw", source, trial.url(image))


FIRST_WRITES = [(WRITE, number * OBJECT, 4 * KIB) for number in range(1, 41)]
SMALL, CROWD = (
    Content(4 * OBJECT, range(4), OBJECT),
    [(TRIM, OBJECT + at * 128 * KIB, 64 * KIB) for at in range(16)],
)
CONVERT, MEASURE = ("convert", "-n"), ("measure", "-O", "qcow2")
VM = {False: "without a VM", True: "beside its VM"}
ROWS = [
    ("open", opening),
    ("first write", first_write),
    ("close", closing),
    ("domstats before a write", domstats, False),
    ("domstats after a write", domstats, True),
    ("snapshot by qemu-img", snapshot),
    ("snapshot by the operator", snapshot_of_the_operator),
    ("resize to twice the size", resize, FULL, 2 * GIB),
    *((f"resize of {name} disk to a half", resize, content, GIB // 2) for name, content in CONTENTS.items()),
    *(
        (f"migration with {name}, {end}", migration, disks, until_written)
        for name, disks in (("1 disk", 1), ("12 disks", 12))
        for end, until_written in (("the downtime", False), ("until each disk is written", True))
    ),
    ("reads: random 4 KiB", reads, scattered_reads(300, 4 * KIB)),
    ("reads: random 4 KiB before a write", reads, scattered_reads(300, 4 * KIB), 1, 0, False),
    ("reads: random 4 KiB at depth 32", reads, scattered_reads(1600, 4 * KIB), 32),
    ("reads: random 64 KiB", reads, scattered_reads(200, 64 * KIB)),
    ("reads: 1 stream", reads, streams(1, 32 * MIB, 128 * KIB)),
    ("reads: 8 streams", reads, streams(8, 4 * MIB, 128 * KIB)),
    ("reads: 16 streams", reads, streams(16, 2 * MIB, 128 * KIB)),
    *((f"reads: files of {size} MiB", reads, files(size * MIB)) for size in (1, 2, 4)),
    ("reads: a database", reads, database()),
    ("reads: 15 % of the pages", reads, some_pages()),
    ("reads: ten a second", reads, streams(1, 5 * MIB, 128 * KIB), 1, 0.1),
    ("reads: a database, with a read-ahead of 4 MiB", reads_with_a_large_read_ahead, database()),
    (
        "reads: random 4 KiB, with a read-ahead of 4 MiB",
        reads_with_a_large_read_ahead,
        scattered_reads(300, 4 * KIB),
    ),
    ("reads: holes before a write", reads_of_holes, False),
    ("reads: holes after a write", reads_of_holes, True),
    ("reads: a scattered snapshot", reads_of_a_snapshot),
    *(
        (f"writes: first ones to {name} disk", changes, content, FIRST_WRITES)
        for name, content in CONTENTS.items()
    ),
    ("writes: random 4 KiB", overwrites, small_writes(200, 32)),
    ("writes: random 4 KiB at depth 32", overwrites, small_writes(960, 32), 32),
    ("writes: random 4 KiB, cached", overwrites, small_writes(960, 32), 1, True),
    ("writes: sequential 1 MiB", overwrites, [(WRITE, at * MIB, MIB) for at in range(16)]),
    (
        "writes: sequential 64 KiB, cached",
        overwrites,
        [(WRITE, at * 64 * KIB, 64 * KIB) for at in range(256)],
        1,
        True,
    ),
    ("flushes: after each write", overwrites, with_flushes(small_writes(100, 32), 1)),
    ("flushes: after each cached write", overwrites, with_flushes(small_writes(100, 32), 1), 1, True),
    ("flushes: after 64 cached writes", overwrites, with_flushes(small_writes(960, 128), 64), 1, True),
    *(
        (f"{work} of {name} disk", changes, content, [(kind, 0, GIB // 2)])
        for work, kind in (("discard", TRIM), ("zeroes", ZEROES))
        for name, content in CONTENTS.items()
    ),
    *(
        (
            f"{work} of 1 MiB on {name} disk",
            changes,
            content,
            [(kind, number * OBJECT, MIB, flags) for number in range(1, 33)],
        )
        for work, kind, flags in (("discards", TRIM, 0), ("allocated zeroes", ZEROES, NO_HOLE))
        for name, content in CONTENTS.items()
    ),
    ("16 discards at once in one object", changes, SMALL, CROWD, len(CROWD)),
    *((f"block status of {name} disk", block_status, content) for name, content in CONTENTS.items()),
    ("export: random 4 KiB", export, FULL, scattered_reads(300, 4 * KIB), 1),
    ("export: random 4 KiB at depth 16", export, FULL, scattered_reads(800, 4 * KIB), 16),
    *(
        (f"export: a scattered disk {vm}", export, SCATTERED, stream(0, 128 * MIB, 512 * KIB), 1, is_running)
        for is_running, vm in VM.items()
    ),
    *(
        (f"{work} of a scattered disk", job_from, f"blockdev-{work}", SCATTERED)
        for work in ("mirror", "backup")
    ),
    *(
        (f"{command} of a thin disk without the lock", job_without_the_lock, command)
        for command in ("block-stream", "blockdev-backup")
    ),
    *((f"{work} to an image", job_to, f"blockdev-{work}") for work in ("mirror", "backup")),
    *(
        (f"{words[0]} of {name} disk {vm}", tool, words, content, is_running)
        for words in (CONVERT, MEASURE)
        for name, content in (("a thin", THIN), ("a scattered", SCATTERED))
        for is_running, vm in VM.items()
    ),
    ("info", tool, ("info",), SCATTERED, False),
    ("convert to an image", convert_to),
]

# For each exception of the limit: the cells that it excuses, and the operations and round trips that they
# may cost in addition.
EXCEPTIONS = {
    # The object maps of the snapshots are updated in order, which keeps diffs correct after a crash. With
    # three snapshots that takes 2.4 times the round trips. librbd merges concurrent requests into its copyup,
    # so 16 concurrent discards take 18 operations instead of 3.
    "the first changes of an object in a clone": [
        (r"(writes: first|discards|allocated zeroes) .* (full|scattered) disk \[clone", 4 * 40, 4 * 40),
        (r"(discard|zeroes|resize) of a (full|scattered) disk.* \[clone", 2 * 128, 64),
        (r"16 discards at once in one object \[(plain )?clone", len(CROWD) - SLACK.operations, 0),
    ],
    # An OSD answers for a removed snapshot with zeroes, or with newer data; librbd does not check. While data
    # comes from a grandparent, the check takes one operation for each parent, 20 times a second at most. In a
    # snapshot without an object map it takes two operations for each read of a hole.
    "reads that a removal by another client would falsify": [
        (r"reads: ten a second \[clone", 2 * 40, 0),
        (r"reads: a scattered snapshot \[layering", 2 * 100, 2 * 100),
    ],
    # The source releases the locks, and the target reads the headers: 3 to 5 round trips with one disk, and 6
    # to 8 with twelve. The C driver hands each lock over at the first write, which is delayed about as long.
    # The target then makes its roll calls and takes the locks in the background, which counts here, too.
    "the downtime of a live migration": [
        (r"migration with 12 disks, the downtime", 22 * 12, 5),
        (r"migration with 12 disks, until each disk is written \[layering", 10 * 12, 5),
        (r"migration with 1 disk, the downtime", 10, 3),
    ],
}


def slack_of(cell):
    for pattern, operations, rounds in (one for cells in EXCEPTIONS.values() for one in cells):
        if re.match(pattern, cell):
            return Cost(SLACK.operations + operations, SLACK.bytes, SLACK.rounds + rounds)
    return SLACK


def judge(t, slack, column, work, *arguments):
    def cost(cell, round_trip):
        trial = Trial(t, cell, column, round_trip)
        work(trial, *arguments)
        return trial.cost

    for round_trip in ROUND_TRIPS:
        c, ours = cost(c_cell(t), round_trip), cost(t.cell, round_trip)
        above = [
            name
            for name, theirs, own, more in zip(Cost._fields, c, ours, slack)
            if own > FACTOR * theirs + more
        ]
        if above != ["rounds"]:
            break
    t.note(
        f"C, ours: {c.operations}, {ours.operations} operations; {c.bytes // KIB}, {ours.bytes // KIB} KiB; "
        f"{c.rounds}, {ours.rounds} round trips"
    )
    check(not above, f"too many {' and '.join(above)}")


# --- an administrator beside a deep queue ---

# The arguments of `rbd`. The image is a clone with the snapshot "old".
COMMANDS = {
    "snap create": "snap create --no-progress {}@new",
    "snap rm": "snap rm --no-progress {}@old",
    "snap protect": "snap protect {}@old",
    "snap rename": "snap rename {0}@old {0}@new",
    "resize": "resize --no-progress --size 32M {}",
    "flatten": "flatten --no-progress {}",
}
# QEMU's NBD server takes 16 requests of a client at a time.
CLIENTS, DEPTH = 4, 16


def reads_beside_a_deep_queue(t, cell, column, command):
    """The reads at the OSD, including the administrator's. The guest overwrites, so it reads no data."""
    trial, is_done = Trial(t, cell, column, 0.01), threading.Event()
    image, writes = trial.image(SMALL), small_writes(20 * DEPTH, len(SMALL.objects))
    trial.ceph.rbd("snap", "create", "--no-progress", f"{image}@old")

    def write(client):
        busy = itertools.takewhile(lambda _: not is_done.is_set(), itertools.cycle(writes))
        run(client, itertools.chain(busy, writes), DEPTH)

    with trial.guest(image) as guest, contextlib.ExitStack() as stack:
        run(guest, writes, DEPTH)
        clients = [stack.enter_context(Client(t.work, f"nbd{guest.daemon.tag}", "r")) for _ in range(CLIENTS)]
        before = trial.ceph.counters(0)
        writers = stack.enter_context(ThreadPoolExecutor(CLIENTS)).map(write, clients)
        try:
            wait_for(lambda: trial.ceph.counters(0)["op"] > before["op"] + len(writes), 60, "the writes")
            trial.ceph.rbd(*command.format(image).split())
        finally:
            is_done.set()
        list(writers)
        return trial.ceph.counters(0)["op_r"] - before["op_r"]


def judge_administrator(t, column, command):
    c, ours = (reads_beside_a_deep_queue(t, cell, column, command) for cell in (c_cell(t), t.cell))
    t.note(f"C, ours: {c}, {ours} reads")
    check(ours <= 2 * c, "too many reads of metadata")


# Without an object map both drivers read all of a thin disk, which takes minutes. The scattered disk shows
# the same.
CELLS = [
    (f"{row} [{column}]", column, *work)
    for row, *work in ROWS
    for column in COLUMNS
    if not (row.startswith("convert of a thin disk") and column == "layering")
]
CELLS.append(("writes: first ones to a full disk [plain clone]", "plain clone", changes, FULL, FIRST_WRITES))
CELLS.append(("16 discards at once in one object [plain clone]", "plain clone", changes, SMALL, CROWD, 16))
CELLS.append(("an idle minute [all]", None, idle_minute))
cases(
    "rbd/costs",
    [
        *((cell, judge, slack_of(cell), *rest) for cell, *rest in CELLS),
        *(
            (f"{name} beside {CLIENTS * DEPTH} writes [{column}]", judge_administrator, column, command)
            for name, command in COMMANDS.items()
            for column in ("plain clone", "layering clone")
        ),
    ],
    alone=True,
    only_in=NO_CELL,
)
