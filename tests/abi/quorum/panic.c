/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A panic in each export of quorum: the process goes on, the node takes no more requests, and close lets go
 * of the children.
 */

#include "../panic.h"
#include "quorum.h"

struct scene {
    struct voters voters;
    struct disk *other;
    QEMUIOVector *qiov;
    Error *error;
};

static int64_t request(struct scene *scene, enum quorum_op op)
{
    return quorum_run((struct quorum_request) {
        .op = op, .bs = &scene->voters.bs, .bytes = 512, .qiov = scene->qiov, .errp = &scene->error });
}

static int64_t call_open(struct scene *scene)
{
    BlockDriverState bs = { .name = "another" };
    int ret = quorum_open(&bs, "children.0=other,vote-threshold=#1", &scene->error);

    CHECK(!bs.state);
    CHECK_INT(scene->other->attached, 0);
    return ret;
}

static int64_t call_close(struct scene *scene)
{
    quorum.close(&scene->voters.bs);
    return 0;
}

static int64_t call_gather_child_options(struct scene *scene)
{
    struct options *target = options_new("");

    quorum.gather_child_options(&scene->voters.bs, as_qdict(target), false);
    CHECK_INT(options_left(target), 0);
    options_free(target);
    return 0;
}

static int64_t call_dirname(struct scene *scene)
{
    CHECK(!quorum.dirname(&scene->voters.bs, &scene->error));
    return 0;
}

static int64_t call_add_child(struct scene *scene)
{
    quorum.add_child(&scene->voters.bs, &scene->other->bs, &scene->error);
    CHECK_INT(scene->other->attached, 0);
    return 0;
}

static int64_t call_del_child(struct scene *scene)
{
    quorum.del_child(&scene->voters.bs, scene->voters.bs.children[2], &scene->error);
    CHECK_INT(scene->voters.disk[2]->attached, 1);
    return 0;
}

static int64_t call_child_perm(struct scene *scene)
{
    uint64_t wanted = 0, shared = 0;

    quorum.child_perm(&scene->voters.bs, scene->voters.bs.children[0], QBR_CHILD_DATA, NULL,
                      QBR_PERM_CONSISTENT_READ, ~0ull, &wanted, &shared);
    /* Even then, there is an answer that is safe. */
    CHECK_INT(wanted, QBR_PERM_CONSISTENT_READ);
    CHECK_INT(shared, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE_UNCHANGED);
    return 0;
}

static int64_t call_recurse_can_replace(struct scene *scene)
{
    return quorum.recurse_can_replace(&scene->voters.bs, &scene->voters.disk[0]->bs);
}

static int64_t call_start_replication(struct scene *scene)
{
    qbr_quorum_start_replication(&scene->voters.bs, QBR_REPLICATION_PRIMARY, &scene->error);
    return 0;
}

static int64_t call_check_replication(struct scene *scene)
{
    qbr_quorum_check_replication(&scene->voters.bs, &scene->error);
    return 0;
}

static int64_t call_stop_replication(struct scene *scene)
{
    qbr_quorum_stop_replication(&scene->voters.bs);
    return 0;
}

static int64_t call_watch(struct scene *scene)
{
    qbr_quorum_watch(&scene->voters.bs);
    return 0;
}

static int64_t call_co_invalidate_cache(struct scene *scene)
{
    qbr_quorum_co_invalidate_cache(&scene->voters.bs, &scene->error);
    return 0;
}

static int64_t call_inactivate(struct scene *scene)
{
    return qbr_quorum_inactivate(&scene->voters.bs);
}

static int64_t call_co_prepare_resync(struct scene *scene)
{
    return qbr_quorum_co_prepare_resync(&scene->voters.bs);
}

static int64_t call_query(struct scene *scene)
{
    struct reports reports = { 0 };

    qbr_quorum_query(&scene->voters.bs, &reports, &scene->error);
    return 0;
}

static int64_t call_set_resync_speed(struct scene *scene)
{
    qbr_quorum_set_resync_speed(&scene->voters.bs, 0, &scene->error);
    return 0;
}

static int64_t call_request_resync(struct scene *scene)
{
    qbr_quorum_request_resync(&scene->voters.bs, "disk0", &scene->error);
    return 0;
}

static int64_t call_request_scrub(struct scene *scene)
{
    qbr_quorum_request_scrub(&scene->voters.bs, "stop", &scene->error);
    return 0;
}

static int64_t call_query_scrub(struct scene *scene)
{
    struct reports reports = { 0 };

    qbr_quorum_query_scrub(&scene->voters.bs, &reports, &scene->error);
    return 0;
}

static int64_t call_wants_late_child(struct scene *scene)
{
    return qbr_quorum_wants_late_child(&scene->voters.bs);
}

REQUEST(co_resync, Q_RESYNC)
REQUEST(co_probe, Q_PROBE)
REQUEST(co_truncate, Q_TRUNCATE)
REQUEST(getlength, Q_LENGTH)
REQUEST(co_preadv, Q_READ)
REQUEST(co_pwritev, Q_WRITE)
REQUEST(co_pwrite_zeroes, Q_ZERO)
REQUEST(co_pdiscard, Q_DISCARD)
REQUEST(co_flush, Q_FLUSH)
REQUEST(co_block_status, Q_STATUS)

