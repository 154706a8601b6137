# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs check on pools, while QEMU's own driver is the selected one. tests/packages/ has it with
libvirt and the package."""

import contextlib
import json
import os
import shutil
import signal
import struct
import subprocess

from lib.ceph import quick_keys
from lib.cell import BUILD, TOP
from lib.harness import Skip, check, check_equal, check_latency, memory_folder, test, wait_for
from lib.load import Load
from lib.rbd import DATA_POOL, MIB, Served, features, plain, some_bytes
from lib.trap import Trap
from .test_accidents import SETTING
from .test_formats import KINDS
from .test_input import SPOILED, write

TOOLS = os.path.join(TOP, "tools")
JOURNALED = ("layering", "exclusive-lock", "object-map", "fast-diff", "journaling")
# The differences of an image with the default features, and of one without features.
USUAL, BARE = {"read-ahead"}, {"no-lock"}
# The version of an object rises with each change, also with a lock that is taken and released again. A watch
# leaves it as it is.
VERSIONS = """
pool.set_namespace(rados.LIBRADOS_ALL_NSPACES)
versions = {}
for found in list(pool.list_objects()):
    pool.set_namespace(found.nspace)
    pool.stat(found.key)
    versions[f"{found.nspace}/{found.key}"] = pool.get_last_version()
print(json.dumps(versions))
"""
MANY = """
import rbd
for number in range(int(sys.argv[2])):
    rbd.RBD().create(pool, f"disk{number}", 10 << 30)
"""


class Pool:
    """A pool of the test's own."""

    def __init__(self, t, name, ceph=None):
        if t.cell.suite is None:
            raise Skip("check is for the modules of Debian's QEMU")
        t.needs_native_qemu("the tool can't start QEMU's binaries")
        self.t, self.ceph, self.name = t, ceph or plain(t), f"check-{name}"
        self._folder = memory_folder(t, MIB)
        self.ceph.pool(self.name)

    def spec(self, image):
        return f"{self.name}/{image}"

    def rbd(self, *words):
        """In the words, `@/` stands for the pool."""
        return self.ceph.rbd(*(word.replace("@/", f"{self.name}/") for word in words), variables=quick_keys())

    def make(self, image, *options, wanted=None, size="4M", **settings):
        self.rbd("create", "-s", size, *features(wanted), *options, self.spec(image))
        for name, value in settings.items():
            self.rbd("config", "image", "set", self.spec(image), name, value)

    def clone(self, parent, image):
        self.rbd("clone", "--rbd-default-clone-format", "2", self.spec(parent), self.spec(image))

    def id(self, image):
        return self.ceph.rbd_json("info", self.spec(image))["id"]

    def forge(self, image, key, value):
        self.ceph.set_omap(self.name, f"rbd_header.{self.id(image)}", key, value)

    def versions(self):
        return json.loads(self.ceph.in_pool(self.name, VERSIONS))

    def start(self, *words, user="vm", conf=None, **popen):
        """QEMU's programs find their own driver."""
        return self.t.stock.start("python3", *self._words(words, user, conf), cwd=self.t.work, **popen)

    def _trusted(self, conf):
        """A configuration in the build directory is copied to a directory that only root can change. The
        command gives up root's rights if a group may write to the checkout, as with Debian 13's umask."""
        is_in_build = conf.startswith(f"{BUILD}/") and os.path.exists(conf)
        return shutil.copy(conf, self._folder) if is_in_build else conf

    def _words(self, words, user, conf):
        return (
            "-B",
            f"{TOOLS}/main",
            "check",
            "--modules",
            self.t.cell.folder,
            "--id",
            user,
            "--conf",
            self._trusted(conf or self.ceph.conf),
            *(words or [self.name]),
        )

    def text(self, status, *words, user="vm", conf=None):
        done = self.t.stock.run("python3", *self._words(words, user, conf), cwd=self.t.work, timeout=900)
        check(done.status == status and "Traceback" not in done.err, done)
        return done

    def check(self, status, *words, **more):
        return json.loads(self.text(status, "--json", *(words or [self.name]), **more).out)

    def kinds(self, report):
        """Image -> the kinds of its findings."""
        found = {}
        for finding in report["findings"]:
            for subject in finding["subjects"]:
                found.setdefault(next(iter(subject.values())).removeprefix(f"{self.name}/"), set()).add(
                    finding["kind"]
                )
        return found


