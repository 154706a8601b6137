/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */

#include "luks.h"

#if __has_include(<libcryptsetup.h>)

#include <dlfcn.h>
#include <libcryptsetup.h>
#include <sys/mman.h>
#include <unistd.h>

/* "YQ==" is that, too. */
#define PASSPHRASE "a"
#define HEADER_SIZE (16 << 10)
#define SLOTS_SIZE (256 << 10)

static void *function(const char *name)
{
    static void *library;
    void *found;

    if (!library) {
        library = dlopen("libcryptsetup.so.12", RTLD_NOW);
    }
    if (!library) {
        test_skip("there is no libcryptsetup");
    }
    found = dlsym(library, name);
    CHECK(found);
    return found;
}

#define CRYPT(name) ((__typeof__(&crypt_##name))function("crypt_" #name))

/* The headers are small on purpose, and the library would warn of each. */
static void log_errors(int level, const char *message, void *opaque)
{
    (void)opaque;
    if (level == CRYPT_LOG_ERROR) {
        fputs(message, stderr);
    }
}

/* A file with a new header; where the data begins. */
static int64_t make_header(int fd, unsigned version, int64_t alignment)
{
    const struct crypt_pbkdf_type kdf = {
        .type = CRYPT_KDF_PBKDF2, .hash = "sha256", .iterations = 1000, .flags = CRYPT_PBKDF_NO_BENCHMARK };
    struct crypt_params_luks1 one = { .hash = "sha256", .data_alignment = alignment / 512 };
    struct crypt_params_luks2 two = { .pbkdf = &kdf, .data_alignment = alignment / 512, .sector_size = 4096 };
    struct crypt_device *device;
    char path[32];
    int64_t start;

    snprintf(path, sizeof(path), "/proc/self/fd/%d", fd);
    CHECK_INT(CRYPT(init)(&device, path), 0);
    CRYPT(set_log_callback)(device, log_errors, NULL);
    if (version == 1) {
        CHECK_INT(CRYPT(set_pbkdf_type)(device, &kdf), 0);
        CHECK_INT(CRYPT(format)(device, CRYPT_LUKS1, "aes", "xts-plain64", NULL, NULL, 32, &one), 0);
    } else {
        CHECK_INT(CRYPT(set_metadata_size)(device, HEADER_SIZE, SLOTS_SIZE), 0);
        CHECK_INT(CRYPT(format)(device, CRYPT_LUKS2, "aes", "xts-plain64", NULL, NULL, 64, &two), 0);
    }
    CHECK(CRYPT(keyslot_add_by_volume_key)(device, CRYPT_ANY_SLOT, NULL, 0, PASSPHRASE, strlen(PASSPHRASE)) >=
          0);
    start = CRYPT(get_data_offset)(device) * 512;
    CRYPT(free)(device);
    return start;
}

int64_t luks_format(const char *image, unsigned version, int64_t set, bool is_layer, int64_t size)
{
    BlockDriverState bs = { .name = "plain" };
    int fd = memfd_create("header", MFD_CLOEXEC);
    QEMUIOVector *qiov;
    char options[64];
    int64_t start;

    CHECK(fd >= 0);
    CHECK_INT(ftruncate(fd, 4096), 0);
    start = make_header(fd, version, set);
    CHECK_INT(start % set, 0);
    CHECK_INT(ftruncate(fd, start), 0);
    qiov = qiov_flat(start);
    CHECK_INT(pread(fd, qiov->iov->iov_base, start, 0), start);
    close(fd);
    if (is_layer) {
        memcpy(qiov->iov->iov_base, "RBDL", 4);
        if (version == 2) {
            memcpy((char *)qiov->iov->iov_base + HEADER_SIZE, "LDBR", 4);
        }
    }
    snprintf(options, sizeof(options), "pool=rbd,image=%s", image);
    rbd_open_ok(&bs, options, QBR_O_RDWR);
    CHECK_INT(rbd_truncate(&bs, start + size), 0);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    rbd_close(&bs);
    qiov_free(qiov);
    secrets_forget();
    secret_add("luks", "YQ==");
    return start;
}

#else

int64_t luks_format(const char *image, unsigned version, int64_t set, bool is_layer, int64_t size)
{
    (void)image;
    (void)version;
    (void)set;
    (void)is_layer;
    (void)size;
    test_skip("there is no libcryptsetup");
}

#endif
