/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Closing, also when the cluster does not answer. */

#include "rbd.h"

#include <unistd.h>

#include "../host/thread.h"

TEST(rbd_close_of_a_cluster_that_does_not_answer_takes_three_seconds_and_warns)
{
    BlockDriverState bs = { 0 };
    double begin, took;

    rbd_node(&bs);
    ceph_close_gate(CEPH_UNWATCH);
    begin = test_now();
    rbd.close(&bs);
    took = test_now() - begin;
    CHECK(!bs.state);
    CHECK(took >= 3 && took < 3.1);
    CHECK_CONTAINS(warning_take(), "'a'");
    CHECK_INT(ceph_clients(), 1);
    /* When the cluster comes back, the rest is done. */
    ceph_open_gate(CEPH_UNWATCH);
    ceph_wait_for_no_client();
}

static void check_closed(void)
{
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    CHECK_INT(ceph_clients(), 0);
}

TEST(rbd_exit_waits_for_a_close_in_the_background)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    /* It runs after the archive's handler. */
    CHECK_INT(atexit(check_closed), 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_zero(&bs, 0, 512, 0), 0);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    rbd.close(&bs);
    CHECK_CONTAINS(warning_take(), "in the background");
    outage_ends_after(1);
    exit(0);
}

static BlockDriverState left_open;

static void check_stopped(void)
{
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    CHECK_INT(ceph_watches(ceph_header(IMAGE)), 0);
    rbd.close(&left_open);
    CHECK_INT(ceph_count(CEPH_SHUTDOWN), 0);
    CHECK_INT(warnings_reported(), 0);
    /* Not through further exit handlers: the node would count as leaked. */
    _exit(0);
}

TEST(rbd_exit_without_a_close_leaves_no_lock_and_no_watch)
{
    ceph_image(IMAGE, OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    CHECK_INT(atexit(check_stopped), 0);
    rbd_open_ok(&left_open, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_write_at(&left_open, 0, 512, 0), 0);
    exit(1);
}

TEST(rbd_close_while_a_watch_is_being_made_again_that_does_not_come_back_warns)
{
    BlockDriverState bs = { 0 };
    double begin;

    rbd_node(&bs);
    ceph_close_gate(CEPH_WATCH);
    CHECK_INT(ceph_break_watches(ceph_header(IMAGE), ENOTCONN), 1);
    ceph_wait_for(CEPH_WATCH, 2);
    begin = test_now();
    rbd.close(&bs);
    CHECK(test_now() - begin < 3.1);
    CHECK_CONTAINS(warning_take(), "'a'");
    ceph_open_gate(CEPH_WATCH);
    ceph_wait_for_no_client();
    CHECK_INT(ceph_watches(ceph_header(IMAGE)), 0);
}

/* A thread still waits for the header. */
TEST(rbd_close_while_the_header_does_not_come_waits_no_longer)
{
    BlockDriverState bs = { 0 };
    double begin;

    rbd_node(&bs);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    ceph_wait_for_held(1);
    begin = test_now();
    rbd.close(&bs);
    CHECK(test_now() - begin < 3.1);
    if (warnings_reported()) {
        CHECK_CONTAINS(warning_take(), "'a'");
    }
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    ceph_release_all();
    ceph_wait_for_no_client();
}

TEST(rbd_close_without_a_thread_ends_the_connection)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    threads_run_out(true);
    rbd_close(&bs);
    threads_run_out(false);
    CHECK_INT(ceph_count(CEPH_SHUTDOWN), 1);
}

TEST(rbd_open_without_a_thread_fails_and_leaves_nothing)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECT, ORDER, 0);
    threads_run_out(true);
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, EAGAIN, "can't start 13 more threads");
    CHECK_INT(ceph_count(CEPH_CONNECT), 0);
    /* The threads run out after the trial. */
    threads_run_out_after(13);
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, EAGAIN, "starting its threads");
    threads_run_out(false);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    rbd_close(&bs);
}

TEST(rbd_close_with_a_watch_that_is_lost_works)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    ceph_fail(CEPH_WATCH, ETIMEDOUT);
    CHECK_INT(ceph_break_watches(ceph_header(IMAGE), ENOTCONN), 1);
    ceph_fail(CEPH_UNWATCH, ENOTCONN);
    rbd_close(&bs);
}

TEST(rbd_open_and_close_again_and_again_leave_nothing)
{
    BlockDriverState bs;
    unsigned i, threads = 0, files = 0;

    ceph_image(IMAGE, OBJECT, ORDER, 0);
    for (i = 0; i < test_rounds(100); i++) {
        memset(&bs, 0, sizeof(bs));
        rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
        check_hole(&bs, 0, 512);
        rbd_close(&bs);
        if (!i) {
            files = process_files();
            threads = process_threads();
        }
    }
    CHECK_INT(process_files(), files);
    if (!test_is_instrumented()) {
        WAIT_UNTIL(process_threads() <= threads);
    }
    CHECK_INT(ceph_alive(), 0);
}

TEST(rbd_node_that_another_process_reads_is_closed_alone)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    rbd_node(&bs);
    rbd_open_ok(&other, IMAGE_OPTIONS, QBR_O_RDWR);
    rbd.close(&other);
    CHECK_INT(ceph_watches(ceph_header(IMAGE)), 1);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    CHECK_INT(rbd_zero(&bs, 0, 512, 0), 0);
    rbd_close(&bs);
}

/* --- Reopening ------------------------------------------------------------------------------------------ */

