/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Thin disks: the resync and the scrub don't read holes, and a discard makes them. */

#include "quorum.h"

#include "../host/clock.h"

#define KIB (1 << 10)
#define MIB (1 << 20)
#define LENGTH (48 * MIB)
#define MAJORITY "vote-threshold=#2"
#define ENOUGH 200

static const int64_t extents[] = { 0, 5 * MIB + 512, LENGTH - 4 * KIB };

static void forget_calls(struct voters *voters)
{
    for (unsigned i = 0; i < voters->count; i++) {
        memset(voters->disk[i]->calls, 0, sizeof(voters->disk[i]->calls));
    }
}

/* Children that have holes but for the extents. */
static void open_thin(struct voters *voters, bool is_set)
{
    (is_set ? voters_open_set : voters_open_nbd)(voters, 3, LENGTH, MAJORITY);
    for (unsigned i = 0; i < voters->count; i++) {
        memset(voters->disk[i]->content + voters->offset, 0, LENGTH);
        voters->disk[i]->tells_zeroes = true;
    }
    for (unsigned i = 0; i < 3; i++) {
        CHECK_INT(quorum_write_news(&voters->bs, extents[i], 4 * KIB), 0);
    }
    CHECK_INT(quorum_flush(&voters->bs), 0);
    forget_calls(voters);
}

static void heal(struct voters *voters)
{
    CHECK(quorum_rounds(&voters->bs, ENOUGH) < ENOUGH);
    CHECK(voters_agree(voters));
}

static void end(struct voters *voters)
{
    messages_forget();
    events_take();
    voters_close(voters);
}

/* The last child has @byte all over, and is to be overwritten. */
static void begin_refill(struct voters *voters, int byte)
{
    open_thin(voters, false);
    memset(voters->disk[2]->content, byte, LENGTH);
    CHECK_TEXT(voters_resync(voters, "children.2"), "");
}

static void end_refill(struct voters *voters)
{
    heal(voters);
    for (unsigned i = 0; i < 3; i++) {
        CHECK(disk_has_news(voters->disk[2], extents[i], 4 * KIB));
    }
}

TEST(resync_of_a_blank_child_neither_reads_nor_writes_holes)
{
    struct voters voters;

    begin_refill(&voters, 0);
    end_refill(&voters);
    CHECK_INT(voters.disk[0]->calls[QBR_CHILD_READ], 3);
    CHECK_INT(voters.disk[2]->calls[QBR_CHILD_WRITE_ZEROES], 0);
    end(&voters);
}

TEST(resync_zeroes_old_data_in_holes_quickly_or_slowly)
{
    for (unsigned is_slow = 0; is_slow < 2; is_slow++) {
        struct voters voters;

        begin_refill(&voters, 7);
        voters.disk[2]->zero_alignment = is_slow ? 7 * MIB : 1;
        end_refill(&voters);
        CHECK_INT(voters.disk[0]->calls[QBR_CHILD_READ], 3);
        CHECK(voters.disk[2]->calls[QBR_CHILD_WRITE_ZEROES] < (is_slow ? 20 : 10));
        end(&voters);
    }
}

TEST(resync_does_not_zero_what_the_guest_has_written_to_a_hole_meanwhile)
{
    for (unsigned queries = 0; queries < 2; queries++) {
        struct quorum_request *round;
        struct voters voters;
        /* Only the second query of a hole goes to the target. */
        struct disk *held;

        begin_refill(&voters, 7);
        held = voters.disk[2 * queries];
        disk_mode(held, QBR_CHILD_BLOCK_STATUS, DISK_WHEN_RELEASED);
        round = quorum_start_round(loop_default(), &voters.bs);
        disk_wait_held(held, QBR_CHILD_BLOCK_STATUS, 1);
        CHECK_INT(quorum_write_news(&voters.bs, 2 * MIB, 4 * KIB), 0);
        disk_release(held, QBR_CHILD_BLOCK_STATUS);
        quorum_finish(round);
        end_refill(&voters);
        CHECK(disk_has_news(voters.disk[2], 2 * MIB, 4 * KIB));
        end(&voters);
    }
}

