/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */

#include "versions.h"

#include <string.h>

#include "test.h"

bool versions_have(const struct versions *versions, uint32_t version)
{
    unsigned i;

    for (i = 0; i < versions->count; i++) {
        if (versions->value[i] == version) {
            return true;
        }
    }
    return versions->is_open;
}

void versions_add(struct versions *versions, uint32_t version)
{
    if (versions_have(versions, version)) {
        return;
    }
    if (versions->count == MAX_VERSIONS) {
        versions->is_open = true;
        return;
    }
    versions->value[versions->count++] = version;
}

void versions_add_all(struct versions *versions, const struct versions *others)
{
    unsigned i;

    for (i = 0; i < others->count; i++) {
        versions_add(versions, others->value[i]);
    }
    versions->is_open |= others->is_open;
}

void versions_set(struct versions *versions, uint32_t version)
{
    *versions = (struct versions) { .value = { version }, .count = 1 };
}

uint32_t sector_version(const unsigned char *content)
{
    uint32_t version;
    unsigned i;

    memcpy(&version, content, sizeof(version));
    for (i = 0; i < SECTOR; i += sizeof(version)) {
        CHECK(!memcmp(content + i, &version, sizeof(version)));
    }
    return version;
}

void sector_fill(unsigned char *content, uint32_t version)
{
    unsigned i;

    for (i = 0; i < SECTOR; i += sizeof(version)) {
        memcpy(content + i, &version, sizeof(version));
    }
}

void sector_check(const unsigned char *content, const struct versions *allowed, unsigned sector)
{
    uint32_t version = sector_version(content);

    if (!versions_have(allowed, version)) {
        test_fail(__FILE__, __LINE__, "sector %u is %u, and not %u or one of %u others", sector, version,
                  allowed->value[0], allowed->count - 1);
    }
}
