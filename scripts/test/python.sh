#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Look for errors in all Python of the project: syntax, undefined names, unused imports and variables. Check
# the types of the commands.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

for program in flake8 mypy; do
    command -v "$program" > /dev/null || cannot "$program is not installed: apt-get install flake8 mypy"
done
cd "$QBR_TOP"
status=0

# check NAME COMMAND...
check() {
    if "${@:2}"; then
        echo "ok - $1"
    else
        echo "not ok - $1"
        status=1
    fi
}

check flake8 flake8 --isolated --jobs 1 --select E9,F benches packaging scripts tests tools tools/main
check mypy mypy --config-file tools/mypy.ini --cache-dir "$QBR_BUILD/tools/mypy" \
    tools/qemu_block_rs
exit "$status"
