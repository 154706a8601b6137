/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Seeded trials of one node in outages, on the simulated clock. After each step the driver runs until it
 * waits, so a seed repeats. QBR_SEEDS is their number, QBR_SEED the first, and QBR_VERBOSE prints the steps.
 *
 * The steps: start a request; end a call of the library, in any order; let time pass; fail a call; lose an
 * update of the length; change the graph; an outage, with a power cut or another host's writer.
 *
 * The judge goes both ways. No byte is wrong: a read has the last acknowledged change, a power cut takes
 * nothing that was flushed, and a successor's image stays as it is. And the node ends only for a reason.
 */

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "../request.h"

enum { BLOCK = MANY_ZEROES, BLOCKS = 8, LENGTH = BLOCK * BLOCKS, DEPTH = 4, STEPS = 120, FOREIGN = 255 };

/* For each block, the bytes that its sectors may be filled with. */
typedef struct {
    bool has[BLOCKS][256];
} Values;

static struct slot {
    struct request *rq;
    int block, value;
    /* Whether the block was behind the end of the file, where a discard does nothing. */
    bool is_behind_end;
    /* For a flush: what is durable when it succeeds. */
    Values covered;
} slots[DEPTH];
static BlockDriverState bs;
/* What a read may return, and what the bricks may have after a power cut. */
static Values readable, durable;
static bool is_busy[BLOCKS], is_shared, has_ended, is_verbose;
/* Why the node may end, if it may. */
static const char *reason;
/* Whether another host's writer runs, and the block that it has overwritten, if any. */
static bool has_other;
static int foreign = -1;
/* The image as a successor has left it. */
static unsigned char *taken;
static unsigned state, last_value;

#define NOTE(...) (void)(is_verbose && printf("# " __VA_ARGS__))

static unsigned below(unsigned limit)
{
    return rand_r(&state) / 7 % limit;
}

static bool one_in(unsigned times)
{
    return below(times) == 0;
}

/* The image as a new client reads it. */
static const unsigned char *image(void)
{
    static unsigned char bytes[LENGTH];
    int64_t length;
    const unsigned char *found = fake_image_bytes(IMAGE, &length);

    length = length < LENGTH ? length : LENGTH;
    memcpy(bytes, found, length);
    memset(bytes + length, 0, LENGTH - length);
    return bytes;
}

static void check_block(const char *what, const unsigned char *bytes, int block, const Values *values)
{
    for (int at = 0; block != foreign && !taken && at < BLOCK; at += FAKE_PIECE) {
        if (!values->has[block][bytes[at]]) {
            test_fail(__FILE__, __LINE__, "%s: block %d has %d at %d", what, block, bytes[at], at);
        }
    }
}

static void allow_only(Values *values, int block, int value)
{
    memset(values->has[block], 0, 256);
    values->has[block][value] = true;
}

static void finish(struct slot *slot)
{
    struct request rq = *slot->rq;
    int64_t ret = request_finish(slot->rq);

    NOTE("ends: op %d, block %d, result %d\n", rq.op, slot->block, (int)ret);
    slot->rq = NULL;
    has_ended |= ret == -ENOMEDIUM;
    if (ret) {
        /* Nothing. */
    } else if (rq.op == OP_FLUSH) {
        for (int i = 0; i < BLOCKS * 256; i++) {
            durable.has[i / 256][i % 256] &= slot->covered.has[i / 256][i % 256];
        }
    } else if (rq.op == OP_READ) {
        CHECK(!taken);
        check_block("a read", rq.qiov->iov[0].iov_base, slot->block, &readable);
    } else if (rq.op != OP_DISCARD || !(is_shared || slot->is_behind_end)) {
        allow_only(&readable, slot->block, slot->value);
        if (rq.flags & QBR_REQ_FUA) {
            allow_only(&durable, slot->block, slot->value);
        }
    } else {
        /* A node that shares the image doesn't repeat a discard. */
        for (int value = 0; value < 256; value++) {
            readable.has[slot->block][value] |= durable.has[slot->block][value];
        }
    }
    is_busy[slot->block] &= rq.op == OP_FLUSH;
    qiov_free(rq.qiov);
}

