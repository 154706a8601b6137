# SPDX-License-Identifier: GPL-2.0-or-later
"""PostgreSQL and fio on three members on NBD servers, with the commands of docs/quorum.md; lib/software.py
has the guest."""

import contextlib
import itertools

from lib.harness import LONG_PAUSE, cases, check, check_equal, wait_for
from lib.nbd_server import Server
from lib.quorum import quorum_node
from lib.quorum_tool import tool
from lib.software import DEADLINE, SIZE, Vm, prepare, survive


class VolatileServer(Server):
    """When it is killed, it loses each unflushed write that is the first one to its cluster since the
    server's start."""

    def __init__(self, t, name):
        self.name, self._starts = name, itertools.count()
        super().__init__(t, name, 4 * SIZE, image_format="qcow2")

    def start(self):
        self._t.img("snapshot", "-c", f"start{next(self._starts)}", self.path)
        super().start()


def get(vm, name):
    return vm.qemu.command("qom-get", path="/quorum/q", property=name)


def put(vm, name, value):
    vm.qemu.command("qom-set", path="/quorum/q", property=name, value=value)


class Members:
    """A set, and the operations on it. The server that fails next is the first."""

    def __init__(self, t, cleanup):
        self.t, self._cleanup, self._numbers = t, cleanup, itertools.count()
        self.servers = [self._new_server() for _ in range(3)]
        tool(t, "create", "--size", str(SIZE), *(server.uri() for server in self.servers))

    def _new_server(self):
        return self._cleanup.enter_context(VolatileServer(self.t, f"server{next(self._numbers)}-"))

    def node(self):
        return quorum_node([server.node() for server in self.servers], 2)

    def is_healthy(self, vm):
        put(vm, "resync-speed", 1 << 30)
        return [child["state"] for child in get(vm, "children")] == ["in-sync"] * 3

    def server_restarts(self, vm):
        server = self.servers.pop(0)
        self.servers.append(server)
        server.kill()
        vm.work()
        server.start()
        vm.wait_for(lambda: self.is_healthy(vm), "the resync")
        vm.crash()

    def dead_member_is_replaced_and_qemu_crashes_in_the_resync(self, vm):
        old, new = self.servers.pop(0), self._new_server()
        self.servers.append(new)
        old.kill()
        vm.work()
        (child,) = [child for child in get(vm, "children") if child["node-name"] == old.name]
        put(vm, "resync-speed", 1 << 20)
        vm.qemu.add(new.node())
        put(vm, "resync", f"new:{new.name}")
        vm.qemu.command("x-blockdev-change", parent="q", node=new.name)
        vm.qemu.command("x-blockdev-change", parent="q", child=child["child"])
        put(vm, "resync", f"lost:{child['member']}")
        vm.work()
        check(any(child["state"] == "resync" for child in get(vm, "children")), get(vm, "children"))
        vm.crash()

    def degraded_set_loses_power(self, vm):
        self.servers[0].kill()
        vm.work()
        self._power_cut(vm, self.servers[1:])

    def set_is_resized_and_scrubbed_and_loses_power(self, vm):
        vm.resize()
        put(vm, "scrub", "check")
        vm.work()
        self._power_cut(vm, self.servers)

    def _power_cut(self, vm, running):
        vm.crash([server.pid() for server in running])
        for server in self.servers:
            server.kill()
            server.start()

    OPERATIONS = (
        server_restarts,
        dead_member_is_replaced_and_qemu_crashes_in_the_resync,
        degraded_set_loses_power,
        set_is_resized_and_scrubbed_and_loses_power,
    )


def nothing_is_lost(t):
    prepare(t)
    with contextlib.ExitStack() as cleanup, Vm(t) as vm:
        members = Members(t, cleanup)
        vm.install(members.node())
        survive(vm, members, Members.OPERATIONS)
        put(vm, "scrub", "check")
        wait_for(lambda: get(vm, "scrub")["state"] == "finished", DEADLINE, "the scrub", pause=LONG_PAUSE)
        check_equal([get(vm, "scrub")[name] for name in ("differing-bytes", "unchecked-bytes")], [0, 0])
        vm.shut_down()


cases(
    "quorum/software",
    [
        (
            "PostgreSQL and fio lose nothing while QEMU and servers are killed and an operator works",
            nothing_is_lost,
        ),
    ],
    alone=True,
    only_in="debian13",
)
