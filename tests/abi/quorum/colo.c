/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A quorum on the primary of COLO: no checkpoint lacks a write, and a secondary that has failed is left
 * alone.
 */

#include "quorum.h"

#include <stdio.h>

#define BYTES 4096
#define LENGTH 65536
#define COLO "vote-threshold=#1,read-pattern=fifo"

/* The message of an error, which is freed; empty for NULL. */
static const char *text_of(Error *error)
{
    static char text[400];

    snprintf(text, sizeof(text), "%s", error ? error->message : "");
    error_free(error);
    return text;
}

static const char *start(struct voters *voters, unsigned mode)
{
    Error *error = NULL;

    qbr_quorum_start_replication(&voters->bs, mode, &error);
    return text_of(error);
}

static const char *checkpoint(struct voters *voters)
{
    Error *error = NULL;

    qbr_quorum_check_replication(&voters->bs, &error);
    return text_of(error);
}

static void open_primary(struct voters *voters)
{
    voters_open(voters, 2, LENGTH, COLO);
    CHECK_TEXT(start(voters, QBR_REPLICATION_PRIMARY), "");
    CHECK_TEXT(checkpoint(voters), "");
}

TEST(quorum_refuses_checkpoints_after_the_secondary_has_missed_a_write)
{
    struct voters voters;

    open_primary(&voters);
    voters_miss(&voters, 1, 0, BYTES);
    CHECK_CONTAINS(checkpoint(&voters),
                   "the secondary has missed writes: children.1 (node 'disk1'): Input/output error");
    voters_close(&voters);
}

TEST(quorum_refuses_checkpoints_after_the_secondary_has_failed_a_flush)
{
    struct voters voters;

    open_primary(&voters);
    disk_fail_some(voters.disk[1], QBR_CHILD_FLUSH, 0, 1, EIO);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_CONTAINS(checkpoint(&voters), "the secondary has missed writes");
    events_take();
    voters_close(&voters);
}

TEST(quorum_refuses_checkpoints_from_the_removal_of_the_secondary_to_the_stop)
{
    struct voters voters;

    open_primary(&voters);
    quorum.del_child(&voters.bs, voters.bs.children[1], NULL);
    CHECK_CONTAINS(checkpoint(&voters), "its child was removed");
    qbr_quorum_stop_replication(&voters.bs);
    CHECK_TEXT(checkpoint(&voters), "");
    quorum.add_child(&voters.bs, &voters.disk[1]->bs, NULL);
    CHECK_TEXT(start(&voters, QBR_REPLICATION_PRIMARY), "");
    CHECK_TEXT(checkpoint(&voters), "");
    voters_close(&voters);
}

TEST(child_that_is_added_while_colo_runs_is_a_secondary)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, COLO);
    quorum.del_child(&voters.bs, voters.bs.children[1], NULL);
    CHECK_TEXT(start(&voters, QBR_REPLICATION_PRIMARY), "");
    quorum.add_child(&voters.bs, &voters.disk[1]->bs, NULL);
    voters_miss(&voters, 1, 0, BYTES);
    CHECK_CONTAINS(checkpoint(&voters), "the secondary has missed writes");
    voters_close(&voters);
}

TEST(quorum_allows_checkpoints_after_the_disk_of_the_primary_has_missed_a_write)
{
    struct voters voters;

    open_primary(&voters);
    voters_miss(&voters, 0, 0, BYTES);
    CHECK_TEXT(checkpoint(&voters), "");
    voters_close(&voters);
}

TEST(secondary_that_has_failed_gets_no_request_also_after_the_stop)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    open_primary(&voters);
    voters_miss(&voters, 1, 0, BYTES);
    qbr_quorum_stop_replication(&voters.bs);
    CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
    CHECK_TEXT(events_take(), "bad(write,disk1,EIO,8+8) ");
    disk_fail(voters.disk[0], QBR_CHILD_READ, EIO);
    CHECK_INT(quorum_read(&voters.bs, 2 * BYTES, qiov), -EIO);
    CHECK(disk_is_intact(voters.disk[1], 0, LENGTH));
    CHECK_INT(voters.disk[1]->calls[QBR_CHILD_READ], 0);
    events_take();
    voters_close(&voters);
    qiov_free(qiov);
}

