/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Discards of a node with a cache, which are acknowledged before the cluster has them. */

#include "map.h"

#include "../host/thread.h"

#define CACHED (QBR_O_RDWR | QBR_O_NO_FLUSH)

static struct rbd_request *start(BlockDriverState *bs, enum rbd_op op, QEMUIOVector *qiov)
{
    static int64_t pnum, map;
    static BlockDriverState *file;

    return rbd_start(loop_default(), (struct rbd_request){ .op = op,
                                                           .bs = bs,
                                                           .bytes = OBJECT,
                                                           .qiov = qiov,
                                                           .mode = QBR_WANT_ZERO,
                                                           .pnum = &pnum,
                                                           .map = &map,
                                                           .file = &file });
}

/* An export of a full image that has written. */
static void start_export(BlockDriverState *bs, uint64_t features, int flags)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    fill_image();
    rbd_open_ok(bs, IMAGE_OPTIONS, flags);
    CHECK_INT(rbd_attach(bs, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE), 0);
    CHECK_INT(write_object(bs, OBJECTS - 1), 0);
    CHECK_INT(rbd_flush(bs), 0);
    clock_pass(0);
}

static bool exists(unsigned object)
{
    size_t length;

    return ceph_bytes(ceph_data(IMAGE, object), &length);
}

/* The discard of object 0 is acknowledged, and its OSD is stuck. */
static void discard_held(BlockDriverState *bs, uint64_t features)
{
    start_export(bs, features, CACHED);
    ceph_hold_object(ceph_data(IMAGE, 0));
    CHECK_INT(rbd_discard(bs, 0, OBJECT), 0);
    ceph_wait_for_held(1);
    ceph_hold_object("");
}

TEST(rbd_what_could_overtake_an_early_discard_waits_for_it)
{
    static const enum rbd_op ops[] = { R_READ, R_WRITE, R_ZERO, R_STATUS, R_FLUSH };

    for (unsigned i = 0; i < sizeof(ops) / sizeof(ops[0]); i++) {
        QEMUIOVector *qiov = qiov_bytes(OBJECT, 7);
        BlockDriverState bs = { 0 };
        struct rbd_request *waiting;

        discard_held(&bs, MAPPED);
        ceph_log_clear();
        waiting = start(&bs, ops[i], qiov);
        co_wait_parked(waiting->co, 1);
        clock_pass(0);
        CHECK_INT(ceph_log_count("rbd_data"), 0);
        ceph_release_all();
        CHECK(rbd_finish(waiting) >= 0);
        CHECK_INT(rbd_flush(&bs), 0);
        CHECK_INT(exists(0), ops[i] == R_WRITE);
        if (ops[i] == R_READ) {
            check_zeroes(qiov, 0, OBJECT);
        }
        rbd_close(&bs);
        qiov_free(qiov);
    }
}

TEST(rbd_request_does_not_wait_for_the_osd_of_another_early_discard)
{
    BlockDriverState bs = { 0 };

    discard_held(&bs, MAPPED);
    CHECK_INT(rbd_discard(&bs, OBJECT, OBJECT), 0);
    check_hole(&bs, OBJECT, OBJECT);
    check_image(&bs, 2 * OBJECT, OBJECT, 2 * OBJECT);
    CHECK(exists(0));
    ceph_release_all();
    rbd_close(&bs);
}

TEST(rbd_early_discards_that_have_queued_up_run_side_by_side)
{
    BlockDriverState bs = { 0 };

    discard_held(&bs, MAPPED);
    for (unsigned object = 1; object < 9; object++) {
        CHECK_INT(rbd_discard(&bs, object * OBJECT, OBJECT), 0);
    }
    ceph_mode(CEPH_REMOVE, CEPH_WHEN_RELEASED);
    ceph_release(0);
    CHECK_INT(ceph_wait_for_held(8), 8);
    ceph_release_all();
    rbd_close(&bs);
}

/* The second discard is still queued. */
static void check_second_writer_waits(uint64_t features)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    discard_held(&bs, features);
    CHECK_INT(rbd_discard(&bs, OBJECT, OBJECT), 0);
    rbd_open_ok(&other, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(rbd_attach(&other, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE), 0);
    outage_ends_after(2);
    CHECK_INT(rbd_write_at(&other, OBJECT, OBJECT, 7), 0);
    CHECK(!exists(0));
    check_image(&bs, OBJECT, OBJECT, 7);
    rbd.close(&bs);
    rbd_close(&other);
}

TEST(rbd_lock_is_released_after_early_discards)
{
    check_second_writer_waits(MAPPED);
}

TEST(rbd_second_writer_without_a_lock_waits_for_early_discards)
{
    check_second_writer_waits(CEPH_LAYERING);
}

TEST(rbd_node_becomes_inactive_after_its_early_discards)
{
    BlockDriverState bs = { 0 };

    discard_held(&bs, CEPH_LAYERING);
    CHECK_INT(rbd_discard(&bs, OBJECT, OBJECT), 0);
    outage_ends_after(20);
    CHECK_INT(rbd_inactivate(&bs), 0);
    CHECK(!exists(0) && !exists(1));
    rbd_close(&bs);
}

TEST(rbd_early_discard_that_fails_is_logged_and_fails_no_flush)
{
    BlockDriverState bs = { 0 };

    start_export(&bs, MAPPED, CACHED);
    ceph_fail_object("rbd_data", CEPH_REMOVE, 0, 2, EIO);
    CHECK_INT(rbd_discard(&bs, 0, OBJECT), 0);
    CHECK_INT(rbd_discard(&bs, OBJECT, OBJECT), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_CONTAINS(warning_take(), "an acknowledged discard has failed");
    check_image(&bs, 0, OBJECT, 0);
    rbd_close(&bs);
}

static void check_not_early(BlockDriverState *bs)
{
    ceph_fail_object("rbd_data", CEPH_REMOVE, 0, 1, EPERM);
    CHECK_INT(rbd_discard(bs, 0, OBJECT), -EPERM);
    threads_run_out(false);
    rbd_close(bs);
}

TEST(rbd_discard_is_not_early_without_a_cache)
{
    BlockDriverState bs = { 0 };

    start_export(&bs, MAPPED, QBR_O_RDWR | QBR_O_NOCACHE);
    check_not_early(&bs);
}

TEST(rbd_discard_is_not_early_if_librados_may_give_it_up)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rados_osd_op_timeout", "30");
    start_export(&bs, MAPPED, CACHED);
    check_not_early(&bs);
}

TEST(rbd_discard_is_not_early_without_a_thread)
{
    BlockDriverState bs = { 0 };

    start_export(&bs, MAPPED, CACHED);
    threads_run_out(true);
    check_not_early(&bs);
}
