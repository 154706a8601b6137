/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Who is judged when: devices, activations, exports and bases. Fenced writers, and the cache. */

#include "map.h"

#include <time.h>

#define BLOCK 4096
#define WRITE_THROUGH (QBR_O_RDWR | QBR_O_NOCACHE)
#define CACHED (QBR_O_RDWR | QBR_O_NO_FLUSH)

enum { ALONE = QBR_PERM_CONSISTENT_READ, SHARED = ALONE | QBR_PERM_WRITE };

/* These return the number of the client. */
static uint64_t start_vm(BlockDriverState *bs, uint64_t shared, int flags)
{
    rbd_open_ok(bs, IMAGE_OPTIONS, flags);
    CHECK_INT(rbd_plug(bs, shared), 0);
    clock_pass(0);
    return ceph_last_client();
}

static uint64_t start_export(BlockDriverState *bs, int flags)
{
    rbd_open_ok(bs, IMAGE_OPTIONS, flags);
    CHECK_INT(rbd_attach(bs, SHARED), 0);
    clock_pass(0);
    return ceph_last_client();
}

static void reopen(BlockDriverState *bs, int flags)
{
    BDRVReopenState state = { .bs = bs, .flags = flags };

    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    rbd.reopen_commit(&state);
}

static void close_two(BlockDriverState *first, BlockDriverState *second)
{
    rbd.close(first);
    rbd_close(second);
    warnings_keep(0);
}

/* --- A fenced VM ---------------------------------------------------------------------------------------- */

/* A successor writes and goes while `client` is frozen. */
static void succeed(uint64_t client)
{
    BlockDriverState new = { 0 };
    const char *name = process_name;

    ceph_freeze(client);
    clock_pass(40);
    process_name = "VM successor";
    start_vm(&new, ALONE, WRITE_THROUGH);
    process_name = name;
    CHECK_INT(rbd_write_at(&new, 0, BLOCK, 2), 0);
    rbd.close(&new);
}

/* The successor has written, and has gone. Returns the old VM's client. */
static uint64_t fence(BlockDriverState *old)
{
    uint64_t client;

    mapped_image();
    client = start_vm(old, ALONE, WRITE_THROUGH);
    succeed(client);
    ceph_return(client);
    clock_pass(0);
    return client;
}

TEST(rbd_fenced_vm_is_neither_flushed_nor_inactivated)
{
    BlockDriverState bs = { 0 };
    uint64_t client = fence(&bs);

    for (int has_expired = 0; has_expired < 2; has_expired++) {
        CHECK_INT(rbd_flush(&bs), -ESHUTDOWN);
        CHECK_INT(rbd_inactivate(&bs), -ESHUTDOWN);
        CHECK_CONTAINS(last_error_reported(), "can't be saved or migrated");
        CHECK_INT(rbd_attach(&bs, ALONE), 0);
        ceph_unblock(client);
    }
    rbd_close(&bs);
}

TEST(rbd_fenced_vm_that_learns_it_from_its_release_is_not_inactivated)
{
    BlockDriverState bs = { 0 }, last = { 0 };

    mapped_image();
    ceph_image("b", OBJECT, ORDER, MAPPED);
    start_vm(&bs, ALONE, WRITE_THROUGH);
    rbd_open_ok(&last, "pool=rbd,image=b", WRITE_THROUGH);
    ceph_lock_as(IMAGE, 0, "", "");
    migration_is_ending = true;
    /* Only the last node waits for the releases. */
    CHECK(rbd_inactivate(&bs) == -ESHUTDOWN || rbd_inactivate(&last) == -ESHUTDOWN);
    close_two(&bs, &last);
}

TEST(rbd_fenced_vm_stays_down_through_reopens)
{
    BlockDriverState bs = { 0 };

    fence(&bs);
    for (int round = 0; round < 4; round++) {
        reopen(&bs, round % 2 ? WRITE_THROUGH : 0);
        check_image(&bs, 0, BLOCK, 2);
    }
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 3), -ESHUTDOWN);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    rbd_close(&bs);
}

/* As after an external snapshot: the disk is read-only, and has its lock. Returns its client. */
static uint64_t start_former_writer(BlockDriverState *bs)
{
    uint64_t client;

    mapped_image();
    client = start_vm(bs, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_write_at(bs, 0, BLOCK, 1), 0);
    rbd_unplug(bs);
    reopen(bs, 0);
    return client;
}

/* As a commit job does. Returns the first error. */
static int64_t commit_to(BlockDriverState *bs)
{
    reopen(bs, WRITE_THROUGH);
    return rbd_attach(bs, ALONE) ?: rbd_write_at(bs, 0, BLOCK, 3);
}

static void fenced_reader_commits_nothing(bool sees_its_entry)
{
    BlockDriverState bs = { 0 };
    uint64_t client = start_former_writer(&bs);

    succeed(client);
    if (!sees_its_entry) {
        ceph_unblock(client);
    }
    ceph_return(client);
    clock_pass(2);
    ceph_unblock(client);
    check_image(&bs, 0, BLOCK, 2);
    clock_pass(10);
    CHECK_INT(commit_to(&bs), -ESHUTDOWN);
    check_image(&bs, 0, BLOCK, 2);
    rbd_close(&bs);
}

TEST(rbd_former_writer_that_only_reads_remembers_its_broken_lock)
{
    fenced_reader_commits_nothing(true);
}

TEST(rbd_former_writer_that_only_reads_remembers_a_broken_lock_without_an_entry)
{
    fenced_reader_commits_nothing(false);
}

TEST(rbd_former_writer_that_only_reads_continues_if_its_lock_was_not_broken)
{
    BlockDriverState bs = { 0 };
    uint64_t client = start_former_writer(&bs);

    rbd_blocklist(&bs);
    ceph_unblock(client);
    check_image(&bs, 0, BLOCK, 1);
    CHECK_INT(commit_to(&bs), 0);
    rbd_close(&bs);
    warnings_keep(0);
}

/* The successor writes and goes while `client` is away. */
static void check_commits_nothing_after_a_successor(BlockDriverState *bs, uint64_t client)
{
    succeed(client);
    ceph_unblock(client);
    ceph_return(client);
    clock_pass(2);
    CHECK_INT(commit_to(bs), -ESHUTDOWN);
    check_image(bs, 0, BLOCK, 2);
    rbd_close(bs);
    warnings_keep(0);
}

TEST(rbd_blocklisted_writer_that_is_reopened_writes_nothing_if_its_lock_is_broken_later)
{
    BlockDriverState bs = { 0 };
    uint64_t client = start_former_writer(&bs);

    rbd_blocklist(&bs);
    reopen(&bs, 0);
    check_commits_nothing_after_a_successor(&bs, client);
}

TEST(rbd_blocklisted_writer_that_is_reopened_continues_when_its_entry_is_gone)
{
    BlockDriverState bs = { 0 };
    uint64_t client = start_former_writer(&bs);

    rbd_blocklist(&bs);
    CHECK_INT(commit_to(&bs), -ESHUTDOWN);
    ceph_unblock(client);
    CHECK_INT(commit_to(&bs), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), client);
    rbd_close(&bs);
    warnings_keep(0);
}

static void become_base(BlockDriverState *bs)
{
    bs->devices = QBR_DEVICE_HAS_OVERLAY;
    rbd.set_perm(bs, ALONE, ALONE);
    reopen(bs, 0);
}

TEST(rbd_fenced_vm_that_has_never_written_commits_nothing_at_a_later_attempt)
{
    BlockDriverState bs = { 0 };

    fence(&bs);
    for (int round = 0; round < 3; round++) {
        rbd_unplug(&bs);
        reopen(&bs, 0);
        reopen(&bs, WRITE_THROUGH);
        CHECK_INT(rbd_attach(&bs, SHARED), 0);
        CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 3), -ESHUTDOWN);
    }
    rbd_close(&bs);
    warnings_keep(0);
}

TEST(rbd_fenced_vm_that_is_reopened_does_not_blocklist_a_silent_successor)
{
    BlockDriverState old = { 0 }, new = { 0 };
    uint64_t client;

    fence(&old);
    CHECK_INT(rbd_write_at(&old, 0, BLOCK, 3), -ESHUTDOWN);
    client = start_vm(&new, ALONE, WRITE_THROUGH);
    ceph_cut_off(client);
    clock_pass(40);
    reopen(&old, WRITE_THROUGH);
    clock_pass(20);
    CHECK_INT(rbd_write_at(&old, 0, BLOCK, 3), -ESHUTDOWN);
    ceph_return(client);
    clock_pass(5);
    CHECK_INT(rbd_write_at(&new, 0, BLOCK, 4), 0);
    close_two(&new, &old);
}

TEST(rbd_former_writer_whose_release_was_blocklisted_still_notices_a_successor)
{
    BlockDriverState bs = { 0 };
    uint64_t client = start_former_writer(&bs);

    become_base(&bs);
    ceph_block(client);
    CHECK_INT(rbd.inactivate(&bs), -ESHUTDOWN);
    ceph_unblock(client);
    check_image(&bs, 0, BLOCK, 1);
    check_commits_nothing_after_a_successor(&bs, client);
}

/* As an active commit does. */
static int start_commit(BlockDriverState *bs)
{
    reopen(bs, WRITE_THROUGH);
    return rbd_attach(bs, SHARED);
}

static void open_base_of_another_vm(BlockDriverState *bs)
{
    const char *name = process_name;

    process_name = "VM other";
    bs->devices = QBR_DEVICE_HAS_OVERLAY;
    rbd_open_ok(bs, IMAGE_OPTIONS, 0);
    rbd.set_perm(bs, ALONE, ALONE);
    process_name = name;
}

static void borrow_lock(void)
{
    /* RequestLock from the client 9999 with the handle 1. */
    static const unsigned char request[27] = { 6, 1, 21, [6] = 2, [10] = 0x0f, 0x27, [18] = 1 };

    ceph_tell(ceph_header(IMAGE), request, sizeof(request));
    /* After a second the node takes a free lock back. */
    clock_pass(0.5);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
}

/* A commit of a middle layer shares nothing, and neither does a format. */
static void refuses_commits(bool is_exclusive, bool is_lent)
{
    BlockDriverState bs = { 0 }, other = { 0 };
    uint64_t client;

    mapped_image();
    if (is_exclusive) {
        ceph_image_setting(IMAGE, "rbd_default_map_options", "exclusive");
    }
    client = start_vm(&bs, ALONE, WRITE_THROUGH);
    become_base(&bs);
    open_base_of_another_vm(&other);
    if (is_lent) {
        borrow_lock();
    }
    reopen(&bs, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&bs, ALONE), -EROFS);
    CHECK_INT(rbd_attach(&bs, SHARED), -EROFS);
    clock_pass(10);
    CHECK_INT(ceph_lock_holder(IMAGE), client);
    close_two(&other, &bs);
}

TEST(rbd_any_commit_into_the_base_of_another_vm_is_refused_and_keeps_the_lock)
{
    refuses_commits(false, false);
}

TEST(rbd_any_commit_into_the_base_of_another_vm_is_refused_with_exclusive)
{
    refuses_commits(true, false);
}

TEST(rbd_base_takes_a_lent_lock_back_after_a_refused_commit)
{
    refuses_commits(false, true);
}

/* QEMU would abort at the guest's next write. */
TEST(rbd_writable_base_that_stays_active_gets_its_format_back)
{
    BlockDriverState bs = { .devices = QBR_USER_IS_FORMAT | QBR_DEVICE_HAS_OVERLAY };

    mapped_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&bs, ALONE), 0);
    clock_pass(2);
    rbd_blocklist(&bs);
    migration_is_ending = true;
    CHECK_INT(rbd_inactivate(&bs), -ESHUTDOWN);
    CHECK_INT(rbd_attach(&bs, ALONE), 0);
    rbd_close(&bs);
    warnings_keep(0);
}

