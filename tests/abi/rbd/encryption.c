/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Encrypted images: whatever is done with them, no byte of the guest's or of a parent reaches the cluster as
 * it is.
 */

#include "luks.h"
#include "map.h"
#include "operator.h"

#include "../stats.h"

#define PARENT "parent"
/* More than a header and 16 objects need. */
#define SIZE ((2 << 20) + OBJECTS * OBJECT)

enum { BLOCK = 4096, COUNT = 8 };

/* Whether there are no 16 bytes of ceph_byte() that follow one another: all tests write nothing else. */
static bool is_encrypted(const unsigned char *bytes, size_t length)
{
    unsigned run = 0;
    size_t i;

    for (i = 1; i < length && run < 15; i++) {
        unsigned char step = bytes[i] - bytes[i - 1];

        run = step == 158 || step == 160 ? run + 1 : 0;
    }
    return run < 15;
}

/* From here on nothing plain may be sent. */
static void open_encrypted(BlockDriverState *bs)
{
    unsigned char plain[BLOCK];
    unsigned i;

    for (i = 0; i < BLOCK; i++) {
        plain[i] = ceph_byte(12345 + i);
    }
    CHECK(!is_encrypted(plain, 16));
    CHECK(!is_encrypted(plain, BLOCK));
    ceph_inspect(is_encrypted);
    /* What is cached waits for as long as the test likes. */
    rbd_set_dirty_age("1000");
    rbd_open_ok(bs, IMAGE_OPTIONS "," LUKS_OPTIONS, QBR_O_RDWR);
    ceph_log_clear();
}

static void encrypted_node(BlockDriverState *bs, unsigned version, uint64_t features)
{
    ceph_image(IMAGE, SIZE, ORDER, features);
    luks_format(IMAGE, version, OBJECT, false, OBJECTS * OBJECT);
    open_encrypted(bs);
}

/*
 * The clone has a key of its own; its parent is plain, and all its objects have the bytes of their positions.
 */
static void encrypted_clone(BlockDriverState *bs, unsigned version, uint64_t features)
{
    unsigned i;

    ceph_image(PARENT, SIZE, ORDER, CEPH_LAYERING);
    for (i = 0; i < SIZE / OBJECT; i++) {
        ceph_fill(ceph_data(PARENT, i), 0, OBJECT, i * OBJECT);
    }
    ceph_image(IMAGE, SIZE, ORDER, CEPH_LAYERING | features);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), SIZE);
    luks_format(IMAGE, version, OBJECT, true, OBJECTS * OBJECT);
    open_encrypted(bs);
}

/* Closes it, and opens it again: what is read then was in the cluster. */
static void open_again(BlockDriverState *bs)
{
    rbd_close(bs);
    rbd_open_ok(bs, IMAGE_OPTIONS "," LUKS_OPTIONS, QBR_O_RDWR);
}

static void close_encrypted(BlockDriverState *bs)
{
    rbd_close(bs);
    secrets_forget();
}

static void write_at(BlockDriverState *bs, int64_t offset, size_t bytes, uint64_t position)
{
    QEMUIOVector *qiov = qiov_bytes(bytes, position);

    CHECK_INT(rbd_write(bs, offset, qiov), 0);
    qiov_free(qiov);
}

