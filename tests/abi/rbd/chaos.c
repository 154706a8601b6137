/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Random trials of the rbd driver: up to two clients on one image, each with requests in several event loops,
 * while the cluster chooses the order of what it does, answers late or not at all, the image and the nodes
 * change, and an operator asks for maintenance.
 *
 * Every sector that is read is compared with what it may hold, and every snapshot with what the image was. In
 * the end each client gets the lock again, and none that lives was shut out.
 *
 * Some images have a journal, whose mirror has to equal them in the end. Some images, and some parents, are
 * the target of a live migration. Readers stay open on snapshots and on their clones meanwhile; those of
 * clones from before 'prepare' until after 'commit' or 'abort'.
 *
 * After its open and after a live migration a guest often only reads for a while, which acquires a free lock.
 *
 * Some trials have the map options abort_on_full and exclusive. Some end with a blocklisting, after which the
 * client continues with all acknowledged writes, or, if the other client has taken over, writes nothing.
 *
 * The trials "rbd_scan" are about the read-ahead of the image's own data: a guest owns the lock most of the
 * time, and reads sequentially just behind and ahead of its own changes, while the second client writes there
 * now and then. Between the steps all that the guest reads is compared with the cluster, and in the end an
 * operator removes the lock.
 */

#include <pthread.h>
#include <stdatomic.h>
#include <unistd.h>

#include "../chaos.h"
#include "../gate.h"
#include "../history.h"
#include "../host/thread.h"
#include "daemon.h"
#include "luks.h"
#include "operator.h"
#include "reader.h"

#define CLIENTS 2
#define LOOPS 2
#define WORKERS 3
#define MAX_PICTURES 12
#define READERS 3

/* A node, and what the block layer knows of it. */
struct node {
    BlockDriverState bs;
    struct gate gate;
    /* Changes while its requests are held back. */
    unsigned sectors;
    /* So many of its next requests are small reads, as in a boot. They acquire a free lock. */
    atomic_int boot_reads;
};

struct snapshot {
    char name[16];
    struct picture *picture;
    /* The source of the migration has it, too. */
    bool is_in_source;
};

/* A place for a reader, which is free while that has no picture. */
struct seat {
    struct reader reader;
    /* It reads a clone that 'rbd migration abort' links to the source. */
    bool survives_abort;
};

static struct node nodes[CLIENTS];
static unsigned clients;
static uint64_t features;
static unsigned object_sectors;
static unsigned stripe_count;
/* Where the data of the image begins, if it is encrypted, and how many sectors are encrypted as one piece. */
static int64_t data_start;
static unsigned cipher_sectors;
/* The size of the image, which only the thread of the trial changes. */
static unsigned sectors;
static struct snapshot snapshots[MAX_PICTURES];
static unsigned snapshot_count;
static struct seat seats[READERS];
static _Atomic uint32_t last_value;
/* One operation out of that many fails; 0: none. */
static unsigned rarity;
/* When failures end, until the next step of the trial begins; as test_now(). */
static _Atomic double failures_end;
/* How many want nothing to go wrong now. */
static atomic_uint calms;
/* Held while there is no space, no memory or no thread. */
static pthread_mutex_t shortage = PTHREAD_MUTEX_INITIALIZER;
/* Protects what the nodes know of their requests. */
static atomic_bool trial_over;
static bool has_parent_cache;
static bool has_journal;
/* A client has been blocklisted. */
static bool is_blocklisted;
/* The guests scan; the sector that they read next. */
static bool scans;
static atomic_uint cursor;
/*
 * One guest scans, and nothing but the steps of the trial ends its tenure of the lock. So a block that is
 * outdated stays until it is found.
 */
static bool is_quiet;
/*
 * The image needs the source of its migration; the source is still there. Only the thread of the trial
 * changes these.
 */
static bool is_migrating, has_source;
/* The migration flattens the image. */
static bool flattens;
/* The same as the first two, for the parent. */
static bool is_parent_migrating, has_parent_source;

/* --- What goes wrong ------------------------------------------------------------------------------------ */

static struct ceph_fate choose_fate(void)
{
    static const int errors[] = { ETIMEDOUT, ETIMEDOUT, ETIMEDOUT, EIO, ENOMEM };
    struct ceph_fate fate = { .error = 0 };

    if (!rarity || calms || !chaos_one_in(rarity) || test_now() > failures_end) {
        return fate;
    }
    fate.error = errors[chaos_below(5)];
    /* Only what has timed out may have been done, or may still be. */
    fate.what = fate.error != ETIMEDOUT ? CEPH_NOT_DONE : chaos_below(3);
    return fate;
}

/* Nothing goes wrong until go_on(). */
static void calm(void)
{
    calms++;
    /* A shortage ends first. */
    pthread_mutex_lock(&shortage);
    pthread_mutex_unlock(&shortage);
}

static void go_on(void)
{
    calms--;
}

/* Whether a request has succeeded; else it must have failed with something that was done to it. */
static bool succeeded(const char *what, int64_t ret)
{
    static const int errors[] = { ETIMEDOUT, EIO, ENOMEM, ENOSPC, EDQUOT, EAGAIN, ENOTCONN };
    unsigned i;

    for (i = 0; i < sizeof(errors) / sizeof(errors[0]); i++) {
        if (ret == -errors[i]) {
            return false;
        }
    }
    if (ret == -ESHUTDOWN && is_blocklisted) {
        return false;
    }
    if (ret) {
        test_fail(__FILE__, __LINE__, "%s returns %lld: %s", what, (long long)ret, last_error_reported());
    }
    return true;
}

/*
 * A step of a trial takes less than a second. The replay of a long journal hardly ever succeeds while every
 * tenth operation fails, so a slow step gets no more failures. If it still doesn't end, it hangs. An
 * overloaded host leaves a trial a few percent of a CPU.
 */
static void begin_step(void)
{
    failures_end = test_now() + 3;
    alarm(120);
}

static const char *image_options(void)
{
    return data_start ? IMAGE_OPTIONS "," LUKS_OPTIONS : IMAGE_OPTIONS;
}

/* --- Requests ------------------------------------------------------------------------------------------- */

/*
 * Requests are for whole objects, and have one piece of memory. Such writes are acknowledged early, if
 * librados never gives up.
 */
static bool whole_objects;

static void write_sectors(struct node *node, unsigned sector, unsigned count, uint32_t value)
{
    QEMUIOVector *qiov = whole_objects ? qiov_flat(count * SECTOR) : chaos_memory(count * SECTOR);
    unsigned char *bytes = malloc(count * SECTOR);
    uint64_t begun;

    history_fill(bytes, sector, count, value);
    qiov_copy_in(qiov, bytes);
    begun = history_begin(sector, count, value);
    history_end(
        sector, count, begun,
        succeeded("a write", rbd.co_pwritev(&node->bs, (int64_t)sector * SECTOR, count * SECTOR, qiov, 0)));
    free(bytes);
    qiov_free(qiov);
}

