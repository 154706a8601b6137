# SPDX-License-Identifier: GPL-2.0-or-later
"""Shared connections: a new disk gets what the cluster and the configuration say now."""

import base64
import contextlib
import os
import pathlib
import re
import time

from lib.harness import cases, check, check_equal, check_latency, test
from lib.model import Model, compare
from lib.nbd import Client, NbdError
from lib.qmp import Daemon, QmpError
from lib.rbd import DATA_POOL, MIB, POOL, exported, make, node, plain, some_bytes, spec

from .test_pools import BLOCK, CONTENT, DOOMED, Doomed, level

SHARING = {"QBR_RBD_SHARE_CONNECTIONS": "1"}


def client_of(t, name, pool=POOL):
    (watcher,) = plain(t).rbd_json("status", spec(t, name, pool))["watchers"]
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
            # librados reads the first file of a list that exists.
            daemon.add(node(t, name, name, conf=f"/nonexistent,{conf}"))
            if name == "b":
                ceph.with_settings(conf, rbd_qos_iops_limit=1000)
        check_equal(client_of(t, "a"), client_of(t, "b"))
        check(client_of(t, "c") != client_of(t, "a"), "the old connection is shared")


def changed_file(t, setting, name, spelling):
    """`spelling` is how the `setting` names the file `name`, which changes between two opens."""
    ceph, file = plain(t), pathlib.Path(t.path(name))
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(pathlib.Path(ceph.conf if setting == "conf" else ceph.keyring()).read_bytes())
    path = t.path(spelling)
    conf = path if setting == "conf" else ceph.with_settings(t.path("host.conf"), keyring=path)
    with Daemon(t.cell, t.work, variables=SHARING) as daemon:
        for image in "ab":
            make(t, image, MIB)
            daemon.add(node(t, image, image, conf=conf))
            file.write_bytes(file.read_bytes() + b"\n")
        check(client_of(t, "a") != client_of(t, "b"), "the old connection is shared")
        check("gets a connection of its own" in daemon.output(), daemon.output())


cases(
    "rbd/sharing",
    [
        (f"disk gets a new connection after a change of the file [{row[0]}={row[2]}]", changed_file, *row)
        for row in (
            ("conf", "with space/c", "with space/c"),
            ("conf", "a=b/c", "a=b/c"),
            ("conf", "client.admin.c", "$name.c"),
            ("keyring", "with space/k", "with space/k"),
        )
    ],
)


def is_in_memory(pid, text):
    """Searches the private, writable mappings of a process."""
    maps = pathlib.Path(f"/proc/{pid}/maps").read_text(encoding="utf-8")
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for mapping in re.findall(r"^(\w+)-(\w+) rw-p", maps, re.MULTILINE):
            start, end = (int(address, 16) for address in mapping)
            # A thread may have ended since.
            with contextlib.suppress(OSError):
                if text in os.pread(memory.fileno(), end - start, start):
                    return True
    return False


@test()
def key_that_librados_does_not_read_is_not_in_memory(t):
    ceph, unused = plain(t), base64.b64encode(some_bytes(30))
    pathlib.Path(t.path("unused")).write_bytes(b"[client.other]\nkey = " + unused + b"\n")
    conf = ceph.with_settings(t.path("host.conf"), keyring=f"{ceph.keyring()},{t.path('unused')}")
    with Daemon(t.cell, t.work, variables=SHARING) as daemon:
        for name in "ab":
            make(t, name, MIB)
            daemon.add(node(t, name, name, conf=conf))
        check_equal(client_of(t, "a"), client_of(t, "b"))
        check(is_in_memory(daemon.process.pid, conf.encode()), "the search finds nothing")
        check(not is_in_memory(daemon.process.pid, unused), "QEMU has the key")


@test()
def disk_is_in_the_pool_that_has_the_name_now(t):
    ceph = plain(t)
    make(t)
    with contextlib.ExitStack() as stack:
        old = stack.enter_context(Doomed(t, [level(DOOMED)], "b", pool="old")).name
        new = stack.enter_context(Doomed(t, [level(DOOMED)], "b", pool="new")).name
        daemon = stack.enter_context(Daemon(t.cell, t.work, variables=SHARING))
        daemon.add(node(t))
        for source, target in ((old, t.image("between")), (new, old), (t.image("between"), new)):
            ceph.command("osd pool rename", srcpool=source, destpool=target)
        daemon.add(node(t, "b", "g", old))
        with Client(t.work, daemon.export()) as guest:
            guest.write(0, b"x" * BLOCK)
            guest.flush()
        compare(CONTENT, exported(t, "b", new), "the pool that had the name")
        compare(b"x" * BLOCK + CONTENT[BLOCK:], exported(t, "b", old), "the pool that has the name")
        check_equal(client_of(t, "b", old), client_of(t, "a"))


