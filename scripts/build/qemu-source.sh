#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Fetch a Debian QEMU source package, patched, into build/src/ and print its folder.
#
#   scripts/build/qemu-source.sh VERSION          build/src/qemu-VERSION: 7.2 (bookworm), 10.0 (trixie), 11.1
#                                                 (its backports), 10.2 (sid)
#   scripts/build/qemu-source.sh installed        the source of exactly the QEMU that dpkg has installed here
#   scripts/build/qemu-source.sh FOLDER           any QEMU source tree: checked, and printed as it is
#
# Variables: QBR_BUILD (state folder), QBR_SRC (where sources go, default $QBR_BUILD/src),
# QBR_REFRESH=1 (look for a newer revision of a source that is already here), QBR_MIRROR and
# QBR_SECURITY_MIRROR (default: apt's), QBR_DOWNLOADS (a directory in which downloaded files stay, so that
# another attempt needn't fetch them).
#
# apt's own sources are neither used nor changed: a private configuration with deb-src lines only, with its
# own lists and cache, stands in their place. Of the host's configuration it has only proxy, credentials,
# certificates and date checks. On another distribution, such as Ubuntu, `installed` takes the source from the
# host's own repositories.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

PACKAGE=qemu PRODUCT=QEMU
# shellcheck source=scripts/build/debian-source.sh
source "$(dirname "${BASH_SOURCE[0]}")/debian-source.sh"

declare -A SUITE_OF=([7.2]=bookworm [10.0]=trixie [10.2]=sid [11.1]=trixie-backports)

usage() { sed -n '5,/^#$/s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }

# The newest of the known versions that begins with the given upstream version.
newest() {
    local prefix=$1 best='' v bare
    while read -r v; do
        bare=${v#*:}
        [[ $bare == "$prefix".* || $bare == "$prefix"+* || $bare == "$prefix"-* ]] || continue
        if [[ -z $best ]] || dpkg --compare-versions "$v" gt "$best"; then best=$v; fi
    done < <(known_versions)
    echo "$best"
}

trim_source() {
    # The sources of firmware are two thirds of the tree, and no build here reads them.
    run_logged qemu-unpack rm -rf "$1/roms"
    # QEMU 11.1 does not configure without the Python packages of its own tests, which Debian 12 and 13 lack.
    [[ ! -f $1/pythondeps.toml ]] ||
        sed -i '/^pycotap *=/d; /^\[tooling\]/,/^$/{/^"/d}' "$1/pythondeps.toml"
}

by_number() {
    local number=$1 folder=$SRC/qemu-$1 version have=''
    [[ ! -f $folder/$MARK ]] || have=$(<"$folder/$MARK")
    if [[ -n $have && -z ${QBR_REFRESH:-} ]]; then echo "$folder"; return; fi
    prepare
    suites=("${SUITE_OF[$number]}")
    refresh_lists
    version=$(newest "$number")
    [[ -n $version ]] ||
        cannot "no suite of Debian that could be read has a source package of QEMU $number; there are:" \
            "$(known_versions | tr '\n' ' ')"
    [[ $version == "$have" ]] || fetch "$version" "$folder" ||
        fail_with_log qemu-source "the source of QEMU $version could not be downloaded from $(shown_mirror)"
    case $number:$version in
    10.2:*10.2.2+*) ;;
    10.2:*) say "note: QEMU $version was found; this project is tested with 10.2.2" ;;
    esac
    echo "$folder"
}