static void read_sectors(struct node *node, unsigned sector, unsigned count)
{
    QEMUIOVector *qiov = chaos_memory(count * SECTOR);
    unsigned char *bytes = malloc(count * SECTOR);
    uint64_t since = history_now();
    int ret = rbd.co_preadv(&node->bs, (int64_t)sector * SECTOR, count * SECTOR, qiov, 0);

    /* QEMU would not pause the VM. */
    CHECK(ret != -ENOSPC && ret != -EDQUOT);
    if (succeeded("a read", ret)) {
        qiov_copy_out(qiov, bytes);
        history_check("a read", bytes, sector, count, since);
    }
    free(bytes);
    qiov_free(qiov);
}

static void zero_sectors(struct node *node, unsigned sector, unsigned count)
{
    uint64_t begun = history_begin(sector, count, 0);
    bool is_discard = data_start || chaos_one_in(3);
    int64_t offset = (int64_t)sector * SECTOR;
    int64_t ret = is_discard ? rbd.co_pdiscard(&node->bs, offset, count * SECTOR)
                             : rbd.co_pwrite_zeroes(&node->bs, offset, count * SECTOR,
                                                    chaos_below(2) ? QBR_REQ_MAY_UNMAP : 0);

    history_end(sector, count, begun,
                succeeded(is_discard ? "a discard" : "a write of zeroes", ret) && !is_discard);
}

/*
 * What is told to be zeroes has to have been zeroes. Without the lock that may have been 200 us ago
 * (unlocked_map.rs).
 */
static void ask_status(struct node *node, unsigned sector, unsigned count)
{
    unsigned char *zeroes = calloc(count, SECTOR);
    BlockDriverState *file = NULL;
    uint64_t since = history_now() - 200000;
    int64_t pnum = 0, map = 0;
    int ret = rbd.co_block_status(&node->bs, QBR_WANT_ZERO, (int64_t)sector * SECTOR, count * SECTOR, &pnum,
                                  &map, &file);

    if (ret < 0) {
        succeeded("block status", ret);
    } else if (ret & QBR_BLOCK_ZERO) {
        CHECK(pnum > 0 && pnum <= count * SECTOR);
        history_check("block status", zeroes, sector, pnum / SECTOR, since);
    }
    free(zeroes);
}

/* One request somewhere. In a coroutine. */
/* Whether the guest's next request belongs to its boot. */
static bool is_booting(struct node *node)
{
    return node->boot_reads > 0 && node->boot_reads-- > 0;
}

static void request(struct node *node)
{
    bool boots = is_booting(node);
    unsigned most = chaos_one_in(4) ? 4 * object_sectors : chaos_one_in(2) ? object_sectors : 3;
    unsigned there, sector, count;

    gate_enter(&node->gate);
    there = node->sectors;
    if (there) {
        sector = chaos_below(there);
        if (whole_objects || chaos_one_in(4)) {
            sector -= sector % object_sectors;
        }
        count = 1 + chaos_below(most);
        count = boots ? 1 : whole_objects || chaos_one_in(4) ? object_sectors : count;
        count = count < there - sector ? count : there - sector;
        switch (boots ? 10 : chaos_below(11)) {
        case 0 ... 3:
            write_sectors(node, sector, count, ++last_value);
            break;
        case 4 ... 5:
            /* Encrypted zeroes are written by the block layer. */
            if (data_start && chaos_one_in(2)) {
                write_sectors(node, sector, count, 0);
            } else {
                zero_sectors(node, sector, count);
            }
            break;
        case 6:
            ask_status(node, sector, count);
            break;
        case 7:
            /* From the first one on writes are cached, which another client doesn't see. */
            if (clients == 1) {
                succeeded("a flush", rbd.co_flush_to_disk(&node->bs));
            }
            break;
        default:
            read_sectors(node, sector, count);
            break;
        }
    }
    gate_leave(&node->gate);
}

/* Writes all over the image, so that a flush has many objects to write. In a coroutine. */
static void write_all_over(void *opaque)
{
    struct node *node = opaque;
    unsigned sector;

    gate_enter(&node->gate);
    for (sector = chaos_below(object_sectors); sector < node->sectors; sector += object_sectors) {
        write_sectors(node, sector, 1, ++last_value);
    }
    gate_leave(&node->gate);
}

/* One request of a scan: the next read, or a read or a change near it. In a coroutine. */
static void scan(struct node *node)
{
    unsigned kind = is_booting(node) ? 0 : chaos_below(16), count = 1 + chaos_below(8),
             reach = chaos_one_in(2) ? 16 : 4 * object_sectors;
    bool is_framed = chaos_one_in(2);
    unsigned sector;

    gate_enter(&node->gate);
    if (node->sectors) {
        sector = kind < 8 ? atomic_fetch_add(&cursor, count) : cursor + chaos_below(2 * reach) - reach;
        sector %= node->sectors;
        if (kind >= 12 && (whole_objects || chaos_one_in(4))) {
            sector -= sector % object_sectors;
            count = object_sectors * (whole_objects ? 1 : stripe_count);
        }
        count = count < node->sectors - sector ? count : node->sectors - sector;
        /* Some changes lie between two reads of their own sectors. */
        if (kind < 12 || is_framed) {
            read_sectors(node, sector, count);
        }
        if (kind == 12 || kind == 13) {
            write_sectors(node, sector, count, ++last_value);
        } else if (kind > 13) {
            zero_sectors(node, sector, count);
        }
        if (kind >= 12 && is_framed) {
            read_sectors(node, sector, count);
        }
    }
    gate_leave(&node->gate);
}

static void many_scans(void *opaque)
{
    while (!trial_over) {
        /* The second client leaves the lock to the first one for a while. */
        usleep(opaque != nodes ? 2000 : chaos_below(200));
        (chaos_one_in(10) ? request : scan)(opaque);
        co_next_turn();
    }
}

static void one_request(void *opaque)
{
    request(opaque);
}

static void many_requests(void *opaque)
{
    while (!trial_over) {
        if (clients == 1 && chaos_one_in(30)) {
            write_all_over(opaque);
        }
        request(opaque);
        if (chaos_one_in(8)) {
            co_next_turn();
        }
    }
}

/* --- Readers of snapshots and of their clones, which the thread of the trial opens and closes ----------- */

