/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* A writer's claim on its image: who is refused, when the claim ends, and what outages do to it. */

#include <pthread.h>
#include <string.h>

#include "../request.h"

#define ALONE "101r 201r"
#define SHARED "101r"

static int write_sector(BlockDriverState *bs)
{
    QEMUIOVector *qiov = qiov_flat(512);
    int ret = do_write(bs, 0, qiov);

    qiov_free(qiov);
    return ret;
}

static void open_writer(BlockDriverState *bs, bool is_shared)
{
    node_with_image(bs, 4096);
    CHECK_INT(node_writes(bs, is_shared), 0);
}

static void reopen(BlockDriverState *bs, int flags)
{
    BDRVReopenState state = { .bs = bs, .flags = flags };

    CHECK_INT(gluster.reopen_prepare(&state, NULL, NULL), 0);
    gluster.reopen_commit(&state);
}

TEST(second_writer_is_refused_unless_both_share)
{
    fake_image(IMAGE, 4096);
    for (int both = 0; both < 4; both++) {
        BlockDriverState first = { 0 }, second = { 0 };

        node_open_ok(&first, IMAGE_URI, QBR_O_RDWR);
        node_open_ok(&second, IMAGE_URI, QBR_O_RDWR);
        CHECK_INT(node_writes(&first, both & 1), 0);
        CHECK_INT(node_writes(&second, both & 2), both == 3 ? 0 : -EAGAIN);
        CHECK_TEXT(fake_locks(IMAGE), both == 3 ? "101r 101r" : both & 1 ? SHARED : ALONE);
        gluster.close(&second);
        CHECK_TEXT(fake_locks(IMAGE), both & 1 ? SHARED : ALONE);
        gluster.close(&first);
        CHECK_TEXT(fake_locks(IMAGE), "");
    }
}

TEST(refusal_names_the_image_and_says_what_to_do)
{
    BlockDriverState bs = { 0 };
    double began = test_now();
    Error *error = NULL;

    node_with_image(&bs, 4096);
    CHECK(fake_other_starts(IMAGE, FAKE_MOUNT));
    CHECK_INT(qbr_gluster_check_perm(&bs, QBR_PERM_WRITE, 0, &error), -EAGAIN);
    CHECK(test_now() - began < 3);
    CHECK_CONTAINS(error->message, "image 'a.img' on gluster volume 'vol': another process is using");
    CHECK_CONTAINS(error->hint, "share-rw=on");
    CHECK_CONTAINS(error->hint, "42 seconds");
    CHECK_INT(fake_count(FAKE_SET_ATTRIBUTE), 0);
    error_free(error);
    gluster.close(&bs);
}

TEST(reader_takes_no_claim)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    CHECK_INT(qbr_gluster_check_perm(&bs, QBR_PERM_CONSISTENT_READ, QBR_PERM_CONSISTENT_READ, NULL), 0);
    qbr_gluster_set_perm(&bs, QBR_PERM_CONSISTENT_READ, QBR_PERM_CONSISTENT_READ);
    clock_pass(1);
    CHECK_INT(fake_count(FAKE_LOCK) + fake_count(FAKE_GET_ATTRIBUTE) + fake_count(FAKE_SET_ATTRIBUTE), 0);
    gluster.close(&bs);
}

TEST(program_that_sets_no_permissions_claims_the_image_with_its_first_write)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    CHECK_INT(write_sector(&bs), -EAGAIN);
    CHECK_INT(fake_count(FAKE_PWRITEV), 0);
    fake_other_ends();
    CHECK_INT(write_sector(&bs), 0);
    clock_pass(0);
    CHECK_TEXT(fake_locks(IMAGE), SHARED);
    gluster.close(&bs);
}

TEST(create_is_refused_beside_a_writer_and_leaves_its_image_alone)
{
    struct options *options = options_new("size=#512");
    Error *error = NULL;
    int64_t length;

    fake_image(IMAGE, 4096);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    CHECK_INT(request_run((struct request){ .op = OP_CREATE_OPTS,
                                            .filename = "gluster://host/vol/" IMAGE,
                                            .options = options,
                                            .errp = &error }),
              -EAGAIN);
    CHECK_CONTAINS(error->message, "another process is using");
    CHECK(fake_image_bytes(IMAGE, &length) && length == 4096);
    error_free(error);
    options_free(options);
}

