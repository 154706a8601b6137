/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Images with a LUKS header, as another client makes them. Its key is derived in no time. */
#ifndef QBR_TEST_RBD_LUKS_H
#define QBR_TEST_RBD_LUKS_H

#include "rbd.h"

/* Opens what luks_format() has made. */
#define LUKS_OPTIONS "encrypt.format=luks-any,encrypt.key-secret=luks"

/*
 * Makes the image an encrypted one of LUKS @version with a disk of @size bytes, over whatever it has, with
 * the header of a clone's own key if it @is_layer. @set is the size of a set of objects. Returns where the
 * data begins. Skips the test if libcryptsetup is not there.
 */
int64_t luks_format(const char *image, unsigned version, int64_t set, bool is_layer, int64_t size);

#endif
