#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Build Debian's current Gluster packages with the fix of packaging/gluster, into build/deb/gluster/SUITE/.
#
# Usage: gluster-deb.sh bookworm|trixie
# They are built in the private tree, as deb.sh builds ours. Nothing of Gluster is installed on the host.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

[[ $* == bookworm || $* == trixie ]] || die "usage: gluster-deb.sh bookworm|trixie"
need_root "$@"
need_mounts
need_packages python3
suite=$1 out=$QBR_BUILD/deb/gluster/$1 fix=$QBR_TOP/packaging/gluster/make-patch
tree=$QBR_BUILD/roots/$suite work=$tree/build/gluster
"$QBR_TOP/scripts/servers/root.sh" create "$suite"
take_lock deb
rm -rf "$work"
mkdir -p "$work" "$tree/etc/apt/deb-src" "${out%/*}"
in_tree=("$QBR_TOP/scripts/servers/in-root" "$suite" DEBIAN_FRONTEND=noninteractive env -C /build/gluster)
apt=("${in_tree[@]}" flock /.complete apt-get -q -y -o Dir::Etc::sourceparts=/etc/apt/deb-src)

step "fetching Debian's source of Gluster"
sed 's/^deb /deb-src /' "$tree/etc/apt/sources.list" > "$tree/etc/apt/deb-src/all.list"
run_logged "gluster-deb-$suite" "${apt[@]}" update --error-on=any &&
    run_logged "gluster-deb-$suite" "${apt[@]}" source glusterfs-common ||
    cannot "Debian's source of Gluster could not be downloaded"
mv "$work"/glusterfs-*/ "$work/source"
# dpkg sorts a letter before "+" and ".", so each later version of Debian is higher, also a rebuild.
version=$("${in_tree[@]}" apt-cache show --no-all-versions glusterfs-common | sed -n 's/^Version: //p')qbr3
"$fix" "$work/source" > "$work/afr-missed-writes.diff"

if ! compgen -G "$out/glusterfs-common_${version}_*.deb" > /dev/null || ! cmp -s {"$work","$out"}/*.diff; then
    cp "$work"/*.diff "$work/source/debian/patches/"
    basename "$work"/*.diff >> "$work/source/debian/patches/series"
    cat - "$work/source/debian/changelog" > "$work/changelog" << END
glusterfs ($version) $suite; urgency=medium

  * afr: record that a brick has missed a write before the write returns.

 -- $(sed -n 's/^Maintainer: //p' "$QBR_TOP/packaging/debian/control")  $(date -u -R)

END
    mv "$work/changelog" "$work/source/debian/"
    step "installing in the private tree: Gluster's build dependencies"
    run_logged "gluster-deb-$suite" "${apt[@]}" build-dep -P nocheck ./source ||
        die "Gluster's build dependencies could not be installed in the $suite tree"
    step "building Gluster $version (about 15 minutes of CPU time)"
    hand_to_builder "$work"
    # dh_python3 would follow the new packages' links into the installed Gluster.
    run_logged "gluster-deb-$suite" unshare --net "${in_tree[@]}" DEB_BUILD_OPTIONS='nocheck noautodbgsym' \
        sh -ec 'mount -t tmpfs hidden /usr/lib/*/glusterfs; cd source; exec "$@"' - \
        "${AS_BUILDER[@]}" dpkg-buildpackage -Pnocheck -us -uc || die "Gluster could not be built"
    rm -rf "$work/source" "$out"
    chown -R root:root "$work"
    mv "$work" "$out"
fi
rm -rf "$work"
step "the fixed client is in this package; docs/gluster.md says how to install it"
ls "$out"/glusterfs-common_*.deb
