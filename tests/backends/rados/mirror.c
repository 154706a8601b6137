/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Another client that follows the journal of an image as rbd-mirror does, and checks what the image's owner
 * appends and applies. Source: RBD format document, section 22.4.
 */

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>

#include "encoding.h"

#define PREAMBLE 0x3141592653589793u
#define MIRROR "mirror"
#define MAX_BEGUN 16

enum type {
    DISCARD,
    DATA,
    OP_FINISH = 3,
    SNAP_CREATE,
    SNAP_REMOVE,
    SNAP_RENAME,
    ROLLBACK = 9,
    RESIZE = 11,
    WRITE_SAME = 18,
    COMPARE
};

/* An entry that is durable; a gap has no event. */
struct entry {
    uint64_t object;
    struct bytes event;
};

struct tag {
    uint64_t count;
    struct entry *entry;
};

/* The image or one of its snapshots, as the mirror has it. */
struct copy {
    char name[MAX_NAME];
    uint64_t size;
    unsigned char *bytes;
};

static char image[MAX_NAME];
/* All entries that there have ever been. */
static struct tag *tags;
static uint64_t tag_count;
static struct copy head, snapshots[MAX_SNAPS];
static unsigned snapshot_count;
/* The mirror's next entry, and the operations that wait for their results. */
static struct place next;
static const unsigned char *begun[MAX_BEGUN];
static unsigned begun_count;
/* What the object that is being changed has read as. */
static unsigned char *before;

__attribute__((format(printf, 1, 2))) static void complain(const char *format, ...)
{
    static char text[300];
    va_list args;

    if (!*text) {
        va_start(args, format);
        vsnprintf(text, sizeof(text), format, args);
        va_end(args);
        ceph_note("violation: %s\n", text);
    }
    ceph_violate(text);
}

/* --- Entries -------------------------------------------------------------------------------------------- */

static uint32_t crc32c(const unsigned char *bytes, size_t length)
{
    uint32_t crc = 0;
    unsigned bit;

    while (length--) {
        crc ^= *bytes++;
        for (bit = 0; bit < 8; bit++) {
            crc = crc >> 1 ^ (crc & 1 ? 0x82f63b78 : 0);
        }
    }
    return crc;
}

static const char *object_name(uint64_t number)
{
    static char name[2 * MAX_NAME];

    snprintf(name, sizeof(name), "journal_data.2.%s.%llu", image, (unsigned long long)number);
    return name;
}

static struct entry *find_entry(uint64_t tag, uint64_t number)
{
    return tag < tag_count && number < tags[tag].count && tags[tag].entry[number].event.data
               ? &tags[tag].entry[number]
               : NULL;
}

static struct entry *add_entry(uint64_t id, uint64_t number)
{
    struct tag *tag;

    for (; tag_count <= id; tag_count++) {
        tags = realloc(tags, (tag_count + 1) * sizeof(*tags));
        tags[tag_count] = (struct tag) { .count = 0 };
    }
    for (tag = &tags[id]; tag->count <= number; tag->count++) {
        tag->entry = realloc(tag->entry, (tag->count + 1) * sizeof(*tag->entry));
        tag->entry[tag->count] = (struct entry) { .object = 0 };
    }
    return &tag->entry[number];
}

/* The entry at @place, or else the first one of a later tag: a tag ends at its first gap. NULL at the end. */
static const struct entry *entry_from(struct place *place)
{
    struct place at = *place;

    while (at.tag < tag_count && !find_entry(at.tag, at.number)) {
        at = (struct place) { .tag = at.tag + 1 };
    }
    if (at.tag >= tag_count) {
        return NULL;
    }
    *place = at;
    return find_entry(at.tag, at.number);
}

/* The first entry behind the commit position of the image. */
static struct place uncommitted(void)
{
    const struct position *position = &journal_reader(journal_of(image), "")->position;

    return position->count
               ? (struct place){ .tag = position->at[0].tag, .number = position->at[0].number + 1 }
               : (struct place){ 0 };
}

/* The type of an event; @members gets the rest. */
static uint32_t open_event(const unsigned char *event, struct input *members)
{
    *members = take_versioned(&(struct input) { .at = event, .left = SIZE_MAX });
    return take_u32(members);
}