static void close_reader(struct seat *seat)
{
    if (seat->reader.picture) {
        begin_step();
        calm();
        if (trial_over) {
            reader_check_all(&seat->reader);
        }
        reader_stop(&seat->reader);
        go_on();
        *seat = (struct seat) { .reader.loop = seat->reader.loop };
    }
}

/*
 * A reader of a snapshot of @image, or of a new clone of one. Only while no other client registers a watch
 * may it go without one.
 */
static void open_reader(struct seat *seat, const char *image, bool is_clone, bool is_watched)
{
    struct snapshot *snapshot = &snapshots[chaos_below(snapshot_count)];
    uint64_t size = data_start + (uint64_t)picture_sectors(snapshot->picture) * SECTOR;
    char clone[16], options[200];
    static unsigned number;

    seat->survives_abort = is_clone && snapshot->is_in_source;
    seat->reader.picture = snapshot->picture;
    seat->reader.succeeded = succeeded;
    snprintf(seat->reader.name, sizeof(seat->reader.name), "%s%.15s",
             is_clone ? "a clone of " : "the snapshot ", snapshot->name);
    calm();
    if (is_clone) {
        snprintf(clone, sizeof(clone), "clone%u", number++);
        ceph_image(clone, size, data_start ? 12 : 12 + chaos_below(3), CEPH_LAYERING);
        ceph_set_parent(clone, image, ceph_snapshot_id(image, snapshot->name), size);
        snprintf(options, sizeof(options), "pool=rbd,image=%s%s", clone, data_start ? "," LUKS_OPTIONS : "");
    } else {
        snprintf(options, sizeof(options), "%s,snapshot=%s", image_options(), snapshot->name);
    }
    ceph_fail(CEPH_WATCH, is_watched ? 0 : EACCES);
    /* A clone that may be written copies on read, if that is set. */
    reader_start(&seat->reader, options, is_clone && is_watched && chaos_one_in(2) ? QBR_O_RDWR : 0);
    ceph_fail(CEPH_WATCH, 0);
    go_on();
}

/* Before the writers start. The source of a migration must have no watchers, so only its clones are read. */
static void open_first_readers(const char *image)
{
    bool is_source = strcmp(image, IMAGE);
    unsigned i;

    for (i = 0; i < READERS && snapshot_count; i++) {
        if (!seats[i].reader.picture && (!is_source || chaos_one_in(3))) {
            open_reader(&seats[i], image, is_source || chaos_one_in(3), !chaos_one_in(4));
        }
    }
}

static void replace_reader(void)
{
    struct seat *seat = &seats[chaos_below(READERS)];

    if (snapshot_count) {
        close_reader(seat);
        open_reader(seat, IMAGE, chaos_one_in(2), true);
    }
}

/* --- Changes of the image, in the thread of the trial --------------------------------------------------- */

static struct node *any_node(void)
{
    return &nodes[chaos_below(clients)];
}

/* Keeps all requests away: of the other client, too, which would hear of another size only later. */
static void hold_all(void)
{
    unsigned i;

    for (i = 0; i < clients; i++) {
        gate_hold(&nodes[i].gate);
    }
}

static void let_all_go(void)
{
    unsigned i;

    for (i = 0; i < clients; i++) {
        nodes[i].sectors = sectors;
        gate_let_go(&nodes[i].gate);
    }
}

static void resize(void)
{
    struct node *node = any_node();
    unsigned set = stripe_count * object_sectors;
    unsigned size = chaos_one_in(2) ? sectors + chaos_below(set) : chaos_below(sectors + set);
    unsigned count = size < sectors ? sectors - size : 0;
    uint64_t begun;

    size = size < MAX_SECTORS ? size : MAX_SECTORS;
    if (data_start) {
        size -= size % cipher_sectors;
        count = size < sectors ? sectors - size : 0;
    }
    hold_all();
    begun = history_begin(size, count, 0);
    if (!succeeded("a resize", rbd_truncate(&node->bs, (int64_t)size * SECTOR))) {
        calm();
        CHECK_INT(rbd_truncate(&node->bs, (int64_t)size * SECTOR), 0);
        go_on();
    }
    history_end(size, count, begun, true);
    sectors = size;
    let_all_go();
}

/* Snapshots of a clone with a key of its own keep a header that only opens with a parent, as with librbd. */
static bool may_take_snapshot(void)
{
    return snapshot_count < MAX_PICTURES && !(data_start && is_migrating && flattens);
}

static void create_snapshot(void)
{
    struct node *node = any_node();
    struct snapshot *snapshot = &snapshots[snapshot_count];
    static unsigned number;
    struct co *writer = NULL;
    uint64_t since;

    if (!may_take_snapshot()) {
        return;
    }
    snprintf(snapshot->name, sizeof(snapshot->name), "s%u", number++);
    if (chaos_one_in(2)) {
        /* Of another parent of the node, in the thread that waits for the snapshot. */
        writer = co_start(loop_main(), one_request, node);
        loop_main_turn();
    }
    since = history_now();
    if (succeeded("a snapshot", rbd_snapshot(&node->bs, snapshot->name))) {
        snapshot->picture = picture_take(sectors, since);
        snapshot_count++;
    }
    if (writer) {
        loop_main_finish();
        co_join(writer);
    }
}

/* Only the owner of the lock may roll back. A refusal changes nothing. */
static int roll_back(const char *name)
{
    int ret;

    do {
        ret = rbd.snapshot_goto(&any_node()->bs, name);
    } while (ret == -EROFS && strstr(last_error_reported(), "can't be rolled back"));
    return ret;
}

static void goto_snapshot(void)
{
    struct snapshot *snapshot = &snapshots[chaos_below(snapshot_count + 1)];
    unsigned cut;
    uint64_t begun, begun_cut;

    if (!snapshot->picture) {
        return;
    }
    hold_all();
    if (is_migrating) {
        calm();
        CHECK_INT(roll_back(snapshot->name), -EBUSY);
        go_on();
        let_all_go();
        return;
    }
    cut = picture_sectors(snapshot->picture) < sectors ? sectors - picture_sectors(snapshot->picture) : 0;
    begun_cut = history_begin(sectors - cut, cut, 0);
    begun = picture_begin(snapshot->picture);
    if (!succeeded("going to a snapshot", roll_back(snapshot->name))) {
        calm();
        CHECK_INT(roll_back(snapshot->name), 0);
        go_on();
    }
    history_end(0, picture_sectors(snapshot->picture), begun, true);
    history_end(sectors - cut, cut, begun_cut, true);
    sectors = picture_sectors(snapshot->picture);
    let_all_go();
}

