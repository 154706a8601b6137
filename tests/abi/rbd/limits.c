/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Limits of requests and bytes per second. A request that has to wait for a limit of one byte per second
 * never ends by itself.
 */

#include "rbd.h"

enum { BLOCK = 4096, DEPTH = 50 };

static void open_limited(BlockDriverState *bs, const char *key, const char *value)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_image();
    ceph_image_setting(IMAGE, key, value);
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
}

static struct rbd_request *start(BlockDriverState *bs, enum rbd_op op, QEMUIOVector *qiov)
{
    return rbd_start(loop_default(),
                     (struct rbd_request){ .op = op, .bs = bs, .bytes = BLOCK, .qiov = qiov });
}

/* Starts a request, and returns when it has looked twice whether it may go on. */
static struct rbd_request *start_waiting(BlockDriverState *bs, enum rbd_op op, QEMUIOVector *qiov)
{
    struct rbd_request *request = start(bs, op, qiov);

    co_wait_parked(request->co, 3);
    return request;
}

static void drain(BlockDriverState *bs, struct rbd_request *request)
{
    bs->draining = true;
    CHECK_INT(rbd_finish(request), 0);
    bs->draining = false;
}

/* The seconds that DEPTH requests take side by side. */
static double seconds_of(BlockDriverState *bs, enum rbd_op op)
{
    struct rbd_request *requests[DEPTH];
    QEMUIOVector *qiovs[DEPTH];
    double begin = test_now();
    unsigned i;

    for (i = 0; i < DEPTH; i++) {
        qiovs[i] = qiov_bytes(BLOCK, 0);
        requests[i] = start(bs, op, qiovs[i]);
    }
    for (i = 0; i < DEPTH; i++) {
        CHECK_INT(rbd_finish(requests[i]), 0);
        qiov_free(qiovs[i]);
    }
    return test_now() - begin;
}

static void check_rate(const char *key, const char *hundred_requests, enum rbd_op op)
{
    BlockDriverState bs = { 0 };
    double seconds;

    open_limited(&bs, key, hundred_requests);
    seconds = seconds_of(&bs, op);
    CHECK(seconds >= DEPTH / 100.0 && seconds < 1.1 * DEPTH / 100.0);
    rbd_close(&bs);
}

TEST(rbd_limit_of_requests_delays_zero_writes)
{
    check_rate("rbd_qos_iops_limit", "100", R_ZERO);
}

TEST(rbd_limit_of_read_requests_delays_reads)
{
    check_rate("rbd_qos_read_iops_limit", "100", R_READ);
}

TEST(rbd_limit_of_write_requests_delays_writes_that_could_be_merged)
{
    check_rate("rbd_qos_write_iops_limit", "100", R_WRITE);
}

TEST(rbd_limit_of_bytes_delays_reads)
{
    check_rate("rbd_qos_bps_limit", "409600", R_READ);
}

TEST(rbd_limit_of_written_bytes_delays_discards)
{
    check_rate("rbd_qos_write_bps_limit", "409600", R_DISCARD);
}

TEST(rbd_limit_delays_cached_writes)
{
    ceph_configure("rbd_cache_writethrough_until_flush", "false");
    check_rate("rbd_qos_iops_limit", "100", R_WRITE);
}

TEST(rbd_limit_with_a_burst_allows_the_rate_of_the_burst)
{
    BlockDriverState bs = { 0 };

    ceph_pool_setting("rbd_qos_bps_burst", "409600");
    open_limited(&bs, "rbd_qos_bps_limit", "1");
    CHECK(seconds_of(&bs, R_READ) >= DEPTH / 100.0);
    rbd_close(&bs);
}

/* All requests run in one event loop. */
TEST(rbd_limit_of_reads_delays_no_other_request)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    open_limited(&bs, "rbd_qos_read_bps_limit", "1");
    read = start_waiting(&bs, R_READ, qiov);
    seconds_of(&bs, R_WRITE);
    seconds_of(&bs, R_FLUSH);
    CHECK_INT(rbd_truncate(&bs, 2 * OBJECTS * OBJECT), 0);
    drain(&bs, read);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_limit_leaves_out_excluded_requests)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    ceph_pool_setting("rbd_qos_exclude_ops", "read, discard");
    open_limited(&bs, "rbd_qos_bps_limit", "1");
    write = start_waiting(&bs, R_WRITE, qiov);
    seconds_of(&bs, R_READ);
    seconds_of(&bs, R_DISCARD);
    seconds_of(&bs, R_ZERO);
    CHECK_INT(ceph_count(CEPH_WRITE), 0);
    drain(&bs, write);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_limit_does_not_hold_up_a_drain_and_counts_afterwards)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);

    open_limited(&bs, "rbd_qos_bps_limit", "1");
    drain(&bs, start_waiting(&bs, R_WRITE, qiov));
    CHECK_INT(ceph_count(CEPH_WRITE), 1);
    drain(&bs, start_waiting(&bs, R_WRITE, qiov));
    rbd_close(&bs);
    qiov_free(qiov);
}

/* The refresh that brings the change must not wait for the request either. */
TEST(rbd_limit_that_is_lifted_frees_the_requests_that_wait)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    open_limited(&bs, "rbd_qos_bps_limit", "1");
    write = start_waiting(&bs, R_WRITE, qiov);
    ceph_image_setting(IMAGE, "rbd_qos_bps_limit", NULL);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_INT(rbd_finish(write), 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_limit_lets_a_discard_pass_writes_that_wait_for_space)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *writes[8];
    unsigned i;

    open_limited(&bs, "rbd_qos_iops_limit", "100");
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    for (i = 0; i < 8; i++) {
        writes[i] = rbd_start_write(&bs, i * OBJECT, qiov);
    }
    ceph_wait_for_held(8);
    CHECK_INT(rbd_discard(&bs, 9 * OBJECT, OBJECT), 0);
    CHECK_INT(ceph_count(CEPH_REMOVE), 1);
    ceph_release_all();
    for (i = 0; i < 8; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
    }
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_limit_is_named_when_a_request_has_waited_for_long)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    ceph_configure("osd_op_complaint_time", "0.5");
    open_limited(&bs, "rbd_qos_write_bps_limit", "1");
    write = start(&bs, R_WRITE, qiov);
    CHECK_CONTAINS(warning_wait(), " s for the limit rbd_qos_write_bps_limit");
    drain(&bs, write);
    CHECK_CONTAINS(warning_wait(), "requests go on");
    rbd_close(&bs);
    qiov_free(qiov);
}
