# SPDX-License-Identifier: GPL-2.0-or-later
"""Members whose servers all lose their caches while QEMU lives: no acknowledged write is lost, and no command
is needed."""

import contextlib
import json
import os
import random

from lib.harness import cases, check, check_equal, test, wait_for
from lib.nbd import WRITE, Client
from lib.qmp import Daemon, Machine, QmpError
from lib.quorum import answer, file_node, quorum_node, raw_files
from lib.virtio import FLUSH, READ, Disk, QueueGuest, Request, pausing_options
from lib.virtio import WRITE as VIRTIO_WRITE
from .test_faults import cluster, guest_of, resync, states
from .test_members import FIFO, HEADER, REPAIRS, act, nodes_of, qcow2_on, wait_until_in_sync

MIB, BLOCK = 1 << 20, 4096
NEW = b"n" * BLOCK
# The memory for kept writes.
KEPT = 64 * MIB


@contextlib.contextmanager
def volatile_members(t, names, threshold, size=16 * MIB, program=Daemon):
    """A daemon, and a set of servers. A kill loses each block that had only zeroes at the last flush."""
    with cluster(t, names, HEADER + size, program=program, image_format="qcow2", cluster_size=BLOCK) as (
        daemon,
        *servers,
    ):
        act(t, nodes_of(servers), threshold, "create", superblock_size=size)
        yield daemon, *servers


def cut_power(servers):
    for server in servers:
        server.kill()
    for server in servers:
        server.start()


def when_connected(call, *arguments):
    """Repeats a request until the NBD clients have reconnected; its data."""
    return wait_for(
        lambda: (result := answer(call, *arguments))[0] == 0 and result, 120, "a request that succeeds"
    )[1]


def with_qcow2(daemon, size):
    """Creates an image on the quorum. Returns its options: it has room for two L2 tables, of 2 MiB each."""
    check_equal(
        daemon.job(
            "blockdev-create",
            {"options": {"driver": "qcow2", "file": "q", "size": size, "cluster-size": BLOCK}},
        ),
        None,
    )
    return {**qcow2_on("q"), "l2-cache-size": 2 * BLOCK}


@test(core=True)
def write_that_all_servers_have_lost_is_read_and_flushed_without_a_command(t):
    with volatile_members(t, "abc", 2) as (daemon, *servers):
        daemon.add(quorum_node(nodes_of(servers), 2, **REPAIRS))
        with guest_of(t, daemon) as guest:
            guest.write(MIB, NEW)
            cut_power(servers)
            check(when_connected(guest.read, MIB, BLOCK) == NEW, "the write is gone")
            when_connected(guest.flush)
        wait_until_in_sync(daemon)
        check(
            all(server.content()[HEADER + MIB :][:BLOCK] == NEW for server in servers),
            "a server lacks the write",
        )
        check("no child is known" not in daemon.output(), daemon.output())


@test()
def l2_table_that_all_servers_have_lost_is_there_after_a_restart(t):
    with volatile_members(t, "ab", 1) as (daemon, *servers):
        daemon.add(node := quorum_node(nodes_of(servers), 1, **FIFO))
        daemon.add(with_qcow2(daemon, 8 * MIB))
        with Client(t.work, daemon.export("top"), "top") as guest:
            for offset in (2 * MIB, 4 * MIB, 0):
                guest.write(offset, b"o" * BLOCK)
            # These reads make qcow2 write the first table, and no flush follows.
            for offset in (2 * MIB, 4 * MIB):
                guest.read(offset, BLOCK)
            cut_power(servers)
            when_connected(guest.write, 0, NEW)
            when_connected(guest.flush)
        check_equal(daemon.quit(), 0)
        t.io("json:" + json.dumps(qcow2_on(node)), f"read -P 0x6e 0 {BLOCK}", options=(), quiet=False)


