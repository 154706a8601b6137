#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""make demo builds only the library, and make check compiles none of that again.

A crate that is only for tests can change the features or the profile of a crate that the library has too.
"""

import json
import os
import subprocess
import sys

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
NAME = "cargo test reuses all of cargo build"


def units(*command):
    """What cargo would compile."""
    graph = subprocess.check_output(
        ["cargo", *command, "--locked", "--unit-graph", "-Zunstable-options"],
        cwd=TOP,
        env={**os.environ, "RUSTC_BOOTSTRAP": "1"},
    )
    return {
        str((unit["pkg_id"], unit["target"]["kind"], unit["features"], unit["profile"] | {"name": ""}))
        for unit in json.loads(graph)["units"]
    }


def main():
    again = sorted(units("build", "--lib") - units("test"))
    print("\n# ".join([f"{'not ok' if again else 'ok'} - {NAME}", *again]))
    return 1 if again else 0


if __name__ == "__main__":
    sys.exit(main())
