/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Images with a journal. The fake library has a mirror of each, and takes a change without its entry for a
 * violation (ceph_journal).
 */

#include "map.h"
#include "operator.h"
#include "../stats.h"

#define WRITE_THROUGH (QBR_O_RDWR | QBR_O_NOCACHE)
#define ENTRIES "journal_data."
#define HEADER "journal." IMAGE
#define SIZE (OBJECTS * OBJECT)

enum { BLOCK = 4096 };
enum type {
    DISCARD,
    DATA,
    OP_FINISH = 3,
    SNAP_CREATE,
    SNAP_REMOVE,
    SNAP_RENAME,
    PROTECT,
    UNPROTECT,
    ROLLBACK,
    RENAME,
    RESIZE,
    FLATTEN,
    LIMIT = 14,
    FEATURES,
    METADATA_SET,
    METADATA_REMOVE,
    WRITE_SAME,
    COMPARE_AND_WRITE
};

/* --- What librbd has appended --------------------------------------------------------------------------- */

/* The members of the next event. */
static unsigned char members[3 * BLOCK];
static size_t members_length;

static void put(const void *bytes, size_t length)
{
    memcpy(members + members_length, bytes, length);
    members_length += length;
}

#define PUT(type, value) put(&(type) { value }, sizeof(type))

static void put_text(const char *text)
{
    PUT(uint32_t, strlen(text));
    put(text, strlen(text));
}

static void put_range(uint64_t offset, uint64_t length)
{
    PUT(uint64_t, offset);
    PUT(uint64_t, length);
}

static void put_data(size_t length, uint64_t position)
{
    PUT(uint32_t, length);
    while (length--) {
        PUT(uint8_t, ceph_byte(position++));
    }
}

/* The name of the entry's object. */
static const char *append(enum type type)
{
    size_t length = members_length;

    members_length = 0;
    return ceph_journal_append(type, members, length);
}

static const char *append_write(uint64_t offset, uint64_t position)
{
    put_range(offset, BLOCK);
    put_data(BLOCK, position);
    return append(DATA);
}

/* Every operation has the number 1. */
static void put_operation(void)
{
    PUT(uint64_t, 1);
}

static void append_for_snapshot(enum type type, const char *name)
{
    put_operation();
    put_text(name);
    put("\1\1\4\0\0\0\0\0\0\0", 10);
    append(type);
}

static void append_resize(uint64_t size)
{
    put_operation();
    PUT(uint64_t, size);
    append(RESIZE);
}

static void append_result(int32_t result)
{
    put_operation();
    put_operation();
    PUT(int32_t, result);
    append(OP_FINISH);
}

/* --- Nodes ---------------------------------------------------------------------------------------------- */

/* An image whose first two objects have the bytes of their positions. */
static void filled_image(void)
{
    mapped_image();
    ceph_fill(ceph_data(IMAGE, 0), 0, OBJECT, 0);
    ceph_fill(ceph_data(IMAGE, 1), 0, OBJECT, OBJECT);
}

static void journaled_image(void)
{
    filled_image();
    ceph_journal(IMAGE, 16, 2);
}

static void journaled_clone(void)
{
    ceph_image("parent", SIZE, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, 2, 0);
    mapped_image();
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), SIZE);
    ceph_journal(IMAGE, 16, 2);
}

/* Opens the image; the first read replays its journal. */
static void open_and_replay(BlockDriverState *bs)
{
    rbd_open_ok(bs, IMAGE_OPTIONS, WRITE_THROUGH);
    check_hole(bs, 3 * OBJECT, BLOCK);
    CHECK_INT(ceph_journal_uncommitted(), 0);
}

/* The node owns the lock, and its worker has trimmed the journal. */
static void journaled_node(BlockDriverState *bs)
{
    journaled_image();
    open_and_replay(bs);
    ceph_wait_for_log("notify " HEADER, 1);
    ceph_log_clear();
}

static void close_and_compare(BlockDriverState *bs)
{
    rbd_close(bs);
    CHECK_INT(ceph_journal_uncommitted(), 0);
    CHECK_TEXT(ceph_mirror_difference(), "");
}

/* --- Appending ------------------------------------------------------------------------------------------ */

TEST(rbd_journal_has_every_change_of_the_data)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    CHECK_INT(rbd_write_at(&bs, OBJECT - BLOCK, 2 * OBJECT, 7), 0);
    check_order("append " ENTRIES, "write rbd_data.");
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK_INT(rbd_zero(&bs, 512, BLOCK, 0), 0);
    CHECK_INT(rbd_discard(&bs, OBJECT - BLOCK, OBJECT + 2 * BLOCK), 0);
    CHECK_INT(rbd_truncate(&bs, 2 * OBJECT + BLOCK), 0);
    CHECK_INT(rbd_snapshot(&bs, "two"), 0);
    CHECK_INT(rbd.snapshot_goto(&bs, "one"), 0);
    CHECK_INT(rbd.snapshot_delete(&bs, NULL, "one", NULL), 0);
    close_and_compare(&bs);
}

