/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Servers that restart, sectors that can't be read, and several faults at once: no good data is overwritten.
 */

#include "quorum.h"

#define BYTES 4096
#define LENGTH 65536
#define MIB (1 << 20)
#define MAJORITY "vote-threshold=#2"
#define FIFO "vote-threshold=#1,read-pattern=fifo"
#define ENOUGH 200
/* A timeout of 1 s in ticks. The first tick after the last answer doesn't count. */
#define TIMEOUT 11

/* Children on servers with caches. */
static void open_servers(struct voters *voters, unsigned count, int64_t length, const char *options)
{
    unsigned i;

    voters_open_nbd(voters, count, length, options);
    for (i = 0; i < count; i++) {
        disk_add_cache(voters->disk[i]);
    }
}

static void open_members(struct voters *voters, unsigned count, int64_t length, const char *options)
{
    setenv("QBR_QUORUM_TIMEOUT", "1", 1);
    voters_open_set(voters, count, length, options);
    for (unsigned i = 0; i < count; i++) {
        disk_add_cache(voters->disk[i]);
    }
}

/* The server loses its cache, and is back before the next request. */
static void restart(struct disk *disk)
{
    disk_crash(disk, true);
    disk_restart(disk);
}

static const char *states(struct voters *voters)
{
    return quorum_query(&voters->bs)->text;
}

/* The result of a read; with 0 the data must be news. */
static int64_t read_news(struct voters *voters, int64_t offset)
{
    QEMUIOVector *qiov = qiov_flat(BYTES), *news = qiov_of_news(BYTES);
    int64_t ret = quorum_read(&voters->bs, offset, qiov);

    CHECK(ret || !memcmp(qiov->iov[0].iov_base, news->iov[0].iov_base, BYTES));
    qiov_free(qiov);
    qiov_free(news);
    return ret;
}

static int64_t read_old(struct voters *voters, int64_t offset, size_t bytes)
{
    QEMUIOVector *qiov = qiov_flat(bytes);
    int64_t ret = quorum_read(&voters->bs, offset, qiov);

    CHECK(ret || qiov_is_intact(qiov, offset));
    qiov_free(qiov);
    return ret;
}

static struct quorum_request *start(struct voters *voters, enum quorum_op op, int64_t offset,
                                    QEMUIOVector *qiov)
{
    struct quorum_request *rq = quorum_start(loop_main(), (struct quorum_request) {
        .op = op, .bs = &voters->bs, .offset = offset, .bytes = BYTES, .qiov = qiov });

    loop_main_turn();
    return rq;
}

static int64_t finish(struct quorum_request *rq)
{
    loop_main_turn();
    CHECK(rq->has_ended);
    return quorum_finish(rq);
}

static void end(struct voters *voters)
{
    messages_forget();
    events_take();
    voters_close(voters);
}

static void heal_and_end(struct voters *voters)
{
    CHECK(quorum_rounds(&voters->bs, ENOUGH) < ENOUGH);
    CHECK(voters_agree(voters));
    CHECK_CONTAINS(info_wait(infos_reported() - 1), "is whole again");
    CHECK_INT(quorum_flush(&voters->bs), 0);
    end(voters);
}

/* --- A server restarts ---------------------------------------------------------------------------------- */

TEST(any_failed_operation_of_a_server_counts_as_the_loss_of_its_unflushed_writes)
{
    static const enum quorum_op ops[] = { Q_READ, Q_WRITE, Q_ZERO, Q_FLUSH, Q_STATUS };
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;
    int64_t reach;
    unsigned i;

    for (i = 0; i < sizeof(ops) / sizeof(ops[0]); i++) {
        open_servers(&voters, 2, LENGTH, FIFO);
        CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
        restart(voters.disk[0]);
        CHECK(quorum_run((struct quorum_request){ .op = ops[i],
                                                  .bs = &voters.bs,
                                                  .offset = 2 * BYTES,
                                                  .bytes = BYTES,
                                                  .qiov = qiov,
                                                  .pnum = &reach }) >= 0);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        CHECK_INT(read_news(&voters, 0), 0);
        heal_and_end(&voters);
    }
    qiov_free(qiov);
}

