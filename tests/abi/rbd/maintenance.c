/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The owner of the lock runs the operations of other clients, beside its guest, and keeps the lock. */

#include <pthread.h>

#include "map.h"
#include "operator.h"

#define PARENT "parent"
#define FAST (MAPPED | CEPH_FAST_DIFF | CEPH_DEEP_FLATTEN)
#define SIZE (OBJECTS * OBJECT)
#define MAPS (CEPH_OBJECT_MAP | CEPH_FAST_DIFF)

/* As many objects as an operation works on at a time. */
enum { LANES = 10, BLOCK = 4096 };

static const unsigned char request_lock[] = { 7, 1, 21, 0, 0,  0, 2, 0, 0, 0, 0x0f, 0x27, 0, 0,
                                              0, 0, 0,  0, 77, 0, 0, 0, 0, 0, 0,    0,    0 };

/* A node that has written to object 0, and so owns the lock. */
static void owner_of(BlockDriverState *bs, uint64_t features)
{
    ceph_image(IMAGE, SIZE, ORDER, features);
    mapped_open(bs);
}

/* The parent has the bytes of their positions in all objects but the last two. */
static void owner_of_clone(BlockDriverState *bs, uint64_t features)
{
    ceph_image(PARENT, SIZE, ORDER, CEPH_LAYERING);
    fill_objects(PARENT, 0, OBJECTS - 2, 0);
    ceph_image(IMAGE, SIZE, ORDER, features);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), SIZE);
    mapped_open(bs);
}

static void close_owner(BlockDriverState *bs)
{
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    rbd_close(bs);
}

static bool exists(unsigned object)
{
    size_t length;

    return ceph_bytes(ceph_data(IMAGE, object), &length) != NULL;
}

static void write_zeroes_as_data(BlockDriverState *bs, int64_t offset, size_t bytes)
{
    QEMUIOVector *qiov = qiov_flat(bytes);

    memset(qiov->iov->iov_base, 0, bytes);
    CHECK_INT(rbd_write(bs, offset, qiov), 0);
    qiov_free(qiov);
}

/* Begins a flatten, all of whose lanes then wait for their reads of the parent. */
static struct order start_slow_flatten(void)
{
    struct order order = order_flatten();

    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    CHECK_INT(order_send(&order), 0);
    /* The first read looks for a LUKS header. */
    ceph_wait_for_held(1);
    ceph_release(0);
    CHECK_INT(ceph_wait_for_held(LANES), LANES);
    return order;
}

static void release_reads(void)
{
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_release_all();
}

static void check_flattened(BlockDriverState *bs)
{
    CHECK_INT(ceph_image_overlap(IMAGE), 0);
    check_image(bs, BLOCK, (OBJECTS - 2) * OBJECT - BLOCK, BLOCK);
    check_hole(bs, (OBJECTS - 2) * OBJECT, 2 * OBJECT);
    CHECK(!exists(OBJECTS - 1));
}

/* --- The protocol --------------------------------------------------------------------------------------- */

TEST(rbd_client_without_the_lock_does_not_answer_a_request)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(order_run(order_rebuild()), NO_OWNER);
    rbd_close(&bs);
}

TEST(rbd_request_that_comes_again_is_not_run_again)
{
    BlockDriverState bs = { 0 };
    struct order order = order_snap_create("one", 0, 0);

    owner_of(&bs, FAST);
    CHECK_INT(order_send(&order), 0);
    CHECK_INT(order_result(&order, 1), 0);
    CHECK_INT(order_send(&order), 0);
    CHECK_INT(order_result(&order, 2), 0);
    CHECK_INT(ceph_log_count("snapshot_add"), 1);
    close_owner(&bs);
}

TEST(rbd_request_that_has_failed_gets_its_error_again)
{
    BlockDriverState bs = { 0 };
    struct order order = order_snap_remove("none", 0);

    owner_of(&bs, FAST);
    CHECK_INT(order_run(order), -ENOENT);
    CHECK_INT(order_send(&order), -ENOENT);
    close_owner(&bs);
}

