# SPDX-License-Identifier: GPL-2.0-or-later
"""The kinds of findings of `check`, each with what to do; and when a row of docs/differences.md applies to an
image."""

import re
from collections.abc import Callable
from dataclasses import dataclass

from .. import installation as machine
from .ceph import Properties
from .disks import Disk
from .drivers import Node


@dataclass(frozen=True)
class Finding:
    """What the subjects of a finding share. `state`: what it makes of the result; "critical" only if a VM
    may not start or work after the switch."""

    kind: str
    state: str
    text: str
    advice: str


# Those without a text get the text of each case.
REFUSED = Finding(
    "refused",
    "critical",
    "",
    "Keep the VM on QEMU's driver, or follow /usr/share/doc/qemu-block-rs/docs/troubleshooting.md.",
)
MISMATCH = Finding(
    "mismatch",
    "critical",
    "",
    "Don't switch, and report this. 'rbd object-map check' shows whether the snapshot's object map is wrong.",
)
BAD_CONFIGURATION = Finding(
    "configuration",
    "critical",
    "",
    "Correct the file. QEMU's driver ignores such a default file, so its settings, such as ms_client_mode, "
    "take effect only afterwards.",
)
CLOSED_CONFIGURATION = Finding(
    "configuration",
    "warning",
    "",
    "Let QEMU's user read the file. With either driver a VM runs without the file's settings, such as "
    "ms_client_mode, or doesn't start if its disk names the file.",
)
NOT_CHECKED = Finding(
    "not-checked",
    "unknown",
    "",
    "Check again as root on the VM's host, while its servers answer. Until then, a switch may stop that VM.",
)
READ_ONLY = Finding(
    "read-only",
    "ok",
    "",
    "Give VMs the image only as a read-only disk. QEMU's driver can't write to it either.",
)
BROKEN = Finding(
    "broken",
    "ok",
    "",
    "Correct or remove the domain. QEMU's driver can't open this disk either.",
)
SETTING = Finding(
    "setting",
    "warning",
    "",
    "Remove the setting, or do without its effect. The VM starts, and logs this warning.",
)
GLUSTER_COMPLETE = Finding(
    "gluster",
    "ok",
    "the image is on Gluster, and was not opened",
    "Start its VM as a canary before you switch the host.",
)
GLUSTER_MISSING = {
    part: Finding(
        f"gluster-{part.name}",
        "warning",
        part.loss,
        "Install qemu-block-rs-auto. If it is installed, `qemu-block-rs rebuild` shows why the build fails.",
    )
    for part in machine.GLUSTER_PARTS
}
SHUT_OFF = Finding(
    "shut-off",
    "ok",
    "the domain is shut off, so a backing file in this image's header was not checked",
    "If the image has a backing file on Ceph, check that pool.",
)
MINUS_ADVICE = "Put a minus sign before the number of vote-threshold, which QEMU's driver refuses."
MEMBERS_WITHOUT_LOADER = Finding(
    "quorum",
    "critical",
    "the domain lacks LD_PRELOAD, so QEMU's own quorum driver gets these members, and corrupts them",
    f"Don't start the VM before it has LD_PRELOAD. {MINUS_ADVICE} If it has run so, check its file systems.",
)
EXPOSED_MEMBERS = Finding(
    "quorum",
    "warning",
    "without LD_PRELOAD or our package, QEMU's own quorum driver would get these members, and corrupt them",
    MINUS_ADVICE,
)
MAYBE_MEMBERS = Finding(
    "quorum",
    "warning",
    "a child can't be read; if the children are members, QEMU's own quorum driver could corrupt them",
    f"Leave plain children as they are. For members: {MINUS_ADVICE}",
)
BLOCKLIST_ADVICE = "Give the user the monitor capability 'profile rbd', with 'ceph auth caps'."
SHARING_ADVICE = (
    "If VMs share the disk on purpose, give it <shareable/> in each domain, or run 'rbd config image set "
    "IMAGE rbd_default_map_options rw'."
)


