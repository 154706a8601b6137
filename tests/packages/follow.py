#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The package qemu-block-rs-auto follows updates of QEMU, and falls back to QEMU's own driver if it can't.

usage: follow.py     (after scripts/deb.sh --tree trixie)

A bare Debian 13 is booted with its systemd in namespaces of its own, with a real Ceph beside it. QEMU is
updated from 10.0 to the backports under a running VM; later the system is rebooted with libvirt. The steps
depend on each other, so the first that fails is the last.
"""

import contextlib
import glob
import hashlib
import json
import os
import re
import subprocess
import sys
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [HERE, os.path.join(os.path.dirname(HERE), "qemu")]
sys.dont_write_bytecode = True

from lib import manual  # noqa: E402
from lib.ceph import Ceph  # noqa: E402
from lib.cell import BUILD, TOP, Tree, kill_all, spawn  # noqa: E402
from lib.harness import Failure, Skip, check, check_equal, check_server, wait_for  # noqa: E402
from lib.qmp import QmpError  # noqa: E402
from run import LIBVIRT, MODULES, NOBODY, Emulator, Scratch, in_own_mount_namespace, run_steps  # noqa: E402
import virt  # noqa: E402

PACKAGES = os.path.join(BUILD, "deb", "trixie")
SERVICE, TIMER, BOOT_SERVICE = (
    "qemu-block-rs-auto.service",
    "qemu-block-rs-auto.timer",
    "qemu-block-rs-boot.service",
)
SETTINGS, WORK = "/etc/default/qemu-block-rs", "/var/cache/qemu-block-rs/work"
OURS, USER = f"{MODULES}-block-rs", "_qemu-block-rs"
QEMU = ("qemu-system-x86", "qemu-system-common", "qemu-system-data", "qemu-utils", "qemu-block-extra")
QUORUM = (
    "<qemu:arg value='-blockdev'/><qemu:arg "
    "value='driver=quorum,node-name=q,vote-threshold=1,children.0.driver=null-co'/><qemu:env "
    f"name='LD_PRELOAD' value='{OURS}/qbr-loader.so'/>"
)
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
for device in null:3 zero:5 full:7 random:8 urandom:9; do
    mknod -m 666 /dev/${device%:*} c 1 ${device#*:}
done
mkdir /dev/pts /dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts /dev/pts
ln -s pts/ptmx /dev/ptmx
rm -f /usr/sbin/policy-rc.d
for unit in apt-daily.timer apt-daily-upgrade.timer fstrim.timer getty.target \\
    systemd-networkd.service systemd-networkd.socket; do
    ln -sf /dev/null /etc/systemd/system/$unit
done
exec setpriv --bounding-set=-sys_module,-sys_time,-sys_rawio /usr/lib/systemd/systemd --unit=multi-user.target
"""
# libvirtd gets no control groups, neither directly nor through D-Bus, as the controllers are this host's. It
# needs the list of CPUs.
LIBVIRTD = """[Service]
ExecStart=
ExecStart=unshare --mount sh -c "while umount -l /sys; do :; done; umount -al -t cgroup,cgroup2; \\
    mount -t tmpfs none /run/dbus; mount -t sysfs -o ro sysfs /sys; exec libvirtd"
"""


def poll(condition, what):
    wait_for(lambda: condition() or time.sleep(0.5), DEADLINE, what)


def create_bare_tree():
    made = subprocess.run(
        [os.path.join(TOP, "scripts", "servers", "root.sh"), "create", "trixie-bare"],
        capture_output=True,
        check=False,
    )
    check_server(made, "the bare tree")


def add_backports(tree):
    tree.shell(
        "sh",
        "-c",
        "sed -n '1s/ trixie / trixie-backports /p' /etc/apt/sources.list > "
        "/etc/apt/sources.list.d/backports.list",
    )


def built_packages():
    """Without the modules for the backports, which the service is to build."""
    return [path for path in glob.glob(f"{PACKAGES}/*.deb") if "bpo" not in os.path.basename(path)]


def own_control_group():
    mounts = subprocess.run(
        ["findmnt", "-n", "-t", "cgroup2", "-o", "TARGET"], capture_output=True, text=True, check=False
    ).stdout.split()
    with open("/proc/self/cgroup", encoding="utf-8") as groups:
        paths = [line[3:].strip() for line in groups if line.startswith("0::")]
    if not mounts or not paths:
        raise Skip("systemd needs control groups of version 2")
    return mounts[0] + paths[0]