static void judges_the_first_commit_after_a_migration(bool is_running)
{
    BlockDriverState bs = { .devices = QBR_DEVICE_HAS_OVERLAY }, other = { 0 };

    mapped_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    rbd.set_perm(&bs, ALONE, ALONE);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_INVALIDATE, .bs = &bs }), 0);
    vm_is_running = is_running;
    clock_pass(60);
    open_base_of_another_vm(&other);
    CHECK_INT(start_commit(&bs), -EROFS);
    close_two(&other, &bs);
}

TEST(rbd_first_commit_after_a_migration_is_judged_at_its_start)
{
    judges_the_first_commit_after_a_migration(true);
}

TEST(rbd_first_commit_of_a_paused_target_is_judged_at_its_start)
{
    judges_the_first_commit_after_a_migration(false);
}

static void refuses_the_commit_of_a_paused_source(unsigned format)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    start_former_writer(&bs);
    become_base(&bs);
    CHECK_INT(rbd.inactivate(&bs), 0);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_INVALIDATE, .bs = &bs }), 0);
    clock_pass(60);
    open_base_of_another_vm(&other);
    bs.devices |= format;
    CHECK_INT(start_commit(&bs), -EROFS);
    close_two(&other, &bs);
}

TEST(rbd_commit_of_a_paused_source_does_not_change_the_base_of_another_vm)
{
    refuses_the_commit_of_a_paused_source(0);
}

TEST(rbd_commit_of_a_paused_source_does_not_change_the_qcow2_base_of_another_vm)
{
    refuses_the_commit_of_a_paused_source(QBR_USER_IS_FORMAT);
}

/* At its end a mirror job takes the permission to write away for a moment. */
static void refuses_a_second_vm_without_its_permission(uint64_t shared)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    mapped_image();
    start_vm(&bs, shared, WRITE_THROUGH);
    rbd.set_perm(&bs, 0, SHARED);
    process_name = "VM other";
    rbd_open_ok(&other, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_plug(&other, ALONE), -EROFS);
    CHECK_INT(rbd_attach(&bs, shared), 0);
    CHECK_INT(write_object(&bs, 0), 0);
    close_two(&other, &bs);
}

TEST(rbd_guest_without_its_permission_still_refuses_a_second_vm)
{
    refuses_a_second_vm_without_its_permission(ALONE);
}

TEST(rbd_guest_that_shares_and_lacks_its_permission_still_refuses_a_second_vm)
{
    refuses_a_second_vm_without_its_permission(SHARED);
}

TEST(rbd_source_whose_activation_was_refused_claims_nothing)
{
    BlockDriverState source = { 0 }, target = { 0 };

    mapped_image();
    start_vm(&source, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_inactivate(&source), 0);
    process_name = "VM target";
    start_vm(&target, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_activate(&source, ALONE, false), -EROFS);
    clock_pass(5);
    migration_is_ending = true;
    CHECK_INT(rbd_inactivate(&target), 0);
    CHECK_INT(rbd_activate(&target, ALONE, false), 0);
    CHECK_INT(write_object(&target, 0), 0);
    close_two(&source, &target);
}

TEST(rbd_source_is_refused_again_and_again_when_its_target_has_taken_a_snapshot)
{
    BlockDriverState source = { 0 }, target = { 0 };

    mapped_image();
    start_vm(&source, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_inactivate(&source), 0);
    process_name = "VM target";
    start_vm(&target, ALONE, WRITE_THROUGH);
    become_base(&target);
    CHECK_INT(rbd_activate(&source, ALONE, false), -EROFS);
    borrow_lock();
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    clock_pass(20);
    CHECK_INT(rbd_attach(&source, ALONE), -EROFS);
    CHECK_INT(rbd_attach(&source, ALONE), -EROFS);
    close_two(&source, &target);
}

TEST(rbd_base_still_refuses_its_source_after_a_refused_commit)
{
    BlockDriverState source = { 0 }, target = { 0 }, other = { 0 };

    mapped_image();
    start_vm(&source, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_inactivate(&source), 0);
    process_name = "VM target";
    start_vm(&target, ALONE, WRITE_THROUGH);
    become_base(&target);
    open_base_of_another_vm(&other);
    CHECK_INT(start_commit(&target), -EROFS);
    rbd.close(&other);
    CHECK_INT(rbd_activate(&source, ALONE, false), -EROFS);
    close_two(&source, &target);
}

TEST(rbd_base_of_an_old_source_does_not_refuse_the_guest_with_exclusive)
{
    BlockDriverState source = { 0 }, target = { 0 };

    mapped_image();
    ceph_image_setting(IMAGE, "rbd_default_map_options", "exclusive");
    start_vm(&source, ALONE, WRITE_THROUGH);
    become_base(&source);
    CHECK_INT(rbd.inactivate(&source), 0);
    process_name = "VM target";
    start_vm(&target, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_INVALIDATE, .bs = &source }), 0);
    clock_pass(60);
    migration_is_ending = true;
    CHECK_INT(rbd_inactivate(&target), 0);
    CHECK_INT(rbd_activate(&target, ALONE, false), 0);
    CHECK_INT(write_object(&target, 0), 0);
    close_two(&source, &target);
}

TEST(rbd_base_that_has_lapsed_renews_its_claim_without_a_writer)
{
    BlockDriverState source = { 0 }, target = { 0 }, next = { .devices = QBR_DEVICE_HAS_OVERLAY };

    mapped_image();
    ceph_image_setting(IMAGE, "rbd_default_map_options", "exclusive");
    start_vm(&source, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_inactivate(&source), 0);
    process_name = "VM target";
    start_vm(&target, ALONE, WRITE_THROUGH);
    target.devices = QBR_DEVICE_HAS_OVERLAY;
    rbd.set_perm(&target, ALONE, ALONE);
    CHECK_INT(rbd_activate(&source, ALONE, false), -EROFS);
    clock_pass(5);
    process_name = "VM next";
    rbd_open_ok(&next, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    CHECK_INT(rbd.inactivate(&target), 0);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_INVALIDATE, .bs = &next }), 0);
    clock_pass(1);
    rbd.close(&next);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_INVALIDATE, .bs = &target }), 0);
    clock_pass(1);
    vm_is_running = true;
    clock_pass(30);
    vm_is_running = false;
    CHECK_INT(rbd_attach(&source, ALONE), -EROFS);
    close_two(&source, &target);
}

TEST(rbd_writable_base_continues_after_a_failed_migration_beside_a_later_base)
{
    BlockDriverState bs = { .devices = QBR_USER_IS_FORMAT | QBR_DEVICE_HAS_OVERLAY }, other = { 0 };

    mapped_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&bs, ALONE), 0);
    open_base_of_another_vm(&other);
    migration_is_ending = true;
    CHECK_INT(rbd_inactivate(&bs), 0);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_INVALIDATE, .bs = &bs }), 0);
    CHECK_INT(rbd_attach(&bs, ALONE), 0);
    migration_is_ending = false;
    clock_pass(5);
    CHECK_INT(rbd_flush(&bs), 0);
    close_two(&other, &bs);
}

TEST(rbd_commit_starts_by_the_late_roll_call_of_its_last_attempt)
{
    BlockDriverState bs = { 0 };

    start_former_writer(&bs);
    become_base(&bs);
    reopen(&bs, WRITE_THROUGH);
    clock_pass(1);
    vm_is_running = true;
    for (int attempt = 0; attempt < 2; attempt++) {
        ceph_hold_object(ceph_header(IMAGE));
        CHECK_INT(rbd_attach(&bs, SHARED), attempt ? 0 : -EBUSY);
        ceph_hold_object("");
        ceph_release_all();
        clock_pass(1);
    }
    rbd_close(&bs);
    warnings_keep(0);
}

static void activate_node(BlockDriverState *bs)
{
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_INVALIDATE, .bs = bs }), 0);
}

TEST(rbd_refused_activation_gives_a_writable_base_no_claim)
{
    enum { FORMAT = QBR_USER_IS_FORMAT | QBR_DEVICE_HAS_OVERLAY };
    BlockDriverState source = { .devices = FORMAT }, target = { 0 };

    mapped_image();
    rbd_open_ok(&source, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&source, ALONE), 0);
    clock_pass(2);
    CHECK_INT(rbd_inactivate(&source), 0);
    process_name = "VM target";
    start_vm(&target, ALONE, WRITE_THROUGH);
    borrow_lock();
    activate_node(&source);
    clock_pass(0);
    CHECK_INT(rbd_attach(&source, ALONE), -EROFS);
    clock_pass(30);
    CHECK_INT(write_object(&target, 0), 0);
    close_two(&source, &target);
}

/* A saved VM with a base continues beside a writer that has come meanwhile. */
static void continue_base_beside(BlockDriverState *base, BlockDriverState *writer, uint64_t shared)
{
    start_former_writer(base);
    become_base(base);
    CHECK_INT(rbd.inactivate(base), 0);
    process_name = "VM other";
    start_vm(writer, shared, WRITE_THROUGH);
    activate_node(base);
    vm_is_running = true;
    clock_pass(30);
}

TEST(rbd_base_renews_no_claim_beside_a_writer_that_shares)
{
    BlockDriverState base = { 0 }, vm = { 0 };

    continue_base_beside(&base, &vm, SHARED);
    migration_is_ending = true;
    CHECK_INT(rbd_inactivate(&vm), 0);
    CHECK_INT(rbd_activate(&vm, SHARED, false), 0);
    CHECK_INT(write_object(&vm, 0), 0);
    close_two(&base, &vm);
}

TEST(rbd_base_that_was_refused_lets_its_successor_restart)
{
    BlockDriverState base = { 0 }, vm = { 0 };

    continue_base_beside(&base, &vm, ALONE);
    rbd.close(&vm);
    start_vm(&vm, ALONE, WRITE_THROUGH);
    close_two(&base, &vm);
}

/* As `guestfish --ro` has it. */
TEST(rbd_vm_migrates_beside_a_base_that_has_come_later)
{
    BlockDriverState source = { 0 }, target = { 0 }, other = { 0 };

    mapped_image();
    start_vm(&source, ALONE, WRITE_THROUGH);
    open_base_of_another_vm(&other);
    process_name = "VM target";
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    CHECK_INT(rbd_inactivate(&source), 0);
    CHECK_INT(rbd_activate(&target, ALONE, false), 0);
    CHECK_INT(write_object(&target, 0), 0);
    rbd.close(&source);
    close_two(&other, &target);
}

TEST(rbd_migrated_vm_that_runs_before_its_roll_call_ends_gives_way_to_no_base)
{
    BlockDriverState source = { 0 }, target = { 0 }, other = { 0 };
    uint64_t client;

    mapped_image();
    start_vm(&source, ALONE, WRITE_THROUGH);
    open_base_of_another_vm(&other);
    process_name = "VM target";
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    client = ceph_last_client();
    CHECK_INT(rbd_inactivate(&source), 0);
    ceph_freeze(client);
    CHECK_INT(rbd_activate(&target, ALONE, false), 0);
    vm_is_running = true;
    rbd.close(&source);
    clock_pass(2);
    ceph_return(client);
    CHECK_INT(write_object(&target, 0), 0);
    close_two(&other, &target);
}

TEST(rbd_restored_vm_takes_no_inactive_base_for_its_source)
{
    BlockDriverState base = { 0 }, inactive = { 0 }, vm = { 0 };

    mapped_image();
    open_base_of_another_vm(&base);
    rbd_open_ok(&inactive, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    process_name = "VM restored";
    rbd_open_ok(&vm, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    CHECK_INT(rbd_activate(&vm, ALONE, false), -EROFS);
    rbd.close(&inactive);
    close_two(&base, &vm);
}

TEST(rbd_base_with_the_lock_refuses_a_vm_that_has_waited_for_its_answer)
{
    BlockDriverState base = { .devices = QBR_DEVICE_HAS_OVERLAY }, vm = { 0 }, *file;
    struct rbd_request status = { .op = R_STATUS, .bs = &base, .bytes = OBJECT, .mode = ~0u, .file = &file };
    int64_t pnum, map;
    uint64_t client;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED | CEPH_FAST_DIFF);
    rbd_open_ok(&base, IMAGE_OPTIONS, WRITE_THROUGH);
    client = ceph_last_client();
    rbd.set_perm(&base, ALONE, ALONE);
    status.pnum = &pnum;
    status.map = &map;
    CHECK(rbd_run(status) >= 0);
    CHECK_INT(ceph_lock_holder(IMAGE), client);
    ceph_freeze(client);
    process_name = "VM other";
    start_vm(&vm, ALONE, WRITE_THROUGH);
    ceph_return(client);
    CHECK_INT(write_object(&vm, 0), -EROFS);
    close_two(&base, &vm);
}

TEST(rbd_vm_that_waits_for_its_predecessor_gives_way_to_no_later_base)
{
    BlockDriverState old = { 0 }, vm = { 0 }, other = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&old, ALONE, WRITE_THROUGH);
    ceph_cut_off(client);
    process_name = "VM successor";
    start_vm(&vm, ALONE, WRITE_THROUGH);
    open_base_of_another_vm(&other);
    clock_pass(45);
    CHECK_INT(write_object(&vm, 0), 0);
    ceph_return(client);
    rbd.close(&old);
    close_two(&other, &vm);
}

