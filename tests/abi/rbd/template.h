/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* A clone of a template whose first eight objects have the bytes of their positions. */
#ifndef QBR_TEST_RBD_TEMPLATE_H
#define QBR_TEST_RBD_TEMPLATE_H

#include "map.h"

#define TEMPLATE "template"

/* Makes both, and opens the clone. It owns the lock then, so only the template is read. */
static inline void template_open_clone(BlockDriverState *bs)
{
    ceph_image(TEMPLATE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects(TEMPLATE, 0, 8, 0);
    ceph_image(IMAGE, (OBJECTS + 1) * OBJECT, ORDER, MAPPED);
    ceph_set_parent(IMAGE, TEMPLATE, ceph_snapshot(TEMPLATE, "gold"), OBJECTS * OBJECT);
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(write_object(bs, OBJECTS), 0);
    ceph_log_clear();
}

/* How many reads of an object of the template the cluster has got since. */
static inline unsigned template_reads(unsigned object)
{
    char line[100];

    snprintf(line, sizeof(line), "read %s ", ceph_data(TEMPLATE, object));
    return ceph_log_count(line);
}

#endif
