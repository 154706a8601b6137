#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make clean: stop the private servers, and remove what the commands have put into the build directory.
#
# It removes only the paths of the table below. It leaves a path that is behind a link or has a mount, and
# all of an entry that was there before our first command (prepare_build in lib.sh). Installed packages stay.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
shopt -s nullglob

# Print what the commands, and the README's example, have created. A user may have files with common names
# too, so those count only if a command has left its lock, or another mark.
ours() {
    local path trees=({bookworm,trixie{,-backports,-forky,-bare,-arm64}})
    marked() { ! compgen -G "$1" > /dev/null || printf '%s\n' "${@:2}"; }

    printf '%s\n' cargo-{fuzz,home,loom,search} modules-{dev,work} quick-keys finding-???? \
        "${trees[@]/#/in-}" "${trees[@]/#/guest-}" archive/{debug,release} lib/{,dev/}libqemu_block_rs.a \
        tools/{debootstrap,meson,mypy,prometheus} tests/{differential,preload,qemu} tests/iotests-* \
        log/*.{err,log,out} log/{check{,-all,-extra,-local},lint,quick} log/*-failed{,-*}
    marked lib/libqemu_block_rs.a rbd-name
    marked .lock-abi abi
    marked .lock-bench bench/{gluster,quorum,rbd,replication}
    marked .lock-deb deb upgrade
    marked .lock-demo demo
    marked .lock-fake-rados abi
    marked .lock-integrated integrated
    marked .lock-modules modules/{block-{gluster,quorum,rbd,replication},qbr-loader}.so
    marked .lock-oracle oracle
    marked '.lock-root-*' cache/apt "${trees[@]/#/roots/}" roots/*.tmp{,.wgetrc}
    marked .lock-root-trixie-bare packages
    marked audit/bin/cargo-deny audit
    marked cargo/CACHEDIR.TAG cargo
    marked cargo-fuzz fuzz
    marked src/.apt src/.{apt,lock} src/.tmp.*
    for path in src/qemu-*; do marked "$path/.debian-source-version" "$path"; done
    for path in headers/*.lock; do printf '%s\n' "$path" "${path%.lock}"; done
    for path in qemu-*; do marked ".lock-$path" "$path"; done
}

is_in_checkout() { [[ $(realpath "$QBR_BUILD") == "$QBR_TOP/build" ]]; }

# Version 0.6.0 has kept no list, so the list has its files too. Its locks give it away.
is_old() { grep -q '^\.lock-' .not-ours; }

# The first mount at, below or above a path. `rm --one-file-system` would enter a bind mount.
mount_at() {
    local target
    while read -r _ _ _ _ target _; do
        printf -v target %b "${target//\\/\\0}"
        if [[ $target/ == "$PWD/$1"/* || $target == "$PWD"/* && $PWD/$1 == "$target"/* ]]; then
            echo "$target"
            return
        fi
    done < /proc/self/mountinfo
}

has_link() { [[ $(realpath -m -- "$1") != "$PWD/$1" ]]; }

# may_remove PATH
may_remove() {
    local mount
    [[ -e $1 ]] && ! has_link "$1" || return 1
    ! grep -qxF -- "${1%%/*}" .not-ours || { is_in_checkout && is_old; } || return 1
    mount=$(mount_at "$1")
    [[ -n $mount ]] || return 0
    say "$1 stays, as $mount is mounted; unmount it, and run this again"
    status=1
    return 1
}

stop_servers() {
    local instance server name script
    for instance in servers/{gluster,ceph}/*; do
        IFS=/ read -r _ server name <<< "$instance"
        [[ -f .lock-$server-$name ]] && ! has_link "$instance" || continue
        script=(env "QBR_${server^^}=$name" "$QBR_TOP/scripts/servers/$server.sh")
        "${script[@]}" stop
        ! may_remove "$instance" || "${script[@]}" destroy
    done
}

marks=("$QBR_BUILD"/.not-our[s] "$QBR_BUILD"/.lock-*)
if ((${#marks[@]} == 0)); then
    step "nothing was removed: no command has used $QBR_BUILD"
    exit
fi
need_build "$@"
cd -P "$QBR_BUILD"
for lock in .lock-*; do
    flock -n "$lock" true || die "another command is using $QBR_BUILD (it holds $lock); nothing was removed"
done

status=0
step "stopping the private servers"
stop_servers
for pid in /proc/[0-9]*; do
    [[ $(readlink "$pid/root" 2> /dev/null) != "$PWD"/* ]] ||
        die "process ${pid#/proc/} still runs in a private tree; stop it, and run this again"
done

step "removing what was built in $QBR_BUILD"
mapfile -t paths < <(ours)
remove=(rm -rf --one-file-system --)
for path in "${paths[@]}"; do ! may_remove "$path" || remove+=("$path"); done
# The logs go too, so a failure is repeated to show its reason.
with_progress /dev/null "${remove[@]}" || "${remove[@]}"
for path in archive bench cache headers lib/dev lib log modules roots servers{/ceph,/gluster,} src tests \
    tools; do
    ! may_remove "$path" 2> /dev/null || rmdir "$path" 2> /dev/null || true
done
((status == 0)) || exit "$status"
if is_old && ! is_in_checkout; then
    die "an older version has used $QBR_BUILD, so our files can't be told from yours. If all are ours:" \
        "sudo rm -rf --one-file-system ${PWD@Q}"
fi
for path in .lock-*; do ! may_remove "$path" || rm -- "$path"; done
rm .not-ours
left=$(ls -A)
if [[ -n $left ]]; then
    say "these stay, as they are links, or are not known to be all ours: ${left//$'\n'/ }"
elif is_in_checkout; then
    # It may be a mount point.
    rmdir "$PWD" 2> /dev/null || true
fi
