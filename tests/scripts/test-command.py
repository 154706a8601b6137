#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""tools/qemu-block-rs: which commands `run` starts. Scripts that print LD_PRELOAD stand in the
place of the binaries."""

import os
import struct
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


class Bench:
    """The command, with an empty loader in a directory."""

    def __init__(self, folder):
        self.folder, self.loader = folder, os.path.join(folder, "qbr-loader.so")
        with open(os.path.join(TOP, "tools", "qemu-block-rs"), encoding="utf-8") as file:
            self.write(
                "qemu-block-rs",
                file.read()
                .replace("/usr/lib/x86_64-linux-gnu/qemu-block-rs", folder)
                .replace("/usr/lib/qemu-block-rs", folder),
            )
        self.write("qbr-loader.so", "")
        for name in ("qemu-img", "sudo", "become", "main"):
            self.write(name, '#!/bin/sh\nprintf %s "$LD_PRELOAD"\n')
        os.chmod(os.path.join(folder, "become"), 0o4755)

    def write(self, name, text):
        with open(os.path.join(self.folder, name), "w", encoding="utf-8") as file:
            file.write(text)
        os.chmod(os.path.join(self.folder, name), 0o755)

    def run(self, command, subcommand="run"):
        return subprocess.run(
            ["qemu-block-rs", subcommand, *command.split()],
            env={"PATH": f"{self.folder}:/usr/bin:/bin"},
            capture_output=True,
            text=True,
            check=False,
        )


def command_gets_the_loader(bench):
    for command in ("qemu-img info a", "nice env A=b qemu-img info sudo", f"{bench.folder}/qemu-img ssh"):
        done = bench.run(command)
        assert (done.returncode, done.stdout) == (0, bench.loader), done


def quorum_tool_gets_the_loader_whatever_its_images_are_called(bench):
    done = bench.run("examine /srv/docker", "quorum")
    assert (done.returncode, done.stdout) == (0, bench.loader), done


def command_that_would_lose_the_loader_is_refused(bench):
    for command in (
        "sudo qemu-img",
        f"nice {bench.folder}/sudo -u vm qemu-img",
        "env -i qemu-img",
        "env LD_PRELOAD=a.so qemu-img",
        "env -u LD_PRELOAD qemu-img",
        "become qemu-img",
    ):
        done = bench.run(command)
        assert (done.returncode, done.stdout) == (1, "") and "qemu-block-rs: run: " in done.stderr, done


def qemu_that_gains_rights_is_refused_behind_another_command_too(bench):
    bench.write("qemu-io", "#!/bin/sh\n")
    os.chmod(os.path.join(bench.folder, "qemu-io"), 0o2755)
    done = bench.run("nice qemu-io")
    assert done.returncode == 1 and "is set-user-ID or set-group-ID" in done.stderr, done


def qemu_with_file_capabilities_is_refused(bench):
    try:
        # As `setcap cap_net_admin+ep` does.
        os.setxattr(
            os.path.join(bench.folder, "qemu-img"),
            "security.capability",
            struct.pack("<5I", 0x02000001, 1 << 12, 0, 0, 0),
        )
    except OSError as error:
        return f"no capability can be set: {error.strerror}"
    for command in ("qemu-img info a", f"nice {bench.folder}/qemu-img info a"):
        done = bench.run(command)
        assert (done.returncode, done.stdout) == (
            1,
            "",
        ) and "qemu-img has file capabilities" in done.stderr, done
    return None


def main():
    failed = 0
    for test in (
        command_gets_the_loader,
        quorum_tool_gets_the_loader_whatever_its_images_are_called,
        command_that_would_lose_the_loader_is_refused,
        qemu_that_gains_rights_is_refused_behind_another_command_too,
        qemu_with_file_capabilities_is_refused,
    ):
        name = f"qemu-block-rs run: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                skipped = test(Bench(folder))
                print(f"skip - {name} # {skipped}" if skipped else f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# {error}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
