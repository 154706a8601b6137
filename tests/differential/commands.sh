# shellcheck shell=bash
# SPDX-License-Identifier: GPL-2.0-or-later
# The commands in which a scenario is written. The test runs them, and prints them for a finding.
# Source this file as root. The servers' commands use QBR_CEPH and QBR_GLUSTER.

: "${QBR_TOP:=$(realpath "${BASH_SOURCE[0]%/*}/../..")}"
: "${QBR_BUILD:=$QBR_TOP/build}" "${SUITE:=trixie}" "${MODULES:=$QBR_BUILD/in-$SUITE/modules}"

# c COMMAND: runs a binary of the private tree with QEMU's drivers. TREE_PID is a process in that tree.
c() {
    if [[ -n ${TREE_PID:-} ]]; then
        nsenter --target="$TREE_PID" --mount --root -- env -C "$PWD" LC_ALL=C "$@"
    else
        "$QBR_TOP/scripts/servers/in-root" "$SUITE" ${CEPH_CONF:+"CEPH_CONF=$CEPH_CONF"} "$@"
    fi
}

# ours COMMAND: the same with our drivers.
ours() { c "QEMU_MODULE_DIR=$MODULES" ${LOADER:+"LD_PRELOAD=$MODULES/qbr-loader.so"} "$@"; }

ceph_server() { "$QBR_TOP/scripts/servers/ceph.sh" "$@"; }
gluster_server() { "$QBR_TOP/scripts/servers/gluster.sh" "$@"; }
bricks() { echo "$QBR_BUILD/servers/gluster/$QBR_GLUSTER/bricks"; }
gfapi() { c python3 -B "$QBR_TOP/tests/qemu/lib/gfapi.py" 127.0.0.1 "$PORT" "$VOLUME" "$@"; }

# --- Faults. A SERVER is osd, mon, glusterd, brickN, nbdN or vmN. ---

pid_of() {
    case $1 in
    osd) ceph_server osd-pid 0 ;;
    mon) cut -d ' ' -f 1 "$QBR_BUILD/servers/ceph/$QBR_CEPH/pid/mon.a" ;;
    glusterd) cut -d ' ' -f 1 "$QBR_BUILD/servers/gluster/$QBR_GLUSTER/glusterd.pid" ;;
    brick*) gluster_server brick-pids "$VOLUME" | sed -n "$((${1#brick} + 1))p" ;;
    *) cat "$1.pid" ;;
    esac
}

# each COMMAND SERVER...
each() {
    local server
    for server in "${@:2}"; do "$1" "$server" || return; done
}

freeze() { kill -STOP "$(pid_of "$1")"; }
thaw() { kill -CONT "$(pid_of "$1")"; }

# stutter PAUSE SECONDS SERVER...: the frozen servers run only for a moment after each pause.
stutter() {
    local end=$((SECONDS + $2)) pids
    mapfile -t pids < <(each pid_of "${@:3}")
    while ((SECONDS < end)); do
        sleep "$1"
        kill -CONT "${pids[@]}"
        sleep 0.002
        kill -STOP "${pids[@]}"
    done
}

reset_connections() {
    local sockets address
    # `ss -p` would read the descriptors of all processes.
    sockets=$(readlink "/proc/$(pid_of "$1")"/fd/* | sed -n 's/^socket:.\([0-9]*\).$/ino:\1/p' | grep .) ||
        return
    for address in $(ss -Htlne | grep -wF "$sockets" | awk '{ print $4 }'); do
        ss -Kt state established src "$address" > /dev/null
    done
}

crash() {
    case $1 in
    osd) ceph_server kill-osd 0 ;;
    mon) ceph_server kill-mon ;;
    brick*) gluster_server kill-brick "$VOLUME" "${1#brick}" ;;
    *) kill -KILL "$(pid_of "$1")" && await_exit "$1" && rm -f "$1.pid" ;;
    esac
}

await_exit() {
    local pid
    pid=$(pid_of "$1" 2> /dev/null) || return 0
    while [[ -e /proc/$pid/exe ]]; do sleep 0.05; done
}

# An NBD server has its options in SERVER.options. It logs each request through a pipe, which `fill` spares.
# shellcheck disable=SC2046
start() {
    case $1 in
    osd) ceph_server start-osd 0 ;;
    mon) ceph_server start-mon ;;
    glusterd) gluster_server start-glusterd ;;
    brick*) gluster_server restart-bricks "$VOLUME" ;;
    nbd*)
        c qemu-nbd --fork -v -t --shared=0 -b 127.0.0.1 --pid-file="$PWD/$1.pid" $(< "$1.options") \
            --trace nbd_co_receive_request_decode_type -f raw "$1.img" &> >(exec cat &>> "$1.log")
        ;;
    esac
}

fill() {
    case $1 in
    osd) set_osd_full full ;;
    brick*) mountpoint -q "$(bricks)" && { fallocate -l 16G "$(bricks)/filler" ||
        cat /dev/zero >> "$(bricks)/filler" || true; } ;;
    nbd*) prlimit --pid "$(pid_of "$1")" --fsize=0: ;;
    esac
}

free_space() {
    case $1 in
    osd) set_osd_full none ;;
    brick*) rm -f "$(bricks)/filler" ;;
    nbd*) prlimit --pid "$(pid_of "$1")" --fsize=unlimited: ;;
    esac
}

# Waits about 40 s at most for the self-heal of a replicated volume.
heal() {
    local _
    for _ in {1..20}; do
        compgen -G "$(bricks)/$VOLUME/*/.glusterfs/indices/xattrop/[0-9a-f]*" > /dev/null || break
        gluster_server cli volume heal "$VOLUME" || true
        sleep 2
    done
}

