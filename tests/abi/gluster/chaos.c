/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Random trials of the gluster driver: several nodes of two images, through one connection or two, each with
 * requests in several event loops, while the library answers late, in another order, with less than it was
 * asked for, with errors, or only when another call comes.
 *
 * Every sector that is read is compared with what it may hold. When a flush, a close or a write with FUA has
 * succeeded, what it covers has to be on disk. A node may only fail if its client has lost writes to its
 * image while the node had unflushed changes.
 */

#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "../chaos.h"
#include "../gate.h"
#include "../history.h"
#include "../host/memory.h"
#include "../host/thread.h"
#include "../request.h"

#define IMAGES 2
#define CONNECTIONS 2
#define NODES 4
#define LOOPS 2
#define WORKERS 2
#define ANSWERERS 2
/* The most sectors that an image gets. */
#define ROOM 256

struct image {
    const char *path;
    /* Where its sectors are in the history. */
    unsigned first;
    /* Changes while the requests of all its nodes are held back. */
    unsigned sectors;
};

struct node {
    BlockDriverState bs;
    struct gate gate;
    /* What follows changes while its requests are held back. */
    struct image *image;
    unsigned connection;
    bool is_open;
    bool is_writable;
    /* Whether all its writes have FUA, and it discards nothing; other nodes use FUA now and then. */
    bool is_write_through;
    /* Whether the image has had a resize since the open. The node may then take a write for a growth. */
    bool has_old_length;
    /* How often its client had lost writes to the image when it was opened. */
    unsigned losses;
    /* Whether it may have acknowledged a change that is not durable. */
    atomic_bool is_at_risk;
    /* For each sector that it has written since its last flush, when that began; else 0. */
    _Atomic uint64_t written[ROOM];
};

static struct image images[IMAGES] = { { .path = "a.img" }, { .path = "b.img", .first = ROOM } };
static struct node nodes[NODES];
/* Which client each connection is now. */
static unsigned clients[CONNECTIONS];
static unsigned connection_count;
static _Atomic uint32_t last_value;
/* Whether some nodes bypass the caches. */
static bool is_direct;
/* Whether the library keeps all answers until another call comes. */
static atomic_bool is_stuck;
static atomic_bool answers_end;
static atomic_bool trial_over;
static bool has_met_write_lock;

/* --- What goes wrong ------------------------------------------------------------------------------------ */

static int any_error(void)
{
    static const int errors[] = { EIO, ENOSPC, EDQUOT, ETIMEDOUT, ENOMEM };

    return errors[chaos_below(5)];
}

/* Whether a request has succeeded; else it must have failed with something that was done to it. */
static bool succeeded(const struct node *node, const char *what, int64_t ret)
{
    static const int errors[] = { EIO, ENOSPC, EDQUOT, ETIMEDOUT, ENOMEM, EAGAIN };
    unsigned i;

    for (i = 0; i < sizeof(errors) / sizeof(errors[0]); i++) {
        if (ret == -errors[i]) {
            return false;
        }
    }
    /* The client may have told of a loss before the node was opened, in an answer that came afterwards. */
    if (ret == -ENOMEDIUM && node->is_at_risk &&
        fake_image_losses(node->image->path, clients[node->connection])) {
        return false;
    }
    /* A sharer keeps its write lock for seconds if its calls to convert that lock fail again and again. */
    if (ret == -EBUSY && has_met_write_lock) {
        return false;
    }
    if (ret) {
        test_fail(__FILE__, __LINE__, "%s returns %lld: %s", what, (long long)ret, last_error_reported());
    }
    return true;
}

/* One call fails, or moves less than it was asked to. */
static void fail_one(void)
{
    enum fake_call operation = FAKE_PREADV + chaos_below(FAKE_CALLS - FAKE_PREADV);

    switch (chaos_below(8)) {
    case 0:
        fake_fail_some(operation, 0, 1, any_error());
        break;
    case 1:
        fake_fail_some(FAKE_CLOSE, 0, 1, any_error());
        break;
    case 2:
        fake_fail_some(chaos_below(FAKE_PREADV), 0, 1, any_error());
        break;
    case 3 ... 4:
        fake_next_error(operation, chaos_one_in(8) ? 0 : any_error());
        break;
    case 5:
        fake_next_most(FAKE_PREADV, SECTOR * (1 + chaos_below(8)));
        break;
    default:
        fake_next_most(FAKE_PWRITEV, SECTOR * (1 + chaos_below(8)));
        break;
    }
}

