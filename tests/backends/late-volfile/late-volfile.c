/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* For LD_PRELOAD: libgfapi stores each volfile late, as on a busy host. The library calls this function after
 * it has started the volfile's graph. */

#include <stdio.h>
#include <unistd.h>

void gf_log_dump_graph(void *volfile, void *graph)
{
    (void)volfile;
    (void)graph;
    sleep(2);
    fputs("late volfile\n", stderr);
}
