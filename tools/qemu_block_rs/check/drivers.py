# SPDX-License-Identifier: GPL-2.0-or-later
"""What `check` asks the real rbd drivers, in storage daemons of its own: whether an image opens, with which
warnings, and its bytes.

Our driver acquires the lock at the first request, and changes nothing before. So a writable node that gets no
request shows what a VM would meet. QEMU's own driver may read while it opens an image, and that can take the
lock: it only ever gets snapshots.
"""

import contextlib
import itertools
import os
import re
import subprocess
import tempfile
import time
from typing import Any, NamedTuple

from .. import installation, processes
from ..images import CommandError, Options, Qemu, explain, image_options, running
from ..privileges import Failure
from .ceph import QUIET, TIMEOUTS
from .disks import Client, Disk

WARNING = re.compile(r"(?m)^(?:qemu-storage-daemon: )?warning: rbd(?: image '.*?')?: (.*)$")
MODULE = "block-rbd.so"


class Node(NamedTuple):
    """`warnings`: without the name of the image. `size`: in bytes."""

    name: str
    warnings: list[str]
    size: int
    is_encrypted: bool


class Module(NamedTuple):
    """The descriptor lets a user load the module who may not enter its directory."""

    path: str
    descriptor: int


class TooSlow(Failure):
    """A comparison was given up. Its requests may still be waiting."""


def opened(path: str) -> Module:
    return Module(os.path.realpath(path), os.open(path, os.O_RDONLY))


def our_module(directory: str | None) -> Module:
    """Our Module: in `directory`, or else the package's for the installed QEMU, whether or not that is
    selected."""
    path = (
        os.path.join(directory, MODULE)
        if directory
        else installation.module_for(installation.installed_stamp(), "rbd")
    )
    if not path:
        raise Failure(
            "there is no rbd module of qemu-block-rs for the installed QEMU; see 'qemu-block-rs status'"
        )
    if not installation.binary_at(path).is_ours:
        raise Failure(f"{path} is no module of qemu-block-rs")
    return opened(path)


def qemus_module() -> Module:
    """QEMU's own Module, whether or not that is selected."""
    for name in (f"{MODULE}.distrib", MODULE):
        path = os.path.join(installation.QEMU_MODULES, name)
        if (binary := installation.binary_at(path)).stamp and not binary.is_ours:
            return opened(path)
    raise Failure("--compare needs QEMU's own rbd module, of the package qemu-block-extra")