/* Nothing goes wrong any more, but for what already has. */
static void calm(void)
{
    enum fake_call call;

    is_stuck = false;
    for (call = 0; call < FAKE_CALLS; call++) {
        fake_pass(call);
        fake_next_most(call, SIZE_MAX);
    }
}

static void *trouble(void *rarity)
{
    static const enum fake_mode modes[] = { FAKE_ON_THREAD, FAKE_IN_SUBMIT, FAKE_WHEN_RELEASED,
                                            FAKE_WHEN_RELEASED };

    while (!trial_over) {
        usleep(chaos_below(*(unsigned *)rarity));
        switch (chaos_below(8)) {
        case 0:
            memory_runs_out(true);
            usleep(chaos_below(300));
            memory_runs_out(false);
            break;
        case 1:
            threads_run_out(true);
            usleep(chaos_below(300));
            threads_run_out(false);
            break;
        case 2 ... 3:
            fake_mode(modes[chaos_below(4)]);
            break;
        default:
            fail_one();
            break;
        }
    }
    return NULL;
}

/* A thread of the library: ends what waits for that, in any order. */
static void *answer(void *opaque)
{
    (void)opaque;
    while (!answers_end) {
        unsigned asked = fake_count(FAKE_FSTAT);

        while (is_stuck && fake_count(FAKE_FSTAT) == asked && !answers_end) {
            usleep(100);
        }
        if (chaos_one_in(4)) {
            usleep(chaos_below(200));
        }
        if (!fake_release(chaos_below(8)) && !fake_release(0)) {
            usleep(20);
        }
    }
    return NULL;
}

/* --- Requests ------------------------------------------------------------------------------------------- */

/* The flags of a write that begins. */
static unsigned write_flags(struct node *node)
{
    if (node->is_write_through || chaos_one_in(8)) {
        return QBR_REQ_FUA;
    }
    node->is_at_risk = true;
    return 0;
}

/* What a write with FUA has begun to write at that time has to be on disk. */
static void check_durable(struct node *node, unsigned sector, unsigned count, uint64_t begun)
{
    unsigned char *bytes = malloc(ROOM * SECTOR);
    unsigned i;

    fake_image_disk(node->image->path, bytes, ROOM * SECTOR);
    for (i = sector; i < sector + count; i++) {
        history_check_disk("on disk after a write with FUA", bytes + i * SECTOR, node->image->first + i,
                           begun);
    }
    free(bytes);
}

static void write_sectors(struct node *node, unsigned sector, unsigned count)
{
    uint32_t value = ++last_value;
    unsigned there = node->image->first + sector, flags = write_flags(node), i;
    QEMUIOVector *qiov = chaos_memory(count * SECTOR);
    unsigned char *bytes = malloc(count * SECTOR);
    uint64_t begun;
    bool done;

    history_fill(bytes, there, count, value);
    qiov_copy_in(qiov, bytes);
    begun = history_begin(there, count, value);
    done = succeeded(node, "a write",
                     gluster.co_pwritev(&node->bs, (int64_t)sector * SECTOR, count * SECTOR, qiov, flags));
    history_end(there, count, begun, done);
    if (done && flags) {
        check_durable(node, sector, count, begun);
    }
    for (i = sector; done && i < sector + count; i++) {
        node->written[i] = begun;
    }
    free(bytes);
    qiov_free(qiov);
}

static void read_sectors(struct node *node, unsigned sector, unsigned count)
{
    QEMUIOVector *qiov = chaos_memory(count * SECTOR);
    unsigned char *bytes = malloc(count * SECTOR);
    uint64_t since = history_now();

    if (succeeded(node, "a read",
                  gluster.co_preadv(&node->bs, (int64_t)sector * SECTOR, count * SECTOR, qiov, 0))) {
        qiov_copy_out(qiov, bytes);
        history_check("a read", bytes, node->image->first + sector, count, since);
    }
    free(bytes);
    qiov_free(qiov);
}

static void zero_sectors(struct node *node, unsigned sector, unsigned count)
{
    uint64_t begun = history_begin(node->image->first + sector, count, 0);
    int64_t offset = (int64_t)sector * SECTOR;
    int64_t ret;

    if (node->is_write_through || chaos_one_in(2)) {
        ret = gluster.co_pwrite_zeroes(&node->bs, offset, count * SECTOR, write_flags(node));
        if (ret == -ENOTSUP) {
            QEMUIOVector *qiov = qiov_flat(count * SECTOR);

            memset(qiov->iov[0].iov_base, 0, count * SECTOR);
            ret = gluster.co_pwritev(&node->bs, offset, count * SECTOR, qiov, write_flags(node));
            qiov_free(qiov);
        }
    } else {
        node->is_at_risk = true;
        ret = gluster.co_pdiscard(&node->bs, offset, count * SECTOR);
    }
    history_end(node->image->first + sector, count, begun, succeeded(node, "zeroes", ret));
}

