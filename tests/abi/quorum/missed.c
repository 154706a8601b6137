/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Children that have missed a change, are short or long: they bring nothing back. */

#include "quorum.h"

#include <stdio.h>

#define BYTES 4096
#define LENGTH 65536

/* Ends a test whose children were reported, as other tests show. */
static void end(struct voters *voters)
{
    CHECK_CONTAINS(events_take(), "bad(");
    messages_forget();
    voters_close(voters);
}

/* Reads a range in which all children had the same; what was written to its first BYTES must be there. */
static void check_news(struct voters *voters)
{
    QEMUIOVector *qiov = qiov_flat(2 * BYTES);
    unsigned char *copy = malloc(2 * BYTES);
    QEMUIOVector *news = qiov_of_news(BYTES);
    unsigned at;

    CHECK_INT(quorum_read(&voters->bs, BYTES, qiov), 0);
    qiov_copy_out(qiov, copy);
    for (at = 0; at < 2 * BYTES; at++) {
        CHECK_INT(copy[at], at < BYTES ? qiov_byte(news, at) : disk_byte(BYTES + at));
    }
    free(copy);
    qiov_free(news);
    qiov_free(qiov);
}

/* Writes news, which `bad` misses. */
static void write_news(struct voters *voters, unsigned bad)
{
    QEMUIOVector *news = qiov_of_news(BYTES);

    disk_fail_some(voters->disk[bad], QBR_CHILD_WRITE, 0, 1, ENOSPC);
    CHECK_INT(quorum_write(&voters->bs, BYTES, news), 0);
    qiov_free(news);
}

static const char *const few_votes[] = { "vote-threshold=#1", "vote-threshold=#1,read-pattern=fifo" };

TEST(child_that_has_missed_a_write_does_not_bring_the_old_data_back)
{
    struct voters voters;
    unsigned i, bad;

    for (i = 0; i < 2; i++) {
        for (bad = 0; bad < 2; bad++) {
            voters_open(&voters, 2, LENGTH, few_votes[i]);
            write_news(&voters, bad);
            check_news(&voters);
            end(&voters);
        }
    }
}

TEST(child_that_has_missed_a_write_is_as_good_as_others_after_the_next_one)
{
    QEMUIOVector *news = qiov_of_news(BYTES);
    struct voters voters;
    unsigned i;

    for (i = 0; i < 2; i++) {
        voters_open(&voters, 2, LENGTH, few_votes[i]);
        write_news(&voters, 0);
        CHECK_INT(quorum_write(&voters.bs, BYTES, news), 0);
        disk_lose(voters.disk[1]);
        check_news(&voters);
        end(&voters);
    }
    qiov_free(news);
}

TEST(child_that_has_missed_a_write_answers_for_nobody_else)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;
    unsigned i;

    for (i = 0; i < 2; i++) {
        voters_open(&voters, 2, LENGTH, few_votes[i]);
        write_news(&voters, 0);
        disk_lose(voters.disk[1]);
        CHECK(quorum_read(&voters.bs, BYTES, qiov) < 0);
        /* Elsewhere it does. */
        CHECK_INT(quorum_read(&voters.bs, 0, qiov), 0);
        CHECK(qiov_is_intact(qiov, 0));
        end(&voters);
    }
    qiov_free(qiov);
}

TEST(only_child_that_has_a_write_is_removed_only_after_the_operator_has_given_it_up)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;
    unsigned i;

    for (i = 0; i < 2; i++) {
        voters_open(&voters, 2, LENGTH, few_votes[i]);
        write_news(&voters, 0);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        disk_lose(voters.disk[1]);
        quorum_rounds(&voters.bs, 5);
        CHECK_CONTAINS(voters_remove(&voters, 1), "has 4096 bytes of its data");
        CHECK_CONTAINS(voters_remove(&voters, 1), "'qom-set /quorum/q resync lost:disk1'");
        CHECK_TEXT(voters_resync(&voters, "lost:disk1"), "");
        CHECK_TEXT(voters_remove(&voters, 1), "");
        CHECK_INT(quorum_read(&voters.bs, BYTES, qiov), 0);
        CHECK(qiov_is_intact(qiov, BYTES));
        messages_forget();
        end(&voters);
    }
    qiov_free(qiov);
}

