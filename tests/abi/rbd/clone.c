/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Clones: what they read from their parents, and what they copy up before they change it. */

#include "map.h"

#include <pthread.h>

#include "../stats.h"

#define PARENT "parent"
#define PARENT_OPTIONS "pool=rbd,image=" PARENT
/* A clone of the snapshot "one" of an image whose objects all have the bytes of their positions. */
#define FEATURES CEPH_LAYERING

static void make_clone(uint64_t features, uint64_t overlap)
{
    ceph_image(PARENT, OBJECTS * OBJECT, ORDER, FEATURES);
    fill_objects(PARENT, 0, 8, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), overlap);
}

static void open_clone(BlockDriverState *bs, uint64_t features)
{
    make_clone(features, OBJECTS * OBJECT);
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
}

TEST(rbd_clone_reads_its_parents_data)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, FEATURES);
    check_image(&bs, 0, 512, 0);
    check_image(&bs, OBJECT - 100, 200, OBJECT - 100);
    check_image(&bs, 0, 8 * OBJECT, 0);
    check_hole(&bs, 8 * OBJECT, OBJECT);
    rbd_close(&bs);
}

TEST(rbd_clone_sees_its_parent_up_to_the_overlap)
{
    BlockDriverState bs = { 0 };

    make_clone(FEATURES, OBJECT + 1000);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_image(&bs, OBJECT, 1000, OBJECT);
    check_hole(&bs, OBJECT + 1000, 3000);
    check_hole(&bs, 2 * OBJECT, OBJECT);
    rbd_close(&bs);
}

TEST(rbd_clone_reads_own_and_parents_objects_in_one_request)
{
    static const size_t odd[] = { 3, OBJECT, 1000, 2 * OBJECT - 1003, 0 };
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes_in(odd, 0);

    make_clone(FEATURES, OBJECTS * OBJECT);
    fill_objects(IMAGE, 1, 2, 7);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    CHECK_INT(rbd_read(&bs, 0, qiov), 0);
    check_bytes(qiov, 0, OBJECT, 0);
    check_bytes(qiov, OBJECT, OBJECT, OBJECT + 7);
    check_bytes(qiov, 2 * OBJECT, OBJECT, 2 * OBJECT);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_clone_hides_its_parent_behind_a_short_object)
{
    BlockDriverState bs = { 0 };

    make_clone(FEATURES, OBJECTS * OBJECT);
    ceph_put(ceph_data(IMAGE, 1), "", 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_hole(&bs, OBJECT, OBJECT);
    rbd_close(&bs);
}

TEST(rbd_clone_of_a_clone_reads_through_the_chain)
{
    BlockDriverState bs = { 0 };
    char name[8], parent[8] = PARENT;
    unsigned i;

    make_clone(FEATURES, OBJECTS * OBJECT);
    for (i = 0; i < 20; i++) {
        snprintf(name, sizeof(name), "c%u", i);
        ceph_image(name, OBJECTS * OBJECT, ORDER, FEATURES);
        ceph_set_parent(name, parent, i ? ceph_snapshot(parent, "s") : 1, OBJECTS * OBJECT);
        if (i == 10) {
            fill_objects(name, 3, 4, 5);
        }
        snprintf(parent, sizeof(parent), "%s", name);
    }
    rbd_open_ok(&bs, "pool=rbd,image=c19", 0);
    check_image(&bs, 0, 3 * OBJECT, 0);
    check_image(&bs, 3 * OBJECT, OBJECT, 3 * OBJECT + 5);
    check_image(&bs, 4 * OBJECT, OBJECT, 4 * OBJECT);
    rbd_close(&bs);
}

TEST(rbd_clone_whose_parent_is_missing_names_it)
{
    ceph_image(IMAGE, OBJECT, ORDER, FEATURES);
    ceph_set_parent(IMAGE, "nowhere", 4, OBJECT);
    rbd_open_fails(IMAGE_OPTIONS, 0, ENOENT, "parent image with the id 'nowhere'");
}

TEST(rbd_clone_whose_parents_snapshot_is_missing_is_not_opened)
{
    ceph_image(PARENT, OBJECT, ORDER, FEATURES);
    ceph_image(IMAGE, OBJECT, ORDER, FEATURES);
    ceph_set_parent(IMAGE, PARENT, 4, OBJECT);
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, ENOENT, "snapshot 4");
}

TEST(rbd_clone_whose_parent_is_unreadable_names_it)
{
    make_clone(FEATURES, OBJECT);
    ceph_fail_object(ceph_header(PARENT), CEPH_READ_OP, 0, CEPH_FOR_EVER, EPERM);
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, EPERM, "'" PARENT "'");
}

TEST(rbd_clone_whose_parent_is_being_imported_is_not_opened)
{
    make_clone(FEATURES, OBJECT);
    ceph_set_migration(PARENT, CEPH_IMPORT, CEPH_PREPARED);
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, ENOTSUP, "imported");
}

/* A part of an object is written: the rest comes from the parent. */
static void check_copy_up(uint64_t features)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, features);
    CHECK_INT(rbd_write_at(&bs, OBJECT + 512, 512, 7), 0);
    check_image(&bs, 0, OBJECT + 512, 0);
    check_image(&bs, OBJECT + 512, 512, 7);
    check_image(&bs, OBJECT + 1024, OBJECT, OBJECT + 1024);
    CHECK_INT(ceph_log_count("create rbd_data."), 1);
    CHECK_INT(rbd_write_at(&bs, OBJECT, 512, 9), 0);
    CHECK_INT(ceph_log_count("create rbd_data."), 1);
    rbd_close(&bs);
}

TEST(rbd_first_write_of_an_object_copies_its_data_up)
{
    check_copy_up(FEATURES);
}

TEST(rbd_first_write_of_an_object_copies_its_data_up_with_a_map)
{
    check_copy_up(FEATURES | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP | CEPH_FAST_DIFF);
}

TEST(rbd_write_of_a_whole_object_copies_nothing_up)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, FEATURES);
    CHECK_INT(rbd_write_at(&bs, OBJECT, OBJECT, 7), 0);
    CHECK_INT(ceph_log_count("create rbd_data."), 0);
    check_image(&bs, OBJECT, OBJECT, 7);
    rbd_close(&bs);
}

