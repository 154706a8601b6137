# SPDX-License-Identifier: GPL-2.0-or-later
"""The table of causes: on a real cluster, `qemu-block-rs top` gives the right cause or none in every sample,
and the right one as soon as docs/monitoring.md promises.

To add a cause, write a *scene*, and give it a row in TABLE. A scene is a generator that gets the test and the
row's arguments. It starts a process on the image `spec(t)`, begins the trouble, and yields once. `top` is
then watched for twelve seconds, or for QBR_CAUSE_SECONDS, and longer while a cause is not due yet.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import threading

from lib import top
from lib.cell import Tree
from lib.harness import LONG_PAUSE, cases, check, check_equal, wait_for
from lib.load import Load
from lib.nbd import FUA, READ, WRITE, Client
from lib.qmp import Daemon, connect_unix
from lib.rbd import MIB, POOL, Served, fill, info, make, plain, some_bytes, spec, url
from .test_quota import make_full, more_space

SIZE = 64 * MIB
DIRECT, CACHED = {"cache": {"direct": True}}, {}
# For a row: no cause may be named. "unclear: ..." names none.
NOTHING = None
# The numbers of the missing objects that the driver reads as a baseline.
BASELINE = range(1 << 47, (1 << 47) + 16)


def names_osd(number, deadline=top.LOOKUP_DEADLINE):
    """For a row. An OSD is named by statistics, so its name can give way to "unclear" again."""
    return top.Promise(rf"osd\.{number}", deadline, stays=False)


def filled(t, ceph):
    """An image of 256 objects. Returns the cluster."""
    ceph.load(spec(t), some_bytes(MIB) * (SIZE // MIB), "--object-size", "256K")
    return ceph


def create_with_baseline(t, ceph, osd, create, suits_object_map=lambda _: True):
    """Repeats `create` until the image's baseline can single out an OSD that hangs: the OSD is the primary of
    four of those objects, and has no replica of four others. The image's random id decides that."""

    def is_placed():
        create()
        image = info(t, ceph=ceph)
        names = [f"{image['block_name_prefix']}.{number:016x}" for number in BASELINE]
        *baseline, object_map = ceph.acting(POOL, [*names, f"rbd_object_map.{image['id']}"])
        led, spared = sum(osds[0] == osd for osds in baseline), sum(osd not in osds for osds in baseline)
        if min(led, spared) >= 4 and suits_object_map(object_map):
            return True
        ceph.rbd("rm", "--no-progress", spec(t))
        return False

    wait_for(is_placed, 900, "an image whose objects have the right OSDs")


@contextlib.contextmanager
def guest(t, ceph, options, **more):
    """The NBD client of a disk that owns its lock. Its Ceph user has `profile rbd`."""
    with Served(t, ceph=ceph, user="vm", **options, **more) as client:
        client.write(0, some_bytes(512))
        client.flush()
        yield client


