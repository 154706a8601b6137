/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Quorum nodes over disks in memory, and requests to them, each in a coroutine of its own. */
#ifndef QBR_TEST_QUORUM_H
#define QBR_TEST_QUORUM_H

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "../driver.h"
#include "../host/child.h"
#include "../host/memory.h"
#include "../test.h"

enum quorum_op {
    Q_READ,
    Q_WRITE,
    Q_ZERO,
    Q_FLUSH,
    Q_STATUS,
    Q_TRUNCATE,
    Q_LENGTH,
    Q_RESYNC,
    Q_PROBE,
    Q_DISCARD,
};

struct quorum_request {
    enum quorum_op op;
    BlockDriverState *bs;
    int64_t offset;
    int64_t bytes;
    QEMUIOVector *qiov;
    unsigned flags;
    /* Block status. */
    unsigned mode;
    int64_t *pnum;
    /* Truncate. */
    bool exact;
    unsigned prealloc;
    Error **errp;
    /* Out. */
    int64_t ret;
    _Atomic bool has_ended;
    struct co *co;
};

struct quorum_request *quorum_start(struct loop *loop, struct quorum_request request);
int64_t quorum_finish(struct quorum_request *request);
/* Both, in the default loop. */
int64_t quorum_run(struct quorum_request request);
int64_t quorum_read(BlockDriverState *bs, int64_t offset, QEMUIOVector *qiov);
int64_t quorum_write(BlockDriverState *bs, int64_t offset, QEMUIOVector *qiov);
int64_t quorum_flush(BlockDriverState *bs);

/* Writes qiov_of_news(); the result. */
int64_t quorum_write_news(BlockDriverState *bs, int64_t offset, size_t bytes);

/*
 * Lets @ticks tenths of a second pass for the node's watch, and runs what the main loop has to do before and
 * after each.
 */
void quorum_tick(BlockDriverState *bs, unsigned ticks);

/* Begins the periodic probe that is scheduled, in the main loop. It has a hold of the node until it ends. */
void quorum_probe(BlockDriverState *bs);

/*
 * Begins the round of the resync that is scheduled. The rest of it runs in @loop; NULL if there is no round,
 * or no rest.
 */
struct quorum_request *quorum_start_round(struct loop *loop, BlockDriverState *bs);
/* Runs up to that many rounds; how many there were. */
unsigned quorum_rounds(BlockDriverState *bs, unsigned rounds);
/* The answer to a query; valid until the next one. */
const struct reports *quorum_query(BlockDriverState *bs);

#define MAX_VOTERS 5
/* Where the disk's bytes begin on a child with a superblock. */
#define DATA_OFFSET (1 << 20)

/* A node named "q" and its disks "disk0" and so on. */
struct voters {
    BlockDriverState bs;
    struct disk *disk[MAX_VOTERS];
    unsigned count;
    /* Where the disk's bytes begin on the children. */
    int64_t offset;
};

/* Opens a node over new disks of @length bytes; @options follow those that name the children. */
void voters_open(struct voters *voters, unsigned count, int64_t length, const char *options);
/* The same over disks that are NBD nodes. */
void voters_open_nbd(struct voters *voters, unsigned count, int64_t length, const char *options);
/* The same as a set with one chunk, which has its mark. */
void voters_open_set(struct voters *voters, unsigned count, int64_t length, const char *options);
/* Closes it, and frees the disks. Warnings of stale children are dropped. */
void voters_close(struct voters *voters);
/* Writes news, which succeeds although child @bad fails it. The events are dropped. */
void voters_miss(struct voters *voters, unsigned bad, int64_t offset, size_t bytes);
/* Sets the property "resync". The message of the error, or ""; valid until the next call. */
const char *voters_resync(struct voters *voters, const char *value);
/* Removes the child at that place. The message of the error, or "", likewise. */
const char *voters_remove(struct voters *voters, unsigned index);
/* Operations of a kind that have begun, on all disks. */
unsigned voters_calls(const struct voters *voters, QbrChildOp op);
void voters_mode(struct voters *voters, QbrChildOp op, enum disk_mode mode);
/* Whether the disks' contents are as long as each other's, and the same. */
bool voters_agree(const struct voters *voters);

/* Opens a node; on success all options must be taken. */
int quorum_open(BlockDriverState *bs, const char *options, Error **errp);

/* A random trial of the resync (healing.c); two thirds of the trials of the quorum are such. */
void quorum_healing_trial(void);

/* Whether the vector has what a new disk has from an offset on. */
bool qiov_is_intact(const QEMUIOVector *qiov, int64_t offset);
/* A vector with one element of other bytes than a new disk's. */
QEMUIOVector *qiov_of_news(size_t bytes);
/* Whether a range of the disk has what such a vector brought. */
bool disk_has_news(const struct disk *disk, int64_t offset, int64_t bytes);

#endif