static void continues_while_it_waits_beside_a_later_base(bool migrates)
{
    BlockDriverState old = { 0 }, vm = { 0 }, target = { 0 }, other = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&old, SHARED, WRITE_THROUGH);
    ceph_cut_off(client);
    process_name = "VM successor";
    start_vm(&vm, SHARED, WRITE_THROUGH);
    clock_pass(60);
    open_base_of_another_vm(&other);
    process_name = "VM target";
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH | (migrates ? QBR_O_INACTIVE : 0));
    CHECK_INT(rbd_inactivate(&vm), 0);
    CHECK_INT(rbd_activate(migrates ? &target : &vm, SHARED, false), 0);
    CHECK_INT(write_object(migrates ? &target : &vm, 0), 0);
    ceph_return(client);
    rbd.close(&old);
    rbd.close(&target);
    close_two(&other, &vm);
}

TEST(rbd_vm_that_waits_for_its_predecessor_migrates_beside_a_later_base)
{
    continues_while_it_waits_beside_a_later_base(true);
}

TEST(rbd_vm_that_waits_for_its_predecessor_resumes_beside_a_later_base)
{
    continues_while_it_waits_beside_a_later_base(false);
}

/* A reset of its session can drop a notification, and keep the watch. */
TEST(rbd_vm_that_has_missed_a_roll_call_asks_its_successor_for_no_lock)
{
    BlockDriverState old = { 0 }, new = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&old, ALONE, WRITE_THROUGH);
    borrow_lock();
    ceph_cut_off(client);
    process_name = "VM successor";
    start_vm(&new, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&new, 0), 0);
    ceph_return(client);
    CHECK_INT(write_object(&old, 0), -EROFS);
    CHECK_INT(write_object(&new, 0), 0);
    close_two(&old, &new);
}

TEST(rbd_idle_vm_that_has_missed_a_roll_call_learns_of_its_successor)
{
    BlockDriverState old = { 0 }, new = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&old, ALONE, WRITE_THROUGH);
    borrow_lock();
    ceph_cut_off(client);
    process_name = "VM successor";
    start_vm(&new, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&new, 0), 0);
    clock_pass(8);
    ceph_return(client);
    clock_pass(15);
    rbd.close(&new);
    CHECK_INT(write_object(&old, 0), -EROFS);
    rbd_close(&old);
    warnings_keep(0);
}

TEST(rbd_base_repeats_its_roll_call_for_a_writer_that_has_missed_it)
{
    BlockDriverState old = { 0 }, new = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&old, SHARED, WRITE_THROUGH);
    borrow_lock();
    ceph_cut_off(client);
    process_name = "VM successor";
    start_vm(&new, ALONE, WRITE_THROUGH);
    become_base(&new);
    clock_pass(8);
    ceph_return(client);
    clock_pass(15);
    CHECK_INT(write_object(&old, 0), -EROFS);
    close_two(&old, &new);
}

TEST(rbd_vm_with_exclusive_that_has_lent_its_lock_gives_way_to_a_successor)
{
    BlockDriverState old = { 0 }, new = { 0 };
    uint64_t client;

    mapped_image();
    ceph_image_setting(IMAGE, "rbd_default_map_options", "exclusive");
    ceph_stranger(ceph_header(IMAGE), 1, "", 0);
    client = start_vm(&old, ALONE, WRITE_THROUGH);
    borrow_lock();
    ceph_stranger(NULL, 0, NULL, 0);
    ceph_freeze(client);
    process_name = "VM successor";
    start_vm(&new, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&new, 0), 0);
    ceph_return(client);
    clock_pass(15);
    CHECK_INT(write_object(&old, 0), -EROFS);
    CHECK_INT(write_object(&new, 0), 0);
    close_two(&old, &new);
}

TEST(rbd_vm_stays_admitted_with_one_that_was_silent_at_its_start)
{
    BlockDriverState first = { 0 }, second = { 0 };
    uint64_t client;

    mapped_image();
    ceph_image_setting(IMAGE, "rbd_default_map_options", "rw");
    client = start_vm(&first, ALONE, WRITE_THROUGH);
    borrow_lock();
    ceph_freeze(client);
    process_name = "VM other";
    start_vm(&second, ALONE, WRITE_THROUGH);
    ceph_return(client);
    CHECK_INT(write_object(&second, 0), 0);
    ceph_image_setting(IMAGE, "rbd_default_map_options", NULL);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    clock_pass(1);
    CHECK_INT(write_object(&first, 0) || write_object(&second, 0), 0);
    close_two(&first, &second);
}

TEST(rbd_vm_that_gets_a_snapshot_while_it_waits_still_fences_its_predecessor)
{
    BlockDriverState old = { 0 }, vm = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&old, ALONE, WRITE_THROUGH);
    ceph_cut_off(client);
    process_name = "VM successor";
    start_vm(&vm, ALONE, WRITE_THROUGH);
    clock_pass(10);
    become_base(&vm);
    clock_pass(60);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    ceph_return(client);
    CHECK_INT(write_object(&old, 0), -ESHUTDOWN);
    close_two(&old, &vm);
}

TEST(rbd_source_does_not_stop_its_target_while_both_wait_for_a_predecessor)
{
    BlockDriverState old = { 0 }, vm = { 0 }, target = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&old, ALONE, WRITE_THROUGH);
    ceph_cut_off(client);
    process_name = "VM successor";
    start_vm(&vm, ALONE, WRITE_THROUGH);
    process_name = "VM target";
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    CHECK_INT(rbd_inactivate(&vm), 0);
    CHECK_INT(rbd_activate(&target, ALONE, false), 0);
    clock_pass(2);
    CHECK_INT(rbd_activate(&vm, ALONE, false), -EROFS);
    clock_pass(60);
    CHECK_INT(write_object(&target, 0), 0);
    ceph_return(client);
    rbd.close(&old);
    close_two(&vm, &target);
}

TEST(rbd_source_that_its_target_has_refused_waits_for_that_target_when_it_is_silent)
{
    BlockDriverState source = { 0 }, target = { 0 };
    uint64_t client;

    mapped_image();
    start_vm(&source, ALONE, WRITE_THROUGH);
    process_name = "VM target";
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    client = ceph_last_client();
    CHECK_INT(rbd_inactivate(&source), 0);
    CHECK_INT(rbd_activate(&target, ALONE, false), 0);
    CHECK_INT(write_object(&target, 0), 0);
    /* In one process, that activation has started the source's roll call too. */
    clock_pass(1);
    CHECK_INT(rbd_activate(&source, ALONE, false), -EROFS);
    ceph_freeze(client);
    rbd_attach(&source, ALONE);
    clock_pass(3);
    ceph_return(client);
    CHECK_INT(write_object(&target, 0), 0);
    close_two(&source, &target);
}

TEST(rbd_vm_that_was_refused_late_commits_nothing)
{
    BlockDriverState first = { 0 }, second = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&first, ALONE, WRITE_THROUGH);
    ceph_freeze(client);
    process_name = "VM other";
    start_vm(&second, ALONE, WRITE_THROUGH);
    ceph_return(client);
    clock_pass(5);
    become_base(&second);
    rbd.close(&first);
    CHECK_INT(commit_to(&second), -EROFS);
    rbd_close(&second);
    warnings_keep(0);
}

TEST(rbd_running_commit_continues_after_a_lost_watch_beside_a_later_base)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    start_former_writer(&bs);
    become_base(&bs);
    CHECK_INT(start_commit(&bs), 0);
    open_base_of_another_vm(&other);
    borrow_lock();
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    clock_pass(20);
    CHECK_INT(write_object(&bs, 0), 0);
    close_two(&other, &bs);
}

TEST(rbd_guest_that_shares_since_a_commit_refuses_no_neighbour_without_its_permission)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    start_former_writer(&bs);
    become_base(&bs);
    CHECK_INT(start_commit(&bs), 0);
    bs.devices = QBR_DEVICE_WRITES;
    CHECK_INT(rbd_attach(&bs, SHARED), 0);
    rbd.set_perm(&bs, 0, SHARED);
    process_name = "VM other";
    start_vm(&other, SHARED, WRITE_THROUGH);
    close_two(&other, &bs);
}

TEST(rbd_writable_base_continues_beside_a_target_that_has_never_run)
{
    enum { FORMAT = QBR_USER_IS_FORMAT | QBR_DEVICE_HAS_OVERLAY };
    BlockDriverState source = { .devices = FORMAT }, target = { .devices = FORMAT };

    mapped_image();
    rbd_open_ok(&source, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&source, ALONE), 0);
    clock_pass(2);
    process_name = "VM target";
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    CHECK_INT(rbd_inactivate(&source), 0);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_INVALIDATE, .bs = &target }), 0);
    CHECK_INT(rbd_attach(&target, ALONE), 0);
    clock_pass(2);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_INVALIDATE, .bs = &source }), 0);
    CHECK_INT(rbd_attach(&source, ALONE), 0);
    CHECK_INT(write_object(&source, 0), 0);
    close_two(&source, &target);
}

TEST(rbd_target_of_the_backup_of_a_base_is_no_base)
{
    BlockDriverState export = { 0 }, target = { .devices = QBR_USER_IS_BACKUP | QBR_DEVICE_HAS_OVERLAY };

    mapped_image();
    start_export(&export, WRITE_THROUGH);
    CHECK_INT(write_object(&export, 1), 0);
    process_name = "VM other";
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&target, SHARED), 0);
    CHECK_INT(write_object(&target, 0), 0);
    close_two(&export, &target);
}

TEST(rbd_export_that_was_long_idle_does_not_write_to_what_has_become_a_base)
{
    BlockDriverState export = { 0 }, other = { 0 };

    mapped_image();
    start_export(&export, WRITE_THROUGH);
    clock_pass(60);
    open_base_of_another_vm(&other);
    CHECK_INT(rbd_write_at(&export, 0, BLOCK, 3), -EROFS);
    close_two(&other, &export);
}

TEST(rbd_vm_that_a_successor_has_ousted_commits_nothing)
{
    BlockDriverState bs = { 0 }, new = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&bs, ALONE, WRITE_THROUGH);
    borrow_lock();
    ceph_freeze(client);
    clock_pass(40);
    process_name = "VM successor";
    start_vm(&new, ALONE, WRITE_THROUGH);
    ceph_return(client);
    clock_pass(10);
    become_base(&bs);
    rbd.close(&new);
    CHECK_INT(start_commit(&bs), 0);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 3), -EROFS);
    rbd_close(&bs);
    warnings_keep(0);
}

/* A commit of an empty overlay writes nothing before the guest gets the base. */
TEST(rbd_commit_is_judged_at_its_start_and_keeps_other_writers_out)
{
    BlockDriverState bs = { 0 }, other = { 0 }, vm = { 0 };

    start_former_writer(&bs);
    become_base(&bs);
    open_base_of_another_vm(&other);
    CHECK_INT(start_commit(&bs), -EROFS);
    rbd.close(&other);
    CHECK_INT(start_commit(&bs), 0);
    rbd_open_ok(&vm, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_plug(&vm, ALONE), -EROFS);
    CHECK_INT(rbd_plug(&vm, SHARED), -EROFS);
    rbd.close(&vm);
    open_base_of_another_vm(&other);
    rbd.set_perm(&bs, ALONE, SHARED);
    bs.devices = QBR_DEVICE_WRITES | QBR_DEVICE_IS_ALONE;
    CHECK_INT(rbd_attach(&bs, ALONE), 0);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 3), 0);
    close_two(&other, &bs);
}

