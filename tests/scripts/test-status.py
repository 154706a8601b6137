#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""packaging/tools/status: what it says of which installation. On folders of its own, with files in the place of modules and of /proc."""

import json
import os
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
OLD, NEW = "a" * 40, "b" * 40
QEMU, OURS = "usr/lib/x86_64-linux-gnu/qemu", "usr/lib/x86_64-linux-gnu/qemu-block-rs"
TOOLS = "usr/lib/qemu-block-rs"


class Bench:
    """A machine with the package, whose modules are selected."""

    def __init__(self, folder):
        self.folder = os.path.realpath(folder)
        for name in ("status", "installation.py"):
            with open(os.path.join(TOP, "packaging", "tools", name), encoding="utf-8") as file:
                text = file.read()
            for top in ("usr", "etc", "run", "proc"):
                text = text.replace(f'= "/{top}', f'= "{self.folder}/{top}')
            self.write(f"{TOOLS}/{name}", text)
        self.write("bin/dpkg-query", "#!/bin/sh\nprintf 1.0\n")
        os.chmod(self.path("bin/dpkg-query"), 0o755)
        os.mkdir(self.path("proc"))
        self.install_qemu(OLD)
        for driver in ("gluster", "quorum", "rbd", "replication"):
            self.write(f"{OURS}/{OLD}/block-{driver}.so", f"qemu_stamp_{OLD} qemu-block-rs ABI")
        self.select(f"../qemu-block-rs/{OLD}/block-{{}}.so")

    def path(self, name):
        return os.path.join(self.folder, name)

    def write(self, name, text):
        os.makedirs(os.path.dirname(self.path(name)), exist_ok=True)
        with open(self.path(name), "w", encoding="utf-8") as file:
            file.write(text)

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
        self.write("run/qemu-block-rs/rebuild.json", json.dumps({"stamp": NEW, "pid": 99, **state}))

    def start(self, pid, words, module):
        self.write(f"proc/{pid}/cmdline", "\0".join(words) + "\0")
        self.write(f"proc/{pid}/maps", f"7f00-7f10 r--p 00000000 fe:00 12      {self.path(module)}\n")

    def run(self, *words):
        return subprocess.run([sys.executable, "-B", self.path(f"{TOOLS}/status"), *words], capture_output=True, text=True, check=False,
                              env={"PATH": self.path("bin")})

    def status(self, exit_status):
        """The JSON. The text has the same state, and both have this exit status."""
        text, as_json = self.run(), self.run("--json")
        assert text.returncode == as_json.returncode == exit_status and not text.stderr, f"{text.returncode}: {text.stdout}{text.stderr}"
        found = json.loads(as_json.stdout)
        assert text.stdout.startswith(f"{found['state'].upper()}: "), text.stdout
        return found


def providers(found):
    return {driver: entry["provider"] for driver, entry in found["drivers"].items()}


def selected_modules_are_ok(bench):
    found = providers(bench.status(0))
    assert found == {"gluster": "qemu-block-rs", "quorum": "on-request", "rbd": "qemu-block-rs", "replication": "on-request"}, found


def driver_that_is_not_wanted_is_ok(bench):
    bench.write("etc/default/qemu-block-rs", 'DRIVERS=""\n')
    bench.select()
    bench.start(7, ["qemu-nbd"], f"{QEMU}/block-rbd.so.distrib")
    assert "DRIVERS" in bench.status(0)["drivers"]["rbd"]["reason"]


def gluster_is_on_request_where_qemu_has_none(bench):
    os.remove(bench.path(f"{QEMU}/block-gluster.so.distrib"))
    os.remove(bench.path(f"{QEMU}/block-gluster.so"))
    assert providers(bench.status(0))["gluster"] == "on-request"


def build_without_modules_is_a_warning(bench):
    bench.install_qemu(NEW)
    bench.select()
    found = bench.status(1)
    assert set(providers(found).values()) == {"qemu"} and "qemu-block-rs-auto would" in found["drivers"]["rbd"]["reason"], found


def failed_rebuild_gives_its_reason(bench):
    bench.update_with_rebuild(result="failed", reason="no network")
    assert bench.status(1)["drivers"]["rbd"]["reason"].endswith("has failed: no network")


def killed_rebuild_is_told_from_a_running_one(bench):
    bench.update_with_rebuild(result="running", reason="compiling")
    assert bench.status(1)["drivers"]["rbd"]["reason"].endswith("was killed while compiling")
    os.mkdir(bench.path("proc/99"))
    assert bench.status(1)["drivers"]["rbd"]["reason"].endswith("is compiling")


def module_of_another_build_is_critical(bench):
    bench.install_qemu(NEW)
    assert providers(bench.status(2))["rbd"] == "none"


def running_machine_is_listed_with_its_name_and_driver(bench):
    bench.start(7, ["/usr/bin/qemu-system-x86_64", "-name", "guest=web,debug-threads=on"], f"{OURS}/rebuilt/{NEW}/block-rbd.so (deleted)")
    bench.start(8, ["less"], f"{QEMU}/block-rbd.so.distrib")
    (entry,) = bench.status(0)["running"]
    assert (entry["pid"], entry["name"], entry["drivers"]["rbd"]["provider"]) == (7, "web", "qemu-block-rs"), entry


def running_machine_with_the_driver_of_qemu_is_a_warning(bench):
    bench.start(7, ["kvm"], f"{QEMU}/block-rbd.so.distrib")
    assert bench.status(1)["running"][0]["drivers"]["rbd"]["provider"] == "qemu"


def unknown_option_is_the_state_unknown(bench):
    assert bench.run("--yaml").returncode == 3


TESTS = [selected_modules_are_ok, driver_that_is_not_wanted_is_ok, gluster_is_on_request_where_qemu_has_none,
         build_without_modules_is_a_warning, failed_rebuild_gives_its_reason, killed_rebuild_is_told_from_a_running_one,
         module_of_another_build_is_critical, running_machine_is_listed_with_its_name_and_driver,
         running_machine_with_the_driver_of_qemu_is_a_warning, unknown_option_is_the_state_unknown]


def main():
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