TEST(rbd_first_writes_of_an_object_at_once_copy_up_once)
{
    BlockDriverState bs = { 0 };
    struct loop *loops[3] = { loop_start(), loop_start(), loop_start() };
    QEMUIOVector *qiov[12];
    struct rbd_request *writes[12];
    unsigned i;

    open_clone(&bs, FEATURES | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    CHECK_INT(rbd_write_at(&bs, 0, 512, 0), 0);
    ceph_log_clear();
    for (i = 0; i < 12; i++) {
        qiov[i] = qiov_bytes(512, 1000 * i);
        writes[i] = rbd_start(loops[i % 3], (struct rbd_request) {
            .op = R_WRITE, .bs = &bs, .offset = 2 * OBJECT + 1024 * i, .bytes = 512, .qiov = qiov[i] });
    }
    for (i = 0; i < 12; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
        qiov_free(qiov[i]);
    }
    CHECK_INT(ceph_log_count("create rbd_data."), 1);
    for (i = 0; i < 12; i++) {
        check_image(&bs, 2 * OBJECT + 1024 * i, 512, 1000 * i);
        check_image(&bs, 2 * OBJECT + 1024 * i + 512, 512, 2 * OBJECT + 1024 * i + 512);
    }
    rbd_close(&bs);
    for (i = 0; i < 3; i++) {
        loop_stop(loops[i]);
    }
}

/* Each needs two buffers, and the requests of a node may use 64 MiB. */
TEST(rbd_first_writes_of_large_objects_at_once_do_not_wait_for_one_another)
{
    enum { LARGE = 25, WRITES = 6 };
    BlockDriverState bs = { 0 };
    QEMUIOVector *block = qiov_bytes(512, 7);
    struct rbd_request *writes[WRITES];
    unsigned i;

    ceph_striped_image(PARENT, (uint64_t)WRITES << LARGE, LARGE, 1 << 20, 2);
    for (i = 0; i < WRITES; i++) {
        ceph_fill(ceph_data(PARENT, i), 0, 512, i);
    }
    ceph_image(IMAGE, (uint64_t)WRITES << LARGE, LARGE, FEATURES);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), (uint64_t)WRITES << LARGE);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    for (i = 0; i < WRITES; i++) {
        writes[i] = rbd_start(loop_default(), (struct rbd_request) {
            .op = R_WRITE, .bs = &bs, .offset = ((int64_t)i << LARGE) + 512, .bytes = 512, .qiov = block });
    }
    for (i = 0; i < WRITES; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
    }
    check_image(&bs, 0, 512, 0);
    check_image(&bs, 512, 512, 7);
    rbd_close(&bs);
    qiov_free(block);
}

/* Otherwise the snapshots lose their data when the image is flattened. */
TEST(rbd_snapshots_of_a_clone_get_the_data_that_is_copied_up)
{
    BlockDriverState bs = { 0 }, old = { 0 };

    open_clone(&bs, FEATURES | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP | CEPH_FAST_DIFF);
    CHECK_INT(rbd_snapshot(&bs, "old"), 0);
    CHECK_INT(rbd_write_at(&bs, 512, 512, 7), 0);
    check_image(&bs, 512, 512, 7);
    rbd_close(&bs);
    ceph_set_parent(IMAGE, "", 0, 0);
    rbd_open_ok(&old, IMAGE_OPTIONS ",snapshot=old", 0);
    check_image(&old, 0, OBJECT, 0);
    rbd_close(&old);
}

TEST(rbd_discard_never_brings_the_parents_bytes_back)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, FEATURES);
    CHECK_INT(rbd_write_at(&bs, 0, 2 * OBJECT, 7), 0);
    CHECK_INT(rbd_discard(&bs, 0, 2 * OBJECT), 0);
    check_hole(&bs, 0, 2 * OBJECT);
    CHECK_INT(rbd_zero(&bs, 2 * OBJECT + 512, OBJECT, 0), 0);
    check_image(&bs, 2 * OBJECT, 512, 2 * OBJECT);
    check_hole(&bs, 2 * OBJECT + 512, OBJECT);
    check_image(&bs, 3 * OBJECT + 512, 512, 3 * OBJECT + 512);
    rbd_close(&bs);
}

/*
 * In a full pool an object to hide the parent can't be made, and must not keep a discard from giving space
 * back.
 */
TEST(rbd_discard_in_a_full_pool_makes_no_object)
{
    BlockDriverState bs = { 0 };
    size_t length;

    open_clone(&bs, FEATURES);
    CHECK_INT(rbd_write_at(&bs, 2 * OBJECT, OBJECT, 7), 0);
    ceph_fail_object(ceph_data(IMAGE, 1), CEPH_WRITE_OP, 0, 1, EDQUOT);
    CHECK_INT(rbd_discard(&bs, OBJECT, 2 * OBJECT), 0);
    CHECK(!ceph_bytes(ceph_data(IMAGE, 1), &length));
    CHECK(ceph_bytes(ceph_data(IMAGE, 2), &length));
    CHECK_INT(length, 0);
    rbd_close(&bs);
}

