/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The statistics of the open nodes, read as `qemu-block-rs top` reads them. src/host/stats/layout.rs defines the bytes. */
#ifndef QBR_TEST_STATS_H
#define QBR_TEST_STATS_H

#include <stdbool.h>
#include <stdint.h>

enum stats_request { STATS_READ, STATS_WRITE, STATS_FLUSH, STATS_ZERO, STATS_DISCARD, STATS_REQUESTS };
enum stats_wait { STATS_QOS, STATS_LOCK, STATS_OBJECT_MAP, STATS_COPYUP, STATS_JOURNAL, STATS_FULL_CACHE, STATS_WAITS };
enum stats_count { STATS_CACHED_WRITES, STATS_CACHE_HITS, STATS_READ_AHEAD_HITS, STATS_FETCHED, STATS_PARENT_CACHE_HITS, STATS_COPYUPS,
                   STATS_LOCK_ACQUISITIONS, STATS_RESTARTS, STATS_COUNTS };

struct stats_counters {
    struct { uint64_t errors, bytes, time, buckets[22]; } requests[STATS_REQUESTS];
    uint64_t waits[STATS_WAITS], counts[STATS_COUNTS];
    struct { uint64_t begun, ended, time; } children[16];
};

struct stats {
    char magic[8];
    uint64_t version, opened;
    char driver[16], node[32], image[256], state[64];
    uint64_t dirty_bytes, checkpoint, degraded, closed;
    uint64_t begun[STATS_REQUESTS], in_flight[256];
    struct stats_counters totals;
    struct { uint64_t tick; struct stats_counters totals; } snapshots[12];
    struct { char node[40], state[16]; uint64_t missing_bytes; } children[16];
    struct { uint64_t seen, latency; char kind[16], object[64], group[24], osds[64], suspects[64]; } slow[32];
    uint64_t recorded;
    struct { uint64_t time, count; char text[240]; } events[256];
};

/* A copy for the only open node; valid until the next call. */
const struct stats *stats_now(void);
/* How many nodes have statistics. */
unsigned stats_nodes(void);
/* The file descriptor of the only open node. */
int stats_descriptor(void);
/* How many requests of a kind have ended. */
uint64_t stats_ended(enum stats_request kind);
/* Whether an event has this text in it. */
bool stats_has_event(const char *part);
/* Whether a request in flight is in this wait. */
bool stats_is_waiting(enum stats_wait wait);
/* Prints the last events of all open nodes to the standard error. Checks nothing, so a failing test may call it. */
void stats_print_events(void);

#endif
