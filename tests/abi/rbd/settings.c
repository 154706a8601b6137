/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Ceph's settings: where they are made, when they count, and the warnings. */

#include <time.h>

#include "rbd.h"
#include "operator.h"

enum { BLOCK = 4096 };

#define GRANULARITY "rbd_discard_granularity_bytes"
#define POOL_TIMESTAMP "rbd_config_pool_override_update_timestamp"

static void make_image(void)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_image();
}

/* The smallest block that a discard frees. */
static int64_t granularity(BlockDriverState *bs)
{
    int64_t bytes;

    for (bytes = BLOCK; bytes < OBJECT; bytes *= 2) {
        ceph_log_clear();
        CHECK_INT(rbd_discard(bs, 0, bytes), 0);
        if (ceph_log_count("zero ")) {
            break;
        }
    }
    return bytes;
}

static void check_granularity(const char *options, int64_t expected)
{
    BlockDriverState bs = { 0 };

    rbd_open_ok(&bs, options, QBR_O_RDWR);
    CHECK_INT(granularity(&bs), expected);
    rbd_close(&bs);
}

/* Whether a write after a flush is acknowledged before it is durable. */
static bool is_cached(BlockDriverState *bs)
{
    QEMUIOVector *block = qiov_bytes(BLOCK, 0);

    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = bs }), 0);
    ceph_log_clear();
    CHECK_INT(rbd_write(bs, 0, block), 0);
    qiov_free(block);
    return !ceph_log_count("write ");
}

TEST(rbd_settings_count_in_the_order_monitors_file_file_name_pool_image)
{
    const char *named = "filename=rbd:rbd/" IMAGE ":" GRANULARITY "=16384";

    make_image();
    ceph_monitor_setting(GRANULARITY, "4096");
    check_granularity(IMAGE_OPTIONS, 4096);
    ceph_configure(GRANULARITY, "8192");
    check_granularity(IMAGE_OPTIONS, 8192);
    check_granularity(named, 16384);
    warning_take();
    ceph_pool_setting(GRANULARITY, "32768");
    check_granularity(named, 32768);
    warning_take();
    ceph_image_setting(IMAGE, GRANULARITY, "4096");
    check_granularity(named, 4096);
    warning_take();
}

TEST(rbd_settings_of_the_image_count_after_its_notification)
{
    BlockDriverState bs = { 0 };

    make_image();
    ceph_pool_setting(GRANULARITY, "16384");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_image_setting(IMAGE, GRANULARITY, "8192");
    ceph_image_setting(IMAGE, "rbd_marker", "1");
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_CONTAINS(warning_wait(), "rbd_marker=1");
    CHECK_INT(granularity(&bs), 8192);
    ceph_image_setting(IMAGE, GRANULARITY, NULL);
    ceph_image_setting(IMAGE, "rbd_marker", "2");
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_CONTAINS(warning_wait(), "rbd_marker=2");
    CHECK_INT(granularity(&bs), 16384);
    rbd_close(&bs);
}

TEST(rbd_settings_of_the_monitors_count_while_the_image_is_open)
{
    BlockDriverState bs = { 0 };

    make_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_monitor_setting(GRANULARITY, "8192");
    ceph_monitor_setting("rbd_readahead_trigger_requests", "0");
    CHECK_CONTAINS(warning_wait(), "the client's setting rbd_readahead_trigger_requests=0 is not followed");
    CHECK_INT(granularity(&bs), 8192);
    rbd_close(&bs);
}

TEST(rbd_settings_of_the_pool_count_also_if_two_changes_have_one_timestamp)
{
    BlockDriverState bs = { 0 };

    make_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_pool_setting("rbd_marker", "1");
    ceph_monitor_setting(POOL_TIMESTAMP, "1");
    CHECK_CONTAINS(warning_wait(), "the pool's setting rbd_marker=1");
    ceph_pool_setting(GRANULARITY, "8192");
    ceph_pool_setting("rbd_marker", "2");
    CHECK_CONTAINS(warning_wait(), "rbd_marker=2");
    CHECK_INT(granularity(&bs), 8192);
    rbd_close(&bs);
}

