/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Files, and the calls on them that wait for their result. */

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>

#include "internal.h"

static struct glfs_fd *files;
static unsigned open_files;
static int read_only_error;
static unsigned background;

/* The client lists its calls in flight in this virtual file. */
#define FRAMES "/.meta/frames"
static struct glfs_fd frames;

bool fake_usable(struct glfs_fd *fd)
{
    if (fd->closed) {
        fake_violate("a file was used after glfs_close");
        return false;
    }
    if (fd->fs->ended) {
        fake_violate("a file was used after glfs_fini");
        return false;
    }
    return true;
}

bool fake_has_operations(const struct glfs *fs)
{
    for (const struct glfs_fd *fd = files; fd; fd = fd->next) {
        if (fd->fs == fs && fd->in_flight) {
            return true;
        }
    }
    return false;
}

/*
 * Where the bricks' file system can't fill a range with zeroes, a brick sets the position of its descriptor
 * and writes there. A search sets it, too.
 */
static void check_position(bool is_disturbed)
{
    if (is_disturbed) {
        fake_violate("zeroes were written beside zeroes or a search: bricks may put them in a wrong place");
    }
}

void fake_begin_move(struct glfs_fd *fd)
{
    check_position(fd->first->moving || fd->first->searches);
    fd->first->moving++;
}

void fake_end_move(struct glfs_fd *fd)
{
    fd->first->moving--;
}

/* With the lock. */
static struct glfs_fd *open_image(struct glfs *fs, struct fake_image *image, int flags)
{
    struct glfs_fd *fd = calloc(1, sizeof(*fd));

    *fd = (struct glfs_fd){
        .next = files, .fs = fs, .image = image, .flags = flags, .first = fd, .descriptors = 1
    };
    files = fd;
    open_files++;
    fs->open_files++;
    return fd;
}

/* What opening gives, and its error in errno; with the lock. */
static struct glfs_fd *try_open(struct glfs *fs, const char *path, int flags, int *error)
{
    struct fake_image *image = fake_find(path);

    *error = 0;
    if (fs->ended) {
        fake_violate("a client was used after glfs_fini");
        *error = EFAULT;
    } else if (fs->broken || fake_is_down()) {
        *error = ENOTCONN;
    } else if ((flags & O_ACCMODE) != O_RDONLY && read_only_error) {
        *error = read_only_error;
    } else if (!image && !(flags & O_CREAT)) {
        *error = ENOENT;
    } else if (image && flags & O_CREAT && flags & O_EXCL) {
        *error = EEXIST;
    }
    if (*error) {
        return NULL;
    }
    if (!image) {
        image = fake_make(path);
    } else if (flags & O_TRUNC) {
        fake_set_length(image, 0);
    }
    return open_image(fs, image, flags);
}

static struct glfs_fd *open_call(enum fake_call call, struct glfs *fs, const char *path, int flags)
{
    struct glfs_fd *fd;
    int error;

    if (!fake_begin(call)) {
        return NULL;
    }
    fake_acquire();
    fd = try_open(fs, path, flags, &error);
    fake_release_lock();
    errno = error;
    return fd;
}

struct glfs_fd *glfs_open(struct glfs *fs, const char *path, int flags)
{
    if (!strcmp(path, FRAMES)) {
        return fake_begin(FAKE_FRAMES) ? &frames : NULL;
    }
    if (!strncmp(path, FAKE_GRAPHS, strlen(FAKE_GRAPHS))) {
        return fake_graph_file(fs, path);
    }
    return open_call(FAKE_OPEN, fs, path, flags);
}

struct glfs_fd *glfs_creat(struct glfs *fs, const char *path, int flags, mode_t mode)
{
    (void)mode;
    return open_call(FAKE_CREAT, fs, path, flags | O_CREAT);
}

struct glfs_fd *glfs_dup(struct glfs_fd *fd)
{
    struct glfs_fd *copy = NULL;

