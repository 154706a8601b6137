# SPDX-License-Identifier: GPL-2.0-or-later
"""The running QEMU processes, and the modules that they have loaded.

Root runs this, and any user can start a process that is named like QEMU. So no path that a process supplies
is opened, every read has a limit, and a child process does the reading: a process can block a read of its
files in /proc for as long as it likes. Each user has a share of the time and of the disks, so that no user
can hide the VMs of another.
"""

import contextlib
import multiprocessing
import os
import re
import signal
import stat
import time
from collections.abc import Iterable
from multiprocessing.connection import Connection
from typing import Any, Callable, NamedTuple

from . import installation as machine
from . import privileges

PROC = "/proc"
PROGRAM_DIRECTORY = "/usr/bin"
PROGRAMS = re.compile(r"qemu-(system-.*|img|io|nbd|storage-da(emon)?|kvm)|kvm")
MAPPED_MODULE = re.compile(
    rf"0*(\w+)-0*(\w+)(?: \S+){{4}} +(/.*/block-({'|'.join(machine.DRIVERS)})\.so[^ /]*)( \(deleted\))?"
)
# Gluster's client maps its own translator only for a replicated volume, and only without ours.
MAPPED_REPLICATE = re.compile(
    r" /usr/lib/[\w-]+/glusterfs/[\w.]+/xlator/cluster/(?:afr|replicate)\.so( \(deleted\))?$", re.MULTILINE
)
# It maps its other translators when it opens a volume.
MAPPED_TRANSLATOR = re.compile(r" /usr/lib/[\w-]+/glusterfs/[\w.]+/xlator/")
# Bytes.
MAX_COMMAND_LINE, MAX_MAPS, MAX_BINARY = 1 << 20, 16 << 20, 64 << 20
# Characters of a name or path that are reported.
MAX_TEXT = 256
# Seconds for one process, and for all.
PROCESS_DEADLINE, DEADLINE = 5, 25
# How many processes of one user are inspected.
MAX_USER_PROCESSES = 2048
# How many disks are read of one process, of the processes of one user, and of all.
MAX_DISKS, MAX_USER_DISKS, MAX_HOST_DISKS = 512, 2048, 4096
# The user ids from here on count as one user: subordinate ids give a single account thousands of them.
HIGH_IDS = 65536

# The files that have been read. Hundreds of VMs share a few.
BINARIES: dict[tuple[int, int, int], machine.Binary] = {}
# The inspectors that have not been reaped.
CHILDREN: list[int] = []


class LoadedModule(NamedTuple):
    """A mapped module. `binary` is None if the file is not trusted, or can't be read."""

    path: str
    binary: machine.Binary | None


class Process(NamedTuple):
    """A running QEMU. It supplies all texts itself, so no path among them must be opened."""

    pid: int
    # None if not even this is known.
    program: str | None = None
    name: str | None = None
    # By driver; None if the process can't be inspected.
    modules: dict[str, LoadedModule] | None = None
    # The stamp of its binary, if an update has replaced the binary since.
    replaced_stamp: str | None = None
    # Its QEMU_MODULE_DIR.
    module_dir: str | None = None
    # Its translator for replicated volumes: Gluster's "installed" one, one that was "replaced" since, or our
    # "fixed" one.
    replicate: str | None = None
    # Whether it has our hooks in Gluster's client; None if it has opened no volume.
    has_hooks: bool | None = None
    # Whether it was started with the package's loader.
    has_loader: bool = False
    # What monitor/figures.py has read; None if the process can't be inspected.
    disks: list[Any] | None = None
    # Whether no disk was read, as another user can write the binary.
    is_foreign: bool = False
    # Its real user id, at most HIGH_IDS.
    user: int = HIGH_IDS


# Gets a Process and the number of disks that it may read, and returns the Process with more fields. Raises
# OSError.
Complete = Callable[[Process, int], Process]


def read_text(pid: int, name: str, limit: int) -> str:
    """The first `limit` characters of a file of a process. Raises OSError."""
    with open(f"{PROC}/{pid}/{name}", encoding="utf-8", errors="replace", newline="") as file:
        return file.read(limit)


def is_trusted(found: os.stat_result) -> bool:
    """Whether a status is that of a regular file that only root or the caller can write."""
    return stat.S_ISREG(found.st_mode) and found.st_uid in (0, os.geteuid()) and not found.st_mode & 0o022