TEST(failure_counts_although_its_request_still_waits_for_another_child)
{
    struct quorum_request *zeroes;
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    restart(voters.disk[0]);
    disk_mode(voters.disk[1], QBR_CHILD_WRITE_ZEROES, DISK_WHEN_RELEASED);
    zeroes = start(&voters, Q_ZERO, 2 * BYTES, NULL);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_INT(read_news(&voters, 0), 0);
    disk_release(voters.disk[1], QBR_CHILD_WRITE_ZEROES);
    CHECK_INT(finish(zeroes), 0);
    heal_and_end(&voters);
}

static void check_read_is_repeated(bool misses_a_write)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct quorum_request *read;
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    restart(voters.disk[0]);
    /* The read waits for the new connection, which the flush makes necessary. */
    disk_mode(voters.disk[0], QBR_CHILD_READ, DISK_WHEN_RELEASED);
    read = start(&voters, Q_READ, 0, qiov);
    if (misses_a_write) {
        voters.disk[0]->has_lost_connection = false;
        disk_fail_some(voters.disk[0], QBR_CHILD_WRITE, 0, 1, ENOSPC);
        CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
        voters.disk[0]->has_lost_connection = true;
    }
    CHECK_INT(quorum_flush(&voters.bs), 0);
    disk_release(voters.disk[0], QBR_CHILD_READ);
    CHECK_INT(finish(read), 0);
    CHECK(!memcmp(qiov->iov[0].iov_base, voters.disk[1]->content, BYTES));
    heal_and_end(&voters);
    qiov_free(qiov);
}

TEST(read_is_repeated_if_its_child_turns_out_to_have_lost_the_data)
{
    check_read_is_repeated(false);
}

TEST(read_is_repeated_also_if_its_child_has_missed_a_later_write_before_the_loss)
{
    check_read_is_repeated(true);
}

TEST(reset_of_all_connections_fails_one_flush_with_a_warning_and_needs_no_operator)
{
    static const char *const options[] = { FIFO, "vote-threshold=#1,rewrite-corrupted=?on", MAJORITY };
    struct voters voters;

    for (unsigned i = 0; i < 3; i++) {
        open_servers(&voters, 2, LENGTH, options[i]);
        CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
        voters.disk[0]->has_lost_connection = voters.disk[1]->has_lost_connection = true;
        CHECK_INT(quorum_flush(&voters.bs), -EIO);
        CHECK_CONTAINS(warning_take(), "the last writes to 4096 bytes from offset 4096 on may be lost");
        CHECK_INT(quorum_flush(&voters.bs), 0);
        CHECK_INT(read_news(&voters, BYTES), 0);
        CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
        CHECK_TEXT(states(&voters), "disk0:assumed-equal:0 disk1:assumed-equal:0 ");
        end(&voters);
    }
}

TEST(server_that_may_have_crashed_unnoticed_does_not_overwrite_one_whose_connection_was_reset)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    quorum.close(&voters.bs);
    voters.disk[1]->is_on_gluster = true;
    CHECK_INT(quorum_open(&voters.bs, "children.0=disk0,children.1=disk1," FIFO, NULL), 0);
    CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
    restart(voters.disk[1]);
    voters.disk[1]->has_lost_connection = false;
    voters.disk[0]->has_lost_connection = true;
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK_INT(read_news(&voters, BYTES), 0);
    end(&voters);
}

TEST(bad_sector_of_the_only_child_fails_no_other_request)
{
    static const enum quorum_op ops[] = { Q_WRITE, Q_FLUSH };
    static const QbrChildOp as_child[] = { QBR_CHILD_WRITE, QBR_CHILD_FLUSH };
    QEMUIOVector *news = qiov_of_news(BYTES);
    struct quorum_request *rq;
    struct voters voters;

    for (unsigned i = 0; i < 2; i++) {
        open_servers(&voters, 1, LENGTH, FIFO);
        voters.disk[0]->bad_bytes = 512;
        CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
        disk_mode(voters.disk[0], as_child[i], DISK_WHEN_RELEASED);
        rq = start(&voters, ops[i], BYTES, news);
        CHECK_INT(read_old(&voters, 0, BYTES), -EIO);
        disk_release(voters.disk[0], as_child[i]);
        CHECK_INT(finish(rq), 0);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        CHECK_INT(read_news(&voters, BYTES), 0);
        end(&voters);
    }
    qiov_free(news);
}