TEST(rbd_settings_of_the_pool_count_if_they_change_in_the_second_of_the_open)
{
    BlockDriverState bs = { 0 };
    char now[32];

    make_image();
    snprintf(now, sizeof(now), "%lld", (long long)time(NULL));
    ceph_monitor_setting(POOL_TIMESTAMP, now);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_pool_setting("rbd_marker", "1");
    CHECK_CONTAINS(warning_wait(), "rbd_marker=1");
    rbd_close(&bs);
}

TEST(rbd_settings_of_the_pool_are_read_again_after_an_error)
{
    BlockDriverState bs = { 0 };

    make_image();
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_fail_object("rbd_info", CEPH_READ_OP, 0, 2, ETIMEDOUT);
    ceph_pool_setting("rbd_marker", "1");
    ceph_monitor_setting(POOL_TIMESTAMP, "1");
    CHECK_CONTAINS(warning_wait(), "rbd_marker=1");
    rbd_close(&bs);
}

TEST(rbd_settings_of_the_pool_that_cannot_be_read_fail_the_open)
{
    make_image();
    ceph_fail_object("rbd_info", CEPH_READ_OP, 0, 1, ETIMEDOUT);
    rbd_open_fails(IMAGE_OPTIONS, QBR_O_RDWR, ETIMEDOUT, "the settings of its pool");
}

TEST(rbd_settings_of_the_pool_that_may_not_be_read_give_a_warning)
{
    make_image();
    ceph_fail_object("rbd_info", CEPH_READ_OP, 0, CEPH_FOR_EVER, EPERM);
    check_granularity(IMAGE_OPTIONS, OBJECT);
    CHECK_CONTAINS(warning_take(), "the pool's settings are not followed");
}

TEST(rbd_settings_are_found_behind_a_full_page_of_others)
{
    char key[64];
    unsigned i;

    make_image();
    for (i = 0; i < 40; i++) {
        snprintf(key, sizeof(key), "rbd_default_%u", i);
        ceph_image_setting(IMAGE, key, "1");
    }
    ceph_image_setting(IMAGE, GRANULARITY, "8192");
    check_granularity(IMAGE_OPTIONS, 8192);
}

TEST(rbd_settings_with_a_bad_value_give_one_warning_and_the_default)
{
    BlockDriverState bs = { 0 };

    make_image();
    ceph_image_setting(IMAGE, GRANULARITY, "5000");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_image_setting(IMAGE, "rbd_default_order", "20");
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_INT(rbd_zero(&bs, 0, BLOCK, 0), 0);
    CHECK_INT(granularity(&bs), OBJECT);
    rbd_close(&bs);
    CHECK_TEXT(warning_take(), "rbd image 'a': the image's setting " GRANULARITY
                               "=5000 is ignored, as the value is not valid");
}

TEST(rbd_settings_of_pool_and_image_switch_the_cache_off)
{
    static const char *const settings[][2] = {
        { "rbd_cache", "false" },
        { "rbd_cache_policy", "writethrough" },
        { "rbd_cache_max_dirty", "0" },
        { "rbd_cache_size", "0K" },
    };
    unsigned i, of_pool;

    make_image();
    for (i = 0; i < sizeof(settings) / sizeof(settings[0]); i++) {
        for (of_pool = 0; of_pool < 2; of_pool++) {
            BlockDriverState bs = { 0 };

            ceph_pool_setting(settings[i][0], of_pool ? settings[i][1] : NULL);
            ceph_image_setting(IMAGE, settings[i][0], of_pool ? NULL : settings[i][1]);
            rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
            CHECK(!is_cached(&bs));
            rbd_close(&bs);
        }
        ceph_pool_setting(settings[i][0], NULL);
    }
}

