/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Every difference between the QEMU versions that the adapters support, and nothing else.
 *
 * docs/building.md says how each version is tested. Distributions backport changes, so a condition
 * tests for a macro or a header where there is one, and only otherwise for the version.
 */
#ifndef QBR_COMPAT_H
#define QBR_COMPAT_H

#define QBR_QEMU_AT_LEAST(major, minor) \
    (QEMU_VERSION_MAJOR > (major) || (QEMU_VERSION_MAJOR == (major) && QEMU_VERSION_MINOR >= (minor)))

#define QBR_QEMU_IS(major, minor) (QEMU_VERSION_MAJOR == (major) && QEMU_VERSION_MINOR == (minor))

/*
 * The adapters rely on rules of the block layer that no compiler checks. scripts/build/qemu-common.sh reads
 * this list.
 */
#if !(QBR_QEMU_IS(7, 2) || QBR_QEMU_IS(8, 2) || QBR_QEMU_IS(9, 1) || QBR_QEMU_IS(9, 2) ||     \
      QBR_QEMU_IS(10, 0) || QBR_QEMU_IS(10, 1) || QBR_QEMU_IS(10, 2) || QBR_QEMU_IS(11, 0) || \
      QBR_QEMU_IS(11, 1) || QBR_QEMU_IS(11, 2)) &&                                            \
    !defined(QBR_UNTESTED_QEMU)
#error "qemu-block-rs was not tested with this version of QEMU. \
To try it anyway: configure --extra-cflags=-DQBR_UNTESTED_QEMU"
#endif

/* --- Headers: the event loop's moved in 11.0 ------------------------------------------------------------ */

#if __has_include("qemu/aio.h")
#include "qemu/aio.h"
#else
#include "block/aio.h"
#endif

/* --- Headers: the block backend's and the object model's moved in 10.0 ---------------------------------- */

#if __has_include("system/block-backend.h")
#define QBR_BLOCK_BACKEND_H "system/block-backend.h"
#else
#define QBR_BLOCK_BACKEND_H "sysemu/block-backend.h"
#endif

#if __has_include("qobject/qdict.h")
#include "qobject/qdict.h"
#include "qobject/qnum.h"
#include "qobject/qbool.h"
#include "qobject/qlist.h"
#include "qobject/qstring.h"
#else
#include "qapi/qmp/qdict.h"
#include "qapi/qmp/qnum.h"
#include "qapi/qmp/qbool.h"
#include "qapi/qmp/qlist.h"
#include "qapi/qmp/qstring.h"
#endif

/* --- The block graph's lock came with 8.0, and with it the annotations that clang checks ---------------- */

#include "block/block-io.h"

#if __has_include("block/graph-lock.h")
#define QBR_HAS_GRAPH_LOCK 1
#include "block/graph-lock.h"
#else
#define QBR_HAS_GRAPH_LOCK 0
#define GRAPH_RDLOCK
#define GRAPH_WRLOCK
#define TSA_ACQUIRE_SHARED(lock)
#define TSA_RELEASE_SHARED(lock)
#define assume_graph_lock() ((void)0)
#define bdrv_graph_rdlock_main_loop() ((void)0)
#define bdrv_graph_rdunlock_main_loop() ((void)0)
#define bdrv_graph_co_rdlock() ((void)0)
#define bdrv_graph_co_rdunlock() ((void)0)
#endif

/* --- Members of struct BlockDriver that were renamed in 8.0 and 9.1 ------------------------------------- */

#if QBR_QEMU_AT_LEAST(9, 1)
#define QBR_BDRV_PROTOCOL_OPEN bdrv_open
#else
#define QBR_BDRV_PROTOCOL_OPEN bdrv_file_open
#endif