TEST(rbd_vm_whose_release_has_long_had_no_answer_is_not_inactivated)
{
    BlockDriverState bs = { 0 };
    uint64_t client;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK);
    client = start_vm(&bs, ALONE, WRITE_THROUGH);
    ceph_cut_off(client);
    migration_is_ending = true;
    CHECK_INT(rbd_inactivate(&bs), 0);
    CHECK_INT(rbd_activate(&bs, ALONE, false), 0);
    clock_pass(700);
    CHECK_INT(rbd_inactivate(&bs), -ETIMEDOUT);
    ceph_return(client);
    clock_pass(10);
    CHECK_INT(rbd_inactivate(&bs), 0);
    rbd_close(&bs);
    warnings_keep(0);
}

TEST(rbd_former_writer_that_is_a_base_takes_its_lock_back)
{
    BlockDriverState bs = { 0 };
    uint64_t client = start_former_writer(&bs);

    become_base(&bs);
    borrow_lock();
    clock_pass(10);
    CHECK_INT(ceph_lock_holder(IMAGE), client);
    check_commits_nothing_after_a_successor(&bs, client);
}

/* `rbd feature disable` breaks the lock first. */
TEST(rbd_fenced_vm_stays_down_if_the_exclusive_lock_is_disabled)
{
    BlockDriverState bs = { 0 };
    uint64_t client;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK);
    client = start_vm(&bs, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), 0);
    ceph_cut_off(client);
    clock_pass(40);
    ceph_block(client);
    ceph_lock_as(IMAGE, 0, "", "");
    ceph_set_features(IMAGE, CEPH_LAYERING);
    clock_pass(3700);
    ceph_unblock(client);
    ceph_return(client);
    clock_pass(10);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 3), -ESHUTDOWN);
    rbd_close(&bs);
    warnings_keep(0);
}

/* The successor has written and gone, and the old VM may not have noticed. */
static void open_second_node_of_a_fenced_vm(BlockDriverState *old, BlockDriverState *second, bool has_expired)
{
    uint64_t client;

    process_name = "VM web";
    client = fence(old);
    if (has_expired) {
        ceph_unblock(client);
    }
    rbd_open_ok(second, IMAGE_OPTIONS, WRITE_THROUGH);
}

static void check_writes_nothing(BlockDriverState *bs)
{
    CHECK_INT(rbd_write_at(bs, 0, BLOCK, 3), -EROFS);
    CHECK_INT(rbd_discard(bs, 0, OBJECT), -EROFS);
    check_image(bs, 0, BLOCK, 2);
}

/* @before has the users that the second node gets before the guest. */
static void fenced_vm_moves(bool has_expired, unsigned before)
{
    BlockDriverState old = { 0 }, second = { 0 };

    open_second_node_of_a_fenced_vm(&old, &second, has_expired);
    if (before) {
        second.devices = before;
        CHECK_INT(rbd_attach(&second, ALONE), 0);
    }
    second.devices = QBR_USER_IS_FORMAT | QBR_DEVICE_HAS_FORMAT;
    CHECK_INT(rbd_attach(&second, ALONE), 0);
    check_writes_nothing(&second);
    close_two(&old, &second);
}

TEST(rbd_fenced_vm_writes_nothing_through_a_second_node)
{
    fenced_vm_moves(false, 0);
}

TEST(rbd_fenced_vm_whose_entry_has_expired_writes_nothing_through_a_second_node)
{
    fenced_vm_moves(true, 0);
}

TEST(rbd_fenced_vm_writes_nothing_through_a_format_on_a_second_node)
{
    fenced_vm_moves(false, QBR_USER_IS_FORMAT);
}

TEST(rbd_fenced_vm_commits_nothing_to_a_second_node_when_the_first_is_deleted)
{
    BlockDriverState old = { 0 }, second = { 0 };

    open_second_node_of_a_fenced_vm(&old, &second, false);
    old.devices = second.devices = QBR_DEVICE_HAS_OVERLAY;
    rbd.set_perm(&old, ALONE, ALONE);
    CHECK_INT(rbd.check_perm(&second, ALONE, ALONE, NULL), 0);
    rbd.set_perm(&second, ALONE, ALONE);
    rbd_unplug(&old);
    rbd.close(&old);
    CHECK_INT(rbd_attach(&second, ALONE), -EROFS);
    check_writes_nothing(&second);
    CHECK_INT(rbd_flush(&second), -EROFS);
    CHECK_INT(rbd_inactivate(&second), -EROFS);
    rbd_close(&second);
    warnings_keep(0);
}

/* The old node is still cut off when the mirror ends. */
static void mirror_ends_in_silence(bool has_successor)
{
    BlockDriverState old = { 0 }, new = { 0 }, second = { 0 };
    uint64_t client;

    process_name = "VM web";
    mapped_image();
    client = start_vm(&old, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_write_at(&old, 0, BLOCK, 2), 0);
    rbd_open_ok(&second, IMAGE_OPTIONS, WRITE_THROUGH);
    ceph_cut_off(client);
    if (has_successor) {
        clock_pass(40);
        process_name = "VM successor";
        start_vm(&new, ALONE, WRITE_THROUGH);
        CHECK_INT(rbd_write_at(&new, 0, BLOCK, 2), 0);
        rbd.close(&new);
    }
    rbd_unplug(&old);
    second.devices = QBR_DEVICE_WRITES | QBR_DEVICE_IS_ALONE;
    CHECK_INT(rbd_attach(&second, ALONE), 0);
    rbd.close(&old);
    ceph_return(client);
    CHECK_INT(rbd_write_at(&second, 0, BLOCK, 3), has_successor ? -EROFS : 0);
    check_image(&second, 0, BLOCK, has_successor ? 2 : 3);
    rbd_close(&second);
    warnings_keep(0);
}

TEST(rbd_fenced_vm_writes_nothing_after_a_silent_mirror_to_a_second_node)
{
    mirror_ends_in_silence(true);
}

TEST(rbd_healthy_vm_writes_after_a_silent_mirror_to_a_second_node)
{
    mirror_ends_in_silence(false);
}

/* One VM has the image twice. The second disk is without its permission, as at the end of a job. */
static void share_with_a_second_node(BlockDriverState *first, BlockDriverState *second)
{
    process_name = "VM web";
    mapped_image();
    start_vm(first, SHARED, WRITE_THROUGH);
    start_vm(second, SHARED, WRITE_THROUGH);
    vm_is_running = true;
    CHECK_INT(write_object(first, 0), 0);
    CHECK_INT(rbd_write_at(second, OBJECTS * OBJECT, BLOCK, 7), 0);
    second->length = OBJECTS * OBJECT + BLOCK;
    clock_pass(5);
    rbd.set_perm(second, 0, QBR_PERM_WRITE);
}

TEST(rbd_second_node_regains_its_permission_in_an_outage)
{
    BlockDriverState first = { 0 }, second = { 0 };

    share_with_a_second_node(&first, &second);
    ceph_hold_object(ceph_header(IMAGE));
    CHECK_INT(rbd_attach(&second, SHARED), 0);
    ceph_hold_object("");
    ceph_release_all();
    CHECK_INT(write_object(&second, 0), 0);
    close_two(&first, &second);
}

TEST(rbd_second_node_takes_no_outdated_length)
{
    BlockDriverState first = { 0 }, second = { 0 };

    share_with_a_second_node(&first, &second);
    CHECK_INT(rbd_attach(&second, SHARED), 0);
    CHECK_INT(second.length, OBJECTS * OBJECT + BLOCK);
    close_two(&first, &second);
}

/* QEMU takes the guest from the old node first, and would abort if the new one failed. */
static void fenced_vm_writes_nothing_after_a_mirror(bool has_expired)
{
    BlockDriverState old = { 0 }, second = { 0 };

    open_second_node_of_a_fenced_vm(&old, &second, has_expired);
    CHECK_INT(rbd_attach(&second, SHARED), 0);
    rbd_unplug(&second);
    rbd_unplug(&old);
    second.devices = QBR_DEVICE_WRITES | QBR_DEVICE_IS_ALONE;
    CHECK_INT(rbd_attach(&second, ALONE), 0);
    CHECK_INT(rbd_write_at(&second, 0, BLOCK, 3), -EROFS);
    check_image(&second, 0, BLOCK, 2);
    close_two(&old, &second);
}

TEST(rbd_fenced_vm_writes_nothing_after_a_mirror_to_a_second_node)
{
    fenced_vm_writes_nothing_after_a_mirror(false);
}

TEST(rbd_fenced_vm_whose_entry_has_expired_writes_nothing_after_a_mirror)
{
    fenced_vm_writes_nothing_after_a_mirror(true);
}

TEST(rbd_fence_of_a_second_node_ends_when_all_nodes_are_closed)
{
    BlockDriverState old = { 0 }, second = { 0 }, third = { 0 };

    open_second_node_of_a_fenced_vm(&old, &second, false);
    rbd.close(&old);
    CHECK_INT(rbd_plug(&second, ALONE), 0);
    check_writes_nothing(&second);
    rbd.close(&second);
    start_vm(&third, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_write_at(&third, 0, BLOCK, 3), 0);
    rbd_close(&third);
    warnings_keep(0);
}

static void move_guest(BlockDriverState *old, BlockDriverState *second)
{
    rbd_unplug(old);
    second->devices = QBR_DEVICE_WRITES | QBR_DEVICE_IS_ALONE;
    CHECK_INT(rbd_attach(second, ALONE), 0);
}

TEST(rbd_second_node_of_a_fenced_vm_takes_no_lock_and_refuses_nobody)
{
    BlockDriverState old = { 0 }, second = { 0 }, successor = { 0 };
    uint64_t client;

    open_second_node_of_a_fenced_vm(&old, &second, false);
    client = ceph_last_client();
    move_guest(&old, &second);
    CHECK_INT(rbd_write_at(&second, 0, BLOCK, 3), -EROFS);
    clock_pass(6);
    CHECK(ceph_lock_holder(IMAGE) != client);
    process_name = "VM successor";
    start_vm(&successor, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&successor, 0), 0);
    rbd.close(&successor);
    close_two(&old, &second);
}

TEST(rbd_second_node_of_a_fenced_vm_does_not_blocklist_a_frozen_successor)
{
    BlockDriverState old = { 0 }, second = { 0 }, successor = { 0 };
    uint64_t client;

    open_second_node_of_a_fenced_vm(&old, &second, false);
    process_name = "VM successor";
    client = start_vm(&successor, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&successor, 0), 0);
    ceph_freeze(client);
    clock_pass(40);
    move_guest(&old, &second);
    clock_pass(10);
    ceph_return(client);
    clock_pass(1);
    CHECK_INT(rbd_write_at(&second, 0, BLOCK, 3), -EROFS);
    CHECK_INT(write_object(&successor, 0), 0);
    rbd.close(&successor);
    close_two(&old, &second);
}

TEST(rbd_second_node_of_a_fenced_vm_makes_no_snapshot)
{
    BlockDriverState old = { 0 }, second = { 0 };

    open_second_node_of_a_fenced_vm(&old, &second, false);
    move_guest(&old, &second);
    CHECK_INT(rbd_snapshot(&second, "s"), -EROFS);
    close_two(&old, &second);
}

TEST(rbd_second_node_does_not_blocklist_its_silent_sibling)
{
    BlockDriverState old = { 0 }, second = { 0 };
    uint64_t client;

    process_name = "VM web";
    mapped_image();
    client = start_vm(&old, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&old, 0), 0);
    rbd_open_ok(&second, IMAGE_OPTIONS, WRITE_THROUGH);
    ceph_cut_off(client);
    move_guest(&old, &second);
    clock_pass(45);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    ceph_return(client);
    clock_pass(1);
    CHECK_INT(write_object(&second, 0), 0);
    close_two(&old, &second);
}

