#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""`top`, `disk` and `metrics`, with real processes that publish made-up statistics. Real QEMUs may run beside
them."""

import contextlib
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time

from pages import (
    NOBODY,
    SIZE,
    TOOLS,
    ago,
    garbage,
    operations,
    page,
    process,
    publishing,
    run,
    slow_osd,
    waiting,
)
from qemu_block_rs.monitor import causes, figures, metrics, screens
from qemu_block_rs.monitor.pages import EVENTS, Page

ESCAPES = '\x1b[2J\n"\\\u202e'


def disks_of(*pids):
    return [disk for disk in json.loads(run("top", "--json"))["disks"] if disk["pid"] in pids]


def all_commands_work(pid):
    """No command fails, prints a control character, or gives a series twice."""
    outputs = [
        run("top"),
        run("metrics"),
        *(run("disk", str(pid), *words) for words in ([], ["--json"]) if len(disks_of(pid)) == 1),
    ]
    assert all(output.replace("\n", "").isprintable() for output in outputs)
    series = [line.rpartition(" ")[0] for line in outputs[1].splitlines() if not line.startswith("#")]
    assert len(series) == len(set(series)) and all(name.startswith("qemu_block_rs_") for name in series)


def slowest_disk_comes_first_with_the_name_of_its_vm(folder):
    with (
        publishing(folder, page("rbd", "fast"), name="guest=web,debug-threads=on") as one,
        publishing(folder, page("rbd", "slow", **waiting(5))) as other,
    ):
        assert [disk["name"] for disk in disks_of(one, other)] == ["vm/slow", "web/fast"]


def each_field_has_its_own_key(_):
    """All values differ, so no two fields can change places."""

    # The host may have booted less than an hour ago, so the test has its own clock.
    def before(seconds):
        return (10_000 - seconds) * 10**9

    def counters(base):
        requests = [
            {
                "errors": base + 10 * kind + 1,
                "bytes": base + 10 * kind + 2,
                "time": (base + 10 * kind + 3) * 10**9,
                "buckets": {kind: base + kind + 4},
            }
            for kind in range(5)
        ]
        return {
            "requests": requests,
            "waits": [(base + 60 + wait) * 10**9 for wait in range(6)],
            "counts": [base + 70 + count for count in range(8)],
            "children": [{"begun": base + 85, "ended": base + 81, "time": (base + 82) * 10**9}],
        }

    row = {
        "seen": before(1000),
        "latency": 5 * 10**9,
        "kind": "write",
        "object": "o",
        "group": "2.a",
        "osds": "7,8",
        "suspects": "8",
    }
    data = page(
        "quorum",
        "n",
        opened=before(3000),
        image="p/i",
        state="s",
        dirty_bytes=91,
        checkpoint=before(2000),
        degraded=1,
        blocklisted=1,
        totals=counters(1000),
        snapshots=[{"tick": before(0) >> 30, "totals": counters(100)}],
        failed=[5, 28],
        slow=[row],
        fast=[{**row, "object": "f"}],
        children=[{"node": "c", "state": "stale", "missing_bytes": 92}],
        in_flight=[before(4000) << 3 | 2],
        woken=[before(500)],
        delays=[{"tick": before(0) >> 30, "process": 3 * 10**9, "event_loop": 4 * 10**9}],
        recorded=1,
        events=[{"time": before(600), "count": 93, "text": "e"}],
    )
    decoded = figures.decode(Page(data[: EVENTS.start], data[EVENTS], data[EVENTS.stop :], before(0)))
    disk = json.loads(json.dumps(decoded, default=figures.for_json))
    wanted = {
        "driver": "quorum",
        "node": "n",
        "image": "p/i",
        "state": "s",
        "open_seconds": 3000,
        "dirty_bytes": 91,
        "checkpoint_seconds_ago": 2000,
        "degraded": True,
        "closed": False,
        "blocklisted": True,
        "failed": {"read": 5, "write": 28},
        "delays": {"process_seconds": 3, "event_loop_seconds": 4, "event_loop_ticks": 1},
        "events": [{"seconds_ago": 600, "count": 93, "text": "e"}],
        "in_flight": {
            "count": 1,
            "oldest_seconds": 4000,
            "youngest_seconds": 4000,
            "ready_seconds": 500,
            "seconds": 4000,
            "wait_seconds": {"lock": 4000},
        },
        "children": [
            {
                "node": "c",
                "state": "stale",
                "missing_bytes": 92,
                "in_flight": 4,
                "total": {"count": 1081, "seconds": 1082},
                "recent": {"count": 900, "seconds": 900},
            }
        ],
        "slow_operations": [
            {
                "seconds_ago": 1000,
                "seconds": 5,
                "kind": "write",
                "object": "o",
                "placement_group": "2.a",
                "osds": [7, 8],
                "suspects": [8],
            }
        ],
    }
    assert {key: disk[key] for key in wanted} == wanted and disk["fast_operations"][0]["object"] == "f", disk
    total = disk["total"]
    for kind, name in enumerate(("read", "write", "flush", "zero", "discard")):
        found = total["requests"][name]
        assert [found["errors"], found["bytes"], found["seconds"]] == [
            1000 + 10 * kind + field for field in (1, 2, 3)
        ], found
        assert (
            found["count"] == found["histogram"][kind] == 1004 + kind
            and disk["recent"]["requests"][name]["bytes"] == 900
        ), found
    assert [
        total["wait_seconds"][name]
        for name in ("qos", "lock", "object-map", "copyup", "journal", "full-cache")
    ] == list(range(1060, 1066)), total
    names = (
        "cached_write_bytes",
        "cache_hit_bytes",
        "read_ahead_hit_bytes",
        "read_ahead_fetched_bytes",
        "parent_cache_hit_bytes",
        "copyups",
        "lock_acquisitions",
        "restarts",
    )
    assert [total[name] for name in names] == list(range(1070, 1078)), total


def cause_is_named_only_if_the_figures_exclude_the_others(_):
    reads, others, tick = slow_osd()["slow"], slow_osd()["fast"], ago(0) >> 30
    streaming = {
        "totals": {"requests": [{"bytes": 100 << 20, "buckets": {15: 100}}]},
        "snapshots": [{"tick": tick}],
    }
    rows = [
        ("osd.1", slow_osd()),
        (
            "osd.1",
            slow_osd(
                slow=operations(2, *["0,1,2", "2,3,1", "3,1,0"] * 3, kind="write"),
                fast=operations(0.001, *["0,2,3"] * 4, kind="write"),
            ),
        ),
        ("osd.1", slow_osd(slow=reads[:1] + operations(2, *["1,0,2", "1,3,0"] * 3, age=60))),
        ("osd.1", hanging_replica()),
        # The slow reads still wait, so they were seen later than the fast ones.
        ("osd.1", {**hanging_replica(), "fast": operations(0.001, *["0,2,3", "2,3,0"] * 2, age=1)}),
        # No comparison, too few operations, one placement group, a replica that may hang, and look-ups that
        # are all old.
        ("unclear: no answer", slow_osd(fast=[])),
        ("unclear: partly slow", slow_osd(slow=reads[:2])),
        ("unclear: pg 123 is slow", slow_osd(slow=reads[:1] * 6)),
        ("unclear: partly slow", slow_osd(slow=operations(2, *["1,9,2", "1,9,3"] * 3))),
        (
            "unclear: partly slow",
            slow_osd(slow=operations(2, "") + operations(2, *["1,0,2", "1,3,0"] * 3, age=60)),
        ),
        # The last fast answer of two primaries that hang came just before their reads.
        (
            "unclear: partly slow",
            slow_osd(
                fast=operations(0.001, *["0,2,3"] * 4, age=2.03),
                slow=operations(2, *["0,1,2", "2,3,1", "0,3,1"] * 3),
            ),
        ),
        # Two slow primaries, whose placement groups happen to share a healthy replica.
        (
            "unclear: partly slow",
            slow_osd(
                slow=operations(2, *["0,1,2", "2,3,1", "0,3,1"] * 3), fast=operations(0.001, *["3,0,2"] * 4)
            ),
        ),
        # The OSD has the same share of the fast operations; another OSD is slow now.
        ("unclear: partly slow", slow_osd(fast=others[:3] + operations(0.001, *["1,0,2"] * 9))),
        (
            "unclear: pg 203 is slow",
            slow_osd(slow=operations(2, "2,0,3") + operations(2, *["1,0,2", "1,3,0"] * 6, age=60)),
        ),
        # The VM's own queue, in bytes and in requests; a pause of the process.
        ("unclear: much data queued", slow_osd(**streaming)),
        ("unclear: much data queued", slow_osd(dirty_bytes=8 << 20)),
        (
            "unclear: partly slow",
            slow_osd(**waiting(2, 200), fast=operations(0.01, *["0,1,2", "2,3,1", "3,0,1"] * 3)),
        ),
        (
            "unclear: partly slow",
            slow_osd(
                slow=operations(0.6, *["1,2,3", "1,0,2"] * 3), delays=[{"tick": tick, "process": 6 * 10**8}]
            ),
        ),
        ("host: QEMU gets no CPU", slow_osd(timer_due=ago(3))),
        ("QEMU's event loop", slow_osd(woken=[ago(3)])),
        ("pg 1: only 1 OSD up", slow_osd(slow=operations(2, "1", kind="inactive") + reads)),
        ("full pool", slow_osd(slow=operations(2, "", kind="held-back") + reads)),
        # A wait in flight counts once the driver has had the time to report an OSD that hangs.
        ("unclear: no answer", {"in_flight": [ago(1.1) << 3 | 4] * 8}),
        ("copyup", {"in_flight": [ago(4) << 3 | 4] * 8}),
        (
            "copyup",
            {
                "in_flight": [ago(0.1) << 3 | 4],
                "totals": {"waits": {3: 10**9}},
                "snapshots": [{"tick": tick}],
            },
        ),
        ("write fails: ENOSPC", {"failed": [0, 28]}),
        ("blocklisted", {"blocklisted": 1}),
    ]
    now = ago(0)
    for number, (text, fields) in enumerate(rows):
        disk = figures.decode(Page(page(**fields), b"", b"", now))
        assert causes.cause(disk, causes.Vm.of([disk])).text == text, (
            f"row {number}: {causes.cause(disk, causes.Vm.of([disk]))}"
        )


def disks_are_filtered_and_sorted(folder):
    def busy(node, count, size):
        return page(
            node=node,
            image=f"{folder}/{node}",
            snapshots=[{"tick": ago(0) >> 30}],
            totals={"requests": [{"bytes": size, "buckets": [count]}]},
        )

    with publishing(
        folder,
        busy("a", 10, 2),
        busy("b", 30, 1),
        busy("c", 20, 3),
        page(node="d", image=f"{folder}/d", failed=[5]),
        page(node="other"),
    ):
        for order, wanted in (("latency", "dabc"), ("iops", "bcad"), ("bandwidth", "cabd"), ("name", "abcd")):
            assert (
                "".join(
                    disk["node"]
                    for disk in json.loads(run("top", "--json", "--sort", order, folder))["disks"]
                )
                == wanted
            ), order
        text = run("top", "--interval", "0.01", "--count", "2", folder)
    assert len(re.findall(r"(?m)^1 VM, 4 disks, \d+ IOPS, .*; 1 failing$", text)) == 2, text


def filter_matches_only_the_start_of_a_word(folder):
    with publishing(folder, page(node="vdb"), page(node="vda", image="vms/db-system")) as pid:
        assert [
            disk["node"] for disk in json.loads(run("top", "--json", "db"))["disks"] if disk["pid"] == pid
        ] == ["vda"]


def cause_is_the_last_line_for_one_disk(folder):
    with publishing(folder, page(**slow_osd(blocklisted=1))) as pid:
        assert run("disk", str(pid)).split()[-2:] == ["Cause:", "blocklisted"]


def top_fits_a_terminal_of_80x24_with_100_disks_and_quits_with_q(folder):
    if not shutil.which("tmux"):
        return "tmux is not installed"

    def tmux(*words):
        return subprocess.run(
            ["tmux", "-S", f"{folder}/tmux", "-f", os.devnull, *words],
            capture_output=True,
            text=True,
            check=True,
        ).stdout

    def screen_with(text):
        end = time.monotonic() + 60
        while text not in (screen := tmux("capture-pane", "-p")):
            assert time.monotonic() < end, screen
            time.sleep(0.05)
        return screen.splitlines()

    pool = f"volumes-{os.getpid()}"
    disks = [
        page(
            node=f"libvirt-{number}-storage",
            image=f"{pool}/volume-0b5c2f7e-52d1-4c8e-9a41-{number:012}",
            **waiting(number + 1),
        )
        for number in range(100)
    ]
    with publishing(folder, *disks, name="guest=instance-0000a3f1,debug-threads=on"):
        command = (
            f"stty -g > {folder}/before; {sys.executable} -B {TOOLS}/main top {pool}; echo status $?; stty "
            f"-g | cmp - {folder}/before; echo ended; read x"
        )
        tmux(
            "new-session",
            "-d",
            "-x",
            "80",
            "-y",
            "24",
            command,
            ";",
            "set",
            "status",
            "off",
            ";",
            "resize-window",
            "-x",
            "80",
            "-y",
            "24",
        )
        try:
            lines = [line for line in screen_with("by latency. s: sort, q: quit") if not line.startswith("!")]
            assert (
                lines[0].startswith("1 VM, 100 disks, ")
                and lines[1].split() == "DISK IMAGE IOPS MIB/S LATENCY QUEUE CAUSE".split()
            ), lines
            assert re.fullmatch(r"inst\S*99-storage vol\S*0099 .* unclear: no answer", lines[2]) and lines[
                -1
            ].startswith(f"{103 - len(lines)} more disks"), lines
            tmux("send-keys", "s")
            screen_with("by iops")
            tmux("resize-window", "-x", "160", "-y", "10")
            assert len(screen_with("WRITE/S")) == 10
            tmux("send-keys", "q")
            assert screen_with("ended")[:2] == ["status 0", "ended"]
        finally:
            tmux("kill-server")
    return None


def user_who_may_not_inspect_a_vm_is_told_so(folder):
    if os.geteuid():
        return "needs root"
    shutil.copytree(TOOLS, f"{folder}/tools")
    os.chmod(folder, 0o755)
    with publishing(folder, page()) as pid:
        done = subprocess.run(
            ["/usr/bin/python3", "-B", f"{folder}/tools/main", "top"],
            user=65533,
            cwd="/",
            capture_output=True,
            text=True,
            check=False,
        )
    assert (
        done.returncode == 3
        and f"process {pid} (vm) can't be inspected without root" in done.stdout
        and "No QEMU" not in done.stdout
    ), done
    return None


def named_vm_has_the_same_series_after_a_restart_and_namesakes_have_their_own(folder):
    def series():
        return {line.rpartition(" ")[0] for line in run("metrics").splitlines() if f'vm="{name}"' in line}

    name, seen = os.path.basename(folder), []
    for _ in range(2):
        with publishing(folder, page(), name=name):
            seen.append(series())
    with publishing(folder, page(), name=name), publishing(folder, page(), name=name):
        assert seen[0] == seen[1] and len(series()) == 2 * len(seen[0]) > 0, (
            seen[0] ^ seen[1],
            len(seen[0]),
            len(series()),
        )


def completion_offers_commands_options_and_harmless_names_of_disks(folder):
    with (
        open(f"{TOOLS}/qemu-block-rs", encoding="utf-8") as source,
        open(f"{folder}/qemu-block-rs", "w", encoding="utf-8") as file,
    ):
        file.write(
            source.read()
            .replace("/usr/lib/qemu-block-rs", TOOLS)
            .replace('run_with_loader "$tools', 'exec "$tools')
        )
    os.chmod(file.name, 0o755)

    def offered(*words):
        script = (
            f'. {TOOLS}/completion.bash; COMP_WORDS=("$@") COMP_CWORD=$(($# - 1)); _qemu_block_rs; echo '
            '"${COMPREPLY[@]}"'
        )
        return subprocess.run(
            ["bash", "-c", script, "bash", file.name, *words],
            cwd=folder,
            capture_output=True,
            text=True,
            check=True,
        ).stdout.split()

    commands = [word for word in offered("") if not word.startswith("-")]
    wanted = "bench check disable disk enable help metrics quorum rebuild run select status top"
    assert commands == wanted.split(), commands
    for words in (
        ["-h"],
        *(
            words
            for command in commands
            for words in ([command, "--help"], [command, "-h"], ["help", command])
        ),
    ):
        done = subprocess.run([file.name, *words], capture_output=True, text=True, check=False)
        assert done.returncode == 0 and done.stdout.startswith("usage: qemu-block-rs "), done
    assert offered("top", "--in") == ["--interval"] and offered("top", "--sort", "") == sorted(screens.ORDERS)
    assert offered("quorum", "cr") == ["create"] and offered("quorum", "create", "--si") == ["--size"]
    name = os.path.basename(folder)
    with publishing(folder, page(node="a"), page(node="$(:>hit)"), name=name):
        assert offered("disk", name) == [f"{name}/a"] and not os.path.exists(f"{folder}/hit")


def name_of_several_disks_lists_them(folder):
    with publishing(folder, page("rbd", "a"), page("rbd", "b", image="pool/only-here")) as pid:
        assert f"{pid}/b" in run("disk", str(pid), status=1)
        assert json.loads(run("disk", "--json", "pool/only-here"))["node"] == "b"
    assert "no disk is named" in run("disk", str(pid), status=1)


def events_are_shown_the_oldest_first(folder):
    with publishing(
        folder, page(recorded=257, events=[{"count": 1, "text": text} for text in ("last", "first")])
    ) as pid:
        assert [event["text"] for event in json.loads(run("disk", "--json", str(pid)))["events"]] == [
            "first",
            "last",
        ]


def wrong_sizes_and_later_versions_are_reported_and_hide_no_disk(folder):
    pages = (
        b"",
        b"QBRSTATS",
        page()[:4097],
        page() + b"x",
        page("rbd", "later", version=99),
        page("rbd", "good"),
    )
    with process(
        folder, f"for data in {pages!r}: publish(data)\nos.ftruncate(publish(b'QBRSTATS'), 1 << 50)"
    ) as pid:
        assert [disk["node"] for disk in disks_of(pid)] == ["good"]
        assert f"! process {pid} (vm) has statistics that this version can't read" in run("top")


def garbage_crashes_no_command(folder):
    chance = random.Random(1)
    for driver in ("rbd", "quorum", "replication"):
        for filling in (
            chance.randbytes(SIZE),
            b"\xff" * (SIZE),
            bytes(chance.choices(b"\0\0\0\1,19", k=SIZE)),
        ):
            with publishing(folder, garbage(driver, filling)) as pid:
                assert len(disks_of(pid)) == 1
                all_commands_work(pid)


def hanging_replica():
    return slow_osd(
        slow=operations(2, *["0,1,2", "2,3,1", "3,1,0"] * 3), fast=operations(0.001, *["0,2,3"] * 4)
    )


def mutated_statistics_raise_no_exception(_):
    """Random bytes never get as far as a cause, so this changes some words of pages that have one."""
    chance, now, kinds = random.Random(1), ago(0), set()
    children = [{"node": name, "state": "in-sync"} for name in "ab"]
    seeds = [
        page(**slow_osd()),
        page(**hanging_replica()),
        page("replication", checkpoint=ago(1)),
        page(
            "quorum",
            children=children,
            snapshots=[{"tick": now >> 30}],
            **waiting(5),
            totals={"children": [{"begun": 2, "ended": 1, "time": 10**9}, {"begun": 1, "ended": 1}]},
        ),
    ]
    for seed in seeds:
        used = [offset for offset in range(0, SIZE, 8) if any(seed[max(0, offset - 16) : offset + 24])]
        for count in list(range(20)) * 10:
            data = bytearray(seed)
            for offset in chance.choices(used, k=count):
                other = chance.choice(used)
                data[offset : offset + 8] = chance.choice(
                    (bytes(8), b"\xff" * 8, chance.randbytes(8), seed[other : other + 8])
                )
            disk = figures.decode(Page(bytes(data), b"", b"", now))
            disk.cause = causes.cause(disk, causes.Vm.of([disk]))
            kinds.add(disk.cause and disk.cause.kind)
            assert list(metrics.disk_samples(disk)) and screens.details(disk)
            assert screens.screen(figures.Survey([disk], []), "", "latency", 80, 24)
    assert kinds >= {"osd", "child", "unclear"}, kinds


def exception_for_one_disk_hides_no_other_disk(_):
    bad, good = (figures.decode(Page(page(node=node), b"", b"", ago(0))) for node in ("bad", "good"))
    bad.cause = figures.Cause("osd", "osd.1", 1)
    text = metrics.text(figures.Survey([bad, good], []), {"state": "ok"})
    assert 'node="good"' in text and "qemu_block_rs_unread_processes 1" in text, text


def escapes_reach_no_terminal(folder):
    data = page(
        "rbd",
        ESCAPES,
        image=ESCAPES,
        events=[{"count": 1, "text": ESCAPES}],
        slow=operations(2, ESCAPES, kind="inactive", age=-60),
        **waiting(2),
    )
    with publishing(folder, data, name=ESCAPES) as pid:
        all_commands_work(pid)


def nodes_with_one_name_give_no_series_twice(folder):
    with publishing(folder, page("rbd", "\n"), page("rbd", "\\n"), page("rbd", "\n")) as pid:
        all_commands_work(pid)


def bytes_that_change_while_they_are_read_crash_no_command(folder):
    statements = f"""
