#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""What stops a build for a QEMU that nobody has tested: review-qemu.py and the list of versions. On a small
source of our own."""

import os
import shutil
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
IO = """static void tracked_request_begin(Request *req);

void other(void)
{
    tracked_request_begin(req);
}

static void tracked_request_begin(Request *req,
                                  int type)
{
    /* A comment. */
    insert(req);
}
"""
NBD = "typedef struct BDRVNBDState {\n    QIOChannel *ioc; /* A comment. */\n} BDRVNBDState;\n"


class Bench:
    """A source of QEMU 10.0 that a copy of the script has accepted."""

    def __init__(self, folder):
        self.folder = folder
        shutil.copy(os.path.join(TOP, "scripts", "build", "review-qemu.py"), folder)
        for name, text in (
            ("review-qemu.json", '{"functions": {}, "options": []}'),
            ("VERSION", "10.0.13\n"),
            ("block/io.c", IO),
            ("block/nbd.c", NBD),
            ("debian/rules", "configure --enable-modules\n"),
            ("debian/control", "# --enable-rbd\n"),
        ):
            self.write(name, text)
        self.review("--accept")

    def write(self, name, text):
        path = os.path.join(self.folder, name)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w", encoding="utf-8") as file:
            file.write(text)

    def review(self, *words):
        return subprocess.run(
            [sys.executable, f"{self.folder}/review-qemu.py", *words, self.folder],
            capture_output=True,
            text=True,
            check=True,
        ).stdout

    def check(self, driver, **variables):
        return subprocess.run(
            [sys.executable, f"{self.folder}/review-qemu.py", "--check", self.folder, driver],
            env=variables,
            capture_output=True,
            text=True,
            check=False,
        )


def other_first_field_of_nbd_stops_every_build_of_quorum(bench):
    bench.write("block/nbd.c", NBD.replace("{", "{ int first;"))
    assert "quorum would crash" in bench.review()
    assert bench.check("quorum", QBR_UNTESTED_QEMU="1").returncode == 1
    assert bench.check("rbd").returncode == 0


def changed_function_is_a_warning_only_on_request(bench):
    bench.write("block/io.c", IO.replace("insert(req);", "wait(req);"))
    assert bench.check("rbd").returncode == 1
    done = bench.check("rbd", QBR_UNTESTED_QEMU="1")
    assert done.returncode == 0 and "warning: block/io.c" in done.stderr, done


def other_comments_and_other_functions_are_no_finding(bench):
    bench.write("VERSION", "10.0.14\n")
    bench.write(
        "block/io.c", IO.replace("A comment", "Another").replace("void other(void)", "int other(int)")
    )
    assert bench.review() == ""


def changed_function_is_named(bench):
    bench.write("block/io.c", IO.replace("insert(req);", "insert(req);\n    wait(req);"))
    assert bench.review().startswith("block/io.c has changed in tracked_request_begin, so")


def functions_of_another_tested_version_are_no_finding(bench):
    bench.write("block/io.c", IO.replace("insert(req);", "insert(req);\n    wait(req);"))
    bench.write("VERSION", "11.1.4\n")
    bench.review("--accept")
    bench.write("VERSION", "10.0.15\n")
    assert bench.review() == ""


def new_option_and_new_macro_are_named(bench):
    bench.write("debian/rules", "configure --enable-debug-mutex --extra-cflags=-DNDEBUG\n")
    assert bench.review().endswith(": --enable-debug-mutex -DNDEBUG\n")


def other_minor_version_is_a_finding(bench):
    bench.write("VERSION", "9.2.0\n")
    assert bench.review() == "QEMU 9.2 was not tested\n"


def version_between_tested_ones_is_reviewed_as_they_are(bench):
    bench.write("VERSION", "10.2.0\n")
    bench.review("--accept")
    bench.write("VERSION", "11.0.0\n")
    assert bench.review() == ""
    bench.write("block/io.c", IO.replace("insert(req);", "insert(req);\n    wait(req);"))
    assert bench.review().startswith("block/io.c has changed in tracked_request_begin, so")


def untested_version_is_not_configured(bench):
    bench.write("VERSION", "11.2.0\n")
    script = (
        f"source {TOP}/scripts/lib.sh; source {TOP}/scripts/build/qemu-common.sh; qemu_configure "
        f"{bench.folder} {bench.folder}/b"
    )
    done = subprocess.run(
        ["bash", "-c", script], env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 77 and "QBR_UNTESTED_QEMU=1" in done.stderr, done.stderr


def compiler_says(bench, major, minor, *flags):
    words = [
        "gcc",
        "-M",
        "-MG",
        f"-DQEMU_VERSION_MAJOR={major}",
        f"-DQEMU_VERSION_MINOR={minor}",
        *flags,
        f"{TOP}/adapter/qbr-compat.h",
    ]
    return subprocess.run(words, cwd=bench.folder, capture_output=True, text=True, check=False).stderr


def untested_version_is_not_compiled_unless_asked_for(bench):
    assert (
        "To try it anyway" in compiler_says(bench, 11, 2)
        and compiler_says(bench, 11, 2, "-DQBR_UNTESTED_QEMU") == ""
    )


def versions_between_tested_ones_are_configured_and_compiled(bench):
    for major, minor in ((10, 1), (11, 0)):
        bench.write("VERSION", f"{major}.{minor}.0\n")
        script = (
            f"source {TOP}/scripts/lib.sh; source {TOP}/scripts/build/qemu-common.sh; qemu_is_tested "
            f"{bench.folder}"
        )
        assert subprocess.run(["bash", "-c", script], check=False).returncode == 0, (major, minor)
        assert compiler_says(bench, major, minor) == "", (major, minor)


TESTS = [
    other_comments_and_other_functions_are_no_finding,
    changed_function_is_named,
    functions_of_another_tested_version_are_no_finding,
    new_option_and_new_macro_are_named,
    other_minor_version_is_a_finding,
    untested_version_is_not_configured,
    untested_version_is_not_compiled_unless_asked_for,
    version_between_tested_ones_is_reviewed_as_they_are,
    versions_between_tested_ones_are_configured_and_compiled,
    other_first_field_of_nbd_stops_every_build_of_quorum,
    changed_function_is_a_warning_only_on_request,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"review: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(Bench(folder))
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# " + str(error).replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