TEST(inactive_node_has_given_up_its_claim_when_its_permissions_are_set)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, false);
    bs.inactive = true;
    qbr_gluster_set_perm(&bs, 0, QBR_PERM_WRITE);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    /* The migration has failed, and its target is gone. */
    fake_other_ends();
    bs.inactive = false;
    CHECK_INT(node_writes(&bs, false), 0);
    fake_reconnect();
    clock_pass(3);
    CHECK_INT(write_sector(&bs), 0);
    CHECK_TEXT(fake_locks(IMAGE), ALONE);
    gluster.close(&bs);
}

TEST(claim_ends_with_the_permission_but_not_before_the_changes_are_durable)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, false);
    CHECK_INT(write_sector(&bs), 0);
    fake_close_gate(FAKE_FSYNC);
    qbr_gluster_set_perm(&bs, 0, QBR_PERM_WRITE);
    clock_pass(5);
    CHECK(*fake_locks(IMAGE));
    fake_open_gate(FAKE_FSYNC);
    clock_pass(1);
    CHECK_TEXT(fake_locks(IMAGE), "");
    gluster.close(&bs);
}

TEST(claim_follows_the_permissions_and_their_aborted_checks)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, true);
    CHECK_INT(qbr_gluster_check_perm(&bs, QBR_PERM_WRITE, 0, NULL), 0);
    clock_pass(1);
    CHECK_TEXT(fake_locks(IMAGE), ALONE);
    qbr_gluster_abort_perm_update(&bs);
    clock_pass(1);
    CHECK_TEXT(fake_locks(IMAGE), SHARED);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    CHECK_INT(node_writes(&bs, false), -EAGAIN);
    CHECK_TEXT(fake_locks(IMAGE), SHARED);
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

TEST(claim_moves_to_the_file_of_a_reopen_that_can_write)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, false);
    reopen(&bs, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_TEXT(fake_locks(IMAGE), ALONE);
    reopen(&bs, 0);
    qbr_gluster_set_perm(&bs, 0, 0);
    CHECK_TEXT(fake_locks(IMAGE), "");
    /* QEMU checks the permissions before it commits the reopen. */
    CHECK_INT(qbr_gluster_check_perm(&bs, QBR_PERM_WRITE, 0, NULL), 0);
    reopen(&bs, QBR_O_RDWR);
    qbr_gluster_set_perm(&bs, QBR_PERM_WRITE, 0);
    CHECK_INT(write_sector(&bs), 0);
    CHECK_TEXT(fake_locks(IMAGE), ALONE);
    gluster.close(&bs);
}

TEST(idle_node_takes_its_locks_again_after_an_outage_beside_those_of_its_old_connection)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, false);
    fake_outage(false, false);
    clock_pass(60);
    fake_reconnect();
    clock_pass(1);
    CHECK_TEXT(fake_locks(IMAGE), ALONE);
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

TEST(locks_follow_a_file_that_a_rebalance_has_moved)
{
    BlockDriverState bs = { 0 };

    fake_second_set();
    open_writer(&bs, false);
    fake_forget_locks();
    clock_pass(31);
    CHECK_TEXT(fake_locks(IMAGE), ALONE);
    gluster.close(&bs);
}

TEST(idle_node_makes_no_calls_on_a_volume_with_one_set)
{
    BlockDriverState bs = { 0 };
    unsigned calls;

    open_writer(&bs, false);
    calls = fake_count(FAKE_LOCK) + fake_count(FAKE_GET_ATTRIBUTE) + fake_count(FAKE_FSTAT);
    clock_pass(120);
    CHECK_INT(fake_count(FAKE_LOCK) + fake_count(FAKE_GET_ATTRIBUTE) + fake_count(FAKE_FSTAT), calls);
    gluster.close(&bs);
}

