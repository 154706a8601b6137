/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Children with a superblock. */

#include "quorum.h"

#include <endian.h>
#include <stdio.h>

#include "../host/clock.h"

#define BYTES 4096
#define CHUNK 65536
#define LENGTH (8 * CHUNK)
#define ENOUGH 100
#define ONE "vote-threshold=#1,read-pattern=fifo"
#define TWO "vote-threshold=#2,rewrite-corrupted=?on"
#define AB "children.0=disk0,children.1=disk1,"
#define ABC AB "children.2=disk2,"
#define IN_SYNC "disk0:in-sync:0 disk1:in-sync:0 "

/* All that a disk has durably. */
struct image {
    unsigned char *bytes;
    int64_t length;
};

static struct image image_of(const struct disk *disk)
{
    return (struct image) { memcpy(malloc(disk->length), disk->durable, disk->length), disk->length };
}

/* Frees the image. */
static void restore(struct disk *disk, struct image image)
{
    disk->length = image.length;
    memcpy(disk->content, image.bytes, image.length);
    memcpy(disk->durable, image.bytes, image.length);
    free(image.bytes);
}

static void check_unchanged(const struct disk *disk, struct image image)
{
    CHECK(disk->length == image.length && !memcmp(disk->content, image.bytes, image.length));
    free(image.bytes);
}

static void wipe(struct disk *disk)
{
    memset(disk->content, 0, disk->length);
    memset(disk->durable, 0, disk->length);
}

static struct voters *ticking;

/* An open waits for ticks: after a failed read, and after a crash. */
static void run_open(QbrWorkFn work, void *opaque)
{
    struct co *co = co_start(loop_main(), work, opaque);

    quorum_tick(&ticking->bs, ENOUGH);
    co_join(co);
}

/* The message of the error, or "". */
static const char *try_open(struct voters *voters, const char *options)
{
    static char text[600];
    Error *error = NULL;

    ticking = voters;
    voters->bs.run = run_open;
    if (quorum_open(&voters->bs, options, &error) == 0) {
        voters->bs.length = quorum.getlength(&voters->bs);
    }
    snprintf(text, sizeof(text), "%s", error ? error->message : "");
    error_free(error);
    return text;
}

#define OPEN(voters, options) CHECK_TEXT(try_open(voters, options), "")

/* A new set on servers with caches; @rules are ONE or TWO. */
static void create_of_length(struct voters *voters, unsigned count, const char *rules, unsigned length)
{
    char options[300];
    unsigned i;

    voters_open_nbd(voters, count, DATA_OFFSET + length, rules);
    quorum.close(&voters->bs);
    for (i = 0; i < count; i++) {
        disk_add_cache(voters->disk[i]);
    }
    snprintf(options, sizeof(options), "%s%s,superblock=create,superblock-size=%u,superblock-chunk-size=%u",
             count == 2 ? AB : ABC, rules, length, CHUNK);
    OPEN(voters, options);
}

static void create(struct voters *voters, unsigned count, const char *rules)
{
    create_of_length(voters, count, rules, LENGTH);
}

static void finish(struct voters *voters)
{
    unsigned i;

    if (voters->bs.state) {
        quorum.close(&voters->bs);
    }
    for (i = 0; i < voters->count; i++) {
        disk_free(voters->disk[i]);
    }
    events_take();
    messages_forget();
}

/* QEMU dies, and the servers lose their caches. */
static void crash(struct voters *voters)
{
    struct image images[MAX_VOTERS];
    unsigned i;

    for (i = 0; i < voters->count; i++) {
        images[i] = image_of(voters->disk[i]);
    }
    quorum.close(&voters->bs);
    for (i = 0; i < voters->count; i++) {
        restore(voters->disk[i], images[i]);
        disk_restart(voters->disk[i]);
        voters->disk[i]->has_lost_connection = false;
    }
}

static void write_durably(struct voters *voters, int64_t offset)
{
    CHECK_INT(quorum_write_news(&voters->bs, offset, BYTES), 0);
    CHECK_INT(quorum_flush(&voters->bs), 0);
}

static bool reads_news(struct voters *voters, int64_t offset)
{
    QEMUIOVector *news = qiov_of_news(BYTES), *read = qiov_flat(BYTES);
    bool is_same;

    CHECK_INT(quorum_read(&voters->bs, offset, read), 0);
    is_same = !memcmp(news->iov[0].iov_base, read->iov[0].iov_base, BYTES);
    qiov_free(news);
    qiov_free(read);
    return is_same;
}

static const char *states(struct voters *voters)
{
    return quorum_query(&voters->bs)->text;
}

/* Runs the resync to its end; the children have equal data then. */
static void heal(struct voters *voters)
{
    unsigned i;

    CHECK(quorum_rounds(&voters->bs, ENOUGH) < ENOUGH);
    for (i = 0; i < voters->bs.child_count; i++) {
        const struct disk *first = child_disk(voters->bs.children[0]),
                          *disk = child_disk(voters->bs.children[i]);

        CHECK(!memcmp(first->durable + DATA_OFFSET, disk->durable + DATA_OFFSET,
                      quorum.getlength(&voters->bs)));
    }
}

/* Child @away misses a flushed write at offset 0, and stays away. */
static void miss_a_write(struct voters *voters, unsigned away)
{
    disk_crash(voters->disk[away], true);
    write_durably(voters, 0);
}

static int resize(struct voters *voters, int64_t length)
{
    Error *error = NULL;
    int ret = quorum_run((struct quorum_request){
        .op = Q_TRUNCATE, .bs = &voters->bs, .offset = length, .exact = true, .errp = &error });

    error_free(error);
    return ret;
}

/* --- Requests ------------------------------------------------------------------------------------------- */

TEST(member_has_the_disk_behind_its_header)
{
    struct voters voters;

    create(&voters, 2, ONE);
    CHECK_INT(quorum.getlength(&voters.bs), LENGTH);
    write_durably(&voters, 0);
    CHECK(disk_has_news(voters.disk[0], DATA_OFFSET, BYTES) &&
          disk_has_news(voters.disk[1], DATA_OFFSET, BYTES));
    CHECK(reads_news(&voters, 0));
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}

TEST(requests_to_a_marked_chunk_cost_no_further_operation)
{
    struct voters voters;
    unsigned writes, flushes, reads;

    create(&voters, 3, TWO);
    write_durably(&voters, 0);
    writes = voters_calls(&voters, QBR_CHILD_WRITE);
    flushes = voters_calls(&voters, QBR_CHILD_FLUSH);
    reads = voters_calls(&voters, QBR_CHILD_READ);
    write_durably(&voters, BYTES);
    CHECK(reads_news(&voters, BYTES) && !reads_news(&voters, 5 * CHUNK));
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE) - writes, 3);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_FLUSH) - flushes, 3);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_READ) - reads, 6);
    finish(&voters);
}

/* The records that first writes to 256 chunks take, in a scattered order. */
static unsigned records_of_a_burst(unsigned count, bool is_degraded, double pause, bool flushes)
{
    struct voters voters;
    unsigned writes;

    create_of_length(&voters, count, count == 2 ? ONE : TWO, 256 * CHUNK);
    if (is_degraded) {
        disk_crash(voters.disk[2], false);
    }
    writes = voters.disk[0]->calls[QBR_CHILD_WRITE];
    for (unsigned i = 0; i < (flushes || pause > 0.1 ? 10 : 256); i++, writes++) {
        CHECK_INT(quorum_write_news(&voters.bs, i * 101 % 256 * CHUNK, BYTES), 0);
        CHECK_INT(flushes ? quorum_flush(&voters.bs) : 0, 0);
        clock_pass(pause);
    }
    writes = voters.disk[0]->calls[QBR_CHILD_WRITE] - writes;
    finish(&voters);
    return writes;
}

TEST(burst_of_first_writes_gets_wider_marks_unless_the_guest_flushes_or_pauses)
{
    CHECK_INT(records_of_a_burst(3, false, 0.001, false), 5);
    CHECK_INT(records_of_a_burst(3, false, 0.001, true), 10);
    CHECK_INT(records_of_a_burst(3, false, 0.11, false), 10);
}

TEST(members_that_could_tie_after_a_crash_get_no_wide_marks)
{
    CHECK_INT(records_of_a_burst(2, false, 0.001, false), 256);
    CHECK(records_of_a_burst(3, true, 0.001, false) >= 256);
}

/* The round trips of 1 ms for 2,000 scattered writes to 3,200 chunks, as on a disk of 100 GiB. */
static unsigned round_trips_of_a_burst(unsigned depth, unsigned seed)
{
    struct quorum_request *writes[32] = { 0 };
    QEMUIOVector *news = qiov_of_news(512);
    unsigned started = 0, ended = 0, rounds = 0;
    struct voters voters;

    voters_open_set(&voters, 3, 3200 * BYTES, TWO);
    quorum.close(&voters.bs);
    OPEN(&voters, ABC TWO ",superblock=create,superblock-size=13107200,superblock-chunk-size=4096");
    for (; ended < 2000; rounds++) {
        for (unsigned i = 0; i < depth && started < 2000; i++) {
            struct quorum_request write = { .op = Q_WRITE, .bs = &voters.bs, .bytes = 512, .qiov = news };

            if (!writes[i]) {
                write.offset = rand_r(&seed) % (3200 * BYTES / 512) * 512;
                writes[i] = quorum_start(loop_main(), write);
                started++;
            }
        }
        /* Each round answers the operations that were sent before it. */
        for (unsigned pass = 0; pass < 2; pass++) {
            for (unsigned i = 0; i < 3; i++) {
                if (pass) {
                    disk_resume(voters.disk[i]);
                }
                disk_hang(voters.disk[i]);
            }
            loop_main_turn();
        }
        clock_pass(0.001);
        for (unsigned i = 0; i < depth; i++) {
            if (writes[i] && writes[i]->has_ended) {
                CHECK_INT(quorum_finish(writes[i]), 0);
                writes[i] = NULL;
                ended++;
            }
        }
    }
    for (unsigned i = 0; i < 3; i++) {
        disk_resume(voters.disk[i]);
    }
    CHECK(voters_agree(&voters));
    qiov_free(news);
    finish(&voters);
    return rounds;
}

TEST(deep_burst_takes_nearly_as_few_round_trips_as_on_plain_children)
{
    unsigned rounds = round_trips_of_a_burst(32, 1);

    CHECK(rounds * 0.92 <= 2000.0 / 32);
}

TEST(members_that_differ_under_a_wide_mark_become_equal_after_a_crash_and_a_sweep_clears_it)
{
    struct voters voters;

    create(&voters, 3, TWO);
    for (unsigned crashes = 0; crashes < 2; crashes++) {
        for (unsigned i = 0; i < 4; i++) {
            CHECK_INT(quorum_write_news(&voters.bs, i * 2 * CHUNK + crashes * BYTES, BYTES), 0);
        }
        if (crashes) {
            heal(&voters);
        }
        /* Only the first member's cache reaches its disk. */
        memcpy(voters.disk[0]->durable, voters.disk[0]->content, voters.disk[0]->length);
        crash(&voters);
        OPEN(&voters, ABC TWO);
        CHECK_INT(!strstr(states(&voters), "resync"), crashes);
        heal(&voters);
    }
    finish(&voters);
}

TEST(write_whose_mark_is_not_stored_reaches_no_member)
{
    struct voters voters;

    create(&voters, 2, ONE);
    disk_fail(voters.disk[0], QBR_CHILD_WRITE, ENOSPC);
    disk_fail(voters.disk[1], QBR_CHILD_WRITE, ENOSPC);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), -ENOSPC);
    CHECK(voters.disk[0]->last[QBR_CHILD_WRITE].offset < DATA_OFFSET &&
          voters.disk[1]->last[QBR_CHILD_WRITE].offset < DATA_OFFSET);
    disk_restart(voters.disk[0]);
    disk_restart(voters.disk[1]);
    write_durably(&voters, 0);
    heal(&voters);
    finish(&voters);
}

/*
 * A set of three files whose first chunk is marked. Its first write of news has reached all members but the
 * last.
 */
static struct quorum_request *start_write_to_files(struct voters *voters, QEMUIOVector *news)
{
    struct quorum_request *write;
    unsigned i;

