# SPDX-License-Identifier: GPL-2.0-or-later
"""What root collects for an unprivileged client of Ceph: a copy of the configuration, and the key of each client.

A configuration names files to read, and libraries to load. So if another user controls it, root reads it and its keyrings with the
rights of that user, and Ceph's plugins come from their usual directory.
"""

import collections
import contextlib
import os
import re
import tempfile

import check_ceph
import privileges
from check_disks import secret_value
from privileges import Failure

# Ceph's own list ends with a file of the working directory.
DEFAULT_FILES = "/etc/ceph/ceph.conf,~/.ceph/ceph.conf"
CLIENT_OPTION = re.compile(r"(?<!\\):(id|conf|keyring|keyfile)=((?:\\.|[^:])*)")

# `path`: None if the host has no configuration. `user`: with whose rights files are read. `keys`: Client -> its key, or None.
# `arguments`: for CEPH_ARGS.
Access = collections.namedtuple("Access", "path user text keys arguments")


def paths_in(setting):
    return list(filter(None, re.split(r"[;,\s]+", setting)))


def options_in(name):
    """The options in the name of an rbd image that say who connects, and with which files."""
    return {option: re.sub(r"\\(.)", r"\1", value) for option, value in CLIENT_OPTION.findall(name)}


def default_conf():
    """The absolute path of the configuration of a client that names none, or None."""
    paths = (os.path.abspath(os.path.expanduser(path)) for path in paths_in(os.environ.get("CEPH_CONF") or DEFAULT_FILES))
    return next(filter(os.path.exists, paths), None)


@contextlib.contextmanager
def copy_of(access):
    """Yields the path of a private copy of the configuration. It keeps the file's name, from which Ceph takes the name of the cluster."""
    with tempfile.TemporaryDirectory(prefix="qemu-block-rs-") as directory:
        with open(os.path.join(directory, os.path.basename(access.path or "ceph.conf")), "wb") as file:
            file.write(access.text)
        yield file.name


def _settings(access, user):
    """What check_ceph.file_settings() returns. A stranger runs librados."""
    home = os.path.expanduser("~")

    def ask():
        # For Ceph's variable $home.
        os.environ["HOME"] = home
        with copy_of(access) as path:
            return check_ceph.file_settings(path, user)

    try:
        return privileges.call(ask, timeout=privileges.READ_SECONDS)
    except Failure as failure:
        raise Failure(f"can't read {access.path}: {failure}") from None


def key_in(keyring, user):
    """The key of a user in the text of a keyring, or None."""
    sections = re.split(r"(?m)^\s*\[\s*(.*?)\s*\]", keyring)
    body = "".join(text for name, text in zip(sections[1::2], sections[2::2]) if name == f"client.{user}")
    return next(reversed(re.findall(r"""(?m)^[ \t]*key[ \t]*=[ \t]*["']?([\w+/=]+)""", body)), None)


def _key(access, user, settings, keyring):
    """The key that Ceph would use: `key`, else that of `keyfile`, else that in the first keyring that can be read. Or None."""
    def read(paths):
        for path in filter(os.path.isabs, paths):
            with contextlib.suppress(Failure):
                return privileges.read_as(access.user, path).decode(errors="replace")
        return ""

    return settings["key"] or read([settings["keyfile"]]).strip() or key_in(read([keyring] if keyring else paths_in(settings["keyring"])), user)


def collect(path, clients, keyring):
    """The Access for the clients that have the configuration `path`. Raises Failure.

    `keyring`: a path that wins over the configuration, or None.
    """
    user = privileges.safe_user(privileges.controllers(path) if path else ())
    is_foreign, user = user != os.geteuid(), os.geteuid() or user
    access = Access(path, user, privileges.read_as(user, path) if path else b"[global]\n", {}, [])
    for client in clients:
        settings = _settings(access, client.user)
        # The VM gives its secret to the same configuration.
        access.keys[client] = (client.secret and secret_value(*client.secret)) or _key(access, client.user, settings, keyring)
        if is_foreign:
            access.arguments[:] = [f"--plugin_dir={settings['usual_plugin_dir']}"]
    return access
