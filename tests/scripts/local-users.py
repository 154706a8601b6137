#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""Other users of the host gain nothing from the private servers and trees, and read no password.

usage: local-users.py     (as root, after scripts/servers/root.sh create trixie)

The host is a set of namespaces, with a copy of the scripts that every user can reach.
"""

import contextlib
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.path.insert(0, os.path.join(TOP, "tests", "qemu"))
sys.dont_write_bytecode = True

from lib.overlay import MountError, Overlay  # noqa: E402

# The user who runs the commands with sudo, and another one.
CALLER, OTHER = 64991, 64992
PASSWORD = "open-sesame"
PROXY = f"http://me:{PASSWORD}@proxy.invalid:3128"
# Too long for the path of a socket.
LONG_NAME = "n" * 50
# As a user, take a port as soon as it is free. Print how many of these processes, other than glusterd, still
# run then.
PORT_THIEF = """
import os, socket, sys, time
user, port, *pids = map(int, sys.argv[1:])
pids = [pid for pid in pids if b"glusterd.vol" not in open(f"/proc/{pid}/cmdline", "rb").read()]
assert pids
os.setuid(user)
print(flush=True)
def runs(pid):
    try:
        return open(f"/proc/{pid}/stat").read().rsplit(") ", 1)[1][0] not in "ZX"
    except OSError:
        return False
for _ in range(60000):
    try:
        socket.create_server(("127.0.0.1", port))
        print(sum(map(runs, pids)))
        break
    except OSError:
        time.sleep(0.001)
"""


def sh(script, user=0, **variables):
    """The exit status and the output of a script of bash."""
    done = subprocess.run(
        ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "bash", "-ec", script],
        env={"PATH": f"{os.getcwd()}/fakes:/usr/sbin:/usr/bin:/sbin:/bin", **variables},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout


def must(script, user=0, **variables):
    status, said = sh(script, user, **variables)
    if status == 77:
        print(said, end="")
        sys.exit(77)
    assert status == 0, f"{script}\n{said}"
    return said


def write(path, text, mode=0o644):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "w", encoding="utf-8") as file:
        file.write(text)
    os.chmod(path, mode)


def connects(user, port):
    return sh(f": < /dev/tcp/127.0.0.1/{port}", user)[0] == 0


def readable_files(user, *directories):
    return sh(f"find {' '.join(directories)} ! -type d -readable 2> /dev/null", user)[1].splitlines()


@contextlib.contextmanager
def server(kind, name):
    """A function that runs the script of a running instance, as sudo would for CALLER."""

    def call(words, user=CALLER):
        variables = {f"QBR_{kind.upper()}": name, f"QBR_{kind.upper()}_SUITE": "trixie"}
        return must(f"scripts/servers/{kind}.sh {words}", SUDO_UID=str(user), **variables)

    try:
        call("start")
        yield call
    finally:
        call("destroy")


@contextlib.contextmanager
def spies(**programs):
    """A function that returns the command lines of these programs. A value is the program's script."""
    log = os.path.abspath("command-lines")
    write(log, "", 0o666)
    for name, script in programs.items():
        write(f"fakes/{name}", f'#!/bin/sh\necho "$0 $*" >> {log}\n{script}\n', 0o755)
    try:
        yield lambda: must(f"cat {log}")
    finally:
        shutil.rmtree("fakes")


def gluster_serves_only_root_and_the_caller():
    nft = "scripts/servers/in-root trixie nft"
    with server("gluster", "a") as gluster:
        gluster("volume vol plain")
        ports = re.findall(r":(\d+) ", must("ss -Htln"))
        assert len(ports) == 2, ports
        assert not any(connects(OTHER, port) for port in ports), "another user can connect"
        must(f"{nft} flush ruleset")
        assert not any(connects(OTHER, port) for port in ports), "a reload of the firewall opens the ports"
        assert all(connects(user, port) for port in ports for user in (0, CALLER))
        gluster("start", user=OTHER)
        assert connects(OTHER, ports[0]) and not connects(CALLER, ports[0]), "the last caller has no access"
    assert must(f"{nft} list ruleset") == ""


