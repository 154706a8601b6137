/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A process at its limit of threads: from the n-th creation of a thread on all fail, for every n. The guest
 * of an open node notices nothing.
 */

#include <sys/mman.h>

#include "../host/thread.h"
#include "luks.h"
#include "map.h"
#include "operator.h"

#define PARENT "parent"
#define FAST (MAPPED | CEPH_FAST_DIFF | CEPH_DEEP_FLATTEN)
#define SIZE (OBJECTS * OBJECT)
/* With room for a LUKS header. */
#define RAW_SIZE ((2 << 20) + SIZE)

enum { BLOCK = 4096 };

/* What the guest has to read. */
static unsigned char disk[SIZE];

/* --- The images. Each function returns the options that open its image. --------------------------------- */

static const char *plain(void)
{
    ceph_image(IMAGE, SIZE, ORDER, FAST);
    return IMAGE_OPTIONS;
}

static void make_clone(int64_t size)
{
    unsigned i;

    ceph_configure("rbd_clone_copy_on_read", "true");
    ceph_image(PARENT, size, ORDER, CEPH_LAYERING);
    fill_objects(PARENT, 0, OBJECTS, 0);
    ceph_image(IMAGE, size, ORDER, FAST);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), size);
    for (i = 0; i < SIZE; i++) {
        disk[i] = ceph_byte(i);
    }
}

static const char *cloned(void)
{
    make_clone(SIZE);
    return IMAGE_OPTIONS;
}

static const char *encrypted(void)
{
    make_clone(RAW_SIZE);
    luks_format(IMAGE, 1, OBJECT, true, SIZE);
    return IMAGE_OPTIONS "," LUKS_OPTIONS;
}

static const char *journaled(void)
{
    make_clone(SIZE);
    ceph_journal(IMAGE, 16, 2);
    return IMAGE_OPTIONS;
}

static const char *migrating(void)
{
    make_clone(SIZE);
    ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { 0 });
    return IMAGE_OPTIONS;
}

/* --- The guest and the other clients -------------------------------------------------------------------- */

static void check_disk(BlockDriverState *bs, int64_t offset, size_t bytes)
{
    QEMUIOVector *qiov = qiov_flat(bytes);

    CHECK_INT(rbd_read(bs, offset, qiov), 0);
    CHECK(!memcmp(qiov->iov->iov_base, disk + offset, bytes));
    qiov_free(qiov);
}

/* Each kind of request, in an object that no earlier call has changed. */
static void guest_works(BlockDriverState *bs)
{
    static int64_t at;
    QEMUIOVector *qiov = qiov_bytes(2 * BLOCK, at + 7);
    int64_t pnum;
    int ret;

    CHECK_INT(rbd_write(bs, at, qiov), 0);
    qiov_copy_out(qiov, disk + at);
    /* The block layer writes zeroes that the driver leaves to it. */
    ret = rbd_zero(bs, at + BLOCK, BLOCK, QBR_REQ_MAY_UNMAP);
    CHECK(!ret || ret == -ENOTSUP);
    memset(disk + at + BLOCK, 0, ret ? 0 : BLOCK);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = bs }), 0);
    CHECK(rbd_run((struct rbd_request){ .op = R_STATUS,
                                        .bs = bs,
                                        .mode = QBR_WANT_ZERO,
                                        .offset = at,
                                        .bytes = OBJECT,
                                        .pnum = &pnum }) >= 0);
    check_disk(bs, at, OBJECT);
    check_disk(bs, SIZE - at - BLOCK, BLOCK);
    at += OBJECT;
    qiov_free(qiov);
}

/* Another client has the lock for a moment, so the next write has to wait for it. */
static void lock_goes_to_and_fro(BlockDriverState *bs)
{
    static const unsigned char request[] = { 7, 1, 21, 0, 0,  0, 2, 0, 0, 0, 0x0f, 0x27, 0, 0,
                                             0, 0, 0,  0, 77, 0, 0, 0, 0, 0, 0,    0,    0 };
    static const unsigned char released[] = { 7, 1, 20, 0, 0, 0,  1, 0, 0, 0, 0x0f, 0x27, 0,
                                              0, 0, 0,  0, 0, 77, 0, 0, 0, 0, 0,    0,    0 };
    static const unsigned char busy[] = { 1, 1, 4, 0, 0, 0, 0xf0, 0xff, 0xff, 0xff };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *write;
    unsigned notified;

    CHECK_INT(ceph_tell(ceph_header(IMAGE), request, sizeof(request)), 1);
    WAIT_UNTIL(!ceph_lock_holder(IMAGE));
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, busy, sizeof(busy));
    notified = ceph_log_count("notify rbd_header.a 27");
    memcpy(qiov->iov->iov_base, disk, BLOCK);
    write = rbd_start_write(bs, 0, qiov);
    ceph_wait_for_log("notify rbd_header.a 27", notified + 1);
    /*
     * The other client dies, and has to be blocklisted. A message about the lock ends the pause before the
     * next attempt.
     */
    ceph_stranger(NULL, 0, NULL, 0);
    ceph_tell(ceph_header(IMAGE), released, sizeof(released));
    CHECK_INT(rbd_finish(write), 0);
    qiov_free(qiov);
}

