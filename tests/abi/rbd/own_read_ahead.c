/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Read-ahead of the image's own data, while the node owns the exclusive lock. */

#include "map.h"
#include "operator.h"

#define LOCKED (CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK)
/* An object has two such blocks, and a shorter one. */
#define BLOCK 24576
#define PAGE 4096
#define LAST (OBJECTS - 1)
/* The position of the bytes that a test writes. */
#define NEW 777

static void make_image(void)
{
    ceph_configure("rbd_readahead_max_bytes", "49152");
    rbd_set_dirty_age("1000");
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, LOCKED);
    fill_image();
}

/* Opens a node, and has it acquire the lock with a write that changes no byte. */
static void open_owner(BlockDriverState *bs, int flags)
{
    unsigned notifications = ceph_count(CEPH_NOTIFY);

    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR | flags);
    CHECK_INT(write_object(bs, LAST), 0);
    CHECK_INT(rbd_flush(bs), 0);
    ceph_wait_for(CEPH_NOTIFY, notifications + 1);
    ceph_log_clear();
}

static unsigned reads(unsigned object)
{
    char line[100];

    snprintf(line, sizeof(line), "read %s ", ceph_data(IMAGE, object));
    return ceph_log_count(line);
}

/* The reads of whole blocks among them. */
static unsigned fetches(unsigned object)
{
    unsigned count = 0;
    char line[100];

    for (int64_t offset = 0; offset < OBJECT; offset += BLOCK) {
        snprintf(line, sizeof(line), "read %s %d+%d", ceph_data(IMAGE, object), (int)offset,
                 (int)(offset + BLOCK < OBJECT ? BLOCK : OBJECT - offset));
        count += ceph_log_count(line);
    }
    return count;
}

/*
 * Whether a read takes no operation on its object. Any read takes one if the lease has just expired, so tests
 * repeat this.
 */
static bool is_served(BlockDriverState *bs, int64_t offset, uint64_t position)
{
    unsigned before = reads(offset / OBJECT);

    check_image(bs, offset, 512, position);
    return reads(offset / OBJECT) == before;
}

/* Reads in the second block of an object until the node has that block. */
static void read_ahead(BlockDriverState *bs, unsigned object)
{
    WAIT_UNTIL(is_served(bs, object * OBJECT + BLOCK, object * OBJECT + BLOCK));
}

static void check_reads_nothing_ahead(BlockDriverState *bs, unsigned object)
{
    for (unsigned i = 0; i < 10; i++) {
        CHECK(!is_served(bs, object * OBJECT + BLOCK, object * OBJECT + BLOCK));
    }
}

/* Opens an owner that has read object 1 ahead. */
static void open_with_block(BlockDriverState *bs, int flags)
{
    open_owner(bs, flags);
    read_ahead(bs, 1);
}

/* Reads object 1 sequentially until a fetch ahead of it waits for the OSD of object 2. */
static void open_with_stuck_fetch(BlockDriverState *bs)
{
    open_owner(bs, QBR_O_NOCACHE);
    ceph_hold_object(ceph_data(IMAGE, 2));
    for (int64_t offset = 0; !ceph_held(); offset = (offset + PAGE) % OBJECT) {
        check_image(bs, OBJECT + offset, PAGE, OBJECT + offset);
    }
}

static int64_t write_new(BlockDriverState *bs, int64_t offset, size_t bytes)
{
    QEMUIOVector *qiov = qiov_bytes(bytes, NEW);
    int64_t ret = rbd_write(bs, offset, qiov);

    qiov_free(qiov);
    return ret;
}

/* Another client overwrites the block that open_with_block() has read. */
static void change_behind_its_back(void)
{
    fill_objects(IMAGE, 1, 2, NEW);
}

static void check_sees_that_change(BlockDriverState *bs)
{
    check_image(bs, OBJECT + BLOCK, 512, OBJECT + BLOCK + NEW);
}

/* --- When it reads ahead -------------------------------------------------------------------------------- */

