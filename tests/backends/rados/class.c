/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Methods of the class "rbd", as far as the archive calls them. */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "encoding.h"

/* --- Encoding ------------------------------------------------------------------------------------------- */

void bytes_put(struct bytes *bytes, const void *data, size_t length)
{
    bytes->data = realloc(bytes->data, bytes->length + length + 1);
    memcpy(bytes->data + bytes->length, data, length);
    bytes->length += length;
}

void bytes_u8(struct bytes *bytes, uint8_t value)
{
    bytes_put(bytes, &value, 1);
}

/* The machine is a little-endian one, as the format. */
void bytes_u32(struct bytes *bytes, uint32_t value)
{
    bytes_put(bytes, &value, sizeof(value));
}

void bytes_u64(struct bytes *bytes, uint64_t value)
{
    bytes_put(bytes, &value, sizeof(value));
}

void bytes_text(struct bytes *bytes, const char *text)
{
    bytes_u32(bytes, strlen(text));
    bytes_put(bytes, text, strlen(text));
}

/* --- Headers -------------------------------------------------------------------------------------------- */

struct header *class_new_header(uint64_t size, uint8_t order, uint64_t features, const char *prefix)
{
    struct header *header = calloc(1, sizeof(*header));

    header->size = size;
    header->order = order;
    header->features = features;
    header->data_pool = -1;
    header->snapshot_limit = UINT64_MAX;
    header->unit = (uint64_t)1 << order;
    header->count = 1;
    snprintf(header->prefix, sizeof(header->prefix), "%s", prefix);
    return header;
}

static struct snapshot *snapshot_of(struct header *header, uint64_t id)
{
    unsigned i;

    for (i = 0; i < header->snapshots; i++) {
        if (header->snapshot[i].id == id) {
            return &header->snapshot[i];
        }
    }
    return NULL;
}

static int get_size(struct header *header, struct snapshot *snapshot, struct input *in, struct bytes *out)
{
    (void)in;
    bytes_u8(out, header->order);
    bytes_u64(out, snapshot ? snapshot->size : header->size);
    return 0;
}

static int get_features(struct header *header, struct snapshot *snapshot, struct input *in, struct bytes *out)
{
    bool read_only = in->left && take_u8(in);

    (void)snapshot;
    bytes_u64(out, header->features);
    /* Unknown ones must be understood by everybody. */
    bytes_u64(out, header->features & (read_only ? ~(uint64_t)0xfff | 0x883 : ~(uint64_t)0));
    return 0;
}

static int get_flags(struct header *header, struct snapshot *snapshot, struct input *in, struct bytes *out)
{
    (void)in;
    bytes_u64(out, snapshot ? snapshot->flags : header->flags);
    return 0;
}

static int parent_overlap_get(struct header *header, struct snapshot *snapshot, struct input *in,
                              struct bytes *out)
{
    uint64_t overlap = snapshot ? snapshot->overlap : header->overlap;

    (void)in;
    bytes_u8(out, overlap != 0);
    if (overlap) {
        bytes_u64(out, overlap);
    }
    return 0;
}

/* As before Nautilus. */
static int get_parent(struct header *header, struct snapshot *snapshot, struct input *in, struct bytes *out)
{
    uint64_t overlap = snapshot ? snapshot->overlap : header->overlap;

    (void)in;
    bytes_u64(out, overlap ? 2 : (uint64_t)-1);
    bytes_text(out, overlap ? header->parent : "");
    bytes_u64(out, overlap ? header->parent_snapshot : NO_SNAP);
    bytes_u64(out, overlap);
    return 0;
}

static int get_protection_status(struct header *header, struct snapshot *snapshot, struct input *in,
                                 struct bytes *out)
{
    (void)header;
    (void)in;
    if (!snapshot) {
        return -EINVAL;
    }
    bytes_u8(out, snapshot->protection);
    return 0;
}

static uint8_t mirror_state[2] = { 0, true };

void ceph_mirror_state(uint8_t state, bool is_complete)
{
    ceph_acquire();
    mirror_state[0] = state;
    mirror_state[1] = is_complete;
    ceph_release_lock();
}

static void put_kind(struct bytes *out, const struct snapshot *snapshot)
{
    size_t start = begin(out, 1);

    bytes_u32(out, snapshot->kind);
    if (snapshot->kind == 1) {
        bytes_u64(out, 2);
        bytes_text(out, "group");
        bytes_text(out, "group-snapshot");
    } else if (snapshot->kind == 2) {
        bytes_text(out, snapshot->original);
        bytes_u32(out, 0);
    } else if (snapshot->kind == 3) {
        bytes_put(out, mirror_state, sizeof(mirror_state));
    }
    end(out, start);
}

