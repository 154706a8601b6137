/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Keeps the lookups of a shard apart from its creation, gives shards the flags of a request, tells their
 * size, and keeps the last one through a truncate. make-hooks builds this file.
 *
 * Each request for a new shard looks the shard up, offers a random GFID, and then tries to create it.
 *
 * - A brick that has created the shard, but not yet set its GFID, takes the offer: posix_gfid_heal() tells a
 *   fresh file by an attribute that is set even later. That brick then misses all writes to the shard. The
 *   replicate translator withholds the offer, and the disperse translator doesn't.
 * - If the shard's own set is nearly full, the distribute translator creates a link there, and then the shard
 *   on another set. A lookup in between removes the link, and two creations give them different GFIDs. */

#include <dlfcn.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include <glusterfs/call-stub.h>
#include <glusterfs/defaults.h>
#include <glusterfs/hashfn.h>
#include <glusterfs/xlator.h>

#include "stack-flag.h"

/* One request can look up thousands of shards at once. */
#define QUEUES 1024
/* No brick has this attribute. Its value is the size of the file's shards in decimal, or 0 without shards. */
#define SHARD_SIZE "user.qbr.shard-size"
/* A flag of the stack of a truncate to the end of a shard. */
#define KEEPS_LAST_SHARD (ASKS_FOR_SYNC >> 1)

/* A lookup or mknod that waits or is in flight, with the callback and the cookie of its frame. */
struct call {
    struct call *next;
    /* NULL once the call is in flight. */
    call_stub_t *stub;
    xlator_t *set;
    gf_boolean_t creates;
    ret_fn_t callback;
    void *cookie;
    uuid_t directory;
    char name[];
};

/* The calls of Gluster's translators cluster/disperse, cluster/distribute and features/shard. */
static struct xlator_fops disperse, distribute, shard;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
/* By the hash of the name, each in the order of arrival. */
static struct call *queues[QUEUES];

static struct call **queue_of(const char *name)
{
    return &queues[SuperFastHash(name, strlen(name)) % QUEUES];
}

static gf_boolean_t is_same_name(const struct call *one, const struct call *other)
{
    return one->set == other->set && gf_uuid_compare(one->directory, other->directory) == 0 &&
           strcmp(one->name, other->name) == 0;
}

static gf_boolean_t must_wait(const struct call *earlier, const struct call *call)
{
    for (; earlier != call; earlier = earlier->next) {
        if ((earlier->creates || call->creates) && is_same_name(earlier, call)) {
            return _gf_true;
        }
    }
    return _gf_false;
}

/* Takes the stub of the first call that may be sent, if there is one. */
static call_stub_t *take_ready(struct call **queue)
{
    call_stub_t *stub = NULL;

    pthread_mutex_lock(&lock);
    for (struct call *call = *queue; call && !stub; call = call->next) {
        if (call->stub && !must_wait(*queue, call)) {
            stub = call->stub;
            call->stub = NULL;
        }
    }
    pthread_mutex_unlock(&lock);
    return stub;
}

static struct xlator_fops *calls_of(xlator_t *set)
{
    return strcmp(set->type, "cluster/disperse") == 0 ? &disperse : &distribute;
}

/* Takes the place of a mknod that has waited for another one of its name. */
static int32_t refuse_mknod(call_frame_t *frame, xlator_t *this, loc_t *loc, mode_t mode, dev_t device,
                            mode_t umask, dict_t *xdata)
{
    STACK_UNWIND_STRICT(mknod, frame, -1, EEXIST, NULL, NULL, NULL, NULL, NULL);
    return 0;
}

/* In an outage each call ends inside call_resume(). The outermost loop then sends the next call, as a long
 * queue would overflow the stack. */
static void send_ready(struct call **queue)
{
    static __thread struct call **sending;
    struct call **outer = sending;
    call_stub_t *stub;

    if (queue == outer) {
        return;
    }
    sending = queue;
    while ((stub = take_ready(queue))) {
        call_resume(stub);
    }
    sending = outer;
}

/* Takes over `stub`, and makes its frame unwind to `ended`. Returns false if memory is short. */
static gf_boolean_t begin(call_stub_t *stub, xlator_t *set, const loc_t *loc, ret_fn_t ended)
{
    const char *name = loc->name;
    struct call *call = stub ? malloc(sizeof(*call) + strlen(name) + 1) : NULL;
    struct call **queue = queue_of(name), **last = queue;

    if (!call) {
        if (stub) {
            call_stub_destroy(stub);
        }
        return _gf_false;
    }
    *call = (struct call){ .stub = stub,
                           .set = set,
                           .creates = stub->fop == GF_FOP_MKNOD,
                           .callback = stub->frame->ret,
                           .cookie = stub->frame->cookie };
    gf_uuid_copy(call->directory, loc->parent ? loc->parent->gfid : loc->pargfid);
    strcpy(call->name, name);
    stub->frame->ret = ended;
    stub->frame->cookie = call;
    pthread_mutex_lock(&lock);
    while (*last) {
        last = &(*last)->next;
    }
    *last = call;
    pthread_mutex_unlock(&lock);
    send_ready(queue);
    return _gf_true;
}