TEST(rbd_owner_reads_its_own_data_ahead_in_every_cache_mode)
{
    BlockDriverState bs = { 0 };

    make_image();
    for (int flags = 0; flags <= QBR_O_NOCACHE; flags += QBR_O_NOCACHE) {
        open_with_block(&bs, flags);
        CHECK_INT(fetches(1), 1);
        rbd_close(&bs);
    }
}

TEST(rbd_sequential_reads_of_own_data_run_ahead_only_into_objects_that_exist)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(3 * OBJECT, 0);

    ceph_configure("rbd_readahead_max_bytes", "49152");
    mapped_node(&bs);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    for (int64_t offset = 0; !reads(1); offset = (offset + PAGE) % OBJECT) {
        check_image(&bs, offset, PAGE, offset);
    }
    for (int64_t offset = OBJECT; offset < 3 * OBJECT; offset += PAGE) {
        check_image(&bs, offset, PAGE, offset);
    }
    CHECK(fetches(2) <= 3);
    WAIT_UNTIL(is_served(&bs, 3 * OBJECT - PAGE, 3 * OBJECT - PAGE));
    rbd_close(&bs);
    CHECK_INT(reads(3), 0);
    qiov_free(qiov);
}

TEST(rbd_node_without_a_writer_reads_nothing_ahead_and_does_not_acquire_the_lock)
{
    BlockDriverState bs = { 0 };

    make_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    check_reads_nothing_ahead(&bs, 1);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    rbd_close(&bs);
}

TEST(rbd_writer_of_an_image_without_an_exclusive_lock_reads_nothing_ahead)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    ceph_set_features(IMAGE, CEPH_LAYERING);
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &bs });
    CHECK_INT(write_object(&bs, LAST), 0);
    check_reads_nothing_ahead(&bs, 1);
    rbd_close(&bs);
}

TEST(rbd_read_ahead_of_own_data_is_switched_off_by_either_setting)
{
    static const char *const settings[][2] = { { "rbd_cache", "false" }, { "rbd_readahead_max_bytes", "0" } };
    BlockDriverState bs = { 0 };

    make_image();
    for (unsigned i = 0; i < 2; i++) {
        ceph_image_setting(IMAGE, settings[i][0], settings[i][1]);
        open_owner(&bs, QBR_O_NOCACHE);
        check_reads_nothing_ahead(&bs, 1);
        rbd_close(&bs);
        ceph_image_setting(IMAGE, settings[i][0], NULL);
    }
}

/* --- Its own changes ------------------------------------------------------------------------------------ */

TEST(rbd_write_replaces_only_its_pages_of_what_was_read_ahead)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    CHECK_INT(write_new(&bs, OBJECT + BLOCK + PAGE - 1, 2), 0);
    WAIT_UNTIL(is_served(&bs, OBJECT + BLOCK + 2 * PAGE, OBJECT + BLOCK + 2 * PAGE));
    CHECK_INT(fetches(1), 1);
    check_image(&bs, OBJECT + BLOCK + PAGE - 1, 1, NEW);
    check_image(&bs, OBJECT + BLOCK + PAGE, 1, NEW + 1);
    rbd_close(&bs);
}

TEST(rbd_write_back_replaces_what_was_read_ahead)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, 0);
    CHECK_INT(write_new(&bs, OBJECT + BLOCK, 512), 0);
    CHECK_INT(write_new(&bs, OBJECT + BLOCK + 3 * PAGE, 512), 0);
    check_image(&bs, OBJECT + BLOCK, 512, NEW);
    CHECK_INT(rbd_flush(&bs), 0);
    check_image(&bs, OBJECT + BLOCK, 512, NEW);
    check_image(&bs, OBJECT + BLOCK + 3 * PAGE, 512, NEW);
    rbd_close(&bs);
}