TEST(rbd_journal_has_the_maintenance_of_another_client)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    CHECK_INT(order_run(order_snap_create("one", 0, 2)), 0);
    CHECK_INT(order_run(order_snap_rename(1, "two")), 0);
    CHECK_INT(order_run(order_snap_protect("two", true)), 0);
    CHECK_INT(order_run(order_snap_remove("two", 0)), -EBUSY);
    CHECK_INT(order_run(order_snap_protect("two", false)), 0);
    CHECK_INT(order_run(order_resize(OBJECT + BLOCK, true)), 0);
    /* Two entries for each, and none for the one that was refused. */
    CHECK_INT(ceph_log_count("append " ENTRIES), 10);
    close_and_compare(&bs);
}

TEST(rbd_journal_takes_a_write_that_begins_in_the_middle_of_a_stripe)
{
    BlockDriverState bs = { 0 };

    ceph_striped_image_with(IMAGE, 3 * OBJECT, ORDER, BLOCK, 3, MAPPED);
    ceph_journal(IMAGE, 16, 2);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_write_at(&bs, 2 * BLOCK, 3 * BLOCK, 7), 0);
    check_image(&bs, 2 * BLOCK, 3 * BLOCK, 7);
    close_and_compare(&bs);
}

TEST(rbd_journal_that_has_a_part_of_a_write_tears_no_sector)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    ceph_fail_object(ENTRIES "2.a.1", CEPH_WRITE_OP, 0, 1, EIO);
    CHECK_INT(rbd_write_at(&bs, 0, 4 * BLOCK, 7), -EIO);
    check_image(&bs, 0, 3 * BLOCK, 7);
    check_image(&bs, 3 * BLOCK, BLOCK, 3 * BLOCK);
    close_and_compare(&bs);
}

TEST(rbd_journal_entries_of_writes_that_wait_together_share_appends)
{
    enum { COUNT = 16 };
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT];
    QEMUIOVector *qiov = qiov_bytes(512, 7);
    unsigned i;

    journaled_node(&bs);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    for (i = 0; i < COUNT; i++) {
        writes[i] = rbd_start_write(&bs, i * OBJECT, qiov);
    }
    /* The loop has started all of them when a later request ends. */
    check_image(&bs, BLOCK, BLOCK, BLOCK);
    CHECK_INT(ceph_held(), 8);
    /* An OSD keeps the order of an object's appends. So the next ones are held until these have ended. */
    for (i = 0; i < 8; i++) {
        CHECK(ceph_release(0));
    }
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
    }
    CHECK(ceph_log_count("append " ENTRIES) <= 10);
    close_and_compare(&bs);
    qiov_free(qiov);
}

TEST(rbd_journal_lets_a_flush_write_many_objects_together)
{
    enum { COUNT = 100 };
    BlockDriverState bs = { 0 };
    struct rbd_request *flush;
    unsigned i;

    ceph_image(IMAGE, COUNT * OBJECT, ORDER, CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK);
    ceph_journal(IMAGE, 24, 1);
    rbd_set_dirty_age("1000");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    check_hole(&bs, 0, BLOCK);
    ceph_wait_for_log("notify " HEADER, 1);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = &bs }), 0);
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_write_at(&bs, i * OBJECT, 512, 7), 0);
    }
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    flush = rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = &bs });
    /* The append. */
    CHECK_INT(ceph_wait_for_held(1), 1);
    ceph_release(0);
    CHECK_INT(ceph_wait_for_held(COUNT), COUNT);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(flush), 0);
    CHECK_INT(ceph_log_count("append " ENTRIES), 1);
    close_and_compare(&bs);
}

TEST(rbd_journal_gets_no_append_behind_one_that_has_failed)
{
    enum { COUNT = 3 };
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT];
    QEMUIOVector *qiov = qiov_bytes(512, 7);
    unsigned i;

    filled_image();
    ceph_journal(IMAGE, 16, 1);
    open_and_replay(&bs);
    ceph_fail_object(ENTRIES, CEPH_WRITE_OP, 0, 1, EIO);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    for (i = 0; i < COUNT; i++) {
        writes[i] = rbd_start_write(&bs, i * OBJECT, qiov);
    }
    ceph_wait_for_held(COUNT);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), -EIO);
    }
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 8), 0);
    close_and_compare(&bs);
    qiov_free(qiov);
}

TEST(rbd_journal_write_waits_for_the_entries_before_its_own)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 7);
    struct rbd_request *first, *second;

    journaled_node(&bs);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    first = rbd_start_write(&bs, 0, qiov);
    second = rbd_start_write(&bs, OBJECT, qiov);
    ceph_wait_for_held(2);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release(1);
    check_image(&bs, OBJECT, 512, OBJECT);
    CHECK_INT(ceph_log_count("write rbd_data."), 0);
    ceph_release(0);
    CHECK_INT(rbd_finish(first), 0);
    CHECK_INT(rbd_finish(second), 0);
    close_and_compare(&bs);
    qiov_free(qiov);
}

TEST(rbd_journal_that_another_client_switches_on_gets_the_next_write)
{
    BlockDriverState bs = { 0 };

    filled_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    ceph_journal(IMAGE, 16, 2);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 7), 0);
    CHECK_INT(ceph_log_count("append " ENTRIES), 1);
    close_and_compare(&bs);
}

/* --- Failures ------------------------------------------------------------------------------------------- */