static void check_writes(unsigned version)
{
    static const size_t odd[] = { 3, OBJECT, 1000, 2 * OBJECT - 1003, 0 };
    BlockDriverState bs = { 0 };
    QEMUIOVector *pieces = qiov_bytes_in(odd, 7);

    encrypted_node(&bs, version, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    write_at(&bs, 0, BLOCK, 1);
    write_at(&bs, OBJECT, OBJECT, 2);
    CHECK_INT(rbd_write(&bs, 3 * OBJECT, pieces), 0);
    /* Parts of sectors, with whole ones between. */
    write_at(&bs, 100, 300, 3);
    write_at(&bs, OBJECT - 5000, 10000, 4);
    open_again(&bs);
    check_image(&bs, 0, 100, 1);
    check_image(&bs, 100, 300, 3);
    check_image(&bs, 400, BLOCK - 400, 401);
    check_hole(&bs, BLOCK, OBJECT - 5000 - BLOCK);
    check_image(&bs, OBJECT - 5000, 10000, 4);
    check_image(&bs, OBJECT + 5000, OBJECT - 5000, 5002);
    check_image(&bs, 3 * OBJECT, 3 * OBJECT, 7);
    close_encrypted(&bs);
    qiov_free(pieces);
}

TEST(rbd_encrypted_image_gets_no_plain_bytes)
{
    check_writes(1);
}

TEST(rbd_encrypted_image_with_large_sectors_gets_no_plain_bytes)
{
    check_writes(2);
}

TEST(rbd_encrypted_writes_that_go_out_together_are_encrypted)
{
    BlockDriverState bs = { 0 };
    struct rbd_request *writes[COUNT + 1];
    QEMUIOVector *blocks[COUNT + 1];
    unsigned i;

    encrypted_node(&bs, 2, 0);
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    for (i = 0; i < COUNT; i++) {
        blocks[i] = qiov_bytes(BLOCK, i * BLOCK);
        writes[i] = rbd_start_write(&bs, i * BLOCK, blocks[i]);
    }
    CHECK_INT(ceph_wait_for_held(2), 2);
    /* A part of a sector doesn't wait for the others. */
    blocks[COUNT] = qiov_bytes(512, 9);
    writes[COUNT] = rbd_start_write(&bs, COUNT * BLOCK + 512, blocks[COUNT]);
    CHECK_INT(ceph_wait_for_held(3), 3);
    ceph_mode(CEPH_WRITE, CEPH_ON_THREAD);
    ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
    ceph_release_all();
    for (i = 0; i <= COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
        qiov_free(blocks[i]);
    }
    /* Writes of other sectors don't make that one fail. */
    CHECK_INT(ceph_log_count("write "), 4);
    CHECK_INT(ceph_log_count("read "), 1);
    CHECK_INT(ceph_log_count(" 8192+24576"), 1);
    open_again(&bs);
    check_image(&bs, 0, COUNT * BLOCK, 0);
    check_hole(&bs, COUNT * BLOCK, 512);
    check_image(&bs, COUNT * BLOCK + 512, 512, 9);
    close_encrypted(&bs);
}

/* Only whole sectors are cached, and a part of one is put over what is cached of it. */
TEST(rbd_encrypted_cached_writes_are_encrypted_when_they_are_written)
{
    BlockDriverState bs = { 0 };

    encrypted_node(&bs, 2, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    CHECK_INT(rbd_flush(&bs), 0);
    write_at(&bs, 0, 4 * BLOCK, 7);
    write_at(&bs, OBJECT - BLOCK, 2 * BLOCK, 8);
    CHECK_INT(ceph_log_count("write "), 0);
    check_image(&bs, 0, 4 * BLOCK, 7);
    write_at(&bs, BLOCK + 100, 200, 9);
    CHECK(ceph_log_count("write ") > 0);
    write_at(&bs, 2 * BLOCK, BLOCK, 10);
    check_image(&bs, 0, BLOCK + 100, 7);
    check_image(&bs, BLOCK + 100, 200, 9);
    check_image(&bs, 2 * BLOCK, BLOCK, 10);
    CHECK_INT(rbd_flush(&bs), 0);
    open_again(&bs);
    check_image(&bs, 0, BLOCK + 100, 7);
    check_image(&bs, BLOCK + 100, 200, 9);
    check_image(&bs, BLOCK + 300, BLOCK - 300, 7 + BLOCK + 300);
    check_image(&bs, 2 * BLOCK, BLOCK, 10);
    check_image(&bs, 3 * BLOCK, BLOCK, 7 + 3 * BLOCK);
    check_image(&bs, OBJECT - BLOCK, 2 * BLOCK, 8);
    close_encrypted(&bs);
}

/*
 * First writes of objects: at once, with a snapshot that has to keep the parent's data, and out of the cache.
 */
static void check_copy_up(unsigned version)
{
    BlockDriverState bs = { 0 };

    encrypted_clone(&bs, version, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP | CEPH_FAST_DIFF);
    check_image(&bs, 0, 4 * OBJECT, 0);
    write_at(&bs, BLOCK, BLOCK, 1);
    write_at(&bs, OBJECT + 100, 200, 2);
    CHECK_INT(ceph_log_count("create rbd_data."), 2);
    CHECK_INT(rbd_snapshot(&bs, "kept"), 0);
    write_at(&bs, 2 * OBJECT, BLOCK, 3);
    CHECK_INT(ceph_log_count("create rbd_data."), 3);
    CHECK_INT(rbd_flush(&bs), 0);
    write_at(&bs, 3 * OBJECT, BLOCK, 4);
    CHECK_INT(ceph_log_count("create rbd_data."), 3);
    CHECK_INT(rbd_flush(&bs), 0);
    CHECK_INT(ceph_log_count("create rbd_data."), 4);
    open_again(&bs);
    check_image(&bs, 0, BLOCK, 0);
    check_image(&bs, BLOCK, BLOCK, 1);
    check_image(&bs, 2 * BLOCK, OBJECT - 2 * BLOCK, 2 * BLOCK);
    check_image(&bs, OBJECT, 100, OBJECT);
    check_image(&bs, OBJECT + 100, 200, 2);
    check_image(&bs, OBJECT + 300, OBJECT - 300, OBJECT + 300);
    check_image(&bs, 2 * OBJECT, BLOCK, 3);
    check_image(&bs, 2 * OBJECT + BLOCK, OBJECT - BLOCK, 2 * OBJECT + BLOCK);
    check_image(&bs, 3 * OBJECT, BLOCK, 4);
    check_image(&bs, 3 * OBJECT + BLOCK, OBJECT, 3 * OBJECT + BLOCK);
    CHECK_INT(rbd.snapshot_goto(&bs, "kept"), 0);
    check_image(&bs, 2 * OBJECT, 4 * OBJECT, 2 * OBJECT);
    close_encrypted(&bs);
}

TEST(rbd_encrypted_clone_encrypts_what_it_copies_up)
{
    check_copy_up(1);
}

TEST(rbd_encrypted_clone_with_large_sectors_encrypts_what_it_copies_up)
{
    check_copy_up(2);
}

/* librbd would decrypt a hole to garbage. */
TEST(rbd_encrypted_clone_has_encrypted_zeroes_where_a_striped_parent_has_a_gap)
{
    BlockDriverState bs = { 0 };
    const unsigned char *bytes;
    size_t length, i, found = 0;
    int64_t start;

    ceph_striped_image(PARENT, SIZE, ORDER, BLOCK, 3);
    /* The blocks 0 and 2. */
    ceph_fill(ceph_data(PARENT, 0), 0, BLOCK, 0);
    ceph_fill(ceph_data(PARENT, 2), 0, BLOCK, 0);
    ceph_image(IMAGE, SIZE, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), SIZE);
    start = luks_format(IMAGE, 2, OBJECT, true, OBJECTS * OBJECT);
    open_encrypted(&bs);
    write_at(&bs, 2 * BLOCK, BLOCK, 1);
    bytes = ceph_bytes(ceph_data(IMAGE, start / OBJECT), &length);
    CHECK_INT(length, 3 * BLOCK);
    for (i = BLOCK; i < 2 * BLOCK; i++) {
        found += !bytes[i];
    }
    CHECK(found < 100);
    check_image(&bs, 0, BLOCK, 0);
    check_hole(&bs, BLOCK, BLOCK);
    close_encrypted(&bs);
}

/*
 * What is cut off belongs to a snapshot, which needs the parent's data; going back brings it into the image.
 */
TEST(rbd_encrypted_clone_encrypts_its_parents_data_when_it_is_resized)
{
    BlockDriverState bs = { 0 };
    int64_t length;

    encrypted_clone(&bs, 2, 0);
    length = rbd.getlength(&bs);
    CHECK_INT(rbd_snapshot(&bs, "large"), 0);
    CHECK_INT(rbd_truncate(&bs, 2 * OBJECT + BLOCK), 0);
    CHECK(ceph_log_count("create rbd_data.") > 0);
    CHECK_INT(rbd_truncate(&bs, length), 0);
    check_image(&bs, 0, 2 * OBJECT + BLOCK, 0);
    check_hole(&bs, 2 * OBJECT + BLOCK, 3 * OBJECT);
    write_at(&bs, 3 * OBJECT, BLOCK, 5);
    CHECK_INT(rbd.snapshot_goto(&bs, "large"), 0);
    check_image(&bs, 0, length, 0);
    open_again(&bs);
    check_image(&bs, 0, length, 0);
    close_encrypted(&bs);
}

/* The header is the parent's, and belongs to the image when only its snapshots see the parent any more. */
TEST(rbd_encrypted_clone_keeps_its_header_when_it_goes_back_to_before_it_was_flattened)
{
    BlockDriverState bs = { 0 };
    int64_t size;

    ceph_image(PARENT, SIZE, ORDER, CEPH_LAYERING);
    luks_format(PARENT, 1, OBJECT, false, OBJECTS * OBJECT);
    rbd_open_ok(&bs, "pool=rbd,image=" PARENT "," LUKS_OPTIONS, QBR_O_RDWR);
    write_at(&bs, 0, 2 * OBJECT, 0);
    rbd_close(&bs);
    size = ceph_image_size(PARENT);
    ceph_image(IMAGE, size, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), size);
    open_encrypted(&bs);
    CHECK_INT(rbd_snapshot(&bs, "old"), 0);
    write_at(&bs, BLOCK, BLOCK, 1);
    ceph_flatten(IMAGE);
    CHECK_INT(rbd.snapshot_goto(&bs, "old"), 0);
    check_image(&bs, 0, 2 * OBJECT, 0);
    open_again(&bs);
    check_image(&bs, 0, 2 * OBJECT, 0);
    close_encrypted(&bs);
}

