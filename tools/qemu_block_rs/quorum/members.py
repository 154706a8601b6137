# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands that create and maintain the members of a set while no process has it open.

Only the driver knows the format of a superblock. This program opens quorums with the driver's option
`superblock`.
"""

import argparse
import contextlib
import json
import os
import re
import sys
import time
from collections.abc import Callable
from typing import NamedTuple

from ..images import Image, Monitor, Options, Progress, Qemu, explain, image_options, say
from ..privileges import Failure
from .nodes import node_of, open_variables

HEADER = 1 << 20
MAX_MEMBERS = 16
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# The states of a child that is a usable member.
USABLE = ("current", "stale", "older")
# A resync is given up when a child has been out of use for this many seconds.
OUTAGE = 30
FAILED, USAGE, DEGRADED, UNUSABLE = 1, 2, 3, 4


class Findings(NamedTuple):
    """What the driver says of some children. `newest`: the newest header that has a record; empty if none has
    one."""

    images: list[Image]
    headers: list[Options]
    verdict: Options
    newest: Options


# --- Looking at images --------------------------------------------------------------------------------------


def quorum_of(children: list[Options], threshold: int, **more: object) -> str:
    """The text for --image-opts of a quorum over nodes with these options."""
    return image_options({"driver": "quorum", "vote-threshold": threshold, "children": children, **more})


def examine(qemu: Qemu, images: list[Image], is_shared: bool = False) -> Findings:
    """The Findings. Fails if another process may write to an image, unless the images are `is_shared`."""
    options = quorum_of([image.options for image in images], 1, superblock="examine")
    done = qemu.run("qemu-io", "-r", *["-U"] * is_shared, "--image-opts", options, "-c", "length")
    lines = [json.loads(text) for text in re.findall(r"info: superblock: (.*)", done.stderr)]
    if len(lines) != len(images) + 1:
        if len(images) > 1:
            # The error of a child doesn't name the child.
            for image in images:
                examine(qemu, [image], is_shared)
        raise Failure(f"{' '.join(map(str, images))}: {explain(done.stderr, images)}")
    *headers, verdict = lines
    if "reason" in verdict:
        verdict["reason"] = explain(verdict["reason"].removeprefix("Cannot open the quorum: "), images)
    # A disk of another set has no say.
    states = verdict.get("children", ["current"] * len(images))
    records = [header for header, state in zip(headers, states) if "events" in header and state in USABLE]
    return Findings(
        images, headers, verdict, max(records, key=lambda header: int(header["events"])) if records else {}
    )


def open_error(qemu: Qemu, image: Image) -> str | None:
    """Why the image can't be opened. Doesn't wait for a server that hangs, if a definition could have the
    image."""
    with contextlib.suppress(Failure):
        if not image.is_local():
            image = Image(f"json:{json.dumps(node_of(image))}")
    try:
        examine(qemu.with_variables(**open_variables()), [image], is_shared=True)
    except Failure as failure:
        return str(failure).removeprefix(f"{image}: ")
    return None


def check_driver(qemu: Qemu) -> None:
    try:
        examine(qemu, [Image('json:{"driver": "null-co", "read-zeroes": true}')])
    except Failure as failure:
        if "option 'superblock'" in str(failure):
            raise Failure(
                "this QEMU has its own quorum driver, which knows no superblocks; see 'qemu-block-rs status'"
            ) from None
        raise Failure(str(failure).partition("}: ")[2] or str(failure)) from None


def describe(qemu: Qemu, image: Image) -> list[Options]:
    """What `qemu-img info` says of the image, and of its backing files."""
    done = qemu.must(
        image,
        [],
        "qemu-img info",
        "-U",
        "--output=json",
        "--backing-chain",
        "--image-opts",
        image_options(image.options),
    )
    return list(json.loads(done.stdout))


def check_distinct(images: list[Image]) -> None:
    for number, image in enumerate(images):
        for other in images[:number]:
            if image.identity() == other.identity():
                raise Failure(f"{other} and {image} are the same image")


def check_new_member(image: Image) -> None:
    if image.has_remote_format():
        raise Failure(
            f"{image} has an image format above a remote server, and would lose data unnoticed when the "
            "server crashes; use a raw member, or let the server open the format"
        )


def check_unused(arguments: argparse.Namespace, found: Findings) -> None:
    """Only files and devices have locks. For other images the superblock has to show that the last user has
    closed the set."""
    if (
        found.newest
        and not found.newest["closed"]
        and not arguments.not_in_use
        and not all(image.is_local() for image in found.images)
    ):
        raise Failure(
            "the set was not closed: a VM or a daemon uses it, or has crashed. Make sure that none on any "
            "host uses it, and add --not-in-use"
        )


def open_set(qemu: Qemu, arguments: argparse.Namespace, images: list[Image]) -> Findings:
    """The Findings for members that no VM uses, and that the driver would open."""
    check_distinct(images)
    found = examine(qemu, images)
    if found.verdict["verdict"] != "ok":
        raise Failure(found.verdict.get("reason", "none of these images is a member of a set"))
    for image, header, state in zip(images, found.headers, found.verdict["children"]):
        if state not in USABLE:
            raise Failure(f"{image} is {state_text(header, state)}; leave it out")
    check_unused(arguments, found)
    return found


def size_text(size: int) -> str:
    unit = min(max(size.bit_length() - 1, 0) // 10, 5)
    return f"{size / 1024**unit:.4g} {' KMGTP'[unit]}iB" if unit else f"{size} bytes"


def state_text(header: Options, state: str | None) -> str:
    """The state of a child in words. `state` is None if the set can't be opened."""
    if header["kind"] != "member":
        return {"none": "not a member", "damaged": "damaged", "unreadable": "unreadable"}[header["kind"]] + (
            f" ({header['error']})" if "error" in header else ""
        )
    texts = {
        "older": "an older copy of a member",
        "foreign": "foreign (removed from the set, or of another set)",
    }
    return texts.get(state, state) if state else "current" if header["current"] else "stale"


