/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The operations that lose data, or abort an OSD, in a pool with erasure coding. No client may send one. */

#include "internal.h"

enum { PAGE = 4096 };

static bool has_range(const struct member *member)
{
    return member->kind == WRITE || member->kind == ZERO;
}

static bool is_changed(const struct op *op, uint64_t offset)
{
    for (unsigned i = 0; i < op->count; i++) {
        const struct member *member = &op->member[i];

        if (has_range(member) && member->offset <= offset && offset < member->offset + member->length) {
            return true;
        }
    }
    return false;
}

/* Whether a run of changed bytes ends at @end, and another one begins later in the same page. */
static bool has_gap_at(const struct op *op, uint64_t end)
{
    if (end % PAGE == 0 || is_changed(op, end)) {
        return false;
    }
    for (unsigned i = 0; i < op->count; i++) {
        const struct member *member = &op->member[i];

        if (has_range(member) && member->offset > end && member->offset / PAGE == end / PAGE) {
            return true;
        }
    }
    return false;
}

void shape_check(const struct op *op, uint64_t length)
{
    unsigned steps = 0;
    bool truncates = false;

    for (unsigned i = 0; i < op->count; i++) {
        const struct member *member = &op->member[i];
        uint64_t end = member->offset + member->length;

        if (member->kind == TRUNCATE || member->kind == WRITE_FULL) {
            truncates = true;
        } else if (has_range(member)) {
            truncates |= member->kind == ZERO && end >= length;
            length = member->kind == WRITE && end > length ? end : length;
            if (has_gap_at(op, end)) {
                ceph_violate("an operation changes separate ranges of one page");
            }
        } else {
            continue;
        }
        steps++;
    }
    if (truncates && steps > 1) {
        ceph_violate("an operation has a truncation and another change of bytes");
    }
}
