# SPDX-License-Identifier: GPL-2.0-or-later
"""What `check` looks at: Ceph clients and their disks, and the disks of this host's VMs."""

import collections
import contextlib
import functools
import json
import os
import pwd
import re
import subprocess
from collections.abc import Iterator
from typing import NamedTuple
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from .. import processes
from ..privileges import Failure

# The cache modes of libvirt that mean cache.direct=on.
DIRECT_MODES = ("none", "directsync")
# The programs that have no VM, and don't run for long.
SHORT_LIVED = ("qemu-img", "qemu-io")
QEMU = "{http://libvirt.org/schemas/domain/qemu/1.0}"

# What a finding is about, as in the JSON.
Subject = dict[str, str | int]


class Client(NamedTuple):
    """How to connect to a cluster. What is None or empty comes from Ceph's configuration."""

    user: str
    conf: str | None = None
    # Pairs of host and port.
    monitors: tuple[tuple[str, str], ...] = ()
    # In base64.
    key: str | None = None
    # The arguments of secret_value(), for the key.
    secret: tuple[str, str] | None = None


class Disk(NamedTuple):
    """An rbd image as a VM opens it."""

    client: Client
    pool: str
    namespace: str
    image: str
    snapshot: str | None = None
    is_writable: bool = True
    # The values of cache.direct that it may have.
    direct_modes: tuple[bool, ...] = (False, True)
    # libvirt's names; empty for an image of a pool.
    vm: str = ""
    target: str = ""
    # Whether it has <shareable/>.
    is_shareable: bool = False
    # Whether two running VMs of this host write to it.
    has_two_vms: bool = False
    # Whether its VM runs now.
    is_running: bool = False
    # The user id of its QEMU, if that is known.
    uid: int | None = None

    def subject(self) -> Subject:
        image = "/".join(filter(None, (self.pool, self.namespace, self.image))) + (
            f"@{self.snapshot}" if self.snapshot else ""
        )
        return {"image": image, "vm": self.vm, "disk": self.target} if self.vm else {"image": image}


class Unchecked(NamedTuple):
    """Something that a VM needs, and that `check` can't try."""

    subject: Subject
    reason: str


class OnGluster(NamedTuple):
    subject: Subject


class UnknownChain(NamedTuple):
    """A disk of a domain that is shut off, whose backing files libvirt finds only at the start."""

    subject: Subject


Item = Disk | Unchecked | OnGluster | UnknownChain


def virsh(*words: str) -> str:
    """What virsh prints."""
    command = [
        "virsh",
        "--quiet",
        "--connect",
        os.environ.get("LIBVIRT_DEFAULT_URI", "qemu:///system"),
        *words,
    ]
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            env={**os.environ, "LC_ALL": "C.UTF-8", "LANGUAGE": ""},
        )
    except FileNotFoundError:
        raise Failure("--vms needs libvirt's virsh; without libvirt, check the pools") from None
    if done.returncode:
        raise Failure(f"virsh {words[0]}: {' '.join(done.stderr.split())}")
    return done.stdout


def attribute(element: Element, path: str, name: str) -> str:
    """An attribute of the first element at `path`; empty if there is none."""
    found = element.find(path)
    return "" if found is None else found.get(name, "")


def secret_value(uuid: str, usage: str) -> str | None:
    """The key in a secret of libvirt, which has this UUID or else this usage; None if libvirt keeps it
    private."""
    try:
        listed = (line.split(maxsplit=2) for line in virsh("secret-list").split("\n"))
        found = uuid or next(
            (words[0] for words in listed if [word.strip() for word in words[1:]] == ["ceph", usage]), ""
        )
        return virsh("secret-get-value", "--secret", found).strip()
    except Failure:
        return None


def user_id(label: str) -> int | None:
    """The user in a label of libvirt's DAC driver: `+UID:+GID` or `USER:GROUP`."""
    user = label.partition(":")[0]
    with contextlib.suppress(KeyError, ValueError):
        return int(user) if user.startswith("+") else pwd.getpwnam(user).pw_uid
    return None


