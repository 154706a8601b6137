/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Members and plain children that don't answer. Requests run in the main loop, so that each tick finds them
 * where the test has left them.
 */

#include "quorum.h"

#define BYTES 4096
#define LENGTH 65536
/* The default timeout in ticks. The first tick after the last answer doesn't count. */
#define TIMEOUT 151
#define MAJORITY "vote-threshold=#2"
#define FIFO "vote-threshold=#1,read-pattern=fifo"

static struct quorum_request *start(struct voters *voters, enum quorum_op op, QEMUIOVector *qiov)
{
    static int64_t reach;
    struct quorum_request *rq = quorum_start(loop_main(), (struct quorum_request) {
        .op = op, .bs = &voters->bs, .bytes = BYTES, .qiov = qiov, .pnum = &reach });

    loop_main_turn();
    return rq;
}

/* The result of a request that has to end after exactly that many ticks. */
static int64_t finish_after(struct voters *voters, struct quorum_request *rq, unsigned ticks)
{
    if (ticks) {
        quorum_tick(&voters->bs, ticks - 1);
        CHECK(!rq->has_ended);
        quorum_tick(&voters->bs, 1);
    }
    CHECK(rq->has_ended);
    return quorum_finish(rq);
}

/*
 * The child hangs in a write of news, and the request goes on without it. The guest's memory is overwritten
 * and freed then.
 */
static void abandon_write(struct voters *voters, unsigned silent)
{
    QEMUIOVector *news = qiov_of_news(BYTES);

    disk_hang(voters->disk[silent]);
    CHECK_INT(finish_after(voters, start(voters, Q_WRITE, news), TIMEOUT), 0);
    memset(news->iov[0].iov_base, 0xee, BYTES);
    qiov_free(news);
}

static void resume_and_close(struct voters *voters)
{
    unsigned i;

    for (i = 0; i < voters->count; i++) {
        disk_resume(voters->disk[i]);
    }
    quorum_tick(&voters->bs, 2);
    CHECK(!voters->bs.is_watched);
    events_take();
    messages_forget();
    voters_close(voters);
}

TEST(each_kind_of_request_goes_on_without_a_silent_child_after_15_seconds)
{
    static const enum quorum_op ops[] = { Q_READ, Q_WRITE, Q_ZERO, Q_FLUSH, Q_STATUS };
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;
    unsigned i, silent;

    for (i = 0; i < sizeof(ops) / sizeof(ops[0]); i++) {
        for (silent = 0; silent < 3; silent++) {
            voters_open_set(&voters, 3, LENGTH, MAJORITY);
            disk_hang(voters.disk[silent]);
            CHECK_INT(finish_after(&voters, start(&voters, ops[i], qiov), TIMEOUT),
                      ops[i] == Q_STATUS ? QBR_BLOCK_DATA : 0);
            CHECK(ops[i] != Q_READ || qiov_is_intact(qiov, 0));
            CHECK_CONTAINS(events_take(), "ETIMEDOUT");
            resume_and_close(&voters);
        }
    }
    qiov_free(qiov);
}

TEST(fifo_read_does_not_wait_for_an_added_child_that_it_does_not_need)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    voters_open_nbd(&voters, 2, LENGTH, FIFO);
    CHECK_TEXT(voters_remove(&voters, 1), "");
    disk_hang(voters.disk[1]);
    quorum.add_child(&voters.bs, &voters.disk[1]->bs, NULL);
    CHECK_INT(quorum_read(&voters.bs, 0, qiov), 0);
    CHECK(qiov_is_intact(qiov, 0));
    resume_and_close(&voters);
    qiov_free(qiov);
}

