/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The services that only quorum nodes need. */

#include <stdlib.h>

#include "../test.h"
#include "child.h"

struct QbrQuorumNode {
    BlockDriverState *bs;
};

QbrQuorumNode *qbr_host_quorum_register(BlockDriverState *bs)
{
    QbrQuorumNode *node = malloc(sizeof(*node));

    CHECK(!bs->is_registered);
    bs->is_registered = true;
    node->bs = bs;
    return node;
}

void qbr_host_quorum_unregister(QbrQuorumNode *node)
{
    node->bs->is_registered = false;
    free(node);
}

bool qbr_host_child_is_replication(BdrvChild *child)
{
    return child_disk(child)->is_replication;
}