TEST(rbd_malformed_request_gets_an_error_and_changes_nothing)
{
    struct order orders[] = { order_flatten(),
                              order_resize(0, true),
                              order_snap_create("a", 0, 0),
                              order_snap_remove("a", 3),
                              order_rebuild(),
                              order_sparsify(BLOCK),
                              order_rename("b"),
                              order_features(MAPS, false),
                              order_metadata("key", "value") };
    BlockDriverState bs = { 0 };
    unsigned i;

    owner_of_clone(&bs, FAST);
    ceph_log_clear();
    for (i = 0; i < sizeof(orders) / sizeof(orders[0]); i++) {
        while (orders[i].bytes[2] > 4) {
            orders[i].bytes[2]--;
            orders[i].length--;
            CHECK_INT(order_send(&orders[i]), -EINVAL);
        }
    }
    CHECK_INT(ceph_log_count("["), 0);
    close_owner(&bs);
}

TEST(rbd_request_with_impossible_arguments_gets_an_error_and_changes_nothing)
{
    BlockDriverState bs = { 0 };

    owner_of(&bs, FAST);
    ceph_log_clear();
    CHECK_INT(order_run(order_flatten()), -EINVAL);
    CHECK_INT(order_run(order_resize(OBJECT, false)), -EINVAL);
    CHECK_INT(order_run(order_resize(UINT64_MAX, true)), -EFBIG);
    CHECK_INT(order_run(order_snap_create("", 0, 2)), -EINVAL);
    CHECK_INT(order_run(order_snap_create("a", 9, 2)), -EINVAL);
    CHECK_INT(order_run(order_sparsify(0)), -EINVAL);
    CHECK_INT(order_run(order_sparsify(3 * BLOCK)), -EINVAL);
    CHECK_INT(order_run(order_sparsify(2 * OBJECT)), -EINVAL);
    CHECK_INT(order_run(order_rename("")), -EINVAL);
    CHECK_INT(order_run(order_features(CEPH_LAYERING, false)), -EINVAL);
    CHECK_INT(order_run(order_features(CEPH_EXCLUSIVE_LOCK, false)), -EINVAL);
    CHECK_INT(ceph_log_count("["), 0);
    close_owner(&bs);
}

TEST(rbd_maintenance_is_logged_when_it_begins_and_when_it_ends)
{
    BlockDriverState bs = { 0 };

    owner_of_clone(&bs, FAST);
    CHECK_INT(order_run(order_flatten()), 0);
    CHECK_CONTAINS(info_wait(0), "rbd image 'a': flatten for client.9999 begins");
    CHECK_CONTAINS(info_wait(1), "flatten for client.9999 is done after");
    CHECK_INT(infos_reported(), 2);
    close_owner(&bs);
}

TEST(rbd_many_requests_do_not_flood_the_log)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    owner_of(&bs, FAST);
    for (i = 0; i < 50; i++) {
        CHECK_INT(order_run(order_metadata("key", "value")), 0);
    }
    CHECK_INT(infos_reported(), 60);
    CHECK_CONTAINS(info_wait(59), "not logged");
    close_owner(&bs);
}

TEST(rbd_long_operation_notifies_its_progress)
{
    BlockDriverState bs = { 0 };
    struct order order;
    uint64_t progress[2];

    owner_of_clone(&bs, FAST);
    order = start_slow_flatten();
    /* The cluster is slower than the interval of the notifications. */
    clock_pass(0.3);
    ceph_release(0);
    order_progress(&order, progress);
    CHECK(progress[0] > 0 && progress[0] < OBJECTS);
    CHECK_INT(progress[1], OBJECTS);
    release_reads();
    CHECK_INT(order_result(&order, 1), 0);
    close_owner(&bs);
}

/* --- Flatten -------------------------------------------------------------------------------------------- */

