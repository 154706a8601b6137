# SPDX-License-Identifier: GPL-2.0-or-later
"""Images that librbd encrypts: made, read and written by either side; keys and formats that are wrong; clones
with keys of their own."""

import hashlib
import json
import os
import re

from lib.ceph import quick_keys
from lib.harness import Skip, cases, check, check_equal, test
from lib.model import Model, compare, overlap
from lib.nbd import Client
from lib.rbd import (
    MIB,
    POOL,
    Served,
    c_cell,
    exported,
    fill,
    info,
    listing,
    make,
    node,
    plain,
    some_bytes,
    spec,
)
from lib.qmp import Daemon
from lib.virtio import overlap_in_threads

PASSPHRASE, OTHER = "correct horse", "battery staple"
# What QEMU and Ceph call the formats, and how long their headers are.
FORMATS = {"luks": ("luks1", 4 * MIB), "luks2": ("luks2", 16 * MIB)}
# Data in the first two objects and in a part of the third one; the others don't exist.
FULL, SIZE = 9 * MIB, 24 * MIB
# The usual keys are slow to derive, and much slower where others want the processor, too; in seconds.
DEADLINE = 600


def options(t, name, layers):
    """Options of an image, with a format and a passphrase for it and for each of its parents."""
    words, objects, prefix = (
        [f"driver=rbd,pool={POOL},image={t.image(name)},conf={plain(t).conf}"],
        [],
        "encrypt.",
    )
    for number, (kind, passphrase) in enumerate(layers):
        words.append(f"{prefix}format={kind},{prefix}key-secret=k{number}")
        objects += ["--object", f"secret,id=k{number},data={passphrase}"]
        prefix += "parent."
    return objects, ",".join(words)


def io(t, cell, name, layers, *commands):
    """qemu-io with commands that succeed; what it prints."""
    objects, image = options(t, name, layers)
    done = cell.run(
        "qemu-io",
        *objects,
        "--image-opts",
        image,
        *(word for command in commands for word in ("-c", command)),
        cwd=t.work,
        timeout=DEADLINE,
    )
    check(done.status == 0 and "failed" not in done.out and "rror" not in done.err, done)
    return done.out


def read(t, cell, name, layers):
    """All bytes of an image, with its block status."""
    objects, image = options(t, name, layers)
    done = cell.run(
        "qemu-img",
        "convert",
        *objects,
        "--image-opts",
        "-O",
        "raw",
        image,
        "read",
        cwd=t.work,
        timeout=DEADLINE,
    )
    check(done.status == 0, done)
    with open(t.path("read"), "rb") as file:
        return file.read()


def writes(t, content, pieces):
    """Commands that write new bytes, and the content then. A piece is an offset and a length."""
    commands = []
    for offset, length in pieces:
        data = some_bytes(length, offset)
        with open(t.path(f"w{offset}"), "wb") as file:
            file.write(data)
        commands.append(f"write -q -s {t.path(f'w{offset}')} {offset} {length}")
        content = content[:offset] + data + content[offset + length :]
    return commands, content


def passphrase_file(t, passphrase=PASSPHRASE):
    with open(t.path("passphrase"), "w", encoding="utf-8") as file:
        file.write(passphrase)
    return t.path("passphrase")


def encrypt(t, name, kind, passphrase=PASSPHRASE):
    """What `rbd encryption format` does."""
    plain(t).rbd(
        "encryption",
        "format",
        spec(t, name),
        FORMATS[kind][0],
        passphrase_file(t, passphrase),
        variables=quick_keys(),
    )


def create(t, kind, **more):
    """The same with our driver, for a disk of SIZE bytes."""
    objects, _ = options(t, "a", [(kind, PASSPHRASE)])
    t.img(
        "create",
        "-q",
        "-f",
        "raw",
        *objects,
        "-o",
        f"encrypt.format={kind},encrypt.key-secret=k0",
        plain(t).url(spec(t)),
        str(SIZE),
        **more,
    )


