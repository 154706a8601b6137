/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* A writer that returns: after a long outage, after a loan of the lock, or after a time without a device. */

#include "map.h"

#include <pthread.h>

#define PARENT "parent"
#define BLOCK 4096
#define WRITE_THROUGH (QBR_O_RDWR | QBR_O_NOCACHE)
#define WRITER (QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE)
/* With entries of this many seconds, the lock is trusted for TRUST seconds. */
#define ENTRY "90"
#define TRUST 15

enum { ALONE = QBR_PERM_CONSISTENT_READ, SHARED = WRITER };

/* Returns the number of its client, which owns the lock and has written object 0. */
static uint64_t start_writer(BlockDriverState *bs, uint64_t shared)
{
    ceph_configure("rbd_blocklist_expire_seconds", ENTRY);
    rbd_open_ok(bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(bs, shared), 0);
    CHECK_INT(rbd_write_at(bs, 0, BLOCK, 1), 0);
    clock_pass(0);
    return ceph_last_client();
}

static void reopen(BlockDriverState *bs)
{
    BDRVReopenState state = { .bs = bs, .flags = WRITE_THROUGH };

    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    rbd.reopen_commit(&state);
}

static void close_two(BlockDriverState *first, BlockDriverState *second)
{
    rbd.close(first);
    rbd_close(second);
    warnings_keep(0);
}

static void hold(enum ceph_mode mode)
{
    for (enum ceph_call call = CEPH_READ; call <= CEPH_WRITE_OP; call++) {
        ceph_mode(call, mode);
    }
}

/* No ping of the watch is answered for longer than the trust lasts. */
static void outage(void)
{
    ceph_age_watches(2 * TRUST * 1000);
    clock_pass(3);
}

static void end_outage(void)
{
    ceph_age_watches(0);
    hold(CEPH_ON_THREAD);
    ceph_hold_object("");
    ceph_release_all();
}

static void make_clone(uint64_t features)
{
    ceph_image(PARENT, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects(PARENT, 0, 8, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), OBJECTS * OBJECT);
}

static struct rbd_request *start(BlockDriverState *bs, enum rbd_op op, int64_t offset, int64_t bytes)
{
    struct rbd_request request = { .op = op, .bs = bs, .offset = offset, .bytes = bytes };

    return rbd_start(loop_default(), request);
}

/* --- A second writer ------------------------------------------------------------------------------------ */

TEST(rbd_returning_vm_that_had_lent_the_lock_does_not_overwrite_its_successor)
{
    BlockDriverState old = { 0 }, tool = { 0 }, new = { 0 };

    mapped_image();
    start_writer(&old, ALONE);
    rbd_open_ok(&tool, IMAGE_OPTIONS, QBR_O_RDWR);
    rbd_become_writer(&tool);
    /* The host is cut off, and the tool ends. */
    ceph_fail(CEPH_WATCH, ETIMEDOUT);
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    rbd.close(&tool);
    clock_pass(40.5);
    ceph_fail(CEPH_WATCH, 0);
    start_writer(&new, ALONE);
    CHECK_INT(rbd_write_at(&new, 0, BLOCK, 2), 0);
    CHECK_INT(rbd_flush(&new), 0);
    CHECK_INT(ceph_watches(ceph_header(IMAGE)), 1);
    ceph_wait_for_watches(ceph_header(IMAGE), 2);
    CHECK_INT(rbd_write_at(&old, 0, BLOCK, 3), -EROFS);
    check_image(&new, 0, BLOCK, 2);
    close_two(&old, &new);
}

TEST(rbd_returning_vm_that_had_lent_the_lock_continues_without_a_successor)
{
    BlockDriverState vm = { 0 }, tool = { 0 };

    mapped_image();
    start_writer(&vm, ALONE);
    rbd_open_ok(&tool, IMAGE_OPTIONS, QBR_O_RDWR);
    rbd_become_writer(&tool);
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    CHECK_INT(rbd_write_at(&vm, 0, BLOCK, 3), 0);
    close_two(&tool, &vm);
}

