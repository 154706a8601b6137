/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Seeded trials of the rule of one writer, on the simulated clock. The judge is QEMU's lock on a file, in
 * both directions: a writer is refused if, and only if, an earlier one is there and one of the two doesn't
 * share. An export counts from its first write.
 *
 * QBR_SEEDS is the number of trials, and QBR_SEED the first one. With QBR_STEPS=1 a trial prints its steps.
 */

#include "map.h"

#define NOTE(...) (void)(getenv("QBR_STEPS") && printf("# " __VA_ARGS__))

enum { NODES = 4, STEPS = 30, BLOCK = 4096 };
enum kind { ALONE, SHARING, EXPORT, KINDS };
/* An IDLE export has yet to write. A writer that is OUT has lost the disk to another one. */
enum state { CLOSED, UNPLUGGED, IDLE, WRITES, OUT };

static struct node {
    BlockDriverState bs;
    uint64_t client;
    enum kind kind;
    enum state state;
    int flags;
    /* It is OUT, and has been a writer. */
    bool is_fenced;
    /* It is OUT, and was IDLE. So it has nothing that a new connection could overwrite. */
    bool may_return;
    bool is_away;
} nodes[NODES];
static const char *const kinds[KINDS] = { "a VM", "a VM that shares", "an export" };
static unsigned seed, writes;
static bool has_lock;

#define EACH(it) for (struct node *it = nodes; it < nodes + NODES; it++)

static unsigned below(unsigned limit)
{
    return rand_r(&seed) / 7 % limit;
}

static int number(const struct node *node)
{
    return node - nodes;
}

static uint64_t shared_by(const struct node *node)
{
    return QBR_PERM_CONSISTENT_READ | (node->kind == ALONE ? 0 : QBR_PERM_WRITE);
}

static bool conflicts(const struct node *node, const struct node *other)
{
    return has_lock && other != node && other->state == WRITES &&
           (other->kind == ALONE || node->kind == ALONE);
}

/* What a writer gets that asks now. A rival that is away can't refuse it. */
static int verdict(const struct node *node)
{
    EACH(other) {
        if (conflicts(node, other) && !other->is_away) {
            return -EROFS;
        }
    }
    return 0;
}

static void open_node(struct node *node, enum kind kind, int flags)
{
    *node = (struct node) { .kind = kind, .state = UNPLUGGED };
    node->flags = QBR_O_RDWR | (below(2) ? QBR_O_NOCACHE : QBR_O_NO_FLUSH);
    rbd_open_ok(&node->bs, IMAGE_OPTIONS, node->flags | flags);
    node->client = ceph_last_client();
}

static void close_node(struct node *node)
{
    NOTE("%d closes\n", number(node));
    rbd.close(&node->bs);
    *node = (struct node) { 0 };
}

static void plug(struct node *node)
{
    int expected = node->kind == EXPORT ? 0 : verdict(node);

    NOTE("%d gets %s\n", number(node), kinds[node->kind]);
    CHECK_INT((node->kind == EXPORT ? rbd_attach : rbd_plug)(&node->bs, shared_by(node)), expected);
    node->state = expected ? UNPLUGGED : node->kind == EXPORT ? IDLE : WRITES;
    clock_pass(0);
}

static void write_block(struct node *node)
{
    int ret;

    NOTE("%d writes\n", number(node));
    ret = rbd_write_at(&node->bs, 0, BLOCK, ++writes);
    if (node->state == OUT) {
        CHECK(ret == -EROFS || ret == -ESHUTDOWN);
        CHECK(!node->is_fenced || (rbd_flush(&node->bs) && rbd.inactivate(&node->bs)));
        return;
    }
    CHECK_INT(ret, node->state == IDLE ? verdict(node) : 0);
    node->state = ret ? IDLE : WRITES;
    EACH(other) {
        bool is_neighbour = other->state == WRITES || (other->state == IDLE && !verdict(other));

        if (!ret && is_neighbour && !other->is_away && !conflicts(node, other)) {
            check_image(&other->bs, 0, BLOCK, writes);
        }
    }
}