TEST(server_that_has_crashed_is_outvoted_by_servers_whose_connections_were_reset)
{
    struct voters voters;

    for (unsigned crashed = 0; crashed < 3; crashed++) {
        open_servers(&voters, 3, LENGTH, MAJORITY);
        CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
        restart(voters.disk[crashed]);
        for (unsigned i = 0; i < 3; i++) {
            voters.disk[i]->has_lost_connection = true;
        }
        CHECK_INT(quorum_flush(&voters.bs), -EIO);
        CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
        CHECK_INT(read_news(&voters, 0), 0);
        end(&voters);
    }
}

TEST(read_returns_to_the_first_child_when_the_second_one_fails_too)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    voters.disk[0]->has_lost_connection = true;
    CHECK_INT(read_news(&voters, 0), 0);
    disk_crash(voters.disk[1], true);
    CHECK_INT(read_news(&voters, 0), 0);
    end(&voters);
}

TEST(stale_child_stays_stale_when_the_connection_of_the_other_child_is_reset)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    voters_miss(&voters, 0, 0, BYTES);
    voters.disk[1]->has_lost_connection = true;
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    CHECK_INT(read_news(&voters, 0), 0);
    heal_and_end(&voters);
}

TEST(disk_beside_a_replication_node_is_read_after_it_has_failed_a_flush)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    quorum.close(&voters.bs);
    voters.disk[1]->is_replication = true;
    disk_fail(voters.disk[1], QBR_CHILD_READ, EIO);
    CHECK_INT(quorum_open(&voters.bs, "children.0=disk0,children.1=disk1," FIFO, NULL), 0);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    voters.disk[0]->has_lost_connection = true;
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_INT(read_news(&voters, 0), 0);
    end(&voters);
}

/* The second child may be stale since an earlier open. */
TEST(resync_copies_no_range_that_the_guest_has_not_written_however_many_writes_are_unflushed)
{
    enum { WRITES = 20000, STRIDE = 32 };
    static bool has_warned;
    struct voters voters;

    open_servers(&voters, 2, WRITES * STRIDE, FIFO);
    warnings_watch("children.0 has failed with more unflushed writes than the quorum records", &has_warned);
    disk_corrupt(voters.disk[1], STRIDE + 16);
    for (unsigned i = 1; i < WRITES; i++) {
        CHECK_INT(quorum_write_news(&voters.bs, i * STRIDE, 8), 0);
    }
    voters.disk[0]->has_lost_connection = true;
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK(disk_is_intact(voters.disk[0], STRIDE + 16, 1));
    CHECK(has_warned);
    end(&voters);
}

TEST(child_that_has_lost_a_write_over_a_missed_one_does_not_overwrite_the_flushed_data)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    voters_miss(&voters, 1, 0, BYTES);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    voters_miss(&voters, 0, 0, BYTES);
    restart(voters.disk[1]);
    CHECK_INT(quorum_flush(&voters.bs), -EIO);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK_INT(read_news(&voters, 0), 0);
    end(&voters);
}

static void check_all_children_refuse(int error)
{
    static const QbrChildOp ops[] = { QBR_CHILD_WRITE, QBR_CHILD_FLUSH };
    struct voters voters;
    unsigned i;

    open_servers(&voters, 2, LENGTH, FIFO);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    for (i = 0; i < 4; i++) {
        disk_fail_some(voters.disk[i % 2], ops[i / 2], 0, 1, error);
    }
    CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), -error);
    CHECK_INT(quorum_flush(&voters.bs), -error);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_INT(read_news(&voters, 0), 0);
    heal_and_end(&voters);
}

TEST(children_that_all_run_out_of_space_go_on_without_the_operator)
{
    check_all_children_refuse(ENOSPC);
}

TEST(children_that_all_reach_the_end_of_their_exports_go_on_without_the_operator)
{
    check_all_children_refuse(EINVAL);
}

TEST(write_beyond_the_end_of_a_short_server_is_no_loss_of_its_cache)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    voters.disk[1]->length = LENGTH / 2;
    disk_fail(voters.disk[0], QBR_CHILD_WRITE, ENOSPC);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    CHECK(quorum_write_news(&voters.bs, LENGTH - BYTES, BYTES) < 0);
    CHECK_INT(read_news(&voters, 0), 0);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    end(&voters);
}

