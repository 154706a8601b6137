/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* For LD_PRELOAD: a client that has made its second graph the newest creates the file $HELD_GRAPH, and starts
 * the graph when the file is gone. */

#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>

/* From glusterfs/glusterfs-fops.h. */
#define GF_EVENT_GRAPH_NEW 12

int xlator_notify(void *translator, int event, void *data, ...)
{
    int (*notify)(void *, int, void *, ...) = dlsym(dlopen("libglusterfs.so.0", RTLD_NOW), "xlator_notify");
    const char *flag = getenv("HELD_GRAPH");
    static int graphs;

    if (event == GF_EVENT_GRAPH_NEW && ++graphs == 2) {
        close(creat(flag, 0600));
        while (access(flag, F_OK) == 0) {
            usleep(1000);
        }
    }
    return notify(translator, event, data);
}
