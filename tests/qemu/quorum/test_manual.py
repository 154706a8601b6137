# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands of docs/quorum.md, as they stand there, with servers on 127.0.0.N in the place of 10.0.0.N."""

import json
import os
import shlex
import socket
import subprocess
from xml.etree import ElementTree

from lib import manual
from lib.harness import check, check_equal, test, wait_for
from lib.qmp import Machine
from lib.quorum_tool import HEADER, content, tool
from lib.replication import free_port

SIZE = 2 << 20
OLD = b"o" * SIZE
NEW = b"n" * 4096 + OLD[4096:]
# The monitor's commands, which scripts use instead of `qemu-block-rs quorum`.
STATUS = """
{"execute": "qom-get", "arguments": {"path": "/quorum/q", "property": "children"}}
"""
ADD_MEMBER = """
{"execute": "blockdev-add", "arguments": {"driver": "nbd", "node-name": "d", "discard": "unmap",
  "export": "vm1", "server": {"type": "inet", "host": "10.0.0.4", "port": "10809"}}}
{"execute": "qom-set", "arguments": {"path": "/quorum/q", "property": "resync", "value": "new:d"}}
{"execute": "x-blockdev-change", "arguments": {"parent": "q", "node": "d"}}
"""
REMOVE_MEMBER = """
{"execute": "x-blockdev-change", "arguments": {"parent": "q", "child": "children.1"}}
{"execute": "qom-set", "arguments": {"path": "/quorum/q", "property": "resync", "value": "lost:UUID"}}
"""
SCRUB = """
{"execute": "qom-set", "arguments": {"path": "/quorum/q", "property": "scrub", "value": "repair"}}
{"execute": "qom-get", "arguments": {"path": "/quorum/q", "property": "scrub"}}
"""
OVERWRITE = """
{"execute": "qom-set", "arguments": {"path": "/quorum/q", "property": "resync", "value": "b"}}
"""


class Reader:
    """Somebody who has followed the manual up to the VM's start. Use as a context."""

    def __init__(self, t):
        self.t, self.port, self.servers, self.vm = t, free_port(), {}, None
        # What the reader types instead of the manual's words, in this order.
        self.replacements = {
            # tests/packages/mirror.py has the served set.
            "--name vm1 ": "",
            " vm1\n": " nbd://10.0.0.1/vm1 nbd://10.0.0.2/vm1 nbd://10.0.0.3/vm1\n",
            "10.0.0.": "127.0.0.",
            "/vm1 ": f":{self.port}/vm1 ",
            "/vm1\n": f":{self.port}/vm1\n",
            "10809": str(self.port),
            "/var/lib/libvirt/images/": "",
        }

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for number in list(self.servers):
            self.kill_server(number)
        if self.vm:
            self.vm.kill()

    def set_up(self):
        for number in (1, 2, 3):
            self.start_server(number)
        with open(self.t.path("old"), "wb") as file:
            file.write(OLD)
        self.t.img("convert", "-f", "raw", "-O", "qcow2", "old", "vm1.qcow2")
        self.run_tool(manual.block("quorum-create"))

    def adapted(self, block):
        for old, new in self.replacements.items():
            block = block.replace(old, new)
        return block

    def start_server(self, number):
        with open(self.t.path(f"member{number}"), "ab") as file:
            file.truncate(HEADER + 2 * SIZE)
        line = self.adapted(manual.block("quorum-server")).split("ExecStart=")[1].split("\n")[0]
        words = (
            line.replace("127.0.0.1", f"127.0.0.{number}")
            .replace("/srv/vm1.member", f"member{number}")
            .split()
        )
        self.servers[number] = self.t.cell.start(*words, cwd=self.t.work, stderr=subprocess.DEVNULL)

        def is_listening():
            with socket.socket() as probe:
                return probe.connect_ex((f"127.0.0.{number}", self.port)) == 0

        wait_for(is_listening, 60, "qemu-nbd")

    def kill_server(self, number):
        self.servers[number].kill()
        self.servers.pop(number).wait()

    def run_tool(self, block, *more):
        tool(self.t, *shlex.split(self.adapted(block))[2:], *more)

    def start_vm(self):
        domain = ElementTree.fromstring(self.adapted(manual.block("quorum-domain")))
        words = [word.get("value") for word in domain.findall(".//{*}arg")]
        # Only the distribution's emulator is sure to have the machine and its firmware.
        machine = ["-M", "q35", "-S", "-global", "virtio-blk-device.share-rw=on"]
        self.vm = Machine(self.t.cell, self.t.work, *(machine + words if self.t.cell.suite else words[:2]))
        # The session begins with the first request of a VM that runs.
        self.vm.command("cont")
        self.vm.io("q", "flush")
        self.vm.command("stop")

    def write(self):
        """Writes through the monitor, which shares the disk with the paused guest."""
        for command in ("write -P 0x6e 0 4k", "flush"):
            said = self.vm.io("q", command)
            check("write failed" not in said and "Error" not in said, said)

    def run_commands(self, block):
        """Sends the commands of a block to the monitor; the last result."""
        text = self.adapted(block).strip()
        while text:
            command, end = json.JSONDecoder().raw_decode(text)
            result, text = self.vm.raw(command["execute"], command["arguments"]), text[end:].strip()
        return result

    def children(self):
        return self.run_commands(STATUS)

    def wait_for_states(self, **wanted):
        def states():
            return {child["node-name"]: child["state"] for child in self.children()}

        wait_for(lambda: wanted.items() <= states().items(), 60, f"the states {wanted}")
        return states()

    def check_members(self, numbers, data):
        check(
            all(content(self.t, f"member{number}")[HEADER : HEADER + SIZE] == data for number in numbers),
            "a member has other data",
        )


