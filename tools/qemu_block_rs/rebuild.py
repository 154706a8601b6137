# SPDX-License-Identifier: GPL-2.0-or-later
"""Build the modules for the installed build of QEMU from the ready archive, test them, and select them.
Also build our hooks and our replicate translator for the installed build of Gluster.

usage: rebuild [--again | --at-boot | --stop]

qemu-block-rs-auto.service runs this, as root and never within dpkg. Fetching, compiling and testing are done
by a user without rights, and only the fetch and the scratch images have a network. Until the last step
nothing changes for QEMU, so this may fail or be killed at any time. If one file fails, the others are
still installed; FILE.missing keeps the reason, and later attempts build only what is missing.
--again: at once, also for a build that has failed or was refused before.
--at-boot: if the host's VMs lack a module, or a missing file was not tried yet, start the service and wait.
--stop: end a running rebuild, and wait for its processes; before the package is removed.
"""

import contextlib
import fcntl
import json
import os
import pwd
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from . import ceph_keys, demand, privileges, processes, updates
from . import installation as machine
from .check.disks import Client

USER = "_qemu-block-rs"
PROJECT = "/usr/share/qemu-block-rs"
ARCHIVE = "/usr/lib/x86_64-linux-gnu/libqemu_block_rs.a"
CACHE = "/var/cache/qemu-block-rs"
WORK = f"{CACHE}/work"
# Beside the selected modules, so that a rename moves a file there.
STAGING = f"{machine.REBUILT}/.new"
LOCK = f"{machine.RUN}/rebuild.lock"
# Bytes. Much more than a rebuild takes, as machines may have their disks on the same file system.
NEEDED_SPACE = 2 << 30
# Seconds without another attempt after the first, second, ... failure for one build. The timer adds up to 45
# minutes.
PAUSES = (0, 1 * 3600, 2 * 3600, 4 * 3600, 8 * 3600)
# The exit status of modules.sh if a driver has failed.
INCOMPLETE = 3
# The error of qemu-common.sh for another minor version, without its advice for developers.
UNTESTED = re.compile(r"the drivers were not tested with QEMU [\d.]*\d")


class Build(NamedTuple):
    """A build of QEMU or Gluster: its stamp or build ID, the version of its source, the version of our
    package, and the file with the last attempt. What is not installed is empty."""

    stamp: str
    source: str
    version: str
    record: str


class Failed(Exception):
    """The rebuild has failed, and may succeed later."""

    result = "failed"


class Refused(Failed):
    """This version of the package will never have modules for this build of QEMU."""

    result = "refused"


def say(text: str) -> None:
    print(text, flush=True)


def last_attempt(build: Build) -> dict[str, Any]:
    """What `record` has left of this build, or {}."""
    last = machine.last_rebuild(build.record)
    return (
        last
        if (last.get("stamp"), last.get("version")) == (build.stamp, build.version)
        and last["result"] != "done"
        else {}
    )


def record(build: Build, result: str, reason: str, is_new_attempt: bool = False) -> None:
    """Leave the state for `status`, and for the next attempt."""
    state = {
        "stamp": build.stamp,
        "version": build.version,
        "result": result,
        "reason": reason,
        "pid": os.getpid(),
        "attempts": last_attempt(build).get("attempts", 0) + is_new_attempt,
        "time": time.monotonic(),
    }
    with contextlib.suppress(OSError):
        with open(f"{build.record}.new", "w", encoding="utf-8") as file:
            json.dump(state, file)
        os.replace(f"{build.record}.new", build.record)


def step(build: Build, text: str, is_new_attempt: bool = False) -> None:
    say(text)
    record(build, "running", text, is_new_attempt)


