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
import time

from content import MIB
from lib.ceph import Ceph, quick_keys
from lib.costs import messages, traffic
from lib.gluster import Gluster
from lib.replication import free_port
from lib.virtio import BUFFER
from steps import BOTH, EXPIRY, STRIPES
from world import Image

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
    # The first of the full servers loses its connections: before the step, or with requests in flight.
    "full after a reset": (
        f"each fill {{servers}}; reset_connections {{servers}}; sleep {EXPIRY}",
        "sleep {seconds}; each free_space {servers}",
    ),
    "full until a reset": (
        "each fill {servers}",
        "sleep {seconds}; reset_connections {servers}; each free_space {servers}",
    ),
    # The "server" is a pool.
    "deleted": ("c ceph osd pool rm {servers} {servers} --yes-i-really-really-mean-it", "true"),
    "eio": (
        "c ceph osd pool set {servers} eio true",
        "sleep {seconds}; c ceph osd pool set {servers} eio false",
    ),
    "frozen": ("freeze {vm} || true", "sleep {seconds}; thaw {vm} || true"),
    "locked": (
        "c rbd lock add disk script || true",
        "sleep {seconds}; rbd_unlock disk script --rbd-blocklist-on-break-lock=false",
    ),
}
OUTAGES = ("slow", "very slow", "silent", "silent", "silent", "reset", "crashed", "down", "down")
DOUBLE_FAULTS = ("full after a reset", "full until a reset")
POOL_LOSSES = ("deleted", "eio")
# The faults that make requests fail.
FAILURES = ("reset", "crashed", "down", "full", *DOUBLE_FAULTS)
# The size of a disk that is nearly all holes. A job that copies the holes shows in the costs.
LARGE = 384 * MIB


# Prints the state of all images of a pool. A lock is dead if its owner doesn't watch the image.
RBD_STATE = """
import collections, rbd
left = collections.Counter()
for name in rbd.RBD().list(pool):
    with rbd.Image(pool, name, read_only=True) as image:
        watchers = {f"client.{one['id']}" for one in image.watchers_list()}
        for client, _, _ in dict(image.list_lockers()).get("lockers", ()):
            left["locks"] += 1
            left["dead locks"] += client not in watchers
        for snapshot in (None, *(one["id"] for one in image.list_snaps())):
            image.set_snap_by_id(snapshot)
            left["invalid object maps"] += bool(image.flags())
_, dump, _ = cluster.mon_command(json.dumps({"prefix": "osd dump", "format": "json"}), b"")
print(json.dumps({**left, "blocklist entries": len(json.loads(dump)["blocklist"])}))
"""


def space_of(paths):
    """The bytes that files take; hard links count once."""
    blocks = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            status = os.lstat(path)
            blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


def check_replica(world, name, path, offset=0):
    """A file on a server has to have the whole disk."""
    copy = f"dd if={path} of={name} bs=1M skip={offset // MIB} conv=sparse status=none"
    world.arrange(f"rm -f {name}; " + (copy if offset else f"cp --sparse=always {path} {name} || : > {name}"))
    if world.top.format == "raw":
        world.check_file(name, world.content, name)
    else:
        world.check_readable(Image(name, world.top.format, True), world.content)


class Storage:
    """A subclass also has CHOICES, and these methods:

    faults(disk)         the pairs of a key of FAULTS and servers that a scenario chooses from
    prepare(world)       empties the servers, and copies the file `initial` to the image `disk`
    url(name, snapshot)  the file name of an image, or of its snapshot on the servers
    node(name)           its arguments for blockdev-add
    operations()         a Counter of the requests at the servers, by their type
    space()              the bytes in use at the servers
    inspect(world)       checks the replicas, and returns what else the servers have: see Outcome.left
    """

    # What a scenario with a history recovers from: a key of FAULTS, any fault, or the kill of a client.
    EVENTS = ("down", "down", "down", "silent", "silent", "any", "any", "kill")

    def __init__(self, name, suite):
        self.name, self.suite, self.variables = name, suite, {}

    def exited(self):
        """A line for each server that has ended without a fault."""
        return []

    @staticmethod
    def restrict(disk):
        """The choices that have to replace those of a disk."""
        return {}

    @staticmethod
    def creates(disk):
        """Whether the driver can create images."""
        return True

    @staticmethod
    def is_misread(disk):
        """Whether QEMU's driver is known to return wrong data from this disk."""
        return False

    @staticmethod
    def needs_heal(disk):
        """Whether an operator has to wait for a heal after each fault, with any driver."""
        return False

    def recovery(self, fault):
        """A command that gives the clients time to reconnect. Their pauses grow up to 16 s, and no event ends
        them."""
        return f"sleep {5 + min(fault.seconds, 13) * (fault.kind == 'down')}"

    def traffic(self):
        """A Counter of the bytes that the servers have "received" and "sent", if they count bytes."""
        return collections.Counter()

    def check(self, world):
        """The last inspection, which may change the image."""
        return {}

    def portable(self, line):
        """A command without what only these servers have."""
        return line

    def release(self):
        """Ends a run."""

    def destroy(self):
        """Stops the servers. The next run starts new ones."""


