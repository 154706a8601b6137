#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Local users attack root through the installed packages: through `check`, the metrics timer, the rebuild's
test, and the removal.

usage: security.py     (after scripts/deb.sh --tree trixie)

A bare Debian 13 is booted with systemd, libvirt and the node exporter, with a real Ceph beside it. The steps
depend on each other, so the first that fails is the last.
"""

import glob
import json
import os
import sys

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [HERE, os.path.join(os.path.dirname(HERE), "qemu")]
sys.dont_write_bytecode = True

from fleet import Host  # noqa: E402
from follow import NOBODY, PACKAGES, USER, built_packages, create_bare_tree  # noqa: E402
from lib.ceph import Ceph  # noqa: E402
from lib.cell import Tree, kill_all  # noqa: E402
from lib.harness import check, check_equal  # noqa: E402
from lib.trap import Trap  # noqa: E402
from run import in_own_mount_namespace, run_steps  # noqa: E402
import virt  # noqa: E402

SERVICE, EXPORTER, TARGET = (
    "qemu-block-rs-metrics.service",
    "/var/lib/prometheus/node-exporter",
    "/etc/bash_completion.d",
)
METRICS = f"{EXPORTER}/qemu-block-rs.prom"
PROMETHEUS = ("setpriv", "--reuid=prometheus", "--regid=prometheus", "--clear-groups")
TEST_MODULES = """
import glob, shutil, sys
sys.path.insert(0, "/usr/lib/qemu-block-rs")
from qemu_block_rs import rebuild
build = rebuild.installed_build()
rebuild.prepare()
ours = rebuild.machine.OURS
for path in glob.glob(f"{ours}/*.so") + glob.glob(f"{ours}/{build.stamp}/*.so"):
    shutil.copy(path, rebuild.STAGING)
for driver in rebuild.machine.DRIVERS:
    rebuild.test_module(driver, sys.argv[1:])
