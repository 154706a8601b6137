#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs check --vms: what is critical, and what it says of Gluster's client. With stand-ins for
libvirt, dpkg, librbd and the driver."""

import os
import sys
from unittest import mock

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.path.insert(0, os.path.join(TOP, "tools"))
sys.dont_write_bytecode = True

from qemu_block_rs.check import command, disks  # noqa: E402
from qemu_block_rs.check.disks import Client, Disk, OnGluster  # noqa: E402
from qemu_block_rs.privileges import Failure  # noqa: E402

DISK = Disk(Client("vm"), "rbd", "", "image", vm="vm", target="sda")
ON_GLUSTER = OnGluster({"image": "vol/a.img", "vm": "vm", "disk": "sdb"})
MISSING = "No such file or directory"


def state(refusal, librbd, disk=DISK):
    """Of a disk that our driver refuses. `librbd`: its Failure, or the image's snapshots."""
    check = command.Check(None, None)
    check._driver = mock.Mock(**{"open.side_effect": command.CommandError(refusal)})
    answer = librbd if isinstance(librbd, Failure) else mock.Mock(snapshots=librbd)
    check._ceph = mock.Mock(**{"ask.side_effect": [answer]})
    check._check(disk)
    return check.report.result()["state"]


def is_shared(running, shut_off):
    libvirt = mock.Mock(names=running, shut_off=shut_off, other_processes=list)
    libvirt.items = lambda vm: [DISK._replace(vm=vm)]
    with mock.patch.object(command, "Libvirt", return_value=libvirt):
        found = command.with_sharing(list(command.disks_of_vms(command.Report())))
    return any(disk.has_two_vms for disk in found)


def report_of(item, gluster):
    """The report on a VM with this disk, in one line. `gluster`: the version of glusterfs-common, or the
    exception of dpkg-query."""
    libvirt = mock.Mock(names=["vm"], shut_off=[], other_processes=list, items=lambda _: [item])
    report = command.Report()
    with (
        mock.patch.object(command, "Libvirt", return_value=libvirt),
        mock.patch.object(command.machine, "package_version", side_effect=[gluster]),
        mock.patch.object(command.machine, "gluster_build", return_value=None),
    ):
        list(command.disks_of_vms(report))
    return " ".join(word for line in command.lines(report.result()) for word in line.split())


def image_that_librbd_misses_too_is_not_critical():
    assert state(f"cannot open the image: {MISSING}", Failure(MISSING)) == "ok"


def refusal_is_critical_if_librbd_opens_the_image_or_fails_for_another_reason():
    assert state(f"cannot open the image: {MISSING}", []) == "critical"
    assert state(f"cannot open the image: {MISSING}", Failure("librbd has crashed")) == "critical"
    assert state("the image is being imported", Failure(MISSING)) == "critical"


def refused_snapshot_is_critical_only_if_it_exists():
    assert state("refused", ["other"], DISK._replace(snapshot="s")) == "ok"
    assert state("refused", ["s"], DISK._replace(snapshot="s")) == "critical"


def only_running_vms_share_an_image():
    assert is_shared(["a", "b"], [])
    assert not is_shared(["a"], ["b"]) and not is_shared([], ["a", "b"])


def gluster_disk_without_the_translator_is_a_warning():
    for gluster in ("11.1-6", None, FileNotFoundError()):
        text = report_of(ON_GLUSTER, gluster)
        assert text.startswith("WARNING: ") and "translator is missing" in text
        assert "hooks are missing" in text and "Install qemu-block-rs-auto" in text


def fixed_package_of_gluster_replaces_only_the_translator():
    text = report_of(ON_GLUSTER, "11.1-6qbr3")
    assert text.startswith("WARNING: ") and "hooks are missing" in text and "brick" not in text


def gluster_disk_with_a_fixed_translator_is_ok():
    for parts, gluster in (
        (command.machine.GLUSTER_PARTS, "11.1-6"),
        ([command.machine.HOOKS], "11.1-6qbr3"),
    ):
        with mock.patch.object(command.machine, "is_beside", lambda part, _, parts=parts: part in parts):
            text = report_of(ON_GLUSTER, gluster)
        assert text.startswith("OK: ") and "on Gluster" in text and "brick" not in text


def host_without_gluster_disks_hears_nothing_of_the_fix():
    for gluster in ("11.1-6", "11.1-6qbr3"):
        assert "gluster" not in report_of(DISK, gluster).lower()


def configuration_is_tried_as_the_user_of_each_vm():
    model = "<secmodel><model>dac</model><baselabel>+7:+7</baselabel></secmodel>"
    host = f"<capabilities><host>{model}</host></capabilities>"
    disk = "<devices><disk><source protocol='rbd' name='rbd/a'/><target dev='sda'/></disk></devices>"
    labels = {"usual": "", "own": "<seclabel model='dac'><label>+8:+8</label></seclabel>"}

    def virsh(verb, *words):
        if verb == "dumpxml":
            return f"<domain>{disk}{labels[words[1]]}</domain>"
        return host if verb == "capabilities" else "usual\nown" * ("--inactive" in words)

    def read_as(user, path):
        if user == 7:
            raise Failure(f"can't read {path}: Permission denied")

    report = command.Report()
    with (
        mock.patch.object(disks, "virsh", virsh),
        mock.patch.object(disks.processes, "running", return_value=([], [])),
        mock.patch.object(command.privileges, "read_as", read_as),
        mock.patch.object(command.ceph_keys, "default_conf", return_value="/etc/ceph/ceph.conf"),
        mock.patch.object(os, "geteuid", return_value=0),
        mock.patch.multiple(
            command, drivers=mock.DEFAULT, check_libraries=list, check_configuration=mock.DEFAULT
        ),
    ):
        command.check_all(command.parse(["--vms"]), report)
    (finding,) = report.result()["findings"]
    assert finding["kind"] == "configuration" and "/etc/ceph/ceph.conf" in finding["text"]
    assert [subject["vm"] for subject in finding["subjects"]] == ["usual"]


TESTS = [
    configuration_is_tried_as_the_user_of_each_vm,
    image_that_librbd_misses_too_is_not_critical,
    refusal_is_critical_if_librbd_opens_the_image_or_fails_for_another_reason,
    refused_snapshot_is_critical_only_if_it_exists,
    only_running_vms_share_an_image,
    gluster_disk_without_the_translator_is_a_warning,
    fixed_package_of_gluster_replaces_only_the_translator,
    gluster_disk_with_a_fixed_translator_is_ok,
    host_without_gluster_disks_hears_nothing_of_the_fix,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"check: {test.__name__.replace('_', ' ')}"
        try:
            test()
            print(f"ok - {name}")
        except AssertionError:
            failed += 1
            print(f"not ok - {name}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
