/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Copies a range of an rbd image to standard output, through the C ABI and without QEMU. Build it in
 * the source directory, on Debian 12 or 13, as root or as a user who may use sudo:
 *
 *   $ scripts/build/archive.sh --dev
 *   $ cc -D_GNU_SOURCE -DQBR_HOST_API= -Iinclude -Iadapter -Itests/abi examples/rbd-read.c \
 *       tests/abi/host/{coroutine,image,loop,message,node,options,qiov}.c \
 *       build/lib/dev/libqemu_block_rs.a -lgfapi -lrados -lm -Wl,--gc-sections -o build/rbd-read
 *
 * Start a private Ceph, create an image with 13 bytes, and read its last 6 bytes:
 *
 *   $ scripts/servers/ceph.sh start
 *   $ scripts/servers/ceph.sh pool rbd
 *   $ eval "$(scripts/servers/ceph.sh env)"
 *   $ echo 'hello, world' | scripts/servers/ceph.sh rbd import - rbd/hello
 *   $ build/rbd-read rbd:rbd/hello 7 6
 *   world
 *   $ scripts/servers/ceph.sh destroy
 *
 * A C test makes the same calls. It has TEST(name) instead of main(), and a fake librados instead of Ceph.
 * The helper rbd_node() creates the test's image, and opens it. Add a test to tests/abi/rbd/io.c, and run it
 * with: tests/abi/run.sh --dev -v plain NAME
 */

#include <errno.h>
#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "host/host.h"
#include "test.h"

/* The length of one request, in bytes. */
#define CHUNK (1 << 20)

/* The services of tests/abi/host report a broken rule through these two functions. */
void test_fail(const char *file, int line, const char *format, ...)
{
    va_list arguments;

    va_start(arguments, format);
    fprintf(stderr, "%s:%d: ", file, line);
    vfprintf(stderr, format, arguments);
    fputc('\n', stderr);
    abort();
}

void test_check_int(const char *file, int line, const char *what, intmax_t actual, intmax_t expected)
{
    if (actual != expected) {
        test_fail(file, line, "%s is %jd, not %jd", what, actual, expected);
    }
}

struct copy {
    BlockDriverState *bs;
    int64_t offset, bytes;
    /* NULL, or why the copy has failed. */
    const char *error;
};

/* Callbacks with "co_" in their names run in a coroutine. */
static void copy_range(void *opaque)
{
    struct copy *copy = opaque;

    for (int64_t done = 0; done < copy->bytes && !copy->error; done += CHUNK) {
        QEMUIOVector *qiov = qiov_flat(copy->bytes - done < CHUNK ? copy->bytes - done : CHUNK);
        int ret = qbr_rbd_co_preadv(copy->bs, copy->offset + done, qiov->size, qiov, 0);

        if (ret < 0) {
            copy->error = strerror(-ret);
        } else if (fwrite(qiov->iov[0].iov_base, qiov->size, 1, stdout) != 1 || fflush(stdout)) {
            copy->error = "can't write to standard output";
        }
        qiov_free(qiov);
    }
}

static bool parse_bytes(const char *text, int64_t *bytes)
{
    char *end;

    errno = 0;
    *bytes = strtoimax(text, &end, 10);
    return !errno && end != text && !*end && *bytes >= 0;
}

int main(int argc, char **argv)
{
    BlockDriverState bs = { .name = "example" };
    struct copy copy = { .bs = &bs };
    struct options *options;
    Error *error = NULL;
    int64_t length;

    if (argc != 4 || !parse_bytes(argv[2], &copy.offset) || !parse_bytes(argv[3], &copy.bytes)) {
        fprintf(stderr, "usage: %s rbd:POOL/IMAGE OFFSET BYTES\n", argv[0]);
        return 2;
    }
    options = options_new("");
    qbr_rbd_parse_filename(argv[1], as_qdict(options), &error);
    if (!error) {
        /* Without the flag QBR_O_RDWR the node is read-only. */
        qbr_rbd_open(&bs, as_qdict(options), 0, &error);
    }
    options_free(options);
    if (error) {
        fprintf(stderr, "%s: %s\n", argv[0], error->message);
        error_free(error);
        return 1;
    }

    /* In QEMU the block layer checks the range, so the driver doesn't. */
    length = qbr_rbd_getlength(&bs);
    if (length < 0) {
        copy.error = strerror(-length);
    } else if (copy.bytes > length - copy.offset) {
        copy.error = "the range is past the end of the image";
    } else {
        co_run(copy_range, &copy);
    }
    qbr_rbd_close(&bs);
    if (copy.error) {
        fprintf(stderr, "%s: %s\n", argv[0], copy.error);
        return 1;
    }
    return 0;
}