# from_own_sources VERSION: on another distribution, fetches from a private copy of apt's sources, made into
# deb-src.
from_own_sources() {
    local folder=$SRC/qemu-${1#*:}
    read_own_sources
    grep -qxF "$1" <<< "$(known_versions)" || fail_with_log apt-sources \
        "apt's sources lack the source of the installed QEMU, $1." \
        "Update QEMU, or unpack that source and set QEMU_SOURCE=FOLDER"
    fetch "$1" "$folder" || fail_with_log qemu-source "the source of QEMU $1 could not be downloaded"
    echo "$folder"
}

installed() {
    local binary source wanted folder f versions newer advice own_lists_are_incomplete listed=''
    command -v dpkg-query > /dev/null ||
        die "without dpkg the source of the installed QEMU can't be fetched; set QEMU_SOURCE=FOLDER"
    binary=$(dpkg-query -W -f '${Version}' qemu-utils 2> /dev/null || true)
    [[ -n $binary ]] ||
        die "no distribution QEMU is installed here (package qemu-utils): apt-get install qemu-utils"
    source=$(dpkg-query -W -f '${source:Version}' qemu-utils)
    # A backport whose own source is gone is the rebuild of a version that may still be there. modules.sh
    # compares the stamp of what it builds with the installed program, so a wrong guess cannot pass.
    for wanted in "$source" "${source%%~bpo*}"; do
        for f in "$SRC"/qemu-*/"$MARK"; do
            if [[ -f $f && $(< "$f") == "$wanted" ]]; then dirname "$f"; return; fi
        done
    done
    prepare
    if takes_own_sources; then
        from_own_sources "$source"
        return
    fi
    suites=("$(host_suite)")
    [[ $source != *~bpo* ]] || suites=("${suites[0]}-backports")
    refresh_lists
    own_lists_are_incomplete=$lists_are_incomplete
    # What was installed today may be newer than the lists, or come from another suite.
    if ! grep -qxF "$source" <<< "$(known_versions)"; then
        mapfile -t suites < <(printf '%s\n' "${suites[@]}" "${SUITE_OF[@]}" | sort -u)
        refresh_lists now
    fi
    versions=$(known_versions)
    for wanted in "$source" "${source%%~bpo*}"; do
        grep -qxF "$wanted" <<< "$versions" || continue
        [[ $wanted == "$source" ]] ||
            say "the source of the backport $source is gone; trying $wanted, from which it was made"
        folder=$SRC/qemu-${wanted#*:}
        listed=$wanted
        fetch "$wanted" "$folder" || continue
        echo "$folder"
        return
    done
    [[ -z $listed ]] ||
        fail_with_log qemu-source "the source of QEMU $listed could not be downloaded from $(shown_mirror)"
    [[ -z $own_lists_are_incomplete ]] ||
        fail_with_log apt-sources "the source of QEMU $source was not found, as not all package lists" \
            "could be read from $(shown_mirror) and the security mirror"
    newer=$(newest "$(sed 's/^[0-9]*://; s/^\([0-9]*\.[0-9]*\).*/\1/' <<< "$source")")
    if [[ -n $newer ]] && dpkg --compare-versions "$newer" gt "$source"; then
        advice="Debian has replaced it by $newer."
        advice+=" Update QEMU (apt-get update, apt-get upgrade), and run this again."
    else
        advice="It isn't of your release: 'apt-cache policy qemu-utils' lists the version that is, which
    'apt-get install --allow-downgrades qemu-utils=VERSION' installs
    (likewise qemu-block-extra and qemu-system-*)."
    fi
    die "the source of the installed QEMU, $source, is not in Debian's archive at $(shown_mirror) any more.
    $advice
    Or take that source from https://snapshot.debian.org/package/qemu/, unpack it with 'dpkg-source -x', and run:
    QEMU_SOURCE=FOLDER make modules"
}

[[ $# -ge 1 ]] || usage
need_build "$@"
for what; do
    case $what in
    7.2 | 10.0 | 10.2 | 11.1) by_number "$what" ;;
    installed) installed ;;
    -*) usage ;;
    *)
        [[ -f $what/VERSION && -f $what/block/meson.build ]] ||
            die "$what is neither 7.2, 10.0, 10.2, 11.1, 'installed' nor a QEMU source folder"
        (cd "$what" && pwd) ;;
    esac
done