TEST(resync_reads_a_source_that_always_fails_its_block_status)
{
    struct voters voters;

    begin_refill(&voters, 7);
    disk_fail(voters.disk[0], QBR_CHILD_BLOCK_STATUS, EIO);
    end_refill(&voters);
    end(&voters);
}

TEST(resync_skips_holes_again_after_an_outage_of_a_source)
{
    struct voters voters;

    begin_refill(&voters, 7);
    /* The queries of all stripes are in flight together, and meet one outage. */
    disk_mode(voters.disk[0], QBR_CHILD_BLOCK_STATUS, DISK_NEXT_TURN);
    disk_fail_some(voters.disk[0], QBR_CHILD_BLOCK_STATUS, 0, 16, EIO);
    end_refill(&voters);
    CHECK(voters.disk[1]->calls[QBR_CHILD_READ] < 16);
    end(&voters);
}

TEST(scrub_skips_common_holes_and_repairs_a_child_that_has_data_in_one)
{
    struct reports reports;
    struct voters voters;

    open_thin(&voters, false);
    disk_corrupt(voters.disk[1], 20 * MIB);
    /* And one that has a hole in the place of data. */
    memset(voters.disk[0]->content, 0, 4 * KIB);
    qbr_quorum_request_scrub(&voters.bs, "repair", NULL);
    heal(&voters);
    qbr_quorum_query_scrub(&voters.bs, &reports, NULL);
    CHECK_CONTAINS(reports.text, "differing=4608 repaired=4608 undecided=0 unchecked=0");
    CHECK(disk_has_news(voters.disk[0], 0, 4 * KIB) && voters.disk[2]->calls[QBR_CHILD_READ] <= 6);
    end(&voters);
}

TEST(scrub_waits_for_a_child_whose_outage_a_block_status_has_met)
{
    /* The first round begins with a survey, and the second one has only a hole. */
    for (unsigned rounds = 0; rounds < 2; rounds++) {
        struct reports reports;
        struct voters voters;

        open_thin(&voters, false);
        disk_corrupt(voters.disk[2], 512);
        disk_corrupt(voters.disk[2], 2 * MIB);
        qbr_quorum_set_resync_speed(&voters.bs, 8 * MIB, NULL);
        qbr_quorum_request_scrub(&voters.bs, "check", NULL);
        quorum_rounds(&voters.bs, rounds);
        disk_crash(voters.disk[2], false);
        quorum_rounds(&voters.bs, 5);
        disk_restart(voters.disk[2]);
        CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
        qbr_quorum_query_scrub(&voters.bs, &reports, NULL);
        CHECK_CONTAINS(reports.text, "differing=1024 repaired=0 undecided=0 unchecked=0");
        end(&voters);
    }
}

static int64_t discard(struct voters *voters, int64_t offset, int64_t bytes)
{
    return quorum_run(
        (struct quorum_request) { .op = Q_DISCARD, .bs = &voters->bs, .offset = offset, .bytes = bytes });
}

TEST(discard_zeroes_only_what_all_members_have_allocated)
{
    struct voters voters;

    open_thin(&voters, true);
    /* The sectors at the ends are only partly discarded. */
    CHECK_INT(discard(&voters, 1, LENGTH - 2), 0);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE_ZEROES), 9);
    CHECK_INT(voters.disk[0]->last[QBR_CHILD_WRITE_ZEROES].flags, QBR_REQ_MAY_UNMAP);
    CHECK(disk_has_news(voters.disk[0], DATA_OFFSET, 512) && !voters.disk[0]->content[DATA_OFFSET + 512]);
    CHECK(voters.disk[0]->content[DATA_OFFSET + LENGTH - 512] && voters_agree(&voters));
    end(&voters);
}

