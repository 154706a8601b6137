/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A library for LD_PRELOAD that loads the modules which a distribution's QEMU never looks for: quorum and
 * replication, which QEMU has built in, and gluster if QEMU has no such driver. If one of them can't be
 * loaded, the process exits before main(). If one is missing, as its build has failed, the others are still
 * loaded, and qbr-absent.so keeps QEMU's built-in driver from taking its place.
 *
 * The same file serves every build of QEMU, so it uses none of QEMU's headers. Child processes inherit it, so
 * it leaves other programs alone, and imports QEMU's symbols weakly.
 */

#ifndef _GNU_SOURCE
#define _GNU_SOURCE
#endif

#include <dlfcn.h>
#include <errno.h>
#include <libgen.h>
#include <limits.h>
#include <link.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* QEMU's stamp is a SHA-1 in hexadecimal. */
#define STAMP_LENGTH 40

/* Only the addresses of these are used. */
extern void bdrv_register(void) __attribute__((weak));
extern void visit_type_BlockdevOptionsGluster(void) __attribute__((weak));

/* True from the dlopen() of a module until the module has claimed its registration. */
static bool is_waiting_for_claim;

/*
 * Called by the constructor of a module that fits the program (qbr_host_register()). Whether this library is
 * loading it.
 */
__attribute__((visibility("default"))) bool qbr_loader_claim(void);

bool qbr_loader_claim(void)
{
    bool was_waiting = is_waiting_for_claim;

    is_waiting_for_claim = false;
    return was_waiting;
}

__attribute__((noreturn, format(printf, 1, 2))) static void fail(const char *format, ...)
{
    va_list args;

    fprintf(stderr, "%s: the block drivers of qemu-block-rs were asked for, but ",
            program_invocation_short_name);
    va_start(args, format);
    vfprintf(stderr, format, args);
    va_end(args);
    fputc('\n', stderr);
    _exit(EXIT_FAILURE);
}

/*
 * Whether the program has QEMU's block layer. One that was built without modules exports nothing, and is
 * known by its name.
 */
static bool has_block_layer(void)
{
    static const char *const names[] = { "qemu-img", "qemu-io", "qemu-nbd", "qemu-storage-daemon",
                                         "qemu-kvm", "kvm" };
    char path[PATH_MAX] = "";
    const char *name;
    size_t i;

    if (bdrv_register) {
        return true;
    }
    if (readlink("/proc/self/exe", path, sizeof(path) - 1) < 0) {
        return false;
    }
    name = basename(path);
    for (i = 0; i < sizeof(names) / sizeof(names[0]); i++) {
        if (strcmp(name, names[i]) == 0) {
            return true;
        }
    }
    return strstr(name, "qemu-system-") != NULL;
}

/*
 * Finds the name of the function that the program looks for in its modules, and stores where the stamp in
 * that name begins.
 */
static int find_stamp(struct dl_phdr_info *program, size_t size, void *opaque)
{
    static const char prefix[] = "qemu_stamp_";
    int i;

    for (i = 0; i < program->dlpi_phnum; i++) {
        const ElfW(Phdr) *segment = &program->dlpi_phdr[i];
        const char *at = (const char *) (program->dlpi_addr + segment->p_vaddr);
        const char *end = at + segment->p_filesz;

        if (segment->p_type != PT_LOAD || !(segment->p_flags & PF_R)) {
            continue;
        }
        while ((at = memmem(at, end - at, prefix, strlen(prefix)))) {
            at += strlen(prefix);
            if (end - at > STAMP_LENGTH && !at[STAMP_LENGTH] &&
                strspn(at, "0123456789abcdef") == STAMP_LENGTH) {
                *(const char **) opaque = at;
                return 1;
            }
        }
    }
    /* The program comes first, and its libraries don't matter. */
    return 1;
}

/* Stores the path of the file @name for the build @stamp below @folder. Returns whether there is one. */
static bool find(const char *folder, const char *stamp, const char *name, char path[PATH_MAX])
{
    /*
     * Modules of the Debian package, those that were rebuilt after an update of QEMU, and those of
     * `make modules`.
     */
    const char *const places[][2] = { { "", stamp }, { "rebuilt/", stamp }, { "", "." } };
    size_t i;

    for (i = 0; i < sizeof(places) / sizeof(places[0]); i++) {
        int length = snprintf(path, PATH_MAX, "%s/%s%s/%s", folder, places[i][0], places[i][1], name);

        if (length >= 0 && length < PATH_MAX && (access(path, F_OK) == 0 || errno != ENOENT)) {
            return true;
        }
    }
    return false;
}

/* Loads the module of @driver. Returns false if there is none, and ends the program after any other error. */
static bool load(const char *folder, const char *stamp, const char *driver)
{
    char name[NAME_MAX], path[PATH_MAX];

    snprintf(name, sizeof(name), "block-%s.so", driver);
    if (!find(folder, stamp, name, path)) {
        return false;
    }
    is_waiting_for_claim = true;
    if (!dlopen(path, RTLD_NOW | RTLD_LOCAL)) {
        fail("%s can't be loaded: %s", driver, dlerror());
    }
    if (is_waiting_for_claim) {
        fail("%s does not fit this build of QEMU", path);
    }
    return true;
}

/* Has qbr-absent.so refuse the nodes of @drivers, or ends the program. */
static void refuse(const char *folder, const char *stamp, const char *const *drivers)
{
    void (*refuse_drivers)(const char *const *) = NULL;
    char name[NAME_MAX], path[PATH_MAX];
    void *stand_in;

    snprintf(name, sizeof(name), "qbr_refuse_drivers_%s", stamp);
    if (find(folder, stamp, "qbr-absent.so", path) && (stand_in = dlopen(path, RTLD_NOW | RTLD_LOCAL))) {
        refuse_drivers = dlsym(stand_in, name);
    }
    if (!refuse_drivers) {
        fail("%s has no %s module for this build of QEMU; see `qemu-block-rs status`", folder, drivers[0]);
    }
    refuse_drivers(drivers);
}

__attribute__((constructor)) static void load_all(void)
{
    static const char *absent[3];
    size_t absent_count = 0;
    const char *stamp = NULL;
    char path[PATH_MAX];
    const char *folder;
    Dl_info self;

    if (!has_block_layer()) {
        return;
    }
    dl_iterate_phdr(find_stamp, &stamp);
    if (!stamp || !bdrv_register) {
        fail("this QEMU was built without modules");
    }
    if (!dladdr(&is_waiting_for_claim, &self) || !realpath(self.dli_fname, path)) {
        fail("the folder of their loader can't be found");
    }
    folder = dirname(path);
    if (!load(folder, stamp, "quorum")) {
        absent[absent_count++] = "quorum";
    }
    if (!load(folder, stamp, "replication")) {
        absent[absent_count++] = "replication";
    }
    if (absent_count > 0) {
        refuse(folder, stamp, absent);
    }
    /* Without the module, such a QEMU refuses a Gluster disk by itself. */
    if (!visit_type_BlockdevOptionsGluster) {
        load(folder, stamp, "gluster");
    }
}
