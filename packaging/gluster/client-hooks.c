/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Asks the bricks for things that libgfapi has no argument for, and reports new graphs. make-hooks builds
 * this file, and only the driver's process loads it. It applies to volumes of any type. */

#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>

#include <glusterfs/xlator.h>

#include "stack-flag.h"

/* No brick has this attribute. Its value is "1" if another client has the file open, and otherwise "0". */
#define OTHER_CLIENTS "user.qbr.other-clients"
/* The holder of an unlock that is meant only for the client's list of locks; see locks.rs. */
#define ONLY_FOR_CLIENT (-1)
/* The length of a lock that a search has found, if too few bricks have one for the set to have granted it. */
#define ON_MINORITY (-1)
/* The holders of the driver's locks have this bit, and processes on a mount don't; see claim.rs. */
#define OF_DRIVER (1 << 30)

/* In shard-hooks.c. */
void qbr_hook_shards(void);

/* The calls of Gluster's translator protocol/client, which sends requests to one brick. */
static fop_fgetxattr_t send_fgetxattr;
static fop_lk_t send_lk;
static fop_readv_t send_readv;
static fop_seek_t send_seek;
static fop_zerofill_t send_zerofill;
static int32_t (*init_client)(xlator_t *this);
static event_notify_fn_t notify_client;
static void (*report_new_graph)(uint64_t fs);
/* That of cluster/disperse. */
static fop_lk_t disperse_lk;

/* A copy of `xdata` with one more key; the replicas of a request share `xdata`. */
static dict_t *with_key(dict_t *xdata, char *key)
{
    dict_t *copy = xdata ? dict_copy_with_ref(xdata, NULL) : dict_new();

    if (copy && dict_set_uint32(copy, key, 4)) {
        dict_unref(copy);
        return NULL;
    }
    return copy;
}

/* With this key a brick performs one zerofill of a file at a time, so they can share a file position. */
static int32_t zerofill(call_frame_t *frame, xlator_t *this, fd_t *fd, off_t offset, off_t len, dict_t *xdata)
{
    dict_t *atomic = with_key(xdata, GLUSTERFS_WRITE_UPDATE_ATOMIC);

    if (!atomic) {
        STACK_UNWIND_STRICT(zerofill, frame, -1, ENOMEM, NULL, NULL, NULL);
        return 0;
    }
    send_zerofill(frame, this, fd, offset, len, atomic);
    dict_unref(atomic);
    return 0;
}

/* How often this client has a file open on the brick. A descriptor lacks a brick that was down at its
 * open. */
static uint32_t count_own(inode_t *inode, xlator_t *brick)
{
    uint32_t count = 0;
    fd_t *fd;

    LOCK(&inode->lock);
    list_for_each_entry(fd, &inode->fd_list, inode_list) {
        LOCK(&fd->lock);
        /* fd_ctx_get() has other arguments in each version. */
        for (int i = 0; i < fd->xl_count; i++) {
            count += fd->_ctx[i].xl_key == brick;
        }
        UNLOCK(&fd->lock);
    }
    UNLOCK(&inode->lock);
    return count;
}

/* A question to all bricks of a set: another client lacks those that were down at its open, too. */
struct census {
    inode_t *inode;
    int waiting;
    /* That of the brick which the set has asked. */
    int error;
    gf_boolean_t has_others;
};

static int32_t counted(call_frame_t *frame, void *cookie, xlator_t *this, int32_t op_ret, int32_t op_errno,
                       struct iatt *stat, dict_t *xdata)
{
    struct census *census = frame->local;
    dict_t *answer;
    uint32_t all;

