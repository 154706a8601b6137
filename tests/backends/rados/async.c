/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Calls that end later: in the submit call, on the thread of the library, or when a test says so. */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "../../../src/backend/rados/cxx.h"
#include "internal.h"

/* What the thread has to do. */
struct work {
    struct work *next;
    struct op *op;
    /* It is performed already, and returns that. */
    bool performed;
    int ret;
};

static enum ceph_mode modes[CEPH_CALLS];
static struct {
    bool set;
    int ret;
} next_returns[CEPH_CALLS];
static char stuck[MAX_NAME];
static bool twice;
static struct completion *completions;
static struct completion *last_completion;
static struct op *held;
static unsigned held_count;
static struct work *queue, **queue_end = &queue;
static pthread_cond_t queued = PTHREAD_COND_INITIALIZER;
static bool thread_runs;
/* Of a random cluster. */
static uint64_t (*below)(uint64_t limit);

/* --- Completions ---------------------------------------------------------------------------------------- */

int rados_aio_create_completion2(void *cb_arg, rados_callback_t cb_complete, rados_completion_t *pc)
{
    int ret = ceph_begin(CEPH_COMPLETION);
    struct completion *completion;

    if (ret) {
        return ret;
    }
    completion = calloc(1, sizeof(*completion));
    completion->callback = cb_complete;
    completion->arg = cb_arg;
    ceph_acquire();
    completion->next = completions;
    completions = completion;
    ceph_count_alive(1);
    ceph_release_lock();
    *pc = completion;
    return 0;
}

/* Whether a completion may be used. */
static bool usable(const struct completion *completion)
{
    if (completion->released && !completion->echo) {
        ceph_violate("a completion was used after its release");
        return false;
    }
    return true;
}

int rados_aio_get_return_value(rados_completion_t c)
{
    struct completion *completion = c;
    int ret;

    ceph_acquire();
    if (usable(completion) && !completion->done) {
        ceph_violate("an operation was asked for its result before its end");
    }
    ret = completion->ret;
    ceph_release_lock();
    return ret;
}

int rados_aio_is_complete(rados_completion_t c)
{
    struct completion *completion = c;
    bool done;

    ceph_acquire();
    usable(completion);
    done = completion->done;
    ceph_release_lock();
    return done;
}

uint64_t rados_aio_get_version(rados_completion_t c)
{
    struct completion *completion = c;
    uint64_t version;

    ceph_acquire();
    usable(completion);
    version = completion->version;
    ceph_release_lock();
    return version;
}

void rados_aio_release(rados_completion_t c)
{
    struct completion *completion = c;

    ceph_acquire();
    if (usable(completion) && !completion->released) {
        completion->released = true;
        ceph_count_alive(-1);
    }
    ceph_release_lock();
}

void rados_buffer_free(char *buf)
{
    if (buf) {
        ceph_acquire();
        ceph_count_alive(-1);
        ceph_release_lock();
        free(buf);
    }
}

/* --- The end of an operation ---------------------------------------------------------------------------- */

void async_finish(struct op *op, int ret)
{
    struct completion *completion = op->completion;
    bool again;

    ceph_acquire();
    if (next_returns[op->call].set) {
        next_returns[op->call].set = false;
        ret = next_returns[op->call].ret;
    }
    completion->ret = ret;
    completion->done = true;
    /* The callback of a notification owns its buffer. */
    completion->echo = again = twice && op->call != CEPH_NOTIFY;
    op->client->in_flight--;
    last_completion = completion;
    ceph_release_lock();
    operation_free(op);
    completion->callback(completion, completion->arg);
    if (again) {
        completion->ret = -EBADMSG;
        completion->callback(completion, completion->arg);
    }
}

/*
 * Does an operation; false if somebody else ends it, as a notification ends when it is answered. With the
 * lock.
 */
static bool perform(struct op *op, int *ret)
{
    *ret = operation_perform(op);
    if (op->call == CEPH_NOTIFY && !*ret) {
        watch_notify(op);
        return false;
    }
    return true;
}

/* Does an operation and ends it. */
static void run(struct op *op)
{
    bool ends;
    int ret;

    ceph_acquire();
    ends = perform(op, &ret);
    ceph_release_lock();
    if (ends) {
        async_finish(op, ret);
    }
}

