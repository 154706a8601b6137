/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * The services the Rust drivers may call.
 *
 * This header is the whole contract between the Rust archive and its host program. adapter/qbr-host.c
 * implements it on top of QEMU, tests/abi/host/ implements it for tests, and the Rust declarations are
 * generated from this file, so the sides cannot drift. QEMU types are opaque here: Rust only hands them back.
 *
 * Threads: a service may be called only where a BlockDriver callback runs (main loop or a coroutine), except
 * those marked "any thread". Strings passed in are not kept. Strings returned belong to the caller and are
 * freed with qbr_host_free().
 *
 * The graph lock: the adapters mark each service that needs it with GRAPH_RDLOCK or GRAPH_WRLOCK. A request
 * holds the read lock. The main thread may always read, as only that thread changes the graph.
 */
#ifndef QBR_HOST_H
#define QBR_HOST_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct iovec;

typedef struct BDRVReopenState BDRVReopenState;
typedef struct BdrvChild BdrvChild;
typedef struct BlockDriverInfo BlockDriverInfo;
typedef struct BlockDriverState BlockDriverState;
typedef struct BlockJob BlockJob;
typedef struct BlockdevCreateOptions BlockdevCreateOptions;
typedef struct Error Error;
typedef struct ImageInfoSpecific ImageInfoSpecific;
typedef struct QDict QDict;
typedef struct QEMUIOVector QEMUIOVector;
typedef struct QEMUSnapshotInfo QEMUSnapshotInfo;
typedef struct QemuOpts QemuOpts;
typedef struct ReplicationState ReplicationState;

/*
 * Raised whenever a declaration below changes; an adapter and an archive with different numbers do not
 * register.
 */
#define QBR_HOST_VERSION 47u

/* The services have hidden visibility, both in modules and in built-in drivers. */
#ifndef QBR_HOST_API
#define QBR_HOST_API __attribute__((visibility("hidden")))
#endif

/* --- Coroutines ----------------------------------------------------------------------------------------- */

/* A coroutine together with the event loop it runs in; both stay valid while the coroutine is suspended. */
typedef struct QbrTask {
    void *co;
    void *ctx;
} QbrTask;

/* Whether the caller runs in a coroutine. */
QBR_HOST_API bool qbr_host_in_coroutine(void);
/* The calling coroutine. Only in a coroutine. */
QBR_HOST_API QbrTask qbr_host_co_self(void);
/* Suspends the calling coroutine until qbr_host_co_wake(). It may resume in another thread. */
QBR_HOST_API void qbr_host_co_yield(void);
/*
 * Resumes a coroutine that has yielded, or is about to, in its own event loop. Any thread. The coroutine
 * never runs before this returns: if the caller is a coroutine of the same loop, it runs when the caller
 * yields or terminates.
 */
QBR_HOST_API void qbr_host_co_wake(QbrTask task);
/*
 * Runs @callback in the thread of the calling coroutine's event loop, after the work that is pending there.
 * Only in a coroutine.
 */
typedef void (*QbrTurnFn)(void *opaque);
QBR_HOST_API void qbr_host_next_turn(QbrTurnFn callback, void *opaque);
/*
 * Whether the process has a VM that runs, and that a blocked main loop would hold up. Outside of the main
 * loop the answer may be out of date.
 */
QBR_HOST_API bool qbr_host_vm_is_running(void);
/* Likewise, whether it has a VM that has yet to run, and that doesn't wait for a migration. */
QBR_HOST_API bool qbr_host_vm_is_in_prelaunch(void);
/* Stores text that names the VM, the process and the host. It is cut to @size bytes with its NUL. */
QBR_HOST_API void qbr_host_process_name(char *name, size_t size);
/* Whether the program is qemu-img, whose exit status covers all its writes. */
QBR_HOST_API bool qbr_host_is_qemu_img(void);
/*
 * Whether the process has stopped its VM for the end of a migration, for which it inactivates all nodes. Main
 * loop.
 */
QBR_HOST_API bool qbr_host_migration_is_ending(void);
/*
 * For an exit handler: closes the nodes that the program would close in an exit handler of its own. The
 * program's handler runs only after the libraries of a module are destroyed.
 */
QBR_HOST_API void qbr_host_close_nodes_for_exit(void);
/* Turns a later exit with status 0 into one with status 1. Any thread, also in an exit handler. */
QBR_HOST_API void qbr_host_fail_exit_status(void);

/* --- Node state ----------------------------------------------------------------------------------------- */

