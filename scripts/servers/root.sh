#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Private Debian trees under build/roots/: the distribution's own QEMU, servers and build tools, apart from
# this machine's.
#
#   scripts/servers/root.sh create SUITE           make the tree, or bring it up to the package list below,
#                                                  and give it the host's current mirror and proxy
#   scripts/servers/root.sh need SUITE             the same, but nothing if the tree has its packages
#   scripts/servers/root.sh path SUITE             print its folder
#
# SUITE: bookworm, trixie, or a copy of trixie with newer packages: trixie-backports (QEMU of the backports),
# trixie-forky (Ceph and Gluster of Debian's testing). Where those packages can't be fetched, create ends with
# status 77. trixie-bare has systemd and little else, for tests of the packages. trixie-arm64 has a cross
# compiler, qemu-user, and the QEMU and libraries of arm64. QBR_REFRESH=1 create also upgrades what is
# installed. Packages come from QBR_MIRROR, or the Debian mirror that this machine's apt uses, with the proxy
# and certificates it uses; apt here is neither changed nor used. They are in build/cache/apt until they are
# installed. A container that is its own tree (container_is_tree in lib.sh) gets the packages itself.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

KEYRING=/usr/share/keyrings/debian-archive-keyring.gpg

usage() {
    sed -n '6,/^#$/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" >&2
    exit 2
}

packages() {
    if [[ $1 == trixie-bare ]]; then
        echo ca-certificates procps systemd dbus
        return
    fi
    if [[ $1 == trixie-arm64 ]]; then
        echo ca-certificates procps strace xz-utils python3 python3-venv qemu-user
        echo build-essential crossbuild-essential-arm64 rustc-web cargo-web libclang-dev meson ninja-build
        echo {qemu-utils,qemu-block-extra,qemu-system-x86,pkgconf,libstd-rust-web-dev}:arm64
        echo lib{aio,blkio,cryptsetup,glib2.0,glusterfs,rados,radospp,ssl,uring,zstd}-dev:arm64 \
            {zlib1g,libtirpc,liburcu,uuid}-dev:arm64
        return
    fi
    echo ca-certificates procps iproute2 attr strace e2fsprogs xz-utils python3
    # For guests: scripts/test/guest.sh.
    echo qemu-system-x86 busybox-static kmod
    echo qemu-utils qemu-block-extra
    echo glusterfs-server glusterfs-client libglusterfs-dev nftables
    echo ceph-mon ceph-osd ceph-mgr ceph-common ceph-immutable-object-cache librados-dev libradospp-dev \
        python3-rados python3-rbd rbd-mirror rbd-nbd
    # For the modules. Rust, clang and g++ come with the first archive that is built in the tree, if any is.
    qemu_packages 10.0
    echo dpkg-dev patch libcryptsetup-dev libssl-dev
    # Debian 12 has qemu-storage-daemon in another package.
    [[ $1 != bookworm ]] || echo qemu-system-common
}

# The suite from which a copy of trixie takes newer packages, and those packages. Nothing for other trees.
newer_packages() {
    case $1 in
    trixie-backports) echo trixie-backports qemu-system-x86 qemu-utils qemu-block-extra ;;
    trixie-forky) echo "forky $(packages "$1" | grep -E '^(glusterfs|ceph)-' | paste -sd ' ')" ;;
    esac
}

# $1: "main" or "security"; $2: what to print when apt has no mirror that can be reached from within a tree.
mirror() {
    local url
    url=$(debian_mirror "$1" '^https?://')
    echo "${url:-$2}"
}