    if (op_ret < 0 || !xdata || dict_get_uint32(xdata, GLUSTERFS_ACTIVE_FD_COUNT, &all)) {
        if (cookie == this) {
            census->error = op_ret < 0 ? op_errno : EIO;
        }
    } else if (all > count_own(census->inode, cookie)) {
        __atomic_store_n(&census->has_others, _gf_true, __ATOMIC_RELAXED);
    }
    if (__atomic_sub_fetch(&census->waiting, 1, __ATOMIC_ACQ_REL)) {
        return 0;
    }
    answer = dict_new();
    op_errno = answer && !dict_set_static_bin(answer, OTHER_CLIENTS, census->has_others ? "1" : "0", 1)
                   ? census->error
                   : ENOMEM;
    frame->local = NULL;
    inode_unref(census->inode);
    free(census);
    STACK_UNWIND_STRICT(fgetxattr, frame, op_errno ? -1 : 0, op_errno, op_errno ? NULL : answer, NULL);
    if (answer) {
        dict_unref(answer);
    }
    return 0;
}

/* A brick says how often all clients have a file open, but only beside the file's attributes. */
static int32_t fgetxattr_counting(call_frame_t *frame, xlator_t *this, fd_t *fd, const char *name,
                                  dict_t *xdata)
{
    xlator_list_t alone = { .xlator = this }, *bricks = &alone;
    struct census *census;
    dict_t *counting;
    xlator_t *set;

    if (!name || strcmp(name, OTHER_CLIENTS) != 0) {
        return send_fgetxattr(frame, this, fd, name, xdata);
    }
    set = this->parents->xlator;
    if (strcmp(set->type, "cluster/replicate") == 0 || strcmp(set->type, "cluster/disperse") == 0) {
        bricks = set->children;
    }
    census = calloc(1, sizeof(*census));
    counting = census ? with_key(NULL, GLUSTERFS_ACTIVE_FD_COUNT) : NULL;
    if (!counting) {
        free(census);
        STACK_UNWIND_STRICT(fgetxattr, frame, -1, ENOMEM, NULL, NULL);
        return 0;
    }
    census->inode = inode_ref(fd->inode);
    for (xlator_list_t *brick = bricks; brick; brick = brick->next) {
        census->waiting++;
    }
    frame->local = census;
    for (xlator_list_t *brick = bricks; brick; brick = brick->next) {
        xlator_t *client = brick->xlator;

        STACK_WIND_COOKIE(frame, counted, client, client, client->fops->fstat, fd, counting);
    }
    dict_unref(counting);
    return 0;
}

static int count_bricks(xlator_t *set)
{
    int count = 0;

    for (xlator_list_t *brick = set->children; brick; brick = brick->next) {
        count++;
    }
    return count;
}

/* A search for data on all bricks of a dispersed set. */
struct search {
    /* The brick that the set has asked, whose fragment is up to date. */
    xlator_t *asked;
    int waiting;
    /* The first data of any fragment, or -1. */
    off_t first;
    int error;
    pthread_mutex_t lock;
};

static int32_t searched(call_frame_t *frame, void *cookie, xlator_t *this, int32_t op_ret, int32_t op_errno,
                        off_t offset, dict_t *xdata)
{
    struct search *search = frame->local, result;

    pthread_mutex_lock(&search->lock);
    if (op_ret >= 0 && (search->first < 0 || offset < search->first)) {
        search->first = offset;
    }
    /* The set has its quorum without the bricks that are down, and so enough fragments. */
    if (op_ret < 0 && op_errno != ENXIO &&
        (cookie == search->asked || (op_errno != ENOTCONN && op_errno != EBADFD))) {
        search->error = op_errno;
    }
    search->waiting--;
    result = *search;
    pthread_mutex_unlock(&search->lock);
    if (!result.waiting) {
        frame->local = NULL;
        free(search);
        op_errno = result.error ? result.error : result.first < 0 ? ENXIO : 0;
        STACK_UNWIND_STRICT(seek, frame, op_errno ? -1 : 0, op_errno, op_errno ? 0 : result.first, NULL);
    }
    return 0;
}

/* A dispersed set searches one fragment. But a fragment can be all zero where the file is not, and a brick's
 * file system may store zeroes as a hole. */
