# SPDX-License-Identifier: GPL-2.0-or-later
"""A virtual machine that boots from a clone in the distribution's QEMU, and one whose kernel maps an
image."""

import hashlib
import subprocess

from lib.harness import check, test, wait_for
from lib.linux import guest_files
from lib.model import compare
from lib.rbd import MIB, POOL, exported, fill, plain, some_bytes, spec, url


class Boot:
    """A running guest, whose console is a file."""

    def __init__(self, t, files, disk, name, *options, parameters=""):
        self.console = t.path(name)
        # The kernel's own messages about the disk belong to the test: an I/O error is one.
        self.process = t.cell.start(
            "qemu-system-x86_64",
            "-M",
            "pc",
            "-m",
            "256",
            "-display",
            "none",
            "-nodefaults",
            "-no-reboot",
            "-accel",
            "tcg",
            "-serial",
            f"file:{self.console}",
            "-kernel",
            f"{files}/vmlinuz",
            "-initrd",
            f"{files}/initrd",
            "-append",
            f"console=ttyS0 panic=-1 {parameters}",
            "-drive",
            f"file={disk},format=raw,if=virtio,cache=none",
            *options,
            cwd=t.work,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
        )

    def text(self):
        try:
            with open(self.console, encoding="utf-8", errors="replace") as file:
                return file.read()
        except FileNotFoundError:
            return ""

    def wait_for(self, words):
        wait_for(lambda: words in self.text() or self.process.poll() is not None, 300, f"'{words}'")
        text = self.text()
        check(words in text, f"the guest ended with {self.process.returncode}: {text[-1500:]}")
        check("I/O error" not in text and "damaged" not in text, text[-1500:])


@test(core=True)
def guest_boots_from_a_clone_is_killed_and_comes_back_clean(t):
    files, ceph = guest_files(t), plain(t)
    golden = f"{spec(t, 'golden')}@base"
    ceph.rbd("import", "--no-progress", f"{files}/disk.raw", spec(t, "golden"))
    ceph.rbd("snap", "create", "--no-progress", golden)
    ceph.rbd("clone", "--rbd-default-clone-format", "2", golden, spec(t))
    first = Boot(t, files, url(t), "first")
    first.wait_for("guest: files are written")
    first.process.kill()
    first.process.wait()
    second = Boot(t, files, url(t), "second")
    second.wait_for("guest: files are whole")
    check(second.process.wait(60) == 0, second.process.stderr.read())
    with open(t.path("after"), "wb") as file:
        file.write(exported(t))
    done = t.cell.run("e2fsck", "-f", "-n", t.path("after"), cwd=t.work)
    check(done.status == 0, done)
    with open(f"{files}/disk.raw", "rb") as file:
        before = hashlib.file_digest(file, "sha256").digest()
    check(hashlib.sha256(exported(t, "golden@base")).digest() == before, "the golden image has changed")


@test()
def kernel_maps_what_we_have_written(t):
    """Linux has its own client of the RBD format."""
    files, ceph = guest_files(t), plain(t)
    data = some_bytes(3 * MIB) + bytes(6 * MIB) + some_bytes(MIB, 2)
    t.img("create", "-q", "-f", "raw", url(t), str(len(data)))
    fill(t, data)
    # The kernel speaks version 1 of the protocol by default.
    line = f"{':'.join(ceph.monitors[1])} name=vm,secret={ceph.key('vm')} {POOL} {t.image('a')}\n"
    with open(t.path("map"), "wb") as file:
        file.write(line.encode().ljust(4096, b"\0"))
    with open(t.path("copy"), "w+b") as copy:
        copy.truncate(len(data))
        devices = ("-drive", "file=copy,format=raw,if=virtio", "-nic", "user,model=virtio-net-pci")
        guest = Boot(t, files, "map", "console", *devices, parameters="rbd=1")
        guest.wait_for("guest: the image is copied")
        check(guest.process.wait(60) == 0, guest.process.stderr.read())
        compare(data, copy.read(), "what the kernel reads")