def texts(report, kind):
    """Subject, without its pool -> the texts of its findings of a kind."""
    found = {}
    for finding in (finding for finding in report["findings"] if finding["kind"] == kind):
        for subject in finding["subjects"]:
            name = next(iter(subject.values())).split("/", 1)[-1]
            found[name] = f"{found.get(name, '')}{finding['text']}\n"
    return found


def check_texts(report, kind, wanted):
    """Exactly the subjects of `wanted` have this kind of finding, each with these words."""
    found = texts(report, kind)
    check(
        found.keys() == wanted.keys() and all(words in found[name] for name, words in wanted.items()),
        f"{found}, expected: {wanted}",
    )


def images_that_open(pool):
    """Creates them. Returns the kinds of findings of each."""
    wanted = {}
    pool.ceph.namespace(pool.name, "space")
    for title, (options, place) in KINDS.items():
        name = "space/" * ("/" in place) + title
        pool.make(name, *options)
        wanted[name] = BARE if "--image-format" in options or "--image-feature" in options else USUAL
    pool.make("parent")
    pool.rbd("snap", "create", "@/parent@s")
    for name in ("clone", "clone with snapshots", "copy on read", "parent cache"):
        pool.clone("parent@s", name)
    for snapshot in "ab":
        pool.rbd("snap", "create", f"@/clone with snapshots@{snapshot}")
    pool.rbd("config", "image", "set", "@/copy on read", "rbd_clone_copy_on_read", "true")
    pool.rbd("config", "image", "set", "@/parent cache", "rbd_parent_cache_enabled", "true")
    pool.make("lock alone", wanted=("exclusive-lock",))
    pool.make("journal", wanted=JOURNALED)
    pool.make("limited", rbd_qos_write_bps_limit="1000000")
    pool.make("unlimited", rbd_qos_iops_limit="0")
    pool.make("uncached", rbd_cache="false")
    pool.make("cached", rbd_cache="true")
    pool.make("tuned", rbd_readahead_disable_after_bytes="0")
    pool.make("one writer")
    pool.rbd("config", "image", "set", "@/one writer", "rbd_default_map_options", "exclusive")
    pool.make("one writer and a user lock", rbd_default_map_options="exclusive")
    pool.make("user lock")
    for name in ("user lock", "one writer and a user lock"):
        pool.rbd("lock", "add", pool.spec(name), "mine")
    with open(pool.t.path("passphrase"), "w", encoding="utf-8") as file:
        file.write("correct horse")
    for name in ("luks1", "luks2"):
        pool.make(name, size="32M")
        pool.rbd("encryption", "format", pool.spec(name), name, pool.t.path("passphrase"))
    pool.make("source")
    pool.rbd("migration", "prepare", "@/source", "@/target")
    for name, mode in (("mirrored", "snapshot"), ("mirrored by journal", "journal")):
        pool.make(name)
        pool.rbd("mirror", "image", "enable", pool.spec(name), mode)
    pool.make("name\n\x1b[2J, with: all=kinds\\")
    more = {
        "parent": (),
        "clone": (),
        "clone with snapshots": ["copyup"],
        "copy on read": (),
        "parent cache": ["parent-cache"],
        "journal": (),
        "limited": (),
        "unlimited": (),
        "cached": ["setting"],
        "tuned": ["setting"],
        "user lock": (),
        "luks1": ["encryption"],
        "luks2": ["encryption"],
        "target": ["migration"],
        "mirrored": ["mirror-snapshots"],
        "mirrored by journal": (),
        "one writer": ["map-options"],
        "one writer and a user lock": ["map-options", "one-writer"],
        "name\n\x1b[2J, with: all=kinds\\": (),
    }
    return (
        wanted
        | {name: USUAL.union(kinds) for name, kinds in more.items()}
        | {"lock alone": USUAL, "uncached": set()}
    )