@test(core=True)
def yanked_member_with_the_only_copy_is_not_given_up_and_a_restart_continues(t):
    def advises_a_restart(call, *arguments):
        try:
            call(*arguments)
        except QmpError as error:
            check("restart QEMU" in str(error), error)
        else:
            check(False, f"{arguments} succeeds")

    with volatile_members(t, "ab", 1, program=Machine) as (vm, a, b):
        vm.add(node := quorum_node(nodes_of((a, b)), 1, **FIFO))
        with guest_of(t, vm) as guest:
            guest.write(0, NEW)
            guest.flush()
            guest.write(MIB, NEW)
            vm.raw("yank", {"instances": [{"type": "block-node", "node-name": name} for name in "ab"]})
            check(answer(guest.write, 2 * MIB, NEW)[0], "a write succeeds without members")
            cut_power((a, b))
            vm.raw("x-blockdev-change", {"parent": "q", "child": "children.0"})
            vm.add(a.node())
            vm.raw("x-blockdev-change", {"parent": "q", "node": "a"})
            wait_for(lambda: states(vm)["a"] == "resync", 60, "the identification")
            advises_a_restart(vm.raw, "x-blockdev-change", {"parent": "q", "child": "children.1"})
            advises_a_restart(resync, vm, "lost:b")
            advises_a_restart(resync, vm, "new:b")
        vm.quit()
        with Daemon(t.cell, t.work) as later:
            later.add(node)
            with guest_of(t, later) as guest:
                check(guest.read(0, BLOCK) == NEW, "flushed data is gone")
                guest.write(2 * MIB, NEW)
                guest.flush()
            wait_until_in_sync(later)


@test()
def write_of_an_idle_guest_becomes_durable(t):
    with volatile_members(t, "ab", 1) as (daemon, a, b):
        daemon.add(quorum_node(nodes_of((a, b)), 1, **FIFO))
        with guest_of(t, daemon) as guest:
            guest.write(0, NEW)
            wait_for(lambda: b.content()[HEADER:][:BLOCK] == NEW, 60, "the flush", pause=0.5)


@test()
def migration_fails_and_quit_ends_while_no_server_has_a_write(t):
    with volatile_members(t, "ab", 1, program=Machine) as (source, a, b):
        source.add(quorum_node(nodes_of((a, b)), 1, **FIFO))
        with guest_of(t, source) as guest:
            guest.write(0, NEW)
            a.kill()
            b.kill()
        source.unexport("q")
        source.raw("migrate", {"uri": "exec:cat > /dev/null"})
        wait_for(
            lambda: source.command("query-migrate").get("status") == "failed",
            60,
            "the failure of the migration",
        )
        check_equal(source.quit(), 1)
        check("too few members work to flush the last writes, 4096 bytes" in source.output(), source.output())


@test(alone=True)
def guest_that_never_flushes_takes_bounded_memory_and_gives_it_back(t):
    count, depth, size = int(os.environ.get("QBR_UNFLUSHED_MIB", 256)), 8, 32 * MIB
    act(
        t,
        nodes := [file_node(path) for path in raw_files(t, 3, HEADER + size)],
        2,
        "create",
        superblock_size=size,
    )
    with Daemon(t.cell, t.work) as daemon:
        daemon.add(quorum_node(nodes, 2))
        with guest_of(t, daemon) as guest:
            before, data = daemon.memory("VmRSS") << 10, b"n" * MIB
            for number in range(count):
                guest.submit(WRITE, number * MIB % size, data=data)
                while guest.in_flight >= (depth if number < count - 1 else 1):
                    check(guest.receive()[1] == 0, "a write has failed")
            growth = (daemon.memory("VmHWM") << 10) - before
            # The export has a buffer for each request, too.
            rest = (depth + 8) * MIB
            t.note(f"{count} MiB without a flush: {growth / MIB:.0f} MiB more memory")
            check(growth <= KEPT + rest, growth)
            wait_for(lambda: daemon.memory("VmRSS") << 10 < before + rest, 60, "the memory coming back")