TEST(rbd_journal_append_that_lands_late_is_replayed_before_the_next_write)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    ceph_delay_object(ENTRIES, CEPH_WRITE_OP, 0, 1, ETIMEDOUT);
    CHECK_INT(rbd_write_at(&bs, 0, 2 * BLOCK, 7), -ETIMEDOUT);
    CHECK_INT(rbd_write_at(&bs, BLOCK, BLOCK, 8), 0);
    ceph_do_delayed();
    check_image(&bs, 0, BLOCK, 7);
    check_image(&bs, BLOCK, BLOCK, 8);
    close_and_compare(&bs);
}

static void fail_after_the_append(BlockDriverState *bs)
{
    ceph_fail_object("rbd_data.", CEPH_WRITE_OP, 0, 1, EIO);
    CHECK_INT(rbd_write_at(bs, 0, BLOCK, 7), -EIO);
    CHECK_INT(ceph_journal_uncommitted(), 1);
}

TEST(rbd_journal_entry_whose_write_has_failed_is_replayed_before_the_next_write)
{
    BlockDriverState bs = { 0 };
    size_t length;

    journaled_node(&bs);
    fail_after_the_append(&bs);
    CHECK_INT(rbd_write_at(&bs, OBJECT, BLOCK, 8), 0);
    CHECK_INT(ceph_bytes(ceph_data(IMAGE, 0), &length)[0], ceph_byte(7));
    close_and_compare(&bs);
}

TEST(rbd_journal_entry_whose_write_has_failed_is_replayed_before_the_next_read)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    fail_after_the_append(&bs);
    check_image(&bs, 0, BLOCK, 7);
    close_and_compare(&bs);
}

TEST(rbd_journal_entry_whose_write_has_failed_is_left_to_the_next_owner)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    fail_after_the_append(&bs);
    rbd_close(&bs);
    CHECK_INT(ceph_journal_uncommitted(), 1);
    open_and_replay(&bs);
    close_and_compare(&bs);
}

/* The replay applies an old write again, and the read gets its bytes before the newer entry is applied. */
TEST(rbd_journal_read_in_flight_during_a_replay_starts_again)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK), *other = qiov_bytes(BLOCK, 8);
    struct rbd_request *read, *write;
    size_t length;

    journaled_node(&bs);
    CHECK_INT(rbd_write_at(&bs, BLOCK, BLOCK, 9), 0);
    CHECK_INT(rbd_zero(&bs, BLOCK, BLOCK, 0), 0);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    read = rbd_start(
        loop_default(),
        (struct rbd_request){ .op = R_READ, .bs = &bs, .offset = BLOCK, .bytes = BLOCK, .qiov = qiov });
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_fail_object("rbd_data.", CEPH_WRITE_OP, 0, 1, EIO);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 7), -EIO);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    write = rbd_start_write(&bs, OBJECT, other);
    while (ceph_wait_for_held(2) && !ceph_bytes(ceph_data(IMAGE, 0), &length)[BLOCK]) {
        ceph_release(1);
    }
    ceph_release(0);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(read), 0);
    check_zeroes(qiov, 0, BLOCK);
    CHECK_INT(rbd_finish(write), 0);
    close_and_compare(&bs);
    qiov_free(qiov);
    qiov_free(other);
}

TEST(rbd_journal_replay_for_another_client_continues_after_a_reopen_for_reading)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs };
    struct order order = order_rebuild(), second = order_sparsify(BLOCK);

    journaled_node(&bs);
    fail_after_the_append(&bs);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    CHECK_INT(order_send(&order), 0);
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    CHECK_INT(order_send(&second), 0);
    info_wait(1);
    /* The second request waits for the replay of the first one. */
    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    rbd.reopen_commit(&state);
    ceph_release_all();
    CHECK_INT(order_result(&order, 1), 0);
    CHECK_INT(order_result(&second, 1), 0);
    close_and_compare(&bs);
}

/* QEMU reads the first sector when a disk is attached, while the source of the migration still runs. */
TEST(rbd_journal_is_not_replayed_before_a_node_that_was_opened_inactive_becomes_active)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState reopen = { .bs = &bs, .flags = WRITE_THROUGH | QBR_O_INACTIVE };

    journaled_image();
    append_write(0, 7);
    rbd_open_ok(&bs, IMAGE_OPTIONS, reopen.flags);
    check_image(&bs, 0, BLOCK, 0);
    /* The same with a new connection. */
    rbd_blocklist(&bs);
    CHECK_INT(rbd.reopen_prepare(&reopen, NULL, NULL), 0);
    rbd.reopen_commit(&reopen);
    check_image(&bs, 0, BLOCK, 0);
    CHECK_INT(ceph_log_count(" lock ["), 0);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &bs }), 0);
    check_image(&bs, 0, BLOCK, 7);
    messages_forget();
    close_and_compare(&bs);
}

