/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Reads and block status with an object map. */

#include "map.h"
#include "operator.h"

#include <sched.h>

#include "../host/thread.h"

/* --- Reads ---------------------------------------------------------------------------------------------- */

TEST(rbd_reads_of_absent_objects_ask_nobody)
{
    BlockDriverState bs = { 0 };

    mapped_node(&bs);
    check_hole(&bs, 5 * OBJECT, 512);
    check_hole(&bs, 5 * OBJECT + 100, 3 * OBJECT);
    CHECK_TEXT(ceph_log(), "");
    rbd_close(&bs);
}

TEST(rbd_read_over_objects_asks_those_that_are_there)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *bounced = qiov_new((const size_t[]) { 1000, 2 * OBJECT, 24, 0 });
    QEMUIOVector *qiov = qiov_flat(4 * OBJECT);

    mapped_node(&bs);
    CHECK_INT(rbd_read(&bs, 0, qiov), 0);
    CHECK_INT(ceph_log_count("read rbd_data"), 1);
    check_bytes(qiov, 0, 512, 0);
    check_zeroes(qiov, 512, 4 * OBJECT - 512);
    CHECK_INT(rbd_read(&bs, 0, bounced), 0);
    CHECK_INT(ceph_log_count("read rbd_data"), 2);
    check_bytes(bounced, 0, 512, 0);
    check_zeroes(bounced, 512, bounced->size - 512);
    rbd_close(&bs);
    qiov_free(qiov);
    qiov_free(bounced);
}

TEST(rbd_reads_without_the_lock_do_not_rely_on_the_map)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_log_clear();
    check_hole(&bs, 5 * OBJECT, 512);
    CHECK_INT(ceph_log_count("read rbd_data"), 1);
    CHECK_INT(write_object(&bs, 0), 0);
    CHECK_INT(rbd.inactivate(&bs), 0);
    ceph_log_clear();
    check_hole(&bs, 5 * OBJECT, 512);
    CHECK_INT(ceph_log_count("read rbd_data"), 1);
    rbd_close(&bs);
}

TEST(rbd_reads_with_a_map_that_is_marked_as_wrong_ask)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    fill_image();
    ceph_set_flags(IMAGE, CEPH_INVALID);
    ceph_map_set(IMAGE, 5, CEPH_ABSENT);
    mapped_open(&bs);
    check_image(&bs, 5 * OBJECT, OBJECT, 5 * OBJECT);
    rbd_close(&bs);
}

/* What nothing is known of since the last diff may still be relied on. */
TEST(rbd_reads_with_a_map_whose_diff_is_marked_as_wrong_ask_nobody)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    ceph_set_flags(IMAGE, 2);
    mapped_open(&bs);
    check_hole(&bs, 5 * OBJECT, 512);
    CHECK_TEXT(ceph_log(), "");
    rbd_close(&bs);
}

TEST(rbd_discards_with_a_map_that_is_marked_as_wrong_remove_what_is_there)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    fill_image();
    ceph_set_flags(IMAGE, CEPH_INVALID);
    ceph_map_set(IMAGE, 5, CEPH_ABSENT);
    ceph_map_set(IMAGE, 6, CEPH_ABSENT);
    mapped_open(&bs);
    CHECK_INT(rbd_discard(&bs, 5 * OBJECT, OBJECT), 0);
    check_hole(&bs, 5 * OBJECT, OBJECT);
    CHECK_INT(rbd_zero(&bs, 6 * OBJECT, 1000, QBR_REQ_MAY_UNMAP), 0);
    check_hole(&bs, 6 * OBJECT, 1000);
    check_image(&bs, 6 * OBJECT + 1000, OBJECT - 1000, 6 * OBJECT + 1000);
    rbd_close(&bs);
}

/* Another client marks it while the lock is ours, as a check of the map does. */
TEST(rbd_map_that_another_client_marks_as_wrong_is_not_relied_on)
{
    BlockDriverState bs = { 0 };

    mapped_node(&bs);
    check_hole(&bs, 5 * OBJECT, 512);
    CHECK_TEXT(ceph_log(), "");
    ceph_set_flags(IMAGE, CEPH_INVALID);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    CHECK_INT(write_object(&bs, 0), 0);
    check_map_is_invalid(&bs);
    rbd_close(&bs);
}

/* Others may have taken it for dead. */
TEST(rbd_reads_without_a_watch_do_not_rely_on_the_map)
{
    BlockDriverState bs = { 0 };

    mapped_node(&bs);
    ceph_wait_for(CEPH_NOTIFY, 1);
    ceph_close_gate(CEPH_WATCH);
    CHECK_INT(ceph_break_watches(ceph_header(IMAGE), ENOTCONN), 1);
    ceph_log_clear();
    check_hole(&bs, 5 * OBJECT, 512);
    CHECK_INT(ceph_log_count("read rbd_data"), 1);
    ceph_open_gate(CEPH_WATCH);
    rbd_close(&bs);
}

