/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Prints the text in the first sector of an image on Gluster. It needs glusterfs-common when it runs.
 *
 *   $ cc gluster-read.c $(pkg-config --cflags --libs qemu-block-rs-host) -o gluster-read
 *   $ ./gluster-read $GLUSTER_URL/hello
 *   hello, world
 */

#include <err.h>
#include <stdio.h>
#include <string.h>

#include <host/host.h>

/* Callbacks with "co_" in their names run in a coroutine. */
static void print_sector(void *bs)
{
    QEMUIOVector *qiov = qiov_flat(512);
    int ret = qbr_gluster_co_preadv(bs, 0, qiov->size, qiov, 0);

    if (ret < 0) {
        errx(1, "%s", strerror(-ret));
    }
    printf("%.512s", (char *)qiov->iov[0].iov_base);
    qiov_free(qiov);
}

int main(int argc, char **argv)
{
    BlockDriverState bs = { .name = "example" };
    struct options *options;
    Error *error = NULL;

    if (argc != 2) {
        errx(2, "usage: %s gluster://HOST/VOLUME/PATH", argv[0]);
    }
    options = options_new("");
    options_add(options, "filename", argv[1]);
    if (qbr_gluster_open(&bs, as_qdict(options), 0, &error) < 0) {
        errx(1, "%s", error->message);
    }
    co_run(print_sector, &bs);
    qbr_gluster_close(&bs);
    options_free(options);
    return 0;
}
