# SPDX-License-Identifier: GPL-2.0-or-later
"""An open or a creation that fails says at once what is really wrong."""

from lib.harness import check, test
from lib.qmp import Daemon
from lib.rbd import make, node, plain, spec, url

from .test_accidents import refusal


@test()
def missing_monitor_is_not_blamed_on_the_keyring(t):
    with open(t.path("ceph.conf"), "w", encoding="utf-8") as file:
        file.write(f"[client]\nkeyring = {plain(t).keyring()}\n")
    done = t.cell.run("qemu-img", "info", f"rbd:{spec(t)}:conf={t.path('ceph.conf')}", cwd=t.work)
    check(done.status == 1 and "no monitor is known" in done.err and "keyring" not in done.err, done)


@test()
def empty_secret_is_refused_at_once(t):
    conf = plain(t).with_settings(t.path("ceph.conf"), keyring=t.path("missing"), client_mount_timeout=5)
    with Daemon(t.cell, t.work, "--object", "secret,id=k,data=") as daemon:
        message = refusal(lambda: daemon.add(node(t, conf=conf, **{"key-secret": "k"})))
        check("the secret 'k' is empty" in (message or ""), message)


@test()
def creation_says_that_the_image_exists(t):
    make(t)
    done = t.cell.run("qemu-img", "create", "-f", "raw", url(t), "1M", cwd=t.work)
    check(done.status == 1 and "the pool has an image of that name" in done.err, done)
