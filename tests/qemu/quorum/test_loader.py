# SPDX-License-Identifier: GPL-2.0-or-later
"""The loader (adapter/qbr-loader.c) in the distribution's programs: who gets our drivers, and what happens if
they can't be loaded."""

import os
import re
import shutil

from lib.harness import Skip, cases, check, test
from lib.qmp import Daemon, Machine, QmpError
from lib.quorum import quorum_node, raw_children

PROGRAMS = ("qemu-img", "qemu-io", "qemu-nbd", "qemu-storage-daemon", "qemu-system-x86_64")
REFUSAL = "the block drivers of qemu-block-rs were asked for, but"


def needs_loader(t):
    if not t.cell.loader():
        raise Skip("these programs have our drivers without a loader")


def is_ours(t, daemon):
    """Whether a quorum can be resized, which QEMU's own can't."""
    daemon.add(quorum_node(raw_children(t, 2), 2))
    try:
        daemon.command("block_resize", node_name="q", size=2 << 20)
    except QmpError:
        return False
    return True


@test(core=True)
def nobody_gets_our_quorum_unasked(t):
    needs_loader(t)
    with Daemon(t.cell, t.work, variables={"LD_PRELOAD": ""}) as daemon:
        check(not is_ours(t, daemon), "QEMU_MODULE_DIR alone has loaded it")


@test(core=True)
def emulator_in_a_sandbox_gets_our_quorum(t):
    t.needs_native_qemu("there is no seccomp")
    needs_loader(t)
    with Machine(
        t.cell, t.work, "-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"
    ) as machine:
        check(is_ours(t, machine), "QEMU's own quorum is used")
        check(machine.quit() == 0, machine.output())


@test(core=True)
def other_modules_are_loaded_after_ours(t):
    needs_loader(t)
    done = t.fails("qemu-img", "info", "rbd:", names=["Could not open 'rbd:'"])
    check("Unknown protocol" not in done.err, done)


@test(core=True)
def other_programs_are_left_alone(t):
    needs_loader(t)
    alone = shutil.copy(t.cell.loader(), t.work)
    check(t.ok("sh", "-c", "echo fine", variables={"LD_PRELOAD": alone}).out == "fine\n", "its output")


@test(core=True)
def qemu_without_modules_ends(t):
    t.needs_native_qemu("a native binary can't preload the loader")
    needs_loader(t)
    t.ok("cp", "/usr/bin/true", "qemu-system-x86_64")
    t.fails("./qemu-system-x86_64", names=[f"{REFUSAL} this QEMU was built without modules"])


def ends(t, change, words):
    """Every program ends with `words` if the replication module is what change(its bytes) gives; None: it is
    missing."""
    needs_loader(t)
    loader = shutil.copy(t.cell.loader(), t.work)
    os.symlink(t.cell.module("quorum"), t.path("block-quorum.so"))
    with open(t.cell.module("replication"), "rb") as file:
        module = change(file.read())
    if module is not None:
        with open(t.path("block-replication.so"), "wb") as file:
            file.write(module)
    for program in PROGRAMS:
        t.fails(program, "--version", variables={"LD_PRELOAD": loader}, names=[REFUSAL, words])


cases(
    "quorum/loader",
    [
        ("missing module ends the program", ends, lambda _: None, "has no replication module for this build"),
        ("empty module ends the program", ends, lambda _: b"", "replication can't be loaded"),
        (
            "module of another build ends the program",
            ends,
            lambda module: re.sub(rb"(?<=qemu_stamp_)[0-9a-f]{40}", b"0" * 40, module),
            "does not fit this build",
        ),
    ],
    core=True,
)
