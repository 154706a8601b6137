# SPDX-License-Identifier: GPL-2.0-or-later
"""What libvirt calls the nodes of its running domains. This reads libvirt's status files, as a call of
libvirt can hang with a VM."""

import contextlib
import glob
import os
from typing import NamedTuple
from xml.etree import ElementTree

from .. import privileges, processes

# Those of qemu:///system, and those of the caller's qemu:///session.
DIRECTORIES = ("/run/libvirt/qemu", f"/run/user/{os.geteuid()}/libvirt/qemu/run")


class Domain(NamedTuple):
    """`targets`: node -> its disk, such as "vda". A backing image or the target of a copy has libvirt's index
    too, as in "vda[2]"."""

    name: str
    targets: dict[str, str]


def parse(status: ElementTree.Element) -> Domain:
    targets = {}
    for disk in status.iterfind("domain/devices/disk"):
        target = next((element.get("dev", "") for element in disk.iterfind("target")), "")
        for layer in disk.iter():
            for source in layer.iterfind("source"):
                index = source.get("index") or layer.get("index")
                for node in source.iterfind("privateData/nodenames/nodename"):
                    targets[node.get("name", "")] = (
                        target if layer is disk or not index else f"{target}[{index}]"
                    )
    return Domain(status.findtext("domain/name", ""), targets)


def running() -> dict[int, Domain]:
    """Process id -> Domain. The files have passwords too, so no child process gets them. Only files of root
    or of the caller are parsed."""
    found = {}
    for path in (path for directory in DIRECTORIES for path in glob.glob(f"{directory}/*.xml")):
        with (
            contextlib.suppress(OSError, ValueError, ElementTree.ParseError),
            open(privileges.open_regular(path), "rb") as file,
        ):
            if processes.is_trusted(os.fstat(file.fileno())):
                status = ElementTree.parse(file).getroot()
                found[int(status.get("pid", ""))] = parse(status)
    return found
