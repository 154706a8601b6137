# SPDX-License-Identifier: GPL-2.0-or-later
"""A host is cut off with writes in flight, its VMs restart elsewhere, and the host returns late.

Only a blocklist entry keeps the old writes from overwriting flushed data. The host has one VM with each
driver. An entry of one second stands for the default of an hour.
"""

import contextlib
import os
import random
import re
import signal
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from lib import manual
from lib.harness import LONG_PAUSE, cases, check, check_equal, test, wait_for
from lib.hosts import Namespace
from lib.model import compare
from lib.nbd import FLUSH, WRITE, ZEROES
from lib.qmp import QmpError
from lib.rbd import Served, c_cell, exported, make, node, plain, spec
from lib.rbd_lock import BLOCK, DEFAULT, ESHUTDOWN
from .test_accidents import Vm
from .test_fence import FENCE, UNDO, blocklist, paste
from .test_quota import wait_for_osds

OBJECT, WRITES = 64 << 10, 16
# One block in each object, as a driver may hold back a second write to an object.
OFFSETS = range(0, WRITES * OBJECT, OBJECT)
FIRST, LATE, FLUSHED = b"1" * BLOCK, b"l" * BLOCK, b"f" * BLOCK
# Seconds.
SHORT = 1
# For how long our driver trusts a lock that nobody has confirmed, if entries are that short.
TRUST = 15
EXPIRE = "mon_osd_blocklist_default_expire"
HOST_IP = "10.0.1.2"


class RemoteHost:
    """A network namespace that reaches the cluster's loopback address through a link."""

    def __init__(self, stack):
        self._namespace = stack.enter_context(contextlib.closing(Namespace()))
        self.prefix, self._link = self._namespace.prefix, f"host{self._namespace.pid}"
        self._ip(f"link add {self._link} type veth peer name eth0 netns {self._namespace.pid}")
        stack.callback(self._ip, f"link delete {self._link}")
        self._ip(f"address add 10.0.1.1/24 dev {self._link}")
        self._sysctl(f"conf/{self._link}/route_localnet", 1)
        self._sysctl("conf/eth0/route_localnet", 1, self.prefix)
        self.connect()
        self._namespace.ip(
            "link set eth0 up", f"address add {HOST_IP}/24 dev eth0", "route add 127.0.0.1 via 10.0.1.1"
        )

    @staticmethod
    def _ip(command):
        subprocess.run(["ip", *command.split()], check=True)

    @staticmethod
    def _sysctl(name, value, prefix=()):
        subprocess.run([*prefix, "sh", "-c", f"echo {value} > /proc/sys/net/ipv4/{name}"], check=True)

    def connect(self):
        self._ip(f"link set {self._link} up")

    def cut_off(self):
        self._ip(f"link set {self._link} down")

    def unsent_bytes(self):
        with open(f"/proc/{self._namespace.pid}/net/tcp", encoding="ascii") as table:
            return sum(int(line.split()[4].partition(":")[0], 16) for line in list(table)[1:])

    def time_out_connections(self):
        """TCP gives up at its next retransmission, as it does after 15 minutes of a real outage."""
        # The second setting is for sockets that the driver has ended.
        for name in ("tcp_retries2", "tcp_orphan_retries"):
            self._sysctl(name, 1, self.prefix)
        wait_for(lambda: self.unsent_bytes() < BLOCK, 60, "the timeout of the connections")


def advice_of_the_manual():
    """The seconds in the manual's setting."""
    return int(re.fullmatch(rf"ceph config set mon {EXPIRE} (\d+)\n", manual.block("fence-expiry"))[1])


def configure(stack, ceph, who, name, value):
    """Changes a setting of the daemons until `stack` ends."""
    stack.callback(ceph.command, "config rm", who=who, name=name)
    ceph.command("config set", who=who, name=name, value=str(value))


def outlast_short_entries(ceph):
    """Waits until the OSD has dropped all entries of SHORT seconds."""
    address = "192.0.2.1:0/1"
    ceph.command("osd blocklist", blocklistop="add", addr=address, expire=float(SHORT))
    wait_for(lambda: address not in blocklist(ceph), 60, "the end of a short entry", LONG_PAUSE)
    wait_for_osds(ceph)


def outlast_trust(begun):
    wait_for(lambda: time.monotonic() - begun > TRUST + 3, 60, "the length of the outage")


def submit(vm, data, offsets=OFFSETS):
    for offset in offsets:
        vm.submit(WRITE, offset, data=data)


