/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Runs tests, a few at a time, and prints one line for each. */

#include "test.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "chaos.h"
#include "host/child.h"
#include "host/stack-switch.h"
#include "stats.h"
#include "../backends/gfapi/fake.h"
#include "../backends/rados/fake.h"

#define MAX_TESTS 4096
#define MAX_TEXT 1024
#define SKIPPED 77
/* A test that takes longer hangs. The time that it waits for a processor doesn't count. */
#define TIMEOUT_S 240
#define MIN_GRANT_US 100000

struct test {
    const char *file;
    const char *name;
    test_fn *run;
    void *opaque;
    pid_t pid;
    double begin;
    /* A memfd with the test's standard error. */
    int errors;
};

/* The last one is for test_run_one. */
static struct test tests[MAX_TESTS + 1];
static unsigned count;
/* Shared with the test's process: why it failed. */
static char (*texts)[MAX_TEXT];
static char *text;
static const char *program;

void test_register(const char *file, const char *name, test_fn *run, void *opaque)
{
    if (count == MAX_TESTS) {
        fputs("MAX_TESTS is too small\n", stderr);
        abort();
    }
    tests[count++] = (struct test) { .file = file, .name = name, .run = run, .opaque = opaque };
}

void test_fail(const char *file, int line, const char *format, ...)
{
    va_list args;
    int used;

    if (!text) {
        fprintf(stderr, "%s:%d: a check failed outside of tests: %s\n", file, line, format);
        _exit(1);
    }
    used = snprintf(text, MAX_TEXT, "%s:%d: ", file, line);
    va_start(args, format);
    vsnprintf(text + used, MAX_TEXT - used, format, args);
    va_end(args);
    stats_print_events();
    _exit(1);
}

void test_skip(const char *format, ...)
{
    va_list args;

    va_start(args, format);
    vsnprintf(text, MAX_TEXT, format, args);
    va_end(args);
    _exit(SKIPPED);
}

void test_yield(const char *file, int line, const char *what, double began)
{
    if (test_now() - began > TIMEOUT_S / 2) {
        test_fail(file, line, "%s does not become true", what);
    }
    clock_pause(test_now() - began);
}

bool test_is_instrumented(void)
{
#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
    return true;
#else
    return RUNNING_ON_VALGRIND;
#endif
}

unsigned test_rounds(unsigned rounds)
{
    unsigned fewer = rounds / 20;

    return !RUNNING_ON_VALGRIND ? rounds : fewer ? fewer : 1;
}

/* Starts this program once more, with its standard error there unless that is negative. */
static pid_t start_self(const char *argument, int errors)
{
    pid_t pid = fork();

    CHECK(pid >= 0);
    if (!pid) {
        if (errors >= 0) {
            dup2(errors, STDERR_FILENO);
        }
        execl(program, program, "--child", argument, NULL);
        _exit(127);
    }
    return pid;
}

static int exit_status(pid_t pid)
{
    int status;

    CHECK(waitpid(pid, &status, 0) == pid);
    return WIFEXITED(status) ? WEXITSTATUS(status) : -WTERMSIG(status);
}

int test_run_self(const char *argument)
{
    return exit_status(start_self(argument, -1));
}

/* The first panic in this output that no test has planted, or NULL. */
static const char *find_panic(const char *output, size_t size)
{
    static const char mark[] = " panicked at ", planted[] = "\ninjected by a test\n";
    const char *found = output, *end = output + size;

    for (; (found = memmem(found, end - found, mark, strlen(mark))); found++) {
        const char *message = memchr(found, '\n', end - found);

        if (message && strncmp(message, planted, strlen(planted))) {
            return found + 1;
        }
    }
    return NULL;
}

/* Removes what the checkers say: lines that begin with "==". */
static void remove_notes(char *text)
{
    char *line = text;

    while (*line) {
        char *next = line + strcspn(line, "\n");

        next += *next == '\n';
        if (!strncmp(line, "==", 2)) {
            memmove(line, next, strlen(next) + 1);
        } else {
            line = next;
        }
    }
}

int test_run_self_and_listen(const char *argument, char *errors, size_t size)
{
    size_t used = 0;
    ssize_t got;
    int ends[2];
    pid_t pid;

    CHECK(!pipe(ends));
    pid = start_self(argument, ends[1]);
    close(ends[1]);
    while (used < size - 1 && (got = read(ends[0], errors + used, size - 1 - used)) > 0) {
        used += got;
    }
    errors[used] = '\0';
    CHECK(!find_panic(errors, used));
    remove_notes(errors);
    close(ends[0]);
    return exit_status(pid);
}

