/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The services of qbr-host.h that only the quorum driver needs. */

#include "qemu/osdep.h"

#include <linux/sockios.h>
#include <sys/ioctl.h>

#include "block/block_int.h"
#include "block/nbd.h"
#include "block/qdict.h"
#include "block/replication.h"
#include "io/channel-socket.h"
#include "io/channel-tls.h"
#include "migration/vmstate.h"
#include "qapi/error.h"
#include "qapi/qapi-commands-block-core.h"
#include "qapi/visitor.h"
#include "qemu/bswap.h"
#include "qemu/coroutine.h"
#include "qemu/error-report.h"
#include "qemu/main-loop.h"
#include "qemu/timer.h"
#include "qom/object.h"

#include "qbr-compat.h"
#include "qbr-host.h"
#include "qemu-block-rs.h"

/* How often a resync or a probe looks whether a drain has ended. */
#define QBR_DRAIN_POLL_MS 100

struct QbrQuorumNode {
    /* NULL once the node is unregistered. */
    BlockDriverState *bs;
    Object *object;
    /* The registration, and each resync or probe that waits for the lock of the graph. Main loop only. */
    unsigned references;
    ReplicationState *replication;
    /* Timers run in the main loop, so they don't race with a close or with a move to another event loop. */
    QEMUTimer *watch_timer;
    QEMUTimer *resync_timer;
    QEMUTimer *probe_timer;
    /* The QbrLateChild of each child that the node waits for, and their timer, if there has been one. */
    GSList *late_children;
    QEMUTimer *late_timer;
    /* The value of the property. */
    uint64_t resync_speed;
    bool guards_migrations;
};

/* --- The replication core ------------------------------------------------------------------------------- */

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

/* --- Migration ------------------------------------------------------------------------------------------ */

/* Only the emulators migrate. */
#pragma weak vmstate_register_with_alias_id

/* The open nodes with superblocks. */
static unsigned qbr_sets;
static pthread_t qbr_main_thread;

/*
 * A migration has a thread of its own. The main thread saves internal snapshots, which have to load from an
 * exported image too.
 */
static bool qbr_migrates_sets(void *opaque)
{
    return qatomic_read(&qbr_sets) > 0 && !pthread_equal(pthread_self(), qbr_main_thread);
}

/*
 * An empty section. A target with QEMU's own driver, which would show the guest the superblock, fails with
 * this name in its message.
 */
static const VMStateDescription qbr_vmstate = {
    .name = "quorum-with-superblocks-needs-qemu-block-rs",
    .version_id = 1,
    .minimum_version_id = 1,
    QBR_EARLY_SETUP
    .needed = qbr_migrates_sets,
    .fields = (const VMStateField[]) { VMSTATE_END_OF_LIST() },
};

void qbr_host_quorum_accept_migrations(void)
{
    qbr_main_thread = pthread_self();
    if (vmstate_register_with_alias_id) {
        vmstate_register_with_alias_id(NULL, 0, &qbr_vmstate, &qbr_sets, -1, 0, &error_abort);
    }
}

void qbr_host_quorum_guard_migrations(QbrQuorumNode *node)
{
    node->guards_migrations = true;
    qatomic_inc(&qbr_sets);
}

/* --- Timers --------------------------------------------------------------------------------------------- */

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

    bdrv_graph_rdlock_main_loop();
    qbr_quorum_watch(node->bs);
    bdrv_graph_rdunlock_main_loop();
}

void qbr_host_quorum_schedule_watch(QbrQuorumNode *node, uint32_t delay_ms)
{
    qbr_timer_schedule(node->watch_timer, delay_ms);
}

/* --- Resync and probes ---------------------------------------------------------------------------------- */

static void qbr_node_unref(QbrQuorumNode *node)
{
    if (--node->references == 0) {
        g_free(node);
    }
}

/*
 * Begins the request of a @timer that has expired, and drops the timer's reference. Returns NULL if the node
 * is closed, or is drained; the timer then expires again. With the graph locked: a writer may drain or close
 * the node, and would wait for a request in flight.
 */
static inline BlockDriverState * GRAPH_RDLOCK qbr_begin_timed_request(QbrQuorumNode *node, QEMUTimer *timer)
{
    BlockDriverState *bs = node->bs;

    if (bs && qbr_host_quorum_is_quiesced(node)) {
        qbr_timer_schedule(timer, QBR_DRAIN_POLL_MS);
        bs = NULL;
    }
    qbr_node_unref(node);
    if (bs) {
        bdrv_inc_in_flight(bs);
    }
    return bs;
}

static void coroutine_fn qbr_resync_entry(void *opaque)
{
    QbrQuorumNode *node = opaque;
    BlockDriverState *bs;

    bdrv_graph_co_rdlock();
    bs = qbr_begin_timed_request(node, node->resync_timer);
    if (bs && qbr_quorum_co_prepare_resync(bs)) {
        aio_co_reschedule_self(bdrv_get_aio_context(bs));
        qbr_quorum_co_resync(bs);
    }
    bdrv_graph_co_rdunlock();
    if (bs) {
        bdrv_dec_in_flight(bs);
    }
}

static void coroutine_fn qbr_periodic_probe_entry(void *opaque)
{
    QbrQuorumNode *node = opaque;
    BlockDriverState *bs;

    bdrv_graph_co_rdlock();
    bs = qbr_begin_timed_request(node, node->probe_timer);
    if (bs) {
        aio_co_reschedule_self(bdrv_get_aio_context(bs));
        qbr_quorum_co_probe(bs, true);
    }
    bdrv_graph_co_rdunlock();
    if (bs) {
        bdrv_dec_in_flight(bs);
    }
}

