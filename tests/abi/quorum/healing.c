/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Random trials of a quorum that heals: children fail, hang, lose their cache, come back and are exchanged,
 * beside a guest that reads and writes. At the end all children come back, and must become equal. A trial of
 * plain children ends early when the quorum warns that writes may be lost.
 *
 * Most trials are reckless: any number of children may fail, and so may any request. No read may give old
 * data, and flushed data must stay durable on some disk. The other trials leave as many children as the
 * threshold in sync, so every request must succeed.
 *
 * In half of the trials the children have superblocks. Then the node is also closed, or crashes between any
 * two operations, and is opened again. The open must succeed, and show all flushed data. Faults may come
 * before the members were reconciled. The guest changes the buffers of its writes in flight.
 *
 * Many disks have holes, which the resync doesn't read, and the guest discards. In some trials one child is
 * always the last to answer, so that reads leave it out.
 *
 * The trials `quorum_progress` have members and the default timeout, and check the rule of progress. At a
 * random moment the faults stop for as many members as the threshold, one of which is current. The other
 * members stay as they are for ever. Each request must then end within DEADLINE, and after that all requests
 * must succeed.
 *
 * All runs in one thread, and the trial chooses which operation of a child ends next. So a seed repeats a
 * trial.
 */

#include "../chaos.h"
#include "../host/clock.h"
#include "../versions.h"
#include "quorum.h"

#include <stdio.h>

#define SECTORS 320
#define CHUNK (16 * SECTOR)
#define MAX_CHILDREN 5
#define MAX_JOBS 6
#define TIMEOUT "0.5"
/* No request waits that many ticks for children that can be abandoned. */
#define PATIENCE 200

/* In ticks: 60 s. */
#define DEADLINE 600
/* Offsets in a header; see docs/internals/quorum-format.md. */
#define LABEL_MEMBER 36
#define RECORD_WRITTEN 32
#define RECORD_MEMBERS 4178
#define RECORD_BYTES 8192

/* A host that is DARK has lost power: its operations wait, and fail when it returns. */
enum fault { NONE, FULL, DOWN, CRASHED, HUNG, DARK };

struct member {
    struct disk *disk;
    char name[16];
    enum fault fault;
    /* It works, and the quorum has said since its last fault that it is in sync. */
    bool is_trusted;
    /* It is local and has lost its cache, and no flush has shown that to the quorum yet. */
    bool has_hidden_loss;
    bool is_removed;
    /* A removal ends its being current, before any record says so. */
    bool was_removed;
};

/* A request of the guest. Requests in flight don't overlap, unless both read. */
struct job {
    struct quorum_request *rq;
    unsigned begin, count;
    uint32_t version;
    /* What the guest has put into the buffer of a write in flight, or 0. */
    uint32_t changed;
};

/* What the guest may expect of a sector. */
struct sector {
    /* What a read may give: the last write that has succeeded, and those that have failed since. */
    struct versions readable;
    /* What a power cut may leave: what was readable when the last good flush began, and all later writes. */
    struct versions durable;
    /* The same for the flush in flight. */
    struct versions flushing;
    /* It was neither read nor written since the open. What the guest reads first has to stay. */
    bool is_unseen;
};

static struct trial {
    BlockDriverState bs;
    struct member members[MAX_CHILDREN];
    unsigned count, threshold, disks;
    char options[100];
    bool are_all_remote, is_reckless;
    /* Where the data begins on the children: 0 without superblocks. */
    unsigned offset;
    /* The process is dead, so the results of its requests don't count. */
    bool is_dead;
    /* The quorum has warned that plain children may have lost writes. Likewise. */
    bool has_lost;
    /* No member was in sync since the last open. */
    bool may_be_unreconciled;
    struct sector sectors[SECTORS];
    uint32_t last_version;
    struct job jobs[MAX_JOBS];
    struct quorum_request *round;
    /* The child that lags, or NULL. */
    struct member *slow;
    /*
     * Ticks since all operations of working children had ended. Fewer than the timeout, so none of these
     * children seems silent.
     */
    unsigned early_ticks;
    int64_t reach;
    unsigned ticks;
    bool checks_progress, must_succeed;
    /* The last two records that the driver has begun to write. */
    unsigned char records[2][RECORD_BYTES];
} t;