static void settle(double seconds)
{
    clock_pass(seconds);
    for (int i = 0; i < DEPTH; i++) {
        if (slots[i].rq && slots[i].rq->ret != INT_MIN) {
            finish(&slots[i]);
        }
    }
    if (taken && memcmp(taken, image(), LENGTH)) {
        test_fail(__FILE__, __LINE__, "the successor's image has changed");
    }
    if (has_other && foreign >= 0 && fake_image_bytes(IMAGE, NULL)[foreign * BLOCK] != FOREIGN) {
        test_fail(__FILE__, __LINE__, "the other host's block %d is overwritten", foreign);
    }
}

static void start(enum op op, int block)
{
    struct request rq = { .op = op, .bs = &bs, .offset = block * BLOCK, .bytes = BLOCK, .ret = INT_MIN };
    bool changes = op != OP_READ && op != OP_FLUSH;
    struct slot *slot = slots;
    int64_t length;

    while (slot < slots + DEPTH && slot->rq) {
        slot++;
    }
    if (slot == slots + DEPTH || (op != OP_FLUSH && (is_busy[block] || block == foreign))) {
        return;
    }
    *slot = (struct slot){ .block = block, .value = op == OP_WRITE ? 1 + last_value++ % 250 : 0 };
    fake_image_bytes(IMAGE, &length);
    slot->is_behind_end = rq.offset >= length;
    slot->covered = readable;
    rq.flags = changes && op != OP_DISCARD && one_in(6) ? QBR_REQ_FUA : 0;
    rq.flags |= op == OP_ZERO && one_in(2) ? QBR_REQ_MAY_UNMAP : 0;
    rq.qiov = qiov_flat(BLOCK);
    memset(rq.qiov->iov[0].iov_base, slot->value, BLOCK);
    is_busy[block] |= op != OP_FLUSH;
    for (int i = 0; changes && i < DEPTH; i++) {
        readable.has[block][slot->value] = durable.has[block][slot->value] = true;
        slots[i].covered.has[block][slot->value] = true;
    }
    NOTE("starts: op %d, block %d, value %d, flags %u\n", op, block, slot->value, rq.flags);
    slot->rq = request_start(loop_default(), rq);
    settle(0);
}

static void end_calls(void)
{
    for (int count = 0; fake_release(0); count++) {
        CHECK(count < 1000);
        settle(0);
    }
}

/* Ends all calls and requests. */
static void drain(void)
{
    for (int round = 0, is_left = 1; is_left; round++) {
        CHECK(round < 200);
        end_calls();
        settle(round ? 0.25 : 0);
        is_left = fake_wait_for_held(0);
        for (int i = 0; i < DEPTH; i++) {
            is_left |= !!slots[i].rq;
        }
    }
}

static void check_bricks(const char *what, const Values *values)
{
    const unsigned char *bytes = image();

    for (int block = 0; block < BLOCKS; block++) {
        check_block(what, bytes + block * BLOCK, block, values);
    }
}

static void start_other_host(void)
{
    enum fake_writer writer = below(4);
    int block = below(BLOCKS);
    bool writes = !one_in(3) && !is_busy[block];

    if (!fake_other_starts(IMAGE, writer)) {
        return;
    }
    NOTE("another host starts as writer %d, and writes block %d\n", writer, writes ? block : -1);
    has_other = true;
    if (writes) {
        foreign = block;
        fake_image_overwrite(IMAGE, block * BLOCK, BLOCK, FOREIGN);
    }
    if (writer == FAKE_C_DRIVER || (writer == FAKE_SHARER && is_shared)) {
        reason = is_shared ? "a second writer" : reason;
        return;
    }
    reason = "a successor";
    taken = memcpy(malloc(LENGTH), image(), LENGTH);
    /* Only a token outlasts its writer. */
    if (writer != FAKE_MOUNT && one_in(2)) {
        fake_other_ends();
    }
}

