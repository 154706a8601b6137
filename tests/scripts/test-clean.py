#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""make clean removes what the commands have built, and nothing else."""

import glob
import os
import re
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


def build_directory_of_an_older_version_is_removed():
    sh("mkdir -p build/cargo-home/registry build/demo build/log; touch build/.lock-demo; scripts/clean.sh")
    assert not os.path.exists("build"), files("build")


def second_run_does_nothing():
    sh(f"{COMMAND}; scripts/clean.sh; scripts/clean.sh")
    assert not os.path.exists("build")


def older_files_of_the_user_stay():
    sh(f"export QBR_BUILD=$PWD/own; mkdir -p own/cargo-home; {COMMAND}; mkdir own/in-trixie")
    sh("QBR_BUILD=own scripts/clean.sh")
    assert files("own") == ["cargo-home"], files("own")


def newer_files_of_the_user_stay():
    own = "audit bench/a cargo deb/a demo lib/a log/a packages/a qemu-10.0 src/qemu-10.0/a tools/a".split()
    sh(
        f"""export QBR_BUILD=$PWD/own; {COMMAND}; cd own; mkdir -p src/.apt; touch lib.a
        for path in {" ".join(own)}; do install -D lib.a $path; done; mv lib.a lib/libqemu_block_rs.a
        ../scripts/clean.sh"""
    )
    assert sorted(sh("find own -type f -printf '%P '").split()) == own, files("own")


def other_directory_of_an_older_version_stays():
    said = sh("mkdir -p old/cargo-home; touch old/.lock-demo; QBR_BUILD=old scripts/clean.sh", status=1)
    assert "an older version" in said and os.path.exists("old/cargo-home"), said


def file_of_the_user_is_not_taken_for_a_server():
    sh(f"{COMMAND}; mkdir -p build/servers/ceph/a; echo touch ran > build/servers/ceph/a/conf")
    sh("scripts/clean.sh")
    assert os.listdir("build") == ["servers"] and os.listdir("build/servers/ceph/a") == ["conf"]


def directory_that_no_command_has_used_is_not_touched():
    sh("mkdir -p home/lib home/log; QBR_BUILD=home scripts/clean.sh")
    assert files("home") == ["lib", "log"], files("home")


def no_link_is_followed():
    sh(
        f"""{COMMAND}; mkdir -p other/mypy build/in-trixie; ln -s ../../other build/in-trixie/link
        ln -s ../other build/cargo-home; ln -s ../other build/tools; scripts/clean.sh"""
    )
    assert files("other") == ["mypy"] and files("build") == ["cargo-home", "tools"], files("build")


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
    assert not os.path.exists("build/in-trixie")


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


def table_has_every_directory_that_a_script_names():
    names = set()
    for pattern in ("scripts/**/*.sh", "tests/**/*.sh", "tests/**/*.py"):
        for path in glob.glob(os.path.join(TOP, pattern), recursive=True):
            with open(path, encoding="utf-8") as file:
                names.update(re.findall(r'(?:\$QBR_BUILD/|join\(BUILD, ")([a-z][a-z-]*)["/\s]', file.read()))
    with open("scripts/clean.sh", encoding="utf-8") as file:
        words = set(re.findall("[a-z]+", file.read()))
    unknown = {name for name in names if {*name.split("-")} - words}
    assert "roots" in names and not unknown, unknown


TESTS = [
    build_directory_of_the_checkout_is_removed,
    build_directory_of_an_older_version_is_removed,
    second_run_does_nothing,
    older_files_of_the_user_stay,
    newer_files_of_the_user_stay,
    other_directory_of_an_older_version_stays,
    file_of_the_user_is_not_taken_for_a_server,
    directory_that_no_command_has_used_is_not_touched,
    no_link_is_followed,
    no_mount_is_entered,
    running_command_keeps_its_files,
    daemon_holds_no_lock_of_the_commands_above_it,
    table_has_every_directory_that_a_script_names,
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