/* The address of the driver's state pointer in a node. NULL when the node is opened. */
QBR_HOST_API void **qbr_host_bs_state(BlockDriverState *bs);
/* The address of the driver's state pointer in a reopen. */
QBR_HOST_API void **qbr_host_reopen_state(BDRVReopenState *state);
/* The node that is being reopened. */
QBR_HOST_API BlockDriverState *qbr_host_reopen_bs(BDRVReopenState *state);
/* The BDRV_O_* flags a reopen asks for. */
QBR_HOST_API int qbr_host_reopen_flags(BDRVReopenState *state);
/* The options of a reopen. Those that the driver leaves in the dictionary must not have changed. */
QBR_HOST_API QDict *qbr_host_reopen_options(BDRVReopenState *state);
/* The node's name for messages; never NULL, valid until the next block graph change. */
QBR_HOST_API const char *qbr_host_bs_name(BlockDriverState *bs);

/* The node's length as cached by the block layer: in bytes, a multiple of 512. */
QBR_HOST_API int64_t qbr_host_bs_length(BlockDriverState *bs);
/* The node's request alignment, in bytes and at least 1. */
QBR_HOST_API uint32_t qbr_host_bs_alignment(BlockDriverState *bs);

/*
 * Whether the node is inactive, as on the source of a completed migration. An inactive node must not write.
 */
QBR_HOST_API bool qbr_host_bs_is_inactive(BlockDriverState *bs);
/* Whether the node is open for writing, and active. */
QBR_HOST_API bool qbr_host_bs_is_writable(BlockDriverState *bs);

/*
 * Whether a drain of the node, or of a node above it, has begun and not ended. Only in a request of the node.
 */
QBR_HOST_API bool qbr_host_bs_is_draining(BlockDriverState *bs);
/*
 * Whether the node, or a node above it, is the source of a backup. QEMU then allows no write that bypasses
 * the backup's filter. Only in a request of the node.
 */
QBR_HOST_API bool qbr_host_bs_is_in_backup(BlockDriverState *bs);

/*
 * Whether the node is the target of a backup, below filters and raw at most, and all these nodes have
 * discard=unmap. A backup never says that its zeroes may unmap. Only in a request of the node.
 */
QBR_HOST_API bool qbr_host_bs_is_thin_backup_target(BlockDriverState *bs);

/* Whether the node, or a node above it, is the backing file of an overlay. Only in `.bdrv_set_perm`. */
QBR_HOST_API bool qbr_host_bs_is_backing(BlockDriverState *bs);

/*
 * Replaces the length in bytes that the block layer remembers, and that of the node's dirty bitmaps. Does
 * nothing while a job or an export uses one of them. Only in `.bdrv_check_perm`.
 */
QBR_HOST_API void qbr_host_bs_set_length(BlockDriverState *bs, int64_t length);

/* The count of the bytes that are read ahead, which all modules of the process share. Any thread. */
QBR_HOST_API uint64_t *qbr_host_read_ahead_bytes(void);

/*
 * The permissions @shared, but with QBR_PERM_WRITE as the devices, exports and formats above the node share
 * it, whatever the filters in between do. Only in `.bdrv_check_perm` and `.bdrv_set_perm`.
 */
QBR_HOST_API uint64_t qbr_host_bs_shared_by_users(BlockDriverState *bs, uint64_t shared);

/* A guest's device writes to the node, through filters at most; or it will once the node is active. */
#define QBR_DEVICE_WRITES 1u
/* That device tolerates no other writer, even if it has to while its VM is the target of a migration. */
#define QBR_DEVICE_IS_ALONE 2u
/* That device is asking for its first permission to write, and fails if it is refused. */
#define QBR_DEVICE_IS_NEW 4u
/* A device writes to an overlay of the node. */
#define QBR_DEVICE_HAS_OVERLAY 8u
/* A device that has its permission writes to a format, such as qcow2, whose file is the node. */
#define QBR_DEVICE_HAS_FORMAT 16u
/* A format with tables, such as qcow2, writes to the node; with or without a device. */
#define QBR_USER_IS_FORMAT 32u
/* With QBR_USER_IS_BACKUP: its filter has no parent, as at the start of the job and at its end. */
#define QBR_USER_IS_LOOSE_BACKUP 64u
/* A backup reads the node, and no device or export is above it. */
#define QBR_USER_IS_ONLY_BACKUP 128u
/* A backup writes to the node, also through a format. */
#define QBR_USER_IS_BACKUP 256u
/* A backend above the node wants to write, through filters at most; also while a job withholds that. */
#define QBR_USER_WANTS_WRITE 512u
/* The flags of the devices and other users of the node. Only in `.bdrv_check_perm` and `.bdrv_set_perm`. */
QBR_HOST_API unsigned qbr_host_bs_devices(BlockDriverState *bs);

/*
 * Begin and end a drained section: the node has no request in flight, even from parents that the caller's
 * command does not name. Main loop, outside of coroutines; runs the event loop until the requests have ended.
 */
