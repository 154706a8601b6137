# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs check: whether pools or VMs are ready for our rbd driver. The man page has the details.

The caller's process only lists the VMs, and prints the report. Each configuration of Ceph gets a Check in a
process of its own, without privileges.
"""

import argparse
import contextlib
import dataclasses
import errno
import functools
import json
import os
import signal
import sys
import textwrap
import traceback
from collections.abc import Generator, Iterable, Iterator
from typing import Any, NoReturn

from .. import ceph_keys, privileges
from .. import installation as machine
from ..images import CommandError, Progress
from ..privileges import Failure
from ..processes import escaped
from . import drivers, quorums
from . import findings as kinds
from .ceph import Ceph, Connection, Properties, check_libraries
from .disks import (
    Client,
    Disk,
    Item,
    Libvirt,
    OnGluster,
    Subject,
    Unchecked,
    UnknownChain,
    usual_user_id,
    with_sharing,
)
from .findings import Finding

# The exit statuses, the worst state first. An incomplete check must not pass for one with mere warnings.
STATES = {"critical": 2, "unknown": 3, "warning": 1, "ok": 0}
# After so many consecutive images that time out, the other images of their pool are left out.
MAX_TIMEOUTS = 3
# How many images the text names for a finding, unless it is critical.
MAX_SHOWN = 10
TIMED_OUT = os.strerror(errno.ETIMEDOUT)
# How the cluster says that an image is missing, or closed to a user.
NO_ACCESS = [os.strerror(code) for code in (errno.ENOENT, errno.EPERM, errno.EACCES)]

# What --json prints.
Result = dict[str, Any]


def counted(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


class Report:
    """The findings so far. Images with the same finding share an entry."""

    def __init__(self) -> None:
        self.images = self.snapshots = 0
        self.users: list[Subject] = []
        self._findings: dict[Finding, list[Subject]] = {}

    def add(self, finding: Finding, subject: Subject, text: object = None) -> None:
        self._findings.setdefault(dataclasses.replace(finding, text=str(text or finding.text)), []).append(
            subject
        )

    def add_error(self, error: Exception) -> None:
        """An exception has ended the check, or a part of it."""
        self.add(
            kinds.NOT_CHECKED,
            {"host": os.uname().nodename},
            error if isinstance(error, Failure) else repr(error),
        )

    def merge(self, result: Result) -> None:
        """Adds the result() of another report."""
        self.images += result["images"]
        self.snapshots += result["snapshots"]
        self.users += [user for user in result["users"] if user not in self.users]
        for finding in result["findings"]:
            new = finding.pop("subjects")
            subjects = self._findings.setdefault(Finding(**finding), [])
            subjects += [subject for subject in new if subject not in subjects]

    def result(self) -> Result:
        findings = sorted(
            self._findings, key=lambda finding: (list(STATES).index(finding.state), finding.kind)
        )
        return {
            "state": findings[0].state if findings else "ok",
            "images": self.images,
            "snapshots": self.snapshots,
            "users": self.users,
            "findings": [
                {**dataclasses.asdict(finding), "subjects": self._findings[finding]} for finding in findings
            ],
        }


class Check(contextlib.ExitStack):
    """The check of the disks that have one configuration of Ceph, with its child processes. Use as a
    context."""

    def __init__(self, options: argparse.Namespace, access: ceph_keys.Access) -> None:
        super().__init__()
        self.options, self.report, self._access = options, Report(), access
        # None for a client that can't connect.
        self._may_blocklist: dict[Client, bool | None] = {}
        self._readers: list[drivers.Driver] = []

    def _start(self, module: drivers.Module, **settings: str) -> drivers.Driver:
        return self.enter_context(
            contextlib.closing(drivers.Driver(module, self.options.timeout, **settings))
        )

    def run(self, modules: list[drivers.Module], disks: list[Disk]) -> Iterator[tuple[int, int]]:
        """Checks these disks of VMs, or else the pools. `modules`: ours, and QEMU's for a comparison. Yields
        how many disks are done, of how many."""
        os.environ["CEPH_ARGS"] = " ".join([os.environ.get("CEPH_ARGS", ""), *self._access.arguments]).strip()
        conf = self.enter_context(ceph_keys.copy_of(self._access))
        clients = {client: client._replace(conf=conf, key=key) for client, key in self._access.keys.items()}
        self._ceph = self.enter_context(contextlib.closing(Ceph(self.options.timeout)))
        self._driver = self._start(modules[0])
        if self.options.compare:
            # A read would update the access time in the header.
            self._readers = [self._start(module, rbd_atime_update_interval="0") for module in modules]
        disks = [disk._replace(client=clients[disk.client]) for disk in disks]
        disks = list(self._reachable(disks) if disks else self._disks_of_pools(*clients.values()))
        timeouts: dict[tuple[Client, str], int] = {}
        for number, disk in enumerate(disks):
            yield number, len(disks)
            pool = disk.client, disk.pool
            try:
                if timeouts.get(pool) == MAX_TIMEOUTS:
                    raise Failure(f"{MAX_TIMEOUTS} consecutive images of the pool have timed out")
                self._check(disk)
                timeouts[pool] = 0
            except Failure as failure:
                timeouts[pool] = timeouts.get(pool, 0) + (TIMED_OUT in str(failure))
                self.report.add(kinds.NOT_CHECKED, disk.subject(), failure)
        yield len(disks), len(disks)

    def _connect(self, client: Client) -> bool:
        """Whether the client can connect. The first call reports on its user."""
        if client not in self._may_blocklist:
            subject: Subject = {"user": f"client.{client.user}"}
            try:
                if client.secret and not client.key:
                    # librados would try without a key, until its timeout.
                    raise Failure("libvirt's secret is private, or has no value")
                may_blocklist = self._ceph.ask(client, Connection.may_blocklist)
            except Failure as failure:
                self._may_blocklist[client] = None
                hint = "" if client.key else "; without a key in Ceph's configuration, give --keyring"
                if not client.key and self._access.user not in (0, os.geteuid()):
                    hint = (
                        f"; {privileges.name_of(self._access.user)} can change {self._access.path}, so "
                        "keyrings were read with no more rights"
                    )
                if str(failure) == os.strerror(errno.EINVAL):
                    hint = (
                        "; likely causes: the name of a monitor has no address, or the key is none, as in a "
                        "secret of libvirt that was set with --plain"
                    )
                if not (client.monitors or self._access.path):
                    hint = f"; without /etc/ceph/ceph.conf, give --conf{hint}"
                self.report.add(kinds.NOT_CHECKED, subject, f"can't connect to the cluster: {failure}{hint}")
            else:
                self._may_blocklist[client] = may_blocklist
                user: Subject = {**subject, "may_blocklist": may_blocklist}
                if user not in self.report.users:
                    self.report.users.append(user)
        return self._may_blocklist[client] is not None

    def _disks_of_pools(self, client: Client) -> Iterator[Disk]:
        for place in dict.fromkeys(self.options.pools) if self._connect(client) else ():
            pool, has_namespace, namespace = place.partition("/")
            namespaces = [namespace]
            # The list grows by the pool's other namespaces. A user may be allowed to read only some.
            for namespace in namespaces:
                try:
                    yield from (
                        Disk(client, pool, namespace, image)
                        for image in self._ceph.ask(client, Connection.images, pool, namespace)
                    )
                    if not has_namespace and not namespace:
                        namespaces += self._ceph.ask(client, Connection.namespaces, pool)
                except Failure as failure:
                    self.report.add(
                        kinds.NOT_CHECKED,
                        {"pool": f"{pool}/{namespace}".removesuffix("/")},
                        f"can't list the images: {failure}",
                    )

    def _reachable(self, disks: list[Disk]) -> Iterator[Disk]:
        for disk in disks:
            if self._connect(disk.client):
                yield disk
            else:
                self.report.add(kinds.NOT_CHECKED, disk.subject(), f"client.{disk.client.user} can't connect")

    def _open(self, disk: Disk) -> drivers.Node | str:
        """The Node, or the driver's refusal."""
        try:
            return self._driver.open(disk)
        except CommandError as error:
            if TIMED_OUT in str(error):
                raise
            return str(error)

    def _librbd_fails_too(self, disk: Disk, refusal: str) -> bool:
        """Only the same error counts: librbd may fail here for want of a VM's rights, as with the source of
        an import."""
        errors = [error for error in NO_ACCESS if error in refusal]
        if not errors and not disk.snapshot:
            return False
        try:
            image = self._ceph.ask(disk.client, Connection.properties, disk.pool, disk.namespace, disk.image)
        except Failure as failure:
            return str(failure) in errors
        return disk.snapshot not in (None, *image.snapshots)

    def _check(self, disk: Disk) -> None:
        """Raises Failure if the image can't be checked completely."""
        subject, node = disk.subject(), self._open(disk)
        # A VM that has the disk writable would not start.
        if isinstance(node, str) and disk.is_writable and not disk.vm:
            disk, refusal = disk._replace(is_writable=False), node
            node = self._open(disk)
            if not isinstance(node, str):
                self.report.add(kinds.READ_ONLY, subject, refusal)
        if (
            isinstance(node, str)
            and not disk.vm
            and disk.image not in self._ceph.ask(disk.client, Connection.images, disk.pool, disk.namespace)
        ):
            # Somebody has removed the image since the pool was listed.
            return
        self.report.images += 1
        if isinstance(node, str):
            is_broken = disk.vm and self._librbd_fails_too(disk, node)
            self.report.add(kinds.BROKEN if is_broken else kinds.REFUSED, subject, node)
            return
        for warning in node.warnings:
            self.report.add(kinds.SETTING, subject, warning)
        try:
            image = self._ceph.ask(disk.client, Connection.properties, disk.pool, disk.namespace, disk.image)
        except Failure as failure:
            raise Failure(f"the image opens, but librbd can't read its properties: {failure}") from None
        case = kinds.Case(image, disk, node, bool(self._may_blocklist[disk.client]))
        for finding, applies in kinds.DIFFERENCES:
            if applies(case):
                self.report.add(finding, subject)
        if self.options.compare:
            self._compare(disk, image)

    def _compare(self, disk: Disk, image: Properties) -> None:
        snapshots = (
            [disk.snapshot]
            if disk.snapshot
            else image.snapshots[0 if self.options.compare == "all" else -1 :]
        )
        if (
            snapshots
            and kinds.is_override(image, "rbd_atime_update_interval")
            and kinds.is_on(image, "rbd_atime_update_interval")
        ):
            raise Failure(
                "no snapshot was compared: the pool or the image sets rbd_atime_update_interval, so a read "
                "would change the header"
            )
        for name in snapshots:
            self._driver.release()
            snapshot = disk._replace(snapshot=name, is_writable=False, direct_modes=(True,))
            try:
                ours, qemus = (reader.export(snapshot) for reader in self._readers)
                # A limit is no request to the cluster, so nothing else ends the wait for it.
                mismatch = drivers.compare(
                    ours, qemus, self.options.timeout if kinds.has_read_limit(image) else None
                )
            except drivers.TooSlow as failure:
                for reader in self._readers:
                    reader.restart()
                raise Failure(f"not all snapshots were compared: {failure}") from None
            except Failure as failure:
                self.report.add(
                    kinds.NOT_CHECKED, snapshot.subject(), f"the snapshot was not compared: {failure}"
                )
            else:
                self.report.snapshots += 1
                if mismatch:
                    self.report.add(kinds.MISMATCH, snapshot.subject(), mismatch)
            for reader in self._readers:
                reader.release()