TEST(rbd_write_around_replaces_what_was_read_ahead)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, 0);
    CHECK_INT(write_new(&bs, OBJECT, OBJECT), 0);
    check_image(&bs, OBJECT + BLOCK, 512, NEW + BLOCK);
    /* All of the block was stale, so it is fetched again. */
    WAIT_UNTIL(is_served(&bs, OBJECT + BLOCK + PAGE, NEW + BLOCK + PAGE));
    CHECK_INT(fetches(1), 2);
    rbd_close(&bs);
}

TEST(rbd_journaled_write_replaces_what_was_read_ahead)
{
    BlockDriverState bs = { 0 };

    make_image();
    ceph_journal(IMAGE, 16, 2);
    open_with_block(&bs, QBR_O_NOCACHE);
    CHECK_INT(write_new(&bs, OBJECT + BLOCK, 512), 0);
    check_image(&bs, OBJECT + BLOCK, 512, NEW);
    rbd_close(&bs);
}

TEST(rbd_zeroes_and_discards_replace_what_was_read_ahead)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    read_ahead(&bs, 2);
    read_ahead(&bs, 3);
    CHECK_INT(rbd_zero(&bs, OBJECT + BLOCK, 512, 0), 0);
    check_hole(&bs, OBJECT + BLOCK, 512);
    /* A truncation, and a removal. */
    CHECK_INT(rbd_discard(&bs, 2 * OBJECT + PAGE, 2 * OBJECT - PAGE), 0);
    check_hole(&bs, 2 * OBJECT + BLOCK, 512);
    check_hole(&bs, 3 * OBJECT + BLOCK, 512);
    rbd_close(&bs);
}

/* The zeroes are sent again in another form. */
TEST(rbd_zeroes_that_a_full_pool_has_refused_replace_what_was_read_ahead_meanwhile)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *zeroes;

    make_image();
    open_owner(&bs, QBR_O_NOCACHE);
    ceph_fail_object(ceph_data(IMAGE, 1), CEPH_WRITE_OP, 0, 1, ENOSPC);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    zeroes =
        rbd_start(loop_default(),
                  (struct rbd_request){ .op = R_ZERO, .bs = &bs, .offset = OBJECT + BLOCK, .bytes = PAGE });
    ceph_wait_for_held(1);
    CHECK(ceph_release(0));
    ceph_wait_for_held(1);
    read_ahead(&bs, 1);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(zeroes), 0);
    check_hole(&bs, OBJECT + BLOCK, 512);
    rbd_close(&bs);
}

TEST(rbd_shrink_drops_what_was_read_ahead_also_for_another_client)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    read_ahead(&bs, 2);
    CHECK_INT(rbd_truncate(&bs, 2 * OBJECT), 0);
    CHECK_INT(order_run(order_resize(OBJECT + PAGE, true)), 0);
    CHECK_INT(rbd_truncate(&bs, OBJECTS * OBJECT), 0);
    check_hole(&bs, OBJECT + BLOCK, 512);
    check_hole(&bs, 2 * OBJECT + BLOCK, 512);
    rbd_close(&bs);
}

TEST(rbd_rollback_replaces_what_was_read_ahead)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_owner(&bs, QBR_O_NOCACHE);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK_INT(write_new(&bs, OBJECT, 512), 0);
    WAIT_UNTIL(is_served(&bs, OBJECT, NEW));
    CHECK_INT(rbd.snapshot_goto(&bs, "one"), 0);
    check_image(&bs, OBJECT, 512, OBJECT);
    rbd_close(&bs);
}

