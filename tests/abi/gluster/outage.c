/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Which changes a failed flush puts in doubt, in a node that shares its image and so sends none again. */

#include "../request.h"

/*
 * A request at the start of the image; a resize makes the image longer. The memory of a write lives as long
 * as the test.
 */
static struct request change(BlockDriverState *bs, enum op op)
{
    static QEMUIOVector *qiov;

    qiov = qiov ? qiov : qiov_flat(512);
    return (struct request){
        .op = op, .bs = bs, .offset = op == OP_TRUNCATE ? 2 * MANY_ZEROES : 0,
        .bytes = op == OP_ZERO ? MANY_ZEROES : 512, .qiov = qiov
    };
}

static struct request with_fua(BlockDriverState *bs, enum op op)
{
    struct request rq = change(bs, op);

    rq.flags = QBR_REQ_FUA;
    return rq;
}

static void fail_flush(BlockDriverState *bs)
{
    fake_fail(FAKE_FSYNC, ENOTCONN);
    CHECK_INT(do_flush(bs), -ENOTCONN);
    fake_pass(FAKE_FSYNC);
}

/* The bricks lose the first sector, after its change has left the client. */
static void lose_the_sector(void)
{
    clock_pass(1);
    fake_image_overwrite(IMAGE, 0, 512, 'x');
}

/* Checks that the node takes requests and has reported no loss, and closes it. */
static void check_goes_on(BlockDriverState *bs)
{
    fake_mode(FAKE_ON_THREAD);
    CHECK_INT(request_run(change(bs, OP_FLUSH_TO_OS)), 0);
    CHECK_INT(request_run(change(bs, OP_READ)), 0);
    CHECK_INT(request_run(change(bs, OP_WRITE)), 0);
    CHECK_INT(do_flush(bs), 0);
    gluster.close(bs);
    CHECK_INT(errors_reported(), 0);
}

/* Checks that the node takes no requests, and closes it. */
static void check_has_ended(BlockDriverState *bs)
{
    fake_mode(FAKE_ON_THREAD);
    CHECK_INT(do_flush(bs), -ENOTCONN);
    CHECK_INT(request_run(change(bs, OP_READ)), -ENOMEDIUM);
    gluster.close(bs);
}

static void reopen(BlockDriverState *bs, int flags)
{
    BDRVReopenState state = { .bs = bs, .flags = flags };

    CHECK_INT(gluster.reopen_prepare(&state, NULL, NULL), 0);
    gluster.reopen_commit(&state);
}

TEST(a_node_without_unflushed_changes_survives_a_failed_flush)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    fail_flush(&bs);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), 0);
    CHECK_INT(do_flush(&bs), 0);
    fail_flush(&bs);
    fake_fail_some(FAKE_FSYNC, 0, 1, ENOMEM);
    CHECK_INT(do_flush(&bs), -ENOMEM);
    check_goes_on(&bs);
}

/* As with werror=stop: a request fails, and the pause flushes. */
TEST(a_node_whose_changes_have_all_failed_survives_a_failed_flush)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    fake_next_error(FAKE_PWRITEV, ENOTCONN);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), -ENOTCONN);
    fake_next_error(FAKE_ZEROFILL_ASYNC, ENOTCONN);
    CHECK_INT(request_run(change(&bs, OP_ZERO)), -ENOTCONN);
    fake_next_error(FAKE_DISCARD, ENOTCONN);
    CHECK_INT(request_run(change(&bs, OP_DISCARD)), -ENOTCONN);
    fail_flush(&bs);
    check_goes_on(&bs);
}

