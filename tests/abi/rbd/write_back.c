/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Writes that are acknowledged before they are durable: with cache.direct=off, once somebody has flushed. */

#include <pthread.h>

#include "rbd.h"

enum { BLOCK = 4096 };

static int64_t write_at(BlockDriverState *bs, int64_t offset, uint64_t position, unsigned flags)
{
    QEMUIOVector *block = qiov_bytes(BLOCK, position);
    int64_t ret = rbd_run((struct rbd_request) {
        .op = R_WRITE, .bs = bs, .offset = offset, .bytes = BLOCK, .qiov = block, .flags = flags });

    qiov_free(block);
    return ret;
}

/*
 * Opens the image, and flushes it, as from then on writes are cached. Bytes wait for as long as the test
 * likes.
 */
static void open_cached(BlockDriverState *bs)
{
    rbd_set_dirty_age("1000");
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_flush(bs), 0);
}

/* A node with cached writes, of an image with these features. */
static void cached_node(BlockDriverState *bs, uint64_t features)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    open_cached(bs);
    ceph_log_clear();
}

/* Whether an object begins with the bytes of a position. */
static bool has_bytes(const unsigned char *bytes, size_t length, uint64_t position)
{
    return bytes && length >= BLOCK && bytes[0] == ceph_byte(position) &&
           bytes[BLOCK - 1] == ceph_byte(position + BLOCK - 1);
}

static bool object_has(uint64_t number, uint64_t position)
{
    size_t length = 0;
    const unsigned char *bytes = ceph_bytes(ceph_data(IMAGE, number), &length);

    return has_bytes(bytes, length, position);
}

TEST(rbd_cached_write_is_durable_after_the_next_flush)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, CEPH_LAYERING);
    CHECK_INT(write_at(&bs, 0, 7, 0), 0);
    CHECK_INT(ceph_log_count("write "), 0);
    check_image(&bs, 0, BLOCK, 7);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

/* A watcher that was killed delays each notification until its timeout. */
TEST(rbd_cached_write_is_written_back_while_the_notification_of_the_lock_waits)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_flush(&bs), 0);
    ceph_mode(CEPH_NOTIFY, CEPH_WHEN_RELEASED);
    CHECK_INT(write_at(&bs, 0, 7, 0), 0);
    ceph_wait_for_held(1);
    CHECK_INT(write_at(&bs, OBJECT, 8, 0), 0);
    ceph_wait_for_log(ceph_data(IMAGE, 1), 1);
    ceph_mode(CEPH_NOTIFY, CEPH_ON_THREAD);
    ceph_release_all();
    rbd_close(&bs);
    CHECK(object_has(1, 8));
}

TEST(rbd_write_is_durable_at_once_before_the_first_flush)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    CHECK_INT(write_at(&bs, 0, 7, 0), 0);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

TEST(rbd_write_is_durable_at_once_without_a_cache)
{
    static const char *const settings[][2] = {
        { NULL }, { "rbd_cache_max_dirty", "0" }, { "rbd_cache_policy", "writethrough" } };
    unsigned i;

    for (i = 0; i < 3; i++) {
        BlockDriverState bs = { 0 };

        ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, 0);
        if (settings[i][0]) {
            ceph_configure(settings[i][0], settings[i][1]);
        }
        rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | (settings[i][0] ? 0 : QBR_O_NOCACHE));
        CHECK_INT(rbd_flush(&bs), 0);
        CHECK_INT(write_at(&bs, 0, i, 0), 0);
        CHECK(object_has(0, i));
        rbd_close(&bs);
        if (settings[i][0]) {
            ceph_configure(settings[i][0], "");
        }
    }
}

TEST(rbd_cached_write_with_fua_is_durable_at_once)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, 0);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(write_at(&bs, 0, 2, QBR_REQ_FUA), 0);
    CHECK(object_has(0, 2));
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 2));
    rbd_close(&bs);
}

TEST(rbd_large_write_to_a_dirty_object_comes_after_cached_ones)
{
    enum { LARGE = 1 << 20 };

    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(LARGE, 2);

    ceph_image(IMAGE, 4 * LARGE, 22, 0);
    ceph_configure("rbd_cache_max_dirty", "4194304");
    open_cached(&bs);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_WRITE, .bs = &bs, .bytes = LARGE, .qiov = qiov }), 0);
    check_image(&bs, 0, BLOCK, 2);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 2));
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_cached_writes_of_the_same_bytes_are_one)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    cached_node(&bs, 0);
    for (i = 0; i < 100; i++) {
        CHECK_INT(write_at(&bs, 0, i, 0), 0);
    }
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(ceph_log_count("write "), 1);
    CHECK(object_has(0, 99));
    rbd_close(&bs);
}