def send_signal(vms, number):
    for vm in vms.values():
        os.kill(vm.daemon.pid, number)


def errors(vm):
    """Waits for the writes; their distinct NBD errors."""
    return {vm.receive()[1] for _ in OFFSETS}


class Outage:
    """Runs the scenario with `expire` as the monitors' setting. `settings` are those of the restarted VMs.

    `wanted`: the images' features. `has_written`: the old VMs write before the outage; otherwise they only
    read. `is_fenced`: the operator follows the manual's procedure, to its end. `removes_lock`: the failover
    begins with `rbd lock rm`. `state`: the old VMs are "busy", with writes in flight; or they are "idle" or
    "frozen", and write at their return. `lends_lock`: a tool has had the lock before the outage.

    Each result has a value for each driver. `entries`: the seconds that were left of the old VM's blocklist
    entry at the host's return. `errors`: of the old writes. `lost`: how many flushed blocks.
    """

    def __init__(
        self,
        t,
        expire,
        drivers=("ours", "C"),
        wanted=DEFAULT,
        has_written=True,
        is_fenced=False,
        removes_lock=False,
        state="busy",
        lends_lock=False,
        new_vm_writes=True,
        **settings,
    ):
        self._removes_lock, self._state, self._wanted = removes_lock, state, wanted
        self._lends_lock, self._new_data = lends_lock, FLUSHED if new_vm_writes else None
        self._t, self._ceph = t, plain(t)
        self._cells = {driver: c_cell(t) if driver == "C" else t.cell for driver in drivers}
        with contextlib.ExitStack() as self._stack:
            configure(self._stack, self._ceph, "mon", EXPIRE, expire)
            # The monitor removes expired entries at its ticks.
            configure(self._stack, self._ceph, "mon", "mon_tick_interval", 1)
            configure(self._stack, self._ceph, "osd", "osd_client_watch_timeout", 3)
            for driver in drivers:
                make(t, driver, WRITES * OBJECT, "--object-size", f"{OBJECT}B", wanted=wanted)
            self._run(has_written, is_fenced, settings)

    def _run(self, has_written, is_fenced, settings):
        # This stack ends after the VMs have been killed.
        entries_to_remove = self._stack.enter_context(contextlib.ExitStack())
        host = RemoteHost(self._stack)
        # With this setting the old VM knows that an entry is not one of an hour.
        short = {"rbd_blocklist_expire_seconds": SHORT} if self._removes_lock else {}
        old = self._start_vms(FIRST if has_written else None, host.prefix, ms_max_backoff=0.5, **short)
        if self._lends_lock:
            self._ceph.rbd("object-map", "check", "--no-progress", spec(self._t, "ours"))
        wait_for(lambda: self._wanted != DEFAULT or self._rbd("ours", "lock", "ls"), 60, "the lock")
        addresses = {driver: lock["address"] for driver in old for lock in self._rbd(driver, "lock", "ls")}
        for address in (*addresses.values(), HOST_IP):
            entries_to_remove.callback(self._ceph.blocklist, "rm", address)

        if self._state == "frozen":
            send_signal(old, signal.SIGSTOP)
        else:
            host.cut_off()
        begun = time.monotonic()
        if self._state == "busy":
            for vm in old.values():
                submit(vm, LATE)
            # The writes of a reader wait for the lock.
            if has_written:
                size = len(old) * WRITES * BLOCK
                wait_for(lambda: host.unsent_bytes() >= size, 60, "the writes being sent")
            if self._removes_lock:
                # TCP gives up after 15 minutes, and the driver cancels its changes after 10.
                outlast_trust(begun)
            host.time_out_connections()
        for driver in old:
            wait_for(lambda: not self._rbd(driver, "status")["watchers"], 60, "the watch's end", LONG_PAUSE)

        if is_fenced:
            check_equal(paste(self._ceph, FENCE, HOST_IP).status, 0)
        for driver in old if self._removes_lock else ():
            (lock,) = self._rbd(driver, "lock", "ls")
            self._ceph.rbd("lock", "rm", spec(self._t, driver), lock["id"], lock["locker"])
        self._start_vms(self._new_data, (), **settings)
        if not self._new_data:
            wait_for(lambda: addresses["ours"] in blocklist(self._ceph), 60, "the blocklisting", LONG_PAUSE)
        outlast_short_entries(self._ceph)
        entries = blocklist(self._ceph)
        check_equal(self._lost_blocks(), dict.fromkeys(old, 0))

        if self._state != "busy":
            outlast_trust(begun)
            # The socket of a frozen VM has no room for all writes.
            for vm in old.values():
                submit(vm, LATE, OFFSETS[:1])
            send_signal(old, signal.SIGCONT)
            for vm in old.values():
                submit(vm, LATE, OFFSETS[1:])
        host.connect()
        self.entries = {driver: entries.get(address, 0) for driver, address in addresses.items()}
        self.errors = {driver: errors(vm) for driver, vm in old.items()}
        if is_fenced:
            self._reboot_and_undo(host, old)
        self.lost = self._lost_blocks()

    def _reboot_and_undo(self, host, old):
        for vm in old.values():
            vm.daemon.kill()
        check_equal(self._drivers_that_work(host), [])
        check_equal(paste(self._ceph, UNDO, HOST_IP).status, 0)
        wait_for_osds(self._ceph)
        check_equal(self._drivers_that_work(host), list(old))

    def _drivers_that_work(self, host):
        """The drivers with which a new process of the host opens an image, and writes to it."""
        working = []
        for driver, cell in self._cells.items():
            try:
                with Served(self._t, driver, cell=cell.behind(*host.prefix), user="vm") as vm:
                    # Between the blocks of the scenario.
                    vm.write(BLOCK, FIRST)
                    vm.flush()
                working.append(driver)
            except QmpError as error:
                check(f"`{str(error).rpartition(': ')[2]}`" in manual.block("fence-error"), error)
        return working

    def _start_vms(self, data, prefix, **settings):
        """Driver -> a VM that has written `data` to each block, and has flushed. Without `data` it has read
        one block."""
        path = self._t.path("remote.conf" if prefix else "local.conf")
        conf, vms = self._ceph.with_settings(path, objecter_tick_interval=0.5, **settings), {}
        for driver, cell in self._cells.items():
            served = Served(
                self._t, driver, cell=cell.behind(*prefix), conf=conf, user="vm", cache={"direct": True}
            )
            self._stack.enter_context(served.daemon)
            vms[driver] = self._stack.enter_context(served.client)
            vms[driver].daemon = served.daemon
            vms[driver].read(0, BLOCK)
            if not data and not prefix:
                # An export breaks a lock only for a write. A VM's device doesn't wait for one.
                machine = self._stack.enter_context(Vm(self._t, node(self._t, driver, conf=conf, user="vm")))
                machine.attach()
            if data:
                submit(vms[driver], data)
        for vm in vms.values() if data else ():
            check_equal(errors(vm), {0})
            vm.flush()
        return vms

    def _rbd(self, driver, *words):
        return self._ceph.rbd_json(*words, spec(self._t, driver))

    def _lost_blocks(self):
        images = {driver: exported(self._t, driver) for driver in self._cells}
        return {
            driver: sum(image[offset : offset + BLOCK] != (self._new_data or FIRST) for offset in OFFSETS)
            for driver, image in images.items()
        }