def trusted_binary(link: str) -> machine.Binary | None:
    """The Binary behind a link of /proc, or None unless it is a regular file that only root or the caller can
    write. Raises OSError."""
    # O_PATH opens no device and no FIFO, and the process can't exchange the file after the check.
    handle = os.open(link, os.O_PATH)
    try:
        found = os.fstat(handle)
        if not is_trusted(found) or found.st_size > MAX_BINARY:
            return None
        key = (found.st_dev, found.st_ino, found.st_ctime_ns)
        if key not in BINARIES:
            with open(f"/proc/self/fd/{handle}", "rb") as file:
                BINARIES[key] = machine.describe(file.read(found.st_size))
        return BINARIES[key]
    finally:
        os.close(handle)


def mapped_binary(pid: int, addresses: str, path: str, is_deleted: bool) -> machine.Binary | None:
    try:
        return trusted_binary(f"{PROC}/{pid}/map_files/{addresses}")
    except PermissionError:
        # Only root may follow that link. Other users can still recognise the installed modules.
        return machine.binary_at(path) if not is_deleted and path in machine.installed_modules() else None


def maps_of(pid: int) -> str:
    """Raises OSError."""
    return read_text(pid, "maps", MAX_MAPS)


def loaded_modules(pid: int, maps: str) -> dict[str, LoadedModule] | None:
    """Driver -> LoadedModule; None if the process has too many mappings. Raises OSError."""
    if len(maps) == MAX_MAPS:
        return None
    modules: dict[str, LoadedModule] = {}
    for line in maps.split("\n"):
        if (found := MAPPED_MODULE.fullmatch(line)) and found[4] not in modules:
            begin, end, path, driver, deleted = found.groups()
            modules[driver] = LoadedModule(
                path[:MAX_TEXT], mapped_binary(pid, f"{begin}-{end}", path, bool(deleted))
            )
    return modules


def replicate_in(maps: str) -> str | None:
    if found := MAPPED_REPLICATE.search(maps):
        return "replaced" if found[1] else "installed"
    return "fixed" if f"/{machine.TRANSLATOR.prefix}-" in maps else None


def replaced_stamp(pid: int) -> str | None:
    """Raises OSError."""
    link = f"{PROC}/{pid}/exe"
    binary = re.fullmatch(rf"{PROGRAM_DIRECTORY}/[^/]* \(deleted\)", os.readlink(link)) and trusted_binary(
        link
    )
    return binary.stamp if binary else None


def module_dir_of(pid: int) -> str | None:
    """Raises OSError."""
    found = re.search(r"(?:^|\0)QEMU_MODULE_DIR=([^\0]*)", read_text(pid, "environ", MAX_COMMAND_LINE))
    return found[1][:MAX_TEXT] if found else None


def program_of(pid: int) -> str:
    """Raises OSError."""
    try:
        return os.path.basename(os.readlink(f"{PROC}/{pid}/exe").removesuffix(" (deleted)"))
    except PermissionError:
        # The kernel keeps the first 15 characters.
        return read_text(pid, "comm", MAX_TEXT).removesuffix("\n")


def user_of(pid: int) -> int:
    """The real user id, at most HIGH_IDS. Raises OSError."""
    # The kernel escapes line breaks in the name of the process, which comes before.
    return min(int(read_text(pid, "status", 4096).partition("\nUid:")[2].split()[0]), HIGH_IDS)


def by_user(pids: Iterable[int]) -> dict[int, list[int]]:
    """User -> the ids of the user's processes that are named like QEMU. No process can block these reads."""
    found: dict[int, list[int]] = {}
    for pid in pids:
        with contextlib.suppress(OSError):
            if PROGRAMS.fullmatch(program_of(pid)):
                found.setdefault(user_of(pid), []).append(pid)
    return found


def identify(pid: int) -> Process | None:
    """The Process of a running QEMU, without its modules; None for another program, or one that has ended."""
    try:
        program = program_of(pid)
        if not PROGRAMS.fullmatch(program):
            return None
        words = read_text(pid, "cmdline", MAX_COMMAND_LINE).split("\0")
    except OSError:
        return None
    names = [
        value.split(",")[0].removeprefix("guest=")
        for word, value in zip(words, words[1:])
        if word in ("-name", "--name")
    ]
    return Process(pid, program[:MAX_TEXT], names[-1][:MAX_TEXT] if names else None)


