# SPDX-License-Identifier: GPL-2.0-or-later
"""The disks and the result of `status` in Prometheus' text format. No I/O.

The node exporter drops a file with one wrong line. So no value of a hostile process may give a duplicate or a
line that can't be parsed.
"""

import collections
import itertools
from collections.abc import Iterable, Iterator
from typing import Any

from .. import processes
from . import figures
from .figures import Disk, Survey

PREFIX = "qemu_block_rs_"
# Characters of a label.
MAX_LABEL = 100
# So many disks of a user have all their series by default, and HOST_FACTOR times as many of the host. The
# others have only these families.
DETAILED_DISKS, HOST_FACTOR = 256, 4
BRIEF = ("disk_info", "disk_failing", "oldest_request_age_seconds", "quorum_degraded")
# Name: type and help.
FAMILIES = {
    "disk_info": ("gauge", "A node of one of the four drivers, with its image and state."),
    "disk_failing": (
        "gauge",
        "1 while the client is blocklisted or its last read, write or flush has failed, and for ten seconds "
        "after any failure.",
    ),
    "disk_cause": (
        "gauge",
        "Why the disk fails, or was slow in the last ten seconds. Absent if nothing stands out.",
    ),
    "requests_total": ("counter", "Requests that have ended."),
    "request_errors_total": ("counter", "Requests that have failed."),
    "request_bytes_total": ("counter", "Bytes of the requests that have succeeded."),
    "request_duration_seconds": ("histogram", "Latency of the requests that have ended."),
    "requests_in_flight": ("gauge", "Requests that have not ended."),
    "oldest_request_age_seconds": ("gauge", "Age of the oldest request in flight."),
    "rbd_wait_seconds_total": (
        "counter",
        "Time that requests have waited for something other than their own operations.",
    ),
    "rbd_dirty_bytes": ("gauge", "Acknowledged writes that are not durable."),
    "rbd_cached_write_bytes_total": ("counter", "Writes that were acknowledged before they were durable."),
    "rbd_cache_hit_bytes_total": ("counter", "Reads that the write cache has served."),
    "rbd_read_ahead_hit_bytes_total": ("counter", "Reads that the read-ahead has served."),
    "rbd_read_ahead_fetched_bytes_total": ("counter", "What the read-ahead has fetched."),
    "rbd_parent_cache_hit_bytes_total": ("counter", "Reads that the parent cache of the host has served."),
    "rbd_copyups_total": ("counter", "Objects that were copied up."),
    "rbd_lock_acquisitions_total": ("counter", "Acquisitions of the exclusive lock."),
    "rbd_restarts_total": ("counter", "Requests that have started again."),
    "rbd_slow_operation_seconds": (
        "gauge",
        "The longest slow operation on the OSD that is named as the cause. Absent otherwise.",
    ),
    "quorum_degraded": ("gauge", "1 if a child is missing or not in sync."),
    "quorum_served": ("gauge", "1 if the daemon of an enabled set serves its disk."),
    "quorum_child_info": ("gauge", "A child of a quorum, with its state."),
    "quorum_child_missing_bytes": ("gauge", "What a child lacks."),
    "quorum_child_operations_total": ("counter", "Operations on a child that have ended."),
    "quorum_child_operation_seconds_total": ("counter", "Time of the operations on a child that have ended."),
    "replication_checkpoint_age_seconds": ("gauge", "Time since the last checkpoint."),
    "unread_processes": ("gauge", "QEMU processes whose disks are missing from these metrics."),
    "brief_disks": (
        "gauge",
        "Disks beyond the limit of --detailed, which have only the series that the alerts need.",
    ),
    "status": ("gauge", "1 for the state that qemu-block-rs status reports."),
    "driver_info": ("gauge", "Who provides a driver to a QEMU that starts now."),
    "process_driver_info": ("gauge", "Who provides a driver that a running QEMU has loaded."),
    "driver_missing": ("gauge", "1 if this host uses a driver, and has no module for the installed QEMU."),
    "rebuild_failed": ("gauge", "1 if a module for the installed QEMU could not be built."),
    "gluster_hooks_missing": ("gauge", "1 if no hooks fit the installed Gluster."),
    "gluster_translator_missing": ("gauge", "1 if no replicate translator fits the installed Gluster."),
}
# The name of a series without PREFIX, its labels, and its value.
Samples = Iterator[tuple[str, str, float]]


def labels_text(**labels: object) -> str:
    """Prometheus treats an empty label as a missing one."""

    def quoted(value: object) -> str:
        return processes.escaped(str(value))[:MAX_LABEL].replace("\\", "\\\\").replace('"', '\\"')

    return "".join(f',{name}="{quoted(value)}"' for name, value in labels.items() if value not in (None, ""))


def process_labels(names: dict[int, str]) -> dict[int, str]:
    """Process id -> its labels, given its name. A process id would make new series at each restart, so a
    named VM gets it only beside a namesake."""
    counts = collections.Counter(labels_text(vm=name) for name in names.values())
    return {
        pid: labels_text(
            vm=name,
            pid=pid if counts[labels_text(vm=name)] > 1 or processes.PROGRAMS.fullmatch(name) else None,
        )
        for pid, name in names.items()
    }


