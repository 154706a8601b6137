#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""A new operator with the built packages and without the source: the switch, the way back, a core dump, and
the manual. The same packages beside the QEMU of Proxmox VE. And a packager, who builds the modules again.

usage: switch.py     (after scripts/deb.sh --tree trixie)

A bare Debian 13 is booted with systemd and libvirt, with a real Ceph beside it. The steps depend on each
other, so the first that fails is the last.
"""

import contextlib
import glob
import os
import re
import sys
from pathlib import Path

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [HERE, os.path.join(os.path.dirname(HERE), "qemu")]
sys.dont_write_bytecode = True

import virt
from domains import create_images
from fleet import STOCK, US, Host
from follow import PACKAGES, SETTINGS, built_packages, create_bare_tree
from lib.cell import TOP, Tree, kill_all
from lib.ceph import Ceph
from lib.harness import check, check_equal
from run import NOBODY, Scratch, in_own_mount_namespace, run_steps

# The relations of the real package that concern Debian's QEMU.
PROXMOX = """Package: pve-qemu-kvm
Version: 10.0.2-4
Architecture: all
Maintainer: Nobody <a@b.invalid>
Conflicts: kvm, qemu, qemu-kvm, qemu-system-common, qemu-system-data, qemu-system-x86, qemu-utils
Provides: qemu-system-x86, qemu-utils
Description: stands for the QEMU of Proxmox VE
"""


class Operator:
    """The steps, in their order."""

    def __init__(self, host, proxmox, ceph):
        self.host, self.proxmox, self.ceph, self.virsh = host, proxmox, ceph, host.libvirt.virsh

    def command(self, *words, status=0):
        done = self.host.run("qemu-block-rs", *words)
        check(done.status == status and "Traceback" not in done.err, done)
        return done.out + done.err

    def installation_changes_no_vm(self):
        self.host.libvirt.is_secret_private = False
        self.host.set_up()
        # Each tree sees the checkout.
        for name in ("docs", "packaging", "scripts", "tools"):
            self.host.shell("mount", "-t", "tmpfs", "nothing", f"{TOP}/{name}")
        self.host.apt("install", "--install-recommends", *self.host.packages_for_qemu(PACKAGES))
        self.host.start_domain("web")
        self.host.expect(0, web=STOCK)

    def enable_stops_at_a_refused_image(self):
        disks = self.host.libvirt.disk("rbd", "rbd/refused", "sda")
        text = virt.DOMAIN.format(name="import", disks=disks, commandline="")
        self.virsh("define", self.host.libvirt.write("/repo/vm.xml", text))
        said = self.command("enable", status=1)
        check("import sda: rbd/refused" in said and "nothing was changed" in said, said)
        self.host.expect(0, web=STOCK)
        self.virsh("undefine", "import")

    def enable_and_a_restart_give_the_vm_our_driver(self):
        said = self.command("enable")
        check("OK: 1 image checked" in said and "! " in said and "(web): rbd: QEMU's own" in said, said)
        self.host.restart_domain("web")
        self.host.write_disk("web", 1)
        self.host.expect(0, web=US)

    def user_without_root_is_told_so(self):
        done = self.host.run("runuser", "-u", "nobody", "qemu-block-rs", "disable")
        check(done.status == 1 and "needs root" in done.err, done)

    def disable_leads_back_and_status_warns_until_the_restart(self):
        self.command("disable")
        self.host.expect(1, web=US)
        check('qemu_block_rs_status{state="warning"} 1' in self.command("metrics"), "the metrics are OK")
        self.host.restart_domain("web")
        self.host.expect(0, web=STOCK)

    def reinstalled_qemu_is_not_switched_without_the_setting(self):
        self.host.libvirt.write(SETTINGS, '#DRIVERS="gluster rbd"\n')
        self.host.apt("install", "--reinstall", "qemu-block-extra")
        self.host.restart_domain("web")
        self.host.expect(0, web=STOCK)

    def core_dump_names_our_functions_and_lines_with_the_dbgsym_package(self):
        def frames():
            said = self.host.shell("gdb", "-batch", "-ex", "thread apply all bt", "qemu-io", "/root/core")
            return re.findall(r"(?m)^#\d+ .*(?:qemu_block_rs::| at \S*src/\S+\.rs:).*", said)

        self.host.apt("install", "gdb")
        # As if librados had crashed in a read.
        crash = ("set breakpoint pending on", "break rados_aio_read_op_operate", "run", "gcore /root/core")
        self.host.shell(
            *("gdb", "-batch", *(word for line in crash for word in ("-ex", line)), "--args"),
            *("qemu-io", "-f", "raw", "-c", "read 0 4k", self.ceph.url("rbd/good")),
            QEMU_MODULE_DIR="/usr/lib/qemu-block-rs/on",
        )
        check_equal(frames(), [])
        self.host.apt("install", *glob.glob(f"{PACKAGES}/{self.host.modules_package()}-dbgsym_*.deb"))
        found = frames()
        check(any("qemu_block_rs::driver::rbd::" in frame for frame in found), found)
        check(any(re.search(r"src/driver/rbd/\S+\.rs:[1-9]", frame) for frame in found), found)
        print("# " + "\n# ".join(found))

    def installed_manual_has_no_dead_link(self):
        links = [
            page.parent / target
            for page in Path(self.host.path("/usr/share/doc/qemu-block-rs")).rglob("*.md")
            for target in re.findall(r"\]\(([^():#]+)[#)]", page.read_text(encoding="utf-8"))
        ]
        check(len(links) > 100, links)
        check_equal([link for link in links if not link.exists()], [])

    def no_package_removes_the_qemu_of_proxmox(self):
        tree = self.proxmox
        tree.mount()
        os.makedirs(tree.path("/pve/DEBIAN"))
        Path(tree.path("/pve/DEBIAN/control")).write_text(PROXMOX, encoding="utf-8")
        tree.shell("sh", "-ec", "dpkg-deb -b /pve /pve.deb; dpkg -i /pve.deb")
        tree.apt("update")
        plan = tree.shell("apt-get", "--simulate", "--install-recommends", "install", *built_packages())
        check_equal(re.findall(r"(?m)^(?:Remv \S+|Inst qemu-(?!block-rs)\S+)", plan), [])

    def tools_work_without_the_qemu_of_debian(self):
        self.proxmox.apt("install", *glob.glob(f"{PACKAGES}/qemu-block-rs_*.deb"))
        # As the tree sees the processes of the other tests.
        alone = ("unshare", "--pid", "--fork", "--mount-proc", "qemu-block-rs")
        check(self.proxmox.shell(*alone, "status").startswith("OK: "), "status")
        self.proxmox.shell(*alone, "top", "--once")
        done = self.proxmox.run(*alone, "enable", cwd="/")
        check(done.status == 1 and "qemu-block-extra is not installed" in done.err, done)

    def qemu_of_debian_that_comes_later_can_be_switched(self):
        self.proxmox.apt("install", "pve-qemu-kvm-", "qemu-utils", "qemu-block-extra")
        self.proxmox.apt("install", *self.proxmox.packages_for_qemu(PACKAGES))
        self.proxmox.enable()
        self.proxmox.apt("purge", "qemu-block-rs")
        check_equal(self.proxmox.shell("dpkg", "--verify", "qemu-block-extra"), "")

    def modules_build_from_their_source_package_and_its_build_dependencies(self):
        tree, name = self.proxmox, self.proxmox.modules_package()
        (source,) = glob.glob(f"{PACKAGES}/{name}_*.dsc")
        tree.apt("install", *(path for path in built_packages() if name not in path))
        tree.apt("build-dep", source)
        tree.shell("install", "-d", "-o", "nobody", "/packager")
        # The build writes the source package again.
        files = (source, *glob.glob(f"{PACKAGES}/{name}_*.tar.*"))
        tree.shell("install", "-m", "644", "-o", "nobody", *files, "/packager")
        build = "dpkg-source -x *.dsc source; cd source; dpkg-buildpackage -us -uc"
        tree.shell("unshare", "--net", *NOBODY, "sh", "-ec", build, cwd="/packager")
        tree.shell("sh", "-ec", f"dpkg -i /packager/{name}*.deb")
        tree.enable()

    STEPS = (
        installation_changes_no_vm,
        enable_stops_at_a_refused_image,
        enable_and_a_restart_give_the_vm_our_driver,
        user_without_root_is_told_so,
        disable_leads_back_and_status_warns_until_the_restart,
        reinstalled_qemu_is_not_switched_without_the_setting,
        core_dump_names_our_functions_and_lines_with_the_dbgsym_package,
        installed_manual_has_no_dead_link,
        no_package_removes_the_qemu_of_proxmox,
        tools_work_without_the_qemu_of_debian,
        qemu_of_debian_that_comes_later_can_be_switched,
        modules_build_from_their_source_package_and_its_build_dependencies,
    )


def main():
    in_own_mount_namespace()
    ceph = Ceph("packages-switch", "trixie")
    host, proxmox = Host("switch", ceph), Scratch("trixie", "trixie-bare", "proxmox")
    with contextlib.ExitStack() as cleanup:
        for action in (host.remove, proxmox.remove, ceph.destroy, Tree.close_all, kill_all):
            cleanup.callback(action)

        def prepare():
            create_bare_tree()
            ceph.destroy()
            ceph.start()
            ceph.pool("rbd")
            create_images(ceph)
            ceph.rbd("create", "-s", "16M", "web")
            return Operator(host, proxmox, ceph)

        return run_steps("switch", prepare)


if __name__ == "__main__":
    sys.exit(main())
