/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A clone stays open while other clients flatten its parent, and then remove what the parent was a clone of.
 * Nobody tells the clone.
 *
 * All data comes from the first objects of the grandparent at its snapshot "t".
 */

#include "map.h"

#include <pthread.h>

#include "../stats.h"

#define PARENT "parent"
#define GRANDPARENT "grandparent"
#define FILLED 8

/* The clone has that many bytes. Returns the number of the snapshot "t". */
static uint64_t make_chain_with(uint64_t features, int64_t size, uint64_t features_of_parent)
{
    uint64_t snapshot;

    ceph_image(GRANDPARENT, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects(GRANDPARENT, 0, FILLED, 0);
    snapshot = ceph_snapshot(GRANDPARENT, "t");
    ceph_image(PARENT, OBJECTS * OBJECT, ORDER, features_of_parent);
    ceph_set_parent(PARENT, GRANDPARENT, snapshot, OBJECTS * OBJECT);
    ceph_image(IMAGE, size, ORDER, features);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "s"), size);
    return snapshot;
}

static uint64_t make_chain_of(uint64_t size, uint64_t features_of_parent)
{
    return make_chain_with(CEPH_LAYERING, size, features_of_parent);
}

static uint64_t make_chain(uint64_t features_of_parent)
{
    return make_chain_of(OBJECTS * OBJECT, features_of_parent);
}

/* Opens the clone, which finds out that its parent has no objects. */
static void open_clone(BlockDriverState *bs)
{
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
    check_image(bs, 0, FILLED * OBJECT, 0);
}

/* Gives the parent, and its snapshot, all data of the grandparent: the first part of flattening it. */
static void copy_to_parent(void)
{
    BlockDriverState bs = { .name = "parent" };
    unsigned i;

    rbd_open_ok(&bs, "pool=rbd,image=" PARENT, QBR_O_RDWR);
    for (i = 0; i < FILLED; i++) {
        QEMUIOVector *qiov = qiov_bytes(512, i * OBJECT);

        CHECK_INT(rbd_write(&bs, i * OBJECT, qiov), 0);
        qiov_free(qiov);
    }
    rbd.close(&bs);
}

static void flatten_parent(void)
{
    copy_to_parent();
    ceph_set_parent(PARENT, "", 0, 0);
}

static void remove_grandparents_data(void)
{
    unsigned i;

    for (i = 0; i < FILLED; i++) {
        ceph_remove(ceph_data(GRANDPARENT, i));
    }
}

static void remove_grandparent(void)
{
    remove_grandparents_data();
    ceph_remove(ceph_header(GRANDPARENT));
}

TEST(rbd_reads_while_the_parents_are_opened_again_have_their_data)
{
    BlockDriverState bs = { 0 };
    struct loop *loop = loop_start();
    QEMUIOVector *first = qiov_flat(2 * OBJECT), *second = qiov_flat(2 * OBJECT);
    struct rbd_request *one, *other;
    unsigned reads;

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    flatten_parent();
    remove_grandparent();
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    one = rbd_start(loop_default(),
                    (struct rbd_request){ .op = R_READ, .bs = &bs, .bytes = 2 * OBJECT, .qiov = first });
    /* The parent's header says that it was flattened, and the clone's is asked next. */
    ceph_wait_for_held(1);
    ceph_release(0);
    ceph_wait_for_held(1);
    ceph_release(0);
    ceph_wait_for_held(1);
    reads = ceph_count(CEPH_READ);
    other = rbd_start(loop, (struct rbd_request) {
        .op = R_READ, .bs = &bs, .offset = 2 * OBJECT, .bytes = 2 * OBJECT, .qiov = second });
    ceph_wait_for(CEPH_READ, reads + 2);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(one), 0);
    CHECK_INT(rbd_finish(other), 0);
    check_bytes(first, 0, 2 * OBJECT, 0);
    check_bytes(second, 0, 2 * OBJECT, 2 * OBJECT);
    rbd_close(&bs);
    qiov_free(first);
    qiov_free(second);
    loop_stop(loop);
}