@contextlib.contextmanager
def bench(t, ceph, *options, depth, size, prefix=()):
    """A process that always has `depth` requests of `size` bytes in flight, each on another object. An NBD
    client gets only 16."""
    process = t.cell.behind(*prefix).start(
        "qemu-img",
        "bench",
        "-f",
        "raw",
        "-t",
        "none",
        "-c",
        "1000000000",
        "-d",
        str(depth),
        "-s",
        str(size),
        "-S",
        str(7 * MIB // 4),
        *options,
        url(t, ceph=ceph, id="vm"),
        stdout=subprocess.DEVNULL,
    )
    try:
        wait_for(
            lambda: (disk := top.of_image(spec(t))) and disk["in_flight"]["count"], 60, "the load", LONG_PAUSE
        )
        yield process
        check_equal(process.poll(), None)
    finally:
        process.kill()
        process.wait()


def network(t, **variables):
    """The words for `env` that give a client the network of tests/backends/latency/latency.c."""
    return [
        f"{name}={value}"
        for name, value in {"LD_PRELOAD": Tree.get(t.cell.suite).library("latency"), **variables}.items()
    ]


def has_stopped(pid):
    for thread in os.listdir(f"/proc/{pid}/task"):
        # The thread may have ended.
        with (
            contextlib.suppress(FileNotFoundError, ProcessLookupError),
            open(f"/proc/{pid}/task/{thread}/status", "rb") as status,
        ):
            if b"State:\tT" not in status.read():
                return False
    return True


@contextlib.contextmanager
def stopped(*pids):
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        # On a loaded host a thread can still answer a request after the signal.
        wait_for(lambda: all(map(has_stopped, pids)), 60, "the stop")
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def stopping(pid, stop, run):
    """Within it a process is stopped and runs in turn, for so many seconds each."""
    end = threading.Event()

    def cycle():
        while not end.wait(run):
            with stopped(pid):
                end.wait(stop)

    thread = threading.Thread(target=cycle)
    thread.start()
    try:
        yield
    finally:
        end.set()
        thread.join()


@contextlib.contextmanager
def delayed(ceph, osds, seconds):
    """Within it these OSDs take so much longer for each message, also as replicas."""

    def delay(probability):
        for osd in osds:
            for name, value in (("duration", seconds), ("probability", probability)):
                ceph.command(
                    "config set", osd, var=f"osd_debug_inject_dispatch_delay_{name}", val=[str(value)]
                )

    delay(1)
    try:
        yield
    finally:
        delay(0)


# --- Scenes -------------------------------------------------------------------------------------------------


def osd_hangs_again_and_again(t, cache):
    ceph = filled(t, t.clusters.wide())
    with guest(t, ceph, cache) as client, Load(client, SIZE), stopping(ceph.osd_pid(1), 1.5, 0.5):
        yield


def osd_hangs_under_writes(t):
    ceph = t.clusters.wide()
    create_with_baseline(t, ceph, 3, lambda: make(t, "a", SIZE, "--object-size", "256K", ceph=ceph))
    fill(t, some_bytes(MIB) * (SIZE // MIB), ceph=ceph)
    with guest(t, ceph, DIRECT) as client, Load(client, SIZE, reads=0), stopped(ceph.osd_pid(3)):
        yield
    ceph.wait_clean()


def answers_of_one_osd_take_150_ms(t):
    ceph = filled(t, t.clusters.wide())
    address = ceph.command("osd dump")["osds"][2]["public_addrs"]["addrvec"][0]["addr"]
    cell = t.cell.behind("env", *network(t, LATENCY_US=150000, LATENCY_PORT=address.rpartition(":")[2]))
    with guest(t, ceph, DIRECT, cell=cell) as client, Load(client, SIZE):
        yield


def osds_work_slowly(t, osds, seconds, reads):
    ceph = filled(t, t.clusters.wide())
    with (
        guest(t, ceph, DIRECT) as client,
        delayed(ceph, osds, seconds),
        Load(client, SIZE, depth=4, reads=reads),
    ):
        yield


def qos_limit(t, cache, prefix=()):
    filled(t, plain(t)).rbd("config", "image", "set", spec(t), "rbd_qos_iops_limit", "50")
    with guest(t, plain(t), cache, cell=t.cell.behind(*prefix)) as client, Load(client, SIZE):
        yield
        disk = top.of_image(spec(t))
        iops = (
            sum(disk["recent"]["requests"][name]["count"] for name in ("read", "write"))
            / disk["recent"]["seconds"]
        )
        check(25 < iops < 60 and disk["in_flight"]["oldest_seconds"] < 10, disk)


def second_client_takes_the_lock_in_turn(t, cache):
    filled(t, plain(t))
    with (
        Served(t, **cache) as client,
        Served(t, cell=t.stock, **cache) as other,
        Load(client, SIZE),
        Load(other, SIZE),
    ):
        yield


def first_writes_to_a_clone(t, cache):
    ceph, size = t.clusters.killable(), 512 * MIB
    ceph.load(spec(t, "parent"), some_bytes(MIB) * (size // MIB), "--object-size", "1M")
    ceph.rbd("snap", "create", "--no-progress", spec(t, "parent") + "@s")
    ceph.rbd("clone", "--rbd-default-clone-format", "2", spec(t, "parent") + "@s", spec(t))
    with Served(t, ceph=ceph, **cache) as client, Load(client, size, depth=4, pause=0.02):
        yield
    ceph.rbd("rm", "--no-progress", spec(t))
    ceph.rbd("snap", "purge", "--no-progress", spec(t, "parent"))
    ceph.rbd("rm", "--no-progress", spec(t, "parent"))


def two_of_four_osds_are_down(t):
    """The read leases of an OSD end before Ceph itself marks the OSD down. `definitely_dead` stands for that:
    without it, the placement groups that have enough OSDs wait for the leases, too."""
    ceph = filled(t, t.clusters.wide())
    with guest(t, ceph, DIRECT) as client, Load(client, SIZE), stopped(ceph.osd_pid(1), ceph.osd_pid(2)):
        ceph.command("osd down", ids=["1", "2"], definitely_dead=True)
        yield
    ceph.wait_clean()


def osd_hangs_under_first_writes_to_a_clone(t, has_object_map):
    """The writes wait in a copyup, or for the object map if the OSD has a replica of it. Neither wait is
    temporary."""
    ceph = t.clusters.wide()
    ceph.load(spec(t, "parent"), some_bytes(MIB) * (SIZE // MIB), "--object-size", "256K")
    ceph.rbd("snap", "create", "--no-progress", spec(t, "parent") + "@s")
    create_with_baseline(
        t,
        ceph,
        3,
        lambda: ceph.rbd("clone", "--rbd-default-clone-format", "2", spec(t, "parent") + "@s", spec(t)),
        lambda osds: 3 in osds[1:] if has_object_map else 3 not in osds,
    )
    with guest(t, ceph, DIRECT) as client:
        with stopped(ceph.osd_pid(3)):
            for number in range(1, 9):
                client.submit(WRITE, number * 7 * MIB, data=b"x" * 4096)
            yield
        while client.in_flight:
            client.receive()
    ceph.wait_clean()


def osd_that_is_no_primary_works_slowly(t, reads):
    """The operator has set its primary affinity to 0. So reads are fast, and each slow write has a healthy
    primary."""
    ceph = filled(t, t.clusters.wide())
    ceph.command("osd primary-affinity", id=2, weight=0.0)
    try:
        ceph.wait_clean()
        with (
            guest(t, ceph, DIRECT) as client,
            delayed(ceph, [2], 0.05),
            Load(client, SIZE, depth=4, reads=reads),
        ):
            yield
    finally:
        ceph.command("osd primary-affinity", id=2, weight=1.0)
    ceph.wait_clean()


def cluster_is_paused(t, cache, length):
    """After `ceph osd pause` librados holds writes back, as for a full pool. They are first writes, and large
    ones also fill the cache."""
    ceph = t.clusters.wide()
    make(t, "a", SIZE, ceph=ceph)
    with guest(t, ceph, cache) as client:
        ceph.command("osd pause")
        try:
            # The client learns of the flag from the reply to a request.
            wait_for(
                lambda: (
                    client.submit(WRITE, 0, data=b"x" * 512, flags=FUA)
                    and (not client.has_reply(1) or client.receive()[1])
                ),
                30,
                "the pause",
            )
            for number in range(1, 13):
                client.submit(WRITE, number * 4 * MIB, data=b"x" * length)
            yield
        finally:
            ceph.command("osd unpause")
        while client.in_flight:
            client.receive()


def check_alert(t):
    """The series of the alert QemuDiskFailing is 1."""
    series = (
        'qemu_block_rs_disk_failing{vm="qemu-storage-daemon",'
        f'pid="{top.of_image(spec(t, pool=""))["pid"]}",node="r",driver="rbd"}} 1'
    )
    check(series in top.command("metrics").splitlines(), series)


def check_recovery(t, client, pool):
    """The guest continues, and the disk fails no more."""
    wait_for(
        lambda: client.submit(WRITE, 0, data=b"x" * 512) and not client.receive()[1],
        60,
        "the end of the failures",
        LONG_PAUSE,
    )
    wait_for(
        lambda: not (disk := top.of_image(spec(t, pool=pool)))["failed"] and not disk["blocklisted"],
        10,
        "the end of the state",
        LONG_PAUSE,
    )


def client_is_blocklisted_and_its_guest_is_paused(t):
    ceph = filled(t, plain(t))
    with guest(t, ceph, DIRECT) as client:
        (lock,) = ceph.rbd_json("lock", "ls", spec(t))
        ceph.blocklist("add", lock["address"])
        wait_for(lambda: client.submit(WRITE, 0, data=b"x" * 512) and client.receive()[1], 30, "a failure")
        yield
        check_alert(t)
        ceph.blocklist("rm", lock["address"])
        check_recovery(t, client, "rbd")


def pool_is_full(t, options):
    ceph, pool = t.clusters.fragile(()), f"causes-{options}"
    ceph.pool(pool)
    make(t, pool=pool, ceph=ceph)
    ceph.rbd("config", "pool", "set", pool, "rbd_default_map_options", options)
    with guest(t, ceph, DIRECT, pool=pool) as client:
        make_full(ceph, pool)
        try:
            # The client learns of the flag from the reply to a request.
            client.read(0, 512)
            wait_for(
                lambda: (
                    client.submit(WRITE, 0, data=b"x" * 512)
                    and (not client.has_reply(1) or client.receive()[1])
                ),
                30,
                "a write without space",
            )
            yield
            if options == "abort_on_full":
                check_alert(t)
        finally:
            more_space(ceph, pool)
        while client.in_flight:
            client.receive()
        check_recovery(t, client, pool)


def main_loop_hangs_after_the_cluster_has_answered(t):
    """The main loop opens a FIFO, and so waits for a writer."""
    ceph = filled(t, plain(t))
    os.mkfifo(fifo := t.path("fifo"))
    monitor = ("--chardev", "socket,id=second,path=second,server=on,wait=off", "--monitor", "chardev=second")
    with guest(t, ceph, DIRECT, daemon_args=monitor) as client, connect_unix(t.work, "second") as second:
        with stopped(ceph.osd_pid(0)):
            client.submit(READ, SIZE // 2, 4096)
            wait_for(lambda: top.of_image(spec(t))["in_flight"]["count"], 30, "the read")
            for command in (
                {"execute": "qmp_capabilities"},
                {
                    "execute": "blockdev-add",
                    "arguments": {"driver": "file", "node-name": "f", "filename": fifo, "read-only": True},
                },
            ):
                second.sendall(json.dumps(command).encode())
            with open(f"/proc/{client.daemon.pid}/wchan", "rb", 0) as place:
                wait_for(
                    lambda: os.pread(place.fileno(), 64, 0) in (b"wait_for_partner", b"fifo_open"),
                    30,
                    "the hang",
                )
        try:
            yield
        finally:
            os.close(os.open(fifo, os.O_WRONLY))
        client.receive()
        second.shutdown(socket.SHUT_RDWR)


def process_runs_for_50_of_each_650_ms(t):
    ceph = filled(t, t.clusters.wide())
    with guest(t, ceph, DIRECT) as client, Load(client, SIZE), stopping(client.daemon.pid, 0.6, 0.05):
        yield


def large_requests_fill_the_link(t, *options):
    ceph = filled(t, t.clusters.wide())
    with bench(
        t,
        ceph,
        *options,
        depth=48,
        size=256 << 10,
        prefix=("env", *network(t, LATENCY_US=0, LINK_BYTES_PER_SECOND=12000000)),
    ):
        yield


def all_osds_hang_under_one_read(t):
    ceph = filled(t, t.clusters.wide())
    with guest(t, ceph, DIRECT) as client:
        with stopped(*map(ceph.osd_pid, range(ceph.osds))):
            client.submit(READ, SIZE // 2, 4096)
            yield
        client.receive()
    ceph.wait_clean()


def throttle_of_qemu(t):
    ceph = filled(t, plain(t))
    with Daemon(t.cell, t.work, "--object", "throttle-group,id=slow,x-iops-total=20") as daemon:
        daemon.add(
            {
                "driver": "throttle",
                "node-name": "t",
                "throttle-group": "slow",
                "file": ceph.node(t.image("a")),
            }
        )
        with Client(t.work, daemon.export("t"), "t") as client, Load(client, SIZE):
            yield


def healthy_disk_under_heavy_load(t, *options):
    with bench(t, filled(t, t.clusters.wide()), *options, depth=64, size=4096):
        yield


# The title, the right cause as a regular expression or a Promise, the scene, and its arguments.
TABLE = [
    ("an OSD hangs again and again, cache=none", names_osd(1), osd_hangs_again_and_again, DIRECT),
    ("an OSD hangs again and again, cache=writeback", names_osd(1), osd_hangs_again_and_again, CACHED),
    ("a QoS limit, cache=none", "QoS limit", qos_limit, DIRECT),
    ("a QoS limit, cache=writeback", "QoS limit", qos_limit, CACHED),
    (
        "a QoS limit in a time namespace",
        "QoS limit",
        qos_limit,
        DIRECT,
        ("unshare", "--time", "--monotonic=1000", "--kill-child"),
    ),
    (
        "a second client takes the lock in turn, cache=none",
        "exclusive lock",
        second_client_takes_the_lock_in_turn,
        DIRECT,
    ),
    (
        "a second client takes the lock in turn, cache=writeback",
        "exclusive lock",
        second_client_takes_the_lock_in_turn,
        CACHED,
    ),
    ("first writes to a clone, cache=none", "copyup", first_writes_to_a_clone, DIRECT),
    ("first writes to a clone, cache=writeback", "copyup", first_writes_to_a_clone, CACHED),
    ("an OSD hangs under writes", names_osd(3), osd_hangs_under_writes),
    ("the answers of one OSD take 150 ms", names_osd(2), answers_of_one_osd_take_150_ms),
    ("one OSD works slowly under writes", names_osd(2), osds_work_slowly, [2], 0.03, 0),
    ("all OSDs work slowly", NOTHING, osds_work_slowly, [0, 1, 2, 3], 0.15, 0.5),
    (
        "an OSD that is no primary works slowly under writes",
        names_osd(2),
        osd_that_is_no_primary_works_slowly,
        0,
    ),
    (
        "an OSD that is no primary works slowly beside fast reads",
        names_osd(2, deadline=None),
        osd_that_is_no_primary_works_slowly,
        0.5,
    ),
    (
        "an OSD hangs under first writes to a clone",
        names_osd(3),
        osd_hangs_under_first_writes_to_a_clone,
        False,
    ),
    (
        "an OSD of the object map hangs under first writes to a clone",
        names_osd(3),
        osd_hangs_under_first_writes_to_a_clone,
        True,
    ),
    ("the cluster is paused, cache=none", NOTHING, cluster_is_paused, DIRECT, 4096),
    ("the cluster is paused, cache=writeback", NOTHING, cluster_is_paused, CACHED, 3 * MIB),
    (
        "two of four OSDs are down",
        top.Promise(r"pg \S+: only 1 OSD up", top.LOOKUP_DEADLINE),
        two_of_four_osds_are_down,
    ),
    ("all OSDs hang under one read", NOTHING, all_osds_hang_under_one_read),
    (
        "the client is blocklisted",
        "blocklisted|write fails: ESHUTDOWN",
        client_is_blocklisted_and_its_guest_is_paused,
    ),
    ("a write waits in a full pool", "full pool", pool_is_full, "rw"),
    ("the VM is paused in a full pool", "full pool|write fails: ENOSPC", pool_is_full, "abort_on_full"),
    ("the main loop hangs", "QEMU's event loop", main_loop_hangs_after_the_cluster_has_answered),
    ("the process runs for 50 of each 650 ms", "host: QEMU gets no CPU", process_runs_for_50_of_each_650_ms),
    ("large writes fill the link", NOTHING, large_requests_fill_the_link, "-w"),
    ("large reads fill the link", NOTHING, large_requests_fill_the_link),
    ("the throttle of QEMU", NOTHING, throttle_of_qemu),
    ("a healthy disk under a heavy load of reads", NOTHING, healthy_disk_under_heavy_load),
    ("a healthy disk under a heavy load of writes", NOTHING, healthy_disk_under_heavy_load, "-w"),
]


def watch(t, right, scene, *arguments):
    promise = right if isinstance(right, top.Promise) else top.Promise(right)
    with contextlib.contextmanager(scene)(t, *arguments):
        top.check_cause(t, lambda: top.of_image(spec(t, pool="")), promise)


cases("rbd/causes", [(title, watch, *row) for title, *row in TABLE], alone=True, only_in="debian13")
