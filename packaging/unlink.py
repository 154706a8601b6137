#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""In the installed manual, replace each link to a file that is not installed by the link's text.

usage: unlink.py DIRECTORY
"""

import re
import sys
from pathlib import Path

# The text, and a target that is neither a URL nor only an anchor.
LINK = re.compile(r"\[((?:[^\[\]]|\[[^\[\]]*\])*)\]\(([^():#\s]+)(?:#[^()\s]*)?\)")


def unlink(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    text = LINK.sub(lambda link: link[0] if (page.parent / link[2]).exists() else link[1], text)
    page.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    for path in Path(sys.argv[1]).rglob("*.md"):
        unlink(path)
