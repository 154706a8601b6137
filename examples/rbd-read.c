/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Copies an rbd image to standard output, through the C ABI and without QEMU. It needs the libraries of
 * `meson install`, or of the package libqemu-block-rs-dev:
 *
 *   $ cc rbd-read.c $(pkg-config --cflags --libs qemu-block-rs-host) -o rbd-read
 *   $ ./rbd-read rbd:rbd/hello
 *   hello, world
 */

#include <err.h>
#include <stdio.h>
#include <string.h>

#include <host/host.h>

/* Callbacks with "co_" in their names run in a coroutine. */
static void copy(void *bs)
{
    int64_t length = qbr_rbd_getlength(bs), ret = length;

    for (int64_t offset = 0; offset < length && ret >= 0; offset += 1 << 20) {
        QEMUIOVector *qiov = qiov_flat(length - offset < 1 << 20 ? length - offset : 1 << 20);

        ret = qbr_rbd_co_preadv(bs, offset, qiov->size, qiov, 0);
        if (ret >= 0 && (fwrite(qiov->iov[0].iov_base, qiov->size, 1, stdout) != 1 || fflush(stdout))) {
            err(1, "standard output");
        }
        qiov_free(qiov);
    }
    if (ret < 0) {
        errx(1, "%s", strerror(-ret));
    }
}

int main(int argc, char **argv)
{
    BlockDriverState bs = { .name = "example" };
    struct options *options = options_new("");
    Error *error = NULL;

    qbr_rbd_parse_filename(argc == 2 ? argv[1] : "", as_qdict(options), &error);
    /* Without the flag QBR_O_RDWR the node is read-only. */
    if (error || qbr_rbd_open(&bs, as_qdict(options), 0, &error) < 0) {
        errx(1, "%s", error->message);
    }
    co_run(copy, &bs);
    qbr_rbd_close(&bs);
    options_free(options);
    return 0;
}