TEST(rbd_read_that_has_waited_for_the_reopened_parents_waits_for_no_write)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *first = qiov_flat(OBJECT), *second = qiov_flat(OBJECT), *block = qiov_bytes(512, 1);
    struct rbd_request read = { .op = R_READ, .bs = &bs, .bytes = OBJECT, .qiov = first };
    struct rbd_request *one, *other, *write;

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    flatten_parent();
    remove_grandparent();
    ceph_hold_object(ceph_header(IMAGE));
    one = rbd_start(loop_default(), read);
    ceph_wait_for_held(1);
    read.qiov = second;
    other = rbd_start(loop_default(), read);
    WAIT_UNTIL(stats_now()->totals.counts[STATS_RESTARTS] == 2);
    write = rbd_start_write(&bs, FILLED * OBJECT, block);
    co_wait_parked(write->co, 1);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    ceph_hold_object("");
    CHECK(ceph_release(0));
    CHECK_INT(rbd_finish(one), 0);
    CHECK_INT(rbd_finish(other), 0);
    check_bytes(second, 0, OBJECT, 0);
    ceph_wait_for_held(1);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(write), 0);
    rbd_close(&bs);
    qiov_free(first);
    qiov_free(second);
    qiov_free(block);
}

TEST(rbd_reads_fail_as_long_as_the_parents_can_not_be_opened_again)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(2 * OBJECT);
    unsigned i;

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    flatten_parent();
    remove_grandparent();
    ceph_fail_object(ceph_header(IMAGE), CEPH_READ_OP, 0, CEPH_FOR_EVER, ETIMEDOUT);
    for (i = 0; i < 3; i++) {
        CHECK_INT(rbd_read(&bs, 0, qiov), -ETIMEDOUT);
    }
    ceph_pass_objects();
    check_image(&bs, 0, FILLED * OBJECT, 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* Nobody has read anything since. */
TEST(rbd_shrink_after_the_parent_was_flattened_keeps_what_is_in_front_of_the_end)
{
    const int64_t size = 3 * OBJECT + 1024;
    BlockDriverState bs = { 0 };

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    flatten_parent();
    remove_grandparent();
    CHECK_INT(rbd_truncate(&bs, size), 0);
    CHECK_INT(rbd.getlength(&bs), size);
    check_image(&bs, 0, size, 0);
    CHECK_INT(rbd_truncate(&bs, 4 * OBJECT), 0);
    check_hole(&bs, size, OBJECT - 1024);
    rbd_close(&bs);
}

TEST(rbd_goto_a_smaller_snapshot_after_the_parent_was_flattened_brings_it_back)
{
    const int64_t size = 3 * OBJECT + 1024;
    BlockDriverState bs = { 0 };

    make_chain_of(size, CEPH_LAYERING);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_snapshot(&bs, "small"), 0);
    CHECK_INT(rbd_truncate(&bs, 5 * OBJECT), 0);
    check_image(&bs, 0, size, 0);
    flatten_parent();
    remove_grandparent();
    CHECK_INT(rbd.snapshot_goto(&bs, "small"), 0);
    CHECK_INT(rbd.getlength(&bs), size);
    check_image(&bs, 0, size, 0);
    rbd_close(&bs);
}

static void check_status(BlockDriverState *bs)
{
    int64_t pnum, map;

    CHECK_INT(rbd_run((struct rbd_request){ .op = R_STATUS,
                                            .bs = bs,
                                            .bytes = OBJECTS * OBJECT,
                                            .mode = QBR_WANT_ZERO,
                                            .pnum = &pnum,
                                            .map = &map }) &
                  (QBR_BLOCK_DATA | QBR_BLOCK_ZERO),
              QBR_BLOCK_DATA);
    CHECK_INT(pnum, FILLED * OBJECT);
}

/* The parent's object map is that of the time when the clone was opened. */
TEST(rbd_status_of_a_clone_whose_parent_was_flattened_knows_the_parents_data)
{
    BlockDriverState bs = { 0 };

    make_chain_with(MAPPED, OBJECTS * OBJECT, MAPPED);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_status(&bs);
    flatten_parent();
    remove_grandparent();
    check_status(&bs);
    rbd_close(&bs);
}

/*
 * The snapshot "t" was in the trash, and its last clone is flattened: its data is removed before the parent's
 * header says that it has no parent.
 */
