/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What a child has missed survives its removal, a close and a migration. */

#include "quorum.h"

#define BYTES 4096
#define LENGTH (4 * 65536)
#define FIFO "vote-threshold=#1,read-pattern=fifo"
#define BOTH "children.0=disk0,children.1=disk1," FIFO
#define ENOUGH 100

/* Two children, of which the first has missed a write at offset 0. Those in the mask @storing store bitmaps. */
static void open_degraded(struct voters *voters, unsigned storing)
{
    voters_open(voters, 2, LENGTH, FIFO);
    voters->disk[0]->stores_bitmaps = storing & 1;
    voters->disk[1]->stores_bitmaps = storing & 2;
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

/* After the resync the children are equal, have the write at offset 0, and that many bitmaps. */
static void heal_and_close_with(struct voters *voters, unsigned bitmaps)
{
    CHECK(quorum_rounds(&voters->bs, ENOUGH) < ENOUGH);
    CHECK(voters_agree(voters) && disk_has_news(voters->disk[0], 0, BYTES));
    CHECK_INT(voters->disk[0]->bitmap_count + voters->disk[1]->bitmap_count, bitmaps);
    messages_forget();
    voters_close(voters);
}

static void heal_and_close(struct voters *voters)
{
    heal_and_close_with(voters, 0);
}

TEST(child_that_is_added_again_gets_what_it_has_missed_before_and_meanwhile)
{
    struct voters voters;

    open_degraded(&voters, 0);
    remove_child(&voters, 0);
    CHECK_INT(quorum_write_news(&voters.bs, 2 * BYTES, BYTES), 0);
    add_child(&voters, 0);
    CHECK_TEXT(states(&voters), "disk1:in-sync:0 disk0:resync:8192 ");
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
    quorum_rounds(&voters.bs, ENOUGH);
    CHECK_TEXT(voters_resync(&voters, "source:disk1"), "");
    heal_and_close(&voters);
}

TEST(child_that_is_added_again_is_a_source_of_what_the_others_have_lost_meanwhile)
{
    struct voters voters;

    open_degraded(&voters, 0);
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

    open_degraded(&voters, 0);
    remove_child(&voters, 0);
    for (step = 1; step <= 2; step++) {
        CHECK_INT(quorum_run((struct quorum_request) { .op = Q_TRUNCATE, .bs = &voters.bs, .offset = step * LENGTH / 2 }), 0);
    }
    add_child(&voters, 0);
    heal_and_close(&voters);
}

TEST(stale_child_is_still_stale_after_a_close)
{
    struct voters voters;
    unsigned storing;

    for (storing = 2; storing <= 3; storing++) {
        open_degraded(&voters, storing);
        reopen(&voters, "children.0=disk1,children.1=disk0," FIFO);
        reopen(&voters, BOTH);
        CHECK_INT(warnings_reported(), 0);
        CHECK_TEXT(states(&voters), "disk0:resync:65536 disk1:in-sync:0 ");
        heal_and_close(&voters);
    }
}

TEST(stale_child_that_alone_stores_bitmaps_says_so_itself)
{
    struct voters voters;

    open_degraded(&voters, 1);
    reopen(&voters, BOTH);
    /* It has failed a moment ago, so nobody could rely on that. */
    CHECK_CONTAINS(warning_take(), "no child can store that");
    CHECK_TEXT(states(&voters), "disk0:resync:65536 disk1:in-sync:0 ");
    reopen(&voters, "children.0=disk1," FIFO);
    add_child(&voters, 0);
    CHECK_TEXT(states(&voters), "disk1:in-sync:0 disk0:resync:65536 ");
    heal_and_close(&voters);
}

TEST(close_warns_of_a_stale_child_if_no_child_stores_bitmaps)
{
    struct voters voters;
    const char *warning;

    open_degraded(&voters, 0);
    reopen(&voters, BOTH);
    warning = warning_take();
    CHECK_CONTAINS(warning, "children.0 (node 'disk0'), 'disk0', lacks 4096 bytes; no child can store that");
    CHECK_CONTAINS(warning, "qom-set /quorum/q resync");
    voters_close(&voters);
}

TEST(children_that_have_missed_neighbouring_sectors_keep_exact_records)
{
    struct voters voters;

    open_degraded(&voters, 3);
    voters_miss(&voters, 1, BYTES, 512);
    reopen(&voters, BOTH);
    CHECK_TEXT(states(&voters), "disk0:resync:4096 disk1:resync:512 ");
    heal_and_close(&voters);
}

TEST(child_that_is_left_out_of_an_open_goes_on_missing_writes)
{
    struct voters voters;

    open_degraded(&voters, 2);
    reopen(&voters, "children.0=disk1," FIFO);
    CHECK_CONTAINS(warning_take(), "'disk0' lacks 65536 bytes, and is not among the children");
    CHECK_INT(quorum_write_news(&voters.bs, 2 * 65536, BYTES), 0);
    reopen(&voters, BOTH);
    CHECK_TEXT(states(&voters), "disk0:resync:131072 disk1:in-sync:0 ");
    heal_and_close(&voters);
}

TEST(removed_child_that_was_replaced_is_forgotten_at_the_close)
{
    struct disk *copy = disk_new("copy", LENGTH);
    struct voters voters;

    open_degraded(&voters, 2);
    remove_child(&voters, 0);
    quorum.add_child(&voters.bs, &copy->bs, NULL);
    reopen(&voters, "children.0=disk1,children.1=copy," FIFO);
    CHECK_INT(warnings_reported() + voters.disk[1]->bitmap_count, 0);
    voters_close(&voters);
    disk_free(copy);
}

TEST(stale_child_is_found_under_another_file_name)
{
    struct voters voters;
    unsigned storing, is_swapped;

    for (storing = 2; storing <= 3; storing++) {
        for (is_swapped = 0; is_swapped < 2; is_swapped++) {
            open_degraded(&voters, storing);
            quorum.close(&voters.bs);
            voters.disk[0]->filename = is_swapped ? "disk1" : "moved";
            voters.disk[1]->filename = is_swapped ? "disk0" : NULL;
            CHECK_INT(quorum_open(&voters.bs, BOTH, NULL), 0);
            CHECK_CONTAINS(states(&voters), "disk0:resync:65536 disk1:in-sync:0 ");
            /* The record of a name that no child has stays, as that image may still come back. */
            heal_and_close_with(&voters, !is_swapped);
        }
    }
}

TEST(open_without_a_child_that_has_the_newest_data_warns)
{
    struct voters voters;

    open_degraded(&voters, 3);
    reopen(&voters, "children.0=disk0," FIFO);
    CHECK_CONTAINS(warning_take(), "no child is known to have the newest data of 65536 bytes");
    voters_close(&voters);
}

TEST(child_that_was_stale_at_the_open_before_a_crash_lacks_everything)
{
    struct voters voters;

    open_degraded(&voters, 2);
    quorum.close(&voters.bs);
    voters.disk[1]->bitmaps[0].is_inconsistent = true;
    CHECK_INT(quorum_open(&voters.bs, BOTH, NULL), 0);
    CHECK_TEXT(states(&voters), "disk0:resync:262144 disk1:in-sync:0 ");
    heal_and_close(&voters);
}

TEST(old_records_of_a_child_that_was_away_at_the_last_close_do_not_count)
{
    struct voters voters;

    open_degraded(&voters, 3);
    reopen(&voters, BOTH);
    disk_lose(voters.disk[1]);
    CHECK_INT(quorum_write_news(&voters.bs, 0, 65536), 0);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    reopen(&voters, BOTH);
    CHECK_TEXT(states(&voters), "disk0:in-sync:0 disk1:resync:65536 ");
    events_take();
    voters_close(&voters);
}

TEST(read_only_node_uses_the_records_and_leaves_them)
{
    struct voters voters;

    open_degraded(&voters, 2);
    quorum.close(&voters.bs);
    voters.bs.is_read_only = true;
    CHECK_INT(quorum_open(&voters.bs, BOTH, NULL), 0);
    CHECK_TEXT(states(&voters), "disk0:stale:65536 disk1:in-sync:0 ");
    voters.disk[1]->bitmaps[0].extents[0].bytes = LENGTH;
    reopen(&voters, BOTH);
    CHECK_INT(voters.disk[1]->bitmaps[0].extents[0].bytes, LENGTH);
    voters_close(&voters);
}

static void activate(struct voters *voters)
{
    voters->bs.inactive = false;
    CHECK_INT(quorum_run((struct quorum_request) { .op = Q_LENGTH, .bs = &voters->bs }), LENGTH);
}

TEST(target_of_a_migration_gets_the_records_when_it_becomes_active)
{
    struct voters voters;

    open_degraded(&voters, 2);
    CHECK_INT(qbr_quorum_inactivate(&voters.bs), 0);
    voters.bs.inactive = true;
    reopen(&voters, BOTH);
    CHECK_TEXT(states(&voters), "disk0:in-sync:0 disk1:in-sync:0 ");
    activate(&voters);
    CHECK_TEXT(states(&voters), "disk0:resync:65536 disk1:in-sync:0 ");
    heal_and_close(&voters);
}

TEST(source_of_a_migration_that_fails_keeps_its_exact_records)
{
    struct voters voters;

    open_degraded(&voters, 2);
    CHECK_INT(qbr_quorum_inactivate(&voters.bs), 0);
    voters.bs.inactive = true;
    activate(&voters);
    CHECK_TEXT(states(&voters), "disk0:failed:4096 disk1:in-sync:0 ");
    heal_and_close(&voters);
}

TEST(node_that_becomes_active_again_takes_the_records_of_the_process_in_between)
{
    struct voters voters;
    struct bitmap *bitmap;

    open_degraded(&voters, 2);
    CHECK_INT(qbr_quorum_inactivate(&voters.bs), 0);
    /* That process has resynced the write, and missed another one. */
    memcpy(voters.disk[0]->content, voters.disk[1]->content, LENGTH);
    disk_corrupt(voters.disk[0], 65536);
    bitmap = &voters.disk[1]->bitmaps[0];
    strcpy(bitmap->name, "quorum/99999999999/child/disk0");
    bitmap->extents[0] = (QbrExtent) { 65536, 512 };
    activate(&voters);
    CHECK_CONTAINS(states(&voters), ":512 disk1:in-sync:0 ");
    heal_and_close(&voters);
}

TEST(resync_that_was_requested_before_the_node_became_active_stays)
{
    struct voters voters;

    open_degraded(&voters, 2);
    quorum.close(&voters.bs);
    voters.bs.inactive = true;
    CHECK_INT(quorum_open(&voters.bs, BOTH, NULL), 0);
    qbr_quorum_request_resync(&voters.bs, "disk0", NULL);
    activate(&voters);
    CHECK_TEXT(states(&voters), "disk0:resync:262144 disk1:in-sync:0 ");
    heal_and_close(&voters);
}

TEST(what_the_resync_has_not_flushed_is_copied_again_after_a_migration)
{
    struct voters voters;

    open_degraded(&voters, 2);
    quorum_rounds(&voters.bs, 1);
    CHECK_TEXT(states(&voters), "disk0:resync:0 disk1:in-sync:0 ");
    CHECK_INT(qbr_quorum_inactivate(&voters.bs), 0);
    voters.bs.inactive = true;
    disk_corrupt(voters.disk[0], 0);
    reopen(&voters, BOTH);
    activate(&voters);
    heal_and_close(&voters);
}

TEST(bitmap_that_could_not_be_removed_after_the_resync_goes_at_the_close)
{
    struct voters voters;

    open_degraded(&voters, 2);
    reopen(&voters, BOTH);
    disk_fail(voters.disk[1], QBR_CHILD_FLUSH, EIO);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK_INT(voters.disk[1]->bitmap_count, 1);
    disk_fail(voters.disk[1], QBR_CHILD_FLUSH, 0);
    reopen(&voters, BOTH);
    CHECK_TEXT(states(&voters), "disk0:in-sync:0 disk1:in-sync:0 ");
    heal_and_close(&voters);
}

TEST(children_that_are_all_stale_after_a_crash_are_not_overwritten_until_the_operator_chooses)
{
    QEMUIOVector *qiov = qiov_flat(2 * BYTES);
    struct voters voters;
    unsigned i;

    open_degraded(&voters, 3);
    voters_miss(&voters, 1, BYTES, BYTES);
    quorum.close(&voters.bs);
    for (i = 0; i < 4; i++) {
        voters.disk[i / 2]->bitmaps[i % 2].is_inconsistent = true;
    }
    messages_forget();
    CHECK_INT(quorum_open(&voters.bs, "children.0=disk0,children.1=disk1,vote-threshold=#1,rewrite-corrupted=?on", NULL), 0);
    CHECK_CONTAINS(warning_take(), "no child is known to have all flushed data");
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK_INT(quorum_read(&voters.bs, 0, qiov), -EIO);
    CHECK(disk_has_news(voters.disk[1], 0, BYTES) && disk_has_news(voters.disk[0], BYTES, BYTES));
    CHECK_TEXT(states(&voters), "disk0:stale:262144 disk1:stale:262144 ");
    CHECK_TEXT(voters_resync(&voters, "source:disk1"), "");
    CHECK_TEXT(states(&voters), "disk0:resync:262144 disk1:resync:0 ");
    events_take();
    heal_and_close(&voters);
    qiov_free(qiov);
}

TEST(record_of_a_removed_child_stays_in_the_images_while_the_node_is_open)
{
    struct voters voters;

    open_degraded(&voters, 2);
    reopen(&voters, BOTH);
    remove_child(&voters, 0);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK_INT(voters.disk[1]->bitmap_count, 1);
    reopen(&voters, "children.0=disk1," FIFO);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK_INT(voters.disk[1]->bitmap_count, 1);
    add_child(&voters, 0);
    heal_and_close(&voters);
}

TEST(removal_of_a_stale_child_does_not_make_the_quorum_whole)
{
    struct voters voters;

    open_degraded(&voters, 0);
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
