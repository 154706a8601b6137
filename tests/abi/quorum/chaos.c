/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Random trials of a quorum: requests of several clients at a time, on children that fail, are late, short,
 * wrong, lost, can't be resized, come and go. Each sector holds one number all over, and the test knows which
 * ones a read may give.
 *
 * Two kinds of trials. In a steady one a child does either all operations of a kind or none, until that
 * changes between requests, so it is known which requests must succeed. In a wild one any operation may fail,
 * done or not. In half of both a resync runs beside the requests.
 */

#include "../chaos.h"
#include "../versions.h"
#include "quorum.h"

#include <stdio.h>

#define SECTORS 48
#define MAX_CHILDREN 6
#define MAX_DISKS 12
#define MAX_REQUESTS 6
/* The versions above this are corruptions, which no request has written. */
#define CORRUPT (1u << 30)

struct member {
    struct disk *disk;
    /* It has done all changes since it became a child, and has lost nothing. */
    bool is_whole;
    bool is_lost;
    /* Operations that fail in a steady trial. */
    bool fails[CHILD_OPS];
    /* One of these failures counts as the loss of its unflushed writes. */
    bool may_lose_cache;
};

static struct trial {
    BlockDriverState bs;
    struct member members[MAX_CHILDREN];
    unsigned count, threshold, disks;
    bool is_fifo, is_wild, resyncs;
    /* Requests may make it longer; they may not change it; there is no memory. */
    bool may_grow, is_read_only, is_poor;
    /* The quorum has warned that writes may be lost. It promises no data from then on. */
    bool has_lost;
    /* In sectors. */
    unsigned length;
    struct versions sectors[SECTORS];
    /* A write has failed there last, so any one child may be its only source. */
    bool is_unsettled[SECTORS];
    uint32_t last_version, last_corruption;
    struct loop *loops[2];
} t;

/* A request, and what it writes. */
struct job {
    struct quorum_request *rq;
    enum quorum_op op;
    unsigned begin, count;
    uint32_t version;
    QEMUIOVector *qiov;
    /* What was allowed in each sector when it began, and what others write there meanwhile. */
    struct versions allowed[SECTORS];
    int64_t ret, reach;
};

/* --- The model ------------------------------------------------------------------------------------------ */

static uint32_t content_of(const struct disk *disk, unsigned sector)
{
    return sector * SECTOR < disk->length ? sector_version(disk->content + sector * SECTOR) : 0;
}

/* How many children do an operation up to this sector. */
static unsigned able(QbrChildOp op, unsigned end)
{
    unsigned i, count = 0;

    for (i = 0; i < t.count; i++) {
        bool is_there = t.may_grow || end * SECTOR <= t.members[i].disk->length;

        count += !t.members[i].is_lost && !t.members[i].fails[op] && is_there;
    }
    return count;
}

/* How many whole children do an operation. */
static unsigned whole_and_able(QbrChildOp op)
{
    unsigned i, count = 0;

    for (i = 0; i < t.count; i++) {
        count += t.members[i].is_whole && !t.members[i].fails[op];
    }
    return count;
}

/* Whether a child does writes up to this sector, and no failure makes the quorum doubt that it keeps them. */
static bool is_write_kept(unsigned end)
{
    const struct member *member;

    for (member = t.members; member < t.members + t.count; member++) {
        bool is_there = t.may_grow || end * SECTOR <= member->disk->length;

        if (is_there && !member->is_lost && !member->fails[QBR_CHILD_WRITE] && !member->may_lose_cache) {
            return true;
        }
    }
    return false;
}

/*
 * Whether a read of this sector has to succeed: enough whole children hold the same there, and can be read.
 */
static bool is_sure(unsigned sector)
{
    unsigned i, count = 0;
    uint32_t version = 0;

    if (t.is_wild || t.has_lost || t.sectors[sector].is_open || t.is_unsettled[sector]) {
        return false;
    }
    for (i = 0; i < t.count; i++) {
        const struct member *member = &t.members[i];

        if (member->is_whole && !member->fails[QBR_CHILD_READ]) {
            uint32_t own = content_of(member->disk, sector);

            if (count++ && own != version) {
                return false;
            }
            version = own;
        }
    }
    return count >= t.threshold || (t.is_fifo && count);
}

static void set_node_length(unsigned sectors)
{
    t.length = sectors;
    t.bs.length = sectors * SECTOR;
}

/* --- Requests ------------------------------------------------------------------------------------------- */

static bool is_change(const struct job *job)
{
    return job->op == Q_WRITE || job->op == Q_ZERO;
}

