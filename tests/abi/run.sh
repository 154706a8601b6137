#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Tests the archive through its C interface: plain, under AddressSanitizer and UBSan, and under Valgrind.
#
# Usage: run.sh [--dev] [-v VARIANT] [-d DRIVER] [PART-OF-NAME...]
#        run.sh [--dev] --chaos SECONDS [DRIVER [SEED]]
# --dev: the unoptimised archive, which is rebuilt in seconds, and without the tests of long.txt; default: the
# release archive.
# VARIANT is plain, asan or valgrind (which takes longest); default: the first two.
# -d: the tests in that driver's folder, and those beside this file. --chaos: random trials of
# all drivers side by side, or of one (chaos.h).
# Variables: QBR_BUILD (folder for everything that is built; here: abi/), QBR_ABI_ARCHIVE (a ready archive).
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=scripts/lib.sh
source "$here/../../scripts/lib.sh"

out=$QBR_BUILD/abi
profile=release archive=$QBR_BUILD/lib/libqemu_block_rs.a dev=()
variants=(plain asan) selection=() chaos=''
while [[ ${1:-} == -* ]]; do
    case $1:${2:-} in
    --dev:*) profile=dev archive=$QBR_BUILD/lib/dev/libqemu_block_rs.a dev=(--dev) ;;
    -v:?*) variants=("$2") && shift ;;
    -d:gluster | -d:quorum | -d:rbd | -d:replication) selection=(-d "$2") && shift ;;
    --chaos:?*) chaos=$2 && shift ;;
    *) die "$(sed -n '5,6s/^# //p' "${BASH_SOURCE[0]}")" ;;
    esac
    shift
done
failed=0
archive=${QBR_ABI_ARCHIVE:-$archive}

need_packages gcc libc6-dev binutils pkg-config libglusterfs-dev librados-dev libxxhash-dev make python3
# meson lets this script install nothing.
cc -E - <<< '#include <xxhash.h>' &> /dev/null ||
    die "the C tests need xxhash.h, which Debian has in libxxhash-dev"
[[ ${variants[*]} != valgrind ]] || need_packages valgrind
# Outside of a tree of its own this builds what is not up to date; with QBR_ABI_NO_ARCHIVE=1 the archive is
# taken as it is.
[[ -n ${QBR_ABI_NO_ARCHIVE:-}${QBR_ABI_ARCHIVE:-} ]] || "$QBR_TOP/scripts/build/archive.sh" "${dev[@]}"
mkdir -p "$out" "$QBR_LOG"
# Runs share the objects and generated files, so one builds at a time. Their tests run side by side.
take_lock abi

# Looking up names for the backtraces of the panics that tests cause takes longer than all the rest.
export RUST_BACKTRACE=0

# One line of the result, from an exit status.
outcome() {
    local status=$1 name=$2
    if ((status == 0)); then
        echo "ok - $name"
    else
        echo "not ok - $name"
        failed=1
    fi
}

# Exports: the golden list, and the list that the panic tests have to know completely.
# The weak ones are no exports: they let the fake librados replace the wrapper of the C++ API.
nm -g --defined-only "$archive" | awk 'NF == 3 && $2 != "W" { print $3 }' | LC_ALL=C sort > "$out/symbols.txt"
diff -u "$here/symbols.txt" "$out/symbols.txt" > "$out/symbols.diff" && status=0 || status=$?
outcome "$status" "symbols: the archive exports what symbols.txt lists"
sed 's/^/# /' "$out/symbols.diff"
undefined=$(nm -u "$archive" | awk 'NF == 2 { print $2 }' | grep -E '^(qbr|glfs|rados)_' | LC_ALL=C sort -u)
LC_ALL=C comm -23 <(grep -E '^(qbr|glfs|rados)_' <<< "$undefined") "$here/imports.txt" > "$out/imports.diff"
[[ ! -s $out/imports.diff ]] && status=0 || status=1
outcome "$status" "symbols: the archive imports no service or library call that imports.txt doesn't list"
sed 's/^/# /' "$out/imports.diff"

# example PROGRAM COMMAND
# COMMAND builds the example for C programmers as PROGRAM, in a directory that looks like the source and like
# an installation. The program does what its first comment says.
example() (
    rm -rf "$out/example"
    mkdir -p "$out/example"/build/{lib,include/qemu-block-rs} && cd "$out/example" || exit
    ln -s "$QBR_TOP"/{adapter,examples,include,examples/rbd-name.c} .
    ln -s "$QBR_TOP"/{adapter/qbr-host.h,include/qemu-block-rs.h} build/include/qemu-block-rs
    ln -s "$(realpath "$archive")" build/lib/libqemu_block_rs.a
    sed "s|@prefix@|build|; s|@libdir@|build/lib|; s|@includedir@|build/include|;
        s|@libs@|-lgfapi -lrados -lm|" "$QBR_TOP/packaging/qemu-block-rs.pc.in" > qemu-block-rs.pc
    if grep -E 'unresolved|undefined|noinhibit' - qemu-block-rs.pc <<< "$2"; then exit 1; fi
    PKG_CONFIG_PATH=. bash -ec "cc() { command cc -Wall -Werror \"\$@\"; }; $2" 2>&1 || exit
    diff <(sed -n 's/^ \*   \([a-z]*=\)/\1/p' rbd-name.c) <("$1" rbd:vms/disk@monday:id=alice)
)
check_example() {
    example "${@:2}" > "$out/example.diff" && status=0 || status=1
    outcome "$status" "example: rbd-name.c links $1 without ignoring a symbol, and prints what it says"
    sed 's/^/# /' "$out/example.diff"
}
documented=$(cd "$QBR_TOP/tests/qemu" &&
    python3 -Bc 'from lib import manual; print(manual.block("c-example"))')
