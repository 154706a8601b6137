/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The services of qbr-host.h for drivers whose nodes have children. */

#include "qemu/osdep.h"

#include "block/block_int.h"
#include "block/coroutines.h"
#include "qapi/error.h"
#include "qapi/qapi-events-block.h"
#include "qemu/coroutine.h"

#include "qbr-compat.h"
#include "qbr-host.h"
#include "qemu-block-rs.h"

/* Flag values that Rust knows by heart (src/abi.rs). */
QEMU_BUILD_BUG_ON(QBR_CHILD_DATA != BDRV_CHILD_DATA);
QEMU_BUILD_BUG_ON(QBR_CHILD_PRIMARY != BDRV_CHILD_PRIMARY);
QEMU_BUILD_BUG_ON(QBR_PERM_CONSISTENT_READ != BLK_PERM_CONSISTENT_READ);
QEMU_BUILD_BUG_ON(QBR_PERM_WRITE != BLK_PERM_WRITE);
QEMU_BUILD_BUG_ON(QBR_PERM_WRITE_UNCHANGED != BLK_PERM_WRITE_UNCHANGED);
QEMU_BUILD_BUG_ON(QBR_PERM_RESIZE != BLK_PERM_RESIZE);
/* There is no permission besides these four. */
QEMU_BUILD_BUG_ON(DEFAULT_PERM_UNCHANGED != 0);
QEMU_BUILD_BUG_ON(QBR_REQ_ZERO_WRITE != BDRV_REQ_ZERO_WRITE);
QEMU_BUILD_BUG_ON(QBR_REQ_MAY_UNMAP != BDRV_REQ_MAY_UNMAP);
QEMU_BUILD_BUG_ON(QBR_REQ_FUA != BDRV_REQ_FUA);
QEMU_BUILD_BUG_ON(QBR_REQ_WRITE_UNCHANGED != BDRV_REQ_WRITE_UNCHANGED);
QEMU_BUILD_BUG_ON(QBR_REQ_NO_FALLBACK != BDRV_REQ_NO_FALLBACK);
QEMU_BUILD_BUG_ON(QBR_QUORUM_READ != QUORUM_OP_TYPE_READ);
QEMU_BUILD_BUG_ON(QBR_QUORUM_WRITE != QUORUM_OP_TYPE_WRITE);
QEMU_BUILD_BUG_ON(QBR_QUORUM_FLUSH != QUORUM_OP_TYPE_FLUSH);

/* --- The block graph ------------------------------------------------------------------------------------ */

BdrvChild *qbr_host_child_open(BlockDriverState *bs, QDict *options, const char *name, uint32_t role,
                               Error **errp)
{
    BdrvChild *child = bdrv_open_child(NULL, options, name, bs, &child_of_bds, role, false, errp);

    /*
     * A reopen of the node, or of one above it, would go through the children that inherit its options, and
     * crashes at one that has lost its image. It never gets as far as changing them: no driver that calls
     * this can be reopened.
     */
    if (child && child->bs->inherits_from == bs) {
        child->bs->inherits_from = NULL;
    }
    return child;
}

BdrvChild *GRAPH_WRLOCK qbr_host_child_attach(BlockDriverState *bs, BlockDriverState *node, const char *name,
                                              uint32_t role, Error **errp)
{
    /* Attaching takes the reference over, also when it fails. */
    bdrv_ref(node);
    return bdrv_attach_child(bs, node, name, &child_of_bds, role, errp);
}

void GRAPH_WRLOCK qbr_host_child_detach(BlockDriverState *bs, BdrvChild *child)
{
    bdrv_unref_child(bs, child);
}

void qbr_host_children_close(BlockDriverState *bs, BdrvChild *const *children, size_t count)
{
    /*
     * The caller holds the lock of the event loop, which requests in flight need. The exception is a failed
     * open of a quorum: the only case in which the node is neither being deleted nor a filter.
     */
    G_GNUC_UNUSED BlockDriverState *locked = !bs->refcnt || bs->drv->is_filter ? bs : NULL;
    size_t i;

    qbr_graph_wrlock_drained(bs, locked);
    for (i = 0; i < count; i++) {
        bdrv_unref_child(bs, children[i]);
    }
    qbr_graph_wrunlock_drained(bs, locked);
}

void qbr_host_child_drained_begin(BdrvChild *child)
{
    bdrv_ref(child->bs);
    bdrv_drained_begin(child->bs);
}

void qbr_host_child_drained_end(BdrvChild *child)
{
    BlockDriverState *bs = child->bs;

    bdrv_drained_end(bs);
    bdrv_unref(bs);
}

int64_t qbr_host_bs_length(BlockDriverState *bs)
{
    return bs->total_sectors * BDRV_SECTOR_SIZE;
}

uint32_t qbr_host_bs_alignment(BlockDriverState *bs)
{
    return MAX(bs->bl.request_alignment, 1);
}

bool qbr_host_bs_is_writable(BlockDriverState *bs)
{
    return (bs->open_flags & (BDRV_O_INACTIVE | BDRV_O_RDWR)) == BDRV_O_RDWR;
}

