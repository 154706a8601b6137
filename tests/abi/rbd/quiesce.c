/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Snapshots of an image without an exclusive lock, while a node has writes that are cached or in flight. */

#include "rbd.h"

enum { BLOCK = 4096, MESSAGE_SIZE = 34 };

/* Version, length, operation, and the id of the request. */
static const unsigned char quiesce[MESSAGE_SIZE] = { 7, 1, 28, 0, 0, 0, 18 };
static const unsigned char unquiesce[MESSAGE_SIZE] = { 7, 1, 28, 0, 0, 0, 19 };

static void write_block(BlockDriverState *bs, uint64_t position)
{
    QEMUIOVector *block = qiov_bytes(BLOCK, position);

    CHECK_INT(rbd_write(bs, 0, block), 0);
    qiov_free(block);
}

/* Object 0 has the bytes of position 1 in the cluster, and those of position 2 in the node's cache. */
static void dirty_node(BlockDriverState *bs, uint64_t features)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    rbd_set_dirty_age("1000");
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
    write_block(bs, 1);
    CHECK_INT(rbd_flush(bs), 0);
    write_block(bs, 2);
}

static bool snapshot_has(uint64_t snapshot, uint64_t position)
{
    size_t length;
    const unsigned char *bytes = ceph_bytes_at(ceph_data(IMAGE, 0), snapshot, &length);

    return bytes && bytes[0] == ceph_byte(position) && bytes[1] == ceph_byte(position + 1);
}

static int tell(const unsigned char *message)
{
    CHECK_INT(ceph_tell(ceph_header(IMAGE), message, MESSAGE_SIZE), 1);
    return ceph_answer();
}

TEST(rbd_quiesce_is_acknowledged_when_cached_writes_are_durable)
{
    BlockDriverState bs = { 0 };

    dirty_node(&bs, 0);
    CHECK_INT(tell(quiesce), 0);
    CHECK(snapshot_has(ceph_snapshot(IMAGE, "one"), 2));
    tell(unquiesce);
    rbd_close(&bs);
}

TEST(rbd_quiesce_waits_for_a_write_in_flight)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *block = qiov_bytes(BLOCK, 1);
    struct notification *told;
    struct rbd_request *write;

    rbd_node(&bs);
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    write = rbd_start_write(&bs, 0, block);
    ceph_wait_for_held(1);
    told = ceph_start_telling(ceph_header(IMAGE), quiesce, MESSAGE_SIZE);
    CHECK(!ceph_is_acknowledged(told));
    ceph_release_all();
    CHECK_INT(ceph_finish_telling(told), 1);
    CHECK_INT(rbd_finish(write), 0);
    rbd_close(&bs);
    qiov_free(block);
}

TEST(rbd_write_after_quiesce_waits_for_unquiesce_and_keeps_the_snapshot)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *block = qiov_bytes(BLOCK, 3);
    struct rbd_request *write;
    uint64_t snapshot;

    dirty_node(&bs, 0);
    CHECK_INT(tell(quiesce), 0);
    write = rbd_start_write(&bs, 0, block);
    /* Reads go on, and a repetition is acknowledged. */
    check_image(&bs, 0, BLOCK, 2);
    CHECK_INT(tell(quiesce), 0);
    snapshot = ceph_snapshot(IMAGE, "one");
    tell(unquiesce);
    CHECK_INT(rbd_finish(write), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(snapshot_has(snapshot, 2));
    check_image(&bs, 0, BLOCK, 3);
    rbd_close(&bs);
    qiov_free(block);
}

TEST(rbd_writes_go_on_if_no_unquiesce_comes)
{
    BlockDriverState bs = { 0 };

    dirty_node(&bs, 0);
    CHECK_INT(tell(quiesce), 0);
    write_block(&bs, 3);
    rbd_close(&bs);
}

TEST(rbd_quiesce_is_refused_while_cached_writes_cannot_be_written)
{
    BlockDriverState bs = { 0 };

    dirty_node(&bs, 0);
    ceph_fail_object("rbd_data", CEPH_WRITE_OP, 0, CEPH_FOR_EVER, EDQUOT);
    CHECK_INT(tell(quiesce), -EDQUOT);
    ceph_pass_objects();
    rbd_close(&bs);
}

TEST(rbd_quiesce_does_not_block_the_owner_of_the_lock)
{
    BlockDriverState bs = { 0 };

    dirty_node(&bs, CEPH_EXCLUSIVE_LOCK);
    tell(quiesce);
    CHECK(!ceph_was_answered());
    rbd_close(&bs);
}

TEST(rbd_snapshot_without_quiesce_is_not_changed_by_cached_writes)
{
    BlockDriverState bs = { 0 };
    uint64_t snapshot;

    dirty_node(&bs, 0);
    snapshot = ceph_snapshot(IMAGE, "one");
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK(snapshot_has(snapshot, 1));
    check_image(&bs, 0, BLOCK, 2);
    rbd_close(&bs);
}

TEST(rbd_snapshot_has_the_cached_writes_of_another_node)
{
    BlockDriverState writer = { 0 }, other = { 0 };

    dirty_node(&writer, 0);
    rbd_open_ok(&other, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_snapshot(&other, "one"), 0);
    write_block(&writer, 3);
    CHECK_INT(rbd_flush(&writer), 0);
    CHECK(snapshot_has(1, 2));
    rbd.close(&other);
    rbd_close(&writer);
}

TEST(rbd_snapshot_is_not_made_if_another_client_refuses_quiesce)
{
    static const unsigned char busy[] = { 1, 1, 4, 0, 0, 0, 0xf0, 0xff, 0xff, 0xff };
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    ceph_stranger(ceph_header(IMAGE), 1, busy, sizeof(busy));
    CHECK_INT(rbd_snapshot(&bs, "one"), -EBUSY);
    CHECK_INT(ceph_image_snapshots(IMAGE), 0);
    rbd_close(&bs);
}

TEST(rbd_snapshot_is_not_made_if_another_client_does_not_acknowledge_quiesce)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    ceph_deaf_watcher(true);
    CHECK_INT(rbd_snapshot(&bs, "one"), -ETIMEDOUT);
    CHECK_INT(ceph_image_snapshots(IMAGE), 0);
    rbd_close(&bs);
}
