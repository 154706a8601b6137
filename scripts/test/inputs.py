# SPDX-License-Identifier: GPL-2.0-or-later
"""The digest of a step's inputs. `make release` accepts a result only for the same digest.

Each file is an input of each step, with three exceptions: the tests of other steps, the pages that the step
doesn't read, and the code of the drivers that its tests don't name.
"""

import contextlib
import fnmatch
import hashlib
import os
import re
import subprocess
from collections.abc import Iterable

from steps import DRIVERS, Step

# By name: a file's content, and whether it is executable.
Files = dict[str, tuple[bytes, bool]]

# In place of a digest: the inputs are unknown, or have changed during the run.
UNKNOWN = "-"
# Only these steps read these tests, besides those of make quick and those whose command names the directory.
# A pattern also stands for the steps that need such a step.
TEST_READERS = {
    # The package for programmers has the host of these tests.
    "tests/abi/": ("abi*", "chaos", "fake-rados-*", "deb-*"),
    "tests/differential/": (),
    "tests/packages/": ("deb-*",),
    **{f"tests/qemu/{driver}/": (f"{driver}*@*", "deb-*") for driver in DRIVERS},
    "tests/scripts/": ("adapters-*", "prometheus"),
}
# The steps that read whole pages. lintian stands for the build of the packages, which installs them.
PAGE_READERS = ("unit", "unit-oldest-rust", "width", "scripts-*", "lintian", "life", "switch")
# The tests that name a page, and need no more than that list. If another test names one, all steps that have
# that test get all pages.
KNOWN_PAGE_USERS = (
    "tests/docs.rs",
    "tests/packages/run.py",
    "tests/packages/switch.py",
    "tests/qemu/lib/manual.py",
    "tests/scripts/test-*",
)
# They name drivers, but a test has to name a driver itself to get it from them.
HARNESS = ("cell", "forkserver", "harness", "jobs", "qmp")
# Where a driver's name doesn't mean that a test uses the driver.
OTHER_MEANINGS = rb"\b(a|no) quorum\b|_a_quorum_|Geo-replication|block-\(rbd\|quorum\|replication\)"
# Any other variable of the project can change what a step tests.
NEUTRAL_VARIABLES = ("QBR_BUILD", "QBR_LOCKS", "QBR_LOG", "QBR_TOP")


def files(top: str) -> Files:
    """Each file that git doesn't ignore. Empty outside of a checkout."""
    names, found = b"", {}
    with contextlib.suppress(OSError, subprocess.CalledProcessError):
        names = subprocess.check_output(
            ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
            cwd=top,
            stderr=subprocess.DEVNULL,
        )
    for name in os.fsdecode(names).split("\0"):
        if os.path.isfile(path := os.path.join(top, name)):
            with open(path, "rb") as file:
                found[name] = file.read(), os.access(path, os.X_OK)
    return found


def matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)


def foreign_tests(step: Step) -> tuple[str, ...]:
    """The directories with tests that the step doesn't read."""
    return tuple(
        directory
        for directory, readers in TEST_READERS.items()
        if "quick" not in step.tiers
        and directory not in step.command
        and not any(matches(name, readers) for name in (step.name, *step.needs))
    )


def driver_code(driver: str, tree: Files) -> tuple[str, ...]:
    """How the names of the files begin that only this driver's module contains: its adapter, and the Rust
    modules that its feature enables."""
    declaration = rb'^#\[cfg\(feature = "%s"\)\]\n(?:pub\S* )?mod (\w+);' % driver.encode()
    modules = [
        f"{os.path.dirname(name)}/{module.decode()}"
        for name in fnmatch.filter(tree, "src/*/mod.rs")
        for module in re.findall(declaration, tree[name][0], re.MULTILINE)
    ]
    return (f"adapter/{driver}.c", *(module + end for module in modules for end in (".rs", "/")))


def test_sources(step: Step, tree: Files) -> list[str]:
    """The files with the tests that a step runs in QEMU, and what they import from tests/qemu/lib. Empty if
    they are unknown."""
    if step.command.endswith("--part software"):
        patterns = [f"tests/qemu/{driver}/test_software.py" for driver in step.drivers]
    elif "tests/qemu/run.py" in step.command:
        topics = re.findall(r"--topic (\w+)/(\w+)", step.command) or [(name, "*") for name in step.drivers]
        patterns = [f"tests/qemu/{driver}/test_{topic}.py" for driver, topic in topics]
    elif "scripts/test/oracle.sh" in step.command:
        patterns = ["scripts/test/oracle.sh", "tests/oracle/*"]
    else:
        return []
    sources = [name for pattern in patterns for name in fnmatch.filter(tree, pattern)]
    # The list grows meanwhile.
    for name in sources:
        imports = re.findall(rb"^ *(?:from|import) [^(\n]*(?:\([^)]*\))?", tree[name][0], re.MULTILINE)
        for word in re.findall(r"\w+", b" ".join(imports).decode()):
            if word not in HARNESS and (path := f"tests/qemu/lib/{word}.py") in tree and path not in sources:
                sources.append(path)
    return sources


def drivers_in_use(step: Step, tree: Files) -> set[str]:
    """The drivers that a step may run. QEMU uses a driver only if it is told the driver's name."""
    if not (sources := test_sources(step, tree)):
        return set(DRIVERS)
    text = re.sub(OTHER_MEANINGS, b"", b"\n".join(tree[name][0] for name in sources))
    return {driver for driver in DRIVERS if driver in step.drivers or driver.encode() in text}


def marked_parts(names: Iterable[bytes], pages: Iterable[bytes]) -> list[bytes]:
    """What manual.block() can return for these names: up to the end of the code, or of the paragraph."""
    part = rb"<!--test:(?:%s)-->\n(?: *```.*?\n *```|.*?(?:\n\n|\Z))" % b"|".join(map(re.escape, names))
    return sorted(found for page in pages for found in re.findall(part, page, re.DOTALL))


def digest(step: Step, tree: Files) -> str:
    """`tree`: the result of files()."""
    unused = set(DRIVERS) - drivers_in_use(step, tree)
    left_out = foreign_tests(step) + tuple(start for name in unused for start in driver_code(name, tree))
    names = {name for name in tree if not name.startswith(left_out)}
    pages = {name for name in tree if name.endswith(".md") and not name.startswith("tests/")}
    tests = {name: tree[name][0] for name in names if name.startswith("tests/")}
    page_names = "|".join(re.escape(os.path.basename(name)) for name in (*pages, "*.md"))
    names_a_page = re.compile(f"(?:{page_names})[\"']".encode()).search
    if not matches(step.name, PAGE_READERS) and not any(
        b".md" in text and names_a_page(text) and not matches(name, KNOWN_PAGE_USERS)
        for name, text in tests.items()
    ):
        names -= pages
    blocks = {block for text in tests.values() for block in re.findall(rb'manual\.block\("(.*?)"\)', text)}
    variables = sorted(
        pair for pair in os.environ.items() if pair[0].startswith("QBR_") and pair[0] not in NEUTRAL_VARIABLES
    )
    parts = marked_parts(blocks, (tree[name][0] for name in pages))
    total = hashlib.sha256(ascii((step.command, variables, parts)).encode())
    for name in sorted(names):
        content, is_executable = tree[name]
        total.update(ascii((name, len(content), is_executable)).encode() + content)
    return total.hexdigest()[:16] if tree else UNKNOWN
