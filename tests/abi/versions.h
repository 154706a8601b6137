/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * What sectors may hold in random trials: each is filled with one number, the version of the write that it
 * comes from.
 */
#ifndef QBR_VERSIONS_H
#define QBR_VERSIONS_H

#include <stdbool.h>
#include <stdint.h>

#define SECTOR 512
#define MAX_VERSIONS 12

/* The versions that a read of a sector may give: more than one after a write that has failed, for example. */
struct versions {
    uint32_t value[MAX_VERSIONS];
    unsigned count;
    /* Nothing is known. */
    bool is_open;
};

bool versions_have(const struct versions *versions, uint32_t version);
void versions_add(struct versions *versions, uint32_t version);
void versions_add_all(struct versions *versions, const struct versions *others);
void versions_set(struct versions *versions, uint32_t version);

/* The version in a sector, which must have it all over. */
uint32_t sector_version(const unsigned char *content);
void sector_fill(unsigned char *content, uint32_t version);
/* Checks what was read; @sector is for the message. */
void sector_check(const unsigned char *content, const struct versions *allowed, unsigned sector);

#endif
