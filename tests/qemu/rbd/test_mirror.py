# SPDX-License-Identifier: GPL-2.0-or-later
"""A real rbd-mirror copies to a second cluster what our driver writes.

QBR_CRASHES is how many programs are killed, in turn with our driver and with the C driver.
"""

import contextlib
import time

from lib import nbd
from lib.harness import LONG_PAUSE, Failure, cases, check, check_equal, test, wait_for
from lib.model import Load, Model, compare
from lib.rbd import MIB, MIRRORED_POOL, Served, c_cell, fill, info, make, some_bytes, spec, url
from lib.rbd_lock import DEFAULT
from lib.rbd_operator import Tool, librbd
from .test_crash import CRASHES, SEED, SIZE, Versions
from .test_journal import JOURNALED


class Mirrored:
    """An image that is primary in the cluster `near`, and its copy in `far`; use as a context."""

    def __init__(self, t, mode, size, *options, parent=None):
        self.t, self.mode, self.name, self.spec = t, mode, t.image("a"), spec(t, pool=MIRRORED_POOL)
        self.near, self.far = t.clusters.peers()
        wanted = JOURNALED if mode == "journal" else DEFAULT
        if parent:
            self.near.rbd(
                "clone",
                "--rbd-default-clone-format",
                "2",
                "--image-feature",
                ",".join(wanted),
                *options,
                parent,
                self.spec,
            )
        else:
            make(t, "a", size, *options, pool=MIRRORED_POOL, ceph=self.near, wanted=wanted)
        self._stack = contextlib.ExitStack()

    def __enter__(self):
        self.ask = {
            ceph: self._stack.enter_context(librbd(self.t, ceph, MIRRORED_POOL))
            for ceph in (self.near, self.far)
        }
        return self

    def __exit__(self, *error):
        self._stack.__exit__(*error)

    def rbd(self, command):
        """Run the rbd tool in the primary's cluster; IMAGE stands for the image."""
        Tool(self.t, *command.replace("IMAGE", self.spec).split(), ceph=self.near).succeed()

    def serve(self, cell=None, **options):
        return Served(self.t, cell=cell, pool=MIRRORED_POOL, ceph=self.near, **options)

    def wait_equal(self, what):
        """Wait until the copy has the data, the snapshots and the metadata of the image."""
        if self.mode == "snapshot":
            self.rbd("mirror image snapshot IMAGE")
        wanted, end = self.ask[self.near]("versions", self.name), time.monotonic() + 120
        check(wanted, "librbd can't read the image")
        while (found := self.ask[self.far]("versions", self.name)) != wanted:
            if time.monotonic() > end:
                raise Failure(f"{what}: the copy has {found}, not {wanted}")
            time.sleep(LONG_PAUSE)

    def fail_over(self):
        self.rbd("mirror image demote IMAGE")
        self.near, self.far = self.far, self.near
        # The promotion is refused until the copy has followed the demotion.
        wait_for(
            lambda: not Tool(self.t, "mirror", "image", "promote", self.spec, ceph=self.near).wait().status,
            120,
            "the promotion",
            LONG_PAUSE,
        )


MAINTENANCE = (
    "snap create IMAGE@one",
    "resize -s 12M IMAGE",
    "snap create IMAGE@two",
    "snap protect IMAGE@two",
    "image-meta set IMAGE color green",
    "resize --allow-shrink -s 9000K IMAGE",
    "snap rename IMAGE@one IMAGE@first",
    "snap create IMAGE@three",
    "snap remove IMAGE@three",
    "snap protect IMAGE@first",
    "snap unprotect IMAGE@first",
    "sparsify IMAGE",
    "object-map rebuild IMAGE",
)


def follows(t, mode, *options):
    model = Model(8 * MIB, 1)
    commands = [one for one in MAINTENANCE if mode == "journal" or "sparsify" not in one]
    with Mirrored(t, mode, 8 * MIB, *options) as image:
        with image.serve() as client:
            with Load(model, client):
                # The first copy is made beside the guest, too.
                image.rbd(f"mirror image enable IMAGE {mode}")
                wait_for(lambda: image.ask[image.far]("versions", image.name), 120, "the copy")
                for command in commands:
                    image.rbd(command)
            client.flush()
            image.wait_equal("after the maintenance")
            model.run(client, 300)
        for side in ("the other side", "the first side again"):
            image.fail_over()
            with image.serve() as client:
                compare(bytes(model.data), client.read_all()[: 8 * MIB], side)
                model.run(client, 300)
            image.wait_equal(side)


