/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* A deep queue of requests needs the header. They share a few reads, but none that began before they came. */

#include "rbd.h"

#include "../stats.h"

enum { BLOCK = 4096, DEPTH = 64 };

/* A count of 0 means that the test counts the wrong operations. */
static bool is_from_one_to(unsigned most, unsigned count)
{
    return count >= 1 && count <= most;
}

/* Returns when the request waits. */
static struct rbd_request *start(BlockDriverState *bs, enum rbd_op op, int64_t offset, QEMUIOVector *block)
{
    struct rbd_request *request = rbd_start(
        loop_default(),
        (struct rbd_request){ .op = op, .bs = bs, .offset = offset, .bytes = BLOCK, .qiov = block });

    co_wait_parked(request->co, 1);
    return request;
}

static void release(void)
{
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    ceph_hold_object("");
    ceph_release_all();
}

/* Sends DEPTH requests while the header's replies are held. Returns how often the header was read. */
static unsigned reads_for_a_queue(BlockDriverState *bs, enum rbd_op op, int result)
{
    QEMUIOVector *block = qiov_bytes(BLOCK, 1);
    struct rbd_request *requests[DEPTH];

    ceph_log_clear();
    for (unsigned i = 0; i < DEPTH; i++) {
        requests[i] = start(bs, op, OBJECT + i * BLOCK, block);
    }
    release();
    for (unsigned i = 0; i < DEPTH; i++) {
        CHECK_INT(rbd_finish(requests[i]), result);
    }
    qiov_free(block);
    return ceph_log_count("get_snapcontext");
}

static void check_snapshot_beside_a_queue(enum rbd_op op, unsigned most)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *block = qiov_bytes(BLOCK, 1);
    struct rbd_request *write;
    size_t length;

    ceph_configure("rbd_discard_granularity_bytes", "4096");
    rbd_node(&bs);
    fill_image();
    ceph_hold_object(ceph_data(IMAGE, 0));
    write = start(&bs, R_WRITE, 0, block);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    ceph_snapshot(IMAGE, "one");
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    ceph_wait_for_held(2);
    CHECK(is_from_one_to(most, reads_for_a_queue(&bs, op, 0)));
    CHECK_INT(rbd_finish(write), 0);
    for (unsigned object = 1; object <= DEPTH * BLOCK / OBJECT; object++) {
        const unsigned char *kept = ceph_bytes_at(ceph_data(IMAGE, object), 1, &length);

        CHECK(kept && length == OBJECT);
        for (size_t at = 0; at < length; at++) {
            CHECK_INT(kept[at], ceph_byte(object * OBJECT + at));
        }
    }
    rbd_close(&bs);
    qiov_free(block);
}

/* The worker's comparison, that of the queue, and the refresh. */
TEST(rbd_queue_of_writes_reads_a_changed_header_three_times)
{
    check_snapshot_beside_a_queue(R_WRITE, 3);
}

/* The first discard doesn't wait for the worker's comparison. */
TEST(rbd_queue_of_discards_reads_a_changed_header_four_times)
{
    check_snapshot_beside_a_queue(R_DISCARD, 4);
}

/* Returns when the node has refreshed, and no new watch can be registered. */
static void open_without_a_watch(BlockDriverState *bs, int flags)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, 0);
    ceph_snapshot(IMAGE, "one");
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR | flags);
    CHECK_INT(rbd_flush(bs), 0);
    ceph_fail(CEPH_WATCH, ETIMEDOUT);
    CHECK_INT(ceph_break_watches(ceph_header(IMAGE), ENOTCONN), 1);
    CHECK_INT(rbd_write_at(bs, 0, BLOCK, 0), 0);
    CHECK_INT(rbd_flush(bs), 0);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
}

static void check_queue_without_a_watch(int flags)
{
    BlockDriverState bs = { 0 };

    rbd_set_dirty_age("1000");
    open_without_a_watch(&bs, flags);
    /* The first write, the others, and perhaps a write-back. */
    CHECK(is_from_one_to(3, reads_for_a_queue(&bs, R_WRITE, 0)));
    ceph_fail(CEPH_WATCH, 0);
    rbd_close(&bs);
}

TEST(rbd_queue_of_writes_without_a_watch_shares_its_reads_of_the_header)
{
    check_queue_without_a_watch(QBR_O_NOCACHE);
}

TEST(rbd_queue_of_cached_writes_without_a_watch_shares_its_reads_of_the_header)
{
    check_queue_without_a_watch(0);
}

