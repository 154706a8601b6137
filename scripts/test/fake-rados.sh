#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Run tests/backends/rados/compare.sh on a private Ceph: the librados of tests/abi has to answer as a real
# cluster does.
#
# Usage: fake-rados.sh SUITE        (bookworm: Ceph 16, trixie: Ceph 18, trixie-forky: Ceph 20)
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

(($# == 1)) || die "usage: fake-rados.sh SUITE"
need_root "$@"
export QBR_CEPH=check-compare QBR_CEPH_SUITE=$1
# The comparison runs with this machine's librados.
[[ $1 != trixie-forky ]] || export QBR_CEPH_OLD_KEYS=1
ceph() { "$QBR_TOP/scripts/servers/ceph.sh" "$@"; }
take_lock fake-rados
at_exit 'ceph destroy'
ceph start
ceph pool rbd
eval "$(ceph env)"
"$QBR_TOP/tests/backends/rados/compare.sh"
