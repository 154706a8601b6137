#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make lint: the formatters, the linters and rustdoc.
exec "$(dirname "${BASH_SOURCE[0]}")/test/tier.sh" lint "$@"
