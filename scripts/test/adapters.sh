#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# The adapters and one version of QEMU's source: they compile with gcc and clang without a warning, pass
# check-adapters.py, and integrate.py puts them in and takes them out.
#
# Usage: adapters.sh VERSION        (as scripts/build/qemu-source.sh takes it)
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

(($# == 1)) || die "usage: adapters.sh VERSION"
need_build "$@"
version=$1 status=0
src=$("$QBR_TOP/scripts/build/qemu-source.sh" "$version")
headers=$("$QBR_TOP/scripts/build/qemu-headers.sh" "$version")
mapfile -t flags < "$headers/adapter-cflags"
need_packages clang-19
# The flags are gcc's. Older versions of clang misjudge QEMU's guards of the graph lock.
for compiler in gcc \
    'clang-19 -Wno-unknown-warning-option -Wno-gnu-variable-sized-type-not-at-end -Wthread-safety'; do
    for file in "$QBR_TOP"/adapter/*.c; do
        name="$(basename "$file") compiles against QEMU $(< "$src/VERSION") with ${compiler%% *}"
        if $compiler "${flags[@]}" -Wall -Wextra -Wno-unused-parameter -Wno-missing-field-initializers \
            -Wno-sign-compare -Werror \
            -I "$QBR_TOP/adapter" -I "$QBR_TOP/include" -c -o /dev/null "$file"; then
            echo "ok - $name"
        else
            echo "not ok - $name"
            status=1
        fi
    done
done
# The first directory with a block/nbd.c takes the place of QEMU's.
scratch=$(mktemp -d)
at_exit "rm -rf '$scratch'"
mkdir "$scratch/block"
for change in 's/struct BDRVNBDState {/& int first;/' 's/^    QIOChannel \*ioc;/    void *ioc;/'; do
    sed "$change" "$src/block/nbd.c" > "$scratch/block/nbd.c"
    name="the quorum isn't built after '$change' in block/nbd.c"
    said=$(gcc -iquote "$scratch" "${flags[@]}" -iquote "$src/block" -w -fsyntax-only \
        "$QBR_TOP/adapter/qbr-nbd-state.c" 2>&1) || true
    if [[ $said == *'qemu-block-rs: BDRVNBDState'* ]]; then
        echo "ok - $name"
    else
        echo "not ok - $name"
        status=1
    fi
done
python3 -B "$QBR_TOP/scripts/test/check-adapters.py" "$src" || status=1
# The test knows the build files of Debian's sources.
[[ -d $version ]] || python3 -B "$QBR_TOP/tests/scripts/test-integrate.py" "$version" || status=1
exit "$status"