def request_samples(disk: Disk) -> Samples:
    for operation, requests in disk.total.requests.items():
        labels = labels_text(operation=operation)
        yield "requests_total", labels, requests.count
        yield "request_errors_total", labels, requests.errors
        if operation != "flush":
            yield "request_bytes_total", labels, requests.bytes
        if operation in ("read", "write", "flush"):
            for limit, count in zip((*figures.BUCKETS, "+Inf"), itertools.accumulate(requests.histogram)):
                yield "request_duration_seconds_bucket", f'{labels},le="{limit}"', count
            yield "request_duration_seconds_sum", labels, requests.seconds
            yield "request_duration_seconds_count", labels, requests.count
    yield "requests_in_flight", "", disk.in_flight.count
    yield "oldest_request_age_seconds", "", disk.in_flight.oldest_seconds


def rbd_samples(disk: Disk) -> Samples:
    for wait, seconds in disk.total.wait_seconds.items():
        yield "rbd_wait_seconds_total", labels_text(wait=wait), seconds
    yield "rbd_dirty_bytes", "", disk.dirty_bytes
    for name, count in disk.total.counts.items():
        yield f"rbd_{name}_total", "", count
    if disk.cause and (osd := disk.cause.osd) is not None:
        # A replica that hangs delays reads, although they are not sent to it.
        slow = (one.seconds for one in disk.slow_operations if osd in one.suspects + one.osds)
        yield "rbd_slow_operation_seconds", labels_text(osd=osd), max(slow)


def quorum_samples(disk: Disk) -> Samples:
    yield "quorum_degraded", "", int(disk.degraded)
    for child in disk.children:
        labels = labels_text(child=child.node)
        yield "quorum_child_info", labels + labels_text(state=child.state), 1
        yield "quorum_child_missing_bytes", labels, child.missing_bytes
        yield "quorum_child_operations_total", labels, child.total.count
        yield "quorum_child_operation_seconds_total", labels, child.total.seconds


def replication_samples(disk: Disk) -> Samples:
    if disk.checkpoint_seconds_ago is not None:
        yield "replication_checkpoint_age_seconds", "", disk.checkpoint_seconds_ago


def disk_samples(disk: Disk) -> Samples:
    yield "disk_info", labels_text(image=disk.image, state=disk.state), 1
    yield "disk_failing", "", int(disk.is_failing())
    if disk.cause:
        yield "disk_cause", labels_text(cause=disk.cause.kind, text=disk.cause.text), 1
    yield from request_samples(disk)
    if of_driver := {"rbd": rbd_samples, "quorum": quorum_samples, "replication": replication_samples}.get(
        disk.driver
    ):
        yield from of_driver(disk)


def status_samples(status: dict[str, Any]) -> Samples:
    for state in ("ok", "warning", "critical", "unknown"):
        yield "status", labels_text(state=state), int(status["state"] == state)
    for name in ("rebuild_failed", "gluster_hooks_missing", "gluster_translator_missing"):
        if name in status:
            yield name, "", int(status[name])
    for name, is_served in status.get("served", {}).items():
        yield "quorum_served", labels_text(set=name), int(is_served)
    for driver, entry in status.get("drivers", {}).items():
        yield "driver_missing", labels_text(driver=driver), int(entry["missing"])
        yield (
            "driver_info",
            labels_text(
                driver=driver, provider=entry["provider"], version=entry["version"], state=entry["state"]
            ),
            1,
        )
    running = [process for process in status.get("running", ()) if process["drivers"]]
    labels = process_labels({process["pid"]: process["name"] or process["program"] for process in running})
    for process in running:
        for driver, entry in process["drivers"].items():
            more = labels_text(
                driver=driver, provider=entry["provider"], version=entry["version"], state=entry["state"]
            )
            yield "process_driver_info", labels[process["pid"]] + more, 1


def text(survey: Survey, status: dict[str, Any], detailed: int = DETAILED_DISKS) -> str:
    """`status`: what `status --json` prints. `detailed`: how many disks of a user have all series."""
    series: dict[str, dict[str, float]] = {family: {} for family in FAMILIES}

    def add(samples: Iterable[tuple[str, str, float]], common: str = "") -> None:
        for name, labels, value in samples:
            labels = (common + labels)[1:]
            series[name if name in series else name.rpartition("_")[0]].setdefault(
                f"{name}{{{labels}}}" if labels else name, value
            )

    counts: collections.Counter[int] = collections.Counter()
    # The label `domain` tells a domain of libvirt from its namesakes.
    labels = process_labels({disk.pid: disk.vm for disk in survey.disks if not disk.domain})
    # In an order that lasts, so that a disk keeps its series.
    for disk in sorted(survey.disks, key=lambda disk: (disk.user, disk.pid, disk.node)):
        is_detailed = counts[disk.user] < detailed and counts.total() < HOST_FACTOR * detailed
        counts[disk.user] += is_detailed
        own = labels_text(node=disk.node, driver=disk.driver, domain=disk.domain, target_device=disk.target)
        with survey.isolated(disk.pid):
            add(
                (sample for sample in disk_samples(disk) if is_detailed or sample[0] in BRIEF),
                labels.get(disk.pid, labels_text(vm=disk.vm)) + own,
            )
    add(
        [
            ("unread_processes", "", len(survey.problems)),
            ("brief_disks", "", len(survey.disks) - counts.total()),
            *status_samples(status),
        ]
    )
    lines = []
    for family, (kind, description) in FAMILIES.items():
        if series[family]:
            lines += [f"# HELP {PREFIX}{family} {description}", f"# TYPE {PREFIX}{family} {kind}"]
            lines += [f"{PREFIX}{name} {value}" for name, value in series[family].items()]
    return "\n".join(lines)
