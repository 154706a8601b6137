# SPDX-License-Identifier: GPL-2.0-or-later
"""The steps of the commands in TIERS, as a table for runner.py."""

import collections
import glob
import os

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
DRIVERS = ("gluster", "quorum", "rbd", "replication")
TIERS = ("quick", "check", "lint", "check-extra", "check-all")
# A step with this tier runs only when STEPS names it to make check-all.
ON_REQUEST = "on request"
# A step without a tier is setup: it runs only if another step needs it, and counts only if it fails.
SETUP, NAMED = (), (ON_REQUEST,)
# The command that has a step. make check-all has the steps of the others, and make quick has some of them.
CHECK, LINT, EXTRA = (("check-all", tier) for tier in ("check", "lint", "check-extra"))
QUICK, ALL = ("quick",), ("check-all",)
# make check-all runs the tests of such a step with the release archive instead.
CHECK_ONLY, EXTRA_ONLY = ("check",), ("check-extra",)

# The distribution's cells with their tree and their version of QEMU, and the cells that are built here.
DEBIAN_CELLS = {
    "debian13": ("trixie", "10.0"),
    "debian12": ("bookworm", "7.2"),
    "debian13-backports": ("trixie-backports", "11.1"),
    "debian13-forky": ("trixie-forky", "10.0"),
}
# The cells of make check and make demo, by the host's release.
DEV_CELLS = {"bookworm": "debian12-dev", "trixie": "debian13-dev"}
BUILT_CELLS = [
    f"qemu-{version}{kind}" for kind in ("", "-builtin") for version in ("10.0", "7.2", "11.1", "10.2")
]
# For each driver, the cells in which make check-all runs all tests, and those in which it runs the core
# tests.
FULL = {
    "rbd": ("debian13",),
    "gluster": ("debian12", "debian13"),
    **dict.fromkeys(("quorum", "replication"), ("debian12", "qemu-10.0", "debian13-backports")),
}
CORE = {
    "rbd": ("debian12", "debian13-forky", "debian13-backports", "qemu-10.0-builtin"),
    "gluster": ("debian13-forky", "debian13-backports", "qemu-10.0", "qemu-11.1", "qemu-10.0-builtin"),
    **dict.fromkeys(("quorum", "replication"), ("debian13", "qemu-11.1", "qemu-10.0-builtin")),
}
# The versions of QEMU, with the tiers in which the adapters are compiled against them.
VERSIONS = {"10.0": EXTRA, "7.2": ALL, "11.1": ALL, "10.2": ALL}
# Seeds of the differential test. 886039606 has found a defect of 0.5.0, 25 one of 0.7.1, 8867* two of 0.7.2.
SEEDS = {
    "gluster": "886039606 160936841 160936842",
    "quorum": "26712530 26712531 26712532",
    "rbd": "363282091 363282138 363282163 25 886707060 886707090",
    "replication": "1 2",
}
# Seeds whose guests write single sectors, for pools with erasure coding.
SMALL_WRITES = "6 7 8"
# The tests of the loader, which puts quorum and replication into Debian's programs.
LOADER = "--topic quorum/loader --topic quorum/loading"

# The archive is a step of its own. Asking cargo again would wait for its lock.
ABI = "QBR_ABI_NO_ARCHIVE=1 tests/abi/run.sh"

# processors: how many the step keeps busy on average; steps.txt has the figures of the last run.
# command: one command for bash, in the checkout. It prints `ok - `, `not ok - ` and `skip - ` lines; exit
# status 77 skips the step.
# needs: steps that must have succeeded. wants: steps that must have ended, with any result.
# drivers: the values of DRIVER that select the step.
Step = collections.namedtuple(
    "Step", "name tiers processors command needs wants drivers", defaults=((), (), DRIVERS)
)


def steps(driver, host):
    """All steps, each behind those that it needs. Earlier ones start first, so the cheap ones report failures
    early. The longest follow them, as they would leave a processor idle at the end.

    `driver`: the one driver to test, or None. `host`: the private tree of this host's release.
    """
    return [
        *downloads(),
        *shared_builds(driver, host),
        *unoptimised_extras(driver, host),
        *linters(),
        *quick(driver),
        *builds(host),
        *cells(host),
        *packages(),
        *core(host),
        *others(driver, host),
    ]