TEST(member_that_has_missed_a_discard_gets_its_zeroes)
{
    struct voters voters;

    open_thin(&voters, true);
    disk_fail_some(voters.disk[1], QBR_CHILD_WRITE_ZEROES, 0, 1, EIO);
    CHECK_INT(discard(&voters, 0, LENGTH), 0);
    heal(&voters);
    CHECK(!voters.disk[1]->content[DATA_OFFSET]);
    end(&voters);
}

TEST(discard_within_a_drain_frees_space)
{
    struct quorum_request *request;
    struct voters voters;

    open_thin(&voters, true);
    voters.bs.draining = true;
    request = quorum_start(loop_default(),
                           (struct quorum_request) { .op = Q_DISCARD, .bs = &voters.bs, .bytes = LENGTH });
    CHECK_INT(quorum_finish(request), 0);
    voters.bs.draining = false;
    CHECK(voters_calls(&voters, QBR_CHILD_WRITE_ZEROES) > 3);
    CHECK(voters_agree(&voters));
    end(&voters);
}

/* Discards an extent within a drain, on members that take 1.5 s. Returns whether they have got zeroes. */
static bool frees_slowly(struct voters *voters, int64_t offset)
{
    struct quorum_request *request;
    unsigned calls = voters_calls(voters, QBR_CHILD_WRITE_ZEROES);

    disk_mode(voters->disk[0], QBR_CHILD_WRITE_ZEROES, DISK_WHEN_RELEASED);
    request = quorum_start(loop_main(), (struct quorum_request) { .op = Q_DISCARD, .bs = &voters->bs,
                                                                  .offset = offset, .bytes = 4 * KIB });
    loop_main_turn();
    clock_pass(request->has_ended ? 0 : 1.5);
    disk_release(voters->disk[0], QBR_CHILD_WRITE_ZEROES);
    loop_main_turn();
    CHECK_INT(quorum_finish(request), 0);
    return voters_calls(voters, QBR_CHILD_WRITE_ZEROES) > calls;
}

TEST(discards_within_one_drain_share_their_time)
{
    struct voters voters;

    open_thin(&voters, true);
    voters.bs.draining = true;
    CHECK(frees_slowly(&voters, extents[0]) && frees_slowly(&voters, extents[1]));
    CHECK(!frees_slowly(&voters, extents[2]));
    voters.bs.draining = false;
    quorum_probe(&voters.bs);
    voters.bs.draining = true;
    CHECK(frees_slowly(&voters, extents[2]));
    voters.bs.draining = false;
    end(&voters);
}

TEST(drain_waits_for_only_one_step_of_a_discard)
{
    struct quorum_request *request;
    struct voters voters;

    open_thin(&voters, true);
    disk_mode(voters.disk[0], QBR_CHILD_WRITE_ZEROES, DISK_WHEN_RELEASED);
    request = quorum_start(loop_default(),
                           (struct quorum_request) { .op = Q_DISCARD, .bs = &voters.bs, .bytes = LENGTH });
    disk_wait_held(voters.disk[0], QBR_CHILD_WRITE_ZEROES, 1);
    voters.bs.draining = true;
    disk_release(voters.disk[0], QBR_CHILD_WRITE_ZEROES);
    CHECK_INT(quorum_finish(request), 0);
    voters.bs.draining = false;
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE_ZEROES), 3);
    CHECK(voters_agree(&voters));
    end(&voters);
}

TEST(discards_end_on_members_that_never_report_a_hole)
{
    struct voters voters;

    voters_open_set(&voters, 3, LENGTH, MAJORITY);
    CHECK_INT(discard(&voters, 0, LENGTH), 0);
    CHECK_INT(discard(&voters, 0, LENGTH), 0);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE_ZEROES), 3);
    CHECK(voters_agree(&voters));
    end(&voters);
}

TEST(plain_children_get_no_discard)
{
    struct voters voters;

    open_thin(&voters, false);
    CHECK_INT(discard(&voters, 0, LENGTH), 0);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE_ZEROES), 0);
    end(&voters);
}
