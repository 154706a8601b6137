# SPDX-License-Identifier: GPL-2.0-or-later
"""The set-up of QEMU's documents for COLO, command for command, as examples/colo has it."""

import functools
import json
import os
import re
import shlex
import signal
import threading

from lib import manual
from lib.harness import Skip, cases, check, test, wait_for
from lib.qmp import Machine, halting_firmware
from lib.replication import children, free_port, image, status

PORTS = ("9001", "9003", "9004", "9005", "9998", "9999")
# What only COLO needs.
COLO = ("migrate", "migrate-set-capabilities", "migrate-set-parameters")
# Seconds; a quorum without COLO gives a child 15.
STALL = 18


def arguments(block):
    """The arguments of the emulator that a block of shell starts."""
    lines = block.replace("\\\n", "").splitlines()
    (line,) = [line for line in lines if line.startswith("qemu-system-x86_64 ")]
    return shlex.split(line)[1:]


def documented():
    """The arguments of the primary and of the secondary, and the monitor commands by name."""
    blocks = {
        "server": manual.example("colo/server.json"),
        "connect": manual.example("colo/connect.json"),
        "start": manual.example("colo/start.json"),
        "primary alone": manual.example("colo/primary-alone.json"),
        "secondary alone": manual.example("colo/secondary-alone.json"),
        "copy": manual.example("colo/copy.json"),
        "connect again": manual.example("colo/connect-again.json"),
        "copy back": manual.example("colo/copy-back.json"),
        "become primary": manual.example("colo/become-primary.json"),
        "begin": manual.example("colo/begin.json"),
        "take over": manual.example("colo/take-over.json"),
        "go on alone": manual.example("colo/go-on-alone.json"),
        "with a replication node": manual.example("colo/replication-node.json"),
    }
    commands = {name: [json.loads(line) for line in block.splitlines()] for name, block in blocks.items()}
    primary, secondary = (arguments(manual.example(f"colo/{side}.sh")) for side in ("primary", "secondary"))
    return primary, secondary, commands


class Pc(Machine):
    """A PC whose processor never runs, or halts at once."""

    def _words(self, name):
        firmware = halting_firmware(os.path.join(self.work, f"firmware{self.tag}"))
        words = list(super()._words(name))
        words[words.index("none")] = "pc"
        return (*words, "-bios", firmware)


class Page:
    """The page's commands, for two processes of this machine."""

    def __init__(self, t, has_replication_node=False):
        self._t, self.cell = t, t.cell
        self._primary, self._secondary, self.commands = documented()
        if has_replication_node:
            add, delete = self.commands["with a replication node"]
            attach = {
                "execute": "x-blockdev-change",
                "arguments": {"parent": "colo-disk0", "node": "replication0"},
            }
            # A replication node takes no writes before its start, so the quorum can't copy the disk.
            self.commands["connect"] = self.commands["connect"][::2]
            for commands in self.commands.values():
                for at, command in enumerate(commands):
                    if command["execute"] == "blockdev-add":
                        commands[at : at + 2] = add, attach
                    elif command["execute"] == "blockdev-del":
                        commands[at] = delete
        self._ports = {port: str(free_port()) for port in PORTS}
        self._folders = 0
        self._has_rewriter = "filter-rewriter" in t.cell.run("qemu-system-x86_64", "-object", "help").out

    def _here(self, text):
        text = re.sub(r"\b(?:127\.0\.0\.2|0\.0\.0\.0)\b", "127.0.0.1", text)
        return re.sub(rf"\b(?:{'|'.join(PORTS)})\b", lambda port: self._ports[port[0]], text)

    def folder(self):
        """A new folder with the images of either side."""
        self._folders += 1
        name = f"images{self._folders}"
        os.mkdir(self._t.path(name))
        for disk in ("primary", "secondary-active", "secondary-hidden"):
            image(self._t, os.path.join(name, f"{disk}.qcow2"))
        return self._t.path(name)

    def _machine(self, kind, documented_words, folder, change):
        words, pairs = [], iter(documented_words)
        for word in pairs:
            if word in ("-enable-kvm", "-S"):
                words += [word] if word == "-S" else []
                continue
            value = (
                self._here(next(pairs)).replace("$imagefolder", folder).replace("$primary_ip", "127.0.0.1")
            )
            words += change(word, value)
        return kind(self._t.cell, self._t.work, *words)

    def _whole(self, word, value):
        """An argument of a machine with everything that COLO wants; those that this test does without are
        left out."""
        if word in ("-cpu", "-qmp") or (value.startswith("filter-rewriter") and not self._has_rewriter):
            return []
        if self._t.cell.version < (9, 2):
            value = value.replace("reconnect-ms=1000", "reconnect=1")
        value = {"-m": "64", "-netdev": "hubport,id=hn0,hubid=0"}.get(word, value)
        return [word, f"{value},romfile=" if value.startswith("rtl8139") else value]

    def _disks(self, word, value):
        """The drives alone, of a machine that has no place for a disk of the type that the page gives it."""
        return [word, value.replace("if=ide", "if=none")] if word == "-drive" else []

    def primary(self, folder, colo):
        words = self._primary if colo else [word for word in self._primary if word != "-S"]
        return self._machine(Pc if colo else Machine, words, folder, self._whole if colo else self._disks)

    def secondary(self, folder, colo):
        return self._machine(
            Pc if colo else Machine, self._secondary, folder, self._whole if colo else self._disks
        )

    def say(self, machine, name, part=slice(None), colo=True):
        """Give a monitor a set of commands, or part of it. The query of the children is repeated until the
        disk is copied."""
        for command in self.commands[name][part]:
            if not colo and command["execute"] in COLO:
                continue
            command = json.loads(self._here(json.dumps(command)))
            arguments = command.get("arguments", {})
            if arguments.get("position") == "id=rew0" and not self._has_rewriter:
                del arguments["insert"], arguments["position"]
            if "capabilities" in arguments and self.cell.version < (11, 0):
                arguments["capabilities"].remove({"capability": "return-path", "state": True})
            machine.raw(command["execute"], arguments)
            if command["execute"] == "qom-get":
                wait_for(functools.partial(is_copied, machine, arguments), 120, "the copy of the disk")


