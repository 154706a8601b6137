#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""End-to-end tests of the drivers: real QEMU programs, a real Gluster and a real Ceph.

usage: run.py --cell NAME [--driver NAME] [--topic DRIVER/NAME]... [--filter WORD]... [--core] [--own]
           [--part together|alone|software] [--servers SUITE] [--jobs N] [--keep] [--list]

Prints `ok - NAME`, `not ok - NAME` (with the reason in lines that begin with `# `) or `skip - NAME # reason`
for every test; exit status 1 when one failed. A test also fails if a process with our drivers has crashed
or panicked, or if an OSD has exited. Only a test that has met a known fault of the environment
(`Environment` in lib/harness.py) is run a second time, alone; its `ok - NAME` then says so.

Cells: debian12, debian13, debian13-backports, debian13-forky and debian13-arm64 (the distribution's own
programs with the drop-in modules), qemu-VERSION and qemu-VERSION-builtin (programs with our driver in them).
Drivers: gluster, quorum, rbd, replication; default: all. --topic: the tests of DRIVER/test_NAME.py. --core:
the tests of `make check`. --own: the tests that no other cell runs. --part: only the tests of
DRIVER/test_software.py, only the other tests that are marked `alone`, or only the rest. Runs that differ in
cell, driver, first topic or these three options have their own servers, and can run side by side. --servers:
the Debian tree of the servers (bookworm, trixie or trixie-forky); default: that of the programs, or of this
machine.

