#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""A build directory is all ours, or no command touches it. make clean removes nothing outside of it."""

import os
import shutil
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
# What a command does first.
COMMAND = "(source scripts/lib.sh; need_build; take_lock modules; take_lock root-trixie)"


class Skip(Exception):
    """The test can't run here."""


def sh(script, *wrapper, status=0):
    """Run a script in the copy of the checkout; what it prints."""
    done = subprocess.run(
        [*wrapper, "bash", "-ec", script],
        env={"PATH": os.environ["PATH"]},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == status, f"{script}\n{done.stdout}"
    return done.stdout


def files(directory):
    return sorted(sh(f"find {directory} -mindepth 1 -printf '%P\\n'").split())


def build_directory_of_the_checkout_is_removed():
    sh(f"{COMMAND}; mkdir -p build/roots/trixie/usr build/qemu-10.0; touch build/.lock-qemu-10.0")
    sh("scripts/clean.sh")
    assert not os.path.exists("build"), files("build")


def build_directory_of_the_checkout_needs_no_mark():
    sh("mkdir -p build/cargo-home/registry build/demo build/log; scripts/clean.sh")
    assert not os.path.exists("build"), files("build")


def second_run_does_nothing():
    sh(f"{COMMAND}; scripts/clean.sh; scripts/clean.sh")
    assert not os.path.exists("build")


def new_or_empty_directory_is_used_and_emptied():
    for first in ("true", "mkdir own"):
        sh(f"export QBR_BUILD=$PWD/own; {first}; {COMMAND}; mkdir own/demo; {COMMAND}; scripts/clean.sh")
        sh("rmdir own")


def directory_with_files_of_the_user_is_refused_and_unchanged():
    sh("mkdir -p own/{demo,log,src/qemu-10.0}; touch own/{demo/a,log/a.log,src/qemu-10.0/a,.lock-other}")
    before = sh("ls -lAR --full-time own")
    for command in (COMMAND, "scripts/clean.sh", "scripts/demo.sh", "scripts/qemu.sh", "scripts/check.sh"):
        said = sh(f"export QBR_BUILD=own; {command}", status=1)
        assert "own has files that are not ours" in said and sh("ls -lAR --full-time own") == before, said


def headers_of_qemu_do_not_replace_a_directory_of_the_user():
    sh(
        """mkdir own qemu; touch own/a; echo 7.2.0 > qemu/VERSION
        echo 'echo "$PWD/qemu"' > scripts/build/qemu-source.sh
        QBR_NO_INSTALL=1 QBR_UNTESTED_QEMU=1 scripts/build/qemu-headers.sh --to "$PWD/own" qemu""",
        status=1,
    )
    assert files("own") == ["a"], files("own")


def link_in_place_of_the_build_directory_is_not_the_checkouts_own():
    sh("mkdir own; touch own/a; ln -s own build; scripts/clean.sh", status=1)
    assert files("own") == ["a"], files("own")


def tree_builds_in_a_subdirectory():
    sh(f"{COMMAND}; mkdir -p build/in-trixie/modules; QBR_BUILD=build/in-trixie; {COMMAND}")


def mark_of_the_parent_does_not_count_for_other_directories():
    sh("mkdir -p own/vms; touch own/.qbr-build own/vms/a; QBR_BUILD=own/vms scripts/clean.sh", status=1)
    assert files("own/vms") == ["a"], files("own/vms")


def path_with_a_space_is_refused():
    assert "has a space" in sh(f"export QBR_BUILD='My Build'; {COMMAND}", status=1)
    said = sh(f"mkdir 'My Code'; cp '{TOP}/Makefile' 'My Code'; make -C 'My Code' demo", status=2)
    assert "has a space" in said, said


def file_of_the_user_is_not_taken_for_a_server():
    sh(f"{COMMAND}; mkdir -p build/servers/ceph/a; echo touch $PWD/ran > build/servers/ceph/a/conf")
    sh("scripts/clean.sh; test ! -e ran")


def interruption_leaves_no_part_of_a_tree():
    sh(
        f"""{COMMAND}; mkdir -p tools build/roots/trixie/usr; touch build/roots/trixie/.complete
        echo 'find . -name usr -delete; exit 130' > tools/rm; chmod +x tools/rm
        PATH=$PWD/tools:$PATH scripts/clean.sh""",
        status=130,
    )
    assert not os.path.exists("build/roots/trixie/.complete"), files("build")
    sh(f"{COMMAND}; scripts/clean.sh; test ! -e build")


def copy_of_a_checkout_does_not_stop_the_daemons_of_the_original():
    try:
        sh("source scripts/lib.sh; start_daemon build/pid log sleep 600")
        sh("mkdir copy; cp -a scripts build copy; cd copy; source scripts/lib.sh; stop_daemon build/pid")
        sh("source scripts/lib.sh; daemon_pid build/pid")
    finally:
        sh("source scripts/lib.sh; stop_daemon build/pid")


def daemons_can_be_stopped_after_a_move():
    sh(
        """source scripts/lib.sh; start_daemon build/pid log sleep 600; pid=$(daemon_pid build/pid)
        mv build moved; stop_daemon moved/pid; ! pid_alive "$pid" || { kill "$pid"; false; }"""
    )


def no_link_is_followed():
    sh(
        f"""{COMMAND}; mkdir -p other/mypy build/in-trixie; ln -s ../../other build/in-trixie/link
        ln -s ../other build/cargo-home; ln -s ../other build/tools; scripts/clean.sh"""
    )
    assert files("other") == ["mypy"] and not os.path.exists("build"), files("other")


def link_in_place_of_the_logs_is_not_followed():
    sh("mkdir build; mkdir -m 755 other; ln -s ../other build/log; scripts/clean.sh")
    assert sh("stat -c %a other") == "755\n"


def no_mount_is_entered():
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        raise Skip("this needs to mount file systems")
    said = sh(
        f"""{COMMAND}; mkdir -p other/mypy build/in-trixie
        for place in tools cargo-home 'roots/trixie/a b'; do mount --mkdir --bind other "build/$place"; done
        scripts/clean.sh""",
        "unshare",
        "--mount",
        status=1,
    )
    assert files("other") == ["mypy"] and "trixie/a b is mounted" in said, said


def running_command_keeps_its_files():
    said = sh(f"{COMMAND}; mkdir build/cargo-home; flock build/.lock-demo scripts/clean.sh", status=1)
    assert "another command is using" in said and os.path.exists("build/cargo-home"), said


def daemon_holds_no_lock_of_the_commands_above_it():
    start = "source scripts/lib.sh; start_daemon pid log sleep 600"
    try:
        sh(f"source scripts/lib.sh; need_build; take_lock bench; bash -c '{start}'")
        sh("flock -w 60 build/.lock-bench true")
    finally:
        sh("source scripts/lib.sh; stop_daemon pid")


TESTS = [
    build_directory_of_the_checkout_is_removed,
    build_directory_of_the_checkout_needs_no_mark,
    second_run_does_nothing,
    new_or_empty_directory_is_used_and_emptied,
    directory_with_files_of_the_user_is_refused_and_unchanged,
    headers_of_qemu_do_not_replace_a_directory_of_the_user,
    link_in_place_of_the_build_directory_is_not_the_checkouts_own,
    tree_builds_in_a_subdirectory,
    mark_of_the_parent_does_not_count_for_other_directories,
    path_with_a_space_is_refused,
    file_of_the_user_is_not_taken_for_a_server,
    interruption_leaves_no_part_of_a_tree,
    copy_of_a_checkout_does_not_stop_the_daemons_of_the_original,
    daemons_can_be_stopped_after_a_move,
    no_link_is_followed,
    link_in_place_of_the_logs_is_not_followed,
    no_mount_is_entered,
    running_command_keeps_its_files,
    daemon_holds_no_lock_of_the_commands_above_it,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"clean: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            os.chdir(folder)
            shutil.copytree(os.path.join(TOP, "scripts"), "scripts")
            try:
                test()
                print(f"ok - {name}")
            except Skip as reason:
                print(f"skip - {name} # {reason}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# " + (str(error).strip() or "assertion").replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