def local_steps(source, host):
    """The steps of `make check QEMU=FOLDER`. The commands find the directory `source` in the variable
    QEMU."""
    with open(os.path.join(source, "VERSION"), encoding="ascii") as file:
        cell = "qemu-local-" + ".".join(file.read().split(".")[:2])
    return [
        Step("adapters-local", CHECK, 1, 'scripts/test/adapters.sh "$QEMU"'),
        Step(f"tree-{host}", SETUP, 0.5, f"scripts/servers/root.sh create {host}"),
        Step("archive", SETUP, 1, "scripts/build/archive.sh"),
        Step(
            f"build@{cell}",
            SETUP,
            1.5,
            f"scripts/test/cell.sh --prepare-only {cell}",
            ("adapters-local", "archive"),
        ),
        *(core_tests(CHECK, cell, driver, host) for driver in DRIVERS),
    ]


def downloads():
    for suite, _ in DEBIAN_CELLS.values():
        needs = ("tree-trixie",) if suite.startswith("trixie-") else ()
        yield Step(f"tree-{suite}", SETUP, 0.5, f"scripts/servers/root.sh create {suite}", needs)
    yield Step("tree-trixie-bare", SETUP, 0.5, "scripts/servers/root.sh create trixie-bare")
    for version in VERSIONS:
        yield Step(f"source-{version}", SETUP, 0.5, f"scripts/build/qemu-source.sh {version}")


def abi(name, tiers, options, driver, archive):
    return Step(name, tiers, 1.3, f"{ABI} {options} {f'-d {driver}' if driver else ''}", (archive,))


def shared_builds(driver, host):
    """make check. Its steps share one unoptimised build of the crate, and use the host's Debian release."""
    cell = DEV_CELLS[host]
    yield Step("archive-dev", SETUP, 1.5, "scripts/build/archive.sh --dev")
    yield abi("abi-dev", QUICK + CHECK, "--dev -v plain", driver, "archive-dev")
    # Cargo locks its target folder, so its steps take turns.
    skipped = " ".join(f"--skip driver::{other}::" for other in DRIVERS if driver not in (None, other))
    yield Step("unit", QUICK + CHECK, 1.5, f"scripts/test/rust.sh test {skipped}", wants=("archive-dev",))
    needs = (f"tree-{host}", "archive-dev")
    yield Step(f"build@{cell}", SETUP, 1, f"scripts/test/cell.sh --prepare-only {cell}", needs)
    # The summary gives the reasons of skipped steps, and not those of skipped tests.
    yield Step("bricks", SETUP, 0, 'source scripts/lib.sh; ! container_is_tree || cannot "$NO_GLUSTER"')
    # rbd's tests take longer than the three others together, so they start first.
    for name in sorted(DRIVERS, key=lambda name: name != "rbd"):
        step = core_tests(CHECK_ONLY, cell, name, host)
        yield step._replace(needs=("bricks", *step.needs)) if name == "gluster" else step


def unoptimised_extras(driver, host):
    """The long steps of make check-extra, which builds no release archive and no QEMU. On Debian 12 they add
    the QEMU, the servers and the Rust of Debian 13."""
    cell = DEV_CELLS["trixie"]
    if host != "trixie":
        command = f"scripts/test/cell.sh --prepare-only {cell}"
        yield Step(f"build@{cell}", SETUP, 1.3, command, ("tree-trixie", "source-10.0"))
        yield from (core_tests(EXTRA_ONLY, cell, name, "trixie") for name in ("rbd", "gluster"))
        options = "--core --topic replication/failover"
        yield qemu_tests("replication-loader", EXTRA_ONLY, 0.5, cell, "replication", "trixie", options)
    yield qemu_tests("quorum-loader", EXTRA_ONLY, 0.5, cell, "quorum", "trixie", LOADER)
    yield abi("abi-asan-dev", EXTRA_ONLY, "--dev -v asan", driver, "archive-dev")


def linters():
    yield Step("format", QUICK + LINT, 0.5, "scripts/test/rust.sh format")
    yield Step("width", QUICK + LINT, 0.5, "scripts/test/width.py", drivers=())
    yield Step("clippy", QUICK + LINT, 1.5, "scripts/test/rust.sh clippy")
    yield Step("shellcheck", QUICK + LINT, 1, "scripts/test/shellcheck.sh", drivers=())
    yield Step("stats-layout", QUICK + LINT, 0.5, "scripts/build/stats-layout.py --check")
    yield Step("python", QUICK + LINT, 1, "scripts/test/python.sh", drivers=())
    yield Step("rustdoc", LINT, 1, "scripts/test/rust.sh doc")


