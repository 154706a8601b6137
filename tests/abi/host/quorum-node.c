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
    CHECK_INT(node->bs->holds, 0);
    node->bs->is_registered = node->bs->is_watched = false;
    free(node);
}

/* Timers expire when the test says so. */
void qbr_host_quorum_schedule_watch(QbrQuorumNode *node, uint32_t delay_ms)
{
    CHECK_INT(delay_ms, 100);
    node->bs->is_watched = true;
}

bool qbr_host_quorum_is_quiesced(QbrQuorumNode *node)
{
    return node->bs->draining;
}

void qbr_host_quorum_hold(QbrQuorumNode *node)
{
    CHECK(qbr_host_in_coroutine());
    node->bs->holds++;
}

void qbr_host_quorum_release(QbrQuorumNode *node)
{
    CHECK(!qbr_host_in_coroutine() && node->bs->holds);
    node->bs->holds--;
}

bool qbr_host_child_is_replication(BdrvChild *child)
{
    return child_disk(child)->is_replication;
}

bool qbr_host_child_is_remote(BdrvChild *child)
{
    CHECK(!qbr_host_in_coroutine());
    return child_disk(child)->is_remote;
}

bool qbr_host_child_yank(BdrvChild *child)
{
    struct disk *disk = child_disk(child);

    CHECK(!qbr_host_in_coroutine());
    if (disk->is_nbd) {
        disk->is_yanked = true;
        disk_resume(disk);
    }
    return disk->is_nbd;
}