/* A read sees the bytes that are being written, and the newer ones above them. */
TEST(rbd_read_sees_cached_writes_while_others_are_in_flight)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *first;

    cached_node(&bs, 0);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(write_at(&bs, BLOCK, 2, 0), 0);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    first = rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = &bs });
    CHECK_INT(ceph_wait_for_held(1), 1);
    CHECK_INT(write_at(&bs, BLOCK, 3, 0), 0);
    check_image(&bs, 0, BLOCK, 1);
    check_image(&bs, BLOCK, BLOCK, 3);
    check_hole(&bs, 2 * BLOCK, BLOCK);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(first), 0);
    check_image(&bs, BLOCK, BLOCK, 3);
    CHECK_INT(rbd_flush(&bs), 0);
    check_image(&bs, BLOCK, BLOCK, 3);
    rbd_close(&bs);
}

TEST(rbd_flush_fails_until_what_was_acknowledged_is_durable)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, 0);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(write_at(&bs, OBJECT, 2, 0), 0);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EDQUOT);
    CHECK_INT(rbd_flush(&bs), -EDQUOT);
    CHECK_INT(rbd_flush(&bs), -EDQUOT);
    CHECK(object_has(1, 2));
    check_image(&bs, 0, BLOCK, 1);
    /* Newer bytes win, also over those that have failed. */
    CHECK_INT(write_at(&bs, 0, 3, 0), 0);
    CHECK_INT(rbd_flush(&bs), -EDQUOT);
    ceph_pass_objects();
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 3));
    rbd_close(&bs);
}

TEST(rbd_cached_writes_become_durable_beside_an_object_that_fails)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, 0);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(write_at(&bs, OBJECT, 2, 0), 0);
    CHECK_INT(write_at(&bs, 2 * OBJECT, 3, 0), 0);
    ceph_fail_object(ceph_data(IMAGE, 1), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, ETIMEDOUT);
    CHECK_INT(rbd_flush(&bs), -ETIMEDOUT);
    CHECK(object_has(0, 1));
    CHECK(object_has(2, 3));
    /* They are not written again. */
    ceph_log_clear();
    CHECK_INT(rbd_flush(&bs), -ETIMEDOUT);
    CHECK_INT(ceph_log_count(ceph_data(IMAGE, 0)), 0);
    CHECK_INT(ceph_log_count(ceph_data(IMAGE, 2)), 0);
    ceph_pass_objects();
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(1, 2));
    rbd_close(&bs);
}

/* A clone with cached writes to four objects that it doesn't have. */
static void cached_clone(BlockDriverState *bs)
{
    unsigned i;

    ceph_image("parent", OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, 4, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), OBJECTS * OBJECT);
    open_cached(bs);
    for (i = 0; i < 4; i++) {
        CHECK_INT(write_at(bs, i * OBJECT, i + 1, 0), 0);
    }
}

/* The same for objects that have to get their parent's data. */
TEST(rbd_cached_writes_to_a_clone_become_durable_beside_an_object_that_fails)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    cached_clone(&bs);
    ceph_fail_object(ceph_data(IMAGE, 1), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, ETIMEDOUT);
    CHECK_INT(rbd_flush(&bs), -ETIMEDOUT);
    for (i = 0; i < 4; i++) {
        CHECK(object_has(i, i + 1) == (i != 1));
    }
    ceph_pass_objects();
    CHECK_INT(rbd_flush(&bs), 0);
    for (i = 0; i < 4; i++) {
        check_image(&bs, i * OBJECT, BLOCK, i + 1);
        check_image(&bs, i * OBJECT + BLOCK, BLOCK, i * OBJECT + BLOCK);
    }
    rbd_close(&bs);
}

TEST(rbd_objects_of_a_clone_are_copied_up_side_by_side)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *waiting;

    cached_clone(&bs);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    waiting = rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = &bs });
    CHECK_INT(ceph_wait_for_held(4), 4);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(waiting), 0);
    rbd_close(&bs);
}

