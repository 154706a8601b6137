# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk whose queues are served by threads of their own, with both drivers."""

import random
import time

from lib.harness import Failure, Skip, check, check_equal, test
from lib.model import compare
from lib.virtio import FLUSH, SECTOR, Disk, Mix, QueueGuest, Request

SIZE, BLOCK, REQUESTS = 16 << 20, 4096, 5000
# The first QEMU with iothread-vq-mapping.
MAPPING = (9, 0)


def flood(machine, node, mix):
    """Random reads and writes and some flushes, at depth 32 in each of four queues. Unlike `storm`, it
    notices at once that QEMU has ended."""
    machine.add(node)
    disk = Disk(machine, 0, node["node-name"], 4, 32, machine.iothreads, {"write-cache": "on"})
    chance, answered = random.Random(1), time.monotonic()
    mix.left = REQUESTS
    while mix.left or disk.in_flight():
        check(machine.process.poll() is None, "QEMU has ended")
        check(time.monotonic() < answered + 60, f"{disk.in_flight()} requests get no answer")
        for queue in range(disk.queues()):
            for request, status, data in disk.done(queue):
                answered = time.monotonic()
                if request.kind == FLUSH:
                    check_equal(status, 0)
                else:
                    mix.finish(request, status, data)
            if mix.left and (room := disk.room(queue)):
                flushes = [Request(FLUSH, 0, SECTOR)] if chance.random() < 0.05 else []
                disk.submit(queue, flushes + mix.take(disk.queues(), queue, room - len(flushes)))
    machine.unmap()
    check_equal(machine.quit(), 0)


def fault_under_load(t, cell, name):
    """What went wrong, or None."""
    t.img("create", "-q", "-f", "raw", t.url(name), str(SIZE))
    mix = Mix(1, SIZE // BLOCK, BLOCK, kinds="wr")
    with QueueGuest(cell, t.work, 4) as machine:
        try:
            flood(machine, t.node(name), mix)
            compare(mix.image(SIZE), t.gluster_bytes(name), "the file on the brick")
        except (Failure, OSError) as error:
            machine.kill()
            last_line = machine.output().strip().rpartition("\n")[2]
            return f"{error} after {mix.done} requests; status {machine.process.returncode}: {last_line}"
    return None


@test()
def four_iothreads_on_one_image_agree_with_a_model(t):
    """The C driver of QEMU 10.0 wakes a request in another thread than its own, and QEMU aborts. That is a
    race, so it is only printed."""
    if t.cell.version < MAPPING:
        raise Skip("queues of this QEMU have one thread in common")
    check_equal(fault_under_load(t, t.cell, "ours"), None)
    if t.stock.version >= MAPPING:
        t.note(f"C driver: {fault_under_load(t, t.stock, 'c') or 'no fault'}")