    if (!fake_begin(FAKE_DUP)) {
        return NULL;
    }
    fake_acquire();
    if (fake_usable(fd)) {
        copy = calloc(1, sizeof(*copy));
        *copy = (struct glfs_fd){
            .next = files, .fs = fd->fs, .image = fd->image, .flags = fd->flags, .first = fd->first
        };
        files = copy;
        fd->first->descriptors++;
    }
    fake_release_lock();
    errno = EBADF;
    return copy;
}

int glfs_close(struct glfs_fd *fd)
{
    bool fine;
    int error;

    if (fd == &frames || fd->text) {
        return 0;
    }
    /* The file is gone whatever the answer is. */
    fine = fake_begin(FAKE_CLOSE);
    error = errno;
    fake_acquire();
    if (fake_usable(fd)) {
        if (fd->in_flight) {
            fake_violate("glfs_close was called while operations are in flight");
        }
        fake_end_held_back(!fake_is_down());
        fake_write_back(fd->image, fd->fs, !fine);
        fake_unlock_owner(fd);
        fd->closed = true;
        fd->first->descriptors--;
        if (!fd->first->descriptors) {
            fd->fs->open_files--;
            open_files--;
        }
    }
    fake_release_lock();
    errno = error;
    return fine ? 0 : -1;
}

int glfs_unlink(struct glfs *fs, const char *path)
{
    struct fake_image *image;

    (void)fs;
    if (!fake_begin(FAKE_UNLINK)) {
        return -1;
    }
    fake_acquire();
    image = fake_find(path);
    if (image) {
        fake_unlink(image);
    }
    fake_release_lock();
    errno = ENOENT;
    return image ? 0 : -1;
}

int glfs_stat(struct glfs *fs, const char *path, struct stat *buf)
{
    (void)fs;
    if (!fake_begin(FAKE_STAT)) {
        return -1;
    }
    memset(buf, 0, sizeof(*buf));
    if (!fake_image_exists(path)) {
        errno = ENOENT;
        return -1;
    }
    return 0;
}

bool fake_begin_on(enum fake_call call, struct glfs_fd *fd)
{
    if (!fake_begin(call)) {
        return false;
    }
    fake_acquire();
    if (!fake_usable(fd)) {
        fake_release_lock();
        errno = EBADF;
        return false;
    }
    fake_enter(fd->fs);
    if (fake_is_down()) {
        fake_release_lock();
        errno = ENOTCONN;
        return false;
    }
    fake_end_held_back(true);
    return true;
}

ssize_t fake_end(ssize_t result)
{
    fake_release_lock();
    if (result < 0) {
        errno = -result;
        return -1;
    }
    return result;
}

off_t glfs_lseek(struct glfs_fd *fd, off_t offset, int whence)
{
    off_t found;

    if (!fake_begin_on(FAKE_LSEEK, fd)) {
        return -1;
    }
    if (whence != SEEK_END && offset >= fake_seek_in(fd->image, 0, SEEK_END)) {
        fake_violate("a search began at the end of a file: a dispersed volume may lose writes then");
    }
    check_position(fd->first->moving);
    fd->first->searches++;
    found = fake_seek_in(fd->image, offset, whence);
    if (found >= 0) {
        fd->offset = found;
    }
    fake_release_lock();
    fake_begin(FAKE_LSEEK_ANSWER);
    fake_acquire();
    fd->first->searches--;
    /* The library answers with the position, whoever has moved it meanwhile. */
    return fake_end(found < 0 ? found : fd->offset);
}

int glfs_fstat(struct glfs_fd *fd, struct stat *buf)
{
    if (!fake_begin_on(FAKE_FSTAT, fd)) {
        return -1;
    }
    fake_follow(fd->image);
    fake_show(fd->image);
    memset(buf, 0, sizeof(*buf));
    buf->st_ino = (uintptr_t)fd->image;
    buf->st_size = fake_refresh_length(fd->image);
    buf->st_blocks = fake_allocated(fd->image) / 512;
    return fake_end(0);
}

