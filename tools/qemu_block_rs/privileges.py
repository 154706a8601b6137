# SPDX-License-Identifier: GPL-2.0-or-later
"""The one place where the commands give up root, and where they decide whose a path is. SECURITY.md has a row
for each command.

Root only collects. stream() and call() do the rest in a child process that is a *stranger*: a random user id
without an account. So the child shares no file, key or process with any user, or with another child. A caller
other than root keeps its own user.
"""

import contextlib
import ctypes
import errno
import grp
import json
import os
import pwd
import random
import re
import select
import signal
import stat
import tempfile
import time
import traceback
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, TextIO

# In the place of a user id: less than any user's rights.
STRANGER = -1
# Neither Debian, systemd, SSSD nor FreeIPA assigns these ids. The second range is for a container that has
# only 65,536.
UNASSIGNED_IDS = (range(0x78000000, 0x7FFE0000), range(65520, 65533))
PRCTL, PR_SET_PDEATHSIG, PR_SET_NO_NEW_PRIVS = ctypes.CDLL(None).prctl, 1, 38
# The variables of root that another user gets. That user can read the environment of the programs.
VARIABLES = re.compile(r"PATH|LANG|TZ|(LC|LD|QEMU|QBR)_.*")
# These can have a key or a password, so only a stranger gets them.
SECRET_VARIABLES = re.compile(r"CEPH_.*|.*_proxy")
MAX_LINKS = 40
# The bytes of a file for read_as(), and the seconds for reading it.
MAX_FILE, READ_SECONDS = 1 << 20, 30
# Seconds for a child to end after SIGTERM. It may have three QEMU processes to stop.
GRACE_SECONDS = 60

# A generator whose values can be written as JSON.
Work = Callable[..., Generator[Any, None, None]]


class Failure(Exception):
    """The command can't go on. The text is for the user."""


# --- Users --------------------------------------------------------------------------------------------------


def end_with_parent(number: int = signal.SIGTERM) -> None:
    """Has this process get a signal when its parent dies. A change of the user undoes this."""
    PRCTL(PR_SET_PDEATHSIG, number)


def name_of(user: int) -> str:
    """A user id or STRANGER, for a message."""
    with contextlib.suppress(KeyError):
        return "several users" if user == STRANGER else f"the user {pwd.getpwuid(user).pw_name}"
    return f"the user {user}"


def _unassigned_id() -> int:
    """Takes an id as the group of this process, and returns the id."""
    number, in_container = (random.SystemRandom().choice(ids) for ids in UNASSIGNED_IDS)
    try:
        os.setresgid(number, number, number)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        number = in_container
        os.setresgid(number, number, number)
    return number


def become(user: int) -> None:
    """If this process is root, it becomes the user for good. No program that it starts gains rights. Raises
    Failure.

    The working directory becomes / unless the user is a stranger, or can reach it by its path.
    """
    is_stranger = user == STRANGER
    try:
        if PRCTL(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))):
            raise OSError(errno.EINVAL, "the kernel has no no_new_privs")
        if os.geteuid() or not user:
            return
        try:
            account = pwd.getpwuid(user)
        except KeyError:
            account = None
        if account:
            os.initgroups(account.pw_name, account.pw_gid)
            os.setresgid(*[account.pw_gid] * 3)
        else:
            os.setgroups([])
            group = _unassigned_id()
            user = group if is_stranger else user
        os.setresuid(user, user, user)
    except OSError as error:
        raise Failure(f"can't give up root: {error.strerror}") from None
    for name in list(os.environ):
        if not VARIABLES.fullmatch(name) and not (is_stranger and SECRET_VARIABLES.fullmatch(name)):
            del os.environ[name]
    if not is_stranger:
        # The user's other processes could enter it through /proc.
        try:
            os.chdir(os.getcwd())
        except OSError:
            os.chdir("/")
    os.environ["HOME"] = account.pw_dir if account else "/nonexistent"
    tempfile.tempdir = None


def confined(name: str, network: bool) -> list[str]:
    """The words that let root run a command as an account. Its PID namespace ends with the command, and with
    the caller."""
    account = pwd.getpwnam(name)
    return [
        "setpriv",
        "--pdeathsig",
        "KILL",
        "unshare",
        "--pid",
        "--kill-child",
        "--mount-proc",
        "--ipc",
        *(() if network else ("--net",)),
        "setpriv",
        f"--reuid={account.pw_uid}",
        f"--regid={account.pw_gid}",
        "--clear-groups",
        "--no-new-privs",
        "--inh-caps=-all",
        "--bounding-set=-all",
        "--pdeathsig",
        "keep",
        "setsid",
        "--wait",
    ]


