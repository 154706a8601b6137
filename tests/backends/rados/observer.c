/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Another client that looks at an image after every change of the cluster, as librbd does: it reads each
 * version by its object map, and asks for both kinds of diff between any two versions. Source: RBD format
 * document, sections 13.7, 21.2 and 21.3.
 */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "internal.h"

/* A snapshot, or the image as it is now. */
struct version {
    uint64_t id;
    uint64_t size;
    uint64_t overlap;
    uint64_t flags;
    bool is_readable;
};

static char observed[MAX_NAME];
static size_t capacity;
/* What the image may hold: each byte of one of the two. */
static unsigned char *before, *after;
/* What each snapshot held when it was first seen. */
static struct {
    uint64_t id;
    unsigned char *bytes;
} first_seen[MAX_SNAPS];
static unsigned seen_count;
static int changes_left = -1;

static void complain(const char *what, uint64_t from, uint64_t to, uint64_t number)
{
    static char text[200];

    if (!*text) {
        snprintf(text, sizeof(text), "%s: object %llu, versions %lld and %lld", what,
                 (unsigned long long)number, (long long)from, (long long)to);
    }
    ceph_violate(text);
}

static struct view view_of(const char *image, uint64_t number, uint64_t id)
{
    return store_view(store_find(2, "", ceph_data(image, number)), id);
}

/*
 * The state of an object in the map of a version; -1 if librbd would not use that map. @flag marks it as
 * invalid.
 */
static int state_of(const struct header *header, const struct version *version, uint64_t number,
                    uint64_t flag)
{
    if (!(header->features & CEPH_OBJECT_MAP) || (version->flags & flag)) {
        return -1;
    }
    if (number << header->order >= version->size) {
        return CEPH_ABSENT;
    }
    return map_state(version->id == NO_SNAP ? ceph_map(observed) : ceph_map_at(observed, version->id),
                     number);
}

/* Reads all of a version; zeroes behind its end. The parent has objects of the same size, and no parent. */
static unsigned char *read_version(const struct header *header, const struct version *version)
{
    unsigned char *bytes = calloc(1, capacity);
    uint64_t number, at;

    for (number = 0; (at = number << header->order) < version->size; number++) {
        struct view view = view_of(observed, number, version->id);
        uint64_t end = version->size;

        /* After a flatten such an object would read as zeroes. */
        if (version->is_readable && view.exists && state_of(header, version, number, 1) == CEPH_ABSENT) {
            complain("a valid map lacks an object", version->id, version->id, number);
        }
        if (!view.exists && at < version->overlap) {
            view = view_of(header->parent, number, header->parent_snapshot);
            end = version->overlap;
        }
        if (view.exists && view.length) {
            memcpy(bytes + at, view.data, view.length < end - at ? view.length : end - at);
        }
    }
    return bytes;
}

enum diff { UNCHANGED, DATA, ZEROES };

/* What a diff of whole objects says by the maps; DATA if librbd would not use them. */
static enum diff fast_diff(const struct header *header, const struct version *from, const struct version *to,
                           uint64_t number)
{
    int first = state_of(header, from, number, 2), last = state_of(header, to, number, 2);
    const struct version *later;
    bool is_changed = first == CEPH_PENDING;

    if (!(header->features & CEPH_FAST_DIFF) || first < 0 || last < 0) {
        return DATA;
    }
    for (later = from + 1; later <= to; later++) {
        int state = state_of(header, later, number, 2);

        if (later->flags & 2) {
            return DATA;
        }
        /* A snapshot in between that has no map is being removed. */
        is_changed |= state >= 0 && state != CEPH_CLEAN;
    }
    if (last == CEPH_ABSENT) {
        return first == CEPH_ABSENT ? UNCHANGED : ZEROES;
    }
    return first == CEPH_ABSENT || is_changed ? DATA : UNCHANGED;
}

static bool is_zero(const unsigned char *bytes, size_t length)
{
    return !length || (!bytes[0] && !memcmp(bytes, bytes + 1, length - 1));
}