/* Without a thread the requester does the work itself, unless that needs the key. */
static bool operator_asks(struct order order, bool needs_key)
{
    int result = order_run(order);

    if (result) {
        CHECK_INT(result, needs_key ? -EAGAIN : -ENOTSUP);
    }
    return !result;
}

struct trial {
    const char *(*image)(void);
    int flags;
    unsigned threads;
    /* Out: no creation of a thread has failed. */
    bool is_last;
};

static void work(BlockDriverState *bs, const struct trial *trial)
{
    guest_works(bs);
    operator_asks(order_snap_create("operator", 0, 2), false);
    guest_works(bs);
    lock_goes_to_and_fro(bs);
    guest_works(bs);
    CHECK_INT(ceph_break_watches(ceph_header(IMAGE), ENOTCONN), 1);
    guest_works(bs);
    ceph_wait_for_watches(ceph_header(IMAGE), 1);
    CHECK_INT(rbd.inactivate(bs), 0);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = bs }), 0);
    guest_works(bs);
    CHECK_INT(rbd_snapshot(bs, "monitor"), 0);
    if (trial->image != migrating && trial->image != plain) {
        operator_asks(order_flatten(), trial->image == encrypted);
    } else if (trial->image == migrating && operator_asks(order_migrate(), false)) {
        /* The node opens other parents now. */
        ceph_set_migration(IMAGE, CEPH_TARGET, CEPH_EXECUTED);
        ceph_commit_migration(IMAGE);
        ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    }
    guest_works(bs);
    check_disk(bs, 0, SIZE);
}

static void run_trial(void *opaque)
{
    struct trial *trial = opaque;
    const char *options = trial->image();
    BlockDriverState bs = { .name = "node" };
    int ret;

    /* The thread of the event loop is not the driver's. */
    loop_default();
    threads_run_out_after(trial->threads);
    ret = rbd_open(&bs, options, trial->flags, NULL);
    if (ret) {
        CHECK_INT(ret, -EAGAIN);
        ceph_wait_for_no_client();
    } else {
        work(&bs, trial);
        rbd_close(&bs);
        CHECK_INT(ceph_lock_holder(IMAGE), 0);
    }
    trial->is_last = !threads_refused();
    threads_run_out(false);
    rbd_open_ok(&bs, options, 0);
    check_disk(&bs, 0, SIZE);
    rbd_close(&bs);
    CHECK_INT(errors_reported(), 0);
    secrets_forget();
    messages_forget();
}

static void run_out_at_every_point(const char *(*image)(void), int flags)
{
    /* Each trial is a process of its own. */
    struct trial *trial =
        mmap(NULL, sizeof(*trial), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    char name[40];

    for (*trial = (struct trial) { .image = image, .flags = flags }; !trial->is_last; trial->threads++) {
        snprintf(name, sizeof(name), "with %u threads", trial->threads);
        CHECK(test_run_one(name, run_trial, trial));
    }
    CHECK(trial->threads > 4);
}

#define WITHOUT_THREADS(image)                                                          \
    TEST(rbd_guest_notices_no_lack_of_threads_on_an_image_that_is_##image)              \
    {                                                                                   \
        run_out_at_every_point(image, QBR_O_RDWR | QBR_O_NOCACHE);                      \
    }                                                                                   \
    TEST(rbd_guest_with_a_cache_notices_no_lack_of_threads_on_an_image_that_is_##image) \
    {                                                                                   \
        run_out_at_every_point(image, QBR_O_RDWR);                                      \
    }

WITHOUT_THREADS(plain)
WITHOUT_THREADS(cloned)
WITHOUT_THREADS(encrypted)
WITHOUT_THREADS(journaled)
WITHOUT_THREADS(migrating)