/* --- What the owner has to keep to ---------------------------------------------------------------------- */

/* An operation that has failed stops a mirror. Only a quota can't be checked before the operation begins. */
static void check_result(const struct entry *entry)
{
    struct input in;
    int32_t result;

    if (open_event(entry->event.data, &in) == OP_FINISH) {
        take_u64(&in);
        take_u64(&in);
        result = take_u32(&in);
        if (result < 0 && result != -EDQUOT) {
            complain("an operation is recorded with the result %d", result);
        }
    }
}

static void check_append(uint64_t object, struct input in)
{
    const struct journal *journal = journal_of(image);
    uint64_t width = journal->splay_width;

    if (object / width != journal->active_set) {
        complain("an append to the object %llu, which is not in the active set", (unsigned long long)object);
    }
    while (in.left) {
        const unsigned char *start = in.at;
        uint64_t number, tag;
        struct input event;
        struct entry *entry;
        uint32_t crc;

        if (!*start) {
            take_u8(&in);
            continue;
        }
        if (take_u64(&in) != PREAMBLE || take_u8(&in) != 1) {
            return complain("an append has something that is no entry");
        }
        number = take_u64(&in);
        tag = take_u64(&in);
        event = take_bytes(&in);
        crc = crc32c(start, in.at - start);
        if (take_u32(&in) != crc || in.short_of) {
            return complain("an entry has a wrong checksum");
        }
        if (tag + 1 != journal->tags) {
            return complain("an entry of the tag %llu comes after a later tag has begun",
                            (unsigned long long)tag);
        }
        if (number % width != object % width || find_entry(tag, number) ||
            (number >= width && !find_entry(tag, number - width))) {
            return complain("the entry %llu is out of order", (unsigned long long)number);
        }
        entry = add_entry(tag, number);
        entry->object = object;
        bytes_put(&entry->event, event.at, event.left);
        check_result(entry);
    }
}

/* Whether an event gives the byte at @position that value. */
static bool explains(const struct entry *entry, uint64_t position, unsigned char value)
{
    struct input in, data;
    uint32_t type = open_event(entry->event.data, &in);
    uint64_t offset = take_u64(&in), length = take_u64(&in);

    if (type == ROLLBACK || type == RESIZE) {
        /* The second number of a resize is the size. */
        return type == ROLLBACK || (!value && position >= length);
    }
    if (position < offset || position - offset >= length) {
        return false;
    }
    data = take_bytes(&in);
    if (type == COMPARE) {
        data = take_bytes(&in);
    }
    if (type == DATA || type == WRITE_SAME || type == COMPARE) {
        return data.at[(position - offset) % data.left] == value;
    }
    return type == DISCARD && !value;
}

static const struct entry *find_explanation(uint64_t position, unsigned char value)
{
    struct place place = uncommitted();
    const struct entry *entry, *newest = NULL;

    for (; (entry = entry_from(&place)); place.number++) {
        newest = explains(entry, position, value) ? entry : newest;
    }
    return newest;
}

/* The number of an object whose name has that prefix and the image's id; -1 for any other one. */
static int64_t number_of(const struct op *op, const char *prefix, int base)
{
    char start[2 * MAX_NAME];
    int length = snprintf(start, sizeof(start), "%s%s.", prefix, image);

    return *image && journal_of(image) && !strncmp(op->name, start, length)
               ? strtoll(op->name + length, NULL, base)
               : -1;
}

static unsigned char *read_object(uint64_t number)
{
    const struct header *header = store_header(image);
    unsigned char *bytes = malloc(1 << header->order);
    uint64_t at;

    for (at = 0; at < 1u << header->order; at += header->unit) {
        content_read(image, NO_SNAP, content_position(header, number, at), header->unit, bytes + at);
    }
    return bytes;
}

static void check_commit(const struct op *op, const struct position *new)
{
    struct place old = uncommitted();
    const struct place *last = new->at;
    unsigned i;

    if (store_find(2, "", ceph_header(image))->lock.holder != op->client->number) {
        complain("the position was committed without the lock");
    }
    if (last->tag < old.tag || (last->tag == old.tag && last->number + 1 < old.number)) {
        complain("the commit position goes back");
    }
    for (i = 0; i < new->count; i++) {
        const struct entry *entry = find_entry(new->at[i].tag, new->at[i].number);

        if (!entry || entry->object != new->at[i].object) {
            complain("the commit position names an entry that its object lacks");
        }
    }
}

