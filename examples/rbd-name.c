/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Shows which options the name of an rbd image stands for, as QEMU gets them from the driver:
 *
 *   $ cc rbd-name.c $(pkg-config --cflags --libs qemu-block-rs) -o rbd-name
 *   $ ./rbd-name rbd:vms/disk@monday:id=alice
 *   pool=vms
 *   namespace=
 *   image=disk
 *   snapshot=monday
 *   user=alice
 *
 * The archive calls its host for what only that can do. A program provides the services (qbr-host.h) that the
 * functions it uses need. The linker's --gc-sections drops the other functions, and pkg-config adds that
 * flag. A missing service is an error of the link.
 */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <qbr-host.h>
#include <qemu-block-rs.h>

/* Both are whatever the program makes of them. */
struct QDict {
    FILE *output;
};
struct Error {
    char *message;
};

void qbr_host_qdict_put(QDict *options, const char *key, const char *value)
{
    fprintf(options->output, "%s=%s\n", key, value);
}

void qbr_host_error_set(Error **errp, const char *message, const char *hint)
{
    *errp = malloc(sizeof(**errp));
    (*errp)->message = strdup(message);
}

void qbr_host_error_propagate(Error **errp, Error *error)
{
    *errp = error;
}

const char *qbr_host_error_message(Error *error)
{
    return error->message;
}

void qbr_host_error_free(Error *error)
{
    if (error) {
        free(error->message);
        free(error);
    }
}

void qbr_host_error_report(const char *message)
{
    fprintf(stderr, "%s\n", message);
}

void qbr_host_info_report(const char *message)
{
    fprintf(stderr, "%s\n", message);
}

/* The library's functions share code that refers to this service. Only a call with a node reaches it. */
void **qbr_host_bs_state(BlockDriverState *bs)
{
    abort();
}

int main(int argc, char **argv)
{
    QDict options = { stdout };
    Error *error = NULL;

    if (argc != 2 || qbr_host_version() != QBR_HOST_VERSION) {
        fprintf(stderr, "usage: %s rbd:POOL/IMAGE\n", argv[0]);
        return 2;
    }
    qbr_rbd_parse_filename(argv[1], &options, &error);
    if (error) {
        fprintf(stderr, "%s: %s\n", argv[1], error->message);
        qbr_host_error_free(error);
        return 1;
    }
    return 0;
}
