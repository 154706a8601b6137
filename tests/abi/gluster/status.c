/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Length, size on disk and block status. */

#include "../request.h"

#include <pthread.h>

#include "../host/clock.h"
#include "../host/thread.h"

#define DATA (QBR_BLOCK_DATA | QBR_BLOCK_OFFSET_VALID)
#define ZERO (QBR_BLOCK_ZERO | QBR_BLOCK_OFFSET_VALID)

static void check_status(BlockDriverState *bs, unsigned mode, int64_t offset, int64_t bytes, int kind,
                         int64_t expected)
{
    int64_t pnum = -1, map = -1;
    BlockDriverState *file = NULL;
    struct request rq = {
        .op = OP_STATUS,
        .bs = bs,
        .mode = mode,
        .offset = offset,
        .bytes = bytes,
        .pnum = &pnum,
        .map = &map,
        .file = &file,
    };

    CHECK_INT(request_run(rq), kind);
    CHECK_INT(pnum, expected);
    CHECK_INT(map, offset);
    CHECK(file == bs);
}

/* 64 KiB, of which the pieces 4 to 7 are data. */
static void open_with_hole_for(BlockDriverState *bs, int flags)
{
    fake_image(IMAGE, 65536);
    fake_image_fill(IMAGE, 4 * FAKE_PIECE, 4 * FAKE_PIECE);
    node_open_ok(bs, IMAGE_URI, flags);
}

static void open_with_hole(BlockDriverState *bs)
{
    open_with_hole_for(bs, 0);
}

TEST(block_status_finds_holes_and_data)
{
    BlockDriverState bs = { 0 };

    open_with_hole(&bs);
    check_status(&bs, QBR_WANT_ZERO, 0, 65536, ZERO, 4 * FAKE_PIECE);
    check_status(&bs, QBR_WANT_ZERO, 4 * FAKE_PIECE, 49152, DATA, 4 * FAKE_PIECE);
    check_status(&bs, QBR_WANT_ZERO, 5 * FAKE_PIECE + 512, 512, DATA, 3 * FAKE_PIECE - 512);
    /* The last hole reaches to the end of what was asked for. */
    check_status(&bs, QBR_WANT_ZERO, 8 * FAKE_PIECE, 8 * FAKE_PIECE, ZERO, 8 * FAKE_PIECE);
    gluster.close(&bs);
}

/* A status query whose answer is on its way while a read or a write of the last piece ends. */
static void check_status_beside(enum op op, int64_t offset, int64_t bytes, int kind, int64_t expected)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(FAKE_PIECE);
    int64_t pnum = -1, map = -1;
    BlockDriverState *file = NULL;
    unsigned asked;
    struct request *rq;

    fake_image(IMAGE, 65536);
    fake_image_fill(IMAGE, 4 * FAKE_PIECE, 4 * FAKE_PIECE);
    node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR);
    asked = fake_count(FAKE_LSEEK_ANSWER);
    fake_close_gate(FAKE_LSEEK_ANSWER);
    rq = request_start(loop_default(), (struct request){
                                           .op = OP_STATUS,
                                           .bs = &bs,
                                           .mode = QBR_WANT_ZERO,
                                           .offset = offset,
                                           .bytes = bytes,
                                           .pnum = &pnum,
                                           .map = &map,
                                           .file = &file,
                                       });
    fake_wait_for(FAKE_LSEEK_ANSWER, asked + 1);
    CHECK_INT((op == OP_READ ? do_read : do_write)(&bs, 15 * FAKE_PIECE, qiov), 0);
    fake_open_gate(FAKE_LSEEK_ANSWER);
    CHECK_INT(request_finish(rq), kind);
    CHECK_INT(pnum, expected);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(block_status_of_a_hole_ends_where_data_begins_whatever_ends_meanwhile)
{
    check_status_beside(OP_READ, 0, 65536, ZERO, 4 * FAKE_PIECE);
    check_status_beside(OP_WRITE, 0, 65536, ZERO, 4 * FAKE_PIECE);
}

TEST(block_status_of_data_is_no_hole_whatever_ends_meanwhile)
{
    check_status_beside(OP_READ, 4 * FAKE_PIECE, 32768, DATA, 4 * FAKE_PIECE);
    check_status_beside(OP_WRITE, 4 * FAKE_PIECE, 32768, DATA, 4 * FAKE_PIECE);
}

/* 64 KiB of hole, and a client that holds writes back. */
static void open_write_behind(BlockDriverState *bs)
{
    fake_write_behind(true);
    fake_image(IMAGE, 65536);
    node_open_ok(bs, IMAGE_URI, QBR_O_RDWR);
}

