/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * What the cluster stores is untrusted: a node answers in bounded time and memory, with an error that names
 * the value.
 */

#include "forger.h"
#include "map.h"
#include "operator.h"

#define WRITE_THROUGH (QBR_O_RDWR | QBR_O_NOCACHE)
#define SIZE (OBJECTS * OBJECT)
/* The object map of so many objects has 32 MiB. */
#define HUGE (OBJECT << 27)
#define FAR ((uint64_t)1 << 40)

enum { DATA = 1, METADATA_SET = 16, UNKNOWN = 99 };

/* --- Headers -------------------------------------------------------------------------------------------- */

TEST(rbd_migration_from_the_image_itself_is_refused_in_little_memory)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    fill_image();
    forger_start(48, 200);
    ceph_resize(IMAGE, HUGE);
    forge_migration(IMAGE, IMAGE, HUGE, 0);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_INT(write_object(&bs, 0), -ELOOP);
    CHECK_CONTAINS(last_error_reported(), "the parent image 'a' (pool 2, snapshot");
    CHECK_CONTAINS(last_error_reported(), "leads back to it");
    check_image(&bs, 0, 512, 0);
    rbd_close(&bs);
    rbd_open_fails(IMAGE_OPTIONS, 0, ELOOP, "leads back to it");
}

TEST(rbd_header_that_the_osd_cannot_decode_is_named_in_the_log)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    forger_start(16, 200);
    forge((struct forgery) { .method = "get_flags", .kind = FORGE_ERROR, .value = EIO });
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_INT(write_object(&bs, 0), -EIO);
    CHECK_CONTAINS(last_error_reported(), "image 'a': reading its header again");
    rbd_close(&bs);
}

TEST(rbd_image_that_grows_beyond_the_map_of_its_owner_gets_a_new_map)
{
    BlockDriverState bs = { 0 };

    mapped_node(&bs);
    forger_start(16, 500);
    ceph_resize(IMAGE, 2 * SIZE);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_INT(write_object(&bs, OBJECTS), 0);
    rbd_close(&bs);
    CHECK_INT(ceph_flags(IMAGE), CEPH_INVALID);
}

/* The parent has data beyond the end of the clone, where the clone's map has no entry. */
static void clone_with_overlap_beyond_its_end(void)
{
    ceph_image("parent", SIZE, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, 4, 0);
    ceph_image(IMAGE, 2 * OBJECT, ORDER, MAPPED);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), SIZE);
    forger_start(16, 500);
}

/* The request waits for half a minute, as a flatten leaves a similar state for a moment. */
TEST(rbd_parent_that_lists_a_snapshot_that_it_lacks_fails_a_read_in_few_steps)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 0);

    /* The default is half a minute too, so the warning about a stall would come in some runs. */
    ceph_setting("osd_op_complaint_time", "1000");
    ceph_image("parent", SIZE, ORDER, CEPH_LAYERING);
    ceph_image(IMAGE, SIZE, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), SIZE);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    forger_start(16, 4000);
    forge((struct forgery){
        .method = "snapshot_get", .object = ".parent", .kind = FORGE_ERROR, .value = ENOENT });
    CHECK_INT(rbd_read(&bs, 0, qiov), -ENOENT);
    forger_forget();
    CHECK_INT(rbd_read(&bs, 0, qiov), 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_flatten_ends_at_the_size_of_an_image_with_a_larger_overlap)
{
    BlockDriverState bs = { 0 };

    clone_with_overlap_beyond_its_end();
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(write_object(&bs, 0), 0);
    CHECK_INT(order_run(order_flatten()), 0);
    check_image(&bs, OBJECT, OBJECT, OBJECT);
    rbd_close(&bs);
}

TEST(rbd_rollback_ends_at_the_size_of_a_snapshot_with_a_larger_overlap)
{
    BlockDriverState bs = { 0 };

    clone_with_overlap_beyond_its_end();
    ceph_snapshot(IMAGE, "s");
    ceph_set_parent(IMAGE, "parent", 1, OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(rbd.snapshot_goto(&bs, "s"), 0);
    check_image(&bs, 0, 2 * OBJECT, 0);
    rbd_close(&bs);
}

TEST(rbd_source_of_a_migration_with_an_overlap_beyond_its_end_is_read)
{
    BlockDriverState bs = { 0 };

    clone_with_overlap_beyond_its_end();
    ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { .flatten = false });
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    CHECK_INT(write_object(&bs, 0), 0);
    check_image(&bs, OBJECT, OBJECT, OBJECT);
    rbd_close(&bs);
}

