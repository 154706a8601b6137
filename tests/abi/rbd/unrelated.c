/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The write-back of one object waits for a pool or an OSD. Whatever does not need that object goes on. */

#include "operator.h"

#define PARENT "parent"
#define WITH_MAP (CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP)

/* Objects of the clone: one that it has, one that only the parent has, and two behind the overlap. */
enum { OWN = 0, INHERITED = 1, NEW = 8, OTHER = 9 };
enum { BLOCK = 4096, CACHE = 32768 };

static void write_at(BlockDriverState *bs, int64_t offset, uint64_t position, unsigned flags)
{
    QEMUIOVector *block = qiov_bytes(BLOCK, position);

    CHECK_INT(rbd_run((struct rbd_request) {
        .op = R_WRITE, .bs = bs, .offset = offset, .bytes = BLOCK, .qiov = block, .flags = flags }), 0);
    qiov_free(block);
}

static struct rbd_request *start_flush(BlockDriverState *bs)
{
    return rbd_start(loop_default(), (struct rbd_request) { .op = R_FLUSH, .bs = bs });
}

static void make_clone(uint64_t features)
{
    ceph_image(PARENT, 4 * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects(PARENT, 0, 4, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), 4 * OBJECT);
}

/* Cached bytes are written back after @age seconds. */
static void open_clone(BlockDriverState *bs, const char *age)
{
    ceph_configure("rbd_readahead_max_bytes", "0");
    /* Only a write-back may be held. */
    ceph_configure("rbd_mtime_update_interval", "0");
    ceph_configure("rbd_cache_max_dirty", "32768");
    rbd_set_dirty_age(age);
    ceph_without_sparse_reads();
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
    write_at(bs, OWN * OBJECT, 1, 0);
    CHECK_INT(rbd_finish(start_flush(bs)), 0);
}

/* Caches a write, and holds the first call of that kind that the worker makes for it. */
static void hold_write_back(BlockDriverState *bs, unsigned object, enum ceph_call call)
{
    ceph_mode(call, CEPH_WHEN_RELEASED);
    write_at(bs, object * OBJECT, 2, 0);
    ceph_wait_for_held(1);
    ceph_mode(call, CEPH_ON_THREAD);
}

/* Writes more than the cache holds, to @count objects, while the write-back of @held waits. */
static void overflow_cache(BlockDriverState *bs, unsigned held, unsigned first, unsigned count)
{
    int64_t at;

    for (at = 0; at < count * OBJECT; at += BLOCK) {
        write_at(bs, first * OBJECT + at, 100 + at, 0);
    }
    CHECK_INT(ceph_held(), 1);
    ceph_release_all();
    rbd_close(bs);
    rbd_open_ok(bs, IMAGE_OPTIONS, 0);
    check_image(bs, held * OBJECT, BLOCK, 2);
    check_image(bs, first * OBJECT, count * OBJECT, 100);
    rbd_close(bs);
}

TEST(rbd_write_back_that_waits_for_the_parent_stops_no_other_write)
{
    BlockDriverState bs = { 0 };

    make_clone(WITH_MAP);
    open_clone(&bs, "0.01");
    hold_write_back(&bs, INHERITED, CEPH_READ);
    overflow_cache(&bs, INHERITED, NEW, 4);
}

TEST(rbd_write_back_that_waits_for_the_parent_stops_no_other_write_with_a_journal)
{
    BlockDriverState bs = { 0 };

    make_clone(WITH_MAP);
    ceph_journal(IMAGE, 16, 2);
    open_clone(&bs, "0.01");
    hold_write_back(&bs, INHERITED, CEPH_READ);
    overflow_cache(&bs, INHERITED, NEW, 4);
}

TEST(rbd_write_back_that_waits_for_the_map_stops_no_other_write)
{
    BlockDriverState bs = { 0 };

    make_clone(WITH_MAP);
    open_clone(&bs, "0.01");
    hold_write_back(&bs, NEW, CEPH_WRITE_OP);
    overflow_cache(&bs, NEW, OWN, 1);
}