static void delete_snapshot(void)
{
    struct node *node = any_node();
    struct snapshot *snapshot = &snapshots[chaos_below(snapshot_count + 1)];
    unsigned i;
    int ret;

    if (!snapshot->picture) {
        return;
    }
    for (i = 0; i < READERS; i++) {
        if (seats[i].reader.picture == snapshot->picture) {
            close_reader(&seats[i]);
        }
    }
    gate_hold(&node->gate);
    if (!succeeded("a deletion", rbd.snapshot_delete(&node->bs, NULL, snapshot->name, NULL))) {
        calm();
        ret = rbd.snapshot_delete(&node->bs, NULL, snapshot->name, NULL);
        CHECK(!ret || ret == -ENOENT);
        go_on();
    }
    gate_let_go(&node->gate);
    picture_free(snapshot->picture);
    *snapshot = snapshots[--snapshot_count];
    snapshots[snapshot_count] = (struct snapshot) { .picture = NULL };
}

/* Reads a whole snapshot through a node of its own. */
static void check_snapshot(struct snapshot *snapshot)
{
    BlockDriverState bs = { .name = "snapshot" };
    size_t size = picture_sectors(snapshot->picture) * SECTOR;
    unsigned char *bytes = malloc(size + 1);
    QEMUIOVector *qiov = qiov_flat(size);
    char options[200];

    calm();
    snprintf(options, sizeof(options), "%s,snapshot=%s", image_options(), snapshot->name);
    rbd_open_ok(&bs, options, 0);
    CHECK_INT(rbd.getlength(&bs), size);
    if (size) {
        CHECK_INT(rbd_read(&bs, 0, qiov), 0);
        qiov_copy_out(qiov, bytes);
        picture_check(snapshot->picture, snapshot->name, bytes, 0, size / SECTOR);
    }
    rbd.close(&bs);
    qiov_free(qiov);
    free(bytes);
    go_on();
}

/* Reads the whole image in pieces of that many sectors. The caller frees the bytes. */
static unsigned char *read_all(BlockDriverState *bs, unsigned piece)
{
    unsigned char *bytes = malloc(sectors * SECTOR + 1);

    for (unsigned sector = 0; sector < sectors; sector += piece) {
        QEMUIOVector *qiov = qiov_flat((piece < sectors - sector ? piece : sectors - sector) * SECTOR);

        CHECK_INT(rbd_read(bs, (int64_t)sector * SECTOR, qiov), 0);
        qiov_copy_out(qiov, bytes + sector * SECTOR);
        qiov_free(qiov);
    }
    return bytes;
}

/*
 * While nothing changes, a guest reads exactly what a node without the lock reads. The history is less
 * strict: it allows the old and the new bytes of a change that has failed. With a journal a replay could make
 * that change at any time.
 */
static void compare_with_cluster(void)
{
    BlockDriverState bs = { .name = "witness" };
    unsigned char *read, *stored;

    if (has_journal && (rarity || !is_quiet)) {
        return;
    }
    begin_step();
    hold_all();
    calm();
    if (clients > 1 ||
        succeeded("a flush", rbd_run((struct rbd_request){ .op = R_FLUSH, .bs = &nodes[0].bs }))) {
        if (rarity) {
            /* The guest could read ahead just before a change arrives that has timed out. */
            free(read_all(&nodes[0].bs, 8));
            ceph_do_delayed();
        }
        read = read_all(&nodes[0].bs, 8);
        rbd_open_ok(&bs, image_options(), 0);
        stored = read_all(&bs, sectors);
        rbd.close(&bs);
        for (unsigned sector = 0; sector < sectors; sector++) {
            if (memcmp(read + sector * SECTOR, stored + sector * SECTOR, SECTOR)) {
                test_fail(__FILE__, __LINE__, "the guest reads other bytes in sector %u than the cluster has",
                          sector);
            }
        }
        free(read);
        free(stored);
    }
    go_on();
    let_all_go();
}

/* --- An operator's requests ----------------------------------------------------------------------------- */

/*
 * Whether the owner has done it. It may have lost the lock, or the request may not fit the image, or be a
 * repetition.
 */
static bool served(const char *what, struct order order)
{
    int ret = order_run(order);

    if (data_start && ret == -ECANCELED) {
        return false;
    }
    return ret != NO_OWNER && ret != -ERESTART && ret != -ENOTSUP && ret != -EINVAL && ret != -EEXIST &&
           succeeded(what, ret);
}

static void operator_snapshot(void)
{
    struct snapshot *snapshot = &snapshots[snapshot_count];
    uint64_t since = history_now();
    static unsigned number;

    if (may_take_snapshot()) {
        snprintf(snapshot->name, sizeof(snapshot->name), "o%u", number++);
        if (served("an operator's snapshot", order_snap_create(snapshot->name, 0, 2 * chaos_below(3)))) {
            snapshot->picture = picture_take(sectors, since);
            snapshot_count++;
        }
    }
}

/* The guests go on below the new end. */
static void operator_shrink(void)
{
    unsigned size = chaos_below(sectors + 1), count;
    uint64_t begun;

    size -= data_start ? size % cipher_sectors : 0;
    count = sectors - size;
    hold_all();
    begun = history_begin(size, count, 0);
    sectors = size;
    let_all_go();
    if (!served("an operator's shrink", order_resize((uint64_t)size * SECTOR, true))) {
        calm();
        CHECK_INT(rbd_truncate(&any_node()->bs, (int64_t)size * SECTOR), 0);
        go_on();
    }
    history_end(size, count, begun, true);
}

/* Snapshots of a clone with a key of its own keep a header that only opens with a parent, as with librbd. */
static void operator_flatten(void)
{
    if (!data_start || !ceph_image_snapshots(IMAGE)) {
        served("a flatten", order_flatten());
    }
}

/* 'rbd migration execute', and at the next call 'rbd migration commit'. */
static void operator_migrate(void)
{
    if (is_migrating) {
        ceph_set_migration(IMAGE, CEPH_TARGET, CEPH_EXECUTING);
        if (!served("a migration", order_migrate())) {
            return;
        }
        ceph_set_migration(IMAGE, CEPH_TARGET, CEPH_EXECUTED);
        is_migrating = false;
    } else if (has_source) {
        ceph_commit_migration(IMAGE);
        has_source = false;
    }
    ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
}

/* The same for the parent, whose only snapshot has all its objects. Its clones are not notified. */
static void migrate_parent(void)
{
    const unsigned char *bytes;
    size_t length;
    unsigned i;

    if (is_parent_migrating) {
        for (i = 0; i < MAX_SECTORS * SECTOR >> 12; i++) {
            if ((bytes = ceph_bytes(ceph_data("oldparent", i), &length))) {
                ceph_put(ceph_data("parent", i), bytes, length);
            }
        }
        ceph_set_migration("parent", CEPH_TARGET, CEPH_EXECUTED);
        is_parent_migrating = false;
    } else if (has_parent_source) {
        ceph_commit_migration("parent");
        has_parent_source = false;
    }
}

