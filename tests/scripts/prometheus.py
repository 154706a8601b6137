#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The metrics and the alert rules, with Debian's promtool and node exporter. Usage: prometheus.py FOLDER_OF_THOSE_PROGRAMS"""

import os
import random
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request

from pages import CHILDREN, DEGRADED, SIZE, TOOLS, TOP, page, publishing, run, waiting

sys.path.insert(0, TOOLS)
from qemu_block_rs.monitor import metrics  # noqa: E402

STATUS = {"state": "warning", "rebuild_failed": True, "drivers": {"rbd": {"provider": "qemu", "version": None, "state": "warning"}},
          "running": [{"pid": 7, "program": "kvm", "name": name, "drivers": {"rbd": {"provider": provider, "version": "0.1", "state": "warning"}}}
                      for name, provider in (("old", "qemu-block-rs"), ("stock", "qemu"))]}


def program(name):
    return os.path.join(sys.argv[1], name)


def promtool(*words, text=None):
    done = subprocess.run([program("promtool"), *words], input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def vm(folder):
    """A VM with a stalled disk, a degraded quorum, and a node of garbage for each driver."""
    garbage = [page(driver, "", (40, random.Random(driver).randbytes(SIZE - 40))) for driver in ("rbd", "quorum", "replication")]
    return publishing(folder, page("rbd", "a", waiting(1)), page("quorum", "q", (DEGRADED, 1), (CHILDREN + 40, b"stale")), *garbage, name='a"\\\n')


def promtool_accepts_the_metrics(folder):
    with vm(folder):
        promtool("check", "metrics", text=run("metrics"))
    promtool("check", "metrics", text=metrics.text({"disks": [], "problems": []}, STATUS) + "\n")


def rules_fire_as_their_tests_say(_):
    promtool("test", "rules", os.path.join(TOP, "tests", "scripts", "alerts.yml"))


def series_in_the_tests_of_the_rules_are_real(folder):
    with vm(folder):
        real = run("metrics") + metrics.text({"disks": [], "problems": []}, STATUS)
    for part in ("qemu_block_rs_oldest_request_age_seconds{vm=", "qemu_block_rs_quorum_degraded{vm=", "qemu_block_rs_rebuild_failed 1",
                 "qemu_block_rs_unread_processes 0",
                 'process_driver_info{vm="old",pid="7",driver="rbd",provider="qemu-block-rs",version="0.1",state="warning"} 1'):
        assert part in real, part


def node_exporter_serves_the_file(folder):
    with vm(folder) as pid:
        run("metrics", "--output", f"{folder}/qemu-block-rs.prom")
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    words = ["--collector.disable-defaults", "--collector.textfile", f"--collector.textfile.directory={folder}", f"--web.listen-address={address}"]
    with subprocess.Popen([program("prometheus-node-exporter"), *words], stderr=subprocess.DEVNULL) as exporter:
        try:
            end, served = time.monotonic() + 60, None
            while served is None:
                try:
                    served = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/metrics").read().decode()
                except OSError:
                    assert exporter.poll() is None and time.monotonic() < end, "the node exporter does not start"
                    time.sleep(0.05)
        finally:
            exporter.kill()
    assert "node_textfile_scrape_error 0" in served and f'qemu_block_rs_quorum_degraded{{driver="quorum",node="q",pid="{pid}"' in served, served[-2000:]


def main():
    failed = 0
    for test in (promtool_accepts_the_metrics, rules_fire_as_their_tests_say, series_in_the_tests_of_the_rules_are_real, node_exporter_serves_the_file):
        name = f"prometheus: {test.__name__.replace('_', ' ')}"
        with tempfile.TemporaryDirectory() as folder:
            try:
                test(folder)
                print(f"ok - {name}")
            except AssertionError as error:
                failed += 1
                print(f"not ok - {name}\n# " + str(error).replace("\n", "\n# "))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