TEST(rbd_flatten_copies_all_but_zeroes_and_keeps_the_lock)
{
    BlockDriverState bs = { 0 };

    owner_of_clone(&bs, FAST);
    CHECK_INT(order_run(order_flatten()), 0);
    check_order("remove_child", "parent_detach");
    ceph_log_clear();
    check_flattened(&bs);
    CHECK_INT(ceph_log_count(PARENT), 0);
    close_owner(&bs);
}

TEST(rbd_flatten_does_not_trust_a_map_that_has_a_missing_object)
{
    BlockDriverState bs = { 0 };

    owner_of_clone(&bs, FAST);
    ceph_fail_object(ceph_data(IMAGE, 3), CEPH_WRITE_OP, 0, 1, EIO);
    CHECK_INT(write_object(&bs, 3), -EIO);
    check_map_state(3, CEPH_EXISTS);
    CHECK_INT(order_run(order_flatten()), 0);
    check_flattened(&bs);
    close_owner(&bs);
}

TEST(rbd_flatten_that_fails_keeps_the_parent)
{
    BlockDriverState bs = { 0 };

    owner_of_clone(&bs, FAST);
    ceph_fail_object(ceph_data(PARENT, 5), CEPH_READ, 0, 1, EIO);
    CHECK_INT(order_run(order_flatten()), -EIO);
    CHECK_INT(ceph_image_overlap(IMAGE), SIZE);
    CHECK_INT(order_run(order_flatten()), 0);
    check_flattened(&bs);
    close_owner(&bs);
}

TEST(rbd_flatten_changes_no_object_since_a_snapshot)
{
    BlockDriverState bs = { 0 };

    owner_of_clone(&bs, FAST);
    CHECK_INT(rbd_snapshot(&bs, "before"), 0);
    CHECK_INT(order_run(order_flatten()), 0);
    check_map_state(4, CEPH_CLEAN);
    CHECK_INT(ceph_map_state_at(IMAGE, 2, 4), CEPH_EXISTS);
    close_owner(&bs);
}

TEST(rbd_flatten_without_deep_flatten_leaves_the_parent_to_snapshots)
{
    BlockDriverState bs = { 0 };

    owner_of_clone(&bs, MAPPED);
    CHECK_INT(rbd_snapshot(&bs, "before"), 0);
    CHECK_INT(order_run(order_flatten()), 0);
    CHECK_INT(ceph_log_count("remove_child"), 0);
    check_flattened(&bs);
    close_owner(&bs);
}

TEST(rbd_guest_writes_while_a_flatten_waits_for_the_cluster)
{
    BlockDriverState bs = { 0 };
    struct order order;

    owner_of_clone(&bs, FAST);
    order = start_slow_flatten();
    CHECK_INT(write_object(&bs, 0), 0);
    CHECK_INT(order_send(&order), 0);
    CHECK_INT(ceph_held(), LANES);
    release_reads();
    CHECK_INT(order_result(&order, 1), 0);
    check_flattened(&bs);
    close_owner(&bs);
}

TEST(rbd_flatten_ends_when_the_lock_is_requested_and_runs_again_later)
{
    BlockDriverState bs = { 0 };
    struct order order;

    owner_of_clone(&bs, FAST);
    order = start_slow_flatten();
    CHECK_INT(ceph_tell(ceph_header(IMAGE), request_lock, sizeof(request_lock)), 1);
    /* The release waits for the objects in flight. Until it does, further ones begin. */
    while (ceph_lock_holder(IMAGE) && ceph_held()) {
        clock_pass(0.02);
        ceph_release_all();
    }
    release_reads();
    CHECK_INT(order_result(&order, 1), -ERESTART);
    CHECK_INT(ceph_image_overlap(IMAGE), SIZE);
    CHECK_INT(write_object(&bs, 0), 0);
    CHECK_INT(order_send(&order), 0);
    CHECK_INT(order_result(&order, 2), 0);
    check_flattened(&bs);
    close_owner(&bs);
}

