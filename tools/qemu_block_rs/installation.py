# SPDX-License-Identifier: GPL-2.0-or-later
"""What the commands know about this machine: its QEMU, our modules, Gluster's client, the settings, and the
last rebuild."""

import glob
import json
import os
import re
import subprocess
from typing import Any, NamedTuple

TOOLS = "/usr/lib/qemu-block-rs"
QEMU_MODULES = "/usr/lib/x86_64-linux-gnu/qemu"
# One folder for each build of QEMU, named by its stamp. `select` and qbr-loader.c look in the same places, in
# the same order.
OURS = "/usr/lib/x86_64-linux-gnu/qemu-block-rs"
REBUILT = f"{OURS}/rebuilt"
LOADER = f"{OURS}/qbr-loader.so"
# Our files for Gluster's client that `rebuild` has built. The gluster driver also looks beside its module.
GLUSTER_FILES = f"{OURS}/gluster"
LIBGLUSTERFS = "/usr/lib/x86_64-linux-gnu/libglusterfs.so.0"
# The values of QEMU_MODULE_DIR that give one VM our rbd and gluster, or QEMU's own, whatever the host has.
OVERRIDES = {f"{TOOLS}/{name}": name for name in ("on", "off")}
SETTINGS = "/etc/default/qemu-block-rs"
SETTING_NAMES = ("DRIVERS", "SCRATCH_IMAGES", "MIRROR", "SECURITY_MIRROR")
RUN = "/run/qemu-block-rs"
LAST_REBUILD = f"{RUN}/rebuild.json"
LAST_GLUSTER_REBUILD = f"{RUN}/rebuild-gluster.json"
# The served sets of the quorum. Each has a file NAME.conf, a unit, and a directory with its sockets, in which
# a file appears when the daemon has opened the set.
SETS = "/etc/qemu-block-rs/quorum"
SET_UNIT = "qemu-block-rs-quorum@{}.service"
SET_SOCKETS = "/run/qemu-block-rs-quorum"
SET_READY = "ready"
ENABLED_UNITS = "/etc/systemd/system/multi-user.target.wants"
DRIVERS = ("gluster", "quorum", "rbd", "replication")
# The drivers that QEMU loads as modules, so that the setting DRIVERS can replace them.
SWITCHED = ("gluster", "rbd")
# Part of a message in qbr-host.c, and so of each of our modules, wherever it was copied to.
OUR_MARK = b"qemu-block-rs ABI"
# In the ELF note that meson.build gives the modules of a package.
OUR_VERSION = re.compile(rb'"name":"qemu-block-rs","version":"([0-9A-Za-z.+~:-]{1,100})"')
# The ELF note with a build ID, on a little-endian host.
BUILD_ID = re.compile(rb"\x04\0\0\0\x14\0\0\0\x03\0\0\0GNU\0(.{20})", re.DOTALL)


class GlusterPart(NamedTuple):
    """A file that our gluster driver loads into Gluster's client. packaging/gluster/make-NAME builds it."""

    name: str
    prefix: str
    # What `status` and `check` say without it.
    loss: str


HOOKS = GlusterPart(
    "hooks",
    "qbr-hooks",
    "our hooks are missing for the installed Gluster, so a change of a volume may crash a VM",
)
TRANSLATOR = GlusterPart(
    "translator",
    "qbr-replicate",
    "our replicate translator is missing for the installed Gluster, so replicated volumes are only partly "
    "protected against a brick that returns",
)
GLUSTER_PARTS = (HOOKS, TRANSLATOR)


class Binary(NamedTuple):
    """A program or module of QEMU: the stamp of its build, whether it is one of our modules, and the version
    of our package."""

    stamp: str | None
    is_ours: bool
    version: str | None


class WrongSetting(Exception):
    """The settings are refused. The text names the file, the line and the reason."""


def read(path: str) -> bytes | None:
    """The bytes of a file, or None if it can't be read."""
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return None


def describe(data: bytes) -> Binary:
    """The Binary that has these bytes."""
    stamp, version = re.search(rb"qemu_stamp_([0-9a-f]{40})", data), OUR_VERSION.search(data)
    return Binary(
        stamp[1].decode() if stamp else None, OUR_MARK in data, version[1].decode() if version else None
    )


def binary_at(path: str) -> Binary:
    """The Binary in an installed file; without a stamp if the file is missing."""
    return describe(read(path) or b"")


def stamp_of(path: str) -> str | None:
    """The stamp of the QEMU build that an installed program or module belongs to, or None."""
    return binary_at(path).stamp