QBR_HOST_API void qbr_host_bs_drained_begin(BlockDriverState *bs);
QBR_HOST_API void qbr_host_bs_drained_end(BlockDriverState *bs);

/* The request limits of a node; 0 keeps the block layer's default. All in bytes. */
typedef struct QbrLimits {
    uint32_t request_alignment;
    int64_t max_transfer;
    int64_t max_pdiscard;
    int64_t max_pwrite_zeroes;
} QbrLimits;
QBR_HOST_API void qbr_host_bs_set_limits(BlockDriverState *bs, const QbrLimits *limits);

/* Tells the block layer that the node decrypts its image. Main loop. */
QBR_HOST_API void qbr_host_bs_set_encrypted(BlockDriverState *bs);

/* The request flags (BDRV_REQ_*) that a node supports. */
typedef struct QbrFlags {
    uint32_t write;
    uint32_t zero;
    uint32_t truncate;
} QbrFlags;
/* Tells the block layer which flags the node supports. Main loop, and no request is in flight. */
QBR_HOST_API void qbr_host_bs_set_flags(BlockDriverState *bs, const QbrFlags *flags);

/*
 * Lets the node become read-only when its user allowed that (auto-read-only=on). 0, or -errno with *errp set.
 * Main loop.
 * @reason says why the node cannot be writable.
 */
QBR_HOST_API int qbr_host_apply_auto_read_only(BlockDriverState *bs, const char *reason, Error **errp);

/* --- Children (drivers that have some) ------------------------------------------------------------------ */

/* Roles of children, as in BdrvChildRole. */
#define QBR_CHILD_DATA 0x1u
#define QBR_CHILD_PRIMARY 0x10u

/*
 * Opens the node that @options describe under "@name" or "@name.", and attaches it. NULL with *errp set. Main
 * loop.
 */
QBR_HOST_API BdrvChild *qbr_host_child_open(BlockDriverState *bs, QDict *options, const char *name,
                                            uint32_t role, Error **errp);
/*
 * Attaches an existing node. NULL with *errp set. Main loop; requests of @bs are held back by the caller,
 * which holds the lock of the block graph.
 */
QBR_HOST_API BdrvChild *qbr_host_child_attach(BlockDriverState *bs, BlockDriverState *node, const char *name,
                                              uint32_t role, Error **errp);
/* Detaches a child, with the lock held as for qbr_host_child_attach(). */
QBR_HOST_API void qbr_host_child_detach(BlockDriverState *bs, BdrvChild *child);
/* Detaches children. Blocks requests of @bs and takes the graph lock itself. Main loop. */
QBR_HOST_API void qbr_host_children_close(BlockDriverState *bs, BdrvChild *const *children, size_t count);
/*
 * Begin and end a drained section: the child's node and its ancestors have no requests except the caller's.
 * The child stays attached to the same node meanwhile. Main loop.
 */
QBR_HOST_API void qbr_host_child_drained_begin(BdrvChild *child);
QBR_HOST_API void qbr_host_child_drained_end(BdrvChild *child);
/* The name of a child within its parent; valid as long as the child. */
QBR_HOST_API const char *qbr_host_child_name(BdrvChild *child);
/* The name of the child's node; valid until the next change of the block graph. */
QBR_HOST_API const char *qbr_host_child_node_name(BdrvChild *child);
/* The length of the child's node, as qbr_host_bs_length() returns it. */
QBR_HOST_API int64_t qbr_host_child_length(BdrvChild *child);
/*
 * An opaque identity of the child's image. It changes when the child's node is replaced, but not when a
 * filter is inserted above that node. With the graph locked.
 */
QBR_HOST_API const void *qbr_host_child_image(BdrvChild *child);
/* The request flags that the child's node supports. */
QBR_HOST_API void qbr_host_child_flags(BdrvChild *child, QbrFlags *flags);
/* Whether the node has permission to write to the child now. Any thread. */
QBR_HOST_API bool qbr_host_child_may_be_written(BdrvChild *child);
/* Whether the node has permission to resize the child now, and so to write beyond its end. Any thread. */
QBR_HOST_API bool qbr_host_child_may_grow(BdrvChild *child);
/* The alignment that the child's node needs for efficient write-zeroes, in bytes and at least 1. */
QBR_HOST_API uint32_t qbr_host_child_zero_alignment(BdrvChild *child);
/*
 * Whether the child is @node and this parent is the only one it has. Main loop, with the graph locked for
 * reading.
 */
QBR_HOST_API bool qbr_host_child_is_only_parent_of(BdrvChild *child, BlockDriverState *node);
/* Adds the complete options of all children to @target, as the list "children". Main loop. */
QBR_HOST_API void qbr_host_children_options(QDict *target, BdrvChild *const *children, size_t count);

