#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""meson names the header that its tests lack. tests/abi/example.py has the tests of meson's builds."""

import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

TOP = pathlib.Path(__file__).resolve().parents[2]
NAME = "meson: setup and test name a missing xxhash.h"


def meson(directory, *words):
    """The exit status, and whether the package is named."""
    variables = os.environ | {"CPATH": str(directory)}
    done = subprocess.run(
        ["meson", *words], cwd=directory, env=variables, capture_output=True, text=True, check=False
    )
    return done.returncode, "libxxhash-dev" in done.stdout + done.stderr


def main():
    if not shutil.which("meson"):
        print(f"skip - {NAME} # meson is not installed")
        return 0
    with tempfile.TemporaryDirectory() as name:
        directory = pathlib.Path(name)
        (directory / "empty.a").write_text("!<arch>\n")
        setup = (TOP, f"-Darchive={directory}/empty.a")
        found = [meson(directory, "setup", "with", *setup)]
        (directory / "xxhash.h").write_text("#error missing\n")
        found.append(meson(directory, "setup", "without", *setup))
        found.append(meson(directory, "test", "-C", "without", "--no-rebuild", "-v", "abi-rbd"))
    is_right = found == [(0, False), (0, True), (1, True)]
    print(f"ok - {NAME}" if is_right else f"not ok - {NAME}\n# {found}")
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main())