/* What every test has to leave behind. */
static void check_clean(void)
{
    const char *violation;

    /* A thread that is in a call may close a file whose changes are durable. */
    if (fake_open_files() && clock_is_simulated()) {
        clock_pass(0);
    }
    violation = fake_violation();
    if (violation) {
        test_fail("libgfapi", 0, "%s", violation);
    }
    CHECK_INT(fake_open_files(), 0);
    violation = ceph_violation();
    if (violation) {
        test_fail("librados", 0, "%s", violation);
    }
    CHECK_INT(ceph_clients(), 0);
    CHECK_INT(ceph_alive(), 0);
    CHECK_INT(tables_alive(), 0);
    CHECK_INT(errors_alive(), 0);
    CHECK_INT(warnings_reported(), 0);
    CHECK_INT(disks_attached(), 0);
    CHECK_INT(disks_busy(), 0);
    CHECK_TEXT(events_take(), "");
}

double test_now(void)
{
    struct timespec time;

    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

/* How many microseconds the main thread has waited for a processor; 0 if the kernel doesn't say. */
static long waited_for_processor(void)
{
    char numbers[64] = "", *second;
    int fd = open("/proc/self/schedstat", O_RDONLY | O_CLOEXEC);
    bool is_read = read(fd, numbers, sizeof(numbers) - 1) > 0;

    close(fd);
    return is_read && (second = strchr(numbers, ' ')) ? atol(second) / 1000 : 0;
}

/* Ends the test, unless a busy host has kept it waiting. It gets that time back. */
static void on_alarm(int number)
{
    static long first_alarm;
    int saved = errno;
    struct timespec time;
    long now, owed;

    /* This clock is never simulated. */
    clock_gettime(CLOCK_MONOTONIC_RAW, &time);
    now = time.tv_sec * 1000000 + time.tv_nsec / 1000;
    first_alarm = first_alarm ?: now;
    owed = waited_for_processor() - (now - first_alarm);
    if (owed >= MIN_GRANT_US) {
        setitimer(ITIMER_REAL, &(struct itimerval) { .it_value = { owed / 1000000, owed % 1000000 } }, NULL);
    } else {
        signal(number, SIG_DFL);
        raise(number);
    }
    errno = saved;
}

static void start(struct test *test)
{
    test->begin = test_now();
    text = texts[test - tests];
    test->errors = memfd_create("errors", MFD_CLOEXEC);
    CHECK(test->errors >= 0);
    test->pid = fork();
    if (test->pid) {
        return;
    }
    dup2(test->errors, STDERR_FILENO);
    signal(SIGALRM, on_alarm);
    alarm(TIMEOUT_S);
    /*
     * A random trial of the runner has to pass whenever a timer fires. A trial of a test inherits the test's
     * clock, but not the thread that moves it.
     */
    if (test->file || clock_is_simulated()) {
        clock_simulate();
    }
    test->run(test->opaque);
    check_clean();
    /* Through the exit handlers: the leak checkers are among them. */
    exit(0);
}

/*
 * Whether a test that has ended has passed. Copies its standard error to ours. A panic on a driver's thread
 * leaves nothing but its message there.
 */
static bool has_passed(struct test *test, int status)
{
    size_t size = lseek(test->errors, 0, SEEK_END);
    char *errors = calloc(size + 1, 1), *why = texts[test - tests];
    const char *panic;

    CHECK(pread(test->errors, errors, size, 0) == (ssize_t)size);
    close(test->errors);
    fwrite(errors, 1, size, stderr);
    panic = find_panic(errors, size);
    if (panic) {
        snprintf(why, MAX_TEXT, "%.*s see the log", (int)strcspn(panic, "\n"), panic);
    }
    free(errors);
    return !panic && WIFEXITED(status) && WEXITSTATUS(status) == 0;
}

/* The path of a test's source below tests/abi/. */
static const char *source_of(const struct test *test)
{
    const char *below = test->file, *found;

    while ((found = strstr(below, "/abi/"))) {
        below = found + strlen("/abi/");
    }
    return below;
}

/* Prints the beginning of a test's line, as "ok - gluster/flush: NAME". */
static void print_outcome(const char *outcome, const struct test *test)
{
    printf("%s - ", outcome);
    if (test->file) {
        printf("%.*s: ", (int)strcspn(source_of(test), "."), source_of(test));
    }
    fputs(test->name, stdout);
}

/* Prints the outcome of a test that has not passed; false if it is a failure. */
static bool report(const struct test *test, int status)
{
    const char *why = texts[test - tests];

    if (WIFEXITED(status) && WEXITSTATUS(status) == SKIPPED) {
        print_outcome("skip", test);
        printf(" # %s\n", why);
        return true;
    }
    print_outcome("not ok", test);
    putchar('\n');
    if (*why) {
        printf("# %s\n", why);
    } else if (WIFSIGNALED(status)) {
        printf("# signal %d%s\n", WTERMSIG(status), WTERMSIG(status) == SIGALRM ? ": it hangs" : "");
    } else {
        printf("# exit status %d: see the log\n", WEXITSTATUS(status));
    }
    return false;
}

/* Waits for one test; false if it failed. */
static bool wait_for_one(void)
{
    int status;
    pid_t pid = wait(&status);
    unsigned i;

    for (i = 0; i < count; i++) {
        if (tests[i].pid != pid) {
            continue;
        }
        /* A later test may get the same process id. */
        tests[i].pid = 0;
        if (has_passed(&tests[i], status)) {
            print_outcome("ok", &tests[i]);
            printf(" (%.1f s)\n", test_now() - tests[i].begin);
            return true;
        }
        return report(&tests[i], status);
    }
    return true;
}

bool test_run_one(const char *name, test_fn *run, void *opaque)
{
    struct test *test = &tests[MAX_TESTS];
    int status;

    *test = (struct test) { .name = name, .run = run, .opaque = opaque };
    texts[MAX_TESTS][0] = '\0';
    start(test);
    CHECK(waitpid(test->pid, &status, 0) == test->pid);
    return has_passed(test, status) || report(test, status);
}

static bool wanted(const char *name, char **patterns)
{
    for (; *patterns; patterns++) {
        if (strstr(name, *patterns)) {
            return true;
        }
    }
    return false;
}

/*
 * Whether a test's source is in tests/abi/DRIVER/, or directly in tests/abi/, where the tests of all drivers
 * are.
 */
static bool is_of_driver(const struct test *test, const char *driver)
{
    const char *below = source_of(test);
    size_t length = strcspn(below, "/");

    return !below[length] || (length == strlen(driver) && !strncmp(below, driver, length));
}

/* Whether each pattern is part of a test's name. Reports the first one that is not. */
static bool all_match(char **patterns, const char *driver)
{
    for (; *patterns; patterns++) {
        bool is_found = false;

        for (unsigned i = 0; i < count; i++) {
            is_found |= strstr(tests[i].name, *patterns) && (!driver || is_of_driver(&tests[i], driver));
        }
        if (!is_found) {
            printf("not ok - no test has '%s' in its name\n", *patterns);
            return false;
        }
    }
    return true;
}

/* Usage: abi-test [-j JOBS] [-d DRIVER] [--except] [PART-OF-NAME...], or as chaos.h says */
int main(int argc, char **argv)
{
    unsigned i, jobs = 4, running = 0, failed = 0;
    const char *driver = NULL;
    bool is_except;

    program = argv[0];
    texts = mmap(NULL, (MAX_TESTS + 1) * MAX_TEXT, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (argc == 3 && !strcmp(argv[1], "--child")) {
        return test_child_main(argv[2]);
    }
    argv++;
    if (argc > 2 && !strcmp(argv[0], "-j")) {
        jobs = atoi(argv[1]);
        argv += 2;
        argc -= 2;
    }
    if (argc > 2 && !strcmp(argv[0], "-d")) {
        driver = argv[1];
        argv += 2;
        argc -= 2;
    }
    is_except = argc > 1 && !strcmp(argv[0], "--except");
    argv += is_except;
    argc -= is_except;
    setvbuf(stdout, NULL, _IOLBF, 0);
    if (argc > 1 && !strcmp(argv[0], "--chaos")) {
        return chaos_main(argc - 2, argv + 1);
    }
    if (!is_except && !all_match(argv, driver)) {
        return 1;
    }
    for (i = 0; i < count; i++) {
        if ((*argv && wanted(tests[i].name, argv) == is_except) ||
            (driver && !is_of_driver(&tests[i], driver))) {
            continue;
        }
        if (running == jobs) {
            failed += !wait_for_one();
            running--;
        }
        start(&tests[i]);
        running++;
    }
    for (; running; running--) {
        failed += !wait_for_one();
    }
    return failed ? 1 : 0;
}