/* Whether two operations have to be done in their order. */
static bool is_ordered(const struct op *op, const struct op *other)
{
    return (operation_changes(op) || op->in_order) && (operation_changes(other) || other->in_order) &&
           op->client == other->client && op->pool == other->pool &&
           !strcmp(op->namespace, other->namespace) && !strcmp(op->name, other->name);
}

/* Whether a random cluster may go on with this now. */
static bool may_be_next(const struct work *work)
{
    const struct work *earlier;

    for (earlier = queue; earlier != work; earlier = earlier->next) {
        /* What waits for space was not sent yet. */
        if (!work->performed && !earlier->performed && !operation_waits(earlier->op) &&
            is_ordered(earlier->op, work->op)) {
            return false;
        }
    }
    return work->performed || !operation_waits(work->op);
}

/* What is to be done next; NULL if there is nothing. With the lock. */
static struct work *take(void)
{
    struct work **place = &queue, **chosen = NULL, *work;
    unsigned choices = 0;

    for (; *place && (below || !chosen); place = &(*place)->next) {
        if (below ? may_be_next(*place) && !below(++choices)
                  : (*place)->performed || !operation_waits((*place)->op)) {
            chosen = place;
        }
    }
    if (!chosen) {
        return NULL;
    }
    work = *chosen;
    *chosen = work->next;
    if (!work->next) {
        queue_end = chosen;
    }
    return work;
}

static void enqueue(struct work draft);

static void *library_thread(void *opaque)
{
    struct work *work;
    unsigned pause;
    int ret;

    (void)opaque;
    ceph_is_library_thread();
    for (;;) {
        ceph_acquire();
        while (!(work = take())) {
            pthread_cond_wait(&queued, &ceph_lock);
        }
        pause = below && !below(4) ? below(300) : 0;
        if (below && !work->performed) {
            /* Others may be done before this one is answered. */
            if (perform(work->op, &ret)) {
                enqueue((struct work) { .op = work->op, .performed = true, .ret = ret });
            }
            work->op = NULL;
        }
        ceph_release_lock();
        if (pause) {
            usleep(pause);
        }
        if (work->performed) {
            async_finish(work->op, work->ret);
        } else if (work->op) {
            run(work->op);
        }
        free(work);
    }
    return NULL;
}

static void start_library_thread(void)
{
    pthread_t thread;

    if (start_thread(&thread, library_thread, NULL)) {
        abort();
    }
    pthread_detach(thread);
}

/* With the lock. */
static void enqueue(struct work draft)
{
    struct work *work = malloc(sizeof(*work));

    *work = draft;
    *queue_end = work;
    queue_end = &work->next;
    if (!thread_runs) {
        thread_runs = true;
        start_library_thread();
    }
    pthread_cond_broadcast(&queued);
}

void async_finish_later(struct op *op, int ret)
{
    enqueue((struct work) { .op = op, .performed = true, .ret = ret });
}

/* Whether an operation is on an object with data of an image, or with entries of a journal. */
static bool is_data(const struct op *op)
{
    return !strncmp(op->name, "rbd_data.", 9) || !strncmp(op->name, "rb.", 3) ||
           !strncmp(op->name, "journal_data.", 13);
}

/* A probe only asserts that its object exists. An exclusive creation may follow, which then fails. */
static bool is_probe(const struct op *op)
{
    if (!op->count || op->count > 2 || op->member[0].kind != ASSERT_EXISTS) {
        return false;
    }
    return op->count == 1 ||
           (op->member[1].kind == CREATE && op->member[1].offset == LIBRADOS_CREATE_EXCLUSIVE);
}

/* What a thread of the library is doing already ends as if it had not been cancelled. */
int rados_aio_cancel(rados_ioctx_t io, rados_completion_t completion)
{
    struct op **place = &held, *op;
    struct work *work;

    ceph_acquire();
    ceph_usable(io);
    usable(completion);
    while (*place && (*place)->completion != completion) {
        place = &(*place)->next;
    }
    op = *place;
    if (op) {
        *place = op->next;
        op->next = NULL;
        held_count--;
        async_finish_later(op, -ECANCELED);
    }
    for (work = queue; work && work->op->completion != completion; work = work->next) {
    }
    if (work) {
        if (operation_changes(work->op) && client_is_away(work->op->client) && !work->performed) {
            operation_keep_unsent(work->op);
        }
        if (operation_changes(work->op) && !is_data(work->op) && !is_probe(work->op) &&
            !work->op->client->is_suspended) {
            ceph_violate("a change of metadata was cancelled");
        }
        work->performed = true;
        work->ret = -ECANCELED;
        pthread_cond_broadcast(&queued);
    }
    ceph_release_lock();
    return work ? 0 : -ENOENT;
}