# --- Child processes ----------------------------------------------------------------------------------------


def close_all_but(*descriptors: int) -> None:
    """In a child: closes the other files. Standard input, output and error become /dev/null."""
    null = os.open(os.devnull, os.O_RDWR)
    for standard in {0, 1, 2} - set(descriptors):
        os.dup2(null, standard)
    edges = sorted({2, *descriptors, os.sysconf("SC_OPEN_MAX")})
    for low, high in zip(edges, edges[1:]):
        os.closerange(max(low, 2) + 1, high)


def _serve(
    pipe: TextIO, work: Work, user: int, collect: Callable[[], Iterable[object]], keep: Sequence[int]
) -> None:
    """The child of stream()."""

    def send(**message: object) -> None:
        print(json.dumps(message), file=pipe, flush=True)

    try:
        # The caller's terminal would let the child type commands.
        os.setsid()
        close_all_but(pipe.fileno(), *keep)
        end_with_parent()
        collected = collect()
        become(user)
        end_with_parent()
        with contextlib.closing(work(*collected)) as values:
            for value in values:
                send(value=value)
        send(end=True)
    except Failure as failure:
        send(failure=list(map(str, failure.args)))
    except Exception as error:  # The child has no standard error.
        place = traceback.extract_tb(error.__traceback__)[-1]
        send(failure=[f"{error!r} in {os.path.basename(place.filename)}, line {place.lineno}"])


def _messages(pipe: int, timeout: float | None) -> Iterator[dict[str, Any]]:
    end = timeout and time.monotonic() + timeout
    parts: list[bytes] = []
    while True:
        if not select.select([pipe], [], [], end and max(0, end - time.monotonic()))[0]:
            raise Failure(os.strerror(errno.ETIMEDOUT))
        if not (data := os.read(pipe, 1 << 16)):
            raise Failure("a child process has died")
        *endings, rest = data.split(b"\n")
        for ending in endings:
            yield json.loads(b"".join([*parts, ending]))
            parts.clear()
        parts.append(rest)


def _reap(child: int, grace: float) -> None:
    """A hostile file system can keep a child from dying, so no wait is endless."""
    for number, seconds in ((signal.SIGTERM, grace), (signal.SIGKILL, 1)):
        os.kill(child, number)
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            if os.waitpid(child, os.WNOHANG)[0]:
                return
            time.sleep(0.002)


def stream(
    work: Work,
    user: int = STRANGER,
    *,
    collect: Callable[[], Iterable[object]] = tuple,
    keep: Sequence[int] = (),
    timeout: float | None = None,
) -> Generator[Any, None, None]:
    """Runs the generator `work` in a child process of `user`, and yields its values. Raises Failure, also the
    child's.

    The child has a copy of the caller's memory, but of its files only the descriptors `keep`. `collect` runs
    in the child while that still has the caller's rights, and returns the arguments of `work`: a secret that
    it reads reaches no other child. The values travel as JSON, so a child that an attacker has taken over can
    only lie. `timeout`: seconds for all values.
    """
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            _serve(open(writer, "w", encoding="ascii"), work, user, collect, keep)
        finally:
            os._exit(0)
    os.close(writer)
    try:
        for message in _messages(reader, timeout):
            if "failure" in message:
                raise Failure(*message["failure"])
            if "end" in message:
                return
            yield message["value"]
    finally:
        _reap(child, 0 if timeout else GRACE_SECONDS)
        os.close(reader)


def call(function: Callable[[], object], user: int = STRANGER, **more: Any) -> Any:
    """The result of a function, which runs as for stream()."""

    def work() -> Generator[object, None, None]:
        yield function()

    (result,) = stream(work, user, **more)
    return result


# --- Paths --------------------------------------------------------------------------------------------------


def _has_private_group(descriptor: int) -> bool:
    """Whether the group of a file is that of its owner alone. With an ACL, the group's bits stand for other
    users too."""
    found = os.fstat(descriptor)
    try:
        account, group = pwd.getpwuid(found.st_uid), grp.getgrgid(found.st_gid)
        has_acl = "system.posix_acl_access" in os.listxattr(f"/proc/self/fd/{descriptor}")
    except (KeyError, OSError):
        return False
    return (
        (group.gr_name, group.gr_gid) == (account.pw_name, account.pw_gid)
        and not group.gr_mem
        and not has_acl
    )