def images_that_are_read_only(pool):
    """Creates them. Returns words of the reason of each."""
    for name, mode in (("demoted", "snapshot"), ("demoted with journal", "journal")):
        pool.make(name)
        pool.rbd("mirror", "image", "enable", pool.spec(name), mode)
        pool.rbd("mirror", "image", "demote", pool.spec(name))
    pool.make("unknown feature")
    pool.forge("unknown feature", "features", struct.pack("<Q", 0x3D | 1 << 50))
    return {"demoted": "promote", "demoted with journal": "promote", "unknown feature": "0x4000000000000"}


def images_that_are_refused(pool):
    """Creates them. Returns words of the reason of each."""
    with open(pool.t.path("stream"), "wb") as file:
        file.write(bytes(MIB))
    source = json.dumps({"type": "raw", "stream": {"type": "file", "file_path": pool.t.path("stream")}})
    pool.rbd("migration", "prepare", "--import-only", "--source-spec", source, "@/import")
    for name in ("dirty cache", "damaged order", "no header", "lost parent"):
        pool.make(name)
    pool.make("tiny stripes", "--stripe-unit", "4K", "--stripe-count", "16")
    pool.forge("tiny stripes", "stripe_unit", struct.pack("<Q", 32))
    pool.forge("dirty cache", "features", struct.pack("<Q", 0x83D))
    pool.forge("damaged order", "order", b"\xff")
    pool.rbd("snap", "create", "@/lost parent@s")
    pool.clone("lost parent@s", "orphan")
    for name in ("no header", "lost parent"):
        pool.ceph.rados("-p", pool.name, "rm", f"rbd_header.{pool.id(name)}")
    return {
        "import": "rbd migration execute",
        "dirty cache": "rbd persistent-cache flush",
        "tiny stripes": "stripe",
        "damaged order": "",
        "no header": "reading its header",
        "lost parent": "reading its header",
        "orphan": "parent",
    }


@test()
def pool_with_an_image_of_each_kind_is_reported_exactly_and_unchanged_beside_running_vms(t):
    pool = Pool(t, "kinds")
    pool.rbd("mirror", "pool", "enable", pool.name, "image")
    wanted, read_only, refused = (
        images_that_open(pool),
        images_that_are_read_only(pool),
        images_that_are_refused(pool),
    )
    wanted |= {name: {"read-only"} for name in read_only} | {name: {"refused"} for name in refused}
    with contextlib.ExitStack() as vms:
        # The VMs change their data, but not the times in their headers.
        busy = []
        for number, (cell, journal) in enumerate(
            (cell, journal) for cell in (t.stock, t.cell) for journal in (set(), {"journal"})
        ):
            name = t.image(f"vm{number}")
            pool.make(
                name,
                wanted=JOURNALED if journal else None,
                rbd_atime_update_interval="0",
                rbd_mtime_update_interval="0",
            )
            pool.rbd("snap", "create", f"@/{name}@s")
            wanted[name] = USUAL
            busy.append(pool.id(name))
            client = vms.enter_context(
                Served(t, f"vm{number}", pool=pool.name, cell=cell, user="vm", cache={"direct": True})
            )
            client.write(0, b"x" * 4096)
            vms.enter_context(Load(client, 4 * MIB, depth=2, pause=0.05))

        def quiet_objects():
            return {
                name: version
                for name, version in pool.versions().items()
                if "rbd_header." in name or not any(id in name for id in busy)
            }

        before = quiet_objects()
        report = pool.check(2, "--compare", "all", pool.name)
        text = pool.text(2).out
        check_equal(quiet_objects(), before)
        check(
            all(pool.ceph.rbd_json("lock", "ls", pool.spec(t.image(f"vm{number}"))) for number in range(4)),
            "a VM has no lock",
        )
        pool.rbd("lock", "add", "@/parent", "brief")
        pool.rbd(
            "lock",
            "rm",
            "@/parent",
            "brief",
            pool.ceph.rbd_json("lock", "ls", pool.spec("parent"))[0]["locker"],
            "--rbd-blocklist-on-break-lock=false",
        )
        check(quiet_objects() != before, "the versions don't show a lock that was released again")
    found = pool.kinds(report)
    check_equal({name: kinds for name, kinds in found.items() if kinds != wanted.get(name)}, {})
    check_equal(
        (sorted(found), report["images"], report["snapshots"]),
        (sorted(filter(wanted.get, wanted)), len(wanted), 7),
    )
    check_texts(report, "refused", refused)
    check_texts(report, "read-only", read_only)
    check_texts(
        report,
        "setting",
        {
            "cached": "the image's setting rbd_cache=true is not followed",
            "tuned": "rbd_readahead_disable_after_bytes=0",
        },
    )
    check(
        all(f"    {pool.spec(name)}\n" in text for name in refused | read_only) and "\x1b" not in text, text
    )


