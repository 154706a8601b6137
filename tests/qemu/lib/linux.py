# SPDX-License-Identifier: GPL-2.0-or-later
"""The small Linux guest of scripts/test/guest.sh."""

import os
import subprocess

from .cell import TOP
from .harness import Skip, check


def guest_files(t):
    """Kernel, initrd and disk of a small guest."""
    t.needs_native_qemu("the guest would be emulated twice")
    if t.cell.suite is None:
        raise Skip("the guest is booted in the distribution's QEMU")
    done = subprocess.run(
        [os.path.join(TOP, "scripts", "test", "guest.sh"), t.cell.suite],
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    check(done.returncode == 0, done.stderr[-1500:])
    return done.stdout.strip()