/* Operations on a child. A change past the end of a child that may not grow fails with -EIO. */
typedef enum QbrChildOp {
    /* Read @bytes at @offset into @buffer, or into @qiov if that is not NULL. */
    QBR_CHILD_READ,
    /* Write @bytes at @offset from @buffer, or from @qiov if that is not NULL, with @flags. */
    QBR_CHILD_WRITE,
    /* Write @bytes zero bytes at @offset, with @flags. */
    QBR_CHILD_WRITE_ZEROES,
    /* Make what was written durable. */
    QBR_CHILD_FLUSH,
    /*
     * Set the length to @offset; @preallocation is a PreallocMode, @flags as for a truncate, and *@errp is
     * set by a failure.
     */
    QBR_CHILD_TRUNCATE,
    /* Return the length in bytes. */
    QBR_CHILD_LENGTH,
    /* Return BDRV_BLOCK_* at @offset, and the length of that extent in *@pnum; @flags are BDRV_WANT_*. */
    QBR_CHILD_BLOCK_STATUS,
    /*
     * Return 1 if @offset is allocated in the child or in its backing chain above the node of @base, else 0;
     * *@pnum is the length of that extent.
     */
    QBR_CHILD_ALLOCATED_ABOVE,
} QbrChildOp;

/*
 * One operation on a child. The caller owns the structure, and must not change it until the operation has
 * completed.
 */
typedef struct QbrChildIo {
    QbrChildOp op;
    uint32_t flags;
    BdrvChild *child;
    int64_t offset;
    int64_t bytes;
    QEMUIOVector *qiov;
    /* Where in @qiov a transfer begins. */
    size_t qiov_offset;
    void *buffer;
    BdrvChild *base;
    int64_t *pnum;
    Error **errp;
    uint32_t preallocation;
    bool exact;
    /*
     * The operation has ended with @ret: at least 0, or -errno. Called once, in a coroutine of the same event
     * loop. Returns the next operation for that coroutine, or NULL.
     */
    struct QbrChildIo *(*done)(struct QbrChildIo *io, int64_t ret);
} QbrChildIo;

/* Runs @io in the calling coroutine, which may yield. Returns the result; @done is not called. */
QBR_HOST_API int64_t qbr_host_child_run(QbrChildIo *io);
/*
 * Fast paths for reads and writes: transfer @bytes at @offset of a child to or from @qiov, starting at
 * @qiov_offset. 0, or -errno; -EIO if the vector is too short.
 */
QBR_HOST_API int qbr_host_child_read(BdrvChild *child, int64_t offset, int64_t bytes, QEMUIOVector *qiov,
                                     size_t qiov_offset, uint32_t flags);
QBR_HOST_API int qbr_host_child_write(BdrvChild *child, int64_t offset, int64_t bytes, QEMUIOVector *qiov,
                                      size_t qiov_offset, uint32_t flags);
/*
 * Flushes the children of a filter. Returns 0 or the first -errno; -ENOMEDIUM if a node below the filtered
 * child has lost its image, which the block layer would treat as success. Only in a coroutine.
 */
QBR_HOST_API int qbr_host_filter_flush(BlockDriverState *bs);

/*
 * Starts @io in a new coroutine, which continues with the operation that @done returns. Returns when that
 * coroutine first yields or terminates. Only in a coroutine.
 */
QBR_HOST_API void qbr_host_child_start(QbrChildIo *io);

/* --- Quorum nodes --------------------------------------------------------------------------------------- */

typedef struct QbrQuorumNode QbrQuorumNode;

/*
 * Registers a quorum node that is being opened; never NULL. Until qbr_host_quorum_unregister(), QEMU's
 * replication core calls qbr_quorum_start_replication() and the related exports, and the QOM object
 * /quorum/NODE calls qbr_quorum_query() and the other exports for its properties. Main loop.
 */
QBR_HOST_API QbrQuorumNode *qbr_host_quorum_register(BlockDriverState *bs);
QBR_HOST_API void qbr_host_quorum_unregister(QbrQuorumNode *node);
/*
 * Has the main loop call qbr_quorum_watch() once, in @delay_ms milliseconds at the latest, also during a
 * drain. Any thread.
 */
QBR_HOST_API void qbr_host_quorum_schedule_watch(QbrQuorumNode *node, uint32_t delay_ms);
/*
 * Has the main loop call qbr_quorum_co_prepare_resync() once, in @delay_ms milliseconds, or after a drain
 * that is under way then. Any thread.
 */
QBR_HOST_API void qbr_host_quorum_schedule_resync(QbrQuorumNode *node, uint32_t delay_ms);
/* Likewise for qbr_quorum_co_probe(), as a periodic probe. */
QBR_HOST_API void qbr_host_quorum_schedule_probe(QbrQuorumNode *node, uint32_t delay_ms);
/*
 * Lets this process accept the incoming migration of a VM that has a quorum set. Once, when the driver is
 * registered.
 */
