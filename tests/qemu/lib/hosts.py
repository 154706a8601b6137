# SPDX-License-Identifier: GPL-2.0-or-later
"""NBD servers in network namespaces, whose hosts can lose power. A dead host sends no reset."""

import contextlib
import signal
import subprocess

from .cell import spawn
from .harness import Skip, wait_for
from .quorum import raw_files
from .software import install


class Namespace:
    """A network namespace, which lasts until close()."""

    def __init__(self):
        self._holder = spawn(
            ["unshare", "--net", "sh", "-c", "echo; exec cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        if not self._holder.stdout.readline():
            raise Skip("network namespaces are not available")
        self.pid = self._holder.pid
        self.prefix = "nsenter", f"--net=/proc/{self.pid}/ns/net"

    def ip(self, *commands):
        subprocess.run([*self.prefix, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)

    def has_listener(self):
        with open(f"/proc/{self.pid}/net/tcp", encoding="ascii") as table:
            return any(line.split()[3] == "0A" for line in table)

    def close(self):
        self._holder.communicate()


class Host:
    """A host with a server, `qemu-nbd` or `nbdkit`. A power cut loses unflushed writes."""

    def __init__(self, t, network, number, program, size):
        self._t, self._network, self._boots = t, network, 0
        self.name, self._address, self._mac = "abc"[number], f"10.0.0.{number + 1}", f"2:0:0:0:0:{number + 1}"
        self._namespace = self._server = self.link = None
        (path,) = raw_files(t, 1, size, self.name)
        if program == "nbdkit":
            self._command = (
                program,
                "-f",
                "-i",
                self._address,
                "--filter=cache",
                "file",
                path,
                "cache=writeback",
            )
        else:
            t.img("create", "-q", "-f", "qcow2", "-o", "cluster_size=4096", path, str(size))
            self._command = program, "-t", "--shared=0", "-b", self._address, "-f", "qcow2", path
        # As behind a router that reports nothing: no failure of ARP tells the client that the host is dead.
        network.ip(f"neighbour add {self._address} lladdr {self._mac} dev switch")

    def boot(self):
        """The new kernel knows none of the old connections."""
        if self._namespace:
            return
        self._boots += 1
        self._namespace, self.link = Namespace(), f"{self.name}{self._boots}"
        self._network.ip(
            f"link add {self.link} type veth peer name eth0 netns {self._namespace.pid}",
            f"link set {self.link} master switch up",
        )
        self._namespace.ip(
            f"link set eth0 address {self._mac} up", f"address add {self._address}/24 dev eth0"
        )
        self._server = self._t.stock.behind(*self._namespace.prefix).start(
            *self._command, cwd=self._t.work, variables={"TMPDIR": self._t.work}, stderr=subprocess.DEVNULL
        )
        wait_for(self._namespace.has_listener, 60, self._command[0])

    def freeze(self):
        """The kernel still acknowledges requests, so the client has nothing to retransmit."""
        self._server.send_signal(signal.SIGSTOP)

    def kill(self):
        if self._namespace:
            self._server.kill()
            self._server.wait()
            self._namespace.close()
            self._namespace = None

    def node(self):
        return {
            "driver": "nbd",
            "node-name": self.name,
            "open-timeout": 5,
            "server": {"type": "inet", "host": self._address, "port": "10809"},
        }


def cut_power(network, hosts):
    network.ip(*(f"link set {host.link} down" for host in hosts))
    for host in hosts:
        host.kill()


@contextlib.contextmanager
def data_centre(t, count, program, size):
    """The Namespace of the clients, and running Hosts. The test's cell starts its programs in that
    namespace."""
    if program == "nbdkit":
        install(t, "nbdkit")
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(contextlib.closing(Namespace()))
        # The spare port keeps the carrier up while all hosts are down.
        network.ip(
            "link add switch address 2:0:0:0:0:ff type bridge",
            "link add spare type veth peer name end",
            "link set spare master switch up",
            "link set end up",
            "link set switch up",
            "address add 10.0.0.100/24 dev switch",
        )
        hosts = [Host(t, network, number, program, size) for number in range(count)]
        for host in hosts:
            stack.callback(host.kill)
            host.boot()
        stack.callback(setattr, t, "cell", t.cell)
        t.cell = t.cell.behind(*network.prefix)
        yield network, hosts
