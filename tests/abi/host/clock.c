/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The linker sends each call that reads the time or waits with a timeout here (--wrap). */

#include "clock.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <pthread.h>
#include <sched.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include "../test.h"

#define SECOND INT64_C(1000000000)
/* Of the host's time: the keeper's pauses, and the longest pause of a loop that polls. */
#define SHORT_PAUSE 50000
#define LONG_PAUSE 800000
#define POLL_PAUSE 5000000

#define WRAPPED(type, name, ...)                                                \
    type __real_##name(__VA_ARGS__);                                            \
    type __wrap_##name(__VA_ARGS__);                                            \
    type __wrap_##name(__VA_ARGS__)

/* A thread that waits for a futex or a condition variable, until a deadline. */
struct waiter {
    int64_t deadline;
    uint32_t *futex;
    pthread_cond_t *condition;
    struct waiter *_Atomic next;
};

static bool is_simulated;
/* CLOCK_MONOTONIC in nanoseconds, and how far CLOCK_REALTIME is ahead. */
static _Atomic int64_t now;
static int64_t epoch;
/* How far CLOCK_BOOTTIME is ahead. */
static _Atomic int64_t suspended;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct waiter *_Atomic waiters;
/* How often a waiter has come or gone. */
static _Atomic uint64_t changes;

static int64_t from_timespec(const struct timespec *time)
{
    return time->tv_sec < INT64_MAX / SECOND / 2 ? time->tv_sec * SECOND + time->tv_nsec : INT64_MAX / 2;
}

static struct timespec to_timespec(int64_t time)
{
    return (struct timespec) { .tv_sec = time / SECOND, .tv_nsec = time % SECOND };
}

static void enlist(struct waiter *waiter)
{
    pthread_mutex_lock(&lock);
    waiter->next = waiters;
    waiters = waiter;
    changes++;
    pthread_mutex_unlock(&lock);
}

static void delist(struct waiter *waiter)
{
    struct waiter *_Atomic *link = &waiters;

    pthread_mutex_lock(&lock);
    while (*link != waiter) {
        link = &(*link)->next;
    }
    *link = waiter->next;
    changes++;
    pthread_mutex_unlock(&lock);
}

/* --- Reading the time ----------------------------------------------------------------------------------- */

WRAPPED(int, clock_gettime, clockid_t clock, struct timespec *time)
{
    bool is_monotonic =
        clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE || clock == CLOCK_BOOTTIME;

    if (!is_simulated || (!is_monotonic && clock != CLOCK_REALTIME)) {
        return __real_clock_gettime(clock, time);
    }
    /* Each reading takes a nanosecond, as the drivers order events by their times. */
    *time = to_timespec(++now + (is_monotonic ? 0 : epoch) + (clock == CLOCK_BOOTTIME ? suspended : 0));
    return 0;
}

void clock_suspend(unsigned seconds)
{
    suspended += seconds * SECOND;
}

WRAPPED(time_t, time, time_t *copy)
{
    struct timespec time;

    __wrap_clock_gettime(CLOCK_REALTIME, &time);
    return copy ? *copy = time.tv_sec : time.tv_sec;
}

/* --- Waiting -------------------------------------------------------------------------------------------- */

long __real_syscall(long number, ...);
/* It reads six arguments, however many there are. */
__attribute__((no_sanitize_address)) long __wrap_syscall(long number, ...);

/* Waits while @futex is @expected: until a wake-up, until @deadline, or for @most of the host's time. */
static int wait_for_futex(uint32_t *futex, uint32_t expected, int64_t deadline, const struct timespec *most)
{
    struct waiter waiter = { .deadline = deadline, .futex = futex };
    int error = 0;

    if (now < deadline) {
        enlist(&waiter);
        error = __real_syscall(SYS_futex, futex, FUTEX_WAIT_PRIVATE, expected, most) ? errno : 0;
        delist(&waiter);
    }
    errno = now < deadline ? error : ETIMEDOUT;
    return errno ? -1 : 0;
}

static void pass(int64_t time)
{
    int64_t deadline = now + (time ?: 1);

    for (uint32_t futex = 0; now < deadline;) {
        wait_for_futex(&futex, 0, deadline, NULL);
    }
}

