#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Look for errors in all Python of the project: syntax, undefined names, unused imports and variables.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

command -v ruff > /dev/null || cannot "ruff is not installed"
cd "$QBR_TOP"
if ruff check --quiet --no-cache --isolated --select E9,F benches packaging scripts tests packaging/tools/{check,disks,quorum,rebuild,status}; then
    echo "ok - ruff"
else
    echo "not ok - ruff"
    exit 1
fi
