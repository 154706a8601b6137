# SPDX-License-Identifier: GPL-2.0-or-later
"""A quorum that a process has open, in either form, and which of its children is which address."""

import abc
import json
from typing import Any, NamedTuple

from ..images import CommandError, Image, Options

IN_SYNC = ("in-sync", "assumed-equal")
# The states of a child that gets requests.
WORKING = (*IN_SYNC, "resync", "stale")
DETACHED = ("missing", "removed")


class Entry(NamedTuple):
    """A child in a definition. `node`: the name of its node, if the definition gives one."""

    image: Image
    node: str | None


class Member(NamedTuple):
    """A child as the definition and the driver know it. `report`: its part of the property `children`; empty
    if the child is not attached, and it is unclear which of the missing members it is."""

    image: Image | None
    entry: Entry | None
    report: Options

    @property
    def state(self) -> str:
        return str(self.report.get("state", "missing"))

    @property
    def is_attached(self) -> bool:
        return self.state not in DETACHED

    @property
    def uuid(self) -> str | None:
        return self.report.get("member")

    def is_at(self, image: Image) -> bool:
        return self.image is not None and not self.image.places().isdisjoint(image.places())

    def __str__(self) -> str:
        return self.image.address() if self.image else f"member {self.uuid or self.report['node-name']}"


class Quorum(abc.ABC):
    """`name`: as the operator writes it. `node`: the name of its node. `log`: where its messages are.
    `objects`: what its members need. Each method raises Failure."""

    name: str
    node: str
    threshold: int
    log: str
    objects: list[str]

    @abc.abstractmethod
    def send(self, request: str) -> Options:
        """The monitor's answer to a command in JSON."""

    @abc.abstractmethod
    def user(self) -> int | None:
        """The user id of the process, if it is known."""

    @abc.abstractmethod
    def entries(self) -> list[Entry]:
        """The children that the next start gets."""

    @abc.abstractmethod
    def check_entry(self, image: Image) -> None:
        """Checks that the definition can be changed, and can have this member."""

    @abc.abstractmethod
    def add_entry(self, image: Image) -> None:
        """Gives the next start a member."""

    @abc.abstractmethod
    def remove_entry(self, entry: Entry) -> None:
        """Takes a member from the next start."""

    def command(self, name: str, arguments: Options) -> Any:
        """The command's result. Raises CommandError if QEMU refuses it."""
        answer = self.send(json.dumps({"execute": name, "arguments": arguments}))
        if "error" in answer:
            raise CommandError(f"{self.name}: {answer['error']['desc']}")
        return answer["return"]

    def get(self, name: str) -> Any:
        return self.command("qom-get", {"path": f"/quorum/{self.node}", "property": name})

    def set(self, name: str, value: str) -> None:
        self.command("qom-set", {"path": f"/quorum/{self.node}", "property": name, "value": value})

    def members(self) -> list[Member]:
        entries, reports = self.entries(), self.get("children")
        named = [entry.node for entry in entries]
        files: dict[str, str] = {}
        if any(report["state"] not in DETACHED and report["node-name"] not in named for report in reports):
            nodes = self.command("query-named-block-nodes", {"flat": True})
            files = {node["node-name"]: node["file"] for node in nodes}
        return pair(entries, reports, files)


def _image(filename: str) -> Image:
    return Image(filename if filename.startswith("json:") else f"raw:{filename}")


def pair(entries: list[Entry], reports: list[Options], files: dict[str, str]) -> list[Member]:
    """Joins a definition and the driver's reports. `files`: QEMU's file names of nodes."""
    members, left, nameless = [], list(entries), []
    for report in reports:
        node = report["node-name"]
        member = Member(_image(files[node]) if node in files else None, None, report)
        entry = next((entry for entry in left if entry.node == node or member.is_at(entry.image)), None)
        if entry:
            left.remove(entry)
            members.append(Member(entry.image, entry, report))
        elif member.is_attached:
            members.append(member)
        else:
            nameless.append(member)
    # The superblocks have no addresses, so a member that was missing at the start has only a UUID.
    if len(left) == len(nameless) == 1:
        return [*members, Member(left[0].image, left[0], nameless[0].report)]
    return [*members, *(Member(entry.image, entry, {}) for entry in left), *nameless[len(left) :]]
