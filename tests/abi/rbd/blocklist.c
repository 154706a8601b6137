/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* A blocklisting that ends: the node continues if the lock is still its own, and writes nothing otherwise. */

#include "map.h"

#include "../host/thread.h"
#include "../stats.h"

#define BLOCK 4096

/*
 * Acknowledges a small write and one of a whole object, which the cluster refuses. Returns the number of the
 * client.
 */
static uint64_t blocklist_with_cached_writes(BlockDriverState *bs)
{
    rbd_set_dirty_age("1000");
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_write_at(bs, 0, 2 * OBJECT, 0), 0);
    CHECK_INT(rbd_flush(bs), 0);
    ceph_block(ceph_last_client());
    CHECK_INT(rbd_write_at(bs, 0, BLOCK, 1), 0);
    CHECK_INT(rbd_write_at(bs, OBJECT, OBJECT, 2), 0);
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    CHECK_INT(rbd_flush(bs), -ESHUTDOWN);
    CHECK_INT(rbd_flush(bs), -ESHUTDOWN);
    return ceph_last_client();
}

static void continues(BlockDriverState *bs)
{
    uint64_t client = blocklist_with_cached_writes(bs);

    ceph_unblock(client);
    CHECK_INT(rbd_flush(bs), 0);
    CHECK_CONTAINS(warning_take(), "no longer blocklisted, and continues");
    CHECK_INT(ceph_lock_holder(IMAGE), client);
    CHECK_INT(ceph_watches(ceph_header(IMAGE)), 1);
    CHECK_INT(ceph_log_count(" unlock ["), 0);
    CHECK_INT(rbd_write_at(bs, 2 * OBJECT, BLOCK, 3), 0);
    rbd_close(bs);
    rbd_open_ok(bs, IMAGE_OPTIONS, 0);
    check_image(bs, 0, BLOCK, 1);
    check_image(bs, OBJECT, OBJECT, 2);
    check_image(bs, 2 * OBJECT, BLOCK, 3);
    rbd_close(bs);
}

/* Nothing that QEMU may do next writes a byte. */
static void stays_down(BlockDriverState *bs, uint64_t client, const char *reason)
{
    QEMUIOVector *qiov = qiov_flat(BLOCK);

    ceph_unblock(client);
    check_hole(bs, 3 * OBJECT, BLOCK);
    CHECK_CONTAINS(last_error_reported(), reason);
    ceph_log_clear();
    /* The cache has these bytes. */
    CHECK_INT(rbd_read(bs, 0, qiov), -ESHUTDOWN);
    CHECK_INT(rbd_flush(bs), -ESHUTDOWN);
    CHECK_INT(rbd_write_at(bs, 0, BLOCK, 4), -ESHUTDOWN);
    CHECK(rbd.inactivate(bs) < 0);
    rbd_close(bs);
    CHECK_INT(ceph_log_count("rbd_data."), 0);
    qiov_free(qiov);
}

TEST(rbd_owner_continues_with_its_cached_writes_when_its_blocklisting_ends)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    continues(&bs);
    CHECK_INT(ceph_flags(IMAGE), 0);
}

TEST(rbd_owner_of_a_journal_continues_when_its_blocklisting_ends)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    ceph_journal(IMAGE, 14, 2);
    continues(&bs);
    CHECK_TEXT(ceph_mirror_difference(), "");
}

TEST(rbd_blocklisted_client_stays_down_after_another_one_has_had_the_lock)
{
    BlockDriverState bs = { 0 }, other = { 0 };
    uint64_t client;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    client = blocklist_with_cached_writes(&bs);
    rbd_open_ok(&other, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_write_at(&other, 0, BLOCK, 9), 0);
    rbd.close(&other);
    stays_down(&bs, client, "it does not own the exclusive lock");
}

TEST(rbd_blocklisted_writer_of_an_image_without_a_lock_stays_down)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), 0);
    ceph_block(ceph_last_client());
    CHECK_INT(rbd_flush(&bs), -ESHUTDOWN);
    stays_down(&bs, ceph_last_client(), "the image has no exclusive lock");
}

TEST(rbd_lock_that_is_broken_during_the_recovery_keeps_the_node_down)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *flushing;
    unsigned watches;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    ceph_unblock(blocklist_with_cached_writes(&bs));
    watches = ceph_count(CEPH_WATCH);
    ceph_close_gate(CEPH_WATCH);
    ceph_log_clear();
    flushing = rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = &bs });
    ceph_wait_for_log("get_info", 1);
    ceph_wait_for(CEPH_WATCH, watches + 1);
    ceph_lock_as(IMAGE, 0, "", "");
    ceph_open_gate(CEPH_WATCH);
    CHECK_INT(rbd_finish(flushing), -ESHUTDOWN);
    rbd_close(&bs);
    CHECK_INT(ceph_log_count("rbd_data."), 0);
    /* The new watch may find the loss of the lock first. */
    warnings_keep(0);
}

TEST(rbd_client_that_stays_down_does_not_take_a_lock_that_becomes_free)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), 0);
    /* The entry goes before the watch is lost. */
    ceph_fail_object("rbd_data.", CEPH_ANY, 0, 1, ESHUTDOWN);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 2), -ESHUTDOWN);
    rbd_open_ok(&other, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_write_at(&other, 0, BLOCK, 9), 0);
    rbd.close(&other);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 2), -ESHUTDOWN);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    rbd_close(&bs);
}