/* --- Submission ----------------------------------------------------------------------------------------- */

/* What clients may send. */
static bool (*is_fine)(const unsigned char *bytes, size_t length);

void ceph_inspect(bool (*fine)(const unsigned char *bytes, size_t length))
{
    ceph_acquire();
    is_fine = fine;
    ceph_release_lock();
}

/* With the lock. */
static void inspect(const struct op *op)
{
    unsigned i;

    for (i = 0; op->full_try && is_data(op) && i < op->count; i++) {
        if (op->member[i].kind == WRITE || op->member[i].kind == WRITE_FULL || op->member[i].kind == APPEND) {
            ceph_violate("data was sent with FULL_TRY, which takes it past an OSD's last limit");
        }
    }
    for (i = 0; is_fine && i < op->count; i++) {
        if (!is_fine(op->member[i].input.data, op->member[i].input.length)) {
            ceph_violate("a client sends bytes that it may not send");
        }
    }
}

static int submit(enum ceph_call call, rados_ioctx_t io, rados_completion_t c, struct op draft,
                  const char *name)
{
    struct handle *handle = io;
    int ret = ceph_begin(call);
    struct op *op;

    if (ret) {
        unsigned i;

        for (i = 0; i < draft.count; i++) {
            free(draft.member[i].input.data);
        }
        free(draft.member);
        free(draft.message.data);
        return ret;
    }
    op = malloc(sizeof(*op));
    *op = draft;
    op->next = NULL;
    op->call = call;
    op->completion = c;
    snprintf(op->name, sizeof(op->name), "%s", name);
    ceph_acquire();
    ceph_usable(handle);
    while (handle->client->most_in_flight && handle->client->in_flight >= handle->client->most_in_flight) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    handle->used = true;
    handle->client->in_flight++;
    op->client = handle->client;
    op->handle = handle;
    op->pool = handle->pool;
    op->context = handle->context;
    op->snap = handle->snap;
    op->full_try = handle->full_try;
    snprintf(op->namespace, sizeof(op->namespace), "%s", handle->namespace);
    if (op->completion->submitted) {
        ceph_violate("a completion was used for two operations");
    }
    op->completion->submitted = true;
    map_check_sent(op);
    inspect(op);
    switch (strcmp(name, stuck) || !*stuck ? modes[call] : CEPH_WHEN_RELEASED) {
    case CEPH_IN_SUBMIT:
        ceph_release_lock();
        run(op);
        return 0;
    case CEPH_WHEN_RELEASED: {
        struct op **place = &held;

        while (*place) {
            place = &(*place)->next;
        }
        *place = op;
        held_count++;
        break;
    }
    case CEPH_ON_THREAD:
        enqueue((struct work) { .op = op });
        break;
    }
    ceph_release_lock();
    return 0;
}

/* An operation with one member. */
static struct op of_one(struct member member, const void *input, size_t length)
{
    struct op op = { .count = 1, .member = malloc(sizeof(member)) };

    if (length) {
        bytes_put(&member.input, input, length);
    }
    op.member[0] = member;
    return op;
}

/* An operation with what was put together; that is empty from then on. */
static struct op of_many(struct members *members)
{
    struct op op = { .count = members->count };

    ceph_acquire();
    if (members->submitted) {
        ceph_violate("an operation was submitted twice");
    }
    members->submitted = true;
    ceph_release_lock();
    op.member = malloc((op.count + 1) * sizeof(*op.member));
    memcpy(op.member, members->member, op.count * sizeof(*op.member));
    members->count = 0;
    return op;
}

int rados_aio_read(rados_ioctx_t io, const char *oid, rados_completion_t completion, char *buf, size_t len,
                   uint64_t off)
{
    struct member member = { .kind = READ, .offset = off, .length = len, .place = buf };

    return submit(CEPH_READ, io, completion, of_one(member, NULL, 0), oid);
}

int rados_aio_write(rados_ioctx_t io, const char *oid, rados_completion_t completion, const char *buf,
                    size_t len, uint64_t off)
{
    struct member member = { .kind = WRITE, .offset = off, .length = len };

    return submit(CEPH_WRITE, io, completion, of_one(member, buf, len), oid);
}