/* --- The guest ------------------------------------------------------------------------------------------ */

static bool is_change(enum quorum_op op)
{
    return op == Q_WRITE || op == Q_ZERO || op == Q_DISCARD;
}

static unsigned char *memory_of(const struct job *job, unsigned sector)
{
    return (unsigned char *)job->rq->qiov->iov[0].iov_base + sector * SECTOR;
}

static void start_job(enum quorum_op op)
{
    /* Most requests meet in the first sectors. */
    unsigned begin = chaos_below(chaos_one_in(4) ? SECTORS - 12 : 40), count = 1 + chaos_below(12), i;
    struct job *job = NULL, *other;

    for (other = t.jobs; other < t.jobs + MAX_JOBS; other++) {
        if (!other->rq) {
            job = other;
        } else if (op == Q_FLUSH ? other->rq->op == Q_FLUSH
                                 : other->rq->op != Q_FLUSH && (is_change(op) || is_change(other->rq->op)) &&
                                       begin < other->begin + other->count && other->begin < begin + count) {
            return;
        }
    }
    if (!job) {
        return;
    }
    *job = (struct job) { .begin = begin, .count = count, .version = op == Q_WRITE ? ++t.last_version : 0 };
    job->rq = quorum_start(loop_main(), (struct quorum_request){ .op = op,
                                                                 .bs = &t.bs,
                                                                 .offset = begin * SECTOR,
                                                                 .bytes = count * SECTOR,
                                                                 .qiov = qiov_flat(count * SECTOR),
                                                                 .pnum = &t.reach });
    for (i = 0; i < count; i++) {
        sector_fill(memory_of(job, i), op == Q_WRITE ? job->version : ~0u);
    }
    for (i = 0; i < SECTORS && op == Q_FLUSH; i++) {
        t.sectors[i].flushing = t.sectors[i].readable;
    }
    for (i = begin; i < begin + count && is_change(op); i++) {
        t.sectors[i].is_unseen = false;
        versions_add(&t.sectors[i].readable, job->version);
        versions_add(&t.sectors[i].durable, job->version);
        versions_add(&t.sectors[i].flushing, job->version);
    }
}

/*
 * Linux changes the pages of a mapped file while they are written back. Either version may be written, but
 * members have to get the same.
 */
static void change_buffer(struct job *job)
{
    unsigned i;

    if (!t.offset || !job->rq || job->rq->op != Q_WRITE || job->changed) {
        return;
    }
    job->changed = ++t.last_version;
    for (i = 0; i < job->count; i++) {
        sector_fill(memory_of(job, i), job->changed);
        versions_add(&t.sectors[job->begin + i].readable, job->changed);
        versions_add(&t.sectors[job->begin + i].durable, job->changed);
        versions_add(&t.sectors[job->begin + i].flushing, job->changed);
    }
}

/*
 * Whether each sector's flushed data, or newer data, is durable on a disk besides that of @spared. The disk
 * may be removed.
 */
static bool is_flushed_data_safe(const struct member *spared)
{
    unsigned sector, i;

    for (sector = 0; sector < SECTORS; sector++) {
        for (i = 0; i < t.count; i++) {
            uint32_t version;

            memcpy(&version, t.members[i].disk->durable + t.offset + sector * SECTOR, sizeof(version));
            if (&t.members[i] != spared && versions_have(&t.sectors[sector].durable, version)) {
                break;
            }
        }
        if (i == t.count) {
            return false;
        }
    }
    return true;
}

/*
 * Over a further crash the data stays only if a member is complete, which a reckless trial doesn't promise.
 */
static void note_first_read(struct sector *sector, uint32_t version, bool is_durable)
{
    if (sector->is_unseen) {
        sector->is_unseen = false;
        versions_set(&sector->readable, version);
        if (is_durable) {
            sector->durable = sector->flushing = sector->readable;
        }
    }
}

