#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The package qemu-block-rs-auto follows updates of QEMU, and falls back to QEMU's own driver if it can't.

usage: follow.py     (after scripts/deb.sh trixie)

A bare Debian 13 is booted with its systemd in namespaces of its own, with a real Ceph beside it. QEMU is updated from 10.0 to
the backports under a running machine. The steps depend on each other, so the first that fails is the last.
"""

import contextlib
import glob
import json
import os
import shutil
import subprocess
import sys
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [HERE, os.path.join(os.path.dirname(HERE), "qemu")]
sys.dont_write_bytecode = True

from lib.ceph import Ceph  # noqa: E402
from lib.cell import BUILD, TOP, Tree, kill_all, spawn  # noqa: E402
from lib.harness import Skip, check, check_equal, check_server, wait_for  # noqa: E402
from run import MODULES, Emulator, Scratch, in_own_mount_namespace, run_steps  # noqa: E402

SERVICE, TIMER = "qemu-block-rs-auto.service", "qemu-block-rs-auto.timer"
OURS, USER = f"{MODULES}-block-rs", "_qemu-block-rs"
QEMU = ("qemu-system-x86", "qemu-system-common", "qemu-system-data", "qemu-utils", "qemu-block-extra")
# Seconds that a rebuild may take on a busy machine.
DEADLINE = 1800
# systemd can't change the kernel's settings, and sees no device and no control group of this machine.
BOOT = """
mount -t proc proc /proc
mount --bind -o ro /proc/sys /proc/sys
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs -o mode=755 tmpfs /sys
mkdir -p /sys/fs/cgroup
mount -o remount,ro /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs /dev
for device in null:3 zero:5 full:7 random:8 urandom:9; do mknod -m 666 /dev/${device%:*} c 1 ${device#*:}; done
rm /usr/sbin/policy-rc.d
for unit in apt-daily apt-daily-upgrade; do ln -s /dev/null /etc/systemd/system/$unit.timer; done
exec setpriv --bounding-set=-sys_module,-sys_time,-sys_rawio /usr/lib/systemd/systemd --unit=basic.target
"""


def own_control_group():
    mounts = subprocess.run(["findmnt", "-n", "-t", "cgroup2", "-o", "TARGET"], capture_output=True, text=True, check=False).stdout.split()
    with open("/proc/self/cgroup", encoding="utf-8") as groups:
        paths = [line[3:].strip() for line in groups if line.startswith("0::")]
    if not mounts or not paths:
        raise Skip("systemd needs control groups of version 2")
    return mounts[0] + paths[0]


class Booted(Scratch):
    """A copy of the bare tree in which systemd runs."""

    def __init__(self):
        super().__init__("trixie", "trixie-bare")
        self.container = self.group = self.init = None

    def boot(self):
        self.group = os.path.join(own_control_group(), f"qbr-follow-{os.getpid()}")
        os.mkdir(self.group)
        self.container = spawn(["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', self.group,
                                "unshare", "--pid", "--kill-child", "--uts", "--ipc", "--cgroup",
                                os.path.join(TOP, "scripts", "servers", "in-root"), self.suite, "container=test", "sh", "-ec", BOOT],
                               stdin=subprocess.DEVNULL)

        def is_up():
            check(self.container.poll() is None, "systemd has ended")
            self.init = subprocess.run(["pgrep", "-xP", str(self.container.pid), "systemd"], capture_output=True, text=True, check=False).stdout.strip()
            return self.init and self.run("systemctl", "is-active", "basic.target", cwd="/").status == 0
        wait_for(is_up, 120, "the boot")

    def argv(self, program, args, cwd=None, variables=None):
        return ["nsenter", f"--target={self.init}", "--mount", "--pid", "--root", "--", "/usr/bin/env", "-C", cwd or "/", "-i",
                "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL=C", *(f"{name}={value}" for name, value in (variables or {}).items()), program, *args]

    def remove(self):
        if self.container:
            self.container.kill()
            self.container.wait()
        if self.group:
            def is_removed():
                with contextlib.suppress(OSError):
                    for folder, _, _ in os.walk(self.group, topdown=False):
                        os.rmdir(folder)
                return not os.path.exists(self.group)
            wait_for(is_removed, 60, "the end of the tree's processes")
        super().remove()


class Updates:
    """The steps, in their order."""

    def __init__(self, tree, ceph):
        self.tree, self.ceph, self.vm = tree, ceph, None

    def write(self, name, text):
        os.makedirs(os.path.dirname(self.tree.path(name)), exist_ok=True)
        with open(self.tree.path(name), "w", encoding="utf-8") as file:
            file.write(text)

    @contextlib.contextmanager
    def setting(self, unit, text):
        """Within it a unit has these further lines."""
        name = f"/etc/systemd/system/{unit}.d/test.conf"
        self.write(name, text)
        self.tree.shell("systemctl", "daemon-reload")
        yield
        os.remove(self.tree.path(name))
        self.tree.shell("systemctl", "daemon-reload")

    def status(self):
        done = self.tree.run("qemu-block-rs", "status", "--json")
        return done.status, json.loads(done.out)

    def journal(self):
        """What is new in the service's journal."""
        self.tree.shell("journalctl", "--sync")
        return self.tree.shell("journalctl", "-u", SERVICE, "-o", "cat", "--cursor-file=/run/cursor")

    def poll(self, condition, what):
        wait_for(lambda: condition() or time.sleep(0.5), DEADLINE, what)

    def wait_for_service(self):
        self.poll(lambda: SERVICE not in self.tree.shell("systemctl", "list-jobs"), "the end of the service")

    def wait_for_compiler(self):
        self.poll(lambda: self.tree.run("pgrep", "-u", USER, "-f", "scripts/modules.sh").status == 0, "the build")

    def update_to_backports(self):
        self.tree.apt("install", "-t", "trixie-backports", *QEMU)

    def go_back(self):
        self.tree.apt("install", "--allow-downgrades", *(f"{package}={self.stable}" for package in QEMU))

    def reinstall(self):
        """For dpkg's triggers this is an update."""
        self.tree.apt("install", "--reinstall", "qemu-block-extra")

    def expect(self, provider, *words):
        """When the service has ended, a new machine writes through this provider's driver, and the journal has these words."""
        self.wait_for_service()
        said = self.journal()
        check(all(word in said for word in words), f"{words} are not in the journal:\n{said}")
        with Emulator(self.tree, self.tree.base, "-name", "next") as machine:
            machine.add(self.ceph.node("b", name="disk"))
            check("wrote" in machine.io("disk", "write -P 9 0 1M"), machine.output())
            status, found = self.status()
            check_equal(machine.quit(), 0)
        loaded = {entry["name"]: entry["drivers"]["rbd"]["provider"] for entry in found["running"] if entry["name"]}
        check_equal(loaded, {"first": "qemu-block-rs", "next": provider})
        check_equal((status, found["drivers"]["rbd"]["provider"]), (0 if provider == "qemu-block-rs" else 1, provider))
        check("read 1048576" in self.vm.io("disk", "read -P 7 0 1M") and "failed" not in self.vm.output(), self.vm.output())
        check_equal(self.tree.shell("dpkg", "--audit"), "")
        check(self.tree.run("pgrep", "-u", USER).status == 1, "a process of the build is left")
        return found["drivers"]["rbd"]["reason"]

    def quorum_grows(self, *prefix):
        """What qemu-img says to a resize of a quorum, which QEMU's own driver refuses."""
        self.tree.shell("truncate", "-s", "1M", "/run/child")
        return self.tree.run(*prefix, "qemu-img", "resize", "--image-opts",
                             "driver=quorum,vote-threshold=1,children.0.driver=file,children.0.filename=/run/child", "2M")

    def installed_packages_are_used_without_a_build(self):
        packages = glob.glob(os.path.join(BUILD, "deb", "trixie", "*.deb"))
        check(len(packages) == 3, "there are no packages; scripts/deb.sh trixie makes them")
        with open(self.tree.path("/etc/apt/sources.list"), encoding="utf-8") as sources:
            self.write("/etc/apt/sources.list.d/backports.list", sources.readline().replace(" trixie ", " trixie-backports "))
        self.tree.apt("update")
        self.tree.apt("install", *QEMU, *packages)
        self.stable = self.tree.shell("dpkg-query", "-W", "-f", "${Version}", "qemu-utils")
        self.vm = Emulator(self.tree, self.tree.base, "-name", "first")
        self.vm.add(self.ceph.node("a", name="disk"))
        self.vm.io("disk", "write -P 7 0 1M")
        check_equal(self.expect("qemu-block-rs"), "the package's module")
        check_equal(self.tree.shell("systemctl", "is-active", TIMER), "active\n")

    def quorum_is_ours_only_for_those_who_ask(self):
        check_equal(self.quorum_grows("env").status, 1)
        check_equal(self.quorum_grows("qemu-block-rs", "run").status, 0)
        unit = ("systemd-run", "--wait", "--pipe", "-p", f"Environment=LD_PRELOAD={OURS}/qbr-loader.so")
        check_equal(self.quorum_grows(*unit).status, 0)

    def update_without_network_leaves_the_driver_of_qemu(self):
        with self.setting(SERVICE, "[Service]\nPrivateNetwork=yes\n"):
            self.update_to_backports()
            check("lists could not be read" in self.expect("qemu", "lists could not be read", "QEMU's own drivers"), "status gives no reason")

    def program_that_asks_for_missing_drivers_ends(self):
        done = self.quorum_grows("qemu-block-rs", "run")
        check(done.status == 1 and "has no quorum module for this build" in done.err, done)

    @contextlib.contextmanager
    def small_disk(self, folder):
        self.tree.shell("sh", "-ec", f"mkdir -p {folder}; mount -t tmpfs -o size=64k,mode=755 small {folder}")
        yield
        self.tree.shell("umount", folder)

    def update_with_a_full_disk_leaves_the_driver_of_qemu(self):
        with self.small_disk("/var/cache/qemu-block-rs"):
            self.reinstall()
            self.expect("qemu", "MiB of free space")

    def update_with_no_room_for_the_modules_leaves_the_driver_of_qemu(self):
        with self.small_disk(f"{OURS}/rebuilt"):
            self.reinstall()
            self.expect("qemu", "No space left on device")

    def update_to_a_qemu_with_other_rules_leaves_its_driver(self):
        """Only Debian can sign a changed source, so here the checksum that it is compared with is changed."""
        name = self.tree.path("/usr/share/qemu-block-rs/scripts/build/review-qemu.json")
        shutil.copy(name, f"{name}.kept")
        with open(name, encoding="utf-8") as file:
            known = json.load(file)
        known["functions"]["11.1"]["tracked_request_begin"] = "0"
        with open(name, "w", encoding="utf-8") as file:
            json.dump(known, file)
        self.reinstall()
        self.expect("qemu", "tracked_request_begin")
        os.replace(f"{name}.kept", name)

    def refused_build_is_not_fetched_again(self):
        self.tree.run("systemctl", "start", SERVICE)
        said = self.journal()
        check("tracked_request_begin" in said and "fetching" not in said, said)
        # As a reboot does.
        self.tree.shell("rm", "/run/qemu-block-rs/rebuild.json")

    def killed_rebuild_leaves_the_driver_of_qemu(self):
        self.reinstall()
        self.wait_for_compiler()
        build = self.tree.shell("pgrep", "-o", "-u", USER).strip()
        check_equal(self.tree.shell("sh", "-c", f"sed -n 's/^ *\\([^ ]*\\):.*/\\1/p' /proc/{build}/net/dev | grep -v '^\\(sit\\|.*tnl\\|tunl\\)'"), "lo\n")
        check("CapEff:\t0000000000000000" in self.tree.shell("cat", f"/proc/{build}/status"), "the build has capabilities")
        self.tree.shell("systemctl", "kill", "--kill-whom=main", "--signal=KILL", SERVICE)
        check("was killed while compiling" in self.expect("qemu", "status=9/KILL"), "status gives no reason")

    def timer_repeats_the_rebuild(self):
        self.write("/etc/default/qemu-block-rs", f'DRIVERS="gluster rbd"\nSCRATCH_IMAGES="{self.ceph.url("rbd/scratch")}"\n')
        with self.setting(TIMER, "[Timer]\nOnUnitInactiveSec=1s\nAccuracySec=1s\n"):
            self.wait_for_compiler()
        check_equal(self.expect("qemu-block-rs", "are selected"), "rebuilt for this build of QEMU")
        check(any(self.ceph.export("rbd/scratch")), "the scratch image was not written")

    def two_updates_in_a_row_end_with_modules_for_the_second(self):
        """From here on the package has no modules for Debian 13's QEMU, as if that were a later build."""
        self.tree.shell("sh", "-ec", f"/usr/lib/qemu-block-rs/select --distribution; rm -r {OURS}/*/; qemu-block-rs select")
        self.reinstall()
        self.wait_for_compiler()
        self.tree.shell("pkill", "-STOP", "-u", USER)
        self.go_back()
        self.tree.shell("pkill", "-CONT", "-u", USER)
        self.expect("qemu-block-rs", "no new modules for QEMU 1:11.1", f"the modules for QEMU {self.stable} are selected")

    def update_is_followed_without_anybody_doing_anything(self):
        begin = time.monotonic()
        self.update_to_backports()
        updated = time.monotonic()
        self.wait_for_service()
        print(f"# the update took {updated - begin:.0f} s, the rebuild {time.monotonic() - updated:.0f} s more")
        check_equal(self.expect("qemu-block-rs", "the modules for QEMU 1:11.1"), "rebuilt for this build of QEMU")
        check_equal(self.quorum_grows("qemu-block-rs", "run").status, 0)
        check_equal(len(os.listdir(self.tree.path(f"{OURS}/rebuilt"))), 1)
        print("# " + self.tree.shell("qemu-block-rs", "status").strip().replace("\n", "\n# "))

    def removed_packages_leave_the_driver_of_qemu_and_no_file(self):
        self.tree.apt("purge", "qemu-block-rs-auto")
        check_equal(self.status()[1]["drivers"]["rbd"]["provider"], "qemu")
        self.tree.apt("purge", "qemu-block-rs")
        check_equal(self.tree.shell("dpkg", "--verify", "qemu-block-extra"), "")
        check_equal(self.tree.shell("sh", "-c", f"ls -d {OURS} {MODULES}/block-gluster* /usr/lib/qemu-block-rs /var/cache/qemu-block-rs "
                                    "2> /dev/null || true"), "")

    STEPS = (installed_packages_are_used_without_a_build, quorum_is_ours_only_for_those_who_ask,
             update_without_network_leaves_the_driver_of_qemu, program_that_asks_for_missing_drivers_ends,
             update_with_a_full_disk_leaves_the_driver_of_qemu, update_with_no_room_for_the_modules_leaves_the_driver_of_qemu,
             update_to_a_qemu_with_other_rules_leaves_its_driver, refused_build_is_not_fetched_again,
             killed_rebuild_leaves_the_driver_of_qemu, timer_repeats_the_rebuild, two_updates_in_a_row_end_with_modules_for_the_second,
             update_is_followed_without_anybody_doing_anything, removed_packages_leave_the_driver_of_qemu_and_no_file)


def main():
    in_own_mount_namespace()
    tree, ceph = Booted(), Ceph("packages-follow", "trixie")

    def prepare():
        made = subprocess.run([os.path.join(TOP, "scripts", "servers", "root.sh"), "create", "trixie-bare"], capture_output=True, check=False)
        check_server(made, "the bare tree")
        ceph.destroy()
        tree.mount()
        tree.boot()
        ceph.start()
        ceph.pool("rbd")
        for name in ("a", "b", "scratch"):
            ceph.rbd("create", "-s", "16M", name)
        return Updates(tree, ceph)

    try:
        return run_steps("follow", prepare)
    finally:
        kill_all()
        Tree.close_all()
        ceph.destroy()
        tree.remove()


if __name__ == "__main__":
    sys.exit(main())
