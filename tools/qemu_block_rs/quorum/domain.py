# SPDX-License-Identifier: GPL-2.0-or-later
"""A quorum inside the QEMU of a libvirt domain, which has it in <qemu:commandline>."""

import contextlib
import itertools
import json
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from xml.dom import minidom

from ..check.disks import Libvirt, virsh
from ..images import Image, Options, flattened
from ..privileges import Failure
from .nodes import node_of
from .running import Entry, Quorum

QEMU = "http://libvirt.org/schemas/domain/qemu/1.0"
KEY_AND_VALUE = re.compile(r"([^,=]+)=((?:,,|[^,])*)")

# The options of a node, with dotted keys.
Flat = dict[str, str]


class Node(NamedTuple):
    """A quorum on a command line. `threshold`: with its sign."""

    name: str | None
    threshold: int
    children: list[Entry]


def _arguments(document: minidom.Document) -> list[minidom.Element]:
    """The elements with the values of -blockdev and -drive."""
    words = list(document.getElementsByTagNameNS(QEMU, "arg"))
    return [
        word
        for option, word in itertools.pairwise(words)
        if option.getAttribute("value").lstrip("-") in ("blockdev", "drive")
    ]


def _flat(text: str) -> Flat:
    if not text.lstrip().startswith("{"):
        return {key: value.replace(",,", ",") for key, value in KEY_AND_VALUE.findall(text)}
    # QEMU also takes strings in single quotes.
    for spelling in (text, text.replace("'", '"')):
        with contextlib.suppress(ValueError):
            return dict(flattened(json.loads(spelling)))
    return {}


def _below(options: Flat, prefix: str) -> Flat:
    return {key.removeprefix(prefix): value for key, value in options.items() if key.startswith(prefix)}


def _entry(options: Flat) -> Entry:
    return Entry(Image(f"json:{json.dumps({'driver': 'raw', **options})}"), options.get("node-name"))


def nodes_in(xml: str) -> Iterator[Node]:
    """The quorums of a domain."""
    arguments = [_flat(word.getAttribute("value")) for word in _arguments(minidom.parseString(xml))]
    by_name = {own[key]: own for own in arguments for key in ("id", "node-name") if key in own}
    for argument in arguments:
        for key, value in argument.items():
            if key.rpartition(".")[2] != "driver" or value != "quorum":
                continue
            options, children = _below(argument, key.removesuffix("driver")), list[Entry]()
            while own := (
                _below(options, f"children.{len(children)}.")
                or by_name.get(options.get(f"children.{len(children)}", ""))
            ):
                children.append(_entry(own))
            threshold = options.get("vote-threshold", "")
            yield Node(
                options.get("node-name"), int(threshold) if re.fullmatch(r"-?\d+", threshold) else 0, children
            )


def _objects(value: Any) -> Iterator[Options]:
    if isinstance(value, dict):
        yield value
        for part in value.values():
            yield from _objects(part)


def with_children(xml: str, node: str, change: Callable[[list[Options]], object]) -> str:
    """The domain after a change of a quorum's list of children. Raises Failure."""
    document = minidom.parseString(xml)
    for word in _arguments(document):
        with contextlib.suppress(ValueError):
            top = json.loads(word.getAttribute("value"))
            for options in _objects(top):
                children = options.get("children", ())
                is_inline = children and all(isinstance(child, dict) for child in children)
                if options.get("node-name") == node and is_inline:
                    change(children)
                    word.setAttribute("value", json.dumps(top))
                    return str(document.toxml())
    raise Failure(f"the domain's definition has no quorum {node} in JSON, with its children inline")


class InDomain(Quorum):
    """A quorum of a running domain."""

    def __init__(self, name: str, domain: str, node: Node) -> None:
        self.name, self.node, self.threshold = name, str(node.name), abs(node.threshold)
        self.log, self.objects = f"less /var/log/libvirt/qemu/{domain}.log", []
        self._domain, self._at_start = domain, node

    def _xml(self) -> str:
        return virsh("dumpxml", "--domain", self._domain, "--inactive", "--security-info")

    def _edit(self, change: Callable[[list[Options]], object]) -> None:
        with tempfile.NamedTemporaryFile("w", encoding="utf-8") as file:
            print(with_children(self._xml(), self.node, change), file=file, flush=True)
            virsh("define", file.name)

    def send(self, request: str) -> Options:
        return dict(json.loads(virsh("qemu-monitor-command", "--domain", self._domain, request)))

    def user(self) -> int | None:
        return Libvirt().user_of(self._domain)

    def entries(self) -> list[Entry]:
        return next(
            (node for node in nodes_in(self._xml()) if node.name == self.node), self._at_start
        ).children

    def check_entry(self, image: Image) -> None:
        node_of(image)
        if self._domain in virsh("list", "--name", "--transient").split("\n"):
            raise Failure(f"the domain {self._domain} is transient, so it has no definition to change")
        with_children(self._xml(), self.node, len)

    def add_entry(self, image: Image) -> None:
        self._edit(lambda children: children.append(node_of(image)))

    def remove_entry(self, entry: Entry) -> None:
        def remove(children: list[Options]) -> None:
            children[:] = [
                child for child in children if _entry(dict(flattened(child))).image.name != entry.image.name
            ]

        self._edit(remove)


def running_domains() -> list[str]:
    """Raises Failure."""
    return list(filter(None, virsh("list", "--name").split("\n"))) if shutil.which("virsh") else []


def quorums_of(domain: str) -> list[InDomain]:
    """Those with a node name. They are called DOMAIN/NODE; an only one is called DOMAIN."""
    nodes = [node for node in nodes_in(virsh("dumpxml", "--domain", domain)) if node.name]
    return [InDomain(f"{domain}/{node.name}" if nodes[1:] else domain, domain, node) for node in nodes]
