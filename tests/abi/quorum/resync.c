/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * The resync: a child gets what it has missed, and the guest comes first. Rounds run when the test says so.
 */

#include "quorum.h"

#define BYTES 4096
#define LENGTH 65536
#define MIB (1 << 20)
#define MAJORITY "vote-threshold=#2"
#define FIFO "vote-threshold=#1,read-pattern=fifo"
#define ENOUGH 100

/* Runs the resync to its end, after which the children must be equal. */
static void heal(struct voters *voters)
{
    CHECK(quorum_rounds(&voters->bs, ENOUGH) < ENOUGH);
    CHECK(voters_agree(voters));
    messages_forget();
    events_take();
}

static struct quorum_request *start_zeroes(struct voters *voters)
{
    struct quorum_request *rq =
        quorum_start(loop_main(), (struct quorum_request){ .op = Q_ZERO, .bs = &voters->bs, .bytes = 512 });

    loop_main_turn();
    return rq;
}

/* Starts a round, and runs it until it ends or waits for a child. */
static struct quorum_request *start_round(struct voters *voters)
{
    struct quorum_request *round = quorum_start_round(loop_main(), &voters->bs);

    CHECK(round);
    loop_main_turn();
    return round;
}

static void finish(struct quorum_request *rq)
{
    loop_main_turn();
    CHECK(rq->has_ended);
    CHECK_INT(quorum_finish(rq), 0);
}

TEST(resync_copies_only_what_the_child_has_missed)
{
    static const char *const options[] = { MAJORITY, FIFO };
    struct voters voters;
    unsigned i, bad;

    for (i = 0; i < 2; i++) {
        for (bad = 0; bad < 3; bad++) {
            voters_open(&voters, 3, LENGTH, options[i]);
            voters_miss(&voters, bad, BYTES, BYTES);
            heal(&voters);
            CHECK(disk_has_news(voters.disk[bad], BYTES, BYTES));
            CHECK_INT(quorum_query(&voters.bs)->copied_bytes, BYTES);
            CHECK(voters.disk[bad]->began_at[QBR_CHILD_FLUSH] > voters.disk[bad]->ended_at[QBR_CHILD_WRITE]);
            voters_close(&voters);
        }
    }
}

TEST(healthy_quorum_schedules_no_round)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, MAJORITY);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK(!voters.bs.has_round && !voters.bs.is_watched);
    voters_close(&voters);
}

TEST(quorum_says_when_it_is_degraded_and_when_it_is_whole_again)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, MAJORITY);
    CHECK_TEXT(quorum_query(&voters.bs)->text,
               "disk0:assumed-equal:0 disk1:assumed-equal:0 disk2:assumed-equal:0 ");
    voters_miss(&voters, 1, 0, BYTES);
    disk_fail(voters.disk[1], QBR_CHILD_WRITE, ENOSPC);
    quorum_rounds(&voters.bs, 5);
    CHECK_CONTAINS(
        warning_take(),
        "'q' is degraded: children.1 (node 'disk1') has failed (Input/output error), and lacks 4096 bytes");
    CHECK_TEXT(quorum_query(&voters.bs)->text,
               "disk0:assumed-equal:0 disk1:failed:4096 disk2:assumed-equal:0 ");
    CHECK_INT(infos_reported(), 0);
    disk_fail(voters.disk[1], QBR_CHILD_WRITE, 0);
    heal(&voters);
    CHECK_CONTAINS(info_wait(0), "children.1 (node 'disk1') has all writes since the open again");
    CHECK_CONTAINS(info_wait(1), "'q' is whole again");
    CHECK_TEXT(quorum_query(&voters.bs)->text,
               "disk0:assumed-equal:0 disk1:assumed-equal:0 disk2:assumed-equal:0 ");
    voters_close(&voters);
}

TEST(resync_goes_on_after_errors_with_growing_pauses)
{
    static const unsigned pauses[] = { 20, 40, 80, 160, 320, 640, 1000, 1000 };
    struct voters voters;
    unsigned i;

    voters_open(&voters, 3, LENGTH, MAJORITY);
    voters_miss(&voters, 1, 0, BYTES);
    disk_fail(voters.disk[1], QBR_CHILD_FLUSH, EIO);
    for (i = 0; i < sizeof(pauses) / sizeof(pauses[0]); i++) {
        CHECK_INT(quorum_rounds(&voters.bs, 1), 1);
        /* The first round follows a request of the guest, and may pause longer for that. */
        CHECK_INT(voters.bs.round_delay, pauses[i]);
    }
    CHECK_INT(voters_calls(&voters, QBR_CHILD_READ), 0);
    CHECK_TEXT(events_take(), "");
    disk_fail(voters.disk[1], QBR_CHILD_FLUSH, 0);
    heal(&voters);
    voters_close(&voters);
}

