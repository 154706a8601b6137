/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A librados without a network: a cluster in memory, and tests decide what goes wrong and when.
 *
 * It implements exactly what the archive imports. Unless told otherwise everything succeeds at once,
 * asynchronous calls call back on one thread of the library and watches on another one. What no client may do
 * to the library (use a handle that is gone, block in a callback, leave a notification without an answer,
 * ...) is a violation, and not forgiven at the end of a test. compare.c checks that it answers as a real
 * cluster does.
 */
#ifndef QBR_FAKE_RADOS_H
#define QBR_FAKE_RADOS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Everything that can fail or wait. */
enum ceph_call {
    CEPH_CREATE,
    CEPH_CONF_READ,
    CEPH_CONF_SET,
    CEPH_CONNECT,
    CEPH_SHUTDOWN,
    CEPH_POOL,
    CEPH_ROLLBACK,
    CEPH_WATCH,
    CEPH_UNWATCH,
    CEPH_BLOCKLIST,
    /*
     * A command for a monitor. `osd map` has every object on the OSDs 4, 1 and 2, and `osd pool get` a
     * min_size of 2.
     */
    CEPH_MON_COMMAND,
    /* The wait for the newest OSD map. */
    CEPH_OSD_MAP,
    CEPH_COMPLETION,
    /* From here on asynchronous. */
    CEPH_READ,
    CEPH_WRITE,
    CEPH_REMOVE,
    CEPH_STAT,
    CEPH_READ_OP,
    CEPH_WRITE_OP,
    CEPH_NOTIFY,
    CEPH_SNAP_CREATE,
    CEPH_SNAP_REMOVE,
    CEPH_CALLS,
    CEPH_ANY = CEPH_CALLS
};

#define CEPH_FOR_EVER (-1)

/* --- Failing calls: for asynchronous ones, failing to submit -------------------------------------------- */

/* The call fails from now on; 0 lets it succeed again. */
void ceph_fail(enum ceph_call call, int error);
/* The call succeeds @skip times, then fails @times times. */
void ceph_fail_some(enum ceph_call call, int skip, int times, int error);

/* --- Waiting -------------------------------------------------------------------------------------------- */

/* Calls of this kind wait at their beginning until the gate is open. */
void ceph_close_gate(enum ceph_call call);
void ceph_open_gate(enum ceph_call call);
/* Calls of this kind that don't fail take a millisecond. So on a simulated clock a failure comes first. */
void ceph_slow_down(enum ceph_call call, bool on);
/* How often the call was made. */
unsigned ceph_count(enum ceph_call call);
void ceph_wait_for(enum ceph_call call, unsigned count);
/* Waits until no client is left. */
void ceph_wait_for_no_client(void);

/* --- Outcome of asynchronous calls ---------------------------------------------------------------------- */

enum ceph_mode {
    /* On the thread of the library. */
    CEPH_ON_THREAD,
    /* Before the submit call returns. */
    CEPH_IN_SUBMIT,
    /* When the test says so. */
    CEPH_WHEN_RELEASED
};
void ceph_mode(enum ceph_call call, enum ceph_mode mode);
/* All operations on this one object wait for their release, as if its OSD were stuck; "" for none. */
void ceph_hold_object(const char *object);
/*
 * Operations of a kind on objects whose name contains @part end with @error: after @skip of them, @times
 * times.
 */
void ceph_fail_object(const char *part, enum ceph_call call, int skip, int times, int error);
/* The same, but what they do is done before. */
void ceph_fail_object_late(const char *part, enum ceph_call call, int skip, int times, int error);
/*
 * The same, but what they do is done later: before the next change of the object, and before a read of it
 * that waits for changes; or when the test says so.
 */
void ceph_delay_object(const char *part, enum ceph_call call, int skip, int times, int error);
void ceph_do_delayed(void);
void ceph_pass_objects(void);
/* The next operation of a kind returns that, whatever it did. */
void ceph_next_return(enum ceph_call call, int ret);
/* No read brings more than that many bytes. */
void ceph_most(size_t bytes);
/* The library lacks the C++ API: sparse reads and shared buffers. */
void ceph_without_sparse_reads(void);
/* How many reads were sparse. */
unsigned ceph_sparse_reads(void);
/* The pools have erasure coding, so no method can read and write a data object. */
void ceph_erasure_coding(void);
/* What a method of a class answers from now on; NULL bytes take that back. */
void ceph_reply(const char *method, const void *bytes, size_t length);
/* Every operation calls back twice. */
void ceph_call_back_twice(bool on);
/* Calls back once more with the operation that ended last. */
void ceph_call_back_again(void);

