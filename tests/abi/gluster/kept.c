/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The copies of unflushed changes, and when they are sent again. */

#include <string.h>

#include "../request.h"
#include "../host/memory.h"
#include "../host/thread.h"

enum { LENGTH = 1 << 20, ZEROES = 1 << 17 };

static void write_byte(BlockDriverState *bs, int64_t offset, size_t bytes, int byte, unsigned flags)
{
    QEMUIOVector *qiov = qiov_flat(bytes);

    memset(qiov->iov[0].iov_base, byte, bytes);
    CHECK_INT(request_run((struct request){
                  .op = OP_WRITE, .bs = bs, .offset = offset, .bytes = bytes, .qiov = qiov, .flags = flags }),
              0);
    qiov_free(qiov);
}

static int run(BlockDriverState *bs, enum op op, int64_t offset, int64_t bytes)
{
    QEMUIOVector *qiov = qiov_flat(512);
    int ret =
        request_run((struct request){ .op = op, .bs = bs, .offset = offset, .bytes = bytes, .qiov = qiov });

    qiov_free(qiov);
    return ret;
}

/* Opens a node, and leaves changes that overlap unflushed. */
static void open_as(BlockDriverState *bs, bool is_shared)
{
    node_with_image(bs, LENGTH);
    CHECK_INT(node_writes(bs, is_shared), 0);
    write_byte(bs, 0, 4 * ZEROES, 'a', 0);
    CHECK_INT(run(bs, OP_ZERO, ZEROES, ZEROES), 0);
    CHECK_INT(run(bs, OP_DISCARD, 3 * ZEROES, ZEROES), 0);
    write_byte(bs, ZEROES - 512, 1024, 'b', 0);
}

/* The same for a node that may send its changes again. */
static void open_changed(BlockDriverState *bs)
{
    open_as(bs, false);
}

static void check_changed(void)
{
    const unsigned char *image = fake_image_bytes(IMAGE, NULL);

    for (int at = 0; at < 4 * ZEROES; at++) {
        CHECK_INT(image[at], at >= ZEROES - 512 && at < ZEROES + 512 ? 'b' : at / ZEROES % 2 ? 0 : 'a');
    }
}

static void reconnect(void)
{
    fake_reconnect();
    clock_pass(3);
}

static void cut_power(void)
{
    fake_image_fill(IMAGE, 0, LENGTH);
    reconnect();
}

/* Checks that the node has ended without another change, and closes it. */
static void check_sends_nothing(BlockDriverState *bs)
{
    unsigned writes = fake_count(FAKE_PWRITEV);

    CHECK(do_flush(bs) < 0);
    CHECK_INT(run(bs, OP_READ, 0, 512), -ENOMEDIUM);
    CHECK_INT(fake_count(FAKE_PWRITEV), writes);
    CHECK_INT(fake_count(FAKE_ZEROFILL_ASYNC) + fake_count(FAKE_DISCARD), 2);
    gluster.close(bs);
    CHECK(exit_status_is_failed);
}

TEST(any_request_after_a_power_cut_sends_the_unflushed_changes_again)
{
    static const enum op ops[] = { OP_READ, OP_WRITE, OP_FLUSH, OP_LENGTH };

    for (unsigned i = 0; i < sizeof(ops) / sizeof(ops[0]); i++) {
        BlockDriverState bs = { 0 };

        open_changed(&bs);
        cut_power();
        CHECK(run(&bs, ops[i], LENGTH - 512, 512) >= 0);
        check_changed();
        gluster.close(&bs);
    }
    CHECK_INT(errors_reported(), 0);
}

