/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Copyright (c) 2026 The qemu-block-rs authors */
/* What the host needs of the test runner, for a program that has only the installed library. */

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>

#include "../chaos.h"
#include "../test.h"

/* Weak, so that a program can report a broken rule to its own test framework. */
__attribute__((weak)) void test_fail(const char *file, int line, const char *format, ...)
{
    va_list arguments;

    va_start(arguments, format);
    fprintf(stderr, "%s:%d: ", file, line);
    vfprintf(stderr, format, arguments);
    fputc('\n', stderr);
    va_end(arguments);
    abort();
}

/* srandom() chooses the seed. */
uint64_t chaos_below(uint64_t limit)
{
    return ((uint64_t)random() << 31 | random()) % limit;
}

bool chaos_one_in(uint64_t times)
{
    return !chaos_below(times);
}