/*
 * From now on a random cluster: operations on the library's threads, now two, are done and answered in any
 * order that a real one may choose, at different times. Only changes of one object by one client, and reads
 * that wait for these, keep theirs. @below gives a random number below its argument.
 */
void ceph_shuffle(uint64_t (*below)(uint64_t limit));

/*
 * How an operation ends: with an error, unless that is 0. What it does is done, or done later as with
 * ceph_delay_object(), or not done.
 */
struct ceph_fate {
    int error;
    enum { CEPH_NOT_DONE, CEPH_DONE, CEPH_DONE_LATER } what;
};
/* Decides on that for each operation for which there is no other fault. Must be quick. */
void ceph_fates(struct ceph_fate (*choose)(void));
/*
 * The pools are full: what would take space fails with that error if it is to be tried, and waits otherwise.
 * 0: there is space again.
 */
void ceph_full(int error);
/* The same, until the first operation has to wait. */
void ceph_full_until_awaited(int error);
bool ceph_is_full(void);
/* The entries of journals are in a pool that is never full. */
void ceph_journals_have_space(void);

/* Waits until @count operations wait for their release; their number. */
unsigned ceph_wait_for_held(unsigned count);
/* Operations that wait for their release now. */
unsigned ceph_held(void);
/*
 * Ends the operation that was submitted as the @index-th of those that wait, on the calling thread. False if
 * there is none.
 */
bool ceph_release(unsigned index);
void ceph_release_all(void);

/* --- Watches -------------------------------------------------------------------------------------------- */

/*
 * Another client says something about an object. Waits for the watches to hear it; how many of them have
 * acknowledged it.
 */
unsigned ceph_tell(const char *object, const void *message, size_t length);
/* The same as another client with this client's own number. */
unsigned ceph_tell_as(uint64_t client, const char *object, const void *message, size_t length);
/* The same in two halves: the first one returns when the watches' callbacks have. */
struct notification *ceph_start_telling(const char *object, const void *message, size_t length);
bool ceph_is_acknowledged(const struct notification *notification);
unsigned ceph_finish_telling(const struct notification *notification);
/* Whether one of the acknowledgements of the last of these had an answer in it. */
bool ceph_was_answered(void);
/* The result in that answer: 0 or -errno. */
int ceph_answer(void);
/* As ceph_tell(), for any thread: whether there was an answer, which is put into @result then. */
bool ceph_ask(const char *object, const void *message, size_t length, int *result);
/*
 * How many notifications were sent whose operation and payload begin with @start. The next @size bytes of the
 * newest one are put into @rest. Waits for at most @milliseconds while there are fewer than @count.
 */
unsigned ceph_sent(const void *start, size_t length, void *rest, size_t size, unsigned count,
                   unsigned milliseconds);
/*
 * The watches of an object are lost, as when the connection was. Waits for them to hear it; how many there
 * were.
 */
unsigned ceph_break_watches(const char *object, int error);
/* No OSD has confirmed a watch for so long, as in a frozen process. Waits until a client has seen that. */
void ceph_age_watches(int milliseconds);
/* The next watches are lost before they are there: the error comes before the call returns. */
void ceph_break_next_watches(unsigned count);
/* Watches of an object. */
unsigned ceph_watches(const char *object);
void ceph_wait_for_watches(const char *object, unsigned count);
/*
 * Another client watches an object, with that handle, and answers each notification with those bytes; NULL:
 * it doesn't answer. No object: it is gone.
 */
void ceph_stranger(const char *object, uint64_t handle, const void *answer, size_t length);
/* Notifications of the archive's have one more listener, who never acknowledges. */
void ceph_deaf_watcher(bool on);

/* --- Images --------------------------------------------------------------------------------------------- */

#define CEPH_LAYERING 0x1
#define CEPH_STRIPING 0x2
#define CEPH_EXCLUSIVE_LOCK 0x4
#define CEPH_OBJECT_MAP 0x8
#define CEPH_FAST_DIFF 0x10
#define CEPH_DEEP_FLATTEN 0x20
#define CEPH_JOURNALING 0x40
#define CEPH_DATA_POOL 0x80
#define CEPH_OPERATIONS 0x100
#define CEPH_MIGRATING 0x200
#define CEPH_NON_PRIMARY 0x400
#define CEPH_DIRTY_CACHE 0x800