TEST(rbd_settings_do_not_cache_a_direct_node)
{
    BlockDriverState bs = { 0 };

    make_image();
    ceph_image_setting(IMAGE, "rbd_cache", "true");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_NOCACHE);
    CHECK(!is_cached(&bs));
    rbd_close(&bs);
    CHECK_CONTAINS(warning_take(), "rbd_cache=true is not followed: the node has cache.direct=on");
}

TEST(rbd_settings_of_the_cache_that_change_later_give_a_warning)
{
    BlockDriverState bs = { 0 };

    make_image();
    rbd_set_dirty_age("1000");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_image_setting(IMAGE, "rbd_cache", "false");
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    CHECK_CONTAINS(warning_wait(), "until the image is opened again");
    CHECK(is_cached(&bs));
    rbd_close(&bs);
}

/* --- Hints ---------------------------------------------------------------------------------------------- */

/* A clone without objects, whose parent has the bytes of their positions. */
static void make_clone(uint64_t features)
{
    ceph_image("parent", OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects("parent", 0, OBJECTS, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING | features);
    ceph_set_parent(IMAGE, "parent", ceph_snapshot("parent", "s"), OBJECTS * OBJECT);
}

static void write_block(BlockDriverState *bs, int64_t offset)
{
    QEMUIOVector *block = qiov_bytes(BLOCK, offset);

    CHECK_INT(rbd_write(bs, offset, block), 0);
    qiov_free(block);
}

TEST(rbd_hint_of_the_size_goes_with_the_first_write_to_each_new_object)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rbd_enable_alloc_hint", "true");
    rbd_node(&bs);
    write_block(&bs, 0);
    write_block(&bs, BLOCK);
    write_block(&bs, OBJECT);
    CHECK_INT(ceph_log_count("hint "), 2);
    CHECK_INT(ceph_log_count(" 65536+0 "), 2);
    CHECK_INT(rbd_discard(&bs, 0, OBJECT), 0);
    write_block(&bs, 0);
    CHECK_INT(ceph_log_count("hint "), 3);
    rbd_close(&bs);
}

TEST(rbd_hint_of_compression_goes_with_each_write_and_creates_no_object_for_zeroes)
{
    BlockDriverState bs = { 0 };

    ceph_pool_setting("rbd_compression_hint", "compressible");
    rbd_node(&bs);
    write_block(&bs, 0);
    write_block(&bs, BLOCK);
    CHECK(is_cached(&bs));
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = &bs }), 0);
    CHECK_INT(ceph_log_count(" 0+256 "), 1);
    CHECK_INT(rbd_zero(&bs, OBJECT, BLOCK, 0), 0);
    CHECK(!ceph_bytes(ceph_data(IMAGE, 1), &(size_t) { 0 }));
    rbd_close(&bs);
}

TEST(rbd_hint_goes_with_a_copyup_and_does_not_hide_the_parent)
{
    BlockDriverState bs = { 0 };

    make_clone(0);
    ceph_image_setting(IMAGE, "rbd_enable_alloc_hint", "true");
    ceph_image_setting(IMAGE, "rbd_compression_hint", "incompressible");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    write_block(&bs, BLOCK);
    CHECK_INT(ceph_log_count(" 65536+512 [0:]\n"), 1);
    check_image(&bs, 0, OBJECT, 0);
    rbd_close(&bs);
}

/* --- Replicas ------------------------------------------------------------------------------------------- */