static int32_t seek_in_all(call_frame_t *frame, xlator_t *this, fd_t *fd, off_t offset, gf_seek_what_t what,
                           dict_t *xdata)
{
    xlator_t *set = frame->parent->this;
    struct search *search;

    if (what != GF_SEEK_DATA || strcmp(set->type, "cluster/disperse") != 0) {
        return send_seek(frame, this, fd, offset, what, xdata);
    }
    search = malloc(sizeof(*search));
    if (!search) {
        STACK_UNWIND_STRICT(seek, frame, -1, ENOMEM, 0, NULL);
        return 0;
    }
    *search = (struct search){
        .asked = this, .waiting = count_bricks(set), .first = -1, .lock = PTHREAD_MUTEX_INITIALIZER
    };
    frame->local = search;
    for (xlator_list_t *brick = set->children; brick; brick = brick->next) {
        xlator_t *client = brick->xlator;

        STACK_WIND_COOKIE(frame, searched, client, client, client->fops->seek, fd, offset, what, xdata);
    }
    return 0;
}

/* A search for a lock on all bricks of a set. */
struct lock_search {
    pid_t asker;
    int bricks, waiting;
    /* How many more bricks have to answer. */
    int lacking;
    /* The bricks with a lock of another holder. */
    int locked;
    int error;
    struct gf_flock worst;
    pthread_mutex_t lock;
};

/* The locks of the asker's earlier connections count least. Those from a mount count most, as no token shows
 * their writer. */
static int rank(const struct gf_flock *lock, pid_t asker)
{
    int holder = lock->l_pid == asker ? 0 : lock->l_pid & OF_DRIVER ? 1 : 2;

    return lock->l_type == F_UNLCK ? 0 : 1 + 2 * holder + (lock->l_type == F_WRLCK);
}

static int32_t lock_searched(call_frame_t *frame, void *cookie, xlator_t *this, int32_t op_ret,
                             int32_t op_errno, struct gf_flock *found, dict_t *xdata)
{
    struct lock_search *search = cookie;
    int waiting;

    pthread_mutex_lock(&search->lock);
    if (op_ret >= 0) {
        search->lacking--;
        search->locked += found->l_type != F_UNLCK && found->l_pid != search->asker;
        if (rank(found, search->asker) > rank(&search->worst, search->asker)) {
            search->worst = *found;
        }
    } else if (op_errno != ENOTCONN) {
        search->error = op_errno;
    }
    waiting = --search->waiting;
    pthread_mutex_unlock(&search->lock);
    if (!waiting) {
        op_errno = search->lacking > 0 ? search->error ?: ENOTCONN : 0;
        /* A missing brick counts as one without a lock; its return starts another search. */
        if (2 * search->locked <= search->bricks) {
            search->worst.l_len = ON_MINORITY;
        }
        STACK_UNWIND_STRICT(lk, frame, op_errno ? -1 : 0, op_errno, &search->worst, NULL);
        free(search);
    }
    return 0;
}

/* The replicate translator searches too, before it opens a file on a brick that has returned. */
static gf_boolean_t is_search_of_driver(int32_t cmd, const struct gf_flock *lock)
{
    return cmd == F_GETLK && lock->l_pid & OF_DRIVER;
}

/* `needed` bricks have to answer. */
static int32_t search_locks(call_frame_t *frame, xlator_t *set, int needed, fd_t *fd, struct gf_flock *lock,
                            dict_t *xdata)
{
    struct lock_search *search = malloc(sizeof(*search));

    if (!search) {
        STACK_UNWIND_STRICT(lk, frame, -1, ENOMEM, NULL, NULL);
        return 0;
    }
    *search = (struct lock_search){ .asker = lock->l_pid,
                                    .bricks = count_bricks(set),
                                    .waiting = count_bricks(set),
                                    .lacking = needed,
                                    .worst = { .l_type = F_UNLCK },
                                    .lock = PTHREAD_MUTEX_INITIALIZER };
    for (xlator_list_t *brick = set->children; brick; brick = brick->next) {
        xlator_t *client = brick->xlator;

        STACK_WIND_COOKIE(frame, lock_searched, search, client, client->fops->lk, fd, F_GETLK, lock, xdata);
    }
    return 0;
}

