#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The parts of tests/differential that need no server: the verdict, the repeats, the shrinking, the
content."""

import argparse
import collections
import contextlib
import itertools
import os
import sys
import tomllib

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(TOP, "tests", "differential"))
import run  # noqa: E402
from content import MIB, SECTOR, Content, data_of  # noqa: E402
from exceptions import COSTS, FULL_POOL, NO_VOTERS, OPERATIONS, YANKED, trades_of  # noqa: E402
from scenario import CHOICES, Fault, Step, generate  # noqa: E402
from steps import KINDS  # noqa: E402
from storage import FAULTS, STORAGES  # noqa: E402
from verdict import Cost, Outcome, Run, Status, costs, faults  # noqa: E402
from vm import Failed  # noqa: E402
from world import World  # noqa: E402

LAST = Step(9, "flush")
SCENARIO = generate("rbd", 1)._replace(
    disk={
        "layout": "default",
        "encryption": None,
        "is_striped": False,
        "copy_on_read": False,
        "format": "raw",
        "cache": "none",
        "size": MIB,
    },
    steps=[
        *(Step(number, "flush", {}, Fault("silent", "osd", 1, "before"), True) for number in range(1, 9)),
        LAST,
    ],
)
FAILED, FATAL, BLOCKED = ({"status": status} for status in (Status.FAILED, Status.FATAL, Status.BLOCKED))
CRASHED, VOID = {"status": Status.CRASHED}, {"status": Status.VOID}
WRONG, OTHER_SECTOR = {"wrong": {"disk": {0}}}, {"wrong": {"disk": {1}}}
MEMBERS, TWO_WRITERS = "quorum create", "two writers would corrupt it"


def result(operations=1000, space=100 * MIB, received=0, sent=0, step=LAST, log="", **outcome):
    traffic = collections.Counter(received=received, sent=sent)
    cost = Cost(collections.Counter(op=operations), space, 10, traffic)
    return Run({step.number: Outcome(step, **outcome)}, cost, [log])


def rules(c, ours):
    c, ours = result(**c), result(**ours)
    return [finding.rule for finding in (*faults([c], ours), *costs(c, ours))]


class Lab:
    """outcome(parts, sides) has the arguments of result() for each run."""

    def __init__(self, outcome):
        self._outcome = outcome

    def run(self, scenario, sides="c", _=None):
        return result(**self._outcome(set(scenario.parts()), sides))

    judge = run


def reported(c, ours):
    """The rule that fails a scenario, or None. Each side has a list of its runs; the last one repeats."""
    runs = {"c": c, "ours": ours}
    runs = {side: itertools.chain(some, itertools.repeat(some[-1])) for side, some in runs.items()}
    args = argparse.Namespace(sides=["ours"], effort="repeat")
    try:
        with contextlib.redirect_stdout(None):
            run.search(Lab(lambda _, sides: next(runs[sides])), SCENARIO, args)
    except run.Found as found:
        return found.args[0].finding.rule
    return None


def shrunk(fails):
    case = run.Case(SCENARIO, "ours", None, next(costs(result(), result(**FAILED))))
    lab = Lab(lambda parts, sides: FAILED if sides == "ours" and fails(parts) else {})
    return run.shrink(lab, case).scenario.parts()


def admitted(driver, fault, c, ours, **step):
    """The trades that admit the only cost of a step with a fault."""
    layout = "default" if driver == "rbd" else ("fifo", 1, 2)
    scenario = SCENARIO._replace(driver=driver, disk=SCENARIO.disk | {"layout": layout})
    step = LAST._replace(fault=Fault(*fault, "before"), **step)
    c, ours = result(step=step, **c), result(step=step, **ours)
    (finding,) = costs(c, ours)
    return trades_of(scenario, c, ours, finding)


def admitted_after_yank(number):
    """The trades that admit an error in step 9 of 10, if a member is yanked in the step `number`."""
    scenario = SCENARIO._replace(driver="quorum", disk=SCENARIO.disk | {"layout": ("fifo", 1, 2)})
    c, ours, later = result(), result(**FAILED, log=MEMBERS), Step(10, "flush")
    ours.outcomes[later.number] = Outcome(later)
    for step in (LAST, later):
        ours.commands.extend([f"# {step}", *[YANKED] * (step.number == number)])
    return trades_of(scenario, c, ours, next(costs(c, ours)))


def after_kill(kind, name):
    """The trades that admit one more of `name` on the servers, after a kill and a step of this kind."""
    c, ours = result(), result(left=collections.Counter([name]))
    earlier = {step.number: Outcome(step) for step in (Step(1, "kill"), Step(2, kind))}
    ours = ours._replace(outcomes=earlier | ours.outcomes)
    return trades_of(SCENARIO, c, ours, next(costs(c, ours)))


def verdicts():
    yield "wrong data is worse", rules({}, WRONG), ["wrong data"]
    yield "wrong data that C has too is not worse", rules(WRONG, WRONG), []
    yield "wrong data where C fails is worse", rules(FAILED, WRONG), ["wrong data"]
    yield "wrong data in another sector than C's is worse", rules(OTHER_SECTOR, WRONG), ["wrong data"]
    misread = WRONG | {"is_misread": True}
    yield "C's wrong data excuses none on a disk that it misreads", rules(WRONG, misread), ["wrong data"]
    yield "an error is worse than a wait", rules({"seconds": 70}, {"status": Status.RETRIED}), ["retried"]
    yield "a wait is worse than none", rules({"seconds": 1}, {"seconds": 20}), ["slow"]
    yield "a success where C fails is not worse", rules(FAILED, {"changes_data": True}), []
    yield (
        "a change that C refuses is worse",
        rules({**FAILED, "is_refusal": True}, {"changes_data": True}),
        ["changes data where C refuses"],
    )
    yield "a crash of a process with C says nothing", rules({}, VOID), []
    yield "our crash where C crashes is worse", rules(VOID, CRASHED), ["crashed"]
    yield "our crash after C's is worse", rules({**VOID, "step": Step(1, "flush")}, CRASHED), ["crashed"]
    both = Outcome(LAST, **CRASHED)
    both.worsen(Status.VOID)
    yield "a crash of C doesn't hide ours in a mixed run", both.status, Status.CRASHED
    yield "an error on an image that C has corrupted says nothing", rules({"is_corrupt": True}, FAILED), []
    yield "a hang on that image is worse", rules({"is_corrupt": True}, BLOCKED), ["blocked"]
    yield "costs at the limit are not worse", rules({}, {"operations": 1400, "space": 134 * MIB}), []
    yield (
        "costs above it are worse",
        rules({}, {"operations": 1401, "space": 135 * MIB}),
        ["operations", "space"],
    )
    yield (
        "bytes above the limit are worse",
        [rules({"received": 10 * MIB}, {"received": count}) for count in (17 * MIB, 18 * MIB)],
        [[], ["bytes received"]],
    )
    left = {"left": collections.Counter(locks=1)}
    yield "more state on the servers is worse", (rules({}, left), rules(left, left)), (["locks"], [])


def panics():
    world = World(SCENARIO, "ours", None, STORAGES["rbd"], "")
    world.begin(LAST)
    world.note_crash("ours", False, "thread '<unnamed>' panicked at src/lib.rs:1:1:\nwrong\n")
    yield "a panic of a thread is a crash", world.outcome.status, Status.CRASHED


def refusals():
    for image, is_kept in (("disk", True), ("other", False)):
        world = World(SCENARIO, "ours", None, STORAGES["rbd"], "")
        world.begin(SCENARIO.steps[0])
        world.vm, world.content = True, Content().resized(SECTOR)
        world.shell = lambda *_, image=image: (1, f"image '{image}' is in use by X, and {TWO_WRITERS}")
        with contextlib.suppress(Failed), world.changing(world.content.written(0, SECTOR, frozenset({1}))):
            world.tool("qemu-io")
        wrong = world.content.violations(0, data_of(1, 0, SECTOR))
        yield f"only a refusal for the VM's image rules a change out: {image}", bool(wrong), is_kept


def blamed(sides, *steps):
    """The findings of a costly run with wrong data and an error in each step. A step is given by whether its
    process starts beside a VM. In a mixed run such a process has our drivers, and any other has QEMU's."""
    scenario = SCENARIO._replace(disk=SCENARIO.disk | {"beside_c": True})
    world = World(scenario, sides, None, STORAGES["rbd"], "")
    c, ours = result()._replace(outcomes={}), result(operations=2000)._replace(outcomes={})
    for step, world.vm in zip(SCENARIO.steps, steps):
        world.begin(step)
        world.next_side()
        world.note_wrong("disk", {0}, "")
        world.outcome.worsen(Status.FAILED)
        c.outcomes[step.number], ours.outcomes[step.number] = Outcome(step), world.outcome
    return [finding.key() for finding in (*faults([c], ours), *costs(c, ours))]


