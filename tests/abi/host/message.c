/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* Errors, counted, and what is printed for the user. */

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "../test.h"
#include "host.h"

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t warned = PTHREAD_COND_INITIALIZER;
static unsigned alive;
static unsigned errors;
static unsigned warnings;
static char last[1024];
static char last_warning[1024];
static char infos[64][512];
static unsigned info_count;
static pthread_cond_t informed = PTHREAD_COND_INITIALIZER;

/* Whatever a message quotes, it is one line, and controls no terminal. */
static void check_line(const char *message)
{
    CHECK(message && *message);
    for (; *message; message++) {
        CHECK((unsigned char)*message >= ' ' && *message != 0x7f);
    }
}

void qbr_host_error_set(Error **errp, const char *message, const char *hint)
{
    check_line(message);
    if (!errp) {
        return;
    }
    /* QEMU aborts when an error is set twice. */
    CHECK(!*errp);
    *errp = malloc(sizeof(**errp));
    **errp = (Error) { .message = strdup(message), .hint = hint ? strdup(hint) : NULL };
    pthread_mutex_lock(&lock);
    alive++;
    pthread_mutex_unlock(&lock);
}

void error_free(Error *error)
{
    if (!error) {
        return;
    }
    free(error->message);
    free(error->hint);
    free(error);
    pthread_mutex_lock(&lock);
    alive--;
    pthread_mutex_unlock(&lock);
}

void qbr_host_error_propagate(Error **errp, Error *error)
{
    CHECK(error);
    if (!errp) {
        error_free(error);
        return;
    }
    CHECK(!*errp);
    *errp = error;
}

const char *qbr_host_error_message(Error *error)
{
    CHECK(error);
    return error->message;
}

void qbr_host_error_free(Error *error)
{
    CHECK(error);
    error_free(error);
}

static unsigned read_count(const unsigned *count)
{
    unsigned value;

    pthread_mutex_lock(&lock);
    value = *count;
    pthread_mutex_unlock(&lock);
    return value;
}

unsigned errors_alive(void)
{
    return read_count(&alive);
}

unsigned errors_reported(void)
{
    return read_count(&errors);
}

unsigned warnings_reported(void)
{
    return read_count(&warnings);
}

const char *warning_take(void)
{
    return warnings_take(1);
}

const char *warning_wait(void)
{
    pthread_mutex_lock(&lock);
    while (!warnings) {
        pthread_cond_wait(&warned, &lock);
    }
    pthread_mutex_unlock(&lock);
    return warning_take();
}

const char *warnings_take(unsigned count)
{
    CHECK_INT(warnings_reported(), count);
    warnings = 0;
    return last_warning;
}

const char *warnings_keep(unsigned count)
{
    warnings = count;
    return last_warning;
}

void messages_forget(void)
{
    pthread_mutex_lock(&lock);
    errors = warnings = 0;
    pthread_mutex_unlock(&lock);
}

const char *last_error_reported(void)
{
    return last;
}

void qbr_host_error_report(const char *message)
{
    check_line(message);
    pthread_mutex_lock(&lock);
    errors++;
    snprintf(last, sizeof(last), "%s", message);
    pthread_mutex_unlock(&lock);
}

static const char *watched_text;
static bool *watched_seen;

void warnings_watch(const char *text, bool *seen)
{
    watched_text = text;
    watched_seen = seen;
}

void qbr_host_warn_report(const char *message)
{
    check_line(message);
    pthread_mutex_lock(&lock);
    warnings++;
    if (watched_text && strstr(message, watched_text)) {
        *watched_seen = true;
    }
    snprintf(last_warning, sizeof(last_warning), "%s", message);
    pthread_cond_broadcast(&warned);
    pthread_mutex_unlock(&lock);
}

void qbr_host_info_report(const char *message)
{
    check_line(message);
    pthread_mutex_lock(&lock);
    snprintf(infos[info_count++ % 64], sizeof(infos[0]), "%s", message);
    pthread_cond_broadcast(&informed);
    pthread_mutex_unlock(&lock);
}

unsigned infos_reported(void)
{
    return read_count(&info_count);
}

const char *info_wait(unsigned index)
{
    pthread_mutex_lock(&lock);
    while (info_count <= index) {
        pthread_cond_wait(&informed, &lock);
    }
    pthread_mutex_unlock(&lock);
    return infos[index % 64];
}

void qbr_host_exit_with(const char *line)
{
    fprintf(stderr, "%s\n", line);
    fflush(stderr);
    /* Not through the exit handlers: what requests in flight have allocated would count as leaked. */
    _exit(EXIT_FAILURE);
}