def _others(descriptor: int, is_mode_counted: bool = True) -> set[int]:
    """Who can change a file or directory, besides root and the caller. STRANGER stands for a group, or for
    all users."""
    found = os.fstat(descriptor)
    is_shared = is_mode_counted and (
        found.st_mode & stat.S_IWOTH or (found.st_mode & stat.S_IWGRP and not _has_private_group(descriptor))
    )
    return ({found.st_uid} - {0, os.geteuid()}) | ({STRANGER} if is_shared else set())


def _walk(path: str) -> Iterator[tuple[int, os.stat_result, set[int]]]:
    """Resolves a path one name at a time, and follows links. Raises OSError.

    Yields for the start and for each name: a descriptor that is valid until the walk ends, its status, and
    the other users who can have put something else in its place. The start of a relative path is the working
    directory, however the caller got there.
    """
    with contextlib.ExitStack() as stack:

        def enter(name: str, directory: int | None = None) -> tuple[int, os.stat_result]:
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
            stack.callback(os.close, descriptor)
            return descriptor, os.fstat(descriptor)

        names, links = path.split("/"), 0
        users: set[int] = set()
        directory, parent = enter("/" if path.startswith("/") else ".")
        yield directory, parent, users
        while names:
            if (name := names.pop(0)) in ("", "."):
                continue
            # In a sticky directory, as /tmp is, only the owner of an entry can replace the entry.
            is_sticky = parent.st_mode & stat.S_ISVTX
            users |= _others(directory, not is_sticky)
            try:
                descriptor, found = enter(name, directory)
            except OSError:
                users |= _others(directory)
                raise
            if is_sticky and parent.st_mode & 0o022:
                # Anybody can have made a hard link.
                users |= _others(descriptor, False) | (
                    {STRANGER} if found.st_nlink > 1 and not stat.S_ISDIR(found.st_mode) else set()
                )
            yield descriptor, found, users
            if not stat.S_ISLNK(found.st_mode):
                directory, parent = descriptor, found
                continue
            if (links := links + 1) > MAX_LINKS:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            target = os.readlink("", dir_fd=descriptor)
            names[:0] = target.split("/")
            if target.startswith("/"):
                directory, parent = enter("/")
                yield directory, parent, users


def controllers(path: str, is_content_counted: bool = True) -> set[int]:
    """The users besides root and the caller who own a file, or can redirect its path. The file need not
    exist.

    STRANGER stands for a group, or for all users. `is_content_counted`: those count too if they may only
    write to the file.
    """
    users: set[int] = set()
    with contextlib.suppress(OSError):
        for descriptor, _, users in _walk(path):
            last = _others(descriptor, is_content_counted)
        return users | last
    return users


def safe_user(users: set[int]) -> int:
    """Whose rights give none of these controllers() more than they have: the caller's if there is none, the
    only one's, or a STRANGER's."""
    return STRANGER if len(users) > 1 else next(iter(users), os.geteuid())


def open_directory(path: str) -> int:
    """A descriptor of a directory, for dir_fd. Raises OSError, also for a link that another user can have
    placed."""
    with contextlib.ExitStack() as stack:
        for descriptor, found, users in _walk(path):
            if users and stat.S_ISLNK(found.st_mode):
                raise OSError(
                    errno.ELOOP,
                    f"its path has a symbolic link that {' and '.join(map(name_of, sorted(users)))} can "
                    "change",
                )
            stack.callback(os.close, last := os.dup(descriptor))
        result = os.open(".", os.O_PATH | os.O_DIRECTORY, dir_fd=last)
    return result


def open_regular(path: str) -> int:
    """A descriptor for reading a regular file. No device and no FIFO is opened. Raises OSError."""
    handle = os.open(path, os.O_PATH)
    try:
        if not stat.S_ISREG(os.fstat(handle).st_mode):
            raise OSError(errno.EINVAL, "not a regular file")
        return os.open(f"/proc/self/fd/{handle}", os.O_RDONLY)
    finally:
        os.close(handle)


def read_as(user: int, path: str) -> bytes:
    """The bytes of a small regular file, which is opened with the rights of `user`. Raises Failure."""

    def read() -> str:
        try:
            with open(open_regular(path), "rb") as file:
                data = file.read(MAX_FILE + 1)
        except OSError as error:
            raise Failure(error.strerror) from None
        if len(data) > MAX_FILE:
            raise Failure(os.strerror(errno.EFBIG))
        return data.hex()

    try:
        return bytes.fromhex(call(read, user, timeout=READ_SECONDS))
    except Failure as failure:
        raise Failure(f"can't read {path}: {failure}") from None