/* rbd flatten of Ceph 16 skips what the map calls existing, and the parent's data is lost then. */
TEST(rbd_map_calls_no_object_existing_that_a_full_pool_has_refused)
{
    BlockDriverState bs = { 0 };
    size_t length;

    open_clone(&bs, FEATURES | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    ceph_fail_object(ceph_data(IMAGE, 1), CEPH_WRITE_OP, 0, 1, EDQUOT);
    CHECK_INT(rbd_discard(&bs, OBJECT, OBJECT), 0);
    CHECK(!ceph_bytes(ceph_data(IMAGE, 1), &length));
    check_map_state(1, CEPH_ABSENT);
    CHECK_INT(rbd_write_at(&bs, OBJECT, 512, 7), 0);
    check_map_state(1, CEPH_EXISTS);
    rbd_close(&bs);
}

static struct rbd_request *start_discard(BlockDriverState *bs, int64_t offset, int64_t bytes)
{
    return rbd_start(loop_default(),
                     (struct rbd_request){ .op = R_DISCARD, .bs = bs, .offset = offset, .bytes = bytes });
}

/*
 * Starts a discard in object 2 that a full pool refuses. When this returns its first step to correct the map
 * is held.
 */
static struct rbd_request *start_correcting(BlockDriverState *bs)
{
    struct rbd_request *discard;
    unsigned i;

    open_clone(bs, MAPPED);
    CHECK_INT(rbd_write_at(bs, 0, 512, 7), 0);
    ceph_fail_object(ceph_data(IMAGE, 2), CEPH_WRITE_OP, 0, 1, EDQUOT);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    discard = start_discard(bs, 2 * OBJECT + 4096, OBJECT - 4096);
    /* The map, the copy, and the attempt without one. */
    for (i = 0; i < 3; i++) {
        ceph_wait_for_held(1);
        CHECK(ceph_release(0));
    }
    ceph_wait_for_held(1);
    return discard;
}

TEST(rbd_write_copies_an_object_up_that_a_discard_takes_out_of_the_map_meanwhile)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(OBJECT + 512, 7);
    struct rbd_request *write, *discard = start_correcting(&bs);

    ceph_mode(CEPH_STAT, CEPH_WHEN_RELEASED);
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    write = rbd_start_write(&bs, OBJECT, qiov);
    ceph_wait_for_held(2);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    /* Object 2 is pending, and is asked for. Then object 1 is in the map, and is written. */
    CHECK(ceph_release(0));
    ceph_wait_for_held(2);
    CHECK(ceph_release(0));
    ceph_wait_for_held(2);
    CHECK(ceph_release(0));
    CHECK_INT(rbd_finish(discard), 0);
    check_map_state(2, CEPH_ABSENT);
    ceph_mode(CEPH_STAT, CEPH_ON_THREAD);
    ceph_mode(CEPH_WRITE, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(write), 0);
    check_image(&bs, OBJECT, OBJECT + 512, 7);
    check_image(&bs, 2 * OBJECT + 512, 512, 2 * OBJECT + 512);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_discard_leaves_an_object_in_the_map_whose_copy_has_timed_out)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *discard = start_correcting(&bs);

    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_pass_objects();
    ceph_delay_object(ceph_data(IMAGE, 2), CEPH_WRITE_OP, 1, 1, ETIMEDOUT);
    CHECK_INT(rbd_write_at(&bs, 2 * OBJECT, 512, 7), -ETIMEDOUT);
    ceph_release_all();
    CHECK_INT(rbd_finish(discard), 0);
    ceph_do_delayed();
    check_map_state(2, CEPH_EXISTS);
    rbd_close(&bs);
}

/* The discard leaves the copyup to the write. */
static void discard_beside_a_first_write(bool has_snapshot)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 7);
    struct rbd_request *write, *discard;

    open_clone(&bs, MAPPED);
    if (has_snapshot) {
        CHECK_INT(rbd_snapshot(&bs, "s"), 0);
    }
    ceph_log_clear();
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    write = rbd_start_write(&bs, OBJECT, qiov);
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    discard = start_discard(&bs, OBJECT + 4096, OBJECT - 4096);
    /* The discard has begun when a later request has ended. */
    CHECK_INT(rbd_flush(&bs), 0);
    ceph_release_all();
    CHECK_INT(rbd_finish(discard), 0);
    CHECK_INT(rbd_finish(write), 0);
    CHECK_INT(ceph_log_count("read rbd_data." PARENT), 1);
    check_image(&bs, OBJECT, 512, 7);
    check_image(&bs, OBJECT + 512, 4096 - 512, OBJECT + 512);
    check_hole(&bs, OBJECT + 4096, OBJECT - 4096);
    rbd_close(&bs);
    if (has_snapshot) {
        rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=s", 0);
        check_image(&bs, OBJECT, OBJECT, OBJECT);
        rbd_close(&bs);
    }
    qiov_free(qiov);
}

TEST(rbd_discards_of_a_missing_object_copy_it_once_and_then_run_side_by_side)
{
    enum { BLOCK = 4096, COUNT = 8 };
    BlockDriverState bs = { 0 };
    struct rbd_request *discards[COUNT];

    ceph_configure("rbd_discard_granularity_bytes", "4096");
    ceph_configure("rbd_mtime_update_interval", "0");
    open_clone(&bs, FEATURES | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    rbd_become_writer(&bs);
    ceph_log_clear();
    ceph_hold_object(ceph_data(IMAGE, 1));
    /* A discard that starts after the update of the map would go straight to the object. */
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    for (unsigned i = 0; i < COUNT; i++) {
        discards[i] = start_discard(&bs, OBJECT + i * BLOCK, BLOCK);
        co_wait_parked(discards[i]->co, 1);
    }
    /* The read of the parent, and then the copy. */
    CHECK_INT(ceph_wait_for_held(1), 1);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    CHECK(ceph_release(0));
    CHECK_INT(ceph_wait_for_held(1), 1);
    CHECK(ceph_release(0));
    CHECK_INT(ceph_wait_for_held(COUNT - 1), COUNT - 1);
    ceph_hold_object("");
    ceph_release_all();
    for (unsigned i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(discards[i]), 0);
    }
    CHECK_INT(ceph_log_count("read rbd_data." PARENT), 1);
    check_hole(&bs, OBJECT, COUNT * BLOCK);
    check_image(&bs, OBJECT + COUNT * BLOCK, BLOCK, OBJECT + COUNT * BLOCK);
    rbd_close(&bs);
}

/* The driver can't tell the copyups of these two objects apart. */
TEST(rbd_copyup_that_looks_at_its_object_again_records_why)
{
    enum { OTHER = 64 };
    BlockDriverState bs = { 0 };
    QEMUIOVector *sector = qiov_bytes(512, 1);
    struct rbd_request *write;

    ceph_image(PARENT, 2 * OTHER * OBJECT, ORDER, CEPH_LAYERING);
    ceph_image(IMAGE, 2 * OTHER * OBJECT, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "s"), 2 * OTHER * OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_hold_object(ceph_data(IMAGE, 1));
    write = rbd_start_write(&bs, OBJECT, sector);
    ceph_wait_for_held(1);
    CHECK_INT(rbd_write(&bs, (1 + OTHER) * OBJECT, sector), 0);
    ceph_hold_object("");
    ceph_release_all();
    CHECK_INT(rbd_finish(write), 0);
    CHECK(stats_has_event("a request starts again, as the state of an object that needs a copyup"));
    rbd_close(&bs);
    qiov_free(sector);
}

