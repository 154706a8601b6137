# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-storage-daemon, an emulator without a machine, and their monitors."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import time

from .harness import Failure, Skip, check, wait_for
from .top import last_events

# The instructions HLT, and a jump back to it.
HALT = b"\xf4\xeb\xfd"


class QmpError(Exception):
    """A command was refused."""


def connect_unix(folder, name, deadline=15):
    """A connection to the socket `name` in `folder`, however long the folder's path is."""
    end = time.monotonic() + deadline
    at = os.open(folder, os.O_PATH | os.O_DIRECTORY)
    try:
        while True:
            connection = socket.socket(socket.AF_UNIX)
            try:
                connection.connect(f"/proc/self/fd/{at}/{name}")
                return connection
            except OSError:
                connection.close()
                if time.monotonic() > end:
                    raise
                time.sleep(0.01)
    finally:
        os.close(at)


@contextlib.contextmanager
def listen_unix(folder, name, deadline=15):
    """A socket `name` in `folder` to which any user can connect, however long the folder's path is."""
    with contextlib.ExitStack() as stack, socket.socket(socket.AF_UNIX) as listener:
        at = os.open(folder, os.O_PATH | os.O_DIRECTORY)
        stack.callback(os.close, at)
        listener.bind(f"/proc/self/fd/{at}/{name}")
        stack.callback(os.unlink, name, dir_fd=at)
        os.chmod(name, 0o666, dir_fd=at)
        listener.settimeout(deadline)
        listener.listen()
        yield listener


