/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Byte locks and the attribute with a writer's token, and another host that uses them. */

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "internal.h"

#define TOKEN "user.qbr.owner"
/* Our hooks answer for this one. */
#define OTHER_CLIENTS "user.qbr.other-clients"
#define OTHER_PID 1234

static struct lock {
    struct lock *next;
    struct fake_image *image;
    /* NULL for the other host, and for a connection that its client has given up. */
    struct glfs *fs;
    uint64_t owner;
    off_t byte;
    short type;
    pid_t pid;
} *locks;
static struct fake_image *opened_by_other;
static bool lacks_hooks, hides_old_locks;
static void (*_Atomic after_lock)(void);

static bool is_own(const struct lock *lock, const struct glfs_fd *fd)
{
    return lock->fs == fd->fs && lock->owner == fd->owner;
}

/* The first lock that keeps @fd, or the other host if that is NULL, from a lock of this type. */
static struct lock *conflict(struct fake_image *image, const struct glfs_fd *fd, off_t byte, short type)
{
    for (struct lock *lock = locks; lock; lock = lock->next) {
        if (lock->image == image && lock->byte == byte && !(fd ? is_own(lock, fd) : lock->pid == OTHER_PID) &&
            (type == F_WRLCK || lock->type == F_WRLCK)) {
            return lock;
        }
    }
    return NULL;
}

static void add(struct lock lock)
{
    struct lock **last = &locks;

    while (*last) {
        last = &(*last)->next;
    }
    *last = malloc(sizeof(lock));
    **last = lock;
}

#define REMOVE_IF(condition)                                                    \
    for (struct lock **link = &locks, *lock; (lock = *link);) {                 \
        if (condition) {                                                        \
            *link = lock->next;                                                 \
            free(lock);                                                         \
        } else {                                                                \
            link = &lock->next;                                                 \
        }                                                                       \
    }

void fake_unlock_owner(struct glfs_fd *fd)
{
    if (!fd->owner) {
        fake_violate("a descriptor has no owner: its close takes that of the thread's last lock");
    }
    REMOVE_IF(lock->image == fd->image && is_own(lock, fd));
}

void fake_end_sessions(bool bricks_notice)
{
    if (bricks_notice) {
        REMOVE_IF(lock->pid != OTHER_PID);
    }
    for (struct lock *lock = locks; lock; lock = lock->next) {
        lock->fs = NULL;
    }
}

int glfs_fd_set_lkowner(struct glfs_fd *fd, void *data, int len)
{
    fake_acquire();
    memcpy(&fd->owner, data, (size_t)len < sizeof(fd->owner) ? (size_t)len : sizeof(fd->owner));
    fake_release_lock();
    return 0;
}

static int posix_lock(struct glfs_fd *fd, int cmd, struct flock *flock)
{
    struct lock *other;

    if (!fake_begin_on(FAKE_LOCK, fd)) {
        return -1;
    }
    other = conflict(fd->image, fd, flock->l_start, flock->l_type);
    if (cmd == F_GETLK) {
        other = other && hides_old_locks && !other->fs && other->pid != OTHER_PID ? NULL : other;
        flock->l_type = other ? other->type : F_UNLCK;
        /* As our hooks report a lock on a minority of the bricks. */
        flock->l_len = other && !other->fs && other->pid != OTHER_PID && !lacks_hooks ? -1 : flock->l_len;
        flock->l_pid = other ? other->pid : flock->l_pid;
        return fake_end(0);
    }
    if (other && flock->l_type != F_UNLCK) {
        return fake_end(-EAGAIN);
    }
    REMOVE_IF(lock->image == fd->image && is_own(lock, fd) &&
              (!flock->l_len || lock->byte == flock->l_start));
    if (flock->l_type != F_UNLCK) {
        add((struct lock){ NULL, fd->image, fd->fs, fd->owner, flock->l_start, flock->l_type, flock->l_pid });
    }
    return fake_end(0);
}

int glfs_posix_lock(struct glfs_fd *fd, int cmd, struct flock *flock)
{
    int ret = posix_lock(fd, cmd, flock);
    void (*call)(void) = after_lock;

    if (!ret && call) {
        call();
    }
    return ret;
}

ssize_t glfs_fgetxattr(struct glfs_fd *fd, const char *name, void *value, size_t size)
{
    const char *text = "";

    if (!fake_begin_on(FAKE_GET_ATTRIBUTE, fd)) {
        return -1;
    }
    if (!strcmp(name, TOKEN)) {
        text = fake_token(fd->image);
    } else if (!strcmp(name, OTHER_CLIENTS) && !lacks_hooks) {
        text = opened_by_other == fd->image ? "1" : "0";
    }
    if (strlen(text) > size) {
        return fake_end(-ERANGE);
    }
    memcpy(value, text, strlen(text));
    return fake_end(*text ? (ssize_t)strlen(text) : -ENODATA);
}

