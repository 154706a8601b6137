# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands for a running set: status, replace and scrub."""

import contextlib
import sys
import time
from collections.abc import Callable
from typing import Any

from .. import installation as machine
from ..images import CommandError, Image, Options, Progress, say
from ..privileges import Failure
from ..processes import escaped
from . import domain
from .members import DEGRADED, OUTAGE, UNUSABLE, UUID, size_text
from .nodes import node_of
from .running import IN_SYNC, WORKING, Member, Quorum
from .served import Served

STATUSES = {"healthy": 0, "degraded": DEGRADED, "failed": UNUSABLE, "unavailable": UNUSABLE}
SCRUBBING = ("check", "repair")
# Seconds between two questions to the monitor.
POLL = 0.5


def find(name: str) -> list[Quorum]:
    """The served set with this name, or else the quorums of the running domain. Raises Failure."""
    if name in machine.set_names():
        return [Served(name)]
    vm, _, node = name.partition("/")
    found = domain.quorums_of(vm) if vm in domain.running_domains() else []
    if chosen := [quorum for quorum in found if node in ("", quorum.node)]:
        return [*chosen]
    raise Failure(f"{name} is neither a served set nor a running domain with a quorum")


def find_one(name: str) -> Quorum:
    first, *others = find(name)
    if others:
        raise Failure(f"{name} has several quorums; name one, such as {first.name}")
    return first


# --- status -------------------------------------------------------------------------------------------------


def report(quorum: Quorum) -> Options:
    """What `status --json` has for one set. Raises Failure."""
    members, scrub = quorum.members(), quorum.get("scrub")
    working = sum(member.state in WORKING for member in members)
    is_whole = all(member.state in IN_SYNC and member.entry for member in members)
    return {
        "name": quorum.name,
        "state": "healthy" if is_whole else "degraded" if working >= quorum.threshold else "failed",
        "size": scrub["length"],
        "vote-threshold": quorum.threshold,
        "members": [
            {
                "address": member.image and member.image.address(),
                "defined": member.entry is not None,
                "state": member.state,
                **member.report,
            }
            for member in members
        ],
        "scrub": scrub,
    }


def unavailable(name: str, failure: Failure) -> Options:
    return {"name": name, "state": "unavailable", "reason": str(failure)}


def reports(name: str) -> list[Options]:
    try:
        return list(map(report, find(name)))
    except Failure as failure:
        return [unavailable(name, failure)]


def scrub_text(scrub: Options) -> str:
    if scrub["state"] in SCRUBBING:
        return f"the scrub is at {100 * scrub['offset'] // max(scrub['length'], 1)}%"
    return (
        f"the last scrub {'has finished' if scrub['state'] == 'finished' else 'was stopped'}: "
        f"{scrub['differing-bytes']} bytes differed, {scrub['repaired-bytes']} were repaired, "
        f"{scrub['undecided-bytes']} have no majority, {scrub['unchecked-bytes']} were not compared"
    )


def member_text(member: Options, size: int) -> str:
    words, lacks = [member["state"]], member.get("missing-bytes", 0)
    if member["state"] == "resync":
        words.append(f"{min(99, 100 - 100 * lacks // max(size, 1))}% done, {size_text(lacks)} to go")
    elif lacks and member["state"] != "foreign":
        words.append(f"lacks {size_text(lacks)}")
    if "error" in member:
        words.append(member["error"])
    return ", ".join(words if member["defined"] else [*words, "not in the definition"])


def show(found: Options) -> None:
    if "reason" in found:
        say(escaped(f"{found['name']}: unavailable: {found['reason']}"))
        return
    size = found["size"]
    names = [one["address"] or f"member {one.get('member', one['node-name'])}" for one in found["members"]]
    lines = [
        f"{found['name']}: {found['state']}, {size_text(size)}, vote-threshold {found['vote-threshold']}",
        *(
            f"  {name:{max(map(len, names))}}  {member_text(member, size)}"
            for name, member in zip(names, found["members"])
        ),
    ]
    if found["scrub"]["state"] != "idle":
        lines.append(f"  {scrub_text(found['scrub'])}")
    say("\n".join(map(escaped, lines)))


