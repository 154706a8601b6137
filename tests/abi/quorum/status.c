/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Length and block status, from what all children say. */

#include "quorum.h"

#define LENGTH 65536

static int64_t length(struct voters *voters)
{
    return quorum_run((struct quorum_request) { .op = Q_LENGTH, .bs = &voters->bs });
}

TEST(quorum_length_is_what_all_children_say)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, "vote-threshold=#2");
    CHECK_INT(length(&voters), LENGTH);
    voters_mode(&voters, QBR_CHILD_LENGTH, DISK_ON_THREAD);
    CHECK_INT(length(&voters), LENGTH);
    /* Outside of coroutines too, as in QEMU 7.2. */
    CHECK_INT(quorum.getlength(&voters.bs), LENGTH);
    voters_close(&voters);
}

TEST(quorum_length_is_the_longest_that_as_many_children_as_the_threshold_reach)
{
    static const struct {
        int64_t lengths[3], expected[3];
    } cases[] = {
        { { 8192, 8192, 8192 }, { 8192, 8192, 8192 } },
        { { 4096, 8192, 8192 }, { 8192, 8192, 4096 } },
        { { 8192, 4096, 4096 }, { 8192, 4096, 4096 } },
        { { 4096, 8192, 512 }, { 8192, 4096, 512 } },
    };
    struct voters voters;
    unsigned i, j, threshold;

    for (i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        for (threshold = 1; threshold <= 3; threshold++) {
            char options[] = "vote-threshold=#0";

            options[16] += threshold;
            voters_open(&voters, 3, LENGTH, options);
            for (j = 0; j < 3; j++) {
                voters.disk[j]->length = cases[i].lengths[j];
            }
            CHECK_INT(length(&voters), cases[i].expected[threshold - 1]);
            voters_close(&voters);
        }
    }
}

TEST(quorum_length_needs_no_child_above_the_threshold)
{
    struct voters voters;
    unsigned i;

    for (i = 0; i < 3; i++) {
        voters_open(&voters, 3, LENGTH, "vote-threshold=#2");
        disk_fail(voters.disk[i], QBR_CHILD_LENGTH, ENOMEDIUM);
        CHECK_INT(length(&voters), LENGTH);
        disk_fail(voters.disk[(i + 1) % 3], QBR_CHILD_LENGTH, ENOMEDIUM);
        CHECK_INT(length(&voters), -ENOMEDIUM);
        voters_close(&voters);
    }
}

/* --- Block status --------------------------------------------------------------------------------------- */

#define Z QBR_BLOCK_ZERO
#define D QBR_BLOCK_DATA

static int64_t status(struct voters *voters, int64_t *reach)
{
    return quorum_run((struct quorum_request){ .op = Q_STATUS,
                                               .bs = &voters->bs,
                                               .offset = 512,
                                               .bytes = 8192,
                                               .mode = QBR_WANT_ZERO,
                                               .pnum = reach });
}

TEST(block_status_is_zero_only_where_all_children_say_so)
{
    static const struct {
        int status[3];
        int64_t reach[3];
        int expected;
        int64_t expected_reach;
    } cases[] = {
        { { Z, Z, Z }, { 8192, 8192, 8192 }, Z, 8192 },
        { { Z, Z, Z }, { 8192, 512, 4096 }, Z, 512 },
        { { D, D, D }, { 8192, 8192, 8192 }, D, 8192 },
        { { D, D, D }, { 512, 4096, 1024 }, D, 4096 },
        { { Z, D, Z }, { 8192, 1024, 512 }, D, 1024 },
        { { D, Z, Z }, { 512, 8192, 8192 }, D, 512 },
        { { Z, Z, D }, { 512, 512, 2048 }, D, 2048 },
        { { Z | D, Z | QBR_BLOCK_OFFSET_VALID, Z }, { 512, 1024, 2048 }, Z, 512 },
        /* Neither data nor zero is data here. */
        { { 0, Z, Z }, { 1024, 8192, 8192 }, D, 1024 },
    };
    struct voters voters;
    unsigned i, j;

    voters_open(&voters, 3, LENGTH, "vote-threshold=#2");
    for (i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        int64_t reach = -1;

        for (j = 0; j < 3; j++) {
            voters.disk[j]->status = cases[i].status[j];
            voters.disk[j]->reach = cases[i].reach[j];
        }
        CHECK_INT(status(&voters, &reach), cases[i].expected);
        CHECK_INT(reach, cases[i].expected_reach);
    }
    for (j = 0; j < 3; j++) {
        CHECK_INT(voters.disk[j]->last[QBR_CHILD_BLOCK_STATUS].offset, 512);
        CHECK_INT(voters.disk[j]->last[QBR_CHILD_BLOCK_STATUS].bytes, 8192);
        CHECK_INT(voters.disk[j]->last[QBR_CHILD_BLOCK_STATUS].flags, QBR_WANT_ZERO);
    }
    voters_close(&voters);
}

/* Three children of which these say zeroes and the others fail. */
static void check_failing(const char *options, unsigned count, int expected)
{
    struct voters voters;
    int64_t reach = -1;
    unsigned i;

    voters_open(&voters, 3, LENGTH, options);
    for (i = 0; i < 3; i++) {
        voters.disk[i]->status = Z;
        if (i >= count) {
            disk_fail(voters.disk[i], QBR_CHILD_BLOCK_STATUS, EIO);
        }
    }
    CHECK_INT(status(&voters, &reach), expected);
    CHECK_INT(reach, 8192);
    CHECK_TEXT(events_take(), count == 2 ? "bad(read,disk2,EIO,1+16) "
                                         : "bad(read,disk1,EIO,1+16) bad(read,disk2,EIO,1+16) ");
    voters_close(&voters);
}

