# SPDX-License-Identifier: GPL-2.0-or-later
"""Images go back and forth between our driver and the C driver."""

import os
import random

from lib.harness import Skip, cases, check, check_equal, test
from lib.nbd import Client
from lib.qmp import Daemon, QmpError

SIZE = 8 << 20
SECRET = "secret,id=key,data=passphrase"


def read_with_c_driver(t, form, **more):
    """The disk, as the C driver reads it. The C driver must also read every sector of the file."""
    with Daemon(t.stock, t.work, "--object", SECRET) as daemon:
        daemon.add(t.node(node="file", **{"read-only": True}))
        daemon.add({"driver": form, "node-name": "g", "file": "file", "read-only": True, **more})
        with Client(t.work, daemon.export("file", writable=False), "file") as client:
            client.read_all()
        with Client(t.work, daemon.export(writable=False)) as client:
            return client.read_all()


def qcow2_is_readable_after(t, *commands):
    t.img("create", "-q", "-f", "qcow2", t.url(), str(SIZE))
    for command in commands:
        t.img(*(word.format(url=t.url()) for word in command.split()))
    check(not any(read_with_c_driver(t, "qcow2")), "the bytes differ")


cases("gluster/interop", [("the c driver reads a new qcow2 image", qcow2_is_readable_after)], core=True)
cases(
    "gluster/interop",
    [
        (f"the c driver reads a qcow2 image after {name}", qcow2_is_readable_after, *commands)
        for name, *commands in (
            ("a resize", "resize -q {url} 8M", "resize -q {url} 600M", "resize -q --shrink {url} 16M"),
            ("a snapshot", "snapshot -c one {url}"),
            ("a deleted snapshot", "snapshot -c one {url}", "snapshot -c two {url}", "snapshot -d one {url}"),
            ("a new bitmap", "bitmap --add {url} one"),
            ("an amendment", "amend -o refcount_bits=64 {url}"),
        )
    ],
)


def conversion_is_readable(t, form, *options):
    data = random.Random(4).randbytes(1 << 16) + b"compressible" * 10000
    with open(t.path("source"), "wb") as source:
        source.write(data.ljust(1 << 20, b"\0"))
    t.img("convert", "--object", SECRET, "-f", "raw", "-O", form, *options, t.path("source"), t.url())
    found = read_with_c_driver(t, form, **({"key-secret": "key"} if form == "luks" else {}))
    check(found.rstrip(b"\0") == data, "the bytes differ")


cases(
    "gluster/interop",
    [
        (" ".join(("the c driver reads a conversion to", *row)), conversion_is_readable, *row)
        for row in (
            ("raw",),
            ("qcow2",),
            ("qcow2", "-c"),
            ("qcow",),
            ("qed",),
            ("vdi",),
            ("vhdx",),
            ("vpc",),
            ("parallels",),
            ("vmdk",),
            ("vmdk", "-o", "subformat=streamOptimized"),
            ("luks", "-o", "key-secret=key,iter-time=10"),
        )
    ],
)


@test()
def qcow2_image_that_ends_within_a_sector_is_repaired_by_a_resize(t):
    t.img("create", "-q", "-f", "qcow2", t.url(), str(SIZE))
    for cell in (t.cell, t.stock):
        t.gfapi("truncate", t.image(), 3 * 65536 + 8)
        try:
            read_with_c_driver(t, "qcow2")
            check(False, "the C driver reads a partial sector")
        except QmpError as error:
            check("L1 table" in str(error), error)
        done = cell.run("qemu-img", "resize", "-f", "raw", t.url(), "+0", cwd=t.work)
        check(done.status == 0, done)
        check_equal(os.path.getsize(t.brick()), 3 * 65536 + 512)
        check(read_with_c_driver(t, "qcow2") == bytes(SIZE), "the bytes differ")


@test()
def strange_names_mean_the_same_file_to_both(t):
    name = f"{t.id} ü %41"
    t.img("create", "-q", "-f", "raw", t.gluster.url("plain", f"{t.id}%20%c3%bc%20%2541"), "1M")
    with Daemon(t.stock, t.work) as daemon:
        daemon.add(t.gluster.node("plain", name))
        (node,) = daemon.command("query-named-block-nodes")
        check(node["image"]["virtual-size"] == 1 << 20, node)


@test(core=True)
def qemu_nbd_serves_an_image(t):
    t.img("create", "-q", "-f", "raw", t.url(), str(SIZE))
    if len(t.path("socket")) > 100:
        raise Skip("qemu-nbd wants the whole path of its socket, and this one is too long")
    server = t.cell.start("qemu-nbd", "-f", "raw", "-x", "g", "-k", t.path("socket"), t.url(), cwd=t.work)
    try:
        with Client(t.work, "socket") as client:
            client.write(777, b"n" * 70000)
            client.flush()
            check(client.read(777, 70000) == b"n" * 70000, "read")
        # It serves one client and ends.
        check(server.wait(30) == 0, "exit status")
    finally:
        if server.poll() is None:
            server.kill()
            server.wait()
    check(t.gluster_bytes()[777:70777] == b"n" * 70000, "the file on the brick")
