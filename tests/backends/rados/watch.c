/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Watches and notifications. They call back on a thread of their own, one at a time. */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "internal.h"

/* Of a ResponseMessage, which ends with the result. */
#define RESPONSE_SIZE 10

/*
 * Where a notification has the number of its operation, and that of Quiesce, which may be acknowledged later.
 */
#define OPERATION_AT 6
#define QUIESCE 18
/* For how many milliseconds an OSD keeps a watch without a ping. */
#define WATCH_LIFE 30000

/* Never freed: an event may come late. */
struct watch {
    struct watch *next;
    struct client *client;
    struct pool *pool;
    char namespace[64];
    char name[MAX_NAME];
    uint64_t cookie;
    rados_watchcb2_t notified;
    rados_watcherrcb_t broken;
    void *arg;
    /* No event comes any more. */
    bool ended;
    /* The library has lost it; the client has to end it all the same. */
    bool lost;
};

/* Something that was said, and who has answered. */
struct notification {
    struct notification *next;
    uint64_t id;
    uint64_t sender;
    struct bytes message;
    unsigned left;
    unsigned acks;
    bool answered;
    int32_t result;
    unsigned silent;
    /* The ids of the watches whose clients are away. */
    struct bytes away;
    struct bytes answers;
    /* Of the archive's. */
    struct op *op;
};

/* What the thread has to tell a watch. */
struct event {
    struct event *next;
    struct watch *watch;
    struct notification *notification;
    int error;
};

static struct watch *watches;
static struct notification *notifications;
static uint64_t last_id;
static uint64_t last_cookie = 0x1000;
static struct event *queue, **queue_end = &queue;
/* What frozen clients have yet to hear, the oldest first. */
static struct event *unheard;
/* The thread is telling something. */
static bool busy;
static bool deaf;
static unsigned breaks;
/* What a test has said last was answered. */
static bool answered;
static int32_t result;
/* Another client that watches. */
static struct {
    char object[MAX_NAME];
    uint64_t handle;
    bool answers;
    struct bytes answer;
} stranger;
static pthread_t thread;
static bool thread_runs;
static pthread_cond_t queued = PTHREAD_COND_INITIALIZER;

/* --- Telling -------------------------------------------------------------------------------------------- */

static _Atomic bool notifications_time_out;

void ceph_notifications_time_out(bool on)
{
    notifications_time_out = on;
}

static void *time_out(void *opaque)
{
    struct op *op = opaque;

    nanosleep(&(struct timespec){ op->timeout_ms / 1000, op->timeout_ms % 1000 * 1000000 }, NULL);
    ceph_acquire();
    async_finish_later(op, -ETIMEDOUT);
    ceph_release_lock();
    return NULL;
}

/* Everybody has answered or won't. With the lock. */
static void settle(struct notification *notification)
{
    struct op *op = notification->op;
    struct bytes reply = { .length = 0 };
    unsigned i;

    if (notification->left || !op) {
        return;
    }
    notification->op = NULL;
    if (deaf) {
        notification->silent++;
    }
    bytes_u32(&reply, notification->acks);
    if (notification->answers.length) {
        bytes_put(&reply, notification->answers.data, notification->answers.length);
    }
    bytes_u32(&reply, notification->silent + notification->away.length / (2 * sizeof(uint64_t)));
    if (notification->away.length) {
        bytes_put(&reply, notification->away.data, notification->away.length);
    }
    for (i = 0; i < notification->silent; i++) {
        bytes_u64(&reply, CEPH_STRANGER);
        bytes_u64(&reply, stranger.handle);
    }
    if (op->reply) {
        *op->reply = (char *)reply.data;
        *op->reply_length = reply.length;
        ceph_count_alive(1);
    } else {
        free(reply.data);
    }
    if (!notification->silent && !notification->away.length) {
        async_finish_later(op, 0);
    } else if (notifications_time_out) {
        pthread_t timer;

        if (start_thread(&timer, time_out, op)) {
            abort();
        }
        pthread_detach(timer);
    } else {
        async_finish_later(op, -ETIMEDOUT);
    }
}

static void tell(struct event *event)
{
    struct watch *watch = event->watch;
    struct notification *notification = event->notification;
    unsigned acks;

    if (!notification) {
        watch->broken(watch->arg, watch->cookie, event->error);
        return;
    }
    ceph_acquire();
    acks = notification->acks;
    ceph_release_lock();
    watch->notified(watch->arg, notification->id, watch->cookie, notification->sender,
                    notification->message.data, notification->message.length);
    ceph_acquire();
    if (notification->acks == acks && !(notification->message.length > OPERATION_AT &&
                                        notification->message.data[OPERATION_AT] == QUIESCE)) {
        ceph_violate("a notification was not acknowledged");
        notification->silent++;
        notification->left--;
        settle(notification);
    }
    ceph_release_lock();
}