TEST(block_status_leaves_a_child_that_fails_out_if_it_cannot_win_a_vote)
{
    check_failing("vote-threshold=#2", 2, Z);
    /* It might have the only version that wins, or none might. */
    check_failing("vote-threshold=#1", 2, D);
    check_failing("vote-threshold=#1", 1, D);
    check_failing("vote-threshold=#3", 2, D);
    check_failing("vote-threshold=#2", 1, D);
    check_failing("vote-threshold=#1,read-pattern=fifo", 2, D);
}

TEST(block_status_of_a_range_that_only_a_failed_child_has_got_is_data)
{
    struct voters voters;
    QEMUIOVector *news = qiov_of_news(4096);
    int64_t reach = -1;
    Error *error = NULL;
    unsigned i;

    /*
     * Two of four have missed a write, for which two votes are enough. One that has it goes, and the other
     * one fails.
     */
    voters_open(&voters, 4, LENGTH, "vote-threshold=#2");
    for (i = 0; i < 2; i++) {
        disk_fail_some(voters.disk[i], QBR_CHILD_WRITE, 0, 1, ENOSPC);
    }
    CHECK_INT(quorum_write(&voters.bs, 512 + 4096, news), 0);
    events_take();
    quorum.del_child(&voters.bs, voters.bs.children[3], &error);
    CHECK(!error);
    for (i = 0; i < 3; i++) {
        voters.disk[i]->status = Z;
    }
    disk_fail(voters.disk[2], QBR_CHILD_BLOCK_STATUS, EIO);
    CHECK_INT(status(&voters, &reach), Z);
    CHECK_INT(reach, 4096);
    CHECK_INT(quorum_run((struct quorum_request){ .op = Q_STATUS,
                                                  .bs = &voters.bs,
                                                  .offset = 512 + 4096,
                                                  .bytes = 4096,
                                                  .mode = QBR_WANT_ZERO,
                                                  .pnum = &reach }),
              D);
    CHECK_INT(reach, 4096);
    events_take();
    qiov_free(news);
    voters_close(&voters);
}

TEST(block_status_is_told_in_whole_blocks)
{
    static const struct {
        int status;
        int64_t reach;
        int expected;
        int64_t expected_reach;
    } cases[] = {
        { Z, 4608, Z, 4096 }, { Z, 512, D, 4096 },  { Z, 8192, Z, 8192 },
        { D, 512, D, 4096 },  { D, 4608, D, 8192 }, { D, 8000, D, 8192 },
    };
    struct voters voters;
    unsigned i, j;

    voters_open(&voters, 3, LENGTH, "vote-threshold=#2");
    voters.bs.alignment = 4096;
    for (i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        int64_t reach = -1;

        for (j = 0; j < 3; j++) {
            voters.disk[j]->status = cases[i].status;
            voters.disk[j]->reach = cases[i].reach;
        }
        CHECK_INT(status(&voters, &reach), cases[i].expected);
        CHECK_INT(reach, cases[i].expected_reach);
    }
    voters_close(&voters);
}

TEST(block_status_waits_for_slow_children_and_needs_no_place_for_its_reach)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, "vote-threshold=#2");
    voters_mode(&voters, QBR_CHILD_BLOCK_STATUS, DISK_NEXT_TURN);
    CHECK_INT(status(&voters, NULL), D);
    voters_close(&voters);
}

/*
 * A write and zeroes at the same time may leave either. Copies must not have zeroes where the guest reads the
 * write.
 */
TEST(block_status_is_data_where_a_child_that_fails_wins_if_another_cannot_be_read)
{
    QEMUIOVector *news = qiov_of_news(8192), *qiov = qiov_flat(8192);
    struct quorum_request *write;
    struct voters voters;
    int64_t reach = -1;
    unsigned i;

    voters_open(&voters, 3, LENGTH, "vote-threshold=#1");
    for (i = 0; i < 3; i++) {
        voters.disk[i]->tells_zeroes = true;
    }
    disk_mode(voters.disk[2], QBR_CHILD_WRITE, DISK_WHEN_RELEASED);
    write = quorum_start(loop_default(), (struct quorum_request) {
        .op = Q_WRITE, .bs = &voters.bs, .offset = 512, .bytes = 8192, .qiov = news });
    disk_wait_held(voters.disk[2], QBR_CHILD_WRITE, 1);
    CHECK_INT(
        quorum_run((struct quorum_request){ .op = Q_ZERO, .bs = &voters.bs, .offset = 512, .bytes = 8192 }),
        0);
    disk_release(voters.disk[2], QBR_CHILD_WRITE);
    CHECK_INT(quorum_finish(write), 0);
    disk_fail(voters.disk[0], QBR_CHILD_READ, EIO);
    disk_fail(voters.disk[2], QBR_CHILD_BLOCK_STATUS, EIO);
    CHECK_INT(status(&voters, &reach), D);
    events_take();
    voters_close(&voters);
    qiov_free(news);
    qiov_free(qiov);
}