/* The discard ends in the object of the write. */
TEST(rbd_discard_frees_space_beside_a_copyup_that_waits_for_space)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 7);
    struct rbd_request *write;
    size_t length;

    ceph_configure("rbd_discard_granularity_bytes", "4096");
    open_clone(&bs, MAPPED);
    CHECK_INT(rbd_write_at(&bs, 0, OBJECT, 1), 0);
    ceph_full(EDQUOT);
    ceph_log_clear();
    write = rbd_start_write(&bs, OBJECT + 8192, qiov);
    ceph_wait_for_log("read rbd_data." PARENT, 1);
    CHECK_INT(rbd_discard(&bs, 0, OBJECT + 4096), 0);
    check_hole(&bs, 0, OBJECT);
    CHECK(!ceph_bytes(ceph_data(IMAGE, 1), &length));
    ceph_full(0);
    CHECK_INT(rbd_finish(write), 0);
    check_image(&bs, OBJECT + 8192, 512, 7);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_discard_hides_the_parent_beside_a_first_write)
{
    discard_beside_a_first_write(false);
}

TEST(rbd_discard_hides_the_parent_beside_a_first_write_and_a_snapshot)
{
    discard_beside_a_first_write(true);
}

TEST(rbd_shrink_that_cannot_read_the_parent_calls_no_missing_object_existing)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, MAPPED);
    CHECK_INT(rbd_snapshot(&bs, "s"), 0);
    ceph_fail_object(ceph_data(PARENT, 3), CEPH_READ, 0, 1, EIO);
    CHECK_INT(rbd_truncate(&bs, OBJECT), -EIO);
    check_map_state(3, CEPH_ABSENT);
    CHECK_INT(rbd_truncate(&bs, OBJECT), 0);
    rbd_close(&bs);
}

/* The cluster of the tests refuses a change of an object that the map calls unchanged. */
TEST(rbd_shrink_of_a_clone_only_asks_for_an_object_that_it_has)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, MAPPED | CEPH_FAST_DIFF);
    CHECK_INT(rbd_write_at(&bs, 3 * OBJECT, 512, 7), 0);
    CHECK_INT(rbd_snapshot(&bs, "s"), 0);
    check_map_state(3, CEPH_CLEAN);
    CHECK_INT(rbd_truncate(&bs, OBJECT), 0);
    rbd_close(&bs);
}

/* Without fast-diff another client removes a snapshot without the lock, and tells of it afterwards. */
TEST(rbd_first_write_goes_on_when_a_snapshot_was_removed_just_now)
{
    BlockDriverState bs = { 0 };
    uint64_t id;

    make_clone(MAPPED, OBJECTS * OBJECT);
    id = ceph_snapshot(IMAGE, "s");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_write_at(&bs, 0, 512, 7), 0);
    /* Its map is gone, and the header doesn't know it. */
    ceph_fail_object(ceph_map_at(IMAGE, id), CEPH_WRITE_OP, 0, 1, ENOENT);
    ceph_fail_object(ceph_header(IMAGE), CEPH_WRITE_OP, 0, 1, ENOENT);
    CHECK_INT(rbd_write_at(&bs, OBJECT, 512, 7), 0);
    check_image(&bs, OBJECT, 512, 7);
    check_image(&bs, OBJECT + 512, 512, OBJECT + 512);
    rbd_close(&bs);
}

TEST(rbd_map_calls_an_object_existing_once_its_parent_was_read)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 7);
    struct rbd_request *write;

    open_clone(&bs, FEATURES | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    CHECK_INT(rbd_write_at(&bs, 0, 512, 7), 0);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    write = rbd_start_write(&bs, OBJECT, qiov);
    ceph_wait_for_held(1);
    check_map_state(1, CEPH_ABSENT);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(write), 0);
    check_map_state(1, CEPH_EXISTS);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* The snapshot would have to get the parent's data. */
TEST(rbd_discard_in_a_full_pool_makes_no_object_for_a_snapshot)
{
    BlockDriverState bs = { 0 };
    size_t length;

    open_clone(&bs, FEATURES);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    ceph_full(EDQUOT);
    CHECK_INT(rbd_discard(&bs, OBJECT, OBJECT), 0);
    CHECK(!ceph_bytes(ceph_data(IMAGE, 1), &length));
    ceph_full(0);
    rbd_close(&bs);
}

TEST(rbd_clone_that_was_cut_and_grows_again_has_zeroes_there)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, FEATURES | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    CHECK_INT(rbd_truncate(&bs, OBJECT + 1024), 0);
    CHECK_INT(rbd_truncate(&bs, OBJECTS * OBJECT), 0);
    check_image(&bs, 0, OBJECT + 1024, 0);
    check_hole(&bs, OBJECT + 1024, 3 * OBJECT);
    CHECK_INT(rbd_write_at(&bs, OBJECT + 2048, 512, 7), 0);
    check_image(&bs, OBJECT, 1024, OBJECT);
    check_hole(&bs, OBJECT + 1024, 1024);
    rbd_close(&bs);
}

TEST(rbd_snapshot_of_a_clone_that_was_cut_keeps_the_parents_data)
{
    BlockDriverState bs = { 0 }, old = { 0 };

    open_clone(&bs, FEATURES);
    CHECK_INT(rbd_snapshot(&bs, "old"), 0);
    CHECK_INT(rbd_truncate(&bs, OBJECT + 1024), 0);
    CHECK_INT(rbd_write_at(&bs, OBJECT, 512, 7), 0);
    rbd_open_ok(&old, IMAGE_OPTIONS ",snapshot=old", 0);
    check_image(&old, 0, 8 * OBJECT, 0);
    rbd.close(&old);
    rbd_close(&bs);
}