TEST(crash_is_noticed_of_a_server_that_has_replaced_a_local_child)
{
    struct voters voters;

    voters_open(&voters, 2, LENGTH, FIFO);
    voters.disk[0]->is_remote = true;
    disk_add_cache(voters.disk[0]);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    restart(voters.disk[0]);
    CHECK_INT(read_old(&voters, BYTES, BYTES), 0);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_INT(read_news(&voters, 0), 0);
    heal_and_end(&voters);
}

TEST(crash_of_a_server_is_noticed_by_a_resize)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    restart(voters.disk[0]);
    voters.disk[0]->has_lost_connection = false;
    disk_fail_some(voters.disk[0], QBR_CHILD_TRUNCATE, 0, 1, EIO);
    CHECK_INT(quorum_run((struct quorum_request){ .op = Q_TRUNCATE, .bs = &voters.bs, .offset = 2 * LENGTH }),
              -EIO);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_INT(read_news(&voters, 0), 0);
    heal_and_end(&voters);
}

TEST(child_with_a_reconnect_delay_is_warned_of)
{
    struct disk *other = disk_new("other", LENGTH);
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    quorum.close(&voters.bs);
    other->hides_reconnects = voters.disk[1]->hides_reconnects = true;
    CHECK_INT(quorum_open(&voters.bs, "children.0=disk0,children.1=disk1," FIFO, NULL), 0);
    CHECK_CONTAINS(warning_take(), "children.1 (node 'disk1') has a reconnect-delay");
    quorum.add_child(&voters.bs, &other->bs, NULL);
    CHECK_CONTAINS(warning_take(), "(node 'other') has a reconnect-delay");
    voters_close(&voters);
    disk_free(other);
}

TEST(server_that_is_down_while_the_guest_only_reads_shows_as_failed)
{
    struct voters voters;
    unsigned is_read_only;

    for (is_read_only = 0; is_read_only < 2; is_read_only++) {
        open_servers(&voters, 2, LENGTH, FIFO);
        voters.bs.is_read_only = is_read_only;
        disk_crash(voters.disk[0], false);
        /* QEMU doesn't pass on a flush that has nothing to do. */
        disk_fail(voters.disk[0], QBR_CHILD_FLUSH, 0);
        CHECK_INT(read_old(&voters, BYTES, BYTES), 0);
        quorum_rounds(&voters.bs, 5);
        CHECK_TEXT(states(&voters), "disk0:failed:0 disk1:assumed-equal:0 ");
        disk_restart(voters.disk[0]);
        quorum_rounds(&voters.bs, ENOUGH);
        CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE), 0);
        heal_and_end(&voters);
    }
}

/* --- Failed writes -------------------------------------------------------------------------------------- */

TEST(failed_write_leaves_the_old_or_the_new_data_on_all_children)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;
    unsigned first;

    for (first = 1; first < 3; first++) {
        open_servers(&voters, 3, LENGTH, MAJORITY ",rewrite-corrupted=?on");
        disk_crash(voters.disk[2], false);
        CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        disk_crash(voters.disk[1], false);
        CHECK_INT(quorum_flush(&voters.bs), -EIO);
        CHECK_INT(quorum_write_news(&voters.bs, 512, 512), -EIO);
        disk_restart(voters.disk[first]);
        CHECK_INT(quorum_read(&voters.bs, 0, qiov), 0);
        quorum_rounds(&voters.bs, 10);
        disk_restart(voters.disk[3 - first]);
        CHECK_INT(quorum_read(&voters.bs, 0, qiov), 0);
        CHECK(disk_has_news(voters.disk[0], 0, 512));
        heal_and_end(&voters);
    }
    qiov_free(qiov);
}

TEST(failed_write_is_not_evened_out_from_a_child_that_has_failed_it)
{
    struct voters voters;
    unsigned guest_flushes;

    for (guest_flushes = 0; guest_flushes < 2; guest_flushes++) {
        voters_open(&voters, 3, LENGTH, MAJORITY);
        voters.disk[0]->bad_bytes = 512;
        disk_fail_some(voters.disk[0], QBR_CHILD_WRITE, 0, 1, EIO);
        disk_fail_some(voters.disk[1], QBR_CHILD_WRITE, 0, 1, EIO);
        CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), -EIO);
        CHECK(!guest_flushes || !quorum_flush(&voters.bs));
        CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
        CHECK_INT(read_news(&voters, 0), 0);
        heal_and_end(&voters);
    }
}

/* --- Silent members ------------------------------------------------------------------------------------- */

