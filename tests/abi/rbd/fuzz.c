/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * The fuzz target for whole images: opens, reads and writes an image whose header, parents, migration record,
 * object maps, journal and lock are arbitrary, and sends it arbitrary notifications. Any error is fine. A
 * crash, a panic, a hang, a control character in a message, and more memory or steps than forger_start()
 * allows are findings.
 *
 * Random bytes would never pass the first decoder. So a trial makes a valid image, and then forges some of
 * the cluster's answers.
 */

#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#include "../chaos.h"
#include "forger.h"
#include "operator.h"

#define PICK(array) ((array)[chaos_below(sizeof(array) / sizeof((array)[0]))])

enum { MEBIBYTES = 320, STEPS = 30000, CPU_SECONDS = 60, DEADLOCK_SECONDS = 1200, COUNT = 8 };

static const char *const images[] = { IMAGE, "p", "q", "source" };
static int64_t size;
static bool has_journal, has_parent, has_migration, has_map, is_format1;
/*
 * A flatten, a shrink and the like take a step for each object of the image, as they must. So a trial has
 * either such work, in journal entries and in requests, or images of any size.
 */
static bool has_work;

/* A number that is likely to be at some limit. */
static uint64_t number(void)
{
    switch (chaos_below(5)) {
    case 0:
        return chaos_below(8);
    case 1:
        return chaos_below(size + 2);
    case 2:
        return -chaos_below(3);
    case 3:
        return chaos_below(UINT64_MAX);
    default:
        return ((uint64_t)1 << chaos_below(64)) + chaos_below(3) - 1;
    }
}

static uint64_t any_size(void)
{
    return has_work          ? chaos_below(2 * size)
           : chaos_one_in(2) ? number()
                             : (uint64_t)1 << (36 + chaos_below(16));
}

/* --- A valid image -------------------------------------------------------------------------------------- */

static void fill_some(const char *image, unsigned order)
{
    for (unsigned i = 0; i < size >> order; i++) {
        if (chaos_one_in(3)) {
            ceph_fill(ceph_data(image, i), 0, 1 + chaos_below(1 << order), i);
        }
    }
}

static void make_image(const char *image, bool may_stripe)
{
    unsigned order = 12 + chaos_below(3);
    uint64_t features = CEPH_LAYERING | (chaos_one_in(2) ? CEPH_DEEP_FLATTEN : 0);

    features |=
        chaos_one_in(4) ? 0 : CEPH_EXCLUSIVE_LOCK | (chaos_one_in(3) ? 0 : CEPH_OBJECT_MAP | CEPH_FAST_DIFF);
    has_map |= features & CEPH_OBJECT_MAP;
    if (may_stripe && chaos_one_in(4)) {
        /* Ceph 15 could make a stripe unit below 512 bytes. */
        uint64_t unit = chaos_one_in(8) ? 1 << chaos_below(6) : 512 << chaos_below(4);

        ceph_striped_image_with(image, size, order, unit, 1 << chaos_below(3), features);
    } else {
        ceph_image(image, size, order, features);
    }
    fill_some(image, order);
}

/* An event whose checksum is right, and whose members are likely to be decoded. */
static void append_event(void)
{
    static const uint32_t cheap[] = { 1, 1, 1, 2, 3, 4, 5, 6, 7, 8, 10, 13, 14, 16, 17, 19, 99 },
                          work[] = { 0, 9, 11, 12, 15, 18 };
    uint32_t type = has_work && chaos_one_in(2) ? PICK(work) : PICK(cheap), length = 1 << chaos_below(10);
    unsigned char members[24 + 2 * 512] = { 0 };
    uint64_t first = chaos_below(4), second = type == 11 ? any_size() : number();

    if (type <= 1 || type >= 18) {
        first = chaos_one_in(4) ? number() : chaos_below(size);
        second = type == 0 || type == 18 ? (second >> 1) / length * length : length;
        memcpy(members + 16, &length, 4);
        memcpy(members + 20 + length, &length, 4);
    } else if (type == 3) {
        second = chaos_below(4);
    }
    memcpy(members, &first, 8);
    memcpy(members + 8, &second, 8);
    if ((type >= 4 && type <= 10) || type == 16 || type == 17) {
        memcpy(members + 8, chaos_one_in(2) ? "\2\0\0\0s0\1\1\4\0\0\0" : "\2\0\0\0\n\033\1\1\4\0\0\0", 12);
    }
    if (chaos_one_in(10) && type != 11) {
        members[chaos_below(32)] = number();
    }
    ceph_journal_append(type, chaos_one_in(30) ? NULL : members,
                        chaos_one_in(30) ? chaos_below(32) : sizeof(members));
}

