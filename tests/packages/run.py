#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""What the Debian packages do to a machine with QEMU: installed, used, updated, removed. With apt, real
servers, a running QEMU and libvirt.

usage: run.py SUITE     (bookworm or trixie, after scripts/deb.sh --tree SUITE)

Everything happens in a copy of the private tree of that release, of which nothing stays. The steps depend on
each other, so the first that fails is the last. A newer build of QEMU, and our package for it, are made from
those that there are (rebuild.py).
"""

import glob
import json
import os
import re
import shutil
import subprocess
import sys
import traceback

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [os.path.join(os.path.dirname(HERE), "qemu"), HERE]
sys.dont_write_bytecode = True

from lib import panics  # noqa: E402
from lib.ceph import Ceph  # noqa: E402
from lib.cell import BUILD, Cell, Tree, kill_all  # noqa: E402
from lib.gluster import Gluster  # noqa: E402
from lib.harness import Failure, Skip, check, check_equal, wait_for  # noqa: E402
from lib.overlay import MountError, Overlay  # noqa: E402
from lib.qmp import Daemon, Machine, QmpError  # noqa: E402
import virt  # noqa: E402

MODULES = "/usr/lib/x86_64-linux-gnu/qemu"
NOBODY = ("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "env")
LOCAL = [
    "-o",
    "Dir::Etc::sourcelist=/repo/sources.list",
    "-o",
    "Dir::Etc::sourceparts=-",
    "-o",
    "APT::Get::List-Cleanup=0",
]
LIBVIRT = {
    "bookworm": ("libvirt-daemon", "libvirt-clients"),
    "trixie": (
        "libvirt-daemon",
        "libvirt-clients",
        "libvirt-daemon-driver-qemu",
        "libvirt-daemon-driver-secret",
    ),
}
# A package that tries to open an image when the new QEMU is in place, and the triggers of the installation
# have not run yet.
PROBE = """#!/bin/sh
set -e
[ ! -e /repo/probe ] || . /repo/probe > /repo/probe.log 2>&1 || echo failed >> /repo/probe.log
"""


class Emulator(Daemon):
    """The distribution's qemu-system-x86_64, without a processor that runs."""

    program = "qemu-system-x86_64"
    io = Machine.io

    def _words(self, name):
        return (
            "-M",
            "none",
            "-nodefaults",
            "-display",
            "none",
            "-S",
            "-chardev",
            f"socket,id=m,path={name}",
            "-qmp",
            "chardev:m",
        )