/* The discard may be acknowledged early, and its OSD is slow. It must not undo the next write of anybody. */
static void discard_and_write(struct node *node, struct node *writer)
{
    NOTE("%d discards\n", number(node));
    ceph_mode(CEPH_REMOVE, CEPH_WHEN_RELEASED);
    outage_ends_after(1);
    CHECK_INT(rbd_discard(&node->bs, 0, OBJECT), 0);
    write_block(writer);
    clock_pass(2);
    ceph_mode(CEPH_REMOVE, CEPH_ON_THREAD);
    if (writer->state == WRITES) {
        check_image(&writer->bs, 0, BLOCK, writes);
    }
}

/* The VM is migrated, or is saved and later restored. Another writer may start in between. */
static void migrate(struct node *source, struct node *target, struct node *third)
{
    unsigned outcome = below(3);
    int expected;

    NOTE("%d migrates to %d: %u\n", number(source), number(target), outcome);
    open_node(target, source->kind, QBR_O_INACTIVE);
    if (source->kind == ALONE && has_lock && !below(4)) {
        NOTE("the target is activated too early\n");
        CHECK_INT(rbd_activate(&target->bs, shared_by(target), true), -EROFS);
    }
    CHECK_INT(rbd_inactivate(&source->bs), 0);
    source->state = UNPLUGGED;
    clock_pass(below(2));
    if (third->state == CLOSED && !below(3)) {
        open_node(third, below(2) ? ALONE : SHARING, 0);
        plug(third);
    }
    expected = verdict(target);
    if (outcome) {
        CHECK_INT(rbd_activate(&target->bs, shared_by(target), true), expected);
        clock_pass(below(3));
    }
    if (outcome == 1 && !expected) {
        target->state = WRITES;
        write_block(target);
        expected = verdict(source);
        CHECK(!expected || rbd_activate(&source->bs, shared_by(source), false) == expected);
        close_node(source);
        return;
    }
    /* The target has never run. */
    CHECK_INT(rbd_activate(&source->bs, shared_by(source), false), expected);
    source->state = expected ? UNPLUGGED : WRITES;
    clock_pass(3);
    if (outcome && !expected && conflicts(target, source)) {
        target->state = OUT;
        write_block(target);
    }
    close_node(target);
    if (expected) {
        close_node(source);
    }
}

/* A node without a writer has librbd's manners: it asks nobody, and takes the lock. */
static void borrow_lock(BlockDriverState *tool)
{
    NOTE("a tool borrows the lock\n");
    rbd_open_ok(tool, IMAGE_OPTIONS, QBR_O_RDWR);
    rbd_become_writer(tool);
    clock_pass(below(3));
}

/* Such a VM takes the lock from a dead export, which may have got it from a tool. */
static bool has_lone_vm(void)
{
    EACH(node) {
        if (node->kind == ALONE && node->state == WRITES) {
            return true;
        }
    }
    return false;
}

/* One node is away, for longer than its watch lasts or not. Another one starts meanwhile. */
static void outage(struct node *old, struct node *new)
{
    bool is_long = below(2), is_frozen = is_long ? below(2) : true, is_lent = !below(3), is_owner;
    BlockDriverState tool = { 0 };

    if (is_lent) {
        borrow_lock(&tool);
    }
    is_owner = has_lock && ceph_lock_holder(IMAGE) == old->client;
    NOTE("%d is %s for %s, %s the lock\n", number(old), is_frozen ? "frozen" : "cut off",
         is_long ? "long" : "a moment", is_owner ? "with" : "without");
    CHECK_INT(rbd_flush(&old->bs), 0);
    (is_frozen ? ceph_freeze : ceph_cut_off)(old->client);
    old->is_away = true;
    clock_pass(is_long ? 40 : 2);
    open_node(new, below(KINDS), 0);
    plug(new);
    if (new->state != UNPLUGGED && (is_long || !is_owner) && below(2)) {
        write_block(new);
    }
    clock_pass(5);
    if (is_owner && ceph_lock_holder(IMAGE) != old->client) {
        /* Only a VM that doesn't share, or a write, may do that. */
        CHECK(is_long && (new->state == WRITES || (old->state == IDLE && has_lone_vm())));
        old->is_fenced = old->state == WRITES;
        old->may_return = old->state == IDLE;
        old->state = OUT;
        if (below(2)) {
            ceph_unblock(old->client);
        }
    } else if (new->state == WRITES && conflicts(new, old)) {
        CHECK(!is_owner || !is_long || new->kind != ALONE);
        (is_owner ? new : old)->state = OUT;
    }
    ceph_return(old->client);
    old->is_away = false;
    clock_pass(12);
    if (is_lent) {
        rbd.close(&tool);
    }
}

