#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""scripts/build/qemu-source.sh where Debian's archive doesn't have what is asked for. An apt of our own stands in its place."""

import os
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
APT = """#!/bin/sh
case "$*" in
*indextargets*) echo "http://mirror.example/debian/ bookworm" ;;
*showsrc*) printf 'Version: 1:10.0.13+ds-1\\nVersion: 1:11.0.1+ds-1\\n' ;;
esac
"""


def version_that_debian_has_left_behind_is_skipped(scratch):
    """Debian's sid goes on to the next QEMU one day."""
    for name in ("apt-get", "apt-cache"):
        path = os.path.join(scratch, name)
        with open(path, "w", encoding="utf-8") as file:
            file.write(APT)
        os.chmod(path, 0o755)
    env = {**os.environ, "PATH": f"{scratch}:{os.environ['PATH']}", "QBR_BUILD": f"{scratch}/build", "QBR_SRC": f"{scratch}/src",
           "QBR_NO_INSTALL": "1"}
    done = subprocess.run([f"{TOP}/scripts/build/qemu-source.sh", "10.2"], env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 77, f"exit status {done.returncode}: {done.stderr}"
    assert "has a source package of QEMU 10.2; there are: 1:10.0.13+ds-1 1:11.0.1+ds-1" in done.stderr, done.stderr


def main():
    name = "qemu-source version that debian has left behind is skipped"
    with tempfile.TemporaryDirectory() as scratch:
        try:
            version_that_debian_has_left_behind_is_skipped(scratch)
        except AssertionError as error:
            print(f"not ok - {name}\n# " + str(error).replace("\n", "\n# "))
            sys.exit(1)
    print(f"ok - {name}")


if __name__ == "__main__":
    main()