TEST(rbd_cached_writes_to_a_clone_become_durable_beside_one_whose_parent_times_out)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    cached_clone(&bs);
    ceph_fail_object(ceph_data("parent", 0), CEPH_READ, 0, CEPH_FOR_EVER, ETIMEDOUT);
    CHECK_INT(rbd_flush(&bs), -ETIMEDOUT);
    for (i = 0; i < 4; i++) {
        CHECK(object_has(i, i + 1) == (i != 0));
    }
    ceph_pass_objects();
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 1));
    rbd_close(&bs);
}

TEST(rbd_full_cache_takes_writes_to_other_objects_than_one_that_fails)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    ceph_configure("rbd_cache_max_dirty", "8192");
    cached_node(&bs, 0);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, ETIMEDOUT);
    CHECK_INT(write_at(&bs, 0, 100, 0), 0);
    for (i = 0; i < 10; i++) {
        CHECK_INT(write_at(&bs, OBJECT + i * BLOCK, i, 0), 0);
    }
    ceph_pass_objects();
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 100));
    for (i = 0; i < 10; i++) {
        check_image(&bs, OBJECT + i * BLOCK, BLOCK, i);
    }
    rbd_close(&bs);
}

TEST(rbd_writes_to_other_objects_are_written_through_if_failing_bytes_fill_the_cache)
{
    /* In one piece they would not wait for room. */
    static const size_t pieces[] = { BLOCK / 2, BLOCK / 2, 0 };
    BlockDriverState bs = { 0 };
    struct rbd_request *waiting;
    QEMUIOVector *first = qiov_bytes_in(pieces, 3), *second = qiov_bytes_in(pieces, 4);

    ceph_configure("rbd_cache_max_dirty", "8192");
    cached_node(&bs, 0);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, ETIMEDOUT);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(write_at(&bs, BLOCK, 2, 0), 0);
    CHECK_INT(ceph_wait_for_held(1), 1);
    /* This one waits for room when the object fails for the first time. */
    waiting = rbd_start_write(&bs, OBJECT, first);
    co_wait_parked(waiting->co, 1);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(waiting), 0);
    CHECK(object_has(1, 3));
    CHECK_INT(rbd_write(&bs, OBJECT, second), 0);
    CHECK(object_has(1, 4));
    /* The order of writes to the object that fails stays. */
    CHECK_INT(write_at(&bs, 0, 5, 0), -ETIMEDOUT);
    ceph_pass_objects();
    CHECK_INT(write_at(&bs, 0, 6, 0), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 6));
    check_image(&bs, BLOCK, BLOCK, 2);
    rbd_close(&bs);
    qiov_free(first);
    qiov_free(second);
}

/* An object whose last write has failed is written after the others, which don't wait for it. */
TEST(rbd_write_with_fua_does_not_wait_for_another_object_that_has_failed)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *waiting;

    cached_node(&bs, 0);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, 1, ETIMEDOUT);
    CHECK_INT(rbd_flush(&bs), -ETIMEDOUT);
    CHECK_INT(write_at(&bs, OBJECT, 2, 0), 0);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    waiting = rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = &bs });
    CHECK_INT(ceph_wait_for_held(1), 1);
    CHECK(ceph_release(0));
    CHECK_INT(ceph_wait_for_held(1), 1);
    CHECK(object_has(1, 2));
    CHECK_INT(write_at(&bs, OBJECT, 3, QBR_REQ_FUA), 0);
    CHECK(object_has(1, 3));
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(waiting), 0);
    CHECK(object_has(0, 1));
    rbd_close(&bs);
}

/* However often they fail: an OSD refuses an operation that is too large. */
TEST(rbd_cached_bytes_that_replace_failed_ones_are_written_once)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    cached_node(&bs, 0);
    CHECK_INT(write_at(&bs, 0, 0, 0), 0);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, ETIMEDOUT);
    for (i = 1; i <= 10; i++) {
        struct rbd_request *waiting;

        ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
        waiting = rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = &bs });
        CHECK_INT(ceph_wait_for_held(1), 1);
        CHECK_INT(write_at(&bs, 0, i, 0), 0);
        CHECK_INT(write_at(&bs, 2 * BLOCK, i + 1, 0), 0);
        ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
        ceph_release_all();
        CHECK_INT(rbd_finish(waiting), -ETIMEDOUT);
    }
    ceph_pass_objects();
    ceph_log_clear();
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(ceph_log_count("write "), 2);
    check_image(&bs, 0, BLOCK, 10);
    check_hole(&bs, BLOCK, BLOCK);
    check_image(&bs, 2 * BLOCK, BLOCK, 11);
    rbd_close(&bs);
}