QBR_HOST_API void qbr_host_quorum_accept_migrations(void);
/*
 * Until the node is unregistered, a migration fails unless its target has called
 * qbr_host_quorum_accept_migrations(). Once, in the open.
 */
QBR_HOST_API void qbr_host_quorum_guard_migrations(QbrQuorumNode *node);
/*
 * The child @name could not be opened. If its options name an NBD server, the child is opened and added when
 * that server has the export and qbr_quorum_wants_late_child() agrees. In the open.
 */
QBR_HOST_API void qbr_host_quorum_await_child(QbrQuorumNode *node, const char *name);
/* Ends the wait for all such children. Main loop. */
QBR_HOST_API void qbr_host_quorum_forget_children(QbrQuorumNode *node);
/*
 * Asks .bdrv_child_perm for each child again. 0, or -errno with *errp set. In the open, and in
 * qbr_quorum_co_prepare_resync().
 */
QBR_HOST_API int qbr_host_quorum_refresh_perms(QbrQuorumNode *node, Error **errp);
typedef void (*QbrWorkFn)(void *opaque);
/*
 * Calls @work in a coroutine of the node's event loop, as a request of the node, and waits for it. Then
 * drains the node, unless @is_in_open is set: @work may have left operations or probes in flight. Main loop.
 */
QBR_HOST_API void qbr_host_quorum_run(QbrQuorumNode *node, bool is_in_open, QbrWorkFn work, void *opaque);
/* Whether a drain of the node itself has begun and not ended. Any thread. */
QBR_HOST_API bool qbr_host_quorum_is_quiesced(QbrQuorumNode *node);
/* The same for the node or any node above it. In a request of the node. */
QBR_HOST_API bool qbr_host_quorum_is_below_drain(QbrQuorumNode *node);
/*
 * From a hold to its release, drains of the node and changes of the block graph wait as for a request in
 * flight. Hold in a request of the node, and release in the main loop.
 */
QBR_HOST_API void qbr_host_quorum_hold(QbrQuorumNode *node);
QBR_HOST_API void qbr_host_quorum_release(QbrQuorumNode *node);
/*
 * Starts a flush of the node as a request of its own, and ignores the result. It may run before this returns.
 * In a request of the node.
 */
QBR_HOST_API void qbr_host_quorum_start_flush(QbrQuorumNode *node);
/* Likewise for qbr_quorum_co_probe(), also during a drain. */
QBR_HOST_API void qbr_host_quorum_start_probe(QbrQuorumNode *node);

/* What the monitor shows of one child. */
typedef struct QbrChildReport {
    const char *name;
    const char *node;
    /* The UUID of the member, or NULL. */
    const char *member;
    const char *state;
    int64_t missing_bytes;
    int64_t copied_bytes;
    /* -errno if the child has failed, else 0. */
    int error;
} QbrChildReport;
/* Appends a report to the @list that qbr_quorum_query() was called with. */
QBR_HOST_API void qbr_host_quorum_report_child(void *list, const QbrChildReport *report);

/* What the monitor shows of a scrub. */
typedef struct QbrScrubReport {
    const char *state;
    int64_t offset;
    int64_t length;
    int64_t differing_bytes;
    int64_t repaired_bytes;
    int64_t undecided_bytes;
    int64_t unchecked_bytes;
} QbrScrubReport;
/* Stores the report in the @answer that qbr_quorum_query_scrub() was called with. */
QBR_HOST_API void qbr_host_quorum_report_scrub(void *answer, const QbrScrubReport *report);

/* Whether the child's node, or a node below it, is a replication node. With the graph locked. */
QBR_HOST_API bool qbr_host_child_is_replication(BdrvChild *child);
/*
 * Allows reads of a child that `qemu-img info` has opened for its properties only. False if the child has a
 * format, which may have left out its keys or files for that reason. In the open.
 */
QBR_HOST_API bool qbr_host_child_allow_reads(BdrvChild *child);
/*
 * Whether the child's data is reached through anything but files and devices of this host. With the graph
 * locked.
 */
QBR_HOST_API bool qbr_host_child_is_remote(BdrvChild *child);
/* Whether the child's image is on an NBD node with a reconnect-delay. With the graph locked. */
QBR_HOST_API bool qbr_host_child_hides_reconnects(BdrvChild *child);
/* Whether a format that caches its tables, such as qcow2, is above a remote node. With the graph locked. */
QBR_HOST_API bool qbr_host_child_has_remote_format(BdrvChild *child);
/* Whether the child's node, or a node with its data, has cache.no-flush. With the graph locked. */
QBR_HOST_API bool qbr_host_child_ignores_flushes(BdrvChild *child);
/* Turns cache.no-flush off for these nodes. Main loop; no request is in flight. */
QBR_HOST_API void qbr_host_child_allow_flushes(BdrvChild *child);
/* Whether the child's image is on a Gluster volume. With the graph locked. */
QBR_HOST_API bool qbr_host_child_is_on_gluster(BdrvChild *child);
/*
 * Permanently disconnects the NBD node that has the child's image, so that its requests fail and the kernel
 * stops sending them. False if there is no such node. Main loop, outside of coroutines.
 */
