/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Read-ahead of parents and snapshots. */

#include "template.h"

/* An object has two such blocks, and a shorter one. */
#define BLOCK 24576

static void open_clone(BlockDriverState *bs)
{
    ceph_configure("rbd_readahead_max_bytes", "49152");
    template_open_clone(bs);
}

static struct rbd_request *start_read(BlockDriverState *bs, int64_t offset, QEMUIOVector *qiov)
{
    return rbd_start(
        loop_default(),
        (struct rbd_request){ .op = R_READ, .bs = bs, .offset = offset, .bytes = qiov->size, .qiov = qiov });
}

TEST(rbd_reads_of_one_block_of_a_parent_take_one_operation)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs);
    check_image(&bs, BLOCK + 5000, 512, BLOCK + 5000);
    check_image(&bs, BLOCK, 100, BLOCK);
    check_image(&bs, 2 * BLOCK - 1, 1, 2 * BLOCK - 1);
    CHECK_INT(template_reads(0), 1);
    CHECK_INT(ceph_log_count(" 24576+24576 "), 1);
    rbd_close(&bs);
}

TEST(rbd_read_across_blocks_and_objects_of_a_parent_has_their_bytes)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_new((const size_t[]) { 3, BLOCK - 4096, 1000, 4096 - 1003, 0 });

    open_clone(&bs);
    CHECK_INT(rbd_read(&bs, 2 * BLOCK - 7, qiov), 0);
    check_bytes(qiov, 0, BLOCK, 2 * BLOCK - 7);
    CHECK_INT(template_reads(0) + template_reads(1), 3);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_long_read_of_a_parent_reads_nothing_ahead)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs);
    check_image(&bs, 100, BLOCK + 1, 100);
    CHECK_INT(template_reads(0), 1);
    CHECK_INT(ceph_log_count(" 100+24577 "), 1);
    rbd_close(&bs);
}

TEST(rbd_read_ahead_is_switched_off_by_a_maximum_of_zero)
{
    BlockDriverState bs = { 0 };

    ceph_pool_setting("rbd_readahead_max_bytes", "0");
    open_clone(&bs);
    check_image(&bs, 0, 512, 0);
    check_image(&bs, 512, 512, 512);
    CHECK_INT(template_reads(0), 2);
    rbd_close(&bs);
}

TEST(rbd_reads_in_a_row_run_ahead_into_the_next_object)
{
    BlockDriverState bs = { 0 };
    int64_t offset;

    open_clone(&bs);
    for (offset = 0; offset < OBJECT; offset += 4096) {
        check_image(&bs, offset, 4096, offset);
    }
    ceph_wait_for_log(ceph_data(TEMPLATE, 1), 1);
    for (; offset < 8 * OBJECT; offset += 4096) {
        check_image(&bs, offset, 4096, offset);
    }
    CHECK_INT(template_reads(7), 3);
    check_hole(&bs, 8 * OBJECT, 4096);
    rbd_close(&bs);
}

TEST(rbd_reads_of_a_block_in_flight_wait_for_its_fetch)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *first = qiov_flat(512), *second = qiov_flat(512);
    struct rbd_request *one, *other;

    open_clone(&bs);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    one = start_read(&bs, 0, first);
    other = start_read(&bs, 4096, second);
    /* The event loop has started both before it runs this one. */
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = &bs }), 0);
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(one), 0);
    CHECK_INT(rbd_finish(other), 0);
    check_bytes(first, 0, 512, 0);
    check_bytes(second, 0, 512, 4096);
    CHECK_INT(template_reads(0), 1);
    rbd_close(&bs);
    qiov_free(first);
    qiov_free(second);
}

TEST(rbd_error_of_a_block_does_not_fail_a_read_in_it)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs);
    ceph_fail_object(ceph_data(TEMPLATE, 0), CEPH_READ_OP, 0, CEPH_FOR_EVER, EIO);
    check_image(&bs, 512, 512, 512);
    check_image(&bs, 1024, 512, 1024);
    rbd_close(&bs);
}

