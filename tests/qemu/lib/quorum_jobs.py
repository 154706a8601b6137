# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole jobs on three children: members with our driver, plain ones with QEMU's. benches/ uses them, too.

Each job compares all children with what they should have.
"""

import collections
import contextlib
import json
import os
import random
import shutil
import struct
import tempfile
import time

from . import jobs
from .cell import Tree
from .guests import workloads
from .harness import check, wait_for
from .jobs import GIB, KIB, MIB, Cost
from .nbd_server import Server
from .qmp import Daemon
from .quorum import file_node, quorum_node, raw_files

HEADER = MIB
TIMEOUT = 600
Child = collections.namedtuple("Child", "path node")


def name_of(node):
    return "json:" + json.dumps(node)


def raw_on(node):
    """The name for a target of qemu-img convert, which takes it for raw."""
    return name_of({"driver": "raw", "file": node})


def allocated(child):
    return os.stat(child.path).st_blocks * 512


class Run:
    """One job. `t`: a Context. The children are on NBD servers at a `round_trip` in seconds, or files if that
    is None. Use as a context."""

    def __init__(self, t, is_ours, round_trip, seed):
        self.t, self.is_ours, self.round_trip, self.seed = t, is_ours, round_trip, seed
        self.offset, self.cell = HEADER * is_ours, t.cell if is_ours else t.c_drivers
        self.children, self.servers, self.slow_port = [], [], None
        self._stack = contextlib.ExitStack()
        self._folder = self._stack.enter_context(tempfile.TemporaryDirectory(dir=t.work))
        self.expected, self._counts = f"{self._folder}/expected", f"{self._folder}/counts"
        self._cost = Cost(0, 0, 0, 0)
        with open(self._counts, "wb") as file:
            file.write(bytes(16))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stack.close()
        for child in self.children:
            os.remove(child.path)

    def cost(self, job):
        job(self)
        for child in self.children:
            size = os.path.getsize(self.expected)
            disk = {"driver": "raw", "offset": self.offset, "size": size, "file": file_node(child.path)}
            self._run("qemu-img", "compare", "-q", "-f", "raw", self.expected, name_of(disk))
        return self._cost._replace(allocated=allocated(self.children[-1]))

    def _run(self, program, *words, variables=None):
        done = self.cell.run(program, *words, cwd=self.t.work, variables=variables, timeout=TIMEOUT)
        check(
            done.status == 0 and "failed" not in done.out, f"{program}: {done.out[-500:]} {done.err[-2000:]}"
        )

    def variables(self):
        """Those that put the servers at their distance."""
        libraries = [self.cell.loader(), Tree.get(self.cell.suite).library("latency")]
        return {
            "LD_PRELOAD": ":".join(filter(None, libraries)),
            "LATENCY_US": str(int((self.round_trip or 0) * 1e6)),
            "LATENCY_ROUNDS": self._counts,
        } | ({"LATENCY_PORT": self.slow_port} if self.slow_port else {})

    @contextlib.contextmanager
    def counted(self):
        def counts():
            with open(self._counts, "rb") as file:
                return struct.unpack("ll", file.read())

        (rounds, moved), begun = counts(), time.monotonic()
        yield
        self._cost = Cost(counts()[0] - rounds, time.monotonic() - begun, counts()[1] - moved, 0)

    def add_child(self):
        """An empty one."""
        name, size = f"c{len(self.children)}", self.offset + os.path.getsize(self.expected)
        if self.round_trip is None:
            (path,) = raw_files(self.t, 1, size, name)
            self.children.append(Child(path, file_node(path, **{"node-name": name})))
        else:
            self.servers.append(server := self._stack.enter_context(Server(self.t, name, size)))
            self.children.append(Child(server.path, server.node()))
        return self.children[-1]

    def create(self, size, fill=None):
        """`fill`: as in jobs.DISKS."""
        with open(self.expected, "wb") as file:
            file.truncate(size)
        if fill:
            fill(self.expected, size, random.Random(self.seed))
        for child in (self.add_child() for _ in range(3)):
            disk = {"driver": "raw", "offset": self.offset, "file": file_node(child.path)}
            words = "-n", "--target-is-zero", "-f", "raw", self.expected, name_of(disk)
            if fill:
                self._run("qemu-img", "convert", *words)
        if self.is_ours:
            creation = {"superblock": "create", "superblock-size": size}
            self._run("qemu-io", "-c", "flush", name_of(self.node() | creation))

    def node(self):
        return quorum_node([child.node for child in self.children[:3]], 2, **{"rewrite-corrupted": True})

    def program(self, *words):
        """Runs and counts a program, with its open and its close."""
        variables = self.variables()
        with self.counted():
            self._run(*words, variables=variables)

    def guest(self, *words):
        """Like program(), but an idle open and close doesn't count."""
        self.program("qemu-io", "-c", "length", name_of(self.node()))
        idle = self._cost
        self.program(*words, name_of(self.node()))
        self._cost = self._cost._replace(
            rounds=self._cost.rounds - idle.rounds, seconds=self._cost.seconds - idle.seconds
        )

    def requests(self, commands):
        words = ["-t", "writeback", *(word for command in commands for word in ("-c", command))]
        self.guest("qemu-io", "-d", "unmap", *words)
        if any("write" in command for command in commands):
            self._run("qemu-io", "-f", "raw", *words[2:], "-t", "unsafe", self.expected)

    def daemon(self):
        daemon = self._stack.enter_context(Daemon(self.cell, self.t.work, variables=self.variables()))
        daemon.add(self.node())
        return daemon


