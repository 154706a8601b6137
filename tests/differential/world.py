# SPDX-License-Identifier: GPL-2.0-or-later
"""The state of one run of a scenario: its directory, its images, its VM, and the commands so far."""

import collections
import contextlib
import os
import pathlib
import random
import re
import signal
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from content import ANY, MIB, ZERO, Content, data_of, sectors
from lib.cell import CRASH_SIGNALS, TOP, Tree, spawn
from lib.harness import Environment
from lib.virtio import DISCARD, WRITE, ZEROES
from verdict import Outcome, Status
from vm import Failed, Refused, Vm

COMMANDS = pathlib.Path(__file__).resolve().with_name("commands.sh")
# Seconds after the end of its fault until a step counts as blocked.
PATIENCE = 100
# The exit statuses of the shell after a crash.
CRASHES = [128 + number for number in CRASH_SIGNALS]
HOLE = bytes(MIB)
# The passphrase of an encrypted disk. Each process gets it.
SECRET = "secret,id=key,data=passphrase"
# The log of libgfapi, and QEMU's standard warnings.
NOISE = re.compile(r"^\[20.*\n|^.*is deprecated\n|^WARNING: Image format.*\n.*\n.*\n", re.MULTILINE)
SECOND_WRITER = (
    "image '([^']*/)?{}' (is in use by .*, and two writers would|on gluster .*: another process is using)"
)

# A local image is a file in the run's directory.
Image = collections.namedtuple("Image", "name format is_local")


@contextlib.contextmanager
def beside(function, *arguments):
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(function, *arguments)
        try:
            yield
        finally:
            result.result()


def read_mib(descriptor, offset):
    """Spares the page cache the holes."""
    with contextlib.suppress(OSError):
        if os.lseek(descriptor, offset, os.SEEK_DATA) < offset + MIB:
            return os.pread(descriptor, MIB, offset)
    return HOLE


