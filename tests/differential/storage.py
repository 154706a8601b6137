# SPDX-License-Identifier: GPL-2.0-or-later
"""The servers below each driver. One run at a time uses a Storage, so its faults and costs are its own."""

import collections
import contextlib
import glob
import itertools
import json
import os
import re
import signal

from content import MIB
from lib.ceph import Ceph
from lib.costs import operations
from lib.gluster import Gluster
from lib.replication import free_port

# The commands of commands.sh before a step, and beside the step. Requests are in flight at a reset or a
# crash.
FAULTS = {
    "slow": ("each freeze {servers}", "stutter 0.35 {seconds} {servers}; each thaw {servers}"),
    "very slow": ("each freeze {servers}", "stutter 2.5 {seconds} {servers}; each thaw {servers}"),
    "silent": ("each freeze {servers}", "sleep {seconds}; each thaw {servers}"),
    "reset": (
        "each freeze {servers}",
        "sleep {seconds}; each reset_connections {servers}; each thaw {servers}",
    ),
    "crashed": ("each freeze {servers}", "sleep {seconds}; each crash {servers}; each start {servers}"),
    "down": ("each crash {servers}", "sleep {seconds}; each start {servers}"),
    "full": ("each fill {servers}", "sleep {seconds}; each free_space {servers}"),
    "frozen": ("freeze {vm} || true", "sleep {seconds}; thaw {vm} || true"),
    "locked": (
        "c rbd lock add disk script || true",
        "sleep {seconds}; rbd_unlock disk script --rbd-blocklist-on-break-lock=false",
    ),
}
OUTAGES = ("slow", "very slow", "silent", "silent", "silent", "reset", "crashed", "down", "down")


def space_of(paths):
    """The bytes that files take; hard links count once."""
    blocks = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            status = os.lstat(path)
            blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


class Storage:
    """A subclass also has CHOICES, and these methods:

    faults(disk)         the pairs of a key of FAULTS and servers that a scenario chooses from
    prepare(world)       empties the servers, and copies the file `initial` to the image `disk`
    url(name)            the file name of an image
    node(name)           its arguments for blockdev-add
    operations()         a Counter of the requests at the servers, by their type
    space()              the bytes in use at the servers
    """

    # Whether the driver can create images.
    CREATES = True

    def __init__(self, name, suite):
        self.name, self.suite, self.variables = name, suite, {}

    def recovery(self, fault):
        """A command that gives the clients time to reconnect. Their pauses grow up to 16 s, and no event ends
        them."""
        return f"sleep {5 + min(fault.seconds, 13) * (fault.kind == 'down')}"

    def replicas(self):
        """The files that each should have the whole image `disk`."""
        return []

    def portable(self, line):
        """A command without what only these servers have."""
        return line

    def release(self):
        """Ends a run."""

    def destroy(self):
        """Stops the servers. The next run starts new ones."""


