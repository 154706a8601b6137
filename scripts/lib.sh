# shellcheck shell=bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Functions that all scripts of this project share: sourced, never run.
#
#   say TEXT, step TEXT, die TEXT          progress and errors, on standard error
#   cannot TEXT                            like die, with exit status 77: what this machine can't do;
#                                          `make check` skips it
#   run_logged NAME CMD...                 run CMD with its output in build/log/NAME.log; show the time and
#                                          the last line twice a minute, and on failure the end of the log
#   with_progress LOG CMD...               run CMD with its output appended to LOG, and show only the progress
#   need_root "$@"                         re-run the calling script with sudo when not root: for what starts
#                                          servers or mounts
#   need_build "$@"                        the same, but only where files in the build folder are root's: for
#                                          all that just builds
#   need_debian "$@"                       on another distribution, re-run the calling script in the private
#                                          tree of Debian 13
#   need_mounts                            end with a clear message where file systems can't be mounted
#   container_is_tree [SUITE]              whether this container takes the place of the private tree
#   need_tree SUITE                        end with the reason unless one of these two holds
#   hand_to_builder DIRECTORY [WRAPPER...] give it to a user id that nothing else has; "${AS_BUILDER[@]}" CMD
#                                          runs CMD with that id. Python runs through WRAPPER
#   need_packages PACKAGE...               install the packages that are missing, and only those; nothing with
#                                          QBR_NO_INSTALL=1. End if apt would change a protected package
#   try_packages PACKAGE...                the same, but fail then, with the reason in $harm
#   debian_mirror main|security [REGEX]    print the URL of Debian's archive: QBR_MIRROR or
#                                          QBR_SECURITY_MIRROR, else apt's; or nothing
#   apt_transport_settings                 print apt's settings for reaching a mirror
#   need_rust                              cargo and rustc that are new enough, the distribution's own where
#                                          there are none
#   rust_lint_package fmt|clippy           print the Debian package with that command of cargo; nothing for a
#                                          Rust that isn't Debian's
#   dev_cargo ARG...                       cargo for the dev profile, with the one target folder that all
#                                          tests share
#   host_suite                             print the private tree that is nearest to this machine: bookworm or
#                                          trixie
#   need_tree_name NAME                    end with a message unless a private tree can have this name
#                                          (scripts/servers/root.sh)
#   tree_architecture NAME                 print the architecture of the QEMU in a private tree
#   take_lock NAME                         one holder at a time among all commands that use this build folder
#   release_lock                           release the lock that this script took last; the others last until
#                                          it ends
#   at_exit CMD                            run CMD when the script ends, however it ends; last added runs
#                                          first
#   start_daemon PIDFILE LOG CMD...        start CMD in the background, in a session of its own, and record it
#   daemon_pid PIDFILE                     print its process id when that very process still runs, else fail
#   stop_daemon PIDFILE [SECONDS]          end it, and wait until it is gone
#   pid_alive PID, wait_gone SECONDS PID...
#
# Variables set here: QBR_TOP (the checkout), QBR_BUILD (where all state goes; default QBR_TOP/build),
# QBR_LOG. A script that sources this file ends at once if QBR_BUILD is not ours (claim_build).
# In a cross build, which `dpkg-architecture -a ARCH -c` and dpkg-buildpackage announce: CROSS, the prefix of
# the compiler and of binutils, and EMULATOR, the words that run a binary of the target. Both are empty
# otherwise.
# "${ONLINE[@]}" CMD runs CMD with the host's network, also below scripts/servers/in-network.

# Other users read what is built: the builder of a package, QEMU, and some tests.
umask 022
QBR_TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)
# Without "..", a path that does not exist can't come to name a directory that does.
QBR_BUILD=$(realpath -ms -- "${QBR_BUILD:-$QBR_TOP/build}") || exit
QBR_LOG=$QBR_BUILD/log
export QBR_BUILD
PATH=$PATH:/usr/sbin:/sbin
# A list in the environment does not survive, so nested commands read the names of the locks their caller
# holds.
export QBR_LOCKS=${QBR_LOCKS:-}
QBR_LOCK_FDS=()
QBR_AT_EXIT=()
PROGRESS_SECONDS=30
NO_GLUSTER='Gluster is skipped, as its bricks need mounts. A container with --privileged has them'
declare -A QBR_LOG_STARTED=()
CROSS='' EMULATOR=()
# shellcheck disable=SC2034
[[ -z ${DEB_BUILD_ARCH:-} || $DEB_BUILD_ARCH == "$DEB_HOST_ARCH" ]] ||
    CROSS=$DEB_HOST_GNU_TYPE- EMULATOR=("qemu-$DEB_HOST_GNU_CPU")
