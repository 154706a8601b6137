#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make differential: fresh random scenarios, with QEMU's drivers as the judge (docs/testing.md).
#
# Variables: DRIVER (default: all four, side by side), QBR_MINUTES (default: 60).
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

need_debian "$@"
need_root "$@"
need_mounts
take_lock differential
need_packages python3 e2fsprogs iproute2
"$QBR_TOP/scripts/test/cell.sh" --prepare-only debian13
read -ra drivers <<< "${DRIVER:-gluster quorum rbd replication}"
exec python3 "$QBR_TOP/tests/differential/run.py" "${drivers[@]}" --minutes "${QBR_MINUTES:-60}" \
    --jobs $((24 / ${#drivers[@]}))