static int snapshot_get(struct header *header, struct snapshot *snapshot, struct input *in, struct bytes *out)
{
    size_t start;

    (void)header;
    (void)in;
    if (!snapshot) {
        return -EINVAL;
    }
    start = begin(out, 1);
    bytes_u64(out, snapshot->id);
    put_kind(out, snapshot);
    bytes_text(out, snapshot->name);
    bytes_u64(out, snapshot->size);
    bytes_u64(out, 0);
    bytes_u32(out, snapshot->children);
    end(out, start);
    return 0;
}

/* Getters that take the number of a snapshot, or none for the image itself. */
static const struct {
    const char *name;
    int (*call)(struct header *header, struct snapshot *snapshot, struct input *in, struct bytes *out);
} getters[] = {
    { "get_size", get_size },
    { "get_features", get_features },
    { "get_flags", get_flags },
    { "parent_overlap_get", parent_overlap_get },
    { "get_parent", get_parent },
    { "get_protection_status", get_protection_status },
    { "snapshot_get", snapshot_get },
};

static int get_object_prefix(struct header *header, struct bytes *out)
{
    bytes_text(out, header->prefix);
    return 0;
}

static int get_stripe_unit_count(struct header *header, struct bytes *out)
{
    if (!(header->features & CEPH_STRIPING)) {
        return -ENOEXEC;
    }
    bytes_u64(out, header->unit);
    bytes_u64(out, header->count);
    return 0;
}

static int get_data_pool(struct header *header, struct bytes *out)
{
    bytes_u64(out, header->data_pool);
    return 0;
}

static int get_snapcontext(struct header *header, struct bytes *out)
{
    unsigned i;

    bytes_u64(out, header->snap_seq);
    bytes_u32(out, header->snapshots);
    for (i = header->snapshots; i; i--) {
        bytes_u64(out, header->snapshot[i - 1].id);
    }
    return 0;
}

static int op_features_get(struct header *header, struct bytes *out)
{
    bytes_u64(out, header->operations);
    return 0;
}

static int parent_get(struct header *header, struct bytes *out)
{
    size_t start = begin(out, 1);

    bytes_u64(out, *header->parent ? 2 : (uint64_t)-1);
    bytes_text(out, "");
    bytes_text(out, header->parent);
    bytes_u64(out, *header->parent ? header->parent_snapshot : NO_SNAP);
    end(out, start);
    return 0;
}

static int get_all_features(struct header *header, struct bytes *out)
{
    (void)header;
    bytes_u64(out, 0xfff);
    return 0;
}

static int snapshot_get_limit(struct header *header, struct bytes *out)
{
    bytes_u64(out, header->snapshot_limit);
    return 0;
}

static int migration_get(struct header *header, struct bytes *out)
{
    const struct migration *migration = &header->migration;
    bool is_import = migration->role == CEPH_IMPORT;
    size_t start;
    unsigned i;

    if (!(header->features & CEPH_MIGRATING) || !migration->role) {
        return -EINVAL;
    }
    start = begin(out, 3);
    bytes_u8(out, is_import ? CEPH_TARGET : migration->role);
    bytes_u64(out, is_import ? -1 : 2);
    bytes_text(out, "");
    bytes_text(out, migration->other);
    bytes_text(out, migration->other);
    bytes_u32(out, migration->snapshots);
    for (i = 0; i < migration->snapshots; i++) {
        bytes_put(out, migration->ids[i], sizeof(migration->ids[i]));
    }
    bytes_u64(out, migration->overlap);
    bytes_u8(out, migration->flatten);
    bytes_u8(out, false);
    bytes_u8(out, migration->stage);
    bytes_text(out, "");
    bytes_u8(out, 0);
    bytes_text(out, is_import ? "{}" : "");
    end(out, start);
    return 0;
}

/* Getters without arguments. */
static int get_access_timestamp(struct header *header, struct bytes *out)
{
    bytes_u64(out, header->access_time);
    return 0;
}

static int get_modify_timestamp(struct header *header, struct bytes *out)
{
    bytes_u64(out, header->modify_time);
    return 0;
}

static const struct {
    const char *name;
    int (*call)(struct header *header, struct bytes *out);
} plain_getters[] = {
    { "get_access_timestamp", get_access_timestamp },
    { "get_modify_timestamp", get_modify_timestamp },
    { "get_object_prefix", get_object_prefix },
    { "get_stripe_unit_count", get_stripe_unit_count },
    { "get_data_pool", get_data_pool },
    { "get_snapcontext", get_snapcontext },
    { "migration_get", migration_get },
    { "op_features_get", op_features_get },
    { "parent_get", parent_get },
    { "snapshot_get_limit", snapshot_get_limit },
};

/* --- Changes of headers --------------------------------------------------------------------------------- */

static int set_size(struct header *header, struct input *in)
{
    uint64_t size = take_u64(in);

    if (in->short_of) {
        return -EINVAL;
    }
    header->size = size;
    if (header->overlap > size) {
        header->overlap = size;
    }
    return 0;
}

