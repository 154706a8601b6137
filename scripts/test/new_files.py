#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Print the Python files or the shell scripts that get the full checks: those that older-files.txt doesn't
list. It needs no git, so a released archive is checked like a clone."""

import argparse
import os
import re
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent
# Each language's suffixes, and the first line of a file without a suffix.
LANGUAGES = {
    "python": ((".py",), rb"#!.*\bpython"),
    "shell": ((".sh", ".bash"), rb"#!.*\b(ba|da)?sh\b|# shellcheck shell="),
}
# A directory with one of these files has the output of our scripts, cargo, meson or venv; or a fetched crate.
FOREIGN = {".qbr-build", "CACHEDIR.TAG", "build.ninja", "pyvenv.cfg", ".cargo-checksum.json"}


def sources(top: Path) -> Iterator[Path]:
    for directory, below, names in os.walk(top):
        if FOREIGN.intersection(names) and directory != str(top):
            below.clear()
            continue
        below[:] = set(below) - {".git", "corpus"}
        yield from (path for name in names if (path := Path(directory, name)).is_file())


def is_written_in(language: str, path: Path) -> bool:
    suffixes, first_line = LANGUAGES[language]
    with path.open("rb") as file:
        return path.suffix in suffixes or bool(re.match(first_line, file.readline(200)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("language", choices=LANGUAGES)
    language, top = parser.parse_args().language, HERE.parents[1]
    older = {top / name for name in (HERE / "older-files.txt").read_text(encoding="utf-8").splitlines()}
    for path in sorted(set(sources(top)) - older):
        if is_written_in(language, path):
            print(path.relative_to(top))


if __name__ == "__main__":
    main()
