#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Who is told what after an update of QEMU or Gluster: apt's line, `status`, and the metrics of the alerts.
On the host of test-switch.py."""

import importlib
import os
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
base, switch = importlib.import_module("test-status"), importlib.import_module("test-switch")
sys.path.insert(0, os.path.join(base.TOP, "tools"))
metrics = importlib.import_module("qemu_block_rs.monitor.metrics")

OURS, OLD, NEW = base.OURS, base.OLD, base.NEW
LOADER = f"{OURS}/qbr-loader.so"
TESTS = []


def define(host, variable, value, argument=""):
    host.write(
        "etc/libvirt/qemu/vm.xml",
        "<domain xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'><qemu:commandline>"
        f"<qemu:env name='{variable}' value='{value}'/><qemu:arg value='{argument}'/>"
        "</qemu:commandline></domain>",
    )


def expect(host, exit_status, alerts, *words):
    """apt prints one line with these words, or none without any. `alerts`: the series `*_missing` that are 1.
    Returns the status."""
    said = host.apply().splitlines()
    assert len(said) == bool(words) and all(word in said[0] for word in words), said
    found = host.status(exit_status)
    raised = [
        name + labels
        for name, labels, value in metrics.status_samples(found)
        if name.endswith("_missing") and value
    ]
    assert raised == alerts, raised
    return found


def missing(*drivers):
    return [f'driver_missing,driver="{driver}"' for driver in drivers]


def use_gluster(host):
    """The host has both files for its Gluster, and gives VMs our driver."""
    for name in host.install_gluster("a"):
        host.write(f"{OURS}/{OLD}/{name}", "")
    host.command("enable", "gluster")
    expect(host, 0, [])


@TESTS.append
def defined_domain_with_a_mirrored_disk_is_told_of_an_update_of_qemu(host):
    define(host, "LD_PRELOAD", f"/other.so:{host.path(LOADER)}")
    expect(host, 0, [])
    host.install_qemu(NEW)
    found = expect(
        host, 2, missing("quorum", "replication"), "no quorum or replication driver", "don't start"
    )
    assert "VMs that ask for it don't start" in found["drivers"]["quorum"]["reason"], found


@TESTS.append
def running_process_with_a_mirrored_disk_is_told_of_an_update_of_qemu(host):
    host.start_with_files(7, f"{OURS}/{OLD}/block-quorum.so", host.path(LOADER))
    expect(host, 0, [])
    host.install_qemu(NEW)
    expect(
        host, 2, missing("quorum", "replication"), "no quorum or replication driver", "nothing here builds"
    )


@TESTS.append
def apt_says_nothing_of_drivers_that_nobody_uses(host):
    """Nor of Gluster's files, nor of a loader with modules of its own."""
    define(host, "LD_PRELOAD", "/opt/qbr-loader.so")
    host.write("etc/libvirt/qemu/broken.xml", "<domain")
    host.install_gluster("a")
    expect(host, 0, [])
    host.install_qemu(NEW)
    expect(host, 1, [])


@TESTS.append
def all_missing_drivers_share_one_line(host):
    define(host, "LD_PRELOAD", host.path(LOADER))
    host.command("enable")
    host.update_with_rebuild(result="running", reason="compiling")
    everything = missing("gluster", "quorum", "rbd", "replication")
    expect(host, 2, everything, "no quorum or replication", "no gluster or rbd", "qemu-block-rs-auto builds")


@TESTS.append
def canary_is_told_of_an_update_of_qemu(host):
    define(host, "QEMU_MODULE_DIR", host.path(f"{base.TOOLS}/on/"))
    host.install_qemu(NEW)
    found = expect(host, 1, missing("gluster", "rbd"), "no gluster or rbd driver", "without our protections")
    assert found["drivers"]["rbd"]["state"] == "warning", found


@TESTS.append
def one_missing_module_is_named_with_its_reason(host):
    define(host, "LD_PRELOAD", host.path(LOADER))
    host.command("enable")
    host.install_qemu(NEW)
    for folder in (NEW, f"rebuilt/{NEW}"):
        host.add_modules(folder, "1.0")
        os.remove(host.path(f"{OURS}/{folder}/block-quorum.so"))
        host.write(f"{OURS}/{folder}/block-quorum.so.missing", f"the reason in {folder}\n")
        found = expect(host, 2, missing("quorum"), "no quorum driver")
        assert found["drivers"].pop("quorum")["reason"].endswith(f"failed: the reason in {folder}"), found
        assert {entry["state"] for entry in found["drivers"].values()} == {"ok"}, found


@TESTS.append
def update_of_gluster_is_told_until_both_files_are_built(host):
    use_gluster(host)
    hooks, translator = host.install_gluster("\n")
    alerts = ["gluster_hooks_missing", "gluster_translator_missing"]
    expect(host, 1, alerts, "no hooks or translator for this build of Gluster")
    assert "apt-get install ./build/deb/trixie/*.deb" in host.run().stdout
    host.write(f"{OURS}/gluster/{hooks}", "")
    host.write(f"{OURS}/gluster/{translator}.missing", "the fix doesn't fit\n")
    (problem,) = expect(host, 1, alerts[1:], "no translator for")["problems"]
    assert problem["reason"].startswith("our replicate") and problem["reason"].endswith("doesn't fit"), (
        problem
    )
    host.write(f"{OURS}/gluster/{translator}", "")
    expect(host, 0, [])


@TESTS.append
def fixed_package_of_gluster_does_not_replace_the_hooks(host):
    use_gluster(host)
    host.install_package("1.0", gluster="11.1-6qbr3")
    hooks, _ = host.install_gluster("b")
    expect(host, 1, ["gluster_hooks_missing"], "no hooks for this build of Gluster")
    host.write(f"{OURS}/gluster/{hooks}", "")
    expect(host, 0, [])


@TESTS.append
def domain_that_gets_gluster_from_the_loader_is_told_of_an_update_of_gluster(host):
    """As with QEMU 11.1."""
    os.remove(host.path(f"{base.QEMU}/block-gluster.so.distrib"))
    host.install_gluster("a")
    host.settings.write_text("DRIVERS=gluster\n")
    define(host, "LD_PRELOAD", host.path(LOADER), "driver=quorum")
    expect(host, 0, [])
    define(host, "LD_PRELOAD", host.path(LOADER), "file=gluster://a/b/c")
    expect(host, 1, ["gluster_hooks_missing", "gluster_translator_missing"], "no hooks or translator")


@TESTS.append
def news_have_the_command_for_a_host_that_relied_on_the_old_default(host):
    host.settings.write_text("")
    host.expect(0, switch.QEMU)
    news = Path(base.TOP, "packaging/debian/qemu-block-rs.NEWS").read_text()
    assert "Check your data" in news
    host.command(news.partition('switched off: run "qemu-block-rs ')[2].partition('"')[0])
    host.expect(0, switch.US)


def main():
    os.umask(0o022)
    failed = 0
    for test in TESTS:
        name = f"updates: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(switch.Host(folder))
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# " + str(error).replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