TEST(silent_child_times_out_while_another_one_is_stale)
{
    struct quorum_request *rq;
    struct voters voters;
    unsigned is_resync;

    for (is_resync = 0; is_resync < 2; is_resync++) {
        open_members(&voters, 3, LENGTH, MAJORITY);
        voters_miss(&voters, 2, 0, BYTES);
        CHECK_INT(quorum_write_news(&voters.bs, 4 * BYTES, BYTES), 0);
        CHECK_INT(quorum_flush(&voters.bs), 0);
        /* The member works again, and still lacks the second range. */
        CHECK_INT(read_news(&voters, 0), 0);
        quorum_rounds(&voters.bs, 1);
        disk_hang(voters.disk[1]);
        rq =
            is_resync ? quorum_start_round(loop_main(), &voters.bs) : start(&voters, Q_ZERO, 2 * BYTES, NULL);
        quorum_tick(&voters.bs, TIMEOUT);
        CHECK_INT(finish(rq), 0);
        CHECK_CONTAINS(states(&voters), "disk1:silent:");
        CHECK_INT(read_news(&voters, 0), 0);
        disk_resume(voters.disk[1]);
        quorum_tick(&voters.bs, 1);
        heal_and_end(&voters);
    }
}

/* The second child is late for a write, and answers after the timeout. */
static void stall_once(struct voters *voters)
{
    struct quorum_request *zeroes;

    disk_hang(voters->disk[1]);
    zeroes = start(voters, Q_ZERO, 0, NULL);
    quorum_tick(&voters->bs, TIMEOUT);
    CHECK_INT(finish(zeroes), 0);
    disk_resume(voters->disk[1]);
    quorum_tick(&voters->bs, 1);
}

TEST(child_that_times_out_again_and_again_is_suspended_for_growing_pauses)
{
    static const unsigned seconds[] = { 0, 4, 8, 16 };
    struct voters voters;
    unsigned i;

    open_members(&voters, 2, LENGTH, FIFO);
    for (i = 0; i < sizeof(seconds) / sizeof(seconds[0]); i++) {
        unsigned milliseconds = 0, calls;

        stall_once(&voters);
        calls = voters.disk[1]->calls[QBR_CHILD_WRITE];
        while (strstr(states(&voters), "disk1:suspended:")) {
            CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
            CHECK_INT(voters.disk[1]->calls[QBR_CHILD_WRITE], calls);
            milliseconds += voters.bs.round_delay;
            CHECK_INT(quorum_rounds(&voters.bs, 1), 1);
            events_take();
        }
        CHECK(milliseconds + 100 > seconds[i] * 1000 && milliseconds <= seconds[i] * 1000 + 1100);
        CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    }
    heal_and_end(&voters);
}

static void suspend_second(struct voters *voters)
{
    stall_once(voters);
    quorum_rounds(&voters->bs, ENOUGH);
    stall_once(voters);
    CHECK_INT(quorum_flush(&voters->bs), 0);
    CHECK_CONTAINS(states(voters), "disk1:suspended:");
}

static const struct quorum_request needy[] = {
    { .op = Q_READ },  { .op = Q_WRITE }, { .op = Q_ZERO }, { .op = Q_ZERO, .flags = QBR_REQ_NO_FALLBACK },
    { .op = Q_FLUSH },
};

static struct quorum_request *start_needy(struct voters *voters, unsigned index, QEMUIOVector *qiov)
{
    struct quorum_request request = needy[index], *rq;

    request.bs = &voters->bs;
    request.offset = request.bytes = BYTES;
    request.qiov = qiov;
    rq = quorum_start(loop_main(), request);
    loop_main_turn();
    return rq;
}

TEST(suspended_child_stands_in_at_once_when_another_one_fails)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct voters voters;
    unsigned i;

    /* A flush waits for the resync of that member. */
    for (i = 0; needy[i].op != Q_FLUSH; i++) {
        open_members(&voters, 2, LENGTH, FIFO);
        suspend_second(&voters);
        disk_crash(voters.disk[0], true);
        CHECK_INT(finish(start_needy(&voters, i, qiov)), 0);
        disk_restart(voters.disk[0]);
        heal_and_end(&voters);
    }
    qiov_free(qiov);
}

