/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* A client without a watch may be alive while the pool is full, and in the moments afterwards. */

#include "map.h"

#include "../host/thread.h"
#include "../stats.h"

#define HANDLE 77
#define WARNING "its pool is full, so a client without a watch may be alive"
#define WAIT "time to renew their watches"

/* The other client owns the lock, and has no watch. */
static void open_beside_an_absent_owner(BlockDriverState *bs, const char *map_options)
{
    mapped_image();
    ceph_image_setting(IMAGE, "rbd_default_map_options", map_options);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
}

static void check_owner_is_untouched(void)
{
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), CEPH_STRANGER);
}

TEST(rbd_write_waits_for_space_before_it_breaks_a_lock)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 0);
    struct rbd_request *write;

    open_beside_an_absent_owner(&bs, "rw");
    ceph_full(EDQUOT);
    write = rbd_start_write(&bs, 0, qiov);
    CHECK_CONTAINS(warning_wait(), WARNING);
    check_owner_is_untouched();
    ceph_full(0);
    CHECK_INT(rbd_finish(write), 0);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 1);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_write_with_abort_on_full_fails_instead_of_breaking_a_lock)
{
    BlockDriverState bs = { 0 };

    open_beside_an_absent_owner(&bs, "abort_on_full");
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, 0, 512, 0), -ENOSPC);
    CHECK_INT(rbd_discard(&bs, 0, OBJECT), -ENOSPC);
    CHECK_CONTAINS(warning_take(), WARNING);
    check_owner_is_untouched();
    rbd_close(&bs);
}

TEST(rbd_owner_that_renews_its_watch_after_the_first_look_keeps_its_lock)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 0);
    struct rbd_request *growth;
    unsigned probes;

    ceph_configure("rbd_mtime_update_interval", "0");
    open_beside_an_absent_owner(&bs, "rw");
    probes = ceph_count(CEPH_WRITE_OP);
    /* This write fails beside a live owner. */
    growth = rbd_start_write(&bs, OBJECTS * OBJECT, qiov);
    ceph_wait_for(CEPH_WRITE_OP, probes + 1);
    ceph_stranger(ceph_header(IMAGE), HANDLE, "", 0);
    CHECK_INT(rbd_finish(growth), -EROFS);
    qiov_free(qiov);
    check_owner_is_untouched();
    ceph_stranger(NULL, 0, NULL, 0);
    rbd_close(&bs);
}

TEST(rbd_pool_that_fills_again_before_the_owner_has_had_its_time_keeps_the_lock)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 0);
    struct rbd_request *write;
    unsigned probes;

    ceph_configure("rbd_mtime_update_interval", "0");
    open_beside_an_absent_owner(&bs, "abort_on_full");
    probes = ceph_count(CEPH_WRITE_OP);
    write = rbd_start_write(&bs, 0, qiov);
    ceph_wait_for(CEPH_WRITE_OP, probes + 2);
    ceph_full(ENOSPC);
    CHECK_INT(rbd_finish(write), -ENOSPC);
    CHECK_CONTAINS(warning_take(), WARNING);
    check_owner_is_untouched();
    rbd_close(&bs);
    qiov_free(qiov);
}

/* Longer than the driver relies on a renewed watch. */
#define WATCH_LIFE_IS_OVER 21

/* Starts a write, and holds its request for the lock that follows the wait for renewals. */
static struct rbd_request *write_until_second_list(BlockDriverState *bs, QEMUIOVector *qiov)
{
    struct rbd_request *write;

    open_beside_an_absent_owner(bs, "rw");
    ceph_mode(CEPH_NOTIFY, CEPH_WHEN_RELEASED);
    write = rbd_start_write(bs, 0, qiov);
    ceph_wait_for_held(1);
    ceph_release(0);
    ceph_wait_for_held(1);
    return write;
}

TEST(rbd_slow_check_for_space_does_not_outdate_a_list_of_watchers)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 0);
    struct rbd_request *write = write_until_second_list(&bs, qiov);

    ceph_mode(CEPH_ANY, CEPH_WHEN_RELEASED);
    ceph_release(0);
    outage_ends_after(WATCH_LIFE_IS_OVER);
    CHECK_INT(rbd_finish(write), 0);
    CHECK_INT(stats_count_events(WAIT), 1);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 1);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* The pool may have been full while the request was on its way. */
TEST(rbd_late_list_of_watchers_gives_the_owner_time_again)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 0);
    struct rbd_request *write = write_until_second_list(&bs, qiov);

    outage_ends_after(WATCH_LIFE_IS_OVER);
    CHECK_INT(rbd_finish(write), 0);
    CHECK_INT(stats_count_events(WAIT), 2);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* The owner closes the image between the request's look at the lock and its list of watchers. */
static void check_no_wait_for_an_owner_that_leaves(struct rbd_request request)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *started;

    open_beside_an_absent_owner(&bs, "rw");
    ceph_mode(CEPH_NOTIFY, CEPH_WHEN_RELEASED);
    request.bs = &bs;
    started = rbd_start(loop_default(), request);
    ceph_wait_for_held(1);
    ceph_lock_as(IMAGE, 0, "", "");
    outage_ends_after(0);
    CHECK_INT(rbd_finish(started), 0);
    CHECK_INT(stats_count_events(WAIT), 0);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    rbd_close(&bs);
}

TEST(rbd_write_does_not_wait_for_an_owner_that_has_left)
{
    QEMUIOVector *qiov = qiov_bytes(512, 0);

    check_no_wait_for_an_owner_that_leaves((struct rbd_request){ .op = R_WRITE, .bytes = 512, .qiov = qiov });
    qiov_free(qiov);
}

TEST(rbd_forwarded_operation_does_not_wait_for_an_owner_that_has_left)
{
    check_no_wait_for_an_owner_that_leaves(
        (struct rbd_request){ .op = R_TRUNCATE, .offset = 2 * OBJECTS * OBJECT });
}