    create(voters, 3, TWO);
    quorum.close(&voters->bs);
    for (i = 0; i < 3; i++) {
        voters->disk[i]->is_remote = voters->disk[i]->is_nbd = false;
    }
    OPEN(voters, ABC TWO);
    write_durably(voters, BYTES);
    disk_hang(voters->disk[2]);
    write = quorum_start(loop_main(), (struct quorum_request){
                                          .op = Q_WRITE, .bs = &voters->bs, .bytes = BYTES, .qiov = news });
    loop_main_turn();
    return write;
}

TEST(members_get_the_same_bytes_although_the_guest_changes_its_buffer)
{
    unsigned has_timeout;

    for (has_timeout = 0; has_timeout < 2; has_timeout++) {
        QEMUIOVector *news = qiov_of_news(BYTES);
        struct quorum_request *write;
        struct voters voters;

        setenv("QBR_QUORUM_TIMEOUT", has_timeout ? "15" : "0", 1);
        write = start_write_to_files(&voters, news);
        memset(news->iov[0].iov_base, 0, BYTES);
        disk_resume(voters.disk[2]);
        loop_main_turn();
        CHECK_INT(quorum_finish(write), 0);
        CHECK(disk_has_news(voters.disk[0], DATA_OFFSET, BYTES) &&
              disk_has_news(voters.disk[2], DATA_OFFSET, BYTES));
        qiov_free(news);
        finish(&voters);
    }
}

TEST(write_goes_on_without_a_silent_member_that_is_a_file)
{
    QEMUIOVector *news = qiov_of_news(BYTES);
    struct voters voters;
    struct quorum_request *write = start_write_to_files(&voters, news);

    quorum_tick(&voters.bs, 160);
    CHECK(write->has_ended);
    CHECK_INT(quorum_finish(write), 0);
    disk_resume(voters.disk[2]);
    quorum_tick(&voters.bs, 1);
    heal(&voters);
    qiov_free(news);
    finish(&voters);
}

TEST(members_get_no_fua_for_zeroes_as_only_a_flush_updates_the_superblocks)
{
    struct voters voters;

    create(&voters, 2, ONE);
    CHECK_INT(voters.bs.flags.zero & QBR_REQ_FUA, 0);
    finish(&voters);
}

TEST(flush_needs_no_resync_if_each_member_lacks_another_kept_write)
{
    struct voters voters;

    create(&voters, 2, ONE);
    write_durably(&voters, 2 * BYTES);
    disk_fail_some(voters.disk[0], QBR_CHILD_WRITE, 0, 1, ENOSPC);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    disk_fail(voters.disk[1], QBR_CHILD_WRITE, ENOSPC);
    CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
    disk_restart(voters.disk[1]);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    crash(&voters);
    OPEN(&voters, AB ONE);
    CHECK(reads_news(&voters, 0) && reads_news(&voters, BYTES));
    finish(&voters);
}

TEST(flush_waits_for_the_resync_if_no_member_has_all_data)
{
    struct quorum_request *flush;
    struct voters voters;

    create(&voters, 2, ONE);
    write_durably(&voters, 0);
    write_durably(&voters, BYTES);
    crash(&voters);
    OPEN(&voters, AB ONE);
    /* Each member misses the vote on another range. */
    for (unsigned i = 0; i < 2; i++) {
        disk_fail_some(voters.disk[i], QBR_CHILD_READ, 0, 1, EIO);
        CHECK(reads_news(&voters, i * BYTES));
        for (unsigned seconds = 0; seconds < 4; seconds++) {
            quorum_probe(&voters.bs);
        }
    }
    flush = quorum_start(loop_main(), (struct quorum_request) { .op = Q_FLUSH, .bs = &voters.bs });
    quorum_tick(&voters.bs, 3);
    CHECK(!flush->has_ended);
    quorum_rounds(&voters.bs, ENOUGH);
    quorum_tick(&voters.bs, 1);
    CHECK_INT(quorum_finish(flush), 0);
    finish(&voters);
}

TEST(only_current_member_stays_current_while_it_is_down)
{
    struct voters voters;

    create(&voters, 2, ONE);
    disk_crash(voters.disk[1], true);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    disk_restart(voters.disk[1]);
    disk_crash(voters.disk[0], true);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    disk_restart(voters.disk[0]);
    disk_crash(voters.disk[1], true);
    write_durably(&voters, 0);
    finish(&voters);
}

TEST(guest_can_not_write_a_label_to_plain_children)
{
    QEMUIOVector *label = qiov_flat(512);
    struct voters voters;

    create(&voters, 2, ONE);
    memcpy(label->iov[0].iov_base, voters.disk[0]->content, 512);
    CHECK_INT(quorum_write(&voters.bs, 0, label), 0);
    finish(&voters);
    voters_open(&voters, 2, LENGTH, ONE);
    CHECK_INT(quorum_write(&voters.bs, 0, label), -EPERM);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE), 0);
    CHECK_INT(quorum_write(&voters.bs, 512, label), 0);
    voters_close(&voters);
    qiov_free(label);
}

TEST(children_that_are_declared_plain_may_begin_with_a_label)
{
    QEMUIOVector *label = qiov_flat(512);
    struct voters voters;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    restore(voters.disk[1], image_of(voters.disk[0]));
    setenv("QBR_QUORUM_PLAIN", "qq,r", 1);
    CHECK_CONTAINS(try_open(&voters, AB ONE), "QBR_QUORUM_PLAIN");
    setenv("QBR_QUORUM_PLAIN", "r,q", 1);
    OPEN(&voters, AB ONE);
    CHECK_INT(voters.bs.length, DATA_OFFSET + LENGTH);
    CHECK_INT(quorum_read(&voters.bs, 0, label), 0);
    CHECK(!memcmp(label->iov[0].iov_base, voters.disk[0]->content, 512));
    CHECK_INT(quorum_write(&voters.bs, 0, label), 0);
    disk_fail_some(voters.disk[1], QBR_CHILD_WRITE, 0, 1, EIO);
    write_durably(&voters, CHUNK);
    quorum_rounds(&voters.bs, ENOUGH);
    CHECK(voters_agree(&voters));
    qiov_free(label);
    finish(&voters);
}

/* --- Kept writes ---------------------------------------------------------------------------------------- */

#define MIB (1 << 20)
/* The memory for kept writes, and the part of it after which the node starts a flush. */
#define KEPT (64 * MIB)
#define FLUSHED_AFTER (16 * MIB)

/* All servers lose their caches, and return. The node has not noticed. */
static void cut_power(struct voters *voters)
{
    for (unsigned i = 0; i < voters->count; i++) {
        disk_crash(voters->disk[i], true);
        disk_restart(voters->disk[i]);
    }
}

static void fail_all(struct voters *voters, QbrChildOp op, int error)
{
    for (unsigned i = 0; i < voters->count; i++) {
        disk_fail(voters->disk[i], op, error);
    }
}

static bool all_have_durably(struct voters *voters, const unsigned char *data, size_t bytes)
{
    for (unsigned i = 0; i < voters->count; i++) {
        if (memcmp(voters->disk[i]->durable + DATA_OFFSET, data, bytes)) {
            return false;
        }
    }
    return true;
}

/* Writes the whole disk until that many bytes were written. */
static void write_much(struct voters *voters, size_t bytes)
{
    QEMUIOVector *news = qiov_of_news(LENGTH);

    for (size_t done = 0; done < bytes; done += LENGTH) {
        CHECK_INT(quorum_write(&voters->bs, 0, news), 0);
    }
    qiov_free(news);
}

TEST(write_that_all_members_have_lost_is_read_without_a_command)
{
    for (unsigned count = 2; count <= 3; count++) {
        struct voters voters;

        create(&voters, count, count == 2 ? ONE : TWO);
        CHECK_INT(quorum_write_news(&voters.bs, CHUNK, BYTES), 0);
        cut_power(&voters);
        CHECK(!disk_has_news(voters.disk[0], DATA_OFFSET + CHUNK, BYTES));
        CHECK(reads_news(&voters, CHUNK));
        finish(&voters);
    }
}

TEST(flush_makes_a_write_durable_that_all_members_have_lost)
{
    struct voters voters;

    create(&voters, 3, TWO);
    CHECK_INT(quorum_write_news(&voters.bs, CHUNK, BYTES), 0);
    cut_power(&voters);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_TEXT(states(&voters), IN_SYNC "disk2:in-sync:0 ");
    crash(&voters);
    OPEN(&voters, ABC TWO);
    CHECK(reads_news(&voters, CHUNK));
    finish(&voters);
}

TEST(members_get_their_lost_writes_back_while_the_vm_is_paused)
{
    struct voters voters;

    create(&voters, 2, ONE);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    disk_crash(voters.disk[0], true);
    disk_crash(voters.disk[1], true);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    CHECK_INT(quorum_rounds(&voters.bs, 20), 20);
    CHECK(!strstr(warnings_keep(0), "no child is known"));
    disk_restart(voters.disk[0]);
    disk_restart(voters.disk[1]);
    heal(&voters);
    CHECK(disk_has_news(voters.disk[1], DATA_OFFSET, BYTES));
    finish(&voters);
}

TEST(member_that_has_lost_a_write_takes_over_from_the_dead_one_that_had_it)
{
    struct voters voters;

    create(&voters, 2, ONE);
    write_durably(&voters, BYTES);
    disk_crash(voters.disk[0], true);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    disk_restart(voters.disk[0]);
    disk_crash(voters.disk[1], true);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK(reads_news(&voters, 0));
    finish(&voters);
}

TEST(overlapping_writes_and_zeroes_are_sent_again_with_their_newest_data)
{
    static const enum quorum_op ops[] = { Q_WRITE, Q_WRITE, Q_ZERO, Q_WRITE, Q_ZERO };
    struct voters voters;
    struct image right;

    create(&voters, 2, ONE);
    for (unsigned i = 0; i < 200; i++) {
        int64_t offset = i * 7919 % 101 * 512, bytes = (1 + i * 31 % 17) * 512;
        QEMUIOVector *qiov = qiov_flat(bytes);

        for (int64_t at = 0; at < bytes; at++) {
            ((unsigned char *)qiov->iov[0].iov_base)[at] = i + at / 512;
        }
        CHECK_INT(quorum_run((struct quorum_request){
                      .op = ops[i % 5], .bs = &voters.bs, .offset = offset, .bytes = bytes, .qiov = qiov }),
                  0);
        qiov_free(qiov);
    }
    right.bytes = memcpy(malloc(LENGTH), voters.disk[0]->content + DATA_OFFSET, LENGTH);
    cut_power(&voters);
    CHECK(!all_have_durably(&voters, right.bytes, LENGTH));
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK(all_have_durably(&voters, right.bytes, LENGTH));
    free(right.bytes);
    finish(&voters);
}

TEST(write_that_ends_during_a_flush_is_kept_beyond_that_flush)
{
    struct quorum_request *flush;
    struct voters voters;
    struct image before[2];

    create(&voters, 2, ONE);
    write_durably(&voters, BYTES);
    before[0] = image_of(voters.disk[0]);
    before[1] = image_of(voters.disk[1]);
    voters_mode(&voters, QBR_CHILD_FLUSH, DISK_WHEN_RELEASED);
    flush = quorum_start(loop_default(), (struct quorum_request) { .op = Q_FLUSH, .bs = &voters.bs });
    disk_wait_held(voters.disk[1], QBR_CHILD_FLUSH, 1);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    disk_release(voters.disk[0], QBR_CHILD_FLUSH);
    disk_release(voters.disk[1], QBR_CHILD_FLUSH);
    CHECK_INT(quorum_finish(flush), 0);
    restore(voters.disk[0], before[0]);
    restore(voters.disk[1], before[1]);
    cut_power(&voters);
    CHECK(reads_news(&voters, 0));
    finish(&voters);
}

TEST(members_are_equal_after_a_failed_write_over_a_kept_one)
{
    QEMUIOVector *other = qiov_flat(BYTES);
    struct voters voters;

    create(&voters, 3, TWO);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    memset(other->iov[0].iov_base, 7, BYTES);
    disk_crash(voters.disk[1], true);
    disk_crash(voters.disk[2], true);
    CHECK_INT(quorum_write(&voters.bs, 0, other), -EIO);
    /* The first member alone flushes the failed write. */
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    disk_restart(voters.disk[1]);
    disk_restart(voters.disk[2]);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    heal(&voters);
    qiov_free(other);
    finish(&voters);
}