/* The snapshots' data is copied up for them: objects that the image itself doesn't have any more. */
TEST(rbd_clone_with_snapshots_that_was_cut_has_no_objects_behind_its_end)
{
    BlockDriverState bs = { 0 };
    size_t length;
    unsigned i;

    open_clone(&bs, FEATURES | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    CHECK_INT(rbd_snapshot(&bs, "old"), 0);
    CHECK_INT(rbd_truncate(&bs, OBJECT), 0);
    for (i = 1; i < 8; i++) {
        CHECK(!ceph_bytes(ceph_data(IMAGE, i), &length));
    }
    rbd_close(&bs);
}

TEST(rbd_status_of_a_clone_tells_what_exists_somewhere)
{
    BlockDriverState bs = { 0 };
    int64_t pnum, map;

    make_clone(FEATURES | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP, OBJECTS * OBJECT);
    ceph_fill(ceph_data(IMAGE, 12), 0, OBJECT, 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_STATUS,
                                            .bs = &bs,
                                            .bytes = OBJECTS * OBJECT,
                                            .mode = QBR_WANT_ZERO,
                                            .pnum = &pnum,
                                            .map = &map }) &
                  (QBR_BLOCK_DATA | QBR_BLOCK_ZERO),
              QBR_BLOCK_DATA);
    CHECK_INT(pnum, 8 * OBJECT);
    CHECK_INT(rbd_run((struct rbd_request){ .op = R_STATUS,
                                            .bs = &bs,
                                            .offset = 8 * OBJECT,
                                            .bytes = 8 * OBJECT,
                                            .mode = QBR_WANT_ZERO,
                                            .pnum = &pnum,
                                            .map = &map }) &
                  (QBR_BLOCK_DATA | QBR_BLOCK_ZERO),
              QBR_BLOCK_ZERO);
    CHECK_INT(pnum, 4 * OBJECT);
    rbd_close(&bs);
}

/* "rbd clone" makes the image first, and then a clone of it. */
static void *give_parent(void *opaque)
{
    (void)opaque;
    ceph_wait_for(CEPH_WATCH, 1);
    ceph_set_parent(IMAGE, PARENT, 1, OBJECT);
    ceph_open_gate(CEPH_WATCH);
    return NULL;
}

TEST(rbd_image_that_becomes_a_clone_while_it_is_opened_reads_its_parent)
{
    BlockDriverState bs = { 0 };
    pthread_t thread;

    make_clone(FEATURES, 0);
    ceph_set_parent(IMAGE, "", 0, 0);
    ceph_close_gate(CEPH_WATCH);
    CHECK_INT(pthread_create(&thread, NULL, give_parent, NULL), 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    pthread_join(thread, NULL);
    check_image(&bs, 0, OBJECT, 0);
    check_hole(&bs, OBJECT, OBJECT);
    rbd_close(&bs);
}

/* Another client flattens the image, and somebody removes the parent then. */
TEST(rbd_clone_that_was_flattened_does_without_its_parent)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    open_clone(&bs, FEATURES);
    check_image(&bs, 0, 512, 0);
    fill_objects(IMAGE, 0, 8, 0);
    ceph_set_parent(IMAGE, "", 0, 0);
    ceph_remove(ceph_header(PARENT));
    for (i = 0; i < 8; i++) {
        ceph_remove(ceph_data(PARENT, i));
    }
    /* Nobody has told this client. */
    check_image(&bs, 0, 8 * OBJECT, 0);
    check_hole(&bs, 8 * OBJECT, OBJECT);
    rbd_close(&bs);
}

TEST(rbd_clone_with_maps_asks_for_no_missing_object)
{
    BlockDriverState bs = { 0 };
    uint64_t mapped = FEATURES | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP | CEPH_FAST_DIFF;

    open_clone(&bs, mapped);
    CHECK_INT(rbd_write_at(&bs, 0, 512, 0), 0);
    ceph_log_clear();
    check_image(&bs, 4 * OBJECT, 512, 4 * OBJECT);
    CHECK_INT(ceph_log_count("rbd_data."), 1);
    CHECK_INT(ceph_log_count("read rbd_data.parent.0000000000000004 0+512 @1"), 1);
    rbd_close(&bs);
}

/*
 * The first one finds out that the clone doesn't have the object. From then on both images are asked at the
 * same time.
 */
TEST(rbd_read_from_the_parent_takes_two_operations)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct rbd_request *read;

    open_clone(&bs, FEATURES);
    ceph_log_clear();
    check_image(&bs, 512, 512, 512);
    CHECK_INT(ceph_log_count("rbd_data."), 2);
    ceph_mode(CEPH_STAT, CEPH_WHEN_RELEASED);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    read = rbd_start(loop_default(), (struct rbd_request) {
        .op = R_READ, .bs = &bs, .offset = 1024, .bytes = 512, .qiov = qiov });
    CHECK_INT(ceph_wait_for_held(2), 2);
    ceph_release_all();
    CHECK_INT(rbd_finish(read), 0);
    check_bytes(qiov, 0, 512, 1024);
    CHECK_INT(ceph_log_count("rbd_data."), 4);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_read_of_a_hole_in_clone_and_parent_asks_the_clone_alone)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, FEATURES);
    check_hole(&bs, 9 * OBJECT, 512);
    ceph_log_clear();
    check_hole(&bs, 9 * OBJECT + 512, 512);
    CHECK_INT(ceph_log_count("rbd_"), 1);
    rbd_close(&bs);
}

TEST(rbd_clone_sees_what_another_client_writes_to_an_object_that_was_missing)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    open_clone(&bs, FEATURES);
    for (i = 0; i < 5; i++) {
        check_image(&bs, i * OBJECT, 512, i * OBJECT);
    }
    fill_objects(IMAGE, 0, 8, 7);
    for (i = 0; i < 8; i++) {
        check_image(&bs, i * OBJECT, 512, i * OBJECT + 7);
        CHECK_INT(rbd_write_at(&bs, i * OBJECT + 512, 512, 9), 0);
        check_image(&bs, i * OBJECT + 512, 512, 9);
        check_image(&bs, i * OBJECT + 1024, 512, i * OBJECT + 1024 + 7);
    }
    rbd_close(&bs);
}

