#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# make demo: a real disk image goes to Gluster and to Ceph and back, into a quorum and through a failover,
# with our four drivers in Debian's own unmodified QEMU.
#
# Variables: DEMO_SUITE=bookworm|trixie (show it with the QEMU of Debian 12 or 13, in a private tree; default:
# the installed QEMU where it is this release's own, else a private tree of this release), QBR_BUILD.
# The first run sets everything up, which takes minutes; later ones take about a minute. Nothing keeps
# running.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# sudo hands on what begins with QBR_.
export QBR_DEMO_SUITE=${QBR_DEMO_SUITE:-${DEMO_SUITE:-}}
need_debian "$@"
need_root "$@"
suite=${QBR_DEMO_SUITE:-$(host_suite)}
case $suite in
bookworm) release=12 series=7.2 ;;
trixie) release=13 series=10.0 ;;
*) die "DEMO_SUITE must be bookworm (Debian 12) or trixie (Debian 13), not '$suite'" ;;
esac
need_tree "$suite"
may_mount && has_gluster=1 || has_gluster=''

# qemu-io would set the modes of the terminal, which stops a job in the background.
exec < /dev/null
FILES=3000
DEMO=$QBR_BUILD/demo
export QBR_GLUSTER=demo QBR_CEPH=demo

# --- how it looks -------------------------------------------------------------------------------------------

bold='' dim='' green='' plain=''
[[ ! -t 1 ]] || bold=$'\e[1m' dim=$'\e[2m' green=$'\e[32m' plain=$'\e[0m'
number=0
title() {
    number=$((number + 1))
    printf '\n%s%2d. %s%s\n' "$bold" "$number" "$*" "$plain"
}
# A command at its prompt; a long one goes on in the next line.
shown() { fold -s -w 108 <<< "$1\$ $2" | sed "\$!s/ *\$/ \\\\/; 2,\$s/^/    /; s/.*/    $dim&$plain/"; }
result() { printf '    %s%s%s\n' "$green" "$*" "$plain"; }

# --- where the commands run ---------------------------------------------------------------------------------

# Why the installed QEMU is not the one to show; nothing when it is.
why_not_installed() {
    local package version
    [[ -n $has_gluster ]] || { echo "the container is the tree"; return; }
    [[ -z $QBR_DEMO_SUITE ]] || { echo "DEMO_SUITE asks for it"; return; }
    ! is_private_tree || { echo "everything runs there"; return; }
    [[ -z $lacks_rust ]] || { echo "this host's Rust is too old"; return; }
    for package in qemu-utils qemu-block-extra qemu-system-x86; do
        package_installed "$package" || { echo "$package is not installed on this host"; return; }
    done
    version=$(dpkg-query -W -f '${Version}' qemu-utils)
    [[ $version == 1:${series}[.+]* && $version != *~bpo* ]] ||
        { echo "the installed QEMU ($version) is not Debian $release's own"; return; }
    [[ $(command -v qemu-img) == /usr/bin/qemu-img ]] ||
        echo "the first qemu-img in PATH is not the distribution's"
}

# Run a command where Debian's QEMU is; VARIABLE=VALUE words come first.
debian() {
    if [[ -n $tree ]]; then "$QBR_TOP/scripts/servers/in-root" "$suite" "$@"; else env "$@"; fi
}

