#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""tools/qemu_block_rs/privileges.py: what a child process has, and whose a path is. All tests need
root."""

import os
import pwd
import signal
import subprocess
import sys
import tempfile

from pages import NOBODY
from qemu_block_rs import privileges
from qemu_block_rs.privileges import STRANGER, call, controllers, safe_user

OTHER = 65533
LIB = os.path.abspath(os.path.join(__file__, "../../../scripts/lib.sh"))


def make(path, user=0, mode=0o755, is_directory=False, group=OTHER):
    os.mkdir(path) if is_directory else os.mknod(path)
    os.chown(path, user, group)
    os.chmod(path, mode)
    return path


def failure_of(function, *arguments, **more):
    try:
        function(*arguments, **more)
    except privileges.Failure as failure:
        return str(failure)
    raise AssertionError("there was no failure")


def own_status():
    with open("/proc/self/status", encoding="utf-8") as file:
        return {name: value.split() for name, _, value in (line.partition(":") for line in file)}


def stranger_has_no_account_no_group_and_no_capability(_):
    status = call(own_status)
    (number,) = set(map(int, status["Uid"] + status["Gid"]))
    assert number not in [0, *(account.pw_uid for account in pwd.getpwall())], status
    assert (status["Groups"], int(status["CapPrm"][0], 16), status["NoNewPrivs"]) == ([], 0, ["1"]), status


def child_has_neither_the_terminal_nor_other_files_of_the_caller(folder):
    def files():
        return os.getsid(0) == os.getpid(), [
            os.readlink(f"/proc/self/fd/{number}")
            for number in range(64)
            if os.path.lexists(f"/proc/self/fd/{number}")
        ]

    with open(make(f"{folder}/kept"), "rb") as kept, open(make(f"{folder}/secret"), "rb"):
        has_own_session, links = call(files, keep=[kept.fileno()])
    assert has_own_session and [link for link in links if not link.startswith("pipe:")] == [
        os.devnull
    ] * 3 + [kept.name], links


def programs_of_a_child_get_only_the_variables_that_they_need(_):
    os.environ.update(TOKEN="secret", CEPH_ARGS="--debug_ms=0")
    assert (
        call(lambda: subprocess.getoutput('echo "$TOKEN,$CEPH_ARGS,$HOME"')) == ",--debug_ms=0,/nonexistent"
    )


def other_user_gets_no_secret_variable_and_no_private_directory(folder):
    os.environ.update(CEPH_ARGS="--key=secret", http_proxy="http://a:secret@proxy")
    os.chdir(make(f"{folder}/inner", is_directory=True))
    found = call(
        lambda: subprocess.getoutput('echo "$CEPH_ARGS,$http_proxy,$(readlink /proc/self/cwd)"'), NOBODY
    )
    os.chdir("/")
    assert found == ",,/", found


def child_that_hangs_or_dies_is_a_failure(_):
    assert "timed out" in failure_of(call, lambda: os.kill(os.getpid(), signal.SIGSTOP), timeout=0.1)
    assert "has died" in failure_of(call, lambda: os.kill(os.getpid(), signal.SIGKILL))


def path_belongs_to_whoever_can_change_a_part_of_it(folder):
    os.chdir(folder)
    for name, user, mode in (("theirs", NOBODY, 0o755), ("shared", 0, 0o775), ("sticky", 0, 0o1777)):
        make(name, user, mode, is_directory=True)
    os.symlink(f"{folder}/theirs/root", "link")
    os.symlink("../root", "theirs/back")
    os.link(make("linked"), "sticky/hard")
    wanted = {
        make("root"): 0,
        "missing": 0,
        make("own", NOBODY): NOBODY,
        make("writable", mode=0o666): STRANGER,
        make("theirs/root"): NOBODY,
        "theirs/missing": NOBODY,
        "theirs/back": NOBODY,
        "link": NOBODY,
        make("theirs/other", OTHER): STRANGER,
        make("shared/root"): STRANGER,
        make("sticky/root"): 0,
        make("sticky/own", NOBODY): NOBODY,
        "sticky/missing": STRANGER,
        "sticky/hard": STRANGER,
        make("private group", mode=0o664, group=0): 0,
    }
    found = {path: safe_user(controllers(path)) for path in wanted}
    os.chdir("/")
    assert found == wanted, found


def file_is_read_with_the_rights_of_the_user(folder):
    os.chmod(folder, 0o755)
    assert privileges.read_as(NOBODY, make(f"{folder}/own", NOBODY, 0o600)) == b""
    assert "Permission denied" in failure_of(privileges.read_as, NOBODY, make(f"{folder}/secret", mode=0o640))
    os.mkfifo(f"{folder}/fifo")
    assert "not a regular file" in failure_of(privileges.read_as, 0, f"{folder}/fifo")


def only_the_build_of_the_packages_can_change_its_files(folder):
    script = (
        'source "$0"; hand_to_builder .; exec "${AS_BUILDER[@]}" sh -c "echo own > postinst; echo; read line"'
    )
    with subprocess.Popen(
        ["bash", "-ec", script, LIB], cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as build:
        build.stdout.readline()
        subprocess.run(
            ["sh", "-c", f"echo foreign >> /proc/{build.pid}/cwd/postinst"],
            user=NOBODY,
            group=NOBODY,
            extra_groups=[],
            stderr=subprocess.DEVNULL,
            check=False,
        )
    with open(f"{folder}/postinst", encoding="ascii") as file:
        assert file.read() == "own\n", "another process has changed the file"
        assert os.fstat(file.fileno()).st_uid not in [account.pw_uid for account in pwd.getpwall()]


def main():
    failed = 0
    for test in (
        stranger_has_no_account_no_group_and_no_capability,
        child_has_neither_the_terminal_nor_other_files_of_the_caller,
        programs_of_a_child_get_only_the_variables_that_they_need,
        child_that_hangs_or_dies_is_a_failure,
        path_belongs_to_whoever_can_change_a_part_of_it,
        file_is_read_with_the_rights_of_the_user,
        only_the_build_of_the_packages_can_change_its_files,
        other_user_gets_no_secret_variable_and_no_private_directory,
    ):
        name = f"privileges: {test.__name__.replace('_', ' ')}"
        if os.geteuid():
            print(f"skip - {name} # needs root")
            continue
        with tempfile.TemporaryDirectory(dir="/tmp") as folder:
            try:
                test(folder)
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# {error}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
