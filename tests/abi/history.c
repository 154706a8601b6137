/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */

#include "history.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "test.h"

/* A value that a sector may have had, from the beginning of the change until a later change was done. */
struct version {
    struct version *next;
    uint32_t value;
    uint64_t begun;
    uint64_t ended;
    uint64_t gone;
};

struct picture {
    unsigned sectors;
    struct {
        unsigned count;
        uint32_t *values;
    } at[];
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static _Atomic uint64_t last_now;
/* The newest first. */
static struct version *versions[MAX_SECTORS];

uint64_t history_now(void)
{
    struct timespec time;
    uint64_t last = last_now, now;

    clock_gettime(CLOCK_MONOTONIC, &time);
    do {
        now = time.tv_sec * 1000000000ull + time.tv_nsec;
        now = now > last ? now : last + 1;
    } while (!atomic_compare_exchange_weak(&last_now, &last, now));
    return now;
}

static unsigned char byte_of(uint32_t value, unsigned sector, unsigned at)
{
    uint64_t mixed = ((uint64_t)value << 32 | (uint64_t)sector << 12 | (at / 4)) * 0x9e3779b97f4a7c15u;

    return mixed >> (32 + at % 4 * 8);
}

/* The first four bytes are the value. */
static void fill(unsigned char *bytes, unsigned sector, uint32_t value)
{
    unsigned i;

    memset(bytes, 0, SECTOR);
    if (value) {
        memcpy(bytes, &value, sizeof(value));
        for (i = sizeof(value); i < SECTOR; i++) {
            bytes[i] = byte_of(value, sector, i);
        }
    }
}

void history_fill(unsigned char *bytes, unsigned sector, unsigned count, uint32_t value)
{
    unsigned i;

    for (i = 0; i < count; i++) {
        fill(bytes + i * SECTOR, sector + i, value);
    }
}

/* The value of a sector, all of which has to be of it. */
static uint32_t value_of(const char *what, const unsigned char *bytes, unsigned sector)
{
    unsigned char expected[SECTOR];
    uint32_t value;

    memcpy(&value, bytes, sizeof(value));
    fill(expected, sector, value);
    if (memcmp(bytes, expected, SECTOR)) {
        test_fail(__FILE__, __LINE__,
                  "%s: sector %u is neither zeroes nor any value as a whole; it begins with %u", what, sector,
                  value);
    }
    return value;
}

/* With the lock. */
static void add(unsigned sector, uint32_t value, uint64_t now)
{
    struct version *version = malloc(sizeof(*version));

    CHECK(sector < MAX_SECTORS);
    *version = (struct version){
        .next = versions[sector], .value = value, .begun = now, .ended = UINT64_MAX, .gone = UINT64_MAX
    };
    versions[sector] = version;
}

void history_start(unsigned sectors)
{
    history_end(0, sectors, history_begin(0, sectors, 0), true);
}

uint64_t history_begin(unsigned sector, unsigned count, uint32_t value)
{
    uint64_t now;
    unsigned i;

    pthread_mutex_lock(&lock);
    now = history_now();
    for (i = 0; i < count; i++) {
        add(sector + i, value, now);
    }
    pthread_mutex_unlock(&lock);
    return now;
}

void history_end(unsigned sector, unsigned count, uint64_t begun, bool done)
{
    struct version *version;
    uint64_t now;
    unsigned i;

    pthread_mutex_lock(&lock);
    now = history_now();
    for (i = sector; i < sector + count; i++) {
        for (version = versions[i]; version; version = version->next) {
            if (version->begun == begun) {
                version->ended = now;
            } else if (done && version->ended < begun && version->gone > now) {
                version->gone = now;
            }
        }
    }
    pthread_mutex_unlock(&lock);
}

/* Whether a sector may have had that value at some time since. With the lock. */
static bool may_have_had(unsigned sector, uint32_t value, uint64_t since)
{
    const struct version *version = versions[sector];

    while (version && (version->value != value || version->gone < since)) {
        version = version->next;
    }
    return version;
}

void history_check(const char *what, const unsigned char *bytes, unsigned sector, unsigned count,
                   uint64_t since)
{
    unsigned i;

    for (i = 0; i < count; i++) {
        uint32_t value = value_of(what, bytes + i * SECTOR, sector + i);
        bool is_right;

        pthread_mutex_lock(&lock);
        is_right = may_have_had(sector + i, value, since);
        pthread_mutex_unlock(&lock);
        if (!is_right) {
            test_fail(__FILE__, __LINE__,
                      "%s: sector %u has the value %u, which it can't have had since %llu", what, sector + i,
                      value, (unsigned long long)since);
        }
    }
}

void history_check_disk(const char *what, const unsigned char *bytes, unsigned sector, uint64_t begun)
{
    uint32_t value = value_of(what, bytes, sector);
    const struct version *version;

    pthread_mutex_lock(&lock);
    for (version = versions[sector]; version && (version->value != value || version->ended < begun);
         version = version->next) {
    }
    pthread_mutex_unlock(&lock);
    if (!version) {
        test_fail(__FILE__, __LINE__,
                  "%s: sector %u has the value %u, which is older than the change that began at %llu", what,
                  sector, value, (unsigned long long)begun);
    }
}

struct picture *picture_take(unsigned sectors, uint64_t since)
{
    struct picture *picture = calloc(1, sizeof(*picture) + sectors * sizeof(picture->at[0]));
    const struct version *version;
    unsigned i;

    picture->sectors = sectors;
    pthread_mutex_lock(&lock);
    for (i = 0; i < sectors; i++) {
        for (version = versions[i]; version; version = version->next) {
            if (version->gone >= since) {
                picture->at[i].values =
                    realloc(picture->at[i].values, (picture->at[i].count + 1) * sizeof(uint32_t));
                picture->at[i].values[picture->at[i].count++] = version->value;
            }
        }
    }
    pthread_mutex_unlock(&lock);
    return picture;
}

unsigned picture_sectors(const struct picture *picture)
{
    return picture->sectors;
}

void picture_check(struct picture *picture, const char *what, const unsigned char *bytes, unsigned sector,
                   unsigned count)
{
    unsigned i, j;

    for (i = sector; i < sector + count; i++) {
        uint32_t value = value_of(what, bytes + (i - sector) * SECTOR, i);

        pthread_mutex_lock(&lock);
        for (j = 0; j < picture->at[i].count && picture->at[i].values[j] != value; j++) {
        }
        if (j == picture->at[i].count) {
            test_fail(__FILE__, __LINE__, "%s: sector %u has the value %u, which it didn't have then", what,
                      i, value);
        }
        picture->at[i].values[0] = value;
        picture->at[i].count = 1;
        pthread_mutex_unlock(&lock);
    }
}

uint64_t picture_begin(const struct picture *picture)
{
    uint64_t now;
    unsigned i, j;

    pthread_mutex_lock(&lock);
    now = history_now();
    for (i = 0; i < picture->sectors; i++) {
        for (j = 0; j < picture->at[i].count; j++) {
            add(i, picture->at[i].values[j], now);
        }
    }
    pthread_mutex_unlock(&lock);
    return now;
}

void picture_free(struct picture *picture)
{
    unsigned i;

    for (i = 0; i < picture->sectors; i++) {
        free(picture->at[i].values);
    }
    free(picture);
}