/* Once the object was found missing there is no need to try it again. */
TEST(rbd_first_write_of_an_object_that_was_read_begins_with_the_parent)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, FEATURES);
    check_image(&bs, OBJECT, 512, OBJECT);
    ceph_log_clear();
    CHECK_INT(rbd_write_at(&bs, OBJECT, 512, 7), 0);
    CHECK_INT(ceph_log_count("assert "), 0);
    CHECK_INT(ceph_log_count("stat "), 1);
    CHECK_INT(ceph_log_count("read "), 1);
    CHECK_INT(ceph_log_count("create "), 1);
    /* What the request writes is not copied. */
    CHECK_INT(ceph_log_count(" 0+512 ["), 1);
    CHECK_INT(ceph_log_count(" 512+65024 ["), 1);
    CHECK_INT(ceph_log_count("write "), 2);
    check_image(&bs, OBJECT, 512, 7);
    check_image(&bs, OBJECT + 512, OBJECT - 512, OBJECT + 512);
    rbd_close(&bs);
}

TEST(rbd_write_keeps_a_wrongly_guessed_objects_data)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, FEATURES);
    check_image(&bs, 0, 512, 0);
    fill_objects(IMAGE, 0, 1, 7);
    CHECK_INT(rbd_write_at(&bs, 512, 512, 9), 0);
    check_image(&bs, 0, 512, 7);
    check_image(&bs, 512, 512, 9);
    check_image(&bs, 1024, OBJECT - 1024, 1024 + 7);
    rbd_close(&bs);
}

/* Another client has copied the data up, and changed it, while this one read the parent. */
static void check_race(bool has_snapshot)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 9);
    struct rbd_request *write;

    open_clone(&bs, FEATURES);
    if (has_snapshot) {
        CHECK_INT(rbd_snapshot(&bs, "old"), 0);
    }
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    write = rbd_start(loop_default(), (struct rbd_request) {
        .op = R_WRITE, .bs = &bs, .offset = OBJECT + 512, .bytes = 512, .qiov = qiov });
    ceph_wait_for_held(1);
    fill_objects(IMAGE, 1, 2, 7);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(write), 0);
    CHECK(ceph_log_count("= -17") > 0);
    check_image(&bs, OBJECT, 512, OBJECT + 7);
    check_image(&bs, OBJECT + 512, 512, 9);
    check_image(&bs, OBJECT + 1024, 512, OBJECT + 1024 + 7);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_first_write_of_an_object_that_another_client_makes_meanwhile_keeps_its_data)
{
    check_race(false);
}

TEST(rbd_first_write_beside_a_snapshot_keeps_the_data_of_another_client)
{
    check_race(true);
}

/*
 * Large objects are written in several pieces. Zeroes are left out, and the object is as long as in
 * the parent.
 */
TEST(rbd_large_object_is_copied_up_without_its_holes)
{
    enum { MIB = 1 << 20, END = 3 * MIB + 5000 };
    BlockDriverState bs = { 0 };
    char *zeroes = calloc(1, END);
    size_t length;

    ceph_image(PARENT, 8 * MIB, 22, FEATURES);
    ceph_put(ceph_data(PARENT, 0), zeroes, END);
    ceph_fill(ceph_data(PARENT, 0), 100, MIB, 0);
    ceph_fill(ceph_data(PARENT, 0), 2 * MIB - 700, 1000, 0);
    ceph_image(IMAGE, 8 * MIB, 22, FEATURES);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), 8 * MIB);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_log_clear();
    CHECK_INT(rbd_write_at(&bs, MIB - 1000, 3000, 7), 0);
    CHECK_INT(ceph_log_count("read "), 1);
    /*
     * The new bytes, which were tried before, those in front of them, two around the end of the second MiB,
     * and the last byte.
     */
    CHECK_INT(ceph_log_count("write "), 6);
    CHECK(ceph_bytes(ceph_data(IMAGE, 0), &length));
    CHECK_INT(length, END);
    check_hole(&bs, 0, 100);
    check_image(&bs, 100, MIB - 1100, 100);
    check_image(&bs, MIB - 1000, 3000, 7);
    check_hole(&bs, MIB + 2000, MIB - 2700);
    check_image(&bs, 2 * MIB - 700, 1000, 2 * MIB - 700);
    check_hole(&bs, 2 * MIB + 300, 2 * MIB);
    rbd_close(&bs);
    free(zeroes);
}

/* Whether the clone has the object is asked before there is memory for the parent's data. */
TEST(rbd_first_write_without_memory_fails_and_works_later)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 7);
    struct rbd_request *write;

    open_clone(&bs, FEATURES);
    check_image(&bs, OBJECT, 512, OBJECT);
    ceph_mode(CEPH_STAT, CEPH_WHEN_RELEASED);
    memory_runs_out(1);
    write = rbd_start_write(&bs, OBJECT, qiov);
    ceph_wait_for_held(1);
    co_wait_parked(write->co, 1);
    memory_runs_out(0);
    ceph_mode(CEPH_STAT, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(write), -ENOMEM);
    CHECK_INT(rbd_write_at(&bs, OBJECT, 512, 7), 0);
    check_image(&bs, OBJECT, 512, 7);
    check_image(&bs, OBJECT + 512, 512, OBJECT + 512);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* Its map says that it has no objects, until each gets the parent's data. */
TEST(rbd_status_of_a_snapshot_knows_what_a_flatten_gave_it)
{
    BlockDriverState bs = { 0 }, old = { 0 };
    BlockDriverState *file = NULL;
    int64_t pnum, map;
    unsigned i, round;

    open_clone(&bs, MAPPED);
    CHECK_INT(rbd_snapshot(&bs, "old"), 0);
    rbd_open_ok(&old, IMAGE_OPTIONS ",snapshot=old", 0);
    for (round = 0; round < 2; round++) {
        int status = rbd_run((struct rbd_request){ .op = R_STATUS,
                                                   .bs = &old,
                                                   .bytes = 8 * OBJECT,
                                                   .mode = QBR_WANT_ZERO,
                                                   .pnum = &pnum,
                                                   .map = &map,
                                                   .file = &file });

        CHECK_INT(status & (QBR_BLOCK_DATA | QBR_BLOCK_ZERO), QBR_BLOCK_DATA);
        for (i = 0; i < 8; i++) {
            CHECK_INT(rbd_write_at(&bs, i * OBJECT, 512, i * OBJECT), 0);
        }
        ceph_set_parent(IMAGE, "", 0, 0);
        rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &old });
    }
    rbd.close(&old);
    rbd_close(&bs);
}

