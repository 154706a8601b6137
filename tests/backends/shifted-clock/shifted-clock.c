/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* For LD_PRELOAD: Gluster's client dates its changes $CLOCK_SHIFT seconds later. Timers use other calls. */

#include <stdlib.h>
#include <time.h>

int timespec_get(struct timespec *time, int base)
{
    clock_gettime(CLOCK_REALTIME, time);
    time->tv_sec += atol(getenv("CLOCK_SHIFT"));
    return base;
}