static bool covers(const struct job *job, unsigned sector)
{
    return sector >= job->begin && sector < job->begin + job->count;
}

static void choose(struct job *job)
{
    static const enum quorum_op ops[] = {
        Q_READ, Q_READ, Q_READ, Q_READ, Q_WRITE, Q_WRITE, Q_WRITE, Q_ZERO, Q_FLUSH, Q_STATUS,
    };

    unsigned end = t.length;

    *job = (struct job) { .op = ops[chaos_below(sizeof(ops) / sizeof(ops[0]))] };
    if (t.is_read_only && is_change(job)) {
        job->op = Q_READ;
    }
    if (t.may_grow && job->op == Q_WRITE) {
        end = SECTORS;
    }
    job->begin = chaos_below(end);
    job->count = 1 + chaos_below(end - job->begin < 12 ? end - job->begin : 12);
    if (job->op == Q_WRITE) {
        job->version = ++t.last_version;
    }
}

static void begin(struct job *job)
{
    struct quorum_request request = {
        .op = job->op,
        .bs = &t.bs,
        .offset = job->begin * SECTOR,
        .bytes = job->count * SECTOR,
        .mode = QBR_WANT_ZERO,
        .pnum = &job->reach,
    };
    unsigned i;

    if (job->op == Q_READ || job->op == Q_WRITE) {
        job->qiov = request.qiov = qiov_flat(request.bytes);
        for (i = 0; i < job->count && job->op == Q_WRITE; i++) {
            sector_fill((unsigned char *)job->qiov->iov[0].iov_base + i * SECTOR, job->version);
        }
    }
    if (job->op == Q_ZERO) {
        request.flags = chaos_one_in(3) ? QBR_REQ_NO_FALLBACK | QBR_REQ_MAY_UNMAP : 0;
    }
    job->rq = quorum_start(t.loops[chaos_below(2)], request);
}

/* A corrupt child is believed if it is the only source that answers. */
static void check_sector(const struct job *job, unsigned index)
{
    const unsigned char *content = (unsigned char *)job->qiov->iov[0].iov_base + index * SECTOR;
    unsigned sector = job->begin + index;
    bool has_witness =
        whole_and_able(QBR_CHILD_READ) && !t.is_unsettled[sector] && job->allowed[sector].count == 1;

    if (!t.has_lost && (has_witness || sector_version(content) <= CORRUPT)) {
        sector_check(content, &job->allowed[sector], sector);
    }
}

/* Whether a request has ended as it has to. */
static void check_answer(const struct job *job)
{
    bool must_succeed = !t.is_wild && !t.is_poor, must_fail = false;
    unsigned i;

    switch (job->op) {
    case Q_READ:
        for (i = 0; i < job->count; i++) {
            must_succeed &= is_sure(job->begin + i) && job->allowed[job->begin + i].count == 1;
            if (job->ret == 0) {
                check_sector(job, i);
            }
        }
        break;
    case Q_WRITE:
        must_fail = !t.is_wild && able(QBR_CHILD_WRITE, job->begin + job->count) < t.threshold;
        must_succeed &= !must_fail && is_write_kept(job->begin + job->count);
        break;
    case Q_FLUSH:
        must_fail = !t.is_wild && able(QBR_CHILD_FLUSH, 0) < t.threshold;
        must_succeed &= whole_and_able(QBR_CHILD_FLUSH) >= t.threshold;
        break;
    case Q_STATUS:
        if (job->ret < 0) {
            CHECK(t.is_poor && job->ret == -ENOMEM);
            return;
        }
        CHECK(job->reach > 0 && job->reach <= job->count * SECTOR && job->reach % SECTOR == 0);
        for (i = 0; i < job->reach / SECTOR && job->ret & QBR_BLOCK_ZERO; i++) {
            CHECK(t.has_lost || versions_have(&job->allowed[job->begin + i], 0));
        }
        return;
    default:
        must_succeed = false;
    }
    if (must_succeed ? job->ret != 0 : must_fail && job->ret == 0) {
        test_fail(__FILE__, __LINE__, "request %u of sectors %u+%u ends with %d", job->op, job->begin,
                  job->count, (int)job->ret);
    }
}