/* --- Block status --------------------------------------------------------------------------------------- */

static void check_status(BlockDriverState *bs, int64_t offset, int64_t bytes, int kind, int64_t expected)
{
    int64_t pnum = -1, map = -1;
    BlockDriverState *file = NULL;

    CHECK_INT(rbd_run((struct rbd_request){ .op = R_STATUS,
                                            .bs = bs,
                                            .mode = QBR_WANT_ZERO,
                                            .offset = offset,
                                            .bytes = bytes,
                                            .pnum = &pnum,
                                            .map = &map,
                                            .file = &file }),
              kind | QBR_BLOCK_OFFSET_VALID);
    CHECK_INT(pnum, expected);
}

TEST(rbd_status_with_the_lock_asks_nobody)
{
    BlockDriverState bs = { 0 };

    mapped_node(&bs);
    CHECK_INT(write_object(&bs, 7), 0);
    ceph_log_clear();
    check_status(&bs, 0, OBJECTS * OBJECT, QBR_BLOCK_DATA, OBJECT);
    check_status(&bs, OBJECT + 512, 15 * OBJECT - 512, QBR_BLOCK_ZERO, 6 * OBJECT - 512);
    check_status(&bs, 8 * OBJECT, 8 * OBJECT, QBR_BLOCK_ZERO, 8 * OBJECT);
    CHECK_TEXT(ceph_log(), "");
    rbd_close(&bs);
}

TEST(rbd_status_of_an_image_that_nobody_has_locked_asks_no_object)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    ceph_fill(ceph_data(IMAGE, 5), 0, 100, 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    ceph_log_clear();
    check_status(&bs, 0, OBJECTS * OBJECT, QBR_BLOCK_ZERO, 5 * OBJECT);
    check_status(&bs, 5 * OBJECT, 2 * OBJECT, QBR_BLOCK_DATA, OBJECT);
    CHECK_INT(ceph_log_count("rbd_data"), 0);
    rbd_close(&bs);
}

/* A read-only node of an empty image with the default features, which has asked for block status. */
static void reader_that_has_asked_for_status(BlockDriverState *bs)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED | CEPH_FAST_DIFF);
    rbd_open_ok(bs, IMAGE_OPTIONS, 0);
    for (unsigned i = 0; i < OBJECTS; i++) {
        check_status(bs, i * OBJECT, OBJECT, QBR_BLOCK_ZERO, OBJECT);
    }
}

TEST(rbd_status_acquires_a_free_lock)
{
    BlockDriverState bs = { 0 };

    reader_that_has_asked_for_status(&bs);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    CHECK_INT(ceph_log_count("get_info"), 1);
    rbd_close(&bs);
}

/* The other client owns the lock of an empty image, and a read-only node asks for block status. */
static void ask_for_status_beside_an_owner(BlockDriverState *bs)
{
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 1", "internal");
    rbd_open_ok(bs, IMAGE_OPTIONS, 0);
    check_status(bs, 0, OBJECTS * OBJECT, QBR_BLOCK_ZERO, OBJECTS * OBJECT);
}

/* The owner may be a VM that is only frozen. */
TEST(rbd_status_leaves_the_lock_to_an_owner_without_a_watch)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    ask_for_status_beside_an_owner(&bs);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), CEPH_STRANGER);
    rbd_close(&bs);
}

TEST(rbd_status_leaves_the_lock_to_a_silent_owner)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    ceph_stranger(ceph_header(IMAGE), 1, NULL, 0);
    ask_for_status_beside_an_owner(&bs);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), CEPH_STRANGER);
    rbd_close(&bs);
}

/* A notification would wait for the silent client. */
TEST(rbd_status_sends_no_notification_beside_an_owner)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    ceph_stranger(ceph_header(IMAGE), 1, NULL, 0);
    ask_for_status_beside_an_owner(&bs);
    CHECK_INT(ceph_log_count("notify"), 0);
    rbd_close(&bs);
}