TEST(node_without_unflushed_changes_ends_after_a_takeover_and_stays_so)
{
    static const enum fake_writer writers[] = { FAKE_SUCCESSOR, FAKE_SHARER, FAKE_MOUNT };

    fake_image(IMAGE, 4096);
    for (unsigned i = 0; i < 3; i++) {
        BlockDriverState bs = { 0 };

        node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR);
        CHECK_INT(node_writes(&bs, false), 0);
        fake_outage(false, true);
        clock_pass(3);
        CHECK(fake_other_starts(IMAGE, writers[i]));
        fake_reconnect();
        CHECK(write_sector(&bs) < 0);
        CHECK_CONTAINS(last_error_reported(), "another writer has taken 'a.img'");
        fake_other_ends();
        CHECK_INT(write_sector(&bs), -ENOMEDIUM);
        /* So a save or a migration fails. */
        CHECK_INT(request_run((struct request){ .op = OP_FLUSH_TO_OS, .bs = &bs }), -EIO);
        /* The end of a mirror job does this, and aborts at a refusal. */
        qbr_gluster_set_perm(&bs, 0, 0);
        CHECK_INT(node_writes(&bs, false), 0);
        CHECK_INT(write_sector(&bs), -ENOMEDIUM);
        gluster.close(&bs);
    }
    CHECK_INT(fake_count(FAKE_PWRITEV), 0);
    CHECK(!exit_status_is_failed);
}

/* QEMU aborts if it can't undo a snapshot, which may fail for the same outage. */
TEST(node_gets_its_permissions_back_during_an_outage_and_asks_the_bricks_before_it_writes)
{
    for (int has_successor = 0; has_successor < 2; has_successor++) {
        BlockDriverState bs = { 0 };

        open_writer(&bs, false);
        qbr_gluster_set_perm(&bs, 0, 0);
        fake_outage(false, true);
        clock_pass(3);
        CHECK_INT(node_writes(&bs, false), 0);
        CHECK(write_sector(&bs) < 0);
        if (has_successor) {
            CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
            fake_other_ends();
        }
        fake_reconnect();
        clock_pass(3);
        CHECK_INT(write_sector(&bs), has_successor ? -ENOMEDIUM : 0);
        CHECK_TEXT(fake_locks(IMAGE), has_successor ? "" : ALONE);
        gluster.close(&bs);
    }
}

/* A commit job shares a raw base. At the job's end the guest takes it, and QEMU aborts at a refusal. */
static void check_wider_claim_after_takeover(bool has_successor_left)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, true);
    fake_outage(false, true);
    clock_pass(3);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    if (has_successor_left) {
        fake_other_ends();
    }
    fake_reconnect();
    CHECK_INT(node_writes(&bs, false), 0);
    CHECK_INT(write_sector(&bs), -ENOMEDIUM);
    CHECK_INT(fake_count(FAKE_PWRITEV), 0);
    gluster.close(&bs);
}

TEST(wider_claim_before_the_recovery_sees_a_successor_that_has_left)
{
    check_wider_claim_after_takeover(true);
}

TEST(wider_claim_before_the_recovery_ends_the_node_beside_a_successor)
{
    check_wider_claim_after_takeover(false);
}

static void open_beside_old_connection(BlockDriverState *bs)
{
    open_writer(bs, true);
    fake_outage(false, false);
    clock_pass(3);
    fake_reconnect();
    clock_pass(3);
}

TEST(wider_claim_is_not_refused_for_the_locks_of_its_old_connection)
{
    BlockDriverState bs = { 0 };

    open_beside_old_connection(&bs);
    CHECK_INT(node_writes(&bs, false), 0);
    CHECK_INT(write_sector(&bs), 0);
    CHECK_TEXT(fake_locks(IMAGE), ALONE);
    gluster.close(&bs);
}