class World:
    """`sides` is "c", "ours" or "mixed". `cells` has the binaries of "c" and "ours"."""

    def __init__(self, scenario, sides, cells, storage, directory):
        self.driver, self.disk, self.cells, self.storage = scenario.driver, scenario.disk, cells, storage
        self._seed, self._sides, self._directory = scenario.seed, sides, pathlib.Path(directory)
        self.commands, self.vms = [], []
        # The running VM, or None.
        self.vm = None
        # The backing chain of the disk, from the base to the top, and what the guest may read from it.
        self.chain, self.content = [Image("disk", self.disk["format"], False)], Content()
        # The Content of each internal snapshot, by the names of its image and of the snapshot.
        self.snapshots = {}
        # The Content that a secondary has from its primary, while it replicates.
        self.replica = None
        self.is_direct = self.disk["cache"] == "none"
        # QEMU's driver can't open members, so other runs have plain children.
        self.has_members = bool(self.disk.get("members")) and sides == "ours"
        # QEMU's driver is no judge of this run's data, so only the Content is.
        self.is_misread = sides == "ours" and storage.is_misread(self.disk)
        # The side that reads an image for a check.
        self.reader = "ours" if self.has_members or self.is_misread else "c"
        # A fault has ended, and no inspection has waited for the recovery yet.
        self.is_recovering = False
        # See Outcome.
        self.is_corrupt = self.has_failed_writer = self.has_lost_pool = False
        self._is_only_c = sides == "mixed"
        # Clear while a fault lasts.
        self.is_healthy = threading.Event()
        self.is_healthy.set()

    @property
    def top(self):
        return self.chain[-1]

    def begin(self, step):
        """A step's random choices don't depend on other steps, so shrinking leaves them as they are."""
        self.step, self.late_fault = step, None
        self.outcome = Outcome(
            step, is_corrupt=self.is_corrupt, is_only_c=self._is_only_c, is_misread=self.is_misread
        )
        # The images that the step has written, with their Content. They are read after the fault.
        self.copies = []
        self.chance = random.Random(f"{self._seed} {step.number}")
        self._side_chance = random.Random(f"{self._seed} {step.number} sides")
        self.start_clock()

    def midway(self):
        """Starts the step's fault, unless it has started."""
        start, self.late_fault = self.late_fault, None
        if start:
            start()

    def start_clock(self):
        self._deadline = time.monotonic() + PATIENCE + (self.step.fault.seconds if self.step.fault else 0)

    def time_left(self):
        if (left := self._deadline - time.monotonic()) <= 0:
            raise TimeoutError
        return left

    def polls(self):
        """Yields at growing intervals, until the step counts as blocked."""
        pause = 0.0005
        while self.time_left():
            yield
            time.sleep(pause)
            pause = min(1.5 * pause, 0.2)

    def next_side(self):
        if self._sides != "mixed":
            return self._sides
        if self.disk.get("beside_c"):
            side = "ours" if self.vm else "c"
        else:
            side = self._side_chance.choice(("c", "ours"))
        if side == "ours":
            self._is_only_c = self.outcome.is_only_c = False
        return side

    def prepare_retry(self, message):
        """Waits for the end of the fault, as an operator does before a paused VM continues."""
        self.outcome.worsen(Status.RETRIED, message)
        if not self.is_healthy.is_set():
            self.log("wait $fault")
            self.is_healthy.wait()

    def note_crash(self, side, has_crashed, output):
        if has_crashed or "panicked at" in output:
            shown = output[output.find("panicked at") :][:600] if "panicked at" in output else output[-600:]
            self.outcome.worsen(Status.CRASHED if side == "ours" else Status.VOID, shown)

    def note_wrong(self, image, wrong, description):
        if wrong:
            if image not in self.outcome.wrong:
                self.log(f"#   wrong data in {image}: {description}")
            self.outcome.wrong.setdefault(image, set()).update(wrong)

    def check_read(self, image, content, offset, data):
        if wrong := content.violations(offset, data):
            self.note_wrong(image, wrong, content.explain(offset, data, min(wrong)))

    def expect(self, requests):
        """From now on, these requests may have changed the disk."""
        for one in requests:
            if values := self.values_of(one):
                self.content = self.content.written(one.offset, one.offset + one.length, values, False)

    def values_of(self, request):
        """The values that a request may leave; None if it changes nothing."""
        if request.kind == WRITE:
            return frozenset({request.value})
        # A discard may uncover a parent, or leave zeroes that are then decrypted.
        is_zero = len(self.chain) == 1 and not self.disk.get("has_parent") and not self.disk.get("encryption")
        return {ZEROES: ZERO, DISCARD: ZERO if is_zero else ANY}.get(request.kind)

    def write_command(self, value, offset, length):
        """The command of qemu-io that writes a pattern. In the log it writes a byte that repeats."""
        self.path(f"pattern{value}-{offset}").write_bytes(data_of(value, offset, length))
        return f"write -q -s pattern{value}-{offset} {offset} {length}"

    def path(self, name):
        return self._directory / name

    def log(self, line):
        line = re.sub(r"-s pattern(\d+)-\d+", lambda match: f"-P {int(match[1]) % 256}", line)
        self.commands.append(line.replace(f"{self._directory}/", ""))

    def sleep(self, seconds):
        self.log(f"sleep {seconds}")
        time.sleep(seconds)

    def shell(self, line, timeout):
        """Runs a line with the functions of commands.sh. Returns its exit status and its output."""
        ours = self.cells["ours"]
        variables = {
            **os.environ,
            **self.storage.variables,
            "SUITE": ours.suite,
            "MODULES": ours.folder,
            "QBR_TOP": TOP,
            "TREE_PID": str(Tree.get(ours.suite).holder.pid),
        }
        with tempfile.TemporaryFile() as output:
            child = spawn(
                ["bash", "-ec", f'source "$0"; {line}', COMMANDS],
                cwd=self._directory,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
            try:
                child.wait(timeout)
            except subprocess.TimeoutExpired:
                os.killpg(child.pid, signal.SIGKILL)
                child.wait()
                raise TimeoutError(line) from None
            output.seek(0)
            return child.returncode, NOISE.sub("", output.read().decode(errors="replace")).strip()

    def arrange(self, line, is_logged=True):
        """Runs a line that no driver can make fail."""
        if is_logged:
            self.log(line)
        try:
            status, output = self.shell(line, 240)
        except TimeoutError:
            status, output = 1, "timed out"
        if status:
            raise Environment(f"{line}: {output[-1000:]}")

    def tool(self, line, side=None, good=(0,)):
        """Runs a command as part of a step. Returns its exit status."""
        side = self.next_side() if side is None else side
        if self.disk.get("encryption"):
            line = re.sub(r"^qemu-(io|img \w+)", rf"\g<0> --object {SECRET}", line)
        line = f"{side} {line}".strip()
        self.log(line)
        status, output = self.shell(line, self.time_left())
        self.note_crash(side, status in CRASHES and status not in good, output)
        if status not in good:
            is_refused = self.vm and re.search(SECOND_WRITER.format(self.top.name), output)
            raise (Refused if is_refused else Failed)(f"status {status}: {output[-600:]}")
        for message in re.findall("^qemu.*", output, re.MULTILINE)[:8]:
            self.log(f"#   {message}")
        return status

    def new_image(self, image_format, is_local):
        return Image(
            f"image{self.step.number}", image_format, is_local or not self.storage.creates(self.disk)
        )

    def url(self, image, snapshot=None):
        # With a protocol, a backing file name is not taken as relative to the overlay.
        return f"file:{image.name}" if image.is_local else self.storage.url(image.name, snapshot)

    def words(self, image, snapshot=None):
        return f"-f {image.format} '{self.url(image, snapshot)}'"

    def location(self, image):
        return {"driver": "file", "filename": image.name} if image.is_local else self.storage.node(image.name)

    def nodes(self, image, backing=None):
        """The protocol node and the format node of an image, as libvirt names them."""
        common = {"discard": "unmap", "cache": {"direct": self.is_direct and not image.is_local}}
        return [
            {**self.location(image), "node-name": f"{image.name}-file", "auto-read-only": True, **common},
            {
                "driver": image.format,
                "node-name": image.name,
                "file": f"{image.name}-file",
                **common,
                "read-only": image in self.chain[:-1],
                **({"backing": backing and backing.name} if image.format == "qcow2" else {}),
            },
        ]

    def boot(self, *options, side=None):
        options += ("-object", SECRET) * bool(self.disk.get("encryption"))
        self.vms.append(Vm(self, f"vm{len(self.vms) + 1}", *options, side=side))
        return self.vms[-1]

    def forget_vm(self):
        """Kills the VM, if it still runs."""
        self.vm.kill()
        self.vm, self.content, self.replica = None, (self.replica or self.content).uncached(), None

    def check_file(self, name, content, label):
        """Compares a local raw file with `content`, and removes the file."""
        with open(self.path(name), "rb") as file:
            size = os.fstat(file.fileno()).st_size
            self.note_wrong(label, sectors(size, content.size), f"the size is {size}, not {content.size}")
            for offset in range(0, content.size, MIB):
                self.check_read(label, content, offset, read_mib(file.fileno(), offset))
        self.path(name).unlink()

    def read(self, command, good=(0,)):
        """Runs qemu-img with QEMU's drivers, if they can read the disk."""
        line, side = f"qemu-img {command}", self.reader
        # QEMU's gluster driver sometimes crashes at the exit. An image that is to blame does it every time.
        for _ in range(4 * (self.driver == "gluster")):
            if self.tool(line, side, (*good, *CRASHES)) in good:
                return
        self.tool(line, side, good)

    def check_image(self, image, content, snapshot=None):
        """Reads an image, or an internal snapshot of it."""
        if snapshot and image.format == "qcow2" and not snapshot.startswith("@"):
            words = f"-l snapshot.name={snapshot} {self.words(image)}"
        else:
            words = self.words(image, snapshot and snapshot.lstrip("@"))
        self.path("read.raw").write_bytes(b"")
        self.read(f"convert -U {words} -O raw read.raw")
        self.check_file("read.raw", content, snapshot or image.name)

    def check_readable(self, image, content, snapshot=None):
        """The same, where an error means that all data is lost."""
        try:
            self.check_image(image, content, snapshot)
        except Failed as error:
            self.note_wrong(snapshot or image.name, sectors(0, content.size), " ".join(str(error).split()))

    @contextlib.contextmanager
    def changing(self, content):
        """Within it, a command replaces the data of the disk. Only a fault may leave that half done."""
        try:
            yield
        except (Failed, TimeoutError) as error:
            if self.step.fault and not isinstance(error, Refused):
                self.content = self.content.mixed(content).resized(min(self.content.size, content.size))
            raise
        self.outcome.changes_data |= not content.keeps(self.content)
        self.content = content
