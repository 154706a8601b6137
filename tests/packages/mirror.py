#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""A mirrored disk with systemd and libvirt, by the commands of docs/quorum.md: served, and inside QEMU.

usage: mirror.py     (after scripts/deb.sh --tree trixie)

Two bare Debian 13 hosts are booted. The first also has the NBD servers, on
127.0.0.N in the place of 10.0.0.N. The steps depend on each other, so the first that fails is the last.
"""

import json
import os
import re
import sys
import uuid

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [HERE, os.path.join(os.path.dirname(HERE), "qemu")]
sys.dont_write_bytecode = True

import virt
from follow import LIBVIRTD, PACKAGES, QEMU, Booted, create_bare_tree
from lib import manual
from lib.cell import Tree, kill_all
from lib.harness import LONG_PAUSE, check, check_equal, wait_for
from lib.replication import free_port
from run import LIBVIRT, in_own_mount_namespace, run_steps

UNIT, SOCKET = "qemu-block-rs-quorum@vm1", "/run/qemu-block-rs-quorum/vm1/nbd.sock"
# QEMU runs as on a real host, so that it needs its right to the socket.
SETTINGS = virt.SETTINGS.replace('"root"', '"libvirt-qemu"').replace("ownership = 0", "ownership = 1")
PACKAGE_NAMES = (*QEMU, *LIBVIRT["trixie"], "libvirt-daemon-system", "python3-rados", "python3-rbd")
DEVICE = "/machine/peripheral/virtio-disk0/virtio-backend"


class Host(Booted):
    def __init__(self, name):
        super().__init__(name)
        libvirt = virt.Domain(self, None, None)
        self.virsh, self.write = libvirt.virsh, libvirt.write
        self.socket = os.path.join(self.base, "socket")

    def set_up(self):
        self.mount()
        self.write("/etc/hostname", os.path.basename(self.base))
        self.write("/etc/machine-id", f"{uuid.uuid4().hex}\n")
        self.write(f"{virt.CONF}/qemu.conf", SETTINGS)
        self.write(f"{virt.CONF}/libvirtd.conf", f'host_uuid = "{uuid.uuid4()}"\nauth_unix_rw = "none"\n')
        self.write("/etc/systemd/system/libvirtd.service.d/container.conf", LIBVIRTD)
        self.write(
            "/etc/systemd/system/libvirtd.socket.d/shared.conf",
            f"[Socket]\nListenStream=\nListenStream={self.socket}\nSymlinks=/run/libvirt/libvirt-sock\n",
        )
        self.boot()
        self.apt("update")
        self.apt("install", "-o", "DPkg::Options::=--force-confold", *PACKAGE_NAMES)
        self.shell("install", "-d", "-m", "1777", "/repo")


class Mirror:
    """The steps, in their order."""

    def __init__(self, host, other):
        self.host, self.other, self.virsh, self.port = host, other, host.virsh, free_port()

    def address(self, number):
        return f"nbd://127.0.0.{number}:{self.port}/vm1"

    def adapted(self, text):
        text = re.sub(r"nbd://10\.0\.0\.(\d)/vm1", lambda found: self.address(found[1]), text)
        return text.replace("10.0.0.", "127.0.0.").replace("10809", str(self.port))

    def type(self, block):
        return self.host.shell("sh", "-ec", self.adapted(block))

    def start_server(self, number):
        block = manual.block("quorum-server").replace("21G", "65M").replace("10.0.0.1", f"10.0.0.{number}")
        self.type(block.replace("nbd-vm1", f"nbd{number}").replace("vm1.member", f"{number}.member"))

    def states(self):
        (found,) = json.loads(self.host.run("qemu-block-rs", "quorum", "status", "vm1", "--json").out)["sets"]
        return {member["address"]: member["state"] for member in found.get("members", ())}

    def wait_until_healthy(self, *numbers):
        wanted = dict.fromkeys(map(self.address, numbers), "in-sync")
        wait_for(lambda: self.states() == wanted, 120, wanted, LONG_PAUSE)

    def write(self, pattern, device=f"-d {DEVICE}"):
        command = f'qemu-io {device} "write -f -P {pattern} {pattern}M 1M"'
        check_equal(self.virsh("qemu-monitor-command", "vm1", "--hmp", command).strip(), "")

    def check_data(self, image, *patterns, offset=0):
        reads = [f"-cread -P {pattern} {pattern + offset}M 1M" for pattern in patterns]
        said = self.host.shell(
            "qemu-io", "-r", "-U", "-f", "qcow2" if "qcow2" in image else "raw", *reads, image
        )
        check("failed" not in said, f"{image}: {said}")

    def check_members(self, numbers, *patterns):
        for number in numbers:
            self.check_data(f"/srv/{number}.member", *patterns, offset=1)

    def define(self, disk):
        self.virsh(
            "define",
            self.host.write("/repo/vm.xml", virt.DOMAIN.format(name="vm1", disks=disk, commandline="")),
        )

    def stop_times(self, unit):
        """When the last stop of a unit began and ended."""
        wait_for(lambda: "inactive" in self.host.run("systemctl", "is-active", unit).out, 120, unit)
        return [
            int(self.host.shell("systemctl", "show", "--value", "-p", f"{name}TimestampMonotonic", unit))
            for name in ("ActiveExit", "InactiveEnter")
        ]

    def packages_are_installed(self):
        self.host.set_up()
        self.host.apt("install", *self.host.packages_for_qemu(PACKAGES))
        for number in range(1, 6):
            self.start_server(number)
        image = "/var/lib/libvirt/images/vm1.qcow2"
        self.host.shell("qemu-img", "create", "-f", "qcow2", image, "64M")
        self.host.shell("qemu-io", "-c", "write -P 1 1M 1M", image)

    def vm_runs_on_three_members_after_three_commands(self):
        self.define(re.search(r"(?s)<disk .*</disk>", self.type(manual.block("quorum-create")))[0])
        self.virsh("start", "vm1")
        self.host.shell("virt-xml-validate", "/etc/libvirt/qemu/vm1.xml")
        self.write(2)
        self.check_members((1, 2, 3), 1, 2)
        check("healthy" in self.type(manual.block("quorum-status")), "not healthy")
        check("vda" in self.virsh("domblklist", "vm1"), "libvirt sees no disk")

    def daemon_is_not_root_and_only_the_vms_user_opens_its_socket(self):
        pid = self.host.shell("systemctl", "show", "--value", "-p", "MainPID", UNIT).strip()
        check_equal(self.host.shell("ps", "-o", "user:20=,comm=", pid).split()[0], "libvirt-qemu")
        done = self.host.run(
            "runuser", "-u", "nobody", "--", "qemu-img", "info", f"nbd+unix:///vm1?socket={SOCKET}"
        )
        check("Permission denied" in done.err, done)
        # This host can't enforce AppArmor.
        self.host.shell("grep", "abstractions/libvirt-qemu.d", "/etc/apparmor.d/abstractions/libvirt-qemu")
        self.host.shell("grep", "-r", "nbd.sock", "/etc/apparmor.d/abstractions/libvirt-qemu.d")

    def backup_has_the_mirrors_data(self):
        backup = "<domainbackup><disks><disk name='vda' type='file'><target file='/repo/backup.qcow2'/>"
        backup += "<driver type='qcow2'/></disk></disks></domainbackup>"
        self.virsh("backup-begin", "vm1", self.host.write("/repo/backup.xml", backup))
        wait_for(lambda: "None" in self.virsh("domjobinfo", "vm1"), 120, "the backup", LONG_PAUSE)
        self.check_data("/repo/backup.qcow2", 1, 2)

    def snapshot_is_committed_to_the_members(self):
        overlay = "vda,file=/repo/overlay.qcow2"
        self.virsh("snapshot-create-as", "vm1", "--disk-only", "--no-metadata", "--diskspec", overlay)
        self.write(3)
        self.virsh("blockcommit", "vm1", "vda", "--active", "--pivot", "--wait")
        self.check_members((1, 2, 3), 3)
        check("reconnect" in self.virsh("dumpxml", "vm1", "--inactive"), self.virsh("dumpxml", "vm1"))

    def degraded_set_is_reported(self):
        self.host.shell("systemctl", "disable", "--now", "nbd2")
        wait_for(lambda: self.host.run("qemu-block-rs", "quorum", "status").status == 3, 60, "status 3")
        done = self.host.run("qemu-block-rs", "status")
        check(done.status == 1 and "/vm1 is degraded" in done.out, done)
        metrics = self.host.shell("qemu-block-rs", "metrics")
        check(re.search(r'quorum_degraded{.*node="vm1".*} 1\n', metrics), metrics)
        check('quorum_served{set="vm1"} 1' in metrics, metrics)

    def managedsave_survives_two_replacements_and_a_reboot(self):
        self.type(manual.block("quorum-replace"))
        self.type(manual.block("quorum-replace").replace("0.2/", "0.3/").replace("0.4/", "0.5/"))
        self.write(4)
        self.virsh("managedsave", "vm1")
        self.virsh("autostart", "vm1")
        self.host.shell("systemctl", "disable", "--now", "nbd3")
        # These servers boot with the VM's host.
        self.host.write(f"/etc/systemd/system/{UNIT}.service.d/test.conf", "[Unit]\nAfter=nbd1.service\n")
        self.host.reset()
        self.host.wait_for_autostart()
        check_equal(self.virsh("domstate", "vm1", "--reason").strip(), "running (restored)")
        self.write(5)
        self.wait_until_healthy(1, 4, 5)
        self.check_members((1, 4, 5), 1, 2, 3, 4, 5)

    def unit_is_ordered_before_libvirts_vms(self):
        before = self.host.shell("systemctl", "show", "--value", "-p", "Before", UNIT).split()
        check({"libvirtd.service", "libvirt-guests.service"} <= set(before), before)

    def vm_continues_after_a_kill_and_a_restart_of_the_daemon(self):
        for pattern, words in ((6, ("kill", "--signal=KILL")), (7, ("restart",))):
            self.host.shell("systemctl", *words, UNIT)
            self.write(pattern)
            check_equal(self.virsh("domstate", "vm1").strip(), "running")
            self.wait_until_healthy(1, 4, 5)
            self.check_members((1, 4, 5), pattern)

    def timer_scrubs_the_set(self):
        self.host.shell("systemctl", "is-active", "qemu-block-rs-scrub.timer")
        self.host.shell("sh", "-c", "printf x | dd of=/srv/4.member bs=1M seek=2 conv=notrunc")
        self.host.shell("systemctl", "start", "qemu-block-rs-scrub.service")
        self.check_members((4,), 1)
        check("0 bytes differed" in self.type(manual.block("quorum-scrub")), "differences")

    def live_migration_fails_and_the_vm_continues(self):
        self.other.set_up()
        target = f"qemu+unix:///system?socket={self.other.socket}"
        local = "--migrateuri", "tcp://127.0.0.1", "--listen-address", "127.0.0.1"
        done = self.host.run("virsh", "migrate", "--live", "vm1", target, *local)
        check(done.status and SOCKET in done.err, done)
        self.other.power_off()
        self.write(8)
        check_equal(self.virsh("domstate", "vm1").strip(), "running")

    def unit_stops_after_the_guests_and_is_then_critical(self):
        self.virsh("destroy", "vm1")
        self.virsh("undefine", "vm1")
        # One transaction, as at a shutdown.
        units = f"{UNIT}.service", "libvirt-guests.service"
        self.host.shell("systemctl", "start", *units, "libvirtd.service")
        self.host.shell("systemd-run", "--wait", f"--property=Conflicts={' '.join(units)}", "true")
        (_, guests_ended), (ours_began, _) = map(self.stop_times, reversed(units))
        check(0 < guests_ended <= ours_began, f"{guests_ended} {ours_began}")
        done = self.host.run("qemu-block-rs", "status")
        check(done.status == 2 and "vm1 is not served" in done.out, done)
        self.host.shell("systemctl", "disable", UNIT)
        self.host.shell("rm", "/etc/qemu-block-rs/quorum/vm1.conf")

    def domain(self):
        text = self.adapted(manual.block("quorum-domain")).replace("'kvm'", "'qemu'")
        return text.replace("'GiB'>2", "'MiB'>64").replace('0.0.2"', '0.0.4"').replace('0.0.3"', '0.0.5"')

    def check_finds_members_that_could_reach_qemus_driver(self):
        old = self.domain().replace(": -2", ": 2")
        plain = re.sub(
            r'(?s)"children": .*?]', '"children": [{"driver": "null-co"}, {"driver": "null-co"}]', old
        )
        for text, state in (
            (old, "warning"),
            (re.sub("<qemu:env .*", "", old), "critical"),
            (plain, "ok"),
            (self.domain(), "ok"),
        ):
            self.virsh("define", self.host.write("/repo/vm.xml", text))
            found = json.loads(self.host.run("qemu-block-rs", "check", "--vms", "--json").out)
            check(found["state"] == state, f"{state} is expected: {found}")
            self.virsh("undefine", "vm1")

    def domain_without_the_loader_does_not_start(self):
        self.virsh("define", self.host.write("/repo/vm.xml", re.sub("<qemu:env .*", "", self.domain())))
        done = self.host.run("virsh", "start", "vm1")
        check(done.status and "vote-threshold" in done.err, done)
        self.virsh("undefine", "vm1")

    def member_of_a_quorum_inside_qemu_is_replaced_in_the_domain_too(self):
        # As domains were written before the minus sign.
        self.virsh("define", self.host.write("/repo/vm.xml", self.domain().replace(": -2", ": 2")))
        self.virsh("start", "vm1")
        self.wait_until_healthy(1, 4, 5)
        self.host.shell("sh", "-c", "rm /srv/2.member")
        self.start_server(2)
        self.host.shell(
            "qemu-block-rs", "quorum", "replace", "vm1", "--old", self.address(4), "--new", self.address(2)
        )
        self.host.shell("systemctl", "stop", "nbd4")
        self.wait_until_healthy(1, 2, 5)
        check("0 bytes differed" in self.type(manual.block("quorum-scrub")), "differences")
        self.virsh("destroy", "vm1")
        self.host.shell("systemctl", "stop", "nbd5")
        self.virsh("start", "vm1")
        check_equal(self.states()[self.address(5)], "missing")
        self.host.shell("systemctl", "start", "nbd5")
        self.wait_until_healthy(1, 2, 5)
        self.check_members((2,), *range(1, 9))

    STEPS = (
        packages_are_installed,
        vm_runs_on_three_members_after_three_commands,
        daemon_is_not_root_and_only_the_vms_user_opens_its_socket,
        backup_has_the_mirrors_data,
        snapshot_is_committed_to_the_members,
        degraded_set_is_reported,
        managedsave_survives_two_replacements_and_a_reboot,
        unit_is_ordered_before_libvirts_vms,
        vm_continues_after_a_kill_and_a_restart_of_the_daemon,
        timer_scrubs_the_set,
        live_migration_fails_and_the_vm_continues,
        unit_stops_after_the_guests_and_is_then_critical,
        check_finds_members_that_could_reach_qemus_driver,
        domain_without_the_loader_does_not_start,
        member_of_a_quorum_inside_qemu_is_replaced_in_the_domain_too,
    )


def main():
    in_own_mount_namespace()
    hosts = Host("mirror"), Host("mirror-target")

    def prepare():
        create_bare_tree()
        return Mirror(*hosts)

    try:
        return run_steps("mirror", prepare)
    finally:
        kill_all()
        Tree.close_all()
        for host in hosts:
            host.remove()


if __name__ == "__main__":
    sys.exit(main())