TEST(secondary_that_has_failed_its_first_read_gets_no_request)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    voters_open(&voters, 2, LENGTH, COLO);
    quorum.del_child(&voters.bs, voters.bs.children[1], NULL);
    quorum.add_child(&voters.bs, &voters.disk[1]->bs, NULL);
    CHECK_TEXT(start(&voters, QBR_REPLICATION_PRIMARY), "");
    disk_fail(voters.disk[1], QBR_CHILD_READ, EIO);
    CHECK_INT(quorum_write(&voters.bs, 0, qiov), 0);
    disk_fail(voters.disk[1], QBR_CHILD_READ, 0);
    disk_fail(voters.disk[0], QBR_CHILD_WRITE, ENOSPC);
    quorum_write_news(&voters.bs, 0, BYTES);
    CHECK(disk_is_intact(voters.disk[1], 0, LENGTH));
    CHECK_CONTAINS(checkpoint(&voters), "the secondary has missed writes");
    events_take();
    voters_close(&voters);
    qiov_free(qiov);
}

TEST(secondary_that_has_missed_a_write_is_not_resynced)
{
    struct voters voters;
    Error *error = NULL;

    open_primary(&voters);
    voters_miss(&voters, 1, 0, BYTES);
    qbr_quorum_stop_replication(&voters.bs);
    CHECK_INT(quorum_rounds(&voters.bs, 10), 1);
    CHECK_CONTAINS(warning_take(), "is degraded");
    qbr_quorum_request_resync(&voters.bs, "children.1", &error);
    CHECK_CONTAINS(text_of(error), "leads to a secondary");
    CHECK(disk_is_intact(voters.disk[1], 0, LENGTH));
    voters_close(&voters);
}

TEST(secondary_is_not_resynced_after_it_was_removed_or_the_node_was_closed)
{
    struct voters voters;
    unsigned is_closed;

    for (is_closed = 0; is_closed < 2; is_closed++) {
        open_primary(&voters);
        voters_miss(&voters, 1, 0, BYTES);
        qbr_quorum_stop_replication(&voters.bs);
        if (is_closed) {
            quorum.close(&voters.bs);
            CHECK_CONTAINS(warning_take(), "it is a secondary of COLO");
            CHECK_INT(quorum_open(&voters.bs, "children.0=disk0,children.1=disk1," COLO, NULL), 0);
        } else {
            quorum.del_child(&voters.bs, voters.bs.children[1], NULL);
            quorum.add_child(&voters.bs, &voters.disk[1]->bs, NULL);
        }
        quorum_rounds(&voters.bs, 10);
        CHECK(disk_is_intact(voters.disk[1], 0, LENGTH));
        voters_close(&voters);
    }
}

TEST(secondary_that_differs_is_not_repaired)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;

    voters_open(&voters, 3, LENGTH, "vote-threshold=#1,rewrite-corrupted=?on");
    CHECK_TEXT(start(&voters, QBR_REPLICATION_PRIMARY), "");
    disk_corrupt(voters.disk[1], 0);
    CHECK_INT(quorum_read(&voters.bs, 0, qiov), 0);
    CHECK_INT(voters.disk[1]->repairs, 0);
    events_take();
    voters_close(&voters);
    qiov_free(qiov);
}

TEST(quorum_refuses_to_start_colo_with_a_secondary_that_lacks_a_write)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, COLO);
    voters_miss(&voters, 1, 0, BYTES);
    CHECK_CONTAINS(start(&voters, QBR_REPLICATION_PRIMARY),
                   "can't start as primary: the secondary has missed writes: children.1");
    voters_close(&voters);
}

TEST(quorum_starts_colo_with_a_replication_node_that_has_refused_writes_before)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, COLO);
    voters.disk[1]->is_replication = true;
    voters_miss(&voters, 1, 0, BYTES);
    CHECK_TEXT(start(&voters, QBR_REPLICATION_PRIMARY), "");
    CHECK_TEXT(checkpoint(&voters), "");
    voters_close(&voters);
}

TEST(quorum_ignores_colo_on_a_secondary_and_with_a_threshold_above_one)
{
    struct voters voters;
    unsigned mode;

    for (mode = QBR_REPLICATION_PRIMARY; mode <= QBR_REPLICATION_SECONDARY; mode++) {
        voters_open(&voters, 3, LENGTH, mode == QBR_REPLICATION_PRIMARY ? "vote-threshold=#2" : COLO);
        CHECK_TEXT(start(&voters, mode), "");
        voters_miss(&voters, 1, 0, BYTES);
        CHECK_TEXT(checkpoint(&voters), "");
        voters_close(&voters);
    }
}