ONLINE=()
[[ ${QBR_HOST_NETWORK:-} != /* ]] || ONLINE=(nsenter "--net=$QBR_HOST_NETWORK" env -u QBR_HOST_NETWORK)

say() { printf '%s\n' "    $*" >&2; }
step() { printf '%s\n' "==> $*" >&2; }
die() {
    printf '%s\n' "error: $*" >&2
    exit 1
}
cannot() {
    printf '%s\n' "error: $*" >&2
    exit 77
}

# show_logs FILE...: the ends of those that exist.
show_logs() { tail -qn 20 "$@" 2> /dev/null | sed 's/^/    | /' >&2 || true; }

with_progress() {
    local status=0 began=$SECONDS ticker line shown=''
    # The ticker ends when its input is closed, also if this script is killed.
    exec {ticker}> >(until read -rt "$PROGRESS_SECONDS" || (($? < 128)); do
        line=$(tail -n 1 "$1" | tr -d '[:cntrl:]' | sed 's/^ *\([0-9]* s: \)\?//' | cut -c 1-90)
        [[ -n $line && $line != "$shown" && $line != '+ '* ]] && shown=$line || line='still running'
        say "$((SECONDS - began)) s: $line"
    done > /dev/null)
    "${@:2}" >> "$1" 2>&1 < /dev/null {ticker}>&- || status=$?
    exec {ticker}>&-
    return "$status"
}

run_logged() {
    local name=$1 log=$QBR_LOG/$1.log status=0 from
    shift
    mkdir -p "$QBR_LOG"
    # The first use in a script begins the log anew; later ones add to it.
    [[ -n ${QBR_LOG_STARTED[$name]:-} ]] || : > "$log"
    QBR_LOG_STARTED[$name]=1
    from=$(($(wc -l < "$log") + 1))
    printf '+ %s\n' "$*" >> "$log"
    with_progress "$log" "$@" || status=$?
    if ((status)); then
        tail -n "+$from" "$log" | tail -n 40 | sed 's/^/    | /' >&2
        say "(exit status $status; everything is in $log)"
    fi
    return "$status"
}

# Whether root's rights are there, or can be had by sudo. QBR_NO_ROOT=1: don't ask for them.
may_be_root() { ((EUID == 0)) || { [[ -z ${QBR_NO_ROOT:-} ]] && command -v sudo > /dev/null; }; }

# All in a build directory is ours to replace and to remove, so it must not have had anybody's files. It
# belongs to the caller of sudo, so commands without root can follow. Only root may be able to create it.
claim_build() {
    local mark=$QBR_BUILD/.qbr-build
    [[ $QBR_BUILD != *[[:space:]]* ]] ||
        die "the path '$QBR_BUILD' has a space; QBR_BUILD=DIRECTORY names another one for what is built"
    if [[ ! -d $QBR_BUILD ]]; then
        mkdir -p "$QBR_BUILD" 2> /dev/null || return 0
        ((EUID)) || [[ -z ${SUDO_UID:-} ]] || chown "$SUDO_UID${SUDO_GID:+:$SUDO_GID}" "$QBR_BUILD"
    fi
    # A tree builds in a subdirectory.
    [[ -z $(ls -A "$QBR_BUILD/" || echo unknown) || -e $mark ]] || is_in_checkout ||
        [[ ${QBR_BUILD##*/} == in-@(bookworm|trixie)* && -e $QBR_BUILD/../.qbr-build ]] ||
        die "$QBR_BUILD has files that are not ours, or can't be listed;" \
            "QBR_BUILD has to name a new or an empty directory"
    [[ -e $mark || ! -w $QBR_BUILD ]] || : > "$mark"
}

