/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Random trials of a replication: requests of the guest, and on a secondary those of the primary, while it is
 * started, stopped, makes checkpoints and fails over; at any step the host may fail, and any operation of a
 * disk.
 *
 * The disks of a secondary are overlays as in QEMU, and a backup copies what the primary overwrites. The test
 * knows what the guest may see.
 */

#include "../chaos.h"
#include "../versions.h"
#include "replication.h"

#define SECTORS (R_BYTES / SECTOR)
#define MAX_REQUESTS 5

static struct trial {
    struct side_node node;
    struct loop *loops[2];
    enum side side;
    enum stage stage;
    /* What the guest may see: on a primary, what it has written, wherever that is. */
    struct versions guest[SECTORS];
    /* What was on the secondary disk at the last checkpoint. */
    struct versions begun[SECTORS];
    uint32_t last_version;
    /* A primary's secondary lacks something. */
    bool has_missed;
    /*
     * The backup of a secondary has ended by itself; the status tells of that or of something else, and the
     * guest may see anything then.
     */
    bool has_no_backup, is_torn;
} t;

enum kind { READ, WRITE, ZERO, FLUSH, OF_THE_PRIMARY };

struct job {
    enum kind kind;
    unsigned begin, count;
    uint32_t version;
    QEMUIOVector *qiov;
    struct side_request *rq;
    struct co *co;
    int64_t ret;
};

/* What happens beside the requests. */
enum event { NOTHING, START, STOP, FAIL_OVER, CHECKPOINT, END_BACKUP, END_COMMIT, EVENTS };

static bool covers(const struct job *job, unsigned sector)
{
    return sector >= job->begin && sector < job->begin + job->count;
}

static bool is_change(const struct job *job)
{
    return job->kind == WRITE || job->kind == ZERO;
}

/* --- Requests ------------------------------------------------------------------------------------------- */

static void write_as_primary(void *opaque)
{
    struct job *job = opaque;

    request_begin();
    job->ret = replica_write_secondary(job->qiov->iov[0].iov_base, job->begin * SECTOR, job->count * SECTOR)
                   ? 0
                   : -EIO;
    request_end();
}

static void begin(struct job *job, bool is_primary_there)
{
    static const enum replication_op ops[] = { R_READ, R_WRITE, R_ZERO, R_FLUSH };
    struct loop *loop = t.loops[chaos_below(2)];
    unsigned i;

    *job = (struct job) { .kind = chaos_below(is_primary_there ? 5 : 4), .begin = chaos_below(SECTORS) };
    job->count = 1 + chaos_below(SECTORS - job->begin < 10 ? SECTORS - job->begin : 10);
    job->qiov = qiov_flat(job->count * SECTOR);
    if (job->kind == WRITE || job->kind == OF_THE_PRIMARY) {
        job->version = ++t.last_version;
        for (i = 0; i < job->count; i++) {
            sector_fill((unsigned char *)job->qiov->iov[0].iov_base + i * SECTOR, job->version);
        }
    }
    if (job->kind == OF_THE_PRIMARY) {
        job->co = co_start(loop, write_as_primary, job);
    } else {
        job->rq = side_start_held(loop, &t.node, ops[job->kind], job->begin * SECTOR, job->qiov);
    }
}

static void finish(struct job *job)
{
    if (job->rq) {
        job->ret = side_finish_held(job->rq);
    } else {
        co_join(job->co);
    }
}

/* --- What happens beside them --------------------------------------------------------------------------- */

static enum replica_step any_step(void)
{
    return chaos_one_in(4) ? chaos_below(STEPS) : STEP_NONE;
}