/* Makes an image of format 2, without any data, in the pool "rbd"; its id is its name. */
void ceph_image(const char *image, uint64_t size, unsigned order, uint64_t features);
/* The same with a striping pattern. */
void ceph_striped_image(const char *image, uint64_t size, unsigned order, uint64_t unit, uint64_t count);
/* With other features, too; for a map the size has to be a multiple of that of @count objects. */
void ceph_striped_image_with(const char *image, uint64_t size, unsigned order, uint64_t unit, uint64_t count,
                             uint64_t features);
/* The same in format 1. */
void ceph_image1(const char *image, uint64_t size, unsigned order);
/* What other clients may do to it; they notify nobody. */
void ceph_move_to_trash(const char *image, bool is_removed);
uint64_t ceph_snapshot(const char *image, const char *name);
/* The state of all mirror snapshots: 0 is primary, and 2 is a copy. */
void ceph_mirror_state(uint8_t state, bool is_complete);
/* A snapshot of another kind than the users': 1 of a group, 2 in the trash, 3 of mirroring. */
uint64_t ceph_snapshot_of(const char *image, const char *name, uint32_t kind);
uint64_t ceph_snapshot_id(const char *image, const char *name);
void ceph_protect(const char *image, uint64_t snapshot, uint8_t status);
void ceph_children(const char *image, uint64_t snapshot, uint32_t count);
void ceph_resize(const char *image, uint64_t size);
void ceph_set_features(const char *image, uint64_t features);
void ceph_set_operations(const char *image, uint64_t operations);
/* Makes @image a clone of a snapshot of @parent, of which it sees @overlap bytes. Without a name the image
 * and its snapshots are independent, as after a flatten. */
void ceph_set_parent(const char *image, const char *parent, uint64_t snapshot, uint64_t overlap);
/*
 * Another client flattens an image without the feature deep-flatten: it copies what only the parent has as it
 * is, and the snapshots go on seeing the parent. Both images have objects of one size.
 */
void ceph_flatten(const char *image);
uint64_t ceph_image_size(const char *image);
uint64_t ceph_image_features(const char *image);
uint64_t ceph_image_overlap(const char *image);
/* The value of a key in the image's metadata; NULL without the key. */
const char *ceph_image_metadata(const char *image, const char *key);
unsigned ceph_image_snapshots(const char *image);
bool ceph_image_exists(const char *image);
/* The name of the header, and of a data object; valid for the next few calls. */
const char *ceph_header(const char *image);
const char *ceph_data(const char *image, uint64_t number);

/* --- Live migration ------------------------------------------------------------------------------------- */

enum ceph_role { CEPH_SOURCE = 1, CEPH_TARGET, CEPH_IMPORT };
enum ceph_stage { CEPH_PREPARING = 1, CEPH_PREPARED, CEPH_EXECUTING, CEPH_EXECUTED, CEPH_ABORTING };

/* Gives an image the feature 'migrating' and a record, or changes its record. */
void ceph_set_migration(const char *image, enum ceph_role role, enum ceph_stage stage);

/* How the target of a migration differs from its source. A @count of 0 keeps the source's objects. */
struct ceph_target {
    unsigned order;
    uint64_t unit;
    uint64_t count;
    bool flatten;
};
/*
 * As 'rbd migration prepare' of an image that is closed: it becomes @source, and an empty target with its
 * snapshots takes its name.
 */
void ceph_prepare_migration(const char *image, const char *source, struct ceph_target target);
/*
 * The same in two halves, between which @source can get clones. The second half links those to the target,
 * and notifies them.
 */
void ceph_change_id(const char *image, const char *source);
void ceph_create_target(const char *image, const char *source, struct ceph_target target);
/*
 * As 'rbd migration commit': removes the source, an object at a time, and then the record. Nobody is
 * notified.
 */
void ceph_commit_migration(const char *image);
/*
 * As 'rbd migration abort', but the source gets no changes back: links the clones to the source, notifies
 * them, and removes the target.
 */
void ceph_abort_migration(const char *image);

/* --- Journals ------------------------------------------------------------------------------------------- */

