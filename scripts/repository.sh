#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Builds the packages, with modules for each QEMU that Debian offers now, and adds them to a signed apt
# repository.
#
# Usage: repository.sh KEY DIRECTORY SUITE...
# KEY: the fingerprint or address of a secret key in the caller's GnuPG. SUITE: as for scripts/deb.sh.
# Run it again for each update of QEMU. It builds only what is missing, and removes no modules.
# If the modules for one QEMU can't be built, the others are still published, and the exit status is 1.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

(($# >= 3)) || die "usage: repository.sh KEY DIRECTORY SUITE..."
KEY=$1 REPOSITORY=$(realpath -m "$2")
shift 2
need_package_suites "$@"
ALL=qemu-block-rs-modules
# Only deb.sh runs as root, so that the key stays with the caller. The build directory is root's afterwards.
WORK=$(mktemp -d)
at_exit "rm -rf '$WORK'"
QBR_LOG=$WORK

repository() { reprepro --basedir "$REPOSITORY" --silent --waitforlock 60 "$@"; }

# published RELEASE ARCHITECTURE PATTERN FORMAT
published() { repository --architecture "$2" --list-format "$4\n" listmatched "$1" "$3"; }

# Hosts trust only the published key. A key that can't sign must fail before the build, which takes minutes.
check_key() {
    local public=$REPOSITORY/qemu-block-rs.asc
    [[ ! -s $public || $(gpg --batch --with-colons --show-keys "$public") == *":$FINGERPRINT:"* ]] ||
        die "$REPOSITORY is signed with another key than '$KEY'; to change the key, delete $public, and" \
            "give each host the new file"
    gpg --local-user "$FINGERPRINT" --output "$WORK/signature" --detach-sign /dev/null ||
        die "GnuPG can't sign with '$KEY'; for unattended runs, use a key without a passphrase"
}

configure() {
    local release file=$REPOSITORY/conf/distributions
    [[ ! -e $file ]] || grep -qx 'Origin: qemu-block-rs' "$file" ||
        die "$REPOSITORY is another repository; name a directory of its own"
    mkdir -p "$REPOSITORY/conf"
    for release in bookworm trixie; do
        printf '%s\n' 'Origin: qemu-block-rs' 'Label: qemu-block-rs' "Codename: $release" \
            'Architectures: amd64 arm64' 'Components: main' \
            "SignWith: $FINGERPRINT" ''
    done > "$file"
    gpg --export --armor "$FINGERPRINT" > "$REPOSITORY/qemu-block-rs.asc"
}

# add RELEASE PACKAGE: apt knows a package by its version, so a published version is never replaced.
add() {
    local name version architecture have
    read -r name version architecture \
        <<< "$(dpkg-deb --show --showformat '${Package} ${Version} ${Architecture}' "$2")"
    have=$(published "$1" "$architecture" "$name" '${version}')
    [[ $have != "$version" ]] || return 0
    # An earlier run has published more of these modules.
    [[ ${have%~part*} != "${version%~part*}" ]] || dpkg --compare-versions "$have" lt "$version" || return 0
    dpkg --compare-versions "$have" lt "$version" ||
        die "$REPOSITORY has $name $have, which is newer than $version of this checkout"
    repository --export=silent-never includedeb "$1" "$2"
    say "added to $1: $name $version ($architecture)"
}

# add_metapackage RELEASE BASE_PACKAGE. It also depends on the modules for earlier builds: a host may still
# have such a QEMU, and `apt autoremove` must leave its modules.
add_metapackage() {
    local architecture depends
    architecture=$(dpkg-deb -f "$2" Architecture)
    depends=$(published "$1" "$architecture" "$ALL-*" '${package} (>= ${version})' | sed '/-dbgsym /d' |
        LC_ALL=C sort | paste -sd , | sed 's/,/, /g')
    [[ -n $depends && $depends != "$(published "$1" "$architecture" "$ALL" '${Depends}')" ]] || return 0
    install -d -m 755 "$WORK/package/DEBIAN"
    cat > "$WORK/package/DEBIAN/control" << END
Package: $ALL
Version: $(dpkg-deb -f "$2" Version)+$(date -u +%Y%m%d.%H%M%S)
$(dpkg-deb -f "$2" Architecture Maintainer Section Priority)
Depends: $depends
Description: Modules of qemu-block-rs for all builds of QEMU in this repository
 An upgrade of this package installs the modules for new builds of QEMU.
END
    dpkg-deb --root-owner-group -Zxz -b "$WORK/package" "$WORK/package.deb" > /dev/null
    add "$1" "$WORK/package.deb"
}

need_packages reprepro gnupg
FINGERPRINT=$(gpg --batch --with-colons --list-secret-keys -- "$KEY" 2> /dev/null |
    awk -F : 'last == "sec" { print $10 } { last = $1 }') ||
    die "GnuPG has no secret key '$KEY'; 'gpg --list-secret-keys' shows those of $(id -un)"
[[ $FINGERPRINT != *$'\n'* ]] || die "GnuPG has several secret keys for '$KEY'; name one by its fingerprint"
check_key
configure

status=0
for suite; do
    "$QBR_TOP/scripts/deb.sh" --current "$suite" || status=1
    base=$(compgen -G "$QBR_BUILD/deb/$suite/qemu-block-rs_*.deb") || continue
    for package in "$QBR_BUILD/deb/$suite"/*.deb; do add "${suite%%-*}" "$package"; done
    add_metapackage "${suite%%-*}" "$base"
    # Hosts see all new packages at once.
    repository export "${suite%%-*}" || die "the repository could not be signed with $FINGERPRINT"
done
((status == 0)) || die "not all packages could be built; $REPOSITORY has the others"
say "$REPOSITORY is up to date"