class RbdStorage(Storage):
    """A monitor and an OSD, with a new pool for each run."""

    LAYOUTS = {
        "default": "",
        "clone": "",
        "layering": "--image-feature layering",
        "striped": "--stripe-unit 64K --stripe-count 3",
    }
    CHOICES = {"layout": ("default", "default", "default", "clone", "clone", "layering", "striped")}
    _ceph = None

    @staticmethod
    def faults(_):
        return [
            *itertools.product(OUTAGES, ("osd", "mon")),
            ("silent", "mon osd"),
            *[("full", "osd"), ("locked", "disk")] * 3,
        ]

    def prepare(self, world):
        if not self._ceph:
            self._ceph = Ceph(self.name, self.suite, store="bluestore")
            self._ceph.start()
            self._ceph.command("config set", who="osd", name="osd_delete_sleep", value="0.001")
            self.variables = {"QBR_CEPH": self.name, "CEPH_CONF": self._ceph.conf}
        self._ceph.command("osd pool rm", pool="rbd", pool2="rbd", yes_i_really_really_mean_it=True)
        self._ceph.command("osd pool create", pool="rbd", pg_num=1)
        world.log('ceph_server start --store bluestore; ceph_server pool rbd; eval "$(ceph_server env)"')
        layout = world.disk["layout"]
        lines = [
            f"import {self.LAYOUTS[layout]} {world.path('initial')} {'base' if layout == 'clone' else 'disk'}"
        ]
        if layout == "clone":
            lines += ["snap create base@base", "clone --rbd-default-clone-format 2 base@base disk"]
        if world.disk["snapshot"] and world.disk["format"] == "raw":
            lines.append("snap create disk@old")
        for line in lines:
            world.log(f"c rbd {line}")
            self._ceph.rbd(*line.split())

    def url(self, name):
        return f"rbd:rbd/{name}"

    def node(self, name):
        return {"driver": "rbd", "pool": "rbd", "image": name}

    def operations(self):
        return collections.Counter(op=operations(self._ceph))

    def space(self):
        (pool,) = self._ceph.command("osd dump")["pools"]
        return self._ceph.command("dump_pool_statfs", 0, poolid=pool["pool"])["allocated"]

    def destroy(self):
        if self._ceph:
            self._ceph.destroy()
        self._ceph = None


class GlusterStorage(Storage):
    """A glusterd with one volume of each layout, on a small file system of its own."""

    CHOICES = {"layout": ("plain", "plain", "replica3", "shard")}
    SMALL_STORE = {"QBR_BRICK_STORE": "file", "QBR_BRICK_SIZE": "2G"}
    # The brick's own periodic checks would prolong a lack of space by a random time.
    OPTIONS = (
        "storage.reserve 0 storage.health-check-interval 0 "
        "diagnostics.latency-measurement on diagnostics.count-fop-hits on"
    )
    _gluster = None

    @staticmethod
    def faults(disk):
        bricks = "brick0 brick1 brick2" if disk["layout"] == "replica3" else "brick0"
        return [*itertools.product(OUTAGES, ("brick0", bricks, "glusterd")), *[("full", bricks)] * 3]

    def prepare(self, world):
        if not self._gluster:
            self._gluster, self._volumes = Gluster(self.name, self.suite, self.SMALL_STORE), set()
            self._gluster.start()
        self._world, self._volume = world, world.disk["layout"]
        self.variables = {"QBR_GLUSTER": self.name, "VOLUME": self._volume, "PORT": str(self._gluster.port)}
        world.log(" ".join(map("=".join, self.SMALL_STORE.items())) + " gluster_server start")
        world.log(f"VOLUME={self._volume} PORT=$(gluster_server host-port | cut -d : -f 2)")
        create = (
            f"gluster_server volume $VOLUME $VOLUME && gluster_server cli volume set $VOLUME {self.OPTIONS}"
        )
        (world.log if self._volume in self._volumes else world.arrange)(create)
        self._volumes.add(self._volume)
        self._old_files = self._files(".shard/*")
        world.arrange("gfapi upload disk initial")

    def _files(self, pattern):
        return {
            path for brick in self._gluster.bricks(self._volume) for path in glob.glob(f"{brick}/{pattern}")
        }

    def url(self, name):
        return self._gluster.url(self._volume, name)

    def node(self, name):
        return {"driver": "gluster", "volume": self._volume, "path": name, "server": [self._gluster.server()]}

    def operations(self):
        profile = self._gluster.cli("volume", "profile", self._volume, "info", "cumulative", "--xml")
        counts = collections.Counter()
        for name, hits in re.findall(r"<name>(\w+)</name>\s*<hits>(\d+)", profile):
            counts[name.lower()] += int(hits)
        # No client sends it.
        del counts["forget"]
        return counts

    def space(self):
        return space_of(self._files("*") | self._files(".shard/*") - self._old_files)

    def recovery(self, fault):
        return super().recovery(fault) + "; heal" * (self._volume == "replica3")

    def portable(self, line):
        port = self._gluster.port
        return line.replace(f'"{port}"', "\"'$PORT'\"").replace(f":{port}/", ":'$PORT'/")

    def release(self):
        if names := {os.path.basename(path) for path in self._files("*")}:
            self._world.arrange(f"gfapi unlink {','.join(names)}")

    def destroy(self):
        if self._gluster:
            self._gluster.destroy()
        self._gluster = None