TEST(rbd_encrypted_image_is_written_with_encrypted_zeroes)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *zeroes = qiov_flat(BLOCK);
    const unsigned char *bytes;
    size_t length, i, found = 0;
    int64_t start;

    encrypted_node(&bs, 2, 0);
    CHECK_INT(rbd.getlength(&bs), OBJECTS * OBJECT);
    start = ceph_image_size(IMAGE) - OBJECTS * OBJECT;
    /* Then the block layer writes them. */
    CHECK_INT(rbd_zero(&bs, 0, BLOCK, QBR_REQ_MAY_UNMAP), -ENOTSUP);
    memset(zeroes->iov->iov_base, 0, BLOCK);
    CHECK_INT(rbd_write(&bs, 0, zeroes), 0);
    bytes = ceph_bytes(ceph_data(IMAGE, start / OBJECT), &length);
    CHECK_INT(length, BLOCK);
    for (i = 0; i < BLOCK; i++) {
        found += !bytes[i];
    }
    CHECK(found < 100);
    check_hole(&bs, 0, BLOCK);
    close_encrypted(&bs);
    qiov_free(zeroes);
}

static int status_of(BlockDriverState *bs, unsigned mode)
{
    int64_t pnum, map;
    BlockDriverState *file;

    return rbd_run((struct rbd_request){
        .op = R_STATUS, .bs = bs, .mode = mode, .bytes = OBJECT, .pnum = &pnum, .map = &map, .file = &file });
}

