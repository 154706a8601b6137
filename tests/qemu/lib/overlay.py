# SPDX-License-Identifier: GPL-2.0-or-later
"""Overlays of private trees, by scripts/servers/overlay.sh."""

import os
import subprocess

from .cell import BUILD, TOP


class MountError(Exception):
    """The tree is missing, or the overlay can't be mounted."""


class Overlay:
    """While it is open, all installations in the tree wait. So its owner must not wait for one."""

    def __init__(self, tree, layers, target):
        script = os.path.join(TOP, "scripts", "servers", "overlay.sh")
        # cat holds the lock until its input is closed, also if this process is killed.
        self._holder = subprocess.Popen(
            [script, os.path.join(BUILD, "roots", tree), layers, target, "sh", "-c", "echo; exec cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        if not self._holder.stdout.readline():
            raise MountError(self._holder.communicate()[1].strip())

    def close(self):
        """Release the lock. The mount stays."""
        self._holder.communicate()
