#!/usr/bin/env python3
# SPDX-License-Identifier: GPL-2.0-or-later
"""The metrics, the alert rules and the dashboard, with Debian's Prometheus and node exporter. Usage:
prometheus.py FOLDER_OF_THOSE_PROGRAMS"""

import contextlib
import json
import os
import random
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

from pages import SIZE, TOOLS, TOP, garbage, page, publishing, run, slow_osd, waiting
from qemu_block_rs.monitor import metrics
from qemu_block_rs.monitor.figures import Survey

# `metrics --output`, with the last argument in the place of the result of `status`, which needs the package.
WITH_PACKAGE = """
import json, sys
from qemu_block_rs import command, status
status.report_or_failure = lambda report=json.loads(sys.argv.pop()): report
sys.exit(command.main())
"""
STATUS = {
    "state": "warning",
    "rebuild_failed": True,
    "gluster_hooks_missing": True,
    "gluster_translator_missing": True,
    "drivers": {"rbd": {"provider": "qemu", "version": "1", "state": "warning", "missing": True}},
    "running": [
        {
            "pid": len(name),
            "program": "kvm",
            "name": name,
            "drivers": {"rbd": {"provider": provider, "version": "0.1", "state": "warning"}},
        }
        for name, provider in (("old", "qemu-block-rs"), ("stock", "qemu"))
    ],
}
DEGRADED = page("quorum", "q", degraded=1, children=[{"node": "c", "state": "stale"}])


def program(name):
    return os.path.join(sys.argv[1], name)


def promtool(*words, text=None):
    done = subprocess.run(
        [program("promtool"), *words], input=text, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def vm(folder):
    """A VM with a stalled disk, a degraded quorum, and a node of garbage for each driver."""
    nodes = [
        garbage(driver, random.Random(driver).randbytes(SIZE)) for driver in ("rbd", "quorum", "replication")
    ]
    return publishing(folder, page("rbd", "a", **waiting(1)), DEGRADED, *nodes, name='a"\\\n')


def get(address, path):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        f"http://{address}/{path}"
    ) as answer:
        return answer.read().decode()


def eventually(condition, what):
    end = time.monotonic() + 90
    while True:
        with contextlib.suppress(OSError):
            if found := condition():
                return found
        assert time.monotonic() < end, what
        time.sleep(0.2)


