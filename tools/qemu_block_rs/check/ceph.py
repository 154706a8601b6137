# SPDX-License-Identifier: GPL-2.0-or-later
"""What `check` asks Ceph's own libraries: the images of a pool, their properties, and the user's permission
to blocklist.

librbd opens images read-only, which takes neither a watch nor a lock. It runs in a child process, as a
damaged header can abort it. Root imports this module too, so only a process that uses the libraries loads
them.
"""

import concurrent.futures
import contextlib
import errno
import functools
import importlib
import importlib.util
import json
import multiprocessing
import os
import signal
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, TypeVar

from ..privileges import Failure, end_with_parent
from .disks import Client

Result = TypeVar("Result")
# The modules of Ceph, after _load().
rados: Any = None
rbd: Any = None

FEATURES = ("exclusive_lock", "object_map", "fast_diff", "journaling", "migrating")
LEVELS = ("client", "pool", "image")
# Settings that librbd lists for neither a pool nor an image.
CLIENT_ONLY = ("rados_osd_op_timeout", "rbd_default_format")
TIMEOUTS = ("rados_osd_op_timeout", "rados_mon_op_timeout")
# A check must not write to the log files of VMs, or take their admin socket.
QUIET = {"admin_socket": "", "log_file": ""}
UNPARSABLE = (
    "Ceph can't parse it. Likely causes: no newline after the last line, a byte order mark, text that is not "
    "UTF-8, or a line without '='"
)
# `profile rbd` allows addresses of this form. The monitor checks the permission first, and then finds that
# this is no address.
NO_ADDRESS = "qemu-block-rs-check/0"


class Setting(NamedTuple):
    """`level`: one of LEVELS."""

    value: str
    level: str


class Properties(NamedTuple):
    """What librbd says of an image."""

    # Names as in FEATURES.
    features: set[str]
    is_clone: bool
    # The names of the user snapshots, the oldest first.
    snapshots: list[str]
    has_mirror_snapshots: bool
    has_user_lock: bool
    # How many clients watch it, including the check's own node.
    clients: int
    settings: dict[str, Setting]


def check_libraries() -> None:
    """Raises Failure if they are missing."""
    if not all(map(importlib.util.find_spec, ("rados", "rbd"))):
        raise Failure("check needs the packages python3-rados and python3-rbd")


def _load() -> None:
    global rados, rbd
    rados, rbd = map(importlib.import_module, ("rados", "rbd"))


def file_settings(conf: str, user: str) -> dict[str, str]:
    """Where a configuration has the key of a user, and where this Ceph has its plugins by default. Doesn't
    connect. Raises Failure."""
    _load()
    try:
        cluster = rados.Rados(rados_id=user)
        plugins = cluster.conf_get("plugin_dir")
        cluster.conf_read_file(conf)
        return {
            "usual_plugin_dir": plugins,
            **{name: cluster.conf_get(name) or "" for name in ("key", "keyfile", "keyring")},
        }
    except rados.Error as error:
        raise Failure(UNPARSABLE if reason(error) == os.strerror(errno.EINVAL) else reason(error)) from None