static void *watch_thread(void *opaque)
{
    struct event *event;

    (void)opaque;
    ceph_is_library_thread();
    for (;;) {
        ceph_acquire();
        busy = false;
        pthread_cond_broadcast(&ceph_changed);
        while (!queue) {
            pthread_cond_wait(&queued, &ceph_lock);
        }
        event = queue;
        queue = event->next;
        if (!queue) {
            queue_end = &queue;
        }
        busy = true;
        if (event->watch->ended) {
            if (event->notification) {
                event->notification->left--;
                settle(event->notification);
            }
            ceph_release_lock();
        } else {
            ceph_release_lock();
            tell(event);
        }
        free(event);
    }
    return NULL;
}

/* With the lock. */
static void enqueue(struct event draft)
{
    struct event *event = malloc(sizeof(*event));

    *event = draft;
    *queue_end = event;
    queue_end = &event->next;
    if (!thread_runs) {
        thread_runs = true;
        if (start_thread(&thread, watch_thread, NULL)) {
            abort();
        }
        pthread_detach(thread);
    }
    pthread_cond_signal(&queued);
}

static bool watches_this(const struct watch *watch, int64_t pool, const char *namespace, const char *name)
{
    return !watch->ended && !watch->lost && watch->pool->id == pool && !strcmp(watch->namespace, namespace)
        && !strcmp(watch->name, name);
}

/* The watch of a client that is away misses a notification. With the lock. */
static void miss(struct watch *watch, struct notification *notification)
{
    struct event **place = &unheard;

    if (watch->client->blocked || client_absence(watch->client) > WATCH_LIFE) {
        return;
    }
    bytes_u64(&notification->away, watch->client->number);
    bytes_u64(&notification->away, watch->cookie);
    if (watch->client->is_frozen) {
        while (*place) {
            place = &(*place)->next;
        }
        *place = malloc(sizeof(**place));
        **place = (struct event) { .watch = watch, .notification = notification };
    }
}

void watch_return(const struct client *client, int64_t absence)
{
    for (struct event **place = &unheard, *event; (event = *place);) {
        if (event->watch->client != client) {
            place = &event->next;
            continue;
        }
        *place = event->next;
        event->next = NULL;
        event->notification->left++;
        enqueue(*event);
        free(event);
    }
    for (struct watch *watch = watches; watch; watch = watch->next) {
        if (watch->client == client && !watch->lost && (client->blocked || absence > WATCH_LIFE)) {
            watch->lost = true;
            enqueue((struct event) { .watch = watch, .error = -ENOTCONN });
        }
    }
}

/* With the lock. */
static struct notification *notify(uint64_t sender, int64_t pool, const char *namespace, const char *name,
                                   struct bytes message)
{
    struct notification *notification = calloc(1, sizeof(*notification));
    struct watch *watch;

    notification->id = ++last_id;
    notification->sender = sender;
    notification->message = message;
    notification->next = notifications;
    notifications = notification;
    pthread_cond_broadcast(&ceph_changed);
    ceph_note("notify %s %zu\n", name, message.length);
    for (watch = watches; watch; watch = watch->next) {
        if (watches_this(watch, pool, namespace, name) && client_is_away(watch->client)) {
            miss(watch, notification);
        } else if (watches_this(watch, pool, namespace, name)) {
            notification->left++;
            enqueue((struct event) { .watch = watch, .notification = notification });
        }
    }
    return notification;
}

void watch_notify(struct op *op)
{
    struct object *object = store_find(op->pool->id, op->namespace, op->name);
    struct notification *notification;
    struct bytes message = op->message;

    if (!object || !object->exists) {
        async_finish_later(op, -ENOENT);
        return;
    }
    op->message = (struct bytes) { .length = 0 };
    notification = notify(op->client->number, op->pool->id, op->namespace, op->name, message);
    notification->op = op;
    if (!strcmp(stranger.object, op->name)) {
        if (stranger.answers) {
            notification->acks++;
            bytes_u64(&notification->answers, CEPH_STRANGER);
            bytes_u64(&notification->answers, stranger.handle);
            bytes_u32(&notification->answers, stranger.answer.length);
            bytes_put(&notification->answers, stranger.answer.data ? stranger.answer.data : (void *)"",
                      stranger.answer.length);
        } else {
            notification->silent++;
        }
    }
    settle(notification);
}