TEST(read_during_which_the_power_is_cut_is_repeated)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct request *read;

    open_changed(&bs);
    fake_mode(FAKE_WHEN_RELEASED);
    read = request_start(loop_default(),
                         (struct request){ .op = OP_READ, .bs = &bs, .bytes = 512, .qiov = qiov });
    fake_wait_for_held(1);
    fake_mode(FAKE_ON_THREAD);
    cut_power();
    fake_release_all();
    CHECK_INT(request_finish(read), 0);
    CHECK_INT(*(char *)qiov->iov[0].iov_base, 'a');
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(node_survives_failed_flushes_and_a_failure_of_the_recovery)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    fake_fail(FAKE_FSYNC, ENOSPC);
    CHECK_INT(do_flush(&bs), -ENOSPC);
    fake_pass(FAKE_FSYNC);
    cut_power();
    fake_next_error(FAKE_PWRITEV, ENOTCONN);
    CHECK_INT(do_flush(&bs), -ENOTCONN);
    cut_power();
    CHECK_INT(do_flush(&bs), 0);
    check_changed();
    gluster.close(&bs);
    CHECK(!exit_status_is_failed);
}

TEST(descriptor_that_a_dispersed_volume_refuses_is_replaced)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    fake_fail_some(FAKE_FSYNC, 0, 1, EBADF);
    CHECK_INT(do_flush(&bs), 0);
    CHECK_INT(fake_count(FAKE_OPEN), 2);
    gluster.close(&bs);
    CHECK_INT(fake_open_files(), 0);
}

TEST(close_before_the_recovery_reports_the_loss)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    fake_fail(FAKE_FSYNC, ENOTCONN);
    CHECK_INT(do_flush(&bs), -ENOTCONN);
    gluster.close(&bs);
    CHECK(exit_status_is_failed);
}

TEST(copies_do_not_overwrite_a_later_write_with_fua_or_undo_a_resize)
{
    BlockDriverState bs = { 0 };
    int64_t length;

    open_changed(&bs);
    write_byte(&bs, 0, 512, 'c', QBR_REQ_FUA);
    write_byte(&bs, LENGTH - 512, 512, 'd', 0);
    CHECK_INT(run(&bs, OP_TRUNCATE, LENGTH / 2, 0), 0);
    write_byte(&bs, 512, 512, 'e', 0);
    reconnect();
    CHECK_INT(do_flush(&bs), 0);
    CHECK_INT(fake_image_bytes(IMAGE, &length)[0], 'c');
    CHECK_INT(length, LENGTH / 2);
    gluster.close(&bs);
}

TEST(write_with_fua_is_repeated_if_the_power_is_cut_before_its_fsync)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct request *write;

    node_with_image(&bs, LENGTH);
    memset(qiov->iov[0].iov_base, 0xff, 512);
    fake_mode(FAKE_WHEN_RELEASED);
    write = request_start(loop_default(), (struct request){
        .op = OP_WRITE, .bs = &bs, .bytes = 512, .qiov = qiov, .flags = QBR_REQ_FUA });
    fake_wait_for_held(1);
    CHECK(fake_release(0));
    fake_wait_for_held(1);
    fake_mode(FAKE_ON_THREAD);
    cut_power();
    fake_release_all();
    CHECK_INT(request_finish(write), 0);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[0], 0xff);
    gluster.close(&bs);
    qiov_free(qiov);
}

/* Checks that the node has all its changes, and closes it. */
static void check_goes_on(BlockDriverState *bs)
{
    CHECK_INT(do_flush(bs), 0);
    check_changed();
    gluster.close(bs);
    CHECK(!exit_status_is_failed);
}

TEST(changes_are_sent_again_to_shards)
{
    BlockDriverState bs = { 0 };

    fake_shards();
    open_changed(&bs);
    cut_power();
    check_goes_on(&bs);
}

TEST(nothing_is_sent_again_after_another_writer_has_taken_the_image)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    fake_outage(false, true);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_other_ends();
    reconnect();
    check_sends_nothing(&bs);
}

TEST(missing_changes_wait_until_no_other_client_has_the_image_open)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    CHECK(fake_other_starts(IMAGE, FAKE_C_DRIVER));
    cut_power();
    CHECK_INT(do_flush(&bs), -EBUSY);
    CHECK_INT(run(&bs, OP_READ, 0, 512), -EBUSY);
    CHECK_CONTAINS(warning_take(), "Another client has it open");
    fake_other_ends();
    /* The other client may have been a writer, so only the guest decides. */
    clock_pass(60);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[0], fake_byte(0));
    check_goes_on(&bs);
}

TEST(missing_changes_are_sent_again_without_the_hooks)
{
    BlockDriverState bs = { 0 };

    fake_without_hooks();
    open_changed(&bs);
    cut_power();
    check_goes_on(&bs);
}

