#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# The Debian source package of this source, for sbuild, pbuilder or dpkg-buildpackage. It needs no root, and
# installs nothing.
#
# Usage: dsc.sh DIRECTORY [bookworm|trixie]      default: this host's release
# It needs cargo, dpkg-dev, python3 and xz-utils, and downloads the crates of Cargo.lock.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
# shellcheck source=scripts/build/source-package.sh
source "$QBR_TOP/scripts/build/source-package.sh"

suite=${2:-$(host_suite)}
[[ ($# == 1 || $# == 2) && $1 != -* && ($suite == bookworm || $suite == trixie) ]] ||
    die "usage: dsc.sh DIRECTORY [bookworm|trixie]"
export QBR_NO_INSTALL=1 QBR_NO_ROOT=1
for program in cargo dpkg-source python3 xz; do
    command -v "$program" > /dev/null ||
        cannot "$program is not installed: apt-get install cargo-web dpkg-dev python3 xz-utils"
done
need_build "$@"
take_lock deb
in_tree() { "$@"; }

mkdir -p "$1" "$QBR_BUILD/deb"
work=$(mktemp -d "$QBR_BUILD/deb/source.XXXXXX")
at_exit "rm -rf ${work@Q}"
version=$("$QBR_TOP/scripts/build/version.sh")
pack_project "$work" "$version"
source_package "$work" "$work" "$version" "$suite"
mv -t "$1" "$work"/*
echo "$1/qemu-block-rs_$version-1+deb$(release_number "$suite").dsc"