def neighbour_does_not_reach_gluster_through_route_localnet():
    def neighbour_connects(port):
        link = f"""ip link add near type veth peer name far netns 1; ip address add 10.0.0.2/24 dev near
            nsenter -t 1 -n sh -ec 'ip address add 10.0.0.1/24 dev far; ip link set far up
                echo 1 > /proc/sys/net/ipv4/conf/far/route_localnet'
            ip link set near up; echo 1 > /proc/sys/net/ipv4/conf/near/route_localnet
            ip route add 127.0.0.1 via 10.0.0.1
            timeout 10 bash -c ': < /dev/tcp/127.0.0.1/{port}' && echo connected; ip link delete near"""
        return "connected" in must(f"unshare --net bash -ec {shlex.quote(link)}")

    with socket.create_server(("127.0.0.1", 3128)):
        assert neighbour_connects(3128), "the test's link does not work"
    with server("gluster", "a") as gluster:
        assert not neighbour_connects(int(gluster("host-port").split(":")[1]))


def no_brick_talks_to_a_user_who_takes_the_port_of_glusterd():
    with server("gluster", "a") as gluster:
        gluster("volume vol replica2")
        for number in range(int(os.environ.get("QBR_STOPS", "2"))):
            gluster("start")
            port = gluster("host-port").split(":")[1].strip()
            with subprocess.Popen(
                [sys.executable, "-c", PORT_THIEF, str(OTHER), port, *gluster("pids").split()],
                stdout=subprocess.PIPE,
                text=True,
            ) as thief:
                thief.stdout.readline()
                gluster("stop")
                assert (said := thief.stdout.read()) == "0\n", f"stop {number + 1}: processes left: {said}"


def only_root_and_the_caller_read_the_files_of_servers():
    with server("gluster", "a"), server("ceph", "a"):
        assert not (files := readable_files(OTHER, "build/servers")), files[:5]
        must("cat build/servers/ceph/a/{ceph.conf,keyring}", CALLER)


def no_other_user_can_create_the_directory_of_the_sockets():
    with server("gluster", LONG_NAME) as gluster:
        directory = os.path.dirname(re.search("GLUSTER_SOCKET=(.*)", gluster("env"))[1])
        assert sh(f"ls {directory}", OTHER)[0], f"{directory} is open"
    assert not os.path.exists(directory)
    assert sh(f"mkdir {directory} && rmdir {directory}", OTHER)[0], f"another user can create {directory}"


def only_root_and_the_caller_read_the_logs():
    for function in ("need_root", "need_build"):
        write("build/log/secret", "")
        must("chmod 755 build/log")
        assert readable_files(OTHER, "build/log/secret")
        must(f"source scripts/lib.sh; {function}", SUDO_UID=str(CALLER))
        assert not readable_files(OTHER, "build/log/secret")
    must("cat build/log/secret", CALLER)


