/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* The runner tells a test that hangs from one that waits for a processor. */

#include <sched.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "test.h"

enum { RIVALS = 3 };

static pid_t start_child(void)
{
    pid_t pid = fork();

    CHECK(pid >= 0 && (pid || !prctl(PR_SET_PDEATHSIG, SIGKILL)));
    return pid;
}

/* The wait status of a process that has a limit of one second, and computes on one processor with rivals. */
static int status_after(double seconds, unsigned rivals)
{
    pid_t pid = start_child();
    cpu_set_t one;
    int status;

    if (pid) {
        CHECK(waitpid(pid, &status, 0) == pid);
        return status;
    }
    CPU_ZERO(&one);
    CPU_SET(sched_getcpu(), &one);
    CHECK(!sched_setaffinity(0, sizeof(one), &one));
    for (; rivals; rivals--) {
        if (!start_child()) {
            for (;;) {
            }
        }
    }
    alarm(1);
    while (clock() < seconds * CLOCKS_PER_SEC) {
    }
    _exit(0);
}

TEST(time_limit_ends_a_test_that_computes_for_too_long)
{
    int status = status_after(60, 0);

    CHECK(WIFSIGNALED(status) && WTERMSIG(status) == SIGALRM);
}

TEST(time_limit_does_not_count_the_wait_for_a_processor)
{
    if (access("/proc/self/schedstat", R_OK) || test_is_instrumented()) {
        test_skip("it needs the kernel's statistics of the scheduler, and the processor's own speed");
    }
    CHECK_INT(status_after(0.4, RIVALS), 0);
}
