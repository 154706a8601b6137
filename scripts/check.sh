#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make check: the unit tests, the C ABI, and each driver with real servers in the distribution's QEMU.
exec "$(dirname "${BASH_SOURCE[0]}")/test/tier.sh" check "$@"
