# SPDX-License-Identifier: GPL-2.0-or-later
"""An operator pastes the blocks of the manual's fence into bash or dash, and replaces only HOST-IP.

Each test has a cluster of its own, with IPv4 or IPv6. The old host and its neighbour run a VM each.
"""

import collections
import contextlib
import datetime
import ipaddress
import itertools
import os
import re
import subprocess

from lib import manual
from lib.cell import BUILD, Tree
from lib.ceph import TIMEOUT, Ceph
from lib.harness import cases, check, check_equal
from lib.hosts import Namespace
from lib.nbd import NbdError
from lib.qmp import QmpError
from lib.rbd import POOL, Served, make
from lib.rbd_lock import BLOCK, ESHUTDOWN
from .test_quota import wait_for_osds

FENCE, UNDO = manual.block("fence"), manual.block("fence-undo")
BASH, DASH = ("bash", "--norc", "--noediting", "-i"), ("dash", "-i")
NETWORKS = {"IPv4": "10.83.0.0/24", "IPv6": "fd83::/64"}
# Seconds.
HOUR, YEAR = 3600, 365 * 24 * 3600

Terminal = collections.namedtuple("Terminal", "status last_line text")


def paste(ceph, block, address, before="", shell=BASH):
    """Types `before`, and pastes a block into a new interactive shell."""
    done = subprocess.run(
        Tree.get(ceph.suite).argv(BUILD, ceph.env | dict.fromkeys(("PS1", "PS2", "HISTFILE"), ""), [*shell]),
        input=f"{before}\n{block.replace('HOST-IP', address)}",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT,
        start_new_session=True,
    )
    lines = done.stdout.removesuffix("exit\n").rstrip().splitlines()
    return Terminal(done.returncode, lines[-1], done.stdout)


def seconds_until(end):
    time = datetime.datetime.strptime(end, "%Y-%m-%dT%H:%M:%S.%f%z")
    return (time - datetime.datetime.now(datetime.timezone.utc)).total_seconds()


def blocklist(ceph):
    """Address -> the seconds until its entry expires."""
    return {address: seconds_until(end) for address, end in ceph.command("osd dump")["blocklist"].items()}


def check_fenced(terminal, address, seconds):
    words, _, end = terminal.last_line.rpartition(" ")
    check((terminal.status, words) == (0, f"{address} is fenced until"), terminal)
    check(seconds - 600 < seconds_until(end) <= seconds, terminal)


def check_not_fenced(terminal, address):
    check(terminal.status and terminal.last_line == f"{address} is NOT fenced", terminal)


class Site:
    """A cluster, and two hosts whose addresses differ in the last bit. `old`, `neighbour`: the addresses."""

    def __init__(self, t, stack, network):
        self._t, self._stack, self.network = t, stack, ipaddress.ip_network(network)
        servers, self.old, self.neighbour = (str(self.network[number]) for number in (1, 2, 3))
        self._ip("link add site type bridge")
        stack.callback(self._ip, "link delete site")
        self._ip(f"address add {self._with_prefix(servers)} dev site")
        self._ip("link set site up")
        self._cells = {address: self._add_host(address) for address in (self.old, self.neighbour)}
        self.ceph = Ceph(f"check-fence-{os.getpid()}", t.cell.servers, address=servers)
        self.ceph.destroy()
        stack.callback(self.ceph.destroy)
        self.ceph.start()
        self.ceph.pool(POOL)
        self._images = 0
        self._vms = {address: self.start_vm(address) for address in self._cells}
        check_equal(self.writers(), [self.old, self.neighbour])

    @staticmethod
    def _ip(command):
        subprocess.run(["ip", *command.split()], check=True)

    def _with_prefix(self, address):
        return f"{address}/{self.network.prefixlen}{' nodad' if self.network.version == 6 else ''}"

    def _add_host(self, address):
        host = self._stack.enter_context(contextlib.closing(Namespace()))
        self._ip(f"link add host{host.pid} master site up type veth peer name eth0 netns {host.pid}")
        host.ip("link set eth0 up", f"address add {self._with_prefix(address)} dev eth0")
        return self._t.cell.behind(*host.prefix)

    def start_vm(self, address):
        """A VM with a new image."""
        self._images += 1
        name, cell = f"disk{self._images}", self._cells[address]
        make(self._t, name, ceph=self.ceph, wanted=("layering",))
        served = Served(self._t, name, cell=cell, ceph=self.ceph, user="vm", cache={"direct": True})
        self._stack.enter_context(served.daemon)
        return self._stack.enter_context(served.client)

    def writers(self):
        """The hosts whose first VM can still write."""
        wait_for_osds(self.ceph)
        found = []
        for address, vm in self._vms.items():
            try:
                vm.write(0, b"w" * BLOCK)
                vm.flush()
                found.append(address)
            except NbdError as error:
                check_equal(error.code, ESHUTDOWN)
        return found

    def is_shut_out(self, address):
        """Whether a new VM on that host fails to open its disk."""
        wait_for_osds(self.ceph)
        try:
            self.start_vm(address).write(0, b"w" * BLOCK)
            return False
        except QmpError as error:
            check(f"`{str(error).rpartition(': ')[2]}`" in manual.block("fence-error"), error)
            return True

    def add_older_entry(self):
        self.ceph.command("osd blocklist", blocklistop="add", addr=self.old, expire=float(HOUR))

    def ranges(self):
        return self.ceph.command("osd dump")["range_blocklist"]