static void end_job(struct job *job)
{
    QEMUIOVector *qiov = job->rq->qiov;
    unsigned i;

    if (t.is_dead || t.has_lost) {
        job->rq->ret = -EIO;
    } else if (job->rq->ret < 0 && (t.must_succeed || !t.is_reckless)) {
        test_fail(__FILE__, __LINE__, "request %u of sectors %u+%u ends with %d; %s", job->rq->op, job->begin,
                  job->count, (int)job->rq->ret, quorum_query(&t.bs)->text);
    }
    for (i = 0; i < job->count; i++) {
        /* A discard may leave the old data. */
        if (is_change(job->rq->op) && job->rq->op != Q_DISCARD && job->rq->ret == 0) {
            versions_set(&t.sectors[job->begin + i].readable, job->version);
            if (job->changed) {
                versions_add(&t.sectors[job->begin + i].readable, job->changed);
            }
        } else if (job->rq->op == Q_READ && job->rq->ret == 0) {
            sector_check(memory_of(job, i), &t.sectors[job->begin + i].readable, job->begin + i);
            note_first_read(&t.sectors[job->begin + i], sector_version(memory_of(job, i)), !t.is_reckless);
        }
        /* A child that still used this memory would get a version that nobody has written. */
        sector_fill(memory_of(job, i), ~0u);
    }
    if (job->rq->op == Q_FLUSH && job->rq->ret == 0) {
        for (i = 0; i < SECTORS; i++) {
            t.sectors[i].durable = t.sectors[i].flushing;
        }
        CHECK(is_flushed_data_safe(NULL));
    }
    quorum_finish(job->rq);
    qiov_free(qiov);
    job->rq = NULL;
}

/* --- Time ----------------------------------------------------------------------------------------------- */

/* Runs the coroutines, and ends the requests that are done. Returns whether the guest has any in flight. */
static bool turn(void)
{
    struct job *job;
    bool is_busy = false;

    loop_main_turn();
    for (job = t.jobs; job < t.jobs + MAX_JOBS; job++) {
        if (job->rq && job->rq->has_ended) {
            end_job(job);
        }
        is_busy |= job->rq != NULL;
    }
    if (t.round && t.round->has_ended) {
        quorum_finish(t.round);
        t.round = NULL;
    }
    events_take();
    return is_busy;
}

/* Like disks_step(). The slow child answers last, and its reads take 10 ms. */
static bool step_a_disk(void)
{
    struct disk *slow = t.slow ? t.slow->disk : NULL;
    bool has_stepped;

    if (!slow || slow->is_stuck) {
        return disks_step();
    }
    slow->is_stuck = true;
    has_stepped = disks_step();
    slow->is_stuck = false;
    if (!has_stepped && slow->calls[QBR_CHILD_READ] > slow->ended[QBR_CHILD_READ]) {
        clock_pass(0.01);
    }
    return has_stepped || disks_step();
}

/*
 * Ends one operation of a child, or lets time pass if there is none to end. Returns whether time has passed.
 */
static bool step(void)
{
    bool is_idle = !step_a_disk();

    t.early_ticks = is_idle ? 0 : t.early_ticks;
    if (is_idle || (chaos_one_in(10) && t.early_ticks++ < 2)) {
        quorum_tick(&t.bs, 1);
        if (++t.ticks % 10 == 0) {
            quorum_probe(&t.bs);
        }
    }
    turn();
    return is_idle;
}

static void start_round(void)
{
    if (!t.round) {
        t.round = quorum_start_round(loop_main(), &t.bs);
    }
}

/* --- Faults --------------------------------------------------------------------------------------------- */

static bool may_lose(const struct member *member)
{
    unsigned i, others = 0;

    for (i = 0; i < t.count; i++) {
        others += t.members[i].is_trusted && &t.members[i] != member;
    }
    return others >= t.threshold || t.is_reckless;
}