QBR_HOST_API bool qbr_host_child_yank(BdrvChild *child);
/*
 * Ends the current connection of an NBD child, if the caller's operation is the only one in flight. The node
 * connects again later. Returns whether a connection was ended. In the thread that has started the operation.
 */
QBR_HOST_API bool qbr_host_child_disconnect(BdrvChild *child);
/*
 * Has the kernel discard what the server of an NBD child has not received, when the current connection is
 * closed or the process dies. Has the kernel end a TCP connection whose other host acknowledges nothing for
 * @timeout_ms, and returns whether it will. If that host answers, but its server has stopped reading, the
 * timeout is off until the next call. Does nothing for other children. In a request, while the child has no
 * other operation that could make it reconnect.
 */
QBR_HOST_API bool qbr_host_child_set_socket_options(BdrvChild *child, uint32_t timeout_ms);
/*
 * Resets the TCP connection of an NBD child if its server has stopped reading, which discards what the server
 * has not received. The node may connect again. In a request that has an operation in flight on the child.
 */
QBR_HOST_API void qbr_host_child_reset_if_stalled(BdrvChild *child);
/* The absolute file name, or the URI, of the child's image; never NULL. Main loop. */
QBR_HOST_API char *qbr_host_child_filename(BdrvChild *child);

/* --- Events --------------------------------------------------------------------------------------------- */

/* What a child was doing when it failed, as in QuorumOpType. */
#define QBR_QUORUM_READ 0u
#define QBR_QUORUM_WRITE 1u
#define QBR_QUORUM_FLUSH 2u

/* Sends QUORUM_REPORT_BAD; @error is -errno, or 0 for a child whose data lost a vote. */
QBR_HOST_API void qbr_host_quorum_report_bad(uint32_t type, int error, BdrvChild *child, int64_t sector,
                                             int64_t sectors);
/* Sends QUORUM_FAILURE. */
QBR_HOST_API void qbr_host_quorum_failure(BlockDriverState *bs, int64_t sector, int64_t sectors);

/* --- Replication ---------------------------------------------------------------------------------------- */

/* Sides of a replication, as in ReplicationMode. */
#define QBR_REPLICATION_PRIMARY 0u
#define QBR_REPLICATION_SECONDARY 1u

/*
 * Opens the node that @options describe under "file" as the one that @bs filters. NULL with *errp set. Main
 * loop.
 */
QBR_HOST_API BdrvChild *qbr_host_filtered_open(BlockDriverState *bs, QDict *options, Error **errp);

/*
 * Registers @bs with QEMU's replication core, which then calls qbr_replication_start() and the related
 * exports.
 */
QBR_HOST_API ReplicationState *qbr_host_replication_new(BlockDriverState *bs);
QBR_HOST_API void qbr_host_replication_remove(ReplicationState *state);

/*
 * The disks of a secondary: the active disk (the filtered child) is backed by the hidden disk, which is
 * backed by the secondary disk.
 */
typedef struct QbrDisks {
    bool has_hidden;
    bool has_secondary;
    /* The secondary disk has a user that is not a node, such as an NBD export. */
    bool secondary_has_user;
    bool can_be_emptied;
    bool hidden_read_only;
    bool secondary_read_only;
    /* Bytes, or -errno. */
    int64_t active_length;
    int64_t hidden_length;
    int64_t secondary_length;
} QbrDisks;
/* Fills in @disks, except for the fields of disks below a missing disk. Main loop. */
QBR_HOST_API void qbr_host_disks_examine(BlockDriverState *bs, QbrDisks *disks);
/*
 * Makes the hidden disk, the secondary disk, or both writable, or read-only: all selected disks, or none. 0,
 * or -errno with *errp set. Main loop; both disks must exist. A reopen to read-only skips a disk that has
 * lost its image.
 */
QBR_HOST_API int qbr_host_disks_reopen(BlockDriverState *bs, bool hidden, bool secondary, bool writable,
                                       Error **errp);
/*
 * Attaches both disks as data children, or neither. 0, or -1 with *errp set. Main loop; both disks must
 * exist.
 */
QBR_HOST_API int qbr_host_disks_attach(BlockDriverState *bs, BdrvChild **hidden, BdrvChild **secondary,
                                       Error **errp);
/* Whether the hidden disk that was attached is still the backing file of the active disk. Main loop. */
QBR_HOST_API bool qbr_host_disk_is_behind(BlockDriverState *bs, BdrvChild *hidden);

