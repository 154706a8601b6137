/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The source of a migration that continues, beside its target or another writer. */

#include "map.h"

#define BLOCK 4096
#define WRITE_THROUGH (QBR_O_RDWR | QBR_O_NOCACHE)
#define WRITER (QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE)

enum { ALONE = QBR_PERM_CONSISTENT_READ, SHARED = WRITER };

/* Returns the number of its client. */
static uint64_t start_idle(BlockDriverState *bs, uint64_t shared)
{
    rbd_open_ok(bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(bs, shared), 0);
    clock_pass(0);
    return ceph_last_client();
}

static uint64_t start_writer(BlockDriverState *bs, uint64_t shared)
{
    uint64_t client = start_idle(bs, shared);

    CHECK_INT(rbd_write_at(bs, 0, BLOCK, 1), 0);
    clock_pass(0);
    return client;
}

static void inactivate(BlockDriverState *bs)
{
    CHECK_INT(rbd.inactivate(bs), 0);
    rbd.set_perm(bs, 0, SHARED);
    clock_pass(0);
}

/* As blk_root_activate(). An incoming VM shares its disks until it runs. */
static void activate(BlockDriverState *bs, uint64_t shared)
{
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = bs }), 0);
    CHECK_INT(rbd_attach(bs, SHARED), 0);
    CHECK_INT(rbd_attach(bs, shared), 0);
    clock_pass(2);
}

static void close_two(BlockDriverState *first, BlockDriverState *second)
{
    rbd.close(first);
    rbd_close(second);
    warnings_keep(0);
}

/* All watches are lost, and stay away until the old nodes try again. */
static void cut_off(void)
{
    ceph_fail(CEPH_WATCH, ETIMEDOUT);
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    clock_pass(40.5);
    ceph_fail(CEPH_WATCH, 0);
}

/* The target was activated, and is paused. The source continues, and doesn't write to this disk yet. */
static void fail_migration(BlockDriverState *source, BlockDriverState *target)
{
    mapped_image();
    start_writer(source, ALONE);
    rbd_open_ok(target, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    inactivate(source);
    activate(target, SHARED);
    activate(source, ALONE);
}

TEST(rbd_resumed_source_writes_beside_its_paused_target)
{
    BlockDriverState source = { 0 }, target = { 0 };

    fail_migration(&source, &target);
    clock_pass(200);
    CHECK_INT(rbd_write_at(&source, 0, BLOCK, 2), 0);
    close_two(&target, &source);
}

TEST(rbd_resumed_source_survives_a_lost_watch_beside_its_paused_target)
{
    BlockDriverState source = { 0 }, target = { 0 };

    fail_migration(&source, &target);
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    clock_pass(10);
    rbd.close(&target);
    clock_pass(100);
    CHECK_INT(rbd_write_at(&source, 0, BLOCK, 2), 0);
    rbd_close(&source);
}

TEST(rbd_resumed_source_survives_a_tool_beside_its_paused_target)
{
    BlockDriverState source = { 0 }, target = { 0 }, tool = { 0 };

    fail_migration(&source, &target);
    start_idle(&tool, SHARED);
    rbd.close(&tool);
    clock_pass(100);
    rbd.close(&target);
    clock_pass(100);
    CHECK_INT(rbd_write_at(&source, 0, BLOCK, 2), 0);
    rbd_close(&source);
}

/* The node is inactive. A silent client has the lock, and has made a roll call if it @is_target. */
static void leave_lock_to_stranger(BlockDriverState *bs, bool is_target)
{
    mapped_image();
    start_writer(bs, ALONE);
    inactivate(bs);
    if (is_target) {
        CHECK_INT(ceph_tell(ceph_header(IMAGE), roll_call, sizeof(roll_call)), 1);
    }
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, NULL, 0);
}

TEST(rbd_source_that_resumes_does_not_wait_for_the_watch_of_its_target)
{
    BlockDriverState bs = { 0 };

    leave_lock_to_stranger(&bs, true);
    activate(&bs, ALONE);
    /* The admission and the attempt for the lock may each blocklist the target. */
    CHECK(ceph_count(CEPH_BLOCKLIST) >= 1);
    CHECK_INT(ceph_log_count("blocklist 127.0.0.1:0/9999"), ceph_count(CEPH_BLOCKLIST));
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 2), 0);
    rbd_close(&bs);
}

TEST(rbd_source_that_resumes_leaves_the_lock_to_a_silent_backup)
{
    BlockDriverState bs = { 0 };

    leave_lock_to_stranger(&bs, false);
    activate(&bs, ALONE);
    clock_pass(100);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    rbd_close(&bs);
}

/* A cancelled migration: QEMU resumes the source by itself, and the target is killed afterwards. */
TEST(rbd_source_does_not_wait_for_a_target_that_is_killed_after_the_resume)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 2);
    struct rbd_request *write;

    leave_lock_to_stranger(&bs, true);
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    activate(&bs, ALONE);
    ceph_stranger(ceph_header(IMAGE), 77, NULL, 0);
    write = rbd_start_write(&bs, 0, qiov);
    clock_pass(10);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    CHECK_INT(rbd_finish(write), 0);
    qiov_free(qiov);
    rbd_close(&bs);
}

/* The host is cut off at the end of a migration. The VM is started elsewhere, and the source gets 'cont'. */
TEST(rbd_returning_source_does_not_overwrite_its_successor)
{
    BlockDriverState old = { 0 }, new = { 0 };

    mapped_image();
    start_writer(&old, ALONE);
    inactivate(&old);
    cut_off();
    start_writer(&new, ALONE);
    CHECK_INT(rbd_write_at(&new, 0, BLOCK, 2), 0);
    CHECK_INT(rbd_flush(&new), 0);
    ceph_wait_for_watches(ceph_header(IMAGE), 2);
    activate(&old, ALONE);
    CHECK_INT(rbd_write_at(&old, 0, BLOCK, 3), -EROFS);
    check_image(&new, 0, BLOCK, 2);
    close_two(&old, &new);
}

/* The migration has succeeded, and the source gets 'cont' all the same. QEMU refuses that for a file. */
TEST(rbd_source_does_not_overwrite_a_target_that_has_written)
{
    BlockDriverState source = { 0 }, target = { 0 };

    mapped_image();
    start_writer(&source, ALONE);
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    inactivate(&source);
    activate(&target, ALONE);
    CHECK_INT(rbd_write_at(&target, 0, BLOCK, 2), 0);
    activate(&source, ALONE);
    CHECK_INT(rbd_write_at(&source, 0, BLOCK, 3), -EROFS);
    check_image(&target, 0, BLOCK, 2);
    close_two(&source, &target);
}

/* The node had no device when its VM migrated. */
TEST(rbd_first_writer_of_a_migrated_node_is_refused_beside_a_vm)
{
    BlockDriverState migrated = { 0 }, vm = { 0 };

    mapped_image();
    rbd_open_ok(&migrated, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &migrated }), 0);
    start_writer(&vm, ALONE);
    CHECK_INT(rbd_attach(&migrated, ALONE), -EROFS);
    check_image(&vm, 0, BLOCK, 1);
    close_two(&migrated, &vm);
}
