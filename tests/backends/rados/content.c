/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What an image reads as, whatever its object maps say. */

#include <stdlib.h>
#include <string.h>

#include "internal.h"

#define SECTOR 512

uint64_t content_position(const struct header *header, uint64_t object, uint64_t offset)
{
    uint64_t set = object / header->count * (header->count << header->order);

    return set + (offset / header->unit * header->count + object % header->count) * header->unit +
           offset % header->unit;
}

/* The id that a snapshot of a migration's target has in the source; NO_SNAP for one that the source lacks. */
static uint64_t original_of(const struct migration *migration, uint64_t snap)
{
    unsigned i;

    for (i = 0; i < migration->snapshots; i++) {
        if (migration->ids[i][1] == snap) {
            return migration->ids[i][0];
        }
    }
    return NO_SNAP;
}

/* @bytes has zeroes. */
static void read_sector(const char *image, uint64_t snap, uint64_t position, unsigned char *bytes)
{
    const struct header *header = store_header(image);
    const struct migration *migration = &header->migration;
    uint64_t size = header->size, overlap = header->overlap, set = header->count << header->order,
             block = position % set / header->unit;
    uint64_t offset = block / header->count * header->unit + position % header->unit;
    const struct object *object =
        store_find(2, "", ceph_data(image, position / set * header->count + block % header->count));
    struct view view = store_view(object, snap);
    unsigned i;

    for (i = 0; i < header->snapshots; i++) {
        if (header->snapshot[i].id == snap) {
            size = header->snapshot[i].size;
            overlap = header->snapshot[i].overlap;
        }
    }
    if (position >= size) {
        return;
    }
    if (migration->role == CEPH_TARGET && migration->stage != CEPH_EXECUTED &&
        (!view.exists || migration_is_incomplete(object))) {
        read_sector(migration->other, original_of(migration, snap), position, bytes);
    } else if (view.exists && offset < view.length) {
        memcpy(bytes, view.data + offset, view.length - offset < SECTOR ? view.length - offset : SECTOR);
    } else if (!view.exists && position < overlap) {
        read_sector(header->parent, header->parent_snapshot, position, bytes);
    }
}

void content_read(const char *image, uint64_t snap, uint64_t offset, size_t length, unsigned char *bytes)
{
    size_t at;

    if (offset % SECTOR || length % SECTOR) {
        abort();
    }
    memset(bytes, 0, length);
    for (at = 0; at < length; at += SECTOR) {
        read_sector(image, snap, offset + at, bytes + at);
    }
}