/* The read may have come from the only replica that has them. */
TEST(changes_that_the_bricks_have_are_written_again_also_beside_another_client)
{
    BlockDriverState bs = { 0 };
    unsigned writes;

    open_changed(&bs);
    writes = fake_count(FAKE_PWRITEV);
    CHECK(fake_other_starts(IMAGE, FAKE_C_DRIVER));
    reconnect();
    CHECK(fake_count(FAKE_PWRITEV) > writes);
    check_goes_on(&bs);
}

/* A write of the bytes that it has just read could undo one of the other writer. */
TEST(shared_node_continues_without_a_write_if_the_bricks_have_its_changes)
{
    BlockDriverState bs = { 0 };
    unsigned writes;

    open_as(&bs, true);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    clock_pass(1);
    writes = fake_count(FAKE_PWRITEV);
    reconnect();
    CHECK_INT(do_flush(&bs), 0);
    CHECK_INT(fake_count(FAKE_PWRITEV), writes);
    check_goes_on(&bs);
}

/* A writer with QEMU's driver may have replaced them, and left. */
TEST(shared_node_ends_if_changes_that_had_reached_the_bricks_are_gone)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    clock_pass(1);
    cut_power();
    check_sends_nothing(&bs);
}

static void hold_a_write_back(BlockDriverState *bs)
{
    clock_pass(1);
    fake_outage(true, true);
    write_byte(bs, LENGTH - 512, 512, 'h', 0);
    clock_pass(3);
    reconnect();
}

TEST(shared_node_without_company_sends_what_its_client_has_held_back)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    hold_a_write_back(&bs);
    check_goes_on(&bs);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[LENGTH - 1], 'h');
}

/* A guest gets a raw image that an export has written to. */
TEST(wider_claim_in_an_outage_still_sends_what_the_client_has_held_back)
{
    for (int is_back = 0; is_back < 2; is_back++) {
        BlockDriverState bs = { 0 };

        open_as(&bs, true);
        clock_pass(1);
        fake_outage(true, true);
        write_byte(&bs, LENGTH - 512, 512, 'h' + is_back, 0);
        clock_pass(3);
        if (is_back) {
            fake_reconnect();
        }
        CHECK_INT(node_writes(&bs, false), 0);
        reconnect();
        check_goes_on(&bs);
        CHECK_INT(fake_image_bytes(IMAGE, NULL)[LENGTH - 1], 'h' + is_back);
    }
}

TEST(wider_claim_in_an_outage_replaces_nothing_of_a_sharer)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    clock_pass(1);
    fake_outage(true, true);
    write_byte(&bs, LENGTH - 512, 512, 'h', 0);
    clock_pass(3);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    fake_other_ends();
    fake_reconnect();
    CHECK_INT(node_writes(&bs, false), 0);
    check_sends_nothing(&bs);
}

TEST(wider_claim_still_sends_what_a_failed_fsync_has_lost)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, LENGTH);
    CHECK_INT(node_writes(&bs, true), 0);
    write_byte(&bs, 0, 512, 'a', 0);
    fake_image_fill(IMAGE, 0, LENGTH);
    fake_next_error(FAKE_FSYNC, ENOSPC);
    CHECK_INT(node_writes(&bs, false), 0);
    CHECK_INT(do_flush(&bs), 0);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[0], 'a');
    gluster.close(&bs);
}

TEST(wider_claim_replaces_nothing_of_a_sharer_that_nobody_has_noticed)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    fake_image_overwrite(IMAGE, 0, 512, 's');
    fake_other_ends();
    fake_next_error(FAKE_FSYNC, ENOSPC);
    CHECK_INT(node_writes(&bs, false), 0);
    check_sends_nothing(&bs);
}

