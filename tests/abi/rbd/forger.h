/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Another client of the pool that stores whatever it likes, and the limits of time and memory within which a
 * node has to cope with that.
 */
#ifndef QBR_TEST_RBD_FORGER_H
#define QBR_TEST_RBD_FORGER_H

#include "rbd.h"

/* A change of the answers of a method. */
struct forgery {
    /* A method of a class, or "read". */
    const char *method;
    /* A part of the objects' names; NULL for all. */
    const char *object;
    enum {
        /* Overwrites @size bytes at @offset, modulo the answer's length, with @value. */
        FORGE_NUMBER,
        /* Sets the bits of @value in the first eight bytes. */
        FORGE_BITS,
        /* Cuts the answer at @offset, modulo its length. */
        FORGE_CUT,
        /* Answers with @size @bytes, which stay valid. */
        FORGE_ALL,
        /* Fails with the errno @value. */
        FORGE_ERROR,
    } kind;
    size_t offset, size;
    uint64_t value;
    const void *bytes;
    /* For how many answers; 0 for all. */
    unsigned times;
};

/*
 * From now on the test fails if the archive has more than @mebibytes, or takes more than @steps between two
 * calls of forger_renew().
 */
void forger_start(size_t mebibytes, unsigned steps);
void forger_renew(void);
/* Adds a forgery. Nobody is notified. */
void forge(struct forgery forgery);
/* Takes all of them back. */
void forger_forget(void);
void forge_number(const char *object, const char *method, uint64_t value);

/*
 * Makes @image the target of a migration whose record names the image @source, with @size bytes, and with
 * @snapshots that don't exist.
 */
void forge_migration(const char *image, const char *source, uint64_t size, unsigned snapshots);
/*
 * Makes each snapshot of @image a clone of another one, for ever. The first has the id 1, and all have @size
 * bytes.
 */
void forge_endless_parents(const char *image, uint64_t size);
/*
 * Makes each page of "tag_list", "client_list", "namespace_list" or "metadata_list" a full one, whose entries
 * have @padding more bytes.
 */
void forge_endless_list(const char *method, size_t padding);

#endif