TEST(rbd_clone_reads_its_parents_data_while_the_last_clone_of_a_snapshot_is_taken_off)
{
    BlockDriverState bs = { 0 };
    uint64_t snapshot = make_chain(CEPH_LAYERING);

    ceph_children(GRANDPARENT, snapshot, 1);
    open_clone(&bs);
    copy_to_parent();
    ceph_children(GRANDPARENT, snapshot, 0);
    remove_grandparents_data();
    check_image(&bs, 0, FILLED * OBJECT, 0);
    rbd_close(&bs);
}

/* Removes a snapshot that has no clone any more. */
static void remove_snapshot(const char *image, const char *name)
{
    BlockDriverState bs = { .name = "other" };
    char options[64];

    snprintf(options, sizeof(options), "pool=rbd,image=%s", image);
    rbd_open_ok(&bs, options, QBR_O_RDWR);
    CHECK_INT(rbd.snapshot_delete(&bs, NULL, name, NULL), 0);
    rbd.close(&bs);
}

/*
 * Then the snapshot is removed, and maybe all data of its image, which takes minutes. So long the parent's
 * header names the snapshot.
 */
TEST(rbd_clone_is_used_while_its_parent_names_a_snapshot_that_is_gone)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 1);
    unsigned i;

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    copy_to_parent();
    remove_snapshot(GRANDPARENT, "t");
    remove_grandparents_data();
    for (i = 0; i < 2; i++) {
        check_image(&bs, 0, FILLED * OBJECT, 0);
        check_hole(&bs, FILLED * OBJECT, OBJECT);
        /* Also if it is opened only now. */
        rbd_close(&bs);
        rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    }
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    CHECK_INT(rbd_write(&bs, FILLED * OBJECT, qiov), 0);
    check_image(&bs, 0, 512, 1);
    check_image(&bs, 512, OBJECT - 512, 512);
    check_image(&bs, FILLED * OBJECT, 512, 1);
    check_hole(&bs, FILLED * OBJECT + 512, OBJECT - 512);
    /* Now the parent's header says that it was flattened. */
    ceph_set_parent(PARENT, "", 0, 0);
    remove_grandparent();
    check_image(&bs, OBJECT, (FILLED - 1) * OBJECT, OBJECT);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* The same for the clone itself. */
TEST(rbd_clone_that_is_flattened_is_used_while_it_names_a_snapshot_that_is_gone)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 1);

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    fill_objects(IMAGE, 0, FILLED, 0);
    remove_snapshot(PARENT, "s");
    check_image(&bs, 0, FILLED * OBJECT, 0);
    check_hole(&bs, FILLED * OBJECT, OBJECT);
    CHECK_INT(rbd_write(&bs, (FILLED + 1) * OBJECT, qiov), 0);
    check_image(&bs, (FILLED + 1) * OBJECT, 512, 1);
    rbd_close(&bs);
    qiov_free(qiov);
}

/*
 * The clone's parent is migrated after the clone's header was read, and removed before the parent's header
 * is.
 */
