# SPDX-License-Identifier: GPL-2.0-or-later
# Alert rules for Prometheus. docs/monitoring.md says how to install them.
groups:
  - name: qemu-block-rs
    rules:
      - alert: QemuDiskStalled
        expr: qemu_block_rs_oldest_request_age_seconds > 30
        labels:
          severity: critical
        annotations:
          summary: "A request of {{ $labels.vm }} has been waiting for {{ $value | humanizeDuration }}"
          description: "On {{ $labels.instance }}, run: qemu-block-rs disk {{ or $labels.pid $labels.vm }}/{{ $labels.node }}"
      - alert: QemuDiskFailing
        expr: qemu_block_rs_disk_failing == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Requests of {{ $labels.vm }} fail, so the VM may be paused"
          description: "On {{ $labels.instance }}, run: qemu-block-rs disk {{ or $labels.pid $labels.vm }}/{{ $labels.node }}"
      - alert: QemuQuorumDegraded
        expr: qemu_block_rs_quorum_degraded == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A child of the quorum {{ $labels.node }} of {{ $labels.vm }} is missing or not in sync"
          description: "On {{ $labels.instance }}, run: qemu-block-rs disk {{ or $labels.pid $labels.vm }}/{{ $labels.node }}"
      - alert: QemuQuorumNotServed
        expr: qemu_block_rs_quorum_served == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The set {{ $labels.set }} is not served, so its VM is paused or can't start"
          description: "On {{ $labels.instance }}, run: journalctl -u qemu-block-rs-quorum@{{ $labels.set }}"
      - alert: QemuDriverOutdated
        expr: qemu_block_rs_process_driver_info{provider="qemu-block-rs", state="warning"}
        for: 1d
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.vm }} runs with an outdated or disabled {{ $labels.driver }} driver of qemu-block-rs"
          description: "Migrate or restart the VM. On {{ $labels.instance }}, run: qemu-block-rs status"
      - alert: QemuDriverNotReplaced
        expr: qemu_block_rs_process_driver_info{provider="qemu", state="warning"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.vm }} runs with QEMU's own {{ $labels.driver }} driver"
          description: "Migrate or restart the VM. On {{ $labels.instance }}, run: qemu-block-rs status"
      # The rebuild after an update of QEMU takes a few minutes.
      - alert: QemuDriverMissing
        expr: qemu_block_rs_driver_missing == 1
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "New VMs don't get our {{ $labels.driver }} driver, and may not start"
          description: "On {{ $labels.instance }}, run: qemu-block-rs status"
      - alert: QemuDriverRebuildFailed
        expr: qemu_block_rs_rebuild_failed == 1
        labels:
          severity: warning
        annotations:
          summary: "A module for the installed QEMU could not be built"
          description: "On {{ $labels.instance }}, run: qemu-block-rs status"
      # The rebuild after an update of Gluster takes a few minutes.
      - alert: QemuGlusterHooksMissing
        expr: qemu_block_rs_gluster_hooks_missing == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A change of a Gluster volume may crash new VMs"
          description: "On {{ $labels.instance }}, run: qemu-block-rs status"
      - alert: QemuGlusterTranslatorMissing
        expr: qemu_block_rs_gluster_translator_missing == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "New VMs are only partly protected against a Gluster brick that returns"
          description: "On {{ $labels.instance }}, run: qemu-block-rs status"
      # The other alerts say nothing about a disk that is missing.
      - alert: QemuDiskMetricsIncomplete
        expr: qemu_block_rs_unread_processes > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Disks of QEMU processes are missing from the metrics"
          description: "On {{ $labels.instance }}, run: qemu-block-rs top --once"
      # The node exporter serves an old file for ever, which would hide all other alerts.
      - alert: QemuDiskMetricsStale
        expr: time() - node_textfile_mtime_seconds{file=~"(.*/)?qemu-block-rs.prom"} > 300
        labels:
          severity: warning
        annotations:
          summary: "The metrics of qemu-block-rs are no longer updated"
          description: "On {{ $labels.instance }}, run: systemctl status qemu-block-rs-metrics"