void clock_pass(double seconds)
{
    CHECK(is_simulated);
    pass(seconds * SECOND);
}

void clock_pause(double waited)
{
    int64_t pause = (waited < 0.4 ? waited / 8 + 1e-6 : 0.05) * SECOND;

    if (is_simulated) {
        wait_for_futex(&(uint32_t) { 0 }, 0, now + pause, &(struct timespec) { 0, POLL_PAUSE });
    } else {
        sched_yield();
    }
}

/* Rust's standard library has one wait with a timeout: for a private futex, until a monotonic time. */
WRAPPED(long, syscall, long number, ...)
{
    long arg[6];
    va_list args;

    va_start(args, number);
    for (unsigned i = 0; i < 6; i++) {
        arg[i] = va_arg(args, long);
    }
    va_end(args);
    if (is_simulated && number == SYS_futex && (int)arg[1] == FUTEX_WAIT_BITSET_PRIVATE && arg[3]) {
        return wait_for_futex((uint32_t *)arg[0], arg[2], from_timespec((struct timespec *)arg[3]), NULL);
    }
    return __real_syscall(number, arg[0], arg[1], arg[2], arg[3], arg[4], arg[5]);
}

WRAPPED(int, pthread_cond_timedwait, pthread_cond_t *condition, pthread_mutex_t *mutex,
        const struct timespec *deadline)
{
    struct waiter waiter = { .deadline = from_timespec(deadline) - epoch, .condition = condition };

    if (!is_simulated) {
        return __real_pthread_cond_timedwait(condition, mutex, deadline);
    }
    if (now < waiter.deadline) {
        enlist(&waiter);
        pthread_cond_wait(condition, mutex);
        delist(&waiter);
    }
    return now < waiter.deadline ? 0 : ETIMEDOUT;
}

WRAPPED(int, clock_nanosleep, clockid_t clock, int flags, const struct timespec *time, struct timespec *left)
{
    if (!is_simulated) {
        return __real_clock_nanosleep(clock, flags, time, left);
    }
    CHECK(!flags);
    pass(from_timespec(time));
    return 0;
}

WRAPPED(int, nanosleep, const struct timespec *time, struct timespec *left)
{
    errno = __wrap_clock_nanosleep(CLOCK_MONOTONIC, 0, time, left);
    return errno ? -1 : 0;
}

WRAPPED(int, usleep, useconds_t microseconds)
{
    struct timespec time = to_timespec(microseconds * INT64_C(1000));

    return __wrap_nanosleep(&time, NULL);
}

WRAPPED(unsigned, sleep, unsigned seconds)
{
    struct timespec time = { .tv_sec = seconds };

    return __wrap_nanosleep(&time, &time) ? time.tv_sec : 0;
}

/* The timeout of the thread's next recv(). The drivers set it before each call. */
static __thread int64_t receive_timeout;

WRAPPED(int, setsockopt, int fd, int level, int name, const void *value, socklen_t length)
{
    const struct timeval *time = value;

    if (!is_simulated || level != SOL_SOCKET || name != SO_RCVTIMEO) {
        return __real_setsockopt(fd, level, name, value, length);
    }
    receive_timeout = time->tv_sec * SECOND + time->tv_usec * 1000;
    return 0;
}

WRAPPED(ssize_t, recv, int fd, void *bytes, size_t length, int flags)
{
    int64_t began = now, timeout = receive_timeout;
    ssize_t got;

    receive_timeout = 0;
    while ((got = __real_recv(fd, bytes, length, flags | (timeout ? MSG_DONTWAIT : 0))) < 0 &&
           errno == EAGAIN && now - began < timeout) {
        clock_pause((double)(now - began) / SECOND);
    }
    return got;
}

/* --- The keeper: the thread that moves the clock -------------------------------------------------------- */

