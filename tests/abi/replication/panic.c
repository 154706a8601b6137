/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A panic in each export of replication: the process goes on, the node takes no more requests, and close lets
 * go of all.
 */

#include "../panic.h"
#include "replication.h"

struct scene {
    struct side_node node;
    const char *message;
};

static int64_t call_open(struct scene *scene)
{
    BlockDriverState bs = { .name = "another" };
    Error *error = NULL;
    int ret = side_open_with(&bs, "file=active,mode=primary", &error);

    CHECK(!bs.state && error);
    error_free(error);
    scene->message = "set";
    return ret;
}

static int64_t call_close(struct scene *scene)
{
    qbr_replication_close(&scene->node.bs);
    return 0;
}

static int64_t call_child_perm(struct scene *scene)
{
    uint64_t wanted, shared;

    qbr_replication_child_perm(&scene->node.bs, NULL, QBR_CHILD_PRIMARY, NULL, 0, 0, &wanted, &shared);
    /* Even then, there is an answer that is safe. */
    CHECK_INT(wanted, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE);
    return 0;
}

static int64_t call_start(struct scene *scene)
{
    scene->message = side_start(&scene->node, SECONDARY);
    return 0;
}

static int64_t call_check_start(struct scene *scene)
{
    Error *error = NULL;

    qbr_replication_check_start(&scene->node.bs, &error);
    scene->message = error ? "set" : NULL;
    error_free(error);
    return 0;
}

static int64_t call_checkpoint(struct scene *scene)
{
    scene->message = side_checkpoint(&scene->node);
    return 0;
}

static int64_t call_get_error(struct scene *scene)
{
    scene->message = side_get_error(&scene->node);
    return 0;
}

static int64_t call_stop(struct scene *scene)
{
    scene->message = side_stop(&scene->node, true);
    return 0;
}

static int64_t call_backup_ended(struct scene *scene)
{
    qbr_replication_backup_ended(&scene->node.bs, 0);
    return 0;
}

static int64_t call_commit_ended(struct scene *scene)
{
    qbr_replication_commit_ended(&scene->node.bs, 0);
    return 0;
}

static int64_t call_co_truncate(struct scene *scene)
{
    int64_t ret = side_request(&scene->node, R_TRUNCATE, 0, 512, 0);

    scene->message = *side_truncate_message() ? "set" : NULL;
    return ret;
}

static int64_t request(struct scene *scene, enum replication_op op)
{
    return side_request(&scene->node, op, 0, 512, 0);
}

REQUEST(getlength, R_LENGTH)
REQUEST(co_flush, R_FLUSH)
REQUEST(co_preadv, R_READ)
REQUEST(co_pwritev, R_WRITE)
REQUEST(co_pwrite_zeroes, R_ZERO)

static const struct export known[] = {
    { "qbr_replication_open", call_open, -EIO, true, UNTOUCHED },
    { "qbr_replication_close", call_close, 0, false, POISONED },
    { "qbr_replication_co_flush", call_co_flush, -EIO, false, POISONED },
    { "qbr_replication_co_truncate", call_co_truncate, -EIO, true, POISONED },
    { "qbr_replication_getlength", call_getlength, -EIO, false, POISONED },
    { "qbr_replication_co_preadv_part", call_co_preadv, -EIO, false, POISONED },
    { "qbr_replication_co_pwritev_part", call_co_pwritev, -EIO, false, POISONED },
    { "qbr_replication_co_pwrite_zeroes", call_co_pwrite_zeroes, -EIO, false, POISONED },
    { "qbr_replication_child_perm", call_child_perm, 0, false, POISONED },
    { "qbr_replication_start", call_start, 0, true, POISONED },
    { "qbr_replication_check_start", call_check_start, 0, true, POISONED },
    { "qbr_replication_checkpoint", call_checkpoint, 0, true, POISONED },
    { "qbr_replication_get_error", call_get_error, 0, true, POISONED },
    { "qbr_replication_stop", call_stop, 0, true, POISONED },
    { "qbr_replication_backup_ended", call_backup_ended, 0, false, POISONED },
    { "qbr_replication_commit_ended", call_commit_ended, 0, false, POISONED },
};

static void check_panic(void *opaque)
{
    const struct export *export = opaque;
    bool poisons = export->after == POISONED;
    struct scene scene = {};

    side_bring(&scene.node, SECONDARY, RUNNING);
    panic_call(export, &scene);
    CHECK(!!scene.message == export->sets_error);
    if (export->call == call_close) {
        /* The block layer frees the node now. */
        side_check_let_go(&scene.node);
        side_close(&scene.node);
        return;
    }
    CHECK_INT(side_request(&scene.node, R_READ, 0, 512, 0), poisons ? -EIO : 0);
    CHECK_INT(side_request(&scene.node, R_WRITE, 0, 512, 0), poisons ? -EIO : 0);
    CHECK(!!side_checkpoint(&scene.node) == poisons);
    /* Said once, however many requests came after. */
    CHECK_INT(errors_reported(), 1);
    side_close(&scene.node);
}

PANIC_TESTS("qbr_replication_", known, check_panic)

/* What ends in the middle of something panics there, and the node is closed. */
static void check_panic_within(struct side_node *node, const char *name)
{
    CHECK_INT(errors_reported(), 1);
    CHECK_CONTAINS(last_error_reported(), name);
    CHECK_INT(side_request(node, R_READ, 0, 512, 0), -EIO);
    qbr_replication_close(&node->bs);
    side_check_let_go(node);
    side_close(node);
}

TEST(replication_panic_at_the_end_of_the_backup_within_a_stop_leaves_nothing_behind)
{
    struct side_node node;

    side_bring(&node, SECONDARY, RUNNING);
    qbr_test_panic_in("qbr_replication_backup_ended");
    CHECK(!side_stop(&node, false));
    check_panic_within(&node, "qbr_replication_backup_ended");
}

TEST(replication_panic_at_the_end_of_the_backup_within_a_start_that_fails_leaves_nothing_behind)
{
    struct side_node node;

    side_open(&node, SECONDARY);
    replica.failing = STEP_EMPTY_HIDDEN;
    qbr_test_panic_in("qbr_replication_backup_ended");
    CHECK(side_start(&node, SECONDARY));
    check_panic_within(&node, "qbr_replication_backup_ended");
}

TEST(replication_panic_at_the_end_of_the_failover_within_close_leaves_nothing_behind)
{
    struct side_node node;

    side_bring(&node, SECONDARY, FAILOVER);
    qbr_test_panic_in("qbr_replication_commit_ended");
    qbr_replication_close(&node.bs);
    CHECK_INT(errors_reported(), 1);
    side_check_let_go(&node);
    side_close(&node);
}

TEST(each_export_of_replication_that_panics_is_still_exported)
{
    CHECK_EXPORTED(known);
}
