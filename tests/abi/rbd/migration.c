/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * The target of a live migration. Its client is killed behind each change in turn; then new clients read all
 * versions, and complete it.
 */

#include "map.h"
#include "operator.h"

#include <sys/mman.h>

#define WRITE_THROUGH (QBR_O_RDWR | QBR_O_NOCACHE)
#define SIZE (4 * OBJECT)

enum { BLOCK = 4096, SNAPSHOTS = 3 };

/*
 * What each snapshot has, and the image. A change that was interrupted leaves each byte as in @before or as
 * in @after.
 */
static unsigned char snapshots[SNAPSHOTS][SIZE], before[SIZE], after[SIZE];

static int write_at(BlockDriverState *bs, int64_t offset, size_t bytes, uint64_t position)
{
    QEMUIOVector *qiov = qiov_bytes(bytes, position);
    int ret = rbd_write(bs, offset, qiov);

    qiov_copy_out(qiov, after + offset);
    qiov_free(qiov);
    return ret;
}

static int zero(BlockDriverState *bs, int64_t offset, size_t bytes)
{
    memset(after + offset, 0, bytes);
    return rbd_zero(bs, offset, bytes, QBR_REQ_MAY_UNMAP);
}

static void snapshot(BlockDriverState *bs, unsigned number)
{
    CHECK_INT(rbd_snapshot(bs, (char[]) { 's', '0' + number, 0 }), 0);
    memcpy(snapshots[number], after, SIZE);
}

/* Object 0 differs in all versions, 1 is only in a snapshot, 2 is in none, and 3 never changes. */
static void prepare(uint64_t features, bool is_clone, struct ceph_target target)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    ceph_image(IMAGE, SIZE, ORDER, features);
    if (is_clone) {
        ceph_image("parent", SIZE, ORDER, CEPH_LAYERING);
        fill_objects("parent", 0, 3, 0);
        ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), SIZE);
        for (i = 0; i < 3 * OBJECT; i++) {
            after[i] = ceph_byte(i);
        }
    }
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(write_at(&bs, 3 * OBJECT, BLOCK, 1), 0);
    for (i = 0; i < SNAPSHOTS; i++) {
        CHECK_INT(write_at(&bs, i * BLOCK, 2 * BLOCK, 10 + i), 0);
        CHECK_INT(i == 1 ? write_at(&bs, OBJECT, BLOCK, 2) : i == 2 ? zero(&bs, OBJECT, OBJECT) : 0, 0);
        snapshot(&bs, i);
    }
    CHECK_INT(write_at(&bs, 0, BLOCK, 3), 0);
    CHECK_INT(write_at(&bs, 2 * OBJECT, BLOCK, 4), 0);
    rbd_close(&bs);
    memcpy(before, after, SIZE);
    ceph_prepare_migration(IMAGE, "source", target);
}

/* Reads a version, which may have shrunk, into @bytes. */
static int64_t read_version(const char *options, unsigned char *bytes)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov;
    int64_t size;

    rbd_open_ok(&bs, options, 0);
    size = rbd.getlength(&bs);
    qiov = qiov_flat(size);
    CHECK_INT(rbd_read(&bs, 0, qiov), 0);
    memset(bytes, 0, SIZE);
    qiov_copy_out(qiov, bytes);
    qiov_free(qiov);
    rbd_close(&bs);
    return size;
}

/* From then on the image has to stay as it was read. */
static void check_versions(void)
{
    static unsigned char bytes[SIZE];
    char options[100];
    unsigned i;

    for (i = 0; i < SNAPSHOTS; i++) {
        snprintf(options, sizeof(options), IMAGE_OPTIONS ",snapshot=s%u", i);
        CHECK_INT(read_version(options, bytes), SIZE);
        CHECK(!memcmp(bytes, snapshots[i], SIZE));
    }
    read_version(IMAGE_OPTIONS, bytes);
    for (i = 0; i < SIZE; i++) {
        if (bytes[i] != before[i] && bytes[i] != after[i]) {
            test_fail(__FILE__, __LINE__, "the byte %u is neither old nor new", i);
        }
    }
    memcpy(before, bytes, SIZE);
    memcpy(after, bytes, SIZE);
}

/* Has the owner run an operation. A client that is killed notifies no result, so this waits for its log. */
static int serve(struct order order)
{
    unsigned line = infos_reported();

    return !order_send(&order) && strstr(info_wait(line + 1), "is done") ? 0 : -EIO;
}

