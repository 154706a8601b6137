#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""What the commands say and do where they may not mount or install, and where not all of Debian's package
lists can be read."""

import os
import shutil
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
NOBODY = 65534
# apt-get on a machine whose lists are old: it finds packages after an update only, and one of the lists can't
# be had.
APT = """#!/bin/sh
case "$*" in
*" update"*) touch "$FAKE/updated"; echo "E: Release file for sid is expired"; exit 100 ;;
*) [ -e "$FAKE/updated" ] || exit 100; touch "$FAKE/installed" ;;
esac
"""
DPKG_QUERY = """#!/bin/sh
[ ! -e "$FAKE/installed" ] || echo "ii "
"""


# What takes minutes in `make check`, and needs no rights.
STUBS = {
    "scripts/build/archive.sh": "",
    "scripts/build/qemu-source.sh": "",
    "scripts/build/c-modules.sh": "",
    "scripts/build/stats-layout.py": "echo ok - a layout",
    "scripts/qemu.sh": "",
    "scripts/test/adapters.sh": "echo ok - an adapter",
    "tests/abi/run.sh": "echo ok - an export",
    "tools/shellcheck": "",
    "tools/flake8": "",
    "tools/mypy": "",
    "scripts/test/ruff-requirements.txt": "ruff==1.0",
    "tools/ruff": "echo ruff 1.0",
    "tools/rustc": "echo rustc 1.100.0",
    "tools/cargo": "echo cargo 1.100.0; echo ok - a unit",
}


class Bench:
    """A copy of the scripts that every user may read, and a machine without packages."""

    def __init__(self, folder):
        self.folder = folder
        os.chmod(folder, 0o777)
        shutil.copytree(os.path.join(TOP, "scripts"), os.path.join(folder, "scripts"))
        subprocess.run(["chmod", "-R", "go=rX", os.path.join(folder, "scripts")], check=True)
        # These tests are about a host, also if they run in a container.
        with open(os.path.join(folder, "scripts", "lib.sh"), "a", encoding="utf-8") as library:
            library.write("container_is_tree() { false; }\n")
        self.tools = os.path.join(folder, "tools")
        os.mkdir(self.tools)
        self.write("tools/apt-get", APT)
        self.write("tools/dpkg-query", DPKG_QUERY)

    def write(self, name, text):
        path = os.path.join(self.folder, name)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w", encoding="utf-8") as file:
            file.write(text)
        os.chmod(path, 0o755)

    def run(self, rights, *words):
        """Run a script with less than root's rights (options of setpriv); its exit status and what it
        says."""
        env = {
            **os.environ,
            "PATH": f"{self.tools}:{os.environ['PATH']}",
            "FAKE": self.folder,
            "QBR_BUILD": self.folder + "/build",
            "QBR_NO_ROOT": "1",
            "QBR_LOCKS": "",
            "QBR_NO_INSTALL": "",
            "CCACHE_DISABLE": "1",
            "DRIVER": "",
            "STEPS": "",
        }
        done = subprocess.run(
            ["setpriv", *rights, *words],
            cwd=self.folder,
            env=env,
            text=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        return done.returncode, done.stdout

    def function(self, rights, text):
        """The same with a function of lib.sh."""
        return self.run(rights, "bash", "-c", f"set -euo pipefail; source scripts/lib.sh; {text}")


USER = (f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
CONTAINER = ("--bounding-set=-sys_admin", "--inh-caps=-all")


def servers_in_a_container_say_which_right_they_lack(bench):
    for script in ("servers.sh", "demo.sh"):
        status, said = bench.run(CONTAINER, f"scripts/{script}")
        assert status == 77 and "needs to mount file systems" in said and "--privileged" in said, said


def servers_of_an_ordinary_user_say_that_they_need_root(bench):
    status, said = bench.run(USER, "scripts/servers.sh")
    assert status == 77 and "needs root" in said, said


def missing_packages_of_an_ordinary_user_are_named(bench):
    status, said = bench.function(USER, "need_packages meson ninja-build")
    assert status == 77 and "apt-get install meson ninja-build" in said, said


def ordinary_user_builds_without_root(bench):
    status, said = bench.function(USER, "need_build; take_lock modules; echo built as $EUID")
    assert status == 0 and f"built as {NOBODY}" in said, said


def other_users_read_what_is_built_with_a_strict_umask(bench):
    bench.run((), "bash", "-c", "umask 027; source scripts/lib.sh; mkdir -p build/a; echo built > build/a/b")
    assert bench.run(USER, "cat", "build/a/b") == (0, "built\n")


def packages_are_installed_though_a_list_is_expired(bench):
    status, said = bench.function((), "need_packages meson")
    assert status == 0 and "not all package lists could be read" in said, said


def logged_command_shows_its_last_line_while_it_runs(bench):
    # The command ends when it finds the message.
    command = "sh -c 'echo unpacking; until grep -q \" s: unpacking\" said; do sleep 0.1; done'"
    status, said = bench.function((), f"PROGRESS_SECONDS=0.1; run_logged a timeout 60 {command} 2> said")
    assert status == 0, said


def installation_says_where_it_installs(bench):
    _, said = bench.function((), "need_packages meson")
    where = "in the private tree" if os.path.exists("/.complete") else "on this host"
    assert f"installing {where}: meson" in said, said


def user_writes_to_a_build_directory_that_sudo_has_created(bench):
    bench.run((), "env", f"SUDO_UID={NOBODY}", "bash", "-c", "source scripts/lib.sh; need_root")
    assert bench.run(USER, "touch", "build/rbd-name")[0] == 0


def build_directory_of_root_leads_to_sudo(bench):
    bench.run((), "env", "SUDO_UID=", "bash", "-c", "source scripts/lib.sh; need_root")
    bench.write("tools/sudo", '#!/bin/sh\nrm "$5"; echo "sudo was called"\n')
    _, said = bench.function(USER, "QBR_NO_ROOT=; need_build")
    assert "sudo was called" in said, said


def build_directory_that_the_user_may_not_list_is_refused(bench):
    bench.write("own/disk.img", "")
    os.chmod(os.path.join(bench.folder, "own"), 0o733)
    bench.write("tools/sudo", '#!/bin/sh\nrm "$5"; echo "sudo was called"\n')
    status, said = bench.run(USER, "env", "QBR_NO_ROOT=", "QBR_BUILD=own", "scripts/clean.sh")
    assert status == 1 and "can't be listed" in said and "sudo was called" not in said, said
    assert os.listdir(os.path.join(bench.folder, "own")) == ["disk.img"]


def refused_build_directory_keeps_its_owner_with_sudo(bench):
    bench.write("own/disk.img", "")
    status, said = bench.run((), "env", f"SUDO_UID={NOBODY}", "QBR_BUILD=own/new/..", "scripts/clean.sh")
    assert status == 1 and "not ours" in said, said
    own = os.path.join(bench.folder, "own")
    assert os.stat(own).st_uid == 0, "the owner has changed"
    assert os.listdir(own) == ["disk.img"]


def write_stubs(bench):
    for name, text in STUBS.items():
        bench.write(name, f"#!/bin/sh\n{text}\n")
    bench.write("tests/qemu/run.py", "print('ok - without servers')\n")
    bench.write("installed", "")


def check_runs_what_can_run_and_says_why_the_rest_is_skipped(bench):
    write_stubs(bench)
    for rights, reason in ((CONTAINER, "needs to mount file systems"), (USER, "needs root")):
        for words in ("check.sh", "check-extra.sh", "check.sh check-extra lint"):
            status, said = bench.run(rights, *f"scripts/{words}".split())
            assert status == 0, said
            *_, reasons, warning, result = said.strip().splitlines()
            assert warning == "warning: all tests with real servers were skipped", said
            assert reasons.startswith("skipped: tree-") and reason in reasons, said
            assert " passed, 0 failed, " in result, said
            shutil.rmtree(os.path.join(bench.folder, "build"))


def quick_skips_nothing_for_an_ordinary_user(bench):
    write_stubs(bench)
    status, said = bench.run(USER, "scripts/quick.sh")
    assert status == 0 and said.endswith(" passed, 0 failed\n"), said


TESTS = [
    quick_skips_nothing_for_an_ordinary_user,
    check_runs_what_can_run_and_says_why_the_rest_is_skipped,
    servers_in_a_container_say_which_right_they_lack,
    servers_of_an_ordinary_user_say_that_they_need_root,
    missing_packages_of_an_ordinary_user_are_named,
    ordinary_user_builds_without_root,
    other_users_read_what_is_built_with_a_strict_umask,
    packages_are_installed_though_a_list_is_expired,
    logged_command_shows_its_last_line_while_it_runs,
    installation_says_where_it_installs,
    user_writes_to_a_build_directory_that_sudo_has_created,
    build_directory_of_root_leads_to_sudo,
    build_directory_that_the_user_may_not_list_is_refused,
    refused_build_directory_keeps_its_owner_with_sudo,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"rights: {test.__name__.replace('_', ' ')}"
        if os.geteuid():
            print(f"skip - {name} # only root can give up rights")
            continue
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(Bench(folder))
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# " + str(error).strip().replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
