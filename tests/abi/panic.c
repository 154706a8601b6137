/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Matches the archive's exports with the tables of the drivers' panic tests. */

#include "panic.h"

#include "host/host.h"
#include "qemu-block-rs.h"

#include <stdio.h>
#include <string.h>

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))

static const char *const exports[] = {
#include "exports.inc"
};

/* The prefixes that drivers pass to PANIC_TESTS(). */
static const char *const prefixes[] = { "qbr_quorum_", "qbr_rbd_", "qbr_replication_" };

/* Exports that can't panic: they return a constant or set a pointer. */
static const char *const constants[] = { "qbr_abi_version", "qbr_host_version", "qbr_test_panic_in" };

static bool contains(const char *const *names, size_t count, const char *name)
{
    size_t i;

    for (i = 0; i < count; i++) {
        if (!strcmp(names[i], name)) {
            return true;
        }
    }
    return false;
}

static bool is_selected(const char *name, const char *prefix)
{
    size_t i;

    if (prefix) {
        return !strncmp(name, prefix, strlen(prefix));
    }
    for (i = 0; i < COUNT(prefixes); i++) {
        if (is_selected(name, prefixes[i])) {
            return false;
        }
    }
    return !contains(constants, COUNT(constants), name);
}

static const struct export *find(const struct export *table, size_t rows, const char *name)
{
    size_t i;

    for (i = 0; i < rows; i++) {
        if (!strcmp(table[i].name, name)) {
            return &table[i];
        }
    }
    return NULL;
}

static void fail_without_row(void *name)
{
    test_fail(__FILE__, __LINE__, "%s is exported, but panic.c doesn't know how to call it",
              (const char *)name);
}

void panic_add_tests(const char *file, const char *prefix, const struct export *table, size_t rows,
                     test_fn *run)
{
    static char names[COUNT(exports)][128];
    size_t i;

    for (i = 0; i < COUNT(exports); i++) {
        const struct export *export = find(table, rows, exports[i]);

        if (!is_selected(exports[i], prefix)) {
            continue;
        }
        snprintf(names[i], sizeof(names[i]), "panic_in_%s", exports[i]);
        if (export) {
            test_register(file, names[i], run, (void *)export);
        } else {
            test_register(file, names[i], fail_without_row, (void *)exports[i]);
        }
    }
}

void panic_check_exported(const struct export *table, size_t rows)
{
    size_t i;

    for (i = 0; i < rows; i++) {
        if (!contains(exports, COUNT(exports), table[i].name)) {
            test_fail(__FILE__, __LINE__, "%s is not exported any more", table[i].name);
        }
    }
}

void panic_call(const struct export *export, struct scene *scene)
{
    qbr_test_panic_in(export->name);
    CHECK_INT(export->call(scene), export->expected);
    CHECK_INT(errors_reported(), 1);
    CHECK_CONTAINS(last_error_reported(), export->name);
}
