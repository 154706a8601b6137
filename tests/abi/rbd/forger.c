/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */

#include "forger.h"

#include <pthread.h>
#include <stdlib.h>

#include "../../backends/rados/encoding.h"

enum { MAX_FORGERIES = 32, PAGE = 64, CHAIN = 2000 };

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
/* Protected by the lock. */
static struct forgery forgeries[MAX_FORGERIES];
static unsigned count, steps, most_steps;
static struct {
    char header[MAX_NAME];
    uint64_t size, last;
} chain;
/* The memory of the forgeries that this file has made; it stays until the test ends. */
static struct bytes made[MAX_FORGERIES];
static unsigned made_count;

static void answer(struct ceph_step *step, struct bytes bytes)
{
    free(step->bytes);
    step->bytes = bytes.data;
    step->length = bytes.length;
    step->error = 0;
}

static void apply(const struct forgery *forgery, struct ceph_step *step)
{
    size_t at = step->length ? forgery->offset % step->length : 0, left = step->length - at;
    struct bytes all = { .length = 0 };

    switch (forgery->kind) {
    case FORGE_NUMBER:
    case FORGE_BITS:
        for (size_t i = 0; i < forgery->size && i < left; i++) {
            step->bytes[at + i] =
                (forgery->kind == FORGE_BITS ? step->bytes[at + i] : 0) | forgery->value >> 8 * i;
        }
        break;
    case FORGE_CUT:
        step->length = at;
        break;
    case FORGE_ALL:
        bytes_put(&all, forgery->bytes, forgery->size);
        answer(step, all);
        break;
    case FORGE_ERROR:
        step->error = forgery->value;
        break;
    }
}

/*
 * The header with the endless parents has each snapshot that is asked for, and names the next one as its
 * parent.
 */
static void continue_chain(struct ceph_step *step)
{
    uint64_t id = take_u64(&(struct input) { .at = step->input, .left = step->input_length });
    struct bytes out = { .length = 0 };
    size_t start;

    if (!strcmp(step->method, "get_snapcontext")) {
        bytes_u64(&out, CHAIN);
        bytes_u32(&out, CHAIN);
        for (uint64_t next = CHAIN; next; next--) {
            bytes_u64(&out, next);
        }
    } else if (!strcmp(step->method, "parent_get")) {
        start = begin(&out, 1);
        bytes_u64(&out, 2);
        bytes_text(&out, "");
        bytes_text(&out, strchr(chain.header, '.') + 1);
        bytes_u64(&out, chain.last++ % (CHAIN - 1) + 2);
        end(&out, start);
    } else if (!strcmp(step->method, "snapshot_get")) {
        start = begin(&out, 1);
        bytes_u64(&out, id);
        bytes_put(&out, "\1\1\4\0\0\0\0\0\0\0", 10);
        bytes_text(&out, "link");
        bytes_u64(&out, chain.size);
        bytes_put(&out, (char[12]) { 0 }, 12);
        end(&out, start);
    } else if (!strcmp(step->method, "parent_overlap_get")) {
        bytes_u8(&out, 1);
        bytes_u64(&out, chain.size);
    } else if (!strcmp(step->method, "get_flags") || !strcmp(step->method, "get_protection_status")) {
        bytes_u64(&out, 0);
    } else {
        return;
    }
    answer(step, out);
}

static void on_step(struct ceph_step *step)
{
    pthread_mutex_lock(&lock);
    if (++steps > most_steps) {
        test_fail(__FILE__, __LINE__, "more than %u steps; the last is '%s' of %s", most_steps, step->method,
                  step->object);
    }
    /* The fake library would take longer for such a map than the archive for all the rest. */
    if (!strcmp(step->method, "object_map_resize") &&
        take_u64(&(struct input){ .at = step->input, .left = 8 }) >> 16) {
        step->error = EINVAL;
    }
    if (!strcmp(step->object, chain.header)) {
        continue_chain(step);
    }
    for (struct forgery *forgery = forgeries; forgery < forgeries + count; forgery++) {
        if (!strcmp(forgery->method, step->method) &&
            (!forgery->object || strstr(step->object, forgery->object))) {
            apply(forgery, step);
            if (forgery->times && !--forgery->times) {
                forgery->method = "";
            }
        }
    }
    pthread_mutex_unlock(&lock);
}

