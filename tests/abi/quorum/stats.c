/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What a quorum tells `qemu-block-rs top` of its children. */

#include "../stats.h"
#include "quorum.h"

enum { BLOCK = 4096, LENGTH = 1 << 20 };

TEST(quorum_stats_count_the_operations_of_each_child)
{
    struct voters voters;
    uint64_t before;
    unsigned i;

    voters_open(&voters, 3, LENGTH, "vote-threshold=2");
    CHECK_INT(quorum_write_news(&voters.bs, 0, BLOCK), 0);
    before = stats_now()->totals.children[0].ended;
    CHECK_INT(quorum_write_news(&voters.bs, 0, BLOCK), 0);
    CHECK_INT(stats_ended(STATS_WRITE), 2);
    for (i = 0; i < 3; i++) {
        CHECK(stats_now()->totals.children[i].begun == before + 1 &&
              stats_now()->totals.children[i].ended == before + 1);
    }
    CHECK_TEXT(stats_now()->children[2].node, "disk2");
    CHECK_TEXT(stats_now()->children[3].state, "");
    CHECK_INT(stats_now()->degraded, 0);
    voters_close(&voters);
}

TEST(quorum_stats_show_what_a_child_lacks)
{
    struct voters voters;

    voters_open(&voters, 3, LENGTH, "vote-threshold=2");
    disk_fail(voters.disk[1], QBR_CHILD_WRITE, EIO);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BLOCK), 0);
    events_take();
    CHECK_INT(quorum_rounds(&voters.bs, 1), 1);
    CHECK_INT(stats_now()->children[1].missing_bytes, BLOCK);
    CHECK_INT(stats_now()->children[0].missing_bytes, 0);
    CHECK_INT(stats_now()->degraded, 1);
    events_take();
    messages_forget();
    voters_close(&voters);
}