/* The set itself fails a search if its bricks answer differently, and then unlocks the byte. They do so
 * whenever one has restarted, or has dropped a dead connection before the others. */
static int32_t lk_of_disperse(call_frame_t *frame, xlator_t *this, fd_t *fd, int32_t cmd,
                              struct gf_flock *lock, dict_t *xdata)
{
    if (!is_search_of_driver(cmd, lock)) {
        return disperse_lk(frame, this, fd, cmd, lock, xdata);
    }
    /* One of so many bricks has each lock that the set has granted. */
    return search_locks(frame, this, (count_bricks(this) + 1) / 2, fd, lock, xdata);
}

static int32_t lk_of_brick(call_frame_t *frame, xlator_t *this, fd_t *fd, int32_t cmd, struct gf_flock *lock,
                           dict_t *xdata)
{
    xlator_t *set = frame->parent->this;

    /* The set returns only the answer of its last brick. The lock that follows needs a quorum. */
    if (is_search_of_driver(cmd, lock) && strcmp(set->type, "cluster/replicate") == 0) {
        return search_locks(frame, set, 1, fd, lock, xdata);
    }
    if (lock->l_type != F_UNLCK || lock->l_pid != ONLY_FOR_CLIENT) {
        return send_lk(frame, this, fd, cmd, lock, xdata);
    }
    /* Gluster 10 would take a brick's answer for one more lock, and keep it until the close. */
    STACK_UNWIND_STRICT(lk, frame, 0, 0, lock, NULL);
    return 0;
}

/* A read from each replica in turn, and last from the one that the set has asked. */
struct comparison {
    xlator_list_t *next;
    fd_t *fd;
    off_t offset;
    size_t size;
    uint32_t flags;
    gf_boolean_t differ;
    /* The first answer, or -1. */
    ssize_t length;
    char bytes[];
};

static void ask_next_replica(call_frame_t *frame);

static int32_t compared(call_frame_t *frame, void *cookie, xlator_t *this, int32_t op_ret, int32_t op_errno,
                        struct iovec *vector, int32_t count, struct iatt *stat, struct iobref *iobref,
                        dict_t *xdata)
{
    struct comparison *state = frame->local;
    size_t length = op_ret > 0 ? iov_length(vector, count) : 0, at = 0;

    if (op_ret < 0) {
        /* An arbiter has no data. A brick that is down is accused by the next fsync. */
        state->differ |= op_errno != ENOSYS && op_errno != ENOTCONN && op_errno != EBADFD;
    } else if (state->length < 0 && length <= state->size) {
        iov_unload(state->bytes, vector, length ? count : 0);
        state->length = length;
    } else {
        state->differ |= length != state->length;
        for (int i = 0; length && !state->differ && i < count; at += vector[i++].iov_len) {
            state->differ = memcmp(state->bytes + at, vector[i].iov_base, vector[i].iov_len) != 0;
        }
    }
    if (cookie != this) {
        ask_next_replica(frame);
        return 0;
    }
    if (op_ret >= 0 && state->differ) {
        op_ret = -1;
        op_errno = EILSEQ;
    }
    frame->local = NULL;
    free(state);
    STACK_UNWIND_STRICT(readv, frame, op_ret, op_errno, vector, count, stat, iobref, xdata);
    return 0;
}

static void ask_next_replica(call_frame_t *frame)
{
    struct comparison *state = frame->local;
    xlator_t *brick = frame->this;

    while (state->next && brick == frame->this) {
        brick = state->next->xlator;
        state->next = state->next->next;
    }
    STACK_WIND_COOKIE(frame, compared, brick, brick, brick->fops->readv, state->fd, state->size,
                      state->offset, state->flags, NULL);
}