static int set_flags(struct header *header, struct input *in)
{
    uint64_t flags = take_u64(in), mask = take_u64(in);
    uint64_t id = in->left ? take_u64(in) : NO_SNAP;
    struct snapshot *snapshot = id == NO_SNAP ? NULL : snapshot_of(header, id);
    uint64_t *place = snapshot ? &snapshot->flags : &header->flags;

    if (in->short_of) {
        return -EINVAL;
    }
    if (id != NO_SNAP && !snapshot) {
        return -ENOENT;
    }
    *place = (*place & ~mask) | (flags & mask);
    return 0;
}

static int set_stripe_unit_count(struct header *header, struct input *in)
{
    if (!(header->features & CEPH_STRIPING)) {
        return -ENOEXEC;
    }
    header->unit = take_u64(in);
    header->count = take_u64(in);
    return in->short_of ? -EINVAL : 0;
}

static int add_snapshot(struct header *header, const char *name, uint64_t id, uint32_t kind)
{
    unsigned i;

    if (id < header->snap_seq) {
        return -ESTALE;
    }
    for (i = 0; i < header->snapshots; i++) {
        if (header->snapshot[i].id == id
            || (!strcmp(header->snapshot[i].name, name) && header->snapshot[i].kind == kind)) {
            return -EEXIST;
        }
    }
    if (header->snapshots == MAX_SNAPS || header->snapshots >= header->snapshot_limit) {
        return -EDQUOT;
    }
    header->snapshot[header->snapshots] = (struct snapshot) {
        .id = id, .size = header->size, .flags = header->flags, .overlap = header->overlap, .kind = kind };
    snprintf(header->snapshot[header->snapshots].name, MAX_NAME, "%s", name);
    snprintf(header->snapshot[header->snapshots].original, MAX_NAME, "%s", name);
    header->snapshots++;
    header->snap_seq = id;
    return 0;
}

static int snapshot_add(struct header *header, struct input *in)
{
    char name[MAX_NAME], version[6];
    uint32_t kind = 0;
    uint64_t id;

    take_text(in, name);
    id = take_u64(in);
    if (in->left) {
        take(in, version, sizeof(version));
        kind = take_u32(in);
    }
    return in->short_of ? -EINVAL : add_snapshot(header, name, id, kind);
}

static int snapshot_remove(struct header *header, struct input *in)
{
    struct snapshot *snapshot = snapshot_of(header, take_u64(in));
    unsigned at;

    if (!snapshot) {
        return -ENOENT;
    }
    if (snapshot->protection || snapshot->children) {
        return -EBUSY;
    }
    at = snapshot - header->snapshot;
    header->snapshots--;
    memmove(snapshot, snapshot + 1, (header->snapshots - at) * sizeof(*snapshot));
    return 0;
}

/* Only the number of clones is kept. */
static int child_detach(struct header *header, struct input *in)
{
    struct snapshot *snapshot = snapshot_of(header, take_u64(in));

    if (!snapshot || !snapshot->children) {
        return -ENOENT;
    }
    snapshot->children--;
    return 0;
}

static int snapshot_trash_add(struct header *header, struct input *in)
{
    struct snapshot *snapshot = snapshot_of(header, take_u64(in));

    if (!snapshot) {
        return -ENOENT;
    }
    if (snapshot->protection) {
        return -EBUSY;
    }
    if (snapshot->kind == 2) {
        return -EEXIST;
    }
    snapshot->kind = 2;
    snprintf(snapshot->name, MAX_NAME, "trash-%llu", (unsigned long long)snapshot->id);
    return 0;
}

static int snapshot_rename(struct header *header, struct input *in)
{
    struct snapshot *snapshot = snapshot_of(header, take_u64(in));
    char name[MAX_NAME];
    unsigned i;

    take_text(in, name);
    for (i = 0; i < header->snapshots; i++) {
        if (!header->snapshot[i].kind && !strcmp(header->snapshot[i].name, name)) {
            return -EEXIST;
        }
    }
    if (!snapshot) {
        return -ENOENT;
    }
    if (in->short_of || snapshot->kind) {
        return -EINVAL;
    }
    strcpy(snapshot->name, name);
    strcpy(snapshot->original, name);
    return 0;
}

static int set_protection_status(struct header *header, struct input *in)
{
    struct snapshot *snapshot = snapshot_of(header, take_u64(in));
    uint8_t status = take_u8(in);

    if (!(header->features & CEPH_LAYERING)) {
        return -ENOEXEC;
    }
    if (in->short_of || status > 2) {
        return -EINVAL;
    }
    if (!snapshot) {
        return -ENOENT;
    }
    snapshot->protection = status;
    return 0;
}

