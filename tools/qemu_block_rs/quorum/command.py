# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs quorum: the command line, and who runs which part. docs/qemu-block-rs.1 has the details.

Root only changes definitions and talks to monitors. All work on images is done without root where it can be.
"""

import argparse
import functools
import json
import os
import re
import signal
import sys
import traceback
from collections.abc import Callable
from typing import Any, NoReturn

from .. import ceph_keys, privileges
from .. import installation as machine
from ..images import Image, Qemu, say
from ..privileges import Failure
from . import definition, members, nodes, online, served
from .members import FAILED, USAGE, UUID
from .running import Entry, Member

DEFAULT_USER = "libvirt-qemu"

# A command, or a part of one, that opens images. It returns the exit status, or None for 0.
Work = Callable[[Qemu, argparse.Namespace], int | None]


class Reported(Exception):
    """A child process has failed, and has said why."""


# --- Users --------------------------------------------------------------------------------------------------


def give_up_root(arguments: argparse.Namespace) -> int | None:
    """Root becomes the other user who controls one of the files, or a stranger if no rights are needed.
    Returns the former, or None."""
    images = [*arguments.images, *(value for value in vars(arguments).values() if isinstance(value, Image))]
    if arguments.old and not UUID.fullmatch(arguments.old):
        images.append(Image(arguments.old))
    if all(image.is_public() for image in images) and not arguments.object:
        privileges.become(privileges.STRANGER)
        return None
    # The group of a disk may write to it, which gives no control over the path.
    paths = {
        path: privileges.controllers(path, is_content_counted=False)
        for image in images
        for path in image.files()
    }
    paths |= {path: privileges.controllers(path) for image in images for path in image.configurations()}
    user = os.geteuid() or privileges.safe_user({user for users in paths.values() for user in users})
    if user == privileges.STRANGER:
        raise Failure(
            f"several users can change {', '.join(filter(paths.get, paths))}; run the command as the user "
            "of the VM's QEMU, not as root"
        )
    is_changed, directory = user != os.geteuid(), os.readlink("/proc/self/cwd")
    if is_changed and "CEPH_ARGS" in os.environ and any(image.configurations() for image in images):
        say(f"CEPH_ARGS is ignored, as the command runs as {privileges.name_of(user)}", sys.stderr)
    privileges.become(user)
    relative = [path for path in paths if not os.path.isabs(path)]
    if relative and os.getcwd() != directory:
        raise Failure(
            f"the command runs as {privileges.name_of(user)}, who controls one of its files, but can't reach "
            f"{directory}; move {', '.join(relative)} to a directory of that user"
        )
    return user if is_changed else None


def exit_status(function: Callable[[], int | None]) -> int:
    """Runs a command, and prints its failure."""
    try:
        return function() or 0
    except (Failure, OSError) as failure:
        say(f"qemu-block-rs quorum: {failure}", sys.stderr)
    except Reported:
        pass
    except KeyboardInterrupt:
        say(
            "qemu-block-rs quorum: interrupted; run the command again, with --force if it asks for that",
            sys.stderr,
        )
    return FAILED


def on_images(work: Work, arguments: argparse.Namespace) -> int | None:
    """Gives up root for good, and does the work."""
    # The node "targets" of a copy is plain, whatever the guest has on its disk.
    qemu = Qemu(
        arguments.object, QBR_QUORUM_PLAIN="targets", CEPH_CONF=ceph_keys.default_conf() or os.devnull
    )
    user = give_up_root(arguments)
    try:
        members.check_driver(qemu)
        return work(qemu, arguments)
    except (Failure, OSError) as failure:
        if not user:
            raise
        note = f"The command has run as {privileges.name_of(user)}, who controls one of its files"
        if "Permission denied" in str(failure):
            note += f". For a new file, use a directory of that user: install -d -o {user} -m 700 DIRECTORY"
        raise Failure(f"{failure}\n  {note}") from None


def in_child(work: Work, arguments: argparse.Namespace, **changes: object) -> None:
    """on_images() in a child process, with some other arguments. This process keeps its rights."""
    own = argparse.Namespace(**{**vars(arguments), **changes})
    child = os.fork()
    if child == 0:
        try:
            os._exit(exit_status(lambda: on_images(work, own)))
        finally:
            traceback.print_exc()
            os._exit(FAILED)
    try:
        status = os.waitpid(child, 0)[1]
    except KeyboardInterrupt:
        os.kill(child, signal.SIGTERM)
        status = os.waitpid(child, 0)[1] or FAILED
    if status:
        raise Reported


def hand_over(images: list[Image], user: int | None) -> None:
    """Gives the user the members that are files of root, in places that only root controls. Raises Failure
    if the user can't open a member of this host."""
    if not user or os.geteuid():
        return
    for path in (path for image in images for path in image.files() if os.path.exists(path)):
        if os.path.isfile(path) and not privileges.controllers(path, is_content_counted=False):
            os.chown(path, user, -1)
        if not privileges.call(functools.partial(os.access, path, os.R_OK | os.W_OK), user):
            raise Failure(
                f"{privileges.name_of(user)} can't open {path}; give that user access to it, also to its "
                "directory, and run `qemu-block-rs quorum serve` or this `replace` again"
            )