TEST(block_status_of_a_write_that_is_held_back_is_data)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(FAKE_PIECE);

    open_write_behind(&bs);
    check_status(&bs, QBR_WANT_ZERO, 0, 65536, ZERO, 65536);
    CHECK_INT(do_write(&bs, 4 * FAKE_PIECE, qiov), 0);
    CHECK_INT(do_write(&bs, 8 * FAKE_PIECE, qiov), 0);
    check_status(&bs, QBR_WANT_ZERO, 0, 65536, ZERO, 4 * FAKE_PIECE);
    check_status(&bs, QBR_WANT_ZERO, 4 * FAKE_PIECE, 12 * FAKE_PIECE, DATA, FAKE_PIECE);
    check_status(&bs, QBR_WANT_ZERO, 5 * FAKE_PIECE, 11 * FAKE_PIECE, ZERO, 3 * FAKE_PIECE);
    check_status(&bs, QBR_WANT_ZERO, 9 * FAKE_PIECE, 7 * FAKE_PIECE, ZERO, 7 * FAKE_PIECE);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(block_status_waits_for_held_back_writes_only_if_they_are_in_the_hole)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(FAKE_PIECE);

    fake_write_behind(true);
    open_with_hole_for(&bs, QBR_O_RDWR);
    CHECK_INT(do_write(&bs, 0, qiov), 0);
    CHECK_INT(do_write(&bs, 12 * FAKE_PIECE, qiov), 0);
    fake_fail(FAKE_FSTAT, ENOSPC);
    check_status(&bs, QBR_WANT_ZERO, FAKE_PIECE, FAKE_PIECE, ZERO, 3 * FAKE_PIECE);
    /* The client can't send the writes, so no hole around them is certain. */
    check_status(&bs, QBR_WANT_ZERO, 0, FAKE_PIECE, DATA, FAKE_PIECE);
    check_status(&bs, QBR_WANT_ZERO, 8 * FAKE_PIECE, 8 * FAKE_PIECE, DATA, 8 * FAKE_PIECE);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(block_status_of_a_write_that_is_held_back_for_another_node_is_data)
{
    BlockDriverState writer = { 0 }, reader = { 0 };
    QEMUIOVector *qiov = qiov_flat(FAKE_PIECE);

    open_write_behind(&writer);
    node_open_ok(&reader, IMAGE_URI, 0);
    CHECK_INT(do_write(&writer, 4 * FAKE_PIECE, qiov), 0);
    check_status(&reader, QBR_WANT_ZERO, 4 * FAKE_PIECE, FAKE_PIECE, DATA, FAKE_PIECE);
    gluster.close(&writer);
    gluster.close(&reader);
    qiov_free(qiov);
}

TEST(block_status_of_a_write_that_a_flush_has_overtaken_is_data)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(FAKE_PIECE);
    struct request *write, *flush;

    open_write_behind(&bs);
    fake_mode(FAKE_WHEN_RELEASED);
    write = request_start(loop_default(),
                          (struct request){ .op = OP_WRITE, .bs = &bs, .bytes = FAKE_PIECE, .qiov = qiov });
    fake_wait_for_held(1);
    flush = request_start(loop_default(), (struct request) { .op = OP_FLUSH, .bs = &bs });
    fake_wait_for_held(2);
    CHECK(fake_release(1));
    CHECK_INT(request_finish(flush), 0);
    CHECK(fake_release(0));
    CHECK_INT(request_finish(write), 0);
    check_status(&bs, QBR_WANT_ZERO, 0, 65536, DATA, FAKE_PIECE);
    fake_mode(FAKE_ON_THREAD);
    CHECK_INT(do_flush(&bs), 0);
    check_status(&bs, QBR_WANT_ZERO, 0, 65536, DATA, FAKE_PIECE);
    gluster.close(&bs);
    qiov_free(qiov);
}

#define MANY 20

static struct request *start_status(BlockDriverState *bs, int64_t *pnum)
{
    return request_start(loop_default(), (struct request) {
        .op = OP_STATUS, .bs = bs, .mode = QBR_WANT_ZERO, .bytes = 65536, .pnum = pnum });
}

/*
 * Asks for the status of all nodes of a volume that doesn't answer, and meanwhile for the length of another
 * node.
 */
static void check_length_beside_status(BlockDriverState *bs, unsigned nodes)
{
    BlockDriverState other = { 0 };
    struct request *requests[MANY];
    int64_t pnums[MANY];
    unsigned asked, i;

    node_open_ok(&other, IMAGE_URI, 0);
    asked = fake_count(FAKE_LSEEK);
    fake_close_gate(FAKE_LSEEK);
    for (i = 0; i < MANY; i++) {
        requests[i] = start_status(&bs[i % nodes], &pnums[i]);
        co_wait_parked(requests[i]->co, 1);
    }
    fake_wait_for(FAKE_LSEEK, asked + nodes);
    CHECK_INT(gluster.getlength(&other), 65536);
    CHECK_INT(fake_count(FAKE_LSEEK), asked + nodes);
    fake_open_gate(FAKE_LSEEK);
    for (i = 0; i < MANY; i++) {
        CHECK_INT(request_finish(requests[i]), ZERO);
        CHECK_INT(pnums[i], 4 * FAKE_PIECE);
    }
    gluster.close(&other);
}

