# SPDX-License-Identifier: GPL-2.0-or-later
"""Gluster's packages with the fix of packaging/gluster. Run scripts/gluster-deb.sh first."""

import os
import subprocess
from pathlib import Path

from lib.cell import TOP, fixed_gluster
from lib.harness import NO_CELL, cases, check
from .test_returns import FAULTS, fault_cases, full_case


def with_fixed_package(t):
    return t.stock.with_gluster_fix(True)


cases(
    "gluster/fix",
    [
        *fault_cases("the fixed package", with_fixed_package, FAULTS, ["three replicas"]),
        full_case("the fixed package", with_fixed_package),
    ],
    alone=True,
    only_in=NO_CELL,
)


def version_is_between_debians(t):
    ours = subprocess.check_output(["dpkg-deb", "-f", fixed_gluster(t.cell.suite), "Version"], text=True)
    debians = t.stock.run("dpkg-query", "-W", "-f", "${Version}", "glusterfs-common").out
    pairs = [(debians, ours), *((ours, debians + later) for later in ("+b1", "+deb13u1", ".1"))]
    for lower, higher in pairs:
        status = subprocess.call(["dpkg", "--compare-versions", lower.strip(), "lt", higher.strip()])
        check(status == 0, f"{lower} is not below {higher}")


def changed_source_is_refused(t):
    (archive,) = Path(fixed_gluster(t.cell.suite)).parent.glob("*.orig.tar.gz")
    subprocess.run(["tar", "-xf", archive, "--strip-components=1"], cwd=t.work, check=True)
    command = [os.path.join(TOP, "packaging", "gluster", "make-patch"), t.work]
    check(subprocess.check_output(command).count(b"\n@@ ") == 13, "the patch lacks a hunk")
    with open(t.path("xlators/cluster/afr/src/afr-common.c"), "a", encoding="ascii") as source:
        source.write("\n")
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    check(done.returncode == 3 and not done.stdout and "differs" in done.stderr, done)


cases(
    "gluster/fix",
    [
        ("version sorts above Debian's and below its next", version_is_between_debians),
        ("source that the fix does not fit is refused", changed_source_is_refused),
    ],
    only_in=NO_CELL,
)