class Scratch(Cell):
    """A copy of a private tree, with the programs that are installed in it."""

    def __init__(self, suite, tree=None, name=None):
        # To Cell these are the distribution's programs, in a tree that is named by its folder.
        super().__init__({"bookworm": "debian12", "trixie": "debian13"}[suite], is_stock=True)
        self.release = tree or suite
        self.base = os.path.join(BUILD, "packages", name or self.release)
        self.suite = os.path.join(self.base, "root")
        self.overlay = None

    def mount(self):
        """In memory where the file system can't hold the differences, as that of a container."""
        layers = os.path.join(self.base, "layers")
        shutil.rmtree(self.base, ignore_errors=True)
        os.makedirs(os.path.dirname(self.base), 0o700, exist_ok=True)
        os.makedirs(layers)
        try:
            self.overlay = Overlay(self.release, layers, self.suite)
        except MountError:
            subprocess.run(["mount", "-t", "tmpfs", "layers", layers], check=True)
            try:
                self.overlay = Overlay(self.release, layers, self.suite)
            except MountError as error:
                raise Skip(f"there is no overlay of the tree: {error}".splitlines()[0]) from error
        # The rebuild runs apt as a user of its own.
        os.chmod(self.path("/etc/apt"), 0o755)
        # apt locks its cache, so copies of one tree can't share it.
        with open(self.path("/etc/apt/apt.conf.d/91own-cache"), "w", encoding="utf-8") as file:
            file.write('Dir::Cache::archives "/var/cache/apt/archives/";\n')

    def remove(self):
        logs = glob.glob(self.path("/var/log/libvirt/qemu/*"))
        for panic in (*self.panics(), *filter(None, map(panics.in_file, logs))):
            print(f"not ok - no driver panics in {os.path.basename(self.base)}\n# {panic}", flush=True)
        subprocess.run(["umount", "--lazy", self.suite], check=False, stderr=subprocess.DEVNULL)
        subprocess.run(
            ["umount", "--lazy", os.path.join(self.base, "layers")], check=False, stderr=subprocess.DEVNULL
        )
        if self.overlay:
            self.overlay.close()
            self.overlay = None
        shutil.rmtree(self.base, ignore_errors=True)

    def path(self, name):
        """A file of the tree, as this process names it."""
        return self.suite + name

    def shell(self, *words, cwd="/", timeout=1800, **variables):
        """Run a command in the tree that must succeed; what it prints."""
        variables = {"DEBIAN_FRONTEND": "noninteractive", **variables}
        done = self.run(words[0], *words[1:], cwd=cwd, variables=variables, timeout=timeout)
        check(done.status == 0, done)
        return done.out

    def enable(self):
        """Switch the drivers. This tree has no libvirtd to ask, or sees the VMs of other tests."""
        self.shell("qemu-block-rs", "enable", "--force")

    def modules_package(self):
        """The name of the package with the modules for the installed QEMU."""
        version = self.shell("dpkg-query", "-W", "-f", "${Version}", "qemu-utils")
        return f"qemu-block-rs-modules-{version.split(':')[1]}"

    def packages_for_qemu(self, folder):
        """The files of qemu-block-rs and of the modules for the installed QEMU. The folder can also have
        modules for other versions."""
        modules = self.modules_package()
        paths = [
            path
            for name in ("qemu-block-rs", modules)
            for path in glob.glob(os.path.join(folder, f"{name}_*.deb"))
        ]
        check(len(paths) == 2, f"{folder} lacks qemu-block-rs or {modules}; deb.sh --tree makes them")
        return paths

    def apt(self, *words):
        """What it says goes to build/log/packages-SUITE.log."""
        said = self.shell("apt-get", "-q", "-y", *words)
        with open(os.path.join(BUILD, "log", f"packages-{self.release}.log"), "a", encoding="utf-8") as log:
            log.write(f"+ apt-get {' '.join(word for word in words if word not in LOCAL)}\n{said}\n")


def module_in_use(tree, driver, url, conf):
    """Where the module comes from that qemu-img takes for an image: "ours" or "QEMU's"."""
    done = tree.run(
        "strace", "-f", "-e", "trace=openat", "qemu-img", "info", url, cwd="/", variables={"CEPH_CONF": conf}
    )
    check(done.status == 0, done)
    opened = re.findall(
        rf'openat\([^"]*"([^"]*block-{driver}\.so[^"]*)"[^\n]*(?:= [0-9]|unfinished)', done.err
    )
    check(len(set(opened)) == 1, done)
    target = tree.shell("readlink", "-f", opened[0]).strip()
    return "ours" if target.startswith(f"{MODULES}-block-rs/") else "QEMU's"