/* The read itself is under way, too; and a file was opened that nothing was read from. */
static ssize_t read_frames(char *buf, size_t count, off_t offset)
{
    int length;

    if (offset) {
        return 0;
    }
    fake_acquire();
    length = snprintf(
        buf, count,
        "{ \n\t\"Stack\": [\n\t   {\n\t\t\"Frame\": [\n\t\t   {\n\t\t\t\"Xlator\": \"vol-open-behind\",\n"
        "\t\t\t\"Complete\": 0\n\t\t   }\n\t\t]\n\t   }\n\t],\n\t\"Call_Count\": %u\n}",
        background + 2);
    fake_release_lock();
    return length;
}

ssize_t glfs_pread(struct glfs_fd *fd, void *buf, size_t count, off_t offset, int flags,
                   struct glfs_stat *poststat)
{
    struct iovec iov = { .iov_base = buf, .iov_len = count };

    (void)flags;
    (void)poststat;
    if (fd == &frames) {
        return read_frames(buf, count, offset);
    }
    if (fd->text) {
        return offset ? 0 : snprintf(buf, count, "%s", fd->text);
    }
    return fake_begin_on(FAKE_PREAD, fd) ? fake_end(fake_read(fd, &iov, 1, offset, SIZE_MAX)) : -1;
}

ssize_t glfs_preadv(struct glfs_fd *fd, const struct iovec *iov, int count, off_t offset, int flags)
{
    (void)flags;
    return fake_begin_on(FAKE_IN_TURN, fd) ? fake_end(fake_read(fd, iov, count, offset, SIZE_MAX)) : -1;
}

ssize_t glfs_pwritev(struct glfs_fd *fd, const struct iovec *iov, int count, off_t offset, int flags)
{
    (void)flags;
    return fake_begin_on(FAKE_IN_TURN, fd) ? fake_end(fake_write(fd, iov, count, offset, SIZE_MAX)) : -1;
}

int glfs_discard(struct glfs_fd *fd, off_t offset, size_t len)
{
    return fake_begin_on(FAKE_IN_TURN, fd) ? (int)fake_end(fake_punch(fd, offset, len)) : -1;
}

int glfs_fsync(struct glfs_fd *fd, struct glfs_stat *prestat, struct glfs_stat *poststat)
{
    (void)prestat;
    (void)poststat;
    if (!fake_begin_on(FAKE_IN_TURN, fd)) {
        int error = errno;

        fake_acquire();
        fake_end_held_back(false);
        return fake_end(-error);
    }
    fake_sync(fd->image, fd->fs);
    return fake_end(0);
}

int glfs_ftruncate(struct glfs_fd *fd, off_t length, struct glfs_stat *prestat, struct glfs_stat *poststat)
{
    (void)prestat;
    (void)poststat;
    return fake_begin_on(FAKE_FTRUNCATE, fd) ? (int)fake_end(fake_shard_truncate(fd->image, length)) : -1;
}

int glfs_fallocate(struct glfs_fd *fd, int keep_size, off_t offset, size_t len)
{
    (void)keep_size;
    if (!fake_begin_on(FAKE_FALLOCATE, fd)) {
        return -1;
    }
    return fake_end(fake_zero(fd, offset, len));
}

int glfs_zerofill(struct glfs_fd *fd, off_t offset, off_t len)
{
    return fake_begin_on(FAKE_ZEROFILL, fd) ? (int)fake_end(fake_zero(fd, offset, len)) : -1;
}

/* --- For tests ------------------------------------------------------------------------------------------ */

void fake_image_read_only(int error)
{
    fake_acquire();
    read_only_error = error;
    fake_release_lock();
}

void fake_background(unsigned calls)
{
    fake_acquire();
    background = calls;
    fake_release_lock();
}

void fake_wait_for_no_file(void)
{
    fake_acquire();
    while (open_files) {
        pthread_cond_wait(&fake_changed, &fake_lock);
    }
    fake_release_lock();
}

unsigned fake_open_files(void)
{
    unsigned count;

    fake_acquire();
    count = open_files;
    fake_release_lock();
    return count;
}
