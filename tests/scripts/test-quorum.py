#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs quorum: a set's file, addresses as nodes, a domain's command line, and who is replaced."""

import json
import os
import sys
import tempfile
from pathlib import Path
from xml.sax.saxutils import quoteattr

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools"))
sys.dont_write_bytecode = True

from qemu_block_rs import installation
from qemu_block_rs.images import Image
from qemu_block_rs.privileges import Failure
from qemu_block_rs.quorum import definition, domain, online, running, served
from qemu_block_rs.quorum.nodes import node_of

A, B, C, D = (f"nbd://127.0.0.{number}/vm" for number in range(1, 5))
SET = f"user = nobody\nvote-threshold = 2\nmember = {A}\nmember = {B}\n"
ODD = ("/a b/%i,c=d", """/"it's" <&> $x\\""", "/ä#1")
TESTS = []


def refusal(function, *arguments):
    try:
        result = function(*arguments)
    except Failure as failure:
        return str(failure)
    raise AssertionError(f"{arguments} gives {result}")


def addresses(found):
    return [image.name for image in found.members]


@TESTS.append
def file_is_read_as_editors_save_it():
    for text in (SET.replace("\n", "\r\n"), f"\ufeff# Mine\n\n{SET}", SET.replace(" = ", "\t=").rstrip()):
        definition.store("vm", SET)
        definition.path_of("vm").write_bytes(text.encode())
        found = definition.read("vm")
        assert (found.user, found.threshold, addresses(found)) == ("nobody", 2, [A, B]), text


@TESTS.append
def wrong_file_is_refused_with_its_line():
    for old, new, words in (
        ("user", "usr", "line 1: expected KEY"),
        ("= 2", "= 3", "from 1 to 2"),
        ("= 2", "= 2\nvote-threshold = 1", "line 3: this vote-threshold repeats"),
        (B, A, "line 4: this member repeats"),
        (B, f"{B} # the second", "line 4"),
        (B, f'"{B}"', "line 4"),
        (B, f"{B}, {C}", "line 4"),
        (B, "disk.img", "line 4"),
        (B, "rbd:pool/image:key=AQ", "line 4: a member has a secret"),
        ("user = nobody\n", "", "'user = ...' is missing"),
    ):
        said = refusal(definition.parse, "vm", SET.replace(old, new))
        assert words in said, (new, said)


@TESTS.append
def edit_keeps_comments_and_odd_paths_stay_text():
    definition.store("vm", f"# Mine\n{SET}")
    definition.edit("vm", map(Image, ODD), [Image(A)])
    found = definition.read("vm")
    assert addresses(found) == [B, *ODD] and definition.path_of("vm").read_text().startswith("# Mine\n")
    words = served.daemon_words(found, 3, 4)
    children = json.loads(words[words.index("--blockdev") + 1])["children"]
    assert [child["filename"] for child in children[1:]] == list(ODD), children


@TESTS.append
def name_that_a_unit_or_xml_would_interpret_is_refused():
    for name in ("a b", "a'", 'a"', "a%i", "a/b", "../a", "a@b", "a,b", "a\n", "-a", "", "type", "a" * 32):
        assert "can't name a set" in refusal(definition.path_of, name), name


@TESTS.append
def address_becomes_the_node_that_qemu_would_open():
    inet = {"type": "inet", "host": "::1", "port": "7"}
    for address, wanted in (
        ("nbd://[::1]:7/a%20b%25", {"driver": "nbd", "server": inet, "export": "a b%"}),
        ("nbd+unix:///?socket=/a+b%26", {"server": {"type": "unix", "path": "/a+b&"}, "export": ""}),
        ("gluster://[::1]:7/v/d/f", {"driver": "gluster", "server": [inet], "volume": "v", "path": "d/f"}),
        ("rbd:p/n/i:id=u:conf=/c", {"pool": "p", "namespace": "n", "image": "i", "user": "u", "conf": "/c"}),
        ("qcow2:/f", {"driver": "qcow2", "file": {"driver": "file", "filename": "/f"}}),
    ):
        assert wanted.items() <= node_of(Image(address)).items(), address
    for address in ("nbd:///a", "nbd://h:x/a", "nbd://h/a?b", "nbd://h/a#b", "rbd:p/i@s", "ssh://h/a"):
        assert "expected a path" in refusal(node_of, Image(address)), address


