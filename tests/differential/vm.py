# SPDX-License-Identifier: GPL-2.0-or-later
"""A QEMU whose guest is this test. It logs all that it does as commands of commands.sh."""

import contextlib
import json
import subprocess
import time

from content import data_of
from lib.qmp import QmpError
from lib.virtio import DISCARD, FLUSH, READ, WRITE, ZEROES, Disk, QueueGuest, Request

# How many requests a busy guest has in flight, and the most that a guest can have.
DEPTH, SLOTS = 16, 32
# A guest repeats a failed request after each of these pauses, in seconds.
RETRIES = (0.2, 1, 3)


class Failed(Exception):
    """A request, a job or a command has reported an error."""


class Refused(Failed):
    """A tool may not write to the image of the VM, and so has changed nothing."""


class Write(Request):
    def __init__(self, value, offset, length):
        super().__init__(WRITE, offset, data=data_of(value, offset, length))
        self.value = value


class Vm:
    def __init__(self, world, name, *options, side=None):
        self.side = side = side or world.next_side()
        self._world, self.name, self.nodes, self.disk, self._logged = world, name, [], None, 0
        world.log(" ".join(("boot", side, name, "-object iothread,id=io0", *options)))
        self.machine = QueueGuest(
            world.cells[side],
            str(world.path("")),
            1,
            "-pidfile",
            f"{name}.pid",
            *options,
            variables=world.storage.variables,
        )

    def qmp(self, command, arguments=None):
        self._world.log(f"qmp {self.name} {command}" + (f" '{json.dumps(arguments)}'" if arguments else ""))
        return self.machine.raw(command, arguments or {}, self._world.time_left())

    def wait(self, query, *statuses):
        """Polls the only job or the migration until it has one of these statuses. Returns the reply."""
        self._world.log(f"await {self.name} {query} '{'|'.join(statuses)}'")
        for _ in self._world.polls():
            reply = self.machine.raw(query, {}, self._world.time_left())
            reply = reply[0] if isinstance(reply, list) else reply
            if reply.get("status") in statuses:
                return reply

    def job(self, command, arguments, meanwhile=None, end="job-complete"):
        """Runs a job. `end` is the command for a job that becomes ready."""
        self.qmp(command, {"job-id": "job", **arguments})
        try:
            if meanwhile:
                meanwhile()
        finally:
            if self.wait("query-jobs", "ready", "concluded")["status"] == "ready":
                self.qmp(end, {"id" if end == "job-complete" else "device": "job"})
            error = self.wait("query-jobs", "concluded").get("error")
            self.qmp("job-dismiss", {"id": "job"})
        if error:
            raise Failed(error)

    def add(self, node):
        self.qmp("blockdev-add", node)
        self.nodes.append(node["node-name"])

    def close_unused(self, chain):
        """Removes the nodes of all other images. One that another node still needs stays."""
        for name in reversed(self.nodes[:]):
            if name.split("-")[0] not in [image.name for image in chain]:
                try:
                    self.qmp("blockdev-del", {"node-name": name})
                    self.nodes.remove(name)
                except QmpError as error:
                    if "busy" not in str(error) and "in use" not in str(error):
                        raise

    def plug(self, node, source=None):
        """Attaches the disk. The target of a migration gets the state of the device from its `source`."""
        options = {
            "write-cache": "on",
            "werror": "report",
            "rerror": "report",
            **({"iothread": "io0"} if self._world.disk["iothread"] else {}),
        }
        device = {"driver": "virtio-blk-pci", "id": "disk0", "drive": node, **options}
        self._world.log(f"qmp {self.name} device_add '{json.dumps(device)}'")
        self.machine.set_timeout(self._world.time_left())
        self.has_written = False
        if source:
            source.disk.plug_into(self.machine, drive=node)
        else:
            self.disk = Disk(self.machine, 0, node, 1, SLOTS, (), options)

    def requests(self, requests, depth=1, pause=0):
        """Sends requests that don't overlap, and checks the data of reads."""
        for delay in (*RETRIES, None):
            requests = [
                failed
                for start in range(0, len(requests), depth)
                for failed in self._batch(requests[start : start + depth], pause)
            ]
            if not requests:
                return
            message = f"the guest's {self._as_command(requests[0], '')} fails"
            if delay is None:
                raise Failed(message)
            self._world.prepare_retry(message)
            self._world.sleep(delay)

    def _as_command(self, request, prefix):
        place = f"{request.offset} {request.length}"
        if request.kind == READ:
            allowed = {
                value
                for one in self._world.content.between(request.offset, request.offset + request.length)
                for value in one.cached
            }
            return f"{prefix}read -q {f'-P {min(allowed) % 256} ' if len(allowed) == 1 else ''}{place}"
        if request.kind == WRITE:
            return f"{prefix}write -q -P {request.value % 256} {place}"
        return {
            DISCARD: f"discard -q {place}",
            ZEROES: f"{prefix}write -q -z {'-u ' * request.unmap}{place}",
            FLUSH: "flush",
        }[request.kind]

    def _batch(self, requests, pause):
        """Returns the requests that have failed."""
        world, failed = self._world, []
        commands = [self._as_command(request, "aio_" * (len(requests) > 1)) for request in requests]
        world.log(" ".join((f"guest {self.name}", *map(repr, commands))))
        world.expect(requests)
        self.machine.set_timeout(world.time_left())
        self.disk.submit(0, requests)
        for _ in world.polls():
            for request, status, data in self.disk.done(0):
                if request.kind == FLUSH:
                    world.content = world.content.uncached() if status else world.content.flushed()
                if status:
                    failed.append(request)
                    world.outcome.failed_requests += 1
                elif request.kind == READ:
                    world.check_read("guest", world.content, request.offset, data)
                elif request.kind in (WRITE, ZEROES):
                    self.has_written |= request.kind == WRITE
                    world.content = world.content.written(
                        request.offset, request.offset + request.length, world.values_of(request)
                    )
            if not self.disk.in_flight():
                time.sleep(pause)
                return failed
            if self.machine.process.poll() is not None:
                raise Failed("QEMU has exited")

    def cont(self):
        self.qmp("cont")

    def has_exited(self, is_suspect):
        """A process that is exiting closes its monitor a moment before it ends."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.machine.process.wait(0.3 if is_suspect else 0)
        return self.machine.process.returncode is not None

    def new_messages(self):
        """The first lines that QEMU has logged since the last call, without those of libgfapi."""
        lines = [line for line in self.machine.output().splitlines() if line.startswith(("qemu", "qcow2"))]
        new, self._logged = lines[self._logged :], len(lines)
        return new[:8]

    def kill(self):
        if self.machine.process.poll() is None:
            self._world.log(f"crash {self.name}")
        self.machine.kill()
        self.machine.unmap()
        self._world.path(f"{self.name}.pid").unlink(missing_ok=True)