/* The first of the two operations of the copyup creates the object with the parent's data. */
TEST(rbd_copyup_replaces_what_was_read_ahead_between_its_operations)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, NEW);
    struct rbd_request *write;

    ceph_configure("rbd_readahead_max_bytes", "49152");
    ceph_image("parent", OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, OBJECTS, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, LOCKED);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "gold"), OBJECTS * OBJECT);
    ceph_snapshot(IMAGE, "one");
    open_owner(&bs, QBR_O_NOCACHE);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    write = rbd_start_write(&bs, OBJECT + BLOCK, qiov);
    for (ceph_wait_for_held(1); !ceph_bytes(ceph_data(IMAGE, 1), &(size_t) { 0 }); ceph_wait_for_held(1)) {
        CHECK(ceph_release(0));
    }
    read_ahead(&bs, 1);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(write), 0);
    check_image(&bs, OBJECT + BLOCK, 512, NEW);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_read_after_a_write_does_not_use_the_fetch_that_was_in_flight)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_stuck_fetch(&bs);
    ceph_hold_object("");
    CHECK_INT(write_new(&bs, 2 * OBJECT + PAGE, 512), 0);
    check_image(&bs, 2 * OBJECT + PAGE, 512, NEW);
    ceph_release_all();
    read_ahead(&bs, 2);
    check_image(&bs, 2 * OBJECT + PAGE, 512, NEW);
    rbd_close(&bs);
}

TEST(rbd_block_that_was_fetched_during_a_write_is_replaced_at_its_end)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, NEW);
    struct rbd_request *write;

    make_image();
    open_owner(&bs, QBR_O_NOCACHE);
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    write = rbd_start_write(&bs, OBJECT + BLOCK, qiov);
    ceph_wait_for_held(1);
    read_ahead(&bs, 1);
    ceph_release_all();
    CHECK_INT(rbd_finish(write), 0);
    check_image(&bs, OBJECT + BLOCK, 512, NEW);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_object_is_not_read_ahead_while_a_write_that_has_timed_out_may_arrive)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_owner(&bs, QBR_O_NOCACHE);
    ceph_delay_object(ceph_data(IMAGE, 1), CEPH_WRITE, 0, 1, ETIMEDOUT);
    CHECK_INT(write_new(&bs, OBJECT + BLOCK, 512), -ETIMEDOUT);
    check_reads_nothing_ahead(&bs, 1);
    ceph_do_delayed();
    check_image(&bs, OBJECT + BLOCK, 512, NEW);
    read_ahead(&bs, 2);
    rbd_close(&bs);
}

/* --- Before the first write ----------------------------------------------------------------------------- */

/* Opens a node as for a guest that may write to it. Returns the number of its client. */
static uint64_t open_for_guest(BlockDriverState *bs)
{
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    rbd.set_perm(bs, QBR_PERM_WRITE, 0);
    return ceph_last_client();
}

TEST(rbd_guest_that_has_not_written_acquires_a_free_lock_and_reads_ahead)
{
    BlockDriverState bs = { 0 };
    uint64_t client;

    make_image();
    client = open_for_guest(&bs);
    read_ahead(&bs, 1);
    CHECK_INT(ceph_lock_holder(IMAGE), client);
    rbd_close(&bs);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
}

TEST(rbd_guest_that_has_only_read_does_not_trust_its_map_after_the_lock_was_broken_silently)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rbd_readahead_max_bytes", "49152");
    mapped_image();
    open_for_guest(&bs);
    ceph_wait_for(CEPH_NOTIFY, 1);
    for (unsigned i = 0; i < 10; i++) {
        check_hole(&bs, OBJECT, 512);
    }
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 1", "internal");
    ceph_map_set(IMAGE, 5, CEPH_EXISTS);
    fill_objects(IMAGE, 5, 6, NEW);
    /* Longer than a lease. */
    clock_pass(1);
    check_image(&bs, 5 * OBJECT, 512, 5 * OBJECT + NEW);
    rbd_close(&bs);
}

TEST(rbd_reads_do_not_wait_for_the_lock)
{
    BlockDriverState bs = { 0 };

    make_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    ceph_hold_object(ceph_header(IMAGE));
    rbd.set_perm(&bs, QBR_PERM_WRITE, 0);
    while (!ceph_held()) {
        check_reads_nothing_ahead(&bs, 1);
    }
    check_reads_nothing_ahead(&bs, 1);
    ceph_hold_object("");
    ceph_release_all();
    read_ahead(&bs, 1);
    rbd_close(&bs);
}

