#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""`top`, `disk` and `metrics`, with real processes that publish made-up statistics. Real QEMUs may run beside them."""

import contextlib
import json
import os
import random
import sys
import tempfile
import time

from pages import EVENTS, IMAGE, NOBODY, SIZE, SLOW, page, process, publishing, run, waiting

ESCAPES = '\x1b[2J\n"\\\u202e'


def disks_of(*pids):
    return [disk for disk in json.loads(run("top", "--json"))["disks"] if disk["pid"] in pids]


def all_commands_work(pid):
    """No command fails, prints a control character, or gives a series twice."""
    outputs = [run("top"), run("metrics"), *(run("disk", str(pid), *words) for words in ([], ["--json"]) if len(disks_of(pid)) == 1)]
    assert all(output.replace("\n", "").isprintable() for output in outputs)
    series = [line.rpartition(" ")[0] for line in outputs[1].splitlines() if not line.startswith("#")]
    assert len(series) == len(set(series)) and all(name.startswith("qemu_block_rs_") for name in series)


def slow(row, seconds, suspects, kind=b"read"):
    """The fields of a slow operation."""
    at = SLOW + 248 * row
    return (at, time.monotonic_ns()), (at + 8, int(seconds * 1e9)), (at + 16, kind), (at + 184, suspects)


def slowest_disk_comes_first_with_the_name_of_its_vm(folder):
    with publishing(folder, page("rbd", "fast"), name="guest=web,debug-threads=on") as one, publishing(folder, page("rbd", "slow", waiting(5))) as other:
        assert [disk["name"] for disk in disks_of(one, other)] == ["vm/slow", "web/fast"]


def osd_that_the_slow_operations_share_is_the_cause(folder):
    rows = {"osd.2": (b"1,2,3", b"2,4,5"), "osd.1 or osd.2": (b"1,2", b"2,1"), "cluster, several OSDs": (b"1", b"2", b"3"), "cluster, OSD unknown": (b"",)}
    pages = [page("rbd", text, *(field for row, osds in enumerate(suspects) for field in slow(row, 2, osds))) for text, suspects in rows.items()]
    with publishing(folder, *pages) as pid:
        assert {disk["node"]: disk["cause"]["text"] for disk in disks_of(pid)} == {text: text for text in rows}


def osd_is_named_by_the_look_ups_of_the_last_minute_and_not_by_a_single_one(folder):
    old = [field for row in range(1, 4) for field in (*slow(row, 1, b"5"), (SLOW + 248 * row, time.monotonic_ns() - 30 * 10**9))]
    unplaced = [field for row in range(1, 4) for field in slow(row, 1, b"")]
    with publishing(folder, page("rbd", "long", *slow(0, 1, b""), *old), page("rbd", "one", *slow(0, 1, b"5"), *unplaced), page("rbd", "over", *old)) as pid:
        found = {disk["node"]: disk["cause"] and disk["cause"]["text"] for disk in disks_of(pid)}
    assert found == {"long": "osd.5", "one": "cluster, OSD unknown", "over": None}, found


def write_that_librados_holds_back_blames_no_osd(folder):
    with publishing(folder, page("rbd", "a", waiting(3), *slow(0, 3, b"", b"held-back"), *slow(1, 3, b"7"))) as pid:
        assert disks_of(pid)[0]["cause"]["kind"] == "full-pool"


def name_of_several_disks_lists_them(folder):
    with publishing(folder, page("rbd", "a"), page("rbd", "b", (IMAGE, b"pool/only-here"))) as pid:
        assert f"{pid}/b" in run("disk", str(pid), status=1)
        assert json.loads(run("disk", "--json", "pool/only-here"))["node"] == "b"
    assert "no disk is named" in run("disk", str(pid), status=1)


def events_are_shown_the_oldest_first(folder):
    rows = [(EVENTS + 256 * row + offset, value) for row, text in ((0, b"last"), (1, b"first")) for offset, value in ((8, 1), (16, text))]
    with publishing(folder, page("rbd", "a", (EVENTS - 8, 257), *rows)) as pid:
        assert [event["text"] for event in json.loads(run("disk", "--json", str(pid)))["events"]] == ["first", "last"]


def wrong_sizes_and_later_versions_are_reported_and_hide_no_disk(folder):
    pages = (b"", b"QBRSTATS", page()[:4097], page() + b"x", page("rbd", "later", (8, 2)), page("rbd", "good"))
    with process(folder, f"for data in {pages!r}: publish(data)\nos.ftruncate(publish(b'QBRSTATS'), 1 << 50)") as pid:
        assert [disk["node"] for disk in disks_of(pid)] == ["good"]
        assert f"! process {pid} (vm) has statistics that this version can't read" in run("top")


def garbage_crashes_no_command(folder):
    chance = random.Random(1)
    for driver in ("rbd", "quorum", "replication"):
        for filling in (chance.randbytes(SIZE - 40), b"\xff" * (SIZE - 40), bytes(chance.choices(b"\0\0\0\1,19", k=SIZE - 40))):
            with publishing(folder, page(driver, "", (40, filling))) as pid:
                assert len(disks_of(pid)) == 1
                all_commands_work(pid)


def escapes_reach_no_terminal(folder):
    text = ESCAPES.encode()
    with publishing(folder, page("rbd", ESCAPES, (IMAGE, text), (EVENTS + 8, 1), (EVENTS + 16, text), *slow(0, 2, text, text)), name=ESCAPES) as pid:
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
    assert 20000 < len(series) < 32000 and "qemu_block_rs_brief_disks 0" not in text, len(series)
    assert sum("_oldest_request_age_seconds" in line for line in series) == sum("_disk_info" in line for line in series) > 1000


def binary_that_root_has_not_installed_is_reported_and_read_only_on_request(folder):
    with publishing(folder, page()) as pid:
        binary = os.path.join(folder, "qemu-system-x86_64")
        os.chmod(binary, 0o777) if os.geteuid() else os.chown(binary, NOBODY, NOBODY)
        text = run("metrics")
        assert not series_of(text, pid) and "qemu_block_rs_unread_processes 0" not in text, text
        assert f"! process {pid} (vm) runs a binary that root has not installed" in run("top")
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


TESTS = [slowest_disk_comes_first_with_the_name_of_its_vm, osd_that_the_slow_operations_share_is_the_cause,
         osd_is_named_by_the_look_ups_of_the_last_minute_and_not_by_a_single_one, disks_of_one_user_have_a_limit,
         write_that_librados_holds_back_blames_no_osd, name_of_several_disks_lists_them, events_are_shown_the_oldest_first,
         wrong_sizes_and_later_versions_are_reported_and_hide_no_disk, garbage_crashes_no_command, escapes_reach_no_terminal,
         nodes_with_one_name_give_no_series_twice, bytes_that_change_while_they_are_read_crash_no_command, too_many_nodes_are_reported,
         other_user_sees_no_figures, metrics_replace_their_file_and_no_other_kind_of_file,
         users_with_too_many_disks_hide_no_disk_of_another_user, disks_beyond_the_limit_have_only_the_series_for_alerts,
         binary_that_root_has_not_installed_is_reported_and_read_only_on_request, metrics_follow_no_link_that_another_user_can_have_placed]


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