TEST(rbd_status_reader_creates_a_snapshot_for_another_client_and_keeps_the_lock)
{
    BlockDriverState bs = { 0 };

    reader_that_has_asked_for_status(&bs);
    CHECK_INT(order_run(order_snap_create("s", 0, 0)), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    rbd_close(&bs);
}

/* A requester that got the lock could roll the image back under a copy. */
TEST(rbd_status_reader_resizes_a_plain_image_for_another_client_and_keeps_the_lock)
{
    BlockDriverState bs = { 0 };

    reader_that_has_asked_for_status(&bs);
    CHECK_INT(order_run(order_resize(OBJECT, true)), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    rbd_close(&bs);
}

TEST(rbd_range_that_another_client_has_cut_off_is_not_zero)
{
    BlockDriverState bs = { 0 }, *file;
    QEMUIOVector *qiov = qiov_flat(4096);
    int64_t pnum, map;

    reader_that_has_asked_for_status(&bs);
    CHECK_INT(order_run(order_resize(OBJECT, true)), 0);
    check_hole(&bs, OBJECT - 4096, 4096);
    CHECK_INT(rbd_read(&bs, OBJECT, qiov), -EINVAL);
    CHECK_INT(rbd_run((struct rbd_request) {
        .op = R_STATUS, .bs = &bs, .bytes = 2 * OBJECT, .pnum = &pnum, .map = &map, .file = &file }),
              -EINVAL);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* The image is encrypted after the open. */
static void reader_without_a_key(BlockDriverState *bs)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED | CEPH_FAST_DIFF);
    ceph_fill(ceph_data(IMAGE, 0), 0, OBJECT, 0);
    rbd_open_ok(bs, IMAGE_OPTIONS, 0);
    ceph_put(ceph_data(IMAGE, 0), "LUKS\xba\xbe\0\1", 8);
    check_status(bs, OBJECT, OBJECT, QBR_BLOCK_ZERO, OBJECT);
}

TEST(rbd_status_reader_without_a_key_leaves_a_resize_to_the_requester)
{
    BlockDriverState bs = { 0 };

    reader_without_a_key(&bs);
    CHECK_INT(order_run(order_resize(OBJECT, true)), -EOPNOTSUPP);
    rbd_close(&bs);
}

TEST(rbd_reactivated_reader_without_a_key_leaves_a_resize_to_the_requester)
{
    BlockDriverState bs = { 0 };
    int result;

    reader_without_a_key(&bs);
    CHECK_INT(rbd.inactivate(&bs), 0);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &bs }), 0);
    WAIT_UNTIL((result = order_run(order_resize(OBJECT, true))) != NO_OWNER);
    CHECK_INT(result, -EOPNOTSUPP);
    rbd_close(&bs);
}

TEST(rbd_status_in_a_full_pool_does_not_wait_for_the_lock)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED | CEPH_FAST_DIFF);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    ceph_full(EDQUOT);
    ceph_fail_object(ceph_header(IMAGE), CEPH_WRITE_OP, 0, 1, EDQUOT);
    check_status(&bs, 0, OBJECTS * OBJECT, QBR_BLOCK_ZERO, OBJECTS * OBJECT);
    rbd_close(&bs);
}

TEST(rbd_status_leaves_the_lock_of_a_mirrors_copy_free)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED | CEPH_FAST_DIFF | CEPH_NON_PRIMARY);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_status(&bs, 0, OBJECTS * OBJECT, QBR_BLOCK_ZERO, OBJECTS * OBJECT);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    rbd_close(&bs);
}

/* A reader of an empty image whose lock another client owns. It has loaded the map. */
static void reader_beside_an_owner(BlockDriverState *bs)
{
    mapped_image();
    ceph_stranger(ceph_header(IMAGE), 1, "", 0);
    ask_for_status_beside_an_owner(bs);
    ceph_log_clear();
}

TEST(rbd_status_beside_an_owner_goes_by_the_map_as_it_is_stored_now)
{
    BlockDriverState bs = { 0 };

    reader_beside_an_owner(&bs);
    ceph_map_set(IMAGE, 5, CEPH_EXISTS);
    ceph_fill(ceph_data(IMAGE, 5), 0, 100, 0);
    check_status(&bs, 0, OBJECTS * OBJECT, QBR_BLOCK_ZERO, 5 * OBJECT);
    check_status(&bs, 5 * OBJECT, 2 * OBJECT, QBR_BLOCK_DATA, OBJECT);
    CHECK_INT(ceph_log_count("rbd_data"), 0);
    rbd_close(&bs);
}

TEST(rbd_status_beside_an_owner_loads_the_map_once)
{
    BlockDriverState bs = { 0 };

    reader_beside_an_owner(&bs);
    check_status(&bs, 0, 4 * OBJECT, QBR_BLOCK_ZERO, 4 * OBJECT);
    /* The owner writes elsewhere. */
    ceph_map_set(IMAGE, 12, CEPH_EXISTS);
    check_status(&bs, 4 * OBJECT, 4 * OBJECT, QBR_BLOCK_ZERO, 4 * OBJECT);
    CHECK_INT(ceph_log_count("object_map_load"), 0);
    check_status(&bs, 8 * OBJECT, 8 * OBJECT, QBR_BLOCK_ZERO, 4 * OBJECT);
    clock_pass(2);
    check_status(&bs, 12 * OBJECT, OBJECT, QBR_BLOCK_DATA, OBJECT);
    CHECK_INT(ceph_log_count("object_map_load"), 1);
    rbd_close(&bs);
}