def domain_with(*words):
    arguments = "".join(f"<q:arg value={quoteattr(word)}/>" for word in words)
    return (
        f"<domain xmlns:q='{domain.QEMU}'><metadata><m:own xmlns:m='urn:m'/></metadata>"
        f"<q:commandline>{arguments}</q:commandline></domain>"
    )


def quorum_of(*images):
    children = [node_of(Image(image)) for image in images]
    return {"driver": "quorum", "node-name": "q", "vote-threshold": 2, "children": children}


@TESTS.append
def quorum_is_found_in_each_spelling_of_a_command_line():
    keys = "driver=quorum,node-name=q,vote-threshold=2,children.0.driver=file,children.0.filename=/a,,b"
    for words in (
        ("-blockdev", json.dumps(quorum_of("/a,b", "/c"))),
        ("-blockdev", json.dumps({"driver": "qcow2", "file": quorum_of("/a,b", "/c")}).replace('"', "'")),
        ("-blockdev", "driver=file,node-name=c,filename=/c", "-drive", f"{keys},children.1=c"),
    ):
        (node,) = domain.nodes_in(domain_with(*words))
        found = node.name, node.threshold, [entry.image.address() for entry in node.children]
        assert found == ("q", 2, ["/a,b", "/c"]), (words, found)


@TESTS.append
def change_of_a_domain_keeps_odd_paths_and_all_else():
    nodes = [node_of(Image(path)) for path in ODD]
    xml = domain_with("-blockdev", json.dumps(quorum_of(A)))
    xml = domain.with_children(xml, "q", lambda children: children.extend(nodes))
    (node,) = domain.nodes_in(xml)
    assert [entry.image.address() for entry in node.children] == [A, *ODD] and "<m:own" in xml, xml
    assert "in JSON" in refusal(domain.with_children, domain_with("-drive", "driver=quorum"), "q", len)


def members(**states):
    """The members of a definition, with a state for each of A to D."""
    entries = [running.Entry(Image(globals()[name]), name) for name in states]
    reports = [{"node-name": name, "state": state} for name, state in states.items()]
    return running.pair(entries, reports, {})


@TESTS.append
def leaving_member_is_the_named_one_or_the_only_one_that_is_down():
    up, down = "in-sync", "failed"
    for found, new, old, wanted in (
        (members(A=up, B=down, C=up), D, None, B),
        (members(A=up, B=down, C=up), D, A, A),
        (members(A=up, B=down, C=up), B, None, None),
        (members(A=up, B=down, C=up), B, B, None),
        # The other member that is down stays.
        (members(A=up, B=down, C=down), B, None, None),
        # An interrupted command, and one that has ended.
        (members(A=up, B=down, C=up, D="resync"), D, None, B),
        (members(A=up, C=up, D=up), D, B, None),
    ):
        gone = online.leaving(found, Image(new), old, 2, False)
        assert (gone and str(gone)) == wanted, (found, new, old)
    for found, new, old, words in (
        (members(A=up, B=up, C=up), D, None, "--old"),
        (members(A=up, B=down, C=down), D, None, "--old"),
        (members(A=up, B=up, C=up), A, B, "would only lose"),
        (members(A=up, B=up), D, C, "has no member"),
    ):
        assert words in refusal(online.leaving, found, Image(new), old, 2, False), (found, new, old)


def main():
    failures = 0
    for test in TESTS:
        name = f"quorum tool: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            installation.SETS = os.path.join(folder, "quorum")
            try:
                test()
                print(f"ok - {name}")
            except (AssertionError, Failure) as error:
                failures += 1
                print(f"not ok - {name}\n# {error!r}")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