TEST(rbd_queue_of_writes_without_a_watch_shares_the_refresh_after_a_change)
{
    BlockDriverState bs = { 0 };

    open_without_a_watch(&bs, QBR_O_NOCACHE);
    ceph_snapshot(IMAGE, "two");
    CHECK(is_from_one_to(3, reads_for_a_queue(&bs, R_WRITE, 0)));
    CHECK_INT(ceph_log_count("[1:1]"), 0);
    ceph_fail(CEPH_WATCH, 0);
    rbd_close(&bs);
}

/*
 * With rados_osd_op_timeout, each operation on a header that is unreachable takes that long. Without a watch
 * the worker reads nothing.
 */
static void check_timeouts(enum rbd_op op)
{
    BlockDriverState bs = { 0 };
    unsigned before;

    open_without_a_watch(&bs, QBR_O_NOCACHE);
    before = ceph_count(CEPH_READ_OP);
    ceph_fail_object("rbd_header.", CEPH_READ_OP, 0, CEPH_FOR_EVER, ETIMEDOUT);
    reads_for_a_queue(&bs, op, -ETIMEDOUT);
    CHECK(is_from_one_to(3, ceph_count(CEPH_READ_OP) - before));
    ceph_pass_objects();
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), 0);
    ceph_fail(CEPH_WATCH, 0);
    rbd_close(&bs);
}

TEST(rbd_queue_of_writes_times_out_together)
{
    check_timeouts(R_WRITE);
}

TEST(rbd_queue_of_discards_times_out_together)
{
    check_timeouts(R_DISCARD);
}

TEST(rbd_queue_of_writes_that_needs_the_lock_times_out_together)
{
    BlockDriverState bs = { 0 };
    unsigned before;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    before = ceph_count(CEPH_WRITE_OP);
    ceph_hold_object(ceph_header(IMAGE));
    ceph_fail_object("rbd_header.", CEPH_WRITE_OP, 0, CEPH_FOR_EVER, ETIMEDOUT);
    reads_for_a_queue(&bs, R_WRITE, -ETIMEDOUT);
    /* Two attempts; the worker tries to release a lock that they may have got. */
    CHECK(is_from_one_to(DEPTH / 4 - 1, ceph_count(CEPH_WRITE_OP) - before));
    ceph_pass_objects();
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), 0);
    rbd_close(&bs);
}

static void check_snapshot_during_a_comparison(enum rbd_op op)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *block = qiov_bytes(BLOCK, 1);
    struct rbd_request *early, *late;

    ceph_configure("rbd_discard_granularity_bytes", "4096");
    open_without_a_watch(&bs, QBR_O_NOCACHE);
    fill_image();
    early = start(&bs, op, OBJECT, block);
    /* The first operation has the snapshot context, and the second one describes its snapshots. */
    CHECK(ceph_release(0));
    ceph_wait_for_held(1);
    ceph_snapshot(IMAGE, "two");
    late = start(&bs, op, 2 * OBJECT, block);
    release();
    CHECK_INT(rbd_finish(early), 0);
    CHECK_INT(rbd_finish(late), 0);
    ceph_fail(CEPH_WATCH, 0);
    rbd_close(&bs);
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=two", 0);
    check_image(&bs, 2 * OBJECT, BLOCK, 2 * OBJECT);
    rbd_close(&bs);
    qiov_free(block);
}

TEST(rbd_queued_write_keeps_a_snapshot_that_the_running_comparison_has_missed)
{
    check_snapshot_during_a_comparison(R_WRITE);
}

TEST(rbd_queued_discard_keeps_a_snapshot_that_the_running_comparison_has_missed)
{
    check_snapshot_during_a_comparison(R_DISCARD);
}

TEST(rbd_unchanged_header_after_a_changed_one_holds_up_no_discard_in_a_full_pool)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *block = qiov_bytes(BLOCK, 1);
    struct rbd_request *write;

    rbd_node(&bs);
    ceph_hold_object(ceph_data(IMAGE, 0));
    write = start(&bs, R_WRITE, 0, block);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    ceph_resize(IMAGE, 2 * OBJECTS * OBJECT);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    ceph_wait_for_held(2);
    reads_for_a_queue(&bs, R_WRITE, 0);
    CHECK_INT(rbd_finish(write), 0);
    CHECK_INT(rbd.getlength(&bs), 2 * OBJECTS * OBJECT);

    ceph_full(EDQUOT);
    write = start(&bs, R_WRITE, 0, block);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_INT(rbd_discard(&bs, OBJECT, OBJECT), 0);
    WAIT_UNTIL(stats_has_event("the header is read, and is unchanged"));
    CHECK_INT(rbd_discard(&bs, 2 * OBJECT, OBJECT), 0);
    check_hole(&bs, OBJECT, 2 * OBJECT);
    ceph_full(0);
    CHECK_INT(rbd_finish(write), 0);
    rbd_close(&bs);
    qiov_free(block);
}