"""


class Attacks:
    """The steps, in their order."""

    def __init__(self, host, ceph):
        self.host, self.ceph = host, ceph

    def trap(self, owner):
        return Trap(self.host, self.ceph, owner, compiler="trixie")

    def start_domain(self, source=""):
        """`source`: more elements for the disk's <source>."""
        libvirt = self.host.libvirt
        disk = libvirt.disk("rbd", "rbd/web", "sda").replace("</source>", f"{source}</source>")
        self.host.run("virsh", "destroy", "web")
        libvirt.virsh(
            "create",
            libvirt.write("/repo/vm.xml", virt.DOMAIN.format(name="web", disks=disk, commandline="")),
        )

    def check_vms(self, status, *words, cwd="/"):
        done = self.host.run("qemu-block-rs", "check", "--vms", "--json", *words, cwd=cwd)
        check(done.status == status, done)
        return json.loads(done.out)

    def packages_are_installed(self):
        self.host.libvirt.is_secret_private = False
        self.host.set_up()
        packages = self.host.packages_for_qemu(PACKAGES)
        # The exporter would listen on all addresses of the network, which the tree shares.
        self.host.shell("systemctl", "mask", "prometheus-node-exporter.service")
        self.host.apt("install", "python3-rados", "python3-rbd", "prometheus-node-exporter", *packages)
        check_equal(glob.glob(self.host.path("/etc/ceph/*.conf")), [])
        self.host.shell("qemu-block-rs", "enable")

    def check_reads_no_configuration_of_the_working_directory(self):
        self.start_domain()
        with self.trap("nobody") as trap:
            found = self.host.run("qemu-block-rs", "check", "--vms", cwd=trap.folder)
            check_equal(trap.users(), set())
        check(found.out.startswith("OK: 1 image checked"), found)

    def configuration_of_a_domain_that_another_user_owns_loads_no_library(self):
        with self.trap("nobody") as trap:
            self.start_domain(f"<config file='{trap.conf}'/>")
            found = self.check_vms(3)
            check_equal(trap.users(), set())
            check("the image opens, but librbd" in found["findings"][0]["text"], found)
            self.host.shell("sed", "-i", "/^rbd_plugins/d", trap.conf)
            check_equal(self.check_vms(0)["images"], 1)

    def library_that_roots_own_configuration_names_does_not_run_as_root(self):
        with self.trap("root") as trap:
            self.host.run("qemu-block-rs", "check", "--id", "vm", "--conf", trap.conf, "rbd")
            check(trap.users() and min(trap.users()) > 65534, trap.users())

    def timer_writes_the_metrics_of_a_vm_of_another_user(self):
        key = self.ceph.key("vm")
        monitors = "\\;".join(f"{host}\\:{port}" for host, port in self.ceph.monitors)
        self.host.shell(
            *NOBODY,
            "sh",
            "-c",
            '"$@" < /dev/null > /dev/null 2>&1',
            "sh",
            "qemu-nbd",
            "--fork",
            "-r",
            "-f",
            "raw",
            "-k",
            "/tmp/nbd",
            f"rbd:rbd/other:id=vm:key={key}:mon_host={monitors}",
        )
        self.host.shell("systemctl", "start", SERVICE)
        text = self.host.shell("cat", METRICS)
        check(
            'image="rbd/other"' in text
            and 'qemu_block_rs_status{state="ok"} 1' in text
            and "qemu_block_rs_unread_processes 0" in text,
            text,
        )
        check_equal(text.count('driver="rbd",provider="qemu-block-rs"'), 3)

    def timer_follows_no_link_of_the_user_prometheus(self):
        self.host.shell("mkdir", "-p", TARGET)
        self.host.shell(*PROMETHEUS, "sh", "-ec", f"mv {EXPORTER} {EXPORTER}.old; ln -s {TARGET} {EXPORTER}")
        done = self.host.run("systemctl", "start", SERVICE)
        check_equal([name for name in os.listdir(self.host.path(TARGET)) if "qemu-block-rs" in name], [])
        self.host.shell("journalctl", "--sync")
        said = self.host.shell("journalctl", "-t", "qemu-block-rs")
        check(done.status and "symbolic link that the user prometheus can change" in said, said)

    def removal_follows_no_link_of_the_user_prometheus(self):
        self.host.shell("touch", f"{TARGET}/qemu-block-rs.prom")
        self.host.apt("remove", "qemu-block-rs")
        self.host.shell("rm", f"{TARGET}/qemu-block-rs.prom")

    def removal_deletes_the_metrics(self):
        self.host.shell(*PROMETHEUS, "sh", "-ec", f"rm {EXPORTER}; mv {EXPORTER}.old {EXPORTER}")
        self.host.apt("install", *built_packages())
        self.host.shell("test", "-s", METRICS)
        self.host.apt("remove", "qemu-block-rs")
        self.host.shell("test", "!", "-e", METRICS)

    def rebuild_tests_the_scratch_image_without_root_but_with_a_key_of_root(self):
        """The modules of the package stand in for rebuilt ones. A script in the place of qemu-io notes its
        user."""
        self.host.apt("install", *built_packages())
        self.host.shell(
            "sh", "-ec", "install -m 666 /dev/null /run/users; mv /usr/bin/qemu-io /usr/bin/qemu-io.real"
        )
        self.host.libvirt.write(
            "/usr/bin/qemu-io",
            '#!/bin/sh\nLD_PRELOAD= id -un >> /run/users\nexec /usr/bin/qemu-io.real "$@"\n',
        )
        self.host.shell("chmod", "755", "/usr/bin/qemu-io")
        self.host.shell("python3", "-B", "-c", TEST_MODULES, self.ceph.url("rbd/scratch", id="vm"))
        check(any(self.ceph.export("rbd/scratch")), "the scratch image was not written")
        check_equal(set(self.host.shell("cat", "/run/users").split()), {USER})

    STEPS = (
        packages_are_installed,
        check_reads_no_configuration_of_the_working_directory,
        configuration_of_a_domain_that_another_user_owns_loads_no_library,
        library_that_roots_own_configuration_names_does_not_run_as_root,
        timer_writes_the_metrics_of_a_vm_of_another_user,
        timer_follows_no_link_of_the_user_prometheus,
        removal_follows_no_link_of_the_user_prometheus,
        removal_deletes_the_metrics,
        rebuild_tests_the_scratch_image_without_root_but_with_a_key_of_root,
    )


def main():
    in_own_mount_namespace()
    ceph = Ceph("packages-security", "trixie")
    host = Host("security", ceph)

    def prepare():
        create_bare_tree()
        ceph.destroy()
        ceph.start()
        ceph.pool("rbd")
        for name in ("web", "other", "scratch"):
            ceph.rbd("create", "-s", "16M", name)
        return Attacks(host, ceph)

    try:
        return run_steps("security", prepare)
    finally:
        kill_all()
        Tree.close_all()
        ceph.destroy()
        host.remove()


if __name__ == "__main__":
    sys.exit(main())
