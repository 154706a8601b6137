/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Requests whose operations would lose data, or abort an OSD, in a pool with erasure coding. The fake cluster
 * fails a test that sends such an operation.
 */

#include "map.h"

#define WRITE_THROUGH (QBR_O_RDWR | QBR_O_NOCACHE)

enum { SECTOR = 512, PAGE = 4096, COUNT = 32 };

static void open_cached(BlockDriverState *bs)
{
    rbd_set_dirty_age("3600");
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
    /* The first flush turns the cache on. */
    CHECK_INT(rbd_flush(bs), 0);
}

static void write_every_other(BlockDriverState *bs, size_t bytes, unsigned count)
{
    for (unsigned i = 0; i < count; i++) {
        CHECK_INT(rbd_write_at(bs, 2 * i * bytes, bytes, i), 0);
    }
}

/* Reads through a new node, which has nothing cached. */
static void close_and_check_every_other(BlockDriverState *bs, size_t bytes, unsigned count)
{
    rbd_close(bs);
    rbd_open_ok(bs, IMAGE_OPTIONS, 0);
    for (unsigned i = 0; i < count; i++) {
        check_image(bs, 2 * i * bytes, bytes, i);
        check_hole(bs, (2 * i + 1) * bytes, bytes);
    }
    rbd_close(bs);
}

/* The parent has one page of data, and then zeroes up to the middle of the first object. */
static void make_clone(void)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *last = qiov_flat(1);

    /* A sparse read would take the zeroes for a hole. */
    ceph_without_sparse_reads();
    ceph_image("parent", OBJECT, ORDER, CEPH_LAYERING);
    rbd_open_ok(&bs, "pool=rbd,image=parent", WRITE_THROUGH);
    CHECK_INT(rbd_write_at(&bs, 0, PAGE, 0), 0);
    qiov_set_byte(last, 0, 0);
    CHECK_INT(rbd_write(&bs, OBJECT / 2 - 1, last), 0);
    qiov_free(last);
    rbd_close(&bs);
    ceph_image(IMAGE, OBJECT, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), OBJECT);
}

TEST(rbd_cached_sectors_of_one_page_go_out_in_separate_operations)
{
    BlockDriverState bs = { 0 };
    unsigned before;

    ceph_image(IMAGE, OBJECT, ORDER, CEPH_LAYERING);
    open_cached(&bs);
    write_every_other(&bs, SECTOR, COUNT);
    before = ceph_count(CEPH_WRITE_OP);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(ceph_count(CEPH_WRITE_OP) - before, PAGE / SECTOR / 2);
    close_and_check_every_other(&bs, SECTOR, COUNT);
}

TEST(rbd_cached_pages_of_one_object_go_out_in_one_operation)
{
    BlockDriverState bs = { 0 };
    unsigned before;

    ceph_image(IMAGE, OBJECT, ORDER, CEPH_LAYERING);
    open_cached(&bs);
    write_every_other(&bs, PAGE, OBJECT / PAGE / 2);
    before = ceph_count(CEPH_WRITE_OP);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(ceph_count(CEPH_WRITE_OP) - before, 1);
    close_and_check_every_other(&bs, PAGE, OBJECT / PAGE / 2);
}

TEST(rbd_flush_fails_if_any_operation_of_an_object_fails)
{
    ceph_image(IMAGE, OBJECT, ORDER, CEPH_LAYERING);
    for (int failing = 0; failing < PAGE / SECTOR / 2; failing++) {
        BlockDriverState bs = { 0 };

        open_cached(&bs);
        write_every_other(&bs, SECTOR, COUNT);
        ceph_fail_object(ceph_data(IMAGE, 0), CEPH_WRITE_OP, failing, 1, EIO);
        CHECK_INT(rbd_flush(&bs), -EIO);
        CHECK_INT(rbd_flush(&bs), 0);
        close_and_check_every_other(&bs, SECTOR, COUNT);
    }
}

static void nothing(void *opaque)
{
    (void)opaque;
}

