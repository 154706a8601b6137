# SPDX-License-Identifier: GPL-2.0-or-later
"""A full pool with `abort_on_full`: a refused write leaves no trace, no data passes a limit of the cluster,
and no command hides a loss."""

import contextlib
import os
import signal

from lib.harness import LONG_PAUSE, cases, check, check_equal, test, wait_for
from lib.model import compare
from lib.nbd import WRITE, Client, StatusClient
from lib.qmp import Daemon
from lib.rbd import MIB, POOL, Served, c_cell, exported, info, make, node, objects, some_bytes, spec, url
from lib.rbd_lock import DEFAULT
from .test_quota import make_full, more_space, wait_for_osds

OBJECT = MIB
MAP = """
import struct
header = pool.read("rbd_object_map." + sys.argv[2], 1 << 20)
print(header[4 + struct.unpack_from("<I", header)[0]])
"""


def aborting_pool(t, name):
    ceph = t.clusters.fragile(())
    ceph.pool(name)
    ceph.rbd("config", "pool", "set", name, "rbd_default_map_options", "abort_on_full")
    return ceph


@contextlib.contextmanager
def full(ceph, pool):
    make_full(ceph, pool)
    try:
        yield
    finally:
        more_space(ceph, pool)
        wait_for_osds(ceph)


def first_marks(t, ceph, pool):
    """The byte of the object map with the states of the first four objects."""
    return int(ceph.in_pool(pool, MAP, ceph.rbd_json("info", spec(t, pool=pool))["id"]))


def refused_copyup_leaves_no_mark(t, is_killed):
    pool, content = f"full-marks-{is_killed}", some_bytes(4 * OBJECT)
    ceph, parent = aborting_pool(t, pool), spec(t, "parent")
    ceph.load(parent, content, "--object-size", f"{OBJECT}B")
    ceph.rbd("snap", "create", "--no-progress", f"{parent}@s")
    ceph.rbd(
        "clone",
        "--rbd-default-clone-format",
        "2",
        "--rbd-default-features",
        "61",
        f"{parent}@s",
        spec(t, pool=pool),
    )
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node(t, pool=pool, ceph=ceph, cache={"direct": True}))
        with Client(t.work, daemon.export("r"), "r") as client:
            client.write(0, content[:4096])
            before = first_marks(t, ceph, pool)
            with full(ceph, pool):
                for number in (1, 2):
                    client.submit(WRITE, number * OBJECT, data=b"x" * 4096)
                    check_equal(client.receive()[1], 28)
                if is_killed:
                    wait_for(
                        lambda: first_marks(t, ceph, pool) == before, 30, "the correction of the map", 0.5
                    )
                    daemon.kill()
                else:
                    check(
                        daemon.quit() == 1 and "without its last writes" in daemon.output(), daemon.output()
                    )
                check_equal(first_marks(t, ceph, pool), before)
    compare(content, exported(t, pool=pool, ceph=ceph), "the clone")


cases(
    "rbd/full",
    [
        ("a refused copyup leaves no mark after a quit", refused_copyup_leaves_no_mark, False),
        ("a refused copyup leaves no mark in a VM that is killed later", refused_copyup_leaves_no_mark, True),
    ],
    alone=True,
)


@test(alone=True)
def convert_without_flushes_waits_at_its_end_for_space(t):
    pool, content = "full-convert", some_bytes(2 * MIB)
    ceph = aborting_pool(t, pool)
    make(t, "a", 2 * MIB, "--data-pool", pool, ceph=ceph)
    target = url(
        t, ceph=ceph, rbd_cache_writethrough_until_flush="false", rbd_default_map_options="abort_on_full"
    )
    with open(t.path("source"), "wb") as file:
        file.write(content)
    with open(t.path("log"), "w+", encoding="utf-8") as log:
        with full(ceph, pool):
            convert = t.cell.start(
                "qemu-img",
                "convert",
                "-n",
                "-f",
                "raw",
                "-O",
                "raw",
                "source",
                target,
                cwd=t.work,
                stderr=log,
            )
            wait_for(
                lambda: log.seek(0) or "has space for" in log.read() or convert.poll() is not None,
                60,
                "the close",
            )
            check(convert.poll() is None, f"status {convert.poll()}")
        check_equal(convert.wait(60), 0)
    compare(content, exported(t, ceph=ceph), "the image")


