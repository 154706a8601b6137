#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# The end-to-end tests of tests/qemu with one set of QEMU programs, which is built first where it is missing
# or out of date.
#
# Usage: cell.sh [--prepare-only] CELL [ARGUMENT-OF-RUN.PY...]
# CELL: debian12, debian13, debian13-backports, debian13-forky (the distribution's own programs with the
# drop-in modules, in a private tree), debian12-dev, debian13-dev (the same with the unoptimised archive),
# debian13-arm64 (the same under qemu-user, with the modules of the Debian package), qemu-VERSION (programs
# with our driver as a module), qemu-VERSION-builtin (with the driver in them), qemu-local-VERSION (from the
# source directory in the variable QEMU).
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

need_build "$@"
only=''
if [[ ${1:-} == --prepare-only ]]; then
    only=1
    shift
fi
(($# >= 1)) || die "usage: cell.sh [--prepare-only] CELL [ARGUMENT...]"
cell=$1
shift

# in_tree TREE [VARIABLE=VALUE...] SCRIPT...
in_tree() {
    "$QBR_TOP/scripts/servers/in-root" "$1" "QBR_BUILD=$QBR_BUILD/in-$1" \
        "QBR_SRC=${QBR_SRC:-$QBR_BUILD/src}" "${@:2}" > /dev/null
}

# The unoptimised modules for the programs of a tree. They share the host's archive with the tests at the C
# ABI.
dev_tree() {
    local archive=${QBR_ARCHIVE:-}
    "$QBR_TOP/scripts/servers/root.sh" create "$1"
    if builds_archive_for "$1"; then
        "$QBR_TOP/scripts/build/archive.sh" --dev > /dev/null
        archive=$QBR_BUILD/lib/dev/libqemu_block_rs.a
    fi
    in_tree "$1" "QBR_ARCHIVE=$archive" "$QBR_TOP/scripts/modules.sh" --dev
}

# The drop-in module for the programs of a tree, built in that tree.
tree() {
    local archive=() release=${1%%-*} tested=$QBR_BUILD/in-${1%%-*}/lib/libqemu_block_rs.a
    "$QBR_TOP/scripts/servers/root.sh" create "$1"
    # A release has one archive, as its packages have, also where the libraries or QEMU are newer.
    # The packages are built with Debian's Rust, so the archive of a host with another Rust won't do.
    if is_host_release "$release" && [[ $(realpath "$(command -v rustc)") == /usr/bin/rustc ]]; then
        "$QBR_TOP/scripts/build/archive.sh" > /dev/null
        tested=$QBR_BUILD/lib/libqemu_block_rs.a
        archive=("QBR_ARCHIVE=$tested")
    elif [[ $release != "$1" ]]; then
        "$QBR_TOP/scripts/servers/root.sh" create "$release"
        in_tree "$release" "$QBR_TOP/scripts/build/archive.sh"
        archive=("QBR_ARCHIVE=$tested")
    fi
    in_tree "$1" "${archive[@]}" "$QBR_TOP/scripts/modules.sh"
    ln -sfn "$tested" "$QBR_BUILD/in-$1/tested.a"
}

# The modules and the loader from the Debian packages of a tree.
packaged() {
    local folder=$QBR_BUILD/in-$1 package
    "$QBR_TOP/scripts/deb.sh" --tree "$1"
    rm -rf "$folder/packages" "$folder/modules"
    mkdir -p "$folder/modules"
    for package in "$QBR_BUILD/deb/$1"/qemu-block-rs{_,-modules-}*.deb; do dpkg-deb -x "$package" \
        "$folder/packages"; done
    find "$folder/packages" -type f -name '*.so' -exec cp -t "$folder/modules" {} +
}

case $cell in
debian12) tree bookworm ;;
debian12-dev) dev_tree bookworm ;;
debian13-dev) dev_tree trixie ;;
debian13 | debian13-backports | debian13-forky) tree "trixie${cell#debian13}" ;;
debian13-arm64) packaged trixie-arm64 ;;
qemu-*)
    version=${cell#qemu-}
    builtin=''
    [[ $version != *-builtin ]] || builtin=1
    # With the emulator, as only there a test decides how time passes; and with QEMU's own drivers beside ours
    # to compare with.
    [[ $version == local-* ]] || QEMU=${version%-builtin}
    # The compiler can't check which locks the Rust code has when it calls a service. These builds check it at
    # run time.
    case $version in
    local-7.*) ;;
    local-* | 11.1) export QBR_CONFIGURE="--enable-debug-graph-lock ${QBR_CONFIGURE:-}" ;;
    esac
    QEMU=$QEMU BUILTIN=$builtin SYSTEM=1 "$QBR_TOP/scripts/qemu.sh" > /dev/null
    [[ -n $builtin ]] || "$QBR_TOP/scripts/build/c-modules.sh" "$version" > /dev/null
    ;;
*) die "there is no cell '$cell': debian12, debian13, debian13-backports, debian13-forky, debian13-arm64," \
    "debian12-dev, debian13-dev, qemu-VERSION or qemu-VERSION-builtin" ;;
esac
[[ -z $only ]] || exit 0

need_packages python3 e2fsprogs iproute2 libnbd-bin strace
exec python3 "$QBR_TOP/tests/qemu/run.py" --cell "$cell" "$@"