#if QBR_HAS_GRAPH_LOCK
#define QBR_BDRV_GETLENGTH bdrv_co_getlength
#define QBR_BDRV_GET_ALLOCATED_FILE_SIZE bdrv_co_get_allocated_file_size
#define QBR_BDRV_GET_INFO bdrv_co_get_info
#define QBR_BDRV_IS_INSERTED bdrv_co_is_inserted
#else
#define QBR_BDRV_GETLENGTH bdrv_getlength
#define QBR_BDRV_GET_ALLOCATED_FILE_SIZE bdrv_get_allocated_file_size
#define QBR_BDRV_GET_INFO bdrv_get_info
#define QBR_BDRV_IS_INSERTED bdrv_is_inserted
#endif

/* Before 9.1, gluster+rdma is an alias of gluster+tcp. */
static inline void qbr_register_gluster_rdma(const BlockDriver *tcp)
{
    static BlockDriver rdma;

    if (!QBR_QEMU_AT_LEAST(9, 1)) {
        rdma = *tcp;
        rdma.protocol_name = "gluster+rdma";
        bdrv_register(&rdma);
    }
}

/* Since 8.0, a filter inherits the variable-length property from its child. */
#if QBR_QEMU_AT_LEAST(8, 0)
#define QBR_HAS_VARIABLE_LENGTH
#else
#define QBR_HAS_VARIABLE_LENGTH .has_variable_length = true,
#endif

/* --- Block status: a boolean until 10.0, a set of flags since 10.1 -------------------------------------- */

#ifdef BDRV_WANT_ZERO
#define QBR_BLOCK_STATUS_MODE(mode) (mode)
#define QBR_CO_BLOCK_STATUS(driver) qbr_##driver##_co_block_status
#define QBR_DEFINE_CO_BLOCK_STATUS(driver)
#else
#define QBR_BLOCK_STATUS_MODE(mode) (((mode) & QBR_WANT_ZERO) != 0)
#define QBR_CO_BLOCK_STATUS(driver) qbr_compat_##driver##_co_block_status
#define QBR_DEFINE_CO_BLOCK_STATUS(driver)                                                                \
    static int coroutine_fn qbr_compat_##driver##_co_block_status(                                        \
        BlockDriverState *bs, bool want_zero, int64_t offset, int64_t bytes, int64_t *pnum, int64_t *map, \
        BlockDriverState **file)                                                                          \
    {                                                                                                     \
        return qbr_##driver##_co_block_status(bs, want_zero ? QBR_WANT_PRECISE : 0, offset, bytes, pnum,  \
                                              map, file);                                                 \
    }
#endif

/* --- The deletion of a snapshot drains all nodes since 10.1, and before only its own -------------------- */

#if QBR_QEMU_AT_LEAST(10, 1)
#define QBR_SNAPSHOT_DELETE(driver) qbr_##driver##_snapshot_delete
#define QBR_DEFINE_SNAPSHOT_DELETE(driver)
#else
/* A missing option counts as an empty one. */
static inline bool qbr_has_same_option(BlockDriverState *one, BlockDriverState *other, const char *key)
{
    return !strcmp(qdict_get_try_str(one->options, key) ?: "", qdict_get_try_str(other->options, key) ?: "");
}

/*
 * Drains the other nodes that may have the same rbd image, and whose requests can't run while the caller
 * blocks. Such a request may keep the image's exclusive lock. Different options may name one cluster, so
 * the cluster is not compared.
 */
static inline GSList *qbr_same_image_drained_begin(BlockDriverState *bs)
{
    BlockDriverState *other = NULL;
    GSList *nodes = NULL, *node;

    while ((other = bdrv_next_all_states(other))) {
        AioContext *context = bdrv_get_aio_context(other);

        if (other != bs && other->drv == bs->drv && qbr_has_same_option(bs, other, "pool") &&
            qbr_has_same_option(bs, other, "namespace") && qbr_has_same_option(bs, other, "image") &&
            (context == qemu_get_aio_context() || context == bdrv_get_aio_context(bs))) {
            bdrv_ref(other);
            nodes = g_slist_prepend(nodes, other);
        }
    }
    /* A drain may change the list of all nodes. */
    for (node = nodes; node; node = node->next) {
        bdrv_drained_begin(node->data);
    }
    return nodes;
}

static inline void qbr_same_image_drained_end(void *node)
{
    bdrv_drained_end(node);
    bdrv_unref(node);
}

