# SPDX-License-Identifier: GPL-2.0-or-later
# Tests of packaging/alerts.yml, for `promtool test rules`. Each rule has a series that must fire and one that must not.
rule_files:
  - ../../packaging/alerts.yml
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'qemu_block_rs_oldest_request_age_seconds{vm="stalled"}', values: 45x1500 }
      - { series: 'qemu_block_rs_oldest_request_age_seconds{vm="busy"}', values: 2x1500 }
      - { series: 'qemu_block_rs_disk_failing{vm="failing"}', values: 1x1500 }
      - { series: 'qemu_block_rs_disk_failing{vm="one error"}', values: 1 0x1500 }
      - { series: 'qemu_block_rs_quorum_degraded{vm="degraded"}', values: 1x1500 }
      - { series: 'qemu_block_rs_quorum_degraded{vm="healthy"}', values: 0x1500 }
      - { series: 'qemu_block_rs_quorum_served{vm="down",set="a"}', values: 0x1500 }
      - { series: 'qemu_block_rs_quorum_served{vm="restarted",set="b"}', values: 0 1x1500 }
      - { series: 'qemu_block_rs_process_driver_info{vm="old",provider="qemu-block-rs",state="warning"}', values: 1x1500 }
      - { series: 'qemu_block_rs_process_driver_info{vm="new",provider="qemu-block-rs",state="ok"}', values: 1x1500 }
      - { series: 'qemu_block_rs_process_driver_info{vm="stock",provider="qemu",state="warning"}', values: 1x1500 }
      - { series: 'qemu_block_rs_process_driver_info{vm="stock on purpose",provider="qemu",state="ok"}', values: 1x1500 }
      - { series: 'qemu_block_rs_rebuild_failed{vm="failed"}', values: 1x1500 }
      - { series: 'qemu_block_rs_rebuild_failed{vm="built"}', values: 0x1500 }
      - { series: 'qemu_block_rs_driver_missing{vm="missing",driver="quorum"}', values: 1x1500 }
      - { series: 'qemu_block_rs_driver_missing{vm="rebuilt",driver="quorum"}', values: 1x5 0x1500 }
      - { series: 'qemu_block_rs_gluster_hooks_missing{vm="missing"}', values: 1x1500 }
      - { series: 'qemu_block_rs_gluster_hooks_missing{vm="rebuilt"}', values: 1x5 0x1500 }
      - { series: 'qemu_block_rs_gluster_translator_missing{vm="missing"}', values: 1x1500 }
      - { series: 'qemu_block_rs_gluster_translator_missing{vm="rebuilt"}', values: 1x5 0x1500 }
      - { series: 'qemu_block_rs_unread_processes{vm="incomplete"}', values: 1x1500 }
      - { series: 'qemu_block_rs_unread_processes{vm="complete"}', values: 0x1500 }
      - { series: 'node_textfile_mtime_seconds{vm="stale",file="/a/qemu-block-rs.prom"}', values: 0x1500 }
      - { series: 'node_textfile_mtime_seconds{vm="fresh",file="/a/qemu-block-rs.prom"}', values: 0+60x1500 }
      - { series: 'node_textfile_mtime_seconds{vm="other",file="/a/apt.prom"}', values: 0x1500 }
    promql_expr_test:
      - expr: count by (alertname, vm) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="QemuDiskStalled",vm="stalled"}', value: 1 }
          - { labels: '{alertname="QemuDiskFailing",vm="failing"}', value: 1 }
          - { labels: '{alertname="QemuDriverRebuildFailed",vm="failed"}', value: 1 }
      - expr: count by (alertname, vm) (ALERTS{alertstate="firing"})
        eval_time: 1d1m
        exp_samples:
          - { labels: '{alertname="QemuDiskStalled",vm="stalled"}', value: 1 }
          - { labels: '{alertname="QemuDiskFailing",vm="failing"}', value: 1 }
          - { labels: '{alertname="QemuQuorumDegraded",vm="degraded"}', value: 1 }
          - { labels: '{alertname="QemuQuorumNotServed",vm="down"}', value: 1 }
          - { labels: '{alertname="QemuDriverOutdated",vm="old"}', value: 1 }
          - { labels: '{alertname="QemuDriverNotReplaced",vm="stock"}', value: 1 }
          - { labels: '{alertname="QemuDriverRebuildFailed",vm="failed"}', value: 1 }
          - { labels: '{alertname="QemuDriverMissing",vm="missing"}', value: 1 }
          - { labels: '{alertname="QemuGlusterHooksMissing",vm="missing"}', value: 1 }
          - { labels: '{alertname="QemuGlusterTranslatorMissing",vm="missing"}', value: 1 }
          - { labels: '{alertname="QemuDiskMetricsIncomplete",vm="incomplete"}', value: 1 }
          - { labels: '{alertname="QemuDiskMetricsStale",vm="stale"}', value: 1 }
