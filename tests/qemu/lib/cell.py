# SPDX-License-Identifier: GPL-2.0-or-later
"""The QEMU programs under test: one cell is one set of binaries together with our driver, or with the C
driver."""

import contextlib
import copy
import glob
import os
import shlex
import signal
import subprocess
import sys
import threading
import time

from . import panics

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))))
BUILD = os.path.abspath(os.environ.get("QBR_BUILD") or os.path.join(TOP, "build"))

# Name: Debian tree of the binaries (None: this machine), version of QEMU, folder of our module or of the
# programs.
CELLS = {
    "debian12": ("bookworm", (7, 2), "in-bookworm/modules"),
    "debian13": ("trixie", (10, 0), "in-trixie/modules"),
    "debian12-dev": ("bookworm", (7, 2), "in-bookworm/modules-dev"),
    "debian13-dev": ("trixie", (10, 0), "in-trixie/modules-dev"),
    "debian13-backports": ("trixie-backports", (11, 1), "in-trixie-backports/modules"),
    "debian13-forky": ("trixie-forky", (10, 0), "in-trixie-forky/modules"),
    "debian13-arm64": ("trixie-arm64", (10, 0), "in-trixie-arm64/modules"),
    "qemu-7.2": (None, (7, 2), "qemu-7.2"),
    "qemu-7.2-builtin": (None, (7, 2), "qemu-7.2-builtin"),
    "qemu-10.0": (None, (10, 0), "qemu-10.0"),
    "qemu-10.0-builtin": (None, (10, 0), "qemu-10.0-builtin"),
    "qemu-10.2": (None, (10, 2), "qemu-10.2"),
    "qemu-10.2-builtin": (None, (10, 2), "qemu-10.2-builtin"),
    "qemu-11.1": (None, (11, 1), "qemu-11.1"),
    "qemu-11.1-builtin": (None, (11, 1), "qemu-11.1-builtin"),
    # The builds of `make check QEMU=FOLDER`.
    **{
        name: (None, tuple(map(int, name.removeprefix("qemu-local-").split("."))), name)
        for name in glob.glob("qemu-local-*[0-9]", root_dir=BUILD)
    },
}

# The trees whose QEMU is of another architecture: its emulator, and the tree that has the servers.
EMULATED = {"trixie-arm64": ("qemu-aarch64", "trixie")}

# The signals of a crash. Tests end processes with others.
CRASH_SIGNALS = (
    signal.SIGABRT,
    signal.SIGBUS,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGSEGV,
    signal.SIGSYS,
    signal.SIGTRAP,
)

_children = set()
_stopped = threading.Event()


def in_own_network():
    """Start this program again where no other user can reach its servers, unless that was done."""
    if os.geteuid():
        print("# without root, other users of this host can connect to the tests' NBD servers", flush=True)
    elif not os.environ.get("QBR_HOST_NETWORK"):
        script = os.path.join(TOP, "scripts", "servers", "in-network")
        os.execv(script, [script, sys.executable, *sys.orig_argv[1:]])


def spawn(argv, **popen):
    """Start a program in a session of its own, and remember it for kill_all()."""
    if _stopped.is_set():
        raise RuntimeError("interrupted")
    child = subprocess.Popen(argv, start_new_session=True, **popen)
    _children.difference_update([old for old in list(_children) if old.poll() is not None])
    _children.add(child)
    return child


def kill_all():
    """End every program that still runs, and let no other start."""
    _stopped.set()
    for child in list(_children):
        if child.poll() is None:
            # The group has the command of a fork server, too.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)


class Result:
    """What a program that ended left behind."""

    def __init__(self, argv, status, out, err, seconds):
        self.argv, self.status, self.out, self.err, self.seconds = argv, status, out, err, seconds

    def __str__(self):
        shown = " ".join(self.argv)
        return (
            f"{shown}\nexit status {self.status} after {self.seconds:.2f} "
            f"s\n{self.out[-1500:]}{self.err[-1500:]}"
        )


def fixed_gluster(suite):
    """The package with Gluster's fixed client."""
    found = glob.glob(os.path.join(BUILD, "deb", "gluster", suite, "glusterfs-common_*.deb"))
    if not found:
        raise RuntimeError(f"Gluster's fixed client is not built: scripts/gluster-deb.sh {suite}")
    return found[0]