/* An op blocker on a node. */
typedef struct QbrBlocker QbrBlocker;
/*
 * Blocks all operations on the root node or device named @top_id; NULL if it does not exist, or @bs isn't
 * below it. Main loop.
 */
QBR_HOST_API QbrBlocker *qbr_host_top_block(BlockDriverState *bs, const char *top_id);
QBR_HOST_API void qbr_host_top_unblock(QbrBlocker *blocker);

/*
 * Starts a copy-before-write backup job from @secondary to @hidden. When the job fails or is cancelled,
 * qbr_replication_backup_ended() is called for @bs. NULL with *errp set. Main loop.
 */
QBR_HOST_API BlockJob *qbr_host_backup_start(BlockDriverState *bs, BdrvChild *secondary, BdrvChild *hidden,
                                             Error **errp);
/*
 * Resets the backup job, so that it copies each range again before the next write to that range. 0, or -1
 * with *errp set. Main loop.
 */
QBR_HOST_API int qbr_host_backup_checkpoint(BlockJob *job, Error **errp);
/*
 * Starts a job that commits @active and the intermediate nodes to @secondary, which then replaces @active.
 * When the job has ended, qbr_replication_commit_ended() is called for @bs, never before this returns. NULL,
 * with *errp set or not. Main loop.
 */
QBR_HOST_API BlockJob *qbr_host_commit_start(BlockDriverState *bs, BdrvChild *active, BdrvChild *secondary,
                                             Error **errp);
/*
 * Cancels a job of @bs (@force: without completing it even if it could) and waits for its completion
 * callback. Main loop.
 */
QBR_HOST_API void qbr_host_job_cancel(BlockDriverState *bs, BlockJob *job, bool force);

/*
 * Empties a child, so that all reads go to its backing file. 0, or -errno; -ENOMEDIUM without *errp set. Main
 * loop.
 */
QBR_HOST_API int qbr_host_child_make_empty(BdrvChild *child, Error **errp);

/* --- Images (drivers of images in a storage cluster) ------------------ --------------------------------- */

/* Sets the cluster size, in bytes. May be called wherever bdrv_get_info runs, in a coroutine or not. */
QBR_HOST_API void qbr_host_info_set_cluster_size(BlockDriverInfo *info, uint32_t bytes);

/* Formats of encrypted rbd images. */
#define QBR_RBD_PLAIN 0u
#define QBR_RBD_LUKS 1u
#define QBR_RBD_LUKS2 2u

/* Allocates the rbd-specific image information, which the driver's caller frees. */
QBR_HOST_API ImageInfoSpecific *qbr_host_rbd_info(uint32_t encryption);

/* The name of a snapshot that is to be created; never NULL, may be empty, valid as long as @info. */
QBR_HOST_API const char *qbr_host_snapshot_name(const QEMUSnapshotInfo *info);

/*
 * Allocates a table of @count empty snapshot entries; NULL if @count is 0, or if there is no memory. It goes
 * to the caller of the driver, or to qbr_host_free().
 */
QBR_HOST_API QEMUSnapshotInfo *qbr_host_snapshots_new(size_t count);
/*
 * Fills in entry @index. @name (truncated to fit) is also the id; @size is the image's length in the
 * snapshot.
 */
QBR_HOST_API void qbr_host_snapshots_set(QEMUSnapshotInfo *table, size_t index, const char *name,
                                         uint64_t size);

/* --- Secrets -------------------------------------------------------------------------------------------- */

/* The value of the secret object @id, in base64; NULL with *errp set. Main loop, in a coroutine or not. */
QBR_HOST_API char *qbr_host_secret_base64(const char *id, Error **errp);

/* --- Options -------------------------------------------------------------------------------------------- */

/* Called once per option; @key and @value are valid during the call only. */
typedef void (*QbrOptionFn)(void *opaque, const char *key, const char *value);

/*
 * Takes every scalar option named @key, or beginning with @key if that ends in a dot, out of a flat QDict.
 * Numbers and booleans arrive in their option spelling (123, on, off). Other values stay in the dictionary,
 * except for an empty list named @key without the dot, which is dropped.
 */
QBR_HOST_API void qbr_host_qdict_take(QDict *options, const char *key, QbrOptionFn fn, void *opaque);

/* Sets an option to a string, replacing any previous value. */
QBR_HOST_API void qbr_host_qdict_put(QDict *options, const char *key, const char *value);

/*
 * Flattens @options and counts the elements of the array whose keys begin with @prefix; -1 if there are gaps.
 */
QBR_HOST_API int64_t qbr_host_qdict_array_entries(QDict *options, const char *prefix);

/*
 * Reports every member of the options of blockdev-create, flattened: "size", "location.server.0.type" and so
 * on.
 */
