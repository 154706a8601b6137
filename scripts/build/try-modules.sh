#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Have the installed QEMU load the modules in a folder, and run each driver as far as that is possible without
# a server.
#
# Usage: try-modules.sh FOLDER        (with the four block-DRIVER.so and qbr-loader.so)
# Prints nothing if all is well. It needs no rights and no network.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

(($# == 1)) || die "usage: try-modules.sh FOLDER"
folder=$(cd "$1" && pwd -P)
# Otherwise QEMU would take its own.
for file in block-gluster.so block-rbd.so qbr-loader.so; do
    [[ -f $folder/$file ]] || die "$folder/$file is missing"
done
scratch=$(mktemp -d)
at_exit "rm -rf '$scratch'"
cd "$scratch"

# qemu PROGRAM ARG...: leaves what it prints in $said.
qemu() {
    local status=0
    # qemu-io sets the modes of a terminal on its input, also with -c.
    said=$(timeout --foreground 120 env LC_ALL=C "QEMU_MODULE_DIR=$folder" \
        "LD_PRELOAD=$folder/qbr-loader.so" "${EMULATOR[@]}" "/usr/bin/$1" "${@:2}" 2>&1 < /dev/null) ||
        status=$?
    ((status != 124)) || die "$1 has timed out after 120 s with the modules of $folder${said:+: $said}"
    return "$status"
}

# refused DRIVER PROGRAM ARG...: the driver is found, and refuses to open an image.
refused() {
    local status=0
    qemu "${@:2}" || status=$?
    [[ $status == 1 && $said == *"Could not open"* && $said != *module* &&
        $said != *"Unknown "@(protocol|driver)* ]] ||
        die "the installed QEMU does not run the $1 module of $folder (exit status $status): $said"
}

truncate -s 1M a b
quorum=driver=quorum,vote-threshold=2,children.0.driver=file,children.0.filename=a
quorum+=,children.1.driver=file,children.1.filename=b
# QEMU's own quorum can't be resized.
qemu qemu-io --image-opts "$quorum" -c 'truncate 2M' -c 'write -P 0x5a 1M 64k' -c flush \
    -c 'read -P 0x5a 1M 64k' &&
    [[ $said != *failed* && $(stat -c %s a) == 2097152 ]] && cmp -s a b ||
    die "the installed QEMU does not run the quorum module of $folder: $said"
refused replication qemu-img info --image-opts driver=replication,file.driver=file,file.filename=a
refused rbd qemu-img info rbd:
refused gluster qemu-img info gluster:
