/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Flushes, and what a failed one means for the node. */

#include <pthread.h>
#include <semaphore.h>

#include "../request.h"

#include "../host/memory.h"
#include "../host/thread.h"

static void write_a_sector(BlockDriverState *bs)
{
    QEMUIOVector *qiov = qiov_flat(512);

    CHECK_INT(do_write(bs, 0, qiov), 0);
    qiov_free(qiov);
}

/* The bricks lose the first sector, which a node that shares its image can't send again. */
static void lose_the_sector(void)
{
    clock_pass(1);
    fake_image_overwrite(IMAGE, 0, 512, 'x');
}

/* A flush fails, and loses a write. */
static void fail_flush(BlockDriverState *bs, int error)
{
    write_a_sector(bs);
    lose_the_sector();
    fake_next_error(FAKE_FSYNC, error);
    CHECK_INT(do_flush(bs), -error);
}

TEST(flush_waits_for_the_library)
{
    BlockDriverState bs = { 0 };
    struct request *rq;

    node_with_image(&bs, 4096);
    fake_mode(FAKE_WHEN_RELEASED);
    rq = request_start(loop_default(), (struct request) { .op = OP_FLUSH, .bs = &bs });
    co_wait_parked(rq->co, 1);
    CHECK_INT(fake_wait_for_held(1), 1);
    fake_release_all();
    CHECK_INT(request_finish(rq), 0);
    gluster.close(&bs);
}

TEST(after_a_failed_flush_each_later_one_fails_with_the_same_error)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    fail_flush(&bs, ENOSPC);
    CHECK_INT(do_flush(&bs), -ENOSPC);
    fake_next_error(FAKE_FSYNC, EIO);
    CHECK_INT(do_flush(&bs), -ENOSPC);
    /* The second one belongs to the search for the write. */
    CHECK_INT(fake_count(FAKE_FSYNC), 2);
    gluster.close(&bs);
}

TEST(a_failed_flush_is_reported_once_and_names_the_node)
{
    BlockDriverState bs = { .name = "disk0" };

    node_with_image(&bs, 4096);
    fail_flush(&bs, EIO);
    CHECK_INT(do_flush(&bs), -EIO);
    /* The reason, and the loss. */
    CHECK_INT(errors_reported(), 2);
    CHECK_CONTAINS(last_error_reported(), "disk0");
    gluster.close(&bs);
}

TEST(a_flush_that_cannot_be_submitted_is_a_failed_one)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    write_a_sector(&bs);
    lose_the_sector();
    fake_fail_some(FAKE_FSYNC, 0, 1, ENOMEM);
    CHECK_INT(do_flush(&bs), -ENOMEM);
    CHECK_INT(do_flush(&bs), -ENOMEM);
    gluster.close(&bs);
}

TEST(after_a_failed_flush_all_other_requests_are_enomedium)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    Error *error = NULL;
    int64_t pnum = 7;

    node_with_image(&bs, 4096);
    fail_flush(&bs, EIO);
    CHECK_INT(do_read(&bs, 0, qiov), -ENOMEDIUM);
    CHECK_INT(do_write(&bs, 0, qiov), -ENOMEDIUM);
    CHECK_INT(request_run((struct request) { .op = OP_ZERO, .bs = &bs, .bytes = 512 }), -ENOMEDIUM);
    CHECK_INT(request_run((struct request) { .op = OP_DISCARD, .bs = &bs, .bytes = 512 }), -ENOMEDIUM);
    CHECK_INT(request_run((struct request){ .op = OP_STATUS, .bs = &bs, .bytes = 512, .pnum = &pnum }),
              -ENOMEDIUM);
    CHECK_INT(pnum, 7);
    CHECK_INT(request_run((struct request) { .op = OP_LENGTH, .bs = &bs }), -ENOMEDIUM);
    CHECK_INT(request_run((struct request){ .op = OP_TRUNCATE, .bs = &bs, .offset = 512, .errp = &error }),
              -ENOMEDIUM);
    CHECK(error);
    error_free(error);
    /* The search for the write. */
    CHECK_INT(fake_count(FAKE_PREADV), 1);
    CHECK_INT(fake_count(FAKE_PWRITEV), 1);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(reopen_after_a_failed_flush_is_refused_and_opens_nothing)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR };
    Error *error = NULL;
    unsigned opened;

    node_with_image(&bs, 4096);
    fail_flush(&bs, EIO);
    opened = fake_count(FAKE_OPEN);
    CHECK_INT(gluster.reopen_prepare(&state, NULL, &error), -ENOMEDIUM);
    CHECK(error);
    error_free(error);
    CHECK_INT(fake_count(FAKE_OPEN), opened);
    gluster.close(&bs);
}

/* A node with a write that was not flushed, and a reopen of it that is prepared. */
static BDRVReopenState prepare_after_write(BlockDriverState *bs)
{
    BDRVReopenState state = { .bs = bs, .flags = QBR_O_RDWR };
    QEMUIOVector *qiov = qiov_flat(512);

    node_with_image(bs, 4096);
    CHECK_INT(do_write(bs, 0, qiov), 0);
    CHECK_INT(gluster.reopen_prepare(&state, NULL, NULL), 0);
    qiov_free(qiov);
    return state;
}

TEST(a_reopen_that_loses_writes_with_the_old_file_is_a_failed_flush)
{
    BlockDriverState bs = { .name = "disk0" };
    BDRVReopenState state = prepare_after_write(&bs);
    QEMUIOVector *qiov = qiov_flat(512);

    fake_fail_some(FAKE_CLOSE, 0, 1, ENOSPC);
    gluster.reopen_commit(&state);
    CHECK_INT(errors_reported(), 1);
    CHECK_CONTAINS(last_error_reported(), "disk0");
    CHECK_CONTAINS(last_error_reported(), "closing 'a.img'");
    CHECK_INT(do_flush(&bs), -ENOSPC);
    CHECK_INT(do_read(&bs, 0, qiov), -ENOMEDIUM);
    gluster.close(&bs);
    CHECK_INT(errors_reported(), 1);
    qiov_free(qiov);
}

TEST(a_reopen_that_loses_nothing_with_the_old_file_is_fine)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = prepare_after_write(&bs);

    CHECK_INT(do_flush(&bs), 0);
    fake_fail_some(FAKE_CLOSE, 0, 1, ENOTCONN);
    gluster.reopen_commit(&state);
    CHECK_INT(do_flush(&bs), 0);
    CHECK_INT(errors_reported(), 0);
    gluster.close(&bs);
}

TEST(a_flush_that_fails_during_a_reopen_is_remembered)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = prepare_after_write(&bs);

    fail_flush(&bs, EIO);
    gluster.reopen_commit(&state);
    CHECK_INT(do_flush(&bs), -EIO);
    CHECK_INT(errors_reported(), 2);
    gluster.close(&bs);
}

TEST(writes_that_are_lost_when_a_node_is_closed_are_reported)
{
    BlockDriverState bs = { .name = "disk0" };
    QEMUIOVector *qiov = qiov_flat(512);
    int64_t pnum, map;
    BlockDriverState *file;

    node_with_image(&bs, 4096);
    /* The search takes a second descriptor. */
    CHECK(gluster.co_block_status(&bs, QBR_WANT_ZERO, 0, 512, &pnum, &map, &file) >= 0);
    CHECK_INT(do_write(&bs, 0, qiov), 0);
    fake_fail_some(FAKE_CLOSE, 1, 1, EDQUOT);
    gluster.close(&bs);
    CHECK_INT(errors_reported(), 1);
    CHECK_CONTAINS(last_error_reported(), "disk0");
    qiov_free(qiov);
}

TEST(writes_in_flight_at_a_failed_flush_are_repeated)
{
    enum { COUNT = 8 };
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiovs[COUNT];
    struct request *writes[COUNT], *flush;
    unsigned i;

    node_with_image(&bs, 65536);
    write_a_sector(&bs);
    fake_mode(FAKE_WHEN_RELEASED);
    for (i = 0; i < COUNT; i++) {
        qiovs[i] = qiov_flat(4096);
        writes[i] = request_start(loop_default(), (struct request) {
            .op = OP_WRITE, .bs = &bs, .offset = i * 4096, .bytes = 4096, .qiov = qiovs[i] });
    }
    fake_wait_for_held(COUNT);
    flush = request_start(loop_default(), (struct request) { .op = OP_FLUSH, .bs = &bs });
    fake_wait_for_held(COUNT + 1);
    fake_next_error(FAKE_FSYNC, EIO);
    CHECK(fake_release(COUNT));
    clock_pass(0);
    fake_mode(FAKE_ON_THREAD);
    fake_release_all();
    CHECK_INT(request_finish(flush), 0);
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(request_finish(writes[i]), 0);
        qiov_free(qiovs[i]);
    }
    CHECK_INT(fake_count(FAKE_PWRITEV), 2 * (1 + COUNT));
    gluster.close(&bs);
}