file = publish({page()!r})
def scribble():
    while True:
        os.ftruncate(file, 72 if os.urandom(1)[0] < 32 else {SIZE})
        os.pwrite(file, os.urandom({SIZE} - 72), 72)
threading.Thread(target=scribble, daemon=True).start()"""
    with process(folder, statements):
        for _ in range(5):
            run("top")
            run("metrics")


def too_many_nodes_are_reported(folder):
    with process(folder, f"file = publish({page()!r})\nfor _ in range(900): os.dup(file)") as pid:
        assert any(f"process {pid} " in problem for problem in json.loads(run("top", "--json"))["problems"])


def disks_of_one_user_have_a_limit(folder):
    with contextlib.ExitStack() as stack:
        pids = [stack.enter_context(process(folder, many(500))) for _ in range(5)]
        assert 500 <= len(disks_of(*pids)) <= 2048


def many(count):
    """The statements for so many disks."""
    return f"for number in range({count}): publish({page()!r}.replace(b'disk', b'%04d' % number))"


def series_of(text, *pids):
    """The processes need a namesake, or no name."""
    return [line for line in text.splitlines() if any(f',pid="{pid}",' in line for pid in pids)]


def users_with_too_many_disks_hide_no_disk_of_another_user(folder):
    if os.geteuid():
        return "needs root"
    with contextlib.ExitStack() as stack:
        for user in (65530, 65531) * 4:
            stack.enter_context(process(folder, many(512), user=user))
        pids = [stack.enter_context(publishing(folder, page())) for _ in range(5)]
        assert len(disks_of(*pids)) == 5
    return None


def disks_beyond_the_limit_have_only_the_series_for_alerts(folder):
    with contextlib.ExitStack() as stack:
        pids = [stack.enter_context(process(folder, many(512))) for _ in range(4)]
        text = run("metrics")
    series = series_of(text, *pids)
    assert 20000 < len(series) < 33000 and "qemu_block_rs_brief_disks 0" not in text, len(series)
    assert (
        sum("_oldest_request_age_seconds" in line for line in series)
        == sum("_disk_info" in line for line in series)
        > 1000
    )


def binary_that_root_has_not_installed_is_reported_and_read_only_on_request(folder):
    with publishing(folder, page(), name="") as pid:
        binary = os.path.join(folder, "qemu-system-x86_64")
        os.chmod(binary, 0o777) if os.geteuid() else os.chown(binary, NOBODY, NOBODY)
        text = run("metrics")
        assert not series_of(text, pid) and "qemu_block_rs_unread_processes 0" not in text, text
        assert f"! process {pid} (qemu-system-x86_64) runs a binary that root has not installed" in run("top")
        assert series_of(run("metrics", "--any-binary"), pid)


def metrics_follow_no_link_that_another_user_can_have_placed(folder):
    for name in ("target", "theirs", "theirs/real"):
        os.mkdir(f"{folder}/{name}", 0o755)
    for link in ("ours", "theirs/link"):
        os.symlink(f"{folder}/target", f"{folder}/{link}")
    os.symlink(f"{folder}/target/a.prom", f"{folder}/theirs/a.prom")
    os.chmod(f"{folder}/theirs", 0o777) if os.geteuid() else os.chown(f"{folder}/theirs", NOBODY, NOBODY)
    assert "has a symbolic link that" in run("metrics", "--output", f"{folder}/theirs/link/a.prom", status=1)
    assert "is not a regular file" in run("metrics", "--output", f"{folder}/theirs/a.prom", status=1)
    assert not os.listdir(f"{folder}/target")
    for directory in ("theirs/real", "ours"):
        run("metrics", "--output", f"{folder}/{directory}/a.prom")
        assert os.listdir(f"{folder}/{directory}") == ["a.prom"]


def other_user_sees_no_figures(folder):
    if os.geteuid():
        return "needs root"
    with publishing(folder, page()) as pid:
        child = os.fork()
        if child == 0:
            os.setuid(65533)
            os._exit(sum(os.access(f"/proc/{pid}/fd/{descriptor}", os.R_OK) for descriptor in range(10)))
        assert os.waitpid(child, 0)[1] == 0
    return None


def metrics_replace_their_file_and_no_other_kind_of_file(folder):
    os.mkdir(path := os.path.join(folder, "collector"))
    run("metrics", "--output", f"{path}/a.prom")
    assert os.listdir(path) == ["a.prom"] and os.stat(f"{path}/a.prom").st_mode & 0o777 == 0o644
    assert "is not a regular file" in run("metrics", "--output", path, status=1)
    assert "can't write" in run("metrics", "--output", f"{path}/missing/a.prom", status=1)


TESTS = [
    slowest_disk_comes_first_with_the_name_of_its_vm,
    each_field_has_its_own_key,
    cause_is_named_only_if_the_figures_exclude_the_others,
    disks_are_filtered_and_sorted,
    disks_of_one_user_have_a_limit,
    top_fits_a_terminal_of_80x24_with_100_disks_and_quits_with_q,
    user_who_may_not_inspect_a_vm_is_told_so,
    named_vm_has_the_same_series_after_a_restart_and_namesakes_have_their_own,
    completion_offers_commands_options_and_harmless_names_of_disks,
    name_of_several_disks_lists_them,
    events_are_shown_the_oldest_first,
    wrong_sizes_and_later_versions_are_reported_and_hide_no_disk,
    garbage_crashes_no_command,
    escapes_reach_no_terminal,
    nodes_with_one_name_give_no_series_twice,
    bytes_that_change_while_they_are_read_crash_no_command,
    too_many_nodes_are_reported,
    other_user_sees_no_figures,
    metrics_replace_their_file_and_no_other_kind_of_file,
    users_with_too_many_disks_hide_no_disk_of_another_user,
    disks_beyond_the_limit_have_only_the_series_for_alerts,
    binary_that_root_has_not_installed_is_reported_and_read_only_on_request,
    metrics_follow_no_link_that_another_user_can_have_placed,
    mutated_statistics_raise_no_exception,
    exception_for_one_disk_hides_no_other_disk,
    filter_matches_only_the_start_of_a_word,
    cause_is_the_last_line_for_one_disk,
]


def main():
    failed = 0
    for test in TESTS:
        name = f"top: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                skipped = test(folder)
                print(f"skip - {name} # {skipped}" if skipped else f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# " + str(error).replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
