#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Which steps of make check-all a release repeats after a change (scripts/test/inputs.py)."""

import fnmatch
import os
import re
import sys

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.dont_write_bytecode = True
sys.path[:0] = [os.path.join(TOP, "scripts", "test"), os.path.join(TOP, "tests", "qemu")]
import inputs
from lib import manual
from steps import DRIVERS, steps

STEPS = {step.name: step for step in steps(None, "bookworm")}
TREE = inputs.files(TOP)
# One step of each kind.
SAMPLE = (
    *("unit", "abi", "lintian", "fleet", "differential-rbd@debian13", "oracle@qemu-10.0"),
    *("gluster@debian13", "quorum@debian12", "rbd@debian13", "replication@debian12", "rbd-costs@debian13"),
)


def edited(tree, name, old=b"", new=b"\n"):
    """The tree with `new` in place of `old`, or at the beginning of a file, which may be new."""
    content, mode = tree.get(name, (b"", False))
    assert old in content, f"{name} lacks {old}"
    return tree | {name: (content.replace(old, new, 1), mode)}


def repeated(*edit, tree=TREE):
    """The steps of the sample that an edit repeats, without their cells."""
    new = edited(tree, *edit)
    return {
        name.partition("@")[0]
        for name in SAMPLE
        if inputs.digest(STEPS[name], tree) != inputs.digest(STEPS[name], new)
    }


def check_equal(found, expected):
    assert found == expected, f"{found}, expected: {expected}"


def shared_code_repeats_all_steps():
    for name in ("src/host/mod.rs", "src/ffi/guard.rs", "adapter/qbr-host.c", "build.rs", "new-file"):
        check_equal(len(repeated(name)), len(SAMPLE))


def driver_repeats_the_steps_whose_tests_use_it():
    always = {"unit", "abi", "lintian", "fleet", "differential-rbd"}
    for name, used, unused in (
        ("src/backend/gfapi/mod.rs", {"gluster", "quorum"}, {"oracle", "rbd-costs"}),
        ("src/ffi/quorum.rs", {"quorum", "rbd", "replication"}, {"oracle", "rbd-costs"}),
        ("src/driver/rbd/new.rs", {"gluster", "oracle", "rbd", "rbd-costs"}, {"replication"}),
        ("adapter/replication.c", {"quorum", "replication"}, {"oracle", "rbd-costs"}),
    ):
        found = repeated(name)
        assert found >= always | used and not found & unused, (name, found)


def driver_that_a_test_or_its_library_begins_to_name_becomes_an_input():
    for name in ("tests/qemu/rbd/test_costs.py", "tests/qemu/lib/costs.py"):
        tree = edited(TREE, name, b"", b'NODE = {"driver": "replication"}\n')
        assert "rbd-costs" in repeated("src/ffi/replication.rs", tree=tree), name


def no_other_code_reaches_the_modules_of_a_driver():
    """So the linker leaves them out of the other drivers' modules."""
    sources = {name: re.sub(r"//.*", "", TREE[name][0].decode()) for name in TREE if name.endswith(".rs")}
    for driver in DRIVERS:
        own = inputs.driver_code(driver, TREE)
        assert f"src/driver/{driver}/" in own and f"src/ffi/{driver}.rs" in own, own
        paths = [start.split("/")[1:3] for start in own if start.endswith("/")]
        use = "|".join(rf"\b({layer}|super)::(\{{[^;]*)?\b{module}\b(?!\()" for layer, module in paths)
        others = (name for name in sources if name.startswith("src/") and not name.startswith(own))
        check_equal([name for name in others if re.search(use, sources[name])], [])
    check_equal([name for name in sources if re.search(r"#\[(used|.*link_section)", sources[name])], [])


def prose_repeats_only_the_steps_that_read_whole_pages():
    for name in ("README.md", "docs/quorum.md", "docs/new.md", "CHANGELOG.md", "packaging/ceph-faults.md"):
        check_equal(repeated(name), {"unit", "lintian"})


def page_among_the_tests_is_their_input():
    assert "rbd" in repeated("tests/qemu/rbd/lock_table.md")


def marked_block_repeats_the_steps_that_run_it():
    for source, step in (("tests/qemu/quorum/test_manual.py", "quorum"), ("tests/abi/run.sh", "abi")):
        marker = b"<!--test:%s-->\n" % re.search(rb'manual\.block\("(.*?)"', TREE[source][0])[1]
        (page,) = (name for name in TREE if name.endswith(".md") and marker in TREE[name][0])
        found = repeated(page, marker, marker + b"more\n")
        assert step in found and not found & {"gluster", "replication"}, found


def all_that_a_test_gets_from_the_manual_is_an_input():
    pages = [TREE[name][0] for name in TREE if name == "README.md" or name.startswith("docs/")]
    names = re.findall(rb"<!--test:(.*?)-->", b"".join(pages))
    assert names
    for name in names:
        (part,) = inputs.marked_parts([name], pages)
        assert " ".join(manual.block(name.decode()).split()) in " ".join(part.decode().split()), name


def test_that_begins_to_name_a_page_gets_all_pages():
    tree = edited(TREE, "tests/qemu/gluster/test_io.py", b"", b'open("docs/gluster.md")\n')
    found = repeated("docs/gluster.md", tree=tree)
    assert "gluster" in found and "replication" not in found, found


def each_reader_of_pages_is_a_step():
    check_equal([pattern for pattern in inputs.PAGE_READERS if not fnmatch.filter(STEPS, pattern)], [])


def tests_of_the_packages_are_inputs_of_the_steps_that_run_them():
    check_equal(repeated("tests/packages/run.py"), {"unit", "fleet", "lintian"})


def host_of_the_c_tests_is_an_input_of_the_packages():
    check_equal(repeated("tests/abi/host/node.c"), {"unit", "abi", "fleet", "lintian"})


TESTS = [
    shared_code_repeats_all_steps,
    driver_repeats_the_steps_whose_tests_use_it,
    driver_that_a_test_or_its_library_begins_to_name_becomes_an_input,
    no_other_code_reaches_the_modules_of_a_driver,
    prose_repeats_only_the_steps_that_read_whole_pages,
    page_among_the_tests_is_their_input,
    marked_block_repeats_the_steps_that_run_it,
    all_that_a_test_gets_from_the_manual_is_an_input,
    test_that_begins_to_name_a_page_gets_all_pages,
    each_reader_of_pages_is_a_step,
    tests_of_the_packages_are_inputs_of_the_steps_that_run_them,
    host_of_the_c_tests_is_an_input_of_the_packages,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"inputs: {test.__name__.replace('_', ' ')}"
        if not TREE:
            print(f"skip - {name} # this source is no git checkout")
            continue
        try:
            test()
            print(f"ok - {name}", flush=True)
        except AssertionError as error:
            failed += 1
            print(f"not ok - {name}\n# {error}", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
