/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Source: RBD format document, sections 11.3 and 11.5. */

#include "operator.h"

#include <stdatomic.h>

enum { PROGRESS = 4, COMPLETE = 5, FOR_EVER = 1000000 };

static void put(struct order *order, const void *bytes, size_t length)
{
    uint32_t body;

    memcpy(order->bytes + order->length, bytes, length);
    order->length += length;
    body = order->length - 6;
    memcpy(order->bytes + 2, &body, sizeof(body));
}

#define PUT(order, type, value) put(order, &(type) { value }, sizeof(type))

static void put_text(struct order *order, const char *text)
{
    PUT(order, uint32_t, strlen(text));
    put(order, text, strlen(text));
}

static void put_id(struct order *order)
{
    PUT(order, uint64_t, CEPH_STRANGER);
    PUT(order, uint64_t, 77);
    PUT(order, uint64_t, order->number);
}

static void put_snapshot(struct order *order, const char *name, uint32_t kind)
{
    static const unsigned char primary[30];
    struct order members = { .length = 6, .bytes = { 1, 1 } };

    put_text(order, name);
    PUT(&members, uint32_t, kind);
    if (kind == 1) {
        PUT(&members, uint64_t, 2);
        put_text(&members, "group");
        put_text(&members, "group-snapshot");
    } else if (kind == 3) {
        put(&members, primary, sizeof(primary));
    }
    put(order, members.bytes, members.length);
}

static struct order begin(uint32_t operation)
{
    static _Atomic uint64_t last;
    struct order order = { .bytes = { 7, 1 }, .length = 6, .number = ++last };

    PUT(&order, uint32_t, operation);
    return order;
}

static struct order with_id(struct order order)
{
    put_id(&order);
    return order;
}

struct order order_flatten(void)
{
    return with_id(begin(6));
}

struct order order_resize(uint64_t size, bool allow_shrink)
{
    struct order order = begin(7);

    PUT(&order, uint64_t, size);
    put_id(&order);
    PUT(&order, uint8_t, allow_shrink);
    return order;
}

struct order order_snap_create(const char *name, uint32_t kind, uint64_t flags)
{
    struct order order = begin(8);

    put_snapshot(&order, name, kind);
    put_id(&order);
    PUT(&order, uint64_t, flags);
    return order;
}

struct order order_snap_remove(const char *name, uint32_t kind)
{
    struct order order = begin(9);

    put_snapshot(&order, name, kind);
    return with_id(order);
}

struct order order_snap_rename(uint64_t id, const char *name)
{
    struct order order = begin(11);

    PUT(&order, uint64_t, id);
    put_snapshot(&order, name, 0);
    return with_id(order);
}

struct order order_snap_protect(const char *name, bool protect)
{
    struct order order = begin(protect ? 12 : 13);

    put_snapshot(&order, name, 0);
    return with_id(order);
}

struct order order_migrate(void)
{
    return with_id(begin(16));
}

struct order order_rebuild(void)
{
    return with_id(begin(10));
}

struct order order_rename(const char *name)
{
    struct order order = begin(14);

    put_text(&order, name);
    return with_id(order);
}

struct order order_features(uint64_t features, bool enable)
{
    struct order order = begin(15);

    PUT(&order, uint64_t, features);
    PUT(&order, uint8_t, enable);
    return with_id(order);
}

struct order order_sparsify(uint64_t block)
{
    struct order order = with_id(begin(17));

    PUT(&order, uint64_t, block);
    return order;
}

struct order order_metadata(const char *key, const char *value)
{
    struct order order = begin(20);

    put_text(&order, key);
    PUT(&order, uint8_t, value != NULL);
    if (value) {
        put_text(&order, value);
    }
    return with_id(order);
}

int order_send(const struct order *order)
{
    int answer;

    return ceph_ask(ceph_header(IMAGE), order->bytes, order->length, &answer) ? answer : NO_OWNER;
}

/* How many notifications of that operation there are about a request; see ceph_sent(). */
static unsigned news(const struct order *order, uint32_t operation, void *rest, size_t size, unsigned count,
                     unsigned milliseconds)
{
    struct order start = { .length = 6, .number = order->number };

    PUT(&start, uint32_t, operation);
    put_id(&start);
    return ceph_sent(start.bytes + 6, start.length - 6, rest, size, count, milliseconds);
}

int order_result(const struct order *order, unsigned count)
{
    int32_t result;

    CHECK_INT(news(order, COMPLETE, &result, sizeof(result), count, FOR_EVER), count);
    return result;
}

int order_run(struct order order)
{
    int32_t result;

    while (!(result = order_send(&order)) && !news(&order, COMPLETE, &result, sizeof(result), 1, 200)) {
    }
    return result;
}

void order_progress(const struct order *order, uint64_t done_and_total[2])
{
    CHECK(news(order, PROGRESS, done_and_total, 2 * sizeof(uint64_t), 1, FOR_EVER));
}