static void make_scene(void)
{
    static const char *const settings[] = {
        "rbd_cache_max_dirty",
        "rbd_cache_size",
        "rbd_cache_max_dirty_age",
        "rbd_readahead_max_bytes",
        "rbd_journal_commit_age",
        "rbd_journal_max_payload_bytes",
        "rbd_journal_max_concurrent_object_sets",
        "rbd_concurrent_management_ops",
        "rbd_clone_copy_on_read",
        "rbd_atime_update_interval",
        "rbd_mtime_update_interval",
        "rbd_sparse_read_threshold_bytes",
        "rbd_discard_granularity_bytes",
        "rbd_quiesce_notification_attempts",
        "rbd_qos_bps_burst",
        "rbd_qos_bps_burst_seconds",
        "rbd_qos_exclude_ops",
        "x\n\033",
    };
    static const char *const values[] = { "0",  "1",   "4096", "8E",    "9223372036854775807", "1e19", "1e-9",
                                          "-1", "nan", "true", "\r\xff" };
    unsigned parents = chaos_below(3), snapshots = chaos_below(4);

    size = COUNT << 14;
    is_format1 = chaos_one_in(16);
    if (is_format1) {
        ceph_image1(IMAGE, size, 14);
        fill_some(IMAGE, 14);
        ceph_snapshot(IMAGE, "s0");
        return;
    }
    for (int i = parents; i >= 0; i--) {
        make_image(images[i], true);
        if (i < (int)parents) {
            ceph_set_parent(images[i], images[i + 1], ceph_snapshot(images[i + 1], "gold"),
                            size - 512 * chaos_below(64));
        }
    }
    has_parent = parents;
    for (unsigned i = 0; i < snapshots; i++) {
        ceph_snapshot_of(IMAGE, (char[]) { 's', '0' + i, 0 }, i ? chaos_below(4) : 0);
    }
    has_migration = chaos_one_in(3);
    if (has_migration) {
        ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { .flatten = chaos_one_in(3) });
    }
    has_journal = (ceph_image_features(IMAGE) & CEPH_EXCLUSIVE_LOCK) && chaos_one_in(2);
    if (has_journal) {
        ceph_journal(IMAGE, 12 + chaos_below(15), 1 + chaos_below(4));
        for (unsigned i = chaos_below(8); i; i--) {
            if (chaos_one_in(8)) {
                ceph_journal_tag(!chaos_one_in(8));
            }
            append_event();
        }
    }
    if (chaos_one_in(6)) {
        ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 1", "internal");
    }
    ceph_setting("rbd_readahead_max_bytes", chaos_one_in(2) ? "524288" : "0");
    for (unsigned i = chaos_below(4); i; i--) {
        ceph_image_setting(IMAGE, PICK(settings), PICK(values));
    }
}

/* --- Forgeries ------------------------------------------------------------------------------------------ */

/* A method whose answers the image needs. */
static const char *any_method(void)
{
    static const char *const header[] = { "get_features",
                                          "get_features",
                                          "get_flags",
                                          "get_snapcontext",
                                          "get_object_prefix",
                                          "get_stripe_unit_count",
                                          "get_protection_status",
                                          "parent_overlap_get",
                                          "metadata_list",
                                          "get_info",
                                          "get_id",
                                          "dir_get_name",
                                          "snapshot_get_limit",
                                          "get_modify_timestamp" };
    static const char *const journal[] = {
        "get_order",        "get_splay_width", "get_pool_id", "get_minimum_set", "get_active_set",
        "get_next_tag_tid", "client_list",     "client_list", "tag_list",        "read"
    };
    static const char *const sizes[] = { "get_size", "snapshot_get", "migration_get" };

    switch (is_format1 ? 5 : chaos_below(5)) {
    case 0:
        return has_journal ? PICK(journal) : PICK(header);
    case 1:
        return has_map && chaos_one_in(2) ? "object_map_load" : has_parent ? "parent_get" : PICK(header);
    case 2:
        return has_work ? PICK(header) : sizes[chaos_below(has_migration ? 3 : 2)];
    case 5:
        return has_work ? "get_id" : "read";
    default:
        return has_journal && chaos_one_in(2) ? PICK(journal) : PICK(header);
    }
}