is_in_checkout() { [[ $(realpath "$QBR_BUILD") == "$QBR_TOP/build" ]]; }

# Logs may have passwords.
close_logs() {
    [[ ! -L $QBR_LOG ]] || rm "$QBR_LOG"
    install -d -m 700 "$QBR_LOG"
    ((EUID)) || [[ -z ${SUDO_UID:-} ]] || chown "$SUDO_UID" "$QBR_LOG"
}

# The script calls it first thing, with its own arguments.
need_root() {
    ((EUID)) || { close_logs; return; }
    may_be_root || cannot "this needs root, as it mounts file systems and starts servers in them"
    local name file keep=("PATH=$PATH")
    for name in "${!QBR_@}" QEMU BUILTIN SYSTEM STOCK {QEMU,GLUSTER}_SOURCE DRIVER STEPS CI TERM DEBUG \
        SSL_CERT_FILE SSL_CERT_DIR CURL_CA_BUNDLE \
        http_proxy https_proxy no_proxy; do
        [[ -z ${!name:-} ]] || keep+=("$name=${!name}")
    done
    # A cargo that rustup keeps in the user's home stays usable; what cargo downloads goes to the build
    # folder.
    [[ ! -d ${RUSTUP_HOME:-$HOME/.rustup} ]] ||
        keep+=("RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup}" "CARGO_HOME=$QBR_BUILD/cargo-home")
    step "this needs root; running sudo"
    # A proxy or a mirror may have a password. Every user can read sudo's command line, and sudo logs the
    # values of --preserve-env too.
    file=$(mktemp)
    printf 'export %q\n' "${keep[@]}" > "$file"
    # shellcheck disable=SC2016
    exec sudo -- bash -c 'source "$0" && rm "$0" && exec bash "$@"' "$file" "$0" "$@"
}

# The script calls it first thing, with its own arguments.
need_build() {
    local foreign
    ((EUID)) || { close_logs; return; }
    [[ -d $QBR_BUILD ]] ||
        die "you may not create $QBR_BUILD; QBR_BUILD=FOLDER names another folder for what is built"
    # Commands that need root leave such files.
    foreign=$(find "$QBR_BUILD/" -maxdepth 2 ! -user "$EUID" -print -quit 2> /dev/null) || true
    [[ -n $foreign ]] || { close_logs; return; }
    may_be_root ||
        cannot "$foreign belongs to another user; QBR_BUILD=FOLDER names another folder for what is built"
    need_root "$@"
}

may_mount() { unshare --mount --propagation private true 2> /dev/null; }

need_mounts() {
    may_mount ||
        cannot "this needs to mount file systems, and may not do so here; in a container: --privileged"
}

# A container that may not mount can't enter a tree. It is as disposable as one, so it gets the tree's
# packages and runs the servers itself. That is wrong wherever an init system could start them as
# services, now or after a boot. Prints nothing if all is well.
why_container_is_no_tree() {
    local signs=0 needed=1
    # Linux gives the host's namespace this number.
    [[ $(readlink /proc/self/ns/pid) == 'pid:[4026531836]' ]] || signs=1
    [[ ! -e /.dockerenv && ! -e /run/.containerenv ]] || ((++signs))
    # Many images have this link. But a VM that was made from an image has the engine's file too.
    [[ ! -e /sbin/init ]] || needed=2
    if ((EUID)) || ! is_debian || [[ $1 != "$(host_suite)" ]]; then
        echo "this is not root in Debian $1"
    elif [[ ! -r /proc/1/comm || -d /run/systemd/system || /proc/1/exe -ef /sbin/init ||
        $(< /proc/1/comm) == @(systemd|init|openrc-init|runit|runsvdir|s6-svscan|supervisord) ]]; then
        echo "an init system runs"
    elif ((signs < needed)); then
        echo "these may be a host's files: there is no /.dockerenv or /run/.containerenv, or no PID namespace"
    fi
}

# shellcheck disable=SC2120
container_is_tree() { ! may_mount && [[ -z $(why_container_is_no_tree "${1:-$(host_suite)}") ]]; }