TEST(many_questions_for_the_status_of_a_silent_node_take_one_thread)
{
    BlockDriverState bs = { 0 };

    open_with_hole(&bs);
    check_length_beside_status(&bs, 1);
    gluster.close(&bs);
}

TEST(questions_for_the_status_of_many_silent_nodes_keep_no_thread_from_others)
{
    BlockDriverState bs[MANY] = { 0 };
    unsigned i;

    for (i = 0; i < MANY; i++) {
        open_with_hole(&bs[i]);
    }
    check_length_beside_status(bs, MANY);
    for (i = 0; i < MANY; i++) {
        gluster.close(&bs[i]);
    }
}

/*
 * After a rebalance the client searches the old copy, which is empty, until another call has told it of the
 * move.
 */
TEST(block_status_of_a_file_that_has_moved_finds_its_data)
{
    BlockDriverState bs = { 0 };

    open_with_hole(&bs);
    fake_image_move(IMAGE, 1);
    check_status(&bs, QBR_WANT_ZERO, 0, 65536, ZERO, 4 * FAKE_PIECE);
    fake_image_move(IMAGE, 1);
    check_status(&bs, QBR_WANT_ZERO, 5 * FAKE_PIECE, 4096, DATA, 3 * FAKE_PIECE);
    gluster.close(&bs);
}

TEST(block_status_of_a_file_that_has_moved_unnoticed_is_data)
{
    BlockDriverState bs = { 0 };

    open_with_hole(&bs);
    fake_image_move(IMAGE, 2);
    check_status(&bs, QBR_WANT_ZERO, 0, 65536, DATA, 65536);
    check_status(&bs, QBR_WANT_ZERO, 0, 65536, ZERO, 4 * FAKE_PIECE);
    gluster.close(&bs);
}

TEST(block_status_of_a_file_that_has_moved_finds_its_data_though_a_read_is_told_meanwhile)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(FAKE_PIECE);
    struct request *rq;
    int64_t pnum = -1;
    unsigned asked;

    open_with_hole(&bs);
    fake_image_move(IMAGE, 1);
    asked = fake_count(FAKE_LSEEK_ANSWER);
    fake_close_gate(FAKE_LSEEK_ANSWER);
    rq = start_status(&bs, &pnum);
    fake_wait_for(FAKE_LSEEK_ANSWER, asked + 1);
    CHECK_INT(do_read(&bs, 0, qiov), 0);
    fake_open_gate(FAKE_LSEEK_ANSWER);
    CHECK_INT(request_finish(rq), ZERO);
    CHECK_INT(pnum, 4 * FAKE_PIECE);
    gluster.close(&bs);
    qiov_free(qiov);
}

/* Asks for the status of the last hole piece by piece; how many searches that takes. */
static unsigned searches_of_last_hole(BlockDriverState *bs)
{
    unsigned asked = fake_count(FAKE_LSEEK);
    int64_t piece;

    for (piece = 8; piece < 16; piece++) {
        check_status(bs, QBR_WANT_ZERO, piece * FAKE_PIECE, FAKE_PIECE, ZERO, FAKE_PIECE);
    }
    return fake_count(FAKE_LSEEK) - asked;
}

TEST(block_status_of_the_last_hole_piece_by_piece_takes_one_search_each)
{
    BlockDriverState bs = { 0 };

    open_with_hole(&bs);
    searches_of_last_hole(&bs);
    CHECK_INT(searches_of_last_hole(&bs), 8);
    gluster.close(&bs);
}

/* Writes to a piece of the last hole, flushes, and moves the file: the next search doesn't find the data. */
static void write_and_move(BlockDriverState *writer)
{
    QEMUIOVector *qiov = qiov_flat(FAKE_PIECE);

    CHECK_INT(do_write(writer, 12 * FAKE_PIECE, qiov), 0);
    CHECK_INT(do_flush(writer), 0);
    fake_image_move(IMAGE, 1);
    qiov_free(qiov);
}

TEST(block_status_of_a_write_to_the_last_hole_is_data_though_the_file_has_moved)
{
    BlockDriverState bs = { 0 };

    open_with_hole_for(&bs, QBR_O_RDWR);
    searches_of_last_hole(&bs);
    write_and_move(&bs);
    check_status(&bs, QBR_WANT_ZERO, 12 * FAKE_PIECE, FAKE_PIECE, DATA, FAKE_PIECE);
    gluster.close(&bs);
}

TEST(block_status_of_a_write_of_another_node_to_the_last_hole_is_data_though_the_file_has_moved)
{
    BlockDriverState writer = { 0 }, reader = { 0 };

    open_with_hole_for(&writer, QBR_O_RDWR);
    node_open_ok(&reader, IMAGE_URI, 0);
    searches_of_last_hole(&reader);
    write_and_move(&writer);
    gluster.close(&writer);
    check_status(&reader, QBR_WANT_ZERO, 12 * FAKE_PIECE, FAKE_PIECE, DATA, FAKE_PIECE);
    gluster.close(&reader);
}

