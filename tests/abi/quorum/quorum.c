/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */

#include "quorum.h"

#include <stdio.h>

static int64_t call(struct quorum_request *rq)
{
    switch (rq->op) {
    case Q_READ:
        return quorum.co_preadv(rq->bs, rq->offset, rq->bytes, rq->qiov, rq->flags);
    case Q_WRITE:
        return quorum.co_pwritev(rq->bs, rq->offset, rq->bytes, rq->qiov, rq->flags);
    case Q_ZERO:
        return quorum.co_pwrite_zeroes(rq->bs, rq->offset, rq->bytes, rq->flags);
    case Q_DISCARD:
        return quorum.co_pdiscard(rq->bs, rq->offset, rq->bytes);
    case Q_FLUSH:
        return quorum.co_flush(rq->bs);
    case Q_STATUS:
        return quorum.co_block_status(rq->bs, rq->mode, rq->offset, rq->bytes, rq->pnum, NULL, NULL);
    case Q_TRUNCATE:
        return quorum.co_truncate(rq->bs, rq->offset, rq->exact, rq->prealloc, rq->flags, rq->errp);
    case Q_LENGTH:
        return quorum.getlength(rq->bs);
    case Q_RESYNC:
        qbr_quorum_co_resync(rq->bs);
        return 0;
    case Q_PROBE:
        qbr_quorum_co_probe(rq->bs, false);
        return 0;
    }
    return -ENOSYS;
}

static void entry(void *opaque)
{
    struct quorum_request *rq = opaque;

    rq->ret = call(rq);
    if (rq->op == Q_TRUNCATE && rq->ret == 0) {
        rq->bs->length = (rq->offset + 511) / 512 * 512;
    }
    rq->has_ended = true;
}

struct quorum_request *quorum_start(struct loop *loop, struct quorum_request request)
{
    struct quorum_request *rq = malloc(sizeof(*rq));

    *rq = request;
    rq->co = co_start(loop, entry, rq);
    return rq;
}

int64_t quorum_finish(struct quorum_request *request)
{
    int64_t ret;

    co_join(request->co);
    ret = request->ret;
    free(request);
    return ret;
}

int64_t quorum_run(struct quorum_request request)
{
    return quorum_finish(quorum_start(loop_default(), request));
}

int64_t quorum_read(BlockDriverState *bs, int64_t offset, QEMUIOVector *qiov)
{
    return quorum_run((struct quorum_request) {
        .op = Q_READ, .bs = bs, .offset = offset, .bytes = qiov->size, .qiov = qiov });
}

int64_t quorum_write(BlockDriverState *bs, int64_t offset, QEMUIOVector *qiov)
{
    return quorum_run((struct quorum_request) {
        .op = Q_WRITE, .bs = bs, .offset = offset, .bytes = qiov->size, .qiov = qiov });
}

int64_t quorum_flush(BlockDriverState *bs)
{
    return quorum_run((struct quorum_request) { .op = Q_FLUSH, .bs = bs });
}

int64_t quorum_write_news(BlockDriverState *bs, int64_t offset, size_t bytes)
{
    QEMUIOVector *qiov = qiov_of_news(bytes);
    int64_t ret = quorum_write(bs, offset, qiov);

    qiov_free(qiov);
    return ret;
}

void quorum_tick(BlockDriverState *bs, unsigned ticks)
{
    loop_main_turn();
    for (; ticks && bs->is_watched; ticks--) {
        bs->is_watched = false;
        qbr_quorum_watch(bs);
        loop_main_turn();
    }
}

static void probe(void *opaque)
{
    BlockDriverState *bs = opaque;

    bs->holds++;
    qbr_quorum_co_probe(bs, true);
    bs->holds--;
}

static void start_probe(void *bs)
{
    co_start_here(probe, bs);
}

void quorum_probe(BlockDriverState *bs)
{
    if (bs->has_probe && !bs->draining) {
        struct co *co = co_start(loop_main(), start_probe, bs);

        bs->has_probe = false;
        loop_main_turn();
        co_join(co);
    }
}