class Daemon:
    """A qemu-storage-daemon with a monitor; use as a context, which kills what is left of it."""

    _count = 0
    program = "qemu-storage-daemon"

    def __init__(self, cell, work, *args, variables=None):
        self.cell = cell
        self._start(cell, work, args, variables)
        self.command("qmp_capabilities")

    def _words(self, name):
        """Arguments that make the monitor, as a client of the socket `name`.

        If QEMU 7.2 listens, a client that connects during the start races with the monitor's setup. The
        monitor then greets twice, misreads commands, or aborts.
        """
        return "--chardev", f"socket,id=m,path={name}", "--monitor", "chardev=m"

    def _start(self, cell, work, args, variables):
        Daemon._count += 1
        self.work, self.tag = work, f"{Daemon._count}"
        name = f"qmp{self.tag}"
        self.errors = os.path.join(work, f"qsd{self.tag}.err")
        with open(self.errors, "wb") as errors, listen_unix(work, name) as listener:
            self.process = cell.start(
                self.program,
                *self._words(name),
                *args,
                cwd=work,
                variables=variables,
                stdin=subprocess.DEVNULL,
                stdout=errors,
                stderr=errors,
            )
            self.pid = self.process.pid
            try:
                self._socket, _ = listener.accept()
            except OSError as error:
                self.kill()
                raise RuntimeError(f"{self.program} did not start: {self.output()}") from error
        self._buffer = b""
        self._socket.settimeout(90)
        self.events = []
        self._receive()

    def __enter__(self):
        return self

    def __exit__(self, _, error, __):
        self.note_events(error)
        self.kill()

    def note_events(self, error):
        """Adds the last events of the nodes to the exception of a failing test, if there is one."""
        if isinstance(error, (Failure, OSError, QmpError)) and self.process.poll() is None:
            error.events = [*getattr(error, "events", ()), *last_events(self.pid)]

    def _receive(self):
        while b"\n" not in self._buffer:
            try:
                data = self._socket.recv(1 << 16)
            except ConnectionResetError:
                data = b""
            if not data:
                raise QmpError(f"the monitor is closed: {self.output()}")
            self._buffer += data
        line, self._buffer = self._buffer.split(b"\n", 1)
        return json.loads(line)

    def command(self, name, timeout=90, **arguments):
        arguments = {key.replace("_", "-"): value for key, value in arguments.items()}
        return self.raw(name, arguments, timeout)

    def raw(self, name, arguments, timeout=90):
        text = json.dumps({"execute": name, "arguments": arguments})
        if '"driver": "gluster"' in text and not self.cell.knows_gluster():
            raise Skip("the schema of this QEMU has no gluster")
        self._socket.settimeout(timeout)
        self._socket.sendall(text.encode() + b"\n")
        while True:
            message = self._receive()
            if "error" in message:
                raise QmpError(message["error"]["desc"])
            if "return" in message:
                return message["return"]
            if "event" in message:
                self.events.append(message)

    def add(self, node):
        return self.raw("blockdev-add", node)

    def remove(self, name="g"):
        return self.command("blockdev-del", node_name=name)

    def export(self, node="g", name=None, writable=True):
        """Export a node over NBD; the name of the socket."""
        name = name or node
        path = f"nbd{self.tag}-{name}"
        if not any(event == "nbd" for event in self.events):
            self.raw(
                "nbd-server-start",
                {"addr": {"type": "unix", "data": {"path": f"nbd{self.tag}"}}, "max-connections": 0},
            )
            self.events.append("nbd")
        self.raw(
            "block-export-add",
            {"type": "nbd", "id": path, "node-name": node, "name": name, "writable": writable},
        )
        return f"nbd{self.tag}"

    def take_events(self, *names):
        """The events of these names so far, as (name, data); they are forgotten here."""
        self.command("query-jobs")
        taken, left = [], []
        for event in self.events:
            (taken if isinstance(event, dict) and event["event"] in names else left).append(event)
        self.events = left
        return [(event["event"], event["data"]) for event in taken]

    def wait_event(self, name):
        """The data of the next event of this name, which may have come already; it is forgotten here."""
        while True:
            for at, event in enumerate(self.events):
                if isinstance(event, dict) and event["event"] == name:
                    del self.events[at]
                    return event["data"]
            message = self._receive()
            if "event" not in message:
                raise QmpError(f"an answer that nobody waits for: {message}")
            self.events.append(message)

    def unexport(self, node="g"):
        """Take back an export, whoever uses it."""
        name = f"nbd{self.tag}-{node}"
        self.raw("block-export-del", {"id": name, "mode": "hard"})
        while self.wait_event("BLOCK_EXPORT_DELETED")["id"] != name:
            pass

    def job(self, name, arguments, timeout=60):
        """Run a job to its end; the error text, or None."""
        self.raw(name, {"job-id": "j", **arguments})
        end = time.monotonic() + timeout
        while True:
            (job,) = [job for job in self.command("query-jobs") if job["id"] == "j"]
            if job["status"] == "concluded":
                self.raw("job-dismiss", {"id": "j"})
                return job.get("error")
            if time.monotonic() > end:
                raise QmpError(f"the job does not end: {job}")
            time.sleep(0.005)

    def create(self, location, size, **more):
        return self.job(
            "blockdev-create", {"options": {"driver": "gluster", "location": location, "size": size, **more}}
        )

    def quit(self, timeout=30):
        """End it in the usual way; its exit status."""
        self._socket.sendall(b'{"execute":"quit"}\n')
        return self.wait(timeout)

    def wait(self, timeout=30):
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
            return None

    def kill(self):
        if self.process.poll() is None:
            os.kill(self.pid, signal.SIGKILL)
            self.process.wait()

    def output(self):
        with open(self.errors, encoding="utf-8", errors="replace") as errors:
            return errors.read()

    def threads(self):
        """The names of its threads."""
        names = []
        for task in os.listdir(f"/proc/{self.pid}/task"):
            try:
                with open(f"/proc/{self.pid}/task/{task}/comm", encoding="utf-8") as comm:
                    names.append(comm.read().strip())
            except OSError:
                pass
        return names

    def switches(self, name):
        """How often the thread of that name has gone to sleep so far; None when there is no such thread."""
        for task in os.listdir(f"/proc/{self.pid}/task"):
            try:
                with open(f"/proc/{self.pid}/task/{task}/comm", encoding="utf-8") as comm:
                    if comm.read().strip() != name:
                        continue
                with open(f"/proc/{self.pid}/task/{task}/status", encoding="utf-8") as status:
                    return next(
                        int(line.split()[1]) for line in status if line.startswith("voluntary_ctxt_switches")
                    )
            except OSError:
                pass
        return None

    def descriptors(self):
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def memory(self, name):
        """A line of /proc/PID/status, in KiB."""
        with open(f"/proc/{self.pid}/status", encoding="utf-8") as status:
            return next(int(line.split()[1]) for line in status if line.startswith(f"{name}:"))

    def resident(self):
        """Resident memory in KiB."""
        return self.memory("VmRSS")