static void outage(void)
{
    bool holds_back = one_in(2), bricks_notice = !one_in(4), loses_power = bricks_notice && one_in(2);

    NOTE("outage: holds back %d, bricks notice %d, power cut %d\n", holds_back, bricks_notice, loses_power);
    fake_outage(holds_back, bricks_notice);
    for (int i = 0; i < 7; i++) {
        if (one_in(3)) {
            start(OP_WRITE, below(BLOCKS));
        }
        end_calls();
        settle(0.5);
    }
    end_calls();
    if (loses_power && !taken) {
        if (fake_image_lose_cache(IMAGE, one_in(2) ? UINT32_MAX : rand_r(&state) * 2u) && is_shared) {
            reason = "a power cut below a shared image";
        }
        check_bricks("the bricks after a power cut", &durable);
    }
    if (!has_other && one_in(6)) {
        start_other_host();
    }
    fake_reconnect();
}

static void step(void)
{
    static const enum op ops[] = { OP_WRITE, OP_WRITE, OP_WRITE,   OP_READ,
                                   OP_READ,  OP_ZERO,  OP_DISCARD, OP_FLUSH };
    unsigned what = below(100), index = below(3);

    if (what < 35) {
        start(ops[below(8)], below(BLOCKS));
    } else if (what < 86) {
        NOTE("the call %u ends\n", index);
        (void)(fake_release(index) || fake_release(0));
    } else if (what < 92) {
        NOTE("time passes\n");
        settle(0.05 * (1 + below(30)));
    } else if (what < 95) {
        NOTE("the next call of kind %u fails\n", index);
        fake_next_error(FAKE_PREADV + index, ENOSPC);
    } else if (what < 96) {
        NOTE("the next length is lost\n");
        fake_lose_next_length();
    } else if (what < 99) {
        outage();
    } else if (!has_other) {
        NOTE("a new graph\n");
        drain();
        fake_change_volume(true);
        fake_connect_graph();
        settle(2);
    }
    settle(0);
}

/* Once nothing fails any more, a node without a reason to end has all its data, and its locks. */
static void check_end(void)
{
    drain();
    fake_drop_old_connections();
    if (!taken) {
        fake_other_ends();
        has_other = false;
    }
    for (int i = 0; i < 6; i++) {
        start(OP_FLUSH, 0);
        drain();
    }
    fake_mode(FAKE_ON_THREAD);
    for (enum fake_call call = FAKE_PREADV; call < FAKE_CALLS; call++) {
        fake_next_most(call, SIZE_MAX);
    }
    if (do_flush(&bs)) {
        CHECK(reason);
        return;
    }
    CHECK(!taken);
    for (int block = 0; block < BLOCKS; block++) {
        start(OP_READ, block);
    }
    settle(3);
    fake_image_lose_cache(IMAGE, UINT32_MAX);
    check_bricks("the bricks after a flush", &readable);
    CHECK_TEXT(fake_locks(IMAGE), is_shared ? "101r" : "101r 201r");
}

static void trial(void *seed)
{
    bool has_shards;

    state = (uintptr_t)seed * 2654435761u;
    is_verbose = getenv("QBR_VERBOSE");
    is_shared = one_in(3);
    has_shards = one_in(2);
    NOTE("shared %d, shards %d\n", is_shared, has_shards);
    if (has_shards) {
        fake_shards();
    }
    /* With shards the image grows, as below qcow2. */
    fake_image(IMAGE, has_shards ? BLOCK : LENGTH);
    fake_image_has_cache(IMAGE);
    node_open_ok(&bs, IMAGE_URI, QBR_O_RDWR);
    CHECK_INT(node_writes(&bs, is_shared), 0);
    for (int block = 0; block < BLOCKS; block++) {
        readable.has[block][0] = durable.has[block][0] = true;
    }
    fake_mode(FAKE_WHEN_RELEASED);
    for (int i = 0; i < STEPS && !has_ended; i++) {
        step();
    }
    check_end();
    gluster.close(&bs);
    free(taken);
    messages_forget();
}

__attribute__((constructor)) static void add_trials(void)
{
    uintptr_t first = atoi(getenv("QBR_SEED") ?: "1"), count = atoi(getenv("QBR_SEEDS") ?: "60");
    char *name;

    for (uintptr_t seed = first; seed < first + count; seed++) {
        CHECK(asprintf(&name, "gluster_survives_outages_with_seed_%lu", (unsigned long)seed) > 0);
        test_add(name, trial, (void *)seed);
    }
}