/*
 * Gives an image the feature 'journaling', a journal with the tag 0, and a mirror that has all its versions.
 * One image can have that. From now on these are violations: an entry that librbd could misread, a change of
 * the image's bytes for which there is no entry behind the commit position that is durable as all earlier
 * ones are, an event that stops a mirror, and a trim of what the mirror still needs.
 */
void ceph_journal(const char *image, unsigned order, unsigned splay_width);
/* Another client begins a tag. */
void ceph_journal_tag(bool is_primary);
/*
 * It appends an event of that type, with those members; without @members it loses that entry. The name of the
 * entry's object.
 */
const char *ceph_journal_append(uint32_t type, const void *members, size_t length);
/* How many entries are behind the image's commit position. */
unsigned ceph_journal_uncommitted(void);
/* The oldest set of objects that exists. */
uint64_t ceph_journal_minimum_set(void);
/* The mirror plays at most @count entries by librbd's rules, and commits its position. */
void ceph_mirror_play(unsigned count);
bool ceph_mirror_is_connected(void);
/*
 * It plays all entries. Then its size, its snapshots or its bytes differ from the image's as the text says;
 * "" if nothing does.
 */
const char *ceph_mirror_difference(void);

/* --- Object maps: an image with CEPH_OBJECT_MAP has one ------------------------------------------------- */

/*
 * A valid map that says of an object that it isn't there while it is, a write to an object that it doesn't
 * know, a removal that it wasn't told of, and a change of it by a client without the image's lock are
 * violations.
 */
enum ceph_state { CEPH_ABSENT, CEPH_EXISTS, CEPH_PENDING, CEPH_CLEAN };
/* What is wrong with a map: both of these. */
#define CEPH_INVALID 3

/* The name of the map, and of a snapshot's. */
const char *ceph_map(const char *image);
const char *ceph_map_at(const char *image, uint64_t snapshot);
/* The state of an object; -1 if there is no map, or one that is damaged or too short. */
int ceph_map_state(const char *image, uint64_t number);
int ceph_map_state_at(const char *image, uint64_t snapshot, uint64_t number);
/* How many objects it has; -1 if there is none, or a damaged one. */
int64_t ceph_map_count(const char *image);
/* What other clients do to it. */
void ceph_map_set(const char *image, uint64_t number, int state);
void ceph_map_resize(const char *image, uint64_t count);
void ceph_map_damage(const char *image);
/*
 * As 'rbd feature disable' and 'enable' of the map: the maps of the image and of its snapshots are empty, and
 * flagged as invalid.
 */
void ceph_map_reset(const char *image);
/* The flags of the image, and of a snapshot. */
uint64_t ceph_flags(const char *image);
uint64_t ceph_flags_at(const char *image, uint64_t snapshot);
void ceph_set_flags(const char *image, uint64_t flags);
/* The lock of the map; 0 is nobody. */
uint64_t ceph_map_holder(const char *image);
void ceph_map_lock_as(const char *image, uint64_t client);

/* --- Another client that looks at an image between any two changes -------------------------------------- */

/*
 * From now on it is a violation if, after any change, a snapshot of @image reads differently than before, the
 * image has a byte that it should not have (ceph_expect), or a diff between two versions is wrong. The image
 * never has more than @most bytes, and no striping.
 */
void ceph_observe(const char *image, size_t most);
/*
 * A request begins. Returns a copy of the image's bytes, which the test changes to what the request will
 * leave.
 */
unsigned char *ceph_expect(void);
/* The bytes of a snapshot of the observed image. */
const unsigned char *ceph_observed_snapshot(uint64_t id);
/*
 * Nothing that a client sends behind that many further changes has an effect; -1: no limit. Whether the last
 * limit was reached.
 */
bool ceph_kill_after(int changes);

/* --- Another client that forges objects ----------------------------------------------------------------- */

/* One step of an operation on an object. */
struct ceph_step {
    const char *object;
    /* The method of a class; else "read", or "other". */
    const char *method;
    const unsigned char *input;
    size_t input_length;
    /* What a read or a method that reads has answered; memory of malloc(). */
    unsigned char *bytes;
    size_t length;
    /* 0, or the errno with which the step fails. */
    int error;
};

/*
 * From now on @forge sees each step that reads when it is done, and may change the answer. It sees a step
 * that writes before, and may fail it. It must not call the library. What clients do to locks, maps and
 * journals is no violation any more: they are misled.
 */
void ceph_forge(void (*forge)(struct ceph_step *step));