/* The target of the machine's migration may have the lock by then. */
TEST(rbd_journal_read_in_flight_does_not_take_the_lock_of_a_node_that_has_become_inactive)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    journaled_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    read = rbd_start(loop_default(),
                     (struct rbd_request){ .op = R_READ, .bs = &bs, .bytes = BLOCK, .qiov = qiov });
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    CHECK_INT(rbd.inactivate(&bs), 0);
    ceph_release_all();
    CHECK_INT(rbd_finish(read), 0);
    check_image(&bs, 0, BLOCK, 0);
    CHECK_INT(ceph_log_count(" lock ["), 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_journal_that_changes_after_the_lock_has_gone_is_not_taken_for_damaged)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    journaled_node(&bs);
    fail_after_the_append(&bs);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    read = rbd_start(loop_default(),
                     (struct rbd_request){ .op = R_READ, .bs = &bs, .bytes = BLOCK, .qiov = qiov });
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    CHECK_INT(rbd.inactivate(&bs), 0);
    ceph_fill(ENTRIES "2.a.0", 100, 4, 0);
    ceph_release_all();
    CHECK_INT(rbd_finish(read), 0);
    CHECK_INT(errors_reported(), 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* The OSD of @object doesn't answer at first. */
static void check_lock_stays_until_settled(BlockDriverState *bs, const char *object, const char *late)
{
    ceph_fail_object(object, CEPH_READ_OP, 0, CEPH_FOR_EVER, ETIMEDOUT);
    rbd.inactivate(bs);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    ceph_log_clear();
    ceph_pass_objects();
    rbd_close(bs);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    check_order(late, "rbd_header.a unlock");
    messages_forget();
    open_and_replay(bs);
    close_and_compare(bs);
}

TEST(rbd_journal_lock_stays_until_an_append_that_has_timed_out_has_settled)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    ceph_delay_object(ENTRIES, CEPH_WRITE_OP, 0, 1, ETIMEDOUT);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 7), -ETIMEDOUT);
    check_lock_stays_until_settled(&bs, ENTRIES, "append " ENTRIES);
}

TEST(rbd_journal_lock_stays_until_a_commit_that_has_timed_out_has_settled)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 7), 0);
    ceph_delay_object(HEADER, CEPH_WRITE_OP, 0, 1, ETIMEDOUT);
    check_lock_stays_until_settled(&bs, HEADER, "client_commit");
}

TEST(rbd_journal_operation_whose_result_is_unknown_is_completed)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    ceph_fail_object("rbd_header.", CEPH_WRITE_OP, 0, 1, ETIMEDOUT);
    CHECK_INT(rbd_snapshot(&bs, "one"), -ETIMEDOUT);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 7), 0);
    CHECK_INT(ceph_image_snapshots(IMAGE), 1);
    messages_forget();
    close_and_compare(&bs);
}

/* The entries may be in another pool, which has space. */
TEST(rbd_journal_discard_that_a_full_pool_refuses_hides_the_parent_as_the_mirror_does)
{
    BlockDriverState bs = { 0 };

    journaled_clone();
    open_and_replay(&bs);
    ceph_fail_object("rbd_data.a.", CEPH_WRITE_OP, 0, 1, ENOSPC);
    CHECK_INT(rbd_discard(&bs, 0, OBJECT), 0);
    close_and_compare(&bs);
}

TEST(rbd_journal_with_space_lets_a_discard_pass_between_writes_that_wait_for_space)
{
    BlockDriverState bs = { 0 };
    struct rbd_request flush = { .op = R_FLUSH, .bs = &bs }, *started;

    rbd_set_dirty_age("1000");
    journaled_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_run(flush), 0);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 7), 0);
    CHECK_INT(rbd_write_at(&bs, 2 * OBJECT, BLOCK, 7), 0);
    ceph_journals_have_space();
    ceph_full(EDQUOT);
    ceph_log_clear();
    started = rbd_start(loop_default(), flush);
    ceph_wait_for_log("append " ENTRIES, 1);
    CHECK_INT(rbd_discard(&bs, OBJECT, OBJECT), 0);
    check_map_state(1, CEPH_ABSENT);
    ceph_full(0);
    CHECK_INT(rbd_finish(started), 0);
    close_and_compare(&bs);
}

/* Each request overlaps only its neighbours. */
TEST(rbd_journal_with_space_lets_a_discard_pass_the_requests_behind_a_write_that_waits_for_space)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *small = qiov_bytes(BLOCK, 7);
    struct rbd_request zeroes = { .op = R_ZERO, .bs = &bs, .bytes = 2 * OBJECT }, *first, *second, *third;

    journaled_image();
    open_and_replay(&bs);
    ceph_journals_have_space();
    ceph_full(EDQUOT);
    first = rbd_start_write(&bs, 0, small);
    second = rbd_start(loop_default(), zeroes);
    zeroes.offset = OBJECT;
    third = rbd_start(loop_default(), zeroes);
    CHECK_INT(rbd_discard(&bs, 2 * OBJECT, OBJECT), 0);
    CHECK_INT(rbd_finish(third), 0);
    check_map_state(1, CEPH_ABSENT);
    ceph_full(0);
    CHECK_INT(rbd_finish(first), 0);
    CHECK_INT(rbd_finish(second), 0);
    check_hole(&bs, 0, 3 * OBJECT);
    close_and_compare(&bs);
    qiov_free(small);
}

/* The header can't be read again, with an error that would be a refusal of the snapshot itself. */
TEST(rbd_journal_has_a_snapshot_that_exists_although_a_later_step_has_failed)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    ceph_fail_object("rbd_header.", CEPH_READ_OP, 1, 1, EPERM);
    CHECK_INT(rbd_snapshot(&bs, "one"), -EPERM);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 7), 0);
    CHECK_INT(ceph_image_snapshots(IMAGE), 1);
    messages_forget();
    close_and_compare(&bs);
}