TEST(block_status_of_a_write_that_was_held_back_is_data_though_the_file_has_moved)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(FAKE_PIECE);

    open_write_behind(&bs);
    CHECK_INT(do_write(&bs, 12 * FAKE_PIECE, qiov), 0);
    check_status(&bs, QBR_WANT_ZERO, 8 * FAKE_PIECE, FAKE_PIECE, ZERO, 4 * FAKE_PIECE);
    CHECK_INT(do_flush(&bs), 0);
    fake_image_move(IMAGE, 1);
    check_status(&bs, QBR_WANT_ZERO, 12 * FAKE_PIECE, FAKE_PIECE, DATA, FAKE_PIECE);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(block_status_without_want_zero_is_data_and_asks_nobody)
{
    BlockDriverState bs = { 0 };
    unsigned asked;

    open_with_hole(&bs);
    asked = fake_count(FAKE_LSEEK);
    check_status(&bs, 0, 0, 65536, DATA, 65536);
    CHECK_INT(fake_count(FAKE_LSEEK), asked);
    gluster.close(&bs);
}

static void check_data(enum fake_seek behaviour, int64_t expected)
{
    BlockDriverState bs = { 0 };

    fake_seek(behaviour);
    open_with_hole(&bs);
    check_status(&bs, QBR_WANT_ZERO, 4096, 8192, DATA, expected);
    gluster.close(&bs);
}

TEST(block_status_of_a_server_without_seek_data_is_data)
{
    check_data(FAKE_SEEK_UNKNOWN, 8192);
}

TEST(block_status_of_a_server_that_finds_data_at_the_end_is_data)
{
    /* To the end of the image. */
    check_data(FAKE_SEEK_ALL_DATA, 65536 - 4096);
}

TEST(block_status_of_an_old_server_that_answers_with_an_offset_before_the_start_is_data)
{
    check_data(FAKE_SEEK_BEFORE, 8192);
}

TEST(block_status_of_a_server_that_finds_data_and_hole_in_one_place_is_data)
{
    check_data(FAKE_SEEK_SAME, 8192);
}

/* The fake library takes a search that begins there for a violation. */
TEST(block_status_behind_the_end_is_zero_and_searches_nothing)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);

    fake_image(IMAGE, 1001);
    node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR);
    check_status(&bs, QBR_WANT_ZERO, 1001, 23, ZERO, 23);
    CHECK_INT(do_write(&bs, 1024, qiov), 0);
    CHECK_INT(do_flush(&bs), 0);
    check_status(&bs, QBR_WANT_ZERO, 1024, 512, DATA, 512);
    check_status(&bs, QBR_WANT_ZERO, 1536, 512, ZERO, 512);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(block_status_of_a_server_that_fails_is_data)
{
    BlockDriverState bs = { 0 };

    open_with_hole(&bs);
    fake_fail(FAKE_LSEEK, ENOTCONN);
    check_status(&bs, QBR_WANT_ZERO, 0, 8192, DATA, 8192);
    fake_fail(FAKE_LSEEK, 0);
    check_status(&bs, QBR_WANT_ZERO, 0, 8192, DATA, 8192);
    gluster.close(&bs);
}

TEST(block_status_without_a_descriptor_to_search_with_is_data)
{
    BlockDriverState bs = { 0 };

    open_with_hole(&bs);
    fake_fail_some(FAKE_DUP, 0, 1, ENOMEM);
    check_status(&bs, QBR_WANT_ZERO, 0, 8192, DATA, 8192);
    check_status(&bs, QBR_WANT_ZERO, 0, 65536, ZERO, 4 * FAKE_PIECE);
    gluster.close(&bs);
}

TEST(block_status_with_direct_access_is_in_whole_sectors)
{
    BlockDriverState bs = { 0 };

    fake_image(IMAGE, 10000);
    fake_image_fill(IMAGE, 8192, 1808);
    node_open_ok(&bs, IMAGE_URI, QBR_O_NOCACHE);
    check_status(&bs, QBR_WANT_ZERO, 0, 10240, ZERO, 8192);
    /* The data ends at 10000, in the middle of a sector. */
    check_status(&bs, QBR_WANT_ZERO, 8192, 2048, DATA, 2048);
    gluster.close(&bs);
}

/* --- Walks ---------------------------------------------------------------------------------------------- */

/* Each extent of this image is a hole, and one piece of data. */
#define EXTENTS 200
#define HOLE (7 * FAKE_PIECE)
#define EXTENT (HOLE + FAKE_PIECE)

