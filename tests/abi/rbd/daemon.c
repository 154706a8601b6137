/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
#include "daemon.h"

#include <dirent.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include "rbd.h"

enum { REGISTER = 0x11, READ, REGISTER_REPLY, READ_REPLY, READ_RADOS };

static char folder[] = "/tmp/qbr-daemon-XXXXXX";
static struct sockaddr_un address = { .sun_family = AF_UNIX };
static int listener;
static pthread_t thread;
static atomic_int mode;
static atomic_uint requests;
static pthread_mutex_t disk = PTHREAD_MUTEX_INITIALIZER;

/* The linker puts the one in the place of the other (--wrap). Only the archive calls it. */
int __real_open64(const char *path, int flags, mode_t permissions);
int __wrap_open64(const char *path, int flags, mode_t permissions);

int __wrap_open64(const char *path, int flags, mode_t permissions)
{
    if (!strncmp(path, folder, strlen(folder))) {
        pthread_mutex_lock(&disk);
        pthread_mutex_unlock(&disk);
    }
    return __real_open64(path, flags, permissions);
}

void daemon_disk_hangs(bool on)
{
    (on ? pthread_mutex_lock : pthread_mutex_unlock)(&disk);
}

static void reply(int fd, uint16_t type, const char *path)
{
    unsigned char message[600] = { 2, 1 };
    uint32_t length = path ? strlen(path) : 0, size = 10 + (path ? 4 + length : 0);

    memcpy(message + 2, &size, 4);
    memcpy(message + 6, &type, 2);
    memcpy(message + 16, &length, 4);
    memcpy(message + 20, path ? path : "", length);
    send(fd, message, 6 + size, MSG_NOSIGNAL);
}

static void write_file(const char *path, const unsigned char *bytes, size_t length, unsigned char flip)
{
    FILE *file = fopen(path, "wx");
    size_t i;

    for (i = 0; file && i < length; i++) {
        putc_unlocked(bytes[i] ^ (i ? 0 : flip), file);
    }
    CHECK(!file || !fclose(file));
}

/* @body: type, sequence number, offset, length, pool, snapshot, name, namespace, size. */
static void serve_read(int fd, const unsigned char *body)
{
    enum daemon_mode now = mode;
    uint64_t pool, snapshot;
    uint32_t name_length;
    const unsigned char *bytes;
    char name[200], path[400];
    size_t length, i;

    memcpy(&pool, body + 26, 8);
    memcpy(&snapshot, body + 34, 8);
    memcpy(&name_length, body + 42, 4);
    snprintf(name, sizeof(name), "%.*s", (int)name_length, body + 46);
    snprintf(path, sizeof(path), "%s/:%llu:%llu:%s%s", folder, (unsigned long long)pool,
             (unsigned long long)snapshot, name, now == DAEMON_OTHER_FILE ? "0" : "");
    bytes = ceph_bytes_at(name, snapshot, &length);
    requests++;
    switch (bytes ? now : DAEMON_HOLES) {
    case DAEMON_COLD:
        reply(fd, READ_RADOS, NULL);
        return;
    case DAEMON_HOLES:
        reply(fd, READ_REPLY, "");
        return;
    case DAEMON_KILLED:
        shutdown(fd, SHUT_RDWR);
        return;
    case DAEMON_NONSENSE:
        for (i = 0; i < sizeof(path); i++) {
            path[i] = random();
        }
        send(fd, path, sizeof(path), MSG_NOSIGNAL);
        return;
    case DAEMON_SILENT:
        return;
    case DAEMON_NO_FILE:
        unlink(path);
        break;
    case DAEMON_PIPE:
        mkfifo(path, 0600);
        break;
    default:
        write_file(path, bytes, now == DAEMON_SHORT_FILE ? length / 2 : length,
                   now == DAEMON_OTHER_FILE || now == DAEMON_WRONG_BYTE);
        break;
    }
    reply(fd, READ_REPLY, path);
}

static void *serve(void *opaque)
{
    unsigned char header[6], body[500];
    uint32_t size;
    int fd;

    while ((fd = accept(listener, NULL, NULL)) >= 0) {
        while (recv(fd, header, 6, MSG_WAITALL) == 6) {
            memcpy(&size, header + 2, 4);
            CHECK(header[0] == 2 && header[1] == 1 && size <= sizeof(body));
            CHECK_INT(recv(fd, body, size, MSG_WAITALL), size);
            if (body[0] == REGISTER) {
                reply(fd, REGISTER_REPLY, NULL);
            } else {
                CHECK_INT(body[0], READ);
                serve_read(fd, body);
            }
        }
        close(fd);
    }
    return opaque;
}

void daemon_start(enum daemon_mode first)
{
    CHECK(mkdtemp(folder));
    snprintf(address.sun_path, sizeof(address.sun_path), "%s/socket", folder);
    listener = socket(AF_UNIX, SOCK_STREAM, 0);
    CHECK(!bind(listener, (struct sockaddr *)&address, sizeof(address)) && !listen(listener, 64));
    mode = first;
    CHECK(!pthread_create(&thread, NULL, serve, NULL));
    ceph_configure("rbd_parent_cache_enabled", "true");
    ceph_configure("immutable_object_cache_sock", address.sun_path);
}

void daemon_set(enum daemon_mode next)
{
    mode = next;
}

unsigned daemon_requests(void)
{
    return requests;
}

static void for_each_file(int (*change)(const char *path))
{
    DIR *files = opendir(folder);
    struct dirent *file;
    char path[400];

    while ((file = readdir(files))) {
        if (file->d_name[0] == ':') {
            snprintf(path, sizeof(path), "%s/%s", folder, file->d_name);
            change(path);
        }
    }
    closedir(files);
}

static int cut(const char *path)
{
    return truncate(path, 100);
}

void daemon_evict(void)
{
    for_each_file(unlink);
}

void daemon_cut_files(void)
{
    for_each_file(cut);
}

void daemon_stop(void)
{
    shutdown(listener, SHUT_RDWR);
    pthread_join(thread, NULL);
    close(listener);
    daemon_evict();
    CHECK(!unlink(address.sun_path) && !rmdir(folder));
}