TEST(del_child_is_refused_only_if_no_other_child_has_all_writes)
{
    struct voters voters;
    unsigned victim;

    /* The one that has missed the write, and one of two that have it. */
    for (victim = 0; victim < 2; victim++) {
        voters_open(&voters, 3, LENGTH, "vote-threshold=#1");
        write_news(&voters, 0);
        CHECK_TEXT(voters_remove(&voters, victim), "");
        end(&voters);
    }
    /* The only other one has it. */
    voters_open(&voters, 2, LENGTH, "vote-threshold=#1");
    write_news(&voters, 0);
    CHECK_TEXT(voters_remove(&voters, 0), "");
    end(&voters);
    /* What the other one has missed is behind the end. */
    voters_open(&voters, 2, LENGTH, "vote-threshold=#1");
    voters.bs.length = LENGTH;
    disk_fail_some(voters.disk[0], QBR_CHILD_TRUNCATE, 2, 1, EIO);
    CHECK_INT(quorum_run((struct quorum_request){
                  .op = Q_TRUNCATE, .bs = &voters.bs, .offset = LENGTH / 2, .exact = true }),
              0);
    voters.bs.length = LENGTH / 2;
    CHECK_TEXT(voters_remove(&voters, 1), "");
    end(&voters);
}

TEST(child_that_has_missed_a_write_confirms_what_another_one_has)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    voters_open(&voters, 3, LENGTH, "vote-threshold=#2");
    write_news(&voters, 0);
    /* The write was no change, so it has what the others have. */
    memcpy(voters.disk[0]->content, voters.disk[1]->content, LENGTH);
    disk_lose(voters.disk[1]);
    check_news(&voters);
    end(&voters);
    qiov_free(qiov);
}

TEST(write_that_fails_leaves_the_old_data_to_those_who_have_it)
{
    QEMUIOVector *news = qiov_of_news(BYTES), *qiov = qiov_flat(BYTES);
    struct voters voters;

    voters_open(&voters, 3, LENGTH, "vote-threshold=#2");
    disk_fail_some(voters.disk[0], QBR_CHILD_WRITE, 0, 1, EIO);
    disk_fail_some(voters.disk[1], QBR_CHILD_WRITE, 0, 1, EIO);
    CHECK_INT(quorum_write(&voters.bs, BYTES, news), -EIO);
    CHECK_INT(quorum_read(&voters.bs, BYTES, qiov), 0);
    CHECK(qiov_is_intact(qiov, BYTES));
    end(&voters);
    qiov_free(news);
    qiov_free(qiov);
}

TEST(child_that_was_repaired_has_missed_nothing)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, "vote-threshold=#1,rewrite-corrupted=?on");
    write_news(&voters, 0);
    /* The write was a copy too. */
    voters.disk[0]->repairs = 0;
    check_news(&voters);
    CHECK_INT(voters.disk[0]->repairs, 1);
    disk_lose(voters.disk[1]);
    check_news(&voters);
    end(&voters);
}

TEST(child_whose_image_was_replaced_by_a_copy_of_the_node_has_missed_nothing)
{
    struct voters voters;
    unsigned i;

    for (i = 0; i < 2; i++) {
        voters_open(&voters, 2, LENGTH, few_votes[i]);
        write_news(&voters, 0);
        /* As a mirror of the node does that replaces it. */
        memcpy(voters.disk[0]->content, voters.disk[1]->content, LENGTH);
        CHECK(quorum.recurse_can_replace(&voters.bs, &voters.disk[0]->bs));
        voters.disk[0]->image++;
        disk_lose(voters.disk[1]);
        check_news(&voters);
        end(&voters);
    }
}