TEST(request_waits_for_a_silent_child_when_another_one_fails)
{
    QEMUIOVector *qiov = qiov_flat(BYTES);
    struct quorum_request *rq;
    struct voters voters;
    unsigned i;

    for (i = 0; i < sizeof(needy) / sizeof(needy[0]); i++) {
        open_members(&voters, 3, LENGTH, MAJORITY);
        disk_hang(voters.disk[1]);
        rq = start(&voters, Q_ZERO, 0, NULL);
        quorum_tick(&voters.bs, TIMEOUT);
        CHECK_INT(finish(rq), 0);
        disk_crash(voters.disk[2], false);
        rq = start_needy(&voters, i, qiov);
        quorum_tick(&voters.bs, 3 * TIMEOUT);
        CHECK(!rq->has_ended);
        disk_resume(voters.disk[1]);
        quorum_tick(&voters.bs, 1);
        CHECK_INT(finish(rq), 0);
        disk_restart(voters.disk[2]);
        heal_and_end(&voters);
    }
    qiov_free(qiov);
}

TEST(child_whose_suspension_has_ended_stands_in_for_one_that_a_request_waits_for)
{
    struct quorum_request *zeroes;
    struct voters voters;

    open_members(&voters, 3, LENGTH, MAJORITY);
    suspend_second(&voters);
    disk_hang(voters.disk[2]);
    zeroes = start(&voters, Q_ZERO, BYTES, NULL);
    /* These rounds only probe, so none waits for the child that hangs. */
    voters.bs.is_read_only = true;
    quorum_rounds(&voters.bs, ENOUGH);
    voters.bs.is_read_only = false;
    quorum_tick(&voters.bs, TIMEOUT);
    CHECK_INT(finish(zeroes), 0);
    disk_resume(voters.disk[2]);
    quorum_tick(&voters.bs, 1);
    heal_and_end(&voters);
}

/* --- Replacing a disk ----------------------------------------------------------------------------------- */

TEST(only_source_of_a_child_that_is_being_filled_is_not_removed)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    CHECK_TEXT(voters_resync(&voters, "disk1"), "");
    CHECK_CONTAINS(voters_remove(&voters, 0),
                   "Cannot remove children.0 (node 'disk0'): no other child that works has 65536 bytes");
    /* Beside a busy guest the round ends before the flush of the copies. */
    CHECK_INT(read_old(&voters, 0, BYTES), 0);
    quorum_rounds(&voters.bs, 1);
    CHECK_TEXT(states(&voters), "disk0:assumed-equal:0 disk1:resync:0 ");
    CHECK_CONTAINS(voters_remove(&voters, 0), "wait for the resync");
    quorum_rounds(&voters.bs, ENOUGH);
    CHECK_TEXT(voters_remove(&voters, 0), "");
    end(&voters);
}

TEST(copy_that_has_replaced_a_failed_child_works_at_once)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    voters_miss(&voters, 0, 0, BYTES);
    CHECK(quorum.recurse_can_replace(&voters.bs, &voters.disk[0]->bs));
    memcpy(voters.disk[0]->content, voters.disk[1]->content, LENGTH);
    voters.disk[0]->image++;
    CHECK_TEXT(states(&voters), "disk0:assumed-equal:0 disk1:assumed-equal:0 ");
    CHECK_TEXT(voters_remove(&voters, 1), "");
    end(&voters);
}

TEST(last_child_that_works_is_not_removed)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    disk_crash(voters.disk[1], false);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    CHECK_CONTAINS(voters_remove(&voters, 0), "no other child that works");
    CHECK_TEXT(voters_remove(&voters, 1), "");
    end(&voters);
}

TEST(unreadable_sector_of_the_source_keeps_only_itself_from_being_copied)
{
    struct voters voters;
    unsigned reads, rounds;

    open_servers(&voters, 2, 2 * MIB, FIFO);
    memset(voters.disk[1]->content, 0, 2 * MIB);
    voters.disk[0]->bad_offset = 70 * 512;
    voters.disk[0]->bad_bytes = 512;
    CHECK_TEXT(voters_resync(&voters, "disk1"), "");
    for (rounds = 0; strcmp(states(&voters), "disk0:assumed-equal:0 disk1:resync:512 "); rounds++) {
        CHECK(rounds < ENOUGH && quorum_rounds(&voters.bs, 1));
    }
    /* Each child is degraded once, however often the source has failed. */
    quorum_rounds(&voters.bs, 1);
    CHECK_CONTAINS(warnings_take(3), "can't get 512 bytes at offset 35840");
    CHECK(disk_is_intact(voters.disk[1], 0, 70 * 512) &&
          disk_is_intact(voters.disk[1], 71 * 512, 2 * MIB - 71 * 512));
    /* The retries become rare: these rounds stand for more than three minutes. */
    reads = voters.disk[0]->calls[QBR_CHILD_READ];
    CHECK_INT(quorum_rounds(&voters.bs, ENOUGH), ENOUGH);
    CHECK(voters.disk[0]->calls[QBR_CHILD_READ] - reads < 100);
    voters.disk[0]->bad_offset = voters.disk[0]->bad_bytes = 0;
    heal_and_end(&voters);
}