/* Also past the page caches: a brick that loses power forgets the blocks that it has just allocated. */
TEST(a_failed_flush_ends_a_node_whose_data_or_zeroes_are_gone)
{
    static const enum op ops[] = { OP_WRITE, OP_ZERO };
    unsigned i;

    fake_image(IMAGE, 4096);
    for (i = 0; i < sizeof(ops) / sizeof(ops[0]); i++) {
        BlockDriverState bs = { 0 };

        node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR | QBR_O_NOCACHE);
        CHECK_INT(request_run(change(&bs, ops[i])), 0);
        lose_the_sector();
        fail_flush(&bs);
        check_has_ended(&bs);
    }
}

TEST(a_discard_that_is_gone_ends_no_node)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK_INT(request_run(change(&bs, OP_DISCARD)), 0);
    lose_the_sector();
    fail_flush(&bs);
    check_goes_on(&bs);
}

/* The bricks may have lost power, and a node with cache.no-flush keeps no copies. */
TEST(outage_warns_of_the_writes_of_a_node_that_never_flushes)
{
    BlockDriverState bs = { 0 };

    fake_image(IMAGE, 4096);
    node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR | QBR_O_NO_FLUSH);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), 0);
    fake_outage(false, true);
    clock_pass(3);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), -ENOTCONN);
    fake_reconnect();
    CHECK_INT(request_run(change(&bs, OP_WRITE)), 0);
    CHECK_CONTAINS(warning_take(), "may be lost");
    CHECK_INT(fake_count(FAKE_FSYNC), 0);
    check_goes_on(&bs);
    CHECK(!exit_status_is_failed);
}

TEST(a_query_that_finds_the_connection_lost_changes_nothing)
{
    BlockDriverState bs = { 0 };
    struct request status = change(&bs, OP_STATUS);
    unsigned asked;

    node_with_image(&bs, 4096);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), 0);
    fake_fail(FAKE_FSTAT, ENOTCONN);
    fake_fail(FAKE_LSEEK, ENOTCONN);
    /* The second refresh begins when the first one has ended. */
    for (asked = fake_count(FAKE_FSTAT); fake_count(FAKE_FSTAT) < asked + 2;) {
        CHECK(gluster.get_allocated_file_size(&bs) >= 0);
    }
    status.mode = QBR_WANT_ZERO;
    CHECK(request_run(status) & QBR_BLOCK_DATA);
    CHECK_INT(fake_count(FAKE_LSEEK), 1);
    check_goes_on(&bs);
    fake_wait_for_no_file();
}

TEST(a_request_that_a_brick_refuses_loses_no_earlier_write)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), 0);
    fake_next_error(FAKE_PWRITEV, ENOSPC);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), -ENOSPC);
    check_goes_on(&bs);
}

/* The client may have dropped the change, and would not tell the next flush. */
TEST(a_change_in_flight_at_a_failed_flush_is_repeated)
{
    static const enum op ops[] = { OP_WRITE, OP_ZERO, OP_DISCARD };
    unsigned i;

    fake_image(IMAGE, 4096);
    for (i = 0; i < sizeof(ops) / sizeof(ops[0]); i++) {
        static const enum fake_call calls[] = { FAKE_PWRITEV, FAKE_ZEROFILL_ASYNC, FAKE_DISCARD };
        BlockDriverState bs = { 0 };
        struct request *rq;
        unsigned sent;

        node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR);
        fake_mode(FAKE_WHEN_RELEASED);
        rq = request_start(loop_default(), change(&bs, ops[i]));
        fake_wait_for_held(1);
        fake_mode(FAKE_ON_THREAD);
        fail_flush(&bs);
        sent = fake_count(calls[i]);
        fake_release_all();
        CHECK_INT(request_finish(rq), 0);
        CHECK_INT(fake_count(calls[i]), sent + 1);
        check_goes_on(&bs);
    }
}