#define QBR_SNAPSHOT_DELETE(driver) qbr_compat_##driver##_snapshot_delete
#define QBR_DEFINE_SNAPSHOT_DELETE(driver)                                                                   \
    static int qbr_compat_##driver##_snapshot_delete(BlockDriverState *bs, const char *id, const char *name, \
                                                     Error **errp)                                           \
    {                                                                                                        \
        GSList *nodes = qbr_same_image_drained_begin(bs);                                                    \
        int ret = qbr_##driver##_snapshot_delete(bs, id, name, errp);                                        \
                                                                                                             \
        g_slist_free_full(nodes, qbr_same_image_drained_end);                                                \
        return ret;                                                                                          \
    }
#endif

/*
 * --- Write-zeroes: before 9.1, discard=ignore applies to those of a parent node, but not of a device or an
 * export ---
 */

#if QBR_QEMU_AT_LEAST(9, 1)
#define QBR_CO_PWRITE_ZEROES(driver) qbr_##driver##_co_pwrite_zeroes
#define QBR_DEFINE_CO_PWRITE_ZEROES(driver)
#else
#define QBR_CO_PWRITE_ZEROES(driver) qbr_compat_##driver##_co_pwrite_zeroes
#define QBR_DEFINE_CO_PWRITE_ZEROES(driver)                                                                  \
    static int coroutine_fn qbr_compat_##driver##_co_pwrite_zeroes(BlockDriverState *bs, int64_t offset,     \
                                                                   int64_t bytes, BdrvRequestFlags flags)    \
    {                                                                                                        \
        if (!(bs->open_flags & BDRV_O_UNMAP)) {                                                              \
            flags &= ~BDRV_REQ_MAY_UNMAP;                                                                    \
        }                                                                                                    \
        return qbr_##driver##_co_pwrite_zeroes(bs, offset, bytes, flags);                                    \
    }
#endif

/* --- The write lock of the block graph ------------------------------------------------------------------ */

/*
 * The children of @bs may change only with no request in flight: a flush yields while it iterates over them.
 */
#if QBR_QEMU_AT_LEAST(10, 1)
#define qbr_graph_wrlock_drained(bs, locked) ((void)(bs), bdrv_graph_wrlock_drained())
#define qbr_graph_wrunlock_drained(bs, locked) ((void)(bs), bdrv_graph_wrunlock())
#elif QBR_QEMU_AT_LEAST(9, 0)
#define qbr_graph_wrlock_drained(bs, locked) ((void)(bs), bdrv_graph_wrlock())
#define qbr_graph_wrunlock_drained(bs, locked) ((void)(bs), bdrv_graph_wrunlock())
#elif QBR_HAS_GRAPH_LOCK
/* While they wait, these release the lock of the event loop of the node @locked, which may be NULL. */
#define qbr_graph_wrlock_drained(bs, locked) bdrv_graph_wrlock(locked)
#define qbr_graph_wrunlock_drained(bs, locked) bdrv_graph_wrunlock(locked)
#else
#define qbr_graph_wrlock_drained(bs, locked) bdrv_drained_begin(bs)
#define qbr_graph_wrunlock_drained(bs, locked) bdrv_drained_end(bs)
#endif

/* --- Changes of children: their callers lock out requests since 8.0, before that the driver has to ------ */

#if QBR_HAS_GRAPH_LOCK
#define QBR_ADD_CHILD(driver) qbr_##driver##_add_child
#define QBR_DEL_CHILD(driver) qbr_##driver##_del_child
#define QBR_DEFINE_ADD_DEL_CHILD(driver)
#else
#define QBR_ADD_CHILD(driver) qbr_compat_##driver##_add_child
#define QBR_DEL_CHILD(driver) qbr_compat_##driver##_del_child
#define QBR_DEFINE_ADD_DEL_CHILD(driver)                                                                    \
    static void qbr_compat_##driver##_add_child(BlockDriverState *bs, BlockDriverState *node, Error **errp) \
    {                                                                                                       \
        bdrv_drained_begin(bs);                                                                             \
        qbr_##driver##_add_child(bs, node, errp);                                                           \
        bdrv_drained_end(bs);                                                                               \
    }                                                                                                       \
    static void qbr_compat_##driver##_del_child(BlockDriverState *bs, BdrvChild *child, Error **errp)       \
    {                                                                                                       \
        bdrv_drained_begin(bs);                                                                             \
        qbr_##driver##_del_child(bs, child, errp);                                                          \
        bdrv_drained_end(bs);                                                                               \
    }