TEST(child_that_has_missed_a_write_has_missed_it_after_an_external_snapshot_too)
{
    struct voters voters;
    unsigned i, is_mirrored;

    for (i = 0; i < 2; i++) {
        for (is_mirrored = 0; is_mirrored < 2; is_mirrored++) {
            voters_open(&voters, 2, LENGTH, few_votes[i]);
            write_news(&voters, 0);
            if (is_mirrored) {
                /* A mirror that was to replace the child, and has ended without that. */
                CHECK(quorum.recurse_can_replace(&voters.bs, &voters.disk[0]->bs));
                check_news(&voters);
            }
            /* An overlay with the old image behind it. */
            voters.disk[0]->image++;
            check_news(&voters);
            /* A commit or a stream makes one image of the two. */
            voters.disk[0]->image++;
            check_news(&voters);
            end(&voters);
        }
    }
}

TEST(zeroes_that_a_child_has_missed_are_read)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;
    unsigned i, at;

    for (i = 0; i < 2; i++) {
        voters_open(&voters, 2, LENGTH, few_votes[i]);
        disk_fail_some(voters.disk[0], QBR_CHILD_WRITE_ZEROES, 0, 1, ENOSPC);
        CHECK_INT(quorum_run(
                      (struct quorum_request){ .op = Q_ZERO, .bs = &voters.bs, .offset = 0, .bytes = BYTES }),
                  0);
        CHECK_INT(quorum_read(&voters.bs, 0, qiov), 0);
        for (at = 0; at < BYTES; at++) {
            CHECK_INT(qiov_byte(qiov, at), 0);
        }
        end(&voters);
    }
    qiov_free(qiov);
}

/* --- Long outages --------------------------------------------------------------------------------------- */

#define PLACES 70000
#define STRIDE 32
#define SMALL 8

/* Child @bad misses a write of SMALL bytes at each of the first PLACES multiples of STRIDE. */
static void miss_scattered_writes(struct voters *voters, unsigned bad)
{
    QEMUIOVector *news = qiov_of_news(SMALL);
    unsigned place;

    disk_fail(voters->disk[bad], QBR_CHILD_WRITE, EIO);
    for (place = 0; place < PLACES; place++) {
        CHECK_INT(quorum_write(&voters->bs, place * STRIDE, news), 0);
        events_take();
    }
    disk_fail(voters->disk[bad], QBR_CHILD_WRITE, 0);
    qiov_free(news);
}

TEST(child_that_has_missed_many_writes_is_read_between_them)
{
    QEMUIOVector *qiov = qiov_flat(STRIDE - SMALL);
    struct voters voters;

    voters_open(&voters, 2, PLACES * STRIDE, "vote-threshold=#1,read-pattern=fifo");
    miss_scattered_writes(&voters, 1);
    disk_lose(voters.disk[0]);
    CHECK_INT(quorum_read(&voters.bs, STRIDE + SMALL, qiov), 0);
    CHECK(qiov_is_intact(qiov, STRIDE + SMALL));
    CHECK(quorum_read(&voters.bs, STRIDE, qiov) < 0);
    end(&voters);
    qiov_free(qiov);
}

TEST(write_that_one_child_has_missed_is_read_and_flushed_after_a_long_outage_of_the_other)
{
    QEMUIOVector *news = qiov_of_news(SMALL), *qiov = qiov_flat(SMALL);
    struct voters voters;
    unsigned at;

    voters_open(&voters, 2, PLACES * STRIDE, "vote-threshold=#1,read-pattern=fifo");
    disk_fail_some(voters.disk[0], QBR_CHILD_WRITE, 0, 1, EIO);
    CHECK_INT(quorum_write(&voters.bs, 2 * SMALL, news), 0);
    miss_scattered_writes(&voters, 1);
    CHECK_INT(quorum_read(&voters.bs, 2 * SMALL, qiov), 0);
    for (at = 0; at < SMALL; at++) {
        CHECK_INT(qiov_byte(qiov, at), qiov_byte(news, at));
    }
    /* Only the second child can make that write durable. */
    disk_fail(voters.disk[1], QBR_CHILD_FLUSH, EIO);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    end(&voters);
    qiov_free(news);
    qiov_free(qiov);
}