TEST(rbd_guest_that_has_only_read_hands_the_lock_over_and_takes_it_back)
{
    BlockDriverState bs = { 0 }, other = { .name = "other" };
    uint64_t client;

    make_image();
    client = open_for_guest(&bs);
    read_ahead(&bs, 1);
    open_owner(&other, QBR_O_NOCACHE);
    CHECK_INT(write_new(&other, OBJECT + BLOCK, 512), 0);
    check_image(&bs, OBJECT + BLOCK, 512, NEW);
    rbd.close(&other);
    /* Only reads in quick succession are read ahead, and a long wait polls slowly. */
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == client);
    clock_pass(0);
    read_ahead(&bs, 2);
    rbd_close(&bs);
}

/* --- The end of a tenure -------------------------------------------------------------------------------- */

TEST(rbd_what_was_read_ahead_is_dropped_when_another_client_gets_the_lock)
{
    BlockDriverState bs = { 0 }, other = { .name = "other" };

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    read_ahead(&bs, 2);
    open_owner(&other, QBR_O_NOCACHE);
    CHECK_INT(write_new(&other, OBJECT + BLOCK, 512), 0);
    CHECK_INT(write_new(&other, 2 * OBJECT + BLOCK, 512), 0);
    check_image(&bs, OBJECT + BLOCK, 512, NEW);
    /* Nor does it come back with the lock. */
    CHECK_INT(write_object(&bs, LAST), 0);
    check_image(&bs, 2 * OBJECT + BLOCK, 512, NEW);
    read_ahead(&bs, 3);
    rbd.close(&other);
    rbd_close(&bs);
}

TEST(rbd_what_was_read_ahead_is_dropped_when_the_node_becomes_inactive)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    CHECK_INT(rbd.inactivate(&bs), 0);
    change_behind_its_back();
    check_sees_that_change(&bs);
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &bs });
    CHECK_INT(write_object(&bs, LAST), 0);
    check_sees_that_change(&bs);
    rbd_close(&bs);
}

TEST(rbd_nothing_is_read_ahead_from_a_lost_watch_until_the_lock_is_confirmed)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    ceph_close_gate(CEPH_WATCH);
    CHECK_INT(ceph_break_watches(ceph_header(IMAGE), ENOTCONN), 1);
    change_behind_its_back();
    check_sees_that_change(&bs);
    /* The new watch works and the header is read, but the cluster has not said whose the lock is. */
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    ceph_open_gate(CEPH_WATCH);
    ceph_wait_for_held(1);
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &bs });
    check_reads_nothing_ahead(&bs, 2);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    read_ahead(&bs, 2);
    check_sees_that_change(&bs);
    rbd_close(&bs);
}

TEST(rbd_blocklisted_client_serves_nothing_that_it_has_read_ahead)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    ceph_block(ceph_last_client());
    CHECK_INT(rbd_read(&bs, 2 * OBJECT, qiov), -ESHUTDOWN);
    CHECK_INT(rbd_read(&bs, OBJECT + BLOCK, qiov), -ESHUTDOWN);
    rbd_close(&bs);
    messages_forget();
    qiov_free(qiov);
}

/* Nobody tells a client that is cut off that its lock is broken. No lease is longer than a second. */
static void check_lease_ends(BlockDriverState *bs)
{
    QEMUIOVector *qiov = qiov_flat(512);
    double began = test_now();

    change_behind_its_back();
    while (test_now() < began + 1) {
        CHECK_INT(rbd_read(bs, OBJECT + BLOCK, qiov), 0);
        clock_pass(0.01);
    }
    for (unsigned i = 0; i < 10; i++) {
        check_sees_that_change(bs);
    }
    qiov_free(qiov);
}

TEST(rbd_what_was_read_ahead_is_not_used_for_long_after_the_lock_was_broken_silently)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 1", "internal");
    check_lease_ends(&bs);
    rbd_close(&bs);
}

