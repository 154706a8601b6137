/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Nodes that can be children: disks in memory, which do what they are asked at once, late, wrongly or not at
 * all. And the events that were sent.
 */
#ifndef QBR_TEST_CHILD_H
#define QBR_TEST_CHILD_H

#include "host.h"

#define CHILD_OPS (QBR_CHILD_ALLOCATED_ABOVE + 1)

/* When an operation ends. */
enum disk_mode {
    /* Without any sleep. */
    DISK_AT_ONCE,
    /* After a turn of the event loop. */
    DISK_NEXT_TURN,
    /* Another thread says when, soon and in an order of its own. */
    DISK_ON_THREAD,
    /* The test says when. */
    DISK_WHEN_RELEASED,
    /* Any of the first three, each time another one by chance. */
    DISK_ANYHOW,
};

struct disk {
    BlockDriverState bs;
    const char *name;
    unsigned char *content;
    int64_t length;
    /* Whether writes beyond its end make it longer; else they fail. What is read there is zero. */
    bool may_grow;
    /* Whether its parent has asked for the permission to resize it. */
    bool may_resize;
    /*
     * If it is an overlay: what shows through where it has nothing, and which of its first 64 sectors it has,
     * one bit each.
     */
    struct disk *backing;
    uint64_t own;
    /* The flags that the node takes. */
    QbrFlags flags;
    /* Whether its parent has no permission to write to it. */
    bool may_not_be_written;
    /* Whether it refuses that permission. */
    bool is_read_only;
    /* Whether it is a replication node. */
    bool is_replication;
    /*
     * Whether it is on another host; whether it is an NBD node, and was yanked: then all operations fail,
     * also those that wait.
     */
    bool is_remote, is_nbd, is_yanked;
    /* Whether it has a reconnect-delay. */
    bool hides_reconnects;
    /* Whether it has cache.no-flush. */
    bool ignores_flushes;
    bool is_on_gluster;
    /* Reads fail that touch these bytes, until they are written. */
    int64_t bad_offset, bad_bytes;
    /*
     * Its server has crashed, and no operation has failed since. The next one to end fails, as on a
     * connection that is gone.
     */
    bool has_lost_connection;
    /* Whether disks_step() passes over it. */
    bool is_stuck;
    /* If not NULL: what it had at its last flush. */
    unsigned char *durable;
    /* Its file name, if that isn't its name. */
    const char *filename;
    /*
     * It writes zeroes quickly in multiples of that many bytes: it does what comes before an end that is
     * none, and refuses that then.
     */
    uint32_t zero_alignment;
    /* Another number after another image has taken the place of its own. */
    unsigned image;
    /* Why it can't be opened or attached; NULL if it can. */
    const char *refusal;
    /* Parents besides the one under test, and whether it is attached there. */
    unsigned other_parents;
    unsigned attached;
    /* Drained sections: those that go on, and all there were. */
    unsigned drained, drains;
    /*
     * It keeps its length and refuses any other, but a shorter one that needn't be exact: as QEMU's drivers
     * of devices and of images that servers keep (raw_co_truncate in block/file-posix.c, nbd_co_truncate in
     * block/nbd.c).
     */
    bool is_device;
    /* The next resize that fails has been done all the same. */
    bool fails_late;
    /* If not 0, one in so many operations fails by chance; it may have been done all the same. */
    unsigned fails_one_in;
    /* Whether its block status is that of its content; else: */
    bool tells_zeroes;
    /* The answer to block status, and how far it reaches. */
    int status;
    int64_t reach;
    /*
     * Which of its first 64 sectors of 512 bytes it, or what backs it above the base that is asked about,
     * has: one bit each.
     */
    uint64_t above;
    /* What the last operation of a kind was asked. */
    QbrChildIo last[CHILD_OPS];
    /*
     * How many operations of a kind began and ended, and the time (of one clock for all disks) of the last of
     * each.
     */
    unsigned calls[CHILD_OPS];
    unsigned ended[CHILD_OPS];
    unsigned began_at[CHILD_OPS];
    unsigned ended_at[CHILD_OPS];
    /* If not NULL, it is called at the beginning of each write. */
    void (*on_write)(const QbrChildIo *io);
    /* Writes from memory of the driver's own. */
    unsigned repairs;
    /* The rest belongs to child.c. */
    int64_t capacity;
    unsigned crashes;
    enum disk_mode mode[CHILD_OPS];
    struct {
        unsigned from, to;
        int error;
    } failing[CHILD_OPS];
    unsigned held[CHILD_OPS];
};

