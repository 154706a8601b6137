#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""tools/select: which module QEMU finds after which change. On folders of its own, with files in
the place of modules."""

import fcntl
import os
import subprocess
import sys
import tempfile
import time

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
OLD, NEW = "a" * 40, "b" * 40
DISTRIBUTION = "block-rbd.so.distrib"


class Bench:
    """What the package and QEMU have installed, in a folder."""

    def __init__(self, folder):
        self.folder = folder
        self.modules, self.ours = os.path.join(folder, "qemu"), os.path.join(folder, "qemu-block-rs")
        self.settings = os.path.join(folder, "default")
        self.write(self.settings, "DRIVERS=rbd\n")
        os.mkdir(self.modules)
        self.canary = os.path.join(folder, "on", "block-rbd.so")
        os.mkdir(os.path.dirname(self.canary))
        self.install_qemu(OLD)
        os.symlink(DISTRIBUTION, os.path.join(self.modules, "block-rbd.so"))
        os.makedirs(os.path.join(self.ours, OLD))
        self.write(os.path.join(self.ours, OLD, "block-rbd.so"), "ours")
        self.dpkg_lock = os.path.join(folder, "lock-frontend")
        os.mkdir(os.path.join(folder, "qemu_block_rs"))
        for name in (
            "select",
            "setting",
            "main",
            *(f"qemu_block_rs/{module}.py" for module in ("command", "updates", "installation")),
        ):
            with open(os.path.join(TOP, "tools", name), encoding="utf-8") as file:
                text = file.read()
            for path, here in (
                ("/usr/lib/x86_64-linux-gnu/qemu-block-rs", self.ours),
                ("/usr/lib/x86_64-linux-gnu/qemu", self.modules),
                ("/etc/default/qemu-block-rs", self.settings),
                ("/run/qemu-block-rs", os.path.join(folder, "run")),
                ("/usr/lib/qemu-block-rs", folder),
                ("/var/lib/dpkg", folder),
            ):
                text = text.replace(path, here)
            assert "=/usr" not in text and "=/etc" not in text and "=/run" not in text, (
                f"{name} has another path"
            )
            self.write(os.path.join(folder, name), text)
            os.chmod(os.path.join(folder, name), 0o755)
        # test-updates.py has its tests.
        self.write(os.path.join(folder, "qemu_block_rs", "notice.py"), "def main(_):\n    return 0\n")
        self.script = os.path.join(folder, "select")

    @staticmethod
    def write(path, text):
        with open(path, "w", encoding="utf-8") as file:
            file.write(text)

    def install_qemu(self, stamp):
        self.write(os.path.join(self.modules, DISTRIBUTION), f"\0qemu_stamp_{stamp}\0more\0")

    def select(self, *args, packages="", status=0):
        """Run it; returns what it says."""
        run = subprocess.run(
            ["sh", self.script, *args],
            input=packages,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        assert run.returncode == status, run.stdout
        return run.stdout

    def chosen(self):
        return os.readlink(os.path.join(self.modules, "block-rbd.so"))


def our_module_of_the_same_build_is_chosen(bench):
    assert bench.select() == ""
    assert bench.chosen() == f"../qemu-block-rs/{OLD}/block-rbd.so"
    assert os.path.exists(os.path.join(bench.modules, bench.chosen()))


def own_module_of_qemu_is_chosen_for_another_build(bench):
    bench.select()
    bench.install_qemu(NEW)
    bench.select()
    assert bench.chosen() == DISTRIBUTION


def rebuilt_module_is_chosen_for_another_build(bench):
    bench.install_qemu(NEW)
    os.makedirs(os.path.join(bench.ours, "rebuilt", NEW))
    bench.write(os.path.join(bench.ours, "rebuilt", NEW, "block-rbd.so"), "ours")
    assert bench.select("--locked") == ""
    assert bench.chosen() == f"../qemu-block-rs/rebuilt/{NEW}/block-rbd.so"


def module_that_qemu_has_dropped_is_deselected(bench):
    bench.select()
    os.remove(os.path.join(bench.modules, DISTRIBUTION))
    assert bench.select() == ""
    assert bench.chosen() == DISTRIBUTION


def lock_that_cannot_be_made_stops_nothing(bench):
    bench.write(os.path.join(bench.folder, "run"), "no folder")
    assert bench.select() == ""
    assert bench.chosen() != DISTRIBUTION


def own_module_of_qemu_is_chosen_until_apt_has_ended(bench):
    """Here apt ends without running dpkg."""
    bench.select()
    with open(bench.dpkg_lock, "wb") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        bench.select("--before-install", packages="/var/cache/apt/archives/qemu-utils_1_amd64.deb\n")
        assert bench.chosen() != DISTRIBUTION, "a package without modules matters"
        bench.select(
            "--before-install", packages="/a/tar_1_amd64.deb\n/a/qemu-block-extra_1%3a10_amd64.deb\n"
        )
        assert bench.chosen() == DISTRIBUTION
    end = time.monotonic() + 60
    while bench.chosen() == DISTRIBUTION:
        assert time.monotonic() < end, "ours stays deselected"
        time.sleep(0.05)


def own_module_of_qemu_is_chosen_for_a_driver_that_is_not_wanted(bench):
    bench.write(bench.settings, '# Comment\nDRIVERS="gluster"\n')
    assert bench.select() == ""
    assert bench.chosen() == DISTRIBUTION


def canary_gets_our_module_whatever_the_settings_say(bench):
    for text, status in (("DRIVERS=", 0), ("DRIVERS=ceph", 1)):
        bench.select("--distribution")
        bench.write(bench.settings, text)
        bench.select(status=status)
        assert (bench.chosen(), os.readlink(bench.canary)) == (
            DISTRIBUTION,
            f"{bench.ours}/{OLD}/block-rbd.so",
        ), text


def canary_never_finds_a_module_of_another_build(bench):
    bench.select()
    bench.select("--distribution")
    assert not os.path.lexists(bench.canary), "during an update"
    bench.select()
    bench.install_qemu(NEW)
    bench.select()
    assert not os.path.lexists(bench.canary), "after an update"


def settings_have_the_spellings_of_the_shell(bench):
    for text in (
        "DRIVERS=rbd",
        "DRIVERS='rbd'",
        'DRIVERS="rbd" # only Ceph',
        'DRIVERS=rbd\t# it\'s "Ceph"',
        ' export DRIVERS="gluster\trbd" ',
        'DRIVERS="rbd"\r\n\r\n',
        "DRIVERS=\nDRIVERS=rbd",
        'DRIVERS=rbd\n#DRIVERS="gluster"\nSCRATCH_IMAGES="rbd:a/b:mon_host=c\\:1"\n',
        "\ufeffDRIVERS=rbd",
    ):
        bench.select("--distribution")
        bench.write(bench.settings, text)
        assert bench.select() == "" and bench.chosen() != DISTRIBUTION, text
    for text in ("DRIVERS=", "DRIVERS='' # rbd", "DRIVERS=rbd\nDRIVERS=gluster", "#DRIVERS=rbd", ""):
        bench.write(bench.settings, text)
        assert bench.select() == "" and bench.chosen() == DISTRIBUTION, text


def wrong_settings_are_refused_and_change_nothing(bench):
    for first in ("", "--distribution"):
        bench.write(bench.settings, "DRIVERS=rbd")
        bench.select(first)
        before = bench.chosen()
        for text, words in (
            ('DRIVERS="rbd ceph"', 'not "ceph"'),
            ("DRIVERS=gluster,rbd", 'not "gluster,rbd"'),
            ("DRIVERS=gluster rbd", "quotes"),
            ('DRIVERS="rbd', "quotes"),
            ("DRIVER=rbd", "no setting DRIVER"),
            ("DRIVERS = rbd", "expected NAME="),
        ):
            bench.write(bench.settings, f"# Comment\n{text}\n")
            said = bench.select(status=1)
            assert f"{bench.settings}, line 2: " in said and words in said and bench.chosen() == before, (
                f"{text}: {said}"
            )


def module_of_another_build_is_deselected_despite_wrong_settings(bench):
    bench.select()
    bench.write(bench.settings, "DRIVERS=ceph\n")
    bench.install_qemu(NEW)
    bench.select(status=1)
    assert bench.chosen() == DISTRIBUTION


def file_that_is_no_link_stays(bench):
    path = os.path.join(bench.modules, "block-rbd.so")
    os.remove(path)
    bench.write(path, "somebody's")
    bench.select()
    assert not os.path.islink(path)


TESTS = [
    our_module_of_the_same_build_is_chosen,
    own_module_of_qemu_is_chosen_for_another_build,
    rebuilt_module_is_chosen_for_another_build,
    module_that_qemu_has_dropped_is_deselected,
    lock_that_cannot_be_made_stops_nothing,
    own_module_of_qemu_is_chosen_until_apt_has_ended,
    own_module_of_qemu_is_chosen_for_a_driver_that_is_not_wanted,
    canary_gets_our_module_whatever_the_settings_say,
    canary_never_finds_a_module_of_another_build,
    settings_have_the_spellings_of_the_shell,
    wrong_settings_are_refused_and_change_nothing,
    module_of_another_build_is_deselected_despite_wrong_settings,
    file_that_is_no_link_stays,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"package: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(Bench(folder))
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# {error}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