class Life:
    """The steps, in their order, and what they hand on to each other."""

    def __init__(self, tree, ceph, gluster):
        self.tree, self.ceph, self.conf = tree, ceph, ceph.conf
        self.images = {"rbd": ceph.url("rbd/a"), "gluster": gluster.url("vol", "a.img")}
        self.gluster = gluster
        self.packages = os.path.join(BUILD, "deb", tree.release)
        self.vm = self.modules = None

    def publish(self, *packages):
        """Put packages into the repository that apt sees besides the usual ones."""
        for package in packages:
            shutil.copy(package, self.tree.path("/repo"))
        self.tree.shell("sh", "-c", "dpkg-scanpackages -m . > Packages 2> /dev/null", cwd="/repo")
        self.tree.apt("update", *LOCAL)

    def expect(self, wanted):
        for driver, url in self.images.items():
            used = module_in_use(self.tree, driver, url, self.conf)
            check(used == wanted, f"{driver}: {used} and not {wanted}")

    def prepare(self):
        """A machine with QEMU, images, and the packages of the next version."""
        os.makedirs(self.tree.path("/repo"))
        open(os.path.join(BUILD, "log", f"packages-{self.tree.release}.log"), "w", encoding="utf-8").close()
        with open(self.tree.path("/repo/sources.list"), "w", encoding="utf-8") as file:
            file.write("deb [trusted=yes] file:/repo ./\n")
        self.tree.apt(
            "install",
            "qemu-system-x86",
            "qemu-block-extra",
            "strace",
            "dpkg-dev",
            *LIBVIRT[self.tree.release],
        )
        stamp = re.search(
            rb"qemu_stamp_([0-9a-f]{40})", open(self.tree.path("/usr/bin/qemu-img"), "rb").read()
        )[1].decode()
        installed = self.tree.shell("dpkg-query", "-W", "-f", "${source:Package} ${Package}\n").split("\n")
        qemu = [line.split()[1] for line in installed if line.startswith("qemu ")]
        os.makedirs(self.tree.path("/made/qemu"))
        self.tree.shell("apt-get", "-q", "download", *qemu, cwd="/made/qemu")
        self.modules = self.tree.modules_package()
        os.makedirs(self.tree.path("/made/next"))
        for package in self.tree.packages_for_qemu(self.packages):
            shutil.copy(package, self.tree.path("/made/qemu"))
        shutil.copy(os.path.join(HERE, "rebuild.py"), self.tree.path("/made"))
        self.tree.shell("sh", "-c", f"python3 /made/rebuild.py {stamp} +next /made/next /made/qemu/*.deb")
        self.next_qemu = [
            path for path in glob.glob(self.tree.path("/made/next/*.deb")) if "qemu-block-rs" not in path
        ]
        self.next_ours = glob.glob(self.tree.path("/made/next/qemu-block-rs*.deb"))
        self.publish(*glob.glob(os.path.join(self.packages, "*.deb")), self.probe("1", "qemu-block-extra"))
        self.tree.apt("install", "probe", *LOCAL)

    def probe(self, version, depends):
        folder = self.tree.path(f"/made/probe-{version}/DEBIAN")
        os.makedirs(folder)
        with open(os.path.join(folder, "control"), "w", encoding="utf-8") as control:
            control.write(
                f"Package: probe\nVersion: {version}\nArchitecture: all\nMaintainer: Nobody <a@b.invalid>\n"
                f"Depends: {depends}\nDescription: opens an image while it is installed\n"
            )
        script = os.path.join(folder, "postinst")
        with open(script, "w", encoding="utf-8") as postinst:
            postinst.write(PROBE)
        os.chmod(script, 0o755)
        self.tree.shell(
            "dpkg-deb", "--root-owner-group", "-b", f"/made/probe-{version}", f"/made/probe-{version}.deb"
        )
        return self.tree.path(f"/made/probe-{version}.deb")

    def installed_package_is_used_and_changes_no_file_of_qemu(self):
        self.expect("QEMU's")
        self.tree.apt("install", self.modules, "libqemu-block-rs-dev", *LOCAL)
        self.expect("QEMU's")
        self.tree.enable()
        self.expect("ours")
        check(self.tree.shell("dpkg", "--verify", "qemu-utils", "qemu-block-extra") == "", "dpkg --verify")

    def package_has_its_version_and_its_manuals(self):
        version = self.tree.shell("dpkg-query", "-W", "-f", "${Version}", "qemu-block-rs")
        check_equal(self.tree.shell("qemu-block-rs", "--version"), f"qemu-block-rs {version}\n")
        check_equal(
            {
                entry["version"]
                for entry in json.loads(self.tree.run("qemu-block-rs", "status", "--json", cwd="/").out)[
                    "drivers"
                ].values()
            },
            {version},
        )
        self.tree.shell("test", "-s", "/usr/share/doc/qemu-block-rs/docs/troubleshooting.md")
        self.tree.shell("test", "!", "-e", "/usr/share/doc/qemu-block-rs/docs/internals")

    def interrupted_apt_leaves_ours_selected(self):
        hook = self.tree.path("/etc/apt/apt.conf.d/99refuse")
        with open(hook, "w", encoding="utf-8") as file:
            file.write(f'DPkg::Pre-Install-Pkgs {{ "readlink {MODULES}/block-rbd.so; false"; }};\n')
        done = self.tree.run(
            "apt-get", "-q", "-y", "install", "--reinstall", "qemu-block-extra", cwd="/", timeout=1800
        )
        os.remove(hook)
        check(done.status != 0 and "block-rbd.so.distrib" in done.out, done)
        wait_for(
            lambda: "qemu-block-rs" in os.readlink(self.tree.path(f"{MODULES}/block-rbd.so")),
            120,
            "the selection",
        )
        self.expect("ours")

    def modules_and_archive_do_not_tell_where_they_were_built(self):
        files = [
            *glob.glob(self.tree.path(f"{MODULES}-block-rs/*/*.so")),
            self.tree.path("/usr/lib/x86_64-linux-gnu/libqemu_block_rs.a"),
        ]
        # Four drivers, their stand-in, Gluster's hooks and translator, and the archive.
        check(len(files) == 8, files)
        for path in files:
            # Debian's Rust has its own folders of the same kind in what it adds.
            with open(path, "rb") as file:
                found = re.findall(rb"/build/(?:qemu-block-rs|modules)/[ -~]{0,80}", file.read())
            check(not found, f"{path}: {found[:3]}")

    def example_compiles_against_the_installed_archive(self):
        source = "/usr/share/doc/libqemu-block-rs-dev/examples/rbd-name.c"
        self.tree.shell(
            "sh",
            "-ec",
            f"cc -Wall -Werror {source} $(pkg-config --cflags --libs qemu-block-rs) -o /repo/name",
        )
        check(
            "image=disk\nsnapshot=monday\n" in self.tree.shell("/repo/name", "rbd:vms/disk@monday"),
            "its output",
        )

    def example_reads_an_image_with_the_installed_host(self):
        source = "/usr/share/doc/libqemu-block-rs-dev/examples/rbd-read.c"
        build = f"cc -Wall -Werror {source} $(pkg-config --cflags --libs qemu-block-rs-host) -o /repo/read"
        self.tree.shell("sh", "-ec", build)
        self.tree.shell("qemu-io", "-f", "raw", "-c", "write -P 65 0 16M", self.ceph.url("rbd/b"))
        check(self.tree.shell("/repo/read", self.ceph.url("rbd/b")) == "A" * (16 << 20), "other data")

    def user_without_root_makes_the_source_package(self):
        self.tree.shell("install", "-d", "-o", "nobody", "/packager")
        self.tree.shell("cp", *glob.glob(f"{self.packages}/qemu-block-rs_*.orig.tar.xz"), "/packager")
        script = """tar -xf *.tar.xz; cd qemu-block-rs-*/
            dpkg-source -x "$(scripts/dsc.sh ../made)" ../unpacked; cd ../unpacked
            debian/rules override_dh_auto_configure
            CARGO_HOME=$PWD/build/home/cargo cargo fetch --locked --offline"""
        user = ("-u", "QBR_BUILD", "-u", "CARGO_HOME", "HOME=/packager")
        certificates = "/etc/host-ca-certificates.crt"
        self.tree.shell(*NOBODY, *user, "sh", "-ec", script, cwd="/packager", CARGO_HTTP_CAINFO=certificates)

    def installed_script_puts_the_drivers_into_a_qemu_tree(self):
        (source,) = [
            path for path in glob.glob(os.path.join(BUILD, "src", "qemu-*")) if self.tree.release in path
        ] or [os.path.join(BUILD, "src", {"bookworm": "qemu-7.2", "trixie": "qemu-10.0"}[self.tree.release])]
        for name in ("VERSION", "configure", "meson.build", "block"):
            target = self.tree.path(f"/repo/tree/{name}")
            copy = shutil.copytree if os.path.isdir(os.path.join(source, name)) else shutil.copy
            os.makedirs(os.path.dirname(target), exist_ok=True)
            copy(os.path.join(source, name), target)
        said = self.tree.shell("/usr/share/qemu-block-rs/scripts/build/integrate.py", "apply", "/repo/tree")
        check("gluster, rbd, quorum, replication put in" in said, said)
        check(
            "/usr/lib/x86_64-linux-gnu/libqemu_block_rs.a"
            in open(self.tree.path("/repo/tree/block/meson.build"), encoding="utf-8").read(),
            "the installed archive is not in its meson.build",
        )

    def update_of_qemu_is_not_held_back(self):
        self.vm = Emulator(self.tree, self.tree.base)
        self.vm.add(self.ceph.node("a", name="disk"))
        check("wrote" in self.vm.io("disk", "write -P 7 0 1M"), "the running QEMU can't write")
        version = self.tree.shell("dpkg-query", "-W", "-f", "${Version}", "qemu-utils")
        with open(self.tree.path("/repo/probe"), "w", encoding="utf-8") as script:
            script.write(
                f"export CEPH_CONF={self.conf}\n"
                + "".join(f"qemu-img info '{url}'\n" for url in self.images.values())
            )
        self.publish(
            *self.next_qemu,
            self.probe("2", f"qemu-block-extra (= {version}+next), qemu-utils (= {version}+next)"),
        )
        self.tree.apt("upgrade", *LOCAL)
        for package in ("qemu-utils", "qemu-system-x86", "qemu-block-extra", "probe"):
            have = self.tree.shell("dpkg-query", "-W", "-f", "${Version}", package)
            check(have in (f"{version}+next", "2"), f"{package} is still {have}")

    def images_can_be_opened_in_the_middle_of_the_update(self):
        with open(self.tree.path("/repo/probe.log"), encoding="utf-8") as log:
            text = log.read()
        check(text.count("file format: raw") == 2 and "failed" not in text, text)

    def drivers_of_qemu_are_used_after_it(self):
        self.expect("QEMU's")

    def running_qemu_goes_on_after_it(self):
        check("read 1048576" in self.vm.io("disk", "read -P 7 0 1M"), self.vm.output())

    def rebuilt_package_is_used_at_once(self):
        """The settings were edited, which dpkg must not ask about, whatever the new package has in their
        place."""
        settings = "DRIVERS='rbd gluster' # both\n"
        with open(self.tree.path("/etc/default/qemu-block-rs"), "w", encoding="utf-8") as file:
            file.write(settings)
        self.publish(*self.next_ours)
        self.tree.apt("upgrade", *LOCAL)
        self.expect("ours")
        check_equal(self.tree.shell("cat", "/etc/default/qemu-block-rs"), settings)
        check(
            "/etc/default" not in self.tree.shell("dpkg-query", "-W", "-f", "${Conffiles}", "qemu-block-rs"),
            "the settings are a conffile",
        )

    def running_qemu_survives_the_new_modules(self):
        """It may not load them, as they are not of its build."""
        node = self.gluster.node("vol", "a.img", "other")
        for _ in range(3):
            try:
                self.vm.add(node)
            except QmpError:
                continue
            raise Failure("a module of another build was taken")
        check("read 1048576" in self.vm.io("disk", "read -P 7 0 1M"), self.vm.output())

    def removed_package_leaves_nothing_behind(self):
        self.tree.apt("remove", "qemu-block-rs")
        self.expect("QEMU's")
        # With the settings that a removed package leaves, apt works as ever.
        self.tree.apt("install", "--reinstall", "probe", *LOCAL)
        self.tree.apt("purge", "qemu-block-rs")
        check(self.tree.shell("dpkg", "--verify", "qemu-utils", "qemu-block-extra") == "", "dpkg --verify")
        check("block-rs" not in self.tree.shell("dpkg-divert", "--list"), "a diversion stays")
        left = self.tree.shell(
            "sh",
            "-c",
            f"ls -d {MODULES}/*.distrib {MODULES}/*.new {MODULES}-block-rs /usr/lib/qemu-block-rs "
            "/etc/*/*qemu-block-rs* /etc/apt/apt.conf.d/*qemu-block-rs* 2> /dev/null || true",
        )
        check(left == "", left)

    def package_can_be_installed_again(self):
        self.tree.apt("install", self.modules, *LOCAL)
        self.tree.enable()
        self.expect("ours")

    def domain_of_libvirt_uses_it_without_a_setting(self):
        """The domain has a disk of each kind; then they are plugged in, resized, snapshotted, committed and
        copied."""
        with virt.Domain(self.tree, self.ceph, self.gluster) as domain:
            domain.start(sda=("rbd", "rbd/a"), sdb=("gluster", "vol/a.img"))
            modules = domain.modules()
            check(len(modules) == 2 and all("/qemu-block-rs/" in module for module in modules), modules)
            virt.disks_change_while_the_domain_runs(domain, ("rbd", "rbd/b"))

    def top_and_metrics_show_the_disks_of_a_domain_of_libvirt(self):
        with virt.Domain(self.tree, self.ceph, self.gluster) as domain:
            domain.start(sda=("rbd", "rbd/b"))
            disks = json.loads(self.tree.run("qemu-block-rs", "top", "--json", cwd="/").out)["disks"]
            check_equal([disk["image"] for disk in disks if disk["pid"] == domain.pid()], ["rbd/b"])
            metrics = self.tree.run("qemu-block-rs", "metrics", cwd="/").out
            check(
                'vm="vm",driver="rbd",provider="qemu-block-rs"' in metrics and 'image="rbd/b"' in metrics,
                metrics,
            )
            domain.virsh("destroy", "vm")
            domain.virsh("undefine", "vm")
        check(
            self.tree.run(
                "test", "-e", "/etc/systemd/system/timers.target.wants/qemu-block-rs-metrics.timer", cwd="/"
            ).status,
            "the timer is enabled",
        )

    def domain_of_libvirt_gets_our_quorum_by_one_line(self):
        with virt.Domain(self.tree, self.ceph, self.gluster) as domain:
            domain.start(
                f"<qemu:env name='LD_PRELOAD' value='{MODULES}-block-rs/qbr-loader.so'/>",
                sda=("rbd", "rbd/b"),
            )
            running = json.loads(self.tree.run("qemu-block-rs", "status", "--json", cwd="/").out)["running"]
            (drivers,) = [entry["drivers"] for entry in running if entry["pid"] == domain.pid()]
            providers = {driver: loaded["provider"] for driver, loaded in drivers.items()}
            check(providers == dict.fromkeys(("quorum", "rbd", "replication"), "qemu-block-rs"), drivers)

    def check_finds_the_disks_of_running_vms_before_the_switch(self):
        self.tree.shell("qemu-block-rs", "disable")
        with virt.Domain(self.tree, self.ceph, self.gluster, is_secret_private=False) as domain:
            virt.check_finds_the_disks_of_running_vms(domain, self.vm.pid)

    STEPS = (
        installed_package_is_used_and_changes_no_file_of_qemu,
        package_has_its_version_and_its_manuals,
        interrupted_apt_leaves_ours_selected,
        modules_and_archive_do_not_tell_where_they_were_built,
        example_compiles_against_the_installed_archive,
        example_reads_an_image_with_the_installed_host,
        user_without_root_makes_the_source_package,
        installed_script_puts_the_drivers_into_a_qemu_tree,
        update_of_qemu_is_not_held_back,
        images_can_be_opened_in_the_middle_of_the_update,
        drivers_of_qemu_are_used_after_it,
        running_qemu_goes_on_after_it,
        rebuilt_package_is_used_at_once,
        running_qemu_survives_the_new_modules,
        removed_package_leaves_nothing_behind,
        package_can_be_installed_again,
        domain_of_libvirt_uses_it_without_a_setting,
        top_and_metrics_show_the_disks_of_a_domain_of_libvirt,
        domain_of_libvirt_gets_our_quorum_by_one_line,
        check_finds_the_disks_of_running_vms_before_the_switch,
    )


