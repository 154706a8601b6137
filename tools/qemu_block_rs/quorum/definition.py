# SPDX-License-Identifier: GPL-2.0-or-later
"""The file that defines a served set. Each line is `KEY = VALUE`, or a comment. Nothing is quoted."""

import os
import pathlib
import re
import tempfile
from collections.abc import Iterable
from typing import NamedTuple

from .. import installation as machine
from ..images import SECRET, Image
from ..privileges import Failure
from .nodes import node_of

# The name is also that of the quorum's node, for which QEMU has these rules.
NAME = re.compile(r"(?!type$)[A-Za-z][A-Za-z0-9_.-]{0,30}")
SINGLE, REPEATED = ("user", "vote-threshold"), ("member", "object")
HEAD = "# A served set of qemu-block-rs. `qemu-block-rs quorum replace` changes its members.\n"


class Definition(NamedTuple):
    """`user`: runs the daemon, and alone may open its socket. `objects`: for QEMU's --object."""

    name: str
    user: str
    threshold: int
    members: list[Image]
    objects: list[str]


def path_of(name: str) -> pathlib.Path:
    """Raises Failure."""
    if not NAME.fullmatch(name):
        raise Failure(
            f"{name!r} can't name a set: use a letter, and then up to 30 letters, digits, '_', '.' or '-'"
        )
    return pathlib.Path(machine.SETS, f"{name}.conf")


def _entry(line: str) -> tuple[str, str]:
    key, _, value = line.partition("=")
    return key.strip(), value.strip()


def _check_value(key: str, value: str) -> None:
    if not value or value != value.strip() or not value.isprintable() or re.search(r"\s[#;]", value):
        raise Failure(
            f"{key} {value!r} is empty, or has a comment, a control character or a space at its edge"
        )
    if SECRET.search(value):
        raise Failure(f"a {key} has a secret, which every user could read; keep the secret in a file")


def check_member(image: Image) -> None:
    """Checks that a definition can have this member. Raises Failure."""
    _check_value("member", image.name)
    if image.is_local() and not os.path.isabs(image.filename):
        raise Failure(f"member {image.name!r} is neither an absolute path nor a URI; write it without quotes")
    node_of(image)


def parse(name: str, text: str) -> Definition:
    """Raises Failure."""
    values: dict[str, list[str]] = {key: [] for key in SINGLE + REPEATED}
    for number, line in enumerate(text.split("\n"), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        key, value = _entry(line)
        try:
            if key not in values:
                raise Failure(f"expected KEY = VALUE, with one of the keys {', '.join(values)}")
            if value in values[key] or (key in SINGLE and values[key]):
                raise Failure(f"this {key} repeats an earlier line")
            _check_value(key, value)
            if key == "member":
                check_member(Image(value))
        except Failure as failure:
            raise Failure(f"line {number}: {failure}") from None
        values[key].append(value)
    for key in (*SINGLE, "member"):
        if not values[key]:
            raise Failure(f"a line '{key} = ...' is missing")
    (user,), (threshold,), count = values["user"], values["vote-threshold"], len(values["member"])
    if threshold not in map(str, range(1, count + 1)):
        raise Failure(f"vote-threshold is {threshold!r}, and not a number from 1 to {count}")
    return Definition(name, user, int(threshold), list(map(Image, values["member"])), values["object"])


def _text(name: str) -> str:
    try:
        return path_of(name).read_text(encoding="utf-8-sig")
    except FileNotFoundError:
        raise Failure(f"there is no set {name}: {path_of(name)} is missing") from None
    except UnicodeError:
        raise Failure(f"{path_of(name)} is not in UTF-8") from None


def read(name: str) -> Definition:
    """Raises Failure, OSError."""
    text = _text(name)
    try:
        return parse(name, text)
    except Failure as failure:
        raise Failure(f"{path_of(name)}: {failure}") from None


def text_of(definition: Definition) -> str:
    """Raises Failure unless the text reads as the same definition."""
    entries = [("user", definition.user), ("vote-threshold", str(definition.threshold))]
    entries += [("member", image.name) for image in definition.members]
    entries += [("object", text) for text in definition.objects]
    for entry in entries:
        _check_value(*entry)
    for image in definition.members:
        check_member(image)
    text = HEAD + "".join(f"{key} = {value}\n" for key, value in entries)
    parse(definition.name, text)
    return text


def store(name: str, text: str) -> None:
    """After a crash, the file has the old text or the new one."""
    parse(name, text)
    path, mask = path_of(name), os.umask(0o022)
    path.parent.mkdir(parents=True, exist_ok=True)
    os.umask(mask)
    with tempfile.NamedTemporaryFile(
        "w", encoding="utf-8", dir=path.parent, prefix=".", delete=False
    ) as file:
        os.fchmod(file.fileno(), path.stat().st_mode if path.exists() else 0o644)
        print(text, end="", file=file, flush=True)
        os.fsync(file)
    os.replace(file.name, path)
    directory = os.open(path.parent, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)


def edit(name: str, added: Iterable[Image] = (), removed: Iterable[Image] = ()) -> None:
    """Changes the members, and keeps all other lines."""
    gone = [("member", image.name) for image in removed]
    lines = [line for line in _text(name).rstrip("\n").split("\n") if _entry(line) not in gone]
    store(name, "\n".join([*lines, *(f"member = {image.name}" for image in added), ""]))
