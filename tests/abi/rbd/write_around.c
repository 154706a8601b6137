/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Write-around: large cached writes, which are acknowledged as soon as librados has them. Here they have the
 * size of an object.
 */

#include "rbd.h"

static struct rbd_request *start(BlockDriverState *bs, enum rbd_op op, int64_t offset, int64_t bytes)
{
    return rbd_start(loop_default(),
                     (struct rbd_request){ .op = op, .bs = bs, .offset = offset, .bytes = bytes });
}

static int64_t write_object(BlockDriverState *bs, unsigned number, uint64_t position)
{
    QEMUIOVector *qiov = qiov_bytes(OBJECT, position);
    int64_t ret = rbd_write(bs, number * OBJECT, qiov);

    qiov_free(qiov);
    return ret;
}

/* A node that is flushed, of an image with these features and all objects. */
static void cached_node(BlockDriverState *bs, uint64_t features)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    fill_image();
    ceph_log_clear();
    rbd_set_dirty_age("1000");
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_flush(bs), 0);
    /* Takes the lock, so that the next write can be early. */
    CHECK_INT(write_object(bs, OBJECTS - 1, 0), 0);
    CHECK_INT(rbd_flush(bs), 0);
    if (features & CEPH_EXCLUSIVE_LOCK) {
        /* A thread announces the lock. */
        ceph_wait_for_log("notify ", 1);
    }
    /* Waits until the image's thread has read the header. */
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = bs });
    ceph_log_clear();
}

static bool object_has(uint64_t number, uint64_t position)
{
    size_t length = 0;
    const unsigned char *bytes = ceph_bytes(ceph_data(IMAGE, number), &length);

    return bytes && length == OBJECT && bytes[0] == ceph_byte(position) &&
           bytes[OBJECT - 1] == ceph_byte(position + OBJECT - 1);
}

/* Writes an object, whose write is in flight then. */
static void write_held(BlockDriverState *bs, unsigned number, uint64_t position)
{
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    CHECK_INT(write_object(bs, number, position), 0);
    CHECK_INT(ceph_wait_for_held(1), 1);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
}

TEST(rbd_flush_waits_for_early_writes)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *waiting;

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    write_held(&bs, 0, 7);
    waiting = start(&bs, R_FLUSH, 0, 0);
    co_wait_parked(waiting->co, 1);
    ceph_release_all();
    CHECK_INT(rbd_finish(waiting), 0);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

/* An OSD answers reads while a write waits, and does removals in a full pool. */
TEST(rbd_what_could_overtake_an_early_write_waits_for_it)
{
    static const enum rbd_op ops[] = { R_READ, R_ZERO, R_DISCARD, R_TRUNCATE };
    QEMUIOVector *qiov = qiov_flat(OBJECT);
    unsigned i;

    for (i = 0; i < sizeof(ops) / sizeof(ops[0]); i++) {
        BlockDriverState bs = { 0 };
        struct rbd_request *waiting;

        cached_node(&bs, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
        write_held(&bs, 0, 7);
        ceph_log_clear();
        waiting =
            rbd_start(loop_default(), (struct rbd_request){ .op = ops[i],
                                                            .bs = &bs,
                                                            .offset = ops[i] == R_TRUNCATE ? 2 * OBJECT : 0,
                                                            .bytes = OBJECT,
                                                            .qiov = qiov });
        co_wait_parked(waiting->co, 1);
        CHECK_TEXT(ceph_log(), "");
        ceph_release_all();
        CHECK(rbd_finish(waiting) >= 0);
        if (ops[i] == R_READ) {
            check_bytes(qiov, 0, OBJECT, 7);
        }
        CHECK_INT(rbd_flush(&bs), 0);
        if (ops[i] == R_ZERO || ops[i] == R_DISCARD) {
            check_hole(&bs, 0, OBJECT);
        } else {
            CHECK(object_has(0, 7));
        }
        rbd_close(&bs);
    }
    qiov_free(qiov);
}

TEST(rbd_other_objects_are_read_beside_an_early_write)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, 0);
    write_held(&bs, 0, 7);
    check_image(&bs, OBJECT, OBJECT, OBJECT);
    CHECK_INT(ceph_held(), 1);
    ceph_release_all();
    rbd_close(&bs);
}

