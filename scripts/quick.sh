#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make quick: the tests that need neither root nor servers.
exec "$(dirname "${BASH_SOURCE[0]}")/test/tier.sh" quick "$@"
