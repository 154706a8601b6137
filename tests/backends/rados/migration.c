/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What the rbd command does to the headers in a live migration. Source: RBD format document, section 22.1. */

#include "internal.h"

void ceph_set_migration(const char *image, enum ceph_role role, enum ceph_stage stage)
{
    struct header *header;

    ceph_acquire();
    header = store_header(image);
    header->features |= CEPH_MIGRATING;
    header->migration.role = role;
    header->migration.stage = stage;
    ceph_release_lock();
}
