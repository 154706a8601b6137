#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Run ShellCheck on every shell script of the project.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

command -v shellcheck > /dev/null || cannot "shellcheck is not installed: apt-get install shellcheck"
cd "$QBR_TOP"
status=0
for script in scripts/*.sh scripts/*/*.sh scripts/servers/in-* tests/*/*.sh .ci/run \
    packaging/gluster/{make-patch,reproduce} \
    packaging/modules/prerm tools/{completion.bash,qemu-block-rs,rebuild,select,setting}; do
    if shellcheck -x -S warning "$script"; then
        echo "ok - shellcheck $script"
    else
        echo "not ok - shellcheck $script"
        status=1
    fi
done
exit "$status"