# A command as one would type it, with $URL for the volume.
# shellcheck disable=SC2016
typed() {
    local word text=''
    for word; do
        [[ -z $url ]] || word=${word//"$url"/'$URL'}
        word=${word//"$QBR_TOP/"/}
        [[ $word != *\ * ]] || word="'$word'"
        text+="$word "
    done
    echo "${text% }"
}

# Show a command and run it there, in the demo's folder. Leaves what it prints in the file "output" and its
# time in $took.
# With "stock" first, as it is without our module.
took=0 url='' modules='' loader='' ceph_conf=''
on_debian() {
    local variables=("QEMU_MODULE_DIR=$modules" "LD_PRELOAD=$loader") prefix='' status=0
    if [[ $1 == stock ]]; then
        shift
        # Our package keeps QEMU's modules there. Without the package, QEMU continues in its own directory.
        variables=(QEMU_MODULE_DIR=/usr/lib/qemu-block-rs/off LD_PRELOAD=)
        prefix="${variables[0]} ${loader:+LD_PRELOAD= }"
    fi
    shown "debian$release" "$prefix$(typed "$@")"
    rm -f "$DEMO/took"
    # The clock runs inside, so that entering the tree is not counted.
    # shellcheck disable=SC2016
    debian "CEPH_CONF=$ceph_conf" "${variables[@]}" bash -c 'start=${EPOCHREALTIME/./}
        "$@"
        status=$?
        echo $((${EPOCHREALTIME/./} - start)) > took
        exit $status' demo "$@" > "$DEMO/output" 2>&1 < /dev/null || status=$?
    if [[ -n $prefix && $status == 139 ]] && grep -q 'io-stats translator unloaded' "$DEMO/output"; then
        say "(with QEMU's driver, libgfapi has crashed in glfs_fini; the data is checked next)"
    elif ((status)) || grep -q 'panicked at' "$DEMO/output"; then
        sed 's/^/    | /' "$DEMO/output" >&2
        die "that command failed (exit status $status)"
    fi
    took=$(seconds "$(< "$DEMO/took")")
}

# The same on this machine.
here() {
    local status=0 start
    shown here "$(typed "$@")"
    start=${EPOCHREALTIME/./}
    "$@" > "$DEMO/output" 2>&1 < /dev/null || status=$?
    if ((status)); then
        sed 's/^/    | /' "$DEMO/output" >&2
        die "that command failed (exit status $status)"
    fi
    took=$(seconds $((${EPOCHREALTIME/./} - start)))
}

# Microseconds as seconds.
seconds() { printf '%d.%02d s' $(($1 / 1000000)) $(($1 % 1000000 / 10000)); }

hash_of() { sha256sum "$1" | cut -c1-64; }

same_hash() {
    local have
    have=$(hash_of "$1")
    [[ $have == "$image_hash" ]] || die "$1 has the SHA-256 $have instead of $image_hash"
    rm -f "$1"
}

gluster() { "$QBR_TOP/scripts/servers/gluster.sh" "$@"; }
ceph() { "$QBR_TOP/scripts/servers/ceph.sh" "$@"; }

# Show a command of Ceph's own tool and run it. What it prints is in the file "output".
rbd_tool() {
    shown ceph "rbd $(typed "$@")"
    ceph rbd "$@" > "$DEMO/output" 2>&1 || die "that command failed: $(tail -n 3 "$DEMO/output")"
}

# monitor MACHINE COMMAND [ARGUMENTS]: run a QMP command, whose arguments are JSON. The answer is in the file
# "output".
monitor() {
    python3 "$QBR_TOP/scripts/demo_monitor.py" "$1.qmp" "${@:2}" > "$DEMO/output" 2>&1 ||
        die "$2 failed on the $1: $(tail -n 3 "$DEMO/output")"
}

# The same, and show it.
on_monitor() {
    shown "$1" "${*:2}"
    monitor "$@"
}

# guest_writes MACHINE BYTE OFFSET: 1 MiB to the machine's disk.
guest_writes() {
    shown "$1" "qemu-io disk 'write -P $2 $3 1M'"
    monitor "$1" human-monitor-command "{\"command-line\": \"qemu-io disk \\\"write -P $2 $3 1M\\\"\"}"
}

# start_machine NAME ARG...: an emulator without a guest, in the background.
start_machine() {
    local command=(qemu-system-x86_64 -M none -display none -qmp "unix:$1.qmp,server=on,wait=off" "${@:2}") \
        where=(env)
    [[ -z $tree ]] || where=("$QBR_TOP/scripts/servers/in-root" "$suite")
    shown "debian$release" "$(typed "${command[@]}") &"
    start_daemon "$DEMO/$1.pid" "$DEMO/$1.log" "${where[@]}" "LD_PRELOAD=$loader" "QEMU_MODULE_DIR=$modules" \
        "CEPH_CONF=$ceph_conf" "${command[@]}" ||
        die "the $1 has ended"
    until [[ -S $1.qmp ]]; do
        daemon_pid "$1.pid" > /dev/null || die "the $1 has ended: $(< "$1.log")"
        sleep 0.05
    done
    grep -qF "$modules/block-replication.so" "/proc/$(daemon_pid "$1.pid")/maps" ||
        die "the $1 has not loaded our replication"
}

clean_up() {
    stop_daemon "$DEMO/primary.pid" 1
    stop_daemon "$DEMO/secondary.pid" 1
    stop_daemon "$DEMO/web.pid" 1
    for server in gluster ceph; do
        "$server" destroy > /dev/null 2>&1 ||
            say "$server could not be stopped: QBR_${server^^}=demo scripts/servers/$server.sh destroy"
    done
    rm -rf "$DEMO"
}

# --- set-up -------------------------------------------------------------------------------------------------

# The script starts again in the private tree, and in its own network.
if [[ -z ${QBR_DEMO_START:-} ]]; then
    export QBR_DEMO_START=$EPOCHSECONDS
    printf '%sDebian %s, its own QEMU%s and a Ceph pool: %s%s\n\n' "$bold" "$release" \
        "${has_gluster:+, a Gluster volume}" 'our block drivers instead of the C ones' "$plain"
    announce_container
fi
SECONDS=$((EPOCHSECONDS - QBR_DEMO_START))
take_lock demo
# Before anything is installed. The tree has its own sources of packages, with a Rust that is new enough.
lacks_rust=''
if [[ -z ${QBR_ARCHIVE:-} ]] && is_host_release "$suite" && ! advice=$(rust_packages 2>&1); then
    [[ -n $has_gluster ]] && ! is_private_tree || die "${advice##*error: }"
    lacks_rust=1
    [[ -n ${QBR_HOST_NETWORK:-} ]] ||
        step "the demo is built in a private tree. On this host: ${advice##*error: }"
fi
# The servers run from a private tree in any case: their packages would start services on this machine.
"$QBR_TOP/scripts/servers/root.sh" create "$suite" > /dev/null
reason=$(why_not_installed)
# All that this host needs, while the demo can still do without it.
packages='e2fsprogs python3 procps iproute2'
[[ -n $reason ]] || packages+=" strace $(qemu_packages "$series"; blkio_packages "$series"; source_packages)"
[[ -n $reason ]] || packages+=" $(translator_packages)"
! builds_archive_for "$suite" || packages+=" $(archive_packages) $(rust_packages)"
# shellcheck disable=SC2086
try_packages $packages || continue_in_tree "$suite" "$harm"
[[ -n ${QBR_HOST_NETWORK:-} ]] || exec "$QBR_TOP/scripts/servers/in-network" bash "$0" "$@"

at_exit clean_up
clean_up
mkdir -p "$DEMO"
cd "$DEMO"
if [[ -n $reason ]]; then
    tree=$suite
    [[ -z $has_gluster ]] || step "Debian $release's QEMU from a private tree, as $reason"
    "${ONLINE[@]}" "$QBR_TOP/scripts/test/cell.sh" --prepare-only "debian$release-dev"
    modules=$QBR_BUILD/in-$suite/modules-dev
else
    tree=''
    step "Debian $release's QEMU, as installed"
    "${ONLINE[@]}" "$QBR_TOP/scripts/modules.sh" --dev > /dev/null
    modules=$QBR_BUILD/modules-dev
fi
say "(these modules are not optimised, and are for the demo only; make modules builds the real ones)"
if [[ -n $has_gluster ]]; then
    QBR_GLUSTER_SUITE=$suite gluster start > /dev/null
    gluster volume vol plain > /dev/null
    url=gluster://$(gluster host-port)/vol
fi
QBR_CEPH_SUITE=$suite ceph start > /dev/null
ceph pool rbd > /dev/null
ceph_conf=$(ceph env | sed -n 's/^export CEPH_CONF=//p')
setup=$SECONDS
step "ready after $setup s: QEMU, our modules,${url:+ a private Gluster volume, URL=$url,} and a private" \
    "Ceph with the pool rbd"
[[ -z $tree || -z $has_gluster ]] ||
    say "(what is typed at debian$release\$ runs in the tree, by: scripts/servers/in-root $tree COMMAND)"

# --- the demo -----------------------------------------------------------------------------------------------

title "Debian's programs, as Debian ships them"
on_debian dpkg --verify qemu-utils qemu-block-extra
# Small container images leave the documentation out.
sed -i '\|^missing  *\(. \)\?/usr/share/|d' "$DEMO/output"
[[ ! -s $DEMO/output ]] || die "these files are not Debian's any more: $(< "$DEMO/output")"
result "$(debian qemu-img --version | sed -n 's/.* version //p'): not a byte differs from the packages"

title "A disk image with something in it: ext4, $FILES files"
python3 - "$FILES" << 'END'
import os, random, sys
rng = random.Random(20)
for n in range(int(sys.argv[1])):
    folder = f"tree/{n % 60:02}/{n % 7}"
    os.makedirs(folder, exist_ok=True)
    data = rng.randbytes(int(rng.expovariate(1 / 24000)))
    if n % 3 == 0:
        data += b"the same line again and again\n" * rng.randrange(2000)
    with open(f"{folder}/{n:04}", "wb") as file:
        file.write(data)
END
here mkfs.ext4 -q -F -d tree disk.img 256M
image_hash=$(hash_of disk.img)
result "$(du -sh --apparent-size tree | cut -f1) of files in a 256 MiB image, SHA-256 ${image_hash:0:16}..."
rm -rf tree

# which_module DRIVER IMAGE
which_module() {
    title "Which module was that?"
    on_debian strace -f -o trace -e trace=openat qemu-img info -f raw "$2"
    line=$(grep -F "block-$1.so" trace | grep -v ENOENT | grep -o 'openat.*') ||
        die "no block-$1.so was opened"
    [[ $line == *"\"$modules/block-$1.so\""* && $line != *$'\n'* ]] || die "another module was opened: $line"
    result "${line//"$QBR_TOP/"/}"
}

shown "debian$release" "export $(typed "QEMU_MODULE_DIR=$modules")"
if [[ -n $has_gluster ]]; then
    title "Onto Gluster, through our module"
    on_debian qemu-img convert -f raw -O raw disk.img "$url/disk.img"
    result "written and flushed in $took"
    on_debian qemu-img info -f raw "$url/disk.img"
    sed -n 's/^\(image\|virtual size\|disk size\):/    &/p' "$DEMO/output"

    which_module gluster "$url/disk.img"

    title "And back: every byte the same"
    on_debian qemu-img compare -f raw -F raw disk.img "$url/disk.img"
    result "$(< "$DEMO/output") ($took)"
    on_debian qemu-img convert -f raw -O raw "$url/disk.img" back.img
    result "read in $took"
    here e2fsck -fn back.img
    result "$(tail -n 1 "$DEMO/output")"
    same_hash back.img
    result "SHA-256 ${image_hash:0:16}..., the same"

    title "As a guest would: any offset, any size, zeroes, discard, flush"
    on_debian qemu-img create -f raw "$url/guest.img" 64M
    on_debian qemu-io -f raw -c 'write -P 0x5a 4097 70001' -c 'write -z 1M 3M' -c 'discard 8M 1M' -c 'flush' \
        -c 'read -P 0x5a 4097 70001' -c 'read -P 0 1M 3M' "$url/guest.img"
    ! grep -qiE 'fail|error' "$DEMO/output" || die "qemu-io found a difference: $(< "$DEMO/output")"
    result "$(grep -cE '^(wrote|read|discard)' "$DEMO/output") requests as they should be ($took)"

    title "Together with QEMU's C driver on the same volume, both ways"
    on_debian stock qemu-img convert -f raw -O raw "$url/disk.img" theirs.img
    same_hash theirs.img
    result "the C driver reads what ours wrote: same SHA-256 ($took, as it waits for the library's shutdown)"
    on_debian qemu-img create -f raw "$url/theirs.img" 256M
    on_debian stock qemu-img convert -n -f raw -O raw disk.img "$url/theirs.img"
    on_debian qemu-img convert -f raw -O raw "$url/theirs.img" back.img
    same_hash back.img
    result "ours reads what the C driver wrote: same SHA-256 ($took)"
fi

title "Onto Ceph, without librbd"
on_debian qemu-img create -f raw rbd:rbd/disk 256M
on_debian qemu-img convert -n -f raw -O raw disk.img rbd:rbd/disk
result "written in $took"
rbd_tool info rbd/disk
sed -n 's/^\t\(size\|features\)[: ]/    &/p' "$DEMO/output"
on_debian qemu-img compare -f raw -F raw disk.img rbd:rbd/disk
result "$(< "$DEMO/output") ($took)"

[[ -n $has_gluster ]] || which_module rbd rbd:rbd/disk

title "Together with Ceph's own tools and the C driver on the same image"
rbd_tool snap create --no-progress rbd/disk@before
on_debian qemu-io -f raw -c 'write -P 0x5a 100M 5M' -c 'read -P 0x5a 100M 5M' rbd:rbd/disk
on_debian qemu-img compare -f raw -F raw disk.img rbd:rbd/disk@before
result "the snapshot has what was there before: $(< "$DEMO/output")"
on_debian stock qemu-io -r -f raw -c 'read -P 0x5a 100M 5M' rbd:rbd/disk
! grep -qi 'fail' "$DEMO/output" || die "the C driver reads something else: $(< "$DEMO/output")"
result "the C driver reads what ours wrote ($took)"
rbd_tool object-map check --no-progress rbd/disk
result "the object map is right"

title "A clone of that snapshot, as clouds make the disks of their machines"
rbd_tool clone --rbd-default-clone-format 2 rbd/disk@before rbd/clone
on_debian qemu-img compare -f raw -F raw disk.img rbd:rbd/clone
result "the clone shows the snapshot's data without a copy: $(< "$DEMO/output") ($took)"
on_debian qemu-io -f raw -c 'write -P 0x5a 100M 4k' -c 'read -P 0x5a 100M 4k' rbd:rbd/clone
on_debian qemu-img compare -f raw -F raw disk.img rbd:rbd/disk@before
objects=$(ceph rados -p rbd ls | grep -c "^$(ceph rbd info rbd/clone |
    sed -n 's/.*block_name_prefix: //p')") || true
result "written to: it has $objects object of its own now, and the snapshot is as it was"

title "The operator flattens that clone while its guest writes"
# The guest: 4 KiB every 20 ms, at one place after the other, until the file "flat" is there. Then it reads
# all of that back.
guest() {
    local n
    for ((n = 0; n < 4096; n++)); do
        [[ ! -e flat ]] || break
        printf 'write -P 0x67 %dk 4k\n' $((n * 64))
        sleep 0.02
    done
    echo "$n" > writes
    while ((n--)); do printf 'read -q -P 0x67 %dk 4k\n' $((n * 64)); done
}
shown "debian$release" "guest | qemu-io -f raw rbd:rbd/clone &"
guest |
    debian "CEPH_CONF=$ceph_conf" "QEMU_MODULE_DIR=$modules" stdbuf -oL qemu-io -f raw rbd:rbd/clone \
    > guest.log 2>&1 &
guest_pid=$!
until grep -q wrote guest.log; do
    kill -0 "$guest_pid" 2> /dev/null || die "the guest has ended: $(< guest.log)"
    sleep 0.1
done
rbd_tool flatten --no-progress rbd/clone
touch flat
wait "$guest_pid" && ! grep -qiE 'fail|error' guest.log ||
    die "the guest had trouble: $(grep -iE 'fail|error' guest.log)"
line=$(grep -o 'flatten for .* is done.*' guest.log) ||
    die "our driver has not done the flatten: $(tail -n 3 guest.log)"
result "our driver did the work, and says: $line"
rbd_tool info rbd/clone
! grep -q 'parent:' "$DEMO/output" || die "the clone still has its parent"
cp disk.img expected.img
for ((n = 0; n < $(< writes); n++)); do printf 'write -q -P 0x67 %dk 4k\n' $((n * 64)); done |
    cat <(echo 'write -q -P 0x5a 100M 4k') - | debian qemu-io -f raw expected.img > /dev/null
on_debian stock qemu-img compare -f raw -F raw expected.img rbd:rbd/clone
result "no parent any more; the C driver finds the snapshot's data and the guest's $(< writes) writes:" \
    "$(< "$DEMO/output")"
rm expected.img

title "Three copies of a disk,${has_gluster:+ one on Gluster,} and what happens when one of them goes bad"
loader=$modules/qbr-loader.so
shown "debian$release" "export $(typed "LD_PRELOAD=$loader")"
on_debian qemu-img convert -f raw -O raw disk.img copy-b.img
on_debian qemu-img convert -f raw -O qcow2 disk.img copy-c.qcow2
on_debian qemu-io -f raw -c 'write -P 0xbd 100M 2M' copy-b.img
quorum=driver=quorum,vote-threshold=2
if [[ -n $has_gluster ]]; then
    address=$(gluster host-port)
    quorum+=",children.0.driver=gluster,children.0.volume=vol,children.0.path=disk.img"
    quorum+=",children.0.server.0.type=inet,children.0.server.0.host=${address%:*}"
    quorum+=",children.0.server.0.port=${address##*:}"
else
    here cp disk.img copy-a.img
    quorum+=",children.0.driver=raw,children.0.file.filename=copy-a.img"
fi
quorum+=",children.1.driver=raw,children.1.file.filename=copy-b.img"
quorum+=",children.2.driver=qcow2,children.2.file.filename=copy-c.qcow2"
on_debian qemu-img compare --image-opts driver=raw,file.filename=disk.img "$quorum"
result "read as one quorum, with 2 MiB of the second copy overwritten: $(< "$DEMO/output") ($took)"
on_debian qemu-io --image-opts "$quorum,rewrite-corrupted=on" -c 'read 96M 16M'
[[ $(hash_of copy-b.img) == "$image_hash" ]] || die "the second copy was not repaired"
result "repaired by reading it with rewrite-corrupted=on: SHA-256 ${image_hash:0:16}..., the same"
on_debian qemu-img resize --image-opts "$quorum" 300M
result "all three copies have grown to $(($(stat -c %s copy-b.img) >> 20)) MiB; QEMU's own quorum can't be" \
    "resized"

title "A disk is replicated to a second machine, which takes over when the first one dies"
cp disk.img primary.img
cp disk.img secondary.img
on_debian qemu-img create -f qcow2 active.qcow2 256M
on_debian qemu-img create -f qcow2 hidden.qcow2 256M
top=if=none,id=disk,driver=quorum,read-pattern=fifo,vote-threshold=1
replica=if=none,id=replica,driver=replication,mode=secondary,top-id=disk
replica+=,file.driver=qcow2,file.file.filename=active.qcow2
replica+=,file.backing.driver=qcow2,file.backing.file.filename=hidden.qcow2,file.backing.backing=base
start_machine secondary -drive if=none,id=base,driver=raw,file.filename=secondary.img -drive "$replica" \
    -drive "$top,children.0=replica"
on_monitor secondary nbd-server-start '{"addr": {"type": "unix", "data": {"path": "nbd"}}}'
on_monitor secondary nbd-server-add '{"device": "base", "writable": true}'
on_monitor secondary xen-set-replication '{"enable": true, "primary": false}'
start_machine primary -drive "$top,children.0.driver=raw,children.0.file.filename=primary.img" \
    -blockdev node-name=replica,driver=replication,mode=primary,\
file.driver=nbd,file.server.type=unix,file.server.path=nbd,file.export=base
on_monitor primary x-blockdev-change '{"parent": "disk", "node": "replica"}'
on_monitor primary xen-set-replication '{"enable": true, "primary": true}'
guest_writes primary 0xa1 100M
on_monitor primary xen-colo-do-checkpoint
on_monitor secondary xen-colo-do-checkpoint
guest_writes primary 0xb2 110M
guest_writes secondary 0xc3 120M
shown here "kill -KILL $(daemon_pid primary.pid)"
kill -KILL "$(daemon_pid primary.pid)"
on_monitor secondary nbd-server-stop
on_monitor secondary xen-set-replication '{"enable": false, "primary": false, "failover": true}'
end=$((SECONDS + 120))
while monitor secondary x-debug-query-block-graph && grep -q 'hidden disk' "$DEMO/output"; do
    ((SECONDS < end)) || die "the failover does not end"
    sleep 0.1
done
stop_daemon secondary.pid
cp disk.img expected.img
debian qemu-io -f raw -c 'write -P 0xa1 100M 1M' -c 'write -P 0xc3 120M 1M' expected.img > /dev/null
on_debian stock qemu-img compare -f raw -F raw expected.img secondary.img
result "the secondary's disk has the last checkpoint and its own guest's write, and not the primary's later" \
    "one: $(< "$DEMO/output")"

title "A quorum of three NBD servers: one dies, QEMU is killed, and the next start heals the quorum"
debian "LD_PRELOAD=$loader" python3 -B "$QBR_TOP/scripts/demo-healing.py" /usr/bin disk.img ||
    die "the quorum has not healed"

title "Why is this disk slow?"
rbd_tool config image set rbd/clone rbd_qos_bps_limit 1048576
start_machine web -name web -drive if=none,id=a,node-name=system,driver=rbd,pool=rbd,image=disk \
    -drive if=none,id=b,node-name=data,driver=rbd,pool=rbd,image=clone
for _ in 1 2 3 4 5 6 7 8; do
    for drive in a b; do monitor web human-monitor-command \
        "{\"command-line\": \"qemu-io $drive \\\"aio_read -q 0 1M\\\"\"}"; done
done
end=$((SECONDS + 10))
# The status is 3 if another QEMU of this host can't be read.
until { "$QBR_TOP/tools/main" top > "$DEMO/output" ||
    (($? == 3)); } && grep -q '^web/data .*QoS limit' "$DEMO/output"; do
    ((SECONDS < end)) || die "top does not name the cause: $(< "$DEMO/output")"
done
shown here "qemu-block-rs top"
sed 's/^/    /' "$DEMO/output"
result "the slowest disk comes first, with the cause"
stop_daemon web.pid

! grep -A 1 'panicked at' ./*.log >&2 || die "a driver has panicked"
mapfile -t servers < <(gluster pids && ceph pids)
((${#servers[@]})) || die "the servers have ended by themselves"
clean_up
wait_gone 0 "${servers[@]}" || die "servers still run"
printf '\n%sDone in %d s (%d s of it set-up). The servers are stopped and their data is removed.%s\n' \
    "$bold" "$SECONDS" "$setup" "$plain"
[[ -n $has_gluster ]] || echo "$NO_GLUSTER."
