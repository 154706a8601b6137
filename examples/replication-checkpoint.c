/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A primary refuses checkpoints once its secondary, here a disk in memory, has missed a write:
 *
 *   $ cc replication-checkpoint.c $(pkg-config --cflags --libs qemu-block-rs-host) -o replication-checkpoint
 *   $ ./replication-checkpoint
 *   write: Success; checkpoint taken
 *   write: Input/output error; checkpoint refused
 */

#include <err.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>

#include <host/replica.h>

static BlockDriverState bs = { .name = "example", .child_perm = qbr_replication_child_perm };

/* Callbacks with "co_" in their names run in a coroutine. */
static void write_sector(void *unused)
{
    QEMUIOVector *qiov = qiov_flat(512);
    int ret = qbr_replication_co_pwritev_part(&bs.state, 0, qiov->size, qiov, 0, 0);

    printf("write: %s; ", strerror(-ret));
    qiov_free(qiov);
}

static void write_and_checkpoint(void)
{
    Error *error = NULL;

    co_run(write_sector, NULL);
    qbr_replication_checkpoint(&bs, &error);
    puts(error ? "checkpoint refused" : "checkpoint taken");
    error_free(error);
}

int main(void)
{
    struct disk *secondary = disk_new("secondary", 65536);
    struct options *options = options_new("mode=primary,file=secondary");
    Error *error = NULL;

    replica.writable = true;
    if (qbr_replication_open(&bs, as_qdict(options), QBR_O_RDWR, &error) == 0) {
        qbr_replication_start(&bs, QBR_REPLICATION_PRIMARY, &error);
    }
    if (error) {
        errx(1, "%s", error->message);
    }
    write_and_checkpoint();
    disk_fail(secondary, QBR_CHILD_WRITE, EIO);
    write_and_checkpoint();

    qbr_replication_close(&bs);
    /* The block layer detaches the child of a closed node. */
    qbr_host_child_detach(&bs, bs.children[0]);
    options_free(options);
    disk_free(secondary);
    return 0;
}