@dataclass(frozen=True)
class Case:
    """An image that has opened. `disk`: as it has opened. `may_blocklist`: of its Ceph user."""

    image: Properties
    disk: Disk
    node: Node
    may_blocklist: bool

    def takes_lock(self) -> bool:
        return self.disk.is_writable and "exclusive_lock" in self.image.features

    def has_map_option(self, option: str) -> bool:
        text = re.sub(r"\s*=\s*", "=", value(self.image, "rbd_default_map_options").lower())
        return self.disk.is_writable and option in text.replace(",", " ").split()

    def claims_lock(self) -> bool:
        """Whether the VM needs the lock for itself, from its start on. The check's node has no writer, so its
        open doesn't show that."""
        return self.takes_lock() and self.has_map_option("exclusive")

    def refuses_second_writer(self) -> bool:
        is_exempt = self.disk.is_shareable or self.has_map_option("rw") or self.has_map_option("exclusive")
        return self.takes_lock() and not is_exempt


def value(image: Properties, name: str) -> str:
    """A setting as text; empty if this Ceph doesn't know it."""
    return image.settings[name].value.strip() if name in image.settings else ""


def is_on(image: Properties, name: str) -> bool:
    """Whether a setting is true, or a number other than 0."""
    return not re.fullmatch(r"(?i)|false|no|off|[0.]+[a-z]*", value(image, name))


def is_override(image: Properties, name: str) -> bool:
    """Whether the pool or the image makes a setting."""
    return name in image.settings and image.settings[name].level != "client"


def reads_ahead(image: Properties) -> bool:
    return is_on(image, "rbd_readahead_max_bytes") and (
        is_on(image, "rbd_cache") or not is_override(image, "rbd_cache")
    )


def has_read_limit(image: Properties) -> bool:
    return any(is_on(image, f"rbd_qos_{name}_limit") for name in ("iops", "bps", "read_iops", "read_bps"))


def difference(
    kind: str, applies: Callable[[Case], bool], text: str, advice: str, state: str = "ok"
) -> tuple[Finding, Callable[[Case], bool]]:
    return Finding(kind, state, text, advice), applies


