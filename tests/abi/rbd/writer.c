/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* A node with a writer and default settings: it has the lock from its start. */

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
    client = start_writer(&bs);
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
    start_writer(&bs);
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