TEST(wider_claim_is_not_refused_for_an_old_lock_that_only_another_replica_has)
{
    BlockDriverState bs = { 0 };

    fake_hide_old_locks();
    open_beside_old_connection(&bs);
    CHECK_INT(node_writes(&bs, false), 0);
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

TEST(wider_claim_is_not_refused_if_the_search_for_its_obstacle_fails)
{
    BlockDriverState bs = { 0 };

    open_beside_old_connection(&bs);
    fake_fail(FAKE_GET_ATTRIBUTE, ENOTCONN);
    CHECK_INT(node_writes(&bs, false), 0);
    CHECK_INT(write_sector(&bs), -ENOTCONN);
    gluster.close(&bs);
}

/* qcow2 gives up its disk if the activation succeeds, and its first read fails. */
TEST(activation_is_refused_until_the_write_locks_of_its_old_connection_are_gone)
{
    BlockDriverState bs = { 0 };

    open_beside_old_connection(&bs);
    bs.inactive = true;
    qbr_gluster_set_perm(&bs, 0, QBR_PERM_WRITE);
    fake_leave_write_locks();
    bs.inactive = false;
    CHECK_INT(node_writes(&bs, false), -EAGAIN);
    fake_drop_old_connections();
    CHECK_INT(node_writes(&bs, false), 0);
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

TEST(wider_claim_is_refused_for_a_sharer_behind_the_locks_of_its_old_connection)
{
    BlockDriverState bs = { 0 };

    open_beside_old_connection(&bs);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    CHECK_INT(node_writes(&bs, false), -EAGAIN);
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

/* The target of a migration is refused for the same locks, so its source comes back. */
TEST(node_that_has_left_is_not_refused_for_the_locks_of_its_old_connection)
{
    for (int reopens = 0; reopens < 2; reopens++) {
        BlockDriverState bs = { 0 };

        open_beside_old_connection(&bs);
        if (reopens) {
            reopen(&bs, 0);
        }
        bs.inactive = !reopens;
        qbr_gluster_set_perm(&bs, 0, QBR_PERM_WRITE);
        bs.inactive = false;
        CHECK_INT(qbr_gluster_check_perm(&bs, QBR_PERM_WRITE, 0, NULL), 0);
        if (reopens) {
            reopen(&bs, QBR_O_RDWR);
        }
        qbr_gluster_set_perm(&bs, QBR_PERM_WRITE, 0);
        CHECK_INT(write_sector(&bs), 0);
        CHECK_TEXT(fake_locks(IMAGE), ALONE);
        gluster.close(&bs);
        fake_drop_old_connections();
    }
}

TEST(node_waits_for_the_end_of_a_write_lock_and_continues)
{
    for (int is_shared = 0; is_shared < 2; is_shared++) {
        BlockDriverState bs = { 0 };
        double began;

        open_writer(&bs, is_shared);
        fake_outage(false, true);
        clock_pass(3);
        fake_other_begins_claim(IMAGE);
        fake_reconnect();
        CHECK_INT(write_sector(&bs), -EBUSY);
        /* A drain waits for all requests. */
        began = test_now();
        for (int i = 0; i < 12; i++) {
            CHECK_INT(write_sector(&bs), -EBUSY);
        }
        CHECK(test_now() - began < 1);
        CHECK_CONTAINS(warning_take(), "a connection that may be dead");
        messages_forget();
        fake_other_ends();
        CHECK_INT(write_sector(&bs), 0);
        CHECK_TEXT(fake_locks(IMAGE), is_shared ? SHARED : ALONE);
        gluster.close(&bs);
    }
}

static void open_successor(BlockDriverState *bs, bool is_shared)
{
    node_with_image(bs, 4096);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_other_ends();
    CHECK_INT(node_writes(bs, is_shared), 0);
    CHECK_INT(write_sector(bs), 0);
}

TEST(locks_of_any_earlier_writer_end_no_node_that_has_kept_its_own)
{
    BlockDriverState bs = { 0 };

    fake_second_set();
    open_successor(&bs, false);
    fake_other_returns(IMAGE, 77);
    clock_pass(40);
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

TEST(writer_on_a_mount_ends_a_node_whose_locks_a_rebalance_has_dropped)
{
    BlockDriverState bs = { 0 };

    fake_second_set();
    open_writer(&bs, false);
    fake_forget_locks();
    CHECK(fake_other_starts(IMAGE, FAKE_MOUNT));
    clock_pass(40);
    CHECK_CONTAINS(last_error_reported(), "another writer has taken");
    gluster.close(&bs);
    messages_forget();
}

/* With -drive a raw image is shared until its device gets it. */
TEST(predecessor_that_has_shared_the_image_is_remembered_through_a_wider_claim)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    fake_other_ends();
    CHECK_INT(node_writes(&bs, true), 0);
    CHECK_INT(node_writes(&bs, false), 0);
    CHECK_INT(write_sector(&bs), 0);
    fake_outage(false, true);
    clock_pass(3);
    fake_other_returns(IMAGE, FAKE_HOLDER);
    fake_reconnect();
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

TEST(locks_of_its_predecessor_end_no_node_after_an_outage_and_refuse_no_wider_claim)
{
    for (int is_shared = 0; is_shared < 2; is_shared++) {
        BlockDriverState bs = { 0 };

        open_successor(&bs, is_shared);
        fake_outage(false, true);
        clock_pass(3);
        fake_other_returns(IMAGE, FAKE_HOLDER);
        fake_reconnect();
        CHECK_INT(write_sector(&bs), 0);
        CHECK_INT(node_writes(&bs, false), 0);
        CHECK_INT(write_sector(&bs), 0);
        gluster.close(&bs);
        fake_drop_old_connections();
    }
}

TEST(predecessor_whose_token_a_power_cut_has_brought_back_is_a_rival)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_other_ends();
    fake_image_has_cache(IMAGE);
    CHECK_INT(node_writes(&bs, false), 0);
    fake_outage(false, true);
    clock_pass(3);
    fake_image_lose_cache(IMAGE, UINT32_MAX);
    fake_other_returns(IMAGE, FAKE_HOLDER);
    fake_reconnect();
    CHECK(write_sector(&bs) < 0);
    CHECK_CONTAINS(last_error_reported(), "another writer has taken");
    gluster.close(&bs);
}

TEST(first_claim_fails_during_an_outage)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    fake_outage(false, true);
    for (int attempt = 0; attempt < 2; attempt++) {
        CHECK_INT(node_writes(&bs, false), -ENOTCONN);
    }
    fake_reconnect();
    gluster.close(&bs);
}

TEST(takeover_during_a_reopen_ends_the_new_node)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, false);
    fake_outage(false, true);
    clock_pass(3);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_other_ends();
    fake_reconnect();
    reopen(&bs, QBR_O_RDWR);
    CHECK(write_sector(&bs) < 0);
    CHECK_INT(fake_count(FAKE_PWRITEV), 0);
    gluster.close(&bs);
}

