# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs status [--json]: which drivers QEMU takes and why, and which the running programs have
loaded.

Exit status as for a monitoring plugin: 0 ok, 1 warning, 2 critical, 3 unknown. docs/qemu-block-rs.1 has the
details.
"""

import json
import os
import shutil
import subprocess
import sys
from typing import Any, NamedTuple

from . import demand, processes
from . import installation as machine
from .monitor import survey

HELP = """usage: qemu-block-rs status [--json]

Which drivers QEMU takes and why, and which the running programs have loaded.

options:
  -h, --help  show this help message and exit
  --json      print JSON

Exit status: 0 ok, 1 warning, 2 critical, 3 unknown."""
STATES = ("ok", "warning", "critical", "unknown")
OK, WARNING, CRITICAL, UNKNOWN = STATES
# Who provides a driver.
US, QEMU, ON_REQUEST, NOBODY = "qemu-block-rs", "qemu", "on-request", "none"
SHOWN = {
    US: "qemu-block-rs",
    QEMU: "QEMU's own",
    ON_REQUEST: "on request",
    NOBODY: "none",
    UNKNOWN: "unknown",
}
GLUSTER_CLIENTS = {
    "unfixed": "; a replicated volume, without our translator",
    "replaced": "; a replicated volume, with a translator of Gluster that is no longer installed",
}
GLUSTER_ADVICE = (
    "Without our translator, a Gluster brick that returns can destroy flushed data.",
    "A VM gets it when it starts with our gluster driver, on a host that has the translator.",
)
# What is being done about missing modules without qemu-block-rs-auto.
NO_REBUILD = "nothing on this host builds it"

# The JSON of the command, or a part of it.
Entry = dict[str, Any]


class Host(NamedTuple):
    """`stamp`: of the installed QEMU. `version`: of our package. `wanted`: the drivers that the settings
    name. `has_fixed_package`: whether Gluster's own translator has our fix. `in_use`: the drivers that its
    VMs ask for."""

    stamp: str | None
    version: str | None
    wanted: list[str]
    has_fixed_package: bool
    in_use: set[str]


class Selection(NamedTuple):
    """What a QEMU that starts now uses for a driver."""

    provider: str
    state: str
    reason: str
    module: str | None
    version: str | None


def has_rebuild() -> bool:
    return os.path.exists(f"{machine.TOOLS}/rebuild")


def rebuild_state(path: str, stamp: str | None, host: Host) -> tuple[bool, str]:
    """Whether the last rebuild for a build of QEMU or Gluster has failed, and what is being done about files
    that are missing or outdated. `path`: its record."""
    if not has_rebuild():
        return False, NO_REBUILD
    last = machine.last_rebuild(path)
    if (last.get("stamp"), last.get("version")) != (stamp, host.version) or last["result"] == "done":
        return False, "qemu-block-rs-auto.service will build it"
    if last["result"] != "running":
        return True, f"the rebuild has failed: {last['reason']}"
    if os.path.exists(f"{processes.PROC}/{last['pid']}"):
        return False, f"the rebuild is {last['reason']}"
    return True, f"the rebuild was killed while {last['reason']}"


def why_not_built(driver: str, host: Host) -> str:
    for folder in (machine.REBUILT, machine.OURS):
        if reason := machine.why_missing(f"{folder}/{host.stamp}/block-{driver}.so"):
            return f"its build has failed: {reason}"
    return rebuild_state(machine.LAST_REBUILD, host.stamp, host)[1]


def why_no_module(driver: str, host: Host) -> str:
    return f"there is no module for this build of QEMU; {why_not_built(driver, host)}"


def part_problem(part: machine.GlusterPart, host: Host) -> Entry:
    if reason := machine.why_missing(machine.rebuilt_part(part)):
        cause = f"its build has failed: {reason}"
    else:
        cause = rebuild_state(machine.LAST_GLUSTER_REBUILD, machine.gluster_build(), host)[1]
    return {"state": WARNING, "reason": f"{part.loss}; {cause}"}


def is_outdated(binary: machine.Binary, host: Host) -> bool:
    """Whether one of our modules is from another version of the package than the installed one. A module
    that was built by hand names no version."""
    return binary.version not in (None, host.version)


def our_selection(provider: str, driver: str, module: str, host: Host) -> Selection:
    binary = machine.binary_at(module)
    if is_outdated(binary, host):
        # The module of a package hides a rebuilt one.
        advice = (
            why_not_built(driver, host)
            if module.startswith(f"{machine.REBUILT}/")
            else "upgrade or remove its package, qemu-block-rs-modules-*"
        )
        reason = f"the module is of {binary.version}, and there is none of {host.version}; {advice}"
        return Selection(provider, WARNING, reason, module, binary.version)
    if module.startswith(f"{machine.REBUILT}/"):
        reason = "rebuilt for this build of QEMU"
    else:
        reason = (
            "from qemu-block-rs-modules"
            if module.startswith(f"{machine.OURS}/")
            else "a module that was put there by hand"
        )
    return Selection(
        provider,
        OK,
        f"with `qemu-block-rs run`: {reason}" if provider == ON_REQUEST else reason,
        module,
        binary.version,
    )


def selection(driver: str, host: Host) -> Selection:
    """What a QEMU that is started now uses for a driver."""
    link, ours = f"{machine.QEMU_MODULES}/block-{driver}.so", machine.module_for(host.stamp, driver)
    if driver not in demand.switchable():
        if ours:
            return our_selection(ON_REQUEST, driver, ours, host)
        provider = QEMU if driver in demand.BUILT_IN else NOBODY
        if driver in host.in_use:
            reason = f"VMs that ask for it don't start, as {why_no_module(driver, host)}"
            return Selection(provider, CRITICAL, reason, None, None)
        return Selection(provider, WARNING, why_no_module(driver, host), None, None)
    module = os.path.realpath(link)
    binary = machine.binary_at(module)
    if binary.stamp != host.stamp:
        return Selection(
            NOBODY,
            CRITICAL,
            f"{link} is no module of this build of QEMU, so VMs with such a disk don't start",
            module,
            None,
        )
    if binary.is_ours and driver not in host.wanted:
        reason = f"but it is not in DRIVERS; run `qemu-block-rs disable {driver}`, or `enable {driver}`"
        return Selection(US, WARNING, reason, module, binary.version)
    if binary.is_ours:
        return our_selection(US, driver, module, host)
    if driver not in host.wanted and driver in host.in_use and not ours:
        reason = f"also for the VMs with QEMU_MODULE_DIR={machine.TOOLS}/on, as {why_no_module(driver, host)}"
        return Selection(QEMU, WARNING, reason, module, None)
    if driver not in host.wanted:
        reason = f"not in DRIVERS; `qemu-block-rs enable {driver}` switches to ours"
        return Selection(QEMU, OK, reason, module, None)
    if not os.path.islink(link):
        reason = f"{link} is not the package's link"
    elif ours:
        reason = "ours is not selected; `qemu-block-rs select` does that"
    else:
        reason = why_no_module(driver, host)
    return Selection(QEMU, WARNING, f"without our protections, as {reason}", module, None)


def module_entry(is_wanted: bool, is_allowed: bool, module: processes.LoadedModule, host: Host) -> Entry:
    """`is_wanted`, `is_allowed`: whether the process should have our module, and whether it may."""
    if module.binary is None:
        provider, reason = UNKNOWN, None
    elif not module.binary.is_ours:
        provider, reason = QEMU, "not-replaced" if is_wanted else None
    elif not is_allowed:
        provider, reason = US, "disabled"
    else:
        provider, reason = US, "outdated" if is_outdated(module.binary, host) else None
    return {
        "provider": provider,
        "state": UNKNOWN if provider == UNKNOWN else WARNING if reason else OK,
        "reason": reason,
        "module": module.path,
        "version": module.binary and module.binary.version,
    }


def gluster_client(process: processes.Process, host: Host) -> str | None:
    """The translator that a process has for replicated volumes: "fixed", "unfixed", or "replaced" if another
    one was installed since. None if it has loaded none."""
    if process.replicate == "installed":
        return "fixed" if host.has_fixed_package else "unfixed"
    return process.replicate


def lacks_hooks(entry: Entry) -> bool:
    """Whether a process has opened a volume with our current gluster driver, but without our hooks."""
    if entry["gluster_hooks"] is not False:
        return False
    return bool(entry["drivers"]["gluster"]["provider"] == US and not entry["drivers"]["gluster"]["reason"])


def override_of(module_dir: str | None) -> tuple[str | None, bool]:
    """What a value of QEMU_MODULE_DIR asks for ("on", "off" or None), and whether it is mistyped."""
    path = demand.normal_path(module_dir)
    override = machine.OVERRIDES.get(path)
    # Only in the package's own directory is another value certain to be wrong. Elsewhere there can be modules
    # that were built by hand.
    return override, not override and f"{path}/".startswith(f"{machine.TOOLS}/")


def process_entry(process: processes.Process, host: Host, selected: dict[str, Entry]) -> Entry:
    """`selected`: the entries of the drivers that a new QEMU uses."""
    override, is_mistyped = override_of(process.module_dir)
    entry = {
        "pid": process.pid,
        "program": process.program,
        "name": process.name,
        "module_dir": process.module_dir,
        "override": override,
        "gluster_client": gluster_client(process, host),
        "gluster_hooks": process.has_hooks,
    }
    if process.modules is None:
        return {**entry, "state": UNKNOWN, "drivers": None, "cannot_load": None}
    wanted = machine.SWITCHED if override == "on" else () if override == "off" else host.wanted
    # A process asks for our modules by the loader, or by a directory of its own.
    asked = {"quorum", "replication", *(machine.SWITCHED if process.module_dir and not override else ())}
    if selected.get("gluster", {}).get("provider") in (ON_REQUEST, NOBODY):
        asked.add("gluster")
    drivers = {
        driver: module_entry(driver in wanted, driver in {*wanted, *asked}, module, host)
        for driver, module in process.modules.items()
    }
    is_of_another_build = process.replaced_stamp not in (None, host.stamp)
    cannot_load = [driver for driver in machine.SWITCHED if is_of_another_build and driver not in drivers]
    states = {WARNING if is_mistyped else OK, *(loaded["state"] for loaded in drivers.values())}
    if entry["gluster_client"] in ("unfixed", "replaced") and drivers["gluster"]["provider"] == US:
        states.add(WARNING)
    if lacks_hooks({**entry, "drivers": drivers}):
        states.add(WARNING)
    # QEMU aborts if it has refused one of its own modules, and then loads any module. Ours are only refused.
    states |= {
        WARNING
        for driver in cannot_load
        if driver in wanted and selected.get(driver, {}).get("provider") == QEMU
    }
    return {**entry, "state": worst(states), "drivers": drivers, "cannot_load": cannot_load}


def worst(states: set[str]) -> str:
    return next((state for state in (CRITICAL, WARNING, UNKNOWN) if state in states), OK)


def read_settings() -> tuple[dict[str, str], set[str]]:
    """The values that are right, and the messages about the others."""
    settings, wrong = {}, set()
    for name in machine.SETTING_NAMES:
        try:
            settings[name] = machine.setting(name)
        except machine.WrongSetting as error:
            wrong.add(str(error))
    return settings, wrong


def driver_entry(driver: str, host: Host) -> Entry:
    is_missing = driver in host.in_use and not machine.module_for(host.stamp, driver)
    selected = selection(driver, host)
    # A module that was put there by hand serves as well.
    return {**selected._asdict(), "missing": is_missing and selected.provider != US}


def set_problems(served: dict[str, bool], running: list[processes.Process]) -> list[Entry]:
    """`served`: whether each enabled set is served."""
    problems = [
        {"state": CRITICAL, "reason": f"the set {name} is not served; see `journalctl -u {unit}`"}
        for name, unit in zip(served, map(machine.SET_UNIT.format, served))
        if not served[name]
    ]
    if pids := [process.pid for process in running if "quorum" in (process.modules or ())]:
        names = survey.evaluate(
            lambda found: [disk.name for disk in found.disks if disk.degraded and not disk.closed],
            survey.collect(False, pids),
        )
        problems += [
            {"state": WARNING, "reason": f"the quorum {name} is degraded; see `qemu-block-rs quorum status`"}
            for name in names
        ]
    return problems


def report() -> Entry:
    settings, wrong = read_settings()
    # With a wrong value, `select` changes nothing.
    wanted = settings["DRIVERS"].split() if "DRIVERS" in settings else machine.selected_drivers()
    found, unfinished = processes.running(processes.with_modules)
    host = Host(
        machine.installed_stamp(),
        machine.package_version("qemu-block-rs"),
        wanted,
        machine.has_fixed_gluster_package(),
        demand.drivers_in_use(wanted, found),
    )
    drivers = {driver: driver_entry(driver, host) for driver in machine.DRIVERS} if host.stamp else {}
    running = [process_entry(process, host, drivers) for process in found]
    problems = [{"state": WARNING, "reason": reason} for reason in sorted(wrong)]
    qemu = machine.package_version("qemu-block-extra")
    if not host.stamp:
        # The other commands also serve a QEMU that has our drivers built in.
        state = CRITICAL if qemu or host.wanted else OK
        advice = "reinstall qemu-block-extra" if qemu else "only Debian's qemu-block-extra can be switched"
        problems.append({"state": state, "reason": f"{machine.QEMU_MODULES} has no rbd module; {advice}"})
    problems += [{"state": UNKNOWN, "reason": reason} for reason in unfinished]
    served = {name: machine.is_served(name) for name in machine.enabled_sets()}
    problems += set_problems(served, found)
    module = machine.module_for(host.stamp, "gluster")
    if drivers and drivers["gluster"]["provider"] == US:
        module = drivers["gluster"]["module"]
    needs_parts = module and "gluster" in host.in_use and machine.gluster_build()
    lacking = [part for part in machine.GLUSTER_PARTS if needs_parts and not machine.has_part(part, module)]
    problems += [part_problem(part, host) for part in lacking]
    uses_gluster = any("gluster" in (process.modules or ()) for process in found)
    return {
        "state": worst({entry["state"] for entry in [*problems, *drivers.values(), *running]}),
        "version": host.version,
        "qemu": {"version": qemu, "stamp": host.stamp},
        "rebuild_failed": rebuild_state(machine.LAST_REBUILD, host.stamp, host)[0],
        "problems": problems,
        "drivers": drivers,
        "running": running,
        "served": served,
        "gluster_fix": machine.has_part(machine.TRANSLATOR, module) if uses_gluster else None,
        "gluster_hooks_missing": machine.HOOKS in lacking,
        "gluster_translator_missing": machine.TRANSLATOR in lacking,
    }


def report_or_failure() -> Entry:
    """What --json prints."""
    try:
        return report()
    except Exception as error:  # Python would exit with status 1, which is a warning.
        return {"state": UNKNOWN, "problems": [{"state": UNKNOWN, "reason": f"status has failed: {error!r}"}]}


def module_text(driver: str, loaded: Entry) -> str:
    notes = {"outdated": f" {loaded['version']} (outdated)", "disabled": " (disabled)"}
    return f"{driver}: {SHOWN[loaded['provider']]}{notes.get(loaded['reason'], '')}"


def process_line(entry: Entry) -> str:
    name = f" ({entry['name']})" if entry["name"] else ""
    if entry["drivers"] is None:
        drivers = "can't be inspected" + (" without root" if os.geteuid() else "")
    else:
        drivers = ", ".join(
            module_text(driver, loaded) for driver, loaded in sorted(entry["drivers"].items())
        )
    line = (
        f"{entry['pid']:<12} {entry['program'] or 'a process'}{name}: "
        f"{drivers or 'no module of these drivers is loaded'}"
    )
    line += GLUSTER_CLIENTS.get(entry["gluster_client"], "")
    if lacks_hooks(entry):
        line += "; a Gluster volume, without our hooks"
    if entry["override"]:
        line += f"; overridden: {entry['override']}"
    elif entry["module_dir"]:
        line += f'; QEMU_MODULE_DIR is "{entry["module_dir"]}", not {machine.TOOLS}/on or .../off'
    return line + (
        f"; QEMU was updated, so don't hot-plug any {' or '.join(entry['cannot_load'])} disk"
        if entry["cannot_load"]
        else ""
    )


def advice(version: str | None) -> list[str]:
    """How to get what is missing in the way that the packages came: from a repository, or from the source."""
    sudo = "sudo " if shutil.which("sudo") else ""
    if subprocess.run(
        ["apt-cache", "show", "qemu-block-rs-modules"], capture_output=True, check=False
    ).stdout:
        return [
            "To get the modules, run scripts/repository.sh on the build host, and then on this host:",
            f"  {sudo}apt-get update && {sudo}apt-get install qemu-block-rs-modules",
            "The package qemu-block-rs-auto builds them on this host, and also follows updates of Gluster.",
        ]
    suite = "bookworm" if "+deb12" in (version or "") else "trixie"
    return [
        "To get what is missing, now and after each update, run this in qemu-block-rs's source directory:",
        f"  scripts/deb.sh {suite} && {sudo}apt-get install ./build/deb/{suite}/*.deb",
    ]


def is_restart_due(process: Entry, found: Entry) -> bool:
    """Whether a process has a wrong module or no hooks, and would get what is right now."""
    if lacks_hooks(process) and not found["gluster_hooks_missing"]:
        return True
    return any(
        loaded["reason"] and found["drivers"].get(driver, {}).get("state") == OK
        for driver, loaded in (process["drivers"] or {}).items()
    )


def text(found: Entry) -> str:
    def marked(entry: Entry, line: str) -> str:
        return f"{' ' if entry['state'] == OK else '!'} {line}"

    if "drivers" not in found:
        return processes.escaped(f"UNKNOWN: {found['problems'][0]['reason']}")
    qemu = found["qemu"]["version"] or "not of Debian"
    lines = [f"{found['state'].upper()}: qemu-block-rs {found['version']}, QEMU {qemu}"]
    lines += [marked(entry, entry["reason"]) for entry in found["problems"]]
    lines += ["", "A QEMU that starts now uses:"] if found["drivers"] else []
    lines += [
        marked(entry, f"{driver:<12} {SHOWN[entry['provider']]:<14} {entry['reason']}")
        for driver, entry in found["drivers"].items()
    ]
    if any(
        entry["reason"].endswith(NO_REBUILD) for entry in [*found["problems"], *found["drivers"].values()]
    ):
        lines += ["", *advice(found["version"])]
    lines += ["", "Running:"]
    lines += [marked(entry, process_line(entry)) for entry in found["running"]] or ["  no QEMU process"]
    if any(is_restart_due(entry, found) for entry in found["running"]):
        lines += ["", "A running VM keeps its drivers. Shut each marked VM down and start it, or migrate it."]
    if any(entry["gluster_client"] in GLUSTER_CLIENTS for entry in found["running"]):
        lines += ["", *GLUSTER_ADVICE]
    return "\n".join(map(processes.escaped, lines))


def main(words: list[str]) -> int:
    arguments = words[1:]
    if arguments in (["-h"], ["--help"]):
        print(HELP)
        return 0
    if arguments not in ([], ["--json"]):
        print(HELP.partition("\n")[0], file=sys.stderr)
        return STATES.index(UNKNOWN)
    found = report_or_failure()
    try:
        print(json.dumps(found, indent=2) if arguments else text(found), flush=True)
    except OSError:
        # Python would try again at its exit, and exit with status 120.
        os._exit(STATES.index(UNKNOWN))
    return STATES.index(found["state"])
