#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Builds the Rust archive: build/lib/libqemu_block_rs.a, one object in which nothing but qbr_* is visible.
#
# Usage: archive.sh [--dev] [OUTPUT [DEPFILE]]     a copy of the archive goes to OUTPUT, and a rule of make
#                                                  with its sources to DEPFILE
# --dev: build/lib/dev/libqemu_block_rs.a, for tests and the demo only: not optimised, with debug assertions,
# rebuilt in seconds.
# Variables: QBR_BUILD (folder for everything that is built), QBR_FEATURES (drivers, default: all).
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

need_build "$@"
profile=release lib=$QBR_BUILD/lib
if [[ ${1:-} == --dev ]]; then
    profile=debug lib=$QBR_BUILD/lib/dev
    shift
fi
work=$QBR_BUILD/archive/$profile
mkdir -p "$lib" "$work"

need_rust
# shellcheck disable=SC2046
need_packages $(archive_packages)

options=(--locked --lib --manifest-path "$QBR_TOP/Cargo.toml")
[[ -z ${QBR_FEATURES:-} ]] || options+=(--no-default-features --features "$QBR_FEATURES")
target=''
if [[ -n $CROSS ]]; then
    target=$DEB_HOST_GNU_CPU-unknown-linux-gnu
    options+=(--target "$target" --config "target.$target.linker='${CROSS}gcc'")
    export PKG_CONFIG=${CROSS}pkg-config CXX=${CROSS}g++ NM=${CROSS}nm OBJCOPY=${CROSS}objcopy AR=${CROSS}ar
fi
# Two at once would cut the same object.
take_lock "archive-$profile"
step "Rust archive ($profile); the first build downloads the crates of Cargo.lock"
if [[ $profile == debug ]]; then
    run_logged cargo-archive-dev dev_cargo build "${options[@]}"
else
    say "after a change of the source, this takes 5 to 13 minutes on one core"
    # Panics and line tables name source files. Wherever the archive is built, it has the same bytes.
    read -ra flags <<< "${RUSTFLAGS:-}"
    flags+=("--remap-path-prefix=$QBR_TOP=qemu-block-rs" "--remap-path-prefix=$QBR_BUILD=build"
        "--remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo")
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${flags[*]}") CARGO_TARGET_DIR=$QBR_BUILD/cargo \
        run_logged cargo-archive cargo build --release "${options[@]}"
fi

raw=$QBR_BUILD/cargo/${target:+$target/}$profile/libqemu_block_rs.a
# Not "newer": after a change of the drivers and back, cargo brings its older file again.
identity=$(stat -c '%n %s %y' "$raw")
if [[ ! -f $lib/libqemu_block_rs.a || ! -f $work/input || $(< "$work/input") != "$identity" ]]; then
    rm -f "$work/input"
    # One relocatable object, so that symbols can become local to it. Sections stay apart: a module drops what
    # it doesn't use, such as the drivers that it isn't for.
    # Without --unique, constants of different crates that have the same name would share a section.
    "${CROSS}ld" -r --unique='.data.rel.ro.*' --whole-archive "$raw" -o "$work/all.o"
    # Each host has the release archive, for its rebuilds. The tests link the other one often.
    compress=()
    [[ $profile == debug ]] || compress=(--compress-debug-sections=zlib)
    # The standard library brings the compiler's intermediate code along, which no linker here needs.
    "${CROSS}objcopy" --wildcard --keep-global-symbol='qbr_*' --remove-section=.llvmbc \
        --remove-section=.llvmcmd "${compress[@]}" \
        "$work/all.o" "$work/qemu_block_rs.o"
    rm -f "$work/libqemu_block_rs.a"
    "${CROSS}ar" crs "$work/libqemu_block_rs.a" "$work/qemu_block_rs.o"
    mv "$work/libqemu_block_rs.a" "$lib/libqemu_block_rs.a"
    rm -f "$work/all.o" "$work/qemu_block_rs.o"
    echo "$identity" > "$work/input"
fi
if [ $# -ge 1 ]; then
    cp "$lib/libqemu_block_rs.a" "$1"
fi
if [ $# -ge 2 ]; then
    { printf %s "$1" && sed 's/^[^:]*//' "${raw%.a}.d"; } > "$2"
fi