static void forge_answer(void)
{
    static const char *const objects[] = { NULL, NULL, "." IMAGE, "." IMAGE, ".p", ".source" };
    static const int errors[] = { ENOENT, EINVAL, EIO, EOPNOTSUPP, EPERM };
    static unsigned char noise[64];
    struct forgery forgery = { .method = any_method(),
                               .object = is_format1 ? NULL : PICK(objects),
                               .kind = FORGE_NUMBER,
                               .offset = chaos_one_in(3) ? 0 : chaos_below(256),
                               .size = 1 << chaos_below(4),
                               .value = number() };

    switch (chaos_below(12)) {
    case 0:
        forgery.kind = FORGE_CUT;
        break;
    case 1:
        forgery.kind = FORGE_ERROR;
        forgery.value = PICK(errors);
        break;
    case 2:
        for (unsigned i = 0; i < sizeof(noise) && !noise[sizeof(noise) - 1]; i++) {
            noise[i] = number() | (i == sizeof(noise) - 1);
        }
        /* The noise would be any number of objects in the journal, for a read of each. */
        forgery.kind = strcmp(forgery.method, "read") ? FORGE_ALL : FORGE_CUT;
        forgery.bytes = noise;
        forgery.size = chaos_below(sizeof(noise));
        break;
    default:
        break;
    }
    /* A writer waits as long as the lock has another owner, with any driver. */
    forgery.times = !strcmp(forgery.method, "get_info") || chaos_one_in(8) ? 1 + chaos_below(4) : 0;
    forge(forgery);
}

/* An image that exists. */
static const char *any_image(void)
{
    const char *image = PICK(images);

    return !is_format1 && ceph_image_exists(image) ? image : IMAGE;
}

static void forge_something(void)
{
    static const char *const lists[] = { "tag_list", "client_list", "metadata_list" };

    switch (is_format1 ? 15 : chaos_below(16)) {
    case 0:
    case 1:
        ceph_resize(any_image(), any_size());
        break;
    case 2:
        forge_migration(any_image(), any_image(), any_size(), chaos_below(4));
        break;
    case 3:
        ceph_set_parent(any_image(), any_image(), chaos_one_in(2) ? 1 + chaos_below(4) : UINT64_MAX,
                        any_size());
        break;
    case 4:
        if (chaos_one_in(8)) {
            forge_endless_parents("p", any_size());
        } else if (chaos_one_in(4)) {
            forge_endless_list(PICK(lists), chaos_one_in(2) ? 0 : 1 << chaos_below(16));
        }
        break;
    default:
        forge_answer();
    }
}

static void notify(void)
{
    static const uint64_t features[] = { CEPH_OBJECT_MAP, CEPH_JOURNALING, CEPH_EXCLUSIVE_LOCK,
                                         CEPH_DEEP_FLATTEN };
    const struct order cheap[] = { order_snap_create("s\n", chaos_below(4), chaos_below(8)),
                                   order_snap_remove("s0", 0),
                                   order_rename("\033b"),
                                   order_snap_rename(1 + chaos_below(4), "\r"),
                                   order_snap_protect("s0", chaos_one_in(2)),
                                   order_metadata("conf_\n", "1"),
                                   { .bytes = { 7, 1, 28, [6] = chaos_below(6) }, .length = 34 } };
    const struct order work[] = { order_flatten(),
                                  order_migrate(),
                                  order_rebuild(),
                                  order_sparsify(4096),
                                  order_resize(any_size(), true),
                                  order_features(PICK(features), chaos_one_in(2)) };
    struct order order = has_work && chaos_one_in(2) ? PICK(work) : PICK(cheap);
    enum { OPERATION = 6, RESIZE = 7 };
    size_t at = chaos_below(order.length);

    if (chaos_one_in(3) && at != OPERATION && order.bytes[OPERATION] != RESIZE) {
        order.bytes[at] = number();
    }
    order.length -= chaos_one_in(16) ? at : 0;
    order_send(&order);
}

