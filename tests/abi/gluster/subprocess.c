/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Programs that exit while the library is still at work, as qemu-img does. */

#include "subprocess.h"

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "../request.h"

/* Writes, flushes, closes; 0 if all of it worked. */
static int use_an_image(void)
{
    BlockDriverState bs = { .name = "node" };
    QEMUIOVector *qiov = qiov_flat(4096);
    int64_t ret;

    fake_image(IMAGE, 4096);
    if (node_open(&bs, IMAGE_URI, QBR_O_RDWR, NULL) < 0) {
        return 1;
    }
    ret = do_write(&bs, 0, qiov);
    ret = ret ? ret : do_flush(&bs);
    gluster.close(&bs);
    qiov_free(qiov);
    return ret ? 1 : 0;
}

/* Makes a connection end at once, because it never came to life. */
static void fail_to_connect(void)
{
    BlockDriverState bs = { .name = "node" };

    fake_fail_some(FAKE_INIT, 0, 1, ENOTCONN);
    if (node_open(&bs, "filename=gluster://elsewhere/vol/x", 0, NULL) >= 0) {
        abort();
    }
}

static void open_and_close(int flags)
{
    BlockDriverState bs = { .name = "node" };

    node_open_ok(&bs, IMAGE_URI, flags);
    gluster.close(&bs);
}

/* Lets the client finish when somebody has asked for a while whether it has. */
static void *finish_late(void *opaque)
{
    (void)opaque;
    fake_wait_for(FAKE_FRAMES, 5);
    fputs("finished\n", stderr);
    fake_background(0);
    return NULL;
}

/* Lets glfs_fini return a moment after the exit handler has asked the other client for its calls. */
static void *end_fini_late(void *opaque)
{
    (void)opaque;
    fake_wait_for(FAKE_FRAMES, 1);
    clock_pass(0.02);
    fake_open_gate(FAKE_FINI);
    return NULL;
}

static void check_one_client_is_left(void)
{
    if (fake_volumes() != 1) {
        abort();
    }
}

static void print_frames(void)
{
    fprintf(stderr, "asked %u times\n", fake_count(FAKE_FRAMES));
}

static void print_error(void)
{
    fputs(last_error_reported(), stderr);
}

/* Exits while the client is at work after a close. */
static int exit_early(const char *how)
{
    pthread_t thread;

    fake_image(IMAGE, 4096);
    fake_background(1);
    if (!strcmp(how, "written")) {
        open_and_close(QBR_O_RDWR);
    } else if (!strcmp(how, "written-and-replaced")) {
        open_and_close(QBR_O_RDWR);
        fake_break_volumes();
        open_and_close(0);
    } else if (!strcmp(how, "read")) {
        /* Handlers run in reverse order. */
        atexit(print_frames);
        open_and_close(0);
        return 0;
    } else if (!strcmp(how, "stuck")) {
        atexit(print_error);
        open_and_close(QBR_O_RDWR);
        return 0;
    }
    return pthread_create(&thread, NULL, finish_late, NULL);
}

int gluster_child(const char *argument)
{
    if (!strncmp(argument, "exit-early-", 11)) {
        return exit_early(argument + 11);
    }
    if (!strcmp(argument, "exit-idle")) {
        /* The connection is idle, and a thread waits to end it. */
        return use_an_image();
    }
    if (!strcmp(argument, "exit-in-fini")) {
        /* A thread is in glfs_fini until the exit has begun. Handlers run in reverse order. */
        pthread_t thread;

        atexit(check_one_client_is_left);
        fake_close_gate(FAKE_FINI);
        fail_to_connect();
        fake_wait_for(FAKE_FINI, 1);
        return use_an_image() || pthread_create(&thread, NULL, end_fini_late, NULL) || pthread_detach(thread);
    }
    if (!strcmp(argument, "exit-racing-fini")) {
        /* A thread is somewhere in glfs_fini, or through. */
        fail_to_connect();
        return use_an_image();
    }
    return 2;
}

static void check_exit(const char *how, const char *expected)
{
    char errors[500];

    CHECK_INT(test_run_self_and_listen(how, errors, sizeof(errors)), 0);
    CHECK_TEXT(errors, expected);
}

/* Only then the image is whole on its bricks. */
TEST(exit_waits_until_the_client_has_done_what_follows_from_writes)
{
    check_exit("exit-early-written", "finished\n");
}

TEST(exit_waits_for_a_client_that_was_replaced)
{
    check_exit("exit-early-written-and-replaced", "finished\n");
}

TEST(exit_after_reading_waits_for_nothing)
{
    check_exit("exit-early-read", "asked 0 times\n");
}

TEST(exit_while_no_brick_answers_gives_up_as_glfs_fini_does_and_says_so)
{
    if (test_is_instrumented()) {
        test_skip("it takes 10 seconds, and its point is not memory");
    }
    check_exit(
        "exit-early-stuck",
        "gluster: the client has not finished within 10 s: a brick doesn't answer, or files are being "
        "healed or deleted. The last changes of images that were closed may be missing, or need healing");
}
