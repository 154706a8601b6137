/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* An outage that outlasts the trust in the lock, with changes in flight. */

#include "map.h"

#include "../host/clock.h"
#include "../stats.h"

#define PARENT "parent"
#define BLOCK 4096
/* With entries of this many seconds, the lock is trusted for TRUST seconds. */
#define ENTRY "90"
#define TRUST 15
#define OBJECT_WITH_DATA 0
#define NEW_OBJECT 1

enum kind { WRITE, MERGED_WRITES, CACHED_WRITE, WRITE_AROUND, ZEROES, DISCARD, KINDS };

struct change {
    BlockDriverState bs;
    QEMUIOVector *qiov;
    struct rbd_request *requests[3];
    unsigned count;
};

static void open_writer(struct change *change, enum kind kind)
{
    bool is_cached = kind == CACHED_WRITE || kind == WRITE_AROUND;

    ceph_configure("rbd_blocklist_expire_seconds", ENTRY);
    rbd_open_ok(&change->bs, IMAGE_OPTIONS, QBR_O_RDWR | (is_cached ? 0 : QBR_O_NOCACHE));
    CHECK_INT(rbd_write_at(&change->bs, OBJECT_WITH_DATA * OBJECT, OBJECT, 1), 0);
    CHECK_INT(rbd_flush(&change->bs), 0);
    change->qiov = qiov_bytes(kind == WRITE_AROUND ? OBJECT : BLOCK, 2);
}

/* The guest waits for the change, or for a flush behind it. */
static void start_change(struct change *change, enum kind kind, unsigned object)
{
    struct rbd_request request = { .op = R_WRITE, .bs = &change->bs, .offset = object * OBJECT };

    request.bytes = (int64_t)change->qiov->size;
    request.qiov = change->qiov;
    if (kind == CACHED_WRITE || kind == WRITE_AROUND) {
        CHECK_INT(rbd_run(request), 0);
        request = (struct rbd_request) { .op = R_FLUSH, .bs = &change->bs };
    } else if (kind == ZEROES || kind == DISCARD) {
        request.op = kind == ZEROES ? R_ZERO : R_DISCARD;
        request.bytes = kind == ZEROES ? BLOCK : OBJECT;
    }
    do {
        change->requests[change->count++] = rbd_start(loop_default(), request);
    } while (kind == MERGED_WRITES && change->count < 3);
    ceph_wait_for_held(1);
}

static void hold(enum ceph_mode mode)
{
    for (enum ceph_call call = CEPH_READ; call <= CEPH_WRITE_OP; call++) {
        ceph_mode(call, mode);
    }
}

/* No operation and no ping of the watch is answered for longer than the trust lasts. */
static void outage(void)
{
    ceph_age_watches(2 * TRUST * 1000);
    clock_pass(1);
}

static void end_outage(struct change *change, int result)
{
    ceph_age_watches(0);
    hold(CEPH_ON_THREAD);
    ceph_log_clear();
    ceph_release_all();
    while (change->count) {
        CHECK_INT(rbd_finish(change->requests[--change->count]), result);
    }
    qiov_free(change->qiov);
    rbd_close(&change->bs);
    warnings_keep(0);
}

/* Checks the first block of an object: the bytes of a position, or with 0 zeroes. */
static void check_block(unsigned object, uint64_t position)
{
    BlockDriverState bs = { 0 };

    rbd_open_ok(&bs, IMAGE_OPTIONS, 0);
    if (position) {
        check_image(&bs, object * OBJECT, BLOCK, position);
    } else {
        check_hole(&bs, object * OBJECT, BLOCK);
    }
    rbd_close(&bs);
}

static void change_in_an_outage(enum kind kind, unsigned object, bool is_lock_broken)
{
    struct change change = { 0 };

    open_writer(&change, kind);
    hold(CEPH_WHEN_RELEASED);
    start_change(&change, kind, object);
    outage();
    if (is_lock_broken) {
        ceph_lock_as(IMAGE, 0, "", "");
    }
    end_outage(&change, is_lock_broken ? -ESHUTDOWN : 0);
}

static uint64_t position_after(enum kind kind)
{
    return kind == ZEROES || kind == DISCARD ? 0 : 2;
}

TEST(rbd_changes_in_flight_never_arrive_after_a_long_outage_in_which_the_lock_was_broken)
{
    /* Only the next owner's lock on the object map refuses a late update of the map. */
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_EXCLUSIVE_LOCK);
    for (enum kind kind = 0; kind < KINDS; kind++) {
        change_in_an_outage(kind, OBJECT_WITH_DATA, true);
        check_block(OBJECT_WITH_DATA, 1);
    }
}