static void open_aged(BlockDriverState *bs)
{
    fake_image(IMAGE, EXTENTS * EXTENT);
    for (int64_t at = 0; at < EXTENTS * EXTENT; at += EXTENT) {
        fake_image_fill(IMAGE, at + HOLE, FAKE_PIECE);
    }
    node_open_ok(bs, IMAGE_URI, QBR_O_RDWR);
}

/* Asks for the status of these extents. After each the searches ahead end. */
static void walk(BlockDriverState *bs, int64_t first, int64_t end)
{
    for (int64_t at = first * EXTENT; at < end * EXTENT; at += EXTENT) {
        check_status(bs, QBR_WANT_ZERO, at, EXTENT, ZERO, HOLE);
        check_status(bs, QBR_WANT_ZERO, at + HOLE, FAKE_PIECE, DATA, FAKE_PIECE);
        clock_pass(0);
    }
}

TEST(block_status_of_a_walk_finds_the_data_ahead)
{
    BlockDriverState bs = { 0 };

    open_aged(&bs);
    walk(&bs, 0, 2);
    for (int64_t at = 2 * EXTENT; at < EXTENTS * EXTENT; at += EXTENT) {
        check_status(&bs, QBR_WANT_ZERO, at, EXTENT, ZERO, HOLE);
        clock_pass(0);
        fake_close_gate(FAKE_LSEEK);
        check_status(&bs, QBR_WANT_ZERO, at + HOLE, FAKE_PIECE, DATA, FAKE_PIECE);
        fake_open_gate(FAKE_LSEEK);
    }
    CHECK(fake_count(FAKE_LSEEK) < 3.3 * EXTENTS);
    gluster.close(&bs);
    CHECK_INT(fake_open_files(), 0);
}

TEST(block_status_of_a_walk_sees_what_another_client_writes_ahead_of_it)
{
    BlockDriverState bs = { .in_backup = true };

    open_aged(&bs);
    walk(&bs, 0, 4);
    fake_image_fill(IMAGE, 4 * EXTENT + FAKE_PIECE, FAKE_PIECE);
    check_status(&bs, QBR_WANT_ZERO, 4 * EXTENT, EXTENT, ZERO, FAKE_PIECE);
    check_status(&bs, QBR_WANT_ZERO, 4 * EXTENT + FAKE_PIECE, EXTENT, DATA, FAKE_PIECE);
    gluster.close(&bs);
}

TEST(block_status_of_a_walk_sees_a_discard_ahead_of_it)
{
    BlockDriverState bs = { 0 };
    struct request discard = { .op = OP_DISCARD, .bs = &bs, .offset = 4 * EXTENT, .bytes = EXTENT };

    open_aged(&bs);
    walk(&bs, 0, 4);
    CHECK_INT(request_run(discard), 0);
    check_status(&bs, QBR_WANT_ZERO, 4 * EXTENT + HOLE, EXTENT, ZERO, EXTENT);
    gluster.close(&bs);
}

/* Leaves a walk whose searches ahead wait for the server. */
static void walk_until_silence(BlockDriverState *bs)
{
    open_aged(bs);
    walk(bs, 0, 2);
    check_status(bs, QBR_WANT_ZERO, 2 * EXTENT, EXTENT, ZERO, HOLE);
    clock_pass(0);
    fake_close_gate(FAKE_LSEEK);
    for (unsigned asked = fake_count(FAKE_LSEEK), next = 2; fake_count(FAKE_LSEEK) == asked; next++) {
        check_status(bs, QBR_WANT_ZERO, next * EXTENT + HOLE, FAKE_PIECE, DATA, FAKE_PIECE);
        clock_pass(0);
    }
}

/* A search in the last hole takes a round trip for each replica, and a close waits for it. */
TEST(searches_ahead_do_not_confirm_the_last_hole)
{
    BlockDriverState bs = { 0 };
    /* Two for each extent of the walk, and one round ahead. */
    const unsigned searches = 2 * 2 + 4;

    fake_image(IMAGE, EXTENTS * EXTENT);
    fake_image_fill(IMAGE, HOLE, FAKE_PIECE);
    fake_image_fill(IMAGE, EXTENT + HOLE, FAKE_PIECE);
    node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR);
    walk(&bs, 0, 2);
    CHECK_INT(fake_count(FAKE_LSEEK), searches);
    gluster.close(&bs);
}

/* Opens the gate once two closes wait at it. */
static void *answer_two_closes(void *unused)
{
    fake_wait_for(FAKE_CLOSE, 2);
    fake_open_gate(FAKE_CLOSE);
    return unused;
}

/* Each close takes a round trip. */
TEST(close_after_a_search_closes_its_descriptors_together)
{
    BlockDriverState bs = { 0 };
    pthread_t thread;

    open_aged(&bs);
    walk(&bs, 0, 1);
    fake_close_gate(FAKE_CLOSE);
    CHECK_INT(pthread_create(&thread, NULL, answer_two_closes, NULL), 0);
    gluster.close(&bs);
    CHECK_INT(fake_open_files(), 0);
    pthread_join(thread, NULL);
}

