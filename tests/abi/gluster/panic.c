/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A panic in each export of gluster: the process goes on, the node takes no more requests, and close works.
 */

#include "../panic.h"
#include "../request.h"

/* What a test works on: an open node, and a reopen of it that is prepared. */
struct scene {
    BlockDriverState bs;
    BDRVReopenState reopen;
    QEMUIOVector *qiov;
    Error *error;
};

static int64_t request(struct scene *scene, enum op op)
{
    return request_run((struct request){ .op = op,
                                         .bs = &scene->bs,
                                         .bytes = 512,
                                         .qiov = scene->qiov,
                                         .mode = QBR_WANT_ZERO,
                                         .errp = &scene->error });
}

static int64_t call_open(struct scene *scene)
{
    BlockDriverState bs = { .name = "other" };
    int ret = node_open(&bs, IMAGE_URI, 0, &scene->error);

    CHECK(!bs.state);
    return ret;
}

static int64_t call_close(struct scene *scene)
{
    gluster.close(&scene->bs);
    return 0;
}

static int64_t call_reopen_prepare(struct scene *scene)
{
    BDRVReopenState state = { .bs = &scene->bs };
    int ret = gluster.reopen_prepare(&state, NULL, &scene->error);

    CHECK(!state.state);
    return ret;
}

static int64_t call_reopen_commit(struct scene *scene)
{
    gluster.reopen_commit(&scene->reopen);
    return 0;
}

static int64_t call_reopen_abort(struct scene *scene)
{
    gluster.reopen_abort(&scene->reopen);
    return 0;
}

static int64_t call_dirname(struct scene *scene)
{
    return gluster.dirname(&scene->bs, &scene->error) ? 0 : -EIO;
}

static int64_t call_co_create(struct scene *scene)
{
    struct options *options = options_new("size=#512");
    int64_t ret = request_run((struct request){ .op = OP_CREATE, .options = options, .errp = &scene->error });

    options_free(options);
    return ret;
}

static int64_t call_co_create_opts(struct scene *scene)
{
    struct options *options = options_new("size=#512");
    struct request rq = {
        .op = OP_CREATE_OPTS, .filename = "gluster://h/v/p", .options = options, .errp = &scene->error
    };
    int64_t ret = request_run(rq);

    options_free(options);
    return ret;
}

static int64_t call_refresh_limits(struct scene *scene)
{
    gluster.refresh_limits(&scene->bs, NULL);
    CHECK(!scene->bs.limits_set);
    return 0;
}

REQUEST(co_truncate, OP_TRUNCATE)
REQUEST(getlength, OP_LENGTH)
REQUEST(get_allocated_file_size, OP_ALLOCATED)
REQUEST(co_preadv, OP_READ)
REQUEST(co_pwritev, OP_WRITE)
REQUEST(co_pwrite_zeroes, OP_ZERO)
REQUEST(co_pdiscard, OP_DISCARD)
REQUEST(co_flush_to_disk, OP_FLUSH)
REQUEST(co_flush_to_os, OP_FLUSH_TO_OS)
REQUEST(co_block_status, OP_STATUS)
REQUEST(co_invalidate_cache, OP_INVALIDATE)

static int64_t call_set_perm(struct scene *scene)
{
    qbr_gluster_set_perm(&scene->bs, 0, 0);
    return 0;
}

static int64_t call_check_perm(struct scene *scene)
{
    return qbr_gluster_check_perm(&scene->bs, 0, 0, &scene->error);
}

static int64_t call_abort_perm_update(struct scene *scene)
{
    qbr_gluster_abort_perm_update(&scene->bs);
    return 0;
}

static const struct export known[] = {
    { "qbr_gluster_open", call_open, -EIO, true, UNTOUCHED },
    { "qbr_gluster_close", call_close, 0, false, POISONED },
    { "qbr_gluster_reopen_prepare", call_reopen_prepare, -EIO, true, POISONED },
    { "qbr_gluster_reopen_commit", call_reopen_commit, 0, false, POISONED },
    { "qbr_gluster_reopen_abort", call_reopen_abort, 0, false, POISONED },
    { "qbr_gluster_dirname", call_dirname, -EIO, true, POISONED },
    { "qbr_gluster_co_create", call_co_create, -EIO, true, UNTOUCHED },
    { "qbr_gluster_co_create_opts", call_co_create_opts, -EIO, true, UNTOUCHED },
    { "qbr_gluster_co_truncate", call_co_truncate, -EIO, true, POISONED },
    { "qbr_gluster_getlength", call_getlength, -EIO, false, POISONED },
    { "qbr_gluster_get_allocated_file_size", call_get_allocated_file_size, -EIO, false, POISONED },
    { "qbr_gluster_co_preadv", call_co_preadv, -EIO, false, POISONED },
    { "qbr_gluster_co_pwritev", call_co_pwritev, -EIO, false, POISONED },
    { "qbr_gluster_co_pwrite_zeroes", call_co_pwrite_zeroes, -EIO, false, POISONED },
    { "qbr_gluster_co_pdiscard", call_co_pdiscard, -EIO, false, POISONED },
    { "qbr_gluster_co_flush_to_disk", call_co_flush_to_disk, -EIO, false, POISONED },
    { "qbr_gluster_co_flush_to_os", call_co_flush_to_os, -EIO, false, POISONED },
    { "qbr_gluster_co_block_status", call_co_block_status, -EIO, false, POISONED },
    { "qbr_gluster_co_invalidate_cache", call_co_invalidate_cache, 0, true, POISONED },
    { "qbr_gluster_refresh_limits", call_refresh_limits, 0, false, POISONED },
    { "qbr_gluster_check_perm", call_check_perm, -EIO, true, POISONED },
    { "qbr_gluster_set_perm", call_set_perm, 0, false, POISONED },
    { "qbr_gluster_abort_perm_update", call_abort_perm_update, 0, false, POISONED },
};