TEST(source_with_an_unreadable_sector_is_replaced_after_the_operator_has_given_that_sector_up)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    voters.disk[0]->bad_offset = 512;
    voters.disk[0]->bad_bytes = 512;
    CHECK_TEXT(voters_resync(&voters, "disk1"), "");
    quorum_rounds(&voters.bs, 30);
    CHECK_CONTAINS(voters_remove(&voters, 0), "has 512 bytes of its data");
    CHECK_TEXT(voters_resync(&voters, "lost:disk0"), "");
    CHECK_TEXT(voters_remove(&voters, 0), "");
    CHECK_INT(read_old(&voters, 0, LENGTH), 0);
    end(&voters);
}

/* Else each write beside the read would have it repeated. */
TEST(read_is_not_repeated_for_the_loss_of_a_child_that_has_failed_it)
{
    static const char *const options[] = { FIFO, MAJORITY };
    struct voters voters;
    unsigned i;

    for (i = 0; i < 2; i++) {
        open_servers(&voters, 3, LENGTH, options[i]);
        voters.disk[0]->bad_bytes = 512;
        CHECK_INT(quorum_write_news(&voters.bs, BYTES, BYTES), 0);
        CHECK_INT(read_old(&voters, 0, BYTES), 0);
        CHECK_INT(voters.disk[0]->calls[QBR_CHILD_READ], 1);
        heal_and_end(&voters);
    }
}

TEST(source_that_is_down_is_not_asked_for_each_sector)
{
    struct voters voters;

    open_servers(&voters, 2, 2 * MIB, FIFO);
    CHECK_TEXT(voters_resync(&voters, "disk1"), "");
    disk_crash(voters.disk[0], false);
    quorum_rounds(&voters.bs, 10);
    CHECK_INT(voters.disk[0]->calls[QBR_CHILD_READ] + voters.disk[0]->calls[QBR_CHILD_BLOCK_STATUS], 1);
    disk_restart(voters.disk[0]);
    heal_and_end(&voters);
}

TEST(sector_that_one_member_cannot_read_is_rewritten)
{
    static const int64_t offsets[] = { 0, 5 * BYTES + 512 };
    struct voters voters;
    unsigned i;

    for (i = 0; i < 4; i++) {
        open_members(&voters, 3, LENGTH, i & 1 ? FIFO : MAJORITY);
        voters.disk[0]->bad_offset = DATA_OFFSET + offsets[i / 2];
        voters.disk[0]->bad_bytes = 512;
        CHECK_INT(read_old(&voters, 0, LENGTH), 0);
        CHECK_CONTAINS(states(&voters), "disk0:failed:0 ");
        CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
        CHECK_INT(voters.disk[0]->bad_bytes, 0);
        CHECK_INT(quorum_query(&voters.bs)->copied_bytes, BYTES);
        heal_and_end(&voters);
    }
}

/* The other children may be stale since an earlier open, and the fault may pass. */
TEST(sector_that_a_plain_child_cannot_read_is_left_alone)
{
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    voters.disk[0]->bad_bytes = 512;
    CHECK_INT(read_old(&voters, 0, LENGTH), 0);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK_INT(voters_calls(&voters, QBR_CHILD_WRITE), 0);
    CHECK_TEXT(states(&voters), "disk0:assumed-equal:0 disk1:assumed-equal:0 ");
    end(&voters);
}

