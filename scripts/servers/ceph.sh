#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# A private Ceph cluster on the loopback address, run from a private Debian tree; this machine's own Ceph is
# never touched.
#
#   scripts/servers/ceph.sh start [--osds N] [--store memstore|bluestore] [--mgr]
#                                                 start it; a new one gets 1 OSD with memstore. --mgr adds a
#                                                 manager, which only quotas, `ceph df` and `ceph pg` need
#   scripts/servers/ceph.sh pool NAME [--erasure|--optimized] [--size N]
#                                                 make a pool for images; --erasure: for their data only, 2+1,
#                                                 bluestore on 3 OSDs; --optimized: the same with Ceph 20's
#                                                 allow_ec_optimizations
#   scripts/servers/ceph.sh namespace POOL NAME   make a namespace for images in a pool
#   scripts/servers/ceph.sh cli ARG...            run the ceph command line tool against it
#   scripts/servers/ceph.sh rbd ARG...            the same with rbd
#   scripts/servers/ceph.sh rados ARG...          the same with rados
#   scripts/servers/ceph.sh env                   print lines for eval: CEPH_CONF and RBD_FORCE_ALLOW_V1
#   scripts/servers/ceph.sh pids                  print every process of this instance
#   scripts/servers/ceph.sh osd-pid N             print the process of one OSD (from 0)
#   scripts/servers/ceph.sh exited-osds           print each OSD that has ended without kill-osd or stop, and
#                                                 the reason in its log
#   scripts/servers/ceph.sh kill-osd N            kill -9 of one OSD
#   scripts/servers/ceph.sh start-osd N           start it again, and wait until it is up (bluestore only:
#                                                 memstore forgets)
#   scripts/servers/ceph.sh stop-osds, cont-osds  let all OSDs hang (SIGSTOP), and go on (SIGCONT)
#   scripts/servers/ceph.sh stop-mon, cont-mon    the same with the monitor
#   scripts/servers/ceph.sh kill-mon, start-mon   kill -9 of the monitor; start it again, and wait until it
#                                                 answers
#   scripts/servers/ceph.sh start-cache           start the parent cache, empty; clients use it with
#                                                 rbd_parent_cache_enabled
#   scripts/servers/ceph.sh kill-cache            kill -9 of the parent cache; its files stay in the
#                                                 instance's folder cache/
#   scripts/servers/ceph.sh stop-cache, cont-cache  let it hang, and go on
#   scripts/servers/ceph.sh mirror POOL OTHER     have the running instance OTHER and this one mirror the
#                                                 images of POOL that are enabled for it, both ways; starts an
#                                                 rbd-mirror for each
#   scripts/servers/ceph.sh start-mirror          start this instance's rbd-mirror
#   scripts/servers/ceph.sh wait-clean            wait until every placement group is active and clean
#   scripts/servers/ceph.sh stop                  end all of it; pools and data stay for the next start
#   scripts/servers/ceph.sh destroy               the same, and remove pools and data
#
# Variables: QBR_CEPH (name of the instance, default "default"; any number can run side by side, each in
# build/servers/ceph/NAME), QBR_CEPH_SUITE (bookworm: Ceph 16, trixie: 18, trixie-forky: 20; default: this
# machine's release; read when an instance is first started), QBR_CEPH_OLD_KEYS=1 (for Ceph 20: keys and
# tickets that clients of Ceph 18 can read), QBR_CEPH_ADDRESS (another local address, for tests of IPv6).
#
# Users, all with their keys in the keyring that ceph.conf names: client.admin; client.vm, with what Ceph's
# documentation gives to a virtual machine (profile rbd); client.nobl, which may do everything but put other
# clients on the blocklist. The tools run in the tree: of this machine's files they see the checkout and the
# build folder. Pools keep as many copies as there are OSDs, at most three, and go on while one of three is
# gone; so do those with --erasure.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
# shellcheck source=scripts/servers/instance.sh
source "$(dirname "${BASH_SOURCE[0]}")/instance.sh"

