#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""What the rebuild and a package of modules make of a changed source of QEMU, and what apt says of updates.

usage: updates.py     (after scripts/deb.sh --tree trixie)

Only Debian can sign a changed source, so here the source is edited after its download. Everything happens in
a copy of the private tree, without systemd and without servers. The steps depend on each other, so the first
that fails is the last.
"""

import glob
import gzip
import json
import os
import sys
from pathlib import Path

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [HERE, os.path.join(os.path.dirname(HERE), "qemu")]
sys.dont_write_bytecode = True

from follow import DEADLINE, OURS, PACKAGES, QUORUM, SETTINGS
from lib.cell import Tree, kill_all
from lib.harness import check, check_equal
from run import Scratch, in_own_mount_namespace, run_steps
from virt import DOMAIN

# The tree sees the processes of the other tests.
ALONE = ("unshare", "--pid", "--fork", "--mount-proc")
FETCH = "/usr/share/qemu-block-rs/scripts/build/qemu-source.sh"
EDITING_FETCH = f"""#!/bin/sh -e
source=$({FETCH}.real "$@")
[ "$1" != installed ] || (cd "$source" && sh -e /edit)
echo "$source"
"""
HARMLESS = r"""
sed -i '/^bdrv_wait_serialising_requests_locked(/,/^}/ s/^    while/    if (!self) { return; }\n&/' block/io.c
grep -q 'if (!self) { return; }' block/io.c
echo 'common_configure_opts += --enable-something-new' >> debian/rules
"""
MOVED_FIELD = r"""
sed -i 's/^typedef struct BDRVNBDState {$/&\n    int moved;/' block/nbd.c
grep -q 'int moved;' block/nbd.c
"""
NODES = {
    "quorum": "driver=quorum,vote-threshold=1,children.0.driver=null-co",
    "replication": "driver=replication,mode=primary,file.driver=null-co",
}


class Changes:
    """The steps, in their order."""

    def __init__(self, tree):
        self.tree = tree

    def write(self, name, text):
        path = Path(self.tree.path(name))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
        path.chmod(0o755)

    def install(self, *words):
        """Our lines in apt's output."""
        said = self.tree.shell(*ALONE, "apt-get", "-q", "-y", "install", *words)
        return [line for line in said.splitlines() if line.startswith("qemu-block-rs: ")]

    def rebuild(self, edit, exit_status):
        """Runs the service's command. Returns its journal."""
        self.write("/edit", edit)
        done = self.tree.run("/usr/lib/qemu-block-rs/rebuild", cwd="/", timeout=DEADLINE)
        check(done.status == exit_status, done)
        return done.out

    def status(self, exit_status):
        done = self.tree.run(*ALONE, "qemu-block-rs", "status", "--json", cwd="/")
        check(done.status == exit_status, done)
        return json.loads(done.out)

    def open_node(self, driver):
        words = ("qemu-block-rs", "run", "qemu-img", "info", "--image-opts", NODES[driver])
        return self.tree.run(*words, cwd="/")

    def expect_all_but_the_quorum(self):
        drivers = self.status(2)["drivers"]
        check_equal([driver for driver, entry in drivers.items() if entry["state"] != "ok"], ["quorum"])
        check("BDRVNBDState" in drivers["quorum"]["reason"], drivers)
        print(f"# {drivers['quorum']['reason']}")
        done = self.open_node("replication")
        check(done.status == 0, done)
        # QEMU's own quorum would open it.
        done = self.open_node("quorum")
        check(done.status == 1 and "qemu-block-rs has no quorum module" in done.err, done)

    def host_whose_settings_name_no_driver_is_told_so_and_gets_the_news(self):
        packages = [
            path
            for name in ("qemu-block-rs", "qemu-block-rs-auto", "libqemu-block-rs-dev")
            for path in glob.glob(f"{PACKAGES}/{name}_*.deb")
        ]
        check(len(packages) == 3, "there are no packages; scripts/deb.sh --tree trixie makes them")
        self.tree.apt("update")
        self.install("qemu-block-extra", "glusterfs-common", *packages)
        self.write(SETTINGS, '#DRIVERS="gluster rbd"\n')
        (line,) = self.install("--reinstall", packages[0])
        check("until you run 'qemu-block-rs enable'" in line, line)
        with gzip.open(self.tree.path("/usr/share/doc/qemu-block-rs/NEWS.Debian.gz"), "rt") as news:
            check("Check your data" in news.read(), "the news")

    def apt_says_in_one_line_that_mirrored_disks_lack_their_driver(self):
        self.write("/etc/libvirt/qemu/vm.xml", DOMAIN.format(name="vm", disks="", commandline=QUORUM))
        (line,) = self.install("--reinstall", "qemu-block-extra")
        check("no quorum or replication driver" in line, line)
        print(f"# {line}")
        self.status(2)

    def harmless_edit_and_a_new_option_leave_all_modules(self):
        os.rename(self.tree.path(FETCH), self.tree.path(f"{FETCH}.real"))
        self.write(FETCH, EDITING_FETCH)
        self.write(SETTINGS, 'DRIVERS="gluster rbd"\n')
        said = self.rebuild(HARMLESS, 0)
        check("are selected: gluster, quorum, rbd, replication" in said, said)
        self.status(0)
        for driver in NODES:
            check((done := self.open_node(driver)).status == 0, done)

    def apt_says_in_one_line_that_the_files_for_gluster_are_missing(self):
        check_equal(self.install("--reinstall", "libglusterfs0"), [])
        self.tree.shell("mv", f"{OURS}/gluster", "/kept")
        (line,) = self.install("--reinstall", "libglusterfs0")
        check("no hooks or translator" in line, line)
        self.status(1)
        self.tree.shell("mv", "/kept", f"{OURS}/gluster")

    def moved_field_of_nbd_leaves_all_modules_but_that_of_the_quorum(self):
        self.tree.shell("rm", "-r", f"{OURS}/rebuilt")
        said = self.rebuild(MOVED_FIELD, 1)
        check("are selected: gluster, rbd, replication" in said, said)
        (error,) = [line for line in said.splitlines() if line.startswith("error: not all modules")]
        check("quorum: " in error and "BDRVNBDState" in error, said)
        self.expect_all_but_the_quorum()

    def package_of_modules_has_the_others_too_and_the_reason(self):
        name = self.tree.modules_package()
        (source,) = glob.glob(f"{PACKAGES}/{name}_*.dsc")
        self.tree.apt("build-dep", source)
        self.tree.shell("rm", "-r", f"{OURS}/rebuilt")
        script = f"""mkdir /packager; cd /packager; dpkg-source -x {source} source; cd source
            mkdir qemu; tar -xf qemu.tar.gz -C qemu; (cd qemu; sh -e /edit); tar -cf qemu.tar.gz -C qemu .
            dpkg-buildpackage -us -uc -b; dpkg -i ../{name}_*.deb"""
        self.tree.shell("sh", "-ec", script)
        # So a repository takes the complete package of a later run.
        (complete,) = glob.glob(f"{PACKAGES}/{name}_*.deb")
        installed = self.tree.shell("dpkg-query", "-W", "-f", "${Version}", name)
        self.tree.shell("dpkg", "--compare-versions", installed, "lt", complete.split("_")[-2])
        self.expect_all_but_the_quorum()

    STEPS = (
        host_whose_settings_name_no_driver_is_told_so_and_gets_the_news,
        apt_says_in_one_line_that_mirrored_disks_lack_their_driver,
        harmless_edit_and_a_new_option_leave_all_modules,
        apt_says_in_one_line_that_the_files_for_gluster_are_missing,
        moved_field_of_nbd_leaves_all_modules_but_that_of_the_quorum,
        package_of_modules_has_the_others_too_and_the_reason,
    )


def main():
    in_own_mount_namespace()
    tree = Scratch("trixie", name="updates")

    def prepare():
        tree.mount()
        return Changes(tree)

    try:
        return run_steps("updates", prepare)
    finally:
        kill_all()
        Tree.close_all()
        tree.remove()


if __name__ == "__main__":
    sys.exit(main())
