/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Faults that last while the guest continues to write: a request takes no more CPU time late in the fault
 * than early.
 */

#include "quorum.h"

#include <stdio.h>
#include <stdlib.h>
#include <time.h>

#define SECTOR 512
/* A window has that many batches, and a batch that many writes. */
#define WINDOWS 40
#define BATCHES 5
#define WRITES 20
#define LENGTH (WINDOWS * BATCHES * WRITES * 2 * SECTOR)
/* Far above the noise, and below what even a quick pass over all earlier writes adds. */
#define MAX_GROWTH 5

/*
 * The errno with which a child fails all writes, and all flushes; 0 if it does them. A stale child lacks the
 * whole disk.
 */
struct fault {
    int write, flush;
    bool is_stale;
};

static double cpu_time(void)
{
    struct timespec now;

    clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

/*
 * The CPU time of the window's fastest batch, which other processes have disturbed least. No two writes are
 * adjacent.
 */
static double run_window(struct voters *voters, unsigned window, bool flushes)
{
    int64_t offset = (int64_t)window * BATCHES * WRITES * 2 * SECTOR;
    double fastest = 0;

    for (unsigned batch = 0; batch < BATCHES; batch++) {
        double began = cpu_time(), seconds;

        for (unsigned i = 0; i < WRITES; i++, offset += 2 * SECTOR) {
            quorum_write_news(&voters->bs, offset, SECTOR);
            if (flushes) {
                quorum_flush(&voters->bs);
            }
            events_take();
        }
        seconds = cpu_time() - began;
        fastest = batch && fastest < seconds ? fastest : seconds;
    }
    return fastest;
}

static void make_members(struct voters *voters)
{
    char options[200];

    quorum.close(&voters->bs);
    snprintf(options, sizeof(options),
             "children.0=disk0,children.1=disk1,children.2=disk2,vote-threshold=#2,superblock=create,"
             "superblock-size=%u",
             LENGTH);
    CHECK_INT(quorum_open(&voters->bs, options, NULL), 0);
    /* The one chunk gets its mark. */
    CHECK_INT(quorum_write_news(&voters->bs, 0, SECTOR), 0);
}

static void check_cost_of(bool are_members, const struct fault faults[3], bool flushes)
{
    struct voters voters;
    double first;

    voters_open(&voters, 3, LENGTH + are_members * DATA_OFFSET, "vote-threshold=#2");
    if (are_members) {
        make_members(&voters);
    }
    for (unsigned i = 0; i < 3; i++) {
        if (faults[i].is_stale) {
            CHECK_TEXT(voters_resync(&voters, voters.disk[i]->name), "");
        }
        disk_fail(voters.disk[i], QBR_CHILD_WRITE, faults[i].write);
        disk_fail(voters.disk[i], QBR_CHILD_FLUSH, faults[i].flush);
    }
    first = run_window(&voters, 0, flushes);
    for (unsigned window = 1; window < WINDOWS; window++) {
        double growth = run_window(&voters, window, flushes) / first;

        if (growth > MAX_GROWTH) {
            test_fail(__FILE__, __LINE__, "after %u writes, a request takes %.1f times the CPU time",
                      window * BATCHES * WRITES, growth);
        }
    }
    if (are_members) {
        quorum.close(&voters.bs);
        messages_forget();
        events_take();
        for (unsigned i = 0; i < 3; i++) {
            disk_free(voters.disk[i]);
        }
    } else {
        if (faults[0].flush == EIO) {
            CHECK_CONTAINS(warning_take(), "may be lost");
        }
        voters_close(&voters);
    }
}

static void check_cost_is_constant(const struct fault faults[3], bool flushes)
{
    check_cost_of(false, faults, flushes);
    check_cost_of(true, faults, flushes);
}

static int compare_times(const void *one, const void *other)
{
    double difference = *(const double *)one - *(const double *)other;

    return (difference > 0) - (difference < 0);
}

/* The median, as the kernel's account of so short a time can be too low as well as too high. */
static double time_of_status(struct voters *voters)
{
    double times[BATCHES * WRITES];

    for (unsigned i = 0; i < BATCHES * WRITES; i++) {
        double began = cpu_time();

        quorum_query(&voters->bs);
        times[i] = cpu_time() - began;
    }
    qsort(times, BATCHES * WRITES, sizeof(*times), compare_times);
    return times[BATCHES * WRITES / 2];
}

/* Each round of the resync publishes the status. */
TEST(cost_of_the_status_stays_constant_while_one_child_fails_writes)
{
    struct voters voters;
    double first;

    voters_open(&voters, 3, LENGTH, "vote-threshold=#2");
    disk_fail(voters.disk[2], QBR_CHILD_WRITE, EIO);
    run_window(&voters, 0, false);
    first = time_of_status(&voters);
    for (unsigned window = 1; window < WINDOWS; window++) {
        run_window(&voters, window, false);
    }
    CHECK(time_of_status(&voters) < MAX_GROWTH * first);
    voters_close(&voters);
}

TEST(cost_stays_constant_while_all_children_fail_writes)
{
    check_cost_is_constant((struct fault[]) { { .write = EIO }, { .write = EIO }, { .write = EIO } }, false);
}

TEST(cost_stays_constant_while_only_one_child_does_writes)
{
    check_cost_is_constant((struct fault[]) { { .write = EIO }, { .write = EIO }, { 0 } }, false);
}

TEST(cost_stays_constant_while_only_a_stale_child_does_writes)
{
    check_cost_is_constant((struct fault[]){ { .write = EIO }, { .write = EIO }, { .is_stale = true } },
                           false);
}

TEST(cost_stays_constant_while_one_child_has_no_space_for_flushes)
{
    check_cost_is_constant((struct fault[]) { { .flush = ENOSPC }, { 0 }, { 0 } }, true);
}

TEST(cost_stays_constant_while_two_children_have_no_space_for_flushes)
{
    check_cost_is_constant((struct fault[]) { { .flush = ENOSPC }, { .flush = ENOSPC }, { 0 } }, true);
}

TEST(cost_stays_constant_while_no_child_has_space_for_flushes)
{
    check_cost_is_constant((struct fault[]){ { .flush = ENOSPC }, { .flush = ENOSPC }, { .flush = ENOSPC } },
                           true);
}

TEST(cost_stays_constant_while_two_members_have_no_space_for_flushes_and_one_is_stale)
{
    check_cost_of(true, (struct fault[]){ { .flush = ENOSPC }, { .flush = ENOSPC }, { .is_stale = true } },
                  true);
}

/* Members get all kept writes again before each of these flushes. */
TEST(cost_stays_constant_while_each_flush_loses_the_caches_of_all_plain_children)
{
    check_cost_of(false, (struct fault[]) { { .flush = EIO }, { .flush = EIO }, { .flush = EIO } }, true);
}