TEST(rbd_journal_has_a_shrink_that_has_cut_data_before_it_was_refused)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    ceph_fail_object("rbd_header.", CEPH_WRITE_OP, 0, 1, EPERM);
    CHECK_INT(rbd_truncate(&bs, OBJECT), -EPERM);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 7), 0);
    close_and_compare(&bs);
}

/* After a failure the replay would carry the growth out, and a mirror would stop at the snapshot. */
TEST(rbd_journal_with_space_has_a_growth_and_a_snapshot_wait_for_space_in_the_pool_of_the_image)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    ceph_journals_have_space();
    ceph_full_until_awaited(EDQUOT);
    CHECK_INT(rbd_truncate(&bs, 2 * SIZE), 0);
    CHECK(!ceph_is_full());
    ceph_full_until_awaited(EDQUOT);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK(!ceph_is_full());
    CHECK_INT(rbd_write_at(&bs, SIZE, BLOCK, 7), 0);
    close_and_compare(&bs);
}

TEST(rbd_journal_replay_of_a_growth_waits_for_space)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    append_resize(2 * SIZE);
    ceph_journals_have_space();
    ceph_full_until_awaited(EDQUOT);
    open_and_replay(&bs);
    CHECK(!ceph_is_full());
    CHECK_INT(ceph_image_size(IMAGE), 2 * SIZE);
    messages_forget();
    close_and_compare(&bs);
}

TEST(rbd_journal_has_a_rollback_that_has_changed_data_before_it_was_refused)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK_INT(rbd_write_at(&bs, 0, 2 * OBJECT, 7), 0);
    ceph_fail_some(CEPH_ROLLBACK, 1, 1, EDQUOT);
    CHECK_INT(rbd.snapshot_goto(&bs, "one"), -EDQUOT);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 8), 0);
    messages_forget();
    close_and_compare(&bs);
}

TEST(rbd_journal_gets_no_entry_after_an_operation_has_lost_the_lock)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    ceph_fail_object(MAP, CEPH_WRITE_OP, 0, 1, EBUSY);
    CHECK_INT(rbd_truncate(&bs, OBJECT), 0);
    CHECK_CONTAINS(warning_take(), "lost its exclusive lock");
    CHECK_CONTAINS(ceph_log(), "tag_create");
    CHECK(strstr(strstr(ceph_log(), "= -16"), "append " ENTRIES) > strstr(ceph_log(), "tag_create"));
    close_and_compare(&bs);
}

/* --- Replaying what librbd has left --------------------------------------------------------------------- */

TEST(rbd_journal_replay_applies_writes_and_discards_in_their_order)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    append_write(0, 7);
    put_range(512, 2 * BLOCK);
    PUT(uint8_t, false);
    PUT(uint32_t, 0);
    append(DISCARD);
    append_write(BLOCK, 8);
    open_and_replay(&bs);
    check_image(&bs, 0, 512, 7);
    check_hole(&bs, 512, BLOCK - 512);
    check_image(&bs, BLOCK, BLOCK, 8);
    CHECK_CONTAINS(info_wait(0), "3 entries of its journal were replayed");
    close_and_compare(&bs);
}

TEST(rbd_journal_replay_ends_a_tag_at_its_first_missing_entry)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    append_write(0, 7);
    ceph_journal_append(DATA, NULL, 0);
    append_write(0, 8);
    ceph_journal_tag(true);
    append_write(BLOCK, 9);
    open_and_replay(&bs);
    check_image(&bs, 0, BLOCK, 7);
    check_image(&bs, BLOCK, BLOCK, 9);
    close_and_compare(&bs);
}

TEST(rbd_journal_replay_repeats_the_bytes_of_a_write_same)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    put_range(OBJECT - 1024, 2048);
    put_data(512, 7);
    append(WRITE_SAME);
    open_and_replay(&bs);
    check_image(&bs, OBJECT - 1024, 512, 7);
    check_image(&bs, OBJECT + 512, 512, 7);
    check_image(&bs, OBJECT + 1024, 512, OBJECT + 1024);
    close_and_compare(&bs);
}

TEST(rbd_journal_replay_writes_only_where_a_comparison_holds)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    journaled_image();
    append_write(0, 7);
    for (i = 0; i < 2; i++) {
        put_range(i * BLOCK, BLOCK);
        put_data(BLOCK, 7);
        put_data(BLOCK, 8);
        append(COMPARE_AND_WRITE);
    }
    open_and_replay(&bs);
    check_image(&bs, 0, BLOCK, 8);
    check_image(&bs, BLOCK, BLOCK, BLOCK);
    close_and_compare(&bs);
}

/* The image has the snapshot "old", and a write after that. */
static uint64_t image_with_a_snapshot(void)
{
    uint64_t id;

    filled_image();
    id = ceph_snapshot(IMAGE, "old");
    ceph_journal(IMAGE, 16, 2);
    append_write(0, 7);
    return id;
}

static void replay_and_compare(void)
{
    BlockDriverState bs = { 0 };

    open_and_replay(&bs);
    close_and_compare(&bs);
}

