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

static void share(BlockDriverState *bs, bool is_shared)
{
    qbr_gluster_set_perm(bs, QBR_PERM_WRITE, is_shared ? QBR_PERM_WRITE : 0);
}

/* Opens a node, and leaves changes that overlap unflushed. */
static void open_as(BlockDriverState *bs, bool is_shared)
{
    node_with_image(bs, LENGTH);
    share(bs, is_shared);
    write_byte(bs, 0, 4 * ZEROES, 'a', 0);
    CHECK_INT(run(bs, OP_ZERO, ZEROES, ZEROES), 0);
    CHECK_INT(run(bs, OP_DISCARD, 3 * ZEROES, ZEROES), 0);
    write_byte(bs, ZEROES - 512, 1024, 'b', 0);
}

/* The same for a node that may send its changes again. */
static void open_changed(BlockDriverState *bs)
{
    fake_date_writes();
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

TEST(write_with_fua_fails_if_the_power_is_cut_before_its_fsync)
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
    CHECK_INT(request_finish(write), -ENOTCONN);
    CHECK_INT(fake_count(FAKE_PWRITEV), 1);
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
    qiov_free(qiov);
}

TEST(nothing_is_sent_again_after_another_host_has_written)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    cut_power();
    fake_image_touch(IMAGE);
    check_sends_nothing(&bs);
}

TEST(nothing_is_sent_again_after_another_node_has_written)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    open_changed(&bs);
    node_open_ok(&other, IMAGE_URI, QBR_O_RDWR);
    write_byte(&other, 0, 512, 'o', QBR_REQ_FUA);
    gluster.close(&other);
    reconnect();
    check_sends_nothing(&bs);
}

/* The mtime shows no other writer, as after a later write of this node. */
TEST(nothing_is_sent_again_to_an_image_that_is_shared)
{
    BlockDriverState bs = { 0 };

    fake_date_writes();
    open_as(&bs, true);
    cut_power();
    check_sends_nothing(&bs);
}

TEST(nothing_is_sent_again_to_an_image_that_was_shared_meanwhile)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    share(&bs, true);
    share(&bs, false);
    cut_power();
    check_sends_nothing(&bs);
}

TEST(nothing_is_sent_again_if_mtimes_do_not_show_each_write)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, false);
    cut_power();
    check_sends_nothing(&bs);
}

/* Another host's write to a later shard leaves no trace in the file. */
TEST(nothing_is_sent_again_to_shards_even_if_the_bricks_have_kept_the_changes)
{
    BlockDriverState bs = { 0 };

    fake_shards();
    open_changed(&bs);
    reconnect();
    check_sends_nothing(&bs);
}

/* The node sees the first write of the other host. Its own write hides the second one. */
TEST(copies_do_not_overwrite_a_host_that_has_written_a_moment_ago)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    clock_pass(1);
    fake_image_touch(IMAGE);
    clock_pass(1);
    write_byte(&bs, 0, 512, 'c', 0);
    fake_image_fill(IMAGE, 0, 512);
    write_byte(&bs, 512, 512, 'd', 0);
    fake_image_touch(IMAGE);
    reconnect();
    check_sends_nothing(&bs);
}

/* The client acknowledges the writes of a host that is cut off. */
TEST(own_write_without_an_answer_does_not_hide_that_of_another_host)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    fake_fail(FAKE_FSTAT, ENOTCONN);
    clock_pass(5);
    write_byte(&bs, 0, 512, 'c', 0);
    fake_image_touch(IMAGE);
    cut_power();
    fake_pass(FAKE_FSTAT);
    check_sends_nothing(&bs);
}

TEST(own_write_after_a_pause_is_sent_again)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    clock_pass(5);
    write_byte(&bs, 0, 512, 'a', 0);
    fake_image_touch(IMAGE);
    clock_pass(1);
    cut_power();
    CHECK_INT(do_flush(&bs), 0);
    check_changed();
    gluster.close(&bs);
}

TEST(allocation_for_a_missing_replica_does_not_pass_for_another_writer)
{
    BlockDriverState bs = { 0 };

    fake_missing_replica();
    open_changed(&bs);
    clock_pass(5);
    fake_next_error(FAKE_FSYNC, ENOTCONN);
    CHECK_INT(do_flush(&bs), 0);
    CHECK(fake_count(FAKE_FALLOCATE) > 0);
    CHECK(strstr(warning_take(), "only partly protected"));
    gluster.close(&bs);
    CHECK(!exit_status_is_failed);
}

TEST(outage_without_unflushed_changes_leaves_any_node_usable)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    CHECK_INT(do_flush(&bs), 0);
    reconnect();
    write_byte(&bs, 0, 512, 'a', 0);
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
    CHECK(!exit_status_is_failed);
}