int rados_notify_ack(rados_ioctx_t io, const char *o, uint64_t notify_id, uint64_t cookie, const char *buf,
                     int buf_len)
{
    struct handle *handle = io;
    struct notification *notification;

    (void)o;
    ceph_acquire();
    ceph_usable(handle);
    handle->used = true;
    for (notification = notifications; notification && notification->id != notify_id;
         notification = notification->next) {
    }
    if (!notification || !notification->left) {
        ceph_violate("something was acknowledged that nobody said, or more often than it was said");
    } else {
        notification->left--;
        notification->acks++;
        notification->answered |= buf_len > 0;
        if (buf_len == RESPONSE_SIZE) {
            memcpy(&notification->result, buf + RESPONSE_SIZE - sizeof(int32_t), sizeof(int32_t));
        }
        bytes_u64(&notification->answers, handle->client->number);
        bytes_u64(&notification->answers, cookie);
        bytes_u32(&notification->answers, buf_len);
        bytes_put(&notification->answers, buf ? buf : "", buf_len);
        settle(notification);
    }
    ceph_release_lock();
    return 0;
}

/* --- Watching ------------------------------------------------------------------------------------------- */

int rados_watch3(rados_ioctx_t io, const char *o, uint64_t *cookie, rados_watchcb2_t watchcb,
                 rados_watcherrcb_t watcherrcb, uint32_t timeout, void *arg)
{
    struct handle *handle = io;
    struct object *object;
    struct watch *watch;
    int ret;

    (void)timeout;
    ceph_blocks("a callback watches");
    ret = ceph_begin(CEPH_WATCH);
    ceph_acquire();
    while (client_is_away(handle->client)) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    ceph_usable(handle);
    handle->used = true;
    object = store_find(handle->pool->id, handle->namespace, o);
    if (!ret && handle->client->blocked) {
        ret = -ESHUTDOWN;
    }
    if (!ret && (!object || !object->exists)) {
        ret = -ENOENT;
    }
    if (!ret) {
        watch = calloc(1, sizeof(*watch));
        *watch = (struct watch){ .next = watches,
                                 .client = handle->client,
                                 .pool = handle->pool,
                                 .cookie = last_cookie++,
                                 .notified = watchcb,
                                 .broken = watcherrcb,
                                 .arg = arg };
        snprintf(watch->namespace, sizeof(watch->namespace), "%s", handle->namespace);
        snprintf(watch->name, sizeof(watch->name), "%s", o);
        watches = watch;
        *cookie = watch->cookie;
        ceph_count_alive(1);
        ceph_note("watch %s\n", o);
    }
    if (!ret && breaks) {
        breaks--;
        watch->lost = true;
        enqueue((struct event) { .watch = watch, .error = -ENOTCONN });
        while (queue || busy) {
            pthread_cond_wait(&ceph_changed, &ceph_lock);
        }
    }
    ceph_release_lock();
    return ret;
}

int rados_unwatch2(rados_ioctx_t io, uint64_t cookie)
{
    struct handle *handle = io;
    struct watch *watch;
    int ret;

    ceph_blocks("a callback ends a watch");
    ret = ceph_begin(CEPH_UNWATCH);
    ceph_acquire();
    ceph_usable(handle);
    for (watch = watches; watch && watch->cookie != cookie; watch = watch->next) {
    }
    if (!watch || watch->ended) {
        ceph_violate("a watch was ended that there is not");
    } else {
        ret = ret ? ret : watch->lost ? -ENOENT : 0;
        /* It goes on hearing until the flush; what it hears is in the queue by now. */
        watch->lost = true;
        ceph_count_alive(-1);
        ceph_note("unwatch %s\n", watch->name);
        watch->client = NULL;
    }
    ceph_release_lock();
    return ret;
}

static int age;
static unsigned checks;

void ceph_age_watches(int milliseconds)
{
    ceph_acquire();
    age = milliseconds;
    /* A caller is done with one answer when it asks for the next. */
    for (unsigned before = checks; checks < before + 2;) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    ceph_release_lock();
}

int rados_watch_check(rados_ioctx_t io, uint64_t cookie)
{
    struct watch *watch;
    int ret;

    (void)io;
    ceph_acquire();
    for (watch = watches; watch && watch->cookie != cookie; watch = watch->next) {
    }
    if (!watch || !watch->client) {
        ceph_violate("a watch was checked that there is not");
    }
    ret = !watch || watch->lost ? -ENOTCONN : 1 + age + client_absence(watch->client);
    checks++;
    pthread_cond_broadcast(&ceph_changed);
    ceph_release_lock();
    return ret;
}

int rados_watch_flush(rados_t cluster)
{
    struct watch *watch;

    (void)cluster;
    ceph_blocks("a callback waits for callbacks");
    ceph_acquire();
    while (queue || busy) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    for (watch = watches; watch; watch = watch->next) {
        watch->ended |= !watch->client;
    }
    ceph_release_lock();
    return 0;
}

