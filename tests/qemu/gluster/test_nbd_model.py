# SPDX-License-Identifier: GPL-2.0-or-later
"""A random mix through a qemu-storage-daemon's NBD export, checked against a model; then read back by the C
driver."""

import os

from lib.harness import cases, check, test
from lib.model import Model, compare
from lib.nbd import Client
from lib.qmp import Daemon

SIZE = 24 << 20
SEED = int(os.environ.get("QBR_SEED", "20250805"))
REQUESTS = int(os.environ.get("QBR_REQUESTS", "1500"))


def mix(t, volume, model, requests):
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node(volume=volume, discard="unmap"))
        with Client(t.work, daemon.export()) as client:
            slowest = model.run(client, requests)
            model.check_all(client)
            client.flush()
        t.note(f"seed {model.seed}, {model.counts}, slowest reply {slowest * 1000:.0f} ms")
        check(daemon.quit() == 0, daemon.output())
        check(daemon.output() == "", daemon.output())


def read_through(t, cell, volume):
    with Daemon(cell, t.work) as daemon:
        daemon.add(t.node(volume=volume, **{"read-only": True}))
        with Client(t.work, daemon.export(writable=False)) as client:
            return client.read_all()


def ours_then_c_driver(t, volume):
    t.img("create", "-q", "-f", "raw", t.url(volume=volume), str(SIZE))
    model = Model(SIZE, SEED)
    mix(t, volume, model, REQUESTS)
    compare(bytes(model.data), read_through(t, t.stock, volume), "what the C driver reads")


cases(
    "gluster/nbd_model",
    [
        (f"random mix on {volume} is what the C driver reads", ours_then_c_driver, volume)
        for volume in ("plain", "replica3", "shard")
    ],
)


@test(core=True)
def random_mix_on_replica3_is_what_a_new_process_reads(t):
    t.img("create", "-q", "-f", "raw", t.url(volume="replica3"), str(SIZE))
    model = Model(SIZE, SEED + 3)
    mix(t, "replica3", model, REQUESTS // 3)
    compare(bytes(model.data), read_through(t, t.cell, "replica3"), "what a new process reads")


@test()
def two_clients_on_one_export_see_each_other(t):
    t.img("create", "-q", "-f", "raw", t.url(), "4M")
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(t.node())
        name = daemon.export()
        with Client(t.work, name) as one, Client(t.work, name) as two:
            for number in range(50):
                one.write(number * 4096, bytes([number + 1]) * 4096)
                compare(bytes([number + 1]) * 4096, two.read(number * 4096, 4096), "the other client's read")