TEST(rbd_cached_write_waits_for_room_and_fails_if_there_is_none)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    ceph_configure("rbd_cache_max_dirty", "8192");
    cached_node(&bs, 0);
    for (i = 0; i < 40; i++) {
        CHECK_INT(write_at(&bs, i * BLOCK, i, 0), 0);
    }
    CHECK_INT(rbd_flush(&bs), 0);
    ceph_fail_object("rbd_data", CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EDQUOT);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(write_at(&bs, BLOCK, 2, 0), 0);
    CHECK_INT(write_at(&bs, 2 * BLOCK, 3, 0), -EDQUOT);
    CHECK_INT(rbd_flush(&bs), -EDQUOT);
    ceph_pass_objects();
    CHECK_INT(rbd_flush(&bs), 0);
    for (i = 3; i < 40; i++) {
        check_image(&bs, i * BLOCK, BLOCK, i);
    }
    rbd_close(&bs);
}

TEST(rbd_discard_and_zeroes_come_after_cached_writes)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(write_at(&bs, OBJECT, 2, 0), 0);
    CHECK_INT(rbd_discard(&bs, 0, OBJECT), 0);
    CHECK_INT(rbd_zero(&bs, OBJECT, BLOCK, 0), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    check_hole(&bs, 0, BLOCK);
    check_hole(&bs, OBJECT, BLOCK);
    rbd_close(&bs);
}

TEST(rbd_cached_writes_belong_to_the_next_snapshot_and_not_to_the_last_one)
{
    BlockDriverState bs = { 0 };
    size_t length = 0;
    const unsigned char *bytes;

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK_INT(write_at(&bs, 0, 2, 0), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    bytes = ceph_bytes_at(ceph_data(IMAGE, 0), 1, &length);
    CHECK(has_bytes(bytes, length, 1));
    CHECK(object_has(0, 2));
    CHECK_INT(write_at(&bs, 0, 3, 0), 0);
    CHECK_INT(rbd.snapshot_goto(&bs, "one"), 0);
    check_image(&bs, 0, BLOCK, 1);
    rbd_close(&bs);
}

TEST(rbd_snapshot_is_refused_while_acknowledged_bytes_are_missing)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    ceph_fail_object("rbd_data", CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EDQUOT);
    CHECK_INT(rbd_snapshot(&bs, "one"), -EDQUOT);
    CHECK_INT(rbd_truncate(&bs, OBJECT), -EDQUOT);
    CHECK(rbd.inactivate(&bs) < 0);
    CHECK_CONTAINS(last_error_reported(), "4096 bytes of acknowledged writes");
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    CHECK_INT(ceph_image_snapshots(IMAGE), 0);
    ceph_pass_objects();
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    rbd_close(&bs);
}

/* Another client cuts the image, and makes it larger again later. */
static void cut_by_another_client(BlockDriverState *bs, int64_t end)
{
    unsigned reads = ceph_count(CEPH_READ_OP);

    CHECK_INT(write_at(bs, OBJECT, 1, 0), 0);
    CHECK_INT(write_at(bs, 5 * OBJECT, 2, 0), 0);
    CHECK_INT(write_at(bs, 5 * OBJECT + 2 * BLOCK, 3, 0), 0);
    CHECK_INT(write_at(bs, 9 * OBJECT, 4, 0), 0);
    ceph_resize(IMAGE, end);
    /* The image's thread can't read the header, so whatever comes next has to. */
    ceph_fail_object(ceph_header(IMAGE), CEPH_READ_OP, 0, 1, EIO);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    ceph_wait_for(CEPH_READ_OP, reads + 1);
}

static void check_after_growth(BlockDriverState *bs, int64_t end)
{
    size_t length;

    CHECK(object_has(1, 1));
    CHECK(!ceph_bytes(ceph_data(IMAGE, 9), &length));
    CHECK_INT(rbd_truncate(bs, OBJECTS * OBJECT), 0);
    check_hole(bs, end, OBJECTS * OBJECT - end);
}