/*
 * 'rbd migration abort', when the writers are closed. The target must have no watchers, and its later
 * snapshots no clones.
 */
static void operator_abort(void)
{
    unsigned i;

    for (i = 0; i < READERS; i++) {
        if (!seats[i].survives_abort) {
            close_reader(&seats[i]);
        }
    }
    ceph_wait_for_watches(ceph_header(IMAGE), 0);
    ceph_abort_migration(IMAGE);
}

/* Maintenance that changes no byte, beside everything else. */
static void *maintain(void *opaque)
{
    while (!trial_over) {
        usleep(chaos_below(6000));
        switch (chaos_below(8)) {
        case 7:
            /* Its requester dies before it records the result. */
            served("a migration", order_migrate());
            break;
        case 0:
            if (!data_start) {
                operator_flatten();
            }
            break;
        case 1 ... 2:
            served("a rebuild", order_rebuild());
            break;
        case 3 ... 4:
            served("a sparsify", order_sparsify(4096));
            break;
        case 5:
            served("a change of features", order_features(CEPH_OBJECT_MAP, !chaos_one_in(3)));
            break;
        default:
            served("a change of metadata", order_metadata("key", chaos_one_in(2) ? "value" : NULL));
            break;
        }
    }
    return opaque;
}

/* --- Changes of a node ---------------------------------------------------------------------------------- */

/* Reopens it with that access; the reopen may be aborted. */
static void reopen_with(struct node *node, int flags, bool keep)
{
    BDRVReopenState state = { .bs = &node->bs, .flags = flags };
    Error *error = NULL;
    int ret = rbd.reopen_prepare(&state, NULL, &error);

    if (ret) {
        succeeded(error->message, ret);
        error_free(error);
    } else if (keep) {
        rbd.reopen_commit(&state);
    } else {
        rbd.reopen_abort(&state);
    }
}

static void reopen(void)
{
    struct node *node = any_node();

    gate_hold(&node->gate);
    if (chaos_one_in(3)) {
        reopen_with(node, 0, chaos_one_in(2));
    }
    reopen_with(node, QBR_O_RDWR, chaos_one_in(2));
    calm();
    /* It may have stayed read-only. */
    reopen_with(node, QBR_O_RDWR, true);
    go_on();
    gate_let_go(&node->gate);
}

/* Gives a node its writer, who may only read for a while. */
static void begin_boot(struct node *node)
{
    /* Otherwise a client that has lost its watch would be refused. */
    rbd.set_perm(&node->bs, QBR_PERM_WRITE, clients > 1 ? QBR_PERM_WRITE : 0);
    node->boot_reads = chaos_one_in(3) ? 0 : 10 << chaos_below(7);
}

static void migrate(void)
{
    struct node *node = any_node();
    Error *error = NULL;

    gate_hold(&node->gate);
    rbd.set_perm(&node->bs, 0, 0);
    succeeded("becoming inactive", rbd.inactivate(&node->bs));
    rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &node->bs, .errp = &error });
    if (error) {
        error_free(error);
        error = NULL;
        calm();
        rbd_run((struct rbd_request) { .op = R_INVALIDATE, .bs = &node->bs, .errp = &error });
        CHECK(!error);
        go_on();
    }
    CHECK_INT(rbd.getlength(&node->bs), (int64_t)sectors * SECTOR);
    begin_boot(node);
    gate_let_go(&node->gate);
}

/* --- What others do meanwhile --------------------------------------------------------------------------- */

/* Another client says something about the lock that is not so, or something that nobody understands. */
static void talk(void)
{
    unsigned char message[] = {
        7, 1, 20, 0, 0, 0, chaos_below(2), 0, 0, 0, 0x0f, 0x27, 0, 0, 0, 0, 0, 0, 77, 0, 0, 0, 0, 0, 0, 0
    };

    if (chaos_one_in(2)) {
        ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
    } else {
        ceph_tell(ceph_header(IMAGE), message,
                  chaos_one_in(4) ? chaos_below(sizeof(message)) : sizeof(message));
    }
}

static void break_watch(void)
{
    /* Who wants the lock before the owner's watch is there again takes that one for dead, as with librbd. */
    if (clients == 1) {
        ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    }
}

/* For a moment there is no space, no memory or no thread. */
static void run_short(void)
{
    pthread_mutex_lock(&shortage);
    if (!calms) {
        switch (chaos_below(3)) {
        case 0:
            ceph_full(chaos_one_in(2) ? ENOSPC : EDQUOT);
            usleep(chaos_below(1000));
            ceph_full(0);
            break;
        case 1:
            memory_runs_out(true);
            usleep(chaos_below(300));
            memory_runs_out(false);
            break;
        default:
            threads_run_out(true);
            usleep(chaos_below(300));
            threads_run_out(false);
            break;
        }
    }
    pthread_mutex_unlock(&shortage);
}

/* The parent cache fails in another way, works again, or loses its files. */
static void upset_parent_cache(void)
{
    if (has_parent_cache && chaos_one_in(2)) {
        daemon_set(chaos_one_in(2) ? DAEMON_WARM : chaos_below(DAEMON_SILENT));
    } else if (has_parent_cache) {
        (chaos_one_in(2) ? daemon_evict : daemon_cut_files)();
    }
}

static void *trouble(void *opaque)
{
    (void)opaque;
    while (!trial_over) {
        /* Each notification ends the read-ahead. */
        usleep(chaos_below(scans ? 30000 : 3000));
        if (has_journal) {
            ceph_mirror_play(chaos_below(100));
        }
        switch (is_quiet ? 3 + chaos_below(4) : chaos_below(7)) {
        case 0 ... 1:
            talk();
            break;
        case 3:
            upset_parent_cache();
            break;
        case 2:
            break_watch();
            break;
        default:
            run_short();
            break;
        }
    }
    return NULL;
}

/* --- A trial -------------------------------------------------------------------------------------------- */