/* Lets something happen; whether it has succeeded. */
static bool happen(enum event event)
{
    const char *answer = NULL;

    replica.failing = any_step();
    replica.writable = !chaos_one_in(10);
    switch (event) {
    case START:
        answer = side_start(&t.node, t.side);
        if (!answer) {
            CHECK(t.stage == NONE || t.stage == STOPPED);
            CHECK(!t.has_missed);
            t.stage = RUNNING;
            t.has_no_backup = false;
        }
        break;
    case STOP:
    case FAIL_OVER:
        answer = side_stop(&t.node, event == FAIL_OVER);
        if (t.stage == RUNNING && t.side == PRIMARY) {
            t.stage = STOPPED;
        } else if (t.stage == RUNNING && event == STOP && !replica.backup_runs && !replica.blocked &&
                   t.node.bs.child_count == 1) {
            t.stage = STOPPED;
        } else if (t.stage == RUNNING && event == FAIL_OVER && replica.writable) {
            t.stage = replica.commit_runs ? FAILOVER : FAILOVER_FAILED;
        }
        break;
    case CHECKPOINT:
        answer = side_checkpoint(&t.node);
        break;
    case END_BACKUP:
        if (replica.backup_runs && chaos_one_in(4)) {
            replica_end_backup(-EIO);
            t.has_no_backup = true;
        }
        break;
    case END_COMMIT:
        if (t.stage == FAILOVER) {
            int ret = chaos_one_in(2) ? -ENOSPC : 0;

            replica_end_commit(ret);
            t.stage = ret ? FAILOVER_FAILED : FAILED_OVER;
        }
        break;
    case NOTHING:
    case EVENTS:
        break;
    }
    replica.failing = STEP_NONE;
    replica.writable = true;
    /* Disks that stay writable as the host has failed. */
    warnings_take(warnings_reported());
    return !answer;
}

/* --- The guest of a secondary --------------------------------------------------------------------------- */

/*
 * What a sector may be after these requests, beside which something has happened; @was is what was on the
 * secondary disk before.
 */
static void update_guest(const struct job *jobs, unsigned count, unsigned sector, uint32_t was, bool is_new,
                         bool is_sure)
{
    struct versions *guest = &t.guest[sector];
    const struct job *last = NULL;
    unsigned i, changes = 0;

    if (is_new && is_sure) {
        *guest = t.begun[sector] = (struct versions) { .count = 0 };
    } else if (is_new) {
        /* One disk may be empty, and the other not. */
        versions_add_all(guest, &t.begun[sector]);
    }
    if (t.is_torn) {
        versions_add(guest, was);
    }
    if (is_new) {
        versions_add(guest, was);
        versions_add(&t.begun[sector], was);
    }
    for (i = 0; i < count; i++) {
        if (covers(&jobs[i], sector) &&
            (is_change(&jobs[i]) || (jobs[i].kind == OF_THE_PRIMARY && (is_new || t.is_torn)))) {
            last = &jobs[i];
            changes++;
            versions_add(guest, last->version);
            if (is_new && last->kind == OF_THE_PRIMARY) {
                versions_add(&t.begun[sector], last->version);
            }
        }
    }
    if (changes == 1 && is_change(last) && last->ret == 0 && !is_new && !guest->is_open) {
        versions_set(guest, last->version);
    }
}

static void look_at(const unsigned char *content)
{
    unsigned sector;

    for (sector = 0; sector < SECTORS; sector++) {
        sector_check(content + sector * SECTOR, &t.guest[sector], sector);
        versions_set(&t.guest[sector], sector_version(content + sector * SECTOR));
    }
}

/* Reads all with nobody else there. What it is now it stays. */
static void look_at_all(void)
{
    QEMUIOVector *qiov = qiov_flat(R_BYTES);

    if (side_finish_held(side_start_held(t.loops[0], &t.node, R_READ, 0, qiov)) == 0) {
        CHECK(t.stage != NONE);
        look_at(qiov->iov[0].iov_base);
    }
    qiov_free(qiov);
}

static void run_secondary(void)
{
    struct job jobs[MAX_REQUESTS];
    unsigned i, sector, count = 1 + chaos_below(MAX_REQUESTS);
    enum event event = chaos_one_in(2) ? chaos_below(EVENTS) : NOTHING;
    enum stage before = t.stage;
    uint32_t was[SECTORS];
    bool is_done, is_new;

    for (sector = 0; sector < SECTORS; sector++) {
        was[sector] = sector_version(t.node.secondary->content + sector * SECTOR);
    }
    for (i = 0; i < count; i++) {
        /* A failover or a stop comes when the primary is gone, and its server was stopped. */
        begin(&jobs[i], t.stage == RUNNING && event != FAIL_OVER && event != STOP);
    }
    is_done = happen(event);
    t.is_torn |= t.has_no_backup;
    for (i = 0; i < count; i++) {
        finish(&jobs[i]);
        CHECK(before != NONE || t.stage != NONE || jobs[i].ret == -EIO || jobs[i].kind == FLUSH);
    }
    /* The guest goes on with what is on the secondary disk. */
    is_new = (event == START && (before == NONE || before == STOPPED)) ||
        (event == CHECKPOINT && before == RUNNING);
    for (sector = 0; sector < SECTORS; sector++) {
        update_guest(jobs, count, sector, was[sector], is_new, is_done);
    }
    for (i = 0; i < count; i++) {
        qiov_free(jobs[i].qiov);
    }
    t.is_torn = t.stage == RUNNING && side_get_error(&t.node);
    CHECK(t.is_torn || !t.has_no_backup || t.stage != RUNNING);
    look_at_all();
}