def checked(
    options: argparse.Namespace, modules: list[drivers.Module], disks: list[Disk], access: ceph_keys.Access
) -> Generator[Result, None, None]:
    """The unprivileged process. Yields the progress of its Check, and then the result."""
    check = Check(options, access)
    try:
        with check:
            yield from ({"done": done, "of": count} for done, count in check.run(modules, disks))
    except Exception as error:  # The findings so far still count.
        check.report.add_error(error)
    yield {"result": check.report.result()}


def check_configuration(
    options: argparse.Namespace,
    modules: list[drivers.Module],
    report: Report,
    conf: str | None,
    clients: Iterable[Client],
    disks: list[Disk],
) -> None:
    """Checks the disks of VMs, or else the pools, with the configuration file `conf` of these clients."""
    messages = privileges.stream(
        functools.partial(checked, options, modules, disks),
        keep=[module.descriptor for module in modules],
        collect=lambda: [ceph_keys.collect(conf, clients, options.keyring)],
    )
    progress: Progress | None = None
    try:
        with contextlib.closing(messages), contextlib.ExitStack() as stack:
            for message in messages:
                if "result" in message:
                    report.merge(message["result"])
                    continue
                progress = progress or stack.enter_context(
                    Progress(f"checking {counted(int(message['of']), 'image')}")
                )
                progress.show(100 * message["done"] / message["of"] if message["of"] else 100)
    except Failure as failure:
        is_bad = str(failure).startswith(ceph_keys.BAD_CONFIGURATION)
        for subject in [disk.subject() for disk in disks] or [{"user": f"client.{options.id}"}]:
            report.add(kinds.BAD_CONFIGURATION if is_bad else kinds.NOT_CHECKED, subject, failure)


