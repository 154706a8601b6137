/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */

#include "reader.h"

#include <unistd.h>

#include "../chaos.h"

/* The most sectors of a read that each setting of the trials reads ahead. */
#define SMALL 16

/* Each of these returns how many sectors it has checked. */
static unsigned check_read(struct reader *reader, unsigned sector, unsigned count)
{
    QEMUIOVector *qiov = chaos_memory(count * SECTOR);
    unsigned char *bytes = malloc(count * SECTOR);
    char what[80];

    snprintf(what, sizeof(what), "a read of %s", reader->name);
    if (reader->succeeded(what,
                          rbd.co_preadv(&reader->bs, (int64_t)sector * SECTOR, count * SECTOR, qiov, 0))) {
        qiov_copy_out(qiov, bytes);
        picture_check(reader->picture, what, bytes, sector, count);
    } else {
        count = 0;
    }
    free(bytes);
    qiov_free(qiov);
    return count;
}

static unsigned check_status(struct reader *reader, unsigned sector, unsigned count)
{
    BlockDriverState *file = NULL;
    int64_t pnum = 0, map = 0;
    int ret = rbd.co_block_status(&reader->bs, QBR_WANT_ZERO, (int64_t)sector * SECTOR, count * SECTOR, &pnum,
                                  &map, &file);
    char what[80];

    snprintf(what, sizeof(what), "block status of %s", reader->name);
    if (!reader->succeeded(what, ret < 0 ? ret : 0)) {
        return 0;
    }
    CHECK(pnum >= SECTOR && pnum <= count * SECTOR);
    if (ret & QBR_BLOCK_ZERO) {
        unsigned char *zeroes = calloc(1, pnum);

        picture_check(reader->picture, what, zeroes, sector, pnum / SECTOR);
        free(zeroes);
    }
    return pnum / SECTOR;
}

static unsigned at_most(unsigned count, unsigned limit)
{
    return count < limit ? count : limit;
}

static void keep_reading(void *opaque)
{
    struct reader *reader = opaque;
    unsigned sectors = picture_sectors(reader->picture), sector = 0;

    while (sectors && !reader->is_stopped) {
        sector = chaos_one_in(40) ? chaos_below(sectors) : sector % sectors;
        if (chaos_one_in(8)) {
            check_status(reader, sector, 1 + chaos_below(sectors - sector));
        } else {
            sector +=
                check_read(reader, sector,
                           at_most(1 + chaos_below(chaos_one_in(20) ? 10 * SMALL : SMALL), sectors - sector));
        }
        /* Cached reads never wait, and would take the CPU from the writers. */
        usleep(chaos_below(200));
        co_next_turn();
    }
}

static void check_all(void *opaque)
{
    struct reader *reader = opaque;
    unsigned sectors = picture_sectors(reader->picture), sector;

    for (sector = 0; sector < sectors;) {
        sector += check_read(reader, sector, at_most(SMALL, sectors - sector));
    }
    for (sector = 0; sector < sectors;) {
        sector += check_status(reader, sector, sectors - sector);
    }
}

void reader_start(struct reader *reader, const char *options, int flags)
{
    reader->bs.name = reader->name;
    rbd_open_ok(&reader->bs, options, flags);
    CHECK_INT(rbd.getlength(&reader->bs), (int64_t)picture_sectors(reader->picture) * SECTOR);
    reader->co = co_start(reader->loop, keep_reading, reader);
}

void reader_check_all(struct reader *reader)
{
    co_run(check_all, reader);
}

void reader_stop(struct reader *reader)
{
    reader->is_stopped = true;
    co_join(reader->co);
    rbd.close(&reader->bs);
}
