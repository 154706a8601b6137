#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""No crate that a lock file of `make check-all` names asks for a newer Rust than this project does, which is
that of Debian.

A machine with a newer Rust builds such a crate without a word.
"""

import json
import os
import subprocess
import sys

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
# The packages that `make check-all` builds.
MANIFESTS = ("Cargo.toml", "fuzz/Cargo.toml", "tests/loom/Cargo.toml", "tests/search/Cargo.toml")
NAME = "every locked crate builds with the oldest Rust that is promised"


def number(version):
    """1.96 and 1.96.0 are the same."""
    parts = [int(part) for part in version.split(".")]
    return parts + [0] * (3 - len(parts))


def failed(reasons):
    print("\n# ".join([f"not ok - {NAME}", *reasons]))
    return 1


def main():
    packages = []
    for manifest in MANIFESTS:
        command = [
            "cargo",
            "metadata",
            "--locked",
            "--format-version",
            "1",
            "--manifest-path",
            os.path.join(TOP, manifest),
        ]
        run = subprocess.run(command, text=True, capture_output=True, check=False)
        if run.returncode:
            return failed(run.stderr.strip().splitlines())
        packages += json.loads(run.stdout)["packages"]
    ours = next(package["rust_version"] for package in packages if package["name"] == "qemu-block-rs")
    newer = [
        f"{package['name']} {package['version']} asks for Rust {package['rust_version']}, and not {ours}"
        for package in packages
        if number(package["rust_version"] or "1.0") > number(ours)
    ]
    if newer:
        return failed(newer)
    print(f"ok - {NAME}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
