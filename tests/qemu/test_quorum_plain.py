# SPDX-License-Identifier: GPL-2.0-or-later
"""Plain children on qemu-nbd servers, with both drivers: a fault costs no more than with QEMU's driver."""

import contextlib
import json
import subprocess

from lib.harness import check_equal, test, wait_for
from lib.nbd_server import Server
from lib.qmp import Daemon, QmpError
from lib.quorum import quorum_node, same_with_both

MIB = 1 << 20
FIFO = {"read-pattern": "fifo"}


@test()
def copy_waits_for_a_server_that_stalls_for_longer_than_the_timeout_of_members(t):
    data = b"d" * 8 * MIB
    with open(t.path("source"), "wb") as file:
        file.write(data)

    def work(cell, name):
        with Server(t, f"a{name}", len(data)) as a, Server(t, f"b{name}", len(data)) as b:
            target = "json:" + json.dumps({"driver": "raw", "file": quorum_node([a.node(), b.node()], 1, **FIFO)})
            with cell.start("qemu-img", "convert", "-n", "-r", "4M", "-f", "raw", "source", target,
                            cwd=t.work, variables={"QBR_QUORUM_TIMEOUT": "0.5"}) as copy:
                wait_for(lambda: a.content().startswith(b"d"), 60, "the first write")
                a.stop()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    copy.wait(5)
                has_waited = copy.poll() is None
                a.go_on()
            return has_waited, copy.returncode, a.content() == b.content() == data

    check_equal(same_with_both(t, work), (True, 0, True))


def is_opened(daemon, node):
    try:
        daemon.add(node)
    except QmpError:
        return False
    return True


@test(core=True)
def larger_disk_of_another_vm_or_a_larger_blank_disk_is_refused_at_the_open(t):
    def work(cell, _):
        with Daemon(cell, t.work) as daemon:
            return [is_opened(daemon, node) for node in (
                quorum_node([a.node(), b.node(), other.node()], 2, **{"rewrite-corrupted": True}),
                quorum_node([other.node(), a.node()], 1, **FIFO))]

    with Server(t, "a", MIB, b"d") as a, Server(t, "b", MIB, b"d") as b, Server(t, "c", 2 * MIB) as other:
        check_equal(same_with_both(t, work), [False, False])