/*
 * QEMU 10.2 leaves out the zeroes of a copy to a node that says it has only such. librbd would decrypt them
 * to garbage.
 */
TEST(rbd_encrypted_node_has_all_zeroes_of_a_copy_written)
{
    BlockDriverState bs = { 0 };

    encrypted_node(&bs, 2, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    CHECK_INT(status_of(&bs, QBR_WANT_PRECISE), QBR_BLOCK_ZERO | QBR_BLOCK_OFFSET_VALID);
    CHECK_INT(status_of(&bs, QBR_WANT_ZERO), QBR_BLOCK_DATA | QBR_BLOCK_OFFSET_VALID);
    CHECK_INT(bs.flags.zero, QBR_REQ_FUA);
    close_encrypted(&bs);
}

/* The rest of a sector could not be decrypted. */
TEST(rbd_encrypted_sector_is_cut_as_a_whole_or_not_at_all)
{
    BlockDriverState bs = { 0 };

    encrypted_node(&bs, 2, 0);
    write_at(&bs, 0, 3 * OBJECT, 0);
    CHECK_INT(rbd_discard(&bs, 512, OBJECT - 512), 0);
    check_image(&bs, 0, BLOCK, 0);
    check_hole(&bs, BLOCK, OBJECT - BLOCK);
    check_image(&bs, OBJECT, 2 * OBJECT, OBJECT);
    CHECK_INT(rbd_truncate(&bs, 2 * OBJECT + 512), -EINVAL);
    CHECK_INT(rbd_truncate(&bs, 2 * OBJECT + BLOCK), 0);
    CHECK_INT(rbd_truncate(&bs, 3 * OBJECT), 0);
    check_image(&bs, OBJECT, OBJECT + BLOCK, OBJECT);
    check_hole(&bs, 2 * OBJECT + BLOCK, OBJECT - BLOCK);
    close_encrypted(&bs);
}

/* The last sector is whole in its object, also behind the end of the image. */
TEST(rbd_encrypted_image_that_ended_within_a_sector_has_zeroes_there_when_it_grows_again)
{
    const int64_t end = OBJECTS * OBJECT + 3 * BLOCK + 512;
    BlockDriverState bs = { 0 };

    encrypted_node(&bs, 2, 0);
    CHECK_INT(rbd_truncate(&bs, end), 0);
    write_at(&bs, end - 512, 512, 1);
    CHECK_INT(rbd_truncate(&bs, OBJECTS * OBJECT + BLOCK), 0);
    CHECK_INT(rbd_truncate(&bs, (OBJECTS + 2) * OBJECT), 0);
    check_hole(&bs, OBJECTS * OBJECT, 2 * OBJECT);
    close_encrypted(&bs);
}

TEST(rbd_goto_a_snapshot_from_before_the_encryption_is_refused)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, SIZE, ORDER, CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    write_at(&bs, 0, OBJECT, 0);
    CHECK_INT(rbd_snapshot(&bs, "plain"), 0);
    rbd_close(&bs);
    luks_format(IMAGE, 1, OBJECT, false, OBJECTS * OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd_snapshot(&bs, "other-key"), 0);
    rbd_close(&bs);
    luks_format(IMAGE, 1, OBJECT, false, OBJECTS * OBJECT);
    open_encrypted(&bs);
    write_at(&bs, 0, BLOCK, 1);
    CHECK_INT(rbd_snapshot(&bs, "same-key"), 0);
    write_at(&bs, 0, BLOCK, 2);
    CHECK_INT(rbd.snapshot_goto(&bs, "plain"), -EINVAL);
    CHECK_CONTAINS(last_error_reported(), "snapshot 'plain': the image was not encrypted then as it is now");
    CHECK_INT(rbd.snapshot_goto(&bs, "other-key"), -EINVAL);
    check_image(&bs, 0, BLOCK, 2);
    CHECK_INT(rbd.snapshot_goto(&bs, "same-key"), 0);
    check_image(&bs, 0, BLOCK, 1);
    open_again(&bs);
    check_image(&bs, 0, BLOCK, 1);
    close_encrypted(&bs);
}

