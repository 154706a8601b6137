# SPDX-License-Identifier: GPL-2.0-or-later
"""Ceph's files, secrets and settings as users write them: each works, or a message names the cause."""

import base64
import json
import os
import pathlib
import shutil

from lib.cell import host_suite
from lib.ceph import quick_keys
from lib.harness import Skip, cases, check, test
from lib.limits import without_dac_override
from lib.qmp import Daemon, QmpError
from lib.rbd import MIB, image_json, io, make, node, plain, spec, url

from .test_options import base, secret, server

SPOILED = {
    "no last newline": lambda text: text.rstrip(),
    "a byte order mark": lambda text: b"\xef\xbb\xbf" + text,
    "a comment in Latin-1": lambda text: b"# caf\xe9\n" + text,
}


def write(t, name, data, mode=0o644):
    path = pathlib.Path(t.path(name))
    path.write_bytes(data)
    path.chmod(mode)
    return str(path)


def skip_if_librados_aborts(t, spoil):
    if spoil is SPOILED["a byte order mark"] and (t.cell.suite or host_suite()) == "bookworm":
        raise Skip("the parser of Debian 12's librados aborts at a byte order mark, in any program")


def as_libvirt(t, **more):
    """Arguments of qemu-img that need no file of Ceph."""
    options = base(t, **{"server": [server(t)], "user": "vm", "key-secret": "s", **more})
    return "info", *secret(t), image_json(options)


def default_configuration_that_ceph_cannot_parse_is_refused(t, spoil):
    skip_if_librados_aborts(t, spoil)
    make(t)
    text = b"[client]\nms_client_mode = secure\nrbd_default_map_options = exclusive\n"
    os.mkdir(t.path(".ceph"))
    for name, variables in (("named", {"CEPH_CONF": t.path("named")}), (".ceph/ceph.conf", {"HOME": t.work})):
        write(t, name, text)
        t.img(*as_libvirt(t), variables=variables)
        path = write(t, name, spoil(text))
        t.fails("qemu-img", *as_libvirt(t), variables=variables, names=[f"'{path}'", "can't parse"])


def keyring_that_ceph_cannot_parse_is_named(t, spoil):
    skip_if_librados_aborts(t, spoil)
    make(t)
    text = f"[client.vm]\nkey = {plain(t).key('vm')}\n".encode()
    name = url(t, id="vm", keyring=write(t, "ring", text))
    t.img("info", name)
    t.fails("qemu-img", "info", name, names=[f"keyring '{write(t, 'ring', spoil(text))}'", "can't parse"])


cases(
    "rbd/input",
    [
        (f"{what} with {form} is refused by its name", function, spoil)
        for what, function in (
            ("default configuration", default_configuration_that_ceph_cannot_parse_is_refused),
            ("keyring", keyring_that_ceph_cannot_parse_is_named),
        )
        for form, spoil in SPOILED.items()
    ],
    core=True,
)


@test(core=True)
def image_with_data_works_on_an_encrypted_connection(t):
    """The object ends at an odd length, and so does the reply to a read."""
    plain(t).load(spec(t), b"\7" * 1001 + bytes(23))
    prefix = plain(t).rbd_json("info", spec(t))["block_name_prefix"]
    plain(t).rados("-p", "rbd", "truncate", f"{prefix}.{0:016x}", "1001")
    name = url(t, ms_client_mode="secure")
    io(t, name, "read -P 7 -l 1001 0 1024", "write -P 8 512 512", "flush", "read -P 8 512 512")


@test(core=True)
def files_that_may_not_be_read_are_named(t):
    make(t)
    cell, path = without_dac_override(t.cell), write(t, "closed", b"[client]\n", 0)
    done = cell.run("qemu-img", *as_libvirt(t), cwd=t.work, variables={"CEPH_CONF": path})
    check(done.status == 0 and done.err.count(f"'{path}': Permission denied") == 1, done)
    done = cell.run("qemu-img", *as_libvirt(t, conf=path), cwd=t.work)
    check(done.status == 1 and f"'{path}': Permission denied" in done.err, done)
    settings = {"keyring": path, "client_mount_timeout": "2"}
    options = base(
        t, server=[server(t)], user="vm", **{"=keyvalue-pairs": json.dumps(sum(settings.items(), ()))}
    )
    done = cell.run("qemu-img", "info", image_json(options), cwd=t.work)
    check(done.status == 1 and f"keyring '{path}' can't be read: Permission denied" in done.err, done)


@test(core=True)
def secret_that_holds_no_key_is_named(t):
    key, name = plain(t).key("vm"), as_libvirt(t)[-1]
    done = t.fails(
        "qemu-img", "info", "--object", f"secret,id=s,data={key}", name, names=["'s'", "base64 text"]
    )
    check(key not in done.err and base64.b64encode(key.encode()).decode() not in done.err, done)
    t.fails("qemu-img", "info", "--object", "secret,id=s,data=wool", name, names=["secret 's' holds no key"])


@test()
def passphrase_file_with_a_last_newline_is_explained(t):
    make(t, "a", 32 * MIB)
    plain(t).rbd(
        "encryption", "format", spec(t), "luks1", write(t, "words", b"horse"), variables=quick_keys()
    )
    name = image_json(base(t, conf=plain(t).conf, encrypt={"format": "luks", "key-secret": "k"}))
    words = "info", "--object", "secret,id=k,file=words", name
    t.img(*words)
    write(t, "words", b"horse\n")
    t.fails("qemu-img", *words, names=["secret 'k'", "newline"])


@test(core=True)
def monitor_whose_name_is_gone_is_left_out(t):
    """No name server is asked for a name with an empty label."""
    make(t)
    servers = [{**server(t), "host": host} for host in ("gone..invalid", server(t)["host"], "localhost")]
    done = t.img(*as_libvirt(t, server=servers), quiet=False)
    check(done.err.count("monitor 'gone..invalid' is left out") == 1, done)
    t.fails("qemu-img", *as_libvirt(t, server=servers[:1]), names=["a name in 'gone..invalid:"])


@test(core=True)
def path_of_the_configuration_may_have_an_at_sign(t):
    make(t)
    t.img("info", f"rbd:{spec(t)}:id=vm:conf={shutil.copy(plain(t).conf, t.path('a@example.test'))}")


def keeps_a_second_writer_out(t, words):
    make(t)
    conf = plain(t).with_settings(t.path("ceph.conf"), rbd_default_map_options=words)
    with Daemon(t.cell, t.work) as first, Daemon(t.cell, t.work) as second:
        for daemon in (first, second):
            daemon.add(node(t, conf=conf))
        first.export("r")
        try:
            second.export("r")
        except QmpError as error:
            check("locked by" in str(error) or "in use" in str(error), error)
        else:
            check(False, "a second writer has started")


cases(
    "rbd/input",
    [
        (f"map options {title} keep a second writer out", keeps_a_second_writer_out, words)
        for title, words in (
            ("with a capital and a space", "Exclusive abort_on_full"),
            ("of more than 512 bytes", f"crush_location={'|'.join(['rack:one'] * 80)},exclusive"),
        )
    ],
)