TEST(rbd_goto_of_a_clone_knows_the_object_in_which_it_was_cut)
{
    BlockDriverState bs = { 0 };
    const int64_t size = 3 * OBJECT + 1024;

    ceph_image(PARENT, OBJECTS * OBJECT, ORDER, FEATURES);
    fill_objects(PARENT, 0, 8, 0);
    ceph_image(IMAGE, size, ORDER, MAPPED);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), size);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK_INT(rbd_truncate(&bs, 5 * OBJECT), 0);
    CHECK_INT(rbd.snapshot_goto(&bs, "one"), 0);
    check_map_state(3, CEPH_EXISTS);
    CHECK_INT(rbd.snapshot_delete(&bs, NULL, "one", NULL), 0);
    CHECK_INT(rbd_truncate(&bs, 3 * OBJECT), 0);
    CHECK_INT(rbd_truncate(&bs, 4 * OBJECT), 0);
    CHECK_INT(rbd_write_at(&bs, 3 * OBJECT + 2048, 512, 7), 0);
    check_hole(&bs, 3 * OBJECT, 1024);
    rbd_close(&bs);
}

/* A clone that was cut to nothing after its snapshot "before", and has one object since. */
static void open_emptied_clone(BlockDriverState *bs)
{
    open_clone(bs, MAPPED);
    CHECK_INT(rbd_snapshot(bs, "before"), 0);
    CHECK_INT(rbd_truncate(bs, 0), 0);
    CHECK_INT(rbd_truncate(bs, OBJECT), 0);
    CHECK_INT(rbd_write_at(bs, 0, OBJECT, 7), 0);
}

/* rbd flatten of such a clone lets the parent's snapshot go, and leaves its name in the clone's header. */
TEST(rbd_goto_of_a_flattened_clone_needs_no_parent_that_is_gone)
{
    BlockDriverState bs = { 0 }, parent = { 0 };

    open_emptied_clone(&bs);
    rbd_open_ok(&parent, PARENT_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd.snapshot_delete(&parent, NULL, "one", NULL), 0);
    rbd.close(&parent);
    CHECK_INT(rbd.snapshot_goto(&bs, "before"), 0);
    check_image(&bs, 0, 8 * OBJECT, 0);
    rbd_close(&bs);
}

TEST(rbd_goto_that_cannot_open_the_parent_changes_nothing)
{
    BlockDriverState bs = { 0 };

    open_emptied_clone(&bs);
    ceph_fail_object(ceph_header(PARENT), CEPH_ANY, 0, CEPH_FOR_EVER, EPERM);
    CHECK_INT(rbd.snapshot_goto(&bs, "before"), -EPERM);
    ceph_pass_objects();
    check_image(&bs, 0, OBJECT, 7);
    rbd_close(&bs);
}

TEST(rbd_parent_is_read_once_for_writes_of_one_new_object)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 7);
    struct rbd_request *first, *second;

    open_clone(&bs, FEATURES);
    check_image(&bs, 2 * OBJECT, 512, 2 * OBJECT);
    ceph_log_clear();
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    first = rbd_start_write(&bs, 2 * OBJECT, qiov);
    second = rbd_start_write(&bs, 2 * OBJECT + 4096, qiov);
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(first), 0);
    CHECK_INT(rbd_finish(second), 0);
    CHECK_INT(ceph_log_count("read rbd_data.parent"), 1);
    check_image(&bs, 2 * OBJECT, 512, 7);
    check_image(&bs, 2 * OBJECT + 4096, 512, 7);
    qiov_free(qiov);
    rbd_close(&bs);
}

TEST(rbd_object_is_copied_up_as_long_as_it_is_in_the_parent)
{
    enum { MIB = 1 << 20, END = 5000 };
    BlockDriverState bs = { 0 };
    size_t length;

    ceph_image(PARENT, 8 * MIB, 22, FEATURES);
    ceph_fill(ceph_data(PARENT, 0), 0, END, 0);
    ceph_image(IMAGE, 8 * MIB, 22, FEATURES);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), 8 * MIB);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_write_at(&bs, 100, 512, 7), 0);
    CHECK(ceph_bytes(ceph_data(IMAGE, 0), &length));
    CHECK_INT(length, END);
    rbd_close(&bs);
}

static void check_length(unsigned object, size_t expected)
{
    size_t length;

    CHECK(ceph_bytes(ceph_data(IMAGE, object), &length));
    CHECK_INT(length, expected);
}

/* As with librbd: what a change replaces doesn't count. */
TEST(rbd_zeroes_are_copied_up_only_beside_data_that_stays)
{
    enum { BLOCK = 4096 };
    static const char zeroes[3 * BLOCK];
    BlockDriverState bs = { 0 };

    /* The parent's zeroes are data, and no holes. */
    ceph_without_sparse_reads();
    ceph_image(PARENT, OBJECTS * OBJECT, ORDER, FEATURES);
    for (unsigned object = 0; object < 4; object++) {
        ceph_put(ceph_data(PARENT, object), zeroes, sizeof(zeroes));
        ceph_fill(ceph_data(PARENT, object), 0, BLOCK, 0);
    }
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, FEATURES);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), OBJECTS * OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 7), 0);
    check_length(0, BLOCK);
    CHECK_INT(rbd_zero(&bs, OBJECT, BLOCK, 0), 0);
    check_length(1, 0);
    CHECK_INT(rbd_zero(&bs, 2 * OBJECT + 2 * BLOCK, BLOCK, 0), 0);
    check_length(2, 2 * BLOCK);
    /* From the first flush on writes are cached. */
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = &bs }), 0);
    CHECK_INT(rbd_write_at(&bs, 3 * OBJECT, BLOCK, 7), 0);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = &bs }), 0);
    check_length(3, BLOCK);
    rbd_close(&bs);
}