/* Lets the cluster answer when a request shows that the node has stopped serving. */
static void *release_when_not_served(void *opaque)
{
    struct order probe = order_sparsify(0);

    WAIT_UNTIL(order_send(&probe) == -EOPNOTSUPP);
    release_reads();
    return opaque;
}

enum interruption { BY_CLOSE, BY_MIGRATION };

static void check_flatten_is_interrupted(enum interruption how)
{
    bool is_closed = how == BY_CLOSE;
    BlockDriverState bs = { 0 };
    struct order order;
    pthread_t cluster;

    owner_of_clone(&bs, FAST);
    order = start_slow_flatten();
    CHECK(!pthread_create(&cluster, NULL, release_when_not_served, NULL));
    if (is_closed) {
        rbd_close(&bs);
    } else {
        CHECK_INT(rbd.inactivate(&bs), 0);
    }
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    pthread_join(cluster, NULL);
    CHECK_INT(order_result(&order, 1), -ERESTART);
    CHECK_INT(ceph_image_overlap(IMAGE), SIZE);
    if (!is_closed) {
        rbd_close(&bs);
    }
}

TEST(rbd_flatten_ends_when_the_machine_migrates)
{
    check_flatten_is_interrupted(BY_MIGRATION);
}

TEST(rbd_flatten_ends_when_the_node_closes)
{
    check_flatten_is_interrupted(BY_CLOSE);
}

TEST(rbd_flatten_continues_when_the_node_becomes_read_only)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs };
    struct order order;

    owner_of_clone(&bs, FAST);
    order = start_slow_flatten();
    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    rbd.reopen_commit(&state);
    release_reads();
    CHECK_INT(order_result(&order, 1), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    rbd_close(&bs);
}

/* --- Resize --------------------------------------------------------------------------------------------- */

TEST(rbd_resize_of_another_client_changes_the_length)
{
    BlockDriverState bs = { 0 };

    owner_of(&bs, FAST);
    CHECK_INT(order_run(order_resize(2 * SIZE, false)), 0);
    CHECK_INT(rbd.getlength(&bs), 2 * SIZE);
    CHECK_INT(ceph_map_count(IMAGE), 2 * OBJECTS);
    close_owner(&bs);
}

TEST(rbd_guest_goes_on_during_a_shrink_but_not_behind_the_new_end)
{
    BlockDriverState bs = { 0 };
    struct order order = order_resize(2 * OBJECT, true);

    owner_of(&bs, FAST);
    CHECK_INT(write_object(&bs, 5), 0);
    ceph_mode(CEPH_REMOVE, CEPH_WHEN_RELEASED);
    CHECK_INT(order_send(&order), 0);
    ceph_wait_for_held(1);
    CHECK_INT(write_object(&bs, 1), 0);
    CHECK_INT(write_object(&bs, 7), -EINVAL);
    CHECK_INT(rbd_snapshot(&bs, "half"), -EBUSY);
    ceph_release_all();
    CHECK_INT(order_result(&order, 1), 0);
    CHECK_INT(write_object(&bs, 7), -EINVAL);
    CHECK(ceph_image_size(IMAGE) == 2 * OBJECT && !exists(5) && !exists(7));
    messages_forget();
    close_owner(&bs);
}

TEST(rbd_shrink_that_fails_leaves_the_size)
{
    BlockDriverState bs = { 0 };

    owner_of(&bs, FAST);
    CHECK_INT(write_object(&bs, 5), 0);
    ceph_fail_object(ceph_data(IMAGE, 5), CEPH_REMOVE, 0, 1, EIO);
    CHECK_INT(order_run(order_resize(2 * OBJECT, true)), -EIO);
    CHECK_INT(write_object(&bs, 7), 0);
    CHECK_INT(rbd.getlength(&bs), SIZE);
    close_owner(&bs);
}

/* --- Snapshots ------------------------------------------------------------------------------------------ */

