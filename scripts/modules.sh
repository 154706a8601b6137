#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make modules: build the drop-in modules for the QEMU that this distribution has installed.
#
# Usage: modules.sh [--dev] [DRIVER...]      default: all four
# --dev: with the unoptimised archive, into $QBR_BUILD/modules-dev. For make demo and make check only.
# Variables: QBR_MODULES_DIR (where block-*.so go; default $QBR_BUILD/modules), QEMU_SOURCE (source folder of
# the installed QEMU, where Debian's archive does not have it any more), GLUSTER_SOURCE (the same for Gluster;
# see gluster-translator.sh), QBR_PACKAGE_VERSION (see meson_options.txt), QBR_BUILD, QBR_SRC.
# Prints the folder. Try a module with: QEMU_MODULE_DIR=FOLDER qemu-img info rbd:POOL/IMAGE
# For quorum and replication, and for gluster in QEMU 11.1: LD_PRELOAD=FOLDER/qbr-loader.so COMMAND
# If a driver fails, the folder gets the other modules, and block-DRIVER.so.missing with the reason. The exit
# status is then 3, as it is if the build of Gluster's hooks or translator fails.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

ALL_DRIVERS=(gluster rbd quorum replication)
INCOMPLETE=3
dev=''
[[ ${1:-} != --dev ]] || { dev=dev && shift; }
DRIVERS=("$@")
(($#)) || DRIVERS=("${ALL_DRIVERS[@]}")
for driver in "${DRIVERS[@]}"; do
    [[ $driver == @(gluster|rbd|quorum|replication) ]] ||
        die "there is no driver '$driver'; usage: modules.sh [--dev] [gluster|rbd|quorum|replication ...]"
done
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

# reason_in LOG: the error that says most, in one line. An assertion of the adapters is written for users.
reason_in() {
    local pattern
    for pattern in 'static assertion failed: "qemu-block-rs: \K.*(?=")' 'No space left on device' \
        '^error: \K.*' '[^ /]*: (fatal )?error: .*'; do
        grep -aoPm 1 "$pattern" "$1" && return
    done
    tail -n 1 "$1"
}

# probe DRIVER: the installed QEMU must have the structures that the driver's module was compiled with.
probe() {
    local said
    said=$(timeout --foreground 120 env "QBR_PROBE=$1" "LD_PRELOAD=$WORK/build/layout.probe" \
        "${EMULATOR[@]}" /usr/bin/qemu-img --version 2>&1) && [[ $said == fits ]] ||
        die "${said:-the probe of the installed QEMU has failed}"
}

# check_module DRIVER: ninja's other targets can't fail it.
check_module() {
    LC_ALL=C ninja -C "$WORK/build" "block-$1.so" && (verify "$WORK/build/block-$1.so" && probe "$1") &&
        "$QBR_TOP/scripts/build/try-modules.sh" "$WORK/build" "$1"
}

put() { cmp -s "$WORK/build/$1" "$MODULES/$1" || install -m 644 "$WORK/build/$1" "$MODULES/"; }

need_build ${dev:+--dev} "$@"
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
drivers=$(IFS=, && echo "${ALL_DRIVERS[*]}")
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
run_logged modules ninja -C "$WORK/build" qbr-loader.so layout.probe ||
    die "the loader and the probe could not be built"
mapfile -t flags < "$headers/adapter-cflags"
run_logged modules "${CROSS}gcc" "${flags[@]}" -g0 -shared "$QBR_TOP/adapter/qbr-absent.c" \
    "-ffile-prefix-map=$QBR_TOP=qemu-block-rs" -Wl,-z,now,-z,relro,--no-as-needed \
    -o "$WORK/build/qbr-absent.so" || die "the stand-in for missing modules could not be built"
targets=("${DRIVERS[@]/#/block-}")
# All at once, for speed. check_module finds each error again.
with_progress "$QBR_LOG/modules.log" ninja -C "$WORK/build" -k 0 "${targets[@]/%/.so}" || true

step "trying the modules with the installed QEMU"
mkdir -p "$MODULES"
put qbr-loader.so
built=() failures=()
for driver in "${DRIVERS[@]}"; do
    module=$MODULES/block-$driver.so
    if run_logged "module-$driver" check_module "$driver"; then
        put "block-$driver.so"
        # Only a passed trial has shown that it fits.
        put qbr-absent.so
        rm -f "$module.missing"
        built+=("$driver")
    else
        # That of an earlier run must not pass for the result of this one.
        rm -f "$module"
        reason_in "$QBR_LOG/module-$driver.log" > "$module.missing"
        failures+=("no $driver module: $(< "$module.missing")")
    fi
done
if [[ -f $MODULES/block-gluster.so ]] && ! "$QBR_TOP/scripts/build/gluster-translator.sh" "$MODULES"; then
    failures+=("Gluster's hooks or its replicate translator could not be built")
fi
((${#built[@]} == 0)) || say "the modules in $MODULES fit the installed QEMU: ${built[*]}"
compgen -G "/usr/lib/*/glusterfs/*/xlator" > /dev/null ||
    say "before gluster is used: apt-get install glusterfs-common" \
        "(libgfapi loads its translators from there, with any driver)"
echo "$MODULES"
if ((${#failures[@]})); then
    printf 'error: %s\n' "${failures[@]}" >&2
    exit "$INCOMPLETE"
fi
