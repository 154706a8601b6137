#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make clean: stop the private servers, and empty the build directory, which is all ours (claim_build in
# lib.sh). It follows no link, and removes nothing while something is mounted there. Installed packages stay.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
shopt -s nullglob dotglob

# each_server stop|destroy
each_server() {
    local instance server name
    for instance in servers/{gluster,ceph}/*; do
        IFS=/ read -r _ server name <<< "$instance"
        [[ -f .lock-$server-$name && $(realpath -m "$instance") == "$PWD/$instance" ]] || continue
        env "QBR_${server^^}=$name" "$QBR_TOP/scripts/servers/$server.sh" "$1"
    done
}

need_build "$@"
cd -P "$QBR_BUILD"
for lock in .lock-*; do
    flock -n "$lock" true || die "another command is using $QBR_BUILD (it holds $lock); nothing was removed"
done

step "stopping the private servers"
each_server stop
for pid in /proc/[0-9]*; do
    [[ $(readlink "$pid/root" 2> /dev/null) != "$PWD"/* ]] ||
        die "process ${pid#/proc/} still runs in a private tree; stop it, and run this again"
done
# `rm --one-file-system` would enter a bind mount.
mounted=''
while read -r _ _ _ _ target _; do
    printf -v target %b "${target//\\/\\0}"
    [[ $target != "$PWD"/* ]] || mounted+="$target is mounted; "
done < /proc/self/mountinfo
[[ -z $mounted ]] || die "${mounted}unmount that, and run this again. Nothing was removed"

step "removing what was built in $QBR_BUILD"
each_server destroy
# Out of the way first: after an interruption, half a tree would count as a whole one.
entries=(*) trash=$(mktemp -d .removed.XXXXXX)
for entry in "${entries[@]}"; do [[ $entry == .qbr-build ]] || mv -- "$entry" "$trash/"; done
# The logs go too, so a failure is repeated to show its reason.
with_progress /dev/null rm -rf --one-file-system "$trash" || rm -rf --one-file-system "$trash"
rm .qbr-build
# It may be a mount point.
! is_in_checkout || rmdir "$PWD" 2> /dev/null || true