def status_of(found: Findings) -> int:
    """The exit status of `examine`."""
    if found.verdict["verdict"] != "ok":
        return UNUSABLE
    return 0 if set(found.verdict["children"]) == {"current"} and not found.verdict["missing"] else DEGRADED


def show(found: Findings) -> None:
    verdict, newest = found.verdict, found.newest
    states = verdict.get("children", [None] * len(found.images))
    for image, header, state in zip(found.images, found.headers, states):
        say(f"{image}: {state_text(header, state)}")
        if "member" in header:
            say(f"  member {header['member']} of set {header['set']}")
        if "events" in header:
            say(
                f"  event count {header['events']}, {'closed' if header['closed'] else 'not closed'}, "
                f"{size_text(header['intent-bytes'])} marked for writes, "
                f"{size_text(header['missed-bytes'])} missed by stale members"
            )
    for member in verdict.get("missing", ()):
        say(f"missing: member {member}")
    if status_of(found) == UNUSABLE:
        say(
            f"The set can't be opened: {verdict['reason']}"
            if "reason" in verdict
            else "No superblock was found."
        )
    else:
        say(
            f"The set is {'degraded' if status_of(found) else 'healthy'}: {len(newest['members'])} members, "
            f"vote-threshold {newest['vote-threshold']}, a disk of {size_text(newest['size'])} "
            f"({newest['size']} bytes)."
        )


# --- Writing images -----------------------------------------------------------------------------------------


def zeroes(size: int) -> str:
    return image_options({"driver": "null-co", "size": size, "read-zeroes": True})


