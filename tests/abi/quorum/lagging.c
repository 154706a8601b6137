/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Reads beside a child that is always slow. Requests run in the main loop. */

#include "quorum.h"

#include "../host/clock.h"

#define BYTES 4096
#define LENGTH (256 * BYTES)
#define REPAIRS "vote-threshold=#2,rewrite-corrupted=?on"

/* The last child answers all its reads, after 20 ms. */
static void answer(struct voters *voters)
{
    struct disk *slow = voters->disk[voters->count - 1];

    clock_pass(0.02);
    disk_release(slow, QBR_CHILD_READ);
    disk_mode(slow, QBR_CHILD_READ, DISK_WHEN_RELEASED);
    loop_main_turn();
}

/* Checks the data. Returns whether the read has waited for the last child. */
static bool read_waits(struct voters *voters, unsigned block)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct quorum_request *read = quorum_start(loop_main(), (struct quorum_request) {
        .op = Q_READ, .bs = &voters->bs, .offset = block * BYTES, .bytes = BYTES, .qiov = qiov });
    bool has_waited = false;

    for (loop_main_turn(); !read->has_ended; has_waited = true) {
        answer(voters);
    }
    CHECK_INT(quorum_finish(read), 0);
    CHECK(qiov_is_intact(qiov, block * BYTES));
    qiov_free(qiov);
    return has_waited;
}

static void open_lagging(struct voters *voters, bool is_set, unsigned count, const char *options)
{
    (is_set ? voters_open_set : voters_open_nbd)(voters, count, LENGTH, options);
    disk_mode(voters->disk[count - 1], QBR_CHILD_READ, DISK_WHEN_RELEASED);
    for (unsigned i = 0; i < 8; i++) {
        CHECK(read_waits(voters, i));
    }
}

static void end(struct voters *voters)
{
    while (voters->bs.holds) {
        answer(voters);
    }
    disk_release(voters->disk[voters->count - 1], QBR_CHILD_READ);
    quorum_rounds(&voters->bs, 100);
    CHECK(voters_agree(voters));
}

static void close_quietly(struct voters *voters)
{
    events_take();
    messages_forget();
    voters_close(voters);
}

TEST(read_leaves_out_a_lagging_child_whose_corrupt_sector_is_repaired_afterwards)
{
    for (unsigned is_set = 0; is_set < 2; is_set++) {
        struct voters voters;

        open_lagging(&voters, is_set, 3, REPAIRS);
        disk_corrupt(voters.disk[2], voters.offset + BYTES);
        CHECK(!read_waits(&voters, 1));
        end(&voters);
        CHECK_TEXT(events_take(), "bad(read,disk2,-,8+8) ");
        close_quietly(&voters);
    }
}

TEST(lagging_child_decides_if_the_others_differ_or_one_fails)
{
    struct voters voters;

    open_lagging(&voters, false, 3, REPAIRS);
    disk_corrupt(voters.disk[0], BYTES);
    CHECK(read_waits(&voters, 1));
    disk_fail(voters.disk[1], QBR_CHILD_READ, EIO);
    CHECK(read_waits(&voters, 2));
    disk_fail(voters.disk[1], QBR_CHILD_READ, 0);
    end(&voters);
    close_quietly(&voters);
}

TEST(read_waits_for_a_lagging_child_that_could_change_the_vote)
{
    for (unsigned count = 2; count <= 3; count++) {
        struct voters voters;

        open_lagging(&voters, false, count, count == 2 ? "vote-threshold=#1" : "vote-threshold=#3");
        CHECK(read_waits(&voters, 0));
        end(&voters);
        close_quietly(&voters);
    }
}

TEST(reads_that_outrun_a_lagging_child_wait_so_that_each_is_compared)
{
    struct voters voters;
    unsigned waits = 0;

    open_lagging(&voters, false, 3, REPAIRS);
    for (unsigned block = 0; block < LENGTH / BYTES; block++) {
        disk_corrupt(voters.disk[2], block * BYTES);
        waits += read_waits(&voters, block);
    }
    CHECK(waits > 0 && waits < LENGTH / BYTES / 10);
    end(&voters);
    close_quietly(&voters);
}

