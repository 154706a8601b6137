#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Installs a copy of the source with meson, moves the copy away, and types the commands in the first comment
of each driver's example. The programs for rbd and gluster read images of real servers.

usage: example.py CELL [--from-source]     (as root; the cell has the qemu-io that writes an image)

meson gets the unoptimised archive of the other tests. With --from-source it builds its own in a clone of the
last commit, and runs `meson test`.
"""

import os
import pathlib
import re
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.path.insert(0, os.path.join(TOP, "tests", "qemu"))
sys.dont_write_bytecode = True

from lib.cell import BUILD, Cell, Tree, in_own_network  # noqa: E402
from lib.gluster import Gluster  # noqa: E402
from lib.harness import Skip  # noqa: E402

MIB = 1 << 20
CEPH = f"{TOP}/scripts/servers/ceph.sh"
# Without --gc-sections, the link fails if the host lacks a service of any driver.
ALL_SERVICES = """echo 'int main(void) { return 0; }' | cc -xc - -xnone -Wl,-u,qbr_abi_version -o all \\
    $(pkg-config --libs qemu-block-rs-host) -Wl,--no-gc-sections"""


def shell(*lines):
    """What the lines print. The first that fails ends the test."""
    script = "\n".join(('cc() { command cc -Wall -Werror "$@"; }', *lines))
    done = subprocess.run(["bash", "-ec", script], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        print(done.stdout[-5000:])
        sys.exit(done.returncode)
    return done.stdout


def meson(words):
    # Cargo downloads the crates.
    return shell(f'source {TOP}/scripts/lib.sh; "${{ONLINE[@]}}" meson {words}')


def build_and_test():
    said = meson("test -C out --print-errorlogs")
    yield "meson test runs the tests of each driver", re.findall(r"(?m)^Ok: +(\d+)", said), ["4"]
    for drivers in ("rbd", "gluster,quorum,rbd,replication"):
        meson(f"configure out -Ddrivers={drivers}")
        meson("compile -C out")
        symbols = shell("nm -g --defined-only out/libqemu_block_rs.a")
        found = ",".join(re.findall(r"(?m)qbr_([a-z]+)_close$", symbols))
        yield f"the library of -Ddrivers={drivers} has these drivers", found, drivers
        libraries = "out/libqemu_block_rs.a out/tests/abi/library/libqemu_block_rs_host.a -lrados -lm"
        flags = "-Isource/include -Isource/adapter -Isource/tests/abi -Wl,--gc-sections"
        shell(f"cc {flags} source/examples/rbd-read.c {libraries} {'-lgfapi' * ('gluster' in drivers)}")


def install(is_from_source):
    """Yields as checks() does. Leaves prefix/ and the examples in the working directory."""
    shell(f"source {TOP}/scripts/lib.sh; need_packages git meson ninja-build")
    if is_from_source:
        shell(f"source {TOP}/scripts/lib.sh; [[ -e {TOP}/.git ]] || cannot 'this source is no git checkout'")
        shell(f"git -c 'safe.directory=*' clone -q file://{TOP} source")
    else:
        shell(
            f"source {TOP}/scripts/lib.sh; source {TOP}/scripts/build/source-package.sh; copy_project source"
        )
    files = shell("find source -printf '%p %T@\\n'")
    archive = "" if is_from_source else f"-Darchive={BUILD}/lib/dev/libqemu_block_rs.a"
    meson(f"setup out source --buildtype=debug --prefix=$PWD/prefix --libdir=lib {archive}")
    if is_from_source:
        yield from build_and_test()
    meson("install -C out")
    yield "a second build has nothing to do", "no work to do" in shell("ninja -C out"), True
    installed = pathlib.Path("out/meson-logs/install-log.txt").read_text(encoding="utf-8").splitlines()
    outside = [path for path in installed if not f"{path}/".startswith(("#", f"{os.getcwd()}/prefix/"))]
    yield "meson installs only into the prefix", outside, []
    yield "meson writes nothing into the source", shell("find source -printf '%p %T@\\n'") == files, True

    for number, (drivers, libraries) in enumerate((("rbd", ["rados"]), ("quorum", []), ("[]", []))):
        shell(f"meson setup out{number} source -Ddrivers={drivers}")
        found = re.findall(r"-l(rados|gfapi)", shell(f"cat /dev/null $(find out{number} -name '*-rs.pc')"))
        yield f"-Ddrivers={drivers} needs only its own libraries", found, libraries
    shell("cp source/examples/*.c .; mv source moved; rm -r out")


def comment_of(name):
    """The commands in the first comment of an example, and what they are said to print."""
    lines = re.findall(r"(?m)^ \*   (.*\n)", pathlib.Path(f"{name}.c").read_text(encoding="utf-8"))
    commands = [line[2:].strip() for line in lines if line.startswith("$ ")]
    return commands, "".join(line for line in lines if not line.startswith("$ "))


def check_comment(name):
    commands, output = comment_of(name)
    return f"the commands of {name}.c print what its comment says", shell(*commands), output


def checks_without_servers():
    yield check_comment("quorum-vote")
    yield check_comment("replication-checkpoint")
    (build, run), _ = comment_of("quorum-vote")
    shell("sed -i 's/, EIO)/, -EIO)/' quorum-vote.c", build)
    said = shell("ulimit -c 0; exec 2>&1", f"! {run}")
    yield "disk_fail refuses a negative errno", "needs a positive errno" in said, True


def checks_with_gluster(tree):
    """The program runs in the tree, which has glusterfs-common."""
    (build, run), output = comment_of("gluster-read")
    yield "gluster-read.c builds", shell(build), ""
    gluster = Gluster("example", tree.servers)
    try:
        gluster.start()
    except Skip as reason:
        print(f"skip - example: gluster-read.c reads an image # {reason}")
        return
    try:
        gluster.volume("vol", "plain")
        url = f"gluster://{gluster.host}:{gluster.port}/vol"
        volume = gluster.host, str(gluster.port), "vol"
        tree.run("python3", "-B", f"{TOP}/tests/qemu/lib/gfapi.py", *volume, "write", "hello", output)
        done = tree.run("sh", "-c", run, cwd=os.getcwd(), variables={"GLUSTER_URL": url})
        yield "gluster-read.c reads an image", (done.status, done.out, done.err), (0, output, "")
        done = tree.run("./gluster-read", f"{url}/missing", cwd=os.getcwd())
        yield "gluster-read.c names a missing image", (done.status, "'missing'" in done.err), (1, True)
    finally:
        gluster.destroy()


def checks(cell, is_from_source):
    """Yields a name, what was found, and what is right."""
    yield from install(is_from_source)
    os.environ["PKG_CONFIG_PATH"] = os.path.abspath("prefix/lib/pkgconfig")
    yield "the host has the services of all drivers", shell(ALL_SERVICES), ""
    yield from checks_without_servers()
    yield from checks_with_gluster(Cell(cell).stock())

    shell(f"{CEPH} start", f"{CEPH} pool rbd", f"echo 'hello, world' | {CEPH} rbd import - rbd/hello")
    shell(f"{CEPH} rbd create --no-progress --size 8M rbd/disk")
    os.environ["CEPH_CONF"] = conf = shell(f'eval "$({CEPH} env)"; echo "$CEPH_CONF"').strip()
    yield check_comment("rbd-read")

    def read(*words):
        done = subprocess.run(["./rbd-read", *words], capture_output=True, check=False)
        return done.returncode, done.stdout, done.stderr.decode()

    writes = ("-c", "write -P 1 3M 1M", "-c", "write -P 2 4M 1M")
    done = Cell(cell).stock().run("qemu-io", "-f", "raw", *writes, f"rbd:rbd/disk:conf={conf}")
    expected = bytes(3 * MIB) + b"\1" * MIB + b"\2" * MIB + bytes(3 * MIB)
    is_equal = read("rbd:rbd/disk") == (0, expected, "")
    yield "rbd-read.c reads what qemu-io has written", (done.status, is_equal), (0, True)
    for name, words, arguments in (
        ("missing image", "'missing'", ["rbd:rbd/missing"]),
        ("no name", "rbd:", []),
    ):
        status, data, message = read(*arguments)
        yield f"{name} gives a message and status 1", (status, data, words in message), (1, b"", True)


def main():
    in_own_network()
    os.environ["QBR_CEPH"] = "example"
    status = 0
    # An interrupted run may have left its cluster.
    shell(f"{CEPH} destroy")
    with tempfile.TemporaryDirectory(prefix="example-", dir=BUILD) as directory:
        os.chdir(directory)
        try:
            for name, found, right in checks(sys.argv[1], "--from-source" in sys.argv):
                print(f"ok - example: {name}" if found == right else f"not ok - example: {name}\n# {found}")
                status |= found != right
        finally:
            Tree.close_all()
            shell(f"{CEPH} destroy")
    return status


if __name__ == "__main__":
    sys.exit(main())