TEST(rbd_replica_answers_reads_of_data_short_objects_and_holes)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(2 * OBJECT);

    ceph_pool_setting("rbd_read_from_replica_policy", "localize");
    rbd_node(&bs);
    ceph_fill(ceph_data(IMAGE, 0), 0, 1000, 0);
    ceph_log_clear();
    CHECK_INT(rbd_read(&bs, 0, qiov), 0);
    check_bytes(qiov, 0, 1000, 0);
    check_zeroes(qiov, 1000, 2 * OBJECT - 1000);
    CHECK_INT(ceph_log_count(" localize"), 2);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_replica_read_that_fails_or_is_refused_gives_its_error)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_flat(BLOCK);

    ceph_pool_setting("rbd_read_from_replica_policy", "balance");
    rbd_node(&bs);
    ceph_fail_object(ceph_data(IMAGE, 0), CEPH_READ_OP, 0, 1, ETIMEDOUT);
    CHECK_INT(rbd_read(&bs, 0, qiov), -ETIMEDOUT);
    ceph_fail_some(CEPH_READ_OP, 0, 1, EROFS);
    CHECK_INT(rbd_read(&bs, 0, qiov), -EROFS);
    rbd_close(&bs);
    qiov_free(qiov);
}

TEST(rbd_replica_of_the_parent_alone_is_read_with_the_setting_for_parents)
{
    BlockDriverState bs = { 0 };

    make_clone(0);
    ceph_image_setting(IMAGE, "rbd_balance_parent_reads", "true");
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    ceph_log_clear();
    check_image(&bs, 0, BLOCK, 0);
    CHECK_INT(ceph_log_count(" balance"), 1);
    CHECK_INT(ceph_log_count(" 0+4096 @1 balance\n"), 1);
    rbd_close(&bs);
}

/* --- Times of access and modification ------------------------------------------------------------------- */

static void keep_times(const char *interval)
{
    ceph_configure("rbd_atime_update_interval", interval);
    ceph_configure("rbd_mtime_update_interval", interval);
}

TEST(rbd_times_are_stored_once_in_their_interval)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    keep_times("1000");
    rbd_node(&bs);
    for (i = 0; i < 20; i++) {
        check_hole(&bs, OBJECT, BLOCK);
    }
    ceph_wait_for(CEPH_WRITE_OP, 1);
    CHECK_INT(ceph_log_count("modify_timestamp"), 0);
    for (i = 0; i < 20; i++) {
        write_block(&bs, 0);
    }
    ceph_wait_for(CEPH_WRITE_OP, 2);
    rbd_close(&bs);
    CHECK_INT(ceph_log_count("set_access_timestamp"), 1);
    CHECK_INT(ceph_log_count("set_modify_timestamp"), 1);
}

TEST(rbd_cache_is_written_back_while_the_times_wait_for_the_header)
{
    BlockDriverState bs = { 0 };

    keep_times("1000");
    ceph_configure("rbd_cache_writethrough_until_flush", "false");
    ceph_configure("rbd_cache_max_dirty_age", "0.01");
    rbd_node(&bs);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    check_hole(&bs, OBJECT, BLOCK);
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    write_block(&bs, 0);
    ceph_wait_for_log(ceph_data(IMAGE, 0), 1);
    ceph_release_all();
    rbd_close(&bs);
}

TEST(rbd_times_that_are_new_enough_are_left_alone)
{
    BlockDriverState bs = { 0 };
    uint32_t stored[2] = { time(NULL) - 100, 0 };

    keep_times("1000");
    ceph_reply("get_access_timestamp", stored, sizeof(stored));
    rbd_node(&bs);
    check_hole(&bs, OBJECT, BLOCK);
    write_block(&bs, 0);
    ceph_wait_for(CEPH_WRITE_OP, 1);
    rbd_close(&bs);
    CHECK_INT(ceph_log_count("get_access_timestamp"), 1);
    CHECK_INT(ceph_log_count("set_access_timestamp"), 0);
}

TEST(rbd_times_are_stored_again_after_their_interval_and_after_an_error)
{
    BlockDriverState bs = { 0 };

    keep_times("1");
    /* Some requests per second are enough. */
    ceph_configure("rbd_qos_iops_limit", "20");
    rbd_node(&bs);
    ceph_fail_object(ceph_header(IMAGE), CEPH_WRITE_OP, 0, 1, EPERM);
    while (ceph_log_count("set_modify_timestamp") < 3) {
        write_block(&bs, 0);
    }
    rbd_close(&bs);
}