class QuorumStorage(Storage):
    """A qemu-nbd for each plain child of the one image."""

    # The read pattern, the threshold and the number of children.
    CHOICES = {
        "layout": (
            ("fifo", 1, 1),
            ("fifo", 1, 2),
            ("fifo", 1, 2),
            ("quorum", 1, 2),
            ("quorum", 2, 2),
            ("quorum", 2, 3),
            ("quorum", 2, 3),
        ),
        "rewrite": (False, True),
        "reconnect": (0, 0, 10),
        "discard": ("ignore", "unmap"),
    }
    CREATES = False

    def __init__(self, name, suite):
        super().__init__(name, suite)
        self._ports, self.variables, self._world = [free_port() for _ in range(3)], {"LOADER": "1"}, None

    @staticmethod
    def faults(disk):
        servers = [f"nbd{number}" for number in range(disk["layout"][2])]
        return list(itertools.product((*OUTAGES, "full"), (*servers, " ".join(servers))))

    def prepare(self, world):
        self._world, self._disk = world, world.disk
        world.log("LOADER=1")
        if world.disk["format"] == "qcow2":
            # An NBD export can't grow.
            world.arrange(f"truncate -s {world.disk['size'] + 96 * MIB} initial")
        for number, port in enumerate(self._ports[: world.disk["layout"][2]]):
            world.arrange(
                f"cp initial nbd{number}.img; "
                f"echo -p {port} --discard={world.disk['discard']} > nbd{number}.options; start nbd{number}"
            )

    def url(self, name):
        # With rewrite-corrupted, QEMU's driver can't open a quorum read-only.
        node = {key: value for key, value in self.node(name).items() if key != "rewrite-corrupted"}
        return "json:" + json.dumps({"file": node})

    def child(self, number):
        return {
            "driver": "nbd",
            "reconnect-delay": self._disk["reconnect"],
            "server": {"type": "inet", "host": "127.0.0.1", "port": str(self._ports[number])},
        }

    def node(self, _):
        pattern, threshold, count = self._disk["layout"]
        return {
            "driver": "quorum",
            "read-pattern": pattern,
            "vote-threshold": threshold,
            "rewrite-corrupted": self._disk["rewrite"],
            "children": list(map(self.child, range(count))),
        }

    def replicas(self):
        return [f"nbd{number}.img" for number in range(self._disk["layout"][2])]

    def operations(self):
        return collections.Counter(
            name
            for log in self._world.path("").glob("nbd*.log")
            for name in re.findall(r"decode_type.*\((.*)\)", log.read_text())
        )

    def space(self):
        return space_of(map(self._world.path, self.replicas()))

    def release(self):
        for path in self._world.path("").glob("nbd*.pid") if self._world else ():
            with contextlib.suppress(OSError, ValueError):
                pid = int(path.read_text())
                # The id of a server that has crashed may be in use again.
                with open(f"/proc/{pid}/cmdline", "rb") as command:
                    if bytes(path) in command.read():
                        os.kill(pid, signal.SIGKILL)
        self._world = None

    def destroy(self):
        self.release()
        # Another process may have taken a port.
        self._ports = [free_port() for _ in self._ports]


class ReplicationStorage(QuorumStorage):
    """The VM has its disk on the first server. It is a primary if a second server has the secondary's
    disk."""

    CHOICES = QuorumStorage.CHOICES | {
        "layout": (("primary", 1, 2), ("secondary", 1, 1), ("secondary", 1, 1)),
        "rewrite": (False,),
        "iothread": (False,),
    }

    def node(self, _):
        return self.child(0)


STORAGES = {
    "rbd": RbdStorage,
    "gluster": GlusterStorage,
    "quorum": QuorumStorage,
    "replication": ReplicationStorage,
}