def inspect_target(qemu: Qemu, image: Image, is_forced: bool, is_shared: bool = False) -> int | None:
    """The length of an image that may be overwritten, or None if the image has to be created. Changes
    nothing. `is_shared`: as for examine()."""
    if (
        image.is_local()
        and not os.path.lexists(image.filename)
        and not os.path.realpath(image.filename).startswith("/dev/")
    ):
        return None
    try:
        (header,) = examine(qemu, [image], is_shared).headers
    except Failure as failure:
        # An NBD export can't be created.
        if image.filename.startswith(("rbd:", "gluster")) and "No such file or directory" in str(failure):
            return None
        raise
    length: int = describe(qemu, image)[0]["virtual-size"]
    if is_forced or not length:
        return length
    if "set" in header:
        raise Failure(f"{image} is a member of the set {header['set']}; --force overwrites it")
    status, log = qemu.run_with_progress(
        f"checking that {image} is empty",
        "qemu-img compare",
        *["-U"] * is_shared,
        "--image-opts",
        image_options(image.options),
        zeroes(length),
    )
    if status:
        raise Failure(
            f"{image} has data; --force overwrites it" if status == 1 else f"{image}: {explain(log, [])}"
        )
    return length


def provide(qemu: Qemu, image: Image, length: int | None, needed: int) -> None:
    """Creates or enlarges an image that has this `length`."""
    if length is None:
        qemu.must(
            f"{image} can't be created",
            [],
            "qemu-img create",
            "-q",
            "-f",
            image.format,
            "--",
            image.filename,
            str(needed),
        )
    elif length < needed:
        qemu.must(
            f"{image} has {length} bytes, needs {needed}, and can't be enlarged",
            [],
            "qemu-img resize",
            "-q",
            "--image-opts",
            image_options(image.options),
            str(needed),
        )


def erase_header(qemu: Qemu, image: Image) -> None:
    qemu.must(
        image,
        [],
        "qemu-io",
        "--image-opts",
        image_options(image.options),
        "-c",
        f"write -z 0 {HEADER}",
        "-c",
        "flush",
    )


def copy(qemu: Qemu, source: str, targets: list[Image], offset: int, size: int, are_zero: bool) -> None:
    """Copies the image with the options `source` to all `targets`, from `offset` on. The source is read once,
    so they are equal."""
    parts = [{"driver": "raw", "offset": offset, "size": size, "file": target.options} for target in targets]
    # qemu-img ignores a failure of its last flush, but the quorum warns of it. That flush comes when qemu-img
    # has given up its permission to write, and reaches the images only because rewrite-corrupted keeps that
    # permission.
    target = quorum_of(
        parts, len(parts), **{"node-name": "targets", "discard": "unmap", "rewrite-corrupted": True}
    )
    status, log = qemu.run_with_progress(
        "copying",
        "qemu-img convert",
        "-n",
        "-t",
        "writeback",
        *["--target-is-zero"] * are_zero,
        "--image-opts",
        "--target-image-opts",
        source,
        target,
    )
    if status or "quorum node 'targets'" in log:
        raise Failure(f"the copy has failed: {explain(re.sub(' at the close;.*', '', log), targets)}")


def open_once(qemu: Qemu, what: str, images: list[Image], threshold: int, **more: object) -> None:
    """Opens and closes a writable quorum."""
    qemu.must(
        what,
        images,
        "qemu-io",
        "--image-opts",
        quorum_of([image.options for image in images], threshold, **more),
        "-c",
        "flush",
    )


def wait_for_resync(monitor: Monitor, nodes: dict[str, Image], size: int, on_tie: Callable[[], None]) -> None:
    """Waits until the children with these nodes are in sync. `nodes` has the image of each.

    Calls `on_tie` again and again once the driver has postponed a vote.
    """
    last_good, most, is_stall_shown = time.monotonic(), 1, False
    with Progress("resyncing") as progress:
        while True:
            children = [
                child
                for child in monitor.command("qom-get", {"path": "/quorum/q", "property": "children"})
                if child["node-name"] in nodes
            ]
            missing = sum(min(child["missing-bytes"], size) for child in children)
            most = max(most, missing)
            if all(child["state"] == "in-sync" for child in children):
                return progress.show(100)
            progress.show(min(100 - 100 * missing / most, 99) if missing else 99)
            stuck = [child for child in children if child["state"] not in ("in-sync", "resync")]
            if not stuck:
                last_good = time.monotonic()
            elif time.monotonic() - last_good > OUTAGE:
                raise Failure(
                    f"{nodes[stuck[0]['node-name']]} is {stuck[0]['state']}, so the resync can't finish:\n  "
                    f"{monitor.log()}"
                )
            if "all versions are kept" in monitor.log():
                on_tie()
            stall = (
                None
                if is_stall_shown
                else re.search(r"the resync of .*? can't get \d+ bytes at offset \d+", monitor.log())
            )
            if stall:
                is_stall_shown = True
                say(f"{stall[0]} from the other members, and goes on trying; Ctrl-C stops it", sys.stderr)
            time.sleep(0.1)