TEST(rbd_early_write_that_is_refused_stays_in_the_cache)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EPERM);
    CHECK_INT(write_object(&bs, 0, 7), 0);
    CHECK_INT(rbd_flush(&bs), -EPERM);
    check_image(&bs, 0, OBJECT, 7);
    CHECK(rbd.inactivate(&bs) < 0);
    ceph_pass_objects();
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

TEST(rbd_flush_writes_an_early_write_that_fails_while_it_waits)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *waiting;

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, 1, EIO);
    write_held(&bs, 0, 7);
    waiting = start(&bs, R_FLUSH, 0, 0);
    co_wait_parked(waiting->co, 1);
    ceph_release_all();
    CHECK_INT(rbd_finish(waiting), 0);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

TEST(rbd_write_is_not_early_without_the_cxx_api)
{
    BlockDriverState bs = { 0 };

    ceph_without_sparse_reads();
    cached_node(&bs, 0);
    CHECK_INT(write_object(&bs, 0, 7), 0);
    CHECK_INT(ceph_log_count("write"), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

TEST(rbd_write_is_not_early_if_librados_may_give_it_up)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rados_osd_op_timeout", "30");
    cached_node(&bs, 0);
    CHECK_INT(write_object(&bs, 0, 7), 0);
    CHECK_INT(ceph_log_count("write"), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

TEST(rbd_write_is_not_early_from_when_on_librados_may_give_it_up)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, 0);
    ceph_configure("rados_osd_op_timeout", "30");
    CHECK_INT(write_object(&bs, 0, 7), 0);
    CHECK_INT(ceph_log_count("write"), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

/* With the operation that an OSD may still do. */
TEST(rbd_early_write_that_was_given_up_is_not_done_without_the_lock)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
    ceph_delay_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, 1, ETIMEDOUT);
    CHECK_INT(write_object(&bs, 0, 7), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    rbd_close(&bs);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    ceph_do_delayed();
}

/* An OSD that was nearly full may do the early one later. */
TEST(rbd_write_of_the_same_bytes_waits_for_an_early_one)
{
    static const unsigned char fua[] = { 0, 1 };
    unsigned i;

    for (i = 0; i < sizeof(fua); i++) {
        BlockDriverState bs = { 0 };
        QEMUIOVector *qiov = qiov_bytes(4096, 99);
        struct rbd_request *waiting;
        const unsigned char *bytes;
        size_t length = 0;

        cached_node(&bs, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
        write_held(&bs, 0, 7);
        waiting = rbd_start(loop_default(), (struct rbd_request){ .op = R_WRITE,
                                                                  .bs = &bs,
                                                                  .offset = 4096,
                                                                  .bytes = 4096,
                                                                  .qiov = qiov,
                                                                  .flags = fua[i] ? QBR_REQ_FUA : 0 });
        co_wait_parked(waiting->co, 1);
        ceph_release_all();
        CHECK_INT(rbd_finish(waiting), 0);
        CHECK_INT(rbd_flush(&bs), 0);
        bytes = ceph_bytes(ceph_data(IMAGE, 0), &length);
        CHECK(bytes[4095] == ceph_byte(7 + 4095) && bytes[4096] == ceph_byte(99) &&
              bytes[8192] == ceph_byte(7 + 8192));
        qiov_free(qiov);
        rbd_close(&bs);
    }
}

TEST(rbd_other_client_gets_the_lock_after_a_refused_early_write_was_repeated)
{
    BlockDriverState one = { 0 }, two = { 0 };

    cached_node(&one, CEPH_EXCLUSIVE_LOCK);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, 1, EPERM);
    CHECK_INT(write_object(&one, 0, 7), 0);
    rbd_open_ok(&two, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(write_object(&two, 1, 8), 0);
    CHECK(object_has(0, 7));
    rbd.close(&one);
    rbd_close(&two);
}

/* Fills the cache, mostly with early writes, and expects one more write to be written through. */
static void write_to_full_cache(const size_t *pieces)
{
    /* In objects: all of the cache, and all but its last MiB. */
    enum { ROOM = 64, EARLY = 48 };

    QEMUIOVector *qiov = qiov_bytes_in(pieces, ROOM);
    BlockDriverState bs = { 0 };
    unsigned i;

    ceph_configure("rbd_cache_max_dirty", "4194304");
    cached_node(&bs, 0);
    CHECK_INT(rbd_truncate(&bs, (ROOM + 1) * OBJECT), 0);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    for (i = 0; i < ROOM; i++) {
        CHECK_INT(write_object(&bs, i, i), 0);
        CHECK(i > EARLY || ceph_held() == (i < EARLY ? i + 1 : EARLY));
    }
    CHECK_INT(rbd_write(&bs, ROOM * OBJECT, qiov), 0);
    CHECK(object_has(ROOM, ROOM));
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_flush(&bs), 0);
    for (i = 0; i <= ROOM; i++) {
        CHECK(object_has(i, i));
    }
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_early_writes_and_dirty_bytes_share_the_cache)
{
    write_to_full_cache((const size_t[]) { OBJECT, 0 });
}

TEST(rbd_scattered_write_does_not_wait_for_room_that_early_writes_have)
{
    write_to_full_cache((const size_t[]) { 4096, OBJECT - 4096, 0 });
}

TEST(rbd_large_writes_to_new_objects_do_not_wait_for_their_marks)
{
    enum { MIB = 1 << 20, COUNT = 16 };

    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, 32 * MIB, 22, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NO_FLUSH);
    rbd_become_writer(&bs);
    clock_pass(0);
    ceph_hold_object(ceph_map(IMAGE));
    for (int i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_write_at(&bs, i * MIB, MIB, i), 0);
    }
    CHECK_INT(ceph_log_count("write"), 0);
    ceph_hold_object("");
    ceph_release_all();
    CHECK_INT(rbd_flush(&bs), 0);
    for (int i = 0; i < COUNT; i++) {
        check_image(&bs, i * MIB, 512, i);
    }
    rbd_close(&bs);
}

