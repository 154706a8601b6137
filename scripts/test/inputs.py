# SPDX-License-Identifier: GPL-2.0-or-later
"""The digest of a step's inputs. `make release` accepts a result only for the same digest."""

import contextlib
import fnmatch
import hashlib
import os
import subprocess

# In place of a digest: the inputs are unknown, or have changed during the run.
UNKNOWN = "-"
PACKAGES = ("fleet", "security", "domains", "install", "switch", "life", "follow", "upgrade", "lintian")
# Besides the steps of make quick, only these steps read these files. Every other file is an input of all
# steps.
READERS = {
    "*.md": ("*@*", "abi*", "rustdoc*", *PACKAGES),
    "README.md": ("abi*", *PACKAGES),
    "tests/abi/*": ("abi*", "chaos", "fake-rados-*"),
    "tests/differential/*": ("differential-*",),
    "tests/packages/*": PACKAGES,
    **{
        f"tests/qemu/{driver}/*": (f"{driver}*@*", *PACKAGES)
        for driver in ("gluster", "quorum", "rbd", "replication")
    },
    "tests/scripts/*": ("adapters-*", "local-users", "prometheus", "terminal*"),
    **dict.fromkeys(("ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "docs/internals/*"), PACKAGES),
}
# Any other variable of the project can change what a step tests.
NEUTRAL_VARIABLES = ("QBR_BUILD", "QBR_LOCKS", "QBR_LOG", "QBR_TOP")


def files(top):
    """The checksum of each file that git doesn't ignore. Empty outside of a checkout."""
    names, checksums = b"", {}
    with contextlib.suppress(OSError, subprocess.CalledProcessError):
        names = subprocess.check_output(
            ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
            cwd=top,
            stderr=subprocess.DEVNULL,
        )
    for name in os.fsdecode(names).split("\0"):
        if os.path.isfile(path := os.path.join(top, name)):
            with open(path, "rb") as file:
                checksums[name] = hashlib.sha256(file.read()).hexdigest(), os.access(path, os.X_OK)
    return checksums


def digest(step, checksums):
    """`checksums`: the result of files()."""
    names = set(checksums)
    for pattern, readers in READERS.items():
        if "quick" not in step.tiers and not any(
            fnmatch.fnmatchcase(step.name, reader) for reader in readers
        ):
            names.difference_update(fnmatch.filter(checksums, pattern))
    variables = sorted(
        pair for pair in os.environ.items() if pair[0].startswith("QBR_") and pair[0] not in NEUTRAL_VARIABLES
    )
    text = ascii((step.command, variables, [(name, checksums[name]) for name in sorted(names)]))
    return hashlib.sha256(text.encode()).hexdigest()[:16] if checksums else UNKNOWN
