#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""An upgrade from the packages of the last release under running VMs, which then migrate to the new drivers.
The VMs on rbd and on Gluster then migrate to QEMU's own drivers.

usage: upgrade.py [ARCHIVE]     (after scripts/deb.sh --tree trixie)

The first run builds the release's packages from git's history, into build/upgrade/. ARCHIVE is a prebuilt
static library of that release. Everything else happens in a copy of the private tree. The steps depend on
each other, so the first that fails is the last.
"""

import concurrent.futures
import contextlib
import glob
import json
import os
import shutil
import subprocess
import sys

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [HERE, os.path.join(os.path.dirname(HERE), "qemu")]
sys.dont_write_bytecode = True

from lib.ceph import Ceph  # noqa: E402
from lib.cell import BUILD, TOP, Cell, Tree, kill_all  # noqa: E402
from lib.gluster import Gluster  # noqa: E402
from lib.harness import Context, Skip, check, check_equal, check_server, wait_for  # noqa: E402
from lib.nbd_server import Server  # noqa: E402
from lib.qmp import migrate  # noqa: E402
from lib.quorum import quorum_node  # noqa: E402
from lib.quorum_tool import HEADER  # noqa: E402
from lib.virtio import Mix, QueueGuest, storm  # noqa: E402
from run import Scratch, in_own_mount_namespace, run_steps  # noqa: E402

SIZE, UNITS, QUEUES = 4 << 20, 256, 2


def last_release():
    """The commit of the last release before HEAD, which may be a release itself."""
    words = ["git", "-C", TOP, "log", "-1", "--format=%H", "-E", r"--grep=^release: [0-9.]+$", "HEAD^"]
    commit = subprocess.run(words, capture_output=True, text=True, check=False).stdout.strip()
    if not commit:
        raise Skip("this source lacks the history with the last release")
    return commit


def build_release(archive):
    """The directory with the release's packages. Its own deb.sh builds them, with this checkout's private
    tree."""
    release = last_release()
    base = os.path.join(BUILD, "upgrade", release)
    source, packages, usual = (
        os.path.join(base, "source"),
        os.path.join(base, "deb"),
        os.path.join(BUILD, "deb"),
    )
    if not glob.glob(os.path.join(packages, "trixie", "qemu-block-rs-modules-*.deb")):
        shutil.rmtree(source, ignore_errors=True)
        for folder in (packages, usual):
            os.makedirs(folder, exist_ok=True)
        # deb.sh always writes to build/deb, which has the new packages.
        script = (
            'git clone -q -n "$1" "$2"; git -C "$2" checkout -q "$3"; mount --bind "$4" "$5"; exec '
            '"$2/scripts/deb.sh" --tree trixie'
        )
        check_server(
            subprocess.run(
                ["unshare", "--mount", "sh", "-ec", script, "-", TOP, source, release, packages, usual],
                env={**os.environ, "QBR_BUILD": BUILD, "QBR_ARCHIVE": archive},
                capture_output=True,
                check=False,
            ),
            "deb.sh",
        )
    return os.path.join(packages, "trixie")


class Vm:
    """A VM with one disk, whose guest knows what the disk has to contain."""

    def __init__(self, tree, name, node):
        self.tree, self.name, self.node = tree, name, node
        # The node with our driver, below a format or not.
        self.protocol = node.get("file", node)
        self.driver = self.protocol["driver"]
        self.mix, self.qemu = Mix(1, UNITS), None
        self.boot()

    def start_qemu(self, *words):
        cell = self.tree.behind("qemu-block-rs", "run") if self.driver == "quorum" else self.tree
        qemu = QueueGuest(cell, self.tree.base, 1, "-name", self.name, *words)
        qemu.add(self.node)
        return qemu

    def boot(self):
        self.qemu = self.start_qemu()
        self.disk = self.qemu.disk(self.node["node-name"], QUEUES)

    def work(self, requests=200):
        storm({self.disk: self.mix}, requests)

    def start_target(self):
        target = self.start_qemu("-incoming", "defer")
        self.disk.plug_into(target)
        return target

    def migrate(self, target):
        """The guest has requests in its queues."""
        self.mix.left = 100
        for queue in range(QUEUES):
            self.disk.submit(queue, self.mix.take(QUEUES, queue, 8), tell=queue % 2)
        migrate(self.qemu, target)
        wait_for(lambda: target.command("query-status")["status"] == "running", 60, "the start of the target")
        self.shut_down()
        self.qemu = target
        self.disk.move_to(target)
        self.work()

    def shut_down(self):
        self.qemu.unmap()
        check(self.qemu.quit() == 0, self.qemu.output())

    def states(self):
        return [
            child["state"] for child in self.qemu.command("qom-get", path="/quorum/q", property="children")
        ]

    def wait_for_resync(self):
        wait_for(lambda: self.states() == ["in-sync"] * 3, 120, "the resync", pause=0.2)


class Upgrade:
    """The steps, in their order."""

    def __init__(self, tree, ceph, gluster, servers, old_packages):
        self.tree, self.ceph, self.gluster = tree, ceph, gluster
        self.servers, self.old_packages = servers, old_packages
        self.qcow2 = gluster.url("vol", "vm.qcow2")
        self.members = {
            "set": [server.uri() for server in servers],
            "crash": [os.path.join(tree.base, name) for name in "abc"],
        }
        self.vms, self.old, self.new = {}, None, None

    def install(self, folder):
        """Install the packages for the tree's QEMU; their version."""
        self.tree.apt("install", *self.tree.packages_for_qemu(folder))
        return self.tree.shell("dpkg-query", "-W", "-f", "${Version}", "qemu-block-rs")

    def tool(self, *words):
        """The output of a command that reports on all VMs of the host. Those of others may change its exit
        status."""
        done = self.tree.run("qemu-block-rs", *words, cwd="/")
        check(done.out and "Traceback" not in done.err, done)
        return done.out

    def expect(self, vm, version, state, provider="qemu-block-rs"):
        """`status` says that the VM runs this version of the driver."""
        (entry,) = [
            entry
            for entry in json.loads(self.tool("status", "--json"))["running"]
            if entry["pid"] == vm.qemu.pid
        ]
        check_equal(
            [entry["drivers"][vm.driver][key] for key in ("provider", "version", "state")],
            [provider, version, state],
        )

    def expect_figures(self, vm):
        """`top`, `disk` and `metrics` show the VM's disk, and count its reads."""

        def reads():
            (disk,) = [
                disk for disk in json.loads(self.tool("top", "--json"))["disks"] if disk["pid"] == vm.qemu.pid
            ]
            check_equal((disk["vm"], disk["driver"]), (vm.name, vm.driver))
            (device,) = vm.qemu.command("query-blockstats")
            return disk["total"]["requests"]["read"]["bytes"], device["stats"]["rd_bytes"]

        before = reads()
        vm.work()
        shown, wanted = (now - then for now, then in zip(reads(), before))
        # qcow2 reads its tables too, and leaves out clusters without data.
        is_right = shown == wanted if vm.protocol is vm.node else shown > 0
        check(is_right and wanted > 0, f"top has counted {shown} bytes, and QEMU {wanted}")
        name = f"{vm.name}/{vm.protocol['node-name']}"
        check(name in self.tool("top", "--once"), self.tool("top", "--once"))
        screen = self.tool("disk", name)
        image = "rbd/vm" if vm.driver == "rbd" else "/vm.qcow2"
        check(screen.count("in-sync") >= 3 if vm.driver == "quorum" else image in screen, screen)
        metrics = self.tool("metrics")
        check(f'vm="{vm.name}",node="{vm.protocol["node-name"]}"' in metrics, metrics)

    def vms_start_with_the_packages_of_the_release(self):
        self.old = self.install(self.old_packages)
        self.tree.shell(
            "sh", "-ec", "echo 'DRIVERS=\"gluster rbd\"' > /etc/default/qemu-block-rs; qemu-block-rs select"
        )
        for members in self.members.values():
            self.tree.shell("qemu-block-rs", "quorum", "create", "--size", str(SIZE), *members)
        # With small clusters the image grows until the last step.
        self.tree.shell("qemu-img", "create", "-f", "qcow2", "-o", "cluster_size=512", self.qcow2, str(SIZE))
        direct = {"cache": {"direct": True}}
        file = self.gluster.node("vol", "vm.qcow2", **direct)
        nodes = {
            "rbd": self.ceph.node("vm", user="vm", discard="unmap"),
            "gluster": {"driver": "qcow2", "node-name": "disk", "file": file, **direct},
            "set": quorum_node([server.node() for server in self.servers], 2),
            "crash": quorum_node([{"driver": "file", "filename": path} for path in self.members["crash"]], 2),
        }
        for name, node in nodes.items():
            self.vms[name] = vm = Vm(self.tree, f"upgrade-{name}", node)
            vm.work()
            self.expect(vm, self.old, "ok")

    def guests_work_during_the_upgrade(self):
        with concurrent.futures.ThreadPoolExecutor() as threads:
            upgrade = threads.submit(self.install, os.path.join(BUILD, "deb", "trixie"))
            while not concurrent.futures.wait([upgrade], 0.2).done:
                for vm in self.vms.values():
                    vm.work(10)
        self.new = upgrade.result()
        self.tree.shell("dpkg", "--compare-versions", self.new, "gt", self.old)

    def status_marks_the_old_vms_as_outdated(self):
        for vm in self.vms.values():
            self.expect(vm, self.old, "warning")

    def new_top_reads_the_old_vms(self):
        for vm in self.vms.values():
            self.expect_figures(vm)

    def new_tool_examines_the_set_of_an_old_vm(self):
        self.tree.shell("qemu-block-rs", "quorum", "examine", *self.members["set"])

    def vm_on_rbd_migrates_to_the_new_driver(self):
        vm = self.vms["rbd"]
        vm.migrate(vm.start_target())

    def vm_on_gluster_migrates_to_the_new_driver(self):
        vm = self.vms["gluster"]
        vm.migrate(vm.start_target())

    def vm_on_a_degraded_set_migrates_and_the_new_driver_resyncs_the_member(self):
        vm = self.vms["set"]
        target = vm.start_target()
        self.servers[0].kill()
        vm.work()
        vm.migrate(target)
        self.servers[0].start()
        vm.wait_for_resync()

    def set_that_has_crashed_with_the_old_driver_starts_with_the_new_one(self):
        vm = self.vms["crash"]
        vm.work()
        vm.qemu.kill()
        vm.qemu.unmap()
        vm.boot()
        vm.work()
        vm.wait_for_resync()

    def status_and_top_show_the_new_drivers(self):
        for vm in self.vms.values():
            self.expect(vm, self.new, "ok")
            self.expect_figures(vm)

    def vms_on_rbd_and_gluster_migrate_back_to_the_drivers_of_qemu(self):
        self.tree.shell("qemu-block-rs", "disable")
        for vm in (self.vms["rbd"], self.vms["gluster"]):
            vm.migrate(vm.start_target())
            self.expect(vm, None, "ok", provider="qemu")

    def disks_have_all_writes_of_all_drivers(self):
        for vm in self.vms.values():
            vm.shut_down()
        self.vms["rbd"].mix.check_in(self.ceph.export("rbd/vm"))
        self.tree.shell("qemu-img", "check", self.qcow2)
        self.tree.shell("qemu-img", "convert", self.qcow2, "/vm.raw")
        with open(self.tree.path("/vm.raw"), "rb") as image:
            self.vms["gluster"].mix.check_in(image.read())
        for name, paths in (
            ("set", [server.path for server in self.servers]),
            ("crash", self.members["crash"]),
        ):
            self.tree.shell("qemu-block-rs", "quorum", "examine", *self.members[name])
            for path in paths:
                with open(path, "rb") as member:
                    self.vms[name].mix.check_in(member.read()[HEADER : HEADER + SIZE])

    STEPS = (
        vms_start_with_the_packages_of_the_release,
        guests_work_during_the_upgrade,
        status_marks_the_old_vms_as_outdated,
        new_top_reads_the_old_vms,
        new_tool_examines_the_set_of_an_old_vm,
        vm_on_rbd_migrates_to_the_new_driver,
        vm_on_gluster_migrates_to_the_new_driver,
        vm_on_a_degraded_set_migrates_and_the_new_driver_resyncs_the_member,
        set_that_has_crashed_with_the_old_driver_starts_with_the_new_one,
        status_and_top_show_the_new_drivers,
        vms_on_rbd_and_gluster_migrate_back_to_the_drivers_of_qemu,
        disks_have_all_writes_of_all_drivers,
    )


def main():
    in_own_mount_namespace()
    tree, ceph = Scratch("trixie", name="upgrade"), Ceph("packages-upgrade", "trixie")
    gluster = Gluster("packages-upgrade", "trixie")
    with contextlib.ExitStack() as cleanup:
        for action in (tree.remove, ceph.destroy, gluster.destroy, Tree.close_all, kill_all):
            cleanup.callback(action)

        def prepare():
            old_packages = build_release("".join(sys.argv[1:]))
            ceph.destroy()
            ceph.start()
            ceph.pool("rbd")
            ceph.rbd("create", "-s", f"{SIZE}B", "vm")
            gluster.start()
            gluster.volume("vol", "replica3")
            # The build and the servers may install packages in the tree, and would wait for the overlay.
            tree.mount()
            t = Context(Cell("debian13", is_stock=True), None, tree.base, "upgrade")
            servers = [Server(t, f"server-{name}", HEADER + SIZE) for name in "abc"]
            return Upgrade(tree, ceph, gluster, servers, old_packages)

        return run_steps("upgrade", prepare)


if __name__ == "__main__":
    sys.exit(main())