# The monitor has the first two ports of the instance's block, the other daemons find theirs in the rest.
select_instance ceph 10000 19999
conf=$dir/ceph.conf HOST=${QBR_CEPH_ADDRESS:-$HOST} ipv4=true ipv6=false
[[ $HOST != *:* ]] || HOST=[$HOST] ipv4=false ipv6=true
MEMSTORE_BYTES=$((16 << 30))
# Options of ceph-authtool and monmaptool.
key_type=${QBR_CEPH_OLD_KEYS:+--key-type aes}
ciphers=${QBR_CEPH_OLD_KEYS:+--auth-service-cipher aes --auth-allowed-ciphers aes --auth-preferred-cipher aes}

need_running() { need_daemon "$dir/pid/mon.a" "the monitor"; }

tree() { "$QBR_TOP/scripts/servers/in-root" "$suite" "CEPH_CONF=$conf" RBD_FORCE_ALLOW_V1=1 "$@"; }

osd_pid() {
    [[ $1 =~ ^[0-9]$ && $1 -lt $osds ]] || die "there is no OSD '$1': they are 0 to $((osds - 1))"
    daemon_pid "$dir/pid/osd.$1"
}

# Every process of this instance.
instance_pids() {
    local file
    for file in "$dir"/pid/*; do
        [[ $file == *.tmp ]] || daemon_pid "$file" || true
    done
}

# --- set-up -------------------------------------------------------------------------------------------------

mon_addresses() { echo "[v2:$HOST:$port/0,v1:$HOST:$((port + 1))/0]"; }

write_conf() {
    local size=$osds min_size=1 grace=20
    # On an overloaded machine an OSD hears nothing of itself for a while, and then may serve no reads any
    # more: with others beside it, one of them takes over; alone, it never does again.
    ((osds > 1)) || grace=3600
    ((size <= 3)) || size=3
    ((size < 3)) || min_size=2
    mkdir -p "$dir/pid" "$dir/log" "$dir/crash" "$run"
    cat > "$conf.new" << END
[global]
fsid = $fsid
mon host = $(mon_addresses)
auth cluster required = cephx
auth service required = cephx
auth client required = cephx
osd pool default size = $size
osd pool default min size = $min_size
osd pool default pg num = 8
osd pool default pgp num = 8
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
osd heartbeat grace = $grace
# An OSD would exit after it was frozen five times.
osd max markdown count = 1000000
ms bind ipv4 = $ipv4
ms bind ipv6 = $ipv6
ms bind port min = $((port + 2))
ms bind port max = $((port + PORT_BLOCK - 1))
log to stderr = false
err to stderr = false
log to syslog = false
log max recent = 10
crash dir = $dir/crash
debug none = 0/0
debug asok = 0/0
debug auth = 0/0
debug finisher = 0/0
debug monc = 0/0
debug mgrc = 0/0
debug ms = 0/0
debug objectcacher = 0/0
debug objecter = 0/0
debug rados = 0/0
debug rbd = 0/0
debug timer = 0/0
debug tp = 0/0

[client]
keyring = $dir/keyring
admin socket =
log file = $dir/log/clients.log
immutable object cache sock = $run/cache.sock
immutable object cache path = $dir/cache
rbd mirror journal poll age = 0.1
rbd mirror journal commit age = 0.5
rbd mirror image state check interval = 1
rbd mirror pool replayers refresh interval = 1
rbd mirror image policy update throttle interval = 0.1

[mon]
mon data = $dir/mon
keyring = $dir/mon/keyring
public addr = $HOST
admin socket = $run/\$name.asok
log file = $dir/log/\$name.log
mon cluster log file = $dir/log/cluster.log
mon cluster log to stderr = false
mon allow pool delete = true
mon allow pool size one = true
auth allow insecure global id reclaim = false
${QBR_CEPH_OLD_KEYS:+mon auth allow insecure key = true}
mon max pg per osd = 2000
mon warn on pool no redundancy = false
mon warn on pool no app = false
mon warn on insecure global id reclaim = false
mon warn on osd down out interval zero = false
mon pg warn min per osd = 0
mon data avail warn = 2
mon data avail crit = 1
mon osd down out interval = 0
mon osd min down reporters = 1
mon osd reporter subtree level = osd
mon osd adjust heartbeat grace = false
paxos propose interval = 0.05
ms async op threads = 1
mon enable op tracker = false
debug mon = 0/0
debug rocksdb = 0/0
debug paxos = 0/0

[mgr]
mgr data = $dir/mgr
keyring = $dir/mgr/keyring
public addr = $HOST
admin socket = $run/\$name.asok
log file = $dir/log/\$name.log
mgr stats period = 1
mgr tick period = 1
debug mgr = 0/0

[osd]
osd data = $dir/osd.\$id
keyring = $dir/osd.\$id/keyring
public addr = $HOST
cluster addr = $HOST
admin socket = $run/\$name.asok
log file = $dir/log/\$name.log
osd objectstore = $store
osd op queue = wpq
ms async op threads = 1
osd enable op tracker = false
# A memstore is written down when it is unmounted, which a fast shutdown leaves out.
osd fast shutdown = $([[ $store == memstore ]] && echo false || echo true)
osd fast shutdown notify mon = true
osd scrub min interval = 31536000
osd scrub max interval = 31536000
osd deep scrub interval = 31536000
osd recovery sleep = 0
osd recovery delay start = 0
osd memory target = 939524096
memstore device bytes = $MEMSTORE_BYTES
# Ceph 16's count of a memstore's bytes can drop below zero, and the OSD is then full for good (Ceph's bug
# 51092). With this option the OSD adds up the sizes of its placement groups instead.
fake statfs for testing = $([[ $store == memstore ]] && echo "$MEMSTORE_BYTES" || echo 0)
bluestore block create = true
bluestore block size = 8589934592
bluestore cache autotune = false
bluestore cache size = 100000000
debug bdev = 0/0
debug bluefs = 0/0
debug bluestore = 0/0
debug filer = 0/0
debug heartbeatmap = 0/0
debug memdb = 0/0
debug memstore = 0/0
debug objclass = 0/0
debug osd = 0/0
debug rocksdb = 0/0
END
    mv "$conf.new" "$conf"
    : >> "$dir/log/clients.log"
}

# Make keys, the monitor's store and the OSDs' ones. Nothing runs yet.
make_stores() {
    local i
    rm -rf "$dir/mon" "$dir/mgr" "$dir"/osd.*
    mkdir -p "$dir/mon" "$dir/mgr"
    for ((i = 0; i < osds; i++)); do
        mkdir "$dir/osd.$i"
        cat /proc/sys/kernel/random/uuid > "$dir/osd.$i/uuid"
    done
    # shellcheck disable=SC2016
    run_logged "ceph-$name" tree bash -c '
        set -e
        dir=$1 fsid=$2 osds=$3 addresses=$4 key_type=$5 ciphers=$6
        key() {
            ceph-authtool --create-keyring "$1" $key_type --gen-key -n "${@:2}"
            chmod 600 "$1"
        }
        cd "$dir"
        key keys.mon mon. --cap mon "allow *"
        key mgr/keyring mgr.a --cap mon "allow profile mgr" --cap osd "allow *"
        key keyring.admin client.admin --cap mon "allow *" --cap osd "allow *" \
            --cap mgr "allow *" --cap mds "allow *"
        key keyring.vm client.vm --cap mon "profile rbd" --cap osd "profile rbd" --cap mgr "profile rbd"
        key keyring.nobl client.nobl --cap mon "allow r" --cap osd "allow *"
        for ((i = 0; i < osds; i++)); do
            key "osd.$i/keyring" "osd.$i" --cap mon "allow profile osd" --cap mgr "allow profile osd" \
                --cap osd "allow *"
        done
        ( umask 077
          cat keyring.* > keyring
          cat keys.mon mgr/keyring keyring osd.*/keyring > keys.initial )
        rm keyring.* keys.mon
        monmaptool --create --clobber $ciphers --fsid "$fsid" --addv a "$addresses" monmap
        ceph-mon -i a --mkfs --monmap monmap --keyring keys.initial &
        pids=($!)
        for ((i = 0; i < osds; i++)); do
            ceph-osd -i "$i" --no-mon-config --mkfs --monmap monmap --osd-uuid "$(< "osd.$i/uuid")" &
            pids+=($!)
        done
        status=0
        for pid in "${pids[@]}"; do wait "$pid" || status=$?; done
        rm keys.initial
        exit "$status"' bash "$dir" "$fsid" "$osds" "$(mon_addresses)" "$key_type" "$ciphers" || {
        ! grep -q 'unexpected error from io_getevents' "$QBR_LOG/ceph-$name.log" ||
            cannot "BlueStore needs the system call io_pgetevents, which Podman's seccomp profile forbids"
        die "the cluster could not be made; see $dir/log"
    }
    # Whoever asked for it with sudo may use it.
    chown "${SUDO_UID:-0}:${SUDO_GID:-0}" "$dir/keyring" "$dir/log/clients.log"
    rm -f "$dir/known"
}

