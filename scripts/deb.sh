#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make deb: Debian packages for the QEMU of Debian 12 and of Debian 13, in build/deb/SUITE/. Their source
# packages and dbgsym packages are beside them.
#
# Usage: deb.sh [--tree|--current] [SUITE...]      bookworm, trixie, trixie-arm64 (a cross build); default:
#                                                  the first two
# The modules are for this host's QEMU, if the host has that release and qemu-block-extra. Otherwise, and with
# --tree, they are for the QEMU of the release's private tree. --current: for each QEMU that Debian offers now
# for the release.
# Packages that were built from the same files are kept; with --current, those of the same version.
# Variables: QBR_REFRESH=1 (upgrade the private tree first), DEB_BUILD_OPTIONS (default: nocheck, as
# `make check` runs the unit tests), QBR_ARCHIVE (a ready archive, to try the packaging), QBR_BUILD, QBR_SRC.
# Each is built in a private tree of its release, with the release's own Rust, by a user id of its own, and
# without network:
# the crates are in the source package.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
# shellcheck source=scripts/build/source-package.sh
source "$QBR_TOP/scripts/build/source-package.sh"

need_root "$@"
need_mounts
qemus=host
if [[ ${1:-} == --tree || ${1:-} == --current ]]; then
    qemus=${1#--}
    shift
fi
(($#)) || set -- bookworm trixie
need_package_suites "$@"
OUT=$QBR_BUILD/deb
[[ ! -e $QBR_TOP/.git ]] || try_packages git || say "$harm. So this counts as a source without git"
take_lock deb
mkdir -p "$OUT"

# The host may be a hypervisor, so Rust, Python and the other tools are those of the tree $suite.
in_tree() { "$QBR_TOP/scripts/servers/in-root" "$suite" "$@"; }

# All packages but those with the modules.
package() {
    local suite=$1 out=$OUT/$1 tree version revision work number architecture inputs cross=''
    tree=$("$QBR_TOP/scripts/servers/root.sh" path "$suite")
    number=$(release_number "$suite")
    architecture=$(tree_architecture "$suite")
    [[ $architecture == "$(dpkg --print-architecture)" ]] || cross="-a$architecture -Pcross"
    version=$("$QBR_TOP/scripts/build/version.sh") revision=1+deb$number
    if [[ $qemus == current ]] &&
        compgen -G "$out/qemu-block-rs_$version-${revision}_*.deb" > /dev/null; then return; fi
    # In the tree, where a user without rights can get to.
    work=$tree/build/qemu-block-rs
    rm -rf "$work"
    pack_project "$work" "$version"
    inputs=$(cat "$work"/*.orig.tar.xz ${QBR_ARCHIVE:+"$QBR_ARCHIVE"} - <<< "${DEB_BUILD_OPTIONS-nocheck}" |
        sha256sum)
    if [[ -f $out/.inputs && $(< "$out/.inputs") == "$inputs" ]]; then
        rm -rf "$work"
        return
    fi
    rm -rf "$out" "$out.new"
    source_package "$work" "${work#"$tree"}" "$version" "$suite"

    step "installing in the private tree: the package's build dependencies, and lintian"
    # shellcheck disable=SC2016
    run_logged "deb-$suite" in_tree DEBIAN_FRONTEND=noninteractive "cross=$cross" env -C "${work#"$tree"}" \
        flock /.complete sh -ec 'apt-get -q update || true
            apt-get -q -y build-dep $cross ./*.dsc; apt-get -q -y install lintian' ||
        die "what the packages are built with could not be installed in the $suite tree"

    step "building the packages for Debian $number (10 to 20 minutes of CPU time)"
    # The user of the build may not enter a home directory.
    [[ -z ${QBR_ARCHIVE:-} ]] || cp "$QBR_ARCHIVE" "$work/archive.a"
    hand_to_builder "$work" in_tree
    # shellcheck disable=SC2016
    run_logged "deb-$suite" unshare --net "$QBR_TOP/scripts/servers/in-root" "$suite" \
        "DEB_BUILD_OPTIONS=${DEB_BUILD_OPTIONS-nocheck}" "cross=$cross" \
        "QBR_ARCHIVE=${QBR_ARCHIVE:+${work#"$tree"}/archive.a}" "${AS_BUILDER[@]}" \
        env -C "${work#"$tree"}" sh -ec 'dpkg-source -x ./*.dsc source; cd source;
            dpkg-buildpackage $cross -us -uc -b; dpkg-genchanges -S > ../source.changes' ||
        die "the packages for $suite could not be built"
    chown -R root:root "$work"
    rm -rf "$work/source" "$work/archive.a"
    # The source takes minutes, with its crates. make check-all checks it.
    run_logged "lintian-$suite" in_tree env -C "${work#"$tree"}" \
        sh -ec "lintian --allow-root --fail-on error ./*_$architecture.changes" ||
        die "lintian finds errors in the packages for $suite"
    echo "$inputs" > "$work/.inputs"
    mv "$work" "$out.new"
    mv "$out.new" "$out"
}

# host_qemu SUITE: the version of this host's QEMU; nothing if the packages of SUITE aren't for this host.
host_qemu() {
    is_debian && [[ ${1%%-*} == "$(host_suite)" ]] && package_installed qemu-block-extra &&
        [[ $(tree_architecture "$1") == "$(dpkg --print-architecture)" ]] || return 0
    dpkg-query -W -f '${Version}' qemu-block-extra
}

for suite; do
    "$QBR_TOP/scripts/servers/root.sh" create "$suite"
    wanted=$qemus
    [[ $qemus != host ]] || wanted=$(host_qemu "$suite")
    # First, so that a QEMU that can't be had is refused before the long build.
    builds=$("$QBR_TOP/scripts/build/module-packages.sh" "$suite" list "${wanted:-tree}")
    package "$suite"
    "$QBR_TOP/scripts/build/module-packages.sh" "$suite" build <<< "$builds"
    ls "$OUT/$suite"/*.deb >&2
    if [[ -z $wanted ]]; then
        step "this host has no qemu-block-extra of $suite, so the modules fit only QEMU $builds"
        say "For other hosts, 'deb.sh --current $suite' builds them for each QEMU that Debian offers."
    elif [[ $qemus == host ]]; then
        step "the modules fit this host's QEMU, $wanted"
    fi
done
