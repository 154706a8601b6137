/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The host's parent cache: what it saves, and that its failures cost no data. */

#include "daemon.h"
#include "template.h"

static void open_clone(BlockDriverState *bs, enum daemon_mode mode)
{
    daemon_start(mode);
    template_open_clone(bs);
}

static void close_clone(BlockDriverState *bs)
{
    rbd_close(bs);
    daemon_stop();
}

TEST(rbd_parent_cache_is_asked_once_for_an_object_and_the_cluster_only_for_its_checksum)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, DAEMON_WARM);
    check_image(&bs, 512, 512, 512);
    check_image(&bs, 0, OBJECT, 0);
    check_image(&bs, OBJECT - 1, 1, OBJECT - 1);
    CHECK_INT(daemon_requests(), 1);
    CHECK_INT(template_reads(0), 0);
    CHECK_INT(ceph_log_count("checksum "), 1);
    close_clone(&bs);
}

TEST(rbd_copyup_reads_from_the_parent_cache)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, OBJECT);

    open_clone(&bs, DAEMON_WARM);
    CHECK_INT(rbd_write(&bs, OBJECT, qiov), 0);
    check_image(&bs, OBJECT, OBJECT, OBJECT);
    CHECK_INT(template_reads(1), 0);
    CHECK_INT(ceph_log_count("checksum "), 1);
    close_clone(&bs);
    qiov_free(qiov);
}

/* The driver leaves the parent cache alone for @seconds, and then reads from it. */
static void read_after_pause(BlockDriverState *bs, double seconds)
{
    clock_pass(0.9 * seconds);
    check_image(bs, 0, 512, 0);
    CHECK_INT(ceph_log_count("checksum "), 0);
    clock_pass(0.2 * seconds);
    check_image(bs, 0, 512, 0);
    CHECK(ceph_log_count("checksum "));
}

TEST(rbd_object_that_the_parent_cache_has_fetched_meanwhile_is_read_from_there)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, DAEMON_COLD);
    check_image(&bs, 0, 512, 0);
    daemon_set(DAEMON_WARM);
    read_after_pause(&bs, 0.1);
    ceph_log_clear();
    check_image(&bs, 0, 512, 0);
    CHECK_INT(template_reads(0), 0);
    CHECK_INT(daemon_requests(), 2);
    close_clone(&bs);
}

TEST(rbd_parent_cache_that_comes_back_is_used_again)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, DAEMON_KILLED);
    check_image(&bs, 0, 512, 0);
    daemon_set(DAEMON_WARM);
    read_after_pause(&bs, 1);
    CHECK_CONTAINS(warning_take(), "the parent cache at /tmp/");
    close_clone(&bs);
}

TEST(rbd_parent_cache_that_is_missing_gives_one_warning)
{
    BlockDriverState bs = { 0 };

    daemon_start(DAEMON_WARM);
    daemon_stop();
    template_open_clone(&bs);
    check_image(&bs, 0, 8 * OBJECT, 0);
    CHECK_CONTAINS(warning_take(), "No such file or directory");
    rbd_close(&bs);
}

static void check_files_changed(void (*change)(void))
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, DAEMON_WARM);
    check_image(&bs, 0, 2 * OBJECT, 0);
    change();
    check_image(&bs, 0, 50, 0);
    check_image(&bs, OBJECT + 50, 4096, OBJECT + 50);
    CHECK_INT(template_reads(0) + template_reads(1), 2);
    close_clone(&bs);
}

TEST(rbd_file_that_the_parent_cache_has_evicted_is_read_from_the_cluster)
{
    check_files_changed(daemon_evict);
}

TEST(rbd_file_of_the_parent_cache_that_is_cut_short_is_read_from_the_cluster)
{
    check_files_changed(daemon_cut_files);
}

