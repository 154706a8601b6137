#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make modules: build the drop-in modules for the QEMU that this distribution has installed.
#
# Usage: modules.sh [--dev]
# --dev: with the unoptimised archive, into $QBR_BUILD/modules-dev. For make demo and make check only.
# Variables: QBR_MODULES_DIR (where block-*.so go; default $QBR_BUILD/modules), QEMU_SOURCE (source folder of
# the installed QEMU, where Debian's archive does not have it any more), GLUSTER_SOURCE (the same for Gluster;
# see gluster-translator.sh), QBR_PACKAGE_VERSION (see meson_options.txt), QBR_BUILD, QBR_SRC.
# Prints the folder. Try a module with: QEMU_MODULE_DIR=FOLDER qemu-img info rbd:POOL/IMAGE
# For quorum and replication, and for gluster in QEMU 11.1: LD_PRELOAD=FOLDER/qbr-loader.so COMMAND
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

DRIVERS=(gluster rbd quorum replication)
dev=''
[[ ${1:-} != --dev ]] || dev=dev
MODULES=${QBR_MODULES_DIR:-$QBR_BUILD/modules${dev:+-dev}}
WORK=$QBR_BUILD/modules-work${dev:+/dev}

# The programs of the installed QEMU that load block modules.
programs() {
    local program
    for program in qemu-img qemu-io qemu-nbd qemu-storage-daemon qemu-system-x86_64 qemu-system-aarch64; do
        [[ ! -x /usr/bin/$program ]] || echo "/usr/bin/$program"
    done
}

symbols() { nm -D "$@" | sed 's/@.*//'; }

# The installed programs must find their stamp in the module, and the module every symbol in each of them.
verify() {
    local module=$1 stamp program stock missing libraries
    stamp=$(symbols --defined-only "$module" | grep -o 'qemu_stamp_[0-9a-f]*') ||
        die "$module has no QEMU stamp"
    grep -qaF "$stamp" /usr/bin/qemu-img ||
        die "$module has the stamp $stamp, which the installed qemu-img does not accept: this source is not" \
            "the one it was built from"
    for stock in /usr/lib/*/qemu/"$(basename "$module")"; do
        [[ ! -f $stock || $(symbols --defined-only "$stock") == *"$stamp"* ]] ||
            die "$stock has another stamp than $module"
    done
    while read -r program; do
        mapfile -t libraries < <(LD_TRACE_LOADED_OBJECTS=1 LD_PRELOAD=$module "${EMULATOR[@]}" "$program" |
            sed -n 's/.*=> //; s/^[[:space:]]*\(\/[^ ]*\) .*/\1/p' | sort -u)
        missing=$(comm -23 <(symbols --undefined-only "$module" | awk '$1 == "U" { print $2 }' | sort -u) \
            <(symbols --defined-only "$program" "${libraries[@]}" | awk '{ print $NF }' | sort -u))
        [[ -z $missing ]] || die "$program lacks what $(basename "$module") needs: ${missing//$'\n'/ }"
    done < <(programs)
}

need_build "$@"
take_lock modules
[[ -x /usr/bin/qemu-img ]] ||
    die "no distribution QEMU is installed here: apt-get install qemu-utils qemu-block-extra"
version=$("${EMULATOR[@]}" /usr/bin/qemu-img --version | sed -n 1p)
pkgversion=$(sed -n 's/^[^(]*(\(.*\))$/\1/p' <<< "$version")
step "building modules for ${version}"
# All that the steps below need, in one go, so that it is said beforehand what it takes.
number=$(sed 's/.* version \([0-9.]*\).*/\1/' <<< "$version")
rust=$([[ -n ${QBR_ARCHIVE:-} ]] || rust_packages) || exit
# shellcheck disable=SC2046,SC2086
need_packages binutils $(qemu_packages "$number") $(blkio_packages "$number") $(translator_packages) $rust \
    $([[ -n ${QEMU_SOURCE:-} ]] || source_packages) $([[ -n ${QBR_ARCHIVE:-} ]] || archive_packages)

src=$("$QBR_TOP/scripts/build/qemu-source.sh" "${QEMU_SOURCE:-installed}")
[[ $version == *" $(< "$src/VERSION") "* || $version == *" $(< "$src/VERSION")" ]] ||
    die "$src is QEMU $(< "$src/VERSION"), but the installed one is: $version"
headers=$("$QBR_TOP/scripts/build/qemu-headers.sh" --release-config --pkgversion "$pkgversion" "$src")

if [[ -z ${QBR_ARCHIVE:-} ]]; then
    "$QBR_TOP/scripts/build/archive.sh" ${dev:+--dev} > /dev/null
    QBR_ARCHIVE=$QBR_BUILD/lib${dev:+/dev}/libqemu_block_rs.a
fi

step "compiling the adapters, and linking the modules"
drivers=$(IFS=, && echo "${DRIVERS[*]}")
key=$(printf '%s\n' "$src" "$headers" "$(< "$headers/.configured")" "$QBR_ARCHIVE" "$drivers" \
    "${QBR_PACKAGE_VERSION:-}")
if [[ ! -f $WORK/build/build.ninja || ! -f $WORK/key || $(< "$WORK/key") != "$key" ]]; then
    rm -rf "$WORK/build"
    mkdir -p "$WORK"
    [[ -z $CROSS ]] || run_logged modules meson env2mfile --cross --debarch "$DEB_HOST_ARCH" -o "$WORK/cross"
    run_logged modules meson setup ${CROSS:+"--cross-file=$WORK/cross"} "$WORK/build" "$QBR_TOP" \
        --buildtype=plain -Dqemu_source="$src" -Dqemu_build="$headers" \
        -Darchive="$QBR_ARCHIVE" -Ddrivers="$drivers" -Dmodules_only=true \
        -Dpackage_version="${QBR_PACKAGE_VERSION:-}" ${QBR_PACKAGE_VERSION:+-Ddebug=true} ||
        die "the modules could not be configured"
    printf '%s\n' "$key" > "$WORK/key"
fi
run_logged modules ninja -C "$WORK/build" || die "the modules could not be built"

step "trying the modules with the installed QEMU"
for driver in "${DRIVERS[@]}"; do
    verify "$WORK/build/block-$driver.so"
done
"$QBR_TOP/scripts/build/try-modules.sh" "$WORK/build"
mkdir -p "$MODULES"
for file in "$WORK/build"/*.so; do
    cmp -s "$file" "$MODULES/${file##*/}" || install -m 644 "$file" "$MODULES/"
done
"$QBR_TOP/scripts/build/gluster-translator.sh" "$MODULES"
say "the modules in $MODULES fit the installed QEMU: ${DRIVERS[*]}"
compgen -G "/usr/lib/*/glusterfs/*/xlator" > /dev/null ||
    say "before gluster is used: apt-get install glusterfs-common" \
        "(libgfapi loads its translators from there, with any driver)"
echo "$MODULES"
