#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""packaging/tools/qemu-block-rs: which commands `run` starts. Scripts that print LD_PRELOAD stand in the place of the binaries."""

import os
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


class Bench:
    """The command, with an empty loader in a directory."""

    def __init__(self, folder):
        self.folder, self.loader = folder, os.path.join(folder, "qbr-loader.so")
        with open(os.path.join(TOP, "packaging", "tools", "qemu-block-rs"), encoding="utf-8") as file:
            self.write("qemu-block-rs", file.read().replace("/usr/lib/x86_64-linux-gnu/qemu-block-rs", folder).replace("/usr/lib/qemu-block-rs", folder))
        self.write("qbr-loader.so", "")
        for name in ("qemu-img", "sudo", "become", "quorum"):
            self.write(name, '#!/bin/sh\nprintf %s "$LD_PRELOAD"\n')
        os.chmod(os.path.join(folder, "become"), 0o4755)

    def write(self, name, text):
        with open(os.path.join(self.folder, name), "w", encoding="utf-8") as file:
            file.write(text)
        os.chmod(os.path.join(self.folder, name), 0o755)

    def run(self, command, subcommand="run"):
        return subprocess.run(["qemu-block-rs", subcommand, *command.split()], env={"PATH": f"{self.folder}:/usr/bin:/bin"},
                              capture_output=True, text=True, check=False)


def command_gets_the_loader(bench):
    for command in ("qemu-img info a", "nice env A=b qemu-img info sudo", f"{bench.folder}/qemu-img ssh"):
        done = bench.run(command)
        assert (done.returncode, done.stdout) == (0, bench.loader), done


def quorum_tool_gets_the_loader_whatever_its_images_are_called(bench):
    done = bench.run("examine /srv/docker", "quorum")
    assert (done.returncode, done.stdout) == (0, bench.loader), done


def command_that_would_lose_the_loader_is_refused(bench):
    for command in ("sudo qemu-img", f"nice {bench.folder}/sudo -u vm qemu-img", "env -i qemu-img", "env LD_PRELOAD=a.so qemu-img",
                    "env -u LD_PRELOAD qemu-img", "become qemu-img"):
        done = bench.run(command)
        assert (done.returncode, done.stdout) == (1, "") and "qemu-block-rs: run: " in done.stderr, done


def main():
    failed = 0
    for test in (command_gets_the_loader, quorum_tool_gets_the_loader_whatever_its_images_are_called,
                 command_that_would_lose_the_loader_is_refused):
        name = f"qemu-block-rs run: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(Bench(folder))
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# {error}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