class Driver:
    """A storage daemon with one Module. `settings` are Ceph's, and win over its configuration."""

    def __init__(self, module: Module, timeout: int, **settings: str) -> None:
        self._module = module
        self._settings = {
            **QUIET,
            **dict.fromkeys((*TIMEOUTS, "client_mount_timeout"), str(timeout)),
            **settings,
        }
        self._stack, self._numbers = contextlib.ExitStack(), itertools.count()
        try:
            self._start()
        except BaseException:
            self.close()
            raise

    def _start(self) -> None:
        directory = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="qemu-block-rs-"))
        os.symlink(f"/proc/self/fd/{self._module.descriptor}", os.path.join(directory, MODULE))
        log = self._stack.enter_context(open(os.path.join(directory, "log"), "ab"))
        self._log = self._stack.enter_context(open(log.name, encoding="utf-8", errors="replace"))
        self._socket = {"type": "unix", "path": os.path.join(directory, "nbd")}
        self._secrets: dict[Client, str | None] = {}
        self._last: str | None = None
        arguments = [
            os.environ.get("CEPH_ARGS", ""),
            *(f"--{name}={value}" for name, value in self._settings.items()),
        ]
        qemu = Qemu(
            QEMU_MODULE_DIR=directory, QBR_RBD_SHARE_CONNECTIONS="1", CEPH_ARGS=" ".join(arguments).strip()
        )
        server = ["--nbd-server", image_options({"addr": self._socket})]
        self._monitor = self._stack.enter_context(
            qemu.monitor(server, log, pass_fds=[self._module.descriptor])
        )
        # QEMU silently takes another module if it doesn't find this one. A node that can't be opened loads
        # the module, and touches no image.
        try:
            self._monitor.command(
                "blockdev-add",
                {
                    "driver": "rbd",
                    "node-name": "none",
                    "pool": "-",
                    "image": "-",
                    "conf": f"{directory}/none",
                },
            )
        except CommandError as error:
            pid = self._monitor.pid
            loaded = (processes.loaded_modules(pid, processes.maps_of(pid)) or {}).get("rbd")
            if not loaded or loaded.path != self._module.path[: processes.MAX_TEXT]:
                raise Failure(f"QEMU doesn't load {self._module.path}: {error}") from None

    def close(self) -> None:
        self._stack.close()

    def restart(self) -> None:
        self.close()
        self._start()

    def _command(self, name: str, arguments: Options) -> Any:
        """Raises CommandError; or Failure if the daemon has died, and then there is a new one."""
        try:
            return self._monitor.command(name, arguments)
        except CommandError:
            raise
        except Failure:
            self.restart()
            raise

    def _client_options(self, client: Client) -> Options:
        if client not in self._secrets:
            self._secrets[client] = client.key and f"key{len(self._secrets)}"
            if client.key:
                self._command(
                    "object-add",
                    {
                        "qom-type": "secret",
                        "id": self._secrets[client],
                        "format": "base64",
                        "data": client.key,
                    },
                )
        return {
            "user": client.user,
            "conf": client.conf,
            "key-secret": self._secrets[client],
            "server": [{"host": host, "port": port} for host, port in client.monitors],
        }

    def open(self, disk: Disk) -> Node:
        """Opens the disk in each of its cache modes, and returns the Node. Raises CommandError if the driver
        refuses.

        The node stays until the next one is open, which can then share its connection.
        """
        name = f"node{next(self._numbers)}"
        self._log.seek(0, os.SEEK_END)
        options: Options = {
            "driver": "rbd",
            "node-name": name,
            "pool": disk.pool,
            "namespace": disk.namespace,
            "image": disk.image,
            "snapshot": disk.snapshot,
            "read-only": not disk.is_writable,
            **self._client_options(disk.client),
        }
        first, *others = (
            {**{key: value for key, value in options.items() if value}, "cache": {"direct": direct}}
            for direct in disk.direct_modes
        )
        self._command("blockdev-add", first)
        self.release()
        self._last = name
        for other in others if disk.is_writable else ():
            self._command("blockdev-reopen", {"options": [other]})
        (image,) = (
            node["image"]
            for node in self._command("query-named-block-nodes", {"flat": True})
            if node["node-name"] == name
        )
        is_encrypted = "encryption-format" in image.get("format-specific", {}).get("data", {})
        return Node(
            name, list(dict.fromkeys(WARNING.findall(self._log.read()))), image["virtual-size"], is_encrypted
        )

    def release(self) -> None:
        """Closes the last node, which ends its watch."""
        last, self._last = self._last, None
        for export in self._command("query-block-exports", {}):
            self._command("block-export-del", {"id": export["id"], "mode": "hard"})
            # The export keeps the node until its requests have ended.
            while self._command("query-block-exports", {}):
                time.sleep(0.01)
        if last:
            self._command("blockdev-del", {"node-name": last})

    def export(self, disk: Disk) -> tuple[int, str]:
        """Opens a snapshot. Returns its size, and the --image-opts with which it is read."""
        node = self.open(disk)
        self._command("block-export-add", {"type": "nbd", "id": node.name, "node-name": node.name})
        return node.size, image_options({"driver": "nbd", "server": self._socket, "export": node.name})


def compare(first: tuple[int, str], second: tuple[int, str], seconds: int | None = None) -> str | None:
    """How two results of Driver.export() differ; None if they don't. Raises Failure, or TooSlow after so many
    `seconds`.

    An NBD server sends zeroes, without reading, where the block status reports zeroes. So a wrong status
    shows as wrong bytes, as it would in a backup. That one driver reports data where the other one knows of
    zeroes is no difference.
    """
    if first[0] != second[0]:
        return f"the size is {first[0]} bytes with qemu-block-rs, and {second[0]} with QEMU's driver"
    with running(Qemu().start("qemu-img compare", "--image-opts", first[1], second[1])) as process:
        try:
            out, error = process.communicate(timeout=seconds)
        except subprocess.TimeoutExpired:
            raise TooSlow(
                f"the image has a QoS limit, and was not read within --timeout, {seconds} s"
            ) from None
    if process.returncode not in (0, 1):
        raise Failure(explain(error, []))
    return out.strip() if process.returncode else None
