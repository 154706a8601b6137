# shellcheck shell=bash
# SPDX-License-Identifier: GPL-2.0-or-later
# What ceph.sh and gluster.sh share: the name, folder, settings and ports of an instance. Sourced after
# lib.sh.
#
# The script defines stop and instance_pids, and calls select_instance first. The functions keep the instance
# in these variables:
#   server   "ceph" or "gluster"               name   the instance's name
#   dir      build/servers/SERVER/NAME         run    the folder of its Unix sockets
#   suite    the Debian tree that it runs in   port   the first of its PORT_BLOCK ports

# shellcheck disable=SC2034 # The scripts use it.
HOST=127.0.0.1
PORT_BLOCK=200

# select_instance SERVER FIRST-PORT LAST-PORT: the instance that QBR_CEPH or QBR_GLUSTER names. The range of
# ports is the server's own, and lies below the kernel's range for outgoing connections.
select_instance() {
    local variable=QBR_${1^^}
    server=$1 first_port=$2 last_port=$3 name=${!variable:-default}
    [[ $name =~ ^[A-Za-z0-9_-]+$ ]] || die "$variable must be a plain name, not '$name'"
    dir=$QBR_BUILD/servers/$server/$name
    run=$dir/run
    # The path of a Unix socket holds 107 bytes. /dev is the same inside and outside of a tree, and unlike in
    # /dev/shm, no other user can take the name first.
    ((${#run} <= 80)) || run=/dev/qbr-$server-$(cksum <<< "$dir" | cut -d' ' -f1)
}

# Print the commands that the script's first comment lists.
usage() {
    sed -n '5,/^#$/s/^# //p' "$0" >&2
    exit 2
}

# Read the settings of the instance; fails if it does not exist.
load() {
    [[ -f $dir/conf ]] || return 1
    # shellcheck source=/dev/null
    source "$dir/conf"
    [[ ! -f $dir/port ]] || port=$(< "$dir/port")
}

need_instance() { load || die "there is no ${server^} '$name' yet: scripts/servers/$server.sh start"; }

# need_daemon PIDFILE WHAT: the instance exists, and this daemon of it runs.
need_daemon() {
    need_instance
    daemon_pid "$1" > /dev/null || die "$2 of '$name' is not running: scripts/servers/$server.sh start"
}

# Choose suite and port for an instance that does not exist yet.
new_instance() {
    local variable=QBR_${server^^}_SUITE
    suite=${!variable:-$(host_suite)}
    need_tree_name "$suite"
    choose_ports
}

# Only root and the user who starts the instance with sudo can enter its directories.
close_instance() {
    install -d -m 700 "$dir" "$run"
    [[ -z ${SUDO_UID:-} ]] || chown "$SUDO_UID" "$dir" "$run"
}

# Daemons that an earlier run has left in its own network can't be reached.
stop_if_unreachable() {
    local pid
    for pid in $(instance_pids); do
        if [[ -e /proc/$pid/ns/net && ! /proc/$pid/ns/net -ef /proc/self/ns/net ]] && load; then stop; fi
    done
}

# write_settings [VARIABLE...]: save suite and these variables for load.
write_settings() {
    local word
    for word in suite "$@"; do
        printf '%s=%q\n' "$word" "${!word}"
    done > "$dir/conf.new"
    mv "$dir/conf.new" "$dir/conf"
}

is_listening() { [[ -n $(ss -Htln "sport = :$1") ]]; }

# The first port of a block in which nobody listens, and that no other instance has reserved: it may be about
# to start.
free_block() {
    local try first used
    used=$(
        ss -Htln | awk '{ sub(/.*:/, "", $4); print $4 }'
        # The host's own glusterd may start later.
        echo 24007
        cat "$QBR_BUILD/servers/$server"/*/port 2> /dev/null || true
    )
    for ((try = 0; try < 100; try++)); do
        first=$((first_port + RANDOM % ((last_port + 1 - first_port) / PORT_BLOCK) * PORT_BLOCK))
        if ! awk -v a="$first" -v b=$((first + PORT_BLOCK)) \
            '$1 >= a && $1 < b { found = 1 } END { exit !found }' <<< "$used"; then
            echo "$first"
            return
        fi
    done
    die "no block of $PORT_BLOCK free ports was found"
}

# Reserve another block of ports, and set port.
choose_ports() {
    (
        take_lock ports
        block=$(free_block)
        echo "$block" > "$dir/port"
    )
    port=$(< "$dir/port")
}

# kill_processes PID...: SIGKILL, and wait until they are gone.
kill_processes() {
    kill -KILL "$@" 2> /dev/null || true
    wait_gone 10 "$@" || die "these processes of '$name' do not end: $*"
}

# Stop the instance, and remove it with its data.
destroy() {
    ! load || stop
    rm -rf --one-file-system "$dir" "$run"
}