/* With O_RSYNC a read fails with EILSEQ if the replicas differ. */
static int32_t readv_comparing(call_frame_t *frame, xlator_t *this, fd_t *fd, size_t size, off_t offset,
                               uint32_t flags, dict_t *xdata)
{
    xlator_t *set = frame->parent->this;
    gf_boolean_t is_asked = (flags & O_RSYNC) == O_RSYNC || frame->root->flags & ASKS_FOR_SYNC;
    struct comparison *state;

    if (!is_asked || strcmp(set->type, "cluster/replicate") != 0) {
        return send_readv(frame, this, fd, size, offset, flags, xdata);
    }
    state = frame->local = malloc(sizeof(*state) + size);
    if (!state) {
        STACK_UNWIND_STRICT(readv, frame, -1, ENOMEM, NULL, 0, NULL, NULL, NULL);
        return 0;
    }
    *state = (struct comparison){ set->children, fd, offset, size, flags & ~O_RSYNC, .length = -1 };
    ask_next_replica(frame);
    return 0;
}

static void report_graph_of(xlator_t *this)
{
    xlator_t *api = this->ctx->root;

    if (this->graph->id > 0 && api) {
        report_new_graph((uintptr_t)api->private);
    }
}

/* The graph is not yet the newest. So without a report, the newest graph is the client's first. */
static int32_t init_reporting(xlator_t *this)
{
    report_graph_of(this);
    return init_client(this);
}

/* At this event the translator begins to connect to its brick. Its graph is already the newest. */
static int32_t notify_reporting(xlator_t *this, int32_t event, void *data, ...)
{
    if (event == GF_EVENT_PARENT_UP) {
        report_graph_of(this);
    }
    return notify_client(this, event, data);
}

static xlator_api_t *api_of(const char *path)
{
    /* The handle stays open, so libglusterfs gets the same object. */
    void *translator = dlopen(path, RTLD_NOW);

    return translator ? dlsym(translator, "xlator_api") : NULL;
}

/* Hooks all clients of the process. Returns whether the hooks are in place; then don't call it again.
 *
 * `new_graph` gets the address of a glfs_t, before a graph other than its first becomes the newest, and again
 * before that graph is connected. */
int qbr_hook_translators(void (*new_graph)(uint64_t fs))
{
    xlator_api_t *api = api_of(TRANSLATORS "/protocol/client.so");
    xlator_api_t *disperse = api_of(TRANSLATORS "/cluster/disperse.so");

    if (!api) {
        return 0;
    }
    report_new_graph = new_graph;
    init_client = api->init;
    notify_client = api->notify;
    send_fgetxattr = api->fops->fgetxattr;
    send_lk = api->fops->lk;
    send_readv = api->fops->readv;
    send_seek = api->fops->seek;
    send_zerofill = api->fops->zerofill;
    __atomic_store_n(&api->init, init_reporting, __ATOMIC_RELEASE);
    __atomic_store_n(&api->notify, notify_reporting, __ATOMIC_RELEASE);
    __atomic_store_n(&api->fops->fgetxattr, fgetxattr_counting, __ATOMIC_RELEASE);
    __atomic_store_n(&api->fops->lk, lk_of_brick, __ATOMIC_RELEASE);
    __atomic_store_n(&api->fops->readv, readv_comparing, __ATOMIC_RELEASE);
    __atomic_store_n(&api->fops->seek, seek_in_all, __ATOMIC_RELEASE);
    __atomic_store_n(&api->fops->zerofill, zerofill, __ATOMIC_RELEASE);
    if (disperse) {
        disperse_lk = disperse->fops->lk;
        __atomic_store_n(&disperse->fops->lk, lk_of_disperse, __ATOMIC_RELEASE);
    }
    qbr_hook_shards();
    return 1;
}
