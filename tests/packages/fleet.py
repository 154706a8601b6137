#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The roll-out of docs/install.md, with the commands of that manual: repository, canary, live migration,
update of QEMU, the way back.

usage: fleet.py     (after scripts/deb.sh --tree trixie)

Two bare Debian 13 hosts are booted with systemd and libvirt, with a real Ceph beside them. Neither gets a
compiler. A third tree is a container image. The steps depend on each other, so the first that fails is the
last.
"""

import contextlib
import functools
import glob
import http.server
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import uuid

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [HERE, os.path.join(os.path.dirname(HERE), "qemu")]
sys.dont_write_bytecode = True

from follow import DEADLINE, LIBVIRTD, OURS, QEMU, QUORUM, Booted  # noqa: E402
from follow import add_backports, built_packages, create_bare_tree  # noqa: E402
from lib import manual  # noqa: E402
from lib.ceph import Ceph  # noqa: E402
from lib.cell import BUILD, TOP, Tree, kill_all  # noqa: E402
from lib.harness import check, check_equal  # noqa: E402
from run import LIBVIRT, Scratch, in_own_mount_namespace, module_in_use, run_steps  # noqa: E402
import virt  # noqa: E402

US, STOCK = "qemu-block-rs", "qemu"
KEY, KEY_FILE = "packages@example.org", "qemu-block-rs.asc"
# Each of these domains has the rbd image of the same name.
DOMAINS = ("web", "canary", "plain", "exempt")


def qemu_env(text):
    return re.search(r"<qemu:env .*?>", text)[0]


def use_own_packages(cleanup):
    """repository.sh adds packages to build/deb, which other tests read meanwhile. So this mount namespace
    gets a copy in its place."""
    os.makedirs(f"{BUILD}/packages", 0o700, exist_ok=True)
    own = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="fleet-deb-", dir=f"{BUILD}/packages"))
    os.mkdir(f"{own}/trixie")
    for path in built_packages():
        shutil.copy(path, f"{own}/trixie")
    subprocess.run(["mount", "--bind", own, f"{BUILD}/deb"], check=True)


class Repository:
    """The build host: a key, the repository, and a web server for it."""

    class Handler(http.server.SimpleHTTPRequestHandler):
        def log_message(self, *_):
            pass

    def __init__(self, folder):
        self.folder = os.path.join(folder, "www")
        self.environment = {**os.environ, "GNUPGHOME": folder}
        # As in a cron job, nobody can enter a passphrase.
        with open(os.path.join(folder, "gpg.conf"), "w", encoding="utf-8") as file:
            file.write("pinentry-mode error\n")
        self.server = http.server.ThreadingHTTPServer(
            ("127.0.0.1", 0), functools.partial(self.Handler, directory=self.folder)
        )
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def close(self):
        self.server.shutdown()
        subprocess.run(["gpgconf", "--kill", "all"], env=self.environment, check=False)

    def create_key(self, key=KEY, passphrase=""):
        command = re.search(r"(?m)^gpg ([^#]*)", manual.block("repository-build"))[1]
        command = command.replace(KEY, key).split()
        subprocess.run(
            ["gpg", "--batch", "--pinentry-mode", "loopback", "--passphrase", passphrase, *command],
            env=self.environment,
            capture_output=True,
            check=True,
        )

    def publish(self, *prefix, key=KEY, suite="trixie"):
        return subprocess.run(
            [*prefix, os.path.join(TOP, "scripts", "repository.sh"), key, self.folder, suite],
            env=self.environment,
            capture_output=True,
            text=True,
            check=False,
        )

    def index(self):
        with open(
            os.path.join(self.folder, "dists", "trixie", "main", "binary-amd64", "Packages"), encoding="utf-8"
        ) as file:
            return file.read()

    def run_in(self, tree, commands, *prefix):
        """Run commands of the manual in a tree that has the public key. The Result."""
        shutil.copy(os.path.join(self.folder, KEY_FILE), tree.path("/etc/apt/keyrings"))
        with open(tree.path("/etc/apt/apt.conf.d/99test"), "w", encoding="utf-8") as file:
            file.write('APT::Get::Assume-Yes "true";\nAcquire::http::Proxy::127.0.0.1 "DIRECT";\n')
        commands = commands.replace(
            "https://apt.example.org/qemu-block-rs", f"http://127.0.0.1:{self.server.server_port}"
        )
        return tree.run(
            *prefix,
            "sh",
            "-ec",
            commands,
            cwd="/",
            variables={"DEBIAN_FRONTEND": "noninteractive"},
            timeout=DEADLINE,
        )


class Host(Booted):
    """A hypervisor. Other hosts reach its libvirt by a socket in the build directory."""

    def __init__(self, name, ceph):
        super().__init__(name)
        self.host_name, self.ceph, self.libvirt = name, ceph, virt.Domain(self, ceph, None)
        self.socket = os.path.join(self.base, "socket")

    def set_up(self):
        self.mount()
        write = self.libvirt.write
        write("/etc/hostname", self.host_name)
        write(f"{virt.CONF}/qemu.conf", virt.SETTINGS)
        write(f"{virt.CONF}/libvirtd.conf", f'host_uuid = "{uuid.uuid4()}"\nauth_unix_rw = "none"\n')
        write("/etc/systemd/system/libvirtd.service.d/container.conf", LIBVIRTD)
        write(
            "/etc/systemd/system/libvirtd.socket.d/shared.conf",
            f"[Socket]\nListenStream=\nListenStream={self.socket}\nSocketMode=0600\nSymlinks=/run/libvirt/"
            "libvirt-sock\n",
        )
        self.boot()
        add_backports(self)
        self.apt("update")
        self.apt("install", "-o", "DPkg::Options::=--force-confold", *QEMU, *LIBVIRT["trixie"])
        self.libvirt.add_secret()

    def start_domain(self, name, commandline=""):
        disks = self.libvirt.disk("rbd", f"rbd/{name}", "sda") if name in DOMAINS else ""
        self.libvirt.virsh(
            "define",
            self.libvirt.write(
                "/repo/vm.xml", virt.DOMAIN.format(name=name, disks=disks, commandline=commandline)
            ),
        )
        self.libvirt.virsh("start", name)

    def restart_domain(self, name):
        self.libvirt.virsh("destroy", name)
        self.libvirt.virsh("start", name)

    def write_disk(self, name, number):
        """Fill the MiB `number` of a domain's disk with that number."""
        said = self.libvirt.virsh(
            "qemu-monitor-command",
            name,
            "--hmp",
            f'qemu-io -d scsi0-0-0-0 "write -f -P {number} {number}M 1M"',
        )
        check_equal(said.strip(), "")

    def migrate(self, name, destination):
        command = manual.block("fleet-migrate").replace(" web ", f" {name} ")
        command = command.replace(
            "qemu+ssh://host2/system", f"qemu+unix:///system?socket={destination.socket}"
        )
        self.shell(*command.split(), "--migrateuri", "tcp://127.0.0.1", "--listen-address", "127.0.0.1")

    def expect(self, exit_status, **providers):
        """These domains run, and no others. Each has its disk's driver from this provider."""
        done = self.run("qemu-block-rs", "status", "--json")
        running = {
            entry["name"]: entry["drivers"]["rbd" if entry["name"] in DOMAINS else "quorum"]["provider"]
            for entry in json.loads(done.out)["running"]
            if entry["name"]
        }
        check(
            (done.status, running) == (exit_status, providers),
            f"{running}\n{self.run('qemu-block-rs', 'status')}",
        )

    def advice(self):
        """The line that `status` prints for getting the modules."""
        done = self.run("qemu-block-rs", "status")
        found = re.search(r"\nTo get .*\n +(.*)", done.out)
        check(done.status in (1, 2) and found, done)
        return found[1]

    def module_packages(self):
        listed = self.shell(
            "dpkg-query", "-W", "-f", "${db:Status-Status} ${Package}\n", "qemu-block-rs-modules-*"
        )
        return set(re.findall(r"^installed (.*)", listed, re.MULTILINE))