def quick(driver):
    yield Step("chaos-dev", QUICK + EXTRA, 1, f"{ABI} --dev --chaos 10 {driver or ''}", ("archive-dev",))
    yield Step("search", QUICK + EXTRA, 1, "scripts/test/rust.sh search", drivers=("quorum",))
    for path in sorted(glob.glob("tests/scripts/test-*.py", root_dir=TOP)):
        name = os.path.basename(path).removeprefix("test-").removesuffix(".py")
        # It needs a source of QEMU, so adapters.sh runs it.
        if name != "integrate":
            yield Step(f"scripts-{name}", QUICK + EXTRA, 0.5, f"python3 -B {path}", drivers=())


def builds(host):
    # The crate is one unit of code generation, so it has one thread.
    yield Step("archive", SETUP, 1, "scripts/build/archive.sh")
    for cell, (suite, version) in DEBIAN_CELLS.items():
        needs = (f"tree-{suite}", f"source-{version}", *(("archive",) if suite.split("-")[0] == host else ()))
        # The variants of a release get its archive.
        wants = (f"build@{cell.split('-')[0]}",) if "-" in cell else ()
        yield Step(f"build@{cell}", SETUP, 1, f"scripts/test/cell.sh --prepare-only {cell}", needs, wants)
    for cell in BUILT_CELLS:
        modular = cell.removesuffix("-builtin")
        # A cell without modules is compared with the C drivers of the one with modules.
        needs = (
            "archive",
            f"source-{modular.removeprefix('qemu-')}",
            *((f"build@{modular}",) if cell != modular else ()),
        )
        yield Step(f"build@{cell}", SETUP, 1.5, f"scripts/test/cell.sh --prepare-only {cell}", needs)


def qemu_tests(name, tiers, processors, cell, driver, suite, options, variables=""):
    """Tests of tests/qemu, with servers of the tree `suite`. Most tests of quorum and replication need no
    server."""
    command = (
        f"{variables} python3 tests/qemu/run.py --cell {cell} --driver {driver} --servers {suite} {options}"
    )
    build, tree = (f"build@{cell}",), (f"tree-{suite}",)
    needs, wants = (tree + build, ()) if driver in ("gluster", "rbd") else (build, tree)
    return Step(f"{name}@{cell}", tiers, processors, command, needs, wants, (driver,))


def core_tests(tiers, cell, driver, suite):
    return qemu_tests(
        f"{driver}-core", tiers, 1, cell, driver, suite, "--core --jobs 3", "QBR_QUORUM_TABLE=quick"
    )


def servers(host):
    """Each cell, with the tree of its servers."""
    return {cell: suite for cell, (suite, _) in DEBIAN_CELLS.items()} | dict.fromkeys(BUILT_CELLS, host)


def core(host):
    for cell, suite in servers(host).items():
        for driver in DRIVERS:
            yield core_tests(ALL if cell in CORE[driver] else NAMED, cell, driver, suite)
    yield qemu_tests("quorum-loader", ALL, 0.5, "debian13", "quorum", "trixie", LOADER)


