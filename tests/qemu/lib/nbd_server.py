# SPDX-License-Identifier: GPL-2.0-or-later
"""A qemu-nbd server that can be stopped, killed and started again."""

import signal
import socket
import subprocess

from .harness import wait_for
from .qmp import connect_unix
from .quorum import raw_files
from .replication import free_port

# Rules of blkdebug. A read in state 1 arms the error, and a write disarms it.
BAD_SECTOR = """
[inject-error]
event = "read_aio"
iotype = "read"
state = "1"
errno = "5"
sector = "{0}"

[set-state]
event = "write_aio"
new_state = "2"

[inject-error]
event = "write_aio"
iotype = "discard"
errno = "5"
"""


class Server:
    """A qemu-nbd with an image that begins with `content`; use as a context.

    With a qcow2 image kill() loses the clusters that were allocated since the last flush, as a host that
    loses power does. With a `cluster_size`, a write of zeroes allocates no cluster.
    """

    def __init__(
        self,
        t,
        name,
        size,
        content=b"",
        discard="unmap",
        image_format="raw",
        is_unix=False,
        cluster_size=None,
    ):
        self._socket = f"{name}.socket" if is_unix else None
        self._t, self._name, self._discard, self._port, self._format = (
            t,
            name,
            discard,
            free_port(),
            image_format,
        )
        self._options = ("--detect-zeroes=unmap",) if cluster_size else ()
        (self.path,) = raw_files(t, 1, size, name)
        with open(self.path, "r+b") as file:
            file.write(content)
        if image_format != "raw":
            raw, self.path = self.path, f"{self.path}.{image_format}"
            t.img(
                "convert",
                "-f",
                "raw",
                "-O",
                image_format,
                *(("-o", f"cluster_size={cluster_size}") if cluster_size else ()),
                raw,
                self.path,
            )
        self.start()

    def start(self, bad_sector=None, is_lasting=False):
        """With `bad_sector`, reads of that sector of a raw image fail: until something is written, unless the
        fault `is_lasting`."""
        image = ["-f", self._format, self.path]
        if bad_sector is not None:
            rules = self._t.path(f"{self._name}.rules")
            with open(rules, "w", encoding="ascii") as file:
                text = BAD_SECTOR.format(bad_sector)
                file.write(text.split("[set-state]")[0] if is_lasting else text)
            image[-1] = f"blkdebug:{rules}:{self.path}"
        address = (
            ("-k", f"/proc/self/cwd/{self._socket}")
            if self._socket
            else ("-b", "127.0.0.1", "-p", str(self._port))
        )
        self._process = self._t.cell.start(
            "qemu-nbd",
            "-t",
            "--shared=0",
            *address,
            f"--discard={self._discard}",
            *self._options,
            *image,
            cwd=self._t.work,
            stderr=subprocess.DEVNULL,
        )
        if self._socket:
            connect_unix(self._t.work, self._socket, 60).close()
        else:
            wait_for(self._is_listening, 60, "qemu-nbd")

    def _is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0

    def pid(self):
        return self._process.pid

    def kill(self):
        self._process.kill()
        self._process.wait()

    def stop(self):
        """It answers nothing until go_on(), and keeps its connection."""
        self._process.send_signal(signal.SIGSTOP)

    def go_on(self):
        self._process.send_signal(signal.SIGCONT)

    def has_unread_request(self):
        """Whether bytes wait in one of the server's TCP connections."""
        with open("/proc/net/tcp", encoding="ascii") as table:
            rows = [line.split() for line in table]
        return any(row[1].endswith(f":{self._port:04X}") and int(row[4].split(":")[1], 16) for row in rows)

    def content(self):
        """The data in the image. Of a qcow2 image that is what was flushed."""
        path = self.path
        if self._format != "raw":
            path = f"{self.path}.raw"
            self._t.img("convert", "-U", "-f", self._format, "-O", "raw", self.path, path)
        with open(path, "rb") as file:
            return file.read()

    def uri(self):
        return f"nbd://127.0.0.1:{self._port}"

    def node(self):
        inet = {"type": "inet", "host": "127.0.0.1", "port": str(self._port)}
        return {
            "driver": "nbd",
            "node-name": self._name,
            "discard": "unmap",
            "server": {"type": "unix", "path": self._socket} if self._socket else inet,
        }

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()