TEST(rbd_times_delay_no_request)
{
    BlockDriverState bs = { 0 };

    keep_times("1000");
    rbd_node(&bs);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    write_block(&bs, 0);
    ceph_wait_for_held(1);
    write_block(&bs, 0);
    ceph_release_all();
    rbd_close(&bs);
}

/* --- Copy-on-read --------------------------------------------------------------------------------------- */

#define WITH_MAP (CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP)

static void open_copying(BlockDriverState *bs, uint64_t features, int flags)
{
    make_clone(features);
    ceph_image_setting(IMAGE, "rbd_clone_copy_on_read", "true");
    rbd_open_ok(bs, IMAGE_OPTIONS, flags);
}

/* Waits until an operation has tried to create an object. */
static void wait_for_copy(uint64_t object)
{
    char line[100];

    snprintf(line, sizeof(line), "create %s ", ceph_data(IMAGE, object));
    ceph_wait_for_log(line, 1);
}

static bool has_object(uint64_t object)
{
    return ceph_bytes(ceph_data(IMAGE, object), &(size_t) { 0 });
}

TEST(rbd_copy_on_read_copies_the_objects_of_a_read_and_no_others)
{
    BlockDriverState bs = { 0 };
    unsigned i;

    open_copying(&bs, 0, QBR_O_RDWR);
    check_image(&bs, OBJECT + 5, 8 * OBJECT, OBJECT + 5);
    for (i = 1; i <= 9; i++) {
        wait_for_copy(i);
    }
    ceph_log_clear();
    check_image(&bs, OBJECT, 9 * OBJECT, OBJECT);
    rbd_close(&bs);
    CHECK(!has_object(0) && has_object(1) && has_object(9) && !has_object(10));
}

TEST(rbd_copy_on_read_waits_until_a_write_has_acquired_the_lock)
{
    BlockDriverState bs = { 0 };

    open_copying(&bs, WITH_MAP, QBR_O_RDWR);
    check_image(&bs, OBJECT, BLOCK, OBJECT);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    write_block(&bs, 0);
    wait_for_copy(1);
    CHECK_INT(ceph_map_state(IMAGE, 1), CEPH_EXISTS);
    check_image(&bs, 0, 2 * OBJECT, 0);
    rbd_close(&bs);
}

TEST(rbd_copy_on_read_of_a_reader_writes_nothing)
{
    BlockDriverState bs = { 0 };

    open_copying(&bs, 0, 0);
    check_image(&bs, 0, OBJECTS * OBJECT, 0);
    rbd_close(&bs);
    CHECK_INT(ceph_count(CEPH_WRITE_OP), 0);
}

TEST(rbd_copy_on_read_does_not_overwrite_a_write_that_overtakes_it)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *whole = qiov_bytes(OBJECT, 777);

    open_copying(&bs, 0, QBR_O_RDWR);
    ceph_mode(CEPH_WRITE_OP, CEPH_WHEN_RELEASED);
    check_image(&bs, 0, BLOCK, 0);
    ceph_wait_for_held(1);
    CHECK_INT(rbd_write(&bs, 0, whole), 0);
    ceph_release_all();
    check_image(&bs, 0, OBJECT, 777);
    rbd_close(&bs);
    qiov_free(whole);
}

TEST(rbd_copy_on_read_in_a_full_pool_leaves_the_map_right)
{
    BlockDriverState bs = { 0 };

    open_copying(&bs, WITH_MAP, QBR_O_RDWR);
    write_block(&bs, 0);
    ceph_full(EDQUOT);
    check_image(&bs, OBJECT, BLOCK, OBJECT);
    /* The copy is on its way. */
    WAIT_UNTIL(ceph_map_state(IMAGE, 1) == CEPH_EXISTS);
    rbd_close(&bs);
    CHECK(!has_object(1));
    CHECK_INT(ceph_map_state(IMAGE, 1), CEPH_ABSENT);
}