def why_not_now(last: dict[str, Any]) -> str | None:
    """Why no attempt is due after the attempt `last`, or None."""
    if last.get("result") == Refused.result:
        return str(last["reason"])
    pause = PAUSES[min(last.get("attempts", 1), len(PAUSES)) - 1]
    remaining = last.get("time", 0) + pause - time.monotonic()
    if remaining > 0:
        return (
            f"{last['attempts']} attempts have failed, so there is none for {remaining / 60:.0f} minutes; "
            "`qemu-block-rs rebuild` makes one now"
        )
    return None


def installed_build() -> Build:
    return Build(
        machine.installed_stamp() or "",
        machine.package_version("qemu-block-extra", "source:Version") or "",
        machine.package_version("qemu-block-rs-auto") or "",
        machine.LAST_REBUILD,
    )


def installed_gluster() -> Build:
    return Build(
        machine.gluster_build() or "",
        machine.package_version("libglusterfs0", "source:Version") or "",
        machine.package_version("qemu-block-rs-auto") or "",
        machine.LAST_GLUSTER_REBUILD,
    )


def rebuilt_module(build: Build, driver: str) -> str:
    return f"{machine.REBUILT}/{build.stamp}/block-{driver}.so"


def needed_drivers(build: Build) -> list[str]:
    """The drivers without a module of a package, and without one that this version has built."""
    return [
        driver
        for driver in machine.DRIVERS
        if not os.path.exists(f"{machine.OURS}/{build.stamp}/block-{driver}.so")
        and machine.binary_at(rebuilt_module(build, driver)).version != build.version
    ]


def needed_parts(gluster: Build) -> list[machine.GlusterPart]:
    """The same for the installed Gluster. Only our gluster module loads these files, so a module of an
    earlier version keeps those that were built with it."""
    module = machine.module_for(machine.installed_stamp(), "gluster")
    if not module or not all(gluster):
        return []
    is_current = machine.binary_at(module).version == gluster.version

    def is_needed(part: machine.GlusterPart) -> bool:
        path = machine.rebuilt_part(part)
        is_outdated = machine.read(f"{path}.version") != gluster.version.encode()
        return not os.path.exists(path) or (is_current and is_outdated)

    return [part for part in machine.GLUSTER_PARTS if not machine.is_beside(part, module) and is_needed(part)]


def run(
    words: list[str], environment: dict[str, str] | None, files: Sequence[int] = (), tolerated: int = 0
) -> bytes:
    """The standard output of a command. If it fails, its messages go to the journal, and its last error is
    the reason. The exit status `tolerated` raises nothing."""
    done = subprocess.run(
        words,
        env=environment,
        cwd="/",
        stdin=subprocess.DEVNULL,
        capture_output=True,
        pass_fds=files,
        check=False,
    )
    if done.returncode:
        said = done.stderr.decode(errors="replace").strip()
        say(said)
        if done.returncode == tolerated:
            return done.stdout
        errors = (
            re.findall(r"^error: (.*)", said, re.MULTILINE)
            or said.splitlines()
            or [f"exit status {done.returncode}"]
        )
        if untested := UNTESTED.match(errors[-1]):
            raise Refused(f"{untested[0]}. That needs a newer qemu-block-rs")
        raise Failed(errors[-1] + (": no space left on device" if "No space left on device" in said else ""))
    return done.stdout


def unprivileged(
    *words: str, network: bool = False, files: Sequence[int] = (), tolerated: int = 0, **variables: str
) -> bytes:
    """Run a command as USER, with the descriptors `files`. No child of the command stays behind."""
    environment = {
        "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
        "LC_ALL": "C.UTF-8",
        "HOME": WORK,
        "TMPDIR": WORK,
        "QBR_BUILD": WORK,
        "QBR_NO_INSTALL": "1",
        "QBR_NO_ROOT": "1",
        **variables,
    }
    environment.update((name, value) for name, value in os.environ.items() if name.endswith("_proxy"))
    return run([*privileges.confined(USER, network), *words], environment, files, tolerated)


