/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What the parts of the fake library share. One lock protects all of it. */
#ifndef QBR_FAKE_GFAPI_INTERNAL_H
#define QBR_FAKE_GFAPI_INTERNAL_H

#include <errno.h>
#include <pthread.h>
#include <sys/types.h>

#include <glusterfs/api/glfs.h>

#include "fake.h"

#define LOG_SIZE 2048
#define TOKEN_SIZE 80

struct fake_image;
struct fake_disk;

struct glfs {
    struct glfs *next;
    /* In the order in which they were made. */
    unsigned number;
    char log[LOG_SIZE];
    bool ended;
    bool broken;
    unsigned open_files;
    /* The number of the graph in use. */
    unsigned graph;
};

/* Never freed: a use after close is to be noticed. */
struct glfs_fd {
    struct glfs_fd *next;
    struct glfs *fs;
    struct fake_image *image;
    /* The content, if it is a virtual file that never changes. */
    const char *text;
    int flags;
    /* Of its locks. */
    uint64_t owner;
    /* The position, which a search moves, and the end of every read and write. */
    off_t offset;
    /* The descriptor that the file was opened with, which counts all that it has. */
    struct glfs_fd *first;
    unsigned descriptors;
    /* Calls under way that may move the position of the bricks' descriptor, which all of them share. */
    unsigned moving, searches;
    bool closed;
    unsigned in_flight;
};

extern pthread_mutex_t fake_lock;
extern pthread_cond_t fake_changed;

void fake_acquire(void);
void fake_release_lock(void);

/*
 * Begins a call: counts it, waits at its gate, and decides whether it fails (then errno is set and the answer
 * is false).
 * Without the lock.
 */
bool fake_begin(enum fake_call call);
/* With the lock. */
void fake_violate(const char *what);
/* Whether a file may be used; with the lock. */
bool fake_usable(struct glfs_fd *fd);

/* Begins a call on a file; with the lock if it answers true. */
bool fake_begin_on(enum fake_call call, struct glfs_fd *fd);
/* Ends it with a result or -errno. */
ssize_t fake_end(ssize_t result);

/* Locks; with the lock. */
void fake_unlock_owner(struct glfs_fd *fd);
void fake_end_sessions(bool bricks_notice);

/* Outages; with the lock. */
bool fake_is_down(void);
bool fake_has_shards(void);
/* The result of a write in an outage. */
ssize_t fake_hold_back(struct glfs_fd *fd, const struct iovec *iov, int count, off_t offset);
/* Sends the writes that were held back in an outage, or drops them. */
void fake_end_held_back(bool sends);

/* Whether an asynchronous call of a client is in flight; with the lock. */
bool fake_has_operations(const struct glfs *fs);

#define FAKE_GRAPHS "/.meta/graphs/"
/* A call enters a client, and may switch its graph; with the lock. */
void fake_enter(struct glfs *fs);
/* Opens a virtual file below FAKE_GRAPHS; without the lock. */
struct glfs_fd *fake_graph_file(struct glfs *fs, const char *path);

/* Zeroes are being written, or something is searched; with the lock. */
void fake_begin_move(struct glfs_fd *fd);
void fake_end_move(struct glfs_fd *fd);

/* Images; with the lock. */
struct fake_image *fake_find(const char *path);
struct fake_image *fake_make(const char *path);
void fake_unlink(struct fake_image *image);
/* A call that is no search may tell the client that the image has moved. */
void fake_show(struct fake_image *image);
void fake_follow(struct fake_image *image);
off_t fake_allocated(struct fake_image *image);
/* The value of the attribute, in a buffer of TOKEN_SIZE bytes. */
char *fake_token(struct fake_image *image);
void fake_sync_token(struct fake_image *image);
/* The length on the bricks, which replaces the one that the client has cached. */
off_t fake_refresh_length(struct fake_image *image);

/* Work on images; with the lock, -errno on failure. */
/* A client writes back what it holds back of an image, or has lost it and says so. */
void fake_write_back(struct fake_image *image, const struct glfs *fs, bool is_lost);
/* The same, by an fsync that succeeds. */
void fake_sync(struct fake_image *image, const struct glfs *fs);
int fake_set_length(struct fake_image *image, off_t length);
/* The same for a truncate, which may have shards. */
int fake_shard_truncate(struct fake_image *image, off_t length);
off_t fake_seek_in(struct fake_image *image, off_t offset, int whence);
ssize_t fake_read(struct glfs_fd *fd, const struct iovec *iov, int count, off_t offset, size_t most);
ssize_t fake_write(struct glfs_fd *fd, const struct iovec *iov, int count, off_t offset, size_t most);
int fake_zero(struct glfs_fd *fd, off_t offset, off_t bytes);
int fake_punch(struct glfs_fd *fd, off_t offset, off_t bytes);

/*
 * The disks of an image that keeps them (fake_image_keep_disk); else NULL, and nothing happens. With the
 * lock.
 */
struct fake_disk *fake_disk_new(off_t size);
/* A client has acknowledged a write and holds it back. */
void fake_disk_owe(struct fake_disk *disk, const struct glfs *fs, off_t offset, off_t bytes);
/* A range of the image, whose bytes are @image, is written by all. */
void fake_disk_put(struct fake_disk *disk, const unsigned char *image, off_t offset, off_t bytes);
/* What a client holds back is written, or lost. */
void fake_disk_settle(struct fake_disk *disk, const struct glfs *fs, const unsigned char *image,
                      bool is_lost);
void fake_disk_read(const struct fake_disk *disk, void *bytes, off_t size);
unsigned fake_disk_losses(const struct fake_disk *disk, unsigned client);

#endif
