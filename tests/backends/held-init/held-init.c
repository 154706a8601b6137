/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* For LD_PRELOAD: glfs_init() creates the file $HELD_INIT once it has connected, and returns when the file is
 * gone. */

#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>

int glfs_init(void *fs)
{
    int (*init)(void *) = dlsym(dlopen("libgfapi.so.0", RTLD_NOW), "glfs_init");
    const char *flag = getenv("HELD_INIT");
    int result = init(fs);

    close(creat(flag, 0600));
    while (access(flag, F_OK) == 0) {
        usleep(1000);
    }
    return result;
}