int rados_aio_write_full(rados_ioctx_t io, const char *oid, rados_completion_t completion, const char *buf,
                         size_t len)
{
    struct member member = { .kind = WRITE_FULL, .length = len };

    return submit(CEPH_WRITE, io, completion, of_one(member, buf, len), oid);
}

int rados_aio_remove(rados_ioctx_t io, const char *oid, rados_completion_t completion)
{
    return submit(CEPH_REMOVE, io, completion, of_one((struct member) { .kind = REMOVE }, NULL, 0), oid);
}

int rados_aio_stat(rados_ioctx_t io, const char *o, rados_completion_t completion, uint64_t *psize,
                   time_t *pmtime)
{
    (void)psize;
    (void)pmtime;
    return submit(CEPH_STAT, io, completion, of_one((struct member) { .kind = STAT }, NULL, 0), o);
}

static const char *replica_of(int flags)
{
    return flags & LIBRADOS_OPERATION_BALANCE_READS    ? "balance"
           : flags & LIBRADOS_OPERATION_LOCALIZE_READS ? "localize"
                                                       : NULL;
}

/*
 * These take the place of the archive's wrapper of the C++ API. A run of zeroes at the end of a read counts
 * as a hole.
 */
struct qbr_sparse_read {
    char *data;
    size_t length;
};

static bool lacks_sparse_reads;

void ceph_without_sparse_reads(void)
{
    lacks_sparse_reads = true;
}

struct qbr_sparse_read *qbr_sparse_read_new(void)
{
    return lacks_sparse_reads ? NULL : calloc(1, sizeof(struct qbr_sparse_read));
}

int qbr_sparse_read_submit(struct qbr_sparse_read *read, rados_ioctx_t io, rados_completion_t completion,
                           const char *object, uint64_t offset, size_t length, int flags)
{
    struct member member = {
        .kind = READ, .offset = offset, .length = length, .reply_length = &read->length
    };
    struct op op;

    member.place = read->data = malloc(length);
    op = of_one(member, NULL, 0);
    op.replica = replica_of(flags);
    op.is_sparse = true;
    return submit(CEPH_READ, io, completion, op, object);
}

int64_t qbr_sparse_read_copy(struct qbr_sparse_read *read, uint64_t offset, char *to, size_t length,
                             size_t *received)
{
    static const char zeroes[4096];

    (void)length;
    while (read->length >= sizeof(zeroes) && !((offset + read->length) % sizeof(zeroes))
           && !memcmp(read->data + read->length - sizeof(zeroes), zeroes, sizeof(zeroes))) {
        read->length -= sizeof(zeroes);
    }
    memcpy(to, read->data, read->length);
    *received = read->length;
    return read->length;
}

void qbr_sparse_read_free(struct qbr_sparse_read *read)
{
    free(read->data);
    free(read);
}

int rados_aio_read_op_operate(rados_read_op_t read_op, rados_ioctx_t io, rados_completion_t completion,
                              const char *oid, int flags)
{
    const struct handle *handle = io;
    struct op op = of_many(read_op);

    op.in_order = flags & LIBRADOS_OPERATION_ORDER_READS_WRITES;
    op.replica = replica_of(flags);
    ceph_acquire();
    if (op.replica && strncmp(oid, "rbd_data.", 9) && strncmp(oid, "rb.", 3)) {
        ceph_violate("a replica was asked for metadata");
    }
    if (op.in_order && !(flags & LIBRADOS_OPERATION_FULL_TRY)) {
        ceph_violate("a read would wait for space in a full pool");
    }
    if (op.in_order && handle->snap != NO_SNAP) {
        ceph_violate("a read of a snapshot was to be in order with changes");
    }
    ceph_release_lock();
    return submit(CEPH_READ_OP, io, completion, op, oid);
}

int rados_aio_write_op_operate(rados_write_op_t write_op, rados_ioctx_t io, rados_completion_t completion,
                               const char *oid, time_t *mtime, int flags)
{
    (void)mtime;
    (void)flags;
    return submit(CEPH_WRITE_OP, io, completion, of_many(write_op), oid);
}

struct qbr_payload {
    size_t length;
    char data[];
};

struct qbr_payload *qbr_payload_new(const char *from, size_t length)
{
    struct qbr_payload *payload = lacks_sparse_reads ? NULL : malloc(sizeof(*payload) + length);

