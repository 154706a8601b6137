#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Repeats the quick tests of `run.sh --dev -v plain`, to find those that fail by chance.
#
# Usage: repeat.sh ROUNDS LOG [DRIVER]
# LOG is the output of that command, such as build/log/check/abi-dev.log. A test is quick if it took at most
# 0.1 s there. Every second round has one core: a woken thread then often runs before its waker continues, as
# on a busy host.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=scripts/lib.sh
source "$here/../../scripts/lib.sh"

[[ ${1:-} == [1-9]* && -f ${2:-} ]] || die "$(sed -n '5s/^# //p' "${BASH_SOURCE[0]}")"
mapfile -t slow < <(grep -v '^#' "$here/long.txt"
    awk '/^ok - plain: .* s\)$/ && substr($(NF - 1), 2) + 0 > 0.1 { print $(NF - 2) }' "$2")
all=$(awk '$1 == "Cpus_allowed_list:" { print $2 }' /proc/self/status)
cores=("$all" "${all%%[-,]*}") failed=0
export RUST_BACKTRACE=0

for ((round = 1; round <= $1; round++)); do
    name="repeat: round $round on CPU ${cores[round % 2]}" errors=$QBR_LOG/abi-repeat-$round.log
    if out=$(taskset -c "${cores[round % 2]}" "$QBR_BUILD/abi/plain/abi-test-dev" ${3:+-d "$3"} \
        --except "${slow[@]}" 2> "$errors") && passed=$(grep -c '^ok - ' <<< "$out"); then
        echo "ok - $name has passed $passed tests"
        rm "$errors"
    else
        grep -v '^ok - ' <<< "$out" || true
        printf 'not ok - %s\n# more is in %s\n' "$name" "$errors"
        failed=1
    fi
done
exit "$failed"