TEST(rbd_snapshot_of_another_client_has_the_cached_writes)
{
    BlockDriverState bs = { 0 };
    size_t length;

    rbd_set_dirty_age("1000");
    owner_of(&bs, FAST);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = &bs }), 0);
    CHECK_INT(write_object(&bs, 3), 0);
    CHECK(!exists(3));
    CHECK_INT(order_run(order_snap_create("one", 0, 0)), 0);
    CHECK(ceph_bytes_at(ceph_data(IMAGE, 3), 1, &length));
    close_owner(&bs);
}

TEST(rbd_snapshots_of_the_same_name_differ_by_their_namespace)
{
    BlockDriverState bs = { 0 };
    char names[32];

    owner_of(&bs, FAST);
    CHECK_INT(order_run(order_snap_create("one", 0, 2)), 0);
    CHECK_INT(order_run(order_snap_create("one", 1, 2)), 0);
    CHECK_INT(order_run(order_snap_create("one", 1, 2)), -EEXIST);
    CHECK_INT(order_run(order_snap_remove("one", 1)), 0);
    CHECK_INT(order_run(order_snap_remove("one", 1)), -ENOENT);
    rbd_list(&bs, names, sizeof(names));
    CHECK_CONTAINS(names, "one");
    CHECK_INT(ceph_image_snapshots(IMAGE), 1);
    close_owner(&bs);
}

TEST(rbd_flags_of_a_request_decide_whether_a_refused_quiesce_stops_the_snapshot)
{
    static const unsigned char refusal[] = { 1, 1, 4, 0, 0, 0, 0xfb, 0xff, 0xff, 0xff };
    BlockDriverState bs = { 0 };

    owner_of(&bs, FAST);
    ceph_stranger(ceph_header(IMAGE), 5, refusal, sizeof(refusal));
    CHECK_INT(order_run(order_snap_create("required", 0, 0)), -EIO);
    CHECK_INT(order_run(order_snap_create("ignored", 0, 4)), 0);
    CHECK_INT(order_run(order_snap_create("skipped", 0, 2)), 0);
    CHECK_INT(ceph_image_snapshots(IMAGE), 2);
    close_owner(&bs);
}

TEST(rbd_mirror_snapshot_comes_and_goes_with_the_state_of_the_image)
{
    BlockDriverState bs = { 0 };
    size_t length;

    owner_of(&bs, FAST);
    CHECK_INT(order_run(order_snap_create(".mirror.primary.x", 3, 0)), 0);
    check_order("write_full rbd_mirror_snapshot.a.1.0", "mirror_image_snapshot_set_copy_progress");
    CHECK_INT(order_run(order_snap_remove(".mirror.primary.x", 3)), 0);
    CHECK(!ceph_bytes("rbd_mirror_snapshot.a.1.0", &length));
    close_owner(&bs);
}

TEST(rbd_zeroes_heed_a_mirror_snapshot_that_was_made_before_the_node_had_the_lock)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, SIZE, ORDER, CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK);
    fill_objects(IMAGE, 0, 1, 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_snapshot_of(IMAGE, ".mirror.primary.x", 3);
    CHECK_INT(rbd_zero(&bs, 0, OBJECT, 0), 0);
    CHECK_INT(ceph_log_count("remove "), 0);
    close_owner(&bs);
}

/* --- The object map, and features ----------------------------------------------------------------------- */

TEST(rbd_new_object_map_is_invalid_until_it_is_rebuilt)
{
    BlockDriverState bs = { 0 };

    owner_of(&bs, CEPH_EXCLUSIVE_LOCK);
    CHECK_INT(write_object(&bs, 2), 0);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK_INT(write_object(&bs, 2), 0);
    CHECK_INT(order_run(order_rebuild()), -EINVAL);
    CHECK_INT(order_run(order_features(CEPH_OBJECT_MAP, true)), 0);
    CHECK_INT(ceph_image_features(IMAGE), CEPH_EXCLUSIVE_LOCK | MAPS);
    CHECK(ceph_flags(IMAGE) == CEPH_INVALID && ceph_flags_at(IMAGE, 1) == CEPH_INVALID);
    CHECK_INT(write_object(&bs, 4), 0);
    CHECK_INT(order_run(order_rebuild()), 0);
    CHECK_INT(ceph_flags(IMAGE), 0);
    check_map_state(0, CEPH_CLEAN);
    check_map_state(1, CEPH_ABSENT);
    check_map_state(2, CEPH_EXISTS);
    check_map_state(4, CEPH_EXISTS);
    close_owner(&bs);
}