void mirror_before_change(const struct op *op, const struct object *changed)
{
    int64_t data = number_of(op, "rbd_data.", 16), entries = number_of(op, "journal_data.2.", 10);
    const struct member *last = &op->member[op->count - 1];

    if (data >= 0) {
        before = read_object(data);
    } else if (entries >= 0 && last->kind == APPEND) {
        if (store_find(2, "", ceph_header(image))->lock.holder != op->client->number) {
            complain("an entry was appended without the lock");
        }
        check_append(entries, (struct input) { .at = last->input.data, .left = last->length });
    } else if (*image && !strcmp(op->member[0].method, "client_commit")) {
        check_commit(op, &journal_reader((struct journal *)changed->data, "")->position);
    }
}

void mirror_after_change(const struct op *op)
{
    int64_t number = number_of(op, "rbd_data.", 16);
    const struct entry *entry = NULL;
    const struct header *header;
    unsigned char *after;
    uint64_t at, position;

    if (number < 0) {
        return;
    }
    header = store_header(image);
    after = read_object(number);
    for (at = 0; at < 1u << header->order; at++) {
        if (after[at] == before[at]) {
            continue;
        }
        position = content_position(header, number, at);
        if (!(entry && explains(entry, position, after[at])) &&
            !(entry = find_explanation(position, after[at]))) {
            complain("the byte %llu has changed to %u without a safe entry behind the commit position",
                     (unsigned long long)position, after[at]);
            break;
        }
    }
    free(after);
    free(before);
    before = NULL;
}

/* --- The mirror ----------------------------------------------------------------------------------------- */

static void set_size(struct copy *copy, uint64_t size)
{
    copy->bytes = realloc(copy->bytes, size + 1);
    if (size > copy->size) {
        memset(copy->bytes + copy->size, 0, size - copy->size);
    }
    copy->size = size;
}

static void assign(struct copy *to, const struct copy *from)
{
    set_size(to, from->size);
    memcpy(to->bytes, from->bytes, from->size);
}

static struct copy *find_snapshot(const char *name)
{
    unsigned i;

    for (i = 0; i < snapshot_count; i++) {
        if (!strcmp(snapshots[i].name, name)) {
            return &snapshots[i];
        }
    }
    return NULL;
}

static struct copy *add_snapshot(const char *name)
{
    struct copy *snapshot = &snapshots[snapshot_count++];

    *snapshot = (struct copy) { .size = 0 };
    strcpy(snapshot->name, name);
    return snapshot;
}

/* As in librbd, a snapshot that is there already, or is gone already, is no error. */
static void execute(const unsigned char *event)
{
    struct input in;
    uint32_t type = open_event(event, &in);
    char name[MAX_NAME], old[MAX_NAME];
    struct copy *snapshot;

    take_u64(&in);
    if (type == RESIZE) {
        return set_size(&head, take_u64(&in));
    }
    take_text(&in, name);
    snapshot = find_snapshot(name);
    if (type == SNAP_CREATE && !snapshot) {
        assign(add_snapshot(name), &head);
    } else if (type == SNAP_REMOVE && snapshot) {
        free(snapshot->bytes);
        *snapshot = snapshots[--snapshot_count];
    } else if (type == ROLLBACK && snapshot) {
        assign(&head, snapshot);
    } else if (type == ROLLBACK) {
        complain("the mirror lacks the snapshot '%.40s' of a rollback", name);
    } else if (type == SNAP_RENAME && !snapshot) {
        take_u64(&in);
        take_text(&in, old);
        if ((snapshot = find_snapshot(old))) {
            strcpy(snapshot->name, name);
        }
    }
}

static void finish(uint64_t number, int32_t result)
{
    struct input in;
    unsigned i;

    for (i = 0; i < begun_count; i++) {
        open_event(begun[i], &in);
        if (take_u64(&in) == number) {
            if (result >= 0) {
                execute(begun[i]);
            }
            memmove(begun + i, begun + i + 1, (--begun_count - i) * sizeof(*begun));
            return;
        }
    }
}