TEST(close_without_a_thread_to_spare_closes_all_descriptors)
{
    BlockDriverState bs = { 0 };

    open_aged(&bs);
    walk(&bs, 0, 1);
    threads_run_out(true);
    gluster.close(&bs);
    CHECK(threads_refused() > 0);
    CHECK_INT(fake_open_files(), 0);
    threads_run_out(false);
}

/* The fake library takes a search behind the end for a violation. */
TEST(shrink_waits_for_the_searches_ahead)
{
    BlockDriverState bs = { 0 };
    struct request *shrink;

    walk_until_silence(&bs);
    shrink =
        request_start(loop_default(), (struct request) { .op = OP_TRUNCATE, .bs = &bs, .offset = EXTENT });
    clock_pass(0);
    fake_open_gate(FAKE_LSEEK);
    CHECK_INT(request_finish(shrink), 0);
    clock_pass(0);
    gluster.close(&bs);
}

TEST(close_does_not_wait_for_searches_ahead_that_get_no_answer)
{
    BlockDriverState bs = { 0 };
    unsigned asked;

    walk_until_silence(&bs);
    asked = fake_count(FAKE_LSEEK);
    gluster.close(&bs);
    fake_open_gate(FAKE_LSEEK);
    fake_wait_for_no_file();
    CHECK_INT(fake_count(FAKE_LSEEK), asked);
}

TEST(block_status_of_a_walk_is_right_without_searches_ahead)
{
    BlockDriverState bs = { 0 };

    open_aged(&bs);
    walk(&bs, 0, 1);
    threads_run_out(true);
    walk(&bs, 1, 10);
    threads_run_out(false);
    gluster.close(&bs);
}

/* Another client writes to the second piece of a hole after a query for the first. */
static void write_behind_a_query(BlockDriverState *bs)
{
    open_aged(bs);
    check_status(bs, QBR_WANT_ZERO, 0, FAKE_PIECE, ZERO, HOLE);
    fake_image_fill(IMAGE, FAKE_PIECE, FAKE_PIECE);
}

static void check_second_piece_is_data(BlockDriverState *bs)
{
    check_status(bs, QBR_WANT_ZERO, FAKE_PIECE, FAKE_PIECE, DATA, FAKE_PIECE);
    gluster.close(bs);
}

TEST(block_status_of_the_rest_of_a_hole_sees_another_clients_write)
{
    BlockDriverState bs = { 0 };

    write_behind_a_query(&bs);
    check_second_piece_is_data(&bs);
}

TEST(block_status_in_a_backup_searches_a_hole_once)
{
    BlockDriverState bs = { .in_backup = true };

    open_aged(&bs);
    for (int64_t at = 0; at < HOLE; at += FAKE_PIECE) {
        check_status(&bs, QBR_WANT_ZERO, at, FAKE_PIECE, ZERO, HOLE - at);
    }
    CHECK_INT(fake_count(FAKE_LSEEK), 1);
    gluster.close(&bs);
}

TEST(block_status_in_a_second_backup_sees_a_write_from_before_its_start)
{
    BlockDriverState bs = { .in_backup = true };

    write_behind_a_query(&bs);
    qbr_gluster_set_perm(&bs, 0, 0);
    check_second_piece_is_data(&bs);
}

TEST(block_status_in_a_backup_sees_a_write_from_before_an_activation)
{
    BlockDriverState bs = { .in_backup = true };

    write_behind_a_query(&bs);
    request_run((struct request) { .op = OP_INVALIDATE, .bs = &bs });
    check_second_piece_is_data(&bs);
}

TEST(block_status_in_a_backup_sees_a_write_that_was_in_flight_during_the_search)
{
    BlockDriverState bs = { .in_backup = true };
    QEMUIOVector *qiov = qiov_flat(FAKE_PIECE);
    struct request *write;

    open_aged(&bs);
    fake_mode(FAKE_WHEN_RELEASED);
    write = request_start(loop_default(), (struct request) {
        .op = OP_WRITE, .bs = &bs, .offset = FAKE_PIECE, .bytes = FAKE_PIECE, .qiov = qiov });
    fake_wait_for_held(1);
    check_status(&bs, QBR_WANT_ZERO, 0, FAKE_PIECE, ZERO, HOLE);
    fake_mode(FAKE_ON_THREAD);
    CHECK(fake_release(0));
    CHECK_INT(request_finish(write), 0);
    check_second_piece_is_data(&bs);
    qiov_free(qiov);
}

/* --- Length and size on disk ---------------------------------------------------------------------------- */

TEST(getlength_works_in_a_coroutine_and_in_the_main_loop)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 1001);
    CHECK_INT(request_run((struct request) { .op = OP_LENGTH, .bs = &bs }), 1001);
    CHECK_INT(gluster.getlength(&bs), 1001);
    fake_fail(FAKE_FSTAT, ESTALE);
    CHECK_INT(gluster.getlength(&bs), -ESTALE);
    gluster.close(&bs);
}