struct quorum_request *quorum_start_round(struct loop *loop, BlockDriverState *bs)
{
    if (!bs->has_round || bs->draining) {
        return NULL;
    }
    bs->has_round = false;
    return qbr_quorum_co_prepare_resync(bs)
               ? quorum_start(loop, (struct quorum_request){ .op = Q_RESYNC, .bs = bs })
               : NULL;
}

/* A probe that waits for a disk may outlast the round that has started it. */
static void let_probes_run(void *opaque)
{
    BlockDriverState *bs = opaque;

    for (unsigned turns = 0; turns < 20 && bs->holds; turns++) {
        co_next_turn();
    }
}

unsigned quorum_rounds(BlockDriverState *bs, unsigned rounds)
{
    unsigned done;

    for (done = 0; done < rounds && bs->has_round; done++) {
        struct quorum_request *round = quorum_start_round(loop_default(), bs);

        if (round) {
            quorum_finish(round);
            co_run(let_probes_run, bs);
        }
    }
    return done;
}

const struct reports *quorum_query(BlockDriverState *bs)
{
    static struct reports reports;
    Error *error = NULL;

    reports = (struct reports) { 0 };
    qbr_quorum_query(bs, &reports, &error);
    CHECK(!error);
    return &reports;
}

int quorum_open(BlockDriverState *bs, const char *options, Error **errp)
{
    struct options *dict = options_new(options);
    int ret;

    bs->child_perm = quorum.child_perm;
    ret = quorum.open(bs, as_qdict(dict), QBR_O_RDWR, errp);
    if (ret >= 0) {
        CHECK_INT(options_left(dict), 0);
        /* As the block layer does then. */
        quorum.getlength(bs);
    }
    options_free(dict);
    return ret;
}

static void open_disks(struct voters *voters, unsigned count, int64_t length, bool is_nbd,
                       const char *options)
{
    static const char *const names[MAX_VOTERS] = { "disk0", "disk1", "disk2", "disk3", "disk4" };
    Error *error = NULL;
    char text[512] = "";
    unsigned i;
    int ret;

    CHECK(count <= MAX_VOTERS);
    *voters = (struct voters) { .bs = { .name = "q" }, .count = count };
    for (i = 0; i < count; i++) {
        voters->disk[i] = disk_new(names[i], length);
        voters->disk[i]->is_remote = voters->disk[i]->is_nbd = is_nbd;
        snprintf(text + strlen(text), sizeof(text) - strlen(text), "children.%u=%s,", i, names[i]);
    }
    snprintf(text + strlen(text), sizeof(text) - strlen(text), "%s", options);
    ret = quorum_open(&voters->bs, text, &error);
    if (ret < 0) {
        test_fail(__FILE__, __LINE__, "open fails with %d: %s", ret, error ? error->message : "no error set");
    }
    CHECK(!error);
    /* The open has looked for superblocks. */
    for (i = 0; i < count; i++) {
        voters->disk[i]->calls[QBR_CHILD_READ] = voters->disk[i]->ended[QBR_CHILD_READ] = 0;
    }
}

void voters_open(struct voters *voters, unsigned count, int64_t length, const char *options)
{
    open_disks(voters, count, length, false, options);
}

void voters_open_nbd(struct voters *voters, unsigned count, int64_t length, const char *options)
{
    open_disks(voters, count, length, true, options);
}