def usual_user_id() -> int | None:
    """The user that libvirt's packages create for QEMU, if this host has it."""
    return user_id("libvirt-qemu") or user_id("qemu")


def client_of(layer: Element) -> Client:
    """The Client of an element that has a <source>."""
    auth = next(iter(layer.findall("source/auth") + layer.findall("auth")), None)
    user = "admin" if auth is None else auth.get("username", "")
    secret = None if auth is None else (attribute(auth, "secret", "uuid"), attribute(auth, "secret", "usage"))
    monitors = tuple((host.get("name", ""), host.get("port", "0")) for host in layer.findall("source/host"))
    conf = attribute(layer, "source/config", "file")
    # The working directory of a VM is /.
    return Client(user, os.path.join("/", conf) if conf else None, monitors, secret=secret)


def items_of_device(vm: str, device: Element) -> Iterator[Item]:
    """The images of a <disk> or an <nvram>: also backing images, data files, and the target of a block
    copy."""
    target, cache = attribute(device, "target", "dev") or device.tag, attribute(device, "driver", "cache")
    is_shareable = device.find("shareable") is not None
    read_only = {layer for backing in device.iterfind("backingStore") for layer in backing.iter()}
    for layer in device.iter():
        protocol, name = attribute(layer, "source", "protocol"), attribute(layer, "source", "name")
        if protocol == "gluster":
            yield OnGluster({"image": name, "vm": vm, "disk": target})
        elif protocol == "rbd":
            pool, _, rest = name.partition("/")
            namespace, _, image = rest.rpartition("/")
            snapshot = attribute(layer, "source/snapshot", "name") or None
            is_writable = layer not in read_only and device.find("readonly") is None and not snapshot
            disk = Disk(
                client_of(layer),
                pool,
                namespace,
                image,
                snapshot,
                is_writable,
                (cache in DIRECT_MODES if cache else is_shareable,),
                vm,
                target,
                is_shareable,
            )
            yield disk
            if "librbd" in (
                attribute(layer, "source/encryption", "engine"),
                attribute(layer, "encryption", "engine"),
            ):
                yield Unchecked(
                    disk.subject(),
                    "the disk has librbd's encryption, and its passphrase was not tried; start the VM as a "
                    "canary",
                )


def items_of_definition(vm: str, domain: Element) -> Iterator[Item]:
    for device in domain.findall("devices/disk") + domain.findall("os/nvram"):
        yield from items_of_device(vm, device)
    if any(
        re.search(r"\brbd\b", word.get("value", ""))
        for word in domain.iterfind(f"{QEMU}commandline/{QEMU}arg")
    ):
        yield Unchecked({"vm": vm}, "the domain's qemu:commandline names rbd; check the pools of those disks")
    if any(
        variable.get("name", "").startswith("CEPH_")
        for variable in domain.iterfind(f"{QEMU}commandline/{QEMU}env")
    ):
        yield Unchecked(
            {"vm": vm},
            "the domain's qemu:commandline sets a variable of Ceph; check its pools with that variable set",
        )


def unknown_chains(vm: str, domain: Element) -> Iterator[UnknownChain]:
    for device in domain.iterfind("devices/disk"):
        *_, last = device, *device.iter("backingStore")
        if (attribute(last, "driver", "type") or attribute(last, "format", "type")) not in ("", "raw"):
            image = attribute(last, "source", "file") or attribute(last, "source", "name") or "?"
            yield UnknownChain({"image": image, "vm": vm, "disk": attribute(device, "target", "dev")})


def with_sharing(disks: list[Disk]) -> list[Disk]:
    """Marks the images that two running VMs of this host write. A domain that is shut off may be a spare,
    which is not meant to run beside the other."""

    def place(disk: Disk) -> object:
        return disk.client.conf, disk.client.monitors, disk.pool, disk.namespace, disk.image

    writers = collections.Counter(
        image
        for image, _ in {(place(disk), disk.vm) for disk in disks if disk.is_writable and disk.is_running}
    )
    return [disk._replace(has_two_vms=writers[place(disk)] > 1) for disk in disks]


