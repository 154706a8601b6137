/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * The statistics of the open nodes, read as `qemu-block-rs top` reads them. src/host/stats/layout.rs defines
 * the bytes.
 */
#ifndef QBR_TEST_STATS_H
#define QBR_TEST_STATS_H

#include <stdbool.h>
#include <stdint.h>

#include "stats-layout.h"

/* A copy for the only open node; valid until the next call. */
const struct stats_layout *stats_now(void);
/* How many nodes have statistics. */
unsigned stats_nodes(void);
/* The file descriptor of the only open node. */
int stats_descriptor(void);
/* How many requests of a kind have ended. */
uint64_t stats_ended(enum stats_request_kind kind);
/* Whether an event has this text in it. */
bool stats_has_event(const char *part);
/* How many events have it. */
unsigned stats_count_events(const char *part);
/* Whether a request in flight is in this wait. */
bool stats_is_waiting(enum stats_wait wait);
/*
 * Prints the last events of all open nodes to the standard error. Checks nothing, so a failing test may call
 * it.
 */
void stats_print_events(void);

#endif