@test(core=True)
def vm_survives_the_loss_of_a_disk_its_replacement_and_a_power_cut(t):
    with Reader(t) as reader:
        reader.set_up()
        reader.start_vm()
        reader.wait_for_states(a="in-sync", b="in-sync", c="in-sync")
        reader.kill_server(2)
        reader.write()
        reader.start_server(4)
        old = reader.children()[1]["member"]
        reader.replacements["lost:UUID"] = f"lost:{old}"
        reader.run_commands(ADD_MEMBER)
        reader.run_commands(REMOVE_MEMBER)
        check_equal(reader.wait_for_states(d="in-sync"), dict.fromkeys("acd", "in-sync"))
        wait_for(lambda: "is whole again" in reader.vm.output(), 60, "the line in the log")
        reader.vm.io("q", "write -P 0x6e 0 4k")
        reader.vm.kill()
        for number in (1, 3, 4):
            reader.kill_server(number)
            reader.start_server(number)
        reader.replacements["127.0.0.2"] = "127.0.0.4"
        reader.start_vm()
        reader.wait_for_states(a="in-sync", b="in-sync", c="in-sync")
        reader.check_members((1, 3, 4), NEW)
        check(reader.vm.quit() == 0, reader.vm.output())
        os.unlink(t.path("vm1.qcow2"))
        reader.run_tool(manual.block("quorum-export"))
        t.img("convert", "-f", "qcow2", "-O", "raw", "vm1.qcow2", "exported")
        check(content(t, "exported") == NEW, "the export")


@test()
def server_that_was_down_at_the_start_is_taken_back(t):
    with Reader(t) as reader:
        reader.set_up()
        reader.kill_server(2)
        reader.start_vm()
        reader.write()
        reader.start_server(2)
        reader.wait_for_states(a="in-sync", b="in-sync", c="in-sync")
        reader.check_members((1, 2, 3), NEW)


@test()
def empty_disk_that_the_vm_has_started_with_becomes_the_member(t):
    with Reader(t) as reader:
        reader.set_up()
        reader.kill_server(2)
        os.unlink(t.path("member2"))
        reader.start_server(2)
        reader.start_vm()
        reader.wait_for_states(b="foreign")
        (old,) = [child["member"] for child in reader.children() if child["state"] == "missing"]
        for value in ("new:b", f"lost:{old}"):
            reader.vm.raw("qom-set", {"path": "/quorum/q", "property": "resync", "value": value})
        check_equal(reader.wait_for_states(b="in-sync"), dict.fromkeys("abc", "in-sync"))
        reader.check_members((1, 2, 3), OLD)


@test()
def member_is_replaced_while_the_vm_is_shut_down(t):
    with Reader(t) as reader:
        reader.set_up()
        reader.kill_server(2)
        reader.start_server(4)
        reader.run_tool(manual.block("quorum-replace-offline"))
        reader.check_members((1, 3, 4), OLD)


@test()
def stopped_set_is_enlarged(t):
    with Reader(t) as reader:
        reader.set_up()
        reader.replacements["30G"] = str(2 * SIZE)
        reader.run_tool(manual.block("quorum-resize"))
        reader.start_vm()
        check("read 512/512" in reader.vm.io("q", f"read -P 0 {2 * SIZE - 512} 512"), reader.vm.output())
        reader.check_members((1, 2, 3), OLD)


@test()
def member_is_scrubbed_overwritten_resized_and_chosen(t):
    with Reader(t) as reader:
        reader.set_up()
        with open(t.path("member3"), "r+b") as file:
            file.seek(HEADER + SIZE - 1)
            file.write(b"x")
        reader.start_vm()
        reader.run_commands(SCRUB)
        wait_for(lambda: "512 bytes differ, 512 were repaired" in reader.vm.output(), 60, "the scrub")
        reader.run_commands(OVERWRITE)
        wait_for(
            lambda: reader.children()[1]["copied-bytes"] >= SIZE,
            60,
            "the resync",
        )
        reader.wait_for_states(a="in-sync", b="in-sync", c="in-sync")
        reader.vm.command("block_resize", node_name="q", size=2 * SIZE)
        check(reader.vm.quit() == 0, reader.vm.output())
        reader.run_tool(manual.block("quorum-choose"), "--force")
        reader.start_vm()
        reader.wait_for_states(a="in-sync", b="in-sync", c="in-sync")
        reader.check_members((1, 2, 3), OLD)
