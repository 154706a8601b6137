/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * A libgfapi without a network: images live in memory, and tests decide what goes wrong and when.
 *
 * It implements exactly what the archive imports. Unless told otherwise everything succeeds at once, and
 * asynchronous calls call back on a thread of the library. What no client may do to the library (use a closed
 * file, end a client whose files are open, ...) is counted as a violation and not forgiven at the end of a
 * test.
 */
#ifndef QBR_FAKE_GFAPI_H
#define QBR_FAKE_GFAPI_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Everything that can be called. */
enum fake_call {
    FAKE_NEW,
    FAKE_SET_SERVER,
    FAKE_SET_LOGGING,
    FAKE_SET_XLATOR,
    FAKE_INIT,
    FAKE_FINI,
    FAKE_OPEN,
    FAKE_DUP,
    FAKE_CREAT,
    FAKE_CLOSE,
    FAKE_UNLINK,
    FAKE_LSEEK,
    /* Not a call: the moment between the server's answer to a search, or its error, and glfs_lseek's own. */
    FAKE_LSEEK_ANSWER,
    FAKE_STAT,
    FAKE_FSTAT,
    FAKE_PREAD,
    FAKE_FTRUNCATE,
    FAKE_FALLOCATE,
    FAKE_ZEROFILL,
    FAKE_LOCK,
    FAKE_GET_ATTRIBUTE,
    FAKE_SET_ATTRIBUTE,
    /* Reading which calls are under way. */
    FAKE_FRAMES,
    /* The synchronous forms of preadv, pwritev, fsync and discard. */
    FAKE_IN_TURN,
    /* From here on asynchronous. */
    FAKE_PREADV,
    FAKE_PWRITEV,
    FAKE_FSYNC,
    FAKE_DISCARD,
    FAKE_ZEROFILL_ASYNC,
    FAKE_CALLS
};

#define FAKE_FOR_EVER (-1)

/* --- Failing calls: for asynchronous ones, failing to submit -------------------------------------------- */

/* The call fails from now on with @error in errno; 0 is a failure without a reason. */
void fake_fail(enum fake_call call, int error);
/* The call succeeds @skip times, then fails @times times. */
void fake_fail_some(enum fake_call call, int skip, int times, int error);
/* The call succeeds again. */
void fake_pass(enum fake_call call);
/* A failed submission calls back all the same. */
void fake_call_back_after_failed_submission(bool on);

/* --- Waiting -------------------------------------------------------------------------------------------- */

/* Calls of this kind wait at their beginning until the gate is open. */
void fake_close_gate(enum fake_call call);
void fake_open_gate(enum fake_call call);
/* How often the call was made, and how often it ended. */
unsigned fake_count(enum fake_call call);
/* Waits until the call was made @count times. */
void fake_wait_for(enum fake_call call, unsigned count);
/* Waits until no client is left. */
void fake_wait_for_no_volume(void);

/* --- Outcome of asynchronous calls ---------------------------------------------------------------------- */

enum fake_mode {
    /* On a thread of the library. */
    FAKE_ON_THREAD,
    /* Before the submit call returns. */
    FAKE_IN_SUBMIT,
    /* When the test says so. */
    FAKE_WHEN_RELEASED
};
void fake_mode(enum fake_mode mode);
/* The next operation of this kind ends with an error; 0 is a failure without a reason. */
void fake_next_error(enum fake_call call, int error);
/* The next operation moves at most @bytes bytes. */
void fake_next_most(enum fake_call call, size_t bytes);
/* No operation moves more than @bytes bytes. */
void fake_most(size_t bytes);
/* Every operation calls back twice. */
void fake_call_back_twice(bool on);
/* Calls back once more with the operation that ended last. */
void fake_call_back_again(void);

/* Waits until @count operations wait for their release; their number. */
unsigned fake_wait_for_held(unsigned count);
/*
 * Ends the operation that was submitted as the @index-th of those that wait, on the calling thread. False if
 * there is none.
 */
bool fake_release(unsigned index);
void fake_release_all(void);

/* --- Images --------------------------------------------------------------------------------------------- */

#define FAKE_PIECE 4096
/* So many bytes of zeroes need a zerofill: the driver has fewer written as data. */
#define MANY_ZEROES (17 * FAKE_PIECE)

/* Makes an image of @length bytes, all hole. */
void fake_image(const char *path, int64_t length);
/* Fills @bytes bytes with data that depends on the position (fake_byte). */
void fake_image_fill(const char *path, int64_t offset, int64_t bytes);
unsigned char fake_byte(int64_t offset);
/*
 * A rebalance has moved an image. Searches look at its old copy, which is empty, until @calls other calls
 * have asked for something: more than one if the client remembers the first answers.
 */
void fake_image_move(const char *path, unsigned calls);
/* An image's bytes; NULL if there is no such image. */
const unsigned char *fake_image_bytes(const char *path, int64_t *length);
bool fake_image_exists(const char *path);
/* Another host fills a range with one byte, and flushes. */
void fake_image_overwrite(const char *path, int64_t offset, int64_t bytes, int byte);
/* From now on the fake remembers an image as it was at its last fsync. */
void fake_image_has_cache(const char *path);
/* The bricks lose their cache: each piece @i is as at the last fsync if bit @i % 31 of @lost is set. Bit 31
 * stands for the token. Returns whether a byte has changed. */