TEST(silent_child_gets_no_request_until_its_late_write_has_ended)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    abandon_write(&voters, 1);
    CHECK_TEXT(events_take(), "bad(write,disk1,ETIMEDOUT,0+8) ");
    CHECK_INT(finish_after(&voters, start(&voters, Q_WRITE, qiov), 0), 0);
    CHECK_INT(voters.disk[1]->calls[QBR_CHILD_WRITE], 1);
    disk_resume(voters.disk[1]);
    quorum_tick(&voters.bs, 1);
    /* The late write had its own copy of the data. */
    CHECK(disk_has_news(voters.disk[1], DATA_OFFSET, BYTES));
    quorum_rounds(&voters.bs, 100);
    CHECK(voters_agree(&voters));
    resume_and_close(&voters);
    qiov_free(qiov);
}

TEST(late_write_of_a_silent_child_is_not_read)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    voters_open_set(&voters, 2, LENGTH, FIFO);
    abandon_write(&voters, 0);
    CHECK_INT(finish_after(&voters, start(&voters, Q_ZERO, NULL), 0), 0);
    disk_resume(voters.disk[0]);
    quorum_tick(&voters.bs, 1);
    CHECK_INT(finish_after(&voters, start(&voters, Q_READ, qiov), 0), 0);
    CHECK_INT(qiov_byte(qiov, 0), 0);
    resume_and_close(&voters);
    qiov_free(qiov);
}

TEST(request_that_waits_for_a_child_that_is_known_to_be_silent_ends_with_the_next_tick)
{
    struct quorum_request *first, *second;
    struct voters voters;

    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    disk_hang(voters.disk[0]);
    first = start(&voters, Q_ZERO, NULL);
    quorum_tick(&voters.bs, TIMEOUT - 2);
    second = start(&voters, Q_FLUSH, NULL);
    CHECK_INT(finish_after(&voters, first, 2), 0);
    quorum_tick(&voters.bs, 1);
    CHECK_INT(finish_after(&voters, second, 0), 0);
    resume_and_close(&voters);
}

TEST(timeout_begins_when_enough_children_have_answered)
{
    struct quorum_request *rq;
    struct voters voters;

    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    disk_hang(voters.disk[0]);
    disk_hang(voters.disk[1]);
    rq = start(&voters, Q_FLUSH, NULL);
    quorum_tick(&voters.bs, 3 * TIMEOUT);
    CHECK_TEXT(events_take(), "");
    disk_resume(voters.disk[1]);
    CHECK_INT(finish_after(&voters, rq, TIMEOUT), 0);
    resume_and_close(&voters);
}

TEST(read_waits_for_the_only_child_that_is_in_sync)
{
    static const char *const options[] = { "vote-threshold=#1", FIFO };
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct quorum_request *rq;
    struct voters voters;
    unsigned i;

    for (i = 0; i < 2; i++) {
        voters_open_set(&voters, 2, LENGTH, options[i]);
        voters_miss(&voters, 1, 0, BYTES);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        disk_hang(voters.disk[0]);
        rq = start(&voters, Q_READ, qiov);
        quorum_tick(&voters.bs, 2 * TIMEOUT);
        CHECK(!rq->has_ended);
        disk_resume(voters.disk[0]);
        loop_main_turn();
        CHECK_INT(finish_after(&voters, rq, 0), 0);
        resume_and_close(&voters);
    }
    qiov_free(qiov);
}

TEST(fifo_read_goes_to_the_next_child_when_the_first_is_silent)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    voters_open_set(&voters, 2, LENGTH, FIFO);
    disk_hang(voters.disk[0]);
    CHECK_INT(finish_after(&voters, start(&voters, Q_READ, qiov), TIMEOUT), 0);
    CHECK(qiov_is_intact(qiov, 0));
    CHECK(!voters.disk[0]->last[QBR_CHILD_READ].qiov);
    CHECK_INT(finish_after(&voters, start(&voters, Q_READ, qiov), 0), 0);
    resume_and_close(&voters);
    qiov_free(qiov);
}

