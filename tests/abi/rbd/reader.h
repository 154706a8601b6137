/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * For the random trials: a node that stays open on data that never changes, and compares its reads and its
 * block status with that data.
 */
#ifndef QBR_TEST_RBD_READER_H
#define QBR_TEST_RBD_READER_H

#include "../history.h"
#include "rbd.h"

struct reader {
    /*
     * The caller sets these four. @succeeded judges the result of a request. The reader needs @loop for
     * itself.
     */
    char name[40];
    struct picture *picture;
    bool (*succeeded)(const char *what, int64_t ret);
    struct loop *loop;

    struct co *co;
    BlockDriverState bs;
    _Atomic bool is_stopped;
};

/*
 * Opens the node, and reads until reader_stop(): mostly sequentially and in small pieces, so that the driver
 * reads ahead.
 */
void reader_start(struct reader *reader, const char *options, int flags);
/* Checks all of the data and of the block status. Requests that fail are repeated. */
void reader_check_all(struct reader *reader);
void reader_stop(struct reader *reader);

#endif
