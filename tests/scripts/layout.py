#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""No option of the installed QEMU's build can move a member below the drop-in modules unnoticed.

usage: layout.py HEADERS      (a directory of scripts/build/qemu-headers.sh, for the installed QEMU)

Each macro of configure that a header of the adapters asks for is turned over. If that changes the adapters'
code, adapter/qbr-probe.c has to refuse the installed qemu-img.
"""

import glob
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
NO_MODULE = ("qbr-loader.c", "qbr-nbd-state.c", "qbr-probe.c")
# These change the code, and no structure.
CALLS = {
    "CONFIG_BYTESWAP_H": "it chooses between two ways to swap bytes",
    "CONFIG_MODULES": "a QEMU without modules loads none",
    "CONFIG_REPLICATION": "it decides whether the quorum calls functions, which the dynamic linker checks",
}


class Bench:
    def __init__(self, headers, work):
        self.work = Path(work)
        self.config = Path(headers, "config-host.h").read_text()
        self.flags = [
            *("-iquote", work, f"-I{TOP}/adapter", f"-I{TOP}/include"),
            *Path(headers, "adapter-cflags").read_text().splitlines(),
            *("-w", "-g0", "-O1"),
        ]
        sources = [path for path in sorted(glob.glob(f"{TOP}/adapter/*.c")) if not path.endswith(NO_MODULE)]
        (self.work / "all.c").write_text("".join(f'#include "{path}"\n' for path in sources))

    def configure(self, macro=None):
        """As QEMU was configured, but for this macro."""
        text = self.config
        if macro:
            text += f"#ifdef {macro}\n#undef {macro}\n#else\n#define {macro} 1\n#endif\n"
        (self.work / "config-host.h").write_text(text)

    def gcc(self, *words):
        return subprocess.run(
            ["gcc", *self.flags, *words], cwd=self.work, capture_output=True, text=True, check=False
        )

    def macros(self):
        headers = self.gcc("-MM", "all.c").stdout.replace("\\\n", "").split()[1:]
        text = "".join((self.work / name).read_text() for name in headers).replace("\\\n", "")
        asked = re.findall(r"\w+", " ".join(re.findall(r"^\s*#\s*(?:el)?if.*", text, re.MULTILINE)))
        return sorted({*asked} & {*re.findall(r"^#(?:define|undef) (\w+)$", self.config, re.MULTILINE)})

    def code(self):
        """The adapters in assembler, without the numbers of labels; empty if they don't compile."""
        done = self.gcc("-S", "-o", "-", "all.c")
        return "" if done.returncode else re.sub(r"\.L\w+|(?<=\w)\.\d+", "", done.stdout)

    def probe(self, driver):
        done = self.gcc("-shared", "-o", "layout.probe", f"{TOP}/adapter/qbr-probe.c")
        assert not done.returncode, done.stderr
        variables = {**os.environ, "QBR_PROBE": driver, "LD_PRELOAD": f"{self.work}/layout.probe"}
        done = subprocess.run(
            ["/usr/bin/qemu-img", "--version"], env=variables, capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout + done.stderr


def results(bench):
    """The name of each test, whether it has passed, and what was seen."""
    bench.configure()
    code, found, moving = bench.code(), bench.probe("quorum"), []
    yield "the probe accepts the installed QEMU", code and found == (0, "fits\n"), found
    for macro in bench.macros():
        bench.configure(macro)
        if macro not in CALLS and bench.code() not in ("", code):
            moving.append(macro)
            found = bench.probe("quorum")
            yield f"the probe notices {macro}", found[0] == 1 and "have moved" in found[1], found
    known = {"CONFIG_DEBUG_MUTEX", "CONFIG_LINUX_AIO"}
    yield "the search finds the options of mutexes and AIO", known <= {*moving}, moving
    bench.configure("CONFIG_LINUX_AIO")
    found = bench.probe("rbd")
    yield "a structure that only the quorum uses leaves rbd its module", found == (0, "fits\n"), found


def main():
    failed = False
    with tempfile.TemporaryDirectory() as work:
        for name, has_passed, seen in results(Bench(sys.argv[1], work)):
            print(f"ok - layout: {name}" if has_passed else f"not ok - layout: {name}\n# {seen}", flush=True)
            failed |= not has_passed
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