static void qbr_enter_for_timer(QbrQuorumNode *node, CoroutineEntry *entry)
{
    node->references++;
    qemu_aio_coroutine_enter(qemu_get_aio_context(), qemu_coroutine_create(entry, node));
}

static void qbr_resync_timer_cb(void *opaque)
{
    qbr_enter_for_timer(opaque, qbr_resync_entry);
}

static void qbr_probe_timer_cb(void *opaque)
{
    qbr_enter_for_timer(opaque, qbr_periodic_probe_entry);
}

void qbr_host_quorum_schedule_probe(QbrQuorumNode *node, uint32_t delay_ms)
{
    qbr_timer_schedule(node->probe_timer, delay_ms);
}

void qbr_host_quorum_schedule_resync(QbrQuorumNode *node, uint32_t delay_ms)
{
    qbr_timer_schedule(node->resync_timer, delay_ms);
}

typedef struct QbrRefresh {
    BlockDriverState *bs;
    Coroutine *co;
    Error **errp;
    int ret;
} QbrRefresh;

static int qbr_refresh_perms(BlockDriverState *bs, Error **errp)
{
    BdrvChild *child;
    int first = 0;

    bdrv_graph_rdlock_main_loop();
    QLIST_FOREACH(child, &bs->children, next) {
        int ret = bdrv_child_refresh_perms(bs, child, first ? NULL : errp);

        first = first ?: ret;
    }
    bdrv_graph_rdunlock_main_loop();
    return first;
}

static void qbr_refresh_perms_bh(void *opaque)
{
    QbrRefresh *refresh = opaque;

    refresh->ret = qbr_refresh_perms(refresh->bs, refresh->errp);
    aio_co_wake(refresh->co);
}

int qbr_host_quorum_refresh_perms(QbrQuorumNode *node, Error **errp)
{
    QbrRefresh refresh = { .bs = node->bs, .errp = errp };

    if (!qemu_in_coroutine()) {
        return qbr_refresh_perms(node->bs, errp);
    }
    /* Permissions don't change in coroutines. */
    refresh.co = qemu_coroutine_self();
    aio_bh_schedule_oneshot(qemu_get_aio_context(), qbr_refresh_perms_bh, &refresh);
    qemu_coroutine_yield();
    return refresh.ret;
}

/* --- Requests of the open and the close ----------------------------------------------------------------- */

typedef struct QbrWork {
    QbrWorkFn work;
    void *opaque;
    bool has_ended;
} QbrWork;

static void coroutine_fn qbr_work_entry(void *opaque)
{
    QbrWork *work = opaque;

    bdrv_graph_co_rdlock();
    work->work(work->opaque);
    bdrv_graph_co_rdunlock();
    qatomic_store_release(&work->has_ended, true);
    aio_wait_kick();
}

void qbr_host_quorum_run(QbrQuorumNode *node, bool is_in_open, QbrWorkFn fn, void *opaque)
{
    QbrWork work = { .work = fn, .opaque = opaque };
    AioContext *ctx = bdrv_get_aio_context(node->bs);

    /* QEMU 7.2 opens and closes nodes in coroutines too. */
    if (qemu_in_coroutine()) {
        fn(opaque);
        if (!is_in_open) {
            bdrv_drain(node->bs);
        }
        return;
    }
    /* A child may have pulled the new node into its iothread, whose lock nobody holds yet. */
    if (is_in_open) {
        qbr_context_lock(ctx);
    }
    aio_co_enter(ctx, qemu_coroutine_create(qbr_work_entry, &work));
    AIO_WAIT_WHILE(ctx, !qatomic_load_acquire(&work.has_ended));
    if (is_in_open) {
        qbr_context_unlock(ctx);
    } else {
        bdrv_drain(node->bs);
    }
}

/* --- The QOM object ------------------------------------------------------------------------------------- */

void qbr_host_quorum_report_child(void *list, const QbrChildReport *report)
{
    QDict *entry = qdict_new();

    qdict_put_str(entry, "child", report->name);
    qdict_put_str(entry, "node-name", report->node);
    if (report->member) {
        qdict_put_str(entry, "member", report->member);
    }
    qdict_put_str(entry, "state", report->state);
    qdict_put_int(entry, "missing-bytes", report->missing_bytes);
    qdict_put_int(entry, "copied-bytes", report->copied_bytes);
    if (report->error) {
        qdict_put_str(entry, "error", strerror(-report->error));
    }
    qlist_append((QList *) list, entry);
}

static void qbr_get_children(Object *object, Visitor *visitor, const char *name, void *opaque, Error **errp)
{
    ERRP_GUARD();
    QList *list = qlist_new();
    QObject *value = QOBJECT(list);

    bdrv_graph_rdlock_main_loop();
    qbr_quorum_query(opaque, list, errp);
    bdrv_graph_rdunlock_main_loop();
    if (!*errp) {
        visit_type_any(visitor, name, &value, errp);
    }
    qobject_unref(list);
}

static void qbr_set_resync(Object *object, Visitor *visitor, const char *name, void *opaque, Error **errp)
{
    g_autofree char *child = NULL;

    if (visit_type_str(visitor, name, &child, errp)) {
        bdrv_graph_rdlock_main_loop();
        qbr_quorum_request_resync(opaque, child, errp);
        bdrv_graph_rdunlock_main_loop();
    }
}