class Tree:
    """A private Debian tree that stays mounted, so that a program starts in it within milliseconds.
    `has_gluster_fix`: its programs get the translators of fixed_gluster(). The servers keep Debian's."""

    _open = {}
    _lock = threading.Lock()

    @classmethod
    def get(cls, suite, has_gluster_fix=False):
        with cls._lock:
            if (suite, has_gluster_fix) not in cls._open:
                cls._open[suite, has_gluster_fix] = cls(suite, has_gluster_fix)
            return cls._open[suite, has_gluster_fix]

    @classmethod
    def close_all(cls):
        with cls._lock:
            for tree in cls._open.values():
                tree.holder.stdin.close()
                tree.holder.wait()
            cls._open.clear()

    def __init__(self, suite, has_gluster_fix):
        self._suite, self._libraries = suite, {}
        in_root = os.path.join(TOP, "scripts", "servers", "in-root")
        script = "echo ready; exec cat > /dev/null"
        if has_gluster_fix:
            script = f"""fix=/run/gluster-fix; mount --mkdir -t tmpfs fix $fix
                dpkg-deb -x {shlex.quote(fixed_gluster(suite))} $fix
                for path in /usr/lib/*/glusterfs/*/xlator; do mount --bind "$fix$path" "$path"; done
                {script}"""
        self.holder = subprocess.Popen(
            [in_root, suite, "sh", "-ec", script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        if self.holder.stdout.readline() != b"ready\n":
            raise RuntimeError(f"the {suite} tree can't be entered")
        # A container may be its own tree.
        is_here = os.path.samefile(f"/proc/{self.holder.pid}/ns/mnt", "/proc/self/ns/mnt")
        self._enter = [] if is_here else ["nsenter", f"--target={self.holder.pid}", "--mount", "--root", "--"]

    def argv(self, cwd, variables, argv):
        return [
            *self._enter,
            "/usr/bin/env",
            "-C",
            cwd,
            "-i",
            "PATH=/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME=/root",
            "LC_ALL=C",
            *(f"{name}={value}" for name, value in variables.items()),
            *argv,
        ]

    def library(self, name):
        """The path of tests/backends/NAME/NAME.c as a library for LD_PRELOAD. The tree's compiler builds it
        once in a run."""
        with self._lock:
            if name not in self._libraries:
                path = os.path.join(BUILD, "tests", "preload", self._suite, f"{name}.so")
                # Another run may be using the library.
                new, source = (
                    f"{path}.{os.getpid()}",
                    os.path.join(TOP, "tests", "backends", name, f"{name}.c"),
                )
                os.makedirs(os.path.dirname(path), exist_ok=True)
                subprocess.run(
                    self.argv(BUILD, {}, ["gcc", "-O2", "-shared", "-fPIC", "-pthread", "-o", new, source]),
                    check=True,
                )
                os.replace(new, path)
                self._libraries[name] = path
            return self._libraries[name]


class Cell:
    """Runs the programs of one cell; stock() and with_c_drivers() have the C driver. `driver`: the one that
    is tested."""

    def __init__(self, name, is_stock=False, is_c=False, servers=None, driver=None):
        suite, version, folder = CELLS[name]
        self.name, self.version, self.is_stock, self.is_c, self.prefix = name, version, is_stock, is_c, ()
        self.folder, self.driver = os.path.join(BUILD, folder), driver
        self.emulator, native = EMULATED.get(suite, (None, suite))
        self.suite, self.servers = suite, servers or native or host_suite()
        self._started, self.has_gluster_fix = [], False
        if is_stock and suite is None:
            # An integrated build has no C driver; the distribution's programs are the reference.
            self.suite = self.servers
            self.version = CELLS["debian12" if self.suite == "bookworm" else "debian13"][1]

    def stock(self):
        name = "debian13" if self.driver == "gluster" and not self.knows_gluster() else self.name
        return Cell(name, is_stock=True, servers=self.servers)

    def with_c_drivers(self):
        """The very same programs with QEMU's own drivers as modules (scripts/build/c-modules.sh). Programs
        that have our drivers in them have no place for modules: then those of the build with modules of the
        same version."""
        if self.suite:
            return self.stock()
        return Cell(self.name.removesuffix("-builtin"), is_c=True, servers=self.servers)

    def behind(self, *words):
        """The same cell, whose programs are started by these words."""
        cell = copy.copy(self)
        cell.prefix = words
        return cell

    def with_gluster_fix(self, has_fix):
        """The same cell, whose programs have Gluster's fixed client or Debian's."""
        cell = copy.copy(self)
        cell.has_gluster_fix = has_fix
        return cell

    def c_modules(self):
        return os.path.join(self.folder, "c-drivers")

    def knows_gluster(self):
        """Whether the programs have gluster in their schema and in their table of modules."""
        return self.suite is None or self.version < (11, 1)

    def loader(self):
        """The library that the programs need in LD_PRELOAD to use our driver, or None."""
        is_unknown = self.driver in ("quorum", "replication") or (
            self.driver == "gluster" and not self.knows_gluster()
        )
        return (
            os.path.join(self.folder, "qbr-loader.so")
            if self.suite and not self.is_stock and is_unknown
            else None
        )

    def is_builtin(self):
        return self.name.endswith("-builtin")

    def module(self, driver="gluster"):
        """The file that the programs must have loaded, or None when the driver is in the programs."""
        if self.is_builtin():
            return None
        return os.path.join(self.c_modules() if self.is_c else self.folder, f"block-{driver}.so")

    def missing(self, drivers=("gluster",)):
        """Why this cell can't run the tests of these drivers, or None."""
        wanted = [] if self.is_builtin() else [self.module(driver) for driver in drivers]
        if CELLS[self.name][0] is None:
            wanted.append(os.path.join(self.folder, "qemu-img"))
        for path in wanted:
            if not os.path.exists(path):
                return f"{path} is not there"
        return None

    def argv_program(self, program):
        """How another program of the same tree names it."""
        return program if self.suite else os.path.join(self.folder, program)

    def argv(self, program, args, cwd=None, variables=None):
        variables = dict(variables or {})
        cwd = cwd or BUILD
        if self.suite:
            if not self.is_stock:
                variables.setdefault("QEMU_MODULE_DIR", self.folder)
            if self.loader():
                variables.setdefault("LD_PRELOAD", self.loader())
            words = [*self.prefix, program, *args]
            return Tree.get(self.suite, self.has_gluster_fix).argv(
                cwd, *(self._emulated(variables, words) if self.emulator else (variables, words))
            )
        path = os.path.join(self.folder, program)
        if self.is_c:
            variables["QEMU_MODULE_DIR"] = self.c_modules()
        words = [f"{name}={value}" for name, value in variables.items()]
        return [
            "/usr/bin/env",
            "-C",
            cwd,
            "LC_ALL=C",
            *words,
            *self.prefix,
            path if os.path.exists(path) else program,
            *args,
        ]

    def _emulated(self, variables, words):
        """The variables and words with the emulator before QEMU's binary. Native binaries can't preload the
        loader."""
        preload = variables.pop("LD_PRELOAD", None)
        for index, word in enumerate(words):
            if word.startswith("qemu-"):
                return variables, [
                    *words[:index],
                    self.emulator,
                    *(("-E", f"LD_PRELOAD={preload}") if preload else ()),
                    f"/usr/bin/{word}",
                    *words[index + 1 :],
                ]
        return variables, words

    def start(self, program, *args, cwd=None, variables=None, **popen):
        watch = panics.Watch(spawn, self.argv(program, args, cwd, variables), popen)
        self._started.append((watch, " ".join(map(str, (program, *args)))))
        return watch.process

    def panics(self):
        """A line for each process of this cell that has panicked, on any thread."""
        return [f"{panic}: {command}" for watch, command in self._started if (panic := watch.panic())]

    def crashes(self):
        """A line for each process of this cell that has crashed or panicked."""
        return self.panics() + [
            f"{signal.Signals(-watch.process.returncode).name}: {command}"
            for watch, command in self._started
            if -(watch.process.poll() or 0) in CRASH_SIGNALS
        ]

    def run(self, program, *args, cwd=None, variables=None, timeout=90, stdin=None):
        child = self.start(
            program,
            *args,
            cwd=cwd,
            variables=variables,
            stdin=subprocess.PIPE if stdin else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        begin = time.monotonic()
        try:
            out, err = child.communicate(stdin.encode() if stdin else None, timeout=timeout)
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            out, err = child.communicate()
            err += f"\n(killed after {timeout} s)".encode()
        seconds = time.monotonic() - begin
        return Result(
            [program, *args],
            child.returncode,
            out.decode(errors="replace"),
            err.decode(errors="replace"),
            seconds,
        )


def host_suite():
    with open("/etc/os-release", encoding="utf-8") as release:
        names = [
            line.split("=", 1)[1].strip().strip('"')
            for line in release
            if line.startswith("VERSION_CODENAME=")
        ]
    return "bookworm" if names == ["bookworm"] else "trixie"