/* --- The guest ------------------------------------------------------------------------------------------ */

static void act(BlockDriverState *bs)
{
    int64_t length = rbd.getlength(bs),
            offset = chaos_below(chaos_one_in(4) && length > 0 ? length : size) & ~511;
    int64_t bytes = 512 << chaos_below(8), pnum = 0, map;
    QEMUIOVector *qiov = chaos_memory(bytes);
    QEMUSnapshotInfo *table = NULL;
    BlockDriverState *file;
    Error *error = NULL;

    /* The block layer sends no request beyond its own largest offset. */
    offset = offset >> 62 ? 0 : offset;
    switch (chaos_below(12)) {
    case 0:
    case 1:
    case 2:
        rbd_read(bs, offset, qiov);
        break;
    case 3:
    case 4:
        rbd_write(bs, offset, qiov);
        break;
    case 5:
        chaos_one_in(2) ? rbd_discard(bs, offset, bytes) : rbd_zero(bs, offset, bytes, 0);
        break;
    case 6:
        /* One call may ask for 1024 windows of objects, each of them in each image of the chain. */
        bytes = length - offset > bytes && chaos_one_in(2) ? length - offset : bytes;
        if (rbd_run((struct rbd_request){ .op = R_STATUS,
                                          .bs = bs,
                                          .mode = bytes > 2 * size ? 0 : QBR_WANT_ZERO,
                                          .offset = offset,
                                          .bytes = bytes,
                                          .pnum = &pnum,
                                          .map = &map,
                                          .file = &file }) >= 0) {
            CHECK(pnum > 0 && pnum <= bytes);
        }
        break;
    case 7:
        rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = bs });
        rbd.snapshot_list(bs, &table);
        table_free(table);
        break;
    case 8:
        chaos_one_in(2) ? rbd_snapshot(bs, "own") : rbd.snapshot_delete(bs, NULL, "s0", &error);
        error_free(error);
        break;
    case 9:
        forge_something();
        ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
        break;
    default:
        notify();
    }
    qiov_free(qiov);
}

/* A panic is contained, so only its message shows it. */
static void check_no_panic(int errors)
{
    char text[512] = "";

    if (pread(errors, text, sizeof(text) - 1, 0) > 0 && strstr(text, "panicked")) {
        test_fail(__FILE__, __LINE__, "%s", text);
    }
}

CHAOS(rbd_fuzz)
{
    static const int modes[] = { 0, QBR_O_RDWR, QBR_O_RDWR, QBR_O_RDWR | QBR_O_NOCACHE };
    BlockDriverState bs = { .name = "node", .auto_read_only = chaos_one_in(2) ? 0 : -EACCES };
    int errors = memfd_create("errors", 0), mode = PICK(modes);
    Error *error = NULL;

    CHECK(!setrlimit(RLIMIT_CPU, &(struct rlimit) { CPU_SECONDS, CPU_SECONDS }));
    /* Only a deadlock needs the wall clock, and under nice on a busy machine a trial takes minutes. */
    alarm(DEADLOCK_SECONDS);
    CHECK(getenv("QBR_CEPH_TRACE") || dup2(errors, STDERR_FILENO) >= 0);
    has_work = chaos_one_in(2);
    make_scene();
    forger_start(MEBIBYTES, STEPS);
    for (unsigned i = chaos_below(4); i; i--) {
        forge_something();
    }
    if (rbd_open(&bs, !mode && chaos_one_in(2) ? IMAGE_OPTIONS ",snapshot=s0" : IMAGE_OPTIONS, mode,
                 &error) >= 0) {
        for (unsigned i = 0; i < 12; i++) {
            forger_renew();
            act(&bs);
        }
        forger_renew();
        rbd.close(&bs);
    }
    error_free(error);
    ceph_wait_for_no_client();
    check_no_panic(errors);
    messages_forget();
}