# set_osd_full full|none: returns when the monitor has marked the pool.
set_osd_full() {
    c ceph tell osd.0 injectfull "$1" -- -1 || return
    until [[ $(c ceph osd pool ls detail | grep -q ',full' && echo full ||
        echo none) == "$1" ]]; do sleep 2; done
}

# rbd_unlock IMAGE COOKIE [OPTION...]: removes the image's lock if its cookie begins with COOKIE.
rbd_unlock() {
    local lock
    lock=$(c rbd lock ls "$1" | sed -n "s/^\(client[^ ]*\) *\($2[ 0-9]*[0-9]\|$2\) .*/\1:\2/p")
    [[ -z $lock ]] || c rbd lock rm "${@:3}" "$1" "${lock#*:}" "${lock%%:*}"
}

# --- What the test itself does through tests/qemu/lib. ---

# begin: continues in an empty directory. The shell's exit stops all that the commands have started.
begin() {
    export QBR_CEPH=finding-$$ QBR_GLUSTER=finding-$$ QBR_CEPH_SUITE=$SUITE QBR_GLUSTER_SUITE=$SUITE
    cd "$(mktemp -d "$QBR_BUILD/finding-XXXX")" || exit
    # shellcheck disable=SC2064
    trap "cat '$PWD'/*.pid 2> /dev/null | xargs -r kill -KILL; ceph_server destroy; gluster_server destroy
        rm -r '$PWD'" EXIT
}

# boot c|ours VM [OPTION...]
boot() {
    mkfifo "$2.in" "$2.out"
    "$1" qemu-system-x86_64 -nodefaults -display none -m 32 -pidfile "$2.pid" -qmp "pipe:$2" \
        -boot strict=on,reboot-timeout=-1 -device e1000,romfile=,bootindex=0 "${@:3}" < /dev/null &
    qmp "$2" qmp_capabilities
}

# qmp VM COMMAND [ARGUMENTS]
qmp() {
    local line
    echo "{\"execute\": \"$2\"${3:+, \"arguments\": $3}}" > "$1.in"
    while read -r line; do
        [[ $line != '{"error"'* && $line != '{"return"'* ]] || break
    done < "$1.out"
    [[ $line == '{"return": '??'}'* ]] || echo "$2: $line"
}

# await VM QUERY STATUS: polls until the reply has a status that matches the regular expression.
await() { until qmp "$1" "$2" | grep -E "\"status\": \"($3)\""; do sleep 0.1; done; }

# guest VM REQUEST...: requests to the VM's disk, as commands of qemu-io.
guest() {
    local request
    for request in "${@:2}"; do
        qmp "$1" human-monitor-command \
            "{\"command-line\": \"qemu-io -d disk0/virtio-backend \\\"$request\\\"\"}"
    done
}