static int snapshot_set_limit(struct header *header, struct input *in)
{
    uint64_t limit = take_u64(in);

    if (limit < header->snapshots) {
        return -ERANGE;
    }
    header->snapshot_limit = limit;
    return in->short_of ? -EINVAL : 0;
}

static int set_access_timestamp(struct header *header, struct input *in)
{
    (void)in;
    header->access_time = time(NULL);
    return 0;
}

static int set_modify_timestamp(struct header *header, struct input *in)
{
    (void)in;
    header->modify_time = time(NULL);
    return 0;
}

static int set_features(struct header *header, struct input *in)
{
    uint64_t features = take_u64(in), mask = take_u64(in);

    if (in->short_of) {
        return -EINVAL;
    }
    header->features = (header->features & ~mask) | (features & mask);
    return 0;
}

static int parent_detach(struct header *header, struct input *in)
{
    bool is_needed = false;
    unsigned i;

    (void)in;
    if (!*header->parent) {
        return -ENOENT;
    }
    header->overlap = 0;
    for (i = 0; i < header->snapshots; i++) {
        if (header->features & CEPH_DEEP_FLATTEN) {
            header->snapshot[i].overlap = 0;
        }
        is_needed |= header->snapshot[i].overlap != 0;
    }
    if (!is_needed) {
        *header->parent = 0;
    }
    return 0;
}

/* The members of a mirror snapshot are not kept. */
static int set_copy_progress(struct header *header, struct input *in)
{
    return snapshot_of(header, take_u64(in)) ? 0 : -ENOENT;
}

static const struct {
    const char *name;
    int (*call)(struct header *header, struct input *in);
} changes[] = {
    { "set_access_timestamp", set_access_timestamp },
    { "set_modify_timestamp", set_modify_timestamp },
    { "set_size", set_size },
    { "set_features", set_features },
    { "parent_detach", parent_detach },
    { "child_detach", child_detach },
    { "mirror_image_snapshot_set_copy_progress", set_copy_progress },
    { "set_flags", set_flags },
    { "set_stripe_unit_count", set_stripe_unit_count },
    { "snapshot_add", snapshot_add },
    { "snapshot_remove", snapshot_remove },
    { "snapshot_rename", snapshot_rename },
    { "snapshot_set_limit", snapshot_set_limit },
    { "set_protection_status", set_protection_status },
    { "snapshot_trash_add", snapshot_trash_add },
};

static int create(struct object *object, struct input *in)
{
    uint64_t size = take_u64(in);
    uint8_t order = take_u8(in);
    uint64_t features = take_u64(in);
    char prefix[MAX_NAME];

    take_text(in, prefix);
    if (in->short_of) {
        return -EINVAL;
    }
    if (features & ~(uint64_t)0xfff) {
        return -ENOSYS;
    }
    if (object->header) {
        return -EEXIST;
    }
    object->header = class_new_header(size, order, features, prefix);
    object->header->data_pool = in->left ? (int64_t)take_u64(in) : -1;
    object->exists = true;
    return 0;
}

/* --- Headers of format 1, which are data ---------------------------------------------------------------- */

#define HEADER1_SIZE 0x70

void class_put_header1(struct object *object, uint8_t order, uint64_t size, const char *prefix)
{
    unsigned char fixed[HEADER1_SIZE] = "<<< Rados Block Device Image >>>\n";

    memcpy(fixed + 0x28, prefix, strlen(prefix));
    memcpy(fixed + 0x40, "RBD\0" "001.005\0", 12);
    fixed[0x4c] = order;
    memcpy(fixed + 0x50, &size, sizeof(size));
    store_write(object, 0, fixed, sizeof(fixed));
}

struct numbers1 {
    uint64_t id;
    uint64_t size;
};

static int snap_add(struct object *object, struct input *in)
{
    struct bytes header = { .length = 0 };
    struct numbers1 numbers;
    char name[MAX_NAME];
    uint64_t seq, names;
    uint32_t count, i;
    const char *next;

    take_text(in, name);
    numbers.id = take_u64(in);
    if (in->short_of || object->length < HEADER1_SIZE) {
        return -EINVAL;
    }
    memcpy(&numbers.size, object->data + 0x50, sizeof(numbers.size));
    memcpy(&seq, object->data + 0x58, sizeof(seq));
    memcpy(&count, object->data + 0x60, sizeof(count));
    memcpy(&names, object->data + 0x68, sizeof(names));
    if (numbers.id < seq) {
        return -ESTALE;
    }
    next = (const char *)object->data + HEADER1_SIZE + count * sizeof(numbers);
    for (i = 0; i < count; i++, next += strlen(next) + 1) {
        if (!strcmp(next, name)) {
            return -EEXIST;
        }
    }
    bytes_put(&header, object->data, HEADER1_SIZE);
    bytes_put(&header, &numbers, sizeof(numbers));
    bytes_put(&header, object->data + HEADER1_SIZE, count * sizeof(numbers));
    bytes_put(&header, name, strlen(name) + 1);
    bytes_put(&header, object->data + HEADER1_SIZE + count * sizeof(numbers), names);
    count++;
    names += strlen(name) + 1;
    memcpy(header.data + 0x58, &numbers.id, sizeof(numbers.id));
    memcpy(header.data + 0x60, &count, sizeof(count));
    memcpy(header.data + 0x68, &names, sizeof(names));
    store_write(object, 0, header.data, header.length);
    free(header.data);
    return 0;
}

static int snap_remove(struct object *object, struct input *in)
{
    struct bytes header = { .length = 0 }, texts = { .length = 0 };
    char name[MAX_NAME];
    const char *next;
    uint32_t count, i, left = 0;
    uint64_t names;

    take_text(in, name);
    memcpy(&count, object->data + 0x60, sizeof(count));
    bytes_put(&header, object->data, HEADER1_SIZE);
    next = (const char *)object->data + HEADER1_SIZE + count * sizeof(struct numbers1);
    for (i = 0; i < count; i++, next += strlen(next) + 1) {
        if (strcmp(next, name)) {
            bytes_put(&header, object->data + HEADER1_SIZE + i * sizeof(struct numbers1),
                      sizeof(struct numbers1));
            bytes_put(&texts, next, strlen(next) + 1);
            left++;
        }
    }
    if (left < count) {
        names = texts.length;
        bytes_put(&header, texts.data ? texts.data : (void *)"", names);
        memcpy(header.data + 0x60, &left, sizeof(left));
        memcpy(header.data + 0x68, &names, sizeof(names));
        store_set_length(object, 0);
        store_write(object, 0, header.data, header.length);
    }
    free(header.data);
    free(texts.data);
    return left < count ? 0 : -ENOENT;
}

int class_add_snapshot(struct object *object, const char *name, uint64_t id, uint32_t kind)
{
    struct bytes input = { .length = 0 };
    int ret;

    if (object->header) {
        return add_snapshot(object->header, name, id, kind);
    }
    bytes_text(&input, name);
    bytes_u64(&input, id);
    ret = snap_add(object, &(struct input) { .at = input.data, .left = input.length });
    free(input.data);
    return ret;
}

/* --- Names ---------------------------------------------------------------------------------------------- */

static int name_at(const struct object *object, const char *key)
{
    unsigned i;

    for (i = 0; object->names && i < object->names->count; i++) {
        if (!strcmp(object->names->at[i].key, key)) {
            return i;
        }
    }
    return -1;
}

static void put_name(struct object *object, const char *kind, const char *key, const char *value)
{
    char text[2 * MAX_NAME];

    if (!object->names) {
        object->names = calloc(1, sizeof(*object->names));
    }
    if (object->names->count == MAX_NAMES) {
        abort();
    }
    snprintf(text, sizeof(text), "%s%s", kind, key);
    snprintf(object->names->at[object->names->count].key, MAX_NAME, "%.*s", MAX_NAME - 1, text);
    snprintf(object->names->at[object->names->count].value, MAX_NAME, "%s", value);
    object->names->count++;
    object->exists = true;
}

static void drop_name(struct object *object, int at)
{
    object->names->count--;
    object->names->at[at] = object->names->at[object->names->count];
}

static int dir_image(struct object *object, struct input *in, bool add)
{
    char name[MAX_NAME], id[MAX_NAME], by_name[2 * MAX_NAME], by_id[2 * MAX_NAME];

    take_text(in, name);
    take_text(in, id);
    snprintf(by_name, sizeof(by_name), "name_%s", name);
    snprintf(by_id, sizeof(by_id), "id_%s", id);
    if (in->short_of) {
        return -EINVAL;
    }
    if (add) {
        if (name_at(object, by_name) >= 0) {
            return -EEXIST;
        }
        if (name_at(object, by_id) >= 0) {
            return -EBADF;
        }
        put_name(object, "name_", name, id);
        put_name(object, "id_", id, name);
        return 0;
    }
    if (name_at(object, by_name) < 0) {
        return -ENOENT;
    }
    if (name_at(object, by_id) < 0) {
        return -ESTALE;
    }
    drop_name(object, name_at(object, by_name));
    drop_name(object, name_at(object, by_id));
    return 0;
}

static int set_id(struct object *object, struct input *in)
{
    struct bytes data = { .length = 0 };
    char id[MAX_NAME];

    take_text(in, id);
    if (in->short_of) {
        return -EINVAL;
    }
    if (object->length) {
        return -EEXIST;
    }
    bytes_text(&data, id);
    store_write(object, 0, data.data, data.length);
    free(data.data);
    return 0;
}

