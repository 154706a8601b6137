# SPDX-License-Identifier: GPL-2.0-or-later
"""Build the modules for the installed build of QEMU from the ready archive, test them, and select them.
Also build our replicate translator for the installed build of Gluster.

usage: rebuild [--again | --at-boot | --stop]

qemu-block-rs-auto.service runs this, as root and never within dpkg. Fetching, compiling and testing are done
by a user without rights, and only the fetch and the scratch images have a network. Until the last step
nothing changes for QEMU, so this may fail or be killed at any time.
--again: at once, also for a build that has failed or was refused before.
--at-boot: if modules are missing, start the service and wait for it.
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
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from . import ceph_keys, privileges, updates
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
# The error of qemu-common.sh for another minor version, without its advice for developers.
UNTESTED = re.compile(r"the drivers were not tested with QEMU [\d.]*\d")


class Build(NamedTuple):
    """A build of QEMU, and the version of our package. What is not installed is empty."""

    stamp: str
    qemu: str
    version: str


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
    last = machine.last_rebuild()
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
        with open(f"{machine.LAST_REBUILD}.new", "w", encoding="utf-8") as file:
            json.dump(state, file)
        os.replace(f"{machine.LAST_REBUILD}.new", machine.LAST_REBUILD)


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
    )


def has_modules(build: Build) -> bool:
    if os.path.isdir(f"{machine.OURS}/{build.stamp}"):
        return True
    return all(
        machine.binary_at(f"{machine.REBUILT}/{build.stamp}/block-{driver}.so").version == build.version
        for driver in machine.DRIVERS
    )


def run(words: list[str], environment: dict[str, str] | None, files: Sequence[int] = ()) -> bytes:
    """The standard output of a command. If it fails, its messages go to the journal, and its last error is
    the reason."""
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
        errors = (
            re.findall(r"^error: (.*)", said, re.MULTILINE)
            or said.splitlines()
            or [f"exit status {done.returncode}"]
        )
        if untested := UNTESTED.match(errors[-1]):
            raise Refused(f"{untested[0]}. That needs a newer qemu-block-rs")
        raise Failed(errors[-1] + (": no space left on device" if "No space left on device" in said else ""))
    return done.stdout


def unprivileged(*words: str, network: bool = False, files: Sequence[int] = (), **variables: str) -> bytes:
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
    return run([*privileges.confined(USER, network), *words], environment, files)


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


def prepare(build: Build) -> None:
    # apt verifies the downloads of an earlier attempt again. Anything else may be incomplete.
    is_repeated = os.path.isdir(f"{WORK}/downloads/{build.qemu.split(':')[-1]}")
    clean_up(*(["downloads"] if is_repeated else []))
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
    if unprivileged("cat", f"{source}/.debian-source-version").decode().strip() != build.qemu:
        raise Failed(f"Debian's archive doesn't have the source of {build.qemu}")
    return source


def compile_modules(build: Build, source: str) -> None:
    """Leave the modules in STAGING, where only root can change them."""
    folder = (
        unprivileged(
            f"{PROJECT}/scripts/modules.sh",
            QEMU_SOURCE=source,
            GLUSTER_SOURCE="none",
            QBR_ARCHIVE=ARCHIVE,
            QBR_PACKAGE_VERSION=build.version,
        )
        .decode()
        .strip()
    )
    for driver in machine.DRIVERS:
        # Root opens no path that USER controls.
        write(f"{STAGING}/block-{driver}.so", unprivileged("cat", f"{folder}/block-{driver}.so"))
        if machine.stamp_of(f"{STAGING}/block-{driver}.so") != build.stamp:
            raise Failed("QEMU was updated during the rebuild")
    shutil.copy(f"{machine.OURS}/qbr-loader.so", STAGING)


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


def test_modules(images: list[str]) -> None:
    unprivileged(f"{PROJECT}/scripts/build/try-modules.sh", STAGING)
    pattern = 1 + os.urandom(1)[0] % 255
    for number, image in enumerate(images, 1):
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


def select(build: Build) -> None:
    """Move the modules into place, select them, and remove those of earlier builds."""
    with updates.between_updates():
        if installed_build() != build:
            raise Failed("QEMU was updated during the rebuild")
        folder = f"{machine.REBUILT}/{build.stamp}"
        os.makedirs(folder, exist_ok=True)
        # Each module is complete and tested by itself.
        for driver in machine.DRIVERS:
            os.replace(f"{STAGING}/block-{driver}.so", f"{folder}/block-{driver}.so")
        run([f"{machine.TOOLS}/select", "--locked"], None)
        for name in os.listdir(machine.REBUILT):
            if name != build.stamp:
                shutil.rmtree(f"{machine.REBUILT}/{name}")


def needed_translator(build: Build) -> str | None:
    """The name of the translator for the installed Gluster, unless this version of our package has one."""
    name = machine.translator_name()
    is_built = machine.read(f"{machine.TRANSLATORS}/{name}.version") == build.version.encode()
    is_packaged = machine.has_translator_beside(f"{machine.OURS}/{build.stamp}/block-gluster.so")
    return None if is_built or is_packaged else name


def build_translator(build: Build, name: str) -> None:
    """Earlier translators stay: a VM that is older than an update of Gluster may open its first volume."""
    source = unprivileged(
        f"{PROJECT}/scripts/build/gluster-source.sh",
        network=True,
        QBR_MIRROR=machine.setting("MIRROR"),
        QBR_SECURITY_MIRROR=machine.setting("SECURITY_MIRROR"),
    )
    unprivileged(f"{PROJECT}/packaging/gluster/make-translator", source.decode().strip(), WORK)
    write(f"{STAGING}/{name}", unprivileged("cat", f"{WORK}/{name}"))
    with updates.between_updates():
        if machine.translator_name() != name:
            raise Failed("Gluster was updated during the rebuild")
        os.makedirs(machine.TRANSLATORS, exist_ok=True)
        os.replace(f"{STAGING}/{name}", f"{machine.TRANSLATORS}/{name}")
        write(f"{machine.TRANSLATORS}/{name}.version", build.version.encode())


def follow_gluster(build: Build, is_prepared: bool) -> bool:
    """Get the translator for the installed Gluster; whether nothing is missing then. The modules work without
    it, so a failure stops nothing else."""
    name = needed_translator(build)
    if not name:
        return True
    say("building the replicate translator for Gluster")
    try:
        if not is_prepared:
            prepare(build)
        build_translator(build, name)
    except (Failed, machine.WrongSetting, OSError) as error:
        say(f"error: no new replicate translator for Gluster: {error}")
        return False
    finally:
        if not is_prepared:
            clean_up()
    say("new VMs get the replicate translator")
    return True


def follow(build: Build, again: bool) -> bool:
    """Get modules for a build, and the translator; whether the host has both then."""
    if not all(build):
        return True
    if has_modules(build):
        # A rebuild, or an update, may have been interrupted before it had selected them.
        return updates.select_after_update() and follow_gluster(build, is_prepared=False)
    if not again and (reason := why_not_now(last_attempt(build))):
        say(f"error: no new modules for QEMU {build.qemu}: {reason}")
        return False
    try:
        step(build, f"fetching the source of QEMU {build.qemu}", is_new_attempt=True)
        settings = {name: machine.setting(name) for name in machine.SETTING_NAMES}
        prepare(build)
        source = fetch(build, settings)
        step(build, "compiling the modules")
        compile_modules(build, source)
        step(build, "testing the modules")
        test_modules(settings["SCRATCH_IMAGES"].split())
        has_translator = follow_gluster(build, is_prepared=True)
        select(build)
    except (Failed, machine.WrongSetting, OSError) as error:
        clean_up("downloads", "log")
        record(build, getattr(error, "result", Failed.result), str(error))
        say(f"error: no new modules for QEMU {build.qemu}: {error}")
        if not machine.module_for(build.stamp, "rbd"):
            say(
                "VMs start with QEMU's own drivers. Those that ask for our quorum or replication don't start."
            )
        else:
            say("VMs start with the modules of an earlier version of qemu-block-rs.")
        return False
    clean_up()
    record(build, "done", "")
    say(f"the modules for QEMU {build.qemu} are selected")
    return has_translator


def at_boot() -> int:
    """Only the service waits for the network, so a host that has its modules boots without a delay."""
    build = installed_build()
    if not all(build) or has_modules(build):
        # Not select_after_update(): a dpkg that runs at the boot may be waiting for libvirt, which waits for
        # this.
        with updates.lock(updates.SELECT_LOCK, fcntl.flock):
            return 0 if updates.dpkg_is_busy() or updates.select_locked() else 1
    say(f"libvirt waits for the modules for QEMU {build.qemu}")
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
        done: tuple[Build, str | None] | None = None
        succeeded = True
        # systemd doesn't start the service again for an update that comes while it runs.
        while True:
            updates.wait_for_dpkg()
            build, translator = installed_build(), machine.translator_name()
            if (build, translator) == done:
                return 0 if succeeded else 1
            done, succeeded = (build, translator), follow(build, bool(arguments))
