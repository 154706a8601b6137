# SPDX-License-Identifier: GPL-2.0-or-later
"""What root collects for an unprivileged client of Ceph: a copy of the configuration, and the key of each
client.

A configuration names files to read, and libraries to load. So if another user controls it, root reads it and
its keyrings with the rights of that user, and Ceph's plugins come from their usual directory.
"""

import contextlib
import os
import re
import tempfile
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from . import privileges
from .check.ceph import UNPARSABLE, file_settings
from .check.disks import Client, secret_value
from .privileges import Failure

# Ceph's own list ends with a file of the working directory.
DEFAULT_FILES = "/etc/ceph/ceph.conf,~/.ceph/ceph.conf"
# How the Failure for a configuration begins that Ceph can't parse.
BAD_CONFIGURATION = "no image opens with the configuration"
CLIENT_OPTION = re.compile(r"(?<!\\):(id|conf|keyring|keyfile)=((?:\\.|[^:])*)")


class Access(NamedTuple):
    """A configuration, and the keys of its clients."""

    # None if the host has no configuration.
    path: str | None
    # With whose rights files are read.
    user: int
    text: bytes
    keys: dict[Client, str | None]
    # For CEPH_ARGS.
    arguments: list[str]


def paths_in(setting: str) -> list[str]:
    return list(filter(None, re.split(r"[;,\s]+", setting)))


def options_in(name: str) -> dict[str, str]:
    """The options in the name of an rbd image that say who connects, and with which files."""
    return {option: re.sub(r"\\(.)", r"\1", value) for option, value in CLIENT_OPTION.findall(name)}


def default_conf() -> str | None:
    """The absolute path of the configuration of a client that names none, or None."""
    paths = (
        os.path.abspath(os.path.expanduser(path))
        for path in paths_in(os.environ.get("CEPH_CONF") or DEFAULT_FILES)
    )
    return next((path for path in paths if os.path.exists(path)), None)


@contextlib.contextmanager
def copy_of(access: Access) -> Iterator[str]:
    """Yields the path of a private copy of the configuration. It keeps the file's name, from which Ceph takes
    the name of the cluster."""
    with tempfile.TemporaryDirectory(prefix="qemu-block-rs-") as directory:
        with open(os.path.join(directory, os.path.basename(access.path or "ceph.conf")), "wb") as file:
            file.write(access.text)
        yield file.name


def _settings(access: Access, user: str) -> dict[str, str]:
    """What file_settings() returns. A stranger runs librados."""
    home = os.path.expanduser("~")

    def ask() -> dict[str, str]:
        # For Ceph's variable $home.
        os.environ["HOME"] = home
        with copy_of(access) as path:
            return file_settings(path, user)

    try:
        return dict(privileges.call(ask, timeout=privileges.READ_SECONDS))
    except Failure as failure:
        what = BAD_CONFIGURATION if str(failure) == UNPARSABLE else "can't read"
        raise Failure(f"{what} {access.path}: {failure}") from None


def _key_in(keyring: bytes, user: str) -> str:
    """The key of a user in the text of a keyring, or nothing. Raises Failure.

    librados has no call for this. But a keyring has the syntax of a configuration, in which `key` is a
    setting. A stranger of its own runs librados, so no process that connects has the keys of other users.
    """

    def ask() -> str:
        with open(os.memfd_create("keyring"), "wb") as file:
            file.write(keyring)
            file.flush()
            return file_settings(f"/proc/self/fd/{file.fileno()}", user)["key"]

    return str(privileges.call(ask, timeout=privileges.READ_SECONDS))


def _key(access: Access, user: str, settings: dict[str, str], keyring: str | None) -> str | None:
    """The key that Ceph would use: `key`, else that of `keyfile`, else that in the first keyring that can be
    read. Or None. Raises Failure."""

    def readable(paths: list[str]) -> Iterator[tuple[str, bytes]]:
        for path in filter(os.path.isabs, paths):
            with contextlib.suppress(Failure):
                yield path, privileges.read_as(access.user, path)

    keyfile = (text.decode(errors="replace").strip() for _, text in readable([settings["keyfile"]]))
    if key := settings["key"] or next(keyfile, ""):
        return key
    for path, text in readable([keyring] if keyring else paths_in(settings["keyring"])):
        try:
            return _key_in(text, user) or None
        except Failure as failure:
            raise Failure(f"can't read the keyring {path}: {failure}") from None
    return None


def collect(path: str | None, clients: Iterable[Client], keyring: str | None) -> Access:
    """The Access for the clients that have the configuration `path`. Raises Failure.

    `keyring`: a path that wins over the configuration, or None.
    """
    user = privileges.safe_user(privileges.controllers(path) if path else set())
    is_foreign, user = user != os.geteuid(), os.geteuid() or user
    access = Access(path, user, privileges.read_as(user, path) if path else b"[global]\n", {}, [])
    for client in clients:
        settings = _settings(access, client.user)
        # The VM gives its secret to the same configuration.
        access.keys[client] = (secret_value(*client.secret) if client.secret else None) or _key(
            access, client.user, settings, keyring
        )
        if is_foreign:
            access.arguments[:] = [f"--plugin_dir={settings['usual_plugin_dir']}"]
    return access