static void qbr_get_resync_speed(Object *object, Visitor *visitor, const char *name, void *opaque,
                                 Error **errp)
{
    QbrQuorumNode *node = opaque;

    visit_type_size(visitor, name, &node->resync_speed, errp);
}

static void qbr_set_resync_speed(Object *object, Visitor *visitor, const char *name, void *opaque,
                                 Error **errp)
{
    ERRP_GUARD();
    QbrQuorumNode *node = opaque;
    uint64_t speed;

    if (!visit_type_size(visitor, name, &speed, errp)) {
        return;
    }
    qbr_quorum_set_resync_speed(node->bs, speed, errp);
    if (!*errp) {
        node->resync_speed = speed;
    }
}

void qbr_host_quorum_report_scrub(void *answer, const QbrScrubReport *report)
{
    qdict_put_str(answer, "state", report->state);
    qdict_put_int(answer, "offset", report->offset);
    qdict_put_int(answer, "length", report->length);
    qdict_put_int(answer, "differing-bytes", report->differing_bytes);
    qdict_put_int(answer, "repaired-bytes", report->repaired_bytes);
    qdict_put_int(answer, "undecided-bytes", report->undecided_bytes);
    qdict_put_int(answer, "unchecked-bytes", report->unchecked_bytes);
}

static void qbr_get_scrub(Object *object, Visitor *visitor, const char *name, void *opaque, Error **errp)
{
    ERRP_GUARD();
    QDict *answer = qdict_new();
    QObject *value = QOBJECT(answer);

    qbr_quorum_query_scrub(opaque, answer, errp);
    if (!*errp) {
        visit_type_any(visitor, name, &value, errp);
    }
    qobject_unref(answer);
}

static void qbr_set_scrub(Object *object, Visitor *visitor, const char *name, void *opaque, Error **errp)
{
    g_autofree char *value = NULL;

    if (visit_type_str(visitor, name, &value, errp)) {
        bdrv_graph_rdlock_main_loop();
        qbr_quorum_request_scrub(opaque, value, errp);
        bdrv_graph_rdunlock_main_loop();
    }
}

/* Creates /quorum/NODE. The caller owns a reference. */
static Object *qbr_object_new(QbrQuorumNode *node)
{
    BlockDriverState *bs = node->bs;
    Object *folder = object_resolve_path_component(object_get_root(), "quorum");
    Object *object = object_new("container");

    if (!folder) {
        folder = object_new("container");
        object_property_add_child(object_get_root(), "quorum", folder);
        object_unref(folder);
    }
    qbr_property_add(object, "children", "any", qbr_get_children, NULL, bs);
    qbr_property_add(object, "resync", "str", NULL, qbr_set_resync, bs);
    qbr_property_add(object, "resync-speed", "size", qbr_get_resync_speed, qbr_set_resync_speed, node);
    qbr_property_add(object, "scrub", "any", qbr_get_scrub, qbr_set_scrub, bs);
    /*
     * That fails for a node called "type", which every object has as a property. Such a node works without
     * its object.
     */
    if (!object_property_try_add_child(folder, bs->node_name, object, NULL)) {
        warn_report("quorum node '%s' has no object in /quorum, as that name is taken there", bs->node_name);
    }
    return object;
}

/* --- Operations that outlive their request -------------------------------------------------------------- */

bool qbr_host_quorum_is_quiesced(QbrQuorumNode *node)
{
    return qatomic_read(&node->bs->quiesce_counter) > 0;
}

static bool GRAPH_RDLOCK qbr_is_below_drain(BlockDriverState *bs)
{
    BdrvChild *edge;

    QLIST_FOREACH(edge, &bs->parents, next_parent) {
        if (edge->klass->parent_is_bds && qbr_is_below_drain(edge->opaque)) {
            return true;
        }
    }
    return qatomic_read(&bs->quiesce_counter) > 0;
}

bool GRAPH_RDLOCK qbr_host_quorum_is_below_drain(QbrQuorumNode *node)
{
    return qbr_is_below_drain(node->bs);
}

/*
 * Makes a hold, or a new coroutine, count as a request. A request of the node is running, and has held the
 * lock for a while. So no writer is about to take the lock, and this doesn't wait.
 */
static void coroutine_fn TSA_ACQUIRE_SHARED(graph_lock) qbr_begin_request(BlockDriverState *bs)
{
    bdrv_inc_in_flight(bs);
    bdrv_graph_co_rdlock();
}

static void coroutine_fn TSA_RELEASE_SHARED(graph_lock) qbr_end_request(void *bs)
{
    bdrv_graph_co_rdunlock();
    bdrv_dec_in_flight(bs);
}

void coroutine_fn TSA_ACQUIRE_SHARED(graph_lock) qbr_host_quorum_hold(QbrQuorumNode *node)
{
    qbr_begin_request(node->bs);
}

void qbr_host_quorum_release(QbrQuorumNode *node)
{
    qemu_coroutine_enter(qemu_coroutine_create(qbr_end_request, node->bs));
}

static void coroutine_fn qbr_flush_entry(void *bs)
{
    qbr_begin_request(bs);
    bdrv_co_flush(bs);
    qbr_end_request(bs);
}

void coroutine_fn qbr_host_quorum_start_flush(QbrQuorumNode *node)
{
    qemu_coroutine_enter(qemu_coroutine_create(qbr_flush_entry, node->bs));
}

static void coroutine_fn qbr_probe_entry(void *bs)
{
    qbr_begin_request(bs);
    qbr_quorum_co_probe(bs, false);
    qbr_end_request(bs);
}