TEST(each_kind_of_request_waits_for_a_plain_child_without_a_limit_also_in_a_drain)
{
    static const enum quorum_op ops[] = { Q_READ, Q_WRITE, Q_ZERO, Q_FLUSH, Q_STATUS };
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct quorum_request *rq;
    struct voters voters;

    for (unsigned i = 0; i < 2 * sizeof(ops) / sizeof(ops[0]); i++) {
        voters_open_nbd(&voters, 3, LENGTH, i % 2 ? FIFO : MAJORITY);
        disk_hang(voters.disk[0]);
        rq = start(&voters, ops[i / 2], qiov);
        voters.bs.draining = true;
        quorum_tick(&voters.bs, 2 * TIMEOUT);
        CHECK(!rq->has_ended && !voters.disk[0]->is_yanked);
        disk_resume(voters.disk[0]);
        loop_main_turn();
        CHECK(finish_after(&voters, rq, 0) >= 0);
        CHECK_TEXT(events_take(), "");
        CHECK_TEXT(quorum_query(&voters.bs)->text,
                   "disk0:assumed-equal:0 disk1:assumed-equal:0 disk2:assumed-equal:0 ");
        voters_close(&voters);
    }
    qiov_free(qiov);
}

static struct voters *opening;
static unsigned ticks_of_open;

/* Runs a request of the open. The first disk hangs until the request has waited for two timeouts. */
static void run_beside_a_silent_disk(QbrWorkFn work, void *opaque)
{
    struct co *co = co_start(loop_main(), work, opaque);

    opening->bs.run = NULL;
    for (loop_main_turn(); ticks_of_open < 2 * TIMEOUT && !opening->bs.holds; ticks_of_open++) {
        quorum_tick(&opening->bs, 1);
    }
    disk_resume(opening->disk[0]);
    quorum_tick(&opening->bs, 2);
    co_join(co);
}

TEST(open_continues_without_a_silent_child_only_if_another_child_has_a_superblock)
{
    for (unsigned is_set = 0; is_set < 2; is_set++) {
        struct voters voters;

        (is_set ? voters_open_set : voters_open_nbd)(&voters, 3, LENGTH, MAJORITY);
        quorum.close(&voters.bs);
        opening = &voters;
        ticks_of_open = 0;
        voters.bs.run = run_beside_a_silent_disk;
        disk_hang(voters.disk[0]);
        CHECK_INT(quorum_open(&voters.bs, "children.0=disk0,children.1=disk1,children.2=disk2," MAJORITY,
                              NULL), 0);
        CHECK_INT(ticks_of_open, is_set ? TIMEOUT : 2 * TIMEOUT);
        resume_and_close(&voters);
    }
}

TEST(each_of_two_silent_children_comes_back_by_itself)
{
    struct voters voters;

    voters_open_set(&voters, 3, LENGTH, FIFO);
    disk_hang(voters.disk[1]);
    abandon_write(&voters, 2);
    disk_resume(voters.disk[1]);
    quorum_tick(&voters.bs, 1);
    quorum_rounds(&voters.bs, 1);
    messages_forget();
    events_take();
    CHECK_INT(finish_after(&voters, start(&voters, Q_ZERO, NULL), 0), 0);
    CHECK_TEXT(events_take(), "bad(write,disk2,ETIMEDOUT,0+8) ");
    resume_and_close(&voters);
}

TEST(drain_ends_the_connection_of_a_silent_nbd_child)
{
    struct voters voters;

    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    abandon_write(&voters, 1);
    quorum_tick(&voters.bs, 10);
    CHECK(voters.bs.holds && !voters.disk[1]->is_yanked);
    voters.bs.draining = true;
    quorum_tick(&voters.bs, 2);
    CHECK(!voters.bs.holds && voters.disk[1]->is_yanked && !voters.disk[0]->is_yanked);
    CHECK_CONTAINS(warnings_keep(0),
                   "children.1 (node 'disk1') is silent, and QEMU has to wait for all requests");
    resume_and_close(&voters);
}

TEST(drain_waits_for_a_silent_child_that_is_no_nbd_node)
{
    struct voters voters;

    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    voters.disk[1]->is_nbd = false;
    abandon_write(&voters, 1);
    voters.bs.draining = true;
    quorum_tick(&voters.bs, TIMEOUT);
    CHECK_INT(voters.bs.holds, 1);
    resume_and_close(&voters);
}