/* Makes the image a clone of another one, with objects of another size, some of which have data. */
static void make_parent(void)
{
    unsigned order = 12 + chaos_below(3), size = (1 << order) / SECTOR;
    unsigned overlap = chaos_one_in(2) ? sectors : 1 + chaos_below(sectors);
    unsigned char *bytes = malloc(size * SECTOR);
    unsigned i, count;
    uint64_t snapshot;

    ceph_image("parent", overlap * SECTOR, order, CEPH_LAYERING);
    for (i = 0; i < overlap; i += size) {
        count = size < overlap - i ? size : overlap - i;
        if (chaos_one_in(2)) {
            uint32_t value = ++last_value;

            history_fill(bytes, i, count, value);
            ceph_put(ceph_data("parent", i / size), bytes, count * SECTOR);
            history_end(i, count, history_begin(i, count, value), true);
        }
    }
    snapshot = ceph_snapshot("parent", "one");
    if (chaos_one_in(3)) {
        ceph_prepare_migration("parent", "oldparent", (struct ceph_target) { 0 });
        is_parent_migrating = has_parent_source = true;
        snapshot++;
    }
    ceph_set_parent(IMAGE, "parent", snapshot, data_start + overlap * SECTOR);
    free(bytes);
}

/*
 * Whether none of the bytes are those of history_fill(): there each word is larger than the one before by the
 * same number, or by one more.
 */
static bool is_encrypted(const unsigned char *bytes, size_t length)
{
    uint32_t words[4];
    size_t i;

    for (i = 0; i + sizeof(words) <= length; i++) {
        memcpy(words, bytes + i, sizeof(words));
        if (words[1] - words[0] - 0x9e3779b9 <= 1 && words[2] - words[1] - 0x9e3779b9 <= 1 &&
            words[3] - words[2] - 0x9e3779b9 <= 1) {
            return false;
        }
    }
    return true;
}

static void make_image(bool migrates)
{
    static const uint64_t kinds[] = { CEPH_LAYERING, CEPH_EXCLUSIVE_LOCK,
                                      CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP,
                                      CEPH_EXCLUSIVE_LOCK | CEPH_OBJECT_MAP | CEPH_FAST_DIFF };
    unsigned order = 12 + chaos_below(3);
    bool is_clone;

    features = CEPH_LAYERING | kinds[scans ? 1 + chaos_below(3) : chaos_below(4)] |
               (chaos_one_in(2) ? CEPH_DEEP_FLATTEN : 0);
    stripe_count = chaos_one_in(3) ? 2 + chaos_below(2) : 1;
    object_sectors = (1 << order) / SECTOR;
    /* Some have more objects than one request has in flight. */
    sectors = object_sectors * stripe_count *
              (order == 12 && chaos_one_in(2) ? 40 + chaos_below(10) : 1 + chaos_below(8));
    history_start(MAX_SECTORS);
    if (stripe_count > 1) {
        ceph_striped_image_with(IMAGE, sectors * SECTOR, order, SECTOR << chaos_below(3), stripe_count,
                                features);
    } else {
        ceph_image(IMAGE, sectors * SECTOR, order, features);
    }
    is_clone = chaos_one_in(migrates ? 2 : 3);
    if (chaos_one_in(3)) {
        /* A large sector is not striped. */
        unsigned version = stripe_count == 1 ? 1 + chaos_below(2) : 1;

        cipher_sectors = version == 1 ? 1 : 8;
        data_start = luks_format(IMAGE, version, (int64_t)object_sectors * stripe_count * SECTOR, is_clone,
                                 sectors * SECTOR);
    }
    if (is_clone) {
        make_parent();
    }
    if (data_start) {
        ceph_inspect(is_encrypted);
    }
    /* Only the lock keeps two writers apart. */
    clients = (features & CEPH_EXCLUSIVE_LOCK) && !is_quiet ? 1 + chaos_below(CLIENTS) : 1;
}

/* Gives the image a history, which a migration has to copy. */
static void make_history(void)
{
    unsigned all = clients, versions = 1 + chaos_below(4), i;

    clients = 1;
    rbd_open_ok(&nodes[0].bs, image_options(), QBR_O_RDWR);
    nodes[0].sectors = sectors;
    while (versions--) {
        begin_step();
        if (chaos_one_in(3)) {
            resize();
        }
        if (is_quiet) {
            /* Each deep copy has several steps then. */
            co_run(write_all_over, nodes);
        }
        for (i = chaos_below(20); i; i--) {
            co_join(co_start(loop_default(), one_request, &nodes[0]));
        }
        if (versions) {
            create_snapshot();
        }
    }
    rbd_close(&nodes[0].bs);
    clients = all;
}

/*
 * Writes to the first objects, and leaves some of their deep copies half done, as a client that is killed
 * does. In a coroutine.
 */
static void begin_deep_copies(void *opaque)
{
    struct node *node = opaque;
    unsigned end = (is_quiet ? 24 : chaos_below(12)) * object_sectors, sector;

    for (sector = 0; sector < end && sector < sectors; sector += object_sectors) {
        if (chaos_one_in(3)) {
            ceph_fail_object("rbd_data." IMAGE ".", CEPH_WRITE_OP, 1, CEPH_FOR_EVER, EIO);
        }
        write_sectors(node, sector, 1, ++last_value);
        ceph_pass_objects();
    }
}

/* Makes the image the target of a migration, often with other objects. */
static void prepare_migration(void)
{
    struct ceph_target target = { 0 };
    unsigned i;

    for (i = 0; i < snapshot_count; i++) {
        snapshots[i].is_in_source = true;
    }
    ceph_change_id(IMAGE, "source");
    open_first_readers("source");
    begin_step();
    /* The data of an encrypted image begins at a set of objects. */
    if (chaos_one_in(2) && !data_start) {
        target.order = 12 + chaos_below(3);
        target.count = stripe_count = chaos_one_in(3) ? 2 + chaos_below(2) : 1;
        target.unit = stripe_count > 1 ? SECTOR << chaos_below(3) : 1 << target.order;
        object_sectors = (1 << target.order) / SECTOR;
    }
    /* See may_take_snapshot(). */
    flattens = target.flatten = chaos_one_in(3) && (!data_start || !snapshot_count);
    ceph_create_target(IMAGE, "source", target);
    is_migrating = has_source = true;
    if (is_quiet || chaos_one_in(2)) {
        rbd_open_ok(&nodes[0].bs, image_options(), QBR_O_RDWR | QBR_O_NOCACHE);
        co_run(begin_deep_copies, &nodes[0]);
        rbd.close(&nodes[0].bs);
    }
}

/* Small objects, so that sets fill up and are trimmed. */
static void make_journal(void)
{
    ceph_journal(IMAGE, 12 + chaos_below(5), 1 + chaos_below(4));
    ceph_configure("rbd_journal_commit_age", chaos_one_in(4) ? "5" : "0.001");
    ceph_configure("rbd_journal_max_payload_bytes", chaos_one_in(2) ? "16384" : "2000");
    has_journal = true;
}

