/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * What the sectors of an image may hold while several requests change them: for each, which values it had and
 * when that was possible.
 *
 * A value is a number that fills the sector with bytes of its own; 0 is zeroes. Any thread.
 */
#ifndef QBR_TEST_HISTORY_H
#define QBR_TEST_HISTORY_H

#include <stdbool.h>
#include <stdint.h>

#define SECTOR 512
#define MAX_SECTORS 4096

/* All of them are zeroes now. */
void history_start(unsigned sectors);
/* The time in nanoseconds; never the same twice. */
uint64_t history_now(void);
/* Fills sectors from @sector on with a value. */
void history_fill(unsigned char *bytes, unsigned sector, unsigned count, uint32_t value);

/* A change begins: from here on these sectors may have that value. Its time is what the end is told. */
uint64_t history_begin(unsigned sector, unsigned count, uint32_t value);
/* It has ended. If it was @done, what these sectors had before it began is gone; else they have either. */
void history_end(unsigned sector, unsigned count, uint64_t begun, bool done);
/* Checks sectors that were read: each had one of the values that were possible at some time since. */
void history_check(const char *what, const unsigned char *bytes, unsigned sector, unsigned count,
                   uint64_t since);
/*
 * Checks a sector on a disk that has done the change which began then, and may not know of later ones: its
 * value is not an older one.
 */
void history_check_disk(const char *what, const unsigned char *bytes, unsigned sector, uint64_t begun);

/* What an image may have been at one moment: a snapshot. */
struct picture;
/* The moment was between then and now. */
struct picture *picture_take(unsigned sectors, uint64_t since);
unsigned picture_sectors(const struct picture *picture);
/* Checks sectors that were read. From here on they are what was read. */
void picture_check(struct picture *picture, const char *what, const unsigned char *bytes, unsigned sector,
                   unsigned count);
/* The image begins to become that again; as for history_begin(), but for each sector its value. */
uint64_t picture_begin(const struct picture *picture);
void picture_free(struct picture *picture);

#endif