class Connection:
    """A connection of librados. Only the child process has one."""

    def __init__(self, client: Client, timeout: int) -> None:
        settings = {**QUIET, "client_mount_timeout": str(timeout)}
        if client.monitors:
            settings["mon_host"] = ",".join(
                (f"[{host}]" if ":" in host and "[" not in host else host)
                + ("" if port == "0" else f":{port}")
                for host, port in client.monitors
            )
        if client.key:
            settings["key"] = client.key
        self._cluster = rados.Rados(rados_id=client.user)
        self._cluster.conf_read_file(client.conf)
        for name, value in settings.items():
            self._cluster.conf_set(name, value)
        self._cluster.connect()
        self._settings = {name: Setting(self._cluster.conf_get(name) or "", "client") for name in CLIENT_ONLY}
        for name in TIMEOUTS:
            self._cluster.conf_set(name, str(timeout))

    def _pool(self, pool: str, namespace: str) -> Any:
        context = self._cluster.open_ioctx(pool)
        context.set_namespace(namespace)
        return context

    @functools.cache
    def _pool_settings(self, pool: str) -> dict[str, Setting]:
        """Unlike an image's settings, these include those for new images."""
        with self._pool(pool, "") as context:
            return settings_of(rbd.RBD().config_list(context))

    def may_blocklist(self) -> bool:
        command = {"prefix": "osd blocklist", "blocklistop": "add", "addr": NO_ADDRESS}
        code, _, text = self._cluster.mon_command(json.dumps(command), b"")
        if -code in (errno.EACCES, errno.EPERM):
            return False
        if NO_ADDRESS not in text:
            raise Failure(
                f"the monitor doesn't say whether the user may blocklist: {text or os.strerror(-code)}"
            )
        return True

    def namespaces(self, pool: str) -> list[str]:
        with self._pool(pool, "") as context:
            return sorted(rbd.RBD().namespace_list(context))

    def images(self, pool: str, namespace: str) -> list[str]:
        with self._pool(pool, namespace) as context:
            names = sorted(rbd.RBD().list(context))
        if namespace and not names:
            # A misspelt namespace looks empty. A user that is restricted to a namespace can't find that out.
            with contextlib.suppress(rbd.PermissionError):
                if namespace not in self.namespaces(pool):
                    raise Failure("there is no such namespace")
        return names

    def properties(self, pool: str, namespace: str, name: str) -> Properties:
        with self._pool(pool, namespace) as context, rbd.Image(context, name, read_only=True) as image:
            bits, snapshots, lock = image.features(), list(image.list_snaps()), image.list_lockers()
            try:
                is_clone = bool(image.parent_id())
            except rbd.ImageNotFound:
                is_clone = False
            return Properties(
                features={name for name in FEATURES if bits & getattr(rbd, f"RBD_FEATURE_{name.upper()}")},
                is_clone=is_clone,
                snapshots=[
                    entry["name"]
                    for entry in snapshots
                    if entry["namespace"] == rbd.RBD_SNAP_NAMESPACE_TYPE_USER
                ],
                has_mirror_snapshots=any(
                    entry["namespace"] == rbd.RBD_SNAP_NAMESPACE_TYPE_MIRROR for entry in snapshots
                ),
                has_user_lock=bool(lock) and lock["tag"] != "internal",
                clients=len({watcher["id"] for watcher in image.watchers_list()}),
                settings=self._settings | self._pool_settings(pool) | settings_of(image.config_list()),
            )


def settings_of(entries: Iterable[dict[str, Any]]) -> dict[str, Setting]:
    return {entry["name"]: Setting(entry["value"], LEVELS[entry["source"]]) for entry in entries}


def reason(error: Exception) -> str:
    return os.strerror(abs(code)) if (code := getattr(error, "errno", None)) else str(error)


# In the child process.
_connections: dict[Client, Connection] = {}


def _begin() -> None:
    end_with_parent(signal.SIGKILL)
    _load()


def _call(client: Client, timeout: int, method: Callable[..., Result], arguments: tuple[str, ...]) -> Result:
    try:
        if client not in _connections:
            _connections[client] = Connection(client, timeout)
        return method(_connections[client], *arguments)
    except (rados.Error, rbd.Error, UnicodeError) as error:
        raise Failure(reason(error)) from None


class Ceph:
    """The child process."""

    def __init__(self, timeout: int) -> None:
        self._timeout = timeout
        self._child: concurrent.futures.ProcessPoolExecutor | None = None

    def ask(self, client: Client, method: Callable[..., Result], *arguments: str) -> Result:
        """The result of a method of Connection. Raises Failure."""
        self._child = self._child or concurrent.futures.ProcessPoolExecutor(
            1, multiprocessing.get_context("fork"), _begin
        )
        try:
            return self._child.submit(_call, client, self._timeout, method, arguments).result()
        except concurrent.futures.BrokenExecutor:
            self._child = None
            raise Failure("librbd has crashed") from None

    def close(self) -> None:
        """The child has nothing to clean up, and may be waiting for the cluster."""
        for child in multiprocessing.active_children():
            child.kill()
        if self._child:
            self._child.shutdown()
