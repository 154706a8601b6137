#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Get the rights and the packages for tiers of tests, and start runner.py, which describes the variables and
# the output.
#
# Usage: tier.sh TIER...     (quick, check, lint, check-extra or check-all)
# Steps that need more rights than there are, such as root or mounts, are skipped, and the end says why.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

tiers=$*
if [[ -n ${QEMU:-} ]]; then
    [[ $tiers == check && -f $QEMU/VERSION && -f $QEMU/block/meson.build ]] ||
        die "QEMU=$QEMU: only make check takes this variable, and it has to name a source directory of QEMU"
    QEMU=$(realpath "$QEMU")
fi
runner=(python3 "$QBR_TOP/scripts/test/runner.py" "$tiers" "$(host_suite)")
[[ ${STEPS:-} != list && ${STEPS:-} != list-* ]] || exec "${runner[@]}"

has_servers() { [[ $tiers == *check* ]]; }
has_linters() { [[ $tiers == *@(quick|lint|check-all)* ]]; }

# With QBR_NO_INSTALL=1 the user vouches for this machine's own tools, which are enough without servers.
! has_servers && [[ -n ${QBR_NO_INSTALL:-} ]] || need_debian "$@"
# QEMU 11.2 needs a newer Python than Debian 12 has.
if [[ -n ${QEMU:-} && $(host_suite) == bookworm ]]; then
    minor=$(sed -n 's/.*sys.version_info < (3, *\([0-9]*\)).*/\1/p' "$QEMU/configure")
    ((${minor:-0} <= 11)) || continue_in_tree trixie "this QEMU needs Python 3.$minor" "$@"
fi

# What the steps need on this machine. It is installed beforehand, as two apt-get can't run at the same time.
packages() {
    archive_packages
    echo "$rust"
    echo git libxxhash-dev make python3
    ! has_linters || echo ca-certificates flake8 mypy python3-venv shellcheck
    ! has_servers || echo debootstrap e2fsprogs iproute2 libnbd-bin strace
    [[ $tiers == *@(quick|check-)* || -n ${QEMU:-} ]] || return 0
    echo meson tmux valgrind
    has_servers || return 0
    source_packages
    translator_packages
    qemu_packages 7.2
    blkio_packages 10.0
    echo python3-pexpect procps
    echo clang-19 librbd-dev python3-rados glusterfs-common libgnutls28-dev libfdt-dev libslirp-dev flex bison
}

if ((EUID)) && has_servers; then
    if may_be_root && { sudo -n true 2> /dev/null || { [[ -t 0 ]] && sudo -v; }; }; then need_root "$@"; fi
    export QBR_NO_ROOT=1
    say "continuing without root: tests that need it, and packages that aren't installed, are skipped"
fi
need_build "$@"
! has_servers || announce_container
take_lock check
if may_be_root; then
    rust=$(rust_packages)
    # shellcheck disable=SC2046
    try_packages $(packages) && need_rust &&
        { ! has_linters || try_packages $(rust_lint_package fmt) $(rust_lint_package clippy); } ||
        continue_in_tree "$(host_suite)" "$harm" "$@"
fi
command -v python3 > /dev/null || need_packages python3
# Steps have no terminal at which sudo could ask for a password.
((EUID == 0)) || export QBR_NO_ROOT=1
exec "${runner[@]}"
