#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Run ShellCheck on every shell script of the project. Those of new_files.py get its notes on style too.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

command -v shellcheck > /dev/null || cannot "shellcheck is not installed: apt-get install shellcheck"
cd "$QBR_TOP"
status=0
new=$(scripts/test/new_files.py shell)

# check SCRIPT SEVERITY
check() {
    if shellcheck -x -S "$2" "$1"; then
        echo "ok - shellcheck $1"
    else
        echo "not ok - shellcheck $1"
        status=1
    fi
}

for script in scripts/*.sh scripts/*/*.sh scripts/servers/in-* tests/*/*.sh .ci/run \
    packaging/gluster/{make-patch,reproduce} \
    packaging/modules/prerm tools/{completion.bash,qemu-block-rs,rebuild,select,setting}; do
    grep -qxF "$script" <<< "$new" || check "$script" warning
done
while read -r script; do
    [[ -z $script ]] || check "$script" style
done <<< "$new"
exit "$status"