    if (payload) {
        payload->length = length;
        memcpy(payload->data, from, length);
    }
    return payload;
}

int qbr_payload_submit(const struct qbr_payload *payload, rados_ioctx_t io, rados_completion_t completion,
                       const char *object, uint64_t offset, int has_hint, uint64_t hint_size,
                       uint32_t hint_flags)
{
    rados_write_op_t op = rados_create_write_op();
    int ret;

    if (!op) {
        return -ENOMEM;
    }
    if (has_hint) {
        rados_write_op_set_alloc_hint2(op, hint_size, hint_size, hint_flags);
    }
    rados_write_op_write(op, payload->data, payload->length, offset);
    ret = rados_aio_write_op_operate(op, io, completion, object, NULL, 0);
    rados_release_write_op(op);
    return ret;
}

void qbr_payload_copy(const struct qbr_payload *payload, size_t from, char *to, size_t length)
{
    memcpy(to, payload->data + from, length);
}

void qbr_payload_free(struct qbr_payload *payload)
{
    free(payload);
}

int rados_aio_notify(rados_ioctx_t io, const char *o, rados_completion_t completion, const char *buf,
                     int buf_len, uint64_t timeout_ms, char **reply_buffer, size_t *reply_buffer_len)
{
    struct op op = { .reply = reply_buffer, .reply_length = reply_buffer_len, .timeout_ms = timeout_ms };

    if (buf_len) {
        bytes_put(&op.message, buf, buf_len);
    }
    return submit(CEPH_NOTIFY, io, completion, op, o);
}

void rados_aio_ioctx_selfmanaged_snap_create(rados_ioctx_t io, rados_snap_t *snapid,
                                             rados_completion_t completion)
{
    submit(CEPH_SNAP_CREATE, io, completion, (struct op) { .id = snapid }, "");
}

void rados_aio_ioctx_selfmanaged_snap_remove(rados_ioctx_t io, rados_snap_t snapid,
                                             rados_completion_t completion)
{
    submit(CEPH_SNAP_REMOVE, io, completion, (struct op) { .old_id = snapid }, "");
}

/* --- For tests ------------------------------------------------------------------------------------------ */

void ceph_mode(enum ceph_call call, enum ceph_mode mode)
{
    unsigned i;

    ceph_acquire();
    for (i = 0; i < CEPH_CALLS; i++) {
        if (call == CEPH_ANY || call == i) {
            modes[i] = mode;
        }
    }
    ceph_release_lock();
}

void ceph_hold_object(const char *object)
{
    ceph_acquire();
    snprintf(stuck, sizeof(stuck), "%s", object);
    ceph_release_lock();
}

void ceph_shuffle(uint64_t (*random_below)(uint64_t limit))
{
    ceph_acquire();
    below = random_below;
    start_library_thread();
    if (!thread_runs) {
        thread_runs = true;
        start_library_thread();
    }
    ceph_release_lock();
}

void async_look(void)
{
    pthread_cond_broadcast(&queued);
}

void ceph_next_return(enum ceph_call call, int ret)
{
    ceph_acquire();
    next_returns[call].set = true;
    next_returns[call].ret = ret;
    ceph_release_lock();
}

void ceph_call_back_twice(bool on)
{
    ceph_acquire();
    twice = on;
    ceph_release_lock();
}

void ceph_call_back_again(void)
{
    struct completion *completion;

    ceph_acquire();
    completion = last_completion;
    completion->echo = true;
    completion->ret = -EBADMSG;
    ceph_release_lock();
    completion->callback(completion, completion->arg);
}

unsigned ceph_wait_for_held(unsigned count)
{
    unsigned now;

    ceph_acquire();
    while (held_count < count) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    now = held_count;
    ceph_release_lock();
    return now;
}

unsigned ceph_held(void)
{
    return ceph_wait_for_held(0);
}

bool ceph_release(unsigned index)
{
    struct op **place = &held;
    struct op *op;

    ceph_acquire();
    while (*place && index) {
        place = &(*place)->next;
        index--;
    }
    op = *place;
    if (op) {
        *place = op->next;
        op->next = NULL;
        held_count--;
    }
    ceph_release_lock();
    if (op) {
        run(op);
    }
    return op;
}

void ceph_release_all(void)
{
    while (ceph_release(0)) {
    }
}