TEST(rbd_new_object_map_that_has_timed_out_does_not_replace_that_of_the_next_owner)
{
    BlockDriverState bs = { 0 };

    owner_of(&bs, CEPH_EXCLUSIVE_LOCK);
    /* The first operation locks the map. */
    ceph_delay_object(MAP, CEPH_WRITE_OP, 1, 1, ETIMEDOUT);
    CHECK_INT(order_run(order_features(CEPH_OBJECT_MAP, true)), -ETIMEDOUT);
    rbd_close(&bs);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 1", "internal");
    ceph_map_lock_as(IMAGE, CEPH_STRANGER);
    ceph_do_delayed();
    CHECK_INT(ceph_map_count(IMAGE), -1);
}

TEST(rbd_rebuild_keeps_an_object_that_is_written_after_it_was_missing)
{
    BlockDriverState bs = { 0 };
    struct order order = order_rebuild();

    owner_of(&bs, CEPH_EXCLUSIVE_LOCK);
    CHECK_INT(order_run(order_features(MAPS, true)), 0);
    ceph_mode(CEPH_STAT, CEPH_WHEN_RELEASED);
    CHECK_INT(order_send(&order), 0);
    ceph_wait_for_held(LANES);
    ceph_release(3);
    ceph_wait_for_held(LANES);
    CHECK_INT(write_object(&bs, 3), 0);
    ceph_mode(CEPH_STAT, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(order_result(&order, 1), 0);
    check_map_state(3, CEPH_EXISTS);
    close_owner(&bs);
}

/*
 * The rebuild may find an object that the guest then discards. Its next write does not update the stored map.
 */
TEST(rbd_valid_map_is_invalid_while_it_is_rebuilt)
{
    BlockDriverState bs = { 0 };
    struct order order = order_rebuild();

    owner_of(&bs, FAST);
    ceph_mode(CEPH_STAT, CEPH_WHEN_RELEASED);
    CHECK_INT(order_send(&order), 0);
    ceph_wait_for_held(LANES);
    CHECK_INT(ceph_flags(IMAGE), CEPH_INVALID);
    ceph_mode(CEPH_STAT, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(order_result(&order, 1), 0);
    CHECK_INT(ceph_flags(IMAGE), 0);
    close_owner(&bs);
}

TEST(rbd_rebuild_unmarks_missing_objects_that_are_pending_or_clean)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    ceph_map_set(IMAGE, 3, CEPH_PENDING);
    ceph_map_set(IMAGE, 5, CEPH_CLEAN);
    mapped_open(&bs);
    CHECK_INT(order_run(order_rebuild()), 0);
    CHECK_INT(ceph_flags(IMAGE), 0);
    check_map_state(0, CEPH_EXISTS);
    check_map_state(3, CEPH_ABSENT);
    check_map_state(5, CEPH_ABSENT);
    close_owner(&bs);
}

TEST(rbd_rebuild_removes_the_objects_that_the_map_has_past_the_end)
{
    BlockDriverState bs = { 0 };

    mapped_image();
    ceph_map_resize(IMAGE, OBJECTS + 2);
    ceph_map_set(IMAGE, OBJECTS, CEPH_EXISTS);
    fill_objects(IMAGE, OBJECTS, OBJECTS + 1, 0);
    mapped_open(&bs);
    CHECK_INT(order_run(order_rebuild()), 0);
    CHECK_INT(ceph_flags(IMAGE), 0);
    CHECK_INT(ceph_map_count(IMAGE), OBJECTS);
    CHECK(exists(0) && !exists(OBJECTS));
    close_owner(&bs);
}

TEST(rbd_rebuild_that_fails_leaves_the_map_invalid)
{
    BlockDriverState bs = { 0 };

    owner_of(&bs, CEPH_EXCLUSIVE_LOCK);
    CHECK_INT(order_run(order_features(MAPS, true)), 0);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_STAT, 0, 1, EIO);
    CHECK_INT(order_run(order_rebuild()), -EIO);
    CHECK_INT(ceph_flags(IMAGE), CEPH_INVALID);
    close_owner(&bs);
}