class Booted(Scratch):
    """A copy of the bare tree in which systemd runs."""

    def __init__(self, name):
        super().__init__("trixie", "trixie-bare", name)
        self.container = self.group = self.init = None

    def boot(self):
        self.group = os.path.join(own_control_group(), f"qbr-{os.path.basename(self.base)}-{os.getpid()}")
        os.mkdir(self.group)
        self.container = spawn(
            [
                "sh",
                "-c",
                'echo $$ > "$0/cgroup.procs" && exec "$@"',
                self.group,
                "unshare",
                "--pid",
                "--kill-child",
                "--uts",
                "--ipc",
                "--cgroup",
                os.path.join(TOP, "scripts", "servers", "in-root"),
                self.suite,
                "container=test",
                "sh",
                "-ec",
                BOOT,
            ],
            stdin=subprocess.DEVNULL,
        )

        def is_up():
            check(self.container.poll() is None, "systemd has ended")
            self.init = subprocess.run(
                ["pgrep", "-xP", str(self.container.pid), "systemd"],
                capture_output=True,
                text=True,
                check=False,
            ).stdout.strip()
            return self.init and self.run("systemctl", "is-active", "basic.target", cwd="/").status == 0

        wait_for(is_up, 120, "the boot")

    def argv(self, program, args, cwd=None, variables=None):
        return [
            "nsenter",
            f"--target={self.init}",
            "--mount",
            "--pid",
            "--root",
            "--",
            "/usr/bin/env",
            "-C",
            cwd or "/",
            "-i",
            "PATH=/usr/sbin:/usr/bin:/sbin:/bin",
            "LC_ALL=C",
            *(f"{name}={value}" for name, value in (variables or {}).items()),
            program,
            *args,
        ]

    def reset(self):
        """Boot again without a shutdown."""
        self.power_off()
        self.boot()

    def wait_for_autostart(self):
        self.run("systemctl", "is-system-running", "--wait", timeout=DEADLINE)
        virsh = virt.Domain(self, None, None).virsh
        poll(
            lambda: (
                "shut off" not in virsh("list", "--all")
                or "Failed to autostart" in self.shell("journalctl", "-b", "-u", "libvirtd")
            ),
            "the start of the domains",
        )
        poll(lambda: "paused" not in virsh("list"), "the start of the domains")

    def power_off(self):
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

    def remove(self):
        self.power_off()
        super().remove()