bool fake_image_lose_cache(const char *path, uint32_t lost);
/* The next write that grows an image with shards fails after its data, and before its length is stored. */
void fake_lose_next_length(void);
/* An image with shards gets an earlier length back, and keeps the bytes behind it. */
void fake_image_lose_length(const char *path, int64_t length);
/*
 * From now on the fake knows what of an image, which is all hole and gets no longer than @size, is on disk.
 * Writes get there when their client syncs or closes the file. If that fails, all that it holds back of the
 * image is lost, and no later call says so.
 */
void fake_image_keep_disk(const char *path, int64_t size);
void fake_image_disk(const char *path, void *bytes, int64_t size);
/* How often the @client-th client has told of lost writes to it. */
unsigned fake_image_losses(const char *path, unsigned client);
/* Opening for writing fails with @error; 0 allows it. */
void fake_image_read_only(int error);
/*
 * From now on writes are acknowledged and held back: searches don't find them until the next fsync or fstat.
 */
void fake_write_behind(bool on);
/* Sector size of the bricks: requests past their cache must be multiples of it. */
void fake_sector(unsigned bytes);
/* Except for reads of a hole, as on ext4. */
void fake_holes_take_any_read(void);

enum fake_seek {
    /* Finds data and holes. */
    FAKE_SEEK_FINDS,
    /* Doesn't know SEEK_DATA. */
    FAKE_SEEK_UNKNOWN,
    /* Takes all for data, the end too. */
    FAKE_SEEK_ALL_DATA,
    /* Answers with an offset before the one asked for. */
    FAKE_SEEK_BEFORE,
    /* Finds data and hole in one place. */
    FAKE_SEEK_SAME,
};
void fake_seek(enum fake_seek behaviour);

/* --- Claims --------------------------------------------------------------------------------------------- */

/* The writers that another host can have. */
enum fake_writer {
    /* Our driver, which allows no other writer. */
    FAKE_SUCCESSOR,
    /* Our driver with share-rw=on. */
    FAKE_SHARER,
    /* QEMU on a mount: it has locks, and no token. */
    FAKE_MOUNT,
    /* QEMU's gluster driver only has the file open. */
    FAKE_C_DRIVER,
};
/* Returns false if a lock refuses the writer. */
bool fake_other_starts(const char *path, enum fake_writer writer);
/* Has @call run after each call for a lock that succeeds; NULL ends that. */
void fake_after_lock(void (*call)(void));
/* The other host has the write locks with which a claim begins, and gets no further. */
void fake_other_begins_claim(const char *path);
/* The other host takes one lock, which has to be free. */
void fake_other_locks(const char *path, int byte, bool is_write);
/* A brick returns with the locks of a writer that was cut off with it. They count as an old connection's. */
void fake_other_returns(const char *path, int holder);
/* The holder that the driver derives from the tokens of the other host. */
#define FAKE_HOLDER (1 << 30)
void fake_other_ends(void);
/* The bricks notice the end of the connections that the clients have given up. */
void fake_drop_old_connections(void);
/* The locks of those connections are on a replica that no search asks. */
void fake_hide_old_locks(void);
/* They are write locks, as if the outage had met the beginning of a claim. */
void fake_leave_write_locks(void);
/* The locks of the clients' present connections, such as "101r 201w". */
const char *fake_locks(const char *path);
/* The clients' locks are gone without a sign, as after a rebalance. */
void fake_forget_locks(void);
/* Nothing says whether another client has a file open. */
void fake_without_hooks(void);

/* --- Clients -------------------------------------------------------------------------------------------- */

/* How many calls each client has under way on its own behalf, as after writes. */
void fake_background(unsigned calls);
/* How the thread was scheduled that has ended the last client. */
int fake_fini_policy(void);
/* Live clients: those made and not ended. */
unsigned fake_volumes(void);
/* Open files; one is open as long as one of its descriptors is. */
unsigned fake_open_files(void);
/* Waits until no file is open. */
void fake_wait_for_no_file(void);
/* What the @index-th client was told before its start, a line per call; "" if there was none. */
const char *fake_volume_log(unsigned index);
/* The connection of all clients so far is lost. */
void fake_break_volumes(void);
/* The volume changes, and the clients get its new volfile. Without @has_new_graph only an option changes. */
void fake_change_volume(bool has_new_graph);
/* The newest graph is connected: the next call of each client switches to it. */
void fake_connect_graph(void);
/* The volume has a second brick without copies. Call it before the first client starts. */
void fake_second_set(void);
/* The volume has shards of 4 MiB. Call it before the first client starts. */
void fake_shards(void);
/* Gluster's own replicate translator misses a replica. Call it before the first client starts. */
void fake_missing_replica(void);
/* All clients say that they have lost their last brick. Their calls still succeed, and their locks stay. */
void fake_disconnect(void);
/*
 * All clients have lost their brick, and their calls fail. With @holds_back they acknowledge writes, and send
 * them at their first call after the outage, unless an fsync has failed before. Without @bricks_notice the
 * locks of the old connections stay until fake_drop_old_connections().
 */
void fake_outage(bool holds_back, bool bricks_notice);
/* All clients have a new connection to their last brick. If that is the only one, it has no locks. */
void fake_reconnect(void);
/* What nobody may do; NULL if nobody did. */
const char *fake_violation(void);

#endif
