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
    node->bs->is_registered = node->bs->is_watched = node->bs->has_round = node->bs->has_probe = false;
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

void qbr_host_quorum_schedule_probe(QbrQuorumNode *node, uint32_t delay_ms)
{
    CHECK_INT(delay_ms, 1000);
    node->bs->has_probe = true;
}

void qbr_host_quorum_guard_migrations(QbrQuorumNode *node)
{
    CHECK(node->bs->is_registered);
}

/* No disk here has a server that could come later. */
void qbr_host_quorum_await_child(QbrQuorumNode *node, const char *name)
{
    CHECK(node->bs->is_registered && name);
}

void qbr_host_quorum_forget_children(QbrQuorumNode *node)
{
    CHECK(node->bs->is_registered);
}

int qbr_host_quorum_refresh_perms(QbrQuorumNode *node, Error **errp)
{
    BlockDriverState *bs = node->bs;
    unsigned i;

    for (i = 0; i < bs->child_count; i++) {
        struct disk *disk = child_disk(bs->children[i]);
        uint64_t wanted, shared;

        bs->child_perm(bs, bs->children[i], QBR_CHILD_DATA, NULL, bs->has_no_writer ? 0 : QBR_PERM_WRITE,
                       ~0ull, &wanted, &shared);
        if (wanted & QBR_PERM_WRITE && disk->is_read_only) {
            qbr_host_error_set(errp, "Block node is read-only", NULL);
            return -EPERM;
        }
        disk->may_not_be_written = !(wanted & QBR_PERM_WRITE);
        disk->may_resize = wanted & QBR_PERM_RESIZE;
    }
    return 0;
}

void qbr_host_quorum_run(QbrQuorumNode *node, bool is_in_open, QbrWorkFn work, void *opaque)
{
    (void)is_in_open;
    CHECK(node->bs->is_registered && !qbr_host_in_coroutine());
    if (node->bs->run) {
        node->bs->run(work, opaque);
    } else {
        co_join(co_start(loop_default(), work, opaque));
    }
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

void qbr_host_quorum_report_scrub(void *answer, const QbrScrubReport *report)
{
    struct reports *reports = answer;

    snprintf(reports->text, sizeof(reports->text),
             "%s %jd/%jd differing=%jd repaired=%jd undecided=%jd unchecked=%jd", report->state,
             (intmax_t)report->offset, (intmax_t)report->length, (intmax_t)report->differing_bytes,
             (intmax_t)report->repaired_bytes, (intmax_t)report->undecided_bytes,
             (intmax_t)report->unchecked_bytes);
}

bool qbr_host_quorum_is_below_drain(QbrQuorumNode *node)
{
    return node->bs->draining;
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

void qbr_host_quorum_start_flush(QbrQuorumNode *node)
{
    CHECK(qbr_host_in_coroutine());
    node->bs->started_flushes++;
}

static void probe(void *opaque)
{
    BlockDriverState *bs = opaque;

    /* Tests count rounds. The load of the host must not decide which round sees the probe's result. */
    co_keep_turn();
    qbr_quorum_co_probe(bs, false);
    bs->holds--;
}

void qbr_host_quorum_start_probe(QbrQuorumNode *node)
{
    qbr_host_quorum_hold(node);
    co_start_here(probe, node->bs);
}

bool qbr_host_child_is_replication(BdrvChild *child)
{
    return child_disk(child)->is_replication;
}

bool qbr_host_child_allow_reads(BdrvChild *child)
{
    return child_disk(child);
}

bool qbr_host_child_is_remote(BdrvChild *child)
{
    return child_disk(child)->is_remote;
}

bool qbr_host_child_hides_reconnects(BdrvChild *child)
{
    return child_disk(child)->hides_reconnects;
}

bool qbr_host_child_has_remote_format(BdrvChild *child)
{
    return child_disk(child)->is_remote && child_disk(child)->backing;
}

bool qbr_host_child_is_on_gluster(BdrvChild *child)
{
    return child_disk(child)->is_on_gluster;
}

bool qbr_host_child_ignores_flushes(BdrvChild *child)
{
    return child_disk(child)->ignores_flushes;
}

void qbr_host_child_allow_flushes(BdrvChild *child)
{
    child_disk(child)->ignores_flushes = false;
}

bool qbr_host_child_set_socket_options(BdrvChild *child, uint32_t timeout_ms)
{
    CHECK(qbr_host_in_coroutine() && timeout_ms);
    return child_disk(child)->is_nbd;
}

/* No disk here has a socket that could be full. */
void qbr_host_child_reset_if_stalled(BdrvChild *child)
{
    CHECK(qbr_host_in_coroutine() && child_disk(child));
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

bool qbr_host_child_disconnect(BdrvChild *child)
{
    struct disk *disk = child_disk(child);
    unsigned in_flight = 0;

    for (QbrChildOp op = 0; op < CHILD_OPS; op++) {
        in_flight += disk->calls[op] - disk->ended[op];
    }
    if (!disk->is_nbd || in_flight != 1) {
        return false;
    }
    disk->has_lost_connection = true;
    disk_resume(disk);
    return true;
}

char *qbr_host_child_filename(BdrvChild *child)
{
    CHECK(!qbr_host_in_coroutine());
    return strdup(child_disk(child)->filename ?: child_disk(child)->name);
}