# The first fills what will exist: in an object that it has made librbd reads garbage where nobody has
# written.
FILL = [(0, FULL)]
# Whole sectors, parts of them, and what crosses objects.
PIECES = [
    (MIB, 8192),
    (2 * MIB + 512, 512),
    (2 * MIB + 3000, 5000),
    (4 * MIB - 700, 1400),
    (8 * MIB - 4096, 12288),
]


def both_ways(t, kind, maker):
    key = [(kind, PASSPHRASE)]
    if maker == "librbd":
        make(t, size=SIZE + FORMATS[kind][1])
        encrypt(t, "a", kind)
    else:
        create(t, kind, variables=quick_keys())
        check_equal(info(t)["size"], SIZE + FORMATS[kind][1])
    fill, content = writes(t, bytes(SIZE), FILL)
    io(t, c_cell(t), "a", key, *fill)
    compare(content, read(t, t.cell, "a", key), "ours reads what librbd has written")
    commands, content = writes(t, content, PIECES)
    # Zeroes are encrypted ones, whoever reads them.
    io(t, t.cell, "a", key, *commands, f"write -q -z -u {5 * MIB} {MIB}", f"write -q -z {6 * MIB + 512} 512")
    content = (
        content[: 5 * MIB]
        + bytes(MIB)
        + content[6 * MIB : 6 * MIB + 512]
        + bytes(512)
        + content[6 * MIB + 1024 :]
    )
    compare(content, read(t, c_cell(t), "a", key), "librbd reads what ours has written")
    compare(content, read(t, t.cell, "a", key), "ours reads it")


cases(
    "rbd/encryption",
    [
        (f"{kind} image of {maker} is read and written by both sides", both_ways, kind, maker)
        for kind in FORMATS
        for maker in ("librbd", "ours")
    ],
    core=True,
)


def cost(t, kind):
    """What the key costs to derive: iterations, or KiB of memory."""
    header = exported(t)[: FORMATS[kind][1]]
    return (
        int.from_bytes(header[212:216], "big")
        if kind == "luks"
        else int(re.search(rb'"memory":(\d+)', header)[1])
    )


def usual_key(t, kind):
    """All other tests have quick_keys()."""
    create(t, kind, timeout=DEADLINE)
    found = cost(t, kind)
    check(found > 10000, found)
    for cell in (t.cell, c_cell(t)):
        io(t, cell, "a", [(kind, PASSPHRASE)], f"write -q 0 {MIB}")


cases(
    "rbd/encryption",
    [
        (f"{kind} image whose key costs as much as usual is opened by both sides", usual_key, kind)
        for kind in FORMATS
    ],
)


def refused(t, name, layers, *words):
    objects, image = options(t, name, layers)
    done = t.fails("qemu-io", *objects, "--image-opts", image, "-c", "length", names=words, timeout=DEADLINE)
    check(PASSPHRASE not in done.err and OTHER not in done.err, done)


@test(core=True)
def encryption_that_is_not_the_images_is_refused_by_name(t):
    make(t, size=SIZE)
    refused(t, "a", [("luks", PASSPHRASE)], t.image("a"), "not encrypted")
    encrypt(t, "a", "luks")
    refused(t, "a", [("luks", OTHER)], t.image("a"), "passphrase is wrong")
    refused(t, "a", [("luks2", PASSPHRASE)], t.image("a"), "'luks'", "'luks2'")
    refused(t, "a", [("luks", PASSPHRASE), ("luks", PASSPHRASE)], t.image("a"), "2 formats")
    prefix = info(t)["block_name_prefix"]
    # The fields behind the magic are no header any more.
    plain(t).rados("-p", POOL, "put", "--offset", "8", f"{prefix}.{0:016x}", "-", stdin=b"?" * 200)
    refused(t, "a", [("luks", PASSPHRASE)], t.image("a"), "damaged")