void coroutine_fn qbr_host_quorum_start_probe(QbrQuorumNode *node)
{
    qemu_coroutine_enter(qemu_coroutine_create(qbr_probe_entry, node->bs));
}

/* --- The clients of a served set ------------------------------------------------------------------------ */

/*
 * QEMU's NBD server accepts any process, and doesn't tell whether a client has left for good. So a helper
 * (tools/qemu_block_rs/quorum/admission.py) accepts the clients. It sends one connection at a time over the
 * socket that QBR_QUORUM_CLIENTS names, and gets one byte back at the connection's end. Main loop only.
 */

/* qemu-img has no NBD server. */
#pragma weak nbd_client_new
#pragma weak nbd_client_put

#define QBR_TYPE_CLIENT "qbr-quorum-client"

static QIOChannelSocket *qbr_helper;
static enum { QBR_BROKEN = 'b', QBR_DISCONNECTED = 'd', QBR_NOT_NEGOTIATED = 'n' } qbr_ending;

/* The client's stream: 4 bytes of flags, and then options and requests, each a header with a payload. */
enum { QBR_CLIENT_FLAGS = 4, QBR_OPTION_HEADER = 16, QBR_COMPACT_HEADER = 28, QBR_EXTENDED_HEADER = 32 };

static struct QbrStream {
    uint8_t header[QBR_EXTENDED_HEADER];
    /* The header's bytes that have arrived, and the last ones of a whole header that the server lacks. */
    size_t received, unread;
    /* The bytes before the next header. */
    uint64_t payload;
    bool has_structured_replies;
} qbr_stream;

/*
 * Without NBD_CMD_FLAG_DF the server asks for the block status before a read, which waits for the slowest
 * member. And it ends the connection if the read fails, so the VM would reconnect and repeat it for ever. The
 * server answers all other failures with an error. The flag is valid only with structured replies.
 */
static void qbr_take_header(struct QbrStream *stream)
{
    enum { FLAGS_AT = 4, TYPE_AT = 6, LENGTH_AT = 24, OPTION_AT = 8, OPTION_LENGTH_AT = 12 };
    enum { FLAG_PAYLOAD_LEN = 1 << 5 };
    uint8_t *header = stream->header;
    uint16_t flags = lduw_be_p(header + FLAGS_AT), type = lduw_be_p(header + TYPE_AT);
    bool is_extended = stream->received == QBR_EXTENDED_HEADER;

    if (stream->received == QBR_OPTION_HEADER) {
        stream->payload = (uint32_t) ldl_be_p(header + OPTION_LENGTH_AT);
        /* The server grants this option whenever it is well-formed. */
        stream->has_structured_replies |=
            ldl_be_p(header + OPTION_AT) == NBD_OPT_STRUCTURED_REPLY && !stream->payload;
        return;
    }
    if (type == NBD_CMD_WRITE || (is_extended && flags & FLAG_PAYLOAD_LEN)) {
        stream->payload =
            is_extended ? ldq_be_p(header + LENGTH_AT) : (uint32_t) ldl_be_p(header + LENGTH_AT);
    }
    if (type == NBD_CMD_READ && (is_extended || stream->has_structured_replies)) {
        stw_be_p(header + FLAGS_AT, flags | NBD_CMD_FLAG_DF);
    }
    qbr_ending = type == NBD_CMD_DISC ? QBR_DISCONNECTED : QBR_BROKEN;
}

/*
 * Holds a header back until it is whole. The server never reads beyond a header or a payload. It asks for all
 * of a request's header at once, and for an option's field by field.
 */
static ssize_t qbr_client_readv(QIOChannel *channel, const struct iovec *iov, size_t count, int **fds,
                                size_t *fd_count, QBR_READ_FLAGS(int flags) Error **errp)
{
    QIOChannelClass *socket_class = (QIOChannelClass *) object_class_get_parent(OBJECT(channel)->class);
    struct QbrStream *stream = &qbr_stream;
    bool is_request = iov->iov_len == QBR_COMPACT_HEADER || iov->iov_len == QBR_EXTENDED_HEADER;
    size_t size = is_request ? iov->iov_len : QBR_OPTION_HEADER;
    ssize_t bytes;

    if (!stream->unread && stream->payload) {
        bytes = socket_class->io_readv(channel, iov, count, fds, fd_count, QBR_READ_FLAGS(flags) errp);
        stream->payload -= bytes > 0 ? MIN((uint64_t) bytes, stream->payload) : 0;
        return bytes;
    }
    while (!stream->unread) {
        struct iovec rest = { stream->header + stream->received, size - MIN(size, stream->received) };

        bytes = socket_class->io_readv(channel, &rest, 1, fds, fd_count, QBR_READ_FLAGS(flags) errp);
        if (bytes <= 0) {
            return bytes;
        }
        stream->received += bytes;
        if (stream->received == size) {
            qbr_take_header(stream);
            stream->unread = size;
        }
    }
    bytes = MIN(iov->iov_len, stream->unread);
    memcpy(iov->iov_base, stream->header + stream->received - stream->unread, bytes);
    stream->unread -= bytes;
    if (!stream->unread) {
        stream->received = 0;
    }
    return bytes;
}

static void qbr_client_closed(NBDClient *client, bool has_negotiated)
{
    if (!has_negotiated) {
        qbr_ending = QBR_NOT_NEGOTIATED;
    }
    nbd_client_put(client);
}

/* The server keeps the channel until the client's last request has ended. */
static void qbr_client_finalize(Object *object)
{
    const char ending = qbr_ending;

    qio_channel_write_all(QIO_CHANNEL(qbr_helper), &ending, 1, NULL);
}