const char *qbr_host_child_name(BdrvChild *child)
{
    return child->name;
}

const char *qbr_host_child_node_name(BdrvChild *child)
{
    return child->bs->node_name;
}

int64_t qbr_host_child_length(BdrvChild *child)
{
    return qbr_host_bs_length(child->bs);
}

const void * GRAPH_RDLOCK qbr_host_child_image(BdrvChild *child)
{
    return bdrv_skip_filters(child->bs);
}

void qbr_host_child_flags(BdrvChild *child, QbrFlags *flags)
{
    flags->write = child->bs->supported_write_flags;
    flags->zero = child->bs->supported_zero_flags;
    flags->truncate = child->bs->supported_truncate_flags;
}

bool qbr_host_child_may_be_written(BdrvChild *child)
{
    return child->perm & BLK_PERM_WRITE;
}

bool qbr_host_child_may_grow(BdrvChild *child)
{
    return child->perm & BLK_PERM_RESIZE;
}

uint32_t qbr_host_child_zero_alignment(BdrvChild *child)
{
    return MAX(child->bs->bl.pwrite_zeroes_alignment, child->bs->bl.request_alignment);
}

bool GRAPH_RDLOCK qbr_host_child_is_only_parent_of(BdrvChild *child, BlockDriverState *node)
{
    return child->bs == node && QLIST_FIRST(&node->parents) == child &&
           QLIST_NEXT(child, next_parent) == NULL;
}

void qbr_host_children_options(QDict *target, BdrvChild *const *children, size_t count)
{
    QList *list = qlist_new();
    size_t i;

    for (i = 0; i < count; i++) {
        BlockDriverState *bs = children[i]->bs;

        /* A node that lost its image before anybody has asked for its name has no complete options. */
        qlist_append(list, qobject_ref(bs->full_open_options ?: bs->options));
    }
    qdict_put(target, "children", list);
}

/* --- Child I/O ------------------------------------------------------------------------------------------ */

/*
 * DIVERGES: a child that is shorter than a change fails.
 * Whether a change up to @end can be passed on. QEMU aborts if the child ends before that and may not grow;
 * that is how a child looks that has missed a write with which the others have grown. One that has lost its
 * image says so itself. Test: `changes_beyond_the_end_of_a_short_child_succeed_on_the_others`.
 */
static bool qbr_child_reaches(BdrvChild *child, int64_t end)
{
    BlockDriverState *bs = child->bs;

    /* The block layer writes whole blocks. */
    return child->perm & BLK_PERM_RESIZE || !bs->drv ||
           ROUND_UP(end, qbr_host_bs_alignment(bs)) <= bs->total_sectors * BDRV_SECTOR_SIZE;
}

/* Whether an NBD server has returned with a shorter export. QEMU aborts at a read beyond the new end. */
static bool coroutine_fn GRAPH_RDLOCK qbr_child_has_shrunk(BdrvChild *child)
{
    BlockDriverState *bs = child->bs;

    while (bdrv_primary_bs(bs)) {
        bs = bdrv_primary_bs(bs);
    }
    return bs->drv && g_str_equal(bs->drv->format_name, "nbd") &&
           bs->drv->QBR_BDRV_GETLENGTH(bs) <= (bs->total_sectors - 1) * (int64_t) BDRV_SECTOR_SIZE;
}

/* A transfer between a child and either guest memory or one buffer of the driver's. */
static int coroutine_fn GRAPH_RDLOCK qbr_child_transfer(QbrChildIo *io)
{
    QEMUIOVector local;
    QEMUIOVector *qiov = io->qiov;

    /* The identification of a member reads within its first MiB, and comes before any other request. */
    if (io->op == QBR_CHILD_READ && io->offset < (1 << 20) && qbr_child_has_shrunk(io->child)) {
        return -ERANGE;
    }
    if (!qiov) {
        qemu_iovec_init_buf(&local, io->buffer, io->bytes);
        qiov = &local;
    }
    return io->op == QBR_CHILD_READ
        ? bdrv_co_preadv_part(io->child, io->offset, io->bytes, qiov, io->qiov_offset, io->flags)
        : qbr_host_child_write(io->child, io->offset, io->bytes, qiov, io->qiov_offset, io->flags);
}

