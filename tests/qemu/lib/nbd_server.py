# SPDX-License-Identifier: GPL-2.0-or-later
"""A qemu-nbd server that can be stopped, killed and started again."""

import signal
import socket
import subprocess

from .harness import wait_for
from .quorum import raw_files
from .replication import free_port


class Server:
    """A qemu-nbd with an image that begins with `content`; use as a context.

    With a qcow2 image kill() loses the clusters that were allocated since the last flush, as a host that loses power does.
    """

    def __init__(self, t, name, size, content=b"", discard="unmap", image_format="raw"):
        self._t, self._name, self._discard, self._port, self._format = t, name, discard, free_port(), image_format
        self.path, = raw_files(t, 1, size, name)
        with open(self.path, "r+b") as file:
            file.write(content)
        if image_format != "raw":
            raw, self.path = self.path, f"{self.path}.{image_format}"
            t.img("convert", "-f", "raw", "-O", image_format, raw, self.path)
        self.start()

    def start(self):
        self._process = self._t.cell.start("qemu-nbd", "-f", self._format, "-t", "-b", "127.0.0.1", "-p", str(self._port),
                                           f"--discard={self._discard}", self.path, cwd=self._t.work, stderr=subprocess.DEVNULL)
        wait_for(self._is_listening, 60, "qemu-nbd")

    def _is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0

    def kill(self):
        self._process.kill()
        self._process.wait()

    def stop(self):
        """It answers nothing until go_on(), and keeps its connection."""
        self._process.send_signal(signal.SIGSTOP)

    def go_on(self):
        self._process.send_signal(signal.SIGCONT)

    def content(self):
        """The data in the image. Of a qcow2 image that is what was flushed."""
        path = self.path
        if self._format != "raw":
            path = f"{self.path}.raw"
            self._t.img("convert", "-U", "-f", self._format, "-O", "raw", self.path, path)
        with open(path, "rb") as file:
            return file.read()

    def node(self):
        return {"driver": "nbd", "node-name": self._name, "discard": "unmap",
                "server": {"type": "inet", "host": "127.0.0.1", "port": str(self._port)}}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()