ssize_t glfs_flistxattr(struct glfs_fd *fd, void *value, size_t size)
{
    if (!fake_begin_on(FAKE_GET_ATTRIBUTE, fd)) {
        return -1;
    }
    return fake_end(*fake_token(fd->image) ? snprintf(value, size, TOKEN) + 1 : 0);
}

int glfs_fsetxattr(struct glfs_fd *fd, const char *name, const void *value, size_t size, int flags)
{
    (void)flags;
    if (!fake_begin_on(FAKE_SET_ATTRIBUTE, fd)) {
        return -1;
    }
    if (strcmp(name, TOKEN) || size >= TOKEN_SIZE) {
        return fake_end(-ENOTSUP);
    }
    snprintf(fake_token(fd->image), TOKEN_SIZE, "%.*s", (int)size, (const char *)value);
    return fake_end(0);
}

/* --- For tests ------------------------------------------------------------------------------------------ */

void fake_after_lock(void (*call)(void))
{
    after_lock = call;
}

bool fake_other_starts(const char *path, enum fake_writer writer)
{
    static unsigned claims;
    bool is_alone = writer != FAKE_SHARER, is_free;
    struct fake_image *image;

    fake_acquire();
    image = fake_find(path);
    is_free = writer == FAKE_C_DRIVER ||
              (!conflict(image, NULL, 201, F_WRLCK) &&
               !conflict(image, NULL, 101, is_alone ? F_WRLCK : F_RDLCK));
    if (is_free) {
        opened_by_other = image;
    }
    for (off_t byte = 101; is_free && writer != FAKE_C_DRIVER && byte <= (is_alone ? 201 : 101);
         byte += 100) {
        add((struct lock){ .image = image, .byte = byte, .type = F_RDLCK, .pid = OTHER_PID });
    }
    if (is_free && (writer == FAKE_SUCCESSOR || writer == FAKE_SHARER)) {
        snprintf(fake_token(image), TOKEN_SIZE, "%s:0:%u", is_alone ? "alone" : "shared", ++claims);
        fake_sync_token(image);
    }
    fake_release_lock();
    return is_free;
}

void fake_other_ends(void)
{
    fake_acquire();
    opened_by_other = NULL;
    REMOVE_IF(lock->pid == OTHER_PID);
    fake_release_lock();
}

const char *fake_locks(const char *path)
{
    static char text[256];
    size_t length = 0;

    fake_acquire();
    text[0] = 0;
    for (off_t byte = 101; byte <= 201; byte += 100) {
        for (struct lock *lock = locks; lock; lock = lock->next) {
            if (lock->image == fake_find(path) && lock->byte == byte && lock->fs) {
                length += snprintf(text + length, sizeof(text) - length, "%s%d%c", length ? " " : "",
                                   (int)byte,
                                   lock->type == F_RDLCK ? 'r' : 'w');
            }
        }
    }
    fake_release_lock();
    return text;
}

void fake_forget_locks(void)
{
    fake_acquire();
    fake_end_sessions(true);
    fake_release_lock();
}

void fake_drop_old_connections(void)
{
    fake_acquire();
    REMOVE_IF(!lock->fs && lock->pid != OTHER_PID);
    fake_release_lock();
}

void fake_hide_old_locks(void)
{
    fake_acquire();
    hides_old_locks = true;
    fake_release_lock();
}

void fake_leave_write_locks(void)
{
    fake_acquire();
    for (struct lock *lock = locks; lock; lock = lock->next) {
        lock->type = lock->fs ? lock->type : F_WRLCK;
    }
    fake_release_lock();
}

void fake_other_returns(const char *path, int holder)
{
    fake_acquire();
    for (off_t byte = 101; byte <= 201; byte += 100) {
        add((struct lock){ .image = fake_find(path), .byte = byte, .type = F_RDLCK, .pid = holder });
    }
    fake_release_lock();
}

void fake_other_begins_claim(const char *path)
{
    fake_acquire();
    for (off_t byte = 101; byte <= 201; byte += 100) {
        add((struct lock){ .image = fake_find(path), .byte = byte, .type = F_WRLCK, .pid = OTHER_PID });
    }
    fake_release_lock();
}

void fake_without_hooks(void)
{
    fake_acquire();
    lacks_hooks = true;
    fake_release_lock();
}

void fake_other_locks(const char *path, int byte, bool is_write)
{
    short type = is_write ? F_WRLCK : F_RDLCK;

    fake_acquire();
    if (conflict(fake_find(path), NULL, byte, type)) {
        fake_violate("the other host has a lock that the bricks would refuse");
    }
    add((struct lock){ .image = fake_find(path), .byte = byte, .type = type, .pid = OTHER_PID });
    fake_release_lock();
}