void voters_open_set(struct voters *voters, unsigned count, int64_t length, const char *options)
{
    QEMUIOVector *sector = qiov_flat(512);
    char text[512] = "";

    voters_open_nbd(voters, count, DATA_OFFSET + length, options);
    quorum.close(&voters->bs);
    for (unsigned i = 0; i < count; i++) {
        memmove(voters->disk[i]->content + DATA_OFFSET, voters->disk[i]->content, length);
        snprintf(text + strlen(text), sizeof(text) - strlen(text), "children.%u=disk%u,", i, i);
    }
    snprintf(text + strlen(text), sizeof(text) - strlen(text), "%s,superblock=create,superblock-size=%jd",
             options, (intmax_t)length);
    CHECK_INT(quorum_open(&voters->bs, text, NULL), 0);
    voters->bs.length = length;
    voters->offset = DATA_OFFSET;
    CHECK_INT(quorum_read(&voters->bs, 0, sector), 0);
    CHECK_INT(quorum_write(&voters->bs, 0, sector), 0);
    CHECK_INT(quorum_flush(&voters->bs), 0);
    for (unsigned i = 0; i < count; i++) {
        memset(voters->disk[i]->calls, 0, sizeof(voters->disk[i]->calls));
        memset(voters->disk[i]->ended, 0, sizeof(voters->disk[i]->ended));
    }
    qiov_free(sector);
}

void voters_close(struct voters *voters)
{
    unsigned i, warnings = warnings_reported();

    quorum.close(&voters->bs);
    if (warnings_reported() > warnings) {
        CHECK_CONTAINS(warnings_keep(warnings), "bytes at the close");
    }
    CHECK(!voters->bs.state);
    CHECK(!voters->bs.is_registered);
    CHECK_INT(voters->bs.child_count, 0);
    for (i = 0; i < voters->count; i++) {
        disk_free(voters->disk[i]);
    }
}

void voters_miss(struct voters *voters, unsigned bad, int64_t offset, size_t bytes)
{
    disk_fail_some(voters->disk[bad], QBR_CHILD_WRITE, 0, 1, EIO);
    CHECK_INT(quorum_write_news(&voters->bs, offset, bytes), 0);
    CHECK_CONTAINS(events_take(), "bad(write");
}

static const char *message_of(Error *error)
{
    static char text[400];

    snprintf(text, sizeof(text), "%s", error ? error->message : "");
    error_free(error);
    return text;
}

const char *voters_resync(struct voters *voters, const char *value)
{
    Error *error = NULL;

    qbr_quorum_request_resync(&voters->bs, value, &error);
    return message_of(error);
}

const char *voters_remove(struct voters *voters, unsigned index)
{
    Error *error = NULL;

    quorum.del_child(&voters->bs, voters->bs.children[index], &error);
    return message_of(error);
}

unsigned voters_calls(const struct voters *voters, QbrChildOp op)
{
    unsigned i, calls = 0;

    for (i = 0; i < voters->count; i++) {
        calls += voters->disk[i]->calls[op];
    }
    return calls;
}

void voters_mode(struct voters *voters, QbrChildOp op, enum disk_mode mode)
{
    unsigned i;

    for (i = 0; i < voters->count; i++) {
        disk_mode(voters->disk[i], op, mode);
    }
}

bool voters_agree(const struct voters *voters)
{
    const struct disk *first = voters->disk[0];
    unsigned i;

    for (i = 1; i < voters->count; i++) {
        const struct disk *disk = voters->disk[i];

        if (disk->length != first->length ||
            memcmp(disk->content + voters->offset, first->content + voters->offset,
                   first->length - voters->offset)) {
            return false;
        }
    }
    return true;
}

bool qiov_is_intact(const QEMUIOVector *qiov, int64_t offset)
{
    unsigned char *copy = malloc(qiov->size + 1);
    bool same = true;
    size_t at;

    qiov_copy_out(qiov, copy);
    for (at = 0; at < qiov->size; at++) {
        same &= copy[at] == disk_byte(offset + at);
    }
    free(copy);
    return same;
}

static unsigned char news(size_t at)
{
    return at * 5 + 3;
}

QEMUIOVector *qiov_of_news(size_t bytes)
{
    QEMUIOVector *qiov = qiov_flat(bytes);
    unsigned char *memory = qiov->iov[0].iov_base;
    size_t at;

    for (at = 0; at < bytes; at++) {
        memory[at] = news(at);
    }
    return qiov;
}

bool disk_has_news(const struct disk *disk, int64_t offset, int64_t bytes)
{
    int64_t at;

    for (at = 0; at < bytes; at++) {
        if (disk->content[offset + at] != news(at)) {
            return false;
        }
    }
    return true;
}