TEST(rbd_cached_writes_behind_an_end_that_another_client_has_moved_are_dropped)
{
    static const int64_t ends[] = { 5 * OBJECT, 5 * OBJECT + BLOCK, 5 * OBJECT + 2 * BLOCK + 512 };
    unsigned i;

    for (i = 0; i < 3; i++) {
        BlockDriverState bs = { 0 };

        cached_node(&bs, 0);
        cut_by_another_client(&bs, ends[i]);
        CHECK_INT(rbd_flush(&bs), 0);
        if (i) {
            check_image(&bs, 5 * OBJECT, BLOCK, 2);
        }
        check_after_growth(&bs, ends[i]);
        rbd_close(&bs);
    }
}

TEST(rbd_inactivate_drops_cached_writes_behind_an_end_that_another_client_has_moved)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, 0);
    cut_by_another_client(&bs, 5 * OBJECT + BLOCK);
    CHECK_INT(rbd.inactivate(&bs), 0);
    check_after_growth(&bs, 5 * OBJECT + BLOCK);
    rbd_close(&bs);
}

/* The other node reads what was written, as it has the lock only then. */
TEST(rbd_lock_goes_back_after_cached_writes)
{
    BlockDriverState one = { 0 }, two = { 0 };
    unsigned i;

    cached_node(&one, CEPH_EXCLUSIVE_LOCK);
    rbd_open_ok(&two, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_flush(&two), 0);
    for (i = 0; i < test_rounds(30); i++) {
        CHECK_INT(write_at(&one, 0, 2 * i, 0), 0);
        CHECK_INT(write_at(&two, BLOCK, 2 * i + 1, 0), 0);
        check_image(&two, 0, BLOCK, 2 * i);
    }
    rbd.close(&one);
    check_image(&two, 0, BLOCK, 2 * i - 2);
    rbd_close(&two);
    take_warnings_of_turns();
}

TEST(rbd_close_and_inactivate_write_what_was_cached)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(rbd.inactivate(&bs), 0);
    CHECK(object_has(0, 1));
    CHECK_INT(write_at(&bs, 0, 2, 0), 0);
    rbd_close(&bs);
    CHECK(object_has(0, 2));
}

TEST(rbd_blocklisted_client_says_how_much_is_lost_and_never_flushes)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    ceph_block(ceph_last_client());
    CHECK(rbd_flush(&bs) < 0);
    CHECK_CONTAINS(last_error_reported(), "4096 bytes of acknowledged writes");
    CHECK(rbd_flush(&bs) < 0);
    rbd_close(&bs);
}

TEST(rbd_cached_writes_are_written_when_they_are_old_enough)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, 0);
    ceph_configure("rbd_cache_max_dirty_age", "0.01");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    /* A thread writes it; a test that waits for ever fails. */
    WAIT_UNTIL(ceph_log_count("write "));
    rbd_close(&bs);
}

static void default_cache(BlockDriverState *bs)
{
    rbd_node(bs);
    CHECK_INT(rbd_flush(bs), 0);
}

TEST(rbd_cached_write_leaves_when_no_other_one_follows_within_a_millisecond)
{
    BlockDriverState bs = { 0 };

    default_cache(&bs);
    for (unsigned i = 0; i < 3; i++) {
        CHECK_INT(write_at(&bs, 0, i, 0), 0);
        clock_pass(0.0009);
        CHECK_INT(ceph_log_count("write "), i);
        clock_pass(0.0002);
        CHECK_INT(ceph_log_count("write "), i + 1);
    }
    rbd_close(&bs);
}

TEST(rbd_cached_writes_without_a_pause_are_merged_up_to_their_maximum_age)
{
    BlockDriverState bs = { 0 };

    default_cache(&bs);
    for (unsigned i = 0; i < 100; i++) {
        CHECK_INT(rbd_write_at(&bs, i * 512, 512, i * 512), 0);
        clock_pass(0.0003);
    }
    CHECK_INT(ceph_log_count("write "), 1);
    clock_pass(0.002);
    CHECK_INT(ceph_log_count("write "), 2);
    rbd_close(&bs);
}

TEST(rbd_pauses_of_the_writes_do_not_hasten_the_retry_of_a_failed_write_back)
{
    BlockDriverState bs = { 0 };
    unsigned attempts;

    default_cache(&bs);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EIO);
    CHECK_INT(write_at(&bs, 0, 0, 0), 0);
    clock_pass(0.01);
    attempts = ceph_count(CEPH_WRITE_OP);
    CHECK(attempts);
    for (unsigned i = 1; i < 10; i++) {
        CHECK_INT(write_at(&bs, 0, i, 0), 0);
        clock_pass(0.01);
    }
    CHECK_INT(ceph_count(CEPH_WRITE_OP), attempts);
    ceph_pass_objects();
    clock_pass(1);
    CHECK(object_has(0, 9));
    rbd_close(&bs);
}