/* Frees the call in `*cookie`, and sends those that have waited for it. Returns the frame's own callback, and
 * its cookie in `*cookie`. */
static ret_fn_t end(void **cookie, gf_boolean_t has_created)
{
    struct call *call = *cookie, **queue = queue_of(call->name), **link = queue;
    ret_fn_t callback = call->callback;

    *cookie = call->cookie;
    pthread_mutex_lock(&lock);
    while (*link != call) {
        link = &(*link)->next;
    }
    *link = call->next;
    for (struct call *later = call->next; has_created && later; later = later->next) {
        if (later->creates && is_same_name(call, later)) {
            later->stub->fn.mknod = refuse_mknod;
        }
    }
    pthread_mutex_unlock(&lock);
    free(call);
    send_ready(queue);
    return callback;
}

static int32_t looked_up(call_frame_t *parent, void *cookie, xlator_t *this, int32_t op_ret, int32_t op_errno,
                         inode_t *inode, struct iatt *stat, dict_t *xdata, struct iatt *directory)
{
    fop_lookup_cbk_t callback = (fop_lookup_cbk_t)end(&cookie, _gf_false);

    return callback(parent, cookie, this, op_ret, op_errno, inode, stat, xdata, directory);
}

static int32_t lookup(call_frame_t *frame, xlator_t *this, loc_t *loc, dict_t *xdata)
{
    fop_lookup_t send_lookup = calls_of(this)->lookup;

    /* A lookup by GFID offers none. */
    if (!loc->name) {
        return send_lookup(frame, this, loc, xdata);
    }
    if (!begin(fop_lookup_stub(frame, send_lookup, loc, xdata), this, loc, (ret_fn_t)looked_up)) {
        STACK_UNWIND_STRICT(lookup, frame, -1, ENOMEM, NULL, NULL, NULL, NULL);
    }
    return 0;
}

static int32_t created(call_frame_t *parent, void *cookie, xlator_t *this, int32_t op_ret, int32_t op_errno,
                       inode_t *inode, struct iatt *stat, struct iatt *before, struct iatt *after,
                       dict_t *xdata)
{
    fop_mknod_cbk_t callback = (fop_mknod_cbk_t)end(&cookie, op_ret == 0);

    return callback(parent, cookie, this, op_ret, op_errno, inode, stat, before, after, xdata);
}

static int32_t create(call_frame_t *frame, xlator_t *this, loc_t *loc, mode_t mode, dev_t device,
                      mode_t umask, dict_t *xdata)
{
    fop_mknod_t send_mknod = calls_of(this)->mknod;

    if (!loc->name) {
        return send_mknod(frame, this, loc, mode, device, umask, xdata);
    }
    if (!begin(fop_mknod_stub(frame, send_mknod, loc, mode, device, umask, xdata), this, loc,
               (ret_fn_t)created)) {
        STACK_UNWIND_STRICT(mknod, frame, -1, ENOMEM, NULL, NULL, NULL, NULL, NULL);
    }
    return 0;
}

static int32_t readv_marking(call_frame_t *frame, xlator_t *this, fd_t *fd, size_t size, off_t offset,
                           uint32_t flags, dict_t *xdata)
{
    frame->root->flags |= (flags & O_RSYNC) == O_RSYNC ? ASKS_FOR_SYNC : 0;
    return shard.readv(frame, this, fd, size, offset, flags, xdata);
}

static int32_t writev_marking(call_frame_t *frame, xlator_t *this, fd_t *fd, struct iovec *vector,
                            int32_t count, off_t offset, uint32_t flags, struct iobref *iobref, dict_t *xdata)
{
    frame->root->flags |= flags & O_DSYNC ? ASKS_FOR_SYNC : 0;
    return shard.writev(frame, this, fd, vector, count, offset, flags, iobref, xdata);
}

/* A file keeps the size of its creation, whatever the volume's option says later. */
static uint64_t shard_size(fd_t *fd, xlator_t *this)
{
    uint64_t context = 0;

    /* In Gluster 10 and 11, shard_inode_ctx_t begins with that size. */
    inode_ctx_get(fd->inode, this, &context);
    return context ? *(uint64_t *)(uintptr_t)context : 0;
}