def all_reports() -> list[Options]:
    """Of the served sets, and of the running domains that have a quorum."""
    names, problems = machine.set_names(), []
    try:
        for vm in domain.running_domains():
            names += [f"{vm}/{own.node}" for own in domain.quorums_of(vm)]
    except Failure as failure:
        problems.append(unavailable("libvirt", failure))
    return [found for name in names for found in reports(name)] + problems


# --- replace ------------------------------------------------------------------------------------------------


def member_at(members: list[Member], image: Image) -> Member | None:
    return next((member for member in members if member.is_at(image)), None)


def leaving(members: list[Member], new: Image, old: str | None, threshold: int, force: bool) -> Member | None:
    """The member that `new` replaces. None if `new` takes its own place, or the old member has left already.
    Raises Failure."""
    own = member_at(members, new)
    others = [member for member in members if member is not own]
    # If the new member is there, this repeats an interrupted command, or would only shrink the set.
    is_shrinking = own is not None and len(others) < max(2, 2 * threshold - 1)
    if old is None:
        broken = [member for member in others if member.state not in WORKING]
        if own and (is_shrinking or not broken):
            return None
        if len(broken) != 1:
            raise Failure(f"{len(broken)} members don't work, so name the old member with --old")
        return broken[0]
    if UUID.fullmatch(old):
        found = next((member for member in members if member.uuid == old), None)
    else:
        found = member_at(members, Image(old))
    if found is None and own is None:
        raise Failure(f"the set has no member {old}; it has {', '.join(map(str, members))}")
    if found is None or found is own:
        return None
    if is_shrinking and found.entry and not force:
        raise Failure(f"{new} is a member already, so the set would only lose {found}; --force allows that")
    return found


def _attach(quorum: Quorum, new: Image, own: Member | None) -> None:
    """The definition comes before the set: a start without a member that has joined could fail."""
    is_attached = own is not None and own.is_attached
    node = node_of(own.entry.image if own and own.entry and own.entry.image.filename else new)
    name = own.report["node-name"] if own and is_attached else node["node-name"]
    if not is_attached:
        _delete_node(quorum, name)
        quorum.command("blockdev-add", node)
    if not (own and own.entry):
        quorum.add_entry(new)
    if own and own.state in WORKING:
        return
    try:
        quorum.set("resync", f"new:{name}")
        if not is_attached:
            quorum.command("x-blockdev-change", {"parent": quorum.node, "node": name})
    except CommandError:
        quorum.set("resync", "new:")
        if own is None:
            quorum.remove_entry(next(entry for entry in quorum.entries() if entry.node == name))
            _delete_node(quorum, name)
        raise


def _delete_node(quorum: Quorum, name: str) -> None:
    """An inline child has ended with its removal, and an earlier attempt may have left no node."""
    with contextlib.suppress(CommandError):
        quorum.command("blockdev-del", {"node-name": name})


def _detach(quorum: Quorum, old: Member) -> None:
    for report in quorum.get("children"):
        if report["node-name"] == old.report.get("node-name") and Member(None, None, report).is_attached:
            quorum.command("x-blockdev-change", {"parent": quorum.node, "child": report["child"]})
            _delete_node(quorum, report["node-name"])


def _wait_for_resync(quorum: Quorum, member: Member) -> None:
    node, size, last_good = member.report["node-name"], quorum.get("scrub")["length"], time.monotonic()
    with Progress(f"copying to {member}") as progress:
        while True:
            own: Options = next((one for one in quorum.get("children") if one["node-name"] == node), {})
            state = own.get("state", "missing")
            if state in IN_SYNC:
                progress.show(100)
                return
            if state == "resync":
                last_good = time.monotonic()
                progress.show(min(99, 100 - 100 * own["missing-bytes"] / size))
            elif time.monotonic() - last_good > OUTAGE:
                raise Failure(f"{member} is {state}; see `{quorum.log}`, and then run this command again")
            time.sleep(POLL)


