# SPDX-License-Identifier: GPL-2.0-or-later
"""The disks and the result of `status` in Prometheus' text format. No I/O.

The node exporter drops a file with one wrong line. So no value of a hostile process may give a duplicate or a line that can't be parsed.
"""

import collections
import itertools

from .. import processes
from . import figures

PREFIX = "qemu_block_rs_"
# Characters of a label, and OSDs of a disk.
MAX_LABEL, MAX_OSDS = 100, 8
# So many disks of a user have all their series by default, and HOST_FACTOR times as many of the host. The others have only these families.
DETAILED_DISKS, HOST_FACTOR = 256, 4
BRIEF = ("disk_info", "oldest_request_age_seconds", "quorum_degraded")
# Name: type and help.
FAMILIES = {
    "disk_info": ("gauge", "A node of one of the four drivers, with its image and state."),
    "disk_cause": ("gauge", "Why the disk was slow in the last ten seconds. Absent if nothing stands out."),
    "requests_total": ("counter", "Requests that have ended."),
    "request_errors_total": ("counter", "Requests that have failed."),
    "request_bytes_total": ("counter", "Bytes of the requests that have succeeded."),
    "request_duration_seconds": ("histogram", "Latency of the requests that have ended."),
    "requests_in_flight": ("gauge", "Requests that have not ended."),
    "oldest_request_age_seconds": ("gauge", "Age of the oldest request in flight."),
    "rbd_wait_seconds_total": ("counter", "Time that requests have waited for something other than their own operations."),
    "rbd_dirty_bytes": ("gauge", "Acknowledged writes that are not durable."),
    "rbd_cached_write_bytes_total": ("counter", "Writes that were acknowledged before they were durable."),
    "rbd_cache_hit_bytes_total": ("counter", "Reads that the write cache has served."),
    "rbd_read_ahead_hit_bytes_total": ("counter", "Reads that the read-ahead has served."),
    "rbd_read_ahead_fetched_bytes_total": ("counter", "What the read-ahead has fetched."),
    "rbd_parent_cache_hit_bytes_total": ("counter", "Reads that the parent cache of the host has served."),
    "rbd_copyups_total": ("counter", "Objects that were copied up."),
    "rbd_lock_acquisitions_total": ("counter", "Acquisitions of the exclusive lock."),
    "rbd_restarts_total": ("counter", "Requests that have started again."),
    "rbd_slow_operation_seconds": ("gauge", "The longest slow operation of the last minute that an OSD can have delayed."),
    "quorum_degraded": ("gauge", "1 if a child is missing or not in sync."),
    "quorum_child_info": ("gauge", "A child of a quorum, with its state."),
    "quorum_child_missing_bytes": ("gauge", "What a child lacks."),
    "quorum_child_operations_total": ("counter", "Operations on a child that have ended."),
    "quorum_child_operation_seconds_total": ("counter", "Time of the operations on a child that have ended."),
    "replication_checkpoint_age_seconds": ("gauge", "Time since the last checkpoint."),
    "unread_processes": ("gauge", "QEMU processes whose disks are missing from these metrics."),
    "brief_disks": ("gauge", "Disks beyond the limit of --detailed, which have only the series that the alerts need."),
    "status": ("gauge", "1 for the state that qemu-block-rs status reports."),
    "driver_info": ("gauge", "Who provides a driver to a QEMU that starts now."),
    "process_driver_info": ("gauge", "Who provides a driver that a running QEMU has loaded."),
    "rebuild_failed": ("gauge", "1 if the modules for the installed QEMU could not be built."),
}


def labels_text(**labels):
    def quoted(value):
        return processes.escaped("" if value is None else str(value))[:MAX_LABEL].replace("\\", "\\\\").replace('"', '\\"')

    return "".join(f',{name}="{quoted(value)}"' for name, value in labels.items())


def request_samples(disk):
    for operation, requests in disk["total"]["requests"].items():
        labels = labels_text(operation=operation)
        yield "requests_total", labels, requests["count"]
        yield "request_errors_total", labels, requests["errors"]
        if operation != "flush":
            yield "request_bytes_total", labels, requests["bytes"]
        if operation in ("read", "write", "flush"):
            for limit, count in zip((*figures.BUCKETS, "+Inf"), itertools.accumulate(requests["histogram"])):
                yield "request_duration_seconds_bucket", f'{labels},le="{limit}"', count
            yield "request_duration_seconds_sum", labels, requests["seconds"]
            yield "request_duration_seconds_count", labels, requests["count"]
    yield "requests_in_flight", "", disk["in_flight"]["count"]
    yield "oldest_request_age_seconds", "", disk["in_flight"]["oldest_seconds"]