Root runs the tests in a network namespace of their own. Servers that --keep leaves stay in that namespace:
`nsenter --target PID --net` enters it.
"""

import argparse
import glob
import importlib
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback
import types
from concurrent.futures import ThreadPoolExecutor

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, HERE)
sys.dont_write_bytecode = True

from lib.cell import BUILD, CELLS, Cell, Tree, in_own_network, kill_all  # noqa: E402
from lib.gluster import Gluster  # noqa: E402
from lib.harness import TESTS, Context, Environment, Failure, Skip, remove_folders  # noqa: E402
from lib.rbd import Clusters  # noqa: E402

DRIVERS = ("gluster", "quorum", "rbd", "replication")
VOLUMES = (("plain", "plain"), ("replica3", "replica3"), ("shard", "shard"))
PRINTING = threading.Lock()
# The signal that has stopped the run, if one has.
SIGNALS = []


def label(cell):
    """The cell's name, and that of the servers' tree if the programs are of another one."""
    return cell.name if cell.suite in (None, cell.servers) else f"{cell.name}-{cell.servers}"


def part_of(function):
    if function.topic.endswith("/software"):
        return "software"
    return "alone" if function.alone else "together"


def explain(error):
    """What an exception means for the report, and the exceptions during whose handling it was raised."""
    if not isinstance(error, (Failure, Environment)):
        return "".join(traceback.format_exception(error))
    at = [frame for frame in traceback.extract_tb(error.__traceback__) if "/test_" in frame.filename][-1:]
    earlier = (
        f"{explain(error.__context__)}\n" if error.__context__ and not error.__suppress_context__ else ""
    )
    return (
        earlier
        + "".join(f"{os.path.basename(frame.filename)}:{frame.lineno}: {frame.line}\n" for frame in at)
        + str(error)
    )


def is_excused(error):
    """Whether the environment alone has failed: a cleanup may meet a fault of the environment after a check
    has failed."""
    return error is None or (isinstance(error, Environment) and is_excused(error.__context__))


def run_one(function, cell, gluster, clusters, number, is_second=False):
    """Run a test; whether it has passed, or None if it gets a second try."""
    number = f"{number:03d}{'-again' if is_second else ''}"
    # Runs side by side may have tests in common.
    work = os.path.join(BUILD, "tests", "qemu", label(cell), f"{number}-{os.getpid()}")
    shutil.rmtree(work, ignore_errors=True)
    os.makedirs(work)
    context = Context(
        Cell(cell.name, servers=cell.servers, driver=function.driver),
        gluster,
        work,
        f"{cell.name}-{number}",
        clusters,
    )
    begin, reason, skip, is_final = time.monotonic(), None, None, True
    try:
        if function.needs_gluster and gluster.missing:
            raise Skip(gluster.missing)
        function(context)
    except Skip as error:
        skip = str(error)
    except Exception as error:  # The other tests still run.
        reason, is_final = (
            "\n".join([explain(error).rstrip(), *getattr(error, "events", ())]),
            is_second or not is_excused(error),
        )
    # The signal has killed the test's processes, and an error of its cleanup may have replaced the exit.
    if SIGNALS:
        sys.exit(128 + SIGNALS[0])
    # The package's tools start our drivers from the stock binaries.
    if crashes := context.cell.crashes() + context.stock.panics() + clusters.exited_osds():
        reason, skip, is_final = "\n".join(filter(None, (reason, *crashes))), None, True
    remove_folders(context.folders)
    seconds = time.monotonic() - begin
    name = f"{label(cell)} {function.title}"
    with PRINTING:
        if skip is not None:
            print(f"skip - {name} # {skip}")
        elif reason is None:
            print(f"ok - {name} ({seconds:.1f} s{', at the second try' if is_second else ''})")
        else:
            print(
                f"not ok - {name} ({seconds:.1f} s)"
                if is_final
                else f"# {name} failed ({seconds:.1f} s) and will be run again:"
            )
            for line in reason.rstrip().splitlines():
                print(f"# {line}")
        for line in context.notes:
            print(f"# {line}")
        sys.stdout.flush()
    if reason is None:
        shutil.rmtree(work, ignore_errors=True)
    return reason is None or (False if is_final else None)


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--cell", required=True, choices=CELLS)
    parser.add_argument("--driver", choices=DRIVERS)
    parser.add_argument("--topic", action="append")
    parser.add_argument("--filter", action="append", default=[])
    parser.add_argument("--core", action="store_true")
    parser.add_argument("--own", action="store_true")
    parser.add_argument("--part", choices=("together", "alone", "software"))
    parser.add_argument("--servers", choices=sorted({suite for suite, _, _ in CELLS.values() if suite}))
    parser.add_argument("--jobs", type=int, default=4)
    parser.add_argument("--keep", action="store_true")
    parser.add_argument("--list", action="store_true")
    args = parser.parse_args()

    # The directories need a parent, as Ceph and Gluster have modules with their names.
    sys.modules["drivers"] = types.ModuleType("drivers")
    sys.modules["drivers"].__path__ = [HERE]
    for name in sorted(glob.glob("*/test_*.py", root_dir=HERE)):
        importlib.import_module(f"drivers.{name.removesuffix('.py').replace('/', '.')}")
    cell = Cell(args.cell, servers=args.servers)
    drivers = [name for name in DRIVERS if args.driver in (None, name)]
    tests = [
        (number, function)
        for number, function in enumerate(TESTS)
        if function.driver in drivers
        and (not args.core or function.core)
        and all(word in function.title for word in args.filter)
        and (function.topic in args.topic if args.topic else function.only_in in (None, cell.name))
        and (not args.own or function.only_in == cell.name)
        and args.part in (None, part_of(function))
    ]
    if args.filter and not tests:
        parser.error("no test has each word of --filter in its title")
    if args.list:
        print("\n".join(function.title for _, function in tests))
        return 0
    in_own_network()
    missing = cell.missing(drivers if os.environ.get("QBR_QUORUM_OURS") != "c" else ())
    if missing:
        print(f"not ok - {cell.name} is ready\n# {missing}")
        return 1

    needs_gluster = any(function.needs_gluster for _, function in tests)
    instance = "-".join(
        filter(
            None,
            (
                "check",
                label(cell).replace(".", "_"),
                args.driver,
                args.part,
                args.core and "core",
                args.own and "own",
                args.topic and os.path.basename(args.topic[0]),
            ),
        )
    )
    gluster, clusters = Gluster(instance, cell.servers), Clusters(instance, cell.servers)
    status = 1

    def stop(number, _):
        for again in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(again, signal.SIG_IGN)
        SIGNALS.append(number)
        kill_all()
        sys.exit(128 + number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, stop)
    try:
        if needs_gluster:
            try:
                gluster.start()
                for name, kind in VOLUMES:
                    gluster.volume(name, kind)
            except Skip as reason:
                gluster.missing = str(reason)
        with ThreadPoolExecutor(args.jobs) as pool:
            together = [
                pool.submit(run_one, function, cell, gluster, clusters, number)
                for number, function in tests
                if not function.alone
            ]
            try:
                passed = [job.result() for job in together]
            except BaseException:
                pool.shutdown(cancel_futures=True)
                raise
        for number, function in tests:
            if function.alone:
                clusters.limit_memory()
                passed.append(run_one(function, cell, gluster, clusters, number))
        in_order = [test for test in tests if not test[1].alone] + [test for test in tests if test[1].alone]
        again = [test for test, outcome in zip(in_order, passed) if outcome is None]
        passed += [
            run_one(function, cell, gluster, clusters, number, is_second=True) for number, function in again
        ]
        status = 1 if False in passed else 0
    except (Environment, RuntimeError, OSError, subprocess.TimeoutExpired) as error:
        print(f"not ok - {cell.name} servers\n# {error}")
    finally:
        kill_all()
        Tree.close_all()
        remove_folders()
        if needs_gluster and not gluster.missing and not args.keep:
            gluster.destroy()
        if not args.keep:
            clusters.destroy()
    return status


if __name__ == "__main__":
    sys.exit(main())
