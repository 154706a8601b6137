# SPDX-License-Identifier: GPL-2.0-or-later
"""Images with a journal, beside librbd and Ceph's tools. test_mirror.py has those with an rbd-mirror."""

import json

from lib.cell import Tree
from lib.harness import LONG_PAUSE, cases, check, check_equal, test, wait_for
from lib.model import Load, Model, compare
from lib.nbd import READ, WRITE, Client, NbdError
from lib.qmp import Daemon
from lib.rbd import (
    DATA_POOL,
    MIB,
    POOL,
    SPACE,
    Served,
    c_cell,
    create,
    exported,
    info,
    io,
    listing,
    make,
    node,
    plain,
    some_bytes,
    spec,
    url,
)
from lib.rbd_lock import DEFAULT
from lib.rbd_operator import PASSPHRASE, WITH_KEY, Guest, Tool, librbd

JOURNALED = (*DEFAULT, "journaling")
SMALL = ("--journal-object-size", "64K")


def status(t, pool=POOL):
    return plain(t).rbd_json("journal", "status", "--image", spec(t, pool=pool))


def entries(t, pool=POOL):
    """The events that nobody has applied, as `rbd journal inspect` reads them."""
    text = plain(t).rbd("journal", "inspect", "--verbose", "--image", spec(t, pool=pool))
    check(" 0 errors" in text, text[-500:])
    return [line.split('"')[3] for line in text.splitlines() if '"event_type"' in line]


def data_objects(t, where=POOL, pool=POOL):
    image = info(t, pool=pool)["id"]
    return sorted(
        (
            name
            for name in listing(where, plain(t))
            if name.startswith("journal_data.") and f".{image}." in name
        ),
        key=lambda name: int(name.rsplit(".", 1)[1]),
    )


def die_after(t, work, cell=None, **options):
    """A client that commits nothing does `work` and is killed."""
    conf = plain(t).with_settings(t.path("lazy.conf"), rbd_journal_commit_age=1000)
    served = Served(t, cell=cell, conf=conf, **options)
    with served.daemon, served.client as client:
        work(client)
        client.flush()
        served.daemon.kill()
    with librbd(t) as other:
        other("break_lock", t.image("a"))


def written_and_trimmed(t, options, pool, where):
    make(t, "a", 8 * MIB, *SMALL, *options, wanted=JOURNALED, pool=pool)
    model = Model(8 * MIB, 1)
    conf = plain(t).with_settings(t.path("clients.conf"), rbd_journal_commit_age=0.1)
    with Served(t, pool=pool, conf=conf) as client:
        model.run(client, 300)
        client.flush()
        wait_for(
            lambda: status(t, pool)["active_set"] - status(t, pool)["minimum_set"] <= 1,
            30,
            "the trimming",
            LONG_PAUSE,
        )
    check(status(t, pool)["active_set"] > 10 and 0 < len(data_objects(t, where, pool)) <= 8, status(t, pool))
    check_equal(entries(t, pool), [])
    compare(bytes(model.data), exported(t, pool=pool), "what librbd reads")
    io(t, url(t, pool=pool), "write 0 4k", cell=c_cell(t))


cases(
    "rbd/journal",
    [("a journal is written, committed and trimmed", written_and_trimmed, (), POOL, POOL)],
    core=True,
)
cases(
    "rbd/journal",
    [
        (f"a journal {what} is written, committed and trimmed", written_and_trimmed, options, pool, where)
        for what, options, pool, where in (
            ("with one object in a set", ("--journal-splay-width", "1"), POOL, POOL),
            (
                "of a striped image",
                ("--stripe-unit", "4K", "--stripe-count", "3", "--object-size", "64K"),
                POOL,
                POOL,
            ),
            ("in a namespace", (), f"{POOL}/{SPACE}", f"{POOL}/{SPACE}"),
            ("in another pool", ("--journal-pool", DATA_POOL), f"{POOL}/{SPACE}", DATA_POOL),
        )
    ],
)


