/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The services that only quorum nodes need. */

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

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
    node->bs->is_registered = node->bs->is_watched = node->bs->has_round = false;
    free(node);
}

/* Timers expire when the test says so. */
void qbr_host_quorum_schedule_watch(QbrQuorumNode *node, uint32_t delay_ms)
{
    CHECK_INT(delay_ms, 100);
    node->bs->is_watched = true;
}

void qbr_host_quorum_schedule_resync(QbrQuorumNode *node, uint32_t delay_ms)
{
    /* Two rounds would run at the same time. */
    CHECK(!node->bs->has_round);
    node->bs->round_delay = delay_ms;
    node->bs->has_round = true;
}

int qbr_host_quorum_refresh_perms(QbrQuorumNode *node, Error **errp)
{
    BlockDriverState *bs = node->bs;
    unsigned i;

    for (i = 0; i < bs->child_count; i++) {
        struct disk *disk = child_disk(bs->children[i]);
        uint64_t wanted, shared;

        bs->child_perm(bs, bs->children[i], QBR_CHILD_DATA, NULL, bs->has_no_writer ? 0 : QBR_PERM_WRITE, ~0ull, &wanted, &shared);
        if (wanted & QBR_PERM_WRITE && disk->is_read_only) {
            qbr_host_error_set(errp, "Block node is read-only", NULL);
            return -EPERM;
        }
        disk->may_not_be_written = !(wanted & QBR_PERM_WRITE);
    }
    return 0;
}

void qbr_host_quorum_report_child(void *list, const QbrChildReport *report)
{
    struct reports *reports = list;
    size_t used = strlen(reports->text);

    CHECK(report->name && report->error <= 0);
    snprintf(reports->text + used, sizeof(reports->text) - used, "%s:%s:%jd ", report->node, report->state,
             (intmax_t)report->missing_bytes);
    reports->copied_bytes += report->copied_bytes;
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
    return child_disk(child)->is_remote;
}

bool qbr_host_child_hides_reconnects(BdrvChild *child)
{
    return child_disk(child)->hides_reconnects;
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

char *qbr_host_child_filename(BdrvChild *child)
{
    CHECK(!qbr_host_in_coroutine());
    return strdup(child_disk(child)->filename ?: child_disk(child)->name);
}

/* A disk that fails its flushes can't change its bitmaps. */
static bool is_broken(const struct disk *disk)
{
    return disk->is_yanked || disk->calls[QBR_CHILD_FLUSH] < disk->failing[QBR_CHILD_FLUSH].to;
}

int qbr_host_child_bitmap_add(BdrvChild *child, const char *name, uint32_t granularity, const QbrExtent *extents, size_t count)
{
    struct disk *disk = child_disk(child);
    struct bitmap *bitmap = &disk->bitmaps[disk->bitmap_count];
    size_t i;

    CHECK(!qbr_host_in_coroutine());
    if (!disk->stores_bitmaps || is_broken(disk)) {
        return disk->stores_bitmaps;
    }
    CHECK(++disk->bitmap_count <= sizeof(disk->bitmaps) / sizeof(disk->bitmaps[0]));
    CHECK(count <= sizeof(bitmap->extents) / sizeof(bitmap->extents[0]));
    *bitmap = (struct bitmap) { .count = count };
    snprintf(bitmap->name, sizeof(bitmap->name), "%s", name);
    for (i = 0; i < count; i++) {
        int64_t offset = extents[i].offset / granularity * granularity;
        int64_t end = (extents[i].offset + extents[i].bytes + granularity - 1) / granularity * granularity;

        bitmap->extents[i] = (QbrExtent) { offset, (end < disk->length ? end : disk->length) - offset };
    }
    return 1;
}

void qbr_host_child_bitmaps_visit(BdrvChild *child, const char *prefix, QbrBitmapFn fn, void *opaque)
{
    const struct disk *disk = child_disk(child);
    const struct bitmap *bitmap;
    size_t i;

    for (bitmap = disk->bitmaps; bitmap < disk->bitmaps + disk->bitmap_count; bitmap++) {
        CHECK(!strncmp(bitmap->name, prefix, strlen(prefix)));
        fn(opaque, bitmap->name, 0, 0);
        for (i = 0; i < bitmap->count; i++) {
            fn(opaque, NULL, bitmap->extents[i].offset, bitmap->extents[i].bytes);
        }
        if (bitmap->is_inconsistent) {
            fn(opaque, NULL, 0, disk->length);
        }
    }
}

void qbr_host_child_bitmaps_remove(BdrvChild *child, const char *prefix)
{
    struct disk *disk = child_disk(child);
    unsigned i;

    CHECK(*prefix);
    for (i = 0; i < disk->bitmap_count; i++) {
        disk->bitmaps[i].is_inconsistent = true;
    }
    if (!is_broken(disk)) {
        disk->bitmap_count = 0;
    }
}