TEST(rbd_returning_export_without_the_lock_does_not_overwrite_a_vm)
{
    BlockDriverState old = { 0 }, tool = { 0 }, new = { 0 };

    mapped_image();
    start_writer(&old, SHARED);
    rbd_open_ok(&tool, IMAGE_OPTIONS, QBR_O_RDWR);
    rbd_become_writer(&tool);
    ceph_fail(CEPH_WATCH, ETIMEDOUT);
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    rbd.close(&tool);
    clock_pass(40.5);
    ceph_fail(CEPH_WATCH, 0);
    start_writer(&new, ALONE);
    ceph_wait_for_watches(ceph_header(IMAGE), 2);
    CHECK_INT(rbd_write_at(&old, 0, BLOCK, 3), -EROFS);
    close_two(&old, &new);
}

/* The VM is frozen while a tool has its lock, so its answer to the roll call of a second VM is too late. */
TEST(rbd_returning_vm_that_has_answered_too_late_does_not_overwrite_its_successor)
{
    /* ETXTBSY. */
    static const unsigned char alone[] = { 1, 1, 4, 0, 0, 0, 0xe6, 0xff, 0xff, 0xff };
    BlockDriverState old = { 0 };

    mapped_image();
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    rbd_open_ok(&old, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&old, ALONE), 0);
    ceph_stranger(ceph_header(IMAGE), 77, alone, sizeof(alone));
    CHECK_INT(ceph_tell(ceph_header(IMAGE), roll_call, sizeof(roll_call)), 1);
    CHECK_INT(rbd_write_at(&old, 0, BLOCK, 3), -EROFS);
    CHECK_CONTAINS(last_error_reported(), "two writers would corrupt it");
    rbd_close(&old);
}

/* 'qemu-img resize' without -f. A third watcher, such as rbd-mirror, is slow to answer. */
TEST(rbd_returning_vm_is_not_refused_by_a_tool_that_has_yet_to_see_its_own_refusal)
{
    BlockDriverState vm = { 0 }, tool = { 0 };

    mapped_image();
    ceph_journal(IMAGE, 16, 2);
    start_writer(&vm, ALONE);
    rbd_open_ok(&tool, IMAGE_OPTIONS, WRITE_THROUGH);
    check_image(&tool, 0, BLOCK, 1);
    clock_pass(0);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    ceph_mode(CEPH_NOTIFY, CEPH_WHEN_RELEASED);
    CHECK_INT(rbd_attach(&tool, SHARED), 0);
    clock_pass(0);
    /* The VM has heard the roll call, whose result the tool doesn't have yet. */
    ceph_wait_for_held(1);
    ceph_mode(CEPH_NOTIFY, CEPH_ON_THREAD);
    ceph_tell(ceph_header(IMAGE), roll_call, sizeof(roll_call));
    outage_ends_after(1);
    CHECK_INT(rbd_write_at(&vm, 0, BLOCK, 2), 0);
    clock_pass(2);
    rbd.close(&tool);
    clock_pass(100);
    CHECK_INT(rbd_write_at(&vm, 0, BLOCK, 3), 0);
    rbd_close(&vm);
    warnings_keep(0);
}

/* A backup with librbd has the lock all the time. */
TEST(rbd_returning_vm_is_refused_by_a_successor_without_the_lock_after_an_earlier_roll_call)
{
    BlockDriverState old = { 0 }, tool = { 0 }, new = { 0 };

    mapped_image();
    start_writer(&old, ALONE);
    rbd_open_ok(&tool, IMAGE_OPTIONS, QBR_O_RDWR);
    rbd_become_writer(&tool);
    clock_pass(10);
    ceph_tell(ceph_header(IMAGE), roll_call, sizeof(roll_call));
    ceph_fail(CEPH_WATCH, ETIMEDOUT);
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    rbd.close(&tool);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    clock_pass(40.5);
    ceph_fail(CEPH_WATCH, 0);
    rbd_open_ok(&new, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&new, ALONE), 0);
    CHECK_INT(ceph_watches(ceph_header(IMAGE)), 1);
    ceph_wait_for_watches(ceph_header(IMAGE), 2);
    clock_pass(10);
    ceph_stranger(NULL, 0, NULL, 0);
    ceph_lock_as(IMAGE, 0, "", "");
    CHECK_INT(rbd_write_at(&old, 0, BLOCK, 3), -EROFS);
    CHECK_INT(rbd_write_at(&new, 0, BLOCK, 2), 0);
    close_two(&old, &new);
}