/* Leaves 64 corrupt blocks in the backlog, and drains the node. Returns the answers that the drain needs. */
static unsigned drain_with_backlog(struct voters *voters, bool is_set)
{
    unsigned answers = 0;

    open_lagging(voters, is_set, 3, REPAIRS);
    for (unsigned block = 0; block < 64; block++) {
        disk_corrupt(voters->disk[2], voters->offset + block * BYTES);
        CHECK(!read_waits(voters, block));
    }
    voters->bs.draining = true;
    for (; voters->bs.holds; answers++) {
        answer(voters);
    }
    voters->bs.draining = false;
    return answers;
}

TEST(drain_waits_for_one_batch_of_comparisons_and_the_others_follow)
{
    for (unsigned is_set = 0; is_set < 2; is_set++) {
        struct voters voters;

        /* A difference is read twice, and the repair of a member reads its claim. */
        CHECK_INT(drain_with_backlog(&voters, is_set), 2 + is_set);
        quorum_probe(&voters.bs);
        end(&voters);
        close_quietly(&voters);
    }
}

TEST(postponed_comparisons_identify_a_child_that_the_drain_has_added)
{
    static const char label[] = "\x89QBR-QUORUM\r\n\x1a\n\xfb";

    for (unsigned is_member = 0; is_member < 2; is_member++) {
        struct disk *added = disk_new("added", LENGTH);
        struct voters voters;

        memcpy(added->content, label, is_member ? sizeof(label) : 0);
        disk_corrupt(added, 63 * BYTES + 512);
        drain_with_backlog(&voters, false);
        quorum.add_child(&voters.bs, &added->bs, NULL);
        quorum_probe(&voters.bs);
        while (voters.bs.holds) {
            answer(&voters);
        }
        /* A plain child is compared and repaired. Another set's member is left alone. */
        CHECK_INT(added->calls[QBR_CHILD_WRITE], !is_member);
        CHECK(is_member || !strstr(events_take(), "EMEDIUMTYPE"));
        end(&voters);
        close_quietly(&voters);
        disk_free(added);
    }
}

TEST(close_makes_the_comparisons_that_its_drain_has_postponed)
{
    struct voters voters;

    drain_with_backlog(&voters, false);
    disk_release(voters.disk[2], QBR_CHILD_READ);
    quorum.close(&voters.bs);
    CHECK(voters_agree(&voters));
    events_take();
    messages_forget();
    for (unsigned i = 0; i < voters.count; i++) {
        disk_free(voters.disk[i]);
    }
}

TEST(lagging_child_that_has_died_causes_no_second_read_of_the_others)
{
    struct voters voters;
    unsigned reads;

    open_lagging(&voters, true, 3, REPAIRS);
    disk_release(voters.disk[2], QBR_CHILD_READ);
    disk_crash(voters.disk[2], false);
    CHECK(!read_waits(&voters, 0));
    reads = voters.disk[0]->calls[QBR_CHILD_READ];
    CHECK(!read_waits(&voters, 1));
    CHECK_INT(voters.disk[0]->calls[QBR_CHILD_READ] - reads, 1);
    disk_restart(voters.disk[2]);
    end(&voters);
    close_quietly(&voters);
}

TEST(comparison_behind_a_read_does_not_undo_a_later_write)
{
    struct voters voters;

    open_lagging(&voters, false, 3, REPAIRS);
    disk_corrupt(voters.disk[2], 0);
    CHECK(!read_waits(&voters, 0));
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    end(&voters);
    CHECK(disk_has_news(voters.disk[2], 0, BYTES));
    close_quietly(&voters);
}

TEST(child_that_keeps_up_again_is_read_with_the_others)
{
    struct voters voters;

    open_lagging(&voters, false, 3, REPAIRS);
    disk_release(voters.disk[2], QBR_CHILD_READ);
    CHECK(!read_waits(&voters, 0));
    disk_mode(voters.disk[2], QBR_CHILD_READ, DISK_WHEN_RELEASED);
    CHECK(read_waits(&voters, 0));
    end(&voters);
    close_quietly(&voters);
}
