# SPDX-License-Identifier: GPL-2.0-or-later
"""QEMU exits at a random moment of its start, for an error or for SIGTERM, with a disk of any driver."""

import collections
import json
import os
import random
import signal
import subprocess
import time

from .harness import check
from .qmp import halting_firmware

EXITS = int(os.environ.get("QBR_EXITS", "12"))

# The arguments that follow the disk's device, and the exit statuses that are right. QEMU handles SIGTERM only
# from some point of its start.
WAYS = {
    "a second node": (("-blockdev", "driver=file,node-name=second,filename=missing"), (1,)),
    "a second device": (("-device", "virtio-blk-pci,drive=missing"), (1,)),
    # QEMU waits in the open of the FIFO until the test opens it too, and then refuses it.
    "a slow device": (("-device", "virtio-rng-pci,romfile=./rom"), (1,)),
    "SIGTERM": ((), (0, -signal.SIGTERM)),
}
TURNS = ("SIGTERM", "a second node", "SIGTERM", "a second device", "SIGTERM", "a slow device")


def _words(t, node):
    return (
        "-M",
        "pc",
        "-accel",
        "tcg",
        "-m",
        "32",
        "-nodefaults",
        "-display",
        "none",
        "-bios",
        t.path("exits-bios"),
        "-blockdev",
        json.dumps(node),
        "-device",
        f"virtio-blk-pci,drive={node['node-name']}",
    )


def _exit_once(t, node, way, moment, variables):
    """Starts QEMU, and makes it exit: at `moment` seconds, if `way` leaves a choice. Returns the exit
    status."""
    more, statuses = WAYS[way]
    with open(t.path("exits.err"), "w+", encoding="utf-8", errors="replace") as output:
        process = t.cell.start(
            "qemu-system-x86_64",
            *_words(t, node),
            *more,
            cwd=t.work,
            variables=variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
        rom = None
        try:
            if way == "SIGTERM":
                time.sleep(moment)
                process.terminate()
            elif way == "a slow device":
                time.sleep(moment)
                rom = os.open(t.path("rom"), os.O_RDWR)
            status = process.wait(120)
        except subprocess.TimeoutExpired:
            status = "none within 120 s"
        finally:
            process.kill()
            process.wait()
            if rom is not None:
                os.close(rom)
        output.seek(0)
        said = output.read()
    # The error has to be the planned one, and not one of the disk.
    is_planned = way == "SIGTERM" or "missing" in said or "romfile" in said
    check(
        status in statuses and is_planned and "panicked" not in said,
        f"exit for {way} at {moment:.3f} s: status {status}\n{said[-1500:]}",
    )
    return status


def check_exits(t, node, count=EXITS, variables=None, after_each=lambda status: None):
    """Makes QEMU exit `count` times during its start, and checks each exit status. `node` has the arguments
    of blockdev-add for the disk.
    `after_each` gets the exit status, and checks what the exit has left behind."""
    halting_firmware(t.path("exits-bios"))
    if not os.path.exists(t.path("rom")):
        os.mkfifo(t.path("rom"))
    whole = t.cell.run(
        "qemu-system-x86_64",
        *_words(t, node),
        "-monitor",
        "stdio",
        cwd=t.work,
        variables=variables,
        stdin="quit\n",
    )
    check(whole.status == 0, whole)
    moments, statuses = random.Random(os.environ.get("QBR_SEED", "1")), collections.Counter()
    for number in range(count):
        way = TURNS[number % len(TURNS)]
        status = _exit_once(t, node, way, moments.uniform(0, 1.25 * whole.seconds), variables)
        statuses[way, status] += 1
        after_each(status)
    t.note(
        f"a start and a quit take {whole.seconds:.2f} s; "
        + "; ".join(f"{way}, status {status}: {times}" for (way, status), times in sorted(statuses.items()))
    )
