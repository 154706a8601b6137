/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Images in memory. */

#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/uio.h>

#include "internal.h"

/* Room that every image has; address space only, as long as nothing is written. */
#define ROOM (256 << 20)
#define PIECES (ROOM / FAKE_PIECE)

struct fake_image {
    struct fake_image *next;
    char *path;
    bool unlinked;
    off_t length;
    /* With shards: by how much the client takes the file for longer. It adds only later growth to @length. */
    off_t unrecorded;
    char token[TOKEN_SIZE];
    /* The image at its last fsync, after fake_image_has_cache(). */
    struct {
        unsigned char *bytes;
        off_t length;
        char token[TOKEN_SIZE];
    } synced;
    unsigned char *bytes;
    /* How many of the bytes can be accessed: leak checkers look at all that can. */
    off_t open;
    /* Which pieces are data; the others are hole, and their bytes are zero. */
    bool data[PIECES];
    /* Which will be, once they are written back. */
    bool held_back[PIECES];
    bool holds_back;
    /* How many calls it takes until searches look at it and not at an old copy. */
    unsigned moved;
    /* NULL: nobody wants to know. */
    struct fake_disk *disk;
};

static struct fake_image *images;
static unsigned sector = 512;
static enum fake_seek seek_behaviour;
static bool write_behind;
static bool holes_take_any_read;
static bool loses_length;

/* --- With the lock -------------------------------------------------------------------------------------- */

struct fake_image *fake_find(const char *path)
{
    struct fake_image *image;

    for (image = images; image; image = image->next) {
        if (!image->unlinked && !strcmp(image->path, path)) {
            return image;
        }
    }
    return NULL;
}

struct fake_image *fake_make(const char *path)
{
    struct fake_image *image = calloc(1, sizeof(*image));