/* What is told to be zeroes has to have been zeroes. */
static void ask_status(struct node *node, unsigned sector, unsigned count)
{
    unsigned char *zeroes = calloc(count, SECTOR);
    BlockDriverState *file = NULL;
    uint64_t since = history_now();
    int64_t pnum = 0, map = 0;
    int ret = gluster.co_block_status(&node->bs, QBR_WANT_ZERO, (int64_t)sector * SECTOR, count * SECTOR,
                                      &pnum, &map, &file);

    if (ret < 0) {
        succeeded(node, "block status", ret);
    } else if (ret & QBR_BLOCK_ZERO) {
        CHECK(pnum > 0);
        pnum = pnum < count * SECTOR ? pnum : count * SECTOR;
        history_check("block status", zeroes, node->image->first + sector, pnum / SECTOR, since);
    }
    free(zeroes);
}

/* What the node has begun to write at those times has to be on disk; it needs no other flush. */
static void check_disk(struct node *node, const char *what, uint64_t *written)
{
    unsigned char *bytes = malloc(ROOM * SECTOR);
    unsigned i;

    fake_image_disk(node->image->path, bytes, ROOM * SECTOR);
    for (i = 0; i < ROOM; i++) {
        if (written[i]) {
            history_check_disk(what, bytes + i * SECTOR, node->image->first + i, written[i]);
            atomic_compare_exchange_strong(&node->written[i], &written[i], 0);
        }
    }
    free(bytes);
}

static void copy_written(struct node *node, uint64_t *written)
{
    unsigned i;

    for (i = 0; i < ROOM; i++) {
        written[i] = node->written[i];
    }
}

static void flush(struct node *node)
{
    uint64_t written[ROOM];

    copy_written(node, written);
    if (succeeded(node, "the question before a flush", gluster.co_flush_to_os(&node->bs)) &&
        succeeded(node, "a flush", gluster.co_flush_to_disk(&node->bs))) {
        check_disk(node, "on disk after a flush", written);
    }
}

/* One request somewhere. In a coroutine. */
static void request(struct node *node)
{
    unsigned there, sector, count;

    gate_enter(&node->gate);
    there = node->is_open ? node->image->sectors : 0;
    if (there) {
        sector = chaos_below(there);
        count = 1 + chaos_below(chaos_one_in(4) ? 64 : 6);
        count = count < there - sector ? count : there - sector;
        switch (chaos_below(node->is_writable ? 12 : 5)) {
        case 0 ... 2:
            read_sectors(node, sector, count);
            break;
        case 3:
            ask_status(node, sector, count);
            break;
        case 4 ... 5:
            flush(node);
            break;
        case 6 ... 7:
            /* Only many zeroes make a zerofill. */
            zero_sectors(node, sector, chaos_one_in(4) ? there - sector : count);
            break;
        default:
            write_sectors(node, sector, count);
            break;
        }
    }
    gate_leave(&node->gate);
}

static void many_requests(void *node)
{
    while (!trial_over) {
        request(node);
        if (chaos_one_in(8)) {
            co_next_turn();
        }
    }
}

/* --- Changes, in the thread of the trial ---------------------------------------------------------------- */

static int any_flags(void)
{
    return (chaos_one_in(4) ? 0 : QBR_O_RDWR) | (is_direct && chaos_one_in(2) ? QBR_O_NOCACHE : 0);
}

/* Opens a node of any image, through any connection. */
static void open_node(struct node *node)
{
    unsigned made = fake_count(FAKE_NEW), losses;
    int flags = any_flags(), ret;
    char options[100];
    Error *error = NULL;

    node->image = &images[chaos_below(4) / 3];
    node->connection = chaos_below(connection_count);
    snprintf(options, sizeof(options), "filename=gluster://host/vol/%s,debug=#%u", node->image->path,
             node->connection + 1);
    /* A loss of another node counts for this one as soon as it is open. */
    losses = made ? fake_image_losses(node->image->path, clients[node->connection]) : 0;
    ret = node_open(&node->bs, options, flags, &error);
    if (fake_count(FAKE_NEW) > made) {
        clients[node->connection] = fake_count(FAKE_NEW) - 1;
        losses = 0;
    }
    node->losses = losses;
    node->is_write_through = chaos_one_in(3);
    node->is_at_risk = node->has_old_length = false;
    node->is_open = succeeded(node, "an open", ret);
    node->is_writable = flags & QBR_O_RDWR;
    CHECK(!error == node->is_open);
    error_free(error);
}