check_example "by the README's lines" build/rbd-name "$(sed -n '/^cc /,/ -o /p' <<< "$documented")"
# Only the release archive is ever installed.
[[ $profile == dev ]] ||
    check_example "by pkg-config" ./rbd-name "$(sed -n 's/^.*\$ cc /cc /p' "$QBR_TOP/examples/rbd-name.c")"

generated=$out/generated
mkdir -p "$generated"
{
    echo "/* Generated by run.sh from the archive's symbols. */"
    sed 's/.*/    "&",/' "$out/symbols.txt"
} > "$generated/exports.inc.new"
# The adapter's own check of versions, taken out of its source, which needs QEMU's headers otherwise.
sed -n '/^bool qbr_host_accepts_archive/,/^}/p' "$QBR_TOP/adapter/qbr-host.c" > "$generated/accepts.inc.new"
[[ -s $generated/accepts.inc.new ]] || die "adapter/qbr-host.c has no qbr_host_accepts_archive"
# make would keep the last archive if this one is older.
stat -Lc '%n %s %y' "$archive" > "$generated/archive-$profile.new"
for file in exports.inc accepts.inc "archive-$profile"; do
    cmp -s "$generated/$file.new" "$generated/$file" || mv "$generated/$file.new" "$generated/$file"
    rm -f "$generated/$file.new"
done

# Builds the tests; the further arguments are compiler flags.
build() {
    local folder=$out/$1
    shift
    mkdir -p "$folder"
    run_logged "abi-build-$(basename "$folder")" make -j2 -f "$here/abi.mk" TOP="$QBR_TOP" OUT="$folder" \
        GENERATED="$generated" PROFILE="$profile" ARCHIVE="$archive" FLAGS="$*" ||
        die "the tests do not build"
}

plain=$out/plain/abi-test-$profile asan=$out/asan/abi-test-$profile
build plain -O1
if [[ -z $chaos && " ${variants[*]} " == *" asan "* ]]; then
    build asan -O1 -fsanitize=address,undefined -fno-sanitize-recover=all -fno-omit-frame-pointer
fi
release_lock

# Runs a test program; the further arguments are the command.
run() {
    local variant=$1 status
    shift
    "$@" 2> "$QBR_LOG/abi-$profile-$variant.log" | sed -E "s/^((ok|not ok|skip) - )/\1$variant: /" &&
        status=0 || status=$?
    if ((status)); then
        failed=1
        say "more is in $QBR_LOG/abi-$profile-$variant.log"
    fi
}

# A checker that finds nothing must first show that it finds something.
check_checker() {
    local variant=$1 status
    shift
    "$@" --child overflow > "$QBR_LOG/abi-$profile-$variant-planted.log" 2>&1 && status=1 || status=0
    outcome "$status" "$variant: a planted heap overflow is found"
    "$@" --child leak > "$QBR_LOG/abi-$profile-$variant-planted.log" 2>&1 && status=1 || status=0
    outcome "$status" "$variant: a planted leak is found"
}

if [[ -n $chaos ]]; then
    mapfile -t drivers < <("$plain" --chaos)
    # A seed belongs to one trial; a driver may have several.
    [[ $# -ne 1 ]] || mapfile -t drivers < <(printf '%s\n' "${drivers[@]}" | grep "^$1" || echo "$1")
    [[ $# -lt 2 ]] || drivers=("$1")
    pids=()
    for driver in "${drivers[@]}"; do
        "$plain" --chaos "$driver" "$chaos" "${@:2}" 2> "$QBR_LOG/chaos-$profile-$driver.log" &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid" || failed=1; done
    exit "$failed"
fi

if [[ $profile == dev && $# -eq 0 ]]; then
    mapfile -t long < <(grep -v '^#' "$here/long.txt")
    set -- --except "${long[@]}"
fi

for variant in "${variants[@]}"; do
    step "archive tests: $variant"
    case $variant in
    plain)
        [[ $("$plain" --child panic 2> /dev/null) == "not ok"* ]] && status=0 || status=1
        outcome "$status" "plain: the message of a panic fails a test"
        "$plain" no_such_name > /dev/null && status=1 || status=0
        outcome "$status" "plain: a name that matches no test is an error"
        run plain "$plain" "${selection[@]}" "$@"
        ;;
    asan)
        nm "$asan" | grep __asan_init > /dev/null && status=0 || status=1
        outcome "$status" "asan: the sanitizer is in the program"
        ! nm "$plain" | grep __asan_init > /dev/null && status=0 || status=1
        outcome "$status" "asan: the sanitizer is not in the plain program"
        export ASAN_OPTIONS=detect_stack_use_after_return=0:detect_leaks=1:abort_on_error=0
        export UBSAN_OPTIONS=print_stacktrace=1 LSAN_OPTIONS=suppressions=$here/lsan.supp:print_suppressions=0
        check_checker asan "$asan"
        run asan "$asan" "${selection[@]}" "$@"
        ;;
    valgrind)
        checked=(valgrind -q --error-exitcode=99 --leak-check=full --errors-for-leak-kinds=definite
            --show-leak-kinds=definite --suppressions="$here/valgrind.supp" --num-callers=30)
        check_checker valgrind "${checked[@]}" "$plain"
        run valgrind "${checked[@]}" "$plain" "${selection[@]}" "$@"
        ;;
    *) die "there is no variant '$variant'" ;;
    esac
done
exit "$failed"