TEST(keeper_that_waits_for_the_bricks_still_drops_what_the_client_holds_back)
{
    BlockDriverState bs = { 0 };

    fake_fail_some(FAKE_SET_ATTRIBUTE, 0, 1, ENOSPC);
    node_with_image(&bs, LENGTH);
    CHECK_INT(node_writes(&bs, false), 0);
    write_byte(&bs, 0, 512, 'a', 0);
    CHECK_INT(do_flush(&bs), 0);
    /* The renewal that has to store the token begins, and hangs. */
    fake_close_gate(FAKE_GET_ATTRIBUTE);
    /* Between two looks, so that the write doesn't know of the outage. */
    clock_pass(2.75);
    fake_outage(true, true);
    write_byte(&bs, 0, 512, 'h', 0);
    clock_pass(3);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_image_overwrite(IMAGE, 0, 512, 's');
    fake_other_ends();
    fake_reconnect();
    fake_open_gate(FAKE_GET_ATTRIBUTE);
    clock_pass(3);
    CHECK(do_flush(&bs) < 0);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[0], 's');
    gluster.close(&bs);
}

static struct request *start_write(BlockDriverState *bs, int64_t offset, QEMUIOVector *qiov)
{
    return request_start(
        loop_default(),
        (struct request){ .op = OP_WRITE, .bs = bs, .offset = offset, .bytes = 512, .qiov = qiov });
}

TEST(write_that_the_client_takes_late_in_an_outage_is_dropped_beside_one_that_hangs)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct request *late, *hung;

    open_changed(&bs);
    fake_mode(FAKE_WHEN_RELEASED);
    late = start_write(&bs, 0, qiov);
    fake_wait_for_held(1);
    hung = start_write(&bs, 4096, qiov);
    fake_wait_for_held(2);
    fake_mode(FAKE_ON_THREAD);
    fake_outage(true, true);
    clock_pass(3);
    CHECK(fake_release(0));
    clock_pass(3);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_image_overwrite(IMAGE, 0, 512, 's');
    fake_other_ends();
    fake_reconnect();
    fake_next_error(FAKE_PWRITEV, ENOTCONN);
    fake_release_all();
    CHECK(request_finish(late) < 0);
    CHECK(request_finish(hung) < 0);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[0], 's');
    gluster.close(&bs);
    qiov_free(qiov);
    messages_forget();
}

/* An active commit shares its base. */
TEST(base_of_a_guest_sends_the_writes_of_a_commit_again_after_a_power_cut)
{
    BlockDriverState bs = { .devices = QBR_DEVICE_HAS_OVERLAY };

    open_as(&bs, true);
    clock_pass(1);
    cut_power();
    CHECK_INT(do_flush(&bs), 0);
    check_changed();
    gluster.close(&bs);
}

TEST(shared_node_with_company_replaces_nothing)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    fake_other_ends();
    hold_a_write_back(&bs);
    check_sends_nothing(&bs);
}

TEST(changes_from_the_time_when_the_image_was_shared_replace_nothing)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    CHECK(fake_other_starts(IMAGE, FAKE_SHARER));
    fake_other_ends();
    fake_close_gate(FAKE_FSTAT);
    CHECK_INT(node_writes(&bs, false), 0);
    cut_power();
    fake_open_gate(FAKE_FSTAT);
    check_sends_nothing(&bs);
}

TEST(write_that_has_failed_and_reached_the_bricks_does_not_pass_for_a_loss)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(1024);

    open_as(&bs, true);
    clock_pass(1);
    memset(qiov->iov[0].iov_base, 'f', 1024);
    fake_most(512);
    fake_fail_some(FAKE_PWRITEV, 1, 1, ENOTCONN);
    CHECK_INT(do_write(&bs, 0, qiov), -ENOTCONN);
    fake_most(SIZE_MAX);
    reconnect();
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(outage_without_unflushed_changes_leaves_any_node_usable)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    CHECK_INT(do_flush(&bs), 0);
    reconnect();
    write_byte(&bs, 0, 512, 'a', 0);
    check_goes_on(&bs);
}

TEST(set_without_the_image_costs_one_fsync_when_it_goes_and_when_it_returns)
{
    BlockDriverState bs = { 0 };

    fake_second_set();
    open_as(&bs, true);
    fake_disconnect();
    clock_pass(3);
    for (int i = 0; i < 200; i++) {
        write_byte(&bs, 0, 512, 'a', 0);
    }
    CHECK_INT(fake_count(FAKE_FSYNC), 1);
    reconnect();
    CHECK_INT(fake_count(FAKE_FSYNC), 2);
    CHECK_INT(fake_count(FAKE_PREADV), 0);
    check_goes_on(&bs);
}

