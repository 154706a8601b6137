/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What a node tells `qemu-block-rs top`: counts, waits, slow OSDs and events. */

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#include "../stats.h"
#include "rbd.h"

enum { BLOCK = 4096, MAPPED = CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP };

static void open_with(BlockDriverState *bs, uint64_t features)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
}

static struct rbd_request *start_held_read(BlockDriverState *bs, QEMUIOVector *qiov)
{
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    return rbd_start(loop_default(),
                     (struct rbd_request){ .op = R_READ, .bs = bs, .bytes = qiov->size, .qiov = qiov });
}

static void finish_and_close(BlockDriverState *bs, struct rbd_request *request, QEMUIOVector *qiov)
{
    ceph_mode(CEPH_ANY, CEPH_ON_THREAD);
    ceph_hold_object("");
    ceph_release_all();
    CHECK_INT(rbd_finish(request), 0);
    rbd_close(bs);
    qiov_free(qiov);
}

TEST(rbd_stats_count_requests_bytes_and_errors)
{
    BlockDriverState bs = { .name = "disk" };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);

    open_with(&bs, CEPH_LAYERING);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    CHECK_INT(rbd_read(&bs, 0, qiov), 0);
    CHECK_INT(rbd_discard(&bs, OBJECT, 2 * OBJECT), 0);
    ceph_fail_object("data", CEPH_READ, 0, 1, EIO);
    CHECK_INT(rbd_read(&bs, 0, qiov), -EIO);
    CHECK_TEXT(stats_now()->node, "disk");
    CHECK_TEXT(stats_now()->image, "rbd/a");
    CHECK(stats_ended(STATS_READ) == 2 && stats_ended(STATS_WRITE) == 1 && stats_ended(STATS_DISCARD) == 1 &&
          stats_ended(STATS_FLUSH) == 0);
    CHECK_INT(stats_now()->totals.requests[STATS_READ].errors, 1);
    CHECK_INT(stats_now()->totals.requests[STATS_READ].bytes, BLOCK);
    CHECK_INT(stats_now()->totals.requests[STATS_DISCARD].bytes, 2 * OBJECT);
    CHECK(stats_has_event("a read has failed: Input/output error"));
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_stats_go_with_the_node_and_with_a_failed_open)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    CHECK_INT(stats_nodes(), 1);
    rbd_close(&bs);
    rbd_open_fails("pool=rbd,image=missing", 0, ENOENT, "missing");
    WAIT_UNTIL(stats_nodes() == 0);
}

TEST(rbd_stats_that_outlast_their_node_say_so)
{
    BlockDriverState bs = { 0 };
    int kept;

    rbd_node(&bs);
    kept = dup(stats_descriptor());
    CHECK_INT(stats_now()->closed, 0);
    rbd_close(&bs);
    CHECK_INT(stats_now()->closed, 1);
    close(kept);
}

TEST(rbd_stats_cannot_be_changed_through_their_file)
{
    BlockDriverState bs = { 0 };

    rbd_node(&bs);
    CHECK(ftruncate(stats_descriptor(), 0) < 0 && pwrite(stats_descriptor(), "x", 1, 0) < 0);
    CHECK(mmap(NULL, 4096, PROT_WRITE, MAP_SHARED, stats_descriptor(), 0) == MAP_FAILED);
    CHECK(fcntl(stats_descriptor(), F_GETFD) & FD_CLOEXEC);
    rbd_close(&bs);
}

TEST(rbd_stats_without_a_memfd_give_a_warning_and_a_node_that_works)
{
    BlockDriverState bs = { 0 };
    struct rlimit old, limit;

    CHECK_INT(getrlimit(RLIMIT_FSIZE, &old), 0);
    limit = (struct rlimit) { BLOCK, old.rlim_max };
    CHECK_INT(setrlimit(RLIMIT_FSIZE, &limit), 0);
    rbd_node(&bs);
    CHECK_INT(setrlimit(RLIMIT_FSIZE, &old), 0);
    CHECK_CONTAINS(warning_take(), "is hidden from 'qemu-block-rs top'");
    check_hole(&bs, 0, BLOCK);
    rbd_close(&bs);
}