/* What has become of a sector that these requests have changed. */
static void note_changes(const struct job *jobs, unsigned count, unsigned sector)
{
    const struct job *last = NULL;
    unsigned i, changes = 0;

    for (i = 0; i < count; i++) {
        if (is_change(&jobs[i]) && covers(&jobs[i], sector)) {
            last = &jobs[i];
            changes++;
            versions_add(&t.sectors[sector], last->version);
            t.is_unsettled[sector] |= last->ret != 0;
        }
    }
    if (changes > 1) {
        t.sectors[sector].is_open = true;
    } else if (changes && last->ret == 0) {
        versions_set(&t.sectors[sector], last->version);
        t.is_unsettled[sector] = false;
    }
}

/* Some requests at the same time. */
static void run_requests(void)
{
    struct job jobs[MAX_REQUESTS];
    struct quorum_request *round = NULL;
    unsigned i, j, sector, count = 1 + chaos_below(MAX_REQUESTS);

    for (i = 0; i < count; i++) {
        choose(&jobs[i]);
    }
    for (i = 0; i < count; i++) {
        memcpy(jobs[i].allowed, t.sectors, sizeof(t.sectors));
        for (j = 0; j < count; j++) {
            for (sector = 0; sector < SECTORS && is_change(&jobs[j]); sector++) {
                if (i != j && covers(&jobs[j], sector)) {
                    versions_add(&jobs[i].allowed[sector], jobs[j].version);
                }
            }
        }
    }
    t.is_poor = chaos_one_in(20);
    memory_runs_out(t.is_poor);
    for (i = 0; i < count; i++) {
        begin(&jobs[i]);
        if (t.resyncs && !round && chaos_one_in(2)) {
            round = quorum_start_round(t.loops[chaos_below(2)], &t.bs);
        }
    }
    /* A tick wakes requests on other threads. There are too few for a timeout. */
    quorum_tick(&t.bs, 1);
    for (i = 0; i < count; i++) {
        jobs[i].ret = quorum_finish(jobs[i].rq);
    }
    if (round) {
        quorum_finish(round);
    }
    memory_runs_out(false);
    if (t.resyncs || t.has_lost) {
        /* That the node is degraded, or that the resync has no source. */
        messages_forget();
    }
    for (i = 0; i < count; i++) {
        check_answer(&jobs[i]);
        if (jobs[i].qiov) {
            qiov_free(jobs[i].qiov);
        }
    }
    for (sector = 0; sector < SECTORS; sector++) {
        note_changes(jobs, count, sector);
    }
    for (i = 0; i < count; i++) {
        if (jobs[i].op == Q_WRITE && jobs[i].ret == 0 && jobs[i].begin + jobs[i].count > t.length) {
            set_node_length(jobs[i].begin + jobs[i].count);
        }
    }
}

/* What is said to be zero reads as that. */
static void compare_status_with_content(void)
{
    unsigned begin = chaos_below(t.length), i;
    int64_t reach = 0, ret = quorum_run((struct quorum_request){ .op = Q_STATUS,
                                                                 .bs = &t.bs,
                                                                 .offset = begin * SECTOR,
                                                                 .bytes = (t.length - begin) * SECTOR,
                                                                 .mode = QBR_WANT_ZERO,
                                                                 .pnum = &reach });
    QEMUIOVector *qiov = qiov_flat(reach);

    if (!t.is_wild && ret & QBR_BLOCK_ZERO && quorum_read(&t.bs, begin * SECTOR, qiov) == 0) {
        for (i = 0; i < reach / SECTOR; i++) {
            CHECK_INT(sector_version((unsigned char *)qiov->iov[0].iov_base + i * SECTOR), 0);
        }
    }
    qiov_free(qiov);
}

/* --- Between requests ----------------------------------------------------------------------------------- */

static unsigned chance_to_fail(void)
{
    return t.is_wild ? 4 + chaos_below(60) : 0;
}

static struct disk *new_disk(void)
{
    static char names[MAX_DISKS][8];
    struct disk *disk;
    QbrChildOp op;

    CHECK(t.disks < MAX_DISKS);
    snprintf(names[t.disks], sizeof(names[0]), "disk%u", t.disks);
    disk = disk_new(names[t.disks++], SECTORS * SECTOR);
    disk->tells_zeroes = true;
    disk->is_remote = chaos_one_in(4);
    disk->may_grow = t.may_grow;
    disk->may_not_be_written = t.is_read_only;
    for (op = 0; op < CHILD_OPS; op++) {
        disk_mode(disk, op, DISK_ANYHOW);
    }
    return disk;
}