@test(core=True)
def ready_pool_passes_and_a_refused_image_is_critical(t):
    pool = Pool(t, "core")
    pool.make("good")
    done = pool.text(0)
    check(done.out.startswith("OK: 1 image checked\nclient.vm may blocklist.\n") and "100%" in done.err, done)
    pool.make("bad")
    pool.forge("bad", "features", struct.pack("<Q", 0x83D))
    check_equal(pool.kinds(pool.check(2)), {"good": USUAL, "bad": {"refused"}})


@test()
def settings_of_the_client_and_the_pool_are_reported_once_for_all_images(t):
    pool = Pool(t, "settings")
    for name in "ab":
        pool.make(name)
    pool.rbd("config", "pool", "set", pool.name, "rbd_io_scheduler", "none")
    pool.rbd("config", "pool", "set", pool.name, "rbd_default_order", "20")
    conf = pool.ceph.with_settings(
        t.path("conf"),
        rbd_cache="false",
        rbd_blocklist_on_break_lock="false",
        rados_osd_op_timeout=20,
        rbd_default_format=1,
    )
    report = pool.check(1, conf=conf)
    check_equal(
        pool.kinds(report), dict.fromkeys("ab", USUAL | {"setting", "timeout", "format-1", "pool-defaults"})
    )
    settings = sorted(
        finding["text"].partition(" is not followed")[0]
        for finding in report["findings"]
        if finding["kind"] == "setting"
    )
    check_equal(
        settings,
        [
            "the client's setting rbd_blocklist_on_break_lock=false",
            "the client's setting rbd_cache=false",
            "the pool's setting rbd_io_scheduler=none",
        ],
    )


@test()
def user_that_may_not_blocklist_is_critical_only_where_the_drivers_differ_and_nobody_is_blocklisted(t):
    pool = Pool(t, "users")
    pool.make("bare", wanted=("layering",))
    check("client.nobl may not blocklist." in pool.text(0, user="nobl").out, "the user is not named")
    pool.make("a")
    for user, status in (("nobl", 1), ("vm", 0), ("admin", 0)):
        report = pool.check(status, user=user)
        check_equal(report["users"], [{"user": f"client.{user}", "may_blocklist": not status}])
        check_texts(report, "no-blocklist", {"a": "with either driver"} if status else {})
    report = pool.check(
        2, user="nobl", conf=pool.ceph.with_settings(t.path("conf"), rbd_blocklist_on_break_lock="false")
    )
    check_texts(report, "no-blocklist", {"a": "our driver ignores"})
    # Other tests blocklist clients, whose nonce is not 0.
    blocklisted = pool.ceph.command("osd dump")["blocklist"]
    check(not any(address.endswith("/0") for address in blocklisted), blocklisted)


