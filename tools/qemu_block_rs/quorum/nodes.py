# SPDX-License-Identifier: GPL-2.0-or-later
"""A member's address as the options of a node. The monitor and the storage daemon take no URIs."""

import hashlib
import os
import pathlib
import re
import urllib.parse

from ..images import Image, Options
from ..privileges import Failure

# Seconds. Without this, an open waits for ever for a server that hangs.
OPEN_TIMEOUT = 5
# Likewise for a Ceph cluster, whose default of 5 minutes is longer than a VM or the unit waits.
CEPH_OPEN_TIMEOUT = 20
RBD = re.compile(r"rbd:(?P<pool>[^/:@\\]+)/(?:(?P<namespace>[^/:@\\]+)/)?(?P<image>[^/:@\\]+)(?P<more>:.*)?")
RBD_OPTIONS = {"id": "user", "conf": "conf"}


def open_variables() -> dict[str, str]:
    """For the environment of a process that opens members, and can do without some."""
    return {"CEPH_ARGS": f"--client_mount_timeout={CEPH_OPEN_TIMEOUT} {os.environ.get('CEPH_ARGS', '')}"}


def absolute(image: Image) -> Image:
    """The image under a name that holds in any working directory."""
    if not image.is_local():
        return image
    return Image(image.name.removesuffix(image.filename) + os.path.join(os.getcwd(), image.filename))


def _decoded(text: str) -> str:
    return urllib.parse.unquote(text, errors="strict")


def _server(url: urllib.parse.SplitResult, port: int) -> Options:
    if not url.hostname or url.username or url.query:
        raise ValueError
    return {"type": "inet", "host": url.hostname, "port": str(url.port or port)}


def _rbd(name: str) -> Options:
    match = RBD.fullmatch(name)
    if not match:
        raise ValueError
    node = {"driver": "rbd", **{key: match[key] for key in ("pool", "namespace", "image") if match[key]}}
    for option in (match["more"] or "").split(":")[1:]:
        key, _, value = option.partition("=")
        if key not in RBD_OPTIONS or "\\" in value:
            raise ValueError
        node[RBD_OPTIONS[key]] = value
    return node


def _remote(name: str) -> Options:
    """Raises ValueError."""
    if name.startswith("rbd:"):
        return _rbd(name)
    url = urllib.parse.urlsplit(name)
    path = _decoded(url.path).removeprefix("/")
    # QEMU may read these otherwise, and a space is more often between two addresses.
    if re.search(r"[#\s]", name):
        raise ValueError
    if url.scheme in ("gluster", "gluster+tcp"):
        volume, _, file = path.partition("/")
        return {"driver": "gluster", "volume": volume, "path": file, "server": [_server(url, 24007)]}
    if url.scheme in ("nbd", "nbd+tcp"):
        server = _server(url, 10809)
    elif url.scheme == "nbd+unix" and re.fullmatch("socket=(/|%2[Ff])[^&]*", url.query):
        server = {"type": "unix", "path": _decoded(url.query.removeprefix("socket="))}
    else:
        raise ValueError
    return {"driver": "nbd", "server": server, "export": path}


def _with_timeout(node: Options) -> Options:
    if isinstance(node.get("file"), dict):
        return {**node, "file": _with_timeout(node["file"])}
    return {"open-timeout": OPEN_TIMEOUT, **node} if node.get("driver") == "nbd" else node


def node_of(image: Image) -> Options:
    """The options for blockdev-add. The node's name is the same for the same address. Raises Failure."""
    if not image.filename:
        node = image.options
    elif image.is_local():
        driver = "host_device" if pathlib.Path(image.filename).is_block_device() else "file"
        node = {"driver": driver, "filename": image.filename}
    else:
        try:
            node = _remote(image.filename)
        except ValueError:
            raise Failure(
                f"{image}: expected a path, nbd://HOST[:PORT]/EXPORT, nbd+unix:///EXPORT?socket=PATH, "
                "gluster://HOST/VOLUME/FILE, rbd:POOL/IMAGE[:id=USER][:conf=FILE], or json:{OPTIONS}; "
                "in a URI, write a space as %20"
            ) from None
    if image.filename and image.format != "raw":
        node = {"driver": image.format, "file": node}
    digest = hashlib.sha256(image.name.encode(errors="surrogateescape")).hexdigest()
    return {"node-name": f"member-{digest[:8]}", "discard": "unmap", **_with_timeout(node)}