    image->path = strdup(path);
    image->bytes = mmap(NULL, ROOM, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (image->bytes == MAP_FAILED) {
        abort();
    }
    image->next = images;
    images = image;
    return image;
}

/* Makes the bytes up to @end accessible. */
static void make_room(struct fake_image *image, off_t end)
{
    end = (end + FAKE_PIECE - 1) / FAKE_PIECE * FAKE_PIECE;
    if (end > image->open) {
        if (mprotect(image->bytes, end, PROT_READ | PROT_WRITE)) {
            abort();
        }
        image->open = end;
    }
}

static void set(bool *pieces, off_t offset, off_t bytes, bool value)
{
    off_t piece;

    for (piece = offset / FAKE_PIECE; piece * FAKE_PIECE < offset + bytes; piece++) {
        pieces[piece] = value;
    }
}

static void mark(struct fake_image *image, off_t offset, off_t bytes, bool data)
{
    set(image->data, offset, bytes, data);
}

/* Searches find what was held back. */
void fake_show(struct fake_image *image)
{
    off_t piece;

    for (piece = 0; image->holds_back && piece < PIECES; piece++) {
        image->data[piece] |= image->held_back[piece];
        image->held_back[piece] = false;
    }
    image->holds_back = false;
}

void fake_write_back(struct fake_image *image, const struct glfs *fs, bool is_lost)
{
    fake_show(image);
    fake_disk_settle(image->disk, fs, image->bytes, is_lost);
}

void fake_sync_token(struct fake_image *image)
{
    strcpy(image->synced.token, image->token);
}

static void remember(struct fake_image *image)
{
    image->synced.bytes = realloc(image->synced.bytes, image->open + 1);
    image->synced.length = image->open;
    memcpy(image->synced.bytes, image->bytes, image->open);
    fake_sync_token(image);
}

void fake_sync(struct fake_image *image, const struct glfs *fs)
{
    fake_write_back(image, fs, false);
    if (image->synced.bytes) {
        remember(image);
    }
}

/* Grows the file for a change that ends at @end; -errno if the length is not stored. */
static int grow(struct fake_image *image, off_t end)
{
    off_t growth = end - image->length - image->unrecorded;

    if (growth > 0 && fake_has_shards() && loses_length) {
        loses_length = false;
        image->unrecorded += growth;
        return -EIO;
    }
    image->length += growth > 0 ? growth : 0;
    return 0;
}

/* Zeroes bytes; of a hole they are zero already, and are left untouched to save memory. */
static void clear(struct fake_image *image, off_t offset, off_t bytes)
{
    while (bytes > 0) {
        off_t part = FAKE_PIECE - offset % FAKE_PIECE;

        if (part > bytes) {
            part = bytes;
        }
        if (image->data[offset / FAKE_PIECE]) {
            memset(image->bytes + offset, 0, part);
        }
        offset += part;
        bytes -= part;
    }
}

int fake_set_length(struct fake_image *image, off_t length)
{
    off_t first;

    if (length < 0) {
        return -EINVAL;
    }
    if (length > ROOM) {
        return -EFBIG;
    }
    fake_show(image);
    if (length < image->length) {
        clear(image, length, image->length - length);
        first = (length + FAKE_PIECE - 1) / FAKE_PIECE * FAKE_PIECE;
        if (first < image->length) {
            mark(image, first, image->length - first, false);
        }
        fake_disk_put(image->disk, image->bytes, length, image->length - length);
    }
    image->length = length;
    image->unrecorded = 0;
    make_room(image, length);
    return 0;
}

static bool misaligned(struct glfs_fd *fd, off_t offset, size_t bytes)
{
    return fd->flags & O_DIRECT && (offset % sector || bytes % sector);
}

static size_t total(const struct iovec *iov, int count)
{
    size_t bytes = 0;
    int i;

    for (i = 0; i < count; i++) {
        bytes += iov[i].iov_len;
    }
    return bytes;
}

ssize_t fake_read(struct glfs_fd *fd, const struct iovec *iov, int count, off_t offset, size_t most)
{
    struct fake_image *image = fd->image;
    size_t done = 0, rest;
    int i;

    fake_follow(image);
    if (misaligned(fd, offset, total(iov, count)) &&
        !(holes_take_any_read && offset < ROOM && !image->data[offset / FAKE_PIECE])) {
        return -EINVAL;
    }
    rest = offset < image->length + image->unrecorded ? image->length + image->unrecorded - offset : 0;
    if (rest > most) {
        rest = most;
    }
    for (i = 0; i < count && rest; i++) {
        size_t part = iov[i].iov_len < rest ? iov[i].iov_len : rest;

        memcpy(iov[i].iov_base, image->bytes + offset + done, part);
        done += part;
        rest -= part;
    }
    return done;
}

ssize_t fake_write(struct glfs_fd *fd, const struct iovec *iov, int count, off_t offset, size_t most)
{
    struct fake_image *image = fd->image;
    size_t done = 0, rest = total(iov, count);
    int i;

    fake_follow(image);
    if ((fd->flags & O_ACCMODE) == O_RDONLY) {
        return -EBADF;
    }
    if (misaligned(fd, offset, rest)) {
        return -EINVAL;
    }
    if (rest > most) {
        rest = most;
    }
    if (offset > ROOM || rest > (size_t)(ROOM - offset)) {
        return -ENOSPC;
    }
    if (rest) {
        make_room(image, offset + rest);
        set(write_behind ? image->held_back : image->data, offset, rest, true);
        image->holds_back |= write_behind;
        fake_disk_owe(image->disk, fd->fs, offset, rest);
    }
    for (i = 0; i < count && rest; i++) {
        size_t part = iov[i].iov_len < rest ? iov[i].iov_len : rest;

        memcpy(image->bytes + offset + done, iov[i].iov_base, part);
        done += part;
        rest -= part;
    }
    return grow(image, offset + done) ?: (ssize_t)done;
}

int fake_zero(struct glfs_fd *fd, off_t offset, off_t bytes)
{
    struct fake_image *image = fd->image;

    if (offset > ROOM || bytes > ROOM - offset) {
        return -ENOSPC;
    }
    if (bytes) {
        make_room(image, offset + bytes);
        fake_show(image);
        clear(image, offset, bytes);
        mark(image, offset, bytes, true);
        fake_disk_put(image->disk, image->bytes, offset, bytes);
    }
    return grow(image, offset + bytes);
}

int fake_punch(struct glfs_fd *fd, off_t offset, off_t bytes)
{
    off_t end = offset + bytes < fd->image->length ? offset + bytes : fd->image->length;
    off_t first = (offset + FAKE_PIECE - 1) / FAKE_PIECE * FAKE_PIECE;

    if (offset < end) {
        fake_show(fd->image);
        clear(fd->image, offset, end - offset);
        fake_disk_put(fd->image->disk, fd->image->bytes, offset, end - offset);
        if (first + FAKE_PIECE <= end) {
            mark(fd->image, first, (end - first) / FAKE_PIECE * FAKE_PIECE, false);
        }
    }
    return 0;
}

static off_t next_piece(struct fake_image *image, off_t offset, bool data)
{
    off_t at = offset;

    while (at < image->length && image->data[at / FAKE_PIECE] != data) {
        at = (at / FAKE_PIECE + 1) * FAKE_PIECE;
    }
    if (at < image->length) {
        return at;
    }
    return data ? -ENXIO : image->length;
}

off_t fake_seek_in(struct fake_image *image, off_t offset, int whence)
{
    if (whence == SEEK_END) {
        return image->length + offset;
    }
    if (image->moved) {
        return -ENXIO;
    }
    if (seek_behaviour == FAKE_SEEK_UNKNOWN) {
        return -EINVAL;
    }
    if (seek_behaviour == FAKE_SEEK_ALL_DATA) {
        return whence == SEEK_DATA ? offset : image->length;
    }
    if (offset >= image->length) {
        return -ENXIO;
    }
    if (seek_behaviour == FAKE_SEEK_BEFORE) {
        return offset > 0 ? offset - 1 : 0;
    }
    if (seek_behaviour == FAKE_SEEK_SAME) {
        return offset;
    }
    return next_piece(image, offset, whence == SEEK_DATA);
}

off_t fake_allocated(struct fake_image *image)
{
    off_t piece, bytes = 0;

    for (piece = 0; piece < PIECES; piece++) {
        bytes += image->data[piece] ? FAKE_PIECE : 0;
    }
    return bytes;
}

char *fake_token(struct fake_image *image)
{
    return image->token;
}

off_t fake_refresh_length(struct fake_image *image)
{
    image->unrecorded = 0;
    return image->length;
}

void fake_follow(struct fake_image *image)
{
    if (image->moved) {
        image->moved--;
    }
}

void fake_unlink(struct fake_image *image)
{
    image->unlinked = true;
}

/* --- For tests ------------------------------------------------------------------------------------------ */

void fake_image(const char *path, int64_t length)
{
    fake_acquire();
    fake_set_length(fake_make(path), length);
    fake_release_lock();
}

unsigned char fake_byte(int64_t offset)
{
    /* Never zero, and different in neighbouring sectors. */
    return offset % 251 + offset / 512 % 4 + 1;
}

void fake_image_fill(const char *path, int64_t offset, int64_t bytes)
{
    struct fake_image *image;
    int64_t at;

    fake_acquire();
    image = fake_find(path);
    mark(image, offset, bytes, true);
    for (at = offset; at < offset + bytes; at++) {
        image->bytes[at] = fake_byte(at);
    }
    fake_release_lock();
}

void fake_image_move(const char *path, unsigned calls)
{
    fake_acquire();
    fake_find(path)->moved = calls;
    fake_release_lock();
}

const unsigned char *fake_image_bytes(const char *path, int64_t *length)
{
    struct fake_image *image;

    fake_acquire();
    image = fake_find(path);
    if (image && length) {
        *length = image->length;
    }
    fake_release_lock();
    return image ? image->bytes : NULL;
}

bool fake_image_exists(const char *path)
{
    return fake_image_bytes(path, NULL);
}

void fake_image_overwrite(const char *path, int64_t offset, int64_t bytes, int byte)
{
    struct fake_image *image;

    fake_acquire();
    image = fake_find(path);
    make_room(image, offset + bytes);
    mark(image, offset, bytes, true);
    memset(image->bytes + offset, byte, bytes);
    if (image->synced.bytes) {
        int64_t growth = offset + bytes - image->synced.length;

        if (growth > 0) {
            image->synced.bytes = realloc(image->synced.bytes, offset + bytes);
            memset(image->synced.bytes + image->synced.length, 0, growth);
            image->synced.length += growth;
        }
        memset(image->synced.bytes + offset, byte, bytes);
    }
    fake_release_lock();
}

void fake_image_has_cache(const char *path)
{
    fake_acquire();
    remember(fake_find(path));
    fake_release_lock();
}

bool fake_image_lose_cache(const char *path, uint32_t lost)
{
    static const unsigned char zeroes[FAKE_PIECE];
    struct fake_image *image;
    bool has_changed = false;

    fake_acquire();
    image = fake_find(path);
    for (off_t at = 0; at < image->open; at += FAKE_PIECE) {
        const unsigned char *old = at < image->synced.length ? image->synced.bytes + at : zeroes;

        if (lost >> at / FAKE_PIECE % 31 & 1 && memcmp(image->bytes + at, old, FAKE_PIECE)) {
            memcpy(image->bytes + at, old, FAKE_PIECE);
            image->data[at / FAKE_PIECE] = has_changed = true;
        }
    }
    if (lost >> 31) {
        strcpy(image->token, image->synced.token);
    }
    remember(image);
    fake_release_lock();
    return has_changed;
}

void fake_lose_next_length(void)
{
    fake_acquire();
    loses_length = true;
    fake_release_lock();
}

void fake_image_lose_length(const char *path, int64_t length)
{
    fake_acquire();
    fake_find(path)->length = length;
    fake_release_lock();
}

void fake_image_keep_disk(const char *path, int64_t size)
{
    fake_acquire();
    fake_find(path)->disk = fake_disk_new(size);
    fake_release_lock();
}

void fake_image_disk(const char *path, void *bytes, int64_t size)
{
    fake_acquire();
    fake_disk_read(fake_find(path)->disk, bytes, size);
    fake_release_lock();
}

unsigned fake_image_losses(const char *path, unsigned client)
{
    unsigned count;

    fake_acquire();
    count = fake_disk_losses(fake_find(path)->disk, client);
    fake_release_lock();
    return count;
}

void fake_write_behind(bool on)
{
    fake_acquire();
    write_behind = on;
    fake_release_lock();
}

void fake_sector(unsigned bytes)
{
    fake_acquire();
    sector = bytes;
    fake_release_lock();
}

void fake_holes_take_any_read(void)
{
    fake_acquire();
    holes_take_any_read = true;
    fake_release_lock();
}

void fake_seek(enum fake_seek behaviour)
{
    fake_acquire();
    seek_behaviour = behaviour;
    fake_release_lock();
}

/* The client caches the new size first, and then adds the difference to the size on the bricks. */
int fake_shard_truncate(struct fake_image *image, off_t length)
{
    off_t delta = length - image->length - image->unrecorded;

    if (!fake_has_shards()) {
        return fake_set_length(image, length);
    }
    if (delta > 0 && loses_length) {
        loses_length = false;
        image->unrecorded += delta;
        return -ENOTCONN;
    }
    if (image->unrecorded) {
        image->length += delta;
        image->unrecorded = length - image->length;
        return 0;
    }
    return fake_set_length(image, length);
}