TEST(rbd_object_maps_go_with_their_feature)
{
    BlockDriverState bs = { 0 };

    owner_of(&bs, FAST);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK_INT(order_run(order_features(CEPH_FAST_DIFF, false)), 0);
    CHECK_INT(ceph_image_features(IMAGE), FAST & ~MAPS);
    CHECK(ceph_map_count(IMAGE) == -1 && ceph_map_state_at(IMAGE, 1, 0) == -1 && !ceph_flags(IMAGE));
    CHECK_INT(write_object(&bs, 4), 0);
    CHECK_INT(ceph_map_count(IMAGE), -1);
    close_owner(&bs);
}

TEST(rbd_lock_is_released_with_its_feature)
{
    struct order order = order_features(CEPH_EXCLUSIVE_LOCK, false);
    BlockDriverState bs = { 0 };

    owner_of(&bs, CEPH_EXCLUSIVE_LOCK);
    /* The request is not repeated: between the release and the result no owner would answer. */
    CHECK_INT(order_send(&order), 0);
    CHECK_INT(order_result(&order, 1), 0);
    CHECK_INT(write_object(&bs, 4), 0);
    CHECK(!ceph_image_features(IMAGE) && !ceph_lock_holder(IMAGE));
    rbd_close(&bs);
}

/* --- Sparsify ------------------------------------------------------------------------------------------- */

static void check_sparsify(void)
{
    BlockDriverState bs = { 0 };
    size_t length;

    owner_of(&bs, FAST);
    write_zeroes_as_data(&bs, BLOCK, 3 * OBJECT - BLOCK);
    CHECK_INT(write_object(&bs, 4), 0);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    CHECK_INT(order_run(order_sparsify(BLOCK)), 0);
    CHECK(ceph_bytes(ceph_data(IMAGE, 0), &length) && length == BLOCK && !exists(1) && !exists(2));
    check_map_state(0, CEPH_EXISTS);
    check_map_state(1, CEPH_ABSENT);
    check_map_state(4, CEPH_CLEAN);
    close_owner(&bs);
}

TEST(rbd_sparsify_frees_zeroes_and_updates_the_map)
{
    check_sparsify();
}

TEST(rbd_sparsify_works_with_erasure_coding)
{
    ceph_erasure_coding();
    check_sparsify();
}