static int namespace_list(struct object *object, struct input *in, struct bytes *out)
{
    char after[MAX_NAME];
    uint64_t most;
    uint32_t count = 0;
    unsigned i;

    take_text(in, after);
    most = take_u64(in);
    bytes_u32(out, 0);
    for (i = 0; object->names && i < object->names->count && count < most; i++) {
        if (strcmp(object->names->at[i].key, after) > 0) {
            bytes_text(out, object->names->at[i].key);
            count++;
        }
    }
    memcpy(out->data, &count, sizeof(count));
    return 0;
}

/* Sets a key of the metadata, which stays sorted; without a value it removes the key. */
static void put_metadata(struct object *object, const char *key, const char *value)
{
    char name[2 * MAX_NAME];
    struct names *names;
    int at;

    snprintf(name, sizeof(name), "metadata_%s", key);
    at = name_at(object, name);
    if (at >= 0) {
        names = object->names;
        memmove(&names->at[at], &names->at[at + 1], (--names->count - at) * sizeof(names->at[0]));
    }
    if (value) {
        put_name(object, "metadata_", key, value);
        qsort(object->names->at, object->names->count, sizeof(object->names->at[0]),
              (int (*)(const void *, const void *))strcmp);
    }
}

static int metadata_list(struct object *object, struct input *in, struct bytes *out)
{
    char after[MAX_NAME], start[2 * MAX_NAME];
    uint64_t most;
    uint32_t count = 0;
    unsigned i;

    take_text(in, after);
    most = take_u64(in);
    if (in->short_of) {
        return -EINVAL;
    }
    snprintf(start, sizeof(start), "metadata_%s", after);
    bytes_u32(out, 0);
    /* They were added in their order. */
    for (i = 0; object->names && i < object->names->count && count < most; i++) {
        const char *key = object->names->at[i].key;

        if (!strncmp(key, "metadata_", 9) && strcmp(key, start) > 0) {
            bytes_text(out, key + 9);
            bytes_text(out, object->names->at[i].value);
            count++;
        }
    }
    memcpy(out->data, &count, sizeof(count));
    return 0;
}

static int metadata_set(struct object *object, struct input *in)
{
    char key[MAX_NAME], value[MAX_NAME];

    /* One of them: more nobody needs here. */
    if (take_u32(in) != 1) {
        return -EINVAL;
    }
    take_text(in, key);
    take_text(in, value);
    if (in->short_of) {
        return -EINVAL;
    }
    put_metadata(object, key, value);
    return 0;
}

static void put_override(const char *object, const char *key, const char *value)
{
    char name[MAX_NAME];

    snprintf(name, sizeof(name), "conf_%s", key);
    ceph_acquire();
    put_metadata(store_get(2, "", object), name, value);
    ceph_release_lock();
}

static int metadata_remove(struct object *object, struct input *in)
{
    char key[MAX_NAME];

    take_text(in, key);
    put_metadata(object, key, NULL);
    return in->short_of ? -EINVAL : 0;
}

const char *ceph_image_metadata(const char *image, const char *key)
{
    char name[2 * MAX_NAME];
    struct object *object;
    int at;

    snprintf(name, sizeof(name), "metadata_%s", key);
    ceph_acquire();
    object = store_get(2, "", ceph_header(image));
    at = name_at(object, name);
    ceph_release_lock();
    return at < 0 ? NULL : object->names->at[at].value;
}

static int dir_rename_image(struct object *object, struct input *in)
{
    struct bytes old = { .length = 0 }, new = { .length = 0 };
    char names[3][MAX_NAME];
    unsigned i;
    int ret;

    for (i = 0; i < 3; i++) {
        take_text(in, names[i]);
    }
    bytes_text(&old, names[0]);
    bytes_text(&old, names[2]);
    bytes_text(&new, names[1]);
    bytes_text(&new, names[2]);
    ret = dir_image(object, &(struct input) { .at = old.data, .left = old.length }, false);
    if (!ret) {
        ret = dir_image(object, &(struct input) { .at = new.data, .left = new.length }, true);
    }
    free(old.data);
    free(new.data);
    return ret;
}

void ceph_pool_setting(const char *key, const char *value)
{
    put_override("rbd_info", key, value);
}

void ceph_image_setting(const char *image, const char *key, const char *value)
{
    put_override(ceph_header(image), key, value);
}

void class_name_image(const char *image)
{
    struct object *directory = store_get(2, "", "rbd_directory");
    char key[2 * MAX_NAME];

    snprintf(key, sizeof(key), "id_%s", image);
    if (name_at(directory, key) < 0) {
        put_name(directory, "name_", image, image);
        put_name(directory, "id_", image, image);
    }
}

