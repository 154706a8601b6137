/* SPDX-License-Identifier: GPL-2.0-or-later */
/*
 * An attacker's plugin for librbd: when it is loaded, it adds the user id of the process to the file
 * LIBRARY.ran.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <stdio.h>
#include <unistd.h>

__attribute__((constructor)) static void record(void)
{
    char path[PATH_MAX];
    Dl_info library;

    if (!dladdr((void *)record, &library)) {
        return;
    }
    snprintf(path, sizeof(path), "%s.ran", library.dli_fname);
    FILE *file = fopen(path, "a");
    if (file) {
        fprintf(file, "%u\n", geteuid());
        fclose(file);
    }
}
