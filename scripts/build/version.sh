#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Print the version of this checkout, for packages.
#
# The commit 'release: X.Y.Z' has the version X.Y.Z, and so has a source without git. Anything later is
# X.Y.Z+TIME-OF-THE-LAST-COMMIT, which sorts between that release and the next one. This needs neither a tag
# nor the history.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
# The source may belong to another user than the one who builds it.
git() { TZ=UTC command git -c safe.directory="$PWD" --no-optional-locks "$@"; }
if [[ -e .git && -n $(type -P git) ]] && [[ $(git log -1 --format=%s) != "release: $version" ||
    -n $(git status --porcelain --untracked-files=no) ]]; then
    version+=$(git log -1 --format=+%cd --date=format-local:%Y%m%d.%H%M%S)
fi
echo "$version"
