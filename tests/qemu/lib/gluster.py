# SPDX-License-Identifier: GPL-2.0-or-later
"""The private Gluster that the tests use: volumes, bricks and daemons, through scripts/servers/gluster.sh."""

import collections
import contextlib
import os
import re
import subprocess
import threading

from .cell import TOP, spawn
from .harness import Environment, Skip, check_server

SCRIPT = os.path.join(TOP, "scripts", "servers", "gluster.sh")


@contextlib.contextmanager
def slow_calls(pid, calls, milliseconds):
    """These system calls of a brick return late. `calls`: their names, with commas."""
    delay = "-e", f"trace={calls}", "-e", f"inject={calls}:delay_exit={milliseconds * 1000}"
    with spawn(["strace", "-f", "-o", os.devnull, *delay, "-p", str(pid)], stderr=subprocess.PIPE) as strace:
        try:
            if b"attached" not in (line := strace.stderr.readline()):
                raise Skip(f"a brick can't be traced: {line.decode().strip()}")
            yield
        finally:
            strace.terminate()


class Gluster:
    """One instance of gluster.sh. `variables` are added to the environment of the script."""

    def __init__(self, name, suite, variables=()):
        self.name, self.suite = name, suite
        self._env = {**os.environ, "QBR_GLUSTER": name, "QBR_GLUSTER_SUITE": suite, **dict(variables)}
        self._lock = threading.Lock()
        self._bricks = {}
        self.missing = None

    def _call(self, *args, timeout=180):
        done = subprocess.run(
            [SCRIPT, *args],
            env=self._env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            timeout=timeout,
            check=False,
            start_new_session=True,
        )
        check_server(done, "gluster.sh", *args, fault=Environment)
        return done.stdout.decode()

    def start(self, is_prepared=False):
        """Starts without the volumes of a run that was killed, or had --keep. `is_prepared`: the caller has
        destroyed the instance, and then mounted its bricks."""
        if not is_prepared:
            self.destroy()
        self._call("start", timeout=900)
        lines = self._call("env", "plain").splitlines()
        values = dict(line.removeprefix("export ").split("=", 1) for line in lines)
        self.host, self.port = values["GLUSTER_HOST"], int(values["GLUSTER_PORT"])
        self.socket = values["GLUSTER_SOCKET"]

    def stop(self):
        self._call("stop")

    def destroy(self):
        self._call("destroy")

    def volume(self, name, kind):
        with self._lock:
            self._call("volume", name, kind)

    def delete_volume(self, name):
        with self._lock:
            self._call("volume-delete", name)

    def volume_set(self, name, key, value):
        with self._lock:
            self._call("volume-set", name, key, value)

    def cli(self, *args):
        return self._call("cli", *args)

    def bricks(self, volume):
        if volume not in self._bricks:
            self._bricks[volume] = self._call("bricks", volume).split()
        return self._bricks[volume]

    def brick_pids(self, volume):
        return [int(pid) for pid in self._call("brick-pids", volume).split() if pid != "-"]

    def kill_brick(self, volume, index):
        self._call("kill-brick", volume, str(index))

    def restart_bricks(self, volume):
        self._call("restart-bricks", volume)

    def is_healed(self, volume):
        """The bricks are all there and have the same data."""
        found = self.cli("volume", "heal", volume, "info")
        counts = [
            line.split(":")[1].strip() for line in found.splitlines() if line.startswith("Number of entries")
        ]
        return len(counts) == len(self.bricks(volume)) and all(count == "0" for count in counts)

    def operations(self, volume):
        """The operations at all bricks since `volume profile VOLUME start`, by kind."""
        profile = self.cli("volume", "profile", volume, "info", "cumulative", "--xml")
        counts = collections.Counter()
        for name, hits in re.findall(r"<name>(\w+)</name>\s*<hits>(\d+)", profile):
            counts[name.lower()] += int(hits)
        # No client sends it.
        del counts["forget"]
        return counts

    def stop_glusterd(self):
        self._call("stop-glusterd")

    def start_glusterd(self):
        self._call("start-glusterd")

    def url(self, volume, path):
        return f"gluster://{self.host}:{self.port}/{volume}/{path}"

    def server(self):
        return {"type": "inet", "host": self.host, "port": str(self.port)}

    def node(self, volume, path, name="g", **more):
        """Arguments of blockdev-add."""
        return {
            "driver": "gluster",
            "node-name": name,
            "volume": volume,
            "path": path,
            "server": [self.server()],
            **more,
        }

    def on_brick(self, volume, path, index=0):
        """The file on a brick, where its size and existence can be seen past any client."""
        return os.path.join(self.bricks(volume)[index], path)

    def descriptors(self, volume, path, index=0):
        """How often a brick has the file open. All bricks have to run."""
        file, count = os.stat(self.on_brick(volume, path, index)), 0
        for link in os.scandir(f"/proc/{self.brick_pids(volume)[index]}/fd"):
            with contextlib.suppress(FileNotFoundError):
                count += os.path.samestat(link.stat(), file)
        return count
