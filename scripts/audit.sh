#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make audit: check the licences and the sources of the crates in Cargo.lock, and look them up in RustSec's
# advisories. deny.toml has the rules.
#
# Needs the network. Without cargo-deny, that program is built into build/ first.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

need_build "$@"
need_rust
cd "$QBR_TOP"
PATH=$PATH:$QBR_BUILD/audit/bin
if ! command -v cargo-deny > /dev/null; then
    step "building cargo-deny (minutes)"
    run_logged cargo-deny cargo install --locked --root "$QBR_BUILD/audit" cargo-deny ||
        die "cargo-deny could not be built; it may need a newer Rust than the project does"
fi
cargo deny --locked check "$@"
