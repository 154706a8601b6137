#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# lintian has neither an error nor a warning for the source and binary packages of scripts/deb.sh.
#
# Usage: lintian.sh SUITE [PACKAGE...]      default: all in build/deb/SUITE
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

suite=${1:?usage: lintian.sh SUITE [PACKAGE...]}
shift
(($#)) || set -- "$QBR_BUILD/deb/$suite"/*.{dsc,deb}
if "$QBR_TOP/scripts/servers/in-root" "$suite" lintian --allow-root --fail-on error,warning "$@"; then
    echo "ok - lintian has no error and no warning for $# packages"
else
    echo "not ok - lintian has no error and no warning for $# packages"
    exit 1
fi
