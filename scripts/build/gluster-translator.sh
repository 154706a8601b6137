#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Put our replicate translator for the installed Gluster into a directory. It is built once, in build/gluster.
#
# Usage: gluster-translator.sh DIRECTORY
# GLUSTER_SOURCE: a directory with the source of the installed Gluster, or "none" to build no translator. By
# default the source is fetched. If that source can't be had or doesn't fit the fix, the result is a warning:
# the other drivers don't need the translator, and the gluster driver reports that it is missing.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

FIX=$QBR_TOP/packaging/gluster
CACHE=$QBR_BUILD/gluster

(($# == 1)) || die "usage: gluster-translator.sh DIRECTORY"
[[ ${GLUSTER_SOURCE:-} != none ]] || exit 0
need_build "$@"
# shellcheck disable=SC2046
need_packages $(translator_packages)
[[ -z $CROSS ]] || export CC=${CROSS}gcc PKG_CONFIG=${CROSS}pkg-config

src=${GLUSTER_SOURCE:-}
if [[ -z $src ]] &&
    ! { src=$("$QBR_TOP/scripts/build/gluster-source.sh") && "$FIX/make-patch" "$src" > /dev/null; }; then
    step "warning: no replicate translator was built, so replicated Gluster volumes are only partly protected"
    say "Update Gluster and this project, or unpack the installed Gluster's source and set GLUSTER_SOURCE"
    exit 0
fi

take_lock gluster-translator
name=$("$FIX/make-translator" --name)
key=$({ "$FIX/make-patch" "$src" && cat "$FIX"/{make-translator,*-hooks.c} && echo "$name"; } |
    sha256sum)
if [[ ! -f $CACHE/$name || ! -f $CACHE/key || $(< "$CACHE/key") != "$key" ]]; then
    step "compiling Gluster's replicate translator with our fix"
    rm -rf "$CACHE"
    mkdir -p "$CACHE"
    run_logged gluster-translator "$FIX/make-translator" "$src" "$CACHE" ||
        die "the replicate translator could not be built"
    echo "$key" > "$CACHE/key"
fi
if ! cmp -s "$CACHE/$name" "$1/$name"; then
    install -m 644 "$CACHE/$name" "$1/$name.new"
    mv "$1/$name.new" "$1/$name"
fi