QBR_HOST_API void qbr_host_create_options_visit(BlockdevCreateOptions *options, QbrOptionFn fn, void *opaque);

/* Takes one creation option; NULL if absent and without default. */
QBR_HOST_API char *qbr_host_opts_take(QemuOpts *opts, const char *key);
/* Takes one creation option of type size; @fallback if absent. */
QBR_HOST_API uint64_t qbr_host_opts_take_size(QemuOpts *opts, const char *key, uint64_t fallback);

/* Frees a string or a table that a service returned; NULL is allowed. */
QBR_HOST_API void qbr_host_free(void *ptr);

/* --- Guest memory --------------------------------------------------------------------------------------- */

/* The elements of a request's vector; valid as long as the request. */
QBR_HOST_API const struct iovec *qbr_host_qiov_elements(QEMUIOVector *qiov, size_t *count, size_t *bytes);
/* Sets @bytes bytes from @offset on to zero. */
QBR_HOST_API void qbr_host_qiov_zero(QEMUIOVector *qiov, size_t offset, size_t bytes);

/* --- Messages ------------------------------------------------------------------------------------------- */

/* Sets *errp (NULL is allowed) to a message, and a hint if @hint is not NULL. *errp must not be set yet. */
QBR_HOST_API void qbr_host_error_set(Error **errp, const char *message, const char *hint);
/* Gives an error to a caller (@errp may be NULL, which frees it); *errp must not be set yet. */
QBR_HOST_API void qbr_host_error_propagate(Error **errp, Error *error);
/* The message of an error; valid as long as the error. */
QBR_HOST_API const char *qbr_host_error_message(Error *error);
QBR_HOST_API void qbr_host_error_free(Error *error);
/* Prints an error or a warning where QEMU prints them. */
QBR_HOST_API void qbr_host_error_report(const char *message);
QBR_HOST_API void qbr_host_warn_report(const char *message);
QBR_HOST_API void qbr_host_info_report(const char *message);

/* Prints @line to standard error and exits with status 1, as blkverify requires. */
QBR_HOST_API void qbr_host_exit_with(const char *line) __attribute__((noreturn));

/* --- Callbacks (for adapters) --------------------------------------------------------------------------- */

/*
 * Whether the children of a filter have their images. The block layer would also check all their descendants,
 * twice for every request, although each child does so itself when the request reaches it.
 */
QBR_HOST_API bool qbr_filter_is_inserted(BlockDriverState *bs);
/*
 * True while the quorum is open: each request checks whether enough children are available. The block layer
 * would require all children, and reports success for a flush of a node without a medium.
 */
QBR_HOST_API bool qbr_quorum_is_inserted(BlockDriverState *bs);

/*
 * Reads and writes of a pass-through driver: the exports get the address of the state pointer instead of the
 * node, which saves a call.
 */
#define QBR_CO_PREADV_PART(driver) qbr_##driver##_enter_preadv_part
#define QBR_CO_PWRITEV_PART(driver) qbr_##driver##_enter_pwritev_part
#define QBR_DEFINE_CO_TRANSFER_PART(driver)                                                               \
    static int coroutine_fn qbr_##driver##_enter_preadv_part(BlockDriverState *bs, int64_t offset,        \
                                                             int64_t bytes, QEMUIOVector *qiov,           \
                                                             size_t qiov_offset, BdrvRequestFlags flags)  \
    {                                                                                                     \
        return qbr_##driver##_co_preadv_part(bs->opaque, offset, bytes, qiov, qiov_offset, flags);        \
    }                                                                                                     \
    static int coroutine_fn qbr_##driver##_enter_pwritev_part(BlockDriverState *bs, int64_t offset,       \
                                                              int64_t bytes, QEMUIOVector *qiov,          \
                                                              size_t qiov_offset, BdrvRequestFlags flags) \
    {                                                                                                     \
        return qbr_##driver##_co_pwritev_part(bs->opaque, offset, bytes, qiov, qiov_offset, flags);       \
    }

/* --- Registration (for adapters) ------------------------------------------------------------------------ */

/* Whether the archive's versions match this adapter's; reports a mismatch with the driver's name. */
QBR_HOST_API bool qbr_host_accepts_archive(const char *driver);

/*
 * Has QEMU call @init when it sets up its block drivers. Does nothing in a module built for another QEMU
 * binary: QEMU refuses such a module, but keeps what the module has registered, and ends with a failed
 * assertion when it loads another one.
 */
QBR_HOST_API void qbr_host_register(void (*init)(void));

/* The same as QEMU's block_init(), by way of qbr_host_register(). */
#define qbr_block_init(init)                                       \
    static void __attribute__((constructor)) init##_register(void) \
    {                                                              \
        qbr_host_register(init);                                   \
    }

#endif
