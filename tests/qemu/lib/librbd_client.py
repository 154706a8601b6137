# SPDX-License-Identifier: GPL-2.0-or-later
"""Another client of an image, on librbd. Runs in the Python of a Debian tree, which has the library.

usage: librbd_client.py POOL

Each line of its input is a JSON list: the name of a function below, and its arguments. It answers with a line
of JSON.
"""

import contextlib
import hashlib
import itertools
import json
import os
import random
import sys
import time
import zlib

import rados
import rbd

BLOCK = 4096
# The images that stay open; the watch of spy(), and the clients that have told it of their acquisitions of
# the lock.
kept, spied = {}, {"watch": None, "owners": []}
# The LUKS header that all encrypted images get, so that they have the same key.
header = []


def clone(parent, name, snapshots, features):
    """Clone the snapshot "s" of `parent`; the clone gets the snapshots s0, s1 and so on."""
    rbd.RBD().clone(pool, parent, "s", pool, name, features=features)
    with rbd.Image(pool, name) as image:
        for number in range(snapshots):
            image.create_snap(f"s{number}")


def clone_across_pools(parents, parent, name, features, data_pool, journal_pool):
    """Clone the snapshot "s" of `parent` in the pool `parents`."""
    # librbd takes the journal's pool only from a setting, which can't change while a client is connected.
    with (
        connect(rbd_journal_pool=journal_pool) as client,
        client.open_ioctx(parents) as source,
        client.open_ioctx(pool.name) as target,
    ):
        rbd.RBD().clone(source, parent, "s", target, name, features=features, data_pool=data_pool)


def state(name):
    with rbd.Image(pool, name, read_only=True) as image:
        found = {
            "size": image.size(),
            "overlap": image.overlap(),
            "snapshots": [one["name"] for one in image.list_snaps()],
            "lockers": len(lockers(image.id())),
            "watchers": len(list(image.watchers_list())),
        }
        is_users = all(one["namespace"] == rbd.RBD_SNAP_NAMESPACE_TYPE_USER for one in image.list_snaps())
    return found | {"invalid maps": invalid_maps(name) if is_users else None}


def keep_open(name):
    kept[name] = rbd.Image(pool, name)


def flatten(name):
    """Through the image that has stayed open. 0, or the errno."""
    with kept.pop(name) as image:
        try:
            image.flatten()
        except rbd.OSError as error:
            return error.errno
    return 0


def wrong_diffs(name, is_written):
    """Restore each version from each older one and a diff, as an incremental backup does; which of them come
    out wrong. While an image `is_written`, only its snapshots count."""
    with rbd.Image(pool, name, read_only=True) as image:
        versions = [snapshot["name"] for snapshot in image.list_snaps()] + ([] if is_written else [None])
        content, wrong = {}, []
        for version in versions:
            image.set_snap(version)
            content[version] = image.read(0, image.size())
        for (old, new), whole_object in itertools.product(itertools.combinations(versions, 2), (True, False)):
            restored, extents = bytearray(content[old]), []
            image.set_snap(new)
            image.diff_iterate(
                0, image.size(), old, lambda *extent: extents.append(extent), whole_object=whole_object
            )
            for offset, length, exists in extents:
                restored[offset : offset + length] = (
                    content[new][offset : offset + length] if exists else bytes(length)
                )
            if restored != content[new]:
                wrong.append([old, new, whole_object])
        return wrong


def digest(name, snapshot):
    with rbd.Image(pool, name, snapshot=snapshot, read_only=True) as image:
        return hashlib.sha256(image.read(0, image.size())).hexdigest()


def snapshot_and_digest(name, snapshot):
    with rbd.Image(pool, name) as image:
        image.create_snap(snapshot)
    return digest(name, snapshot)


def snapshot_and_stay(name, snapshot):
    """As a backup agent does, which keeps the image open."""
    kept[name] = rbd.Image(pool, name)
    kept[name].create_snap(snapshot)


def roll_back(name, snapshot):
    """Through the image that has stayed open. 0, or the errno."""
    with kept.pop(name) as image:
        try:
            image.rollback_to_snap(snapshot)
        except rbd.OSError as error:
            return error.errno
    return 0


def enter_new_pool(name):
    """All further calls work in a new pool."""
    global pool
    cluster.create_pool(name)
    pool = cluster.open_ioctx(name)
    rbd.RBD().pool_init(pool, False)


def enter_pool(name):
    """All further calls work in this pool, which may have a namespace behind a slash."""
    global pool
    name, _, namespace = name.partition("/")
    pool = cluster.open_ioctx(name)
    pool.set_namespace(namespace)