TEST(rbd_journal_replay_completes_a_snapshot)
{
    image_with_a_snapshot();
    append_for_snapshot(SNAP_CREATE, "new");
    replay_and_compare();
    CHECK_INT(ceph_image_snapshots(IMAGE), 2);
}

TEST(rbd_journal_replay_accepts_a_snapshot_that_is_there_already)
{
    image_with_a_snapshot();
    append_for_snapshot(SNAP_CREATE, "old");
    replay_and_compare();
    CHECK_INT(ceph_image_snapshots(IMAGE), 1);
}

TEST(rbd_journal_replay_completes_the_removal_of_a_snapshot)
{
    image_with_a_snapshot();
    append_for_snapshot(SNAP_REMOVE, "old");
    replay_and_compare();
    CHECK_INT(ceph_image_snapshots(IMAGE), 0);
}

TEST(rbd_journal_replay_completes_the_renaming_of_a_snapshot)
{
    uint64_t id = image_with_a_snapshot();

    put_operation();
    put_text("new");
    PUT(uint64_t, id);
    put_text("old");
    append(SNAP_RENAME);
    replay_and_compare();
    CHECK_INT(ceph_log_count("snapshot_rename"), 1);
}

TEST(rbd_journal_replay_completes_the_protection_of_a_snapshot)
{
    BlockDriverState bs = { 0 };

    image_with_a_snapshot();
    append_for_snapshot(PROTECT, "old");
    open_and_replay(&bs);
    CHECK_INT(rbd.snapshot_delete(&bs, NULL, "old", NULL), -EBUSY);
    close_and_compare(&bs);
}

TEST(rbd_journal_replay_completes_the_end_of_a_protection)
{
    BlockDriverState bs = { 0 };

    ceph_protect(IMAGE, image_with_a_snapshot(), 1);
    append_for_snapshot(UNPROTECT, "old");
    open_and_replay(&bs);
    CHECK_INT(rbd.snapshot_delete(&bs, NULL, "old", NULL), 0);
    close_and_compare(&bs);
}

TEST(rbd_journal_replay_completes_a_rollback)
{
    BlockDriverState bs = { 0 };

    image_with_a_snapshot();
    append_for_snapshot(ROLLBACK, "old");
    open_and_replay(&bs);
    check_image(&bs, 0, BLOCK, 0);
    close_and_compare(&bs);
}

TEST(rbd_journal_replay_completes_a_resize)
{
    journaled_image();
    append_write(5 * OBJECT, 7);
    append_resize(4 * OBJECT);
    replay_and_compare();
    CHECK_INT(ceph_image_size(IMAGE), 4 * OBJECT);
}

TEST(rbd_journal_replay_completes_a_flatten)
{
    journaled_clone();
    put_operation();
    append(FLATTEN);
    replay_and_compare();
    CHECK_INT(ceph_image_overlap(IMAGE), 0);
}

TEST(rbd_journal_replay_completes_the_renaming_of_the_image)
{
    journaled_image();
    put_operation();
    put_text("b");
    append(RENAME);
    replay_and_compare();
    CHECK(ceph_image_exists("b"));
}

TEST(rbd_journal_replay_completes_a_limit_of_snapshots)
{
    BlockDriverState bs = { 0 };

    image_with_a_snapshot();
    put_operation();
    PUT(uint64_t, 1);
    append(LIMIT);
    open_and_replay(&bs);
    CHECK_INT(rbd_snapshot(&bs, "new"), -EDQUOT);
    /* A mirror would stop at an operation that has failed. */
    CHECK_INT(ceph_log_count("append " ENTRIES), 0);
    messages_forget();
    close_and_compare(&bs);
}

TEST(rbd_journal_replay_completes_a_change_of_features)
{
    journaled_image();
    put_operation();
    PUT(uint64_t, CEPH_OBJECT_MAP);
    PUT(uint8_t, false);
    append(FEATURES);
    replay_and_compare();
    CHECK_INT(ceph_image_features(IMAGE) & CEPH_OBJECT_MAP, 0);
}

TEST(rbd_journal_replay_completes_changes_of_the_metadata)
{
    unsigned i;

    journaled_image();
    for (i = 0; i < 2; i++) {
        put_operation();
        put_text(i ? "new" : "old");
        put_text("2");
        append(METADATA_SET);
        ceph_journal_tag(true);
    }
    put_operation();
    put_text("old");
    append(METADATA_REMOVE);
    replay_and_compare();
    CHECK_TEXT(ceph_image_metadata(IMAGE, "new"), "2");
    CHECK(!ceph_image_metadata(IMAGE, "old"));
}

TEST(rbd_journal_replay_leaves_out_an_operation_that_has_failed)
{
    journaled_image();
    append_resize(OBJECT);
    append_result(-EIO);
    replay_and_compare();
    CHECK_INT(ceph_image_size(IMAGE), SIZE);
}

TEST(rbd_journal_replay_does_not_bring_back_what_a_shrink_has_cut_off)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    append_write(5 * OBJECT, 7);
    append_resize(4 * OBJECT);
    append_result(0);
    append_resize(SIZE);
    append_result(0);
    open_and_replay(&bs);
    check_hole(&bs, 5 * OBJECT, BLOCK);
    close_and_compare(&bs);
}

/* --- Journals that are refused -------------------------------------------------------------------------- */