def check_readable(report: Report, conf: str | None, uid: int | None, subjects: list[Subject]) -> None:
    """Reports a configuration that root can read, but not the user `uid` of QEMU. Only root can try that."""
    if not (conf and uid) or os.geteuid():
        return
    try:
        privileges.read_as(uid, conf)
    except Failure as failure:
        for subject in subjects if str(failure).endswith(os.strerror(errno.EACCES)) else ():
            text = f"QEMU runs as {privileges.name_of(uid)}, who {failure}"
            report.add(kinds.CLOSED_CONFIGURATION, subject, text)


def gluster_findings(modules: str | None) -> list[kinds.Finding]:
    module = machine.module_for(machine.installed_stamp(), "gluster")
    if modules:
        module = f"{modules}/block-gluster.so"
    lacking = [part for part in machine.GLUSTER_PARTS if not machine.has_part(part, module)]
    return [kinds.GLUSTER_MISSING[part] for part in lacking] or [kinds.GLUSTER_COMPLETE]


def disks_of_vms(report: Report, modules: str | None = None) -> Iterator[Disk]:
    """`modules`: the directory of our modules, if they are not the package's."""
    libvirt = Libvirt()
    items: list[Item] = list(libvirt.other_processes())
    for vm in libvirt.names + libvirt.shut_off:
        try:
            found = libvirt.items(vm)
            uid = libvirt.user_of(vm) if any(isinstance(item, Disk) for item in found) else None
            items += [item._replace(uid=uid) if isinstance(item, Disk) else item for item in found]
        except Failure as failure:
            items.append(Unchecked({"vm": vm}, str(failure)))
    on_gluster = gluster_findings(modules) if any(isinstance(item, OnGluster) for item in items) else []
    for item in items:
        if isinstance(item, Unchecked):
            report.add(kinds.NOT_CHECKED, item.subject, item.reason)
        elif isinstance(item, UnknownChain):
            report.add(kinds.SHUT_OFF, item.subject)
        elif isinstance(item, OnGluster):
            for finding in on_gluster:
                report.add(finding, item.subject)
        else:
            yield item._replace(is_running=item.vm in libvirt.names)


