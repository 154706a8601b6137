#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# The oracle: random operations on rbd images through our driver and through librbd, on a private Ceph; all
# must be equal.
#
#   scripts/test/oracle.sh [--short] [--ops N] [--seed S] [--combo WORD] [--kind turns|twins] [--features
#   NAMES] [--self-check] ...
#
# --short: about a minute, all combinations, for make check-all. Default: 3,850 operations in each trial.
# --self-check:
# the C driver against itself, with some of its requests spoiled too, which has to be found. --erasure: images
# with their data in an erasure-coded pool, on three OSDs with BlueStore. --optimized: the same with the
# optimizations of Ceph 20, where librbd only reads. An OSD that exits ends the run.
# --features default: images as rbd
# create makes them, with the exclusive lock and the object map; clients are killed, too, and the rbd tool
# changes the images meanwhile, also through our driver as the owner of the lock (--maintenance says how
# often). --clones: images with up to 17 parents, of both clone formats, which our driver reads through a
# parent cache that fails now and then. --encrypted: images with LUKS1 or LUKS2, of format 2, neither striped
# nor clones: Debian 12's librbd, which the C driver uses, can't read all that it writes to those. Without
# --features or --combo there are three runs: with the feature layering alone, with all of those, and with
# clones (not if they are encrypted). The latter two are of format 2 only, in parts that each have a cluster
# of their own. --journal: images with the default features and a journal of small objects. --migration:
# images that are migrated to other layouts again and again, by turns. The runs without --features or --combo
# end with some trials of each of these two. What else there is: tests/oracle/oracle.py --help. Prints
# `ok - oracle ...` or `not ok - oracle ...` for each combination of format, object size, striping, data pool
# and namespace.
#
# Variables: QBR_CEPH_SUITE (bookworm: Ceph 16, trixie: 18, trixie-forky: 20), QBR_ORACLE_CEPH (an instance of
# scripts/servers/ceph.sh that runs already and goes on running), QBR_ORACLE_OURS (folder of our block-rbd.so;
# default build/qemu-10.0).
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

SABOTAGE=(read:100 write:20 zeroes:12 discard:10 truncate:3 create:2 delete:2 goto:1 blind:40)

need_root "$@"
out=$QBR_BUILD/oracle
qemu=$QBR_BUILD/qemu-10.0
options=() self_check='' erasure='' default_ops=3850
for word; do
    case $word in
    --short) default_ops=200 options+=(--quick) ;;
    --erasure | --optimized) erasure=$word options+=("$word") ;;
    --self-check) self_check=1 options+=(--self-check) ;;
    *) options+=("$word") ;;
    esac
done
[[ $erasure != --optimized ]] || export QBR_CEPH_SUITE=trixie-forky
# The workers have this host's librados.
[[ ${QBR_CEPH_SUITE:-} != trixie-forky ]] || export QBR_CEPH_OLD_KEYS=1
need_packages gcc libc6-dev ninja-build python3 python3-rados librbd-dev librados-dev
take_lock oracle

[[ -f $qemu/compile_commands.json ]] || QEMU=10.0 BUILTIN='' STOCK='' "$QBR_TOP/scripts/qemu.sh" > /dev/null
c_drivers=$("$QBR_TOP/scripts/build/c-modules.sh" 10.0)
# Copies, so that a build meanwhile changes nothing.
rm -rf "$out/drivers" "$out/log"
mkdir -p "$out/drivers"/{ours,c} "$out/log"
cp "$c_drivers/block-rbd.so" "$out/drivers/c/"
ours=${QBR_ORACLE_OURS:-$qemu}
if [[ -z $self_check ]]; then
    [[ -f $ours/block-rbd.so ]] || die "$ours has no block-rbd.so; QEMU=10.0 scripts/qemu.sh makes it"
    cp "$ours/block-rbd.so" "$out/drivers/ours/"
fi
run_logged oracle python3 "$QBR_TOP/scripts/build/link-block.py" "$qemu" "$QBR_TOP/tests/oracle/worker.c" \
    "$out/worker" ||
    die "the worker could not be built"

ceph() { QBR_CEPH=${QBR_ORACLE_CEPH:-oracle} "$QBR_TOP/scripts/servers/ceph.sh" "$@"; }

# A cluster without images, which go with it.
new_cluster() {
    if [[ -z ${QBR_ORACLE_CEPH:-} ]]; then
        ceph destroy > /dev/null 2>&1 || true
        run_logged oracle ceph start ${erasure:+--osds 3 --store bluestore} || die "Ceph could not be started"
    fi
    run_logged oracle ceph pool oracle && run_logged oracle ceph pool oracle-data ${erasure:+"$erasure"} ||
        die "the pools could not be made"
    # By default an OSD pauses for 5 s between the objects of removed snapshots, and those then fill a cluster
    # in memory.
    run_logged oracle ceph cli config set osd osd_snap_trim_sleep_hdd 0 ||
        die "the OSDs could not be configured"
    run_logged oracle ceph namespace oracle space || die "the namespace could not be made"
    # Debian's librbd has no plugin for the parent cache, so only our driver follows this.
    run_logged oracle ceph start-cache &&
        run_logged oracle ceph cli config set client rbd_parent_cache_enabled true ||
        die "the parent cache could not be started"
    eval "$(ceph env)"
    export QBR_ORACLE_CONF=$CEPH_CONF
}

