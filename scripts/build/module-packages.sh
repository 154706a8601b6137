#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# The part of scripts/deb.sh that adds the packages qemu-block-rs-modules-QEMU_VERSION to the other packages
# in build/deb/SUITE/.
#
# Usage: module-packages.sh SUITE list tree       print a line for the QEMU of the private tree
#        module-packages.sh SUITE list current    for each QEMU that Debian offers now for the release, with
#                                                 Debian 13's backports
#        module-packages.sh SUITE list VERSION    for this version; fail if Debian doesn't offer it
#        module-packages.sh SUITE build           build a package for each such line of the input
# A complete package that exists is kept. If one build fails, the others are still made; if one driver fails,
# the package has the others. The exit status is then 1.
# Each package is built and tested in a temporary overlay of the private tree, in which that QEMU is
# installed.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

SELF=$QBR_TOP/scripts/build/module-packages.sh
USAGE="usage: module-packages.sh SUITE list tree|current|VERSION, or SUITE build"
(($# >= 2)) || die "$USAGE"
suite=$1
OUT=$QBR_BUILD/deb/$suite
ARCHITECTURE=$(tree_architecture "$suite")

# in_overlay ARG...: runs this script in an overlay that is in memory, and ends with the script.
in_overlay() {
    local layers=$QBR_BUILD/deb/overlay
    mkdir -p "$layers"
    # shellcheck disable=SC2016
    unshare --mount --propagation private sh -ec 'mount -t tmpfs layers "$0"; exec "$@"' "$layers" \
        "$QBR_TOP/scripts/servers/overlay.sh" "$QBR_BUILD/roots/$suite" "$layers" "$layers/root" \
        "$QBR_TOP/scripts/servers/in-root" "$layers/root" DEBIAN_FRONTEND=noninteractive "$SELF" "$suite" "$@"
}

# The name of a package can't have a colon or a tilde.
package_name() {
    local version=${1#*:}
    echo "qemu-block-rs-modules-${version//\~/.}"
}

installed_qemu() { dpkg-query -W -f "\${$1}" qemu-utils; }

read_lists() {
    [[ $suite != trixie* ]] ||
        sed -n '1s/ trixie / trixie-backports /p' /etc/apt/sources.list \
        > /etc/apt/sources.list.d/backports.list
    run_logged "modules-$suite" apt-get -q update --error-on=any ||
        die "the package lists for $suite could not be read"
}

# A line for each build of QEMU in the archive: its version, and a suite that has it.
offered_qemus() {
    apt-cache madison "qemu-utils:$ARCHITECTURE" |
        awk '$NF == "Packages" && !seen[$3]++ { sub("/.*", "", $6); print $3, $6 }'
}

# list tree|current|VERSION
list() {
    local offered
    if [[ $1 == tree || $1 == "$(installed_qemu Version)" ]]; then
        installed_qemu Version
        return
    fi
    read_lists
    offered=$(offered_qemus)
    [[ -n $offered ]] || die "Debian's archive has no QEMU for $suite"
    awk -v wanted="$1" 'wanted == "current" || wanted == $1' <<< "$offered" | grep . ||
        die "no modules can be built for QEMU $1, as Debian's archive for $suite doesn't have it.
    The archive has: $(cut -d ' ' -f 1 <<< "$offered" | xargs)
    Update QEMU (apt-get update, apt-get upgrade), and run this again."
}

# install_qemu VERSION DEBIAN_SUITE
install_qemu() {
    local packages
    read_lists
    mapfile -t packages < <(dpkg-query \
        -W -f '${source:Package} ${db:Status-Status} ${Package}:${Architecture}\n' |
        awk -v version="$1" '$1 == "qemu" && $2 == "installed" &&
            $3 ~ /^qemu-(utils|block|system)/ { print $3 "=" version }')
    mkdir -p /build/archives/partial
    say "installing QEMU $1 in a temporary copy of the private tree"
    run_logged "modules-$suite" apt-get -q -y -o Dir::Cache::archives=/build/archives --allow-downgrades \
        -t "$2" install "${packages[@]}" ||
        die "QEMU $1 could not be installed"
}

# write_source QEMU_VERSION QEMU_SOURCE OUR_PACKAGE: the source package of the modules, in the current
# directory, and unpacked in source/. Debian has no binary package with QEMU's source, so it is in here.
write_source() {
    local name maintainer version gluster gluster_version
    local copyright=kit/usr/share/doc/libqemu-block-rs-dev/copyright
    name=$(package_name "$1") maintainer=$(dpkg-deb -f "$3" Maintainer) version=$(dpkg-deb -f "$3" Version)
    local tar=(tar --sort=name --owner=0 --group=0 --numeric-owner "--mtime=./$copyright" -I 'gzip -n1')
    mkdir source
    "${tar[@]}" -cf source/qemu.tar.gz --exclude=./.pc -C "$2" .
    # Only the translator needs it.
    gluster=$("$QBR_TOP/scripts/build/gluster-source.sh") || gluster=$(mktemp -d)
    "${tar[@]}" -cf source/gluster.tar.gz -C "$gluster" .
    "${tar[@]}" -cf "${name}_${version%-*}.orig.tar.gz" source
    cp -r "$QBR_TOP/packaging/modules" source/debian
    chmod -R u+w,go=rX source/debian
    gluster_version=$(dpkg-query -W -f '${source:Version}' "libglusterfs0:$ARCHITECTURE")
    sed -i "s|@PACKAGE@|$name|; s|@MAINTAINER@|$maintainer|; s|@QEMU@|$1|; s|@VERSION@|$version|;
        s|@QEMU_SOURCE@|$(installed_qemu source:Version)|;
        s|@GLUSTER_SOURCE@|$gluster_version|;
        s|@RUST@|$(dpkg-deb -f "$3" Static-Built-Using)|" source/debian/control
    python3 "$QBR_TOP/packaging/copyright.py" --modules "$copyright" > source/debian/copyright
    cat > source/debian/changelog << END
$name ($version) ${suite%%-*}; urgency=medium

  * Modules for QEMU $1.

 -- $maintainer  $(date -u -R -r "$copyright")
END
    run_logged "modules-$suite" dpkg-source -b source ||
        die "the source package of the modules for QEMU $1 could not be made"
}

# build VERSION [DEBIAN_SUITE]
build() {
    local qemu=$1 kit=("$OUT"/libqemu-block-rs-dev_*.deb "$OUT"/qemu-block-rs-auto_*.deb) package source
    step "modules for QEMU $qemu"
    [[ $(installed_qemu Version) == "$qemu" ]] || install_qemu "$@"
    source=$("$QBR_TOP/scripts/build/qemu-source.sh" installed)
    # The tree of a cross build has these from the start.
    # shellcheck disable=SC2046
    [[ $ARCHITECTURE != "$(dpkg --print-architecture)" ]] ||
        need_packages debhelper $(translator_packages) $(qemu_packages "$(< "$source/VERSION")") \
            $(blkio_packages "$(< "$source/VERSION")")

    mkdir -p /build/modules
    cd /build/modules
    # They may be of another architecture, so they are unpacked instead of installed.
    for package in "${kit[@]}"; do dpkg-deb -x "$package" kit; done
    write_source "$qemu" "$source" "${kit[0]}"
    hand_to_builder /build/modules
    run_logged "modules-$suite" unshare --net "${AS_BUILDER[@]}" \
        env -C source KIT=/build/modules/kit dpkg-buildpackage "-a$ARCHITECTURE" -us -uc -b -nc -d ||
        die "the modules for QEMU $qemu could not be built"
    run_logged "lintian-modules-$suite" lintian --allow-root --fail-on error ./*.deb ||
        die "lintian finds errors in the package for QEMU $qemu"
    # An incomplete package has another version.
    rm -f "$OUT/$(package_name "$qemu")"{,-dbgsym}_*.deb
    install -m 644 -t "$OUT" ./*.dsc ./*.tar.* ./*-dbgsym_*.deb
    # An interrupted copy must not count as a package.
    package=$(echo "$(package_name "$qemu")"_*.deb)
    install -m 644 "$package" "$OUT/new"
    mv "$OUT/new" "$OUT/$package"
}

# lacks QEMU_VERSION: a line for each part that the package lacks. Fails if there is no package.
lacks() {
    local package files part reason
    package=$(compgen -G "$OUT/$(package_name "$1")_*.deb") || return
    files=$(dpkg-deb -c "$package")
    for part in block-{gluster,rbd,quorum,replication}.so qbr-{hooks,replicate}-; do
        ! grep -q "/${part}[0-9a-f]*\(\.so\)\?$" <<< "$files" || continue
        reason=$(dpkg-deb --fsys-tarfile "$package" | tar -xO --wildcards "*/$part.missing" 2> /dev/null) ||
            reason="see $QBR_LOG/modules-$suite.log"
        echo "${package##*/} lacks ${part%-}: $reason"
    done
}

case $2 in
list)
    need_root "$@"
    in_overlay --list "${3:?$USAGE}"
    ;;
build)
    need_root "$@"
    builds=$(cat)
    status=0
    while read -r qemu from; do
        if lacking=$(lacks "$qemu") && [[ -z $lacking ]]; then continue; fi
        in_overlay --build "$qemu" "$from" < /dev/null || status=1
        if lacking=$(lacks "$qemu") && [[ -n $lacking ]]; then
            printf '%s\n' "error: ${lacking//$'\n'/$'\n'error: }" >&2
            say "You can install the packages in $OUT, and use the other drivers."
            status=1
        fi
    done <<< "$builds"
    exit "$status"
    ;;
--list) list "$3" ;;
--build) build "${@:3}" ;;
*) die "$USAGE" ;;
esac