TEST(only_the_first_length_is_that_of_the_open)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK_INT(gluster.getlength(&bs), 4096);
    CHECK_INT(fake_count(FAKE_FSTAT), 1);
    CHECK_INT(gluster.getlength(&bs), 4096);
    CHECK_INT(fake_count(FAKE_FSTAT), 2);
    gluster.close(&bs);
}

/* QEMU 7.2 doesn't ask for the length after a reopen. */
TEST(length_of_the_open_ends_with_an_activation_or_a_resize)
{
    static const enum op ops[] = { OP_INVALIDATE, OP_TRUNCATE };

    fake_image(IMAGE, 4096);
    for (unsigned i = 0; i < 2; i++) {
        BlockDriverState bs = { 0 };
        unsigned asked;

        node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR);
        request_run((struct request) { .op = ops[i], .bs = &bs, .offset = 8192 });
        asked = fake_count(FAKE_FSTAT);
        CHECK_INT(gluster.getlength(&bs), ops[i] == OP_TRUNCATE ? 8192 : 4096);
        CHECK(fake_count(FAKE_FSTAT) > asked);
        gluster.close(&bs);
    }
}

TEST(length_status_and_resize_need_no_new_thread)
{
    BlockDriverState bs = { 0 };
    int64_t pnum;

    open_with_hole_for(&bs, QBR_O_RDWR);
    loop_default();
    fake_mode(FAKE_IN_SUBMIT);
    threads_run_out(true);
    CHECK_INT(gluster.getlength(&bs), 65536);
    CHECK_INT(request_finish(start_status(&bs, &pnum)), ZERO);
    CHECK_INT(request_run((struct request) { .op = OP_TRUNCATE, .bs = &bs, .offset = 131072 }), 0);
    CHECK_INT(request_run((struct request) { .op = OP_LENGTH, .bs = &bs }), 131072);
    threads_run_out(false);
    gluster.close(&bs);
}

TEST(allocated_size_counts_data)
{
    BlockDriverState bs = { 0 };

    open_with_hole(&bs);
    CHECK_INT(gluster.get_allocated_file_size(&bs), 4 * FAKE_PIECE);
    CHECK_INT(request_run((struct request) { .op = OP_ALLOCATED, .bs = &bs }), 4 * FAKE_PIECE);
    fake_image_fill(IMAGE, 0, FAKE_PIECE);
    wait_allocated(&bs, 5 * FAKE_PIECE);
    gluster.close(&bs);
    fake_wait_for_no_file();
}

/* Writes to a piece that is data already. */
static void write_a_piece(BlockDriverState *bs)
{
    QEMUIOVector *qiov = qiov_flat(FAKE_PIECE);

    CHECK_INT(do_write(bs, 4 * FAKE_PIECE, qiov), 0);
    qiov_free(qiov);
}

TEST(allocated_size_after_a_write_is_current)
{
    BlockDriverState bs = { 0 };

    open_with_hole_for(&bs, QBR_O_RDWR);
    fake_image_fill(IMAGE, 0, FAKE_PIECE);
    write_a_piece(&bs);
    CHECK_INT(gluster.get_allocated_file_size(&bs), 5 * FAKE_PIECE);
    gluster.close(&bs);
    fake_wait_for_no_file();
}

TEST(close_of_a_flushed_file_does_not_wait_for_a_silent_server)
{
    BlockDriverState bs = { 0 };

    open_with_hole_for(&bs, QBR_O_RDWR);
    write_a_piece(&bs);
    CHECK_INT(do_flush(&bs), 0);
    fake_close_gate(FAKE_FSTAT);
    gluster.close(&bs);
    fake_open_gate(FAKE_FSTAT);
    fake_wait_for_no_file();
}

TEST(allocated_size_is_the_last_known_one_while_refreshes_fail)
{
    BlockDriverState bs = { 0 };

    open_with_hole_for(&bs, QBR_O_RDWR);
    fake_image_fill(IMAGE, 0, FAKE_PIECE);
    write_a_piece(&bs);
    fake_fail(FAKE_FSTAT, EIO);
    while (fake_count(FAKE_FSTAT) < 3) {
        CHECK_INT(gluster.get_allocated_file_size(&bs), 4 * FAKE_PIECE);
    }
    fake_pass(FAKE_FSTAT);
    wait_allocated(&bs, 5 * FAKE_PIECE);
    gluster.close(&bs);
    fake_wait_for_no_file();
}