static void reopen(struct node *node)
{
    BDRVReopenState state = { .bs = &node->bs, .flags = node->flags };

    NOTE("%d is reopened\n", number(node));
    if (!rbd.reopen_prepare(&state, NULL, NULL)) {
        rbd.reopen_commit(&state);
        node->state = node->may_return ? IDLE : node->state;
        node->may_return = false;
    } else {
        CHECK_INT(node->state, OUT);
    }
}

static void step(void)
{
    static const char steps[] = "wwwwwcccddpmmooulbrt";
    struct node *node = &nodes[below(NODES)], *other = &nodes[below(NODES)];
    char what = steps[below(strlen(steps))];
    BlockDriverState tool = { 0 };

    if (node->state == CLOSED) {
        open_node(node, below(KINDS), 0);
        plug(node);
    } else if (what == 'w' && node->state != UNPLUGGED) {
        write_block(node);
    } else if (what == 'd' && node->state == WRITES) {
        discard_and_write(node, other->state >= IDLE ? other : node);
    } else if (what == 'c') {
        close_node(node);
    } else if (what == 'p' && node->state == UNPLUGGED) {
        plug(node);
    } else if (what == 'u' && (node->state == WRITES || node->state == IDLE)) {
        NOTE("%d is unplugged\n", number(node));
        CHECK_INT(rbd_flush(&node->bs), 0);
        rbd_unplug(&node->bs);
        node->state = UNPLUGGED;
    } else if (what == 'm' && node->state == WRITES && node->kind != EXPORT && other->state == CLOSED) {
        migrate(node, other, &nodes[below(NODES)]);
    } else if (what == 'o' && (node->state == WRITES || node->state == IDLE) && other->state == CLOSED) {
        outage(node, other);
    } else if (what == 'l') {
        borrow_lock(&tool);
        rbd.close(&tool);
    } else if (what == 'b') {
        NOTE("all watches break\n");
        ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
        clock_pass(below(3));
    } else if (what == 'r') {
        reopen(node);
    } else if (what == 't') {
        clock_pass(11);
    }
    clock_pass(0);
    EACH(one) {
        CHECK(one->state != OUT || !has_lock || ceph_lock_holder(IMAGE) != one->client);
    }
}

static void trial(void *first)
{
    seed = (uintptr_t)first * 2654435761u;
    setvbuf(stdout, NULL, _IOLBF, 0);
    has_lock = below(5);
    ceph_notifications_time_out((uintptr_t)first % 2);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, has_lock ? MAPPED : CEPH_LAYERING);
    for (int i = 0; i < STEPS; i++) {
        step();
    }
    EACH(node) {
        if (node->state == WRITES || node->state == OUT) {
            write_block(node);
        }
    }
    EACH(node) {
        if (node->state != CLOSED) {
            close_node(node);
        }
    }
    ceph_wait_for_no_client();
    messages_forget();
}

__attribute__((constructor)) static void add_trials(void)
{
    uintptr_t first = atoi(getenv("QBR_SEED") ?: "1"), count = atoi(getenv("QBR_SEEDS") ?: "20");

    for (uintptr_t number = first; number < first + count; number++) {
        char *name;

        if (asprintf(&name, "rbd_writers_are_judged_as_on_a_file_with_seed_%lu", number) > 0) {
            test_add(name, trial, (void *)number);
        }
    }
}
