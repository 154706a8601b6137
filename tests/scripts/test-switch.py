#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs enable and disable, and what `status` says of a host between the two. On the directories of
test-status.py, with the real `select`, and a script in the place of `check`."""

import fcntl
import importlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
base = importlib.import_module("test-status")

US, QEMU = "qemu-block-rs", "qemu"
OUR_RBD, ITS_RBD = f"{base.OURS}/{base.OLD}/block-rbd.so", f"{base.QEMU}/block-rbd.so.distrib"
TESTS = []


class Host(base.Bench):
    """A host on which the packages have just been installed."""

    def __init__(self, folder):
        super().__init__(folder)
        for name in ("select", *(f"qemu_block_rs/{module}.py" for module in ("notice", "switch", "updates"))):
            text = Path(base.TOP, "tools", name).read_text()
            for before, top in (("=", "usr"), ("=", "run"), ('"', "var")):
                text = text.replace(f"{before}/{top}/", f"{before}{self.folder}/{top}/")
            self.write(f"{base.TOOLS}/{name}", text)
            os.chmod(self.path(f"{base.TOOLS}/{name}"), 0o755)
        os.mkdir(self.path(f"{base.TOOLS}/on"))
        self.write("bin/virsh", "")
        os.chmod(self.path("bin/virsh"), 0o755)
        self.let_check_exit_with(0)
        self.settings = Path(self.path("etc/default/qemu-block-rs"))
        self.settings.write_bytes(Path(base.TOP, "packaging", "settings").read_bytes())
        self.apply()

    def let_check_exit_with(self, status):
        self.write(
            f"{base.TOOLS}/qemu_block_rs/check/command.py",
            f"def main(words):\n    print('ran', *words)\n    return {status}\n",
        )

    def apply(self, status=0):
        """Runs `select`, as the package's trigger does. What it says."""
        done = subprocess.run(
            [self.path(f"{base.TOOLS}/select")],
            capture_output=True,
            text=True,
            check=False,
            env={"PATH": f"{self.path('bin')}:/usr/bin"},
        )
        assert done.returncode == status, done
        return done.stderr + done.stdout

    def begin(self, *words):
        return subprocess.Popen(
            [sys.executable, "-B", self.path(f"{base.TOOLS}/main"), *words],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={"PATH": f"{self.path('bin')}:/usr/bin"},
            umask=0o077,
        )

    def command(self, *words, status=0):
        with self.begin(*words) as process:
            said = process.stdout.read()
        assert process.returncode == status and "Traceback" not in said, (process.returncode, said)
        return said

    def expect(self, exit_status, rbd, gluster=None):
        found = base.providers(self.status(exit_status))
        assert (found["rbd"], found["gluster"]) == (rbd, gluster or rbd), found


@TESTS.append
def installation_changes_no_vm(host):
    host.start(7, ["kvm"], ITS_RBD)
    host.expect(0, QEMU)


@TESTS.append
def enable_checks_switches_and_prints_the_status(host):
    host.start(7, ["kvm"], ITS_RBD)
    said = host.command("enable", "--keyring", "a b")
    assert said.startswith("ran check --vms --keyring=a b\n\nWARNING: ") and "or migrate it" in said, said
    host.expect(1, US)
    assert "ran check" not in host.command("enable")


@TESTS.append
def each_driver_is_switched_by_itself(host):
    assert "ran check" not in host.command("enable", "gluster")
    host.expect(0, QEMU, gluster=US)
    host.command("enable", "rbd")
    host.expect(0, US)
    host.command("disable", "gluster")
    host.expect(0, US, gluster=QEMU)


@TESTS.append
def refused_or_unchecked_image_stops_enable_unless_it_is_forced(host):
    before = host.settings.read_bytes()
    for status, words in ((2, "may not start"), (3, "not all VMs"), (130, "has failed")):
        host.let_check_exit_with(status)
        said = host.command("enable", status=1)
        assert words in said and "--force" in said and host.settings.read_bytes() == before, said
        host.expect(0, QEMU)
    host.command("enable", "--force")
    host.expect(0, US)


@TESTS.append
def warning_of_the_check_does_not_stop_enable(host):
    host.let_check_exit_with(1)
    host.command("enable")
    host.expect(0, US)