@test(alone=True)
def fenced_host_overwrites_nothing_on_a_disk_that_it_had_only_read(t):
    check_equal(Outage(t, SHORT, has_written=False, is_fenced=True).lost, {"ours": 0, "C": 0})


@test(alone=True)
def fenced_host_overwrites_nothing_on_a_disk_with_a_lock(t):
    check_equal(Outage(t, SHORT, is_fenced=True).lost, {"ours": 0, "C": 0})


@test(alone=True)
def fenced_host_overwrites_nothing_on_a_disk_without_exclusive_lock(t):
    check_equal(Outage(t, SHORT, wanted=("layering",), is_fenced=True).lost, {"ours": 0, "C": 0})


@test(alone=True)
def late_host_overwrites_nothing_on_a_disk_that_it_had_only_read(t):
    check_equal(Outage(t, advice_of_the_manual(), has_written=False).lost, {"ours": 0, "C": WRITES})


@test(alone=True)
def late_host_overwrites_nothing_after_a_tool_has_had_its_lock(t):
    check_equal(Outage(t, SHORT, ("ours",), lends_lock=True).lost, {"ours": 0})


@test(alone=True)
def late_host_overwrites_nothing_on_a_disk_that_the_new_vm_has_only_read(t):
    check_equal(Outage(t, SHORT, ("ours",), new_vm_writes=False).lost, {"ours": 0})


