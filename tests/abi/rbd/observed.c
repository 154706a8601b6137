/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Changes that take several operations. Another client looks at the image between any two of them
 * (ceph_observe), and the driver's client is killed behind each of them in turn. Then a new client goes on
 * with the image, and the other one keeps looking.
 */

#include "map.h"
#include "operator.h"

#include <sys/mman.h>

#define PARENT "parent"
#define FAST (MAPPED | CEPH_FAST_DIFF)
#define SIZE (6 * OBJECT)

enum { BLOCK = 4096 };

/* The ids of the snapshots "s0" to "s2" of the image. */
static uint64_t snapshots[3];

/* Each of these tells the observer what it is going to leave, and returns 0 or -errno. */

static int write_at(BlockDriverState *bs, int64_t offset, size_t bytes, uint64_t position)
{
    QEMUIOVector *qiov = qiov_bytes(bytes, position);
    int ret;

    qiov_copy_out(qiov, ceph_expect() + offset);
    ret = rbd_write(bs, offset, qiov);
    qiov_free(qiov);
    return ret;
}

static int discard(BlockDriverState *bs, int64_t offset, size_t bytes)
{
    memset(ceph_expect() + offset, 0, bytes);
    return rbd_discard(bs, offset, bytes);
}

static int resize(BlockDriverState *bs, int64_t size)
{
    memset(ceph_expect() + size, 0, SIZE - size);
    return rbd_truncate(bs, size);
}

static int snapshot(BlockDriverState *bs, const char *name)
{
    ceph_expect();
    return rbd_snapshot(bs, name);
}

static int roll_back(BlockDriverState *bs, unsigned number)
{
    char name[] = { 's', '0' + number, 0 };

    memcpy(ceph_expect(), ceph_observed_snapshot(snapshots[number]), SIZE);
    return rbd.snapshot_goto(bs, name);
}

static int remove_snapshot(BlockDriverState *bs, const char *name)
{
    ceph_expect();
    return rbd.snapshot_delete(bs, NULL, name, NULL);
}

/*
 * A parent with data in objects 0 to 4, if it is a clone. Three snapshots, with a change of object 0 between
 * each two.
 */
static void make_image(BlockDriverState *bs, uint64_t features, bool is_clone)
{
    unsigned i;

    ceph_image(IMAGE, SIZE, ORDER, features);
    if (is_clone) {
        ceph_image(PARENT, SIZE, ORDER, CEPH_LAYERING);
        fill_objects(PARENT, 0, 5, 0);
        ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), SIZE);
    }
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    ceph_observe(IMAGE, SIZE);
    CHECK_INT(write_at(bs, 3 * OBJECT, BLOCK, 77), 0);
    for (i = 0; i < 3; i++) {
        char name[] = { 's', '0' + i, 0 };

        CHECK_INT(write_at(bs, i * BLOCK, BLOCK, 100 + i), 0);
        CHECK_INT(snapshot(bs, name), 0);
        snapshots[i] = 1 + is_clone + i;
    }
}

static int first_write(BlockDriverState *bs)
{
    return write_at(bs, 2 * OBJECT - BLOCK, 2 * BLOCK, 1);
}

static int whole_write(BlockDriverState *bs)
{
    return write_at(bs, OBJECT, OBJECT, 2);
}

static int wide_discard(BlockDriverState *bs)
{
    return discard(bs, 2 * OBJECT, 4 * OBJECT);
}

static int shrink_and_grow(BlockDriverState *bs)
{
    int ret = resize(bs, OBJECT + BLOCK);

    return ret ? ret : resize(bs, SIZE);
}

static int new_snapshot(BlockDriverState *bs)
{
    int ret = write_at(bs, 0, BLOCK, 3);

    return ret ? ret : snapshot(bs, "new");
}

static int two_removals(BlockDriverState *bs)
{
    int ret = remove_snapshot(bs, "s1");

    return ret ? ret : remove_snapshot(bs, "s2");
}

static int write_and_rollback(BlockDriverState *bs)
{
    int ret = write_at(bs, 5 * OBJECT - BLOCK, 2 * BLOCK, 4);

    return ret ? ret : roll_back(bs, 0);
}

/* Has the owner run an operation. A client that is killed notifies no result, so this waits for its log. */
static int serve(struct order order)
{
    unsigned line = infos_reported();
    int ret = order_send(&order);

    return ret ? -EIO : strstr(info_wait(line + 1), "is done") ? 0 : -EIO;
}

static int flatten(BlockDriverState *bs)
{
    (void)bs;
    ceph_expect();
    return serve(order_flatten());
}

static int deep_flatten(BlockDriverState *bs)
{
    ceph_set_features(IMAGE, ceph_image_features(IMAGE) | CEPH_DEEP_FLATTEN);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    return flatten(bs);
}

static int shrink_for_another_client(BlockDriverState *bs)
{
    int ret;

    (void)bs;
    memset(ceph_expect() + OBJECT + BLOCK, 0, SIZE - OBJECT - BLOCK);
    ret = serve(order_resize(OBJECT + BLOCK, true));
    return ret ? ret : serve(order_resize(SIZE, false));
}

static int sparsify(BlockDriverState *bs)
{
    QEMUIOVector *qiov = qiov_flat(2 * OBJECT);
    int ret;

    memset(qiov->iov->iov_base, 0, 2 * OBJECT);
    memset(ceph_expect() + 3 * OBJECT, 0, 2 * OBJECT);
    ret = rbd_write(bs, 3 * OBJECT, qiov);
    qiov_free(qiov);
    ret = ret ? ret : snapshot(bs, "zeroes");
    return ret ? ret : serve(order_sparsify(BLOCK));
}

