/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The volfile, and the graphs that clients build from it. The volume has one brick. */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "internal.h"

#define REPLICATE \
    "volume vol-replicate\n    type cluster/replicate\n    subvolumes vol-client-3\nend-volume\n"
#define SHARD "volume vol-shard\n    type features/shard\n    option shard-block-size 4MB\nend-volume\n"
#define UTIME "volume vol-utime\n    type features/utime\nend-volume\n"

static unsigned changes, newest_graph, connected_graph;
static unsigned session;
static bool dates_writes, has_shards, misses_replica, is_disconnected;

void fake_enter(struct glfs *fs)
{
    if (fs->graph != connected_graph && fake_has_operations(fs)) {
        fake_violate("a graph was switched beside an asynchronous call: the library releases the wrong file");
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
                      dates_writes ? UTIME : "");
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
    static struct glfs_fd sessions[] = { { .text = "0" }, { .text = "1" }, { .text = "2" }, { .text = "3" } };
    struct glfs_fd *fd;

    fake_acquire();
    fake_enter(fs);
    fd = strtoul(path + strlen(FAKE_GRAPHS), NULL, 10) == fs->graph ? &in_use : &unused;
    if (strstr(path, "process-uuid")) {
        fd = &sessions[(session + fs->graph) % 4];
    } else if (strstr(path, "vol-replicate")) {
        fd = &replicas;
    } else if (is_disconnected) {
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

void fake_date_writes(void)
{
    fake_acquire();
    dates_writes = true;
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

void fake_reconnect(void)
{
    fake_acquire();
    is_disconnected = false;
    session++;
    fake_release_lock();
}