static void qbr_receive_client(void *opaque)
{
    char byte;
    struct iovec iov = { .iov_base = &byte, .iov_len = 1 };
    g_autofree int *fds = NULL;
    size_t count = 0;
    QIOChannelSocket *channel;

    if (qio_channel_readv_full_all(QIO_CHANNEL(qbr_helper), &iov, 1, &fds, &count, NULL) < 0 || count != 1) {
        /* No VM could connect any more. The unit starts both processes again. */
        error_report("the helper that admits the set's clients has ended, so the daemon ends too");
        qemu_set_fd_handler(qbr_helper->fd, NULL, NULL, NULL);
        kill(getpid(), SIGTERM);
        return;
    }
    channel = QIO_CHANNEL_SOCKET(object_new(QBR_TYPE_CLIENT));
    channel->fd = *fds;
    channel->localAddr.ss_family = AF_UNIX;
    qio_channel_set_feature(QIO_CHANNEL(channel), QIO_CHANNEL_FEATURE_SHUTDOWN);
    qbr_ending = QBR_BROKEN;
    qbr_stream = (struct QbrStream) { .payload = QBR_CLIENT_FLAGS };
    qbr_nbd_client_new(channel, qbr_client_closed);
    object_unref(OBJECT(channel));
}

static void qbr_expect_clients(void)
{
    static const TypeInfo type = {
        .name = QBR_TYPE_CLIENT,
        .parent = TYPE_QIO_CHANNEL_SOCKET,
        .instance_finalize = qbr_client_finalize,
    };
    const char *number = getenv("QBR_QUORUM_CLIENTS");

    if (number && nbd_client_new && !qbr_helper) {
        qbr_helper = qio_channel_socket_new_fd(atoi(number), &error_fatal);
        type_register_static(&type);
        QIO_CHANNEL_CLASS(object_class_by_name(QBR_TYPE_CLIENT))->io_readv = qbr_client_readv;
        qemu_set_fd_handler(qbr_helper->fd, qbr_receive_client, NULL, NULL);
    }
}

/* --- The node ------------------------------------------------------------------------------------------- */

QbrQuorumNode *qbr_host_quorum_register(BlockDriverState *bs)
{
    QbrQuorumNode *node = g_new0(QbrQuorumNode, 1);

    node->bs = bs;
    node->references = 1;
    node->object = qbr_object_new(node);
    node->replication = replication_new(bs, &qbr_colo_ops);
    node->watch_timer = qbr_timer_new(qbr_watch_timer_cb, node);
    node->resync_timer = qbr_timer_new(qbr_resync_timer_cb, node);
    node->probe_timer = qbr_timer_new(qbr_probe_timer_cb, node);
    qbr_expect_clients();
    return node;
}

void qbr_host_quorum_unregister(QbrQuorumNode *node)
{
    if (node->guards_migrations) {
        qatomic_dec(&qbr_sets);
    }
    replication_remove(node->replication);
    timer_free(node->watch_timer);
    timer_free(node->resync_timer);
    timer_free(node->probe_timer);
    timer_free(node->late_timer);
    qbr_host_quorum_forget_children(node);
    object_unparent(node->object);
    object_unref(node->object);
    node->bs = NULL;
    qbr_node_unref(node);
}

/* --- What is below a child ------------------------------------------------------------------------------ */

static bool qbr_has_driver(BlockDriverState *bs, const char *name)
{
    return bs->drv && g_str_equal(bs->drv->format_name, name);
}

bool GRAPH_RDLOCK qbr_host_child_is_replication(BdrvChild *child)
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
static inline BlockDriverState * GRAPH_RDLOCK qbr_protocol_node(BdrvChild *child)
{
    BlockDriverState *bs = child->bs;

    while (bdrv_primary_bs(bs)) {
        bs = bdrv_primary_bs(bs);
    }
    return bs;
}

bool GRAPH_RDLOCK qbr_host_child_allow_reads(BdrvChild *child)
{
    BlockDriverState *bs = child->bs;
    bool is_plain =
        qbr_has_driver(bs, "raw") || (bs->drv && bs->drv->protocol_name && QLIST_EMPTY(&bs->children));

    if (bs->open_flags & BDRV_O_NO_IO && is_plain && !bs->encrypted &&
        (!bs->file || qbr_host_child_allow_reads(bs->file))) {
        bs->open_flags &= ~BDRV_O_NO_IO;
    }
    return !(bs->open_flags & BDRV_O_NO_IO);
}

bool GRAPH_RDLOCK qbr_host_child_is_remote(BdrvChild *child)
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

bool GRAPH_RDLOCK qbr_host_child_hides_reconnects(BdrvChild *child)
{
    BlockDriverState *bs = qbr_protocol_node(child);
    QObject *delay =
        qbr_has_driver(bs, "nbd") && bs->options ? qdict_get(bs->options, "reconnect-delay") : NULL;

    /* -drive gives a string, and -blockdev a number. */
    if (delay && qobject_type(delay) == QTYPE_QSTRING) {
        return g_ascii_strtoull(qdict_get_str(bs->options, "reconnect-delay"), NULL, 0) > 0;
    }
    return delay && qdict_get_try_int(bs->options, "reconnect-delay", 0) > 0;
}

bool GRAPH_RDLOCK qbr_host_child_has_remote_format(BdrvChild *child)
{
    BlockDriverState *bs;

    for (bs = child->bs; bs; bs = bdrv_primary_bs(bs)) {
        if (bs->drv && bs->drv->is_format && !qbr_has_driver(bs, "raw") && !qbr_has_driver(bs, "luks")) {
            return bs->file && qbr_host_child_is_remote(bs->file);
        }
    }
    return false;
}

