/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The scrub: what it counts, what it repairs, and what it leaves alone. */

#include "quorum.h"

#define BYTES 4096
#define LENGTH 65536
#define MIB (1 << 20)
#define MAJORITY "vote-threshold=#2"
#define FIFO "vote-threshold=#1,read-pattern=fifo"
#define ENOUGH 200

/* Sets the property. The message of the error, or "". */
static const char *scrub(struct voters *voters, const char *value)
{
    static char text[200];
    Error *error = NULL;

    qbr_quorum_request_scrub(&voters->bs, value, &error);
    strncpy(text, error ? error->message : "", sizeof(text) - 1);
    error_free(error);
    return text;
}

static const char *report(struct voters *voters)
{
    static struct reports reports;

    qbr_quorum_query_scrub(&voters->bs, &reports, NULL);
    return reports.text;
}

static const char *finish(struct voters *voters)
{
    CHECK(quorum_rounds(&voters->bs, ENOUGH) < ENOUGH);
    return report(voters);
}

static const char *run(struct voters *voters, const char *value)
{
    CHECK_TEXT(scrub(voters, value), "");
    return finish(voters);
}

static void end(struct voters *voters)
{
    messages_forget();
    events_take();
    voters_close(voters);
}

TEST(scrub_of_equal_children_finds_nothing_and_says_so)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    CHECK_TEXT(report(&voters), "idle 0/65536 differing=0 repaired=0 undecided=0 unchecked=0");
    CHECK_TEXT(run(&voters, "check"), "finished 65536/65536 differing=0 repaired=0 undecided=0 unchecked=0");
    CHECK_CONTAINS(info_wait(0), "the scrub has finished after 65536 bytes: 0 bytes differ");
    CHECK_TEXT(events_take(), "");
    voters_close(&voters);
}

TEST(scrub_check_counts_all_differences_and_writes_nothing)
{
    struct voters voters;
    unsigned i;

    voters_open(&voters, 3, 3 * MIB, MAJORITY ",rewrite-corrupted=?on");
    disk_corrupt(voters.disk[0], 512);
    disk_corrupt(voters.disk[1], 513);
    for (i = 0; i < 50; i++) {
        disk_corrupt(voters.disk[2], 2 * MIB + i * BYTES);
    }
    CHECK_TEXT(run(&voters, "check"),
               "finished 3145728/3145728 differing=26112 repaired=0 undecided=512 unchecked=0");
    CHECK_CONTAINS(
        warning_take(),
        "26112 bytes differ, 0 were repaired, 512 have no majority, 0 could not be compared on all children; "
        "the first difference is at offset 512");
    CHECK_TEXT(events_take(), "bad(read,disk2,-,4096+1) ");
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE), 0);
    voters_close(&voters);
}

TEST(scrub_repairs_each_minority_while_a_child_stays_complete)
{
    static const char *const options[] = { MAJORITY, FIFO };
    struct voters voters;
    unsigned i, child, rounds;

    for (i = 0; i < 2; i++) {
        voters_open(&voters, 3, LENGTH, options[i]);
        for (child = 0; child < 3; child++) {
            disk_corrupt(voters.disk[child], child * BYTES);
        }
        CHECK_TEXT(scrub(&voters, "repair"), "");
        for (rounds = 0; rounds < ENOUGH && quorum_rounds(&voters.bs, 1); rounds++) {
            CHECK_CONTAINS(quorum_query(&voters.bs)->text, "assumed-equal");
        }
        CHECK_TEXT(report(&voters),
                   "finished 65536/65536 differing=1536 repaired=1536 undecided=0 unchecked=0");
        CHECK(voters_agree(&voters) && disk_is_intact(voters.disk[0], 0, LENGTH));
        end(&voters);
    }
}

TEST(scrub_repairs_two_of_five_from_the_majority_also_if_they_come_first)
{
    struct voters voters;

    voters_open(&voters, 5, LENGTH, FIFO);
    disk_corrupt(voters.disk[0], 0);
    disk_corrupt(voters.disk[1], 0);
    CHECK_CONTAINS(run(&voters, "repair"), "differing=512 repaired=512 undecided=0");
    CHECK(voters_agree(&voters) && disk_is_intact(voters.disk[0], 0, LENGTH));
    end(&voters);
}

TEST(scrub_breaks_no_tie)
{
    struct voters voters;
    unsigned count;

    for (count = 2; count <= 4; count += 2) {
        voters_open(&voters, count, LENGTH, "vote-threshold=#1,rewrite-corrupted=?on");
        disk_corrupt(voters.disk[0], 0);
        if (count == 4) {
            disk_corrupt(voters.disk[3], 0);
        }
        CHECK_CONTAINS(run(&voters, "repair"), "differing=512 repaired=0 undecided=512");
        CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE), 0);
        end(&voters);
    }
}

TEST(scrub_does_not_count_a_repair_that_fails)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, MAJORITY);
    disk_corrupt(voters.disk[1], 0);
    disk_fail(voters.disk[1], QBR_CHILD_WRITE, EIO);
    CHECK_TEXT(scrub(&voters, "repair"), "");
    quorum_rounds(&voters.bs, ENOUGH);
    CHECK_CONTAINS(report(&voters), "finished 65536/65536 differing=512 repaired=0");
    end(&voters);
}