/* Its key would make garbage of what is read and written. */
TEST(rbd_encrypted_node_that_was_shut_out_is_not_reopened_with_the_key_of_before)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR };
    Error *error = NULL;
    unsigned char before[OBJECT];
    const unsigned char *bytes;
    size_t length;

    ceph_image("b", SIZE, ORDER, 0);
    luks_format("b", 2, OBJECT, false, OBJECTS * OBJECT);
    encrypted_node(&bs, 2, 0);
    write_at(&bs, 0, BLOCK, 1);
    CHECK_INT(rbd_flush(&bs), 0);
    bytes = ceph_bytes(ceph_data(IMAGE, 0), &length);
    CHECK_INT(length, OBJECT);
    memcpy(before, bytes, OBJECT);
    bytes = ceph_bytes(ceph_data("b", 0), &length);
    ceph_put(ceph_data(IMAGE, 0), bytes, length);
    rbd_blocklist(&bs);
    CHECK_INT(rbd.reopen_prepare(&state, NULL, &error), -ESTALE);
    CHECK(error && !state.state);
    CHECK_CONTAINS(error->message, "cannot reopen image 'a': it was encrypted anew");
    error_free(error);
    ceph_put(ceph_data(IMAGE, 0), before, OBJECT);
    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    rbd.reopen_commit(&state);
    check_image(&bs, 0, BLOCK, 1);
    close_encrypted(&bs);
}

/* The client that flattens a clone makes its header an ordinary one, with the same key. */
TEST(rbd_encrypted_clone_that_was_flattened_and_shut_out_is_reopened)
{
    BlockDriverState bs = { 0 };
    BDRVReopenState state = { .bs = &bs, .flags = QBR_O_RDWR };
    unsigned char start[OBJECT];
    const unsigned char *bytes;
    size_t length;

    encrypted_clone(&bs, 1, 0);
    write_at(&bs, 0, OBJECT, 1);
    CHECK_INT(rbd_flush(&bs), 0);
    bytes = ceph_bytes(ceph_data(IMAGE, 0), &length);
    CHECK_INT(length, OBJECT);
    memcpy(start, bytes, OBJECT);
    memcpy(start, "LUKS", 4);
    ceph_flatten(IMAGE);
    ceph_put(ceph_data(IMAGE, 0), start, OBJECT);
    rbd_blocklist(&bs);
    CHECK_INT(rbd.reopen_prepare(&state, NULL, NULL), 0);
    rbd.reopen_commit(&state);
    check_image(&bs, 0, OBJECT, 1);
    close_encrypted(&bs);
}