@test()
def permissions_of_the_user_decide_what_is_read_only_and_what_is_not_checked(t):
    pool = Pool(t, "permissions")
    pool.ceph.namespace(pool.name, "tenant")
    pool.make("a")
    pool.make("tenant/b")
    pool.make("tenant/data elsewhere", "--data-pool", DATA_POOL)
    for user, caps in (
        ("check-reader", "profile rbd-read-only"),
        ("check-tenant", f"profile rbd pool={pool.name} namespace=tenant"),
    ):
        pool.ceph.add_user(user, caps)
        with open(t.path("key ring"), "a", encoding="utf-8") as file:
            file.write(f"[client.{user}]\nkey = {pool.ceph.key(user)}\n")
    report = pool.check(0, "--keyring", t.path("key ring"), f"{pool.name}/", user="check-reader")
    check_equal(pool.kinds(report), {"a": {"read-only"}})
    report = pool.check(
        2, "--keyring", t.path("key ring"), pool.name, pool.spec("tenant"), user="check-tenant"
    )
    check_equal(
        pool.kinds(report),
        {pool.name: {"not-checked"}, "tenant/b": USUAL, "tenant/data elsewhere": {"refused"}},
    )


@test()
def what_cannot_be_checked_is_named_and_never_passes(t):
    pool = Pool(t, "unknown")
    pool.make("a", rbd_atime_update_interval="1")
    pool.rbd("snap", "create", "@/a@s")
    check_texts(
        pool.check(3, "nowhere", pool.spec("nothing"), pool.name),
        "not-checked",
        {"nowhere": "No such file", "nothing": "no such namespace"},
    )
    check_texts(pool.check(3, user="nobody"), "not-checked", {"client.nobody": "can't connect"})
    check_texts(pool.check(3, conf=t.path("missing")), "not-checked", {"client.vm": t.path("missing")})
    check_texts(
        pool.check(3, "--compare", "newest", pool.name),
        "not-checked",
        {"a": "a read would change the header"},
    )
    check(
        "is no module of qemu-block-rs"
        in pool.text(3, "--modules", "/usr/lib/x86_64-linux-gnu/qemu", pool.name).out,
        "QEMU's module was taken",
    )
    with open(t.cell.module("rbd"), "rb") as ours, open(t.path("block-rbd.so"), "wb") as other:
        other.write(ours.read().replace(b"qemu_stamp_", b"qemu_stomp_"))
    check(
        "QEMU doesn't load" in pool.text(3, "--modules", t.work, pool.name).out,
        "the module of another build was taken",
    )
    check("name pools, or give --vms" in pool.text(3, "--json").err, "no pool is needed")


@test(core=True)
def ceph_runs_without_privileges_and_gets_a_key_that_only_root_can_read(t):
    pool = Pool(t, "stranger")
    pool.make("a")
    with Trap(t.stock, pool.ceph, "root") as trap:
        check_texts(pool.check(3, conf=trap.conf), "not-checked", {"a": "the image opens, but librbd"})
        check(trap.users() and 0 not in trap.users(), trap.users())


@test()
def configuration_in_the_working_directory_is_not_read(t):
    pool = Pool(t, "directory")
    pool.make("a")
    with Trap(t.stock, pool.ceph, "nobody") as trap:
        done = t.stock.run(
            "python3",
            "-B",
            f"{TOOLS}/main",
            "check",
            "--modules",
            t.cell.folder,
            "--id",
            "vm",
            "--timeout",
            "2",
            pool.name,
            cwd=trap.folder,
        )
        check_equal(trap.users(), set())
    check(done.status == 3 and "give --conf" in " ".join(done.out.split()), done)


@test()
def configuration_of_another_user_loads_no_library_and_gets_only_the_keys_of_that_user(t):
    pool = Pool(t, "foreign")
    pool.make("a")
    with Trap(t.stock, pool.ceph, "nobody") as trap:
        for words in ([], ["--keyring", pool.ceph.keyring()]):
            check_texts(
                pool.check(3, "--timeout", "2", *words, pool.name, conf=trap.conf),
                "not-checked",
                {"client.vm": "the user nobody can change"},
            )
        trap.add_key(pool.ceph.key("vm"))
        check_texts(pool.check(3, conf=trap.conf), "not-checked", {"a": "the image opens, but librbd"})
        check_equal(trap.users(), set())


