/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The read-ahead: who gets it, and what ends its blocks. */

#include <string.h>

#include "../request.h"

enum { BLOCK = 256 << 10, LENGTH = 16 * BLOCK, OTHER = 0xee };

static BlockDriverState bs;

static void open_filled(int flags)
{
    fake_image(IMAGE, LENGTH);
    fake_image_fill(IMAGE, 0, LENGTH);
    node_open_ok(&bs, IMAGE_URI, flags);
}

/* The first byte of the sector at @offset. */
static int read_at(int64_t offset)
{
    QEMUIOVector *qiov = qiov_flat(512);
    int byte;

    CHECK_INT(do_read(&bs, offset, qiov), 0);
    byte = *(unsigned char *)qiov->iov[0].iov_base;
    qiov_free(qiov);
    return byte;
}

/* Whether a read of the second sector brings the third one along. */
static bool reads_ahead(void)
{
    unsigned calls;

    read_at(512);
    calls = fake_count(FAKE_PREADV);
    read_at(1024);
    return fake_count(FAKE_PREADV) == calls;
}

TEST(stream_is_read_ahead_while_the_node_writes_alone)
{
    open_filled(QBR_O_RDWR);
    CHECK_INT(node_writes(&bs, false), 0);
    for (int64_t at = 0; at < 4 * BLOCK; at += 512) {
        CHECK_INT(read_at(at), fake_byte(at));
    }
    CHECK_INT(fake_count(FAKE_PREADV), 4 + 2);
    gluster.close(&bs);
}

TEST(reader_reads_ahead_only_as_an_active_backing_file_that_nobody_may_write)
{
    open_filled(0);
    for (int bits = 0; bits < 8; bits++) {
        bs.backing = bits & 1;
        bs.inactive = bits & 2;
        qbr_gluster_set_perm(&bs, 0, bits & 4 ? QBR_PERM_WRITE : 0);
        CHECK_INT(reads_ahead(), bits == 1);
    }
    gluster.close(&bs);
}

TEST(node_reads_what_another_writer_has_written_while_it_shared_the_image_or_was_inactive)
{
    open_filled(QBR_O_RDWR);
    for (int round = 0; round < 2; round++) {
        CHECK_INT(node_writes(&bs, false), 0);
        CHECK(reads_ahead());
        qbr_gluster_set_perm(&bs, round ? 0 : QBR_PERM_WRITE, QBR_PERM_WRITE);
        CHECK(!reads_ahead());
        fake_image_overwrite(IMAGE, 0, 4096, OTHER + round);
        CHECK_INT(node_writes(&bs, false), 0);
        CHECK_INT(read_at(1024), OTHER + round);
    }
    gluster.close(&bs);
}

TEST(own_changes_replace_what_was_read_ahead)
{
    static const enum op changes[] = { OP_WRITE, OP_ZERO, OP_DISCARD };
    QEMUIOVector *zeroes = qiov_flat(MANY_ZEROES);

    memset(zeroes->iov[0].iov_base, 0, MANY_ZEROES);
    open_filled(QBR_O_RDWR);
    CHECK_INT(node_writes(&bs, false), 0);
    for (int i = 0; i < 3; i++) {
        int64_t at = 2 * i * BLOCK;
        struct request change = { .op = changes[i], .bs = &bs, .offset = at, .bytes = MANY_ZEROES };

        change.qiov = zeroes;
        CHECK_INT(read_at(at + 512), fake_byte(at + 512));
        CHECK_INT(request_run(change), 0);
        CHECK_INT(read_at(at + 1024), 0);
    }
    read_at(LENGTH - 1024);
    CHECK_INT(request_run((struct request){ .op = OP_TRUNCATE, .bs = &bs, .offset = BLOCK }), 0);
    CHECK_INT(request_run((struct request){ .op = OP_TRUNCATE, .bs = &bs, .offset = LENGTH }), 0);
    CHECK_INT(read_at(LENGTH - 512), 0);
    gluster.close(&bs);
    qiov_free(zeroes);
}

TEST(read_goes_to_the_bricks_if_its_fetch_fails_or_is_short)
{
    open_filled(QBR_O_RDWR);
    CHECK_INT(node_writes(&bs, false), 0);
    fake_next_error(FAKE_PREADV, EIO);
    CHECK_INT(read_at(8192), fake_byte(8192));
    fake_next_most(FAKE_PREADV, 4096);
    CHECK_INT(read_at(2 * BLOCK + 8192), fake_byte(2 * BLOCK + 8192));
    gluster.close(&bs);
}

TEST(zeroes_that_may_unmap_are_a_discard)
{
    struct request zeroes = { .op = OP_ZERO, .bs = &bs, .bytes = BLOCK, .flags = QBR_REQ_MAY_UNMAP };

    open_filled(QBR_O_RDWR);
    CHECK_INT(request_run(zeroes), 0);
    CHECK_INT(fake_count(FAKE_DISCARD), 1);
    CHECK_INT(fake_count(FAKE_ZEROFILL_ASYNC), 0);
    CHECK_INT(read_at(BLOCK - 512), 0);
    /* A discard doesn't grow the file, and some bricks have none. */
    zeroes.offset = LENGTH;
    CHECK_INT(request_run(zeroes), 0);
    zeroes.offset = BLOCK;
    fake_next_error(FAKE_DISCARD, EOPNOTSUPP);
    CHECK_INT(request_run(zeroes), 0);
    CHECK_INT(fake_count(FAKE_ZEROFILL_ASYNC), 2);
    CHECK_INT(read_at(2 * BLOCK - 512), 0);
    gluster.close(&bs);
}