def write(path: str, data: bytes) -> None:
    with open(path, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def clean_up(*kept: str) -> None:
    """Remove the files of a rebuild, except these directories of WORK."""
    shutil.rmtree(STAGING, ignore_errors=True)
    with contextlib.suppress(OSError):
        for entry in list(os.scandir(WORK)):
            if not entry.is_dir(follow_symlinks=False):
                os.remove(entry)
            elif entry.name not in kept:
                shutil.rmtree(entry, ignore_errors=True)
        os.rmdir(WORK)


def prepare(*kept: str) -> None:
    clean_up(*kept)
    os.makedirs(CACHE, exist_ok=True)
    free = shutil.disk_usage(CACHE).free
    if free < NEEDED_SPACE:
        raise Failed(f"{CACHE} has {free >> 20} MiB of free space, and {NEEDED_SPACE >> 20} MiB are needed")
    os.makedirs(STAGING)
    os.makedirs(WORK, 0o700, exist_ok=True)
    shutil.chown(WORK, USER, pwd.getpwnam(USER).pw_gid)
    # Without their mark, the scripts refuse a directory that has downloads.
    unprivileged("touch", f"{WORK}/.qbr-build")


def fetch(build: Build, settings: dict[str, str]) -> str:
    """The folder with the source of the build. apt checks it against the keys of Debian's archive."""
    if machine.stamp_of("/usr/bin/qemu-img") != build.stamp:
        raise Failed("the packages qemu-utils and qemu-block-extra are of different builds")
    source = (
        unprivileged(
            f"{PROJECT}/scripts/build/qemu-source.sh",
            "installed",
            network=True,
            QBR_DOWNLOADS=f"{WORK}/downloads",
            QBR_MIRROR=settings["MIRROR"],
            QBR_SECURITY_MIRROR=settings["SECURITY_MIRROR"],
        )
        .decode()
        .strip()
    )
    if unprivileged("cat", f"{source}/.debian-source-version").decode().strip() != build.source:
        raise Failed(f"Debian's archive doesn't have the source of {build.source}")
    return source


def compile_modules(build: Build, source: str, drivers: list[str]) -> dict[str, str]:
    """Leave the modules in STAGING, where only root can change them. Returns why the others have failed."""
    folder = (
        unprivileged(
            f"{PROJECT}/scripts/modules.sh",
            *drivers,
            tolerated=INCOMPLETE,
            QEMU_SOURCE=source,
            GLUSTER_SOURCE="none",
            QBR_ARCHIVE=ARCHIVE,
            QBR_PACKAGE_VERSION=build.version,
        )
        .decode()
        .strip()
    )
    # Root opens no path that USER controls.
    names = unprivileged("ls", folder).decode().split()
    if "qbr-absent.so" in names:
        write(f"{STAGING}/qbr-absent.so", unprivileged("cat", f"{folder}/qbr-absent.so"))
    failures = {}
    for driver in drivers:
        name = f"block-{driver}.so"
        if name not in names:
            reason = unprivileged("cat", f"{folder}/{name}.missing").decode(errors="replace")
            failures[driver] = processes.escaped(reason.strip())
            continue
        write(f"{STAGING}/{name}", unprivileged("cat", f"{folder}/{name}"))
        if machine.stamp_of(f"{STAGING}/{name}") != build.stamp:
            raise Failed("QEMU was updated during the rebuild")
    shutil.copy(machine.LOADER, STAGING)
    return failures


@contextlib.contextmanager
def handed_over(image: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the name of a scratch image for USER, and the arguments of unprivileged() that give it Ceph's
    configuration and the one key."""
    if not image.startswith("rbd:"):
        yield image, {}
        return
    options = ceph_keys.options_in(image)
    client = Client(options.get("id", "admin"))
    access = ceph_keys.collect(
        options.get("conf") or ceph_keys.default_conf(), [client], options.get("keyring")
    )
    key = (
        privileges.read_as(0, options["keyfile"])
        if "keyfile" in options
        else (access.keys[client] or "").encode()
    )
    image, files = f"{ceph_keys.CLIENT_OPTION.sub('', image)}:id={client.user}", []
    with contextlib.ExitStack() as stack:
        for option, data in (("conf", access.text), ("keyfile", key.strip())):
            if data:
                files.append(os.memfd_create(option))
                stack.callback(os.close, files[-1])
                os.write(files[-1], data)
                image += f":{option}=/proc/self/fd/{files[-1]}"
        yield image, {"files": files, "CEPH_ARGS": " ".join(access.arguments)}


def drivers_of(image: str) -> Sequence[str]:
    """The drivers that a scratch image may need."""
    return [driver for driver in machine.SWITCHED if image.startswith(driver)] or machine.SWITCHED


def test_module(driver: str, images: list[str]) -> None:
    unprivileged(f"{PROJECT}/scripts/build/try-modules.sh", STAGING, driver)
    pattern = 1 + os.urandom(1)[0] % 255
    for number, image in enumerate(images, 1):
        if driver not in drivers_of(image):
            continue
        try:
            with handed_over(image) as (name, more):
                for command in ("write", "read"):
                    unprivileged(
                        "timeout",
                        "120",
                        "/usr/bin/qemu-io",
                        "-f",
                        "raw",
                        "-c",
                        f"{command} -P {pattern} 0 1M",
                        "-c",
                        "flush",
                        name,
                        network=True,
                        QEMU_MODULE_DIR=STAGING,
                        LD_PRELOAD=f"{STAGING}/qbr-loader.so",
                        **more,
                    )
        except privileges.Failure as error:
            raise Failed(f"scratch image {number} of {machine.SETTINGS}: {error}") from error
        except Failed as error:
            raise Failed(
                f"{USER} could not write and read scratch image {number} of {machine.SETTINGS}"
            ) from error


def install(path: str, failure: str | None) -> None:
    """Move a file from STAGING to `path`, or else leave the reason there. What an earlier version of our
    package has built for the same build stays in use."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    if failure is not None:
        write(f"{path}.missing", f"{failure}\n".encode())
        return
    os.replace(f"{STAGING}/{os.path.basename(path)}", path)
    with contextlib.suppress(FileNotFoundError):
        os.remove(f"{path}.missing")


def select(build: Build, drivers: list[str], failures: dict[str, str]) -> None:
    """Move the modules into place, select them, and remove those of earlier builds."""
    with updates.between_updates():
        if installed_build() != build:
            raise Failed("QEMU was updated during the rebuild")
        # Only a passed test has shown that the stand-in fits.
        if set(drivers) - set(failures):
            install(f"{machine.REBUILT}/{build.stamp}/qbr-absent.so", None)
        # Each module is complete and tested by itself.
        for driver in drivers:
            install(rebuilt_module(build, driver), failures.get(driver))
        run([f"{machine.TOOLS}/select", "--locked"], None)
        for name in os.listdir(machine.REBUILT):
            if name != build.stamp:
                shutil.rmtree(f"{machine.REBUILT}/{name}")


def summary(failures: dict[str, str]) -> str:
    return "; ".join(f"{name}: {reason}" for name, reason in failures.items())


def build_modules(build: Build, drivers: list[str]) -> None:
    """Raises Failed if any of them is missing afterwards."""
    step(build, f"fetching the source of QEMU {build.source}", is_new_attempt=True)
    settings = {name: machine.setting(name) for name in machine.SETTING_NAMES}
    # apt verifies the downloads of an earlier attempt again. Anything else may be incomplete.
    is_repeated = os.path.isdir(f"{WORK}/downloads/{build.source.split(':')[-1]}")
    prepare(*(["downloads"] if is_repeated else []))
    source = fetch(build, settings)
    step(build, "compiling the modules")
    failures = compile_modules(build, source, drivers)
    step(build, "testing the modules")
    for driver in drivers:
        try:
            if driver not in failures:
                test_module(driver, settings["SCRATCH_IMAGES"].split())
        except Failed as error:
            failures[driver] = str(error)
            # The loader would load it in the tests of the others.
            os.remove(f"{STAGING}/block-{driver}.so")
    select(build, drivers, failures)
    if built := [driver for driver in drivers if driver not in failures]:
        say(f"the modules for QEMU {build.source} are selected: {', '.join(built)}")
    if failures:
        raise Failed(summary(failures))


def build_part(gluster: Build, part: machine.GlusterPart) -> str | None:
    """Returns why the part can't be built. Earlier files stay: a VM that is older than an update of Gluster
    may open its first volume."""
    path, source, failure = machine.rebuilt_part(part), b"", None
    name = os.path.basename(path)
    try:
        if part is machine.TRANSLATOR:
            source = unprivileged(
                f"{PROJECT}/scripts/build/gluster-source.sh",
                network=True,
                QBR_MIRROR=machine.setting("MIRROR"),
                QBR_SECURITY_MIRROR=machine.setting("SECURITY_MIRROR"),
            )
        unprivileged(f"{PROJECT}/packaging/gluster/make-{part.name}", source.decode().strip(), WORK)
        write(f"{STAGING}/{name}", unprivileged("cat", f"{WORK}/{name}"))
    except (Failed, machine.WrongSetting) as error:
        failure = str(error)
    with updates.between_updates():
        if installed_gluster() != gluster:
            raise Failed("Gluster was updated during the rebuild")
        install(path, failure)
        if failure is None:
            write(f"{path}.version", gluster.version.encode())
            say(f"new VMs get our {part.name} for Gluster {gluster.source}")
    return failure


def build_parts(gluster: Build, parts: list[machine.GlusterPart]) -> None:
    """Raises Failed if any of them is missing afterwards."""
    step(gluster, f"building our files for Gluster {gluster.source}", is_new_attempt=True)
    prepare("downloads", "log")
    failures = {}
    for part in parts:
        try:
            if failure := build_part(gluster, part):
                failures[part.name] = failure
        except Failed as error:
            failures[part.name] = str(error)
    if failures:
        raise Failed(summary(failures))


def attempt(build: Build, goal: str, again: bool, action: Callable[[], None]) -> bool:
    """Run `action` if an attempt is due, and record the result. Whether it has succeeded."""
    if not again and (reason := why_not_now(last_attempt(build))):
        say(f"error: {goal}: {reason}")
        return False
    try:
        action()
    except (Failed, machine.WrongSetting, OSError) as error:
        clean_up("downloads", "log")
        record(build, getattr(error, "result", Failed.result), str(error))
        say(f"error: {goal}: {error}")
        return False
    record(build, "done", "")
    return True


def say_effects(build: Build) -> None:
    for driver in needed_drivers(build):
        if machine.module_for(build.stamp, driver):
            say(f"VMs start with the {driver} module of an earlier version of qemu-block-rs.")
        elif driver in demand.switchable():
            say(f"VMs start with QEMU's own {driver} driver.")
        else:
            say(f"VMs that ask for our {driver} driver don't start.")


def follow(build: Build, gluster: Build, again: bool) -> bool:
    """Get the modules for a build of QEMU, and the files for Gluster; whether the host has all then."""
    if not all(build):
        return True
    # A rebuild, or an update, may have been interrupted before it had selected them.
    results = [updates.select_after_update()]
    if drivers := needed_drivers(build):
        goal = f"not all modules for QEMU {build.source} were built"
        results.append(attempt(build, goal, again, lambda: build_modules(build, drivers)))
        say_effects(build)
    else:
        # A package may have brought what the last attempt could not build.
        record(build, "done", "")
    if parts := needed_parts(gluster):
        goal = f"not all files for Gluster {gluster.source} were built"
        results.append(attempt(gluster, goal, again, lambda: build_parts(gluster, parts)))
    if all(results):
        clean_up()
    return all(results)


def is_awaited(build: Build, driver: str, in_use: set[str]) -> bool:
    """Whether a boot waits for a needed module. After a failure it does so only if VMs have no other module,
    as the cause may have passed. Each user of the loader counts for replication, but a COLO pair never starts
    at a boot."""
    paths = (rebuilt_module(build, driver), f"{machine.OURS}/{build.stamp}/block-{driver}.so")
    if all(machine.why_missing(path) is None for path in paths):
        return True
    return driver in in_use and driver != "replication" and not machine.module_for(build.stamp, driver)


def is_worth_waiting(build: Build) -> bool:
    """Whether a module is awaited, or a file for Gluster was not tried yet. The timer repeats the rest."""
    in_use = set(machine.DRIVERS)
    with contextlib.suppress(machine.WrongSetting):
        in_use = demand.drivers_in_use(machine.setting("DRIVERS").split(), [])
    parts = needed_parts(installed_gluster()) if "gluster" in in_use else []
    return any(is_awaited(build, driver, in_use) for driver in needed_drivers(build)) or any(
        machine.why_missing(machine.rebuilt_part(part)) is None for part in parts
    )


def at_boot() -> int:
    """Only the service waits for the network, so a host that has its modules boots without a delay."""
    build = installed_build()
    if not all(build) or not is_worth_waiting(build):
        # Not select_after_update(): a dpkg that runs at the boot may be waiting for libvirt, which waits for
        # this.
        with updates.lock(updates.SELECT_LOCK, fcntl.flock):
            return 0 if updates.dpkg_is_busy() or updates.select_locked() else 1
    say(f"libvirt waits for the rebuild for QEMU {build.source}")
    return subprocess.run(["systemctl", "start", "qemu-block-rs-auto.service"], check=False).returncode


def user_has_processes() -> bool:
    """Zombies don't count."""
    with contextlib.suppress(KeyError):
        pattern = re.compile(
            rb"^State:\t[^ZX].*^Uid:\t%d\t" % pwd.getpwnam(USER).pw_uid, re.MULTILINE | re.DOTALL
        )
        return any(
            pattern.search(machine.read(f"/proc/{name}/status") or b"")
            for name in os.listdir("/proc")
            if name.isdigit()
        )
    return False


def stop() -> int:
    end = time.monotonic() + 60
    while (holder := updates.lock_holder(LOCK)) or user_has_processes():
        if time.monotonic() > end:
            sys.exit("qemu-block-rs: the rebuild doesn't end")
        if holder:
            with contextlib.suppress(ProcessLookupError):
                os.kill(holder, signal.SIGKILL)
        time.sleep(0.1)
    return 0


def main(words: list[str]) -> int:
    arguments = words[1:]
    if arguments not in ([], ["--again"], ["--at-boot"], ["--stop"]):
        sys.exit(__doc__)
    if os.geteuid():
        sys.exit("qemu-block-rs: rebuild needs root")
    os.umask(0o022)
    if arguments == ["--stop"]:
        return stop()
    if arguments == ["--at-boot"]:
        return at_boot()
    if sys.stdout.isatty():
        # Each step collects its output, and can take minutes.
        signal.signal(signal.SIGALRM, lambda *_: os.write(1, b"still running\n"))
        signal.setitimer(signal.ITIMER_REAL, 30, 30)
    with updates.lock(LOCK, fcntl.lockf):
        done: tuple[Build, Build] | None = None
        succeeded = True
        # systemd doesn't start the service again for an update that comes while it runs.
        while True:
            updates.wait_for_dpkg()
            builds = installed_build(), installed_gluster()
            if builds == done:
                return 0 if succeeded else 1
            done, succeeded = builds, follow(*builds, bool(arguments))