@test()
def key_comes_from_a_keyfile_or_from_the_keyring_of_the_clusters_name(t):
    pool = Pool(t, "keys")
    pool.make("a")
    for name, text in (
        ("key", pool.ceph.key("vm")),
        ("backup.client.vm", f"[client.other]\nkey = AAAA\n[client.vm]\n\tkey = {pool.ceph.key('vm')}"),
    ):
        with open(os.open(t.path(name), os.O_WRONLY | os.O_CREAT, 0o600), "w", encoding="utf-8") as file:
            file.write(f"{text}\n")
        os.chown(t.path(name), int(os.environ.get("SUDO_UID", 0)), -1)
    for settings in (
        {"keyring": "/nowhere", "keyfile": t.path("key")},
        {"keyring": f"/nowhere, {t.work}/$cluster.$name"},
    ):
        check_equal(
            pool.check(0, conf=pool.ceph.with_settings(t.path("backup.conf"), **settings))["images"], 1
        )


@test()
def files_that_ceph_cannot_parse_are_named(t):
    pool = Pool(t, "spoiled")
    with open(pool.ceph.conf, "rb") as file:
        text = file.read()
    keys = f"[client.vm]\nkey = {pool.ceph.key('vm')}\n".encode()
    for spoil in SPOILED.values():
        report = pool.check(2, conf=write(t, "spoiled.conf", spoil(text)))
        check_texts(report, "configuration", {"client.vm": "spoiled.conf: Ceph can't parse it"})
        report = pool.check(3, "--keyring", write(t, "ring", spoil(keys)), pool.name)
        check_texts(report, "not-checked", {"client.vm": "ring: Ceph can't parse it"})


@test()
def default_configuration_that_qemus_user_may_not_read_is_found(t):
    pool = Pool(t, "closed")
    os.chmod(pool._folder, 0o755)
    conf = shutil.copy(pool.ceph.conf, pool._folder)
    write(t, "passwd", b"root:x:0:0::/root:/bin/sh\nlibvirt-qemu:x:64055:64055::/:/bin/false\n")
    host = t.stock.behind(
        "unshare", "--mount", "sh", "-ec", 'mount --bind passwd /etc/passwd; exec "$@"', "-"
    )
    words = "-B", f"{TOOLS}/main", "check", "--modules", t.cell.folder, "--id", "vm", "--json", pool.name
    for mode, wanted in ((0o644, {}), (0o600, {os.uname().nodename: f"libvirt-qemu, who can't read {conf}"})):
        os.chmod(conf, mode)
        done = host.run("python3", *words, cwd=t.work, variables={"CEPH_CONF": conf})
        check(done.status == len(wanted), done)
        check_texts(json.loads(done.out), "configuration", wanted)


@test()
def map_options_count_in_any_spelling_and_a_mistyped_one_is_reported(t):
    pool = Pool(t, "words")
    for name, words in (("capital", "Exclusive"), ("space", "exclusive abort_on_full"), ("typo", "exlusive")):
        pool.make(name, rbd_default_map_options=words)
    report = pool.check(1)
    check_texts(report, "map-options", {"capital": "count for VMs", "space": "count for VMs"})
    check_texts(report, "setting", {"typo": "has 'exlusive'"})


@test(alone=True)
def pool_that_does_not_answer_ends_the_check_after_three_timeouts(t):
    ceph = t.clusters.fragile(["check-away"])
    pool = Pool(t, "outage", ceph)
    for name in "abcde":
        pool.make(name, "--data-pool", "check-away", wanted=("layering",))
    ceph.set_pool("check-away", "min_size", 2)
    try:
        wait_for(
            lambda: t.cell.run("qemu-img", "info", ceph.url(pool.spec("a"), rados_osd_op_timeout=1)).status,
            30,
            "the outage",
        )
        report = pool.check(3, "--timeout", "2", pool.name)
    finally:
        ceph.set_pool("check-away", "min_size", 1)
    check_texts(
        report, "not-checked", dict.fromkeys("abc", "timed out") | dict.fromkeys("de", "3 consecutive images")
    )
    check_texts(report, "refused", {})