def is_copied(machine, query):
    return [child["state"] for child in machine.raw("qom-get", query)] == ["assumed-equal"] * 2


def node_of(machine):
    (node,) = [
        node["node-name"]
        for node in machine.command("query-named-block-nodes")
        if node["drv"] == "replication"
    ]
    return node


def holds(machine, pattern, where):
    """Whether a machine sees a pattern at a place, given as of `qemu-io`."""
    return f"{pattern} {pattern} {pattern}" in machine.io("colo-disk0", f"read -v {where} 512")


def wait_for_colo(primary, secondary):
    def both():
        states = [machine.command("query-migrate").get("status") for machine in (primary, secondary)]
        check("failed" not in states, f"{states}: {primary.output()} {secondary.output()}")
        if states[0] == "completed" and primary.cell.version == (10, 1):
            raise Skip("a migration of QEMU 10.1.0 never enters the state colo, with any driver")
        # The disks are not in step as soon as that; a guest would not run yet.
        return states == ["colo", "colo"] and status(primary) is None and status(secondary) is None

    wait_for(both, 60, "COLO")


def wait_until_alone(machine):
    wait_for(
        lambda: (
            machine.command("query-colo-status")["mode"] == "none"
            and machine.command("query-status")["running"]
        ),
        60,
        "the end of COLO",
    )


def wait_for_checkpoint(primary):
    """A guest doesn't write during a checkpoint, so nor does a test: there are two seconds from the end of
    one to the next."""
    for runs in (False, True):
        wait_for(lambda: primary.command("query-status")["running"] == runs, 60, "the end of a checkpoint")


def follow(primary, secondary, pattern):
    """Have the secondary see, after a checkpoint, what the primary writes, and forget what it writes
    itself."""
    try:
        wait_for_checkpoint(primary)
        secondary.io("colo-disk0", "write -P 0x77 1M 64k")
        primary.io("colo-disk0", f"write -P 0x{pattern} 0 64k")
        wait_for(lambda: holds(secondary, pattern, "0"), 60, "a checkpoint")
        wait_for(lambda: holds(secondary, "00", "1M"), 60, "another checkpoint")
        check(status(primary) is None and status(secondary) is None, (status(primary), status(secondary)))
    except OSError as error:
        check(False, f"{error}: {primary.output()} {secondary.output()}")


def start_colo(page, secondary_folder, primary_folder):
    """A secondary, a primary that connects to it, and COLO."""
    if page.cell.suite and page.cell.version < (11, 1):
        raise Skip(
            "COLO hangs in Debian's QEMU 7.2 and 10.0 with an emulated processor, also with QEMU's own "
            "drivers"
        )
    if page.cell.version == (8, 2):
        raise Skip("a secondary of QEMU 8.2.3 aborts in bdrv_activate_all(), before it calls any driver")
    secondary = page.secondary(secondary_folder, True)
    try:
        # It waits for the secondary before it answers.
        primary = page.primary(primary_folder, True)
        try:
            page.say(secondary, "server")
            page.say(primary, "connect")
            page.say(primary, "start")
            wait_for_colo(primary, secondary)
            follow(primary, secondary, "11")
            return primary, secondary
        except BaseException:
            primary.kill()
            raise
    except BaseException:
        secondary.kill()
        raise