# Another program took our port while we were down: the next block, also in the monitor's map.
move_ports() {
    choose_ports
    write_conf
    # shellcheck disable=SC2016
    run_logged "ceph-$name" tree bash -c '
        monmaptool --create --clobber $4 --fsid "$2" --addv a "$3" "$1/monmap" &&
            ceph-mon -i a --inject-monmap "$1/monmap"' \
        bash "$dir" "$fsid" "$(mon_addresses)" "$ciphers" || die "the monitor's map could not be changed"
}

# --- asking the cluster -------------------------------------------------------------------------------------

# One Python process does what would be many starts of the ceph tool.
admin() {
    tree python3 - "$@" << 'END'
import errno, json, os, sys, time
import rados, rbd

def fail(text):
    sys.exit("error: " + text)

class Refused(Exception):
    pass

cluster = rados.Rados(conffile=os.environ["CEPH_CONF"], rados_id="admin",
                      conf={"mon_client_hunt_interval": "0.1", "client_mount_timeout": "60",
                          "rados_mon_op_timeout": "60"})

def mon(prefix, data=b"", **args):
    code, out, text = cluster.mon_command(json.dumps({"prefix": prefix, "format": "json", **args}), data)
    if code:
        raise Refused(f"ceph {prefix}: {text or os.strerror(-code)}")
    return json.loads(out) if out.strip() else None

def until(what, check, seconds=120):
    end = time.monotonic() + seconds
    while True:
        missing = check()
        if not missing:
            return
        if time.monotonic() > end:
            fail(f"{what}: after {seconds} seconds still waiting for {missing}")
        time.sleep(0.05)

def osds():
    return {o["osd"]: o for o in mon("osd dump")["osds"]}

def new_osds(*uuids):
    for number, uuid in enumerate(uuids):
        mon("osd new", uuid=uuid, id=number)

def epochs():
    print(" ".join(str(o["up_from"]) for _, o in sorted(osds().items())))

def wait_up(*since):
    """Each argument is OSD:EPOCH, where EPOCH is when it last came up before it was started."""
    def missing():
        now = osds()
        return [w for w in since for n, e in [map(int, w.split(":"))]
            if not now[n]["up"] or now[n]["up_from"] == e]
    until("OSDs come up", missing)

def states():
    found = {}
    dump = mon("osd dump")
    # What a placement group says counts only once it knows of the last OSD that came or went.
    known = max(max(o["up_from"], o["down_at"]) for o in dump["osds"])
    for pool in dump["pools"]:
        for seed in range(pool["pg_num"]):
            pg = f"{pool['pool']}.{seed:x}"
            try:
                code, out, text = cluster.pg_command(pg,
                    json.dumps({"prefix": "query", "pgid": pg, "format": "json"}), b"",
                                                     timeout=5)
                answer = json.loads(out) if code == 0 else {"epoch": known,
                    "state": text or os.strerror(-code)}
                found[pg] = answer["state"] if answer["epoch"] >= known else "behind"
            except rados.Error as error:
                found[pg] = str(error)
    return found

def wait_clean():
    def missing():
        return {pg: s for pg, s in states().items() if not {"active", "clean"} <= set(s.split("+"))}
    until("placement groups become clean", missing)

def pool(name, kind, size):
    if name not in cluster.list_pools():
        if kind != "replicated":
            stores = {o.get("osd_objectstore") for o in mon("osd metadata")}
            if len(osds()) < 3 or stores != {"bluestore"}:
                fail("an erasure-coded pool for image data needs at least 3 OSDs with bluestore: "
                     "scripts/servers/ceph.sh start --osds 3 --store bluestore")
            mon("osd erasure-code-profile set", name="two-plus-one",
                profile=["k=2", "m=1", "crush-failure-domain=osd"])
            mon("osd pool create", pool=name, pg_num=8, pgp_num=8, pool_type="erasure",
                erasure_code_profile="two-plus-one")
        else:
            mon("osd pool create", pool=name, pg_num=8, pgp_num=8, pool_type="replicated")
    if kind != "replicated":
        mon("osd pool set", pool=name, var="allow_ec_overwrites", val="true")
        if kind == "optimized":
            mon("osd pool set", pool=name, var="allow_ec_optimizations", val="true")
        # Go on when one of three is gone.
        mon("osd pool set", pool=name, var="min_size", val="2")
        mon("osd pool application enable", pool=name, app="rbd")
        return
    if size:
        more = {"yes_i_really_mean_it": True} if size == "1" else {}
        mon("osd pool set", pool=name, var="size", val=size, **more)
        mon("osd pool set", pool=name, var="min_size", val=str(max(1, int(size) - 1)))
    with cluster.open_ioctx(name) as ioctx:
        rbd.RBD().pool_init(ioctx, True)

def namespace(pool_name, name):
    with cluster.open_ioctx(pool_name) as ioctx:
        if not rbd.RBD().namespace_exists(ioctx, name):
            rbd.RBD().namespace_create(ioctx, name)

def wait_mgr():
    until("the manager comes up", lambda: [] if mon("mgr dump")["available"] else ["it"])
    # Some of its modules do not work in Debian 13; none is needed.
    mon("health mute", code="MGR_MODULE_DEPENDENCY", sticky=True)

operations = {f.__name__: f for f in [new_osds, epochs, wait_up, wait_mgr, wait_clean, pool, namespace]}
operations["ping"] = lambda: None
try:
    cluster.connect()
    operations[sys.argv[1]](*sys.argv[2:])
except (Refused, rados.Error, rbd.Error) as error:
    fail(str(error))
finally:
    # Ending with librados's threads at work crashes once in a hundred times.
    cluster.shutdown()
END
}