TEST(rbd_write_back_that_waits_for_one_osd_stops_no_other_write)
{
    BlockDriverState bs = { 0 };

    make_clone(WITH_MAP);
    open_clone(&bs, "0.01");
    hold_write_back(&bs, OWN, CEPH_WRITE_OP);
    overflow_cache(&bs, OWN, NEW, 4);
}

/* The worker waits for the other clients before it has ever made room. */
TEST(rbd_notification_of_the_lock_that_waits_stops_no_write)
{
    BlockDriverState bs = { 0 };

    make_clone(WITH_MAP);
    ceph_mode(CEPH_NOTIFY, CEPH_WHEN_RELEASED);
    open_clone(&bs, "0.01");
    ceph_wait_for_held(1);
    ceph_mode(CEPH_NOTIFY, CEPH_ON_THREAD);
    write_at(&bs, OWN * OBJECT, 2, 0);
    overflow_cache(&bs, OWN, NEW, 4);
}

/*
 * The worker does not wait for a detached write, and no timer makes it write the objects that need a copyup.
 */
TEST(rbd_detached_write_that_waits_for_one_osd_stops_no_copyup)
{
    static const size_t halves[] = { BLOCK / 2, BLOCK / 2, 0 };
    BlockDriverState bs = { 0 };
    QEMUIOVector *scattered = qiov_bytes_in(halves, 3);
    int64_t at;

    make_clone(WITH_MAP);
    open_clone(&bs, "1000");
    hold_write_back(&bs, OWN, CEPH_WRITE_OP);
    for (at = BLOCK; at < CACHE; at += BLOCK) {
        write_at(&bs, INHERITED * OBJECT + at, at, 0);
    }
    CHECK_INT(rbd_write(&bs, (INHERITED + 1) * OBJECT, scattered), 0);
    ceph_wait_for_log(ceph_data(IMAGE, INHERITED), 1);
    overflow_cache(&bs, OWN, INHERITED, 3);
    qiov_free(scattered);
}

/*
 * A flush of @held and @object waits in a call for @held. A write with FUA has to write @object back first.
 */
static void write_beside_flush(unsigned held, enum ceph_call call, unsigned object)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *flush;
    QEMUIOVector *sector = qiov_bytes(512, 3);

    make_clone(WITH_MAP);
    open_clone(&bs, "1000");
    /* Too few bytes for the worker. */
    CHECK_INT(rbd_write(&bs, held * OBJECT, sector), 0);
    CHECK_INT(rbd_write(&bs, object * OBJECT, sector), 0);
    ceph_mode(call, CEPH_WHEN_RELEASED);
    flush = start_flush(&bs);
    ceph_wait_for_held(1);
    ceph_mode(call, CEPH_ON_THREAD);
    write_at(&bs, object * OBJECT, 4, QBR_REQ_FUA);
    ceph_release_all();
    CHECK_INT(rbd_finish(flush), 0);
    check_image(&bs, held * OBJECT, 512, 3);
    check_image(&bs, object * OBJECT, BLOCK, 4);
    rbd_close(&bs);
    qiov_free(sector);
}

TEST(rbd_flush_that_waits_for_the_parent_holds_no_other_object)
{
    write_beside_flush(INHERITED, CEPH_READ, NEW);
}

TEST(rbd_flush_that_waits_for_the_map_holds_no_other_object)
{
    write_beside_flush(NEW, CEPH_WRITE_OP, OWN);
}

/*
 * A flush of three objects from @first on waits in a call of that kind for one of them. Writes with FUA to
 * the other two reach the cluster, although each has to wait for the write-back of its object.
 */