TEST(read_of_two_of_three_succeeds_with_one_source_and_a_child_that_is_catching_up)
{
    struct voters voters;

    open_servers(&voters, 3, LENGTH, MAJORITY ",rewrite-corrupted=?on");
    voters_miss(&voters, 2, 0, BYTES);
    CHECK_INT(quorum_flush(&voters.bs), 0);
    disk_crash(voters.disk[1], false);
    CHECK_INT(read_news(&voters, 0), 0);
    /* One of two sources is not enough for a copy, until the operator removes the other. */
    quorum_rounds(&voters.bs, 10);
    CHECK(disk_is_intact(voters.disk[2], 0, BYTES));
    CHECK_CONTAINS(warnings_take(3), "remove a child that is lost for good");
    CHECK_TEXT(voters_remove(&voters, 1), "");
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK(disk_has_news(voters.disk[2], 0, BYTES));
    end(&voters);
}

TEST(target_that_loses_its_cache_keeps_most_of_its_progress)
{
    struct voters voters;

    open_servers(&voters, 2, 24 * MIB, FIFO);
    /*
     * Without a speed, the pauses grow on a slow host, and the resync flushes after a second instead of after
     * 16 MiB.
     */
    qbr_quorum_set_resync_speed(&voters.bs, 32 * MIB, NULL);
    CHECK_TEXT(voters_resync(&voters, "disk1"), "");
    while (quorum_query(&voters.bs)->copied_bytes < 20 * MIB) {
        CHECK_INT(read_old(&voters, 0, BYTES), 0);
        quorum_rounds(&voters.bs, 1);
    }
    restart(voters.disk[1]);
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK(quorum_query(&voters.bs)->copied_bytes <= 28 * MIB);
    heal_and_end(&voters);
}

TEST(resync_keeps_the_speed_that_was_set)
{
    struct voters voters;
    Error *error = NULL;

    open_servers(&voters, 2, MIB, FIFO);
    qbr_quorum_set_resync_speed(&voters.bs, 1000, &error);
    CHECK_CONTAINS(error->message, "at least 65536 bytes per second");
    error_free(error);
    qbr_quorum_set_resync_speed(&voters.bs, 65536, NULL);
    CHECK_TEXT(voters_resync(&voters, "disk1"), "");
    quorum_rounds(&voters.bs, 3);
    CHECK_INT(quorum_query(&voters.bs)->copied_bytes, 3 * 65536);
    CHECK(voters.bs.round_delay <= 1000);
    qbr_quorum_set_resync_speed(&voters.bs, 0, NULL);
    heal_and_end(&voters);
}

/* --- The status ----------------------------------------------------------------------------------------- */

TEST(removed_child_shows_in_the_status_until_the_operator_gives_it_up)
{
    struct voters voters;

    open_servers(&voters, 3, LENGTH, MAJORITY);
    CHECK_TEXT(voters_remove(&voters, 1), "");
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    quorum_rounds(&voters.bs, ENOUGH);
    CHECK_TEXT(states(&voters), "disk0:assumed-equal:0 disk2:assumed-equal:0 disk1:removed:4096 ");
    CHECK_INT(infos_reported(), 0);
    CHECK_TEXT(voters_resync(&voters, "lost:disk1"), "");
    quorum_rounds(&voters.bs, ENOUGH);
    CHECK_TEXT(states(&voters), "disk0:assumed-equal:0 disk2:assumed-equal:0 ");
    CHECK_CONTAINS(info_wait(0), "is whole again");
    /* It is still recognised. */
    quorum.add_child(&voters.bs, &voters.disk[1]->bs, NULL);
    heal_and_end(&voters);
}

TEST(quorum_is_whole_again_after_a_child_was_added_first_and_the_broken_one_removed_afterwards)
{
    struct disk *blank = disk_new("blank", LENGTH);
    struct voters voters;

    open_servers(&voters, 2, LENGTH, FIFO);
    disk_crash(voters.disk[1], false);
    CHECK_INT(quorum_write_news(&voters.bs, 0, BYTES), 0);
    CHECK_TEXT(voters_resync(&voters, "new:blank"), "");
    quorum.add_child(&voters.bs, &blank->bs, NULL);
    quorum_rounds(&voters.bs, 10);
    CHECK_TEXT(voters_remove(&voters, 1), "");
    CHECK(quorum_rounds(&voters.bs, ENOUGH) < ENOUGH);
    CHECK_TEXT(states(&voters), "disk0:assumed-equal:0 blank:assumed-equal:0 ");
    CHECK_CONTAINS(info_wait(infos_reported() - 1), "is whole again");
    end(&voters);
    disk_free(blank);
}