def make_qcow2(t, ceph, pool):
    make(t, "a", 8 * MIB, pool=pool, ceph=ceph)
    t.img("create", "-q", "-f", "qcow2", t.path("tables"), "4M")
    t.img("convert", "-n", "-f", "raw", "-O", "raw", t.path("tables"), url(t, pool=pool, ceph=ceph))


def begin_quit(daemon):
    """Returns when the close waits for space."""
    daemon.process.terminate()
    wait_for(lambda: "has space for" in daemon.output(), 60, "the close")


@test(alone=True)
def command_whose_last_metadata_is_refused_ends_with_status_1(t):
    """qcow2 writes its tables when it is closed, and no program of QEMU passes the result of a close on."""
    pool = "full-metadata"
    ceph = aborting_pool(t, pool)
    make_qcow2(t, ceph, pool)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(
            {
                "driver": "qcow2",
                "node-name": "q",
                "file": node(t, pool=pool, ceph=ceph, cache={"direct": True}),
            }
        )
        with Client(t.work, daemon.export("q"), "q") as client:
            client.write(0, b"x" * 4096)
            with full(ceph, pool):
                check(daemon.quit(60) == 1 and "without its last writes" in daemon.output(), daemon.output())


@test(alone=True)
def command_whose_last_flush_is_refused_ends_with_status_1(t):
    """The cache takes each write. But qcow2 gives up its tables when the flush before them fails."""
    pool = "full-flush"
    ceph = aborting_pool(t, pool)
    make_qcow2(t, ceph, pool)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add({"driver": "qcow2", "node-name": "q", "file": node(t, pool=pool, ceph=ceph)})
        with Client(t.work, daemon.export("q"), "q") as client:
            client.write(0, b"x" * 4096)
            client.flush()
            with full(ceph, pool):
                client.write(MIB, b"x" * 4096)
                begin_quit(daemon)
            check(daemon.wait(60) == 1 and "after a flush that failed" in daemon.output(), daemon.output())


@test(alone=True)
def close_that_waits_for_space_ends_also_for_a_client_that_was_blocklisted_meanwhile(t):
    pool = "full-blocklisted"
    ceph = aborting_pool(t, pool)
    make(t, "a", 8 * MIB, pool=pool, ceph=ceph, wanted=DEFAULT)
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(node(t, pool=pool, ceph=ceph))
        with Client(t.work, daemon.export("r"), "r") as client:
            client.write(0, b"x" * 4096)
            client.flush()
            with full(ceph, pool):
                client.write(MIB, b"x" * 4096)
                begin_quit(daemon)
                (lock,) = ceph.rbd_json("lock", "ls", spec(t, pool=pool))
                ceph.blocklist("add", lock["address"])
            check(
                daemon.wait(60) == 1 and "4096 bytes of acknowledged writes are lost" in daemon.output(),
                daemon.output(),
            )


@test(alone=True)
def no_data_passes_the_last_limit_of_an_osd(t):
    pool = "full-failsafe"
    ceph = aborting_pool(t, pool)
    make(t, "a", 64 * OBJECT, "--object-size", f"{OBJECT}B", pool=pool, ceph=ceph, wanted=DEFAULT)
    with Daemon(t.cell, t.work) as daemon, contextlib.ExitStack() as outage:
        daemon.add(node(t, pool=pool, ceph=ceph, cache={"direct": True}))
        with Client(t.work, daemon.export("r"), "r") as client:
            client.write(0, b"x" * 4096)
            # The monitor would mark the pool as full.
            outage.callback(ceph.command, "injectfull", 0, type="none")
            ceph.command("injectfull", 0, type="failsafe", count=-1)
            ceph.stop_mon()
            outage.callback(ceph.cont_mon)
            for number in range(1, 9):
                client.submit(WRITE, number * OBJECT, data=b"x" * OBJECT)
            check(not client.has_reply(5), "a write was answered")
            daemon.kill()
    check_equal(objects(t, pool=pool, ceph=ceph), 1)