void forger_start(size_t mebibytes, unsigned most)
{
    most_steps = most;
    memory_limit(mebibytes << 20);
    ceph_forge(on_step);
}

void forger_renew(void)
{
    pthread_mutex_lock(&lock);
    steps = 0;
    pthread_mutex_unlock(&lock);
}

void forge(struct forgery forgery)
{
    pthread_mutex_lock(&lock);
    CHECK(count < MAX_FORGERIES);
    forgeries[count++] = forgery;
    pthread_mutex_unlock(&lock);
}

void forger_forget(void)
{
    pthread_mutex_lock(&lock);
    count = steps = *chain.header = 0;
    pthread_mutex_unlock(&lock);
}

void forge_number(const char *object, const char *method, uint64_t value)
{
    forge((struct forgery){
        .method = method, .object = object, .kind = FORGE_NUMBER, .size = sizeof(value), .value = value });
}

/* Keeps @bytes until the test ends. */
static const void *keep(struct bytes bytes)
{
    CHECK(made_count < MAX_FORGERIES);
    made[made_count++] = bytes;
    return bytes.data;
}

void forge_migration(const char *image, const char *source, uint64_t size, unsigned snapshots)
{
    struct bytes out = { .length = 0 }, name = { .length = 0 };
    size_t start = begin(&out, 2);
    const char *header = ceph_header(image);
    uint64_t *ids = calloc(snapshots + 1, 16);

    bytes_put(&name, header, strlen(header) + 1);
    header = keep(name);
    bytes_u8(&out, CEPH_TARGET);
    bytes_u64(&out, 2);
    bytes_text(&out, "");
    bytes_text(&out, source);
    bytes_text(&out, source);
    bytes_u32(&out, snapshots);
    for (uint64_t id = 1; id <= snapshots; id++) {
        ids[2 * id - 2] = ids[2 * id - 1] = id;
    }
    /* In one piece: under AddressSanitizer each bytes_put() copies the whole buffer. */
    bytes_put(&out, ids, (size_t)snapshots * 16);
    free(ids);
    bytes_u64(&out, size);
    bytes_put(&out, (uint8_t[]) { false, false, CEPH_PREPARED }, 3);
    bytes_text(&out, "");
    end(&out, start);
    forge((struct forgery){ .method = "migration_get",
                            .object = header,
                            .kind = FORGE_ALL,
                            .bytes = keep(out),
                            .size = out.length });
    forge((struct forgery){
        .method = "get_features", .object = header, .kind = FORGE_BITS, .size = 8, .value = CEPH_MIGRATING });
}

void forge_endless_parents(const char *image, uint64_t size)
{
    const char *header = ceph_header(image);

    pthread_mutex_lock(&lock);
    snprintf(chain.header, sizeof(chain.header), "%s", header);
    chain.size = size;
    pthread_mutex_unlock(&lock);
}

void forge_endless_list(const char *method, size_t padding)
{
    struct bytes out = { .length = 0 };
    char *text = calloc(1, padding + sizeof("conf_x"));

    memset(stpcpy(text, "conf_x"), 'x', padding);
    bytes_u32(&out, PAGE);
    for (unsigned i = 0; i < PAGE; i++) {
        size_t start;

        if (!strcmp(method, "tag_list")) {
            start = begin(&out, 1);
            bytes_put(&out, (char[24]) { [16] = 4 }, 24);
            end(&out, start);
        } else if (!strcmp(method, "client_list")) {
            start = begin(&out, 1);
            bytes_text(&out, text);
            bytes_put(&out, (char[15]) { [4] = 1, [5] = 1, [6] = 4 }, 15);
            end(&out, start);
        } else {
            bytes_text(&out, text);
        }
        if (!strcmp(method, "metadata_list")) {
            bytes_text(&out, "");
        }
    }
    free(text);
    forge((struct forgery) { .method = method, .kind = FORGE_ALL, .bytes = keep(out), .size = out.length });
}