TEST(allocated_size_of_a_silent_server_is_the_last_known_one_and_soon)
{
    BlockDriverState bs = { 0 };
    double start;
    unsigned i;

    open_with_hole_for(&bs, QBR_O_RDWR);
    write_a_piece(&bs);
    /* The node also asks the bricks as long as a change is unflushed. */
    CHECK_INT(do_flush(&bs), 0);
    fake_close_gate(FAKE_FSTAT);
    start = test_now();
    for (i = 0; i < 100; i++) {
        CHECK_INT(gluster.get_allocated_file_size(&bs), 4 * FAKE_PIECE);
    }
    /* Only the first call waits. */
    CHECK(test_now() - start < 0.6);
    fake_wait_for(FAKE_FSTAT, 2);
    CHECK_INT(fake_count(FAKE_FSTAT), 2);
    fake_open_gate(FAKE_FSTAT);
    gluster.close(&bs);
    fake_wait_for_no_file();
}

/* Lets the server answer, after a while. */
static void *answer_late(void *opaque)
{
    (void)opaque;
    clock_pass(0.1);
    fake_open_gate(FAKE_FSTAT);
    return NULL;
}

/* Asks a server that is silent. The node has written since it last asked. */
static void ask_silent_server(BlockDriverState *bs)
{
    unsigned asked = fake_count(FAKE_FSTAT);

    fake_close_gate(FAKE_FSTAT);
    CHECK_INT(gluster.get_allocated_file_size(bs), 4 * FAKE_PIECE);
    fake_wait_for(FAKE_FSTAT, asked + 1);
}

/* Asks a server that is silent for a while. */
static pthread_t ask_for_late_answer(BlockDriverState *bs)
{
    pthread_t thread;

    ask_silent_server(bs);
    CHECK_INT(pthread_create(&thread, NULL, answer_late, NULL), 0);
    return thread;
}

TEST(close_after_a_write_waits_for_the_size_on_disk_so_that_the_file_is_closed)
{
    BlockDriverState bs = { 0 };
    pthread_t thread;

    open_with_hole_for(&bs, QBR_O_RDWR);
    write_a_piece(&bs);
    thread = ask_for_late_answer(&bs);
    gluster.close(&bs);
    CHECK_INT(fake_open_files(), 0);
    pthread_join(thread, NULL);
}

TEST(reopen_after_a_write_waits_for_the_size_on_disk_so_that_the_old_file_is_closed)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR };
    pthread_t thread;

    open_with_hole_for(&bs, QBR_O_RDWR);
    write_a_piece(&bs);
    CHECK_INT(gluster.reopen_prepare(&state, NULL, NULL), 0);
    thread = ask_for_late_answer(&bs);
    gluster.reopen_commit(&state);
    CHECK_INT(fake_open_files(), 1);
    pthread_join(thread, NULL);
    CHECK_INT(gluster.get_allocated_file_size(&bs), 4 * FAKE_PIECE);
    gluster.close(&bs);
    fake_wait_for_no_file();
}

TEST(close_of_a_flushed_file_does_not_wait_for_the_size_on_disk)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR };

    open_with_hole_for(&bs, QBR_O_RDWR);
    write_a_piece(&bs);
    CHECK_INT(do_flush(&bs), 0);
    CHECK_INT(gluster.reopen_prepare(&state, NULL, NULL), 0);
    ask_silent_server(&bs);
    gluster.reopen_commit(&state);
    CHECK_INT(fake_open_files(), 2);
    write_a_piece(&bs);
    CHECK_INT(do_flush(&bs), 0);
    ask_silent_server(&bs);
    gluster.close(&bs);
    CHECK_INT(fake_open_files(), 2);
    fake_open_gate(FAKE_FSTAT);
    fake_wait_for_no_file();
}

TEST(allocated_size_is_asked_anew_after_a_time_without_threads)
{
    BlockDriverState bs = { 0 };

    open_with_hole_for(&bs, QBR_O_RDWR);
    write_a_piece(&bs);
    threads_run_out(true);
    CHECK_INT(gluster.get_allocated_file_size(&bs), 4 * FAKE_PIECE);
    threads_run_out(false);
    fake_image_fill(IMAGE, 0, FAKE_PIECE);
    wait_allocated(&bs, 5 * FAKE_PIECE);
    gluster.close(&bs);
    fake_wait_for_no_file();
}

/* --- Activation ----------------------------------------------------------------------------------------- */

TEST(activation_fails_if_the_bricks_cannot_be_asked_but_not_for_a_renamed_image)
{
    BlockDriverState bs = { 0 };
    Error *error = NULL;
    struct request activation = { .op = OP_INVALIDATE, .bs = &bs, .errp = &error };

    node_with_image(&bs, 4096);
    fake_fail(FAKE_STAT, ENOENT);
    request_run(activation);
    CHECK(!error);
    fake_fail(FAKE_STAT, EACCES);
    request_run(activation);
    CHECK(!error);
    fake_fail(FAKE_STAT, ENOTCONN);
    request_run(activation);
    CHECK(error);
    CHECK_CONTAINS(error->message, "not connected");
    error_free(error);
    gluster.close(&bs);
}