/* --- A primary ------------------------------------------------------------------------------------------ */

/* Its secondary gets a copy of the guest's disk, as before the first start. */
static void copy_disk(void)
{
    unsigned sector;

    for (sector = 0; sector < SECTORS; sector++) {
        if (t.guest[sector].is_open || t.guest[sector].count > 1) {
            versions_set(&t.guest[sector], ++t.last_version);
        }
        sector_fill(t.node.active->content + sector * SECTOR, t.guest[sector].value[0]);
    }
}

static void run_primary(void)
{
    struct job jobs[MAX_REQUESTS];
    unsigned i, sector, count = 1 + chaos_below(MAX_REQUESTS);
    enum event event = chaos_one_in(3) ? START + chaos_below(3) : NOTHING;
    enum stage before = t.stage;

    if (before == NONE) {
        /* What is written now is in the copy, or the start comes first. */
        count = event == START ? 0 : count;
        copy_disk();
    }
    for (i = 0; i < count; i++) {
        begin(&jobs[i], false);
    }
    happen(event);
    for (i = 0; i < count; i++) {
        finish(&jobs[i]);
        CHECK(jobs[i].kind != READ || jobs[i].ret == -EIO);
        /* The guest has it on its own disk in any case. */
        for (sector = 0; sector < SECTORS && is_change(&jobs[i]); sector++) {
            if (covers(&jobs[i], sector)) {
                versions_set(&t.guest[sector], jobs[i].version);
            }
        }
    }
    /* Two changes of one sector may have come in either order. */
    for (i = 0; i < count; i++) {
        for (sector = 0; sector < SECTORS; sector++) {
            if (covers(&jobs[i], sector) && is_change(&jobs[i])) {
                versions_add(&t.guest[sector], jobs[i].version);
            }
        }
        qiov_free(jobs[i].qiov);
    }
    if (t.stage != NONE && !t.has_missed) {
        /* Either all is there, or it is told, now or when it is started again. */
        bool is_there = true;

        for (sector = 0; sector < SECTORS; sector++) {
            is_there &=
                versions_have(&t.guest[sector], sector_version(t.node.active->content + sector * SECTOR));
        }
        if (t.stage == RUNNING) {
            CHECK(is_there || side_get_error(&t.node));
        }
        t.has_missed = !is_there;
    }
}

CHAOS(replication)
{
    unsigned sector, rounds;

    t.side = chaos_below(2);
    side_open(&t.node, t.side);
    for (sector = 0; sector < SECTORS; sector++) {
        versions_set(&t.guest[sector], ++t.last_version);
        sector_fill(t.node.secondary->content + sector * SECTOR, t.last_version);
    }
    if (t.side == SECONDARY) {
        t.node.active->backing = t.node.hidden;
        t.node.hidden->backing = t.node.secondary;
        t.node.hidden->fails_one_in = chaos_one_in(2) ? 20 : 0;
        replica.cancelled_commit = chaos_one_in(2) ? -ECANCELED : 0;
    }
    t.node.active->fails_one_in = chaos_one_in(2) ? 10 + chaos_below(100) : 0;
    disk_mode(t.node.active, QBR_CHILD_READ, DISK_ANYHOW);
    disk_mode(t.node.active, QBR_CHILD_WRITE, DISK_ANYHOW);
    disk_mode(t.node.active, QBR_CHILD_WRITE_ZEROES, DISK_ANYHOW);
    disk_mode(t.node.secondary, QBR_CHILD_WRITE, DISK_ANYHOW);
    t.loops[0] = loop_start();
    t.loops[1] = loop_start();
    for (rounds = 10 + chaos_below(40); rounds; rounds--) {
        if (t.side == SECONDARY) {
            run_secondary();
        } else {
            run_primary();
        }
    }
    loop_stop(t.loops[0]);
    loop_stop(t.loops[1]);
    side_shut(&t.node);
    if (t.side == SECONDARY && t.stage != NONE) {
        static unsigned char content[R_BYTES];

        disk_copy(t.node.active, content, 0, R_BYTES);
        look_at(content);
    }
    disk_free(t.node.active);
    disk_free(t.node.hidden);
    disk_free(t.node.secondary);
}