TEST(rbd_reads_and_a_close_do_not_wait_for_a_confirmation_of_the_lock_that_does_not_come)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    ceph_hold_object(ceph_header(IMAGE));
    check_lease_ends(&bs);
    CHECK(ceph_held());
    ceph_hold_object("");
    rbd_close(&bs);
}

/* 'rbd lock rm' without a blocklisting only notifies a change of the header. */
TEST(rbd_nothing_is_read_ahead_after_a_notification_until_the_lock_is_confirmed)
{
    BlockDriverState bs = { 0 };

    make_image();
    open_with_block(&bs, QBR_O_NOCACHE);
    ceph_lock_as(IMAGE, 0, "", "");
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &bs });
    check_reads_nothing_ahead(&bs, 1);
    rbd_close(&bs);
}

/* --- What it costs -------------------------------------------------------------------------------------- */

TEST(rbd_read_whose_fetch_times_out_does_not_wait_for_a_second_timeout)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    int64_t ret;

    make_image();
    open_owner(&bs, QBR_O_NOCACHE);
    /* Only a fetch is such an operation. */
    ceph_fail_object(ceph_data(IMAGE, 1), CEPH_READ_OP, 0, 1, ETIMEDOUT);
    WAIT_UNTIL((ret = rbd_read(&bs, OBJECT, qiov)));
    CHECK_INT(ret, -ETIMEDOUT);
    check_image(&bs, OBJECT, 512, OBJECT);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_close_cancels_fetches_that_wait_for_an_osd)
{
    BlockDriverState bs = { 0 };

    make_image();
    for (unsigned i = 0; i < 4; i++) {
        ceph_configure("objecter_inflight_ops", i & 1 ? "100" : "0");
        ceph_configure("rbd_sparse_read_threshold_bytes", i & 2 ? "4096" : "65536");
        open_with_stuck_fetch(&bs);
        rbd_close(&bs);
        CHECK_INT(ceph_held(), 0);
    }
}

TEST(rbd_neither_a_release_of_the_lock_nor_an_inactivation_waits_for_fetches)
{
    BlockDriverState bs = { 0 }, other = { .name = "other" };

    make_image();
    open_with_stuck_fetch(&bs);
    open_owner(&other, QBR_O_NOCACHE);
    CHECK_INT(write_object(&bs, LAST), 0);
    rbd.close(&other);
    CHECK_INT(rbd.inactivate(&bs), 0);
    WAIT_UNTIL(!ceph_lock_holder(IMAGE));
    CHECK(ceph_held());
    rbd_close(&bs);
}

/* The bytes that the reads in the log have asked for. */
static uint64_t bytes_read(void)
{
    unsigned long long length, sum = 0;

    for (const char *line = ceph_log(); (line = strstr(line, "read rbd_data.")); line++) {
        CHECK_INT(sscanf(strchr(line, '+'), "+%llu", &length), 1);
        sum += length;
    }
    return sum;
}

/*
 * An owner with Ceph's default for the read-ahead, of an image of 1 GiB whose objects of 4 MiB exist, and
 * have one byte each.
 */
static void open_large(BlockDriverState *bs)
{
    ceph_configure("rbd_readahead_max_bytes", "524288");
    ceph_image(IMAGE, 1 << 30, 22, LOCKED);
    for (unsigned i = 0; i < 256; i++) {
        ceph_put(ceph_data(IMAGE, i), "", 1);
    }
    open_owner(bs, QBR_O_NOCACHE);
}

static void check_random_hole(BlockDriverState *bs, uint64_t *page)
{
    *page = (*page + 162013) % (1 << 18);
    check_hole(bs, *page < 1 << 10 ? 1 << 22 : *page * PAGE, PAGE);
}