TEST(rbd_changes_in_flight_complete_after_a_long_outage_if_the_lock_is_still_there)
{
    mapped_image();
    for (enum kind kind = 0; kind < KINDS; kind++) {
        change_in_an_outage(kind, OBJECT_WITH_DATA, false);
        check_block(OBJECT_WITH_DATA, position_after(kind));
    }
    CHECK_INT(errors_reported(), 0);
}

static void make_clone(void)
{
    ceph_image(PARENT, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    fill_objects(PARENT, 0, 8, 0);
    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING | CEPH_EXCLUSIVE_LOCK);
    ceph_set_parent(IMAGE, PARENT, ceph_snapshot(PARENT, "one"), OBJECTS * OBJECT);
}

/* The read of the parent is not cancelled, and ends when the host returns. */
static void copyup_in_an_outage(bool is_lock_broken)
{
    struct change change = { 0 };

    make_clone();
    open_writer(&change, WRITE);
    ceph_hold_object(ceph_data(PARENT, NEW_OBJECT));
    start_change(&change, WRITE, NEW_OBJECT);
    outage();
    if (is_lock_broken) {
        ceph_lock_as(IMAGE, 0, "", "");
    }
    ceph_hold_object("");
    end_outage(&change, is_lock_broken ? -ESHUTDOWN : 0);
    check_block(NEW_OBJECT, is_lock_broken ? NEW_OBJECT * OBJECT : 2);
}

TEST(rbd_write_that_has_waited_for_its_parent_in_a_long_outage_is_not_sent_without_the_lock)
{
    copyup_in_an_outage(true);
}

TEST(rbd_write_that_has_waited_for_its_parent_in_a_long_outage_completes_with_the_lock)
{
    copyup_in_an_outage(false);
}

TEST(rbd_changes_with_a_journal_complete_after_a_long_outage)
{
    mapped_image();
    ceph_journal(IMAGE, 12, 2);
    for (enum kind kind = 0; kind < KINDS; kind++) {
        struct change change = { 0 };

        change_in_an_outage(kind, OBJECT_WITH_DATA, false);
        check_block(OBJECT_WITH_DATA, position_after(kind));
        /* This time the entry is in the journal, and the change of the object is in flight. */
        open_writer(&change, kind);
        ceph_hold_object(ceph_data(IMAGE, OBJECT_WITH_DATA));
        start_change(&change, kind, OBJECT_WITH_DATA);
        outage();
        ceph_hold_object("");
        end_outage(&change, 0);
        check_block(OBJECT_WITH_DATA, position_after(kind));
    }
    CHECK_TEXT(ceph_mirror_difference(), "");
}

TEST(rbd_change_that_only_waits_for_a_slow_osd_is_not_cancelled)
{
    struct change change = { 0 };

    mapped_image();
    open_writer(&change, WRITE);
    ceph_hold_object(ceph_data(IMAGE, OBJECT_WITH_DATA));
    start_change(&change, WRITE, OBJECT_WITH_DATA);
    ceph_log_clear();
    clock_pass(TRUST + 5);
    CHECK_INT(ceph_log_count("get_info"), 0);
    ceph_hold_object("");
    end_outage(&change, 0);
    CHECK_INT(ceph_log_count("get_info"), 0);
}

/* --- Writes that wait for a socket ---------------------------------------------------------------------- */

/* The host is cut off for longer than the trust lasts. Returns the client, whose write waits. */
static uint64_t cut_host_off(struct change *change, enum kind kind)
{
    uint64_t client;

    mapped_image();
    open_writer(change, kind);
    client = ceph_last_client();
    clock_pass(0);
    ceph_cut_off(client);
    ceph_close_gate(CEPH_CONNECT);
    change->requests[change->count++] = rbd_start_write(&change->bs, 0, change->qiov);
    clock_pass(3 * TRUST);
    return client;
}

TEST(rbd_writes_that_wait_for_a_socket_never_arrive_after_the_lock_was_broken)
{
    struct change change = { 0 };
    uint64_t client = cut_host_off(&change, WRITE);

    /* The entry of whoever has done that has expired. */
    ceph_lock_as(IMAGE, 0, "", "");
    ceph_return(client);
    ceph_open_gate(CEPH_CONNECT);
    end_outage(&change, -ESHUTDOWN);
    CHECK_CONTAINS(last_error_reported(), "a lock was broken during an outage");
    check_block(OBJECT_WITH_DATA, 1);
}