TEST(rbd_paused_owner_whose_watch_has_outlasted_the_blocklisting_hands_the_lock_over)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    rbd_set_dirty_age("1000");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), 0);
    ceph_fail_object("rbd_data.", CEPH_ANY, 0, 1, ESHUTDOWN);
    CHECK_INT(rbd_flush(&bs), -ESHUTDOWN);
    rbd_open_ok(&other, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_write_at(&other, BLOCK, BLOCK, 9), 0);
    check_image(&other, 0, BLOCK, 1);
    CHECK_CONTAINS(warning_take(), "no longer blocklisted, and continues");
    rbd.close(&other);
    rbd_close(&bs);
}

TEST(rbd_reader_continues_when_its_blocklisting_ends)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    ceph_block(ceph_last_client());
    CHECK_INT(rbd_read(&bs, 0, qiov), -ESHUTDOWN);
    ceph_unblock(ceph_last_client());
    check_image(&bs, 0, BLOCK, 0);
    CHECK_CONTAINS(warning_take(), "the node only reads");
    rbd_close(&bs);
    qiov_free(qiov);
}

/* libvirt opens the node of a read-only disk for writing, too. */
static void reads_again(uint64_t features)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    int64_t pnum, map;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    fill_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_block(ceph_last_client());
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    CHECK_INT(rbd_read(&bs, 0, qiov), -ESHUTDOWN);
    ceph_unblock(ceph_last_client());
    check_image(&bs, 0, OBJECTS * OBJECT, 0);
    CHECK(
        rbd_run((struct rbd_request){
            .op = R_STATUS, .bs = &bs, .bytes = OBJECT, .mode = QBR_WANT_ZERO, .pnum = &pnum, .map = &map }) >
        0);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 4), -ESHUTDOWN);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_writable_node_that_has_only_read_reads_again_when_its_blocklisting_ends)
{
    reads_again(CEPH_EXCLUSIVE_LOCK);
}

TEST(rbd_writable_node_without_a_lock_reads_again_when_its_blocklisting_ends)
{
    reads_again(CEPH_LAYERING);
}

/* --- The lock is broken, and the entry expires before its owner notices anything ------------------------ */

#define MINUTE (60 * 1000)

static void open_owner(BlockDriverState *bs)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    rbd_set_dirty_age("1000");
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_write_at(bs, 0, BLOCK, 1), 0);
    CHECK_INT(rbd_flush(bs), 0);
}

static void check_is_down(BlockDriverState *bs)
{
    ceph_log_clear();
    CHECK_INT(rbd_write_at(bs, OBJECT, BLOCK, 2), -ESHUTDOWN);
    CHECK_INT(rbd_discard(bs, 0, OBJECT), -ESHUTDOWN);
    CHECK_INT(rbd_truncate(bs, 0), -ESHUTDOWN);
    CHECK_CONTAINS(last_error_reported(), "has lost its exclusive lock, and stays down");
    CHECK_INT(ceph_log_count("rbd_data."), 0);
    check_image(bs, 0, BLOCK, 1);
    rbd_close(bs);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
}

TEST(rbd_writer_whose_lock_was_broken_with_its_watch_stays_down)
{
    BlockDriverState bs = { 0 };

    open_owner(&bs);
    ceph_lock_as(IMAGE, 0, "", "");
    CHECK_INT(ceph_break_watches(ceph_header(IMAGE), ENOTCONN), 1);
    WAIT_UNTIL(errors_reported());
    check_is_down(&bs);
}

TEST(rbd_write_before_the_new_watch_finds_that_the_lock_was_broken)
{
    BlockDriverState bs = { 0 };

    open_owner(&bs);
    ceph_lock_as(IMAGE, 0, "", "");
    ceph_close_gate(CEPH_WATCH);
    CHECK_INT(ceph_break_watches(ceph_header(IMAGE), ENOTCONN), 1);
    CHECK_INT(rbd_write_at(&bs, OBJECT, BLOCK, 2), -ESHUTDOWN);
    ceph_open_gate(CEPH_WATCH);
    check_is_down(&bs);
}

TEST(rbd_thawed_writer_whose_lock_was_broken_stays_down)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rbd_blocklist_expire_seconds", "20");
    open_owner(&bs);
    ceph_lock_as(IMAGE, 0, "", "");
    ceph_age_watches(MINUTE);
    check_is_down(&bs);
}

TEST(rbd_writer_whose_lock_was_broken_while_its_host_was_suspended_stays_down)
{
    BlockDriverState bs = { 0 };

    open_owner(&bs);
    ceph_lock_as(IMAGE, 0, "", "");
    clock_suspend(2 * 3600);
    /* The library's clock has stood still, so the watch looks fresh. */
    clock_pass(2);
    check_is_down(&bs);
}

TEST(rbd_thawed_writer_whose_lock_was_broken_writes_nothing_back)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rbd_blocklist_expire_seconds", "20");
    open_owner(&bs);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 2), 0);
    ceph_lock_as(IMAGE, 0, "", "");
    ceph_age_watches(MINUTE);
    ceph_log_clear();
    CHECK_INT(rbd_flush(&bs), -ESHUTDOWN);
    rbd_close(&bs);
    CHECK_INT(ceph_log_count("rbd_data."), 0);
}

TEST(rbd_thawed_writer_that_still_has_its_lock_asks_and_continues)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rbd_blocklist_expire_seconds", "20");
    open_owner(&bs);
    ceph_age_watches(MINUTE);
    ceph_age_watches(0);
    ceph_log_clear();
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 2), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(ceph_log_count("get_info"), 1);
    CHECK_INT(ceph_log_count("lock ["), 0);
    rbd_close(&bs);
}
