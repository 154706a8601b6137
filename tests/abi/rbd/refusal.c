/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Images that are not opened, or not for writing, and headers that are none. */

#include "rbd.h"

#include <pthread.h>

static void check_feature(uint64_t features, int flags, int error, const char *message)
{
    ceph_set_features(IMAGE, features);
    rbd_open_fails(IMAGE_OPTIONS, flags, error, message);
}

static void check_opens(uint64_t features, int flags)
{
    BlockDriverState bs = { 0 };

    ceph_set_features(IMAGE, features);
    rbd_open_ok(&bs, IMAGE_OPTIONS, flags);
    rbd_close(&bs);
}

TEST(rbd_features_that_forbid_writing_are_named)
{
    ceph_image(IMAGE, OBJECT, ORDER, 0);
    check_feature(CEPH_NON_PRIMARY, QBR_O_RDWR, EROFS, "'rbd mirror image promote'");
    check_opens(CEPH_NON_PRIMARY, 0);
}

TEST(rbd_features_that_forbid_reading_are_named)
{
    int flags;

    ceph_image(IMAGE, OBJECT, ORDER, 0);
    for (flags = 0; flags <= QBR_O_RDWR; flags += QBR_O_RDWR) {
        check_feature(CEPH_DIRTY_CACHE, flags, ENOTSUP, "'dirty-cache'");
    }
}

TEST(rbd_import_is_refused_until_it_is_executed)
{
    ceph_image(IMAGE, OBJECT, ORDER, 0);
    ceph_set_migration(IMAGE, CEPH_IMPORT, CEPH_PREPARED);
    rbd_open_fails(IMAGE_OPTIONS, 0, ENOTSUP, "'rbd migration execute'");
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, ENOTSUP, "'rbd migration execute'");
    ceph_set_migration(IMAGE, CEPH_IMPORT, CEPH_EXECUTED);
    check_opens(CEPH_MIGRATING, QBR_O_RDWR);
}

TEST(rbd_source_of_a_migration_is_read_only)
{
    ceph_image(IMAGE, OBJECT, ORDER, 0);
    ceph_set_migration(IMAGE, CEPH_SOURCE, CEPH_PREPARED);
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, EROFS, "migrated away");
    check_opens(CEPH_MIGRATING, 0);
}

TEST(rbd_target_of_a_migration_that_is_not_prepared_is_refused)
{
    ceph_image(IMAGE, OBJECT, ORDER, 0);
    ceph_set_migration(IMAGE, CEPH_TARGET, CEPH_PREPARING);
    rbd_open_fails(IMAGE_OPTIONS, 0, EBUSY, "not prepared");
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, EBUSY, "not prepared");
}

TEST(rbd_unknown_features_are_refused)
{
    ceph_image(IMAGE, OBJECT, ORDER, 0);
    check_feature(0x1000, QBR_O_RDWR, ENOTSUP, "does not know");
    /* The cluster says that a reader has to know it, too. */
    check_feature((uint64_t)1 << 63, 0, ENOTSUP, "does not know");
}

TEST(rbd_damaged_replies_are_errors)
{
    static const char *const methods[] = {
        "get_id",    "get_size",     "get_features",       "get_object_prefix",     "get_snapcontext",
        "get_flags", "snapshot_get", "parent_overlap_get", "get_protection_status", "get_stripe_unit_count"
    };
    static const struct {
        const char *bytes;
        size_t length;
    } answers[] = {
        { "", 0 },
        { "\xff", 1 },
        { "\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff"
          "\xff\xff",
          26 },
        { "\1\1\xff\xff\xff\x7f", 6 },
        { "\x7f\x7f\4\0\0\0\0\0\0\0", 10 },
    };
    unsigned i, j;

    ceph_image(IMAGE, OBJECT, ORDER, CEPH_LAYERING | CEPH_STRIPING);
    ceph_snapshot(IMAGE, "one");
    for (i = 0; i < sizeof(methods) / sizeof(methods[0]); i++) {
        for (j = 0; j < sizeof(answers) / sizeof(answers[0]); j++) {
            BlockDriverState bs = { .name = "node" };
            Error *error = NULL;
            int ret;

            ceph_reply(methods[i], answers[j].bytes, answers[j].length);
            ret = rbd_open(&bs, IMAGE_OPTIONS, QBR_O_RDWR, &error);
            /* The others may make sense to some of them. */
            CHECK(j > 1 || ret < 0);
            CHECK(!!error == (ret < 0));
            CHECK(!error || *error->message);
            error_free(error);
            if (!ret) {
                rbd.close(&bs);
            }
            ceph_wait_for_no_client();
        }
        ceph_reply(methods[i], NULL, 0);
    }
}

TEST(rbd_damaged_replies_after_a_notification_stop_writes)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(4096, 0);

    rbd_node(&bs);
    ceph_reply("get_snapcontext", "\1\0\0\0\0\0\0\0\2\0\0\0\1\0\0\0\0\0\0\0\2\0\0\0\0\0\0\0", 28);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    CHECK(rbd_write(&bs, 0, qiov) < 0);
    CHECK_INT(ceph_count(CEPH_WRITE), 0);
    ceph_reply("get_snapcontext", NULL, 0);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    /* The image can't become another one. */
    ceph_reply("get_size", "\x14\0\0\0\0\1\0\0\0", 9);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    CHECK(rbd_write(&bs, 0, qiov) < 0);
    ceph_reply("get_size", NULL, 0);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_sizes_and_orders_that_no_image_can_have_are_refused)
{
    ceph_image(IMAGE, OBJECT, ORDER, 0);
    ceph_resize(IMAGE, UINT64_MAX);
    rbd_open_fails(IMAGE_OPTIONS, 0, EFBIG, "");
    ceph_resize(IMAGE, OBJECT);
    ceph_reply("get_size", "\x40\0\0\1\0\0\0\0\0", 9);
    rbd_open_fails(IMAGE_OPTIONS, 0, EINVAL, "");
}

TEST(rbd_format1_headers_that_are_none_are_refused)
{
    static const char text[] = "<<< Rados Block Device Image >>>\n";
    char header[0x70] = { 0 };

    ceph_image1(IMAGE, OBJECT, ORDER);
    ceph_put("a.rbd", "x", 1);
    rbd_open_fails(IMAGE_OPTIONS, 0, EIO, "");
    ceph_put("a.rbd", header, sizeof(header));
    rbd_open_fails(IMAGE_OPTIONS, 0, EIO, "");
    memcpy(header, text, sizeof(text));
    memcpy(header + 0x40, "RBD\0" "002.000\0", 12);
    ceph_put("a.rbd", header, sizeof(header));
    rbd_open_fails(IMAGE_OPTIONS, 0, ENOTSUP, "002.000");
    memcpy(header + 0x40, "RBD\0" "001.005\0", 12);
    header[0x4c] = 16;
    header[0x60] = 5;
    ceph_put("a.rbd", header, sizeof(header));
    rbd_open_fails(IMAGE_OPTIONS, 0, EIO, "");
}

TEST(rbd_format1_source_of_a_migration_is_read_only)
{
    char header[0x70];
    size_t length;

    ceph_image1(IMAGE, OBJECT, ORDER);
    memcpy(header, ceph_bytes("a.rbd", &length), sizeof(header));
    memcpy(header, "<<< Migrating RBD Image      >>>\n", 34);
    ceph_put("a.rbd", header, sizeof(header));
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, EROFS, "migrated away");
}