TEST(rbd_writes_that_wait_for_a_socket_arrive_when_a_second_connection_has_confirmed_the_lock)
{
    struct change change = { 0 };
    uint64_t client = cut_host_off(&change, WRITE);

    ceph_fail(CEPH_CONNECT, ETIMEDOUT);
    ceph_return(client);
    ceph_open_gate(CEPH_CONNECT);
    clock_pass(100);
    CHECK(ceph_is_suspended(client));
    CHECK(stats_has_event("until a new connection confirms its lock"));
    ceph_fail(CEPH_CONNECT, 0);
    end_outage(&change, 0);
    CHECK_INT(ceph_count(CEPH_BLOCKLIST) + errors_reported(), 0);
    check_block(OBJECT_WITH_DATA, 2);
}

/* Another cluster lacks the image, which would pass for its removal. */
TEST(rbd_second_connection_to_another_cluster_confirms_nothing)
{
    struct change change = { 0 };
    uint64_t client;

    mapped_image();
    open_writer(&change, WRITE);
    client = ceph_last_client();
    clock_pass(0);
    ceph_configure_cluster(1);
    ceph_cut_off(client);
    change.requests[change.count++] = rbd_start_write(&change.bs, 0, change.qiov);
    clock_pass(3 * TRUST);
    CHECK(ceph_is_suspended(client));
    CHECK(stats_has_event("another cluster"));
    ceph_configure_cluster(0);
    ceph_return(client);
    end_outage(&change, 0);
}

TEST(rbd_second_connection_finds_monitors_that_were_replaced_since_the_open)
{
    struct change change = { 0 };
    uint64_t client;

    mapped_image();
    open_writer(&change, WRITE);
    client = ceph_last_client();
    clock_pass(atoi(ENTRY) + 10);
    CHECK_INT(ceph_count(CEPH_MON_COMMAND), 1);
    ceph_cut_off(client);
    ceph_fail(CEPH_CONNECT, ETIMEDOUT);
    change.requests[change.count++] = rbd_start_write(&change.bs, 0, change.qiov);
    for (int second = 0; second < 2 * TRUST && ceph_count(CEPH_CONNECT) < 2; second++) {
        clock_pass(1);
    }
    CHECK_CONTAINS(ceph_client_log(), "set mon_host=[v2:new:1]");
    clock_pass(5);
    CHECK(!strstr(ceph_client_log(), "set mon_host"));
    ceph_fail(CEPH_CONNECT, 0);
    ceph_return(client);
    end_outage(&change, 0);
}

TEST(rbd_request_that_waits_for_a_notification_ends_with_its_connection)
{
    struct change change = { 0 };
    struct rbd_request growth = { .op = R_TRUNCATE, .bs = &change.bs, .offset = 2 * OBJECTS * OBJECT };
    struct rbd_request *resize;

    mapped_image();
    open_writer(&change, WRITE);
    clock_pass(0);
    /* This write may still be waiting for a socket. */
    ceph_fail(CEPH_WRITE, ETIMEDOUT);
    ceph_mode(CEPH_NOTIFY, CEPH_WHEN_RELEASED);
    resize = rbd_start(loop_default(), growth);
    ceph_wait_for_held(1);
    CHECK_INT(rbd_write_at(&change.bs, 0, BLOCK, 2), -ETIMEDOUT);
    ceph_lock_as(IMAGE, 0, "", "");
    outage();
    CHECK_INT(rbd_finish(resize), 0);
    CHECK_INT(rbd_write_at(&change.bs, 0, BLOCK, 2), -ESHUTDOWN);
    end_outage(&change, 0);
}

TEST(rbd_owner_without_a_write_in_flight_reads_while_only_its_header_is_away)
{
    struct change change = { 0 };

    mapped_image();
    open_writer(&change, WRITE);
    outage();
    CHECK(!ceph_is_suspended(ceph_last_client()));
    check_image(&change.bs, 0, BLOCK, 1);
    end_outage(&change, 0);
}

TEST(rbd_writer_without_a_lock_keeps_the_snapshot_that_was_made_while_it_was_cut_off)
{
    struct change change = { 0 };
    uint64_t client, snapshot;
    size_t length;

    ceph_image(IMAGE, OBJECTS * OBJECT, ORDER, CEPH_LAYERING);
    open_writer(&change, WRITE);
    client = ceph_last_client();
    clock_pass(1);
    ceph_cut_off(client);
    clock_pass(31);
    snapshot = ceph_snapshot(IMAGE, "s");
    change.requests[change.count++] = rbd_start_write(&change.bs, 0, change.qiov);
    clock_pass(1);
    ceph_return(client);
    end_outage(&change, 0);
    CHECK_INT(*ceph_bytes_at(ceph_data(IMAGE, 0), snapshot, &length), ceph_byte(1));
}