def mixed_runs():
    yield "a mixed run without our drivers has no finding", blamed("mixed", False, False), []
    yield (
        "a mixed run counts from its first process with our drivers",
        blamed("mixed", False, True, False),
        [("wrong data", 2), ("wrong data", 3), ("failed", 2), ("failed", 3), ("operations", None)],
    )
    yield "a control run counts without our drivers", len(blamed("c", False)), 3


def repeats():
    yield "wrong data in one run fails", reported([{}], [WRONG, {}]), "wrong data"
    yield "a hang in one run fails", reported([{}], [BLOCKED, {}]), "blocked"
    yield "wrong data that a later run of C has too passes", reported([{}] * 5 + [WRONG], [WRONG]), None
    yield "other wrong data of C excuses none", reported([{}, OTHER_SECTOR], [WRONG, {}]), "wrong data"
    for step in SCENARIO.ENDING[-2:]:
        good = {"step": step}
        for what, status in (("an error", FAILED), ("a crash of C", VOID)):
            bad = good | status
            yield f"{what} in one run's {step.kind} fails", reported([good], [bad, good]), "damaged image"
            yield f"{what} in C's {step.kind} too passes", reported([good] * 3 + [bad], [bad]), None
    good = {"step": SCENARIO.steps[0]}
    bad = good | FAILED
    yield "a crash while an error is repeated fails", reported([good], [bad, good | CRASHED, good]), "crashed"
    yield "an error of every second run fails", reported([good], [bad, good] * 3), "failed"
    yield "an error of one run with a fault passes", reported([good], [bad, good]), None
    yield "an error that a later run of C has too passes", reported([good] * 6 + [bad], [bad]), None
    for status in (Status.RETRIED, Status.FAILED, Status.FATAL):
        rule, once = status.name.lower(), [{"status": status}, {}]
        yield f"one run without a fault fails if it has {rule}", reported([{}], once), rule
    yield "that error passes if a later run of C has it", reported([{}] * 5 + [FAILED], [FAILED, {}]), None
    yield "that error fails while a cost is repeated", reported([{}], [{"seconds": 20}, FAILED, {}]), "failed"
    yield "shrinking keeps what is needed", shrunk(lambda parts: {"2", "5f"} <= parts), ["2", "5", "5f", "9"]
    yield "shrinking keeps one of two alternatives", len(shrunk(lambda parts: {"2", "7"} & parts)), 2


