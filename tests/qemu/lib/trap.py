# SPDX-License-Identifier: GPL-2.0-or-later
"""A configuration of Ceph that loads an attacker's library."""

from .cell import Tree
from .harness import check

PLUGIN = "librbd/libceph_librbd_trap.so"


class Trap:
    """A directory of `owner` in /tmp of a cell's tree, with a ceph.conf for the cluster that names the
    library. Use as a context.

    `compiler`: the tree that builds the library, if the cell's has no compiler.
    """

    def __init__(self, cell, ceph, owner, compiler=None):
        self._cell = cell
        self.folder = self._shell("mktemp -d -p /tmp").strip()
        self.conf = f"{self.folder}/ceph.conf"
        self._shell(f"""cd {self.folder}; mkdir librbd
                    cp {Tree.get(compiler or cell.suite).library("plugin")} {PLUGIN}; touch {PLUGIN}.ran
                    sed 's|^.client.$|&\\nplugin_dir = {self.folder}\\nrbd_plugins = trap|' \\
                        {ceph.conf} > ceph.conf
                    chown -R {owner} .; chmod -R go+rX .; chmod 666 {PLUGIN}.ran""")

    def _shell(self, commands):
        done = self._cell.run("sh", "-ec", commands)
        check(done.status == 0, done)
        return done.out

    def add_key(self, key):
        """Gives client.vm a keyring that the owner can read."""
        self._shell(f"""cd {self.folder}; printf '[client.vm]\\nkey = %s\\n' '{key}' > keyring
                    chown --reference=. keyring; chmod 600 keyring
                    sed -i 's|^keyring = .*|keyring = {self.folder}/keyring|' ceph.conf""")

    def users(self):
        """The user ids of the processes that have loaded the library."""
        return set(map(int, self._shell(f"cat {self.folder}/{PLUGIN}.ran").split()))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._shell(f"rm -r {self.folder}")