TEST(child_whose_flush_has_failed_gets_all_since_its_last_good_one)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, MAJORITY);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_INT(quorum_write_news(&voters.bs, 2 * BYTES, 2 * BYTES), 0);
    disk_corrupt(voters.disk[2], 3 * BYTES);
    disk_fail_some(voters.disk[2], QBR_CHILD_FLUSH, 0, 1, EIO);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    heal(&voters);
    CHECK_INT(quorum_query(&voters.bs)->copied_bytes, 2 * BYTES);
    voters_close(&voters);
}

TEST(child_that_was_away_gets_unflushed_writes_although_the_guest_has_not_flushed)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, MAJORITY);
    CHECK_INT(quorum_write_news(&voters.bs, 2 * BYTES, BYTES), 0);
    disk_corrupt(voters.disk[2], 2 * BYTES);
    voters_miss(&voters, 2, 0, BYTES);
    disk_fail_some(voters.disk[2], QBR_CHILD_FLUSH, 0, 1, EIO);
    heal(&voters);
    voters_close(&voters);
}

TEST(resync_copies_again_what_the_child_loses_before_its_flush)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, MAJORITY);
    voters_miss(&voters, 2, 0, BYTES);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    quorum_rounds(&voters.bs, 1);
    CHECK_CONTAINS(quorum_query(&voters.bs)->text, "disk2:resync:0");
    disk_corrupt(voters.disk[2], 0);
    disk_fail_some(voters.disk[2], QBR_CHILD_FLUSH, 0, 1, EIO);
    heal(&voters);
    voters_close(&voters);
}

TEST(resync_does_not_write_what_it_has_read_before_a_write_of_the_guest)
{
    struct quorum_request *round;
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    voters_miss(&voters, 1, 0, BYTES);
    disk_mode(voters.disk[0], QBR_CHILD_READ, DISK_WHEN_RELEASED);
    round = start_round(&voters);
    finish(start_zeroes(&voters));
    disk_release(voters.disk[0], QBR_CHILD_READ);
    finish(round);
    heal(&voters);
    CHECK_INT(voters.disk[1]->content[0], 0);
    voters_close(&voters);
}

TEST(write_of_the_guest_waits_for_the_chunk_that_it_overlaps)
{
    struct quorum_request *round, *zeroes;
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    voters_miss(&voters, 1, 0, BYTES);
    disk_mode(voters.disk[1], QBR_CHILD_WRITE, DISK_WHEN_RELEASED);
    round = start_round(&voters);
    zeroes = start_zeroes(&voters);
    CHECK(!zeroes->has_ended);
    disk_release(voters.disk[1], QBR_CHILD_WRITE);
    finish(round);
    finish(zeroes);
    heal(&voters);
    CHECK_INT(voters.disk[1]->content[0], 0);
    voters_close(&voters);
}

TEST(resync_waits_for_writes_that_began_before_it)
{
    struct quorum_request *zeroes;
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    voters_miss(&voters, 1, 0, BYTES);
    disk_mode(voters.disk[0], QBR_CHILD_WRITE_ZEROES, DISK_WHEN_RELEASED);
    zeroes = start_zeroes(&voters);
    quorum_rounds(&voters.bs, 3);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_READ), 0);
    disk_release(voters.disk[0], QBR_CHILD_WRITE_ZEROES);
    finish(zeroes);
    heal(&voters);
    voters_close(&voters);
}

TEST(member_that_hangs_in_a_resync_does_not_stop_the_guest)
{
    struct quorum_request *round, *zeroes;
    struct voters voters;

    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    voters_miss(&voters, 1, 0, BYTES);
    disk_mode(voters.disk[1], QBR_CHILD_WRITE, DISK_WHEN_RELEASED);
    round = start_round(&voters);
    zeroes = start_zeroes(&voters);
    quorum_tick(&voters.bs, 151);
    finish(round);
    finish(zeroes);
    CHECK_CONTAINS(quorum_query(&voters.bs)->text, "disk1:silent:4096");
    disk_resume(voters.disk[1]);
    quorum_tick(&voters.bs, 1);
    heal(&voters);
    CHECK_INT(voters.disk[1]->content[DATA_OFFSET], 0);
    voters_close(&voters);
}