@test()
def create_that_fails_leaves_no_header(t):
    make(t, size=MIB)
    before = set(listing(POOL, plain(t)))
    objects, _ = options(t, "a", [("luks", PASSPHRASE)])
    t.fails(
        "qemu-img",
        "create",
        "-f",
        "raw",
        *objects,
        "-o",
        "encrypt.format=luks,encrypt.key-secret=k0",
        plain(t).url(spec(t)),
        "1M",
    )
    conf = plain(t).with_settings(t.path("j.conf"), rbd_default_features=69)
    t.fails(
        "qemu-img",
        "create",
        "-f",
        "raw",
        *objects,
        "-o",
        "encrypt.format=luks,encrypt.key-secret=k0",
        f"rbd:{spec(t, 'b')}:conf={conf}",
        "1M",
        names=("journal",),
    )
    left = [line for line in set(listing(POOL, plain(t))) - before if t.image("") in line]
    check(not left, left)


@test()
def encrypted_image_is_resized_discarded_and_goes_back_to_a_snapshot(t):
    key = [("luks", PASSPHRASE)]
    make(t, size=SIZE + 4 * MIB)
    encrypt(t, "a", "luks")
    fill, content = writes(t, bytes(SIZE), FILL)
    io(t, t.cell, "a", key, *fill)
    objects, image = options(t, "a", key)
    done = t.cell.run(
        "qemu-img", "snapshot", *objects, "--image-opts", "-c", "one", image, cwd=t.work, timeout=DEADLINE
    )
    check(done.status == 0, done)
    commands, _ = writes(t, content, PIECES)
    io(
        t,
        t.cell,
        "a",
        key,
        *commands,
        f"discard {4 * MIB} {4 * MIB}",
        f"truncate {7 * MIB}",
        f"truncate {30 * MIB}",
    )
    now = read(t, t.cell, "a", key)
    check(len(now) == 30 * MIB and not any(now[4 * MIB :]), "a disk that has shrunk and grown has old data")
    done = t.cell.run(
        "qemu-img", "snapshot", *objects, "--image-opts", "-a", "one", image, cwd=t.work, timeout=DEADLINE
    )
    check(done.status == 0, done)
    compare(content, read(t, t.cell, "a", key), "ours after going back")
    compare(content, read(t, c_cell(t), "a", key), "librbd after going back")


def clone(t, parent, name):
    plain(t).rbd("snap", "create", "--no-progress", f"{spec(t, parent)}@s")
    plain(t).rbd("clone", "--rbd-default-clone-format", "2", f"{spec(t, parent)}@s", spec(t, name))


def layered(t, parent, own):
    """A clone of a parent of that format (or none), encrypted anew, or with the parent's key; written by
    ours, and read by both."""
    if own and t.cell.servers == "bookworm":
        raise Skip("librbd 16 has no clones with keys of their own")
    start = FORMATS[parent][1] if parent else 0
    make(t, "parent", SIZE + start)
    key = [(parent, PASSPHRASE)] if parent else []
    if parent:
        encrypt(t, "parent", parent)
    fill, content = writes(t, bytes(SIZE), FILL)
    io(t, c_cell(t), "parent", key, *fill)
    clone(t, "parent", "a")
    if own:
        # Both images are equally long: the disk is shorter or longer by what the headers differ.
        encrypt(t, "a", own, OTHER)
        key = [(own, OTHER), *key]
        size = SIZE + start - FORMATS[own][1]
        content = content[:size].ljust(size, b"\0")
    compare(content, read(t, t.cell, "a", key), "ours reads the clone")
    commands, content = writes(t, content, [(MIB + 512, 700), (4 * MIB, 4096)])
    io(t, t.cell, "a", key, *commands)
    compare(content, read(t, t.cell, "a", key), "ours reads what it has written")
    # The C driver has had `encrypt.parent` since QEMU 8.0.
    if len(key) == 1 or t.cell.version >= (8, 0):
        compare(content, read(t, c_cell(t), "a", key), "librbd reads it")


