#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""What the automatic rebuild installs, repeats and waits for if a part of it fails. On the host of
test-switch.py, with a fake of the commands that fetch, compile and test. tests/packages has the real ones."""

import contextlib
import importlib
import io
import os
import shutil
import sys
import tempfile
from pathlib import Path
from unittest import mock

sys.dont_write_bytecode = True
base, switch = importlib.import_module("test-status"), importlib.import_module("test-switch")

ALL = ["gluster", "quorum", "rbd", "replication"]
REBUILT = f"{base.OURS}/rebuilt/{base.NEW}"
TESTS = []


class Host(switch.Host):
    """A host with qemu-block-rs-auto whose QEMU was just updated. `broken`: the drivers, scripts and scratch
    images that fail. `compiled`: the drivers of the last run."""

    def __init__(self, folder):
        super().__init__(folder)
        self.broken, self.compiled = set(), []
        self.command("enable")
        self.install_qemu(base.NEW)
        self.write(f"{base.TOOLS}/rebuild", "")
        self.write(f"{base.OURS}/qbr-loader.so", "")
        self.apply()
        package = self.path(f"{base.TOOLS}/qemu_block_rs")
        sources = Path(base.TOP, "tools/qemu_block_rs")
        for source in sources.rglob("*.py"):
            if not (copy := Path(package, source.relative_to(sources))).exists():
                self.write(copy, source.read_text().replace('= "/var', f'= "{self.folder}/var'))
        for name in [name for name in sys.modules if name.startswith("qemu_block_rs")]:
            del sys.modules[name]
        with mock.patch.object(sys, "path", [os.path.dirname(package), *sys.path]):
            self.rebuild = importlib.import_module("qemu_block_rs.rebuild")
        self.rebuild.unprivileged = self.fake
        self.rebuild.fetch = lambda *_: "source"
        self.rebuild.prepare = lambda *_: os.makedirs(self.rebuild.STAGING, exist_ok=True)
        os.environ["PATH"] = f"{self.path('bin')}:/usr/bin"

    def fake(self, *words, **variables):
        program, work = os.path.basename(words[0]), self.path("work")
        if self.broken.intersection([program, words[-1]] if program == "timeout" else [program]):
            raise self.rebuild.Failed(f"{program} is broken")
        if program == "modules.sh":
            self.compiled = list(words[1:])
            self.add_modules(f"made/{base.NEW}", variables["QBR_PACKAGE_VERSION"])
            shutil.rmtree(work, ignore_errors=True)
            os.rename(self.path(f"{base.OURS}/made/{base.NEW}"), work)
            self.write("work/qbr-absent.so", "")
            for driver in self.broken.intersection(ALL):
                os.remove(f"{work}/block-{driver}.so")
                self.write(f"work/block-{driver}.so.missing", f"{driver} doesn't fit\n")
            return work.encode()
        if program == "ls":
            return "\n".join(os.listdir(work)).encode()
        return Path(words[1]).read_bytes() if program == "cat" and words[1].startswith(work) else b""

    def follow(self, succeeds, again=True):
        """Runs the rebuild. Returns its journal."""
        self.compiled = []
        with contextlib.redirect_stdout(io.StringIO()) as journal:
            result = self.rebuild.follow(
                self.rebuild.installed_build(), self.rebuild.installed_gluster(), again
            )
        assert result == succeeds, journal.getvalue()
        return journal.getvalue()

    def modules(self):
        return [driver for driver in ALL if os.path.exists(self.path(f"{REBUILT}/block-{driver}.so"))]

    def delays_boot(self):
        return self.rebuild.is_worth_waiting(self.rebuild.installed_build())


@TESTS.append
def failed_driver_leaves_the_others_their_modules_and_has_a_reason(host):
    host.broken = {"quorum"}
    said = host.follow(False)
    assert "quorum: quorum doesn't fit" in said and "ask for our quorum driver don't start" in said, said
    assert host.modules() == ["gluster", "rbd", "replication"] and "own rbd" not in said, said
    host.expect(1, switch.US)
    found = host.status(1)
    assert found["rebuild_failed"] and found["drivers"]["quorum"]["reason"].endswith("doesn't fit"), found


@TESTS.append
def only_the_missing_module_is_built_again_and_not_at_each_run(host):
    host.broken = {"quorum"}
    host.follow(False)
    host.follow(False, again=False)
    assert host.compiled == ["quorum"], host.compiled
    assert "2 attempts have failed" in host.follow(False, again=False) and not host.compiled
    host.broken = set()
    host.follow(True)
    assert host.modules() == ALL and not os.path.exists(host.path(f"{REBUILT}/block-quorum.so.missing"))
    assert not host.status(0)["rebuild_failed"]


@TESTS.append
def boot_waits_only_for_what_has_not_failed_yet(host):
    host.broken = {"modules.sh"}
    host.follow(False)
    assert host.delays_boot(), "nothing is known of any driver"
    host.broken = {"quorum"}
    host.follow(False)
    assert not host.delays_boot()
    host.install_gluster("a")
    assert host.delays_boot(), "Gluster was updated"
    host.broken = {"quorum", "make-translator"}
    host.follow(False)
    assert not host.delays_boot()


@TESTS.append
def boot_waits_for_a_driver_in_use_although_its_build_has_failed(host):
    host.broken = {"rbd"}
    host.follow(False)
    assert host.delays_boot()


@TESTS.append
def boot_does_not_wait_again_while_an_earlier_module_serves(host):
    host.follow(True)
    host.install_package("2.0")
    host.broken = {"rbd"}
    host.follow(False)
    assert not host.delays_boot()


@TESTS.append
def boot_does_not_wait_for_an_unused_driver_that_its_package_lacks(host):
    host.add_modules(base.NEW, "1.0")
    module = host.path(f"{base.OURS}/{base.NEW}/block-quorum.so")
    os.remove(module)
    host.write(f"{module}.missing", "it doesn't fit\n")
    assert not host.delays_boot()


@TESTS.append
def boot_waits_again_for_the_quorum_of_a_vm_but_not_for_replication(host):
    with mock.patch.object(host.rebuild.demand, "drivers_in_use", lambda *_: {"quorum", "replication"}):
        host.broken = {"quorum", "replication"}
        host.follow(False)
        assert host.delays_boot()
        host.broken = {"replication"}
        host.follow(False)
        assert not host.delays_boot()


@TESTS.append
def boot_does_not_wait_again_for_a_source_of_gluster_that_cannot_be_fetched(host):
    host.install_gluster("a")
    host.broken = {"gluster-source.sh"}
    host.follow(False)
    assert not host.delays_boot()


@TESTS.append
def module_of_an_earlier_version_keeps_its_files_for_gluster(host):
    host.install_gluster("a")
    host.follow(True)
    # A file that was built by hand has no version.
    os.remove(f"{host.rebuild.machine.rebuilt_part(host.rebuild.machine.TRANSLATOR)}.version")
    host.install_package("2.0")
    host.broken = {"gluster"}
    assert "new VMs get our" not in host.follow(False)
    host.install_gluster("b")
    assert "new VMs get our translator" in host.follow(False)
    host.broken = set()
    host.install_gluster("a")
    assert "new VMs get our translator" in host.follow(True)


@TESTS.append
def scratch_image_fails_only_its_own_driver(host):
    host.settings.write_text('DRIVERS="gluster rbd"\nSCRATCH_IMAGES=gluster://a/b/c\n')
    host.broken = {"gluster://a/b/c"}
    assert "gluster: _qemu-block-rs could not write and read scratch image 1" in host.follow(False)
    host.expect(1, switch.US, gluster=switch.QEMU)


@TESTS.append
def module_of_an_earlier_version_stays_if_the_new_one_fails(host):
    host.follow(True)
    host.install_package("2.0")
    host.broken = {"rbd"}
    assert "the rbd module of an earlier version" in host.follow(False)
    found = host.status(1)["drivers"]
    assert [entry["version"] for entry in found.values()] == ["2.0", "2.0", "1.0", "2.0"], found
    assert found["rbd"]["reason"].endswith("rbd doesn't fit"), found


@TESTS.append
def module_that_a_package_lacks_is_built(host):
    host.add_modules(base.NEW, "1.0")
    os.remove(host.path(f"{base.OURS}/{base.NEW}/block-rbd.so"))
    host.follow(True)
    assert host.compiled == ["rbd"], host.compiled
    host.expect(0, switch.US)


@TESTS.append
def failure_is_forgotten_when_a_package_brings_the_modules(host):
    host.broken = {"modules.sh"}
    host.follow(False)
    host.add_modules(base.NEW, "1.0")
    host.follow(True)
    assert not host.status(0)["rebuild_failed"]


@TESTS.append
def hooks_and_translator_fail_apart(host):
    for build, script, part in (
        ("a", "make-hooks", "hooks"),
        ("b", "make-translator", "translator"),
        ("c", "gluster-source.sh", "translator"),
    ):
        host.install_gluster(build)
        host.broken = {script}
        assert f"{part}: {script} is broken" in host.follow(False)
        found = host.status(1)
        (problem,) = found["problems"]
        assert found[f"gluster_{part}_missing"] and f"{script} is broken" in problem["reason"], found
        assert host.modules() == ALL and not found["rebuild_failed"], found
    host.broken = set()
    assert "our hooks" not in host.follow(True)
    host.status(0)


def main():
    os.umask(0o022)
    failed = 0
    for test in TESTS:
        name = f"rebuild: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(Host(folder))
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# " + str(error).replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