TEST(rbd_reopen_commit_changes_the_access)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR };
    BDRVReopenState back = { .bs = &bs, .flags = 0 };

    ceph_image(IMAGE, OBJECT, ORDER, 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    CHECK_INT(rbd_zero(&bs, 0, 512, 0), -EROFS);
    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    /* Until then the old one is the one. */
    CHECK_INT(rbd_zero(&bs, 0, 512, 0), -EROFS);
    rbd.reopen_commit(&state);
    CHECK(!state.state);
    CHECK_INT(ceph_watches(ceph_header(IMAGE)), 1);
    CHECK_INT(rbd_zero(&bs, 0, 512, 0), 0);
    CHECK_INT(rbd.reopen_prepare(&back, NULL, NULL), 0);
    rbd.reopen_commit(&back);
    CHECK_INT(ceph_watches(ceph_header(IMAGE)), 1);
    CHECK_INT(rbd_zero(&bs, 0, 512, 0), -EROFS);
    /* All over one connection. */
    CHECK_INT(ceph_count(CEPH_CONNECT), 1);
    rbd_close(&bs);
}

TEST(rbd_reopen_abort_keeps_the_access)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = 0 };

    rbd_node(&bs);
    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    rbd.reopen_abort(&state);
    CHECK(!state.state);
    CHECK_INT(ceph_watches(ceph_header(IMAGE)), 1);
    CHECK_INT(rbd_zero(&bs, 0, 512, 0), 0);
    rbd_close(&bs);
}

/* A second watch would take the place of the one that the lock names, or the other way round. */
TEST(rbd_reopen_while_the_watch_is_being_made_again_makes_no_second_one)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR };

    rbd_node(&bs);
    ceph_close_gate(CEPH_UNWATCH);
    CHECK_INT(ceph_break_watches(ceph_header(IMAGE), ENOTCONN), 1);
    ceph_wait_for(CEPH_UNWATCH, 1);
    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    CHECK_INT(ceph_count(CEPH_WATCH), 1);
    rbd.reopen_commit(&state);
    ceph_open_gate(CEPH_UNWATCH);
    ceph_wait_for_watches(ceph_header(IMAGE), 1);
    CHECK_INT(ceph_count(CEPH_WATCH), 2);
    CHECK_INT(rbd_zero(&bs, 0, 512, 0), 0);
    rbd_close(&bs);
}

TEST(rbd_reopen_that_fails_keeps_the_node)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR };
    Error *err = NULL;

    ceph_image(IMAGE, OBJECT, ORDER, 0);
    ceph_fail(CEPH_WATCH, EPERM);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    CHECK_INT(rbd.reopen_prepare(&state, NULL, &err), -EPERM);
    CHECK(err && !state.state);
    error_free(err);
    /* The block layer doesn't call abort then, but may. */
    rbd.reopen_abort(&state);
    CHECK_INT(rbd_zero(&bs, 0, 512, 0), -EROFS);
    check_hole(&bs, 0, 512);
    rbd_close(&bs);
}

TEST(rbd_reopen_does_not_wait_for_the_header)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    ceph_hold_object(ceph_header(IMAGE));
    for (unsigned i = 0; i < 2; i++) {
        BDRVReopenState state = { .bs = &bs, .flags = i ? QBR_O_RDWR : 0 };

        CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
        rbd.reopen_commit(&state);
    }
    ceph_hold_object("");
    ceph_release_all();
    CHECK_INT(rbd_zero(&bs, 0, 512, 0), 0);
    rbd_close(&bs);
}

/* What has the name now isn't what was open before. */
static void check_reopen_after_being_shut_out(BlockDriverState *bs, const char *error_part)
{
    BDRVReopenState state = { .bs = bs };
    Error *error = NULL;

    rbd_blocklist(bs);
    CHECK_INT(rbd.reopen_prepare(&state, NULL, &error), -ESTALE);
    CHECK(error && !state.state);
    CHECK_CONTAINS(error->message, error_part);
    error_free(error);
}

TEST(rbd_node_that_was_shut_out_is_not_reopened_with_another_image_of_that_name)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    ceph_image("b", OBJECTS * OBJECT, ORDER, 0);
    ceph_put("rbd_id." IMAGE, "\1\0\0\0b", 5);
    check_reopen_after_being_shut_out(&bs,
                                      "cannot reopen image 'a': another image or snapshot has its name now");
    CHECK_INT(ceph_watches(ceph_header("b")), 0);
    rbd_close(&bs);
}

TEST(rbd_node_that_was_shut_out_is_not_reopened_with_another_snapshot_of_that_name)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    ceph_image(IMAGE, OBJECT, ORDER, 0);
    ceph_snapshot(IMAGE, "one");
    rbd_open_ok(&other, IMAGE_OPTIONS, QBR_O_RDWR);
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=one", 0);
    CHECK_INT(rbd.snapshot_delete(&other, NULL, "one", NULL), 0);
    CHECK_INT(rbd_snapshot(&other, "one"), 0);
    check_reopen_after_being_shut_out(&bs, "another image or snapshot");
    rbd.close(&other);
    rbd_close(&bs);
}

TEST(rbd_snapshot_is_not_reopened_for_writing)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR };
    Error *error = NULL;

    ceph_image(IMAGE, OBJECT, ORDER, 0);
    ceph_snapshot(IMAGE, "one");
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=one", 0);
    CHECK_INT(rbd.reopen_prepare(&state, NULL, &error), -EACCES);
    CHECK_CONTAINS(error->message, "read-only");
    error_free(error);
    rbd_close(&bs);
}
