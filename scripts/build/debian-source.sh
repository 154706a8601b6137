# shellcheck shell=bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Fetching a source package with a private apt: sourced after lib.sh, never run. qemu-source.sh describes the
# variables. The caller sets PACKAGE, PRODUCT (the name in messages) and `suites`, and defines
# `trim_source DIRECTORY`.
# shellcheck disable=SC2034 # The callers read some of the variables.

SRC=${QBR_SRC:-$QBR_BUILD/src}
APT_DIR=$SRC/.apt
KEYRING=/usr/share/keyrings/debian-archive-keyring.gpg
MARK=.debian-source-version
# The suites whose lists are read. Each list has about 10 MB.
suites=()
# Set if not all of those lists could be read.
lists_are_incomplete=''

write_sources() {
    local main security suite
    main=$(debian_mirror main)
    [[ -n $main ]] ||
        die "apt has no source of the origin Debian, so $PRODUCT's source cannot be fetched; run 'apt-get" \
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

# Every source version of the package that can be had, one per line.
known_versions() {
    private_apt apt-cache showsrc --only-source "$PACKAGE" 2>/dev/null | sed -n 's/^Version: //p' | sort -u
}

# Unpack source version $1 (with epoch) as folder $2; fails when the archive lists it but does not have it.
fetch() {
    local version=$1 folder=$2 tmp files
    [[ ! -e $folder || -f $folder/$MARK ]] || die "$folder is not ours; QBR_SRC names another directory"
    tmp=$(mktemp -d "$SRC/.tmp.XXXXXX")
    at_exit "rm -rf '$tmp'"
    step "fetching $PRODUCT source $version"
    files=$(realpath -m "${QBR_DOWNLOADS:-$tmp}/${version#*:}")
    mkdir -p "$files" || die "$files could not be made"
    # apt keeps a file that is there only if it has the checksum in the lists.
    (cd "$files" && logged_apt "$PACKAGE-source" source --download-only --only-source "$PACKAGE=$version") ||
        return 1
    step "unpacking it with the distribution's patches"
    (cd "$tmp" && run_logged "$PACKAGE-unpack" dpkg-source --no-check -x "$files"/*.dsc tree) ||
        die "the source of $PRODUCT $version could not be unpacked"
    trim_source "$tmp/tree"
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

takes_own_sources() { [[ $(. /etc/os-release && echo "${ID:-}") != debian && -z ${QBR_MIRROR:-} ]]; }

# On another distribution: reads the lists of a private copy of apt's sources, made into deb-src.
read_own_sources() {
    local list parts file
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
}
