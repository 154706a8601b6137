/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What makes imports and exports quick. */

#include "../host/clock.h"
#include "map.h"
#include "template.h"

#define BLOCK 4096

static void check_first_write(int flags, bool is_cached)
{
    BlockDriverState bs = { 0 };

    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | flags);
    ceph_log_clear();
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), 0);
    CHECK_INT(ceph_log_count("write rbd_data."), !is_cached);
    rbd_close(&bs);
    CHECK_INT(ceph_log_count("write rbd_data."), 1);
}

TEST(rbd_writes_that_no_guest_relies_on_are_cached_at_once)
{
    mapped_image();
    check_first_write(0, false);
    check_first_write(QBR_O_NO_FLUSH, true);
    is_qemu_img = true;
    check_first_write(0, true);
    check_first_write(QBR_O_NOCACHE, false);
}

/* The node owns the lock, and has found the hole behind the first block of the object 1. */
static void begin_copy(BlockDriverState *bs)
{
    mapped_node(bs);
    CHECK_INT(rbd_zero(bs, OBJECT, BLOCK, 0), 0);
    CHECK_INT(rbd_write_at(bs, OBJECT + BLOCK, BLOCK, 1), 0);
}

TEST(rbd_zeroes_between_the_writes_of_a_copy_take_no_operation)
{
    BlockDriverState bs = { 0 };

    begin_copy(&bs);
    for (int64_t at = OBJECT + 2 * BLOCK; at < 8 * OBJECT; at += 11 * BLOCK) {
        ceph_log_clear();
        CHECK_INT(rbd_zero(&bs, at, 10 * BLOCK, 0), 0);
        CHECK_TEXT(ceph_log(), "");
        CHECK_INT(rbd_write_at(&bs, at + 10 * BLOCK, BLOCK, 2), 0);
    }
    rbd_close(&bs);
}

TEST(rbd_zeroes_reach_what_was_written_into_a_known_hole)
{
    BlockDriverState bs = { 0 };

    begin_copy(&bs);
    for (unsigned is_cached = 0; is_cached < 2; is_cached++) {
        int64_t start = (2 + 2 * is_cached) * OBJECT;

        CHECK_INT(rbd_zero(&bs, start - BLOCK, BLOCK, 0), 0);
        CHECK_INT(rbd_write_at(&bs, start + 3 * BLOCK, BLOCK, 2), 0);
        CHECK_INT(rbd_zero(&bs, start, 8 * BLOCK, 0), 0);
        check_hole(&bs, start, 8 * BLOCK);
        CHECK_INT(rbd_flush(&bs), 0);
    }
    rbd_close(&bs);
}

TEST(rbd_zeroes_reach_what_a_failed_write_has_put_into_a_known_hole)
{
    BlockDriverState bs = { 0 };

    begin_copy(&bs);
    ceph_fail_object_late("rbd_data.", CEPH_ANY, 0, 1, EPERM);
    CHECK_INT(rbd_write_at(&bs, OBJECT + 2 * BLOCK, BLOCK, 2), -EPERM);
    CHECK_INT(rbd_zero(&bs, OBJECT + 2 * BLOCK, BLOCK, 0), 0);
    check_hole(&bs, OBJECT + 2 * BLOCK, BLOCK);
    rbd_close(&bs);
}

TEST(rbd_zeroes_reach_what_another_client_has_written_into_a_known_hole)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    begin_copy(&bs);
    rbd_open_ok(&other, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_write_at(&other, OBJECT + 2 * BLOCK, BLOCK, 2), 0);
    rbd.close(&other);
    CHECK_INT(write_object(&bs, 0), 0);
    CHECK_INT(rbd_zero(&bs, OBJECT + 2 * BLOCK, BLOCK, 0), 0);
    check_hole(&bs, OBJECT + 2 * BLOCK, BLOCK);
    rbd_close(&bs);
}

TEST(rbd_zeroes_reach_what_a_rollback_has_put_into_a_known_hole)
{
    BlockDriverState bs = { 0 };

    mapped_node(&bs);
    CHECK_INT(rbd_write_at(&bs, 2 * OBJECT, BLOCK, 2), 0);
    CHECK_INT(rbd_snapshot(&bs, "old"), 0);
    CHECK_INT(rbd_discard(&bs, 2 * OBJECT, OBJECT), 0);
    CHECK_INT(rbd_zero(&bs, OBJECT, OBJECT, 0), 0);
    CHECK_INT(rbd.snapshot_goto(&bs, "old"), 0);
    CHECK_INT(rbd_zero(&bs, 2 * OBJECT, BLOCK, 0), 0);
    check_hole(&bs, 2 * OBJECT, BLOCK);
    rbd_close(&bs);
}

