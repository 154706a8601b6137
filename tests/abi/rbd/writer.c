/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* A node with a writer and default settings: it has the lock from its start, and refuses a second one. */

#include "map.h"
#include "operator.h"

#include "../host/thread.h"
#include "../stats.h"

#define WRITER (QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE)

/* Opens a node whose writer shares the disk, as an export does. Returns the number of its client. */
static uint64_t start_writer(BlockDriverState *bs)
{
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(rbd.check_perm(bs, WRITER, WRITER, NULL), 0);
    rbd.set_perm(bs, WRITER, WRITER);
    return ceph_last_client();
}

/* The same for a VM that doesn't share. */
static uint64_t start_vm(BlockDriverState *bs)
{
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(rbd_plug(bs, QBR_PERM_CONSISTENT_READ), 0);
    return ceph_last_client();
}

static uint64_t start_owner(BlockDriverState *bs)
{
    uint64_t client = start_writer(bs);

    WAIT_UNTIL(stats_has_event("the exclusive lock is owned"));
    CHECK_INT(ceph_lock_holder(IMAGE), client);
    return client;
}

TEST(rbd_writer_takes_a_free_lock_before_any_request)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    start_owner(&bs);
    CHECK_INT(order_run(order_snap_create("s", 0, 0)), 0);
    CHECK_INT(ceph_log_count(" unlock ["), 0);
    rbd_close(&bs);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
}

TEST(rbd_writer_waits_for_a_silent_owner_and_blocklists_it_before_any_request)
{
    BlockDriverState bs = { 0 };
    uint64_t client;

    mapped_image();
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, NULL, 0);
    client = start_vm(&bs);
    clock_pass(60);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    ceph_stranger(NULL, 0, NULL, 0);
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == client);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 1);
    rbd_close(&bs);
}

TEST(rbd_writer_that_is_closed_at_once_leaves_an_owner_without_a_watch_alone)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    start_vm(&bs);
    WAIT_UNTIL(stats_has_event("time to renew their watches"));
    rbd_close(&bs);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
}

TEST(rbd_idle_writers_exchange_no_lock_and_the_last_one_gets_it)
{
    BlockDriverState first = { 0 }, second = { 0 };
    uint64_t client;

    mapped_image();
    start_owner(&first);
    client = start_writer(&second);
    clock_pass(60);
    CHECK_INT(ceph_log_count(" unlock ["), 0);
    rbd.close(&first);
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == client);
    rbd_close(&second);
}

TEST(rbd_writer_takes_the_lock_back_that_it_has_lent)
{
    BlockDriverState bs = { 0 }, tool = { 0 };
    uint64_t client;

    mapped_image();
    client = start_owner(&bs);
    rbd_open_ok(&tool, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(write_object(&tool, 0), 0);
    rbd.close(&tool);
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == client);
    rbd_close(&bs);
}

TEST(rbd_writer_takes_the_lock_back_that_the_requester_has_left_free)
{
    static const unsigned char request[27] = { 7, 1, 21, 0, 0, 0, 2, 0, 0, 0, 0x0f, 0x27, [18] = 77 };
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    start_owner(&bs);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), request, sizeof(request)), 1);
    ceph_wait_for_log(" lock [", 2);
    rbd_close(&bs);
}

TEST(rbd_target_of_a_migration_takes_the_lock_at_its_activation)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_INACTIVE);
    rbd.set_perm(&bs, WRITER, 0);
    clock_pass(60);
    CHECK_INT(ceph_log_count(" lock ["), 0);
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &bs });
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == ceph_last_client());
    rbd_close(&bs);
}

TEST(rbd_writer_that_has_found_the_pool_full_takes_the_lock_later)
{
    BlockDriverState bs = { 0 };
    uint64_t client;

    mapped_image();
    ceph_fail_object(ceph_header(IMAGE), CEPH_WRITE_OP, 0, 1, EDQUOT);
    client = start_writer(&bs);
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == client);
    rbd_close(&bs);
}

/* --- A second writer ------------------------------------------------------------------------------------ */

enum { ALONE = QBR_PERM_CONSISTENT_READ, SHARED = WRITER };