TEST(write_that_a_shrink_has_cut_off_is_not_sent_again)
{
    struct voters voters;

    create(&voters, 2, ONE);
    voters.disk[0]->may_grow = voters.disk[1]->may_grow = true;
    CHECK_INT(quorum_write_news(&voters.bs, CHUNK - BYTES, 2 * BYTES), 0);
    cut_power(&voters);
    CHECK(!reads_news(&voters, 0));
    CHECK_INT(resize(&voters, CHUNK), 0);
    CHECK_INT(resize(&voters, LENGTH), 0);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK(reads_news(&voters, CHUNK - BYTES));
    heal(&voters);
    for (unsigned at = 0; at < BYTES; at++) {
        CHECK_INT(voters.disk[0]->durable[DATA_OFFSET + CHUNK + at], 0);
    }
    finish(&voters);
}

TEST(write_that_is_larger_than_the_memory_for_kept_writes_survives_a_power_cut)
{
    const size_t bytes = KEPT + 5 * MIB + 512;
    QEMUIOVector *qiov = qiov_flat(bytes);
    struct voters voters;

    for (size_t at = 0; at < bytes; at += 512) {
        memset((char *)qiov->iov[0].iov_base + at, at / 512 % 251, 512);
    }
    create_of_length(&voters, 2, ONE, bytes);
    CHECK_INT(quorum_write(&voters.bs, 0, qiov), 0);
    cut_power(&voters);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK(all_have_durably(&voters, qiov->iov[0].iov_base, bytes));
    qiov_free(qiov);
    finish(&voters);
}

TEST(members_that_lose_thousands_of_small_writes_get_only_those_again)
{
    struct voters voters;

    create_of_length(&voters, 2, ONE, 160 * MIB);
    for (unsigned i = 0; i < 4000; i++) {
        CHECK_INT(quorum_write_news(&voters.bs, 160 * MIB - 2048 * i - 512, 512), 0);
    }
    cut_power(&voters);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}

TEST(node_starts_one_flush_when_a_quarter_of_its_memory_is_unflushed)
{
    struct voters voters;

    create(&voters, 2, ONE);
    write_much(&voters, FLUSHED_AFTER - LENGTH);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    write_much(&voters, FLUSHED_AFTER - LENGTH);
    CHECK_INT(voters.bs.started_flushes, 0);
    write_much(&voters, LENGTH);
    CHECK_INT(voters.bs.started_flushes, 1);
    write_much(&voters, FLUSHED_AFTER);
    CHECK_INT(voters.bs.started_flushes, 1);
    finish(&voters);
}

TEST(writes_of_a_guest_that_never_flushes_become_durable_within_seconds)
{
    struct voters voters;
    unsigned milliseconds = 0;

    create(&voters, 2, ONE);
    /* The chunk stays busy, so no flush is due to clear its mark. */
    while (memcmp(voters.disk[0]->durable, voters.disk[0]->content, DATA_OFFSET + BYTES) || !milliseconds) {
        CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
        milliseconds += voters.bs.round_delay;
        CHECK(milliseconds <= 6000 && quorum_rounds(&voters.bs, 1));
    }
    finish(&voters);
}

TEST(copy_of_a_member_is_recognised_as_older_although_the_guest_has_kept_to_one_chunk)
{
    struct voters voters;
    struct image copy;

    create(&voters, 2, ONE);
    write_durably(&voters, 0);
    copy = image_of(voters.disk[0]);
    for (unsigned milliseconds = 0; milliseconds < 12000; milliseconds += voters.bs.round_delay) {
        write_durably(&voters, BYTES);
        CHECK(quorum_rounds(&voters.bs, 1));
    }
    crash(&voters);
    restore(voters.disk[0], copy);
    CHECK_CONTAINS(try_open(&voters, AB ONE), "was exchanged");
    finish(&voters);
}

TEST(session_whose_host_was_suspended_during_a_takeover_writes_nothing)
{
    struct voters voters;
    struct image claimed[2], before;

    /* These disks have the claims of another session. */
    create(&voters, 2, ONE);
    for (unsigned i = 0; i < 2; i++) {
        claimed[i] = image_of(voters.disk[i]);
    }
    finish(&voters);
    create(&voters, 2, ONE);
    write_durably(&voters, 0);
    for (unsigned i = 0; i < 2; i++) {
        restore(voters.disk[i], claimed[i]);
    }
    before = image_of(voters.disk[0]);
    clock_suspend(3600);
    CHECK(quorum_write_news(&voters.bs, BYTES, BYTES) < 0);
    check_unchanged(voters.disk[0], before);
    finish(&voters);
}

TEST(plain_children_get_no_flush_that_the_guest_has_not_sent)
{
    struct voters voters;

    voters_open_nbd(&voters, 2, LENGTH, ONE);
    write_much(&voters, KEPT + LENGTH);
    quorum_rounds(&voters.bs, ENOUGH);
    CHECK_INT(voters.bs.started_flushes + voters_calls(&voters, QBR_CHILD_FLUSH), 0);
    voters_close(&voters);
}

TEST(writes_without_room_wait_for_the_flush_in_flight_and_need_no_other)
{
    QEMUIOVector *news = qiov_of_news(BYTES);
    struct quorum_request *flush, *writes[3];
    struct voters voters;
    unsigned flushes;

    create(&voters, 2, ONE);
    write_much(&voters, KEPT);
    flushes = voters_calls(&voters, QBR_CHILD_FLUSH);
    voters_mode(&voters, QBR_CHILD_FLUSH, DISK_WHEN_RELEASED);
    flush = quorum_start(loop_main(), (struct quorum_request) { .op = Q_FLUSH, .bs = &voters.bs });
    for (unsigned i = 0; i < 3; i++) {
        writes[i] = quorum_start(loop_main(), (struct quorum_request) {
            .op = Q_WRITE, .bs = &voters.bs, .offset = i * BYTES, .bytes = BYTES, .qiov = news });
    }
    loop_main_turn();
    CHECK(!writes[0]->has_ended && !writes[1]->has_ended && !writes[2]->has_ended);
    CHECK(reads_news(&voters, 0));
    disk_release(voters.disk[0], QBR_CHILD_FLUSH);
    disk_release(voters.disk[1], QBR_CHILD_FLUSH);
    loop_main_turn();
    CHECK_INT(quorum_finish(flush), 0);
    for (unsigned i = 0; i < 3; i++) {
        CHECK_INT(quorum_finish(writes[i]), 0);
    }
    CHECK_INT(voters_calls(&voters, QBR_CHILD_FLUSH) - flushes, 2);
    qiov_free(news);
    finish(&voters);
}

TEST(write_without_room_fails_with_the_error_of_the_flush_until_a_flush_succeeds)
{
    struct voters voters;

    create(&voters, 3, TWO);
    fail_all(&voters, QBR_CHILD_FLUSH, ENOSPC);
    write_much(&voters, KEPT);
    CHECK_INT(quorum_write_news(&voters.bs, 512, BYTES), -ENOSPC);
    CHECK_CONTAINS(events_take(), "failure(");
    CHECK(reads_news(&voters, 0));
    fail_all(&voters, QBR_CHILD_FLUSH, 0);
    CHECK_INT(quorum_write_news(&voters.bs, 512, BYTES), 0);
    finish(&voters);
}

TEST(silent_member_that_has_all_the_memory_in_flight_does_not_stop_the_writes)
{
    enum { WRITES = KEPT / LENGTH + 2 };
    QEMUIOVector *news = qiov_of_news(LENGTH);
    struct quorum_request *writes[WRITES];
    struct voters voters;

    create(&voters, 3, TWO);
    write_much(&voters, LENGTH);
    disk_hang(voters.disk[2]);
    for (unsigned i = 0; i < WRITES; i++) {
        writes[i] = quorum_start(
            loop_main(),
            (struct quorum_request){ .op = Q_WRITE, .bs = &voters.bs, .bytes = LENGTH, .qiov = news });
    }
    quorum_tick(&voters.bs, 160);
    for (unsigned i = 0; i < WRITES; i++) {
        CHECK(writes[i]->has_ended);
        CHECK_INT(quorum_finish(writes[i]), 0);
    }
    /* The late writes still have their own data. */
    memset(news->iov[0].iov_base, 7, LENGTH);
    for (unsigned i = 0; i < WRITES; i++) {
        CHECK_INT(quorum_write(&voters.bs, 0, news), 0);
    }
    disk_resume(voters.disk[2]);
    quorum_tick(&voters.bs, 1);
    CHECK(disk_has_news(voters.disk[2], DATA_OFFSET, LENGTH));
    heal(&voters);
    qiov_free(news);
    finish(&voters);
}

TEST(node_with_writes_that_it_can_not_flush_refuses_to_become_inactive)
{
    struct voters voters;

    create(&voters, 2, ONE);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    cut_power(&voters);
    fail_all(&voters, QBR_CHILD_READ, EIO);
    CHECK_INT(qbr_quorum_inactivate(&voters.bs), -EIO);
    CHECK_CONTAINS(warnings_keep(0), "too few members work to flush the last writes, 4096 bytes");
    fail_all(&voters, QBR_CHILD_READ, 0);
    CHECK(reads_news(&voters, 0));
    CHECK_INT(qbr_quorum_inactivate(&voters.bs), 0);
    finish(&voters);
}

TEST(flushed_data_that_is_lost_with_a_member_needs_a_new_start)
{
    struct voters voters;

    create(&voters, 2, ONE);
    miss_a_write(&voters, 0);
    disk_crash(voters.disk[1], true);
    disk_restart(voters.disk[0]);
    CHECK_CONTAINS(voters_resync(&voters, "lost:disk1"), "run 'qemu-block-rs quorum choose'");
    quorum_rounds(&voters.bs, 3);
    quorum.close(&voters.bs);
    OPEN(&voters, "children.0=disk0," ONE ",superblock=choose");
    write_durably(&voters, 0);
    finish(&voters);
}

TEST(loss_of_the_only_copy_of_flushed_data_is_reported)
{
    struct voters voters;
    struct image old;

    create(&voters, 2, ONE);
    old = image_of(voters.disk[1]);
    miss_a_write(&voters, 0);
    disk_crash(voters.disk[1], true);
    CHECK(quorum_flush(&voters.bs) < 0);
    restore(voters.disk[1], old);
    disk_restart(voters.disk[1]);
    quorum_rounds(&voters.bs, 3);
    CHECK_CONTAINS(warnings_keep(0), "until you stop the VM, and choose a member");
    finish(&voters);
}

TEST(members_that_had_no_space_in_a_flush_or_for_a_record_get_their_writes_again)
{
    for (unsigned is_record = 0; is_record < 2; is_record++) {
        struct voters voters;

        create(&voters, 3, TWO);
        CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
        for (unsigned i = 0; i < 2; i++) {
            disk_fail_some(voters.disk[i], is_record ? QBR_CHILD_WRITE : QBR_CHILD_FLUSH, 0, 1, ENOSPC);
            /* Linux drops the pages. */
            restore(voters.disk[i], image_of(voters.disk[i]));
        }
        CHECK(!is_record || quorum_write_news(&voters.bs, CHUNK, BYTES) == 0);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        CHECK(reads_news(&voters, 0));
        heal(&voters);
        finish(&voters);
    }
}

TEST(kept_writes_are_not_sent_again_for_each_flush_that_fails)
{
    struct voters voters;

    create(&voters, 3, TWO);
    miss_a_write(&voters, 2);
    disk_fail(voters.disk[1], QBR_CHILD_FLUSH, EIO);
    for (unsigned i = 0; i < 50; i++) {
        unsigned writes = voters_calls(&voters, QBR_CHILD_WRITE);

        CHECK_INT(quorum_write_news(&voters.bs, 1024 * i, 512), 0);
        CHECK_INT(quorum_flush(&voters.bs), -EIO);
        CHECK(voters_calls(&voters, QBR_CHILD_WRITE) - writes <= 4);
    }
    finish(&voters);
}

/* --- Progress ------------------------------------------------------------------------------------------- */

static void pass_seconds(struct voters *voters, unsigned seconds)
{
    while (seconds--) {
        quorum_probe(&voters->bs);
        quorum_tick(&voters->bs, 10);
    }
}

static void power_off(struct disk *disk)
{
    disk_hang(disk);
    disk_crash(disk, true);
}

static void power_on(struct disk *disk)
{
    disk_restart(disk);
    disk_resume(disk);
}