static void set_up(struct scene *scene)
{
    *scene = (struct scene) { .qiov = qiov_flat(512) };
    node_with_image(&scene->bs, 4096);
    scene->reopen = (BDRVReopenState) { .bs = &scene->bs };
    CHECK_INT(gluster.reopen_prepare(&scene->reopen, NULL, NULL), 0);
}

/* What was not taken back because of the panic. */
static void tear_down(struct scene *scene)
{
    gluster.reopen_abort(&scene->reopen);
    gluster.close(&scene->bs);
    CHECK(!scene->bs.state);
    qiov_free(scene->qiov);
}

static void check_poisoned(struct scene *scene)
{
    unsigned reads = fake_count(FAKE_PREADV);

    CHECK_INT(request(scene, OP_READ), -EIO);
    CHECK_INT(request(scene, OP_WRITE), -EIO);
    CHECK_INT(request(scene, OP_FLUSH), -EIO);
    CHECK_INT(request(scene, OP_LENGTH), -EIO);
    CHECK_INT(gluster.reopen_prepare(&(BDRVReopenState) { .bs = &scene->bs }, NULL, NULL), -EIO);
    CHECK_INT(fake_count(FAKE_PREADV), reads);
}

static void check_panic(void *opaque)
{
    const struct export *export = opaque;
    BlockDriverState fresh = { 0 };
    struct scene scene;

    set_up(&scene);
    panic_call(export, &scene);
    CHECK(!!scene.error == export->sets_error);
    error_free(scene.error);
    if (export->after == POISONED) {
        check_poisoned(&scene);
    } else {
        CHECK_INT(request(&scene, OP_READ), 0);
    }
    /* Said once, however many requests came after. */
    CHECK_INT(errors_reported(), 1);
    tear_down(&scene);
    /* The process goes on, and so does the connection. */
    node_open_ok(&fresh, IMAGE_URI, QBR_O_RDWR);
    CHECK_INT(do_flush(&fresh), 0);
    gluster.close(&fresh);
}

PANIC_TESTS(NULL, known, check_panic)

TEST(each_export_that_panics_is_still_exported)
{
    CHECK_EXPORTED(known);
}

TEST(a_panic_order_can_be_taken_back)
{
    BlockDriverState bs = { 0 };

    node_with_image(&bs, 512);
    qbr_test_panic_in("qbr_gluster_co_flush_to_disk");
    qbr_test_panic_in(NULL);
    CHECK_INT(do_flush(&bs), 0);
    gluster.close(&bs);
}

TEST(a_panic_with_requests_in_flight_lets_them_end)
{
    enum { COUNT = 16 };
    BlockDriverState bs = { 0 };
    struct request *reads[COUNT];
    struct loop *other = loop_start();
    QEMUIOVector *qiov = qiov_flat(512);
    unsigned i;

    node_with_image(&bs, 65536);
    fake_mode(FAKE_WHEN_RELEASED);
    for (i = 0; i < COUNT; i++) {
        reads[i] = request_start(i % 2 ? other : loop_default(), (struct request) {
            .op = OP_READ, .bs = &bs, .offset = i * 4096, .bytes = 4096, .qiov = qiov_flat(4096) });
    }
    fake_wait_for_held(COUNT);
    qbr_test_panic_in("qbr_gluster_co_pwritev");
    CHECK_INT(do_write(&bs, 0, qiov), -EIO);
    CHECK_INT(do_read(&bs, 0, qiov), -EIO);
    fake_release_all();
    for (i = 0; i < COUNT; i++) {
        QEMUIOVector *memory = reads[i]->qiov;

        CHECK_INT(request_finish(reads[i]), 0);
        CHECK_INT(qiov_byte(memory, 100), fake_byte(i * 4096 + 100));
        qiov_free(memory);
    }
    gluster.close(&bs);
    loop_stop(other);
    qiov_free(qiov);
}

TEST(many_panics_leave_the_process_in_order)
{
    unsigned i;

    for (i = 0; i < test_rounds(100); i++) {
        BlockDriverState bs = { 0 };

        node_with_image(&bs, 512);
        qbr_test_panic_in("qbr_gluster_co_flush_to_disk");
        CHECK_INT(do_flush(&bs), -EIO);
        gluster.close(&bs);
    }
    CHECK_INT(fake_count(FAKE_NEW), 1);
}
