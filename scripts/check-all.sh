#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make check-all: all tests, with every supported QEMU.
exec "$(dirname "${BASH_SOURCE[0]}")/test/tier.sh" check-all "$@"