static void write_beside_batch(unsigned first, enum ceph_call call)
{
    enum { COUNT = 3 };
    BlockDriverState bs = { 0 };
    struct rbd_request *flush, *writes[COUNT];
    QEMUIOVector *cached = qiov_bytes(512, 3), *block = qiov_bytes(BLOCK, 4);

    open_clone(&bs, "1000");
    /* Too few bytes for the worker. */
    for (unsigned i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_write(&bs, (first + i) * OBJECT, cached), 0);
    }
    ceph_mode(call, CEPH_WHEN_RELEASED);
    flush = start_flush(&bs);
    ceph_wait_for_held(COUNT);
    ceph_mode(call, CEPH_ON_THREAD);
    ceph_log_clear();
    CHECK(ceph_release(1));
    CHECK(ceph_release(1));
    for (unsigned i = 0; i < COUNT; i++) {
        writes[i] =
            rbd_start(loop_default(), (struct rbd_request){ .op = R_WRITE,
                                                            .bs = &bs,
                                                            .offset = (first + i) * OBJECT + 2 * BLOCK,
                                                            .bytes = BLOCK,
                                                            .qiov = block,
                                                            .flags = QBR_REQ_FUA });
    }
    ceph_wait_for_log(" 8192+4096", COUNT - 1);
    CHECK_INT(ceph_held(), 1);
    ceph_release_all();
    CHECK_INT(rbd_finish(flush), 0);
    for (unsigned i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
        check_image(&bs, (first + i) * OBJECT, 512, 3);
        check_image(&bs, (first + i) * OBJECT + 2 * BLOCK, BLOCK, 4);
    }
    rbd_close(&bs);
    qiov_free(cached);
    qiov_free(block);
}

TEST(rbd_copyup_that_waits_holds_no_other_copyup_of_its_flush)
{
    make_clone(WITH_MAP);
    write_beside_batch(INHERITED, CEPH_READ);
}

TEST(rbd_copyup_that_waits_holds_no_other_copyup_of_its_flush_with_a_journal)
{
    make_clone(WITH_MAP);
    ceph_journal(IMAGE, 16, 2);
    write_beside_batch(INHERITED, CEPH_READ);
}

TEST(rbd_flush_that_waits_for_one_osd_holds_no_other_object)
{
    make_clone(CEPH_LAYERING);
    write_beside_batch(NEW, CEPH_WRITE_OP);
}

/*
 * An object is in flight when the flush detaches the others, and has bytes to write when the copyup begins.
 */
TEST(rbd_flush_that_waits_for_the_parent_holds_no_object_that_it_could_not_detach)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *flush;
    QEMUIOVector *sector = qiov_bytes(512, 3);

    make_clone(WITH_MAP);
    open_clone(&bs, "1000");
    hold_write_back(&bs, OWN, CEPH_WRITE_OP);
    CHECK_INT(rbd_write(&bs, OWN * OBJECT, sector), 0);
    CHECK_INT(rbd_write(&bs, INHERITED * OBJECT, sector), 0);
    CHECK_INT(rbd_write(&bs, NEW * OBJECT, sector), 0);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    flush = start_flush(&bs);
    /* The second one is the update of the map. */
    ceph_wait_for_held(2);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    CHECK(ceph_release(0));
    CHECK(ceph_release(0));
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    write_at(&bs, OWN * OBJECT, 4, QBR_REQ_FUA);
    ceph_release_all();
    CHECK_INT(rbd_finish(flush), 0);
    check_image(&bs, OWN * OBJECT, BLOCK, 4);
    check_image(&bs, INHERITED * OBJECT, 512, 3);
    rbd_close(&bs);
    qiov_free(sector);
}

TEST(rbd_write_back_that_waits_for_the_parent_delays_no_change_of_the_metadata)
{
    BlockDriverState bs = { 0 };

    make_clone(WITH_MAP);
    open_clone(&bs, "0.01");
    hold_write_back(&bs, INHERITED, CEPH_READ);
    CHECK_INT(order_run(order_metadata("key", "value")), 0);
    CHECK_TEXT(ceph_image_metadata(IMAGE, "key"), "value");
    overflow_cache(&bs, INHERITED, OWN, 1);
}

TEST(rbd_write_back_that_waits_for_the_parent_delays_no_refresh_of_the_settings)
{
    BlockDriverState bs = { 0 };

    make_clone(WITH_MAP);
    open_clone(&bs, "0.01");
    hold_write_back(&bs, INHERITED, CEPH_READ);
    ceph_image_setting(IMAGE, "rbd_read_from_replica_policy", "balance");
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    write_at(&bs, OTHER * OBJECT, 5, QBR_REQ_FUA);
    ceph_log_clear();
    check_image(&bs, OTHER * OBJECT, BLOCK, 5);
    CHECK_CONTAINS(ceph_log(), "balance");
    ceph_release_all();
    rbd_close(&bs);
}

