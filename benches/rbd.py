# SPDX-License-Identifier: GPL-2.0-or-later
# Copyright (c) 2026 The qemu-block-rs authors
"""What is measured on rbd: our block-rbd.so, QEMU's own (with librbd), and what neither can do without: a
bare librados loop, and what QEMU itself does for a request."""

import os
import re
import shlex
import sys

from options import flat
from workload import CACHES, LARGE_SIZE, SIZES, Workload, bench, matrix

SUBJECTS = {
    "bare": "bare librados",
    "null": "QEMU without a driver (null-co)",
    "c": "C driver",
    "rust": "qemu-block-rs",
}
# The ones that whole commands are measured with.
DRIVERS = ("c", "rust")
# How the report looks at it: I/O per second.
VIEW = "rate"
MODULE = "block-rbd.so"
IMAGE_SIZE = 512 << 20
OBJECT_SIZE = 4 << 20
# The round trip of a real cluster, for the workloads that begin with "rtt-".
ROUND_TRIP_US = 1000
IMAGE = "bench.img"
# What clones are made of, a clone that is only read, and an image that is made anew before each run.
PARENT, CLONE, NEW = "parent.img", "clone.img", "new.img"
# A clone that has all its objects.
COPIED = "copied.img"
# Large images with the default features: an image and a clone that have all their objects, the clone's empty
# parent, and an image that is made anew before each run.
LARGE, LARGE_CLONE, LARGE_PARENT, EMPTY = "large.img", "large-clone.img", "large-parent.img", "empty.img"
# The objects of these images have so many bytes, and requests go there: a memstore has no sparse objects.
LARGE_BYTES = SIZES["64k"]
# The number of requests in a run that creates objects.
FIRST_WRITES = 1500
# A guest has flushed long before. Without this either driver would write the first tenth of a run through,
# which takes most of its time.
CACHED_AT_ONCE = ":rbd_cache_writethrough_until_flush=false"
ENCRYPTED = "encrypted.img"
LUKS_HEADER = 16 << 20
PASSPHRASE = "bench"
SECRET = ["--object", f"secret,id=key,data={PASSPHRASE}"]
# Images of which next to nothing is written, with the features that images have by default.
THIN = {"thin-200g": 200 << 30, "thin-50t": 50 << 40}
DEFAULT_FEATURES = "layering,exclusive-lock,object-map,fast-diff,deep-flatten"
# So many objects of each are written, far apart, and so much of each object.
THIN_OBJECTS = 64
THIN_BYTES = 64 << 10
# A file system that is copied to an image: its size, and the folder that makes it half full.
DISK_SIZE, DISK_FOLDER = "2G", "/usr/lib"
# How many files a virtual machine unpacks.
GUEST_FILES = 2500
# What begins like this takes long, and runs only if it is asked for. The key of an encrypted image takes
# either driver seconds.
SLOW = ("map-thin-50t", "convert-thin-50t", "luks-", "guest-")
# How qemu-storage-daemon exports its disk to the socket that served.py gives it, and how qemu-img opens that.
SOCKET = "/run/bench.sock"
EXPORTS = {
    "nbd": (
        ["--nbd-server", "addr.type=fd,addr.str=3", "--export", "nbd,id=e,node-name=disk,writable=on"],
        ["-f", "raw", f"nbd+unix:///disk?socket={SOCKET}"],
    ),
    "vhost-user": (
        ["--export", "vhost-user-blk,id=e,node-name=disk,writable=on,addr.type=fd,addr.str=3"],
        ["--image-opts", f"driver=virtio-blk-vhost-user,path={SOCKET},cache.direct=on"],
    ),
}


def large_workloads():
    """Random requests to the large images."""

    def cells(prefix, image, sizes=("4k",), depths=(1, 32), **more):
        random = {"orders": ("random",), "alignment": OBJECT_SIZE}
        return matrix(LARGE_SIZE, DRIVERS, prefix, image=image, sizes=sizes, depths=depths, **random, **more)

    both, cached = ("4k", "64k"), {"ops": ("write",), "caches": ("writeback",)}
    yield from cells("large-", LARGE, both)
    yield from cells("large-rtt-", LARGE, round_trip_us=ROUND_TRIP_US)
    yield from cells("large-copied-", LARGE_CLONE, both, **cached)
    yield from cells("large-holes-", LARGE_PARENT, ops=("read",), caches=("none",))
    yield from cells("large-first-", EMPTY, ops=("write",), count=FIRST_WRITES)
    # Many times what the cache holds.
    yield from cells("large-unflushed-", LARGE, ("64k",), count=4500, flush_after=4500, **cached)


