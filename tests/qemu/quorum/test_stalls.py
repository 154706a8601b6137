# SPDX-License-Identifier: GPL-2.0-or-later
"""Servers of members stall for less than the timeout during an operation that drains: it only waits."""

import contextlib
import itertools
import threading
from pathlib import Path

from lib.harness import NO_CELL, cases, check, check_equal, wait_for
from lib.model import compare
from lib.qmp import migrate
from lib.quorum import quorum_node, raw_files
from lib.virtio import Disk, Mix, QueueGuest, pausing_options
from .test_faults import add_blank, cluster
from .test_members import HEADER, MIB, SIZE, act, nodes_of, wait_until_in_sync

# Seconds; the timeout is 15.
STALL = 6


class Scene:
    """A VM on three members, which QEMU pauses at an error. A fourth server is blank."""

    def __init__(self, t, stack):
        self.t, self.stack = t, stack
        self.vm, *self.servers, self.blank = stack.enter_context(
            cluster(t, "abcd", HEADER + SIZE, program=lambda *where, **more: QueueGuest(*where, 0, **more))
        )
        act(t, nodes_of(self.servers), 2, "create", superblock_size=SIZE)
        self.node = quorum_node(nodes_of(self.servers), 2)
        self.vm.add(self.node)
        device = {"write-cache": "on", "werror": "stop", "rerror": "stop", **pausing_options(t.cell)}
        self.disk, self.mix = Disk(self.vm, 0, "q", 1, 8, (), device), Mix(1, 64)
        self.submit()
        self.finish()
        self.vm.io("q", "flush")

    def submit(self):
        self.mix.left = 8
        self.disk.submit(0, self.mix.take(1, 0, 8))

    def finish(self):
        """Waits for the guest's requests."""

        def have_ended():
            check_equal(self.vm.take_events("BLOCK_IO_ERROR", "QUORUM_FAILURE"), [])
            for done in self.disk.done(0):
                self.mix.finish(*done)
            return not self.disk.in_flight()

        wait_for(have_ended, 60, "the end of the requests")

    def add_copy(self):
        (path,) = raw_files(self.t, 1, SIZE, "copy")
        self.vm.add({"driver": "file", "node-name": "copy", "filename": path})
        return Path(path)

    def check_copy(self, copy):
        self.finish()
        compare(self.mix.image(SIZE), copy.read_bytes(), "the copy")


# Each operation prepares, yields until the servers have stalled, and then runs.


def backup(scene):
    copy = scene.add_copy()
    yield
    job = {"device": "q", "target": "copy", "sync": "full", "auto-dismiss": False}
    check_equal(scene.vm.job("blockdev-backup", job), None)
    scene.check_copy(copy)


def mirror(scene):
    copy = scene.add_copy()
    yield
    scene.vm.command("blockdev-mirror", job_id="j", device="q", target="copy", sync="full")
    complete(scene, "block-job-cancel")
    scene.check_copy(copy)


def complete(scene, command):
    scene.vm.wait_event("BLOCK_JOB_READY")
    scene.vm.command(command, device="j")
    check_equal(scene.vm.wait_event("BLOCK_JOB_COMPLETED").get("error"), None)


def stop_and_cont(scene):
    yield
    scene.vm.command("stop")
    scene.vm.command("cont")


def snapshot(scene):
    scene.t.img("create", "-q", "-f", "qcow2", path := scene.t.path("top"), str(SIZE))
    file = {"driver": "file", "filename": path}
    scene.vm.add({"driver": "qcow2", "node-name": "top", "file": file, "backing": None})
    yield
    scene.vm.command("blockdev-snapshot", node="q", overlay="top")


def resize(scene):
    yield
    scene.vm.command("block_resize", node_name="q", size=SIZE - MIB)


def addition_of_a_member(scene):
    yield
    add_blank(scene.vm, scene.blank)


def removal_of_a_member(scene):
    add_blank(scene.vm, scene.blank)
    wait_until_in_sync(scene.vm)
    yield
    scene.vm.command("x-blockdev-change", parent="q", child="children.3")


def hotplug_of_another_disk(scene):
    yield
    scene.vm.add({"driver": "raw", "node-name": "other", "file": {"driver": "null-co"}})
    scene.vm.remove("other")


def reset(scene):
    yield
    scene.vm.command("system_reset")
    scene.vm.wait_event("RESET")
    scene.finish()
    scene.disk.start()


def migration(scene):
    target = scene.stack.enter_context(QueueGuest(scene.t.cell, scene.t.work, 0, "-incoming", "defer"))
    target.add(scene.node)
    scene.disk.plug_into(target)
    yield
    migrate(scene.vm, target)
    wait_for(lambda: target.command("query-status")["running"], 60, "the start of the target")
    scene.disk.move_to(target)
    scene.vm = target


def shutdown(scene):
    yield
    check_equal(scene.vm.quit(), 0)


def stall_during(t, operation, names, is_busy):
    with contextlib.ExitStack() as stack:
        scene = Scene(t, stack)
        first, steps = scene.vm, operation(scene)
        next(steps)
        stalled = [server for name, server in zip("abc", scene.servers) if name in names]
        end = threading.Timer(STALL, lambda: [server.go_on() for server in stalled])
        for server in stalled:
            server.stop()
        end.start()
        stack.callback(end.join)
        wait_for(lambda: all(server.has_unread_request() for server in stalled), 30, "the heartbeats", 0.2)
        if is_busy:
            scene.submit()
        next(steps, None)
        if operation is not shutdown:
            scene.finish()
            scene.submit()
            scene.finish()
            check(scene.vm.command("query-status")["running"], "the VM has paused")
        check("has failed" not in first.output(), first.output())


OPERATIONS = (
    backup,
    mirror,
    stop_and_cont,
    snapshot,
    resize,
    addition_of_a_member,
    removal_of_a_member,
    hotplug_of_another_disk,
    reset,
    migration,
    shutdown,
)
SUBSETS = ["".join(names) for count in (1, 2, 3) for names in itertools.combinations("abc", count)]

for operation, names, is_busy in itertools.product(OPERATIONS, SUBSETS, (False, True)):
    guest = "a busy" if is_busy else "an idle"
    title = f"{operation.__name__.replace('_', ' ')} beside {guest} guest waits for the servers [{names}]"
    is_usual = names == "ab" and not is_busy
    cases(
        "quorum/stalls",
        [(title, stall_during, operation, names, is_busy)],
        core=is_usual and operation is backup,
        # The whole table runs when its topic is asked for.
        only_in=None if is_usual else NO_CELL,
    )
