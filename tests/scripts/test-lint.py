#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""scripts/test/new_files.py: which files get the full checks, in a source without git."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

SCRIPT = "scripts/test/new_files.py"
# Each file's content, and the language for which it is listed.
FILES = {
    "scripts/test/older-files.txt": ("old.py\nscripts/old.sh\nremoved.py\n", None),
    "old.py": ("", None),
    "scripts/old.sh": ("", None),
    "moved/old.py": ("", "python"),
    "a name.py": ("", "python"),
    "tools/command": ("#!/usr/bin/python3 -B\n", "python"),
    "scripts/build/new.sh": ("", "shell"),
    "packaging/debian/new.postinst": ("#!/bin/sh\n", "shell"),
    ".ci/new": ("#!/usr/bin/env bash\n", "shell"),
    "scripts/sourced": ("# shellcheck shell=bash\n", "shell"),
    "packaging/rules": ("#!/usr/bin/make -f\n", None),
    "out/.qbr-build": ("", None),
    "out/src/qemu.py": ("", None),
    "target/CACHEDIR.TAG": ("", None),
    "target/debug/generated.sh": ("", None),
}


def main():
    failed = 0
    with tempfile.TemporaryDirectory() as directory:
        top = Path(directory)
        for name, (text, _) in FILES.items():
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            (top / name).write_text(text)
        shutil.copy(Path(__file__).resolve().parents[2] / SCRIPT, top / SCRIPT)
        for language, more in (("python", {SCRIPT}), ("shell", set())):
            found = subprocess.check_output([sys.executable, top / SCRIPT, language], text=True).splitlines()
            is_right = set(found) == {name for name, (_, kind) in FILES.items() if kind == language} | more
            failed += not is_right
            name = f"lint: the new files in {language} are found"
            print(f"ok - {name}" if is_right else f"not ok - {name}\n# {found}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