TEST(a_write_that_is_acknowledged_during_a_flush_that_fails_ends_the_node)
{
    BlockDriverState bs = { 0 };
    struct request *flush;

    node_with_image(&bs, 4096);
    fake_mode(FAKE_WHEN_RELEASED);
    flush = request_start(loop_default(), change(&bs, OP_FLUSH));
    fake_wait_for_held(1);
    fake_mode(FAKE_ON_THREAD);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), 0);
    lose_the_sector();
    fake_next_error(FAKE_FSYNC, ENOTCONN);
    fake_release_all();
    CHECK_INT(request_finish(flush), -ENOTCONN);
    check_has_ended(&bs);
}

TEST(a_write_that_is_acknowledged_during_a_successful_flush_is_still_at_risk)
{
    BlockDriverState bs = { 0 };
    struct request *flush;

    node_with_image(&bs, 4096);
    fake_mode(FAKE_WHEN_RELEASED);
    flush = request_start(loop_default(), change(&bs, OP_FLUSH));
    fake_wait_for_held(1);
    fake_mode(FAKE_ON_THREAD);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), 0);
    fake_release_all();
    CHECK_INT(request_finish(flush), 0);
    lose_the_sector();
    fail_flush(&bs);
    check_has_ended(&bs);
}

TEST(a_failed_flush_ends_only_those_nodes_of_an_image_that_have_unflushed_changes)
{
    BlockDriverState flusher = { 0 }, zeroer = { 0 };

    node_with_image(&flusher, 4096);
    node_open_ok(&zeroer, IMAGE_URI, QBR_O_RDWR);
    CHECK_INT(request_run(change(&zeroer, OP_ZERO)), 0);
    lose_the_sector();
    fail_flush(&flusher);
    CHECK_INT(do_flush(&flusher), 0);
    gluster.close(&flusher);
    check_has_ended(&zeroer);
}

TEST(a_write_in_flight_is_repeated_if_a_close_of_another_node_hears_of_an_error)
{
    BlockDriverState writer = { 0 }, reader = { 0 };
    struct request *write;

    node_with_image(&writer, 4096);
    node_open_ok(&reader, IMAGE_URI, 0);
    fake_mode(FAKE_WHEN_RELEASED);
    write = request_start(loop_default(), change(&writer, OP_WRITE));
    fake_wait_for_held(1);
    fake_fail_some(FAKE_CLOSE, 0, 1, ENOSPC);
    gluster.close(&reader);
    fake_mode(FAKE_ON_THREAD);
    fake_release_all();
    CHECK_INT(request_finish(write), 0);
    CHECK_INT(fake_count(FAKE_PWRITEV), 2);
    check_goes_on(&writer);
}

TEST(a_reopen_after_a_failed_write_survives_a_failed_close)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    fake_next_error(FAKE_PWRITEV, ENOTCONN);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), -ENOTCONN);
    fake_fail_some(FAKE_CLOSE, 0, 1, ENOTCONN);
    reopen(&bs, QBR_O_RDWR);
    check_goes_on(&bs);
}

/* With cache.no-flush the block layer doesn't flush before a reopen. */
TEST(unflushed_changes_are_still_at_risk_after_a_reopen)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), 0);
    reopen(&bs, QBR_O_RDWR);
    fail_flush(&bs);
    check_has_ended(&bs);
}

TEST(a_gluster_node_takes_fua)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK_INT(bs.flags.write, QBR_REQ_FUA);
    CHECK_INT(bs.flags.zero, QBR_REQ_FUA | QBR_REQ_MAY_UNMAP);
    gluster.close(&bs);
}

TEST(a_node_that_writes_with_fua_survives_a_failed_fsync)
{
    static const enum op ops[] = { OP_WRITE, OP_ZERO };
    BlockDriverState bs = { 0 };
    unsigned i;

    node_with_image(&bs, 4096);
    for (i = 0; i < 2; i++) {
        CHECK_INT(request_run(with_fua(&bs, ops[i])), 0);
        fake_next_error(FAKE_FSYNC, ENOTCONN);
        CHECK_INT(request_run(with_fua(&bs, ops[i])), -ENOTCONN);
        fail_flush(&bs);
    }
    check_goes_on(&bs);
}