/* In a steady trial: who fails what from now on. */
static void fall_ill(void)
{
    static const struct {
        QbrChildOp op;
        int error;
    } kinds[] = {
        { QBR_CHILD_READ, EIO },
        { QBR_CHILD_WRITE, ENOSPC },
        { QBR_CHILD_FLUSH, EIO },
        { QBR_CHILD_BLOCK_STATUS, EIO },
    };
    unsigned i, j;

    for (i = 0; i < t.count; i++) {
        struct member *member = &t.members[i];

        for (j = 0; j < sizeof(kinds) / sizeof(kinds[0]) && !member->is_lost; j++) {
            /*
             * An added child gets no request until the driver has read its start. Only the wild trials have a
             * model for that.
             */
            bool is_first_read = kinds[j].op == QBR_CHILD_READ && !member->disk->calls[QBR_CHILD_READ];

            member->fails[kinds[j].op] = chaos_one_in(2 + t.count) && !is_first_read;
            disk_fail(member->disk, kinds[j].op, member->fails[kinds[j].op] ? kinds[j].error : 0);
        }
        disk_fail(member->disk, QBR_CHILD_WRITE_ZEROES, member->fails[QBR_CHILD_WRITE] ? ENOSPC : 0);
        member->may_lose_cache = member->fails[QBR_CHILD_FLUSH] ||
                                 (member->disk->is_remote &&
                                  (member->fails[QBR_CHILD_READ] || member->fails[QBR_CHILD_BLOCK_STATUS]));
        member->is_whole &= !member->fails[QBR_CHILD_WRITE] && !member->may_lose_cache;
    }
}

static void lose_one(void)
{
    struct member *member = &t.members[chaos_below(t.count)];

    member->is_lost = true;
    member->is_whole = false;
    disk_lose(member->disk);
}

/*
 * A child is wrong in some sectors; no other one is so in the same way. Votes by one child alone could not
 * tell.
 */
static void corrupt_one(void)
{
    struct member *member = &t.members[chaos_below(t.count)];
    unsigned i;

    /* A resync trusts a child that alone is in sync. */
    if (t.is_fifo || t.threshold < 2 || t.resyncs || t.is_wild) {
        return;
    }
    for (i = 0; i < 3; i++) {
        sector_fill(member->disk->content + chaos_below(t.length) * SECTOR, CORRUPT + ++t.last_corruption);
    }
    member->is_whole = false;
}

/* A copy of the image, as a mirror makes it, becomes another child or takes the place of one. */
static void add_one(void)
{
    QEMUIOVector *qiov = qiov_flat(t.length * SECTOR);
    struct member *member = &t.members[chaos_below(t.count)];

    if (t.last_corruption || quorum_read(&t.bs, 0, qiov) < 0) {
        qiov_free(qiov);
        return;
    }
    if (t.count < MAX_CHILDREN && t.disks < MAX_DISKS && chaos_one_in(2)) {
        Error *error = NULL;

        member = &t.members[t.count];
        *member = (struct member) { .disk = new_disk() };
        member->disk->length = t.length * SECTOR;
        quorum.add_child(&t.bs, &member->disk->bs, &error);
        CHECK(!error);
        member->disk->fails_one_in = chance_to_fail();
        t.count++;
    } else {
        CHECK(quorum.recurse_can_replace(&t.bs, &member->disk->bs));
        member->disk->length = t.length * SECTOR;
        member->disk->image++;
    }
    member->is_whole = !member->is_lost && !member->fails[QBR_CHILD_WRITE] && !member->may_lose_cache;
    qiov_copy_out(qiov, member->disk->content);
    qiov_free(qiov);
}

static void remove_one(void)
{
    unsigned victim = chaos_below(t.count);
    Error *error = NULL;

    quorum.del_child(&t.bs, t.bs.children[victim], &error);
    if (error) {
        CHECK_CONTAINS(error->message,
                       t.count > t.threshold ? "no other child that works" : "vote threshold");
        error_free(error);
        return;
    }
    disk_free(t.members[victim].disk);
    t.count--;
    memmove(&t.members[victim], &t.members[victim + 1], (t.count - victim) * sizeof(t.members[0]));
}