int64_t GRAPH_RDLOCK qbr_host_child_run(QbrChildIo *io)
{
    switch (io->op) {
    case QBR_CHILD_READ:
    case QBR_CHILD_WRITE:
        return qbr_child_transfer(io);
    case QBR_CHILD_WRITE_ZEROES:
        return qbr_child_reaches(io->child, io->offset + io->bytes)
            ? bdrv_co_pwrite_zeroes(io->child, io->offset, io->bytes, io->flags) : -EIO;
    case QBR_CHILD_FLUSH:
        /* The block layer takes it for done where there is no image, and that would be a vote. */
        return QBR_CHILD_IS_INSERTED(io->child->bs) ? bdrv_co_flush(io->child->bs) : -ENOMEDIUM;
    case QBR_CHILD_TRUNCATE:
        return bdrv_co_truncate(io->child, io->offset, io->exact, io->preallocation, io->flags, io->errp);
    case QBR_CHILD_LENGTH:
        return QBR_CHILD_GETLENGTH(io->child->bs);
    case QBR_CHILD_BLOCK_STATUS:
        return bdrv_co_common_block_status_above(io->child->bs, NULL, false, QBR_BLOCK_STATUS_MODE(io->flags),
                                                 io->offset, io->bytes, io->pnum, NULL, NULL, NULL);
    case QBR_CHILD_ALLOCATED_ABOVE:
        return QBR_CHILD_IS_ALLOCATED_ABOVE(io->child->bs, io->base->bs, false, io->offset, io->bytes,
                                            io->pnum);
    }
    return -EINVAL;
}

int coroutine_fn GRAPH_RDLOCK qbr_host_child_read(BdrvChild *child, int64_t offset, int64_t bytes,
                                                  QEMUIOVector *qiov, size_t qiov_offset, uint32_t flags)
{
    return bdrv_co_preadv_part(child, offset, bytes, qiov, qiov_offset, flags);
}

int coroutine_fn GRAPH_RDLOCK qbr_host_child_write(BdrvChild *child, int64_t offset, int64_t bytes,
                                                   QEMUIOVector *qiov, size_t qiov_offset, uint32_t flags)
{
    /* The block layer's own flush for FUA is skipped if this is the first write since the last flush. */
    uint32_t emulated = flags & BDRV_REQ_FUA & ~child->bs->supported_write_flags;
    int ret = qbr_child_reaches(child, offset + bytes)
        ? bdrv_co_pwritev_part(child, offset, bytes, qiov, qiov_offset, flags & ~emulated) : -EIO;

    return emulated && ret >= 0 ? bdrv_co_flush(child->bs) : ret;
}

int coroutine_fn GRAPH_RDLOCK qbr_host_filter_flush(BlockDriverState *bs)
{
    BdrvChild *child;
    int ret = QBR_CHILD_IS_INSERTED(bs->file->bs) ? 0 : -ENOMEDIUM;

    QLIST_FOREACH(child, &bs->children, next) {
        /* What can't have been written to can't fail. */
        if (child->perm & (BLK_PERM_WRITE | BLK_PERM_WRITE_UNCHANGED)) {
            int result = bdrv_co_flush(child->bs);

            ret = ret ? ret : result;
        }
    }
    return ret;
}

static void coroutine_fn qbr_child_entry(void *opaque)
{
    QbrChildIo *io = opaque;

    /*
     * The request that has started the operation holds the lock until the operation ends, or leaves that to a
     * hold.
     */
    assume_graph_lock();
    do {
        io = io->done(io, qbr_host_child_run(io));
    } while (io);
}

void GRAPH_RDLOCK qbr_host_child_start(QbrChildIo *io)
{
    qemu_coroutine_enter(qemu_coroutine_create(qbr_child_entry, io));
}

/* --- Callbacks ------------------------------------------------------------------------------------------ */

/*
 * Whether all that is below a node has its images. A node that is inactive has to say so if it hasn't: after
 * a migration that has failed it may stay inactive for that very reason, and QEMU aborts if a write gets as
 * far as that.
 */
static bool GRAPH_RDLOCK qbr_is_complete(BlockDriverState *bs)
{
    BdrvChild *child;

    QLIST_FOREACH(child, &bs->children, next) {
        if (!QBR_CHILD_IS_INSERTED(child->bs)) {
            return false;
        }
    }
    return true;
}

bool GRAPH_RDLOCK qbr_filter_is_inserted(BlockDriverState *bs)
{
    BdrvChild *child;

    if (qbr_host_bs_is_inactive(bs)) {
        return qbr_is_complete(bs);
    }
    QLIST_FOREACH(child, &bs->children, next) {
        if (!child->bs->drv) {
            return false;
        }
    }
    return true;
}

/*
 * DIVERGES: a quorum is there although a child has lost its image. With the C driver every request fails with
 * ENOMEDIUM then, whatever the threshold. Test: `quorum_goes_on_when_a_child_has_lost_its_image`.
 */
bool GRAPH_RDLOCK qbr_quorum_is_inserted(BlockDriverState *bs)
{
    return !qbr_host_bs_is_inactive(bs) || qbr_is_complete(bs);
}

/* --- Events --------------------------------------------------------------------------------------------- */

void qbr_host_quorum_report_bad(uint32_t type, int error, BdrvChild *child, int64_t sector, int64_t sectors)
{
    qbr_send_quorum_report_bad(type, error < 0 ? strerror(-error) : NULL, child->bs->node_name, sector,
                               sectors);
}

void GRAPH_RDLOCK qbr_host_quorum_failure(BlockDriverState *bs, int64_t sector, int64_t sectors)
{
    qapi_event_send_quorum_failure(bdrv_get_device_or_node_name(bs), sector, sectors);
}
