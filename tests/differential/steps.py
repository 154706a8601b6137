# SPDX-License-Identifier: GPL-2.0-or-later
"""What a guest, a management layer and an operator can do to a disk.

A step is valid in any state, so any subset of a scenario is a scenario. A step expects no result: it only
tells the World what a success has done to the data.
"""

import collections
import contextlib
import itertools
import json
import subprocess
import time

from content import ANY, KIB, MIB, PATTERNS, SECTOR, Content
from lib.qmp import QmpError
from lib.virtio import BUFFER, DISCARD, FLUSH, READ, ZEROES, Request
from vm import DEPTH, SLOTS, Failed, Write
from world import beside

BOTH, FORMATS, MOSTLY = (False, True), ("raw", "qcow2"), (True,) * 5 + (False,)
BLOCK = 4 * KIB
# Seconds after which Ceph has dropped the watch of a dead client.
EXPIRY = 36
# The size of an rbd object, and the stripe count of a striped image. Its stripe unit is BUFFER.
OBJECT, STRIPES = 4 * MIB, 3

Kind = collections.namedtuple(
    "Kind", "name function weight feature needs_vm is_tool allows_busy has_middle choices"
)
KINDS = {}


def step(
    weight, feature="management", needs_vm=True, is_tool=False, allows_busy=False, has_middle=False, **choices
):
    """Registers a kind of step. The disk needs `feature`; the generator picks each argument from `choices`.
    A step that `has_middle` calls World.midway()."""

    def register(function):
        name = function.__name__.rstrip("_")
        KINDS[name] = Kind(
            name, function, weight, feature, needs_vm, is_tool, allows_busy, has_middle, choices
        )
        return function

    return register


def tool(weight, feature="management", **more):
    """Registers a step of another process, which doesn't care whether a VM has the disk."""
    return step(weight, feature, needs_vm=False, is_tool=True, **more)


# --- The guest ---


