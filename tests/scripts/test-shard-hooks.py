#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds and runs shard-hooks.c, which shows what real bricks can't on demand."""

import os
import subprocess
import sys
import tempfile

SOURCE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "shard-hooks.c")
LIBRARIES = ("glusterfs-api", "libtirpc", "liburcu", "uuid")
# Without these Gluster's headers don't compile.
DEFINES = (
    "_GNU_SOURCE GF_LINUX_HOST_OS SIZEOF_LONG=__SIZEOF_LONG__ HAVE_ATOMIC_BUILTINS HAVE_STATIC_ASSERT "
    'HAVE_STRNLEN HAVE_LLISTXATTR HAVE_ARGP HAVE_SYS_ACL_H HAVE_RPC_RPC_H TRANSLATORS=""'
)
# The exit status of a step that this machine can't run.
CANNOT = 77


def main():
    command = ["pkg-config", "--cflags", *LIBRARIES]
    found = subprocess.run(command, text=True, capture_output=True, check=False)
    if found.returncode:
        print(f"error: it needs the development files of {', '.join(LIBRARIES)}")
        return CANNOT
    flags = [*found.stdout.split(), *(f"-D{name}" for name in DEFINES.split())]
    with tempfile.TemporaryDirectory() as work:
        program = os.path.join(work, "test")
        subprocess.run(["cc", *flags, SOURCE, "-o", program, "-lglusterfs", "-luuid"], check=True)
        return subprocess.run([program], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