static struct quorum_request *start(struct voters *voters, enum quorum_op op, int64_t offset)
{
    struct quorum_request *rq = quorum_start(loop_main(), (struct quorum_request) {
        .op = op, .bs = &voters->bs, .offset = offset, .bytes = BYTES });

    loop_main_turn();
    return rq;
}

static void check_succeeds_within(struct voters *voters, struct quorum_request *rq, unsigned seconds)
{
    pass_seconds(voters, seconds);
    CHECK(rq->has_ended);
    CHECK_INT(quorum_finish(rq), 0);
}

static void power_on_and_finish(struct voters *voters)
{
    for (unsigned i = 0; i < voters->count; i++) {
        power_on(voters->disk[i]);
    }
    quorum_tick(&voters->bs, 2);
    finish(voters);
}

TEST(write_continues_when_two_of_three_hosts_return_from_a_power_cut)
{
    /* A marked chunk, another chunk, and one that makes the disk grow. */
    static const int64_t offsets[] = { BYTES, CHUNK, LENGTH };

    for (unsigned i = 0; i < 6; i++) {
        struct quorum_request *write;
        struct voters voters;

        create(&voters, 3, TWO);
        CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
        for (unsigned j = 0; j < 3; j++) {
            power_off(voters.disk[j]);
            /* An NBD client answers a resize by itself. */
            disk_release(voters.disk[j], QBR_CHILD_TRUNCATE);
            disk_fail(voters.disk[j], QBR_CHILD_TRUNCATE, 0);
            voters.disk[j]->has_lost_connection = false;
        }
        write = start(&voters, Q_ZERO, offsets[i / 2]);
        voters.bs.draining = i % 2;
        pass_seconds(&voters, 30);
        CHECK_TEXT(states(&voters), "disk0:silent:0 disk1:silent:0 disk2:silent:0 ");
        CHECK_CONTAINS(warnings_keep(0), "(node 'disk2') does not answer");
        power_on(voters.disk[0]);
        power_on(voters.disk[1]);
        check_succeeds_within(&voters, write, 16);
        CHECK(reads_news(&voters, 0));
        power_on_and_finish(&voters);
    }
}

TEST(members_get_overlapping_writes_one_after_the_other)
{
    struct quorum_request *first, *second;
    struct voters voters;
    unsigned calls;

    create(&voters, 2, ONE);
    write_durably(&voters, 0);
    disk_hang(voters.disk[1]);
    first = start(&voters, Q_ZERO, 0);
    calls = voters_calls(&voters, QBR_CHILD_WRITE_ZEROES);
    second = start(&voters, Q_ZERO, BYTES / 2);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE_ZEROES), calls);
    disk_resume(voters.disk[1]);
    check_succeeds_within(&voters, first, 1);
    check_succeeds_within(&voters, second, 1);
    finish(&voters);
}

TEST(write_that_waits_for_a_silent_member_continues_when_another_one_returns)
{
    struct quorum_request *write;
    struct voters voters;

    create(&voters, 3, TWO);
    disk_hang(voters.disk[2]);
    check_succeeds_within(&voters, start(&voters, Q_ZERO, 0), 16);
    disk_crash(voters.disk[0], true);
    write = start(&voters, Q_ZERO, 0);
    pass_seconds(&voters, 5);
    disk_restart(voters.disk[0]);
    check_succeeds_within(&voters, write, 1);
    power_on_and_finish(&voters);
}

TEST(power_cut_between_the_answers_to_a_flush_leaves_both_members_current)
{
    struct quorum_request *flush;
    struct voters voters;

    create(&voters, 2, ONE);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    power_off(voters.disk[0]);
    flush = start(&voters, Q_FLUSH, 0);
    power_off(voters.disk[1]);
    pass_seconds(&voters, 3);
    power_on(voters.disk[0]);
    check_succeeds_within(&voters, flush, 17);
    CHECK(reads_news(&voters, 0));
    power_on_and_finish(&voters);
}

TEST(current_member_stands_in_for_the_dead_one_that_has_settled_a_failed_write)
{
    struct voters voters;

    create(&voters, 3, TWO);
    write_durably(&voters, BYTES);
    disk_crash(voters.disk[1], true);
    disk_crash(voters.disk[2], true);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), -EIO);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    disk_crash(voters.disk[0], true);
    disk_restart(voters.disk[1]);
    disk_restart(voters.disk[2]);
    check_succeeds_within(&voters, start(&voters, Q_FLUSH, 0), 1);
    CHECK(!reads_news(&voters, 0));
    disk_restart(voters.disk[0]);
    heal(&voters);
    finish(&voters);
}

TEST(member_that_dies_after_its_flush_does_not_make_a_returning_member_stale)
{
    struct quorum_request *flush;
    struct voters voters;

    create(&voters, 3, ONE);
    /* A local disk keeps its cache when a read fails. */
    voters.disk[1]->is_remote = false;
    disk_fail_some(voters.disk[0], QBR_CHILD_FLUSH, 0, 1, EIO);
    disk_hang(voters.disk[2]);
    flush = start(&voters, Q_FLUSH, 0);
    disk_fail(voters.disk[1], QBR_CHILD_READ, EIO);
    check_succeeds_within(&voters, flush, 20);
    check_succeeds_within(&voters, start(&voters, Q_ZERO, 0), 2);
    check_succeeds_within(&voters, start(&voters, Q_FLUSH, 0), 2);
    power_on_and_finish(&voters);
}

TEST(power_cut_after_two_members_have_flushed_leaves_the_returning_one_current)
{
    struct quorum_request *flush;
    struct voters voters;

    create(&voters, 3, TWO);
    miss_a_write(&voters, 2);
    CHECK_INT(quorum_write_news(&voters.bs, CHUNK, BYTES), 0);
    disk_restart(voters.disk[2]);
    pass_seconds(&voters, 1);
    disk_hang(voters.disk[2]);
    flush = start(&voters, Q_FLUSH, 0);
    power_off(voters.disk[0]);
    disk_crash(voters.disk[1], true);
    pass_seconds(&voters, 1);
    power_on(voters.disk[1]);
    pass_seconds(&voters, 1);
    disk_resume(voters.disk[2]);
    check_succeeds_within(&voters, flush, 20);
    check_succeeds_within(&voters, start(&voters, Q_ZERO, 0), 2);
    check_succeeds_within(&voters, start(&voters, Q_FLUSH, 0), 2);
    CHECK(reads_news(&voters, CHUNK));
    power_on_and_finish(&voters);
}

TEST(state_of_a_member_follows_its_server_while_the_guest_is_idle)
{
    struct voters voters;

    create(&voters, 3, TWO);
    disk_hang(voters.disk[0]);
    pass_seconds(&voters, 1);
    disk_crash(voters.disk[1], true);
    pass_seconds(&voters, 1);
    CHECK_CONTAINS(states(&voters), "disk1:failed");
    disk_restart(voters.disk[1]);
    pass_seconds(&voters, 1);
    CHECK_CONTAINS(states(&voters), "disk1:in-sync");
    pass_seconds(&voters, 13);
    CHECK_CONTAINS(states(&voters), "disk0:silent");
    power_on_and_finish(&voters);
}

TEST(resync_continues_without_a_source_that_is_away)
{
    for (unsigned is_silent = 0; is_silent < 2; is_silent++) {
        struct voters voters;

        create(&voters, 3, TWO);
        miss_a_write(&voters, 2);
        disk_restart(voters.disk[2]);
        is_silent ? disk_hang(voters.disk[1]) : disk_crash(voters.disk[1], true);
        pass_seconds(&voters, 17);
        quorum_rounds(&voters.bs, 5);
        CHECK_CONTAINS(states(&voters), "disk2:in-sync");
        power_on_and_finish(&voters);
    }
}

/* --- Crashes -------------------------------------------------------------------------------------------- */

TEST(member_that_had_dropped_out_is_stale_after_a_crash)
{
    struct voters voters;

    create(&voters, 2, "vote-threshold=#1,rewrite-corrupted=?on");
    miss_a_write(&voters, 0);
    crash(&voters);
    OPEN(&voters, AB "vote-threshold=#1,rewrite-corrupted=?on");
    CHECK_TEXT(states(&voters), "disk0:resync:65536 disk1:in-sync:0 ");
    CHECK(reads_news(&voters, 0));
    heal(&voters);
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}

TEST(member_that_drops_out_is_recorded_also_if_the_guest_never_flushes)
{
    struct voters voters;

    create(&voters, 2, ONE);
    disk_crash(voters.disk[0], true);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    quorum_rounds(&voters.bs, 1);
    crash(&voters);
    OPEN(&voters, AB ONE);
    CHECK(reads_news(&voters, 0));
    finish(&voters);
}

TEST(write_that_was_in_flight_at_a_crash_reads_the_same_before_and_after_a_failover)
{
    struct voters voters;

    create(&voters, 2, ONE);
    CHECK_INT(quorum_write_news(&voters.bs, 3 * CHUNK, BYTES), 0);
    memcpy(voters.disk[0]->durable, voters.disk[0]->content, DATA_OFFSET + LENGTH);
    crash(&voters);
    OPEN(&voters, AB ONE);
    CHECK(reads_news(&voters, 3 * CHUNK));
    disk_crash(voters.disk[0], true);
    CHECK(reads_news(&voters, 3 * CHUNK));
    disk_restart(voters.disk[0]);
    heal(&voters);
    CHECK(quorum_query(&voters.bs)->copied_bytes <= BYTES);
    finish(&voters);
}

/* The first chunk has flushed news at offset 0, and is marked at a crash. */
static void crash_with_a_marked_chunk(struct voters *voters, unsigned count)
{
    create(voters, count, count == 2 ? ONE : TWO);
    write_durably(voters, 0);
    crash(voters);
}

static void corrupt_durably(struct disk *disk, int64_t offset)
{
    disk->durable[offset] = disk->content[offset] ^= 0xff;
}

TEST(member_that_dies_after_its_vote_does_not_make_a_returning_member_stale)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct quorum_request *read;
    struct voters voters;

    crash_with_a_marked_chunk(&voters, 3);
    OPEN(&voters, ABC ONE);
    disk_fail_some(voters.disk[0], QBR_CHILD_READ, 0, 1, EIO);
    disk_hang(voters.disk[1]);
    read = quorum_start(loop_main(), (struct quorum_request) {
        .op = Q_READ, .bs = &voters.bs, .bytes = BYTES, .qiov = qiov });
    pass_seconds(&voters, 10);
    power_off(voters.disk[2]);
    check_succeeds_within(&voters, read, 40);
    qiov_free(qiov);
    check_succeeds_within(&voters, start(&voters, Q_FLUSH, 0), 2);
    power_on_and_finish(&voters);
}

TEST(corrupt_sector_of_any_member_is_outvoted_after_a_crash)
{
    unsigned bad, is_read;

    for (bad = 0; bad < 3; bad++) {
        for (is_read = 0; is_read < 2; is_read++) {
            struct voters voters;
            char event[40];

            crash_with_a_marked_chunk(&voters, 3);
            corrupt_durably(voters.disk[bad], DATA_OFFSET + 512);
            OPEN(&voters, ABC TWO);
            CHECK(!is_read || reads_news(&voters, 0));
            heal(&voters);
            CHECK(disk_has_news(voters.disk[bad], DATA_OFFSET, BYTES));
            snprintf(event, sizeof(event), "bad(read,disk%u,-,1+1) ", bad);
            CHECK_TEXT(events_take(), event);
            finish(&voters);
        }
    }
}

/* The second sector of disk0 is corrupt, and disk2 is missing after a crash. */
static void open_with_a_tie(struct voters *voters)
{
    crash_with_a_marked_chunk(voters, 3);
    corrupt_durably(voters->disk[0], DATA_OFFSET + 512);
    OPEN(voters, AB TWO);
    quorum_rounds(&voters->bs, 20);
    CHECK_CONTAINS(warnings_keep(0),
                   "differ in 512 bytes at offset 512, and the vote is a tie; all versions are kept");
    CHECK_CONTAINS(states(voters), "disk0:resync:512 disk1:resync:512 ");
    CHECK_TEXT(events_take(), "");
}

