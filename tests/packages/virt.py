# SPDX-License-Identifier: GPL-2.0-or-later
"""A domain of the distribution's libvirt with a disk on Ceph and one on Gluster, in a private tree. Its guest has no system."""

import os
import re
import signal
import time

from lib.harness import Skip, check

CONF = "/etc/libvirt"
URI = "qemu:///system"
SECRET = "5d0ee0ce-7c6b-4b9a-9f2b-3b1f0d2f7a10"
# Nothing that reaches out of the tree: no network, no control groups, no other users.
SETTINGS = """namespaces = []
security_driver = "none"
user = "root"
group = "root"
dynamic_ownership = 0
remember_owner = 0
stdio_handler = "file"
"""
DOMAIN = """<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>{name}</name><memory unit='MiB'>64</memory><vcpu>1</vcpu>
  <os><type arch='x86_64'>hvm</type></os>
  <devices><emulator>/usr/bin/qemu-system-x86_64</emulator><controller type='scsi' model='virtio-scsi'/>{disks}</devices>
  <qemu:commandline>{commandline}</qemu:commandline>
</domain>
"""


class Domain:
    """The domain "vm", and the libvirtd that looks after it; use as a context."""

    def __init__(self, tree, ceph, gluster):
        self.tree, self.ceph, self.gluster = tree, ceph, gluster
        self.daemon = None

    def disk(self, protocol, name, target):
        """The description of a disk as a management tool writes it."""
        if protocol == "rbd":
            (host, port), *_ = self.ceph.monitors
            auth = f"<auth username='vm'><secret type='ceph' uuid='{SECRET}'/></auth>"
        else:
            host, port, auth = self.gluster.host, self.gluster.port, ""
        return (f"<disk type='network' device='disk'><driver name='qemu' type='raw' cache='none' discard='unmap'/>{auth}"
                f"<source protocol='{protocol}' name='{name}'><host name='{host}' port='{port}'/></source>"
                f"<target dev='{target}' bus='scsi'/></disk>")

    def write(self, name, text):
        path = self.tree.path(name)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w", encoding="utf-8") as file:
            file.write(text)
        return name

    def virsh(self, *words):
        return self.tree.shell("virsh", "-q", "-c", URI, *words, timeout=120)

    def __enter__(self):
        self.write(f"{CONF}/qemu.conf", SETTINGS)
        self.write(f"{CONF}/libvirtd.conf", 'auth_unix_rw = "none"\nauth_unix_ro = "none"\n')
        drivers = self.tree.path("/usr/lib/x86_64-linux-gnu/libvirt/connection-driver")
        for name in os.listdir(drivers):
            if re.search(r"_(network|nwfilter|interface|nodedev|lxc|vbox|xen|libxl)\.so$", name):
                os.remove(os.path.join(drivers, name))
        # Its package libvirt-daemon-system would make it, and start services.
        self.tree.run("useradd", "--system", "--user-group", "libvirt-qemu", cwd="/")
        # Without control groups, which are the machine's.
        self.log = open(self.tree.path("/repo/libvirtd.log"), "wb")
        self.daemon = self.tree.start("unshare", "--mount", "sh", "-c", "umount -l /sys/fs/cgroup; exec libvirtd", cwd="/",
                                      stdout=self.log, stderr=self.log)
        end = time.monotonic() + 60
        while self.tree.run("virsh", "-q", "-c", URI, "list", cwd="/").status:
            if self.daemon.poll() is not None or time.monotonic() > end:
                self.__exit__()
                with open(self.log.name, encoding="utf-8", errors="replace") as log:
                    raise Skip(f"libvirtd does not run here: {log.read().strip().rsplit(chr(10), 1)[-1]}")
            time.sleep(0.2)
        self.add_secret()
        return self

    def add_secret(self):
        self.virsh("secret-define", self.write("/repo/secret.xml", f"<secret ephemeral='no' private='yes'><uuid>{SECRET}</uuid>"
                                               "<usage type='ceph'><name>vm</name></usage></secret>"))
        self.virsh("secret-set-value", SECRET, "--base64", self.ceph.key("vm"))

    def __exit__(self, *_):
        if self.pid():
            os.kill(self.pid(), signal.SIGKILL)
        self.daemon.kill()
        self.daemon.wait()
        self.log.close()

    def pid(self):
        """The process of the domain, or None."""
        try:
            with open(self.tree.path("/run/libvirt/qemu/vm.pid"), encoding="utf-8") as file:
                pid = int(file.read())
            return pid if os.path.exists(f"/proc/{pid}") else None
        except (OSError, ValueError):
            return None

    def start(self, commandline="", **disks):
        """Define and start it; each disk is TARGET=(PROTOCOL, NAME)."""
        text = DOMAIN.format(name="vm", commandline=commandline, disks="".join(self.disk(*source, target) for target, source in disks.items()))
        self.virsh("define", self.write("/repo/vm.xml", text))
        self.virsh("start", "vm")

    def modules(self):
        """The block modules for Ceph and Gluster that its QEMU has loaded."""
        with open(f"/proc/{self.pid()}/maps", encoding="utf-8") as maps:
            return sorted(set(re.findall(r"(/\S*block-(?:rbd|gluster)\.so\S*)", maps.read())))

    def capacity(self, target):
        return int(re.search(r"Capacity: *(\d+)", self.virsh("domblkinfo", "vm", target))[1])


def disks_change_while_the_domain_runs(domain, more):
    """What management tools do with disks; `more`: a further disk to plug in, (PROTOCOL, NAME)."""
    domain.virsh("attach-device", "vm", domain.write("/repo/disk.xml", domain.disk(*more, "sdc")), "--live")
    check(domain.capacity("sdc") > 0, "the disk that was plugged in has no size")
    domain.virsh("detach-disk", "vm", "sdc", "--live")
    for target in ("sda", "sdb"):
        domain.virsh("blockresize", "vm", target, "24M")
        check(domain.capacity(target) == 24 << 20, f"{target} was not resized")
        overlay = f"/repo/{target}.qcow2"
        domain.virsh("snapshot-create-as", "vm", "--disk-only", "--no-metadata", "--diskspec", f"{target},file={overlay}", "--diskspec",
                     f"{'sdb' if target == 'sda' else 'sda'},snapshot=no")
        domain.virsh("blockcommit", "vm", target, "--active", "--pivot", "--wait")
    domain.virsh("managedsave", "vm")
    end = time.monotonic() + 30
    while domain.pid() and time.monotonic() < end:
        time.sleep(0.05)
    domain.virsh("start", "vm")
    domain.virsh("blockcopy", "vm", "sda", "--dest", "/repo/copy.img", "--format", "raw", "--transient-job", "--pivot", "--wait")
    check("/repo/copy.img" in domain.virsh("domblklist", "vm"), "the disk was not moved")
    domain.virsh("destroy", "vm")
    domain.virsh("undefine", "vm")