sources() {
    local suite=${1%%-*} main security newer
    read -r newer _ <<< "$(newer_packages "$1")"
    main=$(mirror main http://deb.debian.org/debian/)
    security=$(mirror security http://deb.debian.org/debian-security/)
    echo "deb [signed-by=$KEYRING] $main $suite main"
    echo "deb [signed-by=$KEYRING] $main $suite-updates main"
    echo "deb [signed-by=$KEYRING] $security $suite-security main"
    [[ -z $newer ]] || echo "deb [signed-by=$KEYRING] $main $newer main"
}

# This machine's settings for fetching (proxy, certificates, date checks) and what a private tree needs.
apt_conf() {
    # Certificate files are named by their path here; the bundle is at one path in the tree.
    apt_transport_settings | grep -vEi '::(CaInfo|CaPath|SslCert|SslKey)' || true
    cat << END
Acquire::https::CAInfo "/etc/host-ca-certificates.crt";
Acquire::Languages "none";
Acquire::Retries "3";
APT::Install-Recommends "0";
APT::Sandbox::User "root";
APT::Keep-Downloaded-Packages "1";
Dir::Cache::archives "$QBR_BUILD/cache/apt/$1/";
DPkg::Use-Pty "0";
DPkg::Lock::Timeout "600";
END
}

# apt-get inside the tree $1.
tree_apt() {
    local root=$1
    shift
    "$QBR_TOP/scripts/servers/in-root" "$root" DEBIAN_FRONTEND=noninteractive apt-get \
        -q -y --no-install-recommends "$@"
}

# replace FILE TEXT: another command may be reading the file.
replace() {
    [[ ! -f $1 || $(< "$1") != "$2" ]] || return 0
    echo "$2" > "$1.$$.disabled"
    mv "$1.$$.disabled" "$1"
}

# The mirror, the proxy and their passwords may change at any time.
configure_apt() {
    local suite=$1 root=$2
    mkdir -p "$root/etc/apt/apt.conf.d" "$QBR_BUILD/cache/apt/$suite/partial"
    replace "$root/etc/apt/sources.list" "$(sources "$suite")"
    replace "$root/etc/apt/apt.conf.d/90build" "$(apt_conf "$suite")"
}

forbid_services() {
    printf '#!/bin/sh\nexit 101\n' > "$1/usr/sbin/policy-rc.d"
    chmod 755 "$1/usr/sbin/policy-rc.d"
}

# Write the tree's own settings: apt's, and no service ever starts in it.
configure() {
    local suite=$1 root=$2
    mkdir -p "$root$QBR_TOP" "$root$QBR_BUILD"
    configure_apt "$suite" "$root"
    # As with backports, apt takes only those packages from testing that are asked for.
    [[ $suite != *-forky ]] ||
        printf 'Package: *\nPin: release n=forky\nPin-Priority: 100\n' > "$root/etc/apt/preferences.d/forky"
    forbid_services "$root"
    touch "$root/etc/host-ca-certificates.crt" "$root/etc/resolv.conf" "$root/etc/hosts"
    [[ $suite != *-arm64 ]] || "$QBR_TOP/scripts/servers/in-root" "$root" dpkg --add-architecture arm64
}

is_complete() {
    [[ -z ${QBR_REFRESH:-} && -f $2/.complete &&
        $(< "$2/.complete") == "$(packages "$1" && newer_packages "$1")" ]]
}

bootstrap() {
    local suite=${1%%-*} tmp=$2 proxy='' url cache=$QBR_BUILD/cache/apt/$1
    local debootstrap=(debootstrap "--keyring=$KEYRING") tools=$QBR_BUILD/tools/debootstrap
    eval "$(apt-config shell proxy Acquire::http::Proxy 2> /dev/null)"
    [[ ${proxy:-DIRECT} == DIRECT ]] || export http_proxy=$proxy
    # A mirror's password stays out of the command lines of debootstrap and wget.
    url=$(mirror main http://deb.debian.org/debian/)
    if [[ $url =~ ^(https?://)([^/:]*):([^/]*)@(.*) ]]; then
        url=${BASH_REMATCH[1]}${BASH_REMATCH[4]}
        local -x WGETRC=$tmp.wgetrc
        at_exit "rm -f ${WGETRC@Q}"
        printf 'user=%b\npassword=%b\n' "${BASH_REMATCH[2]//%/\\x}" "${BASH_REMATCH[3]//%/\\x}" > "$WGETRC"
    fi
    if is_debian; then
        [[ -x /usr/sbin/debootstrap && -f $KEYRING ]] || need_packages debootstrap debian-archive-keyring
        [[ -e /usr/share/debootstrap/scripts/$suite ]] ||
            die "debootstrap on this machine does not know $suite"
    else
        "$QBR_TOP/scripts/servers/debootstrap.sh" fetch "$url" "$tools"
        debootstrap=(env "DEBOOTSTRAP_DIR=$tools/usr/share/debootstrap" "$tools/usr/sbin/debootstrap"
            --arch=amd64
            "--keyring=$tools$KEYRING" --force-check-gpg)
    fi
    rm -rf --one-file-system "$tmp"
    mkdir -p "$tmp" "$cache/partial"
    # debootstrap has one message for both.
    mknod "$tmp/null" c 1 3 2> /dev/null ||
        cannot "this needs to make device files in $tmp; in a container: --privileged, and not rootless"
    : 2> /dev/null > "$tmp/null" ||
        cannot "the file system of $QBR_BUILD is mounted with nodev; QBR_BUILD=DIRECTORY names another one"
    rm "$tmp/null"
    step "creating a private Debian $suite tree in ${tmp%.tmp} (about a minute)"
    # Its mounts end with it, however it ends.
    run_logged "root-$suite" unshare --mount --propagation private "${debootstrap[@]}" --variant=minbase \
        --cache-dir="$cache" "$suite" "$tmp" "$url" || die "debootstrap $suite failed"
}

copy_of_trixie() {
    local from=$QBR_BUILD/roots/trixie
    (create trixie "$from")
    step "copying the Debian trixie tree"
    run_logged root-copy rm -rf --one-file-system "$1"
    run_logged root-copy flock "$from/.complete" cp -a --one-file-system --reflink=auto "$from" "$1"
}

install_packages() {
    local suite=$1 root=$2 newer fail=die
    read -ra newer <<< "$(newer_packages "$suite")"
    # Those suites change every day, and mirrors may lack them.
    ((${#newer[@]} == 0)) || fail=cannot
    configure "$suite" "$root"
    run_logged "root-$suite" tree_apt "$root" update ||
        "$fail" "the package lists of $suite could not be read"
    [[ -z ${QBR_REFRESH:-} && -e $root/.complete ]] ||
        run_logged "root-$suite" tree_apt "$root" dist-upgrade || die "upgrading the $suite tree failed"
    say "installing packages in the private tree"
    # shellcheck disable=SC2046
    run_logged "root-$suite" tree_apt "$root" install $(packages "$suite") ||
        die "installing packages in the $suite tree failed"
    if ((${#newer[@]})); then
        run_logged "root-$suite" tree_apt "$root" install --download-only -t "${newer[@]}" ||
            cannot "the packages of ${newer[0]} could not be fetched"
        run_logged "root-$suite" tree_apt "$root" install -t "${newer[@]}" ||
            die "installing the packages of ${newer[0]} failed"
    fi
    rm -f "$QBR_BUILD/cache/apt/$suite"/*.deb
    { packages "$suite" && newer_packages "$suite"; } > "$root/.complete.new"
    mv "$root/.complete.new" "$root/.complete"
}

# Scripts install more packages in a complete tree, and may have been interrupted there, or still be at work.
finish_installation() {
    local suite=$1 root=$2 tree=("$QBR_TOP/scripts/servers/in-root" "$2" DEBIAN_FRONTEND=noninteractive)
    [[ -n $(ls "$root/var/lib/dpkg/updates" && "${tree[@]}" dpkg --audit) ]] || return 0
    step "finishing an earlier installation in the private tree"
    run_logged "root-$suite" "${tree[@]}" flock /.complete \
        sh -c 'dpkg --configure -a; apt-get -q -y --fix-broken install' ||
        die "the tree can't be repaired; make clean removes it"
}

create() {
    local suite=$1 root=$2 old
    take_lock "root-$suite"
    [[ ! -f $root/.complete ]] || finish_installation "$suite" "$root"
    if is_complete "$suite" "$root"; then
        old=$(< "$root/etc/apt/sources.list")
        configure_apt "$suite" "$root"
        [[ $(< "$root/etc/apt/sources.list") == "$old" ]] ||
            run_logged "root-$suite" tree_apt "$root" update ||
            say "the package lists of the new mirror could not be read; continuing without them"
        return
    fi
    # A copy is made anew, as the release's own packages may not fit the newer ones in it.
    if [[ -f $root/.complete && -z $(newer_packages "$suite") ]]; then
        step "bringing the Debian $suite tree up to date"
        install_packages "$suite" "$root"
    else
        if [[ -n $(newer_packages "$suite") ]]; then copy_of_trixie "$root.tmp"; else bootstrap "$suite" \
            "$root.tmp"; fi
        install_packages "$suite" "$root.tmp"
        rm -rf --one-file-system "$root"
        mv "$root.tmp" "$root"
    fi
    say "Debian $suite is ready: $(versions "$root" | tr '\n' ' ')"
}

# The container keeps its apt, and can't run Gluster's servers.
fill_container() {
    forbid_services ''
    # shellcheck disable=SC2046
    need_packages $(packages "$1" | tr ' ' '\n' | grep -vxE 'glusterfs-(server|client)|nftables')
}

versions() {
    awk '/^Package: / { name = $2 } /^Status: / { is_installed = $4 == "installed" }
        /^Version: / && is_installed &&
            name ~ /^(qemu-utils|glusterfs-server|ceph-osd)$/ { print name "=" $2 }' \
        "$1/var/lib/dpkg/status"
}

(($# >= 2)) || usage
command=$1 suite=$2
need_tree_name "$suite"
root=$QBR_BUILD/roots/$suite
case $command in
path) echo "$root" && exit ;;
create | need) ;;
*) usage ;;
esac
need_root "$@"
if container_is_tree "$suite"; then
    [[ $command == need ]] && package_installed ceph-osd || fill_container "$suite"
    exit
fi
if [[ $command == need ]] && is_complete "$suite" "$root"; then exit; fi
((${#ONLINE[@]} == 0)) || exec "${ONLINE[@]}" "$0" "$@"
is_debian || "$QBR_TOP/scripts/servers/debootstrap.sh" programs
need_tree "$suite"
install -d -m 700 "$QBR_BUILD/roots"
create "$suite" "$root"
# The builder of a package runs in the tree, and must not read the password of a proxy or a mirror.
chmod 700 "$root/etc/apt"