TEST(tie_after_a_crash_waits_for_the_absent_member)
{
    for (unsigned is_reopened = 0; is_reopened < 2; is_reopened++) {
        struct voters voters;

        open_with_a_tie(&voters);
        if (is_reopened) {
            quorum.close(&voters.bs);
            OPEN(&voters, ABC TWO);
        } else {
            quorum.add_child(&voters.bs, &voters.disk[2]->bs, NULL);
        }
        heal(&voters);
        CHECK_TEXT(events_take(), "bad(read,disk0,-,1+1) ");
        CHECK(reads_news(&voters, 0));
        finish(&voters);
    }
}

TEST(read_decides_a_tie_and_blames_no_member)
{
    struct voters voters;

    open_with_a_tie(&voters);
    reads_news(&voters, 0);
    CHECK_CONTAINS(warnings_keep(0), "at offset 512, and the vote is a tie; one version was chosen");
    CHECK_TEXT(events_take(), "");
    heal(&voters);
    finish(&voters);
}

TEST(members_that_are_equal_after_a_crash_are_compared_and_not_written)
{
    struct voters voters;

    crash_with_a_marked_chunk(&voters, 2);
    OPEN(&voters, AB ONE);
    CHECK_CONTAINS(warnings_keep(0), "after a crash the members may differ in 65536 bytes");
    CHECK_TEXT(states(&voters), "disk0:resync:65536 disk1:resync:65536 ");
    heal(&voters);
    CHECK_TEXT(states(&voters), IN_SYNC);
    CHECK_INT(quorum_query(&voters.bs)->copied_bytes, 0);
    finish(&voters);
}

TEST(any_member_may_die_before_the_resync_after_a_crash)
{
    unsigned count, lost;

    for (count = 2; count <= 3; count++) {
        for (lost = 0; lost < count; lost++) {
            const char *options = count == 2 ? AB ONE : ABC TWO;
            struct voters voters;

            crash_with_a_marked_chunk(&voters, count);
            OPEN(&voters, options);
            disk_crash(voters.disk[lost], true);
            CHECK(reads_news(&voters, 0));
            write_durably(&voters, CHUNK);
            crash(&voters);
            voters.disk[lost]->refusal = "Connection refused";
            OPEN(&voters, options);
            CHECK(reads_news(&voters, 0) && reads_news(&voters, CHUNK));
            finish(&voters);
        }
    }
}

TEST(members_that_the_crash_has_kept_from_the_last_record_stand_in_for_the_one_that_has_it)
{
    struct image before[3];
    struct voters voters;
    unsigned i;

    create(&voters, 3, TWO);
    write_durably(&voters, 0);
    for (i = 1; i < 3; i++) {
        before[i] = image_of(voters.disk[i]);
    }
    CHECK_INT(quorum_write_news(&voters.bs, CHUNK, BYTES), 0);
    crash(&voters);
    for (i = 1; i < 3; i++) {
        restore(voters.disk[i], before[i]);
    }
    OPEN(&voters, ABC TWO);
    disk_crash(voters.disk[0], true);
    CHECK(reads_news(&voters, 0));
    write_durably(&voters, 0);
    finish(&voters);
}

TEST(sector_that_the_guest_has_read_after_a_crash_stays_over_another_crash)
{
    unsigned is_reachable;

    for (is_reachable = 0; is_reachable < 2; is_reachable++) {
        struct voters voters;

        crash_with_a_marked_chunk(&voters, 2);
        corrupt_durably(voters.disk[1], DATA_OFFSET);
        OPEN(&voters, AB ONE);
        disk_fail(voters.disk[1], QBR_CHILD_READ, is_reachable ? 0 : EIO);
        CHECK(reads_news(&voters, 0));
        crash(&voters);
        OPEN(&voters, "children.0=disk1,children.1=disk0," ONE);
        CHECK(reads_news(&voters, 0));
        finish(&voters);
    }
}

TEST(resync_after_a_crash_gets_past_a_bad_sector_on_each_member)
{
    struct voters voters;

    crash_with_a_marked_chunk(&voters, 2);
    voters.disk[0]->bad_offset = DATA_OFFSET;
    voters.disk[1]->bad_offset = DATA_OFFSET + 2 * BYTES;
    voters.disk[0]->bad_bytes = voters.disk[1]->bad_bytes = 512;
    OPEN(&voters, AB ONE);
    heal(&voters);
    CHECK(!voters.disk[0]->bad_bytes && !voters.disk[1]->bad_bytes && reads_news(&voters, 0));
    finish(&voters);
}

TEST(read_only_node_keeps_what_it_has_read_after_a_crash)
{
    QEMUIOVector *read = qiov_flat(BYTES);
    struct voters voters;

    crash_with_a_marked_chunk(&voters, 2);
    corrupt_durably(voters.disk[1], DATA_OFFSET);
    voters.bs.is_read_only = voters.bs.has_no_writer = true;
    OPEN(&voters, AB ONE);
    CHECK(reads_news(&voters, 0));
    disk_crash(voters.disk[0], true);
    CHECK_INT(quorum_read(&voters.bs, 0, read), -EIO);
    CHECK_INT(quorum_read(&voters.bs, BYTES, read), 0);
    qiov_free(read);
    finish(&voters);
}

TEST(nothing_is_copied_after_a_close_or_after_a_crash_of_an_idle_node)
{
    struct voters voters;

    create(&voters, 2, ONE);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    quorum.close(&voters.bs);
    OPEN(&voters, AB ONE);
    CHECK_TEXT(states(&voters), IN_SYNC);
    CHECK_INT(quorum_write_news(&voters.bs, CHUNK, BYTES), 0);
    heal(&voters);
    crash(&voters);
    OPEN(&voters, AB ONE);
    CHECK_TEXT(states(&voters), IN_SYNC);
    CHECK_INT(warnings_reported(), 0);
    finish(&voters);
}

TEST(blank_disk_that_was_being_filled_at_a_crash_is_no_source)
{
    struct voters voters;

    create(&voters, 2, ONE);
    miss_a_write(&voters, 0);
    wipe(voters.disk[0]);
    disk_restart(voters.disk[0]);
    quorum_rounds(&voters.bs, 2);
    CHECK_TEXT(voters_resync(&voters, "new:disk0"), "");
    /* The label and the claim are written, and the first copy fails. */
    disk_fail_some(voters.disk[0], QBR_CHILD_WRITE, 2, 1, ENOSPC);
    quorum_rounds(&voters.bs, 1);
    crash(&voters);
    OPEN(&voters, AB ONE);
    CHECK_TEXT(states(&voters), "disk0:resync:524288 disk1:in-sync:0 ");
    CHECK(reads_news(&voters, 0));
    heal(&voters);
    finish(&voters);
}

/*
 * Refills disk0, which is blank or an older copy. Each disk does only so many more writes before QEMU dies.
 */
static void crash_in_a_refill(bool is_blank, unsigned writes0, unsigned writes1)
{
    struct voters voters;
    struct image old;

    create(&voters, 2, ONE);
    old = image_of(voters.disk[0]);
    write_durably(&voters, CHUNK);
    heal(&voters);
    miss_a_write(&voters, 0);
    restore(voters.disk[0], old);
    if (is_blank) {
        wipe(voters.disk[0]);
        CHECK_TEXT(voters_resync(&voters, "new:disk0"), "");
    }
    disk_restart(voters.disk[0]);
    disk_fail_some(voters.disk[0], QBR_CHILD_WRITE, writes0, ENOUGH, EIO);
    disk_fail_some(voters.disk[1], QBR_CHILD_WRITE, writes1, ENOUGH, EIO);
    quorum_rounds(&voters.bs, 3);
    crash(&voters);
    OPEN(&voters, AB ONE);
    CHECK(reads_news(&voters, 0) && reads_news(&voters, CHUNK));
    finish(&voters);
}

static void crash_anywhere_in_a_refill(bool is_blank)
{
    unsigned writes0, writes1;

    for (writes0 = 0; writes0 < 7; writes0++) {
        for (writes1 = 0; writes1 < 4; writes1++) {
            crash_in_a_refill(is_blank, writes0, writes1);
        }
    }
}

TEST(set_opens_after_a_crash_anywhere_in_the_resync_of_a_new_member)
{
    crash_anywhere_in_a_refill(true);
}

TEST(set_opens_after_a_crash_anywhere_in_the_resync_of_an_older_copy)
{
    crash_anywhere_in_a_refill(false);
}

/* --- Other disks ---------------------------------------------------------------------------------------- */

TEST(server_that_returns_with_a_blank_disk_is_not_written_until_the_operator_says_so)
{
    struct voters voters;
    struct image blank;

    create(&voters, 2, ONE);
    miss_a_write(&voters, 0);
    wipe(voters.disk[0]);
    blank = image_of(voters.disk[0]);
    disk_restart(voters.disk[0]);
    write_durably(&voters, CHUNK);
    quorum_rounds(&voters.bs, 10);
    CHECK_TEXT(states(&voters), "disk0:foreign:524288 disk1:in-sync:0 ");
    CHECK_CONTAINS(warnings_keep(0),
                   "children.0 (node 'disk0') has no superblock, and is neither read nor written");
    CHECK(reads_news(&voters, 0));
    check_unchanged(voters.disk[0], blank);
    CHECK_CONTAINS(voters_resync(&voters, "disk0"), "name it with 'new:'");
    CHECK_TEXT(voters_resync(&voters, "new:disk0"), "");
    heal(&voters);
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}

TEST(member_that_returns_after_all_is_not_overwritten_as_a_new_one)
{
    struct voters voters;

    create(&voters, 2, ONE);
    miss_a_write(&voters, 0);
    CHECK_TEXT(voters_resync(&voters, "new:disk0"), "");
    disk_restart(voters.disk[0]);
    heal(&voters);
    CHECK_INT(quorum_query(&voters.bs)->copied_bytes, BYTES);
    miss_a_write(&voters, 0);
    wipe(voters.disk[0]);
    disk_restart(voters.disk[0]);
    quorum_rounds(&voters.bs, 10);
    CHECK_CONTAINS(states(&voters), "disk0:foreign:");
    finish(&voters);
}

TEST(server_that_returns_with_an_older_copy_gets_all_data)
{
    struct voters voters;
    struct image old;

    create(&voters, 2, ONE);
    old = image_of(voters.disk[0]);
    write_durably(&voters, 2 * CHUNK);
    heal(&voters);
    miss_a_write(&voters, 0);
    restore(voters.disk[0], old);
    disk_restart(voters.disk[0]);
    heal(&voters);
    CHECK(reads_news(&voters, 0) && reads_news(&voters, 2 * CHUNK));
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}

TEST(older_copy_is_resynced_at_the_open_after_a_close)
{
    struct voters voters;
    struct image old;

    create(&voters, 2, ONE);
    old = image_of(voters.disk[0]);
    write_durably(&voters, 0);
    quorum.close(&voters.bs);
    restore(voters.disk[0], old);
    OPEN(&voters, AB ONE);
    CHECK(reads_news(&voters, 0));
    heal(&voters);
    finish(&voters);
}

TEST(copy_that_is_one_record_behind_gets_the_chunks_that_its_own_record_marks)
{
    struct voters voters;
    struct image old;

    create(&voters, 2, ONE);
    write_durably(&voters, 0);
    old = image_of(voters.disk[0]);
    write_durably(&voters, BYTES);
    /* The copy has read the header last, after the record of one sweep. The next record clears the mark. */
    while (!memcmp(old.bytes, voters.disk[0]->durable, DATA_OFFSET)) {
        CHECK(quorum_rounds(&voters.bs, 1));
    }
    memcpy(old.bytes, voters.disk[0]->durable, DATA_OFFSET);
    heal(&voters);
    crash(&voters);
    restore(voters.disk[0], old);
    OPEN(&voters, AB ONE);
    heal(&voters);
    CHECK(reads_news(&voters, BYTES));
    CHECK_INT(quorum_query(&voters.bs)->copied_bytes, CHUNK);
    finish(&voters);
}

TEST(older_copy_of_the_only_member_that_may_have_the_newest_data_stops_the_open)
{
    struct voters voters;
    struct image old;

    create(&voters, 2, ONE);
    old = image_of(voters.disk[0]);
    write_durably(&voters, CHUNK);
    heal(&voters);
    miss_a_write(&voters, 1);
    crash(&voters);
    restore(voters.disk[0], old);
    CHECK_CONTAINS(try_open(&voters, AB ONE), "may have had newer data");
    finish(&voters);
}