static const struct export known[] = {
    { "qbr_quorum_open", call_open, -EIO, true, UNTOUCHED },
    { "qbr_quorum_close", call_close, 0, false, POISONED },
    { "qbr_quorum_gather_child_options", call_gather_child_options, 0, false, POISONED },
    { "qbr_quorum_dirname", call_dirname, 0, true, POISONED },
    { "qbr_quorum_co_truncate", call_co_truncate, -EIO, true, POISONED },
    { "qbr_quorum_getlength", call_getlength, -EIO, false, POISONED },
    { "qbr_quorum_co_preadv", call_co_preadv, -EIO, false, POISONED },
    { "qbr_quorum_co_pwritev", call_co_pwritev, -EIO, false, POISONED },
    { "qbr_quorum_co_pwrite_zeroes", call_co_pwrite_zeroes, -EIO, false, POISONED },
    { "qbr_quorum_co_pdiscard", call_co_pdiscard, -EIO, false, POISONED },
    { "qbr_quorum_co_flush", call_co_flush, -EIO, false, POISONED },
    { "qbr_quorum_co_block_status", call_co_block_status, -EIO, false, POISONED },
    { "qbr_quorum_add_child", call_add_child, 0, true, POISONED },
    { "qbr_quorum_del_child", call_del_child, 0, true, POISONED },
    { "qbr_quorum_child_perm", call_child_perm, 0, false, POISONED },
    { "qbr_quorum_recurse_can_replace", call_recurse_can_replace, 0, false, POISONED },
    { "qbr_quorum_start_replication", call_start_replication, 0, true, POISONED },
    { "qbr_quorum_check_replication", call_check_replication, 0, true, POISONED },
    { "qbr_quorum_stop_replication", call_stop_replication, 0, false, POISONED },
    { "qbr_quorum_watch", call_watch, 0, false, POISONED },
    { "qbr_quorum_co_invalidate_cache", call_co_invalidate_cache, 0, true, POISONED },
    { "qbr_quorum_inactivate", call_inactivate, -EIO, false, POISONED },
    { "qbr_quorum_co_prepare_resync", call_co_prepare_resync, 0, false, POISONED },
    { "qbr_quorum_co_probe", call_co_probe, 0, false, POISONED },
    { "qbr_quorum_co_resync", call_co_resync, 0, false, POISONED },
    { "qbr_quorum_query", call_query, 0, true, POISONED },
    { "qbr_quorum_request_resync", call_request_resync, 0, true, POISONED },
    { "qbr_quorum_set_resync_speed", call_set_resync_speed, 0, true, POISONED },
    { "qbr_quorum_request_scrub", call_request_scrub, 0, true, POISONED },
    { "qbr_quorum_query_scrub", call_query_scrub, 0, true, POISONED },
    { "qbr_quorum_wants_late_child", call_wants_late_child, 0, false, POISONED },
};

static unsigned calls(const struct scene *scene)
{
    unsigned op, sum = 0;

    for (op = 0; op < CHILD_OPS; op++) {
        sum += voters_calls(&scene->voters, op);
    }
    return sum;
}

static void check_poisoned(struct scene *scene)
{
    unsigned before = calls(scene);
    Error *error = NULL;

    CHECK_INT(request(scene, Q_READ), -EIO);
    CHECK_INT(request(scene, Q_WRITE), -EIO);
    CHECK_INT(request(scene, Q_FLUSH), -EIO);
    CHECK_INT(request(scene, Q_LENGTH), -EIO);
    CHECK_INT(request(scene, Q_STATUS), -EIO);
    quorum.add_child(&scene->voters.bs, &scene->other->bs, &error);
    CHECK(error);
    error_free(error);
    CHECK_INT(calls(scene), before);
}

static void check_panic(void *opaque)
{
    const struct export *export = opaque;
    struct scene scene = { .qiov = qiov_flat(512) };
    struct voters fresh;

    voters_open(&scene.voters, 3, 4096, "vote-threshold=#2,rewrite-corrupted=?off");
    scene.other = disk_new("other", 4096);
    panic_call(export, &scene);
    CHECK(!!scene.error == export->sets_error);
    error_free(scene.error);
    if (export->after == POISONED) {
        check_poisoned(&scene);
    } else {
        CHECK_INT(request(&scene, Q_READ), 0);
    }
    /* Said once, however many requests came after. */
    CHECK_INT(errors_reported(), 1);
    voters_close(&scene.voters);
    disk_free(scene.other);
    qiov_free(scene.qiov);
    voters_open(&fresh, 3, 4096, "vote-threshold=#2");
    CHECK_INT(quorum_flush(&fresh.bs), 0);
    voters_close(&fresh);
}

PANIC_TESTS("qbr_quorum_", known, check_panic)

TEST(each_export_of_quorum_that_panics_is_still_exported)
{
    CHECK_EXPORTED(known);
}

TEST(a_panic_with_quorum_reads_in_flight_lets_them_end)
{
    enum { COUNT = 8 };
    struct voters voters;
    struct quorum_request *reads[COUNT];
    QEMUIOVector *memory[COUNT];
    unsigned i;

    voters_open(&voters, 3, 65536, "vote-threshold=#2");
    voters_mode(&voters, QBR_CHILD_READ, DISK_WHEN_RELEASED);
    for (i = 0; i < COUNT; i++) {
        memory[i] = qiov_flat(4096);
        reads[i] = quorum_start(loop_default(), (struct quorum_request) {
            .op = Q_READ, .bs = &voters.bs, .offset = i * 4096, .bytes = 4096, .qiov = memory[i] });
    }
    disk_wait_held(voters.disk[2], QBR_CHILD_READ, COUNT);
    qbr_test_panic_in("qbr_quorum_co_flush");
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    for (i = 0; i < 3; i++) {
        disk_release(voters.disk[i], QBR_CHILD_READ);
    }
    for (i = 0; i < COUNT; i++) {
        CHECK_INT(quorum_finish(reads[i]), 0);
        CHECK(qiov_is_intact(memory[i], i * 4096));
        qiov_free(memory[i]);
    }
    voters_close(&voters);
}
