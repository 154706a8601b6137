# SPDX-License-Identifier: GPL-2.0-or-later
"""Conversions to every kind of volume while the machine is busy and other commands are killed: one that ends
with status 0 has left the whole image, and nothing to heal. QBR_CONVERSIONS says how many of each kind."""

import os
import random
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from lib.cell import spawn
from lib.harness import cases, check, test

COUNT = int(os.environ.get("QBR_CONVERSIONS") or 4)
SIZE, DATA = 8 << 20, 3 << 20
MARKS = ("trusted.ec.dirty", "trusted.afr.")


def source(t, number):
    """An image with random data in random places."""
    rng, path = random.Random(number), t.path(f"source{number}")
    with open(path, "wb") as file:
        file.truncate(SIZE)
        for _ in range(DATA >> 16):
            file.seek(rng.randrange(SIZE >> 16) << 16)
            file.write(rng.randbytes(1 << 16))
    return path


def marks(t, volume, image):
    """What the bricks have noted for healing about an image, and about its shards."""
    found = []
    for brick in t.gluster.bricks(volume):
        path = os.path.join(brick, image)
        gfid = os.getxattr(path, "trusted.gfid").hex()
        name = "-".join((gfid[:8], gfid[8:12], gfid[12:16], gfid[16:20], gfid[20:]))
        shards = os.path.join(brick, ".shard")
        parts = (
            [os.path.join(shards, part) for part in os.listdir(shards) if part.startswith(name)]
            if os.path.isdir(shards)
            else []
        )
        for part in (path, *parts):
            for key in os.listxattr(part):
                if key.startswith(MARKS) and any(os.getxattr(part, key)):
                    found.append(f"{part}: {key}={os.getxattr(part, key).hex()}")
    return found


def convert(t, volume, form, number, is_shared):
    """One conversion. What is wrong with it, or None; whether it was killed; and the seconds that it took."""
    rng, path, image = random.Random(number), source(t, number), t.image(f"{form}{number}")
    url = t.gluster.url(volume, image)
    origin = t.gluster.url(volume, t.image(f"source{number}")) if is_shared else path
    if is_shared:
        t.img("convert", "-f", "raw", "-O", "raw", path, origin)
    command = ("convert", "-f", "raw", "-O", form, origin, url)
    is_killed = rng.random() < 0.25
    if is_killed:
        # It leaves what it may. The next command overwrites that.
        child = t.cell.start(
            "qemu-img",
            *command,
            cwd=t.work,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            child.wait(rng.random() * 0.5)
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()
    done = t.cell.run("qemu-img", *command, cwd=t.work)
    # Marks of the killed command stay until the servers heal them.
    left = [] if is_killed or done.status else marks(t, volume, image)
    same = t.cell.run("qemu-img", "compare", "-f", "raw", "-F", form, path, url, cwd=t.work)
    os.unlink(path)
    if done.status:
        return f"an error was told: {done}", is_killed, done.seconds
    if same.status:
        return f"OTHER DATA after status 0: {same}", is_killed, done.seconds
    return f"marks for healing: {left}" if left else None, is_killed, done.seconds


def make_volume(t, kind, sharded):
    volume = f"whole-{kind}" + ("-shards" if sharded else "")
    t.gluster.volume(volume, kind)
    if sharded:
        t.gluster.volume_set(volume, "features.shard", "on")
        t.gluster.volume_set(volume, "features.shard-block-size", "4MB")
    return volume


def run(t, kind, form, sharded=False, is_shared=False):
    """With `is_shared` the source is on the same volume, so the create shares its connection."""
    volume = make_volume(t, kind, sharded)
    busy = [spawn([sys.executable, "-c", "while True: pass"]) for _ in range(2 * os.cpu_count())]
    try:
        with ThreadPoolExecutor(4) as pool:
            results = list(pool.map(lambda number: convert(t, volume, form, number, is_shared), range(COUNT)))
    finally:
        for child in busy:
            child.kill()
            child.wait()
    wrong = [reason for reason, _, _ in results if reason]
    times = sorted(seconds for _, _, seconds in results)
    t.note(
        f"{COUNT} conversions, {sum(killed for _, killed, _ in results)} after one that was killed: "
        f"{len(wrong)} wrong; median {times[len(times) // 2]:.2f} s, slowest {times[-1]:.2f} s"
    )
    check(not wrong, f"{len(wrong)} of {COUNT}:\n" + "\n".join(wrong[:3]))


cases(
    "gluster/conversions",
    [
        (f"{form} images are whole when the command ends: {name} volume", run, kind, form, sharded)
        for name, kind, sharded in (
            ("dispersed", "disperse", False),
            ("replicated", "replica3", False),
            ("arbiter", "arbiter", False),
            ("sharded", "shard", False),
            ("dispersed sharded", "disperse", True),
            ("replicated sharded", "replica3", True),
        )
        for form in ("qcow2", "raw")
    ],
    alone=True,
)
cases(
    "gluster/conversions",
    [
        (f"{form} copies within a dispersed sharded volume are whole", run, "disperse", form, True, True)
        for form in ("qcow2", "raw")
    ],
    alone=True,
)


@test(alone=True)
def raw_copies_within_a_dispersed_sharded_volume_are_compared_with_the_c_drivers(t):
    """With the C driver some copies are corrupt after status 0. That is a race, so it is only printed."""
    volume = make_volume(t, "disperse", True)

    def copy(cell, name, number):
        """The results of the copy, and of its comparison."""
        path, origin, url = (
            source(t, number),
            t.url(f"source{number}", volume),
            t.url(f"{name}{number}", volume),
        )
        t.img("convert", "-f", "raw", "-O", "raw", path, origin)
        return (
            cell.run("qemu-img", "convert", "-f", "raw", "-O", "raw", origin, url),
            cell.run("qemu-img", "compare", "-f", "raw", "-F", "raw", path, url),
        )

    with ThreadPoolExecutor(4) as pool:
        for done, same in pool.map(lambda number: copy(t.cell, "ours", number), range(COUNT)):
            check(done.status == 0 and same.status == 0, f"{done}\n{same}")
        theirs = pool.map(lambda number: copy(t.stock, "c", number), range(COUNT))
        corrupt = sum(done.status == 0 and "mismatch" in same.out for done, same in theirs)
    t.note(f"corrupt copies after status 0, of {COUNT}: ours 0, C driver {corrupt}")