class RbdStorage(Storage):
    """A monitor and an OSD, with a new pool for each run. If the disk's `pool` has erasure coding, there are
    three OSDs, and the data of all images is in that pool. Then no costs are counted, as the OSDs' messages
    to each other would hide them."""

    # The features of each layout.
    LAYOUTS = {
        "layering": "layering",
        "lock": "layering,exclusive-lock",
        "default": "layering,exclusive-lock,object-map,fast-diff,deep-flatten",
        "journal": "layering,exclusive-lock,journaling",
        "all": "layering,exclusive-lock,object-map,fast-diff,deep-flatten,journaling",
    }
    CHOICES = {
        "layout": (*LAYOUTS, "layering", "layering", "default", "default", "default"),
        "encryption": (None, None, None, "luks1", "luks2", "luks2"),
        "has_parent": BOTH,
        "is_striped": (False, False, True),
        "copy_on_read": (False, False, True),
        "shares_connections": (False, False, True),
    }
    # Only Ceph keeps the state of a dead client.
    EVENTS = ("down", "silent", "any", "kill", "kill", "kill")
    _ceph = None

    @classmethod
    def restrict(cls, disk):
        # librbd doesn't encrypt an image with a journal.
        if "journaling" in cls.LAYOUTS[disk["layout"]]:
            disk = disk | {"encryption": None}
        if disk["encryption"]:
            # Zeroes are written as data.
            return {"format": "raw", "size": 12 * MIB}
        has_holes = "object-map" in cls.LAYOUTS[disk["layout"]] and not disk["is_striped"]
        return disk if has_holes else disk | {"size": min(disk["size"], 96 * MIB)}

    @staticmethod
    def creates(disk):
        return not disk["encryption"]

    @staticmethod
    def is_misread(disk):
        # In an encrypted object librbd reads garbage where nobody has written, and misplaces stripes.
        return bool(disk["encryption"]) and (disk["data"] != "full" or disk["is_striped"])

    @staticmethod
    def faults(_):
        return [
            *itertools.product(OUTAGES, ("osd", "mon")),
            ("silent", "mon osd"),
            *[("full", "osd"), ("locked", "disk")] * 3,
        ]

    def prepare(self, world):
        kind = world.disk["pool"]
        self._is_coded, osds = kind != "replicated", 1 if kind == "replicated" else 3
        if not self._ceph:
            self._ceph = Ceph(self.name, self.suite, osds, "bluestore")
            self._ceph.start()
            self._ceph.command("config set", who="osd", name="osd_delete_sleep", value="0.001")
            self.variables = {"QBR_CEPH": self.name, "CEPH_CONF": self._ceph.conf}
        for pool in ("rbd", "data", "coded"):
            self._ceph.command("osd pool rm", pool=pool, pool2=pool, yes_i_really_really_mean_it=True)
        self._ceph.command("osd pool create", pool="rbd", pg_num=1)
        self._ceph.command("osd blocklist clear")
        world.log(f"ceph_server start --osds {osds} --store bluestore")
        world.log('ceph_server pool rbd; eval "$(ceph_server env)"')
        if self._is_coded:
            world.log(f"ceph_server pool coded --{kind}")
            self._ceph.pool("coded", kind)
            self._rbd(world, "config pool set rbd rbd_default_data_pool coded")
        disk = world.disk
        self._encryption = disk["encryption"]
        self.variables["QBR_RBD_SHARE_CONNECTIONS"] = is_shared = str(int(disk["shares_connections"]))
        world.log(f"export QBR_RBD_SHARE_CONNECTIONS={is_shared}")
        options = f"--image-feature {self.LAYOUTS[disk['layout']]}"
        options += f" --stripe-unit {BUFFER} --stripe-count {STRIPES}" * disk["is_striped"]
        if disk.get("has_data_pool"):
            world.log("ceph_server pool data")
            self._ceph.command("osd pool create", pool="data", pg_num=1)
        name = "base" if disk["has_parent"] else "disk"
        self._import(world, name, options + " --data-pool data" * bool(disk.get("has_data_pool")))
        if disk["has_parent"]:
            self._rbd(world, "snap create base@base")
            self._rbd(world, f"clone --rbd-default-clone-format 2 {options} base@base disk")
        if disk["snapshot"] and disk["format"] == "raw":
            self._rbd(world, "snap create disk@old")
        if disk["copy_on_read"]:
            self._rbd(world, "config pool set rbd rbd_clone_copy_on_read true")

    def _import(self, world, name, options):
        if not self._encryption:
            self._rbd(world, f"import {options} {world.path('initial')} {name}")
            return
        world.arrange("echo -n passphrase > passphrase")
        passphrase, size = world.path("passphrase"), world.disk["size"] // MIB
        self._rbd(world, f"create {options} -s {size + 32} {name}")
        self._rbd(world, f"encryption format {name} {self._encryption} {passphrase}")
        # With the key, the size doesn't count the header.
        self._rbd(world, f"resize --allow-shrink --encryption-passphrase-file {passphrase} -s {size} {name}")
        world.tool(
            f"qemu-img convert -n --target-is-zero -f raw -O raw initial '{self.url(name)}'", world.reader
        )

    def _rbd(self, world, line):
        world.log(f"c rbd {line}")
        self._ceph.rbd(*line.split(), variables=quick_keys() if "encryption" in line else None)

    def url(self, name, snapshot=None):
        if self._encryption:
            return "json:" + json.dumps(
                {"file": self.node(name) | ({"snapshot": snapshot} if snapshot else {})}
            )
        return f"rbd:rbd/{name}" + (f"@{snapshot}" if snapshot else "")

    def node(self, name):
        key = {"encrypt": {"format": "luks-any", "key-secret": "key"}} if self._encryption else {}
        return {"driver": "rbd", "pool": "rbd", "image": name, **key}

    def operations(self):
        return collections.Counter() if self._is_coded else messages(self._ceph)

    def traffic(self):
        return collections.Counter() if self._is_coded else traffic(self._ceph)

    def exited(self):
        return self._ceph.exited_osds() if self._ceph else []

    def inspect(self, world):
        if "rbd" not in self._ceph.command("osd pool ls"):
            return {}
        world.log("c rbd lock ls disk; c rbd status disk; c rbd info disk; c ceph osd blocklist ls")
        return json.loads(self._ceph.in_pool("rbd", RBD_STATE))

    def check(self, world):
        """A map that lacks an object becomes invalid."""
        # A dead owner's watch would delay the check.
        world.arrange("rbd_unlock disk auto || true; c rbd object-map check --no-progress disk || true")
        return {name: count for name, count in self.inspect(world).items() if name == "invalid object maps"}

    def space(self):
        pools = [] if self._is_coded else self._ceph.command("osd dump")["pools"]
        return sum(
            self._ceph.command("dump_pool_statfs", 0, poolid=one["pool"])["allocated"] for one in pools
        )

    def destroy(self):
        if self._ceph:
            self._ceph.destroy()
        self._ceph = None