@contextlib.contextmanager
def server(name, *words):
    """Yields its address, once it answers."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with subprocess.Popen(
        [program(name), *words, f"--web.listen-address={address}"], stderr=subprocess.DEVNULL
    ) as process:
        try:
            eventually(lambda: get(address, "metrics"), f"{name} does not start")
            yield address
        finally:
            process.kill()


def exporter(folder):
    return server(
        "prometheus-node-exporter",
        "--collector.disable-defaults",
        "--collector.textfile",
        f"--collector.textfile.directory={folder}",
    )


def promtool_accepts_the_metrics(folder):
    with vm(folder):
        promtool("check", "metrics", text=run("metrics"))
    promtool("check", "metrics", text=metrics.text(Survey([], []), STATUS) + "\n")


def rules_fire_as_their_tests_say(_):
    promtool("test", "rules", os.path.join(TOP, "tests", "scripts", "alerts.yml"))


def series_in_the_tests_of_the_rules_are_real(folder):
    with vm(folder):
        real = run("metrics") + metrics.text(Survey([], []), STATUS)
    for part in (
        "qemu_block_rs_oldest_request_age_seconds{vm=",
        "qemu_block_rs_quorum_degraded{vm=",
        'qemu_block_rs_driver_missing{driver="rbd"} 1',
        "qemu_block_rs_rebuild_failed 1",
        "qemu_block_rs_gluster_hooks_missing 1",
        "qemu_block_rs_gluster_translator_missing 1",
        "qemu_block_rs_unread_processes 0",
        "qemu_block_rs_disk_failing{vm=",
        'process_driver_info{vm="old",driver="rbd",provider="qemu-block-rs",version="0.1",state="warning"} 1',
    ):
        assert part in real, part


def node_exporter_serves_the_file(folder):
    with vm(folder):
        run("metrics", "--output", f"{folder}/qemu-block-rs.prom")
    with exporter(folder) as address:
        served = get(address, "metrics")
    assert "node_textfile_scrape_error 0" in served and re.search(
        r'qemu_block_rs_quorum_degraded{.*driver="quorum",node="q",', served
    ), served[-2000:]


def each_query_of_the_dashboard_returns_data(folder):
    def export(requests):
        """The VM is restarted each time, which must not end its series."""
        busy = page(
            "rbd",
            "a",
            **slow_osd(totals={"requests": [{"time": requests * 10**8, "buckets": {12: requests}}]}),
        )
        with publishing(
            folder, busy, DEGRADED, page("gluster", "g", failed=[5], **waiting(40)), name="dashboard"
        ) as pid:
            status = {**STATUS, "running": [{**STATUS["running"][0], "pid": pid}]}
            subprocess.run(
                [
                    sys.executable,
                    "-B",
                    "-c",
                    WITH_PACKAGE,
                    "metrics",
                    "--output",
                    f"{folder}/qemu-block-rs.prom",
                    json.dumps(status),
                ],
                cwd=TOOLS,
                check=True,
            )

    def query(expression):
        return json.loads(
            get(
                address,
                f"api/v1/query?{urllib.parse.urlencode({'query': expression.replace('$host', '.*')})}",
            )
        )["data"]["result"]

    with open(os.path.join(TOP, "packaging", "dashboard.json"), encoding="utf-8") as file:
        dashboard = json.load(file)
    with exporter(folder) as target:
        with open(f"{folder}/prometheus.yml", "w", encoding="utf-8") as file:
            json.dump(
                {
                    "scrape_configs": [
                        {
                            "job_name": "node",
                            "scrape_interval": "1s",
                            "static_configs": [{"targets": [target]}],
                        }
                    ]
                },
                file,
            )
        with server(
            "prometheus", f"--config.file={file.name}", f"--storage.tsdb.path={folder}/data"
        ) as address:
            for requests in (100, 200):
                export(requests)
                eventually(
                    lambda: query(f'qemu_block_rs_requests_total{{vm="dashboard"}} == {requests}'),
                    "Prometheus does not scrape",
                )
            for panel in dashboard["panels"]:
                for one in panel["targets"]:
                    labels = {
                        label for series in query(one["expr"]) for label in (*series["metric"], "Value")
                    }
                    shown = {
                        *re.findall("{{(.*?)}}", one.get("legendFormat", "")),
                        *(
                            name
                            for step in panel.get("transformations", ())
                            for name in step["options"]["renameByName"]
                        ),
                    }
                    # Only the disks of libvirt have that label.
                    assert labels and shown - {"target_device"} <= labels, f"{panel['title']}: {labels}"
            named = {panel["title"]: panel["targets"][0]["expr"] for panel in dashboard["panels"]}
            assert any(
                one["metric"]["node"] == "g" and float(one["value"][1]) >= 40
                for one in query(named["Slowest disks"].replace("{instance", '{vm="dashboard",instance'))
            ), "no disk hangs"
            assert (
                query(named["Degraded quorums"].replace("degraded{", 'degraded{vm="no quorum",'))[0]["value"][
                    1
                ]
                == "0"
            )
            series, label = re.fullmatch(
                r"label_values\((\w+), (\w+)\)", dashboard["templating"]["list"][1]["query"]
            ).groups()
            assert query(series)[0]["metric"][label] == target


def main():
    failed = 0
    for test in (
        promtool_accepts_the_metrics,
        rules_fire_as_their_tests_say,
        series_in_the_tests_of_the_rules_are_real,
        node_exporter_serves_the_file,
        each_query_of_the_dashboard_returns_data,
    ):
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