TEST(rbd_returning_disk_that_is_plugged_back_and_forth_has_one_writer)
{
    BlockDriverState vms[2] = { 0 };

    mapped_image();
    for (unsigned turn = 0; turn < 4; turn++) {
        if (turn < 2) {
            rbd_open_ok(&vms[turn], IMAGE_OPTIONS, WRITE_THROUGH);
        }
        rbd.set_perm(&vms[turn ? !(turn % 2) : 0], 0, SHARED);
        CHECK_INT(rbd_attach(&vms[turn % 2], ALONE), 0);
        CHECK_INT(rbd_write_at(&vms[turn % 2], 0, BLOCK, turn), 0);
    }
    CHECK_INT(rbd_attach(&vms[0], ALONE), 0);
    CHECK_INT(rbd_write_at(&vms[0], 0, BLOCK, 5), -EROFS);
    close_two(&vms[0], &vms[1]);
}

TEST(rbd_returning_vm_that_is_reopened_does_not_overwrite_its_successor)
{
    BlockDriverState old = { 0 }, new = { 0 };

    mapped_image();
    ceph_block(start_writer(&old, ALONE));
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    start_writer(&new, ALONE);
    CHECK_INT(rbd_write_at(&new, 0, BLOCK, 2), 0);
    CHECK_INT(rbd_write_at(&old, 0, BLOCK, 3), -ESHUTDOWN);
    reopen(&old);
    CHECK_INT(rbd_write_at(&old, 0, BLOCK, 3), -ESHUTDOWN);
    check_image(&new, 0, BLOCK, 2);
    close_two(&old, &new);
}

TEST(rbd_returning_export_does_not_write_beside_a_vm_that_has_started_meanwhile)
{
    BlockDriverState daemon = { 0 }, vm = { 0 };

    mapped_image();
    start_writer(&daemon, SHARED);
    CHECK_INT(rbd.check_perm(&daemon, 0, SHARED, NULL), 0);
    rbd.set_perm(&daemon, 0, SHARED);
    start_writer(&vm, ALONE);
    CHECK_INT(rbd_attach(&daemon, SHARED), 0);
    CHECK_INT(rbd_write_at(&daemon, 0, BLOCK, 3), -EROFS);
    close_two(&daemon, &vm);
}

/* A mirror job takes the permission to write away for a moment when it ends. */
TEST(rbd_returning_export_stays_refused_after_a_mirror_job)
{
    BlockDriverState daemon = { 0 }, vm = { 0 };

    mapped_image();
    ceph_block(start_writer(&daemon, SHARED));
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    start_writer(&vm, ALONE);
    CHECK_INT(rbd_write_at(&vm, 0, BLOCK, 2), 0);
    CHECK_INT(rbd_write_at(&daemon, 0, BLOCK, 3), -ESHUTDOWN);
    reopen(&daemon);
    CHECK_INT(rbd_write_at(&daemon, 0, BLOCK, 3), -ESHUTDOWN);
    rbd.close(&vm);
    rbd.set_perm(&daemon, 0, SHARED);
    CHECK_INT(rbd_attach(&daemon, SHARED), 0);
    CHECK_INT(rbd_write_at(&daemon, 0, BLOCK, 3), -ESHUTDOWN);
    rbd_close(&daemon);
    warnings_keep(0);
}