def with_modules(process: Process, _room: int) -> Process:
    """For running(). Raises OSError."""
    maps = maps_of(process.pid)
    modules = loaded_modules(process.pid, maps)
    has_volume = "gluster" in (modules or ()) and MAPPED_TRANSLATOR.search(maps)
    return process._replace(
        modules=modules,
        replicate=replicate_in(maps) if "gluster" in (modules or ()) else None,
        has_hooks=f"/{machine.HOOKS.prefix}-" in maps if has_volume else None,
        has_loader=f" {machine.LOADER}" in maps,
        replaced_stamp=replaced_stamp(process.pid),
        module_dir=module_dir_of(process.pid),
    )


def inspect(pid: int, complete: Complete, room: int) -> Process | None:
    """The Process as `complete` returns it, or as identify() does if it can't be inspected."""
    process = identify(pid)
    try:
        return process and complete(process, room)
    except OSError:
        return process if os.path.exists(f"{PROC}/{pid}") else None


def disks_in(found: Iterable[Process | None]) -> int:
    return sum(bool(disk) for process in found if process for disk in process.disks or ())


def start_inspector(pids: list[int], complete: Complete, room: int) -> tuple[int, Connection]:
    """Fork a child that sends the result of inspect() for each of the processes. Its process id, and the
    connection."""
    results, sender = multiprocessing.Pipe(duplex=False)
    child = os.fork()
    if child == 0:
        try:
            # A child that can't even be killed must not keep the caller's pipes open.
            privileges.close_all_but(sender.fileno())
            for pid in pids:
                process = inspect(pid, complete, min(room, MAX_DISKS))
                room -= disks_in([process])
                sender.send(process)
        finally:
            os._exit(0)
    sender.close()
    return child, results


def inspect_all(pids: list[int], complete: Complete, end: float, room: int) -> list[Process | None]:
    """The results of inspect() for the first processes, as far as the time until `end` allows. They have
    `room` for disks together."""
    found: list[Process | None] = []
    while len(found) < len(pids) and time.monotonic() < end:
        child, results = start_inspector(pids[len(found) :], complete, room - disks_in(found))
        CHILDREN.append(child)
        try:
            while len(found) < len(pids) and time.monotonic() < end:
                if not results.poll(min(PROCESS_DEADLINE, end - time.monotonic())):
                    raise TimeoutError
                found.append(results.recv())
        except (EOFError, TimeoutError):
            found.append(Process(pids[len(found)]))
        finally:
            os.kill(child, signal.SIGKILL)
            results.close()
    return found


def running(complete: Complete, pids: list[int] | None = None) -> tuple[list[Process], list[str]]:
    """The list of QEMU processes among `pids`, or on the host; and a message for each user whose share was
    not enough.

    `complete` runs in a child process.
    """
    users = by_user(pids or sorted(int(name) for name in os.listdir(PROC) if name.isdigit()))
    found: list[Process] = []
    problems, end = [], time.monotonic() + DEADLINE
    # An inspector is not waited for, as a hostile process can keep it from dying.
    CHILDREN[:] = [child for child in CHILDREN if not os.waitpid(child, os.WNOHANG)[0]]
    # Each user gets an equal share of what is left. The user with the most processes comes last, and so gets
    # what the others haven't used.
    for number, user in enumerate(sorted(users, key=lambda user: len(users[user]))):
        now, shares = time.monotonic(), len(users) - number
        room = min(MAX_USER_DISKS, (MAX_HOST_DISKS - disks_in(found)) // shares)
        own = inspect_all(users[user][:MAX_USER_PROCESSES], complete, now + (end - now) / shares, room)
        found += [process._replace(user=user) for process in own if process]
        if len(own) < len(users[user]):
            name = f"the user ids from {HIGH_IDS} on" if user == HIGH_IDS else privileges.name_of(user)
            problems.append(f"not all processes of {name} could be inspected: they are too many, or too slow")
    return sorted(found, key=lambda process: process.pid), problems


def escaped(text: str) -> str:
    """The text without a character that a terminal or a log would interpret."""
    return (
        text
        if text.isprintable()
        else "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    )