TEST(rbd_clone_whose_parent_is_migrated_while_it_is_opened_again_reads_the_new_one)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(OBJECT);
    struct rbd_request *read;
    unsigned i;

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    ceph_image("new", OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("new", 0, FILLED, 0);
    remove_snapshot(PARENT, "s");
    remove_grandparents_data();
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    read = rbd_start(loop_default(),
                     (struct rbd_request){ .op = R_READ, .bs = &bs, .bytes = OBJECT, .qiov = qiov });
    /* The parent's header, which has no such snapshot, and the clone's. */
    for (i = 0; i < 2; i++) {
        ceph_wait_for_held(1);
        ceph_release(0);
    }
    ceph_wait_for_held(1);
    ceph_set_parent(IMAGE, "new", ceph_snapshot("new", "s"), OBJECTS * OBJECT);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(read), 0);
    check_bytes(qiov, 0, OBJECT, 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* A moment later the snapshot is gone, and the parent's header still names it. */
TEST(rbd_clone_waits_until_its_parent_names_no_snapshot_that_is_gone)
{
    BlockDriverState bs = { 0 };

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    copy_to_parent();
    remove_grandparents_data();
    ceph_fail_object(ceph_header(GRANDPARENT), CEPH_READ_OP, 0, 5, ENOENT);
    check_image(&bs, 0, FILLED * OBJECT, 0);
    rbd_close(&bs);
}

/* Only requests that need the parents wait for that. */
TEST(rbd_clone_writes_its_own_objects_while_its_parent_names_an_image_that_is_gone)
{
    BlockDriverState bs = { 0 };
    struct loop *loop = loop_start();
    QEMUIOVector *read = qiov_flat(512), *written = qiov_bytes(512, 1);
    struct rbd_request *waiting;

    make_chain(CEPH_LAYERING);
    fill_objects(IMAGE, FILLED, FILLED + 1, 0);
    open_clone(&bs);
    copy_to_parent();
    remove_grandparents_data();
    ceph_fail_object(ceph_header(GRANDPARENT), CEPH_READ_OP, 0, CEPH_FOR_EVER, ENOENT);
    waiting = rbd_start(loop, (struct rbd_request) { .op = R_READ, .bs = &bs, .bytes = 512, .qiov = read });
    /* It tries more than once. */
    ceph_wait_for(CEPH_READ_OP, ceph_count(CEPH_READ_OP) + 50);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    CHECK_INT(rbd_write(&bs, FILLED * OBJECT, written), 0);
    ceph_pass_objects();
    CHECK_INT(rbd_finish(waiting), 0);
    check_bytes(read, 0, 512, 0);
    check_image(&bs, FILLED * OBJECT, 512, 1);
    rbd_close(&bs);
    qiov_free(read);
    qiov_free(written);
    loop_stop(loop);
}

/* The outage has stopped the flatten, too, just before its last step. */
TEST(rbd_clone_waits_through_an_outage_while_its_parent_names_an_image_that_is_gone)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct rbd_request *read;

    ceph_setting("osd_op_complaint_time", "1000");
    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    copy_to_parent();
    remove_grandparents_data();
    ceph_fail_object(ceph_header(GRANDPARENT), CEPH_READ_OP, 0, CEPH_FOR_EVER, ENOENT);
    read = rbd_start(loop_default(),
                     (struct rbd_request){ .op = R_READ, .bs = &bs, .bytes = 512, .qiov = qiov });
    ceph_wait_for(CEPH_READ_OP, ceph_count(CEPH_READ_OP) + 50);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    outage_ends_after(31);
    ceph_wait_for(CEPH_READ_OP, ceph_count(CEPH_READ_OP) + 50);
    ceph_pass_objects();
    CHECK_INT(rbd_finish(read), 0);
    check_bytes(qiov, 0, 512, 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* Waits until what the parents' headers have said is not believed any more. */
static void wait_until_headers_are_asked(BlockDriverState *bs)
{
    QEMUIOVector *qiov = qiov_flat(512);

    ceph_fail_object(ceph_header(PARENT), CEPH_READ_OP, 0, CEPH_FOR_EVER, EBADF);
    WAIT_UNTIL(rbd_read(bs, 0, qiov) != 0);
    ceph_pass_objects();
    qiov_free(qiov);
}

/*
 * Without snapshots librbd sends none with its writes. So an object that was not written since the snapshot
 * "t" has its new data for whoever reads at that snapshot, which is gone.
 */
TEST(rbd_clone_never_reads_what_its_former_grandparent_gets)
{
    BlockDriverState bs = { 0 };

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    flatten_parent();
    remove_snapshot(GRANDPARENT, "t");
    /* Nobody is so quick. */
    wait_until_headers_are_asked(&bs);
    fill_objects(GRANDPARENT, 0, FILLED, 7);
    check_image(&bs, 0, FILLED * OBJECT, 0);
    rbd_close(&bs);
}

/* A golden image is read as quickly as an image of one's own. */
TEST(rbd_reads_from_the_direct_parent_ask_for_no_header)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    make_chain(CEPH_LAYERING);
    fill_objects(PARENT, 0, 1, 0);
    open_clone(&bs);
    ceph_log_clear();
    for (i = 0; i < 20; i++) {
        check_image(&bs, i * 512, 512, i * 512);
    }
    CHECK_INT(ceph_log_count("rbd_header"), 0);
    rbd_close(&bs);
}

/* The check of the headers takes no round trip of its own. */
TEST(rbd_read_from_a_parents_parent_checks_all_headers_at_the_same_time)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct rbd_request *read;

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    wait_until_headers_are_asked(&bs);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    read = rbd_start(loop_default(),
                     (struct rbd_request){ .op = R_READ, .bs = &bs, .bytes = 512, .qiov = qiov });
    /* The data, and two headers. */
    CHECK_INT(ceph_wait_for_held(3), 3);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(read), 0);
    check_bytes(qiov, 0, 512, 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* Also if that is an error. */
TEST(rbd_reads_from_a_parents_parent_share_the_answer_of_the_headers)
{
    enum { READS = 6, PARENTS = 2 };
    BlockDriverState bs = { 0 };
    struct rbd_request *reads[READS];
    QEMUIOVector *qiov[READS];
    unsigned i, asked;

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    for (i = 0; i < READS; i++) {
        qiov[i] = qiov_flat(512);
    }
    wait_until_headers_are_asked(&bs);
    ceph_fail_object(ceph_header(PARENT), CEPH_READ_OP, 0, CEPH_FOR_EVER, EBADF);
    ceph_mode(CEPH_READ, CEPH_IN_SUBMIT);
    ceph_mode(CEPH_STAT, CEPH_IN_SUBMIT);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    asked = ceph_count(CEPH_READ_OP);
    for (i = 0; i < READS; i++) {
        reads[i] = rbd_start(loop_default(),
                             (struct rbd_request){ .op = R_READ, .bs = &bs, .bytes = 512, .qiov = qiov[i] });
        /* It asks, or waits for who does. */
        co_wait_parked(reads[i]->co, 1);
    }
    CHECK_INT(ceph_count(CEPH_READ_OP), asked + PARENTS);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    ceph_release_all();
    for (i = 0; i < READS; i++) {
        CHECK_INT(rbd_finish(reads[i]), -EBADF);
        qiov_free(qiov[i]);
    }
    /* The first one had begun before the others had read their data. */
    CHECK_INT(ceph_count(CEPH_READ_OP), asked + 2 * PARENTS);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_pass_objects();
    check_image(&bs, 0, FILLED * OBJECT, 0);
    rbd_close(&bs);
}

/* Reads data and a hole, and copies an object up, while no operation on the header of @image is answered. */
static void work_while_header_is_away(const char *image)
{
    BlockDriverState bs = { 0 };
    int64_t pnum, map;

    make_chain_with(MAPPED, OBJECTS * OBJECT, CEPH_LAYERING);
    open_clone(&bs);
    wait_until_headers_are_asked(&bs);
    ceph_hold_object(ceph_header(image));
    check_image(&bs, 0, FILLED * OBJECT, 0);
    check_hole(&bs, FILLED * OBJECT, OBJECT);
    CHECK(rbd_run((struct rbd_request){ .op = R_STATUS,
                                        .bs = &bs,
                                        .offset = (FILLED + 1) * OBJECT,
                                        .bytes = OBJECT,
                                        .mode = QBR_WANT_ZERO,
                                        .pnum = &pnum,
                                        .map = &map }) &
          QBR_BLOCK_ZERO);
    CHECK_INT(rbd_write_at(&bs, OBJECT, 512, 1), 0);
    check_image(&bs, OBJECT + 512, OBJECT - 512, OBJECT + 512);
    /* The header was asked once, and the close does not wait for its answer. */
    CHECK_INT(ceph_held(), 1);
    rbd_close(&bs);
}

TEST(rbd_clone_works_while_the_header_of_its_parent_is_away)
{
    work_while_header_is_away(PARENT);
}

TEST(rbd_clone_works_while_the_header_of_its_grandparent_is_away)
{
    work_while_header_is_away(GRANDPARENT);
}

TEST(rbd_clone_notices_a_flatten_of_its_parent_while_the_header_of_the_grandparent_is_away)
{
    BlockDriverState bs = { 0 };

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    flatten_parent();
    remove_grandparents_data();
    ceph_hold_object(ceph_header(GRANDPARENT));
    check_image(&bs, 0, FILLED * OBJECT, 0);
    rbd_close(&bs);
}

TEST(rbd_snapshot_is_read_while_its_header_is_away)
{
    BlockDriverState bs = { 0 };

    make_chain(CEPH_LAYERING);
    rbd_open_ok(&bs, "pool=rbd,image=" GRANDPARENT ",snapshot=t", 0);
    ceph_hold_object(ceph_header(GRANDPARENT));
    ceph_close_gate(CEPH_WATCH);
    CHECK_INT(ceph_break_watches(ceph_header(GRANDPARENT), ENOTCONN), 1);
    check_image(&bs, 0, FILLED * OBJECT, 0);
    check_hole(&bs, FILLED * OBJECT, OBJECT);
    ceph_hold_object("");
    ceph_release_all();
    ceph_open_gate(CEPH_WATCH);
    rbd_close(&bs);
}

static void block(void *opaque)
{
    pthread_barrier_t *barrier = opaque;

    pthread_barrier_wait(barrier);
    pthread_barrier_wait(barrier);
}

/*
 * The answer that the clone has no such object arrives before another client flattens it, and the reader goes
 * on afterwards.
 */
TEST(rbd_slow_reader_of_a_clone_that_is_flattened_gets_its_data)
{
    BlockDriverState bs = { 0 };
    struct loop *loop = loop_start();
    QEMUIOVector *qiov = qiov_flat(512), *other = qiov_bytes(512, 0);
    pthread_barrier_t barrier;
    struct rbd_request *read;
    struct co *blocker;

    make_chain(CEPH_LAYERING);
    open_clone(&bs);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    read = rbd_start(loop, (struct rbd_request) { .op = R_READ, .bs = &bs, .bytes = 512, .qiov = qiov });
    ceph_wait_for_held(1);
    pthread_barrier_init(&barrier, NULL, 2);
    blocker = co_start(loop, block, &barrier);
    pthread_barrier_wait(&barrier);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_release_all();
    fill_objects(IMAGE, 0, FILLED, 0);
    ceph_set_parent(IMAGE, "", 0, 0);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    /* Waits until the header was read again. */
    CHECK_INT(rbd_write(&bs, (OBJECTS - 1) * OBJECT, other), 0);
    pthread_barrier_wait(&barrier);
    co_join(blocker);
    CHECK_INT(rbd_finish(read), 0);
    check_bytes(qiov, 0, 512, 0);
    rbd_close(&bs);
    pthread_barrier_destroy(&barrier);
    qiov_free(qiov);
    qiov_free(other);
    loop_stop(loop);
}

/* The same for a snapshot of the flattened image, whose reader has the map from before the flatten. */
TEST(rbd_snapshot_never_reads_what_its_former_parent_gets)
{
    BlockDriverState bs = { 0 }, writer = { .name = "parent" };
    QEMUIOVector *qiov = qiov_flat(512);
    unsigned i;

    make_chain(MAPPED);
    /* The lock is announced before the reader opens, as the announcement would make it drop its map. */
    ceph_log_clear();
    rbd_open_ok(&writer, "pool=rbd,image=" PARENT, QBR_O_RDWR);
    CHECK_INT(write_object(&writer, FILLED), 0);
    ceph_wait_for_log("notify ", 1);
    rbd_open_ok(&bs, "pool=rbd,image=" PARENT ",snapshot=s", 0);
    check_image(&bs, 0, FILLED * OBJECT, 0);
    for (i = 0; i < FILLED; i++) {
        CHECK_INT(write_object(&writer, i), 0);
    }
    ceph_set_parent(PARENT, "", 0, 0);
    remove_snapshot(GRANDPARENT, "t");
    ceph_fail_object(ceph_header(GRANDPARENT), CEPH_READ_OP, 0, CEPH_FOR_EVER, EBADF);
    WAIT_UNTIL(rbd_read(&bs, 0, qiov) != 0);
    ceph_pass_objects();
    fill_objects(GRANDPARENT, 0, FILLED, 7);
    check_image(&bs, 0, FILLED * OBJECT, 0);
    rbd.close(&writer);
    rbd_close(&bs);
    qiov_free(qiov);
}
