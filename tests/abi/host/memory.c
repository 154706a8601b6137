/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */

#include "memory.h"

#include <errno.h>
#include <malloc.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>

#include "../stats.h"
#include "../test.h"

/* Less than that is always there. */
#define PAGE 4096

static atomic_uint allocations;
static atomic_int none_left;
/* Bytes on the heap and in mappings, and how many there may be; 0 for any number. */
static atomic_llong used, most;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t changed = PTHREAD_COND_INITIALIZER;
/* Protected by the lock. */
static unsigned mappings;
static size_t mapped;
static size_t peak;

void *archive_malloc(size_t size);
void *archive_calloc(size_t count, size_t size);
void *archive_realloc(void *memory, size_t size);
void archive_free(void *memory);
int archive_posix_memalign(void **memory, size_t alignment, size_t size);
void *archive_mmap(void *address, size_t length, int protection, int flags, int fd, off_t offset);
void *archive_mmap64(void *address, size_t length, int protection, int flags, int fd, off_t offset);
int archive_munmap(void *address, size_t length);

/* Before the archive gets @size more bytes. */
static void check_room(size_t size)
{
    if (most && (size > (size_t)most || used + (long long)size > most)) {
        test_fail(__FILE__, __LINE__, "the archive has %lld bytes, and asks for %zu more", (long long)used,
                  size);
    }
}

/* The threads that describe slow operations. On a busy host any operation may be slow. */
static bool is_diagnosing(void)
{
    static _Thread_local char name[16];

    if (!*name) {
        prctl(PR_GET_NAME, name);
    }
    return !strcmp(name, "qbr-timer") || !strcmp(name, "qbr-rbd-lookup");
}

static void *counted(void *memory)
{
    allocations += !is_diagnosing();
    used += malloc_usable_size(memory);
    return memory;
}

void *archive_malloc(size_t size)
{
    check_room(size);
    return counted(malloc(size));
}

void *archive_calloc(size_t count, size_t size)
{
    check_room(count * size);
    return counted(calloc(count, size));
}

void *archive_realloc(void *memory, size_t size)
{
    used -= malloc_usable_size(memory);
    check_room(size);
    return counted(realloc(memory, size));
}

void archive_free(void *memory)
{
    used -= malloc_usable_size(memory);
    free(memory);
}

int archive_posix_memalign(void **memory, size_t alignment, size_t size)
{
    int error;

    check_room(size);
    error = none_left && size >= PAGE ? ENOMEM : posix_memalign(memory, alignment, size);
    counted(error ? NULL : *memory);
    return error;
}

void *archive_mmap(void *address, size_t length, int protection, int flags, int fd, off_t offset)
{
    void *memory = MAP_FAILED;

    check_room(length);
    errno = ENOMEM;
    if (!none_left) {
        memory = mmap(address, length, protection, flags, fd, offset);
    }
    if (memory != MAP_FAILED && length != sizeof(struct stats_layout)) {
        pthread_mutex_lock(&lock);
        mappings++;
        mapped += length;
        used += length;
        peak = mapped > peak ? mapped : peak;
        pthread_mutex_unlock(&lock);
    }
    return memory;
}

void *archive_mmap64(void *address, size_t length, int protection, int flags, int fd, off_t offset)
{
    return archive_mmap(address, length, protection, flags, fd, offset);
}

int archive_munmap(void *address, size_t length)
{
    int ret = munmap(address, length);

    if (!ret && length != sizeof(struct stats_layout)) {
        pthread_mutex_lock(&lock);
        mapped -= length;
        used -= length;
        pthread_cond_broadcast(&changed);
        pthread_mutex_unlock(&lock);
    }
    return ret;
}

unsigned memory_allocations(void)
{
    return allocations;
}

unsigned memory_mappings(void)
{
    unsigned value;

    pthread_mutex_lock(&lock);
    value = mappings;
    pthread_mutex_unlock(&lock);
    return value;
}

size_t memory_mapped(void)
{
    size_t value;

    pthread_mutex_lock(&lock);
    value = mapped;
    pthread_mutex_unlock(&lock);
    return value;
}

size_t memory_peak(void)
{
    size_t value;

    pthread_mutex_lock(&lock);
    value = peak;
    pthread_mutex_unlock(&lock);
    return value;
}

void memory_limit(size_t bytes)
{
    most = bytes;
}

void memory_wait_mapped(size_t bytes)
{
    pthread_mutex_lock(&lock);
    while (mapped > bytes) {
        pthread_cond_wait(&changed, &lock);
    }
    pthread_mutex_unlock(&lock);
}

void memory_runs_out(int on)
{
    none_left = on;
}
