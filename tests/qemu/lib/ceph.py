# SPDX-License-Identifier: GPL-2.0-or-later
"""The private Ceph clusters that the tests use: pools and daemons through scripts/servers/ceph.sh, images
with Ceph's own tools."""

import functools
import glob
import json
import os
import re
import subprocess

from . import forkserver
from .cell import BUILD, TOP, Tree
from .harness import Environment, check_server
from .qmp import connect_unix

SCRIPT = os.path.join(TOP, "scripts", "servers", "ceph.sh")
# Seconds.
TIMEOUT = 180
# The last two have erasure coding, and need three OSDs with BlueStore. "optimized" also needs Ceph 20.
POOL_KINDS = ("replicated", "erasure", "optimized")
# In the environment of Ceph's tools: one messenger thread, and a heap that keeps its pages.
LEAN_TOOL = {
    "CEPH_ARGS": "--ms-async-op-threads=1",
    "GLIBC_TUNABLES": f"glibc.malloc.mmap_threshold={32 << 20}:glibc.malloc.trim_threshold={256 << 20}",
}
# For the Python of the tree, which has the library.
PYTHON = """
import json, os, rados, sys
cluster = rados.Rados(conffile=os.environ["CEPH_CONF"])
cluster.connect()
"""
IN_POOL = """
pool = cluster.open_ioctx(sys.argv[1])
"""
COMMAND = """
code, out, error = (cluster.osd_command(int(sys.argv[2]), sys.argv[1], b"") if sys.argv[2:]
                    else cluster.mon_command(sys.argv[1], b""))
cluster.shutdown()
if code:
    raise OSError(-code, error)
print(out.decode())
"""
ACTING = """
asked = ({"prefix": "osd map", "format": "json", "pool": sys.argv[1], "object": o} for o in sys.argv[2:])
print([json.loads(cluster.mon_command(json.dumps(command), b"")[1])["acting"] for command in asked])
cluster.shutdown()
"""
SIZES = (
    IN_POOL
    + """
print(json.dumps({o.key: pool.stat(o.key)[0] for o in pool.list_objects() if o.key.startswith(sys.argv[2])}))
cluster.shutdown()
"""
)
OMAP = (
    IN_POOL
    + """
with rados.ReadOpCtx() as op:
    found, _ = pool.get_omap_vals_by_keys(op, (sys.argv[3],))
    pool.operate_read_op(op, sys.argv[2])
    print(dict(found)[sys.argv[3]].hex())
cluster.shutdown()
"""
)
SET_OMAP = (
    IN_POOL
    + """
with rados.WriteOpCtx() as op:
    pool.set_omap(op, tuple(sys.argv[3::2]), tuple(map(bytes.fromhex, sys.argv[4::2])))
    pool.operate_write_op(op, sys.argv[2])
cluster.shutdown()
"""
)


def run(argv, *words, stdin=None, timeout=TIMEOUT, fault=RuntimeError, **more):
    """What a program prints, as bytes; `words` are what its error is told with."""
    source = {"stdin": subprocess.DEVNULL} if stdin is None else {"input": stdin}
    done = subprocess.run(
        argv,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        timeout=timeout,
        check=False,
        start_new_session=True,
        **source,
        **more,
    )
    check_server(done, *words, fault=fault)
    return done.stdout


@functools.cache
def quick_keys():
    """What a program gets in its environment that makes LUKS keys, so that they cost nothing, now and when
    they are used."""
    return {
        "LD_LIBRARY_PATH": run([os.path.join(TOP, "scripts", "test", "quick-keys.sh")], "quick-keys.sh")
        .decode()
        .strip()
    }


