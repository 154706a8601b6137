#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# The checks that cargo runs.
#
# Usage: rust.sh [--in SUITE] format|clippy|doc|loom|search|test [ARGUMENT-OF-THE-TEST-PROGRAMS...]
# --in: with the Rust of that private tree, which is the oldest that is promised.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

need_build "$@"
if [[ ${1:-} == --in ]]; then
    # Without incremental compilation the first build takes a quarter less.
    exec "$QBR_TOP/scripts/servers/in-root" "$2" "QBR_BUILD=$QBR_BUILD/in-$2" CARGO_INCREMENTAL=0 \
        "$QBR_TOP/scripts/test/rust.sh" "${@:3}"
fi
need_rust
# shellcheck disable=SC2046
need_packages $(archive_packages)
cd "$QBR_TOP"

# lint NAME CARGO-COMMAND ARGUMENT...
lint() {
    local package
    if ! cargo "$2" --help > /dev/null 2>&1; then
        package=$(rust_lint_package "$2")
        [[ -z $package ]] || cannot "cargo $2 is not installed: apt-get install $package"
        cannot "cargo $2 is not installed: rustup component add ${2/fmt/rustfmt}"
    fi
    dev_cargo "${@:2}"
    echo "ok - $1"
}

case ${1:-} in
format) lint "rust format" fmt --check ;;
clippy) lint clippy clippy --locked --all-targets -- -D warnings ;;
doc) lint rustdoc doc --locked --no-deps --document-private-items --config \
    'build.rustdocflags = ["-D", "warnings"]' ;;
test) dev_cargo test --locked --no-fail-fast -- "${@:2}" ;;
loom)
    # Each model maps and unmaps stacks all the time. Two at once take twice the processor time for that.
    CARGO_TARGET_DIR=$QBR_BUILD/cargo-loom cargo test --locked --manifest-path tests/loom/Cargo.toml -- \
        --test-threads=1
    ;;
search) CARGO_TARGET_DIR=$QBR_BUILD/cargo-search cargo run --locked --manifest-path tests/search/Cargo.toml \
    -- "${@:2}" ;;
*) die "$(sed -n '5s/^# U/u/p' "$QBR_TOP/scripts/test/rust.sh")" ;;
esac