TEST(changes_are_durable_at_once_while_a_set_that_may_have_shards_is_down)
{
    BlockDriverState bs = { 0 };

    fake_second_set();
    fake_shards();
    open_changed(&bs);
    fake_disconnect();
    clock_pass(3);
    write_byte(&bs, 0, 512, 'a', 0);
    CHECK_INT(fake_count(FAKE_FSYNC), 2);
    check_goes_on(&bs);
}

/* The driver can't tell this from an fsync that has reached the brick after its return. */
TEST(fsync_that_outlasts_the_absence_of_a_brick_does_not_count)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    fake_close_gate(FAKE_FSYNC);
    fake_disconnect();
    clock_pass(3);
    /* That of the keeper, and that of the thread which looks out for it. */
    CHECK_INT(fake_count(FAKE_FSYNC), 2);
    cut_power();
    fake_open_gate(FAKE_FSYNC);
    check_goes_on(&bs);
}

TEST(node_without_threads_recovers_at_its_next_request)
{
    BlockDriverState bs = { 0 };

    loop_default();
    threads_run_out(true);
    fake_mode(FAKE_IN_SUBMIT);
    open_changed(&bs);
    CHECK_TEXT(fake_locks(IMAGE), "101r 201r");
    cut_power();
    check_goes_on(&bs);
}

TEST(failed_update_of_the_size_is_repeated)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    int64_t length;

    fake_shards();
    open_changed(&bs);
    fake_lose_next_length();
    CHECK_INT(do_write(&bs, LENGTH, qiov), -EIO);
    CHECK_INT(do_write(&bs, LENGTH, qiov), 0);
    check_goes_on(&bs);
    fake_image_bytes(IMAGE, &length);
    CHECK_INT(length, LENGTH + 512);
    qiov_free(qiov);
}

/* Only the set with the first shard has lost power. A missing change would wait for the other client. */
TEST(changes_behind_a_lost_length_are_found_on_their_shards)
{
    BlockDriverState bs = { 0 };

    fake_shards();
    open_changed(&bs);
    write_byte(&bs, LENGTH, 512, 'c', 0);
    CHECK(fake_other_starts(IMAGE, FAKE_C_DRIVER));
    fake_image_lose_length(IMAGE, LENGTH);
    reconnect();
    check_goes_on(&bs);
}

TEST(direct_node_recovers_after_a_discard_that_ends_in_a_sector)
{
    BlockDriverState bs = { 0 };

    fake_sector(4096);
    fake_image(IMAGE, LENGTH);
    node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(node_writes(&bs, false), 0);
    write_byte(&bs, 0, 16384, 'a', 0);
    CHECK_INT(run(&bs, OP_DISCARD, 512, 8192), 0);
    reconnect();
    CHECK_INT(run(&bs, OP_FLUSH, 0, 0), 0);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[0], 'a');
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[4096], 0);
    gluster.close(&bs);
}

/* A dispersed set refuses each zerofill. */
TEST(refused_zerofill_of_shards_starts_no_recovery)
{
    BlockDriverState bs = { 0 };
    int before;

    fake_shards();
    open_changed(&bs);
    before = fake_count(FAKE_FSTAT);
    fake_fail(FAKE_ZEROFILL_ASYNC, ENOTSUP);
    CHECK_INT(run(&bs, OP_ZERO, 0, ZEROES), -ENOTSUP);
    CHECK_INT(run(&bs, OP_READ, 0, 512), 0);
    CHECK_INT(fake_count(FAKE_FSTAT), before);
    gluster.close(&bs);
}

TEST(writes_go_on_without_memory_for_their_copies)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, LENGTH);
    fake_image_has_cache(IMAGE);
    CHECK_INT(node_writes(&bs, false), 0);
    CHECK_INT(run(&bs, OP_READ, 0, 512), 0);
    memory_runs_out(true);
    write_byte(&bs, 0, 512, 'a', 0);
    memory_runs_out(false);
    fake_image_lose_cache(IMAGE, UINT32_MAX);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[0], 'a');
    gluster.close(&bs);
}