static void close_node(struct node *node)
{
    uint64_t written[ROOM];
    unsigned i;

    gluster.close(&node->bs);
    node->is_open = false;
    copy_written(node, written);
    if (fake_image_losses(node->image->path, clients[node->connection]) == node->losses) {
        check_disk(node, "on disk after a close", written);
    }
    for (i = 0; i < ROOM; i++) {
        node->written[i] = 0;
    }
}

static void renew(struct node *node)
{
    gate_hold(&node->gate);
    if (node->is_open) {
        close_node(node);
    }
    open_node(node);
    gate_let_go(&node->gate);
}

static void reopen(struct node *node)
{
    BDRVReopenState state = { .bs = &node->bs, .flags = any_flags() };
    Error *error = NULL;

    gate_hold(&node->gate);
    if (node->is_open) {
        if (!succeeded(node, "a reopen", gluster.reopen_prepare(&state, NULL, &error))) {
            CHECK(error);
            error_free(error);
        } else if (chaos_one_in(3)) {
            gluster.reopen_abort(&state);
        } else {
            gluster.reopen_commit(&state);
            node->is_writable = state.flags & QBR_O_RDWR;
        }
    }
    gate_let_go(&node->gate);
}

/* After a flush without other requests beside it, no failure may end the node until its next change. */
static void flush_alone(struct node *node)
{
    gate_hold(&node->gate);
    if (node->is_open && succeeded(node, "a flush", do_flush(&node->bs))) {
        node->is_at_risk = false;
    }
    gate_let_go(&node->gate);
}

static void hold_image(const struct image *image, void (*change)(struct gate *))
{
    unsigned i;

    for (i = 0; i < NODES; i++) {
        if (nodes[i].image == image) {
            change(&nodes[i].gate);
        }
    }
}

static void resize(struct node *node)
{
    static const unsigned ways[] = { QBR_PREALLOC_OFF, QBR_PREALLOC_FALLOC, QBR_PREALLOC_FULL };
    struct image *image = node->image;
    unsigned size = chaos_below(ROOM + 1), old = image->sectors;
    unsigned cut = size < old ? old - size : 0;
    Error *error = NULL;
    uint64_t begun;
    int64_t length;
    unsigned i;

    if (!node->is_open || !node->is_writable) {
        return;
    }
    /* After a fault a node restores the length that it has given the file: it can't tell a cut from a loss.
     */
    for (i = 0; cut && i < NODES; i++) {
        if (&nodes[i] != node && nodes[i].image == image && nodes[i].has_old_length) {
            renew(&nodes[i]);
        }
    }
    hold_image(image, gate_hold);
    node->is_at_risk = true;
    begun = history_begin(image->first + old - cut, cut, 0);
    succeeded(node, "a resize",
              request_run((struct request){ .op = OP_TRUNCATE,
                                            .bs = &node->bs,
                                            .offset = (int64_t)size * SECTOR,
                                            .prealloc = cut ? 0 : ways[chaos_below(3)],
                                            .errp = &error }));
    error_free(error);
    /* It may have failed. */
    fake_image_bytes(image->path, &length);
    image->sectors = length / SECTOR;
    CHECK(image->sectors == size || image->sectors == old);
    history_end(image->first + old - cut, cut, begun, image->sectors == size);
    for (i = 0; i < NODES; i++) {
        nodes[i].has_old_length |= nodes[i].image == image;
    }
    hold_image(image, gate_let_go);
}

/* Makes a new image. If that fails it has to go again. */
static void create(struct node *node)
{
    static const char *const ways[] = { "off", "falloc", "full" };
    static unsigned count;
    unsigned size = chaos_below(ROOM), unlinked = fake_count(FAKE_UNLINK);
    struct options *options;
    char uri[64], text[64];
    const char *path = uri + snprintf(uri, sizeof(uri), "gluster://host/vol/");
    Error *error = NULL;
    int64_t length = -1;

    snprintf(uri + strlen(uri), sizeof(uri) - strlen(uri), "new%u.img", count++);
    /* Through a connection that no node uses. */
    snprintf(text, sizeof(text), "size=#%u,preallocation=%s,debug=#9", size * SECTOR, ways[chaos_below(3)]);
    options = options_new(text);
    if (succeeded(node, "making an image",
                  request_run((struct request){
                      .op = OP_CREATE_OPTS, .filename = uri, .options = options, .errp = &error }))) {
        CHECK(fake_image_bytes(path, &length));
        CHECK_INT(length, size * SECTOR);
    } else {
        CHECK(error);
        CHECK(!fake_image_exists(path) || fake_count(FAKE_UNLINK) > unlinked);
    }
    error_free(error);
    options_free(options);
}

