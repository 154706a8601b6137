#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Print debian/copyright for an unpacked source package: this project, and what each crate says of itself.

usage: copyright.py FOLDER
       copyright.py --modules COPYRIGHT     for the modules' source package, given that of the library
"""

import glob
import os
import re
import sys
import tomllib

HEAD = """Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/
Upstream-Name: qemu-block-rs
Comment: The modules and the archive have the crates that Cargo.toml lists as dependencies in them. The other
 crates serve to build and to test. The modules are made with headers of QEMU (2003-2026 Fabrice Bellard and
 the QEMU developers) that may be used under GPL-2+.

Files: *
Copyright: 2026 The qemu-block-rs authors
License: GPL-2+
"""
TAIL = """
License: GPL-2+
 This program is free software: you can redistribute it and/or modify it under the terms of the GNU General
 Public License as published by the Free Software Foundation, either version 2 of the License, or (at your
 option) any later version. On Debian systems its text is in /usr/share/common-licenses/GPL-2.
"""


def text_field(text):
    """A text as the continuation lines of a field."""
    return "\n".join(" " + (line.rstrip() or ".") for line in text.strip().splitlines())


def holders(crate, package):
    """Who a crate says has the rights in it."""
    found = []
    for name in sorted(glob.glob(os.path.join(crate, "*"))):
        if re.match(
            r"(LICEN[CS]E|COPYING|COPYRIGHT|UNLICENSE)", os.path.basename(name), re.I
        ) and os.path.isfile(name):
            with open(name, encoding="utf-8", errors="replace") as file:
                found += re.findall(
                    r"^\s*(?i:copyright)\s+(?:(?i:\(c\)|©)\s*)?([\dA-Z].*\S)", file.read(), re.M
                )
    found = [
        line
        for line in dict.fromkeys(found)
        if "[yyyy]" not in line and "owner" not in line and not line.isupper()
    ]
    return found or package.get("authors") or [f"The {package['name']} developers"]


def licence_text(crate, expression):
    """The text of the licence under which we use it: MIT where it can be chosen."""
    names = sorted(glob.glob(os.path.join(crate, "*")), key=lambda name: ("MIT" not in name.upper(), name))
    for name in names:
        if re.match(r"(LICEN[CS]E|COPYING|UNLICENSE)", os.path.basename(name), re.I) and os.path.isfile(name):
            with open(name, encoding="utf-8", errors="replace") as file:
                text = file.read()
            if "Apache License" not in text[:400]:
                return text
    return (
        f"{expression}, as its Cargo.toml says. The Apache licence is in "
        "/usr/share/common-licenses/Apache-2.0."
    )


def of_modules(library):
    """The crates are in the modules, but not among the files of their source. So their paragraphs become a
    comment."""
    with open(library, encoding="utf-8") as file:
        crates = file.read().removeprefix(HEAD).removesuffix(TAIL)
    return f"""{HEAD}Comment: The modules also have these crates of qemu-block-rs in them.
{text_field(crates)}

Files: qemu.tar.gz
Copyright: 2003-2026 Fabrice Bellard and the QEMU developers
License: GPL-2
 QEMU as a whole is under version 2 of the GNU General Public License: /usr/share/common-licenses/GPL-2.
 The file debian/copyright in the tarball has the details.

Files: gluster.tar.gz
Copyright: 2007-2023 Red Hat, Inc. and the Gluster developers
License: GPL-2
 Gluster offers these files under the GNU Lesser General Public License, version 3 or later, or under
 version 2 of the GNU General Public License: /usr/share/common-licenses/GPL-2.
{TAIL}"""


def main():
    if sys.argv[1] == "--modules":
        print(of_modules(sys.argv[2]), end="")
        return
    folder = sys.argv[1]
    print(HEAD, end="")
    for crate in sorted(glob.glob(os.path.join(folder, "vendor", "*"))):
        with open(os.path.join(crate, "Cargo.toml"), "rb") as file:
            package = tomllib.load(file)["package"]
        expression = (
            package.get("license", "see its files")
            .replace("/", " or ")
            .replace(" OR ", " or ")
            .replace(" AND ", " and ")
            .replace(" WITH ", " with ")
            .replace("-exception", " exception")
        )
        print(f"\nFiles: {os.path.relpath(crate, folder)}/*")
        print("Copyright: " + "\n  ".join(holders(crate, package)))
        print(f"License: {re.sub(r'[()]', '', expression)}")
        print(text_field(licence_text(crate, expression)))
    print(TAIL, end="")


if __name__ == "__main__":
    main()
