/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */

#include "stats.h"

#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "test.h"

enum { MAX_DESCRIPTOR = 256, PRINTED_EVENTS = 40 };

_Static_assert(sizeof(struct stats_layout) == STATS_SIZE, "the size of the layout");

static struct stats_layout copy;

/* The driver sees a reader by the time of the last access. The kernel doesn't know the simulated time. */
static bool read_now(int descriptor)
{
    struct timespec times[] = { { 0 }, { .tv_nsec = UTIME_OMIT } };

    if (clock_is_simulated()) {
        clock_gettime(CLOCK_REALTIME, &times[0]);
        if (fcntl(descriptor, F_SETFL, O_NOATIME) || futimens(descriptor, times)) {
            return false;
        }
    }
    return pread(descriptor, &copy, sizeof(copy), 0) == sizeof(copy);
}

/* Whether a file descriptor is of a node's statistics, which are copied then. */
static bool read_copy(int descriptor)
{
    char path[32], target[64] = "";

    snprintf(path, sizeof(path), "/proc/self/fd/%d", descriptor);
    return readlink(path, target, sizeof(target) - 1) > 0 &&
           !strcmp(target, "/memfd:qemu-block-rs (deleted)") && read_now(descriptor);
}

unsigned stats_nodes(void)
{
    unsigned count = 0;
    int descriptor;

    for (descriptor = 0; descriptor < MAX_DESCRIPTOR; descriptor++) {
        count += read_copy(descriptor);
    }
    return count;
}

int stats_descriptor(void)
{
    int descriptor = 0;

    while (!read_copy(descriptor)) {
        CHECK(++descriptor < MAX_DESCRIPTOR);
    }
    return descriptor;
}

const struct stats_layout *stats_now(void)
{
    stats_descriptor();
    CHECK(!memcmp(&copy.magic, "QBRSTATS", 8));
    CHECK_INT(copy.version, STATS_VERSION);
    return &copy;
}

uint64_t stats_ended(enum stats_request_kind kind)
{
    const struct stats_layout *stats = stats_now();
    uint64_t count = 0;
    unsigned i;

    for (i = 0; i < STATS_BUCKETS; i++) {
        count += stats->totals.requests[kind].buckets[i];
    }
    return count;
}

unsigned stats_count_events(const char *part)
{
    const struct stats_layout *stats = stats_now();
    const char *at = (const char *)stats->events, *end = at + sizeof(stats->events);
    unsigned count = 0;

    for (; (at = memmem(at, end - at, part, strlen(part))); at++) {
        count++;
    }
    return count;
}

bool stats_has_event(const char *part)
{
    return stats_count_events(part);
}

bool stats_is_waiting(enum stats_wait wait)
{
    const struct stats_layout *stats = stats_now();
    unsigned i;

    for (i = 0; i < STATS_SLOTS; i++) {
        if ((stats->in_flight[i] & 7) == wait + 1u) {
            return true;
        }
    }
    return false;
}

void stats_print_events(void)
{
    uint64_t number;
    int descriptor;

    for (descriptor = 0; descriptor < MAX_DESCRIPTOR; descriptor++) {
        if (!read_copy(descriptor)) {
            continue;
        }
        for (number = copy.recorded > PRINTED_EVENTS ? copy.recorded - PRINTED_EVENTS : 0;
             number < copy.recorded; number++) {
            fprintf(stderr, "# %.16s node '%.32s': %.3f s ago: %.240s\n", copy.driver, copy.node,
                    test_now() - copy.events[number % STATS_EVENTS].time / 1e9,
                    copy.events[number % STATS_EVENTS].text);
        }
    }
}
