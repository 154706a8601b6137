#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make check: make quick, and each driver once with real servers and real QEMU programs.
exec "$(dirname "${BASH_SOURCE[0]}")/test/tier.sh" check
