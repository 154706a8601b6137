# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs bench: compares QEMU's rbd driver with ours on the operator's cluster.

As in `check`, a process without privileges does all that concerns Ceph. A second one removes the image,
however the first has ended.
"""

import argparse
import contextlib
import functools
import json
import os
import signal
import statistics
import sys
from collections.abc import Callable, Generator, Iterator
from typing import Any

from .. import ceph_keys, privileges
from ..check import drivers
from ..check.ceph import QUIET, check_libraries
from ..check.command import absolute
from ..check.disks import Client
from ..images import Progress
from ..privileges import Failure
from ..processes import escaped
from . import measure
from .scratch import Scratch

PROVIDERS = QEMU, US = "qemu", "qemu-block-rs"
WORKLOADS = 4

Message = dict[str, Any]
Work = Callable[[Scratch], Iterator[Message]]


def unprivileged(options: argparse.Namespace, work: Work, keep: list[int]) -> Generator[Message, None, None]:
    """The messages of `work`, which runs as the Ceph client of the options. Raises Failure."""

    def as_client(access: ceph_keys.Access) -> Generator[Message, None, None]:
        (key,) = access.keys.values()
        settings = {**QUIET, **({"key": key} if key else {})}
        words = [*access.arguments, *(f"--{name}={value}" for name, value in settings.items())]
        os.environ["CEPH_ARGS"] = " ".join([os.environ.get("CEPH_ARGS", ""), *words]).strip()
        with ceph_keys.copy_of(access) as conf:
            yield from work(Scratch(options.pool, options.namespace, options.image, options.id, conf))

    return privileges.stream(
        as_client,
        keep=keep,
        collect=lambda: [ceph_keys.collect(options.conf, [Client(options.id)], options.keyring)],
    )


def measured(modules: dict[str, drivers.Module], rounds: int, scratch: Scratch) -> Iterator[Message]:
    """An empty message before the image is created, and then one for each sample."""
    if scratch.exists():
        raise Failure(f"{scratch.name} exists already")
    yield {}
    with contextlib.ExitStack() as stack:
        tools = {name: stack.enter_context(measure.tools_with(module)) for name, module in modules.items()}
        disk = stack.enter_context(measure.boot_disk())
        for number in range(rounds):
            # Neither driver always meets a cluster that the other has just loaded.
            for provider in PROVIDERS[:: -1 if number % 2 else 1]:
                scratch.remove()
                scratch.create()
                for sample in tools[provider].samples(scratch, disk):
                    yield {"provider": provider, **sample._asdict()}


def removed(scratch: Scratch) -> Iterator[Message]:
    scratch.remove()
    yield {}


def tell(text: str) -> None:
    # The image is removed also after the terminal has gone.
    with contextlib.suppress(OSError):
        print(escaped(f"qemu-block-rs: {text}"), file=sys.stderr)


def remove_image(options: argparse.Namespace) -> bool:
    """Whether the image is gone. If not, the operator has been told."""
    is_gone, spec = False, "/".join(filter(None, (options.pool, options.namespace, options.image)))
    try:
        tell(f"removing {spec}")
        is_gone = bool(list(unprivileged(options, removed, [])))
    except Failure as failure:
        tell(str(failure))
    finally:
        if not is_gone:
            tell(f"the image {spec} may be left; remove it with `rbd rm`")
    return is_gone


def results(samples: list[Message]) -> Iterator[Message]:
    """For each workload the median of each driver, and our speed as a multiple of that of QEMU's driver."""
    for workload, unit in dict.fromkeys((sample["workload"], sample["unit"]) for sample in samples):
        values = {
            name: [one["value"] for one in samples if (one["workload"], one["provider"]) == (workload, name)]
            for name in PROVIDERS
        }
        medians = {name: statistics.median(own) for name, own in values.items()}
        speed = medians[QEMU] / medians[US] if unit == "s" else medians[US] / medians[QEMU]
        yield {"workload": workload, "unit": unit, **medians, "speed": speed, "samples": values}


def table(rows: list[Message], rounds: int) -> Iterator[str]:
    line = "{:<30} {:>14} {:>14} {:>6}".format
    yield line("WORKLOAD", "QEMU'S DRIVER", "QEMU-BLOCK-RS", "SPEED")
    for row in rows:
        figures = (f"{row[name]:.{2 if row['unit'] == 's' else 0}f} {row['unit']}" for name in PROVIDERS)
        yield line(row["workload"], *figures, f"{row['speed']:.2f}")
    yield f"Medians of {rounds} round{'s' * (rounds > 1)}. A speed of 2 is twice as fast as QEMU's driver."


def parse(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="qemu-block-rs bench",
        description=(
            "Runs an import, a boot and random I/O with QEMU's rbd driver and with ours, and prints both "
            "results. Works before the switch. It creates a scratch image of 4 GiB, writes about 300 MiB to "
            "it for each driver and round, and removes it."
        ),
    )
    parser.add_argument("place", metavar="POOL[/NAMESPACE]", help="where the scratch image is created")
    parser.add_argument("--id", metavar="USER", default="admin", help="the Ceph user (default: admin)")
    parser.add_argument("--conf", type=absolute, metavar="FILE", help="Ceph's configuration file")
    parser.add_argument("--keyring", type=absolute, metavar="FILE", help="the user's keyring")
    parser.add_argument("--rounds", type=int, default=3, metavar="N", help="runs of each driver (default: 3)")
    parser.add_argument(
        "--modules", metavar="DIRECTORY", help="take our block-rbd.so from here, and not from the package"
    )
    parser.add_argument("--json", action="store_true", help="print JSON, with all samples")
    options = parser.parse_args(words)
    options.pool, _, options.namespace = options.place.partition("/")
    options.conf = options.conf or ceph_keys.default_conf()
    options.image = f"qemu-block-rs-bench-{os.urandom(8).hex()}"
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.id.startswith("client."):
        parser.error(f"write --id {options.id.removeprefix('client.')}")
    if not options.conf:
        parser.error("there is no /etc/ceph/ceph.conf; give --conf")
    if options.keyring and not os.access(options.keyring, os.R_OK):
        parser.error(f"can't read {options.keyring}")
    return options


def main(words: list[str]) -> int:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    options = parse(words[1:])
    messages: list[Message] = []
    try:
        check_libraries()
        modules = {QEMU: drivers.qemus_module(), US: drivers.our_module(options.modules)}
        # Nothing that Ceph's configuration names may come from the working directory.
        os.chdir("/")
        work = functools.partial(measured, modules, options.rounds)
        stream = unprivileged(options, work, [module.descriptor for module in modules.values()])
        with contextlib.closing(stream), Progress(f"measuring on {options.image}") as progress:
            for done, message in enumerate(stream):
                messages.append(message)
                progress.show(100 * done / (WORKLOADS * len(PROVIDERS) * options.rounds))
    except Failure as failure:
        tell(str(failure))
        return 1
    finally:
        is_gone = not messages or remove_image(options)
    rows = list(results(messages[1:]))
    print(json.dumps(rows) if options.json else "\n".join(map(escaped, table(rows, options.rounds))))
    return 0 if is_gone else 1
