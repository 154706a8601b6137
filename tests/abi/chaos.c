/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Runs random trials, one after the other, until the time is over or one has failed. */

#include "chaos.h"

#include <inttypes.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "test.h"

#define MAX_TRIALS 8

static struct trial {
    const char *name;
    void (*run)(void);
} trials[MAX_TRIALS];
static unsigned count;

static uint64_t seed;
static _Atomic uint64_t state;

void chaos_add(const char *name, void (*run)(void))
{
    if (count == MAX_TRIALS) {
        abort();
    }
    trials[count].name = name;
    trials[count++].run = run;
}

/* SplitMix64 (Steele, Lea and Flood, 2014): a counter whose bits are mixed, so threads need no lock. */
static uint64_t next_random(void)
{
    uint64_t z = atomic_fetch_add(&state, 0x9e3779b97f4a7c15) + 0x9e3779b97f4a7c15;

    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9;
    z = (z ^ (z >> 27)) * 0x94d049bb133111eb;
    return z ^ (z >> 31);
}

uint64_t chaos_below(uint64_t limit)
{
    return next_random() % limit;
}

bool chaos_one_in(uint64_t times)
{
    return !chaos_below(times);
}

QEMUIOVector *chaos_memory(size_t bytes)
{
    size_t first = chaos_one_in(2) ? 1 + chaos_below(bytes - 1) : 0;
    size_t second = first && chaos_one_in(2) ? chaos_below(bytes - first) : 0;
    size_t sizes[4], *next = sizes;

    if (first) {
        *next++ = first;
    }
    if (second) {
        *next++ = second;
    }
    *next++ = bytes - first - second;
    *next = 0;
    return qiov_new(sizes);
}

uint64_t chaos_seed(void)
{
    return seed;
}

static void run_trial(void *run)
{
    atomic_store(&state, seed);
    ((struct trial *)run)->run();
}

int chaos_main(int argc, char **argv)
{
    const char *name = argc > 0 ? argv[0] : "";
    double end = test_now() + (argc > 1 ? atof(argv[1]) : 1);
    bool only_one = argc > 2;
    struct trial *trial = trials;
    unsigned done = 0;

    while (trial < trials + count && strcmp(trial->name, name)) {
        trial++;
    }
    if (trial == trials + count) {
        for (trial = trials; trial < trials + count; trial++) {
            puts(trial->name);
        }
        return *name ? 2 : 0;
    }
    seed = only_one ? strtoull(argv[2], NULL, 0) : (uint64_t)time(NULL) * 1000000;
    do {
        char title[64];

        snprintf(title, sizeof(title), "chaos %s, seed %" PRIu64, name, seed);
        if (!test_run_one(title, run_trial, trial)) {
            return 1;
        }
        seed++;
        done++;
    } while (!only_one && test_now() < end);
    printf("ok - chaos %s: %u trials\n", name, done);
    return 0;
}
