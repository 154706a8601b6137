/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The volfile, and the graphs that clients build from it. The volume has one brick, or two. */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/uio.h>

#include "internal.h"

#define REPLICATE \
    "volume vol-replicate\n    type cluster/replicate\n    subvolumes vol-client-3\nend-volume\n"
#define SHARD "volume vol-shard\n    type features/shard\n    option shard-block-size 4MB\nend-volume\n"
#define SECOND "volume vol-client-4\n    type protocol/client\nend-volume\n"

static unsigned changes, newest_graph, connected_graph;
static unsigned session;
static bool has_second_set, has_shards, misses_replica, is_disconnected, is_down, holds_back;

/* The writes that the clients have acknowledged in an outage, in that order. */
static struct held {
    struct held *next;
    struct glfs_fd *fd;
    off_t offset;
    struct iovec data;
} *held;

bool fake_is_down(void)
{
    return is_down;
}

bool fake_has_shards(void)
{
    return has_shards;
}

ssize_t fake_hold_back(struct glfs_fd *fd, const struct iovec *iov, int count, off_t offset)
{
    struct held **last = &held;

    if (!holds_back || count != 1) {
        return -ENOTCONN;
    }
    while (*last) {
        last = &(*last)->next;
    }
    *last = malloc(sizeof(**last) + iov->iov_len);
    **last =
        (struct held){ NULL, fd, offset, { memcpy(*last + 1, iov->iov_base, iov->iov_len), iov->iov_len } };
    return iov->iov_len;
}

void fake_end_held_back(bool sends)
{
    for (struct held *write; (write = held); free(write)) {
        held = write->next;
        if (sends) {
            fake_write(write->fd, &write->data, 1, write->offset, SIZE_MAX);
        }
    }
}

void fake_enter(struct glfs *fs)
{
    if (fs->graph != connected_graph && fake_has_operations(fs)) {
        fake_violate("a graph was switched beside an asynchronous call: the library releases the wrong file");
    }
    if (fs->graph != connected_graph) {
        fake_end_sessions(true);
    }
    fs->graph = connected_graph;
}

ssize_t glfs_get_volfile(struct glfs *fs, void *buf, size_t len)
{
    char text[512];
    size_t length;

    (void)fs;
    fake_acquire();
    length = snprintf(text, sizeof(text),
                      "volume vol-client-3\n    type protocol/client\n    option change %u\nend-volume\n"
                      "%s%s%s",
                      changes, misses_replica ? REPLICATE : "", has_shards ? SHARD : "",
                      has_second_set ? SECOND : "");
    if (len > length) {
        fake_violate("the buffer is longer than the volfile: the library reads beyond its memory");
    }
    pthread_mutex_unlock(&fake_lock);
    if (len == length) {
        memcpy(buf, text, len);
    }
    return len == length ? (ssize_t)len : (ssize_t)(len - length);
}

int glfs_readlink(struct glfs *fs, const char *path, char *buf, size_t bufsiz)
{
    int length;

    (void)path;
    fake_acquire();
    fake_enter(fs);
    length = snprintf(buf, bufsiz, "%u", newest_graph);
    fake_release_lock();
    return length;
}

struct glfs_fd *fake_graph_file(struct glfs *fs, const char *path)
{
    static struct glfs_fd in_use = { .text = "[vol-client-3.priv]\nfd.0.remote_fd = 0\nconnected = 1\n" };
    static struct glfs_fd unused = { .text = "[vol-client-3.priv]\nconnected = 1\n" };
    static struct glfs_fd down = { .text = "[vol-client-3.priv]\nconnected = 0\n" };
    static struct glfs_fd replicas = { .text = "child_up[0] = 1\nchild_up[1] = 1\nchild_up[2] = 0\n" };
    static struct glfs_fd sessions[64];
    static char names[64][4];
    bool is_last = !has_second_set || strstr(path, "vol-client-4");
    struct glfs_fd *fd;

    fake_acquire();
    fake_enter(fs);
    fd = strtoul(path + strlen(FAKE_GRAPHS), NULL, 10) == fs->graph ? &in_use : &unused;
    if (strstr(path, "process-uuid")) {
        unsigned number = ((is_last ? session : 0) + fs->graph) % 64;

        fd = &sessions[number];
        if (!fd->text) {
            snprintf(names[number], sizeof(names[number]), "%u", number);
            fd->text = names[number];
        }
    } else if (strstr(path, "vol-replicate")) {
        fd = &replicas;
    } else if (is_disconnected && is_last) {
        fd = &down;
    }
    fake_release_lock();
    return fd;
}

/* --- For tests ------------------------------------------------------------------------------------------ */

void fake_change_volume(bool has_new_graph)
{
    fake_acquire();
    changes++;
    newest_graph += has_new_graph;
    fake_release_lock();
}

void fake_connect_graph(void)
{
    fake_acquire();
    connected_graph = newest_graph;
    fake_release_lock();
}

void fake_second_set(void)
{
    fake_acquire();
    has_second_set = true;
    fake_release_lock();
}

void fake_shards(void)
{
    fake_acquire();
    has_shards = true;
    fake_release_lock();
}

void fake_missing_replica(void)
{
    fake_acquire();
    misses_replica = true;
    fake_release_lock();
}

void fake_disconnect(void)
{
    fake_acquire();
    is_disconnected = true;
    fake_release_lock();
}

void fake_outage(bool acknowledges, bool bricks_notice)
{
    fake_acquire();
    is_disconnected = is_down = true;
    holds_back = acknowledges;
    fake_end_sessions(bricks_notice);
    fake_release_lock();
}

void fake_reconnect(void)
{
    fake_acquire();
    if (!is_down && !has_second_set) {
        fake_end_sessions(true);
    }
    is_disconnected = is_down = false;
    session++;
    fake_release_lock();
}