TEST(flush_without_memory_for_another_operation_loses_nothing)
{
    /* As many operations have room before the archive needs memory for more. */
    enum { COUNT = 64 };
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(4096);
    struct request *writes[COUNT];
    unsigned i;

    node_with_image(&bs, 4096);
    CHECK_INT(node_writes(&bs, false), 0);
    fake_mode(FAKE_WHEN_RELEASED);
    for (i = 0; i < COUNT; i++) {
        writes[i] = request_start(loop_default(),
                                  (struct request){ .op = OP_WRITE, .bs = &bs, .bytes = 4096, .qiov = qiov });
    }
    fake_wait_for_held(COUNT);
    memory_runs_out(true);
    CHECK_INT(do_flush(&bs), -ENOMEM);
    memory_runs_out(false);
    fake_mode(FAKE_ON_THREAD);
    fake_release_all();
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(request_finish(writes[i]), 0);
    }
    CHECK_INT(do_flush(&bs), 0);
    CHECK_INT(errors_reported(), 0);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(a_flush_in_flight_while_another_fails_does_not_claim_success)
{
    BlockDriverState bs = { 0 };
    struct request *first, *second;

    node_with_image(&bs, 4096);
    write_a_sector(&bs);
    lose_the_sector();
    fake_mode(FAKE_WHEN_RELEASED);
    first = request_start(loop_default(), (struct request) { .op = OP_FLUSH, .bs = &bs });
    fake_wait_for_held(1);
    second = request_start(loop_default(), (struct request) { .op = OP_FLUSH, .bs = &bs });
    fake_wait_for_held(2);
    fake_next_error(FAKE_FSYNC, EIO);
    fake_mode(FAKE_ON_THREAD);
    CHECK(fake_release(0));
    /* The server tells of a lost write once; the second fsync knows nothing of it. */
    CHECK(fake_release(0));
    CHECK_INT(request_finish(first), -EIO);
    CHECK_INT(request_finish(second), -EIO);
    gluster.close(&bs);
}

TEST(close_after_a_failed_flush_closes_and_a_new_open_works)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    fail_flush(&bs, EIO);
    gluster.close(&bs);
    CHECK_INT(fake_open_files(), 0);
    node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR);
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
}

/* Two nodes of one image, and a write to the first that the bricks lack. */
static void open_twice(BlockDriverState *writer, BlockDriverState *reader)
{
    QEMUIOVector *qiov = qiov_flat(512);

    node_with_image(writer, 4096);
    node_open_ok(reader, IMAGE_URI, 0);
    CHECK_INT(do_write(writer, 0, qiov), 0);
    lose_the_sector();
    qiov_free(qiov);
}

/* The library tells of lost writes once, to the first who closes or syncs the file. */
TEST(a_flush_fails_if_another_node_of_the_image_has_heard_of_lost_writes)
{
    BlockDriverState writer = { .name = "disk0" }, reader = { .name = "disk1" };

    open_twice(&writer, &reader);
    fake_fail_some(FAKE_CLOSE, 0, 1, ENOSPC);
    gluster.close(&reader);
    CHECK_INT(errors_reported(), 0);
    CHECK_INT(do_flush(&writer), -ENOSPC);
    CHECK_INT(errors_reported(), 2);
    CHECK_CONTAINS(last_error_reported(), "disk0");
    gluster.close(&writer);
}

TEST(a_failed_flush_counts_for_all_nodes_of_the_image_that_have_written)
{
    BlockDriverState one = { 0 }, other = { 0 }, reader = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);

    open_twice(&one, &reader);
    node_open_ok(&other, IMAGE_URI, QBR_O_RDWR);
    CHECK_INT(do_write(&other, 512, qiov), 0);
    fail_flush(&other, EIO);
    CHECK_INT(do_flush(&one), -EIO);
    CHECK_INT(do_read(&reader, 0, qiov), 0);
    gluster.close(&one);
    gluster.close(&other);
    gluster.close(&reader);
    qiov_free(qiov);
}

TEST(a_close_that_fails_is_of_no_concern_to_other_images_and_to_what_was_flushed)
{
    BlockDriverState flushed = { 0 }, reader = { 0 }, other = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);

    open_twice(&flushed, &reader);
    CHECK_INT(do_flush(&flushed), 0);
    fake_image("b.img", 4096);
    node_open_ok(&other, "filename=gluster://host/vol/b.img", QBR_O_RDWR);
    CHECK_INT(do_write(&other, 0, qiov), 0);
    fake_fail_some(FAKE_CLOSE, 0, 1, ENOTCONN);
    gluster.close(&reader);
    CHECK_INT(do_flush(&flushed), 0);
    CHECK_INT(do_flush(&other), 0);
    gluster.close(&flushed);
    gluster.close(&other);
    qiov_free(qiov);
}