TEST(rbd_two_nodes_that_ask_each_other_both_write)
{
    BlockDriverState first = { 0 }, second = { 0 };

    share_with_a_second_node(&first, &second);
    rbd.set_perm(&first, 0, QBR_PERM_WRITE);
    ceph_hold_object(ceph_header(IMAGE));
    CHECK_INT(rbd_attach(&first, SHARED) || rbd_attach(&second, SHARED), 0);
    clock_pass(1);
    ceph_hold_object("");
    ceph_release_all();
    CHECK_INT(write_object(&first, 0) || write_object(&second, 0), 0);
    close_two(&first, &second);
}

/* Starts a VM on a first node, which writes, and opens a second one. */
static void open_two(BlockDriverState *first, BlockDriverState *second, uint64_t clients[2])
{
    process_name = "VM web";
    mapped_image();
    clients[0] = start_vm(first, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(first, 0), 0);
    rbd_open_ok(second, IMAGE_OPTIONS, WRITE_THROUGH);
    clients[1] = ceph_last_client();
}

/* Two nodes with a guest device each, which both have written. The first one has the lock. */
static void open_twins(BlockDriverState *first, BlockDriverState *second, uint64_t clients[2])
{
    open_two(first, second, clients);
    second->devices = QBR_DEVICE_WRITES | QBR_DEVICE_IS_ALONE;
    CHECK_INT(rbd_attach(second, ALONE), 0);
    CHECK_INT(write_object(second, 0) || write_object(first, 0), 0);
}

/* Returns the client of a successor that has written while the two `clients` were away. */
static uint64_t succeed_two(BlockDriverState *successor, const uint64_t clients[2])
{
    uint64_t client;

    ceph_cut_off(clients[0]);
    ceph_cut_off(clients[1]);
    clock_pass(40);
    process_name = "VM successor";
    client = start_vm(successor, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(successor, 0), 0);
    return client;
}

TEST(rbd_sibling_that_waits_for_the_lock_inherits_a_later_fence)
{
    BlockDriverState old = { 0 }, second = { 0 }, successor = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 3);
    struct rbd_request *write;
    uint64_t clients[2];

    open_two(&old, &second, clients);
    move_guest(&old, &second);
    clock_pass(2);
    ceph_cut_off(clients[1]);
    write = rbd_start_write(&second, 0, qiov);
    clock_pass(2);
    succeed_two(&successor, clients);
    rbd.close(&successor);
    ceph_return(clients[0]);
    ceph_return(clients[1]);
    clock_pass(2);
    CHECK_INT(rbd_finish(write), -EROFS);
    CHECK_INT(rbd_write_at(&second, 0, BLOCK, 3), -EROFS);
    close_two(&old, &second);
    qiov_free(qiov);
}

TEST(rbd_sibling_that_has_written_inherits_a_fence_that_nobody_has_noticed)
{
    BlockDriverState first = { 0 }, second = { 0 }, successor = { 0 };
    uint64_t clients[2];

    open_twins(&first, &second, clients);
    succeed_two(&successor, clients);
    rbd.close(&successor);
    ceph_return(clients[0]);
    ceph_return(clients[1]);
    clock_pass(2);
    CHECK_INT(rbd_write_at(&second, 0, BLOCK, 3), -EROFS);
    CHECK(ceph_lock_holder(IMAGE) != clients[1]);
    close_two(&first, &second);
}

TEST(rbd_sibling_that_has_written_does_not_blocklist_a_frozen_successor)
{
    BlockDriverState first = { 0 }, second = { 0 }, successor = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 3);
    struct rbd_request *write;
    uint64_t clients[2], client;

    open_twins(&first, &second, clients);
    client = succeed_two(&successor, clients);
    ceph_freeze(client);
    clock_pass(40);
    ceph_return(clients[0]);
    ceph_return(clients[1]);
    write = rbd_start_write(&second, 0, qiov);
    clock_pass(45);
    CHECK_INT(rbd_finish(write), -EROFS);
    ceph_return(client);
    clock_pass(1);
    CHECK_INT(write_object(&successor, 0), 0);
    rbd.close(&successor);
    close_two(&first, &second);
    qiov_free(qiov);
}

TEST(rbd_sibling_that_stays_down_fences_the_other_without_an_exclusive_lock)
{
    BlockDriverState first = { 0 }, second = { 0 };

    process_name = "VM web";
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, 0);
    start_vm(&first, SHARED, WRITE_THROUGH);
    start_vm(&second, SHARED, WRITE_THROUGH);
    CHECK_INT(write_object(&second, 0) || write_object(&first, 0), 0);
    rbd_blocklist(&second);
    ceph_unblock(ceph_last_client());
    CHECK_INT(write_object(&second, 0), -ESHUTDOWN);
    CHECK_INT(write_object(&first, 0), -EROFS);
    close_two(&first, &second);
}

TEST(rbd_sibling_that_is_cut_off_reports_the_length_that_it_took_over)
{
    BlockDriverState first = { 0 }, second = { 0 };
    uint64_t clients[2];

    open_two(&first, &second, clients);
    ceph_cut_off(clients[1]);
    clock_pass(45);
    CHECK_INT(rbd_write_at(&first, OBJECTS * OBJECT, BLOCK, 7), 0);
    rbd_unplug(&first);
    second.devices = QBR_USER_IS_FORMAT | QBR_DEVICE_HAS_FORMAT;
    CHECK_INT(rbd_attach(&second, ALONE), 0);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_LENGTH, .bs = &second }), OBJECTS * OBJECT + BLOCK);
    ceph_return(clients[1]);
    clock_pass(2);
    close_two(&first, &second);
}

TEST(rbd_node_follows_a_cut_by_a_tool_after_its_sibling_has_grown_the_image)
{
    BlockDriverState first = { 0 }, second = { 0 }, tool = { 0 };
    uint64_t clients[2];

    open_two(&first, &second, clients);
    CHECK_INT(rbd_truncate(&first, 2 * OBJECTS * OBJECT), 0);
    process_name = "tool";
    rbd_open_ok(&tool, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_truncate(&tool, OBJECT), 0);
    rbd.close(&tool);
    clock_pass(2);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_LENGTH, .bs = &second }), OBJECT);
    close_two(&first, &second);
}

static void keeps_its_length_when_a_tool_resizes(int64_t size)
{
    BlockDriverState first = { 0 }, second = { 0 }, tool = { 0 };

    process_name = "VM web";
    mapped_image();
    start_vm(&first, ALONE, WRITE_THROUGH);
    first.length = OBJECTS * OBJECT;
    first.devices = QBR_USER_IS_FORMAT | QBR_DEVICE_HAS_FORMAT;
    process_name = "tool";
    rbd_open_ok(&tool, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_truncate(&tool, size), 0);
    rbd.close(&tool);
    process_name = "VM web";
    rbd_open_ok(&second, IMAGE_OPTIONS, 0);
    CHECK_INT(rbd_attach(&first, ALONE), 0);
    CHECK_INT(first.length, OBJECTS * OBJECT);
    close_two(&first, &second);
}

TEST(rbd_node_takes_no_growth_that_a_second_node_has_only_seen)
{
    keeps_its_length_when_a_tool_resizes(2 * OBJECTS * OBJECT);
}

TEST(rbd_node_takes_no_cut_that_a_second_node_has_only_seen)
{
    keeps_its_length_when_a_tool_resizes(OBJECT);
}

/* --- Activations ---------------------------------------------------------------------------------------- */

TEST(rbd_activation_fails_beside_a_vm_and_succeeds_when_that_is_inactive)
{
    BlockDriverState vm = { 0 }, target = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&vm, ALONE, WRITE_THROUGH);
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    CHECK_INT(rbd_activate(&target, ALONE, true), -EROFS);
    CHECK_INT(rbd_activate(&target, ALONE, true), -EROFS);
    CHECK_INT(ceph_lock_holder(IMAGE), client);
    CHECK_INT(rbd_inactivate(&vm), 0);
    CHECK_INT(rbd_activate(&target, ALONE, true), 0);
    CHECK_INT(rbd_write_at(&target, 0, BLOCK, 1), 0);
    close_two(&vm, &target);
}

/* QEMU starts the VM whatever the activation returns, and would abort at the first write. */
TEST(rbd_activation_at_the_end_of_a_failed_migration_never_fails)
{
    BlockDriverState source = { 0 }, other = { 0 };

    mapped_image();
    start_vm(&source, ALONE, WRITE_THROUGH);
    CHECK_INT(rbd_inactivate(&source), 0);
    start_vm(&other, ALONE, WRITE_THROUGH);
    migration_is_ending = true;
    CHECK_INT(rbd_activate(&source, ALONE, false), 0);
    CHECK_INT(rbd_write_at(&source, 0, BLOCK, 1), -EROFS);
    close_two(&source, &other);
}

static unsigned roll_calls(void)
{
    unsigned char rest;

    return ceph_sent(roll_call + 6, 4, &rest, 1, 0, 0);
}

TEST(rbd_activation_makes_one_roll_call_for_each_disk_and_all_at_once)
{
    BlockDriverState first = { 0 }, second = { 0 };

    mapped_image();
    ceph_image("b", OBJECT, ORDER, MAPPED);
    rbd_open_ok(&first, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    rbd_open_ok(&second, "pool=rbd,image=b", WRITE_THROUGH | QBR_O_INACTIVE);
    CHECK_INT(rbd_activate(&first, ALONE, true), 0);
    clock_pass(0);
    CHECK_INT(roll_calls(), 2);
    CHECK_INT(rbd_activate(&second, ALONE, true), 0);
    CHECK_INT(write_object(&first, 0) || write_object(&second, 0), 0);
    clock_pass(100);
    CHECK_INT(roll_calls(), 2);
    close_two(&first, &second);
}

TEST(rbd_vms_that_were_admitted_together_stay_admitted)
{
    BlockDriverState first = { 0 }, second = { 0 };

    mapped_image();
    ceph_image_setting(IMAGE, "rbd_default_map_options", "rw");
    start_vm(&first, ALONE, WRITE_THROUGH);
    start_vm(&second, ALONE, WRITE_THROUGH);
    ceph_image_setting(IMAGE, "rbd_default_map_options", NULL);
    for (int round = 0; round < 4; round++) {
        ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
        clock_pass(10);
        CHECK_INT(write_object(round % 2 ? &second : &first, 0), 0);
    }
    close_two(&first, &second);
}

TEST(rbd_vm_remembers_a_neighbour_that_one_roll_call_has_missed)
{
    BlockDriverState first = { 0 }, second = { 0 };
    uint64_t client;

    mapped_image();
    ceph_image_setting(IMAGE, "rbd_default_map_options", "rw");
    client = start_vm(&first, ALONE, WRITE_THROUGH);
    start_vm(&second, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&second, 0), 0);
    ceph_image_setting(IMAGE, "rbd_default_map_options", NULL);
    activate_node(&first);
    ceph_cut_off(client);
    clock_pass(40);
    /* The second one still shares, and makes a roll call. */
    rbd_unplug(&second);
    CHECK_INT(rbd_plug(&second, ALONE), 0);
    clock_pass(1);
    activate_node(&second);
    ceph_return(client);
    clock_pass(10);
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    clock_pass(10);
    CHECK_INT(write_object(&first, 0) || write_object(&second, 0), 0);
    close_two(&first, &second);
}

static void is_refused_beside_a_silent_watcher(bool is_activated)
{
    BlockDriverState first = { 0 }, second = { 0 };

    mapped_image();
    start_vm(&first, ALONE, WRITE_THROUGH);
    process_name = "VM other";
    rbd_open_ok(&second, IMAGE_OPTIONS, WRITE_THROUGH | (is_activated ? QBR_O_INACTIVE : 0));
    ceph_slow_down(CEPH_NOTIFY, true);
    ceph_slow_down(CEPH_READ_OP, true);
    ceph_stranger(ceph_header(IMAGE), 77, NULL, 0);
    ceph_notifications_time_out(true);
    CHECK_INT(is_activated ? rbd_activate(&second, ALONE, false) : rbd_plug(&second, ALONE), -EROFS);
    ceph_stranger(NULL, 0, NULL, 0);
    close_two(&first, &second);
}

