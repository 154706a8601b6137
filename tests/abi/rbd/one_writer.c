/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The map option "exclusive": a node with a writer keeps the lock. */

#include "map.h"
#include "operator.h"

#include "../host/thread.h"
#include "../stats.h"

#define SETTING "rbd_default_map_options"
#define WAIT "time to renew their watches"
#define REQUEST_SIZE 27

static const unsigned char request_lock[REQUEST_SIZE] = { 7,    1,    21, 0, 0, 0, 2, 0, 0, 0,
                                                          0x0f, 0x27, 0,  0, 0, 0, 0, 0, 77 };

static void exclusive_image(uint64_t features)
{
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, features);
    ceph_image_setting(IMAGE, SETTING, "ms_mode=crc,exclusive");
}

/* As QEMU does when a device with share-rw=on is attached. The setting doesn't exempt that. */
static int attach(BlockDriverState *bs, Error **errp)
{
    int ret;

    bs->devices = QBR_DEVICE_WRITES;
    ret = rbd.check_perm(bs, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE, QBR_PERM_WRITE, errp);
    if (!ret) {
        rbd.set_perm(bs, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE, QBR_PERM_WRITE);
    }
    return ret;
}

static void detach(BlockDriverState *bs)
{
    bs->devices = 0;
    CHECK_INT(rbd.check_perm(bs, QBR_PERM_CONSISTENT_READ, 0, NULL), 0);
    rbd.set_perm(bs, QBR_PERM_CONSISTENT_READ, 0);
}

/* Returns the number of its client. */
static uint64_t start_vm(BlockDriverState *bs)
{
    rbd_open_ok(bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(attach(bs, NULL), 0);
    return ceph_last_client();
}

static int answer_to_a_request(void)
{
    int result = 0;

    /* A client that is acquiring the lock gives no answer. */
    WAIT_UNTIL(ceph_ask(ceph_header(IMAGE), request_lock, REQUEST_SIZE, &result));
    return result;
}

TEST(rbd_one_writer_owns_the_lock_before_its_first_write_and_refuses_requests)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    CHECK_INT(attach(&bs, NULL), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    CHECK_INT(answer_to_a_request(), -EROFS);
    CHECK_INT(order_run(order_snap_create("s", 0, 0)), 0);
    CHECK_INT(ceph_log_count(" unlock ["), 0);
    rbd_close(&bs);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
}

TEST(rbd_second_writer_is_refused_with_the_name_of_the_first)
{
    BlockDriverState first = { 0 }, second = { 0 };
    Error *error = NULL;
    char name[32];

    exclusive_image(MAPPED);
    snprintf(name, sizeof(name), "client.%u at ", (unsigned)start_vm(&first));
    rbd_open_ok(&second, IMAGE_OPTIONS, QBR_O_RDWR);
    check_hole(&second, 0, 512);
    CHECK_INT(attach(&second, &error), -EROFS);
    CHECK_CONTAINS(error->message, name);
    error_free(error);
    rbd.close(&first);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    CHECK_INT(attach(&second, NULL), 0);
    CHECK_INT(rbd_write_at(&second, 0, 512, 0), 0);
    rbd_close(&second);
}

/* The message with which a node is refused. */
static void check_refused(const char *message)
{
    BlockDriverState bs = { 0 };
    Error *error = NULL;

    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(attach(&bs, &error), -EROFS);
    CHECK_CONTAINS(error->message, message);
    error_free(error);
    rbd.close(&bs);
}

static unsigned requests_for_the_lock(void)
{
    static const unsigned char operation[] = { 2, 0, 0, 0 };
    unsigned char rest;

    return ceph_sent(operation, sizeof(operation), &rest, 1, 0, 0);
}

TEST(rbd_newcomer_is_refused_beside_an_owner_with_librbd_and_does_not_ask_for_the_lock)
{
    exclusive_image(MAPPED);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    check_refused("is in use by client.9999 at ");
    CHECK_INT(requests_for_the_lock(), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), CEPH_STRANGER);
    ceph_wait_for_no_client();
}

TEST(rbd_newcomer_is_refused_beside_an_idle_writer_without_the_setting)
{
    BlockDriverState running = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    start_vm(&running);
    ceph_configure(SETTING, "exclusive");
    check_refused("is in use by client.");
    CHECK_INT(rbd_write_at(&running, 0, 512, 0), 0);
    rbd_close(&running);
}

