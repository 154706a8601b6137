# SPDX-License-Identifier: GPL-2.0-or-later
"""A VM is cut off, and restarts on another host. Then the network returns. QBR_TRIALS multiplies the VMs."""

import contextlib
import itertools
import signal

from lib.harness import LONG_PAUSE, NO_CELL, cases, check, check_equal, test, wait_for
from lib.qmp import QmpError

from .machines import TRIALS, VOLUMES, Link, Vm, usual_volume
from .test_returns import preloading
from .test_survival import disconnecting, wait_for_bricks

HOUR = 3600
# The blocks that the old VM leaves unflushed, and those that its successor writes and flushes.
ROWS = {"overwritten": ((1, 300), (1, 2, 300)), "read": ((1, 300), ()), "flushed": ((), (0, 1))}
# With that setting a brick fails writes with O_DIRECT, as its own buffers are not aligned.
LINUX_AIO = {"storage.linux-aio": "on", "network.remote-dio": "on"}


def take_over(vm):
    """Starts a VM once the bricks have given up the old one's connections."""
    with contextlib.suppress(QmpError):
        return vm.start()
    vm.guest.remove()


def host_that_returns_leaves_its_successor_alone(t, kind, settings):
    link, pairs = Link(t, t.cell), []
    with usual_volume(t, kind, **settings) as volume, contextlib.ExitStack() as stack:
        for number, (row, is_resumed) in enumerate(list(itertools.product(ROWS, (True, False))) * TRIALS):
            name, shift = f"{row}-{number}", HOUR if number % 4 < 2 else -HOUR
            volume.create(name)
            old = stack.enter_context(Vm(t, volume, name, cell=link.cell)).start()
            cell = preloading(t, t.cell, "shifted-clock", f"CLOCK_SHIFT={shift}")
            pairs.append((old, stack.enter_context(Vm(t, volume, name, cell=cell)), row, is_resumed))
            old.write(0, 1, 2, 300, flush=True)
        olds = [old for old, *_ in pairs]
        for old, _, row, _ in pairs:
            old.write(*ROWS[row][0])
            old.check_reads()
        wait = disconnecting(olds, 3)
        with link.broken():
            for old, new, row, _ in pairs:
                new.versions = dict(old.versions)
                # The client may acknowledge this write, and hold it back. The read makes it miss the bricks.
                if ROWS[row][0]:
                    old.submit_write(2)
                old.submit_read(0)
            wait()
            for _, new, row, _ in pairs:
                wait_for(lambda new=new: take_over(new), 60, "the start of the successor")
                new.check_reads()
                new.write(*ROWS[row][1], flush=bool(ROWS[row][1]))
            # The token alone has to protect an image whose successor has left.
            for _, new, *_ in pairs[::3]:
                new.quit()
        wait_for_bricks(olds)
        for old, _, _, is_resumed in pairs:
            if is_resumed:
                old.guest.command("cont")
                if old.finish():
                    old.submit_write(0)
                    check(not old.finish(), f"{old.name} still writes")
                check("another writer has taken" in old.guest.output(), old.guest.output())
            old.guest.process.send_signal(signal.SIGTERM)
        for old, new, *_ in pairs:
            check(old.guest.wait(90) is not None, old.guest.output())
            if new.guest.process.poll() is None:
                new.check_reads()
                check_equal(new.resume(), True)
                new.quit()
            new.check_image()
        t.note(f"{len(pairs)} successors are unharmed")


def rows(kinds, settings, remark=""):
    title = "host that returns leaves its successor alone on"
    return [
        (f"{title} {kind}{remark}", host_that_returns_leaves_its_successor_alone, kind, settings)
        for kind in kinds
    ]


cases("gluster/successors", rows(["virt"], {}), alone=True)
cases(
    "gluster/successors",
    rows(list(VOLUMES)[1:], {}) + rows(["a default volume"], LINUX_AIO, " with linux-aio"),
    alone=True,
    only_in=NO_CELL,
)


@test(alone=True)
def write_that_is_held_back_never_reaches_a_successor_on_a_volume_that_resyncs(t):
    link, settings = Link(t, t.cell), {"performance.resync-failed-syncs-after-fsync": "on"}
    with usual_volume(t, "a default volume", **settings) as volume, contextlib.ExitStack() as stack:
        volume.create()
        old, new = (stack.enter_context(Vm(t, volume, "a.img", cell=cell)) for cell in (link.cell, None))
        old.start().write(0, flush=True)
        old.check_reads()
        wait = disconnecting([old], 3)
        with link.broken():
            old.write(0)
            wait()
            wait_for(lambda: take_over(new), 60, "the start of the successor")
            new.write(0, flush=True)
        wait_for(lambda: "another writer has taken" in old.guest.output(), 60, "the end", LONG_PAUSE)
        old.guest.process.send_signal(signal.SIGTERM)
        check(old.guest.wait(90) is not None, old.guest.output())
        new.quit()
        new.check_image()