def places(w, shape):
    """Offsets and lengths that don't overlap. They gather near a few points, so that steps meet."""
    size, chance = w.content.size, w.chance
    points = [
        min(max(0, number * w.disk["size"] // 6 - 4 * BUFFER), size - 8 * BUFFER) for number in range(7)
    ]
    slots = sorted({point + number * BUFFER for point in points for number in range(8)})
    if shape == "few":
        return [(slot, BLOCK) for slot in chance.sample(slots, 4)]
    if shape == "scattered":
        bounds = (
            (slot, *sorted(chance.sample(range(0, BUFFER + 1, 512), 2)))
            for slot in chance.sample(slots, min(32, len(slots)))
        )
        return [(slot + start, end - start) for slot, start, end in bounds]
    length, first = BLOCK if shape == "sequential" else BUFFER, chance.choice(points)
    return [(offset, length) for offset in range(first, min(size, first + 32 * length), length)]


def make_requests(w, kind, ranges):
    kinds = {"read": READ, "write": None, "zero": ZEROES, "unmap": ZEROES, "discard": DISCARD}
    names = [w.chance.choice(list(kinds)) if kind == "mixed" else kind for _ in ranges]
    return [
        Write(w.chance.choice(PATTERNS), offset, length)
        if name == "write"
        else Request(kinds[name], offset, length, unmap=name == "unmap")
        for name, (offset, length) in zip(names, ranges)
    ]


def write_some(w):
    w.vm.requests(make_requests(w, "write", places(w, "few")))


@step(
    16,
    "guest",
    has_middle=True,
    kind=("write", "write", "write", "read", "read", "zero", "unmap", "discard", "mixed"),
    shape=("few", "scattered", "sequential", "large"),
    depth=(1, DEPTH),
    then=("", "", "flush", "flush", "quit"),
)
def requests(w, kind, shape, depth, then):
    batch = make_requests(w, kind, places(w, shape))
    middle = w.chance.choice((len(batch) // 2, len(batch)))
    w.vm.requests(batch[:middle], depth)
    w.midway()
    w.vm.requests(batch[middle:], depth)
    if then:
        flush(w)
    if then == "quit":
        quit_(w, "quit")


def crowded_places(w, shape, objects):
    """DEPTH to SLOTS places in a few rbd objects. They don't overlap, but may share a sector of 4 KiB."""
    chance, stripes = w.chance, STRIPES if w.disk["is_striped"] else 1
    units = collections.defaultdict(list)
    for at in range(0, min(w.content.size, 3 * OBJECT), BUFFER):
        units[at // (stripes * OBJECT), at // BUFFER % stripes].append(at)
    chosen = [at for some in chance.sample(list(units.values()), min(objects, len(units))) for at in some]
    count, found = chance.randint(DEPTH, SLOTS), []
    for at in chance.sample(chosen, min(count, len(chosen))):
        cuts = {"blocks": 0, "parts": 2, "neighbours": 5}[shape]
        bounds = sorted(chance.sample(range(0, BUFFER + 1, SECTOR), cuts)) or (0, BUFFER)
        found += [(at + start, end - start) for start, end in itertools.pairwise(bounds)]
    return chance.sample(found[:count], len(found[:count]))


@step(
    6,
    "rbd",
    kind=("write", "write", "discard", "discard", "zero", "unmap", "mixed", "mixed", "mixed"),
    shape=("blocks", "blocks", "parts", "neighbours"),
    objects=(1, 2),
    then=("", "flush"),
)
def crowd(w, kind, shape, objects, then):
    """Many requests meet in one or two objects."""
    w.vm.requests(make_requests(w, kind, crowded_places(w, shape, objects)), SLOTS)
    if then:
        flush(w)


def some_object(w):
    """The offset of one of the first objects, as far as the disk isn't striped."""
    return w.chance.randrange(min(3, w.content.size // OBJECT)) * OBJECT


@step(0, "rbd", kind=("write", "write", "write", "mixed"), blocks=(1, 2, 8), then=("", "flush"))
def sectors(w, kind, blocks, then):
    """Single sectors of a few blocks, all at once."""
    first = some_object(w) + w.chance.randrange(OBJECT // BLOCK - blocks) * BLOCK
    offsets = w.chance.sample(range(first, first + blocks * BLOCK, SECTOR), w.chance.randint(2, 4 * blocks))
    w.vm.requests(make_requests(w, kind, [(offset, SECTOR) for offset in offsets]), SLOTS)
    if then:
        flush(w)


@step(0, "rbd", kind=("unmap", "unmap", "discard"), share=(1, 2, 2), length=(SECTOR, BLOCK, BUFFER))
def reuse(w, kind, share, length):
    """Trims the first objects, and writes a little to each: at its start, or anywhere."""
    objects = range(0, min(3, w.content.size // OBJECT) * OBJECT, OBJECT)
    w.vm.requests(make_requests(w, kind, [(start, OBJECT // share) for start in objects]))
    offsets = [start + w.chance.choice((0, w.chance.randrange(0, OBJECT, BUFFER))) for start in objects]
    w.vm.requests(make_requests(w, "write", [(offset, length) for offset in offsets]), DEPTH)


@step(2, "guest")
def flush(w):
    w.vm.requests([Request(FLUSH, 0, 512)])


@step(2, "guest", kind=("discard", "discard", "unmap", "zero"), share=(1, 3))
def wipe(w, kind, share):
    length = min(w.content.size, 96 * MIB) // share // BLOCK * BLOCK
    w.vm.requests(make_requests(w, kind, [(0, length)]))


@step(2, "guest")
def read_back(w):
    """Reads both ends of each extent."""
    offsets = sorted({at // BUFFER * BUFFER for one in w.content for at in (one.start, one.end - 1)})
    w.vm.requests([Request(READ, offset, BUFFER) for offset in offsets], DEPTH)


@step(1, "guest", seconds=(1, 6))
def idle(w, seconds):
    w.sleep(seconds)


# --- The life of a VM ---


def open_chain(w, vm):
    """Returns the name of the node for the device."""
    for backing, image in zip([None, *w.chain], w.chain):
        for node in w.nodes(image, backing):
            vm.add(node)
    return start_replication(w, vm) if w.driver == "replication" else w.top.name


@step(2, "guest", needs_vm=False)
def start(w):
    if not w.vm:
        vm = w.boot()
        vm.plug(open_chain(w, vm))
        w.vm = vm


def await_exit(w, vm, how="quit"):
    if how == "quit":
        with contextlib.suppress(QmpError):
            vm.qmp("quit")
    else:
        w.log(f"kill $(pid_of {vm.name})")
        vm.machine.process.terminate()
    w.log(f"await_exit {vm.name}")
    try:
        return vm.machine.process.wait(w.time_left())
    except subprocess.TimeoutExpired:
        raise TimeoutError from None


@step(4, "guest", needs_vm=False, how=("quit", "SIGTERM", "SIGKILL"))
def quit_(w, how):
    """Our drivers report a loss by the exit status. The data shows whether QEMU's have lost less."""
    if w.vm:
        if how != "SIGKILL":
            await_exit(w, w.vm, how)
            # A client of librados doesn't learn that the flag eio was cleared, so its last flush fails.
            w.content = w.content if w.has_lost_pool else w.content.flushed()
        w.forget_vm()


@step(3, "guest", needs_vm=False, client=("vm", "vm", "tool"), seconds=(0, EXPIRY, EXPIRY))
def kill(w, client, seconds):
    """A writer dies, and the disk then stays unused."""
    if client == "vm" or w.driver == "replication":
        start(w)
        write_some(w)
        w.forget_vm()
    else:
        quit_(w, "quit")
        (offset, length), *_ = places(w, "few")
        value = w.chance.choice(PATTERNS)
        w.content = w.content.written(
            offset, offset + length, frozenset({value}), is_certain=False
        ).uncached()
        commands = f"-c '{w.write_command(value, offset, length)}' -c flush -c 'sigraise 9'"
        w.tool(f"qemu-io -t {cache(w)} {commands} {w.words(w.top)}", good=(137,))
    w.sleep(seconds if w.driver == "rbd" else min(seconds, 3))


@step(2)
def replug(w):
    try:
        w.vm.qmp("device_del", {"id": "disk0"})
        # The reset removes the device without the guest's help.
        w.vm.qmp("system_reset")
        w.log("sleep 1")
        while "device" not in w.vm.machine.wait_event("DEVICE_DELETED"):
            pass
        w.vm.close_unused([])
        w.vm.plug(open_chain(w, w.vm))
    except QmpError:
        w.forget_vm()
        raise


@step(1, "guest")
def pause(w):
    w.vm.qmp("stop")
    w.vm.qmp("cont")


@step(1, "guest", allows_busy=True, command=("query-block", "query-named-block-nodes", "query-blockstats"))
def query(w, command):
    w.vm.qmp(command)


@step(3, has_middle=True, writes=BOTH, is_cancelled=(False, False, True))
def migrate(w, writes, is_cancelled):
    source, target = w.vm, boot_target(w, w.vm)
    target.plug(open_chain(w, target), source)
    if writes:
        write_some(w)
    target.qmp("stop")
    target.qmp("migrate-incoming", {"uri": f"unix:{target.name}.socket"})
    w.midway()
    send_state(w, f"unix:{target.name}.socket")
    try:
        target.wait("query-status", "paused")
        if is_cancelled:
            await_exit(w, target)
        else:
            w.vm, target.disk = target, source.disk
            target.disk.move_to(target.machine)
    finally:
        resume(w)
    if w.vm is target:
        await_exit(w, source)


@step(3, has_middle=True, is_restored=BOTH)
def save(w, is_restored):
    """The VM's state goes to a file. The VM then continues, or is restored as after `virsh save`."""
    source = w.vm
    w.midway()
    send_state(w, "file:state")
    if is_restored:
        quit_(w, "quit")
        target = boot_target(w, source)
        target.plug(open_chain(w, target), source)
        target.qmp("stop")
        target.qmp("migrate-incoming", {"uri": "file:state"})
        target.wait("query-status", "paused")
        w.vm, target.disk = target, source.disk
        target.disk.move_to(target.machine)
    resume(w)


def boot_target(w, source):
    """With rewrite-corrupted, QEMU's driver can neither send nor receive a VM."""
    return w.boot("-incoming", "defer", side=source.side if w.disk.get("rewrite") else None)


def send_state(w, uri):
    w.vm.qmp("migrate", {"uri": uri})
    if (reply := w.vm.wait("query-migrate", "completed", "failed"))["status"] == "failed":
        w.vm.wait("query-status", "running", "postmigrate", "paused")
        resume(w)
        raise Failed(reply.get("error-desc", "the migration has failed"))
    w.vm.wait("query-status", "postmigrate")


def resume(w):
    """Lets the guest continue, with empty queues. A VM that can't continue is killed."""
    try:
        w.vm.cont()
    except QmpError:
        w.forget_vm()
        raise
    w.vm.disk.reset()


# --- The monitor ---


def create(w, image_format, is_local, backing=None):
    """Creates and opens an image as libvirt does."""
    image = w.new_image(image_format, is_local)
    protocol, top = w.nodes(image)
    location = w.location(image)
    driver = location.pop("driver")
    w.vm.job(
        "blockdev-create",
        {
            "options": {
                "driver": driver,
                "size": w.content.size * (image_format == "raw"),
                **(location if image.is_local else {"location": location}),
            }
        },
    )
    w.vm.add(protocol)
    if image_format == "qcow2":
        names = {"backing-file": w.url(backing), "backing-fmt": backing.format} if backing else {}
        w.vm.job(
            "blockdev-create",
            {"options": {"driver": "qcow2", "file": top["file"], "size": w.content.size, **names}},
        )
    w.vm.add(top)
    return image


def block_job(w, command, writes, end="job-complete", **arguments):
    """The job is throttled until a late fault has started, and the guest has done its `writes`."""

    def meanwhile():
        try:
            w.midway()
            if writes:
                write_some(w)
        finally:
            # The job may have ended.
            with contextlib.suppress(QmpError):
                w.vm.qmp("block-job-set-speed", {"device": "job", "speed": 0})

    w.vm.job(
        command, {"device": w.top.name, "auto-dismiss": False, "speed": MIB, **arguments}, meanwhile, end
    )


@step(3, allows_busy=True, is_local=(False, False, True))
def external_snapshot(w, is_local):
    overlay = create(w, "qcow2", is_local, w.top)
    w.vm.qmp("blockdev-snapshot", {"node": w.top.name, "overlay": overlay.name})
    w.chain.append(overlay)


@step(4, has_middle=True, job=("commit", "commit", "stream"), writes=BOTH, is_local=BOTH)
def shorten_chain(w, job, writes, is_local):
    if len(w.chain) == 1:
        external_snapshot(w, is_local)
    if job == "commit" and len(w.chain) > 2:
        block_job(
            w, "block-commit", writes, **{"top-node": w.chain[-2].name, "backing-file": w.url(w.chain[0])}
        )
        w.chain = [w.chain[0], w.top]
    else:
        block_job(w, f"block-{job}", writes)
        w.chain = [w.chain[0] if job == "commit" else w.top]
    w.vm.close_unused(w.chain)


@step(
    3,
    has_middle=True,
    image_format=FORMATS,
    is_local=BOTH,
    writes=BOTH,
    mode=("background", "write-blocking"),
    pivots=BOTH,
)
def mirror(w, image_format, is_local, writes, mode, pivots):
    target = create(w, image_format, is_local)
    # On a local image, the remaining steps would not test a driver.
    pivots = pivots and not target.is_local
    block_job(
        w,
        "blockdev-mirror",
        writes,
        "job-complete" if pivots else "block-job-cancel",
        target=target.name,
        sync="full",
        **{"copy-mode": mode},
    )
    if pivots:
        w.chain = [target]
    w.vm.close_unused(w.chain)
    if not pivots:
        w.copies.append((target, w.content))


@step(6, has_middle=True, image_format=FORMATS, is_local=BOTH, writes=BOTH, is_incremental=BOTH)
def backup(w, image_format, is_local, writes, is_incremental):
    """A full backup. An incremental backup then updates the same image. The bitmap stays."""
    target, content = create(w, image_format, is_local), w.content
    if is_incremental:
        w.vm.qmp(
            "block-dirty-bitmap-add",
            {"node": w.top.name, "name": target.name, "persistent": w.top.format == "qcow2"},
        )
    block_job(w, "blockdev-backup", writes, target=target.name, sync="full")
    if is_incremental:
        write_some(w)
        content = w.content
        block_job(w, "blockdev-backup", writes, target=target.name, sync="incremental", bitmap=target.name)
    w.vm.close_unused(w.chain)
    w.copies.append((target, content))


def snapshot_name(w, action, is_valid):
    """A name that suits the action, or else one that doesn't."""
    names = [name.lstrip("@") for image, name in w.snapshots if image == w.top.name]
    return (
        w.chance.choice(names) if names and is_valid != (action == "create") else f"snapshot{w.step.number}"
    )


@contextlib.contextmanager
def snapshotting(w, action, name, content):
    """Within it, a command creates, deletes or applies an internal snapshot."""
    key = w.top.name, name
    if action == "apply":
        with w.changing(w.snapshots.get(key) or w.content.written(0, w.content.size, ANY)):
            yield
        return
    yield
    if action == "create":
        # Of two qcow2 snapshots with one name, commands use the first.
        w.snapshots.setdefault(key, content.flushed())
    else:
        w.snapshots.pop(key, None)
        w.outcome.changes_data = True


@step(2, "snapshots", allows_busy=True, action=("create", "create", "delete"), is_valid=MOSTLY)
def internal_snapshot(w, action, is_valid):
    name = snapshot_name(w, action, is_valid)
    with snapshotting(w, action, name, w.content.uncached() if w.step.is_busy else w.content):
        w.vm.qmp(
            f"blockdev-snapshot-{'delete-' * (action == 'delete')}internal-sync",
            {"device": w.top.name, "name": name},
        )


@step(2, "qcow2")
def save_and_load(w):
    arguments, content = (
        {"tag": f"vm{w.step.number}", "vmstate": w.top.name, "devices": [w.top.name]},
        w.content,
    )
    try:
        w.vm.job("snapshot-save", arguments)
    except Failed:
        # With any driver, QEMU leaks the node if its flush has failed here, and aborts at the exit.
        w.forget_vm()
        raise
    write_some(w)
    try:
        with w.changing(content.flushed()):
            w.vm.job("snapshot-load", arguments)
    except Failed:
        w.forget_vm()
        raise
    resume(w)


def resized(w, mib):
    return w.content.resized(max(w.content.size + mib * MIB, 4 * MIB))


@step(2, "reopen and resize", mib=(1, 8, -3))
def resize(w, mib):
    with w.changing(content := resized(w, mib)):
        w.vm.qmp("block_resize", {"node-name": w.top.name, "size": content.size})


@step(2, "reopen and resize", allows_busy=True)
def reopen(w):
    """Changes to the other cache mode, which later processes use in any case."""
    w.is_direct = not w.is_direct
    w.vm.qmp("blockdev-reopen", {"options": w.nodes(w.top, [None, *w.chain][-2])})


# --- qemu-img and qemu-io ---


def cache(w):
    return "none" if w.is_direct and not w.top.is_local else "writeback"


def write_file(w, name, image_format, size, data):
    """Creates a local image. Returns its Content."""
    ranges = {
        "empty": [],
        "thin": [(0, MIB), (size // 2 - BUFFER, 2 * BUFFER)],
        "full": [(offset, MIB) for offset in range(0, min(size, 12 * MIB), MIB)],
    }[data]
    content, commands = Content().resized(size), ""
    for offset, length in ranges:
        value = w.chance.choice(PATTERNS)
        content = content.written(offset, offset + length, frozenset({value}))
        commands += f" -c '{w.write_command(value, offset, length)}'"
    w.arrange(f"c qemu-img create -q -f {image_format} {name} {size}")
    if commands:
        w.arrange(f"c qemu-io -t unsafe -f {image_format} {name}{commands}")
    return content.flushed()


@tool(
    4,
    allows_busy=True,
    command=(
        "info -U --backing-chain",
        "map -U --output=json",
        "measure -U -O qcow2",
        "check -U",
        "snapshot -U -l",
        "bench -U -c 64 -d 4",
        "compare -U",
    ),
)
def img_inspect(w, command):
    words = w.words(w.top)
    if command.startswith("snapshot"):
        words = f"'{w.url(w.top)}'"
    elif command.startswith("compare"):
        words = f"-F {w.top.format} {words} '{w.url(w.top)}'"
    # Beside a VM, these two may find a state that is half written.
    findings = {"check -U": (2, 3) if w.vm else (3,), "compare -U": (1,) if w.vm else ()}.get(command, ())
    content = w.content.uncached()
    w.tool(f"qemu-img {command} {words} > output", good=(0, *findings))
    if command.startswith("map"):
        for extent in json.loads(w.path("output").read_text()):
            if extent["zero"]:
                wrong = content.not_zero(extent["start"], extent["start"] + extent["length"])
                w.note_wrong("map", wrong, f"{extent} has data")


@tool(
    3,
    allows_busy=True,
    command=("convert", "convert", "convert -W", "convert -c", "dd"),
    image_format=FORMATS,
    is_local=BOTH,
)
def img_copy(w, command, image_format, is_local):
    # dd would write all holes of a large disk.
    command = "convert" if command == "dd" and w.content.size > 256 * MIB else command
    target = w.new_image("qcow2" if command == "convert -c" else image_format, is_local)
    content, source, copy = w.content.uncached(), w.url(w.top), w.url(target)
    names = f"bs=1M 'if={source}' 'of={copy}'" if command == "dd" else f"'{source}' '{copy}'"
    w.tool(f"qemu-img {command} -U -f {w.top.format} -O {target.format} {names}")
    if w.step.is_busy and w.vm and w.top.format == "qcow2":
        # QEMU reads zeroes past the length that the file had at the open, and so from new clusters.
        content = content.written(0, content.size, frozenset({0}), is_certain=False)
    w.copies.append((target, content))


@tool(
    4,
    has_middle=True,
    command=("convert -n", "convert -n", "convert -n", "convert", "create"),
    data=("thin", "full"),
)
def img_overwrite(w, command, data):
    def start_fault():
        if w.late_fault:
            time.sleep(1.5)
            w.midway()

    command = command if w.storage.creates(w.disk) else "convert -n"
    content = write_file(w, "source", "raw", w.content.size, "empty" if command == "create" else data)
    words = (
        f"{w.words(w.top)} {content.size}"
        if command == "create"
        else f"{'-r 3M ' * bool(w.late_fault)}-t {cache(w)} -f raw -O {w.top.format} source '{w.url(w.top)}'"
    )
    with w.changing(content), beside(start_fault):
        w.tool(f"qemu-img {command} {words}")
    if command != "convert -n" and not w.vm:
        w.chain = [w.top]


@tool(2, command=("qemu-io", "qemu-img bench"))
def img_write(w, command):
    (offset, _), *_ = places(w, "few")
    value = w.chance.choice(PATTERNS if command == "qemu-io" else range(1, 256))
    options = (
        f"-c '{w.write_command(value, offset, BUFFER)}' -c flush"
        if command == "qemu-io"
        else f"-w --pattern={value} -o {offset} -c 16 -d 4 --flush-interval=16"
    )
    content = w.content.written(offset, offset + BUFFER, frozenset({value}))
    with w.changing(content if w.vm else content.flushed()):
        w.tool(f"{command} -t {cache(w)} {options} {w.words(w.top)}")


def note_new_tables(w):
    """A VM caches the tables of its qcow2 image, so a tool that changes them is a second writer."""
    w.outcome.changes_data |= bool(w.vm) and w.top.format == "qcow2"


@tool(6, "snapshots", action=("create", "apply", "apply", "delete"), is_valid=MOSTLY)
def img_snapshot(w, action, is_valid):
    name = snapshot_name(w, action, is_valid)
    with snapshotting(w, action, name, w.content.uncached()):
        w.tool(f"qemu-img snapshot -{action[0]} {name} '{w.url(w.top)}'")
    note_new_tables(w)


@tool(2, "reopen and resize", mib=(1, 8, -3), preallocation=("off", "off", "falloc", "full"))
def img_resize(w, mib, preallocation):
    content = resized(w, mib)
    option = "--shrink" if mib < 0 else f"--preallocation={preallocation}"
    # A VM doesn't learn of the growth.
    with w.changing(w.content if w.vm and mib > 0 else content):
        w.tool(f"qemu-img resize {option} {w.words(w.top)} {content.size}")


@tool(
    3,
    "qcow2",
    command=(
        "amend -o lazy_refcounts=on",
        "amend -o refcount_bits=64",
        "bitmap --add",
        "bitmap --remove",
        "check -r all",
    ),
)
def img_metadata(w, command):
    w.tool(f"qemu-img {command} {w.words(w.top)}{' bitmap' * command.startswith('bitmap')}")
    note_new_tables(w)


@step(6, "qcow2", command=("snapshot -c backing", "snapshot -c backing", "amend -o refcount_bits=64"))
def img_backing(w, command):
    """A tool changes the wrong image: the base of a running VM's chain."""
    if len(w.chain) == 1:
        write_some(w)
        external_snapshot(w, False)
    if w.chain[0].format == "qcow2" and not w.disk.get("members"):
        w.tool(f"qemu-img {command} '{w.url(w.chain[0])}'")
        note_new_tables(w)


@tool(3, command=("create", "commit", "rebase -b ''"), is_local=BOTH)
def img_chain(w, command, is_local):
    """Beside a VM, the VM keeps its own chain."""
    chain = w.chain
    if command == "create" or len(chain) == 1:
        chain = [*chain, w.new_image("qcow2", is_local)]
        w.tool(f"qemu-img create -b '{w.url(w.top)}' -F {w.top.format} {w.words(chain[-1])}")
    if command != "create":
        w.tool(f"qemu-img {command} {w.words(chain[-1])}")
        chain = chain[:-1] if command == "commit" else chain[-1:]
    if not w.vm:
        w.chain = chain


# --- The commands of the storage ---


@tool(4, "rbd", action=("create", "create", "apply", "delete"), is_valid=MOSTLY)
def rbd_snapshot(w, action, is_valid):
    name = snapshot_name(w, action, is_valid)
    verb = {"create": "create", "apply": "rollback", "delete": "rm"}[action]
    # "@" tells a snapshot of the rbd image from a snapshot within qcow2.
    with snapshotting(w, action, name if w.top.format == "raw" else f"@{name}", w.content.uncached()):
        w.tool(f"rbd snap {verb} --no-progress {w.top.name}@{name}", "c")


@tool(
    5,
    "rbd",
    allows_busy=True,
    command=(
        "flatten disk",
        "sparsify disk",
        "object-map rebuild disk",
        "object-map check disk",
        "du disk",
        "snap create disk@nightly",
        "feature disable disk object-map",
        "rm disk",
        "trash mv disk",
        "feature enable disk exclusive-lock object-map",
        "feature disable disk object-map exclusive-lock",
        "image-meta set disk owner nobody",
        "resize -s 128M disk",
        "cp disk copy",
    ),
)
def rbd_maintenance(w, command):
    is_removal = command in ("rm disk", "trash mv disk")
    if is_removal:
        # Without a VM it is no mistake, and leaves nothing to test.
        start(w)
        if not w.step.is_busy:
            write_some(w)
    w.tool(f"rbd {command}", "c")
    w.outcome.changes_data = is_removal


@tool(0, "rbd", stage=("prepare", "execute"))
def rbd_migration(w, stage):
    """No client may have the image open when its migration is prepared."""
    if stage == "prepare":
        quit_(w, "quit")
        w.tool("rbd migration prepare disk", "c")
    else:
        w.tool("rbd migration execute --no-progress disk && c rbd migration commit --no-progress disk", "c")


@step(1, "rbd")
def rbd_break_lock(w):
    write_some(w)
    flush(w)
    w.tool(f"rbd_unlock {w.top.name} auto", "")
    # The owner learns of it with the next OSD map.
    w.sleep(2)


@tool(3, "gluster", allows_busy=True, command=("rename", "heal", "graph", "restart"))
def gluster_maintenance(w, command):
    volume = "gluster_server cli volume"
    if w.step.fault:
        # These commands would fail halfway, and leave the volume unusable for later runs.
        command = "heal"
    w.is_recovering |= command == "restart"
    w.tool(
        {
            "rename": "gfapi rename disk moved; sleep 1; gfapi rename moved disk",
            "heal": f"{volume} heal $VOLUME full || true",
            "graph": (
                f"{volume} set $VOLUME open-behind off; sleep 1; {volume} set $VOLUME open-behind on; sleep 1"
            ),
            "restart": f"{volume} stop $VOLUME; start brick0; sleep 4",
        }[command],
        "",
    )


@step(2, "quorum", writes=BOTH)
def replace_child(w, writes):
    """Removes the last child, and adds it again."""
    last, name = w.disk["layout"][2] - 1, f"disk-child{w.step.number}"
    # As docs/quorum.md has it. Only a child that is defined inline has `discard` by default.
    w.vm.add({**w.storage.child(last), "node-name": name, "discard": "unmap"})
    w.vm.qmp("x-blockdev-change", {"parent": "disk-file", "child": f"children.{last}"})
    try:
        if writes:
            write_some(w)
    finally:
        w.vm.qmp("x-blockdev-change", {"parent": "disk-file", "node": name})


@tool(2, "quorum", mib=(-1, 0, 1), index=(0, -1), request=("read", "write -P 1"))
def wrong_child(w, mib, index, request):
    """One child is the disk of another VM. The other children are copies, so the scenario's disk stays."""
    node, content = w.storage.node("disk"), write_file(w, "other", "raw", (4 + mib) * MIB, "full")
    node["children"] = [{"driver": "null-co", "size": 4 * MIB, "read-zeroes": True} for _ in node["children"]]
    node["children"][index] = {"driver": "file", "filename": "other"}
    try:
        w.tool(f"qemu-io -f raw -c '{request} 0 64k' 'json:{json.dumps({'file': node})}'")
    finally:
        w.outcome.changes_data = bool(content.violations(0, w.path("other").read_bytes()[:MIB]))


# --- Replication ---


def start_replication(w, vm):
    """Adds the nodes of COLO above the disk. Returns the name of the top node."""
    side = w.disk["layout"][0]
    node = {"driver": "replication", "node-name": "disk-replication", "mode": side, "discard": "unmap"}
    if side == "primary":
        vm.add({**node, "file": {"driver": w.top.format, "file": w.storage.child(1)}})
    else:
        for name, backing in (("disk-hidden", "disk"), ("disk-active", "disk-hidden")):
            write_file(w, name, "qcow2", w.content.size, "empty")
            vm.add(
                {
                    "driver": "qcow2",
                    "node-name": name,
                    "file": {"driver": "file", "filename": name},
                    "backing": backing,
                }
            )
        vm.add({**node, "top-id": "disk-top", "file": "disk-active"})
        vm.qmp("nbd-server-start", {"addr": {"type": "unix", "data": {"path": f"{vm.name}.nbd"}}})
        vm.qmp("block-export-add", {"type": "nbd", "id": "disk", "node-name": "disk", "writable": True})
    vm.add(
        {
            "driver": "quorum",
            "node-name": "disk-top",
            "read-pattern": "fifo",
            "vote-threshold": 1,
            "discard": "unmap",
            "children": ["disk"] * (side == "primary") + ["disk-replication"],
        }
    )
    vm.qmp("xen-set-replication", {"enable": True, "primary": side == "primary"})
    w.replica = w.content if side == "secondary" else None
    return "disk-top"


@step(8, "replication")
def primary_writes(w):
    if w.replica:
        (offset, length), *_ = places(w, "scattered")
        value = w.chance.choice(PATTERNS)
        write = offset, offset + length, frozenset({value})
        w.replica = w.replica.written(*write, is_certain=False)
        w.tool(
            f"qemu-io -f raw -c '{w.write_command(value, offset, length)}' "
            f"'nbd+unix:///disk?socket={w.vm.name}.nbd'"
        )
        w.replica = w.replica.written(*write).flushed()


@step(8, "replication")
def checkpoint(w):
    """As in COLO, an error of the replication prevents the checkpoint."""
    if (status := w.vm.qmp("query-xen-replication-status"))["error"]:
        raise Failed(status.get("desc", ""))
    with w.changing(w.replica or w.content):
        w.vm.qmp("xen-colo-do-checkpoint")


@step(3, "replication")
def failover(w):
    is_primary = w.disk["layout"][0] == "primary"
    if is_primary:
        w.vm.qmp("x-blockdev-change", {"parent": "disk-top", "child": "children.1"})
    elif w.replica:
        w.vm.qmp("nbd-server-stop")
        w.replica = w.replica.mixed(w.content)
    w.vm.qmp("xen-set-replication", {"enable": False, "primary": is_primary, "failover": True})
    w.log("sleep 3")
    for _ in w.polls():
        graph = w.vm.machine.raw("x-debug-query-block-graph", {}, w.time_left())
        if all(node["type"] != "block-job" for node in graph["nodes"]):
            break
    if any(edge["name"] == "hidden disk" for edge in graph["edges"]):
        raise Failed("the failover has failed")
    w.replica = None


# --- Looking at the servers, and the end of each run ---


@step(0, "guest", needs_vm=False)
def inspect(w):
    """Waits for the recovery from earlier faults, flushes, and looks at what the servers have."""
    try:
        if w.vm:
            if w.is_recovering and w.storage.needs_heal(w.disk):
                # As docs/gluster.md says: a write opens the image on a brick that has returned.
                write_some(w)
            flush(w)
    finally:
        w.start_clock()
        w.outcome.left.update(w.storage.inspect(w))
        w.is_recovering = False


@tool(0)
def read_with_c(w):
    w.check_image(w.top, w.content)
    for (image, name), content in w.snapshots.items():
        if image == w.top.name:
            w.check_readable(w.top, content, name)


@tool(0)
def check_with_c(w):
    w.outcome.left.update(w.storage.check(w))
    if w.top.format == "qcow2":
        # Status 3 is for leaked clusters, which any crash may leave.
        w.read(f"check {w.words(w.top)}", good=(0, 3))