static int new_object_map(BlockDriverState *bs)
{
    int ret = write_at(bs, OBJECT, BLOCK, 5);

    ret = ret ? ret : serve(order_features(CEPH_OBJECT_MAP, false));
    ret = ret ? ret : serve(order_features(CEPH_OBJECT_MAP, true));
    return ret ? ret : serve(order_rebuild());
}

struct trial {
    int (*change)(BlockDriverState *bs);
    uint64_t features;
    bool is_clone;
    int changes;
    /* Out: the client has survived, so there is no further point. */
    bool is_last;
};

static uint64_t random_below(uint64_t limit)
{
    return random() % limit;
}

static void run_trial(void *opaque)
{
    struct trial *trial = opaque;
    BlockDriverState bs = { 0 };
    bool was_killed;
    int ret;

    make_image(&bs, trial->features, trial->is_clone);
    /* Operations that are in flight together are done in any order. */
    srandom(trial->changes);
    ceph_shuffle(random_below);
    ceph_kill_after(trial->changes);
    ret = trial->change(&bs);
    was_killed = ceph_kill_after(-1);
    CHECK(was_killed || !ret);
    rbd_close(&bs);

    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(snapshot(&bs, "later"), 0);
    CHECK_INT(roll_back(&bs, 0), 0);
    CHECK_INT(first_write(&bs), 0);
    CHECK_INT(remove_snapshot(&bs, "later"), 0);
    rbd_close(&bs);
    messages_forget();
    trial->is_last = !was_killed;
}

static void kill_at_every_point(int (*change)(BlockDriverState *bs), uint64_t features, bool is_clone)
{
    /* Each trial is a process of its own. */
    struct trial *trial =
        mmap(NULL, sizeof(*trial), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    char name[40];

    *trial = (struct trial) { .change = change, .features = features, .is_clone = is_clone };
    while (!trial->is_last) {
        snprintf(name, sizeof(name), "killed after %d changes", ++trial->changes);
        CHECK(test_run_one(name, run_trial, trial));
    }
    CHECK(trial->changes > 1);
}

#define OBSERVED(change)                                                        \
    TEST(rbd_clone_is_right_at_every_point_of_##change)                         \
    {                                                                           \
        kill_at_every_point(change, FAST, true);                                \
    }                                                                           \
    TEST(rbd_clone_without_fast_diff_is_right_at_every_point_of_##change)       \
    {                                                                           \
        kill_at_every_point(change, MAPPED, true);                              \
    }                                                                           \
    TEST(rbd_image_is_right_at_every_point_of_##change)                         \
    {                                                                           \
        kill_at_every_point(change, FAST, false);                               \
    }

OBSERVED(first_write)
OBSERVED(whole_write)
OBSERVED(wide_discard)
OBSERVED(shrink_and_grow)
OBSERVED(new_snapshot)
OBSERVED(two_removals)
OBSERVED(write_and_rollback)
OBSERVED(shrink_for_another_client)
OBSERVED(sparsify)
OBSERVED(new_object_map)

TEST(rbd_clone_is_right_at_every_point_of_flatten)
{
    kill_at_every_point(flatten, FAST, true);
}

TEST(rbd_clone_is_right_at_every_point_of_deep_flatten)
{
    kill_at_every_point(deep_flatten, FAST, true);
}

TEST(rbd_diffs_stay_right_when_a_full_pool_refuses_the_copy_for_a_discard)
{
    BlockDriverState bs = { 0 };

    make_image(&bs, FAST, true);
    ceph_full(ENOSPC);
    CHECK_INT(discard(&bs, OBJECT, OBJECT), 0);
    CHECK_INT(ceph_map_state(IMAGE, 1), CEPH_ABSENT);
    ceph_full(0);
    rbd_close(&bs);
}

TEST(rbd_diffs_stay_right_when_the_map_of_one_snapshot_cannot_be_updated)
{
    BlockDriverState bs = { 0 };

    make_image(&bs, FAST, true);
    ceph_fail_object(ceph_map_at(IMAGE, snapshots[1]), CEPH_WRITE_OP, 0, 1, EIO);
    CHECK_INT(write_at(&bs, OBJECT, BLOCK, 1), 0);
    /* A client that has the image open does not know the new flags, and still compares these two maps. */
    CHECK_INT(ceph_map_state_at(IMAGE, snapshots[0], 1), CEPH_ABSENT);
    CHECK_INT(ceph_flags_at(IMAGE, snapshots[0]), CEPH_INVALID);
    CHECK_INT(ceph_flags_at(IMAGE, snapshots[1]), CEPH_INVALID);
    CHECK_INT(ceph_flags_at(IMAGE, snapshots[2]), 0);
    rbd_close(&bs);
}

TEST(rbd_maps_of_snapshots_without_fast_diff_are_updated_side_by_side)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 1);
    struct rbd_request *write;

    make_image(&bs, MAPPED, true);
    qiov_copy_out(qiov, ceph_expect() + OBJECT);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    write = rbd_start_write(&bs, OBJECT, qiov);
    /* The image's own map comes first. */
    ceph_wait_for_held(1);
    ceph_release(0);
    CHECK_INT(ceph_wait_for_held(3), 3);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(write), 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_snapshot_of_format_1_leaves_the_header_before_its_data_goes)
{
    BlockDriverState bs = { 0 };

    ceph_image1(IMAGE, SIZE, ORDER);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_snapshot(&bs, "one"), 0);
    ceph_kill_after(1);
    CHECK_INT(rbd.snapshot_delete(&bs, NULL, "one", NULL), -ESHUTDOWN);
    CHECK_INT(ceph_image_snapshots(IMAGE), 0);
    rbd_close(&bs);
}
