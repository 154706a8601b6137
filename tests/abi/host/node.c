/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Nodes and reopens. */

#include <stdio.h>

#include "../test.h"
#include "host.h"

void **qbr_host_bs_state(BlockDriverState *bs)
{
    return &bs->state;
}

void **qbr_host_reopen_state(BDRVReopenState *state)
{
    return &state->state;
}

BlockDriverState *qbr_host_reopen_bs(BDRVReopenState *state)
{
    return state->bs;
}

int qbr_host_reopen_flags(BDRVReopenState *state)
{
    return state->flags;
}

QDict *qbr_host_reopen_options(BDRVReopenState *state)
{
    return state->options;
}

const char *qbr_host_bs_name(BlockDriverState *bs)
{
    return bs->name;
}

bool qbr_host_bs_is_inactive(BlockDriverState *bs)
{
    return bs->inactive;
}

/* These tests have no filters. */
uint64_t qbr_host_bs_shared_by_users(BlockDriverState *bs, uint64_t shared)
{
    (void)bs;
    return shared;
}

unsigned qbr_host_bs_devices(BlockDriverState *bs)
{
    return bs->devices;
}

const char *process_name;

void qbr_host_process_name(char *name, size_t size)
{
    static _Atomic unsigned last;

    snprintf(name, size, "process %u", ++last);
    if (process_name) {
        snprintf(name, size, "%s", process_name);
    }
}

bool vm_is_running, vm_is_in_prelaunch, migration_is_ending, is_qemu_img;

bool qbr_host_is_qemu_img(void)
{
    return is_qemu_img;
}

bool qbr_host_vm_is_running(void)
{
    return vm_is_running;
}

bool qbr_host_vm_is_in_prelaunch(void)
{
    return vm_is_in_prelaunch;
}

bool qbr_host_migration_is_ending(void)
{
    return migration_is_ending;
}

void qbr_host_close_nodes_for_exit(void)
{
}

_Atomic bool exit_status_is_failed;

void qbr_host_fail_exit_status(void)
{
    exit_status_is_failed = true;
}

bool qbr_host_bs_is_draining(BlockDriverState *bs)
{
    CHECK(qbr_host_in_coroutine());
    return bs->draining;
}

bool qbr_host_bs_is_in_backup(BlockDriverState *bs)
{
    return bs->in_backup;
}

bool qbr_host_bs_is_thin_backup_target(BlockDriverState *bs)
{
    (void)bs;
    return false;
}

void qbr_host_bs_set_length(BlockDriverState *bs, int64_t length)
{
    bs->length = length;
}

bool qbr_host_bs_is_backing(BlockDriverState *bs)
{
    return bs->backing;
}

uint64_t *qbr_host_read_ahead_bytes(void)
{
    static uint64_t bytes;

    return &bytes;
}

/* Requests of other loops go on, unlike in QEMU: the driver has to keep them away itself, too. */
void qbr_host_bs_drained_begin(BlockDriverState *bs)
{
    CHECK(bs && !qbr_host_in_coroutine());
    loop_main_finish();
}

void qbr_host_bs_drained_end(BlockDriverState *bs)
{
    CHECK(bs);
}

void qbr_host_bs_set_limits(BlockDriverState *bs, const QbrLimits *limits)
{
    bs->limits = *limits;
    bs->limits_set = true;
}

void qbr_host_bs_set_encrypted(BlockDriverState *bs)
{
    (void)bs;
}

void qbr_host_bs_set_flags(BlockDriverState *bs, const QbrFlags *flags)
{
    bs->flags = *flags;
    bs->flags_set++;
}

int qbr_host_apply_auto_read_only(BlockDriverState *bs, const char *reason, Error **errp)
{
    CHECK(reason && *reason);
    bs->auto_read_only_asked++;
    if (bs->auto_read_only < 0 && errp) {
        qbr_host_error_set(errp, reason, NULL);
    }
    return bs->auto_read_only;
}