/* As QEMU changes permissions. A refusal names @other, and says how to share. */
static int attach(BlockDriverState *bs, uint64_t shared, uint64_t other)
{
    Error *error = NULL;
    char name[32];
    int ret = rbd.check_perm(bs, WRITER, shared, &error);

    if (ret) {
        snprintf(name, sizeof(name), "in use by client.%u", (unsigned)other);
        CHECK_CONTAINS(error->message, name);
        CHECK_CONTAINS(error->message, "share-rw=on");
        error_free(error);
        rbd.abort_perm_update(bs);
    } else {
        rbd.set_perm(bs, WRITER, shared);
    }
    return ret;
}

/* Returns the number of the first client, which has written. The second one is open, and has no writer. */
static uint64_t open_two(BlockDriverState *first, uint64_t shared, BlockDriverState *second)
{
    uint64_t client;

    rbd_open_ok(first, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    client = ceph_last_client();
    CHECK_INT(attach(first, shared, 0), 0);
    CHECK_INT(write_object(first, 0), 0);
    rbd_open_ok(second, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    return client;
}

static void close_two(BlockDriverState *first, BlockDriverState *second)
{
    CHECK_INT(write_object(first, 1), 0);
    rbd.close(second);
    rbd_close(first);
}

TEST(rbd_second_writer_is_refused_unless_both_share)
{
    mapped_image();
    for (unsigned kind = 0; kind < 4; kind++) {
        BlockDriverState first = { 0 }, second = { 0 };
        uint64_t client = open_two(&first, kind & 1 ? SHARED : ALONE, &second);

        CHECK_INT(attach(&second, kind & 2 ? SHARED : ALONE, client), kind & 2 ? 0 : -EROFS);
        if (kind & 2) {
            CHECK_INT(write_object(&second, 2), kind & 1 ? 0 : -EROFS);
            CHECK_INT(rbd_discard(&second, 0, OBJECT), kind & 1 ? 0 : -EROFS);
        }
        CHECK_INT(ceph_lock_holder(IMAGE) == client, kind != 3);
        close_two(&first, &second);
    }
    CHECK_CONTAINS(last_error_reported(), "two writers would corrupt it");
}

TEST(rbd_drive_that_has_shared_is_refused_when_it_gets_its_device)
{
    BlockDriverState first = { 0 }, second = { 0 };
    uint64_t client;

    mapped_image();
    client = open_two(&first, SHARED, &second);
    CHECK_INT(attach(&second, SHARED, client), 0);
    CHECK_INT(attach(&second, ALONE, client), -EROFS);
    CHECK_INT(write_object(&second, 2), 0);
    close_two(&first, &second);
}

TEST(rbd_refused_writer_is_attached_when_the_first_one_has_gone)
{
    BlockDriverState first = { 0 }, second = { 0 };

    mapped_image();
    CHECK_INT(attach(&second, ALONE, open_two(&first, ALONE, &second)), -EROFS);
    rbd.close(&first);
    CHECK_INT(attach(&second, ALONE, 0), 0);
    CHECK_INT(write_object(&second, 2), 0);
    rbd_close(&second);
}

TEST(rbd_map_option_rw_exempts_an_image)
{
    BlockDriverState first = { 0 }, second = { 0 };

    mapped_image();
    ceph_image_setting(IMAGE, "rbd_default_map_options", "rw");
    CHECK_INT(attach(&second, ALONE, open_two(&first, ALONE, &second)), 0);
    CHECK_INT(write_object(&second, 2), 0);
    close_two(&first, &second);
}

TEST(rbd_tool_that_may_not_write_resizes_the_image_but_does_not_roll_it_back)
{
    BlockDriverState first = { 0 }, second = { 0 };

    mapped_image();
    ceph_snapshot(IMAGE, "old");
    CHECK_INT(attach(&second, SHARED, open_two(&first, ALONE, &second)), 0);
    CHECK_INT(rbd_truncate(&second, 2 * OBJECTS * OBJECT), 0);
    CHECK_INT(rbd.snapshot_goto(&second, "old"), -EROFS);
    close_two(&first, &second);
}

TEST(rbd_writer_starts_beside_an_owner_with_librbd)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(attach(&bs, ALONE, 0), 0);
    ceph_lock_as(IMAGE, 0, "", "");
    CHECK_INT(write_object(&bs, 0), 0);
    rbd_close(&bs);
}

TEST(rbd_writer_that_has_started_beside_a_frozen_one_never_writes)
{
    /* ETXTBSY. */
    static const unsigned char alone[] = { 1, 1, 4, 0, 0, 0, 0xe6, 0xff, 0xff, 0xff };
    BlockDriverState bs = { 0 };

    mapped_image();
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, NULL, 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(attach(&bs, ALONE, 0), 0);
    ceph_stranger(ceph_header(IMAGE), 77, alone, sizeof(alone));
    CHECK_INT(write_object(&bs, 0), -EROFS);
    ceph_stranger(NULL, 0, NULL, 0);
    ceph_lock_as(IMAGE, 0, "", "");
    CHECK_INT(write_object(&bs, 0), -EROFS);
    rbd_close(&bs);
    CHECK_INT(ceph_log_count(" lock ["), 0);
}

TEST(rbd_writer_that_waits_for_a_dead_owner_is_not_refused_by_a_later_one)
{
    BlockDriverState vm = { 0 }, tool = { 0 };

    mapped_image();
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, NULL, 0);
    rbd_open_ok(&vm, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(attach(&vm, ALONE, 0), 0);
    /* The tool answers as a writer until its own roll call has ended, which the dead owner delays. */
    rbd_open_ok(&tool, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd.check_perm(&tool, WRITER, SHARED, NULL), 0);
    clock_pass(10);
    rbd.set_perm(&tool, WRITER, SHARED);
    CHECK_INT(write_object(&tool, 0), -EROFS);
    rbd.close(&tool);
    ceph_stranger(NULL, 0, NULL, 0);
    CHECK_INT(write_object(&vm, 0), 0);
    rbd_close(&vm);
}

/* drive_add, and then device_add. */
TEST(rbd_drive_that_is_plugged_into_a_running_vm_is_refused_beside_an_export)
{
    BlockDriverState daemon = { 0 }, vm = { 0 };
    uint64_t client;

    mapped_image();
    client = open_two(&daemon, SHARED, &vm);
    vm_is_running = true;
    CHECK_INT(attach(&vm, SHARED, 0), 0);
    clock_pass(0);
    CHECK_INT(attach(&vm, ALONE, client), -EROFS);
    close_two(&daemon, &vm);
}

TEST(rbd_new_export_writes_when_the_vm_that_refused_the_old_one_has_gone)
{
    BlockDriverState vm = { 0 }, daemon = { 0 };

    mapped_image();
    open_two(&vm, ALONE, &daemon);
    CHECK_INT(attach(&daemon, SHARED, 0), 0);
    CHECK_INT(write_object(&daemon, 0), -EROFS);
    rbd.set_perm(&daemon, 0, SHARED);
    rbd.close(&vm);
    CHECK_INT(attach(&daemon, SHARED, 0), 0);
    CHECK_INT(write_object(&daemon, 0), 0);
    rbd_close(&daemon);
}

TEST(rbd_idle_vm_gets_the_lock_of_a_tool_that_was_killed)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(attach(&bs, ALONE, 0), 0);
    clock_pass(200);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    ceph_stranger(NULL, 0, NULL, 0);
    clock_pass(70);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    rbd_close(&bs);
}