TEST(rbd_journal_with_a_damaged_entry_is_not_applied_and_stops_only_writes)
{
    BlockDriverState bs = { 0 };
    const char *object;
    size_t length;

    journaled_image();
    append_write(0, 7);
    object = append_write(BLOCK, 8);
    ceph_fill(object, 100, 4, 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    check_image(&bs, 0, 2 * BLOCK, 0);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 9), -EBADMSG);
    CHECK_INT(rbd_discard(&bs, 0, OBJECT), -EBADMSG);
    check_image(&bs, 0, 2 * BLOCK, 0);
    CHECK_INT(errors_reported(), 1);
    CHECK_CONTAINS(last_error_reported(), "the checksum is wrong");
    CHECK_CONTAINS(last_error_reported(), "'rbd journal reset'");
    /* That command needs the lock. */
    ceph_wait_for_log("rbd_header.a unlock", 1);
    rbd_close(&bs);
    CHECK_INT(ceph_bytes(ceph_data(IMAGE, 0), &length)[0], ceph_byte(0));
    CHECK_INT(ceph_journal_uncommitted(), 2);
}

TEST(rbd_journal_that_is_damaged_and_switched_off_lets_writes_go_on)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    ceph_fill(append_write(0, 7), 100, 4, 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 9), -EBADMSG);
    ceph_wait_for_log("rbd_header.a unlock", 1);
    ceph_set_features(IMAGE, MAPPED | CEPH_FAST_DIFF);
    ceph_remove(HEADER);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 9), 0);
    rbd_close(&bs);
}

TEST(rbd_journal_without_its_header_stops_only_writes)
{
    BlockDriverState bs = { 0 };

    filled_image();
    ceph_set_features(IMAGE, MAPPED | CEPH_JOURNALING);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 9), -EBADMSG);
    CHECK_CONTAINS(last_error_reported(), "its header is missing");
    check_image(&bs, 0, BLOCK, 0);
    rbd_close(&bs);
}

TEST(rbd_journal_of_an_image_that_is_not_primary_is_only_opened_for_reading)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    ceph_journal_tag(false);
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, EROFS, "'rbd mirror image promote'");
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_image(&bs, 0, BLOCK, 0);
    rbd_close(&bs);
    CHECK_INT(ceph_log_count(" lock ["), 0);
}

TEST(rbd_journal_activation_takes_no_lock_of_an_image_that_was_demoted_meanwhile)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 9), 0);
    CHECK_INT(rbd.inactivate(&bs), 0);
    ceph_journal_tag(false);
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &bs });
    WAIT_UNTIL(ceph_lock_holder(IMAGE) || stats_has_event("not primary"));
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    rbd_close(&bs);
}

TEST(rbd_journal_of_an_image_that_is_demoted_while_it_is_open_stops_only_writes)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    ceph_journal_tag(false);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 9), -EROFS);
    CHECK_CONTAINS(last_error_reported(), "not primary");
    check_image(&bs, 0, BLOCK, 0);
    rbd_close(&bs);
    CHECK_INT(ceph_log_count(" lock ["), 0);
}

/* --- Trimming ------------------------------------------------------------------------------------------- */

/* Fills several sets, and waits until the worker has committed the position and trimmed. */
static void fill_sets_and_trim(BlockDriverState *bs, bool mirror_follows)
{
    unsigned i;

    for (i = 0; i < 8; i++) {
        CHECK_INT(rbd_write_at(bs, 0, OBJECT, i), 0);
    }
    ceph_mirror_play(mirror_follows ? ~0u : 0);
    rbd_close(bs);
    ceph_log_clear();
    open_and_replay(bs);
    ceph_wait_for_log("notify " HEADER, 1);
}

TEST(rbd_journal_is_trimmed_behind_its_mirror)
{
    BlockDriverState bs = { 0 };
    size_t length;

    journaled_node(&bs);
    fill_sets_and_trim(&bs, true);
    CHECK(ceph_journal_minimum_set() >= 3);
    CHECK(!ceph_bytes(ENTRIES "2.a.0", &length));
    close_and_compare(&bs);
}

TEST(rbd_journal_is_kept_for_a_mirror_that_lags)
{
    BlockDriverState bs = { 0 };

    journaled_node(&bs);
    fill_sets_and_trim(&bs, false);
    CHECK_INT(ceph_journal_minimum_set(), 0);
    close_and_compare(&bs);
}

TEST(rbd_journal_disconnects_a_mirror_that_lags_by_more_than_the_configured_sets)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rbd_journal_max_concurrent_object_sets", "2");
    journaled_node(&bs);
    CHECK(ceph_mirror_is_connected());
    fill_sets_and_trim(&bs, false);
    CHECK(!ceph_mirror_is_connected());
    CHECK(ceph_journal_minimum_set() >= 3);
    CHECK_CONTAINS(warning_take(), "'mirror' is disconnected");
    rbd_close(&bs);
}

TEST(rbd_journal_position_is_committed_while_the_node_is_idle)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rbd_journal_commit_age", "0.001");
    journaled_node(&bs);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 7), 0);
    ceph_wait_for_log("client_commit", 1);
    CHECK_INT(ceph_journal_uncommitted(), 0);
    close_and_compare(&bs);
}

