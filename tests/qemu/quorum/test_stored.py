# SPDX-License-Identifier: GPL-2.0-or-later
"""Members that a release has written open whole in this build.

Each archive in stored/ has the sets of WRITERS, and is never changed. With QBR_BLESS=1, the test of this
build's own sets leaves them in stored/new.tar.xz.
"""

import os
import tarfile
from pathlib import Path

from lib.harness import cases, check, check_equal, test, wait_for
from lib.nbd import WRITE, Client
from lib.qmp import Daemon
from lib.quorum import file_node, quorum_node
from lib.quorum_tool import examine

from .test_faults import guest_of
from .test_members import HEADER, MIB, act, check_reads, cluster, nodes_of, wait_until_in_sync

STORED = Path(__file__).with_name("stored")
SIZE = 4 * MIB


def sectors(word, offset, length):
    """Each sector names its offset, so misplaced data is wrong data."""
    return b"".join(f"{word} {at}".encode().ljust(512, b".") for at in range(offset, offset + length, 512))


OLD, NEW = sectors("old", 0, SIZE), sectors("new", MIB, MIB + 4096)


def write(t, daemon):
    with guest_of(t, daemon) as guest:
        guest.write(MIB, NEW)
        guest.flush()
    daemon.unexport("q")


def closed(t, daemon, _servers):
    write(t, daemon)
    daemon.remove("q")


def degraded(t, daemon, servers):
    """The first member misses a flushed write."""
    servers[0].kill()
    closed(t, daemon, servers)


def crashed(t, daemon, servers):
    """After a flushed write, another one reaches only the first member. The others outvote it."""
    write(t, daemon)
    torn = sectors("torn", MIB, 4096)
    with guest_of(t, daemon) as guest:
        for server in servers[1:]:
            server.stop()
        guest.submit(WRITE, MIB, data=torn)
        wait_for(lambda: torn in servers[0].content(), 60, "the write to the first member")
        daemon.kill()


def degraded_and_crashed(t, daemon, servers):
    servers[0].kill()
    write(t, daemon)
    daemon.kill()


# Each set's members, its threshold, and the end of its session.
WRITERS = {
    "closed": ("abc", 2, closed),
    "crashed": ("abc", 2, crashed),
    "degraded": ("abc", 2, degraded),
    "degraded-pair": ("ab", 1, degraded),
    "degraded-and-crashed-pair": ("ab", 1, degraded_and_crashed),
}


def write_set(t, archive, name):
    """Adds NAME/MEMBER for each member, and NAME/disk with the flushed data."""
    names, threshold, end = WRITERS[name]
    with cluster(t, names, HEADER + SIZE, content=bytes(HEADER) + OLD) as (daemon, *servers):
        act(t, nodes_of(servers), threshold, "create", superblock_size=SIZE, superblock_chunk_size=MIB)
        daemon.add(quorum_node(nodes_of(servers), threshold))
        end(t, daemon, servers)
    Path(t.path("disk")).write_bytes(OLD[:MIB] + NEW + OLD[MIB + len(NEW) :])
    for member, path in (("disk", t.path("disk")), *zip(names, (server.path for server in servers))):
        archive.add(path, f"{name}/{member}")
        os.remove(path)


def check_set(t, path, name):
    names, threshold, _ = WRITERS[name]
    with tarfile.open(path) as archive:
        stored = {member: archive.extractfile(f"{name}/{member}").read() for member in (*names, "disk")}
    disk, files = stored.pop("disk"), [Path(t.path(member)) for member in names]
    for file in files:
        file.write_bytes(stored[file.name])
    check_equal(stored["a"][HEADER:] == disk, name == "closed")
    # Without rewrite-corrupted, only the superblocks can tell the driver to repair the first member.
    node = quorum_node(
        [file_node(file.name, **{"node-name": file.name}) for file in files],
        threshold,
        **({"read-pattern": "fifo"} if threshold == 1 else {}),
    )
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node)
        with Client(t.work, daemon.export("q"), "q") as guest:
            check_equal(guest.size, len(disk))
        daemon.unexport("q")
        check_reads(t, daemon, disk)
        wait_until_in_sync(daemon)
        with guest_of(t, daemon) as guest:
            guest.write(0, sectors("later", 0, 512))
        daemon.unexport("q")
        daemon.remove("q")
    disk = sectors("later", 0, 512) + disk[512:]
    check(all(file.read_bytes()[HEADER:] == disk for file in files), "a member has other data")
    check_equal(examine(t, *names)["children"], ["current"] * len(names))


cases(
    "quorum/stored",
    [
        (f"the {name} set of {path.name.removesuffix('.tar.xz')} opens whole", check_set, path, name)
        for path in sorted(STORED.glob("*.tar.xz"))
        for name in WRITERS
    ],
    core=True,
)


@test()
def sets_of_this_build_open_whole(t):
    path = STORED / "new.tar.xz" if os.environ.get("QBR_BLESS") else t.path("new.tar.xz")
    with tarfile.open(path, "w:xz") as archive:
        for name in WRITERS:
            write_set(t, archive, name)
    for name in WRITERS:
        check_set(t, path, name)