static void check_diffs(const struct header *header, const struct version *from, const unsigned char *old,
                        const struct version *to, const unsigned char *new)
{
    uint64_t number, at;

    for (number = 0; (at = number << header->order) < to->size; number++) {
        uint64_t length = to->size - at < (1ull << header->order) ? to->size - at : 1ull << header->order;
        struct view then = view_of(observed, number, from->id), now = view_of(observed, number, to->id);
        enum diff fast = fast_diff(header, from, to, number);
        /* An exact diff says nothing of the bytes behind both ends of the object. */
        uint64_t told = then.length > now.length ? then.length : now.length;

        if (fast == UNCHANGED && memcmp(old + at, new + at, length)) {
            complain("a fast diff misses a change", from->id, to->id, number);
        }
        if (fast == ZEROES && !is_zero(new + at, length)) {
            complain("a fast diff calls data zeroes", from->id, to->id, number);
        }
        if (told < length && memcmp(old + at + told, new + at + told, length - told)) {
            complain("an exact diff misses a change", from->id, to->id, number);
        }
        if (then.exists && !now.exists && !is_zero(new + at, length)) {
            complain("an exact diff calls data zeroes", from->id, to->id, number);
        }
    }
}

static void check_snapshot(uint64_t id, const unsigned char *bytes)
{
    unsigned i;

    for (i = 0; i < seen_count && first_seen[i].id != id; i++) {
    }
    if (i == seen_count) {
        first_seen[seen_count].id = id;
        first_seen[seen_count++].bytes = memcpy(malloc(capacity), bytes, capacity);
    } else if (memcmp(first_seen[i].bytes, bytes, capacity)) {
        complain("a snapshot has changed", id, id, 0);
    }
}

static void check_image(const struct header *header, const unsigned char *bytes)
{
    size_t i;

    for (i = 0; i < header->size; i++) {
        if (bytes[i] != before[i] && bytes[i] != after[i]) {
            complain("the image has a byte that is neither old nor new", NO_SNAP, NO_SNAP,
                     i >> header->order);
            return;
        }
    }
}

static void look(void)
{
    const struct header *header = store_header(observed);
    struct version versions[MAX_SNAPS + 1];
    unsigned char *bytes[MAX_SNAPS + 1];
    unsigned count, i, j;

    for (count = 0; count < header->snapshots; count++) {
        const struct snapshot *snapshot = &header->snapshot[count];

        versions[count] = (struct version){ snapshot->id, snapshot->size, snapshot->overlap, snapshot->flags,
                                            snapshot->kind != 2 };
    }
    versions[count++] = (struct version) { NO_SNAP, header->size, header->overlap, header->flags, true };
    for (i = 0; i < count; i++) {
        bytes[i] = read_version(header, &versions[i]);
        for (j = 0; j < i && versions[i].is_readable; j++) {
            if (versions[j].is_readable) {
                check_diffs(header, &versions[j], bytes[j], &versions[i], bytes[i]);
            }
        }
        if (versions[i].id == NO_SNAP) {
            check_image(header, bytes[i]);
        } else if (versions[i].is_readable) {
            check_snapshot(versions[i].id, bytes[i]);
        }
    }
    for (i = 0; i < count; i++) {
        free(bytes[i]);
    }
}

void observer_changed(struct client *client)
{
    if (*observed) {
        look();
    }
    if (changes_left > 0 && !--changes_left) {
        client->blocked = true;
    }
}

/* --- For tests ------------------------------------------------------------------------------------------ */

void ceph_observe(const char *image, size_t most)
{
    ceph_acquire();
    snprintf(observed, sizeof(observed), "%s", image);
    capacity = most;
    after = calloc(1, capacity);
    ceph_release_lock();
    ceph_expect();
}

unsigned char *ceph_expect(void)
{
    const struct header *header;

    ceph_acquire();
    header = store_header(observed);
    free(before);
    before = read_version(header,
                          &(struct version){ NO_SNAP, header->size, header->overlap, header->flags, true });
    memcpy(after, before, capacity);
    look();
    ceph_release_lock();
    return after;
}

const unsigned char *ceph_observed_snapshot(uint64_t id)
{
    unsigned i;

    for (i = 0; i < seen_count; i++) {
        if (first_seen[i].id == id) {
            return first_seen[i].bytes;
        }
    }
    abort();
}

bool ceph_kill_after(int changes)
{
    bool was_killed;

    ceph_acquire();
    was_killed = !changes_left;
    changes_left = changes;
    ceph_release_lock();
    return was_killed;
}