# --- daemons ------------------------------------------------------------------------------------------------

# Start a daemon, named as Ceph does: mon.a, osd.0, mgr.a.
daemon() {
    local id=$1
    if daemon_pid "$dir/pid/$id" > /dev/null; then return; fi
    # Debian 13's OSD looks for its classes in a relative folder. Debian 12's daemons lack the allocator of
    # Ceph's other builds.
    start_daemon "$dir/pid/$id" "$dir/log/$id.start" "$QBR_TOP/scripts/servers/in-root" "$suite" env -C / \
        LD_PRELOAD=libtcmalloc.so.4 \
        "ceph-${id%.*}" -f -i "${id#*.}" -c "$conf" || die "$id of '$name' did not start"
}

# Wait until somebody listens at the monitor's port; a client's own tries are further apart.
start_mon() {
    local end=$((SECONDS + 60))
    daemon mon.a
    until is_listening "$port"; do
        daemon_pid "$dir/pid/mon.a" > /dev/null || {
            show_logs "$dir/log/mon.a.start" "$dir/log/mon.a.log"
            die "the monitor ended at once"
        }
        ((SECONDS < end)) || die "the monitor does not listen; see $dir/log/mon.a.log"
        sleep 0.05
    done
}

# Start ceph-immutable-object-cache, and wait until it listens.
start_cache() {
    local end=$((SECONDS + 60))
    if daemon_pid "$dir/pid/cache" > /dev/null; then return; fi
    rm -f "$run/cache.sock"
    start_daemon "$dir/pid/cache" "$dir/log/cache.start" "$QBR_TOP/scripts/servers/in-root" "$suite" \
        ceph-immutable-object-cache -f --id vm -c "$conf" || die "the parent cache of '$name' did not start"
    until [[ -S $run/cache.sock ]]; do
        daemon_pid "$dir/pid/cache" > /dev/null && ((SECONDS < end)) ||
            die "the parent cache does not listen; see $dir/log/cache.start"
        sleep 0.05
    done
}