TEST(a_failed_fsync_for_fua_ends_a_node_with_other_unflushed_writes)
{
    BlockDriverState bs = { 0 };
    struct request write = with_fua(&bs, OP_WRITE);

    node_with_image(&bs, 4096);
    CHECK_INT(request_run(change(&bs, OP_WRITE)), 0);
    lose_the_sector();
    fake_next_error(FAKE_FSYNC, ENOTCONN);
    write.offset = 512;
    CHECK_INT(request_run(write), -ENOTCONN);
    check_has_ended(&bs);
}

TEST(a_discard_or_resize_after_a_write_with_fua_is_durable_too)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    CHECK_INT(request_run(with_fua(&bs, OP_WRITE)), 0);
    CHECK_INT(request_run(change(&bs, OP_DISCARD)), 0);
    CHECK_INT(request_run(change(&bs, OP_TRUNCATE)), 0);
    CHECK_INT(fake_count(FAKE_FSYNC), 3);
    fail_flush(&bs);
    /* Until a write comes without FUA. */
    CHECK_INT(request_run(change(&bs, OP_WRITE)), 0);
    CHECK_INT(request_run(change(&bs, OP_DISCARD)), 0);
    CHECK_INT(fake_count(FAKE_FSYNC), 4);
    check_goes_on(&bs);
}

TEST(no_flush_overrides_fua)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 4096);
    reopen(&bs, QBR_O_RDWR | QBR_O_NO_FLUSH);
    CHECK_INT(request_run(with_fua(&bs, OP_WRITE)), 0);
    CHECK_INT(request_run(with_fua(&bs, OP_ZERO)), 0);
    CHECK_INT(fake_count(FAKE_FSYNC), 0);
    gluster.close(&bs);
}

enum { WRITERS = 4 };

/* Starts writes with FUA. The fsync of the first one is held; the others have been written since it began. */
static void write_during_an_fsync(BlockDriverState *bs, struct request *writes[WRITERS])
{
    unsigned i;

    CHECK_INT(node_writes(bs, true), 0);
    fake_mode(FAKE_WHEN_RELEASED);
    for (i = 0; i < WRITERS; i++) {
        writes[i] = request_start(loop_default(), with_fua(bs, OP_WRITE));
        fake_wait_for_held(i ? 2 : 1);
        co_wait_parked(writes[i]->co, 1);
        CHECK(fake_release(i ? 1 : 0));
        co_wait_parked(writes[i]->co, 2);
    }
    CHECK_INT(fake_count(FAKE_FSYNC), 1);
    fake_mode(FAKE_ON_THREAD);
}

TEST(writes_with_fua_that_complete_during_an_fsync_share_the_next_one)
{
    BlockDriverState bs = { 0 };
    struct request *writes[WRITERS];
    unsigned i;

    node_with_image(&bs, 4096);
    write_during_an_fsync(&bs, writes);
    fake_release_all();
    for (i = 0; i < WRITERS; i++) {
        CHECK_INT(request_finish(writes[i]), 0);
    }
    CHECK_INT(fake_count(FAKE_FSYNC), 2);
    gluster.close(&bs);
}

/* The next fsync would succeed, though the client has dropped them. */
TEST(writes_with_fua_that_complete_during_a_failed_fsync_are_repeated)
{
    BlockDriverState bs = { 0 };
    struct request *writes[WRITERS];
    unsigned i;

    node_with_image(&bs, 4096);
    write_during_an_fsync(&bs, writes);
    fake_next_error(FAKE_FSYNC, ENOTCONN);
    fake_release_all();
    for (i = 0; i < WRITERS; i++) {
        CHECK_INT(request_finish(writes[i]), i ? 0 : -ENOTCONN);
    }
    CHECK_INT(fake_count(FAKE_PWRITEV), 2 * WRITERS - 1);
    check_goes_on(&bs);
}