static void set_users(BlockDriverState *bs, unsigned users)
{
    bs->devices = users;
    rbd.set_perm(bs, QBR_PERM_CONSISTENT_READ, QBR_PERM_CONSISTENT_READ);
}

TEST(rbd_backup_beside_an_owner_goes_by_a_map_from_after_its_start)
{
    BlockDriverState bs = { 0 };

    reader_beside_an_owner(&bs);
    ceph_map_set(IMAGE, 5, CEPH_EXISTS);
    set_users(&bs, QBR_USER_IS_ONLY_BACKUP);
    check_status(&bs, 5 * OBJECT, 512, QBR_BLOCK_DATA, 512);
    ceph_log_clear();
    check_status(&bs, 6 * OBJECT, 512, QBR_BLOCK_ZERO, 512);
    check_status(&bs, 7 * OBJECT, OBJECT, QBR_BLOCK_ZERO, OBJECT);
    CHECK_TEXT(ceph_log(), "");
    /* An export joins the backup. */
    set_users(&bs, 0);
    ceph_map_set(IMAGE, 7, CEPH_EXISTS);
    check_status(&bs, 7 * OBJECT, OBJECT, QBR_BLOCK_DATA, OBJECT);
    rbd_close(&bs);
}

TEST(rbd_status_of_a_part_of_an_object_knows_what_an_owner_has_written)
{
    BlockDriverState bs = { 0 };

    reader_beside_an_owner(&bs);
    ceph_map_set(IMAGE, 5, CEPH_EXISTS);
    ceph_fill(ceph_data(IMAGE, 5), 0, 100, 0);
    check_status(&bs, 5 * OBJECT, 512, QBR_BLOCK_DATA, 512);
    check_status(&bs, 6 * OBJECT, 512, QBR_BLOCK_ZERO, 512);
    rbd_close(&bs);
}

TEST(rbd_status_asks_the_objects_once_an_owner_has_flagged_its_map_as_invalid)
{
    BlockDriverState bs = { 0 };

    reader_beside_an_owner(&bs);
    ceph_set_flags(IMAGE, 1);
    ceph_fill(ceph_data(IMAGE, 5), 0, 100, 0);
    check_status(&bs, 0, OBJECTS * OBJECT, QBR_BLOCK_ZERO, 5 * OBJECT);
    CHECK_CONTAINS(ceph_log(), "stat rbd_data");
    rbd_close(&bs);
}

TEST(rbd_status_of_a_snapshot_goes_by_its_own_map)
{
    BlockDriverState bs = { 0 }, old = { 0 };

    mapped_node(&bs);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK_INT(write_object(&bs, 1), 0);
    rbd_open_ok(&old, IMAGE_OPTIONS ",snapshot=one", 0);
    ceph_log_clear();
    check_status(&old, 0, OBJECTS * OBJECT, QBR_BLOCK_DATA, OBJECT);
    check_status(&old, OBJECT, 15 * OBJECT, QBR_BLOCK_ZERO, 15 * OBJECT);
    CHECK_INT(ceph_log_count("rbd_data"), 0);
    rbd.close(&old);
    rbd_close(&bs);
}

TEST(rbd_read_of_a_snapshot_asks_only_for_its_first_hole)
{
    BlockDriverState bs = { 0 }, old = { 0 };

    mapped_node(&bs);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK_INT(write_object(&bs, 2), 0);
    rbd_open_ok(&old, IMAGE_OPTIONS ",snapshot=one", 0);
    check_hole(&old, OBJECT, 512);
    ceph_log_clear();
    check_hole(&old, OBJECT, 15 * OBJECT);
    CHECK_INT(ceph_log_count("rbd_data"), 0);
    rbd.close(&old);
    rbd_close(&bs);
}

/* Another client has had the lock in between, and what it said of that has not arrived. */
TEST(rbd_status_without_the_lock_knows_what_was_written_since)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    /* A client without a watch can't own the lock. */
    ceph_fail(CEPH_WATCH, EACCES);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_status(&bs, 0, OBJECTS * OBJECT, QBR_BLOCK_ZERO, OBJECTS * OBJECT);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 1", "internal");
    ceph_fill(ceph_data(IMAGE, 5), 0, 100, 0);
    ceph_map_set(IMAGE, 5, CEPH_EXISTS);
    ceph_lock_as(IMAGE, 0, "", "");
    check_status(&bs, 0, OBJECTS * OBJECT, QBR_BLOCK_ZERO, 5 * OBJECT);
    rbd_close(&bs);
}
