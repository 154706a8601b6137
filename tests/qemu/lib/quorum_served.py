# SPDX-License-Identifier: GPL-2.0-or-later
"""A served set with the real daemon, but without systemd."""

import contextlib
import json
import os
import pathlib
import re
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor

from .cell import TOP
from .harness import Skip, check, check_equal, wait_for
from .nbd import Client
from .nbd_server import Server
from .qmp import Daemon
from .quorum import is_self
from .quorum_tool import HEADER, is_open_to_others

SIZE = 8 << 20
# The command with the directories of one host. The test starts the daemon in systemd's place.
COMMAND = """
import os, pathlib, sys, time
sys.path.insert(0, sys.argv.pop(1))
from qemu_block_rs import command, installation
from qemu_block_rs.quorum import served
host = sys.argv.pop(1)
installation.SETS, installation.SET_SOCKETS, served.MACHINE_ID = f"{host}/etc", host, f"{host}/machine-id"
def systemctl(verb, name):
    if verb == "start":
        pathlib.Path(host, "wanted").touch()
        while not installation.is_served(name):
            time.sleep(0.02)
served.systemctl = systemctl
served.is_stopped = lambda name: not any(pathlib.Path(host, name).iterdir())
sys.exit(command.main())
"""


class Host:
    """A host that serves the set "vm"."""

    def __init__(self, t, stack):
        t.needs_native_qemu("the tool can't start QEMU's binaries")
        if is_self() or not t.cell.suite or os.geteuid() or not is_open_to_others(t):
            raise Skip("the daemon needs root, and a user who can run the installed QEMU with our driver")
        self.t, self.daemon = t, None
        # The paths of sockets have to be short, and the same inside and outside of the tree.
        self.top = pathlib.Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="qbr-", dir="/dev/shm"))
        )
        self.top.chmod(0o755)
        (self.top / "vm").mkdir()
        (self.top / "machine-id").write_text(os.urandom(16).hex())
        self.definition, self.log = self.top / "etc/vm.conf", self.top / "log"
        stack.callback(self.stop, signal.SIGKILL)

    def _words(self, *words):
        return "python3", "-B", "-c", COMMAND, os.path.join(TOP, "tools"), str(self.top), "quorum", *words

    def spawn(self, *words, **popen):
        return self.t.cell.start(*self._words(*words), cwd=self.t.work, **popen)

    def run(self, *words, status=0):
        done = self.t.cell.run(*self._words(*words), cwd=self.t.work, timeout=180)
        check(done.status == status and "Traceback" not in done.err, f"{done}\n{self.messages()}")
        return done

    def messages(self):
        return self.log.read_text() if self.log.exists() else ""

    def start(self):
        """Returns whether the daemon serves the set."""
        with self.log.open("a") as log:
            self.daemon = self.spawn("daemon", "vm", stderr=log)
        ready = self.top / "vm/ready"
        wait_for(lambda: ready.exists() or self.daemon.poll() is not None, 120, "the daemon's start")
        return ready.exists()

    def stop(self, number=signal.SIGTERM):
        if self.daemon:
            self.daemon.send_signal(number)
            self.daemon.wait()
        for path in (self.top / "vm").iterdir():
            path.unlink()

    def serve(self, *words):
        """Runs a command that starts the unit."""
        wanted = self.top / "wanted"
        with ThreadPoolExecutor() as threads:
            command = threads.submit(self.run, *words)
            wait_for(lambda: wanted.exists() or command.done(), 180, "the command")
            if wanted.exists():
                wanted.unlink()
                check(self.start(), self.messages())
            return command.result()

    def states(self, status=None):
        done = self.t.cell.run(*self._words("status", "--json"), cwd=self.t.work)
        check(status in (None, done.status), done)
        (found,) = json.loads(done.out)["sets"]
        return {member["address"]: member["state"] for member in found.get("members", ())}

    def wait_until_healthy(self, *servers):
        wanted = {server.uri(): "in-sync" for server in servers}
        wait_for(lambda: self.states() == wanted, 120, f"{wanted}\n{self.messages()}", 0.5)
        listed = [
            line[9:] for line in self.definition.read_text().splitlines() if line.startswith("member = ")
        ]
        check_equal(sorted(listed), sorted(wanted))

    def disk(self):
        """QEMU's NBD client, as the printed <disk> sets it up."""
        server = {"type": "unix", "path": str(self.top / "vm/nbd.sock")}
        return {"driver": "nbd", "node-name": "g", "server": server, "export": "vm", "reconnect-delay": 60}

    def vm(self):
        return Daemon(self.t.stock, self.t.work)

    @contextlib.contextmanager
    def guest(self, vm=None):
        vm = vm or self.vm()
        with vm:
            vm.add(self.disk())
            with Client(self.t.work, vm.export("g")) as guest:
                yield guest

    def check_holder(self, pid):
        """Another program is refused for that process, or with None gets the set."""
        address = f"nbd+unix:///vm?socket={self.top}/vm/nbd.sock"
        done = self.t.cell.run(
            "qemu-io", "-f", "raw", "-c", "read 0 512", address, cwd=self.t.work, timeout=60
        )
        check(
            re.search(rf"the set vm is in use by process {pid}\b", done.err) if pid else not done.status, done
        )
        return done.err

    def restart(self, number=signal.SIGTERM):
        self.stop(number)
        check(self.start(), self.messages())


@contextlib.contextmanager
def served(t, count=3, spares=0, size=SIZE, **more):
    """A Host, and the Servers of its members and of some empty disks."""
    with contextlib.ExitStack() as stack:
        host = Host(t, stack)
        servers = [
            stack.enter_context(Server(t, name, HEADER + size, **more)) for name in "abcde"[: count + spares]
        ]
        uris = [server.uri() for server in servers[:count]]
        done = host.serve("create", "--name", "vm", "--user", "nobody", "--size", str(size), *uris)
        check(f"socket='{host.top}/vm/nbd.sock'" in done.out, done)
        yield host, *servers