class RollOut:
    """The steps, in their order."""

    def __init__(self, repository, ceph, first, second, image):
        self.repository, self.ceph, self.first, self.second, self.image = (
            repository,
            ceph,
            first,
            second,
            image,
        )

    def follow_manual(self, host, commands):
        done = self.repository.run_in(host, commands)
        check(done.status == 0, done)

    def switch(self, host):
        """libvirt's secret is private here."""
        self.follow_manual(host, manual.block("fleet-switch").strip() + f" --keyring {self.ceph.keyring()}")

    def build_image(self):
        """As in a container, the commands see no other process."""
        command = manual.block("container").split("\nRUN ", 1)[1]
        return self.repository.run_in(self.image, command, "unshare", "--pid", "--fork", "--mount-proc")

    def suite_without_packages_is_refused(self):
        done = self.repository.publish(suite="trixie-backports")
        check(
            done.returncode == 1
            and "not for 'trixie-backports'" in done.stderr
            and not os.path.exists(self.repository.folder),
            done,
        )

    def unknown_key_is_refused(self):
        done = self.repository.publish(key="nobody@example.org")
        check(
            done.returncode == 1
            and "no secret key 'nobody@example.org'" in done.stderr
            and not os.path.exists(self.repository.folder),
            done,
        )

    def key_that_cannot_sign_is_refused_before_the_build(self):
        self.repository.create_key("locked@example.org", "secret")
        done = self.repository.publish(key="locked@example.org")
        check(
            done.returncode == 1
            and "can't sign with 'locked@example.org'" in done.stderr
            and not os.path.exists(self.repository.folder),
            done,
        )

    def repository_gets_what_there_is_if_a_build_fails(self):
        """So far the repository has no modules for the backports, as if that QEMU were yet to come."""
        self.repository.create_key()
        done = self.repository.publish("unshare", "--net")
        check(done.returncode == 1 and "not all packages could be built" in done.stderr, done)
        found = re.findall(r"Package: qemu-block-rs-modules-10\.0\.\S*?(-dbgsym)?\n", self.repository.index())
        check(set(found) == {"", "-dbgsym"}, done)

    def other_key_than_the_published_one_is_refused(self):
        self.repository.create_key("other@example.org")
        done = self.repository.publish(key="other@example.org")
        check(done.returncode == 1 and "is signed with another key" in done.stderr, done)

    def container_image_gets_our_driver_without_systemd(self):
        self.image.mount()
        self.image.apt("purge", "--allow-remove-essential", "systemd", "dbus")
        add_backports(self.image)
        self.image.apt("update")
        self.image.apt("install", "qemu-utils", "strace")
        done = self.build_image()
        check(done.status == 0, done)
        check_equal(module_in_use(self.image, "rbd", self.ceph.url("rbd/web"), self.ceph.conf), "ours")
        check_equal(self.image.run("sh", "-c", "command -v systemctl || command -v cc", cwd="/").out, "")

    def build_of_a_container_image_fails_without_modules_for_its_qemu(self):
        self.image.apt("install", "-t", "trixie-backports", "qemu-utils", "qemu-block-extra")
        done = self.build_image()
        check(done.status == 1 and "there is no module for this build of QEMU" in done.out, done)

    def installation_changes_no_vm(self):
        for host in (self.first, self.second):
            host.set_up()
        self.first.start_domain("web")
        self.first.write_disk("web", 1)
        for host in (self.first, self.second):
            self.follow_manual(host, manual.block("fleet-install"))
        check_equal(self.first.module_packages(), {self.first.modules_package()})
        self.first.start_domain("plain")
        self.first.expect(0, web=STOCK, plain=STOCK)

    def check_passes_on_a_bare_host(self):
        with open(self.ceph.conf, encoding="utf-8") as file:
            monitors = re.search(r"mon.host *=.*", file.read())[0]
        self.first.libvirt.write("/etc/ceph/ceph.conf", f"[global]\n{monitors}\n")
        self.first.libvirt.write(
            "/etc/ceph/ceph.client.vm.keyring", f"[client.vm]\nkey = {self.ceph.key('vm')}\n"
        )
        done = self.repository.run_in(self.first, manual.block("fleet-check").replace("USER POOL", "vm rbd"))
        shutil.rmtree(self.first.path("/etc/ceph"))
        check(
            done.status == 0 and "OK: 2 images checked" in done.out and "OK: 4 images checked" in done.out,
            done,
        )

    def check_of_a_pool_asks_for_a_missing_ceph_conf(self):
        done = self.first.run("qemu-block-rs", "check", "--json", "--id", "vm", "rbd")
        check(done.status == 3 and "give --conf" in done.out, done)

    def canary_gets_our_driver_on_a_host_with_that_of_qemu(self):
        self.first.start_domain("canary", qemu_env(manual.block("fleet-canary")))
        self.first.write_disk("canary", 1)
        self.first.expect(0, web=STOCK, plain=STOCK, canary=US)

    def canary_keeps_our_driver_in_a_live_migration(self):
        self.first.migrate("canary", self.second)
        self.second.expect(0, canary=US)
        self.second.migrate("canary", self.first)

    def vm_gets_our_driver_by_a_live_migration_to_a_switched_host(self):
        self.second.apt("install", "python3-rados", "python3-rbd")
        self.switch(self.second)
        self.first.migrate("web", self.second)
        self.second.write_disk("web", 2)
        self.second.expect(0, web=US)

    def vm_goes_back_by_a_live_migration_to_a_host_that_is_not_switched(self):
        self.second.migrate("web", self.first)
        self.first.write_disk("web", 3)
        self.first.expect(0, web=STOCK, plain=STOCK, canary=US)
        self.first.libvirt.virsh("destroy", "web")
        self.first.libvirt.virsh("undefine", "web")

    def switched_host_warns_until_its_vms_are_restarted(self):
        self.switch(self.first)
        self.first.expect(1, plain=STOCK, canary=US)
        self.first.restart_domain("plain")
        self.first.expect(0, plain=US, canary=US)

    def one_vm_gets_the_driver_of_qemu_on_a_switched_host(self):
        self.first.start_domain("exempt", qemu_env(manual.block("fleet-go-back")))
        self.first.expect(0, plain=US, canary=US, exempt=STOCK)

    def repository_gets_the_modules_for_a_new_qemu_once(self):
        done = self.repository.publish()
        index = self.repository.index()
        check(
            done.returncode == 0 and re.search(r"^Package: qemu-block-rs-modules-.*bpo", index, re.MULTILINE),
            done,
        )
        done = self.repository.publish()
        check(
            done.returncode == 0 and "==> modules" not in done.stderr and self.repository.index() == index,
            done,
        )

    def modules_for_the_new_qemu_are_installed_before_it(self):
        before = self.first.module_packages()
        self.follow_manual(self.first, manual.block("fleet-update"))
        self.first.apt("autoremove")
        check(before < self.first.module_packages(), self.first.module_packages())
        self.first.restart_domain("plain")
        self.first.start_domain("quorum", QUORUM)
        self.first.expect(0, plain=US, canary=US, exempt=STOCK, quorum=US)

    def domains_have_their_drivers_after_an_update_of_qemu_and_a_reboot_at_once(self):
        for name in ("plain", "canary", "exempt", "quorum"):
            self.first.libvirt.virsh("autostart", name)
        self.first.apt("install", "-t", "trixie-backports", *QEMU)
        self.first.reset()
        self.first.wait_for_autostart()
        check("version 11." in self.first.shell("qemu-system-x86_64", "--version"), "QEMU was not updated")
        self.first.expect(0, plain=US, canary=US, exempt=STOCK, quorum=US)
        self.first.write_disk("canary", 2)

    def hosts_have_no_compiler(self):
        for host in (self.first, self.second):
            check_equal(
                [
                    path
                    for name in ("cc", "*gcc*", "clang*", "rustc", "ld")
                    for path in glob.glob(host.path(f"/usr/bin/{name}"))
                ],
                [],
            )

    def host_goes_back_and_its_canary_keeps_our_driver(self):
        self.first.shell("qemu-block-rs", "disable")
        for name in ("plain", "canary"):
            self.first.restart_domain(name)
        self.first.expect(0, plain=STOCK, canary=US, exempt=STOCK, quorum=US)

    def images_have_the_writes_of_both_drivers(self):
        for name, count in (("web", 3), ("canary", 2)):
            check(
                self.ceph.export(f"rbd/{name}")[: (count + 1) << 20]
                == b"".join(bytes([number]) * (1 << 20) for number in range(count + 1)),
                name,
            )

    def canary_starts_with_the_driver_of_qemu_without_modules(self):
        self.first.apt("remove", *(name for name in self.first.module_packages() if "bpo" in name))
        self.first.restart_domain("canary")
        self.first.expect(2, plain=STOCK, canary=STOCK, exempt=STOCK, quorum=US)

    def advice_of_status_brings_the_modules_back(self):
        done = self.repository.run_in(self.first, self.first.advice())
        check(done.status == 0, done)
        self.first.restart_domain("canary")
        self.first.expect(0, plain=STOCK, canary=US, exempt=STOCK, quorum=US)

    def removed_packages_leave_no_file_and_domains_still_start(self):
        self.first.apt("purge", "qemu-block-rs")
        check_equal(
            [path for path in (OURS, "/usr/lib/qemu-block-rs") if os.path.exists(self.first.path(path))], []
        )
        check_equal(self.first.shell("dpkg", "--verify", "qemu-block-extra"), "")
        for name in ("canary", "exempt"):
            self.first.restart_domain(name)

    STEPS = (
        suite_without_packages_is_refused,
        unknown_key_is_refused,
        key_that_cannot_sign_is_refused_before_the_build,
        repository_gets_what_there_is_if_a_build_fails,
        other_key_than_the_published_one_is_refused,
        container_image_gets_our_driver_without_systemd,
        build_of_a_container_image_fails_without_modules_for_its_qemu,
        installation_changes_no_vm,
        check_passes_on_a_bare_host,
        check_of_a_pool_asks_for_a_missing_ceph_conf,
        canary_gets_our_driver_on_a_host_with_that_of_qemu,
        canary_keeps_our_driver_in_a_live_migration,
        vm_gets_our_driver_by_a_live_migration_to_a_switched_host,
        vm_goes_back_by_a_live_migration_to_a_host_that_is_not_switched,
        switched_host_warns_until_its_vms_are_restarted,
        one_vm_gets_the_driver_of_qemu_on_a_switched_host,
        repository_gets_the_modules_for_a_new_qemu_once,
        modules_for_the_new_qemu_are_installed_before_it,
        domains_have_their_drivers_after_an_update_of_qemu_and_a_reboot_at_once,
        hosts_have_no_compiler,
        host_goes_back_and_its_canary_keeps_our_driver,
        images_have_the_writes_of_both_drivers,
        canary_starts_with_the_driver_of_qemu_without_modules,
        advice_of_status_brings_the_modules_back,
        removed_packages_leave_no_file_and_domains_still_start,
    )


def main():
    in_own_mount_namespace()
    ceph = Ceph("packages-fleet", "trixie")
    trees = Host("host1", ceph), Host("host2", ceph), Scratch("trixie", "trixie-bare", "image")

    with contextlib.ExitStack() as cleanup:
        repository = cleanup.enter_context(
            contextlib.closing(Repository(cleanup.enter_context(tempfile.TemporaryDirectory())))
        )
        for action in (*(tree.remove for tree in trees), ceph.destroy, Tree.close_all, kill_all):
            cleanup.callback(action)

        def prepare():
            use_own_packages(cleanup)
            create_bare_tree()
            ceph.destroy()
            ceph.start()
            ceph.pool("rbd")
            for name in DOMAINS:
                ceph.rbd("create", "-s", "16M", name)
            return RollOut(repository, ceph, *trees)

        return run_steps("fleet", prepare)


if __name__ == "__main__":
    sys.exit(main())
