/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The scheduler: small writes of an object that has several writes in flight wait, and are merged. */

#include "rbd.h"

enum { BLOCK = 4096, COUNT = 8 };

static void nothing(void *opaque)
{
    (void)opaque;
}

/*
 * Waits until @count operations are under way and all other requests, which were started before, wait for
 * them.
 */
static void wait_until_all_wait(unsigned count)
{
    CHECK_INT(ceph_wait_for_held(count), count);
    co_run(nothing, NULL);
}

/* Starts writes of blocks that follow one another, while no OSD answers. The first two are under way then. */
static void start_writes(BlockDriverState *bs, struct rbd_request **writes, QEMUIOVector **blocks)
{
    unsigned i;

    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    for (i = 0; i < COUNT; i++) {
        blocks[i] = qiov_bytes(BLOCK, i * BLOCK);
        writes[i] = rbd_start_write(bs, i * BLOCK, blocks[i]);
    }
    wait_until_all_wait(2);
}

static void answer_all(void)
{
    ceph_mode(CEPH_WRITE, CEPH_ON_THREAD);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
}

TEST(rbd_small_writes_that_wait_for_their_object_go_out_together)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT];
    QEMUIOVector *blocks[COUNT];
    unsigned i;

    rbd_node(&bs);
    start_writes(&bs, writes, blocks);
    ceph_log_clear();
    answer_all();
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
        qiov_free(blocks[i]);
    }
    CHECK_INT(ceph_log_count("write "), 3);
    CHECK_INT(ceph_log_count(" 8192+24576"), 1);
    check_image(&bs, 0, COUNT * BLOCK, 0);
    rbd_close(&bs);
}

TEST(rbd_small_writes_to_an_object_that_a_clone_lacks_copy_it_up_once)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT];
    QEMUIOVector *blocks[COUNT];
    unsigned i, reads;

    ceph_image("parent", OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, 1, 7);
    ceph_image(IMAGE, OBJECT, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    reads = ceph_count(CEPH_READ);
    start_writes(&bs, writes, blocks);
    /* The second write hears that the object is missing when the first one has made it. */
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    CHECK(ceph_release(0));
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
        qiov_free(blocks[i]);
        if (i == 0) {
            ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, 1, ENOENT);
            answer_all();
        }
    }
    CHECK_INT(ceph_count(CEPH_READ) - reads, 1);
    CHECK_INT(ceph_log_count(" 8192+24576"), 1);
    check_image(&bs, 0, COUNT * BLOCK, 0);
    check_image(&bs, COUNT * BLOCK, OBJECT - COUNT * BLOCK, COUNT * BLOCK + 7);
    rbd_close(&bs);
}

struct burst {
    BlockDriverState *bs;
    struct rbd_request *writes[COUNT];
    QEMUIOVector *blocks[COUNT];
};

/* In a coroutine: no write begins before all are there. */
static void start_burst(void *opaque)
{
    struct burst *burst = opaque;
    unsigned i;

    for (i = 0; i < COUNT; i++) {
        burst->blocks[i] = qiov_bytes(BLOCK, i * BLOCK);
        burst->writes[i] = rbd_start_write(burst->bs, i * BLOCK, burst->blocks[i]);
    }
}

static void run_burst(BlockDriverState *bs)
{
    struct burst burst = { .bs = bs };
    unsigned i;

    co_run(start_burst, &burst);
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(burst.writes[i]), 0);
        qiov_free(burst.blocks[i]);
    }
}

TEST(rbd_small_writes_that_follow_a_common_one_are_one_operation)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT];
    QEMUIOVector *blocks[COUNT];
    unsigned i;

    rbd_node(&bs);
    start_writes(&bs, writes, blocks);
    answer_all();
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
        qiov_free(blocks[i]);
    }
    ceph_log_clear();
    run_burst(&bs);
    CHECK_INT(ceph_log_count("write "), 1);
    CHECK_INT(ceph_log_count(" 0+32768"), 1);
    check_image(&bs, 0, COUNT * BLOCK, 0);
    rbd_close(&bs);
}

TEST(rbd_writes_of_different_objects_do_not_wait)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT];
    QEMUIOVector *block = qiov_bytes(BLOCK, 0);
    unsigned i;

    rbd_node(&bs);
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    for (i = 0; i < COUNT; i++) {
        writes[i] = rbd_start_write(&bs, i * OBJECT, block);
    }
    CHECK_INT(ceph_wait_for_held(COUNT), COUNT);
    answer_all();
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
    }
    rbd_close(&bs);
    qiov_free(block);
}

TEST(rbd_pieces_of_an_object_go_out_as_one_operation)
{
    static const unsigned places[] = { 0, 1, 7, 3, 9, 3 };
    enum { WRITES = sizeof(places) / sizeof(*places) };
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[WRITES];
    QEMUIOVector *blocks[WRITES];
    unsigned i;

    rbd_node(&bs);
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    for (i = 0; i < WRITES; i++) {
        blocks[i] = qiov_bytes(BLOCK, 1000 * i);
        writes[i] = rbd_start_write(&bs, places[i] * BLOCK, blocks[i]);
    }
    wait_until_all_wait(2);
    CHECK_INT(ceph_count(CEPH_WRITE_OP), 0);
    answer_all();
    for (i = 0; i < WRITES; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
        qiov_free(blocks[i]);
    }
    CHECK_INT(ceph_count(CEPH_WRITE_OP), 1);
    /* Of two writes of the same block the later one counts. */
    for (i = 0; i < WRITES; i++) {
        if (i != 3) {
            check_image(&bs, places[i] * BLOCK, BLOCK, 1000 * i);
        }
    }
    rbd_close(&bs);
}

TEST(rbd_writes_that_went_out_together_fail_together)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT];
    QEMUIOVector *blocks[COUNT];
    unsigned i;

    rbd_node(&bs);
    start_writes(&bs, writes, blocks);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EDQUOT);
    answer_all();
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), i < 2 ? 0 : -EDQUOT);
        qiov_free(blocks[i]);
    }
    ceph_pass_objects();
    check_hole(&bs, 2 * BLOCK, BLOCK);
    rbd_close(&bs);
}

/* Another client has cut the image while they waited: each gets an answer of its own. */
TEST(rbd_writes_that_wait_while_the_image_is_cut_fail_behind_its_end_only)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT];
    QEMUIOVector *blocks[COUNT];
    unsigned i;

    rbd_node(&bs);
    start_writes(&bs, writes, blocks);
    ceph_resize(IMAGE, 5 * BLOCK);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    answer_all();
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), i < 5 ? 0 : -EINVAL);
        qiov_free(blocks[i]);
    }
    rbd_close(&bs);
}

/* The first write of an object has the object map say so before; the others wait for that, too. */
TEST(rbd_writes_of_a_new_object_go_out_together_once_the_map_knows_it)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT];
    QEMUIOVector *blocks[COUNT];
    unsigned i;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    blocks[0] = qiov_bytes(BLOCK, 0);
    CHECK_INT(rbd_write(&bs, OBJECT, blocks[0]), 0);
    qiov_free(blocks[0]);
    ceph_log_clear();
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    for (i = 0; i < COUNT; i++) {
        blocks[i] = qiov_bytes(BLOCK, i * BLOCK);
        writes[i] = rbd_start_write(&bs, i * BLOCK, blocks[i]);
    }
    wait_until_all_wait(1);
    answer_all();
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
        qiov_free(blocks[i]);
    }
    CHECK(ceph_log_count("write ") <= 3);
    check_image(&bs, 0, COUNT * BLOCK, 0);
    rbd_close(&bs);
}