TEST(rbd_write_without_room_in_the_cache_fails_while_deep_copies_fail)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *cached = qiov_bytes(4096, 7), *next = qiov_bytes(4096, 9);

    ceph_image(IMAGE, SIZE, ORDER, CEPH_LAYERING);
    fill_image();
    ceph_snapshot(IMAGE, "s");
    ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { .flatten = false });
    ceph_configure("rbd_cache_max_dirty", "4096");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = &bs }), 0);
    forger_start(16, 2000);
    /* The first deep copy opens the snapshots of the source. */
    forge((struct forgery){
        .method = "get_object_prefix", .object = ".source", .kind = FORGE_ERROR, .value = EIO });
    CHECK_INT(rbd_write(&bs, 0, cached), 0);
    CHECK_INT(rbd_write(&bs, 2 * OBJECT - 512, next), -EIO);
    forger_forget();
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = &bs }), 0);
    check_image(&bs, 0, 4096, 7);
    rbd_close(&bs);
    qiov_free(cached);
    qiov_free(next);
    messages_forget();
}

static void clone_of_parent(void)
{
    ceph_image("parent", SIZE, ORDER, CEPH_LAYERING);
    ceph_image(IMAGE, SIZE, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "one"), SIZE);
}

/* The steps also show that the open reads only one of each parent's snapshots. */
TEST(rbd_endless_chain_of_huge_parents_is_refused_in_little_memory)
{
    clone_of_parent();
    forger_start(80, 5000);
    forge_endless_parents("parent", HUGE);
    rbd_open_fails(IMAGE_OPTIONS, 0, ELOOP, "snapshot 257): the chain has more than 256 parents");
}

/*
 * Each write needs a refresh, and each refresh needs the parents. One open of this chain takes 3,000 steps.
 */
TEST(rbd_endless_chain_is_not_opened_again_for_each_request)
{
    BlockDriverState bs = { 0 };

    clone_of_parent();
    fill_objects(IMAGE, 0, 1, 0);
    ceph_image("endless", SIZE, ORDER, CEPH_LAYERING);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    forger_start(80, 50000);
    forge_endless_parents("endless", SIZE);
    ceph_set_parent(IMAGE, "endless", 1, SIZE);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    for (unsigned i = 0; i < 30; i++) {
        CHECK_INT(write_object(&bs, 0), -ELOOP);
    }
    CHECK_CONTAINS(last_error_reported(), "the chain has more than 256 parents");
    /* Another parent counts at once. */
    ceph_set_parent(IMAGE, "parent", 1, SIZE);
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_INT(write_object(&bs, 0), 0);
    rbd_close(&bs);
}

static void make_snapshot(unsigned number)
{
    char name[16];

    snprintf(name, sizeof(name), "s%u", number);
    ceph_snapshot(IMAGE, name);
}

TEST(rbd_source_of_a_migration_and_its_parent_are_opened_once_for_all_snapshots)
{
    enum { SNAPSHOTS = 40 };
    BlockDriverState bs = { 0 };
    QEMUIOVector *sector = qiov_bytes(512, 7);

    clone_of_parent();
    fill_objects(IMAGE, 0, 1, 0);
    for (unsigned i = 0; i < SNAPSHOTS; i++) {
        make_snapshot(i);
    }
    ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { .flatten = false });
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    ceph_log_clear();
    CHECK_INT(rbd_write(&bs, 0, sector), 0);
    CHECK_INT(ceph_log_count("rbd_header.source get_object_prefix"), 1);
    CHECK_INT(ceph_log_count("rbd_header.parent get_object_prefix"), 1);
    check_image(&bs, 0, 512, 7);
    check_image(&bs, 512, OBJECT - 512, 512);
    rbd_close(&bs);
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=s17", 0);
    check_image(&bs, 0, OBJECT, 0);
    rbd_close(&bs);
    qiov_free(sector);
}