def rbd_samples(disk):
    for wait, seconds in disk["total"]["wait_seconds"].items():
        yield "rbd_wait_seconds_total", labels_text(wait=wait), seconds
    yield "rbd_dirty_bytes", "", disk["dirty_bytes"]
    for count in figures.COUNTS:
        yield f"rbd_{count}_total", "", disk["total"][count]
    # The slowest operation comes first, and the first sample of a series is kept.
    slow = ((osd, operation["seconds"]) for operation in disk["slow_operations"] if operation["seconds_ago"] <= 60 for osd in operation["suspects"])
    for osd, seconds in itertools.islice(slow, MAX_OSDS):
        yield "rbd_slow_operation_seconds", labels_text(osd=osd), seconds


def quorum_samples(disk):
    yield "quorum_degraded", "", int(disk["degraded"])
    for child in disk["children"]:
        labels = labels_text(child=child["node"])
        yield "quorum_child_info", labels + labels_text(state=child["state"]), 1
        yield "quorum_child_missing_bytes", labels, child["missing_bytes"]
        yield "quorum_child_operations_total", labels, child["total"]["count"]
        yield "quorum_child_operation_seconds_total", labels, child["total"]["seconds"]


def replication_samples(disk):
    if disk["checkpoint_seconds_ago"] is not None:
        yield "replication_checkpoint_age_seconds", "", disk["checkpoint_seconds_ago"]


def disk_samples(disk):
    yield "disk_info", labels_text(image=disk["image"], state=disk["state"]), 1
    if disk["cause"]:
        yield "disk_cause", labels_text(cause=disk["cause"]["kind"], text=disk["cause"]["text"]), 1
    yield from request_samples(disk)
    if of_driver := {"rbd": rbd_samples, "quorum": quorum_samples, "replication": replication_samples}.get(disk["driver"]):
        yield from of_driver(disk)


def status_samples(status):
    for state in ("ok", "warning", "critical", "unknown"):
        yield "status", labels_text(state=state), int(status["state"] == state)
    if "rebuild_failed" in status:
        yield "rebuild_failed", "", int(status["rebuild_failed"])
    for driver, entry in status.get("drivers", {}).items():
        yield "driver_info", labels_text(driver=driver, provider=entry["provider"], version=entry["version"], state=entry["state"]), 1
    for process in status.get("running", ()):
        for driver, entry in (process["drivers"] or {}).items():
            labels = labels_text(vm=process["name"] or process["program"], pid=process["pid"], driver=driver)
            yield "process_driver_info", labels + labels_text(provider=entry["provider"], version=entry["version"], state=entry["state"]), 1


def text(found, status, detailed=DETAILED_DISKS):
    """`found`: what `top --json` prints. `status`: what `status --json` prints. `detailed`: how many disks of a user have all series."""
    series = {family: {} for family in FAMILIES}

    def add(samples, common=""):
        for name, labels, value in samples:
            labels = (common + labels)[1:]
            series[name if name in series else name.rpartition("_")[0]].setdefault(f"{name}{{{labels}}}" if labels else name, value)

    counts = collections.Counter()
    # In an order that lasts, so that a disk keeps its series.
    for disk in sorted(found["disks"], key=lambda disk: (disk["user"], disk["pid"], disk["node"])):
        is_detailed = counts[disk["user"]] < detailed and counts.total() < HOST_FACTOR * detailed
        counts[disk["user"]] += is_detailed
        add((sample for sample in disk_samples(disk) if is_detailed or sample[0] in BRIEF),
            labels_text(vm=disk["vm"], pid=disk["pid"], node=disk["node"], driver=disk["driver"]))
    add([("unread_processes", "", len(found["problems"])), ("brief_disks", "", len(found["disks"]) - counts.total()), *status_samples(status)])
    lines = []
    for family, (kind, description) in FAMILIES.items():
        if series[family]:
            lines += [f"# HELP {PREFIX}{family} {description}", f"# TYPE {PREFIX}{family} {kind}"]
            lines += [f"{PREFIX}{name} {value}" for name, value in series[family].items()]
    return "\n".join(lines)
