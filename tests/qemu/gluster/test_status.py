# SPDX-License-Identifier: GPL-2.0-or-later
"""What `qemu-block-rs status` sees of a real Gluster client."""

import json
import os

from lib.cell import TOP
from lib.harness import check_equal, test
from lib.qmp import Daemon

REPLICATE_OF = (
    "import json, sys; sys.path.insert(0, sys.argv[1]); from qemu_block_rs import processes; "
    "print(json.dumps(processes.replicate_in(open(f'/proc/{sys.argv[2]}/maps').read())))"
)


@test()
def our_translator_is_told_from_that_of_gluster_and_from_none(t):
    t.needs_native_qemu("the process has the emulator's mappings")
    rows = (t.stock, "plain", None), (t.stock, "replica3", "installed"), (t.cell, "replica3", "fixed")
    for cell, volume, expected in rows:
        t.img("create", "-q", "-f", "raw", t.url(volume=volume), "1M")
        with Daemon(cell, t.work) as daemon:
            daemon.add(t.node(volume=volume))
            done = t.stock.run("python3", "-Bc", REPLICATE_OF, os.path.join(TOP, "tools"), str(daemon.pid))
            check_equal(json.loads(done.out), expected)