def write_that_waits_for_a_replica_is_not_refused(t, number, is_marked_down):
    """An OSD answers an ordered stat while a write waits for a replica. It must not answer the probe's stat,
    or the pool would seem full.

    The write goes to the object with this number, and only object 0 exists. The images have no object map, so
    nothing else is waited for.
    """
    ceph, block = t.clusters.killable(), some_bytes(4096)
    for name in ("a", "c"):
        make(t, name, 2 * OBJECT, "--object-size", f"{OBJECT}B", ceph=ceph, wanted=("layering",))
    ceph.rbd("config", "image", "set", spec(t), "rbd_default_map_options", "abort_on_full")
    name = f"{info(t, ceph=ceph)['block_name_prefix']}.{number:016x}"
    primary, replica, _ = ceph.command("osd map", pool=POOL, object=name)["acting"]

    def track(is_enabled):
        ceph.command("config set", primary, var="osd_enable_op_tracker", val=[is_enabled])

    def has_probe():
        return (
            sum(
                name in op["description"] and "[stat]" in op["description"]
                for op in ceph.command("dump_ops_in_flight", primary)["ops"]
            )
            >= 2
        )

    options = {"ceph": ceph, "cache": {"direct": True}}
    with Served(t, **options) as ours, Served(t, "c", cell=c_cell(t), **options) as theirs:
        for client in (ours, theirs):
            client.write(0, b"x" * 4096)
        track("true")
        os.kill(pid := ceph.osd_pid(replica), signal.SIGSTOP)
        try:
            for client in (ours, theirs):
                client.submit(WRITE, number * OBJECT, data=block)
            wait_for(lambda: ours.has_reply(0) or has_probe(), 30, "the probe", LONG_PAUSE)
            # The driver judges its probe once a second.
            check(
                not ours.has_reply(4) and not theirs.has_reply(0),
                f"a write was answered: {ours.daemon.output()}",
            )
            if is_marked_down:
                ceph.command("osd down", ids=[str(replica)])
                check(ours.has_reply(90), "the write still waits")
        finally:
            os.kill(pid, signal.SIGCONT)
            track("false")
        check_equal([client.receive()[1] for client in (ours, theirs)], [0, 0])
    ceph.wait_clean()
    compare(block, exported(t, ceph=ceph)[number * OBJECT :][:4096], "the write")


cases(
    "rbd/full",
    [
        (
            "an overwrite waits for a replica that hangs and continues",
            write_that_waits_for_a_replica_is_not_refused,
            0,
            False,
        ),
        (
            "a first write waits for a replica that hangs and is marked down",
            write_that_waits_for_a_replica_is_not_refused,
            1,
            True,
        ),
    ],
    alone=True,
)


@test(alone=True)
def cached_writes_are_exported_and_mirrored_from_a_full_pool(t):
    pool, block = "full-status", some_bytes(4096)
    ceph = aborting_pool(t, pool)
    make(t, "a", 8 * OBJECT, "--object-size", f"{OBJECT}B", pool=pool, ceph=ceph, wanted=DEFAULT)
    make(t, "copy", 8 * OBJECT, ceph=ceph)
    with Served(t, pool=pool, ceph=ceph) as client:
        daemon = client.daemon
        client.write(0, block)
        client.flush()
        daemon.add(node(t, "copy", "copy", ceph=ceph, discard="unmap"))
        with full(ceph, pool):
            client.write(3 * OBJECT, block)
            with StatusClient(t.work, f"nbd{daemon.tag}", "r") as status:
                check_equal(
                    [(length, not flags) for length, flags in status.status(0, 8 * OBJECT)],
                    [(OBJECT, True), (2 * OBJECT, False), (OBJECT, True), (4 * OBJECT, False)],
                )
            daemon.raw("blockdev-mirror", {"job-id": "j", "device": "r", "target": "copy", "sync": "full"})
            daemon.wait_event("BLOCK_JOB_READY")
            compare(block, exported(t, "copy", ceph=ceph)[3 * OBJECT :][:4096], "the copy")
        daemon.raw("block-job-cancel", {"device": "j", "force": True})
