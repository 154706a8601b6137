/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What the rbd command does to the headers in a live migration. Source: RBD format document, section 22.1. */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "internal.h"

void ceph_set_migration(const char *image, enum ceph_role role, enum ceph_stage stage)
{
    struct header *header;

    ceph_acquire();
    header = store_header(image);
    header->features |= CEPH_MIGRATING;
    header->migration.role = role;
    header->migration.stage = stage;
    ceph_release_lock();
}

bool migration_is_incomplete(const struct object *data)
{
    const struct object *object = store_header_of(data->pool, data->namespace, data->name);
    const struct migration *migration = object && object->header ? &object->header->migration : NULL;

    return migration && migration->role == CEPH_TARGET && migration->stage != CEPH_EXECUTED &&
           migration->snapshots && data->snap_seq < migration->ids[migration->snapshots - 1][1];
}

/* The objects of one image. */
static const char *wanted;
static struct object *found;

static void find_part(const struct object *object)
{
    static const char *const kinds[] = { "rbd_header.", "rbd_data.", "rbd_object_map." };
    size_t length = strlen(wanted);
    unsigned i;

    for (i = 0; i < 3; i++) {
        const char *id = object->name + strlen(kinds[i]);

        if (!strncmp(object->name, kinds[i], strlen(kinds[i])) && !strncmp(id, wanted, length) &&
            (!id[length] || id[length] == '.') && (!found || found->header)) {
            found = (struct object *)object;
        }
    }
}

/* One of the objects of an image, its header last; NULL if there is none. With the lock. */
static struct object *any_part(const char *image)
{
    wanted = image;
    found = NULL;
    store_each(find_part);
    return found;
}

static uint64_t object_count(const struct header *header, uint64_t size)
{
    uint64_t set = header->count << header->order, rest = (size % set + header->unit - 1) / header->unit;

    return size / set * header->count + (rest < header->count ? rest : header->count);
}

/* The snapshot whose clones are wanted. */
static uint64_t wanted_snapshot;

static void find_clone(const struct object *object)
{
    if (object->header && !strcmp(object->header->parent, wanted) &&
        object->header->parent_snapshot == wanted_snapshot) {
        found = (struct object *)object;
    }
}

/* Links the clones of one image of a migration to the other one, and notifies each. */
static void relink_clones(const char *target, enum ceph_role to)
{
    static const unsigned char header_update[] = { 7, 1, 4, 0, 0, 0, 3, 0, 0, 0 };
    struct migration migration;
    char name[MAX_NAME];
    unsigned i = 0;

    ceph_acquire();
    migration = store_header(target)->migration;
    while (i < migration.snapshots) {
        wanted = to == CEPH_TARGET ? migration.other : target;
        wanted_snapshot = migration.ids[i][to != CEPH_TARGET];
        found = NULL;
        store_each(find_clone);
        if (!found) {
            i++;
            continue;
        }
        snprintf(found->header->parent, MAX_NAME, "%s", to == CEPH_TARGET ? target : migration.other);
        found->header->parent_snapshot = migration.ids[i][to == CEPH_TARGET];
        store_touch(found);
        strcpy(name, found->name);
        ceph_release_lock();
        ceph_tell(name, header_update, sizeof(header_update));
        ceph_acquire();
    }
    ceph_release_lock();
}

void ceph_change_id(const char *image, const char *source)
{
    struct object *object;
    char name[MAX_NAME];

    ceph_acquire();
    while ((object = any_part(image))) {
        int id = strchr(object->name, '.') + 1 - object->name;

        snprintf(name, sizeof(name), "%.*s%s%s", id, object->name, source, object->name + id + strlen(image));
        strcpy(object->name, name);
    }
    snprintf(store_header(source)->prefix, MAX_NAME, "rbd_data.%s", source);
    ceph_release_lock();
}

void ceph_create_target(const char *image, const char *source, struct ceph_target target)
{
    struct header *old, *new = malloc(sizeof(*new));
    struct object *object;
    unsigned i;

    ceph_acquire();
    old = store_header(source);
    *new = *old;
    snprintf(new->prefix, sizeof(new->prefix), "rbd_data.%s", image);
    if (target.count) {
        new->order = target.order;
        new->unit = target.unit;
        new->count = target.count;
        new->features |= CEPH_STRIPING;
    }
    if (target.flatten) {
        *new->parent = 0;
        new->overlap = 0;
    }
    new->flags = new->snap_seq = 0;
    new->migration =
        (struct migration){ .snapshots = old->snapshots, .overlap = old->size, .flatten = target.flatten };
    snprintf(new->migration.other, MAX_NAME, "%s", source);
    snprintf(old->migration.other, MAX_NAME, "%s", image);
    object = store_get(2, "", ceph_header(image));
    object->exists = true;
    object->header = new;
    for (i = 0; i < new->snapshots; i++) {
        struct snapshot *snapshot = &new->snapshot[i];

        new->migration.ids[i][0] = snapshot->id;
        new->migration.ids[i][1] = new->snap_seq = snapshot->id = ++ceph_pool(2)->snap_seq;
        snapshot->flags = 0;
        snapshot->overlap = target.flatten ? 0 : snapshot->overlap;
        if (new->features & CEPH_OBJECT_MAP) {
            map_make(image, object_count(new, snapshot->size));
            map_snapshot(image, snapshot->id);
        }
    }
    if (new->features & CEPH_OBJECT_MAP) {
        map_make(image, object_count(new, new->size));
    }
    ceph_release_lock();
    ceph_set_migration(source, CEPH_SOURCE, CEPH_PREPARED);
    ceph_set_migration(image, CEPH_TARGET, CEPH_PREPARED);
    relink_clones(image, CEPH_TARGET);
}

void ceph_prepare_migration(const char *image, const char *source, struct ceph_target target)
{
    ceph_change_id(image, source);
    ceph_create_target(image, source, target);
}

/* Removes the other image of a migration, an object at a time, and then the record of @image. */
static void end_migration(const char *image)
{
    char other[MAX_NAME];
    struct header *header;
    struct object *object;

    ceph_acquire();
    strcpy(other, store_header(image)->migration.other);
    header = store_header(other);
    while (header->snapshots) {
        store_remove_snap(2, header->snapshot[--header->snapshots].id);
    }
    header->flags = CEPH_INVALID;
    while ((object = any_part(other))) {
        if (object->clones) {
            /* A client has failed to remove this snapshot from the pool. */
            store_remove_snap(2, object->clones->ids[0]);
        } else {
            object->exists = false;
            store_sweep();
        }
        ceph_release_lock();
        ceph_acquire();
    }
    header = store_header(image);
    header->features &= ~CEPH_MIGRATING;
    header->migration.role = 0;
    ceph_release_lock();
}

void ceph_commit_migration(const char *image)
{
    end_migration(image);
}

void ceph_abort_migration(const char *image)
{
    char source[MAX_NAME];

    ceph_acquire();
    strcpy(source, store_header(image)->migration.other);
    ceph_release_lock();
    ceph_set_migration(source, CEPH_SOURCE, CEPH_ABORTING);
    ceph_set_migration(image, CEPH_TARGET, CEPH_ABORTING);
    relink_clones(image, CEPH_SOURCE);
    end_migration(source);
}