TEST(rbd_open_clone_that_is_flattened_without_its_key_reads_no_garbage)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);

    encrypted_clone(&bs, 1, 0);
    ceph_flatten(IMAGE);
    CHECK_INT(ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE), 1);
    CHECK_INT(rbd_write_at(&bs, 0, BLOCK, 1), -EINVAL);
    CHECK_INT(rbd_read(&bs, OBJECT, qiov), -EINVAL);
    CHECK_CONTAINS(last_error_reported(), "flattened without its passphrase");
    qiov_free(qiov);
    rbd_close(&bs);
    secrets_forget();
}

/* The OSD checks nothing for the owner of the exclusive lock, so only the node can keep writes apart. */
static void check_write_beside_a_part_of_its_sector(int64_t offset, size_t bytes)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *first = qiov_bytes(512, 1), *second = qiov_bytes(bytes, 2 + offset);
    struct rbd_request *writes[2];

    encrypted_node(&bs, 2, CEPH_EXCLUSIVE_LOCK);
    write_at(&bs, 0, 2 * BLOCK, 0);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    writes[0] = rbd_start_write(&bs, 0, first);
    CHECK_INT(ceph_wait_for_held(1), 1);
    ceph_log_clear();
    writes[1] = rbd_start_write(&bs, offset, second);
    /* Another sector is free. The loop has run the second write before this one. */
    write_at(&bs, BLOCK, BLOCK, 3);
    CHECK_INT(ceph_log_count(" rbd_data."), 1);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(rbd_finish(writes[0]), 0);
    CHECK_INT(rbd_finish(writes[1]), 0);
    check_image(&bs, 0, 512, offset ? 1 : 2);
    check_image(&bs, offset, bytes, 2 + offset);
    qiov_free(first);
    qiov_free(second);
    close_encrypted(&bs);
}

TEST(rbd_part_of_a_sector_waits_for_a_write_of_another_part)
{
    check_write_beside_a_part_of_its_sector(512, 512);
}

TEST(rbd_whole_sector_waits_for_a_write_of_a_part)
{
    check_write_beside_a_part_of_its_sector(0, BLOCK);
}

/* Without the exclusive lock, as for a disk that machines share. */
TEST(rbd_parts_of_a_sector_that_two_clients_write_are_both_kept)
{
    BlockDriverState one = { 0 }, two = { 0 };
    QEMUIOVector *first = qiov_bytes(512, 1), *second = qiov_bytes(512, 2);
    struct rbd_request *writes[2];
    unsigned i;

    encrypted_node(&one, 2, 0);
    rbd_open_ok(&two, IMAGE_OPTIONS "," LUKS_OPTIONS, QBR_O_RDWR);
    /* The object is missing, then it exists. */
    for (i = 0; i < 2; i++) {
        ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
        writes[0] = rbd_start_write(&one, i * 1024, first);
        writes[1] = rbd_start_write(&two, i * 1024 + 512, second);
        CHECK_INT(ceph_wait_for_held(2), 2);
        ceph_mode(CEPH_WRITE_OP, CEPH_ON_THREAD);
        ceph_release_all();
        CHECK_INT(rbd_finish(writes[0]), 0);
        CHECK_INT(rbd_finish(writes[1]), 0);
        check_image(&one, i * 1024, 512, 1);
        check_image(&one, i * 1024 + 512, 512, 2);
    }
    qiov_free(first);
    qiov_free(second);
    rbd.close(&two);
    close_encrypted(&one);
}

static void lose_the_sector_to_another_client(struct ceph_step *step)
{
    static unsigned losses;

    if (step->bytes && step->length == BLOCK && losses++ < 1100) {
        step->bytes[0] ^= 1;
    }
}

