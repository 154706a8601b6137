#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Start the private servers for trying things out; standard output is fit for eval "$(make -s servers)".
#
# Each is an instance called "servers": Gluster with a volume "vol", Ceph with a pool "rbd" and a parent
# cache. What is running already is left running.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
need_root "$@"
need_mounts
need_packages iproute2

export QBR_GLUSTER=servers QBR_CEPH=servers
gluster() { "$QBR_TOP/scripts/servers/gluster.sh" "$@"; }
ceph() { "$QBR_TOP/scripts/servers/ceph.sh" "$@"; }
{
    gluster start
    gluster volume vol plain
    gluster volume-set vol storage.owner-uid "${SUDO_UID:-0}"
    ceph start
    ceph pool rbd
    ceph start-cache
    ceph cli config set client rbd_parent_cache_enabled true
} >&2
gluster env vol
ceph env
say "Only for a host without untrusted users: if glusterd crashes, any user can become root (SECURITY.md)."
step "Gluster is ready: $(gluster env vol | sed -n 's/.*GLUSTER_URL=//p')/IMAGE"
step "Ceph is ready: rbd:rbd/IMAGE, with CEPH_CONF as printed; stop both with: make servers-stop"