/*
 * The block layer leaves out the flush itself when nothing was written since the last one, or with
 * cache.no-flush.
 */
TEST(after_a_reopen_that_has_lost_writes_the_question_before_a_flush_fails_too)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = prepare_after_write(&bs);
    struct request rq = { .op = OP_FLUSH_TO_OS, .bs = &bs };

    CHECK_INT(request_run(rq), 0);
    fake_fail_some(FAKE_CLOSE, 0, 1, ENOSPC);
    gluster.reopen_commit(&state);
    CHECK_INT(request_run(rq), -ENOSPC);
    CHECK_INT(errors_reported(), 1);
    gluster.close(&bs);
}

/* The client's queue stands still until another call comes. */
TEST(a_request_without_an_answer_makes_the_client_look_at_its_queue)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct request *write;
    unsigned asked;

    if (test_is_instrumented()) {
        test_skip("it takes two seconds, and its point is not memory");
    }
    node_with_image(&bs, 4096);
    fake_mode(FAKE_WHEN_RELEASED);
    asked = fake_count(FAKE_FSTAT);
    write = request_start(loop_default(),
                          (struct request){ .op = OP_WRITE, .bs = &bs, .bytes = 512, .qiov = qiov });
    fake_wait_for(FAKE_FSTAT, asked + 2);
    CHECK_INT(fake_count(FAKE_FSYNC), 0);
    fake_release_all();
    CHECK_INT(request_finish(write), 0);
    fake_mode(FAKE_ON_THREAD);
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
    /* The thread of the extra call may have the last reference. */
    fake_wait_for_no_file();
    qiov_free(qiov);
}

/*
 * As on a full volume: writes that were acknowledged fail again and again, and what comes later waits behind
 * them.
 */
TEST(a_request_that_waits_behind_failed_writes_leaves_the_node_usable)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct request *write;

    if (test_is_instrumented()) {
        test_skip("it takes 13 seconds, and its point is not memory");
    }
    node_with_image(&bs, 4096);
    write_a_sector(&bs);
    fake_mode(FAKE_WHEN_RELEASED);
    fake_fail(FAKE_FSTAT, ENOTCONN);
    write = request_start(loop_default(),
                          (struct request){ .op = OP_WRITE, .bs = &bs, .bytes = 512, .qiov = qiov });
    fake_wait_for(FAKE_FSTAT, fake_count(FAKE_FSTAT) + 12);
    /* Either call would make the client drop the writes. */
    CHECK_INT(fake_count(FAKE_FSYNC) + fake_count(FAKE_CLOSE), 0);
    fake_mode(FAKE_ON_THREAD);
    fake_release_all();
    CHECK_INT(request_finish(write), 0);
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
    fake_wait_for_no_file();
    qiov_free(qiov);
}

/* The file was opened, and is closed again. */
TEST(a_flush_fails_if_a_failed_open_of_the_image_has_heard_of_lost_writes)
{
    BlockDriverState writer = { .name = "disk0" }, other = { .name = "disk1" };
    QEMUIOVector *qiov = qiov_flat(512);

    node_with_image(&writer, 4096);
    CHECK_INT(do_write(&writer, 0, qiov), 0);
    lose_the_sector();
    fake_fail_some(FAKE_FSTAT, 0, 1, ENOMEM);
    fake_fail_some(FAKE_CLOSE, 0, 1, ENOSPC);
    CHECK_INT(node_open(&other, IMAGE_URI, 0, NULL), -ENOMEM);
    CHECK_INT(do_flush(&writer), -ENOSPC);
    gluster.close(&writer);
    qiov_free(qiov);
}

static void wait_for(void *semaphore)
{
    sem_wait(semaphore);
}

/*
 * Two nodes of one image, each with a write that is not flushed, and a flush of each that waits for its
 * answer.
 */
static void flush_both(BlockDriverState bs[2], struct loop *first_loop, struct request *flushes[2])
{
    QEMUIOVector *qiov = qiov_flat(512);
    unsigned i;

    node_with_image(&bs[0], 4096);
    node_open_ok(&bs[1], IMAGE_URI, QBR_O_RDWR);
    for (i = 0; i < 2; i++) {
        CHECK_INT(do_write(&bs[i], 0, qiov), 0);
    }
    lose_the_sector();
    fake_mode(FAKE_WHEN_RELEASED);
    for (i = 0; i < 2; i++) {
        flushes[i] =
            request_start(i ? loop_default() : first_loop, (struct request){ .op = OP_FLUSH, .bs = &bs[i] });
        fake_wait_for_held(i + 1);
    }
    fake_mode(FAKE_ON_THREAD);
    qiov_free(qiov);
}

