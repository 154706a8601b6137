# SPDX-License-Identifier: GPL-2.0-or-later
"""The parts of the manual that tests run.

Each part follows a line `<!--test:NAME-->`, so it can move to another heading or page. Call it as
`manual.block("NAME")`, with a literal: tests/docs.rs compares these calls with the markers.
"""

import pathlib
import re
import textwrap

TOP = pathlib.Path(__file__).resolve().parents[3]


def block(name: str) -> str:
    """What follows the marker: the code between two fences, or else a paragraph or a table."""
    marker = f"<!--test:{name}-->\n"
    pages = (TOP / "README.md", *(TOP / "docs").rglob("*.md"))
    found = [rest for page in pages for rest in page.read_text(encoding="utf-8").split(marker)[1:]]
    if len(found) != 1:
        raise LookupError(f"the manual has {len(found)} markers {marker.strip()}, instead of one")
    code = re.match(r" *```\w*\n(.*?)^ *```", found[0], re.DOTALL | re.MULTILINE)
    return textwrap.dedent(code[1] if code else found[0].partition("\n\n")[0].rstrip() + "\n")


def example(name: str) -> str:
    """A file in examples/, to which the manual refers instead of showing it."""
    return (TOP / "examples" / name).read_text(encoding="utf-8")
