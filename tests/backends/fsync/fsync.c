/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Gives a process a slow disk, and counts its calls of fsync() and fdatasync():
 *
 *     LD_PRELOAD=fsync.so QBR_FSYNC_FILE=FILE COMMAND
 *
 * The file has two longs: the microseconds that are added to each call, and the number of calls that have
 * returned. Several processes may share the file. Concurrent calls don't wait for one another.
 */

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static struct {
    atomic_long delay_us, calls;
} *shared;

__attribute__((constructor)) static void map_file(void)
{
    const char *path = getenv("QBR_FSYNC_FILE");
    int fd = path ? open(path, O_RDWR) : -1;

    shared = mmap(NULL, sizeof(*shared), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (shared == MAP_FAILED) {
        abort();
    }
    close(fd);
}

static int call_slowly(long number, int fd)
{
    int result;

    usleep(shared->delay_us);
    result = syscall(number, fd);
    shared->calls++;
    return result;
}

int fsync(int fd)
{
    return call_slowly(SYS_fsync, fd);
}

int fdatasync(int fd)
{
    return call_slowly(SYS_fdatasync, fd);
}
