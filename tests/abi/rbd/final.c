/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What the driver remembers of a snapshot has to be final, although a deep copy changes its objects, and maintenance changes its map. */

#include "daemon.h"
#include "map.h"
#include "operator.h"

#define WRITE_THROUGH (QBR_O_RDWR | QBR_O_NOCACHE)
#define LOCKED (CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK)
#define SIZE (4 * OBJECT)
#define NEW IMAGE_OPTIONS ",snapshot=new"
#define CLONE "pool=rbd,image=clone"

/* How far the bytes of each snapshot are shifted. */
enum { OLD_SHIFT = 1000, NEW_SHIFT = 2000, PIECE = 4096 };

static void write_all(BlockDriverState *bs, uint64_t shift)
{
    QEMUIOVector *qiov = qiov_bytes(SIZE, shift);

    CHECK_INT(rbd_write(bs, 0, qiov), 0);
    qiov_free(qiov);
}

/* Each object differs in the snapshots "old" and "new", and in the image, which has @size bytes in the end. */
static void prepare(uint64_t features, int64_t size)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rbd_readahead_max_bytes", "8192");
    ceph_image(IMAGE, SIZE, ORDER, features);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    write_all(&bs, OLD_SHIFT);
    CHECK_INT(rbd_snapshot(&bs, "old"), 0);
    write_all(&bs, NEW_SHIFT);
    CHECK_INT(rbd_snapshot(&bs, "new"), 0);
    write_all(&bs, 0);
    CHECK_INT(rbd_truncate(&bs, size), 0);
    rbd_close(&bs);
    ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { 0 });
}

static void make_clone(void)
{
    ceph_image("clone", SIZE, ORDER, CEPH_LAYERING);
    ceph_set_parent("clone", IMAGE, ceph_snapshot_id(IMAGE, "new"), SIZE);
}

/* Leaves the deep copy of an object after its first step, so that all snapshots of the target have the bytes of "old" there. */
static void interrupt_deep_copy(BlockDriverState *writer, unsigned object)
{
    size_t length;

    ceph_fail_object(ceph_data(IMAGE, object), CEPH_WRITE_OP, 1, CEPH_FOR_EVER, EIO);
    CHECK_INT(write_object(writer, object), -EIO);
    ceph_pass_objects();
    CHECK_INT(*ceph_bytes(ceph_data(IMAGE, object), &length), ceph_byte(object * OBJECT + OLD_SHIFT));
}

static void read_sequentially(BlockDriverState *bs, unsigned object)
{
    int64_t offset;

    for (offset = object * OBJECT; offset < (object + 1) * OBJECT; offset += PIECE) {
        check_image(bs, offset, PIECE, offset + NEW_SHIFT);
    }
}

/* --- Bytes ----------------------------------------------------------------------------------------------------------------- */

static void read_beside_a_deep_copy(const char *options, uint64_t features)
{
    BlockDriverState writer = { 0 }, reader = { .name = "reader" };

    prepare(features, SIZE);
    make_clone();
    rbd_open_ok(&writer, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(write_object(&writer, 0), 0);
    interrupt_deep_copy(&writer, 1);
    rbd_open_ok(&reader, options, 0);
    read_sequentially(&reader, 0);
    /* The cluster answers in order, so all that was read ahead has arrived after this. */
    check_image(&reader, OBJECT, OBJECT, OBJECT + NEW_SHIFT);
    CHECK_INT(write_object(&writer, 1), 0);
    read_sequentially(&reader, 1);
    rbd.close(&reader);
    rbd_close(&writer);
}

TEST(rbd_read_ahead_of_a_snapshot_keeps_nothing_of_an_incomplete_deep_copy)
{
    read_beside_a_deep_copy(NEW, MAPPED);
}

TEST(rbd_read_ahead_of_a_parent_keeps_nothing_of_an_incomplete_deep_copy)
{
    read_beside_a_deep_copy(CLONE, LOCKED);
}

/* The daemon would keep the file for all clients of the host. */
TEST(rbd_parent_cache_is_not_asked_for_an_object_whose_deep_copy_is_incomplete)
{
    daemon_start(DAEMON_WARM);
    read_beside_a_deep_copy(CLONE, LOCKED);
    CHECK(daemon_requests() > 0);
    CHECK_INT(warnings_reported(), 0);
    daemon_stop();
}