/* The byte that is at an offset of a new disk. */
unsigned char disk_byte(int64_t offset);
/* A disk; "children.N=NAME" finds it. It takes all flags. */
struct disk *disk_new(const char *name, int64_t length);
void disk_free(struct disk *disk);
/* Whether the disk has what a new one has, in a range. */
bool disk_is_intact(const struct disk *disk, int64_t offset, int64_t bytes);
/* What a read gives, of whole sectors if the disk is an overlay. */
void disk_copy(const struct disk *disk, unsigned char *target, int64_t offset, int64_t bytes);
/*
 * The same for a disk that others use meanwhile, and a change of one; the latter has no requests of its own.
 */
void disk_peek(const struct disk *disk, unsigned char *target, int64_t offset, int64_t bytes);
void disk_poke(struct disk *disk, const unsigned char *source, int64_t offset, int64_t bytes);
/* Changes a byte of the content. */
void disk_corrupt(struct disk *disk, int64_t offset);
/* It has no image any more: all operations fail with ENOMEDIUM, but for a question for its known length. */
void disk_lose(struct disk *disk);
/*
 * All operations of a kind fail (0: succeed) from now on; those from the next but @skip on, @count of them.
 * @error is a positive errno, such as EIO; a negative one ends the test.
 */
void disk_fail(struct disk *disk, QbrChildOp op, int error);
void disk_fail_some(struct disk *disk, QbrChildOp op, unsigned skip, unsigned count, int error);
void disk_mode(struct disk *disk, QbrChildOp op, enum disk_mode mode);
/* Waits until that many operations of a kind wait to be released, or have ended. Not in a coroutine. */
void disk_wait_held(struct disk *disk, QbrChildOp op, unsigned count);
void disk_wait_ended(struct disk *disk, QbrChildOp op, unsigned count);
/* Lets all operations of a kind that wait go on, and those to come. Any thread. */
void disk_release(struct disk *disk, QbrChildOp op);
/* The same two for all kinds of operations: they wait to be released from now on, or go on. */
void disk_hang(struct disk *disk);
void disk_resume(struct disk *disk);
/*
 * Lets one operation go on that waits to be released, chosen by chance among those of disks that aren't
 * stuck; false if there is none.
 */
bool disks_step(void);
/*
 * All operations fail from now on, also those that wait, and what was not flushed is lost if the disk
 * @loses_cache.
 */
void disk_crash(struct disk *disk, bool loses_cache);
/* New operations succeed again. */
void disk_restart(struct disk *disk);
/* From now on it keeps what is written in a cache, until a flush. */
void disk_add_cache(struct disk *disk);
/* Children that are attached, and operations that have not ended, of all disks. */
unsigned disks_attached(void);
unsigned disks_busy(void);

/*
 * A request that says so is held back in drained sections, and while children are attached or detached; these
 * wait for those that have begun. In a coroutine.
 */
void request_begin(void);
void request_end(void);
/* Such a section. Not in a coroutine. */
void requests_hold(void);
void requests_go_on(void);

/*
 * The answer to qbr_quorum_query(), as text: "disk0:in-sync:0 disk1:failed:4096 " has the nodes, states and
 * missing bytes.
 */
struct reports {
    char text[1000];
    int64_t copied_bytes;
};

/* The name of a child, to which it belongs. */
const char *child_name(const BdrvChild *child);
struct disk *child_disk(const BdrvChild *child);

/*
 * The events since the last call, as text that is valid until the next one: "bad(read,disk0,EIO,0+8)
 * failure(node,0+8) ". A child that lost a vote has no error: "bad(read,disk0,-,0+8) ".
 */
const char *events_take(void);

#endif