cases(
    "rbd/encryption",
    [
        ("clone has its parent's key", layered, "luks2", None),
        ("clone has a key of its own over a plain parent", layered, None, "luks"),
        ("clone has a key of its own over an encrypted parent", layered, "luks", "luks2"),
        ("clone has a shorter header than its parent", layered, "luks2", "luks"),
    ],
)


def snapshot_of_a_flattened_clone_with_its_own_key_is_read(t, is_migrated):
    if t.cell.servers == "bookworm":
        raise Skip("librbd 16 has no clones with keys of their own")
    plain(t).load(spec(t, "parent"), some_bytes(FULL).ljust(SIZE, b"\0"))
    name = "source" if is_migrated else "a"
    clone(t, "parent", name)
    encrypt(t, name, "luks")
    io(t, t.cell, name, [("luks", PASSPHRASE)], "write -P 1 1M 4k")
    content = read(t, t.cell, name, [("luks", PASSPHRASE)])
    plain(t).rbd("snap", "create", "--no-progress", f"{spec(t, name)}@old")
    if is_migrated:
        plain(t).rbd(
            "migration", "prepare", "--rbd-default-clone-format", "2", "--flatten", spec(t, name), spec(t)
        )
    with Served(
        t,
        daemon_args=("--object", f"secret,id=k,data={PASSPHRASE}"),
        encrypt={"format": "luks", "key-secret": "k"},
    ) as client:
        client.write(0, b"x" * 4096)
        plain(t).rbd(*(("migration", "execute") if is_migrated else ("flatten",)), "--no-progress", spec(t))
    if is_migrated:
        plain(t).rbd("migration", "commit", "--no-progress", spec(t))
    io(t, t.cell, "a", [("luks", PASSPHRASE)], f"read -P {ord('x')} 0 4k")
    objects, image = options(t, "a", [("luks", PASSPHRASE)])
    t.img("convert", *objects, "--image-opts", "-O", "raw", f"{image},snapshot=old", t.path("old"))
    with open(t.path("old"), "rb") as file:
        compare(content[:FULL], file.read()[:FULL], "the snapshot")


cases(
    "rbd/encryption",
    [
        (f"snapshot from before {what} is read", snapshot_of_a_flattened_clone_with_its_own_key_is_read, how)
        for what, how in (("a flatten", False), ("a migration that flattens", True))
    ],
)


@test()
def encrypted_image_is_not_created_with_a_stripe_count(t):
    objects, _ = options(t, "a", [("luks", PASSPHRASE)])
    name = plain(t).url(spec(t), rbd_default_stripe_unit=65536, rbd_default_stripe_count=4)
    words = ("create", "-f", "raw", *objects, "-o", "encrypt.format=luks,encrypt.key-secret=k0", name, "16M")
    done = t.cell.run("qemu-img", *words, cwd=t.work)
    check(done.status == 1 and "stripe count above 1" in done.err, done)


def rollback_past_a_new_key(t, kind):
    """As after `cryptsetup reencrypt`, the header has a new key and the old UUID."""
    make(t, "a", SIZE)
    encrypt(t, "a", kind)
    plain(t).rbd("snap", "create", "--no-progress", f"{spec(t)}@old")
    uuid = exported(t)[168:208]
    encrypt(t, "a", kind)
    header = bytearray(exported(t)[: 32 << 10])
    header[168:208] = uuid
    if kind == "luks2":
        header[16384 + 168 : 16384 + 208] = header[168:208]
        for start in (0, 16384):
            header[start + 448 : start + 512] = bytes(64)
            header[start + 448 : start + 480] = hashlib.sha256(header[start : start + 16384]).digest()
    fill(t, bytes(header))
    objects, image = options(t, "a", [(kind, PASSPHRASE)])
    done = t.cell.run("qemu-img", "snapshot", *objects, "--image-opts", "-a", "old", image, cwd=t.work)
    check(done.status == 1 and "was not encrypted then as it is now" in done.err, done)