TEST(a_flush_fails_with_what_another_one_was_told_whose_event_loop_is_busy)
{
    BlockDriverState bs[2] = { 0 };
    struct loop *busy = loop_start();
    struct request *flushes[2];
    struct co *blocker;
    sem_t semaphore;

    sem_init(&semaphore, 0, 0);
    flush_both(bs, busy, flushes);
    co_wait_parked(flushes[0]->co, 1);
    blocker = co_start(busy, wait_for, &semaphore);
    fake_next_error(FAKE_FSYNC, EIO);
    CHECK(fake_release(0));
    CHECK(fake_release(0));
    CHECK_INT(request_finish(flushes[1]), -EIO);
    sem_post(&semaphore);
    CHECK_INT(request_finish(flushes[0]), -EIO);
    co_join(blocker);
    loop_stop(busy);
    gluster.close(&bs[0]);
    gluster.close(&bs[1]);
}

TEST(a_flush_waits_for_the_answer_to_one_that_is_under_way)
{
    BlockDriverState bs[2] = { 0 };
    struct request *flushes[2];

    flush_both(bs, loop_default(), flushes);
    CHECK(fake_release(1));
    fake_next_error(FAKE_FSYNC, EIO);
    CHECK(fake_release(0));
    CHECK_INT(request_finish(flushes[1]), -EIO);
    CHECK_INT(request_finish(flushes[0]), -EIO);
    gluster.close(&bs[0]);
    gluster.close(&bs[1]);
}

/* Gluster skips the shards that an earlier fsync is busy with. */
TEST(a_flush_that_overlaps_an_earlier_one_syncs_again_after_it)
{
    BlockDriverState bs[2] = { 0 };
    struct request *flushes[2];

    flush_both(bs, loop_default(), flushes);
    fake_release_all();
    CHECK_INT(request_finish(flushes[0]), 0);
    CHECK_INT(request_finish(flushes[1]), 0);
    CHECK_INT(fake_count(FAKE_FSYNC), 3);
    gluster.close(&bs[0]);
    gluster.close(&bs[1]);
}

static void *close_node(void *bs)
{
    gluster.close(bs);
    return NULL;
}

/* The error may go to either of them. */
TEST(a_flush_beside_a_close_of_the_same_image_waits_for_what_that_hears)
{
    BlockDriverState writer = { .name = "disk0" }, reader = { .name = "disk1" };
    struct request *flush;
    pthread_t thread;

    open_twice(&writer, &reader);
    fake_close_gate(FAKE_CLOSE);
    fake_fail_some(FAKE_CLOSE, 0, 1, ENOSPC);
    CHECK_INT(pthread_create(&thread, NULL, close_node, &reader), 0);
    fake_wait_for(FAKE_CLOSE, 1);
    flush = request_start(loop_default(), (struct request) { .op = OP_FLUSH, .bs = &writer });
    fake_wait_for(FAKE_FSYNC, 1);
    fake_open_gate(FAKE_CLOSE);
    CHECK_INT(request_finish(flush), -ENOSPC);
    CHECK_INT(pthread_join(thread, NULL), 0);
    gluster.close(&writer);
}

TEST(a_close_beside_a_flush_of_the_same_image_reports_what_that_hears)
{
    BlockDriverState writer = { .name = "disk0" }, reader = { .name = "disk1" };
    unsigned closed = fake_count(FAKE_CLOSE);
    struct request *flush;
    pthread_t thread;

    open_twice(&writer, &reader);
    fake_mode(FAKE_WHEN_RELEASED);
    flush = request_start(loop_default(), (struct request) { .op = OP_FLUSH, .bs = &reader });
    fake_wait_for_held(1);
    CHECK_INT(pthread_create(&thread, NULL, close_node, &writer), 0);
    /* The close has heard of nothing. */
    fake_wait_for(FAKE_CLOSE, closed + 1);
    fake_next_error(FAKE_FSYNC, ENOSPC);
    CHECK(fake_release(0));
    CHECK_INT(request_finish(flush), -ENOSPC);
    CHECK_INT(pthread_join(thread, NULL), 0);
    /* The reader has lost nothing. */
    CHECK_INT(errors_reported(), 1);
    CHECK_CONTAINS(last_error_reported(), "disk0");
    gluster.close(&reader);
}
