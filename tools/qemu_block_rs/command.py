# SPDX-License-Identifier: GPL-2.0-or-later
"""The entry point: which module has which command."""

import importlib
import sys

# Each module has `main(words) -> int`, which gets the command's name and its arguments. Only the one that is
# needed is imported.
MODULES = {
    "status": "status",
    "enable": "switch",
    "disable": "switch",
    "check": "check.command",
    "bench": "bench.command",
    "top": "monitor.command",
    "disk": "monitor.command",
    "metrics": "monitor.command",
    "quorum": "quorum.command",
    "rebuild": "rebuild",
    "notice": "notice",
    "select-after-update": "updates",
}


def main() -> int:
    """Runs the command that the first argument names. Returns its exit status."""
    words = sys.argv[1:]
    if not words or words[0] not in MODULES:
        print(f"usage: {sys.argv[0]} {'|'.join(MODULES)} ...", file=sys.stderr)
        return 2
    sys.stdout.reconfigure(errors="backslashreplace")  # type: ignore
    try:
        status: int = importlib.import_module(f".{MODULES[words[0]]}", __package__).main(words)
    except KeyboardInterrupt:
        print(f"qemu-block-rs: {words[0]} was interrupted", file=sys.stderr)
        return 130
    return status