TEST(rbd_reopen_changes_whether_writes_are_cached)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR | QBR_O_NOCACHE };

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
    CHECK_INT(write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    CHECK(object_has(0, 1));
    rbd.reopen_commit(&state);
    CHECK_INT(write_at(&bs, 0, 2, 0), 0);
    CHECK(object_has(0, 2));
    state = (BDRVReopenState) { .bs = &bs, .flags = QBR_O_RDWR };
    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    rbd.reopen_commit(&state);
    CHECK_INT(write_at(&bs, 0, 3, 0), 0);
    CHECK(object_has(0, 2));
    rbd_close(&bs);
    CHECK(object_has(0, 3));
}

TEST(rbd_reopen_fails_while_acknowledged_bytes_cannot_be_written)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR | QBR_O_NOCACHE };
    bool is_blocklisted;

    for (is_blocklisted = false;; is_blocklisted = true) {
        Error *error = NULL;

        cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
        CHECK_INT(write_at(&bs, 0, 1, 0), 0);
        if (is_blocklisted) {
            ceph_block(ceph_last_client());
        } else {
            ceph_fail_object("rbd_data", CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EDQUOT);
        }
        CHECK(rbd.reopen_prepare(&state, NULL, &error) < 0);
        CHECK(error);
        error_free(error);
        ceph_pass_objects();
        rbd_close(&bs);
        if (is_blocklisted) {
            break;
        }
    }
}

TEST(rbd_cached_writes_wait_for_a_lock_that_the_image_has_got_meanwhile)
{
    BlockDriverState bs = { 0 };
    const char *lock, *write;

    cached_node(&bs, CEPH_LAYERING);
    CHECK_INT(write_at(&bs, 0, 7, 0), 0);
    ceph_set_features(IMAGE, CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    CHECK_INT(rbd_flush(&bs), 0);
    lock = strstr(ceph_log(), " lock [");
    write = strstr(ceph_log(), "write rbd_data");
    CHECK(lock && write && lock < write);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

/* What the image's thread writes without being asked: an object with many bytes that wait. */
enum { MANY = 1 << 20, LARGE_ORDER = 22, LARGE_OBJECT = 1 << LARGE_ORDER };

/* A node like `cached_node`, with two large objects. */
static void node_with_large_objects(BlockDriverState *bs, uint64_t features)
{
    ceph_image(IMAGE, 2 * LARGE_OBJECT, LARGE_ORDER, features);
    open_cached(bs);
}

/* Caches many bytes of an object, as two writes. */
static void write_many(BlockDriverState *bs, unsigned object, uint64_t position)
{
    unsigned i;

    for (i = 0; i < 2; i++) {
        QEMUIOVector *half = qiov_bytes(MANY / 2, position + i * (MANY / 2));

        CHECK_INT(rbd_write(bs, (int64_t)object * LARGE_OBJECT + i * (MANY / 2), half), 0);
        qiov_free(half);
    }
}

TEST(rbd_objects_with_many_cached_bytes_are_written_beside_one_that_is_in_flight)
{
    static const uint64_t features[] = { 0, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP };
    unsigned i, object;

    for (i = 0; i < 2; i++) {
        BlockDriverState bs = { 0 };
        struct rbd_request *waiting;

        node_with_large_objects(&bs, features[i]);
        /* Both exist, so that the object map need not be changed. */
        CHECK_INT(write_at(&bs, 0, 9, 0), 0);
        CHECK_INT(write_at(&bs, LARGE_OBJECT, 9, 0), 0);
        CHECK_INT(rbd_flush(&bs), 0);
        ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
        for (object = 0; object < 2; object++) {
            write_many(&bs, object, object);
            CHECK_INT(ceph_wait_for_held(object + 1), object + 1);
        }
        waiting = rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = &bs });
        co_wait_parked(waiting->co, 1);
        ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
        ceph_release_all();
        CHECK_INT(rbd_finish(waiting), 0);
        CHECK(object_has(0, 0));
        CHECK(object_has(1, 1));
        rbd_close(&bs);
    }
}