TEST(clone_of_a_member_stops_the_open)
{
    struct voters voters;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    restore(voters.disk[1], image_of(voters.disk[0]));
    CHECK_CONTAINS(try_open(&voters, AB ONE), "are copies of the same member");
    finish(&voters);
}

TEST(member_of_another_set_is_left_alone)
{
    struct image other;
    struct voters voters;

    create(&voters, 3, TWO);
    other = image_of(voters.disk[2]);
    finish(&voters);
    create(&voters, 3, TWO);
    quorum.close(&voters.bs);
    restore(voters.disk[2], other);
    other = image_of(voters.disk[2]);
    CHECK_CONTAINS(try_open(&voters, "children.0=disk0,children.1=disk2," ONE), "members of different sets");
    OPEN(&voters, ABC TWO);
    write_durably(&voters, 0);
    quorum_rounds(&voters.bs, 10);
    CHECK_CONTAINS(states(&voters), IN_SYNC "disk2:foreign:524288 ");
    check_unchanged(voters.disk[2], other);
    finish(&voters);
}

TEST(member_that_was_replaced_is_foreign_on_an_old_command_line)
{
    struct disk *blank = disk_new("blank", DATA_OFFSET + LENGTH);
    struct voters voters;

    disk_add_cache(blank);
    create(&voters, 2, ONE);
    CHECK_TEXT(voters_resync(&voters, "new:blank"), "");
    quorum.add_child(&voters.bs, &blank->bs, NULL);
    heal(&voters);
    CHECK_TEXT(voters_remove(&voters, 0), "");
    CHECK_TEXT(states(&voters), "disk1:in-sync:0 blank:in-sync:0 disk0:missing:0 ");
    CHECK_TEXT(voters_resync(&voters, "lost:disk0"), "");
    write_durably(&voters, 0);
    quorum.close(&voters.bs);
    CHECK_CONTAINS(try_open(&voters, AB ONE), "may have had newer data");
    CHECK_CONTAINS(try_open(&voters, AB ONE), "add it to the children if it has replaced one of them");
    OPEN(&voters, AB "children.2=blank," ONE);
    CHECK_TEXT(states(&voters), "disk0:foreign:524288 disk1:in-sync:0 blank:in-sync:0 ");
    CHECK(reads_news(&voters, 0));
    finish(&voters);
    disk_free(blank);
}

TEST(member_that_was_unreadable_at_the_open_is_not_written_as_a_plain_child)
{
    struct voters voters;
    struct image member;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    member = image_of(voters.disk[0]);
    wipe(voters.disk[1]);
    voters.disk[1]->content[0] = 1;
    disk_fail(voters.disk[0], QBR_CHILD_READ, EIO);
    OPEN(&voters, AB ONE);
    disk_restart(voters.disk[0]);
    write_durably(&voters, 0);
    quorum_rounds(&voters.bs, 10);
    CHECK_CONTAINS(warnings_keep(0), "has a superblock, and is not used");
    check_unchanged(voters.disk[0], member);
    finish(&voters);
}

TEST(member_that_was_unreadable_at_the_open_does_not_become_a_secondary_of_colo)
{
    struct voters voters;
    struct image member;
    Error *error = NULL;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    member = image_of(voters.disk[1]);
    wipe(voters.disk[0]);
    voters.disk[0]->content[0] = 1;
    disk_fail(voters.disk[1], QBR_CHILD_READ, EIO);
    OPEN(&voters, AB ONE);
    disk_restart(voters.disk[1]);
    qbr_quorum_start_replication(&voters.bs, QBR_REPLICATION_PRIMARY, &error);
    write_durably(&voters, 0);
    check_unchanged(voters.disk[1], member);
    CHECK(error);
    CHECK_CONTAINS(error->message, "children.1 (node 'disk1') could not be read");
    error_free(error);
    finish(&voters);
}

/* A read and a write fail, also after rounds of the resync. */
static void check_serves_nothing(struct voters *voters)
{
    QEMUIOVector *read = qiov_flat(BYTES);

    quorum_rounds(&voters->bs, 10);
    CHECK(quorum_read(&voters->bs, 0, read) < 0);
    CHECK(quorum_write_news(&voters->bs, 0, BYTES) < 0);
    qiov_free(read);
}

TEST(blank_disk_beside_an_unreadable_member_is_neither_read_nor_written)
{
    struct voters voters;
    struct image member, blank;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    wipe(voters.disk[1]);
    member = image_of(voters.disk[0]);
    blank = image_of(voters.disk[1]);
    disk_fail(voters.disk[0], QBR_CHILD_READ, EIO);
    OPEN(&voters, AB ONE);
    CHECK_CONTAINS(warnings_keep(0), "children.0 (node 'disk0') may have a superblock");
    check_serves_nothing(&voters);
    disk_restart(voters.disk[0]);
    check_serves_nothing(&voters);
    check_unchanged(voters.disk[0], member);
    check_unchanged(voters.disk[1], blank);
    finish(&voters);
}

TEST(blank_disk_that_answers_before_the_member_after_an_open_without_answers_is_not_used)
{
    struct voters voters;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    wipe(voters.disk[1]);
    disk_fail(voters.disk[0], QBR_CHILD_READ, EIO);
    disk_fail(voters.disk[1], QBR_CHILD_READ, EIO);
    OPEN(&voters, AB ONE);
    disk_restart(voters.disk[1]);
    check_serves_nothing(&voters);
    finish(&voters);
}

/* A node with the unreadable member disk0 and the blank disk1. disk2 is blank too, and no child. */
static void open_blank_disk_beside_an_unreadable_member(struct voters *voters)
{
    create(voters, 3, ONE);
    quorum.close(&voters->bs);
    wipe(voters->disk[1]);
    wipe(voters->disk[2]);
    disk_fail(voters->disk[0], QBR_CHILD_READ, EIO);
    OPEN(voters, AB ONE);
}

TEST(blank_disk_that_is_added_beside_an_unreadable_member_is_not_served)
{
    unsigned is_announced;

    for (is_announced = 0; is_announced < 2; is_announced++) {
        struct voters voters;

        open_blank_disk_beside_an_unreadable_member(&voters);
        if (is_announced) {
            /* What an announced disk has is no sign that the children are plain. */
            voters.disk[2]->content[0] = 1;
            CHECK_TEXT(voters_resync(&voters, "new:disk2"), "");
        }
        quorum.add_child(&voters.bs, &voters.disk[2]->bs, NULL);
        check_serves_nothing(&voters);
        CHECK_TEXT(voters_remove(&voters, 0), "");
        write_durably(&voters, 0);
        CHECK(disk_has_news(voters.disk[1], 0, BYTES) && disk_has_news(voters.disk[2], 0, BYTES));
        finish(&voters);
    }
}

TEST(member_beside_a_blank_disk_is_overwritten_if_it_is_added_again_as_new)
{
    struct voters voters;

    open_blank_disk_beside_an_unreadable_member(&voters);
    disk_restart(voters.disk[0]);
    CHECK_TEXT(voters_remove(&voters, 0), "");
    CHECK_TEXT(voters_resync(&voters, "new:disk0"), "");
    quorum.add_child(&voters.bs, &voters.disk[0]->bs, NULL);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK(voters_agree(&voters));
    finish(&voters);
}

/*
 * Two blank plain children, of which the first can't be read at the open; the second has one byte at
 * @data_at, unless that is negative.
 */
static void open_blank_plain_children(struct voters *voters, int64_t data_at)
{
    voters_open(voters, 2, DATA_OFFSET + LENGTH, ONE);
    quorum.close(&voters->bs);
    memset(voters->disk[0]->content, 0, DATA_OFFSET + LENGTH);
    memset(voters->disk[1]->content, 0, DATA_OFFSET + LENGTH);
    if (data_at >= 0) {
        voters->disk[1]->content[data_at] = 1;
    }
    disk_fail(voters->disk[0], QBR_CHILD_READ, EIO);
    OPEN(voters, AB ONE);
}

TEST(plain_child_with_data_behind_its_first_sector_is_used_beside_an_unreadable_child)
{
    struct voters voters;

    open_blank_plain_children(&voters, DATA_OFFSET - 1);
    write_durably(&voters, 0);
    finish(&voters);
}

TEST(blank_plain_children_are_used_as_soon_as_all_can_be_read)
{
    struct voters voters;

    open_blank_plain_children(&voters, -1);
    disk_fail(voters.disk[0], QBR_CHILD_READ, 0);
    write_durably(&voters, 0);
    CHECK(disk_has_news(voters.disk[0], 0, BYTES) && disk_has_news(voters.disk[1], 0, BYTES));
    finish(&voters);
}

TEST(blank_plain_child_is_used_when_the_unreadable_child_is_removed)
{
    struct voters voters;

    open_blank_plain_children(&voters, -1);
    CHECK_TEXT(voters_remove(&voters, 0), "");
    write_durably(&voters, 0);
    finish(&voters);
}

/* A node with the plain children disk0 and disk1. The result is a member that is no child. */
static struct disk *open_plain_children_beside_a_member(struct voters *voters)
{
    create(voters, 3, ONE);
    quorum.close(&voters->bs);
    wipe(voters->disk[0]);
    wipe(voters->disk[1]);
    OPEN(voters, AB ONE);
    return voters->disk[2];
}

TEST(member_that_is_added_to_plain_children_is_not_written)
{
    static const enum quorum_op first[] = { Q_WRITE, Q_ZERO, Q_TRUNCATE, Q_RESYNC };
    unsigned i;

    for (i = 0; i < sizeof(first) / sizeof(*first); i++) {
        struct voters voters;
        struct disk *added = open_plain_children_beside_a_member(&voters);
        struct image member = image_of(added);

        quorum.add_child(&voters.bs, &added->bs, NULL);
        if (first[i] == Q_WRITE) {
            write_durably(&voters, 0);
        } else if (first[i] == Q_ZERO) {
            CHECK_INT(quorum_run((struct quorum_request){ .op = Q_ZERO, .bs = &voters.bs, .bytes = BYTES }),
                      0);
        } else if (first[i] == Q_TRUNCATE) {
            resize(&voters, CHUNK);
        } else {
            CHECK_TEXT(voters_resync(&voters, "disk2"), "");
        }
        quorum_rounds(&voters.bs, first[i] == Q_RESYNC);
        CHECK_CONTAINS(warnings_keep(0), "has a superblock, and is not used");
        quorum_rounds(&voters.bs, 10);
        CHECK_CONTAINS(states(&voters), "disk2:failed:1572864");
        check_unchanged(added, member);
        finish(&voters);
    }
}

TEST(member_that_is_added_to_plain_children_does_not_stand_in_for_a_fifo_read)
{
    QEMUIOVector *read = qiov_flat(BYTES);
    struct voters voters;
    struct disk *added = open_plain_children_beside_a_member(&voters);

    quorum.add_child(&voters.bs, &added->bs, NULL);
    disk_fail(voters.disk[0], QBR_CHILD_READ, EIO);
    disk_fail(voters.disk[1], QBR_CHILD_READ, EIO);
    CHECK(quorum_read(&voters.bs, 0, read) < 0);
    qiov_free(read);
    finish(&voters);
}

TEST(member_that_is_announced_as_new_becomes_a_plain_child)
{
    struct voters voters;
    struct disk *added = open_plain_children_beside_a_member(&voters);

    CHECK_TEXT(voters_resync(&voters, "new:disk2"), "");
    quorum.add_child(&voters.bs, &added->bs, NULL);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK(voters_agree(&voters));
    finish(&voters);
}

TEST(bad_sector_in_an_unused_part_of_the_header_does_no_harm)
{
    struct voters voters;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    voters.disk[0]->bad_offset = 20480;
    voters.disk[0]->bad_bytes = 512;
    OPEN(&voters, AB ONE);
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}

/* The first and the last sector of each part of a header. */
static const int64_t header_sectors[] = { 0, 32768, 65536, 65536 + 7680, 131072, 131072 + 7680 };

static const char *open_with_a_bad_sector(struct voters *voters, const char *options, int64_t offset)
{
    voters->disk[0]->bad_offset = offset;
    voters->disk[0]->bad_bytes = 512;
    return try_open(voters, options);
}