TEST(rbd_second_vm_does_not_start_beside_a_silent_watcher)
{
    is_refused_beside_a_silent_watcher(false);
}

TEST(rbd_second_vm_is_not_activated_beside_a_silent_watcher)
{
    is_refused_beside_a_silent_watcher(true);
}

TEST(rbd_refused_vm_asks_the_owner_for_no_resize_and_no_snapshot)
{
    BlockDriverState first = { 0 }, second = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&first, ALONE, WRITE_THROUGH);
    ceph_freeze(client);
    start_vm(&second, ALONE, WRITE_THROUGH);
    ceph_return(client);
    CHECK_INT(write_object(&second, 0), -EROFS);
    rbd.close(&first);
    clock_pass(1);
    /* Nothing is forwarded within a process. */
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, "\1\1\4\0\0\0\xb6\xff\xff\xff", 10);
    ceph_log_clear();
    CHECK_INT(rbd_truncate(&second, OBJECT), -EROFS);
    CHECK_INT(rbd_snapshot(&second, "s"), -EROFS);
    CHECK_INT(ceph_log_count("notify"), 0);
    rbd_close(&second);
    warnings_keep(0);
}

/* QEMU calls the driver first, and fails afterwards if an export still writes. */
TEST(rbd_export_that_has_prevented_an_inactivation_still_refuses_a_vm)
{
    BlockDriverState export = { 0 }, vm = { 0 };

    mapped_image();
    start_export(&export, WRITE_THROUGH);
    CHECK_INT(write_object(&export, 0), 0);
    CHECK_INT(rbd.inactivate(&export), 0);
    CHECK_INT(write_object(&export, 0), 0);
    process_name = "VM other";
    rbd_open_ok(&vm, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_plug(&vm, ALONE), -EROFS);
    close_two(&export, &vm);
}

/* --- Exports, neighbours and bases ---------------------------------------------------------------------- */

TEST(rbd_idle_export_refuses_nobody_and_is_judged_at_each_write)
{
    BlockDriverState export = { 0 }, vm = { 0 };
    uint64_t client;

    mapped_image();
    start_export(&export, WRITE_THROUGH);
    client = start_vm(&vm, ALONE, WRITE_THROUGH);
    clock_pass(1);
    CHECK_INT(ceph_lock_holder(IMAGE), client);
    CHECK_INT(write_object(&export, 0), -EROFS);
    rbd.close(&vm);
    CHECK_INT(write_object(&export, 0), 0);
    rbd_open_ok(&vm, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_plug(&vm, ALONE), -EROFS);
    close_two(&vm, &export);
}

TEST(rbd_writer_that_shares_breaks_a_lock_only_for_a_write)
{
    BlockDriverState frozen = { 0 }, export = { 0 }, neighbour = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&frozen, SHARED, WRITE_THROUGH);
    ceph_freeze(client);
    clock_pass(40);
    start_export(&export, WRITE_THROUGH);
    start_vm(&neighbour, SHARED, WRITE_THROUGH);
    check_hole(&export, 0, BLOCK);
    clock_pass(100);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    CHECK_INT(write_object(&neighbour, 0), 0);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 1);
    ceph_return(client);
    rbd.close(&frozen);
    close_two(&export, &neighbour);
}

TEST(rbd_saved_vm_that_shares_does_not_take_its_neighbour_for_its_target)
{
    BlockDriverState saved = { 0 }, neighbour = { 0 };
    uint64_t client;

    mapped_image();
    start_vm(&saved, SHARED, WRITE_THROUGH);
    CHECK_INT(rbd_inactivate(&saved), 0);
    client = start_vm(&neighbour, SHARED, WRITE_THROUGH);
    ceph_freeze(client);
    CHECK_INT(rbd_activate(&saved, SHARED, false), 0);
    clock_pass(10);
    ceph_return(client);
    CHECK_INT(write_object(&saved, 0) || write_object(&neighbour, 0), 0);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    close_two(&saved, &neighbour);
}

TEST(rbd_base_of_a_running_vm_refuses_a_writer)
{
    BlockDriverState base = { .devices = QBR_DEVICE_HAS_OVERLAY }, vm = { 0 };

    mapped_image();
    rbd_open_ok(&base, IMAGE_OPTIONS, 0);
    rbd.set_perm(&base, QBR_PERM_CONSISTENT_READ, ALONE);
    rbd_open_ok(&vm, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_plug(&vm, ALONE), -EROFS);
    /* A copy reads in this way, too. */
    base.devices = 0;
    rbd.set_perm(&base, QBR_PERM_CONSISTENT_READ, ALONE);
    CHECK_INT(rbd_plug(&vm, ALONE), 0);
    close_two(&base, &vm);
}

TEST(rbd_export_caches_nothing_beside_one_that_was_silent_at_its_roll_call)
{
    BlockDriverState first = { 0 }, second = { 0 }, tool = { 0 };
    uint64_t client;

    mapped_image();
    client = start_export(&first, WRITE_THROUGH);
    rbd_open_ok(&tool, IMAGE_OPTIONS, WRITE_THROUGH);
    rbd_become_writer(&tool);
    clock_pass(0);
    ceph_freeze(client);
    rbd_set_dirty_age("1000");
    start_export(&second, CACHED);
    clock_pass(5);
    ceph_return(client);
    clock_pass(12);
    rbd.close(&tool);
    CHECK_INT(rbd_write_at(&second, 0, BLOCK, 2), 0);
    check_image(&first, 0, BLOCK, 2);
    close_two(&first, &second);
}

TEST(rbd_base_that_is_a_snapshot_refuses_no_writer_of_its_image)
{
    BlockDriverState base = { .devices = QBR_DEVICE_HAS_OVERLAY }, vm = { 0 };

    mapped_image();
    ceph_snapshot(IMAGE, "s");
    rbd_open_ok(&base, IMAGE_OPTIONS ",snapshot=s", 0);
    rbd.set_perm(&base, QBR_PERM_CONSISTENT_READ, ALONE);
    start_vm(&vm, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&vm, 0), 0);
    close_two(&base, &vm);
}

TEST(rbd_device_moves_to_a_second_node_of_its_process_but_a_second_writer_is_refused)
{
    BlockDriverState first = { 0 }, second = { 0 };
    Error *error = NULL;

    mapped_image();
    process_name = "VM web";
    start_vm(&first, ALONE, WRITE_THROUGH);
    rbd_open_ok(&second, IMAGE_OPTIONS, WRITE_THROUGH);
    second.devices = QBR_DEVICE_WRITES | QBR_DEVICE_IS_ALONE | QBR_DEVICE_IS_NEW;
    CHECK_INT(rbd.check_perm(&second, SHARED, ALONE, &error), -EROFS);
    CHECK_CONTAINS(error->message, "(VM web)");
    error_free(error);
    /* The target of a mirror. */
    second.devices = 0;
    CHECK_INT(rbd_attach(&second, ALONE), -EROFS);
    second.devices = first.devices;
    CHECK_INT(rbd_attach(&second, ALONE), 0);
    rbd_unplug(&first);
    /* A node that has had a writer gets its permission, as at the end of a job. */
    CHECK_INT(rbd_attach(&first, ALONE), 0);
    CHECK_INT(write_object(&first, 0), -EROFS);
    CHECK_INT(write_object(&second, 0), 0);
    /* That refusal ends with the job, so the guest can move back. */
    rbd_unplug(&first);
    first.devices = second.devices;
    CHECK_INT(rbd_attach(&first, ALONE), 0);
    rbd_unplug(&second);
    CHECK_INT(write_object(&first, 0), 0);
    close_two(&first, &second);
}

/* Its rival is too slow to refuse it at once. It loses its permission for a moment at the end of a job. */
static void check_refusal_outlasts_the_rival(unsigned user)
{
    BlockDriverState vm = { 0 }, bs = { .devices = user };
    uint64_t client;

    mapped_image();
    client = start_vm(&vm, ALONE, WRITE_THROUGH);
    ceph_freeze(client);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&bs, ALONE), 0);
    ceph_return(client);
    CHECK_INT(write_object(&bs, 0), -EROFS);
    rbd.close(&vm);
    rbd_unplug(&bs);
    bs.devices = user;
    CHECK_INT(rbd_attach(&bs, ALONE), 0);
    CHECK_INT(write_object(&bs, 0), user ? -EROFS : 0);
    rbd_close(&bs);
}

TEST(rbd_refusal_of_a_format_outlasts_its_rival)
{
    check_refusal_outlasts_the_rival(QBR_USER_IS_FORMAT);
}

TEST(rbd_refusal_of_a_guest_outlasts_its_rival)
{
    check_refusal_outlasts_the_rival(QBR_DEVICE_WRITES);
}

TEST(rbd_refusal_of_a_job_ends_with_the_job)
{
    check_refusal_outlasts_the_rival(0);
}

TEST(rbd_guest_that_moves_to_a_second_node_keeps_its_length)
{
    BlockDriverState first = { 0 }, second = { 0 };

    process_name = "VM web";
    mapped_image();
    start_vm(&first, ALONE, WRITE_THROUGH);
    rbd_open_ok(&second, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(write_object(&first, 0), 0);
    CHECK_INT(rbd_write_at(&first, OBJECTS * OBJECT, BLOCK, 7), 0);
    second.devices = QBR_USER_IS_FORMAT | QBR_DEVICE_HAS_FORMAT;
    CHECK_INT(rbd_attach(&second, ALONE), 0);
    rbd_unplug(&first);
    CHECK_INT(second.length, OBJECTS * OBJECT + BLOCK);
    check_image(&second, OBJECTS * OBJECT, BLOCK, 7);
    close_two(&first, &second);
}

TEST(rbd_base_that_moves_to_a_second_node_keeps_its_length)
{
    BlockDriverState first = { 0 }, second = { 0 };

    process_name = "VM web";
    mapped_image();
    start_vm(&first, ALONE, WRITE_THROUGH);
    rbd_open_ok(&second, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(write_object(&first, 0), 0);
    CHECK_INT(rbd_write_at(&first, OBJECTS * OBJECT, BLOCK, 7), 0);
    rbd_unplug(&first);
    second.devices = QBR_DEVICE_HAS_OVERLAY;
    CHECK_INT(rbd.check_perm(&second, ALONE, ALONE, NULL), 0);
    rbd.set_perm(&second, ALONE, ALONE);
    CHECK_INT(second.length, OBJECTS * OBJECT + BLOCK);
    check_image(&second, OBJECTS * OBJECT, BLOCK, 7);
    close_two(&first, &second);
}

/* `above` has the flags of the nodes between the backup and its target. */
static int start_backup(BlockDriverState *target, unsigned above)
{
    uint64_t shared = above & QBR_USER_IS_FORMAT ? ALONE : SHARED;
    int ret;

    target->devices = above | QBR_USER_IS_BACKUP | QBR_USER_IS_LOOSE_BACKUP;
    ret = rbd_attach(target, shared);
    if (!ret) {
        target->devices = above | QBR_USER_IS_BACKUP;
        CHECK_INT(rbd_attach(target, shared), 0);
    }
    return ret;
}

static void backup_waits_for_its_roll_call(unsigned above)
{
    BlockDriverState vm = { 0 }, target = { 0 };

    mapped_image();
    start_vm(&vm, ALONE, WRITE_THROUGH);
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH);
    vm_is_running = true;
    ceph_hold_object(ceph_header(IMAGE));
    if (above) {
        target.devices = above;
        CHECK_INT(rbd_attach(&target, ALONE), 0);
    }
    CHECK_INT(start_backup(&target, above), -EBUSY);
    ceph_hold_object("");
    ceph_release_all();
    CHECK_INT(start_backup(&target, above), -EROFS);
    CHECK_INT(write_object(&vm, 0), 0);
    close_two(&vm, &target);
}

TEST(rbd_backup_does_not_start_before_its_roll_call_has_ended)
{
    backup_waits_for_its_roll_call(0);
}

TEST(rbd_backup_onto_qcow2_does_not_start_before_its_roll_call_has_ended)
{
    backup_waits_for_its_roll_call(QBR_USER_IS_FORMAT);
}

TEST(rbd_backup_onto_a_node_with_an_idle_export_is_refused_at_its_start)
{
    BlockDriverState vm = { 0 }, target = { 0 };

    mapped_image();
    start_export(&target, WRITE_THROUGH);
    start_vm(&vm, ALONE, WRITE_THROUGH);
    CHECK_INT(start_backup(&target, 0), -EROFS);
    rbd.close(&vm);
    CHECK_INT(start_backup(&target, 0), 0);
    CHECK_INT(write_object(&target, 0), 0);
    rbd_close(&target);
    warnings_keep(0);
}

TEST(rbd_backup_starts_only_when_a_silent_owner_is_dead)
{
    BlockDriverState vm = { 0 }, target = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&vm, ALONE, WRITE_THROUGH);
    ceph_freeze(client);
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH);
    vm_is_running = true;
    CHECK_INT(start_backup(&target, 0), -EBUSY);
    clock_pass(40);
    CHECK_INT(ceph_log_count("blocklist"), 0);
    CHECK_INT(start_backup(&target, 0), 0);
    ceph_return(client);
    clock_pass(5);
    CHECK_INT(write_object(&target, 0), 0);
    close_two(&vm, &target);
}

