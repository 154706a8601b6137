/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * The map option "abort_on_full": a write to a full pool fails with ENOSPC, and succeeds when it is repeated
 * with space.
 */

#include "map.h"

#include <pthread.h>

#include "../host/thread.h"

#define BLOCK 4096

/* Opens the image, and writes its first block. */
static void open_aborting(BlockDriverState *bs, int flags)
{
    ceph_pool_setting("rbd_default_map_options", "abort_on_full");
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR | flags);
    CHECK_INT(rbd_write_at(bs, 0, BLOCK, 1), 0);
    CHECK_INT(rbd_flush(bs), 0);
}

static void write_when_there_is_space(BlockDriverState *bs, int64_t offset, uint64_t position)
{
    ceph_full(0);
    /* The driver learns of the space by the answer to its probe. */
    WAIT_UNTIL(rbd_write_at(bs, offset, BLOCK, position) == 0);
}

TEST(rbd_write_at_a_quota_fails_with_enospc_and_says_so_once)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    open_aborting(&bs, QBR_O_NOCACHE);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, OBJECT, BLOCK, 2), -ENOSPC);
    CHECK_INT(rbd_write_at(&bs, 2 * OBJECT, BLOCK, 2), -ENOSPC);
    CHECK_INT(errors_reported(), 1);
    CHECK_CONTAINS(last_error_reported(), "its pool is full");
    check_image(&bs, 0, BLOCK, 1);
    write_when_there_is_space(&bs, OBJECT, 2);
    CHECK_INT(ceph_flags(IMAGE), 0);
    rbd_close(&bs);
    CHECK(!exit_status_is_failed);
}

TEST(rbd_close_after_a_refused_write_fails_the_exit_status)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    open_aborting(&bs, QBR_O_NOCACHE);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 2), -ENOSPC);
    CHECK(!exit_status_is_failed);
    rbd_close(&bs);
    CHECK_CONTAINS(last_error_reported(), "is closed without its last writes");
    CHECK(exit_status_is_failed);
}

/* The target of the migration repeats the write. */
TEST(rbd_close_after_a_refused_write_and_a_migration_reports_no_loss)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    open_aborting(&bs, QBR_O_NOCACHE);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 2), -ENOSPC);
    CHECK_INT(rbd.inactivate(&bs), 0);
    rbd_close(&bs);
    CHECK(!exit_status_is_failed);
}

TEST(rbd_overwrites_fail_each_time_that_the_pool_is_full)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    open_aborting(&bs, QBR_O_NOCACHE);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), -ENOSPC);
    ceph_full(0);
    WAIT_UNTIL(rbd_write_at(&bs, 0, BLOCK, 1) == 0);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), -ENOSPC);
    /* The probe waits for space, and the close does not. */
    rbd_close(&bs);
}

TEST(rbd_cached_writes_outlast_a_full_pool)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    open_aborting(&bs, 0);
    ceph_full(ENOSPC);
    CHECK_INT(rbd_write_at(&bs, OBJECT, BLOCK, 2), 0);
    CHECK_INT(rbd_write_at(&bs, 2 * OBJECT, OBJECT, 3), 0);
    CHECK_INT(rbd_flush(&bs), -ENOSPC);
    check_image(&bs, 2 * OBJECT, OBJECT, 3);
    ceph_full(0);
    WAIT_UNTIL(rbd_flush(&bs) == 0);
    rbd_close(&bs);
    CHECK(!exit_status_is_failed);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_image(&bs, OBJECT, BLOCK, 2);
    check_image(&bs, 2 * OBJECT, OBJECT, 3);
    rbd_close(&bs);
}

static void *make_space_after_warning(void *opaque)
{
    (void)opaque;
    CHECK_CONTAINS(warning_wait(), "is closed when its pool has space for 4096 bytes");
    ceph_full(0);
    return NULL;
}

/* qemu-img with cache=unsafe never flushes, and no program hears of a failed close. */
TEST(rbd_close_waits_for_space_for_its_cached_writes)
{
    BlockDriverState bs = { 0 };
    pthread_t operator;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    open_aborting(&bs, 0);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, OBJECT, BLOCK, 2), 0);
    CHECK_INT(pthread_create(&operator, NULL, make_space_after_warning, NULL), 0);
    rbd_close(&bs);
    pthread_join(operator, NULL);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_image(&bs, OBJECT, BLOCK, 2);
    rbd_close(&bs);
}

/* qcow2 sends its tables only after a flush that has succeeded. */
TEST(rbd_close_after_a_refused_flush_fails_the_exit_status)
{
    BlockDriverState bs = { 0 };
    pthread_t operator;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    open_aborting(&bs, 0);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, OBJECT, BLOCK, 2), 0);
    CHECK_INT(rbd_flush(&bs), -ENOSPC);
    CHECK_INT(pthread_create(&operator, NULL, make_space_after_warning, NULL), 0);
    rbd_close(&bs);
    pthread_join(operator, NULL);
    CHECK_CONTAINS(last_error_reported(), "is closed after a flush that failed");
    CHECK(exit_status_is_failed);
}

static void make_clone(void)
{
    ceph_image("parent", OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, OBJECTS, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "s"), OBJECTS * OBJECT);
}

