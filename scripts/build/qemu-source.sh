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

SRC=${QBR_SRC:-$QBR_BUILD/src}
APT_DIR=$SRC/.apt
KEYRING=/usr/share/keyrings/debian-archive-keyring.gpg
MARK=.debian-source-version
declare -A SUITE_OF=([7.2]=bookworm [10.0]=trixie [10.2]=sid [11.1]=trixie-backports)
# The suites whose lists are read. Each list has about 10 MB.
suites=()
# Set if not all of those lists could be read.
lists_are_incomplete=''

usage() { sed -n '5,/^#$/s/^# *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }

write_sources() {
    local main security suite
    main=$(debian_mirror main)
    [[ -n $main ]] ||
        die "apt has no source of the origin Debian, so QEMU's source cannot be fetched; run 'apt-get" \
            "update', or name a mirror" \
        "(QBR_MIRROR; for qemu-block-rs-auto, MIRROR in /etc/default/qemu-block-rs)"
    [[ -f $KEYRING ]] || die "$KEYRING is missing (package debian-archive-keyring)"
    security=$(debian_mirror security)
    for suite in "${suites[@]}"; do
        echo "deb-src [signed-by=$KEYRING] $main $suite main"
        [[ $suite == bookworm || $suite == trixie ]] || continue
        echo "deb-src [signed-by=$KEYRING] $main $suite-updates main"
        [[ -z $security ]] || echo "deb-src [signed-by=$KEYRING] $security $suite-security main"
    done
}

# apt keeps its state files in APT_DIR only. An option can't take back a hook of the host, so the host's files
# are not read at all.
write_configuration() {
    apt_transport_settings
    cat << END
Dir::Etc::main "/dev/null";
Dir::Etc::parts "/dev/null";
Dir::Etc::sourcelist "$APT_DIR/sources.list";
Dir::Etc::sourceparts "/dev/null";
Dir::Etc::preferences "/dev/null";
Dir::Etc::preferencesparts "/dev/null";
Dir::State::lists "$APT_DIR/lists";
Dir::Cache "$APT_DIR/cache";
APT::Sandbox::User "root";
APT::Get::List-Cleanup "0";
Acquire::Retries "3";
Acquire::Languages "none";
END
}

private_apt() { APT_CONFIG=$APT_DIR/apt.conf "$@"; }

# logged_apt NAME ARG...: the caller decides whether a failure is worth a message.
logged_apt() {
    : > "$QBR_LOG/$1.log"
    with_progress "$QBR_LOG/$1.log" private_apt apt-get -q "${@:2}"
}

# The mirror for a message, without a password.
shown_mirror() { debian_mirror main | sed 's|//.*@|//|'; }

# fail_with_log NAME TEXT
fail_with_log() {
    show_logs "$QBR_LOG/$1.log"
    cannot "${*:2}; see $QBR_LOG/$1.log"
}

# The lists may be half a day old, unless they have to be read anew: refresh_lists now.
refresh_lists() {
    local want
    want=$(write_sources) || exit
    if [[ -z ${1:-} && -f $APT_DIR/sources.list && $(<"$APT_DIR/sources.list") == "$want" &&
        -f $APT_DIR/updated ]] &&
        [[ -n $(find "$APT_DIR/updated" -mmin -720) ]]; then
        return
    fi
    mkdir -p "$APT_DIR/lists/partial" "$APT_DIR/cache/archives/partial"
    printf '%s\n' "$want" > "$APT_DIR/sources.list"
    step "reading Debian's source package lists (private copy)"
    rm -f "$APT_DIR/updated"
    if logged_apt apt-sources update --error-on=any; then
        touch "$APT_DIR/updated"
        return
    fi
    # A mirror may well lack a suite, or have an expired one, that isn't needed now.
    lists_are_incomplete=1
    [[ -n $(known_versions) ]] ||
        fail_with_log apt-sources \
            "Debian's source package lists could not be read from $(shown_mirror) (${suites[*]})"
    say "not all of them could be read ($QBR_LOG/apt-sources.log); going on with the others"
}

# Every source version of qemu that can be had, one per line.
known_versions() {
    private_apt apt-cache showsrc --only-source qemu 2>/dev/null | sed -n 's/^Version: //p' | sort -u
}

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

# Unpack source version $1 (with epoch) as folder $2; fails when the archive lists it but does not have it.
fetch() {
    local version=$1 folder=$2 tmp files
    [[ ! -e $folder || -f $folder/$MARK ]] || die "$folder is not ours; QBR_SRC names another directory"
    tmp=$(mktemp -d "$SRC/.tmp.XXXXXX")
    at_exit "rm -rf '$tmp'"
    step "fetching QEMU source $version"
    files=$(realpath -m "${QBR_DOWNLOADS:-$tmp}/${version#*:}")
    mkdir -p "$files" || die "$files could not be made"
    # apt keeps a file that is there only if it has the checksum in the lists.
    (cd "$files" && logged_apt qemu-source source --download-only --only-source "qemu=$version") || return 1
    step "unpacking it with the distribution's patches"
    (cd "$tmp" && run_logged qemu-unpack dpkg-source --no-check -x "$files"/*.dsc tree) ||
        die "the source of QEMU $version could not be unpacked"
    # The sources of firmware are two thirds of the tree, and no build here reads them.
    run_logged qemu-unpack rm -rf "$tmp/tree/roms"
    # QEMU 11.1 does not configure without the Python packages of its own tests, which Debian 12 and 13 lack.
    [[ ! -f $tmp/tree/pythondeps.toml ]] ||
        sed -i '/^pycotap *=/d; /^\[tooling\]/,/^$/{/^"/d}' "$tmp/tree/pythondeps.toml"
    printf '%s\n' "$version" > "$tmp/tree/$MARK"
    [[ ! -e $folder ]] || mv "$folder" "$tmp/old" || die "$folder is in the way"
    mv "$tmp/tree" "$folder" || die "$folder could not be made"
    rm -rf "$tmp"
}

prepare() {
    # shellcheck disable=SC2046
    need_packages $(source_packages)
    mkdir -p "$SRC" "$APT_DIR" "$QBR_LOG"
    exec 9> "$SRC/.lock"
    flock 9
    # A proxy or a source may have a password.
    chmod 700 "$APT_DIR"
    write_configuration > "$APT_DIR/apt.conf"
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
    local list parts file folder=$SRC/qemu-${1#*:}
    eval "$(apt-config shell list Dir::Etc::sourcelist/f parts Dir::Etc::sourceparts/d)"
    rm -rf "$APT_DIR"/{sources.list,sources.list.d,updated}
    mkdir -p "$APT_DIR"/{sources.list.d,lists/partial,cache/archives/partial}
    for file in "$list" "$parts"*.list "$parts"*.sources; do
        [[ ! -r $file ]] ||
            sed -E 's/^[[:space:]]*deb[[:space:]]/deb-src /; s/^Types:.*/Types: deb-src/' "$file" \
            >> "$APT_DIR/sources.list.d/${file##*/}"
    done
    echo "Dir::Etc::sourceparts \"$APT_DIR/sources.list.d\";" >> "$APT_DIR/apt.conf"
    step "reading the source package lists of this machine's apt sources (private copy)"
    # Many repositories have no source packages.
    logged_apt apt-sources update || true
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
    if [[ $(. /etc/os-release && echo "${ID:-}") != debian && -z ${QBR_MIRROR:-} ]]; then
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