static void check_export_is_idle(BlockDriverState *export)
{
    BlockDriverState vm = { 0 };

    clock_pass(5);
    start_vm(&vm, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&vm, 0), 0);
    rbd.close(&vm);
    CHECK_INT(write_object(export, 0), 0);
    rbd_close(export);
    warnings_keep(0);
}

TEST(rbd_backup_that_gets_no_answer_fails_soon_and_leaves_an_export_idle)
{
    BlockDriverState target = { 0 }, vm = { 0 };
    struct timespec begun, ended;

    mapped_image();
    start_export(&target, WRITE_THROUGH);
    /* Outdates the export's roll call. */
    start_vm(&vm, ALONE, WRITE_THROUGH);
    rbd.close(&vm);
    vm_is_running = true;
    ceph_hold_object(ceph_header(IMAGE));
    clock_gettime(CLOCK_MONOTONIC, &begun);
    CHECK_INT(start_backup(&target, 0), -EBUSY);
    clock_gettime(CLOCK_MONOTONIC, &ended);
    CHECK((ended.tv_sec - begun.tv_sec) * 1000 + (ended.tv_nsec - begun.tv_nsec) / 1000000 < 2900);
    ceph_hold_object("");
    ceph_release_all();
    vm_is_running = false;
    check_export_is_idle(&target);
}

TEST(rbd_backup_starts_by_the_late_roll_call_of_its_last_attempt)
{
    BlockDriverState target = { 0 };

    mapped_image();
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH);
    vm_is_running = true;
    for (int attempt = 0; attempt < 2; attempt++) {
        ceph_hold_object(ceph_header(IMAGE));
        CHECK_INT(start_backup(&target, 0), attempt ? 0 : -EBUSY);
        ceph_hold_object("");
        ceph_release_all();
        clock_pass(1);
    }
    CHECK_INT(write_object(&target, 0), 0);
    rbd_close(&target);
    warnings_keep(0);
}

TEST(rbd_backup_that_is_aborted_leaves_an_export_idle)
{
    BlockDriverState target = { 0 };

    mapped_image();
    start_export(&target, WRITE_THROUGH);
    target.devices = QBR_USER_IS_BACKUP | QBR_USER_IS_LOOSE_BACKUP;
    CHECK_INT(rbd.check_perm(&target, SHARED, SHARED, NULL), 0);
    rbd.abort_perm_update(&target);
    check_export_is_idle(&target);
}

TEST(rbd_backup_that_has_written_nothing_leaves_an_export_idle)
{
    BlockDriverState target = { 0 };

    mapped_image();
    start_export(&target, WRITE_THROUGH);
    CHECK_INT(start_backup(&target, 0), 0);
    target.devices = 0;
    CHECK_INT(rbd_attach(&target, SHARED), 0);
    check_export_is_idle(&target);
}

/* QEMU would abort. */
TEST(rbd_end_of_a_backup_is_not_refused)
{
    BlockDriverState target = { 0 }, vm = { 0 };
    uint64_t client;

    mapped_image();
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH);
    client = ceph_last_client();
    CHECK_INT(start_backup(&target, 0), 0);
    ceph_freeze(client);
    clock_pass(40);
    start_vm(&vm, ALONE, WRITE_THROUGH);
    ceph_return(client);
    clock_pass(10);
    CHECK_INT(write_object(&target, 0), -EROFS);
    target.devices = QBR_USER_IS_BACKUP | QBR_USER_IS_LOOSE_BACKUP;
    CHECK_INT(rbd_attach(&target, SHARED), 0);
    close_two(&vm, &target);
}

TEST(rbd_each_backup_onto_the_disk_of_a_vm_is_refused_at_its_start)
{
    BlockDriverState vm = { 0 }, target = { 0 };

    mapped_image();
    rbd_open_ok(&target, IMAGE_OPTIONS, WRITE_THROUGH);
    for (int round = 0; round < 2; round++) {
        start_vm(&vm, ALONE, WRITE_THROUGH);
        CHECK_INT(start_backup(&target, 0), -EROFS);
        CHECK_INT(write_object(&vm, 0), 0);
        rbd.close(&vm);
        CHECK_INT(start_backup(&target, 0), 0);
        CHECK_INT(write_object(&target, 0), 0);
        rbd_unplug(&target);
    }
    rbd_close(&target);
    warnings_keep(0);
}

/* As qcow2 does beside a VM with librbd: its tables are within the image. */
TEST(rbd_tool_whose_growth_was_refused_writes_nothing_and_takes_no_lock)
{
    BlockDriverState tool = { 0 };

    mapped_image();
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    rbd_open_ok(&tool, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&tool, ALONE), 0);
    CHECK_INT(write_object(&tool, OBJECTS), -EROFS);
    ceph_lock_as(IMAGE, 0, "", "");
    CHECK_INT(write_object(&tool, 0), -EROFS);
    CHECK_INT(rbd_flush(&tool), -EROFS);
    rbd_close(&tool);
    CHECK_INT(ceph_log_count(" lock ["), 0);
}

TEST(rbd_one_of_two_vms_that_start_at_once_gets_the_disk)
{
    BlockDriverState vms[2] = { 0 };

    mapped_image();
    ceph_mode(CEPH_NOTIFY, CEPH_WHEN_RELEASED);
    for (int i = 0; i < 2; i++) {
        rbd_open_ok(&vms[i], IMAGE_OPTIONS, WRITE_THROUGH);
        CHECK_INT(rbd_plug(&vms[i], ALONE), 0);
    }
    outage_ends_after(0);
    clock_pass(5);
    CHECK_INT(write_object(&vms[0], 0) + write_object(&vms[1], 0), -EROFS);
    close_two(&vms[0], &vms[1]);
}

/* --- The cache ------------------------------------------------------------------------------------------ */

static bool is_write_cached(BlockDriverState *bs)
{
    unsigned before = ceph_log_count("rbd_data.");

    CHECK_INT(write_object(bs, 0), 0);
    return ceph_log_count("rbd_data.") == before;
}

static void caches_only_alone(uint64_t features)
{
    BlockDriverState first = { 0 }, second = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    rbd_set_dirty_age("1000");
    ceph_configure("rbd_cache_policy", "writeback");
    start_export(&first, CACHED);
    CHECK(is_write_cached(&first));
    CHECK_INT(rbd_write_at(&first, OBJECT, BLOCK, 1), 0);
    start_export(&second, CACHED);
    check_image(&second, OBJECT, BLOCK, 1);
    CHECK(!is_write_cached(&first) && !is_write_cached(&second));
    rbd.close(&second);
    clock_pass(12);
    CHECK(is_write_cached(&first));
    rbd_close(&first);
}

TEST(rbd_writer_caches_nothing_while_another_one_has_the_image)
{
    caches_only_alone(MAPPED);
}

TEST(rbd_writer_without_a_lock_caches_nothing_while_another_one_has_the_image)
{
    caches_only_alone(CEPH_LAYERING);
}

TEST(rbd_first_write_without_a_lock_waits_for_the_cache_of_the_other_writer)
{
    BlockDriverState first = { 0 }, second = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    start_export(&first, CACHED);
    ceph_hold_object(ceph_data(IMAGE, 1));
    CHECK_INT(rbd_write_at(&first, OBJECT, BLOCK, 1), 0);
    start_export(&second, WRITE_THROUGH);
    ceph_hold_object("");
    outage_ends_after(2);
    CHECK_INT(rbd_write_at(&second, OBJECT, BLOCK, 2), 0);
    clock_pass(3);
    check_image(&first, OBJECT, BLOCK, 2);
    close_two(&first, &second);
}

TEST(rbd_vm_keeps_its_cache_beside_an_export_unless_it_shares)
{
    BlockDriverState vm = { 0 }, export = { 0 };

    mapped_image();
    start_vm(&vm, ALONE, CACHED);
    start_export(&export, CACHED);
    CHECK(is_write_cached(&vm));
    close_two(&vm, &export);
    start_vm(&vm, SHARED, CACHED);
    CHECK(!is_write_cached(&vm));
    rbd_close(&vm);
}

TEST(rbd_vm_caches_nothing_beside_one_that_it_was_admitted_with)
{
    BlockDriverState first = { 0 }, second = { 0 };

    mapped_image();
    ceph_image_setting(IMAGE, "rbd_default_map_options", "rw");
    start_vm(&first, ALONE, CACHED);
    start_vm(&second, ALONE, CACHED);
    ceph_image_setting(IMAGE, "rbd_default_map_options", NULL);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    clock_pass(30);
    CHECK(!is_write_cached(&first));
    rbd.close(&second);
    clock_pass(30);
    CHECK(is_write_cached(&first));
    rbd_close(&first);
    warnings_keep(0);
}

TEST(rbd_vm_caches_nothing_after_it_has_lent_its_lock_until_a_roll_call_misses_the_borrower)
{
    BlockDriverState vm = { 0 };

    mapped_image();
    start_vm(&vm, ALONE, CACHED);
    borrow_lock();
    CHECK(!is_write_cached(&vm));
    clock_pass(30);
    CHECK(is_write_cached(&vm));
    rbd_close(&vm);
}

TEST(rbd_export_that_has_missed_a_roll_call_hears_a_later_one)
{
    BlockDriverState export = { 0 }, vm = { 0 };
    uint64_t client;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    client = start_export(&export, CACHED);
    CHECK(is_write_cached(&export));
    ceph_cut_off(client);
    process_name = "VM other";
    start_vm(&vm, SHARED, WRITE_THROUGH);
    clock_pass(5);
    ceph_return(client);
    clock_pass(7);
    CHECK(!is_write_cached(&export));
    close_two(&export, &vm);
}

TEST(rbd_vm_that_has_written_during_a_loan_caches_again)
{
    BlockDriverState vm = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 3);
    struct rbd_request *write;

    mapped_image();
    start_vm(&vm, ALONE, CACHED);
    clock_pass(0.3);
    borrow_lock();
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    write = rbd_start_write(&vm, 0, qiov);
    clock_pass(0.1);
    ceph_lock_as(IMAGE, 0, "", "");
    CHECK_INT(rbd_finish(write), 0);
    ceph_stranger(NULL, 0, NULL, 0);
    clock_pass(30);
    CHECK(is_write_cached(&vm));
    rbd_close(&vm);
    qiov_free(qiov);
}

/* The node is activated before the source's end, or it would start the source's early call in this process.
 */
