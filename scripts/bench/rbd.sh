#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# The rbd part of make bench: rbd.sh FOLDER, called by bench.sh with BENCH_* in the environment.
#
# BENCH_SUITE is the Debian whose stock QEMU and Ceph are used: trixie (default), or bookworm. BENCH_FEATURES
# are the image's features, as `rbd create --image-feature` has them (default: layering). With
# BENCH_REALTIME=1 cluster and clients keep everything else off the processors while they have work, which
# makes figures of a busy machine comparable. BENCH_CEPH is what scripts/servers/ceph.sh start gets: "--osds 1
# --store memstore" (default), or "--osds 3 --store bluestore" for three copies on disk. BENCH_ONLY also has
# groups:
#   rtt      the matrix, and reads from a parent, with a round trip of 1 ms
#   boot     the first boot of a guest on fresh clones, with and without the parent cache: benches/boot.py
#   own      sequential and random reads and a boot on a disk's own data, with a round trip of 1 ms, beside a
#            tuned librbd: benches/own.py
#   clone    reads from the parent, and first writes to objects of 4 MiB, which copy them
#   copied   cached writes to a clone that has all its objects
#   large    random requests to images of 20 GiB with the default features, whatever BENCH_FEATURES says
#   luks     an encrypted image (luks2, aes-256); a full run leaves it out, as each client derives the key for
#            seconds
#   nbd      writes of 4 KiB through an NBD server: each one flushed, or buffered
#   disk     qemu-img convert of a file system of 2 GiB to a new image
#   job      imports, exports, backups and mirrors: benches/jobs.py
#   guest    a virtual machine makes a file system and unpacks files; a full run leaves it out
#   thin     qemu-img map and convert of thin images of 200 GiB, and of 50 TiB; a full run leaves out the
#            latter
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

out=$1
suite=${BENCH_SUITE:-trixie}
in_tree() { "$QBR_TOP/scripts/servers/in-root" "$suite" "$@"; }

"$QBR_TOP/scripts/servers/root.sh" create "$suite"
modules=${BENCH_MODULES:-}
[[ -n $modules ]] ||
    modules=$(in_tree QBR_BUILD="$QBR_BUILD/in-$suite" QBR_SRC="$QBR_BUILD/src" "$QBR_TOP/scripts/modules.sh")
# A copy, so that a build meanwhile does not change what is measured.
mkdir -p "$out/modules"
cp "$modules/block-rbd.so" "$out/modules/"

export QBR_CEPH=bench QBR_CEPH_SUITE=$suite
ceph() { "$QBR_TOP/scripts/servers/ceph.sh" "$@"; }
files=$out/files
clean_up() {
    ceph destroy
    rm -rf "$files"
}
clean_up
at_exit clean_up
mkdir "$files"
guest=
[[ ${BENCH_ONLY:-} != guest* ]] || guest=$("$QBR_TOP/scripts/test/guest.sh" "$suite")
read -ra cluster <<< "${BENCH_CEPH:---osds 1 --store memstore}"
# Cluster and clients go first, all of them alike: what else runs on this machine disturbs them less.
first=(nice -n -15)
"${first[@]}" "$QBR_TOP/scripts/servers/ceph.sh" start "${cluster[@]}"
mapfile -t pids < <(ceph pids)
for pid in "${pids[@]}"; do
    # Where the kernel shares processors among sessions, it looks at their own niceness.
    echo -15 2> /dev/null > "/proc/$pid/autogroup" || true
done
if [[ -n ${BENCH_REALTIME:-} ]]; then
    first=(chrt -f 1)
    for pid in "${pids[@]}"; do chrt -a -f -p 1 "$pid"; done
fi
ceph pool vms
eval "$(ceph env)"

# shellcheck disable=SC2016
in_tree sh -c 'gcc -O2 -Wall -Wextra -Werror -o "$1" "$2" -lrados' - \
    "$out/bare-rados" "$QBR_TOP/benches/bare-rados.c" || die "the bare loop could not be built"

in_tree gcc -O2 -shared -fPIC -pthread -o "$out/latency.so" "$QBR_TOP/tests/backends/latency/latency.c" ||
    die "the library that delays messages could not be built"

# measure SCRIPT ARGUMENT...
# The measurement has a session of its own, which Ctrl-C doesn't reach.
session=''
# shellcheck disable=SC2016
at_exit '[[ -z $session ]] || kill -KILL -- "$session" "-$session" 2> /dev/null'
measure() {
    "$QBR_TOP/scripts/servers/in-root" "$suite" \
        PYTHONDONTWRITEBYTECODE=1 QBR_BENCH_CONF="$CEPH_CONF" QBR_BENCH_POOL=vms \
        QBR_BENCH_CLUSTER="${cluster[*]}" QBR_BENCH_FILES="$files" QBR_BENCH_GUEST="$guest" \
        QBR_BENCH_PATIENCE=60 QBR_BENCH_FEATURES="${BENCH_FEATURES:-layering}" QBR_BENCH_FIRST="${first[*]}" \
        QBR_BENCH_BARE="$out/bare-rados" QBR_BENCH_MODULES="$out/modules" \
        QBR_BENCH_LATENCY="$out/latency.so" \
        QBR_BENCH_LIBRARY="$(in_tree ceph --version | cut -d' ' -f1-3)" \
        QBR_BENCH_REVISION="$(git -C "$QBR_TOP" describe --always --dirty 2> /dev/null || true)" \
        setsid --wait sh -c 'echo -15 2> /dev/null > /proc/self/autogroup; exec "$@"' - \
        python3 "$QBR_TOP/benches/$1" "${@:2}" --out "$out" --rounds "${BENCH_ROUNDS:-5}" --only \
        "${BENCH_ONLY:-}" &
    session=$!
    wait "$session"
    session=''
}

step "measuring rbd: ${BENCH_ROUNDS:-5} rounds (a full one takes about five minutes)"
measure run.py rbd --seconds "${BENCH_SECONDS:-0.5}"
measure own.py
measure boot.py

# With a cluster of its own.
clean_up
need_packages python3 e2fsprogs iproute2 libnbd-bin
python3 -B "$QBR_TOP/benches/jobs.py" rbd --out "$out" --modules "$modules" --suite "$suite" \
    --only "${BENCH_ONLY:-}" ${BENCH_SEED:+--seed "$BENCH_SEED"}