# Every few seconds, until the file $out/upset is gone, the parent cache loses files, hangs, or is killed and
# started again.
upset_cache() {
    local files=${CEPH_CONF%/*}/cache
    while sleep 4 && [[ -e $out/upset ]]; do
        case $((RANDOM % 4)) in
        0) find "$files" -type f -name '*[0-7]' -delete ;;
        1) find "$files" -type f -name '*[48c]' -exec truncate -s '<1000' {} + ;;
        2) ceph stop-cache && sleep 1 && ceph cont-cache ;;
        3) ceph kill-cache && sleep 1 && ceph start-cache ;;
        esac || true
    done > /dev/null 2>&1
}

[[ -n ${QBR_ORACLE_CEPH:-} ]] || at_exit 'ceph destroy > /dev/null 2>&1'
new_cluster
export QBR_CEPH=${QBR_ORACLE_CEPH:-oracle} QBR_ORACLE_PROGRAM=$out/worker QBR_ORACLE_OURS=$out/drivers/ours \
    QBR_ORACLE_C_DRIVER=$out/drivers/c QBR_ORACLE_POOL=oracle QBR_ORACLE_DATA_POOL=oracle-data \
    QBR_ORACLE_NAMESPACE=space QBR_ORACLE_SERVERS=$QBR_TOP/scripts/servers/ceph.sh QBR_ORACLE_OUT=$out/log
# The distribution's Python is the one that has rados.
oracle() {
    local status=0
    if [[ " $* " == *" --clones "* ]]; then
        touch "$out/upset"
        upset_cache &
    fi
    /usr/bin/python3 -B "$QBR_TOP/tests/oracle/oracle.py" "$@" || status=$?
    rm -f "$out/upset"
    wait
    return "$status"
}

status=0
case " ${options[*]} " in
*" --combo "* | *" --self-check "* | *" --list "* | *" --known "*) oracle --ops "$default_ops" \
    "${options[@]}" || status=$? ;;
*)
    # What a cluster in memory has held it keeps, and a long run of all would need more of it than most
    # machines have.
    parts=(format2-64K format2-4M format2-32M)
    runs=("${parts[@]/%/ --features default}" "${parts[@]/%/ --features default --clones}")
    case " ${options[*]} " in
    *" --encrypted "*)
        runs=("${parts[@]}")
        [[ " ${options[*]} " == *" --features "* ]] || runs+=("${parts[@]/%/ --features default}")
        ;;
    *" --journal "* | *" --migration "*) runs=("${parts[@]}") ;;
    *" --features "*) runs=(format1 "${parts[@]}") ;;
    *" --erasure "* | *" --optimized "*)
        runs=("format2-64K --features default"{""," --clones"," --migration"})
        ;;
    *" --quick "*)
        runs=(format "format2 --features default" "format2-64K --features default --clones"
            "format2-64K-striped --combo format2-64K-plain --journal --kind turns"
            "format2-64K-striped --combo format2-64K-plain --features default --migration")
        ;;
    *) runs=(format1 "${parts[@]}" "${runs[@]}" "format2-64K --journal"
        "format2-64K --features default --migration") ;;
    esac
    for run in "${runs[@]}"; do
        [[ $run == "${runs[0]}" || " ${options[*]} " == *" --quick "* ]] || new_cluster
        # shellcheck disable=SC2086 # A part and its options.
        oracle --ops "$default_ops" --combo $run "${options[@]}" || status=$?
    done
    ;;
esac
if [[ -n $self_check ]] && ((status == 0)); then
    # A worker that spoils some requests of a kind: the oracle must see it.
    for sabotage in "${SABOTAGE[@]}"; do
        for kind in turns twins; do
            if oracle --ops 1500 --self-check --combo format2-64K-striped-datapool-namespace --kind "$kind" \
                --jobs 1 \
                --sabotage "$sabotage" > "$out/log/sabotage-$kind-$sabotage" 2>&1; then
                echo "not ok - oracle sees a spoiled ${sabotage%:*} ($kind)"
                status=1
            else
                echo "ok - oracle sees a spoiled ${sabotage%:*} ($kind):" \
                    "$(sed -n 's/^# seed [^:]*: //p' "$out/log/sabotage-$kind-$sabotage" | head -n 1)"
            fi
        done
    done
fi
exit "$status"