def change(name, passphrase, steps):
    """Each step is a method of librbd's image with its arguments; a write has a piece as in create()."""
    with opened(name, passphrase) as image:
        for method, *arguments in steps:
            if method == "write":
                offset, length, seed = arguments
                arguments = random.Random(seed).randbytes(length), offset
            getattr(image, method)(*arguments)


def checksums_of_versions(name, passphrase):
    """The name and the checksums() of each snapshot, and last, with the name None, of the image."""
    with rbd.Image(pool, name, read_only=True) as image:
        snapshots = [(one["name"], one["id"]) for one in image.list_snaps()]
    return [
        (snapshot_name, checksums(name, passphrase, number))
        for snapshot_name, number in [*snapshots, (None, None)]
    ]


def exists(key):
    try:
        return pool.stat(key) is not None
    except rados.ObjectNotFound:
        return False


def wait_for_object(name, number):
    """Until a data object exists, for a minute at most."""
    with rbd.Image(pool, name, read_only=True) as image:
        key, until = f"{image.block_name_prefix()}.{number:016x}", time.monotonic() + 60
    while time.monotonic() < until:
        with contextlib.suppress(rados.ObjectNotFound):
            return pool.stat(key)[0]
        time.sleep(0.005)
    return None


def invalid_maps(name):
    """The snapshots, and None for the image, whose object map is flagged."""
    with rbd.Image(pool, name, read_only=True) as image:
        return [
            version
            for version in [*(one["name"] for one in image.list_snaps()), None]
            if image.set_snap(version) or image.flags()
        ]


def create(name, size, features, pieces, data_pool=None, order=16):
    """Make an image. A piece is an offset, a length, and the seed of its random bytes; None writes zeroes."""
    rbd.RBD().create(pool, name, size, order=order, old_format=False, features=features, data_pool=data_pool)
    write(name, pieces)


def write(name, pieces, passphrase=None):
    with opened(name, passphrase) as image:
        for offset, length, seed in pieces:
            image.write(bytes(length) if seed is None else random.Random(seed).randbytes(length), offset)


def snapshot(name, snapshot_name):
    with rbd.Image(pool, name) as image:
        image.create_snap(snapshot_name)


def encrypt(name, passphrase):
    """Format an image with LUKS1. Returns the length of the header."""
    if header:
        with rbd.Image(pool, name) as image:
            return image.write(header[0], 0)
    with rbd.Image(pool, name) as image:
        size = image.size()
        image.encryption_format(rbd.RBD_ENCRYPTION_FORMAT_LUKS1, passphrase)
    with opened(name, passphrase) as image:
        length = size - image.size()
    with rbd.Image(pool, name) as image:
        header.append(image.read(0, length))
    return length


def opened(name, passphrase, **how):
    image = rbd.Image(pool, name, **how)
    if passphrase:
        image.encryption_load(rbd.RBD_ENCRYPTION_FORMAT_LUKS1, passphrase)
    return image


def checksums(name, passphrase, snapshot_id=None, image_id=None):
    """The CRC-32 of each block of an image; None if the image can't be read."""
    try:
        with opened(None if image_id else name, passphrase, image_id=image_id, read_only=True) as image:
            image.set_snap_by_id(snapshot_id)
            data = memoryview(image.read(0, image.size()))
    except rbd.Error:
        return None
    return [zlib.crc32(data[at : at + BLOCK]) for at in range(0, len(data), BLOCK)]


def object_sizes(name, data_pool=None):
    """The size of each data object, by its number."""
    with rbd.Image(pool, name, read_only=True) as image:
        prefix = image.block_name_prefix() + "."
    data = cluster.open_ioctx(data_pool) if data_pool else pool
    return sorted(
        (int(one.key[len(prefix) :], 16), data.stat(one.key)[0])
        for one in data.list_objects()
        if one.key.startswith(prefix)
    )


def spy(name):
    """Watch an image's header for AcquiredLock, or with None stop that. Returns the image's id."""

    def notified(_notify, client, _watch, message):
        if message and message[6:10] == bytes(4):
            spied["owners"].append(f"client.{client}")

    if name is None:
        watch, spied["watch"] = spied["watch"], None
        return watch and watch.close()
    with rbd.Image(pool, name, read_only=True) as image:
        spied["watch"] = pool.watch(f"rbd_header.{image.id()}", notified)
        return image.id()


def new_owners():
    """The clients that have acquired the lock since the last call."""
    owners, spied["owners"] = spied["owners"], []
    return owners