TEST(rbd_random_reads_of_own_data_soon_fetch_nothing)
{
    BlockDriverState bs = { 0 };
    uint64_t page = 1 << 10;

    open_large(&bs);
    /* The allowance pays for so many blocks. */
    while (ceph_log_count("+262144") < 130) {
        check_random_hole(&bs, &page);
    }
    ceph_log_clear();
    for (unsigned i = 0; i < 200; i++) {
        check_random_hole(&bs, &page);
    }
    CHECK_INT(bytes_read(), 200 * PAGE);
    /* The last check may have begun before. */
    CHECK(ceph_log_count("assert_locked") <= 1);
    rbd_close(&bs);
}

TEST(rbd_reads_with_pauses_send_no_check_of_the_lock)
{
    BlockDriverState bs = { 0 };

    open_large(&bs);
    for (int64_t offset = 4 << 20; offset < 5 << 20; offset += 128 << 10) {
        check_hole(&bs, offset + PAGE, 128 << 10);
        clock_pass(0.05);
    }
    CHECK_INT(ceph_log_count("assert_locked"), 0);
    CHECK_INT(bytes_read(), 1 << 20);
    rbd_close(&bs);
}

/* As a database: 32 sequential pages, and then 32 random ones. */
TEST(rbd_no_setting_lifts_the_bound_on_what_is_fetched_in_vain)
{
    const uint64_t rounds = 20, wanted = rounds * 64 * 2 * PAGE;
    BlockDriverState bs = { 0 };
    uint64_t page = 0;

    ceph_pool_setting("rbd_cache_policy", "writeback");
    ceph_pool_setting("rbd_readahead_max_bytes", "4M");
    open_large(&bs);
    for (uint64_t i = 0; i < rounds * 64; i++) {
        page = (page + 81007) % ((1 << 17) - 512);
        check_hole(&bs, (4 << 20) + 1 + (i % 64 < 32 ? i / 64 * 32 + i % 64 : page) * 2 * PAGE, 2 * PAGE - 1);
    }
    CHECK(bytes_read() > wanted);
    CHECK(bytes_read() <= (32 << 20) + wanted + wanted / 4);
    rbd_close(&bs);
}

TEST(rbd_guest_that_reads_what_it_has_just_written_fetches_each_block_about_once)
{
    BlockDriverState bs = { 0 };

    open_large(&bs);
    for (int64_t offset = 4 << 20; offset < 6 << 20; offset += 4 * PAGE) {
        CHECK_INT(write_new(&bs, offset, 4 * PAGE), 0);
        check_image(&bs, offset, 4 * PAGE, NEW);
    }
    CHECK(bytes_read() <= 5 << 20);
    rbd_close(&bs);
}

/* Reads that touch only both ends of each block count as a stream, and would fetch 32 times their bytes. */
TEST(rbd_read_ahead_stays_within_a_limit_of_bytes_and_a_window)
{
    const int64_t block = 256 << 10, limit = 2 << 20;
    BlockDriverState bs = { 0 };
    double began = test_now();

    ceph_pool_setting("rbd_qos_read_bps_limit", "2097152");
    open_large(&bs);
    for (int64_t object = 4 << 20; object < 64 << 20; object += 4 << 20) {
        for (int64_t start = 0; start < 4 << 20; start += block) {
            check_hole(&bs, object + start, PAGE);
            check_hole(&bs, object + (start + block < 4 << 20 ? start + block : 4 << 20) - PAGE, PAGE);
        }
    }
    rbd_close(&bs);
    CHECK(bytes_read() > 4 << 20);
    /* The guest may use the tokens of one second later on. */
    CHECK(bytes_read() <= (8 << 20) + limit * (test_now() - began + 1));
}

TEST(rbd_sequential_reads_at_a_limit_of_requests_are_read_ahead)
{
    BlockDriverState bs = { 0 };

    make_image();
    ceph_configure("rbd_qos_iops_limit", "1000");
    open_owner(&bs, QBR_O_NOCACHE);
    for (int64_t offset = 0; offset < LAST * OBJECT; offset += PAGE) {
        check_image(&bs, offset, PAGE, offset);
    }
    CHECK_INT(fetches(LAST - 1), 3);
    rbd_close(&bs);
}