/* A number that changes whenever a thread runs, or 0 unless that thread sleeps. */
static uint64_t mark_of_sleeper(int threads, const char *id)
{
    static const char *const counts[] = { "\nvoluntary_ctxt_switches:", "\nnonvoluntary_ctxt_switches:" };
    char path[NAME_MAX + sizeof("/status")], status[8192];
    uint64_t mark = (uint64_t)atoi(id) << 32;
    ssize_t length;
    int fd;

    strcpy(stpcpy(path, id), "/status");
    fd = openat(threads, path, O_RDONLY);
    if (fd < 0) {
        return 0;
    }
    length = read(fd, status, sizeof(status) - 1);
    close(fd);
    status[length < 0 ? 0 : length] = '\0';
    if (!strstr(status, "\nState:\tS")) {
        return 0;
    }
    for (unsigned i = 0; i < 2; i++) {
        const char *line = strstr(status, counts[i]);

        CHECK(line);
        mark += strtoull(line + strlen(counts[i]), NULL, 10);
    }
    return mark;
}

/* The same for all other threads. The memory of an opendir() would be a leak in each forked trial. */
static uint64_t mark_of_sleepers(int threads)
{
    struct dirent64 entries[16], *entry;
    uint64_t sum = 0, mark = 1;
    ssize_t length;

    lseek(threads, 0, SEEK_SET);
    while (mark && (length = getdents64(threads, entries, sizeof(entries))) > 0) {
        for (ssize_t at = 0; mark && at < length; at += entry->d_reclen) {
            entry = (struct dirent64 *)((char *)entries + at);
            if (entry->d_name[0] != '.' && atoi(entry->d_name) != gettid()) {
                sum += mark = mark_of_sleeper(threads, entry->d_name);
            }
        }
    }
    return mark ? sum : 0;
}

/* Jumps to the earliest deadline, unless the waiters have changed since @known. Wakes those that are due. */
static void jump(uint64_t known)
{
    int64_t earliest = INT64_MAX;

    pthread_mutex_lock(&lock);
    for (struct waiter *waiter = waiters; waiter && changes == known; waiter = waiter->next) {
        earliest = waiter->deadline < earliest ? waiter->deadline : earliest;
    }
    for (struct waiter *waiter = waiters; waiter; waiter = waiter->next) {
        int64_t gap = earliest - now;

        if (waiter->deadline != earliest) {
            continue;
        }
        now += gap > 0 ? gap : 0;
        if (waiter->futex) {
            __real_syscall(SYS_futex, waiter->futex, FUTEX_WAKE_PRIVATE, INT_MAX);
        } else {
            pthread_cond_broadcast(waiter->condition);
        }
    }
    pthread_mutex_unlock(&lock);
}

static void *keep(void *started)
{
    int threads;

    /* With files of its own, as tests count theirs. */
    CHECK(!close_range(3, ~0u, CLOSE_RANGE_UNSHARE));
    threads = open("/proc/self/task", O_RDONLY | O_DIRECTORY);
    CHECK(threads >= 0);
    pthread_barrier_wait(started);
    for (long pause = SHORT_PAUSE;;) {
        uint64_t known, mark;

        __real_clock_nanosleep(CLOCK_MONOTONIC, 0, &(struct timespec) { 0, pause }, NULL);
        known = changes;
        mark = waiters ? mark_of_sleepers(threads) : 0;
        /* One pass can miss a thread that is woken behind it. */
        if (mark && mark == mark_of_sleepers(threads)) {
            jump(known);
            pause = SHORT_PAUSE;
        } else if (pause < LONG_PAUSE) {
            pause *= 2;
        }
    }
    return NULL;
}

bool clock_is_simulated(void)
{
    return is_simulated;
}

void clock_simulate(void)
{
    static pthread_barrier_t started;
    struct timespec monotonic, real;
    pthread_t keeper;

    __real_clock_gettime(CLOCK_MONOTONIC, &monotonic);
    __real_clock_gettime(CLOCK_REALTIME, &real);
    /* Whole seconds, so that each run of a test rounds alike. */
    now = monotonic.tv_sec * SECOND;
    /* A day behind, so that a test which mixes this time with the kernel's fails on any host. */
    epoch = (real.tv_sec - 24 * 60 * 60) * SECOND - now;
    is_simulated = true;
    pthread_barrier_init(&started, NULL, 2);
    CHECK(!pthread_create(&keeper, NULL, keep, &started));
    pthread_detach(keeper);
    pthread_barrier_wait(&started);
}