static void check_undone_token(bool is_shared_first)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_other_ends();
    fake_image_has_cache(IMAGE);
    CHECK_INT(node_writes(&bs, is_shared_first), 0);
    CHECK_INT(node_writes(&bs, false), 0);
    fake_image_lose_cache(IMAGE, UINT32_MAX);
    fake_reconnect();
    clock_pass(3);
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

TEST(token_that_a_power_cut_has_undone_is_no_takeover)
{
    check_undone_token(false);
}

TEST(tokens_of_a_shared_and_a_wider_claim_that_a_power_cut_has_undone_are_no_takeover)
{
    check_undone_token(true);
}

TEST(volume_without_room_for_the_token_can_be_written)
{
    BlockDriverState bs = { 0 };

    fake_fail(FAKE_SET_ATTRIBUTE, ENOSPC);
    open_writer(&bs, false);
    fake_reconnect();
    clock_pass(3);
    CHECK_INT(write_sector(&bs), 0);
    CHECK_TEXT(fake_locks(IMAGE), ALONE);
    gluster.close(&bs);
}

TEST(token_is_stored_once_the_volume_has_room)
{
    BlockDriverState bs = { 0 };

    fake_fail_some(FAKE_SET_ATTRIBUTE, 0, 2, ENOSPC);
    open_writer(&bs, false);
    clock_pass(5);
    CHECK_INT(fake_count(FAKE_SET_ATTRIBUTE), 3);
    clock_pass(60);
    CHECK_INT(fake_count(FAKE_SET_ATTRIBUTE), 3);
    gluster.close(&bs);
}

/* Replicas of which some are full can have different tokens, and a heal may choose any. */
static void check_old_token(bool is_shared)
{
    BlockDriverState first = { 0 }, second = { 0 };

    node_with_image(&first, 4096);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_other_ends();
    fake_image_has_cache(IMAGE);
    CHECK_INT(node_writes(&first, false), 0);
    gluster.close(&first);
    fake_fail(FAKE_SET_ATTRIBUTE, ENOSPC);
    node_open_ok(&second, IMAGE_URI, QBR_O_RDWR);
    CHECK_INT(node_writes(&second, is_shared), 0);
    fake_image_lose_cache(IMAGE, UINT32_MAX);
    clock_pass(5);
    CHECK_INT(write_sector(&second), 0);
    fake_fail_some(FAKE_FSYNC, 0, 1, ENOSPC);
    CHECK_INT(do_flush(&second), 0);
    fake_reconnect();
    CHECK_INT(write_sector(&second), 0);
    gluster.close(&second);
}

TEST(old_token_ends_no_node_that_has_kept_its_locks_and_could_not_store_its_own)
{
    check_old_token(false);
}

TEST(old_token_ends_no_such_node_that_shares_the_image)
{
    check_old_token(true);
}