# Start rbd-mirror, which fetches the images of the peers.
start_mirror() {
    if daemon_pid "$dir/pid/mirror" > /dev/null; then return; fi
    # It uses one file for both clusters, and finds that only by the environment.
    grep -v '^fsid' "$conf" > "$dir/mirror.conf"
    start_daemon "$dir/pid/mirror" "$dir/log/mirror.start" "$QBR_TOP/scripts/servers/in-root" "$suite" \
        CEPH_CONF="$dir/mirror.conf" \
        rbd-mirror -f --id admin --log-file "$dir/log/mirror.log" ||
        die "the rbd-mirror of '$name' did not start"
}

# Make this instance and the one named $2 peers for the pool $1. Holds no lock, which the other instance's
# daemon would inherit.
mirror() {
    local pool=$1 one self=${BASH_SOURCE[0]}
    for one in "$name" "$2"; do
        QBR_CEPH=$one "$self" pool "$pool"
        QBR_CEPH=$one "$self" rbd mirror pool enable "$pool" image
    done
    tree rbd mirror pool peer bootstrap create "$pool" |
        QBR_CEPH=$2 "$self" rbd mirror pool peer bootstrap import "$pool" -
    for one in "$name" "$2"; do QBR_CEPH=$one "$self" start-mirror; done
}

