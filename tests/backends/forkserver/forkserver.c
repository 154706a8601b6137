/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/*
 * Turns a program into a server that forks a new process for each command, so that its libraries are linked
 * and initialised only once:
 *
 *     LD_PRELOAD=forkserver.so PROGRAM
 *
 * Standard input is a SOCK_SEQPACKET socket. A request has the working directory and the words of the
 * command, each with a NUL at its end, and the command's three standard file descriptors. The first reply is
 * the process id, as an int. The second reply is the exit status, or the negated number of a signal. One
 * command runs at a time, and its process id stays reserved until the next request.
 *
 * The program must start no thread before main(). forkserver.py does the same for Python scripts.
 */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <err.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

enum { MAX_BYTES = 1 << 16, MAX_WORDS = 256, STANDARD_FDS = 3 };

typedef int main_function(int, char **, char **);

static main_function *real_main;

/* In the new process: run the command of a request. */
static _Noreturn void run(char *request, size_t length, const int *fds)
{
    char *words[MAX_WORDS + 1] = { NULL };
    int count = 0, status;

    for (int fd = 0; fd < STANDARD_FDS; fd++) {
        dup2(fds[fd], fd);
        close(fds[fd]);
    }
    if (chdir(request)) {
        err(127, "%s", request);
    }
    for (char *word = strchr(request, 0) + 1; word < request + length; word = strchr(word, 0) + 1) {
        if (count == MAX_WORDS) {
            errx(127, "the command has too many words");
        }
        words[count++] = word;
    }
    status = real_main(count, words, environ);
    /* The destructors of the libraries would only copy pages in order to free them. */
    fflush(NULL);
    _exit(status);
}

static void reply(int number)
{
    if (write(STDIN_FILENO, &number, sizeof(number)) != sizeof(number)) {
        _exit(1);
    }
}

static int serve(int argc, char **argv, char **envp)
{
    static char request[MAX_BYTES];

    (void)argc, (void)argv, (void)envp;
    unsetenv("LD_PRELOAD");
    for (;;) {
        int fds[STANDARD_FDS];
        _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(fds))];
        struct iovec bytes = { request, sizeof(request) };
        struct msghdr message = {
            .msg_iov = &bytes, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof(control)
        };
        ssize_t length = recvmsg(STDIN_FILENO, &message, 0);
        siginfo_t end;
        pid_t pid;

        wait(NULL);
        if (length <= 0) {
            _exit(0);
        }
        if (message.msg_flags & (MSG_TRUNC | MSG_CTRUNC) || message.msg_controllen != sizeof(control)) {
            errx(1, "a request is malformed");
        }
        memcpy(fds, CMSG_DATA(CMSG_FIRSTHDR(&message)), sizeof(fds));
        pid = fork();
        if (pid < 0) {
            err(1, "fork");
        }
        if (pid == 0) {
            run(request, length, fds);
        }
        for (int fd = 0; fd < STANDARD_FDS; fd++) {
            close(fds[fd]);
        }
        reply(pid);
        if (waitid(P_PID, pid, &end, WEXITED | WNOWAIT)) {
            err(1, "waitid");
        }
        reply(end.si_code == CLD_EXITED ? end.si_status : -end.si_status);
    }
}

/* The C library calls the program's constructors, and then main(). */
int __libc_start_main(main_function *main, int argc, char **argv, void *init, void *fini, void *loader_fini,
                      void *stack_end)
{
    __typeof__(__libc_start_main) *start = dlsym(RTLD_NEXT, "__libc_start_main");

    real_main = main;
    return start(serve, argc, argv, init, fini, loader_fini, stack_end);
}