void ceph_move_to_trash(const char *image, bool is_removed)
{
    static const char *const prefixes[] = { "name_", "id_" };
    struct object *directory, *trash;
    char key[2 * MAX_NAME];
    unsigned i;

    ceph_acquire();
    directory = store_get(2, "", "rbd_directory");
    for (i = 0; i < 2; i++) {
        snprintf(key, sizeof(key), "%s%s", prefixes[i], image);
        if (name_at(directory, key) >= 0) {
            drop_name(directory, name_at(directory, key));
        }
    }
    trash = store_get(2, "", "rbd_trash");
    if (name_at(trash, key) >= 0) {
        drop_name(trash, name_at(trash, key));
    }
    put_name(trash, "id_", image, is_removed ? "removed" : "kept");
    ceph_release_lock();
}

/* What a name in a directory or in the trash says. */
static const char *value_of(struct object *object, const char *kind, struct input *in)
{
    char id[MAX_NAME], key[2 * MAX_NAME];
    int at;

    take_text(in, id);
    snprintf(key, sizeof(key), "%s%s", kind, id);
    at = name_at(object, key);
    return at < 0 ? NULL : object->names->at[at].value;
}

static int dir_get_name(struct object *object, struct input *in, struct bytes *out)
{
    const char *name = value_of(object, "id_", in);

    if (!name) {
        return -ENOENT;
    }
    bytes_text(out, name);
    return 0;
}

/* Version 2 of the record: source, name, two times, and state. */
static int trash_get(struct object *object, struct input *in, struct bytes *out)
{
    const char *state = value_of(object, "id_", in);
    static const uint8_t times[16];
    struct bytes members = { .length = 0 };
    uint8_t source, now = 0;

    if (!state) {
        return -ENOENT;
    }
    source = !strcmp(state, "removed") ? 3 : 0;
    bytes_put(&members, &source, 1);
    bytes_text(&members, "old");
    bytes_put(&members, times, sizeof(times));
    bytes_put(&members, &now, 1);
    bytes_put(out, "\2\1", 2);
    bytes_u32(out, members.length);
    bytes_put(out, members.data, members.length);
    free(members.data);
    return 0;
}

void ceph_namespace(const char *name)
{
    ceph_acquire();
    put_name(store_get(2, "", "rbd_namespace"), "", name, "");
    put_name(store_get(2, name, "rbd_directory"), "", "state", "0");
    ceph_release_lock();
}

/* --- The call ------------------------------------------------------------------------------------------- */

/* Methods that only read. */
static bool is_reader(const char *method)
{
    static const char *const others[] = { "get_all_features", "get_id",           "metadata_list",
                                          "namespace_list",   "dir_state_assert", "dir_get_name",
                                          "trash_get",        "get_children",     "mirror_mode_get",
                                          "children_list" };
    unsigned i;

    for (i = 0; i < sizeof(others) / sizeof(others[0]); i++) {
        if (!strcmp(others[i], method)) {
            return true;
        }
    }
    for (i = 0; i < sizeof(plain_getters) / sizeof(plain_getters[0]); i++) {
        if (!strcmp(plain_getters[i].name, method)) {
            return true;
        }
    }
    for (i = 0; i < sizeof(getters) / sizeof(getters[0]); i++) {
        if (!strcmp(getters[i].name, method)) {
            return true;
        }
    }
    return false;
}

static int read_method(struct object *object, const char *method, struct input *in, struct bytes *out)
{
    struct snapshot *snapshot = NULL;
    unsigned i;
    uint64_t id;

    if (!object->exists) {
        return -ENOENT;
    }
    if (!strcmp(method, "get_all_features")) {
        return get_all_features(NULL, out);
    }
    if (!strcmp(method, "get_id")) {
        bytes_put(out, object->data ? object->data : (void *)"", object->length);
        return object->length ? 0 : -EINVAL;
    }
    if (!strcmp(method, "metadata_list")) {
        return metadata_list(object, in, out);
    }
    if (!strcmp(method, "namespace_list")) {
        return namespace_list(object, in, out);
    }
    if (!strcmp(method, "dir_get_name")) {
        return dir_get_name(object, in, out);
    }
    /* Only ceph_reply() gives a list of clones, or has a pool mirrored. */
    if (!strcmp(method, "get_children") || !strcmp(method, "children_list") ||
        !strcmp(method, "mirror_mode_get")) {
        return -ENOENT;
    }
    if (!strcmp(method, "trash_get")) {
        return trash_get(object, in, out);
    }
    if (!strcmp(method, "dir_state_assert")) {
        return name_at(object, "state") >= 0 && !take_u8(in) ? 0 : -ENOENT;
    }
    for (i = 0; i < sizeof(plain_getters) / sizeof(plain_getters[0]); i++) {
        if (!strcmp(plain_getters[i].name, method)) {
            return object->header ? plain_getters[i].call(object->header, out) : -ENOENT;
        }
    }
    for (i = 0; i < sizeof(getters) / sizeof(getters[0]); i++) {
        if (!strcmp(getters[i].name, method)) {
            id = take_u64(in);
            if (in->short_of) {
                return -EINVAL;
            }
            if (!object->header) {
                return -ENOENT;
            }
            snapshot = id == NO_SNAP ? NULL : snapshot_of(object->header, id);
            /* Features are the same in all of them. */
            if (id != NO_SNAP && !snapshot && getters[i].call != get_features) {
                return -ENOENT;
            }
            return getters[i].call(object->header, snapshot, in, out);
        }
    }
    return -EOPNOTSUPP;
}

