# SPDX-License-Identifier: GPL-2.0-or-later
"""Programs that are killed while they have writes in memory: what was flushed is there, and nothing that was
never written.

QBR_CRASHES is how many programs are killed in all.
"""

import itertools
import os
import random
import struct
import threading

from lib import nbd
from lib.harness import Failure, cases, check, test
from lib.nbd import Client
from lib.qmp import Daemon
from lib.rbd import MIB, POOL, c_cell, create, plain, url
from .test_failures import Chaos

SIZE = 6 * MIB
SECTOR = 512
CRASHES = int(os.environ.get("QBR_CRASHES", "20"))
SEED = int(os.environ.get("QBR_SEED", "1"))
# How an image is made, and what its clients have in their configuration.
KINDS = {
    "as they are by default": ({}, {}),
    "with little memory": ({}, {"rbd_cache_max_dirty": 256 << 10, "rbd_cache_max_dirty_age": 0.01}),
    "of small objects": ({"cluster-size": 64 << 10}, {}),
    "without a lock": ({}, {"rbd_default_features": 1}),
}


def content(number, sector):
    """What write `number` puts into a sector. Number 0 stands for an image that was never written."""
    return struct.pack(">II", number, sector) * (SECTOR // 8) if number else bytes(SECTOR)


class Versions:
    """What each sector may have after a crash: what was durable last, and everything that was written
    since."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self._last, self._pending = 0, {}
        self._possible = [[0] for _ in range(SIZE // SECTOR)]
        # Numbers of writes that put zeroes.
        self._zeroes = {0}
        # Acknowledged since the last flush began, in this order: number and sectors.
        self._acknowledged = []

    def _sectors(self):
        """Sectors that no request in flight changes, often near one another."""
        busy = [sectors for _, sectors, _ in self._pending.values()]
        while True:
            length = self.random.choice((1, 8, 8, 8, 8, 64, 500))
            start = self.random.randrange(0, SIZE // SECTOR - length, self.random.choice((1, 8)))
            start = start % (200 + length) if self.random.random() < 0.4 else start
            sectors = range(start, min(start + length, SIZE // SECTOR))
            if all(sectors.stop <= other.start or other.stop <= sectors.start for other in busy):
                return sectors

    def submit(self, client, with_fua=True):
        """Send a write or a flush."""
        if self.random.random() < 0.08:
            self._pending[client.submit(nbd.FLUSH)] = None, range(0), list(self._acknowledged)
            return
        self._last += 1
        number, sectors = self._last, self._sectors()
        for sector in sectors:
            self._possible[sector].append(number)
        is_durable = self.random.random() < 0.05 and with_fua
        flags = nbd.FUA if is_durable else 0
        if self.random.random() < 0.1:
            self._zeroes.add(number)
            handle = client.submit(nbd.ZEROES, sectors.start * SECTOR, len(sectors) * SECTOR, flags=flags)
        else:
            data = b"".join(content(number, sector) for sector in sectors)
            handle = client.submit(nbd.WRITE, sectors.start * SECTOR, data=data, flags=flags)
        self._pending[handle] = number, sectors, [(number, sectors)] if is_durable else []

    def receive(self, client):
        handle, code, _ = client.receive()
        number, sectors, durable = self._pending.pop(handle)
        check(code == 0, f"a request failed with error {code}")
        if number:
            self._acknowledged.append((number, sectors))
        for durable_number, durable_sectors in durable:
            for sector in durable_sectors:
                # A flush that ends late may find a newer one's work done.
                if durable_number in self._possible[sector]:
                    del self._possible[sector][: self._possible[sector].index(durable_number)]
        if durable:
            done = {durable_number for durable_number, _ in durable}
            self._acknowledged = [one for one in self._acknowledged if one[0] not in done]

    def check(self, data):
        """Compare with an image, whose content is the only possible one from then on; how many sectors have
        something newer than what was durable."""
        check(len(data) == SIZE, len(data))
        newer = 0
        for sector, possible in enumerate(self._possible):
            found = data[sector * SECTOR : (sector + 1) * SECTOR]
            fitting = [
                n for n in possible if found == (bytes(SECTOR) if n in self._zeroes else content(n, sector))
            ]
            if not fitting:
                raise Failure(
                    f"sector {sector} has {found[:16].hex()}, not what one of the writes {possible} put there"
                )
            newer += fitting[-1] != possible[0]
            possible[:] = fitting[-1:]
        self._pending, self._acknowledged = {}, []
        return newer


def crash(t, ceph, name, versions, conf, options, locks_first):
    """Make an image and write to it until the program is killed, and look at it through the C driver."""
    requests, depth = versions.random.randrange(1, 400), versions.random.choice((1, 4, 16, 32))
    location = {"pool": POOL, "image": t.image(name), "conf": conf}
    with Daemon(t.cell, t.work) as daemon:
        error = create(daemon, location, SIZE, **options)
        check(error is None, error)
        daemon.add({"driver": "rbd", "node-name": "r", **location})
        with Client(t.work, daemon.export("r"), "r") as client:
            if locks_first:
                client.write(0, bytes(SECTOR))
            # Before the first flush nothing is kept in memory.
            client.flush()
            for _ in range(requests):
                while client.in_flight >= depth:
                    versions.receive(client)
                versions.submit(client)
            daemon.kill()
    path = t.path("read")
    done = c_cell(t).run(
        "qemu-img", "convert", "-f", "raw", "-O", "raw", url(t, name, ceph=ceph), path, cwd=t.work
    )
    check(done.status == 0, done)
    with open(path, "rb") as file:
        data = file.read()
    os.unlink(path)
    return versions.check(data)


def crashes(t, kind, ceph=None, locks_first=False):
    options, settings = KINDS[kind]
    ceph = ceph or plain(t)
    conf = ceph.with_settings(t.path("clients.conf"), **settings)
    count, newer = max(1, CRASHES // len(KINDS)), 0
    for seed in range(SEED, SEED + count):
        try:
            newer += crash(t, ceph, f"a{seed}", Versions(f"{kind} {seed}"), conf, options, locks_first) > 0
        except (Failure, OSError) as error:
            raise Failure(f"QBR_SEED={seed}: {error}") from error
    t.note(
        f"{count} programs killed; after {newer} of them there was something newer than what had to be there"
    )


cases(
    "rbd/crash",
    [
        (f"flushed writes survive a crash, and nothing else is there, on images {kind}", crashes, kind)
        for kind in KINDS
    ],
    core=True,
)


@test(alone=True)
def flushed_writes_survive_a_crash_while_osds_are_killed(t):
    """One OSD after the other, as soon as the last one has caught up."""
    ceph, ended, killed = t.clusters.killable(), threading.Event(), []

    def kill_osds():
        for number in itertools.cycle(range(3)):
            ceph.kill_osd(number)
            killed.append(number)
            ceph.start_osd(number)
            ceph.wait_clean()
            if ended.is_set():
                return

    with Chaos(kill_osds):
        try:
            # The C driver takes a lock that is free. Beside the watch of a dead client it then hangs as long
            # as OSDs are restarted.
            crashes(t, "as they are by default", ceph, locks_first=True)
        finally:
            ended.set()
    t.note(f"{len(killed)} OSDs killed")
