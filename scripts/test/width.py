#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Check that no line of Rust, C, Python or shell is too long. Tables, URLs and generated files are exempt."""

import os
import pathlib
import re
import sys

TOP = pathlib.Path(__file__).resolve().parents[2]
WIDTH = 110
DIRECTORIES = ".ci adapter benches examples fuzz packaging scripts src tests tools".split()
GENERATED = ("tools/qemu_block_rs/monitor/layout.py", "tests/abi/stats-layout.h")
# A row of a table in a comment, or a URL.
EXEMPT = re.compile(r"^\W*\| .* \|$|https?://\S{30}")


def sources():
    paths = list(TOP.glob("*.rs"))
    for top in DIRECTORIES:
        for directory, below, names in os.walk(TOP / top):
            below[:] = sorted(set(below) - {"target", "corpus"})
            paths += [pathlib.Path(directory, name) for name in sorted(names)]
    for path in paths:
        is_source = path.suffix in (".rs", ".c", ".cc", ".h", ".py", ".sh", ".bash")
        if is_source or re.match(rb"#!.*(sh|python3)\b", path.read_bytes()):
            if str(path.relative_to(TOP)) not in GENERATED:
                yield path


def long_lines(path):
    lines = enumerate(path.read_text(encoding="utf-8").split("\n"), 1)
    return [number for number, line in lines if len(line) > WIDTH and not EXEMPT.search(line)]


def main():
    found = [f"# {path.relative_to(TOP)}:{number}" for path in sources() for number in long_lines(path)]
    print(f"{'not ok' if found else 'ok'} - no line has more than {WIDTH} characters", *found, sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