/* The node owns the lock afterwards. */
static void open_as_owner(BlockDriverState *bs)
{
    rbd_open_ok(bs, IMAGE_OPTIONS, WRITE_THROUGH);
    rbd_become_writer(bs);
}

static void execute_and_commit(BlockDriverState *bs)
{
    CHECK_INT(order_run(order_migrate()), 0);
    ceph_set_migration(IMAGE, CEPH_TARGET, CEPH_EXECUTED);
    ceph_commit_migration(IMAGE);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_INT(write_at(bs, 3 * OBJECT + BLOCK, BLOCK, 5), 0);
    memcpy(before, after, SIZE);
}

/* --- Changes that take several operations --------------------------------------------------------------- */

static int first_write(BlockDriverState *bs)
{
    return write_at(bs, OBJECT - BLOCK, 2 * BLOCK, 20);
}

static int wide_zeroing(BlockDriverState *bs)
{
    return zero(bs, 0, 3 * OBJECT);
}

static int execute(BlockDriverState *bs)
{
    (void)bs;
    return serve(order_migrate());
}

/* The source has older bytes behind the new end than the image has. */
static int write_for_a_shrink(BlockDriverState *bs)
{
    int ret = write_at(bs, 2 * OBJECT, BLOCK, 21);

    if (!ret) {
        memcpy(before, after, SIZE);
        memset(after + BLOCK, 0, SIZE - BLOCK);
    }
    return ret;
}

static int shrink_and_grow(BlockDriverState *bs)
{
    int ret = write_for_a_shrink(bs);

    ret = ret ? ret : rbd_truncate(bs, BLOCK);
    return ret ? ret : rbd_truncate(bs, SIZE);
}

static int shrink_for_another_client(BlockDriverState *bs)
{
    int ret = write_for_a_shrink(bs);

    return ret ? ret : serve(order_resize(BLOCK, true));
}

struct trial {
    int (*change)(BlockDriverState *bs);
    uint64_t features;
    bool is_clone;
    struct ceph_target target;
    int changes;
    /* Out: the client has survived, so there is no further point. */
    bool is_last;
};

static void run_trial(void *opaque)
{
    struct trial *trial = opaque;
    BlockDriverState bs = { 0 };
    int ret;

    prepare(trial->features, trial->is_clone, trial->target);
    open_as_owner(&bs);
    ceph_kill_after(trial->changes);
    ret = trial->change(&bs);
    trial->is_last = !ceph_kill_after(-1);
    CHECK(!trial->is_last || !ret);
    if (!ret) {
        memcpy(before, after, SIZE);
    }
    rbd_close(&bs);
    check_versions();

    open_as_owner(&bs);
    CHECK_INT(write_at(&bs, 4 * BLOCK, BLOCK, 30), 0);
    execute_and_commit(&bs);
    rbd_close(&bs);
    check_versions();
    messages_forget();
}