_qtest_by_cell = {}


def has_qtest(cell):
    """Whether the emulator has the accelerator qtest, whose clock a test can set. The distribution's lack
    it."""
    key = cell.suite or cell.folder
    if key not in _qtest_by_cell:
        _qtest_by_cell[key] = _starts_with_qtest(cell)
    return _qtest_by_cell[key]


def _starts_with_qtest(cell):
    # The clock is a module in most builds, and `-accel help` speaks of loaded modules only.
    words = ("-M", "none", "-nodefaults", "-display", "none", "-accel", "qtest", "-monitor", "stdio")
    return cell.run("qemu-system-x86_64", *words, stdin="quit\n").status == 0


def halting_firmware(path):
    """Write a firmware that halts the processor at once, should it run; its path."""
    with open(path, "wb") as firmware:
        firmware.write((bytes(0xFFF0) + HALT).ljust(65536, b"\0"))
    return path


class Machine(Daemon):
    """qemu-system-x86_64 without a machine, whose clock only goes on when it is told to.

    QEMU sends no more than one event of a kind per second, and here a second passes between any two requests.
    Without the accelerator qtest the clock is the real one, and a test that sets it is skipped.
    """

    program = "qemu-system-x86_64"

    def _words(self, name):
        accelerator = "qtest" if has_qtest(self.cell) else "tcg"
        return (
            "-M",
            "none",
            "-nodefaults",
            "-display",
            "none",
            "-accel",
            accelerator,
            "-qtest",
            f"unix:{name}-clock,server=on,wait=off",
            "-qtest-log",
            "none",
            "-chardev",
            f"socket,id=m,path={name}",
            "-qmp",
            "chardev:m",
        )

    def _start(self, cell, work, args, variables):
        super()._start(cell, work, args, variables)
        self._clock = connect_unix(work, f"qmp{self.tag}-clock")
        self._clock.settimeout(90)

    def seconds_pass(self, seconds=5):
        """Let the clock run, so that whatever event was held back is sent and none of the next ones is."""
        if not has_qtest(self.cell):
            raise Skip("this emulator has no clock that a test can set")
        self._clock.sendall(b"clock_step %d\n" % (seconds * 1000000000))
        answer = b""
        while not answer.endswith(b"\n"):
            data = self._clock.recv(4096)
            if not data:
                raise QmpError(f"the clock is gone: {self.output()}")
            answer += data

    def io(self, node, command):
        """A command of qemu-io on a node; what it prints, without the lines that QEMU logs meanwhile."""
        before = len(self.output())
        said = self.command("human-monitor-command", command_line=f'qemu-io {node} "{command}"')
        lines = self.output()[before:].splitlines(keepends=True)
        return "".join(line for line in lines if not line.startswith(f"{self.program}: ")) + said


def migrate(source, target):
    """Migrates to a Machine that was started with `-incoming defer`, and waits until the source has handed
    over."""
    address = f"unix:move{target.tag}"
    target.raw("migrate-incoming", {"uri": address})
    source.raw("migrate", {"uri": address})

    def ended():
        return source.command("query-migrate").get("status") in ("completed", "failed")

    wait_for(ended, 60, "the end of the migration")
    found = source.command("query-migrate")
    check(found["status"] == "completed", f"{found}\n{source.output()}")
    wait_for(
        lambda: source.command("query-status")["status"] == "postmigrate", 60, "what follows the migration"
    )
