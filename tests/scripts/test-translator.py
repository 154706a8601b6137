#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The builds of Gluster's hooks and translator, with sources that don't fit. tests/qemu runs the results."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
FIX = TOP / "packaging/gluster"
AFR = "xlators/cluster/afr/src"
LIBRARIES = ("glusterfs-api", "libtirpc", "liburcu", "uuid")
# The exit status of a step that this machine can't run.
CANNOT = 77
UNSUPPORTED = 3
# The functions that make-translator edits, and a line of each that its edit matches.
EDITED = {
    "afr_is_delayed_changelog_post_op_needed": ("afr-transaction.c", "if (local->op != GF_FOP_WRITE)"),
    "afr_are_conflicting_ops_waiting": ("afr-transaction.c", "if (lock->num_inodelks > 1)"),
    "afr_locals_overlap": ("afr-transaction.c", "return overlaps;"),
    "afr_discard": ("afr-inode-write.c", "local->transaction.len = 0;"),
    "afr_writev_wind_cbk": ("afr-inode-write.c", "afr_process_post_writev(frame, this);"),
    "afr_writev": ("afr-inode-write.c", "local->cont.writev.flags = flags;"),
    "init": ("afr.c", "return ret;"),
}
# The lines beside which it adds others.
HEADS = {
    "afr.h": "} afr_lock_t;\n",
    "afr.c": '#include "afr-common.c"\n',
    "afr-transaction.c": '#include "afr-transaction.h"\n',
    "afr-inode-write.c": '#include "afr-transaction.h"\n',
}


def run(*words, **variables):
    return subprocess.run(words, env=os.environ | variables, text=True, capture_output=True, check=False)


def script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def source_with(work, version=None):
    """A source of the installed Gluster's version, with another replicate translator."""
    version = version or run("pkg-config", "--modversion", "glusterfs-api").stdout.strip().partition(".")[2]
    source = work / "source"
    for directory in (AFR, "xlators/lib/src"):
        (source / directory).mkdir(parents=True, exist_ok=True)
    (source / "VERSION").write_text(f"v{version}-0\n")
    (source / AFR / "afr.h").write_text("")
    (source / AFR / "afr-transaction.c").write_text("")
    return source


def build_both(work, source, **variables):
    """Returns the result of gluster-translator.sh, and the parts that it has made."""
    (work / "out").mkdir()
    variables |= {"QBR_BUILD": str(work / "build"), "QBR_LOG": str(work / "log"), "QBR_NO_INSTALL": "1"}
    program = TOP / "scripts/build/gluster-translator.sh"
    done = run(program, work / "out", GLUSTER_SOURCE=str(source), **variables)
    return done, [path.name.split("-")[1] for path in (work / "out").iterdir()]


def changed_translator_costs_only_the_translator(work):
    done, parts = build_both(work, source_with(work))
    assert (done.returncode, parts) == (0, ["hooks"]), done
    assert "no replicate translator was built" in done.stderr and "differs from each" in done.stderr, done
    assert (work / "out" / run(FIX / "make-hooks", "--name").stdout.strip()).exists()


def source_that_is_not_to_be_had_costs_only_the_translator(work):
    real = shutil.which("dpkg-query") or "false"
    script(work / "dpkg-query", f'case "$*" in *source:Version*) exit 1 ;; esac; exec {real} "$@"')
    done, parts = build_both(work, "", PATH=f"{work}:{os.environ['PATH']}")
    assert (done.returncode, parts) == (0, ["hooks"]), done
    assert "no replicate translator was built" in done.stderr and "can't be fetched" in done.stderr, done


def source_of_another_version_is_an_error(work):
    done, parts = build_both(work, source_with(work, version="3.1"))
    assert (done.returncode, parts) == (1, ["hooks"]), done
    assert "is not the source of the installed Gluster" in done.stderr, done


def failure_of_the_hooks_is_an_error_after_the_attempt_at_the_translator(work):
    done, parts = build_both(work, source_with(work), CC="false")
    assert (done.returncode, parts) == (1, []), done
    assert "no hooks were built" in done.stderr and "differs from each" in done.stderr, done


def each_edit_must_match_exactly_once(work):
    """As if somebody had added the checksum of a new Gluster."""
    fix = shutil.copytree(FIX, work / "fix")
    script(fix / "make-patch", "")

    def make(counts):
        source, texts = source_with(work), dict(HEADS)
        for name, (file, line) in EDITED.items():
            body = f"    {line}\n" * counts.get(name, 1)
            texts[file] += f"{name}(xlator_t *this)\n{{\n{body}}}\n"
        for file, text in texts.items():
            (source / AFR / file).write_text(text)
        return run(fix / "make-translator", source, work, CC="false")

    assert "could not be compiled" in (done := make({})).stderr, done
    for name in EDITED:
        for count in (0, 2):
            done = make({name: count})
            assert done.returncode == UNSUPPORTED and "exactly once" in done.stderr, done
            assert name in done.stderr, done


def patch_is_not_printed_if_an_edit_adds_lines_nowhere_or_twice(work):
    script(work / "sha256sum", "echo 447be2b894e7edce87f0bb678a1c0c5ad80a56506830735e73bb9d8265e4f4ed")
    source = source_with(work)
    # After a single match it is the second edit that fails.
    for count, edit in enumerate(("afr_private_t", "afr_inode_ctx_t", "afr_private_t")):
        (source / AFR / "afr.h").write_text("} afr_private_t;\n" * count)
        done = run(FIX / "make-patch", source, PATH=f"{work}:{os.environ['PATH']}")
        assert (done.returncode, done.stdout) == (UNSUPPORTED, "") and edit in done.stderr, done


TESTS = [
    changed_translator_costs_only_the_translator,
    source_that_is_not_to_be_had_costs_only_the_translator,
    source_of_another_version_is_an_error,
    failure_of_the_hooks_is_an_error_after_the_attempt_at_the_translator,
    each_edit_must_match_exactly_once,
    patch_is_not_printed_if_an_edit_adds_lines_nowhere_or_twice,
]


def main():
    if run("pkg-config", "--exists", *LIBRARIES).returncode:
        print(f"error: it needs the development files of {', '.join(LIBRARIES)}")
        return CANNOT
    failed = 0
    for test in TESTS:
        name = f"translator: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as work:
            try:
                test(Path(work))
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# {error}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
