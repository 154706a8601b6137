# SPDX-License-Identifier: GPL-2.0-or-later
"""A domain of the distribution's libvirt with a disk on Ceph and one on Gluster, in a private tree. Its guest
has no system."""

import json
import os
import re
import signal
import time

from lib.harness import Skip, check, check_equal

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
  <devices><emulator>/usr/bin/qemu-system-x86_64</emulator>
    <controller type='scsi' model='virtio-scsi'/>{disks}</devices>
  <qemu:commandline>{commandline}</qemu:commandline>
</domain>
"""


class Domain:
    """The domain "vm", and the libvirtd that looks after it; use as a context."""

    def __init__(self, tree, ceph, gluster, is_secret_private=True):
        self.tree, self.ceph, self.gluster, self.is_secret_private = tree, ceph, gluster, is_secret_private
        self.daemon = None

    def disk(self, protocol, name, target, more=""):
        """The description of a disk as a management tool writes it, with `more` elements."""
        if protocol == "rbd":
            (host, port), *_ = self.ceph.monitors
            auth = f"<auth username='vm'><secret type='ceph' uuid='{SECRET}'/></auth>"
        else:
            host, port, auth = self.gluster.host, self.gluster.port, ""
        return (
            "<disk type='network' device='disk'><driver name='qemu' type='raw' cache='none' "
            f"discard='unmap'/>{auth}<source protocol='{protocol}' name='{name}'><host name='{host}' "
            f"port='{port}'/></source><target dev='{target}' bus='scsi'/>{more}</disk>"
        )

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
        self.daemon = self.tree.start(
            "unshare",
            "--mount",
            "sh",
            "-c",
            "umount -l /sys/fs/cgroup; exec libvirtd",
            cwd="/",
            stdout=self.log,
            stderr=self.log,
        )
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
        # libvirt does not let a private secret become readable.
        self.tree.run("virsh", "-q", "-c", URI, "secret-undefine", SECRET, cwd="/")
        private = "yes" if self.is_secret_private else "no"
        self.virsh(
            "secret-define",
            self.write(
                "/repo/secret.xml",
                f"<secret ephemeral='no' private='{private}'><uuid>{SECRET}</uuid>"
                "<usage type='ceph'><name>vm</name></usage></secret>",
            ),
        )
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
        text = DOMAIN.format(
            name="vm",
            commandline=commandline,
            disks="".join(self.disk(*source, target) for target, source in disks.items()),
        )
        # An earlier step may have left its definition.
        self.tree.run("virsh", "-q", "-c", URI, "undefine", "vm", cwd="/")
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
        domain.virsh(
            "snapshot-create-as",
            "vm",
            "--disk-only",
            "--no-metadata",
            "--diskspec",
            f"{target},file={overlay}",
            "--diskspec",
            f"{'sdb' if target == 'sda' else 'sda'},snapshot=no",
        )
        domain.virsh("blockcommit", "vm", target, "--active", "--pivot", "--wait")
    domain.virsh("managedsave", "vm")
    end = time.monotonic() + 30
    while domain.pid() and time.monotonic() < end:
        time.sleep(0.05)
    domain.virsh("start", "vm")
    domain.virsh(
        "blockcopy",
        "vm",
        "sda",
        "--dest",
        "/repo/copy.img",
        "--format",
        "raw",
        "--transient-job",
        "--pivot",
        "--wait",
    )
    check("/repo/copy.img" in domain.virsh("domblklist", "vm"), "the disk was not moved")
    domain.virsh("destroy", "vm")
    domain.virsh("undefine", "vm")


def check_finds_the_disks_of_running_vms(domain, stranger):
    """`qemu-block-rs check --vms`, for a Domain whose secret libvirt gives out. QEMU's own drivers are
    selected.

    `stranger` is the process id of a VM with an rbd disk that libvirt doesn't know, so no check is complete.
    """
    tree, ceph = domain.tree, domain.ceph

    def findings(status, *words):
        done = tree.run("qemu-block-rs", "check", "--vms", "--json", *words, cwd="/")
        found = json.loads(done.out)["findings"]
        # The host's other VMs, if it has any, are unknown to this libvirt.
        strangers = [
            subject["pid"] for finding in found for subject in finding["subjects"] if "pid" in subject
        ]
        check(stranger in strangers and domain.pid() not in strangers and done.status == status, done)
        return {
            (finding["kind"], subject.get("disk"), subject.get("image") or subject["user"])
            for finding in found
            for subject in finding["subjects"]
            if "pid" not in subject
        }

    for name in ("tuned", "base"):
        ceph.rbd("create", "-s", "16M", name)
    ceph.rbd("snap", "create", "base@s")
    ceph.rbd("config", "image", "set", "tuned", "rbd_cache", "true")
    tree.shell("truncate", "-s", "1M", "/repo/stream")
    source = json.dumps({"type": "raw", "stream": {"type": "file", "file_path": "/repo/stream"}})
    tree.shell(
        "rbd",
        "--conf",
        ceph.conf,
        "migration",
        "prepare",
        "--import-only",
        "--source-spec",
        source,
        "rbd/import",
    )
    domain.start(sda=("rbd", "rbd/tuned"), sdb=("gluster", "vol/a.img"))
    check(all("/qemu-block-rs/" not in module for module in domain.modules()), domain.modules())
    wanted = {
        ("gluster", "sdb", "vol/a.img"),
        *((kind, "sda", "rbd/tuned") for kind in ("setting", "read-ahead")),
    }
    check_equal(findings(3), wanted)

    snapshot = domain.disk("rbd", "rbd/base", "sdd", "<readonly/>").replace(
        "</source>", "<snapshot name='s'/></source>"
    )
    for disk in (domain.disk("rbd", "rbd/import", "sdc"), snapshot):
        domain.virsh("attach-device", "vm", domain.write("/repo/disk.xml", disk), "--live")
    # Below an overlay, the image is only read.
    domain.virsh(
        "snapshot-create-as",
        "vm",
        "--disk-only",
        "--no-metadata",
        "--diskspec",
        "sda,file=/repo/overlay.qcow2",
        *(word for target in ("sdb", "sdc", "sdd") for word in ("--diskspec", f"{target},snapshot=no")),
    )
    wanted = {("gluster", "sdb", "vol/a.img"), ("refused", "sdc", "rbd/import")}
    check_equal(findings(2, "--compare", "newest"), wanted)

    domain.is_secret_private = True
    domain.add_secret()
    check(
        {("not-checked", None, "client.vm"), ("not-checked", "sdc", "rbd/import")} <= findings(3),
        "the key is not missed",
    )
    check_equal(findings(2, "--keyring", ceph.keyring()), wanted)
