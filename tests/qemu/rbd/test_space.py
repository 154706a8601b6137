# SPDX-License-Identifier: GPL-2.0-or-later
"""How much space images take in the cluster when disks are copied to them and zeroed: as much as with the C
driver."""

import os

from lib.harness import Skip, cases, check, wait_for
from lib.nbd import NO_HOLE
from lib.qmp import Daemon
from lib.rbd import MIB, Served, c_cell, fill, make, node, plain, some_bytes, spec, url
from lib.rbd_lock import DEFAULT

SIZE = 64 * MIB


def used(t, name):
    """What `rbd du` says of an image, in MiB."""
    (image,) = plain(t).rbd_json("du", spec(t, name))["images"]
    return image["used_size"] // MIB


def source(t):
    """A thin disk: 4 MiB of data, which lie across objects."""
    path = t.path("source")
    if not os.path.exists(path):
        with open(path, "wb") as file:
            file.truncate(SIZE)
            file.seek(9 * MIB + 65536)
            file.write(some_bytes(4 * MIB))
    return {"driver": "file", "node-name": "s", "filename": path}


def copy(daemon, job):
    """Run a job that copies the whole disk "s" to "r"."""
    daemon.raw(job, {"job-id": "c", "device": "s", "target": "r", "sync": "full"})
    if job == "blockdev-mirror":
        daemon.wait_event("BLOCK_JOB_READY")
        daemon.raw("block-job-complete", {"device": "c"})
    done = daemon.wait_event("BLOCK_JOB_COMPLETED")
    check("error" not in done, done)


def copied(t, cell, name, job, discard="ignore"):
    with Daemon(cell, t.work) as daemon:
        daemon.add(source(t))
        daemon.add(node(t, name, discard=discard))
        copy(daemon, job)
        check(daemon.quit() == 0, daemon.output())


def copied_to_a_server(t, cell, name):
    """As machines are moved with their storage: the target is an image behind qemu-nbd."""
    socket = t.path(f"{name}.nbd")
    if len(socket) > 100:
        raise Skip("qemu-nbd wants the whole path of its socket, and this one is too long")
    server = cell.start("qemu-nbd", "-f", "raw", "-k", socket, url(t, name), cwd=t.work)
    try:
        wait_for(lambda: os.path.exists(socket), 60, "qemu-nbd")
        with Daemon(cell, t.work) as daemon:
            daemon.add(source(t))
            daemon.add({"driver": "nbd", "node-name": "r", "server": {"type": "unix", "path": f"{name}.nbd"}})
            copy(daemon, "blockdev-mirror")
            check(daemon.quit() == 0, daemon.output())
        # It ends with its client.
        check(server.wait(60) == 0, "exit status of qemu-nbd")
    finally:
        server.kill()
        server.wait()


def converted(t, cell, name, *options):
    source(t)
    done = cell.run(
        "qemu-img",
        "convert",
        "-n",
        "-f",
        "raw",
        "-O",
        "raw",
        *options,
        t.path("source"),
        url(t, name),
        cwd=t.work,
    )
    check(done.status == 0, done)


def zeroed(t, cell, name):
    fill(t, some_bytes(12 * MIB), where=name)
    with Served(t, name, cell=cell, discard="ignore") as client:
        client.zero(MIB, 50 * MIB, flags=NO_HOLE)


def zeroes_found(t, cell, name):
    with Served(t, name, cell=cell, discard="ignore", **{"detect-zeroes": "on"}) as client:
        for at in range(16):
            client.write(at * MIB, bytes(MIB))
        client.write(20 * MIB, b"x" * 4096)


def discarded(t, cell, name):
    fill(t, some_bytes(12 * MIB), where=name)
    with Served(t, name, cell=cell) as client:
        for offset, length in ((0, 4 * MIB), (5 * MIB, 100), (7 * MIB, 3 * MIB)):
            client.trim(offset, length)


def same_space(t, use, *args):
    """Do it with both drivers, to an image of its own each."""
    for name, cell in (("a", t.cell), ("b", c_cell(t))):
        make(t, name, SIZE, wanted=DEFAULT)
        use(t, cell, name, *args)
    ours, c = used(t, "a"), used(t, "b")
    check(ours == c and ours < SIZE // MIB, f"{ours} MiB, with the C driver {c} MiB")


cases(
    "rbd/space",
    [
        (f"{title} takes the space that it takes with the C driver", same_space, *more)
        for title, *more in (
            ("mirror", copied, "blockdev-mirror"),
            ("mirror that may unmap", copied, "blockdev-mirror", "unmap"),
            ("mirror to a server", copied_to_a_server),
            ("backup", copied, "blockdev-backup"),
            ("backup that may unmap", copied, "blockdev-backup", "unmap"),
            ("conversion", converted),
            ("conversion to a target of zeroes", converted, "--target-is-zero"),
            ("write of zeroes", zeroed),
            ("write in which zeroes are found", zeroes_found),
            ("discard", discarded),
        )
    ],
    core=True,
)