def check_quorums(report: Report, timeout: int) -> None:
    libvirt = Libvirt()
    for vm in libvirt.names + libvirt.shut_off:
        try:
            for finding, subject in quorums.exposed_sets(libvirt, vm, timeout):
                report.add(finding, subject)
        except Failure as failure:
            report.add(kinds.NOT_CHECKED, {"vm": vm}, failure)


def check_all(options: argparse.Namespace, report: Report) -> None:
    # First, as it needs neither our rbd module nor Ceph's libraries.
    if options.vms:
        check_quorums(report, options.timeout)
    modules = [drivers.our_module(options.modules), *([drivers.qemus_module()] if options.compare else [])]
    check_libraries()
    default, directory = ceph_keys.default_conf(), options.modules and os.path.abspath(options.modules)
    groups: dict[str | None, list[Disk]] = {}
    # Nothing that Ceph's configuration names may come from the working directory.
    os.chdir("/")
    if not options.vms:
        if not options.conf:
            check_readable(report, default, usual_user_id(), [{"host": os.uname().nodename}])
        check_configuration(options, modules, report, options.conf or default, [Client(options.id)], [])
        return
    for disk in with_sharing(list(disks_of_vms(report, directory))):
        groups.setdefault(disk.client.conf or default, []).append(disk)
    for conf, disks in groups.items():
        for uid in {disk.uid for disk in disks}:
            check_readable(report, conf, uid, [disk.subject() for disk in disks if disk.uid == uid])
        check_configuration(options, modules, report, conf, {disk.client for disk in disks}, disks)


def subject_text(subject: Subject) -> str:
    if "disk" in subject:
        return f"{subject['vm']} {subject['disk']}: {subject['image']}"
    return (
        f"{subject['vm']} (process {subject['pid']})"
        if "pid" in subject
        else str(next(iter(subject.values())))
    )


