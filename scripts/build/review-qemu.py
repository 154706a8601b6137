#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Print how a source package of Debian's QEMU differs from the tested ones, in what the adapters rely on and no compiler checks.

usage: review-qemu.py SOURCE            one line for each finding, and nothing if there is none
       review-qemu.py --accept SOURCE   record this source in review-qemu.json, after reading its changes and running its cell

qemu-block-rs-auto builds no modules for a source with findings. Looked at are:
- the minor version. It was tested, or is one of BETWEEN;
- the functions of block/io.c that make overlapping requests wait. qbr_host_co_serialise() depends on their rules, and
  qbr_host_co_wait_serialising() takes part in them. Together they have to be those of one tested version, of which a stable
  release may have taken them over;
- the options and macros of Debian's build. The stamp doesn't cover them, and some move the members of QEMU's structures.
"""

import hashlib
import json
import os
import re
import sys

RECORD = os.path.splitext(os.path.abspath(__file__))[0] + ".json"
# Versions that lie between two tested ones, each with the one before it.
BETWEEN = {"10.1": "10.0", "11.0": "10.2"}
FUNCTIONS = ("tracked_request_begin", "tracked_request_end", "tracked_request_overlaps", "tracked_request_set_serialising",
             "bdrv_find_conflicting_request", "bdrv_wait_serialising_requests_locked", "bdrv_make_request_serialising")


def read(*names):
    with open(os.path.join(*names), encoding="utf-8", errors="replace") as file:
        return file.read()


def checksums(source):
    """Function -> checksum of its parameters and body, without comments and white space; None if there is no such function."""
    text = re.sub(r"/\*.*?\*/", "", read(source, "block", "io.c"), flags=re.DOTALL)
    found = {name: re.search(rf"\b{name}\([^;{{]*\)\n\{{\n.*?\n\}}\n", text, re.DOTALL) for name in FUNCTIONS}
    return {name: match and hashlib.sha256("".join(match[0].split()).encode()).hexdigest()[:16] for name, match in found.items()}


def build_options(source):
    text = read(source, "debian", "rules") + read(source, "debian", "control")
    return set(re.findall(r"(?<![\w-])(?:--(?:enable|disable|with|without)-[\w-]+|-[DU][A-Za-z_]\w+)", text))


def minor_version(source):
    return ".".join(read(source, "VERSION").strip().split(".")[:2])


def findings(source, known):
    version, functions = minor_version(source), checksums(source)
    tested = known["functions"].get(version) or known["functions"].get(BETWEEN.get(version))
    if tested is None:
        yield f"QEMU {version} was not tested"
        return
    if functions not in known["functions"].values():
        changed = [name for name in FUNCTIONS if functions[name] != tested.get(name)]
        yield f"block/io.c has changed in {', '.join(changed)}"
    if unknown := build_options(source).difference(known["options"]):
        yield f"Debian builds it with options that were not tested: {' '.join(sorted(unknown))}"


def accept(source, known):
    known["functions"][minor_version(source)] = checksums(source)
    known["options"] = sorted(build_options(source).union(known["options"]))
    with open(RECORD, "w", encoding="utf-8") as file:
        file.write(json.dumps(known, indent=1, sort_keys=True) + "\n")


def main(arguments):
    known = json.loads(read(RECORD))
    if len(arguments) == 2 and arguments[0] == "--accept":
        accept(arguments[1], known)
    elif len(arguments) == 1:
        for finding in findings(arguments[0], known):
            print(finding)
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main(sys.argv[1:])