def installed_modules() -> list[str]:
    """The paths of QEMU's block modules, and of ours."""
    return [
        path
        for folder in (QEMU_MODULES, f"{OURS}/*", f"{REBUILT}/*")
        for path in glob.glob(f"{folder}/block-*.so*")
    ]


def installed_stamp() -> str | None:
    """The stamp of the installed package qemu-block-extra, or None."""
    return stamp_of(f"{QEMU_MODULES}/block-rbd.so.distrib") or stamp_of(f"{QEMU_MODULES}/block-rbd.so")


def package_version(package: str, field: str = "Version") -> str | None:
    """A version field of an installed package, or None."""
    done = subprocess.run(
        ["dpkg-query", "-W", "-f", f"${{db:Status-Status}} ${{{field}}}", package],
        capture_output=True,
        text=True,
        check=False,
    )
    status, _, version = done.stdout.partition(" ")
    # dpkg remembers the version of a package that was removed but not purged.
    return version if version and status != "config-files" else None


def has_fixed_gluster_package() -> bool:
    """Whether the installed glusterfs-common has the version suffix of scripts/gluster-deb.sh."""
    try:
        return (package_version("glusterfs-common") or "").endswith("qbr3")
    except FileNotFoundError:
        # `check --modules` also runs on a host without dpkg.
        return False


def gluster_build() -> str | None:
    """The build ID of the installed libglusterfs; None without Gluster's client."""
    found = BUILD_ID.search(read(LIBGLUSTERFS) or b"")
    has_client = glob.glob(f"{os.path.dirname(LIBGLUSTERFS)}/glusterfs/*/xlator/cluster/replicate.so")
    return found[1].hex() if found and has_client else None


def rebuilt_part(part: GlusterPart) -> str:
    """Where `rebuild` puts a part for the installed Gluster."""
    return f"{GLUSTER_FILES}/{part.prefix}-{gluster_build()}.so"


def is_beside(part: GlusterPart, module: str | None) -> bool:
    name = os.path.basename(rebuilt_part(part))
    return bool(module and os.path.exists(f"{os.path.dirname(os.path.realpath(module))}/{name}"))


def has_part(part: GlusterPart, module: str | None) -> bool:
    """Whether our gluster module at this path gets a part. Gluster's fixed package has no hooks."""
    if is_beside(part, module) or os.path.exists(rebuilt_part(part)):
        return True
    return part is TRANSLATOR and has_fixed_gluster_package()


def why_missing(path: str) -> str | None:
    """Why the build of a module or a part has failed, if it was tried: the text of PATH.missing."""
    reason = read(f"{path}.missing")
    return None if reason is None else reason.decode(errors="replace").strip()


def module_for(stamp: str | None, driver: str) -> str | None:
    """The path of our module of a driver for the build `stamp`, or None."""
    paths = (f"{folder}/{stamp}/block-{driver}.so" for folder in (OURS, REBUILT))
    return next((path for path in paths if os.path.exists(path)), None)


def selected_drivers() -> list[str]:
    """The drivers for which a QEMU that starts now finds one of our modules."""
    return [driver for driver in SWITCHED if binary_at(f"{QEMU_MODULES}/block-{driver}.so").is_ours]


def setting(name: str, draft: str = "") -> str:
    """The value of a setting; in the file `draft`, if there is one. Raises WrongSetting."""
    done = subprocess.run(
        [f"{TOOLS}/setting", name, draft], capture_output=True, text=True, errors="replace", check=False
    )
    if done.returncode:
        raise WrongSetting(done.stderr.strip())
    return done.stdout.strip()


def last_rebuild(path: str) -> dict[str, Any]:
    """What `rebuild` did last since the boot, for QEMU or for Gluster: stamp, version (ours), result
    (running, done, failed, refused), reason, pid, attempts, time. Or {}."""
    try:
        return dict(json.loads(read(path) or "{}"))
    except ValueError:
        return {}


def set_names() -> list[str]:
    """The sets that have a definition."""
    return sorted(name.removesuffix(".conf") for name in glob.glob("*.conf", root_dir=SETS))


def enabled_sets() -> list[str]:
    """The sets whose units start at each boot."""
    return [name for name in set_names() if os.path.lexists(f"{ENABLED_UNITS}/{SET_UNIT.format(name)}")]


def is_served(name: str) -> bool:
    return os.path.exists(f"{SET_SOCKETS}/{name}/{SET_READY}")