/* Ends the operation that is held only after two later ones: a close tries twice. */
static void *release_first_last(void *unused)
{
    CHECK_INT(ceph_wait_for_held(2), 2);
    CHECK(ceph_release(1));
    CHECK_INT(ceph_wait_for_held(2), 2);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    CHECK(ceph_release(1));
    ceph_release_all();
    return unused;
}

TEST(rbd_close_writes_an_object_that_was_in_flight_when_another_one_failed)
{
    BlockDriverState bs = { 0 };
    pthread_t thread;

    node_with_large_objects(&bs, 0);
    ceph_fail_object(ceph_data(IMAGE, 1), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EPERM);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    write_many(&bs, 0, 1);
    CHECK_INT(ceph_wait_for_held(1), 1);
    CHECK_INT(write_at(&bs, 0, 2, 0), 0);
    CHECK_INT(write_at(&bs, LARGE_OBJECT, 3, 0), 0);
    CHECK(!pthread_create(&thread, NULL, release_first_last, NULL));
    rbd_close(&bs);
    CHECK(!pthread_join(thread, NULL));
    CHECK(object_has(0, 2));
    CHECK_CONTAINS(last_error_reported(), "4096 bytes of acknowledged writes are lost");
    CHECK(exit_status_is_failed);
}

TEST(rbd_large_write_of_scattered_memory_is_cached)
{
    QEMUIOVector *qiov = qiov_bytes_in((const size_t[]) { BLOCK, MANY - BLOCK, 0 }, 7);
    BlockDriverState bs = { 0 };

    node_with_large_objects(&bs, 0);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_ANY, 0, CEPH_FOR_EVER, EPERM);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    CHECK_INT(rbd_flush(&bs), -EPERM);
    ceph_pass_objects();
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 7));
    check_image(&bs, 0, MANY, 7);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_many_cached_bytes_that_fail_are_written_by_the_next_flush)
{
    BlockDriverState bs = { 0 };

    node_with_large_objects(&bs, CEPH_EXCLUSIVE_LOCK);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, 1, EPERM);
    write_many(&bs, 0, 7);
    /* Whichever of the two writes it first. */
    if (rbd_flush(&bs) != 0) {
        CHECK_INT(rbd_flush(&bs), 0);
    }
    CHECK(object_has(0, 7));
    check_image(&bs, MANY - BLOCK, BLOCK, 7 + MANY - BLOCK);
    rbd_close(&bs);
}

TEST(rbd_node_becomes_inactive_once_its_many_cached_bytes_are_durable)
{
    unsigned i;

    for (i = 0; i < test_rounds(30); i++) {
        BlockDriverState bs = { 0 };

        node_with_large_objects(&bs, CEPH_EXCLUSIVE_LOCK);
        write_many(&bs, 0, i);
        write_many(&bs, 1, i);
        CHECK_INT(rbd.inactivate(&bs), 0);
        CHECK(object_has(0, i));
        CHECK(object_has(1, i));
        rbd_close(&bs);
    }
}

TEST(rbd_lock_goes_back_after_many_cached_bytes)
{
    BlockDriverState one = { 0 }, two = { 0 };
    unsigned i;

    node_with_large_objects(&one, CEPH_EXCLUSIVE_LOCK);
    rbd_open_ok(&two, IMAGE_OPTIONS, QBR_O_RDWR);
    for (i = 0; i < test_rounds(30); i++) {
        write_many(&one, 0, i);
        CHECK_INT(write_at(&two, LARGE_OBJECT, i, 0), 0);
        check_image(&two, 0, MANY, i);
    }
    rbd.close(&one);
    rbd_close(&two);
    take_warnings_of_turns();
}

/* More objects than one request has in flight. */
enum { WIDE = 100 };

/* A node with cached bytes in that many objects. */
static void wide_node(BlockDriverState *bs, uint64_t features)
{
    unsigned i;

    ceph_image(IMAGE, WIDE * OBJECT, ORDER, features);
    open_cached(bs);
    for (i = 0; i < WIDE; i++) {
        CHECK_INT(write_at(bs, i * OBJECT, i, 0), 0);
    }
}

/* Flushes, and expects so many changes in flight at the same time. */
static void flush_with_in_flight(BlockDriverState *bs, unsigned count)
{
    struct rbd_request *waiting;

    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    waiting = rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = bs });
    CHECK_INT(ceph_wait_for_held(count), count);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(waiting), 0);
}