# Start these OSDs, and wait until they are up.
start_osds() {
    local i since=() before
    before=$(admin epochs)
    read -ra before <<< "$before"
    for i; do
        if ! osd_pid "$i" > /dev/null; then
            daemon "osd.$i"
            since+=("$i:${before[i]}")
        fi
    done
    ((${#since[@]})) || return 0
    admin wait_up "${since[@]}" || {
        show_logs "$dir"/log/osd.*.start "$dir"/log/osd.*.log
        die "OSDs of '$name' did not come up"
    }
}

start() {
    local i uuids=() all=() want_osds='' want_store='' want_mgr=''
    while (($#)); do
        case $1 in
        --osds) want_osds=${2:-} ;;
        --store) want_store=${2:-} ;;
        --mgr)
            want_mgr=1
            shift
            continue
            ;;
        *) usage ;;
        esac
        shift 2 || usage
    done
    [[ ${want_osds:-1} =~ ^[1-9]$ ]] || die "--osds wants a number from 1 to 9"
    case ${want_store:-memstore} in memstore | bluestore) ;; *) die "--store wants memstore or bluestore" ;;
        esac
    close_instance
    stop_if_unreachable
    if load; then
        [[ ${want_osds:-$osds} == "$osds" && ${want_store:-$store} == "$store" ]] ||
            die "the Ceph '$name' has $osds OSDs with $store; for another kind, destroy it or choose" \
                "another name (QBR_CEPH)"
        [[ -z $want_mgr ]] || mgr=1
    else
        new_instance
        osds=${want_osds:-1} store=${want_store:-memstore} mgr=$want_mgr \
            fsid=$(< /proc/sys/kernel/random/uuid)
    fi
    write_settings store osds fsid mgr
    for ((i = 0; i < osds; i++)); do all+=("$i"); done
    if ! daemon_pid "$dir/pid/mon.a" > /dev/null; then
        "$QBR_TOP/scripts/servers/root.sh" need "$suite"
        step "starting a private Ceph ($suite, $osds $store)"
        if { is_listening "$port" || is_listening $((port + 1)); } && [[ -z $(instance_pids) ]]; then
            if [[ -f $dir/complete ]]; then move_ports; else choose_ports; fi
        fi
        write_conf
        if [[ $store == memstore && -f $dir/running && -z $(instance_pids) ]]; then
            say "what was in it is lost, as its memory was never written down"
            rm -f "$dir/complete"
        fi
        if [[ ! -f $dir/complete ]]; then
            make_stores
            touch "$dir/complete"
        fi
        touch "$dir/running"
        start_mon
    fi
    if [[ ! -f $dir/known ]]; then
        for i in "${all[@]}"; do uuids+=("$(< "$dir/osd.$i/uuid")"); done
        admin new_osds "${uuids[@]}"
        touch "$dir/known"
    fi
    [[ -z $mgr ]] || daemon mgr.a
    start_osds "${all[@]}"
    [[ -z $mgr ]] || admin wait_mgr || die "the manager of '$name' did not come up; see $dir/log/mgr.a.log"
}