class Writer:
    """A guest with two queues that QEMU pauses at an error, and that knows what each block has."""

    def __init__(self, qemu, node, blocks, rng, content):
        """`content` has the blocks that earlier guests have written, by their offset. It gets the new
        writes."""
        options = {"write-cache": "on", "werror": "stop", "rerror": "stop", **pausing_options(qemu.cell)}
        self._qemu, self._disk, self._rng = qemu, Disk(qemu, 0, node, 2, 8, qemu.iothreads, options), rng
        self._blocks, self._busy, self._unread = blocks, set(), set(content)
        self.content, self.writes, self.pauses = content, 0, 0

    def _submit(self, request):
        wait_for(
            lambda: (
                self._collect()
                or any(self._disk.submit(queue, [request]) for queue in self._rng.sample((0, 1), 2))
            ),
            120,
            "room in a queue",
            pause=0.005,
        )

    def _collect(self):
        for queue in (0, 1):
            for request, status, data in self._disk.done(queue):
                check(status == 0, f"a request has failed: {self._qemu.output()}")
                self._busy.discard(request.offset)
                if request.kind == READ:
                    check(
                        data == self.content[request.offset], f"the block at {request.offset} has other data"
                    )
                elif request.kind == VIRTIO_WRITE:
                    self.content[request.offset] = request.data
                    self._unread.add(request.offset)
                    self.writes += 1
        if self._qemu.command("query-status")["status"] == "io-error":
            self.pauses += 1
            self._qemu.command("cont")

    def work(self, count=None, flushes=0.03):
        """Leaves requests in flight. Some writes replace a recent one."""
        for _ in range(self._rng.randint(20, 40) if count is None else count):
            offset = self._rng.randrange(1, self._blocks) * BLOCK
            if self._unread and self._rng.random() < 0.2:
                offset = self._rng.choice(sorted(self._unread))
            if self._rng.random() < flushes:
                self._submit(Request(FLUSH, 0, 512))
            elif offset not in self._busy:
                self._busy.add(offset)
                self._submit(Request(VIRTIO_WRITE, offset, data=self._rng.randbytes(BLOCK)))

    def _finish(self):
        wait_for(lambda: self._collect() or not self._disk.in_flight(), 120, "the end of the requests")

    def check(self, is_all=False):
        """Reads what was written since the last check, or all that was written."""
        self._finish()
        self._unread.update(self.content if is_all else ())
        while self._unread:
            self._submit(Request(READ, self._unread.pop(), BLOCK))
        self._finish()


def power_cuts(t, is_at_once, has_qcow2):
    seed, cuts, size = int(os.environ.get("QBR_SEED", 1)), int(os.environ.get("QBR_POWER_CUTS", 3)), 256 * MIB
    rng = random.Random(seed)

    def program(cell, work, variables):
        return QueueGuest(cell, work, 2 if cell.version >= (9, 0) else 0, variables=variables)

    with volatile_members(t, "abc", 2, size + 8 * MIB, program) as (qemu, *servers):
        qemu.add(node := quorum_node(nodes_of(servers), 2, **REPAIRS))
        if has_qcow2:
            qemu.add(with_qcow2(qemu, size))
        top = "top" if has_qcow2 else "q"
        writer = Writer(qemu, top, size // BLOCK, rng, {})
        for _ in range(cuts):
            for group in [servers] if is_at_once else [[server] for server in rng.sample(servers, 3)]:
                writer.work()
                cut_power(group)
            writer.check()
            if rng.random() < 0.3:
                wait_until_in_sync(qemu)
        wait_until_in_sync(qemu)
        qemu.unmap()
        check(qemu.quit() == 0 and "no child is known" not in qemu.output(), qemu.output())
        cut_power(servers)
        with Daemon(t.cell, t.work) as later:
            later.add(qcow2_on(node) if has_qcow2 else node)
            with Client(t.work, later.export(top), top) as guest:
                check(
                    all(guest.read(offset, BLOCK) == data for offset, data in writer.content.items()),
                    "a write is gone after the restart",
                )
            check_equal(later.quit(), 0)
        disks = [{"driver": "raw", "offset": HEADER, "file": server.node()} for server in servers]
        for other in disks[1:]:
            t.img("compare", "-q", "json:" + json.dumps(disks[0]), "json:" + json.dumps(other))
        if has_qcow2:
            # qcow2 leaks the clusters of a write that has failed.
            done = t.cell.run("qemu-img", "check", "-q", "json:" + json.dumps(qcow2_on(disks[0])), cwd=t.work)
            check(done.status in (0, 3), done)
    t.note(f"seed {seed}: {cuts} power cuts, {writer.writes} writes, {writer.pauses} times cont")


cases(
    "quorum/kept",
    [
        (
            f"power cuts of all servers {when} lose no write of a guest {what}",
            power_cuts,
            when == "at once",
            "qcow2" in what,
        )
        for when in ("at once", "in turn")
        for what in ("on a raw disk", "on qcow2")
    ],
)