TEST(rbd_flush_has_many_objects_in_flight_at_once)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    wide_node(&bs, 0);
    flush_with_in_flight(&bs, WIDE);
    for (i = 0; i < WIDE; i++) {
        CHECK(object_has(i, i));
    }
    rbd_close(&bs);
}

TEST(rbd_flush_of_many_objects_fails_while_the_last_one_does)
{
    BlockDriverState bs = { 0 };

    wide_node(&bs, 0);
    ceph_fail_object(ceph_data(IMAGE, WIDE - 1), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EPERM);
    CHECK_INT(rbd_flush(&bs), -EPERM);
    CHECK_INT(rbd_flush(&bs), -EPERM);
    ceph_pass_objects();
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(WIDE - 1, WIDE - 1));
    rbd_close(&bs);
}

/* The same for a clone that has all its objects. Its parent has the bytes of their positions. */
static void wide_clone(BlockDriverState *bs, uint64_t features)
{
    unsigned i;

    ceph_image("parent", WIDE * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, WIDE, 0);
    ceph_image(IMAGE, WIDE * OBJECT, ORDER, CEPH_LAYERING | features);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), WIDE * OBJECT);
    open_cached(bs);
    for (i = 0; i < WIDE; i++) {
        CHECK_INT(write_at(bs, i * OBJECT, 0, QBR_REQ_FUA), 0);
        CHECK_INT(write_at(bs, i * OBJECT, i, 0), 0);
    }
}

TEST(rbd_flush_of_a_clone_has_many_objects_in_flight_at_once)
{
    BlockDriverState bs = { 0 };

    wide_clone(&bs, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    flush_with_in_flight(&bs, WIDE);
    CHECK(object_has(WIDE - 1, WIDE - 1));
    rbd_close(&bs);
}

TEST(rbd_cached_write_copies_an_object_up_that_the_clone_has_lost)
{
    BlockDriverState bs = { 0 };
    int64_t behind = (WIDE - 1) * OBJECT + BLOCK;

    wide_clone(&bs, 0);
    ceph_remove(ceph_data(IMAGE, WIDE - 1));
    flush_with_in_flight(&bs, WIDE);
    CHECK(object_has(WIDE - 1, WIDE - 1));
    check_image(&bs, behind, OBJECT - BLOCK, behind);
    rbd_close(&bs);
}

TEST(rbd_flush_notes_new_objects_in_the_map_side_by_side)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    for (i = 0; i < OBJECTS; i += 2) {
        CHECK_INT(write_at(&bs, i * OBJECT, i, 0), 0);
    }
    flush_with_in_flight(&bs, OBJECTS / 2);
    for (i = 0; i < OBJECTS; i++) {
        CHECK_INT(ceph_map_state(IMAGE, i), i % 2 ? CEPH_ABSENT : CEPH_EXISTS);
    }
    rbd_close(&bs);
}

TEST(rbd_write_that_finds_the_cache_full_has_room_made)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    /* Eight blocks; the first one is enough to begin writing. */
    ceph_configure("rbd_cache_max_dirty", "32768");
    cached_node(&bs, 0);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    for (i = 0; i < 9; i++) {
        CHECK_INT(write_at(&bs, i * OBJECT, i, 0), 0);
        ceph_wait_for_held(1);
    }
    CHECK_INT(ceph_wait_for_held(8), 8);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    rbd_close(&bs);
}

/* Two writes to one object with a pause between them, and a flush. Returns how many operations they take. */
static unsigned flush_after_a_pause(BlockDriverState *bs)
{
    struct rbd_request *flush;

    ceph_log_clear();
    ceph_hold_object(ceph_data(IMAGE, 0));
    CHECK_INT(rbd_write_at(bs, 0, 512, 0), 0);
    clock_pass(0.002);
    CHECK_INT(rbd_write_at(bs, 512, 512, 512), 0);
    flush = rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = bs });
    clock_pass(0);
    ceph_hold_object("");
    ceph_release_all();
    CHECK_INT(rbd_finish(flush), 0);
    return ceph_log_count("write rbd_data.");
}

TEST(rbd_write_back_after_a_pause_holds_up_only_the_first_of_many_flushes)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(flush_after_a_pause(&bs), 2);
    CHECK_INT(flush_after_a_pause(&bs), 1);
    rbd_close(&bs);
}