class Updates:
    """The steps, in their order."""

    def __init__(self, tree, ceph):
        self.tree, self.ceph, self.vm, self.diskless = tree, ceph, None, None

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

    def wait_for_service(self):
        poll(lambda: SERVICE not in self.tree.shell("systemctl", "list-jobs"), "the end of the service")

    def wait_for_compiler(self):
        poll(lambda: self.tree.run("pgrep", "-u", USER, "-f", "scripts/modules.sh").status == 0, "the build")

    def update_to_backports(self):
        self.tree.apt("install", "-t", "trixie-backports", *QEMU)

    def go_back(self):
        self.tree.apt("install", "--allow-downgrades", *(f"{package}={self.stable}" for package in QEMU))

    def reinstall(self):
        """For dpkg's triggers this is an update. As after a real one, earlier attempts don't count."""
        self.tree.shell("rm", "-f", "/run/qemu-block-rs/rebuild.json")
        self.tree.apt("install", "--reinstall", "qemu-block-extra")

    def expect(self, provider, *words):
        """When the service has ended, a new machine writes through this provider's driver, and the journal
        has these words."""
        self.wait_for_service()
        said = self.journal()
        check(all(word in said for word in words), f"{words} are not in the journal:\n{said}")
        with Emulator(self.tree, self.tree.base, "-name", "next") as machine:
            machine.add(self.ceph.node("b", name="disk"))
            check("wrote" in machine.io("disk", "write -P 9 0 1M"), machine.output())
            status, found = self.status()
            check_equal(machine.quit(), 0)
        loaded = {
            entry["name"]: entry["drivers"]["rbd"]["provider"]
            for entry in found["running"]
            if entry["name"] in ("first", "next")
        }
        check_equal(loaded, {"first": "qemu-block-rs", "next": provider})
        check_equal(
            (status, found["drivers"]["rbd"]["provider"]), (0 if provider == "qemu-block-rs" else 1, provider)
        )
        check(
            "read 1048576" in self.vm.io("disk", "read -P 7 0 1M") and "failed" not in self.vm.output(),
            self.vm.output(),
        )
        check_equal(self.tree.shell("dpkg", "--audit"), "")
        check(self.tree.run("pgrep", "-u", USER).status == 1, "a process of the build is left")
        return found["drivers"]["rbd"]["reason"]

    def quorum_grows(self, *prefix):
        """What qemu-img says to a resize of a quorum, which QEMU's own driver refuses."""
        self.tree.shell("truncate", "-s", "1M", "/run/child")
        return self.tree.run(
            *prefix,
            "qemu-img",
            "resize",
            "--image-opts",
            "driver=quorum,vote-threshold=1,children.0.driver=file,children.0.filename=/run/child",
            "2M",
        )

    def add_source_of_another_vendor(self):
        """It has a suite "trixie" too, and apt reads it before Debian's."""
        os.rename(
            self.tree.path("/etc/apt/sources.list"), self.tree.path("/etc/apt/sources.list.d/debian.list")
        )
        name, text = "main/binary-amd64/Packages", "Package: vendor\nVersion: 1\nArchitecture: all\n"
        self.write(f"/vendor/dists/trixie/{name}", text)
        self.write(
            "/vendor/dists/trixie/Release",
            f"Origin: ceph.com\nCodename: trixie\nDate: Sat, 01 Jan 2000 00:00:00 UTC\n"
            f"SHA256:\n {hashlib.sha256(text.encode()).hexdigest()} {len(text)} {name}\n",
        )
        self.write("/etc/apt/sources.list.d/ceph.list", "deb [trusted=yes] file:/vendor trixie main\n")

    def installed_packages_are_used_without_a_build(self):
        packages = built_packages()
        check(len(packages) >= 4, "there are no packages; scripts/deb.sh --tree trixie makes them")
        add_backports(self.tree)
        self.add_source_of_another_vendor()
        self.tree.apt("update")
        check(
            self.tree.shell("apt-get", "indextargets", "--format", "$(REPO_URI) $(RELEASE)").count(
                "file:/vendor/ trixie"
            )
            == 1,
            "apt ignores the vendor",
        )
        # The timer must not start the service in the middle of a later step.
        self.write(f"/etc/systemd/system/{TIMER}.d/no-random-delay.conf", "[Timer]\nRandomizedDelaySec=0\n")
        self.tree.apt("install", *QEMU, *packages)
        self.tree.shell("qemu-block-rs", "enable")
        self.stable = self.tree.shell("dpkg-query", "-W", "-f", "${Version}", "qemu-utils")
        self.vm = Emulator(self.tree, self.tree.base, "-name", "first")
        self.vm.add(self.ceph.node("a", name="disk"))
        self.vm.io("disk", "write -P 7 0 1M")
        check_equal(self.expect("qemu-block-rs"), "from qemu-block-rs-modules")
        check_equal(self.tree.shell("systemctl", "is-active", TIMER), "active\n")

    def quorum_is_ours_only_for_those_who_ask(self):
        check_equal(self.quorum_grows("env").status, 1)
        check_equal(self.quorum_grows("qemu-block-rs", "run").status, 0)
        unit = ("systemd-run", "--wait", "--pipe", "-p", f"Environment=LD_PRELOAD={OURS}/qbr-loader.so")
        check_equal(self.quorum_grows(*unit).status, 0)

    def command_that_would_lose_the_loader_is_refused(self):
        done = self.quorum_grows("qemu-block-rs", "run", "runuser", "-u", "root", "--")
        check(done.status == 1 and "runuser does not pass LD_PRELOAD on" in done.err, done)

    def settings_are_understood_or_refused(self):
        for text, select_status, status, provider in (
            # The running VM has our driver.
            ("DRIVERS=gluster", 0, 1, "qemu"),
            ("DRIVERS='rbd' # only Ceph", 0, 0, "qemu-block-rs"),
            ("DRIVERS=ceph", 1, 1, "qemu-block-rs"),
            ("", 0, 1, "qemu"),
            ('DRIVERS="gluster rbd"', 0, 0, "qemu-block-rs"),
        ):
            self.write(SETTINGS, f"{text}\n")
            selected = self.tree.run("qemu-block-rs", "select").status
            exit_status, found = self.status()
            check_equal(
                (text, selected, exit_status, found["drivers"]["rbd"]["provider"]),
                (text, select_status, status, provider),
            )

    @contextlib.contextmanager
    def process_of_nobody(self, *words):
        """Within it a command runs as that user; it has to print something when it is ready, and to end with
        its input."""
        with self.tree.start(
            *NOBODY, *words, cwd="/", stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as process:
            check(process.stdout.read(1), f"{words} has ended")
            yield

    def status_reads_no_file_of_another_user(self):
        self.tree.shell("cp", "/usr/bin/python3", "/tmp/qemu-img")
        attack = (
            "import mmap, os; file = os.memfd_create('x/block-rbd.so'); os.ftruncate(file, 1 << 30); page = "
            "mmap.mmap(file, 4096); print(flush=True); os.read(0, 1)"
        )
        with self.process_of_nobody("PYTHONHOME=/usr", "/tmp/qemu-img", "-c", attack, "-name", "\x1b[2J\nOK"):
            done = self.tree.run("prlimit", f"--as={256 << 20}", "qemu-block-rs", "status")
        check(done.status == 3 and "qemu-img (\\x1b[2J\\nOK): rbd: unknown\n" in done.out, done)

    def status_shows_a_user_the_modules_of_its_own_processes(self):
        with self.process_of_nobody("qemu-block-rs", "run", "qemu-io"):
            done = self.tree.run(*NOBODY, "qemu-block-rs", "status")
        check(
            done.status == 3
            and "qemu-io: quorum: qemu-block-rs, " in done.out
            and "(first): can't be inspected without root" in done.out,
            done,
        )

    def metrics_timer_writes_its_file_once_it_is_enabled(self):
        timer, path = (
            "qemu-block-rs-metrics.timer",
            self.tree.path("/var/lib/prometheus/node-exporter/qemu-block-rs.prom"),
        )
        check_equal(self.tree.run("systemctl", "is-active", timer).out, "inactive\n")
        os.makedirs(os.path.dirname(path))
        self.tree.shell("systemctl", "enable", "--now", timer)
        wait_for(lambda: os.path.exists(path), 60, "the file of the metrics")
        self.tree.shell("systemctl", "disable", "--now", timer)
        with open(path, encoding="utf-8") as file:
            metrics = file.read()
        for line in (
            r'request_bytes_total\{vm="first",.*operation="write"\} 1048576',
            r'process_driver_info\{vm="first",.*provider="qemu-block-rs"',
        ):
            check(re.search(line, metrics), metrics)

    def update_of_gluster_is_followed(self):
        """Only Debian can sign another build of Gluster, so here the package's files for it are hidden."""
        # Without Gluster's client no translator is missing.
        self.tree.apt("install", "glusterfs-common")
        self.wait_for_service()
        packaged = glob.glob(self.tree.path(f"{OURS}/*/qbr-*-*.so"))
        for path in packaged:
            os.rename(path, f"{path}.hidden")
        status, found = self.status()
        check_equal(
            (status, found["gluster_hooks_missing"], found["gluster_translator_missing"]), (1, True, True)
        )
        self.tree.apt("install", "--reinstall", "libglusterfs0")
        self.wait_for_service()
        said = self.journal()
        check("new VMs get our hooks" in said and "new VMs get our translator" in said, said)
        check_equal(self.status()[0], 0)
        # The driver loads both files before it looks for a server.
        done = self.tree.run("env", "LD_DEBUG=files", "qemu-img", "info", "gluster+unix:///a/b?socket=/none")
        for part in ("hooks", "replicate"):
            check(re.search(f"calling init: .*/qemu-block-rs/gluster/qbr-{part}-", done.err), done)
        for path in packaged:
            os.rename(f"{path}.hidden", path)

    def update_without_network_leaves_the_driver_of_qemu(self):
        self.diskless = Emulator(self.tree, self.tree.base, "-name", "diskless")
        with self.setting(SERVICE, "[Service]\nPrivateNetwork=yes\n"):
            self.update_to_backports()
            check(
                "lists could not be read"
                in self.expect("qemu", "lists could not be read", "QEMU's own rbd driver"),
                "status gives no reason",
            )

    def log_that_status_names_is_there(self):
        log = self.status()[1]["drivers"]["rbd"]["reason"].split("; see ")[1]
        check("Failed to fetch" in self.tree.shell("cat", log), log)

    def failures_are_repeated_after_a_pause(self):
        with self.setting(SERVICE, "[Service]\nPrivateNetwork=yes\n"):
            for is_attempt in (True, False):
                check(
                    self.tree.run("systemctl", "start", SERVICE, timeout=DEADLINE).status != 0,
                    "the service has succeeded",
                )
                said = self.journal()
                check(
                    ("fetching" in said, "2 attempts have failed" in said) == (is_attempt, not is_attempt),
                    said,
                )
        check(
            "fetching" in self.tree.run("unshare", "--net", "qemu-block-rs", "rebuild", timeout=DEADLINE).out,
            "the command pauses too",
        )

    def vm_that_can_load_no_module_is_marked(self):
        marks = {
            entry["name"]: (entry["state"], entry["cannot_load"]) for entry in self.status()[1]["running"]
        }
        check_equal(marks, {"first": ("ok", ["gluster"]), "diskless": ("warning", ["gluster", "rbd"])})
        with self.diskless, contextlib.suppress(QmpError):
            self.diskless.add(self.ceph.node("b", name="disk"))
            raise Failure("the VM has loaded a module of another build")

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

    def update_to_an_untested_qemu_leaves_its_driver(self):
        """Only Debian can sign another version, so here the adapters forget this one."""
        name = self.tree.path("/usr/share/qemu-block-rs/adapter/qbr-compat.h")
        subprocess.run(["sed", "-i.kept", "s/QBR_QEMU_IS(11, 1)/0/", name], check=True)
        self.reinstall()
        self.expect("qemu", "not tested with QEMU 11.1", "That needs a newer qemu-block-rs")
        check(
            "Skipping already downloaded" in self.tree.shell("cat", f"{WORK}/log/qemu-source.log"),
            "the source was downloaded again",
        )
        os.replace(f"{name}.kept", name)

    def refused_build_is_not_fetched_again(self):
        self.tree.run("systemctl", "start", SERVICE)
        said = self.journal()
        check("not tested with QEMU 11.1" in said and "fetching" not in said, said)

    def killed_rebuild_leaves_the_driver_of_qemu(self):
        self.reinstall()
        self.wait_for_compiler()
        build = self.tree.shell("pgrep", "-o", "-u", USER).strip()
        check_equal(
            self.tree.shell(
                "sh",
                "-c",
                f"sed -n 's/^ *\\([^ ]*\\):.*/\\1/p' /proc/{build}/net/dev | grep -v "
                "'^\\(sit\\|.*tnl\\|tunl\\)'",
            ),
            "lo\n",
        )
        check(
            "CapEff:\t0000000000000000" in self.tree.shell("cat", f"/proc/{build}/status"),
            "the build has capabilities",
        )
        service = self.tree.shell("systemctl", "show", "--value", "-p", "MainPID", SERVICE).strip()
        check(
            "Read-only" in self.tree.run("touch", f"/proc/{service}/root/etc/written").err,
            "the service may write to /etc",
        )
        self.tree.shell("systemctl", "kill", "--kill-whom=main", "--signal=KILL", SERVICE)
        check("was killed while compiling" in self.expect("qemu", "status=9/KILL"), "status gives no reason")

    def timer_repeats_the_rebuild(self):
        self.write(SETTINGS, f'DRIVERS="gluster rbd"\nSCRATCH_IMAGES="{self.ceph.url("rbd/scratch")}"\n')
        with self.setting(TIMER, "[Timer]\nOnUnitInactiveSec=1s\nAccuracySec=1s\n"):
            self.wait_for_compiler()
        check_equal(self.expect("qemu-block-rs", "are selected"), "rebuilt for this build of QEMU")
        check(any(self.ceph.export("rbd/scratch")), "the scratch image was not written")

    def two_updates_in_a_row_end_with_modules_for_the_second(self):
        """From here on the package has no modules for Debian 13's QEMU, as if that were a later build."""
        self.tree.shell(
            "sh",
            "-ec",
            f"/usr/lib/qemu-block-rs/select --distribution; rm -r {OURS}/*/; qemu-block-rs select",
        )
        self.reinstall()
        self.wait_for_compiler()
        self.tree.shell("pkill", "-STOP", "-u", USER)
        self.go_back()
        self.tree.shell("pkill", "-CONT", "-u", USER)
        self.expect(
            "qemu-block-rs",
            "not all modules for QEMU 1:11.1",
            f"the modules for QEMU {self.stable} are selected",
        )

    def update_is_followed_without_anybody_doing_anything(self):
        begin = time.monotonic()
        self.update_to_backports()
        updated = time.monotonic()
        self.wait_for_service()
        print(
            f"# the update took {updated - begin:.0f} s, the rebuild {time.monotonic() - updated:.0f} s more"
        )
        check_equal(
            self.expect("qemu-block-rs", "the modules for QEMU 1:11.1"), "rebuilt for this build of QEMU"
        )
        check_equal(self.quorum_grows("qemu-block-rs", "run").status, 0)
        check_equal(len(os.listdir(self.tree.path(f"{OURS}/rebuilt"))), 1)
        print("# " + self.tree.shell("qemu-block-rs", "status").strip().replace("\n", "\n# "))

    def update_of_our_packages_without_a_rebuild_is_a_warning(self):
        old = self.status()[1]["version"]
        self.tree.shell(
            "python3", os.path.join(HERE, "rebuild.py"), "0" * 40, "+next", "/next", *built_packages()
        )
        with self.setting(SERVICE, "[Service]\nPrivateNetwork=yes\n"):
            self.tree.apt("install", *(f"/next/{name}" for name in os.listdir(self.tree.path("/next"))))
            self.wait_for_service()
        status, found = self.status()
        check_equal((status, found["version"]), (1, f"{old}+next"))
        (loaded,) = [entry["drivers"]["rbd"] for entry in found["running"] if "rbd" in entry["drivers"]]
        for entry in (found["drivers"]["rbd"], found["drivers"]["quorum"], loaded):
            check_equal((entry["state"], entry["version"]), ("warning", old))
        print("# " + self.tree.run("qemu-block-rs", "status").out.strip().replace("\n", "\n# "))

    def libvirt_and_the_parent_cache_are_set_up(self):
        """The cache by the lines of the manual."""
        self.go_back()
        self.wait_for_service()
        self.tree.shell("rm", "-rf", f"{OURS}/rebuilt")
        self.write(f"{virt.CONF}/qemu.conf", virt.SETTINGS)
        self.write("/etc/systemd/system/libvirtd.service.d/container.conf", LIBVIRTD)
        self.tree.apt("install", "-o", "DPkg::Options::=--force-confold", *LIBVIRT["trixie"])
        libvirt = virt.Domain(self.tree, self.ceph, None)
        libvirt.add_secret()
        for name, disks, commandline in (
            ("rbd", libvirt.disk("rbd", "rbd/b", "sda"), ""),
            ("quorum", "", QUORUM),
        ):
            libvirt.virsh(
                "define",
                libvirt.write(
                    "/repo/vm.xml", virt.DOMAIN.format(name=name, disks=disks, commandline=commandline)
                ),
            )
            libvirt.virsh("autostart", name)
        (host, port), *_ = self.ceph.monitors
        self.write("/etc/ceph/ceph.conf", f"[global]\nmon_host = {host}:{port}\n")
        self.write("/etc/ceph/ceph.client.admin.keyring", f"[client.admin]\nkey = {self.ceph.key('admin')}\n")
        self.write("/etc/apt/apt.conf.d/yes", 'APT::Get::Assume-Yes "true";\n')
        self.tree.shell("bash", "-ec", manual.block("rbd-host-cache"))

    def domains_get_our_drivers_after_an_update_and_a_reboot_at_once(self):
        self.write(
            f"/etc/systemd/system/{BOOT_SERVICE}.d/busy-host.conf", f"[Service]\nTimeoutStartSec={DEADLINE}\n"
        )
        self.update_to_backports()
        self.tree.reset()
        check(not glob.glob(self.tree.path(f"{OURS}/rebuilt/*/*.so")), "the reboot was too late")
        self.tree.wait_for_autostart()
        status, found = self.status()
        loaded = {
            entry["name"]: entry["drivers"].get(entry["name"], {}).get("provider")
            for entry in found["running"]
            if entry["name"]
        }
        check_equal((status, loaded), (0, {"rbd": "qemu-block-rs", "quorum": "qemu-block-rs"}))

    def parent_cache_runs_after_the_reboot(self):
        check_equal(
            self.tree.shell("systemctl", "is-active", "ceph-immutable-object-cache@cache"), "active\n"
        )
        check_equal(
            self.tree.shell("stat", "-c", "%G %A", "/var/cache/rbd/socket")[:20], "libvirt-qemu srwxrwx"
        )

    def boot_with_modules_selects_them_and_waits_for_nothing(self):
        self.journal()
        self.tree.shell("/usr/lib/qemu-block-rs/select", "--distribution")
        self.tree.shell("systemctl", "restart", BOOT_SERVICE)
        check_equal((self.status()[0], self.journal()), (0, ""))

    def remove_during_the_build(self):
        self.wait_for_compiler()
        self.tree.apt("remove", "qemu-block-rs-auto")
        check(
            self.tree.run("pgrep", "-u", USER, "--runstates", "D,R,S").status == 1,
            "a process of the build is left",
        )
        check(not os.path.exists(self.tree.path("/var/cache/qemu-block-rs")), "files of the build are left")

    def package_is_removed_while_a_rebuild_by_hand_runs(self):
        self.tree.shell("sh", "-c", f"rm {OURS}/rebuilt/*/block-replication.so")
        with self.tree.start("qemu-block-rs", "rebuild", cwd="/", stdout=subprocess.DEVNULL):
            self.remove_during_the_build()

    def package_is_removed_while_the_service_runs(self):
        self.tree.shell("sh", "-c", "dpkg -i /next/qemu-block-rs-auto_*.deb")
        self.remove_during_the_build()

    def removed_packages_leave_the_driver_of_qemu_and_no_file(self):
        self.tree.apt("purge", "qemu-block-rs-auto")
        check_equal(self.status()[1]["drivers"]["rbd"]["provider"], "qemu")
        self.tree.apt("purge", "qemu-block-rs")
        check_equal(self.tree.shell("dpkg", "--verify", "qemu-block-extra"), "")
        check_equal(
            self.tree.shell(
                "sh",
                "-c",
                f"ls -d {OURS} {MODULES}/block-gluster* /usr/lib/qemu-block-rs /var/cache/qemu-block-rs "
                "2> /dev/null || true",
            ),
            "",
        )

    STEPS = (
        installed_packages_are_used_without_a_build,
        quorum_is_ours_only_for_those_who_ask,
        command_that_would_lose_the_loader_is_refused,
        settings_are_understood_or_refused,
        status_reads_no_file_of_another_user,
        status_shows_a_user_the_modules_of_its_own_processes,
        metrics_timer_writes_its_file_once_it_is_enabled,
        update_of_gluster_is_followed,
        update_without_network_leaves_the_driver_of_qemu,
        log_that_status_names_is_there,
        failures_are_repeated_after_a_pause,
        vm_that_can_load_no_module_is_marked,
        program_that_asks_for_missing_drivers_ends,
        update_with_a_full_disk_leaves_the_driver_of_qemu,
        update_with_no_room_for_the_modules_leaves_the_driver_of_qemu,
        update_to_an_untested_qemu_leaves_its_driver,
        refused_build_is_not_fetched_again,
        killed_rebuild_leaves_the_driver_of_qemu,
        timer_repeats_the_rebuild,
        two_updates_in_a_row_end_with_modules_for_the_second,
        update_is_followed_without_anybody_doing_anything,
        update_of_our_packages_without_a_rebuild_is_a_warning,
        libvirt_and_the_parent_cache_are_set_up,
        domains_get_our_drivers_after_an_update_and_a_reboot_at_once,
        parent_cache_runs_after_the_reboot,
        boot_with_modules_selects_them_and_waits_for_nothing,
        package_is_removed_while_a_rebuild_by_hand_runs,
        package_is_removed_while_the_service_runs,
        removed_packages_leave_the_driver_of_qemu_and_no_file,
    )


def main():
    in_own_mount_namespace()
    tree, ceph = Booted("follow"), Ceph("packages-follow", "trixie")

    def prepare():
        create_bare_tree()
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
