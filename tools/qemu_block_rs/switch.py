# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs enable and disable: change DRIVERS in the settings, apply it, and print the status."""

import argparse
import contextlib
import fcntl
import os
import re
import shutil
import stat
import subprocess
import sys
import tempfile

from . import installation as machine
from . import processes, status, updates

DESCRIPTIONS = {
    "enable": "Checks this host's VMs, and gives our drivers to each VM that starts afterwards.",
    "disable": "Gives QEMU's own drivers to each VM that starts afterwards.",
}
# A line that sets DRIVERS, or tries to. The first group precedes the name, the second is a comment.
ASSIGNMENT = re.compile(
    rb"^((?:\xef\xbb\xbf)?[ \t]*(?:export[ \t]+)?)DRIVERS[ \t]*=[^\r\n]*?([ \t]+#[^\r\n]*)?(?=\r?$)",
    re.MULTILINE,
)
# By the exit status of `check`.
OBSTACLES = {
    2: "a VM may not start with our rbd driver",
    3: "not all VMs could be checked",
}


class Refusal(Exception):
    """The command has changed nothing. The text says why."""


def with_drivers(settings: bytes, drivers: list[str]) -> bytes:
    """The text of the settings with another value of DRIVERS. All else stays as the operator wrote it."""
    line = f'DRIVERS="{" ".join(drivers)}"'.encode()
    changed, count = ASSIGNMENT.subn(rb"\1" + line + rb"\2", settings)
    if count:
        return changed
    return settings + (b"\n" if settings and not settings.endswith(b"\n") else b"") + line + b"\n"


def write_drivers(drivers: list[str]) -> None:
    """Replaces the file in one step, and only by one that `select` accepts. Raises WrongSetting, OSError."""
    path = os.path.realpath(machine.SETTINGS)
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(dir=os.path.dirname(path), prefix="."))
        with open(os.path.join(directory, "settings"), "wb") as new:
            try:
                with open(path, "rb") as old:
                    text, found = old.read(), os.fstat(old.fileno())
                os.fchown(new.fileno(), found.st_uid, found.st_gid)
                mode = stat.S_IMODE(found.st_mode)
            except FileNotFoundError:
                text, mode = b"", 0o644
            os.fchmod(new.fileno(), mode)
            new.write(with_drivers(text, drivers))
            new.flush()
            os.fsync(new.fileno())
        machine.setting("DRIVERS", new.name)
        os.replace(new.name, path)


def drivers_after(options: argparse.Namespace) -> list[str]:
    """The new value of DRIVERS. A command for all drivers also replaces a wrong value. Raises
    WrongSetting."""
    named = set(options.drivers)
    before = set() if named == set(machine.SWITCHED) else set(machine.setting("DRIVERS").split())
    return sorted(before | named if options.command == "enable" else before - named)


def obstacle(keyring: str | None) -> str | None:
    """Prints the check of the VMs. Returns why the host should keep QEMU's rbd driver, or None."""
    if shutil.which("virsh"):
        words = [f"{machine.TOOLS}/main", "check", "--vms", *([f"--keyring={keyring}"] if keyring else [])]
        exit_status = subprocess.run(words, check=False).returncode
        print(flush=True)
        return None if exit_status in (0, 1) else OBSTACLES.get(exit_status, "the check has failed")
    print("Without libvirt no VM is checked. `qemu-block-rs check --id USER POOL` checks a pool.\n")
    running, _ = processes.running(processes.with_modules)
    users = [str(process.pid) for process in running if "rbd" in (process.modules or ())]
    return f"the Ceph disks of these processes were not checked: {', '.join(users)}" if users else None


def switch(options: argparse.Namespace) -> None:
    """Raises Refusal, WrongSetting, OSError."""
    is_enabling = options.command == "enable"
    if is_enabling and not machine.installed_stamp():
        raise Refusal("only Debian's QEMU can be switched, and its package qemu-block-extra is not installed")
    if is_enabling and "rbd" in drivers_after(options) and "rbd" not in machine.selected_drivers():
        reason = obstacle(options.keyring)
        if reason and not options.force:
            raise Refusal(f"{reason}; --force switches the host anyway")
    if is_enabling and updates.dpkg_is_busy():
        print("Waiting for apt or dpkg to end.", flush=True)
    # An update of QEMU would find our module selected. The way back waits for nothing.
    with updates.between_updates() if is_enabling else updates.lock(updates.SELECT_LOCK, fcntl.flock):
        write_drivers(drivers_after(options))
        # If that fails, the status shows it.
        updates.select_locked()


def parse(words: list[str]) -> argparse.Namespace:
    command = words[0]
    parser = argparse.ArgumentParser(
        prog=f"qemu-block-rs {command}",
        description=f"{DESCRIPTIONS[command]} A running VM keeps its driver until it restarts or migrates.",
        epilog="Exit status: 0 if new VMs get what was asked for, 1 if not, 2 for a wrong command line.",
    )
    parser.add_argument("drivers", nargs="*", metavar="DRIVER", help="gluster or rbd (default: both)")
    if command == "enable":
        parser.add_argument(
            "--force", action="store_true", help="also if an image is refused, or can't be checked"
        )
        parser.add_argument("--keyring", metavar="FILE", help="for the check, if libvirt's secret is private")
    options = parser.parse_intermixed_args(words[1:], argparse.Namespace(command=command))
    for driver in options.drivers:
        if driver in machine.DRIVERS and driver not in machine.SWITCHED:
            parser.error(f"{driver} is built into QEMU; a process gets ours by `qemu-block-rs run COMMAND`")
        if driver not in machine.SWITCHED:
            parser.error(f"the drivers are gluster and rbd, separated by a space, and not {driver!r}")
    options.drivers = options.drivers or list(machine.SWITCHED)
    return options


def main(words: list[str]) -> int:
    options = parse(words)
    try:
        if not os.access(machine.QEMU_MODULES, os.W_OK):
            raise Refusal(f"{options.command} needs root, to write to {machine.QEMU_MODULES}")
        switch(options)
    except (Refusal, machine.WrongSetting, OSError) as error:
        print(processes.escaped(f"qemu-block-rs: nothing was changed: {error}"), file=sys.stderr)
        return 1
    found = status.report_or_failure()
    print(status.text(found))
    if options.command == "disable":
        return int(not set(options.drivers).isdisjoint(machine.selected_drivers()))
    providers = {found.get("drivers", {}).get(driver, {}).get("provider") for driver in options.drivers}
    return int(not providers <= {status.US, status.ON_REQUEST})