TEST(close_does_not_wait_long_for_the_last_attempt_at_the_token)
{
    BlockDriverState bs = { 0 };
    double began;

    fake_fail_some(FAKE_SET_ATTRIBUTE, 0, 1, ENOSPC);
    open_writer(&bs, false);
    fake_close_gate(FAKE_SET_ATTRIBUTE);
    began = test_now();
    gluster.close(&bs);
    CHECK(test_now() - began < 5);
    fake_open_gate(FAKE_SET_ATTRIBUTE);
    clock_pass(1);
}

TEST(token_is_tried_once_more_before_the_locks_end)
{
    for (int way = 0; way < 3; way++) {
        BlockDriverState bs = { 0 };
        unsigned before = fake_count(FAKE_SET_ATTRIBUTE);

        fake_fail_some(FAKE_SET_ATTRIBUTE, 0, 1, ENOSPC);
        open_writer(&bs, false);
        if (way == 1) {
            bs.inactive = true;
            qbr_gluster_set_perm(&bs, 0, 0);
        } else if (way == 2) {
            reopen(&bs, 0);
        }
        gluster.close(&bs);
        CHECK_INT(fake_count(FAKE_SET_ATTRIBUTE) - before, 2);
    }
}

TEST(renewal_that_spans_an_outage_replaces_no_token_of_a_successor)
{
    BlockDriverState bs = { 0 };

    fake_fail_some(FAKE_SET_ATTRIBUTE, 0, 1, ENOSPC);
    open_writer(&bs, false);
    fake_close_gate(FAKE_GET_ATTRIBUTE);
    clock_pass(3);
    fake_outage(false, true);
    clock_pass(3);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_other_ends();
    fake_reconnect();
    fake_open_gate(FAKE_GET_ATTRIBUTE);
    clock_pass(1);
    CHECK(write_sector(&bs) < 0);
    CHECK_CONTAINS(last_error_reported(), "another writer has taken");
    gluster.close(&bs);
}

static void *interrupt_the_claim(void *has_successor)
{
    clock_pass(1);
    fake_outage(false, true);
    clock_pass(3);
    CHECK(!has_successor || fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_other_ends();
    fake_reconnect();
    fake_open_gate(FAKE_GET_ATTRIBUTE);
    return NULL;
}

static void widen_across_an_outage(BlockDriverState *bs, bool has_successor)
{
    pthread_t thread;

    fake_close_gate(FAKE_GET_ATTRIBUTE);
    CHECK_INT(pthread_create(&thread, NULL, interrupt_the_claim, has_successor ? bs : NULL), 0);
    CHECK_INT(node_writes(bs, false), 0);
    pthread_join(thread, NULL);
}

TEST(wider_claim_that_spans_an_outage_sees_a_successor)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, true);
    widen_across_an_outage(&bs, true);
    CHECK(write_sector(&bs) < 0);
    CHECK_CONTAINS(last_error_reported(), "another writer has taken");
    gluster.close(&bs);
}

TEST(wider_claim_that_spans_an_outage_knows_the_token_of_an_earlier_sharer)
{
    BlockDriverState bs = { 0 };

    fake_second_set();
    open_writer(&bs, true);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    fake_other_ends();
    clock_pass(31);
    widen_across_an_outage(&bs, false);
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

TEST(wider_claim_with_unflushed_changes_is_refused_beside_a_sharer_that_begins)
{
    BlockDriverState bs = { 0 }, sharer = { 0 };

    open_writer(&bs, true);
    CHECK_INT(write_sector(&bs), 0);
    node_open_ok(&sharer, IMAGE_URI, QBR_O_RDWR);
    fake_close_gate(FAKE_SET_ATTRIBUTE);
    CHECK_INT(node_writes(&sharer, true), 0);
    CHECK_INT(node_writes(&bs, false), -EAGAIN);
    fake_open_gate(FAKE_SET_ATTRIBUTE);
    clock_pass(15);
    CHECK_INT(write_sector(&bs) || write_sector(&sharer), 0);
    gluster.close(&bs);
    gluster.close(&sharer);
}

/* A commit job fails in an outage, and is started again. */
TEST(lock_of_its_old_connection_is_no_company_for_a_new_shared_claim)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, true);
    fake_outage(false, false);
    clock_pass(3);
    fake_reconnect();
    clock_pass(3);
    reopen(&bs, 0);
    qbr_gluster_set_perm(&bs, 0, QBR_PERM_WRITE);
    reopen(&bs, QBR_O_RDWR);
    CHECK_INT(node_writes(&bs, true), 0);
    CHECK_INT(write_sector(&bs), 0);
    fake_next_error(FAKE_FSYNC, ENOSPC);
    CHECK_INT(do_flush(&bs), 0);
    CHECK_INT(node_writes(&bs, false), 0);
    gluster.close(&bs);
}