TEST(resync_has_few_chunks_in_flight_and_pauses_for_a_drain)
{
    struct quorum_request *round;
    struct voters voters;

    voters_open(&voters, 2, 20 * MIB, FIFO);
    CHECK_TEXT(voters_resync(&voters, "children.1"), "");
    disk_mode(voters.disk[0], QBR_CHILD_READ, DISK_WHEN_RELEASED);
    round = start_round(&voters);
    CHECK_INT(voters.disk[0]->calls[QBR_CHILD_READ], 8);
    voters.bs.draining = true;
    disk_release(voters.disk[0], QBR_CHILD_READ);
    finish(round);
    CHECK_INT(quorum_query(&voters.bs)->copied_bytes, 8 * MIB);
    voters.bs.draining = false;
    heal(&voters);
    CHECK_INT(quorum_query(&voters.bs)->copied_bytes, 20 * MIB);
    voters_close(&voters);
}

TEST(resync_pauses_after_a_small_batch_beside_a_busy_guest)
{
    struct quorum_request *round;
    struct voters voters;

    voters_open(&voters, 2, 8 * MIB, FIFO);
    CHECK_TEXT(voters_resync(&voters, "disk1"), "");
    CHECK_INT(quorum_write_news(&voters.bs, 7 * MIB, BYTES), 0);
    disk_mode(voters.disk[0], QBR_CHILD_READ, DISK_WHEN_RELEASED);
    round = start_round(&voters);
    /* The pause is a multiple of the time that the batch has taken. */
    clock_pass(0.01);
    disk_mode(voters.disk[0], QBR_CHILD_READ, DISK_AT_ONCE);
    disk_release(voters.disk[0], QBR_CHILD_READ);
    finish(round);
    CHECK_INT(quorum_query(&voters.bs)->copied_bytes, 2 * MIB);
    CHECK(voters.bs.round_delay >= 10);
    heal(&voters);
    voters_close(&voters);
}

TEST(resync_does_nothing_on_a_node_that_is_read_only_or_inactive)
{
    struct voters voters;
    unsigned is_inactive;

    for (is_inactive = 0; is_inactive < 2; is_inactive++) {
        voters_open(&voters, 2, LENGTH, FIFO);
        CHECK_TEXT(voters_resync(&voters, "disk1"), "");
        voters.bs.inactive = is_inactive;
        voters.bs.is_read_only = !is_inactive;
        CHECK_INT(quorum_rounds(&voters.bs, ENOUGH), 1);
        CHECK_TEXT(quorum_query(&voters.bs)->text, "disk0:assumed-equal:0 disk1:stale:65536 ");
        CHECK_CONTAINS(warning_take(), "is stale");
        CHECK_INT(voters_calls(&voters, QBR_CHILD_READ), 0);
        voters_close(&voters);
    }
}

TEST(resync_takes_the_permission_to_write_and_gives_it_back)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    voters_miss(&voters, 1, 0, BYTES);
    voters.bs.has_no_writer = voters.disk[0]->may_not_be_written = voters.disk[1]->may_not_be_written = true;
    voters.disk[1]->is_read_only = true;
    quorum_rounds(&voters.bs, 5);
    CHECK_CONTAINS(warnings_take(2), "the resync can't write; it goes on trying: Block node is read-only");
    CHECK(voters.disk[0]->may_not_be_written);
    voters.disk[1]->is_read_only = false;
    heal(&voters);
    CHECK(voters.disk[0]->may_not_be_written && voters.disk[1]->may_not_be_written);
    voters_close(&voters);
}

TEST(round_keeps_its_permission_when_the_last_writer_goes)
{
    struct quorum_request *round;
    struct voters voters;
    uint64_t wanted, shared;

    voters_open(&voters, 2, LENGTH, FIFO);
    voters_miss(&voters, 1, 0, BYTES);
    disk_hang(voters.disk[1]);
    round = start_round(&voters);
    quorum.child_perm(&voters.bs, voters.bs.children[1], QBR_CHILD_DATA, NULL, 0, ~0ull, &wanted, &shared);
    CHECK_INT(wanted, QBR_PERM_WRITE);
    disk_resume(voters.disk[1]);
    finish(round);
    heal(&voters);
    voters_close(&voters);
}

