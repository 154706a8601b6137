# SPDX-License-Identifier: GPL-2.0-or-later
"""A served set and the commands for a running set, without systemd and libvirt. tests/packages/mirror.py has
both."""

import contextlib
import fcntl
import itertools
import json
import os
import pathlib
import pwd
import re
import shutil
import signal
import struct
import subprocess
import termios
import time
from concurrent.futures import ThreadPoolExecutor

from lib import rbd
from lib.harness import Skip, cases, check, check_equal, test, wait_for
from lib.nbd import DISCONNECT, FLUSH, READ, TRIM, WRITE, ZEROES, Client, NbdError, StatusClient
from lib.nbd_server import Server
from lib.qmp import Daemon, QmpError, connect_unix
from lib.quorum import file_node
from lib.quorum_served import SIZE, Host, served
from lib.quorum_tool import HEADER
from lib.replication import free_port

from .test_kept import cut_power

MIB, PAGE = 1 << 20, 4096


def page(number):
    return number.to_bytes(4, "big") * (PAGE // 4)


@test(core=True)
def member_is_replaced_and_scrubbed_under_a_guest(t):
    with served(t, spares=1) as (host, a, b, c, d), host.guest() as guest:
        nobody = pwd.getpwnam("nobody").pw_uid
        sockets = {path.name: path.stat() for path in (host.top / "vm").glob("*.sock")}
        check_equal(
            {name: (found.st_uid, found.st_mode & 0o777) for name, found in sockets.items()},
            {"nbd.sock": (nobody, 0o600), "monitor.sock": (0, 0o600)},
        )
        check_equal(os.stat(f"/proc/{host.daemon.pid}").st_uid, nobody)
        guest.write(0, page(1))
        b.kill()
        guest.write(PAGE, page(2))
        check_equal(host.states(3)[b.uri()], "failed")
        host.run("replace", "vm", "--new", d.uri())
        check_equal(host.states(0), dict.fromkeys((a.uri(), c.uri(), d.uri()), "in-sync"))
        with open(d.path, "r+b") as file:
            file.seek(HEADER + SIZE - 1)
            file.write(b"x")
        check("512 bytes differed, 0 were" in host.run("scrub", "--check", status=3).out, "no difference")
        check("512 bytes differed, 512 were" in host.run("scrub", "vm").out, "no repair")
        host.stop()
        check(host.start(), host.messages())
        host.wait_until_healthy(a, c, d)
        check(guest.read(0, 2 * PAGE) == page(1) + page(2), "the guest reads other data")
        check(len({server.content()[HEADER:] for server in (a, c, d)}) == 1, "the members differ")


def kill_during_takeover(host, server):
    before = pathlib.Path(server.path).read_bytes()
    host.daemon = host.spawn("daemon", "vm", stderr=subprocess.DEVNULL)
    wait_for(lambda: pathlib.Path(server.path).read_bytes() != before, 120, "the claim", 0.2)
    host.stop(signal.SIGKILL)


def daemon_ends(t, number, has_power_cut, has_second_failure=False):
    """The servers lose what they haven't flushed, and the guest never flushes before the end."""
    with served(t, image_format="qcow2", cluster_size=4096) as (host, *servers), host.guest() as guest:
        written, is_over = [], False

        def write():
            while not is_over:
                guest.write(len(written) * PAGE % SIZE, page(len(written) + 1))
                written.append(time.monotonic())

        with ThreadPoolExecutor() as threads:
            writer = threads.submit(write)
            try:
                for _ in range(2):
                    count = len(written)
                    wait_for(lambda count=count: len(written) > count + 20 or writer.done(), 120, "writes")
                    host.stop(number)
                    cut_power(servers * has_power_cut)
                    if has_second_failure:
                        kill_during_takeover(host, servers[0])
                        servers[2].kill()
                    check(host.start(), host.messages())
                    if has_second_failure:
                        servers[2].start()
                        host.wait_until_healthy(*servers)
            finally:
                is_over = True
            writer.result()
        guest.flush()
        for index in range(len(written))[-SIZE // PAGE :]:
            check(guest.read(index * PAGE % SIZE, PAGE) == page(index + 1), f"write {index} is lost")
        t.note(f"the longest wait was {max(b - a for a, b in itertools.pairwise(written)):.1f} s")


cases(
    "quorum/served",
    [
        ("restart of the daemon loses no write of a busy guest", daemon_ends, signal.SIGTERM, False),
        (
            "kill of the daemon and of all servers loses no write of a busy guest",
            daemon_ends,
            signal.SIGKILL,
            True,
        ),
        (
            "second kill and a dead server in the recovery lose no write",
            daemon_ends,
            signal.SIGKILL,
            True,
            True,
        ),
    ],
)


@test()
def second_host_takes_the_set_only_at_the_operators_word_and_keeps_it(t):
    with served(t) as (first, *servers), contextlib.ExitStack() as stack:
        second, uris = Host(t, stack), [server.uri() for server in servers]
        words = "serve", "--user", "nobody", "vm", *uris
        check("--not-in-use" in second.run(*words, status=1).err and not second.definition.exists(), "served")
        first.wait_until_healthy(*servers)
        first.stop(signal.SIGKILL)
        second.serve(*words, "--not-in-use")
        second.stop()
        check(not first.start() and "another host or program" in first.messages(), first.messages())
        first.stop()
        first.states(4)
        first.serve("serve", "vm")
        first.wait_until_healthy(*servers)


@test(core=True)
def second_client_is_refused_with_a_message_until_the_first_has_ended(t):
    with served(t) as (host, *_):
        with host.guest(vm := host.vm()) as guest:
            for _ in range(2):
                host.check_holder(vm.pid)
                guest.write(0, page(1))
        host.check_holder(None)


def idle_client_keeps_its_set(t, returns):
    with served(t) as (host, *_):
        with host.guest(vm := host.vm()) as guest:
            guest.write(0, page(1))
            for number in (signal.SIGKILL, signal.SIGTERM):
                host.restart(number)
                host.check_holder(vm.pid)
            if returns:
                check(guest.read(0, PAGE) == page(1), "the guest reads other data")
        host.check_holder(None)


def sockets_of(vm):
    found = set()
    for path in pathlib.Path(f"/proc/{vm.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found.add(os.readlink(path))
    return {name for name in found if name.startswith("socket:")}


def busy_client_keeps_its_set(t, number):
    """The VM has closed its socket, and waits for up to 16 s between its attempts to connect."""
    with served(t) as (host, *_), host.guest(vm := host.vm()) as guest:
        guest.write(0, page(1))
        before = sockets_of(vm)
        host.stop(number)
        guest.submit(WRITE, PAGE, data=page(2))
        wait_for(lambda: before - sockets_of(vm), 30, "the close of the socket")
        os.kill(vm.pid, signal.SIGSTOP)
        check(host.start(), host.messages())
        host.check_holder(vm.pid)
        os.kill(vm.pid, signal.SIGCONT)
        guest.receive()
        check(guest.read(0, 2 * PAGE) == page(1) + page(2), "the guest reads other data")


cases(
    "quorum/served",
    [
        ("idle client keeps its set over restarts, and returns", idle_client_keeps_its_set, True),
        ("idle client keeps its set over restarts, until it ends", idle_client_keeps_its_set, False),
        ("busy client keeps its set over a restart", busy_client_keeps_its_set, signal.SIGTERM),
        ("busy client keeps its set over a kill", busy_client_keeps_its_set, signal.SIGKILL),
    ],
)


@test()
def client_keeps_its_set_after_a_broken_connection_and_a_failed_handshake(t):
    with served(t) as (host, *_):
        with Client(host.top / "vm", "nbd.sock", "vm") as first:
            first.write(0, page(1))
        host.check_holder(os.getpid())
        with connect_unix(host.top / "vm", "nbd.sock") as second:
            check(second.recv(1), "no greeting")
        host.check_holder(os.getpid())


@test()
def detached_disk_moves_between_vms_that_keep_running(t):
    with served(t) as (host, *_), host.vm() as first, host.vm() as second:
        try:
            second.add(host.disk() | {"export": "other"})
            check(False, "another export was opened")
        except QmpError as error:
            check("export" in str(error), error)
        for vm, is_restarted in ((first, False), (second, True), (first, False)):
            vm.add(host.disk())
            host.check_holder(vm.pid)
            if is_restarted:
                host.restart()
            vm.remove()
        host.restart()
        host.check_holder(None)


@test()
def refusal_tells_how_to_free_a_disk_that_was_detached_without_a_connection(t):
    with served(t) as (host, *_), host.vm() as vm:
        vm.add(host.disk() | {"read-only": True})
        check("attach" not in host.check_holder(vm.pid), "advice for a disk that is attached")
        host.restart()
        vm.remove()
        check("attach the disk to it and detach it again" in host.check_holder(vm.pid), "no advice")
        vm.add(host.disk())
        vm.remove()
        host.check_holder(None)


def spoil(servers, offset):
    """Leaves a sector without a majority."""
    for number, server in enumerate(servers):
        with open(server.path, "r+b") as file:
            os.pwrite(file.fileno(), page(number + 7), HEADER + offset)


def error_of(request, *arguments):
    try:
        request(*arguments)
    except NbdError as error:
        return error.code
    return 0


@test(core=True)
def failed_requests_reach_the_vm_as_errors_on_the_same_connection(t):
    with served(t) as (host, a, b, c), host.vm() as vm:
        vm.add(host.disk())
        with Client(t.work, vm.export("g"), timeout=30) as guest:
            guest.write(0, page(1))
            spoil((a, b, c), PAGE)
            check(error_of(guest.read, PAGE, PAGE), "a sector without a majority was read")
            check(guest.read(0, PAGE) == page(1), "the guest reads other data")
            b.kill()
            c.kill()
            for request in ((guest.read, 0, PAGE), (guest.write, 0, page(2)), (guest.zero, 0, PAGE)):
                check(error_of(*request), f"{request} has succeeded")
        check("Disconnect client" not in host.messages(), host.messages())


class PiecemealClient(StatusClient):
    """The daemon gets each piece of `step` bytes in a read of its own. `option`: the kind of replies."""

    SIMPLE, STRUCTURED, EXTENDED = None, 8, 11

    def __init__(self, host, option):
        self.option, self.step = option, 1
        super().__init__(host.top / "vm", "nbd.sock", "vm", timeout=30)

    def _negotiate(self, text, flags):
        # A malformed wish for structured replies, with a payload as long as a request's header.
        self._send(b"IHAVEOPT" + struct.pack(">II", 8, 28) + bytes(28))
        self._take(struct.unpack(">16xI", self._take(20))[0])
        if self.option:
            self._option(self.option)
        self._option(7, struct.pack(">I", len(text)) + text + bytes(2))

    def _send(self, data):
        for at in range(0, len(data), self.step):
            self._socket.sendall(data[at : at + self.step])
            wait_for(
                lambda: not any(fcntl.ioctl(self._socket, termios.TIOCOUTQ, bytes(4))), 30, "a read", 0.001
            )

    def header(self, kind, offset, length):
        if self.option == self.EXTENDED:
            return struct.pack(">IHHQQQ", 0x21E41C71, 32 * (kind == WRITE), kind, 1, offset, length)
        return struct.pack(">IHHQQI", 0x25609513, 0, kind, 1, offset, length)

    def ask(self, kind, offset, length, data=b""):
        """None for an error. A read has to come as one chunk of data: a hole shows a query of the status."""
        self._send(self.header(kind, offset, length) + data)
        if self._take(4) == bytes.fromhex("67446698"):
            return None if any(self._take(12)[:4]) else self._take(length * (kind == READ))
        form = ">HH16xQ" if self.option == self.EXTENDED else ">HH8xI"
        is_done, chunk, size = struct.unpack(form, self._take(struct.calcsize(form)))
        payload = self._take(size)
        check(is_done and chunk != 2, "a read was split, or has a hole")
        return None if chunk & 0x8000 else payload[8:]


def requests_in_pieces(t, option):
    cache, status = 5, 7
    with served(t) as (host, a, b, c):
        if option == PiecemealClient.EXTENDED and " version 7." in t.ok("qemu-img", "--version").out:
            raise Skip("QEMU 7.2 has no extended headers")
        spoil((a, b, c), PAGE)
        with PiecemealClient(host, option) as client:
            for client.step in (1, 6, 7, 1000):
                check_equal(client.ask(READ, MIB, PAGE), bytes(PAGE))
                check_equal(client.ask(READ, PAGE, PAGE), None)
            # Data that looks like a request stays as it is.
            for data in (client.header(READ, 0, PAGE), client.header(DISCONNECT, 0, 0)):
                check_equal(client.ask(WRITE, 0, len(data), data), b"")
                check_equal(client.ask(READ, 0, len(data)), data)
            b.kill()
            c.kill()
            for kind in (READ, cache, status, TRIM, ZEROES, FLUSH):
                client.ask(kind, 0, PAGE * (kind != FLUSH))
            check_equal(client.ask(READ, 0, PAGE), None)
            client.step = 5
            client._send(client.header(DISCONNECT, 0, 0))
        wait_for(lambda: not any((host.top / "vm@holder").read_bytes()), 30, "the release")


cases(
    "quorum/served",
    [
        ("requests in pieces get simple replies", requests_in_pieces, PiecemealClient.SIMPLE),
        ("requests in pieces get structured replies", requests_in_pieces, PiecemealClient.STRUCTURED),
        ("requests in pieces get extended replies", requests_in_pieces, PiecemealClient.EXTENDED),
    ],
)


@test()
def backup_and_convert_of_a_thin_set_read_only_its_data(t):
    size, trace = 512 * MIB, ("--trace", "nbd_send_request")

    def check_copy(name, log):
        read = sum(map(int, re.findall(r"\.len = (\d+),.*\(read\)", log)))
        allocated = os.stat(t.path(name)).st_blocks * 512
        check(MIB <= read <= 2 * MIB and allocated <= 2 * MIB, f"{name}: {read} read, {allocated} allocated")
        t.ok("qemu-io", "-f", "qcow2", "-c", "read -P 100 100M 1M", t.path(name))

    with served(t, size=size) as (host, *_):
        with host.guest() as guest:
            guest.write(100 * MIB, b"d" * MIB)
        address = f"nbd+unix:///vm?socket={host.top}/vm/nbd.sock"
        check_copy(
            "copy",
            t.ok("qemu-img", *trace, "convert", "-O", "qcow2", address, t.path("copy"), quiet=False).err,
        )
        t.img("create", "-f", "qcow2", t.path("backup"), str(size))
        with Daemon(t.stock, t.work, *trace) as vm:
            vm.add(host.disk())
            vm.add({"driver": "qcow2", "node-name": "b", "file": file_node(t.path("backup"))})
            vm.job("blockdev-backup", {"device": "g", "target": "b", "sync": "full", "auto-dismiss": False})
            vm.remove("b")
            check_copy("backup", vm.output())


@test()
def client_that_an_ending_daemon_has_not_taken_does_not_hold_the_set(t):
    with served(t) as (host, *_):
        host.daemon.send_signal(signal.SIGSTOP)
        with connect_unix(host.top / "vm", "nbd.sock") as client:
            wait_for((host.top / "vm@holder").read_bytes, 30, "the admission")
            host.stop(signal.SIGKILL)
            check(not client.recv(1), "a greeting")
        check(host.start(), host.messages())
        host.check_holder(None)


@test()
def process_that_has_got_the_id_of_the_holder_does_not_hold_the_set(t):
    with served(t) as (host, *_):
        with host.guest():
            record = host.top / "vm@holder"
            record.write_bytes(os.getpid().to_bytes(4, "big") + record.read_bytes()[4:])
        host.check_holder(None)


@test()
def daemon_ends_with_the_process_that_admits_its_clients(t):
    with served(t) as (host, *_), host.guest() as guest:
        record = str(host.top / "vm@holder")
        for path in pathlib.Path("/proc").glob("[0-9]*/fd/*"):
            with contextlib.suppress(OSError):
                if os.readlink(path).endswith(record):
                    os.kill(int(path.parts[2]), signal.SIGKILL)
        host.daemon.wait(60)
        host.restart()
        guest.write(0, page(1))


@test()
def next_client_waits_while_the_daemon_ends_the_requests_of_a_dead_one(t):
    with served(t) as (host, a, _, c):
        with host.guest() as guest:
            guest.write(0, page(1))
            c.stop()
            guest.submit(WRITE, 0, data=page(2))
            wait_for(lambda: a.content()[HEADER:].startswith(page(2)), 60, "the write")
        with host.guest():
            check(host.states()[c.uri()] != "in-sync", "the write is still in flight")


@test()
def set_is_served_while_the_server_of_a_member_in_json_hangs(t):
    with served(t) as (host, _, _, c):
        host.stop()
        node = {key: c.node()[key] for key in ("driver", "server", "export") if key in c.node()}
        host.definition.write_text(host.definition.read_text().replace(c.uri(), f"json:{json.dumps(node)}"))
        c.stop()
        check("unreadable" in host.run("examine", "vm", status=3).out, "the member was opened")
        check("left out" in host.serve("serve", "vm").err, "the member was opened")
        host.states(3)
        c.go_on()
        wait_for(lambda: set(host.states().values()) == {"in-sync"}, 60, "the member", 0.5)


@test()
def set_is_served_while_the_ceph_cluster_of_a_member_is_down(t):
    with served(t) as (host, _, _, c):
        host.stop()
        conf = host.top / "ceph.conf"
        conf.write_text(f"[global]\nmon_host = 127.0.0.1:{free_port()}\nauth_client_required = none\n")
        conf.chmod(0o644)
        host.definition.write_text(host.definition.read_text().replace(c.uri(), f"rbd:p/i:conf={conf}"))
        check(host.start(), host.messages())
        host.states(3)


@test(needs_gluster=True)
def members_on_ceph_and_gluster_join_a_served_set_and_outlast_a_kill(t):
    with served(t) as (host, a, b, c), host.guest() as guest:
        # The daemon's user has to read both files.
        keyring = shutil.copyfile(rbd.plain(t).keyring(), host.top / "keyring")
        text = pathlib.Path(rbd.plain(t).conf).read_text().replace(rbd.plain(t).keyring(), str(keyring))
        conf = str(host.top / "ceph.conf")
        pathlib.Path(conf).write_text(text)
        for path in (conf, keyring):
            os.chmod(path, 0o644)
        on_ceph, on_gluster = rbd.url(t).replace(rbd.plain(t).conf, conf), t.url()
        guest.write(0, page(1))
        host.run("replace", "vm", "--old", b.uri(), "--new", on_ceph)
        words = "replace", "vm", "--old", c.uri(), "--new", on_gluster
        # Root creates the file.
        host.run(*words, status=1)
        shutil.chown(t.brick(), "nobody")
        host.run(*words)
        guest.write(PAGE, page(2))
        host.stop(signal.SIGKILL)
        check(host.start(), host.messages())
        guest.write(2 * PAGE, page(3))
        wanted = dict.fromkeys((a.uri(), on_ceph, on_gluster), "in-sync")
        wait_for(lambda: host.states() == wanted, 120, f"{wanted}\n{host.messages()}", 0.5)
        for data in (rbd.exported(t), t.gluster_bytes()):
            check(data[HEADER:].startswith(page(1) + page(2) + page(3)), "a member has other data")


@test()
def stopped_set_is_maintained_by_its_name(t):
    with served(t, spares=2) as (host, a, b, c, d, e):
        with host.guest() as guest:
            guest.write(0, page(1))
        host.run("examine", "vm")
        check("systemctl stop" in host.run("resize", "--size", "16M", "vm", status=1).err, "resized")
        host.stop()
        before = host.definition.read_text()
        check("--old" in host.run("replace", "vm", "--new", d.uri(), status=1).err, "replaced")
        for _ in range(2):
            # The second time as after an interruption before the last step.
            host.definition.write_text(before)
            host.run("replace", "vm", "--old", b.uri(), "--new", d.uri())
        c.kill()
        host.run("export", "--to", "plain", "vm")
        check(pathlib.Path(t.path("plain")).read_bytes().startswith(page(1)), "the export has other data")
        for _ in range(2):
            host.run("replace", "vm", "--old", c.uri(), "--new", e.uri())
        host.serve("serve", "vm")
        host.wait_until_healthy(a, d, e)
        host.states(0)
        check(e.content()[HEADER:].startswith(page(1)), "the new member has other data")


@test()
def set_that_has_lost_two_of_three_servers_is_served_again(t):
    with served(t, spares=2) as (host, a, b, c, d, e):
        with host.guest() as guest:
            guest.write(0, page(1))
        host.stop(signal.SIGKILL)
        b.kill()
        c.kill()
        host.run("choose", "--not-in-use", a.uri())
        for old, new in ((b, d), (c, e)):
            host.run("replace", "vm", "--old", old.uri(), "--new", new.uri())
        host.serve("serve", "vm")
        host.wait_until_healthy(a, d, e)
        host.states(0)
        check(e.content()[HEADER:].startswith(page(1)), "the new member has other data")


def interrupted_replace(t, is_daemon_killed):
    with served(t, spares=1) as (host, a, b, c, d):
        with host.guest() as guest:
            guest.write(0, b"d" * SIZE)
        words = "replace", "vm", "--old", b.uri(), "--new", d.uri()
        command = host.spawn(*words, stderr=subprocess.DEVNULL)
        wait_for(lambda: d.uri() in host.definition.read_text(), 120, "the definition", 0.001)
        command.kill()
        command.wait()
        if is_daemon_killed:
            host.stop(signal.SIGKILL)
            check(host.start(), host.messages())
        for _ in range(2):
            host.run(*words)
            host.wait_until_healthy(a, c, d)
        check(d.content()[HEADER:] == b"d" * SIZE, "the new member has other data")


cases(
    "quorum/served",
    [
        ("replace is repeated after its own kill", interrupted_replace, False),
        ("replace is repeated after a kill of the daemon", interrupted_replace, True),
    ],
)


@test()
def empty_disk_at_the_old_address_becomes_the_member(t):
    with served(t) as (host, a, b, c):
        for is_restarted in (False, True):
            b.kill()
            os.truncate(b.path, 0)
            os.truncate(b.path, HEADER + SIZE)
            b.start()
            if is_restarted:
                host.stop()
                check(host.start(), host.messages())
            wait_for(lambda: host.states()[b.uri()] == "foreign", 60, "the identification", 0.5)
            host.run("replace", "vm", "--new", b.uri())
            host.wait_until_healthy(a, b, c)


@test()
def member_whose_connection_was_cut_for_a_drain_is_taken_back(t):
    with served(t) as (host, a, b, c), host.guest() as guest:
        guest.write(0, page(1))
        b.stop()
        guest.write(0, page(2))
        # A new parent drains the node.
        add = {"execute": "blockdev-add", "arguments": {"driver": "raw", "node-name": "o", "file": "vm"}}
        with connect_unix(host.top / "vm", "monitor.sock") as monitor, monitor.makefile("rw") as stream:
            print('{"execute": "qmp_capabilities"}', json.dumps({**add, "id": 1}), file=stream, flush=True)
            next(message for message in map(json.loads, stream) if "id" in message)
        check("its NBD connection was ended" in host.messages(), host.messages())
        b.kill()
        b.start()
        host.run("replace", "vm", "--new", b.uri())
        host.wait_until_healthy(a, b, c)
        check(b.content()[HEADER:].startswith(page(2)), "the member has other data")


@test()
def two_members_that_were_missing_at_the_start_are_replaced(t):
    with served(t, count=5) as (host, a, b, c, d, e), Server(t, "f", HEADER + SIZE) as f:
        host.stop()
        d.kill()
        e.kill()
        check(host.start(), host.messages())
        check("name the old member" in host.run("replace", "vm", "--new", f.uri(), status=1).err, "replaced")
        host.run("replace", "vm", "--old", d.uri(), "--new", f.uri())
        with Server(t, "g", HEADER + SIZE) as g:
            host.run("replace", "vm", "--old", e.uri(), "--new", g.uri())
            host.wait_until_healthy(a, b, c, f, g)


@test()
def replace_that_is_refused_changes_nothing(t):
    with (
        served(t, spares=1) as (host, a, b, c, d),
        Server(t, "short", SIZE) as short,
        Server(t, "used", HEADER + SIZE, content=bytes(2 * MIB) + b"x") as used,
    ):
        before = used.content()
        for words, old, new in (
            ("has no member", "nbd://127.0.0.1:1", d.uri()),
            ("--force overwrites it", b.uri(), used.uri()),
            ("can't be enlarged", b.uri(), short.uri()),
            ("is a member already", b.uri(), a.uri()),
            ("a space at its edge", b.uri(), d.uri() + "/x\ny"),
        ):
            done = host.run("replace", "vm", "--old", old, "--new", new, status=1)
            check(words in done.err, done)
        host.wait_until_healthy(a, b, c)
        check(used.content() == before, "the image with data was changed")


@test()
def local_members_with_odd_names_are_served_and_one_is_overwritten(t):
    with contextlib.ExitStack() as stack:
        host = Host(t, stack)
        paths = [pathlib.Path(t.work, name) for name in ("a b,c=%i", """"it's" <&> $x\\""", "ä%20")]
        host.serve("create", "--name", "vm", "--user", "nobody", "--size", str(SIZE), *map(str, paths[:2]))
        with host.guest() as guest:
            guest.write(0, page(1))
        host.run("replace", "vm", "--old", str(paths[0]), "--new", str(paths[2]))
        with paths[2].open("r+b") as file:
            file.seek(HEADER)
            file.write(b"x")
        check("--overwrite" in host.run("scrub", "vm", status=3).out, "no advice")
        host.run("scrub", "vm", "--overwrite", str(paths[2]))
        host.stop()
        check(host.start(), host.messages())
        check_equal(host.states(0), dict.fromkeys(map(str, paths[1:]), "in-sync"))
        check(paths[2].read_bytes()[HEADER:].startswith(page(1)), "the member has other data")
