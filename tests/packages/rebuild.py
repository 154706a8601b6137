#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Make Debian packages that are like given ones, but of another build of QEMU and of a higher version.

usage: rebuild.py STAMP SUFFIX TARGET-FOLDER PACKAGE.deb...

QEMU knows its modules by a symbol qemu_stamp_STAMP, which is new with each update. Here it gets another name
with the same hash, so that the tables in which the dynamic linker looks for it stay right. The new stamp
follows from the old one: QEMU's packages and ours that are rebuilt from the same stamp fit each other. SUFFIX
is put behind versions. Prints the new stamp.
"""

import hashlib
import itertools
import os
import re
import subprocess
import sys
import tempfile

DIGITS = "0123456789abcdef"


def gnu_hash(text, start=0):
    """The hash of a symbol's name in .gnu.hash, as far as these characters go."""
    value = start
    for char in text:
        value = (value * 33 + ord(char)) & 0xFFFFFFFF
    return value


def other_stamp(stamp):
    """The first other one whose last ten digits have the same hash: five of them are looked up in a table of
    the other five."""
    wanted = gnu_hash(stamp[-10:])
    ends = {}
    for digits in itertools.product(DIGITS, repeat=5):
        ends.setdefault(gnu_hash(digits), "".join(digits))
    for digits in itertools.product(DIGITS, repeat=5):
        end = ends.get((wanted - gnu_hash(digits) * 33**5) & 0xFFFFFFFF)
        if end and "".join(digits) + end != stamp[-10:]:
            return stamp[:-10] + "".join(digits) + end
    sys.exit("there is no other stamp with this hash")


def rebuild(package, target, old, new, suffix):
    with tempfile.TemporaryDirectory(dir=target) as folder:
        subprocess.run(["dpkg-deb", "-R", package, folder], check=True)
        control = os.path.join(folder, "DEBIAN", "control")
        with open(control, encoding="utf-8") as stream:
            text = stream.read()
        version = re.search(r"^Version: (.*)$", text, re.M)[1]
        # Our modules name the version in a note, which has to keep its length.
        note = f'"type":"deb","name":"qemu-block-rs","version":"{version}"'
        new_note = f'"name":"qemu-block-rs","version":"{version}{suffix}"'.ljust(len(note))
        for path, _, names in os.walk(folder, topdown=False):
            for name in names:
                file = os.path.join(path, name)
                if os.path.islink(file):
                    continue
                with open(file, "rb") as stream:
                    data = stream.read()
                changed = data.replace(old.encode(), new.encode()).replace(note.encode(), new_note.encode())
                if changed != data:
                    with open(file, "wb") as stream:
                        stream.write(changed)
            if old in os.path.basename(path):
                os.rename(path, path.replace(old, new))
        with open(control, "w", encoding="utf-8") as stream:
            # Its own version also stands in its dependencies.
            stream.write(text.replace(version, version + suffix))
        with open(os.path.join(folder, "DEBIAN", "md5sums"), "w", encoding="utf-8") as sums:
            for path, _, names in os.walk(folder):
                for name in sorted(names):
                    file = os.path.join(path, name)
                    if not os.path.islink(file) and not path.startswith(os.path.join(folder, "DEBIAN")):
                        with open(file, "rb") as stream:
                            sums.write(
                                f"{hashlib.md5(stream.read()).hexdigest()}  {os.path.relpath(file, folder)}\n"
                            )
        subprocess.run(
            ["dpkg-deb", "-Znone", "--root-owner-group", "-b", folder, target],
            check=True,
            stdout=subprocess.DEVNULL,
        )


def main():
    old, suffix, target, *packages = sys.argv[1:]
    new = other_stamp(old)
    os.makedirs(target, exist_ok=True)
    for package in packages:
        rebuild(package, target, old, new, suffix)
    print(new)


if __name__ == "__main__":
    main()