TEST(rbd_stats_show_a_wait_for_a_limit)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    ceph_image_setting(IMAGE, "rbd_qos_bps_limit", "1");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    write = rbd_start_write(&bs, 0, qiov);
    WAIT_UNTIL(stats_is_waiting(STATS_QOS));
    bs.draining = true;
    CHECK_INT(rbd_finish(write), 0);
    bs.draining = false;
    CHECK(stats_now()->totals.waits[STATS_QOS] > 0 && !stats_is_waiting(STATS_QOS));
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_stats_show_a_wait_for_the_lock_and_record_its_acquisition)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    open_with(&bs, MAPPED);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 7", "internal");
    ceph_stranger(ceph_header(IMAGE), 7, NULL, 0);
    write = rbd_start_write(&bs, 0, qiov);
    WAIT_UNTIL(stats_has_event("the lock is requested from client.9999") && stats_is_waiting(STATS_LOCK));
    ceph_stranger(NULL, 0, NULL, 0);
    ceph_lock_as(IMAGE, 0, "", "");
    CHECK_INT(rbd_finish(write), 0);
    CHECK_INT(stats_now()->totals.counts[STATS_LOCK_ACQUISITIONS], 1);
    CHECK(stats_has_event("the exclusive lock is owned"));
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_stats_show_a_wait_for_the_object_map)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    open_with(&bs, MAPPED);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    ceph_hold_object(ceph_map(IMAGE));
    write = rbd_start_write(&bs, 9 * OBJECT, qiov);
    WAIT_UNTIL(stats_is_waiting(STATS_OBJECT_MAP));
    finish_and_close(&bs, write, qiov);
}

TEST(rbd_stats_show_a_wait_for_a_copyup)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    ceph_image("parent", OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, 1, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "s"), OBJECTS * OBJECT);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    ceph_hold_object(ceph_data("parent", 0));
    write = rbd_start_write(&bs, 0, qiov);
    WAIT_UNTIL(stats_is_waiting(STATS_COPYUP));
    finish_and_close(&bs, write, qiov);
}

TEST(rbd_stats_show_a_wait_for_the_journal)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    struct rbd_request *write;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    ceph_journal(IMAGE, 16, 2);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    write = rbd_start_write(&bs, 0, qiov);
    WAIT_UNTIL(stats_is_waiting(STATS_JOURNAL));
    finish_and_close(&bs, write, qiov);
}

TEST(rbd_slow_read_is_shown_with_its_placement_and_blames_the_primary)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    open_with(&bs, CEPH_LAYERING);
    /* The samples wait, too. */
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    read = start_held_read(&bs, qiov);
    WAIT_UNTIL(!strcmp(stats_now()->slow[0].suspects, "4"));
    /* Two objects, each with its pool's min_size. */
    CHECK(ceph_count(CEPH_MON_COMMAND) <= 4);
    CHECK_TEXT(stats_now()->slow[0].object, ceph_data(IMAGE, 0));
    CHECK_TEXT(stats_now()->slow[0].group, "2.1f");
    CHECK_TEXT(stats_now()->slow[0].osds, "4,1,2");
    finish_and_close(&bs, read, qiov);
}

TEST(rbd_read_that_waits_is_compared_with_samples)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    open_with(&bs, CEPH_LAYERING);
    ceph_hold_object(ceph_data(IMAGE, 0));
    read = rbd_start(loop_default(),
                     (struct rbd_request){ .op = R_READ, .bs = &bs, .bytes = BLOCK, .qiov = qiov });
    WAIT_UNTIL(!strcmp(stats_now()->fast[0].suspects, "4"));
    finish_and_close(&bs, read, qiov);
}

TEST(rbd_read_that_waits_while_nobody_reads_the_statistics_causes_one_look_up_and_no_sample)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    ceph_configure("osd_op_complaint_time", "4");
    open_with(&bs, CEPH_LAYERING);
    read = start_held_read(&bs, qiov);
    ceph_log_clear();
    CHECK_CONTAINS(warning_wait(), "(placement group 2.1f, on osd.4");
    CHECK_TEXT(ceph_log(), "");
    /* The object, and its pool's min_size. */
    CHECK_INT(ceph_count(CEPH_MON_COMMAND), 2);
    finish_and_close(&bs, read, qiov);
    CHECK_CONTAINS(warning_take(), "requests go on");
}