/* The shard translator cuts the last shard that stays to the new length modulo the size of a shard. */
static int32_t ftruncate_marking(call_frame_t *frame, xlator_t *this, fd_t *fd, off_t length, dict_t *xdata)
{
    uint64_t size = shard_size(fd, this);

    frame->root->flags |= size && length && length % size == 0 ? KEEPS_LAST_SHARD : 0;
    return shard.ftruncate(frame, this, fd, length, xdata);
}

static int32_t truncate_keeping(call_frame_t *frame, xlator_t *this, loc_t *loc, off_t length, dict_t *xdata)
{
    /* The caller only subtracts the blocks. */
    struct iatt unchanged = { 0 };

    if (frame->root->flags & KEEPS_LAST_SHARD) {
        STACK_UNWIND_STRICT(truncate, frame, 0, 0, &unchanged, &unchanged, NULL);
        return 0;
    }
    return (this->pass_through ? default_truncate : distribute.truncate)(frame, this, loc, length, xdata);
}

static int32_t fgetxattr_sizing(call_frame_t *frame, xlator_t *this, fd_t *fd, const char *name,
                                dict_t *xdata)
{
    dict_t *answer;
    int ret;

    if (!name || strcmp(name, SHARD_SIZE) != 0) {
        return shard.fgetxattr(frame, this, fd, name, xdata);
    }
    answer = dict_new();
    ret = answer && !dict_set_uint64(answer, SHARD_SIZE, shard_size(fd, this)) ? 0 : -1;
    STACK_UNWIND_STRICT(fgetxattr, frame, ret, ret ? ENOMEM : 0, answer, NULL);
    if (answer) {
        dict_unref(answer);
    }
    return 0;
}

/* Copies a translator's calls to `calls`, and replaces those that `hooks` has. */
static void hook(const char *path, struct xlator_fops *calls, struct xlator_fops hooks)
{
    /* The handle stays open, so libglusterfs gets the same object. Without it no such volume opens. */
    void *translator = dlopen(path, RTLD_NOW);
    xlator_api_t *api = translator ? dlsym(translator, "xlator_api") : NULL;

    if (api) {
        *calls = *api->fops;
        __atomic_store_n(&api->fops->lookup, hooks.lookup ?: calls->lookup, __ATOMIC_RELEASE);
        __atomic_store_n(&api->fops->mknod, hooks.mknod ?: calls->mknod, __ATOMIC_RELEASE);
        __atomic_store_n(&api->fops->fgetxattr, hooks.fgetxattr ?: calls->fgetxattr, __ATOMIC_RELEASE);
        __atomic_store_n(&api->fops->readv, hooks.readv ?: calls->readv, __ATOMIC_RELEASE);
        __atomic_store_n(&api->fops->writev, hooks.writev ?: calls->writev, __ATOMIC_RELEASE);
        __atomic_store_n(&api->fops->ftruncate, hooks.ftruncate ?: calls->ftruncate, __ATOMIC_RELEASE);
        __atomic_store_n(&api->fops->truncate, hooks.truncate ?: calls->truncate, __ATOMIC_RELEASE);
    }
    /* A volume with one set has these calls of the distribute translator. */
    if (api && api->pass_through_fops && hooks.truncate) {
        __atomic_store_n(&api->pass_through_fops->truncate, hooks.truncate, __ATOMIC_RELEASE);
    }
}

void qbr_hook_shards(void)
{
    /* DIVERGES: concurrent first requests for a shard reach all bricks. With the C driver a brick may miss
     * them, and the shard has no redundancy until a heal.
     * Test: `write_during_the_creation_of_its_shard_reaches_all_bricks`. */
    hook(TRANSLATORS "/cluster/disperse.so", &disperse,
         (struct xlator_fops){ .lookup = lookup, .mknod = create });
    /* DIVERGES: a new shard works also if its set is nearly full. With the C driver its requests may fail for
     * good. Test: `new_shards_work_beside_a_set_that_is_nearly_full`. */
    hook(TRANSLATORS "/cluster/distribute.so", &distribute,
         (struct xlator_fops){ .lookup = lookup, .mknod = create, .truncate = truncate_keeping });
    /* DIVERGES: a shrink to the end of a shard keeps that shard. With the C driver it reads as zeroes.
     * Test: `shrink_to_the_end_of_a_shard_keeps_that_shard`. */
    hook(TRANSLATORS "/features/shard.so", &shard,
         (struct xlator_fops){ .fgetxattr = fgetxattr_sizing,
                               .readv = readv_marking,
                               .writev = writev_marking,
                               .ftruncate = ftruncate_marking });
}