static void end_tag(void)
{
    unsigned i;

    for (i = 0; i < begun_count; i++) {
        execute(begun[i]);
    }
    begun_count = 0;
}

static void play(const unsigned char *event)
{
    struct input in, data = { .at = (const unsigned char *)"", .left = 1 };
    uint32_t type = open_event(event, &in);
    uint64_t offset = take_u64(&in), length = take_u64(&in), i;

    if (type == OP_FINISH) {
        return finish(length, take_u32(&in));
    }
    if (type >= SNAP_CREATE && type < WRITE_SAME) {
        if (begun_count == MAX_BEGUN) {
            abort();
        }
        begun[begun_count++] = event;
        return;
    }
    if (type > DATA && type < WRITE_SAME) {
        return;
    }
    if (offset >= head.size) {
        return complain("an event at %llu is behind the end of the mirror", (unsigned long long)offset);
    }
    length = length < head.size - offset ? length : head.size - offset;
    if (type == COMPARE && memcmp(head.bytes + offset, take_bytes(&in).at, length)) {
        return;
    }
    if (type != DISCARD) {
        data = take_bytes(&in);
    }
    for (i = 0; i < length; i++) {
        head.bytes[offset + i] = data.at[i % data.left];
    }
}

static void commit(struct position *position, struct place place, unsigned width)
{
    struct position old = *position;
    unsigned i;

    *position = (struct position) { .count = 1, .at = { place } };
    for (i = 0; i < old.count; i++) {
        if (old.at[i].object % width != place.object % width) {
            position->at[position->count++] = old.at[i];
        }
    }
}

static void play_some(unsigned count)
{
    struct journal *journal = journal_of(image);
    struct reader *self = journal_reader(journal, MIRROR);
    const struct entry *entry;
    uint64_t tag = next.tag;

    for (; count-- && !self->state && (entry = entry_from(&next)); next.number++) {
        if (next.tag != tag) {
            end_tag();
            tag = next.tag;
        }
        next.object = entry->object;
        if (!store_find(journal->pool < 0 ? 2 : journal->pool, "", object_name(entry->object))) {
            complain("the object %llu was trimmed before the mirror has played it",
                     (unsigned long long)entry->object);
        }
        play(entry->event.data);
        if (!begun_count) {
            commit(&self->position, next, journal->splay_width);
        }
    }
}

static const char *compare(const struct copy *copy, uint64_t snap, uint64_t size)
{
    static char text[2 * MAX_NAME];
    unsigned char *bytes = malloc(size + 1);
    uint64_t at = 0;

    content_read(image, snap, 0, size, bytes);
    while (size == copy->size && at < size && bytes[at] == copy->bytes[at]) {
        at++;
    }
    free(bytes);
    snprintf(text, sizeof(text), "'%s' has %llu bytes, and %llu in the mirror; the first %llu are equal",
             copy->name, (unsigned long long)size, (unsigned long long)copy->size, (unsigned long long)at);
    return size == copy->size && at == size ? "" : text;
}

/* --- For tests ------------------------------------------------------------------------------------------ */

/* Calls a method of the journal's header, and frees @input. With the lock. */
static void call(const char *method, struct bytes *input)
{
    char name[2 * MAX_NAME];

    snprintf(name, sizeof(name), "journal.%s", image);
    if (journal_call(store_get(2, "", name), method, *input, NULL, true)) {
        abort();
    }
    free(input->data);
    *input = (struct bytes) { .length = 0 };
}

void ceph_journal_tag(bool is_primary)
{
    static const unsigned char no_predecessor[21];
    struct bytes input = { .length = 0 };
    const char *owner = is_primary ? "" : "<orphan>";

    ceph_acquire();
    bytes_u64(&input, journal_of(image)->tags);
    bytes_u64(&input, journal_of(image)->tags ? 0 : UINT64_MAX);
    bytes_u32(&input, 4 + strlen(owner) + sizeof(no_predecessor));
    bytes_text(&input, owner);
    bytes_put(&input, no_predecessor, sizeof(no_predecessor));
    call("tag_create", &input);
    ceph_release_lock();
}

