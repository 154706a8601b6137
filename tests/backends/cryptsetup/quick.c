/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Has the name of libcryptsetup, and one function: the one that makes headers. Here it gives new key slots
 * the smallest cost that is permitted. All other functions are those of the real library.
 * scripts/test/quick-keys.sh builds it.
 */

#include <dlfcn.h>
#include <string.h>

#include <libcryptsetup.h>

/* The least that the library accepts. */
#define PBKDF2_ITERATIONS 1000
#define ARGON2_ITERATIONS 4
#define ARGON2_MEMORY_KB 32

int crypt_format(struct crypt_device *device, const char *type, const char *cipher, const char *mode,
                 const char *uuid, const char *key, size_t key_size, void *parameters)
{
    int (*format)(struct crypt_device *, const char *, const char *, const char *, const char *, const char *,
                  size_t, void *);
    /* The usual function that derives the key stays. */
    struct crypt_pbkdf_type cost = *crypt_get_pbkdf_default(type);
    int ret;

    cost.flags |= CRYPT_PBKDF_NO_BENCHMARK;
    if (strcmp(cost.type, CRYPT_KDF_PBKDF2) == 0) {
        cost.iterations = PBKDF2_ITERATIONS;
    } else {
        cost.iterations = ARGON2_ITERATIONS;
        cost.max_memory_kb = ARGON2_MEMORY_KB;
    }
    ret = crypt_set_pbkdf_type(device, &cost);
    if (ret < 0) {
        return ret;
    }
    format = dlsym(dlopen(REAL, RTLD_LAZY | RTLD_NOLOAD), "crypt_format");
    return format(device, type, cipher, mode, uuid, key, key_size, parameters);
}