stop() {
    local pids file ok=1
    mapfile -t pids < <(instance_pids)
    ((${#pids[@]} == 0)) || kill -CONT "${pids[@]}" 2> /dev/null || true
    # These have nothing to save.
    ! daemon_pid "$dir/pid/cache" > /dev/null || kill_daemon cache
    ! daemon_pid "$dir/pid/mirror" > /dev/null || kill_daemon mirror
    pids=()
    for file in "$dir"/pid/osd.*; do
        if [[ $file != *.tmp ]] && pid=$(daemon_pid "$file"); then pids+=("$pid"); fi
    done
    # The OSDs first: they say goodbye to the monitor.
    if ((${#pids[@]})); then
        ((${#pids[@]} == osds)) || ok=
        kill -TERM "${pids[@]}" 2> /dev/null || true
        if ! wait_gone 60 "${pids[@]}"; then
            ok=
            kill_processes "${pids[@]}"
        fi
    else
        ok=
    fi
    rm -f "$dir"/pid/osd.*
    stop_daemon "$dir/pid/mgr.a"
    stop_daemon "$dir/pid/mon.a"
    [[ -z $ok ]] || rm -f "$dir/running"
}

# Send SIGSTOP and wait until it has had its effect, or SIGCONT.
signal() {
    local what=$1 pid stat
    shift
    kill "-$what" "$@"
    [[ $what == STOP ]] || return 0
    for pid; do
        until { read -r stat < "/proc/$pid/stat"; } 2> /dev/null && [[ ${stat##*) } == T* ]]; do
            pid_alive "$pid" || die "process $pid has ended"
        done
    done
}

kill_daemon() {
    local pid
    pid=$(daemon_pid "$dir/pid/$1") || die "$1 of '$name' is not running"
    # Under this name it doesn't count as exited.
    mv "$dir/pid/$1" "$dir/pid/$1.killed"
    kill_processes "$pid"
    rm -f "$dir/pid/$1.killed"
}

exited_osds() {
    local file
    for file in "$dir"/pid/osd.?; do
        if ! daemon_pid "$file" > /dev/null && [[ -e $file ]]; then
            echo "${file##*/} has exited: $(grep -shE -m 1 'FAILED|ceph_abort|Caught signal' \
                "$dir/log/${file##*/}".{start,log} | head -n 1)"
        fi
    done
}

# --- commands -----------------------------------------------------------------------------------------------

(($# >= 1)) || usage
command=$1
case $command in
env) ;;
start | pool | namespace | cli | rbd | rados | pids | osd-pid | kill-osd | start-osd | stop-osds | cont-osds \
    | *-mon | *-cache | exited-osds | \
    mirror | start-mirror | wait-clean | stop | destroy) need_root "$@" ;;
*) usage ;;
esac
shift
case $command in
# These change the instance, one at a time.
start | pool | kill-osd | start-osd | *-mon | *-cache | start-mirror | stop | destroy) take_lock \
    "ceph-$name" ;;
esac
case $command in
start)
    start "$@"
    ;;
pool)
    (($# >= 1)) || usage
    pool=$1 kind=replicated size=''
    [[ $pool =~ ^[A-Za-z0-9_.-]+$ && $pool != -* ]] || die "not a plain pool name: $pool"
    shift
    while (($#)); do
        case $1 in
        --erasure | --optimized) kind=${1#--} ;;
        --size)
            [[ ${2:-} =~ ^[1-9]$ ]] || usage
            size=$2
            shift
            ;;
        *) usage ;;
        esac
        shift
    done
    need_running
    admin pool "$pool" "$kind" "$size"
    ;;
namespace)
    (($# == 2)) || usage
    need_running
    admin namespace "$@"
    ;;
cli | rbd | rados)
    need_running
    [[ $command != cli ]] || command=ceph
    tree "$command" "$@"
    ;;
env)
    need_instance
    printf 'export CEPH_CONF=%q\n' "$conf"
    echo 'export RBD_FORCE_ALLOW_V1=1'
    ;;
pids)
    instance_pids
    ;;
exited-osds)
    exited_osds
    ;;
osd-pid)
    (($# == 1)) || usage
    need_instance
    osd_pid "$1" || die "OSD $1 is not running"
    ;;
kill-osd)
    (($# == 1)) || usage
    need_instance
    osd_pid "$1" > /dev/null || die "OSD $1 is not running"
    kill_daemon "osd.$1"
    ;;
start-osd)
    (($# == 1)) || usage
    need_running
    [[ $store == bluestore ]] || osd_pid "$1" > /dev/null ||
        die "OSD $1 has a memstore: what was in it is gone, and it cannot come back"
    start_osds "$1"
    ;;
stop-osds | cont-osds)
    need_instance
    pids=()
    for ((i = 0; i < osds; i++)); do
        if pid=$(osd_pid "$i"); then pids+=("$pid"); fi
    done
    ((${#pids[@]})) || die "no OSD of '$name' is running"
    signal "$([[ $command == stop-osds ]] && echo STOP || echo CONT)" "${pids[@]}"
    ;;
stop-mon | cont-mon | stop-cache | cont-cache)
    need_instance
    id=$([[ $command == *-mon ]] && echo mon.a || echo cache)
    pid=$(daemon_pid "$dir/pid/$id") || die "$id of '$name' is not running"
    signal "$([[ $command == stop-* ]] && echo STOP || echo CONT)" "$pid"
    ;;
start-cache)
    need_running
    start_cache
    ;;
mirror)
    (($# == 2)) && [[ $2 != "$name" ]] || usage
    need_running
    mirror "$@"
    ;;
start-mirror)
    need_running
    start_mirror
    ;;
kill-cache)
    need_instance
    kill_daemon cache
    ;;
kill-mon)
    need_instance
    kill_daemon mon.a
    ;;
start-mon)
    need_instance
    start_mon
    admin ping
    ;;
wait-clean)
    need_running
    admin wait_clean
    ;;
stop)
    ! load || stop
    ;;
destroy)
    # An OSD that stops in order would first write its whole memstore to disk.
    mapfile -t pids < <(instance_pids)
    ((${#pids[@]} == 0)) || kill_processes "${pids[@]}"
    destroy
    ;;
esac
