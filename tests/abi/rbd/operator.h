/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Another client that asks the owner of the image's lock for maintenance, as the rbd command does. */
#ifndef QBR_TEST_RBD_OPERATOR_H
#define QBR_TEST_RBD_OPERATOR_H

#include "rbd.h"

/* The result of a request that no owner has answered. */
#define NO_OWNER 1

/* A request with an id of its own. */
struct order {
    unsigned char bytes[256];
    size_t length;
    uint64_t number;
};

struct order order_flatten(void);
struct order order_resize(uint64_t size, bool allow_shrink);
/*
 * @kind: 0 for a user's snapshot, 1 for a group's, 3 for a primary mirror snapshot. @flags: 2 skips Quiesce,
 * 4 ignores its errors.
 */
struct order order_snap_create(const char *name, uint32_t kind, uint64_t flags);
struct order order_snap_remove(const char *name, uint32_t kind);
struct order order_snap_rename(uint64_t id, const char *name);
struct order order_snap_protect(const char *name, bool protect);
struct order order_migrate(void);
struct order order_rebuild(void);
struct order order_sparsify(uint64_t block);
struct order order_rename(const char *name);
struct order order_features(uint64_t features, bool enable);
/* Without a value the key is removed. */
struct order order_metadata(const char *key, const char *value);

/* Sends a request. The owner's answer: 0 if it has begun, -errno, or NO_OWNER. */
int order_send(const struct order *order);
/* Waits for the @count-th notification that the request is complete; its result. */
int order_result(const struct order *order, unsigned count);
/* Sends a request, again and again while no result comes. 0, -errno or NO_OWNER. */
int order_run(struct order order);
/* Waits for a notification of progress; the objects that are done, and that there are. */
void order_progress(const struct order *order, uint64_t done_and_total[2]);

#endif
