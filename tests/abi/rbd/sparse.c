/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Which reads leave the holes of an object on the OSD. */

#include "rbd.h"

TEST(rbd_reads_are_sparse_from_the_threshold_on)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    fill_image();
    check_image(&bs, 0, OBJECT - 1, 0);
    CHECK_INT(ceph_sparse_reads(), 0);
    check_image(&bs, 0, 3 * OBJECT + 5, 0);
    CHECK_INT(ceph_sparse_reads(), 3);
    rbd_close(&bs);
}

TEST(rbd_reads_of_full_objects_are_seldom_sparse_until_one_finds_a_hole)
{
    static const char zeroes[OBJECT];
    BlockDriverState bs = { 0 };
    unsigned i, before;

    rbd_node(&bs);
    fill_image();
    ceph_put(ceph_data(IMAGE, 1), zeroes, OBJECT);
    for (i = 0; i < 32; i++) {
        check_image(&bs, 0, OBJECT, 0);
    }
    before = ceph_sparse_reads();
    for (i = 0; i < 20; i++) {
        check_image(&bs, 0, OBJECT, 0);
    }
    CHECK_INT(ceph_sparse_reads() - before, 4);
    for (i = 0; i < 5; i++) {
        check_hole(&bs, OBJECT, OBJECT);
    }
    before = ceph_sparse_reads();
    for (i = 0; i < 20; i++) {
        check_image(&bs, 0, OBJECT, 0);
    }
    CHECK_INT(ceph_sparse_reads() - before, 20);
    rbd_close(&bs);
}

TEST(rbd_threshold_of_sparse_reads_is_a_setting)
{
    BlockDriverState bs = { 0 };

    ceph_pool_setting("rbd_sparse_read_threshold_bytes", "4K");
    rbd_node(&bs);
    fill_image();
    check_image(&bs, 100, 4096, 100);
    CHECK_INT(ceph_sparse_reads(), 1);
    rbd_close(&bs);
}

TEST(rbd_hole_at_the_end_of_a_sparse_read_hides_the_parent)
{
    static const char zeroes[OBJECT];
    BlockDriverState bs = { 0 };

    ceph_image("parent", OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, 2, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), OBJECTS * OBJECT);
    ceph_put(ceph_data(IMAGE, 1), zeroes, OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_hole(&bs, OBJECT, OBJECT);
    CHECK_INT(ceph_sparse_reads(), 1);
    rbd_close(&bs);
}

TEST(rbd_copyup_reads_sparsely)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 0);

    ceph_image("parent", OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, 2, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), OBJECTS * OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    CHECK_INT(ceph_sparse_reads(), 1);
    check_image(&bs, 0, OBJECT, 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_reads_work_with_a_library_without_sparse_reads)
{
    BlockDriverState bs = { 0 };

    ceph_without_sparse_reads();
    rbd_node(&bs);
    fill_image();
    check_image(&bs, 0, 2 * OBJECT, 0);
    CHECK_INT(ceph_sparse_reads(), 0);
    rbd_close(&bs);
}
