/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Adjacent writes of zeroes that wait share one zerofill. */

#include "../request.h"

enum { PIECES = 16, MERGED = 3 };

/* Starts a write of zeroes to one piece, and returns when the request waits. */
static struct request *start(struct loop *loop, BlockDriverState *bs, unsigned piece, unsigned flags)
{
    struct request *rq = request_start(loop, (struct request) {
        .op = OP_ZERO, .bs = bs, .offset = piece * FAKE_PIECE, .bytes = FAKE_PIECE, .flags = flags });

    co_wait_parked(rq->co, 1);
    return rq;
}

/* Opens a node, and starts a zerofill of its last piece. Each call of the library waits for its release. */
static struct request *open_busy(BlockDriverState *bs, unsigned flags)
{
    struct request *rq;

    node_with_image(bs, PIECES * FAKE_PIECE);
    fake_mode(FAKE_WHEN_RELEASED);
    rq = start(loop_default(), bs, PIECES - 1, flags);
    fake_wait_for_held(1);
    return rq;
}

/*
 * Opens a node whose only call in flight is the merged zerofill of its first pieces. The request @fua, if
 * there is one, has FUA. No change is at risk.
 */
static void open_merging(BlockDriverState *bs, struct request *merged[MERGED], unsigned fua)
{
    struct request *first = open_busy(bs, 0);

    for (unsigned i = 0; i < MERGED; i++) {
        merged[i] = start(loop_default(), bs, i, i == fua ? QBR_REQ_FUA : 0);
    }
    CHECK(fake_release(0));
    CHECK_INT(request_finish(first), 0);
    fake_wait_for_held(1);
    fake_mode(FAKE_ON_THREAD);
    CHECK_INT(do_flush(bs), 0);
}

/* Bit N of @pieces says that piece N is zeroed. The other pieces have their old data. */
static void check_zeroed(unsigned pieces)
{
    const unsigned char *image = fake_image_bytes(IMAGE, NULL);

    for (int at = 0; at < PIECES * FAKE_PIECE; at++) {
        CHECK_INT(image[at], (pieces >> (at / FAKE_PIECE)) & 1 ? 0 : fake_byte(at));
    }
}

TEST(adjacent_zeroes_of_several_threads_share_a_zerofill)
{
    static const unsigned pieces[] = { 2, 6, 4, 1, 7, 3 };
    enum { COUNT = sizeof(pieces) / sizeof(pieces[0]) };
    BlockDriverState bs = { 0 };
    struct request *first = open_busy(&bs, 0), *waiting[COUNT];
    struct loop *loops[COUNT];

    fake_mode(FAKE_ON_THREAD);
    for (unsigned i = 0; i < COUNT; i++) {
        loops[i] = loop_start();
        waiting[i] = start(loops[i], &bs, pieces[i], 0);
    }
    CHECK(fake_release(0));
    CHECK_INT(request_finish(first), 0);
    for (unsigned i = 0; i < COUNT; i++) {
        CHECK_INT(request_finish(waiting[i]), 0);
        loop_stop(loops[i]);
    }
    CHECK_INT(fake_count(FAKE_ZEROFILL_ASYNC), 3);
    check_zeroed(0x80de);
    gluster.close(&bs);
}

/* The bricks may have zeroed the range already, and a write may have followed. */
TEST(zeroes_within_a_zerofill_that_has_begun_get_their_own)
{
    BlockDriverState bs = { 0 };
    struct request *merged[MERGED], *late;

    open_merging(&bs, merged, MERGED);
    late = start(loop_default(), &bs, 1, 0);
    CHECK(fake_release(0));
    for (unsigned i = 0; i < MERGED; i++) {
        CHECK_INT(request_finish(merged[i]), 0);
    }
    CHECK_INT(request_finish(late), 0);
    CHECK_INT(fake_count(FAKE_ZEROFILL_ASYNC), 3);
    gluster.close(&bs);
}

TEST(error_of_a_merged_zerofill_fails_its_requests_and_no_other)
{
    static const int errors[] = { ENOSPC, ENOTSUP, ENOTCONN };

    for (unsigned e = 0; e < sizeof(errors) / sizeof(errors[0]); e++) {
        BlockDriverState bs = { 0 };
        struct request *merged[MERGED], *next;

        open_merging(&bs, merged, MERGED);
        next = start(loop_default(), &bs, MERGED, 0);
        fake_next_error(FAKE_ZEROFILL_ASYNC, errors[e]);
        CHECK(fake_release(0));
        for (unsigned i = 0; i < MERGED; i++) {
            CHECK_INT(request_finish(merged[i]), -errors[e]);
        }
        CHECK_INT(request_finish(next), 0);
        check_zeroed(0x8008);
        CHECK_INT(do_flush(&bs), 0);
        gluster.close(&bs);
    }
    CHECK_INT(errors_reported(), 0);
}

TEST(failed_fsync_during_a_merged_zerofill_fails_its_requests)
{
    BlockDriverState bs = { 0 };
    struct request *merged[MERGED];

    open_merging(&bs, merged, MERGED);
    fake_next_error(FAKE_FSYNC, ENOTCONN);
    CHECK_INT(do_flush(&bs), -ENOTCONN);
    CHECK(fake_release(0));
    for (unsigned i = 0; i < MERGED; i++) {
        CHECK_INT(request_finish(merged[i]), -ENOTCONN);
    }
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
}

TEST(only_the_merged_request_with_fua_waits_for_an_fsync)
{
    for (unsigned fua = 0; fua < MERGED; fua++) {
        BlockDriverState bs = { 0 };
        struct request *merged[MERGED];

        open_merging(&bs, merged, fua);
        fake_mode(FAKE_WHEN_RELEASED);
        CHECK(fake_release(0));
        for (unsigned i = 0; i < MERGED; i++) {
            if (i != fua) {
                CHECK_INT(request_finish(merged[i]), 0);
            }
        }
        fake_wait_for_held(1);
        fake_next_error(FAKE_FSYNC, ENOTCONN);
        CHECK(fake_release(0));
        CHECK_INT(request_finish(merged[fua]), -ENOTCONN);
        /* The other requests were acknowledged, and may be lost. */
        CHECK_INT(do_flush(&bs), -ENOTCONN);
        fake_mode(FAKE_ON_THREAD);
        gluster.close(&bs);
    }
}
