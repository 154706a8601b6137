# SPDX-License-Identifier: GPL-2.0-or-later
"""Which of our drivers this host uses: by its settings, its running processes, and libvirt's domains."""

import contextlib
import glob
import os
import re
from collections.abc import Iterable, Iterator
from xml.etree import ElementTree

from . import installation as machine
from . import processes

# The definitions of qemu:///system, which only root can read. A call of libvirt could hang with a VM.
DOMAINS = "/etc/libvirt/qemu"
QEMU = "{http://libvirt.org/schemas/domain/qemu/1.0}"
# A monitor command can add a node of either, so each user of the loader counts for both.
BUILT_IN = ("quorum", "replication")


def normal_path(path: str | None) -> str:
    return re.sub("^/+", "/", os.path.normpath(path or ""))


def by_module_dir(module_dir: str | None) -> list[str]:
    return switchable() if machine.OVERRIDES.get(normal_path(module_dir)) == "on" else []


def switchable() -> list[str]:
    """The drivers whose modules the installed QEMU looks for. QEMU 11.1 looks for no gluster."""
    link = f"{machine.QEMU_MODULES}/block-{{}}.so"
    return [
        driver
        for driver in machine.SWITCHED
        if os.path.exists(link.format(driver)) or os.path.exists(f"{link.format(driver)}.distrib")
    ]


def of_process(process: processes.Process) -> Iterator[str]:
    yield from by_module_dir(process.module_dir)
    if process.has_loader:
        yield from BUILT_IN
        if process.has_hooks is not None and "gluster" not in switchable():
            yield "gluster"


def of_domain(domain: ElementTree.Element) -> Iterator[str]:
    variables = {one.get("name"): one.get("value", "") for one in domain.iter(f"{QEMU}env")}
    yield from by_module_dir(variables.get("QEMU_MODULE_DIR"))
    if machine.LOADER in map(normal_path, re.split("[ :]", variables.get("LD_PRELOAD", ""))):
        yield from BUILT_IN
        names_gluster = any("gluster" in word.get("value", "") for word in domain.iter(f"{QEMU}arg"))
        if names_gluster and "gluster" not in switchable():
            yield "gluster"


def drivers_in_use(wanted: list[str], running: Iterable[processes.Process]) -> set[str]:
    """The drivers that a VM of this host asks for at its next start. `wanted`: the setting DRIVERS."""
    found = set(wanted).intersection(switchable())
    if machine.enabled_sets():
        found.add("quorum")
    for process in running:
        found.update(of_process(process))
    for path in glob.glob(f"{DOMAINS}/*.xml"):
        # libvirt ignores a broken definition too.
        with contextlib.suppress(OSError, ElementTree.ParseError):
            found.update(of_domain(ElementTree.parse(path).getroot()))
    return found