/* The guest has read object 1, and the parent does not answer the read of the copy. */
static void start_copy_that_hangs(BlockDriverState *bs, uint64_t features)
{
    QEMUIOVector *qiov = qiov_flat(BLOCK);
    struct rbd_request *read;

    ceph_configure("rbd_readahead_max_bytes", "0");
    ceph_configure("rbd_cache_max_dirty_age", "0.01");
    ceph_configure("rbd_cache_writethrough_until_flush", "false");
    ceph_without_sparse_reads();
    open_copying(bs, features, QBR_O_RDWR);
    write_block(bs, 0);
    CHECK_INT(rbd_run((struct rbd_request) { .op = R_FLUSH, .bs = bs }), 0);
    ceph_mode(CEPH_READ, CEPH_WHEN_RELEASED);
    read = rbd_start(
        loop_default(),
        (struct rbd_request){ .op = R_READ, .bs = bs, .offset = OBJECT, .bytes = BLOCK, .qiov = qiov });
    ceph_wait_for_held(1);
    ceph_release(0);
    CHECK_INT(rbd_finish(read), 0);
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ, CEPH_ON_THREAD);
    qiov_free(qiov);
}

TEST(rbd_copy_on_read_that_waits_for_the_parent_delays_no_write_back_and_no_operation)
{
    BlockDriverState bs = { 0 };

    start_copy_that_hangs(&bs, WITH_MAP);
    ceph_log_clear();
    write_block(&bs, 0);
    ceph_wait_for_log(ceph_data(IMAGE, 0), 1);
    CHECK_INT(order_run(order_metadata("key", "value")), 0);
    CHECK_INT(rbd.inactivate(&bs), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    ceph_release_all();
    rbd_close(&bs);
    CHECK(!has_object(1));
}

TEST(rbd_copy_on_read_drops_parent_data_that_a_shrink_has_cut_off_meanwhile)
{
    BlockDriverState bs = { 0 };

    start_copy_that_hangs(&bs, WITH_MAP);
    CHECK_INT(rbd_truncate(&bs, OBJECT), 0);
    CHECK_INT(rbd_truncate(&bs, 2 * OBJECT), 0);
    ceph_release_all();
    rbd_close(&bs);
    CHECK(!has_object(1));
}

TEST(rbd_copy_on_read_gives_its_data_to_a_snapshot_that_was_made_meanwhile)
{
    BlockDriverState bs = { 0 };

    start_copy_that_hangs(&bs, WITH_MAP);
    CHECK_INT(rbd_snapshot(&bs, "meanwhile"), 0);
    ceph_release_all();
    wait_for_copy(1);
    CHECK_INT(order_run(order_flatten()), 0);
    rbd_close(&bs);
    rbd_open_ok(&bs, IMAGE_OPTIONS ",snapshot=meanwhile", 0);
    check_image(&bs, OBJECT, OBJECT, OBJECT);
    rbd_close(&bs);
}

TEST(rbd_write_back_goes_on_while_the_settings_of_the_pool_cannot_be_read)
{
    BlockDriverState bs = { 0 };

    ceph_configure("rbd_cache_max_dirty_age", "0.01");
    ceph_configure("rbd_cache_writethrough_until_flush", "false");
    rbd_node(&bs);
    ceph_mode(CEPH_READ_OP, CEPH_WHEN_RELEASED);
    ceph_monitor_setting("rbd_config_pool_override_update_timestamp", "12345");
    ceph_wait_for_held(1);
    ceph_mode(CEPH_READ_OP, CEPH_ON_THREAD);
    write_block(&bs, 0);
    ceph_wait_for_log(ceph_data(IMAGE, 0), 1);
    ceph_release_all();
    rbd_close(&bs);
}