static void break_one(struct member *member, enum fault fault)
{
    if (member->fault || member->is_removed || !may_lose(member)) {
        return;
    }
    member->is_trusted = false;
    member->fault = fault;
    if (member->fault == FULL) {
        disk_fail(member->disk, QBR_CHILD_WRITE, ENOSPC);
        disk_fail(member->disk, QBR_CHILD_WRITE_ZEROES, ENOSPC);
    } else if (member->fault == HUNG) {
        member->disk->is_stuck = true;
    } else {
        /*
         * Nothing shows the loss of a local disk but a failed flush, and the reads in between would give old
         * data.
         */
        bool loses_cache = fault != DOWN && (member->disk->is_remote || !t.is_reckless);
        unsigned sector;

        for (sector = 0; sector < SECTORS && loses_cache; sector += 1 + chaos_below(8)) {
            memcpy(member->disk->durable + t.offset + sector * SECTOR,
                   member->disk->content + t.offset + sector * SECTOR, SECTOR);
        }
        member->has_hidden_loss = loses_cache && !member->disk->is_remote;
        disk_crash(member->disk, loses_cache);
        member->disk->is_stuck = fault == DARK && member->disk->is_remote;
    }
}

/* Nobody could notice the loss of a local child that came back before any flush had failed. */
static void mend(struct member *member)
{
    if (!member->has_hidden_loss && !member->disk->is_yanked) {
        disk_restart(member->disk);
        member->disk->is_stuck = false;
        member->fault = NONE;
    }
}

/*
 * Runs until the guest's requests have ended, and with @all the driver's own too. Children that hold that up
 * come back.
 */
static void settle(bool all)
{
    unsigned i, ticks = 0;

    while (turn() || (all && (t.round || t.bs.holds))) {
        ticks += step();
        if (ticks > PATIENCE) {
            CHECK(t.is_reckless || !t.offset || !t.are_all_remote || !turn());
            CHECK(ticks < 2 * PATIENCE);
            for (i = 0; i < t.count; i++) {
                if (t.members[i].disk->is_stuck) {
                    mend(&t.members[i]);
                }
            }
        }
    }
}

/* After a flush the quorum knows of all losses. */
static void flush_alone(void)
{
    unsigned i;

    settle(false);
    start_job(Q_FLUSH);
    settle(false);
    for (i = 0; i < t.count; i++) {
        t.members[i].has_hidden_loss = false;
    }
}

/* Only when nothing is in flight that began during a fault. */
static void renew_trust(void)
{
    char wanted[40];
    unsigned i;

    if (turn() || t.round || t.bs.holds) {
        return;
    }
    for (i = 0; i < t.count; i++) {
        struct member *member = &t.members[i];
        bool is_in_sync;

        snprintf(wanted, sizeof(wanted), "%s:%s:0 ", member->name, t.offset ? "in-sync" : "assumed-equal");
        is_in_sync = strstr(quorum_query(&t.bs)->text, wanted);
        snprintf(wanted, sizeof(wanted), "%s:resync:", member->name);
        if (member->is_trusted && t.may_be_unreconciled && strstr(quorum_query(&t.bs)->text, wanted)) {
            continue;
        }
        t.may_be_unreconciled &= !is_in_sync;
        CHECK(is_in_sync || !member->is_trusted);
        member->is_trusted =
            is_in_sync && !member->fault && !member->disk->has_lost_connection && !t.is_reckless;
    }
}

/* --- The operator --------------------------------------------------------------------------------------- */

static void note_record(const QbrChildIo *io)
{
    const unsigned char *record = io->buffer;

    if (io->offset < t.offset && io->bytes == RECORD_BYTES &&
        memcmp(record + RECORD_WRITTEN, t.records[0] + RECORD_WRITTEN, 16)) {
        memcpy(t.records[1], t.records[0], RECORD_BYTES);
        memcpy(t.records[0], record, RECORD_BYTES);
    }
}

static void new_disk(struct member *member, bool is_blank)
{
    struct disk *disk;
    unsigned sector;
    uint32_t blank = chaos_one_in(2) ? 0 : ~1u;

    *member = (struct member) { 0 };
    snprintf(member->name, sizeof(member->name), "disk%u", t.disks++);
    disk = member->disk = disk_new(member->name, t.offset + SECTORS * SECTOR);
    disk->is_remote = t.are_all_remote || chaos_one_in(3);
    disk->is_nbd = disk->is_remote && chaos_one_in(2);
    for (sector = 0; sector < SECTORS; sector++) {
        sector_fill(disk->content + t.offset + sector * SECTOR,
                    is_blank ? blank : t.sectors[sector].readable.value[0]);
    }
    disk->tells_zeroes = !chaos_one_in(8);
    disk->on_write = note_record;
    disk_add_cache(disk);
    disk_hang(disk);
}