def change(qemu: Qemu, found: Findings, new: Image | None, old: str | None) -> list[Image]:
    """Adds the image `new` to the set, waits for the resync, and removes the member `old`. Each may be None.
    Returns the members."""
    images = found.images + ([new] if new else [])
    nodes = {f"image{number}": image for number, image in enumerate(images)}
    attached = list(nodes)[: len(found.images)]
    leaving = next((number for number, header in enumerate(found.headers) if header["member"] == old), None)
    if leaving is not None:
        del nodes[f"image{leaving}"]
    if not nodes:
        raise Failure("name the members that stay")
    threshold = min(found.newest["vote-threshold"], len(attached), len(nodes))
    missing = list(found.verdict["missing"])
    with qemu.daemon(images) as monitor:

        def resync(value: str) -> None:
            monitor.command("qom-set", {"path": "/quorum/q", "property": "resync", "value": value})

        def on_tie() -> None:
            nonlocal old
            if old in missing:
                resync(f"lost:{old}")
                missing.remove(old)
                old = None
            if missing:
                raise Failure(
                    "the members differ after a crash, and a missing member could break the tie; "
                    f"bring it back, or run 'remove --old {missing[0]}' with these members: "
                    f"{' '.join(map(str, images))}"
                )

        monitor.command(
            "blockdev-add",
            {
                "driver": "quorum",
                "node-name": "q",
                "vote-threshold": threshold,
                "children": attached,
                "discard": "unmap",
                "read-pattern": "fifo" if threshold == 1 else "quorum",
            },
        )
        if new:
            resync(f"new:image{len(attached)}")
            monitor.command("x-blockdev-change", {"parent": "q", "node": f"image{len(attached)}"})
        wait_for_resync(monitor, nodes, found.newest["size"], on_tie)
        if leaving is not None:
            monitor.command("x-blockdev-change", {"parent": "q", "child": f"children.{leaving}"})
        if old:
            resync(f"lost:{old}")
        monitor.command("blockdev-del", {"node-name": "q"})
    return list(nodes.values())


def finish(qemu: Qemu, images: list[Image], gone: str | None = None) -> None:
    """Shows the set after a change, which has to have left these members current, and the member `gone`
    removed."""
    found = examine(qemu, images)
    show(found)
    if set(found.verdict.get("children", ())) != {"current"} or gone in found.verdict["missing"]:
        raise Failure("the superblocks don't show the change")


# --- The commands -------------------------------------------------------------------------------------------