@test(alone=True)
def late_host_overwrites_nothing_with_the_setting_of_the_manual(t):
    seconds = advice_of_the_manual()
    outage = Outage(t, seconds)
    check_equal(outage.lost, {"ours": 0, "C": 0})
    check_equal(outage.errors, {"ours": {ESHUTDOWN}, "C": {ESHUTDOWN}})
    # Ceph's default would outlast this test, too.
    check(min(outage.entries.values()) > max(seconds - 600, 3600), f"seconds left: {outage.entries}")


@test(alone=True)
def late_host_overwrites_nothing_after_the_default_time_of_the_monitors(t):
    outage = Outage(t, SHORT)
    check_equal(outage.lost, {"ours": 0, "C": WRITES})
    check(outage.entries["ours"] > 29 * 24 * 3600, f"seconds left: {outage.entries}")


@test(alone=True)
def short_entry_of_a_client_does_not_shorten_the_30_days(t):
    outage = Outage(t, SHORT, ("ours",), rbd_blocklist_expire_seconds=SHORT)
    check_equal(outage.lost, {"ours": 0})
    check(outage.entries["ours"] > 29 * 24 * 3600, f"seconds left: {outage.entries}")


def late_vm_stays_down(t, state):
    outage = Outage(t, SHORT, ("ours",), removes_lock=True, state=state)
    check_equal((outage.entries, outage.lost), ({"ours": 0}, {"ours": 0}))
    check_equal(outage.errors, {"ours": {ESHUTDOWN}})


cases(
    "rbd/cut_off",
    [
        (f"{state} vm overwrites nothing after rbd lock rm and its entry", late_vm_stays_down, state)
        for state in ("busy", "idle", "frozen")
    ],
    alone=True,
)


def blocklist_by_hand(ceph, _, lock):
    ceph.command("osd blocklist", blocklistop="add", addr=lock["address"])


def take_a_snapshot(ceph, image, _):
    ceph.rbd("snap", "create", "--no-progress", f"{image}@backup")


def remove_the_lock(ceph, image, lock):
    ceph.rbd("lock", "rm", image, lock["id"], lock["locker"])


def returning_host_writes_nothing(t, blocklist_first):
    """The old VM has no socket to most OSDs when it writes, so librados can't take these writes back.
    Somebody else blocklists it first, and that entry expires."""
    ceph, image = t.clusters.wide(), spec(t)
    make(t, "a", WRITES * OBJECT, "--object-size", f"{OBJECT}B", ceph=ceph, wanted=("exclusive-lock",))
    with contextlib.ExitStack() as stack:
        configure(stack, ceph, "mon", EXPIRE, 20)
        configure(stack, ceph, "mon", "mon_tick_interval", 1)
        configure(stack, ceph, "osd", "osd_client_watch_timeout", 3)
        host = RemoteHost(stack)
        settings = {"rbd_blocklist_expire_seconds": SHORT, "ms_max_backoff": 0.5}
        options = {"ceph": ceph, "user": "vm", "cache": {"direct": True}}
        conf = ceph.with_settings(t.path("remote.conf"), objecter_tick_interval=0.5, **settings)
        served = Served(t, cell=t.cell.behind(*host.prefix), conf=conf, **options)
        stack.enter_context(served.daemon)
        old = stack.enter_context(served.client)
        old.write(BLOCK, FIRST)
        (lock,) = ceph.rbd_json("lock", "ls", image)
        host.cut_off()
        begun = time.monotonic()
        submit(old, LATE)
        wait_for(lambda: host.unsent_bytes() >= BLOCK, 60, "the first write being sent")
        host.time_out_connections()
        wait_for(lambda: not ceph.rbd_json("status", image)["watchers"], 60, "the watch's end", LONG_PAUSE)
        blocklist_first(ceph, image, lock)
        with Served(t, **options) as new:
            submit(new, FLUSHED)
            check_equal(errors(new), {0})
        outlast_trust(begun)
        wait_for(lambda: lock["address"] not in blocklist(ceph), 60, "the end of the entry", LONG_PAUSE)
        wait_for_osds(ceph)
        host.connect()
        results = errors(old)
        data = exported(t, ceph=ceph)
        lost = sum(data[offset : offset + BLOCK] != FLUSHED for offset in OFFSETS)
        check_equal((lost, results), (0, {ESHUTDOWN}))
        check_equal(served.daemon.quit(), 0)