def in_own_mount_namespace():
    """Start this program again, unless that was done. What it mounts then goes when it ends."""
    if os.environ.get("QBR_PACKAGES_INSIDE") != "1":
        os.environ["QBR_PACKAGES_INSIDE"] = "1"
        os.umask(0o022)
        os.execvp(
            "unshare", ["unshare", "--mount", "--propagation", "private", sys.executable, "-B", *sys.argv]
        )


def run_steps(title, prepare):
    """Run the STEPS of what prepare() gives, up to the first that fails; the exit status."""
    name = f"packages {title}: machine is prepared"
    try:
        steps = prepare()
        for step in steps.STEPS:
            name = f"packages {title}: {step.__name__.replace('_', ' ')}"
            step(steps)
            print(f"ok - {name}", flush=True)
        return 0
    except Skip as reason:
        print(f"skip - {name} # {reason}")
        return 0
    except Exception as error:  # Whatever it is, it is this step that has failed.
        reason = str(error) if isinstance(error, Failure) else traceback.format_exc()
        print(f"not ok - {name}\n# " + reason.strip().replace("\n", "\n# "), flush=True)
        return 1


def main():
    (suite,) = sys.argv[1:]
    in_own_mount_namespace()
    tree = Scratch(suite)
    ceph, gluster = Ceph(f"packages-{suite}", suite), Gluster(f"packages-{suite}", suite)

    def prepare():
        ceph.destroy()
        gluster.destroy()
        ceph.start()
        ceph.pool("rbd")
        ceph.rbd("create", "-s", "16M", "a")
        ceph.rbd("create", "-s", "16M", "b")
        gluster.start()
        gluster.volume("vol", "plain")
        # The start of a server may install packages in the tree, and would wait for the overlay.
        tree.mount()
        tree.run("qemu-img", "create", "-f", "raw", gluster.url("vol", "a.img"), "16M", cwd="/")
        life = Life(tree, ceph, gluster)
        life.prepare()
        return life

    try:
        return run_steps(suite, prepare)
    finally:
        kill_all()
        Tree.close_all()
        gluster.destroy()
        ceph.destroy()
        tree.remove()


if __name__ == "__main__":
    sys.exit(main())
