#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The installed commands with libvirt's domains: `check --vms` agrees with what happens when a VM starts, and
`top` has libvirt's names.

usage: domains.py     (after scripts/deb.sh --tree trixie)

A bare Debian 13 is booted with systemd and libvirt, with a real Ceph beside it. For each way in which libvirt
can give a VM an rbd node, a VM runs with QEMU's driver and is checked. Then the host is switched, and the VM
is started again.
"""

import functools
import glob
import json
import os
import sys

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [HERE, os.path.join(os.path.dirname(HERE), "qemu")]
sys.dont_write_bytecode = True

from fleet import Host  # noqa: E402
from follow import PACKAGES, create_bare_tree  # noqa: E402
from lib.ceph import Ceph  # noqa: E402
from lib.cell import Tree, kill_all  # noqa: E402
from lib.harness import check, check_equal  # noqa: E402
from run import in_own_mount_namespace, run_steps  # noqa: E402
import virt  # noqa: E402

# What `check` may say of a VM, by whether the VM starts: if it tries the VM's rbd nodes, and if it can only
# name them.
TRIED, NAMED = {True: ("ok", "warning"), False: ("critical",)}, {True: ("unknown",), False: ("unknown",)}


class Domains:
    """The steps, and the ways in which a domain gets an image. Each way starts the domain "vm"."""

    def __init__(self, host, ceph):
        self.host, self.ceph, self.virsh, self.write = host, ceph, host.libvirt.virsh, host.libvirt.write

    def rbd(self, image, target="sda", more=""):
        return self.host.libvirt.disk("rbd", f"rbd/{image}", target, more)

    def source(self, image):
        (host, port), *_ = self.ceph.monitors
        return (
            f"<source protocol='rbd' name='rbd/{image}'><host name='{host}' port='{port}'/>"
            f"<auth username='vm'><secret type='ceph' uuid='{virt.SECRET}'/></auth></source>"
        )

    def overlay(self, *options, more="", inner=""):
        """The <disk> of a new qcow2 file with these options of `qemu-img create`."""
        self.host.shell("qemu-img", "create", "-q", "-f", "qcow2", *options, "/repo/overlay.qcow2", "1M")
        return (
            "<disk type='file'><driver type='qcow2'/><source "
            f"file='/repo/overlay.qcow2'>{inner}</source>{more}<target dev='sda' bus='scsi'/></disk>"
        )

    def define(self, disks="", arguments=(), name="vm", firmware=""):
        commandline = "".join(f"<qemu:arg value='{word}'/>" for word in arguments)
        text = virt.DOMAIN.format(name=name, disks=disks, commandline=commandline)
        self.virsh(
            "define",
            self.write("/repo/vm.xml", text.replace("</os>", f"{firmware}</os><features><acpi/></features>")),
        )

    def start(self, disks="", arguments=(), name="vm", firmware=""):
        self.define(disks, arguments, name, firmware)
        self.virsh("start", name)

    def select(self, drivers):
        self.write("/etc/default/qemu-block-rs", f'DRIVERS="{drivers}"\n')
        self.host.shell("qemu-block-rs", "select")

    def as_disk(self, image):
        self.start(self.rbd(image))

    def as_disk_of_a_domain_that_is_shut_off(self, image):
        self.as_disk(image)
        self.virsh("destroy", "vm")

    def as_cdrom(self, image):
        self.start(self.rbd(image, more="<readonly/>").replace("device='disk'", "device='cdrom'"))

    def as_hot_plugged_disk(self, image):
        self.start()
        self.virsh("attach-device", "vm", self.write("/repo/disk.xml", self.rbd(image)), "--persistent")

    def as_disk_of_the_next_start(self, image):
        self.start()
        self.virsh("attach-device", "vm", self.write("/repo/disk.xml", self.rbd(image)), "--config")

    def as_backing_store(self, image):
        self.start(
            self.overlay(
                more=(
                    "<backingStore type='network'><format "
                    f"type='raw'/>{self.source(image)}<backingStore/></backingStore>"
                )
            )
        )

    def as_backing_file_in_a_header(self, image):
        self.start(self.overlay("-u", "-F", "raw", "-b", f"rbd:rbd/{image}"))

    def as_data_store(self, image):
        self.start(
            self.overlay(
                "-o",
                "data_file=/repo/data",
                inner=f"<dataStore type='network'><format type='raw'/>{self.source(image)}</dataStore>",
            )
        )

    def as_nvram(self, image):
        self.host.shell("truncate", "-s", "1M", "/repo/code.fd")
        self.start(
            firmware=(
                "<loader readonly='yes' type='pflash'>/repo/code.fd</loader><nvram "
                f"type='network'>{self.source(image)}</nvram>"
            )
        )

    def by_the_command_line(self, image):
        self.start(arguments=("-drive", f"if=none,format=raw,file=rbd:rbd/{image}"))

    def by_an_overlay_of_the_command_line(self, image):
        self.overlay("-u", "-F", "raw", "-b", f"rbd:rbd/{image}")
        self.start(self.rbd("other"), ("-drive", "if=none,format=qcow2,file=/repo/overlay.qcow2"))

    def as_disk_of_two_vms(self, image, more=""):
        for name in ("first", "vm"):
            self.start(self.rbd(image, more=more), name=name)

    def as_shareable_disk_of_two_vms(self, image):
        self.as_disk_of_two_vms(image, "<shareable/>")

    def verdict(self):
        return json.loads(self.host.run("qemu-block-rs", "check", "--vms", "--json").out)

    def remove_domains(self):
        for name in self.virsh("list", "--all", "--name").split():
            self.host.run("virsh", "destroy", name)
            self.virsh("undefine", "--keep-nvram", name)

    def check_agrees(self, way, verdicts, **starts):
        """`starts`: image -> whether the VM starts with our driver."""
        for image, does_start in starts.items():
            self.select("")
            way(self, image)
            found, names = self.verdict(), sorted(self.virsh("list", "--all", "--name").split())
            for name in self.virsh("list", "--name").split():
                self.virsh("destroy", name)
            self.select("rbd")
            *_, done = (self.host.run("virsh", "start", name) for name in names)
            self.remove_domains()
            check((done.status == 0) == does_start, f"{image}: {done}")
            check(
                found["state"] in verdicts[does_start] and (found["images"] or verdicts is NAMED),
                f"{image}: {found}",
            )

    def packages_are_installed(self):
        self.host.libvirt.is_secret_private = False
        self.host.set_up()
        self.host.apt("install", "python3-rados", "python3-rbd", *self.host.packages_for_qemu(PACKAGES))
        # For the nodes that get neither monitors nor a key from libvirt.
        self.host.shell("install", "-D", "-m", "644", self.ceph.conf, "/etc/ceph/ceph.conf")
        for path in ("bash-completion/completions/qemu-block-rs", "qemu-block-rs/dashboard.json"):
            check(glob.glob(self.host.path(f"/usr/share/{path}")), path)

    def disk_that_neither_driver_opens_is_a_note(self):
        self.select("")
        for disk in (
            self.rbd("deleted"),
            self.rbd("good").replace("rbd/good", "deleted/good"),
            self.rbd("good", more="<readonly/>").replace("</source>", "<snapshot name='deleted'/></source>"),
        ):
            self.define(disk)
            found, done = self.verdict(), self.host.run("virsh", "start", "vm")
            self.remove_domains()
            check(done.status, done)
            check(found["state"] == "ok" and [one["kind"] for one in found["findings"]] == ["broken"], found)

    def spare_domain_on_an_exclusive_image_is_not_critical(self):
        """Each of the two starts with our driver while the other is shut off."""
        self.select("rbd")
        for name in ("first", "vm"):
            self.define(self.rbd("exclusive"), name=name)
        found = [self.verdict()]
        for name in ("first", "vm"):
            self.virsh("start", name)
            found.append(self.verdict())
            self.virsh("destroy", name)
        self.remove_domains()
        check_equal([one["state"] for one in found], ["warning"] * 3)

    def node_that_was_added_by_the_monitor_is_named(self):
        self.start(self.rbd("other"))
        check_equal(
            (self.verdict()["state"], "tainted: custom" in self.virsh("dominfo", "vm")), ("ok", False)
        )
        self.virsh(
            "qemu-monitor-command",
            "vm",
            json.dumps({"execute": "blockdev-add", "arguments": self.ceph.node("good")}),
        )
        first = self.verdict()["findings"][0]
        self.remove_domains()
        check_equal(
            (first["kind"], first["subjects"]),
            ("not-checked", [{"image": "rbd/good", "vm": "vm", "disk": "r"}]),
        )

    def top_and_the_metrics_have_the_names_of_libvirt(self):
        self.select("rbd")
        self.as_backing_store("other")
        self.virsh("attach-device", "vm", self.write("/repo/disk.xml", self.rbd("good", "sdb")), "--live")
        disks = json.loads(self.host.shell("qemu-block-rs", "top", "--json"))["disks"]
        check_equal(
            {disk["name"]: disk["image"] for disk in disks}, {"vm/sda[2]": "rbd/other", "vm/sdb": "rbd/good"}
        )
        check("rbd/good" in self.host.shell("qemu-block-rs", "disk", "vm/sdb"), "no disk")
        self.host.shell("mkdir", "-p", "/var/lib/prometheus/node-exporter")
        self.host.shell("systemctl", "start", "qemu-block-rs-metrics.service")
        text = self.host.shell("cat", "/var/lib/prometheus/node-exporter/qemu-block-rs.prom")
        check('domain="vm",target_device="sdb",image="rbd/good"' in text and "pid=" not in text, text)


def agreement(way, verdicts=TRIED, name="", **starts):
    step = functools.partial(
        Domains.check_agrees, way=way, verdicts=verdicts, **(starts or {"good": True, "refused": False})
    )
    step.__name__ = f"check_agrees_with_the_start_for_an_image_{name or way.__name__}"
    return step


Domains.STEPS = (
    Domains.packages_are_installed,
    Domains.disk_that_neither_driver_opens_is_a_note,
    Domains.spare_domain_on_an_exclusive_image_is_not_critical,
    *map(
        agreement,
        (
            Domains.as_disk,
            Domains.as_cdrom,
            Domains.as_hot_plugged_disk,
            Domains.as_disk_of_the_next_start,
            Domains.as_backing_store,
            Domains.as_backing_file_in_a_header,
            Domains.as_data_store,
            Domains.as_nvram,
            Domains.as_disk_of_a_domain_that_is_shut_off,
        ),
    ),
    agreement(Domains.by_the_command_line, NAMED),
    agreement(Domains.by_an_overlay_of_the_command_line, NAMED),
    agreement(Domains.as_disk_of_two_vms, good=False, exclusive=False),
    agreement(Domains.as_shareable_disk_of_two_vms, good=True, exclusive=False),
    agreement(
        Domains.as_disk,
        name="with_one_writer_or_a_users_lock",
        exclusive=True,
        locked=True,
        exclusive_and_locked=False,
    ),
    Domains.node_that_was_added_by_the_monitor_is_named,
    Domains.top_and_the_metrics_have_the_names_of_libvirt,
)


def create_images(ceph):
    for name in ("good", "other", "exclusive", "locked", "exclusive_and_locked"):
        ceph.rbd("create", "-s", "1M", name)
        if "exclusive" in name:
            ceph.rbd("config", "image", "set", name, "rbd_default_map_options", "exclusive")
        if "locked" in name:
            ceph.rbd("lock", "add", name, "mine")
    with open(os.path.join(os.path.dirname(ceph.conf), "stream"), "wb") as file:
        file.write(bytes(1 << 20))
    ceph.rbd(
        "migration",
        "prepare",
        "--import-only",
        "--source-spec",
        json.dumps({"type": "raw", "stream": {"type": "file", "file_path": file.name}}),
        "refused",
    )


def main():
    in_own_mount_namespace()
    ceph = Ceph("packages-domains", "trixie")
    host = Host("domains", ceph)

    def prepare():
        create_bare_tree()
        ceph.destroy()
        ceph.start()
        ceph.pool("rbd")
        create_images(ceph)
        return Domains(host, ceph)

    try:
        return run_steps("domains", prepare)
    finally:
        kill_all()
        Tree.close_all()
        ceph.destroy()
        host.remove()


if __name__ == "__main__":
    sys.exit(main())