/* --- Flushes -------------------------------------------------------------------------------------------- */

TEST(flush_fails_if_only_a_child_that_has_missed_a_write_is_flushed)
{
    struct voters voters;
    unsigned i;

    for (i = 0; i < 2; i++) {
        voters_open(&voters, 2, LENGTH, few_votes[i]);
        write_news(&voters, 0);
        events_take();
        disk_fail(voters.disk[1], QBR_CHILD_FLUSH, EIO);
        CHECK_INT(quorum_flush(&voters.bs), -EIO);
        CHECK_TEXT(events_take(), "bad(flush,disk1,EIO,0+0) failure(q,0+0) ");
        CHECK_CONTAINS(warning_take(), "may be lost");
        /* As with fsync, the error is reported once. */
        CHECK_INT(quorum_flush(&voters.bs), 0);
        check_news(&voters);
        end(&voters);
    }
}

TEST(flush_counts_a_child_for_the_writes_that_it_has)
{
    QEMUIOVector *news = qiov_of_news(BYTES);
    struct voters voters;

    /* Each child has missed another write. */
    voters_open(&voters, 2, LENGTH, "vote-threshold=#1");
    write_news(&voters, 0);
    disk_fail_some(voters.disk[1], QBR_CHILD_WRITE, 0, 1, ENOSPC);
    CHECK_INT(quorum_write(&voters.bs, 0, news), 0);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    end(&voters);

    /* One has got it since. */
    voters_open(&voters, 2, LENGTH, "vote-threshold=#1");
    write_news(&voters, 0);
    CHECK_INT(quorum_write(&voters.bs, BYTES, news), 0);
    disk_fail(voters.disk[1], QBR_CHILD_FLUSH, EIO);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    end(&voters);
    qiov_free(news);
}

TEST(flush_counts_a_child_for_the_writes_that_it_had_when_the_flush_began)
{
    QEMUIOVector *news = qiov_of_news(BYTES);
    struct quorum_request *flush;
    struct voters voters;
    unsigned i;

    for (i = 0; i < 2; i++) {
        voters_open(&voters, 2, LENGTH, few_votes[i]);
        write_news(&voters, 0);
        disk_fail_some(voters.disk[1], QBR_CHILD_FLUSH, 0, 1, EIO);
        disk_mode(voters.disk[1], QBR_CHILD_FLUSH, DISK_WHEN_RELEASED);
        flush = quorum_start(loop_default(), (struct quorum_request) { .op = Q_FLUSH, .bs = &voters.bs });
        disk_wait_held(voters.disk[1], QBR_CHILD_FLUSH, 1);
        disk_wait_ended(voters.disk[0], QBR_CHILD_FLUSH, 1);
        /* Now the first child has it too, but its flush was before that. */
        CHECK_INT(quorum_write(&voters.bs, BYTES, news), 0);
        disk_release(voters.disk[1], QBR_CHILD_FLUSH);
        CHECK_INT(quorum_finish(flush), -EIO);
        /* The next flush is behind it. */
        disk_fail(voters.disk[1], QBR_CHILD_FLUSH, EIO);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        end(&voters);
    }
    qiov_free(news);
}

/* The second child misses a write at offset 0 while a flush is in flight, which succeeds. */
static void miss_a_write_during_a_flush(struct voters *voters)
{
    QEMUIOVector *news = qiov_of_news(BYTES);
    struct quorum_request *flush;

    disk_mode(voters->disk[0], QBR_CHILD_FLUSH, DISK_WHEN_RELEASED);
    flush = quorum_start(loop_default(), (struct quorum_request) { .op = Q_FLUSH, .bs = &voters->bs });
    disk_wait_held(voters->disk[0], QBR_CHILD_FLUSH, 1);
    disk_fail_some(voters->disk[1], QBR_CHILD_WRITE, 0, 1, ENOSPC);
    CHECK_INT(quorum_write(&voters->bs, 0, news), 0);
    disk_release(voters->disk[0], QBR_CHILD_FLUSH);
    CHECK_INT(quorum_finish(flush), 0);
    qiov_free(news);
}