/* As with librbd. */
TEST(rbd_object_is_copied_up_as_long_as_what_a_striped_parent_has_and_stays)
{
    enum { UNIT = 4096, REST = 1000 };
    BlockDriverState bs = { 0 };

    ceph_striped_image(PARENT, OBJECTS * OBJECT, ORDER, UNIT, 2);
    /* The units 0 and 2 of the image, the latter in part, and the units 1 and 3. */
    ceph_fill(ceph_data(PARENT, 0), 0, UNIT + REST, 0);
    ceph_fill(ceph_data(PARENT, 1), 0, 2 * UNIT, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, FEATURES);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), OBJECTS * OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_zero(&bs, 3 * UNIT, 2 * UNIT, 0), 0);
    check_length(0, 2 * UNIT + REST);
    rbd_close(&bs);
}

struct stripes {
    uint64_t unit, count;
};

/* An image whose first object set has the bytes of its positions. */
static void make_striped(const char *image, struct stripes stripes)
{
    static unsigned char bytes[OBJECT];

    ceph_striped_image(image, OBJECTS * OBJECT, ORDER, stripes.unit, stripes.count);
    for (unsigned object = 0; object < stripes.count; object++) {
        for (uint64_t at = 0; at < OBJECT; at++) {
            bytes[at] =
                ceph_byte((at / stripes.unit * stripes.count + object) * stripes.unit + at % stripes.unit);
        }
        ceph_put(ceph_data(image, object), bytes, OBJECT);
    }
}

/* A read of a striped clone takes @reads operations of its parent, and a copy-up of one object @copy_up. */
static void check_reads_of_parent(struct stripes clone, struct stripes parent, unsigned reads,
                                  unsigned copy_up)
{
    BlockDriverState bs = { 0 };

    make_striped(PARENT, parent);
    ceph_striped_image_with(IMAGE, OBJECTS * OBJECT, ORDER, clone.unit, clone.count, FEATURES);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), OBJECTS * OBJECT);
    ceph_setting("rbd_readahead_max_bytes", "0");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    ceph_log_clear();
    check_image(&bs, 100, OBJECT - 200, 100);
    CHECK_INT(ceph_log_count("read rbd_data." PARENT), reads);
    ceph_log_clear();
    CHECK_INT(rbd_write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(ceph_log_count("read rbd_data." PARENT), copy_up);
    check_image(&bs, 0, parent.count * OBJECT, 0);
    rbd_close(&bs);
}

/* As with librbd. */
TEST(rbd_striped_clone_reads_each_object_of_a_parent_with_its_layout_once)
{
    check_reads_of_parent((struct stripes) { 512, 4 }, (struct stripes) { 512, 4 }, 4, 1);
}

TEST(rbd_striped_clone_reads_each_object_of_a_parent_with_more_stripes_once)
{
    check_reads_of_parent((struct stripes) { 1024, 2 }, (struct stripes) { 512, 8 }, 8, 4);
}

TEST(rbd_striped_clone_does_not_read_the_other_stripes_of_a_plain_parent)
{
    check_reads_of_parent((struct stripes) { 4096, 2 }, (struct stripes) { OBJECT, 1 }, 1, OBJECT / 4096);
}

/* Ceph 15 could make this clone. */
TEST(rbd_clone_with_a_stripe_unit_of_one_byte_does_not_read_byte_by_byte)
{
    check_reads_of_parent((struct stripes) { 1, 4 }, (struct stripes) { OBJECT, 1 }, 1, 4);
}

TEST(rbd_copy_up_writes_small_holes_of_a_striped_parent_as_zeroes)
{
    enum { UNIT = 512 };
    BlockDriverState bs = { 0 };

    ceph_striped_image(PARENT, OBJECTS * OBJECT, ORDER, UNIT, 2);
    ceph_fill(ceph_data(PARENT, 0), 0, OBJECT, 0);
    fill_objects(PARENT, 2, 4, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, FEATURES);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), OBJECTS * OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    /* Leaves data in the buffer of the next copy-up. */
    CHECK_INT(rbd_write_at(&bs, 2 * OBJECT, 1, 0), 0);
    ceph_log_clear();
    CHECK_INT(rbd_write_at(&bs, 0, 1, 0), 0);
    /* The guest's write, which finds no object; then the parent's data and that write again. */
    CHECK(ceph_log_count("write rbd_data.") <= 3);
    check_length(0, OBJECT - UNIT);
    for (int64_t at = 0; at < OBJECT; at += 2 * UNIT) {
        check_image(&bs, at, UNIT, at / 2);
        check_hole(&bs, at + UNIT, UNIT);
    }
    rbd_close(&bs);
}

TEST(rbd_striped_target_of_a_migration_reads_each_object_once)
{
    BlockDriverState bs = { 0 };

    make_striped(IMAGE, (struct stripes) { 512, 4 });
    ceph_snapshot(IMAGE, "one");
    ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { .flatten = false });
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    ceph_log_clear();
    CHECK_INT(rbd_write_at(&bs, 0, 1, 0), 0);
    CHECK_INT(ceph_log_count("read rbd_data."), 1);
    rbd_close(&bs);
    /* This node has to find out which deep copy is complete. */
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    ceph_log_clear();
    check_image(&bs, 0, OBJECT, 0);
    CHECK_INT(ceph_log_count("read rbd_data."), 4);
    rbd_close(&bs);
}

TEST(rbd_client_that_is_blocklisted_in_a_copy_up_says_so)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, FEATURES);
    ceph_fail_object(ceph_data(IMAGE, 1), CEPH_WRITE_OP, 1, 1, ESHUTDOWN);
    CHECK_INT(rbd_write_at(&bs, OBJECT, 512, 7), -ESHUTDOWN);
    CHECK_INT(errors_reported(), 1);
    rbd_close(&bs);
}

TEST(rbd_object_that_was_written_as_a_whole_needs_no_parent)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, FEATURES);
    check_image(&bs, OBJECT, 512, OBJECT);
    CHECK_INT(rbd_write_at(&bs, OBJECT, OBJECT, 7), 0);
    ceph_log_clear();
    CHECK_INT(rbd_write_at(&bs, OBJECT, 512, 8), 0);
    CHECK_INT(ceph_log_count("read rbd_data.parent"), 0);
    rbd_close(&bs);
}