/* A backing file is not written. */
static bool qbr_is_written(BdrvChild *child)
{
    return !(child->role & BDRV_CHILD_COW);
}

bool GRAPH_RDLOCK qbr_host_child_ignores_flushes(BdrvChild *child)
{
    BdrvChild *below;

    QLIST_FOREACH(below, &child->bs->children, next) {
        if (qbr_is_written(below) && qbr_host_child_ignores_flushes(below)) {
            return true;
        }
    }
    return child->bs->open_flags & BDRV_O_NO_FLUSH;
}

void GRAPH_RDLOCK qbr_host_child_allow_flushes(BdrvChild *child)
{
    BdrvChild *below;

    child->bs->open_flags &= ~BDRV_O_NO_FLUSH;
    QLIST_FOREACH(below, &child->bs->children, next) {
        if (qbr_is_written(below)) {
            qbr_host_child_allow_flushes(below);
        }
    }
}

bool GRAPH_RDLOCK qbr_host_child_is_on_gluster(BdrvChild *child)
{
    return qbr_has_driver(qbr_protocol_node(child), "gluster");
}

/*
 * The first fields of an NBD node's private state, as QEMU has no function for its connection. Each way to
 * build has the compiler check them, with qbr-nbd-state.h.
 */
typedef struct QbrNbdState {
    QIOChannel *ioc;
    NBDExportInfo info;
    /* A request in another thread frees the channel under this lock, to reconnect. */
    QemuMutex requests_lock;
    enum { QBR_NBD_CONNECTED = 2, QBR_NBD_QUIT } state;
} QbrNbdState;

/* The state of the NBD node that has the child's image, or NULL. */
static QbrNbdState *GRAPH_RDLOCK qbr_nbd_state(BdrvChild *child)
{
    BlockDriverState *bs = qbr_protocol_node(child);

    return qbr_has_driver(bs, "nbd") ? bs->opaque : NULL;
}

/* The node's socket, or -1. It stays open while the caller has the node's lock. */
static int qbr_nbd_socket(QbrNbdState *nbd)
{
    /* A reconnection that fails frees its new channel without the lock. */
    Object *channel = nbd->state >= QBR_NBD_CONNECTED ? OBJECT(nbd->ioc) : NULL;

    if (object_dynamic_cast(channel, TYPE_QIO_CHANNEL_TLS)) {
        channel = OBJECT(((QIOChannelTLS *) channel)->master);
    }
    return object_dynamic_cast(channel, TYPE_QIO_CHANNEL_SOCKET) ? ((QIOChannelSocket *) channel)->fd : -1;
}

static bool qbr_has_unsent_data(int fd)
{
    int unsent;

    return ioctl(fd, SIOCOUTQNSD, &unsent) == 0 && unsent;
}

/* Whether data wait although the other host has acknowledged each packet and each probe of its window. */
static bool qbr_is_window_closed(int fd)
{
    struct tcp_info info;
    socklen_t length = sizeof(info);

    return qbr_has_unsent_data(fd) && getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &length) == 0 &&
           !info.tcpi_unacked && !info.tcpi_probes;
}

static bool qbr_set_socket_options(BdrvChild *child, int fd, uint32_t timeout_ms)
{
    const struct linger at_once = { .l_onoff = 1, .l_linger = 0 };
    /* Without keepalive, a request that a dead host has acknowledged would wait for ever. */
    const int on = 1, seconds = 1;

    if (fd >= 0 && setsockopt(fd, SOL_SOCKET, SO_LINGER, &at_once, sizeof(at_once)) < 0) {
        warn_report("node '%s': the kernel may send requests after their connection was closed: %s",
                    child->bs->node_name, strerror(errno));
    }
    /* A Unix socket refuses the first option, and needs none of them. */
    if (fd < 0 || setsockopt(fd, IPPROTO_TCP, TCP_KEEPIDLE, &seconds, sizeof(seconds)) < 0) {
        return false;
    }
    /*
     * The timeout would also end the connection to a server that has only stopped reading. That server still
     * has writes, and only their replies show that they can't overwrite what a resync brings.
     */
    if (qbr_is_window_closed(fd)) {
        timeout_ms = 0;
    }
    if (setsockopt(fd, IPPROTO_TCP, TCP_KEEPINTVL, &seconds, sizeof(seconds)) < 0 ||
        setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &on, sizeof(on)) < 0 ||
        setsockopt(fd, IPPROTO_TCP, TCP_USER_TIMEOUT, &timeout_ms, sizeof(timeout_ms)) < 0) {
        warn_report("node '%s': the connection can't get a timeout: %s", child->bs->node_name,
                    strerror(errno));
        return false;
    }
    return true;
}

bool GRAPH_RDLOCK qbr_host_child_set_socket_options(BdrvChild *child, uint32_t timeout_ms)
{
    QbrNbdState *nbd = qbr_nbd_state(child);
    bool has_timeout = false;

    if (nbd) {
        qemu_mutex_lock(&nbd->requests_lock);
        has_timeout = qbr_set_socket_options(child, qbr_nbd_socket(nbd), timeout_ms);
        qemu_mutex_unlock(&nbd->requests_lock);
    }
    return has_timeout;
}

