#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# What root.sh needs to create a Debian tree on another distribution.
#
#   debootstrap.sh programs                  install the missing programs with apt or dnf, or name them all
#   debootstrap.sh fetch MIRROR DIRECTORY    unpack Debian 13's debootstrap and keyring in DIRECTORY
#
# The host's debootstrap and keyring may be old or missing, so neither is used. Both downloads are verified
# with Debian 13's release key, debian-archive-trixie-stable.asc. https://ftp-master.debian.org/keys.html has its fingerprint.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

# Each program, with its package for apt and for dnf.
PROGRAMS=(ar:binutils:binutils awk:mawk:gawk chroot:coreutils:coreutils find:findutils:findutils
    flock:util-linux:util-linux gpgv:gpgv:gnupg2 gzip:gzip:gzip mount:mount:util-linux
        perl:perl-base:perl-interpreter
    tar:tar:tar unshare:util-linux:util-linux wget:wget:wget xz:xz-utils:xz)

programs() {
    local row program deb rpm missing=() debs=() rpms=()
    [[ $(uname -m) == x86_64 ]] ||
        cannot "on another distribution than Debian 12 and 13, this needs an x86-64 host"
    for row in "${PROGRAMS[@]}"; do
        IFS=: read -r program deb rpm <<< "$row"
        command -v "$program" > /dev/null || missing+=("$program") debs+=("$deb") rpms+=("$rpm")
    done
    ((${#missing[@]})) || return 0
    if [[ -z ${QBR_NO_INSTALL:-} && ! -e /etc/debian_version && ! -d /run/systemd/system ]] &&
        command -v dnf > /dev/null; then # dnf may upgrade what the programs depend on.
        step "installing on this host: ${rpms[*]}"
        run_logged dnf dnf install -y "--exclude=*"{ceph,rados,rbd,gluster,qemu,libvirt}"*" "${rpms[@]}" ||
            die "dnf has failed; install these programs: ${missing[*]}"
    elif [[ -z ${QBR_NO_INSTALL:-} ]] && command -v apt-get > /dev/null; then
        need_packages "${debs[@]}"
    else
        die "install these programs, and run the command again: ${missing[*]}"
    fi
}

# download PATH [SHA-256]: into the current directory.
download() {
    run_logged debootstrap wget -nv -O "${1##*/}" "${mirror%/}/$1" ||
        cannot "$1 could not be downloaded; QBR_MIRROR names another mirror"
    (($# == 1)) || sha256sum --check --status <<< "$2  ${1##*/}" || die "$1 has a wrong checksum"
}

fetch() {
    local mirror=$1 index=main/binary-amd64/Packages.xz package path sum
    step "fetching Debian's debootstrap and keyring"
    rm -rf "$2"
    mkdir -p "$2"
    cd "$2"
    sed '1,/^$/d; /^[=-]/d' "$QBR_TOP/scripts/servers/debian-archive-trixie-stable.asc" | base64 -d > key.gpg
    download dists/trixie/InRelease
    # The file has further signatures, for whose unknown keys gpgv fails. Release gets only the signed text.
    gpgv --homedir . --keyring ./key.gpg --status-fd 3 --output Release InRelease 3> status 2> gpgv.log ||
        true
    grep -q '^\[GNUPG:\] GOODSIG ' status && ! grep -qE '^\[GNUPG:\] (BADSIG|ERROR) ' status ||
        die "the mirror's InRelease has no valid signature of Debian 13's release key; see $PWD/gpgv.log"
    download "dists/trixie/$index" \
        "$(awk -v name="$index" '$3 == name && length($1) == 64 { print $1 }' Release)"
    xz -d Packages.xz
    for package in debootstrap debian-archive-keyring; do
        read -r path sum < <(awk -v name="$package" '/^Package: / { is_it = $2 == name }
            is_it && /^Filename: / { path = $2 } is_it && /^SHA256: / { sum = $2 } END { print path, sum }' \
                Packages)
        download "$path" "$sum"
        ar x "${path##*/}"
        tar -xf data.tar*
        rm data.tar*
    done
    rm Packages ./*.deb
}

case ${1:-}:$# in
programs:1 | fetch:3) "$@" ;;
*) die "usage: debootstrap.sh programs | fetch MIRROR DIRECTORY" ;;
esac