TEST(rbd_reader_with_a_mib_in_flight_gets_nothing_read_ahead)
{
    QEMUIOVector *all = qiov_flat(OBJECTS * OBJECT), *small = qiov_flat(BLOCK);
    struct rbd_request read = { .op = R_READ }, *first, *second;
    BlockDriverState bs = { 0 };

    template_open_clone(&bs);
    read.bs = &bs;
    ceph_hold_object(ceph_data(TEMPLATE, 0));
    read.qiov = all, read.bytes = OBJECTS * OBJECT;
    first = rbd_start(loop_default(), read);
    ceph_wait_for_held(1);
    read.qiov = small, read.bytes = BLOCK, read.offset = OBJECT + BLOCK;
    second = rbd_start(loop_default(), read);
    CHECK_INT(rbd_finish(second), 0);
    CHECK_INT(ceph_log_count(" 4096+4096 "), 1);
    ceph_hold_object("");
    ceph_release_all();
    CHECK_INT(rbd_finish(first), 0);
    rbd_close(&bs);
    qiov_free(all);
    qiov_free(small);
}

/* --- Scans ---------------------------------------------------------------------------------------------- */

/* An object of the scanned image, and a read that is too long for a usual block. */
#define MIB ((int64_t)1 << 20)
#define PIECE (MIB / 2)

/* The node has a lease. */
static void open_scanned(BlockDriverState *bs)
{
    ceph_configure("rbd_readahead_max_bytes", "524288");
    ceph_image(IMAGE, 4 * MIB, 20, MAPPED | CEPH_FAST_DIFF);
    mapped_open(bs);
    CHECK_INT(rbd_write_at(bs, MIB, MIB, MIB), 0);
    CHECK_INT(rbd_write_at(bs, 2 * MIB, MIB, 2 * MIB), 0);
    CHECK_INT(rbd_flush(bs), 0);
    for (unsigned i = 0; i < 10; i++) {
        check_image(bs, 0, 512, 0);
        clock_pass(0);
    }
    ceph_log_clear();
}

static void ask_status(BlockDriverState *bs, int64_t offset, int64_t bytes)
{
    int64_t pnum;
    struct rbd_request status = { .op = R_STATUS, .bs = bs, .mode = QBR_WANT_ZERO, .pnum = &pnum };

    status.offset = offset, status.bytes = bytes;
    CHECK_INT(rbd_run(status), QBR_BLOCK_DATA | QBR_BLOCK_OFFSET_VALID);
}

static void read_pieces(BlockDriverState *bs, int64_t start, int64_t end)
{
    for (int64_t at = start; at < end; at += PIECE) {
        check_image(bs, at, PIECE, at);
    }
}

TEST(rbd_scan_of_data_reads_each_object_once)
{
    BlockDriverState bs = { 0 };

    open_scanned(&bs);
    ask_status(&bs, MIB, 3 * MIB);
    read_pieces(&bs, MIB, 3 * MIB);
    CHECK_INT(ceph_log_count("read rbd_data."), 2);
    rbd_close(&bs);
}

/* An NBD server asks before each read. */
TEST(rbd_status_of_less_than_an_object_begins_no_scan)
{
    BlockDriverState bs = { 0 };

    open_scanned(&bs);
    ask_status(&bs, MIB, PIECE);
    read_pieces(&bs, MIB, MIB + PIECE);
    CHECK_INT(ceph_log_count("+1048576"), 0);
    CHECK_INT(ceph_log_count("+524288"), 1);
    rbd_close(&bs);
}

TEST(rbd_scan_reads_what_was_written_since_its_fetch)
{
    BlockDriverState bs = { 0 };

    open_scanned(&bs);
    ask_status(&bs, MIB, 3 * MIB);
    read_pieces(&bs, MIB, MIB + PIECE);
    CHECK_INT(ceph_log_count("+1048576"), 1);
    CHECK_INT(rbd_write_at(&bs, 2 * MIB - BLOCK, BLOCK, 7), 0);
    CHECK_INT(rbd_flush(&bs), 0);
    check_image(&bs, MIB + PIECE, PIECE - BLOCK, MIB + PIECE);
    check_image(&bs, 2 * MIB - BLOCK, BLOCK, 7);
    rbd_close(&bs);
}
