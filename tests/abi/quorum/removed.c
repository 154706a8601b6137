/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What a plain child has missed survives its removal, and not a close. */

#include "quorum.h"

#define BYTES 4096
#define LENGTH (4 * 65536)
#define FIFO "vote-threshold=#1,read-pattern=fifo"
#define BOTH "children.0=disk0,children.1=disk1," FIFO
#define ENOUGH 100

/* Two children, of which the first has missed a write at offset 0. */
static void open_degraded(struct voters *voters)
{
    voters_open(voters, 2, LENGTH, FIFO);
    voters_miss(voters, 0, 0, BYTES);
    CHECK_INT(quorum_flush(&voters->bs), 0);
}

static void reopen(struct voters *voters, const char *options)
{
    quorum.close(&voters->bs);
    CHECK_INT(quorum_open(&voters->bs, options, NULL), 0);
}

static void remove_child(struct voters *voters, unsigned index)
{
    quorum.del_child(&voters->bs, voters->bs.children[index], NULL);
}

static void add_child(struct voters *voters, unsigned disk)
{
    quorum.add_child(&voters->bs, &voters->disk[disk]->bs, NULL);
}

static const char *states(struct voters *voters)
{
    return quorum_query(&voters->bs)->text;
}

/* After the resync the children are equal, and have the write at offset 0. */
static void heal_and_close(struct voters *voters)
{
    CHECK(quorum_rounds(&voters->bs, ENOUGH) < ENOUGH);
    CHECK(voters_agree(voters) && disk_has_news(voters->disk[0], 0, BYTES));
    messages_forget();
    voters_close(voters);
}

TEST(child_that_is_added_again_gets_what_it_has_missed_before_and_meanwhile)
{
    struct voters voters;

    open_degraded(&voters);
    remove_child(&voters, 0);
    CHECK_INT(quorum_write_news(&voters.bs, 2 * BYTES, BYTES), 0);
    add_child(&voters, 0);
    CHECK_TEXT(states(&voters), "disk1:assumed-equal:0 disk0:resync:8192 ");
    heal_and_close(&voters);
}

TEST(child_that_is_added_again_does_not_count_for_the_flush_of_what_it_has_missed)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    remove_child(&voters, 0);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    add_child(&voters, 0);
    disk_fail_some(voters.disk[1], QBR_CHILD_FLUSH, 0, 1, EIO);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    events_take();
    heal_and_close(&voters);
}

TEST(child_that_is_added_again_is_a_source_of_what_the_others_have_lost_meanwhile)
{
    struct voters voters;

    open_degraded(&voters);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    remove_child(&voters, 1);
    disk_fail_some(voters.disk[0], QBR_CHILD_FLUSH, 0, 1, EIO);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    CHECK_TEXT(voters_resync(&voters, "lost:disk0"), "");
    memset(voters.disk[0]->content, 0, LENGTH);
    add_child(&voters, 1);
    events_take();
    heal_and_close(&voters);
}

TEST(child_that_is_added_again_gets_what_a_resize_has_cut_off)
{
    struct voters voters;
    unsigned step;

    open_degraded(&voters);
    remove_child(&voters, 0);
    for (step = 1; step <= 2; step++) {
        CHECK_INT(quorum_run((struct quorum_request){
                      .op = Q_TRUNCATE, .bs = &voters.bs, .offset = step * LENGTH / 2 }),
                  0);
    }
    add_child(&voters, 0);
    heal_and_close(&voters);
}

TEST(close_warns_of_a_stale_child_and_the_next_open_claims_nothing)
{
    struct voters voters;

    open_degraded(&voters);
    reopen(&voters, BOTH);
    CHECK_CONTAINS(warning_take(),
                   "children.0 (node 'disk0') lacks 4096 bytes at the close; it has no superblock");
    CHECK(exit_status_is_failed);
    CHECK_TEXT(states(&voters), "disk0:assumed-equal:0 disk1:assumed-equal:0 ");
    voters_close(&voters);
}

TEST(close_warns_of_a_removed_child_unless_it_was_replaced)
{
    struct disk *copy = disk_new("copy", LENGTH);
    struct voters voters;

    open_degraded(&voters);
    remove_child(&voters, 0);
    CHECK_INT(qbr_quorum_inactivate(&voters.bs), 0);
    CHECK_CONTAINS(warning_take(), "the removed child 'disk0' lacks 4096 bytes");
    CHECK(!exit_status_is_failed);
    quorum.add_child(&voters.bs, &copy->bs, NULL);
    quorum.close(&voters.bs);
    CHECK_INT(warnings_reported(), 0);
    disk_free(voters.disk[0]);
    disk_free(voters.disk[1]);
    disk_free(copy);
}

TEST(removal_of_a_stale_child_does_not_make_the_quorum_whole)
{
    struct voters voters;

    open_degraded(&voters);
    disk_fail(voters.disk[0], QBR_CHILD_WRITE, EIO);
    quorum_rounds(&voters.bs, 1);
    remove_child(&voters, 0);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK_INT(infos_reported(), 1);
    CHECK_CONTAINS(info_wait(0), "children.0 (node 'disk0') was removed, and is stale from now on");
    disk_fail(voters.disk[0], QBR_CHILD_WRITE, 0);
    add_child(&voters, 0);
    heal_and_close(&voters);
    CHECK_INT(infos_reported(), 3);
    CHECK_CONTAINS(info_wait(2), "is whole again");
}