TEST(rbd_one_writer_starts_beside_a_watch_and_gives_the_lock_to_its_client)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    start_vm(&bs);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    CHECK_INT(ceph_tell_as(CEPH_STRANGER + 1, ceph_header(IMAGE), request_lock, REQUEST_SIZE), 1);
    CHECK_INT(ceph_answer(), -EROFS);
    CHECK_INT(answer_to_a_request(), 0);
    WAIT_UNTIL(!ceph_lock_holder(IMAGE));
    rbd_close(&bs);
}

TEST(rbd_vms_that_share_a_disk_continue_when_the_setting_comes)
{
    BlockDriverState first = { 0 }, second = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    start_vm(&first);
    start_vm(&second);
    /* A VM that is still looking for other writers when the setting comes may be refused. */
    clock_pass(0);
    ceph_image_setting(IMAGE, SETTING, "exclusive");
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    ceph_wait_for_log(" lock [", 2);
    CHECK_INT(rbd_write_at(&first, 0, 512, 0), 0);
    CHECK_INT(rbd_write_at(&second, 0, 512, 0), 0);
    rbd.close(&first);
    rbd_close(&second);
    warnings_keep(0);
}

TEST(rbd_vm_that_shares_a_disk_continues_when_its_neighbour_gets_the_setting_first)
{
    BlockDriverState first = { 0 }, second = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    start_vm(&first);
    clock_pass(0);
    start_vm(&second);
    clock_pass(0);
    ceph_image_setting(IMAGE, SETTING, "exclusive");
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &first });
    clock_pass(3);
    CHECK_INT(rbd_write_at(&second, 0, 512, 0), 0);
    CHECK_INT(rbd_write_at(&first, 0, 512, 0), 0);
    /* A migration of the second VM fails. */
    CHECK_INT(rbd_inactivate(&second), 0);
    CHECK_INT(rbd_activate(&second, QBR_PERM_CONSISTENT_READ | QBR_PERM_WRITE, false), 0);
    CHECK_INT(rbd_write_at(&second, 0, 512, 0), 0);
    check_refused("keeps the lock for itself");
    rbd.close(&first);
    rbd_close(&second);
    warnings_keep(0);
}

TEST(rbd_writer_is_attached_beside_a_silent_owner_and_takes_over_when_its_watch_has_expired)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, NULL, 0);
    vm_is_running = true;
    start_vm(&bs);
    check_hole(&bs, 0, 512);
    /* An owner that is only slow would release the lock later. */
    CHECK_INT(requests_for_the_lock(), 0);
    ceph_stranger(NULL, 0, NULL, 0);
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == ceph_last_client());
    rbd_close(&bs);
}

TEST(rbd_writer_that_was_attached_beside_a_slow_owner_never_writes)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_stranger(ceph_header(IMAGE), 77, NULL, 0);
    start_vm(&bs);
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    CHECK_INT(rbd_write_at(&bs, 0, 512, 0), -EROFS);
    ceph_stranger(NULL, 0, NULL, 0);
    ceph_lock_as(IMAGE, 0, "", "");
    CHECK_INT(rbd_write_at(&bs, 0, 512, 0), -EROFS);
    rbd_close(&bs);
}

TEST(rbd_one_writer_with_a_journal_replays_it_at_its_first_request)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    ceph_journal(IMAGE, 12, 2);
    start_vm(&bs);
    CHECK_INT(answer_to_a_request(), -EROFS);
    CHECK_INT(rbd_write_at(&bs, 0, 512, 0), 0);
    rbd_close(&bs);
    CHECK_TEXT(ceph_mirror_difference(), "");
}

TEST(rbd_node_that_has_lost_its_writer_releases_the_lock_on_request)
{
    BlockDriverState first = { 0 }, second = { 0 };

    exclusive_image(MAPPED);
    start_vm(&first);
    detach(&first);
    start_vm(&second);
    CHECK_INT(ceph_lock_holder(IMAGE), ceph_last_client());
    rbd.close(&first);
    rbd_close(&second);
}