static void switch_graph(void)
{
    fake_change_volume(true);
    fake_connect_graph();
}

TEST(write_that_a_change_of_the_volume_has_dropped_is_sent_again)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    fake_image_fill(IMAGE, 0, 512);
    switch_graph();
    CHECK_INT(do_flush(&bs), 0);
    CHECK_TEXT(fake_locks(IMAGE), "101r 201r");
    check_goes_on(&bs);
}

TEST(write_of_another_host_to_a_shared_image_survives_a_change_of_the_volume)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    clock_pass(1);
    fake_image_fill(IMAGE, 0, 512);
    switch_graph();
    CHECK_INT(do_flush(&bs), 0);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[1], fake_byte(1));
    gluster.close(&bs);
    CHECK(!exit_status_is_failed);
}

/* Checks that @count writes succeed, and that the next one waits. Returns that one. */
static struct request *fill_the_copies(BlockDriverState *bs, QEMUIOVector *qiov, unsigned count)
{
    struct request *write;

    for (unsigned i = 0; i < count; i++) {
        CHECK_INT(do_write(bs, 0, qiov), 0);
    }
    write = request_start(loop_default(),
                          (struct request){ .op = OP_WRITE, .bs = bs, .bytes = LENGTH, .qiov = qiov });
    clock_pass(1);
    CHECK_INT(fake_count(FAKE_PWRITEV), count);
    return write;
}

TEST(guest_that_never_flushes_does_not_wait_for_a_slow_fsync)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(LENGTH);
    size_t before;

    node_with_image(&bs, LENGTH);
    CHECK_INT(node_writes(&bs, false), 0);
    before = memory_mapped();
    fake_close_gate(FAKE_FSYNC);
    for (unsigned i = 0; i < 80; i++) {
        CHECK_INT(do_write(&bs, 0, qiov), 0);
    }
    clock_pass(0);
    CHECK_INT(fake_count(FAKE_FSYNC), 1);
    CHECK(memory_mapped() - before <= 64 << 20);
    fake_open_gate(FAKE_FSYNC);
    reconnect();
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(writes_that_have_lost_their_copies_are_synced_next)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, LENGTH);
    CHECK_INT(node_writes(&bs, false), 0);
    fake_close_gate(FAKE_FSYNC);
    for (unsigned i = 0; i < 65; i++) {
        write_byte(&bs, 0, LENGTH, 'a', 0);
        clock_pass(0);
    }
    fake_open_gate(FAKE_FSYNC);
    clock_pass(0);
    CHECK_INT(fake_count(FAKE_FSYNC), 2);
    gluster.close(&bs);
}

/* A backup has 64 MiB in flight, and would otherwise pause for each answer of the bricks. */
TEST(shared_node_has_room_for_twice_as_many_copies)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(LENGTH);
    struct request *write;

    node_with_image(&bs, LENGTH);
    CHECK_INT(node_writes(&bs, true), 0);
    fake_close_gate(FAKE_FSTAT);
    write = fill_the_copies(&bs, qiov, 128);
    fake_open_gate(FAKE_FSTAT);
    CHECK_INT(request_finish(write), 0);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(memory_of_the_copies_outlasts_a_flush_and_is_freed_when_the_node_is_idle)
{
    BlockDriverState bs = { 0 };
    size_t before;

    node_with_image(&bs, LENGTH);
    before = memory_mapped();
    for (unsigned i = 0; i < 20; i++) {
        write_byte(&bs, 0, LENGTH, 'a', 0);
    }
    clock_pass(0);
    CHECK_INT(do_flush(&bs), 0);
    CHECK(memory_mapped() > before);
    clock_pass(6);
    CHECK_INT(memory_mapped(), before);
    gluster.close(&bs);
}

TEST(memory_of_a_burst_is_freed_while_the_guest_writes_a_little)
{
    BlockDriverState bs = { 0 };
    size_t in_burst;

    node_with_image(&bs, LENGTH);
    for (unsigned i = 0; i < 20; i++) {
        write_byte(&bs, 0, LENGTH, 'a', 0);
    }
    clock_pass(0);
    in_burst = memory_mapped();
    for (unsigned i = 0; i < 7; i++) {
        write_byte(&bs, 0, 512, 'b', 0);
        CHECK_INT(do_flush(&bs), 0);
        clock_pass(1);
    }
    CHECK(memory_mapped() < in_burst);
    gluster.close(&bs);
}