cases(
    "rbd/cut_off",
    [
        (f"returning host writes nothing after {name}", returning_host_writes_nothing, how)
        for name, how in (
            ("a blocklisting by hand", blocklist_by_hand),
            ("a snapshot of librbd", take_a_snapshot),
            ("rbd lock rm", remove_the_lock),
        )
    ],
    alone=True,
)


def busy_guest(vm, seed, rounds, stop):
    """Changes each object once in a round, and flushes, until `stop` is set. Returns the disk's data."""
    chance, data = random.Random(seed), bytearray(WRITES * OBJECT)
    while not stop.is_set():
        for start in OFFSETS:
            offset, is_zeroes = start + chance.randrange(OBJECT // BLOCK) * BLOCK, chance.random() < 0.2
            block = bytes(BLOCK) if is_zeroes else chance.randbytes(BLOCK)
            data[offset : offset + BLOCK] = block
            vm.submit(ZEROES if is_zeroes else WRITE, offset, BLOCK, b"" if is_zeroes else block)
        check_equal(errors(vm), {0})
        vm.submit(FLUSH)
        check_equal(vm.receive()[1], 0)
        rounds[seed] += 1
    return bytes(data)


def busy_vms_outlast_an_outage(t, begin, end):
    ceph, vms = t.clusters.killable(), range(20)
    conf = ceph.with_settings(t.path("ceph.conf"), rbd_blocklist_expire_seconds=SHORT, ms_max_backoff=1)
    rounds, stop = [0 for _ in vms], threading.Event()

    def wait_for_rounds():
        before = list(rounds)
        wait_for(lambda: all(rounds[n] > before[n] + 1 or guests[n].done() for n in vms), 300, "the guests")

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(vms)) as threads:
        clients = []
        for n in vms:
            make(t, f"vm{n}", WRITES * OBJECT, "--object-size", f"{OBJECT}B", ceph=ceph, wanted=DEFAULT)
            served = Served(t, f"vm{n}", ceph=ceph, conf=conf, cache={"direct": n % 2 == 0})
            clients.append(stack.enter_context(served))
        guests = [threads.submit(busy_guest, clients[n], n, rounds, stop) for n in vms]
        try:
            wait_for_rounds()
            begin(ceph)
            try:
                outlast_trust(time.monotonic() + TRUST)
            finally:
                end(ceph)
            wait_for_rounds()
        finally:
            stop.set()
        for n in vms:
            compare(guests[n].result(), exported(t, f"vm{n}", ceph=ceph), f"the disk of VM {n}")


@test(alone=True)
def vm_continues_after_a_long_outage_although_its_configured_monitors_are_gone(t):
    ceph = t.clusters.killable()
    settings = {"rbd_blocklist_expire_seconds": SHORT, "ms_max_backoff": 1}
    conf = ceph.with_settings(t.path("ceph.conf"), **settings)
    make(t, "a", WRITES * OBJECT, "--object-size", f"{OBJECT}B", ceph=ceph, wanted=DEFAULT)
    with Served(t, ceph=ceph, conf=conf, cache={"direct": True}) as vm, socket.socket() as gone:
        vm.write(0, FIRST)
        before = ceph.monitor_commands()
        wait_for(lambda: ceph.monitor_commands() > before, 60, "the query for the monitors", LONG_PAUSE)
        gone.bind(("127.0.0.1", 0))
        ceph.with_settings(conf, mon_host=f"[v2:127.0.0.1:{gone.getsockname()[1]}]", **settings)
        ceph.stop_osds()
        try:
            submit(vm, LATE)
            outlast_trust(time.monotonic() + 5)
        finally:
            ceph.cont_osds()
        check_equal(errors(vm), {0})
    data = exported(t, ceph=ceph)
    check(all(data[offset : offset + BLOCK] == LATE for offset in OFFSETS), "writes are missing")


def freeze(ceph):
    ceph.stop_mon()
    ceph.stop_osds()


def thaw(ceph):
    ceph.cont_mon()
    ceph.cont_osds()


def kill(ceph):
    ceph.kill_mon()
    for osd in range(3):
        ceph.kill_osd(osd)


def restart(ceph):
    ceph.start_mon()
    for osd in range(3):
        ceph.start_osd(osd)


# A frozen OSD executes the cancelled changes, too; a killed one doesn't.
cases(
    "rbd/cut_off",
    [
        (f"20 busy vms continue after a long outage of a {how} cluster", busy_vms_outlast_an_outage, *steps)
        for how, steps in (("frozen", (freeze, thaw)), ("killed", (kill, restart)))
    ],
    alone=True,
)
