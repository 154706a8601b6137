# SPDX-License-Identifier: GPL-2.0-or-later
"""What a piece of work costs the cluster: the images to work on, and the counters."""

import collections
import contextlib
import itertools
import json
import os
import struct
import time

from .cell import Tree
from .harness import check
from .nbd import Client
from .qmp import Daemon
from .rbd import BITS, MIB, POOL, plain

KIB, GIB = 1 << 10, 1 << 30
OBJECT = 4 * MIB
# The operations and their bytes at the OSDs, and the round trips that follow one another.
Cost = collections.namedtuple("Cost", "operations bytes rounds")

DEFAULT = sum(
    BITS[name] for name in ("layering", "exclusive-lock", "object-map", "fast-diff", "deep-flatten")
)
Column = collections.namedtuple(
    "Column", "features stripe_unit stripe_count is_clone is_plain", defaults=(OBJECT, 1, False, False)
)
COLUMNS = {
    "default": Column(DEFAULT),
    "layering": Column(BITS["layering"]),
    "clone": Column(DEFAULT, is_clone=True),
    "striped": Column(DEFAULT | BITS["striping"], 64 * KIB, 4),
}
# Only single cells use the other kinds of images.
KINDS = COLUMNS | {
    "plain clone": Column(DEFAULT, is_clone=True, is_plain=True),
    "layering clone": Column(BITS["layering"], is_clone=True, is_plain=True),
}

# The size of a disk, the objects that exist, and how many bytes each has. Short objects cost as many
# operations as full ones.
Content = collections.namedtuple("Content", "size objects length", defaults=(4 * KIB,))
EMPTY, FULL, SCATTERED = Content(GIB, ()), Content(GIB, range(256)), Content(GIB, range(0, 256, 2))
THIN, DENSE = Content(16 * GIB, range(0, 4096, 256)), Content(256 * MIB, range(64), OBJECT)

# Creates an image, or a clone of a clone of it. Only the last clone is new for each call; it has three
# snapshots. A plain clone has one parent, and no snapshots.
CREATE = """
import rbd
name, base, (features, unit, count, is_clone, is_plain), size, objects, length = json.loads(sys.argv[2])
def clone(parent, child):
    with rbd.Image(pool, parent) as image:
        if not list(image.list_snaps()):
            image.create_snap("s")
            image.protect_snap("s")
    rbd.RBD().clone(pool, parent, "s", pool, child, features=features)
if not is_clone or base not in rbd.RBD().list(pool):
    first = base if is_clone else name
    rbd.RBD().create(pool, first, size, old_format=False, features=features,
        **({"stripe_unit": unit, "stripe_count": count} if count > 1 else {}))
    with rbd.Image(pool, first) as image:
        for number in objects:
            start = number // count * count * (4 << 20) + number % count * unit
            for at in range(0, length, unit):
                image.write(b"d" * min(unit, length), start + at * count)
    if is_clone:
        clone(base, base + "-child")
if is_plain:
    clone(base, name)
elif is_clone:
    clone(base + "-child", name)
    with rbd.Image(pool, name) as image:
        for number in range(3):
            image.create_snap(f"s{number}")
"""
_numbers = itertools.count()
_unchanged = {}


def operations(ceph):
    """The operations at the OSDs so far. The counter "op" lacks those that find no object."""
    return sum(ceph.counters(osd)["op_before_dequeue_op_lat"]["avgcount"] for osd in range(ceph.osds))


def traffic(ceph):
    """The bytes that the OSDs have "received" and "sent" so far, including those of failed operations."""
    return _of_messengers(ceph, received="msgr_recv_bytes", sent="msgr_send_bytes")


def messages(ceph):
    """The messages that the OSDs have received so far, as "op". operations() also counts each time that an
    OSD puts an operation back, as it does with concurrent comparisons in one object."""
    return _of_messengers(ceph, op="msgr_recv_messages")


def _of_messengers(ceph, **names):
    loggers = [logger for osd in range(ceph.osds) for logger in ceph.perf_dump(osd).values()]
    return collections.Counter({key: sum(one.get(name, 0) for one in loggers) for key, name in names.items()})


class Trial:
    """One driver's run of one cell. `cell` has its programs, at a distance of `round_trip` seconds; `cost`
    and `traffic` are the results."""

    def __init__(self, t, cell, column, round_trip):
        self.t, self.ceph, self.column, self.cost = t, plain(t), column, None
        self._rounds = t.path("rounds")
        with open(self._rounds, "wb") as file:
            file.write(bytes(8))
        self.near = cell
        self.cell = cell.behind(
            "env",
            f"LD_PRELOAD={Tree.get(t.stock.suite).library('latency')}",
            f"LATENCY_US={int(round_trip * 1e6)}",
            f"LATENCY_ROUNDS={self._rounds}",
        )

    def image(self, content, column=None):
        """The name of a new image."""
        name, base = (
            f"costs-{os.getpid()}-{next(_numbers)}",
            f"costs-{os.getpid()}-base-{content.size}-{len(content.objects)}",
        )
        self.ceph.in_pool(
            POOL,
            CREATE,
            json.dumps(
                [
                    name,
                    base,
                    KINDS[column or self.column],
                    content.size,
                    list(content.objects),
                    content.length,
                ]
            ),
        )
        return name

    def shared_image(self, content):
        """The name of an image that other trials use, too. They leave its content as it is."""
        key = self.ceph, content, self.column
        if key not in _unchanged:
            _unchanged[key] = self.image(content)
        return _unchanged[key]

    def url(self, image):
        return self.ceph.url(f"{POOL}/{image}")

    def node(self, image, name="r", is_cached=False, **more):
        return self.ceph.node(image, POOL, name, discard="unmap", cache={"direct": not is_cached}, **more)

    @contextlib.contextmanager
    def daemon(self, cell=None):
        """A storage daemon that ends in the usual way, so it leaves no lock."""
        with Daemon(cell or self.cell, self.t.work) as daemon:
            try:
                yield daemon
            except Exception:
                # The daemon is killed, and its lock would add to the costs of later trials.
                _unchanged.clear()
                raise
            check(daemon.quit() == 0, daemon.output())

    @contextlib.contextmanager
    def guest(self, image, cell=None, has_written=True, **options):
        """The client of a VM's disk. With `has_written` the VM owns the lock, if the image has one."""
        with self.daemon(cell) as daemon:
            daemon.add(self.node(image, **options))
            with Client(self.t.work, daemon.export("r"), "r") as client:
                client.daemon = daemon
                if has_written:
                    client.write(0, b"d" * 4 * KIB)
                    client.flush()
                yield client

    def img(self, *args):
        done = self.cell.run("qemu-img", *args, cwd=self.t.work, timeout=300)
        check(done.status == 0, done)

    def _round(self):
        with open(self._rounds, "rb") as file:
            return struct.unpack("l", file.read())[0]

    def _at_the_osds(self):
        """Operations and bytes so far, once the work in the background has ended."""
        last = None
        while True:
            osds = [self.ceph.counters(osd) for osd in range(self.ceph.osds)]
            now = operations(self.ceph), sum(osd["op_in_bytes"] + osd["op_out_bytes"] for osd in osds)
            if now == last:
                return now
            last = now
            time.sleep(0.05)

    @contextlib.contextmanager
    def counted(self):
        """The work within it is the trial's cost."""
        before, earlier = (*self._at_the_osds(), self._round()), traffic(self.ceph)
        yield
        rounds = self._round()
        self.cost = Cost(*(now - then for now, then in zip((*self._at_the_osds(), rounds), before)))
        self.traffic = (traffic(self.ceph) - earlier).total()