DIFFERENCES = (
    difference(
        "one-writer",
        lambda case: case.claims_lock() and (case.disk.is_shareable or case.disk.has_two_vms),
        "the disk is shared, but with 'exclusive' in rbd_default_map_options only one VM can start with it",
        "Exempt the image: 'rbd config image set IMAGE rbd_default_map_options rw'.",
        "critical",
    ),
    difference(
        "one-writer",
        lambda case: case.claims_lock() and case.image.has_user_lock,
        "with 'exclusive' in rbd_default_map_options, a lock of 'rbd lock add' keeps the VM from starting",
        "Run 'rbd lock remove' if nobody uses the image.",
        "critical",
    ),
    difference(
        "second-writer",
        lambda case: case.refuses_second_writer() and case.disk.has_two_vms,
        "two running VMs write to the image without <shareable/>; with our driver only one of them starts",
        SHARING_ADVICE,
        "critical",
    ),
    difference(
        "second-writer",
        # Only in a pool is each image opened once, so that one client is the check's.
        lambda case: case.refuses_second_writer() and not case.disk.vm and case.image.clients > 2,
        "several clients have the image open; our driver refuses a second one that writes, unless both share",
        f"Look at 'rbd status IMAGE'. A backup, a mirror or a migration needs nothing. {SHARING_ADVICE}",
        "warning",
    ),
    difference(
        "no-blocklist",
        lambda case: (
            case.takes_lock()
            and not case.may_blocklist
            and not is_on(case.image, "rbd_blocklist_on_break_lock")
        ),
        "the user may not blocklist, and our driver ignores rbd_blocklist_on_break_lock=false: after a "
        "crash the VM can't write",
        BLOCKLIST_ADVICE,
        "critical",
    ),
    difference(
        "no-blocklist",
        lambda case: (
            case.takes_lock() and not case.may_blocklist and is_on(case.image, "rbd_blocklist_on_break_lock")
        ),
        "the user may not blocklist, so after a crash the VM can't write, with either driver",
        BLOCKLIST_ADVICE,
        "warning",
    ),
    difference(
        "parent-cache",
        lambda case: (
            case.image.is_clone
            and is_on(case.image, "rbd_parent_cache_enabled")
            and "parent_cache" not in value(case.image, "rbd_plugins")
        ),
        "rbd_parent_cache_enabled alone turns the parent cache on; librbd also needs rbd_plugins",
        "Run ceph-immutable-object-cache on each host, or remove the setting.",
        "warning",
    ),
    difference(
        "map-options",
        lambda case: case.has_map_option("exclusive") or case.has_map_option("abort_on_full"),
        "'exclusive' and 'abort_on_full' in rbd_default_map_options count for VMs, too; librbd ignores them",
        "Remove these words, unless you want one writer, or a pause in a full pool. Exempt images that "
        "several VMs share.",
        "warning",
    ),
    difference(
        "format-1",
        lambda case: value(case.image, "rbd_default_format") == "1",
        "with rbd_default_format=1 qemu-img creates images of format 1; with QEMU's driver it fails",
        "Remove the setting.",
        "warning",
    ),
    difference(
        "pool-defaults",
        lambda case: any(
            name.startswith("rbd_default_") and level == "pool"
            for name, (_, level) in case.image.settings.items()
        ),
        "for a new image, an rbd_default_* setting in the file name wins over that of the pool",
        "Look for such settings in the file names that your tools give to 'qemu-img create'.",
    ),
    difference(
        "read-ahead",
        lambda case: case.takes_lock() and reads_ahead(case.image),
        "a VM that owns the exclusive lock reads ahead, in every cache mode",
        "If a program changes the image without the lock, or you remove the locks of running VMs, set "
        "rbd_readahead_max_bytes=0 for the image or the pool.",
    ),
    difference(
        "no-lock",
        lambda case: case.disk.is_writable and "exclusive_lock" not in case.image.features,
        "without exclusive-lock, writes pause during another client's snapshot, and a blocklisted VM "
        "doesn't continue after 'ceph osd blocklist rm'",
        "Restart a VM that was blocklisted.",
    ),
    difference(
        "timeout",
        lambda case: case.disk.is_writable and is_on(case.image, "rados_osd_op_timeout"),
        "with rados_osd_op_timeout, a live migration without exclusive-lock fails while a write that has "
        "timed out may still be done",
        "Repeat the command when the cluster answers.",
    ),
    difference(
        "copyup",
        lambda case: (
            case.disk.is_writable
            and case.image.is_clone
            and "fast_diff" in case.image.features
            and len(case.image.snapshots) > 1
        ),
        "the first write to an object of a clone takes one round trip for each of the clone's snapshots",
        "Flatten a clone that has many snapshots, if its write latency matters.",
    ),
    difference(
        "mirror-snapshots",
        lambda case: case.disk.is_writable and case.image.has_mirror_snapshots,
        "a rollback from QEMU, and 'rbd sparsify' beside the VM, fail with EBUSY: rbd-mirror would miss them",
        "Disable the image's mirroring first.",
    ),
    difference(
        "migration",
        lambda case: case.disk.is_writable and "migrating" in case.image.features,
        "until 'rbd migration execute', a rollback from QEMU fails with EBUSY",
        "Execute the migration before a rollback.",
    ),
    difference(
        "encryption",
        lambda case: case.node.is_encrypted,
        "the image has a LUKS header, and its passphrase was not tried. With librbd's encryption, unwritten "
        "sectors read as zeroes, and an interrupted flatten or resize fails with ECANCELED",
        "For librbd's encryption, install libcryptsetup12 on each host.",
    ),
)