need_tree() {
    may_mount || container_is_tree "$1" ||
        cannot "this needs to mount file systems, and may not do so here; in a container: --privileged." \
            "An ordinary container, such as debian:13, needs no mounts, but $(why_container_is_no_tree "$1")"
}

announce_container() {
    container_is_tree || return 0
    step "this container may not mount file systems, so Debian's QEMU and Ceph are installed and run in it"
    say "$NO_GLUSTER"
}

# Whether this machine has the packages of Debian 12 or 13. Proxmox has Debian's os-release, and its own QEMU
# and Ceph.
is_debian() {
    case $(. /etc/os-release 2> /dev/null && echo "${ID:-} ${VERSION_CODENAME:-}") in
    'debian bookworm' | 'debian trixie') command -v apt-get > /dev/null &&
        ! command -v pveversion > /dev/null ;;
    *) return 1 ;;
    esac
}

is_private_tree() { [[ -e /.complete && -e /etc/host-ca-certificates.crt ]]; }

# The script calls it first thing, with its own arguments.
need_debian() { is_debian || continue_in_tree trixie "this is not Debian 12 or 13" "$@"; }

# continue_in_tree SUITE REASON ARG...: re-run the calling script there.
continue_in_tree() {
    local suite=$1 reason=$2 name keep=()
    shift 2
    need_root "$@"
    # Without a tree, end with the advice of need_packages.
    may_mount || [[ -z ${harm:-} ]] || { need_packages "${missing[@]}"; return; }
    step "$reason. So everything runs in a private tree of Debian $suite"
    "$QBR_TOP/scripts/servers/root.sh" create "$suite"
    [[ ! -d ${QEMU:-} ]] || export QBR_MOUNT=$QEMU
    for name in QEMU DRIVER STEPS SUDO_UID SUDO_GID; do
        [[ -z ${!name:-} ]] || keep+=("$name=${!name}")
    done
    exec "$QBR_TOP/scripts/servers/in-root" "$suite" "${keep[@]}" bash "$(realpath "$0")" "$@"
}

# Any process with the id of a build could change its files through /proc/PID/cwd, and so the scripts that
# root runs at the installation. `nobody` is shared with daemons.
hand_to_builder() {
    local id
    id=$("${@:2}" python3 -I -B -c '
import os, sys
sys.path.insert(0, sys.argv[1])
from qemu_block_rs import privileges
privileges.become(privileges.STRANGER)
print(os.getuid())' "$QBR_TOP/tools") || die "there is no free user id for the build"
    chown -R "$id:$id" "$1"
    # shellcheck disable=SC2034
    AS_BUILDER=(setpriv "--reuid=$id" "--regid=$id" --clear-groups --no-new-privs
        env -u http_proxy -u https_proxy -u QBR_MIRROR -u QBR_SECURITY_MIRROR)
}

is_host_release() { [[ $1 == "$(. /etc/os-release && echo "${VERSION_CODENAME:-}")" ]]; }

host_suite() { if is_host_release bookworm; then echo bookworm; else echo trixie; fi; }

need_tree_name() {
    case $1 in
    bookworm | trixie | trixie-backports | trixie-forky | trixie-bare | trixie-arm64) ;;
    *) die "the trees are bookworm (Debian 12), trixie (Debian 13), trixie-backports, trixie-forky," \
        "trixie-bare and trixie-arm64, not '$1'" ;;
    esac
}

need_package_suites() {
    local suite
    for suite; do
        case $suite in
        bookworm | trixie | trixie-arm64) ;;
        *) die "packages are built for bookworm, trixie (which includes its backports) and trixie-arm64," \
            "not for '$suite'" ;;
        esac
    done
}

tree_architecture() {
    if [[ $1 == *-arm64 ]]; then echo arm64; else dpkg --print-architecture; fi
}

package_installed() {
    [[ $(dpkg-query -W -f '${db:Status-Abbrev}' "$1" 2> /dev/null) == ?i* ]]
}