/* The overlay was empty. QEMU aborts after a refusal. */
TEST(rbd_base_is_not_refused_at_the_end_of_an_active_commit)
{
    BlockDriverState other = { 0 }, base = { 0 };

    mapped_image();
    open_two(&other, SHARED, &base);
    CHECK_INT(attach(&base, SHARED, 0), 0);
    clock_pass(0);
    rbd.set_perm(&base, 0, SHARED);
    CHECK_INT(attach(&base, ALONE, 0), 0);
    close_two(&other, &base);
}

/* A mirror job ends so, and QEMU aborts after a refusal. The guest is paused, and has not written. */
TEST(rbd_device_that_gets_its_permission_back_is_not_refused)
{
    BlockDriverState first = { 0 }, second = { 0 };

    mapped_image();
    rbd_open_ok(&first, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(attach(&first, ALONE, 0), 0);
    rbd.set_perm(&first, QBR_PERM_CONSISTENT_READ, SHARED);
    rbd_open_ok(&second, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(attach(&second, ALONE, 0), 0);
    CHECK_INT(rbd.check_perm(&first, WRITER, ALONE, NULL), 0);
    rbd.set_perm(&first, WRITER, ALONE);
    CHECK_INT(write_object(&first, 1), -EROFS);
    close_two(&second, &first);
}