/* The write context changes, so this refresh has to wait. */
TEST(rbd_write_after_a_snapshot_of_another_client_keeps_it_while_a_write_back_waits)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *block = qiov_bytes(BLOCK, 6);
    struct rbd_request *write;
    unsigned reads;

    make_clone(CEPH_LAYERING);
    open_clone(&bs, "0.01");
    hold_write_back(&bs, INHERITED, CEPH_READ);
    ceph_snapshot(IMAGE, "other");
    reads = ceph_log_count("get_snapcontext");
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    write = rbd_start(loop_default(), (struct rbd_request){ .op = R_WRITE,
                                                            .bs = &bs,
                                                            .offset = OWN * OBJECT,
                                                            .bytes = BLOCK,
                                                            .qiov = block,
                                                            .flags = QBR_REQ_FUA });
    ceph_wait_for_log("get_snapcontext", reads + 1);
    ceph_release_all();
    CHECK_INT(rbd_finish(write), 0);
    check_image(&bs, OWN * OBJECT, BLOCK, 6);
    rbd_close(&bs);
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=other", 0);
    check_image(&bs, OWN * OBJECT, BLOCK, 1);
    rbd_close(&bs);
    qiov_free(block);
}

/*
 * Loses the watch while a write-back waits for the parent. No new watch can be registered until the gate
 * opens.
 */
static void lose_watch_beside_write_back(BlockDriverState *bs, uint64_t features)
{
    make_clone(features);
    open_clone(bs, "0.01");
    write_at(bs, OTHER * OBJECT, 5, QBR_REQ_FUA);
    hold_write_back(bs, INHERITED, CEPH_READ);
    ceph_close_gate(CEPH_WATCH);
    CHECK_INT(ceph_break_watches(ceph_header(IMAGE), ENOTCONN), 1);
}

TEST(rbd_write_back_that_waits_for_the_parent_stops_no_write_without_a_watch)
{
    BlockDriverState bs = { 0 };

    lose_watch_beside_write_back(&bs, WITH_MAP);
    write_at(&bs, OTHER * OBJECT, 6, QBR_REQ_FUA);
    ceph_open_gate(CEPH_WATCH);
    overflow_cache(&bs, INHERITED, OWN, 1);
}

TEST(rbd_write_back_that_waits_for_the_parent_stops_no_discard_without_a_watch)
{
    BlockDriverState bs = { 0 };

    lose_watch_beside_write_back(&bs, WITH_MAP);
    CHECK_INT(rbd_discard(&bs, OTHER * OBJECT, OBJECT), 0);
    check_hole(&bs, OTHER * OBJECT, BLOCK);
    ceph_open_gate(CEPH_WATCH);
    overflow_cache(&bs, INHERITED, OWN, 1);
}

/* The first write has read the header since the watch was lost. That says nothing about the second one. */
TEST(rbd_write_without_a_watch_keeps_a_snapshot_of_another_client_while_a_write_back_waits)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *block = qiov_bytes(BLOCK, 7);
    struct rbd_request *write;
    unsigned reads;

    lose_watch_beside_write_back(&bs, CEPH_LAYERING);
    write_at(&bs, OTHER * OBJECT, 6, QBR_REQ_FUA);
    ceph_snapshot(IMAGE, "other");
    reads = ceph_log_count("get_snapcontext");
    write = rbd_start(loop_default(), (struct rbd_request){ .op = R_WRITE,
                                                            .bs = &bs,
                                                            .offset = OTHER * OBJECT,
                                                            .bytes = BLOCK,
                                                            .qiov = block,
                                                            .flags = QBR_REQ_FUA });
    ceph_wait_for_log("get_snapcontext", reads + 1);
    ceph_release_all();
    CHECK_INT(rbd_finish(write), 0);
    ceph_open_gate(CEPH_WATCH);
    rbd_close(&bs);
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=other", 0);
    check_image(&bs, OTHER * OBJECT, BLOCK, 6);
    rbd_close(&bs);
    qiov_free(block);
}
