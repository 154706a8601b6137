#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""scripts/release.sh and scripts/build/version.sh, in a small repository whose make check-all has two small
steps."""

import glob
import os
import re
import shutil
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
COPIED = (
    "scripts/lib.sh",
    "scripts/release.sh",
    "scripts/build/version.sh",
    "Cargo.toml",
    "Cargo.lock",
    "fuzz/Cargo.lock",
    "meson.build",
    "src/abi.rs",
    "adapter/qbr-host.h",
    "tests/abi/symbols.txt",
    ".gitignore",
    "scripts/test/runner.py",
    "scripts/test/inputs.py",
    "scripts/test/steps.py",
)
CHECK_ALL = f"#!/bin/sh\nexec {sys.executable} scripts/test/runner.py check-all trixie\n"
STEPS = """
def steps(*_):
    return [Step("first", ALL, 1, "echo 'ok - a'; echo 'skip - b # why'"),
            Step("lintian", ALL, 1, 'echo "${SECOND:-ok} - c"; eval "$THEN"')]
"""
DRIVER_STEPS = """
def steps(*_):
    return [Step(f"{driver}-core@debian13", ALL, 1, "echo 'ok - a'") for driver in DRIVERS]
"""
NEW = "99.0.0"


class Project:
    """A release, and one commit behind it."""

    def __init__(self, folder):
        self.folder = folder
        for name in COPIED:
            os.makedirs(os.path.dirname(f"{folder}/{name}"), exist_ok=True)
            shutil.copy(f"{TOP}/{name}", f"{folder}/{name}")
        self.append("scripts/check-all.sh", CHECK_ALL)
        self.append("scripts/test/steps.py", STEPS)
        os.chmod(f"{folder}/scripts/check-all.sh", 0o755)
        self.append("CHANGELOG.md", "## [Unreleased]\n")
        self.old = self.version()
        self.git("init", "--quiet")
        self.commit(f"release: {self.old}")
        self.append("CHANGELOG.md", "\n- A mend.\n")
        self.commit("driver: mend")

    def run(self, *words, **variables):
        kept = {name: value for name, value in os.environ.items() if name in ("PATH", "HOME")}
        author = {
            f"GIT_{who}_{what}": "a@example.org"
            for who in ("AUTHOR", "COMMITTER")
            for what in ("NAME", "EMAIL")
        }
        return subprocess.run(
            words, cwd=self.folder, env=kept | author | variables, capture_output=True, text=True, check=False
        )

    def git(self, *words):
        done = self.run("git", *words)
        assert done.returncode == 0, done
        return done.stdout.strip()

    def append(self, name, text):
        with open(f"{self.folder}/{name}", "a", encoding="utf-8") as file:
            file.write(text)

    def commit(self, subject):
        self.git("add", "--all")
        self.git("commit", "--quiet", "--allow-empty", "-m", subject)

    def version(self):
        return self.run("scripts/build/version.sh").stdout.strip()

    def release(self, version=NEW, **variables):
        return self.run("scripts/release.sh", VERSION=version, **variables)

    def check_refuses(self, reason, **variables):
        head = self.git("rev-parse", "HEAD")
        done = self.release(**variables)
        assert done.returncode and reason in done.stderr and self.git("rev-parse", "HEAD") == head, done


def is_below(first, second):
    return (
        subprocess.run(
            ["dpkg", "--compare-versions", f"{first}-1", "lt", f"{second}-1"], check=False
        ).returncode
        == 0
    )


def release_has_its_version_without_a_tag_and_other_commits_sort_around_it(project):
    before = project.version()
    done = project.release()
    assert done.returncode == 0 and project.version() == NEW, done
    assert "2 passed, 1 skipped, in 0 minutes" in project.git("log", "-1")
    assert project.git("show", "--name-only", "--format=").split() == [
        "CHANGELOG.md",
        "Cargo.lock",
        "Cargo.toml",
        "fuzz/Cargo.lock",
        "meson.build",
    ]
    project.commit("docs: later")
    assert is_below(project.old, before) and is_below(before, NEW) and is_below(NEW, project.version()), (
        before,
        project.version(),
    )


def changed_checkout_of_a_release_is_not_that_release(project):
    project.release()
    project.append("src/abi.rs", "\n")
    assert is_below(NEW, project.version()), project.version()


def failed_or_skipped_step_prevents_the_release(project):
    project.check_refuses("", SECOND="not ok")
    project.check_refuses("lintian: skipped", SECOND="skip")


def commit_names_a_step_that_was_repeated_unchanged(project):
    project.check_refuses("", SECOND="not ok")
    project.run("scripts/check-all.sh", THEN="false")
    assert project.release().returncode == 0
    assert "repeated unchanged: lintian (2 failed runs)" in project.git("log", "-1"), project.git("log", "-1")


def commit_names_a_failure_before_an_interruption(project):
    runner = "$(cut -d ' ' -f 4 /proc/$PPID/stat)"
    project.check_refuses("interrupted", SECOND="not ok", THEN=f"kill {runner}; exec tail -f /dev/null")
    assert project.release().returncode == 0
    message = project.git("log", "-1", "--format=%B")
    assert "repeated unchanged: lintian (1 failed run)\n  failed: c\n" in message, message


def commit_tells_a_fixed_step_from_a_repeated_one(project):
    project.check_refuses("", SECOND="not ok")
    project.append("src/abi.rs", "\n")
    project.commit("driver: fix")
    assert project.release().returncode == 0
    message = project.git("log", "-1")
    assert "repeated after a change: lintian" in message and "unchanged" not in message, message


def commit_names_skipped_and_unstable_tests(project):
    assert project.release(THEN="echo 'ok - d (0.1 s, at the second try)'").returncode == 0
    message = project.git("log", "-1")
    assert "skipped everywhere: b\n" in message and "unstable: d (0.1 s)" in message, message


def logs_of_failed_steps_stay_with_their_release(project):
    project.check_refuses("", SECOND="not ok")
    assert project.release().returncode == 0
    (path,) = glob.glob(f"{project.folder}/build/log/check-all-failed-{NEW}/lintian.*.log")
    with open(path, encoding="utf-8") as file:
        assert file.read() == "not ok - c\n"
    assert "lintian" not in project.run("scripts/check-all.sh", STEPS="list-doubts").stdout


def second_run_repeats_only_the_steps_that_a_change_affects(project):
    project.run("scripts/check-all.sh")
    project.append("CHANGELOG.md", "- More.\n")
    project.commit("docs: more")
    done = project.release()
    assert done.returncode == 0 and "lintian ..." in done.stderr and "first ..." not in done.stderr, done


def changed_tests_of_one_driver_do_not_repeat_those_of_another(project):
    project.append("scripts/test/steps.py", DRIVER_STEPS)
    project.run("scripts/check-all.sh")
    os.makedirs(f"{project.folder}/tests/qemu/rbd")
    project.append("tests/qemu/rbd/test_io.py", "\n")
    assert project.run("scripts/check-all.sh", STEPS="list-unproven").stdout.split() == ["rbd-core@debian13"]


def tests_of_one_driver_import_none_of_another(_):
    """inputs.py relies on it."""
    for path in glob.glob("tests/**/*.py", root_dir=TOP, recursive=True):
        with open(f"{TOP}/{path}", encoding="utf-8") as file:
            assert not re.search(r"^ *(from|import) \S*\w\.test_", file.read(), re.M), path


def results_of_a_run_with_sudo_count(project):
    """need_root hands on all variables of lib.sh."""
    project.run("bash", "-ac", "source scripts/lib.sh; scripts/check-all.sh")
    done = project.release()
    assert done.returncode == 0 and "first ..." not in done.stderr, done


def long_changelog_is_accepted(project):
    project.append("CHANGELOG.md", "- More than a pipe holds.\n" * 10000)
    project.commit("docs: more")
    done = project.release()
    assert done.returncode == 0, done


def results_of_other_files_do_not_count(project):
    project.run("scripts/check-all.sh")
    project.append("src/abi.rs", "compile_error!();\n")
    project.commit("driver: break")
    project.check_refuses("lintian: FAILED", SECOND="not ok")


def change_during_the_run_prevents_the_release(project):
    project.check_refuses("have not passed", THEN="echo >> src/abi.rs")


def version_has_to_be_higher(project):
    project.check_refuses("is not above", version=project.old)


def changed_host_services_need_a_higher_number(project):
    project.append("adapter/qbr-host.h", "void qbr_host_new(void);\n")
    project.commit("adapter: add a service")
    project.check_refuses("raise QBR_HOST_VERSION")


def removed_export_needs_a_higher_number(project):
    project.run("sed", "-i", "$d", "tests/abi/symbols.txt")
    project.commit("ffi: remove an export")
    project.check_refuses("raise QBR_ABI_VERSION")


TESTS = [
    release_has_its_version_without_a_tag_and_other_commits_sort_around_it,
    changed_checkout_of_a_release_is_not_that_release,
    failed_or_skipped_step_prevents_the_release,
    commit_names_a_step_that_was_repeated_unchanged,
    commit_names_a_failure_before_an_interruption,
    commit_tells_a_fixed_step_from_a_repeated_one,
    commit_names_skipped_and_unstable_tests,
    logs_of_failed_steps_stay_with_their_release,
    version_has_to_be_higher,
    changed_host_services_need_a_higher_number,
    removed_export_needs_a_higher_number,
    second_run_repeats_only_the_steps_that_a_change_affects,
    changed_tests_of_one_driver_do_not_repeat_those_of_another,
    tests_of_one_driver_import_none_of_another,
    results_of_a_run_with_sudo_count,
    long_changelog_is_accepted,
    results_of_other_files_do_not_count,
    change_during_the_run_prevents_the_release,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"release: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(Project(folder))
                print(f"ok - {name}", flush=True)
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# {error}", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