TEST(resync_copies_what_wins_the_vote)
{
    struct voters voters;

    voters_open(&voters, 4, LENGTH, MAJORITY);
    voters_miss(&voters, 3, 0, BYTES);
    disk_corrupt(voters.disk[0], 100);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK(disk_has_news(voters.disk[3], 0, BYTES));
    messages_forget();
    voters_close(&voters);
}

TEST(chunk_on_which_the_children_in_sync_disagree_does_not_hold_up_the_others)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, MAJORITY);
    voters_miss(&voters, 2, 0, BYTES);
    voters_miss(&voters, 2, 2 * BYTES, BYTES);
    disk_corrupt(voters.disk[0], 100);
    quorum_rounds(&voters.bs, 10);
    CHECK_CONTAINS(warnings_take(2), "can't get 512 bytes at offset 0");
    CHECK(disk_is_intact(voters.disk[2], 0, 512) &&
          !memcmp(voters.disk[2]->content + 512, voters.disk[1]->content + 512, BYTES - 512));
    CHECK(disk_has_news(voters.disk[2], 2 * BYTES, BYTES));
    voters_close(&voters);
}

TEST(children_that_have_missed_writes_in_turn_heal_each_other)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    voters_miss(&voters, 0, 0, BYTES);
    voters_miss(&voters, 1, BYTES, BYTES);
    heal(&voters);
    CHECK(disk_has_news(voters.disk[0], 0, BYTES) && disk_has_news(voters.disk[0], BYTES, BYTES));
    voters_close(&voters);
}

TEST(resync_writes_zeroes_as_zeroes)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    disk_fail_some(voters.disk[1], QBR_CHILD_WRITE_ZEROES, 0, 1, EIO);
    finish(start_zeroes(&voters));
    heal(&voters);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE), 0);
    CHECK_INT(voters.disk[1]->last[QBR_CHILD_WRITE_ZEROES].flags, QBR_REQ_MAY_UNMAP);
    voters_close(&voters);
}

TEST(resync_on_request_spares_what_only_that_child_has)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, FIFO);
    disk_fail_some(voters.disk[0], QBR_CHILD_WRITE, 0, 1, EIO);
    voters_miss(&voters, 1, 0, BYTES);
    /* The first two children work again, and still lack the write. */
    disk_fail(voters.disk[2], QBR_CHILD_READ, EIO);
    quorum_rounds(&voters.bs, 2);
    disk_fail(voters.disk[2], QBR_CHILD_READ, 0);
    disk_corrupt(voters.disk[2], 2 * BYTES);
    CHECK_TEXT(voters_resync(&voters, "disk2"), "");
    heal(&voters);
    CHECK(disk_has_news(voters.disk[0], 0, BYTES) && disk_is_intact(voters.disk[0], BYTES, LENGTH - BYTES));
    voters_close(&voters);
}

TEST(resync_on_request_is_refused_with_the_reason)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    CHECK_TEXT(voters_resync(&voters, "other"), "Cannot resync 'other': the quorum has no such child");
    voters_miss(&voters, 1, 0, BYTES);
    CHECK_TEXT(voters_resync(&voters, "disk0"), "Cannot resync 'disk0': no other child works");
    voters_close(&voters);
}

TEST(blank_disk_that_is_named_before_it_is_added_is_no_source)
{
    struct disk *blank = disk_new("blank", LENGTH);
    struct voters voters;

    /* The blank disk agrees with the stale child, and only the first child has the write. */
    voters_open(&voters, 3, LENGTH, MAJORITY);
    voters_miss(&voters, 1, 0, BYTES);
    quorum.del_child(&voters.bs, voters.bs.children[2], NULL);
    CHECK_TEXT(voters_resync(&voters, "new:blank"), "");
    quorum.add_child(&voters.bs, &blank->bs, NULL);
    CHECK_CONTAINS(quorum_query(&voters.bs)->text, "blank:resync:65536");
    heal(&voters);
    CHECK(disk_has_news(voters.disk[1], 0, BYTES) && disk_has_news(blank, 0, BYTES));
    voters_close(&voters);
    disk_free(blank);
}