TEST(flush_does_not_cover_a_write_that_is_missed_meanwhile)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, "vote-threshold=#1");
    write_news(&voters, 1);
    miss_a_write_during_a_flush(&voters);
    disk_fail(voters.disk[0], QBR_CHILD_FLUSH, EIO);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    end(&voters);
}

TEST(flush_covers_earlier_writes_although_another_is_missed_meanwhile)
{
    QEMUIOVector *news = qiov_of_news(BYTES);
    struct voters voters;

    voters_open(&voters, 2, LENGTH, "vote-threshold=#1");
    write_news(&voters, 1);
    miss_a_write_during_a_flush(&voters);
    /* Now the second child has all that is not durable yet. */
    CHECK_INT(quorum_write(&voters.bs, 0, news), 0);
    disk_fail(voters.disk[0], QBR_CHILD_FLUSH, EIO);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    end(&voters);
    qiov_free(news);
}

/* The first child loses all that was written to it. */
static void lose_writes(struct voters *voters)
{
    int64_t at;

    for (at = 0; at < LENGTH; at++) {
        voters->disk[0]->content[at] = disk_byte(at);
    }
}

TEST(child_whose_flush_has_failed_is_not_read_where_it_may_have_lost_data)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    voters_open(&voters, 2, LENGTH, "vote-threshold=#1,read-pattern=fifo");
    CHECK_INT(quorum_write_news(&voters.bs, 4 * BYTES, BYTES), 0);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
    lose_writes(&voters);
    disk_fail_some(voters.disk[0], QBR_CHILD_FLUSH, 0, 1, EIO);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    check_news(&voters);
    /* What its last good flush has covered is read there. */
    disk_lose(voters.disk[1]);
    CHECK_INT(quorum_read(&voters.bs, 4 * BYTES, qiov), 0);
    end(&voters);
    qiov_free(qiov);
}

TEST(child_whose_flush_has_failed_too_does_not_overwrite_another_one)
{
    struct voters voters;
    unsigned is_flushed_again;

    for (is_flushed_again = 0; is_flushed_again < 2; is_flushed_again++) {
        voters_open(&voters, 2, LENGTH, "vote-threshold=#1,read-pattern=fifo");
        CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
        disk_fail_some(voters.disk[0], QBR_CHILD_FLUSH, 0, 1, EIO);
        disk_fail_some(voters.disk[1], QBR_CHILD_FLUSH, 0, 3, EIO);
        CHECK_INT(quorum_flush(&voters.bs), -EIO);
        lose_writes(&voters);
        if (is_flushed_again) {
            CHECK_INT(quorum_flush(&voters.bs), 0);
        }
        CHECK(quorum_rounds(&voters.bs, 100) < 100);
        CHECK(disk_has_news(voters.disk[1], BYTES, BYTES));
        end(&voters);
    }
}

TEST(child_whose_flush_has_failed_is_a_source_of_later_writes)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, "vote-threshold=#1,read-pattern=fifo");
    CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
    disk_fail_some(voters.disk[0], QBR_CHILD_FLUSH, 0, 2, EIO);
    disk_fail_some(voters.disk[1], QBR_CHILD_FLUSH, 0, 1, EIO);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
    lose_writes(&voters);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    check_news(&voters);
    end(&voters);
}

TEST(flush_of_the_node_that_fails_still_counts_for_the_children_that_have_done_it)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, "vote-threshold=#2,read-pattern=fifo");
    CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
    lose_writes(&voters);
    disk_fail_some(voters.disk[0], QBR_CHILD_FLUSH, 0, 1, EIO);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    disk_fail_some(voters.disk[1], QBR_CHILD_FLUSH, 0, 1, EIO);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    check_news(&voters);
    end(&voters);
}