/* --- Locks ---------------------------------------------------------------------------------------------- */

/* The other client. */
#define CEPH_STRANGER 9999
/* Gives the image's lock to a client, or to nobody (0). */
void ceph_lock_as(const char *image, uint64_t client, const char *cookie, const char *tag);
uint64_t ceph_lock_holder(const char *image);
/* Shuts a client out. */
void ceph_block(uint64_t client);
/* Removes its entry from the blocklist. */
void ceph_unblock(uint64_t client);

/* --- One client is away --------------------------------------------------------------------------------- */

/*
 * Its operations wait, and it answers no notification. Its watches expire after 30 s. A change that it
 * cancels meanwhile is waiting for a socket, and is sent all the same when the client returns.
 */
void ceph_cut_off(uint64_t client);
/* The same, but it hears the notifications when it returns. */
void ceph_freeze(uint64_t client);
void ceph_return(uint64_t client);
/* As with an OSD, a silent watcher delays the reply to a notification until its timeout. */
void ceph_notifications_time_out(bool on);
/* Whether the client keeps itself from using sockets. It is away then, too. */
bool ceph_is_suspended(uint64_t client);

/* --- Objects, in the pool "rbd" and its default namespace ----------------------------------------------- */

/* Fills a range with bytes that depend on @seed and on the position (ceph_byte); makes the object. */
void ceph_fill(const char *object, uint64_t offset, uint64_t bytes, uint64_t seed);
unsigned char ceph_byte(uint64_t position);
/* Puts bytes into an object. */
void ceph_put(const char *object, const void *bytes, size_t length);
/*
 * From now on all bytes that a client sends to be written must be @fine, or it is a violation. Must be quick;
 * NULL: they are.
 */
void ceph_inspect(bool (*fine)(const unsigned char *bytes, size_t length));
/* Removes an object, whatever it has. */
void ceph_remove(const char *object);
/* Its bytes, now or at a snapshot; NULL if it isn't there. Valid until it changes. */
const unsigned char *ceph_bytes(const char *object, size_t *length);
const unsigned char *ceph_bytes_at(const char *object, uint64_t snapshot, size_t *length);
/* How many objects there are. */
unsigned ceph_objects(void);
/* A namespace of the pool. */
void ceph_namespace(const char *name);

/*
 * What was done so far, a line for each operation on an object, in the order in which it was done:
 *
 *     KIND OBJECT OFFSET+LENGTH [SEQ:ID,ID] = ERROR
 *
 * KIND is read, write, write_full, append, zero, truncate, remove, create, stat, assert, exec (then there is
 * the method in place of the range), hint (size and flags in place of the range), notify. The snapshots
 * follow changes, "@ID" reads of a snapshot, "balance" or "localize" reads of replicas, "= ERROR" failures.
 * With the variable QBR_CEPH_TRACE the lines are printed as errors, too.
 */
const char *ceph_log(void);
void ceph_log_clear(void);
/* How often that stands in the log. */
unsigned ceph_log_count(const char *part);
/* Waits until it stands there that often. */
void ceph_wait_for_log(const char *part, unsigned count);

/* --- Clients -------------------------------------------------------------------------------------------- */

/* Live clients; pool handles, completions, operations, replies that nobody has released, and watches. */
unsigned ceph_clients(void);
unsigned ceph_alive(void);
/* What there is now stays, and is meant to. */
void ceph_forget(void);
/* The number of the client that was made last. */
uint64_t ceph_last_client(void);
/* What the client that was made last was told before it connected, a line per call. */
const char *ceph_client_log(void);
/* The value that a setting has for that client now. */
const char *ceph_client_setting(const char *key);
/* A setting of the monitors (ceph config set). */
void ceph_monitor_setting(const char *key, const char *value);
/* A setting of all clients that are made from now on. */
void ceph_setting(const char *key, const char *value);
/* A setting of the configuration files. */
void ceph_configure(const char *key, const char *value);
/* The fsid for all clients that are made from now on; at first 0. They see the same objects. */
void ceph_configure_cluster(unsigned number);
/* A setting of the pool "rbd", or of an image; NULL removes it. Nobody is notified. */
void ceph_pool_setting(const char *key, const char *value);
void ceph_image_setting(const char *image, const char *key, const char *value);
/* What nobody may do; NULL if nobody did. */
const char *ceph_violation(void);

#endif