/* Other requests fail after 1000 attempts. */
TEST(rbd_part_of_a_sector_is_written_however_often_another_client_comes_first)
{
    BlockDriverState bs = { 0 };

    encrypted_node(&bs, 2, 0);
    write_at(&bs, 0, 10 * BLOCK, 1);
    ceph_log_clear();
    ceph_forge(lose_the_sector_to_another_client);
    write_at(&bs, 0, 9 * BLOCK + 512, 2);
    CHECK(stats_has_event("a request starts again, as an encrypted sector has changed"));
    /* The whole sectors were not repeated. */
    CHECK_INT(ceph_log_count(" 0+36864"), 1);
    check_image(&bs, 0, 9 * BLOCK + 512, 2);
    check_image(&bs, 9 * BLOCK + 512, 512, 1 + 9 * BLOCK + 512);
    close_encrypted(&bs);
}

TEST(rbd_write_with_two_partial_sectors_takes_two_round_trips)
{
    /* A short write, a long one, and one across two objects. */
    static const struct {
        int64_t offset, bytes;
        unsigned reads, writes;
    } cases[] = { { 512, 3 * BLOCK, 1, 1 }, { 512, 12 * BLOCK, 2, 3 }, { OBJECT - 512, 1024, 2, 2 } };
    BlockDriverState bs = { 0 };

    encrypted_node(&bs, 2, 0);
    for (unsigned i = 0; i < sizeof(cases) / sizeof(*cases); i++) {
        int64_t offset = cases[i].offset, end = offset + cases[i].bytes;
        QEMUIOVector *qiov = qiov_bytes(cases[i].bytes, 7);
        struct rbd_request *write;

        write_at(&bs, 0, 2 * OBJECT, 0);
        ceph_log_clear();
        ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
        write = rbd_start_write(&bs, offset, qiov);
        CHECK_INT(ceph_wait_for_held(cases[i].reads), cases[i].reads);
        ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
        ceph_release_all();
        CHECK_INT(rbd_finish(write), 0);
        CHECK_INT(ceph_log_count("read rbd_data."), cases[i].reads);
        CHECK_INT(ceph_log_count("write rbd_data."), cases[i].writes);
        check_image(&bs, 0, offset, 0);
        check_image(&bs, offset, cases[i].bytes, 7);
        check_image(&bs, end, 2 * OBJECT - end, end);
        qiov_free(qiov);
    }
    close_encrypted(&bs);
}

TEST(rbd_parts_of_sectors_in_a_missing_object_copy_it_once)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 1);
    struct rbd_request *writes[COUNT];

    encrypted_clone(&bs, 2, 0);
    ceph_hold_object(ceph_data(PARENT, 0));
    for (unsigned i = 0; i < COUNT; i++) {
        writes[i] = rbd_start_write(&bs, i * BLOCK, qiov);
    }
    ceph_wait_for_log("= ", COUNT);
    ceph_hold_object("");
    ceph_release_all();
    for (unsigned i = 0; i < COUNT; i++) {
        CHECK_INT(rbd_finish(writes[i]), 0);
    }
    CHECK_INT(ceph_log_count("read rbd_data." PARENT), 1);
    for (unsigned i = 0; i < COUNT; i++) {
        check_image(&bs, i * BLOCK, 512, 1);
        check_image(&bs, i * BLOCK + 512, BLOCK - 512, i * BLOCK + 512);
    }
    qiov_free(qiov);
    close_encrypted(&bs);
}

TEST(rbd_encrypted_object_that_ends_within_a_sector_loses_that_one_only)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(OBJECT);
    unsigned char *bytes = malloc(OBJECT);
    size_t length;
    unsigned first;

    ceph_image(IMAGE, SIZE, ORDER, 0);
    first = luks_format(IMAGE, 2, OBJECT, false, OBJECTS * OBJECT) / OBJECT;
    open_encrypted(&bs);
    write_at(&bs, 0, OBJECT, 7);
    memcpy(bytes, ceph_bytes(ceph_data(IMAGE, first), &length), OBJECT);
    ceph_put(ceph_data(IMAGE, first), bytes, OBJECT - 1024);
    CHECK_INT(rbd_read(&bs, 0, qiov), 0);
    check_bytes(qiov, 0, OBJECT - BLOCK, 7);
    write_at(&bs, OBJECT - 512, 512, 9);
    check_image(&bs, OBJECT - 512, 512, 9);
    free(bytes);
    qiov_free(qiov);
    close_encrypted(&bs);
}

