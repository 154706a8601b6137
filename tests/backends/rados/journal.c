/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Methods of the class "journal", as far as the archive calls them. Source: RBD format document,
 * section 22.4.
 */

#include <stdio.h>
#include <stdlib.h>

#include "encoding.h"

struct journal *journal_of(const char *image)
{
    char name[MAX_NAME];
    struct object *object;

    snprintf(name, sizeof(name), "journal.%s", image);
    object = store_find(2, "", name);
    return object && object->length ? (struct journal *)object->data : NULL;
}

struct reader *journal_reader(struct journal *journal, const char *id)
{
    unsigned i;

    for (i = 0; i < journal->readers; i++) {
        if (!strcmp(journal->reader[i].id, id)) {
            return &journal->reader[i];
        }
    }
    return NULL;
}

static struct reader *take_reader(struct journal *journal, struct input *in)
{
    char id[MAX_NAME];

    take_text(in, id);
    return journal_reader(journal, id);
}

static struct blob take_blob(struct input *in)
{
    struct input bytes = take_bytes(in);
    struct blob blob = { .length = bytes.left };

    if (bytes.left > sizeof(blob.data)) {
        abort();
    }
    take(&bytes, blob.data, blob.length);
    return blob;
}

static void put_blob(struct bytes *out, const struct blob *blob)
{
    bytes_u32(out, blob->length);
    bytes_put(out, blob->data, blob->length);
}

/* --- Reading -------------------------------------------------------------------------------------------- */

/* The clients have registered in the order of their names, and fit one page. */
static int client_list(const struct journal *journal, struct bytes *out)
{
    unsigned i, j;

    bytes_u32(out, journal->readers);
    for (i = 0; i < journal->readers; i++) {
        const struct reader *reader = &journal->reader[i];
        size_t client = begin(out, 1), position, place;

        bytes_text(out, reader->id);
        put_blob(out, &reader->data);
        position = begin(out, 1);
        bytes_u32(out, reader->position.count);
        for (j = 0; j < reader->position.count; j++) {
            place = begin(out, 1);
            bytes_put(out, &reader->position.at[j], sizeof(struct place));
            end(out, place);
        }
        end(out, position);
        bytes_u8(out, reader->state);
        end(out, client);
    }
    return 0;
}

/* Leaves out the tags before the oldest one in the client's position. */
static int tag_list(struct journal *journal, struct input *in, struct bytes *out)
{
    uint64_t after = take_u64(in), most = take_u64(in), first = UINT64_MAX, id;
    const struct reader *reader = take_reader(journal, in);
    uint32_t count = 0, i;

    if (!reader) {
        return -ENOENT;
    }
    for (i = 0; i < reader->position.count; i++) {
        first = reader->position.at[i].tag < first ? reader->position.at[i].tag : first;
    }
    bytes_u32(out, 0);
    for (id = reader->position.count ? first : 0; id < journal->tags && count < most; id++) {
        if (!after || id > after) {
            size_t tag = begin(out, 1);

            bytes_u64(out, id);
            bytes_u64(out, 0);
            put_blob(out, &journal->tag[id]);
            end(out, tag);
            count++;
        }
    }
    memcpy(out->data, &count, sizeof(count));
    return 0;
}

static int read_method(struct journal *journal, const char *method, struct input *in, struct bytes *out)
{
    const struct {
        const char *name;
        const void *value;
        size_t size;
    } numbers[] = {
        { "get_order", &journal->order, 1 },
        { "get_splay_width", &journal->splay_width, 1 },
        { "get_pool_id", &journal->pool, 8 },
        { "get_minimum_set", &journal->minimum_set, 8 },
        { "get_active_set", &journal->active_set, 8 },
        { "get_next_tag_tid", &journal->tags, 8 },
    };
    unsigned i;

    for (i = 0; i < sizeof(numbers) / sizeof(numbers[0]); i++) {
        if (!strcmp(numbers[i].name, method)) {
            bytes_put(out, numbers[i].value, numbers[i].size);
            return 0;
        }
    }
    if (!strcmp(method, "client_list")) {
        return client_list(journal, out);
    }
    return !strcmp(method, "tag_list") ? tag_list(journal, in, out) : -EOPNOTSUPP;
}