TEST(rbd_aborted_change_of_permissions_leaves_no_writer)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(rbd.check_perm(&bs, QBR_PERM_WRITE, 0, NULL), 0);
    rbd.abort_perm_update(&bs);
    CHECK_INT(answer_to_a_request(), 0);
    rbd_close(&bs);
}

TEST(rbd_one_writer_migrates_and_the_source_never_writes_once_it_was_refused)
{
    BlockDriverState source = { 0 }, target = { 0 };

    exclusive_image(MAPPED);
    start_vm(&source);
    rbd_open_ok(&target, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_INACTIVE);
    detach(&source);
    CHECK_INT(rbd.inactivate(&source), 0);
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &target });
    CHECK_INT(attach(&target, NULL), 0);
    CHECK_INT(rbd_write_at(&target, 0, 512, 0), 0);
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &source });
    CHECK_INT(attach(&source, NULL), -EROFS);
    /* QEMU would abort after a failure. */
    migration_is_ending = true;
    CHECK_INT(attach(&source, NULL), 0);
    CHECK_INT(rbd_write_at(&source, 0, 512, 0), -EROFS);
    rbd.close(&target);
    CHECK_INT(rbd_write_at(&source, 0, 512, 0), -EROFS);
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    rbd_close(&source);
}

TEST(rbd_node_that_has_had_a_writer_gets_it_back_although_it_is_blocklisted)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    ceph_block(start_vm(&bs));
    detach(&bs);
    CHECK_INT(rbd.inactivate(&bs), -ESHUTDOWN);
    CHECK_INT(attach(&bs, NULL), 0);
    detach(&bs);
    CHECK_INT(attach(&bs, NULL), 0);
    rbd_close(&bs);
    warnings_keep(0);
}

TEST(rbd_outage_does_not_fail_the_activation_of_one_writer)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_INACTIVE);
    ceph_hold_object(ceph_header(IMAGE));
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &bs });
    CHECK_INT(attach(&bs, NULL), 0);
    ceph_hold_object("");
    ceph_release_all();
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == ceph_last_client());
    rbd_close(&bs);
}

TEST(rbd_claim_that_has_timed_out_is_repeated)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR | QBR_O_INACTIVE);
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &bs });
    ceph_fail_object(ceph_header(IMAGE), CEPH_READ_OP, 0, 2, ETIMEDOUT);
    CHECK_INT(attach(&bs, NULL), 0);
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == ceph_last_client());
    CHECK_INT(answer_to_a_request(), -EROFS);
    rbd_close(&bs);
}

TEST(rbd_one_writer_breaks_the_lock_of_a_dead_owner_at_its_start)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    start_vm(&bs);
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == ceph_last_client());
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 1);
    rbd_close(&bs);
}

TEST(rbd_newcomer_does_not_wait_for_an_owner_that_has_left)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    ceph_mode(CEPH_NOTIFY, CEPH_WHEN_RELEASED);
    vm_is_running = true;
    start_vm(&bs);
    ceph_wait_for_held(1);
    ceph_lock_as(IMAGE, 0, "", "");
    outage_ends_after(0);
    WAIT_UNTIL(ceph_lock_holder(IMAGE) == ceph_last_client());
    CHECK_INT(stats_count_events(WAIT), 0);
    rbd_close(&bs);
}

/* Returns while the claim waits for the owner's watch. The first request replays the journal. */
static void plug_journal_beside_an_absent_owner(BlockDriverState *bs)
{
    exclusive_image(MAPPED);
    ceph_journal(IMAGE, 12, 2);
    ceph_lock_as(IMAGE, CEPH_STRANGER, "auto 77", "internal");
    vm_is_running = true;
    start_vm(bs);
    WAIT_UNTIL(stats_has_event(WAIT));
}

TEST(rbd_claim_and_replay_share_one_wait_for_a_dead_owner)
{
    BlockDriverState bs = { 0 };

    plug_journal_beside_an_absent_owner(&bs);
    check_hole(&bs, 0, 512);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 1);
    CHECK_INT(stats_count_events(WAIT), 1);
    rbd_close(&bs);
}