/* A Unix socket refuses the reset, and holds nothing back. */
static void GRAPH_RDLOCK qbr_reset_socket(BdrvChild *child, bool only_if_stalled)
{
    const struct sockaddr nowhere = { .sa_family = AF_UNSPEC };
    QbrNbdState *nbd = qbr_nbd_state(child);
    int fd;

    if (!nbd) {
        return;
    }
    qemu_mutex_lock(&nbd->requests_lock);
    fd = qbr_nbd_socket(nbd);
    if (fd >= 0 && (!only_if_stalled || qbr_has_unsent_data(fd))) {
        (void) connect(fd, &nowhere, sizeof(nowhere));
    }
    qemu_mutex_unlock(&nbd->requests_lock);
}

void GRAPH_RDLOCK qbr_host_child_reset_if_stalled(BdrvChild *child)
{
    qbr_reset_socket(child, true);
}

/* After a yank TCP would still retransmit. */
static void coroutine_fn qbr_reset_entry(void *opaque)
{
    BdrvChild *child = opaque;
    BlockDriverState *bs;

    qbr_begin_request(child->opaque);
    bs = qbr_protocol_node(child);
    /*
     * Requests that wait for a new connection (reconnect-delay) have none that a yank could end. Their timer
     * belongs to the node's event loop, and has no lock.
     */
    aio_co_reschedule_self(bdrv_get_aio_context(bs));
    bs->drv->bdrv_cancel_in_flight(bs);
    /* A request in another thread may be reconnecting, which frees the channel. */
    while (qatomic_read(&bs->in_flight)) {
        qemu_co_sleep_ns(QEMU_CLOCK_REALTIME, 10 * SCALE_MS);
    }
    qbr_reset_socket(child, false);
    qbr_end_request(child->opaque);
}

/* qmp_yank() does the same. But it takes a second lock, and a reconnection takes both in the other order. */
bool GRAPH_RDLOCK qbr_host_child_yank(BdrvChild *child)
{
    QbrNbdState *nbd = qbr_nbd_state(child);

    if (!nbd) {
        return false;
    }
    qemu_mutex_lock(&nbd->requests_lock);
    if (nbd->state == QBR_NBD_CONNECTED) {
        qio_channel_shutdown(nbd->ioc, QIO_CHANNEL_SHUTDOWN_BOTH, NULL);
    }
    if (nbd->ioc) {
        nbd->state = QBR_NBD_QUIT;
    }
    qemu_mutex_unlock(&nbd->requests_lock);
    qemu_coroutine_enter(qemu_coroutine_create(qbr_reset_entry, child));
    return true;
}

bool GRAPH_RDLOCK qbr_host_child_disconnect(BdrvChild *child)
{
    QbrNbdState *nbd = qbr_nbd_state(child);
    bool is_down = false;

    if (nbd && qatomic_read(&qbr_protocol_node(child)->in_flight) == 1) {
        qemu_mutex_lock(&nbd->requests_lock);
        is_down = shutdown(qbr_nbd_socket(nbd), SHUT_RDWR) == 0;
        qemu_mutex_unlock(&nbd->requests_lock);
    }
    return is_down;
}

char * GRAPH_RDLOCK qbr_host_child_filename(BdrvChild *child)
{
    BlockDriverState *bs = qbr_protocol_node(child);

    bdrv_refresh_filename(bs);
    if (!g_path_is_absolute(bs->filename) && !path_has_protocol(bs->filename)) {
        g_autofree char *folder = g_get_current_dir();

        return g_build_filename(folder, bs->filename, NULL);
    }
    return g_strdup(bs->filename);
}

/* --- Children whose server boots late ------------------------------------------------------------------- */

/* Only programs with a monitor can add a child. */
#pragma weak qmp_x_blockdev_change

#define QBR_LATE_POLL_MS 1000
/* After an open that has failed, so many polls are left out. An open blocks the main loop. */
#define QBR_LATE_PAUSE 60

typedef struct QbrLateChild {
    QDict *options;
    /* Tries the server in a thread. */
    NBDClientConnection *connection;
    bool has_answered;
    unsigned pause;
} QbrLateChild;

static void qbr_late_child_free(void *opaque)
{
    QbrLateChild *late = opaque;

    nbd_client_connection_release(late->connection);
    qobject_unref(late->options);
    g_free(late);
}

void qbr_host_quorum_forget_children(QbrQuorumNode *node)
{
    g_slist_free_full(g_steal_pointer(&node->late_children), qbr_late_child_free);
}

/* Takes the result of the last attempt to connect, or begins one. It never yields. */
static void coroutine_fn qbr_late_poll_entry(void *opaque)
{
    QbrLateChild *late = opaque;
    NBDRequest goodbye = { .type = NBD_CMD_DISC };
    NBDExportInfo info;
    QIOChannel *channel = nbd_co_establish_connection(late->connection, &info, false, NULL);

    late->has_answered = channel;
    if (channel) {
        QBR_NBD_SET_MODE(goodbye, info);
        nbd_send_request(channel, &goodbye);
        qio_channel_close(channel, NULL);
        object_unref(OBJECT(channel));
    }
}

/* Whether the operator has added the image of @bs to the quorum meanwhile. */
static bool GRAPH_RDLOCK qbr_has_image(BlockDriverState *quorum, BlockDriverState *bs)
{
    BdrvChild *child;

    while (bdrv_primary_bs(bs)) {
        bs = bdrv_primary_bs(bs);
    }
    bdrv_refresh_filename(bs);
    QLIST_FOREACH(child, &quorum->children, next) {
        g_autofree char *name = qbr_host_child_filename(child);

        if (g_str_equal(name, bs->filename)) {
            return true;
        }
    }
    return false;
}