def replays(t, writer_is_ours):
    """The data objects are removed, so only the replay can bring the bytes back."""
    make(t, "a", 4 * MIB, *SMALL, wanted=("layering", "exclusive-lock", "journaling"))
    model = Model(4 * MIB, 2, trims=False)
    cells = (t.cell, c_cell(t)) if writer_is_ours else (c_cell(t), t.cell)
    die_after(t, lambda client: model.run(client, 200), cells[0])
    check({"AioWrite", "AioDiscard"} <= set(entries(t)), entries(t))
    plain(t).rados("-p", POOL, "rm", info(t)["block_name_prefix"] + ".0000000000000000")
    with Served(t, cell=cells[1]) as client:
        model.check_all(client)
    check_equal(set(entries(t)) - {"AioFlush"}, set())


cases(
    "rbd/journal",
    [("librbd replays our journal", replays, True), ("we replay the journal of librbd", replays, False)],
    core=True,
)


@test(core=True)
def journal_is_switched_on_and_off_beside_a_busy_guest(t):
    make(t, "a", 4 * MIB)
    model = Model(4 * MIB, 3)
    with Served(t) as client:
        with Load(model, client) as load:
            for _ in range(2):
                Tool(t, "feature", "enable", spec(t), "journaling", *SMALL).succeed()
                wait_for(lambda: status(t)["active_set"] > 1, 30, "entries in the new journal")
                Tool(t, "feature", "disable", spec(t), "journaling").succeed()
                check_equal(data_objects(t), [])
        t.note(f"the slowest request took {load.slowest:.2f} s")
    compare(bytes(model.data), exported(t), "what librbd reads")


@test()
def journal_that_is_switched_on_under_an_encrypted_node_gets_no_plain_text(t):
    make(t, "a", 24 * MIB)
    with librbd(t) as other:
        other("encrypt", t.image("a"), PASSPHRASE)
    secret = b"nobody may read this" * 1000

    def work(client):
        client.write(0, bytes(4096))
        client.flush()
        Tool(t, "feature", "enable", spec(t), "journaling").succeed()
        client.write(4000, secret)

    die_after(t, work, **WITH_KEY)
    check("AioWrite" in entries(t), entries(t))
    check(
        not any(secret[:20] in plain(t).object_bytes(POOL, name) for name in data_objects(t)),
        "plain text in the journal",
    )
    io(t, url(t), "read 0 512", cell=c_cell(t))
    plain(t).rbd("feature", "disable", spec(t), "journaling")
    with Served(t, **WITH_KEY) as client:
        compare(secret, client.read(4000, len(secret)), "after the replay by librbd")


def two_writers(t, is_other_ours):
    make(t, "a", 4 * MIB, *SMALL, wanted=JOURNALED)
    with Served(t) as one, Served(t, cell=None if is_other_ours else c_cell(t)) as two:
        with Guest(one, 0, bytes(MIB)) as first, Guest(two, MIB, bytes(MIB)) as second:
            for _ in range(4):
                first.go_on()
                second.go_on()
        check_equal(first.errors | second.errors, set())
    compare(first.content() + second.content(), exported(t)[: 2 * MIB], "what librbd reads")


cases(
    "rbd/journal",
    [
        ("two of our nodes take turns with a journal", two_writers, True),
        ("our node and librbd take turns with a journal", two_writers, False),
    ],
)


@test()
def damaged_entry_is_not_applied_and_the_commands_of_the_message_help(t):
    make(t, "a", 4 * MIB, wanted=JOURNALED)
    old, new = some_bytes(4096, 1), some_bytes(4096, 2)
    die_after(t, lambda client: (client.write(0, old), client.write(0, new)))
    name = data_objects(t)[1]
    damaged = bytearray(plain(t).object_bytes(POOL, name))
    damaged[1000] ^= 1
    plain(t).rados("-p", POOL, "put", name, "-", stdin=bytes(damaged))
    with Served(t) as client:
        compare(new, client.read(0, 4096), "a read beside a damaged journal")
        try:
            client.write(8192, old)
        except NbdError:
            said = client.daemon.output()
            check(said.count("checksum is wrong") == 1 and name in said and "rbd journal reset" in said, said)
        else:
            check(False, "it was written")
        plain(t).rbd("journal", "reset", "--image", spec(t))

        def is_written():
            try:
                client.write(8192, old)
            except NbdError:
                return False
            return True

        wait_for(is_written, 30, "a write after the reset")
    compare(new + bytes(4096) + old, exported(t)[:12288], "what librbd reads")