#endif

/* --- Functions that changed ----------------------------------------------------------------------------- */

/* Called in coroutines only since 8.0, before that anywhere. */
#if QBR_HAS_GRAPH_LOCK
#define QBR_CHILD_GETLENGTH(bs) bdrv_co_getlength(bs)
#define QBR_CHILD_IS_INSERTED(bs) bdrv_co_is_inserted(bs)
#else
#define QBR_CHILD_GETLENGTH(bs) bdrv_getlength(bs)
#define QBR_CHILD_IS_INSERTED(bs) bdrv_is_inserted(bs)
#endif

#if QBR_HAS_GRAPH_LOCK
#define QBR_CHILD_IS_ALLOCATED_ABOVE bdrv_co_is_allocated_above
#else
#define QBR_CHILD_IS_ALLOCATED_ABOVE bdrv_is_allocated_above
#endif

/* An optional string used to have a has_* flag. */
#if QBR_QEMU_AT_LEAST(8, 0)
#define qbr_send_quorum_report_bad(type, error, node, sector, sectors) \
    qapi_event_send_quorum_report_bad(type, error, node, sector, sectors)
#define qbr_qmp_add_child(parent, node, errp) qmp_x_blockdev_change(parent, NULL, node, errp)
#else
#define qbr_qmp_add_child(parent, node, errp) qmp_x_blockdev_change(parent, false, NULL, true, node, errp)
#define qbr_send_quorum_report_bad(type, error, node, sector, sectors) \
    qapi_event_send_quorum_report_bad(type, (error) != NULL, error, node, sector, sectors)
#endif

/* The macros below depend on it, whatever an adapter has included. */
#include "block/nbd.h"

/* Since 8.2 an NBD request has the header that its connection has negotiated. */
#if QBR_QEMU_AT_LEAST(8, 2)
#define QBR_NBD_SET_MODE(request, info) ((request).mode = (info).mode)
#else
#define QBR_NBD_SET_MODE(request, info) ((void) (info))
#endif

/* A fix of 9.1, which older releases have got, limits the time of an NBD server's handshake. */
#ifdef NBD_DEFAULT_HANDSHAKE_MAX_SECS
#define qbr_nbd_client_new(channel, closed) \
    nbd_client_new(channel, NBD_DEFAULT_HANDSHAKE_MAX_SECS, NULL, NULL, closed, NULL)
#else
#define qbr_nbd_client_new(channel, closed) nbd_client_new(channel, NULL, NULL, closed)
#endif

/* Since 8.0 the read of a channel has flags. */
#ifdef QIO_CHANNEL_READ_FLAG_MSG_PEEK
#define QBR_READ_FLAGS(flags) flags,
#else
#define QBR_READ_FLAGS(flags)
#endif

/* Since 11.2 a property can name its type in the QAPI schema. Ours are not in the schema. */
#if __has_include("qapi/qapi-type-info.h")
#define qbr_property_add(object, name, type, get, set, opaque) \
    object_property_add(object, name, type, NULL, get, set, NULL, opaque)
#else
#define qbr_property_add(object, name, type, get, set, opaque) \
    object_property_add(object, name, type, get, set, NULL, opaque)
#endif

/* --- Event loops had locks until 8.2 -------------------------------------------------------------------- */

/*
 * Main loop code holds the AioContext lock of the node that it works on, and releases the lock while it waits
 * for work in that context. If the node moves to another AioContext meanwhile, the lock remains that of the
 * original context.
 */