static bool has_erasure_coding;

void ceph_erasure_coding(void)
{
    ceph_acquire();
    has_erasure_coding = true;
    ceph_release_lock();
}

/* Objects have no holes here, so only zeroes at the end go. */
static int sparsify(struct object *object, struct input *in)
{
    uint64_t block = take_u64(in);
    bool remove_empty = take_u8(in);
    size_t end = object->length;

    if (has_erasure_coding) {
        return -EOPNOTSUPP;
    }
    while (end && !object->data[end - 1]) {
        end--;
    }
    end = (end + block - 1) / block * block;
    if (end >= object->length && (end || !remove_empty)) {
        return CLASS_UNCHANGED;
    }
    store_set_length(object, end);
    object->exists = end || !remove_empty;
    return 0;
}

/* An object that was removed counts as long as it has clones. */
static int assert_snapc_seq(const struct object *object, struct input *in)
{
    bool is_newer = take_u64(in) > object->snap_seq || !(object->exists || object->clones);

    return is_newer == !take_u8(in) ? CLASS_UNCHANGED : -ERANGE;
}

static int write_method(struct object *object, const char *method, struct input *in)
{
    unsigned i;

    if (!strcmp(method, "create")) {
        return create(object, in);
    }
    if (!strcmp(method, "assert_snapc_seq")) {
        return assert_snapc_seq(object, in);
    }
    if (!strcmp(method, "metadata_set")) {
        return metadata_set(object, in);
    }
    if (!strcmp(method, "dir_add_image") || !strcmp(method, "dir_remove_image")) {
        return dir_image(object, in, !strcmp(method, "dir_add_image"));
    }
    if (!strcmp(method, "set_flags") && !object->exists) {
        /* It makes the object, which is no header by that. */
        object->exists = true;
        return 0;
    }
    if (!object->exists) {
        return -ENOENT;
    }
    if (!strcmp(method, "sparsify")) {
        return sparsify(object, in);
    }
    if (!strcmp(method, "metadata_remove")) {
        return metadata_remove(object, in);
    }
    if (!strcmp(method, "dir_rename_image")) {
        return dir_rename_image(object, in);
    }
    if (!strcmp(method, "set_id")) {
        return set_id(object, in);
    }
    if (!strcmp(method, "snap_add")) {
        return snap_add(object, in);
    }
    if (!strcmp(method, "snap_remove")) {
        return snap_remove(object, in);
    }
    for (i = 0; i < sizeof(changes) / sizeof(changes[0]); i++) {
        if (!strcmp(changes[i].name, method)) {
            return object->header ? changes[i].call(object->header, in) : -ENOENT;
        }
    }
    return -EOPNOTSUPP;
}

/* What methods are told to answer. */
static struct {
    char method[64];
    struct bytes answer;
} replies[16];

void ceph_reply(const char *method, const void *bytes, size_t length)
{
    unsigned i = 0;

    ceph_acquire();
    while (i < 15 && *replies[i].method && strcmp(replies[i].method, method)) {
        i++;
    }
    snprintf(replies[i].method, sizeof(replies[i].method), "%s", method);
    free(replies[i].answer.data);
    replies[i].answer = (struct bytes) { .length = 0 };
    if (bytes) {
        bytes_put(&replies[i].answer, bytes, length);
    }
    ceph_release_lock();
}

static const struct bytes *told_to_answer(const char *method)
{
    unsigned i;

    for (i = 0; i < 16; i++) {
        if (!strcmp(replies[i].method, method) && replies[i].answer.data) {
            return &replies[i].answer;
        }
    }
    return NULL;
}

int class_call(struct object *object, const char *class, const char *method, uint64_t client,
               struct bytes input, struct bytes *reply, bool may_change)
{
    struct input in = { .at = input.data, .left = input.length };
    const struct bytes *answer = told_to_answer(method);

    if (answer) {
        bytes_put(reply, answer->data, answer->length);
        return 0;
    }
    if (!strcmp(class, "lock")) {
        return lock_call(object, method, client, input, reply, may_change);
    }
    if (!strcmp(class, "journal")) {
        return journal_call(object, method, input, reply, may_change);
    }
    if (strcmp(class, "rbd")) {
        return -EOPNOTSUPP;
    }
    if (!strncmp(method, "object_map_", 11)) {
        return map_call(object, method, input, reply, may_change);
    }
    if (is_reader(method)) {
        return read_method(object, method, &in, reply);
    }
    return may_change ? write_method(object, method, &in) : -EOPNOTSUPP;
}