class Ceph:
    """One instance of ceph.sh. Failure tests want osds=3 and store="bluestore"; quotas want mgr=True.
    `address`: where the daemons listen instead of 127.0.0.1."""

    def __init__(self, name, suite, osds=1, store="memstore", mgr=False, address=""):
        self.name, self.suite, self.osds, self.store, self.mgr = name, suite, osds, store, mgr
        self._env = {**os.environ, "QBR_CEPH": name, "QBR_CEPH_SUITE": suite, "QBR_CEPH_ADDRESS": address}

    def _call(self, *args, timeout=TIMEOUT):
        """What the script prints, as bytes. It starts and stops daemons and creates pools, so no driver makes
        it fail."""
        return run(
            [SCRIPT, *map(str, args)], "ceph.sh", *args, env=self._env, timeout=timeout, fault=Environment
        )

    def _tool(self, program, *args, stdin=None, variables=None):
        """What a program of the tree prints, as bytes. ceph.sh would cost as much again as most of them."""
        variables, argv = self.env | (variables or {}), [program, *map(str, args)]
        if program not in forkserver.PROGRAMS:
            return run(Tree.get(self.suite).argv(BUILD, variables, argv), *argv, stdin=stdin)
        done = forkserver.run(self.suite, variables | LEAN_TOOL, argv, stdin or b"", TIMEOUT)
        check_server(done, *argv)
        return done.stdout

    def start_tool(self, cwd, argv, files):
        """Start one of forkserver.PROGRAMS as a client, with quick_keys(). Returns its forkserver.Process."""
        return forkserver.Process(self.suite, cwd, self.env | quick_keys() | LEAN_TOOL, argv, files)

    def start(self):
        self._call(
            "start", "--osds", self.osds, "--store", self.store, *(["--mgr"] if self.mgr else []), timeout=900
        )
        lines = self._call("env").decode().splitlines()
        # What a program needs in its environment to be a client.
        self.env = dict(line.removeprefix("export ").split("=", 1) for line in lines)
        self.conf = self.env["CEPH_CONF"]
        self.monitors = self._mon_hosts()

    def _setting(self, name):
        """A setting of the configuration file."""
        with open(self.conf, encoding="utf-8") as file:
            return next(line.split("=", 1)[1].strip() for line in file if line.split("=")[0].strip() == name)

    def _mon_hosts(self):
        """(host, port) of the monitor, for version 2 of the protocol and for version 1."""
        return [
            tuple(address.rsplit(":", 1))
            for address in re.findall(r"v[12]:([0-9.]+:[0-9]+)", self._setting("mon host"))
        ]

    def keyring(self):
        return f"{os.path.dirname(self.env['CEPH_CONF'])}/keyring"

    def key(self, user):
        """The key of a user, in base64."""
        return self.command("auth get-key", entity=f"client.{user}")["key"]

    def with_settings(self, path, **settings):
        """Write a configuration file in which clients have these settings, too; its path."""
        names = {name.replace("_", " "): value for name, value in settings.items()}
        with open(self.conf, encoding="utf-8") as file:
            text = "".join(line for line in file if line.split("=")[0].strip() not in names)
        lines = "".join(f"{name} = {value}\n" for name, value in names.items())
        with open(path, "w", encoding="utf-8") as file:
            file.write(text.replace("[client]\n", "[client]\n" + lines, 1))
        return path

    def stop(self):
        self._call("stop")

    def destroy(self):
        self._call("destroy")

    def pool(self, name, kind="replicated", size=None):
        """`kind` is one of POOL_KINDS."""
        self._call("pool", name, *[f"--{kind}"] * (kind != "replicated"), *(["--size", size] if size else []))

    def namespace(self, pool, name):
        self._call("namespace", pool, name)

    def cli(self, *args):
        """The ceph tool, which takes ten times the CPU time of command()."""
        return self._tool("ceph", *args).decode()

    def command(self, prefix, osd=None, **arguments):
        """Send a command to the monitor, or to an OSD. Returns the JSON of the reply, or None."""
        reply = self._python(
            COMMAND,
            json.dumps({"prefix": prefix, "format": "json", **arguments}),
            *([] if osd is None else [osd]),
        )
        return json.loads(reply) if reply.strip() else None

    def acting(self, pool, objects):
        """The OSDs of each of these objects, the primary first."""
        return json.loads(self._python(ACTING, pool, *objects))

    def set_pool(self, pool, name, value):
        self.command("osd pool set", pool=pool, var=name, val=str(value))

    def blocklist(self, action, address):
        """`action` is add or rm."""
        self.command("osd blocklist", blocklistop=action, addr=address)

    def add_user(self, user, osd_caps):
        self.command(
            "auth get-or-create", entity=f"client.{user}", caps=["mon", "profile rbd", "osd", osd_caps]
        )

    def rbd(self, *args, variables=None):
        """Files are in the checkout or the build folder."""
        return self._tool("rbd", *args, variables=variables).decode()

    def rbd_json(self, *args):
        return json.loads(self._tool("rbd", "--format", "json", *args))

    def rados(self, *args, stdin=None):
        return self._tool("rados", *args, stdin=stdin).decode()

    def object_bytes(self, pool, name):
        return self._tool("rados", "-p", pool, "get", name, "-")

    def omap(self, pool, name, key):
        """A value of an object's map, in hexadecimal."""
        return self._python(OMAP, pool, name, key)

    def set_omap(self, pool, name, key, value):
        self.update_omap(pool, name, {key: value})

    def update_omap(self, pool, name, values):
        self._python(
            SET_OMAP, pool, name, *(word for key, value in values.items() for word in (key, value.hex()))
        )

    def object_sizes(self, pool, prefix):
        """The names of a pool's objects that begin with `prefix`, and their sizes."""
        return json.loads(self._python(SIZES, pool, prefix))

    def in_pool(self, pool, source, *args):
        """Run a script that has `rados` and the open `pool`; what it prints."""
        return self._python(f"{IN_POOL}{source}\ncluster.shutdown()", pool, *args)

    def _python(self, source, *args):
        """Run a script in the Python of the tree; what it prints."""
        return self._tool("python3", "-c", PYTHON + source, *args).decode()

    def export(self, image):
        """The bytes of an image as librbd reads them."""
        return self._tool("rbd", "export", "--no-progress", image, "-")

    def load(self, image, data, *options):
        """Make an image with these bytes through librbd."""
        self._tool("rbd", "import", "--no-progress", *options, "-", image, stdin=data)

    def pids(self):
        return [int(pid) for pid in self._call("pids").split()]

    def resident_bytes(self):
        """The memory of all daemons."""
        pages = 0
        for pid in self.pids():
            with open(f"/proc/{pid}/statm", encoding="ascii") as file:
                pages += int(file.read().split()[1])
        return pages * os.sysconf("SC_PAGESIZE")

    def osd_pid(self, number):
        return int(self._call("osd-pid", number))

    def exited_osds(self):
        """A line for each OSD that has ended by itself."""
        return self._call("exited-osds").decode().splitlines()

    def kill_osd(self, number):
        self._call("kill-osd", number)

    def start_osd(self, number):
        self._call("start-osd", number)

    def stop_osds(self):
        self._call("stop-osds")

    def cont_osds(self):
        self._call("cont-osds")

    def stop_mon(self):
        self._call("stop-mon")

    def cont_mon(self):
        self._call("cont-mon")

    def kill_mon(self):
        self._call("kill-mon")

    def start_mon(self):
        self._call("start-mon")

    def cache(self, action):
        """Start, kill, stop or cont the parent cache."""
        self._call(f"{action}-cache")

    def mirror(self, pool, other):
        """Have this cluster and `other` mirror a new pool to each other."""
        self._call("mirror", pool, other.name)

    def cache_socket(self):
        return self._setting("immutable object cache sock")

    def cache_files(self, prefix):
        """The files that the parent cache has of the objects whose names begin with `prefix`."""
        return glob.glob(f"{self._setting('immutable object cache path')}/*/*:{prefix}.*")

    def bytes_read(self):
        """How many bytes all OSDs have sent for reads so far."""
        return sum(self.counters(osd)["op_r_out_bytes"] for osd in range(self.osds))

    def counters(self, osd):
        """The counters of an OSD's operations."""
        return self.perf_dump(osd, logger="osd")["osd"]

    def perf_dump(self, osd, **selection):
        """Asks an OSD through its admin socket: no client has to start, and the query is no operation."""
        folder = os.path.dirname(self.cache_socket())
        with connect_unix(folder, f"osd.{osd}.asok") as connection, connection.makefile("rb") as reply:
            connection.sendall(json.dumps({"prefix": "perf dump", **selection}).encode() + b"\0")
            return json.loads(reply.read(int.from_bytes(reply.read(4), "big")))

    def monitor_commands(self):
        """How many commands the monitor has logged so far, without those of the manager."""
        path = os.path.join(os.path.dirname(self.env["CEPH_CONF"]), "log", "cluster.log")
        with open(path, encoding="utf-8", errors="replace") as log:
            return sum("entity='client." in line and line.endswith(": dispatch\n") for line in log)

    def wait_clean(self):
        self._call("wait-clean")

    def url(self, image, **options):
        """IMAGE is POOL/[NAMESPACE/]IMAGE[@SNAPSHOT]; options are those of Ceph, such as id."""
        words = [f"rbd:{image}", *(f"{key}={value}" for key, value in options.items()), f"conf={self.conf}"]
        return ":".join(words)

    def node(self, image, pool="rbd", name="r", **more):
        """Arguments of blockdev-add."""
        return {"driver": "rbd", "node-name": name, "pool": pool, "image": image, "conf": self.conf, **more}