def servers_of_tests_are_out_of_reach():
    program = (
        "from lib.cell import in_own_network; import socket; in_own_network();"
        "server = socket.create_server(('127.0.0.1', 10809)); print(flush=True); input()"
    )
    with subprocess.Popen(
        [sys.executable, "-B", "-c", program],
        cwd="tests/qemu",
        env={"PATH": os.environ["PATH"]},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as run:
        assert run.stdout.readline(), "the server has not started"
        is_reached = connects(OTHER, 10809)
        run.communicate(b"\n")
    assert not is_reached


def downloads_have_the_network_of_the_host():
    with socket.create_server(("127.0.0.1", 3128)):
        connect = 'source scripts/lib.sh; "${ONLINE[@]}" bash -c ": < /dev/tcp/127.0.0.1/3128"'
        must(f"scripts/servers/in-network bash -c '{connect}'")


def proxy_passes_sudo_outside_of_its_command_line():
    write("./command", 'source scripts/lib.sh; [[ $SUDO_UID ]] || need_root; echo "$http_proxy"')
    with spies(sudo='shift; exec env -i SUDO_UID=1 "$@"') as command_lines:
        assert PROXY in must("bash command", CALLER, http_proxy=PROXY)
        assert "sudo" in command_lines() and PASSWORD not in command_lines(), command_lines()


def proxy_enters_a_tree_outside_of_command_lines():
    programs = {name: f'exec {shutil.which(name)} "$@"' for name in ("unshare", "chroot")}
    with spies(**programs) as command_lines:
        said = must("scripts/servers/in-root trixie env", https_proxy=PROXY, UNRELATED="1")
        assert f"https_proxy={PROXY}" in said and "UNRELATED" not in said, said
        assert "chroot" in command_lines() and PASSWORD not in command_lines(), command_lines()


def password_of_a_mirror_is_not_in_the_command_line_of_debootstrap():
    with spies(debootstrap='cat "$WGETRC"; exit 1', wget='cat "$WGETRC"; exit 1') as command_lines:
        mirror = f"http://me:{PASSWORD}%21@mirror.invalid/debian"
        _, said = sh("scripts/servers/root.sh create trixie-bare", QBR_MIRROR=mirror, QBR_NO_INSTALL="1")
        assert "mirror.invalid" in command_lines() and PASSWORD not in command_lines(), command_lines() + said
        assert f"password={PASSWORD}!" in said, said


def neither_other_users_nor_the_builder_read_the_proxy_of_a_tree():
    tree = "build/roots/trixie"
    write("./apt.conf", f'Acquire::http::Proxy "{PROXY}";\n', 0o600)
    write(f"{tree}/usr/bin/apt-get", "#!/bin/sh\n", 0o755)
    must("scripts/servers/root.sh create trixie", QBR_REFRESH="1", APT_CONFIG=os.path.abspath("apt.conf"))
    assert PROXY in must("scripts/servers/in-root trixie apt-config dump")
    assert PASSWORD not in sh(f"cat {tree}/etc/apt/apt.conf.d/*", OTHER)[1], "another user reads it"
    said = must(
        "source scripts/lib.sh; mkdir work; hand_to_builder work; scripts/servers/in-root trixie "
        "\"${AS_BUILDER[@]}\" sh -c 'env; cat /etc/apt/apt.conf.d/* || true'",
        http_proxy=PROXY,
    )
    assert PASSWORD not in said, "the builder reads it"


def tree_gets_the_current_passwords_of_proxy_and_mirror():
    write("build/roots/trixie/usr/bin/apt-get", "#!/bin/sh\n", 0o755)
    for password in ("first", "second"):
        write("./apt.conf", f'Acquire::http::Proxy "http://me:{password}@proxy.invalid";\n', 0o600)
        mirror = f"http://me:{password}@mirror.invalid/debian"
        must("APT_CONFIG=$PWD/apt.conf scripts/servers/root.sh create trixie", QBR_MIRROR=mirror)
    said = must("scripts/servers/in-root trixie sh -c 'apt-config dump; cat /etc/apt/sources.list'")
    assert "second@proxy" in said and "second@mirror" in said and "first@" not in said, said


TESTS = [
    gluster_serves_only_root_and_the_caller,
    neighbour_does_not_reach_gluster_through_route_localnet,
    no_brick_talks_to_a_user_who_takes_the_port_of_glusterd,
    only_root_and_the_caller_read_the_files_of_servers,
    no_other_user_can_create_the_directory_of_the_sockets,
    only_root_and_the_caller_read_the_logs,
    servers_of_tests_are_out_of_reach,
    downloads_have_the_network_of_the_host,
    proxy_passes_sudo_outside_of_its_command_line,
    proxy_enters_a_tree_outside_of_command_lines,
    password_of_a_mirror_is_not_in_the_command_line_of_debootstrap,
    neither_other_users_nor_the_builder_read_the_proxy_of_a_tree,
    tree_gets_the_current_passwords_of_proxy_and_mirror,
]


def prepare(directory):
    """Change to a checkout in memory, whose tree is an overlay of the real one. Returns the overlay."""
    os.umask(0o022)
    must(f"mount -t tmpfs -o mode=755 checkout {directory}")
    os.chdir(directory)
    for name in ("scripts", "tools", "tests/qemu/lib"):
        shutil.copytree(os.path.join(TOP, name), name)
    must("chmod -R go=rX .; ip link set lo up; ip address add 127.0.0.2/8 dev lo")
    try:
        return Overlay("trixie", "layers", "build/roots/trixie")
    except MountError as error:
        print(error)
        sys.exit(77)


def run_tests():
    failed = 0
    for test in TESTS:
        name = f"local users: {test.__name__.replace('_', ' ')}"
        try:
            test()
            print(f"ok - {name}", flush=True)
        except AssertionError as error:
            failed += 1
            print(f"not ok - {name}\n# " + str(error).strip().replace("\n", "\n# "), flush=True)
    return 1 if failed else 0


def main():
    if len(sys.argv) == 1:
        with tempfile.TemporaryDirectory() as directory:
            # No server outlives the namespace of the process ids.
            namespaces = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
            words = [*namespaces, sys.executable, "-B", __file__, directory]
            return subprocess.run(words, check=False).returncode
    with contextlib.closing(prepare(sys.argv[1])):
        return run_tests()


if __name__ == "__main__":
    sys.exit(main())
