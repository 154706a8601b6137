#!/usr/bin/python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands as a person uses them: typed into an interactive shell at a terminal.

usage: terminal.py host|sudo|container     (as root)

host: in this checkout. sudo: in a bare Debian 13, as a user whose sudo asks for a password. container: in a
bare Debian 13, as root with Docker's default capabilities. The last two need the tree trixie-bare and the
cell debian13, whose archive they use. The tests depend on each other, so the first that fails is the last.
"""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile

import pexpect

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.path.insert(0, os.path.join(TOP, "tests", "qemu"))
sys.dont_write_bytecode = True

from lib.cell import BUILD  # noqa: E402
from lib.overlay import Overlay  # noqa: E402

PASSWORD = "open-sesame"
SOURCE = "/home/me/source"
# The commands print something twice a minute. The rest is for an overloaded host.
SILENCE = 100
CAPABILITIES = (
    "chown dac_override fowner fsetid kill setgid setuid setpcap net_bind_service net_raw sys_chroot mknod "
    "audit_write setfcap"
).split()
# The daemons of the private servers, and the VMs, by the directories in their command lines.
SERVERS = "pgrep -af 'servers/(ceph|gluster)/(demo|servers)/|(ary|web)[.]qmp'"


class Terminal:
    """An interactive bash, which the words `wrapper` start."""

    def __init__(self, *wrapper):
        # A run in the background has inherited an ignored SIGINT.
        words = [*wrapper, "env", "--default-signal", "bash", "--norc", "--noediting", "-i"]
        # What this run's make has set is not in a person's environment.
        hidden = ("MAKEFLAGS", "MAKELEVEL", "MFLAGS", "DRIVER", "STEPS", "QBR_LOCKS")
        variables = {name: value for name, value in os.environ.items() if name not in hidden}
        self.shell = pexpect.spawn(
            words[0], words[1:], env=variables, encoding="utf-8", codec_errors="replace", timeout=SILENCE
        )
        self.passwords = 0
        self.type("unset HISTFILE; PS1='status $? $ '")
        self.modes = self.type("stty -g")

    def type(self, line, succeeds=True, interrupt_at=None):
        """Type a line, and Ctrl-C once the output has `interrupt_at`. Returns the output."""
        self.shell.sendline(line)
        said = ""
        while True:
            events = [r"status (\d+) \$ ", r"password for \w+: ", "\n", pexpect.TIMEOUT, pexpect.EOF]
            event = self.shell.expect(events)
            said += self.shell.before.replace("\r", "") + "\n"
            assert event < 3, f"{said[-3000:]}\nsilent for {SILENCE} s, or the shell has ended"
            if event == 0:
                assert succeeds in (None, self.shell.match[1] == "0"), said[-3000:]
                return said
            if event == 1:
                self.passwords += 1
                self.shell.sendline(PASSWORD)
            elif interrupt_at and interrupt_at in said:
                self.shell.sendintr()
                interrupt_at = None

    def check_nothing_is_left(self):
        self.type(SERVERS, succeeds=False)
        assert self.type("stty -g") == self.modes, "the modes of the terminal have changed"


def modules_are_built_and_tried(terminal):
    """As by make modules, but with the unoptimised archive. The demo would hide the terminal from them."""
    release = 12 if "bookworm" in terminal.type("cat /etc/os-release") else 13
    said = terminal.type(f"scripts/test/cell.sh --prepare-only debian{release}-dev")
    assert "fit the installed QEMU" in said, said[-3000:]


def demo_succeeds(terminal):
    said = terminal.type("make demo")
    assert "Onto Gluster" in said and "Done in" in said, said[-3000:]
    terminal.check_nothing_is_left()


def ctrl_c_stops_the_demo_and_its_servers(terminal):
    said = terminal.type("make demo", succeeds=False, interrupt_at="A disk image with something in it")
    assert "ready after" in said and "Done in" not in said, said[-3000:]
    terminal.check_nothing_is_left()


def sudo_has_asked_for_the_password(terminal):
    assert terminal.passwords


def servers_start_and_stop(terminal):
    said = terminal.type('sudo -k; eval "$(make -s servers)" && echo "$GLUSTER_URL" && cat "$CEPH_CONF"')
    assert "\ngluster://" in said and "mon host" in said, said
    terminal.type("make servers-stop")
    terminal.check_nothing_is_left()


def clean_stops_the_servers_and_leaves_mounts(terminal):
    terminal.type("make servers")
    assert "roots/trixie is mounted" in terminal.type("make clean", succeeds=False)
    terminal.check_nothing_is_left()
    terminal.type("sudo umount build/roots/trixie build/src && make clean && test ! -e build")


def container_with_an_init_system_is_refused(terminal):
    said = terminal.type("mkdir -p /run/systemd/system; make demo", succeeds=False)
    assert "an init system runs" in said and "installing" not in said, said
    said = terminal.type("rmdir /run/systemd/system; touch /sbin/init; make demo", succeeds=False)
    assert "a host's files" in said and "installing" not in said, said
    # The further tests run in a container whose init system is only installed.
    terminal.type("touch /.dockerenv")


def demo_runs_all_but_gluster(terminal):
    said = terminal.type("make demo")
    first, *_, last = re.split("Onto Ceph|Done in", said)
    assert "Gluster is skipped" in first and "Gluster is skipped" in last, said[-3000:]
    terminal.check_nothing_is_left()


def qemu_tests_have_a_real_ceph(terminal):
    said = terminal.type("tests/qemu/run.py --cell debian13-dev --core --topic rbd/io")
    assert "\nok - " in said and "\nskip - " not in said, said


TESTS = {
    "host": (modules_are_built_and_tried, demo_succeeds, ctrl_c_stops_the_demo_and_its_servers),
    "sudo": (
        demo_succeeds,
        sudo_has_asked_for_the_password,
        ctrl_c_stops_the_demo_and_its_servers,
        servers_start_and_stop,
        clean_stops_the_servers_and_leaves_mounts,
    ),
    "container": (
        container_with_an_init_system_is_refused,
        demo_runs_all_but_gluster,
        ctrl_c_stops_the_demo_and_its_servers,
        qemu_tests_have_a_real_ceph,
    ),
}


def sh(script):
    subprocess.run(["bash", "-ec", script], stdin=subprocess.DEVNULL, stdout=sys.stderr, check=True)


def bare_debian(cleanup, place, directory):
    """Create the host or the container in the directory. Returns the words that enter it."""
    root = f"{directory}/root"
    enter = [f"{TOP}/scripts/servers/in-root", root]
    top, build, source = map(shlex.quote, (TOP, BUILD, root + SOURCE))
    excluded = shlex.quote(f"--exclude=./{os.path.relpath(BUILD, TOP)}")
    sh(f"mount -t tmpfs layers {shlex.quote(directory)}")
    cleanup.callback(Overlay("trixie-bare", f"{directory}/bare", root).close)
    if place == "sudo":
        cleanup.callback(Overlay("trixie", f"{directory}/tree", f"{directory}/trixie").close)
    sh(
        f"""cd {shlex.quote(directory)}
        mkdir -p {source}/build/{{src,roots/trixie}}
        tar -c -C {top} --exclude=./{{.git,build,target}} {excluded} . | tar -x -C {source}
        cp {build}/in-trixie/tested.a {source}/
        rm -f root/.complete root/sbin/init; chmod 755 root/etc/apt
        sed -i /^Dir::Cache/d root/etc/apt/apt.conf.d/90build
        {shlex.join(enter)} DEBIAN_FRONTEND=noninteractive sh -ec '
            apt-get -qq update; apt-get -qq install make sudo; useradd me
            echo me:{PASSWORD} | chpasswd; usermod -aG sudo me
            chown -hR me /home/me'"""
    )
    # The source of QEMU and the private tree are not downloaded again.
    inside = f"""cd {SOURCE}; mount --bind "$QBR_BUILD/src" build/src
        [ {place} = container ] || mount --bind "$QBR_MOUNT/trixie" build/roots/trixie
        unset QBR_BUILD QBR_MOUNT CARGO_HOME; export QBR_ARCHIVE=$PWD/tested.a; exec "$@" """
    enter = ["env", f"QBR_MOUNT={directory}", *enter, "sh", "-ec", inside, "-"]
    if place == "sudo":
        return [*enter, "env", "HOME=/home/me", "setpriv", "--reuid=me", "--regid=me", "--init-groups"]
    return [*enter, "setpriv", f"--bounding-set=-all,+{',+'.join(CAPABILITIES)}"]


def run(place, terminal):
    for test in TESTS[place]:
        name = f"terminal, {place}: {test.__name__.replace('_', ' ')}"
        try:
            test(terminal)
        except AssertionError as error:
            print(f"not ok - {name}\n# " + str(error).strip().replace("\n", "\n# "), flush=True)
            return 1
        print(f"ok - {name}", flush=True)
    return 0


def main():
    if len(sys.argv) < 2 or sys.argv[1] not in TESTS:
        sys.exit(__doc__)
    place, *directory = sys.argv[1:]
    if directory:
        os.chdir(TOP)
        with contextlib.ExitStack() as cleanup:
            wrapper = () if place == "host" else bare_debian(cleanup, place, *directory)
            return run(place, Terminal(*wrapper))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory() as folder:
        # No process and no mount outlives these namespaces.
        namespaces = ["unshare", "--pid", "--mount-proc", "--kill-child"]
        return subprocess.run([*namespaces, sys.executable, __file__, place, folder], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