static void kill_at_every_point(struct trial first)
{
    /* Each trial is a process of its own. */
    struct trial *trial =
        mmap(NULL, sizeof(*trial), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    char name[40];

    for (*trial = first; !trial->is_last;) {
        snprintf(name, sizeof(name), "killed after %d changes", ++trial->changes);
        CHECK(test_run_one(name, run_trial, trial));
    }
    CHECK(trial->changes > 1);
}

#define FAST (MAPPED | CEPH_FAST_DIFF)
#define LOCKED (CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK)

#define KILLED(what)                                                                                      \
    TEST(rbd_migration_is_right_at_every_point_of_##what)                                                 \
    {                                                                                                     \
        kill_at_every_point((struct trial){ .change = what, .features = FAST });                          \
    }                                                                                                     \
    TEST(rbd_migration_of_a_clone_to_larger_objects_is_right_at_every_point_of_##what)                    \
    {                                                                                                     \
        kill_at_every_point((struct trial){ .change = what,                                               \
                                            .features = LOCKED,                                           \
                                            .is_clone = true,                                             \
                                            .target = { ORDER + 1, 2 * OBJECT, 1, false } });             \
    }                                                                                                     \
    TEST(rbd_migration_that_flattens_into_stripes_is_right_at_every_point_of_##what)                      \
    {                                                                                                     \
        kill_at_every_point((struct trial){                                                               \
            .change = what, .features = LOCKED, .is_clone = true, .target = { ORDER, BLOCK, 2, true } }); \
    }

KILLED(first_write)
KILLED(wide_zeroing)
KILLED(execute)
KILLED(shrink_and_grow)
KILLED(shrink_for_another_client)

/* --- Others --------------------------------------------------------------------------------------------- */

TEST(rbd_migration_refuses_a_rollback_until_it_is_executed)
{
    BlockDriverState bs = { 0 };

    prepare(FAST, false, (struct ceph_target) { 0 });
    open_as_owner(&bs);
    CHECK_INT(rbd.snapshot_goto(&bs, "s1"), -EBUSY);
    CHECK_CONTAINS(last_error_reported(), "'rbd migration execute'");
    execute_and_commit(&bs);
    CHECK_INT(rbd.snapshot_goto(&bs, "s1"), 0);
    rbd_close(&bs);
    memcpy(before, snapshots[1], SIZE);
    memcpy(after, snapshots[1], SIZE);
    check_versions();
}

TEST(rbd_migration_keeps_an_object_changed_in_the_map_of_a_snapshot_when_it_is_copied_again)
{
    BlockDriverState bs = { 0 };
    uint64_t newer;

    ceph_image(IMAGE, SIZE, ORDER, FAST);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(write_at(&bs, 3 * OBJECT, BLOCK, 1), 0);
    rbd_close(&bs);
    ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { 0 });
    open_as_owner(&bs);
    CHECK_INT(write_at(&bs, 3 * OBJECT, BLOCK, 2), 0);
    snapshot(&bs, 0);
    CHECK_INT(write_at(&bs, 3 * OBJECT, BLOCK, 3), 0);
    rbd_close(&bs);
    newer = ceph_snapshot(IMAGE, "newer");
    /* Without the object the next client can't see that the deep copy was made. */
    open_as_owner(&bs);
    CHECK_INT(rbd_truncate(&bs, OBJECT), 0);
    rbd_close(&bs);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(write_at(&bs, 0, BLOCK, 4), 0);
    CHECK_INT(order_run(order_migrate()), 0);
    CHECK_INT(ceph_map_state_at(IMAGE, newer, 3), CEPH_EXISTS);
    rbd_close(&bs);
}

TEST(rbd_migration_that_is_committed_without_a_notification_is_read_from_the_target)
{
    BlockDriverState bs = { 0 }, reader = { .name = "reader" };
    QEMUIOVector *qiov = qiov_flat(SIZE);

    prepare(FAST, false, (struct ceph_target) { 0 });
    rbd_open_ok(&reader, IMAGE_OPTIONS ",snapshot=s1", 0);
    open_as_owner(&bs);
    CHECK_INT(order_run(order_migrate()), 0);
    ceph_set_migration(IMAGE, CEPH_TARGET, CEPH_EXECUTED);
    ceph_commit_migration(IMAGE);
    CHECK_INT(rbd_read(&reader, 0, qiov), 0);
    CHECK(!memcmp(qiov->iov->iov_base, snapshots[1], SIZE));
    CHECK_INT(rbd_read(&bs, 0, qiov), 0);
    CHECK(!memcmp(qiov->iov->iov_base, after, SIZE));
    rbd.close(&reader);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* Ceph 16 takes EINVAL for a success. */
TEST(rbd_migration_that_fails_does_not_answer_as_if_it_was_done)
{
    BlockDriverState bs = { 0 };

    prepare(FAST, false, (struct ceph_target) { 0 });
    open_as_owner(&bs);
    ceph_fail_object("rbd_data", CEPH_WRITE_OP, 0, 1, EINVAL);
    CHECK_INT(order_run(order_migrate()), -EIO);
    CHECK_INT(order_run(order_migrate()), 0);
    rbd_close(&bs);
    check_versions();
}

/* The lock protects a copy from a rollback. */
TEST(rbd_migration_is_executed_by_a_reader_that_keeps_the_lock)
{
    BlockDriverState bs = { 0 }, *file;
    int64_t pnum, map;

    prepare(FAST, false, (struct ceph_target) { 0 });
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    CHECK(rbd_run((struct rbd_request) {
        .op = R_STATUS, .bs = &bs, .bytes = SIZE, .pnum = &pnum, .map = &map, .file = &file }) > 0);
    CHECK_INT(order_run(order_migrate()), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    check_image(&bs, 3 * OBJECT, BLOCK, 1);
    rbd_close(&bs);
}