# --- Served and running sets --------------------------------------------------------------------------------


def need_root() -> None:
    if os.geteuid():
        raise Failure("only root can serve a set")


def new_definition(arguments: argparse.Namespace) -> definition.Definition:
    """Checks all that can be checked before an image is opened."""
    need_root()
    if definition.path_of(arguments.name).exists():
        raise Failure(
            f"{definition.path_of(arguments.name)} exists; `qemu-block-rs quorum serve {arguments.name}` "
            "starts that set"
        )
    if machine.is_served(arguments.name):
        raise Failure(f"{machine.SET_UNIT.format(arguments.name)} still serves an earlier set of that name")
    images, user = list(map(nodes.absolute, arguments.images)), arguments.user or DEFAULT_USER
    found = definition.Definition(
        arguments.name, user, members.threshold_for(arguments), images, arguments.object
    )
    served.user_id(user)
    definition.text_of(found)
    return found


def start(arguments: argparse.Namespace, found: definition.Definition, is_new: bool) -> int:
    """Serves a set from now on, and prints its state and its <disk>."""
    if not machine.is_served(found.name):
        # The unit may be trying again and again.
        served.systemctl("stop", found.name)
        adopt = functools.partial(members.adopt, threshold=found.threshold, owner=served.owner_of(found.name))
        in_child(adopt, arguments, images=found.members, object=found.objects, source=None)
        if is_new:
            definition.store(found.name, definition.text_of(found))
        hand_over(found.members, served.user_id(found.user))
    served.systemctl("enable", found.name)
    served.systemctl("start", found.name)
    online.show(online.report(served.Served(found.name)))
    say(f"\nGive the domain this disk, with `virsh edit`:\n\n{served.disk_element(found.name)}")
    return 0


def run_create(arguments: argparse.Namespace) -> int | None:
    if arguments.name is None:
        if arguments.user:
            raise Failure("--user is for a served set, which needs --name")
        return on_images(members.run_create, arguments)
    found = new_definition(arguments)
    in_child(members.run_create, arguments)
    definition.store(found.name, definition.text_of(found))
    return start(arguments, found, is_new=False)


def run_serve(arguments: argparse.Namespace) -> int:
    if arguments.images:
        return start(arguments, new_definition(arguments), is_new=True)
    need_root()
    if arguments.user or arguments.vote_threshold or arguments.object:
        raise Failure(f"to change a served set, edit {definition.path_of(arguments.name)}")
    return start(arguments, definition.read(arguments.name), is_new=False)


def run_status(arguments: argparse.Namespace) -> int:
    named = [report for name in arguments.names for report in online.reports(name)]
    found = named or online.all_reports()
    if arguments.json:
        say(json.dumps({"sets": found}, indent=2))
    elif not found:
        say("This host serves no set, and no running domain has a quorum.")
    for report in [] if arguments.json else found:
        online.show(report)
    return max((online.STATUSES[report["state"]] for report in found), default=0)


def names_a_set(images: list[Image]) -> bool:
    """Whether the words in the place of the members are the name of a set."""
    first, *others = images
    return not (
        others or ":" in first.name or first.name.startswith(("/", ".")) or os.path.isfile(first.name)
    )


def defined_set(images: list[Image]) -> definition.Definition | None:
    """The served set whose name is in the place of the members."""
    is_defined = names_a_set(images) and images[0].name in machine.set_names()
    return definition.read(images[0].name) if is_defined else None


def need_stopped(name: str) -> None:
    if not served.is_stopped(name):
        unit = machine.SET_UNIT.format(name)
        state = "is served" if machine.is_served(name) else f"is starting (see `journalctl -u {unit}`)"
        raise Failure(f"{name} {state}; to stop the set, shut its VM down, and run `systemctl stop {unit}`")


def run_on_members(work: Work, work_by_name: Work, arguments: argparse.Namespace) -> int | None:
    """A command that takes members, or the name of a served set."""
    found = defined_set(arguments.images)
    if found is None:
        return on_images(work, arguments)
    if arguments.command != "examine":
        need_stopped(found.name)
    arguments.images, arguments.object = found.members, arguments.object or found.objects
    return on_images(work_by_name, arguments)


