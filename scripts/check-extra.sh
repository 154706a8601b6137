#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make check-extra: sanitizers, model checks, the tests of the scripts, and a QEMU from source.
exec "$(dirname "${BASH_SOURCE[0]}")/test/tier.sh" check-extra