TEST(any_bad_sector_of_a_header_is_rewritten)
{
    unsigned count, i;

    for (count = 2; count <= 3; count++) {
        for (i = 0; i < sizeof(header_sectors) / sizeof(*header_sectors); i++) {
            struct voters voters;

            create(&voters, count, count == 2 ? ONE : TWO);
            write_durably(&voters, 0);
            quorum.close(&voters.bs);
            CHECK_TEXT(open_with_a_bad_sector(&voters, count == 2 ? AB ONE : ABC TWO, header_sectors[i]), "");
            heal(&voters);
            CHECK_CONTAINS(states(&voters), IN_SYNC);
            CHECK(!voters.disk[0]->bad_bytes && quorum_query(&voters.bs)->copied_bytes <= CHUNK);
            finish(&voters);
        }
    }
}

/* A read finds that disk0 has failed, and its server is back. */
static void restart_the_first_server(struct voters *voters)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);

    disk_crash(voters->disk[0], false);
    quorum_read(&voters->bs, 0, qiov);
    disk_restart(voters->disk[0]);
    qiov_free(qiov);
}

TEST(last_current_member_returns_with_any_bad_sector_in_its_header)
{
    unsigned i;

    for (i = 0; i < sizeof(header_sectors) / sizeof(*header_sectors); i++) {
        struct voters voters;

        create(&voters, 2, ONE);
        miss_a_write(&voters, 1);
        restart_the_first_server(&voters);
        voters.disk[0]->bad_offset = header_sectors[i];
        voters.disk[0]->bad_bytes = 512;
        quorum_rounds(&voters.bs, 10);
        CHECK(reads_news(&voters, 0));
        write_durably(&voters, CHUNK);
        finish(&voters);
    }
}

TEST(member_that_fails_again_while_its_header_is_read_is_no_older_copy)
{
    unsigned reads;

    for (reads = 0; reads < 8; reads++) {
        struct voters voters;

        create(&voters, 2, ONE);
        write_durably(&voters, 0);
        restart_the_first_server(&voters);
        disk_fail_some(voters.disk[0], QBR_CHILD_READ, reads, 1, EIO);
        heal(&voters);
        CHECK(quorum_query(&voters.bs)->copied_bytes <= CHUNK);
        finish(&voters);
    }
}

static uint64_t events_of_copy(const struct disk *disk, int64_t offset)
{
    uint64_t events;

    memcpy(&events, disk->durable + (offset & ~0xffff) + 40, sizeof(events));
    return be64toh(events);
}

TEST(only_the_newer_copy_of_a_record_is_needed_after_a_crash)
{
    unsigned i;

    for (i = 2; i < sizeof(header_sectors) / sizeof(*header_sectors); i++) {
        int64_t bad = header_sectors[i];
        struct voters voters;

        create(&voters, 2, ONE);
        write_durably(&voters, CHUNK);
        miss_a_write(&voters, 1);
        crash(&voters);
        if (events_of_copy(voters.disk[0], bad) < events_of_copy(voters.disk[0], bad ^ 0x30000)) {
            CHECK_TEXT(open_with_a_bad_sector(&voters, AB ONE, bad), "");
            CHECK(reads_news(&voters, 0));
        } else {
            CHECK_CONTAINS(open_with_a_bad_sector(&voters, AB ONE, bad), "may have had newer data");
        }
        finish(&voters);
    }
}

TEST(corrupt_label_is_rewritten_and_a_wiped_one_is_not)
{
    struct voters voters;

    create(&voters, 3, TWO);
    quorum.close(&voters.bs);
    corrupt_durably(voters.disk[0], 30);
    memset(voters.disk[2]->content, 0, 512);
    OPEN(&voters, ABC TWO);
    CHECK_CONTAINS(states(&voters), IN_SYNC "disk2:foreign:");
    CHECK(!memcmp(voters.disk[0]->durable, voters.disk[1]->durable, 36));
    finish(&voters);
}

TEST(set_without_claims_opens)
{
    struct voters voters;
    unsigned i;

    create(&voters, 2, ONE);
    write_durably(&voters, 0);
    quorum.close(&voters.bs);
    for (i = 0; i < 2; i++) {
        memset(voters.disk[i]->content + 32768, 0, 512);
    }
    OPEN(&voters, AB ONE);
    write_durably(&voters, CHUNK);
    heal(&voters);
    CHECK(reads_news(&voters, 0) && !warnings_reported());
    finish(&voters);
}

TEST(plain_child_with_a_bad_first_sector_is_used)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, TWO);
    quorum.close(&voters.bs);
    voters.disk[0]->bad_bytes = 512;
    OPEN(&voters, AB TWO);
    write_durably(&voters, CHUNK);
    finish(&voters);
}

TEST(plain_children_whose_guest_has_written_a_record_open_although_a_read_fails)
{
    for (unsigned count = 1; count <= 2; count++) {
        struct voters voters;

        create(&voters, 2, ONE);
        quorum.close(&voters.bs);
        memset(voters.disk[0]->content, 1, 512);
        memcpy(voters.disk[1]->content, voters.disk[0]->content, voters.disk[0]->length);
        if (count == 1) {
            disk_fail_some(voters.disk[0], QBR_CHILD_READ, 0, 1, EIO);
        } else {
            voters.disk[0]->bad_bytes = 512;
        }
        OPEN(&voters, count == 1 ? "children.0=disk0," ONE : AB ONE);
        CHECK_INT(voters.bs.length, DATA_OFFSET + LENGTH);
        write_durably(&voters, CHUNK);
        finish(&voters);
    }
}

/* --- Missing members ------------------------------------------------------------------------------------ */

TEST(two_of_three_start_without_any_one_member_which_rejoins_later)
{
    struct voters voters;

    create(&voters, 3, TWO);
    quorum.close(&voters.bs);
    voters.disk[0]->refusal = "Connection refused";
    OPEN(&voters, ABC TWO);
    CHECK_TEXT(child_name(voters.bs.children[0]), "children.1");
    write_durably(&voters, 0);
    voters.disk[0]->refusal = NULL;
    quorum.add_child(&voters.bs, &voters.disk[0]->bs, NULL);
    CHECK_CONTAINS(states(&voters), "disk0:unidentified:");
    CHECK(reads_news(&voters, 0));
    heal(&voters);
    CHECK_INT(quorum_query(&voters.bs)->copied_bytes, BYTES);
    CHECK_TEXT(states(&voters), "disk1:in-sync:0 disk2:in-sync:0 disk0:in-sync:0 ");
    finish(&voters);
}

TEST(one_of_two_starts_alone_only_if_it_knows_that_the_other_is_stale)
{
    struct voters voters;
    struct image before;

    create(&voters, 2, ONE);
    miss_a_write(&voters, 0);
    crash(&voters);
    before = image_of(voters.disk[0]);
    CHECK_CONTAINS(try_open(&voters, "children.0=disk0," ONE), "'qemu-block-rs quorum choose'");
    check_unchanged(voters.disk[0], before);
    OPEN(&voters, "children.0=disk1," ONE);
    CHECK(reads_news(&voters, 0));
    finish(&voters);
}

TEST(split_brain_stops_the_open_until_the_operator_chooses)
{
    struct image first, second;
    struct voters voters;

    create(&voters, 2, ONE);
    miss_a_write(&voters, 0);
    crash(&voters);
    OPEN(&voters, "children.0=disk0,superblock=choose," ONE);
    write_durably(&voters, CHUNK);
    quorum.close(&voters.bs);
    first = image_of(voters.disk[0]);
    second = image_of(voters.disk[1]);
    CHECK_CONTAINS(try_open(&voters, AB ONE), "split brain");
    check_unchanged(voters.disk[0], first);
    check_unchanged(voters.disk[1], second);
    OPEN(&voters, "children.0=disk1,children.1=disk0,superblock=choose," ONE);
    crash(&voters);
    OPEN(&voters, AB ONE);
    heal(&voters);
    CHECK(reads_news(&voters, 0) && !reads_news(&voters, CHUNK));
    finish(&voters);
}

TEST(copies_of_a_set_that_have_both_run_are_a_split_brain)
{
    struct image copy[2], original;
    struct voters voters;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    copy[0] = image_of(voters.disk[0]);
    copy[1] = image_of(voters.disk[1]);
    OPEN(&voters, AB ONE);
    write_durably(&voters, 0);
    quorum.close(&voters.bs);
    original = image_of(voters.disk[0]);
    restore(voters.disk[0], copy[0]);
    restore(voters.disk[1], copy[1]);
    OPEN(&voters, AB ONE);
    write_durably(&voters, CHUNK);
    quorum.close(&voters.bs);
    restore(voters.disk[0], original);
    CHECK_CONTAINS(try_open(&voters, AB ONE), "split brain");
    finish(&voters);
}

/* A session is open, with marks if it @is_busy, and the disks are as another session has left them since. */
static void let_another_session_open(struct voters *voters, bool is_busy, struct image theirs[2])
{
    unsigned i;

    create(voters, 2, ONE);
    write_durably(voters, CHUNK);
    for (i = 0; i < 2; i++) {
        theirs[i] = image_of(voters->disk[i]);
    }
    quorum.close(&voters->bs);
    OPEN(voters, AB ONE);
    if (is_busy) {
        write_durably(voters, 0);
    }
    for (i = 0; i < 2; i++) {
        restore(voters->disk[i], theirs[i]);
        theirs[i] = image_of(voters->disk[i]);
    }
}

static void check_has_stopped(struct voters *voters, struct image theirs[2])
{
    CHECK_CONTAINS(warnings_keep(0), "another process has opened the set");
    check_unchanged(voters->disk[0], theirs[0]);
    check_unchanged(voters->disk[1], theirs[1]);
    finish(voters);
}

TEST(busy_session_stops_within_seconds_after_another_one_has_opened_the_set)
{
    struct image theirs[2];
    struct voters voters;

    let_another_session_open(&voters, true, theirs);
    quorum_probe(&voters.bs);
    CHECK(quorum_write_news(&voters.bs, 0, BYTES) < 0 && quorum_flush(&voters.bs) < 0);
    CHECK_CONTAINS(states(&voters), "disk0:foreign:");
    quorum.close(&voters.bs);
    check_has_stopped(&voters, theirs);
}

TEST(idle_session_writes_nothing_after_another_one_has_opened_the_set)
{
    struct image theirs[2];
    struct voters voters;

    let_another_session_open(&voters, false, theirs);
    CHECK(quorum_write_news(&voters.bs, 0, BYTES) < 0);
    check_has_stopped(&voters, theirs);
}

TEST(session_does_not_close_the_set_under_another_one)
{
    struct image theirs[2];
    struct voters voters;

    let_another_session_open(&voters, true, theirs);
    quorum.close(&voters.bs);
    check_has_stopped(&voters, theirs);
}

TEST(two_children_with_one_superblock_are_not_overwritten_as_new)
{
    struct voters voters;

    create(&voters, 2, ONE);
    miss_a_write(&voters, 0);
    CHECK_TEXT(voters_resync(&voters, "new:disk0"), "");
    restore(voters.disk[0], image_of(voters.disk[1]));
    disk_restart(voters.disk[0]);
    quorum_rounds(&voters.bs, 3);
    CHECK_CONTAINS(states(&voters), "disk0:foreign:");
    CHECK(!strstr(warnings_keep(0), "new:"));
    CHECK_CONTAINS(voters_resync(&voters, "new:disk0"), "a VM may be using that disk");
    finish(&voters);
}

TEST(late_record_of_the_old_session_does_not_make_the_members_older_copies)
{
    for (int64_t copy = 65536; copy <= 131072; copy *= 2) {
        unsigned char late[8192];
        struct voters voters;

        crash_with_a_marked_chunk(&voters, 2);
        memcpy(late, voters.disk[0]->durable + copy, sizeof(late));
        OPEN(&voters, AB ONE);
        heal(&voters);
        for (unsigned i = 0; i < 2; i++) {
            memcpy(voters.disk[i]->durable + copy, late, sizeof(late));
        }
        cut_power(&voters);
        CHECK(reads_news(&voters, 0));
        write_durably(&voters, CHUNK);
        finish(&voters);
    }
}

TEST(vm_that_never_runs_writes_nothing)
{
    struct voters voters;
    unsigned writes;

    crash_with_a_marked_chunk(&voters, 3);
    corrupt_durably(voters.disk[0], DATA_OFFSET);
    corrupt_durably(voters.disk[0], DATA_OFFSET + CHUNK);
    writes = voters_calls(&voters, QBR_CHILD_WRITE);
    vm_is_in_prelaunch = true;
    OPEN(&voters, ABC TWO);
    CHECK(reads_news(&voters, 0) && !reads_news(&voters, CHUNK));
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_CONTAINS(voters_resync(&voters, "disk0"), "until the VM has started");
    pass_seconds(&voters, 5);
    quorum_rounds(&voters.bs, ENOUGH);
    quorum.close(&voters.bs);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE), writes);
    finish(&voters);
}

