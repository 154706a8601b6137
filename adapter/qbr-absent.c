/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Stands in for modules that could not be built for this QEMU. The loader then lets the process run with the
 * other modules, and QEMU's built-in driver of that name opens no node: QEMU's quorum would take a member's
 * superblock for data. scripts/modules.sh compiles this file.
 */

#include "qemu/osdep.h"
#include "block/block_int.h"
#include "qapi/error.h"
#include "qemu/module.h"

/* With the stamp in the name, the loader never calls the file of another build. */
#define qbr_refuse_drivers glue(qbr_refuse_drivers, CONFIG_STAMP)

static const char *const *absent_drivers;

static int refuse_open(BlockDriverState *bs, QDict *options, int flags, Error **errp)
{
    error_setg(errp, "qemu-block-rs has no %s module for this build of QEMU; see `qemu-block-rs status`",
               bs->drv->format_name);
    return -ENOTSUP;
}

static void replace_opens(void)
{
    const char *const *name;

    for (name = absent_drivers; *name; name++) {
        BlockDriver *driver = bdrv_find_format(*name);

        if (driver) {
            driver->bdrv_open = refuse_open;
        }
    }
}

/* This is queued before the init functions of the built-in drivers. */
static void queue_behind_built_in_drivers(void)
{
    register_module_init(replace_opens, MODULE_INIT_BLOCK);
}

/* @drivers: names up to a NULL, which stay valid. Called once, before main(). */
void qbr_refuse_drivers(const char *const *drivers);

void qbr_refuse_drivers(const char *const *drivers)
{
    absent_drivers = drivers;
    register_module_init(queue_behind_built_in_drivers, MODULE_INIT_BLOCK);
}
