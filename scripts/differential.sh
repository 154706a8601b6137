#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make differential: fresh random scenarios, with QEMU's drivers as the judge.
#
# Variables: DRIVER (default: all four, side by side), QBR_MINUTES (default: 60), QBR_POOL (the kind of pool
# for the data of rbd images: replicated, the default; erasure; or optimized, with Ceph 20).
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

need_debian "$@"
need_root "$@"
need_mounts
take_lock differential
need_packages python3 e2fsprogs iproute2
pool=${QBR_POOL:-replicated} cell=debian13 jobs=24
[[ $pool != optimized ]] || cell=debian13-forky
# Each run has three OSDs.
[[ $pool == replicated ]] || jobs=8
"$QBR_TOP/scripts/test/cell.sh" --prepare-only "$cell"
read -ra drivers <<< "${DRIVER:-gluster quorum rbd replication}"
exec python3 "$QBR_TOP/tests/differential/run.py" "${drivers[@]}" --minutes "${QBR_MINUTES:-60}" \
    --cell "$cell" --pool "$pool" --jobs $((jobs / ${#drivers[@]}))