TEST(write_in_flight_during_a_failed_flush_counts_as_missed)
{
    QEMUIOVector *news = qiov_of_news(BYTES);
    struct quorum_request *write;
    struct voters voters;

    voters_open(&voters, 2, LENGTH, "vote-threshold=#1,read-pattern=fifo");
    disk_mode(voters.disk[1], QBR_CHILD_WRITE, DISK_WHEN_RELEASED);
    write = quorum_start(loop_default(), (struct quorum_request) {
        .op = Q_WRITE, .bs = &voters.bs, .offset = BYTES, .bytes = BYTES, .qiov = news });
    disk_wait_held(voters.disk[1], QBR_CHILD_WRITE, 1);
    disk_wait_ended(voters.disk[0], QBR_CHILD_WRITE, 1);
    lose_writes(&voters);
    disk_fail_some(voters.disk[0], QBR_CHILD_FLUSH, 0, 1, EIO);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    disk_release(voters.disk[1], QBR_CHILD_WRITE);
    CHECK_INT(quorum_finish(write), 0);
    check_news(&voters);
    end(&voters);
    qiov_free(news);
}

/* --- Votes on each sector ------------------------------------------------------------------------------- */

TEST(children_that_are_wrong_in_different_sectors_spoil_no_read)
{
    QEMUIOVector *qiov = qiov_new((const size_t[]) { 700, 1, BYTES - 701, 0 });
    struct voters voters;

    voters_open(&voters, 3, LENGTH, "vote-threshold=#2,rewrite-corrupted=?on");
    disk_corrupt(voters.disk[0], 100);
    disk_corrupt(voters.disk[1], 1100);
    disk_corrupt(voters.disk[2], BYTES - 1);
    CHECK_INT(quorum_read(&voters.bs, 50, qiov), 0);
    CHECK(qiov_is_intact(qiov, 50));
    CHECK_TEXT(events_take(), "bad(read,disk0,-,0+9) bad(read,disk1,-,0+9) bad(read,disk2,-,0+9) ");
    CHECK(voters_agree(&voters) && disk_is_intact(voters.disk[0], 0, LENGTH));
    voters_close(&voters);
    qiov_free(qiov);
}

/* --- Children of another length ------------------------------------------------------------------------- */

#define THREE "children.0=disk0,children.1=disk1,children.2=disk2,"

TEST(open_with_a_child_of_another_length_is_refused)
{
    static const int64_t lengths[] = { 0, LENGTH - 512, LENGTH + 512 };
    struct voters voters;

    for (unsigned i = 0; i < 2 * 3 * 3; i++) {
        Error *error = NULL;
        char expected[100];

        voters_open(&voters, 3, LENGTH + 512, few_votes[0]);
        quorum.close(&voters.bs);
        voters.bs.inactive = i / 9;
        for (unsigned j = 0; j < 3; j++) {
            voters.disk[j]->length = j == i / 3 % 3 ? lengths[i % 3] : LENGTH;
        }
        CHECK_INT(quorum_open(&voters.bs, THREE "vote-threshold=#2,rewrite-corrupted=?on", &error), -EIO);
        snprintf(expected, sizeof(expected), "(node 'disk%u') has %d bytes", i / 3 % 3, (int)lengths[i % 3]);
        CHECK_CONTAINS(error->message, expected);
        CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE), 0);
        error_free(error);
        for (unsigned j = 0; j < 3; j++) {
            disk_free(voters.disk[j]);
        }
    }
}

static void activate(void *opaque)
{
    struct voters *voters = opaque;
    Error *error = NULL;

    qbr_quorum_co_invalidate_cache(&voters->bs, &error);
    CHECK_CONTAINS(error ? error->message : "", "must have the same length");
    error_free(error);
}

/* The first child has missed a write with which the source of a migration has made the others longer. */
TEST(activation_with_a_child_of_another_length_is_refused)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, few_votes[1]);
    voters.disk[0]->length = LENGTH - BYTES;
    co_join(co_start(loop_default(), activate, &voters));
    voters_close(&voters);
}
