# SPDX-License-Identifier: GPL-2.0-or-later
"""Another client of an image, on librbd. Runs in the Python of a Debian tree, which has the library.

usage: librbd_client.py POOL

Each line of its input is a JSON list: the name of a function below, and its arguments. It answers with a line of JSON.
"""

import hashlib
import itertools
import json
import os
import sys

import rados
import rbd


def clone(parent, name, snapshots, features):
    """Clone the snapshot "s" of `parent`; the clone gets the snapshots s0, s1 and so on."""
    rbd.RBD().clone(pool, parent, "s", pool, name, features=features)
    with rbd.Image(pool, name) as image:
        for number in range(snapshots):
            image.create_snap(f"s{number}")


def wrong_diffs(name, is_written):
    """Restore each version from each older one and a diff, as an incremental backup does; which of them come out wrong. While an
    image `is_written`, only its snapshots count."""
    with rbd.Image(pool, name, read_only=True) as image:
        versions = [snapshot["name"] for snapshot in image.list_snaps()] + ([] if is_written else [None])
        content, wrong = {}, []
        for version in versions:
            image.set_snap(version)
            content[version] = image.read(0, image.size())
        for (old, new), whole_object in itertools.product(itertools.combinations(versions, 2), (True, False)):
            restored, extents = bytearray(content[old]), []
            image.set_snap(new)
            image.diff_iterate(0, image.size(), old, lambda *extent: extents.append(extent), whole_object=whole_object)
            for offset, length, exists in extents:
                restored[offset:offset + length] = content[new][offset:offset + length] if exists else bytes(length)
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


with rados.Rados(conffile=os.environ["CEPH_CONF"], conf={"rbd_default_clone_format": "2"}) as cluster, cluster.open_ioctx(sys.argv[1]) as pool:
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        print(json.dumps(globals()[function](*arguments)), flush=True)
