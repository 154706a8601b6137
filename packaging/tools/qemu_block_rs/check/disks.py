# SPDX-License-Identifier: GPL-2.0-or-later
"""What `check` looks at: Ceph clients and their disks, and the disks of the VMs that run on this host."""

import collections
import os
import subprocess
from xml.etree import ElementTree

from .. import processes
from ..privileges import Failure

# How to connect to a cluster. `monitors`: pairs of host and port. `key`: in base64. What is None or empty comes from Ceph's configuration.
# `secret`: the arguments of secret_value(), for the key.
Client = collections.namedtuple("Client", "user conf monitors key secret", defaults=(None, (), None, None))
# The cache modes of libvirt that mean cache.direct=on.
DIRECT_MODES = ("none", "directsync")


class Disk(collections.namedtuple("Disk", "client pool namespace image snapshot is_writable direct_modes vm target",
                                  defaults=(None, True, (False, True), None, None))):
    """An rbd image as a VM opens it. `direct_modes`: the values of cache.direct that it may have. `vm` and `target` are libvirt's names."""

    def subject(self):
        """How the report names the disk."""
        image = "/".join(filter(None, (self.pool, self.namespace, self.image))) + (f"@{self.snapshot}" if self.snapshot else "")
        return {"image": image, **({"vm": self.vm, "disk": self.target} if self.vm else {})}


def virsh(*words):
    """What virsh prints."""
    command = ["virsh", "--quiet", "--connect", os.environ.get("LIBVIRT_DEFAULT_URI", "qemu:///system"), *words]
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False)
    except FileNotFoundError:
        raise Failure("--vms needs libvirt's virsh; without libvirt, check the pools") from None
    if done.returncode:
        raise Failure(f"virsh {words[0]}: {' '.join(done.stderr.split())}")
    return done.stdout


def attribute(element, path, name):
    """An attribute of the first element at `path`, or None."""
    found = element.find(path)
    return None if found is None else found.get(name)


def secret_value(uuid, usage):
    """The key in a secret of libvirt, which has this UUID or else this usage; None if libvirt keeps it private."""
    try:
        listed = (line.split(maxsplit=2) for line in virsh("secret-list").split("\n"))
        found = uuid or next((words[0] for words in listed if [word.strip() for word in words[1:]] == ["ceph", usage]), "")
        return virsh("secret-get-value", "--secret", found).strip()
    except Failure:
        return None


class Libvirt:
    """The running domains. Their live definitions have the disks that were hot-plugged, too."""

    def __init__(self):
        self.names = [name for name in virsh("list", "--name").split("\n") if name]

    def _client(self, layer):
        """The Client of a <disk>, <backingStore> or <mirror>."""
        auth = next(iter(layer.findall("source/auth") + layer.findall("auth")), None)
        user = "admin" if auth is None else auth.get("username")
        secret = None if auth is None else (attribute(auth, "secret", "uuid"), attribute(auth, "secret", "usage"))
        monitors = tuple((host.get("name"), host.get("port", "0")) for host in layer.findall("source/host"))
        conf = attribute(layer, "source/config", "file")
        # The working directory of a VM is /.
        return Client(user, conf and os.path.join("/", conf), monitors, secret=secret)

    def disks(self, vm):
        """The Disks of a domain, with backing images and the targets of block copies; and the subjects of its images on Gluster."""
        disks, on_gluster = [], []
        for disk in ElementTree.fromstring(virsh("dumpxml", "--domain", vm)).findall("devices/disk"):
            target, cache = attribute(disk, "target", "dev"), attribute(disk, "driver", "cache")
            is_direct = cache in DIRECT_MODES if cache else disk.find("shareable") is not None
            for layer in disk.iter():
                protocol, name = attribute(layer, "source", "protocol"), attribute(layer, "source", "name")
                if protocol == "gluster":
                    on_gluster.append({"image": name, "vm": vm, "disk": target})
                elif protocol == "rbd":
                    pool, _, rest = name.partition("/")
                    namespace, _, image = rest.rpartition("/")
                    snapshot = attribute(layer, "source/snapshot", "name")
                    is_writable = layer.tag != "backingStore" and disk.find("readonly") is None and not snapshot
                    disks.append(Disk(self._client(layer), pool, namespace, image, snapshot, is_writable, (is_direct,), vm, target))
        return disks, on_gluster

    def other_vms(self):
        """The subjects of the VMs that have loaded an rbd driver, and that libvirt doesn't know."""
        running, _ = processes.running(processes.with_modules)
        # A process's name ends at the first comma.
        known = {name.partition(",")[0] for name in self.names}
        return [{"vm": process.name or process.program, "pid": process.pid} for process in running
                if "rbd" in (process.modules or ()) and process.name not in known and process.program.startswith(("qemu-system", "qemu-kvm", "kvm"))]