def exceptions():
    down, frozen, reader = ("down", "nbd0", 8), ("frozen", "vm", 38), {**FAILED, "has_reader": True}
    yield (
        "an error instead of wrong data is admitted",
        admitted("quorum", down, WRONG, FAILED),
        ["no-old-data"],
    )
    yield "a dead VM instead of wrong data is not", admitted("quorum", down, WRONG, FATAL), []
    blocklisted = {**reader, "log": "blocklisted"}
    yield "a blocklisted reader is admitted", admitted("rbd", frozen, {}, blocklisted), ["frozen-reader"]
    yield "another error after a freeze is not", admitted("rbd", frozen, {}, reader), []
    slow, refused = ("slow", "osd", 1), {**FAILED, "is_second_writer": True}
    yield "a refused second writer is admitted", admitted("rbd", slow, {}, refused), ["second-writer"]
    yield "a dead VM after that refusal is not", admitted("rbd", slow, {}, refused | FATAL), []
    corrupt = WRONG | {"is_corrupt": True}
    yield "C's second writer excuses no wrong data", rules(corrupt, refused | WRONG), ["wrong data"]

    def beside_lock(action, has_reader):
        c, ours = {**FAILED, "is_refusal": True}, {"changes_data": True, "has_reader": has_reader}
        return admitted("rbd", ("locked", "disk", 8), c, ours, arguments={"action": action})

    yield "a VM's lock keeps a user's lock out", beside_lock("delete", True), ["read-lock"]
    yield "that admits no rollback", beside_lock("apply", True), []
    yield "it admits nothing beside a guest that has written", beside_lock("delete", False), []
    yield "block status may leave a dead lock", after_kill("img_copy", "dead locks"), ["dead-owner-status"]
    yield "a writer may not", after_kill("img_write", "dead locks"), []
    yield "a start may blocklist a dead owner", after_kill("start", "blocklist entries"), ["early-blocklist"]
    yield "block status may not", after_kill("img_copy", "blocklist entries"), []
    stale = {"wrong": {"disk": set(range(MIB // SECTOR))}}
    yield (
        "the space of a resync is admitted",
        admitted("quorum", down, stale, {"space": 135 * MIB}),
        ["resync"],
    )
    yield "more space is not", admitted("quorum", down, stale, {"space": 136 * MIB}), []
    yield (
        "the operations of several trades add up",
        [admitted("quorum", down, {}, {"operations": count, "log": MEMBERS}) for count in (1471, 1472)],
        [["resync", "member-probes", "member-chunks"], []],
    )
    yield "an error after a yank is admitted", admitted_after_yank(9), ["member-yank"]
    yield "an error before a yank is not", admitted_after_yank(10), []

    def in_stall(servers, kind):
        ours = {**FAILED, "seconds": 15, "log": MEMBERS}
        return admitted("quorum", ("silent", servers, 20), {}, ours, kind=kind)

    yield "a drain without enough members may fail", in_stall("nbd0 nbd1", "mirror"), ["member-disconnect"]
    yield "a drain with enough members may not", in_stall("nbd0", "mirror"), []
    yield "a guest's request has to wait for them", in_stall("nbd0 nbd1", "requests"), []

    def without_voters(server, kind):
        return admitted("quorum", ("down", server, 8), {}, {**FAILED, "log": NO_VOTERS}, kind=kind)

    yield "a stale member alone may fail a write", without_voters("nbd0", "replace_child"), ["member-voters"]
    yield "a current member alone may not", without_voters("nbd1", "replace_child"), []

    def on_full(servers, request):
        ours = {**FAILED, "message": f"the guest's {request} 0 4096 fails", "log": NO_VOTERS}
        return admitted("quorum", ("full", servers, 8), {}, ours, kind="requests")

    yield "zeroes may fail without superblocks", on_full("nbd0 nbd1", "write -z"), ["member-full"]
    yield "a read may not", on_full("nbd0 nbd1", "read"), []
    yield "zeroes with enough superblocks may not", on_full("nbd0", "write -z"), []
    full = ("full", "osd", 70)
    yield (
        "a wait in a full pool admits three operations a second",
        [admitted("rbd", full, {}, {"operations": count, "log": FULL_POOL}) for count in (1610, 1611)],
        [["full-pool-checks"], []],
    )
    yield (
        "the read-ahead admits only bytes that are read",
        [
            admitted("rbd", full, {}, ours)
            for ours in ({"sent": 36 * MIB}, {"sent": 37 * MIB}, {"received": 5 * MIB})
        ],
        [["read-ahead"], [], []],
    )
    final = {"step": SCENARIO.ENDING[-1], "log": YANKED}
    yield "no trade admits a damaged final image", reported([final], [final | FAILED]), "damaged image"

    def in_outage(request):
        ours = {**FAILED, "message": f"the guest's {request} fails"}
        return admitted("quorum", ("down", "nbd0 nbd1", 8), {"seconds": 8}, ours, kind="requests")

    yield "a failed flush of all children is admitted", in_outage("flush"), ["all-at-once"]
    yield "a failed write is not", in_outage("write -q -P 1 0 512"), []

    def fatal(kind, servers):
        return admitted("quorum", ("down", servers, 20), {"seconds": 20}, {"status": Status.FATAL}, kind=kind)

    yield "a replug that fails on all children is admitted", fatal("replug", "nbd0 nbd1"), ["all-at-once"]
    yield "a replug that fails on one child is not", fatal("replug", "nbd0"), []
    yield "no other step may cost the VM", fatal("migrate", "nbd0 nbd1"), []

    def after_exit(entries):
        left = collections.Counter({"blocklist entries": entries})
        return admitted("rbd", ("silent", "osd", 70), {}, {"log": "is not closed after 60 s", "left": left})

    yield "an exit that leaves its lock admits a blocklist entry", after_exit(1), ["exit-leaves-lock"]
    yield "it admits no second entry", after_exit(2), []

    def slow_exit(is_overloaded):
        ours = {"seconds": 50, "is_overloaded": is_overloaded}
        return admitted("gluster", ("slow", "brick0", 1), {}, ours, kind="quit")

    yield "a slow exit on an overloaded host is admitted", slow_exit(True), ["slow-exit"]
    yield "a slow exit on an idle host is not", slow_exit(False), []
    with open(os.path.join(TOP, "tests", "differential", "trades.toml"), "rb") as file:
        trades = tomllib.load(file)
    yield "the exceptions are the listed trades", {*COSTS, *OPERATIONS} ^ set(trades), set()
    unexplained = [name for name, trade in trades.items() if not (trade.get("cost") and trade.get("gain"))]
    yield "each trade has a cost and a gain", unexplained, []


def contents():
    written, zero = Content().resized(4 * SECTOR).written(SECTOR, 3 * SECTOR, frozenset({300})), bytes(SECTOR)
    first, second = (data_of(300, number * SECTOR, SECTOR) for number in (1, 2))
    half = zero + first + zero + zero
    yield "a writer may read its write", written.violations(0, zero + first + second + zero), set()
    yield "a writer has to read its write", written.violations(0, half), {2}
    yield "sectors out of order are wrong", written.violations(SECTOR, second + first), {1, 2}
    yield "bytes out of order are wrong", written.violations(SECTOR, first[::-1] + second), {1}
    yield "a kill may lose an unflushed write", written.uncached().violations(0, half), set()
    yield "a kill may not lose a flushed write", written.flushed().uncached().violations(0, half), {2}


def scenarios():
    steps = [step for driver in STORAGES for seed in range(200) for step in generate(driver, seed).steps]
    yield "a seed always gives the same scenario", generate("rbd", 7), generate("rbd", 7)
    yield "every kind of step occurs", {step.kind for step in (*steps, *SCENARIO.ENDING)}, set(KINDS)
    yield "every kind of fault occurs", {step.fault.kind for step in steps if step.fault}, set(FAULTS)
    disks = [generate("rbd", seed).disk for seed in range(500)]
    choices = STORAGES["rbd"].CHOICES | {key: CHOICES[key] for key in ("cache", "snapshot")}
    settings = [(key, value) for key, values in choices.items() for value in dict.fromkeys(values)]
    pairs = {pair for pair in itertools.combinations(settings, 2) if pair[0][0] != pair[1][0]}
    yield (
        "any two settings of an rbd image meet, apart from a journal and encryption",
        {
            (one[1], other[1])
            for one, other in pairs
            if not any({one, other} <= disk.items() for disk in disks)
        },
        set(itertools.product(("journal", "all"), ("luks1", "luks2"))),
    )


def checks():
    """Yields a name, what was found, and what is right."""
    return itertools.chain(
        verdicts(), panics(), refusals(), mixed_runs(), repeats(), exceptions(), contents(), scenarios()
    )


def main():
    status = 0
    for name, found, right in checks():
        print(f"ok - differential: {name}" if found == right else f"not ok - differential: {name}\n# {found}")
        status |= found != right
    return status


if __name__ == "__main__":
    sys.exit(main())
