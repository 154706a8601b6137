/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * What the driver remembers of a snapshot has to be final, although a deep copy changes its objects, and
 * maintenance changes its map.
 */

#include "daemon.h"
#include "map.h"
#include "operator.h"

#include <pthread.h>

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

/*
 * Each object differs in the snapshots "old" and "new", and in the image, which has @size bytes in the end.
 */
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

/*
 * Leaves the deep copy of an object after its first step, so that all snapshots of the target have the bytes
 * of "old" there.
 */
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

/* Whether the first byte of an object is reported as zero. */
static bool is_zero(BlockDriverState *bs, unsigned object)
{
    BlockDriverState *file = NULL;
    int64_t pnum, map;
    int status = rbd_run((struct rbd_request){ .op = R_STATUS,
                                               .bs = bs,
                                               .mode = QBR_WANT_ZERO,
                                               .offset = object * OBJECT,
                                               .bytes = OBJECT,
                                               .pnum = &pnum,
                                               .map = &map,
                                               .file = &file });

    CHECK(status >= 0);
    return status & QBR_BLOCK_ZERO;
}

/* --- Bytes ---------------------------------------------------------------------------------------------- */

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

/* The target has no overlap then. */
TEST(rbd_incomplete_deep_copy_is_not_read_if_only_snapshots_of_the_source_have_bytes)
{
    BlockDriverState bs = { 0 };

    prepare(LOCKED, 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd_truncate(&bs, SIZE), 0);
    interrupt_deep_copy(&bs, 1);
    check_hole(&bs, OBJECT + PIECE, PIECE);
    rbd_close(&bs);
}

/* --- Maps ----------------------------------------------------------------------------------------------- */

/* The overlap is the same with the source and with the parent. */
TEST(rbd_status_of_a_snapshot_knows_what_a_migration_gave_it)
{
    BlockDriverState writer = { 0 }, reader = { .name = "reader" }, unwatched = { .name = "unwatched" };

    ceph_image("parent", SIZE, ORDER, MAPPED);
    ceph_image(IMAGE, SIZE, ORDER, MAPPED);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), SIZE);
    ceph_fill(ceph_data(IMAGE, 1), 0, OBJECT, OBJECT);
    ceph_snapshot(IMAGE, "new");
    ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { 0 });
    rbd_open_ok(&writer, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(write_object(&writer, 3), 0);
    rbd_open_ok(&reader, NEW, 0);
    ceph_fail(CEPH_WATCH, EACCES);
    rbd_open_ok(&unwatched, NEW, 0);
    CHECK(is_zero(&reader, 0) && !is_zero(&reader, 1) && !is_zero(&unwatched, 1));

    CHECK_INT(order_run(order_migrate()), 0);
    ceph_set_migration(IMAGE, CEPH_TARGET, CEPH_EXECUTED);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 2);
    ceph_commit_migration(IMAGE);
    /* After these reads both nodes have read the header again. */
    check_image(&reader, OBJECT, OBJECT, OBJECT);
    check_hole(&unwatched, 0, OBJECT);
    rbd_run((struct rbd_request){ .op = R_STATUS,
                                  .bs = &unwatched,
                                  .mode = QBR_WANT_ZERO,
                                  .offset = SIZE,
                                  .bytes = OBJECT,
                                  .pnum = &(int64_t){ 0 },
                                  .map = &(int64_t){ 0 },
                                  .file = &(BlockDriverState *){ NULL } });
    CHECK(is_zero(&reader, 0) && !is_zero(&reader, 1));
    CHECK(is_zero(&unwatched, 0) && !is_zero(&unwatched, 1));
    rbd.close(&unwatched);
    rbd.close(&reader);
    rbd_close(&writer);
}

/* Only object 1 has data. */
static uint64_t make_snapshot(void)
{
    ceph_image(IMAGE, SIZE, ORDER, MAPPED);
    ceph_fill(ceph_data(IMAGE, 1), 0, OBJECT, OBJECT);
    return ceph_snapshot(IMAGE, "new");
}

TEST(rbd_status_of_a_snapshot_goes_by_its_rebuilt_map)
{
    BlockDriverState bs = { 0 };
    uint64_t snapshot = make_snapshot();
    const unsigned char *map;
    size_t length;

    ceph_image("empty", SIZE, ORDER, MAPPED);
    map = ceph_bytes(ceph_map("empty"), &length);
    ceph_put(ceph_map_at(IMAGE, snapshot), map, length);
    rbd_open_ok(&bs, NEW, 0);
    CHECK(is_zero(&bs, 1));
    map = ceph_bytes(MAP, &length);
    ceph_put(ceph_map_at(IMAGE, snapshot), map, length);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    CHECK(!is_zero(&bs, 1));
    rbd_close(&bs);
}

/* The node has no watch, and has failed to load the map at its open. */
TEST(rbd_status_of_a_snapshot_does_not_go_by_a_map_that_was_created_anew)
{
    BlockDriverState bs = { 0 };

    ceph_fail_object(ceph_map_at(IMAGE, make_snapshot()), CEPH_READ_OP, 0, 1, ETIMEDOUT);
    ceph_fail(CEPH_WATCH, EACCES);
    rbd_open_ok(&bs, NEW, 0);
    ceph_map_reset(IMAGE);
    CHECK(!is_zero(&bs, 1));
    rbd_close(&bs);
}

/* --- Changes during an open ----------------------------------------------------------------------------- */

struct meanwhile {
    /* A part of the log. */
    const char *after;
    void (*change)(void);
};

static void *change_meanwhile(void *opaque)
{
    const struct meanwhile *meanwhile = opaque;

    while (!ceph_log_count(meanwhile->after)) {
        ceph_wait_for_held(1);
        ceph_release(0);
    }
    meanwhile->change();
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    ceph_release_all();
    return NULL;
}

/* Opens a node, between two of whose operations another client makes a change. */
static void open_beside(BlockDriverState *bs, const char *options, struct meanwhile meanwhile)
{
    pthread_t thread;

    ceph_log_clear();
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    CHECK_INT(pthread_create(&thread, NULL, change_meanwhile, &meanwhile), 0);
    rbd_open_ok(bs, options, 0);
    pthread_join(thread, NULL);
}

static void reset_maps(void)
{
    ceph_map_reset(IMAGE);
}

TEST(rbd_clone_does_not_go_by_a_parents_map_that_is_created_anew_during_the_open)
{
    BlockDriverState bs = { 0 };

    make_snapshot();
    make_clone();
    open_beside(&bs, CLONE, (struct meanwhile) { "rbd_header." IMAGE " snapshot_get", reset_maps });
    check_image(&bs, OBJECT, OBJECT, OBJECT);
    rbd_close(&bs);
}

static void end_execute(void)
{
    ceph_set_migration(IMAGE, CEPH_TARGET, CEPH_EXECUTED);
}

TEST(rbd_open_succeeds_if_the_migration_is_executed_meanwhile)
{
    BlockDriverState bs = { 0 };

    prepare(MAPPED, SIZE);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    rbd_become_writer(&bs);
    CHECK_INT(order_run(order_migrate()), 0);
    rbd_close(&bs);
    open_beside(&bs, NEW, (struct meanwhile) { "migration_get", end_execute });
    read_sequentially(&bs, 0);
    rbd_close(&bs);
    messages_forget();
}