cases(
    "rbd/encryption",
    [(f"rollback past a new key of {kind} is refused", rollback_past_a_new_key, kind) for kind in FORMATS],
)


SEED = int(os.environ.get("QBR_SEED", "20261221"))
REQUESTS = int(os.environ.get("QBR_REQUESTS", "400"))


def check_hidden(plain_bytes, stored, what):
    """No sector that somebody has written is in the cluster as it is."""
    starts = {plain_bytes[at : at + 32] for at in range(0, len(plain_bytes), 512)} - {bytes(32)}
    found = [at for at in range(0, len(stored), 512) if stored[at : at + 32] in starts]
    check(not found, f"{what}: {len(found)} sectors are not encrypted, the first one at {found[:1]}")


def random_mix(t, kind, is_clone, trims):
    """Requests of all sizes side by side, with cached and merged writes, between snapshots."""
    if is_clone and t.cell.servers == "bookworm":
        raise Skip("librbd 16 has no clones with keys of their own")
    if is_clone and t.cell.version < (8, 0):
        raise Skip("blockdev-add of QEMU 7.2 has no encrypt.parent")
    start, key = FORMATS[kind][1], [(kind, PASSPHRASE)]
    model = Model(SIZE, SEED, trims)
    model.data[:] = some_bytes(SIZE, SEED)
    written = bytes(model.data)
    with open(t.path("all"), "wb") as file:
        file.write(written)
    fill = f"write -q -s {t.path('all')} 0 {SIZE}"
    if is_clone:
        make(t, "parent", SIZE + start)
        encrypt(t, "parent", kind, OTHER)
        io(t, t.cell, "parent", [(kind, OTHER)], fill)
        clone(t, "parent", "a")
        key.append((kind, OTHER))
    else:
        make(t, size=SIZE + start)
    encrypt(t, "a", kind)
    if not is_clone:
        io(t, t.cell, "a", key, fill)
    secrets, options = [], {}
    for number, (wanted, passphrase) in reversed(list(enumerate(key))):
        secrets += ["--object", f"secret,id=k{number},data={passphrase}"]
        options = {"format": wanted, "key-secret": f"k{number}", **({"parent": options} if options else {})}
    kept = {}
    with Served(t, daemon_args=secrets, encrypt=options) as client:
        for number in range(3):
            model.run(client, REQUESTS // 3)
            client.daemon.raw("blockdev-snapshot-internal-sync", {"device": "r", "name": f"s{number}"})
            kept[f"s{number}"] = bytes(model.data)
        model.run(client, REQUESTS // 3)
        model.check_all(client)
    kept[""] = bytes(model.data)
    for name, data in kept.items():
        stored = exported(t, f"a@{name}" if name else "a")
        check_hidden(data, stored, name or "the image")
        check_hidden(written, stored, name or "the image")
    compare(kept[""], read(t, t.cell, "a", key), "ours reads it")
    if not trims:
        # Where nothing is stored librbd reads garbage.
        compare(kept[""], read(t, c_cell(t), "a", key), "librbd reads it")


cases(
    "rbd/encryption",
    [
        ("random mix on a luks image is what librbd reads, and is hidden", random_mix, "luks", False, False),
        (
            "random mix on a luks2 image is what librbd reads, and is hidden",
            random_mix,
            "luks2",
            False,
            False,
        ),
        ("random mix with discards on a luks2 image is hidden", random_mix, "luks2", False, True),
        (
            "random mix on a clone with a key of its own is what librbd reads, and is hidden",
            random_mix,
            "luks2",
            True,
            False,
        ),
    ],
)


SECRET = ("--object", f"secret,id=k0,data={PASSPHRASE}")


def with_large_sectors(t, is_direct):
    create(t, "luks2", variables=quick_keys())
    return node(t, encrypt={"format": "luks2", "key-secret": "k0"}, cache={"direct": is_direct})


def overlapping_in_threads(t, is_direct):
    overlap_in_threads(t, with_large_sectors(t, is_direct), SEED, 40, *SECRET)


def overlapping(t, is_direct, above):
    disk = with_large_sectors(t, is_direct)
    with Daemon(t.cell, t.work, *SECRET) as daemon:
        daemon.add({**above, "node-name": "top", "file": disk})
        with Client(t.work, daemon.export("top"), "top") as client:
            overlap(client, SEED, 40)
        check(daemon.quit() == 0, daemon.output())


cases(
    "rbd/encryption",
    [
        ("overlapping parts of sectors are all written", overlapping, True, {"driver": "raw"}),
        ("overlapping parts of sectors are all cached", overlapping, False, {"driver": "raw"}),
        ("overlapping parts of sectors from several iothreads are all written", overlapping_in_threads, True),
        ("overlapping parts of sectors from several iothreads are all cached", overlapping_in_threads, False),
        (
            "overlapping parts of sectors are all written beside copy-on-read",
            overlapping,
            True,
            {"driver": "copy-on-read"},
        ),
    ],
    core=True,
)


@test()
def node_says_how_it_is_encrypted_and_keeps_its_secret(t):
    make(t, size=SIZE)
    encrypt(t, "a", "luks")
    with Daemon(t.cell, t.work, "--object", f"secret,id=k,data={PASSPHRASE}") as daemon:
        daemon.add(node(t, encrypt={"format": "luks", "key-secret": "k"}))
        found = next(
            found for found in daemon.command("query-named-block-nodes") if found["node-name"] == "r"
        )
    check(
        found["encrypted"] and found["image"]["format-specific"]["data"]["encryption-format"] == "luks", found
    )
    check(PASSPHRASE not in json.dumps(found), found)


def done_beside_a_guest(t, words, size, with_passphrase):
    """The guest's node does the work with its key, and keeps the lock. `size` is what the disk has
    afterwards."""
    if t.cell.servers == "bookworm":
        raise Skip("librbd 16 gives a clone no key of its own")
    key, content = [("luks", PASSPHRASE)], some_bytes(8 * MIB) + bytes(4 * MIB)
    plain(t).load(spec(t, "parent"), content + bytes(4 * MIB))
    clone(t, "parent", "a")
    encrypt(t, "a", "luks")
    secret = ("--object", f"secret,id=k,data={PASSPHRASE}")
    with Served(t, daemon_args=secret, encrypt={"format": "luks", "key-secret": "k"}) as guest:
        guest.write(0, b"g" * 4096)
        guest.flush()
        content, lockers = (b"g" * 4096 + content[4096:])[:size], plain(t).rbd_json("lock", "ls", spec(t))
        plain(t).rbd(
            *words,
            "--no-progress",
            *(["--encryption-passphrase-file", passphrase_file(t)] if with_passphrase else []),
            spec(t),
        )
        check(re.search(f"{words[0]}.* begins", guest.daemon.output()), guest.daemon.output())
        check_equal(plain(t).rbd_json("lock", "ls", spec(t)), lockers)
        compare(content, guest.read(0, size), "the running guest")
    found = info(t)
    check_equal((found["size"], "parent" in found), (size + FORMATS["luks"][1], words[0] != "flatten"))
    compare(content, read(t, c_cell(t), "a", key), "librbd at the next start")
    compare(content, read(t, t.cell, "a", key), "ours at the next start")


for is_given in (False, True):
    cases(
        "rbd/encryption",
        [
            (
                f"rbd {words[0]} {'with' if is_given else 'without'} the passphrase is done with the key of "
                "the clone's guest",
                done_beside_a_guest,
                words,
                size,
                is_given,
            )
            for words, size in ((["flatten"], 12 * MIB), (["resize", "--allow-shrink", "-s", "7M"], 7 * MIB))
        ],
        core=not is_given,
    )
