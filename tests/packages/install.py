#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The installation on one host, with the README's commands and the advice of `status` as they are printed.

usage: install.py     (after scripts/deb.sh --tree trixie)

A bare Debian 13 is booted with systemd and libvirt, with a real Ceph beside it. A user with sudo and umask
027 has the source below /opt. The host has the oldest QEMU that Debian offers, and then the one of the
backports. The Rust library is taken from the packages in build/deb. The host's private tree stays in
build/packages/install-kept for the next run. The steps depend on each other, so the first that fails is the
last.
"""

import contextlib
import glob
import os
import re
import sys

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [HERE, os.path.join(os.path.dirname(HERE), "qemu")]
sys.dont_write_bytecode = True

from fleet import STOCK, US, Host  # noqa: E402
from follow import DEADLINE, PACKAGES, QEMU, SERVICE, create_bare_tree, poll  # noqa: E402
from lib import manual  # noqa: E402
from lib.ceph import Ceph  # noqa: E402
from lib.cell import BUILD, TOP, Tree, kill_all  # noqa: E402
from lib.harness import check, check_equal  # noqa: E402
from run import in_own_mount_namespace, run_steps  # noqa: E402

SOURCE = "/opt/qemu-block-rs"
AS_USER = ("setpriv", "--reuid=ops", "--regid=ops", "--init-groups")
VARIABLES = {
    "HOME": "/home/ops",
    "QBR_ARCHIVE": "/opt/kit/usr/lib/x86_64-linux-gnu/libqemu_block_rs.a",
    "SSL_CERT_FILE": "/etc/host-ca-certificates.crt",
}
# Directories of the host's build/, and the ones that are mounted there to save downloads.
KEPT = {
    "roots": "packages/install-kept/roots",
    "cache": "packages/install-kept/cache",
    "src": "src",
    "cargo-home": "cargo-home",
}


def commands(example):
    return [line.partition(" #")[0].strip() for line in example.splitlines()]


class Installation:
    """The steps, in their order."""

    def __init__(self, host):
        self.host = host
        self.build, *self.install = commands(manual.block("readme-install"))

    def paste(self, *lines, status=0):
        """The user runs these lines in the source directory. All that they print."""
        script = "\n".join(("umask 027", "exec 2>&1", *lines))
        done = self.host.run(
            *AS_USER, "bash", "-ec", script, cwd=SOURCE, variables=VARIABLES, timeout=2 * DEADLINE
        )
        check(done.status == status, done)
        return done.out

    def packages(self):
        return set(self.host.shell("dpkg-query", "-W", "-f", "${Package}=${Version}\n").split())

    def qemu(self):
        return self.host.shell("dpkg-query", "-W", "-f", "${Version}", "qemu-block-extra")

    def set_up(self):
        host = self.host
        host.libvirt.is_secret_private = False
        host.set_up()
        oldest = host.shell("apt-cache", "madison", "qemu-block-extra").splitlines()[-1].split()[2]
        host.apt("install", "--allow-downgrades", "sudo", *(f"{name}={oldest}" for name in QEMU))
        host.start_domain("web")
        host.libvirt.write(
            "/etc/apt/apt.conf.d/99test", 'APT::Get::Assume-Yes "true";\nAPT::Install-Recommends "true";\n'
        )
        host.libvirt.write("/etc/sudoers.d/ops", "ops ALL=(ALL) NOPASSWD: ALL\n")
        host.shell("useradd", "--create-home", "--user-group", "--shell", "/bin/bash", "ops")
        host.shell("install", "-d", "-m", "750", "-o", "ops", "-g", "ops", SOURCE)
        excluded = (
            f"--exclude=./{name}" for name in (".git", "build", "target", os.path.relpath(BUILD, TOP))
        )
        host.shell("tar", "-cf", "/opt/source.tar", "-C", TOP, *excluded, ".")
        self.paste("tar -xf /opt/source.tar")
        host.shell("dpkg-deb", "-x", *glob.glob(f"{PACKAGES}/libqemu-block-rs-dev_*.deb"), "/opt/kit")
        for name, kept in KEPT.items():
            os.makedirs(f"{BUILD}/{kept}", exist_ok=True)
            host.shell("mount", "--bind", "--mkdir", f"{BUILD}/{kept}", f"{SOURCE}/build/{name}")
        return self

    def manual_has_the_commands_of_the_readme(self):
        check_equal(commands(manual.block("host-install")), [self.build, *self.install])

    def build_installs_only_what_the_readme_names(self):
        promise = re.search(r"installs only\s(.*?)\.\n", manual.block("readme-host-packages"), re.DOTALL)[1]
        named = re.findall(r"`(.*?)`", promise)
        plan = self.host.shell("apt-get", "--simulate", "--no-install-recommends", "install", *named)
        before = self.packages()
        said = self.paste(self.build)
        added = {package.partition("=")[0] for package in self.packages() - before}
        check_equal(added - set(re.findall(r"(?m)^Inst (\S+)", plan)), set())
        check_equal(added & {"gcc", "rustc", "cargo", "libc6"}, set())
        check(said.endswith(f"the modules fit this host's QEMU, {self.qemu()}\n"), said)

    def packages_are_installed_and_the_check_passes(self):
        qemu = self.qemu()
        said = self.paste(*self.install)
        check("OK: 1 image checked" in said, said)
        check("\nWARNING" in said and "(web): rbd: QEMU's own" in said, said)
        check_equal(self.qemu(), qemu)

    def vm_gets_our_driver_after_the_switch(self):
        self.host.restart_domain("web")
        self.host.expect(0, web=US)
        self.host.libvirt.virsh("destroy", "web")

    def status_works_without_root(self):
        self.paste("qemu-block-rs status")

    def update_of_qemu_is_followed(self):
        self.host.apt("install", "--no-install-recommends", "-t", "trixie-backports", *QEMU)
        poll(lambda: SERVICE not in self.host.shell("systemctl", "list-jobs"), "the end of the rebuild")
        self.host.libvirt.virsh("start", "web")
        self.host.expect(0, web=US)
        self.host.libvirt.virsh("destroy", "web")

    def advice_of_status_brings_the_modules_for_a_newer_qemu(self):
        self.host.apt("remove", "qemu-block-rs-auto")
        advice = self.host.advice()
        check_equal([advice], commands(manual.block("host-update")))
        said = self.paste(advice)
        check("==> source package" not in said, said)
        self.host.libvirt.virsh("start", "web")
        self.host.expect(0, web=US)

    def readme_has_the_way_back(self):
        self.paste(re.search(r"To go back, run `(.*?)`", manual.block("readme-go-back"))[1])
        self.host.restart_domain("web")
        self.host.expect(0, web=STOCK)
        self.paste("sudo apt-get remove qemu-block-rs")
        check_equal(self.host.shell("dpkg", "--verify", "qemu-block-extra"), "")

    def qemu_that_debian_does_not_offer_is_refused_before_the_build(self):
        edit = "/^Package: qemu-block-extra$/,/^$/s/^Version: .*/Version: 1:10.0.0-1/"
        self.host.shell("sed", "-i", edit, "/var/lib/dpkg/status")
        said = self.paste("touch new-file", self.build, status=1)
        check("no modules can be built for QEMU 1:10.0.0-1" in said and "source package" not in said, said)

    STEPS = (
        manual_has_the_commands_of_the_readme,
        build_installs_only_what_the_readme_names,
        packages_are_installed_and_the_check_passes,
        vm_gets_our_driver_after_the_switch,
        status_works_without_root,
        update_of_qemu_is_followed,
        advice_of_status_brings_the_modules_for_a_newer_qemu,
        readme_has_the_way_back,
        qemu_that_debian_does_not_offer_is_refused_before_the_build,
    )


def main():
    in_own_mount_namespace()
    ceph = Ceph("packages-install", "trixie")
    host = Host("install", ceph)
    with contextlib.ExitStack() as cleanup:
        for action in (host.remove, ceph.destroy, Tree.close_all, kill_all):
            cleanup.callback(action)

        def prepare():
            create_bare_tree()
            ceph.destroy()
            ceph.start()
            ceph.pool("rbd")
            ceph.rbd("create", "-s", "16M", "web")
            return Installation(host).set_up()

        return run_steps("install", prepare)


if __name__ == "__main__":
    sys.exit(main())