TEST(rbd_read_ahead_without_memory_reads_directly)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs);
    memory_runs_out(1);
    check_image(&bs, 512, 512, 512);
    memory_runs_out(0);
    CHECK_INT(ceph_log_count(" 512+512 "), 1);
    rbd_close(&bs);
}

TEST(rbd_write_hides_what_was_read_ahead)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 77);

    open_clone(&bs);
    check_image(&bs, 0, 512, 0);
    CHECK_INT(rbd_write(&bs, 1024, qiov), 0);
    check_image(&bs, 1024, 512, 77);
    CHECK_INT(rbd_zero(&bs, 0, OBJECT, QBR_REQ_MAY_UNMAP), 0);
    check_hole(&bs, 0, 512);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_end_of_a_parents_object_within_a_block_reads_as_zeroes)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK + 100, 5);

    ceph_configure("rbd_readahead_max_bytes", "49152");
    ceph_image(IMAGE, OBJECT, ORDER, CEPH_LAYERING);
    ceph_image(TEMPLATE, OBJECT, ORDER, CEPH_LAYERING);
    ceph_fill(ceph_data(TEMPLATE, 0), 0, 1000, 0);
    ceph_set_parent(IMAGE, TEMPLATE, ceph_snapshot(TEMPLATE, "gold"), OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    CHECK_INT(rbd_read(&bs, 900, qiov), 0);
    check_bytes(qiov, 0, 100, 900);
    check_zeroes(qiov, 100, BLOCK);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_snapshot_is_read_ahead_and_the_image_is_not)
{
    BlockDriverState bs = { 0 }, snapshot = { .name = "snapshot" };

    ceph_configure("rbd_readahead_max_bytes", "49152");
    rbd_node(&bs);
    fill_image();
    ceph_snapshot(IMAGE, "one");
    rbd_open_ok(&snapshot, IMAGE_OPTIONS ",snapshot=one", 0);
    ceph_log_clear();
    check_image(&snapshot, 0, 512, 0);
    check_image(&snapshot, 512, 512, 512);
    CHECK_INT(ceph_log_count(ceph_data(IMAGE, 0)), 1);
    check_image(&bs, 0, 512, 0);
    check_image(&bs, 512, 512, 512);
    CHECK_INT(ceph_log_count(ceph_data(IMAGE, 0)), 3);
    rbd.close(&snapshot);
    rbd_close(&bs);
}

TEST(rbd_close_cancels_the_fetches_of_a_parent)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs);
    check_image(&bs, 0, BLOCK, 0);
    check_image(&bs, BLOCK, BLOCK, BLOCK);
    check_image(&bs, 2 * BLOCK, OBJECT - 2 * BLOCK, 2 * BLOCK);
    ceph_wait_for_log(ceph_data(TEMPLATE, 1), 1);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    check_image(&bs, OBJECT, 512, OBJECT);
    CHECK_INT(ceph_wait_for_held(2), 2);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    rbd_close(&bs);
    CHECK_INT(ceph_held(), 0);
}

TEST(rbd_parent_may_be_detached_while_its_blocks_are_fetched)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs);
    check_image(&bs, 0, BLOCK, 0);
    check_image(&bs, BLOCK, BLOCK, BLOCK);
    check_image(&bs, 2 * BLOCK, OBJECT - 2 * BLOCK, 2 * BLOCK);
    ceph_wait_for_log(ceph_data(TEMPLATE, 1), 1);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    check_image(&bs, OBJECT, 512, OBJECT);
    CHECK_INT(ceph_wait_for_held(2), 2);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    ceph_set_parent(IMAGE, "", 0, 0);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    /* Waits until the header was read again. */
    CHECK_INT(write_object(&bs, OBJECTS), 0);
    ceph_release_all();
    rbd_close(&bs);
}

TEST(rbd_idle_node_frees_what_it_has_read_ahead)
{
    BlockDriverState bs = { 0 };
    size_t before;

    open_clone(&bs);
    before = memory_mapped();
    check_image(&bs, 0, 512, 0);
    CHECK(memory_mapped() > before);
    memory_wait_mapped(before);
    check_image(&bs, 0, 512, 0);
    CHECK_INT(template_reads(0), 2);
    rbd_close(&bs);
}
