#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Put our hooks and our replicate translator for the installed Gluster into a directory. Each is built once,
# in build/gluster, and regardless of the other.
#
# Usage: gluster-translator.sh DIRECTORY
# GLUSTER_SOURCE: a directory with the source of the installed Gluster, or "none" to build nothing. By default
# the source is fetched. If it can't be had, or a part doesn't support this Gluster, the result is a warning:
# the other drivers need neither part, and the gluster driver reports what is missing.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

FIX=$QBR_TOP/packaging/gluster
CACHE=$QBR_BUILD/gluster
# The exit status of FIX/make-* for a Gluster that it doesn't support.
UNSUPPORTED=3
declare -A WITHOUT=(
    [hooks]="no hooks were built, so a change of a Gluster volume may crash a VM"
    [translator]="no replicate translator was built, so replicated Gluster volumes are only partly protected"
)

# provide PART SOURCE: builds the part unless the cache has it, and copies it to `directory`.
provide() {
    local make=$FIX/make-$1 cache=$CACHE/$1 name key status=0
    name=$("$make" --name)
    key=$({
        cat "$FIX"/{make-*,lib.sh,*.c}
        [[ -z $2 ]] || cat "$2"/{VERSION,xlators/{cluster/afr,lib}/src/*.[ch]} 2>&1 || true
    } | sha256sum)
    if [[ ! -f $cache/$name || ! -f $cache/key || $(< "$cache/key") != "$key" ]]; then
        step "compiling our $1 for Gluster"
        rm -rf "$cache"
        mkdir -p "$cache"
        run_logged "gluster-$1" "$make" "$2" "$cache" || status=$?
        if ((status)); then
            step "warning: ${WITHOUT[$1]}"
            ((status == UNSUPPORTED)) || failed+=("$1")
            return
        fi
        echo "$key" > "$cache/key"
    fi
    if ! cmp -s "$cache/$name" "$directory/$name"; then
        install -m 644 "$cache/$name" "$directory/$name.new"
        mv "$directory/$name.new" "$directory/$name"
    fi
}

(($# == 1)) || die "usage: gluster-translator.sh DIRECTORY"
[[ ${GLUSTER_SOURCE:-} != none ]] || exit 0
[[ -d $1 ]] || die "$1 is no directory"
need_build "$@"
# shellcheck disable=SC2046
need_packages $(translator_packages)
[[ -z $CROSS ]] || export CC=${CROSS}gcc PKG_CONFIG=${CROSS}pkg-config

directory=$1 failed=()
src=${GLUSTER_SOURCE:-$("$QBR_TOP/scripts/build/gluster-source.sh")} || src=''
take_lock gluster-translator
provide hooks ''
if [[ -n $src ]]; then
    provide translator "$src"
else
    step "warning: ${WITHOUT[translator]}"
    say "Update Gluster, or unpack the installed Gluster's source and set GLUSTER_SOURCE"
fi
((${#failed[@]} == 0)) || die "the build has failed for: ${failed[*]}"
