/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Random trials: each runs in a process of its own, as a test does, with a seed that decides everything it
 * does.
 *
 *     CHAOS(gluster) { ... if (chaos_one_in(10)) { ... } ... CHECK_INT(ret, 0); ... }
 *
 * run.sh --chaos SECONDS [DRIVER [SEED]] runs trials until the time is over or one has failed, and prints its
 * seed.
 */
#ifndef QBR_CHAOS_H
#define QBR_CHAOS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "host/host.h"

void chaos_add(const char *name, void (*trial)(void));

#define CHAOS(name)                                                             \
    static void chaos_##name(void);                                             \
    __attribute__((constructor)) static void chaos_add_##name(void)             \
    {                                                                           \
        chaos_add(#name, chaos_##name);                                         \
    }                                                                           \
    static void chaos_##name(void)

/* A random number below @limit, which is not 0. Any thread; only calls in a fixed order repeat themselves. */
uint64_t chaos_below(uint64_t limit);
/* True once in @times, on average. */
bool chaos_one_in(uint64_t times);
/* Guest memory in up to three pieces. */
QEMUIOVector *chaos_memory(size_t bytes);
/* The seed of this trial. */
uint64_t chaos_seed(void);

/*
 * Usage: abi-test --chaos NAME SECONDS [SEED]; with a seed that trial alone is run, without a name all are
 *            listed. The exit status.
 */
int chaos_main(int argc, char **argv);

#endif