TEST(rbd_request_that_shares_a_wait_finds_the_owner_that_has_renewed_its_watch)
{
    BlockDriverState bs = { 0 };
    QEMUIOVector *qiov = qiov_bytes(512, 0);
    struct rbd_request *write;

    plug_journal_beside_an_absent_owner(&bs);
    ceph_mode(CEPH_NOTIFY, CEPH_WHEN_RELEASED);
    write = rbd_start_write(&bs, 0, qiov);
    ceph_wait_for_held(1);
    ceph_release(0);
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    outage_ends_after(0);
    CHECK_INT(rbd_finish(write), -EROFS);
    CHECK_INT(requests_for_the_lock(), 0);
    CHECK_INT(ceph_lock_holder(IMAGE), CEPH_STRANGER);
    ceph_stranger(NULL, 0, NULL, 0);
    rbd_close(&bs);
    qiov_free(qiov);
}

/* An idle VM with librbd has lost its watch, and gets a new one a moment after the space. */
TEST(rbd_newcomer_in_a_full_pool_finds_the_earlier_clients_when_there_is_space)
{
    BlockDriverState bs = { 0 };

    exclusive_image(MAPPED);
    ceph_image_setting(IMAGE, SETTING, "exclusive,abort_on_full");
    ceph_full(EDQUOT);
    start_vm(&bs);
    CHECK_INT(rbd_write_at(&bs, 0, 512, 0), -ENOSPC);
    CHECK_CONTAINS(warning_wait(), "a client without a watch may be alive");
    CHECK_INT(ceph_lock_holder(IMAGE), 0);
    ceph_log_clear();
    ceph_full(0);
    WAIT_UNTIL(ceph_log_count("notify"));
    ceph_stranger(ceph_header(IMAGE), 77, "", 0);
    WAIT_UNTIL(rbd_write_at(&bs, 0, 512, 0) == 0);
    CHECK_INT(answer_to_a_request(), 0);
    ceph_stranger(NULL, 0, NULL, 0);
    rbd_close(&bs);
}

TEST(rbd_lock_of_one_writer_is_not_free_for_a_moment_after_a_doubt)
{
    static const unsigned char acquired[] = { 7, 1, 20, 0, 0, 0,  0, 0, 0, 0, 0x0f, 0x27, 0,
                                              0, 0, 0,  0, 0, 77, 0, 0, 0, 0, 0,    0,    0 };
    BlockDriverState bs = { 0 };

    exclusive_image(CEPH_EXCLUSIVE_LOCK);
    start_vm(&bs);
    ceph_log_clear();
    ceph_tell(ceph_header(IMAGE), acquired, sizeof(acquired));
    CHECK_INT(answer_to_a_request(), -EROFS);
    CHECK_INT(ceph_log_count(" unlock ["), 0);
    rbd_close(&bs);
}

TEST(rbd_running_vm_follows_the_setting_of_one_writer)
{
    BlockDriverState bs = { 0 };

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    start_vm(&bs);
    ceph_image_setting(IMAGE, SETTING, "exclusive");
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    clock_pass(0);
    CHECK_INT(answer_to_a_request(), -EROFS);
    CHECK_INT(order_run(order_metadata("conf_" SETTING, "rw")), 0);
    CHECK_INT(answer_to_a_request(), 0);
    rbd_close(&bs);
}

TEST(rbd_writer_of_an_image_without_a_lock_is_warned_that_it_is_not_protected)
{
    BlockDriverState bs = { 0 };

    exclusive_image(CEPH_LAYERING);
    rbd_open_ok(&bs, IMAGE_OPTIONS, QBR_O_RDWR);
    CHECK_INT(warnings_reported(), 0);
    CHECK_INT(attach(&bs, NULL), 0);
    CHECK_CONTAINS(warning_take(), "not protected from a second writer");
    CHECK_INT(rbd_write_at(&bs, 0, 512, 0), 0);
    rbd_close(&bs);
}

TEST(rbd_lock_that_goes_back_and_forth_gives_each_writer_one_warning)
{
    BlockDriverState first = { 0 }, second = { 0 };
    unsigned i;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, MAPPED);
    start_vm(&first);
    start_vm(&second);
    for (i = 0; i < 8; i++) {
        CHECK_INT(rbd_write_at(&first, 0, 512, 0), 0);
        CHECK_INT(rbd_write_at(&second, 0, 512, 0), 0);
    }
    CHECK_CONTAINS(warnings_take(2), "back and forth with client.");
    rbd.close(&first);
    rbd_close(&second);
}