#if QBR_QEMU_AT_LEAST(9, 0)
#define qbr_context_lock(ctx) ((void)(ctx))
#define qbr_context_unlock(ctx) ((void)(ctx))
#define QBR_CLOSE(driver) qbr_##driver##_close
#define QBR_DEFINE_CLOSE(driver)
#else
#define qbr_context_lock(ctx) aio_context_acquire(ctx)
#define qbr_context_unlock(ctx) aio_context_release(ctx)
#define QBR_CLOSE(driver) qbr_compat_##driver##_close
/*
 * The caller that closes a node in an iothread already holds the AioContext lock exactly once, as the
 * preceding flush releases it once. Taking the lock again would prevent the iothread from completing a job. A
 * node in the main loop needs no lock.
 */
#define QBR_DEFINE_CLOSE(driver)                                  \
    static void qbr_compat_##driver##_close(BlockDriverState *bs) \
    {                                                             \
        AioContext *ctx = bdrv_get_aio_context(bs);               \
        bool is_held = ctx != qemu_get_aio_context();             \
                                                                  \
        if (!is_held) {                                           \
            aio_context_acquire(ctx);                             \
        }                                                         \
        qbr_##driver##_close(bs);                                 \
        if (!is_held) {                                           \
            aio_context_release(ctx);                             \
        }                                                         \
    }
#endif

/* A reopen drains the nodes itself since 8.0, and all of them since 10.2. */
#if QBR_QEMU_AT_LEAST(8, 0)
#define qbr_reopen_drain_begin(bs) ((void)0)
#define qbr_reopen_drain_end(bs) ((void)0)
#else
#define qbr_reopen_drain_begin(bs) bdrv_subtree_drained_begin(bs)
#define qbr_reopen_drain_end(bs) bdrv_subtree_drained_end(bs)
#endif

/*
 * The exception to an op blocker: moving a disk to another AioContext, which older QEMU has an operation type
 * for.
 */
#if QBR_QEMU_AT_LEAST(10, 0)
#define qbr_op_unblock_dataplane(bs, reason) ((void)0)
#else
#define qbr_op_unblock_dataplane(bs, reason) bdrv_op_unblock(bs, BLOCK_OP_TYPE_DATAPLANE, reason)
#endif

/* A section of the migration stream that comes before the guest's memory: since 8.0. */
#if QBR_QEMU_AT_LEAST(8, 0)
#define QBR_EARLY_SETUP .early_setup = true,
#else
#define QBR_EARLY_SETUP
#endif

/* Newer backup options: how a failure affects the guest (10.1), and whether the source is discarded (9.1). */
#if QBR_QEMU_AT_LEAST(10, 1)
#define qbr_backup_job_create(bs, target, perf, cb, opaque, errp)                                         \
    backup_job_create(NULL, bs, target, 0, MIRROR_SYNC_MODE_NONE, NULL, 0, false, false, NULL, perf,      \
                      BLOCKDEV_ON_ERROR_REPORT, BLOCKDEV_ON_ERROR_REPORT, ON_CBW_ERROR_BREAK_GUEST_WRITE, \
                      JOB_INTERNAL, cb, opaque, NULL, errp)
#elif QBR_QEMU_AT_LEAST(9, 1)
#define qbr_backup_job_create(bs, target, perf, cb, opaque, errp)                                         \
    backup_job_create(NULL, bs, target, 0, MIRROR_SYNC_MODE_NONE, NULL, 0, false, false, NULL, perf,      \
                      BLOCKDEV_ON_ERROR_REPORT, BLOCKDEV_ON_ERROR_REPORT, JOB_INTERNAL, cb, opaque, NULL, \
                      errp)
#else
#define qbr_backup_job_create(bs, target, perf, cb, opaque, errp)                                         \
    backup_job_create(NULL, bs, target, 0, MIRROR_SYNC_MODE_NONE, NULL, 0, false, NULL, perf,             \
                      BLOCKDEV_ON_ERROR_REPORT, BLOCKDEV_ON_ERROR_REPORT, JOB_INTERNAL, cb, opaque, NULL, \
                      errp)
#endif

#endif