class Rbd:
    """Argument lists of the clients. QBR_BENCH_* in the environment say where things are."""

    def __init__(self):
        self._conf = os.environ["QBR_BENCH_CONF"]
        self._pool = os.environ["QBR_BENCH_POOL"]
        self._features = os.environ["QBR_BENCH_FEATURES"]
        self._bare = os.environ["QBR_BENCH_BARE"]
        self._modules = os.environ["QBR_BENCH_MODULES"]
        self._files = os.environ["QBR_BENCH_FILES"]
        # A folder with a kernel, if a virtual machine is wanted.
        self._guest = os.environ.get("QBR_BENCH_GUEST")
        # What makes a client go first.
        self._first = os.environ["QBR_BENCH_FIRST"].split()
        self._user = "admin"
        self.qemu_img = "qemu-img"

    def about(self):
        """What the results depend on, besides machine and QEMU."""
        return (
            f"{os.environ.get('QBR_BENCH_LIBRARY', '')}, {os.environ.get('QBR_BENCH_CLUSTER', '')}; "
            f"{OBJECT_SIZE >> 20} MiB objects; {IMAGE_SIZE >> 20} MiB with the features {self._features}; "
            f"large: {LARGE_SIZE >> 30} GiB with the default features; "
            f"{' '.join(self._first)}"
        )

    def workloads(self):
        """All kinds of requests to an image; some to clones, encrypted images, and through a server; and a
        virtual machine."""
        # With direct I/O librbd has no cache.
        yield from matrix(IMAGE_SIZE, DRIVERS, limits=("bare", "null"))
        yield Workload("read-4m-seq-qd8-none", "read", OBJECT_SIZE, OBJECT_SIZE, 8, "none", DRIVERS)
        few = {"orders": ("random",), "depths": (1, 32), "caches": ("none",)}
        far = {"depths": few["depths"], "round_trip_us": ROUND_TRIP_US}
        yield from matrix(IMAGE_SIZE, DRIVERS, "rtt-", **far)
        # Nobody has the lock of CLONE, so each read also asks whether the clone has the object.
        parent = {"ops": ("read",), "sizes": ("4k", "64k"), "caches": ("none",), "image": CLONE}
        yield from matrix(IMAGE_SIZE, DRIVERS, "clone-", depths=few["depths"], **parent)
        yield from matrix(IMAGE_SIZE, DRIVERS, "rtt-clone-", **parent, **far)
        for depth in few["depths"]:
            # Each goes to an object that the clone doesn't have yet.
            yield Workload(
                f"clone-write-4k-first-qd{depth}-none",
                "write",
                SIZES["4k"],
                OBJECT_SIZE,
                depth,
                "none",
                DRIVERS,
                NEW,
                count=IMAGE_SIZE // OBJECT_SIZE,
            )
        yield from matrix(
            IMAGE_SIZE,
            DRIVERS,
            "copied-",
            ops=("write",),
            depths=few["depths"],
            caches=("writeback",),
            image=COPIED,
        )
        yield from large_workloads()
        # qemu-img bench takes no passphrase, a server does. Debian 12 has no client for this one.
        yield from matrix(
            IMAGE_SIZE,
            DRIVERS,
            "luks-",
            sizes=("4k", "1m"),
            image=ENCRYPTED,
            client="vhost-user",
            optional=True,
            **few,
        )
        for name, flush_after in {"flushed": 1, "buffered": 0}.items():
            yield Workload(
                f"nbd-write-4k-{name}",
                "write",
                SIZES["4k"],
                SIZES["4k"],
                1,
                "writeback",
                DRIVERS,
                IMAGE,
                "nbd",
                flush_after=flush_after,
            )
        for cache in CACHES if self._guest else ():
            yield Workload(
                f"guest-files-{cache}", "write", 0, 0, 1, cache, DRIVERS, NEW, "guest", count=GUEST_FILES
            )

    def module(self, subject):
        """(file, folder) that the subject has to load; no folder: the distribution's."""
        return {"c": (MODULE, None), "rust": (MODULE, self._modules)}.get(subject)

    def env(self, subject):
        return {"QEMU_MODULE_DIR": self._modules} if subject == "rust" else {}

    def io(self, subject, work, count):
        """The client that does `count` requests of a workload; it goes first, as its server does."""
        delay = f'LD_PRELOAD="$LD_PRELOAD:$QBR_BENCH_LATENCY" LATENCY_US={work.round_trip_us} exec "$@"'
        return [
            *self._first,
            *(["sh", "-c", delay, "-"] if work.round_trip_us else []),
            *self._client(subject, work, count),
        ]

    def _client(self, subject, work, count):
        if subject == "bare":
            return self._loop(work.op, work.size, work.step, work.depth, count)
        if work.client == "guest":
            return self._anew(NEW, self._create(NEW), self._machine(work))
        if work.client:
            return self._served(work, count)
        name = "null-co://" if subject == "null" else self._name(work.image or IMAGE) + CACHED_AT_ONCE
        # The first read replays a journal. The C driver's open has such a read, and QEMU's probe of the
        # format gives ours one, too.
        raw = () if "journaling" in self._features and subject in DRIVERS else ("-f", "raw")
        argv = bench(self.qemu_img, work, count, *raw, name)
        make = {NEW: self._clone, EMPTY: self._create_large}.get(work.image)
        return self._anew(work.image, make(work.image), argv) if make else argv

    def _anew(self, image, make, argv):
        """The client, once its image has been made anew. It is not measured before its first request."""
        return [
            "sh",
            "-c",
            f'{shlex.join(self._remove(image))} && {shlex.join(make)} && exec "$@"',
            "-",
            *argv,
        ]

    def _served(self, work, count):
        """A server of the image and its client. The server has the driver, so it is the process that is
        measured."""
        export, image = EXPORTS[work.client]
        node = {"node-name": "disk", **self._node(work.image), "cache": {"direct": work.cache == "none"}}
        return [
            sys.executable,
            os.path.join(os.path.dirname(__file__), "served.py"),
            SOCKET,
            "qemu-storage-daemon",
            *SECRET,
            "--blockdev",
            flat(node),
            *export,
            "--",
            *bench(self.qemu_img, work, count, *image),
        ]

    def _machine(self, work):
        """A virtual machine that makes a file system on the image and unpacks files there, as guest.sh has
        it."""
        return [
            "qemu-system-x86_64",
            "-M",
            "pc",
            "-m",
            "256",
            "-accel",
            "tcg",
            "-display",
            "none",
            "-nodefaults",
            "-no-reboot",
            "-serial",
            "stdio",
            "-kernel",
            f"{self._guest}/vmlinuz",
            "-initrd",
            f"{self._guest}/initrd",
            "-append",
            "console=ttyS0 quiet panic=-1",
            "-drive",
            f"file={self._files}/guest,format=raw,if=virtio,snapshot=on",
            "-drive",
            f"file={self._name(NEW)},format=raw,if=virtio,cache={work.cache}",
        ]

    def _name(self, image=IMAGE):
        return f"rbd:{self._pool}/{image}:id={self._user}:conf={self._conf}"

    def _node(self, image):
        node = {"driver": "rbd", "pool": self._pool, "image": image, "user": self._user, "conf": self._conf}
        return {**node, "encrypt": {"format": "luks2", "key-secret": "key"}} if image == ENCRYPTED else node

    def _rbd(self, *args):
        return ["rbd", "-c", self._conf, "--id", self._user, *args]

    def _create(self, image, size=IMAGE_SIZE, features=None):
        return self._rbd(
            "create",
            f"{self._pool}/{image}",
            "--size",
            f"{size}B",
            "--object-size",
            f"{OBJECT_SIZE}B",
            "--image-feature",
            features or self._features,
        )

    def _clone(self, image, parent=PARENT, features=None):
        return self._rbd(
            "clone",
            "--rbd-default-clone-format",
            "2",
            "--image-feature",
            features or self._features,
            f"{self._pool}/{parent}@base",
            f"{self._pool}/{image}",
        )

    def _create_large(self, image):
        return self._create(image, LARGE_SIZE, DEFAULT_FEATURES)

    def _remove(self, image):
        return self._rbd("rm", "--no-progress", f"{self._pool}/{image}")

    def _loop(self, op, *numbers):
        numbers = map(str, (IMAGE_SIZE, OBJECT_SIZE, *numbers))
        return [self._bare, self._conf, self._user, self._pool, IMAGE, op, *numbers]

    def prepare(self, names):
        """Commands that make the images, and whatever else is needed to measure what has these names."""
        yield self._create(IMAGE)
        yield self._loop("write", 1 << 20, 1 << 20, 8, IMAGE_SIZE >> 20)
        yield self._create(NEW)
        parts = {
            "clone-|copied-": self._clones,
            "copied-": self._copied,
            "large-": self._large,
            "luks-": self._encrypted,
            "-thin-": self._thin,
            "-disk": self._disk,
            "guest-": self._files_of_guest,
        }
        for part, commands in parts.items():
            if any(re.search(part, name) for name in names):
                yield from commands()

    def _fill(self, image):
        """Writes to all of an image, and no zeroes: those need not be copied to a clone."""
        return [
            "qemu-io",
            *SECRET,
            "--image-opts",
            "-c",
            f"write -P 1 0 {IMAGE_SIZE}",
            flat(self._node(image)),
        ]

    def _clones(self):
        yield self._create(PARENT)
        yield self._fill(PARENT)
        yield self._rbd("snap", "create", "--no-progress", f"{self._pool}/{PARENT}@base")
        yield self._clone(CLONE)

    def _copied(self):
        yield self._clone(COPIED)
        yield self._fill(COPIED)

    def _large(self):
        yield from map(self._create_large, (EMPTY, LARGE, LARGE_PARENT))
        yield self._rbd("snap", "create", "--no-progress", f"{self._pool}/{LARGE_PARENT}@base")
        yield self._clone(LARGE_CLONE, LARGE_PARENT, DEFAULT_FEATURES)
        for image in (LARGE, LARGE_CLONE):
            work = Workload(image, "write", LARGE_BYTES, OBJECT_SIZE, 32, "none", DRIVERS)
            yield bench(self.qemu_img, work, LARGE_SIZE // OBJECT_SIZE, "-f", "raw", self._name(image))

    def _encrypted(self):
        yield self._create(ENCRYPTED, IMAGE_SIZE + LUKS_HEADER)
        encrypt = self._rbd("encryption", "format", f"{self._pool}/{ENCRYPTED}", "luks2", "/dev/stdin")
        yield ["sh", "-c", f"printf {PASSPHRASE} | {shlex.join(encrypt)}"]
        yield self._fill(ENCRYPTED)

    def _thin(self):
        """Images with a few objects."""
        for image, size in THIN.items():
            yield self._create(image, size, DEFAULT_FEATURES)
            writes = (
                f"write -P 1 {number * (size // THIN_OBJECTS)} {THIN_BYTES}" for number in range(THIN_OBJECTS)
            )
            yield [
                "qemu-io",
                "-f",
                "raw",
                *(word for write in writes for word in ("-c", write)),
                self._name(image),
            ]

    def _disk(self):
        yield ["mke2fs", "-q", "-t", "ext4", "-d", DISK_FOLDER, f"{self._files}/disk", DISK_SIZE]

    def _files_of_guest(self):
        yield [
            "sh",
            os.path.join(os.path.dirname(__file__), "guest.sh"),
            f"{self._files}/guest",
            str(GUEST_FILES),
        ]

    def commands(self):
        """Whole commands: name, arguments, the text that ends their output where the output counts, and what
        goes before each run."""
        yield "info", [self.qemu_img, "info", self._name()], None
        yield (
            "convert-disk",
            [self.qemu_img, "convert", "-f", "raw", "-O", "raw", f"{self._files}/disk", self._name(NEW)],
            None,
            self._remove(NEW),
        )
        for image, size in THIN.items():
            yield (
                f"map-{image}",
                [self.qemu_img, "map", "-f", "raw", "--output=json", self._name(image)],
                None,
            )
            # To nowhere: what is measured is how the source is read.
            yield (
                f"convert-{image}",
                [
                    self.qemu_img,
                    "convert",
                    "-f",
                    "raw",
                    "-n",
                    "--target-is-zero",
                    "--target-image-opts",
                    self._name(image),
                    f"driver=null-co,size={size}",
                ],
                None,
            )


Driver = Rbd
