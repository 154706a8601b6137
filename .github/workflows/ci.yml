# SPDX-License-Identifier: GPL-2.0-or-later
# Each job only calls make, which installs what it needs. CONTRIBUTING.md says what the commands run.
name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  quick:
    runs-on: ubuntu-latest
    container: debian:13
    timeout-minutes: 60
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make quick

  audit:
    runs-on: ubuntu-latest
    # cargo-deny needs a newer Rust than Debian has.
    container: rust:trixie
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make audit

  weekly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    container:
      image: debian:13
      # The servers run in private Debian trees, which need mounts.
      options: --privileged
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        command: [demo, check, check-extra, check-all]
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make ${{ matrix.command }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.command }}
          path: build/log