def fence_stops_only_the_old_host_until_it_is_undone(site):
    check_fenced(paste(site.ceph, FENCE, site.old), site.old, YEAR)
    check_equal(site.writers(), [site.neighbour])
    check(site.is_shut_out(site.old), "a new VM of the old host writes")
    check_equal(paste(site.ceph, UNDO, site.old).status, 0)
    check(not site.is_shut_out(site.old), "the old host is still fenced")


def older_entry_is_replaced_in_each_shell(site):
    for shell in (BASH, DASH):
        site.add_older_entry()
        check_fenced(paste(site.ceph, FENCE, site.old, shell=shell), site.old, YEAR)
        check_equal(site.ranges(), {})
        check(site.is_shut_out(site.old), "a new VM of the old host writes")
        check_equal(paste(site.ceph, UNDO, site.old, shell=shell).status, 0)
        check(not site.is_shut_out(site.old), "the old host is still fenced")


def address_with_a_prefix_length_or_a_space_fences_nobody_and_says_so(site):
    # Entries of other hosts must not pass the check.
    for other in (f"{site.old}1", f"1{site.old[1:]}" if ":" in site.old else f"1{site.old}"):
        site.ceph.blocklist("add", other)
    for shell, slip in itertools.product((BASH, DASH), (f"{site.old}/24", f" {site.old}")):
        check_not_fenced(paste(site.ceph, FENCE, slip, f"ip={other}", shell), slip)
    check_equal(site.ranges(), {})
    check_equal(site.writers(), [site.old, site.neighbour])


def failed_command_ends_its_block(site):
    pattern = r"(osd blocklist (?:range )?\w+)"
    commands = re.findall(f"ceph {pattern}", FENCE)
    for number, failing in enumerate(commands):
        site.add_older_entry()
        before = f"""ceph() {{
            echo "runs $*" >&2
            [[ "$*" != "{failing}"* ]] && command ceph "$@"
        }}"""
        terminal = paste(site.ceph, FENCE, site.old, before)
        check(number or blocklist(site.ceph), f"the entry was removed: {terminal}")
        check(site.is_shut_out(site.old), f"the fence has a gap: {terminal}")
        check_equal(re.findall(f"^runs {pattern}", terminal.text, re.MULTILINE), commands[: number + 1])
        check_not_fenced(terminal, site.old)


def at_a_site(t, function, network):
    with contextlib.ExitStack() as stack:
        function(Site(t, stack, network))


cases(
    "rbd/fence",
    [
        (f"{function.__name__.replace('_', ' ')} [{family}]", at_a_site, function, network)
        for function in (
            fence_stops_only_the_old_host_until_it_is_undone,
            older_entry_is_replaced_in_each_shell,
            address_with_a_prefix_length_or_a_space_fences_nobody_and_says_so,
            failed_command_ends_its_block,
        )
        for family, network in NETWORKS.items()
    ],
    alone=True,
)