/* Each snapshot shows less of the parent in the first object, so each has a version of its own. */
TEST(rbd_deep_copy_of_many_versions_takes_the_memory_of_a_few)
{
    enum { SNAPSHOTS = 40, LARGE_ORDER = 20, LARGE = 1 << LARGE_ORDER };
    BlockDriverState bs = { 0 };
    QEMUIOVector *sector = qiov_bytes(512, 7);
    uint64_t gold;

    ceph_image("parent", LARGE, LARGE_ORDER, CEPH_LAYERING);
    ceph_fill(ceph_data("parent", 0), 0, LARGE, 0);
    gold = ceph_snapshot("parent", "one");
    ceph_image(IMAGE, LARGE, LARGE_ORDER, CEPH_LAYERING);
    for (unsigned i = 0; i < SNAPSHOTS; i++) {
        ceph_set_parent(IMAGE, "parent", gold, LARGE - 512 * i);
        make_snapshot(i);
    }
    ceph_prepare_migration(IMAGE, "source", (struct ceph_target) { .flatten = true });
    ceph_configure("rbd_readahead_max_bytes", "0");
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    forger_start(16, 5000);
    CHECK_INT(rbd_write(&bs, 0, sector), 0);
    rbd_close(&bs);
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=s17", 0);
    check_image(&bs, 0, LARGE - 512 * 17, 0);
    rbd_close(&bs);
    qiov_free(sector);
}

TEST(rbd_name_of_a_parent_cannot_forge_a_line_of_the_log)
{
    static const char name[] = "\x0c\0\0\0" "x\nqemu: \033[2J";

    clone_of_parent();
    forger_start(16, 200);
    forge((struct forgery) { .method = "get_size", .object = "parent", .kind = FORGE_ERROR, .value = EIO });
    forge((struct forgery){
        .method = "dir_get_name", .kind = FORGE_ALL, .bytes = name, .size = sizeof(name) - 1 });
    rbd_open_fails(IMAGE_OPTIONS, 0, EIO, "the parent image 'x\\nqemu: \\u{1b}[2J'");
}

TEST(rbd_endless_lists_are_refused_with_their_size)
{
    enum { COUNT = 70000 };
    static uint32_t context[3 + 2 * COUNT] = { COUNT, 0, COUNT };

    ceph_image(IMAGE, SIZE, ORDER, 0);
    forger_start(160, 1100);
    for (unsigned i = 0; i < COUNT; i++) {
        context[3 + 2 * i] = COUNT - i;
    }
    forge((struct forgery){
        .method = "get_snapcontext", .kind = FORGE_ALL, .bytes = context, .size = sizeof(context) });
    rbd_open_fails(IMAGE_OPTIONS, 0, EFBIG, "at least 70000 snapshots of the image");
    forger_forget();
    forge_migration(IMAGE, "source", SIZE, COUNT);
    rbd_open_fails(IMAGE_OPTIONS, 0, EIO, "the value 70000 is not allowed");
    forger_forget();
    forge_endless_list("metadata_list", 256 << 10);
    rbd_open_fails(IMAGE_OPTIONS, 0, EFBIG, "the settings in the metadata have at least");
    forger_forget();
    forge_endless_list("namespace_list", 0);
    rbd_open_fails(IMAGE_OPTIONS ",namespace=n", 0, EFBIG, "namespace 'n'");
}

TEST(rbd_layout_with_tiny_pieces_is_refused)
{
    ceph_image(IMAGE, SIZE, 0, 0);
    rbd_open_fails(IMAGE_OPTIONS, 0, EINVAL, "objects of 2^0 bytes");
    ceph_striped_image(IMAGE, SIZE, 25, 256, 2);
    rbd_open_fails(IMAGE_OPTIONS, 0, EINVAL, "a stripe unit of 256");
    ceph_striped_image(IMAGE, SIZE, 12, 32, 9);
    rbd_open_fails(IMAGE_OPTIONS, 0, EINVAL,
                   "a stripe unit of 32, which is too small for a stripe count of 9");
}

/* Ceph 15 could make these images. */
TEST(rbd_layout_with_a_sector_in_eight_objects_is_accepted)
{
    BlockDriverState bs = { 0 };

    ceph_striped_image(IMAGE, SIZE, 12, 1, 8);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_hole(&bs, 0, 512);
    rbd_close(&bs);
    ceph_striped_image(IMAGE, SIZE, 22, 64, 1000);
    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    check_hole(&bs, 0, 512);
    rbd_close(&bs);
}

