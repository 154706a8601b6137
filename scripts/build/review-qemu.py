#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Check what the adapters assume of a QEMU source, and no compiler checks.

usage: review-qemu.py --check SOURCE DRIVER...  fail if QEMU's private code is not as these drivers assume
       review-qemu.py SOURCE            for a source package of Debian: one line for each finding, or nothing
       review-qemu.py --accept SOURCE   record this source in review-qemu.json, after reading its changes and
                                        running its cell

integrate.py and meson.build run the first form. It checks:
- the functions of block/io.c that make overlapping requests wait. qbr_host_co_serialise() depends on their
  rules, and qbr_host_co_wait_serialising() takes part in them. Together they have to be those of one tested
  version, of which a stable release may have taken them over. With QBR_UNTESTED_QEMU=1 a change is only a
  warning;
- the first field of the NBD driver's state, which QBR_NBD_CHANNEL() reads.

qemu-block-rs-auto runs the second form, and builds no modules for a source with findings. It also checks:
- the minor version. It was tested, or is one of BETWEEN;
- the options and macros of Debian's build. The stamp doesn't cover them, and some move the members of QEMU's
  structures.
"""

import hashlib
import json
import os
import re
import sys

RECORD = os.path.splitext(os.path.abspath(__file__))[0] + ".json"
# Versions that lie between two tested ones, each with the one before it.
BETWEEN = {"11.0": "10.2"}
FUNCTIONS = (
    "tracked_request_begin",
    "tracked_request_end",
    "tracked_request_overlaps",
    "tracked_request_set_serialising",
    "bdrv_find_conflicting_request",
    "bdrv_wait_serialising_requests_locked",
    "bdrv_make_request_serialising",
)


def read(*names):
    with open(os.path.join(*names), encoding="utf-8", errors="replace") as file:
        return file.read()


def code(source, name):
    """A file in block/, without comments."""
    return re.sub(r"/\*.*?\*/", "", read(source, "block", name), flags=re.DOTALL)


def checksums(source):
    """Function -> checksum of its parameters and body, without comments and white space; None if there is no
    such function."""
    text = code(source, "io.c")
    found = {name: re.search(rf"\b{name}\([^;{{]*\)\n\{{\n.*?\n\}}\n", text, re.DOTALL) for name in FUNCTIONS}
    return {
        name: match and hashlib.sha256("".join(match[0].split()).encode()).hexdigest()[:16]
        for name, match in found.items()
    }


def build_options(source):
    text = read(source, "debian", "rules") + read(source, "debian", "control")
    return set(re.findall(r"(?<![\w-])(?:--(?:enable|disable|with|without)-[\w-]+|-[DU][A-Za-z_]\w+)", text))


def minor_version(source):
    return ".".join(read(source, "VERSION").strip().split(".")[:2])


def changed_serialising(source, known):
    """The finding, if there is one."""
    functions = checksums(source)
    changed = min(
        (
            [name for name in FUNCTIONS if functions[name] != tested.get(name)]
            for tested in known["functions"].values()
        ),
        key=len,
    )
    return changed and (
        f"block/io.c has changed in {', '.join(changed)}, so overlapping requests of quorum and rbd "
        "could deadlock, or return wrong data"
    )


def changed_nbd_state(source):
    """The finding, if there is one."""
    is_first = re.search(r"struct BDRVNBDState \{\s*QIOChannel \*ioc;", code(source, "nbd.c"))
    return not is_first and (
        "BDRVNBDState in block/nbd.c doesn't begin with 'QIOChannel *ioc', so quorum would crash "
        "with members on NBD servers"
    )


def check(source, drivers, known):
    if "quorum" in drivers and (finding := changed_nbd_state(source)):
        sys.exit(
            f"{finding}. Build without the driver quorum, or change QBR_NBD_CHANNEL in adapter/qbr-compat.h "
            "and this check"
        )
    if {"quorum", "rbd"} & set(drivers) and (finding := changed_serialising(source, known)):
        if not os.environ.get("QBR_UNTESTED_QEMU"):
            sys.exit(
                f"{finding}. To try it anyway, set QBR_UNTESTED_QEMU=1, and run 'make check QEMU=FOLDER'"
            )
        print(f"warning: {finding}", file=sys.stderr)


def findings(source, known):
    version = minor_version(source)
    if version not in known["functions"] and BETWEEN.get(version) not in known["functions"]:
        yield f"QEMU {version} was not tested"
        return
    yield from filter(None, (changed_serialising(source, known), changed_nbd_state(source)))
    if unknown := build_options(source).difference(known["options"]):
        yield f"Debian builds it with options that were not tested: {' '.join(sorted(unknown))}"


def accept(source, known):
    known["functions"][minor_version(source)] = checksums(source)
    if os.path.isdir(os.path.join(source, "debian")):
        known["options"] = sorted(build_options(source).union(known["options"]))
    with open(RECORD, "w", encoding="utf-8") as file:
        file.write(json.dumps(known, indent=1, sort_keys=True) + "\n")


def main(arguments):
    known = json.loads(read(RECORD))
    if len(arguments) == 2 and arguments[0] == "--accept":
        accept(arguments[1], known)
    elif len(arguments) > 2 and arguments[0] == "--check":
        check(arguments[1], arguments[2:], known)
    elif len(arguments) == 1:
        for finding in findings(arguments[0], known):
            print(finding)
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main(sys.argv[1:])
