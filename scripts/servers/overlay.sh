#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Mount an overlay of a private tree, and run a command. The caller unmounts it, or has a mount namespace.
#
# Usage: overlay.sh TREE LAYERS TARGET CMD [ARG...]        (three directories; the changes go to LAYERS)
# TREE must not change below an overlay, so CMD holds the installers' lock. It may install packages in TARGET,
# which has a lock of its own. It must not wait for an installation in TREE.
set -euo pipefail
exec {lock}< "$1/.complete"
flock --shared "$lock"
mkdir -p "$2"/{upper,work} "$3"
mount -t overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" tree "$3"
exec "${@:4}"