/* --- Changing ------------------------------------------------------------------------------------------- */

static int create(struct object *object, struct input *in)
{
    struct journal journal = { .order = take_u8(in) };

    journal.splay_width = take_u8(in);
    journal.pool = take_u64(in);
    if (object->length) {
        return -EEXIST;
    }
    store_write(object, 0, &journal, sizeof(journal));
    return 0;
}

static int tag_create(struct object *object, struct input *in)
{
    struct journal *journal = (struct journal *)object->data;
    uint64_t id = take_u64(in), class = take_u64(in);
    struct blob data = take_blob(in);

    if (id != journal->tags) {
        return id < journal->tags ? -EEXIST : -ESTALE;
    }
    if (class != (id ? 0 : UINT64_MAX)) {
        return -EINVAL;
    }
    journal->tags++;
    store_write(object, sizeof(*journal) + id * sizeof(data), &data, sizeof(data));
    return 0;
}

static int client_register(struct journal *journal, struct input *in)
{
    char id[MAX_NAME];
    struct reader *reader = &journal->reader[journal->readers];

    take_text(in, id);
    if (journal_reader(journal, id)) {
        return -EEXIST;
    }
    if (++journal->readers > sizeof(journal->reader) / sizeof(*reader)) {
        abort();
    }
    snprintf(reader->id, sizeof(reader->id), "%.31s", id);
    reader->data = take_blob(in);
    return 0;
}

static int client_commit(struct journal *journal, struct input *in)
{
    struct reader *reader = take_reader(journal, in);
    struct input places = take_versioned(in), place;
    struct position position = { .count = take_u32(&places) };
    unsigned i;

    if (position.count > journal->splay_width || position.count > MAX_SPLAY) {
        return -EINVAL;
    }
    if (!reader) {
        return -ENOENT;
    }
    for (i = 0; i < position.count; i++) {
        place = take_versioned(&places);
        take(&place, &position.at[i], sizeof(struct place));
    }
    reader->position = position;
    return 0;
}

static int client_update_state(struct journal *journal, struct input *in)
{
    struct reader *reader = take_reader(journal, in);

    if (!reader) {
        return -ENOENT;
    }
    reader->state = take_u8(in);
    return 0;
}

/* Raises one of the two sets, which stay in their order. */
static int raise_set(struct journal *journal, uint64_t *set, struct input *in)
{
    uint64_t old = *set;

    *set = take_u64(in);
    if (journal->minimum_set > journal->active_set) {
        return -EINVAL;
    }
    return *set < old ? -ESTALE : 0;
}

static int write_method(struct object *object, const char *method, struct input *in)
{
    struct journal *journal = (struct journal *)object->data;

    if (!strcmp(method, "create")) {
        return create(object, in);
    }
    if (!object->length) {
        return -ENOENT;
    }
    if (!strcmp(method, "tag_create")) {
        return tag_create(object, in);
    }
    if (!strcmp(method, "client_register")) {
        return client_register(journal, in);
    }
    if (!strcmp(method, "client_commit")) {
        return client_commit(journal, in);
    }
    if (!strcmp(method, "client_update_state")) {
        return client_update_state(journal, in);
    }
    if (!strcmp(method, "set_active_set")) {
        return raise_set(journal, &journal->active_set, in);
    }
    return !strcmp(method, "set_minimum_set") ? raise_set(journal, &journal->minimum_set, in) : -EOPNOTSUPP;
}

int journal_call(struct object *object, const char *method, struct bytes input, struct bytes *reply,
                 bool may_change)
{
    struct input in = { .at = input.data, .left = input.length };
    int ret;

    if (may_change) {
        ret = write_method(object, method, &in);
    } else {
        ret = object->length ? read_method((struct journal *)object->data, method, &in, reply) : -ENOENT;
    }
    return in.short_of ? -EINVAL : ret;
}