def scattered_writes(count, flush_after=None):
    """Nearly each is the first to its chunk."""

    def job(run):
        run.create(100 * GIB)
        commands = []
        for number, block in enumerate(
            random.Random(run.seed).sample(range(100 * GIB // (4 * KIB)), count), 1
        ):
            commands.append(f"write -q -P {number % 255 + 1} {block * 4 * KIB} 4k")
            commands += ["flush"] * (number % (flush_after or count) == 0)
        run.requests(commands)

    return job


def deep_burst(run):
    """qemu-io flushes when it waits for its requests, so this needs qemu-img."""
    run.create(100 * GIB)
    step = (random.Random(run.seed).randrange(8192, 12288) | 1) * 4 * KIB
    words = (
        "bench",
        "-w",
        "--pattern=7",
        "-t",
        "writeback",
        "-c",
        "2000",
        "-d",
        "32",
        "-s",
        "4k",
        "-S",
        str(step),
    )
    run.guest("qemu-img", *words)
    run.t.img(*words, "-f", "raw", run.expected, quiet=False)


def boot(name):
    def job(run):
        run.create(100 * GIB)
        run.requests([*workloads.commands_of(workloads.requests(name)), "aio_flush"])

    return job


def convert_in(disk):
    def job(run):
        run.create(jobs.DISKS[disk][1])
        jobs.draw(run.expected, disk, run.seed)
        run.program(
            "qemu-img", "convert", "-n", "-t", "writeback", "-f", "raw", run.expected, raw_on(run.node())
        )

    return job


def thin(path, size, chance):
    """16 MiB in each 4 GiB."""
    with open(path, "r+b") as file:
        for slot in chance.sample(range(size // MIB), size // (256 * MIB)):
            os.pwrite(file.fileno(), chance.randbytes(MIB), slot * MIB)


THIN_DISKS = {"thin-small": (thin, 4 * GIB), "thin-large": (thin, 40 * GIB)} | {
    name: jobs.DISKS[name] for name in ("aged-small", "ext4-small", "ext4-large", "dense-small")
}


def get(daemon, name):
    return daemon.command("qom-get", path="/quorum/q", property=name)


def put(daemon, name, value):
    daemon.command("qom-set", path="/quorum/q", property=name, value=value)


def wait_until_in_sync(daemon):
    def is_in_sync():
        return all(child["state"] == "in-sync" for child in get(daemon, "children"))

    wait_for(is_in_sync, TIMEOUT, "the resync")


def begin_resync(daemon, child):
    put(daemon, "resync", f"new:{child.node['node-name']}")
    daemon.raw("x-blockdev-change", {"parent": "q", "node": child.node["node-name"]})


def upkeep(disk, is_scrub):
    """A new member, or a scrub. QEMU's driver has a mirror job for either."""

    def job(run):
        fill, size = THIN_DISKS[disk]
        run.create(size, fill)
        daemon = run.daemon()
        if not (is_scrub and run.is_ours):
            daemon.add((new := run.add_child()).node)
        with run.counted():
            if not run.is_ours:
                jobs.block_job(
                    daemon, "blockdev-mirror", device="q", target=new.node["node-name"], sync="full"
                )
            elif is_scrub:
                put(daemon, "scrub", "check")
                wait_for(lambda: get(daemon, "scrub")["state"] == "finished", TIMEOUT, "the scrub")
                check(
                    not any(get(daemon, "scrub")[f"{kind}-bytes"] for kind in ("differing", "unchecked")),
                    "differs",
                )
            else:
                begin_resync(daemon, new)
                wait_until_in_sync(daemon)
        check(daemon.quit() == 0, daemon.output())

    return job


def fstrim(disk):
    """The free space has old data. QEMU's driver leaves it there."""

    def job(run):
        def with_old_data(path, size, chance):
            jobs.ext4(path, size, chance)
            shutil.copyfile(path, f"{path}.trimmed")
            with open(path, "r+b") as file:
                for offset, length in jobs.free_extents(path):
                    os.pwrite(file.fileno(), b"x" * length, offset)

        run.create(jobs.DISKS[disk][1], with_old_data)
        run.requests([f"discard -q {offset} {length}" for offset, length in jobs.free_extents(run.expected)])
        if run.is_ours:
            os.replace(f"{run.expected}.trimmed", run.expected)

    return job


def reads_beside_a_slow_child(count):
    """Only the last child is at a distance, of 20 ms. It has a corrupt sector, which the last read meets."""

    def job(run):
        run.create(64 * MIB, jobs.dense)
        run.round_trip, run.slow_port = 0.02, run.children[-1].node["server"]["port"]
        blocks = random.Random(run.seed).sample(range(64 * MIB // (4 * KIB)), count)
        with open(run.children[-1].path, "r+b") as file:
            os.pwrite(file.fileno(), b"x" * 512, run.offset + blocks[-1] * 4 * KIB)
        run.requests([f"read -q {block * 4 * KIB} 4k" for block in blocks])

    return job


# These also run on files.
WRITES = {
    **{name.removesuffix(".txt").replace("-requests", ""): boot(name) for name in workloads.BOOTS},
    "flush-each": scattered_writes(500, flush_after=1),
    "flush-1000": scattered_writes(4000, flush_after=1000),
    "burst-qd1": scattered_writes(2000),
    "burst-qd32": deep_burst,
    **{f"convert-in-{disk}": convert_in(disk) for disk in ("ext4-small", "ext4-large", "dense-large")},
}
JOBS = {
    **WRITES,
    **{f"new-member-{disk}": upkeep(disk, False) for disk in THIN_DISKS},
    **{f"scrub-{disk}": upkeep(disk, True) for disk in THIN_DISKS},
    **{f"fstrim-{disk}": fstrim(disk) for disk in ("ext4-small", "ext4-large")},
    "slow-child": reads_beside_a_slow_child(1000),
}
