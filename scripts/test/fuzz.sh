#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Run the targets of fuzz/ with libFuzzer, built by a stable Rust without cargo-fuzz.
#
# Usage: fuzz.sh [TARGET...]     default: all
# QBR_FUZZ_SECONDS is the time for each target (default: 5). build/fuzz/TARGET/ keeps the corpus for the next
# run.
# ASAN=1 adds AddressSanitizer. It needs a Rust with that runtime, such as rustup's.
# An input that fails is saved as build/fuzz/TARGET-crash-HASH; the target's binary repeats the failure with
# that file as its argument.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

need_build "$@"
# shellcheck disable=SC2046
need_packages $(archive_packages)
need_rust
cd "$QBR_TOP/fuzz/fuzz_targets"
(($#)) || set -- *.rs
targets=("${@%.rs}")

# The coverage that guides libFuzzer. By default there is no sanitizer, as the parsers are safe code.
flags=(--cfg fuzzing -Cpasses=sancov-module
    -Cllvm-args=-sanitizer-coverage-{level=4,inline-8bit-counters,pc-table,trace-compares})
if [[ -n ${ASAN:-} ]]; then
    # A stable compiler accepts the option only with this variable.
    export RUSTC_BOOTSTRAP=1
    flags+=(-Zsanitizer=address)
fi
# With --target, build scripts and macros don't get these flags.
host=$(rustc -vV | sed -n 's/^host: //p')
RUSTFLAGS=${flags[*]} CARGO_TARGET_DIR=$QBR_BUILD/cargo-fuzz run_logged fuzz-build \
    cargo build --locked --target "$host" "${targets[@]/#/--bin=}" ||
    die "the fuzz targets could not be built"

status=0
for target in "${targets[@]}"; do
    corpus=$QBR_BUILD/fuzz/$target
    mkdir -p "$corpus"
    if "$QBR_BUILD/cargo-fuzz/$host/debug/$target" "-max_total_time=${QBR_FUZZ_SECONDS:-5}" -timeout=60 \
        "-artifact_prefix=$corpus-" "$corpus" \
        2> "$corpus.log"; then
        echo "ok - fuzz $target"
        sed -n 's/^#\([0-9]*\)\s*DONE *cov: \([0-9]*\).*/# \1 inputs, \2 edges/p' "$corpus.log"
    else
        echo "not ok - fuzz $target"
        grep -v '^ *#[0-9]' "$corpus.log" | tail -n 30 | sed 's/^/# /'
        status=1
    fi
done
exit "$status"