TEST(other_node_than_the_blank_one_that_was_named_is_not_added)
{
    struct disk *blank = disk_new("blank", LENGTH);
    struct voters voters;
    Error *error = NULL;

    voters_open(&voters, 2, LENGTH, FIFO);
    CHECK_CONTAINS(voters_resync(&voters, "new:disk1"), "is a child already");
    CHECK_TEXT(voters_resync(&voters, "new:blnak"), "");
    quorum.add_child(&voters.bs, &blank->bs, &error);
    CHECK(error);
    CHECK_CONTAINS(error->message, "as 'new:blnak' was named");
    error_free(error);
    CHECK_TEXT(voters_resync(&voters, "new:"), "");
    quorum.add_child(&voters.bs, &blank->bs, NULL);
    CHECK_CONTAINS(quorum_query(&voters.bs)->text, "blank:assumed-equal:0");
    voters_close(&voters);
    disk_free(blank);
}

TEST(source_that_fails_in_a_resync_does_not_lack_what_was_copied_from_it)
{
    struct voters voters;

    voters_open(&voters, 2, 8 * MIB, FIFO);
    disk_add_cache(voters.disk[0]);
    voters_miss(&voters, 0, 0, 4 * MIB);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    /* Beside a busy guest the first round copies only a part, and doesn't flush it. */
    quorum_rounds(&voters.bs, 1);
    CHECK_TEXT(quorum_query(&voters.bs)->text, "disk0:resync:3145728 disk1:assumed-equal:0 ");
    disk_crash(voters.disk[1], false);
    CHECK_INT(quorum_write_news(&voters.bs, 7 * MIB, BYTES), 0);
    /* The target can't flush, and then loses the copies. */
    disk_fail(voters.disk[0], QBR_CHILD_FLUSH, ENOSPC);
    quorum_rounds(&voters.bs, 1);
    CHECK_CONTAINS(quorum_query(&voters.bs)->text, "disk1:failed:4096 ");
    disk_crash(voters.disk[0], true);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    disk_restart(voters.disk[0]);
    disk_restart(voters.disk[1]);
    quorum_rounds(&voters.bs, ENOUGH);
    CHECK(disk_has_news(voters.disk[0], 0, 4 * MIB) && disk_has_news(voters.disk[1], 0, 4 * MIB));
    messages_forget();
    events_take();
    voters_close(&voters);
}

TEST(child_that_fails_after_a_resync_lacks_none_of_the_copies)
{
    struct voters voters;
    unsigned failing;

    for (failing = 0; failing < 2; failing++) {
        voters_open(&voters, 2, LENGTH, FIFO);
        voters_miss(&voters, 0, 0, BYTES);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        heal(&voters);
        disk_fail_some(voters.disk[failing], QBR_CHILD_FLUSH, 0, 1, EIO);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        CHECK_CONTAINS(quorum_query(&voters.bs)->text, ":failed:0 ");
        heal(&voters);
        voters_close(&voters);
    }
}

/*
 * Only the first child has the news. The second has missed them in an earlier open, and the third is blank.
 */
static void open_with_one_good_child(struct voters *voters)
{
    QEMUIOVector *news = qiov_of_news(BYTES);

    voters_open(voters, 3, LENGTH, MAJORITY ",rewrite-corrupted=?on");
    qiov_copy_out(news, voters->disk[0]->content);
    CHECK_TEXT(voters_resync(voters, "disk2"), "");
    qiov_free(news);
}

TEST(blank_child_does_not_break_a_tie)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    open_with_one_good_child(&voters);
    CHECK_INT(quorum_read(&voters.bs, 0, qiov), -EIO);
    quorum_rounds(&voters.bs, 10);
    CHECK_INT(quorum_read(&voters.bs, 0, qiov), -EIO);
    CHECK(disk_has_news(voters.disk[0], 0, BYTES));
    CHECK_CONTAINS(warnings_take(2), "can't get");
    CHECK_TEXT(voters_resync(&voters, "disk1"), "");
    heal(&voters);
    CHECK(disk_has_news(voters.disk[2], 0, BYTES));
    voters_close(&voters);
    qiov_free(qiov);
}

TEST(resync_does_not_copy_from_one_of_two_sources_with_a_threshold_of_two)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    open_with_one_good_child(&voters);
    disk_fail(voters.disk[0], QBR_CHILD_READ, EIO);
    quorum_rounds(&voters.bs, 10);
    disk_fail(voters.disk[0], QBR_CHILD_READ, 0);
    CHECK_INT(quorum_read(&voters.bs, 0, qiov), -EIO);
    CHECK(disk_has_news(voters.disk[0], 0, BYTES));
    messages_forget();
    events_take();
    voters_close(&voters);
    qiov_free(qiov);
}