/* --- Read-only nodes ------------------------------------------------------------------------------------ */

/* Opens the image as the source of a copy. Returns the result of block status, which takes the lock. */
static int open_for_a_copy(BlockDriverState *bs)
{
    BlockDriverState *file;
    int64_t pnum, map;

    rbd_open_ok(bs, IMAGE_OPTIONS, 0);
    return rbd_run((struct rbd_request) {
        .op = R_STATUS, .bs = bs, .bytes = SIZE, .pnum = &pnum, .map = &map, .file = &file });
}

TEST(rbd_journal_is_replayed_by_a_reader)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    append_write(0, 7);
    CHECK(open_for_a_copy(&bs) > 0);
    CHECK_INT(ceph_journal_uncommitted(), 0);
    check_image(&bs, 0, BLOCK, 7);
    close_and_compare(&bs);
}

/* The image has the bytes of the first entry, which the guest has overwritten. */
TEST(rbd_journal_reader_completes_the_replay_of_another_client)
{
    BlockDriverState first = { 0 }, second = { 0 };

    journaled_image();
    append_write(0, 7);
    put_range(OBJECT, OBJECT);
    PUT(uint8_t, 0);
    PUT(uint32_t, 0);
    append(DISCARD);
    append_write(0, 8);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 1, 1, EIO);
    CHECK_INT(open_for_a_copy(&first), -EIO);
    rbd_open_ok(&second, IMAGE_OPTIONS, 0);
    check_image(&second, 0, BLOCK, 8);
    rbd.close(&first);
    close_and_compare(&second);
}

TEST(rbd_journal_is_not_replayed_by_a_reader_of_a_snapshot)
{
    BlockDriverState bs = { 0 };

    filled_image();
    ceph_snapshot(IMAGE, "s");
    ceph_journal(IMAGE, 16, 2);
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=s", 0);
    check_image(&bs, 0, BLOCK, 0);
    CHECK_INT(ceph_log_count(" lock ["), 0);
    rbd_close(&bs);
}

TEST(rbd_journal_is_not_replayed_by_a_reader_that_may_not_watch)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    ceph_fail(CEPH_WATCH, EPERM);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_image(&bs, 0, BLOCK, 0);
    CHECK_INT(ceph_log_count(" lock ["), 0);
    rbd_close(&bs);
}

TEST(rbd_journal_reader_does_without_the_lock_while_a_writer_keeps_it)
{
    BlockDriverState writer = { 0 }, reader = { 0 };
    uint64_t owner;

    ceph_configure("rbd_default_map_options", "exclusive");
    journaled_node(&writer);
    CHECK_INT(rbd.check_perm(&writer, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE, 0, NULL), 0);
    rbd.set_perm(&writer, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE, 0);
    owner = ceph_last_client();
    CHECK(open_for_a_copy(&reader) > 0);
    check_image(&reader, 0, BLOCK, 0);
    CHECK_INT(ceph_lock_holder(IMAGE), owner);
    rbd.close(&writer);
    WAIT_UNTIL((check_image(&reader, 0, BLOCK, 0), ceph_lock_holder(IMAGE) == ceph_last_client()));
    close_and_compare(&reader);
}

TEST(rbd_journal_reader_that_may_not_append_leaves_a_snapshot_to_the_requester)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    CHECK(open_for_a_copy(&bs) > 0);
    ceph_fail_object(ENTRIES, CEPH_WRITE_OP, 0, 1, EPERM);
    CHECK_INT(order_run(order_snap_create("s", 0, 0)), -EOPNOTSUPP);
    rbd_close(&bs);
}

/* A requester that got the lock could roll the image back under the copy. */
TEST(rbd_journal_reader_creates_a_snapshot_for_another_client_and_keeps_the_lock)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    CHECK(open_for_a_copy(&bs) > 0);
    CHECK_INT(order_run(order_snap_create("s", 0, 0)), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    close_and_compare(&bs);
}

TEST(rbd_journal_reader_of_an_image_that_is_not_primary_takes_no_lock_and_reports_no_error)
{
    BlockDriverState bs = { 0 };

    journaled_image();
    ceph_journal_tag(false);
    CHECK(open_for_a_copy(&bs) > 0);
    check_image(&bs, 0, BLOCK, 0);
    CHECK_INT(ceph_log_count(" lock ["), 0);
    CHECK(!strstr(last_error_reported(), "not primary"));
    rbd_close(&bs);
}

TEST(rbd_journal_is_not_replayed_by_a_reader_under_a_broken_lock)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);

    journaled_image();
    append_write(0, 7);
    ceph_fail_object("rbd_data.", CEPH_WRITE_OP, 0, 1, EIO);
    CHECK_INT(open_for_a_copy(&bs), -EIO);
    ceph_block(ceph_last_client());
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 1", "internal");
    CHECK_INT(rbd_read(&bs, 0, qiov), -ESHUTDOWN);
    /* Delays the new watch, which would show that the lock is lost. */
    ceph_fail_some(CEPH_WATCH, 0, 1, ETIMEDOUT);
    ceph_unblock(ceph_last_client());
    check_image(&bs, 0, BLOCK, 7);
    CHECK_CONTAINS(warning_take(), "the node only reads");
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    rbd_close(&bs);
    qiov_free(qiov);
}
