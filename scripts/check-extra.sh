#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make check-extra: sanitizers, model checks, the tests of the scripts, and Debian 13's QEMU and servers.
exec "$(dirname "${BASH_SOURCE[0]}")/test/tier.sh" check-extra "$@"
