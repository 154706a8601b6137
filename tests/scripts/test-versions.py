#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The list of QEMU's versions: it stops a build for a new minor version, and for no stable release."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]


def common(folder, version, command):
    """Runs a function of qemu-common.sh for a source of that version."""
    Path(folder, "VERSION").write_text(f"{version}\n")
    script = f"source {TOP}/scripts/lib.sh; source {TOP}/scripts/build/qemu-common.sh; {command}"
    return subprocess.run(
        ["bash", "-c", script], env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, check=False
    )


def untested_version_is_not_configured(folder):
    done = common(folder, "99.0.0", f"qemu_configure {folder} {folder}/b")
    assert done.returncode == 77 and "QBR_UNTESTED_QEMU=1" in done.stderr, done.stderr


def compiler_says(folder, major, minor, *flags):
    words = [
        "gcc",
        "-M",
        "-MG",
        f"-DQEMU_VERSION_MAJOR={major}",
        f"-DQEMU_VERSION_MINOR={minor}",
        *flags,
        f"{TOP}/adapter/qbr-compat.h",
    ]
    return subprocess.run(words, cwd=folder, capture_output=True, text=True, check=False).stderr


def untested_version_is_not_compiled_unless_asked_for(folder):
    assert "To try it anyway" in compiler_says(folder, 99, 0)
    assert compiler_says(folder, 99, 0, "-DQBR_UNTESTED_QEMU") == ""


def each_release_of_a_supported_version_is_configured_and_compiled(folder):
    for major, minor in ((7, 2), (10, 0), (10, 1), (11, 0), (11, 1), (11, 2)):
        for release in (0, 99):
            version = f"{major}.{minor}.{release}"
            assert common(folder, version, f"qemu_is_tested {folder}").returncode == 0, version
        assert compiler_says(folder, major, minor) == "", (major, minor)


TESTS = [
    untested_version_is_not_configured,
    untested_version_is_not_compiled_unless_asked_for,
    each_release_of_a_supported_version_is_configured_and_compiled,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"versions: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(folder)
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# " + str(error).replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
