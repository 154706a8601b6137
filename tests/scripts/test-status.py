#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs status: what it says of which installation. On folders of its own, with files in the place of
modules and of /proc.

Hostile processes are real ones, to which that /proc has a link.
"""

import contextlib
import glob
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
OLD, NEW = "a" * 40, "b" * 40
QEMU, OURS = "usr/lib/x86_64-linux-gnu/qemu", "usr/lib/x86_64-linux-gnu/qemu-block-rs"
LIBRARIES = "usr/lib/x86_64-linux-gnu"
DEBIANS_TRANSLATOR = f"/{LIBRARIES}/glusterfs/11.1/xlator/cluster/afr.so"
TOOLS = "usr/lib/qemu-block-rs"
# A process that runs the statements in its first argument, as the user nobody if it can, and waits for the
# end of its input.
HOSTILE = """
import ctypes, os, sys
libc = ctypes.CDLL(None)
if os.geteuid() == 0:
    os.setuid(65534)
    libc.prctl(4, 1)  # PR_SET_DUMPABLE
def map_page(descriptor):
    assert libc.mmap(None, ctypes.c_size_t(4096), 1, 2, descriptor, ctypes.c_long(0)) != -1
exec(sys.argv[1])
print("ready", flush=True)
sys.stdin.read()
"""


class Bench:
    """A machine with the package, whose modules are selected."""

    def __init__(self, folder):
        self.folder = os.path.realpath(folder)
        for name in (
            "main",
            "setting",
            *(
                f"qemu_block_rs/{module}.py"
                for module in ("command", "demand", "status", "installation", "privileges", "processes")
            ),
            *glob.glob("qemu_block_rs/monitor/*.py", root_dir=os.path.join(TOP, "tools")),
        ):
            with open(os.path.join(TOP, "tools", name), encoding="utf-8") as file:
                text = file.read()
            for top in ("usr", "etc", "run", "proc"):
                text = text.replace(f'= "/{top}', f'= "{self.folder}/{top}')
            self.write(f"{TOOLS}/{name}", text.replace("file=/etc", f"file={self.folder}/etc"))
            os.chmod(self.path(f"{TOOLS}/{name}"), 0o755)
        self.install_package("1.0")
        self.offer("")
        self.write("etc/default/qemu-block-rs", 'DRIVERS="gluster rbd"\n')
        os.mkdir(self.path("proc"))
        self.install_qemu(OLD)
        self.add_modules(OLD, "1.0")
        self.select(f"../qemu-block-rs/{OLD}/block-{{}}.so")

    def path(self, name):
        return os.path.join(self.folder, name)

    def write(self, name, text):
        os.makedirs(os.path.dirname(self.path(name)), exist_ok=True)
        with open(self.path(name), "w", encoding="utf-8") as file:
            file.write(text)

    def edit(self, tool, old, new):
        with open(self.path(f"{TOOLS}/{tool}"), encoding="utf-8") as file:
            text = file.read()
        assert old in text, old
        self.write(f"{TOOLS}/{tool}", text.replace(old, new))

    def install_package(self, version, gluster="11.1-6"):
        """`gluster`: the version of glusterfs-common. Each other package has `version`."""
        self.write(
            "bin/dpkg-query",
            f'#!/bin/sh\n[ $4 = glusterfs-common ] && v={gluster} || v={version}\nprintf "installed $v"\n',
        )
        os.chmod(self.path("bin/dpkg-query"), 0o755)

    def offer(self, metapackage):
        """What apt knows of qemu-block-rs-modules."""
        self.write("bin/apt-cache", f"#!/bin/sh\nprintf '{metapackage}'\n")
        os.chmod(self.path("bin/apt-cache"), 0o755)

    def add_modules(self, folder, version):
        """New files, as dpkg and the rebuild make them; `folder` ends with the stamp."""
        shutil.rmtree(self.path(f"{OURS}/{folder}"), ignore_errors=True)
        note = f'{{"type":"deb","name":"qemu-block-rs","version":"{version}"}}'
        for driver in ("gluster", "quorum", "rbd", "replication"):
            self.write(
                f"{OURS}/{folder}/block-{driver}.so", f"{note} qemu_stamp_{folder[-40:]} qemu-block-rs ABI"
            )

    def install_qemu(self, stamp):
        for driver in ("gluster", "rbd"):
            self.write(f"{QEMU}/block-{driver}.so.distrib", f"qemu_stamp_{stamp}")

    def select(self, target="block-{}.so.distrib"):
        for driver in ("gluster", "rbd"):
            os.symlink(target.format(driver), self.path("link"))
            os.replace(self.path("link"), self.path(f"{QEMU}/block-{driver}.so"))

    def update_with_rebuild(self, **state):
        self.install_qemu(NEW)
        self.select()
        self.write(f"{TOOLS}/rebuild", "")
        self.write(
            "run/qemu-block-rs/rebuild.json", json.dumps({"stamp": NEW, "version": "1.0", "pid": 99, **state})
        )

    def start(self, pid, words, module, shown=None, environment="", user=0):
        """A process that has mapped the file `module`, which its maps name as `shown`."""
        self.write(f"proc/{pid}/cmdline", "\0".join(words) + "\0")
        self.write(f"proc/{pid}/status", f"Name:\tkvm\nUid:\t{user}\t0\t0\t0\n")
        self.write(f"proc/{pid}/environ", environment)
        self.write(
            f"proc/{pid}/maps",
            f"00007f00-00007f10 r--p 00000000 fe:00 12      {self.path(shown or module)}\n",
        )
        os.symlink(os.path.join("/usr/bin", words[0]), self.path(f"proc/{pid}/exe"))
        os.mkdir(self.path(f"proc/{pid}/map_files"))
        os.link(self.path(module), self.path(f"proc/{pid}/map_files/7f00-7f10"))

    def install_gluster(self, build):
        """Returns the names of our hooks and our translator for this build."""
        self.write(f"{LIBRARIES}/glusterfs/11.1/xlator/cluster/replicate.so", "")
        self.write(f"{LIBRARIES}/libglusterfs.so.0", "\4\0\0\0\x14\0\0\0\3\0\0\0GNU\0" + build * 20)
        return [f"qbr-{part}-{build.encode().hex() * 20}.so" for part in ("hooks", "replicate")]

    def start_on_replicas(self, pid, module, ending="", path=DEBIANS_TRANSLATOR):
        """A VM that has mapped our hooks, and Gluster's translator for replicated volumes."""
        self.start_with_files(pid, module, f"/{OURS}/gluster/qbr-hooks-00.so", path + ending)

    def start_with_files(self, pid, module, *paths):
        """A VM that has also mapped these files."""
        self.start(pid, ["kvm"], module)
        with open(self.path(f"proc/{pid}/maps"), "a", encoding="utf-8") as maps:
            maps.writelines(f"00008f00-00008f10 r--p 00000000 fe:00 13      {path}\n" for path in paths)

    @contextlib.contextmanager
    def hostile(self, statements, *words, program="qemu-img"):
        """Within it a process with this name has run these statements, in a directory of its own."""
        os.mkdir(self.path("home"))
        os.chmod(self.path("home"), 0o777)
        binary = shutil.copy("/usr/bin/python3", self.path(program))
        with subprocess.Popen(
            ["/usr/bin/python3", "-c", HOSTILE, statements, *words],
            executable=binary,
            cwd=self.path("home"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as process:
            assert process.stdout.readline() == b"ready\n", "the hostile process has failed"
            os.symlink(f"/proc/{process.pid}", self.path(f"proc/{process.pid}"))
            yield

    def run(self, *words):
        """With 256 MiB of address space."""
        try:
            return subprocess.run(
                [sys.executable, "-B", self.path(f"{TOOLS}/main"), "status", *words],
                capture_output=True,
                text=True,
                check=False,
                env={"PATH": f"{self.path('bin')}:/usr/bin"},
                timeout=60,
                preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (256 << 20, 256 << 20)),
            )
        except subprocess.TimeoutExpired as error:
            raise AssertionError("status hangs") from error

    def status(self, exit_status):
        """The JSON. The text has the same state, and both have this exit status."""
        text, as_json = self.run(), self.run("--json")
        assert text.returncode == as_json.returncode == exit_status and not text.stderr, (
            f"{text.returncode}: {text.stdout}{text.stderr}"
        )
        found = json.loads(as_json.stdout)
        assert text.stdout.startswith(f"{found['state'].upper()}: "), text.stdout
        return found


def providers(found):
    return {driver: entry["provider"] for driver, entry in found["drivers"].items()}


def selected_modules_are_ok(bench):
    found = providers(bench.status(0))
    assert found == {
        "gluster": "qemu-block-rs",
        "quorum": "on-request",
        "rbd": "qemu-block-rs",
        "replication": "on-request",
    }, found


def driver_that_is_not_wanted_is_ok(bench):
    bench.write("etc/default/qemu-block-rs", 'DRIVERS=""\n')
    bench.select()
    bench.start(7, ["qemu-nbd"], f"{QEMU}/block-rbd.so.distrib")
    assert "DRIVERS" in bench.status(0)["drivers"]["rbd"]["reason"]


def wrong_setting_is_a_warning(bench):
    for line, words in (
        ("DRIVERS=ceph", 'not "ceph"'),
        ("SCRATCH_IMAGES=rbd:a/b:key=SECRET", "has a key"),
        ("MIRROR=http://a:SECRET@b", "password"),
    ):
        bench.write("etc/default/qemu-block-rs", f'DRIVERS="gluster rbd"\n{line}\n')
        (problem,) = bench.status(1)["problems"]
        assert (
            "qemu-block-rs, line 2: " in problem["reason"]
            and words in problem["reason"]
            and "SECRET" not in problem["reason"]
        ), problem


def gluster_is_on_request_where_qemu_has_none(bench):
    os.remove(bench.path(f"{QEMU}/block-gluster.so.distrib"))
    os.remove(bench.path(f"{QEMU}/block-gluster.so"))
    assert providers(bench.status(0))["gluster"] == "on-request"


def build_without_modules_is_a_warning(bench):
    bench.install_qemu(NEW)
    bench.select()
    found = bench.status(1)
    assert (
        set(providers(found).values()) == {"qemu"}
        and "no module for this build" in found["drivers"]["rbd"]["reason"]
    ), found


def advice_names_only_packages_that_can_be_had(bench):
    def advice():
        return [line for line in bench.run().stdout.splitlines() if "apt-get" in line]

    assert not advice()
    bench.install_qemu(NEW)
    bench.select()
    for number, suite in ((12, "bookworm"), (13, "trixie")):
        bench.install_package(f"1.0-1+deb{number}")
        (line,) = advice()
        assert line.startswith(f"  scripts/deb.sh {suite} && ") and f" ./build/deb/{suite}/" in line, line
    bench.offer("Package: qemu-block-rs-modules")
    (line,) = advice()
    assert line.endswith("apt-get install qemu-block-rs-modules"), line
    bench.update_with_rebuild(result="running", reason="compiling")
    assert not advice()


def failed_rebuild_gives_its_reason(bench):
    bench.update_with_rebuild(result="failed", reason="no network")
    found = bench.status(1)
    assert found["rebuild_failed"] and found["drivers"]["rbd"]["reason"].endswith("has failed: no network"), (
        found
    )


def killed_rebuild_is_told_from_a_running_one(bench):
    bench.update_with_rebuild(result="running", reason="compiling")
    assert bench.status(1)["drivers"]["rbd"]["reason"].endswith("was killed while compiling")
    os.mkdir(bench.path("proc/99"))
    assert bench.status(1)["drivers"]["rbd"]["reason"].endswith("is compiling")


def selected_module_of_an_earlier_version_is_a_warning(bench):
    bench.update_with_rebuild(result="failed", reason="no network", version="2.0")
    bench.select(f"../qemu-block-rs/rebuilt/{NEW}/block-{{}}.so")
    bench.install_package("2.0")
    bench.add_modules(f"rebuilt/{NEW}", "1.0")
    for entry in bench.status(1)["drivers"].values():
        assert (entry["state"], entry["version"]) == ("warning", "1.0"), entry
        assert entry["reason"].endswith("has failed: no network"), entry
    bench.add_modules(f"rebuilt/{NEW}", "2.0")
    bench.status(0)


def packaged_module_of_an_earlier_version_names_its_package(bench):
    bench.install_package("2.0")
    assert bench.status(1)["drivers"]["rbd"]["reason"].endswith(
        "upgrade or remove its package, qemu-block-rs-modules-*"
    )


def failure_of_an_earlier_version_is_not_reported(bench):
    bench.update_with_rebuild(result="refused", reason="needs a newer version", version="0.9")
    assert bench.status(1)["drivers"]["rbd"]["reason"].endswith("will build it")


def running_vm_with_an_earlier_version_is_a_warning(bench):
    module = f"{OURS}/{OLD}/block-rbd.so"
    bench.start(7, ["kvm", "-name", "old"], module, shown=f"{module} (deleted)")
    bench.install_package("2.0")
    bench.add_modules(OLD, "2.0")
    bench.start(8, ["kvm", "-name", "new"], module)
    found = [(entry["state"], entry["drivers"]["rbd"]["version"]) for entry in bench.status(1)["running"]]
    assert found == [("warning", "1.0"), ("ok", "2.0")], found
    assert "kvm (old): rbd: qemu-block-rs 1.0 (outdated)\n" in bench.run().stdout


def module_that_was_built_by_hand_has_no_version_to_compare(bench):
    bench.write("opt/block-rbd.so", f"qemu_stamp_{OLD} qemu-block-rs ABI")
    bench.start(7, ["kvm"], "opt/block-rbd.so")
    assert bench.status(0)["running"][0]["drivers"]["rbd"]["provider"] == "qemu-block-rs"


def module_of_another_build_is_critical(bench):
    bench.install_qemu(NEW)
    assert providers(bench.status(2))["rbd"] == "none"


def running_machine_is_listed_with_its_name_and_driver(bench):
    bench.start(
        7,
        ["/usr/bin/qemu-system-x86_64", "-name", "guest=web,debug-threads=on"],
        f"{OURS}/{OLD}/block-rbd.so",
        shown=f"{OURS}/rebuilt/{NEW}/block-rbd.so (deleted)",
    )
    bench.start(8, ["less"], f"{QEMU}/block-rbd.so.distrib")
    (entry,) = bench.status(0)["running"]
    assert (entry["pid"], entry["name"], entry["drivers"]["rbd"]["provider"]) == (
        7,
        "web",
        "qemu-block-rs",
    ), entry


def running_machine_with_the_driver_of_qemu_is_a_warning(bench):
    bench.start(7, ["kvm"], f"{QEMU}/block-rbd.so.distrib")
    assert bench.status(1)["running"][0]["drivers"]["rbd"]["provider"] == "qemu"


def replicated_volume_without_the_fixed_client_is_a_warning(bench):
    bench.start_on_replicas(7, f"{OURS}/{OLD}/block-gluster.so")
    found = bench.status(1)
    assert (found["gluster_fix"], found["running"][0]["gluster_client"]) == (False, "unfixed"), found
    assert "a replicated volume, without our translator" in bench.run().stdout


def vm_with_our_translator_is_ok(bench):
    hooks, translator = (f"{OURS}/{OLD}/{name}" for name in bench.install_gluster("a"))
    bench.write(hooks, "")
    bench.write(translator, "")
    bench.start_on_replicas(7, f"{OURS}/{OLD}/block-gluster.so", path=bench.path(translator))
    found = bench.status(0)
    assert (found["gluster_fix"], found["running"][0]["gluster_client"]) == (True, "fixed"), found


def update_of_gluster_is_a_warning_until_its_translator_is_built(bench):
    for name in bench.install_gluster("a"):
        bench.write(f"{OURS}/{OLD}/{name}", "")
    hooks, translator = bench.install_gluster("\n")
    bench.write(f"{OURS}/gluster/{hooks}", "")
    assert bench.status(1)["gluster_translator_missing"] is True
    assert "! our replicate translator is missing" in bench.run().stdout
    bench.write(f"{OURS}/gluster/{translator}", "")
    assert bench.status(0)["gluster_translator_missing"] is False


def vm_without_our_hooks_is_a_warning_also_with_the_fixed_package(bench):
    bench.install_package("1.0", gluster="11.1-6qbr3")
    bench.start_with_files(7, f"{OURS}/{OLD}/block-gluster.so", DEBIANS_TRANSLATOR)
    (entry,) = bench.status(1)["running"]
    assert (entry["gluster_client"], entry["gluster_hooks"]) == ("fixed", False), entry
    text = bench.run().stdout
    assert "a Gluster volume, without our hooks" in text and "or migrate it" in text, text


def volume_with_one_copy_needs_no_fixed_client(bench):
    bench.start(7, ["kvm"], f"{OURS}/{OLD}/block-gluster.so")
    assert bench.status(0)["running"][0]["gluster_client"] is None
    assert "translator" not in bench.run().stdout


def gluster_vm_with_the_driver_of_qemu_is_ok_and_leads_to_the_manual(bench):
    bench.write("etc/default/qemu-block-rs", 'DRIVERS=""\n')
    bench.select()
    bench.start_on_replicas(7, f"{QEMU}/block-gluster.so.distrib")
    assert bench.status(0)["gluster_fix"] is False
    text = bench.run().stdout
    assert "brick that returns" in text and "starts with our gluster driver" in text, text


def vm_that_started_before_the_fixed_client_is_a_warning(bench):
    bench.install_package("1.0", gluster="11.1-6qbr3")
    bench.start_on_replicas(7, f"{OURS}/{OLD}/block-gluster.so", " (deleted)")
    assert bench.status(1)["gluster_fix"] is True
    text = bench.run().stdout
    assert "no longer installed" in text and "gets it when it starts" in text, text


def update_of_gluster_that_removes_the_fix_is_noticed(bench):
    bench.start_on_replicas(7, f"{OURS}/{OLD}/block-gluster.so")
    for version, has_fix in (("11.1-6qbr3", True), ("11.1-6+deb13u1", False)):
        bench.install_package("1.0", gluster=version)
        assert bench.status(0 if has_fix else 1)["gluster_fix"] is has_fix, version


def vm_that_asks_for_our_driver_is_ok_on_a_host_that_does_not(bench):
    """By the loader, as a canary, and by a directory of its own."""
    bench.write("etc/default/qemu-block-rs", "")
    bench.select()
    os.remove(bench.path(f"{QEMU}/block-gluster.so.distrib"))
    for pid, driver, directory in (
        (6, "gluster", None),
        (7, "quorum", None),
        (8, "rbd", f"{bench.path(TOOLS)}/on"),
        (9, "rbd", "/opt"),
    ):
        environment = f"QEMU_MODULE_DIR={directory}\0" if directory else ""
        bench.start(pid, ["kvm"], f"{OURS}/{OLD}/block-{driver}.so", environment=environment)
    assert len(bench.status(0)["running"]) == 4


def host_without_gluster_disks_hears_nothing_of_the_fix(bench):
    bench.start(7, ["kvm"], f"{OURS}/{OLD}/block-rbd.so")
    for version in ("11.1-6", "11.1-6qbr3"):
        bench.install_package("1.0", gluster=version)
        assert bench.status(0)["gluster_fix"] is None and "Gluster" not in bench.run().stdout, version


def vm_that_asks_for_the_driver_of_qemu_is_ok(bench):
    bench.start(
        7,
        ["kvm"],
        f"{QEMU}/block-rbd.so.distrib",
        environment=f"HOME=/\0QEMU_MODULE_DIR={bench.path(TOOLS)}/off/\0",
    )
    assert bench.status(0)["running"][0]["override"] == "off"
    assert "rbd: QEMU's own; overridden: off\n" in bench.run().stdout


def canary_that_has_not_got_our_driver_is_a_warning(bench):
    bench.write("etc/default/qemu-block-rs", "DRIVERS=\n")
    bench.select()
    bench.start(
        7,
        ["kvm"],
        f"{QEMU}/block-rbd.so.distrib",
        environment=f"OLD_QEMU_MODULE_DIR={bench.path(TOOLS)}/on\0",
    )
    bench.start(
        8, ["kvm"], f"{QEMU}/block-rbd.so.distrib", environment=f"QEMU_MODULE_DIR={bench.path(TOOLS)}/on\0"
    )
    assert [(entry["override"], entry["state"]) for entry in bench.status(1)["running"]] == [
        (None, "ok"),
        ("on", "warning"),
    ]


def start_with_module_dir(bench, pid, directory):
    """A VM with QEMU's own rbd, on a host that wants none of our drivers."""
    bench.write("etc/default/qemu-block-rs", "DRIVERS=\n")
    bench.select()
    bench.start(pid, ["kvm"], f"{QEMU}/block-rbd.so.distrib", environment=f"QEMU_MODULE_DIR={directory}\0")


def mistyped_override_is_a_warning(bench):
    for pid, ending in enumerate(("/On", "/on ", "/of", "/on/block-rbd.so", "/", "")):
        start_with_module_dir(bench, pid + 1, bench.path(TOOLS) + ending)
    assert {(entry["override"], entry["state"]) for entry in bench.status(1)["running"]} == {
        (None, "warning")
    }
    assert (
        f'QEMU\'s own; QEMU_MODULE_DIR is "{bench.path(TOOLS)}/on ", not {bench.path(TOOLS)}/on or .../off\n'
        in bench.run().stdout
    )


def other_module_directory_is_shown_without_a_warning(bench):
    start_with_module_dir(bench, 7, f"{bench.path(TOOLS)}-mine")
    assert bench.status(0)["running"][0]["module_dir"] == f"{bench.path(TOOLS)}-mine"
    assert f'QEMU_MODULE_DIR is "{bench.path(TOOLS)}-mine", not ' in bench.run().stdout


def override_with_redundant_slashes_is_recognised(bench):
    start_with_module_dir(bench, 7, f"/{bench.path(TOOLS)}//./off//")
    assert bench.status(0)["running"][0]["override"] == "off"


def module_directory_is_escaped_and_short(bench):
    start_with_module_dir(bench, 7, "\x1b[2J\nOK: " + "x" * 100000)
    said = bench.run().stdout
    assert '"\\x1b[2J\\nOK: xxx' in said and said.replace("\n", "").isprintable() and len(said) < 2000, said[
        :2000
    ]


def vm_of_a_replaced_qemu_is_marked_with_the_drivers_that_it_cannot_load(bench):
    bench.write("opt/block-iscsi.so", "")
    bench.write("usr/bin/kvm (deleted)", f"qemu_stamp_{OLD}")
    bench.start(7, [bench.path("usr/bin/kvm (deleted)")], "opt/block-iscsi.so")
    bench.start(8, [bench.path("usr/bin/kvm (deleted)")], f"{OURS}/{OLD}/block-rbd.so")

    def marks(exit_status):
        return [(entry["state"], entry["cannot_load"]) for entry in bench.status(exit_status)["running"]]

    assert marks(0) == [("ok", []), ("ok", [])], "the same build was installed again"
    bench.update_with_rebuild(result="running", reason="compiling")
    assert marks(1) == [("warning", ["gluster", "rbd"]), ("warning", ["gluster"])]
    assert "; QEMU was updated, so don't hot-plug any gluster or rbd disk\n" in bench.run().stdout
    bench.add_modules(f"rebuilt/{NEW}", "1.0")
    bench.select(f"../qemu-block-rs/rebuilt/{NEW}/block-{{}}.so")
    assert marks(0) == [("ok", ["gluster", "rbd"]), ("ok", ["gluster"])]


def unknown_option_is_the_state_unknown(bench):
    assert bench.run("--yaml").returncode == 3


def rbd_of_the_process_is_unknown(bench):
    (entry,) = bench.status(3)["running"]
    assert entry["drivers"]["rbd"]["provider"] == "unknown", entry


def huge_mapped_file_is_not_read(bench):
    with bench.hostile(
        "file = os.memfd_create('x/block-rbd.so'); os.fchmod(file, 0o644); os.ftruncate(file, 1 << 30); "
        "map_page(file)"
    ):
        rbd_of_the_process_is_unknown(bench)


def fifo_in_the_place_of_a_mapped_file_is_not_opened(bench):
    with bench.hostile(
        "map_page(os.open('block-rbd.so', os.O_CREAT)); os.remove('block-rbd.so'); os.mkfifo('block-rbd.so')"
    ):
        (entry,) = json.loads(bench.run("--json").stdout)["running"]
        assert entry["drivers"]["rbd"]["provider"] != "qemu-block-rs", entry


def link_in_the_place_of_a_mapped_file_is_not_followed(bench):
    ours = bench.path(f"{OURS}/{OLD}/block-rbd.so")
    with bench.hostile(
        f"map_page(os.open('block-rbd.so', os.O_CREAT)); os.remove('block-rbd.so'); os.symlink({ours!r}, "
        "'block-rbd.so')"
    ):
        (entry,) = json.loads(bench.run("--json").stdout)["running"]
        assert entry["drivers"]["rbd"]["provider"] != "qemu-block-rs", entry


def mapped_device_is_not_opened(bench):
    bench.start(7, ["kvm"], f"{OURS}/{OLD}/block-rbd.so")
    os.remove(bench.path("proc/7/map_files/7f00-7f10"))
    os.symlink("/dev/zero", bench.path("proc/7/map_files/7f00-7f10"))
    rbd_of_the_process_is_unknown(bench)


def module_that_other_users_can_write_is_not_believed(bench):
    with bench.hostile(
        "file = os.open('block-rbd.so', os.O_CREAT | os.O_RDWR); os.write(file, b'qemu-block-rs ABI'); "
        "map_page(file); os.fchmod(file, 0o644 if os.geteuid() == 65534 else 0o666)"
    ):
        rbd_of_the_process_is_unknown(bench)


def names_are_escaped_and_short(bench):
    with bench.hostile("", "-name", "\x1b[2J\nOK: \u202e" + "x" * 100000, program="qemu-system-\x1b[1m"):
        said = bench.run().stdout
    assert (
        "qemu-system-\\x1b[1m (\\x1b[2J\\nOK: \\u202exxx" in said
        and said.replace("\n", "").isprintable()
        and len(said) < 2000
    ), said[:2000]


def endless_files_of_a_process_are_read_with_a_limit(bench):
    bench.start(7, ["kvm"], f"{OURS}/{OLD}/block-rbd.so")
    for name in ("cmdline", "maps"):
        os.remove(bench.path(f"proc/7/{name}"))
        os.symlink("/dev/zero", bench.path(f"proc/7/{name}"))
    (entry,) = bench.status(3)["running"]
    assert (entry["program"], entry["drivers"]) == ("kvm", None), entry


def start_blocking(bench, pid, user=0):
    """A process whose command line can't be read, as when it is in a page that never arrives."""
    bench.start(pid, ["kvm"], f"{OURS}/{OLD}/block-rbd.so", user=user)
    os.remove(bench.path(f"proc/{pid}/cmdline"))
    os.mkfifo(bench.path(f"proc/{pid}/cmdline"))


def process_that_blocks_a_read_hides_no_other(bench):
    start_blocking(bench, 7)
    bench.start(8, ["kvm"], f"{QEMU}/block-rbd.so.distrib")
    found = json.loads(bench.run("--json").stdout)
    assert [(entry["pid"], entry["state"]) for entry in found["running"]] == [
        (7, "unknown"),
        (8, "warning"),
    ], found


def many_processes_that_block_share_one_deadline(bench):
    bench.edit("qemu_block_rs/processes.py", "DEADLINE = 5, 25", "DEADLINE = 0.1, 0.3")
    for pid in range(1, 20):
        start_blocking(bench, pid)
    assert "not all processes" in bench.status(3)["problems"][0]["reason"]


def users_whose_processes_block_hide_no_vm_of_another_user(bench):
    """One of the users has many subordinate ids."""
    bench.edit("qemu_block_rs/processes.py", "DEADLINE = 5, 25", "DEADLINE = 1, 3")
    for pid in range(1, 40):
        start_blocking(bench, pid, user=1234 if pid < 10 else 100000 + pid)
    for pid in range(100, 112):
        bench.start(pid, ["kvm"], f"{OURS}/{OLD}/block-rbd.so", user=64055)
    found = json.loads(bench.run("--json").stdout)
    assert [entry["pid"] for entry in found["running"] if entry["state"] == "ok"] == list(range(100, 112)), (
        found
    )
    assert len(found["problems"]) == 2 and "ids from 65536 on" in found["problems"][1]["reason"], found[
        "problems"
    ]


def exception_is_the_state_unknown(bench):
    os.rmdir(bench.path("proc"))
    assert "FileNotFoundError" in bench.status(3)["problems"][0]["reason"]


TESTS = [
    selected_modules_are_ok,
    driver_that_is_not_wanted_is_ok,
    wrong_setting_is_a_warning,
    gluster_is_on_request_where_qemu_has_none,
    build_without_modules_is_a_warning,
    advice_names_only_packages_that_can_be_had,
    failed_rebuild_gives_its_reason,
    killed_rebuild_is_told_from_a_running_one,
    selected_module_of_an_earlier_version_is_a_warning,
    packaged_module_of_an_earlier_version_names_its_package,
    failure_of_an_earlier_version_is_not_reported,
    running_vm_with_an_earlier_version_is_a_warning,
    module_that_was_built_by_hand_has_no_version_to_compare,
    module_of_another_build_is_critical,
    running_machine_is_listed_with_its_name_and_driver,
    running_machine_with_the_driver_of_qemu_is_a_warning,
    replicated_volume_without_the_fixed_client_is_a_warning,
    vm_with_our_translator_is_ok,
    update_of_gluster_is_a_warning_until_its_translator_is_built,
    vm_without_our_hooks_is_a_warning_also_with_the_fixed_package,
    volume_with_one_copy_needs_no_fixed_client,
    gluster_vm_with_the_driver_of_qemu_is_ok_and_leads_to_the_manual,
    vm_that_started_before_the_fixed_client_is_a_warning,
    vm_that_asks_for_our_driver_is_ok_on_a_host_that_does_not,
    update_of_gluster_that_removes_the_fix_is_noticed,
    host_without_gluster_disks_hears_nothing_of_the_fix,
    vm_that_asks_for_the_driver_of_qemu_is_ok,
    canary_that_has_not_got_our_driver_is_a_warning,
    mistyped_override_is_a_warning,
    other_module_directory_is_shown_without_a_warning,
    override_with_redundant_slashes_is_recognised,
    module_directory_is_escaped_and_short,
    vm_of_a_replaced_qemu_is_marked_with_the_drivers_that_it_cannot_load,
    unknown_option_is_the_state_unknown,
    huge_mapped_file_is_not_read,
    fifo_in_the_place_of_a_mapped_file_is_not_opened,
    link_in_the_place_of_a_mapped_file_is_not_followed,
    mapped_device_is_not_opened,
    module_that_other_users_can_write_is_not_believed,
    names_are_escaped_and_short,
    endless_files_of_a_process_are_read_with_a_limit,
    process_that_blocks_a_read_hides_no_other,
    many_processes_that_block_share_one_deadline,
    users_whose_processes_block_hide_no_vm_of_another_user,
    exception_is_the_state_unknown,
]


def main():
    os.umask(0o022)
    failed = 0
    for test in TESTS:
        name = f"status: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(Bench(folder))
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# " + str(error).replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