static void open_target(BlockDriverState *target)
{
    process_name = "VM target";
    rbd_open_ok(target, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
    target->devices = QBR_DEVICE_WRITES | QBR_DEVICE_IS_ALONE;
    activate_node(target);
}

TEST(rbd_source_that_was_inactivated_in_a_roll_call_resumes_beside_its_target)
{
    BlockDriverState source = { 0 }, target = { 0 };

    mapped_image();
    ceph_notifications_time_out(true);
    ceph_stranger(ceph_header(IMAGE), 77, NULL, 0);
    start_vm(&source, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&source, 0), 0);
    open_target(&target);
    /* Into the call that the source repeats for the silent client. */
    clock_pass(4.4);
    CHECK_INT(rbd_inactivate(&source), 0);
    CHECK_INT(rbd_attach(&target, SHARED), 0);
    clock_pass(6);
    migration_is_ending = true;
    CHECK_INT(rbd_activate(&source, ALONE, false), 0);
    migration_is_ending = false;
    clock_pass(5);
    rbd.close(&target);
    CHECK_INT(write_object(&source, 0), 0);
    ceph_stranger(NULL, 0, NULL, 0);
    rbd_close(&source);
    warnings_keep(0);
}

TEST(rbd_one_of_two_vms_that_wait_for_a_crashed_owner_gets_the_disk)
{
    mapped_image();
    ceph_notifications_time_out(true);
    for (double pause = 3; pause < 6; pause += 0.25) {
        BlockDriverState old = { 0 }, first = { 0 }, second = { 0 };
        uint64_t client = start_vm(&old, ALONE, WRITE_THROUGH), away;

        ceph_cut_off(client);
        away = start_vm(&first, ALONE, WRITE_THROUGH);
        clock_pass(2);
        ceph_cut_off(away);
        start_vm(&second, ALONE, WRITE_THROUGH);
        clock_pass(pause);
        ceph_return(away);
        clock_pass(50);
        CHECK(!write_object(&first, 0) != !write_object(&second, 0));
        ceph_return(client);
        rbd.close(&old);
        close_two(&first, &second);
    }
}

TEST(rbd_vm_that_waits_for_a_crashed_owner_keeps_its_place_at_the_end_of_a_job)
{
    BlockDriverState old = { 0 }, vm = { 0 }, other = { 0 };
    uint64_t client;

    mapped_image();
    client = start_vm(&old, SHARED, WRITE_THROUGH);
    ceph_cut_off(client);
    process_name = "VM successor";
    start_vm(&vm, SHARED, WRITE_THROUGH);
    clock_pass(60);
    open_base_of_another_vm(&other);
    rbd.set_perm(&vm, 0, SHARED);
    CHECK_INT(rbd_attach(&vm, SHARED), 0);
    clock_pass(15);
    CHECK_INT(write_object(&vm, 0), 0);
    ceph_return(client);
    rbd.close(&old);
    close_two(&other, &vm);
}

static void is_refused_by_an_idle_sharer_that_returns(bool is_paused_target)
{
    BlockDriverState sharer = { 0 }, owner = { 0 }, vm = { 0 };
    uint64_t frozen, crashed;

    mapped_image();
    ceph_notifications_time_out(true);
    if (is_paused_target) {
        rbd_open_ok(&sharer, IMAGE_OPTIONS, WRITE_THROUGH | QBR_O_INACTIVE);
        frozen = ceph_last_client();
        CHECK_INT(rbd_activate(&sharer, SHARED, true), 0);
    } else {
        frozen = start_vm(&sharer, SHARED, WRITE_THROUGH);
        CHECK_INT(write_object(&sharer, 0), 0);
    }
    crashed = start_vm(&owner, SHARED, WRITE_THROUGH);
    CHECK_INT(write_object(&owner, 0), 0);
    ceph_cut_off(crashed);
    ceph_freeze(frozen);
    start_vm(&vm, ALONE, WRITE_THROUGH);
    clock_pass(2);
    ceph_return(frozen);
    clock_pass(120);
    CHECK_INT(write_object(&vm, 0), -EROFS);
    ceph_return(crashed);
    rbd.close(&owner);
    close_two(&sharer, &vm);
}

TEST(rbd_waiting_vm_is_refused_by_an_idle_sharer_that_returns)
{
    is_refused_by_an_idle_sharer_that_returns(false);
}

TEST(rbd_waiting_vm_is_refused_by_a_paused_target_that_shares_and_returns)
{
    is_refused_by_an_idle_sharer_that_returns(true);
}

/* A child of a quorum sees a format above it, and no device. */
TEST(rbd_child_of_a_quorum_keeps_its_admission_at_the_end_of_a_job)
{
    BlockDriverState bs = { .devices = QBR_USER_IS_FORMAT }, other = { 0 };

    mapped_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_attach(&bs, ALONE), 0);
    CHECK_INT(write_object(&bs, 0), 0);
    open_base_of_another_vm(&other);
    rbd_unplug(&bs);
    bs.devices = QBR_USER_IS_FORMAT;
    CHECK_INT(rbd_attach(&bs, ALONE), 0);
    CHECK_INT(write_object(&bs, 0), 0);
    close_two(&other, &bs);
}

static void writes_not_to_former_disk(uint64_t shared, bool is_exclusive, bool was_inactive, bool is_base)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    mapped_image();
    if (is_exclusive) {
        ceph_image_setting(IMAGE, "rbd_default_map_options", "exclusive");
    }
    start_vm(&bs, ALONE, WRITE_THROUGH);
    CHECK_INT(write_object(&bs, 0), 0);
    rbd_unplug(&bs);
    if (was_inactive) {
        CHECK_INT(rbd.inactivate(&bs), 0);
        activate_node(&bs);
    }
    if (is_base) {
        open_base_of_another_vm(&other);
    } else {
        open_target(&other);
        CHECK_INT(rbd_attach(&other, SHARED), 0);
    }
    clock_pass(60);
    CHECK_INT(rbd_attach(&bs, shared) ?: write_object(&bs, 0), -EROFS);
    CHECK(is_base || !write_object(&other, 0));
    close_two(&other, &bs);
}

TEST(rbd_mirror_back_to_a_former_disk_does_not_change_the_base_of_another_vm)
{
    writes_not_to_former_disk(ALONE, false, false, true);
}

TEST(rbd_mirror_back_to_a_former_disk_does_not_oust_a_paused_vm)
{
    writes_not_to_former_disk(ALONE, false, false, false);
}

TEST(rbd_mirror_back_after_a_failed_migration_does_not_change_the_base_of_another_vm)
{
    writes_not_to_former_disk(ALONE, false, true, true);
}

TEST(rbd_mirror_back_with_exclusive_does_not_change_the_base_of_another_vm)
{
    writes_not_to_former_disk(ALONE, true, false, true);
}

TEST(rbd_export_of_a_former_disk_with_exclusive_does_not_change_the_base_of_another_vm)
{
    writes_not_to_former_disk(SHARED, true, false, true);
}

TEST(rbd_export_of_a_former_disk_with_exclusive_does_not_oust_a_paused_vm)
{
    writes_not_to_former_disk(SHARED, true, false, false);
}

TEST(rbd_export_that_has_written_keeps_its_admission_at_the_end_of_a_job)
{
    BlockDriverState bs = { .devices = QBR_USER_WANTS_WRITE }, vm = { 0 }, other = { 0 };

    mapped_image();
    start_export(&bs, WRITE_THROUGH);
    CHECK_INT(write_object(&bs, 0), 0);
    open_base_of_another_vm(&other);
    rbd.set_perm(&bs, 0, SHARED);
    CHECK_INT(rbd_attach(&bs, SHARED), 0);
    clock_pass(20);
    CHECK_INT(write_object(&bs, 0), 0);
    rbd.close(&other);
    rbd.set_perm(&bs, 0, SHARED);
    CHECK_INT(rbd_attach(&bs, SHARED), 0);
    rbd_open_ok(&vm, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_plug(&vm, ALONE), -EROFS);
    close_two(&vm, &bs);
}

TEST(rbd_second_export_with_exclusive_does_not_change_the_base_of_another_vm)
{
    BlockDriverState bs = { .devices = QBR_USER_WANTS_WRITE }, other = { 0 };

    mapped_image();
    ceph_image_setting(IMAGE, "rbd_default_map_options", "exclusive");
    start_export(&bs, WRITE_THROUGH);
    CHECK_INT(write_object(&bs, 0), 0);
    rbd_unplug(&bs);
    open_base_of_another_vm(&other);
    clock_pass(60);
    bs.devices = QBR_USER_WANTS_WRITE;
    CHECK_INT(rbd_attach(&bs, SHARED) ?: write_object(&bs, 0), -EROFS);
    close_two(&other, &bs);
}

TEST(rbd_export_that_has_shared_its_node_with_a_guest_refuses_a_vm_after_a_job)
{
    BlockDriverState bs = { 0 }, vm = { 0 };

    mapped_image();
    start_vm(&bs, SHARED, WRITE_THROUGH);
    bs.devices = QBR_USER_WANTS_WRITE;
    CHECK_INT(rbd_attach(&bs, SHARED), 0);
    CHECK_INT(write_object(&bs, 0), 0);
    rbd.set_perm(&bs, 0, SHARED);
    CHECK_INT(rbd_attach(&bs, SHARED), 0);
    rbd_open_ok(&vm, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_plug(&vm, ALONE), -EROFS);
    close_two(&vm, &bs);
}

TEST(rbd_device_joins_the_export_on_its_node_beside_a_later_base)
{
    BlockDriverState bs = { .devices = QBR_USER_WANTS_WRITE }, vm = { 0 }, other = { 0 };

    mapped_image();
    start_export(&bs, WRITE_THROUGH);
    CHECK_INT(write_object(&bs, 0), 0);
    open_base_of_another_vm(&other);
    CHECK_INT(rbd_plug(&bs, SHARED), 0);
    CHECK_INT(write_object(&bs, 0), 0);
    bs.devices = QBR_USER_WANTS_WRITE;
    CHECK_INT(rbd_attach(&bs, SHARED), 0);
    CHECK_INT(write_object(&bs, 0), 0);
    rbd.close(&other);
    clock_pass(20);
    rbd_open_ok(&vm, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_plug(&vm, ALONE), -EROFS);
    close_two(&vm, &bs);
}

TEST(rbd_node_of_an_ousted_export_refuses_a_device_and_stays_down)
{
    BlockDriverState bs = { .devices = QBR_USER_WANTS_WRITE }, vm = { 0 };
    uint64_t client;

    mapped_image();
    client = start_export(&bs, WRITE_THROUGH);
    CHECK_INT(write_object(&bs, 0), 0);
    borrow_lock();
    ceph_freeze(client);
    start_vm(&vm, ALONE, WRITE_THROUGH);
    ceph_return(client);
    clock_pass(20);
    CHECK_INT(write_object(&bs, 0), -EROFS);
    CHECK_INT(rbd_plug(&bs, SHARED), -EROFS);
    rbd.close(&vm);
    CHECK_INT(rbd_plug(&bs, SHARED), -EROFS);
    CHECK_INT(write_object(&bs, 0), -EROFS);
    rbd_close(&bs);
    messages_forget();
}

TEST(rbd_guest_that_has_joined_the_target_of_a_backup_keeps_its_admission_at_the_end)
{
    BlockDriverState bs = { 0 }, other = { 0 };
    const unsigned guest = QBR_DEVICE_WRITES | QBR_USER_WANTS_WRITE;

    mapped_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    bs.devices = QBR_USER_IS_BACKUP | QBR_USER_IS_LOOSE_BACKUP;
    CHECK_INT(rbd_attach(&bs, SHARED), 0);
    bs.devices = QBR_USER_IS_BACKUP;
    CHECK_INT(rbd_attach(&bs, SHARED), 0);
    bs.devices = QBR_USER_IS_BACKUP | guest | QBR_DEVICE_IS_NEW;
    CHECK_INT(rbd_attach(&bs, SHARED), 0);
    open_base_of_another_vm(&other);
    bs.devices = guest;
    CHECK_INT(rbd_attach(&bs, SHARED), 0);
    clock_pass(5);
    CHECK_INT(write_object(&bs, 0), 0);
    close_two(&other, &bs);
}
