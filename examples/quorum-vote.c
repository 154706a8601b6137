/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Reads from a quorum of three disks in memory, while first one and then two of them are bad:
 *
 *   $ cc quorum-vote.c $(pkg-config --cflags --libs qemu-block-rs-host) -o quorum-vote
 *   $ ./quorum-vote
 *   a is corrupt: the right byte
 *   b fails too: Input/output error
 */

#include <err.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>

#include <host/child.h>

static BlockDriverState bs = { .name = "example", .child_perm = qbr_quorum_child_perm };

/* Callbacks with "co_" in their names run in a coroutine. */
static void read_sector(void *title)
{
    QEMUIOVector *qiov = qiov_flat(512);
    int ret = qbr_quorum_co_preadv(&bs, 0, qiov->size, qiov, 0);
    const char *byte = qiov_byte(qiov, 0) == disk_byte(0) ? "the right byte" : "a wrong byte";

    printf("%s: %s\n", (char *)title, ret < 0 ? strerror(-ret) : byte);
    qiov_free(qiov);
}

int main(void)
{
    struct disk *a = disk_new("a", 65536), *b = disk_new("b", 65536), *c = disk_new("c", 65536);
    struct options *options = options_new("children.0=a,children.1=b,children.2=c,vote-threshold=#2");
    Error *error = NULL;

    if (qbr_quorum_open(&bs, as_qdict(options), QBR_O_RDWR, &error) < 0) {
        errx(1, "%s", error->message);
    }
    disk_corrupt(a, 0);
    co_run(read_sector, "a is corrupt");
    disk_fail(b, QBR_CHILD_READ, EIO);
    co_run(read_sector, "b fails too");

    qbr_quorum_close(&bs);
    options_free(options);
    disk_free(a);
    disk_free(b);
    disk_free(c);
    return 0;
}