/* Nothing is in flight afterwards. */
static void drain(void)
{
    settle(false);
    t.bs.draining = true;
    settle(true);
    t.bs.draining = false;
}

/* A new node for a child that was yanked. */
static void reconnect(struct member *member)
{
    member->disk->is_yanked = false;
    disk_hang(member->disk);
}

static void remove_child(struct member *member)
{
    Error *error = NULL;
    unsigned i;

    drain();
    for (i = 0; child_disk(t.bs.children[i]) != member->disk; i++) {
    }
    quorum.del_child(&t.bs, t.bs.children[i], &error);
    if (error) {
        CHECK(t.is_reckless);
        error_free(error);
        reconnect(member);
        return;
    }
    CHECK(!member->disk->attached);
    member->is_removed = member->was_removed = true;
    member->is_trusted = member->has_hidden_loss = false;
    reconnect(member);
}

static unsigned count_states(const char *state)
{
    const char *at = quorum_query(&t.bs)->text;
    unsigned count;

    for (count = 0; (at = strstr(at, state)); at++) {
        count++;
    }
    return count;
}

/* The removed child comes back, or a blank disk takes its place. */
static void add_child(struct member *member, bool is_blank)
{
    Error *error = NULL;

    drain();
    /* The operator doesn't throw the last copy away. */
    is_blank = is_blank && is_flushed_data_safe(member);
    if (is_blank && t.offset) {
        char name[32];

        /*
         * The operator gives a member up, and takes its disk away, when the superblocks of all others can say
         * so.
         */
        is_blank = count_states(":in-sync:") == t.count - 1 && count_states(":missing:") == 1;
        snprintf(name, sizeof(name), "lost:%s", member->name);
        if (is_blank) {
            qbr_quorum_request_resync(&t.bs, name, NULL);
            flush_alone();
            drain();
            is_blank = !count_states(":missing:") && count_states(":in-sync:") == t.count - 1;
        }
    }
    if (is_blank) {
        disk_free(member->disk);
        new_disk(member, true);
    }
    if (is_blank) {
        char name[32];

        snprintf(name, sizeof(name), "new:%s", member->name);
        qbr_quorum_request_resync(&t.bs, name, &error);
        CHECK(!error);
    }
    quorum.add_child(&t.bs, &member->disk->bs, &error);
    CHECK(!error);
    member->is_removed = false;
}

/* One child at a time is out. */
static void exchange(void)
{
    struct member *member = &t.members[chaos_below(t.count)];
    unsigned i;

    for (i = 0; i < t.count; i++) {
        if (t.members[i].is_removed) {
            add_child(&t.members[i], chaos_one_in(3) && !t.checks_progress);
            return;
        }
    }
    if (may_lose(member)) {
        remove_child(member);
    }
}

/* A crash may come before a blank disk has become a member. */
static void name_foreign_children(void)
{
    char text[40];
    unsigned i;

    for (i = 0; i < t.count; i++) {
        snprintf(text, sizeof(text), "%s:foreign:", t.members[i].name);
        if (strstr(quorum_query(&t.bs)->text, text)) {
            snprintf(text, sizeof(text), "new:%s", t.members[i].name);
            qbr_quorum_request_resync(&t.bs, text, NULL);
        }
    }
}

struct work {
    QbrWorkFn work;
    void *opaque;
    bool has_ended;
};

static void note_end(void *opaque)
{
    struct work *work = opaque;

    work->work(work->opaque);
    work->has_ended = true;
}

/* Runs a request of the open or the close, until all its operations have ended. */
static void run_work(QbrWorkFn fn, void *opaque)
{
    struct work work = { fn, opaque, false };
    struct co *co = co_start(loop_main(), note_end, &work);
    unsigned i, ticks = 0;

    for (turn(); !work.has_ended || t.bs.holds; ticks += step()) {
        for (i = 0; i < t.count && ticks > PATIENCE; i++) {
            t.members[i].disk->is_stuck = false;
        }
    }
    co_join(co);
}