@test()
def comparison_reads_the_newest_snapshot_or_all_and_finds_one_wrong_byte(t):
    pool, data = Pool(t, "compare"), bytearray(some_bytes(2 * MIB) + bytes(6 * MIB) + some_bytes(MIB))
    for name in "ab":
        pool.ceph.load(pool.spec(name), bytes(data), "--object-size", "1M")
        pool.rbd("snap", "create", f"@/{name}@old")
        data[5 * MIB] = 1
    pool.rbd("resize", "--no-progress", "-s", "10M", "@/a")
    pool.rbd("snap", "create", "@/a@new")
    check_equal(
        [pool.check(0, "--compare", which, pool.name)["snapshots"] for which in ("newest", "all")], [2, 3]
    )
    # No snapshot is known that the drivers read differently, so each driver gets another one.
    script = f"""
from qemu_block_rs.check.disks import Client, Disk
from qemu_block_rs.check.drivers import Driver, compare, our_module, qemus_module
ours, qemus = Driver(our_module({t.cell.folder!r}), 30), Driver(qemus_module(), 30)
disk = Disk(Client("vm", {pool.ceph.conf!r}), {pool.name!r}, "", "a", "old", False)
for other in (disk._replace(image="b"), disk._replace(snapshot="new")):
    print(compare(ours.export(disk), qemus.export(other)))
ours.close(), qemus.close()
"""
    done = t.stock.run("python3", "-B", "-c", script, cwd=TOOLS)
    check(
        done.out
        == (
            f"Content mismatch at offset {5 * MIB}!\nthe size is {9 * MIB} bytes with qemu-block-rs, and "
            f"{10 * MIB} with QEMU's driver\n"
        ),
        done,
    )


@test()
def comparison_of_an_image_with_a_qos_limit_ends_after_the_timeout(t):
    pool = Pool(t, "limited")
    for name in "ab":
        pool.ceph.load(pool.spec(name), b"x" * (16 * MIB))
        pool.rbd("snap", "create", f"@/{name}@s")
    # The comparison would take five minutes.
    pool.rbd("config", "image", "set", "@/a", "rbd_qos_bps_limit", "50000")
    done = pool.text(3, "--json", "--compare", "all", "--timeout", "5", pool.name)
    check_texts(json.loads(done.out), "not-checked", {"a": "has a QoS limit"})
    check_equal(json.loads(done.out)["snapshots"], 1)
    t.note(f"{done.seconds:.0f} s")
    check_latency(done.seconds < 35, done)


@test()
def interrupted_check_leaves_no_watch(t):
    pool = Pool(t, "interrupted")
    pool.ceph.load(pool.spec("a"), b"x" * (64 * MIB))
    pool.rbd("snap", "create", "@/a@s")
    # The comparison would take a minute.
    pool.rbd("config", "image", "set", "@/a", "rbd_qos_read_bps_limit", "1000000")
    tool = pool.start("--compare", "all", pool.name, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def watchers():
        return pool.ceph.rbd_json("status", pool.spec("a"))["watchers"]

    wait_for(lambda: len(watchers()) == 2 or tool.poll() is not None, 60, "the comparison", 0.2)
    tool.send_signal(signal.SIGINT)
    check_equal((tool.wait(30), watchers()), (128 + signal.SIGINT, []))


@test(alone=True)
def thousand_images_take_five_minutes_at_most(t):
    pool = Pool(t, "many")
    pool.ceph.in_pool(pool.name, MANY, 1000)
    done = pool.text(0)
    t.note(f"1,000 images take {done.seconds:.0f} s")
    check(done.out.startswith("OK: 1000 images checked") and "and 990 more" in done.out, done)
    check_latency(done.seconds <= 300, done)


@test()
def image_that_two_vms_have_open_is_named_unless_it_is_shared_on_purpose(t):
    pool = Pool(t, "writers")
    with contextlib.ExitStack() as vms:
        for name, count, settings in (("one", 1, {}), ("two", 2, {}), ("rw", 2, {SETTING: "rw"})):
            pool.make(t.image(name), **settings)
            for _ in range(count):
                vms.enter_context(Served(t, name, pool=pool.name, cell=t.stock))
        found = pool.kinds(pool.check(1))
    check_equal([name for name, kinds in found.items() if "second-writer" in kinds], [t.image("two")])
