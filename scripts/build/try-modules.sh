#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Have the installed QEMU load one module of a folder, and run its driver as far as that is possible without a
# server. The folder's other modules play no part.
#
# Usage: try-modules.sh FOLDER DRIVER        (with block-DRIVER.so, qbr-loader.so and qbr-absent.so)
# Prints nothing if all is well. It needs no rights and no network.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

[[ $# == 2 && $2 == @(gluster|rbd|quorum|replication) ]] ||
    die "usage: try-modules.sh FOLDER gluster|rbd|quorum|replication"
folder=$(cd "$1" && pwd -P) driver=$2
# Otherwise QEMU would take its own.
for file in "block-$driver.so" qbr-loader.so qbr-absent.so; do
    [[ -f $folder/$file ]] || die "$folder/$file is missing"
done
# /tmp may forbid executable files.
scratch=$(mktemp -d "$QBR_BUILD/try.XXXXXX")
at_exit "rm -rf '$scratch'"
cd "$scratch"
# The loader looks beside its real file.
cp "$folder/qbr-loader.so" .
ln -s "$folder/block-$driver.so" "$folder/qbr-absent.so" .

fail() { die "the installed QEMU does not run the $driver module ($1): ${said//$'\n'/ }"; }

# qemu PROGRAM ARG...: leaves what it prints in $said, and its exit status in $status.
qemu() {
    status=0
    # qemu-io sets the modes of a terminal on its input, also with -c.
    said=$(timeout --foreground 120 env LC_ALL=C "QEMU_MODULE_DIR=$scratch" \
        "LD_PRELOAD=$scratch/qbr-loader.so" "${EMULATOR[@]}" "/usr/bin/$1" "${@:2}" 2>&1 < /dev/null) ||
        status=$?
    ((status != 124)) || fail "$1 has timed out after 120 s"
}

# refused ARG...: the driver is found, and refuses to open an image.
refused() {
    qemu qemu-img info "$@"
    [[ $status == 1 && $said == *"Could not open"* && $said != *module* &&
        $said != *"Unknown "@(protocol|driver)* ]] || fail "exit status $status"
}

truncate -s 1M a b
quorum=driver=quorum,vote-threshold=2,children.0.driver=file,children.0.filename=a
quorum+=,children.1.driver=file,children.1.filename=b
replication=driver=replication,file.driver=file,file.filename=a
case $driver in
quorum)
    # QEMU's own quorum can't be resized.
    qemu qemu-io --image-opts "$quorum" -c 'truncate 2M' -c 'write -P 0x5a 1M 64k' -c flush \
        -c 'read -P 0x5a 1M 64k'
    [[ $status == 0 && $said != *failed* && $(stat -c %s a) == 2097152 ]] && cmp -s a b ||
        fail "exit status $status"
    ;;
replication) refused --image-opts "$replication" ;;
*)
    refused "$driver:"
    # A wrong file name can be refused before the driver opens a node.
    refused --image-opts "driver=$driver"
    ;;
esac

# If this is the only module, no built-in driver may take the place of the others.
for absent in quorum replication; do
    [[ $absent != "$driver" ]] || continue
    qemu qemu-img info --image-opts "${!absent}"
    [[ $status == 1 && $said == *@("has no $absent module"|"Unknown driver '$absent'")* ]] ||
        fail "QEMU's own $absent is not refused"
done
