# SPDX-License-Identifier: GPL-2.0-or-later
"""What a guest does to its disk, as jobs for jobs.Run. Only the requests count, and not the open or close."""

import os
import random
import subprocess
import sys

from . import jobs
from .harness import check
from .jobs import KIB, MIB, free_extents
from .virtio import QueueGuest

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "..", "tools"))

from qemu_block_rs.bench import workloads

DEVICE = "/machine/peripheral/disk0/virtio-backend"


def booted(path, size, chance):
    """Data wherever a recorded boot reads."""
    with open(path, "r+b") as file:
        for number in sorted(workloads.objects_read(*workloads.BOOTS)):
            file.seek(number * workloads.OBJECT_SIZE)
            file.write(chance.randbytes(workloads.OBJECT_SIZE))


DISKS = jobs.DISKS | {"booted": (booted, workloads.BOOT_SIZE), "empty": (lambda *_: None, 1024 * MIB)}


def guest(requests, cache="none"):
    """The job whose commands of qemu-io `requests` gives for the path of a disk. A device makes them, as a
    tool would share the disk."""

    def job(run):
        commands, modes = [*requests(run.disk), "aio_flush", "flush"], {"direct": cache == "none"}
        # librbd caches no write before the first flush, and QEMU passes a flush on only after a write.
        first = ["write -q -z 0 0" if modes["direct"] else "write -q -P 1 0 512", "flush"]
        run.load()
        node = run.stored("g", cache=modes)
        node["file"]["cache"] = modes
        with QueueGuest(run.cell, run.work, 0) as vm:
            vm.add(node)
            vm.raw("device_add", {"driver": "virtio-blk-pci", "id": "disk0", "drive": "g"})
            for some in first, commands:
                with run.only_counted():
                    for command in some:
                        line = f'qemu-io -d {DEVICE} "{command}"'
                        check(not vm.command("human-monitor-command", command_line=line), command)
            check("failed" not in vm.output(), vm.output())
            vm.unmap()
            vm.quit(90)
        expected, changes = f"{run.local}.expected", [line for line in first + commands if "write" in line]
        subprocess.run(["cp", "--sparse=always", run.disk, expected], check=True)
        if changes:
            run.prepare_io(expected, changes)
        return run.compare(run.url, source=expected)

    return job


def boot(name):
    return lambda _: workloads.commands_of(workloads.requests(name))


def cat(disk):
    """With read_ahead_kb=128, Linux reads 256 KiB at a time."""
    return [f"read -q {offset} 256k" for offset in range(0, os.path.getsize(disk), 256 * KIB)]


def scattered(command, count):
    def requests(disk):
        blocks = random.Random(count).sample(range(os.path.getsize(disk) // (4 * KIB)), count)
        return [f"{command} -q {block * 4 * KIB} 4k" for block in blocks]

    return requests


def fstrim(disk):
    return [f"discard -q {offset} {length}" for offset, length in free_extents(disk)]


def large_writes(_):
    return [f"write -q -P {number + 1} {number}M 1M" for number in range(96)]


def concurrent_writes(_):
    """At depth 8, to each shard in turn."""
    writes = (f"aio_write -q -P {number % 255 + 1} {number * 512 * KIB} 64k" for number in range(256))
    return [
        word for number, write in enumerate(writes) for word in [write, "aio_flush"][: 1 + number % 8 // 7]
    ]


# Each job, and the disks on which it runs.
GUESTS = {
    "boot": (guest(boot(workloads.GRUB)), ["booted"]),
    "boot-uefi": (guest(boot(workloads.UEFI)), ["booted"]),
    "boot-no-loader": (guest(boot(workloads.NO_LOADER)), ["booted"]),
    "cat": (guest(cat), ["dense-small", "dense-large"]),
    "random-reads": (guest(scattered("read", 32768)), ["dense-large"]),
    "fua": (guest(scattered("write -f", 200)), ["dense-small", "dense-large"]),
    "fstrim": (guest(fstrim), ["ext4-small", "ext4-large"]),
    "fstrim-writeback": (guest(fstrim, "writeback"), ["ext4-small", "ext4-large"]),
    "first-writes": (guest(concurrent_writes), ["empty"]),
    "first-writes-writeback": (guest(large_writes, "writeback"), ["empty"]),
}