@test()
def new_image_gets_the_journal_that_is_configured(t):
    conf = plain(t).with_settings(
        t.path("clients.conf"),
        rbd_default_features=125,
        rbd_journal_order=16,
        rbd_journal_splay_width=3,
        rbd_journal_pool=DATA_POOL,
    )
    t.img("create", "-q", "-f", "raw", f"rbd:{spec(t)}:conf={conf}", "4M")
    found = plain(t).rbd_json("journal", "info", "--image", spec(t))
    check_equal([found[key] for key in ("order", "splay_width", "object_pool")], [16, 3, DATA_POOL])
    for cell in (c_cell(t), t.cell):
        io(t, url(t), "write 0 256k", cell=cell)
    plain(t).rbd("remove", "--no-progress", spec(t))


@test()
def new_image_with_a_journal_is_mirrored_if_its_pool_says_so(t):
    pool = t.image("pool")
    plain(t).pool(pool)
    plain(t).rbd("mirror", "pool", "enable", pool, "pool")
    conf = plain(t).with_settings(t.path("clients.conf"), rbd_default_features=125)
    with Daemon(t.cell, t.work) as daemon:
        check_equal(create(daemon, {"pool": pool, "image": t.image("a"), "conf": conf}, MIB), None)
    found = info(t, pool=pool)["mirroring"]
    check(
        (found["state"], found["mode"], found["primary"], len(found["global_id"]))
        == ("enabled", "journal", True, 36),
        json.dumps(found),
    )


@test()
def demoted_image_is_read_only_until_it_is_promoted(t):
    pool = t.image("pool")
    plain(t).pool(pool)
    plain(t).rbd("mirror", "pool", "enable", pool, "image")
    make(t, "a", 4 * MIB, pool=pool, wanted=JOURNALED)
    image = spec(t, pool=pool)
    plain(t).rbd("mirror", "image", "enable", image, "journal")
    with Served(t, pool=pool, cache={"direct": True}) as client, Guest(client, 0, bytes(MIB)) as guest:
        Tool(t, "mirror", "image", "demote", image).succeed()
        guest.go_on()
        check(guest.errors and "promote" in client.daemon.output(), client.daemon.output())
        wait_for(
            lambda: not plain(t).rbd_json("lock", "ls", image), 10, "the release of the lock", LONG_PAUSE
        )
        with Daemon(t.cell, t.work) as daemon:
            daemon.add(node(t, pool=pool, **{"auto-read-only": True}))
            check(
                all(entry["ro"] for entry in daemon.command("query-named-block-nodes")),
                "the node is writable",
            )
            # As with QEMU's driver, a reopen doesn't ask the cluster.
            daemon.raw("blockdev-reopen", {"options": [node(t, pool=pool, **{"read-only": False})]})
            with Client(t.work, daemon.export("r"), "r") as second:
                second.read(0, 512)
                second.submit(WRITE, 0, data=bytes(512))
                check(second.receive()[1], "the demoted image was written")
        Tool(t, "mirror", "image", "promote", image).succeed()
        wait_for(
            lambda: guest.errors.clear() or guest.go_on() or not guest.errors,
            30,
            "writes after the promotion",
        )
    compare(guest.content(), exported(t, pool=pool)[:MIB], "what librbd reads")


@test()
def snapshot_is_deleted_while_a_reader_in_the_same_process_replays(t):
    """The reader needs the main loop to end its replay, which the latency stretches to seconds."""
    make(t, "a", 8 * MIB, wanted=JOURNALED)
    plain(t).rbd("snap", "create", "--no-progress", f"{spec(t)}@s")
    latency = Tree.get(t.stock.suite).library("latency")
    cell = t.cell.behind("env", f"LD_PRELOAD={latency}", "LATENCY_US=100000")
    with Served(t, cell=cell, writable=False) as reader:
        reader.daemon.add({**node(t), "node-name": "w"})
        reader.submit(READ, 0, 4096)
        wait_for(lambda: plain(t).rbd_json("lock", "ls", spec(t)), 60, "the reader's lock")
        reader.daemon.raw("blockdev-snapshot-delete-internal-sync", {"device": "w", "name": "s"})
        check_equal(reader.receive()[1], 0)
    check_equal(plain(t).rbd_json("snap", "ls", spec(t)), [])