TEST(node_that_has_panicked_still_frees_its_abandoned_operations)
{
    struct voters voters;

    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    abandon_write(&voters, 1);
    qbr_test_panic_in("qbr_quorum_co_flush");
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    resume_and_close(&voters);
}

TEST(timeout_comes_from_the_environment)
{
    struct voters voters;

    setenv("QBR_QUORUM_TIMEOUT", "0.5", 1);
    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    disk_hang(voters.disk[0]);
    CHECK_INT(finish_after(&voters, start(&voters, Q_FLUSH, NULL), 6), 0);
    resume_and_close(&voters);
}

TEST(timeout_of_zero_means_no_timer)
{
    QEMUIOVector *news = qiov_of_news(BYTES);
    struct quorum_request *rq;
    struct voters voters;

    setenv("QBR_QUORUM_TIMEOUT", "0", 1);
    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    disk_hang(voters.disk[0]);
    rq = start(&voters, Q_WRITE, news);
    CHECK(!voters.bs.is_watched);
    disk_resume(voters.disk[0]);
    loop_main_turn();
    CHECK_INT(finish_after(&voters, rq, 0), 0);
    voters_close(&voters);
    qiov_free(news);
}

TEST(quorum_open_with_a_bad_timeout_is_refused)
{
    BlockDriverState bs = { .name = "q" };
    Error *error = NULL;

    setenv("QBR_QUORUM_TIMEOUT", "soon", 1);
    CHECK_INT(quorum_open(&bs, "children.0=disk0,vote-threshold=#1", &error), -EINVAL);
    CHECK_CONTAINS(error->message, "'QBR_QUORUM_TIMEOUT' expects seconds");
    error_free(error);
}

TEST(stale_child_does_not_make_the_only_child_in_sync_time_out)
{
    static const enum quorum_op ops[] = { Q_READ, Q_WRITE, Q_ZERO, Q_FLUSH, Q_STATUS };
    static const char *const options[] = { "vote-threshold=#1", FIFO };
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct quorum_request *rq;
    struct voters voters;
    unsigned i;

    for (i = 0; i < 2 * sizeof(ops) / sizeof(ops[0]); i++) {
        voters_open_set(&voters, 2, LENGTH, options[i % 2]);
        voters_miss(&voters, 1, 4 * BYTES, BYTES);
        CHECK_INT(quorum_write_news(&voters.bs, 6 * BYTES, BYTES), 0);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        /* The child works again, and still lacks the second range. */
        quorum_rounds(&voters.bs, 1);
        CHECK_TEXT(quorum_query(&voters.bs)->text, "disk0:in-sync:0 disk1:resync:4096 ");
        CHECK_CONTAINS(warning_take(), "is degraded");
        disk_hang(voters.disk[0]);
        rq = start(&voters, ops[i / 2], qiov);
        voters.bs.draining = true;
        quorum_tick(&voters.bs, 2 * TIMEOUT);
        CHECK(!rq->has_ended && !voters.disk[0]->is_yanked);
        disk_resume(voters.disk[0]);
        loop_main_turn();
        CHECK(finish_after(&voters, rq, 0) >= 0);
        resume_and_close(&voters);
    }
    qiov_free(qiov);
}

TEST(child_that_was_silent_gets_its_unflushed_writes_again)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    CHECK_INT(quorum_write_news(&voters.bs, 4 * BYTES, BYTES), 0);
    disk_hang(voters.disk[1]);
    CHECK_INT(finish_after(&voters, start(&voters, Q_READ, qiov), TIMEOUT), 0);
    disk_corrupt(voters.disk[1], DATA_OFFSET + 4 * BYTES);
    disk_resume(voters.disk[1]);
    quorum_tick(&voters.bs, 1);
    CHECK(quorum_rounds(&voters.bs, 100) < 100);
    CHECK(voters_agree(&voters));
    resume_and_close(&voters);
    qiov_free(qiov);
}