TEST(rbd_sparsify_with_erasure_coding_keeps_a_write_that_comes_after_its_read)
{
    BlockDriverState bs = { 0 };
    struct order order = order_sparsify(BLOCK);

    ceph_erasure_coding();
    ceph_image(IMAGE, OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    write_zeroes_as_data(&bs, 0, OBJECT);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    CHECK_INT(order_send(&order), 0);
    /* The method, which is refused; then the removal. */
    ceph_wait_for_held(1);
    ceph_release(0);
    ceph_wait_for_held(1);
    CHECK_INT(write_object(&bs, 0), 0);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(order_result(&order, 1), 0);
    CHECK(exists(0));
    close_owner(&bs);
}

TEST(rbd_sparsify_keeps_an_empty_object_that_hides_the_parent)
{
    BlockDriverState bs = { 0 };

    owner_of_clone(&bs, FAST);
    write_zeroes_as_data(&bs, OBJECT, OBJECT);
    CHECK_INT(order_run(order_sparsify(BLOCK)), 0);
    check_hole(&bs, OBJECT, OBJECT);
    close_owner(&bs);
}

/* --- Name and metadata ---------------------------------------------------------------------------------- */

TEST(rbd_image_is_renamed_under_its_guest)
{
    BlockDriverState bs = { 0 }, other = { 0 };

    ceph_image("taken", SIZE, ORDER, 0);
    owner_of(&bs, FAST);
    CHECK_INT(order_run(order_rename("taken")), -EEXIST);
    CHECK_INT(order_run(order_rename("new")), 0);
    CHECK_INT(write_object(&bs, 1), 0);
    close_owner(&bs);
    rbd_open_fails(IMAGE_OPTIONS, 0, ENOENT, "'a'");
    rbd_open_ok(&other, "pool=rbd,image=new", 0);
    rbd_close(&other);
}

TEST(rbd_metadata_is_set_and_removed)
{
    BlockDriverState bs = { 0 };

    owner_of(&bs, FAST);
    CHECK_INT(order_run(order_metadata("key", "value")), 0);
    CHECK_CONTAINS(ceph_image_metadata(IMAGE, "key"), "value");
    CHECK_INT(order_run(order_metadata("key", NULL)), 0);
    CHECK(!ceph_image_metadata(IMAGE, "key"));
    close_owner(&bs);
}

TEST(rbd_rename_succeeds_and_warns_if_the_old_name_cannot_be_removed)
{
    BlockDriverState bs = { 0 };

    owner_of(&bs, FAST);
    ceph_fail_object("rbd_id." IMAGE, CEPH_REMOVE, 0, 1, EPERM);
    CHECK_INT(order_run(order_rename("new")), 0);
    CHECK_CONTAINS(warning_take(), "until the object 'rbd_id.a' is removed");
    close_owner(&bs);
}

/* Ceph 16 takes EINVAL for a success. */
TEST(rbd_flatten_that_fails_does_not_answer_as_if_it_was_done)
{
    BlockDriverState bs = { 0 };

    owner_of_clone(&bs, FAST);
    ceph_fail_object(ceph_data(IMAGE, 3), CEPH_WRITE_OP, 0, 1, EINVAL);
    CHECK_INT(order_run(order_flatten()), -EIO);
    CHECK_INT(order_run(order_flatten()), 0);
    CHECK_INT(order_run(order_flatten()), -EINVAL);
    close_owner(&bs);
}

static void fail_reads_after_detach(struct ceph_step *step)
{
    static bool is_detached;

    is_detached |= !strcmp(step->method, "child_detach");
    if (is_detached && !strcmp(step->method, "snapshot_get")) {
        step->error = EIO;
    }
}

TEST(rbd_flatten_ends_and_warns_if_the_parent_cannot_be_read_after_it_has_lost_the_clone)
{
    BlockDriverState bs = { 0 };

    ceph_image(PARENT, SIZE, ORDER, CEPH_LAYERING);
    ceph_image(IMAGE, SIZE, ORDER, FAST | CEPH_OPERATIONS);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), SIZE);
    /* A clone of format 2. */
    ceph_set_operations(IMAGE, 2);
    ceph_children(PARENT, ceph_snapshot_id(PARENT, "one"), 1);
    mapped_open(&bs);
    ceph_forge(fail_reads_after_detach);
    CHECK_INT(order_run(order_flatten()), 0);
    CHECK_CONTAINS(warning_take(), "snapshot 1 of its former parent");
    CHECK_INT(ceph_image_overlap(IMAGE), 0);
    close_owner(&bs);
}

TEST(rbd_object_map_that_would_be_too_large_is_refused_before_any_change)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, 256000001 * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    mapped_open(&bs);
    CHECK_INT(order_run(order_features(MAPS, true)), -EINVAL);
    CHECK_INT(ceph_flags(IMAGE), 0);
    close_owner(&bs);
}