def threshold_for(arguments: argparse.Namespace) -> int:
    count = len(arguments.images)
    threshold: int = arguments.vote_threshold or (1 if count <= 2 else count // 2 + 1)
    if not 1 <= threshold <= count <= MAX_MEMBERS:
        raise Failure(
            f"a set has at most {MAX_MEMBERS} members, and its vote-threshold is between 1 and their number"
        )
    return threshold


def run_create(qemu: Qemu, arguments: argparse.Namespace) -> None:
    images, source, size = arguments.images, arguments.source, arguments.size
    threshold = threshold_for(arguments)
    check_distinct(images)
    for image in images:
        check_new_member(image)
    if source:
        if not source.is_explicit:
            raise Failure(f"--from needs the image's format, as in raw:{source} or qcow2:{source}")
        if "set" in examine(qemu, [source]).headers[0]:
            raise Failure(f"{source} is a member already; see the commands 'add' and 'export'")
        chain = describe(qemu, source)
        size = chain[0]["virtual-size"]
        layers = [
            Image(layer["filename"] if layer["filename"].startswith("json:") else f"raw:{layer['filename']}")
            for layer in chain[1:]
        ]
        for layer in [source, *layers]:
            for image in images:
                if layer.places() & image.places():
                    raise Failure(
                        f"{layer} and {image} are the same image, or have the same name; the source can't "
                        "become a member"
                    )
    lengths = [inspect_target(qemu, image, arguments.force) for image in images]
    for image, length in zip(images, lengths):
        if length:
            check_unused(arguments, examine(qemu, [image]))
    # What may fail comes first, so that few new files stay behind.
    for image, length in sorted(zip(images, lengths), key=lambda pair: pair[1] is None):
        provide(qemu, image, length, HEADER + size)
    are_zero = not arguments.force or not any(lengths)
    for image in [] if are_zero else images:
        erase_header(qemu, image)
    if source or not are_zero:
        copy(qemu, image_options(source.options) if source else zeroes(size), images, HEADER, size, are_zero)
    open_once(
        qemu,
        "the superblocks can't be written",
        images,
        threshold,
        **{"superblock": "create", "superblock-size": size},
    )
    finish(qemu, images)


def run_examine(qemu: Qemu, arguments: argparse.Namespace) -> int:
    errors = {}
    for image in arguments.images:
        if (error := open_error(qemu, image)) is not None:
            errors[image] = error
    readable = [image for image in arguments.images if image not in errors]
    found = (
        examine(qemu, readable, is_shared=True) if readable else Findings([], [], {"verdict": "plain"}, {})
    )
    headers, states = iter(found.headers), iter(found.verdict.get("children", ()))
    found = found._replace(
        images=arguments.images,
        headers=[
            {"kind": "unreadable", "error": errors[image]} if image in errors else next(headers)
            for image in arguments.images
        ],
    )
    if "children" in found.verdict:
        found.verdict["children"] = [
            "unreadable" if image in errors else next(states) for image in arguments.images
        ]
    if arguments.json:
        children = [{**header, "child": str(image)} for image, header in zip(found.images, found.headers)]
        say(json.dumps({**found.verdict, "superblocks": children}, indent=2))
    else:
        show(found)
    return status_of(found)


def run_change(qemu: Qemu, arguments: argparse.Namespace) -> None:
    """add, replace and remove."""
    images, new, old = arguments.images, arguments.new, arguments.old
    if old and not UUID.fullmatch(old):
        image = Image(old)
        try:
            old = examine(qemu, [image]).headers[0]["member"]
        except (Failure, KeyError) as failure:
            reason = failure if isinstance(failure, Failure) else f"{image} is not a member"
            raise Failure(
                f"{reason}\n  For a member that is lost, leave out --old, or give its UUID"
            ) from None
        images = [other for other in images if other.identity() != image.identity()] + [image]
    found = open_set(qemu, arguments, images)
    length = None
    if new:
        check_distinct([*images, new])
        check_new_member(new)
        length = inspect_target(qemu, new, is_forced=True)
        joint = examine(qemu, [*images, new]) if length else None
        if joint and joint.headers[-1].get("member") in [header["member"] for header in found.headers]:
            raise Failure(
                f"{new} is one of the other members, or a copy of one; if it is a copy, zero its first MiB"
            )
        if joint and joint.verdict.get("children", [None])[-1] in USABLE:
            say(f"{new} is a member already, and gets what it lacks", sys.stderr)
            found, new = open_set(qemu, arguments, joint.images), None
    if arguments.command != "add":
        missing = found.verdict["missing"]
        if not old and not missing:
            hint = "; to remove none, use 'add'" if arguments.command == "replace" else ""
            raise Failure(f"no member is missing, so name the member with --old{hint}")
        if not old and len(missing) != 1:
            raise Failure(
                f"name the member with --old: {len(missing)} members are "
                f"missing{''.join(f', {member}' for member in missing)}"
            )
        old = old or missing[0]
        if old not in [entry["member"] for entry in found.newest["members"]]:
            raise Failure(f"the set has no member {old}")
    if new:
        if length:
            check_unused(arguments, examine(qemu, [new]))
        provide(qemu, new, inspect_target(qemu, new, arguments.force), HEADER + found.newest["size"])
        if length:
            # The driver doesn't overwrite a member of a set that was not closed.
            erase_header(qemu, new)
    finish(qemu, change(qemu, found, new, old), gone=old)


def run_choose(qemu: Qemu, arguments: argparse.Namespace) -> None:
    images = [arguments.winner, *arguments.images]
    check_distinct(images)
    found = examine(qemu, images)
    winner = found.headers[0]
    if "events" not in winner:
        raise Failure(f"{images[0]} has no valid superblock")
    if found.verdict["verdict"] == "ok" and not arguments.force:
        raise Failure(
            "the set can be opened, so there is nothing to choose; --force discards what the other members "
            "have"
        )
    for image, header in zip(images, found.headers):
        if header.get("set") != winner["set"]:
            raise Failure(f"{image} is not a member of the set of {images[0]}; leave it out")
    if not winner["current"] and not arguments.force:
        current = (
            " and ".join(str(image) for image, header in zip(images, found.headers) if header["current"])
            or "another member"
        )
        raise Failure(f"{images[0]} is stale, and lacks data that {current} has; --force discards that data")
    check_unused(arguments, found)
    open_once(qemu, f"{images[0]} can't be chosen", images, 1, superblock="choose")
    threshold, missing = winner["vote-threshold"], examine(qemu, images).verdict.get("missing", ())
    # With the threshold stored, that many missing members could have been written by themselves, and would
    # stop the next open again.
    are_many_missing = 1 < threshold <= len(missing)
    if 1 < threshold <= len(images) and not are_many_missing:
        open_once(qemu, "the vote-threshold can't be stored", images, threshold)
    found = examine(qemu, images)
    show(found)
    if status_of(found) == UNUSABLE:
        raise Failure("the superblocks don't show the choice")
    say(f"The data of {images[0]} counts now. The next start of the VM overwrites the other members.")
    if are_many_missing:
        say("Replace or remove the missing members before you start the VM.")


def run_export(qemu: Qemu, arguments: argparse.Namespace) -> None:
    images, target = arguments.images, arguments.target
    check_distinct([*images, target])
    found = open_set(qemu, arguments, images)
    size, length = found.newest["size"], inspect_target(qemu, target, arguments.force)
    if length:
        old = examine(qemu, [target])
        if old.headers[0].get("set") == found.newest["set"]:
            raise Failure(f"{target} is a member of this set")
        check_unused(arguments, old)
    # A file gets exactly the length of the disk.
    length = None if target.is_regular_file() else length
    provide(qemu, target, length, size)
    threshold = min(found.newest["vote-threshold"], len(images))
    source = quorum_of(
        [image.options for image in images],
        threshold,
        **{"read-pattern": "fifo" if threshold == 1 else "quorum"},
    )
    copy(qemu, source, [target], 0, size, are_zero=not length or not arguments.force)
    say(f"{target} has the disk of {size_text(size)} ({size} bytes).")


def run_resize(qemu: Qemu, arguments: argparse.Namespace) -> None:
    found = open_set(qemu, arguments, arguments.images)
    if found.verdict["missing"]:
        raise Failure("a member is missing; name all members, or replace the missing one first")
    if arguments.size < found.newest["size"]:
        raise Failure(f"the disk has {size_text(found.newest['size'])}, and can only grow")
    for image in found.images:
        provide(qemu, image, describe(qemu, image)[0]["virtual-size"], HEADER + arguments.size)
    quorum = quorum_of([image.options for image in found.images], found.newest["vote-threshold"])
    qemu.must(
        "the disk can't grow",
        found.images,
        "qemu-img resize",
        "-q",
        "--image-opts",
        quorum,
        str(arguments.size),
    )
    show(examine(qemu, found.images))


def reachable_of(qemu: Qemu, images: list[Image]) -> list[Image]:
    """Those of a definition's images that the daemon could open."""
    reachable = []
    for image in images:
        if (error := open_error(qemu, image)) is not None:
            say(f"left out for now: {image}: {error}", sys.stderr)
        else:
            reachable.append(image)
    return reachable


def usable_of(qemu: Qemu, reachable: list[Image]) -> Findings:
    """The Findings for those of the images that are members."""
    if not reachable:
        raise Failure("no member can be reached")
    found = examine(qemu, reachable)
    if found.verdict["verdict"] != "ok":
        raise Failure(found.verdict.get("reason", "none of these images is a member of a set"))
    return examine(qemu, [one for one, state in zip(reachable, found.verdict["children"]) if state in USABLE])


def export_defined(qemu: Qemu, arguments: argparse.Namespace) -> None:
    """`export` for the images of a definition."""
    check_distinct([*arguments.images, arguments.target])
    arguments.images = usable_of(qemu, reachable_of(qemu, arguments.images)).images
    run_export(qemu, arguments)


def replace_defined(qemu: Qemu, arguments: argparse.Namespace) -> None:
    """`replace` for a definition: its `images` stay, and the image `gone`, if any, leaves. Does only what an
    earlier attempt has left."""
    stay, new, gone = arguments.images, arguments.new, arguments.gone
    images = reachable_of(qemu, stay + [gone] * bool(gone))

    def set_of(image: Image) -> str | None:
        with contextlib.suppress(Failure):
            return examine(qemu, [image]).headers[0].get("set")
        return None

    own = set_of(new)
    found = usable_of(qemu, images + [new] * bool(own and own in map(set_of, images)))
    leaving = [header["member"] for image, header in zip(found.images, found.headers) if image is gone]
    # The superblocks have no addresses, so only now is it clear that no missing member can return.
    if all(image in found.images for image in stay):
        leaving += found.verdict["missing"]
    arguments.images, arguments.new = found.images, None if new in found.images else new
    for old in leaving or [None]:
        arguments.command, arguments.old = "replace" if old else "add", old
        run_change(qemu, arguments)
        arguments.images = [image for image in found.images if image not in (gone, new)] + [new]
        arguments.new = None


def adopt(qemu: Qemu, arguments: argparse.Namespace, threshold: int, owner: int) -> None:
    """Opens and closes the set as that owner, whose daemon may open it from then on. The members that can't
    be reached are left out."""
    check_distinct(arguments.images)
    reachable = reachable_of(qemu, arguments.images)
    if len(reachable) < threshold:
        raise Failure(f"fewer members than the vote-threshold of {threshold} can be reached")
    found = examine(qemu, reachable)
    if found.verdict["verdict"] != "ok":
        raise Failure(found.verdict.get("reason", "none of these images is a member of a set"))
    if found.newest["owner"] != owner:
        check_unused(arguments, found)
        as_owner = qemu.with_variables(QBR_QUORUM_OWNER=str(owner))
        open_once(as_owner, "the set can't be opened", reachable, threshold, superblock="adopt")


def prepare_member(
    qemu: Qemu,
    arguments: argparse.Namespace,
    size: int,
    others: list[str | None],
    returning: list[str | None],
    is_attached: bool,
) -> None:
    """Checks that a running set may overwrite the new image, and provides that image. `others`: the UUIDs of
    the set's other attached members. `returning`: those of the members that may be this image."""
    new = arguments.new
    check_new_member(new)
    length = inspect_target(qemu, new, is_forced=True, is_shared=is_attached)
    if length:
        found = examine(qemu, [new], is_attached)
        uuid = found.headers[0].get("member", "")
        if uuid in others:
            raise Failure(
                f"{new} is one of the other members, or a copy of one; if it is a copy, zero its first MiB"
            )
        if uuid in returning:
            return
        inspect_target(qemu, new, arguments.force, is_attached)
        check_unused(arguments, found)
    if not is_attached:
        provide(qemu, new, length, HEADER + size)
        if length:
            erase_header(qemu, new)