def _give_up(quorum: Quorum, old: Member | None) -> None:
    """Takes the old member out of the superblocks. If the whole definition is attached, no other missing
    member can return either."""
    is_complete = all(member.is_attached for member in quorum.members() if member.entry)
    for report in quorum.get("children"):
        if report["state"] == "missing" and (is_complete or (old and old.uuid == report["member"])):
            quorum.set("resync", f"lost:{report['member']}")


def replace(
    quorum: Quorum, new: Image, old: str | None, force: bool, prepare: Callable[[int, list[Member]], None]
) -> None:
    """Each step does only what is left of it. `prepare` gets the size of the disk and the members, and checks
    that the new image may be overwritten."""
    quorum.check_entry(new)
    members = quorum.members()
    if not any(member.uuid for member in members):
        raise Failure(f"the children of {quorum.name} are plain, and no members")
    gone, own = leaving(members, new, old, quorum.threshold, force), member_at(members, new)
    if not (own and own.state in WORKING):
        prepare(quorum.get("scrub")["length"], members)
    if own and own.state in ("failed", "silent"):
        # A node whose connection was cut for a drain never connects again, and none learns a new length.
        with contextlib.suppress(CommandError):
            _detach(quorum, own)
    # The server of a missing member may have answered meanwhile.
    _attach(quorum, new, member_at(quorum.members(), new))
    if gone and gone.state not in WORKING:
        # The resync would wait for it. The driver refuses if it needs that member's data.
        with contextlib.suppress(CommandError):
            _detach(quorum, gone)
    joined = member_at(quorum.members(), new)
    if joined is None or not joined.is_attached:
        raise Failure(f"{new} has left the set; see `{quorum.log}`")
    _wait_for_resync(quorum, joined)
    if gone:
        _detach(quorum, gone)
        if gone.entry:
            quorum.remove_entry(gone.entry)
    _give_up(quorum, gone)
    if gone and gone.image:
        say(f"Erase {gone}: it keeps its superblock, and could be opened with old data.", sys.stderr)


# --- scrub --------------------------------------------------------------------------------------------------


def overwrite(quorum: Quorum, image: Image) -> None:
    """Gives a member the data of the others."""
    member = member_at(quorum.members(), image)
    if member is None or not member.is_attached:
        raise Failure(f"{image} is no attached member of {quorum.name}")
    quorum.set("resync", member.report["node-name"])
    _wait_for_resync(quorum, member)


def scrub(quorum: Quorum, mode: str) -> int:
    """Starts a scrub, unless one runs, and waits for its end. `mode`: a value of the property. Returns the
    exit status."""
    state: Any = quorum.get("scrub")["state"]
    if state not in SCRUBBING or mode == "stop":
        quorum.set("scrub", mode)
    elif state != mode:
        raise Failure(f"{quorum.name} runs a scrub in the mode '{state}'; --stop ends it")
    with Progress(f"scrubbing {quorum.name}") as progress:
        while (found := quorum.get("scrub"))["state"] in SCRUBBING:
            progress.show(100 * found["offset"] / found["length"])
            time.sleep(POLL)
    if mode == "stop":
        return 0
    if found["state"] == "idle":
        raise Failure(f"{quorum.name} was restarted during the scrub")
    say(escaped(f"{quorum.name}: {scrub_text(found)}"))
    if found["undecided-bytes"]:
        say("Decide which member is wrong, and run this command again with --overwrite MEMBER.")
    is_clean = found["differing-bytes"] == found["repaired-bytes"] and not found["unchecked-bytes"]
    is_complete = found["state"] == "finished" and all(member.is_attached for member in quorum.members())
    if not is_complete:
        say("Not all members were compared to the end.")
    return 0 if is_clean and is_complete else DEGRADED
