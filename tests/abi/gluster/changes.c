/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* A change of the volume. The fake library takes a switch beside an asynchronous call for a violation. */

#include "../request.h"

TEST(calls_after_a_change_of_the_volume_wait_for_the_calls_in_flight)
{
    static const enum op ops[] = { OP_READ, OP_WRITE, OP_ZERO, OP_DISCARD, OP_FLUSH, OP_LENGTH };
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct request rq = { .bs = &bs, .bytes = 512, .qiov = qiov }, *slow, *next;

    node_with_image(&bs, 4096);
    for (unsigned i = 0; i < sizeof(ops) / sizeof(ops[0]); i++) {
        fake_mode(FAKE_WHEN_RELEASED);
        rq.op = OP_READ;
        rq.bytes = 512;
        slow = request_start(loop_default(), rq);
        fake_wait_for_held(1);
        fake_change_volume(true);
        fake_connect_graph();
        rq.op = ops[i];
        rq.bytes = rq.op == OP_ZERO ? MANY_ZEROES : 512;
        next = request_start(loop_default(), rq);
        co_wait_parked(next->co, 1);
        CHECK_INT(fake_wait_for_held(1), 1);
        fake_mode(FAKE_ON_THREAD);
        fake_release_all();
        CHECK_INT(request_finish(slow), 0);
        CHECK(request_finish(next) >= 0);
        /* Without the hooks, a call of the keeper could meet the next change unwarned. */
        clock_pass(0);
    }
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(calls_are_synchronous_until_the_client_uses_the_newest_graph)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);

    node_with_image(&bs, 4096);
    fake_change_volume(true);
    CHECK_INT(do_read(&bs, 0, qiov), 0);
    fake_connect_graph();
    fake_change_volume(true);
    CHECK_INT(do_read(&bs, 0, qiov), 0);
    fake_connect_graph();
    CHECK_INT(do_read(&bs, 0, qiov), 0);
    CHECK_INT(fake_count(FAKE_PREADV), 0);
    CHECK_INT(do_read(&bs, 0, qiov), 0);
    CHECK_INT(fake_count(FAKE_PREADV), 1);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(change_of_an_option_makes_only_one_call_synchronous)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);

    node_with_image(&bs, 4096);
    fake_change_volume(false);
    CHECK_INT(do_read(&bs, 0, qiov), 0);
    CHECK_INT(do_read(&bs, 0, qiov), 0);
    CHECK_INT(fake_count(FAKE_IN_TURN), 1);
    gluster.close(&bs);
    qiov_free(qiov);
}
