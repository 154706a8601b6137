/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* For LD_PRELOAD: the process makes no new connection while the file $UNREACHABLE exists. So it reaches a
 * restarted server later than other clients on the same host. */

#include <errno.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

int connect(int fd, const struct sockaddr *address, socklen_t length)
{
    const char *flag = getenv("UNREACHABLE");

    if (flag && access(flag, F_OK) == 0) {
        errno = ECONNREFUSED;
        return -1;
    }
    return syscall(SYS_connect, fd, address, length);
}