static void try_to_be_alone(void)
{
    CHECK(!fake_other_starts(IMAGE, FAKE_SUCCESSOR));
}

static void renews_beside_a_sharer(void (*after_lock)(void))
{
    BlockDriverState bs = { 0 };

    fake_second_set();
    open_writer(&bs, true);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    fake_after_lock(after_lock);
    clock_pass(35);
    fake_after_lock(NULL);
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

TEST(renewal_beside_a_sharer_never_lets_it_have_the_image_alone)
{
    renews_beside_a_sharer(try_to_be_alone);
}

/* A backup of a shared disk begins and ends in an outage. */
TEST(node_that_shares_again_in_an_outage_continues_beside_a_sharer)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, true);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    fake_outage(false, true);
    clock_pass(3);
    CHECK_INT(node_writes(&bs, false), 0);
    clock_pass(1);
    CHECK_INT(node_writes(&bs, true), 0);
    fake_reconnect();
    clock_pass(3);
    CHECK_INT(write_sector(&bs), 0);
    gluster.close(&bs);
}

TEST(wider_claim_with_unflushed_changes_passes_a_write_lock_of_its_old_connection)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, true);
    fake_outage(false, false);
    clock_pass(3);
    fake_reconnect();
    clock_pass(5);
    fake_leave_write_locks();
    CHECK_INT(write_sector(&bs), 0);
    CHECK_INT(node_writes(&bs, false), 0);
    fake_drop_old_connections();
    clock_pass(20);
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
    messages_forget();
}

TEST(presumed_claim_remembers_its_company)
{
    BlockDriverState first = { 0 }, bs = { 0 };

    open_writer(&first, false);
    CHECK_INT(node_writes(&first, true), 0);
    clock_pass(1);
    node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR);
    CHECK_INT(node_writes(&bs, true), 0);
    qbr_gluster_set_perm(&bs, 0, QBR_PERM_WRITE);
    clock_pass(2);
    fake_fail(FAKE_LOCK, ENOTCONN);
    CHECK_INT(node_writes(&bs, true), 0);
    fake_pass(FAKE_LOCK);
    clock_pass(15);
    CHECK_INT(node_writes(&bs, false), -EAGAIN);
    gluster.close(&first);
    gluster.close(&bs);
}

/* The sharer's first attempt has byte 201 after the renewal's two searches, and its second one follows. */
static void widen_in_two_attempts(void)
{
    static int calls;

    if (++calls == 2) {
        fake_other_locks(IMAGE, 201, true);
    } else if (calls == 3) {
        fake_other_ends();
        try_to_be_alone();
        fake_other_locks(IMAGE, 101, false);
    }
}

TEST(renewal_waits_for_a_sharer_that_tries_to_have_the_image_alone)
{
    renews_beside_a_sharer(widen_in_two_attempts);
}

/* QEMU's file driver locks byte 201, tests byte 101, and gives up. */
static void widen_on_a_mount(void)
{
    static int calls;

    if (++calls == 2) {
        fake_other_locks(IMAGE, 201, false);
    } else if (calls == 4) {
        CHECK_CONTAINS(fake_locks(IMAGE), "101r");
        fake_other_ends();
        fake_other_locks(IMAGE, 101, false);
    }
}

TEST(renewal_keeps_its_lock_beside_a_mount_that_tries_to_have_the_image_alone)
{
    renews_beside_a_sharer(widen_on_a_mount);
}

static _Atomic bool is_in_gap;

static void take_the_free_byte(void)
{
    if (!is_in_gap && !strcmp(fake_locks(IMAGE), "201w")) {
        fake_other_locks(IMAGE, 101, true);
        is_in_gap = true;
    }
}

TEST(renewal_keeps_a_sharer_out_until_it_has_its_lock_back)
{
    BlockDriverState bs = { 0 };

    fake_second_set();
    open_writer(&bs, true);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    fake_after_lock(take_the_free_byte);
    while (!is_in_gap) {
        clock_pass(0.25);
    }
    fake_other_ends();
    try_to_be_alone();
    clock_pass(1);
    CHECK_TEXT(fake_locks(IMAGE), "101r");
    gluster.close(&bs);
}

