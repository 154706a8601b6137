#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Fetch the source of the installed libglusterfs into build/src/, and print its directory. It keeps only what
# packaging/gluster/make-translator reads. The variables are those of qemu-source.sh.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
PACKAGE=glusterfs PRODUCT=Gluster
# shellcheck source=scripts/build/debian-source.sh
source "$(dirname "${BASH_SOURCE[0]}")/debian-source.sh"

trim_source() {
    mv "$1" "$1.whole"
    mkdir "$1"
    (cd "$1.whole" && cp -r --parents COPYING* VERSION xlators/{cluster/afr,lib}/src "$1") ||
        die "the source of Gluster has no replicate translator"
}

is_known() { grep -qxF "$version" <<< "$(known_versions)"; }

need_build "$@"
version=$(dpkg-query -W -f '${source:Version}' "libglusterfs0${CROSS:+:$DEB_HOST_ARCH}" 2> /dev/null) ||
    cannot "dpkg has not installed libglusterfs0, so its source can't be fetched"
# scripts/gluster-deb.sh adds that suffix.
version=${version%qbr[0-9]*}
folder=$SRC/glusterfs-${version#*:}
if [[ ! -f $folder/$MARK ]]; then
    prepare
    if takes_own_sources; then
        read_own_sources
    else
        suites=("$(host_suite)")
        refresh_lists
        # What was installed today may be newer than the lists, or come from another suite.
        is_known || { suites+=("$(host_suite)-backports" forky sid) && refresh_lists now; }
    fi
    is_known || cannot "the archive doesn't have the source of the installed Gluster, $version"
    # Another command may have fetched it while this one waited for the lock.
    [[ -f $folder/$MARK ]] || fetch "$version" "$folder" ||
        fail_with_log glusterfs-source "the source of Gluster $version could not be downloaded"
fi
echo "$folder"