@TESTS.append
def without_libvirt_only_a_running_rbd_disk_stops_enable(host):
    host.edit("qemu_block_rs/switch.py", '"virsh"', '"no-virsh"')
    assert "no VM is checked" in host.command("enable")
    host.command("disable")
    host.start(7, ["kvm"], ITS_RBD)
    assert "not checked: 7" in host.command("enable", status=1)
    host.expect(0, QEMU)


@TESTS.append
def settings_without_drivers_give_those_of_qemu(host):
    for text in ('#DRIVERS="gluster rbd"\n', "", None):
        host.command("enable")
        if text is None:
            host.settings.unlink()
        else:
            host.settings.write_text(text)
        host.expect(1, US)
        host.apply()
        host.expect(0, QEMU)


@TESTS.append
def way_back_without_select_is_a_warning(host):
    host.command("enable")
    host.settings.write_text('DRIVERS=""\n')
    assert "qemu-block-rs disable rbd" in host.status(1)["drivers"]["rbd"]["reason"]


@TESTS.append
def way_back_is_a_warning_while_a_vm_has_our_driver(host):
    host.command("enable")
    host.start(7, ["kvm"], OUR_RBD)
    said = host.command("disable")
    assert said.startswith("WARNING") and "kvm: rbd: qemu-block-rs (disabled)\n" in said, said
    host.expect(1, QEMU)


@TESTS.append
def wrong_value_says_what_to_write_and_disable_replaces_it(host):
    for value in ("none", "rbd,gluster"):
        host.command("enable")
        host.settings.write_text(f"DRIVERS={value}\n")
        for said in (host.apply(1), host.run().stdout, host.command("disable", "rbd", status=1)):
            assert 'write DRIVERS="gluster rbd", or DRIVERS=""' in said, said
        host.command("disable")
        host.expect(0, QEMU)


@TESTS.append
def qemu_without_modules_is_said_to_lack_the_protections(host):
    host.command("enable")
    host.install_qemu(base.NEW)
    for said in (host.apply(), host.run().stdout, host.command("enable", "--force", status=1)):
        assert "without our protections" in said, said
    host.expect(1, QEMU)


@TESTS.append
def rest_of_the_settings_stays_as_it_is(host):
    for before, after in (
        (b"# \xe4\r\n export DRIVERS='' # later\r\n", b'# \xe4\r\n export DRIVERS="rbd" # later\r\n'),
        (b"\xef\xbb\xbfDRIVERS=\n", b'\xef\xbb\xbfDRIVERS="rbd"\n'),
        (b"#DRIVERS=gluster", b'#DRIVERS=gluster\nDRIVERS="rbd"\n'),
        (b"DRIVERS=gluster\nMIRROR=\nDRIVERS=", b'DRIVERS="rbd"\nMIRROR=\nDRIVERS="rbd"'),
    ):
        host.settings.write_bytes(before)
        host.command("enable", "rbd")
        assert host.settings.read_bytes() == after, host.settings.read_bytes()


@TESTS.append
def settings_keep_their_link_and_mode_and_new_ones_are_readable(host):
    target = host.settings.rename(host.path("etc/managed"))
    target.chmod(0o664)
    host.settings.symlink_to(target)
    host.command("enable")
    assert host.settings.is_symlink() and target.stat().st_mode & 0o777 == 0o664
    host.settings.unlink()
    host.command("enable")
    assert host.settings.stat().st_mode & 0o777 == 0o644
    assert os.listdir(host.settings.parent) == [host.settings.name]


@TESTS.append
def wrong_line_or_driver_changes_nothing(host):
    host.settings.write_text("DRIVERS=\nMIROR=a\n")
    assert f"{host.settings}, line 2: there is no setting MIROR" in host.command("enable", status=1)
    assert "qemu-block-rs run" in host.command("enable", "quorum", status=2)
    assert "separated by a space" in host.command("enable", "rbd,gluster", status=2)
    assert host.settings.read_text() == "DRIVERS=\nMIROR=a\n"
    host.expect(1, QEMU)


@TESTS.append
def enable_waits_for_an_update_and_disable_does_not(host):
    host.write("var/lib/dpkg/lock", "")
    with open(host.path("var/lib/dpkg/lock"), "wb") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        host.command("disable")
        process = host.begin("enable", "gluster")
        assert process.stdout.readline().startswith("Waiting for apt")
        host.expect(0, QEMU)
    process.communicate()
    host.expect(0, QEMU, gluster=US)


def main():
    os.umask(0o022)
    failed = 0
    for test in TESTS:
        name = f"switch: {test.__name__.replace('_', ' ')}"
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
