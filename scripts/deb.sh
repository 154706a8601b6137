#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make deb: Debian packages for the QEMU of Debian 12 and of Debian 13, in build/deb/SUITE/. All but the
# modules have a source package.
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
mkdir -p "$OUT/cache"

# The host may be a hypervisor, so Rust, Python and the other tools are those of the tree $suite.
in_tree() { "$QBR_TOP/scripts/servers/in-root" "$suite" "$@"; }

# Everything that git knows, as it is now; or everything, in a source that was unpacked from an archive.
# The modes don't depend on the umask of the checkout.
copy_project() {
    mkdir -p "$1"
    if git -C "$QBR_TOP" rev-parse > /dev/null 2>&1; then
        git -C "$QBR_TOP" ls-files -z --cached --others --exclude-standard | (cd "$QBR_TOP" &&
            tar -c --null --files-from=- --ignore-failed-read) | tar -x -C "$1"
    else
        tar -c -C "$QBR_TOP" --exclude=./{build,.git} . | tar -x -C "$1"
    fi
    chmod -R u+w,go=rX "$1"
}

# The crates of Cargo.lock, once for all suites. Programs for other systems, which some bring
# for their tests, are left out.
vendor() {
    local folder=$OUT/vendor
    if [[ -f $folder.lock ]] && cmp -s "$QBR_TOP/Cargo.lock" "$folder.lock"; then return; fi
    step "downloading the crates of Cargo.lock into $folder"
    rm -rf "$folder" "$folder.lock"
    run_logged deb-vendor in_tree env -C "$QBR_TOP" bash -ec \
        "source scripts/lib.sh; need_rust; cargo vendor --locked --versioned-dirs ${folder@Q}" ||
        die "the crates could not be fetched"
    in_tree python3 - "$folder" << 'END'
import glob, json, os, sys
for name in glob.glob(sys.argv[1] + "/*/.cargo-checksum.json"):
    crate = os.path.dirname(name)
    with open(name, encoding="utf-8") as file:
        sums = json.load(file)
    for path in list(sums["files"]):
        if path.endswith((".dll", ".exe", ".lib", ".a", ".so", ".o")):
            os.remove(os.path.join(crate, path))
            del sums["files"][path]
    with open(name, "w", encoding="utf-8") as file:
        json.dump(sums, file)
END
    rm -f "$OUT/cache/vendor.tar.xz"
    cp "$QBR_TOP/Cargo.lock" "$folder.lock"
}

# pack FOLDER ARCHIVE: the same bytes for the same files; nothing if it is there already.
pack() {
    [[ ! -f $2 ]] || return 0
    tar -c -C "$(dirname "$1")" --sort=name --owner=0 --group=0 --numeric-owner \
        --mtime="@$SOURCE_DATE_EPOCH" "$(basename "$1")" | in_tree xz -T0 -1 > "$2.new" && mv "$2.new" "$2"
}

# All packages but those with the modules.
package() {
    local suite=$1 out=$OUT/$1 tree folder version revision work number architecture inputs cross=''
    tree=$("$QBR_TOP/scripts/servers/root.sh" path "$suite")
    number=$(sed -n 's/^VERSION_ID="\(.*\)"/\1/p' "$tree/etc/os-release")
    architecture=$(tree_architecture "$suite")
    [[ $architecture == "$(dpkg --print-architecture)" ]] || cross="-a$architecture -Pcross"
    version=$("$QBR_TOP/scripts/build/version.sh") revision=1+deb$number
    if [[ $qemus == current ]] &&
        compgen -G "$out/qemu-block-rs_$version-${revision}_*.deb" > /dev/null; then return; fi
    folder=qemu-block-rs-$version
    # In the tree, where a user without rights can get to.
    work=$tree/build/qemu-block-rs
    rm -rf "$work"
    mkdir -p "$work/$folder"

    copy_project "$work/$folder"
    SOURCE_DATE_EPOCH=$(git -C "$QBR_TOP" log -1 --format=%ct 2> /dev/null ||
        stat -c %Y "$QBR_TOP/Cargo.lock")
    export SOURCE_DATE_EPOCH
    pack "$work/$folder" "$work/qemu-block-rs_$version.orig.tar.xz"
    inputs=$(cat "$work"/*.orig.tar.xz ${QBR_ARCHIVE:+"$QBR_ARCHIVE"} - <<< "${DEB_BUILD_OPTIONS-nocheck}" |
        sha256sum)
    if [[ -f $out/.inputs && $(< "$out/.inputs") == "$inputs" ]]; then
        rm -rf "$work"
        return
    fi
    vendor
    step "source package qemu-block-rs $version-$revision"
    rm -rf "$out" "$out.new"
    cp -a "$OUT/vendor" "$work/$folder/"
    run_logged "deb-$suite" pack "$OUT/vendor" "$OUT/cache/vendor.tar.xz"
    cp "$OUT/cache/vendor.tar.xz" "$work/qemu-block-rs_$version.orig-vendor.tar.xz"

    cp -a "$work/$folder/packaging/debian" "$work/$folder/"
    cat > "$work/$folder/debian/changelog" << END
qemu-block-rs ($version-$revision) ${suite%%-*}; urgency=medium

  * Built for Debian $number.

 -- $(sed -n 's/^Maintainer: //p' "$work/$folder/debian/control")  $(date -u -R -d "@$SOURCE_DATE_EPOCH")
END
    in_tree python3 "$QBR_TOP/packaging/copyright.py" "$work/$folder" > "$work/$folder/debian/copyright"
    run_logged "deb-$suite" in_tree env -C "${work#"$tree"}" dpkg-source -b "$folder" ||
        die "the source package for $suite could not be made"
    rm -rf "${work:?}/$folder"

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
    # What the crates bring along is their affair.
    run_logged "lintian-$suite" in_tree env -C "${work#"$tree"}" \
        sh -ec "lintian --allow-root --fail-on error ./*_$architecture.changes" ||
        die "lintian finds errors in the packages for $suite"
    rm -rf "$work/source" "$work/archive.a"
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