static void open_node(const char *action)
{
    char options[400] = "";
    unsigned i, first = chaos_below(t.count);
    Error *error = NULL;

    for (i = 0; i < t.count; i++) {
        snprintf(options + strlen(options), sizeof(options) - strlen(options), "children.%u=%s,", i,
                 t.members[(first + i) % t.count].name);
    }
    strcat(strcat(options, t.options), action);
    if (quorum_open(&t.bs, options, &error) < 0) {
        test_fail(__FILE__, __LINE__, "open fails: %s", error->message);
    }
}

static void close_node(void)
{
    drain();
    messages_forget();
    t.bs.draining = true;
    quorum.close(&t.bs);
    t.bs.draining = false;
}

/* The process ends now. The disks keep what they have, or lose parts of their caches. */
static void kill_node(void)
{
    size_t bytes = t.offset + SECTORS * SECTOR;
    unsigned char *kept[MAX_CHILDREN][2];
    unsigned i, at;

    for (i = 0; i < t.count; i++) {
        const struct disk *disk = t.members[i].disk;
        bool loses_cache = chaos_one_in(2);

        kept[i][0] = memcpy(malloc(bytes), disk->content, bytes);
        kept[i][1] = memcpy(malloc(bytes), disk->durable, bytes);
        for (at = t.offset; at < bytes && loses_cache; at += SECTOR) {
            bool is_kept = chaos_one_in(3);

            memcpy(kept[i][is_kept] + at, kept[i][!is_kept] + at, SECTOR);
        }
    }
    t.is_dead = true;
    close_node();
    t.is_dead = false;
    for (i = 0; i < t.count; i++) {
        memcpy(t.members[i].disk->content, kept[i][0], bytes);
        memcpy(t.members[i].disk->durable, kept[i][1], bytes);
        free(kept[i][0]);
        free(kept[i][1]);
    }
}

static void read_all_sectors(void)
{
    QEMUIOVector *qiov = qiov_flat(SECTORS * SECTOR);
    struct quorum_request *read;
    unsigned i;

    read = quorum_start(
        loop_main(), (struct quorum_request){ .op = Q_READ, .bs = &t.bs, .bytes = qiov->size, .qiov = qiov });
    for (turn(); !read->has_ended; step()) {
    }
    CHECK_INT(quorum_finish(read), 0);
    for (i = 0; i < SECTORS; i++) {
        const unsigned char *data = (unsigned char *)qiov->iov[0].iov_base + i * SECTOR;

        sector_check(data, &t.sectors[i].readable, i);
        note_first_read(&t.sectors[i], sector_version(data), !vm_is_in_prelaunch);
    }
    qiov_free(qiov);
}

/* Ends the session of a set, and begins another with all children. */
static void reopen(void)
{
    bool were_all_trusted = true;
    unsigned i;

    for (i = 0; i < t.count; i++) {
        were_all_trusted &= t.members[i].is_trusted;
    }
    if (chaos_one_in(3)) {
        close_node();
    } else {
        kill_node();
    }
    for (i = 0; i < t.count; i++) {
        struct member *member = &t.members[i];

        member->is_removed = member->is_trusted = member->has_hidden_loss =
            member->disk->has_lost_connection = false;
        member->was_removed = false;
        reconnect(member);
        mend(member);
    }
    vm_is_in_prelaunch = chaos_one_in(3);
    vm_is_running = false;
    open_node("");
    for (i = 0; i < SECTORS; i++) {
        t.sectors[i].readable = t.sectors[i].durable;
        t.sectors[i].is_unseen = true;
    }
    if (chaos_one_in(2)) {
        read_all_sectors();
    }
    vm_is_running = true;
    if (vm_is_in_prelaunch) {
        quorum_probe(&t.bs);
        settle(true);
        /* A member that has lost a vote was not rewritten yet. */
        were_all_trusted = false;
    }
    t.may_be_unreconciled = true;
    /* A member that is being compared stands in for the others. */
    for (i = 0; i < t.count; i++) {
        t.members[i].is_trusted = were_all_trusted;
    }
    name_foreign_children();
}