# What installing packages costs, in apt's words: "119 new, 2 upgraded, 212 MB to download, 946 MB on disk".
price() {
    # --assume-no would install whatever apt doesn't ask about.
    { LC_ALL=C apt-get --print-uris -y --no-install-recommends install "$@" 2>&1 || true; } | awk '
        / newly installed, / { count = $3 " new, " $1 " upgraded" }
        /^Need to get / { gsub(/^Need to get | of archives\.$/, ""); download = $0 }
        /^After this operation, / { disk = $4 " " $5 }
        END { print count ", " download " to download, " disk " on disk" }'
}

# is_harmless REASON: whether none of $changed matches $protected. Otherwise $harm has REASON and their names.
is_harmless() {
    ((${#changed[@]})) && ! is_private_tree || return 0
    harm=$(dpkg-query -W -f '${Package} ${source:Package}\n' "${changed[@]}" |
        awk -v protected="$protected" '$2 ~ protected && ++n <= 3 { printf " %s", $1 }
            END { if (n > 3) printf " and %d more", n - 3 }') || die "dpkg-query has failed"
    [[ -z $harm ]] || { harm=$1$harm; return 1; }
}

# install_once RUNNER...: one attempt of try_packages. It asks apt first, as new lists change the answer.
install_once() {
    local plan planned changed half protected='ceph|gluster|qemu|libvirt' unfinished='/^.[UFH]/ && NF == 3'
    local simulate=("${apt[@]}" --simulate --ignore-hold --allow-change-held-packages install "${missing[@]}")
    # Under a running systemd any upgrade, configuration or trigger may restart services, as libc6's do.
    [[ ! -d /run/systemd/system ]] || protected=. unfinished='/^.[UFHWt]/'
    mapfile -t changed < <(dpkg-query -W -f '${db:Status-Abbrev} ${binary:Package} ${Config-Version}\n' |
        awk "$unfinished"' { print $2 }')
    half=$(dpkg -l | awk '/^.H/ { printf " %s", $2 }') # dpkg can't finish a half-unpacked package.
    is_harmless "dpkg has unfinished work $where, for" ||
        { remedy="sudo dpkg --configure -a; sudo apt-get --fix-broken --reinstall install$half"; return 1; }
    plan=$("${simulate[@]}" 2>&1) || { "$@" "${simulate[@]}"; return 1; }
    # A new package has no old version in brackets.
    mapfile -t changed < <(awk '$1 ~ /^(Inst|Remv|Purg)$/ && $3 ~ /^\[/ { print $2 }' <<< "$plan")
    is_harmless "installing what is missing $where would configure, upgrade or remove" || return 1
    step "installing $where: ${missing[*]} ($(price "${missing[@]}"))"
    ((${#changed[@]} == 0)) || say "this upgrades ${changed[*]}"
    # apt may wait for its lock while another apt fetches newer lists, so it gets the versions of the plan.
    mapfile -t planned < <(sed -n 's/^Inst \([^ ]*\) (\([^ ]*\) .*/\1=\2/p' <<< "$plan")
    if ! "$@" "${apt[@]}" --no-remove install "${planned[@]}" "${missing[@]}"; then
        # Once dpkg has unpacked a new package, another attempt would only hide the error.
        [[ ${planned[*]} && $(dpkg-query -W -f '${db:Status-Abbrev}\n' "${planned[@]%=*}" 2> /dev/null |
            cut -c 2) == *[iUFHWt]* ]] || return 1
        show_logs <(grep -m 1 -B 5 -A 14 '^dpkg: error' "$log" || cat "$log")
        die "these packages could not be installed: ${missing[*]} (see $log)"
    fi
    for package in "${missing[@]}"; do
        package_installed "$package" || die "apt-get has succeeded, but $package is not installed (see $log)"
    done
}

# Sets $apt to the words that run apt-get as root, and $where to the place. Fails if sudo does.
prepare_apt() {
    where='on this host'
    # Marked as automatically installed, so that `apt-get autoremove` takes them back.
    apt=("${ONLINE[@]}" env DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 LC_ALL=C.UTF-8
        apt-get -q -y --no-install-recommends -o APT::Get::Mark-Auto=true
        -o DPkg::Lock::Timeout=600 -o Acquire::Retries=3 -o Dpkg::Use-Pty=0)
    # The lock waits for root.sh, which may be copying the tree.
    ! is_private_tree || where='in the private tree' apt=(flock /.complete "${apt[@]}")
    ! container_is_tree || where='in this container'
    if ((EUID)); then
        step "installing packages $where needs root; running sudo"
        sudo true || return
        apt=(sudo "${apt[@]}")
    fi
}

read_package_lists() {
    step "reading the package lists"
    # The list of one source may be expired or gone, while the others have all that is needed.
    run_logged apt-update "${apt[@]}" update ||
        say "not all package lists could be read; continuing with the others"
}

try_packages() {
    local package apt where log=$QBR_LOG/apt.log
    missing=() harm='' remedy=''
    [[ -z ${QBR_NO_INSTALL:-} ]] || return 0
    command -v dpkg-query > /dev/null ||
        die "this is not a Debian system: please install what these packages have, and set" \
            "QBR_NO_INSTALL=1: $*"
    for package; do
        case $package in
        glusterfs-server | ceph-mon | ceph-osd | ceph-mgr | ceph-mds)
            container_is_tree || die "$package starts services, so it belongs in a private tree" \
                "(scripts/servers/root.sh), never on this machine" ;;
        esac
        [[ " ${missing[*]} " == *" $package "* ]] || package_installed "$package" || missing+=("$package")
    done
    ((${#missing[@]})) || return 0
    may_be_root ||
        cannot "these packages are missing, and installing them needs root: apt-get install ${missing[*]}"
    prepare_apt || cannot "these packages are missing: apt-get install ${missing[*]}"
    # Lists that are missing or out of date make the first try fail at once; only then are they read anew.
    mkdir -p "$QBR_LOG" && : > "$log"
    ! install_once with_progress "$log" || return 0
    [[ -z $harm ]] || return 1
    read_package_lists
    ! install_once run_logged apt || return 0
    # For example, the host's Ceph is pinned, or newer than Debian's.
    [[ -n $harm ]] || is_private_tree || ! grep -q 'unmet dependencies' "$log" ||
        harm="what is missing does not fit the versions that are installed $where"
    [[ -n $harm ]] || die "these packages could not be installed: ${missing[*]}"
    return 1
}

need_packages() {
    try_packages "$@" || cannot "$harm. Nothing was installed. When services may be restarted, type this," \
        "and run the command again: ${remedy:-sudo apt-get install --no-install-recommends ${missing[*]}}"
}

# Other vendors name their suites like Debian's, so the origin decides. $2: what a URL from apt has to match.
debian_mirror() {
    local label=Debian named=${QBR_MIRROR:-}
    [[ $1 == main ]] || label=Debian-Security named=${QBR_SECURITY_MIRROR:-}
    if [[ -n $named ]]; then echo "$named"; return; fi
    # shellcheck disable=SC2016
    { apt-get indextargets --format '$(ORIGIN)|$(LABEL)|$(CODENAME)|$(REPO_URI)' 2> /dev/null || true; } |
        awk -F '|' -v label="$label" -v url="${2:-.}" '
            $1 == "Debian" && $2 == label && $3 ~ /^(bookworm|trixie|forky|sid)(-security)?$/ &&
                $4 ~ url && $4 !~ /^cdrom:/ && !found++ { print $4 }'
}

# Proxy, certificates, credentials and date checks. No hook, and nothing that weakens the check of signatures.
apt_transport_settings() {
    apt-config dump 2> /dev/null |
        grep -Ei -e '^Acquire::(https?|ftp|tor|Check-Valid-Until|Check-Date|ForceIPv[46])(::[^ ]*)? "' \
            -e '^Dir::Etc::netrc(parts)? "' || true
}

# What scripts/build/archive.sh needs, besides Rust.
archive_packages() {
    echo gcc g++ libc6-dev binutils pkg-config libclang-dev libglusterfs-dev librados-dev libradospp-dev \
        libcryptsetup-dev libssl-dev
}

# What packaging/gluster/make-translator needs.
translator_packages() {
    echo gcc libc6-dev binutils patch pkg-config libglusterfs-dev libssl-dev libtirpc-dev liburcu-dev uuid-dev
}

# What fetching a source package needs.
source_packages() {
    echo dpkg-dev patch xz-utils ca-certificates
    ! is_debian || echo debian-archive-keyring
}

# The Debian packages that configuring QEMU version $1 needs, with the libraries that show in its headers and
# those of the drivers that exist here.
qemu_packages() {
    echo gcc libc6-dev make pkg-config ninja-build meson python3 python3-venv libglib2.0-dev zlib1g-dev \
        libaio-dev liburing-dev libzstd-dev libglusterfs-dev librados-dev
    # QEMU before 8.1 wants a display library even for its tools.
    ((${1%%.*} >= 8)) || echo libpixman-1-dev
}

# Debian 13 builds QEMU with one more library that shows in its headers. Nothing where it isn't known.
blkio_packages() {
    ((${1%%.*} < 8)) || ! apt-cache show libblkio-dev > /dev/null 2>&1 || echo libblkio-dev
}

# Whether the version $1 is $2 or newer.
is_at_least() { printf '%s\n' "$2" "$1" | sort -VC; }

oldest_rust() { sed -n 's/^rust-version = "\(.*\)"/\1/p' "$QBR_TOP/Cargo.toml"; }

# Whether the program $1 exists and is new enough.
rust_is_new() {
    local version
    version=$("$1" --version 2> /dev/null | awk '{ print $2 }') && [[ $version == [0-9]*.[0-9]* ]] || return 1
    is_at_least "$version" "$(oldest_rust)"
}

# Whether apt would install a version of the package $1 that is new enough.
offers_rust() {
    local version
    version=$(LC_ALL=C apt-cache policy "$1" 2> /dev/null | sed -n 's/^ *Candidate: \([0-9]\)/\1/p')
    is_at_least "$version" "$(oldest_rust)"
}

# End unless apt offers a rustc-web that is new enough. Only the security suite has one.
need_rust_offer() {
    local apt where
    offers_rust rustc-web || ! { may_be_root && prepare_apt; } || read_package_lists
    offers_rust rustc-web ||
        die "Rust $(oldest_rust) or newer is needed, and apt offers none. Debian has it as rustc-web in its" \
            "security suite. Add this line to /etc/apt/sources.list, and run 'apt-get update':
    deb http://deb.debian.org/debian-security $(host_suite)-security main
Or put a newer cargo and rustc into PATH, as rustup (https://rustup.rs) does"
}

# The packages with this release's own Rust, or nothing when there is a cargo and a rustc that will do.
rust_packages() {
    if [[ -n ${QBR_NO_INSTALL:-} ]] || { rust_is_new cargo && rust_is_new rustc; }; then return; fi
    if offers_rust rustc; then
        echo rustc cargo
        return
    fi
    is_debian ||
        die "Rust $(oldest_rust) or newer is needed. Put its cargo and rustc into PATH, as rustup does"
    need_rust_offer
    # The -web packages replace the plain ones, which is the user's decision. So is an upgrade.
    if package_installed rustc || package_installed cargo ||
        { package_installed rustc-web && ! rust_is_new /usr/bin/rustc; }; then
        die "the installed rustc is too old ($(oldest_rust) is needed). This replaces it by a newer one:
    apt-get install rustc-web cargo-web"
    fi
    echo rustc-web cargo-web
}

# Whether this host builds the unoptimised archive for the tree $1. The tree builds its own if it has another
# release, or if the host has a Rust that is too old.
builds_archive_for() { [[ -z ${QBR_ARCHIVE:-} ]] && is_host_release "$1" && (rust_packages) &> /dev/null; }

need_rust() {
    local packages
    packages=$(rust_packages) || exit
    # shellcheck disable=SC2086
    need_packages $packages
    hash -r
    if ! { rust_is_new cargo && rust_is_new rustc; }; then
        PATH=/usr/bin:$PATH
        hash -r
        { rust_is_new cargo && rust_is_new rustc; } ||
            die "Rust $(oldest_rust) or newer is needed; 'cargo --version' says $(cargo --version 2>&1)"
    fi
}

rust_lint_package() {
    case $(dpkg-query -S "$(realpath "$(command -v cargo)")" 2> /dev/null | cut -d : -f 1):$1 in
    cargo:fmt) echo rustfmt ;;
    cargo:clippy) echo rust-clippy ;;
    cargo-web:fmt) echo rustfmt-web ;;
    cargo-web:clippy) echo rust-web-clippy ;;
    esac
}

dev_cargo() { CARGO_TARGET_DIR=$QBR_BUILD/cargo cargo "$@"; }

take_lock() {
    local name=$1 fd file=$QBR_BUILD/.lock-$1
    case " $QBR_LOCKS " in *" $name "*) return ;; esac
    exec {fd}>> "$file"
    if ! flock -n "$fd"; then
        say "waiting for another command to finish (it holds $file)"
        until flock -w "$PROGRESS_SECONDS" "$fd"; do say "still waiting for $file"; done
    fi
    QBR_LOCK_FDS+=("$fd")
    QBR_LOCKS="$QBR_LOCKS $name"
}

release_lock() {
    local fd=${QBR_LOCK_FDS[-1]}
    exec {fd}>&-
    unset 'QBR_LOCK_FDS[-1]'
    QBR_LOCKS=${QBR_LOCKS% *}
}

run_at_exit() {
    local status=$? i
    trap '' INT TERM HUP
    for ((i = ${#QBR_AT_EXIT[@]} - 1; i >= 0; i--)); do
        eval "${QBR_AT_EXIT[i]}" || true
    done
    exit "$status"
}

at_exit() {
    QBR_AT_EXIT+=("$1")
    trap run_at_exit EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM
    trap 'exit 129' HUP
}

# The time a process began, in clock ticks: together with the number it names one process for good. Empty when
# it is gone or only waits to be reaped.
pid_birth() {
    local stat rest
    { read -r stat < "/proc/$1/stat"; } 2> /dev/null || return 0
    rest=${stat##*) }
    # shellcheck disable=SC2086
    set -- $rest
    [[ $1 == Z || $1 == X ]] || echo "${20}"
}

pid_alive() { [[ -n $(pid_birth "$1") ]]; }

wait_gone() {
    local seconds=$1 end pid alive
    shift
    end=$((SECONDS + seconds))
    while :; do
        alive=
        for pid; do ! pid_alive "$pid" || alive=1; done
        [[ -n $alive ]] || return 0
        ((SECONDS < end)) || return 1
        sleep 0.05
    done
}

# The file has its own path, as a copy of the build directory must not stop the daemons of the original.
daemon_pid() {
    local pid='' birth='' path=''
    { read -r pid birth path < "$1"; } 2> /dev/null || return 1
    [[ ($path -ef $1 || ! -e $path) && $(pid_birth "$pid") == "$birth" ]] || return 1
    echo "$pid"
}

start_daemon() {
    local pidfile=$1 log=$2 fd pid birth
    shift 2
    mkdir -p "$(dirname "$log")" "$(dirname "$pidfile")"
    (
        trap - EXIT INT TERM HUP
        # A daemon outlives the commands above it, so it must not hold their locks.
        for fd in /proc/self/fd/*; do ((${fd##*/} < 3)) || eval "exec ${fd##*/}>&-"; done
        exec setsid "$@"
    ) >> "$log" 2>&1 < /dev/null &
    pid=$!
    disown "$pid"
    birth=$(pid_birth "$pid")
    [[ -n $birth ]] || { show_logs "$log"; return 1; }
    echo "$pid $birth $(realpath "$pidfile")" > "$pidfile.tmp"
    mv "$pidfile.tmp" "$pidfile"
}

stop_daemon() {
    local pidfile=$1 seconds=${2:-15} pid
    if pid=$(daemon_pid "$pidfile"); then
        kill -TERM "$pid" 2> /dev/null || true
        if ! wait_gone "$seconds" "$pid"; then
            kill -KILL "$pid" 2> /dev/null || true
            wait_gone 10 "$pid" || die "process $pid does not end ($pidfile)"
        fi
    fi
    rm -f "$pidfile"
}

claim_build