/* Returns whether the quorum has the child now. */
static bool qbr_add_late_child(BlockDriverState *quorum, QbrLateChild *late)
{
    int flags = quorum->open_flags & (BDRV_O_RDWR | BDRV_O_NOCACHE);
    const char *name = qdict_get_try_str(late->options, "node-name");
    BlockDriverState *bs;
    Error *error = NULL;
    bool is_there;

    /* The operator is adding the child. */
    if (name && bdrv_find_node(name)) {
        return false;
    }
    qbr_context_lock(qemu_get_aio_context());
    bs = bdrv_open(NULL, NULL, qdict_clone_shallow(late->options), flags | BDRV_O_UNMAP, &error);
    qbr_context_unlock(qemu_get_aio_context());
    if (bs) {
        bdrv_graph_rdlock_main_loop();
        is_there = qbr_has_image(quorum, bs);
        bdrv_graph_rdunlock_main_loop();
        if (!is_there) {
            qbr_qmp_add_child(quorum->node_name, bs->node_name, &error);
        }
        bdrv_unref(bs);
    }
    if (error) {
        warn_reportf_err(error, "quorum node '%s': a missing child answers, but can't be added: ",
                         quorum->node_name);
        return false;
    }
    return true;
}

/* Unlike the node's other timers, this one never runs within another operation of the main loop. */
static void qbr_late_timer_cb(void *opaque)
{
    QbrQuorumNode *node = opaque;
    BlockDriverState *bs = node->bs;
    GSList *entry;
    bool is_wanted;

    bdrv_graph_rdlock_main_loop();
    is_wanted = qbr_quorum_wants_late_child(bs);
    bdrv_graph_rdunlock_main_loop();
    if (node->late_children) {
        timer_mod(node->late_timer, qemu_clock_get_ms(QEMU_CLOCK_REALTIME) + QBR_LATE_POLL_MS);
    }
    for (entry = node->late_children; entry && is_wanted; entry = entry->next) {
        QbrLateChild *late = entry->data;

        if (late->pause) {
            late->pause--;
            continue;
        }
        qemu_coroutine_enter(qemu_coroutine_create(qbr_late_poll_entry, late));
        if (late->has_answered) {
            /* The open runs the event loop, in which the last parent may let go of the quorum. */
            bdrv_ref(bs);
            late->pause = QBR_LATE_PAUSE;
            if (qbr_add_late_child(bs, late)) {
                node->late_children = g_slist_remove(node->late_children, late);
                qbr_late_child_free(late);
            }
            bdrv_unref(bs);
            return;
        }
    }
}

static const char *qbr_option(QDict *options, const char *prefix, const char *name)
{
    g_autofree char *key = g_strconcat(prefix, name, NULL);

    return qdict_get_try_str(options, key);
}

/* For the NBD node whose @options begin with @prefix. NULL if they name no server. */
static NBDClientConnection *qbr_nbd_connection(QDict *options, const char *prefix)
{
    const char *host = qbr_option(options, prefix, "server.host") ?: qbr_option(options, prefix, "host");
    const char *port = qbr_option(options, prefix, "server.port") ?: qbr_option(options, prefix, "port");
    const char *path = qbr_option(options, prefix, "server.path") ?: qbr_option(options, prefix, "path");
    const char *id = qbr_option(options, prefix, "tls-creds");
    Object *credentials = id ? object_resolve_path_component(object_get_objects_root(), id) : NULL;
    SocketAddress address = { .type = path ? SOCKET_ADDRESS_TYPE_UNIX : SOCKET_ADDRESS_TYPE_INET };

    if (g_strcmp0(qbr_option(options, prefix, "driver"), "nbd") || !(host || path)) {
        return NULL;
    }
    if (path) {
        address.u.q_unix.path = (char *) path;
    } else {
        address.u.inet.host = (char *) host;
        address.u.inet.port = (char *) (port ?: stringify(NBD_DEFAULT_PORT));
    }
    credentials = object_dynamic_cast(credentials, TYPE_QCRYPTO_TLS_CREDS);
    return nbd_client_connection_new(&address, true, qbr_option(options, prefix, "export"), NULL,
                                     (QCryptoTLSCreds *) credentials,
                                     qbr_option(options, prefix, "tls-hostname") ?: host);
}

void qbr_host_quorum_await_child(QbrQuorumNode *node, const char *name)
{
    /* The failed open has consumed the driver's copy of the options. */
    g_autoptr(QDict) all = qdict_clone_shallow(node->bs->options);
    g_autoptr(QDict) options = NULL;
    g_autofree char *start = g_strconcat(name, ".", NULL);
    g_autofree char *timeout = NULL;
    const char *prefix;
    NBDClientConnection *connection;
    QbrLateChild *late;

    qdict_extract_subqdict(all, &options, start);
    prefix = qdict_haskey(options, "file.driver") ? "file." : "";
    connection = qmp_x_blockdev_change ? qbr_nbd_connection(options, prefix) : NULL;
    if (!connection) {
        return;
    }
    /* The server may hang right after its answer. */
    timeout = g_strconcat(prefix, "open-timeout", NULL);
    qdict_put_str(options, timeout, "2");
    late = g_new0(QbrLateChild, 1);
    late->options = g_steal_pointer(&options);
    late->connection = connection;
    node->late_children = g_slist_append(node->late_children, late);
    node->late_timer = node->late_timer ?: timer_new_ms(QEMU_CLOCK_REALTIME, qbr_late_timer_cb, node);
    timer_mod(node->late_timer, qemu_clock_get_ms(QEMU_CLOCK_REALTIME) + QBR_LATE_POLL_MS);
}
