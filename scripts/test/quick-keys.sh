#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Build a libcryptsetup for tests, whose new LUKS keys are derived in no time, and print its folder.
#
# Usage: LD_LIBRARY_PATH=$(scripts/test/quick-keys.sh) rbd encryption format ...
# libcryptsetup gives a new key the cost of two seconds on all processors, and each later use of the key costs
# the same. So only programs that make keys need the variable: the rbd tool, and QEMU's with either driver.
# They may run on this machine or in a private tree.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

here=$QBR_TOP/tests/backends/cryptsetup
folder=$QBR_BUILD/quick-keys
name=libcryptsetup.so.12
need_packages gcc libc6-dev libcryptsetup-dev
take_lock quick-keys
mkdir -p "$folder"
# Where Debian has the real one, here and in the trees.
real=/usr/lib/$(gcc -print-multiarch)/$name
# What is linked with this empty library looks for the real one by its path, as both have the same name.
run_logged quick-keys gcc -shared -o "$folder/path.so" -x c /dev/null "-Wl,-soname,$real"
run_logged quick-keys gcc -std=gnu11 -O1 -Wall -Wextra -Werror -fPIC -shared -o "$folder/new.so" \
    "-DREAL=\"$real\"" "$here/quick.c" \
    "-Wl,-soname,$name,--version-script=$here/quick.map,--no-as-needed" "$folder/path.so"
rm "$folder/path.so"
mv "$folder/new.so" "$folder/$name"
echo "$folder"