static const struct failure {
    const char *name;
    enum daemon_mode mode;
    /* A part of the one warning; NULL for none. */
    const char *warning;
} failures[] = {
    { "rbd_parent_cache_that_takes_data_for_holes_costs_no_data", DAEMON_HOLES, NULL },
    { "rbd_parent_cache_that_is_killed_costs_no_data", DAEMON_KILLED, "the cluster serves its reads" },
    { "rbd_parent_cache_that_talks_nonsense_costs_no_data", DAEMON_NONSENSE, "reply of the parent cache" },
    { "rbd_parent_cache_that_names_another_file_costs_no_data", DAEMON_OTHER_FILE,
      "the file of another object" },
    { "rbd_parent_cache_that_names_a_short_file_costs_no_data", DAEMON_SHORT_FILE, "a wrong copy" },
    { "rbd_parent_cache_that_names_a_missing_file_costs_no_data", DAEMON_NO_FILE, NULL },
    { "rbd_parent_cache_that_names_a_pipe_costs_no_data", DAEMON_PIPE, "not a regular file" },
    { "rbd_parent_cache_whose_file_differs_in_one_byte_costs_no_data", DAEMON_WRONG_BYTE, "a wrong copy" },
    { "rbd_parent_cache_that_is_silent_costs_no_data", DAEMON_SILENT, "timed out" },
};

static void check_failure(void *opaque)
{
    const struct failure *failure = opaque;
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 2 * OBJECT);

    open_clone(&bs, failure->mode);
    check_image(&bs, 100, 512, 100);
    CHECK_INT(rbd_write(&bs, 2 * OBJECT, qiov), 0);
    check_image(&bs, 0, 8 * OBJECT, 0);
    check_hole(&bs, 8 * OBJECT, OBJECT);
    CHECK(daemon_requests() > 0);
    if (failure->warning) {
        CHECK_CONTAINS(warning_take(), failure->warning);
    }
    close_clone(&bs);
    qiov_free(qiov);
}

__attribute__((constructor)) static void add_failures(void)
{
    unsigned i;

    for (i = 0; i < sizeof(failures) / sizeof(failures[0]); i++) {
        test_add(failures[i].name, check_failure, (void *)&failures[i]);
    }
}

TEST(rbd_event_loop_goes_on_while_the_parent_cache_is_silent)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(512);
    struct rbd_request *read;

    open_clone(&bs, DAEMON_SILENT);
    read = rbd_start(loop_default(),
                     (struct rbd_request){ .op = R_READ, .bs = &bs, .bytes = 512, .qiov = qiov });
    CHECK_INT(write_object(&bs, OBJECTS), 0);
    CHECK_INT(warnings_reported(), 0);
    CHECK_INT(rbd_finish(read), 0);
    CHECK_CONTAINS(warning_take(), "timed out");
    close_clone(&bs);
    qiov_free(qiov);
}

/* Object 0 has a file that the node knows. */
static void check_hanging_disk(int64_t offset)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, DAEMON_WARM);
    check_image(&bs, 0, 512, 0);
    daemon_disk_hangs(true);
    check_image(&bs, offset, 512, offset);
    CHECK_CONTAINS(warning_take(), "has not read a file within 2 s");
    check_image(&bs, 0, 8 * OBJECT, 0);
    rbd_close(&bs);
    daemon_disk_hangs(false);
    daemon_stop();
}

TEST(rbd_cluster_serves_a_read_of_the_parent_cache_whose_disk_hangs)
{
    check_hanging_disk(512);
}

TEST(rbd_cluster_serves_a_read_of_a_new_object_while_the_disk_of_the_parent_cache_hangs)
{
    check_hanging_disk(OBJECT);
}

TEST(rbd_parent_cache_is_used_again_after_its_disk_has_hung)
{
    BlockDriverState bs = { 0 };

    open_clone(&bs, DAEMON_WARM);
    daemon_disk_hangs(true);
    check_image(&bs, 0, 512, 0);
    daemon_disk_hangs(false);
    read_after_pause(&bs, 1);
    warning_take();
    close_clone(&bs);
}
