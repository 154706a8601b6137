# SPDX-License-Identifier: GPL-2.0-or-later
"""The live migration of an emulator."""

from .harness import check


def wait_status(daemon, wanted):
    """Wait until the migration is in this state."""
    while True:
        status = daemon.wait_event("MIGRATION")["status"]
        if status == wanted:
            return
        check(
            status not in ("failed", "cancelled", "completed"),
            f"the migration is {status}: {daemon.output()}",
        )


class Move:
    """A machine goes from one host to another; it stops before the source makes its disks inactive."""

    def __init__(self, source, target, *capabilities):
        self._source, self._target = source, target
        for daemon, names in (
            (source, ("events", "pause-before-switchover", *capabilities)),
            (target, ("events", *capabilities)),
        ):
            daemon.raw(
                "migrate-set-capabilities",
                {"capabilities": [{"capability": name, "state": True} for name in names]},
            )
        address = f"unix:move{target.tag}"
        target.raw(
            "migrate-incoming",
            {"uri": address, **({"exit-on-error": False} if target.cell.version >= (9, 1) else {})},
        )
        source.raw("migrate", {"uri": address})
        wait_status(source, "pre-switchover")

    def go_on(self):
        self._source.raw("migrate-continue", {"state": "pre-switchover"})

    def finish(self):
        self.go_on()
        for daemon in (self._source, self._target):
            wait_status(daemon, "completed")
