/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Asks the bricks for two things that libgfapi has no argument for, and reports new graphs. make-hooks builds
 * this file, and only the driver's process loads it. It applies to volumes of any type. */

#include <dlfcn.h>
#include <stdlib.h>

#include <glusterfs/xlator.h>

/* In disperse-hooks.c. */
void qbr_hook_dispersed_sets(void);

/* The calls of Gluster's translator protocol/client, which sends requests to one brick. */
static fop_writev_t send_write;
static fop_zerofill_t send_zerofill;
static int32_t (*init_client)(xlator_t *this);
static event_notify_fn_t notify_client;
static void (*report_other_client)(uint64_t inode_number);
static void (*report_new_graph)(uint64_t fs);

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

/* A write in flight, with the callback and the cookie of its frame. */
struct write {
    fop_writev_cbk_t callback;
    void *cookie;
    inode_t *inode;
    gf_boolean_t has_own_key;
};

static int32_t written(call_frame_t *parent, void *cookie, xlator_t *this, int32_t op_ret, int32_t op_errno,
                       struct iatt *before, struct iatt *after, dict_t *xdata)
{
    struct write write = *(struct write *)cookie;
    uint32_t descriptors;

    free(cookie);
    if (xdata && dict_get_uint32(xdata, GLUSTERFS_ACTIVE_FD_COUNT, &descriptors) == 0) {
        if (descriptors > __atomic_load_n(&write.inode->active_fd_count, __ATOMIC_RELAXED)) {
            report_other_client(gfid_to_ino(write.inode->gfid));
        }
        /* A dispersed volume takes a brick for failed whose answer differs from the others. */
        if (write.has_own_key) {
            dict_del(xdata, GLUSTERFS_ACTIVE_FD_COUNT);
        }
    }
    inode_unref(write.inode);
    return write.callback(parent, write.cookie, this, op_ret, op_errno, before, after, xdata);
}

/* With this key a brick's answer says how often all clients have the file open. */
static int32_t writev_counting(call_frame_t *frame, xlator_t *this, fd_t *fd, struct iovec *vector,
                               int32_t count, off_t offset, uint32_t flags, struct iobref *iobref,
                               dict_t *xdata)
{
    gf_boolean_t has_own_key = !xdata || !dict_get(xdata, GLUSTERFS_ACTIVE_FD_COUNT);
    struct write *write;
    dict_t *counting;

    /* Nobody opens a shard. */
    if (fd_is_anonymous(fd)) {
        return send_write(frame, this, fd, vector, count, offset, flags, iobref, xdata);
    }
    counting = has_own_key ? with_key(xdata, GLUSTERFS_ACTIVE_FD_COUNT) : dict_ref(xdata);
    write = malloc(sizeof(*write));
    if (counting && write) {
        *write = (struct write){ (fop_writev_cbk_t)frame->ret, frame->cookie, inode_ref(fd->inode),
                                 has_own_key };
        frame->ret = (ret_fn_t)written;
        frame->cookie = write;
        send_write(frame, this, fd, vector, count, offset, flags, iobref, counting);
    } else {
        free(write);
        STACK_UNWIND_STRICT(writev, frame, -1, ENOMEM, NULL, NULL, NULL);
    }
    if (counting) {
        dict_unref(counting);
    }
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

/* Hooks all clients of the process. Returns whether the hooks are in place; then don't call it again.
 *
 * `other_client` is called on Gluster's threads, for each write to a file that another client has open.
 * `new_graph` gets the address of a glfs_t, before a graph other than its first becomes the newest, and again
 * before that graph is connected. */
int qbr_hook_clients(void (*other_client)(uint64_t inode_number), void (*new_graph)(uint64_t fs))
{
    /* The handle stays open, so libglusterfs gets the same object. */
    void *client = dlopen(TRANSLATORS "/protocol/client.so", RTLD_NOW);
    xlator_api_t *api = client ? dlsym(client, "xlator_api") : NULL;

    if (!api) {
        return 0;
    }
    report_other_client = other_client;
    report_new_graph = new_graph;
    init_client = api->init;
    notify_client = api->notify;
    send_write = api->fops->writev;
    send_zerofill = api->fops->zerofill;
    __atomic_store_n(&api->init, init_reporting, __ATOMIC_RELEASE);
    __atomic_store_n(&api->notify, notify_reporting, __ATOMIC_RELEASE);
    __atomic_store_n(&api->fops->writev, writev_counting, __ATOMIC_RELEASE);
    __atomic_store_n(&api->fops->zerofill, zerofill, __ATOMIC_RELEASE);
    qbr_hook_dispersed_sets();
    return 1;
}
