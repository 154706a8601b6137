/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What all calls have in common: they are counted, wait at gates, fail on demand, and are written down. */

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "internal.h"

#define LOG_SIZE (1 << 20)

pthread_mutex_t ceph_lock = PTHREAD_MUTEX_INITIALIZER;
pthread_cond_t ceph_changed = PTHREAD_COND_INITIALIZER;

struct fault {
    int skip;
    int times;
    int error;
};

static struct fault faults[CEPH_CALLS];
static bool closed_gates[CEPH_CALLS];
static _Atomic bool slow_calls[CEPH_CALLS];
static unsigned counts[CEPH_CALLS];
static const char *violation;
static int alive;
static char history[LOG_SIZE];
static size_t history_used;
static __thread bool is_library_thread;

void ceph_acquire(void)
{
    pthread_mutex_lock(&ceph_lock);
}

void ceph_release_lock(void)
{
    pthread_cond_broadcast(&ceph_changed);
    pthread_mutex_unlock(&ceph_lock);
}

int ceph_begin(enum ceph_call call)
{
    struct fault *fault = &faults[call];
    int error = 0;

    ceph_acquire();
    counts[call]++;
    pthread_cond_broadcast(&ceph_changed);
    while (closed_gates[call]) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    if (fault->times != 0) {
        if (fault->skip > 0) {
            fault->skip--;
        } else {
            error = fault->error;
            if (fault->times > 0) {
                fault->times--;
            }
        }
    }
    ceph_release_lock();
    if (!error && slow_calls[call]) {
        usleep(1000);
    }
    return -error;
}

void ceph_slow_down(enum ceph_call call, bool on)
{
    slow_calls[call] = on;
}

void ceph_fail(enum ceph_call call, int error)
{
    ceph_fail_some(call, 0, error ? CEPH_FOR_EVER : 0, error);
}

void ceph_fail_some(enum ceph_call call, int skip, int times, int error)
{
    ceph_acquire();
    faults[call] = (struct fault) { .skip = skip, .times = times, .error = error };
    ceph_release_lock();
}

void ceph_close_gate(enum ceph_call call)
{
    ceph_acquire();
    closed_gates[call] = true;
    ceph_release_lock();
}

void ceph_open_gate(enum ceph_call call)
{
    ceph_acquire();
    closed_gates[call] = false;
    ceph_release_lock();
}

unsigned ceph_count(enum ceph_call call)
{
    unsigned count;

    ceph_acquire();
    count = counts[call];
    ceph_release_lock();
    return count;
}

void ceph_wait_for(enum ceph_call call, unsigned count)
{
    ceph_acquire();
    while (counts[call] < count) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    ceph_release_lock();
}

void ceph_violate(const char *what)
{
    if (!violation) {
        violation = what;
    }
}

const char *ceph_violation(void)
{
    const char *what;

    ceph_acquire();
    what = violation ? violation : map_find_wrong();
    ceph_release_lock();
    return what;
}

/* Only there where tests can run out of threads. */
__attribute__((weak)) int __real_pthread_create(pthread_t *thread, const pthread_attr_t *attr,
                                                void *(*entry)(void *), void *opaque);

int start_thread(pthread_t *thread, void *(*entry)(void *), void *argument)
{
    return (__real_pthread_create ? __real_pthread_create : pthread_create)(thread, NULL, entry, argument);
}

void ceph_is_library_thread(void)
{
    is_library_thread = true;
}

void ceph_blocks(const char *what)
{
    if (is_library_thread) {
        ceph_acquire();
        ceph_violate(what);
        ceph_release_lock();
    }
}

void ceph_count_alive(int change)
{
    alive += change;
}

void ceph_none_alive(void)
{
    alive = 0;
}

unsigned ceph_alive(void)
{
    unsigned now;

    ceph_acquire();
    now = alive;
    ceph_release_lock();
    return now;
}

void ceph_note(const char *format, ...)
{
    size_t left = sizeof(history) - history_used;
    va_list args;
    int length;

    va_start(args, format);
    length = vsnprintf(history + history_used, left, format, args);
    va_end(args);
    if (getenv("QBR_CEPH_TRACE")) {
        va_start(args, format);
        vfprintf(stderr, format, args);
        va_end(args);
    }
    if (length > 0) {
        history_used += (size_t)length < left ? (size_t)length : left - 1;
    }
}

const char *ceph_log(void)
{
    return history;
}

void ceph_log_clear(void)
{
    ceph_acquire();
    history_used = 0;
    history[0] = '\0';
    ceph_release_lock();
}

static unsigned log_count(const char *part)
{
    const char *at = history;
    unsigned count = 0;

    while ((at = strstr(at, part))) {
        count++;
        at += strlen(part);
    }
    return count;
}

unsigned ceph_log_count(const char *part)
{
    unsigned count;

    ceph_acquire();
    count = log_count(part);
    ceph_release_lock();
    return count;
}

void ceph_wait_for_log(const char *part, unsigned count)
{
    ceph_acquire();
    while (log_count(part) < count) {
        pthread_cond_wait(&ceph_changed, &ceph_lock);
    }
    ceph_release_lock();
}