@test()
def disk_opens_after_the_flag_eio_of_its_pool_was_cleared(t):
    with Doomed(t, [level(DOOMED)], "a", "b") as pool, Daemon(t.cell, t.work, variables=SHARING) as daemon:
        daemon.add(node(t, "a", "a", pool.name, cache={"direct": True}))
        with Client(t.work, daemon.export("a"), "a") as guest:
            pool.set_eio()
            with contextlib.suppress(NbdError):
                guest.read(0, MIB)
                check(False, "the first disk doesn't meet the flag")
        plain(t).set_pool(pool.name, "eio", "false")
        daemon.add(node(t, "b", "g", pool.name))
        with Client(t.work, daemon.export()) as guest:
            compare(CONTENT, guest.read_all(), "the second disk")


# For each way to give a key in a file: the settings, and the environment. {file} is that file's path, and
# {meta} the same path with a metavariable.
KEY_FILES = {
    "keyring": ({"keyring": "{file}"}, {}),
    "a search path": ({"keyring": "/nonexistent,{meta},/nonexistent/too"}, {}),
    "keyfile": ({"keyfile": "{file}"}, {}),
    "CEPH_KEYRING": ({}, {"CEPH_KEYRING": "{file}"}),
    "--keyring in CEPH_ARGS": ({}, {"CEPH_ARGS": "--keyring {file}"}),
    "--keyfile in CEPH_ARGS": ({}, {"CEPH_ARGS": "--keyfile {file}"}),
}


def new_key(t, way):
    """With the old key, the client could not return to a monitor after that monitor's restart."""
    ceph, user, keys = plain(t), t.image("user"), []
    file = pathlib.Path(t.path(f"key.{user}"))
    paths = {"file": file, "meta": t.path("key.$id")}
    settings, variables = ({k: text.format(**paths) for k, text in one.items()} for one in KEY_FILES[way])
    conf = ceph.with_settings(t.path("host.conf"), **settings)
    with Daemon(t.cell, t.work, variables=SHARING | variables) as daemon:
        for names in ("ab", "cd"):
            ceph.command("auth rm", entity=f"client.{user}")
            ceph.add_user(user, "profile rbd")
            keys.append(ceph.key(user))
            file.write_text(keys[-1] if "keyfile" in way else f"[client.{user}]\nkey = {keys[-1]}\n")
            for name in names:
                make(t, name, MIB)
                daemon.add(node(t, name, name, user=user, conf=conf))
        a, b, c, d = (client_of(t, name) for name in "abcd")
        check(a == b != c == d, f"the clients are {a}, {b}, {c} and {d}")
        check(not any(key in daemon.output() for key in keys), "the log has a key")


cases(
    "rbd/sharing",
    [(f"disk gets a new connection after a change of the key [{way}]", new_key, way) for way in KEY_FILES],
)


def failed_open(daemon, options):
    """The message, and the seconds."""
    begun = time.monotonic()
    try:
        daemon.add(options)
    except QmpError as error:
        return str(error), time.monotonic() - begun
    return check(False, "the open succeeds")


@test(alone=True)
def open_without_a_monitor_fails_as_on_a_new_connection_and_the_first_disk_works(t):
    ceph, model = plain(t), Model(MIB, 113)
    conf = ceph.with_settings(t.path("host.conf"), client_mount_timeout=2)
    first, second = (node(t, name, name, conf=conf) for name in "ab")
    make(t, "a", MIB)
    make(t, "b", MIB)
    with Daemon(t.cell, t.work, variables=SHARING) as daemon, Daemon(t.cell, t.work) as unshared:
        daemon.add(first)
        with Client(t.work, daemon.export("a"), "a") as guest:
            model.run(guest, 20)
            ceph.stop_mon()
            try:
                (message, seconds), (wanted, limit) = (failed_open(one, second) for one in (daemon, unshared))
                model.run(guest, 50)
            finally:
                ceph.cont_mon()
            t.note(f"{seconds:.1f} s; on a new connection {limit:.1f} s")
            check_equal(message, wanted)
            check_latency(seconds < limit + 2, f"{seconds:.1f} s instead of {limit:.1f} s")
            daemon.add(second)
            model.check_all(guest)


@test(alone=True)
def exit_does_not_wait_for_the_osd_map_of_a_failed_open(t):
    ceph = plain(t)
    conf = ceph.with_settings(t.path("host.conf"), client_mount_timeout=2)
    make(t, "a", MIB)
    with Daemon(t.cell, t.work, variables=SHARING) as daemon:
        daemon.add(node(t, conf=conf))
        ceph.stop_mon()
        try:
            failed_open(daemon, node(t, "b", "b", conf=conf))
            check("qbr-rbd-lookup" in daemon.threads(), "no thread waits for the map")
            check_equal(daemon.quit(), 0)
        finally:
            ceph.cont_mon()
    check_equal(ceph.rbd_json("status", spec(t))["watchers"], [])
