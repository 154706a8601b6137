# SPDX-License-Identifier: GPL-2.0-or-later
"""The kinds of findings of `check`, each with what to do; and when a row of docs/divergences.md applies to an image."""

import collections
import re

# `state`: what the finding makes of the result. `text`: None if each finding has its own. `applies`: see DIFFERENCES.
Kind = collections.namedtuple("Kind", "name state text advice applies", defaults=(None,))

REFUSED = Kind("refused", "critical", None, "Remove that cause, or keep the VM on QEMU's driver.")
MISMATCH = Kind("mismatch", "critical", None, "Don't switch, and report this. 'rbd object-map check' shows whether the snapshot's object map is wrong.")
NO_BLOCKLIST = Kind("no-blocklist", "critical", "the user may not blocklist, so after a host crash or a power cut its VMs can't write to images with exclusive-lock",
                    "Give the user the monitor capability 'profile rbd', with 'ceph auth caps'. QEMU's driver needs that too, unless "
                    "rbd_blocklist_on_break_lock is false.")
NOT_CHECKED = Kind("not-checked", "unknown", None, "Remove that cause, and check again.")
READ_ONLY = Kind("read-only", "warning", None, "Nothing, if no VM writes to the image. Otherwise remove that cause.")
SETTING = Kind("setting", "warning", None, "Remove the setting, or do without its effect. The VM starts, and logs this warning.")
GLUSTER = Kind("gluster", "ok", "the image is on Gluster, and was not opened", "Read the section on gluster in divergences.md.")


def value(image, name):
    """A setting as text; empty if this Ceph doesn't know it."""
    return image.settings[name].value.strip() if name in image.settings else ""


def is_on(image, name):
    """Whether a setting is true, or a number other than 0."""
    return not re.fullmatch(r"(?i)|false|no|off|[0.]+[a-z]*", value(image, name))


def is_override(image, name):
    """Whether the pool or the image makes a setting."""
    return name in image.settings and image.settings[name].level != "client"


def reads_ahead(image):
    return is_on(image, "rbd_readahead_max_bytes") and (is_on(image, "rbd_cache") or not is_override(image, "rbd_cache"))


def difference(name, applies, text, advice="Nothing.", state="ok"):
    return Kind(name, state, text, advice, applies)


# `applies` gets the image's Properties, the Disk as it has opened, and the Node.
DIFFERENCES = (
    difference("user-lock", lambda image, disk, node: disk.is_writable and image.has_user_lock and "exclusive_lock" in image.features,
               "a lock of 'rbd lock add' makes writes fail with EBUSY; with QEMU's driver they wait",
               "Run 'rbd lock remove' if nobody uses the image.", "warning"),
    difference("parent-cache", lambda image, disk, node: image.is_clone and is_on(image, "rbd_parent_cache_enabled")
               and "parent_cache" not in value(image, "rbd_plugins"),
               "rbd_parent_cache_enabled alone turns the parent cache on; librbd also needs rbd_plugins",
               "Run ceph-immutable-object-cache on each host, or remove the setting.", "warning"),
    difference("map-options", lambda image, disk, node: disk.is_writable
               and {"exclusive", "abort_on_full"} & {word.strip() for word in value(image, "rbd_default_map_options").split(",")},
               "'exclusive' and 'abort_on_full' in rbd_default_map_options count for VMs, too; librbd ignores them",
               "Nothing if you want one writer, or a pause in a full pool. Otherwise remove these words.", "warning"),
    difference("format-1", lambda image, disk, node: value(image, "rbd_default_format") == "1",
               "with rbd_default_format=1 qemu-img creates images of format 1; with QEMU's driver it fails", "Remove the setting.", "warning"),
    difference("pool-defaults", lambda image, disk, node: any(name.startswith("rbd_default_") and level == "pool"
                                                              for name, (_, level) in image.settings.items()),
               "for a new image, an rbd_default_* setting in the file name wins over that of the pool",
               "Look for such settings in the file names that your tools give to 'qemu-img create'."),
    difference("read-ahead", lambda image, disk, node: disk.is_writable and "exclusive_lock" in image.features and reads_ahead(image),
               "a VM that owns the exclusive lock reads ahead, in every cache mode",
               "If a program changes the image without the lock, or you remove the locks of running VMs, set rbd_cache=false for the image or the pool."),
    difference("no-lock", lambda image, disk, node: disk.is_writable and "exclusive_lock" not in image.features,
               "without exclusive-lock, writes pause during another client's snapshot, and a blocklisted VM doesn't continue after 'ceph osd blocklist rm'",
               "Restart a VM that was blocklisted."),
    difference("timeout", lambda image, disk, node: disk.is_writable and is_on(image, "rados_osd_op_timeout"),
               "with rados_osd_op_timeout, a reopen as read-only, or a live migration without exclusive-lock, fails while a write that has timed out may still be done",
               "Repeat the command when the cluster answers."),
    difference("qos", lambda image, disk, node: any(is_on(image, name) for name in image.settings if re.fullmatch("rbd_qos_.*_limit", name)),
               "QoS limits don't delay 'stop', the end of a live migration, or a device reset"),
    difference("copy-on-read", lambda image, disk, node: disk.is_writable and image.is_clone and "exclusive_lock" in image.features
               and is_on(image, "rbd_clone_copy_on_read"), "copy-on-read begins only when the guest has written"),
    difference("copyup", lambda image, disk, node: disk.is_writable and image.is_clone and "fast_diff" in image.features and len(image.snapshots) > 1,
               "the first write to an object of a clone takes one round trip for each of the clone's snapshots",
               "Flatten a clone that has many snapshots, if its write latency matters."),
    difference("journal", lambda image, disk, node: disk.is_writable and "journaling" in image.features,
               "the target of a live migration takes the lock and replays the journal only when it runs, and long writes are split at whole sectors"),
    difference("mirror-snapshots", lambda image, disk, node: disk.is_writable and image.has_mirror_snapshots,
               "the guest's zeroes take space, so that rbd-mirror copies them", "Keep discard=ignore: rbd-mirror misses freed space with either driver."),
    difference("migration", lambda image, disk, node: disk.is_writable and "migrating" in image.features,
               "until 'rbd migration execute', a rollback from QEMU fails with EBUSY", "Execute the migration before a rollback."),
    difference("encryption", lambda image, disk, node: node.is_encrypted,
               "the image has a LUKS header, and its passphrase was not tried. With librbd's encryption, unwritten sectors read as zeroes, "
               "and an interrupted flatten or resize fails with ECANCELED", "For librbd's encryption, install libcryptsetup12 on each host."),
    difference("snapshot", lambda image, disk, node: bool(disk.snapshot), "reads of a snapshot wait while the OSD with the image's header is unreachable"),
    difference("block-status", lambda image, disk, node: "fast_diff" not in image.features,
               "block status reports holes also without fast-diff, so copies and backups skip them"),
    difference("disk-usage", lambda image, disk, node: "object_map" in image.features, "'qemu-img info' and libvirt report the image's disk usage",
               "Nothing, unless your monitoring expects no value."),
)