TEST(rbd_refused_writes_leave_no_mark_in_the_maps_of_a_closed_clone)
{
    BlockDriverState bs = { 0 };

    make_clone();
    open_aborting(&bs, QBR_O_NOCACHE);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    ceph_full(EDQUOT);
    /* The second write finds the pool known to be full. */
    for (unsigned object = 1; object <= 2; object++) {
        CHECK_INT(rbd_write_at(&bs, object * OBJECT, BLOCK, 2), -ENOSPC);
    }
    rbd_close(&bs);
    for (unsigned object = 1; object <= 2; object++) {
        CHECK_INT(ceph_map_state(IMAGE, object), CEPH_ABSENT);
        CHECK_INT(ceph_map_state_at(IMAGE, ceph_snapshot_id(IMAGE, "one"), object), CEPH_ABSENT);
    }
}

/* A paused VM may be killed. */
static void refused_write_is_unmarked_while_the_image_is_open(void)
{
    BlockDriverState bs = { 0 };

    open_aborting(&bs, QBR_O_NOCACHE);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, OBJECT, BLOCK, 2), -ENOSPC);
    WAIT_UNTIL(ceph_map_state(IMAGE, 1) == CEPH_ABSENT);
    rbd_close(&bs);
}

TEST(rbd_refused_write_leaves_no_mark_in_the_map_of_an_open_image)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    refused_write_is_unmarked_while_the_image_is_open();
}

TEST(rbd_refused_write_leaves_no_mark_in_the_map_of_an_open_clone_with_a_journal)
{
    make_clone();
    ceph_journal(IMAGE, 14, 2);
    ceph_journals_have_space();
    refused_write_is_unmarked_while_the_image_is_open();
}

/* Without the option, too, a VM that hangs in a full pool may be killed. */
TEST(rbd_copyup_that_waits_for_space_has_not_marked_its_object)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 2);
    struct rbd_request *write;
    unsigned changes;

    ceph_configure("rbd_mtime_update_interval", "0");
    make_clone();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), 0);
    ceph_full(EDQUOT);
    changes = ceph_count(CEPH_WRITE_OP);
    write = rbd_start_write(&bs, OBJECT, qiov);
    ceph_wait_for(CEPH_WRITE_OP, changes + 1);
    /* The cluster has done all that it can. */
    check_image(&bs, 0, BLOCK, 1);
    CHECK_INT(ceph_map_state(IMAGE, 1), CEPH_ABSENT);
    ceph_full(0);
    CHECK_INT(rbd_finish(write), 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_refused_copyup_leaves_the_data_of_the_parent)
{
    BlockDriverState bs = { 0 };

    make_clone();
    open_aborting(&bs, QBR_O_NOCACHE);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, OBJECT, BLOCK, 2), -ENOSPC);
    check_image(&bs, OBJECT, OBJECT, OBJECT);
    write_when_there_is_space(&bs, OBJECT, 2);
    check_image(&bs, OBJECT + BLOCK, OBJECT - BLOCK, OBJECT + BLOCK);
    CHECK_INT(ceph_flags(IMAGE), 0);
    rbd_close(&bs);
}

TEST(rbd_growth_that_a_full_pool_refuses_leaves_the_map_valid)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    open_aborting(&bs, QBR_O_NOCACHE);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_write_at(&bs, 4 * OBJECTS * OBJECT, BLOCK, 2), -ENOSPC);
    write_when_there_is_space(&bs, 4 * OBJECTS * OBJECT, 2);
    CHECK_INT(ceph_flags(IMAGE), 0);
    rbd_close(&bs);
}

static void journaled_image_is_read_while_the_pool_is_full(void)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    ceph_journal(IMAGE, 14, 2);
    open_aborting(&bs, QBR_O_NOCACHE);
    ceph_full(EDQUOT);
    ceph_log_clear();
    CHECK_INT(rbd_write_at(&bs, OBJECT, BLOCK, 2), -ENOSPC);
    check_image(&bs, 0, BLOCK, 1);
    CHECK_INT(rbd_write_at(&bs, OBJECT, BLOCK, 2), -ENOSPC);
    check_image(&bs, 0, BLOCK, 1);
    write_when_there_is_space(&bs, OBJECT, 3);
    check_image(&bs, OBJECT, BLOCK, 3);
    /* No replay has written the acknowledged block again. */
    CHECK_INT(ceph_log_count(ceph_data(IMAGE, 0)), 2);
    rbd_close(&bs);
    CHECK_TEXT(ceph_mirror_difference(), "");
}

TEST(rbd_image_is_read_while_its_journal_has_no_space)
{
    journaled_image_is_read_while_the_pool_is_full();
}

TEST(rbd_image_is_read_while_an_entry_of_its_journal_cannot_be_applied)
{
    ceph_journals_have_space();
    journaled_image_is_read_while_the_pool_is_full();
}

TEST(rbd_change_of_abort_on_full_waits_for_the_next_open)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    open_aborting(&bs, QBR_O_NOCACHE);
    ceph_image_setting(IMAGE, "rbd_default_map_options", "rw");
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_CONTAINS(warning_wait(), "the change of abort_on_full is not followed");
    rbd_close(&bs);
}