static void load(struct copy *copy, uint64_t snap, uint64_t size)
{
    set_size(copy, size);
    content_read(image, snap, 0, size, copy->bytes);
}

void ceph_journal(const char *name, unsigned order, unsigned splay_width)
{
    static const unsigned char own_data[19] = { 2, 1, 13 };
    struct bytes input = { .length = 0 };
    struct header *header;
    unsigned i;

    ceph_acquire();
    snprintf(image, sizeof(image), "%s", name);
    bytes_u8(&input, order);
    bytes_u8(&input, splay_width);
    bytes_u64(&input, -1);
    call("create", &input);
    bytes_text(&input, "");
    bytes_u32(&input, sizeof(own_data));
    bytes_put(&input, own_data, sizeof(own_data));
    call("client_register", &input);
    bytes_text(&input, MIRROR);
    bytes_text(&input, "");
    call("client_register", &input);
    header = store_header(image);
    header->features |= CEPH_JOURNALING;
    load(&head, NO_SNAP, header->size);
    for (i = 0; i < header->snapshots; i++) {
        load(add_snapshot(header->snapshot[i].name), header->snapshot[i].id, header->snapshot[i].size);
    }
    ceph_release_lock();
    ceph_journal_tag(true);
}

const char *ceph_journal_append(uint32_t type, const void *members, size_t length)
{
    struct bytes bytes = { .length = 0 };
    const struct journal *journal;
    struct object *object;
    struct entry *entry;
    uint64_t tag, number;

    ceph_acquire();
    journal = journal_of(image);
    tag = journal->tags - 1;
    number = tag < tag_count ? tags[tag].count : 0;
    entry = add_entry(tag, number);
    entry->object = journal->active_set * journal->splay_width + number % journal->splay_width;
    if (members) {
        size_t start = begin(&entry->event, 5);

        bytes_u32(&entry->event, type);
        bytes_put(&entry->event, members, length);
        end(&entry->event, start);
        bytes_u64(&bytes, PREAMBLE);
        bytes_u8(&bytes, 1);
        bytes_u64(&bytes, number);
        bytes_u64(&bytes, tag);
        bytes_u32(&bytes, entry->event.length);
        bytes_put(&bytes, entry->event.data, entry->event.length);
        bytes_u32(&bytes, crc32c(bytes.data, bytes.length));
        object = store_get(2, "", object_name(entry->object));
        store_write(object, object->length, bytes.data, bytes.length);
        free(bytes.data);
    }
    ceph_release_lock();
    return object_name(entry->object);
}

unsigned ceph_journal_uncommitted(void)
{
    struct place place;
    unsigned count = 0;

    ceph_acquire();
    for (place = uncommitted(); entry_from(&place); place.number++) {
        count++;
    }
    ceph_release_lock();
    return count;
}

uint64_t ceph_journal_minimum_set(void)
{
    uint64_t set;

    ceph_acquire();
    set = journal_of(image)->minimum_set;
    ceph_release_lock();
    return set;
}

void ceph_mirror_play(unsigned count)
{
    ceph_acquire();
    play_some(count);
    ceph_release_lock();
}

bool ceph_mirror_is_connected(void)
{
    bool is_connected;

    ceph_acquire();
    is_connected = !journal_reader(journal_of(image), MIRROR)->state;
    ceph_release_lock();
    return is_connected;
}

const char *ceph_mirror_difference(void)
{
    const struct header *header;
    const char *text;
    unsigned i, count = 0;

    ceph_acquire();
    play_some(~0u);
    end_tag();
    header = store_header(image);
    text = compare(&head, NO_SNAP, header->size);
    for (i = 0; i < header->snapshots && !*text; i++) {
        const struct snapshot *snapshot = &header->snapshot[i];
        const struct copy *copy = find_snapshot(snapshot->name);

        if (snapshot->kind != 2) {
            text = copy ? compare(copy, snapshot->id, snapshot->size) : "the mirror lacks a snapshot";
            count++;
        }
    }
    text = !*text && count != snapshot_count ? "the mirror has a snapshot that the image lacks" : text;
    ceph_release_lock();
    return text;
}