def others(driver, host):
    qemu, tree = ("build@qemu-10.0",), (f"tree-{host}",)
    yield Step(
        "iotests-quorum@qemu-10.0", ALL, 1, "scripts/test/iotests.sh 10.0 quorum", qemu, drivers=("quorum",)
    )
    yield Step(
        "iotests-rbd@qemu-10.0", ALL, 1, "scripts/test/iotests.sh 10.0 rbd", qemu + tree, drivers=("rbd",)
    )
    yield Step("oracle@qemu-10.0", ALL, 1.5, "scripts/test/oracle.sh --short", qemu + tree, drivers=("rbd",))
    for pool, suite in (("erasure", "trixie"), ("optimized", "trixie-forky")):
        command = f"QBR_CEPH_SUITE={suite} scripts/test/oracle.sh --short --{pool} --kind turns"
        yield Step(f"oracle-{pool}@qemu-10.0", ALL, 1.5, command, (*qemu, f"tree-{suite}"), drivers=("rbd",))
    for name, seeds in SEEDS.items():
        yield Step(
            f"differential-{name}@debian13",
            ALL,
            0.3,
            f"python3 tests/differential/run.py {name} --jobs 2 --effort repeat --seed {seeds}",
            ("build@debian13",),
            drivers=(name,),
        )
    yield Step(
        "unit-replication@qemu-10.0",
        ALL,
        1,
        "scripts/test/unit-replication.sh 10.0",
        qemu,
        drivers=("replication",),
    )
    yield abi("abi-asan", ALL, "-v asan", driver, "archive")
    # The sanitizers instrument only the C tests. Valgrind checks the archive's memory accesses too.
    yield abi("abi-valgrind", ALL, "-v valgrind", driver, "archive")._replace(processors=2)
    yield abi("abi", ALL, "-v plain", driver, "archive")
    repeat = f'tests/abi/repeat.sh 20 "$QBR_BUILD/log/check-all/abi-dev.log" {driver or ""}'
    yield Step("abi-repeat", ALL, 1.3, repeat, ("abi-dev",))
    yield Step("chaos", ALL, 2, f"{ABI} --chaos 60 {driver or ''}", ("archive",))
    yield Step("prometheus", ALL, 0.5, "scripts/test/prometheus.sh", drivers=())
    yield Step("local-users", EXTRA, 1, "tests/scripts/local-users.py", ("tree-trixie",), drivers=())
    dev = (f"build@{DEV_CELLS[host]}",)
    yield Step("abi-example", EXTRA, 1, f"tests/abi/example.py {DEV_CELLS[host]}", dev, drivers=())
    yield Step(
        "abi-meson", ALL, 1.3, f"tests/abi/example.py {DEV_CELLS[host]} --from-source", dev, drivers=()
    )
    yield Step("terminal", EXTRA, 1, "tests/scripts/terminal.py host", dev, drivers=())
    for place in ("sudo", "container"):
        needs = ("build@debian13", "tree-trixie-bare")
        yield Step(f"terminal-{place}", ALL, 1, f"tests/scripts/terminal.py {place}", needs, drivers=())
    yield Step("loom", EXTRA, 1, "scripts/test/rust.sh loom")
    yield Step("fuzz", ALL, 1, "scripts/test/fuzz.sh")
    # For a host with a newer Rust than Debian's.
    yield Step("unit-oldest-rust", NAMED, 1.5, f"scripts/test/rust.sh --in {host} test", tree)
    yield Step("rustdoc-oldest-rust", NAMED, 1, f"scripts/test/rust.sh --in {host} doc", tree)
    for version, tiers in VERSIONS.items():
        yield Step(
            f"adapters-{version}", tiers, 1, f"scripts/test/adapters.sh {version}", (f"source-{version}",)
        )
    for cell, tiers in {DEV_CELLS[host]: EXTRA_ONLY, **dict.fromkeys(DEBIAN_CELLS, ALL)}.items():
        suite = DEBIAN_CELLS[cell.removesuffix("-dev")][0]
        headers = f'"$QBR_BUILD/in-{suite}/modules-work/qemu"'
        command = f"scripts/servers/in-root {suite} tests/scripts/layout.py {headers}"
        yield Step(f"layout@{cell}", tiers, 1, command, (f"build@{cell}", f"tree-{suite}"), drivers=())
    for suite, tiers in (("trixie", EXTRA), ("bookworm", ALL), ("trixie-forky", ALL)):
        yield Step(
            f"fake-rados-{suite}",
            tiers,
            0.5,
            f"scripts/test/fake-rados.sh {suite}",
            (f"tree-{suite}",),
            drivers=("rbd",),
        )


def packages():
    """The Debian packages: tests/packages, lintian, and those for arm64 under qemu-user."""
    # The package's own build would take a quarter of an hour to compile the same archive.
    archive = '$(realpath "$QBR_BUILD/in-trixie/tested.a")'
    deb = f'QBR_ARCHIVE="{archive}" scripts/deb.sh --tree trixie'
    yield Step("deb-trixie", SETUP, 1, deb, ("build@debian13",))
    yield Step("fleet", ALL, 1, "python3 tests/packages/fleet.py", ("deb-trixie",), drivers=("quorum", "rbd"))
    yield Step("mirror", ALL, 1, "python3 tests/packages/mirror.py", ("deb-trixie",), drivers=("quorum",))
    yield Step("security", ALL, 1, "python3 tests/packages/security.py", ("deb-trixie",), drivers=("rbd",))
    yield Step("domains", ALL, 1, "python3 tests/packages/domains.py", ("deb-trixie",), drivers=("rbd",))
    yield Step("install", ALL, 1, "python3 tests/packages/install.py", ("deb-trixie",), drivers=("rbd",))
    scripts = {"switch": "switch.py", "life": "run.py trixie", "follow": "follow.py", "updates": "updates.py"}
    for name, words in scripts.items():
        yield Step(name, ALL, 1, f"python3 tests/packages/{words}", ("deb-trixie",), drivers=("rbd",))
    yield Step("lintian", ALL, 1, "scripts/test/lintian.sh trixie", ("deb-trixie",), drivers=())
    yield Step("upgrade", ALL, 1, "python3 tests/packages/upgrade.py", ("deb-trixie",))
    yield Step("build@debian13-arm64", SETUP, 1, "scripts/test/cell.sh --prepare-only debian13-arm64")
    for driver in ("rbd", "quorum"):
        yield qemu_tests(
            f"{driver}-core",
            NAMED,
            1.5,
            "debian13-arm64",
            driver,
            "trixie",
            "--core --jobs 2",
            "QBR_QUORUM_TABLE=quick",
        )


