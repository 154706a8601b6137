# SPDX-License-Identifier: GPL-2.0-or-later
"""The line that apt prints, through `select`, if a driver in use lacks one of its files."""

from . import installation as machine
from . import status


def line(found: status.Entry) -> str | None:
    """`found`: the report of `status`."""
    if "drivers" not in found:
        return f"qemu-block-rs: {found['problems'][0]['reason']}"
    missing = {driver: entry for driver, entry in found["drivers"].items() if entry["missing"]}
    clauses = []
    for state, effect in (
        (status.CRITICAL, "VMs that ask for it don't start"),
        (status.WARNING, "VMs start with QEMU's own, and without our protections"),
    ):
        if drivers := [driver for driver, entry in missing.items() if entry["state"] == state]:
            clauses.append(f"no {' or '.join(drivers)} driver for this build of QEMU yet, so {effect}")
    if parts := [part.name for part in machine.GLUSTER_PARTS if found[f"gluster_{part.name}_missing"]]:
        clauses.append(
            f"no {' or '.join(parts)} for this build of Gluster yet, so new VMs are less protected"
        )
    if not clauses:
        return None
    remedy = "qemu-block-rs-auto builds what it can" if status.has_rebuild() else "nothing here builds that"
    return f"qemu-block-rs: {'; '.join(clauses)}; {remedy}; see 'qemu-block-rs status'"


def main(_words: list[str]) -> int:
    if text := line(status.report_or_failure()):
        print(text)
    return 0