/* Every client can write, and sees the same. */
static void check_all(void)
{
    QEMUIOVector *qiov = qiov_flat(sectors * SECTOR);
    unsigned char *bytes = malloc(sectors * SECTOR + 1);
    unsigned round, i;
    uint64_t since;

    begin_step();
    for (round = 0; round < 2 && sectors; round++) {
        for (i = 0; i < clients; i++) {
            uint32_t value = ++last_value;
            QEMUIOVector *one = qiov_flat(SECTOR);
            unsigned sector = i % sectors;
            uint64_t begun = history_begin(sector, 1, value);

            /* The second client takes the lock for its write, so the first one writes its cache back. */
            history_fill(one->iov->iov_base, sector, 1, value);
            CHECK_INT(rbd_write(&nodes[i].bs, sector * SECTOR, one), 0);
            history_end(sector, 1, begun, true);
            qiov_free(one);
        }
    }
    for (i = 0; i < clients && sectors; i++) {
        since = history_now();
        CHECK_INT(rbd_read(&nodes[i].bs, 0, qiov), 0);
        qiov_copy_out(qiov, bytes);
        history_check("the image in the end", bytes, 0, sectors, since);
    }
    for (i = 0; i < snapshot_count; i++) {
        check_snapshot(&snapshots[i]);
    }
    free(bytes);
    qiov_free(qiov);
}

/*
 * The monitors change the size of the read-ahead's blocks, which a client notices within a second. The lock
 * stays where it is.
 */
static void change_blocks(void)
{
    begin_step();
    ceph_monitor_setting("rbd_readahead_max_bytes", "24576");
    usleep(1200000);
    compare_with_cluster();
}

static void read_first_sector(void *opaque)
{
    for (unsigned i = 0; i < 4; i++) {
        read_sectors(opaque, 0, 1);
    }
}

/* Overwrites a set of objects. The first operation times out, and arrives later. */
static void write_late(void *opaque)
{
    unsigned set = stripe_count * object_sectors;

    if (sectors >= set) {
        ceph_delay_object("rbd_data." IMAGE ".", CEPH_WRITE, 0, 1, ETIMEDOUT);
        write_sectors(opaque, chaos_below(sectors / set) * set, set, ++last_value);
        ceph_pass_objects();
    }
}

static void write_last_sector(void *opaque)
{
    write_sectors(opaque, sectors - 1, 1, ++last_value);
}

static void write_first_sector(void *opaque)
{
    struct node *node = opaque;

    write_sectors(node, 0, 1, ++last_value);
    CHECK_INT(rbd.co_flush_to_disk(&node->bs), 0);
}

/*
 * An operator removes the lock of a client that reads, and another client writes. If the first client is
 * notified, it reads no old bytes. If not, it reads none after the longest lease.
 */
static void break_lock(void)
{
    bool is_notified = !chaos_one_in(4);
    const unsigned char *stored;
    unsigned char *bytes;
    uint32_t value;
    uint64_t begun;
    size_t length;

    for (unsigned i = 0; i < READERS; i++) {
        close_reader(&seats[i]);
    }
    begin_step();
    co_run(write_first_sector, nodes);
    co_run(read_first_sector, nodes);
    ceph_lock_as(IMAGE, 0, "", "");
    if (is_notified) {
        ceph_tell(ceph_header(IMAGE), header_update, HEADER_UPDATE_SIZE);
        /* Often the refresh has ended by then. */
        usleep(chaos_below(5000));
        co_run(read_first_sector, nodes);
    }
    stored = ceph_bytes(ceph_data(IMAGE, 0), &length);
    bytes = memcpy(malloc(length), stored, length);
    value = ++last_value;
    history_fill(bytes, 0, 1, value);
    begun = history_begin(0, 1, value);
    ceph_put(ceph_data(IMAGE, 0), bytes, length);
    history_end(0, 1, begun, true);
    free(bytes);
    if (!is_notified) {
        sleep(1);
    }
    co_run(read_first_sector, nodes);
}

/*
 * The cluster blocklists the first client while it owns the lock and is busy. QEMU stops the VM; the entry is
 * removed; the VM continues.
 */
static void blocklist(struct loop *loop, bool is_taken_over)
{
    struct co *workers[WORKERS];
    uint64_t client;
    unsigned i;

    begin_step();
    co_run(write_first_sector, nodes);
    client = ceph_lock_holder(IMAGE);
    is_blocklisted = true;
    trial_over = false;
    for (i = 0; i < WORKERS; i++) {
        workers[i] = co_start(loop, many_requests, nodes);
    }
    usleep(chaos_below(3000));
    ceph_block(client);
    ceph_break_watches(ceph_header(IMAGE), ENOTCONN);
    WAIT_UNTIL(rbd_run((struct rbd_request){
                   .op = R_TRUNCATE, .bs = &nodes->bs, .offset = (int64_t)sectors * SECTOR }) == -ESHUTDOWN);
    hold_all();
    if (is_taken_over) {
        co_run(write_first_sector, &nodes[1]);
        CHECK_INT(rbd.inactivate(&nodes[1].bs), 0);
    }
    ceph_unblock(client);
    let_all_go();
    usleep(chaos_below(5000));
    trial_over = true;
    for (i = 0; i < WORKERS; i++) {
        co_join(workers[i]);
    }
    /* Any write without the lock is a violation. */
    if (is_taken_over) {
        CHECK_INT(rbd_truncate(&nodes->bs, (int64_t)sectors * SECTOR), -ESHUTDOWN);
        CHECK_INT(ceph_lock_holder(IMAGE), 0);
    } else {
        check_all();
    }
}