TEST(rbd_returning_roll_call_of_a_shared_writer_does_not_admit_a_device)
{
    BlockDriverState first = { 0 }, second = { 0 };

    mapped_image();
    start_writer(&first, SHARED);
    rbd_open_ok(&second, IMAGE_OPTIONS, WRITE_THROUGH);
    ceph_mode(CEPH_NOTIFY, CEPH_WHEN_RELEASED);
    CHECK_INT(rbd_attach(&second, SHARED), 0);
    ceph_wait_for_held(1);
    outage_ends_after(2);
    CHECK(rbd_attach(&second, ALONE) == -EROFS || rbd_write_at(&second, 0, BLOCK, 3) == -EROFS);
    close_two(&first, &second);
}

/* --- A long outage -------------------------------------------------------------------------------------- */

TEST(rbd_returning_growth_does_not_cut_off_what_the_successor_has_written)
{
    BlockDriverState old = { 0 }, new = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 3);
    struct rbd_request *write;

    mapped_image();
    ceph_resize(IMAGE, OBJECTS * OBJECT - 2 * BLOCK);
    start_writer(&old, ALONE);
    /* As qcow2 allocates a cluster. */
    ceph_hold_object(ceph_header(IMAGE));
    write = rbd_start_write(&old, OBJECTS * OBJECT - 2 * BLOCK, qiov);
    ceph_wait_for_held(1);
    outage();
    ceph_hold_object("");
    ceph_age_watches(0);
    ceph_fail(CEPH_WATCH, ETIMEDOUT);
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    clock_pass(0.5);
    ceph_fail(CEPH_WATCH, 0);
    /* After 'rbd lock rm', whose entry has expired when the host returns. */
    ceph_lock_as(IMAGE, 0, "", "");
    start_writer(&new, ALONE);
    CHECK_INT(rbd_write_at(&new, (OBJECTS + 3) * OBJECT, OBJECT, 2), 0);
    CHECK_INT(rbd_flush(&new), 0);
    end_outage();
    CHECK_INT(rbd_finish(write), -ESHUTDOWN);
    CHECK_INT(ceph_image_size(IMAGE), (OBJECTS + 4) * OBJECT);
    qiov_free(qiov);
    close_two(&old, &new);
}

TEST(rbd_returning_write_that_waits_for_space_does_not_fail)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 2);
    struct rbd_request *write, *discard;

    make_clone(MAPPED);
    ceph_configure("rbd_discard_granularity_bytes", "4096");
    start_writer(&bs, ALONE);
    ceph_full(EDQUOT);
    write = rbd_start_write(&bs, 0, qiov);
    /* The node learns from this that the pool is full. */
    discard = start(&bs, R_DISCARD, OBJECT, BLOCK);
    clock_pass(5);
    rbd_finish(discard);
    outage();
    end_outage();
    ceph_full(0);
    CHECK_INT(rbd_finish(write), 0);
    qiov_free(qiov);
    rbd_close(&bs);
    warnings_keep(0);
}

static void *go_back(void *bs)
{
    return (void *)(intptr_t)rbd.snapshot_goto(bs, "one");
}

TEST(rbd_returning_rollback_completes)
{
    enum { MANY = 100 };
    BlockDriverState bs = { 0 };
    pthread_t thread;
    void *ret;

    ceph_image(IMAGE, MANY * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    start_writer(&bs, ALONE);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    ceph_close_gate(CEPH_ROLLBACK);
    CHECK(!pthread_create(&thread, NULL, go_back, &bs));
    ceph_wait_for(CEPH_ROLLBACK, 32);
    outage();
    end_outage();
    ceph_open_gate(CEPH_ROLLBACK);
    pthread_join(thread, &ret);
    CHECK_INT((intptr_t)ret, 0);
    CHECK(ceph_count(CEPH_ROLLBACK) >= MANY);
    rbd_close(&bs);
    warnings_keep(0);
}