TEST(shared_node_frees_its_copies_without_an_fsync)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(LENGTH);

    node_with_image(&bs, LENGTH);
    for (unsigned i = 0; i < 100; i++) {
        CHECK_INT(do_write(&bs, 0, qiov), 0);
    }
    CHECK_INT(fake_count(FAKE_FSYNC), 0);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(write_with_fua_over_an_unflushed_change_does_not_pass_for_a_loss)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct request *write;

    open_changed(&bs);
    memset(qiov->iov[0].iov_base, 'c', 512);
    fake_mode(FAKE_WHEN_RELEASED);
    write = request_start(loop_default(), (struct request){
        .op = OP_WRITE, .bs = &bs, .bytes = 512, .qiov = qiov, .flags = QBR_REQ_FUA });
    fake_wait_for_held(1);
    fake_mode(FAKE_ON_THREAD);
    switch_graph();
    fake_release_all();
    CHECK_INT(request_finish(write), 0);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[0], 'c');
    gluster.close(&bs);
    CHECK(!exit_status_is_failed);
    qiov_free(qiov);
}

/* An idle guest need not flush after its last write. */
TEST(changes_are_synced_after_half_a_minute)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    clock_pass(29);
    CHECK_INT(fake_count(FAKE_FSYNC), 0);
    clock_pass(60);
    CHECK_INT(fake_count(FAKE_FSYNC), 1);
    cut_power();
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
}

/* Only an fsync makes the client drop the copies that it has acknowledged and can't write. */
TEST(copies_that_fail_on_a_full_volume_are_followed_by_an_fsync)
{
    BlockDriverState bs = { 0 };
    unsigned fsyncs;

    open_changed(&bs);
    fake_fail(FAKE_FSYNC, ENOSPC);
    CHECK_INT(do_flush(&bs), -ENOSPC);
    fsyncs = fake_count(FAKE_FSYNC);
    fake_fail_some(FAKE_PWRITEV, 1, 1, ENOSPC);
    CHECK_INT(do_flush(&bs), -ENOSPC);
    /* One before the copies, and one after them. */
    CHECK_INT(fake_count(FAKE_FSYNC) - fsyncs, 2);
    gluster.close(&bs);
}

TEST(copy_that_the_client_takes_late_in_a_second_outage_is_dropped_too)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct request *read;
    unsigned writes;

    node_with_image(&bs, LENGTH);
    CHECK_INT(node_writes(&bs, false), 0);
    write_byte(&bs, 0, 512, 'a', 0);
    write_byte(&bs, 8192, 512, 'b', 0);
    fake_outage(false, true);
    clock_pass(3);
    writes = fake_count(FAKE_PWRITEV);
    fake_reconnect();
    fake_mode(FAKE_WHEN_RELEASED);
    read = request_start(loop_default(),
                         (struct request){ .op = OP_READ, .bs = &bs, .bytes = 512, .qiov = qiov });
    for (int i = 0; i < 100; i++) {
        clock_pass(0.1);
        if (fake_count(FAKE_PWRITEV) > writes) {
            break;
        }
        fake_release(0);
    }
    CHECK_INT(fake_count(FAKE_PWRITEV), writes + 2);
    fake_mode(FAKE_ON_THREAD);
    fake_outage(true, true);
    clock_pass(3);
    CHECK(fake_release(0));
    clock_pass(30);
    CHECK(fake_other_starts(IMAGE, FAKE_SUCCESSOR));
    fake_image_overwrite(IMAGE, 0, 512, 's');
    fake_other_ends();
    fake_reconnect();
    fake_next_error(FAKE_PWRITEV, ENOTCONN);
    fake_release_all();
    CHECK(request_finish(read) < 0);
    clock_pass(3);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[0], 's');
    gluster.close(&bs);
    qiov_free(qiov);
    messages_forget();
}