static void check_flatten(unsigned version)
{
    BlockDriverState bs = { 0 };
    size_t length;

    encrypted_clone(&bs, version, CEPH_EXCLUSIVE_LOCK);
    write_at(&bs, 0, BLOCK, 1);
    CHECK_INT(order_run(order_flatten()), 0);
    CHECK(!ceph_image_overlap(IMAGE) && !memcmp(ceph_bytes(ceph_data(IMAGE, 0), &length), "LUKS", 4));
    open_again(&bs);
    check_image(&bs, 0, BLOCK, 1);
    check_image(&bs, BLOCK, OBJECTS * OBJECT - BLOCK, BLOCK);
    close_encrypted(&bs);
}

TEST(rbd_luks1_clone_is_flattened_with_its_key)
{
    check_flatten(1);
}

TEST(rbd_luks2_clone_is_flattened_with_its_key)
{
    check_flatten(2);
}

/* Begins a flatten whose lanes all wait for their reads of the parent. */
static struct order start_slow_flatten(BlockDriverState *bs)
{
    struct order order = order_flatten();

    encrypted_clone(bs, 1, CEPH_EXCLUSIVE_LOCK);
    write_at(bs, 0, BLOCK, 1);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    CHECK_INT(order_send(&order), 0);
    ceph_wait_for_held(1);
    return order;
}

TEST(rbd_flatten_with_a_key_gets_a_final_result_before_the_lock_is_released)
{
    static const unsigned char request_lock[] = { 7, 1, 21, 0, 0,  0, 2, 0, 0, 0, 0x0f, 0x27, 0, 0,
                                                  0, 0, 0,  0, 77, 0, 0, 0, 0, 0, 0,    0,    0 };
    BlockDriverState bs = { 0 };
    struct order order = start_slow_flatten(&bs);

    ceph_log_clear();
    CHECK_INT(ceph_tell(ceph_header(IMAGE), request_lock, sizeof(request_lock)), 1);
    /* The release waits for the objects in flight. Until it does, further ones begin. */
    while (ceph_lock_holder(IMAGE) && ceph_held()) {
        clock_pass(0.02);
        ceph_release_all();
    }
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    ceph_release_all();
    CHECK_INT(order_result(&order, 1), -ECANCELED);
    close_encrypted(&bs);
    /* AsyncComplete has 38 bytes. */
    check_order("notify rbd_header.a 38", "unlock");
    CHECK(ceph_image_overlap(IMAGE));
}

TEST(rbd_clone_with_a_key_of_its_own_is_not_flattened_without_the_key)
{
    BlockDriverState bs = { 0 };

    encrypted_clone(&bs, 1, CEPH_EXCLUSIVE_LOCK);
    close_encrypted(&bs);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    rbd_become_writer(&bs);
    CHECK_INT(order_run(order_flatten()), -EPERM);
    CHECK_CONTAINS(info_wait(1), "with the passphrase");
    CHECK(ceph_image_overlap(IMAGE));
    rbd_close(&bs);
}

TEST(rbd_header_of_a_clone_without_a_parent_is_refused_unless_the_flatten_had_the_key)
{
    BlockDriverState bs = { 0 };

    encrypted_clone(&bs, 1, CEPH_EXCLUSIVE_LOCK | CEPH_DEEP_FLATTEN);
    CHECK_INT(rbd_snapshot(&bs, "old"), 0);
    CHECK_INT(order_run(order_flatten()), 0);
    rbd_close(&bs);
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=old," LUKS_OPTIONS, 0);
    rbd_close(&bs);
    ceph_image("b", SIZE, ORDER, CEPH_LAYERING);
    luks_format("b", 1, OBJECT, true, OBJECTS * OBJECT);
    ceph_snapshot("b", "new");
    rbd_open_fails("pool=rbd,image=b," LUKS_OPTIONS, 0, EINVAL, "flattened without its passphrase");
    rbd_open_fails("pool=rbd,image=b,snapshot=new," LUKS_OPTIONS, 0, EINVAL,
                   "flattened without its passphrase");
    secrets_forget();
}

TEST(rbd_size_in_a_request_does_not_count_the_luks_header)
{
    BlockDriverState bs = { 0 };

    encrypted_node(&bs, 1, CEPH_EXCLUSIVE_LOCK);
    write_at(&bs, 2 * OBJECT - BLOCK, BLOCK, 1);
    CHECK_INT(order_run(order_resize(2 * OBJECT, true)), 0);
    CHECK_INT(rbd.getlength(&bs), 2 * OBJECT);
    check_image(&bs, 2 * OBJECT - BLOCK, BLOCK, 1);
    close_encrypted(&bs);
}
