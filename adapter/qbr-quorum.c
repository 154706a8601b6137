/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The services of qbr-host.h that only the quorum driver needs. */

#include "qemu/osdep.h"

#include "block/block_int.h"
#include "block/replication.h"
#include "qapi/error.h"

#include "qbr-compat.h"
#include "qbr-host.h"
#include "qemu-block-rs.h"

struct QbrQuorumNode {
    BlockDriverState *bs;
    ReplicationState *replication;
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

/* --- The node ------------------------------------------------------------------------------------------------------------- */

QbrQuorumNode *qbr_host_quorum_register(BlockDriverState *bs)
{
    QbrQuorumNode *node = g_new0(QbrQuorumNode, 1);

    node->bs = bs;
    node->replication = replication_new(bs, &qbr_colo_ops);
    return node;
}

void qbr_host_quorum_unregister(QbrQuorumNode *node)
{
    replication_remove(node->replication);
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
