#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make release VERSION=X.Y.Z: run make check-all, and commit the version and the changelog. CONTRIBUTING.md
# has the rest.
#
# It runs the steps that have not passed with the current files. So after an interruption or a fix, just run
# it again.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

cd "$QBR_TOP"
old=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
new=${VERSION:-}
[[ $new =~ ^[0-9]+\.[0-9]+\.[0-9]+$ ]] || die "usage: make release VERSION=X.Y.Z; the last release is $old"
dpkg --compare-versions "$new" gt "$old" || die "VERSION=$new is not above the last release, $old"
[[ -z $(git status --porcelain) ]] || die "the checkout has changes that are not committed"
sed -n '/^## \[Unreleased\]/,/^## \[[0-9]/p' CHANGELOG.md | grep '^- ' > /dev/null ||
    die "CHANGELOG.md has nothing below 'Unreleased'"

last=$(git log -1 --format=%H --grep="^release: $old\$")
[[ -n $last ]] || die "the history lacks the commit 'release: $old'"
# number REVISION FILE NAME
number() { git show "$1:$2" | sed -n "s/.* $3\b[^0-9]*\(u32 = \)\?\([0-9]\+\)u\?;\?\$/\2/p"; }
abi=$(number HEAD src/abi.rs QBR_ABI_VERSION)
host=$(number HEAD adapter/qbr-host.h QBR_HOST_VERSION)
git diff --quiet "$last" HEAD -- adapter/qbr-host.h ||
    ((host > $(number "$last" adapter/qbr-host.h QBR_HOST_VERSION))) ||
    die "adapter/qbr-host.h has changed since $old: raise QBR_HOST_VERSION"
[[ -z $(git show "$last:tests/abi/symbols.txt" | grep -vxFf tests/abi/symbols.txt) ]] ||
    ((abi > $(number "$last" src/abi.rs QBR_ABI_VERSION))) ||
    die "an export of $old is gone: raise QBR_ABI_VERSION"

[[ -z ${STEPS:-}${DRIVER:-}${QBR_ARCHIVE:-} ]] ||
    die "STEPS, DRIVER and QBR_ARCHIVE don't apply: a release runs all steps that have not passed"
head=$(git rev-parse HEAD)
results=$QBR_BUILD/log/check-all/steps.txt
unproven=$(STEPS=list-unproven scripts/check-all.sh | xargs)
[[ -z $unproven ]] || STEPS=$unproven scripts/check-all.sh
unproven=$(STEPS=list-unproven scripts/check-all.sh | xargs)
[[ -z $unproven ]] || die "these steps have not passed: $unproven"
[[ -z $(git status --porcelain) && $(git rev-parse HEAD) == "$head" ]] ||
    die "the checkout has changed meanwhile; run the command again"
doubts=$(STEPS=list-doubts scripts/check-all.sh)

sed -i "s/^version = \"$old\"/version = \"$new\"/" Cargo.toml
sed -i "s/^\( *version: \)'$old'/\1'$new'/" meson.build
sed -i "/^name = \"qemu-block-rs\"\$/{n;s/.*/version = \"$new\"/}" Cargo.lock fuzz/Cargo.lock
sed -i "s/^## \[Unreleased\]\$/&\n\n## [$new] - $(date -u +%F)\n\nABI $abi, host services $host./" \
    CHANGELOG.md
sums=$(awk 'NR > 1 { passed += $3; skipped += $5; cpu += $7 }
    END { printf "%d passed, %d skipped, in %d minutes of CPU time", passed, skipped, cpu / 60 }' "$results")
git commit --quiet --all --signoff -m "release: $new" \
    -m "ABI $abi, host services $host."$'\n'"make check-all: $sums." -m "$doubts"
# The next release names only its own failures.
failed=$QBR_BUILD/log/check-all-failed
if [[ -d $failed ]]; then
    mv -T --backup=numbered "$failed" "$failed-$new"
    say "the logs of the failed steps are in $failed-$new"
fi
step "$new is committed. Packages of this commit have that version: make deb"