def replace_stopped(arguments: argparse.Namespace, found: definition.Definition) -> None:
    need_root()
    need_stopped(found.name)
    new, known = nodes.absolute(arguments.new), [Member(one, Entry(one, None), {}) for one in found.members]
    definition.check_member(new)
    own = online.member_at(known, new)
    if UUID.fullmatch(arguments.old or "") or not (arguments.old or own):
        raise Failure(f"{found.name} is stopped, so give the address of the old member with --old")
    old = arguments.old and online.leaving(known, new, arguments.old, found.threshold, arguments.force)
    in_child(
        members.replace_defined,
        arguments,
        images=[member.image for member in known if member not in (own, old)],
        new=new,
        old=None,
        gone=old.image if old else None,
        object=arguments.object or found.objects,
    )
    definition.edit(found.name, added=[] if own else [new], removed=[old.image] if old and old.image else [])
    say(f"Start the set with `qemu-block-rs quorum serve {found.name}`.")


def run_replace(arguments: argparse.Namespace) -> int | None:
    if not names_a_set(arguments.images):
        return on_images(members.run_change, arguments)
    if (found := defined_set(arguments.images)) and not machine.is_served(found.name):
        replace_stopped(arguments, found)
        return 0
    quorum, new = online.find_one(arguments.images[0].name), nodes.absolute(arguments.new)

    def prepare(size: int, known: list[Member]) -> None:
        own = online.member_at(known, new)
        attached = [member.uuid for member in known if member.is_attached and member is not own]
        work = functools.partial(
            members.prepare_member,
            size=size,
            others=attached,
            returning=[report.get("member") for report in quorum.get("children")],
            is_attached=bool(own and own.is_attached),
        )
        in_child(work, arguments, images=[], new=new, old=None, object=arguments.object or quorum.objects)
        hand_over([new], quorum.user())

    online.replace(quorum, new, arguments.old, arguments.force, prepare)
    online.show(online.report(quorum))
    return 0


def run_scrub(arguments: argparse.Namespace) -> int:
    if arguments.wrong:
        if len(arguments.names) != 1:
            raise Failure("--overwrite needs the name of one set")
        online.overwrite(online.find_one(arguments.names[0]), arguments.wrong)

    def scrub(name: str) -> int:
        return max(online.scrub(quorum, arguments.mode) for quorum in online.find(name))

    worst = 0
    for name in arguments.names or filter(machine.is_served, machine.set_names()):
        try:
            worst = max(worst, scrub(name))
        except Failure as failure:
            say(f"qemu-block-rs quorum: {failure}", sys.stderr)
            worst = max(worst, FAILED)
    return worst


# --- The command line ---------------------------------------------------------------------------------------


def parse_size(text: str) -> int:
    match = re.fullmatch(r"(\d+)([KMGTP]?)", text.upper())
    size = int(match[1]) << 10 * " KMGTP".index(match[2] or " ") if match else 0
    if size <= 0 or size % 512:
        raise argparse.ArgumentTypeError("expected a multiple of 512 bytes, such as 20G")
    return size


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        say(f"{self.format_usage()}{self.prog}: {message}", sys.stderr)
        sys.exit(USAGE)