/* The image is on other bricks, as on a distributed volume. */
TEST(fsync_that_succeeds_while_a_brick_is_down_counts)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    fake_disconnect();
    clock_pass(3);
    CHECK_INT(fake_count(FAKE_FSYNC), 1);
    write_byte(&bs, 0, 512, 'a', 0);
    CHECK_INT(fake_count(FAKE_FSYNC), 2);
    reconnect();
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
    CHECK(!exit_status_is_failed);
}

/* The driver can't tell this from an fsync that has reached the brick after its return. */
TEST(fsync_that_outlasts_the_absence_of_a_brick_does_not_count)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, true);
    fake_close_gate(FAKE_FSYNC);
    fake_disconnect();
    clock_pass(3);
    CHECK_INT(fake_count(FAKE_FSYNC), 1);
    reconnect();
    fake_open_gate(FAKE_FSYNC);
    clock_pass(0);
    check_sends_nothing(&bs);
}

TEST(fsync_that_succeeds_just_after_the_brick_has_returned_does_not_count)
{
    BlockDriverState bs = { 0 };

    /* Without a thread, no fsync falls into the outage. */
    loop_default();
    threads_run_out(true);
    fake_mode(FAKE_IN_SUBMIT);
    open_as(&bs, true);
    fake_disconnect();
    clock_pass(3);
    CHECK_INT(run(&bs, OP_READ, 0, 512), 0);
    fake_reconnect();
    check_sends_nothing(&bs);
}

static void switch_graph(void)
{
    fake_change_volume(true);
    fake_connect_graph();
}

TEST(change_of_the_volume_sends_nothing_again)
{
    BlockDriverState bs = { 0 };
    unsigned writes;

    open_changed(&bs);
    writes = fake_count(FAKE_PWRITEV);
    switch_graph();
    CHECK_INT(do_flush(&bs), 0);
    CHECK_INT(fake_count(FAKE_PWRITEV), writes);
    gluster.close(&bs);
    CHECK(!exit_status_is_failed);
}

TEST(no_flush_succeeds_after_a_change_of_the_volume_has_dropped_a_write)
{
    BlockDriverState bs = { 0 };

    open_changed(&bs);
    fake_image_fill(IMAGE, 0, 512);
    switch_graph();
    check_sends_nothing(&bs);
}

TEST(write_of_another_host_to_a_shared_image_survives_a_change_of_the_volume)
{
    BlockDriverState bs = { 0 };

    fake_date_writes();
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

TEST(guest_that_never_flushes_waits_at_the_bound_of_the_copies)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(LENGTH);
    struct request *write;

    fake_date_writes();
    node_with_image(&bs, LENGTH);
    share(&bs, false);
    fake_close_gate(FAKE_FSYNC);
    write = fill_the_copies(&bs, qiov, 64);
    /* The write waits for the fsync in the background, and adds none. */
    CHECK_INT(fake_count(FAKE_FSYNC), 1);
    fake_open_gate(FAKE_FSYNC);
    CHECK_INT(request_finish(write), 0);
    gluster.close(&bs);
    qiov_free(qiov);
}

/* A backup has 64 MiB in flight, and would otherwise pause for each answer of the bricks. */
TEST(shared_node_has_room_for_twice_as_many_copies)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(LENGTH);
    struct request *write;

    node_with_image(&bs, LENGTH);
    share(&bs, true);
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

TEST(node_that_sends_nothing_again_frees_its_copies_without_an_fsync)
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
TEST(write_of_an_hour_ago_does_not_end_a_node_that_sends_nothing_again)
{
    BlockDriverState bs = { 0 };

    open_as(&bs, false);
    clock_pass(3600);
    reconnect();
    CHECK_INT(run(&bs, OP_READ, 0, 512), 0);
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
}

/* QEMU doesn't lock an image on Gluster, so two VMs can share it without share-rw. */
static void open_and_let_another_host_write(BlockDriverState *bs)
{
    open_changed(bs);
    clock_pass(60);
    fake_image_fill(IMAGE, 0, 512);
    fake_image_touch(IMAGE);
    clock_pass(60);
}

TEST(own_later_write_does_not_hide_that_of_another_host)
{
    BlockDriverState bs = { 0 };

    open_and_let_another_host_write(&bs);
    write_byte(&bs, LENGTH - 512, 512, 'c', 0);
    fake_image_touch(IMAGE);
    clock_pass(1);
    reconnect();
    do_flush(&bs);
    CHECK_INT(fake_image_bytes(IMAGE, NULL)[1], fake_byte(1));
    gluster.close(&bs);
}

TEST(write_of_another_host_a_minute_ago_does_not_pass_for_a_loss)
{
    BlockDriverState bs = { 0 };

    open_and_let_another_host_write(&bs);
    switch_graph();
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
    clock_pass(10);
    /* One before the copies, and one after them. */
    CHECK_INT(fake_count(FAKE_FSYNC) - fsyncs, 2);
    gluster.close(&bs);
}