TEST(rbd_line_about_several_waiting_reads_names_the_object_that_was_looked_up)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK), *later_qiov = qiov_flat(BLOCK);
    struct rbd_request *read, *later;

    ceph_configure("osd_op_complaint_time", "4");
    open_with(&bs, CEPH_LAYERING);
    read = start_held_read(&bs, qiov);
    WAIT_UNTIL(ceph_held() == 1);
    clock_pass(0.05);
    later = rbd_start(loop_default(), (struct rbd_request){
        .op = R_READ, .bs = &bs, .offset = OBJECT, .bytes = BLOCK, .qiov = later_qiov });
    CHECK_CONTAINS(warning_wait(), "(placement group 2.1f, on osd.4");
    ceph_release_all();
    CHECK_INT(rbd_finish(later), 0);
    qiov_free(later_qiov);
    finish_and_close(&bs, read, qiov);
    CHECK_CONTAINS(warning_take(), "requests go on");
}

TEST(rbd_stats_show_a_failure_until_a_request_of_its_kind_succeeds)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);

    open_with(&bs, CEPH_LAYERING);
    ceph_fail_object("data", CEPH_READ, 0, 1, EIO);
    CHECK_INT(rbd_read(&bs, 0, qiov), -EIO);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    CHECK(stats_now()->failed[STATS_READ] == EIO && !stats_now()->failed[STATS_WRITE]);
    CHECK_INT(rbd_read(&bs, 0, qiov), 0);
    CHECK_INT(stats_now()->failed[STATS_READ], 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_slow_write_is_followed_by_reads_that_blame_one_osd)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *write;

    open_with(&bs, CEPH_LAYERING);
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    write = rbd_start(
        loop_default(),
        (struct rbd_request){ .op = R_WRITE, .bs = &bs, .bytes = BLOCK, .qiov = qiov, .flags = QBR_REQ_FUA });
    WAIT_UNTIL(!strcmp(stats_now()->slow[1].suspects, "4"));
    CHECK_TEXT(stats_now()->slow[0].suspects, "4,1,2");
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    finish_and_close(&bs, write, qiov);
}

TEST(rbd_close_does_not_wait_for_a_sample)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *write;

    open_with(&bs, CEPH_LAYERING);
    ceph_hold_object(ceph_data(IMAGE, 1ULL << 47));
    ceph_mode(CEPH_WRITE, CEPH_WHEN_RELEASED);
    write = rbd_start(
        loop_default(),
        (struct rbd_request){ .op = R_WRITE, .bs = &bs, .bytes = BLOCK, .qiov = qiov, .flags = QBR_REQ_FUA });
    WAIT_UNTIL(stats_now() && ceph_held() >= 2);
    CHECK(ceph_release(0));
    CHECK_INT(rbd_finish(write), 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_slow_read_is_shown_also_if_the_user_may_not_ask_for_its_osd)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    ceph_fail(CEPH_MON_COMMAND, EACCES);
    open_with(&bs, CEPH_LAYERING);
    read = start_held_read(&bs, qiov);
    WAIT_UNTIL(stats_has_event("may not run 'osd map'"));
    CHECK_TEXT(stats_now()->slow[0].object, ceph_data(IMAGE, 0));
    CHECK_TEXT(stats_now()->slow[0].osds, "");
    finish_and_close(&bs, read, qiov);
}

TEST(rbd_look_up_that_gets_no_answer_delays_no_request_and_no_close)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    ceph_close_gate(CEPH_MON_COMMAND);
    open_with(&bs, MAPPED);
    read = start_held_read(&bs, qiov);
    ceph_wait_for(CEPH_MON_COMMAND, 1);
    ceph_release_all();
    CHECK_INT(rbd_finish(read), 0);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    rbd.close(&bs);
    ceph_open_gate(CEPH_MON_COMMAND);
    ceph_wait_for_no_client();
    qiov_free(qiov);
}

TEST(rbd_panic_logs_the_events_before_it)
{
    BlockDriverState bs = { .name = "disk" };
    QEMUIOVector *qiov = qiov_bytes(BLOCK, 0);
    bool is_logged = false;
    unsigned i;

    open_with(&bs, MAPPED);
    CHECK_INT(rbd_write(&bs, 0, qiov), 0);
    qbr_test_panic_in("qbr_rbd_co_preadv");
    CHECK_INT(rbd_read(&bs, 0, qiov), -EIO);
    for (i = 0; i < infos_reported(); i++) {
        is_logged |= strstr(info_wait(i), "rbd node 'disk': ") &&
                     strstr(info_wait(i), " s ago: the exclusive lock is owned");
    }
    CHECK(is_logged);
    messages_forget();
    rbd_close(&bs);
    qiov_free(qiov);
}
