/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The lines in the log about requests that wait for long. */

#include "rbd.h"

enum { BLOCK = 4096 };

static void open_impatient(BlockDriverState *bs, uint64_t features)
{
    ceph_configure("osd_op_complaint_time", "1");
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
}

static struct rbd_request *start_read(BlockDriverState *bs, int64_t offset, QEMUIOVector *qiov)
{
    return rbd_start(loop_default(), (struct rbd_request) {
        .op = R_READ, .bs = bs, .offset = offset, .bytes = qiov->size, .qiov = qiov });
}

/* The next line, which has to name this object. */
static const char *line_about(const char *object)
{
    const char *line = warning_wait();

    CHECK_CONTAINS(line, object);
    return line;
}

/* Lets the cluster answer, and checks the second line. */
static void go_on(struct rbd_request *request)
{
    ceph_mode(CEPH_ANY, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(request), 0);
    CHECK_CONTAINS(warning_wait(), "rbd image 'a': requests go on after ");
}

TEST(rbd_stalled_read_names_the_one_of_its_objects_that_is_not_answered)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(3 * OBJECT);
    struct rbd_request *read;
    const char *line;

    open_impatient(&bs, CEPH_LAYERING);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    read = start_read(&bs, OBJECT, qiov);
    ceph_wait_for_held(3);
    CHECK(ceph_release(2) && ceph_release(0));
    line = line_about(ceph_data(IMAGE, 2));
    CHECK_CONTAINS(line, "rbd image 'a': a read of 196608 bytes at 65536 has waited ");
    CHECK_CONTAINS(line, "whose OSD does not answer");
    go_on(read);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_stalled_read_of_a_clone_names_the_object_of_the_parent)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    ceph_configure("osd_op_complaint_time", "1");
    ceph_image("parent", OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, 1, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "s"), OBJECTS * OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    read = start_read(&bs, 0, qiov);
    ceph_wait_for_held(1);
    CHECK(ceph_release(0));
    line_about(ceph_data("parent", 0));
    go_on(read);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* An OSD that has the write answers no read that is ordered behind it. */
TEST(rbd_stalled_writes_give_one_line_and_one_probe)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *writes[8];
    unsigned i;

    open_impatient(&bs, CEPH_LAYERING);
    ceph_mode(CEPH_ANY, CEPH_WHEN_RELEASED);
    for (i = 0; i < 8; i++) {
        writes[i] = rbd_start_write(&bs, i * OBJECT, qiov);
    }
    CHECK_CONTAINS(warning_wait(), "whose OSD does not answer");
    /* The writes, and the two questions of the probe. */
    CHECK_INT(ceph_held(), 8 + 2);
    go_on(writes[0]);
    for (i = 1; i < 8; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
    }
    rbd_close(&bs);
    CHECK_INT(warnings_reported(), 0);
    qiov_free(qiov);
}

/* A read overtakes a write that waits for a replica. */
TEST(rbd_stalled_write_that_a_read_overtakes_does_not_wait_for_space)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    open_impatient(&bs, CEPH_LAYERING);
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    write = rbd_start(
        loop_default(),
        (struct rbd_request){ .op = R_WRITE, .bs = &bs, .bytes = BLOCK, .qiov = qiov, .flags = QBR_REQ_FUA });
    CHECK_CONTAINS(line_about(ceph_data(IMAGE, 0)), "whose OSD does not answer");
    go_on(write);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_stalled_flush_that_librados_holds_back_waits_for_space)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request flush = { .op = R_FLUSH, .bs = &bs }, *started;

    open_impatient(&bs, CEPH_LAYERING);
    CHECK_INT(rbd_run(flush), 0);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    CHECK_INT(rbd_write(&bs, OBJECT, qiov), 0);
    started = rbd_start(loop_default(), flush);
    CHECK_CONTAINS(line_about(ceph_data(IMAGE, 1)), " s for space to write the object ");
    go_on(started);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_stalled_write_that_grows_the_image_waits_for_space_for_the_map)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    open_impatient(&bs, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    ceph_full(EDQUOT);
    write = rbd_start_write(&bs, 2 * OBJECTS * OBJECT, qiov);
    CHECK_CONTAINS(line_about(ceph_map(IMAGE)), " s for space to write the object ");
    ceph_full(0);
    go_on(write);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_stalled_write_names_the_owner_of_the_lock)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    open_impatient(&bs, CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 7", "internal");
    ceph_stranger(ceph_header(IMAGE), 7, NULL, 0);
    write = rbd_start_write(&bs, 0, qiov);
    CHECK_CONTAINS(warning_wait(), " s for the exclusive lock, which client.9999 at ");
    ceph_stranger(NULL, 0, NULL, 0);
    ceph_lock_as(IMAGE, 0, "", "");
    go_on(write);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_stall_gets_its_second_line_also_if_the_image_is_closed_at_once)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    open_impatient(&bs, CEPH_LAYERING);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    read = start_read(&bs, 0, qiov);
    line_about(ceph_data(IMAGE, 0));
    ceph_release_all();
    CHECK_INT(rbd_finish(read), 0);
    rbd_close(&bs);
    CHECK_CONTAINS(warning_take(), "requests go on");
    qiov_free(qiov);
}