TEST(rbd_sectors_of_one_page_that_wait_for_their_object_go_out_in_separate_operations)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT];
    QEMUIOVector *sectors[COUNT];

    ceph_image(IMAGE, OBJECT, ORDER, CEPH_LAYERING);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    for (unsigned i = 0; i < COUNT; i++) {
        sectors[i] = qiov_bytes(SECTOR, i);
        writes[i] = rbd_start_write(&bs, 2 * i * SECTOR, sectors[i]);
    }
    CHECK_INT(ceph_wait_for_held(2), 2);
    co_run(nothing, NULL);
    ceph_mode(CEPH_WRITE, CEPH_ON_THREAD);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    for (unsigned i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
        qiov_free(sectors[i]);
    }
    close_and_check_every_other(&bs, SECTOR, COUNT);
}

TEST(rbd_copyup_fills_the_page_between_a_sector_and_the_end_of_the_parent)
{
    BlockDriverState bs = { 0 };

    make_clone();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_write_at(&bs, OBJECT / 2 - PAGE, SECTOR, 7), 0);
    check_image(&bs, 0, PAGE, 0);
    check_image(&bs, OBJECT / 2 - PAGE, SECTOR, 7);
    check_hole(&bs, OBJECT / 2 - PAGE + SECTOR, PAGE);
    rbd_close(&bs);
}

static void zero_in_a_clone(int64_t offset, int64_t end)
{
    BlockDriverState bs = { 0 };

    make_clone();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_zero(&bs, offset, end - offset, QBR_REQ_MAY_UNMAP), 0);
    check_image(&bs, 0, offset, 0);
    check_hole(&bs, offset, end - offset);
    if (end < PAGE) {
        check_image(&bs, end, PAGE - end, end);
    }
    rbd_close(&bs);
}

TEST(rbd_copyup_for_zeroes_up_to_the_end_of_the_object_has_no_truncation)
{
    zero_in_a_clone(SECTOR, OBJECT);
}

TEST(rbd_copyup_for_zeroes_past_the_end_of_the_parent_has_no_truncation)
{
    zero_in_a_clone(SECTOR, OBJECT - PAGE);
}

TEST(rbd_copyup_for_a_sector_of_zeroes_keeps_the_rest_of_its_page)
{
    zero_in_a_clone(SECTOR, 2 * SECTOR);
}

/* Each version has data in the pages of its mask. The last version is the image's. */
static void migrate_versions(const unsigned *masks, unsigned count)
{
    BlockDriverState bs = { 0 };
    char options[100];

    ceph_image(IMAGE, OBJECT, ORDER, CEPH_LAYERING);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    for (unsigned i = 0; i < count; i++) {
        for (unsigned page = 0, before = i ? masks[i - 1] : 0; page < 8; page++) {
            if (masks[i] & ~before & 1 << page) {
                CHECK_INT(rbd_write_at(&bs, page * PAGE, PAGE, page), 0);
            } else if (before & ~masks[i] & 1 << page) {
                CHECK_INT(rbd_zero(&bs, page * PAGE, PAGE, QBR_REQ_MAY_UNMAP), 0);
            }
        }
        CHECK_INT(rbd_snapshot(&bs, (char[]) { 's', '0' + i, 0 }), 0);
    }
    rbd_close(&bs);
    ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { .order = ORDER });
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_write_at(&bs, 0, PAGE, 0), 0);
    rbd_close(&bs);
    for (unsigned i = 0; i < count; i++) {
        snprintf(options, sizeof(options), IMAGE_OPTIONS ",snapshot=s%u", i);
        rbd_open_ok(&bs, options, 0);
        for (unsigned page = 0; page < 8; page++) {
            if (masks[i] & 1 << page) {
                check_image(&bs, page * PAGE, PAGE, page);
            } else {
                check_hole(&bs, page * PAGE, PAGE);
            }
        }
        rbd_close(&bs);
    }
}

TEST(rbd_deep_copy_of_a_version_that_zeroes_all_older_data_has_no_truncation)
{
    migrate_versions((unsigned[]) { 0x01, 0x10 }, 2);
}

TEST(rbd_deep_copy_of_a_version_that_zeroes_a_page_before_its_unchanged_end_has_no_truncation)
{
    migrate_versions((unsigned[]) { 0x0e, 0x0b }, 2);
}

