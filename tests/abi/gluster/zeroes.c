/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Concurrent writes of zeroes. The fake library takes two zerofills on one descriptor for a violation. */

#include "../request.h"

enum { PIECES = 4 };

static struct request zeroes(BlockDriverState *bs, unsigned piece)
{
    return (struct request){ .op = OP_ZERO, .bs = bs, .offset = piece * MANY_ZEROES, .bytes = MANY_ZEROES };
}

/* Asks for zeroes in all pieces at once. */
static void zero_concurrently(BlockDriverState *bs)
{
    struct request *requests[PIECES];

    fake_mode(FAKE_WHEN_RELEASED);
    for (unsigned i = 0; i < PIECES; i++) {
        requests[i] = request_start(loop_default(), zeroes(bs, i));
    }
    clock_pass(0);
    fake_mode(FAKE_ON_THREAD);
    fake_release_all();
    for (unsigned i = 0; i < PIECES; i++) {
        CHECK_INT(request_finish(requests[i]), 0);
    }
    CHECK_INT(do_flush(bs), 0);
}

TEST(zerofills_take_turns_without_the_hooks)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, PIECES * MANY_ZEROES);
    zero_concurrently(&bs);
    CHECK_INT(fake_count(FAKE_OPEN), 1);
    for (int at = 0; at < PIECES * MANY_ZEROES; at++) {
        CHECK_INT(fake_image_bytes(IMAGE, NULL)[at], 0);
    }
    gluster.close(&bs);
}

/* The bricks' changelog records a write, and no zerofill. */
TEST(last_concurrent_zerofill_of_each_shard_is_followed_by_a_write)
{
    BlockDriverState bs = { 0 };

    fake_shards();
    node_with_image(&bs, 12 << 20);
    zero_concurrently(&bs);
    CHECK_INT(fake_count(FAKE_PWRITEV), 1);
    fake_image_fill(IMAGE, 0, 12 << 20);
    CHECK_INT(request_run((struct request){
                  .op = OP_ZERO, .bs = &bs, .offset = (4 << 20) - 512, .bytes = (4 << 20) + 1024 }),
              0);
    CHECK_INT(fake_count(FAKE_PWRITEV), 4);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[(8 << 20) + 513], fake_byte((8 << 20) + 513));
    gluster.close(&bs);
}

TEST(few_zeroes_are_written_as_data)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 1 << 20);
    CHECK_INT(request_run((struct request){ .op = OP_ZERO, .bs = &bs, .bytes = 65536 }), -ENOTSUP);
    CHECK_INT(request_run((struct request){ .op = OP_ZERO, .bs = &bs, .bytes = 66048 }), 0);
    CHECK_INT(fake_count(FAKE_ZEROFILL_ASYNC), 1);
    gluster.close(&bs);
}