TEST(node_that_has_lost_its_permission_in_an_outage_still_sees_a_tool)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, false);
    CHECK_INT(write_sector(&bs), 0);
    fake_outage(false, true);
    clock_pass(3);
    qbr_gluster_set_perm(&bs, 0, QBR_PERM_WRITE);
    clock_pass(15);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    fake_other_ends();
    fake_reconnect();
    CHECK_INT(node_writes(&bs, false), 0);
    CHECK(write_sector(&bs) < 0);
    gluster.close(&bs);
    messages_forget();
}

/* The migration fails before the keeper, which waits for a brick, has ended the claim. */
TEST(node_that_is_activated_with_its_claim_gets_its_image_back_in_an_outage)
{
    BlockDriverState bs = { 0 };

    fake_second_set();
    open_writer(&bs, false);
    fake_close_gate(FAKE_GET_ATTRIBUTE);
    clock_pass(32);
    bs.inactive = true;
    qbr_gluster_set_perm(&bs, 0, QBR_PERM_WRITE);
    bs.inactive = false;
    CHECK_INT(node_writes(&bs, false), 0);
    fake_open_gate(FAKE_GET_ATTRIBUTE);
    clock_pass(60);
    CHECK_INT(write_sector(&bs), 0);
    CHECK_INT(do_flush(&bs), 0);
    qbr_gluster_set_perm(&bs, 0, 0);
    clock_pass(1);
    fake_outage(false, true);
    clock_pass(3);
    CHECK_INT(node_writes(&bs, false), 0);
    fake_reconnect();
    gluster.close(&bs);
}

TEST(lock_that_a_refused_wider_claim_has_given_up_is_taken_again)
{
    BlockDriverState bs = { 0 };

    open_writer(&bs, true);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    CHECK_INT(write_sector(&bs), 0);
    fake_after_lock(take_the_free_byte);
    CHECK_INT(node_writes(&bs, false), -EAGAIN);
    CHECK(is_in_gap);
    fake_after_lock(NULL);
    fake_other_ends();
    clock_pass(120);
    CHECK_INT(write_sector(&bs), 0);
    CHECK_TEXT(fake_locks(IMAGE), "101r");
    gluster.close(&bs);
}

TEST(zeroes_that_the_client_takes_late_in_an_outage_are_dropped)
{
    BlockDriverState bs = { 0 };
    struct request *zero;

    fake_shards();
    node_with_image(&bs, 12 << 20);
    CHECK_INT(node_writes(&bs, false), 0);
    fake_mode(FAKE_WHEN_RELEASED);
    zero = request_start(loop_default(), (struct request){ .op = OP_ZERO, .bs = &bs, .bytes = 8 << 20 });
    fake_wait_for_held(1);
    CHECK(fake_release(0));
    fake_wait_for_held(2);
    fake_mode(FAKE_ON_THREAD);
    fake_outage(true, true);
    clock_pass(3);
    CHECK(fake_release(0));
    clock_pass(3);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_image_overwrite(IMAGE, 0, 512, 's');
    fake_image_overwrite(IMAGE, 4 << 20, 512, 's');
    fake_other_ends();
    fake_reconnect();
    fake_next_error(FAKE_PWRITEV, ENOTCONN);
    fake_release_all();
    CHECK(request_finish(zero) < 0);
    clock_pass(3);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[0], 's');
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[4 << 20], 's');
    gluster.close(&bs);
    messages_forget();
}

TEST(reader_on_a_mount_and_a_sharer_together_are_no_rival)
{
    BlockDriverState first = { 0 }, second = { 0 };

    open_writer(&first, true);
    node_open_ok(&second, IMAGE_URI, QBR_O_RDWR);
    CHECK_INT(node_writes(&second, true), 0);
    fake_outage(false, true);
    clock_pass(3);
    fake_other_locks(IMAGE, 201, false);
    fake_reconnect();
    clock_pass(30);
    CHECK_INT(write_sector(&first) || write_sector(&second), 0);
    fake_outage(false, false);
    clock_pass(3);
    fake_reconnect();
    clock_pass(30);
    CHECK_INT(do_flush(&first) || do_flush(&second), 0);
    gluster.close(&first);
    gluster.close(&second);
}
