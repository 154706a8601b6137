/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The services of qbr-host.h that only the quorum driver needs. */

#include "qemu/osdep.h"

#include "block/block_int.h"
#include "block/replication.h"
#include "qapi/error.h"
#include "qapi/qapi-commands-yank.h"
#include "qemu/coroutine.h"
#include "qemu/main-loop.h"
#include "qemu/timer.h"

#include "qbr-compat.h"
#include "qbr-host.h"
#include "qemu-block-rs.h"

struct QbrQuorumNode {
    BlockDriverState *bs;
    ReplicationState *replication;
    /* Timers run in the main loop, so they don't race with a close or with a move to another event loop. */
    QEMUTimer *watch_timer;
};

/* --- The replication core ------------------------------------------------------------------------------------------------- */

#ifdef CONFIG_REPLICATION
static void qbr_colo_start(ReplicationState *rs, ReplicationMode mode, Error **errp)
{
    qbr_quorum_start_replication(rs->opaque, mode, errp);
}

static void qbr_colo_stop(ReplicationState *rs, bool failover, Error **errp)
{
    qbr_quorum_stop_replication(rs->opaque);
}

static void qbr_colo_check(ReplicationState *rs, Error **errp)
{
    qbr_quorum_check_replication(rs->opaque, errp);
}

static ReplicationOps qbr_colo_ops = {
    .start = qbr_colo_start,
    .stop = qbr_colo_stop,
    .checkpoint = qbr_colo_check,
    .get_error = qbr_colo_check,
};
#else
/* A QEMU without replication has no COLO. */
#define replication_new(opaque, ops) NULL
#define replication_remove(rs) ((void)(rs))
#endif

/* --- Timers --------------------------------------------------------------------------------------------------------------- */

static QEMUTimer *qbr_timer_new(QEMUTimerCB *callback, QbrQuorumNode *node)
{
    return aio_timer_new(qemu_get_aio_context(), QEMU_CLOCK_REALTIME, SCALE_NS, callback, node);
}

static void qbr_timer_schedule(QEMUTimer *timer, uint32_t delay_ms)
{
    timer_mod_anticipate_ns(timer, qemu_clock_get_ns(QEMU_CLOCK_REALTIME) + (int64_t) delay_ms * SCALE_MS);
}

static void qbr_watch_timer_cb(void *opaque)
{
    QbrQuorumNode *node = opaque;

    qbr_quorum_watch(node->bs);
}

void qbr_host_quorum_schedule_watch(QbrQuorumNode *node, uint32_t delay_ms)
{
    qbr_timer_schedule(node->watch_timer, delay_ms);
}

/* --- Operations that outlive their request -------------------------------------------------------------------------------- */

bool qbr_host_quorum_is_quiesced(QbrQuorumNode *node)
{
    return qatomic_read(&node->bs->quiesce_counter) > 0;
}

void coroutine_fn qbr_host_quorum_hold(QbrQuorumNode *node)
{
    bdrv_inc_in_flight(node->bs);
    /* The request has held the lock for a while, so no writer is about to take it, and this doesn't wait. */
    bdrv_graph_co_rdlock();
}

static void coroutine_fn qbr_release_entry(void *opaque)
{
    bdrv_graph_co_rdunlock();
    bdrv_dec_in_flight(opaque);
}

void qbr_host_quorum_release(QbrQuorumNode *node)
{
    qemu_coroutine_enter(qemu_coroutine_create(qbr_release_entry, node->bs));
}

/* --- The node ------------------------------------------------------------------------------------------------------------- */

QbrQuorumNode *qbr_host_quorum_register(BlockDriverState *bs)
{
    QbrQuorumNode *node = g_new0(QbrQuorumNode, 1);

    node->bs = bs;
    node->replication = replication_new(bs, &qbr_colo_ops);
    node->watch_timer = qbr_timer_new(qbr_watch_timer_cb, node);
    return node;
}

void qbr_host_quorum_unregister(QbrQuorumNode *node)
{
    replication_remove(node->replication);
    timer_free(node->watch_timer);
    g_free(node);
}

/* --- What is below a child ------------------------------------------------------------------------------------------------ */

static bool qbr_has_driver(BlockDriverState *bs, const char *name)
{
    return bs->drv && g_str_equal(bs->drv->format_name, name);
}

bool qbr_host_child_is_replication(BdrvChild *child)
{
    BlockDriverState *bs;

    for (bs = child->bs; bs; bs = bdrv_primary_bs(bs)) {
        if (qbr_has_driver(bs, "replication")) {
            return true;
        }
    }
    return false;
}

/* The node at the bottom of the child's image; backing files don't count. */
static BlockDriverState *qbr_protocol_node(BdrvChild *child)
{
    BlockDriverState *bs = child->bs;

    while (bdrv_primary_bs(bs)) {
        bs = bdrv_primary_bs(bs);
    }
    return bs;
}

bool qbr_host_child_is_remote(BdrvChild *child)
{
    static const char *const local[] = { "file", "host_device", "nvme", "null-co", "null-aio", NULL };
    BlockDriverState *bs = child->bs;
    BdrvChild *below;

    QLIST_FOREACH(below, &bs->children, next) {
        if (qbr_host_child_is_remote(below)) {
            return true;
        }
    }
    return QLIST_EMPTY(&bs->children) && bs->drv && !g_strv_contains(local, bs->drv->format_name);
}

bool qbr_host_child_yank(BdrvChild *child)
{
    BlockDriverState *bs = qbr_protocol_node(child);
    YankInstance instance = { .type = YANK_INSTANCE_TYPE_BLOCK_NODE, .u.block_node.node_name = bs->node_name };
    YankInstanceList instances = { .value = &instance };

    if (!qbr_has_driver(bs, "nbd")) {
        return false;
    }
    qmp_yank(&instances, NULL);
    /* Requests that wait for a new connection (reconnect-delay) have none that could be ended. */
    bdrv_cancel_in_flight(bs);
    return true;
}
