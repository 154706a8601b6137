# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the domains whose members could reach QEMU's own quorum driver, which takes a superblock for data."""

import functools
from collections.abc import Iterator
from xml.etree import ElementTree

from .. import demand, privileges
from ..images import Image, Qemu, image_options
from ..privileges import Failure
from ..quorum import domain
from . import findings as kinds
from .disks import Libvirt, Subject
from .findings import Finding

# The start of a member's label, as `qemu-io` dumps it. Only this is known here of the superblock, as the
# check has to work without our quorum module.
LABEL = "89 51 42 52 2d 51 55 4f 52 55 4d 0d 0a 1a 0a fb"


def has_label(image: Image) -> bool | None:
    """Whether the image is a member; None if it can't be read."""
    done = Qemu().run(
        "qemu-io", "-r", "-U", "--image-opts", image_options(image.options), "-c", "read -v 0 16"
    )
    return None if done.returncode else LABEL in done.stdout


def are_members(images: list[Image], user: int, timeout: int) -> bool | None:
    """None if no child that could be read is a member, and another child might be."""
    answers = []
    for image in images:
        try:
            answers.append(privileges.call(functools.partial(has_label, image), user, timeout=timeout))
        except Failure:
            answers.append(None)
        if answers[-1]:
            return True
    return None if None in answers else False


def exposed_sets(libvirt: Libvirt, vm: str, timeout: int) -> Iterator[tuple[Finding, Subject]]:
    """By what the domain gets at its next start. Raises Failure."""
    xml = libvirt.definition(vm)
    for node in (node for node in domain.nodes_in(xml) if node.threshold > 0):
        user = libvirt.user_of(vm)
        images = [entry.image for entry in node.children]
        found = are_members(images, privileges.STRANGER if user is None else user, timeout)
        subject: Subject = {"image": "quorum", "vm": vm, "disk": node.name or "?"}
        if found is None:
            yield kinds.MAYBE_MEMBERS, subject
        elif found:
            has_loader = "quorum" in demand.of_domain(ElementTree.fromstring(xml))
            yield kinds.EXPOSED_MEMBERS if has_loader else kinds.MEMBERS_WITHOUT_LOADER, subject
