/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * What the panic tests of all drivers (DRIVER/panic.c) share. The list of exports comes from the archive
 * itself, so none can be forgotten: an export that is missing from its driver's table is a failed test.
 */
#ifndef QBR_PANIC_H
#define QBR_PANIC_H

#include "test.h"

/* What a test works on. Each driver's file defines it. */
struct scene;

enum after {
    /* The node takes no more requests. */
    POISONED,
    /* The export has no node, or the panic is not the node's fault. */
    UNTOUCHED,
};

/* A row of a driver's table. */
struct export {
    const char *name;
    /* Calls the export. Returns its result, or 0 if it has none. */
    int64_t (*call)(struct scene *scene);
    int64_t expected;
    bool sets_error;
    enum after after;
};

/* Defines call_NAME() for an export that the file's own request() can call. */
#define REQUEST(name, op)                                   \
    static int64_t call_##name(struct scene *scene)         \
    {                                                       \
        return request(scene, op);                          \
    }

/*
 * Registers the test panic_in_NAME for each export that begins with @prefix. The test calls @run with the
 * export's row of @table. A @prefix of NULL selects gluster's exports, and any that belong to no driver.
 */
#define PANIC_TESTS(prefix, table, run)                                                 \
    __attribute__((constructor)) static void add_panic_tests(void)                      \
    {                                                                                   \
        panic_add_tests(__FILE__, prefix, table, sizeof(table) / sizeof(*table), run);  \
    }
void panic_add_tests(const char *file, const char *prefix, const struct export *table, size_t rows,
                     test_fn *run);

/* Checks that the archive exports every row of @table. */
#define CHECK_EXPORTED(table) panic_check_exported(table, sizeof(table) / sizeof(*table))
void panic_check_exported(const struct export *table, size_t rows);

/* Makes the export panic, calls it, and checks its result and that one error names it. */
void panic_call(const struct export *export, struct scene *scene);

#endif