void watch_lose(int64_t pool, const char *namespace, const char *name, int error)
{
    struct watch *watch;

    for (watch = watches; watch; watch = watch->next) {
        if (watches_this(watch, pool, namespace, name)) {
            watch->lost = true;
            enqueue((struct event) { .watch = watch, .error = -error });
        }
    }
}

unsigned watch_count(const struct client *client)
{
    const struct watch *watch;
    unsigned count = 0;

    for (watch = watches; watch; watch = watch->next) {
        count += watch->client == client;
    }
    return count;
}

/* --- For tests ------------------------------------------------------------------------------------------ */

static unsigned count_watches(const char *object)
{
    const struct watch *watch;
    unsigned count = 0;

    for (watch = watches; watch; watch = watch->next) {
        count += watches_this(watch, 2, "", object);
    }
    return count;
}

static struct notification *start_telling(uint64_t client, const char *object, const void *message,
                                          size_t length)
{
    struct notification *notification;
    struct bytes copy = { .length = 0 };

    if (length) {
        bytes_put(&copy, message, length);
    }
    ceph_acquire();
    notification = notify(client, 2, "", object, copy);
    while (queue || busy) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    ceph_release_lock();
    return notification;
}

struct notification *ceph_start_telling(const char *object, const void *message, size_t length)
{
    return start_telling(CEPH_STRANGER, object, message, length);
}

bool ceph_is_acknowledged(const struct notification *notification)
{
    bool is_acknowledged;

    ceph_acquire();
    is_acknowledged = !notification->left;
    ceph_release_lock();
    return is_acknowledged;
}

unsigned ceph_finish_telling(const struct notification *notification)
{
    unsigned acks;

    ceph_acquire();
    while (notification->left) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    acks = notification->acks;
    answered = notification->answered;
    result = notification->result;
    ceph_release_lock();
    return acks;
}

unsigned ceph_tell_as(uint64_t client, const char *object, const void *message, size_t length)
{
    return ceph_finish_telling(start_telling(client, object, message, length));
}

bool ceph_ask(const char *object, const void *message, size_t length, int *answer)
{
    const struct notification *notification = ceph_start_telling(object, message, length);

    ceph_acquire();
    while (notification->left) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    *answer = notification->result;
    ceph_release_lock();
    return notification->answered;
}

unsigned ceph_sent(const void *start, size_t length, void *rest, size_t size, unsigned count,
                   unsigned milliseconds)
{
    const struct notification *notification;
    struct timespec deadline;
    unsigned found;

    clock_gettime(CLOCK_REALTIME, &deadline);
    deadline.tv_nsec += milliseconds % 1000 * 1000000;
    deadline.tv_sec += milliseconds / 1000 + deadline.tv_nsec / 1000000000;
    deadline.tv_nsec %= 1000000000;
    ceph_acquire();
    do {
        found = 0;
        for (notification = notifications; notification; notification = notification->next) {
            const struct bytes *message = &notification->message;

            if (message->length >= OPERATION_AT + length + size &&
                !memcmp(message->data + OPERATION_AT, start, length) && !found++) {
                memcpy(rest, message->data + OPERATION_AT + length, size);
            }
        }
    } while (found < count && !pthread_cond_timedwait(&ceph_changed, &ceph_lock, &deadline));
    ceph_release_lock();
    return found;
}

bool ceph_was_answered(void)
{
    return answered;
}

int ceph_answer(void)
{
    return result;
}

unsigned ceph_tell(const char *object, const void *message, size_t length)
{
    return ceph_tell_as(CEPH_STRANGER, object, message, length);
}

unsigned ceph_break_watches(const char *object, int error)
{
    unsigned count;

    ceph_acquire();
    count = count_watches(object);
    watch_lose(2, "", object, error);
    while (queue || busy) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    ceph_release_lock();
    return count;
}

void ceph_break_next_watches(unsigned count)
{
    ceph_acquire();
    breaks = count;
    ceph_release_lock();
}

unsigned ceph_watches(const char *object)
{
    unsigned count;

    ceph_acquire();
    count = count_watches(object);
    ceph_release_lock();
    return count;
}

void ceph_wait_for_watches(const char *object, unsigned count)
{
    ceph_acquire();
    while (count_watches(object) != count) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    ceph_release_lock();
}

void ceph_stranger(const char *object, uint64_t handle, const void *answer, size_t length)
{
    ceph_acquire();
    snprintf(stranger.object, sizeof(stranger.object), "%s", object ? object : "");
    stranger.handle = handle;
    stranger.answers = answer;
    free(stranger.answer.data);
    stranger.answer = (struct bytes) { .length = 0 };
    if (length) {
        bytes_put(&stranger.answer, answer, length);
    }
    ceph_release_lock();
}

void ceph_deaf_watcher(bool on)
{
    ceph_acquire();
    deaf = on;
    ceph_release_lock();
}