cases(
    "rbd/mirror",
    [
        (
            "a mirror follows the journal beside maintenance, and a guest goes on after a failover",
            follows,
            "journal",
            "--journal-object-size",
            "1M",
        ),
        (
            "a mirror follows the journal of a striped image",
            follows,
            "journal",
            "--stripe-unit",
            "4K",
            "--stripe-count",
            "3",
            "--object-size",
            "64K",
        ),
        (
            "a mirror follows snapshots beside maintenance, and a guest goes on after a failover",
            follows,
            "snapshot",
        ),
    ],
)


@test()
def mirror_by_snapshots_gets_zeroes_at_the_end_of_an_object_and_over_a_whole_one(t):
    with (
        Mirrored(t, "snapshot", 3 * MIB, "--object-size", "1M") as image,
        image.serve(discard="unmap") as client,
    ):
        client.write(0, b"x" * 3 * MIB, nbd.FUA)
        image.rbd("mirror image enable IMAGE snapshot")
        image.wait_equal("at first")
        client.zero(MIB // 2, MIB // 2 + MIB, nbd.FUA)
        compare(b"x" * (MIB // 2) + bytes(MIB // 2 + MIB) + b"x" * MIB, client.read_all(), "the image")
        image.wait_equal("after the zeroes")


@test()
def mirror_by_snapshots_gets_the_zeroes_of_a_conversion(t):
    near, _ = t.clusters.peers()
    with Mirrored(t, "snapshot", 3 * MIB, "--object-size", "1M") as image:
        fill(t, b"x" * 3 * MIB, pool=MIRRORED_POOL, ceph=near)
        image.rbd("mirror image enable IMAGE snapshot")
        image.wait_equal("at first")
        fill(t, b"y" * (MIB // 2) + bytes(2 * MIB + MIB // 2), pool=MIRRORED_POOL, ceph=near)
        image.wait_equal("after the conversion")


@test()
def mirror_by_snapshots_is_equal_after_discards_and_a_shrink_with_a_regrowth(t):
    with Mirrored(t, "snapshot", 6 * MIB, "--object-size", "1M") as image, image.serve() as client:
        client.write(0, b"x" * (5 * MIB + MIB // 2), nbd.FUA)
        image.rbd("mirror image enable IMAGE snapshot")
        image.wait_equal("at first")
        client.trim(MIB // 2, MIB // 2 + MIB)
        client.trim(5 * MIB + MIB // 4, MIB // 2)
        image.wait_equal("after the discards")
        for size in (2 * MIB + MIB // 2, 6 * MIB):
            image.rbd(f"resize --allow-shrink -s {size}B IMAGE")
        image.wait_equal("after the regrowth")
        refused = Tool(t, "sparsify", image.spec, ceph=image.near).wait()
        check(refused.status and "rbd-mirror would miss" in client.daemon.output(), refused)


@test()
def conversion_into_an_image_with_mirror_snapshots_stays_thin(t):
    with Mirrored(t, "snapshot", 128 * MIB) as image:
        image.rbd("mirror image enable IMAGE snapshot")
        fill(t, b"x" * 4096 + bytes(128 * MIB - 4096), pool=MIRRORED_POOL, ceph=image.near)
        prefix = info(t, pool=MIRRORED_POOL, ceph=image.near)["block_name_prefix"]
        check_equal(len(image.near.object_sizes(MIRRORED_POOL, prefix)), 1)


@test()
def snapshot_of_a_copy_is_refused_or_right(t):
    """A reader tries all the time, while rbd-mirror copies the snapshot."""
    data, path = some_bytes(48 * MIB), t.path("copy")
    with Mirrored(t, "snapshot", len(data), "--object-size", "64K") as image:
        image.rbd("mirror image enable IMAGE snapshot")
        image.wait_equal("at first")
        fill(t, data, pool=MIRRORED_POOL, ceph=image.near)
        image.rbd("snap create IMAGE@s")
        image.rbd("mirror image snapshot IMAGE")
        name, errors = image.far.url(f"{image.spec}@s"), []

        def is_copied():
            done = t.cell.run("qemu-img", "convert", "-f", "raw", "-O", "raw", name, path, cwd=t.work)
            errors.append(done.err)
            return done.status == 0

        wait_for(is_copied, 120, "the snapshot")
        t.note(f"{sum('has not completed' in error for error in errors)} attempts were refused")
        with open(path, "rb") as file:
            compare(data, file.read(), "the snapshot")


@test()
def mirror_follows_what_qemu_does_to_a_clone_and_its_flatten(t):
    near, _ = t.clusters.peers()
    parent, model = spec(t, "parent", MIRRORED_POOL), Model(8 * MIB, 2)
    make(t, "parent", 8 * MIB, "--object-size", "256K", pool=MIRRORED_POOL, ceph=near, wanted=JOURNALED)
    with Served(t, "parent", pool=MIRRORED_POOL, ceph=near) as client:
        model.run(client, 300)
    near.rbd("snap", "create", "--no-progress", f"{parent}@s")
    near.rbd("mirror", "image", "enable", parent, "journal")
    with Mirrored(t, "journal", 8 * MIB, parent=f"{parent}@s") as image:
        image.rbd("mirror image enable IMAGE journal")
        image.wait_equal("at first")
        name = url(t, pool=MIRRORED_POOL, ceph=near)
        for words in (
            ("snapshot", "-c", "s"),
            ("resize", "-q", "-f", "raw", "--shrink", name, "3000K"),
            ("resize", "-q", "-f", "raw", name, "8M"),
            ("snapshot", "-c", "t"),
            ("snapshot", "-a", "s"),
            ("snapshot", "-d", "t"),
        ):
            t.img(*words, *([] if name in words else [name]), quiet=False)
            image.wait_equal(" ".join(words))
        with image.serve() as client, Load(model, client):
            for command in (
                "feature disable IMAGE object-map",
                "flatten IMAGE",
                "feature enable IMAGE object-map",
            ):
                image.rbd(command)
        image.wait_equal("after the flatten")


@test()
def mirror_gets_the_same_winner_of_writes_that_overlap(t):
    with Mirrored(t, "journal", MIB, "--object-size", "16K") as image:
        image.rbd("mirror image enable IMAGE journal")
        image.wait_equal("at first")
        for is_direct in (True, False):
            with image.serve(cache={"direct": is_direct}) as client:
                race(client, Model(MIB, 3).random)
            image.wait_equal(f"with cache.direct={is_direct}")


def race(client, randomly):
    """In each piece of 64 KiB some requests at once that change the same bytes differently."""
    client.flush()
    for start in range(0, MIB, 64 << 10):
        for _ in range(12):
            offset, length = start + 512 * randomly.randrange(64), 512 * randomly.randrange(1, 64)
            if randomly.random() < 0.3:
                client.submit(nbd.ZEROES, offset, length)
            else:
                client.submit(
                    nbd.WRITE, offset, data=randomly.randbytes(length), flags=randomly.choice((0, nbd.FUA))
                )
        while client.in_flight:
            check(client.receive()[1] == 0, "a request has failed")


@test()
def after_a_kill_the_other_driver_replays_and_the_mirror_is_equal(t):
    versions, newer = Versions(SEED), 0
    with Mirrored(t, "journal", SIZE, "--journal-object-size", "2M", "--object-size", "1M") as image:
        image.rbd("mirror image enable IMAGE journal")
        # librbd splits a longer write in the middle of a sector, which a kill then leaves half written.
        whole = {
            "cell": c_cell(t),
            "conf": image.near.with_settings(t.path("librbd.conf"), rbd_journal_max_payload_bytes=0),
        }
        for number in range(CRASHES + 1):
            served = image.serve(**(whole if number % 2 else {}), cache={"direct": number % 8 >= 6})
            with served.daemon, served.client as client:
                try:
                    newer += versions.check(client.read_all()) > 0
                    image.wait_equal("after the replay")
                except Failure as error:
                    raise Failure(
                        f"QBR_SEED={SEED}, after kill {number} ({'ours' if number % 2 else 'librbd'}): "
                        f"{error}"
                    ) from error
                client.flush()
                depth = versions.random.choice((1, 4, 16, 32))
                for _ in range(versions.random.randrange(1, 200)):
                    while client.in_flight >= depth:
                        versions.receive(client)
                    # The C driver has no FUA, and QEMU leaves out the flush in its place if the last request
                    # was a flush.
                    versions.submit(client, with_fua=not number % 2)
                served.daemon.kill()
            image.ask[image.near]("break_lock", image.name)
    t.note(
        f"{CRASHES} programs killed; after {newer} of them there was something newer than what had to be "
        "there"
    )