/* librbd would decrypt zeroes at the end of an object to garbage. */
TEST(rbd_deep_copy_of_a_shorter_version_with_new_data_replaces_the_object)
{
    size_t length = 0;

    migrate_versions((unsigned[]) { 0x82, 0x03 }, 2);
    CHECK(ceph_bytes(ceph_data(IMAGE, 0), &length));
    CHECK_INT(length, 2 * PAGE);
}

/* Flushes two sectors in each of many objects. The second one is @distance bytes after the first. */
static void flush_pairs_of_sectors(int64_t distance, unsigned operations)
{
    enum { WIDE = 100 };
    BlockDriverState bs = { 0 };
    struct rbd_request *flush;

    ceph_image(IMAGE, WIDE * OBJECT, ORDER, CEPH_LAYERING);
    open_cached(&bs);
    for (unsigned i = 0; i < WIDE; i++) {
        CHECK_INT(rbd_write_at(&bs, i * OBJECT, SECTOR, i), 0);
        CHECK_INT(rbd_write_at(&bs, i * OBJECT + distance, SECTOR, i), 0);
    }
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    flush = rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = &bs });
    co_wait_parked(flush->co, 1);
    co_run(nothing, NULL);
    CHECK_INT(ceph_held(), WIDE * operations);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(flush), 0);
    rbd_close(&bs);
}

TEST(rbd_flush_of_sectors_in_different_pages_has_all_objects_in_flight_at_once)
{
    flush_pairs_of_sectors(PAGE, 1);
}

/* The flush detaches the operations of all but its first objects. */
TEST(rbd_flush_writes_an_object_again_if_any_of_its_detached_operations_fails)
{
    enum { WIDE = 40 };

    ceph_image(IMAGE, WIDE * OBJECT, ORDER, CEPH_LAYERING);
    for (int failing = 0; failing < 2; failing++) {
        BlockDriverState bs = { 0 };

        open_cached(&bs);
        for (unsigned i = 0; i < 2 * WIDE; i++) {
            CHECK_INT(rbd_write_at(&bs, i / 2 * OBJECT + i % 2 * 2 * SECTOR, SECTOR, i + failing), 0);
        }
        ceph_fail_object(ceph_data(IMAGE, WIDE - 1), CEPH_WRITE_OP, failing, 1, EIO);
        CHECK_INT(rbd_flush(&bs), 0);
        rbd_close(&bs);
        rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
        for (unsigned i = 0; i < 2 * WIDE; i++) {
            check_image(&bs, i / 2 * OBJECT + i % 2 * 2 * SECTOR, SECTOR, i + failing);
        }
        rbd_close(&bs);
    }
}

TEST(rbd_flush_of_sectors_in_one_page_has_all_objects_in_flight_at_once)
{
    flush_pairs_of_sectors(2 * SECTOR, 2);
}

/* Writes more sectors to one object than the cache holds, while the write-back of another object waits. */
static void overfill_beside_a_stuck_object(int64_t distance)
{
    BlockDriverState bs = { 0 };

    /* Eight pages; the first one is enough to begin writing. */
    ceph_configure("rbd_cache_max_dirty", "32768");
    ceph_image(IMAGE, 2 * OBJECT, ORDER, CEPH_LAYERING);
    open_cached(&bs);
    ceph_hold_object(ceph_data(IMAGE, 0));
    CHECK_INT(rbd_write_at(&bs, 0, PAGE, 0), 0);
    CHECK_INT(ceph_wait_for_held(1), 1);
    for (unsigned i = 0; i < 8 * PAGE / SECTOR; i++) {
        CHECK_INT(rbd_write_at(&bs, OBJECT + i * distance, SECTOR, i), 0);
    }
    ceph_hold_object("");
    ceph_release_all();
    rbd_close(&bs);
}

TEST(rbd_cache_full_of_adjacent_sectors_has_room_made_beside_a_stuck_object)
{
    overfill_beside_a_stuck_object(SECTOR);
}

TEST(rbd_cache_full_of_scattered_sectors_has_room_made_beside_a_stuck_object)
{
    overfill_beside_a_stuck_object(2 * SECTOR);
}