TEST(rbd_block_status_of_a_huge_object_set_asks_for_a_part_of_it)
{
    BlockDriverState bs = { 0 }, *file;
    int64_t bytes, map;

    ceph_striped_image(IMAGE, HUGE, ORDER, 512, FAR);
    ceph_fill(ceph_data(IMAGE, 100), 0, 512, 0);
    /* Only a parent's objects are asked. */
    ceph_image("clone", 1024 * OBJECT, ORDER, CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    ceph_set_parent("clone", IMAGE, ceph_snapshot(IMAGE, "s"), 1024 * OBJECT);
    forger_start(16, 200);
    rbd_open_ok(&bs, "pool=rbd,image=clone", 0);
    CHECK(rbd_run((struct rbd_request){ .op = R_STATUS,
                                        .bs = &bs,
                                        .mode = QBR_WANT_ZERO,
                                        .bytes = 1024 * OBJECT,
                                        .pnum = &bytes,
                                        .map = &map,
                                        .file = &file }) &
          QBR_BLOCK_ZERO);
    CHECK(bytes > 0 && bytes <= 100 * 512);
    rbd_close(&bs);
}

TEST(rbd_image_cannot_give_its_node_a_huge_cache)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, SIZE, ORDER, 0);
    ceph_image_setting(IMAGE, "rbd_cache_max_dirty", "1T");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_CONTAINS(warning_take(), "rbd_cache_max_dirty=1T is not followed: only the client's configuration "
                                   "can raise it above 1073741824");
    rbd_close(&bs);
}

/* --- Journals ------------------------------------------------------------------------------------------- */

static void journaled_image(unsigned order, unsigned splay_width)
{
    ceph_image(IMAGE, SIZE, ORDER, CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK);
    fill_image();
    ceph_journal(IMAGE, order, splay_width);
}

/* Reads go on, and writes fail with a message that has @part. */
static void check_journal_is_refused(const char *part)
{
    BlockDriverState bs = { 0 };

    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    check_image(&bs, 0, 512, 0);
    CHECK_INT(write_object(&bs, 0), -EBADMSG);
    CHECK_CONTAINS(last_error_reported(), part);
    rbd_close(&bs);
}

TEST(rbd_journal_whose_active_set_is_far_ahead_is_refused)
{
    journaled_image(16, 2);
    forger_start(16, 500);
    forge_number(NULL, "get_active_set", FAR);
    check_journal_is_refused("its active set is 1099511627776");
}

TEST(rbd_journal_with_endless_clients_is_refused)
{
    journaled_image(16, 2);
    forger_start(32, 8000);
    forge_endless_list("client_list", 0);
    check_journal_is_refused("at least 65600 clients of the journal");
}

TEST(rbd_journal_of_an_image_without_the_lock_is_refused)
{
    journaled_image(16, 2);
    ceph_set_features(IMAGE, ceph_image_features(IMAGE) & ~(uint64_t)CEPH_EXCLUSIVE_LOCK);
    forger_start(16, 500);
    check_journal_is_refused("the image lacks exclusive-lock");
}

TEST(rbd_journal_whose_next_tag_exists_is_refused)
{
    journaled_image(16, 2);
    forger_start(16, 500);
    forge_number(NULL, "get_next_tag_tid", 0);
    check_journal_is_refused("its next tag, 0, can't be created");
}

TEST(rbd_journal_with_too_many_operations_without_a_result_is_refused)
{
    enum { VALUE = 1 << 20 };
    static uint32_t members[4 + VALUE / 4] = { [3] = VALUE };

    journaled_image(26, 2);
    for (members[0] = 1; members[0] <= 65; members[0]++) {
        ceph_journal_append(METADATA_SET, members, sizeof(members));
    }
    forger_start(160, 500);
    check_journal_is_refused("the operations without a result have at least");
}

TEST(rbd_journal_is_primary_by_its_last_page_of_tags)
{
    BlockDriverState bs = { 0 };

    journaled_image(16, 2);
    for (unsigned i = 0; i < 200; i++) {
        ceph_journal_tag(i < 199);
    }
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, EROFS, "not primary");
    forger_start(16, 500);
    forge_endless_list("tag_list", 0);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    rbd_close(&bs);
}

/* Appends a write of 512 bytes with the value @byte to the beginning of an object. */
static void append_write(unsigned object, int byte)
{
    uint32_t members[5 + 128] = { object * OBJECT, 0, 512, 0, 512 };

    memset(members + 5, byte, 512);
    ceph_journal_append(DATA, members, sizeof(members));
}

