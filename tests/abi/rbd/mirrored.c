/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* An image that is mirrored by snapshots. rbd-mirror misses that an object was removed, or became shorter. */

#include "map.h"
#include "operator.h"

#define BLOCK 4096

/* The first half of the objects have data. */
static void open_mirrored(BlockDriverState *bs, uint64_t features)
{
    ceph_configure("rbd_discard_granularity_bytes", "4096");
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    fill_objects(IMAGE, 0, OBJECTS / 2, 0);
    for (unsigned object = 0; features == MAPPED && object < OBJECTS / 2; object++) {
        ceph_map_set(IMAGE, object, CEPH_EXISTS);
    }
    ceph_snapshot(IMAGE, "old");
    ceph_snapshot_of(IMAGE, ".mirror.primary.x", 3);
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
}

static void check_lengths(void)
{
    for (unsigned object = 0; object < OBJECTS; object++) {
        size_t length = 0;
        bool exists = ceph_bytes(ceph_data(IMAGE, object), &length);

        CHECK_INT(exists ? (int64_t)length : -1, object < OBJECTS / 2 ? OBJECT : -1);
    }
}

static void gets_holes(uint64_t features)
{
    BlockDriverState bs = { 0 };

    open_mirrored(&bs, features);
    CHECK_INT(rbd_discard(&bs, OBJECT / 2, OBJECT / 2 + OBJECT), 0);
    CHECK_INT(rbd_zero(&bs, 2 * OBJECT + 100, 200, 0), 0);
    CHECK_INT(rbd_zero(&bs, 4 * OBJECT - 512, (OBJECTS - 4) * OBJECT + 512, QBR_REQ_MAY_UNMAP), 0);
    check_image(&bs, 0, OBJECT / 2, 0);
    check_hole(&bs, OBJECT / 2, OBJECT / 2 + OBJECT);
    check_hole(&bs, 2 * OBJECT + 100, 200);
    check_image(&bs, 2 * OBJECT + 300, 2 * OBJECT - 812, 2 * OBJECT + 300);
    check_hole(&bs, 4 * OBJECT - 512, (OBJECTS - 4) * OBJECT + 512);
    check_lengths();
    CHECK(ceph_log_count("zero ") >= 6);
    rbd_close(&bs);
}

TEST(rbd_image_with_a_mirror_snapshot_gets_holes_and_keeps_the_length_of_its_objects)
{
    gets_holes(MAPPED);
}

TEST(rbd_image_with_a_mirror_snapshot_and_no_map_gets_no_new_object_for_zeroes)
{
    gets_holes(CEPH_EXCLUSIVE_LOCK);
}

TEST(rbd_image_with_a_mirror_snapshot_ignores_a_discard_in_a_full_pool)
{
    BlockDriverState bs = { 0 };

    open_mirrored(&bs, MAPPED);
    rbd_become_writer(&bs);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_discard(&bs, 0, OBJECT), 0);
    ceph_full(0);
    check_lengths();
    rbd_close(&bs);
}

TEST(rbd_image_with_a_mirror_snapshot_gets_its_objects_back_as_holes_when_it_grows_again)
{
    BlockDriverState bs = { 0 };

    open_mirrored(&bs, MAPPED);
    CHECK_INT(rbd_truncate(&bs, OBJECT + BLOCK), 0);
    CHECK_INT(rbd_truncate(&bs, 3 * OBJECT + BLOCK), 0);
    CHECK_INT(rbd_truncate(&bs, OBJECTS * OBJECT), 0);
    check_image(&bs, 0, OBJECT + BLOCK, 0);
    check_hole(&bs, OBJECT + BLOCK, (OBJECTS - 1) * OBJECT - BLOCK);
    check_lengths();
    rbd_close(&bs);
}

TEST(rbd_image_with_a_mirror_snapshot_is_neither_rolled_back_nor_sparsified)
{
    BlockDriverState bs = { 0 };

    open_mirrored(&bs, MAPPED);
    CHECK_INT(rbd.snapshot_goto(&bs, "old"), -EBUSY);
    CHECK_CONTAINS(last_error_reported(), "rbd-mirror would miss a rollback");
    CHECK_INT(rbd_zero(&bs, 0, OBJECT, 0), 0);
    CHECK_INT(order_run(order_sparsify(BLOCK)), -EBUSY);
    check_lengths();
    rbd_close(&bs);
}

TEST(rbd_snapshot_of_a_copy_is_refused_until_a_later_mirror_snapshot_is_complete)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED | CEPH_NON_PRIMARY);
    ceph_mirror_state(2, true);
    ceph_snapshot_of(IMAGE, ".mirror.non_primary.1", 3);
    ceph_snapshot(IMAGE, "s");
    rbd_open_fails(IMAGE_OPTIONS ",snapshot=s", 0, EBUSY, "rbd-mirror has not completed the snapshot");
    ceph_snapshot_of(IMAGE, ".mirror.non_primary.2", 3);
    ceph_mirror_state(2, false);
    rbd_open_fails(IMAGE_OPTIONS ",snapshot=s", 0, EBUSY, "rbd-mirror has not completed the snapshot");
    ceph_mirror_state(2, true);
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=s", 0);
    rbd_close(&bs);
}