class GlusterStorage(Storage):
    """A glusterd with one volume of each layout, on a small file system of its own."""

    CHOICES = {"layout": ("plain", "shard", "replica2", "replica2", "arbiter", "replica3")}
    # The number of bricks, and of those with data.
    REPLICAS = {"replica2": (2, 2), "arbiter": (3, 2), "replica3": (3, 3)}
    SMALL_STORE = {"QBR_BRICK_STORE": "file", "QBR_BRICK_SIZE": "16G"}
    # The brick's own periodic checks would prolong a lack of space by a random time.
    OPTIONS = (
        "storage.reserve 0 storage.health-check-interval 0 "
        "diagnostics.latency-measurement on diagnostics.count-fop-hits on"
    )
    _gluster = None

    @staticmethod
    def restrict(disk):
        # With shards, block status finds no holes.
        return {"size": min(disk["size"], 96 * MIB)} if disk["layout"] == "shard" else {}

    @classmethod
    def needs_heal(cls, disk):
        return disk["layout"] in cls.REPLICAS

    @classmethod
    def faults(cls, disk):
        bricks = [f"brick{number}" for number in range(cls.REPLICAS.get(disk["layout"], (1,))[0])]
        # Two bricks have no quorum: if both fail, any client can cause a split brain.
        together = [" ".join(bricks)] * (len(bricks) != 2)
        return [
            *itertools.product(OUTAGES, (*bricks, *together, "glusterd")),
            *itertools.product(["down"] * 2, bricks),
            *[("full", " ".join(bricks))] * 3,
        ]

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

    def url(self, name, snapshot=None):
        return self._gluster.url(self._volume, name)

    def node(self, name):
        return {"driver": "gluster", "volume": self._volume, "path": name, "server": [self._gluster.server()]}

    def operations(self):
        return self._gluster.operations(self._volume)

    def space(self):
        return space_of(self._files("*") | self._files(".shard/*") - self._old_files)

    def recovery(self, fault):
        return super().recovery(fault) + "; heal" * (self._volume in self.REPLICAS)

    def inspect(self, world):
        if self._volume not in self.REPLICAS:
            return {}
        if world.is_recovering:
            world.arrange("heal")
        pending = len(self._files(".glusterfs/indices/xattrop/[0-9a-f]*"))
        is_alone = len(world.chain) == 1 and not world.top.is_local
        if is_alone and not (pending and world.is_recovering):
            for number in range(self.REPLICAS[self._volume][1]):
                check_replica(world, f"brick{number}.img", f'"$(bricks)/$VOLUME/{number}/{world.top.name}"')
        return {"pending heals": pending}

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
    """A qemu-nbd for each child of the one image. With `members`, only our run has superblocks."""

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
        "members": (False, True),
    }
    # The states of a child that has all data, and of a child that is not attached.
    IN_SYNC, ABSENT = ("in-sync", "assumed-equal"), ("missing", "removed")
    # Seconds for a reconnection and a resync.
    RESYNC = 45

    def __init__(self, name, suite):
        super().__init__(name, suite)
        self._ports, self.variables, self._world = [free_port() for _ in range(3)], {"LOADER": "1"}, None

    @staticmethod
    def restrict(disk):
        # docs/quorum.md forbids the option for members.
        return {"reconnect": 0} if disk["members"] else {}

    @staticmethod
    def creates(disk):
        return False

    @staticmethod
    def faults(disk):
        servers = [f"nbd{number}" for number in range(disk["layout"][2])]
        subsets = (some for count in (1, 2, 3) for some in itertools.combinations(servers, count))
        return list(itertools.product((*OUTAGES, "full"), map(" ".join, subsets)))

    def prepare(self, world):
        self._world, self._disk = world, world.disk
        world.log("LOADER=1")
        if world.disk["format"] == "qcow2":
            # An NBD export can't grow.
            world.arrange(f"truncate -s {world.disk['size'] + 96 * MIB} initial")
        files = " ".join(self._files())
        world.arrange(
            f'ours python3 -B "$QBR_TOP/tools/main" quorum create --from raw:initial {files}'
            if world.has_members
            else f"for file in {files}; do cp initial $file; done"
        )
        for number, port in enumerate(self._ports[: world.disk["layout"][2]]):
            world.arrange(
                f"echo -p {port} --discard={world.disk['discard']} > nbd{number}.options; start nbd{number}"
            )

    def url(self, name, snapshot=None):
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

    def _files(self):
        return [f"nbd{number}.img" for number in range(self._disk["layout"][2])]

    def _states(self, world):
        """The states of the attached children, when the resync has ended. QEMU's driver has none."""
        if not world.vm or world.vm.side != "ours" or world.chain[0].name != "disk":
            return []
        end, query = time.monotonic() + self.RESYNC, {"path": "/quorum/disk-file", "property": "children"}
        world.vm.qmp("qom-get", query)
        for _ in world.polls():
            states = [child["state"] for child in world.vm.machine.raw("qom-get", query, world.time_left())]
            if set(states) <= {*self.IN_SYNC, *self.ABSENT} or time.monotonic() > end:
                return states

    def inspect(self, world):
        """A member may be stale as long as the superblocks say so."""
        states = self._states(world)
        if world.top.name == "disk" and (not world.has_members or set(states) == {"in-sync"}):
            for file in self._files():
                check_replica(world, f"copy-{file}", file, MIB * world.has_members)
        return {"pending heals": sum(state not in self.IN_SYNC + self.ABSENT for state in states)}

    def operations(self):
        return collections.Counter(
            name
            for log in self._world.path("").glob("nbd*.log")
            for name in re.findall(r"decode_type.*\((.*)\)", log.read_text())
        )

    def space(self):
        return space_of(map(self._world.path, self._files()))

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
        "members": (False,),
        "size": (12 * MIB, 12 * MIB, 96 * MIB),
    }

    def node(self, _):
        return self.child(0)

    def inspect(self, world):
        """A running secondary has its guest's writes in an overlay."""
        return {} if world.vm else super().inspect(world)


STORAGES = {
    "rbd": RbdStorage,
    "gluster": GlusterStorage,
    "quorum": QuorumStorage,
    "replication": ReplicationStorage,
}