def cells(host):
    """All of tests/qemu. Tests that are marked `alone` mostly wait, so they are steps of their own, beside
    busy ones."""
    for cell, suite in servers(host).items():
        for driver in DRIVERS:
            tiers = ALL if cell in FULL[driver] else NAMED
            if driver in ("rbd", "gluster"):
                yield qemu_tests(f"{driver}-alone", tiers, 0.5, cell, driver, suite, "--part alone")
                yield qemu_tests(driver, tiers, 1.3, cell, driver, suite, "--part together --jobs 3")
            else:
                yield qemu_tests(driver, tiers, 1, cell, driver, suite, "--jobs 2")
    # What depends on QEMU's version more than on Ceph's.
    yield qemu_tests(
        "rbd-migration",
        ALL,
        1.2,
        "debian13-backports",
        "rbd",
        "trixie-backports",
        "--topic rbd/migration --topic rbd/threads --jobs 3",
    )
    # Optimized erasure coding, which only Ceph 20 has.
    yield qemu_tests("rbd-erasure", ALL, 1, "debian13-forky", "rbd", "trixie-forky", "--filter erasure")
    for pool, cell in (("erasure", "debian13"), ("optimized", "debian13-forky")):
        options = f"--cell {cell} --pool {pool} --jobs 2 --effort repeat --seed {SMALL_WRITES}"
        command = f"python3 tests/differential/run.py rbd {options}"
        yield Step(f"differential-{pool}@{cell}", ALL, 1, command, (f"build@{cell}",), drivers=("rbd",))
    # The pool gets the flag eio under a backup, which crashed the librados of Ceph 20.
    options = "--cell debian13-forky --jobs 1 --sides ours --effort repeat --seed 937094361 --only 1 2 2f"
    command, needs = f"python3 tests/differential/run.py rbd {options}", ("build@debian13-forky",)
    yield Step("differential-eio@debian13-forky", ALL, 0.3, command, needs, drivers=("rbd",))
    # Whole COLO, with a Linux guest.
    yield qemu_tests(
        "replication-colo",
        ALL,
        2,
        "debian13-backports",
        "replication",
        "trixie-backports",
        "--topic replication/colo",
    )
    # What needs an emulator that is built here.
    yield qemu_tests("rbd-own", ALL, 0.5, "qemu-10.0", "rbd", host, "--own")
    # It counts at the OSD, so it has a cluster of its own.
    yield qemu_tests("rbd-costs", ALL, 0.7, "debian13", "rbd", "trixie", "--topic rbd/costs")
    # PostgreSQL and fio, while servers and QEMU are killed.
    for driver in ("rbd", "gluster", "quorum"):
        yield qemu_tests(f"{driver}-software", ALL, 1, "debian13", driver, "trixie", "--part software")
    # A brick that returns: our translator, and Gluster's fixed packages, whose build is long.
    for cell, tiers in (("debian13", ALL), ("debian12", NAMED)):
        suite = DEBIAN_CELLS[cell][0]
        topics = "--topic gluster/returns --topic gluster/second_failures"
        yield qemu_tests("gluster-returns", tiers, 1, cell, "gluster", suite, topics)
        yield Step(f"gluster-deb-{suite}", SETUP, 2, f"scripts/gluster-deb.sh {suite}", (f"tree-{suite}",))
        step = qemu_tests("gluster-fix", tiers, 1, cell, "gluster", suite, "--topic gluster/fix")
        yield step._replace(needs=(*step.needs, f"gluster-deb-{suite}"))
    # The client of Ceph 18 with servers of Ceph 20.
    yield qemu_tests(
        "rbd-newer-servers",
        ALL,
        1.2,
        "debian13",
        "rbd",
        "trixie-forky",
        "--core --jobs 3",
        "QBR_CEPH_OLD_KEYS=1",
    )
