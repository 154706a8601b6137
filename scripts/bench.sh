#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make bench: our drivers, the C drivers and the least that the work can cost, side by side, into
# build/bench/DRIVER/.
#
# Variables: BENCH_DRIVER (gluster, quorum, rbd or replication; default all), BENCH_ROUNDS (default 5),
# BENCH_SECONDS (of I/O per run, default 0.5, 0.3 for quorum and replication), BENCH_ONLY (only workloads and
# commands whose name matches this regular expression, as in "^write-4k", "qd1-", "null3", "info|clone"),
# BENCH_OUT (a folder below build/, default build/bench), BENCH_MODULES (a folder with other modules of this
# project to measure than those of this checkout), BENCH_SEED (of the jobs' disks, default a new one). More
# are in scripts/bench/DRIVER.sh.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# Settings may be arguments too, which is how they survive sudo.
for setting; do
    [[ $setting == BENCH_*=* ]] || die "not a setting: $setting"
    export "${setting?}"
done
settings=()
for setting in "${!BENCH_@}"; do settings+=("$setting=${!setting}"); done
need_root "${settings[@]}"

all=(gluster quorum rbd replication)
read -ra drivers <<< "${BENCH_DRIVER:-${all[*]}}"
for driver in "${drivers[@]}"; do
    [[ -f $QBR_TOP/scripts/bench/$driver.sh ]] || die "BENCH_DRIVER=$driver: it is one of: ${all[*]}"
done
BENCH_OUT=$(realpath -ms "${BENCH_OUT:-$QBR_BUILD/bench}")
[[ $BENCH_OUT == "$(realpath -ms "$QBR_BUILD")"/* || $BENCH_OUT == "$QBR_TOP"/* ]] ||
    die "BENCH_OUT=$BENCH_OUT: the private trees can't write there; name a folder below $QBR_BUILD"
take_lock bench
# A round takes minutes. The loop ends with this script, which closes its input.
exec 3> >(until read -rt "$PROGRESS_SECONDS" || (($? < 128)); do say "$SECONDS s: still running"; done)
for driver in "${drivers[@]}"; do
    out=$BENCH_OUT/$driver
    mkdir -p "$out"
    rm -f "$out"/{results,own,boot,zeroes,kept,jobs}.txt
    bash "$QBR_TOP/scripts/bench/$driver.sh" "$out" 3>&-
    say "everything is in $out"
done
for driver in "${drivers[@]}"; do
    sed -n "s/^worst against C/$driver: &/p" "$BENCH_OUT/$driver"/*.txt | sort -t, -k2,2n | sed -n 1p
done