static void resize(void)
{
    unsigned sector, old = t.length, length = 1 + chaos_below(SECTORS), device = chaos_below(t.count), i;
    bool has_device = chaos_one_in(3);
    Error *error = NULL;
    int64_t ret;

    t.members[device].disk->is_device = has_device;
    ret = quorum_run((struct quorum_request) {
        .op = Q_TRUNCATE, .bs = &t.bs, .offset = length * SECTOR, .exact = chaos_one_in(2), .errp = &error });
    t.members[device].disk->is_device = false;
    CHECK((ret < 0) == !!error);
    if (error) {
        error_free(error);
    }
    if (!t.is_wild) {
        bool is_refused = has_device && !t.members[device].is_lost &&
            (length != old || t.members[device].disk->length != old * SECTOR);

        CHECK((ret == 0) == (!is_refused && able(QBR_CHILD_TRUNCATE, 0) >= t.threshold));
    }
    if (ret == 0) {
        set_node_length(length);
        CHECK(t.is_wild ||
              quorum_run((struct quorum_request){ .op = Q_LENGTH, .bs = &t.bs }) == length * SECTOR);
    }
    for (sector = length < old ? length : old; sector < SECTORS; sector++) {
        if (ret == 0) {
            versions_set(&t.sectors[sector], 0);
        } else if (t.is_wild) {
            versions_add(&t.sectors[sector], 0);
        }
    }
    for (i = 0; i < t.count; i++) {
        /* One that was cut by accident is not what it was. */
        t.members[i].is_whole &= !t.is_wild;
    }
}

/* What the node's users may do changes. */
static void change_permissions(void)
{
    unsigned i;

    t.is_read_only = chaos_one_in(4);
    t.may_grow = !t.is_read_only && chaos_one_in(2);
    for (i = 0; i < t.count; i++) {
        t.members[i].disk->may_not_be_written = t.is_read_only;
        t.members[i].disk->may_grow = t.may_grow;
    }
    t.bs.is_read_only = t.is_read_only;
}

static void change_something(void)
{
    /* An external snapshot of a child, which has what it had. */
    t.members[chaos_below(t.count)].disk->image += chaos_one_in(4);
    switch (chaos_below(10)) {
    case 0:
    case 1:
        resize();
        break;
    case 2:
        add_one();
        break;
    case 3:
        remove_one();
        break;
    case 4:
        corrupt_one();
        break;
    case 5:
        if (chaos_one_in(3)) {
            lose_one();
        }
        break;
    case 6:
        compare_status_with_content();
        break;
    case 7:
        change_permissions();
        break;
    default:
        if (!t.is_wild) {
            fall_ill();
        }
    }
}

/* A new image and its children, as the options tell. */
static void make_children(char *options, size_t size)
{
    unsigned i, sector;

    for (sector = 0; sector < SECTORS; sector++) {
        versions_set(&t.sectors[sector], sector < t.length ? ++t.last_version : 0);
    }
    for (i = 0; i < t.count; i++) {
        struct disk *disk = new_disk();

        for (sector = 0; sector < t.length; sector++) {
            sector_fill(disk->content + sector * SECTOR, t.sectors[sector].value[0]);
        }
        disk->length = t.length * SECTOR;
        t.members[i] = (struct member) { .disk = disk, .is_whole = true };
        snprintf(options + strlen(options), size - strlen(options), "children.%u=%s,", i, disk->name);
    }
}

CHAOS(quorum)
{
    char options[300] = "";
    unsigned i, rounds;

    if (!chaos_one_in(3)) {
        quorum_healing_trial();
        return;
    }
    warnings_watch("on may be lost", &t.has_lost);
    t.resyncs = chaos_one_in(2);
    t.count = 1 + chaos_below(5);
    t.threshold = 1 + chaos_below(t.count);
    t.is_fifo = chaos_one_in(3);
    t.is_wild = chaos_one_in(3);
    t.length = 1 + chaos_below(SECTORS);
    t.bs = (BlockDriverState) { .name = "q" };
    make_children(options, sizeof(options));
    snprintf(options + strlen(options), sizeof(options) - strlen(options),
             "vote-threshold=#%u,read-pattern=%s,rewrite-corrupted=?%s", t.threshold,
             t.is_fifo ? "fifo" : "quorum", chaos_one_in(2) ? "on" : "off");
    CHECK_INT(quorum_open(&t.bs, options, NULL), 0);
    set_node_length(t.length);
    for (i = 0; i < t.count; i++) {
        t.members[i].disk->fails_one_in = chance_to_fail();
    }
    t.loops[0] = loop_start();
    t.loops[1] = loop_start();
    for (rounds = 20 + chaos_below(40); rounds; rounds--) {
        run_requests();
        if (chaos_one_in(4)) {
            change_something();
        }
    }
    CHECK(t.has_lost || !warnings_reported());
    quorum.close(&t.bs);
    /* Of stale children. */
    messages_forget();
    loop_stop(t.loops[0]);
    loop_stop(t.loops[1]);
    for (i = 0; i < t.count; i++) {
        disk_free(t.members[i].disk);
    }
    events_take();
}
