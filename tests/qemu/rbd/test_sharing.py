# SPDX-License-Identifier: GPL-2.0-or-later
"""Shared connections: a new disk gets what the cluster and the configuration say now."""

from lib.harness import check, check_equal, test
from lib.nbd import Client
from lib.qmp import Daemon
from lib.rbd import DATA_POOL, MIB, POOL, make, node, plain, spec

SHARING = {"QBR_RBD_SHARE_CONNECTIONS": "1"}


def client_of(t, name):
    (watcher,) = plain(t).rbd_json("status", spec(t, name))["watchers"]
    return watcher["client"]


@test(core=True)
def disk_in_a_pool_that_the_user_has_got_since_the_connection_was_made_works(t):
    ceph, user = plain(t), t.image("user")
    ceph.add_user(user, f"profile rbd pool={POOL}")
    conf = ceph.with_settings(t.path("user.conf"), key=ceph.key(user))
    make(t, "a", MIB)
    make(t, "b", MIB, pool=DATA_POOL)
    with Daemon(t.cell, t.work, variables=SHARING) as daemon:
        daemon.add(node(t, "a", "a", user=user, conf=conf))
        ceph.command("auth caps", entity=f"client.{user}", caps=["mon", "profile rbd", "osd", "profile rbd"])
        daemon.add(node(t, "b", "b", pool=DATA_POOL, user=user, conf=conf))
        with Client(t.work, daemon.export("b"), "b") as client:
            client.write(0, b"x" * 4096)


@test()
def disk_gets_a_new_connection_after_a_change_of_the_configuration_file(t):
    ceph = plain(t)
    conf = ceph.with_settings(t.path("host.conf"))
    with Daemon(t.cell, t.work, variables=SHARING) as daemon:
        for name in "abc":
            make(t, name, MIB)
            daemon.add(node(t, name, name, conf=conf))
            if name == "b":
                ceph.with_settings(conf, rbd_qos_iops_limit=1000)
        check_equal(client_of(t, "a"), client_of(t, "b"))
        check(client_of(t, "c") != client_of(t, "a"), "the old connection is shared")