/* --- The trial ------------------------------------------------------------------------------------------ */

static void do_something(void)
{
    static const enum quorum_op ops[] = {
        Q_READ, Q_READ, Q_READ, Q_WRITE, Q_WRITE, Q_WRITE, Q_WRITE, Q_ZERO, Q_FLUSH, Q_STATUS, Q_DISCARD,
    };
    unsigned choice = chaos_below(400);

    if (choice < 80) {
        start_job(ops[chaos_below(sizeof(ops) / sizeof(ops[0]))]);
    } else if (choice < 120) {
        start_round();
    } else if (choice < 126) {
        break_one(&t.members[chaos_below(t.count)], FULL + chaos_below(5));
    } else if (choice < 134) {
        mend(&t.members[chaos_below(t.count)]);
    } else if (choice < 137) {
        flush_alone();
    } else if (choice < 140) {
        settle(chaos_one_in(2));
        renew_trust();
    } else if (choice < 142) {
        exchange();
    } else if (choice < 145 && t.offset) {
        reopen();
    } else if (choice < 200) {
        change_buffer(&t.jobs[chaos_below(MAX_JOBS)]);
        step();
    } else {
        step();
    }
    turn();
}

static void run_rounds(void)
{
    unsigned rounds;

    for (rounds = 0; t.bs.has_round && !t.has_lost; rounds++) {
        CHECK(rounds < 1000);
        name_foreign_children();
        start_round();
        settle(true);
    }
}

static void bring_all_back(void)
{
    unsigned i;

    flush_alone();
    for (i = 0; i < t.count; i++) {
        mend(&t.members[i]);
    }
    for (i = 0; i < t.count; i++) {
        if (t.members[i].is_removed) {
            add_child(&t.members[i], false);
        }
    }
    drain();
    for (i = 0; i < t.count; i++) {
        if (t.members[i].disk->is_yanked) {
            remove_child(&t.members[i]);
            mend(&t.members[i]);
        }
        if (t.members[i].is_removed) {
            add_child(&t.members[i], false);
        }
    }
    flush_alone();
    run_rounds();
}

static void check_healed(void)
{
    /* From here on all requests must succeed. */
    t.is_reckless = false;
    renew_trust();
    for (unsigned i = 0; i < t.count; i++) {
        CHECK(t.members[i].is_trusted);
        CHECK(!memcmp(t.members[i].disk->content + t.offset, t.members[0].disk->content + t.offset,
                      SECTORS * SECTOR));
    }
    for (unsigned sector = 0; sector < SECTORS; sector++) {
        sector_check(t.members[0].disk->content + t.offset + sector * SECTOR, &t.sectors[sector].readable,
                     sector);
    }
}

static void begin_trial(void)
{
    char action[100];
    unsigned i, sector, hole = chaos_one_in(3) ? SECTORS : chaos_below(SECTORS / 4);

    /* The width of marks and the lag of a child depend on the time. */
    clock_simulate();
    warnings_watch("on may be lost", &t.has_lost);
    t.count = 2 + chaos_below(MAX_CHILDREN - 1);
    t.is_reckless = t.checks_progress || !chaos_one_in(4);
    t.threshold = 1 + chaos_below(t.count - (t.checks_progress || !t.is_reckless));
    t.are_all_remote = chaos_one_in(2);
    t.bs = (BlockDriverState) { .name = "q", .length = SECTORS * SECTOR, .run = run_work };
    t.offset = t.checks_progress || chaos_one_in(2) ? DATA_OFFSET : 0;
    snprintf(t.options, sizeof(t.options), "vote-threshold=#%u,read-pattern=%s,rewrite-corrupted=?%s",
             t.threshold, chaos_one_in(3) ? "fifo" : "quorum", chaos_one_in(2) ? "on" : "off");
    t.slow = chaos_one_in(4) ? &t.members[chaos_below(t.count)] : NULL;
    for (sector = 0; sector < SECTORS; sector++) {
        versions_set(&t.sectors[sector].readable, sector < hole || chaos_one_in(200) ? ++t.last_version : 0);
        t.sectors[sector].durable = t.sectors[sector].readable;
    }
    for (i = 0; i < t.count; i++) {
        new_disk(&t.members[i], false);
    }
    snprintf(action, sizeof(action), ",superblock=create,superblock-size=%u,superblock-chunk-size=%u",
             SECTORS * SECTOR, CHUNK);
    open_node(t.offset ? action : "");
    renew_trust();
}