def fail_over(page, secondary):
    """Have a secondary whose primary is gone go on alone."""
    page.say(secondary, "secondary alone")
    wait_until_alone(secondary)
    node = node_of(secondary)
    wait_for(lambda: "hidden disk" not in children(secondary, node), 60, "the end of the failover")


def resume(page, survivor, copy, connect):
    """Give a machine that has gone on alone a new secondary, by these sets of commands, and take that one
    away, too."""
    survivor.io("colo-disk0", "write -P 0x22 64k 64k")
    with page.secondary(page.folder(), True) as secondary:
        page.say(secondary, "server")
        page.say(survivor, copy)
        survivor.wait_event("BLOCK_JOB_READY")
        page.say(survivor, connect, slice(2))
        survivor.wait_event("BLOCK_JOB_COMPLETED")
        page.say(survivor, connect, slice(2, None))
        wait_for_colo(survivor, secondary)
        check(holds(secondary, "22", "64k"), "the data was not copied")
        follow(survivor, secondary, "33")
        secondary.kill()
    page.say(survivor, "primary alone")
    wait_until_alone(survivor)
    check(holds(survivor, "33", "0"), "the data is not there any more")
    check(survivor.quit() == 0, survivor.output())


@test(core=True)
def documented_colo_goes_on_with_the_secondary(t):
    page = Page(t)
    folder = page.folder()
    primary, secondary = start_colo(page, folder, page.folder())
    with primary, secondary:
        primary.kill()
        fail_over(page, secondary)
        check(holds(secondary, "11", "0"), "the primary's data is not there")
        secondary.io("colo-disk0", "write -P 0x22 64k 64k")
        check(secondary.quit() == 0, secondary.output())
    for pattern, where in (("0x11", "0"), ("0x22", "64k")):
        found = t.cell.run(
            "qemu-io", "-c", f"read -P {pattern} {where} 64k", os.path.join(folder, "primary.qcow2")
        )
        check(found.status == 0 and "verification failed" not in found.out, found)


@test(core=True)
def documented_colo_goes_on_with_the_secondary_and_a_new_one(t):
    page = Page(t)
    primary, secondary = start_colo(page, page.folder(), page.folder())
    with primary, secondary:
        primary.kill()
        fail_over(page, secondary)
        resume(page, secondary, "copy back", "become primary")


@test(core=True)
def documented_colo_goes_on_with_the_primary_and_a_new_secondary(t, has_replication_node=False):
    page = Page(t, has_replication_node)
    primary, secondary = start_colo(page, page.folder(), page.folder())
    with primary:
        with secondary:
            secondary.kill()
        page.say(primary, "primary alone")
        wait_until_alone(primary)
        check(holds(primary, "11", "0"), "the data is not there")
        resume(page, primary, "copy", "connect again")


@test(core=True)
def documented_commands_work_on_both_sides(t, has_replication_node=False):
    page = Page(t, has_replication_node)
    primary_folder = page.folder()
    for survivor in ("secondary", "primary"):
        secondary, primary = page.secondary(page.folder(), False), page.primary(primary_folder, False)
        with secondary, primary:
            page.say(secondary, "server", colo=False)
            page.say(primary, "connect", colo=False)
            page.say(secondary, "begin", slice(1))
            primary.command("xen-set-replication", enable=True, primary=True)
            primary.io("colo-disk0", "write -P 0x11 0 64k")
            page.say(primary, "begin", slice(1, None))
            page.say(secondary, "begin", slice(1, None))
            secondary.io("colo-disk0", "write -P 0x22 64k 64k")
            check(status(primary) is None and status(secondary) is None, (status(primary), status(secondary)))
            if survivor == "secondary":
                primary.kill()
                page.say(secondary, "take over")
                node = node_of(secondary)
                wait_for(
                    lambda: "hidden disk" not in children(secondary, node), 60, "the end of the failover"
                )
                check(holds(secondary, "11", "0"), "the primary's data is not there")
                check(holds(secondary, "22", "64k"), "the secondary's data is not there")
                check(secondary.quit() == 0, secondary.output())
            else:
                secondary.kill()
                page.say(primary, "go on alone")
                check(holds(primary, "11", "0"), "the data is not there")
                check(primary.quit() == 0, primary.output())