static void trial(void)
{
    static void (*const changes[])(
        void) = { resize, create_snapshot, create_snapshot,   goto_snapshot,   delete_snapshot,
                  reopen, migrate,         operator_snapshot, operator_shrink, operator_flatten };
    static const char *const map_options[] = { "", "", "abort_on_full", "exclusive",
                                               "exclusive,abort_on_full" };
    struct loop *loops[LOOPS];
    struct co *workers[CLIENTS][WORKERS];
    pthread_t troublemaker, operator;
    bool has_operator = !is_quiet && chaos_one_in(2), migrates = chaos_one_in(is_quiet ? 2 : 3), aborts;
    unsigned i, j, steps = chaos_below(12);
    unsigned next_rarity;

    whole_objects = chaos_one_in(3);
    next_rarity = whole_objects || chaos_one_in(4) ? 0 : 10 << chaos_below(5);
    begin_step();
    make_image(migrates);
    /* Before there may be no thread for it. */
    loop_default();
    if (migrates) {
        make_history();
    }
    ceph_shuffle(chaos_below);
    ceph_fates(choose_fate);
    /* Without it librados never gives up. */
    ceph_configure("rados_osd_op_timeout", next_rarity ? "1" : "0");
    /* With a limit, even one that nobody reaches, another thread submits. */
    ceph_configure("objecter_inflight_ops", chaos_one_in(4) ? "100000" : "0");
    /*
     * With a small cache writes wait for room. With that, and with a low age, the image's thread writes
     * beside the requests.
     */
    if (!whole_objects && chaos_one_in(2)) {
        ceph_configure("rbd_cache_max_dirty", chaos_one_in(2) ? "8192" : "65536");
    }
    if (chaos_one_in(3)) {
        ceph_configure("rbd_cache_max_dirty_age", "0.001");
    }
    ceph_configure("rbd_enable_alloc_hint", chaos_one_in(4) ? "false" : "true");
    ceph_configure("rbd_compression_hint", chaos_one_in(4) ? "compressible" : "none");
    ceph_configure("rbd_read_from_replica_policy", chaos_one_in(4) ? "localize" : "default");
    ceph_configure("rbd_atime_update_interval", "60");
    ceph_configure("rbd_mtime_update_interval", "60");
    ceph_configure("rbd_clone_copy_on_read", chaos_one_in(3) ? "true" : "false");
    ceph_monitor_setting("rbd_readahead_max_bytes", !scans && chaos_one_in(4) ? "0"
                                                    : chaos_one_in(2)         ? "8192"
                                                                              : "524288");
    ceph_configure("rbd_default_map_options", map_options[chaos_below(clients == 1 ? 5 : 3)]);
    has_parent_cache = chaos_one_in(2);
    if (has_parent_cache) {
        daemon_start(DAEMON_WARM);
    }
    if (chaos_one_in(4)) {
        ceph_configure("rbd_qos_iops_limit", "2000");
    }
    for (i = 0; i < LOOPS; i++) {
        loops[i] = loop_start();
    }
    for (i = 0; i < READERS; i++) {
        seats[i].reader.loop = loop_start();
    }
    if (migrates) {
        prepare_migration();
    }
    /* librbd has no journal for an encrypted image. */
    if ((features & CEPH_EXCLUSIVE_LOCK) && !data_start && chaos_one_in(is_quiet ? 4 : 2)) {
        make_journal();
    }
    open_first_readers(IMAGE);
    for (i = 0; i < clients; i++) {
        /* A cache would repeat a write that has timed out. */
        rbd_open_ok(&nodes[i].bs, image_options(),
                    QBR_O_RDWR | (is_quiet && chaos_one_in(2) ? QBR_O_NOCACHE : 0));
        begin_boot(&nodes[i]);
        nodes[i].sectors = sectors;
    }
    if (is_quiet && sectors) {
        /* The guest begins with all of the image read ahead. */
        co_run(write_last_sector, nodes);
        compare_with_cluster();
        if (is_migrating) {
            begin_step();
            co_run(write_all_over, nodes);
            compare_with_cluster();
        }
    }
    rarity = next_rarity;
    for (i = 0; i < clients; i++) {
        for (j = 0; j < WORKERS; j++) {
            /* The second client of a scan sleeps, and has an event loop of its own for that. */
            workers[i][j] = scans ? co_start(loops[clients > 1 ? i : j % LOOPS], many_scans, &nodes[i])
                                  : co_start(loops[(i + j) % LOOPS], many_requests, &nodes[i]);
        }
    }
    CHECK(!has_operator || !pthread_create(&operator, NULL, maintain, NULL));
    /* The last one, as it takes the threads away. */
    CHECK(!pthread_create(&troublemaker, NULL, trouble, NULL));
    for (i = 0; i < steps; i++) {
        begin_step();
        usleep(chaos_below(scans ? 20000 : 3000));
        if (is_quiet && rarity && chaos_one_in(4)) {
            hold_all();
            co_run(write_late, nodes);
            let_all_go();
        } else if (scans && chaos_one_in(4)) {
            (snapshot_count ? goto_snapshot : create_snapshot)();
        } else {
            changes[chaos_below(sizeof(changes) / sizeof(changes[0]))]();
        }
        if (is_quiet || (scans && chaos_one_in(4))) {
            compare_with_cluster();
        }
        if (has_source && chaos_one_in(4)) {
            operator_migrate();
        }
        if (chaos_one_in(3)) {
            migrate_parent();
        }
        if (snapshot_count && chaos_one_in(4)) {
            check_snapshot(&snapshots[chaos_below(snapshot_count)]);
        }
        if (chaos_one_in(4)) {
            replace_reader();
        }
    }
    if (is_quiet && chaos_one_in(10)) {
        change_blocks();
    }
    begin_step();
    trial_over = true;
    pthread_join(troublemaker, NULL);
    calm();
    if (has_operator) {
        pthread_join(operator, NULL);
    }
    for (i = 0; i < clients; i++) {
        for (j = 0; j < WORKERS; j++) {
            co_join(workers[i][j]);
        }
    }
    ceph_do_delayed();
    check_all();
    /* The mirror is compared with the target. */
    aborts = has_source && !has_journal && chaos_one_in(3);
    if (has_source && !aborts) {
        operator_migrate();
        operator_migrate();
        check_all();
    }
    /* A copy-on-read, or the commit of a journal, would go on without the lock. */
    if (scans && sectors && !has_source && !has_journal && !data_start && !ceph_image_overlap(IMAGE)) {
        break_lock();
    }
    CHECK_INT(ceph_count(CEPH_BLOCKLIST), 0);
    if (!scans && sectors && (ceph_image_features(IMAGE) & CEPH_EXCLUSIVE_LOCK) && chaos_one_in(2)) {
        blocklist(loops[0], clients > 1 && chaos_one_in(2));
    }
    for (i = 0; i < clients; i++) {
        rbd.close(&nodes[i].bs);
    }
    if (aborts) {
        operator_abort();
    }
    for (i = 0; i < READERS; i++) {
        close_reader(&seats[i]);
    }
    ceph_wait_for_no_client();
    if (has_journal) {
        CHECK_TEXT(ceph_mirror_difference(), "");
    }
    if (has_parent_cache) {
        daemon_stop();
    }
    for (i = 0; i < LOOPS; i++) {
        loop_stop(loops[i]);
    }
    for (i = 0; i < READERS; i++) {
        loop_stop(seats[i].reader.loop);
    }
    messages_forget();
    secrets_forget();
}

CHAOS(rbd)
{
    trial();
}

CHAOS(rbd_scan)
{
    scans = true;
    is_quiet = chaos_one_in(2);
    trial();
}