def parser() -> Parser:
    names = (
        "An image is a file, a device, or a name such as nbd://HOST/EXPORT, rbd:POOL/IMAGE or "
        "gluster://HOST/VOLUME/FILE. It is raw, unless it begins with a format, as in qcow2:FILE. "
        "json:{...} gives all options of a node."
    )
    top = Parser(
        prog="qemu-block-rs quorum",
        description="Creates, serves and maintains mirrored disks.",
        epilog=names,
    )
    commands = top.add_subparsers(dest="command", required=True, metavar="COMMAND")

    def command(
        name: str,
        function: Callable[[argparse.Namespace], int | None],
        text: str,
        force: str | None = None,
    ) -> Any:
        own = commands.add_parser(name, help=text, description=text, epilog=names)
        own.set_defaults(function=function, new=None, old=None)
        own.add_argument(
            "--object",
            action="append",
            default=[],
            help="an object for QEMU, such as a secret or TLS credentials",
        )
        if name != "examine":
            own.add_argument(
                "--not-in-use", action="store_true", help="no VM uses the set, although it was not closed"
            )
        if force:
            own.add_argument("--force", action="store_true", help=force)
        if name == "choose":
            own.add_argument("winner", type=Image, metavar="WINNER", help="the member whose data counts")
            own.add_argument(
                "images",
                type=Image,
                nargs="*",
                default=[],
                metavar="LOSER",
                help="the other members that can be reached",
            )
        elif name == "serve":
            own.add_argument("name", metavar="NAME")
            own.add_argument(
                "images", type=Image, nargs="*", default=[], metavar="MEMBER", help="if the name is new"
            )
        elif name == "replace":
            own.add_argument(
                "images",
                type=Image,
                nargs="+",
                metavar="NAME|MEMBER",
                help="a served set or a running domain; for any other set, the members that stay",
            )
        elif name in ("examine", "export", "resize"):
            own.add_argument("images", type=Image, nargs="+", metavar="NAME|MEMBER")
        else:
            own.add_argument("images", type=Image, nargs="+", metavar="MEMBER")
        return own

    def offline(work: Work) -> Callable[[argparse.Namespace], int | None]:
        return functools.partial(on_images, work)

    def by_name(work: Work, other: Work | None = None) -> Callable[[argparse.Namespace], int | None]:
        return functools.partial(run_on_members, work, other or work)

    def on_running(name: str, function: Callable[[argparse.Namespace], int], text: str, default: str) -> Any:
        own = commands.add_parser(name, help=text, description=text)
        own.set_defaults(function=function)
        own.add_argument(
            "names", nargs="*", metavar="NAME", help=f"a served set or a running domain; by default {default}"
        )
        return own

    create = command(
        "create", run_create, "make images the members of a new set", "overwrite images that have data"
    )
    content = create.add_mutually_exclusive_group(required=True)
    content.add_argument("--size", type=parse_size, help="the size of an empty disk, such as 20G")
    content.add_argument(
        "--from",
        dest="source",
        type=Image,
        metavar="FORMAT:IMAGE",
        help="the image to copy, such as qcow2:disk.qcow2",
    )
    create.add_argument("--name", help="serve the set under this name, as an ordinary disk for libvirt")
    serve = command("serve", run_serve, "serve an existing set, as an ordinary disk for libvirt")
    for own in (create, serve):
        own.add_argument(
            "--user", help=f"of a served set: the user of the VM's QEMU (default: {DEFAULT_USER})"
        )
        own.add_argument(
            "--vote-threshold",
            type=int,
            metavar="N",
            help="that of the VM; by default 1 for two members, else a majority",
        )
    status = on_running("status", run_status, "show the members of running sets", "all")
    status.add_argument("--json", action="store_true")
    scrub = on_running(
        "scrub", run_scrub, "compare and repair the members of running sets", "all served sets"
    )
    scrub.set_defaults(mode="repair")
    mode = scrub.add_mutually_exclusive_group()
    mode.add_argument("--check", dest="mode", action="store_const", const="check", help="repair nothing")
    mode.add_argument("--stop", dest="mode", action="store_const", const="stop", help="end a running scrub")
    mode.add_argument(
        "--overwrite", dest="wrong", type=Image, metavar="MEMBER", help="first give it the others' data"
    )
    command(
        "examine", by_name(members.run_examine), "show the superblocks, and whether the set can be opened"
    ).add_argument("--json", action="store_true")
    add = command(
        "add",
        offline(members.run_change),
        "add a member, and copy the disk to it",
        "overwrite a new image that has data",
    )
    replace = command(
        "replace", run_replace, "add a member, and remove another", "overwrite a new image that has data"
    )
    remove = command("remove", offline(members.run_change), "remove a member from the set")
    for own in (add, replace):
        own.add_argument("--new", type=Image, required=True, metavar="IMAGE", help="the new member")
    for own in (replace, remove):
        own.add_argument(
            "--old", metavar="IMAGE|UUID", help="the member to remove; by default the one that is down"
        )
    command(
        "choose",
        offline(members.run_choose),
        "end a split brain, or go on without members that may be newer",
        "choose a stale member, or although the set can be opened",
    )
    export = command(
        "export",
        by_name(members.run_export, members.export_defined),
        "copy the disk to a plain image",
        "overwrite an image that has data",
    )
    export.add_argument(
        "--to",
        dest="target",
        type=Image,
        required=True,
        metavar="IMAGE",
        help="the plain image, such as qcow2:disk.qcow2",
    )
    resize = command("resize", by_name(members.run_resize), "enlarge the disk")
    resize.add_argument("--size", type=parse_size, required=True, help="the new size, such as 30G")
    # The command of the unit. Without a help text it is not listed.
    daemon = commands.add_parser("daemon")
    daemon.add_argument("name")
    daemon.set_defaults(function=lambda arguments: served.run_daemon(arguments.name))
    return top


def main(words: list[str]) -> int:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # New files have a guest's data.
    os.umask(0o077)

    def run() -> int | None:
        arguments = parser().parse_args(words[1:])
        status: int | None = arguments.function(arguments)
        return status

    return exit_status(run)
