# SPDX-License-Identifier: GPL-2.0-or-later
"""Takes the spare threads or file descriptors away from a running process."""

import os
import random
import subprocess


def limited_cell(cell):
    """The cell, with processes of a user of their own, as root has no limit of threads. They may still use
    root's files."""
    user = random.SystemRandom().randrange(1 << 20, 1 << 30)
    # QEMU looks for modules with access(2), which ignores a user's capabilities without this securebit.
    return cell.behind(
        "setpriv",
        f"--reuid={user}",
        "--securebits=+no_setuid_fixup",
        "--inh-caps=+dac_override",
        "--ambient-caps=+dac_override",
    )


def without_dac_override(cell):
    """The cell, with processes for which the mode of a file counts, although they are root's."""
    return cell.behind("setpriv", "--bounding-set=-dac_override,-dac_read_search")


def set_limit(daemon, kind, limit):
    """Lowers a soft limit. The process's own user needs no capability for that."""
    with open(f"/proc/{daemon.pid}/status", encoding="utf-8") as status:
        user = next(line.split()[1] for line in status if line.startswith("Uid:"))
    subprocess.run(
        ["setpriv", f"--reuid={user}", "prlimit", f"--pid={daemon.pid}", f"--{kind}={limit}:"], check=True
    )


def leave_threads(daemon, count):
    """For a process of limited_cell(). With a count of 0 no thread starts even after another one has
    ended."""
    set_limit(daemon, "nproc", len(daemon.threads()) + count if count else 1)


def leave_descriptors(daemon, count):
    used = {int(name) for name in os.listdir(f"/proc/{daemon.pid}/fd")}
    free = [number for number in range(max(used) + count + 2) if number not in used]
    set_limit(daemon, "nofile", free[count])