TEST(scrub_compares_again_what_a_write_has_overlapped)
{
    QEMUIOVector *qiov = qiov_of_news(BYTES);
    struct quorum_request *write;
    struct voters voters;

    voters_open(&voters, 3, LENGTH, MAJORITY ",rewrite-corrupted=?on");
    disk_corrupt(voters.disk[1], 8 * BYTES);
    disk_mode(voters.disk[2], QBR_CHILD_WRITE, DISK_WHEN_RELEASED);
    write = quorum_start(loop_default(), (struct quorum_request){
                                             .op = Q_WRITE, .bs = &voters.bs, .bytes = BYTES, .qiov = qiov });
    disk_wait_held(voters.disk[2], QBR_CHILD_WRITE, 1);
    CHECK_TEXT(scrub(&voters, "check"), "");
    quorum_rounds(&voters.bs, 1);
    CHECK_CONTAINS(report(&voters), "check 65536/65536 differing=0");
    disk_release(voters.disk[2], QBR_CHILD_WRITE);
    CHECK_INT(quorum_finish(write), 0);
    CHECK_CONTAINS(finish(&voters), "differing=512 repaired=0 undecided=0 unchecked=0");
    CHECK_TEXT(events_take(), "bad(read,disk1,-,64+1) ");
    end(&voters);
    qiov_free(qiov);
}

TEST(scrub_ends_although_a_write_never_does)
{
    QEMUIOVector *qiov = qiov_of_news(BYTES);
    struct quorum_request *write;
    struct voters voters;

    voters_open(&voters, 3, LENGTH, MAJORITY ",rewrite-corrupted=?on");
    disk_corrupt(voters.disk[1], BYTES);
    disk_mode(voters.disk[2], QBR_CHILD_WRITE, DISK_WHEN_RELEASED);
    write = quorum_start(loop_default(), (struct quorum_request){
                                             .op = Q_WRITE, .bs = &voters.bs, .bytes = BYTES, .qiov = qiov });
    disk_wait_held(voters.disk[2], QBR_CHILD_WRITE, 1);
    CHECK_TEXT(run(&voters, "check"),
               "finished 65536/65536 differing=512 repaired=0 undecided=0 unchecked=4096");
    disk_release(voters.disk[2], QBR_CHILD_WRITE);
    CHECK_INT(quorum_finish(write), 0);
    end(&voters);
    qiov_free(qiov);
}

TEST(scrub_has_a_bad_sector_rewritten_and_compares_its_chunk_again)
{
    struct voters voters;

    voters_open_set(&voters, 2, LENGTH, FIFO);
    voters.disk[1]->bad_offset = DATA_OFFSET + BYTES;
    voters.disk[1]->bad_bytes = 512;
    disk_corrupt(voters.disk[0], DATA_OFFSET);
    CHECK_CONTAINS(run(&voters, "check"), "differing=512 repaired=0 undecided=512 unchecked=0");
    CHECK_CONTAINS(events_take(), "bad(read,disk1,EIO,0+128)");
    end(&voters);
}

TEST(scrub_goes_on_without_a_dead_child_and_repairs_nothing_then)
{
    struct voters voters;

    voters_open_nbd(&voters, 4, LENGTH, MAJORITY);
    disk_corrupt(voters.disk[1], 0);
    disk_crash(voters.disk[0], false);
    CHECK_TEXT(scrub(&voters, "repair"), "");
    quorum_rounds(&voters.bs, ENOUGH);
    CHECK_TEXT(report(&voters),
               "finished 65536/65536 differing=512 repaired=0 undecided=512 unchecked=65536");
    end(&voters);
}

TEST(scrub_lets_the_resync_go_first_and_counts_no_missed_write)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    voters_miss(&voters, 0, 0, BYTES);
    CHECK_CONTAINS(run(&voters, "check"), "differing=0 repaired=0 undecided=0 unchecked=0");
    end(&voters);
}

TEST(scrub_keeps_the_speed_of_the_resync_and_can_be_stopped)
{
    struct quorum_request *round;
    struct voters voters;

    voters_open(&voters, 2, MIB, FIFO);
    disk_corrupt(voters.disk[1], 3 * 65536);
    qbr_quorum_set_resync_speed(&voters.bs, 65536, NULL);
    CHECK_TEXT(scrub(&voters, "check"), "");
    quorum_rounds(&voters.bs, 3);
    CHECK_CONTAINS(report(&voters), "check 196608/1048576 differing=0");
    disk_mode(voters.disk[1], QBR_CHILD_READ, DISK_WHEN_RELEASED);
    round = quorum_start_round(loop_default(), &voters.bs);
    disk_wait_held(voters.disk[1], QBR_CHILD_READ, 1);
    CHECK_TEXT(scrub(&voters, "stop"), "");
    CHECK_CONTAINS(report(&voters), "stopped ");
    CHECK_CONTAINS(info_wait(0), "the scrub was stopped after");
    /* The batch in flight doesn't count for the next scrub. */
    CHECK_TEXT(scrub(&voters, "check"), "");
    disk_release(voters.disk[1], QBR_CHILD_READ);
    quorum_finish(round);
    CHECK_CONTAINS(finish(&voters), "finished 1048576/1048576 differing=512 ");
    end(&voters);
}

TEST(scrub_is_refused_with_the_reason)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    CHECK_CONTAINS(scrub(&voters, "on"), "the values are 'check', 'repair' and 'stop'");
    voters.bs.is_read_only = true;
    CHECK_CONTAINS(scrub(&voters, "repair"), "the node is read-only");
    CHECK_TEXT(scrub(&voters, "check"), "");
    CHECK_CONTAINS(scrub(&voters, "check"), "a scrub is running");
    CHECK_CONTAINS(finish(&voters), "finished");
    voters.bs.inactive = true;
    CHECK_CONTAINS(scrub(&voters, "check"), "the node is inactive");
    voters.bs.is_read_only = voters.bs.inactive = false;
    CHECK_TEXT(voters_remove(&voters, 1), "");
    CHECK_CONTAINS(scrub(&voters, "check"), "no two children");
    end(&voters);
}