TEST(sector_that_was_read_before_the_vm_ran_stays)
{
    struct voters voters;

    crash_with_a_marked_chunk(&voters, 2);
    corrupt_durably(voters.disk[0], DATA_OFFSET);
    vm_is_in_prelaunch = true;
    OPEN(&voters, AB ONE);
    /* The member that would win the tie misses the vote. */
    disk_fail_some(voters.disk[0], QBR_CHILD_READ, 0, 1, EIO);
    CHECK(reads_news(&voters, 0));
    vm_is_running = true;
    pass_seconds(&voters, 7);
    heal(&voters);
    CHECK(reads_news(&voters, 0));
    finish(&voters);
}

TEST(session_that_can_not_begin_fails_the_request_and_begins_later)
{
    struct quorum_request *rq;
    struct voters voters;

    crash_with_a_marked_chunk(&voters, 2);
    vm_is_in_prelaunch = true;
    OPEN(&voters, AB ONE);
    disk_fail(voters.disk[1], QBR_CHILD_READ, EIO);
    rq = start(&voters, Q_ZERO, 0);
    CHECK_CONTAINS(voters_resync(&voters, "lost:disk1"), "has taken the set");
    pass_seconds(&voters, 2);
    CHECK_INT(quorum_finish(rq), -EIO);
    CHECK_CONTAINS(warnings_keep(0), "may have had newer data");
    disk_restart(voters.disk[1]);
    check_succeeds_within(&voters, start(&voters, Q_ZERO, 0), 7);
    heal(&voters);
    finish(&voters);
}

TEST(closed_set_survives_the_loss_of_a_member_before_the_vm_runs)
{
    struct voters voters;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    vm_is_in_prelaunch = true;
    OPEN(&voters, AB ONE);
    disk_fail(voters.disk[1], QBR_CHILD_WRITE, EIO);
    vm_is_running = true;
    write_durably(&voters, 0);
    finish(&voters);
}

TEST(vm_writes_nothing_if_data_has_changed_that_it_has_read_before_it_ran)
{
    struct quorum_request *rq;
    struct voters voters;

    crash_with_a_marked_chunk(&voters, 2);
    vm_is_in_prelaunch = true;
    OPEN(&voters, AB ONE);
    CHECK(reads_news(&voters, 0));
    /* The older VM writes to a marked chunk, which changes no record. */
    corrupt_durably(voters.disk[0], DATA_OFFSET);
    corrupt_durably(voters.disk[1], DATA_OFFSET);
    rq = start(&voters, Q_ZERO, 0);
    pass_seconds(&voters, 7);
    CHECK_INT(quorum_finish(rq), -EIO);
    CHECK_CONTAINS(warnings_keep(0), "start this VM again");
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), -EIO);
    finish(&voters);
}

TEST(older_copy_that_replaces_a_member_without_a_failure_does_not_stop_the_session)
{
    struct voters voters;
    struct image backup;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    backup = image_of(voters.disk[0]);
    OPEN(&voters, AB ONE);
    write_durably(&voters, 0);
    restore(voters.disk[0], backup);
    /* The copy gets a record, so only its claim shows its age. */
    write_durably(&voters, CHUNK);
    quorum_probe(&voters.bs);
    heal(&voters);
    CHECK_CONTAINS(states(&voters), IN_SYNC);
    CHECK(reads_news(&voters, 0));
    finish(&voters);
}

TEST(member_that_works_is_not_given_up_before_its_removal)
{
    struct voters voters;

    create(&voters, 2, ONE);
    CHECK_CONTAINS(voters_resync(&voters, "lost:disk0"), "remove it with x-blockdev-change first");
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}

TEST(only_current_member_is_not_removed)
{
    struct voters voters;

    create(&voters, 2, ONE);
    disk_crash(voters.disk[0], true);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    disk_restart(voters.disk[0]);
    /* A request that fails identifies both members, and no flush follows. */
    disk_fail_some(voters.disk[1], QBR_CHILD_READ, 0, 1, EIO);
    CHECK(!reads_news(&voters, 0));
    CHECK_CONTAINS(voters_remove(&voters, 1), "no other member is known to have all its data");
    finish(&voters);
}

/* --- Modes of the node ---------------------------------------------------------------------------------- */

TEST(read_only_node_reads_the_newest_data_and_writes_no_superblock)
{
    struct voters voters;

    create(&voters, 2, ONE);
    miss_a_write(&voters, 0);
    crash(&voters);
    voters.bs.is_read_only = voters.bs.has_no_writer = true;
    OPEN(&voters, AB ONE);
    CHECK(reads_news(&voters, 0));
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK_TEXT(states(&voters), "disk0:stale:65536 disk1:in-sync:0 ");
    finish(&voters);
}

TEST(open_fails_if_a_member_can_not_store_that_the_set_is_in_use)
{
    struct voters voters;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    disk_fail(voters.disk[1], QBR_CHILD_WRITE, ENOSPC);
    CHECK_CONTAINS(try_open(&voters, AB ONE),
                   "Cannot write the superblocks of enough members: No space left on device");
    disk_restart(voters.disk[1]);
    OPEN(&voters, AB ONE);
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}

TEST(actions_need_their_mode_and_their_size)
{
    struct voters voters;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    CHECK_CONTAINS(try_open(&voters, AB ONE ",superblock=examine"), "a read-only one");
    CHECK_CONTAINS(try_open(&voters, AB ONE ",superblock=create"), "with a superblock-size");
    CHECK_CONTAINS(try_open(&voters, AB ONE ",superblock=create,superblock-size=1048576"),
                   "of 1572864 bytes");
    voters.bs.is_read_only = true;
    CHECK_CONTAINS(try_open(&voters, AB ONE ",superblock=choose"), "need a writable node");
    finish(&voters);
}

static void activate(void *bs)
{
    Error *error = NULL;

    qbr_quorum_co_invalidate_cache(bs, &error);
    CHECK(!error);
}

TEST(node_that_becomes_active_reads_the_superblocks_again)
{
    struct image before[2], after[2];
    struct voters voters;
    unsigned i, writes;

    create(&voters, 2, ONE);
    /* By this mark the second member is behind the first. */
    write_durably(&voters, BYTES);
    for (i = 0; i < 2; i++) {
        before[i] = image_of(voters.disk[i]);
    }
    miss_a_write(&voters, 0);
    crash(&voters);
    for (i = 0; i < 2; i++) {
        after[i] = image_of(voters.disk[i]);
        restore(voters.disk[i], before[i]);
    }
    voters.bs.inactive = true;
    writes = voters_calls(&voters, QBR_CHILD_WRITE);
    OPEN(&voters, AB ONE);
    for (i = 0; i < 2; i++) {
        restore(voters.disk[i], after[i]);
    }
    /* QEMU clears the flag first, and may run timers before the callback. */
    voters.bs.inactive = false;
    quorum_rounds(&voters.bs, ENOUGH);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE), writes);
    run_open(activate, &voters.bs);
    CHECK(reads_news(&voters, 0));
    heal(&voters);
    finish(&voters);
}

TEST(activation_waits_for_a_server_that_has_restarted_since_the_open)
{
    struct voters voters;

    create(&voters, 2, ONE);
    quorum.close(&voters.bs);
    voters.bs.inactive = true;
    OPEN(&voters, AB ONE);
    disk_fail_some(voters.disk[0], QBR_CHILD_READ, 0, 2, EIO);
    voters.bs.inactive = false;
    run_open(activate, &voters.bs);
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}

TEST(node_whose_inactivation_is_refused_can_still_lose_a_member)
{
    struct voters voters;

    create(&voters, 2, ONE);
    CHECK_INT(qbr_quorum_inactivate(&voters.bs), 0);
    heal(&voters);
    miss_a_write(&voters, 0);
    finish(&voters);
}

TEST(member_that_has_died_under_an_idle_vm_is_stale_after_the_close)
{
    struct voters voters;

    create(&voters, 2, ONE);
    /* QEMU passes no flush on to a child that was not written. */
    disk_fail(voters.disk[0], QBR_CHILD_WRITE, EIO);
    quorum.close(&voters.bs);
    OPEN(&voters, "children.0=disk1," ONE);
    finish(&voters);
}

/* --- The length ----------------------------------------------------------------------------------------- */

TEST(write_beyond_the_end_grows_the_members_by_a_chunk)
{
    struct voters voters;

    create(&voters, 2, ONE);
    write_durably(&voters, LENGTH + BYTES);
    crash(&voters);
    OPEN(&voters, AB ONE);
    CHECK_INT(voters.bs.length, LENGTH + CHUNK);
    CHECK(reads_news(&voters, LENGTH + BYTES));
    heal(&voters);
    finish(&voters);
}

TEST(disk_that_shrinks_and_grows_has_zeroes_also_on_a_device_and_on_a_member_that_was_away)
{
    static const unsigned char zeroes[CHUNK];
    struct voters voters;

    create(&voters, 3, TWO);
    voters.disk[0]->is_device = true;
    disk_crash(voters.disk[2], true);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_INT(resize(&voters, LENGTH - CHUNK), 0);
    CHECK_INT(voters.disk[1]->length, DATA_OFFSET + LENGTH - CHUNK);
    CHECK_INT(resize(&voters, LENGTH), 0);
    crash(&voters);
    OPEN(&voters, ABC TWO);
    heal(&voters);
    CHECK(!memcmp(voters.disk[0]->durable + DATA_OFFSET + LENGTH - CHUNK, zeroes, CHUNK));
    finish(&voters);
}

TEST(resize_that_the_superblocks_can_not_store_changes_nothing)
{
    static const int64_t lengths[] = { CHUNK, 2 * LENGTH };
    unsigned i;

    for (i = 0; i < 2; i++) {
        struct voters voters;

        create(&voters, 2, ONE);
        write_durably(&voters, LENGTH - BYTES);
        disk_fail(voters.disk[0], QBR_CHILD_WRITE, ENOSPC);
        disk_fail(voters.disk[1], QBR_CHILD_WRITE, ENOSPC);
        CHECK_INT(resize(&voters, lengths[i]), -ENOSPC);
        CHECK_INT(quorum.getlength(&voters.bs), LENGTH);
        disk_restart(voters.disk[0]);
        disk_restart(voters.disk[1]);
        write_durably(&voters, LENGTH - 2 * BYTES);
        crash(&voters);
        OPEN(&voters, AB ONE);
        CHECK(voters.bs.length == LENGTH && reads_news(&voters, LENGTH - BYTES));
        finish(&voters);
    }
}

TEST(member_that_was_away_during_a_resize_grows_when_it_returns)
{
    struct voters voters;

    create(&voters, 2, ONE);
    miss_a_write(&voters, 0);
    CHECK_INT(resize(&voters, 2 * LENGTH), 0);
    disk_restart(voters.disk[0]);
    heal(&voters);
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}

TEST(member_that_does_not_grow_by_zeroes_gets_them_written)
{
    struct voters voters;

    create(&voters, 2, ONE);
    voters.disk[0]->flags.truncate = 0;
    CHECK_INT(resize(&voters, 2 * LENGTH), 0);
    CHECK_INT(voters.disk[0]->last[QBR_CHILD_WRITE_ZEROES].offset, DATA_OFFSET + LENGTH);
    CHECK_INT(voters.disk[0]->last[QBR_CHILD_WRITE_ZEROES].bytes, LENGTH);
    CHECK_INT(voters.disk[1]->calls[QBR_CHILD_WRITE_ZEROES], 0);
    finish(&voters);
}

TEST(devices_that_are_full_refuse_a_resize_and_a_write_beyond_the_end)
{
    struct voters voters;

    create(&voters, 2, ONE);
    voters.disk[0]->is_device = voters.disk[1]->is_device = true;
    CHECK_INT(resize(&voters, 2 * LENGTH), -ENOSPC);
    CHECK_INT(quorum_write_news(&voters.bs, LENGTH, BYTES), -ENOSPC);
    CHECK_TEXT(states(&voters), IN_SYNC);
    finish(&voters);
}