@test(core=True)
def documented_commands_give_a_secondary_with_another_disk_the_primarys_data(t):
    page = Page(t)
    folders = page.folder(), page.folder()
    for folder, command in zip(folders, ("write -P 0x11 0 64k", "write -P 0x22 0 128k")):
        t.io(os.path.join(folder, "primary.qcow2"), command, options=("-f", "qcow2"))
    with page.secondary(folders[1], False) as secondary, page.primary(folders[0], False) as primary:
        page.say(secondary, "server", colo=False)
        page.say(primary, "connect", colo=False)
        page.say(secondary, "begin", slice(1))
        primary.command("xen-set-replication", enable=True, primary=True)
        check(holds(secondary, "11", "0") and holds(secondary, "00", "64k"), "the secondary has its old data")


@test(core=True)
def documented_commands_go_on_with_the_primary_beside_a_silent_secondary(t, has_replication_node=False):
    """As one is whose host was switched off: nobody closes its end of the connection."""
    page = Page(t, has_replication_node)
    with page.secondary(page.folder(), False) as secondary, page.primary(page.folder(), False) as primary:
        page.say(secondary, "server", colo=False)
        page.say(primary, "connect", colo=False)
        page.say(secondary, "begin", slice(1))
        primary.command("xen-set-replication", enable=True, primary=True)
        os.kill(secondary.pid, signal.SIGSTOP)
        # A write that waits for the secondary.
        primary.io("colo-disk0", "aio_write -P 0x33 64k 64k")
        page.say(primary, "go on alone")
        check(holds(primary, "33", "64k"), "the data is not there")
        check(primary.quit() == 0, primary.output())


def stall(primary, secondary):
    """The secondary answers nothing for longer than a quorum's timeout, while a write and then a drain of the
    primary wait for it."""
    os.kill(secondary.pid, signal.SIGSTOP)
    end = threading.Timer(STALL, os.kill, (secondary.pid, signal.SIGCONT))
    end.start()
    try:
        primary.io("colo-disk0", "aio_write -P 0x33 64k 64k")
        primary.io("colo-disk0", "aio_flush")
    finally:
        end.join()
    check(
        not primary.take_events("QUORUM_REPORT_BAD", "COLO_EXIT") and status(primary) is None,
        primary.output(),
    )


@test()
def checkpoints_continue_after_a_stall_of_the_secondary(t, has_replication_node=False):
    page = Page(t, has_replication_node)
    with page.secondary(page.folder(), False) as secondary, page.primary(page.folder(), False) as primary:
        page.say(secondary, "server", colo=False)
        page.say(primary, "connect", colo=False)
        page.say(secondary, "begin", slice(1))
        primary.command("xen-set-replication", enable=True, primary=True)
        stall(primary, secondary)
        for machine in (primary, secondary):
            page.say(machine, "begin", slice(1, None))
        check(holds(secondary, "33", "64k"), "the write has not reached the secondary")


@test()
def colo_continues_after_a_stall_of_the_secondary(t):
    page = Page(t)
    primary, secondary = start_colo(page, page.folder(), page.folder())
    with primary, secondary:
        wait_for_checkpoint(primary)
        stall(primary, secondary)
        follow(primary, secondary, "22")
        check(holds(secondary, "33", "64k"), "the write has not reached the secondary")


@test(core=True)
def colo_ends_when_the_secondary_has_missed_a_write(t, has_replication_node=False):
    """Both guests stand still then, and either can go on."""
    page = Page(t, has_replication_node)
    primary, secondary = start_colo(page, page.folder(), page.folder())
    with primary, secondary:
        secondary.command("nbd-server-stop")
        primary.io("colo-disk0", "write -P 0x22 0 64k")
        event = primary.wait_event("COLO_EXIT")
        check(
            event["reason"] == "error" and "missed writes" in primary.output(), f"{event}: {primary.output()}"
        )
        check(
            not any(machine.command("query-status")["running"] for machine in (primary, secondary)),
            "a guest runs",
        )
        page.say(primary, "primary alone")
        wait_until_alone(primary)
        check(holds(primary, "22", "0"), "the primary's data is not there")
        primary.kill()
        page.say(secondary, "secondary alone", slice(1, None))
        wait_until_alone(secondary)
        check(holds(secondary, "11", "0"), "the secondary is not as at the last checkpoint")


cases(
    "replication/documents",
    [
        (f"{function.__name__} with a replication node on the primary", function, True)
        for function in (
            documented_colo_goes_on_with_the_primary_and_a_new_secondary,
            documented_commands_work_on_both_sides,
            documented_commands_go_on_with_the_primary_beside_a_silent_secondary,
            checkpoints_continue_after_a_stall_of_the_secondary,
            colo_ends_when_the_secondary_has_missed_a_write,
        )
    ],
)