static void check_was_replayed(BlockDriverState *bs, unsigned object, int byte)
{
    QEMUIOVector *qiov = qiov_flat(512);

    CHECK_INT(rbd_read(bs, object * OBJECT, qiov), 0);
    CHECK_INT(qiov_byte(qiov, 511), byte);
    qiov_free(qiov);
}

/*
 * A lane loads 16.5 MiB at a time here. One entry crosses the end of a piece, and one is longer than a piece.
 */
TEST(rbd_wide_journal_with_large_objects_is_replayed_in_pieces)
{
    static const size_t fillers[] = { 10 << 20, 10 << 20, 17 << 20 };
    static unsigned char filler[17 << 20];
    BlockDriverState bs = { 0 };

    journaled_image(26, 8);
    for (unsigned i = 0; i < 26; i++) {
        if (i % 8 == 0 && i < 24) {
            ceph_journal_append(UNKNOWN, filler, fillers[i / 8]);
        } else {
            append_write(i % OBJECTS, i);
        }
    }
    memory_limit(200 << 20);
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    check_was_replayed(&bs, 8, 24);
    check_was_replayed(&bs, 9, 25);
    /* The second append asserts where the first one is in the long object. */
    for (unsigned i = 0; i < 9; i++) {
        CHECK_INT(write_object(&bs, i), 0);
    }
    rbd_close(&bs);
    CHECK_TEXT(ceph_mirror_difference(), "");
}

/* As an interrupted trim leaves a journal, but with more missing sets than anybody can visit. */
TEST(rbd_journal_is_replayed_and_trimmed_behind_any_number_of_missing_sets)
{
    /*
     * One client, the image, whose position is the first entry of the tag 0, in the first object of the
     * active set.
     */
    static const struct __attribute__((packed)) {
        unsigned char client[4 + 6 + 4 + 4 + 19], position[6 + 4 + 6];
        uint64_t object, tag, number;
        uint8_t state;
    } list = { { 1, 0, 0, 0, 1, 1, 68, [14] = 19, [18] = 2, 1, 13 },
               { 1, 1, 34, [6] = 1, [10] = 1, 1, 24 },
               2 * FAR,
               0,
               0,
               0 };
    BlockDriverState bs = { 0 };
    const unsigned char *bytes;
    size_t length;

    journaled_image(16, 2);
    append_write(0, 1);
    append_write(1, 2);
    bytes = ceph_bytes("journal_data.2.a.1", &length);
    ceph_put("journal_data.2.a.2199023255553", bytes, length);
    ceph_remove("journal_data.2.a.0");
    ceph_remove("journal_data.2.a.1");
    forger_start(16, 4000);
    forge_number(NULL, "get_active_set", FAR);
    forge(
        (struct forgery){ .method = "client_list", .kind = FORGE_ALL, .bytes = &list, .size = sizeof(list) });
    rbd_open_ok(&bs, IMAGE_OPTIONS, WRITE_THROUGH);
    check_was_replayed(&bs, 1, 2);
    ceph_wait_for_log("set_minimum_set", 1);
    CHECK_INT(order_run(order_features(CEPH_JOURNALING, false)), 0);
    CHECK(!ceph_bytes("journal_data.2.a.2199023255553", &length));
    rbd_close(&bs);
}

/* --- Notifications -------------------------------------------------------------------------------------- */

TEST(rbd_huge_request_is_left_to_its_sender)
{
    enum { LENGTH = 2 << 20 };
    static unsigned char message[LENGTH];
    struct order order = order_metadata("key", "value");
    BlockDriverState bs = { 0 };
    int answer;

    mapped_node(&bs);
    memcpy(message, order.bytes, order.length);
    CHECK(ceph_ask(ceph_header(IMAGE), message, LENGTH, &answer));
    CHECK_INT(answer, -ENOTSUP);
    rbd_close(&bs);
}

TEST(rbd_flood_of_quiesce_requests_is_refused)
{
    unsigned char quiesce[34] = { 7, 1, 28, 0, 0, 0, 18 };
    BlockDriverState bs = { 0 };
    uint32_t number = 0;
    int answer;

    rbd_node(&bs);
    do {
        memcpy(quiesce + 26, &number, sizeof(number));
        CHECK(ceph_ask(ceph_header(IMAGE), quiesce, sizeof(quiesce), &answer));
    } while (!answer && ++number < 5000);
    CHECK_INT(answer, -EBUSY);
    rbd_close(&bs);
}