TEST(rbd_write_to_new_objects_that_is_larger_than_the_cache_is_written_through)
{
    enum { MIB = 1 << 20, LENGTH = 28 * MIB };

    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, 32 * MIB, 22, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NO_FLUSH);
    rbd_become_writer(&bs);
    clock_pass(0);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_ANY, 0, 1, EIO);
    CHECK_INT(rbd_write_at(&bs, 0, LENGTH, 1), -EIO);
    CHECK_INT(rbd_flush(&bs), 0);
    rbd_close(&bs);
    warnings_keep(0);
}

TEST(rbd_early_write_that_cannot_be_submitted_is_cached)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, 0);
    ceph_fail_some(CEPH_WRITE_OP, 0, 1, ENOMEM);
    CHECK_INT(write_object(&bs, 0, 7), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

TEST(rbd_node_becomes_inactive_when_a_slow_early_write_is_durable)
{
    BlockDriverState bs = { 0 };

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
    write_held(&bs, 0, 7);
    outage_ends_after(4);
    CHECK_INT(rbd.inactivate(&bs), 0);
    CHECK(object_has(0, 7));
    rbd_close(&bs);
}

TEST(rbd_lost_bytes_are_reported_also_after_a_node_had_to_stay_active)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(4096);

    cached_node(&bs, CEPH_EXCLUSIVE_LOCK);
    ceph_fail_object("rbd_data", CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EPERM);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    CHECK_INT(rbd.inactivate(&bs), -EIO);
    ceph_pass_objects();
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(rbd_write(&bs, OBJECT, qiov), 0);
    ceph_block(ceph_last_client());
    CHECK(rbd_flush(&bs) < 0);
    CHECK_CONTAINS(last_error_reported(), "4096 bytes of acknowledged writes");
    qiov_free(qiov);
    rbd_close(&bs);
}

/* The other node reads what was written, as it has the lock only then. */
TEST(rbd_lock_goes_back_after_early_writes)
{
    BlockDriverState one = { 0 }, two = { 0 };
    unsigned i;

    cached_node(&one, CEPH_EXCLUSIVE_LOCK);
    rbd_open_ok(&two, IMAGE_OPTIONS, QBR_O_RDWR);
    for (i = 0; i < test_rounds(30); i++) {
        CHECK_INT(write_object(&one, 0, i), 0);
        CHECK_INT(write_object(&one, 0, i + 1), 0);
        CHECK_INT(write_object(&two, 1, i), 0);
        check_image(&two, 0, OBJECT, i + 1);
    }
    rbd.close(&one);
    rbd_close(&two);
    take_warnings_of_turns();
}