def lockers(image_id):
    with rbd.Image(pool, image_id=image_id, read_only=True) as image:
        return [client for client, _, _ in (image.list_lockers() or {"lockers": []})["lockers"]]


def trash():
    """The names of the images in the trash. The bindings' own list fails on the source of a migration."""
    with rados.ReadOpCtx() as op, contextlib.suppress(rados.ObjectNotFound):
        entries, _ = pool.get_omap_vals(op, "", "id_", 1000)
        pool.operate_read_op(op, "rbd_trash")
        return sorted(value[11 : 11 + int.from_bytes(value[7:11], "little")].decode() for _, value in entries)
    return []


def describe(image_id):
    """What the cluster knows of an image but for its data and its lock, without the names and times that
    differ from run to run."""

    def of_snapshot(image, one):
        image.set_snap_by_id(one["id"])
        mirror = {key: one["mirror"][key] for key in ("state", "complete")} if "mirror" in one else None
        is_users = one["namespace"] == rbd.RBD_SNAP_NAMESPACE_TYPE_USER
        return {
            "id": one["id"],
            "kind": one["namespace"],
            "size": one["size"],
            "flags": image.flags(),
            "mirror": mirror,
            "name": is_users and one["name"],
            "protected": is_users and image.is_protected_snap(one["name"]),
            "overlap": image.overlap(),
            "children": sorted(child["image"] for child in image.list_children2()),
        }

    def snapshots(image):
        return [of_snapshot(image, one) for one in list(image.list_snaps())]

    found = {"images": sorted(rbd.RBD().list(pool)), "trash": trash()}
    with rbd.Image(pool, image_id=image_id, read_only=True) as image:
        found |= {
            "size": image.size(),
            "features": image.features(),
            "op features": image.op_features(),
            "flags": image.flags(),
            "overlap": image.overlap(),
            "metadata": dict(image.metadata_list()),
            "limit": image.get_snap_limit(),
            "group": image.group()["name"],
            "mirroring": [image.mirror_image_get_info()[key] for key in ("state", "primary")],
        }
        found["snapshots"] = snapshots(image)
    if "parent" in found["images"]:
        with rbd.Image(pool, "parent", read_only=True) as image:
            # A command for a whole pool works on its images concurrently, so their snapshots get ids in any
            # order.
            found["snapshots of the parent"] = [one | {"id": None} for one in snapshots(image)]
    names = sorted(
        one.key
        for one in pool.list_objects()
        if image_id in one.key and not one.key.startswith(("rbd_data.", "journal_data."))
    )
    found["objects"] = [name.split(".")[0] for name in names]
    found["mirror states"] = [
        pool.read(name, 1 << 20).hex() for name in names if name.startswith("rbd_mirror_snapshot.")
    ]
    return found


def versions(name):
    """Of an image and its users' snapshots, by name: size, checksum, and whether it is protected. None while
    there is no such image."""

    def of(image, snapshot):
        image.set_snap(snapshot)
        data = image.read(0, image.size()) if image.size() else b""
        return [len(data), zlib.crc32(data), bool(snapshot) and image.is_protected_snap(snapshot)]

    try:
        with rbd.Image(pool, name, read_only=True) as image:
            # For its first copy rbd-mirror makes a snapshot in the users' namespace, and removes it some time
            # later.
            users = [
                one["name"]
                for one in image.list_snaps()
                if one["namespace"] == rbd.RBD_SNAP_NAMESPACE_TYPE_USER
                and not one["name"].startswith(".rbd-mirror.")
            ]
            found = {
                "metadata": dict(image.metadata_list()),
                "features": image.features() & 0x7D,
                "overlap": image.overlap(),
            }
            return found | {f"@{one or ''}": of(image, one) for one in (None, *users)}
    except rbd.Error:
        return None


def break_lock(name):
    """Blocklist the dead owner of an image's lock, so that the next client need not wait for its watch to
    expire."""
    with rbd.Image(pool, name) as image:
        for owner in [one["owner"] for one in image.lock_get_owners()]:
            image.lock_break(rbd.RBD_LOCK_MODE_EXCLUSIVE, owner)


def remove_pool():
    cluster.delete_pool(pool.name)


def connect(**settings):
    return rados.Rados(conffile=os.environ["CEPH_CONF"], conf={"rbd_default_clone_format": "2", **settings})


with connect() as cluster, cluster.open_ioctx(sys.argv[1]) as pool:  # noqa: F811
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        print(json.dumps(globals()[function](*arguments)), flush=True)
    spy(None)