static void end_trial(void)
{
    CHECK(t.has_lost || is_flushed_data_safe(NULL));
    bring_all_back();
    CHECK(!t.has_lost || (t.is_reckless && !t.offset));
    if (!t.has_lost) {
        check_healed();
    }
    close_node();
    CHECK(t.has_lost || !warnings_reported());
    messages_forget();
    for (unsigned i = 0; i < t.count; i++) {
        disk_free(t.members[i].disk);
    }
}

void quorum_healing_trial(void)
{
    setenv("QBR_QUORUM_TIMEOUT", TIMEOUT, 1);
    begin_trial();
    for (unsigned i = 300 + chaos_below(1500); i && !t.has_lost; i--) {
        do_something();
    }
    end_trial();
}

/* --- The rule of progress ------------------------------------------------------------------------------- */

/* Whether the last two records call the member current. One of them is committed. */
static bool is_current(const struct member *member)
{
    unsigned found = 0;

    for (unsigned age = 0; age < 2; age++) {
        for (unsigned i = 0; i < t.records[age][RECORD_MEMBERS]; i++) {
            const unsigned char *entry = t.records[age] + RECORD_MEMBERS + 1 + 25 * i;

            found += !memcmp(entry, member->disk->durable + LABEL_MEMBER, 16) && entry[24];
        }
    }
    return found == 2 && !member->was_removed;
}

/* Ends the faults of just enough members. False if those that chance has picked would need the operator. */
static bool mend_enough(void)
{
    unsigned first = chaos_below(t.count);

    for (unsigned i = 0; i < t.threshold; i++) {
        const struct member *member = &t.members[(first + i) % t.count];

        if (member->is_removed || member->disk->is_yanked || (i == 0 && !is_current(member))) {
            return false;
        }
    }
    for (unsigned i = 0; i < t.threshold; i++) {
        mend(&t.members[(first + i) % t.count]);
    }
    return true;
}

/* A step, with a round of the resync in each second. */
static void live(void)
{
    if (step() && t.ticks % 10 == 5) {
        start_round();
        turn();
    }
}

static void pass_time(unsigned ticks)
{
    for (unsigned end = t.ticks + ticks; t.ticks < end;) {
        live();
    }
}

static void await_requests(void)
{
    for (unsigned end = t.ticks + DEADLINE; turn(); live()) {
        if (t.ticks > end) {
            test_fail(__FILE__, __LINE__, "the guest stands, threshold %u: %s", t.threshold,
                      quorum_query(&t.bs)->text);
        }
    }
}

CHAOS(quorum_progress)
{
    static const enum quorum_op ops[] = { Q_READ, Q_READ, Q_WRITE, Q_ZERO, Q_FLUSH };
    unsigned steps = 20 + chaos_below(500), mended_at;

    t.checks_progress = true;
    begin_trial();
    for (unsigned i = 0; i < steps || !mend_enough(); i++) {
        bool is_power_cut = chaos_one_in(150);

        for (unsigned j = 0; j < t.count && is_power_cut; j++) {
            break_one(&t.members[j], chaos_one_in(4) ? CRASHED : DARK);
        }
        pass_time(chaos_one_in(100) ? chaos_below(200) : 0);
        do_something();
    }
    mended_at = t.ticks;
    await_requests();
    /* Requests may fail until the deadline, and the operator's `cont` repeats them. */
    for (bool is_idle = chaos_one_in(2); t.ticks < mended_at + DEADLINE; pass_time(50)) {
        if (!is_idle) {
            start_job(ops[chaos_below(5)]);
            await_requests();
        }
    }
    t.must_succeed = true;
    for (unsigned i = 0; i < 20; i++) {
        start_job(ops[i % 5]);
        await_requests();
    }
    t.must_succeed = false;
    end_trial();
}