def unknown_nodes(vm: str, images: set[str | int]) -> Iterator[Unchecked]:
    """The rbd nodes that libvirt has not created for one of these images. QEMU doesn't tell all their
    options, so they can't be tried."""
    answer = virsh(
        "qemu-monitor-command",
        "--domain",
        vm,
        json.dumps({"execute": "query-named-block-nodes", "arguments": {"flat": True}}),
    )
    for node in json.loads(answer)["return"]:
        # Any other name can have a key.
        options = json.loads(node["file"].removeprefix("json:")) if node["file"].startswith("json:{") else {}
        image = "/".join(filter(None, map(options.get, ("pool", "namespace", "image")))) or "?"
        if node["drv"] == "rbd" and not (node["node-name"].startswith("libvirt-") and image in images):
            yield Unchecked(
                {"image": image, "vm": vm, "disk": node["node-name"]},
                "the VM has this rbd node, but its domain doesn't; check its pool",
            )


class Libvirt:
    """`names`: the running domains. `shut_off`: the others."""

    def __init__(self) -> None:
        self.names, self.shut_off = (
            [name for name in text.split("\n") if name]
            for text in (virsh("list", "--name"), virsh("list", "--name", "--inactive"))
        )
        running, self._unfinished = processes.running(processes.with_modules)
        self._with_rbd = [
            process
            for process in running
            if "rbd" in (process.modules or ()) and process.program not in SHORT_LIVED
        ]

    @functools.cached_property
    def _default_label(self) -> str:
        return ElementTree.fromstring(virsh("capabilities")).findtext(
            "host/secmodel[model='dac']/baselabel", ""
        )

    def definition(self, vm: str) -> str:
        """The XML of a domain's next start. Raises Failure."""
        return virsh("dumpxml", "--domain", vm, "--inactive")

    def user_of(self, vm: str) -> int | None:
        """The user id of a domain's QEMU. Raises Failure."""
        domain = ElementTree.fromstring(virsh("dumpxml", "--domain", vm))
        return user_id(domain.findtext("seclabel[@model='dac']/label") or self._default_label)

    def items(self, vm: str) -> list[Item]:
        """What a domain has now, with hot-plugged disks, and what it gets at its next start. Raises
        Failure."""
        if vm in self.shut_off:
            domain = ElementTree.fromstring(virsh("dumpxml", "--domain", vm, "--inactive"))
            return [*items_of_definition(vm, domain), *unknown_chains(vm, domain)]
        live, following = (
            list(items_of_definition(vm, ElementTree.fromstring(text)))
            for text in (virsh("dumpxml", "--domain", vm), virsh("dumpxml", "--domain", vm, "--inactive"))
        )
        items = live + [item for item in following if item not in live]
        images = {item._replace(snapshot=None).subject()["image"] for item in live if isinstance(item, Disk)}
        # A process's name ends at the first comma.
        is_unexplained = not images and any(one.name == vm.partition(",")[0] for one in self._with_rbd)
        # libvirt marks a domain as tainted when its monitor is asked. So that is done only if the domain can
        # have other nodes than its disks.
        if is_unexplained or "tainted: custom" in virsh("dominfo", "--domain", vm):
            items += unknown_nodes(vm, images)
        return items

    def other_processes(self) -> Iterator[Unchecked]:
        """The VMs and storage daemons that have loaded an rbd driver, and that libvirt doesn't know."""
        known = {name.partition(",")[0] for name in self.names}
        for process in (process for process in self._with_rbd if process.name not in known):
            yield Unchecked(
                {"vm": process.name or process.program or "", "pid": process.pid},
                "the process has loaded an rbd driver, but libvirt doesn't know it; check its pools",
            )
        yield from (Unchecked({"host": os.uname().nodename}, reason) for reason in self._unfinished)