/* What the monitor asks beside the requests. */
static void ask_sizes(struct node *node)
{
    if (node->is_open) {
        int64_t length = request_run((struct request) { .op = OP_LENGTH, .bs = &node->bs });

        CHECK(length == node->image->sectors * SECTOR || !succeeded(node, "a length", length));
        length = gluster.get_allocated_file_size(&node->bs);
        CHECK(length >= 0 && length <= ROOM * SECTOR);
    }
}

/* --- A trial -------------------------------------------------------------------------------------------- */

static void make_images(void)
{
    unsigned i;

    history_start(IMAGES * ROOM);
    for (i = 0; i < IMAGES; i++) {
        images[i].sectors = 1 + chaos_below(ROOM);
        fake_image(images[i].path, images[i].sectors * SECTOR);
        fake_image_keep_disk(images[i].path, ROOM * SECTOR);
    }
    connection_count = 1 + chaos_below(CONNECTIONS);
    /* The other client can't know what one holds back. */
    fake_write_behind(connection_count == 1 && chaos_one_in(2));
    is_direct = chaos_one_in(2);
}

/* All nodes can be opened, and see the same. */
static void check_all(void)
{
    unsigned i;

    for (i = 0; i < NODES; i++) {
        renew(&nodes[i]);
        CHECK(nodes[i].is_open);
    }
    for (i = 0; i < NODES; i++) {
        struct image *image = nodes[i].image;
        QEMUIOVector *qiov = qiov_flat(ROOM * SECTOR);
        uint64_t since = history_now();

        CHECK_INT(do_read(&nodes[i].bs, 0, qiov), 0);
        history_check("an image in the end", qiov->iov->iov_base, image->first, image->sectors, since);
        CHECK_INT(do_flush(&nodes[i].bs), 0);
        close_node(&nodes[i]);
        qiov_free(qiov);
    }
}

CHAOS(gluster)
{
    static void (*const changes[])(struct node *) = { resize, reopen, reopen,    renew,
                                                      renew,  create, ask_sizes, flush_alone };
    struct loop *loops[LOOPS];
    struct co *workers[NODES][WORKERS];
    pthread_t troublemaker, answerers[ANSWERERS];
    unsigned i, j, steps = chaos_below(20), rarity = 100 << chaos_below(6);

    /* A trial takes less than a second, or two when answers stay out; one that takes so long hangs. */
    alarm(30);
    warnings_watch("has a lock of a connection", &has_met_write_lock);
    make_images();
    /* Before there may be no thread for it. */
    loop_default();
    for (i = 0; i < LOOPS; i++) {
        loops[i] = loop_start();
    }
    for (i = 0; i < NODES; i++) {
        nodes[i].bs.name = "node";
        open_node(&nodes[i]);
        CHECK(nodes[i].is_open);
    }
    /* Starts the library's thread, for the same reason. */
    CHECK_INT(do_flush(&nodes[0].bs), 0);
    for (i = 0; i < NODES; i++) {
        for (j = 0; j < WORKERS; j++) {
            workers[i][j] = co_start(loops[(i + j) % LOOPS], many_requests, &nodes[i]);
        }
    }
    for (i = 0; i < ANSWERERS; i++) {
        CHECK(!pthread_create(&answerers[i], NULL, answer, NULL));
    }
    CHECK(!pthread_create(&troublemaker, NULL, trouble, &rarity));
    for (i = 0; i < steps; i++) {
        usleep(chaos_below(3000));
        is_stuck = chaos_one_in(200);
        changes[chaos_below(sizeof(changes) / sizeof(changes[0]))](&nodes[chaos_below(NODES)]);
    }
    trial_over = true;
    pthread_join(troublemaker, NULL);
    for (i = 0; i < NODES; i++) {
        for (j = 0; j < WORKERS; j++) {
            co_join(workers[i][j]);
        }
    }
    calm();
    check_all();
    fake_wait_for_no_file();
    answers_end = true;
    for (i = 0; i < ANSWERERS; i++) {
        pthread_join(answerers[i], NULL);
    }
    for (i = 0; i < LOOPS; i++) {
        loop_stop(loops[i]);
    }
    messages_forget();
}