def lines(result: Result) -> Iterator[str]:
    """The report as text."""
    compared = f", {counted(result['snapshots'], 'snapshot')} compared" if result["snapshots"] else ""
    yield f"{result['state'].upper()}: {counted(result['images'], 'image')} checked{compared}"
    yield from (
        f"{user['user']} may {'' if user['may_blocklist'] else 'not '}blocklist." for user in result["users"]
    )
    for finding in result["findings"]:
        subjects = finding["subjects"]
        shown = subjects if finding["state"] == "critical" else subjects[:MAX_SHOWN]
        yield ""
        label = "note" if finding["state"] == "ok" else finding["state"]
        yield from textwrap.wrap(
            escaped(f"{label} [{finding['kind']}]: {finding['text']}"),
            120,
            subsequent_indent="  ",
            break_on_hyphens=False,
        )
        yield from textwrap.wrap(
            finding["advice"],
            120,
            initial_indent="  What to do: ",
            subsequent_indent="  ",
            break_on_hyphens=False,
        )
        yield from (f"    {subject_text(subject)}" for subject in shown)
        if len(shown) < len(subjects):
            yield f"    and {len(subjects) - len(shown)} more; --json lists all"
    yield ""
    yield "More differences from QEMU's driver are in /usr/share/doc/qemu-block-rs/docs/differences.md."


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        """The usual exit status, 2, would mean that images are refused."""
        self.exit(STATES["unknown"], f"{self.format_usage()}{self.prog}: {message}\n")


def absolute(path: str) -> str:
    return os.path.abspath(path)


def parse(words: list[str]) -> argparse.Namespace:
    parser = Parser(
        prog="qemu-block-rs check",
        epilog="Exit status: 0 ok, 1 warning, 2 critical, 3 incomplete.",
        description=(
            "Finds the images that our rbd driver refuses, the settings that it doesn't follow, and some "
            "differences from QEMU's driver. Works before the switch. Writes nothing, and takes no lock."
        ),
    )
    parser.add_argument(
        "pools",
        nargs="*",
        metavar="POOL[/NAMESPACE]",
        help="a pool with all its namespaces, or one namespace; POOL/ is the default one",
    )
    parser.add_argument(
        "--vms",
        action="store_true",
        help="check the disks of all domains of libvirt, each with its own Ceph user",
    )
    parser.add_argument("--id", metavar="USER", help="for pools: the Ceph user of the VMs, without 'client.'")
    parser.add_argument("--conf", type=absolute, metavar="FILE", help="for pools: Ceph's configuration file")
    parser.add_argument(
        "--keyring",
        type=absolute,
        metavar="FILE",
        help="the keys, if neither Ceph's configuration nor libvirt gives them",
    )
    parser.add_argument(
        "--compare",
        choices=("newest", "all"),
        help="read these snapshots of each image with both drivers, and compare",
    )
    parser.add_argument(
        "--timeout",
        type=int,
        default=30,
        metavar="SECONDS",
        help=(
            "for each request to the cluster, and for comparing a snapshot that has a QoS limit (default: 30)"
        ),
    )
    parser.add_argument(
        "--modules", metavar="DIRECTORY", help="take our block-rbd.so from here, and not from the package"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_intermixed_args(words)
    if options.vms == bool(options.pools):
        parser.error("name pools, or give --vms, but not both")
    if options.vms and (options.id or options.conf):
        parser.error("--id and --conf are for pools; a VM has its own")
    if options.pools and not options.id:
        parser.error("--id is missing: the result depends on the Ceph user that the VMs have")
    if options.id and options.id.startswith("client."):
        parser.error(f"write --id {options.id.removeprefix('client.')}")
    if options.timeout < 1:
        parser.error("--timeout must be at least 1")
    if options.keyring and not os.access(options.keyring, os.R_OK):
        parser.error(f"can't read {options.keyring}")
    return options


def main(words: list[str]) -> int:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # The daemons close their images, so that no watch is left to expire.
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    options = parse(words[1:])
    report = Report()
    try:
        check_all(options, report)
    except Exception as error:  # Python's own exit status, 1, would mean that there are only warnings.
        if not isinstance(error, Failure):
            traceback.print_exc()
        report.add_error(error)
    result = report.result()
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    print(json.dumps(result) if options.json else "\n".join(map(escaped, lines(result))))
    return STATES[result["state"]]
